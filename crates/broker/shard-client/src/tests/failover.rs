//! Connections of a broker node while its leader is replaced.

use broker_api::{AckLevel, DeliveryTag, PutSessionState, SessionRequest, Settle, Settlement};

use super::*;
use crate::HandoverStep;

impl Cluster {
    /// Ends the shard connection, as a crash of the leader does.
    pub(super) fn lose_leader(&mut self) {
        self.is_connected = false;
        self.broker.gateway.close_shard_conn(self.broker.shard_conn, ShardConnectionError::Ended);
        self.run();
    }

    /// Opens new brokers on the same storage, and connects the broker node to them.
    pub(super) fn elect(&mut self) {
        let now = self.now;
        self.events = Arc::default();
        self.leader = Node::new(&open_kernel(&self.events, &self.engine, self.shard, now));
        self.leader.gateway.set_epoch(Some(2));
        self.leader.shard_conn = self.leader.gateway.accept(now, "broker");
        self.broker.shard_conn = self.broker.gateway.dial(now, "leader");
        self.is_connected = true;
    }

    pub(super) fn resumable(&mut self) -> ConnId {
        let conn = self.broker.worker.new_id();
        let client = Client::new(([10, 0, 0, 1], 5).into(), 1);
        assert!(self.broker.gateway.connect_resumable(self.now, conn, client));
        conn
    }

    /// Connects a client of the broker node with a durable session that is subscribed to `a`.
    fn durable(&mut self) -> ConnId {
        let conn = self.resumable();
        let name = "client".into();
        let expiry = Expiry::Never;
        let attach =
            AttachSession { name, clean: false, expiry, window: 9, will: None, claim: None };
        self.broker.request(
            self.now,
            conn,
            Some(1),
            Request::Session(SessionRequest::Attach(attach)),
        );
        self.run();
        let Request::Session(SessionRequest::Subscribe(live)) = subscribe() else { unreachable!() };
        let durable = Subscribe { durable: true, manual_ack: true, ..live };
        self.broker.request(
            self.now,
            conn,
            Some(2),
            Request::Session(SessionRequest::Subscribe(durable)),
        );
        self.run();
        assert_eq!(self.broker.worker.take(), ["1", "2"]);
        conn
    }

    /// Publishes to `a` with QoS 2. The receipt and the size of the payload are both `number`.
    fn publish_once(&mut self, conn: ConnId, number: u8) {
        let mut publish = message("a", number.into());
        publish.record.guarantee = DeliveryGuarantee::ExactlyOnce;
        publish.ack_level = AckLevel::Stored;
        publish.extras.to_mut().session_state = Some((vec![number].into(), "receipt".into()));
        self.broker.request(self.now, conn, Some(number.into()), Request::Publish(publish));
    }

    pub(super) fn delivered_sizes(&self) -> Vec<usize> {
        let deliveries = self.broker.worker.deliveries();
        deliveries.iter().map(|one| one.message.record.payload().len()).collect()
    }
}

#[test]
fn stored_publish_is_acknowledged_and_the_others_are_repeated_in_order() {
    let mut cluster = Cluster::new();
    let conn = cluster.durable();
    cluster.publish_once(conn, 3);
    cluster.broker.send_to(cluster.now, &mut cluster.leader);
    cluster.publish_once(conn, 4);
    cluster.lose_leader();
    cluster.publish_once(conn, 5);
    assert_eq!(cluster.broker.worker.take(), ["Interrupted"]);
    cluster.elect();
    cluster.advance(1_000);
    assert_eq!(cluster.delivered_sizes(), [3, 4, 5]);
    let mut replies = cluster.broker.worker.take();
    replies.retain(|output| output != "delivery");
    assert_eq!(replies, ["3", "4", "5"]);
}

#[test]
fn deliveries_that_the_session_has_or_had_are_not_repeated() {
    let mut cluster = Cluster::new();
    let conn = cluster.durable();
    (3..6).for_each(|number| cluster.publish_once(conn, number));
    cluster.run();
    let tags: Vec<DeliveryTag> =
        cluster.broker.worker.deliveries().iter().filter_map(|one| one.tag).collect();
    // Neither acknowledgement reaches the old leader.
    for tag in &tags[..2] {
        let settle = Settle { tags: vec![*tag], outcome: Settlement::Ack };
        let put = PutSessionState { settled: vec![*tag], ..PutSessionState::new(Vec::new()) };
        cluster.broker.request(
            cluster.now,
            conn,
            None,
            Request::Session(SessionRequest::Settle(settle)),
        );
        cluster.broker.request(
            cluster.now,
            conn,
            None,
            Request::Session(SessionRequest::PutState(put)),
        );
    }
    cluster.lose_leader();
    cluster.elect();
    cluster.publish_once(conn, 6);
    cluster.advance(1_000);
    assert_eq!(cluster.delivered_sizes(), [3, 4, 5, 6]);
}

#[test]
fn connections_are_restored_in_slices() {
    let mut cluster = Cluster::new();
    for _ in 0..10_000 {
        let conn = cluster.resumable();
        cluster.broker.request(cluster.now, conn, None, subscribe());
    }
    cluster.run();
    cluster.lose_leader();
    cluster.elect();
    let Cluster { leader, broker, now, .. } = &mut cluster;
    broker.send_to(*now, leader);
    leader.send_to(*now, broker);
    broker.gateway.step(*now, &mut broker.worker);
    broker.send_to(*now, leader);
    assert!((1..500).contains(&leader.gateway.stats().remote_connections));
    cluster.advance(1_000);
    assert_eq!(cluster.broker.gateway.stats().failover.resumed, 10_000);
    let publisher = cluster.leader.connect(cluster.now, 1);
    cluster.leader.request(cluster.now, publisher, None, publish("a", 1));
    cluster.run();
    assert_eq!(cluster.broker.worker.deliveries().len(), 10_000);
}

#[test]
fn waiting_connection_is_suspended_when_full_and_closed_in_the_end() {
    let mut cluster = Cluster::new();
    let conn = cluster.resumable();
    cluster.lose_leader();
    cluster.broker.request(cluster.now, conn, None, publish("a", 1));
    assert!(cluster.broker.worker.suspended.is_empty());
    cluster.broker.request(cluster.now, conn, None, publish("a", 1 << 20));
    assert_eq!(cluster.broker.worker.suspended, [conn]);
    cluster.advance(14_900);
    assert_eq!(cluster.broker.worker.take(), ["Interrupted"]);
    cluster.advance(100);
    assert_eq!(cluster.broker.worker.take(), ["BrokerClosed"]);
    let stats = cluster.broker.gateway.stats().failover;
    assert_eq!((stats.interrupted, stats.closed, stats.dropped_messages), (0, 1, 2));
}

#[test]
fn connection_waits_two_minutes_for_a_leader_that_opens_its_kernel() {
    let mut cluster = Cluster::new();
    cluster.resumable();
    cluster.lose_leader();
    for _ in 0..119 {
        cluster.broker.shard_conn = cluster.broker.gateway.dial(cluster.now, "leader");
        cluster.lose_leader();
        cluster.advance(1_000);
    }
    assert_eq!(cluster.broker.worker.take(), ["Interrupted"]);
    cluster.advance(1_000);
    assert_eq!(cluster.broker.worker.take(), ["BrokerClosed"]);
}

#[test]
fn connection_with_a_waiting_request_is_restored_first() {
    let mut cluster = Cluster::new();
    let [idle, urgent] = [(); 2].map(|()| cluster.resumable());
    cluster.lose_leader();
    cluster.broker.request(cluster.now, urgent, Some(1), publish("a", 1));
    cluster.broker.worker.take();
    cluster.elect();
    cluster.run();
    cluster.broker.request(cluster.now, idle, Some(2), publish("a", 1));
    cluster.advance(1_000);
    assert_eq!(cluster.broker.worker.take(), ["1", "2"]);
}

#[test]
fn closed_connection_sends_its_messages_to_the_next_leader() {
    let mut cluster = Cluster::new();
    let [publisher, subscriber] = [(); 2].map(|()| cluster.resumable());
    cluster.broker.request(cluster.now, subscriber, None, subscribe());
    cluster.run();
    cluster.lose_leader();
    cluster.broker.request(cluster.now, publisher, None, publish("a", 7));
    cluster.broker.gateway.disconnect(cluster.now, publisher, &mut cluster.broker.worker);
    cluster.elect();
    cluster.advance(1_000);
    assert_eq!(cluster.delivered_sizes(), [7]);
    assert!(cluster.broker.worker.reserved.is_empty());
    assert_eq!(cluster.leader.gateway.stats().remote_connections, 1);
}

#[test]
fn leader_without_a_quorum_publishes_no_will_of_an_ended_shard_conn() {
    let mut cluster = Cluster::new();
    cluster.local_subscriber();
    cluster.remote_with_will();
    cluster.has_quorum = false;
    cluster.leader.gateway.close_shard_conn(cluster.leader.shard_conn, ShardConnectionError::Ended);
    cluster.run();
    assert!(cluster.leader.worker.take().is_empty());
}

#[test]
fn live_messages_in_flight_on_an_ended_shard_conn_are_counted_at_both_ends() {
    let mut cluster = Cluster::new();
    let conn = cluster.resumable();
    let publisher = cluster.leader.connect(cluster.now, 1);
    cluster.broker.request(cluster.now, conn, None, subscribe());
    cluster.broker.request(cluster.now, conn, None, publish("a", 1));
    cluster.advance(100);
    assert_eq!(cluster.delivered_sizes(), [1]);
    let Cluster { leader, broker, now, .. } = &mut cluster;
    (0..2).for_each(|_| broker.request(*now, conn, None, publish("a", 1)));
    (0..3).for_each(|_| leader.request(*now, publisher, None, publish("a", 1)));
    let dropped = [broker, leader].map(|node| {
        node.gateway.close_shard_conn(node.shard_conn, ShardConnectionError::Ended);
        node.gateway.take_closed()[0].dropped_messages
    });
    assert_eq!(dropped, [2, 3]);
    // The leader keeps the subscription until a quorum has confirmed it.
    cluster.leader.request(cluster.now, publisher, None, publish("a", 1));
    assert_eq!(cluster.leader.gateway.stats().failover.dropped_messages, 1);
}

impl Cluster {
    /// Performs the actions between the two steps of a handover.
    pub(super) fn store_state(&mut self) {
        let tenants = self.leader.gateway.tenants().unwrap().tenants().clone();
        tenants.freeze(self.now);
        self.run();
        tenants.record_handover(self.now);
    }

    /// Starts a step of a handover, and returns the step that all workers then have completed.
    pub(super) fn hand_over(&mut self, step: HandoverStep) -> Option<HandoverStep> {
        if step == HandoverStep::Finish {
            self.store_state();
        }
        self.leader.gateway.start_handover_step(step);
        self.run();
        self.leader.gateway.completed_handover_step()
    }
}

#[test]
fn handover_waits_for_replies_and_holds_later_requests_for_the_next_leader() {
    let mut cluster = Cluster::new();
    let conn = cluster.resumable();
    cluster.has_quorum = false;
    cluster.broker.request(cluster.now, conn, Some(1), subscribe());
    assert_eq!(cluster.hand_over(HandoverStep::HoldRequests), None);
    cluster.broker.request(cluster.now, conn, Some(2), publish("a", 1));
    cluster.has_quorum = true;
    cluster.run();
    assert_eq!(cluster.leader.gateway.completed_handover_step(), Some(HandoverStep::HoldRequests));
    assert_eq!(cluster.hand_over(HandoverStep::Finish), Some(HandoverStep::Finish));
    cluster.lose_leader();
    assert_eq!(cluster.broker.worker.take(), ["1", "Interrupted"]);
    cluster.elect();
    cluster.advance(1_000);
    assert_eq!(cluster.delivered_sizes(), [1]);
}

#[test]
fn connection_that_closes_during_a_handover_sends_its_messages_to_the_next_leader() {
    let mut cluster = Cluster::new();
    let [publisher, subscriber] = [(); 2].map(|()| cluster.resumable());
    cluster.broker.request(cluster.now, subscriber, None, subscribe());
    cluster.hand_over(HandoverStep::HoldRequests);
    cluster.hand_over(HandoverStep::Finish);
    cluster.broker.request(cluster.now, publisher, None, publish("a", 7));
    cluster.broker.gateway.disconnect(cluster.now, publisher, &mut cluster.broker.worker);
    cluster.lose_leader();
    cluster.elect();
    cluster.advance(1_000);
    assert_eq!(cluster.delivered_sizes(), [7]);
    assert!(cluster.broker.worker.reserved.is_empty());
    assert_eq!(cluster.broker.gateway.stats().failover.closed, 0);
}

#[test]
fn leader_keeps_a_connection_that_closes_during_its_handover_until_the_epoch_ends() {
    let mut cluster = Cluster::new();
    let conn = cluster.leader.worker.new_id();
    let client = Client::new(([10, 0, 0, 1], 5).into(), 1);
    assert!(cluster.leader.gateway.connect_resumable(cluster.now, conn, client.clone()));
    cluster.hand_over(HandoverStep::HoldRequests);
    let Cluster { leader, now, .. } = &mut cluster;
    leader.request(*now, conn, None, publish("a", 1));
    leader.gateway.disconnect(*now, conn, &mut leader.worker);
    let next = ConnId { generation: conn.generation + 1, ..conn };
    assert!(!leader.gateway.connect(*now, next, client.clone()));
    leader.gateway.set_epoch(None);
    leader.gateway.step(*now, &mut leader.worker);
    leader.gateway.set_epoch(Some(2));
    assert!(leader.gateway.connect(*now, next, client));
}

#[test]
fn message_of_a_lost_connection_is_counted_after_the_next_leader_was_reached() {
    let mut cluster = Cluster::new();
    let conn = cluster.broker.connect(cluster.now, 1);
    cluster.lose_leader();
    cluster.elect();
    cluster.broker.request(cluster.now, conn, None, publish("a", 1));
    assert_eq!(cluster.broker.gateway.stats().failover.dropped_messages, 1);
}

#[test]
fn queue_message_without_an_acknowledgement_is_counted_when_its_shard_conn_ends() {
    let mut cluster = Cluster::new();
    cluster.resumable();
    cluster.run();
    let Publish { to, record, .. } = message("a", 1);
    let message = Arc::new(broker_api::Message::new(to, record, None));
    let live = Delivery::live(message, broker_api::Matched::One(1));
    let delivery = Output::Delivery(Delivery { queued: true, settled: true, ..live });
    let leader = &mut cluster.leader;
    let remote = leader.worker.reserved[0];
    leader.gateway.forward(remote, delivery, &mut leader.worker);
    leader.gateway.close_shard_conn(leader.shard_conn, ShardConnectionError::Ended);
    assert_eq!(leader.gateway.take_closed()[0].dropped_messages, 1);
}

/// Returns a queue client, after the last step of a handover.
fn handed_over(cluster: &mut Cluster) -> ConnId {
    let conn = cluster.queue_client();
    cluster.hand_over(HandoverStep::HoldRequests);
    cluster.hand_over(HandoverStep::Finish);
    conn
}

#[test]
fn unroutable_message_is_counted_when_its_restored_connection_closes_with_a_settlement() {
    let mut cluster = Cluster::new();
    let conn = handed_over(&mut cluster);
    cluster.lose_leader();
    cluster.elect();
    cluster.run();
    let tags = vec![DeliveryTag { source: 1, offset: 0 }];
    let settle = Settle { tags, outcome: Settlement::Ack };
    cluster.broker.request(cluster.now, conn, None, SessionRequest::Settle(settle).into());
    cluster.broker.request(cluster.now, conn, None, publish("a", 1));
    cluster.broker.gateway.disconnect(cluster.now, conn, &mut cluster.broker.worker);
    cluster.advance(1_000);
    let stats = cluster.broker.gateway.stats().failover;
    assert_eq!((stats.dropped_messages, stats.interrupted), (1, 0));
}

#[test]
fn persistent_message_without_a_confirm_is_counted_when_its_connection_has_failed() {
    let mut cluster = Cluster::new();
    let conn = handed_over(&mut cluster);
    cluster.lose_leader();
    cluster.advance(16_000);
    let publish = Publish { ack_level: AckLevel::Stored, block_when_full: true, ..message("a", 1) };
    cluster.broker.request(cluster.now, conn, Some(1), Request::Publish(publish));
    assert_eq!(cluster.broker.gateway.stats().failover.dropped_messages, 1);
}

#[test]
fn delivery_whose_acknowledgement_a_failed_leader_has_lost_is_marked() {
    let mut cluster = Cluster::new();
    let conn = cluster.durable();
    (3..5).for_each(|number| cluster.publish_once(conn, number));
    cluster.run();
    let tags: Vec<DeliveryTag> =
        cluster.broker.worker.deliveries().iter().filter_map(|one| one.tag).collect();
    // The node repeats only the last acknowledgement.
    for tag in tags {
        let settle = Settle { tags: vec![tag], outcome: Settlement::Ack };
        cluster.broker.request(cluster.now, conn, None, SessionRequest::Settle(settle).into());
    }
    cluster.lose_leader();
    cluster.broker.worker.take();
    cluster.elect();
    cluster.publish_once(conn, 5);
    cluster.advance(1_000);
    let flags = Vec::from_iter(cluster.broker.worker.deliveries().iter().map(|it| it.redelivered));
    assert_eq!((cluster.delivered_sizes(), flags), (vec![3, 5], vec![true, false]));
}
