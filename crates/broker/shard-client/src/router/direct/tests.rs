//! Routers around a real home, joined by byte queues that a seeded scheduler delays.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::KernelSlot;
use broker_api::{
    AttachSession, ClientReport, ConnId, Expiry, Now, Publish, Request, RequestId, SessionRequest,
    ShardId, Subscribe, SubscriptionGroup,
};
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Record};
use storage::memory::MemoryEngine;

use crate::tests::{Events, Worker, options, subscribe};
use crate::{Client, Output, ShardConnectionError, ShardConnectionId, ShardRouter};

const NODES: usize = 4;
const HOME: usize = 0;

/// A connection with its node.
type Conn = (usize, ConnId);

/// One direction of a peer connection.
struct Wire {
    from: (usize, ShardConnectionId),
    to: (usize, ShardConnectionId),
    bytes: VecDeque<u8>,
}

struct Cluster {
    nodes: Vec<(ShardRouter, Worker)>,
    wires: Vec<Wire>,
    events: Arc<Events>,
    now: Now,
    random: u64,
    /// The peer connections of direct routes can be dialed, and they carry bytes.
    can_dial: bool,
    are_peers_flowing: bool,
}

impl Cluster {
    fn new(seed: u64) -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1_000_000 };
        let events = Arc::<Events>::default();
        let node = |at: usize| {
            let slot = KernelSlot::new(events.clone(), 1, ShardId::META);
            if at == HOME {
                let options = Box::new(move || options(now));
                slot.open(Arc::new(MemoryEngine::new()), Vec::new(), options).unwrap();
            }
            let mut router = ShardRouter::new(0, slot.dispatcher(0), Arc::default());
            router.add_shard(
                ShardId(1),
                KernelSlot::new(events.clone(), 1, ShardId(1)).dispatcher(0),
            );
            router.enable_direct_routes(&at.to_string());
            (router, Worker::default())
        };
        let nodes = (0..NODES).map(node).collect();
        let wires = Vec::new();
        let can_dial = true;
        let are_peers_flowing = true;
        let mut this =
            Self { nodes, wires, events, now, random: seed, can_dial, are_peers_flowing };
        this.nodes[HOME].0.set_epoch(ShardId::META, Some(1));
        for at in 1..NODES {
            let accepted = this.nodes[HOME].0.accept(now, ShardId::META, &at.to_string());
            let dialed = this.nodes[at].0.dial(now, ShardId::META, "0");
            this.join((at, dialed), (HOME, accepted));
        }
        this.settle();
        this
    }

    fn join(&mut self, a: (usize, ShardConnectionId), b: (usize, ShardConnectionId)) {
        self.wires.extend([(a, b), (b, a)].map(|(from, to)| Wire { from, to, bytes: [].into() }));
    }

    fn below(&mut self, end: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) as usize % end
    }

    /// Runs every node once, and moves the bytes of the wires. Returns the amount of work.
    fn step(&mut self, is_delayed: bool) -> usize {
        let now = self.now;
        let events = std::mem::take(&mut *self.events.0.lock().unwrap());
        let mut work = events.len();
        let (home, worker) = &mut self.nodes[HOME];
        for (_, event) in events.into_iter().filter(|(worker, _)| *worker == 0) {
            home.on_event(now, ShardId::META, event, worker);
        }
        if let Some((shard, round)) = home.take_confirm() {
            home.on_confirmed(now, shard, round, true, worker);
            work += 1;
        }

        for at in 0..NODES {
            let (router, worker) = &mut self.nodes[at];
            router.step(now, worker);
            work += usize::from(router.has_work());
            while let Some((shard_conn, to)) = self.nodes[at].0.take_dial() {
                if !self.can_dial {
                    break;
                }
                let to: usize = to.node.parse().unwrap();
                let accepted = self.nodes[to].0.accept_peer(now, &at.to_string());
                self.join((at, shard_conn), (to, accepted));
            }
        }

        for at in 0..self.wires.len() {
            let share = if is_delayed { self.below(8).saturating_sub(3) } else { 4 };
            let Wire { from, to, bytes } = &mut self.wires[at];
            if from.1.is_direct() && !self.are_peers_flowing {
                continue;
            }
            let output = self.nodes[from.0].0.output(from.1).to_vec();
            self.nodes[from.0].0.consume(from.1, output.len());
            bytes.extend(output);
            work += bytes.len();
            let part: Vec<u8> = bytes.drain(..bytes.len() * share / 4).collect();
            let (router, worker) = &mut self.nodes[to.0];
            router.receive(now, to.1, &part, worker);
        }
        work + self.events.0.lock().unwrap().len()
    }

    fn settle(&mut self) {
        while self.step(false) + self.step(false) > 0 {}
    }

    fn advance(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.now.instant += Duration::from_millis(100);
            self.settle();
        }
    }

    fn connect(&mut self, node: usize) -> Conn {
        let (router, worker) = &mut self.nodes[node];
        let conn = worker.new_id();
        assert!(router.connect(self.now, conn, Client::new(([10, 0, 0, 1], 5).into(), 1)));
        (node, conn)
    }

    fn request(&mut self, (node, conn): Conn, id: Option<u64>, request: Request) {
        let (router, worker) = &mut self.nodes[node];
        router.request(self.now, conn, id.map(RequestId), request, worker);
    }

    fn subscriber(&mut self, node: usize, filter: &str, group: Option<&'static str>) -> Conn {
        let conn = self.connect(node);
        self.request(conn, None, subscription(filter, group));
        self.settle();
        conn
    }

    /// Publishes the next numbers of a publisher to `a`.
    fn publish(&mut self, conn: Conn, next: &mut u64, count: u64) {
        for _ in 0..count {
            self.request(conn, None, message("a", next, DeliveryGuarantee::AtMostOnce));
        }
    }

    /// Publishes in rounds until a route can have opened, also after its peer connections had to be
    /// dialed.
    fn warm_up(&mut self, conn: Conn, next: &mut u64) {
        for _ in 0..3 {
            self.publish(conn, next, 200);
            self.advance(400);
        }
    }

    fn received(&self, (node, conn): Conn) -> Vec<u64> {
        let own = self.nodes[node].1.output.iter().filter(|(owner, _)| *owner == conn);
        own.filter_map(|(_, output)| {
            let Output::Delivery(delivery) = output else { return None };
            Some(u64::from_be_bytes(delivery.message.record.payload()[..8].try_into().unwrap()))
        })
        .collect()
    }

    fn has_reply(&self, (node, conn): Conn, id: u64) -> bool {
        let is_reply =
            |output: &Output| matches!(output, Output::Reply(replied, _) if replied.0 == id);
        self.nodes[node].1.output.iter().any(|(owner, output)| *owner == conn && is_reply(output))
    }

    fn direct_messages(&self) -> u64 {
        self.nodes.iter().map(|(router, _)| router.routing_stats().direct_messages).sum()
    }

    fn disconnect(&mut self, (node, conn): Conn) {
        let (router, worker) = &mut self.nodes[node];
        router.disconnect(self.now, conn, worker);
    }

    fn assert_no_state(&self) {
        for (router, _) in &self.nodes {
            let direct = &router.direct;
            assert_eq!((direct.bytes, direct.receivers.memory(), router.waiting_bytes), (0, 0, 0));
            assert!(direct.timers.is_empty() && direct.by_number.is_empty());
            assert!(router.paths.delayed.is_empty());
        }
    }
}

fn subscription(filter: &str, group: Option<&'static str>) -> Request {
    let Request::Session(SessionRequest::Subscribe(subscribe)) = subscribe() else {
        panic!("not a subscription")
    };
    let filter = Filter::nats(filter.as_bytes()).unwrap();
    let group = group.map(|name| SubscriptionGroup::Named(name.into()));
    Request::Session(SessionRequest::Subscribe(Subscribe { filter, group, number: 1, ..subscribe }))
}

fn message(subject: &str, next: &mut u64, guarantee: DeliveryGuarantee) -> Request {
    let subject = Filter::nats(subject.as_bytes()).unwrap().as_literal().unwrap();
    let value = Some(next.to_be_bytes().to_vec().into());
    *next += 1;
    let record = Record { value, guarantee, ..Record::default() };
    Request::Publish(Publish::new(Address::shared(subject), record))
}

fn up_to(end: u64) -> Vec<u64> {
    (0..end).collect()
}

#[test]
fn busy_publisher_bypasses_the_home() {
    let mut cluster = Cluster::new(1);
    let mut next = 0;
    let subscribers = [HOME, 1, 2].map(|node| cluster.subscriber(node, "a", None));
    let publisher = cluster.connect(1);
    cluster.warm_up(publisher, &mut next);
    let before = cluster.direct_messages();
    cluster.publish(publisher, &mut next, 500);
    let uplink =
        cluster.wires.iter().find(|wire| wire.from.0 == 1 && !wire.from.1.is_direct()).unwrap();
    assert!(cluster.nodes[1].0.output(uplink.from.1).is_empty());
    cluster.disconnect(publisher);
    cluster.settle();
    assert_eq!(cluster.direct_messages() - before, 500);
    subscribers
        .into_iter()
        .for_each(|subscriber| assert_eq!(cluster.received(subscriber), up_to(next)));
    cluster.assert_no_state();
}

#[test]
fn traffic_report_keeps_the_route_open() {
    let mut cluster = Cluster::new(1);
    let mut next = 0;
    let subscriber = cluster.subscriber(2, "a", None);
    let publisher = cluster.connect(1);
    cluster.warm_up(publisher, &mut next);
    let before = cluster.direct_messages();

    let report = SessionRequest::Report(ClientReport::Traffic(Box::default()));
    cluster.request(publisher, None, report.into());
    cluster.publish(publisher, &mut next, 10);
    cluster.settle();

    assert_eq!(cluster.direct_messages() - before, 10);
    assert_eq!(cluster.received(subscriber), up_to(next));
}

#[test]
fn later_message_through_the_home_waits_for_the_route() {
    let mut cluster = Cluster::new(1);
    let mut next = 0;
    let subscriber = cluster.subscriber(2, "*", None);
    let publisher = cluster.connect(1);
    cluster.warm_up(publisher, &mut next);
    cluster.are_peers_flowing = false;
    let delivered = next;
    cluster.publish(publisher, &mut next, 10);
    cluster.request(publisher, None, message("b", &mut next, DeliveryGuarantee::AtLeastOnce));
    cluster.settle();
    assert_eq!(cluster.received(subscriber), up_to(delivered));
    cluster.are_peers_flowing = true;
    cluster.settle();
    assert_eq!(cluster.received(subscriber), up_to(next));
}

#[test]
fn silent_shard_conn_ends_the_wait_and_the_route() {
    let mut cluster = Cluster::new(1);
    let mut next = 0;
    let subscriber = cluster.subscriber(2, "a", None);
    let publisher = cluster.connect(1);
    cluster.warm_up(publisher, &mut next);
    cluster.are_peers_flowing = false;
    let mut expected = up_to(next);
    cluster.publish(publisher, &mut next, 10);
    cluster.advance(5_100);
    expected.push(next);
    cluster.publish(publisher, &mut next, 1);
    cluster.settle();
    assert_eq!(cluster.received(subscriber), expected);
    let closed = cluster.nodes[2].0.take_closed();
    assert!(
        matches!(&closed[..], [report] if report.connections == 1 && matches!(report.error, ShardConnectionError::Silent(_)))
    );
}

#[test]
fn stalled_shard_conn_releases_the_publisher_and_loses_nothing() {
    let mut cluster = Cluster::new(1);
    let mut next = 0;
    let [stalled, other] = [2, 1].map(|node| cluster.subscriber(node, "a", None));
    let publisher = cluster.connect(1);
    cluster.warm_up(publisher, &mut next);
    cluster.are_peers_flowing = false;
    cluster.publish(publisher, &mut next, 30_000);
    assert_eq!(cluster.nodes[1].1.suspended, [publisher.1]);
    cluster.advance(1_100);
    assert!(cluster.nodes[1].1.suspended.is_empty());
    cluster.publish(publisher, &mut next, 10);
    cluster.advance(3_000);
    assert_eq!(cluster.received(other), up_to(next));
    cluster.are_peers_flowing = true;
    cluster.settle();
    assert_eq!(cluster.received(stalled), up_to(next));
}

#[test]
fn unreachable_broker_does_not_hold_the_publisher() {
    let mut cluster = Cluster::new(1);
    let mut next = 0;
    cluster.can_dial = false;
    let subscriber = cluster.subscriber(2, "a", None);
    let publisher = cluster.connect(1);
    cluster.publish(publisher, &mut next, 1_000);
    cluster.settle();
    assert_eq!((cluster.received(subscriber), cluster.direct_messages()), (up_to(next), 0));
}

#[test]
fn durable_session_keeps_the_messages_at_the_home() {
    let mut cluster = Cluster::new(1);
    let mut next = 0;
    let subscriber = cluster.connect(2);
    let publisher = cluster.connect(1);
    let name = "s".into();
    let expiry = Expiry::Never;
    let attach = AttachSession { name, clean: true, expiry, window: 1, will: None, claim: None };
    cluster.request(subscriber, Some(1), Request::Session(SessionRequest::Attach(attach)));
    cluster.settle();
    let Request::Session(SessionRequest::Subscribe(subscribe)) = subscription("a", None) else {
        panic!("not one")
    };
    cluster.request(
        subscriber,
        None,
        Request::Session(SessionRequest::Subscribe(Subscribe { durable: true, ..subscribe })),
    );
    cluster.settle();
    cluster.warm_up(publisher, &mut next);
    assert_eq!((cluster.received(subscriber), cluster.direct_messages()), (up_to(next), 0));
    assert!(cluster.nodes[1].0.routing_stats().direct_routes_requested > 0);
}

#[test]
fn backlog_suspends_the_publisher_and_an_idle_route_ends() {
    let mut cluster = Cluster::new(1);
    let mut next = 0;
    let subscriber = cluster.subscriber(2, "a", None);
    let publisher = cluster.connect(1);
    cluster.warm_up(publisher, &mut next);
    cluster.publish(publisher, &mut next, 30_000);
    assert_eq!(cluster.nodes[1].1.suspended, [publisher.1]);
    cluster.advance(12_000);
    assert!(cluster.nodes[1].1.suspended.is_empty());
    assert_eq!(cluster.received(subscriber), up_to(next));
    cluster.assert_no_state();
}

/// Subscribers come and go while the peer connections delay their bytes differently.
#[test]
fn changes_of_the_path_keep_the_order_and_lose_nothing() {
    let mut direct = 0;
    for seed in 0..40 {
        let mut cluster = Cluster::new(seed);
        let mut next = 0;
        let publisher = cluster.connect(1);
        let mut members = vec![cluster.subscriber(2, "*", Some("g"))];
        // Each subscriber has the first number that was published after its confirmation.
        let mut subscribers = BTreeMap::from([(cluster.subscriber(3, "*", None), Some(0))]);
        for _ in 0..400 {
            let node = cluster.below(NODES);
            match cluster.below(100) {
                0 => {
                    let conn = cluster.connect(node);
                    cluster.request(conn, Some(1), subscription("*", None));
                    subscribers.insert(conn, None);
                }
                1 => {
                    members.push(cluster.connect(node));
                    cluster.request(members[members.len() - 1], None, subscription("*", Some("g")));
                }
                2 if members.len() > 1 => {
                    cluster.request(
                        members[members.len() - 1],
                        Some(2),
                        Request::Session(SessionRequest::Unsubscribe(1)),
                    );
                }
                3 => cluster.request(
                    publisher,
                    None,
                    message("b", &mut next, DeliveryGuarantee::AtLeastOnce),
                ),
                _ => cluster.publish(publisher, &mut next, 10),
            }
            cluster.now.instant += Duration::from_millis(10);
            cluster.step(true);
            for (conn, first) in subscribers.iter_mut().filter(|(_, first)| first.is_none()) {
                *first = cluster.has_reply(*conn, 1).then_some(next);
            }
        }
        cluster.disconnect(publisher);
        cluster.settle();
        for (conn, first) in subscribers {
            let received = cluster.received(conn);
            let start = received.first().copied().unwrap_or(next);
            assert!(
                start <= first.unwrap_or(next),
                "seed {seed}: a new subscriber missed messages"
            );
            assert!(received == (start..next).collect::<Vec<_>>(), "seed {seed}: gap or disorder");
        }
        let mut shared: Vec<_> =
            members.iter().flat_map(|member| cluster.received(*member)).collect();
        shared.sort_unstable();
        assert!(shared == up_to(next), "seed {seed}: the group did not get each message once");
        cluster.assert_no_state();
        direct += cluster.direct_messages();
    }
    assert!(direct > 10_000, "only {direct} messages took a direct route");
}
