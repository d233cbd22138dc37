//! Tail readers, which read a stream continuously at the pace of their connection.

use broker_api::{
    AckLevel, Append, ConnId, PartitionOffset, PurgeSelector, PurgeStream, ReadRequest, Reply,
    Request, RequestError, Retention, SessionRequest, StartPosition, StreamDeclaration,
    StreamRequest, Tail, TailBatch, WriteRequest,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::DeliveryGuarantee;

use crate::authorization::{is_permission_denied, put_user, setup_as_ada};
use crate::harness::{TestBroker, conn};
use crate::publish::{append, describe, name, producer_batch};
use crate::retention::{declaration, declare, setup};

/// The connection number of the tail reader.
const READER: u32 = 3;

fn tail(filter: &str, from: StartPosition) -> Request {
    let filter = Filter::mqtt(&Bytes::copy_from_slice(filter.as_bytes())).unwrap();
    Request::Read(ReadRequest::Tail(Tail {
        number: 7,
        stream: name("t"),
        filter,
        from,
        known_partitions: None,
    }))
}

fn tail_batch(reply: Option<Reply>) -> TailBatch {
    match reply {
        Some(Reply::TailBatch(batch)) => batch,
        other => panic!("{other:?}"),
    }
}

fn payloads(batch: &TailBatch) -> Vec<String> {
    let text = |message: &broker_api::Message| {
        String::from_utf8(message.record.payload().to_vec()).unwrap()
    };
    batch.messages.iter().map(|(_, message)| text(message)).collect()
}

/// Resolves a start position and returns the payloads of the first reply.
fn from(
    broker: &mut TestBroker,
    filter: &str,
    from: StartPosition,
) -> Result<Vec<String>, RequestError> {
    let offsets = match broker.request(conn(READER), tail(filter, from)) {
        Some(Reply::TailBatch(batch)) => batch.next_offsets,
        Some(Reply::Error(error)) => return Err(error),
        other => panic!("{other:?}"),
    };
    let reply = broker.request(conn(READER), tail(filter, StartPosition::Offsets(offsets)));
    Ok(reply.map_or_else(Vec::new, |reply| payloads(&tail_batch(Some(reply)))))
}

fn at(offset: u64) -> StartPosition {
    StartPosition::Offsets(vec![PartitionOffset { partition: 0, offset }])
}

/// Returns a broker with a stream that contains a0 b0 a1 b1 ...
fn filled(records: usize) -> TestBroker {
    let mut broker = setup();
    declare(&mut broker, "t", "t/#", Retention::default());
    fill(&mut broker, 0..records);
    broker
}

fn fill(broker: &mut TestBroker, range: std::ops::Range<usize>) {
    for n in range {
        for subject in ["a", "b"] {
            let value = format!("{subject}{n}");
            broker.publish(
                conn(9),
                &format!("t/{subject}"),
                &value,
                DeliveryGuarantee::AtLeastOnce,
            );
        }
    }
}

#[test]
fn tail_starts_at_requested_position() {
    let mut broker = filled(2);
    let mut from = |filter, start| from(&mut broker, filter, start);
    assert_eq!(from("#", StartPosition::First).unwrap(), ["a0", "b0", "a1", "b1"]);
    assert_eq!(from("t/b", StartPosition::First).unwrap(), ["b0", "b1"]);
    assert_eq!(from("#", StartPosition::Last).unwrap(), ["b1"]);
    assert_eq!(from("t/a", StartPosition::Last).unwrap(), ["a1"]);
    assert!(from("#", StartPosition::Next).unwrap().is_empty());
    assert_eq!(from("#", StartPosition::Time(0)).unwrap().len(), 4);
    assert!(from("#", StartPosition::Time(i64::MAX)).unwrap().is_empty());
    assert_eq!(from("#", StartPosition::Offset(None, 2)).unwrap(), ["a1", "b1"]);
    assert_eq!(from("#", StartPosition::Offset(Some(0), 3)).unwrap(), ["b1"]);
    assert_eq!(from("#", StartPosition::Offset(None, 5)), Err(RequestError::OutOfRange));
    assert_eq!(from("#", StartPosition::Offset(Some(1), 0)), Err(RequestError::OutOfRange));
}

#[test]
fn tail_waits_for_next_matching_message() {
    let mut broker = filled(1);
    let request_id = broker.start(conn(READER), tail("t/b", at(2)));
    broker.run_until_idle();
    assert!(!broker.sink.replies.contains_key(&request_id));
    broker.publish(conn(1), "t/b", "b1", DeliveryGuarantee::AtLeastOnce);
    let got = tail_batch(broker.sink.replies.remove(&request_id));
    assert_eq!((got.number, payloads(&got)), (7, vec!["b1".to_owned()]));
    assert_eq!(got.next_offsets, [PartitionOffset { partition: 0, offset: 3 }]);
}

#[test]
fn tail_waits_while_connection_is_paused() {
    let mut broker = filled(1);
    let reader = conn(READER);
    let request_id = broker.start(reader, tail("#", at(0)));
    broker.set_paused(reader, true);
    fill(&mut broker, 1..2);
    assert!(!broker.sink.replies.contains_key(&request_id));
    broker.set_paused(reader, false);
    assert_eq!(payloads(&tail_batch(broker.sink.replies.remove(&request_id))).len(), 4);
}

#[test]
fn tail_replies_are_limited_and_continue_without_gaps() {
    let mut broker = filled(400);
    let mut start = at(0);
    let mut got = Vec::new();
    while got.len() < 800 {
        let one = tail_batch(broker.request(conn(READER), tail("#", start)));
        assert!((1..=256).contains(&one.messages.len()));
        got.extend(payloads(&one));
        start = StartPosition::Offsets(one.next_offsets);
    }
    let all: Vec<String> = (0..400).flat_map(|n| [format!("a{n}"), format!("b{n}")]).collect();
    assert_eq!(got, all);
}

#[test]
fn tail_reads_partitions_round_robin() {
    let mut broker = setup();
    let stream = StreamDeclaration {
        name: Bytes::from_static(b"t"),
        filters: vec![Filter::mqtt(&Bytes::from_static(b"t/#")).unwrap()],
        partitions: 3,
        retention: Retention::default(),
        durability: broker_api::Durability::Durable,
        options: broker_api::StreamOptions::default(),
        dry_run: false,
    };
    broker.request(conn(9), StreamRequest::Declare(Box::new(stream)));
    for n in 0..1500 {
        broker.publish(conn(1), &format!("t/{n}"), &n.to_string(), DeliveryGuarantee::AtLeastOnce);
    }
    let rejected = from(&mut broker, "#", StartPosition::Offset(None, 0));
    assert_eq!(rejected, Err(RequestError::InvalidNumber), "an offset needs a partition");
    let mut start = StartPosition::Offsets(
        tail_batch(broker.request(conn(READER), tail("#", StartPosition::First))).next_offsets,
    );
    let mut seen = Vec::new();
    for _ in 0..3 {
        let one = tail_batch(broker.request(conn(READER), tail("#", start)));
        seen.push(one.messages[0].0.partition);
        start = StartPosition::Offsets(one.next_offsets);
    }
    assert_eq!(seen, [0, 1, 2]);
}

#[test]
fn tail_skips_and_counts_expired_records() {
    let mut broker = filled(3);
    let selector = PurgeSelector::Below(Some(4));
    broker.request(
        conn(9),
        WriteRequest::Purge(PurgeStream { stream: name("t"), partition: 0, selector }),
    );
    let got = tail_batch(broker.request(conn(READER), tail("#", at(1))));
    assert_eq!(payloads(&got), ["a2", "b2"]);
    assert_eq!(broker.stats().tail_reader_resets, 1);
}

#[test]
fn tail_request_is_answered_when_replaced_cancelled_or_stream_deleted() {
    let mut broker = filled(1);
    let reader = conn(READER);
    let waits = |broker: &mut TestBroker| {
        let request_id = broker.start(reader, tail("#", at(2)));
        broker.run_until_idle();
        assert!(!broker.sink.replies.contains_key(&request_id));
        request_id
    };
    let first = waits(&mut broker);
    let second = waits(&mut broker);
    assert!(
        matches!(broker.sink.replies.remove(&first), Some(Reply::Done)),
        "the second request replaced the first"
    );
    assert!(matches!(broker.request(reader, SessionRequest::Unsubscribe(7)), Some(Reply::Done)));
    assert!(matches!(broker.sink.replies.remove(&second), Some(Reply::Done)));
    let third = waits(&mut broker);
    broker.request(conn(9), StreamRequest::Delete(name("t")));
    let reply = broker.sink.replies.remove(&third);
    assert!(matches!(reply, Some(Reply::Error(RequestError::NotFound))), "{reply:?}");
    assert_eq!(from(&mut broker, "#", StartPosition::First), Err(RequestError::NotFound));
}

#[test]
fn tail_of_view_continues_after_promotion() {
    let mut broker = setup();
    broker.publish(conn(9), "t", "before", DeliveryGuarantee::AtLeastOnce);
    describe(&mut broker, name("t"), false);
    let got = tail_batch(broker.request(conn(READER), tail("#", at(0))));
    assert_eq!(payloads(&got), ["before"]);
    let request_id =
        broker.start(conn(READER), tail("#", StartPosition::Offsets(got.next_offsets)));
    broker.run_until_idle();
    assert!(!broker.sink.replies.contains_key(&request_id));
    broker.request(conn(9), append(name("t"), &["produced"]));
    let got = tail_batch(broker.sink.replies.remove(&request_id));
    assert!(got.messages.is_empty(), "the empty reply makes the client ask again");
    let got = tail_batch(
        broker.request(conn(READER), tail("#", StartPosition::Offsets(got.next_offsets))),
    );
    assert_eq!(payloads(&got), ["produced"]);
}

#[test]
fn tail_of_view_continues_in_all_partitions_after_promotion() {
    let mut broker = setup();
    broker.publish(conn(9), "t", "before", DeliveryGuarantee::AtLeastOnce);
    describe(&mut broker, name("t"), false);
    let before = tail_batch(broker.request(conn(READER), tail("#", at(0))));
    let stream = declaration("t", "t", Retention::default());
    let stream = StreamDeclaration { partitions: 3, ..stream };
    broker.request(conn(9), StreamRequest::Declare(Box::new(stream)));
    for partition in 0..3_u32 {
        let batch = producer_batch(&[&partition.to_string()]);
        let record = Append {
            transaction: None,
            stream: name("t"),
            partition,
            batch,
            ack_level: AckLevel::Stored,
        };
        broker.request(conn(9), WriteRequest::Append(record));
    }
    let got = tail_batch(
        broker.request(conn(READER), tail("#", StartPosition::Offsets(before.next_offsets))),
    );
    assert_eq!(payloads(&got), ["0", "1", "2"]);
}

#[test]
fn tail_needs_stream_or_subject_permission() {
    let ask = |broker: &mut TestBroker, conn: ConnId, filter| match broker
        .request(conn, tail(filter, StartPosition::First))
    {
        Some(Reply::TailBatch(_)) => true,
        Some(Reply::Error(RequestError::PermissionDenied)) => false,
        other => panic!("{other:?}"),
    };
    for (grants, some, all) in [
        (&["allow consume subject t/a"][..], true, false),
        (&["allow consume subject t"], false, false),
        (&["allow consume subject t/**", "deny consume subject t/b"], true, true),
        (&["allow consume stream t"], true, true),
        (&["allow consume subject **", "deny consume stream t"], false, false),
        (&[], false, false),
    ] {
        let (mut broker, ada) = setup_as_ada(grants);
        declare(&mut broker, "t", "t/#", Retention::default());
        assert_eq!((ask(&mut broker, ada, "t/a"), ask(&mut broker, ada, "t/#")), (some, all));
    }
}

#[test]
fn tail_omits_denied_subjects_and_fails_when_permission_is_revoked() {
    let (mut broker, ada) = setup_as_ada(&["allow consume stream t", "deny consume subject t/a"]);
    declare(&mut broker, "t", "t/#", Retention::default());
    fill(&mut broker, 0..1);
    let got = tail_batch(broker.request(ada, tail("#", at(0))));
    assert_eq!(payloads(&got), ["b0"]);
    let request_id = broker.start(ada, tail("#", at(2)));
    broker.run_until_idle();
    put_user(&broker, "ada", &["allow consume subject t/b"]);
    broker.run_until_idle();
    let reply = broker.sink.replies.remove(&request_id);
    assert!(matches!(reply, Some(Reply::Error(RequestError::PermissionDenied))), "{reply:?}");
}

#[test]
fn waiting_reader_gets_no_record_before_its_worker_learns_of_a_revocation() {
    let item = broker_api::ReadItem {
        isolation: broker_api::Isolation::Committed,
        stream: name("t"),
        partition: 0,
        offset: 0,
        max_bytes: 1000,
    };
    let read = broker_api::Read {
        items: vec![item],
        min_bytes: 1,
        max_bytes: 1000,
        wait_ms: 60_000,
        replicas: None,
    };
    for request in [tail("#", at(0)), ReadRequest::Batches(read).into()] {
        let (mut broker, ada) = setup_as_ada(&["allow consume stream t"]);
        declare(&mut broker, "t", "t/#", Retention::default());
        let request_id = broker.start(ada, request);
        broker.run_until_idle();
        put_user(&broker, "ada", &[]);
        for _worker in 0..2 {
            broker.withhold_event("Reauthorize(");
        }
        broker.run_until_idle();
        assert!(!broker.sink.replies.contains_key(&request_id), "the reader still waits");
        fill(&mut broker, 0..1);
        let reply = broker.sink.replies.get(&request_id);
        assert!(is_permission_denied(reply), "{reply:?}");
    }
}
