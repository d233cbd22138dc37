//! AMQP 0-9-1 clients of one durable queue, and of the feed.

use std::collections::BTreeSet;

use bytes::{Buf, Bytes};
use consensus::simulation::sleep;
use history::Outcome;

use super::feed::{self, FEED};
use super::{Client, Socket, id_of};

const QUEUE: &str = "tasks";

const METHOD: u8 = 1;
const HEADER: u8 = 2;
const BODY: u8 = 3;
const FRAME_END: u8 = 0xCE;

/// The ids of a class and of one of its methods.
type MethodId = [u8; 4];

const START: MethodId = [0, 10, 0, 10];
const START_OK: MethodId = [0, 10, 0, 11];
const TUNE: MethodId = [0, 10, 0, 30];
const TUNE_OK: MethodId = [0, 10, 0, 31];
const OPEN: MethodId = [0, 10, 0, 40];
const CHANNEL_OPEN: MethodId = [0, 20, 0, 10];
const DECLARE_EXCHANGE: MethodId = [0, 40, 0, 10];
const DECLARE: MethodId = [0, 50, 0, 10];
const BIND: MethodId = [0, 50, 0, 20];
const QOS: MethodId = [0, 60, 0, 10];
const CONSUME: MethodId = [0, 60, 0, 20];
const PUBLISH: MethodId = [0, 60, 0, 40];
const DELIVER: MethodId = [0, 60, 0, 60];
const ACK: MethodId = [0, 60, 0, 80];
const CONFIRM_SELECT: MethodId = [0, 85, 0, 10];

const RESERVED: [u8; 2] = [0; 2];
const EMPTY_TABLE: [u8; 4] = [0; 4];
const DURABLE: u8 = 2;
const EXCLUSIVE: u8 = 4;
const NO_PROPERTIES: [u8; 2] = [0; 2];
/// The flags and the value of the only property, `delivery_mode`.
const PERSISTENT: [u8; 3] = [0x10, 0, 2];
const PREFETCH: u8 = 4;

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
async fn expect(socket: &mut Socket, method: MethodId) -> Option<Bytes> {
    receive(socket).await.filter(|payload| payload.starts_with(&method)).map(|it| it.slice(4..))
}

/// Sends a method and waits for its response, which has the next id.
async fn call(
    socket: &mut Socket,
    channel: u8,
    method: MethodId,
    arguments: &[&[u8]],
) -> Option<()> {
    send(socket, METHOD, channel, &[&method, &arguments.concat()]);
    expect(socket, [method[0], method[1], method[2], method[3] + 1]).await.map(drop)
}

/// Connects to a random node, opens channel 1 and declares the queue.
async fn connect(client: &Client) -> Option<Socket> {
    let mut socket = client.connect("amqp", None).await;
    socket.sender.send(b"AMQP\0\0\x09\x01".to_vec());
    expect(&mut socket, START).await?;
    let login = b"\0\0\0\x0c\0guest\0guest";
    send(&socket, METHOD, 0, &[&START_OK, &EMPTY_TABLE, &short("PLAIN"), login, &short("en_US")]);
    let limits = expect(&mut socket, TUNE).await?;
    // The last field turns the heartbeats off.
    send(&socket, METHOD, 0, &[&TUNE_OK, &limits[..6], &[0, 0]]);
    call(&mut socket, 0, OPEN, &[&short("/"), &[0, 0]]).await?;
    call(&mut socket, 1, CHANNEL_OPEN, &[&[0]]).await?;
    call(&mut socket, 1, DECLARE, &[&RESERVED, &short(QUEUE), &[DURABLE], &EMPTY_TABLE]).await?;
    Some(socket)
}

/// Publishes each persistent message once, and waits for its confirm.
pub(super) async fn publish(client: Client) {
    client.declare_producer(true);
    loop {
        publish_until_disconnected(&client).await;
    }
}

async fn publish_until_disconnected(client: &Client) -> Option<()> {
    let mut socket = connect(client).await?;
    call(&mut socket, 1, CONFIRM_SELECT, &[&[0]]).await?;
    loop {
        client.think(1_000).await;
        let number = client.send(QUEUE, None);
        let payload = client.payload(number);
        let size = (payload.len() as u64).to_be_bytes();
        send(&socket, METHOD, 1, &[&PUBLISH, &RESERVED, &short(""), &short(QUEUE), &[0]]);
        send(&socket, HEADER, 1, &[&PUBLISH[..2], &RESERVED, &size, &PERSISTENT]);
        send(&socket, BODY, 1, &[payload.as_bytes()]);
        expect(&mut socket, ACK).await?;
        client.sent(number, Outcome::Ok, None);
    }
}

/// Consumes the queue with manual acknowledgements. A repeated message must have the flag `redelivered`.
pub(super) async fn consume(client: Client) {
    client.declare_reader(QUEUE, false);
    let mut seen = BTreeSet::new();
    loop {
        consume_until_disconnected(&client, &mut seen).await;
    }
}

async fn consume_until_disconnected(
    client: &Client,
    seen: &mut BTreeSet<history::MessageId>,
) -> Option<()> {
    let mut socket = connect(client).await?;
    call(&mut socket, 1, QOS, &[&[0, 0, 0, 0, 0, PREFETCH, 0]]).await?;
    call(&mut socket, 1, CONSUME, &[&RESERVED, &short(QUEUE), &short("c"), &[0], &EMPTY_TABLE])
        .await?;
    loop {
        // The consumer tag, which has two bytes, precedes the delivery tag and the flag.
        let arguments = expect(&mut socket, DELIVER).await?;
        let tag = &arguments[2..10];
        let is_redelivered = arguments[10] == 1;
        receive(&mut socket).await?;
        let body = receive(&mut socket).await?;
        client.receive(QUEUE, &body, None);
        if !seen.insert(id_of(&body)) && !is_redelivered {
            client.fatal(format!("{} was repeated without the flag `redelivered`", id_of(&body)));
        }
        client.world.count("AMQP deliveries");
        sleep(client.world.millis(0..300)).await;
        send(&socket, METHOD, 1, &[&ACK, tag, &[0]]);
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
    let queue = short(&format!("own-{}", client.world.next_id()));
    call(&mut socket, 1, DECLARE, &[&RESERVED, &queue, &[EXCLUSIVE], &EMPTY_TABLE]).await?;
    call(&mut socket, 1, BIND, &[&RESERVED, &queue, &short(FEED), &short(""), &[0], &EMPTY_TABLE])
        .await?;
    call(&mut socket, 1, QOS, &[&[0, 0, 0, 0, 0, client.world.choose(&[1, PREFETCH]), 0]]).await?;
    call(&mut socket, 1, CONSUME, &[&RESERVED, &queue, &short("c"), &[0], &EMPTY_TABLE]).await?;

    let mut received = feed::Received::default();
    loop {
        let arguments = expect(&mut socket, DELIVER).await?;
        let tag = &arguments[2..10];
        receive(&mut socket).await?;
        received.check(client, receive(&mut socket).await?);
        client.world.count(feed::TO_QUEUE);

        sleep(client.world.millis(0..feed::PAUSE_MS)).await;
        send(&socket, METHOD, 1, &[&ACK, tag, &[0]]);
    }
}
