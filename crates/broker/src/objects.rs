//! Subscriptions, spaces, queues and bindings: made, changed, removed. Each request under the lock.

use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;
use protocol::{
    BindTarget, Binding, ConnId, Declare, Declared, Delete, DetachSession, ExchangeDeclaration,
    ExchangeStatus, Reply, Request, RequestError, RequestId, SendRetained, Subscribe,
    SubscriptionGroup,
};
use storage::{LogId, Op, WriteMode};

use crate::completion::EventKind;
use crate::conns::ActiveSubscription;
use crate::exclusive::SubscriptionOwner;
use crate::publish::session_key;
use crate::queues::is_durable;
use crate::replay::RetainedDelivery;
use crate::router::{GroupMember, RouteTarget};
use crate::sessions::{SessionCursor, StoredSubscription, session_cursor_name};
use crate::shares::group_key;
use crate::state::{BrokerState, catalog_ops, table};
use crate::turn::RequestContext;
use crate::unmaking::PendingCreate;

/// What a new subscription takes the place of.
#[derive(Default)]
pub(crate) struct ReplacedSubscription {
    /// How it is routed to, until the new one is: no message may come between them.
    pub(crate) routes: Vec<ActiveSubscription>,
    durable: Option<StoredSubscription>,
}

/// Most spaces of a node.
const EXCHANGES_MAX: usize = 100_000;
/// Most bindings of a node.
const BINDINGS_MAX: usize = 10_000_000;

impl BrokerState {
    /// One request that needs the lock.
    pub(crate) fn request(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        request: Request,
    ) {
        match request {
            Request::Subscribe(subscribe) => self.subscribe(cx, conn, request_id, subscribe),
            Request::Unsubscribe(number) => self.unsubscribe(cx, conn, request_id, number),
            Request::AttachSession(attach) => self.attach_session(cx, conn, request_id, attach),
            Request::DetachSession(detach) => self.detach_session(cx, conn, request_id, detach),
            Request::PutSessionState(put) => self.put_session_state(cx, conn, request_id, &put),
            Request::Settle(settle) => self.settle(cx, conn, request_id, settle),
            Request::Declare(declare) => self.declare(cx, conn, request_id, declare),
            Request::Alter(alter) => self.alter_stream(cx, conn, request_id, alter),
            Request::Delete(delete) => self.delete(cx, conn, request_id, delete),
            Request::Bind(binding) => self.bind(cx, conn, request_id, binding),
            Request::Unbind(binding) => {
                let changes = self.unbind(cx, &[binding]);
                self.reply_when_stored(cx, conn, request_id, changes, Reply::Done);
            }
            Request::DescribeStreams { streams, create } => {
                self.describe_streams(cx, conn, request_id, streams, create);
            }
            Request::DescribeQueue(name) => {
                let reply = self.describe_queue(cx, conn, &name);
                cx.reply(conn, request_id, reply);
            }
            Request::DescribeExchange(name) => {
                let reply = match self.catalog.exchange(&name) {
                    Some(exchange) => {
                        Reply::Exchange(ExchangeStatus { declaration: exchange.clone() })
                    }
                    None => Reply::Error(RequestError::NotFound),
                };
                cx.reply(conn, request_id, reply);
            }
            Request::PurgeQueue(name) => {
                let reply = match self.usable_queue(conn, &name) {
                    Ok(id) => Reply::Purged(self.purge(cx, id)),
                    Err(error) => Reply::Error(error),
                };
                cx.reply(conn, request_id, reply);
            }
            Request::Consume(consume) => self.consume(cx, conn, request_id, consume),
            Request::Cancel(number) => {
                self.cancel(cx, conn, number);
                cx.reply(conn, request_id, Reply::Done);
            }
            Request::SetPrefetch { prefetch_id, size } => {
                self.connections.rare(conn).windows.entry(prefetch_id).or_default().size = size;
                self.resume_if_ready(cx, conn);
                cx.reply(conn, request_id, Reply::Done);
            }
            Request::Pull(pull) => self.pull(cx, conn, request_id, &pull),
            Request::OpenCursor(open) => self.open_cursor(cx, conn, request_id, open),
            Request::PullCursor(pull) => self.pull_cursor(cx, conn, request_id, pull),
            Request::CloseCursor(close) => self.close_cursor(cx, conn, request_id, close),
            Request::Coordinator(command) => {
                self.coordinator_command(cx, conn, request_id, command)
            }
            Request::InitProducerId => self.init_producer_id(cx, conn, request_id),
            Request::Authenticate(_)
            | Request::SelectTenant(_)
            | Request::Publish(_)
            | Request::PublishSystem(_)
            | Request::Append(_)
            | Request::Read(_)
            | Request::Tail(_)
            | Request::ListOffset(..)
            | Request::PurgeStream(_)
            | Request::DescribePolicy
            | Request::ChangePolicy(_) => {
                unreachable!("the desk answers these itself")
            }
        }
    }

    fn resume_if_ready(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        if self.connections.is_ready(conn) {
            self.set_paused(cx, conn, false);
        }
    }

    /// Makes rows durable and answers; at once when there are none.
    pub(crate) fn reply_when_stored(
        &self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        ops: Vec<Op>,
        reply: Reply,
    ) {
        if ops.is_empty() {
            cx.reply(conn, request_id, reply);
        } else {
            cx.reply_after(ops, conn, request_id, reply);
        }
    }

    fn subscribe(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        subscribe: Subscribe,
    ) {
        let limit = cx.shared.node.get().limits.max_subscriptions;
        let quota = cx.shared.authorizer.quota(conn).subscriptions;
        let limit = quota.and_then(|quota| quota.try_into().ok()).unwrap_or(limit);
        let active = self.connections.get(conn).map_or(0, |c| c.subscriptions.len());
        let owned = self.session_of(conn);
        let durable = owned.map_or(0, |id| self.sessions.subscriptions(id));
        let number = subscribe.number;
        let kept = owned.filter(|id| self.sessions.has_subscription(*id, number));
        let is_new = kept.is_none()
            && !self.connections.get(conn).is_some_and(|c| c.has_subscription(number));
        if is_new && active + durable >= limit {
            return cx.reject(
                conn,
                request_id,
                RequestError::Limit("subscriptions of a connection"),
            );
        }
        // What a durable one still awaits stays for it, though the session is to end with its owner.
        let session = owned.filter(|_| subscribe.durable).or(kept);
        let filter = subscribe.filter.detached();
        let exchange = subscribe.exchange.clone();
        let owner = session.map_or(SubscriptionOwner::Connection(conn), SubscriptionOwner::Session);
        if subscribe.exclusive && !self.reserve_exclusive(&exchange, &filter, (owner, number)) {
            return cx.reject(conn, request_id, RequestError::InUse);
        }
        let mut ops = Vec::new();
        let queue = self.queue_for(&subscribe, &filter);
        if let Some(queue) = &queue {
            if let Err(error) = self.create_shared_queue(cx, queue, (&exchange, &filter), &mut ops)
            {
                return cx.reject(conn, request_id, error);
            }
            // What waits in it stays while the subscription is replaced [MQTT-3.8.4-4].
            self.sessions.join_share(queue);
        }
        let replaced = self.take_subscription(cx, conn, number);
        let wants_retained = match subscribe.send_retained {
            SendRetained::Never => false,
            SendRetained::Always => true,
            SendRetained::IfNew => replaced.is_none(),
        };
        let replaced = replaced.unwrap_or_default();
        let mark = match (session, queue) {
            (Some(id), None) => {
                self.subscribe_durable(cx, id, subscribe, &filter, replaced, &mut ops)
            }
            (None, None) => self.subscribe_live(cx, conn, &subscribe, &filter, &replaced.routes),
            (session, Some(queue)) => {
                if let Some(id) = session {
                    self.subscribe_durable(cx, id, subscribe, &filter, replaced, &mut ops);
                } else {
                    self.unroute(cx, &replaced.routes);
                }
                self.join_share(cx, conn, number, queue.clone());
                if session.is_none() {
                    self.leave_share(cx, &queue);
                }
                0
            }
        };
        let retained = wants_retained.then(|| RetainedDelivery {
            conn,
            number,
            exchange,
            filter,
            mark,
            after: None,
        });
        // Without rows, too: those of an earlier request for the same may still be on their way.
        if ops.is_empty() && session.is_none() {
            cx.reply(conn, request_id, Reply::Subscribed);
            if let Some(retained) = retained {
                self.deliver_retained(cx, retained);
            }
            return;
        }
        let create =
            PendingCreate::new(conn, request_id, &ops).with_subscription(is_new.then_some(number));
        cx.shared.submit(ops, WriteMode::Durable, cx.worker, move |result| match result {
            Ok(_) => EventKind::Subscribed { conn, request_id, retained: retained.map(Box::new) },
            Err(error) => create.failed(&error),
        });
    }

    pub(crate) fn subscribe_live(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        subscribe: &Subscribe,
        filter: &Filter,
        replaced: &[ActiveSubscription],
    ) -> u64 {
        let Subscribe { number, no_local, .. } = *subscribe;
        self.leave_groups(replaced);
        let target = match &subscribe.group {
            None => RouteTarget::Live { conn, number, no_local },
            Some(group) => {
                let group = group_key(group, filter);
                self.sessions.live_members.entry_ref(&group).or_default().insert((conn, number));
                self.sessions.joined = self.sessions.joined.wrapping_add(1);
                let sequence = self.sessions.joined;
                RouteTarget::Member {
                    group: Box::new(group),
                    member: GroupMember { sequence, conn, number, no_local },
                }
            }
        };
        let mark = cx.shared.reroute(|router| {
            replaced.iter().for_each(|active| active.remove_from(router));
            router.insert(&subscribe.exchange, filter, target.clone());
            cx.shared.retained.mark()
        });
        // A clone would share, and cost more than the few bytes do.
        let (exchange, filter) = (subscribe.exchange.clone(), filter.detached());
        self.connections.entry(conn).add_subscription(ActiveSubscription {
            number,
            exchange,
            filter,
            target,
        });
        mark
    }

    fn subscribe_durable(
        &mut self,
        cx: &RequestContext<'_>,
        id: u64,
        subscribe: Subscribe,
        filter: &Filter,
        replaced: ReplacedSubscription,
        ops: &mut Vec<Op>,
    ) -> u64 {
        let Subscribe { number, exchange, group, options_blob, no_local, exclusive, .. } =
            subscribe;
        let is_same = |old: &StoredSubscription| {
            old.group == group && old.exchange == exchange && old.filter == *filter
        };
        let old = replaced.durable.filter(is_same);
        let is_new = old.is_none();
        let changes =
            old.as_ref().is_none_or(|o| o.options_blob != options_blob || o.no_local != no_local);
        let since = match old {
            // The flow of messages goes on, with those that it has yet to get [MQTT-3.8.4-4].
            Some(old) => old.since,
            None if group.is_none() => self.start_offsets(cx, filter),
            None => Vec::new(),
        };
        let subscription = StoredSubscription {
            exchange: exchange.clone(),
            filter: filter.clone(),
            group,
            options_blob: Bytes::copy_from_slice(&options_blob),
            no_local,
            exclusive,
            since: since.clone(),
        };
        let (key, value) = subscription_row(id, number, &subscription);
        // Storage may have refused what is in memory since.
        let has_row = || cx.shared.engine.get(table::SUBSCRIPTIONS, &key).as_ref() == Some(&value);
        if changes || !has_row() {
            ops.push(Op::Put { table: table::SUBSCRIPTIONS, key, value });
        }
        let is_shared = subscription.group.is_some();
        let session = self.sessions.get_mut(id).expect("a claimed session is there");
        session.subscriptions.insert(number, subscription);
        for (log, end) in since.into_iter().filter(|_| is_new) {
            let cursor = session.cursors.get_or_insert_with(log, || SessionCursor::at(end));
            let processed = self.processed.get(&log).copied().unwrap_or_default();
            let state = Some(cursor.state(processed));
            ops.push(Op::Cursor { name: session_cursor_name(id), log, state });
        }
        if is_shared {
            self.unroute(cx, &replaced.routes);
            return 0; // Its queue is routed to.
        }
        cx.shared.reroute(|router| {
            replaced.routes.iter().for_each(|active| active.remove_from(router));
            router.insert(&exchange, filter, RouteTarget::Durable { session: id, number });
            cx.shared.retained.mark()
        })
    }

    /// The logs that a filter's messages may be stored in, and up to where these were handed out: what
    /// is committed beyond finds the new subscription.
    fn start_offsets(&self, cx: &RequestContext<'_>, filter: &Filter) -> Vec<(LogId, u64)> {
        let logs = self.logs_for_filter(cx, filter).into_iter();
        logs.map(|log| (log, self.handled(cx, log))).collect()
    }

    /// Up to where the commits of a log were handled.
    pub(crate) fn handled(&self, cx: &RequestContext<'_>, log: LogId) -> u64 {
        let end = || cx.shared.engine.bounds(log).map_or(0, |bounds| bounds.end);
        self.processed.get(&log).copied().unwrap_or_else(end)
    }

    /// The logs that a filter's messages may be stored in.
    pub(crate) fn logs_for_filter(&self, cx: &RequestContext<'_>, filter: &Filter) -> Vec<LogId> {
        let literal = filter.as_literal();
        let mut logs: Vec<LogId> = Vec::new();
        let default = &cx.shared.default_stream;
        match &literal {
            Some(subject) => logs.push(default.log(subject, None, None)),
            None => logs.extend(&default.logs),
        }
        for stream in self.catalog.streams() {
            if stream.filters.iter().any(|f| f.overlaps(filter)) {
                logs.extend(stream.logs.iter().map(|log| LogId(*log)));
            }
        }
        logs
    }

    /// Takes out the subscription of this number, if there is one. It is still routed to, and has its
    /// row.
    pub(crate) fn take_subscription(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        number: u32,
    ) -> Option<ReplacedSubscription> {
        let active = self.connections.get_mut(conn).and_then(|c| c.remove_subscription(number));
        let consumes = self.connections.get(conn).is_some_and(|c| c.consumes(number));
        if consumes {
            self.cancel(cx, conn, number);
        }
        let session = self.session_of(conn).and_then(|id| Some((id, self.sessions.get_mut(id)?)));
        let durable = session.and_then(|(id, s)| Some((id, s.subscriptions.remove(&number)?)));
        let found = active.is_some() || consumes || durable.is_some();
        let mut routes = Vec::from_iter(active);
        if let Some((id, old)) = &durable {
            routes.extend(self.drop_durable(cx, *id, number, old));
        }
        found.then_some(ReplacedSubscription { routes, durable: durable.map(|(_, old)| old) })
    }

    fn unsubscribe(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        number: u32,
    ) {
        let mut ops = Vec::new();
        let was_tailing = self.tail_readers.end(cx, (conn, number), Reply::Done);
        let removed_ones = self.take_subscription(cx, conn, number);
        if let Some(rare) = self.connections.rare_of(conn) {
            rare.replays.forget(number);
        }
        if let Some(removed_ones) = &removed_ones {
            self.unroute(cx, &removed_ones.routes);
            let session = self.session_of(conn).filter(|_| removed_ones.durable.is_some());
            ops.extend(session.map(|id| remove_subscription_op(id, number)));
        }
        let is_member =
            |active: &ActiveSubscription| matches!(active.target, RouteTarget::Member { .. });
        let left = removed_ones
            .as_ref()
            .is_some_and(|removed_ones| removed_ones.routes.iter().any(is_member));
        match request_id {
            Some(request_id) if left && ops.is_empty() => {
                cx.reply_after_barrier(conn, request_id, 0)
            }
            _ if removed_ones.is_some() || was_tailing => {
                self.reply_when_stored(cx, conn, request_id, ops, Reply::Done);
            }
            _ => cx.reject(conn, request_id, RequestError::NotFound),
        }
    }

    fn declare(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        declare: Declare,
    ) {
        match declare {
            Declare::Stream(stream) => self.declare_stream(cx, conn, request_id, &stream),
            Declare::Exchange(exchange) => self.declare_exchange(cx, conn, request_id, exchange),
            Declare::Queue(queue) => self.declare_queue(cx, conn, request_id, queue),
        }
    }

    fn declare_exchange(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        exchange: ExchangeDeclaration,
    ) {
        let existing = self.catalog.exchange(&exchange.name).cloned();
        let is_new = existing.is_none();
        if is_new && self.catalog.exchange_count() >= EXCHANGES_MAX {
            return cx.reject(conn, request_id, RequestError::Limit("spaces"));
        }
        let mut changes = Vec::new();
        match existing {
            Some(existing) if !is_same_exchange(&existing, &exchange) => {
                return cx.reject(
                    conn,
                    request_id,
                    RequestError::DifferentExchange(Box::new(existing)),
                );
            }
            existing => self.catalog.add_exchange(existing.unwrap_or(exchange), &mut changes),
        }
        let ops = missing_rows(cx, is_new, changes);
        self.reply_when_stored(cx, conn, request_id, ops, Reply::Declared(Declared::Exchange));
    }

    /// Takes live subscriptions out of the router.
    pub(crate) fn unroute(&mut self, cx: &RequestContext<'_>, all: &[ActiveSubscription]) {
        if all.is_empty() {
            return;
        }
        self.leave_groups(all);
        cx.shared.reroute(|router| all.iter().for_each(|active| active.remove_from(router)));
    }

    fn leave_groups(&mut self, all: &[ActiveSubscription]) {
        for active in all {
            if let RouteTarget::Member { group, member } = &active.target
                && let Some(members) = self.sessions.live_members.get_mut(&**group)
            {
                members.remove(&(member.conn, member.number));
                if members.is_empty() {
                    self.sessions.live_members.remove(&**group);
                }
            }
        }
    }

    fn bind(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        mut binding: Binding,
    ) {
        binding.filter = binding.filter.detached();
        let source =
            binding.source.name().map(|name| name.strip_prefix("exchange/").unwrap_or(name));
        let source = source.and_then(|name| self.catalog.exchange(name.as_bytes()));
        if !binding.source.is_shared() && source.is_none() {
            return cx.reject(conn, request_id, RequestError::NotFound);
        }
        let source_durable = source.is_none_or(|s| s.durable || s.builtin);
        let target_durable = match &binding.target {
            BindTarget::Queue(name) => match self.usable_queue(conn, name) {
                Ok(id) => is_durable(id),
                Err(error) => return cx.reject(conn, request_id, error),
            },
            // The shared space has no name; it is always there.
            BindTarget::Exchange(name) if name.is_empty() => true,
            BindTarget::Exchange(name) => match self.catalog.exchange(name) {
                Some(exchange) => exchange.durable || exchange.builtin,
                None => return cx.reject(conn, request_id, RequestError::NotFound),
            },
        };
        if self.catalog.binding_count() >= BINDINGS_MAX {
            return cx.reject(conn, request_id, RequestError::Limit("bindings"));
        }
        binding.durable = binding.durable && source_durable && target_durable;
        let mut changes = Vec::new();
        let is_new = self.add_binding(cx, binding, &mut changes);
        let ops = missing_rows(cx, is_new, changes);
        self.reply_when_stored(cx, conn, request_id, ops, Reply::Done);
    }

    /// Puts a binding into the catalogue and the router; false when it was there.
    pub(crate) fn add_binding(
        &mut self,
        cx: &RequestContext<'_>,
        binding: Binding,
        changes: &mut Vec<meta::RowChange>,
    ) -> bool {
        let is_new = self.catalog.bind(binding.clone(), changes);
        if is_new {
            cx.shared.reroute(|router| self.route_binding(router, &binding));
        }
        is_new
    }

    /// Puts a binding that the catalogue has into the router.
    pub(crate) fn route_binding(&mut self, router: &mut crate::router::Router, binding: &Binding) {
        self.next_binding += 1;
        let number = self.next_binding;
        let Some(target) = self.binding_target(binding, number) else { return };
        let key = (binding.source.clone(), binding.target.clone(), binding.identity.clone());
        self.binding_numbers.insert(key, number);
        if let Some(condition) = &binding.headers {
            router.set_condition(number, condition.clone());
        }
        router.insert(&binding.source, &binding.filter, target);
    }

    fn binding_target(&self, binding: &Binding, number: u64) -> Option<RouteTarget> {
        Some(match &binding.target {
            BindTarget::Queue(name) => {
                RouteTarget::Queue { queue: self.queues.id(name)?, binding: number }
            }
            BindTarget::Exchange(name) => {
                RouteTarget::Exchange { exchange: exchange_named(name), binding: number }
            }
        })
    }

    /// Removes bindings, and auto-delete spaces that lost their last one; the rows that changed.
    pub(crate) fn unbind(&mut self, cx: &RequestContext<'_>, removed_ones: &[Binding]) -> Vec<Op> {
        let mut changes = Vec::new();
        let removed = self.catalog.unbind(removed_ones, &mut changes);
        for binding in &removed {
            let key = (binding.source.clone(), binding.target.clone(), binding.identity.clone());
            let Some(number) = self.binding_numbers.remove(&key) else { continue };
            let Some(target) = self.binding_target(binding, number) else { continue };
            cx.shared.reroute(|router| {
                router.remove(&binding.source, &binding.filter, &target);
                router.clear_condition(number);
            });
        }
        let mut ops = catalog_ops(changes);
        for binding in &removed {
            let Some(name) = binding.source.name().and_then(|n| n.strip_prefix("exchange/")) else {
                continue;
            };
            let auto = self.catalog.exchange(name.as_bytes()).is_some_and(|s| s.auto_delete);
            if auto && !self.catalog.bindings().any(|b| b.source == binding.source) {
                ops.extend(self.remove_exchange(cx, name.as_bytes()));
            }
        }
        ops
    }

    fn remove_exchange(&mut self, cx: &RequestContext<'_>, name: &[u8]) -> Vec<Op> {
        let mut changes = Vec::new();
        self.catalog.remove_exchange(name, &mut changes);
        let mut ops = catalog_ops(changes);
        let exchange = exchange_named(name);
        let removed_ones: Vec<Binding> = self
            .catalog
            .bindings()
            .filter(|b| {
                b.source == exchange || matches!(&b.target, BindTarget::Exchange(n) if n == name)
            })
            .cloned()
            .collect();
        ops.extend(self.unbind(cx, &removed_ones));
        ops
    }

    fn delete(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        delete: Delete,
    ) {
        match delete {
            Delete::Stream(stream) => self.delete_stream(cx, conn, request_id, &stream),
            Delete::Exchange { name, if_unused } => {
                let Some(exchange) = self.catalog.exchange(&name) else {
                    return cx.reject(conn, request_id, RequestError::NotFound);
                };
                if exchange.builtin {
                    return cx.reject(conn, request_id, RequestError::Reserved);
                }
                let source = exchange_named(&name);
                if if_unused && self.catalog.bindings().any(|b| b.source == source) {
                    return cx.reject(conn, request_id, RequestError::InUse);
                }
                let ops = self.remove_exchange(cx, &name);
                self.reply_when_stored(cx, conn, request_id, ops, Reply::Deleted(0));
            }
            Delete::Queue { name, if_unused, if_empty } => {
                let id = match self.usable_queue(conn, &name) {
                    Ok(id) => id,
                    Err(error) => return cx.reject(conn, request_id, error),
                };
                let queue = self.queues.get(id).expect("usable");
                if if_unused && queue.consumers() > 0 {
                    return cx.reject(conn, request_id, RequestError::InUse);
                }
                if if_empty && !queue.is_empty() {
                    return cx.reject(conn, request_id, RequestError::NotEmpty);
                }
                let (count, ops) = self.take_queue(cx, &name);
                self.reply_when_stored(cx, conn, request_id, ops, Reply::Deleted(count));
            }
            Delete::ExclusiveQueues => {
                self.remove_exclusive_queues(cx, conn);
                cx.reply(conn, request_id, Reply::Deleted(0));
            }
        }
    }

    /// Forgets a connection.
    pub(crate) fn on_disconnect(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        // First, as it holds back what nobody else is to get.
        self.detach_session(cx, conn, None, DetachSession::default());
        self.remove_consumers(cx, conn);
        self.remove_members(cx, conn);
        self.coordinators_on_disconnect(cx, conn);
        self.fetches.remove_connection(conn, &mut self.timers);
        self.tail_readers.remove_connection(conn);
        self.drop_blocked(cx, conn);
        if let Some(claiming) = self.connections.get(conn).and_then(|c| c.pending_session()) {
            self.sessions.forget_waiting(claiming, conn);
        }
        let Some(state) = self.connections.remove(conn) else { return };
        if state.paused {
            cx.shared.paused.set(conn, false);
        }
        self.unroute(cx, &state.subscriptions);
    }
}

/// The space of this name, among those that are declared; the shared one without a name.
pub(crate) fn exchange_named(name: &[u8]) -> Exchange {
    if name.is_empty() {
        return Exchange::SHARED;
    }
    Exchange::named(&format!("exchange/{}", String::from_utf8_lossy(name)))
}

/// The rows of an object that is asked for. Of one that was there already they are those that the
/// engine lacks: it may have refused them.
fn missing_rows(
    cx: &RequestContext<'_>,
    is_new: bool,
    mut changes: Vec<meta::RowChange>,
) -> Vec<Op> {
    let lacks = |(key, row): &meta::RowChange| cx.shared.engine.get(table::CATALOG, key) != *row;
    changes.retain(|change| is_new || lacks(change));
    catalog_ops(changes)
}

fn is_same_exchange(existing: &ExchangeDeclaration, new: &ExchangeDeclaration) -> bool {
    let ExchangeDeclaration { name, kind, durable, auto_delete, internal, arguments, builtin: _ } =
        new;
    existing.name == *name
        && existing.kind == *kind
        && existing.durable == *durable
        && existing.auto_delete == *auto_delete
        && existing.internal == *internal
        && existing.arguments == *arguments
}

/// The row of a subscription; a group without a name is that of a queue.
fn subscription_row(id: u64, number: u32, subscription: &StoredSubscription) -> (Bytes, Bytes) {
    let name = match &subscription.group {
        Some(SubscriptionGroup::Named(name) | SubscriptionGroup::Share(name)) => &name[..],
        Some(SubscriptionGroup::Queue) | None => b"",
    };
    let mut row = meta::row::Writer::default()
        .bytes(subscription.exchange.name().unwrap_or_default().as_bytes())
        .bytes(&subscription.filter.to_bytes())
        .flags(&[subscription.group.is_some(), subscription.no_local, subscription.exclusive])
        .bytes(name)
        .bytes(&subscription.options_blob);
    for (log, since) in &subscription.since {
        row = row.number(log.0).number(*since);
    }
    (session_key(id, &number.to_be_bytes()), row.finish())
}

pub(crate) fn remove_subscription_op(session: u64, number: u32) -> Op {
    let key = session_key(session, &number.to_be_bytes());
    Op::Remove { table: table::SUBSCRIPTIONS, key }
}

/// Reads a row back: session, number, subscription.
pub(crate) fn read_subscription(
    key: &[u8],
    value: Bytes,
) -> Result<(u64, u32, StoredSubscription), meta::row::DecodeError> {
    use meta::row::{DecodeError, Reader};
    let (id, number) = key.split_at_checked(8).ok_or(DecodeError)?;
    let id = u64::from_be_bytes(id.try_into().map_err(|_| DecodeError)?);
    let number = u32::from_be_bytes(number.try_into().map_err(|_| DecodeError)?);
    let mut row = Reader::new(value)?;
    let exchange = row.bytes()?;
    let exchange = match std::str::from_utf8(&exchange).map_err(|_| DecodeError)? {
        "" => Exchange::SHARED,
        name => Exchange::named(name),
    };
    let filter = Filter::from_bytes(&row.bytes()?).map_err(|_| DecodeError)?;
    let [has_group, no_local, exclusive] = row.flags()?;
    let group = row.bytes()?;
    let group = match has_group {
        true if group.is_empty() => Some(SubscriptionGroup::Queue),
        true => Some(SubscriptionGroup::Share(group)),
        false => None,
    };
    let options_blob = row.bytes()?;
    let mut since = Vec::new();
    while !row.is_done() {
        since.push((LogId(row.number()?), row.number()?));
    }
    Ok((
        id,
        number,
        StoredSubscription { exchange, filter, group, options_blob, no_local, exclusive, since },
    ))
}
