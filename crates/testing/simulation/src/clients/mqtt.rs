//! MQTT 3.1.1 clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::{Buf, Bytes};
use consensus::simulation::{elapsed, sleep, spawn};
use history::{Event, MessageId, Outcome};

use super::feed::{self, FEED};
use super::{Client, MISSED_MAX, Socket, id_of, subject_of};
use crate::clock::timeout;
use crate::world::World;

pub(super) const TELEMETRY: &str = "telemetry";

pub(super) const CONNECT: u8 = 0x10;
pub(super) const CONNACK: u8 = 0x20;
pub(super) const PUBLISH: u8 = 0x30;
pub(super) const PUBACK: u8 = 0x40;
const PUBREC: u8 = 0x50;
const PUBREL: u8 = 0x62;
const PUBCOMP: u8 = 0x70;
pub(super) const SUBSCRIBE: u8 = 0x82;
pub(super) const SUBACK: u8 = 0x90;
pub(super) const UNSUBSCRIBE: u8 = 0xA2;
const UNSUBACK: u8 = 0xB0;
pub(super) const CLEAN: u8 = 2;
const WILL_QOS_1: u8 = 0x0C;
const RETAIN: u8 = 1;
pub(super) const QOS_1: u8 = 2;
const QOS_2: u8 = 4;
const DUP: u8 = 8;
/// The packet identifier of requests that are not pipelined.
pub(super) const ID: [u8; 2] = [0xFF, 0xFF];

pub(super) fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

pub(super) fn packet(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let length = match body.len() {
        length @ 0..128 => vec![length as u8],
        length => vec![length as u8 | 128, (length >> 7) as u8],
    };
    [&[first], &length[..], &body].concat()
}

pub(super) fn send(socket: &Socket, first: u8, parts: &[&[u8]]) {
    socket.sender.send(packet(first, parts));
}

/// Returns the first byte and the body of the next packet. It can be cancelled.
pub(super) async fn receive(socket: &mut Socket) -> Option<(u8, Bytes)> {
    socket.fill(2).await?;
    let mut header = 2;
    let mut length = usize::from(socket.input[1]);
    if length >= 128 {
        socket.fill(3).await?;
        (header, length) = (3, length - 128 + (usize::from(socket.input[2]) << 7));
    }
    let packet = socket.take(header + length).await?;
    Some((packet[0], packet.slice(header..)))
}

pub(super) async fn expect(socket: &mut Socket, kind: u8) -> Option<Bytes> {
    receive(socket).await.filter(|(first, _)| *first == kind).map(|(_, body)| body)
}

/// Connects to a random node. Returns the socket and the number of the claim.
async fn connect(client: &Client, durable_session: Option<&str>) -> Option<(Socket, u64)> {
    let mut socket = client.connect("mqtt", None).await;
    let connection = client.world.next_id();
    if let Some(session) = durable_session {
        client.world.record(Event::Claim { session: session.to_owned(), connection });
    }
    let flags = if durable_session.is_some() { 0 } else { CLEAN };
    let id = string(durable_session.unwrap_or(&client.name));
    send(&socket, CONNECT, &[&string("MQTT"), &[4, flags, 0, 0], &id]);
    let answer = expect(&mut socket, CONNACK).await.filter(|answer| answer[1] == 0)?;
    if durable_session.is_some() {
        client.world.record(Event::Claimed { connection, resumed: answer[0] == 1 });
    }
    Some((socket, connection))
}

/// Removes the topic from a PUBLISH packet.
fn skip_topic(body: &mut Bytes) {
    let length = body.get_u16();
    body.advance(length.into());
}

/// The client's side of a durable session.
struct DurableSession {
    client: Client,
    filter: &'static str,
    target: &'static str,
    is_subscribed: bool,
    /// The outgoing messages by packet identifier. `None` awaits its PUBCOMP.
    outgoing: BTreeMap<u16, Option<u64>>,
    last_id: u16,
    /// The identifiers of the incoming messages that await their PUBREL.
    incoming: BTreeSet<u16>,
    /// The messages that have arrived with QoS 1, which may repeat them.
    repeatable: BTreeSet<MessageId>,
}

/// Subscribes to `filter` and publishes to `target`, both with QoS 2, in a durable session.
pub(super) async fn exchange(client: Client, filter: &'static str, target: &'static str) {
    client.declare_producer(true);
    let outgoing = BTreeMap::new();
    let incoming = BTreeSet::new();
    let mut session = DurableSession {
        client,
        filter,
        target,
        is_subscribed: false,
        outgoing,
        last_id: 0,
        incoming,
        repeatable: BTreeSet::new(),
    };
    loop {
        session.run_connection().await;
    }
}

impl DurableSession {
    fn subject(&self) -> &'static str {
        self.filter.rsplit('/').next().unwrap_or_default()
    }

    async fn run_connection(&mut self) -> Option<()> {
        let (mut socket, _) = connect(&self.client, Some(&self.client.name)).await?;
        if !self.is_subscribed {
            send(&socket, SUBSCRIBE, &[&ID, &string(self.filter), &[2]]);
        }
        for (&id, &number) in &self.outgoing {
            self.transmit(&socket, id, number, DUP);
        }

        let mut next_message = elapsed();
        let mut heard = elapsed();
        socket.read_timeout += Duration::from_secs(2);
        while elapsed() < heard + socket.read_timeout {
            let wait = next_message.saturating_sub(elapsed());
            let packet = tokio::select! {
                biased;
                packet = receive(&mut socket) => Some(packet),
                () = self.client.world.idle(wait) => None,
            };
            if let Some(packet) = packet {
                let (first, body) = packet?;
                self.handle(&socket, first, body);
                heard = elapsed();
                continue;
            }

            next_message = elapsed() + self.client.world.millis(1_000..5_000);
            // A burst keeps several messages and several commit groups in flight.
            for _ in 0..self.client.world.choose(&[1, 1, 3]) {
                if self.client.is_writing() && self.outgoing.len() < 4 {
                    let number = Some(self.client.send(self.target, None));
                    self.last_id += 1;
                    self.outgoing.insert(self.last_id, number);
                    self.transmit(&socket, self.last_id, number, 0);
                }
            }
        }
        None
    }

    fn transmit(&self, socket: &Socket, id: u16, number: Option<u64>, flags: u8) {
        let id = id.to_be_bytes();
        let Some(number) = number else { return send(socket, PUBREL, &[&id]) };
        let payload = self.client.payload(number);
        send(socket, PUBLISH | QOS_2 | flags, &[&string(self.target), &id, payload.as_bytes()]);
    }

    fn handle(&mut self, socket: &Socket, first: u8, mut body: Bytes) {
        if first & 0xF0 == PUBLISH {
            skip_topic(&mut body);
        }
        let id = body.get_u16();
        let answer = |kind| send(socket, kind, &[&id.to_be_bytes()]);

        match first {
            SUBACK if body[0] < 0x80 => {
                self.is_subscribed = true;
                // A shared subscription is a queue, which redelivers.
                self.client.declare_reader(self.subject(), !self.filter.starts_with('$'));
            }
            SUBACK => send(socket, SUBSCRIBE, &[&ID, &string(self.filter), &[2]]),
            PUBREC => {
                if let Some(number) = self.outgoing.get_mut(&id).and_then(Option::take) {
                    self.client.sent(number, Outcome::Ok, None);
                }
                answer(PUBREL);
            }
            PUBCOMP => drop(self.outgoing.remove(&id)),
            PUBREL => {
                self.incoming.remove(&id);
                answer(PUBCOMP);
            }
            _ if first & !DUP == PUBLISH | QOS_2 => {
                if self.incoming.insert(id) {
                    self.client.receive(self.subject(), &body, None);
                }
                answer(PUBREC);
            }
            _ if first & !DUP == PUBLISH | QOS_1 => {
                if self.repeatable.insert(id_of(&body)) {
                    self.client.receive(self.subject(), &body, None);
                }
                answer(PUBACK);
            }
            _ => self.client.fatal(format!("unexpected packet {first:#x}")),
        }
    }
}

/// Subscribes in a durable session, and reads only after the writers have stopped. A message that one
/// kernel then delivers twice on one connection is stored twice, even though it has QoS 1.
pub(super) async fn read_late(client: Client, filter: &'static str, subjects: &'static [&str]) {
    // A subscription that begins during the faults also starts the relay during them.
    sleep(client.world.millis(0..client.world.choose(&[1, 6_000]))).await;
    while subscribe(&client, filter).await.is_none() {}
    subjects.iter().for_each(|subject| client.declare_reader(subject, true));
    while client.is_writing() {
        sleep(Duration::from_millis(200)).await;
    }
    let mut deliveries = BTreeMap::new();
    loop {
        let Some((mut socket, connection)) = connect(&client, Some(&client.name)).await else {
            continue;
        };
        while let Some((first, mut body)) = receive(&mut socket).await {
            skip_topic(&mut body);
            if first & QOS_1 != 0 {
                send(&socket, PUBACK, &[&body.split_to(2)]);
            }
            let id = id_of(&body);
            let source = (connection, client.world.kernels());
            let subject = subject_of(subjects, id.1);
            if deliveries.insert(id, source).is_none_or(|earlier| earlier == source) {
                client.receive(subject, &body, None);
            }
        }
    }
}

async fn subscribe(client: &Client, filter: &str) -> Option<()> {
    let (mut socket, _) = connect(client, Some(&client.name)).await?;
    send(&socket, SUBSCRIBE, &[&ID, &string(filter), &[1]]);
    loop {
        // An earlier attempt can have subscribed. Its messages stay unacknowledged.
        if let (SUBACK, answer) = receive(&mut socket).await? {
            return (answer[2] == 1).then_some(());
        }
    }
}

/// Starts a sensor, and receives its messages in a durable session.
pub(super) async fn monitor_sensor(client: Client) {
    while subscribe(&client, TELEMETRY).await.is_none() {}
    client.declare_reader(TELEMETRY, true);
    let world = client.world.clone();
    let mut received = BTreeSet::new();
    spawn(async move {
        loop {
            send_telemetry(&world).await;
        }
    });
    loop {
        let Some((mut socket, _)) = connect(&client, Some(&client.name)).await else { continue };
        while let Some((_, mut body)) = receive(&mut socket).await {
            skip_topic(&mut body);
            send(&socket, PUBACK, &[&body.split_to(2)]);
            if received.insert(id_of(&body)) {
                client.receive(TELEMETRY, &body, None);
            }
        }
    }
}

/// Publishes bursts with QoS 1. The plain messages go around the home, and the retained ones through it.
/// The order holds for one connection, so each is a producer of its own.
async fn send_telemetry(world: &World) -> Option<()> {
    let client = Client::new(world, &format!("sensor#{}", world.next_id()));
    client.declare_producer(false);
    let (mut socket, _) = connect(&client, None).await?;
    loop {
        client.think(1_500).await;
        let ids = (1..=world.choose(&[1, 2, 4])).map(u16::to_be_bytes);
        let burst: Vec<_> = ids.map(|id| (id, client.send(TELEMETRY, None))).collect();
        for (id, number) in &burst {
            let first = PUBLISH | QOS_1 | world.choose(&[0, 0, 0, 0, 0, RETAIN]);
            send(&socket, first, &[&string(TELEMETRY), id, client.payload(*number).as_bytes()]);
        }
        for (id, number) in burst {
            if expect(&mut socket, PUBACK).await?[..] != id {
                client.fatal(format!("the PUBACK of {number} is out of order"));
            }
            client.sent(number, Outcome::Ok, None);
            world.count("telemetry messages");
        }
    }
}

/// Competes with another client for one session, and publishes for as long as it is the owner.
pub(super) async fn contend(client: Client) {
    // With QoS 1, the subscriber can receive a message twice.
    client.declare_producer(false);
    loop {
        client.think(4_000).await;
        let Some((mut socket, connection)) = connect(&client, Some("contested")).await else {
            continue;
        };
        loop {
            let number = client.send("left", Some(connection));
            send(
                &socket,
                PUBLISH | QOS_1,
                &[&string("left"), &ID, client.payload(number).as_bytes()],
            );
            let Some(_) = expect(&mut socket, PUBACK).await else { break };
            client.sent(number, Outcome::Ok, None);
            client.think(4_000).await;
        }
    }
}

/// The payloads of the wills that have been published.
#[derive(Clone, Default)]
pub(super) struct SeenWills(Arc<Mutex<BTreeSet<Bytes>>>);

impl SeenWills {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<Bytes>> {
        self.0.lock().expect("no task panics under this lock")
    }

    /// Waits until one of these wills has been published, and returns it.
    pub(super) async fn await_any(&self, wills: &[String]) -> String {
        loop {
            if let Some(will) = wills.iter().find(|will| self.lock().contains(will.as_bytes())) {
                return will.clone();
            }
            sleep(Duration::from_millis(500)).await;
        }
    }
}

/// Logs in with a will that [`watch_wills`] gets.
pub(super) async fn connect_with_will(
    client: &Client,
    socket: &mut Socket,
    flags: u8,
    will: &str,
) -> Option<()> {
    let header = [4, WILL_QOS_1 | flags, 0, 0];
    let id = string(&client.name);
    send(socket, CONNECT, &[&string("MQTT"), &header, &id, &string("wills"), &string(will)]);
    expect(socket, CONNACK).await.filter(|answer| answer[1] == 0).map(drop)
}

/// Collects the wills in a durable session.
pub(super) async fn watch_wills(client: Client, wills: SeenWills) {
    loop {
        let Some((mut socket, _)) = connect(&client, Some(&client.name)).await else { continue };
        send(&socket, SUBSCRIBE, &[&ID, &string("wills"), &[1]]);
        while let Some((first, mut body)) = receive(&mut socket).await {
            if first & 0xF0 == PUBLISH {
                skip_topic(&mut body);
                send(&socket, PUBACK, &[&body.split_to(2)]);
                wills.lock().insert(body);
            }
        }
    }
}

/// Keeps a connection with a will and a QoS 0 subscription. For as long as the connection is served,
/// the will must not be published and the subscription must work.
pub(super) async fn stay_online(client: Client, wills: SeenWills) {
    loop {
        use_connection_with_will(&client, &wills).await;
    }
}

async fn use_connection_with_will(client: &Client, wills: &SeenWills) -> Option<()> {
    let mut socket = client.connect("mqtt", None).await;
    let will = client.world.next_id().to_string();
    connect_with_will(client, &mut socket, client.world.choose(&[0, CLEAN]), &will).await?;
    let topic = string(&client.name);
    send(&socket, SUBSCRIBE, &[&ID, &topic, &[0]]);
    expect(&mut socket, SUBACK).await.filter(|answer| answer[2] == 0)?;
    let mut missed = 0;
    loop {
        let is_published = wills.lock().contains(will.as_bytes());
        send(&socket, PUBLISH | QOS_1, &[&topic, &ID]);
        missed += 1;
        while receive(&mut socket).await?.0 != PUBACK {
            missed = 0;
        }
        if is_published || missed > MISSED_MAX {
            let reason = if is_published { "will was published" } else { "subscription is gone" };
            client.fatal(format!("connection {will} is served, although its {reason}"));
            return None;
        }
        client.think(3_000).await;
    }
}

/// Reads and writes a retained message.
pub(super) async fn retain(client: Client) {
    loop {
        if let Some((mut socket, _)) = connect(&client, None).await {
            while use_retained(&client, &mut socket).await.is_some() {}
        }
    }
}

async fn use_retained(client: &Client, socket: &mut Socket) -> Option<()> {
    let key = "state";
    let topic = string("state");
    client.read(key);
    send(socket, SUBSCRIBE, &[&ID, &topic, &[0]]);
    expect(socket, SUBACK).await.filter(|answer| answer[2] == 0)?;
    // The absence of a message proves nothing, because a fault can delay it.
    if let Some(packet) =
        timeout(Duration::from_millis(300), expect(socket, PUBLISH | RETAIN)).await
    {
        let mut body = packet?;
        skip_topic(&mut body);
        client.value(Some(String::from_utf8_lossy(&body).parse().unwrap_or(u64::MAX)));
    }
    send(socket, UNSUBSCRIBE, &[&ID, &topic]);
    expect(socket, UNSUBACK).await?;
    let value = client.write(key);
    send(socket, PUBLISH | QOS_1 | RETAIN, &[&topic, &ID, value.to_string().as_bytes()]);
    expect(socket, PUBACK).await?;
    client.written(key, value);
    client.think(4_000).await;
    Some(())
}

/// Publishes the feed with QoS 2 in a clean session.
pub(super) async fn publish_feed(client: Client) {
    loop {
        publish_feed_until_disconnected(&client).await;
        feed::on_disconnect(&client);
    }
}

async fn publish_feed_until_disconnected(client: &Client) -> Option<()> {
    let (mut socket, _) = connect(client, None).await?;
    socket.read_timeout = feed::READ_TIMEOUT;
    for payload in feed::payloads(client) {
        client.think(feed::PAUSE_MS).await;
        send(&socket, PUBLISH | QOS_2, &[&string(FEED), &ID, &payload]);
        expect(&mut socket, PUBREC).await?;
        send(&socket, PUBREL, &[&ID]);
        expect(&mut socket, PUBCOMP).await?;
    }
    Some(())
}

/// Receives the feed with QoS 1 or 2 in a clean session, and counts the deliveries.
pub(super) async fn follow_feed(client: Client, filter: &'static str, counter: &'static str) {
    loop {
        follow_feed_until_disconnected(&client, filter, counter).await;
        feed::on_disconnect(&client);
    }
}

async fn follow_feed_until_disconnected(
    client: &Client,
    filter: &str,
    counter: &'static str,
) -> Option<()> {
    let (mut socket, connection) = connect(client, None).await?;
    socket.read_timeout = feed::READ_TIMEOUT;
    // A group of its own, so that no earlier connection holds some of the messages.
    let filter = filter.replace("members", &connection.to_string());
    send(&socket, SUBSCRIBE, &[&ID, &string(&filter), &[client.world.choose(&[1, 2])]]);
    expect(&mut socket, SUBACK).await.filter(|answer| answer[2] <= 2)?;

    let mut received = feed::Received::default();
    loop {
        let (first, mut body) = receive(&mut socket).await?;
        if first == PUBREL {
            send(&socket, PUBCOMP, &[&body]);
            continue;
        }
        skip_topic(&mut body);
        let id = body.split_to(2);
        received.check(client, body);
        client.world.count(counter);

        sleep(client.world.millis(0..feed::PAUSE_MS)).await;
        send(&socket, if first & QOS_2 == 0 { PUBACK } else { PUBREC }, &[&id]);
    }
}
