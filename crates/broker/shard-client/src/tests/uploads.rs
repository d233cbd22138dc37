//! Two workers of a node that uploads batches, and a leader with a real broker (ADR 178).

mod bucket;

use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::KernelSlot;
use broker_api::{
    AckLevel, Append, ConnId, Now, Reply, RequestId, Retention, ShardId, StreamDeclaration,
    StreamRef, StreamRequest, WriteRequest,
};
use bytes::Bytes;
use storage::batch::{self, BuiltBy, EncodedRecord};
use storage::memory::MemoryEngine;

use self::bucket::{Bucket, Fault, LEASE, LeasingEngine, Store};
use super::{Events, Node, options};
use crate::frame::{ObjectRequest, StagedAppend, ToLeader};
use crate::framing::{Target, write_frame};
use crate::uplink::producers::WAITING_BYTES_MAX;
use crate::{
    HandoverStep, NodeUploads, Output, ShardConnectionError, ShardConnectionId, UploadAccess,
    UploadOptions, UploadRoute,
};

const OPTIONS: UploadOptions = UploadOptions {
    delay: Duration::from_millis(250),
    object_bytes: 8 << 20,
    timeout: Duration::from_secs(1),
    quiet_bytes_per_second: 0,
    batch_bytes_min: 1 << 10,
};
const BATCH_BYTES: usize = 16 << 10;

/// A client, by the index of its worker and its id there.
type Producer = (usize, ConnId);

struct Cluster {
    leader: Node,
    workers: [Node; 2],
    /// The leader's end of the shard connection of each worker.
    downlinks: [ShardConnectionId; 2],
    uploads: Arc<NodeUploads>,
    bucket: Bucket,
    events: Arc<Events>,
    now: Now,
    /// The leader reads its shard connections, but executes no request.
    is_leader_busy: bool,
    /// The bytes in both directions.
    crossed_bytes: usize,
    /// The number of the last append, which is its id and the timestamp of its record.
    last: i64,
}

fn access(node: &Arc<NodeUploads>) -> UploadAccess {
    UploadAccess { node: node.clone(), wake: Arc::new(|| {}) }
}

fn append(stream: &'static str, number: i64, bytes: usize) -> Append {
    // The record has no key and no headers.
    let mut tail = vec![1];
    batch::put_varint(&mut tail, bytes as i32);
    tail.resize(tail.len() + bytes + 1, 0);
    let record = EncodedRecord { offset: 0, timestamp_ms: number, tail };
    Append {
        stream: StreamRef::Name(stream.into()),
        partition: 0,
        batch: batch::build([record], BuiltBy::Client),
        transaction: None,
        ack_level: AckLevel::Stored,
    }
}

impl Cluster {
    fn new() -> Self {
        Self::with(OPTIONS, None)
    }

    /// Starts a cluster with the bucket streams `a` and `b`, and the ordinary stream `plain`. The
    /// leader encrypts with the key `key_id`, and the other node does not encrypt.
    fn with(upload_options: UploadOptions, key_id: Option<u32>) -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1_000_000 };
        let bucket = Bucket::default();
        let node_uploads = |key_id| {
            let store = Store { bucket: bucket.clone(), key_id };
            Arc::new(NodeUploads::new(Arc::new(store), upload_options))
        };

        let events = Arc::<Events>::default();
        let slot = KernelSlot::new(events.clone(), 1, ShardId::META);
        let engine = LeasingEngine { inner: MemoryEngine::new(), bucket: bucket.clone() };
        slot.open(Arc::new(engine), Vec::new(), Box::new(move || options(now))).unwrap();
        let mut leader = Node::new(&slot);
        leader.gateway.set_epoch(Some(1));
        leader.gateway.enable_uploads(&access(&node_uploads(key_id)));

        let uploads = node_uploads(None);
        let workers = [(); 2].map(|()| {
            let mut node = Node::new(&KernelSlot::new(Arc::<Events>::default(), 1, ShardId::META));
            node.gateway.enable_uploads(&access(&uploads));
            node.shard_conn = node.gateway.dial(now, "leader");
            node
        });
        let downlinks = [(); 2].map(|()| leader.gateway.accept(now, "broker"));

        let mut cluster = Self {
            leader,
            workers,
            downlinks,
            uploads,
            bucket,
            events,
            now,
            is_leader_busy: false,
            crossed_bytes: 0,
            last: 0,
        };
        for (name, is_bucket_stream) in [("a", true), ("b", true), ("plain", false)] {
            cluster.declare(name, is_bucket_stream);
        }
        cluster
    }

    fn declare(&mut self, name: &'static str, is_bucket_stream: bool) {
        let retention = Retention { is_bucket_stream, ..Retention::default() };
        let stream =
            StreamDeclaration { name: name.into(), partitions: 1, retention, ..Default::default() };
        let conn = self.leader.connect(self.now, 1);
        self.leader.request(self.now, conn, Some(1), StreamRequest::Declare(stream.into()).into());
        self.run();
        let output = self.leader.worker.output.pop();
        assert!(matches!(output, Some((_, Output::Reply(_, Reply::Declared(_))))), "{output:?}");
    }

    /// Runs both nodes until they are idle.
    fn run(&mut self) {
        // A result of the bucket needs one more round, as a wakeup would cause.
        let mut idle_rounds = 0;
        while idle_rounds < 3 {
            idle_rounds = if self.run_round() { 0 } else { idle_rounds + 1 };
        }
    }

    /// Returns `true` if anything has happened.
    fn run_round(&mut self) -> bool {
        let Self { leader, now, .. } = self;
        let events = std::mem::take(&mut *self.events.0.lock().unwrap());
        let has_events = !events.is_empty();
        for (_, event) in events {
            leader.gateway.on_event(*now, event, &mut leader.worker);
        }
        if let Some(round) = leader.gateway.take_confirm() {
            leader.gateway.on_confirmed(round, true, &mut leader.worker);
        }
        if self.is_leader_busy {
            leader.gateway.poll(*now, &mut leader.worker);
        } else {
            leader.gateway.step(*now, &mut leader.worker);
        }

        let mut bytes = 0;
        for (worker, downlink) in self.workers.iter_mut().zip(self.downlinks) {
            worker.gateway.step(*now, &mut worker.worker);
            leader.shard_conn = downlink;
            bytes += leader.send_to(*now, worker) + worker.send_to(*now, leader);
        }
        self.crossed_bytes += bytes;
        has_events || bytes > 0
    }

    fn advance(&mut self, ms: u64) {
        self.run();
        for _ in 0..ms / 50 {
            self.now.instant += Duration::from_millis(50);
            self.now.unix_ms += 50;
            self.run();
        }
    }

    fn connect(&mut self, worker: usize) -> Producer {
        (worker, self.workers[worker].connect(self.now, 1))
    }

    /// Connects a client that may upload for `a`, on a node that has a lease unless that is refused.
    fn producer(&mut self, worker: usize) -> Producer {
        let producer = self.connect(worker);
        for _ in 0..3 {
            self.send(producer, "a");
            self.advance(250);
        }
        self.stored();
        self.acknowledged(worker);
        self.bucket.state().puts = 0;
        self.bucket.state().gets = 0;
        self.bucket.state().objects.clear();
        producer
    }

    /// Makes a request to append a batch, and returns its number.
    fn send(&mut self, producer: Producer, stream: &'static str) -> i64 {
        self.send_bytes(producer, stream, BATCH_BYTES)
    }

    fn send_bytes(&mut self, (worker, conn): Producer, stream: &'static str, bytes: usize) -> i64 {
        self.last += 1;
        let request = WriteRequest::Append(append(stream, self.last, bytes)).into();
        self.workers[worker].request(self.now, conn, Some(self.last.unsigned_abs()), request);
        self.last
    }

    /// Takes the numbers of the stored batches, each with `true` if it has come through the bucket.
    fn stored(&self) -> Vec<(i64, bool)> {
        std::mem::take(&mut self.bucket.state().appended)
    }

    fn acknowledged(&mut self, worker: usize) -> Vec<i64> {
        let number = |(_, output)| match output {
            Output::Reply(RequestId(id), Reply::Appended(_)) => Some(id.cast_signed()),
            Output::Reply(..) | Output::Notice(_) | Output::Delivery(_) => None,
        };
        self.workers[worker].worker.output.drain(..).filter_map(number).collect()
    }

    /// Passes a frame to the leader as if the first worker had sent it.
    fn forge(&mut self, target: Target, frame: &ToLeader) {
        let mut bytes = Vec::new();
        write_frame(&mut bytes, target, frame).unwrap();
        let Node { gateway, worker, .. } = &mut self.leader;
        gateway.receive(self.now, self.downlinks[0], &bytes, worker);
        gateway.poll(self.now, worker);
    }
}

#[test]
fn batches_of_two_workers_share_one_object_and_do_not_cross() {
    let mut cluster = Cluster::new();
    let producers = [0, 1].map(|worker| cluster.producer(worker));
    cluster.crossed_bytes = 0;

    let sent: Vec<_> = (0..100).map(|index| cluster.send(producers[index % 2], "a")).collect();
    cluster.advance(200);
    assert_eq!(cluster.stored(), []);
    cluster.advance(50);

    let mut stored = cluster.stored();
    stored.sort_unstable();
    assert_eq!(stored, Vec::from_iter(sent.iter().map(|number| (*number, true))));
    assert_eq!(cluster.acknowledged(1), Vec::from_iter(sent.into_iter().skip(1).step_by(2)));
    assert!(cluster.crossed_bytes < 100 * 150, "{}", cluster.crossed_bytes);
    assert_eq!(cluster.bucket.registered(), 0);
    let state = cluster.bucket.state();
    assert_eq!([state.puts, state.gets, state.objects.len()], [1; 3]);
}

#[test]
fn leader_keeps_an_object_for_a_worker_that_asks_late() {
    let mut cluster = Cluster::new();
    let producers = [0, 1].map(|worker| cluster.producer(worker));
    let sent = producers.map(|producer| cluster.send(producer, "a"));

    let downlink = std::mem::replace(&mut cluster.downlinks[1], ShardConnectionId(0));
    let shard_conn = std::mem::replace(&mut cluster.workers[1].shard_conn, ShardConnectionId(0));
    cluster.advance(500);
    assert_eq!(cluster.stored(), [(sent[0], true)]);

    cluster.downlinks[1] = downlink;
    cluster.workers[1].shard_conn = shard_conn;
    cluster.run();
    assert_eq!(cluster.stored(), [(sent[1], true)]);
}

#[test]
fn leader_keeps_an_object_until_its_requests_have_been_executed() {
    let mut cluster = Cluster::new();
    let producer = cluster.producer(0);
    let sent = cluster.send(producer, "a");

    cluster.is_leader_busy = true;
    cluster.advance(2_000);
    cluster.is_leader_busy = false;
    cluster.run();

    assert_eq!(cluster.stored(), [(sent, true)]);
    assert_eq!(cluster.bucket.registered(), 0);
}

#[test]
fn only_the_later_requests_of_the_same_connection_wait() {
    let mut cluster = Cluster::new();
    let producer = cluster.producer(0);
    let other = cluster.connect(0);

    let first = cluster.send(producer, "a");
    let ordinary = cluster.send(producer, "plain");
    let small = cluster.send_bytes(producer, "a", 10);
    let last = cluster.send(producer, "a");
    let of_other = cluster.send(other, "plain");
    cluster.run();
    assert_eq!(cluster.stored(), [(of_other, false)]);

    cluster.advance(250);
    assert_eq!(cluster.stored(), [(first, true), (ordinary, false), (small, false), (last, true)]);
}

#[test]
fn appends_that_the_leader_has_not_accepted_for_a_bucket_stream_cause_no_upload() {
    let mut cluster = Cluster::new();
    let producer = cluster.producer(0);
    let stranger = cluster.connect(0);

    for _ in 0..3 {
        cluster.send(producer, "plain");
        cluster.send(producer, "missing");
        let invalid = Append { partition: 9, ..append("a", 0, BATCH_BYTES) };
        let request = WriteRequest::Append(invalid).into();
        cluster.workers[0].request(cluster.now, stranger.1, Some(0), request);
        cluster.advance(250);
    }
    assert_eq!(cluster.bucket.state().puts, 0);
}

#[test]
fn error_revokes_the_grant_of_its_stream() {
    let mut cluster = Cluster::new();
    let producer = cluster.producer(0);
    let invalid = Append { partition: 9, ..append("a", 0, BATCH_BYTES) };
    cluster.workers[0].request(
        cluster.now,
        producer.1,
        Some(0),
        WriteRequest::Append(invalid).into(),
    );
    cluster.advance(250);

    let sent = cluster.send(producer, "a");
    cluster.run();
    assert_eq!(cluster.stored(), [(sent, false)]);
}

#[test]
fn quiet_stream_is_sent_directly_beside_a_busy_one() {
    let mut cluster =
        Cluster::with(UploadOptions { quiet_bytes_per_second: 1 << 20, ..OPTIONS }, None);
    let [busy, quiet] = [0, 1].map(|worker| cluster.connect(worker));

    let mut last = [0; 2];
    for _ in 0..12 {
        cluster.stored();
        last = [cluster.send(quiet, "b"), cluster.send_bytes(busy, "a", 512 << 10)];
        cluster.advance(250);
    }
    assert_eq!(cluster.stored(), [(last[0], false), (last[1], true)]);
    assert!(cluster.uploads.routed_bytes(UploadRoute::Quiet) > 0);
}

#[test]
fn failed_or_slow_request_sends_each_batch_once_and_leaves_no_object() {
    let faults = [
        (Fault::Fail, Fault::None, 250),
        (Fault::Delay, Fault::None, 1_250),
        (Fault::None, Fault::Fail, 250),
        (Fault::None, Fault::Delay, 1_250),
    ];
    for (put_fault, get_fault, wait_ms) in faults {
        let mut cluster = Cluster::new();
        let producer = cluster.producer(0);
        cluster.bucket.state().put_fault = put_fault;
        cluster.bucket.state().get_fault = get_fault;

        let sent = [(); 2].map(|()| cluster.send(producer, "a"));
        cluster.advance(wait_ms - 50);
        assert_eq!(cluster.stored(), []);
        cluster.advance(50);
        assert_eq!(cluster.acknowledged(0), sent);

        cluster.bucket.finish_delayed();
        cluster.advance(2_000);
        assert_eq!(cluster.stored(), sent.map(|number| (number, false)));
        assert_eq!(cluster.bucket.registered(), 0);
        assert!(cluster.bucket.state().objects.is_empty(), "{put_fault:?} {get_fault:?}");
    }
}

#[test]
fn batch_of_a_later_object_waits_for_that_of_an_earlier_one() {
    let mut cluster = Cluster::new();
    let producer = cluster.producer(0);
    cluster.bucket.state().put_fault = Fault::Delay;
    let first = cluster.send(producer, "a");
    cluster.advance(250);

    cluster.bucket.state().put_fault = Fault::None;
    let second = cluster.send(producer, "a");
    cluster.advance(500);
    assert_eq!(cluster.stored(), []);

    cluster.advance(500);
    assert_eq!(cluster.stored(), [(first, false), (second, true)]);
}

#[test]
fn no_batch_waits_during_an_outage_and_a_test_upload_ends_it() {
    let mut cluster = Cluster::new();
    let producer = cluster.producer(0);
    cluster.bucket.state().put_fault = Fault::Delay;
    cluster.send(producer, "a");
    cluster.advance(1_250);
    cluster.stored();

    for _ in 0..120 {
        let sent = cluster.send(producer, "a");
        cluster.run();
        assert_eq!(cluster.stored(), [(sent, false)]);
        cluster.advance(250);
    }
    assert!(cluster.bucket.state().puts <= 7, "the tests become rare");

    cluster.bucket.state().put_fault = Fault::None;
    for _ in 0..40 {
        cluster.send(producer, "a");
        cluster.advance(250);
    }
    assert_eq!(cluster.stored().last(), Some(&(cluster.last, true)));
}

#[test]
fn name_is_not_used_in_the_second_half_of_its_lease() {
    let mut cluster = Cluster::new();
    let producer = cluster.producer(0);
    cluster.bucket.state().refuses_leases = true;
    cluster.advance(LEASE.as_millis() as u64 / 2);

    let sent = cluster.send(producer, "a");
    cluster.advance(250);
    assert_eq!(cluster.stored(), [(sent, false)]);
    assert_eq!(cluster.bucket.state().puts, 0);
}

#[test]
fn paused_node_starts_no_late_upload() {
    let mut cluster = Cluster::new();
    let producer = cluster.producer(0);
    let sent = cluster.send(producer, "a");

    cluster.now.instant += Duration::from_secs(2);
    cluster.run();
    assert_eq!(cluster.stored(), [(sent, false)]);
    assert_eq!(cluster.bucket.state().puts, 0);
}

#[test]
fn node_without_the_key_of_the_leader_uploads_nothing() {
    let mut cluster = Cluster::with(OPTIONS, Some(7));
    let producer = cluster.producer(0);

    let sent = cluster.send(producer, "a");
    cluster.advance(250);
    assert_eq!(cluster.stored(), [(sent, false)]);
    assert_eq!(cluster.bucket.state().puts, 0);
}

#[test]
fn closed_connection_sends_its_waiting_batches_at_once() {
    let mut cluster = Cluster::new();
    let producer = cluster.producer(0);
    let sent = [(); 2].map(|()| cluster.send(producer, "a"));

    let Node { gateway, worker, .. } = &mut cluster.workers[0];
    gateway.disconnect(cluster.now, producer.1, worker);
    cluster.run();
    assert_eq!(cluster.stored(), sent.map(|number| (number, false)));

    cluster.advance(1_000);
    assert_eq!((cluster.stored(), cluster.bucket.state().puts), (vec![], 0));
}

#[test]
fn handover_ends_the_wait_before_its_first_step_completes() {
    let mut cluster = Cluster::new();
    let producer = cluster.producer(0);
    let sent = cluster.send(producer, "a");

    cluster.leader.gateway.start_handover_step(HandoverStep::HoldRequests);
    cluster.run();
    assert_eq!(cluster.leader.gateway.completed_handover_step(), Some(HandoverStep::HoldRequests));
    assert_eq!(cluster.acknowledged(0), [sent]);
}

#[test]
fn lost_shard_connection_drops_its_waiting_requests_and_their_late_object() {
    let mut cluster = Cluster::new();
    let producer = cluster.producer(0);
    cluster.bucket.state().put_fault = Fault::Delay;
    let live = Append { ack_level: AckLevel::Routed, ..append("a", 0, BATCH_BYTES) };
    cluster.workers[0].request(cluster.now, producer.1, Some(0), WriteRequest::Append(live).into());
    cluster.advance(250);

    let Node { gateway, shard_conn, .. } = &mut cluster.workers[0];
    gateway.close_shard_conn(*shard_conn, ShardConnectionError::Ended);
    assert_eq!(gateway.take_closed()[0].dropped_messages, 1);
    cluster.bucket.finish_delayed();
    cluster.advance(1_000);

    assert_eq!(cluster.workers[0].worker.take(), ["BrokerClosed"]);
    assert_eq!(cluster.stored(), []);
    assert!(cluster.bucket.state().objects.is_empty());
}

#[test]
fn full_object_is_uploaded_at_once_and_too_many_waiting_bytes_suspend_the_producer() {
    const LARGE_BYTES: usize = 512 << 10;
    let mut cluster = Cluster::new();
    let producer = cluster.producer(0);
    cluster.bucket.state().put_fault = Fault::Delay;

    for _ in 0..WAITING_BYTES_MAX / LARGE_BYTES {
        assert_eq!(cluster.workers[0].worker.suspended, []);
        cluster.send_bytes(producer, "a", LARGE_BYTES);
    }
    cluster.run();
    assert_eq!(cluster.workers[0].worker.suspended, [producer.1]);
    assert_eq!(cluster.bucket.state().puts, WAITING_BYTES_MAX / OPTIONS.object_bytes);

    cluster.bucket.finish_delayed();
    cluster.run();
    assert_eq!(cluster.workers[0].worker.suspended, []);
    assert_eq!(cluster.acknowledged(0).len(), WAITING_BYTES_MAX / LARGE_BYTES);
}

#[test]
fn place_outside_a_downloaded_object_ends_the_shard_connection() {
    const OBJECT: u64 = 64;
    let batch_bytes = append("a", 1, BATCH_BYTES).batch.len();
    for (object, position) in [(OBJECT - 1, 0), (OBJECT, 1), (OBJECT, u32::MAX)] {
        let mut cluster = Cluster::new();
        let (_, conn) = cluster.producer(0);
        cluster
            .bucket
            .state()
            .objects
            .insert(OBJECT.to_string(), Bytes::from(vec![0; batch_bytes]));
        let length = batch_bytes as u32;
        let download = ObjectRequest::Download { object: OBJECT, length, workers: 0 };
        cluster.forge(Target::SHARD_CONNECTION, &ToLeader::Object(download));
        assert_eq!(cluster.bucket.registered(), 1);

        let staged = StagedAppend::new(RequestId(1), append("a", 1, BATCH_BYTES), object, position);
        cluster.forge(Target::of(conn), &ToLeader::Staged(staged));
        assert!(matches!(cluster.leader.closed()[..], [ShardConnectionError::Violation(_)]));
        assert_eq!(cluster.bucket.registered(), 0);
    }
}
