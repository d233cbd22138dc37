//! What waits, and how far readers are behind, for those who watch: totals, and the worst by name.
//!
//! All of it is read under the core's lock, so each look goes through so many things at most.

use bytes::Bytes;
use meta::catalog::PredecessorLog;
use protocol::GroupOffset;
use storage::batch::BatchHeader;
use storage::{Engine, LogId, ReadLimits};

use crate::open::{Broker, SPOOL};
use crate::read::PartitionSource;
use crate::state::BrokerState;
use crate::turn::SharedState;

/// Positions of groups that one look goes through.
const POSITIONS_MAX: usize = 20_000;

/// What waits in queues.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueDepths {
    /// Messages that may be handed out, over all queues.
    pub ready: u64,
    /// Messages that were handed out and not settled, or come back later.
    pub pending: u64,
    /// Consumers of all queues.
    pub consumers: u64,
    /// The queues in which the most is ready, and how much.
    pub deepest: Vec<(Bytes, u64)>,
}

/// How far groups of readers are behind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerLags {
    /// Records that are before all groups.
    pub records: u64,
    /// The furthest behind.
    pub largest: Vec<ConsumerLag>,
}

/// How far one group is behind in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerLag {
    /// The group.
    pub group: Bytes,
    /// The stream or view.
    pub stream: Bytes,
    /// Its partition.
    pub partition: u32,
    /// The first offset that the group has not read.
    pub position: u64,
    /// The offset after the last record.
    pub end: u64,
    /// When the record that it would read next was published, in milliseconds since 1970.
    pub since_ms: Option<i64>,
}

impl ConsumerLag {
    /// Records that the group has before it; of a view also those of other subjects between them.
    pub fn records(&self) -> u64 {
        self.end.saturating_sub(self.position)
    }
}

/// The ends of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogBounds {
    /// The stream.
    pub stream: Bytes,
    /// Its partition.
    pub partition: u32,
    /// The first offset in sight.
    pub start_offset: u64,
    /// The offset after the last record.
    pub end_offset: u64,
}

impl Broker {
    /// What waits in queues, with the `most` fullest by name.
    pub fn queue_depths(&self, limit: usize) -> QueueDepths {
        let state = self.lock();
        let mut depths = QueueDepths::default();
        let mut filled = Vec::new();
        for queue in state.queues.iter() {
            let ready = queue.len() as u64;
            depths.ready += ready;
            depths.consumers += queue.consumers() as u64;
            if ready > 0 {
                filled.push((ready, &queue.declaration.name));
            }
        }
        depths.pending = (state.queues.entries() as u64).saturating_sub(depths.ready);
        let named = top_n(filled, limit, |(ready, name)| (*ready, *name));
        depths.deepest = named.into_iter().map(|(ready, name)| (name.clone(), ready)).collect();
        depths
    }

    /// How far groups of readers are behind, with the `most` worst by name.
    pub fn consumer_lags(&self, limit: usize) -> ConsumerLags {
        let engine = &*self.shared.engine;
        let (mut lags, logs) = self.lock().consumer_lags(&self.shared, limit);
        for (lag, log) in lags.largest.iter_mut().zip(logs) {
            lag.since_ms = log.and_then(|log| publish_time(engine, log, lag.position));
        }
        lags
    }

    /// The ends of the first `most` partitions, in the order of their streams' names.
    pub fn log_bounds(&self, limit: usize) -> Vec<LogBounds> {
        let state = self.lock();
        let streams = state.catalog.streams().filter(|stream| stream.name != SPOOL);
        let partitions = streams.flat_map(|stream| {
            (0_u32..).zip(&stream.logs).map(|(partition, log)| (&stream.name, partition, *log))
        });
        partitions
            .take(limit)
            .filter_map(|(stream, partition, log)| {
                let bounds = self.shared.engine.bounds(LogId(log))?;
                let stream = stream.clone();
                Some(LogBounds {
                    stream,
                    partition,
                    start_offset: bounds.first,
                    end_offset: bounds.end,
                })
            })
            .collect()
    }
}

impl BrokerState {
    /// The lags, and the logs of the worst where a stream has one of its own.
    fn consumer_lags(
        &self,
        shared: &SharedState,
        limit: usize,
    ) -> (ConsumerLags, Vec<Option<LogId>>) {
        let mut records = 0;
        let mut lagging = Vec::new();
        for mut committed in self.coordinators.group_offsets().take(POSITIONS_MAX) {
            let Some((end, log)) = self.partition_end(shared, &committed) else { continue };
            committed.offset = self.offset_past_gap(shared, &committed);
            let before = end.saturating_sub(committed.offset);
            records += before;
            if before > 0 {
                lagging.push((before, committed, end, log));
            }
        }
        let lagging = top_n(lagging, limit, |(before, committed, ..)| {
            (*before, (committed.group, committed.stream, committed.partition))
        });
        let logs = lagging.iter().map(|(.., log)| *log).collect();
        let named =
            |(_, committed, end, _): (u64, GroupOffset<'_>, u64, Option<LogId>)| ConsumerLag {
                group: Bytes::copy_from_slice(committed.group),
                stream: Bytes::copy_from_slice(committed.stream),
                partition: committed.partition,
                position: committed.offset,
                end,
                since_ms: None,
            };
        (ConsumerLags { records, largest: lagging.into_iter().map(named).collect() }, logs)
    }

    /// The position of a group; where the newer log of a promoted stream or a view begins, if all
    /// before it was read.
    fn offset_past_gap(&self, shared: &SharedState, of: &GroupOffset<'_>) -> u64 {
        let promoted = match self.catalog.stream(of.stream) {
            Some(stream) => stream.predecessor.zip(stream.single_subject()),
            None => self.catalog.view(of.stream).and_then(|view| {
                let source = PartitionSource::of_view(shared, view.clone());
                let (log, end_offset, subject) = source.older()?;
                Some((PredecessorLog { log: log.0, end_offset }, subject.clone()))
            }),
        };
        let is_before = |p: &PredecessorLog| of.partition == 0 && of.offset < p.end_offset;
        if let Some((promoted, subject)) = promoted.filter(|(p, _)| is_before(p))
            && let Ok(span) = shared.engine.subject(LogId(promoted.log), &subject)
            && span.is_none_or(|span| span.last < of.offset)
        {
            return promoted.end_offset;
        }
        of.offset
    }

    /// The end of the partition that a group reads; nothing if there is none any more.
    fn partition_end(
        &self,
        shared: &SharedState,
        of: &GroupOffset<'_>,
    ) -> Option<(u64, Option<LogId>)> {
        if let Some(stream) = self.catalog.stream(of.stream) {
            let log = LogId(*stream.logs.get(of.partition as usize)?);
            return Some((shared.engine.bounds(log)?.end, Some(log)));
        }
        let source = PartitionSource::of_view(shared, self.catalog.view(of.stream)?.clone());
        Some((source.bounds(&*shared.engine)?.1, None))
    }
}

/// When the batch with this record was published.
fn publish_time(engine: &dyn Engine, log: LogId, offset: u64) -> Option<i64> {
    let batches =
        engine.read(log, offset, ReadLimits { max_bytes: 1, include_pinned: false }).ok()?;
    let header = BatchHeader::decode(&batches.first()?.bytes).ok()?;
    Some(header.base_timestamp_ms)
}

/// The `most` with the highest first part of their key, the highest first; the second part decides
/// between equals.
fn top_n<T, K: Ord, F: Fn(&T) -> (u64, K)>(mut all: Vec<T>, limit: usize, key: F) -> Vec<T> {
    let order = |a: &T, b: &T| {
        let ((a, a_name), (b, b_name)) = (key(a), key(b));
        b.cmp(&a).then_with(|| a_name.cmp(&b_name))
    };
    if limit < all.len() {
        all.select_nth_unstable_by(limit, order);
        all.truncate(limit);
    }
    all.sort_unstable_by(order);
    all
}
