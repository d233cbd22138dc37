//! Measures the disk and the links of a voter, and exchanges the results with the other voters.
//!
//! Every voter asks all others, because a leader alone cannot tell whether its own links are slow
//! or all of them. [`crate::slowness`] judges the results.
//!
//! These requests are also the *probes* of the links. One per round would miss most packet loss,
//! which only the commits of a leader show. While a voter is suspected, all voters therefore probe
//! throughout the round, so that their figures can be compared.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{join, join_all};
use openraft::Instant;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::InstantOf;
use storage::replica::ReplicaHealth;

use crate::backend::{Backend, RaftBackend};
use crate::client::{Client, Target, within};
use crate::local::{Local, lock};
use crate::message::{Request, Response};
use crate::raft_types::Runtime;
use crate::round_trips::{RoundTrips, quorum_time};
use crate::slowness::{Latency, LatencyReport, Measurements, ROUND, Role};
use crate::status::ShardStatus;
use crate::transport::{Channel, NodeId};

/// While a node is slow, an idle replica measures its disk after this many rounds.
const IDLE_ROUNDS: u32 = 20;
/// The pause between repeated probes. With a loss of 10 %, nearly every round then loses one.
const PROBE_PAUSE: Duration = Duration::from_millis(50);

/// The connections to the other voters, by id and address.
type Clients = BTreeMap<(NodeId, String), Client>;

struct Answer {
    voter: NodeId,
    round_trips: RoundTrips,
    report: Option<LatencyReport>,
}

/// Measures until the shard stops.
pub(crate) async fn run<C: Runtime>(backend: Arc<RaftBackend<C>>) {
    let local = &backend.local;
    let measuring = join(compare_voters(&backend), probe_idle_disk::<C>(local));
    local.until_stopped(Box::pin(measuring)).await;
}

async fn compare_voters<C: Runtime>(backend: &RaftBackend<C>) {
    let local = &backend.local;
    let mut clients = Clients::new();
    loop {
        let round_start = C::now();
        let round_end = round_start + ROUND;
        let status = backend.status();
        clients = connect(backend, &status, clients);

        let repeat_until = if repeats_probes(local) { round_end } else { round_start };
        let mut probes = Vec::new();
        for ((voter, _), client) in &clients {
            probes.push(probe::<C>(*voter, client, repeat_until));
        }
        let answers = join_all(probes).await;
        record_round(local, &status, answers.into_iter().flatten().collect());
        C::sleep_until(round_end).await;
    }
}

/// Returns a client for each other voter. A learner gets none, because it cannot lead.
fn connect<C: Runtime>(
    backend: &RaftBackend<C>,
    status: &ShardStatus,
    mut existing: Clients,
) -> Clients {
    let local = &backend.local;
    let mut clients = Clients::new();
    if !status.voters().contains(&local.id) {
        return clients;
    }

    for voter in status.members.iter().filter(|member| member.is_voter && member.id != local.id) {
        let key = (voter.id, voter.member.address.clone());
        let client = existing.remove(&key).unwrap_or_else(|| {
            let target = Target::new(local, &backend.transport, voter.id, &voter.member);
            Client::new::<C>(target, Channel::Control)
        });
        clients.insert(key, client);
    }
    clients
}

/// Returns `true` if a single probe cannot settle whether a voter is slow, or has recovered.
fn repeats_probes(local: &Local) -> bool {
    // The node can be slow because of another shard, which has more commits than this one.
    lock(&local.slowness).needs_repeated_probes() || local.is_node_slow.load(Ordering::Relaxed)
}

/// Asks a voter for its report, at least once. Returns `None` unless it answers within a round.
async fn probe<C: Runtime>(
    voter: NodeId,
    client: &Client,
    repeat_until: InstantOf<C>,
) -> Option<Answer> {
    let mut round_trips = RoundTrips::default();
    loop {
        let asked = C::now();
        let response = within::<C, _>(ROUND, client.call(Request::Latency)).await;
        let Ok(Response::Latency(report)) = response else { return None };
        round_trips.record(asked.elapsed());

        if C::now() + PROBE_PAUSE >= repeat_until {
            return Some(Answer { voter, round_trips, report });
        }
        C::sleep(PROBE_PAUSE).await;
    }
}

/// Returns the time that the links to a quorum have added to the commits, if the round has any.
fn commit_time(local: &Local, status: &ShardStatus, answers: &[Answer]) -> Option<Duration> {
    let acknowledgement_times = lock(&local.commit_times).end_round();
    // A follower acknowledges entries only after its sync, which no other leader would shorten.
    let link_time = |answer: &Answer| {
        let total = acknowledgement_times.get(&answer.voter)?;
        Some(total.saturating_sub(answer.report?.sync_time()))
    };
    quorum_time(answers.iter().filter_map(link_time), status.voters().len())
}

fn record_round(local: &Local, status: &ShardStatus, answers: Vec<Answer>) {
    let probe_times = answers.iter().map(|answer| answer.round_trips.root_mean_square());
    let probe_time = quorum_time(probe_times, status.voters().len());
    let commit_time = commit_time(local, status, &answers);
    let sync_time = lock(&local.sync_times).end_round();
    let own = sync_time.zip(probe_time).map(|(sync_time, probe_time)| Measurements {
        probed: Latency {
            sync_ms: sync_time.as_millis() as u64,
            quorum_ms: probe_time.as_millis() as u64,
        },
        commit_ms: commit_time.map(|time| time.as_millis() as u64),
    });

    let role = match status.leader {
        Some(leader) if leader == local.id => Role::Leader,
        Some(leader) => Role::FollowerOf(leader),
        None => Role::WithoutLeader,
    };
    let reports = answers.into_iter().filter_map(|answer| Some((answer.voter, answer.report?)));
    let others: BTreeMap<_, _> = reports.collect();
    tracing::trace!(replica = local.id, ?role, ?own, ?others, "compared the voters");
    lock(&local.slowness).record_round(role, own, others);
}

/// Measures the disk while the replica has no appends. Each measurement is a write, so an idle
/// replica makes only one as long as all voters are equally fast.
async fn probe_idle_disk<C: Runtime>(local: &Local) {
    let mut idle_rounds: u32 = 0;
    loop {
        let synced_before = local.appends_synced.load(Ordering::Relaxed);
        C::sleep(ROUND).await;
        let is_idle = local.appends_started.load(Ordering::Relaxed) == synced_before;
        let has_cluster = local.metadata().cluster_id.is_some();
        if !is_idle || !has_cluster || local.replica.health() != ReplicaHealth::Good {
            idle_rounds = 0;
            continue;
        }

        idle_rounds = idle_rounds.saturating_add(1);
        if !is_probe_due(local, idle_rounds) {
            continue;
        }
        idle_rounds = 0;

        // An update writes the metadata even if it changes nothing. A failure stops the replica.
        let started = C::now();
        if local.update_metadata(|_| {}).await.is_ok() {
            lock(&local.sync_times).record(started.elapsed());
        }
    }
}

fn is_probe_due(local: &Local, idle_rounds: u32) -> bool {
    if lock(&local.sync_times).is_empty() {
        return true;
    }

    // A voter must become slow only by current times. Noticing its recovery is less urgent.
    let detector = lock(&local.slowness);
    let is_any_slow = detector.has_slow_voter() || local.is_node_slow.load(Ordering::Relaxed);
    detector.has_suspected_disk() || (is_any_slow && idle_rounds >= IDLE_ROUNDS)
}
