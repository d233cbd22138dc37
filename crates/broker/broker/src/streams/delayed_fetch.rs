//! Long-polling fetches that wait for records, and offset lookups that wait for their next step.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use broker_api::{ConnId, Read, ReadItem, ReadOutcome, RequestError, RequestId};
use hashbrown::HashMap;
use model::budget::slot_bytes;
use storage::{Downloads, LogId};

use super::StreamTimer;
use super::offset_lookup::OffsetLookup;
use super::source::PartitionSource;
use crate::context::Context;
use crate::context::message::{detach_stream, stream_ref_memory};
use crate::context::timers::{TimerId, Timers};
use crate::partitions::{MissingBytes, Partitions};
use crate::sharding::shards::Shards;

/// The reply that a fetch asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FetchReply {
    /// Its approximate size limit.
    pub(crate) max_bytes: usize,
    pub(crate) content: FetchContent,
}

/// What a fetch gets for the partitions of streams (ADR 177). Those of views always get records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FetchContent {
    Records,
    /// The replica on the client's node reads the records.
    Permits,
    /// The client is sent to another node.
    Redirects,
}

impl FetchContent {
    /// Returns what a read asks of this kernel.
    #[inline]
    pub(crate) fn of(read: &Read, shards: &Shards) -> Self {
        match &read.replicas {
            Some(choice) if choice.local.contains(&shards.own()) => Self::Permits,
            Some(choice) if choice.redirected.contains(&shards.own()) => Self::Redirects,
            Some(_) | None => Self::Records,
        }
    }
}

/// The result of reading the partitions of a fetch once.
#[derive(Debug, Default)]
pub(crate) struct FetchResult {
    pub(crate) outcomes: Vec<ReadOutcome>,
    /// The size of the batches, and the estimated size of the permitted ones.
    pub(crate) bytes: usize,
    /// A partition failed or has more data than fits in the reply, so waiting is pointless.
    pub(crate) is_final: bool,
    /// The index of the first partition that is not resident, and whose outcome is incomplete.
    pub(crate) first_missing: Option<usize>,
    /// The downloads that a load has started for such partitions.
    pub(crate) downloads: Option<Downloads>,
    /// The wrapping sum of the end offsets that the logs had before they were read.
    pub(crate) log_ends: u64,
}

impl FetchResult {
    pub(crate) fn is_incomplete(&self) -> bool {
        self.first_missing.is_some()
    }

    pub(crate) fn is_enough(&self, min_bytes: usize) -> bool {
        self.is_final || self.bytes >= min_bytes.max(1)
    }
}

/// A fetch that is waiting for data.
#[derive(Debug)]
pub(crate) struct DelayedFetch {
    pub(crate) conn: ConnId,
    pub(crate) request_id: RequestId,
    pub(crate) items: Vec<(ReadItem, Result<PartitionSource, RequestError>)>,
    pub(crate) min_bytes: usize,
    /// The bytes that must still be appended before the fetch is retried. For a view, records of
    /// other subjects count too.
    missing: MissingBytes,
    pub(crate) wanted: FetchReply,
    timer: TimerId,
    /// A load is reading the partitions. No other attempt starts until it has completed.
    is_loading: bool,
    /// The maximum wait has elapsed, so the next complete read is the reply.
    is_expired: bool,
    /// The next read is the reply, even if all its records are still in the object store.
    is_ended: bool,
    /// The downloads after which the fetch is tried again.
    pub(crate) downloads: Option<Downloads>,
    /// The number of times that its downloads have ended.
    pub(crate) download_rounds: u32,
}

impl DelayedFetch {
    /// Returns `true` if the result of an attempt is the reply.
    pub(crate) fn accepts(&self, result: &FetchResult) -> bool {
        let awaits_store = result.bytes == 0 && result.is_incomplete();
        result.is_enough(self.min_bytes) || self.is_ended || (self.is_expired && !awaits_store)
    }

    /// Returns the distinct logs that can wake the fetch.
    fn logs(&self) -> BTreeSet<LogId> {
        let sources = self.items.iter().filter_map(|(_, source)| source.as_ref().ok());
        sources.map(PartitionSource::log).collect()
    }
}

/// The delayed fetches, and the offset lookups that continue in a later iteration.
#[derive(Debug, Default)]
pub(crate) struct DelayedFetches {
    next: u64,
    map: HashMap<u64, DelayedFetch>,
    /// The ids of the fetches, by connection.
    by_conn: BTreeSet<(ConnId, u64)>,
    partitions: Arc<Partitions>,
    lookups: HashMap<u64, OffsetLookup>,
    /// The estimated memory of the fetches in bytes.
    memory: usize,
}

impl DelayedFetches {
    pub(crate) fn new(partitions: Arc<Partitions>) -> Self {
        Self { partitions, ..Self::default() }
    }

    /// Estimates the memory of all delayed fetches in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    fn insert(&mut self, id: u64, mut fetch: DelayedFetch) {
        fetch.items.iter_mut().for_each(|(item, _)| detach_stream(&mut item.stream));
        self.memory += fetch_memory(&fetch.items);
        for log in fetch.logs() {
            self.partitions.update(log, |state| state.fetches.insert(id, fetch.missing.clone()));
        }
        self.by_conn.insert((fetch.conn, id));
        self.map.insert(id, fetch);
    }

    pub(crate) fn take(
        &mut self,
        id: u64,
        timers: &mut Timers<impl From<StreamTimer>>,
    ) -> Option<DelayedFetch> {
        let fetch = self.map.remove(&id)?;
        self.by_conn.remove(&(fetch.conn, id));
        let memory = fetch_memory(&fetch.items);
        debug_assert!(self.memory >= memory, "the total includes every fetch");
        self.memory -= memory;

        timers.cancel(fetch.timer);
        for log in fetch.logs() {
            self.partitions.update(log, |state| state.fetches.remove(&id));
        }
        Some(fetch)
    }

    /// Saves an offset lookup for a later iteration and returns its id.
    pub(crate) fn suspend_lookup(&mut self, search: OffsetLookup) -> u64 {
        self.next += 1;
        self.lookups.insert(self.next, search);
        self.next
    }

    /// Takes a saved offset lookup.
    pub(crate) fn take_lookup(&mut self, search: u64) -> Option<OffsetLookup> {
        self.lookups.remove(&search)
    }

    /// Returns the number of delayed fetches.
    pub(crate) fn len(&self) -> usize {
        self.map.len()
    }

    /// Removes the fetches and lookups of a closed connection.
    pub(crate) fn remove_connection(
        &mut self,
        conn: ConnId,
        timers: &mut Timers<impl From<StreamTimer>>,
    ) {
        self.lookups.retain(|_, search| search.reply_to.conn != conn);
        for id in self.of_connection(conn).collect::<Vec<_>>() {
            self.take(id, timers);
        }
    }

    /// Returns the ids of the fetches of a connection.
    pub(crate) fn of_connection(&self, conn: ConnId) -> impl Iterator<Item = u64> {
        self.by_conn.range((conn, 0)..=(conn, u64::MAX)).map(|(_, id)| *id)
    }

    /// Returns the id of the fetch for a request.
    pub(crate) fn find(&self, conn: ConnId, request_id: RequestId) -> Option<u64> {
        let is_for_request =
            |id: &u64| self.get(*id).is_some_and(|fetch| fetch.request_id == request_id);
        self.of_connection(conn).find(is_for_request)
    }

    /// Registers a fetch that waits until `min_bytes` are available or the time `until`, and
    /// returns its id.
    pub(crate) fn delay(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<StreamTimer>>,
        conn: ConnId,
        request_id: RequestId,
        items: Vec<(ReadItem, Result<PartitionSource, RequestError>)>,
        min_bytes: usize,
        wanted: FetchReply,
        until: Instant,
    ) -> u64 {
        let id = self.next;
        self.next += 1;

        let timer = timers.schedule(cx, until, StreamTimer::Fetch(id));
        let missing = MissingBytes::new(min_bytes);
        self.insert(
            id,
            DelayedFetch {
                conn,
                request_id,
                items,
                min_bytes,
                missing,
                wanted,
                timer,
                is_loading: false,
                is_expired: false,
                is_ended: false,
                downloads: None,
                download_rounds: 0,
            },
        );
        id
    }

    pub(crate) fn get(&self, id: u64) -> Option<&DelayedFetch> {
        self.map.get(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &DelayedFetch> {
        self.map.values()
    }

    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut DelayedFetch> {
        self.map.get_mut(&id)
    }

    /// Returns the connection of every delayed fetch.
    pub(crate) fn connections(&self) -> impl Iterator<Item = ConnId> {
        self.map.values().map(|fetch| fetch.conn)
    }

    /// Starts an attempt to complete a fetch. Bytes that are committed from now on are counted
    /// anew.
    pub(crate) fn begin_attempt(&mut self, id: u64) -> Option<&DelayedFetch> {
        let fetch = self.map.get(&id).filter(|fetch| !fetch.is_loading)?;
        fetch.missing.set(fetch.min_bytes);
        Some(fetch)
    }

    /// Records that the maximum wait of a fetch has elapsed.
    pub(crate) fn expire(&mut self, id: u64) {
        if let Some(fetch) = self.map.get_mut(&id) {
            fetch.is_expired = true;
        }
    }

    /// Records that a fetch must wait neither for new records nor for the object store.
    pub(crate) fn end(&mut self, id: u64) {
        if let Some(fetch) = self.map.get_mut(&id) {
            fetch.is_ended = true;
        }
    }

    /// Records that a load begins or ends. Returns the fetch if this has changed its state.
    pub(crate) fn set_loading(&mut self, id: u64, is_loading: bool) -> Option<&DelayedFetch> {
        let fetch = self.map.get_mut(&id).filter(|fetch| fetch.is_loading != is_loading)?;
        fetch.is_loading = is_loading;
        Some(fetch)
    }

    /// Ends an attempt that found only `bytes`. Returns `true` if enough was committed in the
    /// meantime to justify another attempt.
    pub(crate) fn end_attempt(&mut self, id: u64, bytes: usize) -> bool {
        self.map.get(&id).is_some_and(|fetch| fetch.missing.subtract(bytes))
    }
}

/// Estimates the memory of a delayed fetch of these partitions in bytes.
pub(crate) fn fetch_memory(items: &[(ReadItem, Result<PartitionSource, RequestError>)]) -> usize {
    /// The memory of the fetch's entry in the state of a partition that has no other reader.
    const BY_LOG: usize = 384;
    let log = |source: &Result<PartitionSource, RequestError>| {
        source.as_ref().ok().map(PartitionSource::log)
    };
    let logs = items.chunk_by(|a, b| log(&a.1) == log(&b.1)).count();
    let names: usize = items.iter().map(|(item, _)| stream_ref_memory(&item.stream)).sum();
    slot_bytes::<(u64, DelayedFetch)>() + size_of_val(items) + logs * BY_LOG + names
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use broker_api::StreamRef;

    #[test]
    fn delayed_fetch_counts_each_log_once_for_several_subjects() {
        let log = LogId(1);
        let stream = StreamRef::Id([0; 16]);
        let item = ReadItem {
            isolation: broker_api::Isolation::Committed,
            stream,
            partition: 0,
            offset: 0,
            max_bytes: 1,
        };
        let fetch = DelayedFetch {
            conn: ConnId { worker: 0, slot: 0, generation: 0 },
            request_id: RequestId(0),
            items: vec![(item, Ok(PartitionSource::Log(log))); 3],
            min_bytes: 5,
            missing: MissingBytes::new(5),
            wanted: FetchReply { max_bytes: 5, content: FetchContent::Records },
            timer: (Instant::now(), 0),
            is_loading: false,
            is_expired: false,
            is_ended: false,
            downloads: None,
            download_rounds: 0,
        };
        let mut fetches = DelayedFetches::default();
        fetches.insert(7, fetch);
        assert!(fetches.partitions.on_commit(log, 4).fetches.is_empty(), "each byte counts once");
        assert_eq!(fetches.partitions.on_commit(log, 4).fetches, [7]);
    }
}
