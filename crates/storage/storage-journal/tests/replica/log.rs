//! Reading, retaining and purging entries, and snapshots.

use storage::Engine;
use storage::replica::{EntryId, EntryPayload, Replica, ReplicaHealth};
use storage_journal::Options;
use storage_journal::sim::{CrashModel, SimFs};

use crate::node::{LOG, Node, entry, export, fetch, options, wait};

#[test]
fn recovery_applies_committed_entries_and_keeps_the_others_readable() {
    let leader = Node::new(1);
    let follower = Node::new(2);
    leader.fill(5);
    let entries = leader.entries();
    follower.append(&entries);
    follower.apply(3);
    follower.replica.idle();
    let follower = follower.crash(CrashModel::Kill);
    assert_eq!(follower.replica.state().applied, Some(entries[3].id));
    assert_eq!(follower.replica.reader().bounds(LOG).expect("exists").end, 2);
    assert_eq!(follower.entries(), entries);
}

#[test]
fn segments_with_unapplied_entries_are_not_flushed() {
    let leader = Node::new(1);
    let follower = Node::new(2);
    leader.fill(100);
    leader.entries().chunks(1).for_each(|entry| follower.append(entry));
    follower.maintain();
    assert_eq!((follower.replica.purgeable(u64::MAX), follower.files(".pack").len()), (None, 0));
    follower.apply(101);
    follower.maintain();
    assert!(follower.replica.purgeable(u64::MAX).is_some());
}

#[test]
fn flushed_segments_stay_readable_until_purged_and_are_not_replayed() {
    let node = Node::new(1);
    node.fill(400);
    let entries = node.entries();
    node.maintain();
    assert!(node.files(".seg").len() > 25);
    let backlog = node.replica.stats().metrics.into_iter().find(|it| it.name.contains("backlog"));
    assert_eq!(backlog.expect("exists").value, 0.0, "retained segments do not throttle writes");
    let node = node.crash(CrashModel::Power);
    assert!(node.disk.counts_since_start().reads < 250, "{:?}", node.disk.counts_since_start());
    assert_eq!(node.entries(), entries);
    let some = wait(|done| node.replica.read(17..300, 1, done)).expect("reads");
    assert_eq!(some, entries[17..18]);

    let needed = node.replica.purgeable(100).expect("older segments are not needed");
    assert!((85..100).contains(&needed), "{needed}");
    node.purge(node.replica.purgeable(u64::MAX).expect("flushed"));
    assert!(node.files(".seg").len() <= 5, "{:?}", node.files(".seg"));
    let kept = node.entries();
    let node = node.crash(CrashModel::Power);
    assert!(entries.ends_with(&kept) && node.entries() == kept);
}

#[test]
fn needed_segments_become_purgeable_beyond_the_limit() {
    let node = Node::open(SimFs::new(1), Options { retained_wal_bytes: 256 << 10, ..options() });
    node.fill(60);
    node.maintain();
    assert_eq!(node.replica.purgeable(0), None);
    node.fill(200);
    node.maintain();
    node.purge(node.replica.purgeable(0).expect("beyond the limit"));
    assert_eq!(node.replica.purgeable(0), None);
    assert!((5..=8).contains(&node.files(".seg").len()), "{:?}", node.files(".seg"));
}

#[test]
fn purge_beyond_the_last_entry_moves_the_log_but_never_claims_its_state() {
    let node = Node::new(1);
    node.follow(&[entry(1, 5, EntryPayload::Blank)]);
    let beyond = EntryId { term: 2, leader: 7, index: 9 };
    wait(|done| node.replica.purge(beyond, done)).expect("purges");
    let state = node.replica.state();
    assert_eq!((state.purged, state.last), (Some(beyond), Some(beyond)));
    let restarted = Node::open(node.disk.fork(1), options()).replica.state();
    assert_eq!((restarted.purged, restarted.last), (state.applied, state.applied));

    let next = [entry(2, 10, EntryPayload::Epoch)];
    node.append(&next);
    assert_eq!(node.entries(), next);
    let error = wait(|done| node.replica.apply(10, done)).expect_err("entries are missing");
    assert_eq!(error.0, "entries before entry 10 are missing");
}

#[test]
fn committed_entry_cannot_be_truncated_or_overwritten() {
    let node = Node::new(1);
    node.fill(1);
    wait(|done| node.replica.truncate(2, done)).expect_err("committed");
    wait(|done| node.replica.append(vec![entry(2, 2, EntryPayload::Blank)], done))
        .expect_err("old");
    assert_eq!((node.entries().len(), node.replica.health()), (3, ReplicaHealth::Good));
}

#[test]
fn snapshot_waits_for_disk_space_before_it_is_installed() {
    let leader = Node::new(1);
    let follower = Node::new(2);
    leader.fill(40);
    let mut sink = follower.replica.import();
    for chunk in export(&leader.replica) {
        wait(|done| sink.write_chunk(chunk, done)).expect("stages");
    }
    follower.disk.set_capacity(Some(follower.disk.used_bytes()));
    let installed = crate::node::start(|done| sink.install(done));
    assert!(installed.try_recv().is_err());
    follower.disk.set_capacity(None);
    follower.maintain();
    installed.try_recv().expect("has ended").expect("installs");
    fetch(&follower.replica, &leader.replica);
    assert_eq!(follower.digest(), leader.digest());
}
