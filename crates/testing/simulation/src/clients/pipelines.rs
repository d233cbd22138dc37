//! Producers that have several requests in flight when a leader fails.
//!
//! They never repeat a message, so each duplicate and each change of the order in their stream comes
//! from a node that has repeated a request. Each connection is a producer of its own.
//!
//! They wait for an answer for as long as their server runs, so a forgotten request is a finding too.

use std::collections::BTreeSet;
use std::time::Duration;

use consensus::simulation::{elapsed, sleep, spawn};
use history::Outcome;
use tokio::sync::watch;

use super::kafka::{self, Partition, Producer};
use super::mqtt::{self, CLEAN, CONNACK, CONNECT, PUBACK, PUBLISH, QOS_1, string};
use super::{Client, Socket, nats};
use crate::world::{NODES, Process, World};

pub(super) const STREAM: &str = "pipelined";
pub(super) const PARTITION: Partition = Partition(STREAM, 0);
/// A time that no run reaches.
const NO_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The wait for an answer that the server does not owe.
const SHORT_TIMEOUT: Duration = Duration::from_secs(4);
/// The wait after which a burst that may have been refused without an answer is given up.
const LONG_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A node repeats these requests, and the message id prevents a duplicate.
    JetStreamWithId,
    /// A node must not repeat these requests, and does not answer them after a failover.
    JetStreamWithoutId,
    /// A node must not repeat these requests, and answers them with an error after a failover.
    Kafka,
    /// A node repeats these requests, which can store them twice.
    MqttQos1,
}

const KINDS: [Kind; 4] =
    [Kind::JetStreamWithId, Kind::JetStreamWithoutId, Kind::Kafka, Kind::MqttQos1];

pub(crate) fn start(world: &World) {
    // A producer that never gets its stream must count as one without progress.
    for kind in KINDS {
        Client::new(world, &format!("{kind:?}")).declare_producer(false);
    }

    let world = world.clone();
    spawn(async move {
        let reader = Client::new(&world, "pipeline-reader");
        nats::create(&reader, STREAM, STREAM).await;
        spawn(kafka::consume(reader, PARTITION));

        for kind in KINDS {
            spawn(produce(world.clone(), kind));
        }
    });
}

async fn produce(world: World, kind: Kind) {
    loop {
        let client = Client::new(&world, &format!("{kind:?}#{}", world.next_id()));
        client.declare_producer(kind != Kind::MqttQos1);
        let protocol = match kind {
            Kind::JetStreamWithId | Kind::JetStreamWithoutId => "nats",
            Kind::Kafka => "kafka",
            Kind::MqttQos1 => "mqtt",
        };
        let node = world.below(NODES);
        let socket = client.connect(protocol, Some(node)).await;
        let server = world.process(node).expect("the node has accepted the connection");

        let mut connection = Connection { client, kind, socket };
        let burst = watch::Sender::new(None);
        tokio::select! {
            biased;
            _ = connection.run(&burst) => {}
            () = give_up(&server, kind, &burst) => {}
        }
    }
}

/// The start of a burst that waits for its answers.
#[derive(Clone, Copy)]
struct Burst {
    started_at: Duration,
    /// The number of kernels that all shards had had by then.
    kernels: u64,
}

impl Burst {
    /// Returns `true` if a node can have repeated the burst after a failover, and the next leader
    /// can have refused it for lack of space. The outcome of the first attempt is then unknown.
    fn may_be_refused(self, world: &World) -> bool {
        let had_full_disk = world.state().filled_until > self.started_at;
        let had_failover = world.kernels() != self.kernels;
        had_full_disk && had_failover && elapsed() > self.started_at + LONG_TIMEOUT
    }
}

/// Returns when a connection that begins now can no longer expect its answers.
async fn give_up(server: &Process, kind: Kind, burst: &watch::Sender<Option<Burst>>) {
    let connected_at = elapsed();
    // The connections of a machine without power stay open.
    while server.is_alive() {
        // JetStream has no answer for a request that a node has given up with an unknown outcome.
        let had_long_outage = server.machine(|machine| machine.long_outage_at > Some(connected_at));
        let may_be_refused = burst.borrow().is_some_and(|it| it.may_be_refused(&server.world));
        if kind == Kind::JetStreamWithId && (had_long_outage || may_be_refused) {
            return;
        }
        sleep(Duration::from_millis(500)).await;
    }
}

struct Connection {
    client: Client,
    kind: Kind,
    socket: Socket,
}

impl Connection {
    async fn run(&mut self, burst: &watch::Sender<Option<Burst>>) -> Option<()> {
        let world = self.client.world.clone();
        self.log_in().await?;
        self.socket.read_timeout = match self.kind {
            Kind::JetStreamWithoutId => SHORT_TIMEOUT,
            Kind::JetStreamWithId | Kind::Kafka | Kind::MqttQos1 => NO_TIMEOUT,
        };

        loop {
            // The start of a fault ends this wait, and the burst lasts until the fault has begun.
            self.client.think(4_000).await;
            let is_healed = world.state().is_healed;
            let length = if is_healed { 1 } else { 3 + world.below(4) };
            let kernels = world.kernels();
            burst.send_replace(Some(Burst { started_at: elapsed(), kernels }));
            let mut numbers = Vec::new();
            for _ in 0..length {
                let number = self.client.send(STREAM, None);
                self.transmit(number);
                numbers.push(number);
                sleep(world.millis(0..4)).await;
            }

            self.await_answers(numbers).await?;
            burst.send_replace(None);
            if world.kernels() != kernels {
                world.count("bursts answered across a failover");
            }
        }
    }

    async fn log_in(&mut self) -> Option<()> {
        match self.kind {
            Kind::JetStreamWithId | Kind::JetStreamWithoutId => {
                // With `echo` off, the messages pass the home.
                let echo = self.client.world.below(3) > 0;
                nats::log_in(&self.socket, echo);
            }
            Kind::Kafka => {}
            Kind::MqttQos1 => {
                let id = string(&self.client.name);
                mqtt::send(&self.socket, CONNECT, &[&string("MQTT"), &[4, CLEAN, 0, 0], &id]);
                mqtt::expect(&mut self.socket, CONNACK).await.filter(|answer| answer[1] == 0)?;
            }
        }
        Some(())
    }

    fn transmit(&self, number: u64) {
        let payload = self.client.payload(number);
        match self.kind {
            Kind::JetStreamWithId => nats::send_request(&self.socket, STREAM, number, &payload),
            Kind::JetStreamWithoutId => {
                let text =
                    format!("PUB {STREAM} _INBOX.{number} {}\r\n{payload}\r\n", payload.len());
                self.socket.sender.send(text);
            }
            Kind::Kafka => {
                let batch = kafka::encode_batch(&payload, Producer::NONE);
                kafka::send_produce(&self.socket, None, PARTITION, &batch);
            }
            Kind::MqttQos1 => {
                let parts = [&string(STREAM)[..], &packet_id(number), payload.as_bytes()];
                mqtt::send(&self.socket, PUBLISH | QOS_1, &parts);
            }
        }
    }

    async fn await_answers(&mut self, numbers: Vec<u64>) -> Option<()> {
        match self.kind {
            Kind::JetStreamWithId | Kind::JetStreamWithoutId => {
                self.await_jetstream_answers(BTreeSet::from_iter(numbers)).await?;
            }
            Kind::Kafka => {
                for number in numbers {
                    let result = kafka::receive_produced(&mut self.socket, PARTITION).await?;
                    kafka::record_result(&self.client, number, result);
                }
            }
            Kind::MqttQos1 => {
                for number in numbers {
                    if mqtt::expect(&mut self.socket, PUBACK).await?[..] != packet_id(number) {
                        self.client.fatal(format!("the PUBACK of {number} is out of order"));
                    }
                    self.client.sent(number, Outcome::Ok, None);
                }
            }
        }
        Some(())
    }

    /// Records the answers, which can arrive in any order. An error leaves the outcome unknown.
    async fn await_jetstream_answers(&mut self, mut numbers: BTreeSet<u64>) -> Option<()> {
        while !numbers.is_empty() {
            let line = nats::read_line(&mut self.socket).await?;
            if line.starts_with("PING") {
                self.socket.sender.send("PONG\r\n");
            }
            let Some((_, rest)) = line.split_once("MSG _INBOX.") else { continue };
            let number = rest.split(' ').next().and_then(|number| number.parse().ok());
            let number = number.expect("the reply addresses end with a number");
            if !numbers.remove(&number) {
                self.client.fatal(format!("message {number} has two answers"));
            }

            let answer = nats::read_line(&mut self.socket).await?;
            if answer.contains("\"seq\":") && !answer.contains("\"error\"") {
                self.client.sent(number, Outcome::Ok, None);
            } else {
                self.client.world.note(format!("message {number} has the answer {answer:?}"));
            }
        }
        Some(())
    }
}

/// Returns an MQTT packet identifier, which is not zero, that no other message in flight has.
fn packet_id(number: u64) -> [u8; 2] {
    (1 + (number % u64::from(u16::MAX)) as u16).to_be_bytes()
}
