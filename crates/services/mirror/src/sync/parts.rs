//! Stores the parts of an upload that belong to other streams than the site's checkpoint.
//!
//! A write covers one partition, so these parts are written first, and the checkpoint of the site last.
//! After a failure in between, the site sends the records again. Each stream therefore remembers the
//! offsets of its part until the checkpoint of the site includes them.

use std::collections::{BTreeSet, HashMap};

use broker_api::{PartitionRef, StreamRef, StreamSelector, TargetPartition};
use bytes::Bytes;
use model::filter::Filter;
use service::task::{Span, default_partition};
use service::{LocalClient, calls};

use super::fitting::publish_fitting;
use super::frame::{Entry, Upload};
use super::received::Received;
use crate::error::CopyError;
use crate::ledger::DropCounts;
use crate::requests::{Stored, covers, find_partition, stream_id};

/// Maximum number of spans that a stream remembers per site.
const SPANS_MAX: usize = 512;

/// The records of an upload that one stream captures, each with its offset in the buffer.
pub(super) type Part = Vec<(Option<u64>, Entry)>;

/// The checkpoint of a site in a stream.
#[derive(Debug, Default, serde::Deserialize, serde::Serialize)]
struct PartCheckpoint {
    /// The offsets whose records for this stream are stored, each with its installation.
    spans: Vec<(String, Span)>,
    /// The number of records that did not fit, and the [`Upload::after`] of their batch.
    skipped: (u64, u64),
}

impl PartCheckpoint {
    async fn read(
        client: &LocalClient,
        partition: PartitionRef,
        site: &str,
    ) -> Result<Stored<Self>, CopyError> {
        Stored::read(client, partition, Bytes::from(format!("sync/part/{site}"))).await
    }
}

/// The losses of the streams that store the records of one site.
#[derive(Debug, Default)]
pub(super) struct StreamLosses {
    /// The numbers of records that were lost in repairs and recoveries.
    pub(super) records: DropCounts,
    /// The [`broker_api::PartitionContents::repair_id`] of each stream that has one.
    pub(super) repairs: BTreeSet<u64>,
    /// Those of the default stream while it cannot have records of the site. They must not count once it has.
    pub(super) unrelated_repairs: BTreeSet<u64>,
}

impl StreamLosses {
    /// Adds the last repair that has not found the end of a partition.
    pub(super) async fn add_repair(
        &mut self,
        client: &LocalClient,
        partition: &PartitionRef,
    ) -> Result<(), CopyError> {
        self.repairs.extend(last_repair(client, partition).await?);
        Ok(())
    }
}

async fn last_repair(
    client: &LocalClient,
    partition: &PartitionRef,
) -> Result<Option<u64>, CopyError> {
    let found = find_partition(client, partition.stream.clone(), partition.partition).await?;
    Ok(found.and_then(|details| details.contents.repair_id))
}

/// Returns the losses of the streams for the `subjects` of a site, including the default stream.
/// [`PartWriter`] finds lost records only when it writes to such a stream again.
pub(super) async fn losses(
    client: &LocalClient,
    site: &str,
    subjects: Filter,
) -> Result<StreamLosses, CopyError> {
    let overlapping = Some(subjects.clone());
    let selector = StreamSelector::Page { overlapping, skip: 0, limit: 1_024 };
    let page = calls::inspect(client, selector).await.map_err(CopyError::of("list the streams"))?;
    let default = find_partition(client, default_partition().stream, 0).await?;
    let default = default.ok_or(CopyError::TargetDeleted)?.declaration;
    let streams = page.partitions.iter().map(|details| &details.declaration);
    let streams = streams.filter(|stream| stream.partitions == 1 && stream.name != default.name);
    let is_captured =
        streams.clone().flat_map(|stream| &stream.filters).any(|filter| covers(filter, &subjects));
    let mut losses = StreamLosses::default();
    for stream in streams.chain([&default]) {
        let id = stream_id(client, &stream.name).await?;
        for partition in 0..stream.partitions {
            let partition = PartitionRef { stream: StreamRef::Id(id), partition };
            let stored = PartCheckpoint::read(client, partition, site).await?;
            if stored.exists() {
                losses.records.merge(&stored.total_lost_copies(client, "part").await?);
            }
            // Damage can destroy the checkpoint together with the first part.
            let repair = last_repair(client, stored.slot.partition()).await?;
            if stored.exists() || stream.name != default.name || !is_captured {
                losses.repairs.extend(repair);
            } else {
                losses.unrelated_repairs.extend(repair);
            }
        }
    }
    Ok(losses)
}

/// Fails unless a stream can keep the order of a site's records.
pub(super) fn check_target(target: &TargetPartition) -> Result<PartitionRef, CopyError> {
    if target.partitions == 1 || target.is_default {
        return Ok(target.reference());
    }
    let name = String::from_utf8_lossy(&target.name);
    Err(CopyError::other(format_args!(
        "the stream {name} captures subjects of a site, so it must have one partition"
    )))
}

/// Groups records by the partition that captures them.
pub(super) async fn split(
    client: &LocalClient,
    records: impl Iterator<Item = (Option<u64>, Entry)>,
) -> Result<HashMap<PartitionRef, Part>, CopyError> {
    let (mut targets, mut parts) = (HashMap::new(), HashMap::<_, Part>::new());
    for (offset, (subject, record)) in records {
        if !targets.contains_key(&subject) {
            let target = calls::target_partition(client, subject.clone()).await;
            let target = target.map_err(CopyError::of("find the stream of a record"))?;
            targets.insert(subject.clone(), check_target(&target)?);
            tokio::task::consume_budget().await;
        }
        parts.entry(targets[&subject].clone()).or_default().push((offset, (subject, record)));
    }
    Ok(parts)
}

/// Writes the parts of one upload.
pub(super) struct PartWriter<'a> {
    /// The client that reads the checkpoints.
    pub(super) reader: &'a LocalClient,
    /// The client that publishes the records.
    pub(super) publisher: &'a LocalClient,
    pub(super) site: &'a str,
    pub(super) upload: &'a Upload,
    /// The state before the upload.
    pub(super) received: &'a Received,
    /// The numbers of earlier records that the streams have lost in repairs and recoveries.
    pub(super) lost_copies: DropCounts,
}

impl PartWriter<'_> {
    /// Publishes the records that a partition does not have yet. Returns the number of records of the
    /// part that exceed a limit.
    pub(super) async fn write(
        &mut self,
        partition: PartitionRef,
        mut part: Part,
    ) -> Result<u64, CopyError> {
        let Upload { installation, lineage, after, .. } = self.upload;
        let mut stored = PartCheckpoint::read(self.reader, partition, self.site).await?;
        self.lost_copies.merge(&stored.total_lost_copies(self.reader, "part").await?);
        let PartCheckpoint { mut spans, skipped } = std::mem::take(&mut stored.value);
        let (count, is_complete) = (part.len(), self.received.completeness());
        spans.retain(|(id, span)| id != installation || !is_complete(span));
        let own = spans.iter().filter(|(id, _)| id == installation);
        let known: Vec<_> = own.map(|(_, span)| lineage.history.own_part(span)).collect();
        let is_known = |offset| known.iter().any(|range| range.contains(&offset));
        part.retain(|(offset, _)| !offset.is_some_and(is_known));
        let new = lineage.offsets.iter().flat_map(|run| lineage.history.spans(run.clone()));
        spans.extend(new.map(|span| (installation.clone(), span)));
        spans.drain(..spans.len().saturating_sub(SPANS_MAX));
        // The checkpoint of the site has not counted what the failed attempt has skipped.
        let earlier =
            if skipped.1 == *after { skipped.0.min((count - part.len()) as u64) } else { 0 };
        if part.is_empty() {
            return Ok(earlier);
        }
        let entries: Vec<Entry> = part.into_iter().map(|(_, entry)| entry).collect();
        let checkpoint =
            |skipped| PartCheckpoint { spans: spans.clone(), skipped: (earlier + skipped, *after) };
        Ok(earlier + publish_fitting(self.publisher, &mut stored, &entries, checkpoint).await?)
    }
}
