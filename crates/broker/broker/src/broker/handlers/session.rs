//! Attaches, detaches and ends sessions, which involves connections, queues, routing and wills.
//!
//! A generation is the life of a session from one clean start to its end, and has its own id. A
//! claim is a stored number with which a connection attaches again after a failover. Such an attach
//! is called a replay.
//!
//! The owner of a session is its attached connection. Held deliveries are those that queues reserve
//! for its next connection. A catch-up read fetches stored records that the session has yet to
//! deliver.

pub(crate) mod connection;
pub(crate) mod leaf_link;
pub(crate) mod reread;
pub(crate) mod retained;
pub(crate) mod shared_subscription;
pub(crate) mod subscribe;
pub(crate) mod will;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::{
    AttachSession, ConnId, DeliveryTag, DetachSession, Limit, Notice, PutSessionState, Reply,
    RequestError, SessionAttached, SessionClaim,
};
use bytes::Bytes;
use storage::{LogId, Op, ReadError, WriteMode};

use super::access::admission::{Lifetime, ROW_BYTES};
use super::access::authorize_settlement::SettlementCheck;
use crate::auth::permissions::can_consume;
use crate::broker::borrow::{ReadHandler, SessionHandler};
use crate::broker::handlers::publish::reject::drop_blocked;
use crate::client_history::record::RefusalCause;
use crate::connections::ActiveSubscription;
use crate::context::durable_timers::Deadline;
use crate::context::ids::{QueueId, SessionId};
use crate::context::metrics::add;
use crate::context::random::next_random;
use crate::context::sink::ReplyTo;
use crate::context::tables::{session_cursor_name, session_key, table, write_error};
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::publish::pending::PendingCreate;
use crate::queues::settle_op;
use crate::request_context::RequestContext;
use crate::routing::balance::BalanceStrategy;
use crate::routing::router::RouteTarget;
use crate::sessions::SessionEvent;
use crate::sessions::catch_up::{CatchUpBatch, CatchUpRead};
use crate::sessions::lifecycle::{read_session_state, schedule_state_removal};
use crate::sessions::memory::session_memory;
use crate::sessions::subscription::{StoredSubscription, remove_subscription_op};
use crate::streams::gate::{denies_copies, is_copy};
use crate::streams::single_records::LoadedRecords;
use crate::will::remove_will_op;

/// Approximate maximum bytes that one session reads per event-loop iteration.
const ITERATION_BYTES: usize = 1 << 20;
/// Maximum number of reads of one session per event-loop iteration.
const ITERATION_READS: usize = 256;

/// The generation of a session that an attach gets.
struct GrantedGeneration {
    id: SessionId,
    is_resumed: bool,
    /// The generation that it replaces, if that can have left state rows.
    replaced: Option<SessionId>,
}

impl SessionHandler<'_> {
    /// Writes the rows that a protocol keeps for the attached session, and settles the given queue
    /// deliveries in the same write. A row without a value is removed.
    pub(crate) fn put_session_state(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        put: &PutSessionState,
    ) {
        let Some(id) = self.connections.session_of(reply_to.conn) else {
            return cx.reject(reply_to, RequestError::NotFound);
        };

        // A write that removes a row or settles a delivery can free memory, so it is not rejected.
        let only_adds = put.settled.is_empty() && put.rows.iter().all(|(_, value)| value.is_some());
        if only_adds {
            cx.shared.resources.measure_index(cx.engine());
            if cx.shared.resources.is_session_state_full() {
                add(&cx.shared.counters.state_requests_rejected, 1);
                return cx.reject(reply_to, RequestError::ResourceExhausted);
            }
        }

        let mut ops = Vec::from_iter(put.uses_reserve.then_some(Op::UseReserve));
        // If a row is removed, store the session's cursors in the same write, even if another write
        // of them is in flight. The row can record an in-flight delivery, and after a crash without
        // the cursors, that message would be delivered again as a new one.
        if put.rows.iter().any(|(_, value)| value.is_none()) {
            self.sessions.take_cursors_of(id, self.commits, &mut ops);
            // The acknowledged records must be stored before the cursors that have passed them.
            for tag in &put.settled {
                self.consumers.write_acknowledged(cx, LogId(tag.source));
            }
        }

        // Settle the deliveries that came from queues. A tag names its source, which is a stream's
        // log if the session has a cursor on it, and otherwise a queue.
        let cursors = self.sessions.get(id).map(|session| &session.cursors);
        let is_from_queue = |tag: &DeliveryTag| {
            cursors.and_then(|cursors| cursors.get(&LogId(tag.source))).is_none()
        };
        let mut check = SettlementCheck::new(reply_to.conn);
        for tag in put.settled.iter().copied().filter(is_from_queue) {
            if check.allows(cx, self.catalog, self.queues, QueueId(tag.source)) {
                ops.extend(settle_op(tag));
            }
        }

        ops.extend(put.rows.iter().map(|(key, value)| {
            let key = session_key(id, key);
            match value {
                Some(value) => {
                    let value = Bytes::copy_from_slice(value);
                    Op::Put { table: table::SESSION_STATE, key, value }
                }
                None => Op::Remove { table: table::SESSION_STATE, key },
            }
        }));
        cx.reply_after(ops, reply_to, Reply::Done);
    }

    /// Attaches a connection to the named session, after its current connection has detached.
    pub(crate) fn attach_session(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        mut attach: AttachSession,
    ) {
        let conn = reply_to.conn;
        let existing = self.sessions.id_of(&attach.name);
        let user = user_of(cx, conn);
        if let Some(id) = existing
            && let Err(denial) = self.check_takeover(cx, conn, id, &attach.name)
        {
            cx.deny_attach(conn, &attach.name, RefusalCause::IdInUse, denial);
            return cx.reject(reply_to, RequestError::PermissionDenied);
        }

        let creator = existing.and_then(|id| self.sessions.get(id)?.user.as_ref());
        let changes_user = creator.is_some() && creator != user.as_ref();
        if changes_user {
            // The session's contents belong to the other user, so start clean.
            attach.clean = true;
        }

        let admitted = self
            .check_session_quotas(cx, conn, &attach, user, existing, changes_user)
            .and_then(|()| self.admit_session(cx, existing, &attach))
            .and_then(|()| self.admit_will(cx, conn, &mut attach.will))
            .and_then(|()| self.sessions.check_replay(&attach));
        if let Err(error) = admitted {
            return cx.refuse(reply_to, &attach.name, error);
        }

        if !is_replay(&attach) {
            self.sessions.cancel_earlier_attaches(conn, &attach.name);
        }
        if let Some(id) = existing
            && self.sessions.get(id).is_some_and(|session| session.owner.is_some())
        {
            // Another connection has the session, so the request waits for its `detach_session`.
            // Copy the name, so that it does not keep the read buffer in memory meanwhile.
            attach.name = Bytes::copy_from_slice(&attach.name);
            self.sessions.begin_takeover(cx, id, reply_to, attach);
            let is_waiting = true;
            self.connections.entry(conn).attach(id, is_waiting);
            return;
        }
        self.grant_session(cx, reply_to, attach);
    }

    /// Counts an attach against the connect rate, and checks the limits on the number of sessions.
    /// `existing` is the existing session of its name.
    fn check_session_quotas(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        attach: &AttachSession,
        user: Option<Arc<str>>,
        existing: Option<SessionId>,
        changes_user: bool,
    ) -> Result<(), RequestError> {
        if let Some(limit) = cx.shared.authorizer.quota(conn).connects
            && !is_replay(attach)
        {
            let key = rate_key(user.as_deref(), &attach.name);
            if !self.connect_rate.try_connect(&key, limit, cx.now.instant) {
                return Err(RequestError::Limit(Limit::ConnectsPerMinute));
            }
        }

        let is_new_for_user = existing.is_none() || changes_user;
        if is_new_for_user
            && let Some(limit) = cx.shared.authorizer.quota(conn).sessions
            && let Some(user) = user
            && self.sessions.count_of_user(&user).is_some_and(|owned| owned >= limit)
        {
            return Err(RequestError::Limit(Limit::SessionsPerUser));
        }

        let tenant_limit = cx.shared.authorizer.tenant_quota().sessions;
        if existing.is_none()
            && tenant_limit.is_some_and(|limit| self.sessions.len() as u64 >= limit)
        {
            return Err(RequestError::Limit(Limit::SessionsPerTenant));
        }
        Ok(())
    }

    /// Checks that there is memory for a session that is new or becomes durable.
    fn admit_session(
        &self,
        cx: &RequestContext<'_>,
        known: Option<SessionId>,
        attach: &AttachSession,
    ) -> Result<(), RequestError> {
        let existing = known.and_then(|id| self.sessions.get(id));
        let was_durable = existing.is_some_and(|session| session.expiry.is_durable());
        let bytes = session_memory(attach.name.len());

        if attach.expiry.is_durable() && !was_durable {
            self.admission().admit(cx, Lifetime::Shared, 2 * bytes + ROW_BYTES)
        } else if existing.is_none() {
            self.admission().admit(cx, Lifetime::Connection, bytes)
        } else {
            Ok(())
        }
    }

    /// Gives a connection a session that has no other connection. It resumes the existing session,
    /// or replaces it by a new generation.
    fn grant_session(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        attach: AttachSession,
    ) {
        let conn = reply_to.conn;
        let existing = self.sessions.id_of(&attach.name);

        // A connection that attaches again after a failover reuses the stored row of its will.
        let is_after_failover = is_replay(&attach);
        let mut will_row = None;
        if is_after_failover {
            cx.shared.shards.shard_channels.restore.advance(cx.now.instant);
            will_row = existing.and_then(|id| self.sessions.cancel_timers(id));
        }

        let mut ops = Vec::new();
        // A client that the cluster has disconnected gets no will, even if it starts a new session.
        if let Some(id) = existing
            && self.sessions.get(id).is_some_and(|session| session.return_deadline_ms().is_some())
        {
            self.sessions.cancel_will(id, cx.shared.engine.clock_ms(), &mut ops);
        }
        let GrantedGeneration { id, is_resumed, replaced } =
            self.resume_or_begin_generation(cx, existing, &attach, &mut ops);
        self.sessions.set_user(id, user_of(cx, conn));

        // The session's row is not written again while storage rejects writes, or in a replay.
        let keeps_row = (is_resumed && must_keep_row(cx, id)) || is_after_failover;
        if is_resumed {
            self.sessions.cancel_will(id, cx.shared.engine.clock_ms(), &mut ops);
        }
        let Some((is_persisted, subscriptions)) =
            self.sessions.attach(id, conn, &attach, keeps_row, &mut ops)
        else {
            debug_assert!(false, "the session was just found or created");
            return;
        };

        // Give the connection the number with which it can attach again after a failover.
        let claim_number = self.new_claim_number(cx, &attach);
        let claim = self.sessions.claim(cx, id, attach.claim, claim_number, &mut ops);
        ops.extend(match attach.will {
            Some(will) => self.store_will(cx, id, conn, &attach.name, *will, will_row),
            None => will_row.map(remove_will_op),
        });

        let attached = Box::new(SessionAttached {
            present: is_resumed,
            subscriptions,
            claim,
            publishes_at_home: self.must_publish_at_home(cx, id),
            ..SessionAttached::default()
        });
        self.link_to_connection(cx, id, conn);

        // A persisted session waits even for an empty write, so that the writes of its previous
        // connection complete first. The drain covers those that wait for the bucket. A replay
        // continues the same connection.
        let awaits_earlier_writes = is_persisted && !is_after_failover;
        if awaits_earlier_writes || !ops.is_empty() {
            // Reply on the connection's worker, or messages would overtake the reply.
            cx.submit(ops, WriteMode::Durable, conn.worker, move |result| match result {
                Ok(_) => SessionEvent::Stored { reply_to, attached, session: id }.into(),
                Err(error) => {
                    EventKind::Reply { reply_to, reply: Reply::Error(write_error(&error)) }
                }
            });
        } else {
            self.on_attach_stored(cx, id, reply_to, attached);
        }

        if let Some(replaced) = replaced {
            schedule_state_removal(cx, replaced);
        }
    }

    /// Resumes the `existing` session if it is durable and the client wants no clean start, or if
    /// a handover has stored it for this connection. Otherwise ends it, and begins a new generation.
    fn resume_or_begin_generation(
        &mut self,
        cx: &mut RequestContext<'_>,
        existing: Option<SessionId>,
        attach: &AttachSession,
        ops: &mut Vec<Op>,
    ) -> GrantedGeneration {
        let mut replaced = None;
        if let Some(id) = existing {
            let can_resume = self.sessions.get(id).is_some_and(|session| {
                session.expiry.is_durable() || (session.is_persisted() && is_replay(attach))
            });
            if can_resume && !attach.clean {
                return GrantedGeneration { id, is_resumed: true, replaced: None };
            }
            replaced = self.end_generation(cx, id, ops);
        }

        let id = self.sessions.begin_generation(&attach.name, attach.expiry);
        GrantedGeneration { id, is_resumed: false, replaced }
    }

    /// Tells the authorizer and the table of connections that `conn` now owns a session.
    fn link_to_connection(&mut self, cx: &RequestContext<'_>, id: SessionId, conn: ConnId) {
        // Cached routes are filtered by the permissions of each session's connection.
        let are_routes_outdated = cx.shared.authorizer.set_session_owner(id, conn);
        if are_routes_outdated {
            cx.shared.router.invalidate_matching(self.sessions.filters(id));
        }
        let is_waiting = false;
        self.connections.entry(conn).attach(id, is_waiting);
    }

    /// Returns a random number for the claim that `attach` requests, or `None` if it gets none.
    fn new_claim_number(&mut self, cx: &RequestContext<'_>, attach: &AttachSession) -> Option<u64> {
        // Grant a claim only if it can be stored.
        let can_claim = attach.claim.is_some() && cx.shared.resources.storage_error().is_none();
        // The lowest bit keeps the number from being zero.
        can_claim.then(|| next_random(self.random) | 1)
    }

    /// Returns `true` if the delivery of a client's messages depends on its session, which only the
    /// home has.
    fn must_publish_at_home(&self, cx: &RequestContext<'_>, id: SessionId) -> bool {
        let has_no_local = self
            .sessions
            .get(id)
            .is_some_and(|session| session.subscriptions.values().any(|stored| stored.no_local));
        has_no_local || cx.shared.shared_subscriptions.strategy == BalanceStrategy::HashClient
    }

    /// Continues an attach whose write has completed. The reply waits until the messages of the
    /// client's earlier connections have reached their subscribers.
    pub(crate) fn on_attach_stored(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: SessionId,
        reply_to: ReplyTo,
        attached: Box<SessionAttached>,
    ) {
        let is_only_worker =
            reply_to.conn.worker == cx.worker && cx.shared.workers.load(Ordering::Relaxed) == 1;
        if is_only_worker && !self.sessions.is_draining(id) {
            return self.on_session_attached(cx, id, reply_to, attached);
        }
        let event = SessionEvent::Attached { reply_to, attached, session: id };
        self.sessions.post_after_drain(cx, id, reply_to.conn, event);
    }

    /// Completes an attach after its write. All writes of earlier connections have completed too,
    /// so the session state is up to date.
    pub(crate) fn on_session_attached(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: SessionId,
        reply_to: ReplyTo,
        attached: Box<SessionAttached>,
    ) {
        // Load the messages of the session's unacknowledged queue deliveries before the reply. They
        // must follow it at once, because the client can acknowledge them as soon as it has the
        // reply.
        let (wanted, bytes) = self.queues.read_held(cx, id);
        if wanted.is_empty() {
            return self.finish_attach(cx, id, reply_to, attached);
        }
        cx.load(bytes, move |engine, batches| {
            let loaded = LoadedRecords::read_all(engine, batches, &wanted);
            SessionEvent::HeldLoaded { reply_to, attached, session: id, loaded }
        });
    }

    /// Sends the reply to an attach, followed by the waiting messages.
    pub(crate) fn finish_attach(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: SessionId,
        reply_to: ReplyTo,
        mut attached: Box<SessionAttached>,
    ) {
        if !self.sessions.confirm_attach(&cx.shared.authorizer, id, reply_to.conn, &mut attached) {
            // The connection has closed or is being taken over, so unload the messages that were
            // read for it.
            return self.queues.evict_held(id);
        }
        if attached.present {
            attached.state = read_session_state(cx, id);
            self.reauthorize_session(cx, reply_to.conn, id, &mut attached);
        }
        cx.reply(reply_to, Reply::SessionAttached(attached));
        self.resume_deliveries(cx, id);
    }

    /// Resumes a session's shared subscriptions and pending deliveries after the attach reply.
    fn resume_deliveries(&mut self, cx: &mut RequestContext<'_>, id: SessionId) {
        let Some(session) = self.sessions.get(id) else {
            debug_assert!(false, "a session exists when its attach is confirmed");
            return;
        };
        let Some(conn) = session.owner else {
            debug_assert!(false, "a session has an owner when its attach is confirmed");
            return;
        };

        let if_shared = |(number, durable): (&u32, &StoredSubscription)| {
            let binding = (durable.exchange.clone(), durable.filter.clone());
            Some((*number, durable.queue()?, binding))
        };
        let shared_subscriptions: Vec<_> =
            session.subscriptions.iter().filter_map(if_shared).collect();

        let permissions = cx.shared.authorizer.permissions(conn);
        let mut ops = Vec::new();
        for (number, queue, (exchange, filter)) in shared_subscriptions {
            // Join each shared queue that the client may still consume. Create the queue again if
            // it was deleted.
            if can_consume(&permissions, &queue)
                && self.create_shared_queue(cx, &queue, &exchange, &filter, &mut ops).is_ok()
            {
                self.join_share(cx, conn, number, queue);
            }
        }

        if !ops.is_empty() {
            let create = PendingCreate::new(ReplyTo::silent(conn), &ops);
            cx.submit(ops, WriteMode::Durable, cx.worker, move |result| match result {
                Ok(_) => EventKind::Noop,
                Err(error) => EventKind::create_failed(create, &error),
            });
        }

        self.queues.redeliver_held(cx, self.timers, conn, id);
        self.sessions.resume(cx, self.connections, id);
    }

    /// Detaches a connection from its session, which passes to a waiting connection or goes
    /// offline.
    pub(crate) fn detach_session(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        mut detach: DetachSession,
    ) {
        let conn = reply_to.conn;
        let Some(id) = self.connections.get_mut(conn).and_then(|state| state.detach()) else {
            return cx.reply(reply_to, Reply::Done);
        };

        self.admission().admit_detach(cx, &mut detach);
        self.queues.hold_for_session(conn, id, &detach.keep);
        self.queue_handler().remove_consumers(cx, conn);
        // Drop the blocked publishes, because the client sends them again on its next connection.
        drop_blocked(self.blocked, cx, conn);

        // The handover is the protocol state for the session's next connection. It is kept with
        // the current version (epoch) of the access policy.
        let handover =
            detach.handover.map(|handover| Box::new((cx.shared.authorizer.epoch(), handover)));
        let was_owner = self.sessions.detach(self.commits, id, conn, handover, detach.expiry);
        if !was_owner {
            return;
        }

        // Stopped timers mean that the shard is passing to its next leader. The nodes delay
        // detaches meanwhile, except for the clients that cannot continue with that leader.
        let is_maintenance = detach.is_node_stopping || self.timers.is_stopped();
        let will_removal = self.release_will(cx, id, conn, detach.discard_will, is_maintenance);
        self.sessions.release_claim(cx, id);
        cx.reply_when_stored(reply_to, will_removal.into_iter().collect(), Reply::Done);

        if let Some(waiting) = self.sessions.take_waiting(id) {
            let (next_owner, attach) = *waiting;
            self.grant_session(cx, next_owner, attach);
        } else {
            self.go_offline(cx, id, cx.shared.engine.clock_ms());
            self.timers.flush_soon(cx);
        }
    }

    /// Takes a session offline: it ends now, or its expiry and will timers start.
    fn go_offline(&mut self, cx: &mut RequestContext<'_>, id: SessionId, clock_ms: i64) {
        let remains = self.sessions.get(id).is_some_and(|session| {
            session.expiry.is_durable() || session.return_deadline_ms().is_some()
        });
        if remains {
            self.sessions.store_offline(cx, &cx.shared.authorizer, id, clock_ms);
        } else {
            self.end_session(cx, id);
        }
    }

    /// Handles a session's expiry timer. It is ignored if a client has attached since.
    pub(crate) fn on_session_expiry(&mut self, cx: &mut RequestContext<'_>, due: Deadline) {
        let session = self.sessions.get(SessionId(due.object));
        if let Some(session) = session.filter(|session| session.expires_ms() == Some(due.at_ms)) {
            if session.expiry.is_durable() {
                add(&cx.shared.counters.sessions_expired, 1);
                super::client_events::report_expiry(cx, &session.name, session.user.as_deref());
            }
            self.end_session(cx, SessionId(due.object));
        }
    }

    /// Ends a session and deletes its stored state.
    pub(super) fn end_session(&mut self, cx: &mut RequestContext<'_>, id: SessionId) {
        let mut ops = Vec::new();
        let ended = self.end_generation(cx, id, &mut ops);
        if !ops.is_empty() {
            cx.submit_detached(ops, WriteMode::Async);
        }
        if let Some(ended) = ended {
            schedule_state_removal(cx, ended);
        }
    }

    /// Ends a session generation: its will becomes due, and its subscriptions and cursors are
    /// deleted. Returns its id if state rows may remain.
    fn end_generation(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: SessionId,
        ops: &mut Vec<Op>,
    ) -> Option<SessionId> {
        self.queues.ack_held(cx, self.timers, id, ops);
        let mut session = self.sessions.end_generation(id, ops)?;
        self.end_subscriptions(cx, id, session.subscriptions.take_all(), ops);

        if !session.is_persisted() {
            return None;
        }
        ops.push(Op::Remove { table: table::SESSIONS, key: session_cursor_name(id) });
        Some(id)
    }

    /// Deletes the state rows of an ended generation, after all of its writes have completed.
    pub(crate) fn delete_session_state(&mut self, cx: &RequestContext<'_>, id: SessionId) {
        let rows = read_session_state(cx, id).into_iter();
        let ops: Vec<Op> = rows
            .map(|(key, _)| Op::Remove { table: table::SESSION_STATE, key: session_key(id, &key) })
            .collect();
        if !ops.is_empty() {
            cx.submit_detached(ops, WriteMode::Async);
        }
    }

    /// Cleans up after a removed durable subscription. Returns its router entry, or `None` if it
    /// was shared.
    pub(crate) fn drop_durable(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: SessionId,
        number: u32,
        subscription: &StoredSubscription,
    ) -> Option<ActiveSubscription> {
        if let Some(queue) = subscription.queue() {
            self.leave_share(cx, &queue);
            return None;
        }
        self.pins.keep_in_flight_pinned(self.sessions, id);
        let exchange = subscription.exchange.clone();
        let filter = subscription.filter.clone();
        Some(ActiveSubscription {
            number,
            exchange,
            filter,
            target: RouteTarget::Durable { session: id, number },
        })
    }

    /// Deletes a session. A connected client is kicked, and the session ends when it detaches.
    /// Returns `false` if the session does not exist.
    pub(crate) fn delete_session(&mut self, cx: &mut RequestContext<'_>, id: SessionId) -> bool {
        let Some(session) = self.sessions.get(id) else { return false };
        match session.owner {
            Some(owner) => {
                self.sessions.mark_deleted(id);
                cx.sink.notice(owner, Notice::Kicked);
            }
            None => self.end_session(cx, id),
        }
        true
    }

    /// Deletes a durable subscription without notifying the client. Returns `false` if it does not
    /// exist.
    pub(crate) fn delete_subscription(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: SessionId,
        number: u32,
    ) -> bool {
        let Some(session) = self.sessions.get(id) else { return false };
        let owner = session.owner;
        let Some(ended) = self.sessions.remove_subscription(id, number) else { return false };

        if let Some(owner) = owner {
            self.queue_handler().cancel(cx, owner, number);
            cx.shared.authorizer.release_inbox(owner, number);
        }
        let route = self.drop_durable(cx, id, number, &ended);
        self.unroute(cx, route.as_slice());
        let ops = vec![remove_subscription_op(id, number)];
        cx.submit_detached(ops, WriteMode::Durable);
        true
    }

    /// Continues a lagging session with the result of its load.
    pub(crate) fn on_catch_up_loaded(
        &mut self,
        cx: &mut RequestContext<'_>,
        (plan, read): (CatchUpRead, Result<CatchUpBatch, ReadError>),
    ) {
        let id = plan.session;
        self.sessions.end_catch_up_load(id, read.is_err());
        if let Ok(batch) = read {
            self.apply_catch_up(cx, plan, batch);
            cx.post(cx.worker, SessionEvent::Resume(id));
        }
    }

    /// Delivers the result of a catch-up read. Returns `true` if there is more to read.
    fn apply_catch_up(
        &mut self,
        cx: &mut RequestContext<'_>,
        plan: CatchUpRead,
        mut batch: CatchUpBatch,
    ) -> bool {
        self.sessions.charge_read(cx, batch.work());
        // Shorten the batch to the records whose permissions can be checked in one turn. Charge
        // those checks to the read budget too: one step takes about as long as reading one byte.
        let permissions = cx.shared.authorizer.permissions(plan.owner);
        let steps = batch.limit_to_turn(&permissions);
        self.sessions.charge_read(cx, steps);

        self.remove_hidden_copies(&permissions, plan.log, &mut batch);

        self.sessions.apply_catch_up(
            cx,
            self.connections,
            &cx.shared.authorizer,
            &cx.shared.router,
            self.commits,
            plan,
            batch,
        )
    }

    /// Removes the records of `log` from a batch that are copies which the client must not get.
    fn remove_hidden_copies(
        &self,
        permissions: &security::Permissions,
        log: LogId,
        batch: &mut CatchUpBatch,
    ) {
        // Leave out the records that were copied from other streams, if the client is denied them.
        if batch.messages.iter().any(|(_, message)| is_copy(message))
            && denies_copies(self.catalog, permissions, log)
        {
            batch.messages.retain(|(_, message)| !is_copy(message));
        }

        // Also leave out the copies that an edge site keeps only to upload them.
        let is_sync_buffer = [broker_api::SYNC_UP_STREAM, broker_api::SYNC_URGENT_STREAM]
            .into_iter()
            .filter_map(|name| self.catalog.stream(name.as_bytes()))
            .any(|buffer| buffer.logs.contains(&log.0));
        if is_sync_buffer {
            batch.messages.retain(|(_, message)| !broker_api::is_buffered_copy(&message.record));
        }
    }
}

/// Returns `true` if a resumed session keeps its existing row because storage rejects writes.
/// The client can then still connect, and free space by consuming.
fn must_keep_row(cx: &RequestContext<'_>, id: SessionId) -> bool {
    cx.shared.resources.storage_error().is_some()
        && cx.shared.engine.get(table::SESSIONS, &session_cursor_name(id)).is_some()
}

impl ReadHandler<'_> {
    /// Runs the catch-up reads that were deferred until the broker lock is released.
    pub(crate) fn catch_up(&self, cx: &mut RequestContext<'_>) {
        while let Some(id) = cx.deferred.lagging_sessions.pop() {
            if self.catch_up_session(cx, id) {
                cx.post(cx.worker, SessionEvent::Resume(id));
            }
            let state = &mut *self.broker.lock();
            state.sessions.resume_next_reader(cx, &state.connections);
        }
    }

    /// Reads the logs in which a session lags, and delivers their records. Returns `true` if the
    /// caller should call again, and `false` if nothing can be read now or a read from disk will
    /// continue the session.
    fn catch_up_session(&self, cx: &mut RequestContext<'_>, id: SessionId) -> bool {
        let mut reads = 0;
        let mut bytes = 0;
        let mut has_more = false;
        while bytes < ITERATION_BYTES && reads < ITERATION_READS {
            let plan = {
                let state = &mut *self.broker.lock();
                let catalog = &state.catalog;
                let connections = &state.connections;
                state.sessions.plan_catch_up(cx, catalog, connections, &state.commits, id, reads)
            };
            let Some(plan) = plan else { return has_more };

            reads += 1;
            let batch = match plan.read(cx.engine(), cx.batches(), &cx.shared.router) {
                Ok(batch) => batch,
                Err(ReadError::NotResident) => {
                    // The records are not in memory, so repeat the read on a thread that can wait.
                    self.broker.lock().sessions.begin_catch_up_load(id);
                    let shared = cx.shared.clone();
                    cx.load(plan.max_bytes, move |engine, cache| {
                        let read = plan.read(engine, cache, &shared.router);
                        SessionEvent::CatchUpLoaded(Box::new((plan, read)))
                    });
                    // `on_catch_up_loaded` continues the session.
                    return false;
                }
                // Skip a failed read. It has been counted in `reads`, so the loop still ends.
                Err(_) => continue,
            };
            bytes += batch.bytes;
            has_more |= self.broker.lock().session_handler().apply_catch_up(cx, plan, batch);
        }
        true
    }
}

/// Returns `true` if a connection attaches again after a failover.
fn is_replay(attach: &AttachSession) -> bool {
    matches!(attach.claim, Some(SessionClaim::Replay(_)))
}

/// Returns the key of a client's connect rate. It includes the user, so that other users cannot use
/// up the limit of a client id.
fn rate_key(user: Option<&str>, client: &[u8]) -> Bytes {
    [user.unwrap_or_default().as_bytes(), b"\0", client].concat().into()
}

/// Returns the user that owns the sessions that a connection creates.
fn user_of(cx: &RequestContext<'_>, conn: ConnId) -> Option<Arc<str>> {
    cx.shared.authorizer.user(conn)
}
