//! The scan for damage, and its repair with the records of other replicas.

use std::sync::Arc;

use storage::replica::{Completeness, EntryPayload, RecordRange, Replica, ReplicaHealth};
use storage::{Engine, LogId, Op, ReadError, ReadLimits, RefTarget, WriteMode};
use storage_journal::inspect::DataDir;
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::vfs::Vfs;
use storage_journal::{JournalEngine, JournalReplica, OpenError};

use crate::node::{
    LOG, Node, create, entry, export, fetch, install, options, record, submit, wait, write,
};

/// Returns replicas with the same 100 records, most of which are in data files.
fn replicas<const N: usize>() -> [Node; N] {
    let leader = Node::new(9);
    leader.fill(100);
    std::array::from_fn(|seed| {
        let node = Node::new(seed as u64);
        node.follow(&leader.entries());
        node.maintain();
        node
    })
}

/// Flips a bit in the newest but `skipped` of the files with a suffix.
fn flip(node: &Node, suffix: &str, skipped: usize, byte: usize) {
    let files = node.files(suffix);
    assert!(node.disk.flip_bit(&files[files.len() - 1 - skipped], byte, 0));
}

/// Does what the consensus does for a repair, for a few rounds.
fn repair(node: &Node, peers: &[&Node]) {
    for _ in 0..5 {
        node.maintain();
        for peer in peers {
            fetch(&node.replica, &peer.replica);
        }
        node.replica.end_fetch_round();
        if let Some(index) = node.replica.purgeable(0) {
            let id = entry(1, index, EntryPayload::Blank).id;
            wait(|done| node.replica.purge(id, done)).expect("purges");
        }
    }
}

fn missing(node: &Node) -> Vec<RecordRange> {
    wait(|done| node.replica.missing_records(done)).expect("lists").ranges().clone().into()
}

fn assert_intact(node: Node, expected: (Option<u64>, u64)) {
    assert_eq!((node.replica.damage(), node.digest()), (Vec::new(), expected));
    node.replica.close();
    let node = node.crash(CrashModel::Kill);
    node.replica.scan_files();
    assert_eq!((node.replica.damage(), node.digest().1), (Vec::new(), expected.1));
}

#[test]
fn scan_finds_damage_in_every_kind_of_file_and_the_repair_loses_nothing() {
    let cases = [
        (".pack", 0, 5),
        (".pack", 0, 9_000),
        (".seg", 0, 8192 + 1_000),
        (".seg", 1, 8192 * 3 + 1_000),
        (".seg", 1, 100),
        (".seg", 5, 8192 + 1_000),
        (".state", 0, 50),
        (".manifest", 0, 30),
        ("CURRENT", 0, 30),
    ];
    for (suffix, skipped, byte) in cases {
        let [node, peer] = replicas();
        flip(&node, suffix, skipped, byte);
        node.replica.scan_files();
        assert_eq!(node.replica.damage().len(), 1, "{suffix} {skipped} {byte}");
        repair(&node, &[&peer]);
        assert_intact(node, peer.digest());
    }
}

#[test]
fn damaged_index_fails_no_read_and_is_repaired_without_a_peer() {
    let [node, intact] = replicas();
    let pack = node.files(".pack").pop().expect("exists");
    // The section of the only extent precedes the directory and the footer.
    flip(&node, ".pack", 0, node.disk.contents(&pack).expect("exists").len() - 200);
    node.replica.close();
    let node = node.crash(CrashModel::Kill);

    assert_eq!(node.digest().1, intact.digest().1);
    assert_eq!(node.replica.damage().len(), 1);
    repair(&node, &[]);
    assert_eq!((node.replica.damage(), node.digest().1), (Vec::new(), intact.digest().1));
}

#[test]
fn scan_of_intact_files_writes_nothing() {
    let [node] = replicas();
    let before = node.disk.counts();
    node.replica.scan_files();
    node.maintain();
    let after = node.disk.counts();
    assert!(after.bytes_read > before.bytes_read + 300_000);
    assert_eq!((after.writes, after.creates), (before.writes, before.creates));
}

#[test]
fn damaged_records_fail_the_read_until_they_are_fetched() {
    let [node, peer] = replicas();
    let engine = node.lead();
    flip(&node, ".pack", 0, 9_000);
    let read_all = || -> Result<u64, ReadError> {
        let limits = ReadLimits { max_bytes: usize::MAX, include_pinned: false };
        let mut next = 0;
        while next < 100 {
            for batch in engine.read(LOG, next, limits)? {
                assert_eq!(batch.base, next, "nothing is skipped");
                next += 1;
            }
        }
        Ok(next)
    };
    assert!(matches!(read_all(), Err(ReadError::Unreadable(_))));
    repair(&node, &[]);
    assert!(read_all().is_err() && node.replica.health() == ReplicaHealth::Good);
    node.commit(engine.as_ref(), record(10)).expect("writes continue");
    repair(&node, &[&peer]);
    assert_eq!(read_all(), Ok(101));
}

#[test]
fn missing_file_is_fetched_from_peers_that_are_damaged_in_other_places() {
    let [node, one, other] = replicas();
    let expected = node.digest();
    let (node, pack) = lose_pack(node);
    assert!(one.disk.flip_bit(&pack, 1_000, 0));
    assert!(other.disk.flip_bit(&pack, 45_000, 0));
    repair(&node, &[&one, &other]);
    repair(&one, &[&other, &node]);
    repair(&other, &[&node]);
    assert_intact(node, expected);
    assert_intact(one, expected);
}

#[test]
fn damage_is_remembered_across_a_restart_and_is_not_sent_to_another_replica() {
    let [node, peer] = replicas();
    flip(&node, ".pack", 0, 9_000);
    let new = Node::new(5);
    install(&new.replica, &export(&node.replica)).expect("installs");
    fetch(&new.replica, &node.replica);
    assert!(matches!(new.replica.completeness(), Completeness::Missing(_)));
    node.maintain();
    node.replica.close();
    let node = node.crash(CrashModel::Kill);
    assert_eq!(node.replica.damage().len(), 1);
    repair(&node, &[&peer]);
    assert_intact(node, peer.digest());
}

#[test]
fn merge_that_has_failed_on_a_full_disk_does_not_delay_a_repair() {
    const TIER: usize = 8;
    let node = Node::new(1);
    let peer = Node::new(2);
    let engine = node.fill(0);
    while node.files(".pack").len() < TIER {
        node.commit(engine.as_ref(), record(3_000)).expect("appends");
        node.replica.maintain();
    }
    peer.follow(&node.entries());
    node.disk.set_capacity(Some(node.disk.used_bytes()));
    node.maintain();
    node.disk.set_capacity(None);
    node.maintain();
    assert!(node.files(".pack").len() >= TIER, "size-tiered merges are suspended");

    flip(&node, ".pack", 0, 9_000);
    node.replica.scan_files();
    assert_eq!(node.replica.damage().len(), 1);
    repair(&node, &[&peer]);
    assert_eq!((node.replica.damage(), node.digest()), (Vec::new(), peer.digest()));
}

#[test]
fn deleting_the_damaged_records_ends_a_repair_without_a_peer() {
    let [node] = replicas();
    flip(&node, ".pack", 0, 9_000);
    node.replica.scan_files();
    repair(&node, &[]);
    assert!(!missing(&node).is_empty());
    node.commit(node.lead().as_ref(), write(Op::Trim { log: LOG, first: 100 })).expect("trims");
    repair(&node, &[]);
    assert_eq!((node.replica.damage(), missing(&node)), (Vec::new(), Vec::new()));
}

/// Removes the largest pack of a replica, and returns its name.
fn lose_pack(node: Node) -> (Node, String) {
    let size = |name: &String| node.disk.contents(name).map(|contents| contents.len());
    let pack = node.files(".pack").into_iter().max_by_key(size).expect("exists");
    node.replica.close();
    node.disk.remove(&pack).expect("exists");
    (node.crash(CrashModel::Kill), pack)
}

#[test]
fn only_the_records_that_no_peer_can_read_are_lost() {
    let [node, peer] = replicas();
    let (node, pack) = lose_pack(node);
    assert!(peer.disk.flip_bit(&pack, 1_000, 0));
    node.maintain();
    let engine = node.lead();
    let [requested] = &missing(&node)[..] else { panic!("one range") };
    assert_eq!(engine.lost_offsets(), [], "no peer has been asked");
    repair(&node, &[&peer]);
    let [(LOG, lost)] = &engine.lost_offsets()[..] else { panic!("one range") };
    assert!(lost.start == requested.offsets.start && lost.end < requested.offsets.end, "{lost:?}");
}

#[test]
fn purge_of_lost_records_ends_the_repair_although_a_queue_pins_them() {
    const QUEUE: LogId = LogId(2);
    for (suffix, skipped, byte) in [(".pack", 0, 9_000), (".seg", 1, 8192 + 1_000)] {
        let node = Node::new(1);
        let engine = node.fill(0);
        let queue = Op::CreateLog { log: QUEUE, mode: WriteMode::Durable, first: 0 };
        node.commit(engine.as_ref(), write(queue)).expect("creates");
        for _ in 0..100 {
            let mut queued = record(3_000);
            let [Op::Append(append)] = &mut queued.ops[..] else { panic!("one append") };
            append.targets.push(RefTarget { record: 0, queue: QUEUE, priority: 0 });
            node.commit(engine.as_ref(), queued).expect("appends");
        }
        node.maintain();
        flip(&node, suffix, skipped, byte);
        node.replica.scan_files();
        repair(&node, &[]);
        let [(LOG, lost)] = &engine.lost_offsets()[..] else { panic!("{suffix}: one range") };
        let purged = node.while_committing(|| engine.purge_lost(LOG, u64::MAX));
        assert_eq!(purged, Ok(lost.end - lost.start));
        repair(&node, &[]);
        assert_eq!((node.replica.damage(), engine.lost_offsets()), (Vec::new(), Vec::new()));
        let copy = Node::new(2);
        install(&copy.replica, &export(&node.replica)).expect("installs");
        let records = copy.replica.reader().bounds(LOG).map(|bounds| bounds.records);
        assert_eq!(records, Some(100 - (lost.end - lost.start)));
    }
}

#[test]
fn peer_that_lags_sends_only_the_records_that_it_has_applied() {
    let [node] = replicas();
    let lagging = Node::new(5);
    let entries = node.entries();
    let expected = node.digest();
    let (node, _) = lose_pack(node);
    node.maintain();
    let [requested] = &missing(&node)[..] else { panic!("one range") };
    // An epoch and the creation of the log precede the records.
    let end = requested.offsets.start + 5;
    let (applied, later) = entries.split_at(2 + end as usize);
    lagging.follow(applied);
    repair(&node, &[&lagging]);
    let rest = RecordRange { log: LOG, offsets: end..requested.offsets.end };
    assert_eq!(missing(&node), [rest]);
    lagging.follow(later);
    repair(&node, &[&lagging]);
    assert_intact(node, expected);
}

#[test]
fn stopped_replicas_with_a_flipped_bit_in_the_wal_repair_each_other() {
    let nodes: [Node; 3] = replicas();
    let expected = nodes[0].digest();
    let mut places = [(1, 8192 + 30), (1, 8192 * 2 + 1_000), (0, 8192 + 1_000)].into_iter();
    let [one, two, three] = nodes.map(|node| {
        node.replica.close();
        let (skipped, byte) = places.next().expect("one for each node");
        flip(&node, ".seg", skipped, byte);
        let node = node.crash(CrashModel::Kill);
        assert_eq!(node.replica.damage().len(), 1);
        node
    });
    repair(&one, &[&two]);
    repair(&two, &[&three]);
    repair(&three, &[&one]);
    [one, two, three].into_iter().for_each(|node| assert_intact(node, expected));
}

#[test]
fn missing_flushed_segment_only_shortens_the_log() {
    let [node] = replicas();
    let expected = node.digest();
    node.replica.close();
    node.disk.remove(&node.files(".seg")[1]).expect("a retained segment");
    let node = node.crash(CrashModel::Kill);
    assert_eq!(node.replica.state().purged, node.replica.state().applied);
    assert_intact(node, expected);
}

#[test]
fn replica_that_cannot_open_keeps_its_files_until_it_is_complete() {
    let [node, peer] = replicas();
    node.replica.close();
    (200..203).for_each(|byte| flip(&node, ".seg", 1, 8192 + byte));
    let refused = JournalReplica::open_inline(Arc::new(node.disk.clone()), options());
    assert!(matches!(refused, Err(OpenError::DamagedReplica(_))));
    let repaired = storage_journal::repair(Arc::new(node.disk.clone()), options());
    assert!(repaired.expect_err("refused").to_string().contains("belongs to a cluster"));
    let packs = node.files(".pack").len();
    storage_journal::set_aside(&node.disk).expect("renames");
    let node = node.crash(CrashModel::Power);
    assert_eq!((node.replica.state().last, node.files(".pack.damaged").len()), (None, packs));
    install(&node.replica, &export(&peer.replica)).expect("installs");
    node.maintain();
    assert_eq!(node.files(".pack.damaged").len(), packs);
    fetch(&node.replica, &peer.replica);
    assert!(node.files(".damaged").is_empty());
    assert_intact(node, peer.digest());
}

#[test]
fn scan_of_a_single_node_lists_the_loss_and_leaves_an_intact_directory() {
    for suffix in [".pack", ".seg", ".state", ".manifest"] {
        let disk = SimFs::new(1);
        let engine = JournalEngine::open_inline(Arc::new(disk.clone()), options()).expect("opens");
        submit(&engine, create(WriteMode::Durable));
        (0..100).for_each(|_| drop(submit(&engine, record(3_000))));
        while engine.maintain() {}
        let name = disk.list("").expect("lists").into_iter().find(|name| name.ends_with(suffix));
        let has_records = matches!(suffix, ".pack" | ".seg");
        assert!(disk.flip_bit(&name.expect("exists"), if has_records { 9_000 } else { 30 }, 0));
        engine.scan_files();
        while engine.maintain() {}
        let damage = engine.damage();
        assert!(!damage.is_empty(), "{suffix}");
        assert_eq!(damage.iter().any(|it| it.lost.is_some()), has_records, "{damage:?}");
        engine.close();
        drop(engine);
        let report = DataDir::open(Arc::new(disk)).and_then(|dir| dir.verify()).expect("verifies");
        assert!(report.corruptions.is_empty(), "{:?}", report.corruptions);
    }
}
