//! A disk that fills soon after the first start refuses data, and deleting data makes it usable again.
//! The engines have their threads, so maintenance has usually not run before the disk is full.

use std::sync::Arc;
use std::time::{Duration, Instant};

use storage::replica::{EntryId, Replica};
use storage::{Engine, Health, LogId, Op, SubmitError, WriteBatch, WriteMode, suite};
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::{JournalEngine, JournalReplica, Options};

use crate::leader::lead_alone;
use crate::node::{LOG, create, options, record, wait, write};

const MIB: usize = 1 << 20;
const RECORD_BYTES: usize = 200_000;

/// How a disk becomes full.
#[derive(Clone, Copy, Debug)]
enum Filling {
    /// Other files take all free space when the log has this many records.
    ByOthers(usize),
    /// Only this many bytes are free at the start.
    ByRecords(usize),
}

/// The log ends in its first segment, in a later one, or around the growth of the segments, with and
/// without room for a full pool.
const FILLINGS: [Filling; 7] = [
    Filling::ByOthers(20),
    Filling::ByOthers(50),
    Filling::ByOthers(181),
    Filling::ByOthers(250),
    Filling::ByRecords(13 * MIB),
    Filling::ByRecords(24 * MIB),
    Filling::ByRecords(48 * MIB),
];

fn large_options() -> Options {
    Options {
        segment_bytes: 8 << 20,
        full_retry_interval: Duration::from_millis(20),
        flush_threshold_segments: 4,
        ..options()
    }
}

fn new_disk(filling: Filling) -> SimFs {
    let disk = SimFs::new(1);
    disk.report_size(16 << 30);
    if let Filling::ByRecords(bytes) = filling {
        disk.set_capacity(Some(bytes));
    }
    disk
}

fn open(disk: &SimFs) -> JournalEngine {
    JournalEngine::open(Arc::new(disk.clone()), large_options()).expect("opens")
}

/// Appends records until one is refused. Returns the number of stored ones.
fn fill(engine: &dyn Engine, disk: &SimFs, filling: Filling) -> u64 {
    suite::commit(engine, create(WriteMode::Durable)).expect("creates");
    for stored in 0..1_000 {
        if matches!(filling, Filling::ByOthers(records) if records == stored) {
            disk.set_capacity(Some(disk.used_bytes()));
        }
        if let Err(error) = suite::commit(engine, record(RECORD_BYTES)) {
            assert_eq!(error, SubmitError::Full, "{filling:?}");
            return stored as u64;
        }
    }
    panic!("{filling:?}: the disk has not filled");
}

/// Deletes the records, one per group, and waits until the engine accepts data. Meanwhile it calls
/// `consensus`.
fn delete_and_resume(engine: &dyn Engine, stored: u64, filling: Filling, consensus: impl Fn()) {
    assert_eq!(engine.bounds(LOG).map(|bounds| bounds.records), Some(stored), "{filling:?}");
    for first in 1..=stored {
        let trimmed = suite::commit(engine, write(Op::Trim { log: LOG, first }));
        assert_eq!(trimmed.map(drop), Ok(()), "{filling:?}: record {first}");
    }

    let deadline = Instant::now() + Duration::from_secs(60);
    while suite::commit(engine, record(RECORD_BYTES)).is_err() {
        assert!(Instant::now() < deadline, "{filling:?}: the empty log still refuses data");
        consensus();
        std::thread::park_timeout(Duration::from_millis(5));
    }
}

#[test]
fn new_node_recovers_from_a_full_disk_by_deleting_data() {
    let run = |filling, restarts| {
        let mut disk = new_disk(filling);
        let mut journal = open(&disk);
        let stored = fill(&journal, &disk, filling);
        if restarts {
            disk = disk.crash(CrashModel::Kill);
            drop(journal);
            journal = open(&disk);
        }
        delete_and_resume(&journal, stored, filling, || {});
    };
    std::thread::scope(|scope| {
        for filling in FILLINGS {
            scope.spawn(move || run(filling, false));
            scope.spawn(move || run(filling, true));
        }
    });
}

#[test]
fn new_replica_recovers_from_a_full_disk_by_deleting_data() {
    let run = |filling| {
        let disk = new_disk(filling);
        let replica = JournalReplica::open(Arc::new(disk.clone()), large_options()).expect("opens");
        let replica = Arc::new(replica);
        let engine = lead_alone(&replica);
        let stored = fill(engine.as_ref(), &disk, filling);
        delete_and_resume(engine.as_ref(), stored, filling, || {
            if let Some(index) = replica.purgeable(u64::MAX) {
                let id = EntryId { term: 1, leader: 7, index };
                wait(|done| replica.purge(id, done)).expect("purges");
            }
        });
        replica.close();
    };
    std::thread::scope(|scope| {
        for filling in FILLINGS {
            scope.spawn(move || run(filling));
        }
    });
}

#[test]
fn node_recovers_from_a_disk_that_fills_at_any_stage_of_growth() {
    let options = Options { segment_bytes: 16 << 20, ..large_options() };
    // The segments grow after 32 MiB. A disk that reports no size lets that start without room, so
    // these sizes run out in the reserve file, in each reserved segment and in the spare one.
    for mib in (24..=184).step_by(16) {
        let filling = Filling::ByRecords(mib * MIB);
        let disk = SimFs::new(1);
        disk.set_capacity(Some(mib * MIB));
        let journal = JournalEngine::open(Arc::new(disk.clone()), options).expect("opens");
        let stored = fill(&journal, &disk, filling);
        delete_and_resume(&journal, stored, filling, || {});
    }
}

#[test]
fn small_node_accepts_more_deletions_on_a_full_disk_than_its_reserves_hold() {
    let filling = Filling::ByOthers(120);
    let disk = new_disk(filling);
    let options = Options { segment_bytes: 64 << 20, ..large_options() };
    let journal = JournalEngine::open(Arc::new(disk.clone()), options).expect("opens");
    let rows = 0..10_000_u32;
    let put = |key: u32| Op::Put { table: "t", key: key.to_string().into(), value: "v".into() };
    let remove = |key: u32| Op::Remove { table: "t", key: key.to_string().into() };
    let ops = rows.clone().map(put).collect();
    suite::commit(&journal, WriteBatch { ops, mode: WriteMode::Durable }).expect("space");
    let stored = fill(&journal, &disk, filling);

    // The simulated disk commits faster than maintenance frees segments, so a deletion can wait.
    let deadline = Instant::now() + Duration::from_secs(60);
    for key in rows {
        while suite::commit(&journal, write(remove(key))).is_err() {
            assert!(Instant::now() < deadline, "row {key} cannot be deleted");
            std::thread::park_timeout(Duration::from_millis(5));
        }
    }
    delete_and_resume(&journal, stored, filling, || {});
}

#[test]
fn node_without_space_for_its_reserves_refuses_data_until_they_fit() {
    let disk = new_disk(Filling::ByRecords(2 * MIB));
    let journal = open(&disk);
    assert_eq!(suite::commit(&journal, create(WriteMode::Durable)), Err(SubmitError::Full));

    disk.set_capacity(None);
    let deadline = Instant::now() + Duration::from_secs(60);
    while journal.health().0 == Health::Full {
        assert!(Instant::now() < deadline, "the disk still counts as full");
        std::thread::park_timeout(Duration::from_millis(5));
    }
    assert!(disk.contents("maintenance.reserve").is_some());
    assert_eq!(journal.metrics().pool_segments, 2);
    suite::commit(&journal, create(WriteMode::Durable)).expect("creates");
}

/// The log whose records must survive while [`LOG`] is deleted.
const OTHER_LOG: LogId = LogId(2);

fn open_without_threads(disk: &SimFs) -> JournalEngine {
    let options = Options { segment_bytes: 256 << 10, ..options() };
    JournalEngine::open_inline(Arc::new(disk.clone()), options).expect("opens")
}

fn maintain(journal: &JournalEngine) {
    while journal.maintain() {}
}

/// Returns an engine whose reserves small control writes have used up, while another process has
/// taken all free space, including that of the reserve file.
fn with_used_up_reserves(disk: &SimFs) -> JournalEngine {
    let journal = open_without_threads(disk);
    suite::commit(&journal, create(WriteMode::Durable)).expect("creates");
    let create_other = Op::CreateLog { log: OTHER_LOG, mode: WriteMode::Durable, first: 0 };
    suite::commit(&journal, write(create_other)).expect("creates");
    for _ in 0..200 {
        suite::commit(&journal, record(20_000)).expect("space");
        maintain(&journal);
    }

    // The other process is faster than maintenance, so it also gets the space that is released.
    let reserve_bytes = disk.contents("maintenance.reserve").expect("exists").len();
    disk.set_capacity(Some(disk.used_bytes() - reserve_bytes));
    let other_record = || {
        let mut write = record(20_000);
        let Op::Append(append) = &mut write.ops[0] else { panic!("not an append") };
        append.log = OTHER_LOG;
        write
    };
    while suite::commit(&journal, other_record()).is_ok() {}
    maintain(&journal);
    assert!(disk.contents("maintenance.reserve").is_none(), "the reserve file is released");

    let small_write = |number: &u32| {
        disk.set_capacity(Some(disk.used_bytes()));
        let row = Op::Put { table: "t", key: "k".into(), value: number.to_string().into() };
        let write = WriteBatch { ops: vec![Op::UseReserve, row], mode: WriteMode::Durable };
        suite::commit(&journal, write).is_ok()
    };
    let accepted = (0..1_000).take_while(small_write).count();
    assert!((50..1_000).contains(&accepted), "{accepted}");
    journal
}

fn deletions() -> [Vec<Op>; 3] {
    let policy = storage::RetentionPolicy { max_records: Some(1), ..Default::default() };
    [
        vec![Op::DropLog(LOG)],
        vec![Op::Trim { log: LOG, first: 200 }],
        vec![Op::UseReserve, Op::SetRetention { log: LOG, policy }],
    ]
}

#[test]
fn deletion_frees_the_disk_after_small_writes_have_used_up_the_reserves() {
    for ops in deletions() {
        let disk = SimFs::new(1);
        let journal = with_used_up_reserves(&disk);
        let write = WriteBatch { ops: ops.clone(), mode: WriteMode::Durable };
        assert_eq!(suite::commit(&journal, write).map(drop), Ok(()), "{ops:?}");

        let deadline = Instant::now() + Duration::from_secs(20);
        let row = || Op::Put { table: "t", key: "new".into(), value: "v".into() };
        while suite::commit(&journal, crate::node::write(row())).is_err() {
            assert!(Instant::now() < deadline, "{ops:?}: the disk is still full");
            maintain(&journal);
            std::thread::park_timeout(Duration::from_millis(5));
        }
    }
}

#[test]
fn node_restarts_after_small_writes_have_used_up_the_reserves() {
    let disk = SimFs::new(1);
    let journal = with_used_up_reserves(&disk);
    let disk = disk.crash(CrashModel::Kill);
    drop(journal);

    disk.set_capacity(Some(disk.used_bytes()));
    let journal = open_without_threads(&disk);
    suite::commit(&journal, write(Op::DropLog(LOG))).expect("the reserve");
}

#[test]
fn retention_uses_the_last_reserve_only_after_a_requested_deletion() {
    let journal = with_used_up_reserves(&SimFs::new(1));
    let expire = || suite::commit(&journal, write(Op::Trim { log: LOG, first: 1 })).map(drop);
    assert_eq!(expire(), Err(SubmitError::Full));

    suite::commit(&journal, write(Op::DropLog(OTHER_LOG))).expect("the reserve");
    assert_eq!(expire(), Ok(()));
}
