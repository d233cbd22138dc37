//! Log compaction by key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_api::{
    AckLevel, Append, Cleanup, Compaction, RecordRules, Reply, Request, RequestError, Retention,
    WriteRequest,
};
use bytes::{Bytes, BytesMut};
use model::record::DeliveryGuarantee;
use model::subject::Subject;
use proptest::prelude::*;
use storage::batch::{self, BuiltBy, EncodedRecord, TransactionOutcome};
use storage::{BatchKind, Body, Engine, Isolation, LogId, Op, Producer, WriteBatch, WriteMode};

use crate::background::delay_secs;
use crate::harness::cold_engine::ColdEngine;
use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::{TestBroker, TestConfig, conn, memory, message};
use crate::publish::{name, read_from, records};
use crate::retention::{advance_secs, declare, setup, visible};

/// Builds a producer batch from pairs of optional key and optional value.
fn client_batch(records: &[(Option<&str>, Option<&str>)]) -> Bytes {
    let tails: Vec<Bytes> = records
        .iter()
        .map(|(key, value)| {
            let mut tail = BytesMut::new();
            for part in [key, value] {
                match part {
                    Some(part) => {
                        batch::put_varint(&mut tail, i32::try_from(part.len()).unwrap());
                        tail.extend_from_slice(part.as_bytes());
                    }
                    None => batch::put_varint(&mut tail, -1),
                }
            }
            batch::put_varint(&mut tail, 0);
            tail.freeze()
        })
        .collect();
    batch::build(
        (0..).zip(&tails).map(|(offset, tail)| EncodedRecord { offset, timestamp_ms: 1_000, tail }),
        BuiltBy::Client,
    )
}

fn append(
    broker: &mut TestBroker,
    stream: &str,
    records: &[(Option<&str>, Option<&str>)],
) -> Reply {
    let append = Append {
        transaction: None,
        stream: name(stream),
        partition: 0,
        batch: client_batch(records),
        ack_level: AckLevel::Stored,
    };
    broker.request(conn(1), WriteRequest::Append(append)).unwrap()
}

/// Returns the offset, key and value of every visible record.
fn all(broker: &mut TestBroker, stream: &str) -> Vec<(u64, String, Option<String>)> {
    let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    let mut found = Vec::new();
    let mut at = 0;
    loop {
        let reply = broker.request(conn(9), read_from(name(stream), at, 0));
        let Some(Reply::Read(mut outcomes)) = reply else { panic!("{reply:?}") };
        let outcome = outcomes.remove(0);
        assert_eq!(outcome.error, None);
        if outcome.batches.is_empty() {
            return found;
        }
        for bytes in &outcome.batches {
            let header = batch::BatchHeader::decode(bytes).unwrap();
            for record in batch::records(bytes).unwrap() {
                if record.offset >= at && !header.is_control() {
                    let key = record.key.map(text).unwrap_or_default();
                    found.push((record.offset, key, record.value.map(text)));
                }
            }
            at = at.max(header.last() + 1);
        }
    }
}

fn compacted(compaction: Compaction) -> Retention {
    Retention { cleanup: Cleanup::Compact, compaction, ..Retention::default() }
}

fn eager() -> Compaction {
    Compaction { min_dirty_percent: Some(0), ..Compaction::default() }
}

/// Advances the clock until all compaction runs have finished.
fn compact(broker: &mut TestBroker) {
    for _ in 0..12 {
        advance_secs(broker, 1);
    }
}

#[test]
fn compaction_removes_superseded_records_and_keeps_offsets() {
    let mut broker = setup();
    declare(&mut broker, "t", "t", compacted(eager()));
    append(&mut broker, "t", &[(Some("a"), Some("1")), (Some("b"), Some("1"))]);
    append(&mut broker, "t", &[(Some("a"), Some("2")), (Some("c"), Some("1"))]);
    append(&mut broker, "t", &[(Some("b"), Some("2")), (Some("b"), Some("3"))]);
    compact(&mut broker);
    let seen: Vec<_> = all(&mut broker, "t")
        .into_iter()
        .map(|(offset, key, value)| format!("{offset}{key}{}", value.unwrap()))
        .collect();
    assert_eq!(seen, ["2a2", "3c1", "5b3"]);
    append(&mut broker, "t", &[(Some("d"), Some("1"))]);
    compact(&mut broker);
    let offsets: Vec<u64> = all(&mut broker, "t").into_iter().map(|(offset, ..)| offset).collect();
    assert_eq!(offsets, [2, 3, 5, 6]);
    let mut broker = broker.restarted();
    assert_eq!(all(&mut broker, "t").len(), 4);
    assert_eq!(broker.inner.stats().compacted, 0, "the counter restarts with the server");
}

#[test]
fn compaction_keeps_predecessor_records_until_their_key_recurs() {
    let mut broker = setup();
    for key in ["a", "b"] {
        let mut publish = message("t", "old", DeliveryGuarantee::AtLeastOnce);
        publish.record.key = Some(Bytes::from_static(key.as_bytes()));
        broker.request(conn(1), Request::Publish(publish));
    }
    declare(&mut broker, "t", "t", compacted(eager()));
    for (key, value) in [("a", "1"), ("a", "2"), ("c", "1")] {
        append(&mut broker, "t", &[(Some(key), Some(value))]);
    }
    compact(&mut broker);
    let mut broker = broker.restarted();
    let seen: Vec<_> = all(&mut broker, "t")
        .into_iter()
        .map(|(_, key, value)| format!("{key} {}", value.unwrap()))
        .collect();
    assert_eq!(seen, ["b old", "a 2", "c 1"]);
}

#[test]
fn compaction_with_delete_policy_expires_predecessor_records_by_age() {
    let mut broker = setup();
    broker.publish(conn(1), "t", "before", DeliveryGuarantee::AtLeastOnce);
    let retention =
        Retention { cleanup: Cleanup::Both, max_age_ms: Some(60_000), ..compacted(eager()) };
    declare(&mut broker, "t", "t", retention);
    for value in ["1", "2", "3"] {
        append(&mut broker, "t", &[(Some("a"), Some(value))]);
    }
    compact(&mut broker);
    assert_eq!(visible(&mut broker, "t"), ["before", "3"], "compaction removed the older values");
    append(&mut broker, "t", &[(Some("a"), Some("4"))]);
    advance_secs(&mut broker, 50);
    assert_eq!(visible(&mut broker, "t"), ["4"]);
}

#[test]
fn compaction_scans_keyless_predecessor_records_once() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    for _ in 0..100 {
        broker.publish(conn(1), "t", "old", DeliveryGuarantee::AtLeastOnce);
    }
    declare(&mut broker, "t", "t", compacted(eager()));
    append(&mut broker, "t", &[(Some("a"), Some("0"))]);
    let batches_read = ["1", "2"].map(|value| {
        append(&mut broker, "t", &[(Some("a"), Some(value))]);
        engine.take_batches_read();
        compact(&mut broker);
        engine.take_batches_read()
    });
    assert!(batches_read[0] >= 100 && batches_read[1] < 100, "{batches_read:?}");
    broker.publish(conn(1), "t", "new", DeliveryGuarantee::AtLeastOnce);
    append(&mut broker, "t", &[(Some("a"), Some("3"))]);
    compact(&mut broker);
    assert_eq!(
        visible(&mut broker, "t"),
        ["new", "3"],
        "the new record has the same key as the old ones"
    );
}

#[test]
fn fetch_below_start_offset_continues_after_compaction_but_fails_after_retention() {
    let mut broker = setup();
    let limited = Retention { max_records: Some(2), ..Retention::default() };
    for (stream, retention) in [("compacted", compacted(eager())), ("limited", limited)] {
        declare(&mut broker, stream, stream, retention);
        for value in ["1", "2", "3"] {
            append(&mut broker, stream, &[(Some("a"), Some(value))]);
        }
    }
    compact(&mut broker);
    let found = records(broker.request(conn(9), read_from(name("compacted"), 0, 0)));
    assert_eq!(found, [(2, "3".to_owned())]);
    let reply = broker.request(conn(9), read_from(name("limited"), 0, 0));
    let Some(Reply::Read(outcomes)) = reply else { panic!("{reply:?}") };
    assert_eq!(outcomes[0].error, Some(RequestError::OutOfRange));
    assert_eq!(outcomes[0].start, 1);
}

#[test]
fn compaction_uses_subject_as_key_when_message_has_none() {
    let mut broker = setup();
    declare(&mut broker, "t", "t/#", compacted(eager()));
    for (subject, value) in [("t/a", "1"), ("t/b", "1"), ("t/a", "2"), ("t/b", "2"), ("t/c", "1")] {
        broker.publish(conn(1), subject, value, DeliveryGuarantee::AtLeastOnce);
    }
    compact(&mut broker);
    assert_eq!(visible(&mut broker, "t"), ["2", "2", "1"]);
}

#[test]
fn compaction_removes_tombstone_after_delete_retention() {
    let mut broker = setup();
    let compaction = Compaction { delete_retention_ms: Some(60_000), ..eager() };
    declare(&mut broker, "t", "t", compacted(compaction));
    append(&mut broker, "t", &[(Some("a"), Some("1"))]);
    append(&mut broker, "t", &[(Some("a"), None)]);
    append(&mut broker, "t", &[(Some("z"), Some("end"))]);
    compact(&mut broker);
    let keys = |broker: &mut TestBroker| -> Vec<String> {
        all(broker, "t").into_iter().map(|(_, key, _)| key).collect()
    };
    assert_eq!(keys(&mut broker), ["a", "z"], "the tombstone is still visible");
    advance_secs(&mut broker, 30);
    assert_eq!(keys(&mut broker), ["a", "z"]);
    let mut broker = broker.restarted();
    advance_secs(&mut broker, 40);
    compact(&mut broker);
    assert_eq!(keys(&mut broker), ["z"]);
}

#[test]
fn last_tombstone_supersedes_values_in_its_batch_and_stays_until_a_record_follows() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    let compaction = Compaction { delete_retention_ms: Some(0), ..eager() };
    declare(&mut broker, "t", "t", compacted(compaction));
    append(&mut broker, "t", &[(Some("a"), Some("1")), (Some("b"), Some("1"))]);
    append(&mut broker, "t", &[(Some("b"), None), (Some("a"), Some("2")), (Some("a"), None)]);
    compact(&mut broker);
    assert_eq!(all(&mut broker, "t"), [(4, "a".to_owned(), None)]);

    engine.take_batches_read();
    compact(&mut broker);
    assert_eq!(engine.take_batches_read(), 0, "the remaining tombstone causes no further run");

    append(&mut broker, "t", &[(Some("c"), Some("1"))]);
    compact(&mut broker);
    assert_eq!(all(&mut broker, "t"), [(5, "c".to_owned(), Some("1".to_owned()))]);
}

/// Returns a broker with a value and its tombstone in the stream `t`, and the log of that stream.
fn with_tombstone() -> (TestBroker, LogId) {
    let mut broker = setup();
    declare(&mut broker, "t", "t", compacted(eager()));
    append(&mut broker, "t", &[(Some("a"), Some("1"))]);
    append(&mut broker, "t", &[(Some("a"), None)]);
    let has_both = |log: &LogId| broker.engine.bounds(*log).is_some_and(|bounds| bounds.end == 2);
    let log = (1..60).map(LogId).find(has_both).unwrap();
    (broker, log)
}

/// Appends a batch of producer 1 without the broker, which would need a coordinator.
fn append_as_producer(
    engine: &dyn Engine,
    log: LogId,
    bytes: Bytes,
    kind: BatchKind,
    first_sequence: i32,
) {
    let producer = Some(Producer { id: 1, epoch: 0, first_sequence, count: 1, kind });
    let subject = Subject::from_canonical(Bytes::from_static(b"t")).unwrap();
    let body = Body::Batch { bytes, subject, producer };
    let append = storage::Append { log, body, targets: Vec::new(), dedup_id: None, rules: None };
    commit(engine, Op::Append(append));
}

fn commit(engine: &dyn Engine, op: Op) {
    let write = WriteBatch { ops: vec![op], mode: WriteMode::Durable };
    engine.submit(write, Box::new(|result| drop(result.unwrap())));
}

#[test]
fn compaction_removes_a_long_aborted_transaction_and_keeps_the_last_marker() {
    let (mut broker, log) = with_tombstone();
    let engine = broker.engine.clone();
    let aborted = client_batch(&[(Some("a"), Some(&"x".repeat(600_000)))]);
    for sequence in 0..5 {
        append_as_producer(&*engine, log, aborted.clone(), BatchKind::Transactional, sequence);
    }
    let marker = batch::marker(1, 0, TransactionOutcome::Abort, 1_000);
    append_as_producer(&*engine, log, marker, BatchKind::Abort, -1);

    compact(&mut broker);
    let stored = engine.read_isolated(log, 1, usize::MAX, Isolation::Uncommitted).unwrap();
    assert_eq!(stored.iter().map(|batch| batch.base).collect::<Vec<_>>(), [1, 7]);
    assert_eq!(all(&mut broker, "t"), [(1, "a".to_owned(), None)]);
}

#[test]
fn last_tombstone_supersedes_older_values_when_a_crash_has_left_a_gap_after_it() {
    let (broker, log) = with_tombstone();
    commit(&*broker.engine, Op::Advance { log, end: 1 << 20, is_exact: false });
    let mut broker = broker.restarted();
    compact(&mut broker);
    assert_eq!(broker.engine.bounds(log).unwrap().records, 1);
}

#[test]
fn erasure_is_overdue_while_a_compaction_exceeds_its_max_lag() {
    let engine = Arc::new(ColdEngine::new(Arc::new(memory())));
    let mut broker = TestBroker::on(engine.clone());
    let compaction = Compaction { max_lag_ms: Some(60_000), ..eager() };
    declare(&mut broker, "t", "t", compacted(compaction));
    append(&mut broker, "t", &[(Some("a"), Some("1"))]);
    append(&mut broker, "t", &[(Some("a"), None)]);
    engine.stall();

    (0..60).for_each(|_| advance_secs(&mut broker, 1));
    assert!(delay_secs(&broker, "compaction") > 50);
    assert_eq!(delay_secs(&broker, "erasure"), 0, "the maximum lag has not passed");
    advance_secs(&mut broker, 60);
    assert!((45..=50).contains(&delay_secs(&broker, "erasure")));

    engine.resume();
    compact(&mut broker);
    assert_eq!(all(&mut broker, "t").len(), 1);
    assert_eq!(delay_secs(&broker, "erasure"), 0);
}

#[test]
fn erasure_is_overdue_while_an_open_transaction_prevents_the_compaction() {
    let mut broker = setup();
    let compaction = Compaction { max_lag_ms: Some(1_000), ..eager() };
    declare(&mut broker, "t", "t", compacted(compaction));
    append(&mut broker, "t", &[(Some("a"), Some("1"))]);
    let engine = broker.engine.clone();
    let has_one = |log: &LogId| engine.bounds(*log).is_some_and(|bounds| bounds.end == 1);
    let log = (1..60).map(LogId).find(has_one).unwrap();
    let open = client_batch(&[(Some("b"), Some("1"))]);
    append_as_producer(&*engine, log, open, BatchKind::Transactional, 0);
    append(&mut broker, "t", &[(Some("a"), None)]);

    (0..30).for_each(|_| advance_secs(&mut broker, 1));
    assert!(delay_secs(&broker, "erasure") > 10);

    let marker = batch::marker(1, 0, TransactionOutcome::Abort, 1_000);
    append_as_producer(&*engine, log, marker, BatchKind::Abort, -1);
    compact(&mut broker);
    assert_eq!(all(&mut broker, "t"), [(2, "a".to_owned(), None)]);
    assert_eq!(delay_secs(&broker, "erasure"), 0);
}

#[test]
fn compaction_skips_records_younger_than_min_lag() {
    let mut broker = setup();
    let compaction = Compaction { min_lag_ms: Some(60_000), ..eager() };
    declare(&mut broker, "t", "t", compacted(compaction));
    append(&mut broker, "t", &[(Some("a"), Some("1"))]);
    append(&mut broker, "t", &[(Some("a"), Some("2"))]);
    append(&mut broker, "t", &[(Some("a"), Some("3"))]);
    compact(&mut broker);
    assert_eq!(all(&mut broker, "t").len(), 3);
    advance_secs(&mut broker, 60);
    compact(&mut broker);
    assert_eq!(all(&mut broker, "t").len(), 1);
}

#[test]
fn compaction_waits_for_min_dirty_ratio() {
    let mut broker = setup();
    declare(&mut broker, "t", "t", compacted(Compaction::default()));
    let keys: Vec<String> = (0..10).map(|n| format!("k{n}")).collect();
    let first: Vec<_> = keys.iter().map(|key| (Some(key.as_str()), Some("1"))).collect();
    append(&mut broker, "t", &first);
    append(&mut broker, "t", &[(Some("k0"), Some("2"))]);
    compact(&mut broker);
    append(&mut broker, "t", &[(Some("k1"), Some("2"))]);
    compact(&mut broker);
    let before = all(&mut broker, "t").len();
    assert_eq!(before, 11, "only one of eleven records is dirty");
    for n in 0..10 {
        append(&mut broker, "t", &[(Some(&format!("k{n}")), Some("3"))]);
    }
    compact(&mut broker);
    assert_eq!(all(&mut broker, "t").len(), 10);
}

#[test]
fn compacted_stream_rejects_record_without_key() {
    let mut broker = setup();
    declare(&mut broker, "t", "t", compacted(eager()));
    let valid = (Some("a"), Some("1"));
    let keyless = (None, Some("1"));
    let reply = append(&mut broker, "t", &[valid, keyless, valid, keyless]);
    let Reply::Error(error) = reply else { panic!("{reply:?}") };
    assert_eq!(error, RequestError::MissingKeys(vec![1, 3]));
}

#[test]
fn compaction_ignores_the_dirty_ratio_after_max_lag() {
    let mut broker = setup();
    declare(
        &mut broker,
        "t",
        "t",
        compacted(Compaction { max_lag_ms: Some(60_000), ..Compaction::default() }),
    );
    let keys: Vec<String> = (0..10).map(|n| format!("k{n}")).collect();
    let first: Vec<_> = keys.iter().map(|key| (Some(key.as_str()), Some("1"))).collect();
    append(&mut broker, "t", &first);
    append(&mut broker, "t", &[(Some("x"), Some("1"))]);
    compact(&mut broker);
    append(&mut broker, "t", &[(Some("k0"), Some("2"))]);
    append(&mut broker, "t", &[(Some("y"), Some("1"))]);
    compact(&mut broker);
    assert_eq!(all(&mut broker, "t").len(), 13, "only two of thirteen records are dirty");
    advance_secs(&mut broker, 60);
    compact(&mut broker);
    assert_eq!(all(&mut broker, "t").len(), 12);
}

/// Returns a broker with a Kafka topic `t` that has 100 updates of one key, in about 7,000 bytes.
fn with_updates(compaction: Compaction, spared_bytes: u64, config: TestConfig) -> TestBroker {
    let mut broker = TestBroker::with(setup().engine, config);
    let spared_ms = Some(3_600_000);
    let spared_bytes = Some(spared_bytes);
    let rules = Some(RecordRules { spared_ms, spared_bytes, ..RecordRules::default() }.into());
    declare(&mut broker, "t", "t", Retention { rules, ..compacted(compaction) });
    for _ in 0..100 {
        append(&mut broker, "t", &[(Some("a"), Some("1"))]);
    }
    compact(&mut broker);
    broker
}

#[test]
fn compaction_spares_records_until_segment_time_max_lag_or_erasure_limit() {
    for (max_lag_ms, max_spared_ms, seconds) in
        [(None, None, 3_600), (Some(60_000), None, 60), (None, Some(60_000), 60)]
    {
        let mut config = TestConfig::default();
        config.limits.max_spared_ms = max_spared_ms;
        let mut broker = with_updates(Compaction { max_lag_ms, ..eager() }, 1 << 30, config);
        advance_secs(&mut broker, seconds - 30);
        compact(&mut broker);
        assert_eq!(all(&mut broker, "t").len(), 100);
        compact(&mut broker);
        assert_eq!(all(&mut broker, "t").len(), 1);
    }
}

#[test]
fn compaction_spares_at_most_the_segment_bytes() {
    let mut broker = with_updates(eager(), 700, TestConfig::default());
    assert_eq!(all(&mut broker, "t").len(), 11, "ten spared records follow the compacted one");
}

#[test]
fn compaction_takes_the_dirtiest_log_first() {
    let mut broker = setup();
    let updates = [("a", 2), ("b", 20), ("c", 4)];
    for (stream, _) in updates {
        declare(&mut broker, stream, stream, compacted(eager()));
        append(&mut broker, stream, &[(Some("x"), Some("1")), (Some("y"), Some("1"))]);
        append(&mut broker, stream, &[(Some("k"), Some("1"))]);
    }
    compact(&mut broker);
    for (stream, count) in updates {
        (0..count).for_each(|_| drop(append(&mut broker, stream, &[(Some("k"), Some("2"))])));
    }
    let mut totals = Vec::new();
    for _ in 0..12 {
        advance_secs(&mut broker, 1);
        totals.push(broker.stats().compacted);
    }
    totals.dedup();
    assert_eq!(totals, [0, 20, 24, 26]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// For random batches with few keys and occasional compaction, the newest record of each key is
    /// present, a run leaves no older one, and no record is invented, moved or resurrected.
    #[test]
    fn compaction_always_keeps_newest_record_of_each_key(
        batches in prop::collection::vec(
            (prop::collection::vec((0..6_u8, prop::option::of(0..100_u8)), 1..5), any::<bool>()),
            1..20,
        ),
    ) {
        let mut broker = setup();
        let compaction = Compaction { delete_retention_ms: Some(5_000), ..eager() };
        declare(&mut broker, "t", "t", compacted(compaction));
        let mut sent: Vec<(String, Option<String>)> = Vec::new();
        let mut before: Option<Vec<(u64, String, Option<String>)>> = None;
        for (records, cleans) in batches {
            let records: Vec<(String, Option<String>)> = records
                .into_iter()
                .map(|(key, value)| (format!("k{key}"), value.map(|value| value.to_string())))
                .collect();
            let borrowed: Vec<_> =
                records.iter().map(|(k, v)| (Some(k.as_str()), v.as_deref())).collect();
            append(&mut broker, "t", &borrowed);
            sent.extend(records);
            if cleans {
                compact(&mut broker);
            }
            let seen = all(&mut broker, "t");
            let mut newest: BTreeMap<String, (u64, Option<String>)> = BTreeMap::new();
            for (offset, (key, value)) in (0_u64..).zip(&sent) {
                newest.insert(key.clone(), (offset, value.clone()));
            }
            for (key, (offset, value)) in newest {
                let there = seen.contains(&(offset, key.clone(), value.clone()));
                prop_assert!(there || value.is_none(), "{key} at offset {offset} is missing");
            }
            for (offset, key, value) in &seen {
                let original = &sent[usize::try_from(*offset).unwrap()];
                prop_assert_eq!(&(key.clone(), value.clone()), original);
                if let Some(before) = &before {
                    let end = before.last().map_or(0, |(offset, ..)| offset + 1);
                    prop_assert!(*offset >= end || before.iter().any(|(o, ..)| o == offset));
                }
            }
            if cleans {
                let keys: BTreeSet<_> = seen.iter().map(|(_, key, _)| key).collect();
                prop_assert_eq!(keys.len(), seen.len(), "a superseded record remains");
            }
            let last_offset = seen.last().map(|(offset, ..)| *offset);
            prop_assert_eq!(last_offset, Some(sent.len() as u64 - 1), "the log ends in a gap");
            before = Some(seen);
        }
    }
}
