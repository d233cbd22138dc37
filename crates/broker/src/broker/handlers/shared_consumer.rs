//! Opens and closes shared consumers, which need a stream lookup and a catalog id.

use meta::memory::detach_dead_letter;
use protocol::{CloseCursor, OpenCursor, Position, Reply, RequestError};
use storage::{Engine, Op, ReadError};

use super::admission::{Lifetime, ROW_BYTES};
use crate::broker::state::BrokerState;
use crate::consumers::{ConsumerEvent, MEMBER_BYTES, PENDING_MAX, consumer_memory};
use crate::context::Context;
use crate::context::ids::ConsumerId;
use crate::context::sink::ReplyTo;
use crate::request_context::RequestContext;
use crate::streams::offset_lookup::find_position;
use crate::streams::source::{PartitionSource, read_error};

impl BrokerState {
    /// Adds the connection as a member of a shared consumer, creating the consumer if needed.
    pub(crate) fn open_cursor(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        open: OpenCursor,
    ) {
        self.connections.register(reply_to.conn);
        let source = self.partition_source(cx.shared, &open.stream, open.partition);
        let Some(source) = source.filter(|_| self.consumers.id(&open.name).is_none()) else {
            return self.join_cursor(cx, reply_to, open, Err(RequestError::NotFound));
        };
        match start_offset(cx.engine(), &source, open.start) {
            Err(ReadError::NotResident) => cx.load_for(reply_to, 0, move |engine, _| {
                let start = start_offset(engine, &source, open.start);
                let start = start.map_err(|error| read_error(&error));
                ConsumerEvent::StartLoaded(reply_to, Box::new(open), start)
            }),
            start => {
                self.join_cursor(cx, reply_to, open, start.map_err(|error| read_error(&error)))
            }
        }
    }

    /// Continues to open a shared consumer after a load, unless the client has disconnected.
    pub(crate) fn on_cursor_start_loaded(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        open: OpenCursor,
        start: Result<u64, RequestError>,
    ) {
        if self.connections.get(reply_to.conn).is_some() {
            self.join_cursor(cx, reply_to, open, start);
        }
    }

    /// Joins a shared consumer. `start` is its first offset if it must be created.
    fn join_cursor(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        mut open: OpenCursor,
        start: Result<u64, RequestError>,
    ) {
        let conn = reply_to.conn;
        open.policy.max_pending =
            open.policy.max_pending.clamp(1, u32::try_from(PENDING_MAX).unwrap_or(u32::MAX));
        if self.consumers.joined_as(conn, open.number).is_some()
            || self.queues.has_consumer(conn, open.number)
        {
            return cx.reject(reply_to, RequestError::InUse);
        }
        let (lifetime, bytes) = match self.consumers.id(&open.name) {
            Some(_) => (Lifetime::Connection, 0),
            None => (Lifetime::Shared, 2 * (consumer_memory(&open.name, &open.policy) + ROW_BYTES)),
        };
        if let Err(error) = self.admit(cx, lifetime, bytes + MEMBER_BYTES) {
            return cx.reject(reply_to, error);
        }
        let mut ops = Vec::new();
        let number = match self.consumers.id(&open.name) {
            Some(number) => number,
            None => match self.create_cursor(cx, &open, start, &mut ops) {
                Ok(number) => number,
                Err(error) => return cx.reject(reply_to, error),
            },
        };
        if let Err(error) = self.consumers.join(number, conn, open.number) {
            return cx.reject(reply_to, error);
        }
        reply_when_stored(cx, reply_to, ops, Reply::Subscribed);
    }

    fn create_cursor(
        &mut self,
        cx: &RequestContext<'_>,
        open: &OpenCursor,
        start: Result<u64, RequestError>,
        ops: &mut Vec<Op>,
    ) -> Result<ConsumerId, RequestError> {
        if self.consumers.is_full() {
            return Err(RequestError::Limit("cursors"));
        }
        if let Some(error) = cx.shared.resources.storage_error() {
            return Err(error);
        }
        let source = self.partition_source(cx.shared, &open.stream, open.partition);
        let source = source.ok_or(RequestError::NotFound)?;
        let next = start?;
        let mut policy = open.policy.clone();
        policy.filter = policy.filter.map(|filter| filter.detached());
        policy.dead_letter.iter_mut().for_each(detach_dead_letter);
        let log = match source {
            PartitionSource::Log(log) | PartitionSource::Promoted { log, .. } => log,
            PartitionSource::View { log, subject, .. } => {
                policy.filter = Some(model::filter::Filter::literal(&subject));
                log
            }
        };
        let number = ConsumerId(self.allocate_log(ops).0);
        self.consumers.create(number, &open.name, (log, next), policy, ops);
        Ok(number)
    }

    /// Removes a member from a shared consumer, and deletes the consumer if requested.
    pub(crate) fn close_cursor(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        close: CloseCursor,
    ) {
        let mut ops = Vec::new();
        if self.consumers.close(
            cx,
            &mut self.timers,
            &self.connections,
            reply_to.conn,
            close,
            &mut ops,
        ) {
            reply_when_stored(cx, reply_to, ops, Reply::Done);
        } else {
            cx.reject(reply_to, RequestError::NotFound);
        }
    }
}

/// Replies once the creation or deletion of a consumer is durable, or at once if there is none.
fn reply_when_stored(cx: &mut RequestContext<'_>, reply_to: ReplyTo, ops: Vec<Op>, reply: Reply) {
    if ops.is_empty() {
        cx.reply(reply_to, reply);
    } else {
        cx.reply_after_catalog_change(ops, reply_to, reply);
    }
}

/// Returns the offset at a position, or the end of the log if no record is there.
fn start_offset(
    engine: &dyn Engine,
    source: &PartitionSource,
    position: Position,
) -> Result<u64, ReadError> {
    let found = find_position(engine, source, position)?;
    Ok(found.map_or_else(|| source.max_read_offset(engine), |found| found.offset))
}
