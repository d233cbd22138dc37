//! Paginated listings filtered by permissions, and the partition reader.

use broker_api::{ConnId, Request, StreamRef};
use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::record::DeliveryGuarantee;

use crate::authorization::{bytes, setup, setup_as_ada};
use crate::harness::{TestBroker, conn, message};

/// Collects the names from all pages of a listing.
fn names(mut page: impl FnMut(&[u8]) -> (Vec<Bytes>, Option<Bytes>)) -> Vec<String> {
    let mut names = Vec::new();
    let mut after = Bytes::new();
    loop {
        let (items, next) = page(&after);
        names.extend(items.iter().map(|name| String::from_utf8_lossy(name).into_owned()));
        let Some(next) = next else { return names };
        assert!(next > after, "the continuation key advances");
        after = next;
    }
}

fn visible_names(broker: &TestBroker, conn: ConnId) -> [Vec<String>; 3] {
    let mut handle = broker.inner.handle(0);
    let streams = names(|after| {
        let page = handle.streams_after(conn, after, 1);
        (page.items.into_iter().map(|stream| stream.name).collect(), page.next)
    });
    let queues = names(|after| {
        let page = handle.queues_after(conn, after, 1);
        (page.items.into_iter().map(|q| q.status.declaration.name).collect(), page.next)
    });
    let exchanges = names(|after| {
        let page = handle.exchanges_after(conn, after, 1);
        (page.items.into_iter().map(|exchange| exchange.name).collect(), page.next)
    });
    [streams, queues, exchanges]
}

#[test]
fn listings_show_only_permitted_resources() {
    let (broker, ada) =
        setup_as_ada(&["allow describe stream st.*", "allow describe exchange sp.b"]);
    assert_eq!(
        visible_names(&broker, ada),
        [vec!["st.a".to_owned()], vec![], vec!["sp.b".to_owned()]]
    );
    let [streams, queues, exchanges] = visible_names(&broker, conn(8));
    assert!(streams.contains(&"_default".to_owned()) && streams.contains(&"st.a".to_owned()));
    assert!(!streams.contains(&"_spool".to_owned()), "the spool is hidden");
    assert_eq!(queues, ["qu.a"]);
    assert_eq!(exchanges, ["sp.a", "sp.b"]);
    let mut handle = broker.inner.handle(0);
    assert!(handle.stream(ada, &bytes("_default")).is_none());
    assert!(handle.stream(ada, &bytes("st.a")).is_some());
}

#[test]
fn retained_listing_shows_only_permitted_subjects() {
    let (mut broker, ada) = setup_as_ada(&["allow consume subject s/a"]);
    for subject in ["s/a", "s/b"] {
        let mut publish = message(subject, "x", DeliveryGuarantee::AtMostOnce);
        publish.record.retain = true;
        broker.request(conn(8), Request::Publish(publish));
    }
    let all = Filter::everything(WildcardScope::All);
    let now = broker.now;
    let mut handle = broker.inner.handle(0);
    let mut count = |conn| handle.retained_after(now, conn, &all, None, 10).items.len();
    assert_eq!((count(ada), count(conn(8))), (1, 2));
}

#[test]
fn partition_reader_reads_from_offset_and_from_end() {
    let mut broker = setup();
    for number in 0..20 {
        let subject = if number % 10 == 0 { "v/rare" } else { "v/often" };
        broker.publish(conn(8), subject, &number.to_string(), DeliveryGuarantee::AtLeastOnce);
    }
    broker.run_until_idle();
    let handle = broker.inner.handle(0);
    let mut found = 0;
    for partition in 0..8 {
        let reader =
            handle.partition_reader(conn(1), &StreamRef::Name(bytes("_default")), partition);
        let Some(reader) = reader else { continue };
        let (first, end) = reader.bounds();
        let (all, next) = reader.read(first, usize::MAX).unwrap();
        assert_eq!(next, end);
        found += all.len();
        let (some, next) = reader.read(first, 3).unwrap();
        assert_eq!(some.len(), all.len().min(3));
        let (rest, _) = reader.read(next, usize::MAX).unwrap();
        assert_eq!(some.len() + rest.len(), all.len(), "the second read continues after the first");
        let (last, _) = reader.last(2).unwrap();
        let offsets =
            |placed: &broker::OffsetMessages| placed.iter().map(|p| p.0).collect::<Vec<_>>();
        assert_eq!(offsets(&last), offsets(&all)[all.len().saturating_sub(2)..]);
    }
    assert_eq!(found, 20);
}

#[test]
fn partition_reader_finds_last_records_when_they_are_large() {
    let mut broker = setup();
    let large = "x".repeat(1 << 20);
    for _ in 0..20 {
        broker.publish(conn(8), "v/large", &large, DeliveryGuarantee::AtLeastOnce);
    }
    broker.publish(conn(8), "v/large", "the last one", DeliveryGuarantee::AtLeastOnce);
    broker.run_until_idle();
    let handle = broker.inner.handle(0);
    let reader = (0..8)
        .filter_map(|partition| {
            handle.partition_reader(conn(1), &StreamRef::Name(bytes("_default")), partition)
        })
        .find(|reader| reader.bounds().1 > 0)
        .unwrap();
    let (last, next) = reader.last(21).unwrap();
    assert_eq!((last.last().unwrap().0, next), (20, 21));
    let offsets: Vec<u64> = last.iter().map(|placed| placed.0).collect();
    assert_eq!(
        offsets,
        (21 - last.len() as u64..21).collect::<Vec<_>>(),
        "the offsets have no gaps"
    );
    assert!(last.len() > 5, "{offsets:?}");
}
