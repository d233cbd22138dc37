//! Step 2 of the publish path: builds and submits the write for a message.
//!
//! The record, its queue references, the retained message and the publisher's session state are one
//! atomic write. For a dead letter, the same write settles the original.

use std::sync::atomic::Ordering;

use broker_api::{
    AckLevel, ConnId, Message, RequestError, RequestId, Rollup, StreamViolation, StreamWrite,
};
use bytes::Bytes;
use model::record::{Address, DeliveryGuarantee, Exchange, Record};
use model::subject::Subject;
use security::{Action, ResourceKind};
use storage::{Append, Body, Committed, LogId, Op, RefTarget, StoredRecord, WriteMode};

use super::atomic::can_append_directly;
use super::conditional::needs_options;
use super::reply::{reject_publish, reply_to_publisher};
use super::route::{RoutedPublish, shared_route};
use crate::auth::permissions::{describe_permission, resource_of};
use crate::broker::handle::BrokerHandle;
use crate::context::ids::SessionId;
use crate::context::message::stored_record;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::tables::{session_key, table};
use crate::publish::pending::{PendingPublish, PublishOptions};
use crate::queues::dispatch::QueueTarget;
use crate::request_context::RequestContext;
use crate::retained::row::retained_op;
use crate::routing::router::Route;
use crate::routing::target::{LOG_DEFAULT_MODE, TargetStream, connection_hash, hash};
use crate::streams::registry::can_access_stream;
use crate::streams::write_rules::WriteRules;
use crate::will::remove_will_op;

/// The limits on retained messages are reached.
struct RetainedStoreFull;

impl BrokerHandle {
    /// Submits the write that a message needs, and delivers the message now or on commit.
    pub(crate) fn persist(
        &mut self,
        cx: &mut RequestContext<'_>,
        routed: RoutedPublish,
        options: PublishOptions,
    ) {
        // Dead letters skip admission control, because they replace a message that is already
        // stored.
        if routed.dead_letter.is_none()
            && let Some(rejection) = self.capacity_error(cx, &routed, &options)
        {
            return self.handle_no_capacity(cx, routed, options, rejection);
        }
        if routed.targets.has_streams && can_append_directly(&routed, &options) {
            return self.persist_with_copies(cx, routed, options);
        }
        if is_only_in_memory(&routed, &options) {
            return self.enqueue_unstored(cx, routed, &options);
        }
        match self.batch_target(cx, &routed, &options) {
            Some((reply_to, log)) => self.add_to_batch(cx, reply_to, log, routed, &options),
            None => self.persist_alone(cx, routed, options),
        }
    }

    /// Puts a message that [`is_only_in_memory`] into its queues, and replies.
    fn enqueue_unstored(
        &mut self,
        cx: &mut RequestContext<'_>,
        RoutedPublish { reply_to, message, route, targets, .. }: RoutedPublish,
        options: &PublishOptions,
    ) {
        // A full queue can dead-letter a message, and that write must follow the collected ones.
        self.submit_batch(cx.sink);
        if let Some(ReplyTo { conn, .. }) = reply_to {
            cx.sink.count_routed(conn, 0, usize::from(!targets.accepted.is_empty()));
        }
        let mut pending = PendingPublish {
            reply_to,
            transient: targets.accepted,
            dead_lettered: targets.dead_lettered,
            rejected: targets.rejected,
            report_queue_drops: options.report_queue_drops,
            ..PendingPublish::unstored(message, route, Vec::new())
        };
        self.broker.lock().fill_queues(cx, &mut pending);
        reply_to_publisher(cx, &pending, pending.request_id());
    }

    /// Returns the rules of an append. A rollup of the whole stream needs permission to purge it.
    pub(super) fn write_rules(
        &self,
        cx: &mut RequestContext<'_>,
        publisher: Option<ConnId>,
        stream: Option<&TargetStream>,
        log: Option<LogId>,
        write: Option<&StreamWrite>,
    ) -> Result<WriteRules, StreamViolation> {
        let rules = WriteRules::new(stream, log, write)?;
        if write.is_some_and(|write| matches!(write.rollup, Some(Rollup::All)))
            && let (Some(conn), Some(stream)) = (publisher, stream)
        {
            self.check_purge(cx, conn, stream)?;
        }
        Ok(rules)
    }

    /// Checks that a publisher can replace all records of a stream.
    pub(super) fn check_purge(
        &self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        stream: &TargetStream,
    ) -> Result<(), StreamViolation> {
        // A publish that is submitted again has no permissions in its context.
        let (permissions, name) = (cx.shared.authorizer.permissions(conn), &stream.name[..]);
        if !can_access_stream(&self.broker.lock().catalog, &permissions, Action::Purge, name) {
            cx.deny(conn, describe_permission((Action::Purge, ResourceKind::Stream, name)));
            return Err(StreamViolation::RollupDenied);
        }
        Ok(())
    }

    /// Gives a message a write of its own.
    fn persist_alone(
        &mut self,
        cx: &mut RequestContext<'_>,
        routed: RoutedPublish,
        options: PublishOptions,
    ) {
        self.submit_batch(cx.sink);
        let Ok(retained) = self.retained_subject(cx, &routed, &options) else {
            return reject_publish(cx, routed.reply_to, RequestError::Limit("retained messages"));
        };
        let retry_options = retry_options(&options);
        let PublishOptions { ack_level, will_of, will_client, mut principal, .. } = options;
        let (persistent, has_state) = (routed.is_persistent(), options.session_state.is_some());
        let RoutedPublish { mut reply_to, message, route, targets, chained_routes, dead_letter } =
            routed;
        let conn = reply_to.map(|to| to.conn);
        let shared = shared_route(&route, &chained_routes);
        let publisher =
            || will_client.map(|client| client.hash).or_else(|| Some(self.publisher_hash(conn?)));
        let (log, mut mode) = target_log(cx, &message, shared, publisher);
        let captured = shared.stream.is_some() && log.is_some();
        let (stream, write) = (shared.stream.as_deref(), options.stream_write.as_deref());
        let rules = match self.write_rules(cx, conn, stream, log, write) {
            Ok(rules) => rules,
            Err(violation) => return reject_publish(cx, reply_to, RequestError::Stream(violation)),
        };
        let reports_position = captured && ack_level == AckLevel::Captured;
        let is_stored = captured || message.record.guarantee > DeliveryGuarantee::AtMostOnce;
        let (durable, transient) = split_targets(targets.accepted, is_stored);
        let (has_durable, is_queued) = (!durable.is_empty(), durable.len() + transient.len() > 0);
        if let Some(conn) = conn {
            cx.sink.count_routed(conn, usize::from(log.is_some()), usize::from(is_queued));
        }
        let transformed = stream.and_then(|stream| stream.transformed(&message.address));
        let needs_copy = (persistent && is_volatile(cx, shared)) || transformed.is_some();
        let spool = log.filter(|_| needs_copy && has_durable).map(|_| spool_log(cx, &message));
        let log = log.or_else(|| has_durable.then(|| spool_log(cx, &message)));
        // A dead letter or a delayed message replaces one that is already stored.
        if (conn.is_some() || will_client.is_some())
            && let Err(rejection) = self.admit_stored(cx, &message, log, has_state)
        {
            will_of.into_iter().for_each(|row| self.remove_will(cx, row));
            return reject_publish(cx, reply_to, rejection);
        }
        let is_answered = reports_position && route.answers_requests();
        let (address, record) = (&message.address, stored_record(&message.record, is_answered));
        let mut ops = append_ops(log, spool, address, transformed.as_ref(), &record, &durable);
        rules.apply(&mut ops, address);
        ops.extend(replaced_op(log.filter(|_| captured && conn.is_none()), write));
        if let Some((exchange, subject)) = &retained {
            principal = principal.or_else(|| cx.shared.authorizer.principal(conn?));
            ops.push(retained_op(&cx.shared.authorizer, exchange, subject, &message, &principal));
        }
        if let Some((key, value)) = options.session_state {
            // The session was detached while the publish was blocked. The client sends it again.
            let Some(session) = self.session_of(conn) else {
                return reject_publish(cx, reply_to, RequestError::NotFound);
            };
            ops.push(session_state_op(session, &key, value));
        }
        if !ops.is_empty() {
            ops.extend(dead_letter.as_deref().and_then(|dead| dead.settle_op()));
        }
        ops.extend(will_of.map(remove_will_op));
        let (retained_order, worker, delivered) =
            begin_delivery(cx, log, retained.as_ref(), persistent || captured);
        if !delivered {
            prevent_overtaking(&mut ops);
        }
        let needs_ordering = targets.must_wait || (is_queued && !delivered && !ops.is_empty());
        let slot =
            conn.filter(|_| needs_ordering).map(|conn| self.broker.lock().reorder.reserve(conn));
        // A write for which other messages wait must not be a lazy one.
        let is_awaited = !persistent && !captured && (slot.is_some() || !delivered);
        if is_awaited || (persistent && has_durable) {
            mode = WriteMode::Durable;
        }
        let is_held = needs_ordering && ops.is_empty();
        let waits = ack_level == AckLevel::Stored || reports_position || targets.must_store;
        let early =
            reply_to.as_mut().filter(|_| !waits && !is_held).and_then(|to| to.request_id.take());
        let session = self.session_of(conn.filter(|_| route.may_reach_sessions()));
        let pending = Box::new(PendingPublish {
            reply_to,
            session: session.or(will_client.map(|client| client.session)),
            message,
            route,
            chained_routes,
            durable,
            transient,
            dead_lettered: targets.dead_lettered,
            rejected: targets.rejected,
            report_queue_drops: options.report_queue_drops,
            dead_letter,
            log: log.unwrap_or(LogId(0)),
            spool,
            retained_order,
            principal,
            reorder_slot: slot,
            ticket: None,
            delivered,
            reports_position,
            republished: options.republished,
            options: retry_options,
            atomic: None,
            result: Ok(Committed::default()),
        });
        self.submit_publish(cx, pending, ops, mode, worker, needs_ordering, early);
    }

    /// Submits the write of a publish, if it needs one. A message that need not wait for the commit
    /// is delivered first. `early` is the request to answer without waiting for the commit.
    fn submit_publish(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut pending: Box<PendingPublish>,
        ops: Vec<Op>,
        mode: WriteMode,
        worker: u16,
        needs_ordering: bool,
        early: Option<RequestId>,
    ) {
        if pending.delivered && needs_ordering && !ops.is_empty() {
            // The message enters its queues after it is stored and all earlier ones have entered.
            drop(self.deliver_or_hold(cx, &pending));
        } else if pending.delivered || ops.is_empty() {
            let mut state = self.deliver_or_hold(cx, &pending);
            let Some(delivered) = state.enqueue(cx, pending) else { return };
            pending = delivered;
        }
        reply_to_publisher(cx, &pending, early);
        if ops.is_empty() {
            reply_to_publisher(cx, &pending, pending.request_id());
            return self.on_dead_letter_unstored(cx, &mut pending);
        }
        add(&cx.shared.counters.stored, usize::from(pending.log != LogId(0)));
        self.on_dead_letter_submitted(&pending);
        self.submit_in_order(cx, pending, ops, mode, worker);
    }

    /// Returns the exchange and subject under which a message is retained, if it is. At the
    /// retained limits the publish is rejected, or is delivered without being retained if the
    /// publisher cannot be told.
    fn retained_subject(
        &self,
        cx: &RequestContext<'_>,
        routed: &RoutedPublish,
        options: &PublishOptions,
    ) -> Result<Option<(Exchange, Subject)>, RetainedStoreFull> {
        let record = &routed.message.record;
        let Address::Subject(exchange, subject) = &routed.message.address else { return Ok(None) };
        if !record.retain {
            return Ok(None);
        }
        if cx.shared.retained.has_capacity(exchange, subject, record) {
            return Ok(Some((exchange.clone(), subject.clone())));
        }
        add(&cx.shared.counters.retained_messages_rejected, 1);
        let can_reject =
            routed.reply_to.is_some_and(|to| to.request_id.is_some()) && !options.block_when_full;
        if can_reject { Err(RetainedStoreFull) } else { Ok(None) }
    }

    /// Returns the session of a publisher.
    pub(super) fn session_of(&self, conn: Option<ConnId>) -> Option<SessionId> {
        conn.and_then(|conn| self.broker.lock().session_of(conn))
    }

    /// Returns a hash that identifies a publisher. For a client with a session it is stable across
    /// reconnects.
    pub(crate) fn publisher_hash(&self, conn: ConnId) -> u64 {
        self.broker.lock().client_hash(conn).unwrap_or_else(|| connection_hash(conn))
    }
}

/// Returns `true` if a client's message needs no write, and can enter its queues at once.
fn is_only_in_memory(routed: &RoutedPublish, options: &PublishOptions) -> bool {
    !routed.is_persistent()
        && routed.is_only_for_queues()
        && routed.reply_to.is_some()
        && routed.dead_letter.is_none()
        && !routed.targets.must_wait
        && !routed.message.record.retain
        && options.session_state.is_none()
        && options.will_of.is_none()
}

/// Returns a copy of the options if the publish can be retried after a failed write.
fn retry_options(options: &PublishOptions) -> Option<PublishOptions> {
    let is_conditional = options.stream_write.as_deref().is_some_and(needs_options);
    (options.block_when_full || options.will_of.is_some() || is_conditional)
        .then(|| options.clone())
}

fn session_state_op(session: SessionId, key: &[u8], value: Bytes) -> Op {
    Op::Put { table: table::SESSION_STATE, key: session_key(session, key), value }
}

/// Returns the order of a message among the retained ones, the worker that handles its commit, and
/// `true` if it is delivered before that.
///
/// A non-persistent message is delivered without waiting for the disk, with two exceptions. If a
/// stream captures it (`must_wait`), its offset must not be visible before the commit. A retained
/// message must not overtake an earlier one with the same subject.
fn begin_delivery(
    cx: &RequestContext<'_>,
    log: Option<LogId>,
    retained: Option<&(Exchange, Subject)>,
    must_wait: bool,
) -> (u64, u16, bool) {
    let worker = log.map_or_else(|| cx.shared.default_worker(), |log| cx.shared.worker_of(log));
    let delivering = must_wait.then_some(worker);
    let (retained_order, delivering) = match retained {
        Some((exchange, subject)) => cx.shared.retained.begin_write(exchange, subject, delivering),
        None => (0, delivering),
    };
    (retained_order, delivering.filter(|_| log.is_none()).unwrap_or(worker), delivering.is_none())
}

/// Keeps a write that only clears a retained message behind the queued writes. The engine lets a
/// write overtake them if it only frees space, so the row is written before it is removed.
fn prevent_overtaking(ops: &mut Vec<Op>) {
    if let Some(Op::Remove { table, key }) = ops.first() {
        let put = Op::Put { table, key: key.clone(), value: Bytes::new() };
        ops.insert(0, put);
    }
}

/// Returns `true` if a stream can store the messages of an address with this route.
pub(crate) fn can_be_stored(address: &Address, route: &Route) -> bool {
    let Address::Subject(_, subject) = address else { return false };
    match subject.is_private() {
        // A protocol-private subject is stored only on its protocol's own exchange.
        true => !route.shared && matches!(resource_of(address), Some((ResourceKind::Subject, _))),
        false => route.shared && !subject.is_inbox() && !subject.is_none(),
    }
}

/// Returns the log of a captured message. A kernel that has partitions of the stream divides its
/// publishers among those, because a publisher's hash is not the same on every shard.
pub(crate) fn partition_of(
    cx: &RequestContext<'_>,
    target: &TargetStream,
    subject: &Subject,
    key: Option<&Bytes>,
    publisher: impl FnOnce() -> Option<u64>,
) -> LogId {
    let publisher = target.partitions_by_publisher(key).then(publisher).flatten();
    let log = target.log(subject, key, publisher);
    let shards = &cx.shared.shards;
    let Some(hash) = publisher.filter(|_| !shards.is_local(log)) else { return log };
    let mut local = target.logs.iter().filter(|log| shards.is_local(**log));
    let index = hash.checked_rem(local.clone().count() as u64).and_then(|at| at.try_into().ok());
    index.and_then(|index| local.nth(index)).copied().unwrap_or(log)
}

/// Returns the log that stores a message, if any, and the durability of the write.
pub(crate) fn target_log(
    cx: &RequestContext<'_>,
    message: &Message,
    route: &Route,
    publisher: impl FnOnce() -> Option<u64>,
) -> (Option<LogId>, WriteMode) {
    let Address::Subject(_, subject) = &message.address else { return (None, WriteMode::Durable) };
    if !can_be_stored(&message.address, route) {
        return (None, WriteMode::Durable);
    }
    let key = message.record.key.as_ref();
    if let Some(target) = &route.stream {
        return (Some(partition_of(cx, target, subject, key, publisher)), LOG_DEFAULT_MODE);
    }
    let default = cx.shared.default_stream.log(subject, None, None);
    if message.record.guarantee > DeliveryGuarantee::AtMostOnce {
        return (Some(default), LOG_DEFAULT_MODE);
    }
    let leased = route
        .capture_lease
        .as_ref()
        .is_some_and(|lease| lease.load(Ordering::Relaxed) > cx.now.unix_ms);
    (leased.then_some(default), WriteMode::Async)
}

/// Returns the spool log for a message that only queues reference.
pub(crate) fn spool_log(cx: &RequestContext<'_>, message: &Message) -> LogId {
    let spools = &cx.shared.spools;
    let seed = match &message.address {
        Address::Subject(_, subject) => hash(subject.as_bytes()),
        Address::Queue(name) => hash(name),
    };
    #[expect(clippy::cast_possible_truncation, reason = "the remainder is below the count")]
    spools[(seed % spools.len() as u64) as usize]
}

/// Returns `true` if the target stream of a route loses its records at a restart.
pub(super) fn is_volatile(cx: &RequestContext<'_>, route: &Route) -> bool {
    route.stream.as_ref().unwrap_or(&cx.shared.default_stream).is_volatile
}

/// Returns the appends of a message, which its stream stores under the `transformed` address if
/// there is one. With a `spool`, the queues reference a second copy in it.
pub(super) fn append_ops(
    log: Option<LogId>,
    spool: Option<LogId>,
    address: &Address,
    transformed: Option<&Address>,
    record: &Record,
    queues: &[QueueTarget],
) -> Vec<Op> {
    let stored = transformed.unwrap_or(address);
    match (log, spool) {
        (None, _) => Vec::new(),
        (Some(log), None) => vec![append_op(log, stored, record, queues)],
        (Some(log), Some(spool)) => {
            vec![append_op(log, stored, record, &[]), append_op(spool, address, record, queues)]
        }
    }
}

/// Returns the deletion of the record that a message of the server replaces.
fn replaced_op(log: Option<LogId>, write: Option<&StreamWrite>) -> Option<Op> {
    Some(Op::Delete { log: log?, ranges: storage::ranges::of(vec![write?.replaces?]) })
}

pub(super) fn append_op(log: LogId, to: &Address, record: &Record, queues: &[QueueTarget]) -> Op {
    let subject = match to {
        Address::Subject(_, subject) => subject.clone(),
        Address::Queue(_) => Subject::default(),
    };
    Op::Append(Append {
        log,
        body: Body::Record(StoredRecord {
            subject,
            timestamp_ms: record.timestamp_ms,
            tail: storage::record::encode(to, record),
        }),
        targets: queues
            .iter()
            .map(|target| RefTarget {
                record: 0,
                queue: target.queue.log(),
                priority: target.priority,
            })
            .collect(),
        dedup_id: None,
        rules: None,
    })
}

/// Splits queues into those that get a stored reference and those that keep the message in memory.
pub(super) fn split_targets(
    mut targets: Vec<QueueTarget>,
    is_stored: bool,
) -> (Vec<QueueTarget>, Vec<QueueTarget>) {
    let transient = targets.extract_if(.., |target| !is_stored_in(target, is_stored)).collect();
    (targets, transient)
}

/// Returns `true` if a queue gets a stored reference to a message.
pub(super) fn is_stored_in(target: &QueueTarget, is_stored: bool) -> bool {
    target.store_all || (is_stored && target.queue.is_durable())
}
