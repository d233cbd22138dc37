//! A router whose shards are scripted at the other end of their shard connections.

mod order;
mod session;

use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::{BrokerEvent, KernelSlot, TenantEventSender, TenantId};
use broker_api::{
    AccessRequest, AckLevel, ApiCall, Append, BoxedExtras, ConnId, ConsumerName, ConsumerOperation,
    ConsumerRequest, Isolation, Login, Notice, Now, PartitionOffset, PlacementChange, Publish,
    Read, ReadItem, ReadOutcome, ReadRequest, Reply, Request, RequestError, RequestId,
    ServiceRequest, SessionRequest, ShardId, ShardNotice, ShardRequest, ShardRouting,
    StartPosition, StreamPlacement, StreamRef, StreamWrite, Tail, TailBatch, WriteRequest,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::{Address, Exchange, Record};

use crate::frame::{FromLeader, ToLeader};
use crate::framing::{FrameReader, Target, decode, write_frame};
use crate::tests::{Worker, subscribe};
use crate::{Client, Output, ShardConnectionError, ShardConnectionId, ShardRouter};

mod replica_reads;

const SHARDS: u16 = 3;

struct NoEvents;

impl TenantEventSender for NoEvents {
    fn post(&self, _: u16, _: TenantId, _: BrokerEvent) {}
}

type Sent = (Option<RequestId>, Request);

struct Fixture {
    router: ShardRouter,
    worker: Worker,
    now: Now,
    shard_conns: Vec<ShardConnectionId>,
    /// The placement watcher on shard 0.
    watcher: Target,
    conn: ConnId,
}

impl Fixture {
    /// Connects a client like those of NATS, whose home is shard 0.
    fn new() -> Self {
        let dispatcher = |id| KernelSlot::new(Arc::new(NoEvents), 1, ShardId(id)).dispatcher(0);
        let mut router = ShardRouter::new(0, dispatcher(0), Arc::default());
        (1..SHARDS).for_each(|id| router.add_shard(ShardId(id), dispatcher(id)));
        let mut worker = Worker::default();
        let now = Now { instant: Instant::now(), unix_ms: 0 };
        let conn = worker.new_id();
        let shard_conns = vec![ShardConnectionId(0); SHARDS.into()];
        let mut this =
            Self { router, worker, now, shard_conns, watcher: Target::SHARD_CONNECTION, conn };
        (0..SHARDS).for_each(|shard| this.shard_conn(shard));
        this.watcher = Target::of(this.worker.reserved[0]);
        let routing = ShardRouting {
            publishes_directly: true,
            receives_consumer_output: true,
            works_without_home: true,
            is_queue_client: false,
        };
        let client = Client { routing, ..Client::new(([10, 0, 0, 1], 5).into(), 1) };
        assert!(this.router.connect_resumable(now, conn, client));
        this.send(0, &FromLeader::Notice(ShardNotice::Login(Login::default()).into()));
        this
    }

    fn shard_conn(&mut self, shard: u16) {
        self.shard_conns[usize::from(shard)] = self.router.dial(self.now, ShardId(shard), "leader");
        self.send_to(shard, Target::SHARD_CONNECTION, &FromLeader::Welcome { epoch: 1 });
    }

    fn lose(&mut self, shard: u16) {
        self.router
            .close_shard_conn(self.shard_conns[usize::from(shard)], ShardConnectionError::Ended);
        self.advance(0);
        self.advance(0);
    }

    fn advance(&mut self, ms: u64) {
        self.now.instant += Duration::from_millis(ms);
        (0..SHARDS).for_each(|shard| {
            self.receive(shard, Target::SHARD_CONNECTION, &FromLeader::KeepAlive)
        });
        self.router.step(self.now, &mut self.worker);
    }

    fn receive(&mut self, shard: u16, target: Target, frame: &FromLeader) {
        let mut bytes = Vec::new();
        write_frame(&mut bytes, target, frame).unwrap();
        self.router.receive(
            self.now,
            self.shard_conns[usize::from(shard)],
            &bytes,
            &mut self.worker,
        );
    }

    fn send_to(&mut self, shard: u16, target: Target, frame: &FromLeader) {
        self.receive(shard, target, frame);
        self.router.step(self.now, &mut self.worker);
    }

    fn send(&mut self, shard: u16, frame: &FromLeader) {
        self.send_to(shard, Target::of(self.conn), frame);
    }

    fn reply(&mut self, shard: u16, id: Option<RequestId>, reply: Reply) {
        self.send(shard, &FromLeader::Reply(id.unwrap_or(RequestId::NONE), reply));
    }

    /// Announces the stream `a`, whose partitions are on these shards.
    fn place(&mut self, shards: &[u16]) {
        let placement = StreamPlacement {
            name: "a".into(),
            id: [1; 16],
            filters: vec![Filter::nats(b"a").unwrap()],
            private_exchange: None,
            shards: shards.iter().copied().map(ShardId).collect(),
        };
        let changes = vec![PlacementChange::Put(placement)];
        let notice = ShardNotice::Placement { tenant: 0, changes, is_complete: true };
        self.send_to(0, self.watcher, &FromLeader::Notice(notice.into()));
    }

    fn request(&mut self, id: Option<u64>, request: Request) {
        self.router.request(self.now, self.conn, id.map(RequestId), request, &mut self.worker);
    }

    /// Takes the client's requests that a shard has got, without those that set the connection up.
    fn sent(&mut self, shard: u16) -> Vec<Sent> {
        let shard_conn = self.shard_conns[usize::from(shard)];
        let bytes = self.router.output(shard_conn).to_vec();
        self.router.consume(shard_conn, bytes.len());
        let mut reader = FrameReader::default();
        let mut input = &bytes[..];
        let mut sent = Vec::new();
        while let Some((target, body)) = reader.next(&mut input).unwrap() {
            if target == Target::of(self.conn)
                && let ToLeader::Request(id, request) = decode(body).unwrap()
                && !matches!(&request, Request::Shard(shard_request)
                    if matches!(**shard_request, ShardRequest::Adopt(_) | ShardRequest::PublishDirectly))
            {
                sent.push((id, request));
            }
        }
        sent
    }

    fn only(&mut self, shard: u16) -> Sent {
        let mut sent = self.sent(shard);
        assert_eq!(sent.len(), 1, "{sent:?}");
        sent.remove(0)
    }

    fn replies(&mut self) -> Vec<(u64, Reply)> {
        let all = self.worker.output.drain(..).map(|(_, output)| output);
        all.filter_map(
            |output| if let Output::Reply(id, it) = output { Some((id.0, it)) } else { None },
        )
        .collect()
    }
}

fn stream() -> StreamRef {
    StreamRef::Name("a".into())
}

fn append(partition: u32, bytes: usize) -> Request {
    let batch = vec![0; bytes].into();
    let ack_level = AckLevel::Stored;
    Request::Write(WriteRequest::Append(Append {
        stream: stream(),
        partition,
        batch,
        transaction: None,
        ack_level,
    }))
}

fn address() -> Address {
    Address::Subject(Exchange::SHARED, Filter::nats(b"a").unwrap().as_literal().unwrap())
}

fn publish(value: &'static str) -> Request {
    let record = Record { value: Some(value.into()), ..Record::default() };
    Request::Publish(Publish::new(address(), record))
}

fn values(sent: &[Sent]) -> Vec<Bytes> {
    let publishes = sent.iter().filter_map(|(_, request)| {
        if let Request::Publish(publish) = request { publish.record.value.clone() } else { None }
    });
    publishes.collect()
}

fn read(max_bytes: usize) -> Request {
    let isolation = Isolation::Committed;
    let item =
        |partition| ReadItem { stream: stream(), partition, offset: 0, isolation, max_bytes };
    Request::Read(ReadRequest::Batches(Read {
        items: vec![item(0), item(1)],
        min_bytes: 1,
        max_bytes,
        wait_ms: 9_000,
        replicas: None,
    }))
}

fn outcome(partition: u32, sizes: &[usize]) -> Reply {
    let batches = sizes.iter().map(|size| vec![0; *size].into()).collect();
    let stream = stream();
    let error = None;
    Reply::Read(vec![ReadOutcome {
        stream,
        partition,
        error,
        end: 9,
        unstable: 0,
        start: 0,
        batches,
        replica: None,
    }])
}

fn describe_consumer() -> Request {
    let consumer = ConsumerName { stream: "a".into(), partition: 0, name: "c".into() };
    Request::Consumer(ConsumerRequest { consumer, operation: ConsumerOperation::Describe }.into())
}

fn at(partition: u32, offset: u64) -> PartitionOffset {
    PartitionOffset { partition, offset }
}

fn tail() -> Request {
    let filter = Filter::nats(b"a").unwrap();
    let from = vec![at(0, 5), at(1, 6)];
    Request::Read(ReadRequest::Tail(Tail {
        number: 3,
        stream: stream(),
        filter,
        from: StartPosition::Offsets(from),
        known_partitions: None,
    }))
}

fn is_barrier(request: &Request) -> bool {
    matches!(request, Request::Shard(shard_request) if **shard_request == ShardRequest::Barrier)
}

#[test]
fn append_goes_to_the_shard_of_its_partition() {
    let mut fixture = Fixture::new();
    fixture.place(&[1, 2]);
    fixture.request(Some(u64::MAX), append(1, 1));
    assert!(fixture.sent(0).is_empty() && fixture.sent(1).is_empty());
    let (id, _) = fixture.only(2);
    fixture.reply(2, id, Reply::Done);
    assert!(matches!(fixture.replies()[..], [(u64::MAX, Reply::Done)]));
}

#[test]
fn returned_publish_of_a_closed_connection_reaches_its_partition() {
    let mut fixture = Fixture::new();
    fixture.request(None, publish("last"));
    fixture.router.disconnect(fixture.now, fixture.conn, &mut fixture.worker);
    let [(id, last), (barrier, _)] = <[Sent; 2]>::try_from(fixture.sent(0)).unwrap();
    fixture.reply(0, id, Reply::Moved(Some(ShardId(1)), last.into()));
    fixture.reply(0, barrier, Reply::Done);
    let sent = fixture.sent(1);
    assert_eq!(values(&sent), ["last"]);
    fixture.reply(1, sent[1].0, Reply::Done);
    fixture.advance(0);
    assert!(fixture.router.connections.get(fixture.conn).is_none());
}

/// Sends an append as for `acks=0` and closes its connection. Shard 1 then returns it for `to`.
fn return_last_append(to: u16) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.place(&[1]);
    let Request::Write(WriteRequest::Append(stored)) = append(0, 1) else { panic!() };
    let routed = Append { ack_level: AckLevel::Routed, ..stored };
    fixture.request(Some(1), Request::Write(WriteRequest::Append(routed)));
    fixture.router.disconnect(fixture.now, fixture.conn, &mut fixture.worker);
    let (id, last) = fixture.sent(1).remove(0);
    fixture.reply(1, id, Reply::Moved(Some(ShardId(to)), last.into()));
    fixture
}

#[test]
fn returned_append_of_a_closed_connection_reaches_its_partition() {
    assert!(matches!(return_last_append(2).only(2).1, Request::Write(_)));
}

#[test]
fn delayed_append_of_a_removed_connection_is_counted() {
    let mut fixture = return_last_append(SHARDS);
    fixture.router.remove_closed(fixture.now, &mut fixture.worker);
    fixture.advance(100);
    assert_eq!(fixture.router.dropped_messages, 1);
}

#[test]
fn publish_does_not_overtake_one_that_has_moved() {
    let mut fixture = Fixture::new();
    fixture.request(None, publish("first"));
    let (id, first) = fixture.only(0);
    fixture.place(&[1]);
    fixture.request(None, publish("second"));
    let (barrier, request) = fixture.only(0);
    assert!(is_barrier(&request) && fixture.sent(1).is_empty());
    fixture.reply(0, id, Reply::Moved(Some(ShardId(1)), first.into()));
    fixture.reply(0, barrier, Reply::Done);
    fixture.request(None, publish("third"));
    assert_eq!(values(&fixture.sent(1)), ["first", "second", "third"]);
}

#[test]
fn publishes_that_pass_the_home_keep_their_order_during_a_move() {
    let mut fixture = Fixture::new();
    for (value, shard) in [("first", 1), ("second", 2)] {
        fixture.request(None, publish(value));
        let (id, request) = fixture.only(0);
        fixture.send(0, &FromLeader::Notice(ShardNotice::PartitionMoved.into()));
        fixture.reply(0, id, Reply::Moved(Some(ShardId(shard)), request.into()));
    }
    let [(id, first), (barrier, _)] = <[Sent; 2]>::try_from(fixture.sent(1)).unwrap();
    fixture.reply(1, id, Reply::Moved(Some(ShardId(2)), first.into()));
    fixture.reply(1, barrier, Reply::Done);
    assert_eq!(values(&fixture.sent(2)), ["first", "second"]);
    assert_eq!(fixture.router.waiting_bytes, 0);
}

#[test]
fn publish_follows_one_that_the_old_shard_has_sent_through_the_home() {
    let mut fixture = Fixture::new();
    fixture.place(&[1]);
    fixture.request(None, publish("first"));
    fixture.place(&[2]);
    fixture.request(None, publish("second"));
    for (shard, to) in [(1, None), (0, Some(ShardId(2)))] {
        let [(id, first), (barrier, _)] = <[Sent; 2]>::try_from(fixture.sent(shard)).unwrap();
        fixture.reply(shard, id, Reply::Moved(to, first.into()));
        fixture.reply(shard, barrier, Reply::Done);
    }
    assert_eq!(values(&fixture.sent(2)), ["first", "second"]);
}

#[test]
fn publish_waits_for_a_matching_subscription() {
    let mut fixture = Fixture::new();
    fixture.place(&[1]);
    fixture.request(Some(1), subscribe());
    fixture.request(None, publish("x"));
    assert!(fixture.sent(1).is_empty());
    fixture.sent(0).into_iter().for_each(|(id, _)| fixture.reply(0, id, Reply::Done));
    assert_eq!(values(&fixture.sent(1)), ["x"]);
}

#[test]
fn request_that_keeps_moving_fails() {
    let mut fixture = Fixture::new();
    fixture.request(Some(1), append(0, 1));
    for _ in 0..200 {
        for (shard, to) in [(0, Some(ShardId(1))), (1, None)] {
            for (id, request) in fixture.sent(shard) {
                fixture.reply(shard, id, Reply::Moved(to, request.into()));
            }
        }
        fixture.advance(20);
    }
    assert!(matches!(fixture.replies()[..], [(1, Reply::Error(RequestError::ShardUnavailable))]));
}

#[test]
fn long_poll_ends_on_all_shards_when_one_has_records() {
    let mut fixture = Fixture::new();
    fixture.place(&[1, 2]);
    fixture.request(Some(1), read(100));
    let (first, _) = fixture.only(1);
    let (second, _) = fixture.only(2);
    fixture.reply(2, second, outcome(1, &[10]));
    let (_, end) = fixture.only(1);
    assert!(
        matches!(end, Request::Shard(shard_request) if Some(*shard_request.clone()) == first.map(ShardRequest::EndRead))
    );
    fixture.reply(1, first, outcome(0, &[]));
    let [(1, Reply::Read(outcomes))] = &fixture.replies()[..] else { panic!("no reply") };
    let found: Vec<_> =
        outcomes.iter().map(|outcome| (outcome.partition, outcome.batches.len())).collect();
    assert_eq!(found, [(0, 0), (1, 1)]);
    assert_eq!(fixture.router.state_bytes, 0);
}

#[test]
fn merged_read_exceeds_its_limit_only_with_the_first_batch() {
    let mut fixture = Fixture::new();
    fixture.place(&[1, 2]);
    fixture.request(Some(1), read(100));
    let (first, _) = fixture.only(1);
    let (second, _) = fixture.only(2);
    fixture.reply(1, first, outcome(0, &[150]));
    fixture.reply(2, second, outcome(1, &[150]));
    let [(1, Reply::Read(outcomes))] = &fixture.replies()[..] else { panic!("no reply") };
    assert_eq!([outcomes[0].batches.len(), outcomes[1].batches.len()], [1, 0]);
}

#[test]
fn read_fails_only_the_partitions_of_an_unavailable_shard() {
    let mut fixture = Fixture::new();
    fixture.place(&[1, 2]);
    fixture.lose(1);
    fixture.request(Some(1), read(100));
    let (id, request) = fixture.only(2);
    assert!(matches!(request, Request::Read(ReadRequest::Batches(read)) if read.wait_ms > 0));
    fixture.reply(2, id, outcome(1, &[10]));
    let [(1, Reply::Read(outcomes))] = &fixture.replies()[..] else { panic!("no reply") };
    assert_eq!(outcomes[0].error, Some(RequestError::ShardUnavailable));
    assert_eq!(outcomes[1].batches.len(), 1);
}

#[test]
fn tail_keeps_the_offsets_of_an_idle_shard() {
    let mut fixture = Fixture::new();
    fixture.place(&[1, 2]);
    fixture.request(Some(1), tail());
    let (first, _) = fixture.only(1);
    let (second, _) = fixture.only(2);
    let batch = TailBatch { number: 3, messages: Vec::new(), next_offsets: vec![at(1, 8)] };
    fixture.reply(2, second, Reply::TailBatch(batch));
    fixture.advance(5);
    assert!(matches!(fixture.only(1), (None, Request::Session(SessionRequest::Unsubscribe(3)))));
    fixture.reply(1, first, Reply::Done);
    let [(1, Reply::TailBatch(batch))] = &fixture.replies()[..] else { panic!("no reply") };
    assert_eq!(batch.next_offsets, [at(1, 8), at(0, 5)]);
}

#[test]
fn tail_continues_after_the_failover_of_a_shard() {
    let mut fixture = Fixture::new();
    fixture.place(&[1, 1]);
    fixture.request(Some(1), tail());
    fixture.lose(1);
    (0..100).for_each(|_| fixture.advance(100));
    fixture.shard_conn(1);
    fixture.advance(100);
    assert!(matches!(fixture.only(1), (Some(_), Request::Read(ReadRequest::Tail(_)))));
    fixture.request(Some(2), Request::Session(SessionRequest::Unsubscribe(3)));
    assert!(matches!(fixture.replies()[..], [(1, Reply::Done), (2, Reply::Done)]));
    assert!(fixture.router.timers.is_empty());
}

#[test]
fn loss_of_a_data_shard_leaves_the_connection_open() {
    let mut fixture = Fixture::new();
    fixture.place(&[1]);
    fixture.request(Some(1), append(0, 1));
    fixture.lose(1);
    fixture.request(Some(2), append(0, 1));
    assert!(matches!(
        fixture.worker.output[..],
        [
            (_, Output::Notice(Notice::Interrupted)),
            (_, Output::Reply(RequestId(1), Reply::Error(RequestError::UnknownOutcome)))
        ]
    ));
    fixture.shard_conn(1);
    assert!(matches!(fixture.only(1), (Some(_), Request::Write(WriteRequest::Append(_)))));
}

fn publish_with_id(value: &'static str) -> Request {
    let Request::Publish(publish) = publish(value) else { panic!("not a publish") };
    let write = StreamWrite { message_id: Some(value.into()), ..StreamWrite::default() };
    let stream_write = Some(Box::new(write));
    let ack_level = AckLevel::Captured;
    Request::Publish(Publish { extras: BoxedExtras::of_write(stream_write), ack_level, ..publish })
}

#[test]
fn publish_with_a_message_id_is_repeated_after_a_failover() {
    let mut fixture = Fixture::new();
    fixture.place(&[1]);
    fixture.request(Some(1), publish_with_id("first"));
    fixture.request(Some(2), publish("without an id"));
    fixture.lose(1);
    fixture.request(Some(3), publish_with_id("second"));
    assert!(matches!(fixture.replies()[..], [(2, Reply::Error(RequestError::UnknownOutcome))]));
    fixture.shard_conn(1);
    let sent = fixture.sent(1);
    assert_eq!(values(&sent), ["first", "second"]);
    sent.into_iter().for_each(|(id, _)| fixture.reply(1, id, Reply::Done));
    assert!(matches!(fixture.replies()[..], [(1, Reply::Done), (3, Reply::Done)]));
    assert_eq!((fixture.router.state_bytes, fixture.router.waiting_bytes), (0, 0));
}

#[test]
fn query_is_repeated_after_a_failover_and_keeps_its_error() {
    let mut fixture = Fixture::new();
    fixture.place(&[1]);
    fixture.request(Some(1), describe_consumer());
    fixture.lose(1);
    fixture.shard_conn(1);
    let (id, _) = fixture.only(1);
    fixture.reply(1, id, Reply::Error(RequestError::NotFound));
    assert!(matches!(fixture.replies()[..], [(1, Reply::Error(RequestError::NotFound))]));
}

#[test]
fn repeated_publish_has_an_unknown_outcome_when_its_shard_stays_unavailable() {
    let mut fixture = Fixture::new();
    fixture.place(&[1]);
    fixture.request(Some(1), publish_with_id("first"));
    fixture.lose(1);
    fixture.advance(5_000);
    assert!(matches!(fixture.replies()[..], [(1, Reply::Error(RequestError::UnknownOutcome))]));
}

#[test]
fn waiting_requests_suspend_their_connection_until_they_fail() {
    let mut fixture = Fixture::new();
    fixture.place(&[1]);
    fixture.lose(1);
    fixture.request(Some(1), append(0, 1 << 20));
    assert!(fixture.worker.suspended == [fixture.conn] && !fixture.router.is_congested());
    fixture.advance(5_000);
    assert!(matches!(fixture.replies()[..], [(1, Reply::Error(RequestError::ShardUnavailable))]));
    assert!(fixture.worker.suspended.is_empty() && fixture.router.waiting_bytes == 0);
}

#[test]
fn subscriptions_are_mirrored_again_after_a_failover() {
    let mut fixture = Fixture::new();
    fixture.place(&[1]);
    fixture.request(None, subscribe());
    fixture.request(Some(1), describe_consumer());
    assert!(matches!(
        fixture.sent(1)[..],
        [(_, Request::Session(SessionRequest::Subscribe(_))), (_, Request::Consumer(_))]
    ));
    fixture.lose(1);
    fixture.shard_conn(1);
    fixture.advance(100);
    assert!(matches!(
        fixture.sent(1)[..],
        [(_, Request::Session(SessionRequest::Subscribe(_))), (_, Request::Consumer(_))]
    ));
}

#[test]
fn barrier_covers_the_shards_of_earlier_publishes() {
    let mut fixture = Fixture::new();
    fixture.place(&[1]);
    fixture.request(None, publish("x"));
    fixture.request(Some(1), ShardRequest::Barrier.into());
    let (home, _) = fixture.only(0);
    fixture.reply(0, home, Reply::Done);
    assert!(fixture.replies().is_empty() && fixture.sent(2).is_empty());
    let (id, request) = fixture.sent(1).pop().unwrap();
    assert!(is_barrier(&request));
    fixture.reply(1, id, Reply::Done);
    assert!(matches!(fixture.replies()[..], [(1, Reply::Done)]));
}

#[test]
fn calls_and_pings_do_not_wait_for_an_unavailable_home() {
    let mut fixture = Fixture::new();
    fixture.request(Some(1), Request::Read(ReadRequest::ApiCall(ApiCall::Admit(address()))));
    fixture.request(Some(2), ShardRequest::Barrier.into());
    fixture.lose(0);
    let (id, _) = fixture.only(1);
    fixture.reply(1, id, Reply::Done);
    fixture.request(Some(3), ShardRequest::Barrier.into());
    assert!(matches!(
        fixture.replies()[..],
        [(2, Reply::Done), (1, Reply::Done), (3, Reply::Done)]
    ));
}

#[test]
fn connection_that_uses_a_data_shard_outlasts_a_long_outage_of_its_home() {
    let mut fixture = Fixture::new();
    fixture.place(&[1]);
    fixture.request(None, publish("x"));
    fixture.lose(0);
    (0..30).for_each(|_| fixture.advance(1_000));
    fixture.request(None, publish("y"));
    assert_eq!(values(&fixture.sent(1)), ["x", "y"]);
    assert!(!fixture.worker.take().contains(&"BrokerClosed".to_owned()));
}

#[test]
fn requests_follow_a_login_to_another_home() {
    let mut fixture = Fixture::new();
    let login = Login { tenant: 7, home: ShardId(2), ..Login::default() };
    fixture.send(0, &FromLeader::Notice(ShardNotice::Login(login).into()));
    fixture.request(Some(1), Request::Service(ServiceRequest::InitProducerId));
    fixture.request(Some(2), Request::Access(AccessRequest::DescribePolicy));
    assert!(matches!(fixture.only(2).1, Request::Service(ServiceRequest::InitProducerId)));
    assert!(matches!(fixture.only(0).1, Request::Access(AccessRequest::DescribePolicy)));
}

#[test]
fn subscriber_of_a_push_subject_is_mirrored_without_a_request() {
    let mut fixture = Fixture::new();
    fixture.request(None, subscribe());
    let Address::Subject(_, subject) = address() else { panic!("not a subject") };
    let changes = vec![PlacementChange::PushSubject(subject, true)];
    let notice = ShardNotice::Placement { tenant: 0, changes, is_complete: false };
    let watcher = Target::of(fixture.worker.reserved[2]);
    fixture.send_to(2, watcher, &FromLeader::Notice(notice.into()));
    assert!(matches!(fixture.only(2), (None, Request::Session(SessionRequest::Subscribe(_)))));
    fixture.router.disconnect(fixture.now, fixture.conn, &mut fixture.worker);
    assert!(fixture.router.subscriptions.is_empty() && fixture.router.state_bytes == 0);
}
