//! Clients that speak the wire protocols and record what they observe.
//!
//! They encode the few packets that they need by hand, so they share no mistake with the codecs.
//! A function that returns `None` has lost its connection or timed out.

mod amqp;
pub(crate) mod bystanders;
pub(crate) mod feed;
mod kafka;
pub(crate) mod live;
mod mailboxes;
mod modes;
mod mqtt;
mod nats;
pub(crate) mod pipelines;
mod removals;
mod transactions;

use std::sync::Arc;
use std::time::Duration;

use broker_api::SYNC_DOWN_STREAM;
use bytes::{Bytes, BytesMut};
use consensus::simulation::{sleep, spawn};
use history::{Event, MessageId, Outcome};
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedReceiver;

use crate::clock::timeout;
use crate::network;
use crate::services::{DOWNLOADED, UPLOADED};
use crate::world::{CLIENT_PORT, NODES, PlantedFault, Port, SITE_PORT, Sender, World};

/// The number of its own transient messages that a subscriber can miss in a row. Each of them takes
/// another failover.
const MISSED_MAX: u32 = 6;
/// The partition in which a hub stores the uploads of its site.
const UPLOADS: kafka::Partition = kafka::Partition("sites", 0);

/// Starts the clients. With several data shards, a run has a random part of them, which keeps it cheap
/// and varies the subscriptions that the relay has to serve.
pub(crate) fn start(world: &World) {
    let client = |name: &str| Client::new(world, name);
    let is_sharded = world.data_shards > 1;
    let one_in = |count: usize| world.below(count) == 0;
    let has_classic = |count: usize| !is_sharded || one_in(count);

    if has_classic(6) {
        spawn(mqtt::exchange(client("left"), "left", "right"));
        spawn(mqtt::exchange(client("right"), "right", "left"));
        spawn(mqtt::exchange(client("worker"), "$share/workers/jobs", "jobs"));
    }
    if has_classic(6) {
        spawn(mqtt::contend(client("owner-1")));
        spawn(mqtt::contend(client("owner-2")));
        spawn(mqtt::retain(client("retained")));
    }
    if has_classic(5) {
        let wills = mqtt::SeenWills::default();
        spawn(mqtt::watch_wills(client("will-watcher"), wills.clone()));
        spawn(mqtt::stay_online(client("device"), wills));
        spawn(nats::echo(client("echo")));
    }

    spawn(kafka::produce_idempotently(client("idempotent")));
    spawn(kafka::consume(client("log-reader"), kafka::LOG));
    if is_sharded && world.planted.is_none() && (world.data_shards > 2 || one_in(2)) {
        spawn(kafka::move_partitions(client("mover"), &kafka::MOVABLE));
    }
    if world.data_shards > 2 {
        let moves = Arc::new(Notify::new());
        spawn(kafka::move_bursts(client("burst-mover"), moves.clone()));
        spawn(nats::publish_during_moves(client("bursts"), moves));
    }
    if has_classic(3) {
        spawn(kafka::commit_offsets(client("committer")));
        for node in 0..NODES {
            spawn(kafka::observe(client(&format!("observer-{node}")), node));
        }
    }

    if has_classic(3) {
        spawn(nats::create_and_publish(client("jetstream"), nats::STREAM, nats::STREAM));
        spawn(kafka::consume(client("orders-reader"), kafka::Partition(nats::STREAM, 0)));
    }
    if world.planted.map_or_else(|| one_in(3), |fault| fault == PlantedFault::EarlyReplicaRead) {
        spawn(removals::delete_and_read(client("remover")));
    }
    if world.planted.is_none() && has_classic(3) {
        spawn(amqp::publish(client("confirming")));
        spawn(amqp::consume(client("queue-reader")));
    }

    if is_sharded && !one_in(4) {
        let filter = world.choose(&[kafka::TOPIC, "$share/bridges/log", "unused"]);
        let bridge = client("bridge");
        // The run waits for the progress of a producer only if it knows that producer in time.
        bridge.declare_producer(true);
        spawn(async move {
            // A publish before the creation would make the topic a view of the default stream.
            kafka::create_topic(&bridge, kafka::TOPIC, 1).await;
            mqtt::exchange(bridge, filter, kafka::TOPIC).await;
        });
    }
    if is_sharded && one_in(2) {
        client("sensor").declare_producer(false);
        let monitor = client("monitor");
        let reader = client("telemetry-reader");
        spawn(async move {
            kafka::create_topic(&monitor, mqtt::TELEMETRY, 1).await;
            spawn(kafka::consume(reader, kafka::Partition(mqtt::TELEMETRY, 0)));
            mqtt::monitor_sensor(monitor).await;
        });
    }
    if is_sharded && one_in(2) {
        spawn(mqtt::read_late(client("log-session"), kafka::TOPIC, &[kafka::TOPIC]));
    }

    let has_transactions = match world.planted {
        Some(fault) => fault == PlantedFault::OvertakingMarker,
        None => one_in(if is_sharded || world.bucket_streams.is_some() { 2 } else { 4 }),
    };
    if has_transactions {
        spawn(transactions::produce(client("transactions")));
        if is_sharded {
            spawn(transactions::produce(client("overlapping")));
        }
        for (index, subject) in (0..).zip(transactions::SUBJECTS) {
            let reader = client(&format!("reader-of-{subject}"));
            spawn(kafka::consume(reader, kafka::Partition(transactions::TOPIC, index)));
        }
        if one_in(2) {
            let reader = client("ledger-session");
            spawn(mqtt::read_late(reader, transactions::TOPIC, &transactions::SUBJECTS));
        }
    }
}

/// Starts an operator who turns the streams of the clients into bucket streams and back.
pub(crate) fn start_switching_modes(world: &World) {
    let topics: &[_] = match world.has_services {
        true => &[UPLOADS.0, DOWNLOADED],
        false => &[
            kafka::TOPIC,
            transactions::TOPIC,
            mqtt::TELEMETRY,
            nats::STREAM,
            nats::BURSTS,
            pipelines::STREAM,
            removals::STREAM,
        ],
    };
    spawn(modes::switch(Client::new(world, "mode-operator"), topics));
}

/// Starts a reader at the start of a log after a delay, so that it needs records of the object tier.
pub(crate) fn start_late_reader(world: &World, name: &str, delay: Duration) {
    let client = Client::new(world, name);
    spawn(async move {
        sleep(delay).await;
        kafka::consume(client, kafka::LOG).await;
    });
}

/// Starts the clients whose state only a planned handover keeps.
pub(crate) fn start_feed(world: &World) {
    let client = |name: &str| Client::new(world, name);
    spawn(mqtt::publish_feed(client("mqtt-feed")));
    spawn(mqtt::follow_feed(client("clean-session"), feed::FEED, feed::TO_SESSION));
    spawn(mqtt::follow_feed(client("clean-member"), "$share/members/feed", feed::TO_SHARE));
    spawn(amqp::publish_feed(client("amqp-feed")));
    spawn(amqp::follow_feed(client("exclusive-owner")));
}

/// Starts the clients whose readers begin at the start of their logs, to show what a cluster has.
pub(crate) fn start_for_promotion(world: &World) {
    let client = |name: &str| Client::new(world, name);
    spawn(kafka::produce_idempotently(client("idempotent")));
    spawn(kafka::consume(client("log-reader"), kafka::LOG));
    spawn(transactions::produce(client("transactions")));
    for (index, subject) in (0..).zip(transactions::SUBJECTS) {
        let reader = client(&format!("reader-of-{subject}"));
        spawn(kafka::consume(reader, kafka::Partition(transactions::TOPIC, index)));
    }
    if world.data_shards > 2 {
        spawn(kafka::move_partitions(client("mover"), &kafka::MOVABLE));
    }
}

/// Starts the clients of the mailboxes, and those on both sides of edge sync.
pub(crate) fn start_for_services(world: &World) {
    let at_hub = |name: &str| Client::new(world, name);
    let at_site = |name: &str| Client { port: SITE_PORT, ..Client::new(world, name) };

    spawn(mailboxes::send(at_hub("mail-sender")));
    spawn(mailboxes::fetch(at_hub("mail-reader"), None));
    spawn(mailboxes::fetch(at_hub("mail-worker"), Some(2_000)));

    if world.below(2) == 0 {
        spawn(nats::publish(at_site("till"), UPLOADED, UPLOADS.0));
    } else {
        world.count("sites whose buffer has a source");
        spawn(nats::create_and_publish(at_site("till"), UPLOADED, UPLOADS.0));
    }
    spawn(kafka::consume(at_hub("upload-reader"), UPLOADS));

    spawn(nats::create_and_publish(at_hub("office"), DOWNLOADED, SYNC_DOWN_STREAM));
    spawn(kafka::consume(at_site("download-reader"), kafka::Partition(SYNC_DOWN_STREAM, 0)));

    if world.data_shards > 2 {
        spawn(kafka::move_partitions(at_hub("mover"), &[UPLOADS, kafka::Partition(DOWNLOADED, 0)]));
    }
}

struct Socket {
    sender: Sender,
    receiver: UnboundedReceiver<Bytes>,
    input: BytesMut,
    /// How long the client waits for an answer.
    read_timeout: Duration,
}

impl Socket {
    /// Waits until the input has at least `length` bytes. It can be cancelled.
    async fn fill(&mut self, length: usize) -> Option<()> {
        while self.input.len() < length {
            self.input.extend_from_slice(&timeout(self.read_timeout, self.receiver.recv()).await??);
        }
        Some(())
    }

    async fn take(&mut self, length: usize) -> Option<Bytes> {
        self.fill(length).await?;
        Some(self.input.split_to(length).freeze())
    }
}

struct Client {
    world: World,
    name: String,
    port: u16,
}

impl Client {
    fn new(world: &World, name: &str) -> Self {
        Self { world: world.clone(), name: name.to_owned(), port: CLIENT_PORT }
    }

    /// Connects to a node, or to a random one, until that succeeds.
    async fn connect(&self, protocol: &'static str, node: Option<usize>) -> Socket {
        loop {
            if let Some(socket) = self.try_connect(protocol, node).await {
                return socket;
            }
        }
    }

    /// Makes one attempt of [`Self::connect`], after a random delay.
    async fn try_connect(&self, protocol: &'static str, node: Option<usize>) -> Option<Socket> {
        let world = &self.world;
        sleep(world.millis(50..1_200)).await;
        let (deliver, receiver) = network::inbox();
        let node = node.unwrap_or_else(|| world.below(NODES));
        let sender =
            network::connect(world, None, node, Port::Client(protocol, self.port), deliver)?;

        // A patient client outlasts a failover, and the others give up in the middle of one.
        let read_timeout = world.millis(1_000..world.choose(&[6_000, 12_000]));
        Some(Socket { sender, receiver, input: BytesMut::new(), read_timeout })
    }

    /// Waits for a random time below a limit, and for ever once the writers have to stop.
    async fn think(&self, limit_ms: u64) {
        let limit_ms = if self.world.state().is_healed { 500 } else { limit_ms };
        self.world.idle(self.world.millis(0..limit_ms)).await;
        if !self.is_writing() {
            std::future::pending::<()>().await;
        }
    }

    fn is_writing(&self) -> bool {
        self.world.state().is_writing
    }

    fn declare_producer(&self, exactly_once: bool) {
        self.world.record(Event::Producer { producer: self.name.clone(), exactly_once });
    }

    fn declare_reader(&self, subject: &str, is_exact: bool) {
        let reader = self.name.clone();
        let subject = subject.to_owned();
        self.world.record(Event::Reader {
            reader,
            subject,
            exactly_once: is_exact,
            ordered: is_exact,
        });
    }

    /// Records a new message and returns its number.
    fn send(&self, subject: &str, connection: Option<u64>) -> u64 {
        self.send_to_one_of(&[subject], connection)
    }

    /// Like [`Client::send`], for the subject that the number selects.
    fn send_to_one_of(&self, subjects: &[&str], connection: Option<u64>) -> u64 {
        let number = self.world.next_id();
        let id = MessageId(self.name.clone(), number);
        let subject = subject_of(subjects, number);
        self.world.record(Event::Send { id, subject: subject.to_owned(), connection });
        number
    }

    fn payload(&self, number: u64) -> String {
        payload(&self.name, number)
    }

    fn sent(&self, number: u64, outcome: Outcome, offset: Option<u64>) {
        self.world.record(Event::Sent {
            id: MessageId(self.name.clone(), number),
            outcome,
            offset,
        });
    }

    fn receive(&self, subject: &str, data: &[u8], offset: Option<u64>) {
        let reader = self.name.clone();
        let id = id_of(data);
        self.world.record(Event::Receive { reader, subject: subject.to_owned(), id, offset });
    }

    /// Records a new write of a register and returns its value.
    fn write(&self, key: &str) -> u64 {
        let value = self.world.next_id();
        self.world.record(Event::Write { key: key.to_owned(), value });
        value
    }

    fn written(&self, key: &str, value: u64) {
        self.world.record(Event::Written { key: key.to_owned(), value, outcome: Outcome::Ok });
    }

    fn read(&self, key: &str) {
        self.world.record(Event::Read { client: self.name.clone(), key: key.to_owned() });
    }

    fn value(&self, value: Option<u64>) {
        self.world.record(Event::Value { client: self.name.clone(), value });
    }

    fn fatal(&self, reason: String) {
        self.world.record(Event::Fatal { client: self.name.clone(), reason });
    }
}

fn subject_of<'a>(subjects: &[&'a str], number: u64) -> &'a str {
    subjects[(number % subjects.len() as u64) as usize]
}

/// Returns the id in a payload, or an id that was never sent if the payload is damaged.
fn id_of(data: &[u8]) -> MessageId {
    let text = String::from_utf8_lossy(data);
    let mut words = text.split(' ');
    let producer = words.next().unwrap_or_default();
    let number = words.next();
    let number = number.and_then(|number| number.parse().ok()).unwrap_or(0);
    let producer = if text == payload(producer, number) { producer } else { "damaged" };
    MessageId(producer.to_owned(), number)
}

fn payload(producer: &str, number: u64) -> String {
    format!("{producer} {number} {}", "x".repeat((number * 397 % 1_500) as usize))
}
