//! The WAL writer: write ordering, pipelining, group-commit delay and behavior on a full disk.

use std::cell::Cell;
use std::io;
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use model::subject::Subject;
use storage::{
    Append, Body, Committed, CursorState, Engine, Health, LogId, Op, RefTarget, StoredRecord,
    SubmitError, WriteBatch, WriteMode, suite,
};
use storage_journal::sim::{CrashModel, Fault, SimFs};
use storage_journal::vfs::{Lock, Vfs, VfsFile};
use storage_journal::{JournalEngine, Options};

const LOG: LogId = LogId(1);
const QUEUE: LogId = LogId(2);

/// A file system whose fsyncs block until the test allows them.
#[derive(Clone, Debug)]
struct GatedFs {
    sim: SimFs,
    /// The number of fsyncs that may proceed, and the number that are blocked.
    state: Arc<(Mutex<(u64, u64)>, Condvar)>,
    /// The duration of each fsync.
    pause: Duration,
}

impl GatedFs {
    fn new(open: u64, pause: Duration) -> Self {
        let state = Arc::new((Mutex::new((open, 0)), Condvar::new()));
        Self { sim: SimFs::new(1), state, pause }
    }

    fn allow_syncs(&self, syncs: u64) {
        self.state.0.lock().expect("no panic").0 += syncs;
        self.state.1.notify_all();
    }

    fn close(&self) {
        self.state.0.lock().expect("no panic").0 = 0;
    }

    fn waiting(&self) -> u64 {
        self.state.0.lock().expect("no panic").1
    }

    fn pass(&self) {
        std::thread::sleep(self.pause);
        let mut state = self.state.0.lock().expect("no panic");
        state.1 += 1;
        state = self.state.1.wait_while(state, |(open, _)| *open == 0).expect("no panic");
        state.0 -= 1;
        state.1 -= 1;
    }
}

impl Vfs for GatedFs {
    fn create(&self, name: &str) -> io::Result<Arc<dyn VfsFile>> {
        Ok(Arc::new(GatedFile(self.sim.create(name)?, self.clone())))
    }
    fn open(&self, name: &str) -> io::Result<Arc<dyn VfsFile>> {
        Ok(Arc::new(GatedFile(self.sim.open(name)?, self.clone())))
    }
    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.sim.create_dir(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.sim.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.sim.remove(name)
    }
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.sim.list(dir)
    }
    fn fsync_dir(&self, dir: &str) -> io::Result<()> {
        self.sim.fsync_dir(dir)
    }
    fn lock(&self, name: &str) -> io::Result<Box<dyn Lock>> {
        self.sim.lock(name)
    }
}

#[derive(Debug)]
struct GatedFile(Arc<dyn VfsFile>, GatedFs);

impl VfsFile for GatedFile {
    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.0.pread(buffer, position)
    }
    fn pwrite(&self, bytes: &[u8], position: u64) -> io::Result<usize> {
        self.0.pwrite(bytes, position)
    }
    fn fdatasync(&self) -> io::Result<()> {
        self.1.pass();
        self.0.fdatasync()
    }
    fn allocate(&self, length: u64) -> io::Result<()> {
        self.0.allocate(length)
    }
    fn length(&self) -> io::Result<u64> {
        self.0.length()
    }
}

fn record(value: usize, targets: &[LogId]) -> Op {
    let mut tail = BytesMut::new();
    storage::batch::put_varint(&mut tail, -1);
    storage::batch::put_varint(&mut tail, value as i32);
    tail.extend_from_slice(&vec![7; value]);
    storage::batch::put_varint(&mut tail, 0);
    let subject = Subject::from_canonical(Bytes::from_static(b"a")).expect("valid");
    let record = StoredRecord { subject, timestamp_ms: 1, tail: tail.freeze() };
    let targets = targets.iter().map(|queue| RefTarget { record: 0, queue: *queue, priority: 0 });
    Op::Append(Append {
        log: LOG,
        body: Body::Record(record),
        targets: targets.collect(),
        dedup_id: None,
        rules: None,
    })
}

fn durable(ops: impl Into<Vec<Op>>) -> WriteBatch {
    WriteBatch { ops: ops.into(), mode: WriteMode::Durable }
}

fn create(log: LogId) -> Op {
    Op::CreateLog { log, mode: WriteMode::Durable, first: 0 }
}

fn cursor(floor: u64) -> Op {
    let state = CursorState { floor, ..CursorState::default() };
    Op::Cursor { name: Bytes::from_static(b"c"), log: LOG, state: Some(state) }
}

fn settle(place: u64) -> Op {
    Op::Settle { queue: QUEUE, queue_offsets: vec![place] }
}

fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::yield_now();
    }
}

type WriteResult = Result<Committed, SubmitError>;
type ResultSender = mpsc::Sender<(usize, WriteResult)>;
type ResultReceiver = Receiver<(usize, WriteResult)>;

/// Submits a write. Its number and result are sent to the channel when it completes.
fn submit(journal: &JournalEngine, number: usize, write: WriteBatch, results: &ResultSender) {
    let results = results.clone();
    journal.submit(write, Box::new(move |result| drop(results.send((number, result)))));
}

fn order(results: &ResultReceiver, count: usize) -> Vec<usize> {
    let next = || results.recv_timeout(Duration::from_secs(20)).expect("each write completes");
    (0..count)
        .map(|_| next())
        .map(|(number, result)| result.map(|_| number).expect("good"))
        .collect()
}

fn options() -> Options {
    Options { seed: 5, ..Options::default() }
}

/// Returns a journal with a log and a queue, whose writer is blocked in the fsync of a first write.
fn blocked_in_sync(options: Options) -> (GatedFs, JournalEngine, ResultSender, ResultReceiver) {
    let gate = GatedFs::new(1_000, Duration::ZERO);
    let journal = JournalEngine::open(Arc::new(gate.clone()), options).expect("opens");
    suite::commit(&journal, durable([create(LOG), create(QUEUE)])).expect("space");
    gate.close();
    let (sender, results) = mpsc::channel();
    submit(&journal, 0, durable([record(10, &[QUEUE])]), &sender);
    until("the first write is being synced", || gate.waiting() == 1);
    (gate, journal, sender, results)
}

#[test]
fn control_writes_overtake_data_unless_they_conflict() {
    let (gate, journal, sender, results) = blocked_in_sync(options());
    submit(&journal, 1, durable([record(10, &[])]), &sender);
    submit(&journal, 2, durable([cursor(1)]), &sender);
    submit(&journal, 3, durable([record(10, &[]), cursor(2)]), &sender);
    submit(&journal, 4, durable([settle(0)]), &sender);
    submit(&journal, 5, durable([cursor(3)]), &sender);
    submit(&journal, 6, durable([Op::Trim { log: LOG, first: 9 }]), &sender);
    gate.allow_syncs(1_000);
    assert_eq!(
        order(&results, 7),
        [0, 2, 4, 1, 3, 5, 6],
        "5 and 6 stay behind the writes that they conflict with"
    );
    assert_eq!(journal.bounds(LOG).map(|bounds| (bounds.first, bounds.end)), Some((3, 3)));
    let cursors = journal.cursors(b"", 9);
    assert_eq!(cursors.first().map(|cursor| cursor.state.floor), Some(3));
    assert_eq!(journal.refs(QUEUE, 0, 9).len(), 0);
}

#[test]
fn control_writes_are_accepted_when_data_queue_is_full() {
    let (gate, journal, sender, results) =
        blocked_in_sync(Options { max_pending_bytes: 1 << 20, ..options() });
    let mut taken = 1;
    let (busy, rejected) = mpsc::channel();
    for number in 1..100 {
        submit(&journal, number, durable([record(100_000, &[])]), &busy);
        match rejected.try_recv() {
            Ok((_, Err(SubmitError::Busy))) => break,
            Ok(other) => panic!("{other:?}"),
            Err(_) => taken += 1,
        }
    }
    assert!((5..20).contains(&taken), "{taken} writes of 100 kB in 1 MiB");
    for number in 0..100 {
        submit(&journal, number, durable([settle(number as u64)]), &sender);
    }
    let queued = journal.metrics().queued;
    assert_eq!(queued.control_writes, 100);
    gate.allow_syncs(1_000);
    assert_eq!(order(&results, 101).len(), 101);
    assert_eq!(journal.metrics().rejected_busy, 1);
    drop(journal);
    let results: Vec<_> = rejected.try_iter().collect();
    assert_eq!(results.len(), taken - 1, "all accepted data writes complete");
}

#[test]
fn pipelined_group_is_visible_only_after_its_own_sync() {
    let gate = GatedFs::new(1_000, Duration::ZERO);
    let journal = JournalEngine::open(Arc::new(gate.clone()), options()).expect("opens");
    suite::commit(&journal, durable([create(LOG), create(QUEUE)])).expect("space");
    gate.close();
    let (sender, results) = mpsc::channel();
    submit(&journal, 0, durable([record(10, &[])]), &sender);
    until("the first is being synced", || gate.waiting() == 1);
    // These writes need several groups, which are written without waiting for each other's fsync.
    for number in 1..=3 {
        submit(&journal, number, durable([record(900_000, &[])]), &sender);
    }
    let before = gate.sim.counts().bytes_written;
    gate.allow_syncs(1);
    until("two groups are written", || gate.sim.counts().bytes_written > before + 1_800_000);
    until("one of them is being synced", || gate.waiting() == 1);
    assert_eq!(order(&results, 1), [0]);
    assert!(results.try_recv().is_err(), "no write completes before its fsync");
    assert_eq!(
        journal.bounds(LOG).map(|bounds| bounds.end),
        Some(1),
        "no write is visible before its fsync"
    );
    gate.allow_syncs(1);
    assert_eq!(order(&results, 1), [1]);
    assert!(results.try_recv().is_err(), "the next group needs its own fsync");
    gate.allow_syncs(1_000);
    assert_eq!(order(&results, 2), [2, 3]);
    assert_eq!(journal.bounds(LOG).map(|bounds| bounds.end), Some(4));
    assert!(journal.metrics().overlapped_groups > 0);
}

#[test]
fn pipelined_groups_both_fail_when_first_sync_fails() {
    for after in 0..2 {
        let sim = SimFs::new(1);
        let options = Options { seed: 3, ..Options::default() };
        let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options).expect("opens");
        suite::commit(&journal, durable([create(LOG), create(QUEUE)])).expect("space");
        sim.inject(Fault::SyncFails, after);
        let groups = (0..3).map(|_| vec![durable([record(10, &[])])]).collect();
        let results = journal.commit_overlapped(groups);
        let good: Vec<_> = results.iter().flatten().map(Result::is_ok).collect();
        assert_eq!(good, if after == 0 { [false; 3] } else { [true, false, false] });
        // Two groups are in flight, so at most one more was written when the sync failed.
        let errors: Vec<_> = results.into_iter().flatten().filter_map(Result::err).collect();
        assert_eq!(errors[..2], [SubmitError::InDoubt, SubmitError::InDoubt]);
        assert!(errors[2..].iter().all(|error| *error == SubmitError::Poisoned));
        assert_eq!(journal.bounds(LOG).map(|bounds| bounds.end), Some(after));
        assert_eq!(journal.health().0, Health::Poisoned);
    }
}

#[test]
fn disk_full_fails_only_its_group_and_not_the_one_in_flight() {
    let sim = SimFs::new(1);
    let options = Options { seed: 3, segment_bytes: 64 << 10, ..Options::default() };
    let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options).expect("opens");
    suite::commit(&journal, durable([create(LOG), create(QUEUE)])).expect("space");
    // The first group's write succeeds, and the second one finds the disk full.
    sim.inject(Fault::NoSpace, 1);
    let groups = (0..3).map(|_| vec![durable([record(10, &[])])]).collect();
    let results = journal.commit_overlapped(groups);
    let offsets: Vec<_> = results
        .iter()
        .flatten()
        .map(|results| results.as_ref().map(|done| done.appended[0].base).map_err(Clone::clone))
        .collect();
    assert_eq!(offsets, [Ok(0), Err(SubmitError::Full), Ok(1)]);
    assert_eq!(journal.health().0, Health::Good, "the third found space");
    let sim = sim.crash(CrashModel::Power);
    let journal =
        JournalEngine::open_inline(Arc::new(sim), Options { seed: 4, ..options }).expect("opens");
    assert_eq!(journal.bounds(LOG).map(|bounds| bounds.end), Some(2));
}

#[test]
fn lazy_writes_are_batched_for_ack_write_interval() {
    let sim = SimFs::new(1);
    let options = Options { ack_write_interval: Duration::from_millis(300), ..options() };
    let journal = JournalEngine::open(Arc::new(sim), options).expect("opens");
    suite::commit(&journal, durable([create(LOG), create(QUEUE)])).expect("space");
    let before = journal.stats();
    let started = Instant::now();
    let (sender, results) = mpsc::channel();
    for number in 0..200 {
        let write = WriteBatch { ops: vec![cursor(number as u64)], mode: WriteMode::Async };
        submit(&journal, number, write, &sender);
    }
    assert_eq!(order(&results, 200), (0..200).collect::<Vec<_>>());
    assert!(started.elapsed() >= Duration::from_millis(300));
    let commits = journal.stats().commits - before.commits;
    assert!(commits <= 1 + started.elapsed().as_millis() as u64 / 300, "{commits} groups");
    assert_eq!(journal.stats().syncs, before.syncs, "lazy writes do not trigger an fsync");
    submit(&journal, 0, WriteBatch { ops: vec![cursor(7)], mode: WriteMode::Async }, &sender);
    submit(&journal, 1, durable([record(10, &[])]), &sender);
    assert_eq!(order(&results, 2), [0, 1], "in one group");
    assert_eq!(journal.stats().commits - before.commits, commits + 1);
}

#[test]
fn commit_delay_applies_only_with_several_writers_and_slow_syncs() {
    for (pause, writers) in [(3, 4), (3, 1), (0, 4)] {
        let gate = GatedFs::new(1 << 40, Duration::from_millis(pause));
        let journal = JournalEngine::open(Arc::new(gate), options()).expect("opens");
        suite::commit(&journal, durable([create(LOG), create(QUEUE)])).expect("space");
        std::thread::scope(|scope| {
            for _ in 0..writers {
                scope.spawn(|| {
                    for _ in 0..30 {
                        suite::commit(&journal, durable([record(10, &[])])).expect("space");
                    }
                });
            }
        });
        let lingered = journal.metrics().lingered_groups;
        // Any fsync can be slow on a busy machine, so the bound for the fast disk is loose.
        match (pause, writers) {
            (3, 4) => assert!(lingered > 0, "a slow disk with several writers"),
            (3, _) => assert_eq!(lingered, 0, "a single writer is never delayed"),
            (_, _) => assert!(lingered < 30, "{lingered} on a fast disk"),
        }
    }
}

/// Returns a journal whose segment pool is full.
fn nearly_full(sim: &SimFs, inline: bool) -> JournalEngine {
    let options = Options {
        segment_bytes: 256 << 10,
        full_retry_interval: Duration::from_millis(20),
        ack_write_interval: Duration::ZERO,
        wall_clock: || WALL_MS.get(),
        ..options()
    };
    let vfs = Arc::new(sim.clone());
    let journal = match inline {
        true => JournalEngine::open_inline(vfs, options),
        false => JournalEngine::open(vfs, options),
    };
    let journal = journal.expect("opens");
    suite::commit(&journal, durable([create(LOG), create(QUEUE)])).expect("space");
    for _ in 0..20 {
        suite::commit(&journal, durable([record(9_000, &[QUEUE])])).expect("space");
    }
    until("the pool is full", || journal.metrics().pool_segments == 5);
    journal
}

#[test]
fn full_disk_rejects_data_early_and_accepts_control_writes() {
    let sim = SimFs::new(1);
    let journal = nearly_full(&sim, false);
    sim.set_capacity(Some(sim.used_bytes()));
    let mut taken = 0;
    while suite::commit(&journal, durable([record(9_000, &[])])).is_ok() {
        taken += 1;
        assert!(taken < 200, "the pool must run out");
    }
    assert!(taken > 40, "free segments were used first: {taken}");
    let (health, since) = journal.health();
    assert_eq!((health, journal.stats().health), (Health::Full, Health::Full));
    for floor in 1..60 {
        suite::commit(&journal, durable([cursor(floor)])).expect("the reserve");
        suite::commit(&journal, durable([settle(floor)])).expect("the reserve");
        let results = suite::commit(&journal, durable([record(10, &[])]));
        assert_eq!(results, Err(SubmitError::Full));
    }
    assert_eq!(journal.health(), (Health::Full, since));
    let before = sim.counts();
    for _ in 0..1_000 {
        let results = suite::commit(&journal, durable([record(10, &[])]));
        assert_eq!(results, Err(SubmitError::Full));
    }
    let tried = sim.counts().full - before.full;
    assert!(tried < 500, "{tried} tries for 1,000 writes");
    assert!(journal.metrics().rejected_full >= 1_000);
    sim.set_capacity(None);
    until("writes resume automatically", || journal.health().0 == Health::Good);
    suite::commit(&journal, durable([record(10, &[])])).expect("space again");
}

#[test]
fn control_writes_succeed_when_any_operation_hits_disk_full() {
    let prepared = SimFs::new(1);
    drop(nearly_full(&prepared, true));
    let prepared = prepared.crash(CrashModel::Kill);
    for at in 0.. {
        let sim = prepared.fork(at);
        let options = Options { segment_bytes: 24 << 10, seed: u128::from(at) + 9, ..options() };
        let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options).expect("space");
        // Start with a roll, so that the pool holds its reserved segments.
        suite::commit(&journal, durable([record(9_000, &[])])).expect("space");
        journal.idle();
        let before = sim.counts().full;
        sim.inject(Fault::NoSpace, at);
        for floor in 1..12 {
            let groups = vec![
                vec![durable([cursor(floor)]), durable([record(3_000, &[])])],
                vec![durable([settle(floor)]), durable([record(10, &[])])],
            ];
            let results = journal.commit_overlapped(groups);
            for group in &results {
                assert!(group[0].is_ok(), "at {at}: {results:?}");
                assert!(matches!(group[1], Ok(_) | Err(SubmitError::Full)), "at {at}: {results:?}");
            }
        }
        assert_eq!(journal.cursors(b"", 1)[0].state.floor, 11);
        let fired = sim.counts().full > before;
        sim.clear_faults();
        suite::commit(&journal, durable([record(10, &[])])).expect("space again");
        if !fired {
            assert!(at > 10, "every write uses the disk");
            return;
        }
    }
}

#[test]
fn read_only_data_dir_rejects_writes_and_resumes_when_writable() {
    let sim = SimFs::new(1);
    let journal = nearly_full(&sim, false);
    sim.set_read_only(true);
    let results = suite::commit(&journal, durable([record(9_000, &[])]));
    assert_eq!(results, Err(SubmitError::Full));
    assert_eq!(suite::commit(&journal, durable([cursor(1)])), Err(SubmitError::Full));
    assert_eq!(journal.bounds(LOG).map(|bounds| bounds.end), Some(20), "reads still succeed");
    sim.set_read_only(false);
    until("writes resume automatically", || journal.health().0 == Health::Good);
    suite::commit(&journal, durable([record(9_000, &[])])).expect("as before");
}

thread_local! {
    static WALL_MS: Cell<i64> = const { Cell::new(0) };
}

const WEEKS_MS: i64 = 3 * 7 * 24 * 3600 * 1000;

#[test]
fn wall_clock_step_on_full_disk_does_not_use_reserved_segments() {
    let sim = SimFs::new(1);
    let journal = nearly_full(&sim, true);
    sim.set_capacity(Some(sim.used_bytes()));
    while suite::commit(&journal, durable([record(9_000, &[])])).is_ok() {}
    let reserve = journal.metrics().pool_segments;
    // This is enough space for a segment header, but not for any group.
    sim.set_capacity(Some(sim.used_bytes() + 8192));
    WALL_MS.set(WEEKS_MS);
    suite::commit(&journal, durable([cursor(1)]))
        .expect("the current segment has headroom for control writes");
    assert_eq!((journal.metrics().pool_segments, journal.health().0), (reserve, Health::Full));
}

#[test]
fn wall_clock_step_while_running_is_not_counted_as_downtime() {
    let options = Options { wall_clock: || WALL_MS.get(), ..options() };
    for end in ["closed", "written", "idle"] {
        WALL_MS.set(1_000);
        let sim = SimFs::new(1);
        let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options).expect("opens");
        suite::commit(&journal, durable([create(LOG)])).expect("space");
        let before = journal.clock_ms();
        WALL_MS.set(1_000 + WEEKS_MS);
        match end {
            "closed" => journal.close(),
            "written" => drop(suite::commit(&journal, durable([record(10, &[])]))),
            _ => journal.idle(),
        }
        let sim = sim.crash(CrashModel::Power);
        WALL_MS.set(1_000 + WEEKS_MS + 5_000);
        let journal = JournalEngine::open_inline(Arc::new(sim), Options { seed: 6, ..options });
        let passed = journal.expect("opens").clock_ms() - before;
        assert!((5_000..60_000).contains(&passed), "{passed} ms, {end}");
    }
}
