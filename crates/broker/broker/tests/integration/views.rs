//! Views: subjects that Kafka clients use as topics although they share a log with other subjects.

use std::time::Duration;

use broker_api::{
    AckLevel, Append, Appended, Cleanup, Position, Read, ReadItem, ReadRequest, Reply, Request,
    RequestError, Retention, StreamDeclaration, StreamRequest, WriteRequest,
};
use bytes::{Bytes, BytesMut};
use model::batch_header::{PRODUCER_ID_AT, RECORD_COUNT_AT};
use model::record::DeliveryGuarantee::AtLeastOnce;
use storage::batch;

use crate::harness::{TestBroker, conn};
use crate::publish::{append, describe, destroy, name, producer_batch, read_from, records};
use crate::retention::{declaration, declare, visible};

/// The position of the producer id, epoch and base sequence in a batch header.
const PRODUCER: std::ops::Range<usize> = PRODUCER_ID_AT..RECORD_COUNT_AT;

/// Returns the append request of an idempotent producer.
fn append_once(stream: &str, sequence: i32, value: &str) -> Request {
    let mut batch = BytesMut::from(&producer_batch(&[value])[..]);
    let id = [&7_i64.to_be_bytes()[..], &0_i16.to_be_bytes(), &sequence.to_be_bytes()].concat();
    batch[PRODUCER].copy_from_slice(&id);
    batch::reseal(&mut batch);
    let batch = batch.freeze();
    Request::Write(WriteRequest::Append(Append {
        transaction: None,
        stream: name(stream),
        partition: 0,
        batch,
        ack_level: AckLevel::Stored,
    }))
}

#[test]
fn producer_sequences_are_separate_for_views_of_one_log() {
    let mut broker = TestBroker::new();
    declare(&mut broker, "orders", "orders/#", Retention::default());
    for stream in ["orders", "orders.eu", "orders.us"] {
        assert_eq!(describe(&mut broker, name(stream), true).error, None);
        for (sequence, is_repeat) in [(0, false), (0, true), (1, false)] {
            let value = format!("{stream} {sequence}");
            let reply = broker.request(conn(1), append_once(stream, sequence, &value));
            let Some(Reply::Appended(Appended { duplicate, .. })) = reply else {
                panic!("{value}: {reply:?}")
            };
            assert_eq!(duplicate, is_repeat, "{value}");
        }
    }
    let stored = records(broker.request(conn(9), read_from(name("orders"), 0, 0)));
    assert_eq!(stored.len(), 6, "{stored:?}");
}

#[test]
fn produce_to_view_obeys_limits_of_its_stream() {
    let mut broker = TestBroker::new();
    let retention = Retention {
        cleanup: Cleanup::Compact,
        max_message_bytes: Some(100),
        ..Retention::default()
    };
    declare(&mut broker, "orders", "orders/#", retention);
    describe(&mut broker, name("orders.eu"), true);
    for stream in ["orders", "orders.eu"] {
        let reply = broker.request(conn(1), append(name(stream), &["no key"]));
        assert!(matches!(reply, Some(Reply::Error(RequestError::MissingKeys(_)))), "{reply:?}");
        let reply = broker.request(conn(1), append(name(stream), &[&"x".repeat(100)]));
        assert!(matches!(reply, Some(Reply::Error(RequestError::TooLarge(100)))), "{reply:?}");
    }
}

#[test]
fn view_reader_misses_nothing_when_subject_is_quiet() {
    let mut broker = TestBroker::new();
    declare(&mut broker, "orders", "orders/#", Retention::default());
    describe(&mut broker, name("orders.eu"), true);
    for n in 0..3 {
        let found = records(broker.request(conn(9), read_from(name("orders.eu"), 0, 0)));
        assert!(found.is_empty(), "after {n} others");
        broker.publish(conn(1), "orders/us", "other", AtLeastOnce);
    }
    broker.publish(conn(1), "orders/eu", "mine", AtLeastOnce);
    let found = records(broker.request(conn(9), read_from(name("orders.eu"), 0, 0)));
    assert_eq!(found, [(3, "mine".to_owned())]);
}

#[test]
fn fetch_of_superseded_offset_continues_with_newer_record() {
    let mut broker = TestBroker::new();
    let newest = Retention { max_per_subject: Some(1), ..Retention::default() };
    declare(&mut broker, "states", "states/#", newest);
    for state in ["read", "superseded", "current"] {
        broker.publish(conn(1), "states/1", state, AtLeastOnce);
    }
    let found = records(broker.request(conn(9), read_from(name("states"), 1, 0)));
    assert_eq!(found, [(2, "current".to_owned())]);
}

#[test]
fn view_continues_when_a_stream_captures_its_subject() {
    let mut broker = TestBroker::new();
    broker.publish(conn(1), "plant/1", "before", AtLeastOnce);
    let id = describe(&mut broker, name("plant.1"), false).id;
    broker.publish(conn(1), "plant/1", "unread", AtLeastOnce);
    declare(&mut broker, "plant", "plant/#", Retention::default());
    broker.publish(conn(1), "plant/2", "other", AtLeastOnce);
    broker.publish(conn(1), "plant/1", "after", AtLeastOnce);
    broker.request(conn(1), append(name("plant.1"), &["produced"]));
    let mut broker = broker.restarted();
    assert_eq!(describe(&mut broker, name("plant.1"), false).id, id);
    assert_eq!(visible(&mut broker, "plant.1"), ["before", "unread", "after", "produced"]);
    assert_eq!(visible(&mut broker, "plant"), ["other", "after", "produced"]);
    for (time_ms, value) in [(0, "before"), (1_000_050, "later")] {
        if value == "later" {
            broker.advance(Duration::from_millis(100));
            broker.publish(conn(1), "plant/1", value, AtLeastOnce);
        }
        let find =
            Request::Read(ReadRequest::ListOffset(name("plant.1"), 0, Position::Time(time_ms)));
        let Some(Reply::Located(Some(found))) = broker.request(conn(9), find) else {
            panic!("{value}")
        };
        let found = records(broker.request(conn(9), read_from(name("plant.1"), found.offset, 0)));
        assert_eq!(found[0].1, value);
    }
    destroy(&mut broker, "plant.1");
    assert_eq!(visible(&mut broker, "plant"), ["other"]);
    describe(&mut broker, name("plant.1"), true);
    assert!(visible(&mut broker, "plant.1").is_empty());
}

#[test]
fn view_reader_is_not_moved_past_in_flight_writes_on_capture() {
    for (stream, filter) in [("p.x", "p/x"), ("p", "p/#")] {
        let mut broker = TestBroker::new();
        broker.publish(conn(1), "p/x", "before", AtLeastOnce);
        describe(&mut broker, name("p.x"), false);
        declare(&mut broker, stream, filter, Retention::default());
        let Some(Reply::Read(outcomes)) = broker.request(conn(9), read_from(name("p.x"), 1, 0))
        else {
            panic!("expected a fetch reply")
        };
        assert!(outcomes[0].batches.is_empty(), "{filter}");
        broker.publish(conn(1), "p/x", "after", AtLeastOnce);
        let found = records(broker.request(conn(9), read_from(name("p.x"), 1, 0)));
        assert_eq!(found[0].1, "after", "{filter}");
    }
}

#[test]
fn predecessor_records_expire_with_first_record_of_promoted_stream() {
    let mut broker = TestBroker::new();
    broker.publish(conn(1), "p/x", "before", AtLeastOnce);
    declare(&mut broker, "p.x", "p/x", Retention { max_records: Some(2), ..Retention::default() });
    for (value, all) in
        [("1", &["before", "1"][..]), ("2", &["before", "1", "2"]), ("3", &["2", "3"])]
    {
        broker.publish(conn(1), "p/x", value, AtLeastOnce);
        assert_eq!(visible(&mut broker, "p.x"), all);
    }
}

#[test]
fn subject_spread_over_partitions_has_no_view() {
    let mut broker = TestBroker::new();
    let stream = declaration("orders", "shop/orders", Retention::default());
    let stream = StreamDeclaration { partitions: 3, ..stream };
    broker.request(conn(9), StreamRequest::Declare(Box::new(stream)));
    broker.publish(conn(1), "shop/orders", "x", AtLeastOnce);
    let overlap = RequestError::Overlap(Bytes::from_static(b"orders"));
    for (create, error) in [(false, RequestError::NotFound), (true, overlap)] {
        let status = describe(&mut broker, name("shop.orders"), create);
        assert_eq!(status.error, Some(error));
    }
}

#[test]
fn view_is_deleted_with_stream_that_captured_its_subject() {
    let mut broker = TestBroker::new();
    broker.publish(conn(1), "plant/1", "before", AtLeastOnce);
    let id = describe(&mut broker, name("plant.1"), false).id;
    declare(&mut broker, "plant", "plant/#", Retention::default());
    destroy(&mut broker, "plant");
    assert_ne!(describe(&mut broker, name("plant.1"), false).id, id, "the view has a new id");
    assert_eq!(
        visible(&mut broker, "plant.1"),
        ["before"],
        "the default stream still has the record"
    );
}

#[test]
fn delayed_fetch_waits_for_min_bytes_unless_max_bytes_is_reached() {
    let mut broker = TestBroker::new();
    describe(&mut broker, name("w"), true);
    let value = "x".repeat(1_000);
    let read = |max_bytes| {
        let item = ReadItem {
            isolation: broker_api::Isolation::Committed,
            stream: name("w"),
            partition: 0,
            offset: 0,
            max_bytes,
        };
        let items = vec![item];
        let max_bytes = 1 << 20;
        Request::Read(ReadRequest::Batches(Read {
            items,
            min_bytes: 20_000,
            max_bytes,
            wait_ms: 10_000,
            replicas: None,
        }))
    };
    let request_id = broker.start(conn(9), read(1 << 20));
    for n in 0..20 {
        assert!(n > 15 || !broker.sink.replies.contains_key(&request_id), "after {n}");
        broker.publish(conn(1), "w", &value, AtLeastOnce);
    }
    assert!(records(broker.sink.replies.remove(&request_id)).len() > 15);
    let found = records(broker.request(conn(9), read(5_000)));
    assert!((1..6).contains(&found.len()), "the fetch returns early at max_bytes");
}

#[test]
fn view_of_rare_subject_is_read_in_bounded_steps() {
    let mut broker = TestBroker::new();
    declare(&mut broker, "s", "s/#", Retention::default());
    describe(&mut broker, name("s.rare"), true);
    let other = "x".repeat(300_000);
    for _ in 0..20 {
        broker.publish(conn(1), "s/rare", "rare", AtLeastOnce);
        broker.publish(conn(1), "s/other", &other, AtLeastOnce);
    }
    let item = ReadItem {
        isolation: broker_api::Isolation::Committed,
        stream: name("s.rare"),
        partition: 0,
        offset: 0,
        max_bytes: 1 << 20,
    };
    let items = vec![item];
    let max_bytes = 1 << 20;
    let read = Read { items, min_bytes: 10_000, max_bytes, wait_ms: 10_000, replicas: None };
    let found = records(broker.request(conn(9), ReadRequest::Batches(read)));
    assert!((10..20).contains(&found.len()), "{}", found.len());
    assert_eq!(visible(&mut broker, "s.rare").len(), 20);
}
