//! The transactions of a log: the open ones, the last stable offset and the excluded offsets.
//!
//! The batches of a producer determine this state, so it needs no mutation of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::log::Log;
use super::mutation::BatchMeta;
use super::offset_set::{OffsetSet, block_of};
use super::producers::ProducerState;
use super::{Location, RowKey, State};
use crate::engine::{LogId, Offset, Producer};
use crate::transaction::{BatchKind, ProducerStatus};

/// The transaction state of a log that has had a transaction.
#[derive(Debug, Default)]
pub(super) struct Transactions {
    /// The ascending offsets of each producer's open transaction.
    pub(super) open: BTreeMap<i64, Vec<Range<Offset>>>,
    /// The first offset and the producer of each open transaction.
    pub(super) starts: BTreeSet<(Offset, i64)>,
    /// The markers and aborted records that are still indexed.
    pub(super) excluded: OffsetSet,
    /// The excluded offsets that are not deleted, which the log counts as visible.
    pub(super) counted: OffsetSet,
}

impl Transactions {
    /// Adds offsets to a producer's transaction.
    pub(super) fn extend(&mut self, producer: i64, offsets: Range<Offset>) {
        let ranges = self.open.entry(producer).or_default();
        match ranges.last_mut() {
            Some(last) if last.end >= offsets.start => last.end = last.end.max(offsets.end),
            Some(_) => ranges.push(offsets),
            None => {
                self.starts.insert((offsets.start, producer));
                ranges.push(offsets);
            }
        }
    }

    /// Ends a producer's transaction and returns its offsets.
    fn end(&mut self, producer: i64) -> Vec<Range<Offset>> {
        let ranges = self.open.remove(&producer).unwrap_or_default();
        if let Some(first) = ranges.first() {
            self.starts.remove(&(first.start, producer));
        }
        ranges
    }

    /// Returns the first offset of the oldest open transaction.
    pub(super) fn first_open(&self) -> Option<Offset> {
        self.starts.first().map(|(start, _)| *start)
    }

    pub(super) fn start_of(&self, producer: i64) -> Option<Offset> {
        Some(self.open.get(&producer)?.first()?.start)
    }

    /// Returns the keys of all checkpoint rows.
    pub(super) fn row_keys(&self, log: LogId) -> impl Iterator<Item = RowKey> {
        let blocks = self.excluded.blocks(Offset::MAX).into_iter();
        let open = self.open.keys().map(move |producer| RowKey::Transaction(log, *producer));
        open.chain(blocks.map(move |block| RowKey::Excluded(log, block)))
    }
}

impl<P: Location> State<P> {
    /// Applies the effect of a new batch on the transactions of its log.
    pub(super) fn apply_transaction(&mut self, meta: &BatchMeta, producer: &Producer) {
        if producer.kind == BatchKind::Idempotent {
            return;
        }

        let id = meta.log;
        self.dirty.add(RowKey::Transaction(id, producer.id));
        let extra = self.logs.get_or_insert(id).extra_mut();
        let transactions = extra.transactions.get_or_insert_default();
        if producer.kind == BatchKind::Transactional {
            transactions.extend(producer.id, meta.base..meta.last + 1);
            return;
        }

        // The batch is a marker, which ends the transaction. Hide the marker from readers, and
        // after an abort also the records of the transaction.
        let mut excluded = transactions.end(producer.id);
        if producer.kind == BatchKind::Commit {
            excluded.clear();
        }
        excluded.push(meta.base..meta.last + 1);
        self.exclude(id, &excluded);
    }

    /// Hides markers and aborted records from ordinary queries.
    pub(super) fn exclude(&mut self, id: LogId, excluded: &[Range<Offset>]) {
        // The replay of a damaged WAL can have missed the creation of the log.
        let Some(extra) = self.logs.get_mut(id).map(Log::extra_mut) else { return };
        let transactions = extra.transactions.get_or_insert_default();
        for range in excluded.iter().filter(|range| !range.is_empty()) {
            let last = range.end - 1;
            transactions.excluded.add(range.start..=last);
            transactions.counted.add(range.start..=last);

            // Keep deleted records out of `counted`. That set is subtracted from the log's number
            // of visible records, which already omits them.
            let mut from = range.start;
            while let Some(deleted) = extra.deleted.next(from).filter(|offset| *offset <= last) {
                from = extra.deleted.next_absent(deleted);
                transactions.counted.remove(deleted..from);
            }

            let blocks = block_of(range.start)..=block_of(last);
            self.dirty.extend(blocks.map(|block| RowKey::Excluded(id, block)));
        }
        self.update_subjects(id, excluded);
    }

    /// Discards the excluded offsets below the first indexed batch, which no read can return.
    pub(super) fn trim_excluded(&mut self, id: LogId) {
        let Some(log) = self.logs.get_mut(id) else {
            debug_assert!(false, "the caller has just trimmed the log");
            return;
        };
        let Some(transactions) = log.extra().transactions.as_deref() else { return };
        let below = log.first_indexed();
        let blocks = transactions.excluded.blocks(below);
        if !blocks.is_empty()
            && let Some(transactions) = &mut log.extra_mut().transactions
        {
            transactions.excluded.remove_below(below);
            transactions.counted.remove_below(below);
            self.dirty.extend(blocks.into_iter().map(|block| RowKey::Excluded(id, block)));
        }
    }

    /// See [`Engine::producers`](crate::Engine::producers).
    pub fn producers(&self, log: LogId) -> Vec<ProducerStatus> {
        let Some(extra) = self.existing(log).map(Log::extra) else { return Vec::new() };
        let transactions = extra.transactions.as_deref();
        let status = |(id, window): (&i64, &ProducerState)| ProducerStatus {
            id: *id,
            epoch: window.epoch,
            last_sequence: window.batches.back().map(|batch| batch.last_sequence),
            transaction_start: transactions.and_then(|all| all.start_of(*id)),
            written_ms: window.written_ms,
        };
        let mut all: Vec<_> = extra.producers.iter().map(status).collect();
        all.sort_unstable_by_key(|producer| producer.id);
        all
    }

    /// See [`Engine::excluded`](crate::Engine::excluded).
    pub fn excluded(&self, log: LogId, range: Range<Offset>, limit: usize) -> Vec<Range<Offset>> {
        let run_from = |from| {
            let Transactions { excluded, .. } = self.transactions(log)?;
            let start = excluded.next(from).filter(|start| *start < range.end)?;
            Some(start..excluded.next_absent(start).min(range.end))
        };
        let runs = std::iter::successors(run_from(range.start), |run| run_from(run.end));
        runs.take(limit).collect()
    }

    pub(super) fn transactions(&self, log: LogId) -> Option<&Transactions> {
        self.logs.get(log)?.extra().transactions.as_deref()
    }
}
