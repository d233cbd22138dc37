//! Corruption of durable data fails startup or is reported by the affected read, and corrupt data
//! is never returned.

use std::collections::BTreeMap;
use std::sync::Arc;

use storage::{Engine, LogId, ReadLimits, WriteMode};
use storage_journal::random::Random;
use storage_journal::sim::{CrashModel, Fault, SimFs};
use storage_journal::vfs::Vfs;
use storage_journal::wal::recovery;
use storage_journal::wal::segment::FIRST_GROUP;
use storage_journal::{JournalEngine, OpenError, Options};

use crate::chain::Chain;
use crate::history::{Action, History};
use crate::writes::{create, durable, put, record};

const LOG: LogId = LogId(1);
const ALL: ReadLimits = ReadLimits { max_bytes: 1 << 20, include_pinned: true };

fn open(sim: &SimFs, seed: u128) -> Result<JournalEngine, OpenError> {
    let options = Options { seed, tail_cache_bytes: 0, ..Options::default() };
    JournalEngine::open_inline(Arc::new(sim.clone()), options)
}

/// Returns a disk with two small synced groups and a commit marker.
pub(crate) fn small_log() -> SimFs {
    let sim = SimFs::new(1);
    let journal = open(&sim, 1).expect("empty");
    for ops in [vec![create(LOG, WriteMode::Durable), put("k", 20)], vec![record(LOG, 5, 60, &[])]]
    {
        storage::suite::commit(&journal, durable(ops)).expect("space");
    }
    journal.idle();
    drop(journal);
    sim.crash(CrashModel::Kill)
}

fn is_corruption(opened: &Result<JournalEngine, OpenError>) -> bool {
    opened.as_ref().is_err_and(OpenError::is_corruption)
}

#[test]
fn every_flipped_bit_in_durable_group_fails_startup() {
    let sim = small_log();
    let chain = Chain::read(&sim);
    let proven: Vec<_> = chain.proven().collect();
    assert_eq!(proven.len(), 2, "{chain:?}");
    for group in proven {
        let padding = group.range.start + group.header.length;
        for byte in group.range.clone() {
            // All padding bytes are alike, so one bit per byte is enough.
            let bits = if byte < padding { 0..8 } else { byte as u8 % 8..byte as u8 % 8 + 1 };
            for bit in bits {
                assert!(sim.flip_bit(&group.name, byte, bit));
                let opened = open(&sim, 2);
                assert!(is_corruption(&opened), "bit {bit} of byte {byte}: {opened:?}");
                assert!(sim.flip_bit(&group.name, byte, bit));
            }
        }
    }
    assert_eq!(sim.counts_since_start().writes, 0, "a failed startup writes nothing");
    open(&sim, 2).expect("all bits were restored");
}

#[test]
fn checkpoint_marks_its_groups_as_durable() {
    let sim = SimFs::new(1);
    let options = Options { seed: 1, checkpoint_rows: 0, ..Options::default() };
    let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options).expect("empty");
    for number in 0..3 {
        storage::suite::commit(&journal, durable([put("k", number)])).expect("space");
    }
    let last = Chain::read(&sim).groups.pop().expect("just written");
    let open_corrupted = |sim: &SimFs| {
        assert!(sim.flip_bit(&last.name, last.range.start + 80, 3));
        open(sim, 2)
    };
    let before = open_corrupted(&sim.fork(1));
    before.expect("without a commit marker this looks like a torn write");
    assert!(journal.maintain(), "a checkpoint is written");
    let after = open_corrupted(&sim.fork(1));
    assert!(is_corruption(&after), "{after:?}");
    // A missing WAL is corruption too.
    let sim = sim.crash(CrashModel::Kill);
    for name in sim.list("").expect("alive").iter().filter(|name| name.ends_with(".seg")) {
        sim.remove(name).expect("alive");
    }
    assert!(is_corruption(&open(&sim, 2)), "the log is missing");
}

#[test]
fn startup_tolerates_one_corrupt_segment_header_copy() {
    let mut random = Random::new(1);
    let name = small_log().list("").expect("alive").remove(0);
    for seed in 0..200 {
        let sim = small_log();
        let byte = random.below(FIRST_GROUP / 2) as usize;
        let bit = seed as u8;
        let other = byte + FIRST_GROUP as usize / 2;
        assert!(sim.flip_bit(&name, if seed % 2 == 0 { byte } else { other }, bit));
        drop(open(&sim.fork(1), 2).expect("the other copy is good"));
        assert!(sim.flip_bit(&name, if seed % 2 == 0 { other } else { byte }, bit));
        let opened = open(&sim, 2);
        assert!(is_corruption(&opened), "byte {byte}: {opened:?}");
    }
}

#[test]
fn read_never_returns_corrupt_records() {
    let mut unreadable = 0;
    for byte in 0..400 {
        let sim = SimFs::new(1);
        let journal = open(&sim, 1).expect("empty");
        let ops = [create(LOG, WriteMode::Durable), record(LOG, 5, 100, &[])];
        storage::suite::commit(&journal, durable(ops)).expect("space");
        let name = sim.list("").expect("alive").remove(0);
        let good = journal.read(LOG, 0, ALL).expect("good").remove(0);
        assert!(sim.flip_bit(&name, FIRST_GROUP as usize + byte, byte as u8));
        match journal.read(LOG, 0, ALL).expect("damage is skipped").first() {
            Some(read) => assert_eq!(read.bytes, good.bytes),
            None => {
                assert_eq!(journal.damage().len(), 1);
                unreadable += 1;
            }
        }
        storage::suite::commit(&journal, durable([put("k", 20)])).expect("writes still succeed");
    }
    assert!(unreadable > 100, "{unreadable} of 400 bytes belong to the record");
}

#[test]
fn recovery_ignores_group_from_another_use_of_the_disk() {
    // Both forks start from the same WAL. One writes a group, which is then copied into the other.
    let sim = small_log();
    let this = sim.fork(1);
    let other = sim.fork(2);
    let journal = open(&other, 2).expect("good");
    storage::suite::commit(&journal, durable([put("stale", 20)])).expect("space");
    let stale = Chain::read(&other).groups.pop().expect("just written");
    let bytes = other.contents(&stale.name).expect("exists");
    let journal = open(&this, 3).expect("good");
    assert!(this.overwrite(&stale.name, stale.range.start, &bytes[stale.range.clone()]));
    drop(journal);
    let this = this.crash(CrashModel::Kill);
    let journal = open(&this, 4).expect("the foreign group is treated as a torn tail");
    assert_eq!(journal.get("one", b"stale"), None, "this fork never wrote the row");
    assert!(journal.get("one", b"k").is_some());
}

#[test]
fn read_error_fails_startup_without_changes() {
    let names = small_log().list("").expect("alive");
    for at in 0..40 {
        let sim = small_log();
        sim.inject(Fault::ReadFails, at);
        match open(&sim, 2) {
            Ok(_) => {
                assert!(at > 4, "several reads are needed");
                return;
            }
            Err(OpenError::Recovery(recovery::OpenError::Io { .. })) => {}
            Err(error) => panic!("a read error is not corruption: {error}"),
        }
        assert_eq!(sim.list("").expect("alive"), names);
        assert_eq!(sim.counts_since_start().writes, 0);
        open(&sim, 3).expect("the fault fired only once");
    }
    panic!("startup never succeeded");
}

#[test]
fn bad_sector_loses_only_the_records_in_that_sector() {
    let sim = SimFs::new(1);
    let journal = open(&sim, 1).expect("empty");
    storage::suite::commit(&journal, durable([create(LOG, WriteMode::Durable)])).expect("space");
    for byte in 0..3 {
        let write = durable([record(LOG, byte, 100, &[])]);
        storage::suite::commit(&journal, write).expect("space");
    }
    let second = Chain::read(&sim).groups.remove(2);
    assert!(sim.mark_unreadable(&second.name, second.range.start, second.range.end));
    let read =
        |offset| journal.read(LOG, offset, ReadLimits { max_bytes: 1, include_pinned: false });
    let bases = [0, 1, 2].map(|offset| read(offset).expect("damage is skipped")[0].base);
    assert_eq!(bases, [0, 2, 2]);
    assert_eq!(journal.damage()[0].lost.as_ref().expect("a loss").offsets, 1..2);
    storage::suite::commit(&journal, durable([record(LOG, 9, 100, &[])])).expect("space");
}

/// Returns a stopped history with data files of every kind, and the contents of its logs.
pub(crate) fn flushed_history(seed: u64) -> (History, VisibleBatches) {
    let mut history = History::new(seed);
    for round in 0..60 {
        history.act(Action::Write).expect("a healthy disk");
        if round % 4 == 0 {
            history.act(Action::Maintain).expect("a healthy disk");
        }
    }
    history.end(CrashModel::Kill);
    let mut clean = history.fork(1);
    clean.start().expect("a healthy disk");
    let (shown, failed) = read_all(&clean);
    assert_eq!(failed, 0);
    (history, shown)
}

/// The batches of all logs.
pub(crate) type VisibleBatches = BTreeMap<(LogId, u64), Vec<u8>>;

/// Reads all logs. Returns the batches and the number of losses that the engine has reported.
pub(crate) fn read_all(history: &History) -> (VisibleBatches, u64) {
    let journal = history.journal().expect("runs");
    let mut shown = VisibleBatches::new();
    for log in history.oracle.model().logs() {
        let Some(bounds) = journal.bounds(log) else { continue };
        let mut from = bounds.first;
        while from < bounds.end {
            match journal.read(log, from, ReadLimits { max_bytes: 1, include_pinned: false }) {
                Ok(batches) => {
                    let next = batches.last().map_or(bounds.end, |batch| batch.last + 1);
                    let each = batches.into_iter();
                    shown.extend(each.map(|batch| ((log, batch.base), batch.bytes.to_vec())));
                    from = next;
                }

                Err(error) => panic!("{error}"),
            }
        }
    }
    (shown, journal.damage().iter().filter(|damage| damage.lost.is_some()).count() as u64)
}

#[test]
fn flipped_bit_in_data_file_fails_startup_or_is_reported() {
    let mut rejected = 0;
    let mut reported = 0;
    let mut harmless = 0;
    for seed in 0..32 {
        // Most flips hit dead bytes, and the layout of the files differs between runs. The seeds
        // therefore continue until both other outcomes have been seen often enough.
        if seed >= 4 && rejected > 20 && reported > 20 {
            break;
        }

        let (before, clean) = flushed_history(seed);
        let mut random = Random::new(seed.into());
        let names = before.sim.list("").expect("alive").into_iter();
        for name in names.filter(|name| !name.ends_with(".seg") && name != "lock") {
            let length = before.sim.contents(&name).expect("exists").len();
            for attempt in 0..20 {
                let mut history = before.fork(attempt);
                let byte = random.below(length as u64) as usize;
                let bit = attempt as u8;
                assert!(history.sim.flip_bit(&name, byte, bit));
                let place = format!("seed {seed}: bit {bit} of byte {byte} of {name}");
                match history.open_and_keep() {
                    Err(error) if error.is_corruption() => rejected += 1,
                    Err(error) => panic!("{place}: {error}"),
                    Ok(()) => {
                        let (shown, failed) = read_all(&history);
                        for (at, bytes) in &shown {
                            assert_eq!(clean.get(at), Some(bytes), "{place}: {at:?}");
                        }
                        assert!(
                            failed > 0 || shown.len() == clean.len(),
                            "{place}: records are missing without an error"
                        );
                        reported += u64::from(failed > 0);
                        harmless += u64::from(failed == 0);
                    }
                }
            }
        }
    }
    assert!(
        rejected > 20 && reported > 20,
        "{rejected} rejected, {reported} reported, {harmless} harmless"
    );
}

#[test]
fn startup_fails_when_referenced_file_is_missing() {
    let (before, _) = flushed_history(1);
    let names = before.sim.list("").expect("alive");
    // No file references the newest segment, so its loss cannot be detected.
    let newest = names.iter().filter(|name| name.ends_with(".seg")).max().cloned();
    let mut rejected = 0;
    for name in names.into_iter().filter(|name| Some(name) != newest.as_ref()) {
        let mut history = before.fork(1);
        history.sim.remove(&name).expect("exists");
        history.sim.fsync_dir("").expect("syncs");
        match history.open_and_keep() {
            Ok(()) => history.check_again().expect("the file was not needed"),
            Err(error) => {
                assert!(error.is_corruption(), "{name}: {error}");
                rejected += 1;
            }
        }
    }
    assert!(rejected > 5, "{rejected} missing files were detected");
}

#[test]
fn startup_fails_when_manifest_exists_without_segments() {
    let (before, _) = flushed_history(1);
    let mut history = before.fork(1);
    for name in history.sim.list("").expect("alive") {
        if name.ends_with(".seg") {
            history.sim.remove(&name).expect("exists");
        }
    }
    history.sim.fsync_dir("").expect("syncs");
    let error = history.open_and_keep().expect_err("the manifest requires segments");
    assert!(error.is_corruption(), "{error}");
}
