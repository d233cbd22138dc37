//! The publish and produce paths: live delivery, storage, and the resolution of stream names.

use std::sync::Arc;

use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::{TestBroker, conn, message, payload, subscription};
use broker_api::{
    AckLevel, Append, Position, Published, Read, ReadItem, ReadRequest, Reply, Request,
    RequestError, Retention, SessionRequest, StreamRef, StreamRequest, StreamStatus,
    SubscriptionGroup, WriteRequest,
};
use bytes::Bytes;
use model::record::{Address, DeliveryGuarantee};
use model::render;
use storage::batch::{self, BuiltBy, EncodedRecord};

use DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

fn matched(reply: &Reply) -> u32 {
    match reply {
        Reply::Published(Published { matched, .. }) => *matched,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn name(name: &str) -> StreamRef {
    StreamRef::Name(Bytes::copy_from_slice(name.as_bytes()))
}

pub(crate) fn describe(broker: &mut TestBroker, stream: StreamRef, create: bool) -> StreamStatus {
    let request = Request::Stream(StreamRequest::Describe { streams: Some(vec![stream]), create });
    match broker.request(conn(9), request) {
        Some(Reply::Streams(mut statuses)) => statuses.remove(0),
        other => panic!("{other:?}"),
    }
}

pub(crate) fn read_from(stream: StreamRef, offset: u64, wait_ms: u64) -> Request {
    let item = ReadItem {
        isolation: broker_api::Isolation::Committed,
        stream,
        partition: 0,
        offset,
        max_bytes: 1 << 20,
    };
    Request::Read(ReadRequest::Batches(Read {
        items: vec![item],
        min_bytes: 1,
        max_bytes: 1 << 20,
        wait_ms,
        replicas: None,
    }))
}

/// Returns the offset and value of each record in a fetch reply.
pub(crate) fn records(reply: Option<Reply>) -> Vec<(u64, String)> {
    let Some(Reply::Read(outcomes)) = reply else { panic!("{reply:?}") };
    assert_eq!(outcomes[0].error, None);
    outcomes[0]
        .batches
        .iter()
        .filter(|bytes| !batch::BatchHeader::decode(bytes).unwrap().is_control())
        .flat_map(|bytes| batch::records(bytes).unwrap())
        .map(|r| (r.offset, String::from_utf8(r.value.unwrap_or_default().to_vec()).unwrap()))
        .collect()
}

#[test]
fn live_message_reaches_each_connection_once_with_all_matches() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(1), 1, "a/#", false);
    broker.subscribe(conn(1), 2, "a/+", false);
    broker.subscribe(conn(2), 1, "b", false);
    let reply = broker.publish(conn(3), "a/x", "hi", AtMostOnce);
    assert_eq!(matched(&reply), 1);
    let got = broker.take_deliveries(conn(1));
    assert_eq!(got.len(), 1);
    assert_eq!(got[0].matched.as_slice(), [1, 2]);
    assert!(got[0].tag.is_none());
    assert!(broker.take(conn(2)).is_empty());
}

#[test]
fn group_delivers_to_one_member_and_no_local_skips_own_messages() {
    let mut broker = TestBroker::new();
    for n in 1..=2 {
        let mut subscribe = subscription(1, "jobs", false);
        subscribe.group = Some(SubscriptionGroup::Named(Bytes::from_static(b"g")));
        broker.request(conn(n), SessionRequest::Subscribe(subscribe));
    }
    let mut own = subscription(1, "jobs", false);
    own.no_local = true;
    broker.request(conn(3), SessionRequest::Subscribe(own));
    for _ in 0..4 {
        assert_eq!(matched(&broker.publish(conn(3), "jobs", "j", AtMostOnce)), 1, "one member");
    }
    assert_eq!((broker.take(conn(1)).len(), broker.take(conn(2)).len()), (2, 2));
    assert!(broker.take(conn(3)).is_empty());
}

#[test]
fn group_unsubscribe_reply_waits_for_all_workers() {
    let mut broker = TestBroker::new();
    let mut subscribe = subscription(1, "jobs", false);
    subscribe.group = Some(SubscriptionGroup::Named(Bytes::from_static(b"g")));
    broker.request(conn(1), SessionRequest::Subscribe(subscribe));
    let request_id = broker.start(conn(1), SessionRequest::Unsubscribe(1));
    assert!(!broker.sink.replies.contains_key(&request_id), "the other worker has not run yet");
    broker.run_until_idle();
    assert!(matches!(broker.sink.replies.remove(&request_id), Some(Reply::Done)));
    assert_eq!(matched(&broker.publish(conn(3), "jobs", "j", AtMostOnce)), 0);
}

#[test]
fn closed_connection_is_not_matched() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(1), 1, "a", false);
    broker.disconnect(conn(1));
    assert_eq!(matched(&broker.publish(conn(2), "a", "x", AtMostOnce)), 0);
}

#[test]
fn persistent_messages_are_readable_as_view_with_stable_id() {
    let mut broker = TestBroker::new();
    assert_eq!(describe(&mut broker, name("f.t"), false).error, Some(RequestError::NotFound));
    broker.publish(conn(1), "f/t", "one", AtLeastOnce);
    broker.publish(conn(1), "f/other", "no", AtLeastOnce);
    broker.publish(conn(1), "f/t", "two", AtLeastOnce);
    let view = describe(&mut broker, name("f.t"), true);
    assert_eq!((view.error.clone(), view.partitions), (None, 1));
    let mut broker = broker.restarted();
    assert_eq!(describe(&mut broker, name("f.t"), false).id, view.id);
    let values: Vec<String> =
        records(broker.request(conn(9), read_from(StreamRef::Id(view.id), 0, 0)))
            .into_iter()
            .map(|(_, value)| value)
            .collect();
    assert_eq!(values, ["one", "two"]);
}

#[test]
fn transient_message_is_stored_while_its_view_is_read() {
    let mut broker = TestBroker::new();
    broker.publish(conn(1), "v/x", "kept", AtLeastOnce);
    broker.publish(conn(1), "v/x", "lost", AtMostOnce);
    let view = describe(&mut broker, name("v.x"), false);
    broker.publish(conn(1), "v/x", "leased", AtMostOnce);
    let values = records(broker.request(conn(9), read_from(StreamRef::Id(view.id), 0, 0)));
    assert_eq!(values.iter().map(|v| v.1.as_str()).collect::<Vec<_>>(), ["kept", "leased"]);
    broker.advance(std::time::Duration::from_secs(31));
    broker.publish(conn(1), "v/x", "late", AtMostOnce);
    let values = records(broker.request(conn(9), read_from(StreamRef::Id(view.id), 0, 0)));
    assert_eq!(values.len(), 2, "the lease ended 30 s after the last read");
}

#[test]
fn describing_unknown_name_starts_capturing_its_subject() {
    let mut broker = TestBroker::new();
    assert_eq!(describe(&mut broker, name("u.x"), false).error, Some(RequestError::NotFound));
    broker.publish(conn(1), "u/x", "meanwhile", AtMostOnce);
    assert_eq!(describe(&mut broker, name("u.x"), false).error, None);
    let values = records(broker.request(conn(9), read_from(name("u.x"), 0, 0)));
    assert_eq!(values.iter().map(|v| v.1.as_str()).collect::<Vec<_>>(), ["meanwhile"]);
}

#[test]
fn stream_captures_transient_messages_and_delivers_after_commit() {
    let mut broker = TestBroker::new();
    let made = describe(&mut broker, name("k.t"), true);
    assert_eq!(made.error, None);
    broker.subscribe(conn(1), 1, "k/t", false);
    let request_id = broker.start(conn(2), Request::Publish(message("k/t", "x", AtMostOnce)));
    assert!(broker.take(conn(1)).is_empty(), "no delivery before the commit");
    broker.run_until_idle();
    assert!(broker.sink.replies.contains_key(&request_id));
    assert_eq!(broker.take(conn(1)), ["x"]);
    assert_eq!(
        records(broker.request(conn(9), read_from(name("k.t"), 0, 0))),
        [(0, "x".to_owned())]
    );
}

pub(crate) fn producer_batch(values: &[&str]) -> Bytes {
    let records = values.iter().enumerate().map(|(n, value)| {
        let mut tail = bytes::BytesMut::new();
        batch::put_varint(&mut tail, -1);
        batch::put_varint(&mut tail, i32::try_from(value.len()).unwrap());
        tail.extend_from_slice(value.as_bytes());
        batch::put_varint(&mut tail, 0);
        EncodedRecord { offset: n as u64, timestamp_ms: 5, tail }
    });
    batch::build(records, BuiltBy::Client)
}

pub(crate) fn append(stream: StreamRef, values: &[&str]) -> Request {
    let batch = producer_batch(values);
    Request::Write(WriteRequest::Append(Append {
        transaction: None,
        stream,
        partition: 0,
        batch,
        ack_level: AckLevel::Stored,
    }))
}

#[test]
fn produced_batch_is_delivered_to_live_subscribers_per_record() {
    let mut broker = TestBroker::new();
    describe(&mut broker, name("k.b"), true);
    broker.subscribe(conn(1), 1, "k/+", false);
    let reply = broker.request(conn(2), append(name("k.b"), &["1", "2"]));
    assert!(matches!(reply, Some(Reply::Appended(a)) if a.base_offset == 0), "{reply:?}");
    assert_eq!(broker.take(conn(1)), ["1", "2"]);
    let damaged = Request::Write(WriteRequest::Append(Append {
        transaction: None,
        stream: name("k.b"),
        partition: 0,
        batch: Bytes::from_static(&[0; 70]),
        ack_level: AckLevel::Stored,
    }));
    assert!(matches!(broker.request(conn(2), damaged), Some(Reply::Error(_))));
}

#[test]
fn stored_batch_has_the_highest_timestamp_in_its_header() {
    let mut broker = TestBroker::new();
    describe(&mut broker, name("k.b"), true);
    let mut unset = producer_batch(&["1"]).to_vec();
    unset[35..43].fill(0xff);
    batch::reseal(&mut unset);
    let stream = name("k.b");
    let ack_level = AckLevel::Stored;
    let append = Append { transaction: None, stream, partition: 0, batch: unset.into(), ack_level };
    broker.request(conn(2), WriteRequest::Append(append));
    let reply = broker.request(conn(9), read_from(name("k.b"), 0, 0));
    let Some(Reply::Read(outcomes)) = reply else { panic!("{reply:?}") };
    assert_eq!(batch::BatchHeader::decode(&outcomes[0].batches[0]).unwrap().max_timestamp_ms, 5);
}

#[test]
fn large_batch_is_delivered_in_slices_and_before_later_commits() {
    let mut broker = TestBroker::new();
    describe(&mut broker, name("k.b"), true);
    for number in 1..=10 {
        broker.subscribe(conn(number), 1, "k/b", false);
    }
    broker.run_until_idle();
    let values: Vec<String> = (0..3_001).map(|n| n.to_string()).collect();
    let values: Vec<&str> = values.iter().map(String::as_str).collect();
    broker.start(conn(20), append(name("k.b"), &values[..3_000]));
    broker.start(conn(21), append(name("k.b"), &values[3_000..]));
    let mut delivered = 0;
    while broker.run_one_event() {
        let added = broker.sink.deliveries.len() - delivered;
        assert!(added <= 8_192, "{added} deliveries for one event");
        delivered += added;
    }
    for number in 1..=10 {
        assert_eq!(broker.take(conn(number)), values);
    }
}

#[test]
fn batch_for_an_unknown_stream_id_is_not_decoded() {
    let mut broker = TestBroker::new();
    let stream = StreamRef::Id([7; 16]);
    let batch = Bytes::from_static(&[0; 70]);
    let invalid =
        Append { transaction: None, stream, partition: 0, batch, ack_level: AckLevel::Stored };
    let reply = broker.request(conn(2), WriteRequest::Append(invalid));
    assert!(matches!(reply, Some(Reply::Error(RequestError::NotFound))), "{reply:?}");
}

#[test]
fn produce_to_view_promotes_it_and_continues_offsets() {
    let mut broker = TestBroker::new();
    for n in 0..3 {
        broker.publish(conn(1), "p/x", &n.to_string(), AtLeastOnce);
    }
    let view = describe(&mut broker, name("p.x"), false);
    let reply = broker.request(conn(2), append(name("p.x"), &["3", "4"]));
    let Some(Reply::Appended(appended)) = reply else { panic!("{reply:?}") };
    assert_eq!(
        describe(&mut broker, name("p.x"), false).id,
        view.id,
        "the stream keeps the view's id"
    );
    broker.publish(conn(1), "p/x", "5", AtLeastOnce);
    let mut offset = 0;
    let mut values = Vec::new();
    while values.len() < 6 {
        let read = records(broker.request(conn(9), read_from(name("p.x"), offset, 0)));
        assert!(!read.is_empty(), "stopped at {offset} after {values:?}");
        offset = read.last().unwrap().0 + 1;
        values.extend(read.into_iter().filter(|(at, _)| *at < offset).map(|(_, value)| value));
    }
    assert_eq!(values, ["0", "1", "2", "3", "4", "5"]);
    assert!(appended.base_offset >= 3);
}

#[test]
fn publish_in_flight_during_promotion_is_readable() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    broker.publish(conn(1), "p/x", "0", AtLeastOnce);
    describe(&mut broker, name("p.x"), false);
    engine.hold_writes(true);
    let device = broker.start(conn(1), Request::Publish(message("p/x", "1", AtLeastOnce)));
    let producer = broker.start(conn(2), append(name("p.x"), &["2"]));
    engine.hold_writes(false);
    engine.release_all();
    broker.run_until_idle();
    assert!(matches!(broker.sink.replies[&device], Reply::Published(_)));
    assert!(matches!(broker.sink.replies[&producer], Reply::Appended(_)));
    let mut values = Vec::new();
    let mut offset = 0;
    while values.len() < 3 {
        let read = records(broker.request(conn(9), read_from(name("p.x"), offset, 0)));
        offset = read.last().expect("more records exist").0 + 1;
        values.extend(read.into_iter().map(|(_, value)| value));
    }
    assert_eq!(values, ["0", "1", "2"]);
}

#[test]
fn delayed_fetch_completes_on_data_in_any_partition_or_on_timeout() {
    let mut broker = TestBroker::new();
    describe(&mut broker, name("w.1"), true);
    describe(&mut broker, name("w.2"), true);
    let items = ["w.1", "w.2"].map(|n| ReadItem {
        isolation: broker_api::Isolation::Committed,
        stream: name(n),
        partition: 0,
        offset: 0,
        max_bytes: 1000,
    });
    let read = || {
        Request::Read(ReadRequest::Batches(Read {
            items: items.to_vec(),
            min_bytes: 1,
            max_bytes: 1000,
            wait_ms: 500,
            replicas: None,
        }))
    };
    let request_id = broker.start(conn(9), read());
    broker.run_until_idle();
    assert!(!broker.sink.replies.contains_key(&request_id), "the fetch is waiting");
    broker.publish(conn(1), "w/2", "x", AtMostOnce);
    let Some(Reply::Read(outcomes)) = broker.sink.replies.remove(&request_id) else { panic!() };
    assert_eq!((outcomes[0].batches.len(), outcomes[1].batches.len()), (0, 1));
    let items = vec![ReadItem { offset: 1, ..items[1].clone() }];
    let read = Read { items, min_bytes: 1, max_bytes: 1000, wait_ms: 500, replicas: None };
    let request_id = broker.start(conn(9), ReadRequest::Batches(read));
    broker.advance(std::time::Duration::from_millis(501));
    assert!(broker.sink.replies.contains_key(&request_id), "the fetch timed out");
}

#[test]
fn offset_lookup_finds_positions_and_times_in_streams_and_views() {
    let mut broker = TestBroker::new();
    describe(&mut broker, name("l.s"), true);
    for n in 0..3 {
        for subject in ["l/s", "l/v"] {
            broker.publish(conn(1), subject, &n.to_string(), AtLeastOnce);
        }
        broker.advance(std::time::Duration::from_millis(100));
    }
    describe(&mut broker, name("l.v"), false);
    for stream in ["l.s", "l.v"] {
        let mut locate = |position| match broker
            .request(conn(9), ReadRequest::ListOffset(name(stream), 0, position))
        {
            Some(Reply::Located(located)) => located,
            other => panic!("{other:?}"),
        };
        let first = locate(Position::Earliest).unwrap().offset;
        let middle = locate(Position::Time(1_000_001)).unwrap();
        assert_eq!(middle.timestamp_ms, 1_000_100, "{stream}");
        assert!(middle.offset > first);
        assert_eq!(locate(Position::MaxTimestamp).unwrap().timestamp_ms, 1_000_200);
        assert_eq!(locate(Position::Time(2_000_000)), None);
        assert!(locate(Position::Latest).unwrap().offset > middle.offset);
    }
}

#[test]
fn retained_messages_survive_restart_and_reach_new_subscription() {
    let mut broker = TestBroker::new();
    for (subject, body) in
        [("r/1", "old"), ("r/1", "new"), ("r/2", "x"), ("r/3", "gone"), ("r/3", "")]
    {
        let mut publish = message(subject, body, AtMostOnce);
        publish.record.retain = true;
        broker.request(conn(1), Request::Publish(publish));
    }
    let mut broker = broker.restarted();
    broker.subscribe(conn(2), 1, "r/#", false);
    let got = broker.take_deliveries(conn(2));
    assert_eq!(got.iter().map(payload).collect::<Vec<_>>(), ["new", "x"]);
    assert!(got.iter().all(|d| d.retained && d.message.record.retain));
}

#[test]
fn retained_message_waiting_for_disk_does_not_replace_later_one() {
    let mut broker = TestBroker::new();
    for (subject, later) in [("o/1", "later"), ("o/2", "")] {
        for (body, guarantee) in [("earlier", AtLeastOnce), (later, AtMostOnce)] {
            let mut publish = message(subject, body, guarantee);
            publish.record.retain = true;
            broker.start(conn(1), Request::Publish(publish));
        }
    }
    broker.run_until_idle();
    broker.subscribe(conn(2), 1, "o/#", false);
    assert_eq!(broker.take(conn(2)), ["later"]);
    broker.advance(std::time::Duration::from_secs(11));
    broker.advance(std::time::Duration::from_secs(11));
    let mut publish = message("o/2", "again", AtMostOnce);
    publish.record.retain = true;
    broker.request(conn(1), Request::Publish(publish));
    broker.subscribe(conn(3), 1, "o/2", false);
    assert_eq!(broker.take(conn(3)), ["again"]);
}

#[test]
fn retained_message_does_not_overtake_earlier_one_waiting_for_disk() {
    for full in [false, true] {
        let engine = Arc::new(FaultyEngine::new());
        let mut broker = TestBroker::on(engine.clone());
        broker.subscribe(conn(3), 1, "o/#", false);
        engine.hold_writes(true);
        // Use enough subjects to reach the logs of both workers.
        let subjects: Vec<String> = (0..8).map(|n| format!("o/{n}")).collect();
        for subject in &subjects {
            for (body, guarantee) in [("offline", AtLeastOnce), ("online", AtMostOnce)] {
                let mut publish = message(subject, body, guarantee);
                publish.record.retain = true;
                broker.start(conn(1), Request::Publish(publish));
            }
        }
        engine.hold_writes(false);
        engine.set_full(full);
        engine.release_all();
        let mut first = broker.detached_worker();
        first.run_until_idle();
        broker.run_until_idle();
        first.sink.deliveries.append(&mut broker.sink.deliveries);
        let seen: &[&str] = if full { &["online"] } else { &["offline", "online"] };
        for subject in &subjects {
            let subject = message(subject, "", AtMostOnce).to;
            let of_it = first.sink.deliveries.iter().filter(|(_, d)| d.message.address == subject);
            let got: Vec<String> = of_it.map(|(_, delivery)| payload(delivery)).collect();
            assert_eq!(got, seen, "{subject:?}");
        }
    }
}

#[test]
fn reply_to_alias_reaches_requester_with_correlation_data() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(1), 1, "answers", false);
    broker.subscribe(conn(2), 1, "service", false);
    let mut request = message("service", "?", AtMostOnce);
    let answers = render::mqtt::parse(&Bytes::from_static(b"answers")).unwrap();
    let properties = request.record.properties_mut();
    properties.reply_to = Some(Address::shared(answers));
    properties.correlation = Some(Bytes::from_static(b"\x00\xff"));
    broker.request(conn(1), Request::Publish(request));
    let asked = broker.take_deliveries(conn(2)).remove(0);
    let alias = asked.message.reply_alias.get().expect("the request has an alias").clone();
    let mut answer = message("unused", "!", AtMostOnce);
    answer.to = Address::shared(alias);
    broker.request(conn(2), Request::Publish(answer));
    let got = broker.take_deliveries(conn(1)).remove(0);
    let properties = got.message.record.properties.as_ref().unwrap();
    assert_eq!(properties.correlation.as_deref(), Some(&b"\x00\xff"[..]));
    assert_eq!(got.message.subject().unwrap().as_bytes(), b"answers");
}

#[test]
fn publish_over_size_limit_is_rejected() {
    let mut broker = TestBroker::new();
    let mut publish = message("big", "", AtLeastOnce);
    publish.record.value = Some(Bytes::from(vec![0; (16 << 20) + 1]));
    let reply = broker.request(conn(1), Request::Publish(publish));
    assert!(matches!(reply, Some(Reply::Error(RequestError::TooLarge(_)))), "{reply:?}");
}

pub(crate) fn destroy(broker: &mut TestBroker, stream: &str) {
    let reply = broker.request(conn(9), StreamRequest::Delete(name(stream)));
    assert!(matches!(reply, Some(Reply::Deleted(_))), "{reply:?}");
}

#[test]
fn deleted_view_or_stream_does_not_return_with_old_records() {
    let mut broker = TestBroker::new();
    broker.publish(conn(1), "d/t", "old", AtLeastOnce);
    broker.publish(conn(1), "d/other", "stays", AtLeastOnce);
    assert_eq!(describe(&mut broker, name("d.t"), false).error, None, "the name is a view");
    destroy(&mut broker, "d.t");
    assert_eq!(describe(&mut broker, name("d.t"), false).error, Some(RequestError::NotFound));
    assert_eq!(describe(&mut broker, name("d.other"), false).error, None);

    broker.publish(conn(1), "d/t", "older", AtLeastOnce);
    crate::retention::declare(&mut broker, "d.t", "d/t", Retention::default());
    broker.publish(conn(1), "d/t", "newer", AtLeastOnce);
    assert_eq!(crate::retention::visible(&mut broker, "d.t"), ["older", "newer"]);
    destroy(&mut broker, "d.t");
    assert_eq!(describe(&mut broker, name("d.t"), false).error, Some(RequestError::NotFound));
}

#[test]
fn stream_deletion_deletes_its_views() {
    let mut broker = TestBroker::new();
    crate::retention::declare(&mut broker, "w", "w/#", Retention::default());
    broker.publish(conn(1), "w/a", "x", AtLeastOnce);
    assert_eq!(describe(&mut broker, name("w.a"), false).error, None);
    destroy(&mut broker, "w");
    assert_eq!(describe(&mut broker, name("w.a"), false).error, Some(RequestError::NotFound));
}

#[test]
fn offset_lookup_spans_promotion_and_yields_between_pages() {
    let mut broker = TestBroker::new();
    for n in 0..40 {
        broker.publish(conn(1), "p/s", &"x".repeat(30_000), AtLeastOnce);
        if n == 29 {
            crate::retention::declare(&mut broker, "p.s", "p/s", Retention::default());
        }
        broker.advance(std::time::Duration::from_millis(100));
    }
    let find = |position| Request::Read(ReadRequest::ListOffset(name("p.s"), 0, position));
    for (position, timestamp_ms) in [
        (Position::Time(1_001_950), 1_002_000),
        (Position::Time(1_003_450), 1_003_500),
        (Position::MaxTimestamp, 1_003_900),
    ] {
        let reply = broker.request(conn(9), find(position));
        let Some(Reply::Located(Some(located))) = reply else { panic!("{reply:?}") };
        assert_eq!(located.timestamp_ms, timestamp_ms);
    }
    let request_id = broker.start(conn(9), find(Position::MaxTimestamp));
    assert!(!broker.sink.replies.contains_key(&request_id), "the lookup yields before it replies");
    broker.disconnect(conn(9));
    broker.run_until_idle();
    assert!(!broker.sink.replies.contains_key(&request_id), "the disconnect cancelled the lookup");
}
