//! The object tier on a simulated disk and a simulated object store.

#![allow(clippy::unwrap_used, reason = "a failed step fails the test")]

mod staged;
mod staged_model;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use model::filter::Filter;
use model::subject::Subject;
use storage::{
    Append, Body, Engine, LogId, NonBlocking, Op, ReadError, ReadLimits, StoredRecord, SubmitError,
    WriteBatch, WriteMode, batch, suite,
};
use storage_journal::format::tier_rows::{ObjectRow, TierEpoch};
use storage_journal::objects::SimStore;
use storage_journal::random::Random;
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::tier::{ObjectTier, TierOptions};
use storage_journal::vfs::Vfs;
use storage_journal::wal::Clocks;
use storage_journal::{
    ImageStore, JournalEngine, Options, RecoveryImage, Uploader, hold_origin, inherit_objects,
    restore_image,
};

const LOGS: [LogId; 3] = [LogId(1), LogId(2), LogId(3)];
const LOG: LogId = LOGS[0];
const SUBJECTS: [&str; 3] = ["a", "b", "c"];
const LIMITS: ReadLimits = ReadLimits { max_bytes: 10_000, include_pinned: false };
const SEEDS: u64 = 24;

/// A journal with an uploader. Objects are smaller than extents, so that their bounds differ.
struct Node {
    journal: Arc<JournalEngine>,
    uploader: Uploader,
}

impl Node {
    fn open(disk: &SimFs, store: &SimStore, seed: u64) -> Self {
        Self::with_local_age(disk, store, seed, Some(0))
    }

    fn with_local_age(disk: &SimFs, store: &SimStore, seed: u64, age_ms: Option<u64>) -> Self {
        Self::with_object_bytes(disk, store, seed, age_ms, 10_000)
    }

    fn with_object_bytes(
        disk: &SimFs,
        store: &SimStore,
        seed: u64,
        age_ms: Option<u64>,
        object_bytes: u64,
    ) -> Self {
        Self::with_options(disk, Self::options(store, seed, age_ms, object_bytes))
    }

    fn options(store: &SimStore, seed: u64, age_ms: Option<u64>, object_bytes: u64) -> Options {
        let tier = TierOptions {
            local_max_age_ms: age_ms,
            object_bytes,
            upload_concurrency: 2,
            cache_bytes: 1 << 20,
            delete_delay: Duration::ZERO,
            retry_interval: Duration::ZERO,
            new_namespace: seed.into(),
            ..TierOptions::default()
        };
        Options {
            seed: seed.into(),
            segment_bytes: 64 << 10,
            flush_threshold_segments: 2,
            dedicated_file_min_bytes: 30_000,
            flush_bytes_per_second: 0,
            tier: Some(Box::leak(Box::new(ObjectTier::new(Arc::new(store.clone()), tier)))),
            ..Options::default()
        }
    }

    fn with_options(disk: &SimFs, options: Options) -> Self {
        let journal =
            Arc::new(JournalEngine::open_inline(Arc::new(disk.clone()), options).unwrap());
        Self { uploader: journal.uploader(journal.clone()).unwrap(), journal }
    }

    fn create(disk: &SimFs, store: &SimStore) -> Self {
        let node = Self::open(disk, store, 1);
        let create = |log| Op::CreateLog { log, mode: WriteMode::Durable, first: 0 };
        node.commit(LOGS.map(create).into()).unwrap();
        node
    }

    fn commit(&self, ops: Vec<Op>) -> Result<(), SubmitError> {
        suite::commit(&*self.journal, WriteBatch { ops, mode: WriteMode::Durable }).map(drop)
    }

    fn append(&self, log: LogId, count: u64) -> Result<(), SubmitError> {
        let end = self.journal.bounds(log).unwrap().end;
        self.commit((end..end + count).map(|offset| record(log, offset)).collect())
    }

    /// Runs maintenance and the uploader until neither has work.
    fn settle(&mut self) {
        let mut idle = 0;
        while idle < 3 {
            let has_worked = self.journal.maintain() | self.uploader.step().unwrap();
            idle = if has_worked { 0 } else { idle + 1 };
        }
    }

    fn fill(mut self) -> Self {
        (0..100).for_each(|_| self.append(LOG, 10).unwrap());
        self.settle();
        self
    }

    /// Reads the visible offsets, and checks that each has its own value.
    fn offsets(&self, log: LogId) -> Result<Vec<u64>, ReadError> {
        let first = self.journal.bounds(log).unwrap().first;
        let mut from = first;
        let mut offsets = Vec::new();
        loop {
            let batches = self.journal.read(log, from, LIMITS)?;
            let Some(last) = batches.last() else { return Ok(offsets) };
            from = last.last + 1;
            for stored in &batches {
                for found in batch::records(&stored.bytes).unwrap() {
                    assert!(found.value.as_deref() == Some(&value(log, found.offset)[..]));
                    offsets.extend((found.offset >= first).then_some(found.offset));
                }
            }
        }
    }

    /// Asserts that the store has exactly the objects that the rows list.
    fn assert_no_orphans(&self, store: &SimStore) {
        let epoch = TierEpoch::of(&*self.journal).unwrap();
        let rows = ObjectRow::all(&*self.journal).unwrap();
        let listed = rows.iter().map(|row| epoch.unwrap().object(row.id, 0).name);
        assert_eq!(packs(store).into_keys().collect::<Vec<_>>(), listed.collect::<Vec<_>>());
    }
}

/// Returns a value that is compressible only in the second log.
fn value(log: LogId, offset: u64) -> Vec<u8> {
    let repeats = if log == LOGS[1] { 2 } else { 1 };
    Random::new((log.0 << 32 | offset).into()).bytes(800 / repeats).repeat(repeats)
}

fn tail(log: LogId, offset: u64) -> Bytes {
    let mut tail = BytesMut::new();
    batch::put_varint(&mut tail, -1);
    batch::put_varint(&mut tail, 800);
    tail.extend_from_slice(&value(log, offset));
    batch::put_varint(&mut tail, 0);
    tail.freeze()
}

fn subject(offset: u64) -> Subject {
    Subject::from_canonical(SUBJECTS[(offset / 7 % 3) as usize].into()).unwrap()
}

fn record(log: LogId, offset: u64) -> Op {
    let subject = subject(offset);
    let timestamp_ms = offset.cast_signed();
    let body = Body::Record(StoredRecord { subject, timestamp_ms, tail: tail(log, offset) });
    Op::Append(Append { log, body, targets: Vec::new(), dedup_id: None, rules: None })
}

/// Returns the objects that have records.
fn packs(store: &SimStore) -> BTreeMap<String, Bytes> {
    store.objects().into_iter().filter(|(name, _)| name.ends_with(".pack")).collect()
}

fn stored_bytes(store: &SimStore) -> usize {
    packs(store).values().map(Bytes::len).sum()
}

/// Compares all queries with the expected offsets of a log.
fn check_queries(node: &Node, log: LogId, expected: &[u64], random: &mut Random) {
    assert_eq!(node.offsets(log).unwrap(), expected);
    let journal = &node.journal;
    let bounds = node.journal.bounds(log).unwrap();
    assert_eq!(bounds.records, expected.len() as u64);
    for _ in 0..5 {
        let from = random.below(bounds.end + 1);
        let range = from..from + random.below(200);
        let wanted = subject(random.below(21));
        let filter = Filter::literal(&wanted);
        let matching = || expected.iter().copied().filter(|offset| subject(*offset) == wanted);
        let within: Vec<_> = matching().filter(|offset| range.contains(offset)).collect();
        assert_eq!(journal.count(log, &filter, range.clone()), Ok(within.len() as u64));
        let first_twenty = within.into_iter().take(20).collect();
        assert_eq!(journal.offsets(log, &filter, range, 20), Ok(first_twenty));
        assert_eq!(journal.next(log, &filter, from), Ok(matching().find(|at| *at >= from)));
        assert_eq!(journal.last(log, &filter), Ok(matching().next_back()));
        let later = expected.iter().find(|at| **at >= from).map(|at| (*at, at.cast_signed()));
        assert_eq!(journal.seek(log, from.cast_signed()), Ok(later));
    }
}

/// Applies one random write to the node and to the model. Returns the model before the write if
/// its outcome is unknown.
fn write(
    node: &Node,
    model: &mut BTreeMap<LogId, Vec<u64>>,
    random: &mut Random,
) -> Option<BTreeMap<LogId, Vec<u64>>> {
    let before = model.clone();
    let log = LOGS[random.below(5) as usize % 3];
    let end = node.journal.bounds(log).unwrap().end;
    let offsets = model.entry(log).or_default();
    let result = match random.below(20) {
        0 => {
            let first = random.below(end / 2 + 1);
            offsets.retain(|offset| *offset >= first);
            node.commit(vec![Op::Trim { log, first }])
        }
        1 | 2 => {
            let start = random.below(end + 1);
            let range = start..end.min(start + random.below(60));
            offsets.retain(|offset| !range.contains(offset));
            node.commit(vec![Op::Delete { log, ranges: [range].into() }])
        }
        _ => {
            let count = 1 + random.below(12);
            offsets.extend(end..end + count);
            node.append(log, count)
        }
    };
    result.is_err().then_some(before)
}

#[test]
fn tier_keeps_every_record_through_crashes_and_outages() {
    let mut uploaded = 0;
    for seed in 0..SEEDS {
        let mut disk = SimFs::new(seed);
        let store = SimStore::default();
        let mut node = Node::create(&disk, &store);
        let mut random = Random::new(seed.into());
        let mut model: BTreeMap<_, _> = LOGS.map(|log| (log, Vec::new())).into();
        for round in 0..5 {
            disk.die_after(50 + random.below(900));
            let mut alternative = None;
            while alternative.is_none() && !disk.is_dead() {
                match random.below(20) {
                    0 => store.fail_after(random.below(4), random.chance(50)),
                    1 | 2 => store.recover(),
                    3..=7 => drop(node.journal.maintain()),
                    8..=11 => drop(node.uploader.step()),
                    _ => alternative = write(&node, &mut model, &mut random),
                }
            }
            drop(node);
            store.recover();
            disk = disk.crash(if random.chance(50) { CrashModel::Power } else { CrashModel::Kill });
            // With larger objects, the extents count as small and are merged.
            let object_bytes = [10_000, 10_000, 100_000, 1_000_000][seed as usize % 4];
            node = Node::with_object_bytes(&disk, &store, 2 + round, Some(0), object_bytes);
            let found: BTreeMap<_, _> = LOGS.map(|log| (log, node.offsets(log).unwrap())).into();
            assert!(found == model || Some(&found) == alternative.as_ref(), "seed {seed}");
            model = found;
        }
        node.settle();
        model.iter().for_each(|(log, offsets)| check_queries(&node, *log, offsets, &mut random));
        node.assert_no_orphans(&store);
        assert_eq!(node.journal.damage(), [], "seed {seed}");
        uploaded += packs(&store).len() as u64;
        node.commit(LOGS.map(Op::DropLog).into()).unwrap();
        node.settle();
        assert_eq!(stored_bytes(&store), 0, "seed {seed}");
    }
    assert!(uploaded > 10 * SEEDS, "the histories have only {uploaded} objects");
}

#[test]
fn evicted_records_are_not_resident_and_never_skipped() {
    let disk = SimFs::new(1);
    let store = SimStore::default();
    let node = Node::create(&disk, &store).fill();
    let stored = node.journal.stored_bytes()[&0];
    assert!(stored.object > 600_000 && stored.local < 200_000, "{stored:?}");
    let scope = NonBlocking::enter();
    assert_eq!(node.offsets(LOG), Err(ReadError::NotResident));
    drop(scope);
    let (name, content) = packs(&store).pop_first().unwrap();
    store.set(&name, None);
    assert!(matches!(node.offsets(LOG), Err(ReadError::Unreadable(text)) if text.contains(&name)));
    store.set(&name, Some(content));
    store.fail_after(0, false);
    assert!(matches!(node.offsets(LOG), Err(ReadError::Unreadable(_))));
    store.recover();
    assert!(node.offsets(LOG).unwrap().into_iter().eq(0..1_000));
    assert_eq!(node.journal.damage(), []);
}

#[test]
fn deleted_records_leave_the_objects_and_the_size_of_their_log() {
    let disk = SimFs::new(1);
    let store = SimStore::default();
    let mut node = Node::create(&disk, &store).fill();
    let before = (stored_bytes(&store), node.journal.bounds(LOG).unwrap().bytes);
    let ranges = (0..100).map(|batch| batch * 10 + 1..batch * 10 + 10).collect();
    node.commit(vec![Op::Delete { log: LOG, ranges }]).unwrap();
    node.settle();
    assert!(stored_bytes(&store) < before.0 / 4);
    assert!(node.journal.bounds(LOG).unwrap().bytes < before.1 / 2);
    assert!(node.offsets(LOG).unwrap().into_iter().eq((0..1_000).step_by(10)));
    node.assert_no_orphans(&store);
}

#[test]
fn small_extents_are_merged_around_a_lost_object() {
    let disk = SimFs::new(1);
    let store = SimStore::default();
    drop(Node::create(&disk, &store).fill());
    let count = store.objects().len();
    let bytes = stored_bytes(&store);
    let (name, content) = store.objects().into_iter().nth(20).unwrap();
    store.set(&name, None);
    let mut node =
        Node::with_object_bytes(&disk.crash(CrashModel::Kill), &store, 2, Some(0), 16 << 20);
    node.settle();
    assert!(store.objects().len() < count / 8 && stored_bytes(&store) < bytes * 3 / 2);
    assert!(matches!(node.offsets(LOG), Err(ReadError::Unreadable(_))));
    store.set(&name, Some(content));
    check_queries(&node, LOG, &Vec::from_iter(0..1_000), &mut Random::new(1));
    node.assert_no_orphans(&store);
}

#[test]
fn merge_copies_from_the_disk_while_it_has_the_records() {
    let disk = SimFs::new(1);
    let store = SimStore::default();
    drop(Node::create(&disk, &store));
    let disk = disk.crash(CrashModel::Kill);
    drop(Node::with_local_age(&disk, &store, 2, None).fill());
    for (name, content) in store.objects().iter().filter(|(name, _)| name.ends_with(".pack")) {
        store.set(name, Some(vec![0; content.len()].into()));
    }
    let disk = disk.crash(CrashModel::Kill);
    Node::with_object_bytes(&disk, &store, 3, None, 16 << 20).settle();
    let mut node = Node::open(&disk.crash(CrashModel::Kill), &store, 4);
    node.settle();
    assert!(node.journal.stored_bytes()[&0].local < 200_000);
    assert!(node.offsets(LOG).unwrap().into_iter().eq(0..1_000));
}

#[test]
fn full_disk_is_emptied_after_an_outage() {
    let disk = SimFs::new(1);
    let store = SimStore::default();
    disk.set_capacity(Some(6 << 20));
    let mut node = Node::create(&disk, &store);
    store.fail_after(0, false);
    while node.append(LOG, 10).is_ok() {
        while node.journal.maintain() {}
        drop(node.uploader.step());
    }
    let end = node.journal.bounds(LOG).unwrap().end;
    assert!(end > 3_000 && packs(&store).is_empty(), "{end} records");
    store.recover();
    node.settle();
    node.journal.idle();
    node.append(LOG, 10).unwrap();
    assert!(node.offsets(LOG).unwrap().into_iter().eq(0..end + 10));
}

#[test]
fn disk_that_fills_with_unflushed_segments_is_emptied() {
    let disk = SimFs::new(1);
    let store = SimStore::default();
    // The reserve of this disk is smaller than two segments.
    disk.set_capacity(Some(7 << 20));
    let options = Node::options(&store, 1, Some(0), 100_000);
    let mut node = Node::with_options(&disk, Options { segment_bytes: 320 << 10, ..options });
    node.commit(vec![Op::CreateLog { log: LOG, mode: WriteMode::Durable, first: 0 }]).unwrap();
    (0..130).for_each(|_| node.append(LOG, 10).unwrap());
    // Maintenance gets one step, in which it is not idle.
    assert!(node.journal.maintain());
    assert!(disk.contents("maintenance.reserve").is_some());
    node.settle();
    while node.append(LOG, 10).is_ok() {}
    let end = node.journal.bounds(LOG).unwrap().end;
    node.settle();
    node.journal.idle();
    node.append(LOG, 10).unwrap();
    assert!(node.offsets(LOG).unwrap().into_iter().eq(0..end + 10));
}

#[test]
fn copy_of_a_directory_and_its_original_keep_their_own_records() {
    for (is_outdated, copy_deletes) in [(true, true), (true, false), (false, true), (false, false)]
    {
        let disk = SimFs::new(1);
        let store = SimStore::default();
        let original = Node::create(&disk, &store).fill();
        let snapshot = disk.fork(2).crash(CrashModel::Kill);
        let original = if is_outdated { original.fill() } else { original };
        let mut nodes = [original, Node::open(&snapshot, &store, 3)];
        nodes[1].uploader.step().unwrap();
        // A current copy takes the objects over, which the original notices.
        assert_eq!(nodes[0].uploader.step().is_ok(), is_outdated);
        nodes.iter_mut().for_each(Node::settle);
        nodes.rotate_left(copy_deletes.into());
        let [mut deleting, other] = nodes.map(Node::fill);
        deleting.commit(vec![Op::DropLog(LOG)]).unwrap();
        deleting.settle();
        let end = other.journal.bounds(LOG).unwrap().end;
        assert!(other.offsets(LOG).unwrap().into_iter().eq(0..end));
        other.assert_no_orphans(&store);
    }
}

#[test]
fn original_deletes_nothing_while_a_copy_needs_its_objects() {
    let disk = SimFs::new(1);
    let store = SimStore::default();
    let original = Node::create(&disk, &store).fill();
    let snapshot = disk.fork(2).crash(CrashModel::Kill);
    let mut original = original.fill();
    let mut copy = Node::open(&snapshot, &store, 3);
    store.fail_after(10, false);
    copy.uploader.step().unwrap_err();
    store.recover();
    original.commit(vec![Op::DropLog(LOG)]).unwrap();
    original.settle();
    copy.settle();
    original.settle();
    assert!(copy.offsets(LOG).unwrap().into_iter().eq(0..1_000));
    copy.assert_no_orphans(&store);
}

type EncodedImage = (Vec<Bytes>, Clocks);

/// Keeps the parts and the clocks of the last recovery image.
#[derive(Clone, Debug, Default)]
struct LastImage(Arc<Mutex<Option<EncodedImage>>>);

impl ImageStore for LastImage {
    fn replace(&mut self, _: TierEpoch, image: &RecoveryImage) -> Result<(), String> {
        let mut parts = Vec::new();
        let take = |part| {
            parts.push(part);
            Ok(())
        };
        image.encode::<std::io::Error>(|_, _, value| Some(value), take).unwrap();
        *self.0.lock().unwrap() = Some((parts, image.clocks));
        Ok(())
    }

    fn find_damage(&mut self) -> Option<String> {
        None
    }
}

#[test]
fn every_image_has_a_value_of_each_key_that_keeps_changing() {
    let store = SimStore::default();
    let last = LastImage::default();
    let mut node = Node::create(&SimFs::new(1), &store);
    let policy = storage::RetentionPolicy { max_per_subject: Some(1), ..Default::default() };
    node.commit(vec![Op::SetRetention { log: LOG, policy }]).unwrap();
    node.append(LOG, 30).unwrap();
    node.uploader.upload_image(Box::new(last.clone()), Duration::ZERO);
    let mut random = Random::new(1);
    let mut images = 0;
    for seed in 0..120 {
        // The other log causes flushes and uploads.
        node.append(LOGS[1], 30).unwrap();
        node.append(LOG, 1).unwrap();
        while node.journal.maintain() {}
        (0..random.below(4)).for_each(|_| node.append(LOG, 1).unwrap());
        node.uploader.step().unwrap();
        let Some((parts, clocks)) = last.0.lock().unwrap().take() else { continue };
        let disk = SimFs::new(seed);
        restore_image(&(Arc::new(disk.clone()) as _), &Options::default(), parts, clocks).unwrap();
        assert_eq!(Node::open(&disk, &store, 3).offsets(LOG).unwrap().len(), SUBJECTS.len());
        images += 1;
    }
    assert!(images >= 50 && !packs(&store).is_empty(), "{images}");
}

/// Runs the node until it has uploaded a recovery image, and recovers that.
fn recover_first_image(mut node: Node, store: &SimStore) -> Node {
    let last = LastImage::default();
    node.uploader.upload_image(Box::new(last.clone()), Duration::from_secs(3_600));
    let attempt = |_| {
        while node.journal.maintain() {}
        node.uploader.step().unwrap();
        last.0.lock().unwrap().take()
    };
    let (parts, clocks) = (0..100).find_map(attempt).unwrap();
    let disk = SimFs::new(2);
    restore_image(&(Arc::new(disk.clone()) as _), &Options::default(), parts, clocks).unwrap();
    Node::open(&disk, store, 3)
}

fn put_checkpoint(engine: &dyn Engine) {
    let key = [&LOG.0.to_be_bytes()[..], b"source"].concat().into();
    let ops = vec![Op::Put { table: storage::BOOKMARKS_TABLE, key, value: "position".into() }];
    suite::commit(engine, WriteBatch { ops, mode: WriteMode::Durable }).unwrap();
}

#[test]
fn image_has_the_records_before_a_checkpoint_and_after_a_trim() {
    let store = SimStore::default();
    let node = Node::create(&SimFs::new(1), &store);
    let tenant = storage::TenantEngine::new(node.journal.clone(), 7);
    let own = tenant.shared_log(LOG);
    let trimmed = LOGS[2];
    node.commit(vec![Op::CreateLog { log: own, mode: WriteMode::Durable, first: 0 }]).unwrap();
    for log in [LOG, LOGS[1], trimmed, own].repeat(30) {
        node.append(log, 10).unwrap();
    }
    put_checkpoint(&*node.journal);
    put_checkpoint(&tenant);
    node.commit(vec![Op::Trim { log: trimmed, first: 100 }]).unwrap();
    let copy = recover_first_image(node, &store);
    for (log, first) in [(LOG, 0), (own, 0), (trimmed, 100)] {
        assert_eq!(copy.offsets(log).unwrap(), Vec::from_iter(first..300));
    }
    assert!(copy.offsets(LOGS[1]).unwrap().len() < 300);
}

#[test]
fn image_waits_for_the_upload_of_a_tail_that_does_not_fit() {
    let disk = SimFs::new(1);
    let store = SimStore::default();
    drop(Node::create(&disk, &store));
    let node = Node::with_object_bytes(&disk.crash(CrashModel::Kill), &store, 2, None, 200_000);
    put_checkpoint(&*node.journal);
    for _ in 0..440 {
        node.append(LOG, 50).unwrap();
        node.journal.maintain();
    }
    let copy = recover_first_image(node, &store);
    assert_eq!(copy.journal.damage(), []);
    assert_eq!(copy.journal.bounds(LOG).unwrap().records, 22_000);
}

#[test]
fn image_recovers_every_record_that_it_does_not_report() {
    let mut recovered = 0;
    for seed in 0..SEEDS {
        let disk = SimFs::new(seed);
        let store = SimStore::default();
        let last = LastImage::default();
        drop(Node::create(&disk, &store));
        let age_ms = (seed % 2 == 0).then_some(0);
        let mut node = Node::with_local_age(&disk.crash(CrashModel::Kill), &store, 2, age_ms);
        node.uploader.upload_image(Box::new(last.clone()), Duration::ZERO);
        let mut model = BTreeMap::new();
        let mut random = Random::new(seed.into());
        for _ in 0..150 {
            write(&node, &mut model, &mut random);
            node.journal.maintain();
        }
        // The disk is lost during the uploads.
        for _ in 0..3 + random.below(40) {
            while node.journal.maintain() {}
            node.uploader.step().unwrap();
        }
        let (parts, clocks) = last.0.lock().unwrap().take().unwrap();
        let disk = SimFs::new(seed);
        restore_image(&(Arc::new(disk.clone()) as _), &Options::default(), parts, clocks).unwrap();
        let copy = Node::open(&disk, &store, 3);
        for lost in copy.journal.damage().into_iter().map(|damage| damage.lost.unwrap()) {
            model.entry(lost.log).or_default().retain(|offset| !lost.offsets.contains(offset));
            assert_eq!(copy.journal.repair_losses(lost.log), [lost.offsets], "seed {seed}");
        }
        for (log, offsets) in &model {
            check_queries(&copy, *log, offsets, &mut random);
            recovered += offsets.len() as u64;
        }
        let copy = copy.fill();
        assert_eq!(copy.offsets(LOG).unwrap().len(), model[&LOG].len() + 1_000, "seed {seed}");
    }
    assert!(recovered > 100 * SEEDS, "only {recovered} records were recovered");
}

#[test]
fn lost_object_is_uploaded_again_before_its_records_are_evicted() {
    let disk = SimFs::new(1);
    let store = SimStore::default();
    drop(Node::create(&disk, &store));
    let disk = disk.crash(CrashModel::Kill);
    drop(Node::with_local_age(&disk, &store, 2, None).fill());
    store.set(packs(&store).keys().nth(3).unwrap(), None);
    let mut node = Node::open(&disk.crash(CrashModel::Kill), &store, 3);
    while node.journal.maintain() {}
    assert_eq!(node.offsets(LOG).unwrap().len(), 1_000);
    node.settle();
    assert!(node.journal.stored_bytes()[&0].local < 200_000);
    assert!(node.offsets(LOG).unwrap().into_iter().eq(0..1_000));
    node.assert_no_orphans(&store);
}

#[test]
fn empty_store_gets_no_upload_while_objects_are_expected() {
    let disk = SimFs::new(1);
    let store = SimStore::default();
    drop(Node::create(&disk, &store).fill());
    let unmounted = SimStore::default();
    let mut node = Node::open(&disk.crash(CrashModel::Kill), &unmounted, 2);
    (0..30).for_each(|_| node.append(LOG, 10).unwrap());
    while node.journal.maintain() {}
    assert!(node.uploader.step().unwrap_err().contains("is empty"));
    assert!(unmounted.objects().is_empty());
}

/// Returns a node that evicts nothing, and whose objects have many blocks.
fn keeping(disk: &SimFs, store: &SimStore, seed: u64) -> Node {
    Node::with_object_bytes(disk, store, seed, None, 16 << 20)
}

/// Writes 1,000 records to each log, and flushes most of them without an upload.
fn flushed_disk(store: &SimStore) -> SimFs {
    let disk = SimFs::new(1);
    let node = Node::create(&disk, store);
    for log in LOGS.repeat(100) {
        node.append(log, 10).unwrap();
        while node.journal.maintain() {}
    }
    drop(node);
    disk.crash(CrashModel::Kill)
}

/// Like [`flushed_disk`], but the store also has the records, most of them in its first object.
fn uploaded_disk(store: &SimStore) -> SimFs {
    let disk = flushed_disk(store);
    keeping(&disk, store, 2).settle();
    disk.crash(CrashModel::Kill)
}

fn position(content: &[u8], offset: u64) -> Option<usize> {
    let value = value(LOG, offset);
    content.windows(value.len()).position(|window| window == value)
}

fn damage_file(disk: &SimFs, offset: u64) {
    for name in disk.list("").unwrap() {
        if let Some(at) = disk.contents(&name).and_then(|content| position(&content, offset)) {
            disk.overwrite(&name, at, &[0; 512]);
        }
    }
}

fn assert_complete(node: &Node) {
    for log in LOGS {
        check_queries(node, log, &Vec::from_iter(0..1_000), &mut Random::new(1));
    }
}

/// Asserts that exactly the lost ranges with these offsets are named, and that a purge keeps the rest.
fn assert_purges_only(node: &mut Node, damaged: &[u64]) {
    let lost = node.journal.lost_offsets();
    assert_eq!(lost.len(), damaged.len(), "{lost:?}");
    let mut kept = Vec::from_iter(0..1_000);
    for ((log, range), offset) in lost.iter().zip(damaged) {
        assert!(*log == LOG && range.contains(offset) && range.end - range.start < 100, "{lost:?}");
        kept.retain(|offset| !range.contains(offset));
    }
    node.offsets(LOG).unwrap_err();
    let purged = LOGS.map(|log| node.journal.purge_lost(log, u64::MAX).unwrap());
    for (log, offsets) in &lost {
        let noted = node.journal.repair_losses(*log);
        assert!(storage::ranges::gaps(offsets, &noted).is_empty(), "copiers count {offsets:?}");
    }
    assert_eq!(purged, [1_000 - kept.len() as u64, 0, 0]);
    node.settle();
    check_queries(node, LOG, &kept, &mut Random::new(1));
    assert_eq!(node.offsets(LOGS[2]).unwrap().len(), 1_000);
}

#[test]
fn damaged_data_file_loses_no_uploaded_record() {
    for is_repaired in [false, true] {
        let store = SimStore::default();
        let disk = uploaded_disk(&store);
        [100, 300].into_iter().for_each(|offset| damage_file(&disk, offset));
        if is_repaired {
            storage_journal::repair(Arc::new(disk.clone()), Options::default()).unwrap().unwrap();
        }
        let mut node = keeping(&disk, &store, 3);
        assert_complete(&node);
        node.settle();
        let node = keeping(&disk.crash(CrashModel::Power), &store, 4);
        assert_complete(&node);
        let damage = node.journal.damage();
        assert!(!damage.is_empty() && damage.iter().all(|it| it.lost.is_none()), "{damage:?}");
    }
}

#[test]
fn damaged_block_loses_only_the_records_that_were_not_uploaded() {
    let store = SimStore::default();
    let disk = flushed_disk(&store);
    let mut node = Node::with_local_age(&disk, &store, 2, None);
    node.journal.maintain();
    node.uploader.step().unwrap();
    let is_uploaded = |at: &u64| packs(&store).values().any(|it| position(it, *at).is_some());
    let uploaded = (0..1_000).take_while(is_uploaded).count() as u64;
    damage_file(&disk, 0);
    node.offsets(LOG).unwrap_err();
    node.settle();
    let lost = node.journal.damage().into_iter().find_map(|it| it.lost).unwrap().offsets;
    assert!(uploaded > 0 && lost.start == uploaded, "{lost:?}");
    let kept = Vec::from_iter((0..uploaded).chain(lost.end..1_000));
    check_queries(&node, LOG, &kept, &mut Random::new(1));
}

#[test]
fn local_records_of_a_partly_evicted_lost_object_are_uploaded_again() {
    let store = SimStore::default();
    let disk = uploaded_disk(&store);
    damage_file(&disk, 300);
    storage_journal::repair(Arc::new(disk.clone()), Options::default()).unwrap();
    store.set(packs(&store).keys().next().unwrap(), None);
    let mut node = Node::with_object_bytes(&disk, &store, 3, Some(0), 16 << 20);
    node.settle();
    assert!(node.journal.stored_bytes()[&0].local < 200_000);
    assert_purges_only(&mut node, &[300]);
    node.assert_no_orphans(&store);
}

#[test]
fn copy_of_a_directory_keeps_the_intact_blocks_of_a_corrupt_object() {
    let store = SimStore::default();
    let disk = flushed_disk(&store);
    let open = |disk: &SimFs, id| {
        let mut node = Node::with_object_bytes(disk, &store, id, Some(0), 16 << 20);
        node.uploader.set_directory_id(id);
        node.settle();
        node
    };
    drop(open(&disk, 2));
    let (name, content) = packs(&store).pop_first().unwrap();
    store.corrupt(&name, position(&content, 300).unwrap() as u64);
    assert_purges_only(&mut open(&disk.crash(CrashModel::Kill), 3), &[300]);
}

#[test]
fn purge_keeps_intact_blocks_and_objects_that_are_back() {
    for is_back in [false, true] {
        let store = SimStore::default();
        let mut node = Node::with_object_bytes(&flushed_disk(&store), &store, 2, Some(0), 16 << 20);
        node.settle();
        let (name, content) = packs(&store).pop_first().unwrap();
        for offset in [300, 600] {
            store.corrupt(&name, position(&content, offset).unwrap() as u64);
        }
        node.offsets(LOG).unwrap_err();
        node.settle();
        store.fail_after(0, false);
        node.journal.purge_lost(LOG, u64::MAX).unwrap_err();
        store.recover();
        if is_back {
            store.set(&name, Some(content));
            assert_eq!(node.journal.purge_lost(LOG, u64::MAX).unwrap(), 0);
            assert_complete(&node);
            node.settle();
            assert_complete(&node);
        } else {
            assert_purges_only(&mut node, &[300, 600]);
        }
        assert!(!packs(&store).contains_key(&name));
        node.assert_no_orphans(&store);
    }
}

fn shard(disk: &SimFs, store: &SimStore, seed: u64) -> Node {
    Node::open(disk, store, seed << 32 | seed)
}

fn export(from: &Node, log: LogId, start: u64, shares_objects: bool) -> storage::LogPart {
    let bounds = from.journal.bounds(log).unwrap();
    let offsets = start.max(bounds.first)..bounds.end;
    let request =
        storage::PartRequest { offsets, max_bytes: 5_000, completes: true, shares_objects };
    from.journal.export(log, &request).unwrap()
}

/// Copies a log as a move does, and returns the number of adopted offsets.
fn copy_log(from: &Node, to: &mut Node, log: LogId) -> u64 {
    let mut end = 0;
    let mut adopted = 0;
    let mut shares_objects = true;
    loop {
        let mut part = export(from, log, end, shares_objects);
        if part.evicted.is_some() {
            if TierEpoch::of(&*to.journal).unwrap().is_none() {
                assert!(to.journal.adopt(log, &mut part).is_err());
                to.settle();
            }
            shares_objects = to.journal.adopt(log, &mut part).unwrap();
            if !shares_objects {
                continue;
            }
            adopted += part.offsets.end - part.offsets.start;
        }
        let first = part.offsets.start;
        let is_last = part.is_last();
        end = part.offsets.end;
        let create = Op::CreateLog { log, mode: WriteMode::Durable, first };
        to.commit(vec![create, Op::Import { log, part: Box::new(part) }]).unwrap();
        if is_last {
            return adopted;
        }
    }
}

fn drop_log(node: &mut Node, log: LogId) {
    node.commit(vec![Op::DropLog(log)]).unwrap();
    node.settle();
}

#[test]
fn moved_logs_answer_all_queries_and_leave_no_object() {
    for seed in 0..SEEDS / 3 {
        let store = SimStore::default();
        let mut random = Random::new(seed.into());
        let mut old = Node::create(&SimFs::new(seed), &store);
        let mut model = BTreeMap::new();
        for _ in 0..4 {
            (0..60).for_each(|_| assert!(write(&old, &mut model, &mut random).is_none()));
            old.settle();
        }
        for number in [2, 3] {
            let disk = SimFs::new(seed);
            let mut new = shard(&disk, &store, number);
            let adopted: u64 = LOGS.iter().map(|log| copy_log(&old, &mut new, *log)).sum();
            assert!(adopted > 0);
            LOGS.iter().for_each(|log| drop_log(&mut old, *log));
            assert!(old.journal.retire(true));
            LOGS.iter().for_each(|log| check_queries(&new, *log, &model[log], &mut random));
            drop(new);
            old = shard(&disk, &store, number + 10);
            (0..30).for_each(|_| assert!(write(&old, &mut model, &mut random).is_none()));
            old.settle();
            LOGS.iter().for_each(|log| check_queries(&old, *log, &model[log], &mut random));
        }
        LOGS.iter().for_each(|log| drop_log(&mut old, *log));
        assert_eq!(store.objects().into_keys().find(|name| name.contains(".pack")), None);
    }
}

#[test]
fn shared_objects_stay_until_both_shards_have_released_them() {
    for is_cancelled in [false, true] {
        let store = SimStore::default();
        let disks = [SimFs::new(1), SimFs::new(2)];
        let old = Node::create(&disks[0], &store).fill();
        let mut new = shard(&disks[1], &store, 2);
        let originals = packs(&store);
        assert!(copy_log(&old, &mut new, LOG) > 700);
        let (mut loser, mut owner) = if is_cancelled { (new, old) } else { (old, new) };
        drop_log(&mut loser, LOG);
        drop(loser);
        // A new epoch sweeps the objects that have no row.
        shard(&disks[usize::from(is_cancelled)], &store, 3).settle();
        assert!(packs(&store) == originals);
        assert_eq!(owner.offsets(LOG).unwrap(), Vec::from_iter(0..1_000));
        owner.commit(vec![Op::Trim { log: LOG, first: 1_000 }]).unwrap();
        assert!(!owner.journal.retire(true));
        owner.settle();
        assert_eq!(store.objects().into_keys().find(|name| name.contains(".pack")), None);
    }
}

#[test]
fn adoption_fails_after_the_exporter_has_deleted_the_objects() {
    let store = SimStore::default();
    let mut old = Node::create(&SimFs::new(1), &store).fill();
    let mut new = shard(&SimFs::new(2), &store, 2);
    copy_log(&old, &mut new, LOG);
    new.append(LOG, 1).unwrap();
    let mut part = export(&old, LOG, 0, true);
    assert_eq!(new.journal.adopt(LOG, &mut part), Ok(false), "no extent can follow a batch");
    drop_log(&mut new, LOG);
    drop_log(&mut old, LOG);
    assert!(new.journal.adopt(LOGS[1], &mut part).is_err());
}

#[test]
fn adopted_records_keep_their_age_under_another_clock() {
    let store = SimStore::default();
    let old = Node::create(&SimFs::new(1), &store).fill();
    let mut new = shard(&SimFs::new(2), &store, 2);
    copy_log(&old, &mut new, LOG);
    let mut part = export(&old, LOG, 0, true);
    let log = LOGS[1];
    let end = part.offsets.end;
    part.evicted.as_mut().unwrap().clock_ms += 3_600_000;
    assert_eq!(new.journal.adopt(log, &mut part), Ok(true));
    let create = Op::CreateLog { log, mode: WriteMode::Durable, first: 0 };
    // The deletion makes the uploader rewrite an object with the converted times.
    let trim = Op::Trim { log, first: 1 };
    new.commit(vec![create, Op::Import { log, part: Box::new(part) }, trim]).unwrap();
    new.settle();
    let now_ms = new.journal.clock_ms();
    assert_eq!(new.journal.appended_since(log, now_ms - 3_000_000), Ok(end));
    assert!(new.journal.appended_since(log, now_ms - 4_000_000).unwrap() <= 1);
}

/// Opens a copy of a disk in a new namespace, as a restore does. The store answers only a few requests.
fn restored(disk: &SimFs, store: &SimStore, seed: u64) -> (SimFs, Node) {
    let disk = disk.fork(seed).crash(CrashModel::Kill);
    let node = shard(&disk, store, seed);
    store.fail_after(4, false);
    inherit_objects(store, &*node.journal, u128::from(seed) << 64).unwrap();
    hold_origin(store, &*node.journal).unwrap();
    store.recover();
    (disk, node)
}

fn has_hold(store: &SimStore) -> bool {
    store.objects().keys().any(|name| name.contains("/hold-"))
}

#[test]
fn restored_engine_reads_and_uploads_before_its_objects_are_copied() {
    let disk = SimFs::new(1);
    let store = SimStore::default();
    drop(Node::create(&disk, &store).fill());
    let (_, mut copy) = restored(&disk, &store, 2);
    let originals = packs(&store).len();
    assert!(copy.offsets(LOG).unwrap().into_iter().eq(0..1_000));
    (0..30).for_each(|_| copy.append(LOG, 10).unwrap());
    while copy.journal.maintain() {}
    let newest = |node: &Node| ObjectRow::all(&*node.journal).unwrap().pop().unwrap().id;
    let before = newest(&copy);
    copy.uploader.step().unwrap();
    assert!(newest(&copy) > before, "the first step uploads new records");
    let added = packs(&store).len() - originals;
    assert!(added < originals / 2, "the step has added {added} objects to {originals}");
    assert!(export(&copy, LOG, 0, true).evicted.is_none(), "a move must not share these objects");
}

#[test]
fn copy_of_objects_continues_after_outages_and_restarts() {
    let disk = SimFs::new(1);
    let store = SimStore::default();
    drop(Node::create(&disk, &store).fill());
    let originals = packs(&store);
    let (mut disk, mut copy) = restored(&disk, &store, 2);
    for requests in 3..60 {
        store.fail_after(requests, requests % 2 == 0);
        while copy.uploader.step() == Ok(true) {}
        store.recover();
        drop(copy);
        disk = disk.crash(CrashModel::Kill);
        copy = shard(&disk, &store, requests);
    }
    assert!(!has_hold(&store));
    originals.keys().for_each(|name| store.set(name, None));
    assert!(copy.offsets(LOG).unwrap().into_iter().eq(0..1_000));
}

#[test]
fn restore_of_an_incomplete_copy_keeps_the_records_that_both_origins_delete() {
    let disk = SimFs::new(1);
    let store = SimStore::default();
    let mut original = Node::create(&disk, &store).fill();
    let (disk, mut first) = restored(&disk, &store, 2);
    first.uploader.step().unwrap();
    let (_, mut second) = restored(&disk, &store, 3);
    drop_log(&mut first, LOG);
    drop_log(&mut original, LOG);
    [&mut second, &mut first, &mut original].into_iter().for_each(Node::settle);
    assert!(!has_hold(&store));
    second.assert_no_orphans(&store);
    assert!(second.offsets(LOG).unwrap().into_iter().eq(0..1_000));
}

#[test]
fn restored_shard_copies_the_objects_that_it_had_adopted() {
    let disk = SimFs::new(2);
    let store = SimStore::default();
    let mut old = Node::create(&SimFs::new(1), &store).fill();
    let mut new = shard(&disk, &store, 2);
    assert!(copy_log(&old, &mut new, LOG) > 700);
    let originals = packs(&store);
    let (_, mut copy) = restored(&disk, &store, 3);
    drop_log(&mut old, LOG);
    drop_log(&mut new, LOG);
    copy.settle();
    new.settle();
    assert!(packs(&store).keys().all(|name| !originals.contains_key(name)));
    assert!(copy.offsets(LOG).unwrap().into_iter().eq(0..1_000));
    drop_log(&mut copy, LOG);
    assert!(packs(&store).is_empty());
}
