//! Applies a policy change or a renewed login to existing connections. Each worker authorizes the
//! state of its affected connections again.
//!
//! ```text
//! queue consumers                 are cancelled, and the client is notified
//! unsettled deliveries of queues  return to their queues
//! shared consumers                check their receivers in each round; stopped ones are woken
//! delayed fetches, tail readers   fail with a permission error
//! sessions                        drop their buffered messages and read them again from the log
//! protocol send queues            are filtered by the protocol session, which gets a notice
//! subscriptions                   end if they are denied; others are left out of denied routes
//! shared subscriptions            keep their queues, and continue when the permission returns
//! bindings of temporary queues    are deleted if their connection could not create them again
//! bindings, rules of streams      are deleted if their creator is denied
//! options of exchanges            are suspended while their creator is denied
//! ```
//!
//! Publishes and open transactions need no step here, because each publish and each commit is
//! authorized. A commit also fails if one of its deliveries has returned to its queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_api::{
    BindTarget, Binding, ConnId, Message, Notice, QueueDeclaration, Scope, SessionAttached,
};
use bytes::Bytes;
use model::filter::Filter;
use model::generated_names::is_generated_queue;
use security::{Action, Permissions, ResourceKind};
use storage::WriteMode;

use super::authorize::check_rebind;
use super::authorize_settlement::{check_consumer, check_settlement, check_subscription_consumer};
use crate::auth::authorizer::AffectedConnections;
use crate::auth::creators::{Creators, RouteKey};
use crate::auth::denies;
use crate::auth::inboxes::is_inbox_filter;
use crate::auth::principal::user_name;
use crate::broker::borrow::SessionHandler;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::capture::register_capture;
use crate::broker::handlers::stream::rules::without_denied_rules;
use crate::broker::state::TenantState;
use crate::context::Context;
use crate::context::ids::{QueueId, SessionId};
use crate::context::sink::ReplyTo;
use crate::context::tables::{OpenError, SCAN_PAGE_ROWS};
use crate::context::write_scope::CrossScopeWrite;
use crate::event::EventKind;
use crate::queues::placeholders::is_placeholder;
use crate::request_context::RequestContext;
use crate::routing::router::RouteTarget;
use crate::streams::copy_origins;
use crate::streams::registry::store_stream;

impl TenantHandle {
    /// Authorizes this worker's affected connections again after a policy change.
    pub(crate) fn reauthorize(
        &mut self,
        cx: &mut RequestContext<'_>,
        affected: &AffectedConnections,
    ) {
        Self::revoke_direct_routes(cx, affected);
        let mut state = self.broker.lock();
        let deleted_bindings = state.remove_denied_routes(cx);
        state.requeue_deliveries_through(cx, &deleted_bindings);
        drop(state);

        let authorizer = &cx.shared.authorizer;
        let mut conns = self.broker.lock().receivers_on(cx.worker);
        conns.retain(|conn| authorizer.is_affected(affected, *conn));
        // The rate limits also apply to the connections that only publish.
        conns.extend(authorizer.logged_in(affected, cx.worker));
        for conn in conns {
            self.reauthorize_connection(cx, conn);
            cx.sink.set_rate_limit(conn, &authorizer.rate_limits(conn));
        }
        self.broker.lock().consumers.on_policy_changed(cx);
    }

    /// Applies the other permissions of a renewed login. Any client can renew its login, so this
    /// visits only the state of its own connection.
    pub(crate) fn on_permissions_renewed(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        cx.shared.router.invalidate();
        self.reauthorize_connection(cx, conn);
        self.broker.lock().consumers.on_policy_changed(cx);

        // A waiting call has the identity with which it has started, so it must end.
        if let Some(services) = &cx.shared.services {
            services.on_disconnect(conn);
        }
    }

    /// Ends everything that a connection of this worker is no longer permitted to do.
    pub(crate) fn reauthorize_connection(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        debug_assert_eq!(conn.worker, cx.worker, "a worker caches only its own permissions");
        let permissions = self.permissions.get(&cx.shared.authorizer, conn);

        // Make a leaf link reconnect, because what it was told depends on its old permissions.
        if cx.shared.router.is_link(conn) {
            cx.sink.notice(conn, Notice::Kicked);
        }

        let mut state = self.broker.lock();
        let ended = state.session_handler().end_denied_subscriptions(cx, conn, &permissions);
        let mut notices: Vec<_> = ended.into_iter().map(Notice::ConsumerCancelled).collect();

        let temporary = state.temporary_queues(cx, conn);
        // Cancel consumers before unbinding temporary queues, because the check of a consumer reads
        // its queue's bindings.
        let cancelled = state.cancel_denied_consumers(cx, conn, &permissions, &temporary);
        state.requeue_denied_deliveries(cx, conn, &permissions);
        for (notice, queue) in cancelled {
            state.queue_handler().on_consumer_left(cx, queue);
            state.queues.schedule_dispatch(cx, queue);
            notices.push(notice);
        }
        state.unbind_temporary_queues(cx, conn, &permissions, temporary);
        state.session_handler().rejoin_shares(cx, conn, &permissions);
        drop(state);

        for notice in notices {
            cx.sink.notice(conn, notice);
        }

        self.reauthorize_fetches(cx, conn);
        self.reauthorize_tail_readers(cx, conn);
        self.broker.lock().drop_denied_deliveries(cx, conn, permissions);
    }

    /// Ends this worker's waiting reads that a deny for a new origin of their stream covers.
    pub(crate) fn reauthorize_readers(&mut self, cx: &mut RequestContext<'_>) {
        let mut conns: BTreeSet<ConnId> = self.broker.lock().readers().collect();
        conns.retain(|conn| conn.worker == cx.worker);
        for conn in conns {
            self.reauthorize_fetches(cx, conn);
            self.reauthorize_tail_readers(cx, conn);
        }
    }
}

impl TenantState {
    /// Returns the connections that wait for the records of a stream, possibly more than once.
    fn readers(&self) -> impl Iterator<Item = ConnId> {
        let tail_readers = self.tail_readers.iter().map(|((conn, _), _)| conn);
        self.fetches.connections().chain(tail_readers)
    }

    /// Returns the connections of a worker that can receive messages without a further request.
    fn receivers_on(&self, worker: u16) -> BTreeSet<ConnId> {
        let all = self.connections.ids().chain(self.queues.client_ids()).chain(self.readers());
        // A placeholder has no login. Its connection is authorized when it returns.
        all.filter(|conn| conn.worker == worker && !is_placeholder(*conn)).collect()
    }

    /// Returns the declaration of a queue. The catalog has only those of durable queues.
    fn declaration_of(&self, queue: &Bytes) -> Option<&QueueDeclaration> {
        Some(&self.queues.get(self.queues.id(queue)?)?.declaration)
    }

    /// Returns the queues that serve a connection as subscriptions. These are its exclusive queues, and
    /// those with a generated name or with auto-delete that it consumes and only its user has bound.
    fn temporary_queues(&self, cx: &RequestContext<'_>, conn: ConnId) -> BTreeSet<Bytes> {
        let principal = cx.shared.authorizer.principal(conn);
        let is_own = |binding: &Binding| {
            let creator = self.creators.get(&RouteKey::binding(binding));
            let creator = creator.and_then(|creator| creator.principal.as_deref());
            user_name(creator) == user_name(principal.as_deref())
        };
        let is_temporary = |name: &Bytes| {
            let is_auto_delete = self.declaration_of(name).is_some_and(|it| it.auto_delete);
            let target = BindTarget::Queue(name.clone());
            (is_auto_delete || is_generated_queue(name))
                && self.catalog.bindings_to(&target).all(is_own)
        };

        let consumed = self.queues.consumed_by(conn).into_iter().map(|(_, name)| name);
        consumed.filter(is_temporary).chain(self.queues.exclusive_to(conn)).collect()
    }

    /// Cancels the queue consumers that a connection could not start again. Returns the notice for
    /// the client and the queue of each.
    fn cancel_denied_consumers(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        permissions: &Permissions,
        temporary: &BTreeSet<Bytes>,
    ) -> Vec<(Notice, QueueId)> {
        let mut cancelled = Vec::new();
        for (number, queue) in self.queues.consumed_by(conn) {
            let is_subscription = temporary.contains(&queue)
                || self.declaration_of(&queue).is_some_and(|it| it.options().is_subscription);
            let checked = if is_subscription {
                check_subscription_consumer(&self.catalog, permissions, &queue)
            } else {
                check_consumer(&self.catalog, permissions, &queue)
            };
            if let Err(denial) = checked
                && let Some(id) = self.queues.id(&queue)
                && let Some(notice) = self.queues.revoke_consumer(cx, conn, number)
            {
                cx.deny(conn, denial);
                cancelled.push((notice, id));
            }
        }
        cancelled
    }

    /// Returns the deliveries that a connection can no longer settle to their queues. Its denied
    /// consumers must be cancelled first, or they would get the messages again.
    fn requeue_denied_deliveries(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        permissions: &Permissions,
    ) {
        let mut denied = self.queues.with_deliveries_to(conn);
        denied
            .retain(|id| check_settlement(&self.catalog, &self.queues, permissions, *id).is_err());
        if !denied.is_empty() {
            self.queues.revoke_deliveries(cx, &mut self.timers, &self.connections, conn, &denied);
        }
    }

    /// Deletes the bindings of a connection's temporary queues that it could not create again. Unlike
    /// other bindings, these serve nobody else.
    fn unbind_temporary_queues(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        permissions: &Permissions,
        temporary: BTreeSet<Bytes>,
    ) {
        let mut denied = Vec::new();
        for queue in temporary {
            for binding in self.catalog.bindings_to(&BindTarget::Queue(queue)) {
                if let Err(denial) = check_rebind(permissions, binding) {
                    cx.deny(conn, denial);
                    denied.push(binding.clone());
                }
            }
        }
        if !denied.is_empty() {
            self.delete_bindings(cx, &denied);
        }
    }

    pub(crate) fn delete_bindings(&mut self, cx: &RequestContext<'_>, bindings: &[Binding]) {
        for ops in self.queue_handler().unbind(cx, bindings).chunks(SCAN_PAGE_ROWS) {
            cx.submit_detached(ops.to_vec(), WriteMode::Durable);
        }
    }

    /// Removes the denied messages from those that wait for a connection, in its session here and in
    /// the send queue of its protocol.
    fn drop_denied_deliveries(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        permissions: Arc<Permissions>,
    ) {
        // A connection that has never subscribed or consumed has no such messages.
        let Some(connection) = self.connections.get(conn) else { return };

        if let Some(session) = connection.session() {
            let authorizer = &cx.shared.authorizer;
            let is_allowed = |message: &Message| {
                message.subject().is_none_or(|subject| authorizer.can_receive(conn, subject))
            };
            self.sessions.reread_pending(cx, &self.connections, &self.commits, session, is_allowed);
        }
        if !permissions.allows_all(Action::Consume, ResourceKind::Subject) {
            cx.sink.notice(conn, Notice::PermissionsReduced(Scope(permissions)));
        }
    }

    /// Restores what authorization knows about streams and routes. It also completes a policy
    /// change that a crash has interrupted.
    pub(crate) fn restore_authorization(
        &mut self,
        cx: &RequestContext<'_>,
    ) -> Result<(), OpenError> {
        cx.shared.authorizer.add_streams(self.catalog.streams().chain(self.catalog.filter_views()));
        copy_origins::restore(&cx.shared.authorizer, &*cx.shared.engine)?;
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
    /// Returns the deleted bindings.
    fn remove_denied_routes(&mut self, cx: &RequestContext<'_>) -> Vec<Binding> {
        let has_changed = self.creators.take_changed(&cx.shared.authorizer);
        if !has_changed {
            return Vec::new();
        }

        let deleted_bindings = self.remove_denied_bindings(cx);

        // Applying the options of an exchange suspends or resumes them, depending on their creator.
        let exchanges = self.catalog.exchanges_after(b"").filter(|declared| {
            self.policies.exchange(&cx.shared.protocols.0, declared).options.is_some()
        });
        for declared in exchanges.cloned().collect::<Vec<_>>() {
            self.queue_handler().set_effective_exchange(cx, &declared);
        }

        self.remove_denied_stream_rules(cx);
        deleted_bindings
    }

    /// Requeues the deliveries that can have come through a deleted binding, on each connection that
    /// is denied that binding. The later check of the connection sees only the remaining bindings.
    fn requeue_deliveries_through(&mut self, cx: &mut RequestContext<'_>, deleted: &[Binding]) {
        let mut by_queue: BTreeMap<QueueId, Vec<&Binding>> = BTreeMap::new();
        for binding in deleted {
            if let BindTarget::Queue(name) = &binding.target
                && let Some(id) = self.queues.id(name)
            {
                by_queue.entry(id).or_default().push(binding);
            }
        }
        if by_queue.is_empty() {
            return;
        }

        let conns: BTreeSet<_> =
            self.queues.client_ids().filter(|conn| !is_placeholder(*conn)).collect();
        for conn in conns {
            let permissions = cx.shared.authorizer.permissions(conn);
            let mut denied = self.queues.with_deliveries_to(conn);
            denied.retain(|id| {
                let mut bindings = by_queue.get(id).into_iter().flatten();
                bindings.any(|binding| denies::check_binding(&permissions, binding).is_err())
            });
            if !denied.is_empty() {
                self.queues.revoke_deliveries(
                    cx,
                    &mut self.timers,
                    &self.connections,
                    conn,
                    &denied,
                );
            }
        }
    }

    fn remove_denied_bindings(&mut self, cx: &RequestContext<'_>) -> Vec<Binding> {
        let mut denied = Vec::new();
        for binding in self.catalog.bindings() {
            // No creator is recorded for anonymous clients before the first user exists.
            let Some(creator) = self.creators.get(&RouteKey::binding(binding)) else { continue };
            let permissions = creator.permissions(&cx.shared.authorizer);
            let Err(denial) = denies::check_binding(&permissions, binding) else { continue };

            tracing::warn!(
                target = ?binding.target,
                filter = %binding.filter,
                "deleting a binding: its creator is denied {denial}"
            );
            cx.deny_principal(&creator.principal, None, denial);
            denied.push(binding.clone());
        }
        self.delete_bindings(cx, &denied);
        denied
    }

    fn remove_denied_stream_rules(&mut self, cx: &RequestContext<'_>) {
        for stream in without_denied_rules(&self.catalog, &self.creators, cx) {
            let old = self.catalog.stream(&stream.name);
            let old_options = old.map(|old| old.options.clone()).unwrap_or_default();
            let mut ops = Vec::new();
            self.stream_handler().record_rule_creators(
                cx,
                &stream.name,
                &old_options,
                &stream.options,
                &mut ops,
            );
            store_stream(
                &mut self.catalog,
                &cx.shared.shards,
                &cx.shared.bucket_streams,
                &stream,
                &mut ops,
            );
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
            if let Err(denial) = denies::check_subscription(permissions, filter, group) {
                denied.push((number, denial));
            }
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
            // Do not end a shared subscription, because ending the last one would delete its queue
            // with all waiting messages. A deny only cancels its consumer of that queue.
            let is_shared = durable.queue().is_some();
            if !is_shared {
                check(*number, &durable.filter, None);
            }
        }

        let mut ended = Vec::with_capacity(denied.len());
        for (number, denial) in denied {
            self.unsubscribe(cx, ReplyTo::silent(conn), number);
            cx.deny(conn, denial);
            ended.push(number);
        }
        ended
    }

    /// Restarts the consumers of shared subscriptions whose permission has returned. MQTT cannot tell
    /// a client that its consumer was cancelled, so the client would not subscribe again.
    fn rejoin_shares(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        permissions: &Permissions,
    ) {
        let suspended = self.queues.suspended_shares(conn);
        let mut stopped: BTreeMap<u32, Bytes> =
            suspended.map(|(number, queue)| (number, queue.clone())).collect();

        // A session that was resumed without the permission has never started its consumers. One
        // that is still attaching starts them after the reply.
        let session = self.connections.session_of(conn).and_then(|id| self.sessions.get(id));
        if let Some(session) = session.filter(|session| session.is_attached()) {
            for (number, durable) in session.subscriptions.iter() {
                if !self.queues.has_consumer(conn, *number)
                    && let Some(queue) = durable.queue()
                {
                    stopped.insert(*number, queue);
                }
            }
        }

        for (number, queue) in stopped {
            let exists = self.queues.id(&queue).is_some();
            if exists && check_consumer(self.catalog, permissions, &queue).is_ok() {
                self.join_share(cx, conn, number, queue);
            }
        }
    }

    /// Authorizes the subscriptions and reserved deliveries of a resumed session, because its user's
    /// grants may have changed while it was offline, and claims the inboxes of the subscriptions.
    pub(crate) fn reauthorize_session(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        id: SessionId,
        attached: &mut SessionAttached,
    ) {
        let permissions = cx.shared.authorizer.permissions(conn);
        let ended = self.end_denied_subscriptions(cx, conn, &permissions);
        if !ended.is_empty() {
            attached
                .subscriptions
                .retain(|durable| self.sessions.has_subscription(id, durable.number));
        }

        let mut denied = self.queues.with_deliveries_held_for(id);
        denied.retain(|queue| {
            check_settlement(self.catalog, self.queues, &permissions, *queue).is_err()
        });
        if !denied.is_empty() {
            self.queues.revoke_held(cx, self.timers, self.connections, id, &denied);
        }

        let Some(session) = self.sessions.get(id) else {
            debug_assert!(false, "the caller has confirmed the attach under this lock");
            return;
        };
        for (number, durable) in session.subscriptions.iter() {
            if is_inbox_filter(&durable.exchange, &durable.filter) {
                cx.shared.authorizer.claim_inbox(conn, *number, &durable.exchange, &durable.filter);
                cx.shared.router.invalidate();
            }
        }
    }
}
