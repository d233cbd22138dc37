//! Streams that are followed message by message, as fast as a connection takes them.

use bytes::Bytes;
use model::filter::Filter;
use model::record::DeliveryGuarantee;
use protocol::{
    AckLevel, Append, ConnId, Declare, Delete, PartitionOffset, PurgeSelector, PurgeStream, Reply,
    Request, RequestError, Retention, StartPosition, StreamDeclaration, Tail, TailBatch,
};

use crate::publish::{append, describe, name, producer_batch};
use crate::retention::{declaration, declare, setup};
use crate::rights::{put_user, setup_as_ada};
use crate::world::{TestBroker, conn};

/// Who follows.
const READER: u32 = 3;

fn tail(filter: &str, from: StartPosition) -> Request {
    let filter = Filter::mqtt(&Bytes::copy_from_slice(filter.as_bytes())).unwrap();
    Request::Tail(Tail { number: 7, stream: name("t"), filter, from })
}

fn tail_batch(reply: Option<Reply>) -> TailBatch {
    match reply {
        Some(Reply::TailBatch(batch)) => batch,
        other => panic!("{other:?}"),
    }
}

fn payloads(batch: &TailBatch) -> Vec<String> {
    let text =
        |message: &protocol::Message| String::from_utf8(message.record.payload().to_vec()).unwrap();
    batch.messages.iter().map(|(_, message)| text(message)).collect()
}

/// Where it begins, and what is there.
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

/// A stream with a0 b0 a1 b1 ...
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
fn following_begins_where_it_is_asked_to() {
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
fn who_has_all_waits_for_the_next_one_that_matches() {
    let mut broker = filled(1);
    let token = broker.start(conn(READER), tail("t/b", at(2)));
    broker.run_until_idle();
    assert!(!broker.sink.replies.contains_key(&token));
    broker.publish(conn(1), "t/b", "b1", DeliveryGuarantee::AtLeastOnce);
    let got = tail_batch(broker.sink.replies.remove(&token));
    assert_eq!((got.number, payloads(&got)), (7, vec!["b1".to_owned()]));
    assert_eq!(got.next_offsets, [PartitionOffset { partition: 0, offset: 3 }]);
}

#[test]
fn a_connection_that_is_slow_is_given_nothing_until_it_has_caught_up() {
    let mut broker = filled(1);
    let reader = conn(READER);
    let token = broker.start(reader, tail("#", at(0)));
    broker.set_paused(reader, true);
    fill(&mut broker, 1..2);
    assert!(!broker.sink.replies.contains_key(&token));
    broker.set_paused(reader, false);
    assert_eq!(payloads(&tail_batch(broker.sink.replies.remove(&token))).len(), 4);
}

#[test]
fn an_answer_has_so_many_messages_and_the_next_one_goes_on() {
    let mut broker = filled(400);
    let (mut start, mut got) = (at(0), Vec::new());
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
fn partitions_take_turns() {
    let mut broker = setup();
    let stream = StreamDeclaration {
        name: Bytes::from_static(b"t"),
        filters: vec![Filter::mqtt(&Bytes::from_static(b"t/#")).unwrap()],
        partitions: 3,
        retention: Retention::default(),
        durability: protocol::Durability::Durable,
        dry_run: false,
    };
    broker.request(conn(9), Request::Declare(Declare::Stream(stream)));
    for n in 0..1500 {
        broker.publish(conn(1), &format!("t/{n}"), &n.to_string(), DeliveryGuarantee::AtLeastOnce);
    }
    let rejected = from(&mut broker, "#", StartPosition::Offset(None, 0));
    assert_eq!(rejected, Err(RequestError::InvalidNumber), "of which partition?");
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
fn what_went_out_of_sight_is_passed_by_and_counted() {
    let mut broker = filled(3);
    let selector = PurgeSelector::Below(Some(4));
    broker.request(
        conn(9),
        Request::PurgeStream(PurgeStream { stream: name("t"), partition: 0, selector }),
    );
    let got = tail_batch(broker.request(conn(READER), tail("#", at(1))));
    assert_eq!(payloads(&got), ["a2", "b2"]);
    assert_eq!(broker.stats().tail_reader_resets, 1);
}

#[test]
fn who_waits_is_answered_when_it_ends() {
    let mut broker = filled(1);
    let reader = conn(READER);
    let waits = |broker: &mut TestBroker| {
        let token = broker.start(reader, tail("#", at(2)));
        broker.run_until_idle();
        assert!(!broker.sink.replies.contains_key(&token));
        token
    };
    let first = waits(&mut broker);
    let second = waits(&mut broker);
    assert!(
        matches!(broker.sink.replies.remove(&first), Some(Reply::Done)),
        "another took its place"
    );
    assert!(matches!(broker.request(reader, Request::Unsubscribe(7)), Some(Reply::Done)));
    assert!(matches!(broker.sink.replies.remove(&second), Some(Reply::Done)));
    let third = waits(&mut broker);
    broker.request(conn(9), Request::Delete(Delete::Stream(name("t"))));
    let reply = broker.sink.replies.remove(&third);
    assert!(matches!(reply, Some(Reply::Error(RequestError::NotFound))), "{reply:?}");
    assert_eq!(from(&mut broker, "#", StartPosition::First), Err(RequestError::NotFound));
}

#[test]
fn who_waits_for_a_subject_goes_on_when_it_becomes_a_stream() {
    let mut broker = setup();
    broker.publish(conn(9), "t", "before", DeliveryGuarantee::AtLeastOnce);
    describe(&mut broker, name("t"), false);
    let got = tail_batch(broker.request(conn(READER), tail("#", at(0))));
    assert_eq!(payloads(&got), ["before"]);
    let token = broker.start(conn(READER), tail("#", StartPosition::Offsets(got.next_offsets)));
    broker.run_until_idle();
    assert!(!broker.sink.replies.contains_key(&token));
    broker.request(conn(9), append(name("t"), &["produced"]));
    let got = tail_batch(broker.sink.replies.remove(&token));
    assert!(got.messages.is_empty(), "it is to ask again");
    let got = tail_batch(
        broker.request(conn(READER), tail("#", StartPosition::Offsets(got.next_offsets))),
    );
    assert_eq!(payloads(&got), ["produced"]);
}

#[test]
fn who_follows_a_subject_goes_on_in_all_partitions_of_the_stream_that_it_becomes() {
    let mut broker = setup();
    broker.publish(conn(9), "t", "before", DeliveryGuarantee::AtLeastOnce);
    describe(&mut broker, name("t"), false);
    let before = tail_batch(broker.request(conn(READER), tail("#", at(0))));
    let stream = declaration("t", "t", Retention::default());
    let stream = StreamDeclaration { partitions: 3, ..stream };
    broker.request(conn(9), Request::Declare(Declare::Stream(stream)));
    for partition in 0..3_u32 {
        let batch = producer_batch(&[&partition.to_string()]);
        let record = Append { stream: name("t"), partition, batch, ack_level: AckLevel::Stored };
        broker.request(conn(9), Request::Append(record));
    }
    let got = tail_batch(
        broker.request(conn(READER), tail("#", StartPosition::Offsets(before.next_offsets))),
    );
    assert_eq!(payloads(&got), ["0", "1", "2"]);
}

#[test]
fn a_stream_is_for_who_may_read_it_or_subscribe_to_what_is_wanted_of_it() {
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
fn what_is_denied_within_a_stream_is_left_out_and_a_lost_right_ends_it() {
    let (mut broker, ada) = setup_as_ada(&["allow consume stream t", "deny consume subject t/a"]);
    declare(&mut broker, "t", "t/#", Retention::default());
    fill(&mut broker, 0..1);
    let got = tail_batch(broker.request(ada, tail("#", at(0))));
    assert_eq!(payloads(&got), ["b0"]);
    let token = broker.start(ada, tail("#", at(2)));
    broker.run_until_idle();
    put_user(&broker, "ada", &["allow consume subject t/b"]);
    broker.run_until_idle();
    let reply = broker.sink.replies.remove(&token);
    assert!(matches!(reply, Some(Reply::Error(RequestError::PermissionDenied))), "{reply:?}");
}
