//! Streams that connections follow: messages from a place on, answer by answer.
//!
//! A request that goes on waits here, and is looked at in a later turn: when it came, when one of its
//! logs has new records, and when its connection has sent most of what it was given. So a receiver
//! that is slow costs a place in each partition and nothing else. Between two requests there is
//! nothing here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::filter::Filter;
use protocol::{
    ConnId, Message, PartitionOffset, Position, Reply, RequestError, RequestId, StartPosition,
    StreamRef, Tail, TailBatch,
};
use security::{Action, Decision, Permissions};
use storage::LogId;

use crate::browse::PartitionReader;
use crate::completion::{BrokerEvent, EventKind};
use crate::desk::BrokerHandle;
use crate::guard::resource_of;
use crate::state::BrokerState;
use crate::stats::add;
use crate::turn::RequestContext;

/// Most messages of one answer, and bytes after which it ends.
const MESSAGES_MAX: usize = 256;
const REPLY_BYTES: usize = 256 * 1024;

/// Which follower: the connection, and the number that it gave.
pub(crate) type TailKey = (ConnId, u32);

/// One that waits for messages.
#[derive(Clone, Debug)]
struct TailReader {
    request_id: RequestId,
    stream: StreamRef,
    filter: Filter,
    partitions: Vec<(PartitionReader, PartitionOffset)>,
}

/// All that wait.
#[derive(Debug, Default)]
pub(crate) struct TailReaders {
    map: BTreeMap<TailKey, Arc<TailReader>>,
    by_log: BTreeSet<(LogId, TailKey)>,
}

impl TailReaders {
    fn insert(&mut self, key: TailKey, reader: TailReader) {
        self.by_log.extend(reader.logs().map(|log| (log, key)));
        self.map.insert(key, Arc::new(reader));
    }

    fn take(&mut self, key: TailKey) -> Option<Arc<TailReader>> {
        let reader = self.map.remove(&key)?;
        for log in reader.logs() {
            self.by_log.remove(&(log, key));
        }
        Some(reader)
    }

    /// Those of a connection.
    pub(crate) fn of_connection(&self, conn: ConnId) -> Vec<TailKey> {
        self.map.range((conn, 0)..=(conn, u32::MAX)).map(|(key, _)| *key).collect()
    }

    /// Those that wait for records of a log.
    pub(crate) fn on_log(&self, log: LogId) -> Vec<TailKey> {
        let first = ConnId { worker: 0, slot: 0, generation: 0 };
        let from = self.by_log.range((log, (first, 0))..);
        from.take_while(|(of, _)| *of == log).map(|(_, key)| *key).collect()
    }

    /// A connection is gone.
    pub(crate) fn remove_connection(&mut self, conn: ConnId) {
        for key in self.of_connection(conn) {
            self.take(key);
        }
    }

    /// One ends, and its request is answered; whether there was one.
    pub(crate) fn end(&mut self, cx: &mut RequestContext<'_>, key: TailKey, reply: Reply) -> bool {
        let reader = self.take(key);
        reader.map(|reader| cx.sink.reply(key.0, reader.request_id, reply)).is_some()
    }

    /// Those that wait in a log for a subject that one of these matches are answered with their
    /// places, and ask again.
    fn reply_with_positions(
        &mut self,
        cx: &mut RequestContext<'_>,
        log: LogId,
        filters: &[Filter],
    ) {
        for key in self.on_log(log) {
            let Some(reader) = self.map.get(&key) else { continue };
            if reader.partitions.iter().any(|(log_reader, _)| log_reader.is_within(filters)) {
                let positions = reader.partitions.iter().map(|(_, position)| *position).collect();
                let batch =
                    TailBatch { number: key.1, messages: Vec::new(), next_offsets: positions };
                self.end(cx, key, Reply::TailBatch(batch));
            }
        }
    }

    /// The logs of a stream are dropped.
    pub(crate) fn end_on_logs(&mut self, cx: &mut RequestContext<'_>, logs: &[u64]) {
        for key in logs.iter().flat_map(|log| self.on_log(LogId(*log))).collect::<Vec<_>>() {
            self.end(cx, key, Reply::Error(RequestError::NotFound));
        }
    }
}

impl BrokerState {
    /// A stream took subjects over: whoever follows them where they were is answered, and asks again.
    pub(crate) fn redirect_tail_readers(&mut self, cx: &mut RequestContext<'_>, stream: &[u8]) {
        let Some(stream) = self.catalog.stream(stream) else { return };
        let shared = cx.shared;
        for log in &shared.default_stream.logs {
            self.tail_readers.reply_with_positions(cx, *log, &stream.filters);
        }
    }

    /// Whoever is still at an offset of the view that a stream was goes on in all its partitions.
    fn expand_promoted_positions(&self, stream: &StreamRef, positions: &mut Vec<PartitionOffset>) {
        if let [PartitionOffset { partition: 0, offset }] = positions[..]
            && let Some(stream) =
                self.stream_name(stream).and_then(|name| self.catalog.stream(name))
            && let Some(older) = stream.predecessor
            && offset < older.end_offset
        {
            let further = (1..).zip(stream.logs.iter().skip(1));
            positions.extend(
                further
                    .map(|(partition, _)| PartitionOffset { partition, offset: older.end_offset }),
            );
        }
    }
}

impl TailReader {
    fn logs(&self) -> impl Iterator<Item = LogId> {
        self.partitions.iter().map(|(log_reader, _)| log_reader.log())
    }

    /// What there is for it now; `None`: nothing, and it has not come any further.
    fn read(
        &self,
        cx: &RequestContext<'_>,
        permissions: &Permissions,
    ) -> Result<Option<TailBatch>, RequestError> {
        let allowed = |message: &Message| {
            resource_of(&message.address).is_none_or(|(kind, name)| {
                permissions.decide(Action::Consume, kind, name) != Decision::Denied
            })
        };
        let (mut messages, mut bytes, mut read) = (Vec::new(), 0, 0);
        let mut positions: Vec<PartitionOffset> =
            self.partitions.iter().map(|(_, position)| *position).collect();
        for ((log_reader, _), position) in self.partitions.iter().zip(&mut positions) {
            if messages.len() >= MESSAGES_MAX || bytes >= REPLY_BYTES {
                break;
            }
            read += 1;
            if log_reader.is_trimmed(position.offset) {
                add(&cx.shared.counters.tail_reader_resets, 1);
            }
            let limit = MESSAGES_MAX - messages.len();
            let (found, next) =
                log_reader.matching(&self.filter, position.offset, (limit, REPLY_BYTES))?;
            let partition = position.partition;
            position.offset = next;
            for (offset, message) in found.into_iter().filter(|(_, message)| allowed(message)) {
                bytes += message.record.size();
                messages.push((PartitionOffset { partition, offset }, message));
            }
        }
        let moved = positions.iter().zip(&self.partitions).any(|(now, (_, before))| now != before);
        if !messages.is_empty() {
            // Those that had no part in this answer come first in the next one.
            let all = positions.len();
            positions.rotate_left(read % all);
        }
        Ok(moved.then_some(TailBatch { number: 0, messages, next_offsets: positions }))
    }
}

impl BrokerHandle {
    /// Says where following begins, or has it go on.
    pub(crate) fn tail(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        tail: Tail,
    ) {
        let Some(request_id) = request_id else { return };
        let Tail { number, stream, filter, mut from } = tail;
        let key = (conn, number);
        {
            let mut state = self.broker.lock();
            state.tail_readers.end(cx, key, Reply::Done);
            if let StartPosition::Offsets(positions) = &mut from {
                state.expand_promoted_positions(&stream, positions);
            }
        }
        let StartPosition::Offsets(positions) = from else {
            let reply = match self.start_positions(&stream, &filter, &from) {
                Ok(positions) => Reply::TailBatch(TailBatch {
                    number,
                    messages: Vec::new(),
                    next_offsets: positions,
                }),
                Err(error) => Reply::Error(error),
            };
            return cx.sink.reply(conn, request_id, reply);
        };
        let log_reader = |position: PartitionOffset| {
            Some((self.partition_reader(&stream, position.partition)?, position))
        };
        let Some(partitions) = positions.into_iter().map(log_reader).collect::<Option<Vec<_>>>()
        else {
            return cx.reject(conn, Some(request_id), RequestError::NotFound);
        };
        let filter = filter.detached();
        let mut state = self.broker.lock();
        // It is to be known when the connection is slow.
        state.connections.entry(conn);
        state.tail_readers.insert(key, TailReader { request_id, stream, filter, partitions });
        drop(state);
        // In a later turn: what was given until now is on its way then, or known to wait.
        cx.shared.events.post(cx.worker, BrokerEvent(EventKind::PollTailReader(key)));
    }

    /// Where following begins in each partition.
    fn start_positions(
        &self,
        stream: &StreamRef,
        filter: &Filter,
        from: &StartPosition,
    ) -> Result<Vec<PartitionOffset>, RequestError> {
        let log_readers: Vec<PartitionReader> =
            (0..).map_while(|number| self.partition_reader(stream, number)).collect();
        if log_readers.is_empty() {
            return Err(RequestError::NotFound);
        }
        let one = match from {
            StartPosition::Offset(None, _) if log_readers.len() > 1 => {
                return Err(RequestError::InvalidNumber);
            }
            StartPosition::Offset(partition, _) => Some(partition.unwrap_or(0)),
            StartPosition::First
            | StartPosition::Last
            | StartPosition::Next
            | StartPosition::Time(_)
            | StartPosition::Offsets(_) => None,
        };
        let mut positions = Vec::new();
        for (partition, log_reader) in (0..).zip(&log_readers) {
            if one.is_some_and(|one| one != partition) {
                continue;
            }
            let (_, end) = log_reader.bounds();
            let offset = match from {
                StartPosition::First | StartPosition::Offsets(_) => {
                    log_reader.find(Position::Earliest)?
                }
                StartPosition::Next => end,
                StartPosition::Last => log_reader.last_matching(filter)?.unwrap_or(end),
                StartPosition::Time(time) => log_reader.find(Position::Time(*time))?,
                StartPosition::Offset(_, offset) if *offset > end => {
                    return Err(RequestError::OutOfRange);
                }
                StartPosition::Offset(_, offset) => *offset,
            };
            positions.push(PartitionOffset { partition, offset });
        }
        if positions.is_empty() { Err(RequestError::OutOfRange) } else { Ok(positions) }
    }

    /// Answers a follower if there is something for it and its connection takes more.
    pub(crate) fn poll_tail_reader(&mut self, cx: &mut RequestContext<'_>, key: TailKey) {
        let (conn, number) = key;
        let reader = {
            let state = self.broker.lock();
            match state.tail_readers.map.get(&key) {
                Some(reader) if state.connections.is_ready(conn) => reader.clone(),
                Some(_) | None => return,
            }
        };
        let permissions = cx.shared.authorizer.permissions(conn);
        let read = match reader.read(cx, &permissions) {
            Ok(None) => return,
            Ok(Some(batch)) => Ok(batch),
            Err(error) => Err(error),
        };
        let readers = &mut self.broker.lock().tail_readers;
        let Some(still) = readers.map.get_mut(&key) else { return };
        if !Arc::ptr_eq(still, &reader) {
            return; // Another worker has answered it, and it has asked again.
        }
        match read {
            Ok(TailBatch { messages, next_offsets: positions, .. }) if messages.is_empty() => {
                // What it does not want is passed by, and there may be more.
                let log_readers =
                    reader.partitions.iter().map(|(log_reader, _)| log_reader.clone());
                let partitions = log_readers.zip(positions).collect();
                *still = Arc::new(TailReader { partitions, ..(*reader).clone() });
                cx.shared.events.post(cx.worker, BrokerEvent(EventKind::PollTailReader(key)));
            }
            Ok(batch) => {
                let reply = Reply::TailBatch(TailBatch { number, ..batch });
                readers.end(cx, key, reply);
            }
            Err(error) => {
                readers.end(cx, key, Reply::Error(error));
            }
        }
    }

    /// Followers are refused that have lost their right.
    pub(crate) fn reauthorize_tail_readers(
        &mut self,
        cx: &mut RequestContext<'_>,
        is_affected: impl Fn(ConnId) -> bool,
    ) {
        let waiting: Vec<(TailKey, Arc<TailReader>)> = {
            let state = self.broker.lock();
            let affected =
                state.tail_readers.map.iter().filter(|((conn, _), _)| is_affected(*conn));
            affected.map(|(key, reader)| (*key, reader.clone())).collect()
        };
        for (key, reader) in waiting {
            let permissions = self.permissions.get(&cx.shared.authorizer, key.0);
            if let Err(denied_action) =
                self.check_tail(&permissions, &reader.stream, &reader.filter)
            {
                cx.deny(key.0, denied_action);
                let refused = Reply::Error(RequestError::PermissionDenied);
                self.broker.lock().tail_readers.end(cx, key, refused);
            }
        }
    }
}
