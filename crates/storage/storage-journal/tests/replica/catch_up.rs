//! Snapshots, and the records that a replica or a standby fetches for them (ADR 168).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use storage::replica::{
    Completeness, Entry, RecordSink, Replica, ReplicaError, ReplicaHealth, SnapshotSink,
};
use storage::{Engine, LogId, Op, ReadLimits, WriteMode};
use storage_journal::objects::SimStore;
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::tier::{ObjectTier, TierOptions};
use storage_journal::{JournalEngine, Options};

use crate::node::{
    LOG, Node, copy, entry, export, fetch, install, options, record, transfer, wait, write,
};

const OTHER_LOG: LogId = LogId(2);
const RECORD_BYTES: usize = 3_000;
const LIMITS: ReadLimits = ReadLimits { max_bytes: 1 << 20, include_pinned: false };

fn append_to(log: LogId, leader: &Node, engine: &dyn Engine) {
    let mut write = record(RECORD_BYTES);
    let [Op::Append(append)] = &mut write.ops[..] else { panic!("one append") };
    append.log = log;
    leader.commit(engine, write).expect("appends");
}

fn append(leader: &Node, engine: &dyn Engine, records: usize) {
    (0..records).for_each(|_| append_to(LOG, leader, engine));
    leader.maintain();
}

/// Returns a replica that has followed the leader so far.
fn follower_of(leader: &Node, seed: u64) -> Node {
    let follower = Node::new(seed);
    follower.follow(&leader.entries());
    follower.maintain();
    follower
}

fn with_snapshot_of(leader: &Node, node: Node) -> Node {
    install(&node.replica, &export(&leader.replica)).expect("installs");
    node
}

/// Asserts that some transferred bytes are those of a number of records.
#[track_caller]
fn assert_records(bytes: usize, records: usize) {
    // A record has about 130 bytes of headers.
    assert_eq!((bytes + RECORD_BYTES / 2) / (RECORD_BYTES + 130), records, "{bytes} bytes");
}

fn has_on_disk(node: &Node, bytes: &[u8]) -> bool {
    let contents = node.files("").into_iter().filter_map(|name| node.disk.contents(&name));
    contents.into_iter().any(|file| file.windows(bytes.len()).any(|window| window == bytes))
}

#[test]
fn returning_replica_keeps_its_files_and_its_wal_and_fetches_only_what_it_has_missed() {
    let leader = Node::new(1);
    let engine = leader.fill(100);
    let follower = follower_of(&leader, 2);
    let packs = follower.files(".pack");
    append(&leader, engine.as_ref(), 30);

    let state_bytes: usize = export(&leader.replica).iter().map(Bytes::len).sum();
    assert!(state_bytes < RECORD_BYTES, "{state_bytes}");
    let follower = with_snapshot_of(&leader, follower);
    assert_records(fetch(&follower.replica, &leader.replica), 30);

    assert!(!packs.is_empty() && packs.iter().all(|name| follower.files(".pack").contains(name)));
    assert_eq!(follower.replica.completeness(), Completeness::Complete);
    assert_eq!(follower.crash(CrashModel::Power).digest(), leader.digest());
}

#[test]
fn missing_records_are_an_error_for_readers_backups_and_other_replicas() {
    let leader = Node::new(1);
    leader.fill(40);
    let [incomplete, other] = [2, 3].map(|seed| with_snapshot_of(&leader, Node::new(seed)));

    let reader = incomplete.replica.reader();
    assert_eq!(reader.bounds(LOG).map(|bounds| bounds.records), Some(40));
    assert!(reader.read(LOG, 0, LIMITS).expect_err("missing").to_string().contains("received"));
    reader.pin_files().files().expect_err("incomplete");

    assert_eq!(fetch(&other.replica, &incomplete.replica), 0);
    assert!(matches!(other.replica.completeness(), Completeness::Missing(_)));
}

#[test]
fn transfer_continues_after_a_crash_with_another_sender() {
    let leader = Node::new(1);
    leader.fill(200);
    let other = follower_of(&leader, 3);
    let follower = with_snapshot_of(&leader, Node::new(2));

    let mut missing = wait(|done| follower.replica.missing_records(done)).expect("lists");
    let first = transfer(&follower.replica, &leader.replica, &mut missing, 1);
    let follower = follower.crash(CrashModel::Power);
    assert!(first > 0 && follower.replica.completeness() != Completeness::Complete);

    let rest = fetch(&follower.replica, &other.replica);
    assert!(first + rest < 201 * (RECORD_BYTES + 150), "{first} and {rest} bytes");
    assert_eq!(follower.digest(), leader.digest());
}

#[test]
fn two_incomplete_replicas_complete_each_other() {
    let leader = Node::new(1);
    let engine = leader.fill(50);
    let old = follower_of(&leader, 2);
    let new = with_snapshot_of(&leader, Node::new(3));
    let known = leader.entries().len();
    append(&leader, engine.as_ref(), 50);
    new.follow(&leader.entries()[known..]);

    // The leader is gone. One replica has the first records, and the other one the rest.
    let old = with_snapshot_of(&new, old);
    assert_records(fetch(&old.replica, &new.replica), 50);
    assert_records(fetch(&new.replica, &old.replica), 50);
    assert_eq!([old.digest(), new.digest()], [leader.digest(); 2]);
}

#[test]
fn records_of_a_sender_that_is_ahead_wait_for_its_entries() {
    let leader = Node::new(1);
    let engine = leader.fill(40);
    let follower = with_snapshot_of(&leader, Node::new(2));
    let known = leader.entries().len();
    leader.commit(engine.as_ref(), write(Op::Trim { log: LOG, first: 30 })).expect("trims");

    let missing = wait(|done| follower.replica.missing_records(done)).expect("lists");
    let request = missing.request().expect("has ranges");
    let records = wait(|done| leader.replica.export_records(request, done)).expect("reads");
    wait(|done| follower.replica.import_records(records, done)).expect_err("lacks the trim");

    follower.follow(&leader.entries()[known..]);
    assert_records(fetch(&follower.replica, &leader.replica), 10);
    assert_eq!(follower.digest(), leader.digest());
}

#[test]
fn records_of_another_history_are_not_kept() {
    let [leader, stranger, diverged] = [1, 2, 3].map(Node::new);
    leader.fill(40);
    stranger.fill(20);
    let in_other_term = |old: Entry| entry(2, old.id.index, old.payload);
    diverged.follow(&Vec::from_iter(stranger.entries().into_iter().map(in_other_term)));

    copy(&diverged.replica, &leader.replica);
    assert_eq!(diverged.digest(), leader.digest());
}

#[test]
fn replica_that_is_ahead_of_a_snapshot_keeps_no_records() {
    let [leader, behind] = [1, 2].map(Node::new);
    leader.fill(40);
    behind.follow(&leader.entries()[..10]);
    copy(&leader.replica, &behind.replica);
    assert_eq!(leader.digest(), behind.digest());
}

#[test]
fn range_that_nobody_can_read_is_lost_and_does_not_block_the_rest() {
    let leader = Node::new(1);
    leader.fill(200);
    leader.maintain();
    assert!(leader.disk.flip_bit(&leader.files(".pack")[0], 9_000, 0));
    let follower = with_snapshot_of(&leader, Node::new(2));
    let engine = follower.lead();

    for _ in 0..4 {
        assert_eq!(engine.lost_offsets(), []);
        follower.maintain();
        fetch(&follower.replica, &leader.replica);
        follower.replica.end_fetch_round();
        if matches!(follower.replica.completeness(), Completeness::Lost(_)) {
            break;
        }
    }
    let [(LOG, lost)] = &engine.lost_offsets()[..] else { panic!("one range") };
    assert!(lost.end - lost.start <= 22, "only one block is lost: {lost:?}");
    engine.read(LOG, lost.start, LIMITS).expect_err("lost");
    assert!(!engine.read(LOG, lost.end, LIMITS).expect("fetched").is_empty());

    let purged = follower.while_committing(|| engine.purge_lost(LOG, u64::MAX));
    assert_eq!(purged, Ok(lost.end - lost.start));
    follower.maintain();
    assert_eq!(follower.replica.completeness(), Completeness::Complete);
}

#[test]
fn damage_in_the_wal_of_the_receiver_is_fetched_with_the_missing_records() {
    let leader = Node::new(1);
    let engine = leader.fill(10);
    let follower = follower_of(&leader, 2);
    append(&leader, engine.as_ref(), 5);
    let segment = follower.files(".seg").pop().expect("exists");
    assert!(follower.disk.flip_bit(&segment, 8192 * 4 + 1_000, 0));

    let follower = with_snapshot_of(&leader, follower);
    assert_records(fetch(&follower.replica, &leader.replica), 6);
    assert_eq!(follower.digest(), leader.digest());
}

#[test]
fn replica_erases_what_was_deleted_in_its_absence() {
    let leader = Node::new(1);
    let engine = leader.fill(100);
    // One record is in a data file, and one in the WAL. Their ends are random, and not compressed.
    let deleted = [5, 99].map(|offset| {
        let batch = engine.read(LOG, offset, LIMITS).expect("reads").remove(0).bytes;
        (offset..offset + 1, batch.slice(batch.len() - 24..))
    });
    let follower = follower_of(&leader, 2);
    assert!(deleted.iter().all(|(_, bytes)| has_on_disk(&follower, bytes)));

    let ranges = deleted.iter().map(|(offsets, _)| offsets.clone()).collect();
    leader.commit(engine.as_ref(), write(Op::Delete { log: LOG, ranges })).expect("deletes");
    let follower = with_snapshot_of(&leader, follower);
    for _ in 0..5 {
        follower.maintain();
        follower.replica.idle();
    }
    assert!(deleted.iter().all(|(_, bytes)| !has_on_disk(&follower, bytes)));
    assert_eq!(follower.digest(), leader.digest());
}

#[test]
fn full_replica_frees_a_deleted_log_that_shares_its_files_and_catches_up() {
    let leader = Node::new(1);
    let engine = leader.fill(0);
    let create = Op::CreateLog { log: OTHER_LOG, mode: WriteMode::Durable, first: 0 };
    leader.commit(engine.as_ref(), write(create)).expect("creates");
    for number in 0..1_000 {
        append_to(if number % 10 < 3 { OTHER_LOG } else { LOG }, &leader, engine.as_ref());
    }

    // The follower takes entries until its disk is full, and then no more.
    let follower = Node::new(2);
    follower.disk.report_size(4 << 20);
    let mut entries = leader.entries().into_iter();
    for (number, next) in entries.by_ref().enumerate() {
        follower.follow(&[next]);
        follower.maintain();
        follower.replica.purgeable(u64::MAX).into_iter().for_each(|index| follower.purge(index));
        if number == 800 {
            follower.disk.set_capacity(Some(follower.disk.used_bytes() + (100 << 10)));
        }
        if follower.replica.health() == ReplicaHealth::Full {
            break;
        }
    }
    assert!(entries.len() > 10, "the disk has not filled up");

    leader.commit(engine.as_ref(), write(Op::DropLog(OTHER_LOG))).expect("drops");
    let follower = with_snapshot_of(&leader, follower);
    for _ in 0..5 {
        follower.maintain();
        follower.replica.idle();
    }
    assert_eq!(follower.replica.health(), ReplicaHealth::Good);
    fetch(&follower.replica, &leader.replica);
    assert_eq!(follower.digest(), leader.digest());
}

/// Installs a snapshot while another program takes the space that the replica frees for it.
fn install_without_space(node: &Node, chunks: &[Bytes]) -> Result<(), ReplicaError> {
    let mut sink = node.replica.import();
    for chunk in chunks {
        node.disk.set_capacity(Some(node.disk.used_bytes() + (16 << 10)));
        wait(|done| sink.write_chunk(chunk.clone(), done))?;
    }
    wait(|done| sink.install(done))
}

#[test]
fn installation_uses_the_reserved_segments_and_restores_the_whole_reserve_before_new_entries() {
    let leader = Node::new(1);
    let engine = leader.fill(300);
    let follower = follower_of(&leader, 2);
    follower.disk.report_size(64 << 20);
    follower.purge(follower.next_index() - 1);
    follower.maintain();
    append(&leader, engine.as_ref(), 30);
    follower.follow(&leader.entries()[follower.next_index() as usize..]);
    append(&leader, engine.as_ref(), 1);
    let reserve_bytes = || follower.disk.contents("maintenance.reserve").map(|file| file.len());
    let before = reserve_bytes();

    install_without_space(&follower, &export(&leader.replica)).expect("installs");
    assert_eq!((follower.replica.health(), reserve_bytes()), (ReplicaHealth::Full, None));

    follower.disk.set_capacity(None);
    follower.maintain();
    follower.replica.idle();
    assert!(reserve_bytes() >= before);
    assert_records(fetch(&follower.replica, &leader.replica), 1);
    assert_eq!(follower.digest(), leader.digest());
}

#[test]
fn snapshot_without_room_for_the_wal_is_refused_and_one_after_a_deletion_is_installed() {
    let leader = Node::new(1);
    let engine = leader.fill(600);
    let entries = leader.entries();
    let follower = Node::new(2);
    follower.disk.report_size(64 << 20);
    follower.follow(&entries[..100]);
    follower.maintain();

    // The entries use up the reserved segments.
    follower.disk.set_capacity(Some(follower.disk.used_bytes()));
    for next in entries[100..].chunks(1).take_while(|_| !follower.files(".free").is_empty()) {
        follower.follow(next);
    }
    let refused = install_without_space(&follower, &export(&leader.replica));
    assert!(refused.is_err_and(|error| error.to_string().contains("the disk is full")));

    leader.commit(engine.as_ref(), write(Op::DropLog(LOG))).expect("drops");
    install_without_space(&follower, &export(&leader.replica)).expect("installs");
    assert_eq!(follower.digest(), leader.digest());
}

#[test]
fn snapshot_pins_no_file_and_survives_the_maintenance_of_its_sender() {
    let leader = Node::new(1);
    let follower = Node::new(2);
    let engine = leader.fill(100);
    leader.maintain();
    let at_export = follower_of(&leader, 3);
    let packs = leader.files(".pack");
    let before = leader.disk.counts();
    let mut source = wait(|done| leader.replica.export(done)).expect("exports");
    assert_eq!(leader.disk.counts(), before, "the export is free until its first chunk");

    leader.commit(engine.as_ref(), write(Op::Trim { log: LOG, first: 100 })).expect("trims");
    append(&leader, engine.as_ref(), 100);
    assert!(!packs.is_empty() && packs.iter().all(|name| !leader.files(".pack").contains(name)));

    let chunks: Vec<_> =
        std::iter::from_fn(|| wait(|done| source.next_chunk(done)).expect("reads")).collect();
    wait(|done| follower.replica.save_metadata(Bytes::from("vote"), done)).expect("saves");
    install(&follower.replica, &chunks).expect("installs");
    let state = follower.replica.state();
    assert_eq!([state.purged, state.last, state.applied], [source.applied(); 3]);
    assert_eq!((state.metadata, state.has_data), ("vote".into(), true));
    fetch(&follower.replica, &at_export.replica);
    assert_eq!(follower.digest(), at_export.digest());
}

#[test]
fn state_of_many_chunks_arrives_whole_or_is_refused_without_a_trace() {
    let leader = Node::new(1);
    let engine = leader.fill(1);
    for number in 0..200_u32 {
        let key = Bytes::copy_from_slice(&(number % 150).to_be_bytes());
        let value = vec![number as u8; 5_000].into();
        leader.commit(engine.as_ref(), write(Op::Put { table: "t", key, value })).expect("puts");
        leader.replica.maintain();
    }

    let follower = Node::new(2);
    let chunks = export(&leader.replica);
    let mut flipped = chunks.clone();
    let mut swapped = chunks.clone();
    let mut bytes = chunks[2].to_vec();
    bytes[9_000] ^= 1;
    flipped[2] = bytes.into();
    swapped.swap(1, 2);
    for chunks in [&flipped[..], &swapped, &chunks[..chunks.len() - 1], &[]] {
        install(&follower.replica, chunks).expect_err("refused");
        assert_eq!(follower.files(".state"), [""; 0]);
    }

    assert_eq!(follower.replica.health(), ReplicaHealth::Good);
    copy(&follower.replica, &leader.replica);
    assert_eq!(follower.digest(), leader.digest());
}

/// Receives a snapshot as a standby does, with at most `requests` for its records. Returns the sink
/// and the bytes of these records.
fn stage(standby: &Node, sender: &Node, requests: usize) -> (Box<dyn SnapshotSink>, usize) {
    let mut sink = standby.replica.import();
    for chunk in export(&sender.replica) {
        wait(|done| sink.write_chunk(chunk, done)).expect("receives");
    }
    let mut missing = wait(|done| sink.records_to_stage(done)).expect("lists");
    let bytes = transfer(sink.as_ref(), &sender.replica, &mut missing, requests);
    (sink, bytes)
}

#[test]
fn standby_keeps_its_state_until_the_installation_and_its_staged_records_across_a_crash() {
    let primary = Node::new(1);
    let engine = primary.fill(50);
    let standby = follower_of(&primary, 2);
    let old = standby.digest();
    append(&primary, engine.as_ref(), 200);
    primary.commit(engine.as_ref(), write(Op::Trim { log: LOG, first: 40 })).expect("trims");

    let (sink, first) = stage(&standby, &primary, 1);
    drop(sink);
    standby.replica.close();
    let standby = standby.crash(CrashModel::Power);
    assert_eq!(standby.digest(), old);

    append(&primary, engine.as_ref(), 10);
    let (mut sink, rest) = stage(&standby, &primary, usize::MAX);
    assert!(first > 0 && first + rest < 211 * (RECORD_BYTES + 150), "{first} and {rest} bytes");
    assert!(wait(|done| sink.records_to_stage(done)).expect("lists").ranges().is_empty());
    assert_eq!(standby.digest(), old);

    wait(|done| sink.install(done)).expect("installs");
    assert_eq!(standby.replica.completeness(), Completeness::Complete);
    assert!(standby.files(".fetched").is_empty());
    assert_eq!(standby.crash(CrashModel::Power).digest(), primary.digest());
}

#[test]
fn staged_records_are_removed_when_a_later_snapshot_does_not_need_them() {
    let primary = Node::new(1);
    let engine = primary.fill(50);
    let standby = Node::new(2);
    drop(stage(&standby, &primary, usize::MAX));
    assert!(!standby.files(".pack").is_empty());

    append(&primary, engine.as_ref(), 50);
    primary.commit(engine.as_ref(), write(Op::Trim { log: LOG, first: 100 })).expect("trims");
    append(&primary, engine.as_ref(), 1);
    let _sink = stage(&standby, &primary, 0);
    assert!(standby.files(".fetched").is_empty() && standby.files(".pack").is_empty());
}

#[test]
fn staged_records_of_a_sender_that_is_ahead_are_complete_with_its_entries() {
    let primary = Node::new(1);
    let engine = primary.fill(100);
    let standby = Node::new(2);
    let (mut sink, _) = stage(&standby, &primary, 0);
    let known = primary.entries().len();
    let ranges = vec![0..10, 50..60, 95..100];
    primary.commit(engine.as_ref(), write(Op::Delete { log: LOG, ranges })).expect("deletes");

    let mut missing = wait(|done| sink.records_to_stage(done)).expect("lists");
    assert_records(transfer(sink.as_ref(), &primary.replica, &mut missing, usize::MAX), 75);
    wait(|done| sink.install(done)).expect("installs");
    standby.follow(&primary.entries()[known..]);
    standby.maintain();
    assert_eq!(standby.replica.completeness(), Completeness::Complete);
    assert_eq!(standby.digest(), primary.digest());
}

#[test]
fn staged_records_are_removed_when_the_log_continues_without_the_snapshot() {
    let primary = Node::new(1);
    primary.fill(50);
    let standby = Node::new(2);
    drop(stage(&standby, &primary, usize::MAX));
    assert!(!standby.files(".fetched").is_empty());
    standby.follow(&primary.entries()[..1]);
    assert!(standby.files(".fetched").is_empty() && standby.files(".pack").is_empty());
}

fn with_tier(seed: u64, store: &SimStore, local_max_age_ms: Option<u64>) -> Node {
    let tier = TierOptions {
        local_max_age_ms,
        object_bytes: 50_000,
        retry_interval: Duration::ZERO,
        ..TierOptions::default()
    };
    let tier = &*Box::leak(Box::new(ObjectTier::new(Arc::new(store.clone()), tier)));
    Node::open(SimFs::new(seed), Options { tier: Some(tier), ..options() })
}

/// Returns a leader with 200 records, of which the store has those in data files.
fn uploaded(store: &SimStore) -> Node {
    let leader = with_tier(1, store, None);
    let engine = leader.fill(200);
    let journal: Arc<JournalEngine> = leader.replica.reader();
    let mut uploader = journal.uploader(engine).expect("has a tier");
    for _ in 0..30 {
        leader.maintain();
        leader.while_committing(|| uploader.step()).expect("uploads");
    }
    leader
}

#[test]
fn replica_is_complete_without_the_records_in_the_bucket_and_refills_its_local_retention() {
    let store = SimStore::default();
    let leader = uploaded(&store);
    for (local_max_age_ms, is_refilled) in [(None, true), (Some(0), false)] {
        let follower = with_snapshot_of(&leader, with_tier(2, &store, local_max_age_ms));
        assert_eq!(fetch(&follower.replica, &leader.replica), 0, "the objects are not tested yet");
        follower.maintain();
        assert!(fetch(&follower.replica, &leader.replica) < 50 * RECORD_BYTES);
        assert_eq!(follower.replica.completeness(), Completeness::Complete);
        assert_eq!(follower.digest(), leader.digest());

        let mut absent = wait(|done| follower.replica.records_to_refill(done)).expect("lists");
        transfer(&follower.replica, &follower.replica, &mut absent, usize::MAX);
        follower.replica.close();
        let without_tier = follower.crash(CrashModel::Power);
        assert_eq!(without_tier.replica.digest().ok(), is_refilled.then(|| leader.digest()));
    }
}

#[test]
fn records_whose_refill_finds_a_corrupt_object_are_fetched_from_another_replica() {
    let store = SimStore::default();
    let leader = uploaded(&store);
    let follower = with_snapshot_of(&leader, with_tier(2, &store, None));
    let (name, _) = store.objects().into_iter().max_by_key(|(_, it)| it.len()).expect("exists");
    store.corrupt(&name, 5_000);
    follower.maintain();
    fetch(&follower.replica, &leader.replica);
    let refill = || {
        let mut absent = wait(|done| follower.replica.records_to_refill(done)).expect("lists");
        transfer(&follower.replica, &follower.replica, &mut absent, usize::MAX);
    };

    refill();
    follower.maintain();
    assert_ne!(follower.replica.completeness(), Completeness::Complete);
    fetch(&follower.replica, &leader.replica);
    refill();
    follower.replica.close();
    assert_eq!(follower.crash(CrashModel::Power).digest(), leader.digest());
}

#[test]
fn replica_that_cannot_read_the_bucket_copies_the_records_and_keeps_them() {
    let leader = uploaded(&SimStore::default());
    let unreachable = SimStore::default();
    unreachable.fail_after(0, false);
    for node in [with_tier(2, &SimStore::default(), None), with_tier(3, &unreachable, Some(0))] {
        let follower = with_snapshot_of(&leader, node);
        follower.maintain();
        assert!(fetch(&follower.replica, &leader.replica) > 200 * RECORD_BYTES);
        follower.maintain();
        assert_eq!(follower.digest(), leader.digest());
    }
}
