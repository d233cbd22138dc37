//! Purging records from streams and views.

use broker_api::{
    PurgeSelector, PurgeStream, Reply, Request, RequestError, Retention, StreamPurged,
    StreamRequest, WriteRequest,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::DeliveryGuarantee;

use storage::LogId;
use storage::batch::BatchHeader;

use crate::harness::{TestBroker, conn};
use crate::publish::{name, read_from};
use crate::retention::{declare, setup, visible};

fn purge(
    broker: &mut TestBroker,
    stream: &str,
    selector: PurgeSelector,
) -> Result<StreamPurged, RequestError> {
    let purge = PurgeStream { stream: name(stream), partition: 0, selector };
    match broker.request(conn(9), WriteRequest::Purge(purge)) {
        Some(Reply::StreamPurged(purged)) => Ok(purged),
        Some(Reply::Error(error)) => Err(error),
        other => panic!("{other:?}"),
    }
}

fn filter(text: &str) -> Filter {
    Filter::mqtt(&Bytes::copy_from_slice(text.as_bytes())).unwrap()
}

/// Returns a broker with a stream that contains a0 b0 a1 b1 ...
fn filled(records: usize) -> TestBroker {
    let mut broker = setup();
    declare(&mut broker, "t", "t/#", Retention::default());
    for n in 0..records {
        for subject in ["a", "b"] {
            let value = format!("{subject}{n}");
            broker.publish(
                conn(1),
                &format!("t/{subject}"),
                &value,
                DeliveryGuarantee::AtLeastOnce,
            );
        }
    }
    broker
}

#[test]
fn purge_removes_prefix_up_to_offset_or_everything() {
    let mut broker = filled(3);
    let purged = purge(&mut broker, "t", PurgeSelector::Below(Some(2))).unwrap();
    assert_eq!(purged, StreamPurged { records: 2, first: 2 });
    assert_eq!(visible(&mut broker, "t"), ["a1", "b1", "a2", "b2"]);
    assert_eq!(
        purge(&mut broker, "t", PurgeSelector::Below(Some(7))),
        Err(RequestError::OutOfRange)
    );
    assert_eq!(
        purge(&mut broker, "t", PurgeSelector::Below(Some(1))).unwrap().first,
        2,
        "the start offset never decreases"
    );
    let purged = purge(&mut broker, "t", PurgeSelector::Below(None)).unwrap();
    assert_eq!(purged, StreamPurged { records: 4, first: 6 });
    assert!(visible(&mut broker, "t").is_empty());
}

#[test]
fn purge_by_filter_keeps_requested_newest_records() {
    let mut broker = filled(4);
    let which = PurgeSelector::Matching { filter: filter("t/a"), below: Some(6), keep: 1 };
    let purged = purge(&mut broker, "t", which).unwrap();
    assert_eq!(purged.records, 2);
    assert_eq!(visible(&mut broker, "t"), ["b0", "b1", "a2", "b2", "a3", "b3"]);
    let which = PurgeSelector::Matching { filter: filter("#"), below: None, keep: 2 };
    assert_eq!(purge(&mut broker, "t", which).unwrap().records, 4);
    assert_eq!(visible(&mut broker, "t"), ["a3", "b3"]);
}

#[test]
fn purge_of_one_subject_excludes_its_range_from_later_searches() {
    let mut broker = filled(5_000);
    let which = PurgeSelector::Matching { filter: filter("t/b"), below: None, keep: 2 };
    assert_eq!(purge(&mut broker, "t", which).unwrap().records, 4_998);
    let subject = filter("t/b").as_literal().unwrap();
    let span = (1..100).find_map(|log| broker.engine.subject(LogId(log), &subject).unwrap());
    assert_eq!(span.map(|span| (span.first, span.last)), Some((9_996, 9_999)));
}

#[test]
fn purge_by_filter_counts_records_of_all_pages() {
    let mut broker = filled(5_000);
    let which = PurgeSelector::Matching { filter: filter("t/b"), below: None, keep: 0 };
    assert_eq!(purge(&mut broker, "t", which).unwrap().records, 5_000);
    assert_eq!(visible(&mut broker, "t").len(), 5_000);
}

#[test]
fn purge_by_offset_lets_reader_skip_deleted_tail() {
    let mut broker = filled(2);
    let purged = purge(&mut broker, "t", PurgeSelector::Offsets(vec![3, 1, 1, 99])).unwrap();
    assert_eq!(purged.records, 2);
    assert_eq!(visible(&mut broker, "t"), ["a0", "a1"]);
    assert_eq!(purge(&mut broker, "t", PurgeSelector::Offsets(vec![3])).unwrap().records, 0);
    let Some(Reply::Read(outcomes)) = broker.request(conn(9), read_from(name("t"), 3, 0)) else {
        panic!("expected a fetch reply")
    };
    let header = BatchHeader::decode(&outcomes[0].batches[0]).unwrap();
    assert!(header.is_control(), "a control batch moves the reader to the end");
    assert_eq!((header.last(), outcomes[0].end), (3, 4));
}

#[test]
fn purge_affects_only_the_view() {
    let mut broker = setup();
    for subject in ["x", "y"] {
        broker.publish(conn(1), subject, subject, DeliveryGuarantee::AtLeastOnce);
        let describe = Request::Stream(StreamRequest::Describe {
            streams: Some(vec![name(subject)]),
            create: false,
        });
        broker.request(conn(1), describe);
    }
    assert_eq!(purge(&mut broker, "x", PurgeSelector::Below(None)).unwrap().records, 1);
    assert_eq!(visible(&mut broker, "y"), ["y"]);

    assert_eq!(purge(&mut broker, "gone", PurgeSelector::Below(None)), Err(RequestError::NotFound));
}

#[test]
fn purge_empties_the_default_stream() {
    let mut broker = setup();
    broker.publish(conn(1), "x", "x", DeliveryGuarantee::AtLeastOnce);
    let mut removed = 0;
    for partition in 0.. {
        let selector = PurgeSelector::Below(None);
        let purge = PurgeStream { stream: name("_default"), partition, selector };
        match broker.request(conn(9), WriteRequest::Purge(purge)) {
            Some(Reply::StreamPurged(purged)) => removed += purged.records,
            Some(Reply::Error(RequestError::NotFound)) => break,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(removed, 1);
}
