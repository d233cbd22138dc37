//! Handles `Tail` requests: resolves start positions and replies when records are available.
//!
//! A tail reader is a request that waits for new messages of a stream, and ends with its reply.
//! Records are resident if they can be read without waiting. Others need a load, which is a read on
//! a thread that can block.

use std::sync::Arc;

use broker_api::{
    ConnId, PartitionOffset, Position, Reply, RequestError, StartPosition, StreamRef, Tail,
    TailBatch,
};
use catalog::Catalog;
use model::filter::Filter;
use storage::{LogId, ReadError};

use crate::broker::borrow::{ReadHandler, StreamHandler};
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::access::admission::Lifetime;
use crate::broker::handlers::sharding::moved::partition_count;
use crate::context::message::detach_stream;
use crate::context::sink::ReplyTo;
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::partitions::TailPage;
use crate::request_context::RequestContext;
use crate::streams::StreamEvent;
use crate::streams::gate::{self, Access};
use crate::streams::reader::PartitionReader;
use crate::streams::registry::stream_name;
use crate::streams::source::read_error;
use crate::streams::tail::{REPLY_BYTES, TailKey, TailRead, TailReader};

/// The number of a connection's readers that is enough to exceed its guaranteed memory.
const COUNTED_READERS: usize = 32;
/// The size of the replies in bytes after which one event polls no further readers.
const EVENT_BYTES: usize = 4 << 20;
/// The bytes that count against [`EVENT_BYTES`] for each poll, even if it finds no message.
const POLL_BYTES: usize = 64 << 10;

impl StreamHandler<'_> {
    /// Makes the tail readers of subjects that a new stream captures repeat their requests, which
    /// then resolve to that stream.
    pub(crate) fn redirect_tail_readers(&mut self, cx: &mut RequestContext<'_>, stream: &[u8]) {
        // The stream can have been deleted during the write that created it.
        let Some(stream) = self.catalog.stream(stream) else { return };
        let shared = cx.shared;
        for log in &shared.default_stream.logs {
            self.tail_readers.reply_with_positions(cx, *log, |reader| {
                reader
                    .partitions
                    .iter()
                    .any(|(log_reader, _)| log_reader.is_within(&stream.filters))
            });
        }
    }

    /// Makes the readers of a whole stream repeat their requests if it has gained partitions.
    pub(crate) fn announce_partitions(&mut self, cx: &mut RequestContext<'_>, logs: &[u64]) {
        for log in logs {
            self.tail_readers.reply_with_positions(cx, LogId(*log), |reader| {
                reader.known_partitions.is_some_and(|known| (known as usize) < logs.len())
            });
        }
    }
}

/// Adds the other partitions for a reader that still has an offset from before the view was
/// promoted to a stream.
fn expand_promoted_positions(
    catalog: &Catalog,
    stream: &StreamRef,
    positions: &mut Vec<PartitionOffset>,
) {
    if let [PartitionOffset { partition: 0, offset }] = positions[..]
        && let Some(stream) = stream_name(catalog, stream).and_then(|name| catalog.stream(name))
        && let Some(older) = stream.predecessor
        && offset < older.end_offset
    {
        let further = (1..).zip(stream.logs.iter().skip(1));
        positions.extend(
            further.map(|(partition, _)| PartitionOffset { partition, offset: older.end_offset }),
        );
    }
}

impl ReadHandler<'_> {
    /// Handles a tail request: resolves a start position to offsets, or waits for messages at the
    /// given offsets.
    pub(crate) fn tail(&self, cx: &mut RequestContext<'_>, reply_to: ReplyTo, tail: Tail) {
        let ReplyTo { conn, request_id } = reply_to;
        // A tail request without a reply has no purpose.
        let Some(request_id) = request_id else { return };
        let Tail { number, mut stream, filter, mut from, known_partitions } = tail;
        let key = (conn, number);

        let permit = {
            let mut state = self.broker.lock();
            // The request replaces a waiting reader with the same number.
            state.tail_readers.end(cx, key, Reply::Done);
            if let StartPosition::Offsets(positions) = &mut from {
                // A view can have become a stream with more partitions since the last request.
                expand_promoted_positions(&state.catalog, &stream, positions);
            }
            cx.permit(&state.catalog, &stream, Access::Replay(&filter))
        };
        let Ok(permit) = permit else { return cx.reject(reply_to, RequestError::PermissionDenied) };

        // If the start is not a list of offsets, only reply with the offsets that it stands for.
        // The client then asks again with those.
        let StartPosition::Offsets(positions) = from else {
            let count = partition_count(&self.broker.lock().catalog, &stream);
            let log_readers: Vec<Option<PartitionReader>> =
                (0..count).map(|partition| self.broker.local_reader(permit, partition)).collect();
            reply_with_start(cx, reply_to, number, log_readers, &filter, from);
            return;
        };

        let log_reader = |position: PartitionOffset| {
            Some((self.broker.local_reader(permit, position.partition)?, position))
        };
        let Some(partitions) = positions.into_iter().map(log_reader).collect::<Option<Vec<_>>>()
        else {
            return cx.reject(reply_to, RequestError::NotFound);
        };
        detach_stream(&mut stream);
        let reader = TailReader {
            request_id,
            stream,
            filter: filter.detached(),
            partitions,
            known_partitions,
        };
        self.register_tail_reader(cx, reply_to, number, reader);
    }

    /// Lets a reader wait for messages. If its stream has gained partitions, it gets their offsets
    /// at once instead.
    fn register_tail_reader(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        number: u32,
        reader: TailReader,
    ) {
        let conn = reply_to.conn;
        let key = (conn, number);
        let mut state = self.broker.lock();
        if let Some(next_offsets) =
            reader.with_added_partitions(partition_count(&state.catalog, &reader.stream))
        {
            let batch = TailBatch { number, messages: Vec::new(), next_offsets };
            return cx.reply(reply_to, Reply::TailBatch(batch));
        }

        // Check the memory of this reader together with that of the connection's other readers,
        // because a reader lasts only until its reply.
        let bytes = reader.memory() + state.tail_readers.memory_of(conn, COUNTED_READERS);
        if let Err(error) = state.admission().admit(cx, Lifetime::Connection, bytes) {
            return cx.reject(reply_to, error);
        }

        // Create the connection's state, so that flow control is recorded for it.
        state.connections.register(conn);
        state.tail_readers.insert(key, reader);
        drop(state);
        // Poll in a later iteration, when earlier output has been sent or has paused the
        // connection.
        cx.post(cx.worker, StreamEvent::PollTailReader(key));
    }

    /// Polls a page of the tail readers of a log, and leaves the next page for a later event.
    pub(crate) fn wake_tail_readers(
        &self,
        cx: &mut RequestContext<'_>,
        log: LogId,
        page: TailPage,
    ) {
        self.poll_tail_readers(cx, page.readers);
        if page.has_more {
            cx.post(cx.worker, StreamEvent::WakeTailReaders(log));
        }
    }

    /// Polls tail readers. Each reply has its own messages, so after [`EVENT_BYTES`] each reader gets
    /// an event on its connection's worker, which can write the output or pause between two events.
    pub(crate) fn poll_tail_readers(
        &self,
        cx: &mut RequestContext<'_>,
        keys: impl IntoIterator<Item = TailKey>,
    ) {
        let mut bytes = 0;
        for key @ (conn, _) in keys {
            if bytes < EVENT_BYTES {
                bytes += self.poll_tail_reader(cx, key).max(POLL_BYTES);
            } else {
                cx.post(conn.worker, StreamEvent::PollTailReader(key));
            }
        }
    }

    /// Replies to a tail reader if it has new messages and its connection is not paused. Returns
    /// the memory of these messages in bytes, or 0 if it has read none or has left the read to a
    /// load.
    fn poll_tail_reader(&self, cx: &mut RequestContext<'_>, key: TailKey) -> usize {
        let (conn, _) = key;
        let reader = {
            let mut state = self.broker.lock();
            // If a load is running for this reader, poll again after it instead of now.
            if state.tail_readers.defer_poll(key) {
                return 0;
            }
            let Some(reader) = state.tail_readers.get(key) else { return 0 };
            if !state.connections.is_ready(conn) {
                return 0;
            }
            reader.clone()
        };

        let permissions = cx.shared.authorizer.permissions(conn);
        let result = reader.read(cx.counters(), &permissions);
        let should_load = matches!(result, Err(ReadError::NotResident)) && !cx.loader().is_full();
        if !should_load {
            let bytes = match &result {
                Ok(Some(batch)) => batch.memory(),
                Ok(None) | Err(_) => 0,
            };
            self.finish_tail_read(cx, key, &reader, result);
            return bytes;
        }

        // The records are not in memory, so repeat the read on a thread that can block.
        let has_begun_load = self.broker.lock().tail_readers.begin_load(key);
        if has_begun_load {
            let shared = cx.shared.clone();
            cx.load(REPLY_BYTES, move |_, _| {
                let result = reader.read(&shared.counters, &permissions);
                StreamEvent::TailLoaded(key, Box::new(TailRead { reader, permissions, result }))
            });
        }
        0
    }

    /// Continues a tail reader with the result of its load. The result is discarded if permissions
    /// have changed since the load began.
    pub(crate) fn on_tail_loaded(&self, cx: &mut RequestContext<'_>, key: TailKey, read: TailRead) {
        let was_polled = self.broker.lock().tail_readers.end_load(key);
        let is_valid = read.permissions == cx.shared.authorizer.permissions(key.0);
        if is_valid {
            self.finish_tail_read(cx, key, &read.reader, read.result);
        }
        if was_polled || !is_valid {
            self.poll_tail_reader(cx, key);
        }
    }

    /// Ends a reader with the messages or the error of its read. Without either, it keeps waiting.
    fn finish_tail_read(
        &self,
        cx: &mut RequestContext<'_>,
        key: TailKey,
        reader: &Arc<TailReader>,
        result: Result<Option<TailBatch>, ReadError>,
    ) {
        let (conn, number) = key;
        let Some(read) = result.transpose() else {
            // There are no new records.
            return;
        };

        let state = &mut *self.broker.lock();
        let readers = &mut state.tail_readers;
        // The reader can have ended during the read.
        let Some(current) = readers.get(key) else { return };
        if !Arc::ptr_eq(current, reader) {
            return; // Another worker has replied, and the client has sent a new request.
        }

        match read {
            Ok(TailBatch { messages, next_offsets: positions, .. }) if messages.is_empty() => {
                // Only non-matching records were read. Save the new offsets and poll again.
                readers.advance(key, positions);
                cx.post(cx.worker, StreamEvent::PollTailReader(key));
            }
            Ok(batch) => {
                // Authorize the read again, because a grant or a source of the stream can have
                // changed before the reader's own worker has learned of it.
                let permissions = cx.shared.authorizer.permissions(conn);
                let access = Access::Replay(&reader.filter);
                if let Err(denied) =
                    gate::authorize(&state.catalog, &permissions, &reader.stream, access)
                {
                    cx.deny(conn, denied.0);
                    readers.end(cx, key, Reply::Error(RequestError::PermissionDenied));
                    return;
                }

                state.queues.count_stream_read(cx, key, batch.messages.len());
                let reply = Reply::TailBatch(TailBatch { number, ..batch });
                readers.end(cx, key, reply);
            }
            Err(error) => {
                readers.end(cx, key, Reply::Error(read_error(&error)));
            }
        }
    }
}

/// Replies with the offsets of a start position, from a reader thread if necessary.
fn reply_with_start(
    cx: &mut RequestContext<'_>,
    reply_to: ReplyTo,
    number: u32,
    log_readers: Vec<Option<PartitionReader>>,
    filter: &Filter,
    from: StartPosition,
) {
    if let Some(reply) = start_reply(number, &log_readers, filter, &from) {
        return cx.reply(reply_to, reply);
    }
    // The start position depends on records that are not resident.
    let filter = filter.detached();
    cx.load_for(reply_to, 0, move |_, _| {
        let reply = start_reply(number, &log_readers, &filter, &from);
        let reply = reply.unwrap_or(Reply::Error(RequestError::StorageUnavailable));
        EventKind::Reply { reply_to, reply }
    });
}

impl TenantHandle {
    /// Fails the tail readers of a connection that have lost their permission.
    pub(crate) fn reauthorize_tail_readers(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        let waiting = self.broker.lock().tail_readers.of_connection(conn);
        for key in waiting {
            // Another worker can have replied meanwhile.
            let Some(reader) = self.broker.lock().tail_readers.get(key).cloned() else { continue };
            let permissions = self.permissions.get(&cx.shared.authorizer, conn);
            if let Err(denial) = self.permission_handler().check_access(
                &permissions,
                &reader.stream,
                Access::Replay(&reader.filter),
            ) {
                cx.deny(conn, denial);
                let denied = Reply::Error(RequestError::PermissionDenied);
                self.broker.lock().tail_readers.end(cx, key, denied);
            }
        }
    }
}

/// Returns the reply that resolves a start position to an offset in each partition, or `None` if
/// the records are not resident. A partition on another shard has no reader and is left out.
fn start_reply(
    number: u32,
    log_readers: &[Option<PartitionReader>],
    filter: &Filter,
    from: &StartPosition,
) -> Option<Reply> {
    if log_readers.iter().all(Option::is_none) {
        return Some(Reply::Error(RequestError::NotFound));
    }

    let only_partition = match from {
        // An offset without a partition is ambiguous.
        StartPosition::Offset(None, _) if log_readers.len() > 1 => {
            return Some(Reply::Error(RequestError::InvalidNumber));
        }
        StartPosition::Offset(partition, _) => Some(partition.unwrap_or(0)),
        StartPosition::First
        | StartPosition::Last
        | StartPosition::Next
        | StartPosition::Time(_)
        | StartPosition::Offsets(_) => None,
    };

    let mut next_offsets = Vec::new();
    for (partition, log_reader) in (0..).zip(log_readers) {
        let Some(log_reader) = log_reader else { continue };
        if only_partition.is_some_and(|only| only != partition) {
            continue;
        }
        match start_offset(log_reader, filter, from) {
            Ok(offset) => next_offsets.push(PartitionOffset { partition, offset }),
            Err(ReadError::NotResident) => return None,
            Err(error) => return Some(Reply::Error(read_error(&error))),
        }
    }

    if next_offsets.is_empty() {
        return Some(Reply::Error(RequestError::OutOfRange));
    }
    Some(Reply::TailBatch(TailBatch { number, messages: Vec::new(), next_offsets }))
}

/// Resolves a start position in one partition.
fn start_offset(
    log_reader: &PartitionReader,
    filter: &Filter,
    from: &StartPosition,
) -> Result<u64, ReadError> {
    let (first, end) = log_reader.try_bounds()?;
    match from {
        StartPosition::First | StartPosition::Offsets(_) => log_reader.find(Position::Earliest),
        StartPosition::Next => Ok(end),
        StartPosition::Last => Ok(log_reader.last_matching(filter)?.unwrap_or(end)),
        StartPosition::Time(time) => log_reader.find(Position::Time(*time)),
        StartPosition::Offset(_, offset) if *offset > end => {
            Err(ReadError::OutOfRange { first, end })
        }
        StartPosition::Offset(_, offset) => Ok(*offset),
    }
}
