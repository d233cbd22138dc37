//! The settings and the stored position of one mirror or source.
//!
//! The origin is the stream that is copied. A restored origin uses offsets again, in a new epoch.
//! An upload is a source of a buffer, the stream whose records an edge site sends to its hub.

use std::collections::BTreeMap;

use broker_api::{
    ConsumerStart, NewRecord, PartitionRef, StreamOptions, StreamRef, StreamSource, StreamWrite,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::{Address, Exchange};
use model::subject::Subject;
use model::transform::SubjectTransform;
use security::TenantName;
use serde::{Deserialize, Serialize};
use service::task::{CopyPosition, Missed, Span};
use service::{LocalClient, now_ms};

use super::headers::{origin_text, rollup_of, set_origin};
use super::reader::{Origin, OriginRecord};
use crate::error::CopyError;
use crate::ledger::{DropCounts, OriginRange};
use crate::requests::{Stored, find_partition, stable_hash};

/// The [`Position::origin`] of a source that has never found its origin.
pub(super) const MISSING_ORIGIN: &str = "missing";
/// The age below which a stream that a running site finds counts as new, and not as changed.
const NEW_STREAM_MS: i64 = 30_000;

/// Everything that determines how a source is copied. A change restarts the copier.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// Identifies the receiving stream and the source within it.
    pub(super) id: u128,
    pub(super) source: StreamSource,
    pub(super) target_name: Bytes,
    pub(super) serves_origin: bool,
    pub(super) tenant: TenantName,
    pub(super) target: PartitionRef,
    target_id: [u8; 16],
    pub(super) is_mirror: bool,
    pub(super) allow_rollup: bool,
    /// The transform of the receiving stream, which follows those of the source.
    transform: Option<SubjectTransform>,
    pub(super) private: Exchange,
}

fn id_of(target: [u8; 16], source: &StreamSource) -> u128 {
    stable_hash(&[&target[..], &source.key()].concat())
}

impl Plan {
    /// Returns the plans of the stream with this name, id and options.
    pub(super) fn of_stream(
        tenant: &TenantName,
        name: &Bytes,
        id: [u8; 16],
        options: &StreamOptions,
    ) -> Vec<Self> {
        let Some(sources) = &options.sources else { return Vec::new() };
        let plan = |source: &StreamSource| Self {
            id: id_of(id, source),
            source: source.clone(),
            target_name: name.clone(),
            serves_origin: sources.serves_origin,
            tenant: tenant.clone(),
            target: PartitionRef { stream: StreamRef::Id(id), partition: 0 },
            target_id: id,
            is_mirror: sources.is_mirror,
            allow_rollup: options.allow_rollup,
            transform: options.transform.clone(),
            private: options.private_exchange.clone().unwrap_or_default(),
        };
        sources.sources.iter().map(plan).collect()
    }

    /// Returns the name of the consumer that a source of the receiving stream has on an origin that needs
    /// acknowledgements.
    pub(super) fn stored_consumer(&self, source: &StreamSource) -> String {
        format!("source-{:032x}", id_of(self.target_id, source))
    }

    /// Returns the partition of a local origin.
    pub(super) fn origin(&self) -> PartitionRef {
        let stream = StreamRef::Name(self.source.stream.clone());
        PartitionRef { stream, partition: self.source.partition.unwrap_or(0) }
    }

    /// Returns `true` if a subject is copied. Denies protect the copies by these filters, so they
    /// must also hold for a consumer that a user or another server controls.
    pub(super) fn selects(&self, subject: &Subject) -> bool {
        let filters = &self.source.filters;
        filters.is_empty() || filters.iter().any(|filter| filter.matches(subject))
    }

    /// Returns `true` if the receiving stream is the buffer of a site.
    pub(super) fn is_upload(&self) -> bool {
        broker_api::is_site_buffer(&self.target_name)
    }

    /// Returns `true` if two sources with filters can select the same record.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let overlaps = |own| other.source.filters.iter().any(|filter| filter.overlaps(own));
        self.origin() == other.origin() && self.source.filters.iter().any(overlaps)
    }

    /// Returns `true` if a record is a loss whichever rule or client has removed it. A mirror of a
    /// key-value store needs only the last values, but a site uploads every record.
    pub(super) fn counts_removals(&self) -> bool {
        let StreamSource { filters, consumer, .. } = &self.source;
        self.is_upload() && self.source.is_local() && consumer.is_none() && !filters.is_empty()
    }

    /// Returns the [key](crate::ledger) of the drops in an epoch of the origin.
    pub(super) fn key_of(&self, epoch: Option<u64>) -> u64 {
        (self.id >> 64) as u64 ^ self.id as u64 ^ epoch.unwrap_or(0)
    }

    /// Identifies the records of one filter, whichever buffer copies them and with whichever others.
    pub(super) fn filter_key(&self, filter: &Filter) -> u64 {
        let partition = self.source.partition.unwrap_or(0).to_be_bytes();
        let hash = stable_hash(&[&self.source.stream[..], &partition, &filter.to_bytes()].concat());
        (hash >> 64) as u64 ^ hash as u64
    }

    /// Builds the copy of the next record, with its transformed subject. A mirror keeps the offset,
    /// and a source adds a header that names the origin. For an upload, this also updates
    /// `position.record_ends`.
    pub(super) fn copy_of(
        &self,
        original: &OriginRecord,
        origin: &Origin,
        position: &mut Position,
    ) -> NewRecord {
        let OriginRecord { offset, mut subject, mut record } = original.clone();
        let renamed = self.source.transforms.iter().find_map(|transform| transform.apply(&subject));
        subject = renamed.unwrap_or(subject);
        if let Some(transform) = &self.transform {
            subject = transform.apply(&subject).unwrap_or(subject);
        }

        let mut write = StreamWrite::default();
        if self.allow_rollup {
            write.rollup = rollup_of(&record);
        }

        if !self.is_mirror {
            let mut origin_header = origin_text(&self.source, original);
            if self.is_upload()
                && let Some(range) = self.next_origin_range(&subject, offset, origin, position)
            {
                origin_header += &range.to_suffix();
            }
            set_origin(&mut record, origin_header);
        }

        // Deduplicate by message id, except in a mirror or a site's stream. A site must upload
        // every record that its streams have accepted, and two streams can use one id.
        if !self.is_mirror && !broker_api::is_site_stream(&self.target_name) {
            write.message_id =
                record.properties.as_ref().and_then(|properties| properties.message_id.clone());
        }

        let exchange = if subject.is_private() { self.private.clone() } else { Exchange::SHARED };
        NewRecord {
            offset: self.is_mirror.then(|| offset.saturating_add(position.shift)),
            write: (write != StreamWrite::default()).then(|| Box::new(write)),
            ..NewRecord::new(Address::Subject(exchange, subject), record)
        }
    }

    /// Returns the offsets after the previous record of the same filter, up to and including this
    /// record, and notes their end in `position`. The hub collects these ranges, so that a restored
    /// site can recognize the records that it has already uploaded.
    #[inline]
    fn next_origin_range(
        &self,
        subject: &Subject,
        offset: u64,
        origin: &Origin,
        position: &mut Position,
    ) -> Option<OriginRange> {
        let epoch = origin.epoch_of(offset)?;
        let filter = self.source.filters.iter().find(|filter| filter.matches(subject))?;
        let filter_key = self.filter_key(filter);

        let end = offset.saturating_add(1);
        let previous_end = position.record_ends.insert(filter_key, end);
        // After a restore of the origin, the previous record can have a higher offset.
        let start = previous_end.unwrap_or(offset).min(offset);
        let filter_and_epoch_key = filter_key ^ epoch;
        Some(OriginRange(filter_and_epoch_key, start..end))
    }
}

impl std::fmt::Display for Plan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [origin, target] =
            [&self.source.stream, &self.target_name].map(|name| String::from_utf8_lossy(name));
        write!(f, "the copy from stream {origin} to stream {target}")
    }
}

/// The stored position of a source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Position {
    /// The identity of the origin to which `copied` refers.
    pub(super) origin: String,
    /// The offset is 0 if nothing of this origin has been passed.
    #[serde(flatten)]
    pub(super) copied: CopyPosition,
    /// The number of records that were too large, or were removed before they were copied.
    pub(super) dropped: u64,
    /// The number of other possible losses.
    pub(super) gaps: u64,
    /// For the buffer of a site, the records of `dropped` by epoch.
    #[serde(default, skip_serializing_if = "DropCounts::is_empty")]
    pub(super) drops: DropCounts,
    /// For the buffer of a site, the offset after the last copied record by [`Plan::filter_key`].
    pub(super) record_ends: BTreeMap<u64, u64>,
    /// The end of the origin when the source first saw it.
    pub(super) initial_end: Option<u64>,
    /// See [`service::task::RemovalRules::initial_holes`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) initial_holes: Option<u64>,
    /// The difference between the offsets of a mirror and those of its origin. It is 0 until the
    /// mirror is ahead of its origin, for example because that was created again.
    pub(super) shift: u64,
    /// `true` if the origin has replaced another one, to which the configured start offset referred.
    pub(super) is_replacement: bool,
    /// For the buffer of a site, the number of partitions of the origin when the source first saw it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) initial_partitions: Option<u32>,
    /// The drops at offsets that the position has not passed yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) counted_ahead: Vec<CountedAhead>,
    /// The end of an origin in memory when the buffer of a site last failed to copy its records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) origin_end: Option<u64>,
}

/// The removed records of one epoch, between the position and `end`, that [`Position::dropped`] includes.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct CountedAhead {
    epoch: Option<u64>,
    end: u64,
    records: u64,
}

impl Position {
    pub(super) async fn read(
        client: &LocalClient,
        target: &PartitionRef,
        source: &StreamSource,
    ) -> Result<Stored<Self>, CopyError> {
        let key = format!("sources/{:032x}", stable_hash(&source.key()));
        Stored::read(client, target.clone(), key.into()).await
    }

    /// Returns the first record that the source is configured to copy.
    pub(super) fn start(&self, source: &StreamSource) -> ConsumerStart {
        match source.start {
            ConsumerStart::Offset(_) if self.is_replacement => ConsumerStart::First,
            start @ (ConsumerStart::First | ConsumerStart::Offset(_) | ConsumerStart::Time(_)) => {
                start
            }
            ConsumerStart::New | ConsumerStart::Last | ConsumerStart::LastPerSubject => {
                ConsumerStart::First
            }
        }
    }

    /// Counts lost records of one epoch.
    pub(super) fn count_drops(&mut self, plan: &Plan, epoch: Option<u64>, records: u64) {
        self.dropped = self.dropped.saturating_add(records);
        if plan.is_upload() {
            self.drops.add(plan.key_of(epoch), records);
        }
    }

    /// Counts the removed records of a span that reaches from the position, or from the start of its
    /// epoch, to the end of that epoch. Returns the number of those that were not counted before.
    pub(super) fn count_ahead(&mut self, plan: &Plan, span: &Span, records: u64) -> u64 {
        let before = self.counted_ahead.iter().find(|counted| counted.epoch == span.epoch);
        let new = records.saturating_sub(before.map_or(0, |counted| counted.records));
        if new > 0 {
            let Span { epoch, offsets } = span;
            self.counted_ahead.retain(|counted| counted.epoch != *epoch);
            self.counted_ahead.push(CountedAhead { epoch: *epoch, end: offsets.end, records });
            self.count_drops(plan, *epoch, new);
        }
        new
    }

    /// Returns the removed records of a passed span without those that [`Self::count_ahead`] has counted.
    pub(super) fn without_counted(&mut self, span: &Span, mut missed: Missed) -> Missed {
        for counted in self.counted_ahead.iter_mut().filter(|counted| counted.epoch == span.epoch) {
            // After a restart, the subject of a counted record is no longer known.
            for records in [&mut missed.dropped, &mut missed.uncertain] {
                let known = counted.records.min(*records);
                *records -= known;
                counted.records -= known;
            }
        }
        self.counted_ahead.retain(|counted| counted.end > span.offsets.end);
        missed
    }

    /// Returns `true` if the source wants the records from the position on.
    pub(super) fn has_started(&self, source: &StreamSource) -> bool {
        self.copied.next > 0 || self.start(source) == ConsumerStart::First
    }
}

/// The records that one source of a site's buffer has missed so far.
#[derive(Debug)]
pub(crate) struct SourceDrops {
    pub(crate) dropped: DropCounts,
    /// It has one key, which stands for the source.
    pub(crate) gaps: DropCounts,
}

/// Reads the counts of one source of a site's buffer.
pub(crate) async fn dropped_by(
    client: &LocalClient,
    target: &PartitionRef,
    source: &StreamSource,
) -> Result<SourceDrops, CopyError> {
    let position = Position::read(client, target, source).await?.value;
    let gaps = DropCounts(vec![(stable_hash(&source.key()) as u64, position.gaps)]);
    Ok(SourceDrops { dropped: position.drops, gaps })
}

/// Makes a source that is about to be added count all removed records of its origin, if that is new.
pub(crate) async fn expect_all_records(
    client: &LocalClient,
    buffer: StreamRef,
    source: &StreamSource,
) -> Result<(), CopyError> {
    let origin = find_partition(client, StreamRef::Name(source.stream.clone()), 0).await?;
    let target = PartitionRef { stream: buffer, partition: 0 };
    let mut stored = Position::read(client, &target, source).await?;
    if stored.exists() || origin.is_none_or(|origin| origin.created_ms < now_ms() - NEW_STREAM_MS) {
        return Ok(());
    }
    stored.save(client, Position { origin: MISSING_ORIGIN.into(), ..Position::default() }).await
}
