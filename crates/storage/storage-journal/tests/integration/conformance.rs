//! Runs the storage conformance suite against the journal, with and without threads, and tests the
//! engine as a whole.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use storage::suite::Shutdown;
use storage::{Engine, LogId, Op, SubmitError, WriteBatch, WriteMode, suite};
use storage_journal::sim::{CrashModel, Fault, SimFs};
use storage_journal::vfs::{RealFs, Vfs};
use storage_journal::{JournalEngine, OpenError, Options};

static SEED: AtomicU64 = AtomicU64::new(1);

fn options() -> Options {
    let seed = SEED.fetch_add(1, Ordering::Relaxed).into();
    Options {
        seed,
        segment_bytes: 128 << 10,
        ack_write_interval: Duration::ZERO,
        ..Options::default()
    }
}

fn threaded(vfs: Arc<dyn Vfs>) -> Arc<dyn Engine> {
    Arc::new(JournalEngine::open(vfs, options()).expect("opens"))
}

/// A temporary directory that is removed on drop.
struct TempDir(std::path::PathBuf);

impl TempDir {
    fn new() -> Self {
        let name = format!("journal-{}-{}", std::process::id(), options().seed);
        Self(std::env::temp_dir().join(name))
    }

    fn vfs(&self) -> Arc<dyn Vfs> {
        Arc::new(RealFs::open(&self.0).expect("creates the directory"))
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

#[test]
fn journal_passes_conformance_suite() {
    suite::run(|| threaded(Arc::new(SimFs::new(1))));
}

#[test]
fn inline_journal_passes_conformance_suite() {
    suite::run(|| {
        let vfs = Arc::new(SimFs::new(1));
        Arc::new(JournalEngine::open_inline(vfs, options()).expect("opens"))
    });
}

#[test]
fn state_survives_clean_restart() {
    let disks: Vec<_> = (0..=12).map(SimFs::new).collect();
    suite::restart(|n| threaded(Arc::new(disks[n as usize].clone())));
}

#[test]
fn state_survives_clean_restart_on_real_disk() {
    let dirs: Vec<_> = (0..=12).map(|_| TempDir::new()).collect();
    suite::restart(|n| threaded(dirs[n as usize].vfs()));
}

#[test]
fn open_fails_when_data_dir_is_locked() {
    let dir = TempDir::new();
    let first = threaded(dir.vfs());
    let second = JournalEngine::open(dir.vfs(), options());
    let error = second.expect_err("in use");
    assert!(matches!(error, OpenError::InUse), "{error:?}");
    assert_eq!(error.to_string(), "the data directory is in use by another server");
    drop(first);
    threaded(dir.vfs());
}

#[test]
fn open_fails_when_data_dir_cannot_be_created() {
    let dir = TempDir::new();
    std::fs::write(&dir.0, b"a file").expect("a temporary file");
    let error = RealFs::open(dir.0.join("data")).expect_err("not a directory");
    assert_eq!(error.kind(), std::io::ErrorKind::NotADirectory);
    std::fs::remove_file(&dir.0).expect("exists");
}

#[test]
fn first_startup_is_fast_and_needs_few_operations() {
    let sim = SimFs::new(1);
    let before = sim.operations();
    let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options()).expect("opens");
    // Create, write header, write groups, fsync, rename, sync the directory.
    assert!(sim.operations() - before <= 6, "{} operations", sim.operations() - before);
    drop(journal);
    let start = |_| {
        let dir = TempDir::new();
        let vfs = dir.vfs();
        let started = Instant::now();
        let engine = threaded(vfs);
        assert_eq!(engine.bounds(LogId(1)), None);
        started.elapsed()
    };
    // Take the best of several runs, because other processes may be using the disk.
    let quickest = (0..5).map(start).min().expect("some");
    assert!(quickest < Duration::from_millis(100), "{quickest:?}");
}

fn put(value: usize) -> WriteBatch {
    let value = Bytes::from(vec![7; value]);
    WriteBatch {
        ops: vec![Op::Put { table: "one", key: Bytes::from_static(b"k"), value }],
        mode: WriteMode::Durable,
    }
}

#[test]
fn write_is_rejected_as_busy_when_queue_is_full() {
    let sim = Arc::new(SimFs::new(1));
    let options = Options { max_pending_bytes: 1 << 20, ..options() };
    let journal = JournalEngine::open(sim, options).expect("opens");
    let (sender, receiver) = std::sync::mpsc::channel();
    let count = 2_000;
    for _ in 0..count {
        let sender = sender.clone();
        let message = Box::new(move |result| drop(sender.send(result)));
        journal.submit(put(600 << 10), message);
        assert!(journal.stats().pending_bytes <= 2 << 20);
    }
    journal.close();
    let results: Vec<_> = receiver.try_iter().collect();
    assert_eq!(results.len(), count, "each write completes once");
    assert!(results.iter().any(Result::is_ok));
    let busy = Err(SubmitError::Busy);
    assert!(results.contains(&busy));
    assert!(results.iter().all(|result| result.is_ok() || *result == busy));
}

#[test]
fn async_write_completes_before_sync_and_is_synced_later() {
    let sim = Arc::new(SimFs::new(1));
    let journal = JournalEngine::open(sim, options()).expect("opens");
    let write = || WriteBatch { mode: WriteMode::Async, ..put(10) };
    suite::commit(&journal, write()).expect("good");
    let deadline = Instant::now() + Duration::from_secs(10);
    while journal.stats().syncs == 0 {
        assert!(Instant::now() < deadline, "never synced");
        std::thread::yield_now();
    }
}

#[test]
fn group_commit_uses_one_sync_for_all_writes() {
    let sim = Arc::new(SimFs::new(1));
    let journal = JournalEngine::open_inline(sim, options()).expect("opens");
    let results = journal.commit_together((0..100).map(put).collect());
    assert!(results.len() == 100 && results.iter().all(Result::is_ok));
    assert_eq!((journal.stats().commits, journal.stats().syncs), (1, 1));
}

fn append(log: u64, value: &[u8]) -> Op {
    use storage::{Append, Body, StoredRecord};
    let mut tail = bytes::BytesMut::new();
    storage::batch::put_varint(&mut tail, -1);
    storage::batch::put_varint(&mut tail, value.len() as i32);
    tail.extend_from_slice(value);
    storage::batch::put_varint(&mut tail, 0);
    let subject = model::subject::Subject::from_canonical(Bytes::from_static(b"a")).expect("valid");
    let record = StoredRecord { subject, timestamp_ms: 1, tail: tail.freeze() };
    Op::Append(Append {
        log: LogId(log),
        body: Body::Record(record),
        targets: Vec::new(),
        dedup_id: None,
        rules: None,
    })
}

fn durable(ops: Vec<Op>) -> WriteBatch {
    WriteBatch { ops, mode: WriteMode::Durable }
}

#[test]
fn flushed_segments_are_reclaimed_while_old_data_stays_live() {
    let sim = SimFs::new(1);
    let mut model = suite::Model::default();
    let mut most = 0;
    for restart in 0..3 {
        let vfs = Arc::new(sim.clone());
        let options = Options { flush_threshold_segments: 3, ..options() };
        let journal = JournalEngine::open_inline(vfs, options).expect("opens");
        model.stop(&journal, Shutdown::Clean);
        let commit = |model: &mut suite::Model, write: WriteBatch| {
            let expected = model.apply(&write);
            assert_eq!(suite::commit(&journal, write), expected);
        };
        let put = |key: String| Op::Put { table: "one", key: key.into(), value: Bytes::from("v") };
        let create = |log| Op::CreateLog { log: LogId(log), mode: WriteMode::Durable, first: 0 };
        commit(&mut model, durable(vec![create(1), create(2), put(format!("row {restart}"))]));
        commit(&mut model, durable(vec![append(1, b"kept for ever")]));
        for at in 0..1_500_u64 {
            let end = journal.bounds(LogId(2)).expect("exists").end;
            let trim = Op::Trim { log: LogId(2), first: end.saturating_sub(5) };
            let mut ops = vec![append(2, &[at as u8; 3_000]), trim];
            if at % 500 == 0 {
                ops.push(append(1, b"kept as well"));
            }
            commit(&mut model, durable(ops));
            while journal.maintain() {}
            most = most.max(sim.bytes());
        }
        assert_eq!(model.difference(&journal), None);
        journal.close();
    }
    // Segments of 128 KiB (three sealed, the current one and the free ones), the manifest and the
    // data files.
    assert!(most < (8 + 7 + 2) * (128 << 10) + (1 << 20), "{most} bytes at most");
    let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options()).expect("opens");
    model.stop(&journal, Shutdown::Clean);
    assert_eq!(model.difference(&journal), None);
}

#[test]
fn random_writes_survive_flushes_and_restarts() {
    let seeds = std::env::var("FLUSH_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    for seed in 0..seeds.unwrap_or(2) {
        let sim = SimFs::new(seed);
        let mut model = suite::Model::default();
        let mut generator = suite::Generator::new(seed);
        let mut steps = 0;
        for round in 0..6 {
            let options = Options {
                segment_bytes: 24 << 10,
                flush_threshold_segments: 2,
                dedicated_file_min_bytes: 6 << 10,
                checkpoint_rows: 60,
                ..options()
            };
            let journal =
                JournalEngine::open_inline(Arc::new(sim.clone()), options).expect("opens");
            model.stop(&journal, Shutdown::Clean);
            assert_eq!(model.difference(&journal), None, "seed {seed} round {round}: opened");
            for step in 0..150 {
                let write = generator.write(&model);
                let message = format!("seed {seed} round {round} step {step}: {write:?}");
                let expected = model.apply(&write);
                assert_eq!(suite::commit(&journal, write), expected, "{message}");
                if generator.below(3) == 0 && journal.maintain() {
                    steps += 1;
                    assert_eq!(model.difference(&journal), None, "{message}");
                }
            }
            while journal.maintain() {}
            assert_eq!(model.difference(&journal), None, "seed {seed} round {round}");
            journal.close();
        }
        assert!(steps > 20, "{steps} steps of maintenance");
    }
}

#[test]
fn reads_succeed_during_flushes_and_merges() {
    let options = Options {
        segment_bytes: 64 << 10,
        flush_threshold_segments: 2,
        dedicated_file_min_bytes: 24 << 10,
        checkpoint_rows: 50,
        tail_cache_bytes: 0,
        index_bytes: 4 << 10,
        flush_bytes_per_second: 0,
        ..options()
    };
    let journal = JournalEngine::open(Arc::new(SimFs::new(1)), options).expect("opens");
    let create = |log| Op::CreateLog { log: LogId(log), mode: WriteMode::Async, first: 0 };
    suite::commit(&journal, durable(vec![create(1), create(2)])).expect("good");
    let metric = |name| {
        let metrics = journal.stats().metrics;
        metrics.iter().find(|metric| metric.name == name).expect("counted").value
    };
    let enough = || metric("flushes_total") > 6.0 && metric("merges_total") > 4.0;
    let ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for reader in 1..=2 {
            let journal = &journal;
            let ended = &ended;
            scope.spawn(move || {
                let mut generator = suite::Generator::new(reader);
                while !ended.load(Ordering::Relaxed) {
                    read_somewhere(journal, LogId(1 + generator.below(2)), &mut generator);
                }
            });
        }
        let deadline = Instant::now() + Duration::from_secs(60);
        // Each value is its offset. Except for the newest records, three in four are deleted.
        for at in 0_u64.. {
            let mut ops = vec![append(1, &at.to_be_bytes().repeat(60))];
            ops.push(append(2, &at.to_be_bytes().repeat(10)));
            if let Some(old) = at.checked_sub(100).filter(|old| old % 4 > 0) {
                let ranges = || std::iter::once(old..old + 1).collect();
                ops.push(Op::Delete { log: LogId(1), ranges: ranges() });
                ops.push(Op::Delete { log: LogId(2), ranges: ranges() });
            }
            if at.is_multiple_of(64) {
                ops.push(Op::Trim { log: LogId(1), first: at.saturating_sub(2_000) });
            }
            suite::commit(&journal, WriteBatch { ops, mode: WriteMode::Async }).expect("good");
            if at.is_multiple_of(200) && (at > 3_000 && enough() || Instant::now() > deadline) {
                break;
            }
        }
        ended.store(true, Ordering::Relaxed);
    });
    assert!(enough(), "{} flushes, {} merges", metric("flushes_total"), metric("merges_total"));
}

/// Reads a random offset that is never deleted, although it may be trimmed meanwhile.
fn read_somewhere(journal: &JournalEngine, log: LogId, generator: &mut suite::Generator) {
    let bounds = journal.bounds(log).expect("exists");
    if bounds.end < 8 {
        return;
    }
    let from = bounds.first.next_multiple_of(4);
    let at = from + generator.below((bounds.end - from) / 4) * 4;
    let limits = storage::ReadLimits { max_bytes: 4_000, include_pinned: false };
    let batches = match journal.read(log, at, limits) {
        Ok(batches) => batches,
        Err(storage::ReadError::OutOfRange { first, .. }) if first > at => return,
        Err(error) => panic!("{log:?} {at}: {error}"),
    };
    let records = batches
        .iter()
        .flat_map(|found| storage::batch::records(&found.bytes).expect("valid").into_iter());
    let records: Vec<_> = records.filter(|record| record.offset >= at).collect();
    let trimmed = journal.bounds(log).expect("exists").first > at;
    assert!(trimmed || records.first().is_some_and(|record| record.offset == at), "{log:?} {at}");
    for record in records {
        let value = record.value.expect("has one");
        assert_eq!(value[..8], record.offset.to_be_bytes(), "{log:?}");
    }
}

#[test]
fn write_fails_on_full_disk_and_next_write_succeeds() {
    let sim = SimFs::new(1);
    let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options()).expect("opens");
    suite::commit(&journal, put(1)).expect("space");
    sim.inject(Fault::NoSpace, 0);
    assert_eq!(suite::commit(&journal, put(2)), Err(SubmitError::Full));
    assert_eq!(journal.get("one", b"k").map(|value| value.len()), Some(1));
    suite::commit(&journal, put(3)).expect("space again");
    assert_eq!(journal.get("one", b"k").map(|value| value.len()), Some(3));
}

#[test]
fn failed_sync_rejects_writes_and_keeps_reads() {
    let sim = SimFs::new(1);
    let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options()).expect("opens");
    suite::commit(&journal, put(1)).expect("syncs");
    sim.inject(Fault::SyncFails, 0);
    assert_eq!(suite::commit(&journal, put(2)), Err(SubmitError::InDoubt));
    assert_eq!(
        suite::commit(&journal, put(3)),
        Err(SubmitError::Poisoned),
        "the WAL stays poisoned"
    );
    assert!(journal.stats().is_poisoned());
    assert_eq!(
        journal.get("one", b"k").map(|value| value.len()),
        Some(1),
        "the durable value is still readable"
    );
}

#[test]
fn corrupt_last_group_fails_startup_after_commit_marker() {
    for bit in 0..8 {
        let sim = SimFs::new(1);
        let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options()).expect("opens");
        suite::commit(&journal, put(100)).expect("good");
        journal.idle();
        drop(journal);
        assert!(sim.flip_bit("00000000000000000001.seg", 8192 + 150, bit));
        let sim = sim.crash(CrashModel::Kill);
        let error = JournalEngine::open_inline(Arc::new(sim), options()).expect_err("corrupt");
        let message = error.to_string();
        assert!(message.starts_with("the WAL is corrupt: segment 1 at byte 8192: "), "{message}");
        assert!(!message.contains('\n'), "one line for the operator");
    }
}
