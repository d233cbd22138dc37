//! The start and end offsets of views, which must ignore the other subjects of their log (ADR 156).

use broker_api::{
    Durability, Position, PurgeSelector, PurgeStream, ReadRequest, Reply, RequestError, Retention,
    StreamRequest, ViewDeclaration, WriteRequest,
};
use model::filter::Filter;
use model::record::DeliveryGuarantee::AtLeastOnce;

use crate::harness::{TestBroker, conn};
use crate::publish::{describe, destroy, name, read_from, records};
use crate::retention::{advance_secs, declaration, declare, setup};

const DOOR: &str = "site.door";
const MAX_RECORDS: u64 = 20;

/// Returns the start and end offsets of a partition.
pub(crate) fn offsets(broker: &mut TestBroker, topic: &str, partition: u32) -> [u64; 2] {
    [Position::Earliest, Position::Latest].map(|position| {
        match broker.request(conn(9), ReadRequest::ListOffset(name(topic), partition, position)) {
            Some(Reply::Located(Some(found))) => found.offset,
            other => panic!("{topic}: {other:?}"),
        }
    })
}

fn publish(broker: &mut TestBroker, subject: &str, count: u64) {
    for _ in 0..count {
        broker.publish(conn(1), subject, "reading", AtLeastOnce);
    }
}

fn limited() -> Retention {
    Retention { max_records: Some(MAX_RECORDS), ..Retention::default() }
}

/// Returns a broker on which a client has seen the view [`DOOR`], with one record at offset 3.
fn with_door(retention: Retention) -> TestBroker {
    let mut broker = setup();
    declare(&mut broker, "site", "site/#", retention);
    publish(&mut broker, "site/busy", 3);
    publish(&mut broker, "site/door", 1);
    describe(&mut broker, name(DOOR), false);
    assert_eq!(offsets(&mut broker, DOOR, 0), [0, 4]);
    broker
}

fn fetch_error(broker: &mut TestBroker, offset: u64) -> Option<RequestError> {
    match broker.request(conn(9), read_from(name(DOOR), offset, 0)) {
        Some(Reply::Read(outcomes)) => outcomes[0].error.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn views_start_after_their_last_removed_record() {
    // With the longer interval, the limit removes records before the sweep has seen them.
    for sweep_interval in [7, 90] {
        let mut broker = with_door(limited());
        declare_doors(&mut broker);
        // The partitions of the default stream precede that of `site`.
        let partition = describe(&mut broker, name("doors"), false).partitions - 1;

        let mut of_door = vec![3];
        for offset in 4..400_u64 {
            if offset % 47 == 0 || offset % 61 < 2 {
                of_door.push(offset);
                publish(&mut broker, "site/door", 1);
            } else {
                publish(&mut broker, "site/busy", 1);
            }
            if offset % sweep_interval == 0 {
                advance_secs(&mut broker, 1);
            }
            if offset % 100 == 0 {
                broker = broker.restarted();
            }

            let removed = of_door.iter().rfind(|own| **own + MAX_RECORDS <= offset);
            let expected = [removed, of_door.last()].map(|own| own.map_or(0, |own| own + 1));
            assert_eq!(offsets(&mut broker, DOOR, 0), expected, "at {offset}");
            assert_eq!(offsets(&mut broker, "doors", partition), expected, "at {offset}");
        }
    }
}

#[test]
fn fetch_is_out_of_range_only_when_a_record_of_the_view_was_lost() {
    let mut broker = with_door(limited());
    publish(&mut broker, "site/busy", 50);
    publish(&mut broker, "site/door", 1);

    assert_eq!(fetch_error(&mut broker, 3), Some(RequestError::OutOfRange));
    let found = records(broker.request(conn(9), read_from(name(DOOR), 4, 0)));
    assert_eq!(found, [(54, "reading".to_owned())]);
}

#[test]
fn first_fetch_of_a_view_keeps_an_earlier_position() {
    let mut broker = setup();
    declare(&mut broker, "site", "site/#", limited());
    for _ in 0..2 {
        publish(&mut broker, "site/door", 1);
        publish(&mut broker, "site/busy", 15);
    }
    describe(&mut broker, name(DOOR), false);
    assert_eq!(fetch_error(&mut broker, 1), None);
}

#[test]
fn fetch_of_a_view_skips_superseded_records() {
    let mut broker = with_door(Retention { max_per_subject: Some(1), ..Retention::default() });
    publish(&mut broker, "site/door", 2);
    assert_eq!(fetch_error(&mut broker, 3), None);
}

#[test]
fn new_view_starts_above_zero_only_when_its_subject_was_trimmed() {
    let mut broker = with_door(limited());
    publish(&mut broker, "site/busy", 50);
    publish(&mut broker, "site/new", 1);
    // No client has a position in these views, and their trimmed records are no longer stored.
    for (topic, expected) in [("site.new", [0, 55]), ("site.busy", [1, 54])] {
        describe(&mut broker, name(topic), false);
        assert_eq!(offsets(&mut broker, topic, 0), expected);
    }
}

#[test]
fn listed_view_reports_a_loss_after_a_restart() {
    for is_fetched in [false, true] {
        let mut broker = setup();
        declare(&mut broker, "site", "site/#", limited());
        publish(&mut broker, "site/door", 1);
        broker.request(conn(9), StreamRequest::Describe { streams: None, create: true });
        if is_fetched {
            assert_eq!(fetch_error(&mut broker, 0), None);
        } else {
            assert_eq!(offsets(&mut broker, DOOR, 0), [0, 1]);
        }

        let mut broker = broker.restarted();
        publish(&mut broker, "site/door", 1);
        publish(&mut broker, "site/busy", 50);
        advance_secs(&mut broker, 2);
        assert_eq!(offsets(&mut broker, DOOR, 0), [2, 2]);
        assert_eq!(fetch_error(&mut broker, 1), Some(RequestError::OutOfRange));
    }
}

#[test]
fn purge_of_a_view_moves_its_start() {
    let mut broker = with_door(Retention::default());
    publish(&mut broker, "site/door", 3);
    publish(&mut broker, "site/busy", 3);
    for (below, expected) in [(Some(5), [5, 7]), (None, [7, 7])] {
        let purge =
            PurgeStream { stream: name(DOOR), partition: 0, selector: PurgeSelector::Below(below) };
        broker.request(conn(9), WriteRequest::Purge(purge));
        assert_eq!(offsets(&mut broker, DOOR, 0), expected);
    }
}

#[test]
fn view_keeps_its_start_when_a_stream_captures_its_subject() {
    for (stream, filter) in [(DOOR, "site/door"), ("site", "site/#")] {
        let mut broker = setup();
        publish(&mut broker, "site/door", 4);
        describe(&mut broker, name(DOOR), false);
        assert_eq!(offsets(&mut broker, DOOR, 0), [0, 4]);

        declare(&mut broker, stream, filter, Retention::default());
        assert_eq!(offsets(&mut broker, DOOR, 0), [0, 4]);
        advance_secs(&mut broker, 1);
        let purge =
            PurgeStream { stream: name(DOOR), partition: 0, selector: PurgeSelector::Below(None) };
        broker.request(conn(9), WriteRequest::Purge(purge));
        advance_secs(&mut broker, 1);
        assert_eq!(offsets(&mut broker, DOOR, 0), [4, 4], "{stream}");

        publish(&mut broker, "site/door", 1);
        assert_eq!(offsets(&mut broker, DOOR, 0)[0], 4, "{stream}");
    }
}

#[test]
fn age_limit_of_a_promoted_memory_stream_resets_only_consumers_that_missed_a_record() {
    let mut broker = setup();
    publish(&mut broker, "site/door", 4);
    publish(&mut broker, "site/busy", 3);
    describe(&mut broker, name(DOOR), false);

    let retention = Retention { max_age_ms: Some(100_000), ..Retention::default() };
    let mut stream = declaration(DOOR, "site/door", retention);
    stream.durability = Durability::Memory;
    broker.request(conn(9), StreamRequest::Declare(Box::new(stream)));
    assert_eq!(offsets(&mut broker, DOOR, 0), [0, 4]);

    advance_secs(&mut broker, 200);
    assert_eq!(offsets(&mut broker, DOOR, 0), [4, 4]);
    assert_eq!(fetch_error(&mut broker, 4), None);
    assert_eq!(fetch_error(&mut broker, 3), Some(RequestError::OutOfRange));

    publish(&mut broker, "site/door", 1);
    let [start, end] = offsets(&mut broker, DOOR, 0);
    assert_eq!(start, 4);
    let found = records(broker.request(conn(9), read_from(name(DOOR), 4, 0)));
    assert_eq!(found, [(end - 1, "reading".to_owned())]);
}

#[test]
fn only_views_that_were_read_have_a_row_until_their_deletion() {
    for deleted in [DOOR, "site"] {
        let mut broker = with_door(Retention::default());
        let rows = |broker: &TestBroker| {
            ["view_histories", "removal_watches"]
                .map(|table| broker.engine.scan(table, &[], 10).len())
        };
        advance_secs(&mut broker, 1);
        assert_eq!(rows(&broker), [1, 1]);

        destroy(&mut broker, deleted);
        advance_secs(&mut broker, 1);
        assert_eq!(rows(&broker), [0, 0], "{deleted}");
    }
}

#[test]
fn view_keeps_its_offsets_when_many_subjects_are_removed_before_a_sweep() {
    let mut broker = with_door(limited());
    publish(&mut broker, "site/door", 1);
    for device in 0..600 {
        publish(&mut broker, &format!("site/{device:04000}"), 1);
    }
    assert_eq!(offsets(&mut broker, DOOR, 0), [5, 5]);
}

fn declare_doors(broker: &mut TestBroker) {
    let filter = Filter::mqtt(&"+/door".into()).unwrap();
    let doors = ViewDeclaration { name: "doors".into(), filter };
    broker.request(conn(9), StreamRequest::DeclareView(doors));
}

#[test]
fn views_report_a_loss_in_a_stream_that_was_created_after_their_last_request() {
    let mut broker = setup();
    declare_doors(&mut broker);
    publish(&mut broker, "site/door", 1);
    describe(&mut broker, name(DOOR), false);
    assert_eq!(offsets(&mut broker, DOOR, 0), [0, 1]);
    offsets(&mut broker, "doors", 0);

    declare(&mut broker, "site", "site/#", limited());
    let [lost, _] = offsets(&mut broker, "site", 0);
    publish(&mut broker, "site/door", 1);
    publish(&mut broker, "site/busy", 50);
    publish(&mut broker, "site/door", 1);

    let expected = [lost + 1, lost + 52];
    let partition = describe(&mut broker, name("doors"), false).partitions - 1;
    assert_eq!(offsets(&mut broker, "doors", partition), expected);
    assert_eq!(offsets(&mut broker, DOOR, 0), expected);
    assert_eq!(fetch_error(&mut broker, 1), Some(RequestError::OutOfRange));
}

#[test]
fn named_view_keeps_its_end_when_a_stream_is_deleted() {
    let mut broker = with_door(Retention::default());
    declare_doors(&mut broker);
    let partition = describe(&mut broker, name("doors"), false).partitions - 1;
    publish(&mut broker, "site/door", 1);
    publish(&mut broker, "site/busy", 2);

    destroy(&mut broker, "site");
    advance_secs(&mut broker, 2);
    let mut broker = broker.restarted();
    assert_eq!(offsets(&mut broker, "doors", partition), [5, 5]);

    destroy(&mut broker, "doors");
    advance_secs(&mut broker, 2);
    assert_eq!(broker.engine.scan("view_histories", &[], 10), []);
}

#[test]
fn deleted_view_starts_at_zero_when_it_returns_at_once() {
    let mut broker = with_door(Retention::default());
    destroy(&mut broker, DOOR);
    publish(&mut broker, "site/door", 1);
    describe(&mut broker, name(DOOR), false);
    assert_eq!(offsets(&mut broker, DOOR, 0), [0, 5]);
}
