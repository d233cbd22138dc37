//! A short run of the simulation, and proof that it detects breaches of the rules.
#![cfg(target_os = "linux")]

use history::Guarantee::{
    self, NoAbortedRead, NoDuplicate, NoLoss, NoStaleRead, Progress, StableOffset,
};
use simulation::{
    PlantedFault, StagedShare, run, run_failovers, run_handovers, run_promotion, run_services,
    run_tight, run_transfers,
};

/// The situations that the seeds must reach.
const COVERAGE: &[&str] = &[
    "complete handovers",
    "AMQP deliveries",
    "telemetry messages",
    "failovers",
    "resumed connections",
    "bursts answered across a failover",
    "opened direct routes",
    "peer connections lost with direct routes",
    "outputs between workers",
    "leaders whose downtime is overruled",
    "snapshots",
    "purges",
    "full disks",
    "failed uploads",
    "uploads without an answer",
    "downloads for fetches",
    "redirects to replicas",
    "reads of followers",
    "fallbacks to the leader",
    "fetches after a deletion",
    "deleted objects",
    "deleted staged objects",
    "downloads of staged objects",
    "streams whose mode has changed",
    "bytes that the nodes of producers have uploaded",
    "lost packets",
    "waits for a full link",
    "equal digests",
    "fetched chunks of records",
    "followers that forget entries",
    "failovers of data shards",
    "leadership transfers of data shards",
    "moved replicas",
    "replaced replicas",
    "balancing steps",
    "lost nodes",
    "removed nodes",
    "bursts during moves",
    "complete copies of partitions",
    "moves from the home with open transactions",
    "relay steps to partitions",
    "relay steps to the home",
    "transactions aborted across shards",
    "transactions committed across shards and a failover",
];

/// Every change of the product changes the course of a seed, so their number is not fixed.
#[test]
fn cluster_keeps_its_guarantees_under_faults() {
    let mut missing = Vec::from(COVERAGE);
    let mut share = StagedShare::default();
    for seed in 0..200 {
        let report = run(seed, None);
        // The first three seeds have every kind of client, and one has bucket streams.
        assert!(seed >= 3 || report == run(seed, None), "the replay of seed {seed} differs");
        assert_eq!(report.findings(), [""; 0], "seed {seed}");
        missing.retain(|name| report.counts.get(name).is_none_or(|count| *count == 0));
        share.add(report.staged_share());
        if seed >= 11 && missing.is_empty() && share.percent() >= Some(50) {
            return;
        }
    }
    panic!("the seeds have caused no {missing:?}, or have staged too little: {share:?}");
}

/// Each read of a service asks a quorum, so these seeds are slow. `make simulate` runs more.
#[test]
fn services_keep_their_guarantees_under_faults() {
    let mut missing = vec![
        "acknowledged mailbox deliveries",
        "failovers of the hub and the mailboxes",
        "failovers of the site",
        "lost links of the site",
    ];
    for seed in 0..50 {
        let report = run_services(seed, None);
        assert!(seed > 0 || report == run_services(seed, None), "the replay differs");
        assert_eq!(report.findings(), [""; 0], "seed {seed}");
        missing.retain(|name| report.counts.get(name).is_none_or(|count| *count == 0));
        if missing.is_empty() {
            return;
        }
    }
    panic!("the seeds have caused no {missing:?}");
}

/// `make simulate` runs more seeds. This one has several data shards.
#[test]
fn promotion_keeps_the_writes_up_to_its_point() {
    assert_eq!(run_promotion(1).findings(), [""; 0]);
}

/// `make simulate` runs more seeds.
#[test]
fn planned_handovers_disconnect_nobody() {
    assert_eq!(run_handovers(0).findings(), [""; 0]);
}

/// `make simulate` runs more seeds.
#[test]
fn clients_of_other_nodes_continue_through_failovers_and_planned_stops() {
    assert_eq!(run_failovers(0).findings(), [""; 0]);
}

/// `make simulate` runs more seeds.
#[test]
fn weak_machine_breaks_no_guarantee() {
    assert_eq!(run_tight(0).findings(), [""; 0]);
}

/// `make simulate` runs more seeds.
#[test]
fn shard_survives_the_loss_of_its_leader_beside_an_incomplete_replica() {
    for seed in 0..12 {
        let report = run_transfers(seed);
        assert_eq!(report.findings(), [""; 0], "seed {seed}");
        if report.counts.contains_key("leaders removed beside an incomplete replica") {
            return;
        }
    }
    panic!("no seed has removed the leader while the replica was incomplete");
}

/// Asserts that the history checker reports one of the guarantees for one of the first seeds.
/// The search ends at the first report; about one seed in fifty reveals a read without a quorum.
fn assert_detected(fault: PlantedFault, expected: &[Guarantee]) {
    let mut violations = (0..400).flat_map(|seed| run(seed, Some(fault)).violations);
    assert!(violations.any(|violation| expected.contains(&violation.guarantee)));
}

/// Like [`assert_detected`], for a finding of the simulation that contains a text.
fn assert_reported(fault: PlantedFault, expected: &str) {
    let mut failures = (0..400).flat_map(|seed| run(seed, Some(fault)).failures);
    assert!(failures.any(|failure| failure.contains(expected)));
}

#[test]
fn acknowledgement_before_sync_is_detected() {
    assert_detected(PlantedFault::EarlyAcknowledgement, &[NoLoss, StableOffset]);
}

#[test]
fn group_applied_behind_a_gap_is_detected() {
    assert_reported(PlantedFault::AppliedGap, "another digest");
}

#[test]
fn kernel_that_outlives_its_epoch_is_detected() {
    assert_detected(PlantedFault::IgnoredEpochEnd, &[Progress, NoLoss]);
}

#[test]
fn relay_that_forgets_its_position_is_detected() {
    assert_detected(PlantedFault::LostRelayPosition, &[NoDuplicate]);
}

#[test]
fn read_without_a_quorum_is_detected() {
    assert_detected(PlantedFault::UnconfirmedRead, &[NoStaleRead]);
}

#[test]
fn downtime_of_one_wrong_clock_is_detected() {
    assert_reported(PlantedFault::OwnDowntime, "ms early");
}

#[test]
fn replica_that_reads_before_it_has_applied_its_permit_is_detected() {
    assert_reported(PlantedFault::EarlyReplicaRead, "after its deletion");
}

#[test]
fn placeholder_before_its_upload_is_detected() {
    assert_reported(PlantedFault::EarlyPlaceholder, "which the bucket lacks");
}

#[test]
fn placeholder_after_its_lease_is_detected() {
    assert_reported(PlantedFault::ExpiredLease, "keeps the objects of its placeholders open");
}

#[test]
fn release_before_the_packs_are_committed_is_detected() {
    assert_reported(PlantedFault::EarlyRelease, "no object holds");
}

#[test]
fn release_of_an_open_object_as_an_orphan_is_detected() {
    assert_reported(PlantedFault::EarlyOrphanRelease, "no object holds");
}

#[test]
fn marker_that_overtakes_a_waiting_batch_is_detected() {
    assert_detected(PlantedFault::OvertakingMarker, &[NoAbortedRead]);
}
