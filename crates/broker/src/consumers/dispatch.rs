//! Dispatches the records of shared consumers to their members, settles them, and removes members.

use std::time::Duration;

use protocol::{
    CloseCursor, ConnId, Delivery, DeliveryTag, Matched, Notice, PullCursor, Reply, RequestError,
    Settlement,
};
use storage::{LogId, Op, ReadError};

use super::load::{ConsumerRead, read_ahead};
use super::{
    ConsumerEvent, ConsumerMember, ConsumerTimer, READ_AHEAD_BYTES, SharedConsumer,
    SharedConsumers, consumer_cursor_name,
};
use crate::connections::ConnectionStates;
use crate::context::batch_cache::Decoded;
use crate::context::ids::ConsumerId;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::tables::table;
use crate::context::timers::{Timers, add_ms};
use crate::context::{Context, EventContext};
use crate::streams::single_records::LoadResult;

/// Maximum number of records that one consumer delivers per event-loop iteration.
const DISPATCH_MAX: usize = 256;
/// Maximum number of reads per search.
const READS_MAX: usize = 8;
/// Maximum duration of one timer.
const WAIT_MAX_MS: i64 = 3_600_000;

/// The result of searching for the next record to deliver.
enum NextRecord {
    Record(u64, std::sync::Arc<protocol::Message>),
    /// No record is available until the log or the cursor changes.
    Nothing,
    /// The read limit was reached without a match. The search continues in a later iteration.
    Yield,
    /// The data must be loaded.
    NotResident(ConsumerRead),
}

impl SharedConsumers {
    /// Adds credit to a member. A request for zero records cancels its credit.
    pub(crate) fn pull(
        &mut self,
        cx: &mut impl EventContext<ConsumerEvent>,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        connections: &ConnectionStates,
        reply_to: ReplyTo,
        pull: PullCursor,
    ) {
        let conn = reply_to.conn;
        let id = self.joined_as(conn, pull.number);
        let consumer = id.and_then(|id| self.map.get_mut(&id));
        let member = consumer.and_then(|consumer| {
            let own =
                |member: &&mut ConsumerMember| (member.conn, member.number) == (conn, pull.number);
            consumer.members.iter_mut().find(own)
        });
        let (Some(id), Some(member)) = (id, member) else {
            return cx.reject(reply_to, RequestError::NotFound);
        };
        member.credit = match pull.records {
            0 => 0,
            more => member.credit.saturating_add(more),
        };
        self.dispatch(cx, timers, connections, id);
        cx.reply(reply_to, Reply::Done);
    }

    /// Deletes a shared consumer and notifies its members. The log is not affected.
    fn delete(
        &mut self,
        cx: &mut impl Context,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        id: ConsumerId,
        ops: &mut Vec<Op>,
    ) {
        let Some(consumer) = self.remove(id) else { return };
        ops.push(Op::Remove { table: table::CURSORS, key: consumer.name.clone() });
        ops.push(Op::Cursor { name: consumer_cursor_name(id), log: consumer.log, state: None });
        if let Some(timer) = consumer.timer {
            timers.cancel(timer);
        }
        for member in &consumer.members {
            if let Some(joined) = self.by_connection.get_mut(&member.conn) {
                joined.remove(&member.number);
            }
            cx.sink().notice(member.conn, Notice::ConsumerCancelled(member.number));
        }
    }

    /// Deletes the shared consumers on the logs of a deleted stream.
    pub(crate) fn delete_on_logs(
        &mut self,
        cx: &mut impl Context,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        logs: &[u64],
        ops: &mut Vec<Op>,
    ) {
        for log in logs {
            for id in self.partitions.consumers(LogId(*log)) {
                self.delete(cx, timers, id, ops);
            }
        }
    }

    /// Removes the members of a closed connection and redelivers their pending records immediately.
    pub(crate) fn remove_members(
        &mut self,
        cx: &mut impl EventContext<ConsumerEvent>,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        connections: &ConnectionStates,
        conn: ConnId,
    ) {
        let Some(joined) = self.by_connection.remove(&conn) else { return };
        let mut ids: Vec<ConsumerId> = joined.into_values().collect();
        ids.sort_unstable();
        ids.dedup();
        for id in ids {
            self.leave(cx, timers, connections, id, |(own, _)| own == conn);
        }
    }

    fn leave(
        &mut self,
        cx: &mut impl EventContext<ConsumerEvent>,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        connections: &ConnectionStates,
        id: ConsumerId,
        is_leaving: impl Fn((ConnId, u32)) -> bool,
    ) {
        let clock = cx.engine().clock_ms().max(1);
        let Some(consumer) = self.map.get_mut(&id) else { return };
        consumer.members.retain(|member| !is_leaving((member.conn, member.number)));
        consumer.round_robin = 0;
        for offset in consumer.acks.assigned_to(&is_leaving) {
            consumer.acks.release(offset, clock);
        }
        if consumer.members.is_empty() {
            consumer.clear_read_ahead();
        }
        self.mark_changed(cx, timers, id);
        self.redeliver_due(cx, timers, connections, id);
    }

    /// Settles records. Returns `false` if the connection was not entitled to settle all of them.
    pub(crate) fn settle(
        &mut self,
        cx: &mut impl EventContext<ConsumerEvent>,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        connections: &ConnectionStates,
        conn: ConnId,
        tags: &[DeliveryTag],
        how: Settlement,
    ) -> bool {
        let clock = cx.engine().clock_ms().max(1);
        let mut all = true;
        let mut touched: Vec<ConsumerId> = tags.iter().map(|tag| ConsumerId(tag.source)).collect();
        touched.dedup();
        for tag in tags {
            let Some(consumer) = self.map.get_mut(&ConsumerId(tag.source)) else { continue };
            if !consumer.acks.can_settle(tag.offset, conn, how == Settlement::Ack) {
                all = false;
                continue;
            }
            match how {
                Settlement::Ack => consumer.acks.complete(tag.offset),
                Settlement::Reject => {
                    consumer.dead_letter(tag.offset, model::record::DeadLetterReason::Rejected)
                }
                Settlement::Requeue => consumer.acks.release(tag.offset, clock),
                Settlement::RequeueAfter(ms) => {
                    consumer.acks.release(tag.offset, add_ms(clock, ms));
                }
                Settlement::RequeueUndelivered | Settlement::Unsubscribed => {
                    consumer.acks.uncount_delivery(tag.offset);
                    consumer.acks.release(tag.offset, clock);
                }
                Settlement::Extend(ms) => consumer.acks.extend(tag.offset, add_ms(clock, ms)),
            }
        }
        for id in touched {
            self.mark_changed(cx, timers, id);
            self.redeliver_due(cx, timers, connections, id);
        }
        all
    }

    /// Redelivers or dead-letters the records whose deadlines have passed, then dispatches.
    pub(crate) fn redeliver_due(
        &mut self,
        cx: &mut impl EventContext<ConsumerEvent>,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        connections: &ConnectionStates,
        id: ConsumerId,
    ) {
        let clock = cx.engine().clock_ms();
        let Some(consumer) = self.map.get_mut(&id) else { return };
        if consumer.timer.is_some_and(|(at, _)| at <= cx.now().instant) {
            consumer.timer = None;
        }
        let mut any = false;
        while let Some(offset) = consumer.acks.take_due(clock) {
            any = true;
            let limit = consumer.policy.max_deliveries;
            if limit.is_some_and(|limit| consumer.acks.deliveries(offset) >= limit) {
                consumer.dead_letter(offset, model::record::DeadLetterReason::DeliveryLimit);
                add(&cx.counters().queue_delivery_limited, 1);
            } else {
                consumer.acks.mark_redeliverable(offset);
            }
        }
        if any {
            self.mark_changed(cx, timers, id);
        }
        self.schedule_dead_letter(cx, id);
        self.dispatch(cx, timers, connections, id);
    }

    /// Dispatches the shared consumers of a log that has new records.
    pub(crate) fn on_log_grown(
        &mut self,
        cx: &mut impl EventContext<ConsumerEvent>,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        connections: &ConnectionStates,
        log: LogId,
    ) {
        for id in self.partitions.consumers(log) {
            self.dispatch(cx, timers, connections, id);
        }
    }

    /// Dispatches the shared consumers of a connection that is no longer paused.
    pub(crate) fn resume_members(
        &mut self,
        cx: &mut impl EventContext<ConsumerEvent>,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        connections: &ConnectionStates,
        conn: ConnId,
    ) {
        let Some(joined) = self.by_connection.get(&conn) else { return };
        for id in joined.values().copied().collect::<Vec<_>>() {
            self.dispatch(cx, timers, connections, id);
        }
    }

    /// Delivers records in order to the members that have credit.
    pub(crate) fn dispatch(
        &mut self,
        cx: &mut impl EventContext<ConsumerEvent>,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        connections: &ConnectionStates,
        id: ConsumerId,
    ) {
        for _ in 0..DISPATCH_MAX {
            let Some(consumer) = self.map.get_mut(&id) else { return };
            let Some(at) = consumer.next_member(connections) else {
                return self.arm_timer(cx, timers, id);
            };
            let ConsumerMember { conn, number: own, .. } = consumer.members[at];
            if conn.worker != cx.worker() {
                // Only the connection's own worker delivers, because two paths could reorder
                // deliveries.
                cx.post(conn.worker, ConsumerEvent::Dispatch(id));
                return self.arm_timer(cx, timers, id);
            }
            let (offset, message) = match consumer.next_record(cx) {
                NextRecord::Record(offset, message) => (offset, message),
                NextRecord::Nothing => return self.arm_timer(cx, timers, id),
                NextRecord::Yield => break,
                NextRecord::NotResident(read) => {
                    consumer.start_load(cx, id, read);
                    return self.arm_timer(cx, timers, id);
                }
            };
            let until = consumer.deadline(cx.engine().clock_ms());
            let before = consumer.acks.assign(offset, (conn, own), until);
            consumer.members[at].credit -= 1;
            consumer.round_robin = at + 1;
            cx.sink().deliver(
                conn,
                Delivery {
                    message,
                    matched: Matched::One(own),
                    tag: Some(DeliveryTag { source: id.0, offset }),
                    redelivered: before > 0,
                    deliveries: Some(before),
                    retained: false,
                    settled: false,
                    queued: false,
                },
            );
            add(&cx.counters().deliveries, 1);
            self.mark_changed(cx, timers, id);
        }
        cx.post(cx.worker(), ConsumerEvent::Dispatch(id));
        self.arm_timer(cx, timers, id);
    }

    /// Ends a dispatch round and sets the timer for the earliest ack deadline.
    fn arm_timer(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        id: ConsumerId,
    ) {
        let Some(consumer) = self.map.get_mut(&id) else { return };
        if consumer.read_ahead_bytes > READ_AHEAD_BYTES {
            consumer.clear_read_ahead();
        }
        let Some(due) = consumer.acks.next_due() else { return };
        let wait = due.saturating_sub(cx.engine().clock_ms()).clamp(0, WAIT_MAX_MS);
        let at = cx.now().instant + Duration::from_millis(wait.unsigned_abs());
        let armed = consumer.timer;
        if armed.is_some_and(|(armed, _)| armed <= at) {
            return;
        }
        if let Some(armed) = armed {
            timers.cancel(armed);
        }
        let timer = timers.schedule(cx, at, ConsumerTimer(id));
        if let Some(consumer) = self.map.get_mut(&id) {
            consumer.timer = Some(timer);
        }
    }

    /// Sets the redelivery timers of all shared consumers after a restart.
    pub(crate) fn arm_timers(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<ConsumerTimer>>,
    ) {
        for id in self.map.keys().copied().collect::<Vec<_>>() {
            self.arm_timer(cx, timers, id);
        }
    }

    /// Advances shared consumers past expired records.
    pub(crate) fn trim(&mut self, cx: &impl Context) {
        for (id, consumer) in &mut self.map {
            let first = cx.engine().bounds(consumer.log).map_or(0, |bounds| bounds.first);
            if consumer.acks.trim(first) || consumer.persisted_next != consumer.acks.next() {
                self.dirty.insert(*id);
            }
        }
    }

    /// Marks a consumer's state as changed and schedules a flush.
    pub(super) fn mark_changed(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        id: ConsumerId,
    ) {
        if self.contains(id) {
            self.dirty.insert(id);
            timers.flush_soon(cx);
        }
    }

    /// Removes a member, and deletes its consumer if `close` says so. Returns `false` if the
    /// connection has no such member.
    pub(crate) fn close(
        &mut self,
        cx: &mut impl EventContext<ConsumerEvent>,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        connections: &ConnectionStates,
        conn: ConnId,
        close: CloseCursor,
        ops: &mut Vec<Op>,
    ) -> bool {
        let joined = self.by_connection.get_mut(&conn);
        let Some(id) = joined.and_then(|joined| joined.remove(&close.number)) else {
            return false;
        };
        self.leave(cx, timers, connections, id, |member| member == (conn, close.number));
        if close.delete {
            self.delete(cx, timers, id, ops);
        }
        true
    }
}

impl SharedConsumer {
    /// Returns the next record to deliver. Redeliveries come before new records.
    fn next_record(&mut self, cx: &impl Context) -> NextRecord {
        while let Some(offset) = self.acks.next_redeliverable() {
            match self.record_at(cx, offset) {
                LoadResult::Found(message, _) => return NextRecord::Record(offset, message),
                LoadResult::Missing => self.acks.complete(offset),
                LoadResult::NotResident => {
                    return NextRecord::NotResident(ConsumerRead::Record(offset));
                }
            }
        }
        if self.acks.pending() >= self.policy.max_pending as usize {
            return NextRecord::Nothing;
        }
        for _ in 0..READS_MAX {
            while let Some((offset, message)) = self.read_ahead.pop_front() {
                self.read_ahead_bytes = self.read_ahead_bytes.saturating_sub(message.record.size());
                if offset >= self.acks.next() {
                    return NextRecord::Record(offset, message);
                }
            }
            // The other records that were read do not match, so skip them.
            self.acks.skip(self.read_to);
            match self.fill_read_ahead(cx) {
                Ok(true) => {}
                Ok(false) => return NextRecord::Nothing,
                Err(read) => return NextRecord::NotResident(read),
            }
        }
        NextRecord::Yield
    }

    /// Reads more of the log into the read-ahead buffer. Returns `false` at the end of the log.
    fn fill_read_ahead(&mut self, cx: &impl Context) -> Result<bool, ConsumerRead> {
        let from = self.acks.next();
        match read_ahead(cx.engine(), cx.batches(), self.log, from) {
            Ok(step) => Ok(self.add_read_ahead(cx, step)),
            Err(ReadError::OutOfRange { first, .. }) if first > from => {
                self.acks.trim(first);
                self.read_to = first;
                Ok(true)
            }
            Err(ReadError::OutOfRange { .. } | ReadError::NoLog) => Ok(false),
            Err(ReadError::NotResident | ReadError::Unreadable(_)) => {
                Err(ConsumerRead::Ahead(from))
            }
        }
    }

    /// Adds the matching records of a read to the buffer. Returns `false` at the end of the log.
    pub(super) fn add_read_ahead(&mut self, cx: &impl Context, step: Decoded) -> bool {
        for (offset, message) in step.messages {
            let wanted = match (&self.policy.filter, message.subject()) {
                (None, _) => true,
                (Some(filter), Some(subject)) => filter.matches(subject),
                (Some(_), None) => false,
            };
            if wanted && !message.record.is_expired(cx.now().unix_ms) {
                self.read_ahead_bytes += message.record.size();
                self.read_ahead.push_back((offset, message));
            }
        }
        self.read_to = self.read_to.max(step.next.unwrap_or(0));
        step.next.is_some()
    }

    /// Stops delivering a record. It is dead-lettered, or acknowledged if there is no dead-letter
    /// destination.
    fn dead_letter(&mut self, offset: u64, cause: model::record::DeadLetterReason) {
        if self.policy.dead_letter.is_none() {
            return self.acks.complete(offset);
        }
        self.acks.suspend(offset);
        self.dead_letters.push_back((offset, cause));
    }
}
