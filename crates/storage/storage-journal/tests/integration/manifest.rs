//! The manifest keeps acknowledged edits after any crash, and does not mistake corruption for a
//! torn write.

use std::io;
use std::sync::Arc;

use storage_journal::files::FileId;
use storage_journal::files::data_file::DataFileKind;
use storage_journal::manifest::{
    self, ApplyError, DataFileMeta, Edit, EditError, Manifest, ManifestState, OpenError, StateFile,
};
use storage_journal::random::Random;
use storage_journal::sim::{CrashModel, Fault, SimFs};
use storage_journal::vfs::{Lock, Vfs, VfsFile, write_all};

const DIR_ID: [u8; 16] = *b"folder identity!";
const LOG_BYTES: u32 = 16 << 10;

/// A file system that ignores file syncs or directory syncs.
#[derive(Debug, Default)]
struct NoSyncFs {
    inner: Option<Arc<dyn Vfs>>,
    no_file_sync: bool,
    no_dir_sync: bool,
}

impl NoSyncFs {
    fn inner(&self) -> &Arc<dyn Vfs> {
        self.inner.as_ref().expect("always set")
    }

    fn file(&self, file: Arc<dyn VfsFile>) -> Arc<dyn VfsFile> {
        Arc::new(NoSyncFile { file, no_sync: self.no_file_sync })
    }
}

impl Vfs for NoSyncFs {
    fn create(&self, name: &str) -> io::Result<Arc<dyn VfsFile>> {
        Ok(self.file(self.inner().create(name)?))
    }
    fn open(&self, name: &str) -> io::Result<Arc<dyn VfsFile>> {
        Ok(self.file(self.inner().open(name)?))
    }
    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.inner().create_dir(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner().rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner().remove(name)
    }
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.inner().list(dir)
    }
    fn fsync_dir(&self, dir: &str) -> io::Result<()> {
        if self.no_dir_sync { Ok(()) } else { self.inner().fsync_dir(dir) }
    }
    fn lock(&self, name: &str) -> io::Result<Box<dyn Lock>> {
        self.inner().lock(name)
    }
}

#[derive(Debug)]
struct NoSyncFile {
    file: Arc<dyn VfsFile>,
    no_sync: bool,
}

impl VfsFile for NoSyncFile {
    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.file.pread(buffer, position)
    }
    fn pwrite(&self, bytes: &[u8], position: u64) -> io::Result<usize> {
        self.file.pwrite(bytes, position)
    }
    fn fdatasync(&self) -> io::Result<()> {
        if self.no_sync { Ok(()) } else { self.file.fdatasync() }
    }
    fn allocate(&self, length: u64) -> io::Result<()> {
        self.file.allocate(length)
    }
    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }
}

fn shared(sim: &SimFs) -> Arc<dyn Vfs> {
    Arc::new(sim.clone())
}

fn create(sim: &SimFs) -> Manifest {
    let (manifest, _) = Manifest::create_sized(shared(sim), ManifestState::new(DIR_ID), LOG_BYTES)
        .expect("creates");
    manifest
}

fn open(sim: &SimFs) -> Result<(Manifest, ManifestState), OpenError> {
    Manifest::open(shared(sim)).map(|found| found.expect("there is a manifest"))
}

/// Applies an edit independently of the code under test.
fn after(content: &ManifestState, edit: &Edit) -> ManifestState {
    let mut next = content.clone();
    next.data_files.extend(edit.add_files.clone());
    next.data_files.retain(|id, _| !edit.remove_files.contains(id));
    next.state = edit.state.clone().unwrap_or(next.state);
    next.lsn = edit.lsn.unwrap_or(next.lsn);
    next.wal_oldest = edit.wal_oldest.unwrap_or(next.wal_oldest);
    next.boot = edit.boot.unwrap_or(next.boot);
    next
}

/// Returns a random valid edit.
fn edit(random: &mut Random, content: &ManifestState, ids: &mut u32) -> Edit {
    let mut edit = Edit::default();
    let mut fresh = || {
        *ids += 1;
        FileId::new(content.boot, *ids)
    };
    let added = if random.chance(5) { 500 } else { random.below(4) };
    for _ in 0..added {
        let base = random.below(1000);
        let kind =
            if random.chance(50) { DataFileKind::Pack } else { DataFileKind::Dedicated { base } };
        edit.add_files.insert(
            fresh(),
            DataFileMeta {
                kind,
                bytes: random.below(1 << 40),
                saved_bytes: random.below(1 << 40),
                awaits_compression: random.chance(50),
                is_fragmented: random.chance(50),
            },
        );
    }
    let some = random.below(90);
    for id in content.data_files.keys() {
        if random.chance(some) {
            edit.remove_files.push(*id);
        }
    }
    if random.chance(40) {
        let mut state = content.state.clone();
        if random.chance(30) {
            state.clear();
        }
        state.push(StateFile { id: fresh(), bytes: random.below(1 << 30) });
        edit.state = Some(state);
        edit.lsn = Some(content.lsn + random.below(100));
    }
    edit.wal_oldest = random.chance(40).then(|| content.wal_oldest + random.below(3));
    edit.boot = random.chance(10).then(|| content.boot + 1);
    edit
}

/// `Ok`, or a description of the violation.
type CheckResult = Result<(), String>;

/// A data directory that goes through many crashes.
struct History {
    sim: SimFs,
    random: Random,
    wrap_vfs: fn(Arc<dyn Vfs>) -> Arc<dyn Vfs>,
    ids: u32,
    /// The states that the next startup may recover.
    allowed: Vec<Option<ManifestState>>,
}

impl History {
    fn new(seed: u64, wrap_vfs: fn(Arc<dyn Vfs>) -> Arc<dyn Vfs>) -> Self {
        let random = Random::new(u128::from(seed) << 64);
        Self { sim: SimFs::new(seed), random, wrap_vfs, ids: 0, allowed: vec![None] }
    }

    fn start(&mut self) -> Result<Option<Manifest>, String> {
        let vfs = (self.wrap_vfs)(shared(&self.sim));
        match Manifest::open(vfs.clone()) {
            Ok(Some((manifest, content))) => {
                if !self.allowed.contains(&Some(content.clone())) {
                    return Err(format!("found {content:?}\nwanted one of {:?}", self.allowed));
                }
                self.allowed = vec![Some(content)];
                Ok(Some(manifest))
            }
            Ok(None) if !self.allowed.contains(&None) => Err("the manifest is gone".into()),
            Ok(None) => {
                let initial = ManifestState::new(DIR_ID);
                let created = Manifest::create_sized(vfs, initial.clone(), 8 << 10);
                self.allowed = vec![Some(initial)];
                if created.is_err() {
                    self.allowed.push(None);
                }
                Ok(created.ok().map(|(manifest, _)| manifest))
            }
            Err(OpenError::Io { .. }) => Ok(None),
            Err(error) => Err(format!("startup failed: {error}")),
        }
    }

    fn round(&mut self) -> CheckResult {
        if self.random.chance(50) {
            self.sim.die_after(self.random.below(60));
        }
        for (fault, percent) in
            [(Fault::NoSpace, 20), (Fault::ShortWrite, 20), (Fault::SyncFails, 15)]
        {
            if self.random.chance(percent) {
                self.sim.inject(fault, self.random.below(20));
            }
        }
        if let Some(mut manifest) = self.start()? {
            self.work(&mut manifest)?;
        }
        let model = if self.random.chance(60) { CrashModel::Power } else { CrashModel::Kill };
        if self.random.chance(20) {
            self.sim.evict();
        }
        self.sim = self.sim.crash(model);
        if self.random.chance(20) {
            self.sim.evict();
        }
        Ok(())
    }

    fn work(&mut self, manifest: &mut Manifest) -> CheckResult {
        for _ in 0..self.random.below(15) {
            let before = manifest.content().clone();
            let edit = edit(&mut self.random, &before, &mut self.ids);
            let wanted = after(&before, &edit);
            let applied = manifest.apply(&edit);
            let now = if applied.is_ok() { &wanted } else { &before };
            if manifest.content() != now {
                return Err(format!("wrong state after {applied:?}"));
            }
            match applied {
                Ok(()) => self.allowed = vec![Some(wanted)],
                Err(ApplyError::NotWritten(_)) if !self.sim.is_dead() => {}
                Err(ApplyError::NotWritten(_) | ApplyError::SyncFailed(_)) => {
                    self.allowed.push(Some(wanted));
                    let dead = self.sim.is_dead();
                    let again = manifest.apply(&edit);
                    let poisoned = matches!(again, Err(ApplyError::Poisoned));
                    return if poisoned || dead { Ok(()) } else { Err("not poisoned".into()) };
                }
                Err(error) => return Err(format!("edit failed: {error}")),
            }
            if self.random.chance(10) {
                let synced = manifest.sync_commit_marker();
                if manifest.is_poisoned() {
                    return if synced.is_err() { Ok(()) } else { Err("poisoned".into()) };
                }
            }
        }
        Ok(())
    }
}

fn run_history(seed: u64, wrap_vfs: fn(Arc<dyn Vfs>) -> Arc<dyn Vfs>) -> CheckResult {
    let mut history = History::new(seed, wrap_vfs);
    for round in 0..10 {
        history.round().map_err(|message| format!("seed {seed} round {round}: {message}"))?;
    }
    history.start().map_err(|message| format!("seed {seed} at the end: {message}"))?;
    Ok(())
}

#[test]
fn manifest_keeps_acknowledged_edits_and_drops_rejected_ones_across_crashes() {
    let seeds = std::env::var("CRASH_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    for seed in 0..seeds.unwrap_or(300) {
        run_history(seed, |vfs| vfs).unwrap_or_else(|message| panic!("{message}"));
    }
}

#[test]
fn manifest_history_detects_missing_fsync() {
    let no_file_sync: fn(Arc<dyn Vfs>) -> Arc<dyn Vfs> =
        |vfs| Arc::new(NoSyncFs { inner: Some(vfs), no_file_sync: true, ..NoSyncFs::default() });
    let no_dir_sync: fn(Arc<dyn Vfs>) -> Arc<dyn Vfs> =
        |vfs| Arc::new(NoSyncFs { inner: Some(vfs), no_dir_sync: true, ..NoSyncFs::default() });
    for wrap_vfs in [no_file_sync, no_dir_sync] {
        let caught = (0..20).filter(|seed| run_history(*seed, wrap_vfs).is_err()).count();
        assert!(caught > 15, "{caught} of 20 histories without fsync were detected");
    }
}

/// Returns ten edits, enough to rotate the manifest twice, with the state after each.
fn script() -> Vec<(Edit, ManifestState)> {
    let mut random = Random::new(5);
    let mut ids = 0;
    let mut content = ManifestState::new(DIR_ID);
    let mut script = Vec::new();
    for _ in 0..10 {
        let edit = edit(&mut random, &content, &mut ids);
        content = after(&content, &edit);
        script.push((edit, content.clone()));
    }
    script
}

#[test]
fn manifest_edit_is_atomic_under_crash_at_any_operation() {
    let script = script();
    for model in [CrashModel::Power, CrashModel::Kill] {
        let mut finished = false;
        for operation in 0.. {
            for seed in 0..4 {
                let sim = SimFs::new(seed * 1000 + operation);
                sim.die_after(operation);
                let initial = ManifestState::new(DIR_ID);
                let created = Manifest::create_sized(shared(&sim), initial.clone(), LOG_BYTES);
                let mut allowed = vec![Some(initial)];
                finished = created.is_ok();
                match created {
                    Err(_) => allowed.push(None),
                    Ok((mut manifest, _)) => {
                        for (edit, content) in &script {
                            let applied = manifest.apply(edit);
                            if applied.is_ok() {
                                allowed.clear();
                            }
                            allowed.push(Some(content.clone()));
                            finished = applied.is_ok();
                            if applied.is_err() {
                                break;
                            }
                        }
                    }
                }
                let sim = sim.crash(model);
                let found = Manifest::open(shared(&sim)).expect("opens after any crash");
                let found = found.map(|(_, content)| content);
                assert!(allowed.contains(&found), "{model:?} {operation} seed {seed}: {found:?}");
                let sim = sim.crash(CrashModel::Power);
                let again = Manifest::open(shared(&sim)).expect("opens").map(|(_, one)| one);
                assert_eq!(again, found, "{model:?} {operation}: the recovered state is durable");
            }
            if finished {
                break;
            }
        }
        assert!(finished);
    }
}

#[test]
fn manifest_fault_either_rejects_edit_or_poisons() {
    let script = script();
    for (fault, rejects, poisons) in [
        (Fault::NoSpace, true, false),
        (Fault::ShortWrite, false, false),
        (Fault::SyncFails, false, true),
    ] {
        let mut rejected = 0;
        let mut poisoned = 0;
        for after in 0..60 {
            let sim = SimFs::new(after);
            let mut manifest = create(&sim);
            sim.inject(fault, after);
            let mut before = ManifestState::new(DIR_ID);
            for (edit, content) in &script {
                match manifest.apply(edit) {
                    Ok(()) => {}
                    Err(ApplyError::NotWritten(_)) => {
                        rejected += 1;
                        assert_eq!(manifest.content(), &before);
                        // A restart at this point would find the previous state.
                        assert_eq!(manifest::read(&sim).expect("valid"), Some(before.clone()));
                        manifest.apply(edit).expect("the fault has fired");
                    }
                    Err(ApplyError::SyncFailed(_)) => {
                        poisoned += 1;
                        assert!(manifest.is_poisoned() && manifest.content() == &before);
                        assert!(matches!(manifest.apply(edit), Err(ApplyError::Poisoned)));
                        assert!(matches!(manifest.sync_commit_marker(), Err(ApplyError::Poisoned)));
                        let sim = sim.crash(CrashModel::Kill);
                        if after % 2 == 0 {
                            sim.evict();
                        }
                        let (_, found) = open(&sim).expect("opens");
                        assert!(found == before || found == *content);
                        sim.evict();
                        let (_, again) = open(&sim.crash(CrashModel::Power)).expect("opens");
                        assert_eq!(again, found, "the recovered state is durable");
                        break;
                    }
                    Err(error) => panic!("{error}"),
                }
                before = content.clone();
            }
        }
        assert_eq!((rejected > 5, poisoned > 15), (rejects, poisons), "{rejected} {poisoned}");
        assert!((rejected == 0) != rejects && (poisoned == 0) != poisons);
    }
}

/// Returns the name of the only manifest file.
fn file(sim: &SimFs) -> String {
    let names = sim.list("").expect("alive");
    let mut names = names.into_iter().filter(|name| name.ends_with(".manifest"));
    let name = names.next().expect("there is one");
    assert_eq!(names.next(), None, "one manifest only");
    name
}

/// Returns a manifest with two acknowledged edits, its state, and its state before the last edit.
fn two_edits() -> (SimFs, Manifest, ManifestState, ManifestState) {
    let sim = SimFs::new(1);
    let mut manifest = create(&sim);
    let mut before = manifest.content().clone();
    for lsn in [10, 20] {
        before = manifest.content().clone();
        let ids = [FileId::new(1, lsn), FileId::new(1, lsn + 1)];
        let data_file = DataFileMeta {
            kind: DataFileKind::Dedicated { base: 7 },
            bytes: 8,
            saved_bytes: 9,
            awaits_compression: true,
            is_fragmented: false,
        };
        let edit = Edit {
            add_files: ids.into_iter().map(|id| (id, data_file)).collect(),
            lsn: Some(lsn.into()),
            ..Edit::default()
        };
        manifest.apply(&edit).expect("applies");
    }
    let content = manifest.content().clone();
    (sim, manifest, content, before)
}

const EDITS_AT: usize = 12_288;
/// The end of the edits of [`two_edits`].
const END: usize = EDITS_AT + 3 * 4096;

#[test]
fn manifest_detects_every_flipped_bit_in_acknowledged_edits() {
    let (sim, mut manifest, content, _) = two_edits();
    manifest.sync_commit_marker().expect("syncs");
    let name = file(&sim);
    let length = sim.contents(&name).expect("there").len();
    assert_eq!(length, EDITS_AT + 4096 + LOG_BYTES as usize);
    for byte in 0..length {
        let block = byte % 4096;
        let one = byte as u8 % 8;
        let bits = if (160..4080).contains(&block) { one..one + 1 } else { 0..8 };
        for bit in bits {
            sim.flip_bit(&name, byte, bit);
            let found = manifest::read(&sim);
            let acknowledged = byte < 4096 || (EDITS_AT..END).contains(&byte);
            match found {
                Err(OpenError::Corrupt { .. }) => assert!(acknowledged, "byte {byte} bit {bit}"),
                Ok(Some(found)) => {
                    // The commit marker is stored twice, and the space after the edits is unused.
                    assert!(!acknowledged, "byte {byte} bit {bit} was not detected");
                    assert_eq!(found, content);
                }
                other => panic!("byte {byte} bit {bit}: {other:?}"),
            }
            sim.flip_bit(&name, byte, bit);
        }
    }
    for byte in 0..64 {
        for bit in 0..8 {
            sim.flip_bit("CURRENT", byte, bit);
            let found = open(&sim);
            assert!(matches!(found, Err(OpenError::Corrupt { .. })), "byte {byte} bit {bit}");
            sim.flip_bit("CURRENT", byte, bit);
        }
    }
    assert_eq!(open(&sim).expect("all bits were restored").1, content);
}

#[test]
fn manifest_detects_corrupt_last_edit_after_commit_marker() {
    let (sim, _, _, _) = two_edits();
    let name = file(&sim);
    let killed = sim.crash(CrashModel::Kill);
    killed.flip_bit(&name, END - 4096 + 40, 1);
    assert!(
        matches!(open(&killed), Err(OpenError::Corrupt { .. })),
        "the commit marker was written"
    );

    for seed in 0..20 {
        let sim = SimFs::new(seed);
        let mut manifest = create(&sim);
        manifest.apply(&Edit { boot: Some(1), ..Edit::default() }).expect("applies");
        manifest.sync_commit_marker().expect("syncs");
        let cut = sim.crash(CrashModel::Power);
        cut.flip_bit(&file(&cut), EDITS_AT + 4096 + 40, 1);
        assert!(
            matches!(open(&cut), Err(OpenError::Corrupt { .. })),
            "the commit marker was synced"
        );
    }
}

#[test]
fn manifest_treats_corrupt_last_edit_without_marker_as_torn() {
    let mut detected = 0;
    let mut dropped = 0;
    for seed in 0..40 {
        let sim = SimFs::new(seed);
        let mut manifest = create(&sim);
        manifest.apply(&Edit { boot: Some(1), ..Edit::default() }).expect("applies");
        let cut = sim.crash(CrashModel::Power);
        cut.flip_bit(&file(&cut), EDITS_AT + 4096 + 40, 1);
        match open(&cut) {
            Err(OpenError::Corrupt { .. }) => detected += 1,
            Ok((_, content)) => {
                assert_eq!(content, ManifestState::new(DIR_ID));
                dropped += 1;
            }
            Err(error) => panic!("{error}"),
        }
    }
    assert!(detected > 0 && dropped > 0, "{detected} {dropped}");
}

#[test]
fn manifest_uses_preallocated_space_on_full_disk() {
    let sim = SimFs::new(1);
    let (mut manifest, _) =
        Manifest::create_sized(shared(&sim), ManifestState::new(DIR_ID), 64 << 10)
            .expect("creates");
    sim.set_capacity(Some(sim.used_bytes()));
    let edit = |lsn| Edit { lsn: Some(lsn), ..Edit::default() };
    for lsn in 1..=16 {
        manifest.apply(&edit(lsn)).expect("there is space for 16");
    }
    for _ in 0..3 {
        let rejected = manifest.apply(&edit(17));
        assert!(matches!(rejected, Err(ApplyError::NotWritten(_))), "{rejected:?}");
        assert_eq!(manifest.content().lsn, 16);
    }
    assert_eq!(sim.list("").expect("alive").len(), 2, "the failed attempts leave no files");
    sim.set_capacity(None);
    for lsn in 17..=100 {
        manifest.apply(&edit(lsn)).expect("there is space");
    }
    assert_eq!(sim.list("").expect("alive").len(), 2, "CURRENT and one manifest");
    let sim = sim.crash(CrashModel::Power);
    assert_eq!(open(&sim).expect("opens").1.lsn, 100);
}

#[test]
fn manifest_recovers_in_place_on_full_disk() {
    for seed in 0..40 {
        let sim = SimFs::new(seed);
        let mut manifest = create(&sim);
        sim.inject(Fault::SyncFails, 0);
        let edit = Edit { boot: Some(1), ..Edit::default() };
        assert!(matches!(manifest.apply(&edit), Err(ApplyError::SyncFailed(_))));
        let sim = sim.crash(if seed % 2 == 0 { CrashModel::Kill } else { CrashModel::Power });
        sim.set_capacity(Some(sim.used_bytes()));
        let opened = open(&sim).expect("opens");
        let sim = sim.crash(CrashModel::Power);
        assert_eq!(open(&sim).expect("opens").1, opened.1);
    }
}

/// Returns a disk with these files.
fn dir_with(files: &[(&str, &[u8])]) -> SimFs {
    let sim = SimFs::new(1);
    for (name, bytes) in files {
        write_all(sim.create(name).expect("new").as_ref(), bytes, 0).expect("writes");
    }
    sim
}

#[test]
fn manifest_dropped_tail_never_reappears() {
    let mut dropped = 0;
    for seed in 0..40 {
        let sim = SimFs::new(seed);
        let mut manifest = create(&sim);
        manifest.apply(&Edit { boot: Some(1), ..Edit::default() }).expect("applies");
        let sim = sim.crash(CrashModel::Power);
        let name = file(&sim);
        sim.flip_bit(&name, EDITS_AT + 4096 + 40, 1);
        if let Ok((_, content)) = open(&sim) {
            assert_eq!(content, ManifestState::new(DIR_ID));
            let sim = sim.crash(CrashModel::Power);
            sim.flip_bit(&name, EDITS_AT + 4096 + 40, 1);
            assert_eq!(open(&sim).expect("opens").1, content, "seed {seed}");
            dropped += 1;
        }
    }
    assert!(dropped > 5, "{dropped}");
}

#[test]
fn manifest_detects_corrupt_edit_from_following_edit_without_markers() {
    let (sim, _, _, before) = two_edits();
    let name = file(&sim);
    let current = sim.contents("CURRENT").expect("there");
    let mut bytes = sim.contents(&name).expect("there");
    let fresh = SimFs::new(1);
    drop(create(&fresh));
    let fresh = fresh.contents(&name).expect("the same identity");
    bytes[4096..EDITS_AT].copy_from_slice(&fresh[4096..EDITS_AT]);
    for (edit, followed) in [(0, true), (1, true), (2, false)] {
        let mut bytes = bytes.clone();
        bytes[EDITS_AT + edit * 4096 + 40] ^= 1;
        match open(&dir_with(&[(&name, &bytes), ("CURRENT", &current)])) {
            Ok((_, content)) => assert!(!followed && content == before),
            Err(OpenError::Corrupt { .. }) => assert!(followed),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn manifest_falls_back_to_older_marker_after_partial_write() {
    for seed in 0..10 {
        let sim = SimFs::new(seed);
        let mut manifest = create(&sim);
        for boot in 1..=2 {
            if boot == 2 {
                // The first write is the edit, and the second is its commit marker.
                sim.inject(Fault::NoSpace, 1);
            }
            manifest.apply(&Edit { boot: Some(boot), ..Edit::default() }).expect("applies");
        }
        let name = file(&sim);
        let current = sim.contents("CURRENT").expect("there");
        let found = manifest::read(&sim).expect("valid").expect("there");
        assert_eq!(found.boot, 2);
        let mut bytes = sim.contents(&name).expect("there");
        bytes[EDITS_AT + 4096..].fill(0);
        let lost = open(&dir_with(&[(&name, &bytes), ("CURRENT", &current)]));
        assert!(
            matches!(lost, Err(OpenError::Corrupt { .. })),
            "a commit marker covers the first edit"
        );
    }
}

#[test]
fn manifest_open_fails_when_file_is_missing_or_swapped() {
    let (sim, _, content, _) = two_edits();
    let name = file(&sim);
    let bytes = sim.contents(&name).expect("there");
    let current = sim.contents("CURRENT").expect("there");
    let rejected =
        |files: &[(&str, &[u8])]| open(&dir_with(files)).map(|_| ()).expect_err("rejected");

    let both = [(name.as_str(), bytes.as_slice()), ("CURRENT", &current)];
    assert_eq!(open(&dir_with(&both)).expect("opens").1, content);
    assert!(matches!(rejected(&both[..1]), OpenError::CurrentMissing { newest: 1 }));
    assert!(matches!(rejected(&both[1..]), OpenError::ManifestMissing { number: 1 }));
    for length in [0, 10, 63] {
        assert!(matches!(
            rejected(&[both[0], ("CURRENT", &current[..length])]),
            OpenError::Corrupt { .. }
        ));
    }
    for length in [0, 100, 4096, 12_288, 12_290, 16_384, 20_480] {
        let error = rejected(&[(&name, &bytes[..length]), both[1]]);
        assert!(matches!(error, OpenError::Corrupt { .. }), "{length}: {error}");
    }

    // A manifest of the same name from another data directory.
    let other = SimFs::new(1);
    drop(
        Manifest::create_sized(shared(&other), ManifestState::new([1; 16]), LOG_BYTES)
            .expect("new"),
    );
    let foreign = other.contents(&name).expect("there");
    assert!(matches!(rejected(&[(&name, &foreign), both[1]]), OpenError::Corrupt { .. }));

    // A stale CURRENT from before the rotation.
    let mut manifest = open(&sim).expect("opens").0;
    while file(&sim) == name {
        let boot = manifest.content().boot + 1;
        manifest.apply(&Edit { boot: Some(boot), ..Edit::default() }).expect("applies");
    }
    let newer = file(&sim);
    let newer_bytes = sim.contents(&file(&sim)).expect("there");
    let error = rejected(&[both[0], both[1], (&newer, &newer_bytes)]);
    assert!(matches!(error, OpenError::CurrentOld { current: 1, newer: 2 }), "{error}");
}

#[test]
fn manifest_open_fails_on_read_error() {
    let (sim, _, content, _) = two_edits();
    for after in 0..2 {
        sim.inject(Fault::ReadFails, after);
        assert!(matches!(open(&sim), Err(OpenError::Io { .. })));
        assert_eq!(open(&sim).expect("the fault has fired").1, content);
    }
}

#[test]
fn manifest_is_absent_in_new_dir_and_cannot_be_created_twice() {
    let sim = SimFs::new(1);
    sim.create("00000000000000000001.seg").expect("another file");
    assert!(Manifest::open(shared(&sim)).expect("nothing there").is_none());
    assert_eq!(manifest::read(&sim).expect("nothing there"), None);
    drop(create(&sim));
    let again = Manifest::create(shared(&sim), ManifestState::new(DIR_ID));
    assert_eq!(again.expect_err("there is one").kind(), io::ErrorKind::AlreadyExists);
}

#[test]
fn manifest_rejects_invalid_edit_without_writing() {
    let (sim, mut manifest, content, _) = two_edits();
    let operations = sim.operations();
    let unknown = Edit { remove_files: vec![FileId(99)], ..Edit::default() };
    let rejected = manifest.apply(&unknown);
    assert!(matches!(rejected, Err(ApplyError::Invalid(EditError::Unknown(FileId(99))))));
    assert_eq!((manifest.content(), sim.operations()), (&content, operations));
}

#[test]
fn manifest_reopen_writes_nothing_after_kill() {
    let (sim, manifest, content, _) = two_edits();
    drop(manifest);
    let sim = sim.crash(CrashModel::Kill);
    let operations = sim.operations();
    assert_eq!(open(&sim).expect("opens").1, content);
    assert_eq!(sim.operations(), operations, "the commit marker covers the last edit");
}

#[test]
fn manifest_format_matches_golden_bytes() {
    let (sim, _, _, _) = two_edits();
    let name = file(&sim);
    assert_eq!(name, "00000000000000000001.manifest");
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let mut lines = Vec::new();
    for file in ["CURRENT", name.as_str()] {
        for (line, bytes) in sim.contents(file).expect("there").chunks(32).enumerate() {
            if bytes.iter().any(|byte| *byte != 0) {
                lines.push(format!("{:05x} {}", line * 32, hex(bytes)));
            }
        }
    }
    assert_eq!(lines, GOLDEN, "{lines:#?}");
}

const GOLDEN: &[&str] = &[
    "00000 524d51435552525408000000000000000000000000000000666f6c6465722069",
    "00020 64656e74697479210100000000000000bfcd565d00000000000000005d1dbdd3",
    "00000 524d514d414e494608000000000000000000000000000000666f6c6465722069",
    "00020 64656e7469747921010000000000000001000000000000000040000000000000",
    "00fe0 00000000000000000000000000000000000000000000000000000000bfcd565d",
    "01000 524d515749544e53030000000000000000000000000000000000000000000000",
    "01020 00000000000000000000000000000000000000000000000000000000e4ed2233",
    "02000 524d515749544e53020000000000000000000000000000000000000000000000",
    "02020 000000000000000000000000000000000000000000000000000000004e194c97",
    "03000 454449541c0000000100000000000000bfcd565d01000000a5be493000000000",
    "03020 0100000000020000000000000000030000000000000000040000000000000000",
    "03fe0 00000000000000000000000000000000000000000000000000000000000000ed",
    "04000 45444954520000000200000000000000a5be4930020000002adff6c200000000",
    "04020 020a0000000000000005020000000a0000000100000001070000000000000008",
    "04040 000000000000000900000000000000010b000000010000000107000000000000",
    "04060 0008000000000000000900000000000000010000000000000000000000000000",
    "04fe0 00000000000000000000000000000000000000000000000000000000000000ed",
    "05000 454449545200000003000000000000002adff6c20200000086f7fe0700000000",
    "05020 0214000000000000000502000000140000000100000001070000000000000008",
    "05040 0000000000000009000000000000000115000000010000000107000000000000",
    "05060 0008000000000000000900000000000000010000000000000000000000000000",
    "05fe0 00000000000000000000000000000000000000000000000000000000000000ed",
];
