//! The fetch path: reads batches from streams and views, immediately or as a long poll on several
//! partitions.
//!
//! A fetch waits for the object store as it waits for new records, without a thread. Its other
//! partitions can complete it meanwhile, and the next fetch finds the downloads in the cache (ADR 115).
//!
//! Records are resident if a worker can read them without waiting. A read that meets other records
//! is incomplete, and is repeated on a reader thread, which is called a load.
//!
//! The stable end of a partition is Kafka's last stable offset. The offsets from there to the high
//! watermark are unstable: they are in or after an open transaction. A view presents some subjects
//! of a log as a partition, and is promoted when a new stream takes over its subject.
//!
//! A fetch for a replica takes the same steps, but gets a permit or a redirect in place of the
//! records of a stream (ADR 177).

use std::time::Duration;

use broker_api::{
    ConnId, Limit, Read, ReadItem, ReadOutcome, ReadPermit, ReplicaOutcome, Reply, RequestError,
    RequestId, StreamRef,
};
use bytes::Bytes;
use catalog::Catalog;
use catalog::memory::view_memory;
use security::Action;
use storage::batch::BatchHeader;
use storage::{Downloads, Engine, LogId, ReadError, batch};

use crate::auth::permissions::MatchedBytes;
use crate::broker::TenantBroker;
use crate::broker::borrow::ReadHandler;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::access::admission::Lifetime;
use crate::broker::handlers::capture::renew_capture_lease;
use crate::broker::state::TenantState;
use crate::context::sink::ReplyTo;
use crate::context::tables::catalog_ops;
use crate::context::{Context, EventContext};
use crate::event::{BrokerEvent, EventKind};
use crate::limits::memory::{Priority, available};
use crate::partitions::WokenReaders;
use crate::request_context::RequestContext;
use crate::shared::SharedState;
use crate::streams::StreamEvent;
use crate::streams::batches::{
    engine_isolation, fit_batches, item_bytes_max, readable_end, reply_bytes_max,
};
use crate::streams::delayed_fetch::{
    DelayedFetch, FetchContent, FetchReply, FetchResult, fetch_memory,
};
use crate::streams::gate::{self, Access, Permit};
use crate::streams::reader::PartitionReader;
use crate::streams::registry::{
    StreamOrView, find_filter_view, find_stream, is_compacted, stream_name,
};
use crate::streams::source::{PartitionSource, TopicBounds, read_error};
use crate::streams::view_sweep::create_histories;

/// The number of delayed fetches that a commit completes itself. Each further one gets an event.
const FETCHES_PER_COMMIT: usize = 32;
/// Maximum number of partitions per fetch.
const ITEMS_MAX: usize = 100_000;
/// The time for which a fetch without a maximum wait waits for the object store, in milliseconds.
const STORE_WAIT_MS: u64 = 500;
/// The longest time for which a fetch waits, in milliseconds.
const WAIT_MS_MAX: u64 = 3_600_000;
/// The number of download rounds after which a fetch without records waits on a reader thread. Each
/// round repeats the read, so a search that exceeds the cache would never end.
const DOWNLOAD_ROUNDS_MAX: u32 = 16;
/// An upper bound of a stored record's size without its key, value and headers.
pub(crate) const RECORD_BYTES: usize = 100;

/// A fetch returns batches as they are stored, so it needs the whole stream.
const READ: Access<'_> = Access::Whole(Action::Consume);

/// The partitions of a fetch, each with its source or the reason why it cannot be read.
type FetchItems = [(ReadItem, Result<PartitionSource, RequestError>)];

impl TenantBroker {
    /// Returns a reader for a partition that this kernel stores.
    pub(crate) fn local_reader(
        &self,
        permit: Permit<'_>,
        partition: u32,
    ) -> Option<PartitionReader> {
        let source = partition_source(&self.lock().catalog, &self.shared, permit, partition)?;
        Some(PartitionReader::new(self.shared.engine.clone(), self.shared.batches.clone(), source))
    }

    /// Returns a reader for a partition on any shard. The caller must return only the records that
    /// `access` allows.
    pub(crate) fn reader_for(
        &self,
        conn: ConnId,
        stream: &StreamRef,
        partition: u32,
        access: Access<'_>,
    ) -> Option<PartitionReader> {
        let shared = &self.shared;
        let permissions = shared.authorizer.permissions(conn);
        let catalog = &self.lock().catalog;
        let permit = gate::authorize(catalog, &permissions, stream, access).ok()?;
        let source = resolve_partition(catalog, shared, permit, partition)?;

        let reader = PartitionReader::new(shared.engine.clone(), shared.batches.clone(), source);
        Some(match shared.shards.is_local(reader.log()) {
            true => reader,
            false => reader.on_other_shard(shared.shards.clone(), stream.clone(), partition),
        })
    }
}

impl TenantHandle {
    /// Returns a reader for a partition, or `None` if it does not exist or the caller cannot read it.
    pub fn partition_reader(
        &self,
        conn: ConnId,
        stream: &StreamRef,
        partition: u32,
    ) -> Option<PartitionReader> {
        self.broker.reader_for(conn, stream, partition, READ)
    }

    /// Returns the name of a stream or view, or `None` if the id is unknown.
    pub fn stream_name(&self, stream: &StreamRef) -> Option<Bytes> {
        stream_name(&self.broker.lock().catalog, stream).cloned()
    }
}

impl ReadHandler<'_> {
    /// Handles a fetch. It replies at once if it has enough resident records, and is delayed
    /// otherwise.
    pub(crate) fn read(&self, cx: &mut RequestContext<'_>, reply_to: ReplyTo, mut read: Read) {
        let ReplyTo { conn, request_id } = reply_to;
        // A fetch without a reply has no purpose.
        let Some(request_id) = request_id else { return };
        if read.items.len() > ITEMS_MAX {
            return cx.reject(reply_to, RequestError::Limit(Limit::PartitionsPerFetch));
        }
        if let Err(error) = cx.check_matching_cost(|| self.matched_bytes(&read.items)) {
            return cx.reject(reply_to, error);
        }

        let items = self.sources(cx, conn, std::mem::take(&mut read.items));
        if items.iter().any(|(_, source)| !matches!(source, Ok(PartitionSource::Log(_)))) {
            let readable = items.iter().filter(|(_, source)| source.is_ok());
            self.store_listed_views(cx, readable.map(|(item, _)| &item.stream));
            prepare_views(cx, &items);
        }

        let max_bytes = reply_bytes_max(cx.budget(), read.max_bytes);
        let wanted = FetchReply { max_bytes, content: FetchContent::of(&read, &cx.shared.shards) };
        // The result is incomplete if records are not resident and need a load from storage.
        let first_read = read_partitions(self.broker, &items, wanted);
        if !first_read.is_incomplete()
            && (read.wait_ms == 0 || first_read.is_enough(read.min_bytes))
        {
            return cx.reply(reply_to, read_reply(self.broker, first_read));
        }

        let mut guard = self.broker.lock();
        // Without memory to wait, the fetch returns what there is and the client asks again.
        if guard.admission().admit(cx, Lifetime::Connection, fetch_memory(&items)).is_err() {
            drop(guard);
            if first_read.is_incomplete() {
                self.load_and_reply(cx, reply_to, items, wanted);
            } else {
                cx.reply(reply_to, read_reply(self.broker, first_read));
            }
            return;
        }

        let id = register_fetch(cx, &mut guard, conn, request_id, &read, items, wanted);
        if first_read.is_incomplete() {
            drop(guard);
            self.load_fetch(cx, id);
            return;
        }

        let must_read_again = end_first_attempt(cx, &mut guard, id, &first_read);
        drop(guard);
        if must_read_again {
            self.try_complete_fetch(cx, id);
        }
    }

    /// Stores those of the streams that are views which only a topic listing has made. Such a view
    /// would otherwise lose its offsets with its last record, or at a restart.
    pub(super) fn store_listed_views<'s>(
        &self,
        cx: &RequestContext<'_>,
        streams: impl IntoIterator<Item = &'s StreamRef>,
    ) {
        let mut state = self.broker.lock();
        let mut changes = Vec::new();
        let mut bytes = 0;
        for stream in streams {
            let catalog = &state.catalog;
            let name = stream_name(catalog, stream).filter(|name| catalog.is_listed(name));
            let Some(view) = name.and_then(|name| catalog.view(name)).cloned() else { continue };
            // A failed write would remove the view, but reads must work on a full disk.
            if cx.shared.resources.storage_error().is_some() {
                break;
            }

            bytes += view_memory(&view.name, &view.subject);
            if state.admission().admit(cx, Lifetime::Shared, bytes).is_err() {
                // The view can still be read, and the next request tries again.
                model::reached_limits::report("memory for the start offsets of views");
                break;
            }
            state.catalog.add_view(view, &mut changes);
        }

        if !changes.is_empty() {
            cx.reply_after_catalog_change(catalog_ops(changes), ReplyTo::NOBODY, Reply::Done);
        }
    }

    /// Answers a fetch from a reader thread, without registering it to wait for new records.
    fn load_and_reply(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        items: Vec<(ReadItem, Result<PartitionSource, RequestError>)>,
        wanted: FetchReply,
    ) {
        let broker = self.broker.clone();
        let bytes = reply_bytes(&items, wanted.max_bytes);
        cx.load_for(reply_to, bytes + fetch_memory(&items), move |_, _| {
            let must_wait = true;
            let result = load_partitions(&broker, &items, wanted, must_wait);
            let reply = read_reply(&broker, result);
            EventKind::Reply { reply_to, reply }
        });
    }

    /// Wakes the fetches, tail readers and shared consumers of a log after a commit of `bytes`
    /// bytes.
    pub(crate) fn wake_readers(&self, cx: &mut RequestContext<'_>, log: LogId, bytes: usize) {
        let WokenReaders { fetches, tail_readers, has_consumers, awaits_deadline } =
            cx.shared.partitions.on_commit(log, bytes + RECORD_BYTES);
        if has_consumers {
            self.broker.lock().consumers.on_log_grown(cx, log);
        }
        if awaits_deadline {
            let state = &mut *self.broker.lock();
            state.expiry.on_log_grown(cx, &mut state.timers, log);
        }
        // Relay the new records if the partition is not on the tenant's home shard.
        if cx.shared.shards.spread_shard(log).is_some_and(|shard| shard != cx.shared.shards.home())
        {
            self.send_step(cx, log);
        }

        self.wake_tail_readers(cx, log, tail_readers);
        for (index, id) in fetches.into_iter().enumerate() {
            if index < FETCHES_PER_COMMIT {
                self.try_complete_fetch(cx, id);
            } else {
                cx.shared.post(cx.worker, StreamEvent::PollFetch(id));
            }
        }
    }

    /// Reads the partitions of a delayed fetch, and replies if they have enough records.
    pub(crate) fn try_complete_fetch(&self, cx: &mut RequestContext<'_>, id: u64) {
        loop {
            let (items, wanted) = {
                let mut state = self.broker.lock();
                // The fetch has ended, or its running load will continue it.
                let Some(fetch) = state.fetches.begin_attempt(id) else { return };
                (fetch.items.clone(), fetch.wanted)
            };
            let result = read_partitions(self.broker, &items, wanted);
            if result.is_incomplete() {
                return self.load_fetch(cx, id);
            }
            let must_retry = self.finish_fetch_attempt(cx, id, result);
            if !must_retry {
                return;
            }
        }
    }

    /// Replies if the result is enough or the wait is over. Returns `true` if the fetch must be
    /// tried again, because other workers have committed records that the read did not see.
    fn finish_fetch_attempt(
        &self,
        cx: &mut RequestContext<'_>,
        id: u64,
        result: FetchResult,
    ) -> bool {
        let mut state = self.broker.lock();
        let TenantState { fetches, timers, .. } = &mut *state;
        let Some(fetch) = fetches.get_mut(id) else { return false };
        if !fetch.accepts(&result) {
            // Keep waiting. If the read has started downloads, try again when they complete.
            fetch.downloads.clone_from(&result.downloads);
            let must_read_again = fetches.end_attempt(id, result.bytes);
            drop(state);
            if let Some(downloads) = result.downloads {
                let events = cx.shared.events.clone();
                let worker = cx.worker;
                downloads.on_complete(move || {
                    events.post(worker, BrokerEvent(StreamEvent::FetchDownloaded(id).into()));
                });
            }
            return must_read_again;
        }

        let Some(fetch) = fetches.take(id, timers) else {
            debug_assert!(false, "the fetch was just found under the same lock");
            return false;
        };
        // Authorize the fetch again, because a grant or a source of the stream can have changed
        // before the reader's own worker has learned of it.
        let is_allowed = is_allowed(cx, &state.catalog, &fetch);
        drop(state);
        if is_allowed {
            cx.sink.reply(fetch.conn, fetch.request_id, read_reply(self.broker, result));
        } else {
            self.reply_with_denials(cx, fetch);
        }
        false
    }

    /// Completes a delayed fetch that has lost the permission for one of its partitions.
    fn reply_with_denials(&self, cx: &mut RequestContext<'_>, fetch: DelayedFetch) {
        let of_requester = cx.permissions.replace(cx.shared.authorizer.permissions(fetch.conn));
        let items = fetch.items.into_iter().map(|(item, _)| item).collect();
        let items = self.sources(cx, fetch.conn, items);
        cx.permissions = of_requester;
        let result = read_partitions(self.broker, &items, fetch.wanted);
        cx.sink.reply(fetch.conn, fetch.request_id, read_reply(self.broker, result));
    }

    /// Reads all partitions of a delayed fetch in a load. Replying with the resident ones alone
    /// would starve those on the disk.
    fn load_fetch(&self, cx: &RequestContext<'_>, id: u64) {
        let bytes = {
            let mut state = self.broker.lock();
            // The fetch can have ended while the lock was released.
            let Some(fetch) = state.fetches.set_loading(id, true) else { return };
            reply_bytes(&fetch.items, fetch.wanted.max_bytes)
        };

        let broker = self.broker.clone();
        cx.load(bytes, move |_, _| {
            // The client may have disconnected while the load was waiting.
            let fetch = broker.lock().fetches.get(id).map(|fetch| {
                (fetch.items.clone(), fetch.wanted, fetch.download_rounds >= DOWNLOAD_ROUNDS_MAX)
            });
            let result = fetch.map(|(items, wanted, must_wait)| {
                load_partitions(&broker, &items, wanted, must_wait)
            });
            StreamEvent::FetchLoaded(id, result.unwrap_or_default())
        });
    }

    /// Continues a delayed fetch with the result of its load.
    pub(crate) fn on_fetch_loaded(
        &self,
        cx: &mut RequestContext<'_>,
        id: u64,
        result: FetchResult,
    ) {
        self.broker.lock().fetches.set_loading(id, false);
        if self.finish_fetch_attempt(cx, id, result) {
            self.try_complete_fetch(cx, id);
        }
    }

    /// Continues a delayed fetch whose downloads have ended.
    pub(crate) fn on_fetch_downloaded(&self, cx: &mut RequestContext<'_>, id: u64) {
        if let Some(fetch) = self.broker.lock().fetches.get_mut(id) {
            fetch.download_rounds += 1;
        }
        self.try_complete_fetch(cx, id);
    }

    /// Measures the streams that a fetch is authorized for.
    fn matched_bytes(&self, items: &[ReadItem]) -> MatchedBytes {
        let state = self.broker.lock();
        let names = items.iter().filter_map(|item| stream_name(&state.catalog, &item.stream));
        gate::matched_bytes(&state.catalog, names)
    }

    /// Authorizes and resolves each requested partition. Denials are recorded in the audit log.
    fn sources(
        &self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        items: Vec<ReadItem>,
    ) -> Vec<(ReadItem, Result<PartitionSource, RequestError>)> {
        let state = self.broker.lock();
        let mut sources = Vec::with_capacity(items.len());
        for item in items {
            let source = match cx.permit(&state.catalog, &item.stream, READ) {
                Ok(permit) => partition_source(&state.catalog, cx.shared, permit, item.partition)
                    .ok_or(RequestError::NotFound),
                Err(denied) => {
                    cx.deny(conn, denied.0);
                    Err(RequestError::PermissionDenied)
                }
            };
            sources.push((item, source));
        }
        sources
    }

    /// Completes the delayed fetch for a request now, if it still waits.
    pub(crate) fn end_read(&self, cx: &mut RequestContext<'_>, conn: ConnId, id: RequestId) {
        let found = self.broker.lock().fetches.find(conn, id);
        if let Some(id) = found {
            self.broker.lock().fetches.end(id);
            self.try_complete_fetch(cx, id);
        }
    }

    /// Completes a delayed fetch whose maximum wait has elapsed. If it has no records yet and the
    /// object store has begun to answer, it waits for the rest.
    pub(crate) fn on_fetch_timeout(&self, cx: &mut RequestContext<'_>, id: u64) {
        let mut state = self.broker.lock();
        match state.fetches.get(id).is_some_and(|fetch| fetch.download_rounds > 0) {
            true => state.fetches.expire(id),
            false => state.fetches.end(id),
        }
        drop(state);
        self.try_complete_fetch(cx, id);
    }
}

impl TenantHandle {
    /// Completes the delayed fetches that have lost the permission for one of their partitions.
    pub(crate) fn reauthorize_fetches(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        let broker = self.broker.clone();
        let waiting: Vec<u64> = broker.lock().fetches.of_connection(conn).collect();
        for id in waiting {
            let mut state = broker.lock();
            let TenantState { catalog, fetches, timers, .. } = &mut *state;
            if fetches.get(id).is_some_and(|fetch| !is_allowed(cx, catalog, fetch))
                && let Some(fetch) = fetches.take(id, timers)
            {
                drop(state);
                self.read_handler().reply_with_denials(cx, fetch);
            }
        }
    }
}

/// Returns `true` if the client can still read all partitions that a delayed fetch has resolved.
fn is_allowed(cx: &RequestContext<'_>, catalog: &Catalog, fetch: &DelayedFetch) -> bool {
    let permissions = cx.shared.authorizer.permissions(fetch.conn);
    let mut resolved = fetch.items.iter().filter(|(_, source)| source.is_ok());
    resolved.all(|(item, _)| gate::authorize(catalog, &permissions, &item.stream, READ).is_ok())
}

/// Resolves a partition that this kernel stores. A relay log has other offsets, so it is never read.
pub(crate) fn partition_source(
    catalog: &Catalog,
    shared: &SharedState,
    permit: Permit<'_>,
    partition: u32,
) -> Option<PartitionSource> {
    let source = resolve_partition(catalog, shared, permit, partition);
    source.filter(|source| shared.shards.is_local(source.log()))
}

/// Returns the logs and subjects from which a partition of a stream or view is read, even if
/// another shard stores them. Returns `None` if the partition does not exist.
pub(crate) fn resolve_partition(
    catalog: &Catalog,
    shared: &SharedState,
    permit: Permit<'_>,
    partition: u32,
) -> Option<PartitionSource> {
    let stream = permit.stream();
    if let Some(view) = find_filter_view(catalog, stream) {
        let log = LogId(*view.logs.get(partition as usize)?);
        return Some(PartitionSource::Filtered(log, view.filters.first()?.clone()));
    }

    Some(match find_stream(catalog, stream)? {
        StreamOrView::View(view) if partition == 0 => {
            PartitionSource::of_view(&shared.router, view)
        }
        StreamOrView::View(_) => return None,
        StreamOrView::Stream(stream) => {
            let log = LogId(*stream.logs.get(partition as usize)?);
            if partition == 0 {
                PartitionSource::of_first_partition(&shared.loader, &stream, log)
            } else {
                PartitionSource::Log(log)
            }
        }
    })
}

/// Builds the reply of a fetch and counts its records.
fn read_reply(broker: &TenantBroker, result: FetchResult) -> Reply {
    broker.shared.counters.add_fetched(&result.outcomes);
    Reply::Read(result.outcomes)
}

/// Returns the approximate maximum size of a fetch's reply in bytes.
fn reply_bytes(items: &FetchItems, max_bytes: usize) -> usize {
    items.iter().map(|(item, _)| item.max_bytes).fold(0, usize::saturating_add).min(max_bytes)
}

/// Returns the current value of [`FetchResult::log_ends`].
fn log_ends(engine: &dyn Engine, items: &FetchItems) -> u64 {
    let sources = items.iter().filter_map(|(_, source)| source.as_ref().ok());
    sources.map(|source| source.max_read_offset(engine)).fold(0, u64::wrapping_add)
}

/// Reads the partitions on a reader thread, and starts the downloads of those in the object store.
/// With `must_wait`, it waits for the first of them unless another partition has records.
fn load_partitions(
    broker: &TenantBroker,
    items: &FetchItems,
    wanted: FetchReply,
    must_wait: bool,
) -> FetchResult {
    let (mut result, downloads) =
        Downloads::collect(wanted.max_bytes.max(1), || read_partitions(broker, items, wanted));
    let Some(missing) = result.first_missing else { return result };

    if must_wait && result.bytes == 0 {
        let mut awaited = read_partitions(broker, &items[missing..=missing], wanted);
        result.outcomes[missing..=missing].swap_with_slice(&mut awaited.outcomes);
        result.bytes = awaited.bytes;
    }
    result.is_final |= must_wait;
    FetchResult { downloads: Some(downloads), ..result }
}

/// Makes the broker store even the non-persistent messages of the fetched views for a while,
/// because they have a reader now, and gives each view a history.
fn prepare_views(cx: &RequestContext<'_>, items: &FetchItems) {
    let mut free_bytes = available(cx.budget(), Priority::Bulk);
    for source in items.iter().filter_map(|(_, source)| source.as_ref().ok()) {
        if let PartitionSource::View { subject, .. } = source {
            renew_capture_lease(cx, subject);
        }
        create_histories(cx, source, &mut free_bytes);
    }
}

/// Registers a fetch, so that a commit, a load or its deadline can complete it. Returns its id.
#[inline]
fn register_fetch(
    cx: &RequestContext<'_>,
    state: &mut TenantState,
    conn: ConnId,
    request_id: RequestId,
    read: &Read,
    items: Vec<(ReadItem, Result<PartitionSource, RequestError>)>,
    wanted: FetchReply,
) -> u64 {
    let TenantState { fetches, timers, .. } = state;
    let waits_only_for_load = read.wait_ms == 0;
    let wait_ms = if waits_only_for_load { STORE_WAIT_MS } else { read.wait_ms.min(WAIT_MS_MAX) };
    let deadline = cx.now.instant + Duration::from_millis(wait_ms);
    let min_bytes = read.min_bytes.max(1);

    let id = fetches.delay(cx, timers, conn, request_id, items, min_bytes, wanted, deadline);
    if waits_only_for_load {
        // An expired fetch replies with its next complete read, however little that finds.
        fetches.expire(id);
    }
    id
}

/// Returns `true` if a fetch that was just registered must read again, because records were
/// committed since its first read. Otherwise that read counts toward its `min_bytes`.
#[inline]
fn end_first_attempt(
    cx: &RequestContext<'_>,
    state: &mut TenantState,
    id: u64,
    first_read: &FetchResult,
) -> bool {
    // Commits before the registration have not woken the fetch. Only the logs' ends show them.
    if let Some(fetch) = state.fetches.get(id)
        && log_ends(cx.engine(), &fetch.items) != first_read.log_ends
    {
        return true;
    }
    state.fetches.end_attempt(id, first_read.bytes)
}

/// Reads the partitions of a fetch in order, which share the size limit of the reply.
fn read_partitions(broker: &TenantBroker, items: &FetchItems, wanted: FetchReply) -> FetchResult {
    let mut result = FetchResult::default();
    for (index, (item, source)) in items.iter().enumerate() {
        let max_len = partition_bytes_max(&result, item, wanted.max_bytes);
        let (mut outcome, mut is_complete) =
            read_item(broker, item, source, max_len, wanted.content, &mut result);
        // Discard the records if the partition has moved to another shard meanwhile. The newest
        // records of this log then get other offsets there.
        if source.as_ref().is_ok_and(|source| !broker.shared.shards.serves(source.log())) {
            outcome.batches.clear();
            outcome.replica = None;
            outcome.error = Some(RequestError::ShardUnavailable);
            // The error is the answer, so the read need not be repeated on a reader thread.
            is_complete = true;
        }

        if is_complete {
            // After an error, or with more records than fit, the fetch has no reason to wait.
            result.is_final |=
                outcome.error.is_some() || (has_more(item, &outcome) && outcome.replica.is_none());
        } else {
            result.first_missing.get_or_insert(index);
        }
        result.bytes += outcome.batches.iter().map(Bytes::len).sum::<usize>();
        result.outcomes.push(outcome);
    }
    result
}

/// Returns the number of bytes to read for `item`. `earlier` has the partitions before it.
#[inline]
fn partition_bytes_max(earlier: &FetchResult, item: &ReadItem, max_bytes: usize) -> usize {
    if earlier.is_incomplete() && !storage::may_block() {
        // An earlier partition needs the disk, so a reader thread will repeat the whole fetch.
        return 0;
    }
    item_bytes_max(item, earlier.bytes, max_bytes)
}

/// Returns `true` if a partition has records after the ones that were read.
fn has_more(item: &ReadItem, outcome: &ReadOutcome) -> bool {
    let last = outcome.batches.last().and_then(|batch| BatchHeader::decode(batch).ok());
    last.map_or(item.offset.max(outcome.start), |last| last.last() + 1)
        < readable_end(item, outcome)
}

/// Reads the batches of a partition that its reader's isolation level allows.
fn read_batches(
    engine: &dyn Engine,
    item: &ReadItem,
    source: &PartitionSource,
    from: u64,
    max_bytes: usize,
) -> Result<Vec<Bytes>, ReadError> {
    let isolation = engine_isolation(item);
    match source.whole_log(from).map(|log| engine.read_isolated(log, from, max_bytes, isolation)) {
        Some(Ok(batches)) => Ok(batches.into_iter().map(|batch| batch.bytes).collect()),
        None | Some(Err(ReadError::OutOfRange { .. })) => source.read(engine, from, max_bytes),
        Some(Err(error)) => Err(error),
    }
}

/// Reads one partition. Returns its outcome, and `false` if the read must be repeated in a load
/// because records or bounds are not resident. `result` has the earlier partitions of the fetch.
fn read_item(
    broker: &TenantBroker,
    item: &ReadItem,
    source: &Result<PartitionSource, RequestError>,
    max_len: usize,
    content: FetchContent,
    result: &mut FetchResult,
) -> (ReadOutcome, bool) {
    let engine = &*broker.shared.engine;
    let mut outcome = ReadOutcome {
        unstable: 0,
        stream: item.stream.clone(),
        partition: item.partition,
        error: None,
        end: 0,
        start: 0,
        batches: Vec::new(),
        replica: None,
    };
    let source = match source {
        Ok(source) => source,
        Err(rejection) => {
            outcome.error = Some(rejection.clone());
            return (outcome, true);
        }
    };

    // Add to the sum of the logs' ends, by which the fetch later notices that a log has grown.
    let log_end = source.max_read_offset(engine);
    result.log_ends = result.log_ends.wrapping_add(log_end);
    let TopicBounds { start, first, end: stable_end } = match source.topic_bounds(engine) {
        Ok(bounds) => bounds,
        Err(error) => {
            outcome.error = Some(read_error(&error));
            let is_resident = error != ReadError::NotResident;
            return (outcome, is_resident);
        }
    };

    outcome.start = start;
    let high_watermark =
        if log_end > stable_end { source.high_watermark(engine, stable_end) } else { stable_end };
    let has_open_transaction = high_watermark > stable_end;
    if has_open_transaction {
        outcome.end = stable_end;
        outcome.unstable = high_watermark - stable_end;
    } else {
        // A view, or a partition after a forced promotion, can end before its log does. If the reader
        // is between the two ends, report its own offset as the end, so that it is not out of range.
        outcome.end = stable_end.max(item.offset.min(log_end));
    }

    // The leader itself answers a reader that is out of range, or before a gap.
    if content != FetchContent::Records
        && let PartitionSource::Log(log) = source
        && (first..=high_watermark).contains(&item.offset)
    {
        outcome.replica = match content {
            FetchContent::Permits => grant_permit(broker, item, *log, &outcome, max_len, result),
            FetchContent::Redirects => Some(redirect(broker, result)),
            FetchContent::Records => None,
        };
        if outcome.replica.is_some() {
            return (outcome, true);
        }
    }

    let starts_reply = result.bytes == 0;
    let mut is_resident =
        read_within_bounds(broker, item, source, first, max_len, starts_reply, &mut outcome);

    // This follows the read, which skips the records of a view that are removed meanwhile.
    let is_view = !matches!(source, PartitionSource::Log(_));
    if is_view && is_resident && can_have_missed_records(broker, item, source, first, &outcome) {
        is_resident = check_start_of_view(engine, item, source, &mut outcome);
    }
    (outcome, is_resident)
}

/// Returns the answer that sends a reader to another node. It must not wait for records.
#[cold]
fn redirect(broker: &TenantBroker, result: &mut FetchResult) -> Box<ReplicaOutcome> {
    result.is_final = true;
    Box::new(ReplicaOutcome::Redirect(broker.shared.shards.own()))
}

/// Returns a permit if the partition has records to read, and adds their size to `result`. That is an
/// estimate from the log's average, because the leader reads no record.
#[inline(never)]
fn grant_permit(
    broker: &TenantBroker,
    item: &ReadItem,
    log: LogId,
    outcome: &ReadOutcome,
    max_len: usize,
    result: &mut FetchResult,
) -> Option<Box<ReplicaOutcome>> {
    let offsets = readable_end(item, outcome).saturating_sub(item.offset);
    if offsets == 0 || max_len == 0 {
        return None;
    }

    let engine = &*broker.shared.engine;
    let bounds = engine.bounds(log)?;
    // The index is read after the offsets of the outcome, so that it covers them.
    let index = engine.applied_index()?;
    let record_bytes = bounds.bytes.div_ceil(bounds.records.max(1)).max(1);
    let bytes = usize::try_from(offsets.saturating_mul(record_bytes)).unwrap_or(usize::MAX);
    result.bytes += bytes.min(max_len);
    result.is_final |= bytes > max_len;

    let shard = broker.shared.shards.own();
    let permit = ReadPermit { shard, log: engine.shared_log(log).0, index };
    Some(Box::new(ReplicaOutcome::Permit(permit)))
}

/// Replaces the batches of an outcome by an error if the view has lost a record that the reader has
/// not got. Returns `false` if that check needs the disk.
fn check_start_of_view(
    engine: &dyn Engine,
    item: &ReadItem,
    source: &PartitionSource,
    outcome: &mut ReadOutcome,
) -> bool {
    match source.start_offset(engine) {
        Ok(start) => {
            outcome.start = start.min(outcome.end);
            if item.offset < start {
                outcome.batches.clear();
                outcome.error = Some(RequestError::OutOfRange);
            }
            true
        }
        Err(ReadError::NotResident) => {
            outcome.batches.clear();
            false
        }
        Err(error) => {
            outcome.batches.clear();
            outcome.error = Some(read_error(&error));
            true
        }
    }
}

/// Returns `true` if the reader of a view is within the bounds of `outcome`, but the log has removed
/// records after its position. Only a search can tell whether they were the view's.
fn can_have_missed_records(
    broker: &TenantBroker,
    item: &ReadItem,
    source: &PartitionSource,
    first: u64,
    outcome: &ReadOutcome,
) -> bool {
    if !(outcome.start..outcome.end).contains(&item.offset) {
        return false;
    }

    let log = source.log_at(item.offset);
    let engine = &*broker.shared.engine;
    let starts_later = |log| engine.bounds(log).is_some_and(|now| item.offset < now.first);
    let has_removals = item.offset < first
        || !engine.deleted(log, item.offset..outcome.end, 1).is_empty()
        || starts_later(log)
        || starts_later(source.log());
    has_removals && !is_compacted(&broker.lock().catalog, &item.stream, source)
}

/// Adds the batches or the error to an outcome that already has the partition's bounds. Returns
/// `false` if the records are not resident. `first` is [`TopicBounds::first`].
#[inline]
fn read_within_bounds(
    broker: &TenantBroker,
    item: &ReadItem,
    source: &PartitionSource,
    first: u64,
    max_len: usize,
    starts_reply: bool,
    outcome: &mut ReadOutcome,
) -> bool {
    let engine = &*broker.shared.engine;

    // An offset below the start is normally out of range, and the client then resets its position,
    // by default past the new records. Read from the start instead if there is only a gap between.
    let gap = gap_before_first(broker, item, source, outcome.start, first);
    let from = if gap.is_some() { first } else { item.offset };
    let high_watermark = outcome.end + outcome.unstable;
    if from < first || item.offset > high_watermark {
        outcome.error = Some(RequestError::OutOfRange);
        return true;
    }

    let read_end = readable_end(item, outcome);
    if from >= read_end || max_len == 0 {
        if gap == Some(Gap::SkippedOffsets) && max_len > 0 {
            // An empty control batch moves the reader past the skipped offsets.
            outcome.batches.push(batch::control_filler(first - 1..=first - 1));
        }
        return true;
    }

    match read_batches(engine, item, source, from, max_len) {
        // All records from here to the end were deleted. An empty control batch moves the reader
        // on.
        Ok(batches) if batches.is_empty() => {
            outcome.batches.push(batch::control_filler(from..=read_end - 1));
        }
        Ok(mut batches) => {
            if let Some(downloads) = Downloads::current() {
                downloads.spend(batches.iter().map(Bytes::len).sum());
            }
            let deleted_below = if gap.is_some() { Some(first) } else { None };
            fit_batches(&mut batches, max_len, starts_reply, deleted_below);
            outcome.batches = batches;
        }
        // The records expired after the start offset was read. The next fetch reports it if needed.
        Err(ReadError::OutOfRange { first, .. }) if first > from => {}
        Err(ReadError::NotResident) => return false,
        Err(error) => outcome.error = Some(read_error(&error)),
    }
    true
}

/// Offsets below the first record of a partition that a reader passes without an error.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Gap {
    /// The log has skipped them after a crash or a promotion.
    SkippedOffsets,
    /// They precede the first record of a view, or compaction has removed their records.
    NoRecords,
}

/// Returns the gap between the requested offset and `first`. There is none if the offset is not
/// below it, or if records between have expired. See [`TopicBounds`] for `start` and `first`.
#[inline]
fn gap_before_first(
    broker: &TenantBroker,
    item: &ReadItem,
    source: &PartitionSource,
    start: u64,
    first: u64,
) -> Option<Gap> {
    if item.offset >= first {
        None
    } else if source.has_skipped(&*broker.shared.engine, item.offset, first) {
        Some(Gap::SkippedOffsets)
    } else if item.offset >= start || is_compacted(&broker.lock().catalog, &item.stream, source) {
        Some(Gap::NoRecords)
    } else {
        None
    }
}
