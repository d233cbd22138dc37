//! Failed syncs, invalid entries and full disks.

use bytes::Bytes;
use storage::replica::{EntryPayload, Replica, ReplicaHealth};
use storage::{Op, SubmitError};
use storage_journal::sim::{CrashModel, Fault};

use crate::node::{LOG, Node, entry, export, fetch, record, start, submit, wait, write};

fn has_failed(node: &Node) -> bool {
    matches!(node.replica.health(), ReplicaHealth::Failed(_))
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
    let leader = Node::new(1);
    let follower = Node::new(2);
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

#[test]
fn installation_continues_after_a_full_disk_at_every_operation() {
    let leader = Node::new(1);
    leader.fill(30);
    leader.maintain();
    let chunks = export(&leader.replica);
    let mut refused = 0;
    let mut delayed = 0;
    for after in 0..80 {
        let follower = Node::new(2);
        follower.follow(&leader.entries()[..12]);
        let mut sink = follower.replica.import();
        for chunk in &chunks {
            wait(|done| sink.write_chunk(chunk.clone(), done)).expect("receives");
        }
        follower.disk.inject(Fault::NoSpace, after);
        let installed = start(|done| sink.install(done));
        follower.disk.clear_faults();
        refused += follower.disk.counts_since_start().full;
        let result = installed.try_recv().or_else(|_| {
            delayed += 1;
            follower.replica.idle();
            installed.try_recv()
        });
        assert_eq!(result, Ok(Ok(())), "the disk is full after {after} operations");
        follower.maintain();
        follower.replica.idle();
        fetch(&follower.replica, &leader.replica);
        assert_eq!(follower.digest(), leader.digest());
        assert_eq!(follower.crash(CrashModel::Power).digest(), leader.digest());
    }
    assert!(refused > 5 && delayed > 0, "{refused} were refused, and {delayed} have waited");
}
