//! Directories that change between a single node and a replica, and their inspection and copies.

use std::sync::Arc;

use bytes::Bytes;
use storage::replica::Replica;
use storage::{Engine, WriteMode, suite};
use storage_journal::inspect::DataDir;
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::vfs::{self, Vfs};
use storage_journal::{FileSet, JournalEngine, OnDamage, OpenError, Options, detach};

use crate::node::{LOG, Node, create, options, record, submit, wait};

fn single(disk: &SimFs) -> Result<JournalEngine, OpenError> {
    let options = Options { on_damage: OnDamage::Quarantine, ..options() };
    JournalEngine::open_inline(Arc::new(disk.clone()), options)
}

fn copy(set: &FileSet) -> SimFs {
    let disk = SimFs::new(9);
    for file in set.files().expect("lists") {
        let bytes = set.open(&file).and_then(|reader| reader.read(0, usize::MAX)).expect("reads");
        let copy = disk.create(&file.name).expect("creates");
        vfs::write_all(copy.as_ref(), &bytes, 0).and_then(|()| copy.fdatasync()).expect("writes");
    }
    disk.fsync_dir("").expect("syncs");
    disk
}

#[test]
fn single_node_becomes_a_replica_with_its_data() {
    for (mode, records) in [(WriteMode::Async, 71), (WriteMode::Memory, 1)] {
        let disk = SimFs::new(1);
        let engine = single(&disk).expect("opens");
        suite::commit(&engine, create(mode)).expect("creates");
        for _ in 0..70 {
            suite::commit(&engine, record(3_000)).expect("appends");
            engine.maintain();
        }
        let leader = Node::open(disk.crash(CrashModel::Kill), options());
        let follower = Node::new(2);
        let state = leader.replica.state();
        assert!(state.has_data && state.last.is_none() && !follower.replica.state().has_data);
        let engine = leader.lead();
        crate::node::copy(&follower.replica, &leader.replica);
        let appended = leader.commit(engine.as_ref(), record(10)).expect("appends");
        assert!(appended.appended[0].base > 1 << 20, "the log resumes after its lease");
        follower.follow(&leader.entries()[1..]);
        let digest = leader.digest();
        for node in [leader, follower].map(|node| node.crash(CrashModel::Power)) {
            node.apply(1);
            assert_eq!(node.digest(), digest);
            assert_eq!(node.replica.reader().bounds(LOG).expect("exists").records, records);
        }
    }
}

#[test]
fn single_node_refuses_a_replica_unless_it_never_got_an_entry() {
    let node = Node::new(1);
    wait(|done| node.replica.save_metadata(Bytes::from("id"), done)).expect("saves");
    single(&node.disk.fork(1)).expect("the replica has no entry");
    node.lead();
    let error = single(&node.disk.fork(1)).expect_err("refused").to_string();
    assert!(error.starts_with("the data directory belongs to a cluster"), "{error}");
}

#[test]
fn directory_of_a_replica_can_be_inspected_and_verified() {
    let node = Node::new(1);
    let engine = node.fill(100);
    node.maintain();
    let _uncommitted = submit(engine.as_ref(), record(10));
    node.append(&[node.proposal().expect("proposed")]);
    node.replica.close();
    let dir = DataDir::open(Arc::new(node.disk.clone())).expect("opens");
    assert_eq!(dir.verify().expect("reads").corruptions, []);
    let inventory = dir.inspect().expect("reads");
    assert_eq!((inventory.logs[0].bounds.end, inventory.leftovers.len()), (100, 0));
}

#[test]
fn pinned_files_of_a_single_node_form_a_directory() {
    for records in [0, 3, 100] {
        let engine = single(&SimFs::new(1)).expect("opens");
        suite::commit(&engine, create(WriteMode::Durable)).expect("creates");
        let append = |count| {
            for _ in 0..count {
                suite::commit(&engine, record(3_000)).expect("appends");
                while engine.maintain() {}
            }
        };
        append(records);
        let set = engine.pin_files();
        append(400);
        let copy = single(&copy(&set)).expect("opens");
        assert_eq!((copy.bounds(LOG).expect("exists").end, copy.damage().len()), (records, 0));
        let limits = storage::ReadLimits { max_bytes: usize::MAX, include_pinned: false };
        assert_eq!(copy.read(LOG, 0, limits).expect("reads").len() as u64, records);
    }
}

#[test]
fn single_node_replaces_a_pinned_file_that_fails_its_verification() {
    let verify = |set: &FileSet| set.files()?.iter().try_for_each(|file| set.verify(file));
    for (suffix, is_header) in
        [(".pack", false), (".state", false), (".seg", false), (".seg", true)]
    {
        let disk = SimFs::new(1);
        let engine = single(&disk).expect("opens");
        let maintain = || (0..3).for_each(|_| while engine.maintain() {});
        suite::commit(&engine, create(WriteMode::Durable)).expect("creates");
        for _ in 0..100 {
            suite::commit(&engine, record(3_000)).expect("appends");
            maintain();
        }
        let set = engine.pin_files();
        verify(&set).expect("is intact");
        let files = set.files().expect("lists");
        let file = files.iter().rfind(|file| file.name.ends_with(suffix)).expect(suffix);
        let byte = match suffix {
            ".seg" if is_header => 10,
            ".seg" => 8192 + 100,
            _ => file.length as usize / 2,
        };
        assert!(disk.flip_bit(&file.name, byte, 0));
        let error = verify(&set).expect_err(suffix);
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
        drop(set);
        maintain();
        assert!(engine.damage().iter().any(|damage| damage.file == file.name), "{suffix}");
        verify(&engine.pin_files()).expect(suffix);
    }
}

#[test]
fn copy_of_a_replica_becomes_a_single_node_despite_crashes() {
    let node = Node::open(SimFs::new(1), Options { wall_clock: || 1 << 40, ..options() });
    node.fill(70);
    node.maintain();
    let copied = copy(&node.replica.reader().pin_files());
    for operations in 0.. {
        let mut disk = copied.fork(operations);
        disk.die_after(operations);
        let _ = detach(Arc::new(disk.clone()), options());
        let has_crashed = disk.is_dead();
        disk = disk.crash(CrashModel::Power);
        if has_crashed {
            detach(Arc::new(disk.clone()), options()).expect("detaches");
        }
        let engine = single(&disk).expect("opens");
        assert_eq!((engine.bounds(LOG).expect("exists").records, engine.damage().len()), (70, 0));
        assert!(engine.clock_ms() >= 1 << 40);
        engine.close();
        let state = Node::open(disk.crash(CrashModel::Kill), options()).replica.state();
        assert!(state.has_data && state.last.is_none());
        if !has_crashed {
            return;
        }
    }
}
