//! The state from which a follower reads records (ADR 177).

use std::sync::mpsc;

use storage::replica::{ReadableReplica, Replica, Unreadable};

use crate::node::{LOG, Node, export, fetch, install};

fn unreadable(node: &Node) -> Option<Unreadable> {
    node.replica.applied_state().err()
}

#[test]
fn follower_wakes_a_reader_when_it_has_applied_the_index_of_its_leader() {
    let leader = Node::new(1);
    let engine = leader.fill(10);
    let index = engine.applied_index().expect("leads");
    let entries = leader.entries();
    let (earlier, last) = entries.split_at(entries.len() - 1);
    let follower = Node::new(2);
    let (sender, woken) = mpsc::channel();
    follower.replica.on_applied(index, Box::new(move || sender.send(()).expect("waits")));

    follower.follow(earlier);
    assert!(woken.try_recv().is_err());
    follower.follow(last);
    assert!(woken.try_recv().is_ok());
    let state = follower.replica.applied_state().expect("is readable");
    assert_eq!((state.index, state.engine.bounds(LOG)), (index, engine.bounds(LOG)));
}

#[test]
fn follower_is_unreadable_while_it_lacks_records_or_is_damaged_or_closed() {
    let leader = Node::new(1);
    leader.fill(100);
    let follower = Node::new(2);
    install(&follower.replica, &export(&leader.replica)).expect("installs");
    assert_eq!(unreadable(&follower), Some(Unreadable::Incomplete));

    fetch(&follower.replica, &leader.replica);
    assert_eq!(follower.replica.applied_state().expect("is complete").snapshots, 1);

    assert!(follower.disk.flip_bit(&follower.files(".pack")[0], 9_000, 0));
    follower.replica.scan_files();
    assert_eq!(unreadable(&follower), Some(Unreadable::Damaged));

    follower.replica.close();
    assert_eq!(unreadable(&follower), Some(Unreadable::Closed));
}
