//! Step 2 of the publish path: builds and submits the write for a message.
//!
//! The record, its queue references, the retained message and the publisher's session state are one
//! atomic write. For a dead letter, the same write settles the original.

use std::sync::atomic::Ordering;

use broker_api::{AckLevel, ConnId, Message, RequestError, StreamViolation, StreamWrite};
use bytes::Bytes;
use model::record::{Address, Exchange};
use model::subject::Subject;
use security::{Action, ResourceKind};
use storage::{LogId, Op, WriteMode};

use super::atomic::can_append_directly;
use super::builder::WriteBuilder;
use super::conditional::needs_options;
use super::order::publisher_of;
use super::reply::{reject_publish, reply_to_publisher};
use super::route::{RoutedPublish, shared_route};
use crate::auth::permissions::{describe_permission, is_reserved, resource_of};
use crate::broker::handle::BrokerHandle;
use crate::broker::handlers::queue::client_hash;
use crate::context::ids::SessionId;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::tables::{session_key, table};
use crate::context::write_scope::CrossScopeWrite;
use crate::publish::pending::{PendingPublish, PublishOptions};
use crate::publish::reorder::Publisher;
use crate::queues::dispatch::QueueTargets;
use crate::request_context::RequestContext;
use crate::retained::row::retained_op;
use crate::routing::router::Route;
use crate::routing::target::{LOG_DEFAULT_MODE, TargetStream, connection_hash};
use crate::scheduler::DueSource;
use crate::streams::gate::can_access_stream;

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
        // Dead letters need no free disk space or memory, because they replace a stored message.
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
            rejected: targets.rejected,
            report_queue_drops: options.report_queue_drops,
            ..PendingPublish::unstored(message, route, Vec::new())
        };
        self.broker.lock().delivery_handler().fill_queues(cx, &mut pending);
        reply_to_publisher(cx, &pending, pending.request_id());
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
        mut routed: RoutedPublish,
        options: PublishOptions,
    ) {
        self.submit_batch(cx.sink);
        let Ok(retained) = self.retained_subject(cx, &routed, &options) else {
            return reject_publish(cx, routed.reply_to, RequestError::Limit("retained messages"));
        };
        let (reply_to, will_client) = (routed.reply_to, options.will_client);
        let (conn, persistent) = (reply_to.map(|to| to.conn), routed.is_persistent());
        let QueueTargets { must_wait, must_store, .. } = routed.targets;
        let shared = shared_route(&routed.route, &routed.chained_routes);
        let scheduled = options.scheduled();
        let hash = will_client.map(|client| client.hash).or_else(|| scheduled?.publisher);
        let publisher = || hash.or_else(|| Some(self.publisher_hash(conn?)));
        let (log, mode) = target_log(cx, &routed.message, shared, publisher);
        let log = log.map(|log| chosen_log(shared, &options).unwrap_or(log));
        // The scheduler waits for the write, so it must not be a lazy one.
        let mode = if scheduled.is_some() { WriteMode::Durable } else { mode };
        let due_message = options.due.is_some().then(|| routed.message.clone());
        let captured = shared.stream.is_some() && log.is_some();
        let kind = match routed.dead_letter {
            Some(_) => CrossScopeWrite::DeadLetter,
            None => CrossScopeWrite::Publish,
        };
        let mut write = WriteBuilder::new(Some(kind), mode);
        let dead_letter = routed.dead_letter.take();
        let mut pending = match self.plan_message(cx, &mut write, routed, log, &options) {
            Ok(pending) => pending,
            Err(rejection) => {
                if let Some(message) = due_message {
                    return self.reject_due(cx, &message, options, &rejection);
                }
                if let Some(dead) = dead_letter {
                    let state = &mut *self.broker.lock();
                    state.queues.on_dead_letter_unrouted(cx, &mut state.timers, *dead);
                }
                return reject_publish(cx, reply_to, rejection);
            }
        };
        pending.dead_letter = dead_letter;
        pending.options = retry_options(&options);
        pending.principal = options.principal;
        let (ops, conditions) = (&mut write.ops, options.extras.stream_write.as_deref());
        ops.extend(replaced_op(log.filter(|_| captured && conn.is_none()), conditions));
        if let Some((exchange, subject)) = &retained {
            let authorizer = &cx.shared.authorizer;
            let principal = pending.principal.take().or_else(|| authorizer.principal(conn?));
            ops.push(retained_op(authorizer, exchange, subject, &pending.message, &principal));
            pending.principal = principal;
        }
        if let Some((key, value)) = &options.extras.session_state {
            // The session was detached while the publish was blocked. The client sends it again.
            let Some(session) = self.session_of(conn) else {
                return reject_publish(cx, reply_to, RequestError::NotFound);
            };
            ops.push(session_state_op(session, key, value.clone()));
        }
        if let Some(dead) = pending.dead_letter.as_ref().filter(|_| !ops.is_empty()) {
            ops.extend(dead.settle_op());
        }
        ops.extend(options.due.as_ref().map(DueSource::remove_op));
        let log = Some(pending.log).filter(|log| *log != LogId(0));
        let (retained_order, worker, delivered) =
            begin_delivery(cx, log, retained.as_ref(), persistent || captured);
        (pending.retained_order, pending.delivered) = (retained_order, delivered);
        if !delivered {
            prevent_overtaking(ops);
        }
        let is_queued = pending.durable.len() + pending.transient.len() > 0;
        let needs_ordering = must_wait || (is_queued && !delivered && !ops.is_empty());
        let source = pending.dead_letter.as_ref().map(|dead| Publisher::Queue(dead.queue));
        let source = source.or(conn.map(Publisher::Client)).filter(|_| needs_ordering);
        pending.reorder_slot = source.map(|source| self.broker.lock().reorder.reserve(source));
        // A write for which other messages wait must not be a lazy one.
        if !persistent && !captured && (pending.reorder_slot.is_some() || !delivered) {
            write.mode = WriteMode::Durable;
        }
        let session = self.session_of(conn.filter(|_| pending.route.may_reach_sessions()));
        pending.session = session.or(will_client.map(|client| client.session));
        let waits = options.ack_level == AckLevel::Stored || pending.reports_position || must_store;
        self.submit_publish(cx, pending, write, worker, waits);
    }

    /// Submits the write of a publish, if it needs one. A message that need not wait for the commit
    /// is delivered first. With `reply_waits`, the publisher is answered only after the commit.
    fn submit_publish(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut pending: Box<PendingPublish>,
        mut write: WriteBuilder,
        worker: u16,
        reply_waits: bool,
    ) {
        let has_write = !write.ops.is_empty();
        if pending.delivered && pending.reorder_slot.is_some() && has_write {
            // The message enters its queues after it is stored and all earlier ones have entered.
            drop(self.deliver_or_hold(cx, &pending));
        } else if pending.delivered || !has_write {
            let mut state = self.deliver_or_hold(cx, &pending);
            let Some(delivered) = state.delivery_handler().enqueue(cx, pending) else { return };
            pending = delivered;
        }
        if !reply_waits || !has_write {
            let request_id = pending.reply_to.as_mut().and_then(|to| to.request_id.take());
            reply_to_publisher(cx, &pending, request_id);
        }
        if !has_write {
            return self.finish_dead_letter(cx, &mut pending);
        }
        self.on_dead_letter_submitted(&pending);
        let publisher = publisher_of(cx, &pending.message);
        write.push_publish(pending);
        self.submit_in_order(cx, publisher, write, worker);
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
        conn.and_then(|conn| self.broker.lock().connections.session_of(conn))
    }

    /// Returns a hash that identifies a publisher. For a client with a session it is stable across
    /// reconnects.
    pub(crate) fn publisher_hash(&self, conn: ConnId) -> u64 {
        self.broker
            .inspect(|state| client_hash(&state.connections, &state.sessions, conn))
            .unwrap_or_else(|| connection_hash(conn))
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
        && options.extras.session_state.is_none()
        && options.due.is_none()
}

/// Returns the log of the partition that the producer of a delayed message has chosen.
fn chosen_log(route: &Route, options: &PublishOptions) -> Option<LogId> {
    let partition = options.scheduled()?.partition?;
    let stream = route.stream.as_ref().filter(|stream| stream.single_subject)?;
    stream.logs.get(partition as usize).copied()
}

/// Returns a copy of the options if the publish can be retried after a failed write.
fn retry_options(options: &PublishOptions) -> Option<PublishOptions> {
    let is_conditional = options.extras.stream_write.as_deref().is_some_and(needs_options);
    (options.block_when_full || options.due.is_some() || is_conditional).then(|| options.clone())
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
        true => {
            !route.shared
                && matches!(resource_of(address), Some((ResourceKind::Subject, _)))
                && !is_reserved(ResourceKind::Subject, subject.as_bytes())
        }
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
    if message.record.is_persistent() {
        return (Some(default), LOG_DEFAULT_MODE);
    }
    let leased = route
        .capture_lease
        .as_ref()
        .is_some_and(|lease| lease.load(Ordering::Relaxed) > cx.now.unix_ms);
    (leased.then_some(default), WriteMode::Async)
}

/// Returns the deletion of the record that a message of the server replaces.
fn replaced_op(log: Option<LogId>, write: Option<&StreamWrite>) -> Option<Op> {
    Some(Op::Delete { log: log?, ranges: storage::ranges::of(vec![write?.replaces?]) })
}
