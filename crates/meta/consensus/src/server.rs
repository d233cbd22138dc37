//! Answers the calls of other replicas.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use openraft::type_config::TypeConfigExt;

use crate::client::within;
use crate::history::History;
use crate::local::{Local, call, lock};
use crate::message::{Request, Response, from_wire, snapshot_meta};
use crate::network::{CHUNK_TIMEOUT, PIPELINE_DEPTH};
use crate::raft_types::{Runtime, SnapshotMeta, Vote, entry_id, log_id};
use crate::state_machine::{Raft, Snapshot, SnapshotData};
use crate::transport::{Connection, Transport};
use crate::witness::{self, Tail};
use crate::{downtime, repair, rollback};

/// Answers requests until the connection ends.
pub(crate) async fn serve<C: Runtime>(
    raft: &Raft<C>,
    local: &Arc<Local>,
    transport: &Arc<dyn Transport>,
    mut connection: Connection,
) -> io::Result<()> {
    let first = Request::receive(&mut *connection.receiver).await?;
    // A snapshot has a connection of its own.
    if let Request::Snapshot { vote, applied, membership, history } = first {
        rollback::check_snapshot(local, vote.into(), &history)?;
        let membership = membership.map(|(id, bytes)| (entry_id(id.into()), bytes));
        let meta = snapshot_meta(applied.map(|id| entry_id(id.into())), membership)?;

        // The snapshot can discard the last entries of this replica, and a check then asks the
        // other voters whether those were committed. Prepare it now, while the entries exist, and
        // run it only after the installation.
        let discarded_tail = Tail::replaced_in(local, &history);
        let discard_check =
            discarded_tail.map(|tail| witness::check_discard::<C>(local, transport, tail));
        let response =
            receive_snapshot(raft, local, &mut connection, vote.into(), meta, &history).await;
        let response = response.inspect_err(|error| {
            tracing::warn!(%error, "failed to receive a snapshot; the leader will send it again");
        })?;
        if let (Some(discard_check), Response::Installed(..)) = (discard_check, &response) {
            drop(C::spawn(discard_check));
        }
        return connection.sender.send(wire::encode(&response)).await;
    }

    let Connection { mut sender, receiver } = connection;
    let rest = stream::unfold(receiver, |mut receiver| async move {
        let request = Request::receive(&mut *receiver).await;
        Some((request, receiver))
    });
    let requests = stream::iter([Ok(first)]).chain(rest).boxed();

    // Later requests are passed on while an earlier one waits for its sync.
    let mut responses =
        requests.map(|request| answer(raft, local, request)).buffered(PIPELINE_DEPTH);
    while let Some(response) = responses.next().await {
        sender.send(wire::encode(&response?)).await?;
    }
    Ok(())
}

/// Executes one request. An error ends the connection.
fn answer<'a, C: Runtime>(
    raft: &'a Raft<C>,
    local: &'a Local,
    request: io::Result<Request>,
) -> BoxFuture<'a, io::Result<Response>> {
    async move {
        match request? {
            Request::Append { vote, previous, commit, entries, needed_from } => {
                let request = AppendEntriesRequest {
                    vote: vote.into(),
                    prev_log_id: previous.map(Into::into),
                    entries: entries.into_iter().map(from_wire).collect::<Result<_, _>>()?,
                    leader_commit: commit.map(Into::into),
                };
                append(raft, local, request, needed_from).await
            }
            // Refuse a pre-vote while this node leads an epoch. Otherwise a follower that resumes
            // after a pause, and has not read its heartbeats yet, could depose a leader that is
            // only waiting for a quorum. The other voters can still elect one of themselves.
            Request::Vote { is_pre_vote: true, .. } if local.has_epoch() => {
                let vote = raft.metrics().borrow_watched().vote;
                Ok(Response::Voted { vote: vote.into(), last: None, is_granted: false })
            }
            Request::Vote { vote, last, is_pre_vote, transfer_from, history } => {
                if is_pre_vote {
                    local.check_no_recent_vote()?;
                }

                // A candidate that runs on an old copy of its directory can lack committed entries.
                rollback::check_candidate(local, last.map(Into::into), &history).await?;
                let request = VoteRequest {
                    vote: vote.into(),
                    last_log_id: last.map(Into::into),
                    leadership_transfer_from: transfer_from.map(Into::into),
                };

                let response = match is_pre_vote {
                    true => raft.pre_vote(request).await,
                    false => raft.vote(request).await,
                };
                let response = response.map_err(io::Error::other)?;
                Ok(Response::Voted {
                    vote: response.vote.into(),
                    last: response.last_log_id.map(Into::into),
                    is_granted: response.vote_granted,
                })
            }
            Request::Transfer { vote, to, last } => {
                let request = TransferLeaderRequest::new(vote.into(), to, last.map(Into::into));
                let result =
                    raft.handle_transfer_leader(request).await.map_err(io::Error::other)?;
                Ok(Response::Transferred { is_accepted: result.is_ok() })
            }
            // The next five requests are not part of Raft. They serve to detect forgotten entries,
            // fetch records, check discarded entries, and measure downtime and latency.
            Request::History { asker } => Ok(rollback::answer(local, asker)),
            Request::Records(request) => repair::answer(local, request).await,
            Request::Witness { history, start, last } => {
                let tail = Tail { start, last: last.into() };
                Ok(Response::Witness { is_witness: witness::is_witness(local, &history, tail) })
            }
            Request::Elapsed => Ok(downtime::answer(local)),
            Request::Latency => Ok(Response::Latency(lock(&local.slowness).report())),
            Request::Snapshot { .. } => {
                Err(io::Error::other("a snapshot needs its own connection"))
            }
        }
    }
    .boxed()
}

/// Checks the entries of a leader against the applied ones, and passes them to Raft.
async fn append<C: Runtime>(
    raft: &Raft<C>,
    local: &Local,
    request: AppendEntriesRequest<C>,
    needed_from: u64,
) -> io::Result<Response> {
    let first = request.prev_log_id.map_or(Some(0), |previous| previous.index.checked_add(1));
    let expected = std::iter::successors(first, |index| index.checked_add(1));
    let indexes = request.entries.iter().map(|entry| entry.log_id.index);
    if !indexes.eq(expected.take(request.entries.len())) {
        return Err(io::Error::other("the entries of a request are not consecutive"));
    }
    let entries = request.entries.iter().map(|entry| entry.log_id);
    rollback::check_entries(local, request.vote, request.prev_log_id.into_iter().chain(entries))?;

    let leader = request.vote;
    let committed = request.leader_commit;
    match raft.append_entries(request).await.map_err(io::Error::other)? {
        Ok(_) => {
            witness::observe_leader(local, leader, committed);
            local.needed_from.store(needed_from, Ordering::Relaxed);
            Ok(Response::Appended(local.report()))
        }
        Err(AppendError::Conflict { .. }) => Ok(Response::Conflict),
        Err(AppendError::HigherVote(vote)) => Ok(Response::HigherVote(vote.into())),
    }
}

/// Describes the failure to store a snapshot, until the replica has made progress.
pub(crate) fn describe_import(local: &Local) -> Option<String> {
    let (error, applied) = lock(&local.import_failure).clone()?;
    (local.replica.state().applied == applied).then(|| {
        format!(
            "the replica has failed to store the state of the shard ({error}), and the leader sends it \
             again; check that the disk has room for it"
        )
    })
}

/// Receives chunks up to an empty frame and installs them, unless the sender's vote is outdated.
/// Returns `Installed`, or `HigherVote` for such a sender.
async fn receive_snapshot<C: Runtime>(
    raft: &Raft<C>,
    local: &Local,
    connection: &mut Connection,
    vote: Vote,
    meta: SnapshotMeta,
    history: &History,
) -> io::Result<Response> {
    let _importing = local.importing.lock().await;
    let own_vote = raft.metrics().borrow_watched().vote;
    if own_vote > vote {
        return Ok(Response::HigherVote(own_vote.into()));
    }

    connection.sender.send(wire::encode(&Response::Ready)).await?;
    let mut sink = local.replica.import();
    loop {
        let chunk = within::<C, _>(CHUNK_TIMEOUT, connection.receiver.receive()).await?;
        if chunk.is_empty() {
            break;
        }
        call(|done| sink.write_chunk(chunk, done)).await.inspect_err(|error| {
            let applied = local.replica.state().applied;
            *lock(&local.import_failure) = Some((error.to_string(), applied));
        })?;
    }

    commit_own_entries(raft, local, vote, history).await?;
    let index = meta.last_log_id.map(|id| id.index);
    let snapshot = Snapshot { meta, snapshot: SnapshotData::Received(sink) };
    local.installing.send_replace(index);
    let response = raft.install_full_snapshot(vote, snapshot).await;
    local.installing.send_replace(None);
    let response = response.map_err(io::Error::other)?;

    local.snapshots_received.fetch_add(1, Ordering::Relaxed);
    local.has_installed.notify_one();
    let missing_bytes = local.replica.completeness().missing_bytes();
    tracing::info!(index, missing_bytes, "received a snapshot");
    Ok(Response::Installed(response.vote.into(), local.report()))
}

/// Commits the entries of this replica that the leader has applied, as a heartbeat would.
///
/// This replica can be one of the majority that has their records, and a snapshot keeps only those
/// of applied entries.
async fn commit_own_entries<C: Runtime>(
    raft: &Raft<C>,
    local: &Local,
    vote: Vote,
    history: &History,
) -> io::Result<()> {
    let unapplied = local.replica.state().applied.map_or(0, |id| id.index + 1)..u64::MAX;
    let entries = call(|done| local.replica.read(unapplied, usize::MAX, done)).await?;
    let committed = entries.iter().map(|entry| log_id(entry.id)).rfind(|id| history.contains(*id));
    if committed.is_none() {
        return Ok(());
    }

    let heartbeat = AppendEntriesRequest {
        vote,
        prev_log_id: committed,
        entries: Vec::new(),
        leader_commit: committed,
    };
    // Raft takes the request before the snapshot in any case. Only its answer waits for the disk,
    // which can be full.
    let answer = C::timeout(local.timing.lease(), raft.append_entries(heartbeat)).await;
    answer.map_or(Ok(()), |answer| answer.map(drop).map_err(io::Error::other))
}
