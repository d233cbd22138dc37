//! openraft's calls to other replicas.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt;
use openraft::{Instant, RaftNetworkFactory, RaftNetworkV2};

use crate::client::{Client, Target, within};
use crate::compression::CompressedGroups;
use crate::history::History;
use crate::local::{Local, call, lock};
use crate::message::{Request, Response, WireLogId, WirePayload, decode, to_wire};
use crate::raft_types::{LeaderId, LogId, Payload, Proposal, RaftEntry, Runtime, Vote, log_id};
use crate::state_machine::{Snapshot, SnapshotData};
use crate::transport::{Channel, Connection, Member, NodeId, Transport};
use crate::{batching, rollback, witness};

/// The number of append requests that can be unanswered on one connection.
pub(crate) const PIPELINE_DEPTH: usize = 16;
/// The longest time for the transfer of one chunk of a snapshot.
pub(crate) const CHUNK_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest time for the installation of a snapshot, which includes its recovery.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct Network {
    local: Arc<Local>,
    transport: Arc<dyn Transport>,
    /// The peers own the groups, whose memory is therefore released with the leadership.
    compressed_groups: Weak<Mutex<CompressedGroups>>,
}

impl Network {
    pub(crate) fn new(local: Arc<Local>, transport: Arc<dyn Transport>) -> Self {
        Self { local, transport, compressed_groups: Weak::new() }
    }

    fn shared_groups(&mut self) -> Arc<Mutex<CompressedGroups>> {
        let groups = self.compressed_groups.upgrade().unwrap_or_default();
        self.compressed_groups = Arc::downgrade(&groups);
        groups
    }

    fn peer<C: Runtime>(&mut self, id: NodeId, member: &Member, channel: Channel) -> Peer {
        let target = Target::new(&self.local, &self.transport, id, member);
        let appends = Client::new::<C>(target.clone(), channel);
        let compressed_groups = self.transport.compresses_for(member).then(|| self.shared_groups());
        let local = self.local.clone();
        Peer { local, target, channel, appends, is_late: Arc::default(), compressed_groups }
    }
}

impl<C: Runtime> RaftNetworkFactory<C> for Network {
    type Network = Peer;

    async fn new_client(&mut self, id: NodeId, member: &Member) -> Peer {
        self.peer::<C>(id, member, Channel::Entries)
    }

    async fn new_heartbeat_client(&mut self, id: NodeId, member: &Member) -> Peer {
        self.peer::<C>(id, member, Channel::Control)
    }
}

pub(crate) struct Peer {
    local: Arc<Local>,
    target: Target,
    channel: Channel,
    appends: Client,
    /// `true` if the last entries that the follower has acknowledged already had a quorum.
    is_late: Arc<AtomicBool>,
    /// Present if the follower gets compressed groups.
    compressed_groups: Option<Arc<Mutex<CompressedGroups>>>,
}

/// The round of an election. A pre-vote only asks whether the candidate would win.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ElectionRound {
    PreVote,
    Vote,
}

fn unreachable<C: Runtime>(error: io::Error) -> RPCError<C> {
    RPCError::Unreachable(Unreachable::new(&error))
}

/// Returns `true` if the leader and the other voters that have acknowledged an entry are a majority.
fn has_quorum_without(local: &Local, follower: NodeId, entry: LogId) -> bool {
    let voters = lock(&local.voters);
    let acknowledged = lock(&local.acknowledged);
    let has_entry = |id: NodeId| id == local.id || acknowledged.get(&id) >= Some(&entry);
    let others = voters.iter().filter(|id| **id != follower && has_entry(**id));
    others.count() * 2 > voters.len()
}

/// Detects that a follower has lost entries: it answers an append with a conflict at an entry that
/// it has acknowledged to the same leader before.
struct LossCheck {
    follower: NodeId,
    leader: LeaderId,
    /// The follower's name for the log, only if a conflict would prove a loss.
    name_to_report: Option<String>,
}

impl LossCheck {
    /// Prepares the check for an append that continues after `previous`. This must precede the
    /// sending, because an acknowledgement that arrives later proves nothing.
    #[inline]
    fn before_append(peer: &Peer, leader: LeaderId, previous: Option<LogId>) -> Self {
        let follower = peer.target.id;
        let acknowledged = lock(&peer.local.acknowledged).get(&follower).copied();
        let has_acknowledged_previous =
            acknowledged.is_some_and(|entry| entry.leader_id == leader && previous <= Some(entry));
        let name_to_report = has_acknowledged_previous.then(|| peer.target.member.name.clone());
        Self { follower, leader, name_to_report }
    }

    /// Remembers the `last` entry of an acknowledged append, if this leader has created it.
    #[inline]
    fn on_appended(&self, local: &Local, last: Option<LogId>) {
        if let Some(last) = last
            && last.leader_id == self.leader
        {
            lock(&local.acknowledged).insert(self.follower, last);
        }
    }

    /// Logs an error if the conflict at `index` proves a loss.
    fn on_conflict(&self, local: &Local, index: u64) {
        let Some(node) = self.name_to_report.as_deref() else { return };
        let is_first_report = lock(&local.acknowledged).remove(&self.follower).is_some();
        if is_first_report {
            tracing::error!(
                node,
                index,
                "a replica has lost entries that it had acknowledged, and gets them again; check \
                 its disk, and that it does not run on an older copy of its data directory"
            );
        }
    }
}

impl Peer {
    /// Converts an append request to its message for the follower.
    fn encode_append<C: Runtime>(&self, request: AppendEntriesRequest<C>) -> Request {
        let needed_from = self.local.needed_from.load(Ordering::Relaxed);
        Request::Append {
            vote: request.vote.into(),
            previous: request.prev_log_id.map(Into::into),
            commit: request.leader_commit.map(Into::into),
            entries: self.encode_entries(request.entries, needed_from),
            needed_from,
        }
    }

    /// Queues an append request at once, and returns the future of the follower's answer. The
    /// future yields the last entry that matches on the follower, or its rejection of the entries.
    /// It also records the follower's report, and the time that the entries took.
    fn append<C: Runtime>(
        &self,
        mut request: AppendEntriesRequest<C>,
    ) -> impl Future<Output = Result<AppendResult<C>, RPCError<C>>> + Send + use<C> {
        // Record that this replica has the committed entries. Another replica that discards entries
        // may later ask it whether those were committed.
        witness::observe_leader(&self.local, request.vote, request.leader_commit);

        // A request has no entries if it is a heartbeat, or if this node could not read them. In
        // the second case it is still sent, but the returned future fails.
        let previous = request.prev_log_id;
        let is_unreadable = request.entries.is_empty() && self.take_unreadable(previous);
        // The request is sent without its entries, so that Raft still learns of a conflict.
        let is_withheld = self.withholds(&request);
        if is_withheld {
            request.entries.clear();
        }

        let last = request.entries.last().map(|entry| entry.log_id);
        let loss_check = LossCheck::before_append(self, request.vote.leader_id, previous);

        let message = self.encode_append(request);
        let sent = C::now();
        let response = self.appends.call(message);

        let local = self.local.clone();
        let id = self.target.id;
        let is_late = self.is_late.clone();
        async move {
            if is_unreadable {
                return Err(unreachable(io::Error::other("the next entries are unreadable")));
            }
            match response.await.map_err(unreachable)? {
                Response::Appended(report) => {
                    lock(&local.followers).record(id, report);
                    if is_withheld {
                        lock(&local.followers).on_withheld(id);
                        // Raft reads the entries again for each attempt.
                        C::sleep(local.timing.heartbeat).await;
                        return Err(unreachable(io::Error::other("the disk is full")));
                    }

                    loss_check.on_appended(&local, last);
                    if let Some(last) = last {
                        is_late.store(has_quorum_without(&local, id, last), Ordering::Relaxed);
                        lock(&local.commit_times).record(id, sent.elapsed());
                    }
                    let last_matching = last.or(previous);
                    Ok(Ok(last_matching))
                }
                Response::Conflict => {
                    let log_id =
                        previous.ok_or_else(|| unreachable(Response::Conflict.unexpected()))?;
                    loss_check.on_conflict(&local, log_id.index);
                    Ok(Err(AppendError::Conflict { log_id, hint: None }))
                }
                Response::HigherVote(vote) => Ok(Err(AppendError::HigherVote(vote.into()))),
                other @ (Response::Voted { .. }
                | Response::Transferred { .. }
                | Response::History { .. }
                | Response::Records(_)
                | Response::Witness { .. }
                | Response::Elapsed { .. }
                | Response::Latency(_)
                | Response::Ready
                | Response::Installed(..)) => Err(unreachable(other.unexpected())),
            }
        }
    }

    /// Converts entries to the form in which this follower gets them. All replicas have those
    /// before the index `needed_from`.
    fn encode_entries(
        &self,
        entries: Vec<RaftEntry>,
        needed_from: u64,
    ) -> Vec<(WireLogId, WirePayload)> {
        let Some(groups) = &self.compressed_groups else {
            return entries.into_iter().map(to_wire).collect();
        };
        let mut groups = lock(groups);
        groups.remove_before(needed_from);

        let encode = |entry: RaftEntry| {
            let Payload::Normal(Proposal::Group(group)) = &entry.payload else {
                return to_wire(entry);
            };
            let select = || self.local.replica.compressible_parts(group);
            let Some(content) = groups.compress(entry.log_id, &group.content, select) else {
                return to_wire(entry);
            };
            (entry.log_id.into(), WirePayload::Zstd(group.epoch, group.sequence, content))
        };
        entries.into_iter().map(encode).collect()
    }

    /// Returns `true` if a request has data that the follower's full disk must not get.
    #[inline]
    fn withholds<C: Runtime>(&self, request: &AppendEntriesRequest<C>) -> bool {
        let Some(first) = request.entries.first() else { return false };
        let lag = request.leader_commit.map_or(0, |id| id.index.saturating_sub(first.log_id.index));
        let adds_data = |entry: &RaftEntry| {
            let Payload::Normal(Proposal::Group(group)) = &entry.payload else { return false };
            self.local.replica.adds_data(group)
        };
        let takes_data = lock(&self.local.followers).takes_data(self.target.id, lag);
        !takes_data && request.entries.iter().any(adds_data)
    }

    /// Returns whether an empty request is empty only because the log store could not read the
    /// entries after `previous`. It removes the store's record of that failure.
    #[inline]
    fn take_unreadable(&self, previous: Option<LogId>) -> bool {
        if self.channel != Channel::Entries {
            return false;
        }
        let first_index = previous.map_or(0, |entry| entry.index + 1);
        lock(&self.local.unreadable).remove(&first_index)
    }

    /// Makes a call on a new connection, because an idle one can have failed unnoticed.
    async fn call_once<C: Runtime>(&self, request: Request) -> Result<Response, RPCError<C>> {
        let client = Client::new::<C>(self.target.clone(), Channel::Control);
        client.call(request).await.map_err(unreachable)
    }

    /// Asks the peer for its vote, unless this replica is known to lack committed entries.
    async fn request_vote<C: Runtime>(
        &self,
        request: VoteRequest<C>,
        round: ElectionRound,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        let history = History::of(&*self.local.replica);
        let checked = rollback::check_candidate(&self.local, request.last_log_id, &history).await;
        checked.map_err(unreachable::<C>)?;

        let request = Request::Vote {
            vote: request.vote.into(),
            last: request.last_log_id.map(Into::into),
            is_pre_vote: round == ElectionRound::PreVote,
            transfer_from: request.leadership_transfer_from.map(Into::into),
            history,
        };

        let response = self.call_once(request).await?;
        let Response::Voted { vote, last, is_granted } = response else {
            return Err(unreachable(response.unexpected()));
        };
        Ok(VoteResponse::new(Vote::from(vote), last.map(Into::into), is_granted))
    }

    /// Sends the current state, which can be later than the snapshot that openraft has chosen. The
    /// follower then ignores the entries that it already has. Returns the follower's vote.
    async fn send_snapshot<C: Runtime>(&self, vote: Vote) -> io::Result<Vote> {
        let Connection { mut sender, mut receiver } =
            self.target.connect::<C>(Channel::Snapshot).await?;
        let mut source = call(|done| self.local.replica.export(done)).await?;
        let applied = source.applied().map(log_id);
        if applied.is_some_and(|applied| applied.leader_id > vote.leader_id) {
            return Err(io::Error::other("this node has applied the entries of a later leader"));
        }

        let header = Request::Snapshot {
            vote: vote.into(),
            applied: applied.map(Into::into),
            membership: source.membership().map(|(id, bytes)| (log_id(id).into(), bytes)),
            history: History::of(&*self.local.replica),
        };
        within::<C, _>(CHUNK_TIMEOUT, sender.send(wire::encode(&header))).await?;
        let mut response = decode(&within::<C, _>(CHUNK_TIMEOUT, receiver.receive()).await?)?;

        // Send the data only if the follower is ready. It can answer with a higher vote instead.
        if let Response::Ready = response {
            let node = &self.target.member.name;
            tracing::info!(node, index = applied.map(|id| id.index), "sending a snapshot");
            while let Some(chunk) = call(|done| source.next_chunk(done)).await? {
                // Skip an empty chunk, because an empty frame marks the end of the snapshot.
                if !chunk.is_empty() {
                    within::<C, _>(CHUNK_TIMEOUT, sender.send(chunk)).await?;
                }
            }
            drop(source);

            within::<C, _>(CHUNK_TIMEOUT, sender.send(Bytes::new())).await?;
            response = decode(&within::<C, _>(INSTALL_TIMEOUT, receiver.receive()).await?)?;
            self.local.snapshots_sent.fetch_add(1, Ordering::Relaxed);
        }

        if let Response::Installed(_, report) = response {
            lock(&self.local.followers).record(self.target.id, report);
        }
        let (Response::Installed(vote, _) | Response::HigherVote(vote)) = response else {
            return Err(response.unexpected());
        };
        Ok(vote.into())
    }
}

impl<C: Runtime> RaftNetworkV2<C> for Peer {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendResult<C>, RPCError<C>> {
        self.append(request).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<C>, RPCError<C>>>, RPCError<C>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
    {
        let requests = batching::combine(requests, self.is_late.clone());
        let responses = requests.map(move |request| self.append(request));
        Box::pin(std::future::ready(Ok(responses.buffered(PIPELINE_DEPTH).boxed())))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        _: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.request_vote(request, ElectionRound::Vote).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<C>,
        _: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.local.check_no_recent_vote().map_err(unreachable::<C>)?;
        self.request_vote(request, ElectionRound::PreVote).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        _: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot::<C>(vote) => sent.map(SnapshotResponse::new).map_err(|error| {
                tracing::debug!(node = self.target.member.name, %error, "failed to send a snapshot");
                Unreachable::new(&error).into()
            }),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<C>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RPCError<C>> {
        let request = Request::Transfer {
            vote: (*request.from_leader()).into(),
            to: *request.to_node_id(),
            last: request.last_log_id().map(|last| (*last).into()),
        };
        let response = self.call_once(request).await?;
        let Response::Transferred { is_accepted: true } = response else {
            return Err(unreachable(response.unexpected()));
        };
        Ok(Ok(()))
    }
}
