//! Kafka clients. They use the oldest version of each request that is supported, and the oldest Fetch
//! that names a rack.

use std::sync::Arc;
use std::time::Duration;

use broker_api::ShardId;
use bytes::{Buf, BufMut, Bytes};
use consensus::simulation::sleep;
use history::{Event, Outcome};
use storage::batch::{self, BatchHeader};
use tokio::sync::Notify;

use super::{Client, Socket, mqtt, nats, pipelines, transactions};
use crate::world::{NODES, zone_name};

pub(super) const TOPIC: &str = "log";
pub(super) const LOG: Partition = Partition(TOPIC, 0);
const GROUP: &str = "group";

/// The API keys, each with the version that the clients use.
const PRODUCE: [i16; 2] = [0, 3];
const FETCH: [i16; 2] = [1, 11];
const LIST_OFFSETS: [i16; 2] = [2, 1];
const METADATA: [i16; 2] = [3, 1];
const OFFSET_COMMIT: [i16; 2] = [8, 2];
const OFFSET_FETCH: [i16; 2] = [9, 1];
const CREATE_TOPICS: [i16; 2] = [19, 2];
const ALTER_PARTITION_REASSIGNMENTS: [i16; 2] = [45, 0];
pub(super) const INIT_PRODUCER_ID: [i16; 2] = [22, 0];

const OFFSET_OUT_OF_RANGE: i16 = 1;
const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
const REQUEST_TIMED_OUT: i16 = 7;
const TOPIC_ALREADY_EXISTS: i16 = 36;
/// OUT_OF_ORDER_SEQUENCE_NUMBER, INVALID_PRODUCER_EPOCH and UNKNOWN_PRODUCER_ID.
const PRODUCER_STATE_LOST: [i16; 3] = [45, 47, 59];

const NULL_STRING: [u8; 2] = [0xFF; 2];
const MINUS_ONE_32: [u8; 4] = [0xFF; 4];
const MINUS_ONE_64: [u8; 8] = [0xFF; 8];
pub(super) const ONE: [u8; 4] = 1_i32.to_be_bytes();

pub(super) fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

/// Decodes a string. A null string is empty.
pub(super) fn take_string(bytes: &mut Bytes) -> String {
    let length = usize::try_from(bytes.get_i16()).unwrap_or(0);
    String::from_utf8_lossy(&bytes.split_to(length)).into_owned()
}

/// A topic and the index of one of its partitions.
#[derive(Clone, Copy)]
pub(super) struct Partition(pub(super) &'static str, pub(super) u32);

impl Partition {
    /// Encodes a list of one topic with one partition, up to the partition's index. Responses have
    /// the same prefix.
    fn encode(self) -> Vec<u8> {
        [&ONE[..], &string(self.0), &ONE, &self.1.to_be_bytes()].concat()
    }

    /// Returns its name in the history.
    fn subject(self) -> &'static str {
        if self.0 == transactions::TOPIC { transactions::SUBJECTS[self.1 as usize] } else { self.0 }
    }
}

/// The fields of an idempotent producer in a batch.
#[derive(Clone, Copy)]
pub(super) struct Producer {
    pub(super) id: i64,
    pub(super) epoch: i16,
    pub(super) sequence: i32,
    pub(super) is_transactional: bool,
}

impl Producer {
    pub(super) const NONE: Self = Self { id: -1, epoch: -1, sequence: -1, is_transactional: false };
}

pub(super) async fn call(socket: &mut Socket, api: [i16; 2], parts: &[&[u8]]) -> Option<Bytes> {
    send(socket, api, parts);
    receive(socket).await
}

fn send(socket: &Socket, api: [i16; 2], parts: &[&[u8]]) {
    let [key, version] = api.map(i16::to_be_bytes);
    let request = [&key[..], &version, &ONE, &NULL_STRING, &parts.concat()].concat();
    socket.sender.send([&(request.len() as u32).to_be_bytes()[..], &request].concat());
}

async fn receive(socket: &mut Socket) -> Option<Bytes> {
    let length = socket.take(4).await?.get_u32();
    Some(socket.take(length as usize).await?.slice(4..))
}

/// Connects and creates the topic.
async fn connect(client: &Client, node: Option<usize>) -> Option<Socket> {
    let mut socket = client.connect("kafka", node).await;
    call(&mut socket, METADATA, &[&ONE, &string(TOPIC)]).await?;
    Some(socket)
}

/// Repeats the creation of a topic until it exists.
pub(super) async fn create_topic(client: &Client, topic: &str, partitions: u32) {
    let name = string(topic);
    let count = partitions.to_be_bytes();
    let timeout_ms = 5_000_i32.to_be_bytes();
    // A run is far shorter than the retention, so only a wrong clock can make a record expire.
    let settings = [&ONE[..], &string("retention.ms"), &string("3600000")].concat();
    // One replica and no assignments.
    let parts: [&[u8]; 8] = [&ONE, &name, &count, &[0, 1], &[0; 4], &settings, &timeout_ms, &[0]];
    loop {
        let mut socket = client.connect("kafka", None).await;
        let answer = call(&mut socket, CREATE_TOPICS, &parts).await;
        let code = answer.map(|answer| answer.slice(8 + name.len()..).get_i16());
        if matches!(code, Some(0 | TOPIC_ALREADY_EXISTS)) {
            return;
        }
    }
}

/// The partitions of the clients of the protocols. The busiest one is listed twice.
pub(super) const MOVABLE: [Partition; 8] = [
    LOG,
    LOG,
    Partition(nats::STREAM, 0),
    Partition(mqtt::TELEMETRY, 0),
    pipelines::PARTITION,
    Partition(transactions::TOPIC, 0),
    Partition(transactions::TOPIC, 1),
    Partition(transactions::TOPIC, 2),
];

/// Assigns random partitions to random shards, which starts some moves and cancels others.
pub(super) async fn move_partitions(client: Client, partitions: &[Partition]) {
    let world = &client.world;
    let mut socket = client.connect("kafka", None).await;
    loop {
        client.think(400).await;
        let shard = ShardId(1 + world.below(world.data_shards.into()) as u16);
        reassign(&client, &mut socket, world.choose(partitions), shard).await;
    }
}

/// Moves the stream of the NATS bursts between the hosts, and announces each move.
pub(super) async fn move_bursts(client: Client, moves: Arc<Notify>) {
    let home = client.world.tenant_home.unwrap_or(ShardId::DEFAULT_HOME);
    let hosts: Vec<_> = client.world.shards().skip(1).filter(|shard| *shard != home).collect();
    let mut socket = client.connect("kafka", None).await;
    for shard in hosts.into_iter().cycle() {
        // The old shard takes the partition back only after its next sweep.
        sleep(client.world.millis(1_000..2_000)).await;
        client.think(1_000).await;
        reassign(&client, &mut socket, Partition(nats::BURSTS, 0), shard).await;
        moves.notify_waiters();
    }
}

async fn reassign(client: &Client, socket: &mut Socket, partition: Partition, shard: ShardId) {
    let world = &client.world;
    let Partition(topic, index) = partition;
    let mut nodes = world.nodes_of(shard);
    let leader = world.leader(shard);
    nodes.sort_by_key(|node| Some(*node) != leader);
    // The header's tags and the timeout. Each length is one more than the number of elements.
    let mut request = vec![0, 0, 0, 0, 0, 2, topic.len() as u8 + 1];
    request.extend(topic.bytes().chain([2]));
    request.put_u32(index);
    request.put_u8(nodes.len() as u8 + 1);
    request.extend(nodes.iter().flat_map(|node| (*node as u32 + 1).to_be_bytes()));
    if call(socket, ALTER_PARTITION_REASSIGNMENTS, &[&request[..], &[0; 3]]).await.is_none() {
        *socket = client.connect("kafka", None).await;
    }
}

fn put_varint(out: &mut Vec<u8>, value: usize) {
    let mut rest = value << 1;
    while rest >= 128 {
        out.push(rest as u8 | 128);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Encodes a batch with one record.
pub(super) fn encode_batch(payload: &str, producer: Producer) -> Vec<u8> {
    // The attributes, the deltas of the time and the offset, and a null key.
    let mut record = vec![0, 0, 0, 1];
    put_varint(&mut record, payload.len());
    record.extend(payload.bytes().chain([0]));
    // The base offset, the length, the leader epoch, the magic byte, the checksum, the attributes
    // and the last offset delta.
    let mut out = [&[0; 12][..], &MINUS_ONE_32, &[2], &[0; 10]].concat();
    // The timestamps are old, because a node whose clock is behind would refuse current ones.
    out.extend([1_700_000_000_000_i64.to_be_bytes(); 2].concat());
    out[22] = u8::from(producer.is_transactional) << 4;
    out.put_i64(producer.id);
    out.put_i16(producer.epoch);
    out.put_i32(producer.sequence);
    out.extend(ONE);
    put_varint(&mut out, record.len());
    out.extend(record);
    let length = out.len() as u32 - 12;
    out[8..12].copy_from_slice(&length.to_be_bytes());
    batch::reseal(&mut out);
    out
}

/// Returns the offset, or the error code.
pub(super) async fn produce(
    socket: &mut Socket,
    transactional_id: Option<&str>,
    partition: Partition,
    batch: &[u8],
) -> Option<Result<u64, i16>> {
    send_produce(socket, transactional_id, partition, batch);
    receive_produced(socket, partition).await
}

/// The first half of [`produce`].
pub(super) fn send_produce(
    socket: &Socket,
    transactional_id: Option<&str>,
    partition: Partition,
    batch: &[u8],
) {
    let id = transactional_id.map_or(NULL_STRING.to_vec(), string);
    let topic = partition.encode();
    let length = (batch.len() as u32).to_be_bytes();
    let all_replicas = (-1_i16).to_be_bytes();
    let timeout_ms = 30_000_i32.to_be_bytes();
    let parts: [&[u8]; 6] = [&id, &all_replicas, &timeout_ms, &topic, &length, batch];
    send(socket, PRODUCE, &parts);
}

/// The second half of [`produce`].
pub(super) async fn receive_produced(
    socket: &mut Socket,
    partition: Partition,
) -> Option<Result<u64, i16>> {
    let mut answer = receive(socket).await?.slice(partition.encode().len()..);
    Some(match answer.get_i16() {
        0 => Ok(answer.get_u64()),
        code => Err(code),
    })
}

/// Records the result of a message that its producer does not repeat.
pub(super) fn record_result(client: &Client, number: u64, result: Result<u64, i16>) {
    match result {
        Ok(offset) => client.sent(number, Outcome::Ok, Some(offset)),
        Err(REQUEST_TIMED_OUT) => client.sent(number, Outcome::Unknown, None),
        Err(code) => {
            client.world.note(format!("message {number} was refused with error {code}"));
            client.world.count("refused messages");
            client.sent(number, Outcome::Failed, None);
        }
    }
}

/// Repeats each batch, on any node, until it is acknowledged.
pub(super) async fn produce_idempotently(client: Client) {
    client.declare_producer(true);
    let (mut socket, id) = loop {
        let Some(mut socket) = connect(&client, None).await else { continue };
        let answer = call(&mut socket, INIT_PRODUCER_ID, &[&NULL_STRING, &ONE]).await;
        if let Some(answer) = answer.filter(|answer| answer[4..6] == [0, 0]) {
            break (socket, answer.slice(6..).get_i64());
        }
    };
    for sequence in 0..i32::MAX {
        let number = client.send(TOPIC, None);
        let producer = Producer { id, epoch: 0, sequence, is_transactional: false };
        let batch = encode_batch(&client.payload(number), producer);
        loop {
            match produce(&mut socket, None, LOG, &batch).await {
                Some(Ok(offset)) => break client.sent(number, Outcome::Ok, Some(offset)),
                Some(Err(code)) if PRODUCER_STATE_LOST.contains(&code) => {
                    return client.fatal(format!("error {code} for sequence number {sequence}"));
                }
                Some(Err(REQUEST_TIMED_OUT)) => client.world.count("retries on open connections"),
                // Real clients request the metadata again, which repeats a failed creation.
                Some(Err(UNKNOWN_TOPIC_OR_PARTITION)) if sequence == 0 => {
                    socket = connect(&client, None).await.unwrap_or(socket);
                }
                _ => socket = client.connect("kafka", None).await,
            }
        }
        client.think(1_500).await;
    }
}

/// Reads the committed records of a partition from its start, and sometimes reads some again. Half of
/// its connections name a rack, and follow the preferred replica.
pub(super) async fn consume(client: Client, partition: Partition) {
    let world = &client.world;
    let topic = partition.subject();
    client.declare_reader(topic, true);
    let mut next = 0_u64;
    let mut preferred = None;
    loop {
        let node = preferred.take().unwrap_or_else(|| world.below(NODES));
        let Some(mut socket) = client.try_connect("kafka", Some(node)).await else { continue };
        let other = world.below(NODES);
        let zone_node = world.choose(&[None, None, None, Some(node), Some(node), Some(other)]);
        next = next.saturating_sub(world.below(6) as u64);

        while let Some(result) = fetch(&mut socket, partition, next, zone_node).await {
            let fetched = match result {
                Ok(fetched) => fetched,
                Err(OFFSET_OUT_OF_RANGE) => {
                    return client.fatal(format!("offset {next} of {topic} is out of range"));
                }
                Err(_) => break,
            };
            for (offset, value) in &fetched.records {
                client.receive(topic, value, Some(*offset));
            }
            next = fetched.next;
            preferred = fetched.preferred;
            if preferred.is_some() {
                world.count("redirects to replicas");
                break;
            }
            sleep(world.millis(0..2_000)).await;
        }
    }
}

/// The answer to a fetch.
pub(super) struct Fetched {
    /// The offset and the value of each record.
    pub(super) records: Vec<(u64, Bytes)>,
    /// The offset of the next fetch.
    next: u64,
    /// The node from which the client should read.
    preferred: Option<usize>,
}

/// Fetches from an offset, as a client in the zone of `zone_node` or as one without a rack. Returns the
/// records or the error code.
pub(super) async fn fetch(
    socket: &mut Socket,
    partition: Partition,
    offset: u64,
    zone_node: Option<usize>,
) -> Option<Result<Fetched, i16>> {
    let isolation = [u8::from(partition.0 == transactions::TOPIC)];
    let prefix = partition.encode();
    let limit = 1_000_000_i32.to_be_bytes();
    let wait_ms = 500_i32.to_be_bytes();
    let head = [&MINUS_ONE_32[..], &wait_ms, &ONE, &limit, &isolation].concat();
    let position = [&MINUS_ONE_32[..], &offset.to_be_bytes(), &MINUS_ONE_64, &limit].concat();
    let rack = string(&zone_node.map(zone_name).unwrap_or_default());
    // The request has no session and forgets no topics.
    let parts: [&[u8]; 7] = [&head, &[0; 4], &MINUS_ONE_32, &prefix, &position, &[0; 4], &rack];

    // The throttle time, the error of the request and the session precede the topics.
    let mut answer = call(socket, FETCH, &parts).await?.slice(10 + prefix.len()..);
    match answer.get_i16() {
        0 => {}
        code => return Some(Err(code)),
    }
    // The high watermark, the last stable offset, the start offset and no aborted transactions.
    answer.advance(28);
    let preferred = usize::try_from(answer.get_i32() - 1).ok();
    answer.advance(4);

    let mut fetched = Fetched { records: Vec::new(), next: offset, preferred };
    while let Some(length) = batch::length(&answer).filter(|length| *length <= answer.len()) {
        let bytes = answer.split_to(length);
        let header = BatchHeader::decode(&bytes).expect("the server sends valid batches");
        if !header.is_control() {
            let records = batch::records(&bytes).expect("the server sends valid records");
            let records = records.into_iter().map(|it| (it.offset, it.value.unwrap_or_default()));
            fetched.records.extend(records);
        }
        fetched.next = header.last() + 1;
    }
    Some(Ok(fetched))
}

/// Commits each offset once.
pub(super) async fn commit_offsets(client: Client) {
    let group = string(GROUP);
    let topic = LOG.encode();
    loop {
        let Some(mut socket) = connect(&client, None).await else { continue };
        loop {
            let value = client.write(GROUP);
            let empty = string("");
            let offset = value.to_be_bytes();
            let parts: [&[u8]; 7] =
                [&group, &MINUS_ONE_32, &empty, &MINUS_ONE_64, &topic, &offset, &empty];
            match call(&mut socket, OFFSET_COMMIT, &parts).await {
                Some(answer) if answer.ends_with(&[0, 0]) => client.written(GROUP, value),
                _ => break,
            }
            client.think(2_000).await;
        }
    }
}

/// Stays on one node and is often idle, so that it asks a deposed leader. It never repeats a record.
pub(super) async fn observe(client: Client, node: usize) {
    client.declare_producer(true);
    loop {
        let Some(mut socket) = connect(&client, Some(node)).await else { continue };
        socket.read_timeout = Duration::from_secs(8);
        while observe_once(&client, &mut socket).await.is_some() {}
    }
}

async fn observe_once(client: &Client, socket: &mut Socket) -> Option<()> {
    let world = &client.world;
    let topic = LOG.encode();
    client.think(4_000).await;

    let is_healed = world.state().is_healed;
    match if is_healed { 0 } else { world.below(4) } {
        0 => {
            let number = client.send(TOPIC, None);
            let batch = encode_batch(&client.payload(number), Producer::NONE);
            record_result(client, number, produce(socket, None, LOG, &batch).await?);
        }
        1 => {
            client.read(GROUP);
            let answer = call(socket, OFFSET_FETCH, &[&string(GROUP), &topic]).await?;
            if answer.len() > topic.len() && answer.ends_with(&[0, 0]) {
                client.value(answer.slice(topic.len()..).get_i64().try_into().ok());
            }
        }
        _ => {
            let name = client.name.clone();
            world.record(Event::QueryEnd { client: name.clone(), subject: TOPIC.to_owned() });
            let answer =
                call(socket, LIST_OFFSETS, &[&MINUS_ONE_32, &topic, &MINUS_ONE_64]).await?;
            let mut answer = answer.slice(topic.len()..);
            if answer.get_i16() == 0 {
                world.record(Event::End { client: name, offset: answer.slice(8..).get_u64() });
            }
        }
    }
    Some(())
}
