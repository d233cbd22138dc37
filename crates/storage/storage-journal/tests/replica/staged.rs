//! Bucket streams, whose replicas get only placeholders (ADR 176).

use std::sync::Arc;
use std::time::Duration;

use storage::replica::{Completeness, EntryPayload, Replica};
use storage::{
    AppendRules, Engine, Op, ReadLimits, RetentionPolicy, SubmitError, WriteBatch, WriteMode, batch,
};
use storage_journal::format::tier_rows::{ObjectRow, ObjectSource};
use storage_journal::objects::SimStore;
use storage_journal::sim::SimFs;
use storage_journal::tier::{ObjectTier, StagingOptions, TierOptions};
use storage_journal::{Options, Uploader};

use crate::node::{LOG, Node, create, export, fetch, install, options, record, submit, write};

const RECORD_BYTES: usize = 20_000;
const HOUR: Duration = Duration::from_secs(3_600);

/// Returns a tier that uploads an object as soon as it has [`RECORD_BYTES`].
fn tier(seed: u64, store: &SimStore) -> &'static ObjectTier {
    let staging = StagingOptions {
        delay: HOUR,
        object_bytes: RECORD_BYTES,
        timeout: HOUR,
        quiet_bytes_per_second: 0,
        ..StagingOptions::default()
    };
    let tier = TierOptions {
        delete_delay: Duration::ZERO,
        retry_interval: Duration::ZERO,
        new_namespace: seed.into(),
        staging,
        ..TierOptions::default()
    };
    Box::leak(Box::new(ObjectTier::new(Arc::new(store.clone()), tier)))
}

fn open(seed: u64, store: &SimStore) -> Node {
    Node::open(SimFs::new(seed), Options { tier: Some(tier(seed, store)), ..options() })
}

fn uploader(node: &Node, engine: &Arc<dyn Engine>) -> Uploader {
    node.replica.reader().uploader(engine.clone()).expect("has a tier")
}

/// Returns a leader and its engine, with a bucket stream of staged records.
fn staged(store: &SimStore, records: usize) -> (Node, Arc<dyn Engine>) {
    let leader = open(1, store);
    let engine = leader.lead();
    let policy =
        RetentionPolicy { bucket_stream: Some(1), dedup_window_ms: 60_000, ..Default::default() };
    for write in [create(WriteMode::Durable), write(Op::SetRetention { log: LOG, policy })] {
        leader.commit(engine.as_ref(), write).expect("creates");
    }

    let mut uploader = uploader(&leader, &engine);
    leader.while_committing(|| uploader.step()).expect("reserves ids");
    for _ in 0..records {
        leader.commit(engine.as_ref(), record(RECORD_BYTES)).expect("appends");
    }
    (leader, engine)
}

fn staged_objects(engine: &dyn Engine) -> usize {
    let rows = ObjectRow::all(engine).expect("the rows are valid");
    rows.iter().filter(|row| row.source == ObjectSource::Staging).count()
}

#[test]
fn follower_reads_placeholders_and_replaces_their_objects_as_the_next_leader() {
    let store = SimStore::default();
    let (leader, _) = staged(&store, 30);
    let entries = leader.entries();
    let sizes = entries.iter().map(|entry| {
        if let EntryPayload::Group(group) = &entry.payload { group.content.len() } else { 0 }
    });
    assert!(sizes.sum::<usize>() < 30 * RECORD_BYTES * 3 / 100);

    let follower = open(2, &store);
    follower.follow(&entries);
    follower.maintain();
    assert_eq!(follower.digest(), leader.digest());

    let engine = follower.lead();
    assert_eq!(staged_objects(engine.as_ref()), 30);
    let mut uploader = uploader(&follower, &engine);
    for _ in 0..5 {
        follower.while_committing(|| uploader.step()).expect("uploads");
    }
    assert_eq!(staged_objects(engine.as_ref()), 0);
    let packs = follower.replica.reader().referenced_objects().expect("the rows are valid");
    let stored = store.objects().into_keys().filter(|name| name.ends_with(".pack"));
    assert_eq!(Vec::from_iter(stored), Vec::from_iter(packs.into_iter().map(|pack| pack.name)));

    let third = open(3, &store);
    third.follow(&follower.entries());
    assert_eq!(third.digest(), follower.digest());
    assert_eq!(third.replica.reader().bounds(LOG).map(|bounds| bounds.records), Some(30));
}

#[test]
fn returning_leader_accepts_that_another_has_released_its_uncommitted_object() {
    let store = SimStore::default();
    let (first, engine) = staged(&store, 0);
    let tier = tier(2, &store);
    let second = Node::open(SimFs::new(2), Options { tier: Some(tier), ..options() });
    second.follow(&first.entries());
    first.replica.resign();
    assert_eq!(first.commit(engine.as_ref(), record(RECORD_BYTES)), Err(SubmitError::NotLeader));
    let has_payload = || store.objects().keys().any(|name| name.ends_with(".pack"));

    // The hold keeps the row of the orphan.
    let hold = tier.hold_deletions();
    let mut of_second = uploader(&second, &second.lead());
    second.while_committing(|| of_second.step()).expect("releases the orphan");
    assert!(has_payload());
    drop(hold);

    first.follow(&second.entries()[first.next_index() as usize..]);
    let mut of_first = uploader(&first, &first.lead());
    for _ in 0..3 {
        first.while_committing(|| of_first.step()).expect("deletes the orphan");
    }
    assert!(!has_payload());
}

#[test]
fn end_of_the_leadership_is_no_fault_of_the_tier() {
    let tier = tier(1, &SimStore::default());
    let leader = Node::open(SimFs::new(1), Options { tier: Some(tier), ..options() });
    let engine = leader.lead();
    let policy = RetentionPolicy { bucket_stream: Some(1), ..Default::default() };
    for write in [create(WriteMode::Durable), write(Op::SetRetention { log: LOG, policy })] {
        leader.commit(engine.as_ref(), write).expect("creates");
    }
    let mut uploader = uploader(&leader, &engine);

    leader.replica.resign();
    let error = uploader.step().expect_err("it cannot begin an epoch");
    assert!(error.contains("no longer the leader"), "{error}");
    assert_eq!(tier.fault(), None);
}

#[test]
fn new_replica_copies_only_placeholders() {
    let store = SimStore::default();
    let (leader, _) = staged(&store, 60);
    leader.maintain();

    let follower = open(2, &store);
    install(&follower.replica, &export(&leader.replica)).expect("installs");
    follower.maintain();
    let copied = fetch(&follower.replica, &leader.replica);
    assert!((1..60 * RECORD_BYTES / 50).contains(&copied), "{copied} bytes");
    assert_eq!(follower.replica.completeness(), Completeness::Complete);
    assert_eq!(follower.digest(), leader.digest());
}

/// Returns the write of a record with a value of this size.
fn record_with(bytes: usize, dedup_id: Option<u128>, expected_end: Option<u64>) -> WriteBatch {
    let mut write = record(bytes);
    let [Op::Append(append)] = &mut write.ops[..] else { panic!("one append") };
    append.dedup_id = dedup_id;
    append.rules = Some(AppendRules { expected_end, compress: true, ..Default::default() }.into());
    write
}

#[test]
fn joined_records_share_placeholders_around_a_duplicate_and_a_rejected_one() {
    let store = SimStore::default();
    let (leader, engine) = staged(&store, 0);
    let outcomes: Vec<_> = (0..12)
        .map(|number| match number {
            3 | 5 => record_with(100 + number, Some(7), None),
            8 => record_with(100 + number, None, Some(0)),
            11 => record(RECORD_BYTES),
            _ => record_with(100 + number, None, None),
        })
        .map(|write| submit(engine.as_ref(), write))
        .collect();
    while let Some(entry) = leader.proposal() {
        leader.follow(&[entry]);
    }

    let results: Vec<_> = outcomes.iter().map(|it| it.try_recv().expect("completes")).collect();
    assert!(results[5].as_ref().is_ok_and(|committed| committed.appended[0].duplicate));
    assert!(matches!(results[8], Err(SubmitError::Condition(_))));
    assert_eq!(staged_objects(engine.as_ref()), 1);

    let follower = open(2, &store);
    follower.follow(&leader.entries());
    let limits = ReadLimits { max_bytes: 1 << 20, include_pinned: false };
    let batches = follower.replica.reader().read(LOG, 0, limits).expect("reads");
    let records = batches.iter().flat_map(|stored| batch::records(&stored.bytes).expect("valid"));
    let found = records.map(|record| (record.offset, record.value.unwrap_or_default().len()));
    let expected = (0..).zip([100, 101, 102, 103, 104, 106, 107, 109, 110, RECORD_BYTES]);
    assert_eq!(Vec::from_iter(found), Vec::from_iter(expected));
    assert!(batches.len() <= 5, "{} batches", batches.len());
}

#[test]
fn waiting_write_of_a_deposed_leader_fails() {
    let store = SimStore::default();
    let (leader, engine) = staged(&store, 0);
    let outcome = submit(engine.as_ref(), record(2_000));
    assert!(outcome.try_recv().is_err());

    leader.replica.resign();
    engine.close();
    assert_eq!(outcome.try_recv(), Ok(Err(SubmitError::NotLeader)));
}
