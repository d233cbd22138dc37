//! Stream retention by age, count and subject.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use broker_api::{
    AckLevel, Alter, Declare, Declared, Durability, Publish, Published, QueueRequest, ReadRequest,
    Reply, Request, RequestError, Retention, StreamDeclaration, StreamRef, StreamRequest,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Record};
use model::subject::Subject;
use storage::memory::MemoryEngine;

use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::{TestBroker, conn};
use crate::publish::{name, read_from, records};

use DeliveryGuarantee::AtLeastOnce;

thread_local! {
    /// The engine's clock. Each test runs on its own thread and so has its own.
    static CLOCK: Cell<i64> = const { Cell::new(0) };
}

/// Returns a broker whose engine uses this module's clock.
pub(crate) fn setup() -> TestBroker {
    CLOCK.set(1_000_000);
    TestBroker::on(Arc::new(MemoryEngine::with_clock(|| CLOCK.get())))
}

/// Advances both the engine's clock and the broker's.
pub(crate) fn advance_secs(broker: &mut TestBroker, seconds: u64) {
    CLOCK.set(CLOCK.get() + i64::try_from(seconds).unwrap() * 1_000);
    broker.advance(Duration::from_secs(seconds));
}

pub(crate) fn declaration(stream: &str, filter: &str, retention: Retention) -> StreamDeclaration {
    StreamDeclaration {
        name: Bytes::copy_from_slice(stream.as_bytes()),
        filters: vec![Filter::mqtt(&Bytes::copy_from_slice(filter.as_bytes())).unwrap()],
        partitions: 1,
        retention,
        durability: Durability::Durable,
        options: broker_api::StreamOptions::default(),
        dry_run: false,
    }
}

pub(crate) fn declare(broker: &mut TestBroker, stream: &str, filter: &str, retention: Retention) {
    let declare = StreamRequest::Declare(Box::new(declaration(stream, filter, retention)));
    let reply = broker.request(conn(9), declare);
    assert!(matches!(reply, Some(Reply::Declared(Declared::Stream(_)))), "{reply:?}");
}

/// Returns the values of all visible records of a stream.
pub(crate) fn visible(broker: &mut TestBroker, stream: &str) -> Vec<String> {
    let first = match broker
        .request(conn(9), ReadRequest::ListOffset(name(stream), 0, broker_api::Position::Earliest))
    {
        Some(Reply::Located(Some(found))) => found.offset,
        other => panic!("{other:?}"),
    };
    let mut all = Vec::new();
    let mut at = first;
    loop {
        let page = records(broker.request(conn(9), read_from(name(stream), at, 0)));
        let Some((last, _)) = page.last() else { return all };
        at = last + 1;
        all.extend(page.into_iter().map(|(_, value)| value));
    }
}

fn publish_all(broker: &mut TestBroker, subject: &str, values: &[&str]) {
    for value in values {
        let reply = broker.publish(conn(1), subject, value, AtLeastOnce);
        assert!(matches!(reply, Reply::Published(_)), "{reply:?}");
    }
}

#[test]
fn retention_by_age_counts_from_append_and_never_expires_early() {
    let mut broker = setup();
    declare(
        &mut broker,
        "t",
        "t/#",
        Retention { max_age_ms: Some(60_000), ..Retention::default() },
    );
    publish_all(&mut broker, "t/a", &["old"]);
    advance_secs(&mut broker, 30);
    publish_all(&mut broker, "t/a", &["young"]);
    advance_secs(&mut broker, 29);
    assert_eq!(visible(&mut broker, "t"), ["old", "young"]);
    advance_secs(&mut broker, 2);
    assert_eq!(visible(&mut broker, "t"), ["young"]);
    advance_secs(&mut broker, 60);
    assert!(visible(&mut broker, "t").is_empty());
}

#[test]
fn short_age_limit_applies_before_the_next_sweep() {
    let mut broker = setup();
    declare(&mut broker, "t", "t/#", Retention { max_age_ms: Some(200), ..Retention::default() });
    let advance = |broker: &mut TestBroker, steps| {
        for _ in 0..steps {
            CLOCK.set(CLOCK.get() + 50);
            broker.advance(Duration::from_millis(50));
        }
    };
    publish_all(&mut broker, "t/a", &["old"]);
    advance(&mut broker, 3);
    assert_eq!(visible(&mut broker, "t"), ["old"]);
    advance(&mut broker, 6);
    assert!(visible(&mut broker, "t").is_empty());
}

#[test]
fn retention_by_count_and_per_subject_applies_on_append() {
    let mut broker = setup();
    declare(&mut broker, "t", "t/#", Retention { max_records: Some(3), ..Retention::default() });
    publish_all(&mut broker, "t/a", &["1", "2", "3", "4", "5"]);
    assert_eq!(visible(&mut broker, "t"), ["3", "4", "5"]);
    let retention = Retention { max_per_subject: Some(2), ..Retention::default() };
    declare(&mut broker, "k", "k/#", retention);
    for n in 1..=3 {
        publish_all(&mut broker, "k/a", &[&format!("a{n}")]);
        publish_all(&mut broker, "k/b", &[&format!("b{n}")]);
    }
    assert_eq!(visible(&mut broker, "k"), ["a2", "b2", "a3", "b3"]);
}

#[test]
fn retention_with_discard_new_rejects_publish_when_full() {
    let mut broker = setup();
    let retention = Retention { max_records: Some(2), discard_new: true, ..Retention::default() };
    declare(&mut broker, "t", "t/#", retention);
    publish_all(&mut broker, "t/a", &["1", "2"]);
    let reply = broker.publish(conn(1), "t/a", "3", AtLeastOnce);
    assert!(matches!(reply, Reply::Error(RequestError::Limit(_))), "{reply:?}");
    assert_eq!(visible(&mut broker, "t"), ["1", "2"]);
}

/// Returns a broker with the stream `t`, whose publishes a full disk has begun to reject.
fn on_full_disk() -> TestBroker {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    declare(&mut broker, "t", "t/#", Retention::default());
    publish_all(&mut broker, "t/a", &["1", "2", "3"]);

    engine.set_full(true);
    let reply = broker.publish(conn(1), "t/a", "4", AtLeastOnce);
    assert!(matches!(reply, Reply::Error(RequestError::ResourceExhausted)), "{reply:?}");
    broker
}

fn alter_t(broker: &mut TestBroker, retention: Retention) -> Reply {
    let alter =
        Alter { stream: name("t"), retention, filters: None, options: None, dry_run: false };
    broker.request(conn(9), StreamRequest::Alter(Box::new(alter))).unwrap()
}

#[test]
fn shorter_retention_is_accepted_on_a_full_disk() {
    let mut broker = on_full_disk();
    // A change that replaces its row uses no allowance, so it can be repeated.
    for _ in 0..3_000 {
        let retention = Retention { max_records: Some(1), ..Retention::default() };
        let reply = alter_t(&mut broker, retention);
        assert!(matches!(reply, Reply::Declared(_)), "{reply:?}");
    }
    assert_eq!(visible(&mut broker, "t"), ["3"]);
}

#[test]
fn deletions_of_retained_messages_use_a_limited_part_of_a_full_disk() {
    let mut broker = on_full_disk();
    let mut delete = || {
        let mut record = Record { retain: true, ..Record::default() };
        record.make_persistent();
        let subject = Subject::from_canonical("t/a".into()).unwrap();
        let mut publish = Publish::new(Address::shared(subject), record);
        publish.ack_level = AckLevel::Stored;
        matches!(broker.request(conn(1), Request::Publish(publish)), Some(Reply::Published(_)))
    };
    let accepted = (0..10_000).take_while(|_| delete()).count();
    assert!((100..5_000).contains(&accepted), "{accepted}");

    let retention = Retention { max_records: Some(1), ..Retention::default() };
    let reply = alter_t(&mut broker, retention);
    assert!(matches!(reply, Reply::Declared(_)), "the operator has another allowance: {reply:?}");
}

/// Returns a publish to `t/a` without a payload, whose reply waits until it is stored.
fn empty_publish() -> Publish {
    let mut record = Record::default();
    record.make_persistent();
    let subject = Subject::from_canonical("t/a".into()).unwrap();
    Publish { ack_level: AckLevel::Stored, ..Publish::new(Address::shared(subject), record) }
}

#[test]
fn empty_record_is_accepted_on_a_full_disk_if_it_replaces_the_only_value() {
    for (limit, is_accepted) in [(2, false), (1, true)] {
        let mut broker = on_full_disk();
        let retention = Retention { max_per_subject: Some(limit), ..Retention::default() };
        assert!(matches!(alter_t(&mut broker, retention), Reply::Declared(_)));

        let reply = broker.request(conn(1), Request::Publish(empty_publish()));
        assert_eq!(matches!(reply, Some(Reply::Published(_))), is_accepted, "{reply:?}");
    }
}

#[test]
fn deletion_of_a_retained_message_on_a_full_disk_waits_only_behind_a_blocked_publish() {
    let mut broker = on_full_disk();
    let blocking = |retain| {
        let mut publish = Publish { block_when_full: true, ..empty_publish() };
        publish.record.retain = retain;
        Request::Publish(publish)
    };
    let reply = broker.request(conn(1), blocking(true));
    assert!(matches!(reply, Some(Reply::Published(_))), "{reply:?}");

    assert!(broker.request(conn(1), blocking(false)).is_none(), "an ordinary publish is blocked");
    assert!(broker.request(conn(1), blocking(true)).is_none(), "the deletion stays behind it");
}

#[test]
fn retention_change_applies_on_next_append_and_survives_restart() {
    let mut broker = setup();
    declare(&mut broker, "t", "t/#", Retention::default());
    publish_all(&mut broker, "t/a", &["1", "2", "3"]);
    let retention = Retention { max_records: Some(1), ..Retention::default() };
    let alter = Alter {
        stream: name("t"),
        retention: retention.clone(),
        filters: None,
        options: None,
        dry_run: false,
    };
    match broker.request(conn(9), StreamRequest::Alter(Box::new(alter))) {
        Some(Reply::Declared(Declared::Stream(status))) => assert_eq!(status.retention, retention),
        other => panic!("{other:?}"),
    }
    publish_all(&mut broker, "t/a", &["4"]);
    assert_eq!(visible(&mut broker, "t"), ["4"]);
    let mut broker = broker.restarted();
    publish_all(&mut broker, "t/a", &["5"]);
    assert_eq!(visible(&mut broker, "t"), ["5"]);
    let impossible = Retention { max_per_subject: Some(0), ..Retention::default() };
    for (stream, error) in
        [("t", RequestError::InvalidNumber), ("_default", RequestError::InvalidNumber)]
    {
        let alter = Alter {
            stream: StreamRef::Name(Bytes::copy_from_slice(stream.as_bytes())),
            retention: impossible.clone(),
            filters: None,
            options: None,
            dry_run: false,
        };
        match broker.request(conn(9), StreamRequest::Alter(Box::new(alter))) {
            Some(Reply::Error(rejected)) => assert_eq!(rejected, error),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn stream_message_size_limit_can_be_below_node_limit() {
    let mut broker = setup();
    declare(
        &mut broker,
        "t",
        "t/#",
        Retention { max_message_bytes: Some(4), ..Retention::default() },
    );
    let reply = broker.publish(conn(1), "t/a", "12345", AtLeastOnce);
    assert!(matches!(reply, Reply::Error(RequestError::TooLarge(4))), "{reply:?}");
    assert!(matches!(
        broker.publish(conn(1), "t/a", "1234", AtLeastOnce),
        Reply::Published(Published { .. })
    ));
}

#[test]
fn spool_record_is_removed_when_queues_have_settled_it() {
    let mut broker = setup();
    let spools: Vec<_> = (1..40)
        .map(storage::LogId)
        .filter(|log| {
            broker.engine.retention(*log).is_some_and(|policy| policy.max_records == Some(0))
        })
        .collect();
    assert!(!spools.is_empty(), "the spool's policy keeps no visible records");
    let declare = broker_api::QueueDeclaration {
        name: Bytes::from_static(b"q"),
        durable: true,
        exclusive: false,
        auto_delete: false,
        arguments: Bytes::new(),
        options: None,
        default_type: None,
    };
    broker.request(conn(1), QueueRequest::Declare(Declare::Queue(declare)));
    let mut publish = crate::harness::message("x", "held", AtLeastOnce);
    publish.to = Address::Queue(Bytes::from_static(b"q"));
    broker.request(conn(1), Request::Publish(publish));
    let stored_bytes = |broker: &TestBroker| -> u64 {
        spools
            .iter()
            .filter_map(|log| broker.engine.bounds(*log))
            .map(|b| b.pinned_bytes + b.bytes)
            .sum()
    };
    assert!(stored_bytes(&broker) > 0);
    let pull = broker_api::Pull { queue: Bytes::from_static(b"q"), no_ack: true };
    match broker.request(conn(1), QueueRequest::Pull(pull)) {
        Some(Reply::Pulled(Some(pulled))) => {
            assert_eq!(pulled.delivery.message.record.payload(), "held");
        }
        other => panic!("{other:?}"),
    }
    advance_secs(&mut broker, 1);
    assert_eq!(stored_bytes(&broker), 0);
}
