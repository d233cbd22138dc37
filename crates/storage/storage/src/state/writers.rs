//! Encodes and replaces what a log knows about its writers, for a copy in another engine (ADR 148).
//!
//! ```text
//! [producers: u64]
//! ([id: i64][epoch: i16][age: i64]
//!  [n: u64]([first sequence: i32][last sequence: i32][base: u64][last: u64])*
//!  [n: u64]([start: u64][end: u64])*)*            the offsets of its open transaction
//! ([message id: u128][offset: u64][age: i64])*
//! ```
//!
//! All integers are big-endian, and ages are in milliseconds.

use bytes::{Buf, BufMut, Bytes, TryGetError};

use super::dedup::{DedupEntry, DedupWindow};
use super::log::{Extra, Log};
use super::memory_usage::EntryKind;
use super::producers::{ProducerBatch, ProducerState};
use super::{Location, RowKey, State};
use crate::engine::{LogId, Offset};

/// Encodes the writers of a log. The message ids of the records from `end` on are left out.
pub(super) fn encode(extra: &Extra, end: Offset, clock_ms: i64) -> Bytes {
    let mut out = Vec::new();
    out.put_u64(extra.producers.len() as u64);

    // The order of the hash tables is random, and a simulation must be repeatable.
    let mut producers: Vec<_> = extra.producers.iter().collect();
    producers.sort_unstable_by_key(|(id, _)| **id);
    for (id, producer) in producers {
        out.put_i64(*id);
        out.put_i16(producer.epoch);
        out.put_i64(clock_ms.saturating_sub(producer.written_ms));

        out.put_u64(producer.batches.len() as u64);
        for batch in &producer.batches {
            out.put_i32(batch.first_sequence);
            out.put_i32(batch.last_sequence);
            out.put_u64(batch.base);
            out.put_u64(batch.last);
        }

        let open = extra.transactions.as_ref().and_then(|transactions| transactions.open.get(id));
        out.put_u64(open.map_or(0, Vec::len) as u64);
        for range in open.into_iter().flatten() {
            out.put_u64(range.start);
            out.put_u64(range.end);
        }
    }

    for DedupEntry { id, offset, at_ms } in extra.dedup.iter().filter(|entry| entry.offset < end) {
        out.put_u128(id);
        out.put_u64(offset);
        out.put_i64(clock_ms.saturating_sub(at_ms));
    }
    out.into()
}

/// Adds the encoded writers to a log.
fn decode(extra: &mut Extra, mut input: &[u8], clock_ms: i64) -> Result<(), TryGetError> {
    let producer_count = input.try_get_u64()?;
    for _ in 0..producer_count {
        let id = input.try_get_i64()?;
        let epoch = input.try_get_i16()?;
        let written_ms = clock_ms.saturating_sub(input.try_get_i64()?);
        let mut producer = ProducerState { epoch, written_ms, ..ProducerState::default() };

        let batch_count = input.try_get_u64()?;
        for _ in 0..batch_count {
            producer.batches.push_back(ProducerBatch {
                first_sequence: input.try_get_i32()?,
                last_sequence: input.try_get_i32()?,
                base: input.try_get_u64()?,
                last: input.try_get_u64()?,
            });
        }

        let range_count = input.try_get_u64()?;
        for _ in 0..range_count {
            let offsets = input.try_get_u64()?..input.try_get_u64()?;
            extra.transactions.get_or_insert_default().extend(id, offsets);
        }
        extra.producers.insert(id, producer);
    }

    while !input.is_empty() {
        let id = input.try_get_u128()?;
        let offset = input.try_get_u64()?;
        let age_ms = input.try_get_i64()?;
        extra.dedup.load(id, offset, clock_ms.saturating_sub(age_ms));
    }
    Ok(())
}

fn row_keys(extra: &Extra, log: LogId) -> impl Iterator<Item = RowKey> {
    let producers = extra.producers.keys();
    let producers =
        producers.flat_map(move |id| [RowKey::Producer(log, *id), RowKey::Transaction(log, *id)]);
    producers.chain(extra.dedup.seen.keys().map(move |id| RowKey::DedupId(log, *id)))
}

impl<P: Location> State<P> {
    /// Replaces the producers, the open transactions and the message ids of a log.
    pub(super) fn set_writers(&mut self, id: LogId, clock_ms: i64, encoded: &[u8]) {
        // The replay of a damaged WAL can have missed the creation of the log.
        let Some(extra) = self.logs.get_mut(id).map(Log::extra_mut) else { return };
        let old_producers = extra.producers.len();
        let old_message_ids = extra.dedup.seen.len();

        // The next checkpoint must remove the old rows and write the new ones.
        self.dirty.extend(row_keys(extra, id));
        extra.producers.clear();
        extra.dedup = DedupWindow::default();
        if let Some(transactions) = &mut extra.transactions {
            transactions.open.clear();
            transactions.starts.clear();
        }
        // Another engine has encoded the state, and checksums have protected it since.
        let _ = decode(extra, encoded, clock_ms);
        self.dirty.extend(row_keys(extra, id));

        self.usage.adjust(id, EntryKind::Producer, old_producers, extra.producers.len());
        self.usage.adjust(id, EntryKind::DedupId, old_message_ids, extra.dedup.seen.len());
    }
}
