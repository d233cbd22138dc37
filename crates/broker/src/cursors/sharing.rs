//! Group cursors opened and left; records handed to members, and what becomes of them.

use std::time::Duration;

use protocol::{
    CloseCursor, ConnId, Delivery, DeliveryTag, Matched, Notice, OpenCursor, PullCursor, Reply,
    RequestError, RequestId, Settlement,
};
use storage::{LogId, Op, ReadError, ReadLimits};

use super::window::PendingAcks;
use super::{
    ConsumerMember, MEMBERS_MAX, PENDING_MAX, READ_AHEAD_BYTES, SHARED_CONSUMERS_MAX,
    SharedConsumer, after, consumer_cursor_name,
};
use crate::completion::{BrokerEvent, EventKind};
use crate::locate::find_position;
use crate::queues::{LoadResult, load_at};
use crate::read::{PartitionSource, read_error};
use crate::state::{BrokerState, table};
use crate::stats::add;
use crate::timers::TimerEvent;
use crate::turn::RequestContext;

/// Records of one cursor that are handed out in one turn.
const DISPATCH_MAX: usize = 256;
/// Bytes that are read of its log at a time, and how often in one turn.
const READ_BYTES: usize = 256 * 1024;
const READS_MAX: usize = 8;
/// When a log is read again that could not be read.
const READ_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait of one timer.
const WAIT_MAX_MS: i64 = 3_600_000;

/// What there is for a member.
enum NextRecord {
    Record(u64, std::sync::Arc<protocol::Message>),
    /// Nothing, until the log or the cursor changes.
    Nothing,
    /// There may be something: so much was looked at in vain that others come first.
    Yield,
    /// Storage cannot say now.
    Unreadable,
}

impl BrokerState {
    /// Joins a cursor, made if there is none.
    pub(crate) fn open_cursor(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        mut open: OpenCursor,
    ) {
        open.policy.max_pending =
            open.policy.max_pending.clamp(1, u32::try_from(PENDING_MAX).unwrap_or(u32::MAX));
        let rare = self.connections.rare(conn);
        if rare.cursors.contains_key(&open.number) || rare.consumers.contains_key(&open.number) {
            return cx.reject(conn, request_id, RequestError::InUse);
        }
        let mut ops = Vec::new();
        let number = match self.consumers.by_name.get(&open.name) {
            Some(number) => *number,
            None => match self.create_cursor(cx, &open, &mut ops) {
                Ok(number) => number,
                Err(error) => return cx.reject(conn, request_id, error),
            },
        };
        let consumer = self.consumers.map.get_mut(&number).expect("an id of the index");
        if consumer.members.len() >= MEMBERS_MAX {
            return cx.reject(conn, request_id, RequestError::Limit("members of a cursor"));
        }
        self.connections.rare(conn).cursors.insert(open.number, number);
        consumer.members.push(ConsumerMember { conn, number: open.number, credit: 0 });
        self.reply_when_stored(cx, conn, request_id, ops, Reply::Subscribed);
    }

    fn create_cursor(
        &mut self,
        cx: &RequestContext<'_>,
        open: &OpenCursor,
        ops: &mut Vec<Op>,
    ) -> Result<u64, RequestError> {
        if self.consumers.map.len() >= SHARED_CONSUMERS_MAX {
            return Err(RequestError::Limit("cursors"));
        }
        if let Some(error) = cx.shared.resources.storage_error() {
            return Err(error);
        }
        let source = self.partition_source(cx.shared, &open.stream, open.partition);
        let source = source.ok_or(RequestError::NotFound)?;
        let engine = &*cx.shared.engine;
        let start = find_position(engine, &source, open.start).map_err(|e| read_error(&e))?;
        let mut policy = open.policy.clone();
        let log = match source {
            PartitionSource::Log(log) | PartitionSource::Promoted { log, .. } => log,
            PartitionSource::View { log, subject, .. } => {
                policy.filter = Some(model::filter::Filter::literal(&subject));
                log
            }
        };
        let next = match start {
            Some(found) => found.offset,
            None => engine.bounds(log).map_or(0, |bounds| bounds.end),
        };
        let number = self.allocate_log(ops).0;
        let name = bytes::Bytes::copy_from_slice(&open.name);
        let consumer = SharedConsumer::new(name, log, policy, PendingAcks::at(next));
        ops.push(consumer.row(number));
        ops.push(consumer.state_op(number, None));
        self.consumers.insert(number, consumer);
        Ok(number)
    }

    /// More records for a member, or none any more.
    pub(crate) fn pull_cursor(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        pull: PullCursor,
    ) {
        let number =
            self.connections.rare_of(conn).and_then(|r| r.cursors.get(&pull.number).copied());
        let consumer = number.and_then(|number| self.consumers.map.get_mut(&number));
        let member = consumer.and_then(|consumer| {
            let own =
                |member: &&mut ConsumerMember| (member.conn, member.number) == (conn, pull.number);
            consumer.members.iter_mut().find(own)
        });
        let (Some(number), Some(member)) = (number, member) else {
            return cx.reject(conn, request_id, RequestError::NotFound);
        };
        member.credit = match pull.records {
            0 => 0,
            more => member.credit.saturating_add(more),
        };
        self.dispatch_records(cx, number);
        cx.reply(conn, request_id, Reply::Done);
    }

    /// Leaves a cursor, or removes it for all.
    pub(crate) fn close_cursor(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        close: CloseCursor,
    ) {
        let Some(number) =
            self.connections.rare_of(conn).and_then(|rare| rare.cursors.remove(&close.number))
        else {
            return cx.reject(conn, request_id, RequestError::NotFound);
        };
        self.leave_cursor(cx, number, |member| member == (conn, close.number));
        let mut ops = Vec::new();
        if close.delete {
            self.delete_cursor(cx, number, &mut ops);
        }
        self.reply_when_stored(cx, conn, request_id, ops, Reply::Done);
    }

    /// A cursor goes with all that it knows; the log stays.
    fn delete_cursor(&mut self, cx: &mut RequestContext<'_>, number: u64, ops: &mut Vec<Op>) {
        let Some(consumer) = self.consumers.remove(number) else { return };
        ops.push(Op::Remove { table: table::CURSORS, key: consumer.name.clone() });
        ops.push(Op::Cursor { name: consumer_cursor_name(number), log: consumer.log, state: None });
        if let Some(timer) = consumer.timer {
            self.timers.cancel(timer);
        }
        for member in &consumer.members {
            if let Some(rare) = self.connections.rare_of(member.conn) {
                rare.cursors.remove(&member.number);
            }
            cx.sink.notice(member.conn, Notice::ConsumerCancelled(member.number));
        }
    }

    /// The logs of a stream are dropped: so are the cursors on them.
    pub(crate) fn delete_cursors_on(
        &mut self,
        cx: &mut RequestContext<'_>,
        logs: &[u64],
        ops: &mut Vec<Op>,
    ) {
        for log in logs {
            for number in self.consumers.by_log.get(&LogId(*log)).cloned().unwrap_or_default() {
                self.delete_cursor(cx, number, ops);
            }
        }
    }

    /// A connection is gone: what it had of cursors comes back at once.
    pub(crate) fn remove_members(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        let Some(rare) = self.connections.rare_of(conn) else { return };
        let mut numbers: Vec<u64> = rare.cursors.drain().map(|(_, number)| number).collect();
        numbers.sort_unstable();
        numbers.dedup();
        for number in numbers {
            self.leave_cursor(cx, number, |(own, _)| own == conn);
        }
    }

    fn leave_cursor(
        &mut self,
        cx: &mut RequestContext<'_>,
        number: u64,
        is_leaving: impl Fn((ConnId, u32)) -> bool,
    ) {
        let clock = cx.shared.engine.clock_ms().max(1);
        let Some(consumer) = self.consumers.map.get_mut(&number) else { return };
        consumer.members.retain(|member| !is_leaving((member.conn, member.number)));
        consumer.round_robin = 0;
        for offset in consumer.acks.assigned_to(&is_leaving) {
            consumer.acks.release(offset, clock);
        }
        if consumer.members.is_empty() {
            consumer.clear_read_ahead();
        }
        self.mark_changed(cx, number);
        self.redeliver_due(cx, number);
    }

    /// What becomes of records that a connection has; whether it had them all.
    pub(crate) fn settle_records(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        tags: &[DeliveryTag],
        how: Settlement,
    ) -> bool {
        let clock = cx.shared.engine.clock_ms().max(1);
        let mut all = true;
        let mut touched: Vec<u64> = tags.iter().map(|tag| tag.source).collect();
        touched.dedup();
        for tag in tags {
            let Some(consumer) = self.consumers.map.get_mut(&tag.source) else { continue };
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
                    consumer.acks.release(tag.offset, after(clock, ms));
                }
                Settlement::RequeueUndelivered | Settlement::Unsubscribed => {
                    consumer.acks.uncount_delivery(tag.offset);
                    consumer.acks.release(tag.offset, clock);
                }
                Settlement::Extend(ms) => consumer.acks.extend(tag.offset, after(clock, ms)),
            }
        }
        for number in touched {
            self.mark_changed(cx, number);
            self.redeliver_due(cx, number);
        }
        all
    }

    /// Records come back whose time has come, and are handed out.
    pub(crate) fn redeliver_due(&mut self, cx: &mut RequestContext<'_>, number: u64) {
        let clock = cx.shared.engine.clock_ms();
        let Some(consumer) = self.consumers.map.get_mut(&number) else { return };
        if consumer.timer.is_some_and(|(at, _)| at <= cx.now.instant) {
            consumer.timer = None;
        }
        let mut any = false;
        while let Some(offset) = consumer.acks.take_due(clock) {
            any = true;
            let limit = consumer.policy.max_deliveries;
            if limit.is_some_and(|limit| consumer.acks.deliveries(offset) >= limit) {
                consumer.dead_letter(offset, model::record::DeadLetterReason::DeliveryLimit);
                add(&cx.shared.counters.queue_delivery_limited, 1);
            } else {
                consumer.acks.mark_redeliverable(offset);
            }
        }
        if any {
            self.mark_changed(cx, number);
        }
        self.schedule_dead_letter(cx, number);
        self.dispatch_records(cx, number);
    }

    /// A log has new records.
    pub(crate) fn on_log_grown(&mut self, cx: &mut RequestContext<'_>, log: LogId) {
        let Some(numbers) = self.consumers.by_log.get(&log) else { return };
        for number in numbers.clone() {
            self.dispatch_records(cx, number);
        }
    }

    /// A connection takes deliveries again.
    pub(crate) fn resume_members(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        let Some(rare) = self.connections.rare_of(conn) else { return };
        for number in rare.cursors.values().copied().collect::<Vec<_>>() {
            self.dispatch_records(cx, number);
        }
    }

    /// Hands records to members that have credit, in order.
    pub(crate) fn dispatch_records(&mut self, cx: &mut RequestContext<'_>, number: u64) {
        for _ in 0..DISPATCH_MAX {
            let Some(consumer) = self.consumers.map.get_mut(&number) else { return };
            let Some(at) = consumer.next_member(&self.connections) else {
                return self.arm_cursor_timer(cx, number);
            };
            let ConsumerMember { conn, number: own, .. } = consumer.members[at];
            if conn.worker != cx.worker {
                // Two ways to one connection would overtake each other.
                cx.shared.events.post(conn.worker, BrokerEvent(EventKind::DispatchRecords(number)));
                return self.arm_cursor_timer(cx, number);
            }
            let (offset, message) = match consumer.next_record(cx) {
                NextRecord::Record(offset, message) => (offset, message),
                NextRecord::Nothing => return self.arm_cursor_timer(cx, number),
                NextRecord::Yield => break,
                NextRecord::Unreadable => {
                    self.timer(
                        cx,
                        cx.now.instant + READ_RETRY_INTERVAL,
                        TimerEvent::Consumer(number),
                    );
                    return self.arm_cursor_timer(cx, number);
                }
            };
            let until = consumer.deadline(cx.shared.engine.clock_ms());
            let before = consumer.acks.assign(offset, (conn, own), until);
            consumer.members[at].credit -= 1;
            consumer.round_robin = at + 1;
            cx.sink.deliver(
                conn,
                Delivery {
                    message,
                    matched: Matched::One(own),
                    tag: Some(DeliveryTag { source: number, offset: offset }),
                    redelivered: before > 0,
                    deliveries: Some(before),
                    retained: false,
                    settled: false,
                },
            );
            add(&cx.shared.counters.deliveries, 1);
            self.mark_changed(cx, number);
        }
        cx.shared.events.post(cx.worker, BrokerEvent(EventKind::DispatchRecords(number)));
        self.arm_cursor_timer(cx, number);
    }

    /// Nothing more is handed out in this turn: sets the timer for what comes back first.
    fn arm_cursor_timer(&mut self, cx: &RequestContext<'_>, number: u64) {
        let Some(consumer) = self.consumers.map.get_mut(&number) else { return };
        if consumer.read_ahead_bytes > READ_AHEAD_BYTES {
            consumer.clear_read_ahead();
        }
        let Some(due) = consumer.acks.next_due() else { return };
        let wait = due.saturating_sub(cx.shared.engine.clock_ms()).clamp(0, WAIT_MAX_MS);
        let at = cx.now.instant + Duration::from_millis(wait.unsigned_abs());
        let armed = consumer.timer;
        if armed.is_some_and(|(armed, _)| armed <= at) {
            return;
        }
        if let Some(armed) = armed {
            self.timers.cancel(armed);
        }
        let timer = self.timer(cx, at, TimerEvent::Consumer(number));
        if let Some(consumer) = self.consumers.map.get_mut(&number) {
            consumer.timer = Some(timer);
        }
    }

    /// After a start, what was in the hands of members comes back.
    pub(crate) fn arm_cursor_timers(&mut self, cx: &RequestContext<'_>) {
        for number in self.consumers.map.keys().copied().collect::<Vec<_>>() {
            self.arm_cursor_timer(cx, number);
        }
    }

    /// Cursors do not wait for what went out of sight.
    pub(crate) fn trim_cursors(&mut self, cx: &RequestContext<'_>) {
        for (number, consumer) in &mut self.consumers.map {
            let first = cx.shared.engine.bounds(consumer.log).map_or(0, |bounds| bounds.first);
            if consumer.acks.trim(first) || consumer.persisted_next != consumer.acks.next() {
                self.consumers.dirty.insert(*number);
            }
        }
    }

    /// The state of a cursor is to be written soon.
    pub(super) fn mark_changed(&mut self, cx: &RequestContext<'_>, number: u64) {
        if self.consumers.contains(number) {
            self.consumers.dirty.insert(number);
            self.flush_soon(cx);
        }
    }
}

impl SharedConsumer {
    /// The next record: one that came back, else a new one.
    fn next_record(&mut self, cx: &RequestContext<'_>) -> NextRecord {
        while let Some(offset) = self.acks.next_redeliverable() {
            match load_at(cx, self.log, offset, false) {
                LoadResult::Found(message, _) => return NextRecord::Record(offset, message),
                LoadResult::Missing => self.acks.complete(offset),
                LoadResult::Unreadable => return NextRecord::Unreadable,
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
            // Whatever else was read is not wanted.
            self.acks.skip(self.read_to);
            match self.fill_read_ahead(cx) {
                Ok(true) => {}
                Ok(false) => return NextRecord::Nothing,
                Err(()) => return NextRecord::Unreadable,
            }
        }
        NextRecord::Yield
    }

    /// Reads on in the log; whether there was something.
    fn fill_read_ahead(&mut self, cx: &RequestContext<'_>) -> Result<bool, ()> {
        let from = self.acks.next();
        let limits = ReadLimits { max_bytes: READ_BYTES, include_pinned: false };
        let batches = match cx.shared.engine.read(self.log, from, limits) {
            Ok(batches) => batches,
            Err(ReadError::OutOfRange { first, .. }) if first > from => {
                self.acks.trim(first);
                self.read_to = first;
                return Ok(true);
            }
            Err(ReadError::OutOfRange { .. } | ReadError::NoLog) => return Ok(false),
            Err(ReadError::Unreadable(_)) => return Err(()),
        };
        for batch in &batches {
            for (offset, message) in crate::message::messages_of_batch(batch, from) {
                let wanted = match (&self.policy.filter, message.subject()) {
                    (None, _) => true,
                    (Some(filter), Some(subject)) => filter.matches(subject),
                    (Some(_), None) => false,
                };
                if wanted && !message.record.is_expired(cx.now.unix_ms) {
                    self.read_ahead_bytes += message.record.size();
                    self.read_ahead.push_back((offset, message));
                }
            }
            self.read_to = self.read_to.max(batch.last + 1);
        }
        Ok(!batches.is_empty())
    }

    /// A record is not handed out any more: it is buried, or done with where that leads nowhere.
    fn dead_letter(&mut self, offset: u64, cause: model::record::DeadLetterReason) {
        if self.policy.dead_letter.is_none() {
            return self.acks.complete(offset);
        }
        self.acks.suspend(offset);
        self.dead_letters.push_back((offset, cause));
    }
}
