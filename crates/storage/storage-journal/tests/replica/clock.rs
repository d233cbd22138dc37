//! The time that a replica measures since its last group.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use storage::Engine;
use storage::replica::{EntryPayload, Replica};
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::{JournalEngine, Options, detach_without_downtime};

use crate::node::{Node, entry, export, install, options, record, wait};

const HOUR: i64 = 3_600_000;
const START: i64 = 10_000 * HOUR;

fn open(seed: u64) -> Node {
    Node::open(SimFs::new(seed), Options { wall_clock: || START, ..options() })
}

fn eight_hours_later() -> Options {
    Options { wall_clock: || START + 8 * HOUR, ..options() }
}

fn restart(node: Node, options: Options) -> Node {
    node.replica.close();
    Node::open(node.disk.crash(CrashModel::Power), options)
}

/// Rounds a time to hours.
fn hours(ms: i64) -> i64 {
    (ms + HOUR / 2) / HOUR
}

#[test]
fn epoch_counts_the_given_downtime_instead_of_the_measured_one() {
    let node = open(1);
    node.fill(1);
    let node = restart(node, eight_hours_later());
    assert_eq!(hours(node.replica.clocks().elapsed_ms), 8);

    let epoch = node.next_index();
    node.follow(&[entry(2, epoch, EntryPayload::Epoch)]);
    let engine = node.replica.lead(epoch, HOUR, node.proposals.clone());
    assert_eq!(hours(engine.clock_ms() - START), 1);
}

#[test]
fn corrected_system_clock_adds_no_downtime_during_an_epoch() {
    static SYSTEM_MS: AtomicI64 = AtomicI64::new(0);
    let node = open(1);
    node.fill(1);
    let wall_clock = || SYSTEM_MS.load(Ordering::Relaxed);
    let node = restart(node, Options { wall_clock, ..options() });
    let engine = node.lead();

    SYSTEM_MS.store(START + 8 * HOUR, Ordering::Relaxed);
    assert_eq!(engine.clock_fault(), None);
    assert_eq!(hours(engine.clock_ms() - START), 0);
}

#[test]
fn snapshot_does_not_pass_on_the_downtime_that_its_sender_has_measured() {
    let sender = open(1);
    sender.fill(1);
    let sender = restart(sender, eight_hours_later());
    let receiver = open(2);
    install(&receiver.replica, &export(&sender.replica)).expect("installs");
    assert_eq!(hours(receiver.replica.clocks().elapsed_ms), 0);
}

#[test]
fn only_a_group_from_a_later_leader_keeps_the_measured_downtime() {
    let leader = open(1);
    let engine = leader.fill(1);
    let earlier = leader.entries();
    leader.commit(engine.as_ref(), record(10)).expect("appends");

    for (has_voted, expected_hours) in [(true, 8), (false, 0)] {
        let follower = open(2);
        follower.follow(&earlier);
        let follower = restart(follower, eight_hours_later());
        if has_voted {
            wait(|done| follower.replica.save_metadata(Bytes::from("vote"), done)).expect("saves");
        }
        follower.follow(&leader.entries()[earlier.len()..]);
        assert_eq!(hours(follower.replica.clocks().elapsed_ms), expected_hours);
    }
}

#[test]
fn promoted_copy_continues_at_its_last_group() {
    let node = open(1);
    node.fill(1);
    node.replica.close();
    let disk = Arc::new(node.disk.crash(CrashModel::Power));
    detach_without_downtime(disk.clone(), eight_hours_later()).expect("detaches");
    let engine = JournalEngine::open_inline(disk, eight_hours_later()).expect("opens");
    assert_eq!(hours(engine.clock_ms() - START), 0);
}
