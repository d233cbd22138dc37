//! The transient state that a planned handover carries to the next leader.

use broker_api::{
    Consume, Declare, DeliveryTag, LeafLinkRequest, LeafLinkSubscribe, OpenLeafLink,
    QueueDeclaration, Settle, Settlement, SubscriptionGroup,
};
use model::record::DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

use super::*;
use crate::HandoverStep::{Finish, HoldRequests};

impl Cluster {
    /// Completes a handover. The broker node has yet to reach the next leader.
    pub(super) fn replace_leader(&mut self) {
        assert_eq!(self.hand_over(HoldRequests), Some(HoldRequests));
        assert_eq!(self.hand_over(Finish), Some(Finish));
        self.lose_leader();
        self.elect();
    }

    pub(super) fn call(&mut self, conn: ConnId, request: impl Into<Request>) {
        self.broker.request(self.now, conn, Some(1), request.into());
        self.run();
    }

    /// Sends a request of a new client of the leader, without running the broker node.
    pub(super) fn call_leader(&mut self, request: impl Into<Request>) -> Reply {
        let was_connected = std::mem::replace(&mut self.is_connected, false);
        let conn = self.leader.connect(self.now, 1);
        self.leader.request(self.now, conn, Some(1), request.into());
        self.run();
        self.is_connected = was_connected;
        let Some((_, Output::Reply(_, reply))) = self.leader.worker.output.pop() else {
            panic!("the request has no reply");
        };
        reply
    }

    pub(super) fn enqueue(
        &mut self,
        queue: &'static str,
        size: usize,
        guarantee: DeliveryGuarantee,
    ) {
        let mut publish = Publish { to: Address::Queue(queue.into()), ..message("a", size) };
        publish.record.guarantee = guarantee;
        self.call_leader(Request::Publish(publish));
    }

    fn has_queue(&mut self, queue: &'static str) -> bool {
        let reply = self.call_leader(QueueRequest::Describe(queue.into()));
        !matches!(reply, Reply::Error(broker_api::RequestError::NotFound))
    }

    /// Connects an AMQP client.
    pub(super) fn queue_client(&mut self) -> ConnId {
        let conn = self.broker.worker.new_id();
        let mut client = Client::new(([10, 0, 0, 1], 5).into(), 1);
        client.routing.is_queue_client = true;
        assert!(self.broker.gateway.connect_resumable(self.now, conn, client));
        conn
    }

    /// Connects an AMQP client that declares a queue, and consumes one message at a time.
    pub(super) fn consumer_of(&mut self, queue: QueueDeclaration) -> ConnId {
        let conn = self.queue_client();
        let consume = consume(queue.name.clone());
        self.call(conn, QueueRequest::Declare(Declare::Queue(queue)));
        self.call(conn, QueueRequest::SetPrefetch { prefetch_id: 1, size: 1 });
        self.call(conn, QueueRequest::Consume(consume));
        conn
    }

    /// Connects a client with a clean session that is subscribed to `a` with QoS 1.
    fn clean_subscriber(&mut self, group: Option<SubscriptionGroup>) -> ConnId {
        let conn = self.resumable();
        let name = "client".into();
        let expiry = Expiry::After(0);
        let attach =
            AttachSession { name, clean: true, expiry, window: 9, will: None, claim: None };
        self.call(conn, SessionRequest::Attach(attach));

        let Request::Session(SessionRequest::Subscribe(live)) = subscribe() else { unreachable!() };
        self.call(conn, SessionRequest::Subscribe(Subscribe { manual_ack: true, group, ..live }));
        conn
    }

    pub(super) fn settle_latest(&mut self, conn: ConnId, outcome: Settlement) {
        let tags: Vec<DeliveryTag> =
            vec![self.broker.worker.deliveries().last().unwrap().tag.unwrap()];
        self.broker.request(
            self.now,
            conn,
            None,
            SessionRequest::Settle(Settle { tags, outcome }).into(),
        );
        self.advance(100);
    }

    pub(super) fn closed_clients(&self) -> Vec<ConnId> {
        let output = self.broker.worker.output.iter();
        let closed = output.filter(|(_, it)| matches!(it, Output::Notice(Notice::BrokerClosed)));
        closed.map(|(conn, _)| *conn).collect()
    }
}

/// Returns the consumer 1, which the prefetch limit 1 covers.
pub(super) fn consume(queue: impl Into<Bytes>) -> Consume {
    Consume {
        number: 1,
        queue: queue.into(),
        no_ack: false,
        exclusive: false,
        priority: 0,
        prefetch_ids: vec![1],
        needs_credit: false,
        selector: None,
    }
}

pub(super) fn exclusive(name: &'static str) -> QueueDeclaration {
    QueueDeclaration { name: name.into(), exclusive: true, ..QueueDeclaration::default() }
}

#[test]
fn clean_session_gets_the_messages_that_precede_its_return_and_ends_in_a_crash() {
    for group in [None, Some(SubscriptionGroup::Share("g".into()))] {
        let mut cluster = Cluster::new();
        let conn = cluster.clean_subscriber(group);

        for size in 1..=3 {
            cluster.replace_leader();
            let mut publish = message("a", size);
            publish.record.guarantee = AtLeastOnce;
            cluster.call_leader(Request::Publish(publish));
            cluster.advance(1_000);
        }
        assert_eq!(cluster.delivered_sizes(), [1, 2, 3]);
        assert_eq!(cluster.closed_clients(), []);

        cluster.lose_leader();
        assert_eq!(cluster.closed_clients(), [conn]);
    }
}

#[test]
fn failover_publishes_no_will_of_a_client_that_returns_with_a_new_session() {
    let mut cluster = Cluster::new();
    let attach = || {
        let will = Some(Box::new(Will { delay_ms: 0, publish: message("a", 1) }));
        let name = "client".into();
        let expiry = Expiry::After(0);
        SessionRequest::Attach(AttachSession {
            name,
            clean: true,
            expiry,
            window: 9,
            will,
            claim: None,
        })
    };
    let conn = cluster.resumable();
    cluster.call(conn, attach());
    let Request::Session(SessionRequest::Subscribe(live)) = subscribe() else { unreachable!() };
    cluster.call(conn, SessionRequest::Subscribe(Subscribe { manual_ack: true, ..live }));

    cluster.lose_leader();
    assert_eq!(cluster.closed_clients(), [conn]);
    cluster.broker.gateway.disconnect(cluster.now, conn, &mut cluster.broker.worker);
    cluster.elect();
    cluster.local_subscriber();
    let returned = cluster.resumable();
    cluster.call(returned, attach());
    cluster.advance(2_000);
    assert!(cluster.leader.worker.deliveries().is_empty());
}

#[test]
fn queue_keeps_its_order_and_its_unacknowledged_message_through_two_handovers() {
    let plain = QueueDeclaration { name: "q".into(), ..QueueDeclaration::default() };
    let auto_delete = QueueDeclaration { auto_delete: true, ..plain.clone() };
    let durable = QueueDeclaration { durable: true, ..plain.clone() };
    for queue in [exclusive("q"), plain, auto_delete, durable] {
        let mut cluster = Cluster::of_home();
        let conn = cluster.consumer_of(queue);
        for (size, guarantee) in (1..).zip([AtMostOnce, AtLeastOnce, AtMostOnce, AtLeastOnce]) {
            cluster.enqueue("q", size, guarantee);
        }

        for _ in 0..2 {
            cluster.replace_leader();
            cluster.advance(1_000);
        }
        assert_eq!(cluster.delivered_sizes(), [1]);

        cluster.settle_latest(conn, Settlement::Requeue);
        (0..4).for_each(|_| cluster.settle_latest(conn, Settlement::Ack));
        assert_eq!(cluster.delivered_sizes(), [1, 1, 2, 3, 4]);
    }
}

#[test]
fn owner_that_misses_a_whole_leader_finds_its_queue_on_the_next_one() {
    let mut cluster = Cluster::of_home();
    cluster.consumer_of(exclusive("q"));
    cluster.replace_leader();

    cluster.is_connected = false;
    cluster.enqueue("q", 1, AtMostOnce);
    cluster.store_state();
    cluster.lose_leader();
    cluster.elect();

    cluster.advance(1_000);
    assert_eq!(cluster.delivered_sizes(), [1]);
}

#[test]
fn crash_after_a_handover_restores_nothing_transient() {
    let mut cluster = Cluster::of_home();
    let conn = cluster.consumer_of(exclusive("q"));
    cluster.replace_leader();
    assert!(cluster.has_queue("q"));

    cluster.lose_leader();
    cluster.elect();
    cluster.advance(1_000);
    assert!(!cluster.has_queue("q"));
    assert_eq!(cluster.closed_clients(), [conn]);
}

#[test]
fn queue_is_deleted_if_the_handover_fails_for_its_owner() {
    let mut cluster = Cluster::of_home();
    let conn = cluster.consumer_of(exclusive("q"));
    cluster.hand_over(HoldRequests);
    cluster.store_state();
    cluster.lose_leader();
    assert_eq!(cluster.closed_clients(), [conn]);

    cluster.elect();
    cluster.advance(14_000);
    assert!(cluster.has_queue("q"));
    cluster.advance(2_000);
    assert!(!cluster.has_queue("q"));
}

#[test]
fn queue_is_deleted_at_once_if_its_owner_closes_during_a_slow_handover() {
    let mut cluster = Cluster::of_home();
    let conn = cluster.consumer_of(exclusive("q"));
    cluster.hand_over(HoldRequests);
    cluster.broker.gateway.disconnect(cluster.now, conn, &mut cluster.broker.worker);
    cluster.advance(18_000);
    cluster.hand_over(Finish);
    cluster.lose_leader();

    cluster.elect();
    cluster.advance(1_000);
    assert!(!cluster.has_queue("q"));
}

#[test]
fn only_the_owner_of_the_largest_backlog_is_closed_beyond_the_limit() {
    let mut cluster = Cluster::of_home();
    let large = cluster.consumer_of(exclusive("large"));
    cluster.consumer_of(exclusive("small"));
    (0..96).for_each(|_| cluster.enqueue("large", 1 << 20, AtMostOnce));
    cluster.enqueue("small", 1, AtMostOnce);

    cluster.replace_leader();
    cluster.advance(1_000);
    assert_eq!(cluster.closed_clients(), [large]);
    assert!(cluster.has_queue("small"));
    assert!(!cluster.has_queue("large"));
}

#[test]
fn slow_subscriber_gets_its_retained_messages_from_a_later_leader() {
    let mut cluster = Cluster::new();
    let mut publish = message("a", 7);
    publish.record.guarantee = AtLeastOnce;
    publish.record.retain = true;
    cluster.call_leader(Request::Publish(publish));

    let conn = cluster.resumable();
    // Only a connection that already has a subscription can be paused.
    cluster.call(conn, subscribe());
    cluster.broker.gateway.set_paused(cluster.now, conn, true, &mut cluster.broker.worker);
    let Request::Session(SessionRequest::Subscribe(live)) = subscribe() else { unreachable!() };
    let send_retained = SendRetained::Always;
    cluster.call(conn, SessionRequest::Subscribe(Subscribe { send_retained, ..live }));
    assert!(cluster.delivered_sizes().is_empty());

    for _ in 0..2 {
        cluster.replace_leader();
        cluster.advance(1_000);
    }
    cluster.broker.gateway.set_paused(cluster.now, conn, false, &mut cluster.broker.worker);
    cluster.advance(100);
    assert_eq!(cluster.delivered_sizes(), [7]);
}

#[test]
fn leaf_link_is_opened_again_with_its_subscriptions() {
    let filter = |text: &str| Filter::nats(text.as_bytes()).unwrap();
    let open = LeafLinkRequest::Open(OpenLeafLink {
        name: "leaf".into(),
        cluster: "leaf".into(),
        is_isolated: false,
        private: Exchange::named("nats"),
        markers: filter("$LDS.*"),
        own_marker: filter("$LDS.own"),
    });
    let subscribe = LeafLinkRequest::Subscribe(LeafLinkSubscribe {
        number: 0,
        exchange: Exchange::SHARED,
        filter: filter("a"),
        group: None,
        weight: 1,
    });
    let mut cluster = Cluster::new();
    let conn = cluster.resumable();
    for request in [open, subscribe] {
        cluster.call(conn, SessionRequest::Link(Box::new(request)));
    }

    cluster.replace_leader();
    cluster.advance(1_000);
    cluster.call_leader(publish("a", 5));
    cluster.run();

    assert_eq!(cluster.delivered_sizes(), [5]);
    assert!(cluster.broker.worker.take().iter().any(|output| output.starts_with("LinkReopened")));
}
