//! Batches out: by stream or view, at once or as soon as there are enough, on any partition.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use hashbrown::HashMap;
use meta::catalog::PredecessorLog;
use meta::{Stream, View};
use model::filter::Filter;
use model::subject::Subject;
use protocol::{
    ConnId, Durability, Read, ReadItem, ReadOutcome, Reply, RequestError, RequestId, StreamRef,
};
use security::{Action, ResourceKind};
use storage::batch::{self, BatchHeader};
use storage::{Engine, LogId, ReadError, ReadLimits, StoredBatch};

use crate::authorise::describe_permission;
use crate::desk::BrokerHandle;
use crate::locate::OffsetLookup;
use crate::open::Broker;
use crate::retention::max_age;
use crate::state::BrokerState;
use crate::streams::{StreamOrView, renew_capture_lease};
use crate::timers::{TimerEvent, TimerId, Timers};
use crate::turn::{RequestContext, SharedState};
use crate::views;

/// Most partitions in one read.
const ITEMS_MAX: usize = 100_000;
/// Most bytes of one answer, whatever was asked.
const READ_BYTES_MAX: usize = 16 << 20;

/// What a record takes in a log besides its key, value and headers, or more.
const RECORD_BYTES: usize = 100;

/// Where a partition's records are.
#[derive(Clone, Debug)]
pub(crate) enum PartitionSource {
    Log(LogId),
    View {
        log: LogId,
        subject: Subject,
        /// Where it was read before a stream captured its subject.
        older: Option<PredecessorLog>,
    },
    /// A stream that was a view: below `until` it is read there.
    Promoted {
        log: LogId,
        old: LogId,
        until: u64,
        subject: Subject,
    },
}

impl PartitionSource {
    /// A view is read where its subject is stored now, behind what was stored before that.
    pub(crate) fn of_view(shared: &SharedState, view: View) -> Self {
        let View { subject, log: named, .. } = view;
        let Some(target) = shared.target_stream(&subject) else {
            return Self::View { log: LogId(named), subject, older: None };
        };
        let log = target.log(&subject, None, None);
        let older = target.promoted.filter(|_| log.0 != named);
        let older = older.map(|promoted| PredecessorLog { log: named, ..promoted });
        Self::View { log, subject, older }
    }

    /// The log that holds what is below an offset, that offset, and the subject there.
    pub(crate) fn older(&self) -> Option<(LogId, u64, &Subject)> {
        match self {
            Self::Log(_) => None,
            Self::View { subject, older, .. } => {
                older.map(|older| (LogId(older.log), older.end_offset, subject))
            }
            Self::Promoted { old, until, subject, .. } => Some((*old, *until, subject)),
        }
    }

    /// What is above that offset.
    pub(crate) fn newer(self) -> Self {
        match self {
            Self::Log(log) | Self::Promoted { log, .. } => Self::Log(log),
            Self::View { log, subject, .. } => Self::View { log, subject, older: None },
        }
    }

    /// Whether it is a view of a subject that one of these matches.
    pub(crate) fn is_within(&self, filters: &[Filter]) -> bool {
        matches!(self, Self::View { subject, .. } if filters.iter().any(|f| f.matches(subject)))
    }

    /// The log that its new records come to.
    pub(crate) fn log(&self) -> LogId {
        match self {
            Self::Log(log) | Self::View { log, .. } | Self::Promoted { log, .. } => *log,
        }
    }

    pub(crate) fn bounds(&self, engine: &dyn Engine) -> Option<(u64, u64)> {
        match self {
            Self::Log(log) => engine.bounds(*log).map(|b| (b.first, b.end)),
            Self::View { log, subject, older: None } => Some(views::bounds(engine, *log, subject)),
            // Nobody is led behind the older records before there is a newer one: until then another
            // may be on its way to where they are.
            Self::View { log, subject, older: Some(older) } => {
                let now = views::record_bounds(engine, *log, subject);
                let before = views::record_bounds(engine, LogId(older.log), subject);
                let end = now.or(before).map_or(older.end_offset, |(_, end)| end);
                Some((before.or(now).map_or(end, |(first, _)| first), end))
            }
            Self::Promoted { log, old, until, subject } => {
                let own = engine.bounds(*log)?;
                let before = views::record_bounds(engine, *old, subject);
                let Some((first, end)) = before else { return Some((own.first, own.end)) };
                Some((first.min(*until), if own.end > *until { own.end } else { end }))
            }
        }
    }

    /// Whether nothing was removed between an offset below the start and the start: a view begins
    /// with the first record of its subject, however far others have taken the log before it came.
    fn begins_in_gap(&self, start: u64) -> bool {
        match self {
            Self::Log(_) => false,
            Self::View { .. } => true,
            Self::Promoted { until, .. } => start <= *until,
        }
    }

    /// The furthest offset to which batches can lead a reader: a view's last batch may end with
    /// records of other subjects.
    fn max_read_offset(&self, engine: &dyn Engine) -> u64 {
        engine.bounds(self.log()).map_or(0, |bounds| bounds.end)
    }

    pub(crate) fn read(
        &self,
        engine: &dyn Engine,
        mut from: u64,
        max_bytes: usize,
    ) -> Result<Vec<Bytes>, ReadError> {
        let limits = ReadLimits { max_bytes, include_pinned: false };
        let plain = |batches: Vec<StoredBatch>| batches.into_iter().map(|b| b.bytes).collect();
        if let Some((old, until, subject)) = self.older()
            && from < until
        {
            let part = views::read(engine, old, subject, from..until, max_bytes)?;
            if !part.is_empty() {
                return Ok(part);
            }
            from = until;
        }
        match self {
            Self::Log(log) => engine.read(*log, from, limits).map(plain),
            // Its first records may have gone while older ones are there.
            Self::Promoted { log, .. } => read_available(engine, *log, from, limits).map(plain),
            Self::View { log, subject, .. } => {
                views::read(engine, *log, subject, from..u64::MAX, max_bytes)
            }
        }
    }
}

/// A read that waits.
#[derive(Debug)]
struct DelayedFetch {
    conn: ConnId,
    request_id: RequestId,
    items: Vec<(ReadItem, Result<PartitionSource, RequestError>)>,
    min_bytes: usize,
    /// What is still to come before it is worth a look: of views, also what others write.
    missing: usize,
    max_bytes: usize,
    timer: TimerId,
}

impl DelayedFetch {
    /// The logs that may wake it, each once, however many of its subjects it waits for.
    fn logs(&self) -> BTreeSet<LogId> {
        let sources = self.items.iter().filter_map(|(_, source)| source.as_ref().ok());
        sources.map(PartitionSource::log).collect()
    }

    fn is_due_after(&mut self, bytes: usize) -> bool {
        self.missing = self.missing.saturating_sub(bytes);
        self.missing == 0
    }
}

/// Reads that wait, by the logs that may wake them, and searches that go on in a later turn.
#[derive(Debug, Default)]
pub(crate) struct DelayedFetches {
    next: u64,
    map: HashMap<u64, DelayedFetch>,
    by_log: HashMap<LogId, Vec<u64>>,
    lookups: HashMap<u64, OffsetLookup>,
}

impl DelayedFetches {
    fn insert(&mut self, id: u64, fetch: DelayedFetch) {
        for log in fetch.logs() {
            self.by_log.entry(log).or_default().push(id);
        }
        self.map.insert(id, fetch);
    }

    fn take(&mut self, id: u64, timers: &mut Timers) -> Option<DelayedFetch> {
        let fetch = self.map.remove(&id)?;
        timers.cancel(fetch.timer);
        for log in fetch.logs() {
            if let Some(ids) = self.by_log.get_mut(&log) {
                ids.retain(|other| *other != id);
                if ids.is_empty() {
                    self.by_log.remove(&log);
                }
            }
        }
        Some(fetch)
    }

    /// So many bytes more are in a log; the reads that may have enough now.
    fn on_log_grown(&mut self, log: LogId, bytes: usize) -> Vec<u64> {
        let Self { map, by_log, .. } = self;
        let mut due = by_log.get(&log).cloned().unwrap_or_default();
        due.retain(|id| map.get_mut(id).is_some_and(|fetch| fetch.is_due_after(bytes)));
        due
    }

    /// A search waits for its next turn.
    pub(crate) fn suspend_lookup(&mut self, search: OffsetLookup) -> u64 {
        self.next += 1;
        self.lookups.insert(self.next, search);
        self.next
    }

    /// Its turn has come.
    pub(crate) fn take_lookup(&mut self, search: u64) -> Option<OffsetLookup> {
        self.lookups.remove(&search)
    }

    /// How many wait.
    pub(crate) fn len(&self) -> usize {
        self.map.len()
    }

    /// A connection is gone: nobody waits any more.
    pub(crate) fn remove_connection(&mut self, conn: ConnId, timers: &mut Timers) {
        self.lookups.retain(|_, search| search.conn != conn);
        let ids: Vec<u64> =
            self.map.iter().filter(|(_, w)| w.conn == conn).map(|(id, _)| *id).collect();
        for id in ids {
            self.take(id, timers);
        }
    }
}

impl BrokerHandle {
    pub(crate) fn read(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        read: Read,
    ) {
        let Some(request_id) = request_id else { return };
        if read.items.len() > ITEMS_MAX {
            return cx.reject(
                conn,
                Some(request_id),
                RequestError::Limit("partitions in one read"),
            );
        }
        let items = self.sources(cx, conn, read.items);
        for (_, source) in &items {
            if let Ok(PartitionSource::View { subject, .. }) = source {
                renew_capture_lease(cx, subject);
            }
        }
        let max_bytes = read.max_bytes.min(READ_BYTES_MAX);
        let first = read_partitions(&self.broker, &items, max_bytes);
        if read.wait_ms == 0 || first.is_enough(read.min_bytes) {
            return cx.sink.reply(conn, request_id, Reply::Read(first.outcomes));
        }
        let id = {
            let mut state = self.broker.lock();
            let at = cx.now.instant + Duration::from_millis(read.wait_ms.min(3_600_000));
            let id = state.fetches.next;
            state.fetches.next += 1;
            let timer = state.timer(cx, at, TimerEvent::Fetch(id));
            let min_bytes = read.min_bytes.max(1);
            let missing = min_bytes;
            let fetch =
                DelayedFetch { conn, request_id, items, min_bytes, missing, max_bytes, timer };
            state.fetches.insert(id, fetch);
            id
        };
        // What was committed between the reading and the waiting has woken nobody.
        self.try_complete_fetch(cx, id);
    }

    /// A commit of a log was handled, with so many bytes of records: reads that wait for it are looked
    /// at again.
    pub(crate) fn wake_readers(&mut self, cx: &mut RequestContext<'_>, log: LogId, bytes: usize) {
        let (tail_readers, fetches) = {
            let mut state = self.broker.lock();
            state.on_log_grown(cx, log);
            (state.tail_readers.on_log(log), state.fetches.on_log_grown(log, bytes + RECORD_BYTES))
        };
        for key in tail_readers {
            self.poll_tail_reader(cx, key);
        }
        for id in fetches {
            self.try_complete_fetch(cx, id);
        }
    }

    fn try_complete_fetch(&mut self, cx: &mut RequestContext<'_>, id: u64) {
        loop {
            let (items, min_bytes, max_bytes) = {
                let mut state = self.broker.lock();
                let Some(fetch) = state.fetches.map.get_mut(&id) else { return };
                fetch.missing = fetch.min_bytes;
                (fetch.items.clone(), fetch.min_bytes, fetch.max_bytes)
            };
            let result = read_partitions(&self.broker, &items, max_bytes);
            if result.is_enough(min_bytes) {
                return self.complete_fetch(cx, id, result);
            }
            // What other workers committed meanwhile may not have been seen.
            let mut state = self.broker.lock();
            let fetch = state.fetches.map.get_mut(&id);
            if !fetch.is_some_and(|fetch| fetch.is_due_after(result.bytes)) {
                return;
            }
        }
    }

    /// Reads that wait are answered if something of what they ask for may not be read any more.
    pub(crate) fn reauthorize_fetches(
        &mut self,
        cx: &mut RequestContext<'_>,
        is_affected: impl Fn(ConnId) -> bool,
    ) {
        let broker = self.broker.clone();
        let waiting: Vec<(u64, ConnId)> = {
            let state = broker.lock();
            let all = state.fetches.map.iter().map(|(id, fetch)| (*id, fetch.conn));
            all.filter(|(_, conn)| is_affected(*conn)).collect()
        };
        for (id, conn) in waiting {
            cx.permissions = Some(self.permissions.get(&cx.shared.authorizer, conn));
            let mut state = broker.lock();
            let Some(fetch) = state.fetches.map.get(&id) else { continue };
            let allowed = |item: &ReadItem| state.can_read(cx, item);
            if fetch.items.iter().all(|(item, _)| allowed(item)) {
                continue;
            }
            let BrokerState { fetches, timers, .. } = &mut *state;
            let Some(fetch) = fetches.take(id, timers) else { continue };
            drop(state);
            let items = fetch.items.into_iter().map(|(item, _)| item).collect();
            let items = self.sources(cx, conn, items);
            let result = read_partitions(&broker, &items, fetch.max_bytes);
            cx.sink.reply(conn, fetch.request_id, Reply::Read(result.outcomes));
        }
        cx.permissions = None;
    }

    /// What items are read from; what may not be read is in the audit log.
    fn sources(
        &self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        items: Vec<ReadItem>,
    ) -> Vec<(ReadItem, Result<PartitionSource, RequestError>)> {
        let state = self.broker.lock();
        let mut sources = Vec::with_capacity(items.len());
        for item in items {
            let source = match state.can_read(cx, &item) {
                true => state
                    .partition_source(cx.shared, &item.stream, item.partition)
                    .ok_or(RequestError::NotFound),
                false => {
                    let name = state.stream_name(&item.stream).map_or(&b""[..], |name| name);
                    cx.deny(
                        conn,
                        describe_permission((Action::Consume, ResourceKind::Stream, name)),
                    );
                    Err(RequestError::PermissionDenied)
                }
            };
            sources.push((item, source));
        }
        sources
    }

    /// The longest wait is over.
    pub(crate) fn on_fetch_timeout(&mut self, cx: &mut RequestContext<'_>, id: u64) {
        let Some((items, max_bytes)) =
            self.broker.lock().fetches.map.get(&id).map(|w| (w.items.clone(), w.max_bytes))
        else {
            return;
        };
        let result = read_partitions(&self.broker, &items, max_bytes);
        self.complete_fetch(cx, id, result);
    }

    fn complete_fetch(&mut self, cx: &mut RequestContext<'_>, id: u64, result: FetchResult) {
        let fetch = {
            let mut state = self.broker.lock();
            let BrokerState { fetches, timers, .. } = &mut *state;
            fetches.take(id, timers)
        };
        if let Some(fetch) = fetch {
            cx.sink.reply(fetch.conn, fetch.request_id, Reply::Read(result.outcomes));
        }
    }
}

impl BrokerState {
    /// Whether whoever asks may read an item; one that is not there is not found.
    fn can_read(&self, cx: &RequestContext<'_>, item: &ReadItem) -> bool {
        let name = self.stream_name(&item.stream);
        name.is_none_or(|name| cx.can_access_stream(self, Action::Consume, name))
    }

    /// Whether newer records of a stream take the place of older ones, so that nobody misses those
    /// before its start. What expired there as well cannot be told apart.
    fn is_compacted(&self, stream: &StreamRef) -> bool {
        let stream = self.stream_name(stream).and_then(|name| self.catalog.stream(name));
        stream.is_some_and(|stream| {
            stream.retention.max_per_subject.is_some() || stream.retention.cleanup.compacts()
        })
    }

    pub(crate) fn partition_source(
        &self,
        shared: &SharedState,
        stream: &StreamRef,
        partition: u32,
    ) -> Option<PartitionSource> {
        Some(match self.find_stream(stream)? {
            StreamOrView::View(view) if partition == 0 => PartitionSource::of_view(shared, view),
            StreamOrView::View(_) => return None,
            StreamOrView::Stream(stream) => {
                let log = LogId(*stream.logs.get(partition as usize)?);
                let older =
                    stream.predecessor.filter(|_| partition == 0).zip(stream.single_subject());
                match older
                    .filter(|older| !predecessor_expired(&*shared.engine, &stream, log, older))
                {
                    Some((older, subject)) => PartitionSource::Promoted {
                        log,
                        old: LogId(older.log),
                        until: older.end_offset,
                        subject,
                    },
                    None => PartitionSource::Log(log),
                }
            }
        })
    }
}

/// Whether limits took what a promoted stream held before it was one. They take that before the first
/// record of its own log. But what compaction or a restart took there need not be the oldest: then age
/// alone tells.
fn predecessor_expired(
    engine: &dyn Engine,
    stream: &Stream,
    log: LogId,
    (older, subject): &(PredecessorLog, Subject),
) -> bool {
    if !stream.retention.cleanup.compacts() && stream.durability != Durability::Memory {
        return engine.bounds(log).is_some_and(|own| own.first > older.end_offset);
    }
    let Some(age) = max_age(&stream.retention) else { return false };
    let oldest = engine.clock_ms().saturating_sub_unsigned(age);
    let old = LogId(older.log);
    let Some((_, end)) = views::record_bounds(engine, old, subject) else { return false };
    engine.appended_since(old, oldest).is_ok_and(|young| end <= young)
}

struct FetchResult {
    outcomes: Vec<ReadOutcome>,
    bytes: usize,
    /// An item was refused, or has more than one answer may hold: waiting adds nothing.
    is_final: bool,
}

impl FetchResult {
    fn is_enough(&self, min_bytes: usize) -> bool {
        self.is_final || self.bytes >= min_bytes.max(1)
    }
}

fn read_partitions(
    broker: &Broker,
    items: &[(ReadItem, Result<PartitionSource, RequestError>)],
    max_bytes: usize,
) -> FetchResult {
    let mut result = FetchResult { outcomes: Vec::new(), bytes: 0, is_final: false };
    for (item, source) in items {
        let max_len = if result.bytes == 0 {
            max_bytes.min(item.max_bytes).max(1)
        } else {
            max_bytes.saturating_sub(result.bytes).min(item.max_bytes)
        };
        let outcome = read_item(broker, item, source, max_len, result.bytes == 0);
        result.is_final |= outcome.error.is_some() || has_more(item.offset, &outcome);
        result.bytes += outcome.batches.iter().map(Bytes::len).sum::<usize>();
        result.outcomes.push(outcome);
    }
    result
}

/// Whether a partition goes on behind what was read of it.
fn has_more(from: u64, outcome: &ReadOutcome) -> bool {
    let last = outcome.batches.last().and_then(|batch| BatchHeader::decode(batch).ok());
    last.map_or(from.max(outcome.start), |last| last.last() + 1) < outcome.end
}

fn read_item(
    broker: &Broker,
    item: &ReadItem,
    source: &Result<PartitionSource, RequestError>,
    max_len: usize,
    first: bool,
) -> ReadOutcome {
    let engine = &*broker.shared.engine;
    let mut outcome = ReadOutcome {
        stream: item.stream.clone(),
        partition: item.partition,
        error: None,
        end: 0,
        start: 0,
        batches: Vec::new(),
    };
    let source = match source {
        Ok(source) => source,
        Err(rejection) => {
            outcome.error = Some(rejection.clone());
            return outcome;
        }
    };
    let Some((start, end)) = source.bounds(engine) else {
        outcome.error = Some(RequestError::NotFound);
        return outcome;
    };
    // A reader that was led past the end of a view stands at its end.
    let end = end.max(item.offset.min(source.max_read_offset(engine)));
    let in_gap = item.offset < start
        && (source.begins_in_gap(start) || broker.lock().is_compacted(&item.stream));
    let from = if in_gap { start } else { item.offset };
    outcome.start = start;
    outcome.end = end;
    if from < start || item.offset > end {
        outcome.error = Some(RequestError::OutOfRange);
        return outcome;
    }
    if from == end || max_len == 0 {
        return outcome;
    }
    match source.read(engine, from, max_len) {
        // All from here to the end was deleted: the reader is told where to go on.
        Ok(batches) if batches.is_empty() => {
            outcome.batches.push(batch::control_filler(from..=end - 1));
        }
        Ok(batches) => {
            let mut bytes = 0;
            for batch in batches {
                if (bytes > 0 || !first) && bytes + batch.len() > max_len {
                    break;
                }
                let batch = if in_gap { trim_batch_start(batch, start) } else { batch };
                bytes += batch.len();
                outcome.batches.push(batch);
            }
        }
        // It went after the start was looked up: whoever asks again learns whether it is missed.
        Err(ReadError::OutOfRange { first, .. }) if first > from => {}
        Err(error) => outcome.error = Some(read_error(&error)),
    }
    outcome
}

/// The batch for somebody who asked for what is below the start, and would take what was removed there.
fn trim_batch_start(batch: Bytes, start: u64) -> Bytes {
    if BatchHeader::decode(&batch).is_ok_and(|header| header.base >= start) {
        return batch;
    }
    let rest = batch::without(&batch, |offset| offset < start).ok().flatten();
    rest.unwrap_or(batch)
}

/// As [`Engine::read`]; where records have gone since `from` was found, from the first one that is left.
pub(crate) fn read_available(
    engine: &dyn Engine,
    log: LogId,
    from: u64,
    limits: ReadLimits,
) -> Result<Vec<StoredBatch>, ReadError> {
    match engine.read(log, from, limits) {
        Err(ReadError::OutOfRange { first, .. }) if first > from => engine.read(log, first, limits),
        read => read,
    }
}

pub(crate) fn read_error(error: &ReadError) -> RequestError {
    match error {
        ReadError::NoLog => RequestError::NotFound,
        ReadError::OutOfRange { .. } => RequestError::OutOfRange,
        ReadError::Unreadable(_) => RequestError::StorageUnavailable,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn a_log_wakes_a_read_once_however_many_of_its_subjects_it_waits_for() {
        let log = LogId(1);
        let stream = StreamRef::Id([0; 16]);
        let item = ReadItem { stream, partition: 0, offset: 0, max_bytes: 1 };
        let fetch = DelayedFetch {
            conn: ConnId { worker: 0, slot: 0, generation: 0 },
            request_id: RequestId(0),
            items: vec![(item, Ok(PartitionSource::Log(log))); 3],
            min_bytes: 5,
            missing: 5,
            max_bytes: 5,
            timer: (Instant::now(), 0),
        };
        let mut fetches = DelayedFetches::default();
        fetches.insert(7, fetch);
        assert!(fetches.on_log_grown(log, 4).is_empty(), "each byte counts once");
        assert_eq!(fetches.on_log_grown(log, 4), [7]);
    }
}
