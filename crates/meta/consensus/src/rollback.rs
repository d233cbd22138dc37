//! Protects committed entries from replicas that have forgotten them (ADR 116).
//!
//! Raft assumes that a replica keeps what it has acknowledged. One that starts on an older copy of
//! its directory does not, and can elect a leader that lacks committed entries. The two rules here
//! never reject anything in a cluster that has forgotten nothing:
//!
//! - A replica asks the others what they have applied, and supports no candidate that lacks it.
//! - A replica whose applied entries contradict those of the leader stops, and keeps its files.
//!   One that is no longer a member gets no entries, so it asks the leader before it is deleted.
//!
//! The history of a replica describes the entries that it has applied.

use std::io;
use std::sync::Arc;

use futures_util::future::join_all;
use openraft::type_config::TypeConfigExt;

use crate::client::{Client, Target, within};
use crate::history::History;
use crate::local::{Local, lock};
use crate::message::{Request, Response, snapshot_meta};
use crate::raft_types::{LogId, Runtime, Vote, log_id};
use crate::transport::{Channel, NodeId, Transport};
use crate::witness::{self, Tail};

/// Describes the condition of a replica that has not got back the entries that it has forgotten.
pub(crate) fn describe(local: &Local) -> Option<String> {
    let (entry, node) = lock(&local.peers).forgotten.clone()?;
    (local.replica.state().last.map(log_id) < Some(entry)).then(|| {
        format!(
            "the replica has started on an older copy of its directory: node \"{node}\" knows that \
             it had entry {}; it supports only a leader with that entry and then gets it again, so \
             keep that node running",
            entry.index
        )
    })
}

/// Asks the other replicas for their history, until they have answered or a leader has sent entries.
pub(crate) async fn ask_peers<C: Runtime>(local: &Local, transport: &Arc<dyn Transport>) {
    let state = local.replica.state();
    // The Raft node has already decoded the same value.
    let membership = snapshot_meta(state.applied, state.membership).unwrap_or_default();
    let members = membership.last_membership.nodes().filter(|(id, _)| **id != local.id);
    let mut silent: Vec<_> =
        members.map(|(id, it)| Target::new(local, transport, *id, it)).collect();

    loop {
        let answers = join_all(silent.iter().map(|target| ask::<C>(local, target))).await;
        // The answers have the order of `silent`.
        let mut answers = answers.into_iter();
        silent.retain(|_| answers.next().is_some_and(|answer| answer.is_err()));
        local.has_asked_peers.send_replace(true);
        if silent.is_empty() || local.replica.state().applied != state.applied {
            return;
        }
        C::sleep(local.timing.retry() * 2).await;
    }
}

/// Returns the history of another replica, and the last entry that this one has acknowledged to it.
pub(crate) async fn ask_history<C: Runtime>(
    local: &Local,
    target: &Target,
) -> io::Result<(History, Option<LogId>)> {
    let client = Client::new::<C>(target.clone(), Channel::Control);
    let response = client.call(Request::History { asker: local.id });
    let response = within::<C, _>(local.timing.lease(), response).await?;
    let Response::History { history, acknowledged } = response else {
        return Err(response.unexpected());
    };
    Ok((history, acknowledged.map(LogId::from)))
}

/// Asks another replica for its history, and records it. If the answer proves that this replica
/// once had an entry that it now lacks, it records that entry as forgotten and logs an error.
async fn ask<C: Runtime>(local: &Local, target: &Target) -> io::Result<()> {
    let (peer_history, acknowledged) = ask_history::<C>(local, target).await?;
    let own_history = History::of(&*local.replica);
    lock(&local.peers).record(&own_history, &peer_history);

    // A leader stores its vote before it creates entries. So if the other replica has an entry that
    // this node created in a term after its stored vote, this node has lost state. That is the
    // first proof.
    let stored_vote = local.metadata().vote.map(|vote| Vote::from(vote).leader_id);
    let last_created = peer_history
        .leaders()
        .filter(|id| id.leader_id.node_id == local.id && Some(id.leader_id) > stored_vote)
        .max();

    // The second proof is an entry that this node has acknowledged to the other. Count it only up
    // to what the other has applied, because a later leader may replace uncommitted entries.
    let last_acknowledged = acknowledged.min(peer_history.last());

    // This replica has forgotten the entry if its log ends before it.
    if let Some(entry) = last_created.max(last_acknowledged)
        && local.replica.state().last.map(log_id) < Some(entry)
    {
        lock(&local.peers).forgotten = Some((entry, target.member.name.clone()));
        if let Some(condition) = describe(local) {
            tracing::error!("{condition}");
        }
    }
    Ok(())
}

/// Answers [`Request::History`].
pub(crate) fn answer(local: &Local, asker: NodeId) -> Response {
    let acknowledged = lock(&local.acknowledged).get(&asker).map(|id| (*id).into());
    Response::History { history: History::of(&*local.replica), acknowledged }
}

/// Fails if a candidate, which can be this replica, lacks an entry that is known to be committed.
pub(crate) async fn check_candidate(
    local: &Local,
    last: Option<LogId>,
    history: &History,
) -> io::Result<()> {
    let _ = local.has_asked_peers.subscribe().wait_for(|has_asked| *has_asked).await;
    let own = History::of(&*local.replica);
    let committed = lock(&local.peers).record(&own, history);
    if own.diverges_from(history) || last < committed {
        return Err(io::Error::other("the candidate lacks committed entries"));
    }
    Ok(())
}

/// Stops this replica if the current leader has other entries in place of applied ones.
pub(crate) fn check_entries(
    local: &Local,
    leader: Vote,
    mut entries: impl Iterator<Item = LogId>,
) -> io::Result<()> {
    if let Some(failure) = local.failure.get() {
        return Err(io::Error::other(failure.clone()));
    }
    let own = History::of(&*local.replica);
    if entries.any(|id| own.contradicts(id)) { stop_for(local, leader, &own) } else { Ok(()) }
}

/// Like [`check_entries`], before a snapshot replaces the applied entries.
pub(crate) fn check_snapshot(local: &Local, leader: Vote, history: &History) -> io::Result<()> {
    let own = History::of(&*local.replica);
    if own.diverges_from(history) { stop_for(local, leader, &own) } else { Ok(()) }
}

/// See [`crate::Shard::is_contained_in`].
pub(crate) async fn is_contained_in<C: Runtime>(
    local: &Arc<Local>,
    leader: &Target,
) -> io::Result<bool> {
    let (history, _) = ask_history::<C>(local, leader).await?;
    let own = History::of(&*local.replica);
    if own.diverges_from(&history) {
        stop(local, &own);
        return Ok(false);
    }
    if own.last() > history.last() {
        return Err(io::Error::other("the leader has not applied the entries of this replica yet"));
    }

    if let Some(tail) = Tail::replaced_in(local, &history) {
        witness::check_discard::<C>(local, &leader.transport, tail).await;
    }
    Ok(true)
}

fn stop_for(local: &Local, leader: Vote, own: &History) -> io::Result<()> {
    // A deposed leader can have entries that were never committed. Raft rejects its requests.
    if local.metadata().vote.is_some_and(|vote| Vote::from(vote).leader_id > leader.leader_id) {
        return Ok(());
    }
    Err(io::Error::other(stop(local, own)))
}

/// Makes the replica fail because it has entries that the cluster has dropped. Returns the reason.
fn stop(local: &Local, own: &History) -> String {
    let reason = format!(
        "the cluster has dropped acknowledged data: its leader lacks committed entries, up to entry \
         {} of this replica, because nodes were started on older copies of their directories; this \
         directory can have the only copy, so save it and read it with `robust-server storage \
         detach` before you let the replica join again with an empty directory",
        own.last().map_or(0, |id| id.index)
    );
    local.failure.get_or_init(|| reason).clone()
}
