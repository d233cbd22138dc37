//! Durable JSON values by key, in the stream `mq9.agents`.
//!
//! A write appends a record and then deletes the key's previous one. Only the offsets are in memory.
//!
//! A task with its input and its output can be larger than a message. Such a value starts in parts,
//! which are records without a key. The record with the key follows them, has the end of the value,
//! and lists their offsets in a header.

use std::collections::{BTreeSet, HashMap};
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use model::record::{Header, Record};
use serde::Serialize;
use serde::de::DeserializeOwned;
use service::{LocalClient, MemoryCharge, ServiceContext, now_ms};
use tokio::sync::{Notify, OnceCell, Semaphore};

use super::chunk_index::ChunkIndex;
use super::expiry::{Expiring, ExpiryQueue};
use crate::error::{Error, ErrorKind, Result};
use crate::mailbox::Mailboxes;
use crate::stream::InternalStream;

/// Maximum number of records that one request deletes.
const REMOVAL_BATCH: usize = 1_000;
/// The time for which removals are collected into a batch.
const REMOVAL_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of values that are read at a time, which limits the memory of reads.
const CONCURRENT_READS: usize = 8;
/// The size in bytes beyond which the read of a value needs free memory.
const UNCHARGED_BYTES_MAX: usize = 2 << 20;
/// The approximate memory of an index entry.
const ENTRY_BYTES: usize = 256;
/// The percentage of a tenant's memory beyond which results expire early.
const RESULT_SHARE: u64 = 20;
/// The header with the offsets of the parts of a value, as 64-bit big-endian numbers.
const PARTS_HEADER: &str = "mq9-parts";

#[derive(Clone, Debug)]
struct Location {
    offset: u64,
    /// The offsets of the parts that precede the record.
    parts: Box<[u64]>,
    bytes: usize,
}

impl Location {
    fn offsets(&self) -> impl Iterator<Item = u64> {
        self.parts.iter().copied().chain([self.offset])
    }
}

fn parts_of(record: &Record) -> Box<[u64]> {
    let header = record.headers.iter().find(|header| header.name == PARTS_HEADER);
    let numbers = header.and_then(|header| header.value.as_deref()).unwrap_or_default();
    numbers.as_chunks().0.iter().map(|number| u64::from_be_bytes(*number)).collect()
}

#[derive(Debug)]
struct Index {
    current: HashMap<String, Location>,
    /// The offsets of replaced records that are not deleted yet.
    replaced: BTreeSet<u64>,
    expiring: ExpiryQueue,
    charge: MemoryCharge,
}

impl Index {
    fn insert(&mut self, key: &str, new: Location) {
        let current = self.current.entry(key.to_owned()).or_insert_with(|| new.clone());
        if current.offset < new.offset {
            self.replaced.extend(current.offsets());
            *current = new;
        } else if current.offset > new.offset {
            self.replaced.extend(new.offsets());
        }
        self.update_charge();
    }

    /// Charges the entries. An expiring value also has two in the queue.
    fn update_charge(&mut self) {
        self.charge.set((self.current.len() + self.expiring.len()) * ENTRY_BYTES);
    }

    /// Takes a batch of expired values.
    fn take_expired(&mut self, now: i64, memory_max: usize) -> Vec<Expiring> {
        std::iter::from_fn(|| self.expiring.pop(now, memory_max)).take(REMOVAL_BATCH).collect()
    }
}

/// The durable state of a tenant's agent services.
#[derive(Debug)]
pub(super) struct Store {
    pub(super) client: LocalClient,
    context: ServiceContext,
    mailboxes: Mailboxes,
    stream: InternalStream,
    created: OnceCell<()>,
    index: Mutex<Index>,
    chunks: Mutex<ChunkIndex>,
    has_garbage: Notify,
    reads: Semaphore,
}

impl Store {
    pub(super) fn new(context: ServiceContext, client: LocalClient, mailboxes: Mailboxes) -> Self {
        let charge = MemoryCharge::new(mailboxes.system().memory.clone());
        let index = Index {
            current: HashMap::new(),
            replaced: BTreeSet::new(),
            expiring: ExpiryQueue::default(),
            charge,
        };
        let chunks = ChunkIndex::new(MemoryCharge::new(mailboxes.system().memory.clone()));
        Self {
            client,
            context,
            mailboxes,
            stream: InternalStream::new("agents"),
            created: OnceCell::new(),
            index: Mutex::new(index),
            chunks: Mutex::new(chunks),
            has_garbage: Notify::new(),
            reads: Semaphore::new(CONCURRENT_READS),
        }
    }

    fn index(&self) -> std::sync::MutexGuard<'_, Index> {
        self.index.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Locks the index of the large values. This lock is taken before all others.
    pub(super) fn chunks(&self) -> std::sync::MutexGuard<'_, ChunkIndex> {
        self.chunks.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Returns the current value of `limits.max_message_bytes`.
    pub(super) fn message_bytes_max(&self) -> usize {
        let broker = self.context.broker(&self.mailboxes.system().tenant);
        // The writes of a deleted tenant fail anyway.
        broker.map_or(usize::MAX, |broker| broker.node().limits.max_message_bytes)
    }

    fn result_memory_max(&self) -> usize {
        self.mailboxes.system().memory.share(RESULT_SHARE, usize::MAX)
    }

    /// Closes the tenant if an administrator has deleted the stream, so that it is loaded again.
    fn close_if_stream_deleted<T>(&self, result: Result<T>) -> Result<T> {
        result.map_err(|error| {
            if error.kind != ErrorKind::NotFound {
                return error;
            }
            tracing::warn!("the stream mq9.agents was deleted; its agents and tasks are lost");
            self.mailboxes.close();
            Error::new(ErrorKind::Unavailable, "the stream mq9.agents was deleted; try again")
        })
    }

    /// Passes each stored key and value to `visit`, in the order of the writes. A key can occur again
    /// with a newer value.
    /// Also rebuilds the index of offsets, and notes the chunks to which each value refers.
    pub(super) async fn load(&self, mut visit: impl FnMut(&str, &[u8])) -> Result<()> {
        if !self.stream.exists(&self.client).await? {
            return Ok(());
        }

        let mut from = 0;
        loop {
            let page = self.stream.page(&self.client, from).await?;
            let Some(last) = page.last() else { return Ok(()) };
            from = last.offset + 1;

            for found in &page {
                let Some(key) = &found.record.key else {
                    // A part is deleted unless a later record lists it.
                    self.index().replaced.insert(found.offset);
                    continue;
                };
                let Some(value) = self.join_parts(&found.record).await? else {
                    // A crash has interrupted the deletion of this value.
                    self.index().replaced.insert(found.offset);
                    continue;
                };

                let key = String::from_utf8_lossy(key);
                let parts = parts_of(&found.record);
                for offset in &parts {
                    self.index().replaced.remove(offset);
                }
                let location = Location { offset: found.offset, parts, bytes: value.len() };
                self.index().insert(&key, location);
                self.chunks().hold(&key, &value);
                visit(&key, &value);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Stores a value durably.
    pub(super) async fn put(&self, key: &str, value: &(impl Serialize + Sync)) -> Result<()> {
        self.created.get_or_try_init(|| self.stream.create(&self.client)).await?;
        let value = Bytes::from(serde_json::to_vec(value).map_err(|error| corrupt(key, &error))?);

        let location = self.close_if_stream_deleted(self.append(key, value.clone()).await)?;
        self.index().insert(key, location);
        self.chunks().hold(key, &value);
        self.has_garbage.notify_one();
        Ok(())
    }

    /// Appends the records of a value.
    ///
    /// The parts stay after an error, because a write with an unknown outcome can have listed them.
    /// The next start deletes those that no record lists.
    async fn append(&self, key: &str, mut value: Bytes) -> Result<Location> {
        let bytes = value.len();
        let bytes_max = self.message_bytes_max().max(1);
        let mut parts = Vec::new();
        while value.len() > bytes_max {
            let part = Record { value: Some(value.split_to(bytes_max)), ..Record::default() };
            parts.push(self.stream.append(&self.client, &["state"], part).await?);
        }

        let name = Bytes::copy_from_slice(key.as_bytes());
        let mut record = Record { key: Some(name), value: Some(value), ..Record::default() };
        if !parts.is_empty() {
            let offsets: Vec<u8> = parts.iter().flat_map(|offset| offset.to_be_bytes()).collect();
            let header = Header { name: PARTS_HEADER.into(), value: Some(offsets.into()) };
            record.headers = [header].into_iter().collect();
        }
        let offset = self.stream.append(&self.client, &["state"], record).await?;
        Ok(Location { offset, parts: parts.into(), bytes })
    }

    /// Returns the value that ends in a record, or `None` if one of its parts is deleted.
    async fn join_parts(&self, last: &Record) -> Result<Option<Bytes>> {
        let parts = parts_of(last);
        if parts.is_empty() {
            return Ok(last.value.clone());
        }

        let mut value = Vec::new();
        for offset in parts {
            let Some(part) = self.stream.read(&self.client, offset).await? else { return Ok(None) };
            value.extend_from_slice(&part.payload());
        }
        value.extend_from_slice(&last.payload());
        Ok(Some(value.into()))
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.index().current.contains_key(key)
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>> {
        let _permit = self.reads.acquire().await;
        let Some(location) = self.index().current.get(key).cloned() else { return Ok(None) };
        // The record and its parsed form exist at the same time. Small values are always read, so
        // that tasks can end while the memory is exhausted.
        let mut charge = MemoryCharge::new(self.mailboxes.system().memory.clone());
        charge.try_add(if location.bytes > UNCHARGED_BYTES_MAX {
            2 * location.bytes
        } else {
            0
        })?;

        let record =
            self.close_if_stream_deleted(self.stream.read(&self.client, location.offset).await)?;
        let Some(record) = record else { return Ok(None) };
        let value = self.close_if_stream_deleted(self.join_parts(&record).await)?;
        value.map(|json| serde_json::from_slice(&json).map_err(|e| corrupt(key, &e))).transpose()
    }

    /// Deletes values durably. Replaced records go first, so that none can reappear after a restart.
    pub(super) async fn delete(&self, keys: &[String]) -> Result<()> {
        let replaced: Vec<u64> = self.index().replaced.iter().copied().collect();
        for batch in replaced.chunks(REMOVAL_BATCH) {
            self.close_if_stream_deleted(self.stream.remove(&self.client, batch).await)?;
            let mut index = self.index();
            for offset in batch {
                index.replaced.remove(offset);
            }
        }

        let mut offsets = Vec::new();
        for key in keys {
            if let Some(found) = self.index().current.get(key) {
                offsets.extend(found.offsets());
            }
        }
        offsets.sort_unstable();
        if !offsets.is_empty() {
            self.close_if_stream_deleted(self.stream.remove(&self.client, &offsets).await)?;
        }

        let mut index = self.index();
        // Remove only the keys that still have a deleted offset, because one can have been
        // rewritten.
        let is_deleted = |found: &Location| offsets.binary_search(&found.offset).is_ok();
        for key in keys {
            if index.current.get(key).is_some_and(is_deleted) {
                index.current.remove(key);
            }
        }
        index.update_charge();
        Ok(())
    }

    /// Deletes the replaced records, and starts their erasure. After a failure, both happen later.
    pub(super) async fn erase_replaced(&self) {
        // Every deletion removes the replaced records first.
        let no_keys = &[];
        if self.delete(no_keys).await.is_ok() {
            self.client.with_handle(|handle, _| handle.erase_replaced_secrets());
        }
    }

    /// Schedules the deletion of a value that will not change any more.
    pub(super) fn expire(&self, value: Expiring) {
        let mut index = self.index();
        let Some(&Location { bytes, .. }) = index.current.get(&value.key) else { return };
        index.expiring.insert(value, bytes);
        index.update_charge();
        self.has_garbage.notify_one();
    }

    /// Waits until a record is replaced or has expired.
    async fn wait_for_garbage(&self) {
        loop {
            let (has_replaced, next_expiry_ms) = {
                let index = self.index();
                (!index.replaced.is_empty(), index.expiring.next_ms(self.result_memory_max()))
            };
            if has_replaced {
                return;
            }

            match next_expiry_ms.map(|at_ms| at_ms.saturating_sub(now_ms())) {
                None => self.has_garbage.notified().await,
                Some(wait_ms) if wait_ms > 0 => {
                    let wait = Duration::from_millis(wait_ms.unsigned_abs());
                    // Both the timeout and a notification lead to another check.
                    let _ = tokio::time::timeout(wait, self.has_garbage.notified()).await;
                }
                Some(_) => return,
            }
        }
    }

    /// Waits until records are replaced or have expired, deletes a batch of them, and returns the
    /// expired keys.
    pub(super) async fn collect_garbage(&self) -> Result<Vec<String>> {
        self.wait_for_garbage().await;
        tokio::time::sleep(REMOVAL_DELAY).await;

        let expired = self.index().take_expired(now_ms(), self.result_memory_max());
        let keys: Vec<String> = expired.iter().map(|value| value.key.clone()).collect();
        if let Err(error) = self.delete(&keys).await {
            expired.into_iter().for_each(|value| self.expire(value));
            return Err(error);
        }
        Ok(keys)
    }
}

fn corrupt(key: &str, error: &serde_json::Error) -> Error {
    Error::new(ErrorKind::Unavailable, format!("the stored form of {key} is invalid: {error}"))
}
