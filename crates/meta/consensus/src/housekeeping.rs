//! The periodic work of a shard.

use std::sync::atomic::Ordering;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::TypeConfigExt;

use crate::backend::{Backend, FormerVoters, RaftBackend};
use crate::local::{Local, lock};
use crate::raft_types::Runtime;
use crate::slowness::Slowness;
use crate::status::{MemberStatus, ShardStatus};

/// The state between two rounds.
#[derive(Debug, Default)]
struct Progress {
    committed: u64,
    appends_synced: u64,
    /// The number of consecutive rounds in which an append was waiting and none was synced.
    stalled_rounds: u32,
}

/// Runs a round per election timeout. Returns the reason if the replica has failed.
pub(crate) async fn run<C: Runtime>(backend: &RaftBackend<C>) -> String {
    let local = &backend.local;
    let mut progress = Progress::default();
    loop {
        C::sleep(local.timing.election_timeout).await;
        let status = backend.status();
        if let Some(failure) = status.failure {
            return failure;
        }

        lock(&local.catch_up).sample(local.replica.completeness());

        // A replica is in sync if it has the entries that were committed in the previous round.
        local.in_sync_index.store(progress.committed, Ordering::Relaxed);
        progress.committed = status.committed.unwrap_or(0);

        // The disk is stalled if appends are pending and none was synced since the previous round.
        let synced = local.appends_synced.load(Ordering::Relaxed);
        let is_stalled = synced == progress.appends_synced
            && local.appends_started.load(Ordering::Relaxed) > synced;
        progress.appends_synced = synced;
        progress.stalled_rounds = if is_stalled { progress.stalled_rounds + 1 } else { 0 };
        let stalled_for = local.timing.election_timeout * progress.stalled_rounds;

        let round = async {
            if let Ok(status) = backend.leader_status() {
                run_leader_round(backend, &status, stalled_for >= local.timing.stall()).await;
            }
            purge(backend).await;
        };
        // Limit the time of the round, so that a stalled disk cannot block the loop that detects
        // it.
        let _ = C::timeout(local.timing.election_timeout, Box::pin(round)).await;
    }
}

/// Does the leader's part of a round. It updates what the storage must know about the members. Then
/// it hands over to a better leader, or else completes an interrupted change of the voters.
async fn run_leader_round<C: Runtime>(
    backend: &RaftBackend<C>,
    status: &ShardStatus,
    is_disk_stalled: bool,
) {
    let local = &backend.local;
    record_needed_index(backend, status);
    *lock(&local.voters) = voters(status).map(|voter| voter.id).collect();

    // Tell the storage whether full disks leave too few responding voters for a quorum.
    let quorum_has_space = quorum_has_space(local, status);
    let is_any_full = voters(status).any(|voter| voter.is_full);
    let is_quorum_full = is_any_full && !quorum_has_space;
    local.replica.set_quorum_full(is_quorum_full);
    lock(&local.followers).is_quorum_full = is_quorum_full;
    purge_for_full_followers(backend, status).await;

    // Skip the rest while another change of the members, such as an operator's, is in progress.
    let Ok(_changing) = backend.changing.try_lock() else { return };
    let Some(leader) = status.member(local.id) else { return };
    let successor = best_successor(status, leader);

    // A successor whose own syncs come close to a stall would pass the leadership on.
    let successor_sync = successor.and_then(|voter| lock(&local.slowness).sync_time_of(voter.id));
    let has_faster_disk = successor_sync.is_none_or(|time| time < local.timing.lease());

    let handover_reason = if leader.catch_up.is_some() {
        Some("this node has not received all records yet")
    } else if is_disk_stalled && has_faster_disk {
        Some("the disk of this node does not respond")
    } else if leader.is_full && quorum_has_space {
        Some("the disk of this node is full")
    } else if !leader.member.is_engine && successor.is_some_and(|voter| voter.member.is_engine) {
        Some("this node does not have the engine role")
    } else {
        None
    };
    if let (Some(successor), Some(reason)) = (successor, handover_reason) {
        tracing::warn!(to = successor.member.name, "transferring the leadership: {reason}");
        if is_disk_stalled {
            lock(&local.slowness).set_slow(Slowness::StalledDisk);
        }
        hand_over(backend, successor, is_disk_stalled).await;
    } else {
        complete_voter_change(backend).await;
    }
}

fn voters(status: &ShardStatus) -> impl Iterator<Item = &MemberStatus> {
    status.members.iter().filter(|member| member.is_voter)
}

/// Returns `true` if a majority of the voters responds and has free disk space.
fn quorum_has_space(local: &Local, status: &ShardStatus) -> bool {
    let responds =
        |voter: &MemberStatus| voter.silence.is_some_and(|silence| silence <= local.timing.stall());
    let with_space = voters(status).filter(|voter| !voter.is_full && responds(voter)).count();
    with_space * 2 > voters(status).count()
}

/// Selects another voter that is in sync and has free disk space. It prefers a node with the engine
/// role, and then the one that has replicated the most. A full voter is still a better leader than
/// one that lacks records.
fn best_successor<'a>(status: &'a ShardStatus, leader: &MemberStatus) -> Option<&'a MemberStatus> {
    voters(status)
        .filter(|voter| voter.id != leader.id && voter.is_in_sync)
        .filter(|voter| !voter.is_full || leader.catch_up.is_some())
        .max_by_key(|voter| (!voter.is_full, voter.member.is_engine, voter.matched))
}

/// Purges the next entry of the full followers that are due for a snapshot, so that Raft sends one.
async fn purge_for_full_followers<C: Runtime>(backend: &RaftBackend<C>, status: &ShardStatus) {
    let is_member = |id| status.member(id).is_some();
    let leader_bytes = || backend.local.replica.stats().disk_bytes;
    let needed = lock(&backend.local.followers).end_round(is_member, leader_bytes);
    // Only applied entries can be purged.
    if let Some(index) = needed.min(status.applied)
        && let Err(error) = backend.purge(index).await
    {
        tracing::debug!(%error, index, "failed to purge the log for a full follower");
    }
}

/// Records the first log index that a member lacks or that `Shard::retain_from` has reserved.
fn record_needed_index<C: Runtime>(backend: &RaftBackend<C>, status: &ShardStatus) {
    let local = &backend.local;
    let needed = |member: &MemberStatus| member.matched.map_or(0, |matched| matched + 1);
    let retained_from = *lock(&local.retained_from);
    let needed_from = status.members.iter().map(needed).chain(retained_from).min().unwrap_or(0);
    local.needed_from.store(needed_from, Ordering::Relaxed);
}

/// Asks the running epoch to hand over after its kernel has finished its work. Transfers the
/// leadership directly if there is no epoch, or if a stalled disk keeps the kernel from finishing.
async fn hand_over<C: Runtime>(
    backend: &RaftBackend<C>,
    successor: &MemberStatus,
    is_stalled: bool,
) {
    let is_left_to_epoch =
        if is_stalled { false } else { backend.local.request_handover(successor.id) };
    if !is_left_to_epoch {
        // The call fails only if the replica has stopped.
        let _ = backend.raft.trigger().transfer_leader(successor.id).await;
    }
}

/// Completes a change of the voters whose leader has failed between its two entries. The
/// configuration then still has two sets: the former voters and the new ones.
async fn complete_voter_change<C: Runtime>(backend: &RaftBackend<C>) {
    let membership = backend.raft.metrics().borrow_watched().membership_config.clone();
    if let [_, voters] = &membership.get_joint_config()[..] {
        let change = ChangeMembers::ReplaceAllVoters(voters.clone());
        if let Err(error) = backend.change_members(change, FormerVoters::KeepAsLearners).await {
            tracing::debug!(%error, "failed to complete a change of the voters");
        }
    }
}

/// Purges the entries that no replica needs, and those beyond the limit on retained entries.
async fn purge<C: Runtime>(backend: &RaftBackend<C>) {
    let local = &backend.local;
    let Some(index) = local.replica.purgeable(local.needed_from.load(Ordering::Relaxed)) else {
        return;
    };
    if let Err(error) = backend.purge(index).await {
        tracing::debug!(%error, index, "failed to purge the log");
    }
}
