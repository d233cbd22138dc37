//! The life of a session: claimed, let go, at its end.

use std::sync::Arc;

use bytes::Bytes;
use model::record::DeliveryGuarantee;
use protocol::{
    AttachSession, ConnId, DetachSession, DurableSubscription, Expiry, Notice, Publish, Reply,
    RequestError, RequestId, SessionAttached, Settlement,
};
use security::{Action, ResourceKind};
use storage::{Engine, Op, WriteMode};

use super::wills::Will;
use super::{SESSIONS_MAX, Session, StoredSubscription, session_cursor_name};
use crate::authorise::describe_permission;
use crate::completion::{BrokerEvent, EventKind};
use crate::conns::ActiveSubscription;
use crate::deadlines::Deadline;
use crate::objects::remove_subscription_op;
use crate::publish::session_key;
use crate::queues::settle_op;
use crate::revocation::can_consume;
use crate::router::RouteTarget;
use crate::state::{BrokerState, table};
use crate::stats::add;
use crate::turn::{RequestContext, write_error};
use crate::unmaking::PendingCreate;

/// Rows of a session's memory that are read at first, and at most, at a time.
const STATE_PAGE: (usize, usize) = (16, 4096);

impl BrokerState {
    pub(crate) fn attach_session(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        mut attach: AttachSession,
    ) {
        let known = self.sessions.id_of(&attach.name);
        let user = user_of(cx, conn);
        let mut is_more = known.is_none();
        // Whatever was made without a login is anybody's.
        if let Some(id) = known
            && let Some(session) = self.sessions.map.get(&id)
            && let Some(creator) = &session.user
            && session.user != user
        {
            let required = (Action::Consume, ResourceKind::Session, &attach.name[..]);
            let can_replace = session.owner.is_none()
                && user.is_some()
                && cx
                    .shared
                    .authorizer
                    .permissions(conn)
                    .allows(required.0, required.1, required.2);
            if !can_replace {
                let remedy = format!("robust-ctl session delete {id} ends it");
                cx.deny(
                    conn,
                    format!("{} of user {creator}; {remedy}", describe_permission(required)),
                );
                return cx.reject(conn, request_id, RequestError::PermissionDenied);
            }
            // Nothing that it holds is for this user.
            attach.clean = true;
            is_more = true;
        }
        if let Some(limit) = cx.shared.authorizer.quota(conn).connects
            && !self.connect_rate.try_connect(&attach.name, limit, cx.now.instant)
        {
            return cx.reject(
                conn,
                request_id,
                RequestError::Limit("connects of a client in a minute"),
            );
        }
        if self.sessions.len() >= SESSIONS_MAX && known.is_none() {
            return cx.reject(conn, request_id, RequestError::Limit("sessions"));
        }
        let limit = cx.shared.authorizer.quota(conn).sessions;
        let owned = user.and_then(|user| self.sessions.users.get(&user)).copied();
        if is_more && limit.zip(owned).is_some_and(|(limit, owned)| owned >= limit) {
            return cx.reject(conn, request_id, RequestError::Limit("sessions per user"));
        }
        let all = cx.shared.authorizer.tenant_quota().sessions;
        if known.is_none() && all.is_some_and(|limit| self.sessions.len() as u64 >= limit) {
            return cx.reject(conn, request_id, RequestError::Limit("sessions of the tenant"));
        }
        if let Some(id) = known
            && let Some(session) = self.sessions.map.get_mut(&id)
            && let Some(owner) = session.owner
        {
            cx.sink.notice(owner, Notice::SessionTakenOver);
            if let Some(waiting) = session.waiting.replace(Box::new((conn, request_id, attach))) {
                cx.sink.notice(waiting.0, Notice::SessionTakenOver);
            }
            self.connections.entry(conn).attach(id, true);
            return;
        }
        self.grant_session(cx, conn, request_id, &attach);
    }

    fn grant_session(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        attach: &AttachSession,
    ) {
        let mut ops = Vec::new();
        let known = self.sessions.id_of(&attach.name);
        let is_durable =
            |id: &u64| self.sessions.map.get(id).is_some_and(|s| s.expiry.is_durable());
        let resumed = known.filter(|id| !attach.clean && is_durable(id));
        let ended = match (known, resumed) {
            (Some(id), None) => self.end_generation(cx, id, &mut ops),
            (Some(_) | None, _) => None,
        };
        let id =
            resumed.unwrap_or_else(|| self.sessions.begin_generation(&attach.name, attach.expiry));
        self.sessions.set_user(id, user_of(cx, conn));
        let Some(session) = self.sessions.map.get_mut(&id) else { return };
        session.persisted |= attach.expiry.is_durable();
        session.expiry = attach.expiry;
        session.window = attach.window;
        self.sessions.offline.remove(id, session.cursors.iter().map(|(log, _)| log));
        session.owner = Some(conn);
        session.attached = false;
        session.take_deadlines(id, &mut ops);
        session.drop_will(id, &mut ops);
        session.outstanding = 0;
        let persisted = session.persisted;
        // Without room it goes on with the row that it has, if any: its owner comes to make some.
        let skip_row = resumed.is_some()
            && cx.shared.resources.storage_error().is_some()
            && cx.shared.engine.get(table::SESSIONS, &session_cursor_name(id)).is_some();
        if persisted && !skip_row {
            ops.push(session_row(id, session, None));
        }
        let subscriptions = session
            .subscriptions
            .iter()
            .map(|(number, s)| DurableSubscription {
                number: *number,
                filter: s.filter.clone(),
                group: s.group.clone(),
                options_blob: s.options_blob.clone(),
            })
            .collect();
        let present = resumed.is_some();
        let attached =
            Box::new(SessionAttached { present, subscriptions, state: Vec::new(), handover: None });
        if cx.shared.authorizer.set_session_owner(id, conn) {
            cx.shared.invalidate_routes();
        }
        self.connections.entry(conn).attach(id, false);
        // The owner's own worker answers: messages come through it, and would overtake the answer of
        // another one.
        if persisted || !ops.is_empty() {
            // Also without operations: what is still being written for its last owner comes before.
            cx.shared.submit(ops, WriteMode::Durable, conn.worker, move |result| match result {
                Ok(_) => EventKind::SessionAttached { conn, request_id, attached, session: id },
                Err(error) => {
                    EventKind::Reply { conn, request_id, reply: Reply::Error(write_error(&error)) }
                }
            });
        } else if conn.worker == cx.worker {
            self.on_session_attached(cx, id, (conn, request_id), attached);
        } else {
            let event = EventKind::SessionAttached { conn, request_id, attached, session: id };
            cx.shared.events.post(conn.worker, BrokerEvent(event));
        }
        if let Some(ended) = ended {
            schedule_state_removal(cx, ended);
        }
    }

    /// A session is owned durably. Everything that was being written for an earlier owner has been by
    /// now, so its memory is whole.
    pub(crate) fn on_session_attached(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: u64,
        (conn, request_id): (ConnId, Option<RequestId>),
        mut attached: Box<SessionAttached>,
    ) {
        let Some(session) = self.sessions.map.get_mut(&id) else { return };
        if session.owner != Some(conn) || session.waiting.is_some() {
            return; // It has gone meanwhile, or is told to: what was left is for the next one.
        }
        session.attached = true;
        // What waited for the last owner is not asked for again: it counts as long as the policy.
        let authorizer = &cx.shared.authorizer;
        let left = session.handover.take();
        let left =
            left.filter(|left| left.0 == authorizer.epoch() || !authorizer.is_restricted(conn));
        attached.handover = left.map(|left| left.1);
        if attached.present {
            attached.state = read_session_state(cx, id);
        }
        cx.reply(conn, request_id, Reply::SessionAttached(attached));
        self.resume_deliveries(cx, id);
    }

    /// The owner knows what it owns: what waits for it begins to come.
    fn resume_deliveries(&mut self, cx: &mut RequestContext<'_>, id: u64) {
        let Some(session) = self.sessions.map.get(&id) else { return };
        let Some(conn) = session.owner else { return };
        let shared = |(number, durable): (&u32, &StoredSubscription)| {
            let binding = (durable.exchange.clone(), durable.filter.clone());
            Some((*number, durable.queue()?, binding))
        };
        let shares: Vec<_> = session.subscriptions.iter().filter_map(shared).collect();
        let permissions = cx.shared.authorizer.permissions(conn);
        let mut ops = Vec::new();
        for (number, queue, (exchange, filter)) in shares {
            // It is made again if somebody has removed it.
            if can_consume(&permissions, &queue)
                && self.create_shared_queue(cx, &queue, (&exchange, &filter), &mut ops).is_ok()
            {
                self.join_share(cx, conn, number, queue);
            }
        }
        if !ops.is_empty() {
            let create = PendingCreate::new(conn, None, &ops);
            cx.shared.submit(ops, WriteMode::Durable, cx.worker, move |result| match result {
                Ok(_) => EventKind::Noop,
                Err(error) => create.failed(&error),
            });
        }
        let held = self.sessions.held.remove(&id).unwrap_or_default();
        self.redeliver_unacked(cx, conn, held);
        self.resume_session(cx, id);
    }

    pub(crate) fn detach_session(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        detach: DetachSession,
    ) {
        let Some(id) = self.connections.get_mut(conn).and_then(|c| c.detach()) else {
            return cx.reply(conn, request_id, Reply::Done);
        };
        let held = self.take_unacked(conn, &detach.keep);
        if !held.is_empty() {
            self.sessions.held.insert(id, held);
        }
        self.remove_consumers(cx, conn);
        // The client sends them again to its next connection.
        self.drop_blocked(cx, conn);
        let Some(session) = self.sessions.map.get_mut(&id) else { return };
        if session.owner != Some(conn) {
            return;
        }
        session.owner = None;
        session.outstanding = 0;
        if session.attached {
            let epoch = cx.shared.authorizer.epoch();
            session.handover = detach.handover.map(|handover| Box::new((epoch, handover)));
        }
        if let Some(expiry) = detach.expiry {
            session.expiry = expiry;
        }
        if session.deleted {
            session.expiry = Expiry::After(0);
        }
        for (log, cursor) in session.cursors.iter_mut() {
            cursor.rewind(self.processed.get(log).copied().unwrap_or_default());
        }
        self.sessions.dirty.insert(id);
        let will = detach.will.filter(|will| {
            let Publish { to, record, .. } = &will.publish;
            let is_stored = record.retain || record.guarantee > DeliveryGuarantee::AtMostOnce;
            let within_quota = !is_stored || self.check_quotas(cx, to).is_ok();
            add(&cx.shared.counters.publishes_rejected, usize::from(!within_quota));
            within_quota
        });
        let session = self.sessions.map.get_mut(&id).expect("it was there");
        let clock = cx.shared.engine.clock_ms();
        let principal = cx.shared.authorizer.principal(conn);
        session.will = will.map(|will| {
            let at_ms = add_ms(clock, will.delay_ms);
            Box::new(Will { publish: will.publish, principal, at_ms })
        });
        let waiting = session.waiting.take();
        if waiting.is_none() {
            self.go_offline(cx, id, clock);
        }
        cx.reply(conn, request_id, Reply::Done);
        if let Some(waiting) = waiting {
            let (conn, request_id, attach) = *waiting;
            self.grant_session(cx, conn, request_id, &attach);
        } else {
            self.flush_soon(cx);
        }
    }

    /// A session has no owner from now on.
    fn go_offline(&mut self, cx: &mut RequestContext<'_>, id: u64, clock_ms: i64) {
        let Some(session) = self.sessions.map.get_mut(&id) else { return };
        if !session.expiry.is_durable() {
            return self.end_session(cx, id);
        }
        session.start_expiry(clock_ms);
        let rows = std::iter::once(session.row(id))
            .chain(session.will_row(id, &cx.shared.authorizer))
            .collect();
        let deadlines = session.deadlines(id).collect();
        self.store_deadlines(cx, rows, deadlines);
    }

    /// A will is due, unless the session was claimed since.
    pub(crate) fn on_will_due(&mut self, engine: &dyn Engine, due: Deadline) {
        let Some(session) = self.sessions.map.get_mut(&due.object) else {
            return self.on_delayed_due(engine, due);
        };
        let is_current = session.will.as_ref().is_some_and(|will| will.at_ms == due.at_ms);
        if is_current {
            let will = session.take_will(due.object);
            self.sessions.wills.extend(will);
        }
    }

    /// A session ends, unless it was claimed since.
    pub(crate) fn on_session_expiry(&mut self, cx: &mut RequestContext<'_>, due: Deadline) {
        let session = self.sessions.map.get(&due.object);
        if session.is_some_and(|session| session.expires_ms() == Some(due.at_ms)) {
            add(&cx.shared.counters.sessions_expired, 1);
            self.end_session(cx, due.object);
        }
    }

    /// A session ends for good.
    pub(super) fn end_session(&mut self, cx: &mut RequestContext<'_>, id: u64) {
        let mut ops = Vec::new();
        let ended = self.end_generation(cx, id, &mut ops);
        if !ops.is_empty() {
            cx.shared.submit(ops, WriteMode::Async, cx.worker, |_| EventKind::Noop);
        }
        if let Some(ended) = ended {
            schedule_state_removal(cx, ended);
        }
    }

    /// A life of a session ends: its will is due, its subscriptions and cursors go. Its number, if
    /// rows of its memory may be left.
    fn end_generation(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: u64,
        ops: &mut Vec<Op>,
    ) -> Option<u64> {
        // In the write by which it ends: a crash in between would give them to others.
        for (tag, delivery) in self.sessions.held.remove(&id).unwrap_or_default() {
            self.settle_one(cx, delivery, Settlement::Ack);
            ops.extend(settle_op(tag));
        }
        let mut session = self.sessions.remove(id)?;
        self.sessions.uncount_user(session.user.take());
        session.take_deadlines(id, ops);
        self.sessions.wills.extend(session.take_will(id));
        for (log, _) in session.cursors.iter() {
            ops.push(Op::Cursor { name: session_cursor_name(id), log: *log, state: None });
        }
        let mut routes = Vec::new();
        for (number, subscription) in session.subscriptions.iter() {
            ops.push(remove_subscription_op(id, *number));
            routes.extend(self.drop_durable(cx, id, *number, subscription));
        }
        self.unroute(cx, &routes);
        if !session.persisted {
            return None;
        }
        ops.push(Op::Remove { table: table::SESSIONS, key: session_cursor_name(id) });
        Some(id)
    }

    /// Nothing is written any more under the number of a life that has ended: its memory goes.
    pub(crate) fn delete_session_state(&mut self, cx: &RequestContext<'_>, id: u64) {
        let rows = read_session_state(cx, id).into_iter();
        let ops: Vec<Op> = rows
            .map(|(key, _)| Op::Remove { table: table::SESSION_STATE, key: session_key(id, &key) })
            .collect();
        if !ops.is_empty() {
            cx.shared.submit(ops, WriteMode::Async, cx.worker, |_| EventKind::Noop);
        }
    }

    /// A durable subscription is no more: how it is still routed to, unless it is shared.
    pub(crate) fn drop_durable(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: u64,
        number: u32,
        subscription: &StoredSubscription,
    ) -> Option<ActiveSubscription> {
        if let Some(queue) = subscription.queue() {
            self.leave_share(cx, &queue);
            return None;
        }
        self.keep_in_flight_pinned(id);
        let (exchange, filter) = (subscription.exchange.clone(), subscription.filter.clone());
        Some(ActiveSubscription {
            number,
            exchange,
            filter,
            target: RouteTarget::Durable { session: id, number },
        })
    }
}

/// Who a connection's sessions belong to.
fn user_of(cx: &RequestContext<'_>, conn: ConnId) -> Option<Arc<str>> {
    cx.shared.authorizer.user(conn)
}

pub(super) fn session_row(id: u64, session: &Session, ends_ms: Option<i64>) -> Op {
    let ms = match session.expiry {
        Expiry::Never => None,
        Expiry::After(ms) => Some(ms),
    };
    let value = meta::row::Writer::default()
        .bytes(&session.name)
        .optional_number(ms)
        .optional_number(ends_ms.map(i64::cast_unsigned))
        .bytes(session.user.as_deref().unwrap_or_default().as_bytes())
        .finish();
    Op::Put { table: table::SESSIONS, key: session_cursor_name(id), value }
}

/// Has the memory of a life that has ended removed, behind everything that is still being written:
/// a write without operations overtakes nothing.
fn schedule_state_removal(cx: &RequestContext<'_>, id: u64) {
    cx.shared
        .submit(Vec::new(), WriteMode::Async, cx.worker, move |_| EventKind::GenerationEnded(id));
}

fn read_session_state(cx: &RequestContext<'_>, id: u64) -> Vec<(Bytes, Bytes)> {
    let prefix = id.to_be_bytes();
    let (mut size, limit) = STATE_PAGE;
    let mut from = prefix.to_vec();
    let mut rows = Vec::new();
    loop {
        let page = cx.shared.engine.scan(table::SESSION_STATE, &from, size);
        let whole = page.len() < size;
        let last = page.last().map(|(key, _)| key.clone());
        let before = rows.len();
        let own = page.into_iter().take_while(|(key, _)| key.starts_with(&prefix));
        rows.extend(own.map(|(key, value)| (key.slice(prefix.len()..), value)));
        let Some(last) = last.filter(|_| !whole && rows.len() == before + size) else {
            return rows;
        };
        from = [&last[..], &[0]].concat();
        size = limit.min(size * 16);
    }
}

pub(crate) fn add_ms(clock_ms: i64, ms: u64) -> i64 {
    clock_ms.saturating_add(i64::try_from(ms).unwrap_or(i64::MAX))
}
