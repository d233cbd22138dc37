//! Step 2 of the publish path: checks that a routed message can be stored, and builds its write.
//!
//! The record, its queue references, the retained message and the publisher's session state are one
//! atomic write. For a dead letter, the same write settles the original.
//!
//! A due message is a will or a delayed message whose time has come. The shared route of a message
//! is its route on the shared exchange, which decides the stream that captures it.
//!
//! The facts of a publish are the inputs from which [`decide_durability`] chooses when the message
//! is written, delivered and acknowledged.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::{ConnId, Limit, Message, RequestError, Rollup, StreamViolation, StreamWrite};
use bytes::Bytes;
use model::record::{Address, Exchange};
use model::subject::Subject;
use security::{Action, ResourceKind};
use storage::{LogId, Op, WriteMode};

use super::builder::{Placement, WriteBuilder, references_max};
use super::record_rules::check_can_fit;
use super::reply::reject_publish;
use super::route::RoutedPublish;
use crate::auth::permissions::{is_reserved, lacks_permission, resource_of};
use crate::auth::principal::Principal;
use crate::broker::handle::TenantHandle;
use crate::context::ids::SessionId;
use crate::context::tables::{session_key, table};
use crate::context::write_scope::CrossScopeWrite;
use crate::drops::{DropKind, DropLocation, count_client_drops};
use crate::publish::durability::{
    Capture, PublishDurability, PublishFacts, Queuing, Sender, Visibility, WriteTime,
    decide_durability,
};
use crate::publish::pending::{
    AckKind, PendingPublish, PublishOptions, PublishOrigin, RetainedWrite,
};
use crate::queues::dead_letters::PendingDeadLetter;
use crate::request_context::RequestContext;
use crate::retained::row::retained_op;
use crate::routing::router::{Route, shared_route};
use crate::routing::target::{LOG_DEFAULT_MODE, PublisherHash, TargetStream, connection_hash};
use crate::sessions::client_hash;
use crate::streams::gate::can_access_stream;
use crate::streams::write_rules::WriteRules;

/// The limits on retained messages are reached.
struct RetainedStoreFull;

/// A message with a write of its own, which is not submitted yet.
pub(super) struct PlannedWrite {
    pub(super) pending: PendingPublish,
    pub(super) write: WriteBuilder,
    /// The worker that handles the commit.
    pub(super) worker: u16,
    pub(super) durability: PublishDurability,
}

/// Adds the removal of the stored message that a dead letter or a due message comes from. `ops`
/// must already have the other operations of the write.
#[inline]
fn remove_source(
    pending: &mut PendingPublish,
    dead_letter: Option<Box<PendingDeadLetter>>,
    options: &PublishOptions,
    ops: &mut Vec<Op>,
) {
    if let Some(dead) = dead_letter {
        // Settle the original in the write that stores its copy. If nothing is stored,
        // `finish_dead_letter` settles it.
        if !ops.is_empty() {
            ops.extend(dead.settle_op());
        }
        pending.queues_mut().dead_letter = Some(dead);
    }
    if let Some(source) = &options.due {
        ops.push(source.remove_op());
    }
}

impl TenantHandle {
    /// Builds the write of a single message. Returns `None` if it has rejected the message.
    ///
    /// The write holds the record and all other effects of the publish: a retained message, session
    /// state, and the removal of the dead letter or delayed message that it came from.
    #[inline]
    pub(super) fn plan_write(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut routed: RoutedPublish,
        options: PublishOptions,
    ) -> Option<PlannedWrite> {
        let Ok(retained_subject) = self.retained_subject(cx, &routed, &options) else {
            let rejection = RequestError::Limit(Limit::RetainedMessages);
            reject_publish(cx, routed.reply_to, &routed.message.address, rejection);
            return None;
        };
        let reply_to = routed.reply_to;
        let conn = reply_to.map(|to| to.conn);

        let shared_exchange_route = shared_route(&routed.route, &routed.chained_routes);
        let publisher = || self.partitioning_hash(conn, &options);
        let (log, write_mode) = target_log(cx, &routed.message, shared_exchange_route, publisher);
        // If the producer of a delayed message has chosen a partition, use that one instead.
        let log = log.map(|log| chosen_log(shared_exchange_route, &options).unwrap_or(log));
        let stream = if log.is_some() { shared_exchange_route.stream.as_deref() } else { None };
        let mut facts = publish_facts(&routed, &options, stream);

        let write_kind = match routed.dead_letter {
            Some(_) => CrossScopeWrite::DeadLetter,
            None => CrossScopeWrite::Publish,
        };
        let mut write = WriteBuilder::new(Some(write_kind), write_mode);

        // `plan_message` consumes `routed`, so keep what is needed to report a rejection to the
        // source of the message: its timer, its queue or its client.
        let due_message = options.due.is_some().then(|| routed.message.clone());
        let dead_letter = routed.dead_letter.take();
        let to = routed.message.address.clone();
        let mut pending = match self.plan_message(cx, &mut write, routed, log, &options) {
            Ok(pending) => pending,
            Err(rejection) => {
                if let Some(message) = due_message {
                    self.reject_due(cx, &message, options, &rejection);
                } else if let Some(dead) = dead_letter {
                    let state = &mut *self.broker.lock();
                    let cause = rejection.to_string();
                    state.queues.on_dead_letter_unrouted(cx, &mut state.timers, *dead, &cause);
                } else {
                    reject_publish(cx, reply_to, &to, rejection);
                }
                return None;
            }
        };

        // The other effects of the publish are part of the same write.
        let ops = &mut write.ops;
        // The server can publish a message that replaces an earlier record of its stream.
        let is_from_server = conn.is_none();
        if facts.capture != Capture::None && is_from_server {
            ops.extend(delete_replaced_op(log, options.extras.stream_write.as_deref()));
        }
        let retained = retained_subject.map(|(exchange, subject)| {
            let authorizer = &cx.shared.authorizer;
            let principal = options.principal.clone().or_else(|| authorizer.principal(conn?));
            ops.push(retained_op(authorizer, &exchange, &subject, &pending.message, &principal));
            RetainedTarget { exchange, subject, principal }
        });
        if let Some((key, value)) = &options.extras.session_state {
            // Reject the publish if its session was detached while it was blocked. The client sends
            // it again.
            let Some(session) = self.session_of(conn) else {
                reject_publish(cx, reply_to, &to, RequestError::NotFound);
                return None;
            };
            ops.push(session_state_op(session, key, value.clone()));
        }
        remove_source(&mut pending, dead_letter, &options, ops);
        pending.session = self.session_for_no_local(conn, &pending.route, &options);

        // This also registers the write of a retained message, so it must follow all rejections.
        let worker = choose_commit_worker(cx, &mut pending, &mut facts, retained);

        let durability = decide_durability(&facts);
        self.apply_durability(&mut write, &mut pending, &facts, &durability);

        if !write.ops.is_empty() && are_needed_after_write(&options) {
            pending.extras_mut().options = Some(options);
        }
        Some(PlannedWrite { pending, write, worker, durability })
    }

    /// Returns the session whose `no_local` subscriptions must not get a message: that of its
    /// publisher, or that of the client whose will it is.
    #[inline]
    fn session_for_no_local(
        &self,
        conn: Option<ConnId>,
        route: &Route,
        options: &PublishOptions,
    ) -> Option<SessionId> {
        // The lookup takes the broker lock, so skip it if no session can get the message.
        let session = if route.may_reach_sessions() { self.session_of(conn) } else { None };
        session.or(options.will_client.as_ref().map(|client| client.session))
    }

    /// Sets when the write happens, and keeps a message that is delivered later in order.
    #[inline]
    fn apply_durability(
        &mut self,
        write: &mut WriteBuilder,
        pending: &mut PendingPublish,
        facts: &PublishFacts,
        durability: &PublishDurability,
    ) {
        set_write_time(write, durability.write);
        let awaits_commit = durability.visibility == Visibility::AtCommit && !write.ops.is_empty();
        if awaits_commit {
            prevent_overtaking(&mut write.ops);
        }
        // A message that enters its queues later reserves its place in the order of its publisher.
        if facts.follows_queued || (awaits_commit && pending.queue_count() > 0) {
            self.reserve_slot(pending);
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
        let permissions = cx.shared.authorizer.permissions(conn);
        let name = &stream.name[..];
        if !can_access_stream(&self.broker.lock().catalog, &permissions, Action::Purge, name) {
            cx.deny(conn, lacks_permission(Action::Purge, ResourceKind::Stream, name));
            return Err(StreamViolation::RollupDenied);
        }
        Ok(())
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

        let location = DropLocation::Address(&routed.message.address);
        let reason = "a limit on retained messages is reached; delete some, or raise the limit";
        count_client_drops(cx, DropKind::NotRetained, 1, location, reason, &|| {
            cx.publisher(routed.reply_to)
        });
        let can_reject =
            routed.reply_to.is_some_and(|to| to.request_id.is_some()) && !options.block_when_full;
        if can_reject { Err(RetainedStoreFull) } else { Ok(None) }
    }

    /// Returns the session of a publisher.
    pub(super) fn session_of(&self, conn: Option<ConnId>) -> Option<SessionId> {
        conn.and_then(|conn| self.broker.lock().connections.session_of(conn))
    }

    /// Returns the hash that selects the partition of a message without a key. `None` selects the
    /// first partition, where the messages with an id keep their order and meet their repetitions.
    fn partitioning_hash(
        &self,
        conn: Option<ConnId>,
        options: &PublishOptions,
    ) -> Option<PublisherHash> {
        if options.extras.has_message_id() {
            return None;
        }
        let will_hash = options.will_client.as_ref().map(|client| client.hash);
        match will_hash.or_else(|| options.scheduled()?.publisher) {
            Some(hash) => Some(PublisherHash::Stable(hash)),
            None => Some(self.publisher_hash(conn?)),
        }
    }

    /// Returns a hash that identifies a publisher. For a client with a session it is stable across
    /// reconnects.
    pub(crate) fn publisher_hash(&self, conn: ConnId) -> PublisherHash {
        self.broker
            .inspect(|state| client_hash(&state.connections, &state.sessions, conn))
            .or_else(|| self.session_hashes.get(&conn).copied())
            .map_or_else(|| PublisherHash::Connection(connection_hash(conn)), PublisherHash::Stable)
    }

    /// Returns the error for a message that cannot be stored or buffered now. A publish that can
    /// block also waits behind the blocked publishes of its connection.
    #[inline(always)]
    pub(super) fn capacity_error(
        &self,
        cx: &RequestContext<'_>,
        routed: &RoutedPublish,
        options: &PublishOptions,
    ) -> Option<RequestError> {
        let shared_exchange_route = shared_route(&routed.route, &routed.chained_routes);
        if let Some(rejection) =
            self.local_resource_error(cx, routed, shared_exchange_route, options)
        {
            return Some(rejection);
        }
        if let Some(stream) = &shared_exchange_route.stream
            && self.is_over_quota(cx, stream, options)
        {
            return Some(RequestError::OverQuota);
        }
        if let Some(rejection) =
            self.remote_partition_error(cx, routed, shared_exchange_route, options)
        {
            return Some(rejection);
        }

        if !routed.is_persistent() && cx.shared.resources.should_drop_transient() {
            return Some(RequestError::ResourceExhausted);
        }
        self.has_blocked_predecessor(cx, routed, options).then_some(RequestError::ResourceExhausted)
    }

    /// Returns `true` if a publish must wait behind the blocked publishes of its connection.
    #[inline(always)]
    pub(super) fn has_blocked_predecessor(
        &self,
        cx: &RequestContext<'_>,
        routed: &RoutedPublish,
        options: &PublishOptions,
    ) -> bool {
        options.block_when_full
            && options.origin != PublishOrigin::Unblocked
            && cx.shared.counters.publishes_blocked.load(Ordering::Relaxed) > 0
            && routed.reply_to.is_some_and(|to| self.broker.lock().blocked.contains(to.conn))
    }

    /// Returns the error for a message that lacks memory, disk space or room in the tenant's quota.
    #[inline(always)]
    fn local_resource_error(
        &self,
        cx: &RequestContext<'_>,
        routed: &RoutedPublish,
        shared_exchange_route: &Route,
        options: &PublishOptions,
    ) -> Option<RequestError> {
        // The first publish of an open batch has just passed these checks, and a batch is small.
        let is_batch_open = self.batch.last().is_some();
        if is_batch_open {
            return None;
        }

        // A delayed message already counts against the tenant's quota, so that is not checked.
        let resources = &cx.shared.resources;
        if options.scheduled().is_some() {
            return resources.disk_or_memory_error();
        }

        // A reader of a topic takes a lease, which makes the broker store transient messages too.
        let has_topic_reader = shared_exchange_route.capture_lease.is_some();
        let needs_disk = routed.is_persistent()
            || routed.message.record.retain
            || options.extras.session_state.is_some()
            || shared_exchange_route.stream.is_some()
            || has_topic_reader;
        if needs_disk { resources.storage_error() } else { resources.memory_error() }
    }

    /// Returns the error for a message whose partition is on another shard that is full or has too
    /// large a backlog.
    #[inline]
    fn remote_partition_error(
        &self,
        cx: &RequestContext<'_>,
        routed: &RoutedPublish,
        shared: &Route,
        options: &PublishOptions,
    ) -> Option<RequestError> {
        if !cx.shared.forwarding.has_rejections() || options.due.is_some() {
            return None;
        }

        let publisher = || self.partitioning_hash(routed.reply_to.map(|to| to.conn), options);
        let (log, _) = target_log(cx, &routed.message, shared, publisher);
        cx.shared.forwarding.rejection(log?)
    }

    /// Returns `true` if a limit of the tenant or the quota of its owner keeps a message out of a stream.
    pub(crate) fn is_over_quota(
        &self,
        cx: &RequestContext<'_>,
        stream: &TargetStream,
        options: &PublishOptions,
    ) -> bool {
        let resources = &cx.shared.resources;
        // Check streams in memory for each message, because a fast publisher could fill the whole
        // budget between two periodic checks.
        if stream.is_volatile && resources.are_memory_streams_full() {
            return true;
        }
        if !resources.any_owner_over_quota() {
            return false;
        }

        let owners = &self.broker.lock().owners;
        match options.due {
            // Only the tenant's limit applies to wills and delayed messages. They passed the
            // owner's quota when they were accepted.
            Some(_) => owners.is_full(&stream.name),
            None => owners.check_bytes(&stream.name).is_err(),
        }
    }

    /// Checks a routed message against the rules of its stream and the limits of a write, and then
    /// calls [`WriteBuilder::append_message`]. `log` is its log in a stream.
    pub(super) fn plan_message(
        &mut self,
        cx: &mut RequestContext<'_>,
        write: &mut WriteBuilder,
        routed: RoutedPublish,
        log: Option<LogId>,
        options: &PublishOptions,
    ) -> Result<PendingPublish, RequestError> {
        let conn = routed.reply_to.map(|to| to.conn);
        let message = &routed.message;
        let stream = shared_route(&routed.route, &routed.chained_routes).stream.as_deref();
        let conditions = options.extras.stream_write.as_deref();
        let rules = WriteRules::new(stream, log, conditions).map_err(RequestError::Stream)?;
        if conditions.is_some_and(|conditions| conditions.rollup == Some(Rollup::All))
            && let Some(conn) = conn
            && let Some(stream) = stream
        {
            self.check_purge(cx, conn, stream).map_err(RequestError::Stream)?;
        }

        // Reject a due or forwarded message that exceeds the whole capacity of its stream, because
        // it would wait for room forever. Any other message is rejected by its write.
        if let Some(stream) = stream
            && let Some(log) = log
            && stream.capacity_bytes.is_some()
            && (options.due.is_some() || cx.shared.shards.is_relay_log(log))
        {
            check_can_fit(cx, stream, &message.address, &message.record)?;
        }

        // Limit the queue references of a write with several messages. Its first message is exempt.
        let queues = routed.targets.accepted.len();
        if !write.records.is_empty() && write.references + queues > references_max(cx) {
            return Err(RequestError::Limit(Limit::QueueReferencesPerWrite));
        }

        let is_captured = stream.is_some() && log.is_some();
        let ack = options.ack_kind(is_captured);
        let placement = Placement {
            log,
            rules,
            transformed: stream.and_then(|stream| stream.transformed(&message.address)),
            is_captured,
            is_volatile: stream.unwrap_or(&cx.shared.default_stream).is_volatile,
            is_answered: ack == AckKind::Position && routed.route.answers_requests(),
            is_rerouted: conn.is_none(),
        };
        let mut pending = write.append_message(cx, routed, placement);

        let stored_in = pending.record.log();
        // Check the index memory only for messages that come from clients. A dead letter, for
        // example, just replaces a message that is already stored.
        let is_from_client =
            conn.is_some() || options.will_client.is_some() || options.due.is_some();
        if is_from_client {
            let has_session_state = options.extras.session_state.is_some();
            self.admit_stored(cx, &pending.message, stored_in, has_session_state)?;
        }

        if let Some(conn) = conn {
            let stored_messages = usize::from(log.is_some());
            let queued_messages = queues.min(1);
            cx.sink.count_routed(conn, stored_messages, queued_messages);
        }
        if stored_in.is_some() {
            write.stored += 1;
        }
        pending.ack = ack;
        Ok(pending)
    }
}

/// Returns the worker that handles the commit, and registers the write of a retained message.
/// If an earlier retained message of its subject still waits for a commit, `facts` notes that
/// this one must wait too, so that it cannot overtake it.
#[inline]
fn choose_commit_worker(
    cx: &RequestContext<'_>,
    pending: &mut PendingPublish,
    facts: &mut PublishFacts,
    retained: Option<RetainedTarget>,
) -> u16 {
    let log = pending.record.log();
    let worker = log.map_or_else(|| cx.shared.default_worker(), |log| cx.shared.worker_of(log));
    let Some(RetainedTarget { exchange, subject, principal }) = retained else { return worker };

    let waits = decide_durability(facts).visibility == Visibility::AtCommit;
    let (order, waits_on) =
        cx.shared.retained.begin_write(&exchange, &subject, waits.then_some(worker));
    pending.extras_mut().retained = Some(RetainedWrite { order, principal });
    facts.follows_retained = !waits && waits_on.is_some();
    if log.is_none() { waits_on.unwrap_or(worker) } else { worker }
}

/// The subject under which a message is retained, and the principal that has published it.
struct RetainedTarget {
    exchange: Exchange,
    subject: Subject,
    principal: Option<Arc<Principal>>,
}

/// Collects the inputs of [`decide_durability`]. `stream` is the stream that captures the message.
#[inline(always)]
pub(super) fn publish_facts(
    routed: &RoutedPublish,
    options: &PublishOptions,
    stream: Option<&TargetStream>,
) -> PublishFacts {
    let sender = match routed.reply_to {
        _ if options.scheduled().is_some() => Sender::Scheduler,
        Some(reply_to) if reply_to.request_id.is_some() => Sender::Client,
        Some(_) => Sender::SilentClient,
        None => Sender::Server,
    };
    let capture = match stream {
        Some(stream) => Capture::Stream { flush_interval_ms: stream.options.flush_interval_ms },
        None => Capture::None,
    };

    let targets = &routed.targets;
    let queues = if targets.must_store {
        Queuing::StoresAll
    } else if !targets.accepted.is_empty() || targets.rejected || routed.dead_letter.is_some() {
        Queuing::Ordinary
    } else {
        Queuing::None
    };

    PublishFacts {
        sender,
        ack_level: options.ack_level,
        is_persistent: routed.message.record.is_persistent(),
        capture,
        queues,
        follows_queued: targets.must_wait,
        follows_retained: false,
    }
}

fn set_write_time(write: &mut WriteBuilder, time: WriteTime) {
    match time {
        WriteTime::Configured => {}
        WriteTime::NextSync => write.mode = WriteMode::Durable,
        WriteTime::Deferred { delay_ms } => {
            let Some(Op::Append(append)) = write.ops.first_mut() else {
                debug_assert!(false, "the write of a captured message begins with its record");
                return;
            };
            append.rules.get_or_insert_default().delay_ms = delay_ms;
        }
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
        || options.origin.republished() > 0
        || options.extras.stream_write.as_deref().is_some_and(is_conditional)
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
pub(crate) fn can_be_stored(address: &Address, route: &Route, publisher: Option<ConnId>) -> bool {
    let Address::Subject(_, subject) = address else { return false };
    // Only the hub's connection can send these events. A republished imitation has no publisher.
    let is_site_event = || publisher.is_some() && subject.as_bytes().starts_with(b"$SYS/sites/");
    match subject.is_private() {
        // A protocol-private subject is stored only on its protocol's own exchange.
        true => {
            !route.shared
                && matches!(resource_of(address), Some((ResourceKind::Subject, _)))
                && (!is_reserved(ResourceKind::Subject, subject.as_bytes()) || is_site_event())
        }
        false => route.shared && !subject.is_inbox() && !subject.is_none(),
    }
}

/// Returns the log of the partition that stores a captured message.
pub(crate) fn partition_of(
    cx: &RequestContext<'_>,
    target: &TargetStream,
    subject: &Subject,
    key: Option<&Bytes>,
    publisher: impl FnOnce() -> Option<PublisherHash>,
) -> LogId {
    let publisher = if target.partitions_by_publisher(key) { publisher() } else { None };
    let hash = match publisher {
        None => return target.log(subject, key, None),
        Some(PublisherHash::Stable(hash)) => return target.log(subject, key, Some(hash)),
        Some(PublisherHash::Connection(hash)) => hash,
    };

    // A connection has a different hash on each shard, so two shards could redirect its message to
    // each other forever. Prefer a partition on this shard to prevent that.
    let log = target.log(subject, key, Some(hash));
    let shards = &cx.shared.shards;
    if shards.is_local(log) {
        return log;
    }

    let mut local_logs = target.logs.iter().filter(|log| shards.is_local(**log));
    let local_count = local_logs.clone().count() as u64;
    if local_count == 0 {
        return log;
    }
    let index = usize::try_from(hash % local_count).unwrap_or(usize::MAX);
    local_logs.nth(index).copied().unwrap_or(log)
}

/// Returns the log that stores a message, if any, and the durability of the write.
///
/// A message goes to the stream that captures it. Without one, it goes to the default stream if it
/// is persistent or its topic has a reader.
pub(crate) fn target_log(
    cx: &RequestContext<'_>,
    message: &Message,
    route: &Route,
    publisher: impl FnOnce() -> Option<PublisherHash>,
) -> (Option<LogId>, WriteMode) {
    let Address::Subject(_, subject) = &message.address else { return (None, WriteMode::Durable) };
    if !can_be_stored(&message.address, route, message.publisher) {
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

    // A transient message is stored only until the subject's capture lease ends. That time is
    // extended while a client reads the subject as a topic.
    let leased = route
        .capture_lease
        .as_ref()
        .is_some_and(|lease| lease.load(Ordering::Relaxed) > cx.now.unix_ms);
    (leased.then_some(default), WriteMode::Async)
}

/// Returns the deletion of the record that a message of the server replaces.
fn delete_replaced_op(log: Option<LogId>, write: Option<&StreamWrite>) -> Option<Op> {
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
