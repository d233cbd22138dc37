//! Damage, failed syncs, invalid entries and full disks.

use std::sync::Arc;

use bytes::Bytes;
use storage::replica::{EntryPayload, Replica, ReplicaHealth};
use storage::{Op, ReadError, ReadLimits, SubmitError};
use storage_journal::sim::{CrashModel, Fault, SimFs};
use storage_journal::{JournalReplica, OnDamage, Options};

use crate::node::{LOG, Node, entry, options, record, start, submit, wait, write};

fn has_failed(node: &Node) -> bool {
    matches!(node.replica.health(), ReplicaHealth::Failed(_))
}

fn assert_refused(disk: SimFs) {
    let options = Options { on_damage: OnDamage::Quarantine, ..options() };
    let error = JournalReplica::open_inline(Arc::new(disk), options).expect_err("damaged");
    assert!(error.to_string().contains("empty the data directory"), "{error}");
}

#[test]
fn replica_with_a_corrupt_or_missing_entry_does_not_open() {
    let node = Node::new(1);
    node.fill(100);
    node.maintain();
    node.replica.close();
    let segments = node.files(".seg");
    let corrupt = node.disk.fork(1);
    assert!(corrupt.flip_bit(segments.last().expect("exists"), 8192 + 200, 0));
    let repaired = storage_journal::repair(Arc::new(corrupt.clone()), options());
    assert!(repaired.expect_err("refused").to_string().contains("belongs to a cluster"));
    assert_refused(corrupt);
    let missing = node.disk.fork(2);
    storage_journal::vfs::Vfs::remove(&missing, &segments[1]).expect("a retained segment");
    assert_refused(missing);
}

#[test]
fn damaged_records_fail_the_read_and_the_replica_instead_of_being_skipped() {
    for suffix in [".pack", ".seg"] {
        let node = Node::new(1);
        let engine = node.fill(100);
        if suffix == ".pack" {
            node.maintain();
        }
        assert!(node.disk.flip_bit(
            &node.files(suffix)[usize::from(suffix == ".seg")],
            8192 * 3 + 1_000,
            0
        ));
        let limits = ReadLimits { max_bytes: usize::MAX, include_pinned: false };
        let (mut from, mut read) = (0, engine.read(LOG, 0, limits));
        while let Ok(batches) = &read {
            assert!(batches.iter().map(|it| it.base).eq(from..from + batches.len() as u64));
            from = batches.last().expect("the damage ends the read").last + 1;
            read = engine.read(LOG, from, limits);
        }
        assert!(matches!(read, Err(ReadError::Unreadable(_))) && has_failed(&node), "{suffix}");
        assert_eq!(node.commit(engine.as_ref(), record(10)), Err(SubmitError::Poisoned));
        assert!(!node.replica.maintain());
        assert_eq!(engine.bounds(LOG).expect("exists").records, 100, "nothing is discarded");
    }
}

#[test]
fn damaged_entry_fails_its_read_and_the_replica() {
    let node = Node::new(1);
    node.fill(100);
    node.maintain();
    assert!(node.disk.flip_bit(&node.files(".seg")[0], 8192 + 100, 0));
    wait(|done| node.replica.read(0..10, usize::MAX, done)).expect_err("damaged");
    assert!(has_failed(&node));
}

#[test]
fn damaged_file_is_not_sent_in_a_snapshot() {
    for (suffix, from_end, byte) in [(".pack", 1, 9_000), (".state", 1, 50), (".seg", 2, 9_000)] {
        let node = Node::new(1);
        node.fill(100);
        node.maintain();
        let files = node.files(suffix);
        assert!(node.disk.flip_bit(&files[files.len() - from_end], byte, 0));
        let mut source = wait(|done| node.replica.export(done)).expect("exports");
        while let Ok(chunk) = wait(|done| source.next_chunk(done)) {
            assert!(chunk.is_some(), "the damage in the {suffix} file was sent");
        }
        assert!(has_failed(&node));
    }
}

#[test]
fn failed_sync_fails_the_append_the_writes_and_the_replica() {
    let node = Node::new(1);
    let engine = node.fill(1);
    let outcome = submit(engine.as_ref(), record(10));
    node.disk.inject(Fault::SyncFails, 0);
    let proposal = node.proposal().expect("proposed");
    wait(|done| node.replica.append(vec![proposal], done)).expect_err("not synced");
    assert!(has_failed(&node));
    assert_eq!(outcome.try_recv(), Ok(Err(SubmitError::InDoubt)));
    wait(|done| node.replica.save_metadata(Bytes::new(), done)).expect_err("failed");
}

#[test]
fn invalid_content_is_never_written_and_causes_no_panic() {
    let leader = Node::new(1);
    leader.fill(0);
    leader.commit(leader.lead().as_ref(), record(10)).expect("appends");
    let Some(EntryPayload::Group(group)) = leader.entries().pop().map(|entry| entry.payload) else {
        panic!("the last entry is a group");
    };
    for at in 0..group.content.len() {
        let mut changed = group.content.to_vec();
        changed[at] ^= 0xff;
        for (content, is_cut) in [(changed.into(), false), (group.content.slice(..at), true)] {
            let node = Node::new(2);
            let group = storage::replica::PlannedGroup { content, ..group.clone() };
            let entries = vec![entry(1, 0, EntryPayload::Group(group))];
            let is_written = wait(|done| node.replica.append(entries, done)).is_ok();
            assert!(!is_cut || is_written == (at == 64), "cut at byte {at}");
            assert_eq!(has_failed(&node), !is_written);
            assert_eq!(node.crash(CrashModel::Kill).entries().len(), usize::from(is_written));
        }
    }
}

#[test]
fn full_replica_can_be_emptied_and_resumes() {
    let node = Node::new(1);
    let engine = node.fill(100);
    node.maintain();
    node.disk.set_capacity(Some(node.disk.used_bytes() + (100 << 10)));
    let accepted = (0..200).take_while(|_| node.commit(engine.as_ref(), record(9_000)).is_ok());
    assert!(accepted.count() < 200);
    assert_eq!(node.replica.health(), ReplicaHealth::Full);
    node.commit(engine.as_ref(), write(Op::Trim { log: LOG, first: 1_000 })).expect("trims");
    node.purge(node.replica.purgeable(0).expect("a full disk retains nothing"));
    node.maintain();
    assert_eq!(node.replica.health(), ReplicaHealth::Good);
    node.commit(engine.as_ref(), record(9_000)).expect("appends");
}

#[test]
fn append_waits_for_disk_space_and_is_overtaken_by_a_vote() {
    let (leader, follower) = (Node::new(1), Node::new(2));
    let engine = leader.fill(20);
    follower.follow(&leader.entries());
    leader.commit(engine.as_ref(), record(1 << 20)).expect("appends");
    follower.disk.set_capacity(Some(follower.disk.used_bytes() + (100 << 10)));
    let appended = start(|done| follower.replica.append(leader.entries().split_off(22), done));
    let applied = start(|done| follower.replica.apply(22, done));
    wait(|done| follower.replica.save_metadata(Bytes::from("vote"), done)).expect("saves");
    assert!(appended.try_recv().is_err() && applied.try_recv().is_err());
    assert_eq!(follower.replica.health(), ReplicaHealth::Full);
    follower.disk.set_capacity(None);
    follower.replica.idle();
    assert_eq!((appended.try_recv(), applied.try_recv()), (Ok(Ok(())), Ok(Ok(()))));
    assert_eq!(follower.digest(), leader.digest());
}
