//! Adds, replaces and removes live and durable subscriptions.
//!
//! A live subscription belongs to a connection, and a durable one to a session. A mark is a
//! position in the order of retained messages: a new subscription gets the earlier ones from the
//! retained store, and the later ones through its route.
//!
//! A carried session ends with its connection, but was stored for the shard's next leader. The
//! overlap of a connection is the number of its subscriptions that can match one subject.

use broker_api::{
    ClientEventKind, ConnId, Limit, Reply, RequestError, RequestId, SendRetained, Subscribe,
    SubscriptionDetails, SubscriptionGroup,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;
use security::Denial;
use storage::{LogId, Op, WriteMode};

use crate::broker::borrow::SessionHandler;
use crate::broker::handlers::access::admission::{Lifetime, ROW_BYTES};
use crate::broker::handlers::client_events::{
    describe_consumer, describe_subscription, report_subscribe, report_subscription,
};
use crate::broker::handlers::sharding::relay::demand::wait_for_relays;
use crate::connections::{ActiveSubscription, ConnectionStates};
use crate::context::ids::SessionId;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::tables::table;
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::publish::pending::PendingCreate;
use crate::queues::clients::CONSUMER_BYTES;
use crate::request_context::RequestContext;
use crate::retained::delivery::RetainedDelivery;
use crate::routing::cost::CostEntry;
use crate::routing::exclusive::{SubscriptionKey, SubscriptionOwner};
use crate::routing::groups::group_key;
use crate::routing::router::{
    GroupMember, LiveMode, RouteTarget, index_memory, live_subscription_memory,
};
use crate::sessions::Sessions;
use crate::sessions::memory::{CURSOR_BYTES, subscription_memory};
use crate::sessions::subscription::{StoredSubscription, remove_subscription_op, subscription_row};

/// Maximum number of partitions that a new durable subscription can reach. It gets a cursor on each
/// of them in one step.
const PARTITIONS_MAX: usize = 20_000;
/// The approximate size of a stored row of a session, without its names.
const STORED_ROW_BYTES: usize = 64;
/// The mark in the retained store for a subscription that gets its messages from a queue.
const NO_RETAINED_MARK: u64 = 0;

/// The subscription that a new one with the same number replaces.
#[derive(Default)]
pub(crate) struct ReplacedSubscription {
    /// Its router entries. They are removed atomically with adding the new ones, so that no message
    /// is missed in between.
    pub(crate) routes: Vec<ActiveSubscription>,
    durable: Option<StoredSubscription>,
}

impl SessionHandler<'_> {
    /// Reserves a filter for a subscription. Returns `false` if another subscription has it.
    fn reserve_exclusive(
        &mut self,
        exchange: &Exchange,
        filter: &Filter,
        subscription: SubscriptionKey,
    ) -> bool {
        let Self { exclusive, connections, sessions, .. } = self;
        let is_subscribed = |key: &_, owner| has_exclusive(connections, sessions, key, owner);
        exclusive.reserve(exchange, filter, subscription, is_subscribed)
    }

    /// Releases the filters of the exclusive subscriptions that have ended.
    pub(crate) fn sweep_exclusive(&mut self) {
        let Self { exclusive, connections, sessions, .. } = self;
        exclusive.sweep(|key, owner| has_exclusive(connections, sessions, key, owner));
    }

    /// Checks the limits on the number, the memory and the matching work of subscriptions.
    /// `session` is the session that will own a durable subscription.
    pub(super) fn admit_subscription(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        session: Option<SessionId>,
        subscribe: &Subscribe,
        is_new: bool,
    ) -> Result<(), RequestError> {
        let Subscribe { number, exchange, filter, group, .. } = subscribe;
        let limit = cx.shared.node.get().limits.max_subscriptions;
        let quota = cx.shared.authorizer.quota(conn).subscriptions;
        let limit = quota.and_then(|quota| quota.try_into().ok()).unwrap_or(limit);
        let state = self.connections.get(conn);
        let attached_session = self.connections.session_of(conn);
        let count = state.map_or(0, |state| state.subscriptions().len())
            + attached_session.map_or(0, |id| self.sessions.subscriptions(id));
        if is_new && count >= limit {
            return Err(RequestError::Limit(Limit::SubscriptionsPerConnection));
        }

        let current_filter = match session {
            Some(id) => self
                .sessions
                .get(id)
                .and_then(|session| Some(&session.subscriptions.get(number)?.filter)),
            None => state.and_then(|state| state.filter_of(*number)),
        };
        // A repeated subscription needs no further memory or matching work, so admit it.
        if current_filter == Some(filter) {
            return Ok(());
        }

        let queue = self.queue_for(subscribe, filter);
        let route_bytes = if queue.is_some() { CONSUMER_BYTES } else { index_memory(filter) };
        if session.is_some() {
            self.admit_durable_subscription(cx, subscribe, route_bytes)?;
        } else {
            let key_bytes = group.as_ref().map(|group| group_key(group, filter).len());
            let bytes = route_bytes + live_subscription_memory(filter, key_bytes);
            self.admission().admit(cx, Lifetime::Connection, bytes)?;
        }

        // Check the matching work only for a subscription without a queue. That of a shared queue
        // is checked when the queue is created.
        if queue.is_none() {
            self.admission().admit_route(cx, exchange, CostEntry::routed(filter, 0), None)?;
            self.admit_overlap(cx, conn, count, filter)?;
        }
        Ok(())
    }

    /// Checks the number of partitions and the memory of a durable subscription.
    fn admit_durable_subscription(
        &mut self,
        cx: &RequestContext<'_>,
        subscribe: &Subscribe,
        route_bytes: usize,
    ) -> Result<(), RequestError> {
        let Subscribe { filter, group, options_blob, .. } = subscribe;
        let logs = if group.is_some() {
            0
        } else {
            self.logs_for_filter(cx, filter).take(PARTITIONS_MAX + 1).count()
        };
        if logs > PARTITIONS_MAX {
            add(&cx.counters().state_requests_rejected, 1);
            return Err(RequestError::Limit(Limit::PartitionsPerDurableSubscription));
        }
        // Each log can need a new cursor, and the subscription and the cursors have rows.
        let stored_bytes = subscription_memory(filter, group.as_ref(), options_blob.len(), logs);
        let cursor_bytes = logs * (CURSOR_BYTES + ROW_BYTES);
        let bytes = route_bytes + 2 * stored_bytes + cursor_bytes;
        self.admission().admit(cx, Lifetime::Shared, bytes)
    }

    /// Adds a subscription, which replaces the connection's subscription with the same number.
    pub(crate) fn subscribe(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        mut subscribe: Subscribe,
    ) {
        let conn = reply_to.conn;
        if model::system_subjects::is_admin_filter(&subscribe.filter) {
            subscribe.exchange = crate::routing::audit::audit_exchange();
        }

        let attached_session = self.connections.session_of(conn);
        let number = subscribe.number;
        let session_of_replaced =
            attached_session.filter(|id| self.sessions.has_subscription(*id, number));
        let is_new = session_of_replaced.is_none()
            && !self.connections.get(conn).is_some_and(|state| state.has_subscription(number));
        // A replaced durable subscription stays durable and keeps its pending messages, even if the
        // session now ends with its connection.
        let is_stored = subscribe.durable || self.joins_carried_session(conn, &subscribe);
        let durable_session = if is_stored { attached_session } else { session_of_replaced };
        if let Err(error) = self.admit_subscription(cx, conn, durable_session, &subscribe, is_new) {
            return cx.reject(reply_to, error);
        }

        let filter = subscribe.filter.detached();
        let exchange = subscribe.exchange.clone();
        if let Err(error) = self.reserve_filter(cx, conn, durable_session, &subscribe, &filter) {
            return cx.reject(reply_to, error);
        }

        // A shared subscription can get its messages from a queue.
        let mut ops = Vec::new();
        let queue = self.queue_for(&subscribe, &filter);
        if let Some(queue) = &queue
            && let Err(error) = self.create_shared_queue(cx, queue, &exchange, &filter, &mut ops)
        {
            return cx.reject(reply_to, error);
        }

        let retained_mark = self.install_subscription(
            cx,
            conn,
            durable_session,
            subscribe,
            &filter,
            queue,
            &mut ops,
        );
        // Ask the matching partitions on other shards to send their records here.
        self.relay_handler().start_relays(cx, conn, &exchange, &filter);
        let retained = retained_mark.map(|mark| {
            Box::new(RetainedDelivery { conn, number, exchange, filter, mark, after: None })
        });

        // A durable subscription waits for a write even without operations, because an earlier
        // identical request may still be in flight.
        if ops.is_empty() && durable_session.is_none() {
            return self.confirm_subscription(cx, reply_to, retained);
        }
        let create = PendingCreate::new(reply_to, &ops).with_subscription(is_new.then_some(number));
        cx.submit(ops, WriteMode::Durable, cx.worker, move |result| match result {
            Ok(_) => EventKind::Subscribed { reply_to, retained },
            Err(error) => EventKind::create_failed(create, &error),
        });
    }

    /// Returns `true` if a subscription must be stored because a handover has stored the others of
    /// its clean session. A message that matches several of them is then still delivered once.
    fn joins_carried_session(&self, conn: ConnId, subscribe: &Subscribe) -> bool {
        let session = self.connections.session_of(conn).and_then(|id| self.sessions.get(id));
        subscribe.group.is_none() && session.is_some_and(|session| session.is_carried())
    }

    /// Returns the connections whose sessions have live subscriptions with acknowledgements, which
    /// must miss no message in a handover. Each comes with the size of the rows that it needs.
    pub(crate) fn clean_sessions_to_store(&self, cx: &RequestContext<'_>) -> Vec<(ConnId, usize)> {
        let has_acks = |active: &ActiveSubscription| matches!(active.target, RouteTarget::Live { mode, .. } if mode.manual_ack);
        let stored_bytes = |active: &ActiveSubscription| {
            let cursors = self.logs_for_filter(cx, &active.filter).count();
            active.filter.memory() + (1 + cursors) * STORED_ROW_BYTES
        };

        let mut sessions = Vec::new();
        for conn in self.connections.ids() {
            if let Some(state) = self.connections.get(conn)
                && let Some(name) = state.session().and_then(|id| self.sessions.name_of(id))
                && state.subscriptions().iter().any(has_acks)
            {
                let bytes: usize = state.subscriptions().iter().map(stored_bytes).sum();
                sessions.push((conn, STORED_ROW_BYTES + name.len() + bytes));
            }
        }
        sessions.sort_unstable();
        sessions
    }

    /// Gives a clean session the rows and cursors of a durable one, so that the next leader keeps
    /// its messages until the connection returns. It still ends with its connection (ADR 118).
    pub(crate) fn store_clean_session(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        ops: &mut Vec<Op>,
    ) {
        // The connection can have closed since it was listed.
        let Some(id) = self.connections.session_of(conn) else { return };
        self.sessions.store_connected(&cx.shared.authorizer, id, ops);

        for active in self.connections.entry(conn).take_subscriptions() {
            let RouteTarget::Live { no_local, .. } = active.target else {
                // The member of a group without a queue gets its messages at most once.
                self.connections.entry(conn).add_subscription(active);
                continue;
            };
            // The other options follow when the connection repeats its requests.
            let filter = active.filter.clone();
            let live = Subscribe::live(active.number, active.exchange.clone(), filter.clone());
            let replaced = ReplacedSubscription { routes: vec![active], durable: None };
            self.subscribe_durable(cx, id, Subscribe { no_local, ..live }, &filter, replaced, ops);
        }
    }

    /// Checks that a filter is not another user's inbox, and reserves it if the subscription is
    /// exclusive.
    fn reserve_filter(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        durable_session: Option<SessionId>,
        subscribe: &Subscribe,
        filter: &Filter,
    ) -> Result<(), RequestError> {
        let Subscribe { exchange, number, .. } = subscribe;
        if cx.shared.authorizer.is_foreign_inbox(conn, exchange, filter) {
            cx.deny(conn, Denial::ForeignInbox(filter.to_string()));
            return Err(RequestError::PermissionDenied);
        }

        let owner =
            durable_session.map_or(SubscriptionOwner::Connection(conn), SubscriptionOwner::Session);
        if subscribe.exclusive && !self.reserve_exclusive(exchange, filter, (owner, *number)) {
            return Err(RequestError::InUse);
        }
        Ok(())
    }

    /// Puts an admitted subscription in the place of the one with its number. `queue` is the queue
    /// that it consumes from, if any. Returns its mark if it is to get retained messages.
    fn install_subscription(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        durable_session: Option<SessionId>,
        subscribe: Subscribe,
        filter: &Filter,
        queue: Option<Bytes>,
        ops: &mut Vec<Op>,
    ) -> Option<u64> {
        // Removing the replaced subscription could leave the queue without members, which would
        // delete it [MQTT-3.8.4-4]. A durable member keeps a queue even without consuming, so
        // count the new member as one. If it is not durable, that is undone after it joins.
        if let Some(queue) = &queue {
            self.groups.add_durable(queue);
        }

        let number = subscribe.number;
        // If the filter names a reply inbox, record the client's user as the owner of that inbox.
        cx.shared.authorizer.claim_inbox(conn, number, &subscribe.exchange, filter);
        report_subscribe(cx, conn, &subscribe);
        let replaced = self.take_subscription(cx, conn, number);
        if queue.is_none() {
            // The limit on a connection's overlapping filters counts only those in the router.
            self.connections.update_overlap(conn, |cost| cost.add(CostEntry::counted(filter)));
        }
        let wants_retained = match subscribe.send_retained {
            SendRetained::Never => false,
            SendRetained::Always => true,
            SendRetained::IfNew => replaced.is_none(),
        };

        let replaced = replaced.unwrap_or_default();
        let mark = match (durable_session, queue) {
            (Some(id), None) => self.subscribe_durable(cx, id, subscribe, filter, replaced, ops),
            (None, None) => self.subscribe_live(cx, conn, &subscribe, filter, &replaced.routes),
            (Some(id), Some(queue)) => {
                self.subscribe_durable(cx, id, subscribe, filter, replaced, ops);
                self.join_share(cx, conn, number, queue);
                NO_RETAINED_MARK
            }
            (None, Some(queue)) => {
                self.unroute(cx, &replaced.routes);
                self.join_share(cx, conn, number, queue.clone());
                // The member is not durable, so undo `add_durable`. Its consumer now keeps the
                // queue.
                self.leave_share(cx, &queue);
                NO_RETAINED_MARK
            }
        };
        wants_retained.then_some(mark)
    }

    /// Confirms a subscription and sends its retained messages, once its relays have started.
    pub(crate) fn confirm_subscription(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        retained: Option<Box<RetainedDelivery>>,
    ) {
        let due = wait_for_relays(
            self.confirmations,
            cx,
            reply_to,
            EventKind::Subscribed { reply_to, retained },
        );
        // If the event is not returned, it leads here again when the relays have started.
        let Some(EventKind::Subscribed { retained, .. }) = due else { return };
        self.confirmation_handler().reply_after_revocations(
            cx,
            reply_to,
            Reply::Subscribed,
            retained,
        );
    }

    pub(crate) fn subscribe_live(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        subscribe: &Subscribe,
        filter: &Filter,
        replaced: &[ActiveSubscription],
    ) -> u64 {
        let remote_weight = 0;
        self.subscribe_weighted(cx, conn, remote_weight, subscribe, filter, replaced)
    }

    /// Adds a live subscription in place of the `replaced` ones. `remote_weight` is its weight in a
    /// group if it comes from a leaf link, and otherwise 0. Returns the mark of the retained store
    /// at the moment when the subscription took effect.
    pub(super) fn subscribe_weighted(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        remote_weight: u16,
        subscribe: &Subscribe,
        filter: &Filter,
        replaced: &[ActiveSubscription],
    ) -> u64 {
        let Subscribe { number, no_local, .. } = *subscribe;
        self.leave_groups(cx, replaced);
        let target = match &subscribe.group {
            None => {
                // If the client also has durable subscriptions, live messages must not overtake the
                // stored ones that its session delivers.
                let follows_session = self
                    .connections
                    .session_of(conn)
                    .is_some_and(|id| self.sessions.subscriptions(id) > 0);
                let mode = LiveMode { manual_ack: subscribe.manual_ack, follows_session };
                RouteTarget::Live { conn, number, no_local, mode }
            }
            Some(group) => {
                let group = group_key(group, filter);
                let sequence = self.groups.add_live(&group, conn, number);
                RouteTarget::Member {
                    group: Box::new(group),
                    member: GroupMember { sequence, conn, number, no_local, remote_weight },
                }
            }
        };

        let filters = replaced.iter().map(|active| &active.filter).chain([filter]);
        let mark = cx.shared.router.update_subscriptions(filters, |router| {
            replaced.iter().for_each(|active| active.remove_from(router));
            router.insert(&subscribe.exchange, filter, target.clone());
            cx.shared.retained.mark()
        });
        self.consumers.on_subscription_changed(cx, filter);

        // Copy the filter: a shared `Bytes` clone would cost more memory than these few bytes.
        let exchange = subscribe.exchange.clone();
        let filter = filter.detached();
        self.connections.entry(conn).add_subscription(ActiveSubscription {
            number,
            exchange,
            filter,
            target,
        });
        mark
    }

    /// Adds a subscription to a session, and its rows to `ops`. Returns the mark of the retained
    /// store at the moment when the subscription took effect, or `NO_RETAINED_MARK` for a shared
    /// subscription.
    fn subscribe_durable(
        &mut self,
        cx: &RequestContext<'_>,
        id: SessionId,
        subscribe: Subscribe,
        filter: &Filter,
        replaced: ReplacedSubscription,
        ops: &mut Vec<Op>,
    ) -> u64 {
        let Subscribe { number, exchange, group, options_blob, no_local, exclusive, .. } =
            subscribe;
        let selects_same_messages = |old: &StoredSubscription| {
            old.group == group && old.exchange == exchange && old.filter == *filter
        };
        let old = replaced.durable.filter(selects_same_messages);
        let is_new = old.is_none();
        let needs_new_row = old
            .as_ref()
            .is_none_or(|old| old.options_blob != options_blob || old.no_local != no_local);
        let since = match old {
            // A repeated subscription keeps its start offsets, and so its undelivered messages
            // [MQTT-3.8.4-4].
            Some(old) => old.since,
            None if group.is_none() => self.start_offsets(cx, filter),
            None => Vec::new(),
        };

        let subscription = StoredSubscription {
            exchange: exchange.clone(),
            filter: filter.clone(),
            group: group.map(detached_group),
            options_blob: Bytes::copy_from_slice(&options_blob),
            no_local,
            exclusive,
            since,
        };

        let (key, value) = subscription_row(id, number, &subscription);
        // Write an unchanged subscription too if its row is missing, because its earlier write can
        // have failed.
        let has_row = || cx.shared.engine.get(table::SUBSCRIPTIONS, &key).as_ref() == Some(&value);
        if needs_new_row || !has_row() {
            ops.push(Op::Put { table: table::SUBSCRIPTIONS, key, value });
        }

        let is_shared = subscription.group.is_some();
        self.sessions.add_subscription(self.commits, id, number, subscription, is_new, ops);
        self.make_live_subscriptions_follow(cx, id);

        // A shared subscription gets its messages from a queue, so it needs no router entry.
        if is_shared {
            self.unroute(cx, &replaced.routes);
            return NO_RETAINED_MARK;
        }
        let filters = replaced.routes.iter().map(|active| &active.filter).chain([filter]);
        cx.shared.router.update_subscriptions(filters, |router| {
            replaced.routes.iter().for_each(|active| active.remove_from(router));
            router.insert(&exchange, filter, RouteTarget::Durable { session: id, number });
            cx.shared.retained.mark()
        })
    }

    /// Sets `LiveMode::follows_session` on the existing live subscriptions if the session has just
    /// got its first durable one. Later ones get it when they are added.
    fn make_live_subscriptions_follow(&mut self, cx: &RequestContext<'_>, id: SessionId) {
        if self.sessions.subscriptions(id) == 1
            && let Some(owner) = self.sessions.get(id).and_then(|session| session.owner)
            && let Some(connection) = self.connections.get_mut(owner)
            && !connection.subscriptions().is_empty()
        {
            cx.shared.router.update(|router| connection.follow_session(router));
        }
    }

    /// Returns the logs that can store messages matching a filter, each with the offset up to which
    /// its commits were delivered. Later commits reach the new subscription.
    fn start_offsets(&self, cx: &RequestContext<'_>, filter: &Filter) -> Vec<(LogId, u64)> {
        let logs = self.logs_for_filter(cx, filter);
        let mut offsets: Vec<_> =
            logs.map(|log| (log, self.commits.handled(cx.engine(), log))).collect();
        offsets.sort_unstable();
        offsets.shrink_to_fit();
        offsets
    }

    /// Returns the logs that can store messages matching a filter.
    fn logs_for_filter(
        &self,
        cx: &RequestContext<'_>,
        filter: &Filter,
    ) -> impl Iterator<Item = LogId> {
        let literal = filter.as_literal();
        let mut logs: Vec<LogId> = Vec::new();
        let default = &cx.shared.default_stream;
        match &literal {
            Some(subject) => logs.push(default.log(subject, None, None)),
            None => logs.extend(&default.logs),
        }

        // Skip the streams for a private filter, because they capture private subjects only for
        // protocols without durable sessions.
        let streams = match crate::routing::target::is_private(filter) {
            true => Vec::new(),
            false => self.catalog.streams_overlapping(filter),
        };
        let partitions = streams.into_iter().flat_map(|stream| &stream.logs);
        logs.into_iter().chain(partitions.map(|log| LogId(*log)))
    }

    /// Removes and returns the subscription with this number. The caller must remove its router
    /// entries and its row.
    ///
    /// It can be a live subscription, a consumer of a queue or a durable subscription of the
    /// session.
    pub(crate) fn take_subscription(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        number: u32,
    ) -> Option<ReplacedSubscription> {
        let active =
            self.connections.get_mut(conn).and_then(|state| state.remove_subscription(number));
        let consumes = self.queues.has_consumer(conn, number);
        if consumes {
            self.queue_handler().cancel(cx, conn, number);
        }
        let suspended = self.queues.end_suspended_share(conn, number);
        if let Some(queue) = suspended {
            self.queue_handler().on_consumer_left(cx, queue);
        }

        let durable = self
            .connections
            .session_of(conn)
            .and_then(|id| Some((id, self.sessions.remove_subscription(id, number)?)));
        let existed = active.is_some() || consumes || suspended.is_some() || durable.is_some();

        let mut routes = Vec::from_iter(active);
        if let Some((id, old)) = &durable {
            routes.extend(self.drop_durable(cx, *id, number, old));
        }
        self.connections.update_overlap(conn, |cost| {
            routes.iter().for_each(|route| cost.remove(CostEntry::counted(&route.filter)));
        });
        existed.then_some(ReplacedSubscription { routes, durable: durable.map(|(_, old)| old) })
    }

    /// Describes the subscription with this number for a client event.
    fn describe(&self, conn: ConnId, number: u32) -> Option<SubscriptionDetails> {
        if let Some(live) = self.connections.get(conn)?.subscription(number) {
            let key = if let RouteTarget::Member { group, .. } = &live.target {
                Some(&**group)
            } else {
                None
            };
            return describe_subscription(&live.exchange, &live.filter, key);
        }

        let session = self.connections.session_of(conn).and_then(|id| self.sessions.get(id));
        match session.and_then(|session| session.subscriptions.get(&number)) {
            Some(stored) => {
                describe_subscription(&stored.exchange, &stored.filter, stored.queue().as_ref())
            }
            None => describe_consumer(self.queues, conn, number),
        }
    }

    /// Ends the subscription or the tail reader with this number.
    pub(crate) fn unsubscribe(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        number: u32,
    ) {
        let ReplyTo { conn, request_id } = reply_to;
        report_subscription(cx, conn, ClientEventKind::Unsubscribed, || {
            self.describe(conn, number)
        });
        let was_tailing = self.tail_readers.end(cx, (conn, number), Reply::Done);
        let removed = self.take_subscription(cx, conn, number);
        self.retained.remove(conn, number);
        cx.shared.authorizer.release_inbox(conn, number);

        let Some(removed) = removed else {
            if was_tailing {
                cx.reply_when_stored(reply_to, Vec::new(), Reply::Done);
            } else {
                cx.reject(reply_to, RequestError::NotFound);
            }
            return;
        };

        self.unroute(cx, &removed.routes);
        let mut ops = Vec::new();
        if removed.durable.is_some()
            && let Some(id) = self.connections.session_of(conn)
        {
            ops.push(remove_subscription_op(id, number));
        }

        let has_left_group =
            removed.routes.iter().any(|active| matches!(active.target, RouteTarget::Member { .. }));
        match request_id {
            Some(request_id) if has_left_group && ops.is_empty() => {
                self.confirm_group_leave(cx, conn, request_id);
            }
            // Publishers with a direct route bypass this broker, and can still reach the
            // subscription. Reply when those routes are revoked.
            Some(_) if ops.is_empty() => {
                self.confirmation_handler().reply_after_revocations(
                    cx,
                    reply_to,
                    Reply::Done,
                    None,
                );
            }
            // A row must be removed, or the client expects no reply.
            Some(_) | None => cx.reply_when_stored(reply_to, ops, Reply::Done),
        }
    }

    /// Replies to a member that has left its group. Other workers may already have chosen it for
    /// messages, so the reply waits for a barrier event that passes through all of them.
    fn confirm_group_leave(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: RequestId,
    ) {
        let barrier = EventKind::LeaveBarrier { conn, request_id, hops: 0 };
        let undelayed_barrier = self.confirmation_handler().wait_for_revocations(cx, conn, barrier);
        // A direct route, on which a publisher bypasses this broker, must be revoked first.
        // If one is being revoked, the barrier starts afterwards. Otherwise start it now.
        if undelayed_barrier.is_some() {
            cx.reply_after_barrier(conn, request_id, 0);
        }
    }

    /// Removes subscriptions from the router.
    pub(crate) fn unroute(&mut self, cx: &RequestContext<'_>, ended: &[ActiveSubscription]) {
        if ended.is_empty() {
            return;
        }
        let filters = ended.iter().map(|active| &active.filter);
        cx.shared.router.update_subscriptions(filters, |router| {
            ended.iter().for_each(|active| active.remove_from(router))
        });
        self.leave_groups(cx, ended);
    }

    /// Removes ended subscriptions from their groups, and tells the push consumers.
    fn leave_groups(&mut self, cx: &RequestContext<'_>, ended: &[ActiveSubscription]) {
        for active in ended {
            self.consumers.on_subscription_changed(cx, &active.filter);
            if let RouteTarget::Member { group, member } = &active.target {
                self.groups.remove_live(group, member.conn, member.number);
                cx.shared.member_limits.remove(member);
            }
        }
    }
}

/// Limits the number of further messages for a live member of a group.
pub(crate) fn limit_subscription(
    connections: &ConnectionStates,
    cx: &mut RequestContext<'_>,
    reply_to: ReplyTo,
    number: u32,
    remaining: u64,
) {
    let active = connections.get(reply_to.conn).and_then(|c| c.subscription(number));
    if let Some(ActiveSubscription { exchange, filter, target, .. }) = active
        && let RouteTarget::Member { member, .. } = target
    {
        cx.shared.member_limits.set(*member, remaining);
        if cx.shared.router.has_direct_routes() {
            cx.shared.router.with_direct(|routes| routes.on_change(exchange, filter));
        }
    }
    cx.reply(reply_to, Reply::Done);
}

/// Returns `true` if the subscription that reserved an exclusive filter still exists.
fn has_exclusive(
    connections: &ConnectionStates,
    sessions: &Sessions,
    (exchange, filter): &(Exchange, Filter),
    (owner, number): SubscriptionKey,
) -> bool {
    // A session's next owner reuses subscription numbers, so the filter is compared as well.
    match owner {
        SubscriptionOwner::Connection(conn) => {
            connections.get(conn).is_some_and(|conn| conn.has_subscription(number))
        }
        SubscriptionOwner::Session(id) => {
            let found = sessions.get(id).and_then(|session| session.subscriptions.get(&number));
            found.is_some_and(|s| s.exclusive && s.exchange == *exchange && s.filter == *filter)
        }
    }
}

/// Copies the name of a group so that it does not reference a read buffer.
fn detached_group(mut group: SubscriptionGroup) -> SubscriptionGroup {
    match &mut group {
        SubscriptionGroup::Named(name) | SubscriptionGroup::Share(name) => {
            *name = Bytes::copy_from_slice(name);
        }
        SubscriptionGroup::Queue => {}
    }
    group
}
