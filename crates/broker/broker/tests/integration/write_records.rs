//! Atomic writes of several records, copies at given offsets, and bookmarks.

use broker_api::{
    Binding, Bookmark, Durability, FindPartition, HeaderMatch, HeaderMatchMode, NewRecord,
    PartitionRef, QueueRequest, ReadBookmark, ReadRequest, Reply, Request, RequestError, Retention,
    StreamDeclaration, StreamOptions, StreamRequest, StreamViolation, WriteRecords, WriteRequest,
    WriteTarget, Written,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::DeliveryGuarantee::AtMostOnce;
use model::record::{Exchange, Header};

use crate::authorization::setup_as_ada;
use crate::harness::{TestBroker, conn, message, queues};
use crate::publish::name;
use crate::retention::{declaration, declare, setup, visible};

fn partition(stream: &str) -> PartitionRef {
    PartitionRef { stream: name(stream), partition: 0 }
}

fn record(subject: &str, body: &str, offset: Option<u64>) -> NewRecord {
    let publish = message(subject, body, AtMostOnce);
    NewRecord { offset, ..NewRecord::new(publish.to, publish.record) }
}

fn request(target: WriteTarget, records: Vec<NewRecord>, expected: Option<u64>) -> Request {
    let bookmark = expected.map(|version| Bookmark {
        key: "key".into(),
        value: Some(format!("after {version}").into()),
        expected_version: Some(version),
        is_on_disk: false,
        entries: Vec::new(),
    });
    Request::Write(WriteRequest::Records(Box::new(WriteRecords { target, records, bookmark })))
}

fn write(broker: &mut TestBroker, request: Request) -> Result<Written, RequestError> {
    match broker.request(conn(1), request) {
        Some(Reply::Written(written)) => Ok(written),
        Some(Reply::Error(error)) => Err(error),
        other => panic!("{other:?}"),
    }
}

fn bookmark(broker: &mut TestBroker, stream: &str) -> Option<(u64, Bytes)> {
    let read = ReadBookmark { partition: partition(stream), key: "key".into(), entries_from: None };
    match broker.request(conn(1), WriteRequest::ReadBookmark(read)) {
        Some(Reply::Bookmark(found)) => found.map(|found| (found.version, found.value)),
        other => panic!("{other:?}"),
    }
}

fn copy(end: Option<u64>) -> WriteTarget {
    WriteTarget::Copy { partition: partition("copy"), end, origin: broker_api::CopyOrigin::Client }
}

fn declare_copy(broker: &mut TestBroker, durability: Durability) {
    let options = StreamOptions { no_capture: true, ..StreamOptions::default() };
    let plain = declaration("copy", "unused", Retention::default());
    let stream = StreamDeclaration { filters: Vec::new(), options, durability, ..plain };
    let reply = broker.request(conn(9), StreamRequest::Declare(Box::new(stream)));
    assert!(matches!(reply, Some(Reply::Declared(_))), "{reply:?}");
}

#[test]
fn published_records_reach_subscribers_and_need_one_partition() {
    let mut broker = setup();
    declare(&mut broker, "t", "t/#", Retention::default());
    broker.subscribe(conn(2), 1, "#", false);
    let publish = |other| {
        let records = vec![record("t/a", "1", None), record(other, "2", None)];
        request(WriteTarget::Publish(None), records, Some(0))
    };
    let wrong = RequestError::Stream(StreamViolation::WrongStream);
    assert_eq!(write(&mut broker, publish("uncaptured")), Err(wrong));
    assert_eq!(bookmark(&mut broker, "t"), None);
    assert_eq!(write(&mut broker, publish("t/b")).unwrap().bookmark_version, 1);
    assert_eq!(broker.take(conn(2)), ["1", "2"]);
    assert_eq!(visible(&mut broker, "t"), ["1", "2"]);
}

#[test]
fn uncaptured_record_goes_to_the_default_stream() {
    let mut broker = setup();
    let new = record("uncaptured", "1", None);
    let find = Request::Write(WriteRequest::FindPartition(FindPartition {
        to: new.to.clone(),
        key: None,
    }));
    let Some(Reply::Partition(target)) = broker.request(conn(1), find) else { panic!() };
    assert!(target.is_default);
    let publish = WriteTarget::Publish(Some(target.reference()));
    write(&mut broker, request(publish, vec![new], None)).unwrap();
    let get = broker_api::GetRecords {
        stream: name("_default"),
        partition: target.partition,
        selector: broker_api::RecordSelector::Offset(0),
        batch: None,
        max_bytes: 1024,
        direct: false,
    };
    let reply = broker.request(conn(1), ReadRequest::Records(get));
    let Some(Reply::Records(found)) = reply else { panic!("{reply:?}") };
    assert_eq!(found.records[0].record.payload(), "1");
}

#[test]
fn copied_records_keep_their_offsets_and_are_not_routed() {
    let mut broker = setup();
    declare_copy(&mut broker, Durability::Durable);
    broker.subscribe(conn(2), 1, "#", false);
    let records = vec![record("a", "1", Some(2)), record("b", "2", Some(1 << 40))];
    let written = write(&mut broker, request(copy(Some(2 << 40)), records, None)).unwrap();
    assert_eq!(written.records.iter().map(|at| at.offset).collect::<Vec<_>>(), [2, 1 << 40]);
    let late = request(copy(None), vec![record("a", "3", Some(9))], None);
    let wrong = RequestError::Stream(StreamViolation::WrongEnd(2 << 40));
    assert_eq!(write(&mut broker, late), Err(wrong));
    assert_eq!(visible(&mut broker, "copy"), ["1", "2"]);
    assert!(broker.take(conn(2)).is_empty());
}

#[test]
fn bookmark_fences_a_stale_or_concurrent_writer() {
    let mut broker = setup();
    declare_copy(&mut broker, Durability::Durable);
    let with = |body, version| request(copy(None), vec![record("a", body, None)], Some(version));
    let fenced = Err(RequestError::Stream(StreamViolation::WrongBookmark));
    broker.start(conn(3), with("first", 0));
    assert_eq!(write(&mut broker, with("concurrent", 1)), fenced);
    assert_eq!(write(&mut broker, with("stale", 0)), fenced);
    write(&mut broker, with("second", 1)).unwrap();
    assert_eq!(visible(&mut broker, "copy"), ["first", "second"]);
    assert_eq!(bookmark(&mut broker, "copy"), Some((2, "after 1".into())));
}

#[test]
fn bookmark_lasts_as_long_as_the_records_of_its_stream() {
    for durability in [Durability::Durable, Durability::Memory] {
        let mut broker = setup();
        declare_copy(&mut broker, durability);
        write(&mut broker, request(copy(None), Vec::new(), Some(0))).unwrap();
        let mut broker = broker.restarted();
        assert_eq!(bookmark(&mut broker, "copy").is_some(), durability == Durability::Durable);
        broker.request(conn(9), StreamRequest::Delete(name("copy")));
        assert!(broker.engine.scan("bookmarks", b"", 1).is_empty());
    }
}

#[test]
fn bookmark_on_disk_uses_no_memory_and_is_deleted_with_its_stream() {
    let mut broker = setup();
    declare_copy(&mut broker, Durability::Durable);
    let value = |byte| Bytes::from(vec![byte; 100_000]);
    for byte in [1, 2] {
        let bookmark = Some(Bookmark {
            key: "key".into(),
            value: Some(value(byte)),
            expected_version: None,
            is_on_disk: true,
            entries: Vec::new(),
        });
        let records = WriteRecords { target: copy(None), records: Vec::new(), bookmark };
        write(&mut broker, Request::Write(WriteRequest::Records(Box::new(records)))).unwrap();
    }
    let mut broker = broker.restarted();
    let values =
        |broker: &TestBroker| broker.engine.bounds(broker::RESERVED_LOGS[1]).unwrap().records;
    assert_eq!((bookmark(&mut broker, "copy"), values(&broker)), (Some((2, value(2))), 1));
    assert!(broker.engine.index_memory(0).rows < 10_000);
    broker.request(conn(9), StreamRequest::Delete(name("copy")));
    assert_eq!(values(&broker), 0);
}

/// Declares the queue `red`, and returns the request that binds it to the messages of that color.
pub(crate) fn declare_red_queue(broker: &mut TestBroker) -> QueueRequest {
    queues::declare(broker, 8, queues::queue("red", true));
    let headers = vec![("color".into(), Some("red".into()))];
    QueueRequest::Bind(Binding {
        headers: Some(HeaderMatch { mode: HeaderMatchMode::All, headers }),
        ..queues::binding(Exchange::SHARED, "red", Filter::amqp(b"#").unwrap())
    })
}

/// Returns a write to the subject `t`, whose record has a color as its header and its value.
pub(crate) fn colored(color: &'static str) -> Request {
    let mut new = record("t", color, None);
    new.record.headers = vec![Header { name: "color".into(), value: Some(color.into()) }];
    request(WriteTarget::Publish(None), vec![new], None)
}

#[test]
fn published_records_follow_header_bindings() {
    let mut broker = setup();
    let bind = declare_red_queue(&mut broker);
    broker.request(conn(8), bind);

    write(&mut broker, colored("red")).unwrap();
    write(&mut broker, colored("blue")).unwrap();

    assert_eq!(queues::drain(&mut broker, "red"), ["red"]);
}

#[test]
fn header_binding_leads_no_record_to_a_denied_queue() {
    let (mut broker, ada) = setup_as_ada(&["allow publish subject **", "deny publish queue red"]);
    let bind = declare_red_queue(&mut broker);
    broker.request(conn(8), bind);

    for (color, is_allowed) in [("blue", true), ("red", false)] {
        let reply = broker.request(ada, colored(color));
        assert_eq!(matches!(reply, Some(Reply::Written(_))), is_allowed, "{reply:?}");
    }
}
