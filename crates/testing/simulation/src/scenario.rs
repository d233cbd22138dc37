//! One run: the cluster forms, suffers faults under load, heals, and is checked.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::{self, elapsed, sleep, spawn};
use history::{Event, Guarantee, Outcome, Violation};
use storage::PayloadRoute;
use storage::replica::Replica;
use storage_journal::JournalReplica;

use crate::clock::{Reading, wait_until};
use crate::staging::StreamChoice;
use crate::world::{EntryKind, NODES, PlantedFault, Process, World};
use crate::{
    catch_up, clients, disk, failovers, faults, handovers, limits, observer, operator, promotion,
    random, slow_nodes, staging, tier, transfers,
};

/// New faults begin for this long.
const FAULT_PHASE: Duration = Duration::from_secs(8);
/// The limit for each step of the recovery.
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);
/// In one of this many seeds, the last fault is a follower that forgets entries.
const FORGETTING_INTERVAL: u64 = 9;
/// The guarantees that a run cannot keep if it ends early.
const EVENTUAL: [Guarantee; 4] =
    [Guarantee::ValidHistory, Guarantee::Progress, Guarantee::NoLoss, Guarantee::NoTornTransaction];
/// The further clients of consecutive seeds: publishers that get direct routes, producers with
/// several requests in flight, or clean sessions and exclusive queues.
const FURTHER_CLIENTS: [fn(&World); 3] =
    [clients::live::start, clients::pipelines::start, clients::start_feed];

/// The result of a run. Two runs with the same arguments have equal reports.
#[derive(Debug, PartialEq, Eq)]
pub struct Report {
    /// The observations of the clients and the faults, with the virtual time.
    pub history: Vec<(Duration, Event)>,
    /// The findings of the history checker.
    pub violations: Vec<Violation>,
    /// The other findings, such as panics and different digests.
    pub failures: Vec<String>,
    /// How often the run has reached each situation of interest.
    pub counts: BTreeMap<&'static str, u64>,
}

impl Report {
    /// Returns one line for each finding.
    pub fn findings(&self) -> Vec<String> {
        self.failures
            .iter()
            .cloned()
            .chain(self.violations.iter().map(|it| it.to_string()))
            .collect()
    }

    /// Returns the part of the bytes of its bucket streams that the run has staged.
    pub fn staged_share(&self) -> StagedShare {
        let bytes = |route| self.counts.get(staging::counter_of(route)).copied().unwrap_or(0);
        let total_bytes = PayloadRoute::ALL.into_iter().map(bytes).sum();
        StagedShare { staged_bytes: bytes(PayloadRoute::Staged), total_bytes }
    }
}

/// The payloads of the bucket streams of some runs. Runs that stage little would pass without testing
/// much.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StagedShare {
    /// The bytes for which the logs have got placeholders.
    pub staged_bytes: u64,
    /// All bytes.
    pub total_bytes: u64,
}

impl StagedShare {
    /// Adds the bytes of another run.
    pub fn add(&mut self, other: Self) {
        self.staged_bytes += other.staged_bytes;
        self.total_bytes += other.total_bytes;
    }

    /// Returns the share in percent, or `None` if no bucket stream was written.
    pub fn percent(self) -> Option<u64> {
        (self.staged_bytes * 100).checked_div(self.total_bytes)
    }
}

/// Simulates a cluster on the calling thread.
pub fn run(seed: u64, planted: Option<PlantedFault>) -> Report {
    let world = World::new(seed, planted).with_tier_of(seed);
    // A planted fault does not involve the limits, and its test runs many seeds.
    if planted.is_none() {
        limits::choose(&world);
    }
    report(&world, || simulation::run(seed, scenario(&world, random_faults(&world, seed))))
}

/// Like [`run`], with one machine whose limits can keep its replicas from catching up during the
/// faults. Afterwards they only just suffice.
pub fn run_tight(seed: u64) -> Report {
    let world = World::new(seed, None).with_weak_machine().with_tier_of(seed);
    limits::choose(&world);
    let faults = async {
        limits::tighten(&world);
        random_faults(&world, seed).await;
        limits::relax(&world);
    };
    report(&world, || simulation::run(seed, scenario(&world, faults)))
}

/// Like [`run`], with the loss of a leader during a transfer instead of the random faults.
pub fn run_transfers(seed: u64) -> Report {
    let world = World::new(seed, None).with_transfers().with_tier_of(seed);
    limits::choose(&world);
    let faults = async {
        if let Err(failure) = transfers::interrupt(&world, seed).await {
            world.fail(failure);
        }
    };
    report(&world, || simulation::run(seed, scenario(&world, faults)))
}

/// Like [`run`], with mailboxes, edge sync and their clients.
pub fn run_services(seed: u64, planted: Option<PlantedFault>) -> Report {
    random::assert_replaced();
    let world = World::new(seed, planted).with_services().with_tier_of(seed);
    limits::choose(&world);
    report(&world, || simulation::run(seed, scenario(&world, random_faults(&world, seed))))
}

/// Like [`run`], with disks or links that stay slow instead of the random faults.
pub fn run_slow_nodes(seed: u64) -> Report {
    let world = World::new(seed, None);
    let faults = async {
        if let Err(failure) = slow_nodes::inject(&world, seed).await {
            world.fail(failure);
        }
    };
    report(&world, || simulation::run(seed, scenario(&world, faults)))
}

/// Like [`run`], with planned handovers instead of the random faults.
pub fn run_handovers(seed: u64) -> Report {
    let world = World::new(seed, None).with_tier_of(seed);
    report(&world, || simulation::run(seed, scenario(&world, handovers::perform(&world))))
}

/// Like [`run`], with one failure or planned stop of a leader at a time instead of the random faults.
pub fn run_failovers(seed: u64) -> Report {
    let world = World::new(seed, None);
    report(&world, || simulation::run(seed, scenario(&world, failovers::perform(&world, seed))))
}

/// Simulates the loss of a cluster and the promotion of its standby cluster on the calling thread.
pub fn run_promotion(seed: u64) -> Report {
    let world = World::new(seed, None);
    report(&world, || simulation::run(seed, promotion::scenario(&world, seed)))
}

fn report(world: &World, run: impl FnOnce()) -> Report {
    let result = catch_unwind(AssertUnwindSafe(run));
    testkit::use_real_clocks();
    // The machines refer to the world, so they would never be freed.
    let machines = std::mem::take(&mut world.state().machines);
    drop(machines);

    let mut state = world.state();
    if let Err(panic) = result {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        state.failures.insert(0, format!("a task has panicked: {}", text.unwrap_or_default()));
    }

    let events = std::mem::take(&mut state.events);
    let mut counts = state.counts.clone();
    counts.extend(world.bucket.iter().flat_map(|bucket| bucket.counts()));
    let is_ok = |event: &&Event| matches!(event, Event::Sent { outcome: Outcome::Ok, .. });
    counts.insert("acknowledged messages", events.iter().filter(is_ok).count() as u64);
    counts.insert("skipped entries", state.shards.0.iter().map(|it| skipped(&it.committed)).sum());
    let failovers = state.shards.0.each_ref().map(|shard| shard.kernels.saturating_sub(1));
    counts.insert("failovers", failovers[0]);
    counts.insert("failovers of data shards", failovers[1..].iter().sum());
    if world.has_services {
        counts.insert("failovers of the site", failovers[1]);
        counts.insert("failovers of the hub and the mailboxes", failovers[2]);
    }
    counts.insert("seeds with several workers", u64::from(world.workers > 1));
    counts.insert("seeds with several data shards", u64::from(world.data_shards > 1));
    counts.insert("seeds with an object tier", u64::from(world.bucket.is_some()));
    counts.insert("seeds with bucket streams", u64::from(world.bucket_streams.is_some()));
    counts.insert("seeds with a named tenant", u64::from(world.tenant_home.is_some()));

    let mut violations = history::check(&events);
    if world.planted.is_some() && !events.contains(&Event::Finished) {
        violations.retain(|violation| !EVENTUAL.contains(&violation.guarantee));
    }

    Report {
        violations,
        history: state.times.iter().copied().zip(events).collect(),
        failures: state.failures.clone(),
        counts,
    }
}

async fn random_faults(world: &World, seed: u64) {
    if world.planted.is_none() && !world.has_services {
        FURTHER_CLIENTS[(seed % FURTHER_CLIENTS.len() as u64) as usize](world);
    }

    tier::start_faults(world);
    let has_late_readers = world.bucket.is_some() && !world.has_services;
    if has_late_readers {
        clients::start_late_reader(world, "reader-during-faults", world.millis(3_000..8_000));
    }

    let end = elapsed() + FAULT_PHASE;
    while elapsed() < end {
        sleep(world.millis(0..1_200)).await;
        faults::inject_random(world).await;
    }
    if seed % FORGETTING_INTERVAL == 1 && world.planted.is_none() {
        faults::forget_entries(world).await;
    }
    if has_late_readers {
        clients::start_late_reader(world, "reader-after-faults", Duration::ZERO);
    }
}

/// Runs all phases. A run with a planted fault ends as soon as it has the expected kind of finding.
async fn scenario(world: &World, fault_phase: impl Future<Output = ()>) {
    let detection = async {
        match world.planted {
            Some(fault) => await_detection(world, fault).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        () = run_phases(world, fault_phase) => {}
        () = detection => {}
    }
}

async fn await_detection(world: &World, fault: PlantedFault) {
    let is_detected = || match fault {
        // The guarantees that these break are certain only at the end.
        PlantedFault::EarlyAcknowledgement | PlantedFault::IgnoredEpochEnd => false,
        PlantedFault::UnconfirmedRead => is_broken(world, &[Guarantee::NoStaleRead]),
        PlantedFault::LostRelayPosition => is_broken(world, &[Guarantee::NoDuplicate]),
        PlantedFault::OvertakingMarker => is_broken(world, &[Guarantee::NoAbortedRead]),
        // Its panic is reported only after the run, and it stops the shard.
        PlantedFault::ExpiredLease => {
            world.state().counts.contains_key(staging::planted::LATE_USES)
        }
        PlantedFault::AppliedGap
        | PlantedFault::OwnDowntime
        | PlantedFault::EarlyReplicaRead
        | PlantedFault::EarlyPlaceholder
        | PlantedFault::EarlyRelease
        | PlantedFault::EarlyOrphanRelease => !world.state().failures.is_empty(),
    };
    while !is_detected() {
        sleep(Duration::from_secs(2)).await;
    }
}

async fn run_phases(world: &World, fault_phase: impl Future<Output = ()>) {
    let before = Reading::new(0).enter();
    sleep(Duration::from_millis(1)).await;
    let passed = Reading::new(0).enter().instant - before.instant;
    assert_eq!(passed, Duration::from_millis(1), "`Instant::now` must return virtual time");

    faults::set_wrong_clocks(world);
    observer::publish_topology(world);
    spawn(observer::run(world.clone()));
    spawn(operator::run(world.clone()));
    // A sole voter without clients must keep leading.
    sleep(world.millis(0..operator::delay_limit_ms(world))).await;
    match world.has_services {
        true => clients::start_for_services(world),
        false => clients::start(world),
    }
    if world.stream_choice() == Some(StreamChoice::Switched) {
        clients::start_switching_modes(world);
    }
    if !wait_until(RECOVERY_LIMIT, || observer::is_complete(world)).await {
        return world.fail("the cluster has not formed".to_owned());
    }

    fault_phase.await;

    world.record(Event::Healed);
    world.state().is_healed = true;
    world.activity.notify_waiters();
    await_guarantees(world, &[Guarantee::Progress]).await;
    catch_up::check(world, RECOVERY_LIMIT).await;

    world.state().is_writing = false;
    // The balancer waits for the end of a drain, and then moves one replica at a time.
    if !wait_until(RECOVERY_LIMIT * 2, || observer::is_balanced(world)).await {
        world.fail("the replicas of the data shards are not balanced".to_owned());
    }
    for shard in world.shards() {
        if !wait_until(RECOVERY_LIMIT, || has_converged(world, shard)).await {
            world.fail(format!("the replicas of {shard:?} have not converged"));
        }
        compare_digests(world, shard);
    }
    await_guarantees(world, &[Guarantee::NoLoss, Guarantee::NoTornTransaction]).await;
    tier::check_completion(world, RECOVERY_LIMIT).await;
    world.record(Event::Finished);
}

/// Waits until guarantees hold. The final check reports it if they never do.
async fn await_guarantees(world: &World, guarantees: &[Guarantee]) {
    let end = elapsed() + RECOVERY_LIMIT;
    while elapsed() < end && is_broken(world, guarantees) {
        sleep(Duration::from_millis(700)).await;
    }
}

fn is_broken(world: &World, guarantees: &[Guarantee]) -> bool {
    history::check(&world.state().events).iter().any(|it| guarantees.contains(&it.guarantee))
}

fn running_replicas(world: &World, shard: ShardId) -> Vec<(Process, Arc<JournalReplica>)> {
    let replica = |node| {
        let process = world.process(node)?;
        let replica = process.replica(shard, |replica| replica.journal.clone())?;
        Some((process, replica))
    };
    (0..NODES).filter_map(replica).collect()
}

/// Returns `true` if all replicas vote and have applied the same entries.
fn has_converged(world: &World, shard: ShardId) -> bool {
    let replicas = running_replicas(world, shard);
    let applied = Vec::from_iter(replicas.iter().map(|(_, replica)| replica.state().applied));
    observer::is_complete(world) && applied.windows(2).all(|pair| pair[0] == pair[1])
}

fn compare_digests(world: &World, shard: ShardId) {
    for (process, replica) in running_replicas(world, shard) {
        process.enter();
        disk::compare_digest(&replica, &process, shard);
    }
}

/// Counts the committed groups that belong to an old epoch or follow a gap.
fn skipped(committed: &BTreeMap<u64, EntryKind>) -> u64 {
    let mut expected = (0, 0);
    let mut skipped = 0;
    for (&index, &kind) in committed {
        match kind {
            EntryKind::Epoch => expected = (index, 0),
            EntryKind::Group { epoch, sequence } if (epoch, sequence) == expected => {
                expected.1 += 1
            }
            EntryKind::Group { .. } => skipped += 1,
        }
    }
    skipped
}
