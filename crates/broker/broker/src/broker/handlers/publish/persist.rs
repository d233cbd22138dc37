//! Step 2 of the publish path: builds and submits the write for a message.
//!
//! The record, its queue references, the retained message and the publisher's session state are one
//! atomic write. For a dead letter, the same write settles the original.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::{AckLevel, ConnId, Message, RequestError, StreamViolation, StreamWrite};
use bytes::Bytes;
use model::record::{Address, Exchange};
use model::subject::Subject;
use security::{Action, ResourceKind};
use storage::{LogId, Op, WriteMode};

use super::builder::WriteBuilder;
use super::order::publisher_of;
use super::reply::{reject_publish, reply_to_publisher};
use super::route::RoutedPublish;
use crate::auth::permissions::{describe_permission, is_reserved, resource_of};
use crate::auth::principal::Principal;
use crate::broker::handle::BrokerHandle;
use crate::broker::handlers::queue::client_hash;
use crate::context::ids::SessionId;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::tables::{session_key, table};
use crate::context::write_scope::CrossScopeWrite;
use crate::publish::batch::{PendingBatch, Visibility};
use crate::publish::pending::{AckKind, PendingPublish, PublishOptions, RetainedWrite};
use crate::queues::dispatch::QueueTargets;
use crate::request_context::RequestContext;
use crate::retained::row::retained_op;
use crate::routing::router::{Route, count_receivers, shared_route};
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
        match self.batch_target(cx, &routed, &options) {
            Some((conn, log)) => self.add_to_batch(cx, conn, log, routed, &options),
            None => self.persist_alone(cx, routed, options),
        }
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

    /// Gives a message a write of its own, which is empty if only transient queues keep it.
    #[inline(never)]
    fn persist_alone(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut routed: RoutedPublish,
        options: PublishOptions,
    ) {
        self.submit_batch(cx.sink);
        if let Some(reply_to) = routed.reply_to.filter(|_| has_copies(&routed, &options)) {
            return self.persist_with_copies(cx, reply_to, routed, options);
        }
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
        let (ops, conditions) = (&mut write.ops, options.extras.stream_write.as_deref());
        ops.extend(replaced_op(log.filter(|_| captured && conn.is_none()), conditions));
        let retained = retained.map(|(exchange, subject)| {
            let authorizer = &cx.shared.authorizer;
            let principal = options.principal.clone().or_else(|| authorizer.principal(conn?));
            ops.push(retained_op(authorizer, &exchange, &subject, &pending.message, &principal));
            (exchange, subject, principal)
        });
        if let Some((key, value)) = &options.extras.session_state {
            // The session was detached while the publish was blocked. The client sends it again.
            let Some(session) = self.session_of(conn) else {
                return reject_publish(cx, reply_to, RequestError::NotFound);
            };
            ops.push(session_state_op(session, key, value.clone()));
        }
        if let Some(dead) = dead_letter {
            if !ops.is_empty() {
                ops.extend(dead.settle_op());
            }
            pending.queues_mut().dead_letter = Some(dead);
        }
        ops.extend(options.due.as_ref().map(DueSource::remove_op));
        let session = self.session_of(conn.filter(|_| pending.route.may_reach_sessions()));
        pending.session = session.or(will_client.map(|client| client.session));
        if must_wait {
            self.reserve_slot(&mut pending);
        }
        if ops.is_empty() {
            if count_receivers(&pending.route, pending.chained_routes(), 0) > 0 {
                self.deliver_or_hold(cx, &pending);
            }
            return self.finish_publishes(cx, vec![pending]);
        }
        let (worker, visibility) =
            begin_delivery(cx, &mut pending, retained, persistent || captured);
        // A write for which a transient message waits must not be a lazy one.
        let is_awaited = must_wait || visibility == Visibility::AtCommit;
        if is_awaited && !(persistent || captured) {
            write.mode = WriteMode::Durable;
        }
        let waits =
            options.ack_level == AckLevel::Stored || pending.ack == AckKind::Position || must_store;
        if are_needed_after_write(&options) {
            pending.extras_mut().options = Some(options);
        }
        self.submit_publish(cx, pending, write, worker, visibility, waits);
    }

    /// Submits the write of a publish, whose commit `worker` handles. With `reply_waits`, the
    /// publisher is answered only after the commit.
    fn submit_publish(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut pending: PendingPublish,
        mut write: WriteBuilder,
        worker: u16,
        visibility: Visibility,
        reply_waits: bool,
    ) {
        let lacks_slot = pending.queues.is_some() && pending.reorder_slot().is_none();
        match visibility {
            Visibility::BeforeCommit => {
                self.deliver_or_hold(cx, &pending);
                if lacks_slot {
                    self.broker.lock().delivery_handler().fill_queues(cx, &mut pending);
                }
            }
            Visibility::AtCommit => {
                prevent_overtaking(&mut write.ops);
                if lacks_slot && pending.queue_count() > 0 {
                    self.reserve_slot(&mut pending);
                }
            }
        }
        if !reply_waits {
            reply_to_publisher(cx, &pending);
            pending.reply_to = pending.reply_to.map(|to| ReplyTo::silent(to.conn));
        }
        if pending.dead_letter().is_some() {
            self.broker.lock().queues.begin_dead_letter_write(pending.message.record.size());
        }
        let publisher = publisher_of(cx, &pending.message);
        write.push_publishes(PendingBatch { visibility, ..PendingBatch::new(vec![pending]) });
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

/// Returns the log of the partition that the producer of a delayed message has chosen.
fn chosen_log(route: &Route, options: &PublishOptions) -> Option<LogId> {
    let partition = options.scheduled()?.partition?;
    let stream = route.stream.as_ref().filter(|stream| stream.single_subject)?;
    stream.logs.get(partition as usize).copied()
}

fn session_state_op(session: SessionId, key: &[u8], value: Bytes) -> Op {
    Op::Put { table: table::SESSION_STATE, key: session_key(session, key), value }
}

/// Returns `true` if the options decide on a retry after a failed write, or on a republish.
fn are_needed_after_write(options: &PublishOptions) -> bool {
    let is_conditional =
        |write: &StreamWrite| write.expected_subject_end.is_some() || write.deliver_unexpected;
    options.block_when_full
        || options.due.is_some()
        || options.republished > 0
        || options.extras.stream_write.as_deref().is_some_and(is_conditional)
}

/// Gives a retained message its place among those of its subject. Returns the worker that handles
/// the commit of a message, and the time of its delivery.
///
/// A non-persistent message is delivered without waiting for the disk, with two exceptions. If a
/// stream captures it (`must_wait`), its offset must not be visible before the commit. A retained
/// message must not overtake an earlier one with the same subject.
fn begin_delivery(
    cx: &RequestContext<'_>,
    pending: &mut PendingPublish,
    retained: Option<(Exchange, Subject, Option<Arc<Principal>>)>,
    must_wait: bool,
) -> (u16, Visibility) {
    let log = pending.record.log();
    let worker = log.map_or_else(|| cx.shared.default_worker(), |log| cx.shared.worker_of(log));
    let mut delivering = must_wait.then_some(worker);
    if let Some((exchange, subject, principal)) = retained {
        let order;
        (order, delivering) = cx.shared.retained.begin_write(&exchange, &subject, delivering);
        pending.extras_mut().retained = Some(RetainedWrite { order, principal });
    }
    match delivering {
        Some(delivering) if log.is_none() => (delivering, Visibility::AtCommit),
        Some(_) => (worker, Visibility::AtCommit),
        None => (worker, Visibility::BeforeCommit),
    }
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

/// Returns `true` if the write of a client's message includes copies for stream queues. Otherwise the
/// message is stored in these queues first, and they move it to their streams.
pub(super) fn has_copies(routed: &RoutedPublish, options: &PublishOptions) -> bool {
    routed.targets.has_streams
        && has_own_exchange(&routed.message)
        && !routed.message.record.retain
        && options.extras.session_state.is_none()
        && options.extras.stream_write.is_none()
}

/// Returns `false` for a message on the shared exchange. Only some of those could be appended
/// directly, which would change their order.
pub(super) fn has_own_exchange(message: &Message) -> bool {
    !matches!(&message.address, Address::Subject(exchange, _) if exchange.is_shared())
}
