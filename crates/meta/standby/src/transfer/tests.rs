//! Transfers from scripted nodes, in which each log has one record and each reply has one log.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};

use consensus::{BoxFuture, Connection, FrameReceiver, FrameSender};
use futures_util::FutureExt;
use storage::LogId;
use storage::replica::{RecordRange, ReplicaCallback};
use wire::Wire;

use super::*;
use crate::message::{Description, Role, decode};

const POSITION: EntryId = EntryId { term: 1, leader: 1, index: 10 };
const ROUND_TRIP_MS: i64 = 100;
/// The speed of the link, which is 20 MB/s.
const BYTES_PER_MS: usize = 20_000;

#[derive(Clone, Debug)]
struct Node {
    name: &'static str,
    /// The logs that it can read.
    logs: Range<u64>,
    applied_index: u64,
    /// The number of replies after which each connection fails.
    replies_max: usize,
}

fn node(name: &'static str, logs: Range<u64>, applied_index: u64) -> Node {
    Node { name, logs, applied_index, replies_max: usize::MAX }
}

#[derive(Debug, Default)]
struct Link {
    now_ms: AtomicI64,
    /// The sender, the log and the size of each reply with a record.
    sent: Mutex<Vec<(&'static str, u64, usize)>>,
}

#[derive(Debug)]
struct Site {
    nodes: Vec<Node>,
    link: Arc<Link>,
}

impl Network for Site {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        let node = self.nodes.iter().find(|node| node.name == address).unwrap().clone();
        let answers = Answers { frames: Arc::default(), link: self.link.clone() };
        let server = Server { node, link: self.link.clone(), answers: answers.clone() };
        Box::pin(async { Ok(Connection { sender: Box::new(server), receiver: Box::new(answers) }) })
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    fn unix_ms(&self) -> i64 {
        self.link.now_ms.load(Ordering::Relaxed)
    }
}

#[derive(Clone)]
struct Answers {
    frames: Arc<Mutex<VecDeque<Bytes>>>,
    link: Arc<Link>,
}

impl Answers {
    fn push<T: Wire>(&self, answer: T) {
        self.frames.lock().unwrap().push_back(wire::encode(&Ok::<T, String>(answer)));
    }
}

impl FrameReceiver for Answers {
    fn receive(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async {
            let frame = self.frames.lock().unwrap().pop_front().ok_or(io::ErrorKind::BrokenPipe)?;
            // The two frames of a reply share one round trip.
            let took_ms = ROUND_TRIP_MS / 2 + i64::try_from(frame.len() / BYTES_PER_MS).unwrap();
            self.link.now_ms.fetch_add(took_ms, Ordering::Relaxed);
            Ok(frame)
        })
    }
}

struct Server {
    node: Node,
    link: Arc<Link>,
    answers: Answers,
}

impl Server {
    fn send_records(&mut self, request: &RecordsRequest) {
        let Some(replies_left) = self.node.replies_max.checked_sub(1) else { return };
        self.node.replies_max = replies_left;

        let log = request.ranges[0].log.0;
        let applied = Some(EntryId { index: self.node.applied_index, ..POSITION });
        let mut reply = RecordsReply { finished_ranges: 1, applied, ..RecordsReply::default() };
        if self.node.logs.contains(&log) {
            reply.chunks.push(vec![u8::try_from(log).unwrap(); request.max_bytes].into());
            self.link.sent.lock().unwrap().push((self.node.name, log, request.max_bytes));
        }

        let encoded = wire::encode(&reply);
        self.answers.push(encoded.len());
        self.answers.frames.lock().unwrap().push_back(encoded);
    }
}

impl FrameSender for Server {
    fn send_all(&mut self, frames: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        let request = decode(&frames[0]).unwrap();
        if let Request::Records { records, .. } = request {
            self.send_records(&records);
        } else {
            let name = self.node.name.to_owned();
            let has_entry = self.node.applied_index >= POSITION.index;
            let is_leader = name == "leader";
            self.answers.push(Description {
                name,
                is_leader,
                has_entry,
                role: Role::Primary(None),
            });
        }
        Box::pin(async { Ok(()) })
    }
}

/// Lists a log as missing until its record has been committed.
struct Sink {
    missing: Mutex<BTreeSet<u64>>,
    imported: Mutex<Vec<u64>>,
}

impl RecordSink for Sink {
    fn import_records(&self, records: RecordsReply, done: ReplicaCallback) {
        self.imported.lock().unwrap().push(records.chunks[0][0].into());
        done(Ok(()));
    }

    fn commit_records(&self, done: ReplicaCallback) {
        let imported = self.imported.lock().unwrap();
        self.missing.lock().unwrap().retain(|log| !imported.contains(log));
        done(Ok(()));
    }
}

impl SnapshotSink for Sink {
    fn write_chunk(&mut self, _: Bytes, _: ReplicaCallback) {
        unreachable!("the tests begin after the state");
    }

    fn records_to_stage(&mut self, done: ReplicaCallback<RecordFetch>) {
        let range = |log: &u64| RecordRange { log: LogId(*log), offsets: 0..1 };
        let ranges = self.missing.lock().unwrap().iter().map(range).collect();
        done(Ok(RecordFetch::new(ranges, 1 << 30)));
    }

    fn install(self: Box<Self>, _: ReplicaCallback) {
        unreachable!("a transfer installs nothing");
    }
}

struct Outcome {
    earliest_point: io::Result<u64>,
    progress: TransferProgress,
    sent: Vec<(&'static str, u64, usize)>,
}

impl Outcome {
    fn senders(&self) -> Vec<(&'static str, u64)> {
        self.sent.iter().map(|(name, log, _)| (*name, *log)).collect()
    }
}

fn stage(nodes: Vec<Node>, logs: Range<u64>) -> Outcome {
    let link = Arc::new(Link::default());
    let transfer = Transfer {
        primary: nodes.iter().map(|node| node.name.to_owned()).collect(),
        network: Arc::new(Site { nodes, link: link.clone() }),
        receiver: "west".to_owned(),
        shard: 1,
        pause: Arc::default(),
        progress: watch::Sender::default(),
    };
    let mut sink: Box<dyn SnapshotSink> =
        Box::new(Sink { missing: Mutex::new(logs.collect()), imported: Mutex::default() });

    let earliest_point = transfer.stage_records(&mut sink, POSITION).now_or_never().unwrap();
    let progress = transfer.progress.borrow().clone();
    let sent = link.sent.lock().unwrap().clone();
    Outcome { earliest_point, progress, sent }
}

#[test]
fn leader_sends_only_what_the_followers_cannot() {
    let nodes = vec![node("leader", 0..3, 10), node("lagging", 0..3, 9), node("damaged", 1..3, 10)];
    assert_eq!(stage(nodes, 0..3).senders(), [("damaged", 1), ("damaged", 2), ("leader", 0)]);
}

#[test]
fn snapshot_serves_no_point_before_the_entries_that_any_sender_had_applied() {
    let outcome = stage(vec![node("leader", 0..2, 12), node("follower", 0..1, 15)], 0..2);
    assert_eq!(outcome.earliest_point.unwrap(), 15);
}

#[test]
fn lost_connections_repeat_no_record_and_do_not_end_the_transfer() {
    let logs = 0..u64::from(FRUITLESS_ROUNDS_MAX) + 1;
    let outcome =
        stage(vec![Node { replies_max: 1, ..node("leader", logs.clone(), 10) }], logs.clone());
    assert_eq!(outcome.senders(), Vec::from_iter(logs.map(|log| ("leader", log))));
    assert_eq!((outcome.earliest_point.unwrap(), outcome.progress.fault), (10, None));
}

#[test]
fn range_that_no_node_has_is_reported_and_ends_the_snapshot() {
    let outcome = stage(vec![node("leader", 0..2, 10), node("follower", 0..1, 10)], 0..3);
    outcome.earliest_point.unwrap_err();
    assert!(outcome.progress.fault.unwrap().contains("offsets 0 to 0 of log 2"));
}

#[test]
fn replies_reach_their_largest_size_despite_the_round_trip() {
    let outcome = stage(vec![node("leader", 0..8, 10)], 0..8);
    assert_eq!(outcome.sent.last(), Some(&("leader", 7, RecordsRequest::BYTES_MAX)));
}
