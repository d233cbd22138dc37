//! Publishers that are busy enough for direct routes (ADR 95), and subscribers that come and go.
//!
//! A publisher works in rounds. The first burst of a round opens a route, and the route is closed among
//! the later ones: by a subscriber, by a message that cannot take it, or by the publisher's will.
//!
//! These clients never give up on a running server, so a connection that stays held is a finding.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use consensus::simulation::{elapsed, sleep, spawn};
use history::{Event, MessageId, Outcome};
use tokio::sync::Notify;

use super::mqtt::{self, CLEAN, ID, PUBLISH, QOS_1, string};
use super::{Client, Socket, nats, subject_of};
use crate::direct_routes::server_name;
use crate::network;
use crate::world::{CLIENT_PORT, NODES, Port, Process, World};

/// The subject of the queue groups.
const GROUP_SUBJECT: &str = "live.a";
/// The subject of wills and of QoS 1. A failover can repeat those messages, so no group gets them.
const PLAIN_SUBJECT: &str = "live.b";
const SUBJECTS: [&str; 2] = [GROUP_SUBJECT, PLAIN_SUBJECT];
const WILDCARD: &str = "live.*";
/// A router observes a connection after this many live messages, and asks for a route after as many
/// again and a few for each subject.
const RUN_MESSAGES: usize = 64;
/// The number of rounds on one connection. The pause between its routes doubles with each of them.
const ROUNDS: u32 = 4;
/// In one of this many rounds, the route is kept for seconds.
const LONG_ROUND_INTERVAL: usize = 4;
/// The time after which new members join a new group. A group can lose messages for as long as the
/// home still has a member whose connection is lost.
const GROUP_PERIOD: Duration = Duration::from_secs(3);
/// The flag of a CONNECT packet with a will of QoS 0.
const WILL: u8 = 4;
/// The suffix of a payload that the cluster may repeat after a failover.
const REPEATABLE: &str = " repeatable";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Mqtt,
    Nats,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// It keeps one subscription for as long as its connection lasts.
    Steady,
    /// It subscribes and unsubscribes in turn.
    Changing,
    /// It joins and leaves queue groups in turn.
    Member,
}

/// Starts the clients as soon as their home knows their tenant. Until then it refuses them, which
/// costs live messages like an interruption, but which a worker cannot report as one.
pub(crate) fn start(world: &World) {
    if world.tenant_home.is_none() {
        return start_clients(world);
    }

    let world = world.clone();
    spawn(async move {
        let is_acknowledged =
            |event: &Event| matches!(event, Event::Sent { outcome: Outcome::Ok, .. });
        while !world.state().events.iter().any(is_acknowledged) {
            sleep(Duration::from_millis(50)).await;
        }
        if !world.state().is_healed {
            start_clients(&world);
        }
    });
}

fn start_clients(world: &World) {
    let changes = Arc::new(Notify::new());
    for (name, protocol) in [("live-mqtt", Protocol::Mqtt), ("live-nats", Protocol::Nats)] {
        spawn(publish(Client::new(world, name), protocol, changes.clone()));
    }

    let [first, second] =
        world.choose(&[[Protocol::Mqtt, Protocol::Nats], [Protocol::Nats, Protocol::Mqtt]]);
    for (name, protocol, role) in [
        ("steady", first, Role::Steady),
        ("changing", second, Role::Changing),
        ("member-1", Protocol::Nats, Role::Member),
        ("member-2", Protocol::Nats, Role::Member),
    ] {
        spawn(subscribe(Client::new(world, name), protocol, role, changes.clone()));
    }
}

/// Returns a random node and one of its workers.
fn choose_address(world: &World) -> (usize, u16) {
    (world.below(NODES), world.choose_worker())
}

fn topic(subject: &str) -> Vec<u8> {
    string(&subject.replace('.', "/").replace('*', "+"))
}

/// A packet that a server sends to these clients.
enum Packet {
    Message {
        subject: String,
        payload: Bytes,
    },
    /// A CONNACK, SUBACK, UNSUBACK, PUBACK or PONG. A client has one request in flight.
    Confirmation,
}

struct Connection {
    /// The client under the name of this connection.
    client: Client,
    protocol: Protocol,
    server: Process,
    socket: Socket,
    /// The subject of the NATS message whose payload is the next line.
    announced: Option<String>,
    /// The repeatable messages that have arrived.
    repeatable: BTreeSet<MessageId>,
}

impl Connection {
    /// Connects to a worker. The caller sends the first packet.
    fn open(client: &Client, protocol: Protocol, address: (usize, u16)) -> Option<Self> {
        let world = &client.world;
        let (node, worker) = address;
        let server = world.process(node)?;
        let port = match protocol {
            Protocol::Mqtt => Port::Client("mqtt", CLIENT_PORT),
            Protocol::Nats => Port::Client("nats", CLIENT_PORT),
        };
        let (deliver, receiver) = network::inbox();
        let sender = network::connect_to_worker(world, None, address, port, deliver)?;
        let read_timeout = Duration::from_millis(500);
        let socket = Socket { sender, receiver, input: BytesMut::new(), read_timeout };

        let client = Client::new(world, &format!("{}#{}", client.name, world.next_id()));
        let name = client.name.clone();
        world.record(Event::Connected { client: name, server: server_name(node, worker) });
        Some(Self {
            client,
            protocol,
            server,
            socket,
            announced: None,
            repeatable: BTreeSet::new(),
        })
    }

    /// Logs in. `will` has the topic and the payload of an MQTT client's will, or is empty.
    async fn log_in(&mut self, will: &[u8]) -> Option<()> {
        match self.protocol {
            Protocol::Mqtt => {
                let flags = if will.is_empty() { CLEAN } else { CLEAN | WILL };
                let id = string(&self.client.name);
                let parts = [&string("MQTT")[..], &[4, flags, 0, 0], &id, will];
                mqtt::send(&self.socket, mqtt::CONNECT, &parts);
            }
            Protocol::Nats => self.socket.sender.send("CONNECT {\"verbose\":false}\r\nPING\r\n"),
        }
        self.await_confirmation().await
    }

    /// Returns the next packet, or `None` after a refusal or the end of the connection. It can be
    /// cancelled.
    async fn next_packet(&mut self) -> Option<Packet> {
        loop {
            match self.protocol {
                Protocol::Mqtt => {
                    if let Some((first, body)) = mqtt::receive(&mut self.socket).await {
                        return parse_mqtt(first, body);
                    }
                }
                Protocol::Nats => {
                    while let Some(line) = nats::read_line(&mut self.socket).await {
                        if let Some(subject) = self.announced.take() {
                            let payload = Bytes::copy_from_slice(line.trim_end().as_bytes());
                            return Some(Packet::Message { subject, payload });
                        }
                        let mut words = line.split_whitespace();
                        match words.next() {
                            Some("MSG") => self.announced = words.next().map(str::to_owned),
                            Some("PONG") => return Some(Packet::Confirmation),
                            Some("-ERR") => return None,
                            _ => {}
                        }
                    }
                }
            }
            if self.is_lost() {
                return None;
            }
        }
    }

    /// Records the messages that arrive before the next confirmation. It can be cancelled.
    async fn await_confirmation(&mut self) -> Option<()> {
        while let Packet::Message { subject, payload } = self.next_packet().await? {
            let text = String::from_utf8_lossy(&payload);
            let repeatable = text.strip_suffix(REPEATABLE);
            let (producer, number) =
                repeatable.unwrap_or(&text).split_once(' ').unwrap_or_default();
            let id = MessageId(producer.to_owned(), number.parse().unwrap_or(0));
            if repeatable.is_none() || self.repeatable.insert(id.clone()) {
                let reader = self.client.name.clone();
                self.client.world.record(Event::Receive { reader, subject, id, offset: None });
            }
        }
        Some(())
    }

    /// Returns `true` if the server has closed the connection or has ended. The connections of a
    /// machine without power stay open.
    fn is_lost(&self) -> bool {
        self.socket.receiver.is_closed() || !self.server.is_alive()
    }

    /// Publishes live messages in one write, unless the connection is lost.
    fn publish_burst(&self, count: usize) -> Option<()> {
        if self.is_lost() {
            return None;
        }

        let mut burst = Vec::new();
        for _ in 0..count {
            let number = self.client.send_to_one_of(&SUBJECTS, None);
            let subject = subject_of(&SUBJECTS, number);
            let payload = format!("{} {number}", self.client.name);
            burst.extend(match self.protocol {
                Protocol::Mqtt => mqtt::packet(PUBLISH, &[&topic(subject), payload.as_bytes()]),
                Protocol::Nats => {
                    format!("PUB {subject} {}\r\n{payload}\r\n", payload.len()).into()
                }
            });
        }
        self.socket.sender.send(burst);
        Some(())
    }

    /// Publishes a message that asks for a confirmation. QoS 1 and a reply address close a route, and a
    /// PING alone does not. No message follows before the confirmation, because it could overtake a
    /// QoS 1 message that a full disk blocks.
    async fn publish_confirmed(&mut self) -> Option<()> {
        let number = self.client.send(PLAIN_SUBJECT, None);
        let payload = format!("{} {number}", self.client.name);
        match self.protocol {
            Protocol::Mqtt => {
                let parts =
                    [&topic(PLAIN_SUBJECT)[..], &ID, payload.as_bytes(), REPEATABLE.as_bytes()];
                mqtt::send(&self.socket, PUBLISH | QOS_1, &parts);
            }
            Protocol::Nats => {
                let reply = self.client.world.choose(&["", "answers "]);
                let length = payload.len();
                let text = format!("PUB {PLAIN_SUBJECT} {reply}{length}\r\n{payload}\r\nPING\r\n");
                self.socket.sender.send(text);
            }
        }
        self.await_confirmation().await?;
        self.client.sent(number, Outcome::Ok, None);
        Some(())
    }
}

fn parse_mqtt(first: u8, mut body: Bytes) -> Option<Packet> {
    if first & 0xF0 == PUBLISH {
        let length = body.get_u16();
        let subject = String::from_utf8_lossy(&body.split_to(length.into())).replace('/', ".");
        return Some(Packet::Message { subject, payload: body });
    }
    let is_refusal = matches!(first, mqtt::CONNACK | mqtt::SUBACK) && body.last() != Some(&0);
    (!is_refusal).then_some(Packet::Confirmation)
}

async fn publish(client: Client, protocol: Protocol, changes: Arc<Notify>) {
    let world = &client.world;
    // A publisher that never gets a connection must count as one without progress.
    client.declare_producer(false);
    // It keeps its worker, because a receiver declines a route until it has a peer connection there.
    let mut address = choose_address(world);
    loop {
        client.think(300).await;
        let mut result = None;
        if let Some(connection) = Connection::open(&client, protocol, address) {
            result = publish_rounds(connection, &changes).await;
        }
        // The node that leads the home uses no routes.
        if result.is_none() || world.leader(world.clients_home()) == Some(address.0) {
            address = choose_address(world);
        }
    }
}

/// Publishes all rounds of a connection, and closes it directly behind its last message.
async fn publish_rounds(mut connection: Connection, changes: &Notify) -> Option<()> {
    let world = connection.client.world.clone();
    let name = connection.client.name.clone();
    connection.client.declare_producer(false);
    let mut will = Vec::new();
    if connection.protocol == Protocol::Mqtt {
        let payload = format!("{name} {}{REPEATABLE}", MessageId::WILL);
        will = [topic(PLAIN_SUBJECT), string(&payload)].concat();
        let id = MessageId(name, MessageId::WILL);
        world.record(Event::Send { id, subject: PLAIN_SUBJECT.to_owned(), connection: None });
    }
    connection.log_in(&will).await?;

    connection.publish_burst(RUN_MESSAGES)?;
    for round in 0..ROUNDS {
        if round > 0 {
            sleep(Duration::from_millis(60 << round)).await;
            connection.client.think(500).await;
        }
        connection.publish_burst(RUN_MESSAGES + world.below(8))?;
        if world.below(LONG_ROUND_INTERVAL) == 0 {
            publish_slowly(&connection).await?;
        }

        let bursts = 6 + world.below(6);
        let closing_burst = 2 + world.below(bursts - 3);
        for burst in 0..bursts {
            sleep(world.millis(0..4)).await;
            connection.publish_burst(1 + world.below(3))?;
            if burst == closing_burst && round + 1 < ROUNDS {
                match world.below(2) {
                    0 => changes.notify_one(),
                    _ => connection.publish_confirmed().await?,
                }
            }
        }
    }
    Some(())
}

/// Keeps a route in use for long enough that faults hit it.
async fn publish_slowly(connection: &Connection) -> Option<()> {
    let world = &connection.client.world;
    let end = elapsed() + world.millis(500..3_000);
    while elapsed() < end && !world.state().is_healed {
        world.idle(world.millis(0..200)).await;
        connection.publish_burst(2)?;
    }
    Some(())
}

async fn subscribe(client: Client, protocol: Protocol, role: Role, changes: Arc<Notify>) {
    let world = &client.world;
    loop {
        client.think(300).await;
        if let Some(mut connection) = Connection::open(&client, protocol, choose_address(world)) {
            change_subscriptions(&mut connection, role, &changes).await;
            world.record(Event::Disconnected { reader: connection.client.name });
        }
    }
}

/// Subscribes and unsubscribes until the connection ends.
async fn change_subscriptions(
    connection: &mut Connection,
    role: Role,
    changes: &Notify,
) -> Option<()> {
    let world = connection.client.world.clone();
    let name = connection.client.name.clone();
    let reader = || name.clone();
    connection.log_in(&[]).await?;
    loop {
        let filter = match role {
            Role::Steady => WILDCARD,
            Role::Changing => world.choose(&[WILDCARD, PLAIN_SUBJECT]),
            Role::Member => GROUP_SUBJECT,
        };
        let period = elapsed().as_secs() / GROUP_PERIOD.as_secs();
        let group = (role == Role::Member).then(|| format!("group-{period}"));
        let queue = group.clone().unwrap_or_default();
        let matched =
            SUBJECTS.into_iter().filter(|subject| filter == WILDCARD || filter == *subject);
        let subjects = matched.map(str::to_owned).collect();
        let sid = world.next_id();

        world.record(Event::Subscribe { reader: reader(), subjects, group });
        let socket = &connection.socket;
        match connection.protocol {
            Protocol::Mqtt => mqtt::send(socket, mqtt::SUBSCRIBE, &[&ID, &topic(filter), &[0]]),
            Protocol::Nats => socket.sender.send(format!("SUB {filter} {queue} {sid}\r\nPING\r\n")),
        }
        connection.await_confirmation().await?;
        world.record(Event::Subscribed { reader: reader() });
        receive_until_change(connection, role, changes).await?;

        world.record(Event::Unsubscribe { reader: reader() });
        let socket = &connection.socket;
        match connection.protocol {
            Protocol::Mqtt => mqtt::send(socket, mqtt::UNSUBSCRIBE, &[&ID, &topic(filter)]),
            Protocol::Nats => socket.sender.send(format!("UNSUB {sid}\r\nPING\r\n")),
        }
        connection.await_confirmation().await?;
        world.record(Event::Unsubscribed { reader: reader() });
        // A member often returns at once, so that its group mostly has two.
        if role == Role::Changing || world.below(3) == 0 {
            receive_until_change(connection, role, changes).await?;
        }
    }
}

/// Records the messages that arrive until a publisher asks this subscriber for a change.
async fn receive_until_change(
    connection: &mut Connection,
    role: Role,
    changes: &Notify,
) -> Option<()> {
    tokio::select! {
        biased;
        confirmation = connection.await_confirmation() => confirmation?,
        () = changes.notified(), if role != Role::Steady => return Some(()),
    }
    connection.client.fatal("a confirmation has arrived without a request".to_owned());
    None
}
