//! Offline inspection detects every relevant flipped bit, reports no false corruption and changes
//! no file.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use storage::{Engine, LogId, WriteMode};
use storage_journal::inspect::{
    Contents, Corruption, DataDir, FileRole, InspectError, Inventory, VerifyReport,
};
use storage_journal::random::Random;
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::vfs::Vfs;
use storage_journal::wal::segment::{FIRST_GROUP, SegmentHeader};
use storage_journal::{JournalEngine, Options, manifest};

use crate::chain::Chain;
use crate::corruption::{VisibleBatches, flushed_history, read_all, small_log};
use crate::history::History;
use crate::writes::{create, durable, put, record};

fn data_dir(sim: &SimFs) -> DataDir {
    DataDir::open(Arc::new(sim.clone())).expect("the directory is not locked")
}

fn verify(sim: &SimFs) -> VerifyReport {
    data_dir(sim).verify().expect("it can be listed")
}

/// Returns the corruption, ignoring a commit marker whose write was interrupted by a crash or a
/// fault. Such a marker looks like a flipped bit, and the other marker is intact.
fn real_corruptions(sim: &SimFs) -> Vec<Corruption> {
    let mut corruptions = verify(sim).corruptions;
    let counts = sim.counts();
    corruptions
        .retain(|d| d.part != FileRole::CommitMarker || counts.deaths + counts.failures == 0);
    corruptions
}

/// Returns the byte ranges that verification must cover. The `inspect` module documents the rest.
fn verified_ranges(sim: &SimFs) -> Vec<(String, Range<usize>)> {
    let chain = Chain::read(sim);
    let mut ranges: Vec<_> =
        chain.proven().map(|group| (group.name.clone(), group.range.clone())).collect();
    let content = manifest::read(sim).expect("good").expect("the manifest exists");
    let oldest = content.wal_oldest.max(chain.newest.map_or(0, |newest| newest.oldest));
    for name in sim.list("").expect("alive") {
        let bytes = sim.contents(&name).expect("exists");
        let whole = match name.rsplit_once('.').map(|(_, end)| end) {
            Some("seg") => {
                let header = SegmentHeader::decode(&bytes).expect("good");
                if header.sequence < oldest { continue } else { FIRST_GROUP as usize }
            }
            Some("free" | "reserve") => continue,
            Some("manifest") => {
                // The last edit ends with its end byte, and only preallocated space follows.
                bytes.iter().rposition(|byte| *byte != 0).expect("edits") + 1
            }
            Some(_) | None if name == "lock" => continue,
            Some(_) | None => bytes.len(),
        };
        ranges.push((name, 0..whole));
    }
    ranges
}

#[test]
fn verify_reports_every_flipped_bit_with_its_file() {
    let mut kinds = BTreeSet::new();
    for seed in 0..4 {
        let (history, _) = flushed_history(seed);
        let sim = &history.sim;
        assert_eq!(verify(sim).corruptions, [], "seed {seed}: the directory starts intact");
        let mut random = Random::new(seed.into());
        for (name, range) in verified_ranges(sim) {
            kinds.insert(name.rsplit_once('.').map_or(name.clone(), |(_, end)| end.to_owned()));
            let edges = [range.start, range.end - 1];
            let within = (0..10).map(|_| random.below(range.len() as u64) as usize + range.start);
            for byte in edges.into_iter().chain(within.collect::<Vec<_>>()) {
                let bit = random.below(8) as u8;
                assert!(sim.flip_bit(&name, byte, bit));
                let corruptions = verify(sim).corruptions;
                let reported = corruptions.iter().any(|corruption| corruption.file == name);
                assert!(
                    reported,
                    "seed {seed}: bit {bit} of byte {byte} of {name}: {corruptions:?}"
                );
                assert!(sim.flip_bit(&name, byte, bit));
            }
        }
        assert_eq!(verify(sim).corruptions, [], "seed {seed}: all bits were restored");
    }
    let all = ["CURRENT", "copy", "idx", "log", "manifest", "pack", "seg", "state"];
    assert_eq!(kinds.iter().map(String::as_str).collect::<Vec<_>>(), all);
}

#[test]
fn verify_checks_every_byte_of_small_wal() {
    let sim = small_log();
    let chain = Chain::read(&sim);
    let name = chain.groups[0].name.clone();
    let end = chain.proven().last().expect("proven").range.end;
    for byte in 0..end {
        assert!(sim.flip_bit(&name, byte, byte as u8 % 8));
        let corruptions = verify(&sim).corruptions;
        let place = corruptions.first().map(|corruption| corruption.position as usize);
        assert!(place.is_some_and(|place| place <= byte), "byte {byte}: {corruptions:?}");
        assert!(sim.flip_bit(&name, byte, byte as u8 % 8));
    }
    assert_eq!(verify(&sim).corruptions, []);
}

#[test]
fn verify_reports_no_corruption_after_crash() {
    for seed in 0..60 {
        let mut history = History::new(seed);
        history.run(40).expect("a valid history");
        for model in [CrashModel::Kill, CrashModel::Power] {
            history.end(model);
            assert_eq!(real_corruptions(&history.sim), [], "seed {seed} after {model:?}");
            history.sim.die_after(seed % 40);
            history.start().expect("startup may crash but must not recover a wrong state");
        }
        history.end(CrashModel::Power);
        assert_eq!(real_corruptions(&history.sim), [], "seed {seed} after a crash during startup");
    }
}

#[test]
fn verify_reports_missing_file_by_name() {
    let (history, _) = flushed_history(1);
    let content = manifest::read(&history.sim).expect("good").expect("the manifest exists");
    let newest = Chain::read(&history.sim).newest.expect("segments").sequence;
    let mut reported = 0;
    for (name, _) in verified_ranges(&history.sim) {
        // A restored directory has no copies until maintenance writes them.
        if name.ends_with(".copy") {
            continue;
        }
        // No file references the newest segment, so its loss cannot be detected.
        if name.ends_with(".seg") && name.contains(&newest.to_string()) {
            continue;
        }
        let sim = history.sim.fork(1);
        if sim.remove(&name).is_ok() {
            let corruptions = verify(&sim).corruptions;
            let found = corruptions.iter().any(|corruption| corruption.file == name);
            assert!(found || name == "CURRENT", "{name}: {corruptions:?}");
            assert!(!corruptions.is_empty(), "{name}");
            reported += 1;
        }
    }
    assert!(reported > content.data_files.len(), "{reported} files were removed");
}

#[test]
fn inspect_changes_nothing_and_excludes_server() {
    let (history, _) = flushed_history(2);
    let sim = &history.sim;
    let before: Vec<_> = files(sim);
    let writes = sim.counts().writes;
    let dir = data_dir(sim);
    dir.verify().expect("listed");
    dir.inspect().expect("listed");
    dir.contents().expect("good");
    assert_eq!(files(sim), before);
    assert_eq!(sim.counts().writes, writes);
    let open = || JournalEngine::open_inline(Arc::new(sim.clone()), Options::default());
    assert!(open().is_err(), "the lock excludes a server");
    drop(dir);
    let journal = open().expect("good");
    let rejected = DataDir::open(Arc::new(sim.clone()));
    assert!(matches!(rejected, Err(InspectError::InUse)), "{rejected:?}");
    drop(journal);
    let empty = DataDir::open(Arc::new(SimFs::new(1)));
    assert!(matches!(empty, Err(InspectError::NotADataDir)), "{empty:?}");
}

fn files(sim: &SimFs) -> Vec<(String, Vec<u8>)> {
    let names = sim.list("").expect("alive").into_iter();
    names.map(|name| (name.clone(), sim.contents(&name).expect("exists"))).collect()
}

fn batches(contents: &Contents) -> VisibleBatches {
    let mut shown = VisibleBatches::new();
    for log in contents.logs() {
        let mut take = |batch: &storage::StoredBatch| {
            shown.insert((log.log, batch.base), batch.bytes.to_vec());
            ControlFlow::Continue(())
        };
        assert_eq!(contents.read(log.log, 0, &mut take).expect("readable").damaged, []);
    }
    shown
}

#[test]
fn inspect_reads_same_data_as_server() {
    for seed in 0..4 {
        let (history, _) = flushed_history(seed);
        let contents = data_dir(&history.sim).contents().expect("good");
        let shown = batches(&contents);
        let rows: Vec<_> = contents.tables();
        let mut served = history.fork(1);
        served.start().expect("a healthy disk");
        let (expected, failed) = read_all(&served);
        assert_eq!(failed, 0);
        // In-memory logs are empty after a restart and store nothing on disk.
        assert_eq!(shown, expected, "seed {seed}");
        let journal = served.journal().expect("runs");
        for (table, count) in rows {
            let ours = contents.rows(&table, b"", usize::MAX);
            assert_eq!(ours.len(), count);
            let table: &'static str = table.leak();
            assert_eq!(ours, journal.scan(table, b"", usize::MAX), "seed {seed}");
        }
    }
}

#[test]
fn inspect_reads_records_before_corruption_and_reports_it() {
    let sim = SimFs::new(1);
    let log = LogId(1);
    let journal =
        JournalEngine::open_inline(Arc::new(sim.clone()), Options::default()).expect("empty");
    storage::suite::commit(&journal, durable([create(log, WriteMode::Durable)])).expect("space");
    for value in 0..3 {
        storage::suite::commit(&journal, durable([record(log, value, 60, &[])])).expect("space");
    }
    storage::suite::commit(&journal, durable([put("k", 20)])).expect("space");
    drop(journal);
    let sim = sim.crash(CrashModel::Kill);
    let third = Chain::read(&sim).groups.remove(2);
    assert!(sim.flip_bit(&third.name, third.range.start + 100, 3));
    let contents = data_dir(&sim).contents().expect("readable up to the corruption");
    assert_eq!(contents.corruptions().len(), 1, "{:?}", contents.corruptions());
    assert_eq!(batches(&contents).len(), 1);
}

#[test]
fn inventory_is_consistent() {
    let (history, shown) = flushed_history(3);
    let inventory: Inventory = data_dir(&history.sim).inspect().expect("listed");
    assert_eq!(inventory.corruptions, []);
    assert!(!inventory.segments.is_empty() && !inventory.tables.is_empty());
    assert!(inventory.durable_lsn <= inventory.last_lsn);
    let groups: u64 = inventory.segments.iter().map(|segment| segment.groups).sum();
    let first = inventory.segments[0].first_lsn;
    assert_eq!(first + groups - 1, inventory.last_lsn, "LSNs are consecutive");
    assert!(
        inventory
            .data_files
            .iter()
            .any(|data_file| data_file.records > 0 && data_file.dead <= data_file.records)
    );
    let logs: BTreeSet<_> = shown.keys().map(|(log, _)| *log).collect();
    let visible = inventory.logs.iter().filter(|log| log.bounds.records > 0);
    assert_eq!(visible.map(|log| log.log).collect::<BTreeSet<_>>(), logs);
}
