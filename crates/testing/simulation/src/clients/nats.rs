//! NATS clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use consensus::simulation::sleep;
use history::Outcome;
use tokio::sync::Notify;

use super::{Client, MISSED_MAX, Socket};

pub(super) const STREAM: &str = "orders";
pub(super) const BURSTS: &str = "bursts";
/// A burst of this length lasts until the move of a small partition has ended.
const BURST_MESSAGES: usize = 24;

/// Opens a connection for requests.
pub(super) async fn connect(client: &Client) -> Socket {
    let socket = client.connect("nats", None).await;
    log_in(&socket, true);
    socket
}

/// Logs in with the option `echo`, and subscribes to the responses.
pub(super) fn log_in(socket: &Socket, echo: bool) {
    // With `no_responders`, a publish that a full disk rejects gets the status 503.
    let options =
        format!(r#"{{"headers":true,"no_responders":true,"verbose":false,"echo":{echo}}}"#);
    socket.sender.send(format!("CONNECT {options}\r\nSUB _INBOX.> 1\r\n"));
}

/// Sends a request with a message id, which is also the end of its reply address.
pub(super) fn send_request(socket: &Socket, subject: &str, id: u64, body: &str) {
    let headers = format!("NATS/1.0\r\nNats-Msg-Id: {id}\r\n\r\n");
    let lengths = format!("{} {}", headers.len(), headers.len() + body.len());
    socket.sender.send(format!("HPUB {subject} _INBOX.{id} {lengths}\r\n{headers}{body}\r\n"));
}

/// Sends a request with a message id, and succeeds if its response is no error.
pub(super) async fn request(socket: &mut Socket, subject: &str, id: u64, body: &str) -> Option<()> {
    let response = exchange(socket, subject, id, body).await?;
    (!response.contains("\"error\"")).then_some(())
}

/// Sends a request with a message id, and returns its response.
pub(super) async fn exchange(
    socket: &mut Socket,
    subject: &str,
    id: u64,
    body: &str,
) -> Option<String> {
    send_request(socket, subject, id, body);
    // The other lines are the greeting and late responses.
    let expected = format!("MSG _INBOX.{id} ");
    while !read_line(socket).await?.starts_with(&expected) {}
    read_line(socket).await
}

pub(super) async fn read_line(socket: &mut Socket) -> Option<String> {
    loop {
        if let Some(end) = socket.input.iter().position(|byte| *byte == b'\n') {
            return Some(String::from_utf8_lossy(&socket.input.split_to(end + 1)).into_owned());
        }
        socket.fill(socket.input.len() + 1).await?;
    }
}

/// Publishes to its own subscription, which must work for as long as the connection does.
pub(super) async fn echo(client: Client) {
    loop {
        let mut socket = client.connect("nats", None).await;
        socket.sender.send("CONNECT {\"verbose\":false}\r\nSUB echo 1\r\n");
        let mut missed = 0;
        while let Some(has_arrived) = echo_once(&mut socket).await {
            // A node drops and counts transient messages once a shard has had no leader for 5 seconds.
            let is_led = client.world.shards().all(|shard| client.world.leader(shard).is_some());
            missed = if has_arrived { 0 } else { missed + u32::from(is_led) };
            if missed > MISSED_MAX {
                return client.fatal("the subscription is gone".to_owned());
            }
            client.think(3_000).await;
        }
    }
}

async fn echo_once(socket: &mut Socket) -> Option<bool> {
    socket.sender.send("PUB echo 0\r\n\r\nPING\r\n");
    let mut has_arrived = false;
    loop {
        let line = read_line(socket).await?;
        if line.starts_with("PONG") {
            return Some(has_arrived);
        }
        has_arrived |= line.starts_with("MSG echo ");
    }
}

/// Creates a stream for the subjects below its name, and continues with [`publish`].
pub(super) async fn create_and_publish(client: Client, stream: &str, destination: &str) {
    // A producer that never gets its stream must count as one without progress.
    client.declare_producer(true);
    create(&client, stream, &format!("{stream}.>")).await;
    publish(client, stream, destination).await;
}

/// Repeats the creation of a stream until it exists.
pub(super) async fn create(client: &Client, stream: &str, filter: &str) {
    let subject = format!("$JS.API.STREAM.CREATE.{stream}");
    let config = format!(r#"{{"name":"{stream}","subjects":["{filter}"]}}"#);
    loop {
        let mut socket = connect(client).await;
        if request(&mut socket, &subject, client.world.next_id(), &config).await.is_some() {
            return;
        }
    }
}

/// Repeats each JetStream message, with its id, until it is acknowledged. Its subject starts with
/// `prefix`, and the readers of the stream `destination` must get it.
pub(super) async fn publish(client: Client, prefix: &str, destination: &str) {
    client.declare_producer(true);
    let subject = format!("{prefix}.new");
    let mut socket = connect(&client).await;
    loop {
        let number = client.send(destination, None);
        while request(&mut socket, &subject, number, &client.payload(number)).await.is_none() {
            socket = connect(&client).await;
        }
        client.sent(number, Outcome::Ok, None);
        client.think(3_000).await;
    }
}

/// Publishes a burst whenever its stream begins to move. With `echo` off, the messages pass the home.
pub(super) async fn publish_during_moves(client: Client, moves: Arc<Notify>) {
    loop {
        let mut socket = client.connect("nats", None).await;
        let echo = client.world.below(4) == 0;
        log_in(&socket, echo);
        let subject = format!("$JS.API.STREAM.CREATE.{BURSTS}");
        let mut result =
            request(&mut socket, &subject, 0, &format!(r#"{{"name":"{BURSTS}"}}"#)).await;
        while result.is_some() {
            moves.notified().await;
            result = publish_burst(&client, &mut socket).await;
        }
    }
}

/// Checks that pipelined messages get ascending sequence numbers, unless a shard fails over meanwhile.
async fn publish_burst(client: &Client, socket: &mut Socket) -> Option<()> {
    let world = &client.world;
    let kernels = client.world.kernels();
    for number in 0..BURST_MESSAGES {
        socket.sender.send(format!("PUB {BURSTS} _INBOX.{number} 0\r\n\r\n"));
        sleep(world.millis(0..3)).await;
    }
    let number_after = |line: &str, prefix: &str| -> Option<u64> {
        line.split_once(prefix)?.1.split([' ', ',', '}']).next()?.parse().ok()
    };
    let mut sequences = BTreeMap::new();
    while sequences.len() < BURST_MESSAGES {
        if let Some(number) = number_after(&read_line(socket).await?, "MSG _INBOX.") {
            let sequence = number_after(&read_line(socket).await?, "\"seq\":");
            sequences.insert(number, sequence.filter(|sequence| *sequence > 0)?);
        }
    }
    if world.kernels() == kernels {
        world.count("bursts during moves");
        if !sequences.values().is_sorted() {
            client.fatal(format!("a burst was stored out of order: {sequences:?}"));
        }
    }
    Some(())
}
