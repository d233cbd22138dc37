//! The relay between the home and a partition on another shard (ADR 92).

use std::sync::Arc;

use broker_api::{
    AckLevel, AddPartitions, Alter, PartitionRef, Publish, PublishStage, PurgeSelector,
    PurgeStream, QueueRequest, Reply, Request, RequestError, Retention, SessionRequest, Settlement,
    ShardRequest, StreamRequest, Subscribe, WriteRequest,
};
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Exchange, Header, Properties};
use storage::suite::Generator;
use storage::{Engine, LogId};

use super::cluster::TestCluster;
use super::placement::append_to;
use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::queues::{binding, declare, drain, queue, settle};
use crate::harness::{TestConfig, conn, message, payload, subscription};
use crate::publish::{append, name};
use crate::retention::{declaration, visible};
use crate::write_records::{colored, declare_red_queue};

use DeliveryGuarantee::{AtLeastOnce, ExactlyOnce};

pub const HOME: usize = 0;
pub const PARTITION: usize = 1;

/// A home, and the stream `t` with one partition on shard 1.
pub struct Relay {
    pub cluster: TestCluster,
    pub engines: [Arc<FaultyEngine>; 2],
}

impl Relay {
    pub fn new() -> Self {
        Self::with(Retention::default(), TestConfig::default)
    }

    pub fn with(retention: Retention, config: fn() -> TestConfig) -> Self {
        let mut relay = Self::without_stream(config);
        relay.cluster.declare(declaration("t", "t", retention));
        relay
    }

    /// Gives the stream its limits after it was spread.
    fn altered(retention: Retention) -> Self {
        let mut relay = Self::new();
        let alter =
            Alter { stream: name("t"), retention, filters: None, options: None, dry_run: false };
        let reply = relay.cluster.request(HOME, conn(4), StreamRequest::Alter(Box::new(alter)));
        assert!(matches!(reply, Some(Reply::Declared(_))), "{reply:?}");
        relay
    }

    /// Like [`Self::with`], but the partition is still at the home.
    pub fn before_move(config: fn() -> TestConfig) -> Self {
        let engines = [(); 2].map(|()| Arc::new(FaultyEngine::new()));
        let shared = engines.clone().map(|engine| engine as Arc<dyn Engine>);
        let mut small = TestCluster::disconnected(shared[..1].to_vec(), config);
        small.heal();
        small.declare(declaration("t", "t", Retention::default()));

        let mut cluster = TestCluster::disconnected(shared.to_vec(), config);
        cluster.heal();
        Self { cluster, engines }
    }

    fn without_stream(config: fn() -> TestConfig) -> Self {
        let engines = [(); 2].map(|()| Arc::new(FaultyEngine::new()));
        let shared = engines.iter().map(|engine| engine.clone() as Arc<dyn Engine>);
        let mut cluster = TestCluster::disconnected(shared.collect(), config);
        cluster.heal();
        Self { cluster, engines }
    }

    pub fn publish(&mut self, body: &str) -> Option<Reply> {
        self.cluster.request(HOME, conn(2), Request::Publish(message("t", body, ExactlyOnce)))
    }

    pub fn produce(&mut self, values: &[&str]) {
        let reply = self.cluster.request(PARTITION, conn(3), append(name("t"), values));
        assert!(matches!(reply, Some(Reply::Appended(_))), "{reply:?}");
    }

    pub fn subscribe(&mut self, number: u32, subscribe: Subscribe) {
        let reply = self.cluster.request(HOME, conn(number), SessionRequest::Subscribe(subscribe));
        assert!(matches!(reply, Some(Reply::Subscribed)), "{reply:?}");
    }

    /// Adds the offline session `s` and the queue `q` as receivers.
    pub fn add_durable_receivers(&mut self) {
        self.cluster.kernels[HOME].attach(conn(1), "s", true, 10);
        self.subscribe(1, subscription(1, "t", true));
        self.cluster.kernels[HOME].disconnect(conn(1));
        self.bind_queue();
    }

    fn bind_queue(&mut self) {
        declare(&mut self.cluster.kernels[HOME], 4, queue("q", true));
        let bind = binding(Exchange::SHARED, "q", Filter::amqp(b"#").unwrap());
        let reply = self.cluster.request(HOME, conn(4), QueueRequest::Bind(bind));
        assert!(matches!(reply, Some(Reply::Done)), "{reply:?}");
    }

    pub fn stored(&mut self) -> Vec<String> {
        visible(&mut self.cluster.kernels[PARTITION], "t")
    }

    /// Returns all messages of the session and of the queue.
    pub fn received(&mut self) -> [Vec<String>; 2] {
        let home = &mut self.cluster.kernels[HOME];
        let mut session = Vec::new();
        home.attach(conn(5), "s", false, 1_000);
        loop {
            let deliveries = home.take_deliveries(conn(5));
            if deliveries.is_empty() {
                return [session, drain(home, "q")];
            }
            session.extend(deliveries.iter().map(payload));
            settle(home, 5, &deliveries, Settlement::Ack);
        }
    }

    /// Returns the id of the partition, which its relay log also has.
    pub fn log(&self) -> LogId {
        let mut logs = (0..100).rev().map(LogId);
        logs.find(|log| self.engines[PARTITION].bounds(*log).is_some()).unwrap()
    }

    pub fn rows(&self, shard: usize) -> usize {
        self.engines[shard].scan("relay", b"", usize::MAX).len()
    }
}

pub fn live() -> Subscribe {
    Subscribe { manual_ack: false, ..subscription(1, "#", false) }
}

fn is_published(reply: Option<&Reply>) -> bool {
    matches!(reply, Some(Reply::Published(_)))
}

#[test]
fn delivery_of_publishes_is_confirmed_after_an_outage_of_their_partition() {
    let mut relay = Relay::new();
    relay.subscribe(1, live());
    relay.cluster.isolate(PARTITION);
    relay.produce(&["direct"]);
    let stage = PublishStage::Delivered(vec![PartitionRef { stream: name("t"), partition: 0 }]);
    let id = relay.cluster.kernels[HOME].start(conn(2), ShardRequest::AwaitPublishes(stage));
    relay.cluster.settle();
    assert!(!relay.cluster.kernels[HOME].sink.replies.contains_key(&id));
    relay.cluster.heal();
    let home = &mut relay.cluster.kernels[HOME];
    assert!(matches!(home.sink.replies.get(&id), Some(Reply::Done)));
    assert_eq!(home.take(conn(1)), ["direct"]);
}

#[test]
fn storage_of_publishes_is_confirmed_only_after_their_results() {
    for is_full in [false, true] {
        let mut relay = Relay::new();
        let engine = &relay.engines[PARTITION];
        let host = &mut relay.cluster.kernels[PARTITION];
        let publish = Publish { block_when_full: true, ..message("t", "first", AtLeastOnce) };
        engine.hold_writes(true);
        host.start(conn(2), Request::Publish(publish));
        let id = host.start(conn(2), ShardRequest::AwaitPublishes(PublishStage::Stored));
        engine.set_full(is_full);
        engine.release_all();
        let result = host.withhold_event("PendingWrite");
        host.run_until_idle();
        assert!(!host.sink.replies.contains_key(&id));
        host.release_event(result);
        host.run_until_idle();
        assert_eq!(matches!(host.sink.replies[&id], Reply::Done), !is_full);
    }
}

#[test]
fn forwarding_is_confirmed_only_when_the_partition_has_the_publishes() {
    let mut relay = Relay::new();
    let partition = PartitionRef { stream: name("t"), partition: 0 };
    let request = ShardRequest::AwaitPublishes(PublishStage::Forwarded(partition));
    let home = &mut relay.cluster.kernels[HOME];
    home.start(conn(2), Request::Publish(message("t", "first", AtLeastOnce)));
    let id = home.start(conn(2), request.clone());
    home.run_until_idle();
    assert!(!home.sink.replies.contains_key(&id));
    relay.cluster.settle();
    assert!(matches!(relay.cluster.kernels[HOME].sink.replies.get(&id), Some(Reply::Done)));
    relay.cluster.isolate(PARTITION);
    relay.publish("second");
    let reply = relay.cluster.request(HOME, conn(2), request);
    assert!(matches!(reply, Some(Reply::Error(RequestError::ShardUnavailable))), "{reply:?}");
}

#[test]
fn records_that_live_subscribers_miss_in_a_failover_are_counted() {
    let mut relay = Relay::new();
    relay.produce(&["before the subscription"]);
    relay.subscribe(1, live());
    relay.produce(&["delivered"]);
    relay.cluster.restart(HOME);
    relay.produce(&["without a leader"]);
    relay.cluster.heal();
    relay.produce(&["before the restore"]);
    relay.subscribe(1, live());
    assert_eq!(relay.cluster.kernels[PARTITION].stats().relay_records_missed, 2);
}

#[test]
fn added_partition_takes_records_only_when_the_home_can_relay_them() {
    let mut relay = Relay::new();
    relay.bind_queue();
    let add = AddPartitions { stream: name("t"), total: 2, dry_run: false };
    relay.cluster.kernels[HOME].start(conn(4), StreamRequest::AddPartitions(add));
    let created = relay.cluster.kernels[HOME].withhold_event("PartitionsCreated");
    relay.cluster.settle();
    let reply = relay.cluster.request(PARTITION, conn(3), append_to("t", 1, &["early"]));
    assert!(!matches!(reply, Some(Reply::Appended(_))), "{reply:?}");
    relay.cluster.kernels[HOME].release_event(created);
    relay.cluster.settle();
    let reply = relay.cluster.request(PARTITION, conn(3), append_to("t", 1, &["added"]));
    assert!(matches!(reply, Some(Reply::Appended(_))), "{reply:?}");
    assert_eq!(drain(&mut relay.cluster.kernels[HOME], "q"), ["added"]);
}

#[test]
fn publisher_is_answered_after_the_commit_of_the_partition() {
    let mut relay = Relay::new();
    relay.engines[PARTITION].hold_writes(true);
    assert!(relay.publish("a").is_none());
    relay.engines[PARTITION].release_all();
    relay.cluster.settle();
    assert!(is_published(relay.cluster.kernels[HOME].sink.replies.values().next()));
    assert_eq!(relay.stored(), ["a"]);
}

#[test]
fn publish_is_acknowledged_and_forwarded_later_while_the_shard_is_down() {
    let mut relay = Relay::new();
    relay.cluster.isolate(PARTITION);
    assert!(is_published(relay.publish("a").as_ref()));
    relay.cluster.advance_seconds(2);
    assert_eq!(relay.cluster.kernels[HOME].stats().relay_backlog_to_partitions, 1);
    relay.cluster.restart(HOME);
    relay.cluster.heal();
    assert_eq!(relay.stored(), ["a"]);
}

#[test]
fn step_is_stored_once_if_its_acknowledgement_is_lost() {
    for (receiver, crashed) in [0, 1, 2, 3].map(|case| (case / 2, case % 2)) {
        let mut relay = Relay::new();
        relay.add_durable_receivers();
        relay.engines[receiver].hold_writes(true);
        match receiver {
            HOME => relay.produce(&["a"]),
            _ => drop(relay.publish("a")),
        }
        assert_eq!(relay.engines[receiver].pending_writes(), 1);
        relay.engines[receiver].hold_writes(false);
        relay.engines[receiver].release_all();
        relay.cluster.restart(crashed);
        relay.cluster.heal();
        relay.cluster.advance_seconds(2);
        assert_eq!(relay.stored(), ["a"], "{receiver} {crashed}");
        assert_eq!(relay.received(), [["a"], ["a"]], "{receiver} {crashed}");
    }
}

#[test]
fn step_is_not_sent_back_when_its_write_has_an_unknown_outcome() {
    for receiver in [HOME, PARTITION] {
        let mut relay = Relay::new();
        relay.add_durable_receivers();
        relay.engines[receiver].hold_writes(true);
        match receiver {
            HOME => relay.produce(&["a"]),
            _ => drop(relay.publish("a")),
        }
        relay.engines[receiver].hold_writes(false);
        relay.engines[receiver].release_one_in_doubt();
        relay.cluster.settle();
        relay.cluster.restart(receiver);
        relay.cluster.heal();
        relay.cluster.advance_seconds(2);
        assert_eq!(relay.stored(), ["a"], "{receiver}");
        assert_eq!(relay.received(), [["a"], ["a"]], "{receiver}");
    }
}

#[test]
fn every_reader_gets_each_record_once_and_in_order_under_random_faults() {
    for seed in 0..12 {
        let mut relay = Relay::new();
        let mut random = Generator::new(seed);
        relay.add_durable_receivers();
        let mut sent = [Vec::new(), Vec::new()];
        for step in 0..150 {
            let cluster = &mut relay.cluster;
            let shard = usize::from(random.below(2) == 1);
            match random.below(20) {
                0 => cluster.restart(shard),
                1 => cluster.isolate(PARTITION),
                2..5 => cluster.heal(),
                5 => cluster.advance_seconds(1),
                6..9 => drop(cluster.pass_messages()),
                9..13 => drop(cluster.kernels[shard].run_one_event()),
                _ => {
                    let value = format!("{shard}-{step}");
                    let request = match (shard, random.below(2)) {
                        (PARTITION, 0) => append(name("t"), &[&value]),
                        _ => Request::Publish(message("t", &value, AtLeastOnce)),
                    };
                    cluster.kernels[shard].start(conn(2), request);
                    sent[shard].push(value);
                }
            }
        }
        relay.cluster.heal();
        relay.cluster.advance_seconds(2);
        for values in relay.received().into_iter().chain([relay.stored()]) {
            let (home, partition) = values.into_iter().partition(|value| value.starts_with('0'));
            assert_eq!(<[Vec<String>; 2]>::from((home, partition)), sent, "seed {seed}");
        }
        assert!(relay.rows(HOME) <= 1 && relay.rows(PARTITION) <= 1, "the marks are removed");
    }
}

#[test]
fn produce_without_receivers_does_not_reach_the_home() {
    let mut relay = Relay::new();
    relay.subscribe(1, live());
    relay.cluster.kernels[HOME].disconnect(conn(1));
    relay.cluster.advance_seconds(6);
    relay.engines[PARTITION].take_batches_read();
    relay.produce(&["a"]);
    relay.cluster.advance_seconds(2);
    assert_eq!(relay.engines[PARTITION].take_batches_read(), 0);
    assert!(relay.engines[PARTITION].cursors(b"", 9).is_empty());
    relay.subscribe(1, live());
    relay.produce(&["b"]);
    assert_eq!(relay.cluster.kernels[HOME].take(conn(1)), ["b"]);
}

#[test]
fn live_subscriber_needs_no_write_and_gets_nothing_older_than_its_kernel() {
    let mut relay = Relay::new();
    relay.subscribe(1, live());
    relay.produce(&["a", "b"]);
    assert_eq!(relay.cluster.kernels[HOME].take(conn(1)), ["a", "b"]);
    assert_eq!(relay.engines[HOME].bounds(relay.log()).unwrap().end, 0);
    relay.cluster.restart(HOME);
    relay.produce(&["old"]);
    relay.cluster.kernels[HOME].start(conn(1), SessionRequest::Subscribe(live()));
    relay.cluster.heal();
    relay.produce(&["new"]);
    assert_eq!(relay.cluster.kernels[HOME].take(conn(1)), ["new"]);
}

#[test]
fn record_keeps_its_headers_and_reply_address() {
    let mut relay = Relay::new();
    relay.subscribe(1, live());
    let mut publish = message("t", "a", AtLeastOnce);
    publish.record.headers.push(Header { name: "robust.flags".into(), value: Some("x".into()) });
    let reply_to = Some(Address::Queue("replies".into()));
    publish.record.properties = Some(Box::new(Properties { reply_to, ..Properties::default() }));
    let sent = publish.record.clone();
    let publish = Publish { ack_level: AckLevel::Captured, ..publish };
    relay.cluster.request(PARTITION, conn(3), Request::Publish(publish)).unwrap();
    let delivery = relay.cluster.kernels[HOME].take_deliveries(conn(1)).remove(0);
    let record = &delivery.message.record;
    assert_eq!((&record.headers, &record.properties), (&sent.headers, &sent.properties));
}

#[test]
fn subscription_is_confirmed_only_after_a_durable_start() {
    let mut relay = Relay::new();
    relay.engines[PARTITION].hold_writes(true);
    assert!(relay.cluster.request(HOME, conn(1), SessionRequest::Subscribe(live())).is_none());
    let unrelated = Request::Session(SessionRequest::Subscribe(subscription(1, "other", false)));
    assert!(relay.cluster.request(HOME, conn(2), unrelated).is_some());
    relay.engines[PARTITION].release_all();
    relay.cluster.settle();
    let replies = &relay.cluster.kernels[HOME].sink.replies;
    assert!(matches!(replies.values().next(), Some(Reply::Subscribed)));
}

#[test]
fn subscription_fails_if_the_shard_stays_down() {
    let mut relay = Relay::new();
    relay.cluster.isolate(PARTITION);
    let id = relay.cluster.kernels[HOME].start(conn(1), SessionRequest::Subscribe(live()));
    relay.cluster.advance_seconds(30);
    let reply = relay.cluster.kernels[HOME].sink.replies.remove(&id);
    assert!(matches!(reply, Some(Reply::Error(RequestError::UnknownOutcome))), "{reply:?}");
}

#[test]
fn new_stream_reaches_older_receivers_and_retention_cannot_take_their_records() {
    let mut relay = Relay::without_stream(TestConfig::default);
    relay.add_durable_receivers();
    let retention = Retention { max_records: Some(1), ..Retention::default() };
    relay.cluster.declare(declaration("t", "t", retention));
    relay.cluster.restart(HOME);
    ["a", "b", "c"].into_iter().for_each(|value| relay.produce(&[value]));
    relay.cluster.advance_seconds(25);
    assert_eq!(relay.stored(), ["c"]);
    relay.cluster.heal();
    relay.cluster.advance_seconds(70);
    assert_eq!(relay.engines[HOME].bounds(relay.log()).unwrap().records, 0, "the log is trimmed");
    assert_eq!(relay.received(), [["a", "b", "c"], ["a", "b", "c"]]);
}

#[test]
fn full_relay_log_blocks_or_rejects_publishes_until_it_is_forwarded() {
    let mut relay = Relay::new();
    relay.cluster.kernels[HOME].inner.set_relay_backlog_max(1);
    relay.engines[PARTITION].set_full(true);
    assert!(is_published(relay.publish("a").as_ref()));
    relay.cluster.advance_seconds(1);
    assert!(matches!(relay.publish("b"), Some(Reply::Error(RequestError::ResourceExhausted))));
    let blocking = Publish { block_when_full: true, ..message("t", "c", AtLeastOnce) };
    assert!(relay.cluster.request(HOME, conn(2), Request::Publish(blocking)).is_none());
    relay.cluster.advance_seconds(2);
    relay.engines[PARTITION].set_full(false);
    relay.cluster.advance_seconds(4);
    assert_eq!(relay.stored(), ["a", "c"]);
}

#[test]
fn new_stream_that_rejects_at_a_limit_acknowledges_only_what_fits() {
    let retention = Retention { max_records: Some(2), discard_new: true, ..Retention::default() };
    let mut relay = Relay::with(retention, TestConfig::default);
    relay.cluster.isolate(PARTITION);
    let accepted = ["a", "b", "c"].map(|value| is_published(relay.publish(value).as_ref()));
    assert_eq!(accepted, [true, true, false]);
}

#[test]
fn message_above_the_byte_limit_does_not_enter_the_relay_log() {
    let retention =
        Retention { max_bytes: Some(10_000), discard_new: true, ..Retention::default() };
    let mut relay = Relay::altered(retention);
    let reply = relay.publish(&"x".repeat(9_999));
    assert!(matches!(reply, Some(Reply::Error(RequestError::TooLarge(10_000)))), "{reply:?}");
    assert!(is_published(relay.publish("a").as_ref()));
    assert_eq!(relay.stored(), ["a"]);
}

#[test]
fn full_stream_rejects_new_publishes_and_loses_no_accepted_one() {
    let retention = Retention { max_records: Some(2), discard_new: true, ..Retention::default() };
    let mut relay = Relay::altered(retention);
    relay.cluster.isolate(PARTITION);
    for value in ["a", "b", "c"] {
        assert!(is_published(relay.publish(value).as_ref()));
    }
    relay.cluster.heal();
    assert_eq!(relay.stored(), ["a", "b"]);
    assert!(matches!(relay.publish("d"), Some(Reply::Error(RequestError::Limit(_)))));
    relay.cluster.advance_seconds(17);
    assert_eq!(relay.cluster.kernels[HOME].stats().relays_stalled, 1);
    let selector = PurgeSelector::Below(None);
    let purge = PurgeStream { stream: name("t"), partition: 0, selector };
    relay.cluster.request(PARTITION, conn(3), WriteRequest::Purge(purge)).unwrap();
    relay.cluster.advance_seconds(1);
    assert!(is_published(relay.publish("e").as_ref()));
    assert_eq!(relay.stored(), ["c", "e"]);
}

#[test]
fn queue_gets_the_records_of_a_stream_that_is_deleted_at_once() {
    let mut relay = Relay::new();
    relay.bind_queue();
    for value in ["a", "b", "c"] {
        relay.cluster.kernels[PARTITION].request(conn(3), append(name("t"), &[value])).unwrap();
    }
    let reply = relay.cluster.request(HOME, conn(4), StreamRequest::Delete(name("t")));
    assert!(matches!(reply, Some(Reply::Deleted(_))), "{reply:?}");
    assert_eq!(drain(&mut relay.cluster.kernels[HOME], "q"), ["a", "b", "c"]);
    assert_eq!((relay.rows(HOME), relay.rows(PARTITION)), (0, 0));
}

#[test]
fn relayed_records_follow_header_bindings() {
    let mut relay = Relay::new();
    let bind = declare_red_queue(&mut relay.cluster.kernels[HOME]);
    relay.cluster.request(HOME, conn(8), bind);

    for color in ["red", "blue"] {
        let reply = relay.cluster.request(PARTITION, conn(3), colored(color));
        assert!(matches!(reply, Some(Reply::Written(_))), "{reply:?}");
    }

    assert_eq!(drain(&mut relay.cluster.kernels[HOME], "red"), ["red"]);
}
