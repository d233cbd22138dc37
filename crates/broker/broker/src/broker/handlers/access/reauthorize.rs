//! Applies a policy change to existing connections. Each worker authorizes the state of its
//! affected connections again.
//!
//! ```text
//! queue consumers                 are cancelled, and the client is notified
//! shared consumers                check their receivers in each round; stopped ones are woken
//! delayed fetches, tail readers   fail with a permission error
//! sessions                        drop their buffered messages and read them again from the log
//! protocol send queues            are filtered by the protocol session, which gets a notice
//! subscriptions                   end if they are denied; others are left out of denied routes
//! bindings, rules of streams      are deleted if their creator is denied
//! options of exchanges            are suspended while their creator is denied
//! ```

use broker_api::{Binding, ConnId, Message, Notice, Scope, SessionAttached};
use bytes::Bytes;
use model::filter::Filter;
use security::{Action, Permissions, ResourceKind};
use storage::WriteMode;

use crate::auth::authorizer::AffectedConnections;
use crate::auth::creators::{Creators, RouteKey};
use crate::auth::denies;
use crate::auth::inboxes::is_inbox_filter;
use crate::auth::permissions::{can_consume, describe_permission};
use crate::broker::borrow::SessionHandler;
use crate::broker::handle::BrokerHandle;
use crate::broker::handlers::stream::register_capture;
use crate::broker::handlers::stream::rules::without_denied_rules;
use crate::broker::state::BrokerState;
use crate::context::Context;
use crate::context::ids::{QueueId, SessionId};
use crate::context::sink::ReplyTo;
use crate::context::tables::{OpenError, SCAN_PAGE_ROWS};
use crate::context::write_scope::CrossScopeWrite;
use crate::event::EventKind;
use crate::request_context::RequestContext;
use crate::routing::router::RouteTarget;
use crate::streams::registry::store_stream;

impl BrokerHandle {
    /// Authorizes this worker's affected connections again after a policy change.
    pub(crate) fn reauthorize(
        &mut self,
        cx: &mut RequestContext<'_>,
        affected: &AffectedConnections,
    ) {
        let broker = self.broker.clone();
        let shared = cx.shared;
        let worker = cx.worker;
        let is_affected =
            |conn: ConnId| conn.worker == worker && shared.authorizer.is_affected(affected, conn);
        Self::revoke_direct_routes(cx, affected);
        broker.lock().remove_denied_routes(cx);
        let connections = broker.lock().connections.with_sessions(is_affected);
        for (conn, _) in &connections {
            // What a link was told depends on its permissions, so it must connect again.
            if shared.router.is_link(*conn) {
                cx.sink.notice(*conn, Notice::Kicked);
            }
            let permissions = self.permissions.get(&shared.authorizer, *conn);
            for number in
                broker.lock().session_handler().end_denied_subscriptions(cx, *conn, &permissions)
            {
                cx.sink.notice(*conn, Notice::ConsumerCancelled(number));
            }
        }
        let consumers = broker.lock().queues.consumers_where(is_affected);
        for (conn, number, queue) in consumers {
            let permissions = self.permissions.get(&shared.authorizer, conn);
            let checked = match can_consume(&permissions, &queue) {
                true => denies::check_queue_sources(&broker.lock().catalog, &permissions, &queue),
                false => Err(describe_permission((Action::Consume, ResourceKind::Queue, &queue))),
            };
            if let Err(denied_action) = checked {
                broker.lock().queue_handler().cancel(cx, conn, number);
                cx.sink.notice(conn, Notice::ConsumerCancelled(number));
                cx.deny(conn, denied_action);
            }
        }
        broker.lock().consumers.on_policy_changed(cx);
        self.reauthorize_fetches(cx, is_affected);
        self.reauthorize_tail_readers(cx, is_affected);
        let subscribers = connections.iter().map(|(conn, _)| *conn);
        for conn in shared.authorizer.logged_in(affected, worker).into_iter().chain(subscribers) {
            cx.sink.set_rate_limit(conn, &shared.authorizer.rate_limits(conn));
        }
        for (conn, session) in connections {
            if let Some(session) = session {
                let state = &mut *broker.lock();
                let allowed = |message: &Message| {
                    message
                        .subject()
                        .is_none_or(|subject| shared.authorizer.can_receive(conn, subject))
                };
                let (connections, commits) = (&state.connections, &state.commits);
                state.sessions.reread_pending(cx, connections, commits, session, allowed);
            }
            let permissions = self.permissions.get(&shared.authorizer, conn);
            if !permissions.allows_all(Action::Consume, ResourceKind::Subject) {
                cx.sink.notice(conn, Notice::PermissionsReduced(Scope(permissions)));
            }
        }
    }

    /// Ends this worker's waiting reads that a deny for a new origin of their stream covers.
    pub(crate) fn reauthorize_readers(&mut self, cx: &mut RequestContext<'_>) {
        let worker = cx.worker;
        let is_affected = |conn: ConnId| conn.worker == worker;
        self.reauthorize_fetches(cx, is_affected);
        self.reauthorize_tail_readers(cx, is_affected);
    }
}

impl BrokerState {
    /// Restores what authorization knows about streams and routes. It also completes a policy
    /// change that a crash has interrupted.
    pub(crate) fn restore_authorization(
        &mut self,
        cx: &RequestContext<'_>,
    ) -> Result<(), OpenError> {
        cx.shared.authorizer.add_streams(self.catalog.streams().chain(self.catalog.filter_views()));
        self.creators = Creators::restore(&*cx.shared.engine)?;
        for queue in self.catalog.queues() {
            let creators = self.policies.creators_of(
                &cx.shared.protocols.0,
                &self.creators,
                &queue.declaration,
            );
            self.queues.set_creators(QueueId(queue.log), creators);
        }
        self.remove_denied_routes(cx);
        Ok(())
    }

    /// Deletes the bindings and stream rules whose creators are denied one of their ends. A creator
    /// that has only lost an allow grant, or was deleted, keeps them, because other users rely on them.
    fn remove_denied_routes(&mut self, cx: &RequestContext<'_>) {
        let authorizer = &cx.shared.authorizer;
        if !self.creators.take_changed(authorizer) {
            return;
        }
        let is_denied = |binding: &&Binding| {
            let Some(creator) = self.creators.get(&RouteKey::binding(binding)) else {
                return false;
            };
            let checked = denies::check_binding(&creator.permissions(authorizer), binding);
            let Err(denied_action) = checked else { return false };
            tracing::warn!(
                target = ?binding.target,
                filter = %binding.filter,
                "deleting a binding: its creator is denied {denied_action}"
            );
            cx.deny_principal(&creator.principal, None, denied_action);
            true
        };
        let denied: Vec<Binding> = self.catalog.bindings().filter(is_denied).cloned().collect();
        for ops in self.queue_handler().unbind(cx, &denied).chunks(SCAN_PAGE_ROWS) {
            cx.submit_detached(ops.to_vec(), WriteMode::Durable);
        }
        let exchanges = self.catalog.exchanges_after(b"").filter(|declared| {
            self.policies.exchange(&cx.shared.protocols.0, declared).options.is_some()
        });
        for declared in exchanges.cloned().collect::<Vec<_>>() {
            self.queue_handler().set_effective_exchange(cx, &declared);
        }
        for stream in without_denied_rules(&self.catalog, &self.creators, cx) {
            let (old, mut ops) = (self.catalog.stream(&stream.name).cloned(), Vec::new());
            let old = old.map(|old| old.options).unwrap_or_default();
            self.stream_handler().record_rule_creators(
                cx,
                &stream.name,
                &old,
                &stream.options,
                &mut ops,
            );
            store_stream(&mut self.catalog, &cx.shared.shards, &stream, &mut ops);
            register_capture(cx, &stream);
            // If the write fails, the next start removes the rule again.
            let kind = Some(CrossScopeWrite::Catalog);
            cx.shared.submit_as(kind, ops, WriteMode::Durable, cx.worker, |_| EventKind::Noop);
        }
    }
}

impl SessionHandler<'_> {
    /// Ends the live and durable subscriptions of a connection that a grant denies, and returns
    /// their numbers.
    fn end_denied_subscriptions(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        permissions: &Permissions,
    ) -> Vec<u32> {
        let mut denied = Vec::new();
        let mut check = |number: u32, filter: &Filter, group: Option<&Bytes>| {
            let checked = denies::check_subscription(permissions, filter, group);
            denied.extend(checked.err().map(|denied_action| (number, denied_action)));
        };
        for live in self.connections.get(conn).iter().flat_map(|state| state.subscriptions()) {
            let group = if let RouteTarget::Member { group, .. } = &live.target {
                Some(&**group)
            } else {
                None
            };
            check(live.number, &live.filter, group);
        }
        let session = self.connections.session_of(conn).and_then(|id| self.sessions.get(id));
        for (number, durable) in session.iter().flat_map(|session| session.subscriptions.iter()) {
            check(*number, &durable.filter, durable.queue().as_ref());
        }
        let end = |(number, denied_action)| {
            self.unsubscribe(cx, ReplyTo::silent(conn), number);
            cx.deny(conn, denied_action);
            number
        };
        denied.into_iter().map(end).collect()
    }

    /// Authorizes the subscriptions of a resumed session, because its user's grants may have
    /// changed while it was offline, and claims the inboxes that they name.
    pub(crate) fn reauthorize_session(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        id: SessionId,
        attached: &mut SessionAttached,
    ) {
        let permissions = cx.shared.authorizer.permissions(conn);
        if !self.end_denied_subscriptions(cx, conn, &permissions).is_empty() {
            attached
                .subscriptions
                .retain(|durable| self.sessions.has_subscription(id, durable.number));
        }
        let Some(session) = self.sessions.get(id) else { return };
        for (number, durable) in session.subscriptions.iter() {
            if is_inbox_filter(&durable.exchange, &durable.filter) {
                cx.shared.authorizer.claim_inbox(conn, *number, &durable.exchange, &durable.filter);
                cx.shared.router.invalidate();
            }
        }
    }
}
