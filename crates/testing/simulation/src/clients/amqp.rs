//! AMQP 0-9-1 clients of one durable queue, and of the feed.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::{Buf, Bytes};
use consensus::simulation::{elapsed, sleep};
use history::{MessageId, Outcome};

use super::feed::{self, FEED};
use super::{Client, Socket, id_of};

const QUEUE: &str = "tasks";

const METHOD: u8 = 1;
const HEADER: u8 = 2;
const BODY: u8 = 3;
const FRAME_END: u8 = 0xCE;

/// The ids of a class and of one of its methods.
pub(super) type MethodId = [u8; 4];

const START: MethodId = [0, 10, 0, 10];
const START_OK: MethodId = [0, 10, 0, 11];
const TUNE: MethodId = [0, 10, 0, 30];
const TUNE_OK: MethodId = [0, 10, 0, 31];
const OPEN: MethodId = [0, 10, 0, 40];
const CHANNEL_OPEN: MethodId = [0, 20, 0, 10];
const DECLARE_EXCHANGE: MethodId = [0, 40, 0, 10];
const DECLARE: MethodId = [0, 50, 0, 10];
const BIND: MethodId = [0, 50, 0, 20];
pub(super) const QOS: MethodId = [0, 60, 0, 10];
const CONSUME: MethodId = [0, 60, 0, 20];
const PUBLISH: MethodId = [0, 60, 0, 40];
const DELIVER: MethodId = [0, 60, 0, 60];
pub(super) const ACK: MethodId = [0, 60, 0, 80];
pub(super) const CONFIRM_SELECT: MethodId = [0, 85, 0, 10];
pub(super) const TX_SELECT: MethodId = [0, 90, 0, 10];
pub(super) const TX_COMMIT: MethodId = [0, 90, 0, 20];

const RESERVED: [u8; 2] = [0; 2];
const EMPTY_TABLE: [u8; 4] = [0; 4];
const DURABLE: u8 = 2;
const EXCLUSIVE: u8 = 4;
const NO_PROPERTIES: [u8; 2] = [0; 2];
/// The flags and the value of the only property, `delivery_mode`.
const PERSISTENT: [u8; 3] = [0x10, 0, 2];
const PREFETCH: u8 = 4;
/// The arguments of basic.qos.
pub(super) const PREFETCH_LIMIT: [u8; 7] = [0, 0, 0, 0, 0, PREFETCH, 0];
const SINGLE_ACTIVE_TABLE: &[u8] = b"\0\0\0\x1b\x18x-single-active-consumer\x74\x01";
/// A node holds a publish at least this long before it repeats it.
const REPEAT_DELAY: Duration = Duration::from_millis(250);

fn short(text: &str) -> Vec<u8> {
    [&[text.len() as u8], text.as_bytes()].concat()
}

fn send(socket: &Socket, kind: u8, channel: u8, parts: &[&[u8]]) {
    let payload = parts.concat();
    let length = (payload.len() as u32).to_be_bytes();
    socket
        .sender
        .send([&[kind, 0, channel][..], &length[..], &payload[..], &[FRAME_END][..]].concat());
}

/// Returns the payload of the next frame.
async fn receive(socket: &mut Socket) -> Option<Bytes> {
    let length = socket.take(7).await?.slice(3..).get_u32() as usize;
    Some(socket.take(length + 1).await?.slice(..length))
}

/// Returns the arguments of the next method, if it is the expected one.
pub(super) async fn expect(socket: &mut Socket, method: MethodId) -> Option<Bytes> {
    receive(socket).await.filter(|payload| payload.starts_with(&method)).map(|it| it.slice(4..))
}

/// Sends a method and waits for its response, which has the next id.
pub(super) async fn call(
    socket: &mut Socket,
    channel: u8,
    method: MethodId,
    arguments: &[&[u8]],
) -> Option<()> {
    send(socket, METHOD, channel, &[&method, &arguments.concat()]);
    expect(socket, [method[0], method[1], method[2], method[3] + 1]).await.map(drop)
}

/// Logs in, opens channel 1 and declares a durable queue.
pub(super) async fn open_queue(
    socket: &mut Socket,
    queue: &str,
    is_single_active: bool,
) -> Option<()> {
    socket.sender.send(b"AMQP\0\0\x09\x01".to_vec());
    expect(socket, START).await?;
    let login = b"\0\0\0\x0c\0guest\0guest";
    send(socket, METHOD, 0, &[&START_OK, &EMPTY_TABLE, &short("PLAIN"), login, &short("en_US")]);
    let limits = expect(socket, TUNE).await?;
    // The last field turns the heartbeats off.
    send(socket, METHOD, 0, &[&TUNE_OK, &limits[..6], &[0, 0]]);
    call(socket, 0, OPEN, &[&short("/"), &[0, 0]]).await?;
    call(socket, 1, CHANNEL_OPEN, &[&[0]]).await?;

    let table = if is_single_active { SINGLE_ACTIVE_TABLE } else { &EMPTY_TABLE };
    call(socket, 1, DECLARE, &[&RESERVED, &short(queue), &[DURABLE], table]).await
}

/// Connects to a random node, and declares the queue.
async fn connect(client: &Client) -> Option<Socket> {
    let mut socket = client.connect("amqp", None).await;
    let is_single_active = false;
    open_queue(&mut socket, QUEUE, is_single_active).await?;
    Some(socket)
}

pub(super) fn send_persistent(client: &Client, socket: &Socket, queue: &str, number: u64) {
    let payload = client.payload(number);
    let size = (payload.len() as u64).to_be_bytes();
    send(socket, METHOD, 1, &[&PUBLISH, &RESERVED, &short(""), &short(queue), &[0]]);
    send(socket, HEADER, 1, &[&PUBLISH[..2], &RESERVED, &size, &PERSISTENT]);
    send(socket, BODY, 1, &[payload.as_bytes()]);
}

/// A message that counts as repeated, unless its confirm comes too soon for that.
pub(super) struct PublishInFlight {
    id: MessageId,
    sent_at: Duration,
}

impl PublishInFlight {
    pub(super) fn send(client: &Client, socket: &Socket, queue: &str, number: u64) -> Self {
        let id = MessageId(client.name.clone(), number);
        client.world.state().repeated_publishes.insert(id.clone());
        send_persistent(client, socket, queue, number);
        Self { id, sent_at: elapsed() }
    }

    pub(super) fn on_confirmed(self, client: &Client) {
        client.sent(self.id.1, Outcome::Ok, None);
        if elapsed() < self.sent_at + REPEAT_DELAY {
            client.world.state().repeated_publishes.remove(&self.id);
        }
    }
}

/// Publishes each persistent message once, and waits for its confirm.
pub(super) async fn publish(client: Client) {
    client.declare_producer(false);
    loop {
        publish_until_disconnected(&client).await;
    }
}

async fn publish_until_disconnected(client: &Client) -> Option<()> {
    let mut socket = connect(client).await?;
    call(&mut socket, 1, CONFIRM_SELECT, &[&[0]]).await?;
    loop {
        client.think(1_000).await;
        let publish = PublishInFlight::send(client, &socket, QUEUE, client.send(QUEUE, None));
        expect(&mut socket, ACK).await?;
        publish.on_confirmed(client);
    }
}

pub(super) struct Delivery {
    pub(super) tag: u64,
    pub(super) is_redelivered: bool,
    pub(super) body: Bytes,
}

/// Starts a consumer with manual acknowledgements.
pub(super) async fn start_consumer(socket: &mut Socket, queue: &str) -> Option<()> {
    call(socket, 1, CONSUME, &[&RESERVED, &short(queue), &short("c"), &[0], &EMPTY_TABLE]).await
}

pub(super) async fn next_delivery(socket: &mut Socket) -> Option<Delivery> {
    // The consumer tag, which has two bytes, precedes the delivery tag and the flag.
    let mut arguments = expect(socket, DELIVER).await?.slice(2..);
    let tag = arguments.get_u64();
    let is_redelivered = arguments.get_u8() == 1;
    receive(socket).await?;
    Some(Delivery { tag, is_redelivered, body: receive(socket).await? })
}

pub(super) fn acknowledge(socket: &Socket, tag: u64, is_multiple: bool) {
    send(socket, METHOD, 1, &[&ACK, &tag.to_be_bytes(), &[is_multiple.into()]]);
}

/// Consumes the queue with manual acknowledgements. A message that comes again must have the flag
/// `redelivered`, unless its publish was repeated.
pub(super) async fn consume(client: Client) {
    client.declare_reader(QUEUE, false);
    let mut seen = BTreeSet::new();
    loop {
        consume_until_disconnected(&client, &mut seen).await;
    }
}

async fn consume_until_disconnected(client: &Client, seen: &mut BTreeSet<MessageId>) -> Option<()> {
    let mut socket = connect(client).await?;
    call(&mut socket, 1, QOS, &[&PREFETCH_LIMIT]).await?;
    start_consumer(&mut socket, QUEUE).await?;
    loop {
        let Delivery { tag, is_redelivered, body } = next_delivery(&mut socket).await?;
        let id = id_of(&body);
        client.receive(QUEUE, &body, None);
        let was_repeated = client.world.state().repeated_publishes.contains(&id);
        if !seen.insert(id.clone()) && !is_redelivered && !was_repeated {
            client.fatal(format!("{id} was repeated without the flag `redelivered`"));
        }
        client.world.count("AMQP deliveries");
        sleep(client.world.millis(0..300)).await;
        acknowledge(&socket, tag, false);
    }
}

/// Connects, and declares the non-durable exchange of the feed.
async fn connect_to_feed(client: &Client) -> Option<Socket> {
    let mut socket = connect(client).await?;
    socket.read_timeout = feed::READ_TIMEOUT;
    let kind = short("fanout");
    call(&mut socket, 1, DECLARE_EXCHANGE, &[&RESERVED, &short(FEED), &kind, &[0], &EMPTY_TABLE])
        .await?;
    Some(socket)
}

/// Publishes the feed in transient messages, and waits for the confirm of each.
pub(super) async fn publish_feed(client: Client) {
    loop {
        publish_feed_until_disconnected(&client).await;
        feed::on_disconnect(&client);
    }
}

async fn publish_feed_until_disconnected(client: &Client) -> Option<()> {
    let mut socket = connect_to_feed(client).await?;
    call(&mut socket, 1, CONFIRM_SELECT, &[&[0]]).await?;
    for payload in feed::payloads(client) {
        client.think(feed::PAUSE_MS).await;
        let size = (payload.len() as u64).to_be_bytes();
        send(&socket, METHOD, 1, &[&PUBLISH, &RESERVED, &short(FEED), &short(""), &[0]]);
        send(&socket, HEADER, 1, &[&PUBLISH[..2], &RESERVED, &size, &NO_PROPERTIES]);
        send(&socket, BODY, 1, &[&payload]);
        expect(&mut socket, ACK).await?;
    }
    Some(())
}

/// Receives the feed through an exclusive queue, slowly enough that the queue often has a backlog.
pub(super) async fn follow_feed(client: Client) {
    loop {
        follow_feed_until_disconnected(&client).await;
        feed::on_disconnect(&client);
    }
}

async fn follow_feed_until_disconnected(client: &Client) -> Option<()> {
    let mut socket = connect_to_feed(client).await?;
    let name = format!("own-{}", client.world.next_id());
    let queue = short(&name);
    call(&mut socket, 1, DECLARE, &[&RESERVED, &queue, &[EXCLUSIVE], &EMPTY_TABLE]).await?;
    call(&mut socket, 1, BIND, &[&RESERVED, &queue, &short(FEED), &short(""), &[0], &EMPTY_TABLE])
        .await?;
    call(&mut socket, 1, QOS, &[&[0, 0, 0, 0, 0, client.world.choose(&[1, PREFETCH]), 0]]).await?;
    start_consumer(&mut socket, &name).await?;

    let mut received = feed::Received::default();
    loop {
        let Delivery { tag, body, .. } = next_delivery(&mut socket).await?;
        received.check(client, body);
        client.world.count(feed::TO_QUEUE);

        sleep(client.world.millis(0..feed::PAUSE_MS)).await;
        acknowledge(&socket, tag, false);
    }
}
