//! Every kind of damage to every kind of file is quarantined and reported with its offsets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::filter::{Filter, WildcardScope};
use storage::suite::commit;
use storage::{Damage, Engine, LogId, Offset, ReadLimits, WriteMode};
use storage_journal::inspect::{DataDir, FileRole};
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::vfs::{self, Vfs};
use storage_journal::{JournalEngine, JournalReplica, OnDamage, OpenError, Options};

use crate::chain::Chain;
use crate::writes::{create, cursor, durable, put, record};

/// A log with dedicated files, and a log in packs whose records a queue references.
const LOGS: [LogId; 2] = [LogId(1), LogId(2)];
const QUEUE: LogId = LogId(3);
const RECORDS: u8 = 40;

type Batches = BTreeMap<(LogId, Offset), Vec<u8>>;

fn options(sim: &SimFs, on_damage: OnDamage) -> Options {
    Options {
        seed: u128::from(sim.operations()),
        segment_bytes: 64 << 10,
        preallocated_segments: 0,
        tail_cache_bytes: 0,
        flush_threshold_segments: 2,
        dedicated_file_min_bytes: 16 << 10,
        flush_bytes_per_second: 0,
        on_damage,
        ..Options::default()
    }
}

fn open(sim: &SimFs, on_damage: OnDamage) -> Result<JournalEngine, OpenError> {
    JournalEngine::open_inline(Arc::new(sim.clone()), options(sim, on_damage))
}

/// Returns a cleanly closed directory with files of every kind, and its batches. The WAL has groups
/// before and after the checkpoint.
fn populated() -> (SimFs, Batches) {
    let sim = SimFs::new(1);
    let journal = open(&sim, OnDamage::Fail).expect("empty");
    let logs = [LOGS[0], LOGS[1], QUEUE].map(|log| create(log, WriteMode::Durable));
    commit(&journal, durable(logs)).expect("space");
    commit(&journal, durable([put("k", 20), cursor(LOGS[0], 0)])).expect("space");
    for byte in 0..RECORDS {
        let ops = [record(LOGS[0], byte, 7_000, &[]), record(LOGS[1], byte, 200, &[QUEUE])];
        commit(&journal, durable(ops)).expect("space");
        while byte < RECORDS - 5 && journal.maintain() {}
    }
    let batches = read_all(&journal);
    assert_eq!(batches.len(), 2 * usize::from(RECORDS));
    journal.close();
    (sim.crash(CrashModel::Kill), batches)
}

fn read_all(journal: &JournalEngine) -> Batches {
    let mut all = Batches::new();
    for log in LOGS {
        let mut from = 0;
        let limits = ReadLimits { max_bytes: 1, include_pinned: true };
        while let Some(batch) = journal.read(log, from, limits).expect("readable").first() {
            all.insert((log, batch.base), batch.bytes.to_vec());
            from = batch.last + 1;
        }
    }
    all
}

fn is_named(damage: &[Damage], log: LogId, offset: Offset) -> bool {
    let mut lost = damage.iter().flat_map(|damage| &damage.lost);
    lost.any(|lost| lost.log == log && lost.offsets.contains(&offset))
}

/// Checks that all batches are intact or named as lost, and returns the number of lost ones.
fn check_losses(journal: &JournalEngine, all: &Batches, case: &str) -> usize {
    let left = read_all(journal);
    let damage = journal.damage();
    assert!(left.iter().all(|(at, bytes)| all.get(at) == Some(bytes)), "{case}: wrong bytes");
    for at in all.keys().filter(|at| !left.contains_key(at)) {
        assert!(is_named(&damage, at.0, at.1), "{case}: {at:?} is not in {damage:#?}");
    }
    for at in left.keys() {
        let certain: Vec<_> = damage
            .iter()
            .filter(|one| one.lost.as_ref().is_some_and(|lost| lost.is_certain))
            .cloned()
            .collect();
        assert!(!is_named(&certain, at.0, at.1), "{case}: {at:?} is readable but in {damage:#?}");
    }
    all.len() - left.len()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Harm {
    Flip(usize),
    ZeroSector(usize),
    BadSector(usize),
    Truncate(usize),
    Remove,
}

impl Harm {
    fn apply(self, sim: &SimFs, name: &str) {
        let bytes = sim.contents(name).expect("exists");
        let sector = |at: usize| at / 4096 * 4096..(at / 4096 * 4096 + 4096).min(bytes.len());
        match self {
            Self::Flip(at) => assert!(sim.flip_bit(name, at, 3)),
            Self::ZeroSector(at) => {
                assert!(sim.overwrite(name, sector(at).start, &vec![0; sector(at).len()]))
            }
            Self::BadSector(at) => {
                assert!(sim.mark_unreadable(name, sector(at).start, sector(at).end))
            }
            Self::Truncate(length) => {
                sim.remove(name).expect("exists");
                let file = sim.create(name).expect("space");
                vfs::write_all(file.as_ref(), &bytes[..length], 0).expect("space");
                file.fdatasync().expect("syncs");
            }
            Self::Remove => sim.remove(name).expect("exists"),
        }
        sim.fsync_dir("").expect("syncs");
    }
}

/// Returns each file that holds acknowledged data, with each kind of damage to it.
fn cases(sim: &SimFs) -> Vec<(String, Harm)> {
    let chain = Chain::read(sim);
    let mut cases = Vec::new();
    let mut kinds = BTreeSet::new();
    for name in sim.list("").expect("alive") {
        let kind = name.rsplit('.').next().expect("a name").to_owned();
        let bytes = sim.contents(&name).expect("exists");
        let end = match kind.as_str() {
            "seg" => match chain.proven().filter(|group| group.name == name).last() {
                Some(group) => group.range.end,
                None => continue,
            },
            "manifest" => bytes.iter().rposition(|byte| *byte != 0).expect("edits") + 1,
            "CURRENT" | "state" | "pack" | "log" | "idx" => bytes.len(),
            _ => continue,
        };
        let middle = if kind == "seg" { 8192 + 1_000 } else { end / 2 };
        let harms = [
            Harm::Flip(30),
            Harm::Flip(middle),
            Harm::Flip(end - 1),
            Harm::ZeroSector(middle),
            Harm::BadSector(middle),
            Harm::Truncate(middle),
            Harm::Truncate(0),
            Harm::Remove,
        ];
        if kinds.insert(kind.clone()) || matches!(kind.as_str(), "seg" | "state") {
            cases.extend(harms.map(|harm| (name.clone(), harm)));
        }
    }
    assert_eq!(kinds.len(), 7, "{kinds:?}");
    cases
}

#[test]
fn startup_quarantines_damage_to_every_kind_of_file() {
    let (intact, all) = populated();
    let mut lossy = 0;
    for (name, harm) in cases(&intact) {
        let sim = intact.fork(1);
        let case = format!("{harm:?} in {name}");
        harm.apply(&sim, &name);
        let journal = open(&sim, OnDamage::Quarantine).unwrap_or_else(|e| panic!("{case}: {e}"));
        let lost = check_losses(&journal, &all, &case);
        lossy += usize::from(lost > 0);
        assert!(journal.get("one", b"k").is_some(), "{case}");
        assert!(lost == 0 || !(name.contains(".state") || name.ends_with(".idx")), "{case}");
        if name.ends_with(".log") {
            // No read finds damage in the copy of the index, which is the end of this file.
            journal.scan_files();
        }
        while journal.maintain() {}
        for log in LOGS {
            let committed = commit(&journal, durable([record(log, 0, 1, &[])])).expect("space");
            assert!(committed.appended[0].base >= RECORDS.into(), "{case}: an offset is reused");
        }
        let damage = journal.damage();
        let is_redundant = name.ends_with(".seg") && harm == Harm::Flip(30);
        assert!(!damage.is_empty() || is_redundant, "{case}: nothing is reported");

        let sim = sim.crash(CrashModel::Power);
        let journal = open(&sim, OnDamage::Fail).unwrap_or_else(|e| panic!("{case}: {e}"));
        assert_eq!(read_all(&journal).len(), all.len() - lost + LOGS.len(), "{case}");
        assert_eq!(journal.damage(), damage, "{case}: the report survives a restart");
    }
    assert!(lossy > 20, "{lossy} cases lost records");
}

#[test]
fn offline_repair_leaves_an_intact_directory() {
    let (intact, all) = populated();
    let repair =
        |sim: &SimFs| storage_journal::repair(Arc::new(sim.clone()), options(sim, OnDamage::Fail));
    assert!(repair(&intact).expect("intact").is_none());
    for (name, harm) in cases(&intact).into_iter().step_by(3) {
        let sim = intact.fork(1);
        let case = format!("{harm:?} in {name}");
        harm.apply(&sim, &name);
        let repaired = repair(&sim).unwrap_or_else(|error| panic!("{case}: {error}"));
        assert!(repaired.is_some_and(|journal| !journal.damage().is_empty()), "{case}");
        assert!(repair(&sim).expect("intact").is_none(), "{case}");
        check_losses(&open(&sim, OnDamage::Fail).expect("repaired"), &all, &case);
    }
}

/// Returns the name of the newest segment and a position in the first record of its groups.
fn newest_record(sim: &SimFs) -> (String, usize) {
    let chain = Chain::read(sim);
    let group = chain.proven().filter(|group| group.header.frames > 0).last().expect("groups");
    (group.name.clone(), group.range.start + 1_000)
}

#[test]
fn flipped_bit_in_wal_loses_one_batch_and_no_other_offset() {
    let (sim, all) = populated();
    let (name, at) = newest_record(&sim);
    Harm::Flip(at).apply(&sim, &name);
    assert!(open(&sim, OnDamage::Fail).is_err_and(|error| error.is_corruption()));
    let journal = open(&sim, OnDamage::Quarantine).expect("repaired");
    assert_eq!(check_losses(&journal, &all, "flip"), 1);
    assert_eq!(LOGS.map(|log| journal.bounds(log).expect("exists").end), [RECORDS.into(); 2]);
    assert_eq!(journal.refs(QUEUE, 0, usize::MAX).len(), RECORDS.into());
    assert!(sim.exists(&format!("{name}.damaged")).expect("alive"));

    journal.clear_damage().expect("cleared");
    assert!(!sim.exists(&format!("{name}.damaged")).expect("alive"));
    let journal = open(&sim.crash(CrashModel::Power), OnDamage::Fail).expect("intact");
    assert_eq!((read_all(&journal).len(), journal.damage()), (all.len() - 1, Vec::new()));
}

#[test]
fn repair_is_repeatable_after_crash_at_every_operation() {
    let (damaged, all) = populated();
    let (name, at) = newest_record(&damaged);
    Harm::ZeroSector(at).apply(&damaged, &name);
    for step in 0.. {
        let sim = damaged.fork(step);
        sim.die_after(step);
        drop(open(&sim, OnDamage::Quarantine));
        let has_finished = !sim.is_dead();
        let sim = sim.crash(CrashModel::Power);
        let case = format!("crash at {step}");
        let journal = open(&sim, OnDamage::Quarantine).unwrap_or_else(|e| panic!("{case}: {e}"));
        assert_eq!(check_losses(&journal, &all, &case), 2, "{case}");
        assert!(journal.bounds(LOGS[0]).expect("exists").end >= RECORDS.into(), "{case}");
        if has_finished {
            assert!(step > 10, "{step} operations");
            break;
        }
    }
}

#[test]
fn damage_while_running_is_skipped_by_queries_and_removed_by_maintenance() {
    let (intact, all) = populated();
    let first =
        |end: &str| intact.list("").expect("alive").into_iter().find(|name| name.ends_with(end));
    let [pack, log] = [".pack", ".log"].map(|end| (first(end).expect("exists"), 200));
    for (name, at) in [newest_record(&intact), pack, log] {
        let sim = intact.fork(1);
        let journal = open(&sim, OnDamage::Fail).expect("intact");
        Harm::Flip(at).apply(&sim, &name);
        let filter = Filter::everything(WildcardScope::All);
        for log in LOGS {
            assert!(journal.seek(log, 0).expect("skips damage").is_some(), "{name}");
            assert!(journal.next(log, &filter, 0).expect("skips damage").is_some(), "{name}");
            journal.offsets(log, &filter, 0..Offset::MAX, usize::MAX).expect("skips damage");
            journal.appended_since(log, 0).expect("skips damage");
        }
        let lost = check_losses(&journal, &all, &name);
        assert!(lost > 0, "{name}");
        journal.idle();
        while journal.maintain() {}
        let records: u64 =
            LOGS.iter().map(|log| journal.bounds(*log).expect("exists").records).sum();
        assert_eq!(records, (all.len() - lost) as u64, "{name}");
        let sim = sim.crash(CrashModel::Power);
        let report = DataDir::open(Arc::new(sim.clone())).expect("unlocked").verify();
        assert_eq!(report.expect("listed").corruptions, [], "{name}");
        assert_eq!(check_losses(&open(&sim, OnDamage::Fail).expect("intact"), &all, &name), lost);
    }
}

#[test]
fn either_copy_of_a_state_table_restores_the_other() {
    let (mut sim, all) = populated();
    let names = sim.list("").expect("alive");
    let table = names.iter().find(|name| name.ends_with(".state")).expect("exists");
    let copy = format!("{table}.copy");
    for name in [&copy, table] {
        Harm::ZeroSector(0).apply(&sim, name);
        let options = Options { flush_threshold_segments: 99, ..options(&sim, OnDamage::Fail) };
        let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options).expect("a copy");
        journal.maintain();
        assert_eq!(journal.damage().last().map(|damage| &damage.file), Some(name));
        assert_eq!(check_losses(&journal, &all, name), 0);
        sim = sim.crash(CrashModel::Power);
    }
    [&copy, table].into_iter().for_each(|name| Harm::ZeroSector(0).apply(&sim, name));
    assert!(open(&sim, OnDamage::Fail).is_err_and(|error| error.is_corruption()));
    check_losses(&open(&sim, OnDamage::Quarantine).expect("repaired"), &all, "both copies");
}

#[test]
fn damaged_state_table_is_replaced_while_running() {
    let (sim, all) = populated();
    let options = Options { checkpoint_rows: 0, ..options(&sim, OnDamage::Fail) };
    let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options).expect("intact");
    let table = sim.list("").expect("alive").into_iter().rfind(|name| name.ends_with(".state"));
    Harm::ZeroSector(0).apply(&sim, &table.expect("exists"));
    for _ in 0..6 {
        commit(&journal, durable([put("other", 20)])).expect("space");
        while journal.maintain() {}
    }
    let journal = open(&sim.crash(CrashModel::Power), OnDamage::Fail).expect("replaced");
    assert_eq!((check_losses(&journal, &all, "table"), journal.damage().len()), (0, 1));
    assert!(journal.get("one", b"k").is_some() && journal.cursors(b"", 9).len() == 1);
    assert_eq!(journal.refs(QUEUE, 0, usize::MAX).len(), RECORDS.into());
}

#[test]
fn file_of_another_version_is_refused_and_never_repaired() {
    let (intact, _) = populated();
    // The length of the checksummed header of each kind of file, its number of copies, and a format.
    let older = [("CURRENT", 64, 1, 1), (".manifest", 4096, 1, 1), (".seg", 4096, 2, 1)];
    let newer = older.map(|(end, length, copies, _)| (end, length, copies, u8::MAX));
    for (end, length, copies, format) in
        older.into_iter().chain(newer).chain([(".state", 64, 1, 2)])
    {
        let sim = intact.fork(1);
        let names = sim.list("").expect("alive");
        let name = names.iter().rfind(|name| name.ends_with(end)).expect("exists");
        let mut header = sim.contents(name).expect("exists")[..length - 4].to_vec();
        header[8] = format;
        header.extend(crc32c::crc32c(&header).to_le_bytes());
        assert!(sim.overwrite(name, 0, &header.repeat(copies)));
        let report = DataDir::open(Arc::new(sim.clone())).expect("unlocked").verify();
        assert_eq!(report.expect("listed").corruptions[0].part, FileRole::OtherVersion, "{name}");
        let contents = || Vec::from_iter(names.iter().map(|name| sim.contents(name)));
        let before = contents();
        assert!(open(&sim, OnDamage::Fail).is_err_and(|error| !error.is_corruption()), "{name}");
        let replica =
            JournalReplica::open_inline(Arc::new(sim.clone()), options(&sim, OnDamage::Fail));
        // A damaged replica would be replaced.
        assert!(
            replica.is_err_and(|error| !matches!(error, OpenError::DamagedReplica(_))),
            "{name}"
        );
        assert!(contents() == before, "{name}: the directory has changed");
        // Real damage in another file must not lead to a repair either.
        if end != "CURRENT" {
            Harm::Flip(30).apply(&sim, "CURRENT");
        }
        let offline = storage_journal::repair(Arc::new(sim.clone()), options(&sim, OnDamage::Fail));
        for error in [open(&sim, OnDamage::Quarantine).err(), offline.err()] {
            let error = error.expect("refused").to_string();
            assert!(
                error.contains(&format!("server version (format {format},"))
                    && !error.contains("corrupt"),
                "{error}"
            );
        }
        assert_eq!(sim.list("").expect("alive"), names, "{name}");
    }
}
