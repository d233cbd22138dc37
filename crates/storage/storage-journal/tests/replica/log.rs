//! Reading, retaining and purging entries, and snapshots.

use bytes::Bytes;
use storage::replica::{EntryId, EntryPayload, Replica, ReplicaHealth};
use storage::{Engine, Op};
use storage_journal::Options;
use storage_journal::sim::{CrashModel, SimFs};

use crate::node::{LOG, Node, entry, export, install, options, record, wait, write};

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
fn snapshot_is_pinned_while_its_sender_flushes_merges_and_purges() {
    let leader = Node::new(1);
    let follower = Node::new(2);
    let engine = leader.fill(100);
    leader.maintain();
    let digest = leader.digest();
    let packs = leader.files(".pack");
    let before = leader.disk.counts();
    let mut source = wait(|done| leader.replica.export(done)).expect("exports");
    assert_eq!(leader.disk.counts(), before, "the export is free until its first chunk");
    leader.commit(engine.as_ref(), write(Op::Trim { log: LOG, first: 100 })).expect("trims");
    for _ in 0..100 {
        leader.commit(engine.as_ref(), record(3_000)).expect("appends");
        leader.maintain();
        leader.replica.purgeable(u64::MAX).into_iter().for_each(|index| leader.purge(index));
    }
    let chunks: Vec<_> =
        std::iter::from_fn(|| wait(|done| source.next_chunk(done)).expect("reads")).collect();
    wait(|done| follower.replica.save_metadata(Bytes::from("vote"), done)).expect("saves");
    install(&follower.replica, &chunks).expect("installs");
    let state = follower.replica.state();
    assert_eq!([state.purged, state.last, state.applied], [source.applied(); 3]);
    assert_eq!((follower.digest(), state.metadata, state.has_data), (digest, "vote".into(), true));
    assert!(!packs.is_empty() && packs.iter().all(|name| leader.files(".pack").contains(name)));
    drop(source);
    assert!(packs.iter().all(|name| !leader.files(".pack").contains(name)));
}

/// Transfers a snapshot without the files that the receiver has kept. Returns the sink and the bytes.
fn resume(sender: &Node, receiver: &Node) -> (Box<dyn storage::replica::SnapshotSink>, usize) {
    let mut sink = receiver.replica.import();
    let kept = wait(|done| sink.resume(done)).expect("lists");
    let mut source = wait(|done| sender.replica.export(done)).expect("exports");
    wait(|done| source.omit(kept, done)).expect("omits");

    let mut bytes = 0;
    while let Some(chunk) = wait(|done| source.next_chunk(done)).expect("reads") {
        bytes += chunk.len();
        wait(|done| sink.write_chunk(chunk, done)).expect("stages");
    }
    (sink, bytes)
}

#[test]
fn resumed_snapshot_omits_only_the_files_with_the_same_content() {
    let first = Node::new(1);
    first.fill(100);
    first.maintain();
    let other = Node::new(3);
    let engine = other.fill(0);
    for _ in 0..100 {
        other.commit(engine.as_ref(), record(2_999)).expect("appends");
    }
    other.maintain();

    for (sender, has_same_files) in [(&first, true), (&other, false)] {
        let receiver = Node::new(2);
        drop(resume(&first, &receiver));
        let receiver = receiver.crash(CrashModel::Kill);
        assert!(!receiver.files(".kept").is_empty());

        let (sink, bytes) = resume(sender, &receiver);
        let whole: usize = export(&sender.replica).iter().map(Bytes::len).sum();
        assert_eq!(bytes < whole, has_same_files);
        wait(|done| sink.install(done)).expect("installs");
        assert_eq!(receiver.digest(), sender.digest());
        assert!(receiver.files(".kept").is_empty());
    }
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
    assert_eq!(follower.digest(), leader.digest());
}

#[test]
fn corrupt_or_incomplete_snapshot_is_refused_and_leaves_no_files() {
    let leader = Node::new(1);
    let follower = Node::new(2);
    leader.fill(40);
    let chunks = export(&leader.replica);
    let mut flipped = chunks.clone();
    let mut swapped = chunks.clone();
    let mut bytes = chunks[2].to_vec();
    bytes[9_000] ^= 1;
    flipped[2] = bytes.into();
    swapped.swap(1, 2);
    for chunks in [&flipped[..], &swapped, &chunks[..chunks.len() - 1], &[]] {
        install(&follower.replica, chunks).expect_err("refused");
        assert_eq!(follower.files(".import"), [""; 0]);
    }
    assert_eq!(follower.replica.health(), ReplicaHealth::Good);
    install(&follower.replica, &chunks).expect("installs");
}
