//! Mirrors a connection's subscriptions on the shards whose shared consumers it uses, or whose push
//! consumers deliver to one of its subjects.
//!
//! A consumer sends its output to the subscribers on its own shard. Outside the home, a subscription
//! gets nothing else, so no message arrives twice.
//!
//! The router keeps a copy of a recorded subscription for the shards other than the home.

use broker_api::{
    ConnId, LeafLinkRequest, LeafLinkSubscribe, Reply, Request, RequestId, SendRetained,
    SessionRequest, ShardId, Subscribe, SubscriptionGroup,
};
use bytes::Bytes;
use model::subject::Subject;

use super::ShardRouter;
use super::connection::ConnectionKind;
use super::path::Context;
use super::request::{OutgoingRequest, Waiter};
use crate::split::Merge;
use crate::worker::Output;

/// Returns the approximate memory of a recorded subscription in bytes.
fn memory(subscribe: &Subscribe) -> usize {
    2 * size_of::<Subscribe>() + subscribe.filter.memory()
}

/// Returns the subscription that stands for one of a leaf link on the shards other than the home.
fn of_leaf_link(subscribe: &LeafLinkSubscribe) -> Subscribe {
    Subscribe {
        number: subscribe.number,
        exchange: subscribe.exchange.clone(),
        filter: subscribe.filter.detached(),
        group: subscribe.group.clone().map(SubscriptionGroup::Named),
        manual_ack: false,
        durable: false,
        no_local: true,
        exclusive: false,
        send_retained: SendRetained::Never,
        options_blob: Bytes::new(),
    }
}

/// Returns a copy of a subscription that keeps no buffer alive and asks for no retained messages.
pub fn copy_subscription(subscribe: &Subscribe) -> Subscribe {
    Subscribe {
        exchange: subscribe.exchange.clone(),
        filter: subscribe.filter.detached(),
        group: subscribe.group.clone(),
        send_retained: SendRetained::Never,
        options_blob: Bytes::new(),
        ..*subscribe
    }
}

impl ShardRouter {
    /// Sends a subscription to the home shard. If consumers on other shards can deliver to it, the
    /// router also records a copy, so that it can repeat the subscription on those shards.
    pub(super) fn subscribe(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        id: Option<RequestId>,
        subscribe: Subscribe,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let home = connection.home();
        let number = subscribe.number;
        let is_home_only = !connection.routing.receives_consumer_output || subscribe.durable;
        if is_home_only {
            let outgoing =
                OutgoingRequest::new(id, Request::Session(SessionRequest::Subscribe(subscribe)));
            return self.send(cx, home, conn, OutgoingRequest { is_essential: true, ..outgoing });
        }

        connection.subscriptions.has_no_local |= subscribe.no_local;
        self.record(cx, conn, copy_subscription(&subscribe));

        // If the router replies in place of the home, no id is left for the home to answer.
        let id = self.answer_if_home_is_down(cx, conn, id, Reply::Subscribed);
        let awaits_home_reply = id.is_some();
        // Note the subscription as unconfirmed if the home has yet to answer. Until then, a
        // matching publish must not go straight to its partition, where it would overtake the
        // subscription.
        if let Some(connection) = self.connections.get_mut(conn)
            && awaits_home_reply
            && connection.routing.publishes_directly
        {
            connection.subscriptions.unconfirmed.push_back(number);
        }
        let request = Request::Session(SessionRequest::Subscribe(subscribe));
        let waiter = Waiter::Subscribe(id, number);
        self.send_to_home(cx, conn, OutgoingRequest::for_waiter(waiter, request));
    }

    /// Sends a request of a leaf link to the home, and records its subscriptions like those of a
    /// client.
    pub(super) fn leaf_link_request(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        id: Option<RequestId>,
        request: Box<LeafLinkRequest>,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        connection.subscriptions.has_no_local = true;
        let home = connection.home();
        let mut waiter = id.map_or(Waiter::None, Waiter::Session);
        if let LeafLinkRequest::Subscribe(subscribe) = &*request {
            waiter = Waiter::Subscribe(id, subscribe.number);
            self.record(cx, conn, of_leaf_link(subscribe));
        }

        let outgoing =
            OutgoingRequest::for_waiter(waiter, Request::Session(SessionRequest::Link(request)));
        self.send(cx, home, conn, OutgoingRequest { is_essential: true, ..outgoing });
    }

    /// Records a subscription, and passes it on to the shards that need it.
    fn record(&mut self, cx: &mut Context<'_>, conn: ConnId, subscribe: Subscribe) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        for shard in connection.shards.attached_mirrors() {
            let request =
                Request::Session(SessionRequest::Subscribe(copy_subscription(&subscribe)));
            self.paths.request(cx, shard, conn, None, request);
        }

        let number = subscribe.number;
        let filter = subscribe.filter.clone();
        let shards = self.placements.push_subjects.shards_for(connection.tenant(), &filter);
        self.state_bytes += memory(&subscribe);
        if let Some(replaced) =
            connection.subscriptions.recorded.insert(number, Box::new(subscribe))
        {
            self.unindex(conn, &replaced);
        }
        self.subscriptions.insert(&filter, conn, number);

        shards.into_iter().for_each(|shard| self.mirror_soon(cx, shard, conn));
    }

    /// Answers a request about a subscription at once if the home is unavailable, so that the client
    /// can go on with its consumers. Returns the id if the home must still answer.
    fn answer_if_home_is_down(
        &self,
        cx: &mut Context<'_>,
        conn: ConnId,
        id: Option<RequestId>,
        reply: Reply,
    ) -> Option<RequestId> {
        let connection = self.connections.get_known(conn)?;
        let home = connection.home();
        let uses_others = connection.shards.attached().any(|shard| shard != home);
        if self.paths.is_available(home) || !uses_others || !connection.routing.works_without_home {
            return id;
        }
        self.paths.emit(cx, conn, Output::Reply(id?, reply));
        None
    }

    /// Sends a subscribe or unsubscribe request to the home shard, unless the home learns of the
    /// change in another way. A proxy is the connection that acts for a local (in-process) client
    /// on the shards other than the client's own.
    fn send_to_home(&mut self, cx: &mut Context<'_>, conn: ConnId, outgoing: OutgoingRequest) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let home = connection.home();

        // A local client of another shard cannot subscribe at the home itself, so its proxy does.
        // `owners` has an entry for each proxy, with the shard of its local client.
        if matches!(outgoing.waiter, Waiter::Subscribe(Some(_), _))
            && let Some((client_shard, _)) = self.paths.owners.get(&conn)
            && *client_shard != home
        {
            // A mirror gets the subscriptions again after a failover.
            connection.shards.entry(home).is_mirror = true;
            self.send(cx, home, conn, outgoing);
            return;
        }

        // Otherwise a proxy only repeats what its local client has done itself. Pass on just an
        // unsubscribe, because it can end a tail request that the proxy has sent.
        if connection.kind == ConnectionKind::Proxy {
            let is_unsubscribe =
                matches!(outgoing.request, Request::Session(SessionRequest::Unsubscribe(_)));
            if is_unsubscribe && connection.shards.is_attached(home) {
                self.send(cx, home, conn, outgoing);
            }
            return;
        }

        let needs_reply = !matches!(outgoing.waiter, Waiter::None | Waiter::Subscribe(None, _));
        if needs_reply || connection.shards.is_attached(home) || self.paths.is_available(home) {
            self.send(cx, home, conn, OutgoingRequest { is_essential: true, ..outgoing });
            return;
        }

        // The home is down. Drop the request, because attaching sends all recorded subscriptions.
        self.attach_later(cx, home, conn);
    }

    /// Ends the subscription or the tail request with this number on all shards that have it.
    pub(super) fn unsubscribe(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        mut id: Option<RequestId>,
        number: u32,
    ) {
        // Reply exactly once: a step that replies sets `id` to `None` for the later steps.
        let was_split_tail = self.cancel_tail(cx, conn, number);
        if was_split_tail && let Some(id) = id.take() {
            self.paths.emit(cx, conn, Output::Reply(id, Reply::Done));
        }
        let id = self.answer_if_home_is_down(cx, conn, id, Reply::Done);

        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let mirrors = connection.shards.attached_mirrors();
        if let Some(id) = id
            && !mirrors.is_empty()
            && let Some(removed) = connection.subscriptions.recorded.remove(&number)
        {
            // Wait for the home and all mirrors, so that the reply follows their last deliveries.
            let shards = [connection.home()].into_iter().chain(mirrors);
            self.unindex(conn, &removed);
            let parts = shards
                .map(|shard| (shard, Request::Session(SessionRequest::Unsubscribe(number))))
                .collect();
            let attempts = 0;
            self.scatter(cx, conn, id, attempts, Merge::First, parts);
            return;
        }

        self.forget_subscription(cx, conn, number);
        let request = Request::Session(SessionRequest::Unsubscribe(number));
        self.send_to_home(cx, conn, OutgoingRequest::new(id, request));
    }

    /// Passes the limit of a group member to all its shards. Each of them counts for itself.
    pub(super) fn limit_subscription(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        id: Option<RequestId>,
        number: u32,
        remaining: u64,
    ) {
        let request = || Request::Session(SessionRequest::LimitSubscription { number, remaining });
        let Some(connection) = self.connections.get_known(conn) else { return };
        for shard in connection.shards.attached_mirrors() {
            self.paths.request(cx, shard, conn, None, request());
        }
        let id = self.answer_if_home_is_down(cx, conn, id, Reply::Done);
        self.send_to_home(cx, conn, OutgoingRequest::new(id, request()));
    }

    /// Removes a subscription from the record and from the mirrors.
    pub(super) fn forget_subscription(&mut self, cx: &mut Context<'_>, conn: ConnId, number: u32) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        // Only the subscriptions that can get the output of consumers are recorded.
        let Some(removed) = connection.subscriptions.recorded.remove(&number) else { return };
        for shard in connection.shards.attached_mirrors() {
            let request = Request::Session(SessionRequest::Unsubscribe(number));
            self.paths.request(cx, shard, conn, None, request);
        }
        self.unindex(conn, &removed);
    }

    /// Removes the index entry and the memory charge of a subscription that is no longer recorded.
    pub(super) fn unindex(&mut self, conn: ConnId, subscribe: &Subscribe) {
        self.state_bytes -= memory(subscribe);
        self.subscriptions.remove(&subscribe.filter, conn, subscribe.number);
    }

    /// Lets the subscribers of a subject get the output of a shard's push consumers.
    pub(super) fn mirror_subscribers(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        tenant: u32,
        subject: &Subject,
    ) {
        let is_missing = |(conn, number): &(ConnId, u32)| {
            self.connections.get(*conn).is_some_and(|connection| {
                connection.tenant() == tenant
                    && !connection.shards.is_mirror(shard)
                    && connection
                        .subscriptions
                        .recorded
                        .get(number)
                        .is_some_and(|subscribe| subscribe.filter.matches(subject))
            })
        };
        let missing: Vec<_> = self.subscriptions.candidates(subject).filter(is_missing).collect();
        missing.into_iter().for_each(|(conn, _)| self.mirror_soon(cx, shard, conn));
    }

    /// Makes a shard mirror the subscriptions, and attaches the connection to it if necessary.
    fn mirror_soon(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        if connection.shards.is_attached(shard) {
            self.mirror(cx, shard, conn);
        } else if self.paths.get(shard).is_some() {
            connection.shards.entry(shard).is_mirror = true;
            self.schedule_attachment(shard, conn);
        }
    }

    /// Makes an attached shard mirror the subscriptions from now on.
    pub(super) fn mirror(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId) {
        if let Some(connection) = self.connections.get_mut(conn)
            && connection.routing.receives_consumer_output
            && !connection.shards.is_mirror(shard)
        {
            connection.shards.entry(shard).is_mirror = true;
            self.send_subscriptions(cx, shard, conn);
        }
    }

    pub(super) fn send_subscriptions(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
    ) {
        let Some(connection) = self.connections.get_known(conn) else { return };
        for subscribe in connection.subscriptions.recorded.values() {
            let request = Request::Session(SessionRequest::Subscribe(copy_subscription(subscribe)));
            self.paths.request(cx, shard, conn, None, request);
        }
    }
}
