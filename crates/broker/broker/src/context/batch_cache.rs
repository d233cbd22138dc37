//! Decodes stored batches in bounded steps, and shares large batches among their readers.
//!
//! A producer's batch can hold 100,000 records, while a reader takes a few hundred at a time. The
//! cache keeps such a batch decompressed and indexed between reads. A message that is most of its
//! batch is a slice of it, so a large payload is in memory only once. Smaller ones are copied out of
//! a large batch: a slice would keep the whole batch alive, and its holder is charged only for itself.
//!
//! Entries are found by their content, so compaction and deletion need not invalidate them.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use broker_api::Message;
use bytes::Bytes;
use model::budget::{MemoryAccount, MemoryClass};
use storage::StoredBatch;
use storage::batch::{self, IndexedRecords};

use super::message::message_of;

/// Minimum decompressed size of a cached batch in bytes.
const LARGE_BYTES: usize = 16 * 1024;
/// The decompressed size of a batch from which its small messages are copied.
const COPIED_FROM_BYTES: usize = 64 * 1024;
/// Limits of the cache. The newest batch is kept even if it exceeds them on its own.
const ENTRIES_MAX: usize = 32;
const QUOTA_PERCENT: u64 = 12;
const BYTES_MAX: usize = 64 << 20;
/// The share of the quota above which a batch leaves the cache when it has been decoded. Its charge
/// and that of its receiver would otherwise add up to the level at which connections are closed.
const OVERSIZED_PERCENT: u64 = 30;
/// Bytes that each message counts in addition to its size, which limits a step of empty records.
const MESSAGE_BYTES: usize = 64;

/// The limits of one decoding step. A step decodes at least one record if there is one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StepLimits {
    pub(crate) records: usize,
    /// Approximate maximum of decoded bytes.
    pub(crate) bytes: usize,
}

/// The result of one decoding step.
#[derive(Debug, Default)]
pub(crate) struct Decoded {
    pub(crate) messages: Vec<(u64, Arc<Message>)>,
    /// The offset to continue from, or `None` if there was no batch.
    pub(crate) next: Option<u64>,
    /// The work that was done, as the highest of the bytes read, decompressed and decoded.
    pub(crate) bytes: usize,
}

#[derive(Debug)]
struct Entry {
    stored: Bytes,
    records: Arc<IndexedRecords>,
    memory: usize,
    /// The entry was read since the last sweep.
    is_used: bool,
}

/// The large batches that a tenant has read recently.
#[derive(Debug)]
pub(crate) struct BatchCache {
    budget: Arc<MemoryAccount>,
    /// The least recently used entry comes first.
    entries: Mutex<VecDeque<Entry>>,
}

impl BatchCache {
    pub(crate) fn new(budget: Arc<MemoryAccount>) -> Self {
        Self { budget, entries: Mutex::default() }
    }

    /// Decodes the messages with offsets from `from` on, until one of the `limits` is reached. The
    /// result's `next` is the offset at which to continue. Undecodable records are skipped.
    pub(crate) fn decode(&self, batches: &[StoredBatch], from: u64, limits: StepLimits) -> Decoded {
        let mut step = Decoded::default();
        let mut opened_bytes = 0;
        let mut message_bytes = 0;
        let is_full = |count, bytes| count >= limits.records || bytes >= limits.bytes;

        'batches: for stored in batches {
            // The limits apply only after some progress, so that every step moves forward.
            let has_advanced = step.next.is_some_and(|next| next > from);
            if has_advanced && is_full(step.messages.len(), message_bytes.max(opened_bytes)) {
                break;
            }

            if let Some(records) = self.open(&stored.bytes, &mut opened_bytes) {
                let built_by = batch::BuiltBy::of(&stored.bytes);
                // Stop at `stored.last`, because the bytes can hold records beyond the read.
                let views = records.starting_at(from).map(|(_, view)| view);
                for view in views.take_while(|view| view.offset <= stored.last) {
                    let has_decoded_any = message_bytes > 0;
                    if has_decoded_any && is_full(step.messages.len(), message_bytes) {
                        step.next = Some(view.offset);
                        break 'batches;
                    }
                    let Some(mut message) = message_of(stored, &view, built_by) else { continue };
                    let size = message.record.size();
                    if records.memory() >= COPIED_FROM_BYTES.max(2 * size) {
                        broker_api::detach(Arc::get_mut(&mut message).expect("the message is new"));
                    }
                    message_bytes += MESSAGE_BYTES + size;
                    step.messages.push((view.offset, message));
                }

                if self.is_oversized(&records) && ends_batch(stored) {
                    self.release(&stored.bytes);
                }
            }
            step.next = Some(stored.last + 1);
        }

        // Report the largest of the three sizes as the cost of the step.
        let read_bytes: usize = batches.iter().map(|stored| stored.bytes.len()).sum();
        step.bytes = read_bytes.max(opened_bytes).max(message_bytes);
        step
    }

    fn is_oversized(&self, records: &IndexedRecords) -> bool {
        records.memory() > storage::LARGE_BATCH_BYTES
            && records.memory() > self.budget.share(OVERSIZED_PERCENT, usize::MAX)
    }

    /// Removes a batch that its reader has finished.
    pub(crate) fn release(&self, stored: &Bytes) {
        let mut entries = self.lock();
        // `find` moves the entry to the back.
        if find(&mut entries, stored).is_some()
            && let Some(entry) = entries.pop_back()
        {
            self.budget.adjust(MemoryClass::Cursors, entry.memory as u64, 0);
        }
    }

    /// Removes the batches that were not read since the previous call.
    pub(crate) fn sweep(&self) {
        self.lock().retain_mut(|entry| {
            if !entry.is_used {
                self.budget.adjust(MemoryClass::Cursors, entry.memory as u64, 0);
            }
            std::mem::take(&mut entry.is_used)
        });
    }

    /// Returns the records of a batch. If they are not cached, their size is added to `opened`.
    fn open(&self, stored: &Bytes, opened: &mut usize) -> Option<Arc<IndexedRecords>> {
        // Search the cache only for a batch that can be large, because it holds no others. Any
        // compressed batch can be large once it is decompressed.
        let is_compressed = batch::is_compressed(stored);
        if (is_compressed || stored.len() >= LARGE_BYTES)
            && let Some(records) = find(&mut self.lock(), stored)
        {
            return Some(records);
        }

        let records = Arc::new(IndexedRecords::new(stored).ok()?);
        *opened += records.memory();
        if records.memory() < LARGE_BYTES {
            return Some(records);
        }
        Some(self.insert_or_find(stored, records, is_compressed))
    }

    /// Caches the records of a batch, and evicts the oldest entries to make room. If another worker
    /// has cached the batch meanwhile, returns its copy instead.
    fn insert_or_find(
        &self,
        stored: &Bytes,
        records: Arc<IndexedRecords>,
        is_compressed: bool,
    ) -> Arc<IndexedRecords> {
        let mut entries = self.lock();
        if let Some(cached) = find(&mut entries, stored) {
            return cached;
        }

        let memory = records.memory() + if is_compressed { stored.len() } else { 0 };
        let capacity = self.budget.share(QUOTA_PERCENT, BYTES_MAX);
        let mut total = memory + entries.iter().map(|entry| entry.memory).sum::<usize>();
        while (total > capacity || entries.len() >= ENTRIES_MAX)
            && let Some(oldest) = entries.pop_front()
        {
            total -= oldest.memory;
            self.budget.adjust(MemoryClass::Cursors, oldest.memory as u64, 0);
        }

        self.budget.adjust(MemoryClass::Cursors, 0, memory as u64);
        let entry =
            Entry { stored: stored.clone(), records: records.clone(), memory, is_used: true };
        entries.push_back(entry);
        records
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns `true` unless a read has narrowed a batch to records before its last one.
fn ends_batch(stored: &StoredBatch) -> bool {
    batch::BatchHeader::decode(&stored.bytes).is_ok_and(|header| header.last() == stored.last)
}

/// Looks up a batch and marks it as the most recently used one.
fn find(entries: &mut VecDeque<Entry>, stored: &Bytes) -> Option<Arc<IndexedRecords>> {
    // Different batches differ in their headers, so only a match is compared in full.
    let is_same = |entry: &Entry| {
        std::ptr::eq(&raw const *entry.stored, &raw const **stored) || entry.stored == *stored
    };
    let entry = entries.remove(entries.iter().position(is_same)?)?;
    let records = entry.records.clone();
    entries.push_back(Entry { is_used: true, ..entry });
    Some(records)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use model::subject::Subject;
    use storage::Subjects;

    use super::*;

    /// Returns a batch whose values have these sizes.
    fn batch_of(sizes: &[usize]) -> StoredBatch {
        let records = (0..).zip(sizes).map(|(offset, &size)| {
            let mut tail = BytesMut::new();
            batch::put_varint(&mut tail, -1);
            batch::put_varint(&mut tail, size.try_into().unwrap());
            tail.resize(tail.len() + size, 0);
            batch::put_varint(&mut tail, 0);
            batch::EncodedRecord { offset, timestamp_ms: 0, tail }
        });
        let bytes = batch::build(records, batch::BuiltBy::Broker);
        let subjects = Subjects::One(Subject::from_canonical("a".into()).unwrap());
        StoredBatch { base: 0, last: sizes.len() as u64 - 1, max_timestamp_ms: 0, bytes, subjects }
    }

    #[test]
    fn only_a_message_that_is_most_of_a_large_batch_keeps_it_alive() {
        let batches = [batch_of(&[100, 1 << 20])];
        let limits = StepLimits { records: 2, bytes: usize::MAX };
        let step = BatchCache::new(Arc::default()).decode(&batches, 0, limits);

        let is_slice = |(_, message): &(u64, Arc<Message>)| {
            let value = message.record.value.as_ref().unwrap();
            batches[0].bytes.as_ptr_range().contains(&value.as_ptr())
        };
        assert_eq!(Vec::from_iter(step.messages.iter().map(is_slice)), [false, true]);
    }

    #[test]
    fn batch_leaves_the_cache_after_its_read_when_it_would_crowd_out_its_receiver() {
        let batches = [batch_of(&[3 << 20])];
        for (quota, is_kept) in [(64 << 20, true), (6 << 20, false)] {
            let account = Arc::<MemoryAccount>::default();
            account.set_quota(quota);
            let cache = BatchCache::new(account.clone());
            let step = cache.decode(&batches, 0, StepLimits { records: 1, bytes: 1 });
            assert_eq!((step.messages.len(), account.usage() > 0), (1, is_kept));
        }
    }
}
