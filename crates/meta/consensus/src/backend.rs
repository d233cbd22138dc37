//! The status and the operations of a shard, behind a trait that hides the runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::type_config::TypeConfigExt;
use openraft::{ChangeMembers, Instant, RaftMetrics};
use storage::replica::ReplicaHealth;

use crate::client::Target;
use crate::error::ShardError;
use crate::leadership::{HANDOVER_DELAY_MAX, leader_with_quorum};
use crate::local::{Local, lock};
use crate::raft_types::Runtime;
use crate::state_machine::Raft;
use crate::status::{MemberStatus, ShardStatus};
use crate::transport::{Connection, Member, NodeId, Transport};
use crate::{repair, rollback, server};

/// The longest time that an operation waits for its result.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a transfer of the leadership, which consists of a handover and an election.
const TRANSFER_TIMEOUT: Duration = HANDOVER_DELAY_MAX.saturating_add(Duration::from_secs(2));

/// An operation that changes the members or the leader.
#[derive(Debug)]
pub(crate) enum Change {
    Initialize([u8; 16], Member),
    AddLearner(NodeId, Member),
    SetVoters(BTreeSet<NodeId>),
    Remove(NodeId),
    TransferLeadership(NodeId),
}

/// The treatment of the members that lose their vote in a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FormerVoters {
    KeepAsLearners,
    Remove,
}

pub(crate) trait Backend: Send + Sync {
    fn status(&self) -> ShardStatus;
    fn serve(&self, connection: Connection) -> BoxFuture<'_, ()>;
    fn change(&self, change: Change) -> BoxFuture<'_, Result<(), ShardError>>;
    fn is_contained_in(&self, id: NodeId, member: &Member) -> BoxFuture<'_, io::Result<bool>>;
    fn shutdown(&self) -> BoxFuture<'_, ()>;
}

pub(crate) struct RaftBackend<C: Runtime> {
    pub(crate) raft: Raft<C>,
    pub(crate) local: Arc<Local>,
    pub(crate) transport: Arc<dyn Transport>,
    /// Held during a change, which can consist of several entries.
    pub(crate) changing: tokio::sync::Mutex<()>,
}

impl<C: Runtime> Backend for RaftBackend<C> {
    fn status(&self) -> ShardStatus {
        let receiver = self.raft.metrics();
        let metrics = receiver.borrow_watched();
        let failure = match self.local.replica.health() {
            ReplicaHealth::Failed(reason) => Some(reason),
            ReplicaHealth::Good | ReplicaHealth::Full => {
                metrics.running_state.as_ref().err().map(|it| format!("{it}; restart the node"))
            }
        };
        // Prefer the reason that the shard has recorded when it stopped itself, because the error
        // of the Raft node does not say why.
        let failure = self.local.failure.get().cloned().or(failure);

        let slowness = lock(&self.local.slowness).slowness();
        let has_very_slow_disk =
            lock(&self.local.slowness).is_slower_than(self.local.timing.election_timeout);
        let faster_voters = lock(&self.local.slowness).faster_voters();

        let members = metrics.membership_config.nodes();
        // A joint configuration has two sets of voters: the former and the new ones.
        let is_changing_voters = metrics.membership_config.get_joint_config().len() > 1
            || metrics.committed_membership_config.get_joint_config().len() > 1;
        ShardStatus {
            term: metrics.current_term.number,
            leader: if failure.is_none() { metrics.current_leader } else { None },
            last: metrics.last_log_index,
            committed: metrics.local_committed.map(|id| id.index),
            applied: metrics.last_applied.map(|id| id.index),
            members: members.map(|(id, member)| self.member(&metrics, *id, member)).collect(),
            is_changing_voters,
            failure,
            repair: rollback::describe(&self.local)
                .or_else(|| repair::describe(&self.local))
                .or_else(|| server::describe_import(&self.local)),
            slowness: slowness.map(|slowness| slowness.to_string()),
            has_very_slow_disk,
            faster_voters,
            snapshots_sent: self.local.snapshots_sent.load(Ordering::Relaxed),
            snapshots_received: self.local.snapshots_received.load(Ordering::Relaxed),
            possibly_dropped_entries: self.local.possibly_dropped_entries.load(Ordering::Relaxed),
        }
    }

    fn serve(&self, connection: Connection) -> BoxFuture<'_, ()> {
        async move {
            let serving =
                server::serve(&self.raft, &self.local, &self.transport, connection).boxed();
            if let Some(Err(error)) = self.local.until_stopped(serving).await {
                tracing::debug!(%error, "Raft connection ended");
            }
        }
        .boxed()
    }

    fn change(&self, change: Change) -> BoxFuture<'_, Result<(), ShardError>> {
        let is_transfer = matches!(change, Change::TransferLeadership(_));
        let limit = if is_transfer { TRANSFER_TIMEOUT } else { OPERATION_TIMEOUT };

        let changing = async move {
            let _changing = self.changing.lock().await;
            match change {
                Change::Initialize(cluster_id, member) => self.initialize(cluster_id, member).await,
                Change::AddLearner(id, member) => self.add_learner(id, member).await,
                Change::SetVoters(voters) => {
                    self.set_voters(voters, FormerVoters::KeepAsLearners).await
                }
                Change::Remove(id) => self.remove(id).await,
                Change::TransferLeadership(id) => self.transfer_leadership(id).await,
            }
        };

        let timed_out = "the change was not committed in time, and can still take effect";
        let limited = C::timeout(limit, changing.boxed());
        limited.map(move |result| result.map_err(|_| ShardError::failed(timed_out))?).boxed()
    }

    fn is_contained_in(&self, id: NodeId, member: &Member) -> BoxFuture<'_, io::Result<bool>> {
        let leader = Target::new(&self.local, &self.transport, id, member);
        async move { rollback::is_contained_in::<C>(&self.local, &leader).await }.boxed()
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        async move {
            self.local.is_stopped.send_replace(true);
            if let Err(error) = self.raft.shutdown().await {
                tracing::error!(%error, "the Raft task has panicked");
            }
        }
        .boxed()
    }
}

impl<C: Runtime> RaftBackend<C> {
    fn member(&self, metrics: &RaftMetrics<C>, id: NodeId, member: &Member) -> MemberStatus {
        let matched = metrics.replication.as_ref().and_then(|all| *all.get(&id)?);
        let matched = matched.map(|matched| matched.index);
        let answered = metrics.heartbeat.as_ref().and_then(|all| *all.get(&id)?);
        let (silence, report) = if id == self.local.id {
            (metrics.state.is_leader().then_some(Duration::ZERO), Some(self.local.report()))
        } else {
            (answered.map(|at| at.elapsed()), lock(&self.local.followers).report(id))
        };

        // A follower's report is recorded before Raft learns of its answer, so it is not older
        // than `matched`.
        let is_in_sync = silence.is_some_and(|silence| silence < self.local.timing.lease())
            && matched >= Some(self.local.in_sync_index.load(Ordering::Relaxed))
            && report.is_some_and(|report| report.catch_up.is_none());
        MemberStatus {
            id,
            member: member.clone(),
            is_voter: metrics.membership_config.voter_ids().any(|voter| voter == id),
            matched,
            silence,
            is_in_sync,
            is_full: report.is_some_and(|report| report.is_full),
            catch_up: report.and_then(|report| report.catch_up),
        }
    }

    /// Returns the status if this node leads with a quorum.
    pub(crate) fn leader_status(&self) -> Result<ShardStatus, ShardError> {
        let leader = leader_with_quorum(&self.raft.metrics().borrow_watched(), &self.local);
        leader.map(|_| self.status()).ok_or(ShardError::NotLeader)
    }

    async fn wait_for(
        &self,
        condition: impl Fn(&RaftMetrics<C>) -> bool + Send,
    ) -> Result<(), ShardError> {
        let waiting = self.raft.wait(Some(OPERATION_TIMEOUT));
        waiting.metrics(condition, "a change").await.map(drop).map_err(ShardError::failed)
    }

    async fn initialize(&self, cluster_id: [u8; 16], member: Member) -> Result<(), ShardError> {
        if self.raft.is_initialized().await.map_err(ShardError::failed)? {
            return Err(ShardError::Refused("this node already belongs to a cluster".to_owned()));
        }
        let saving = self.local.update_metadata(|metadata| metadata.cluster_id = Some(cluster_id));
        saving.await.map_err(ShardError::failed)?;
        let members = BTreeMap::from([(self.local.id, member)]);
        self.raft.initialize(members).await.map_err(ShardError::failed)?;
        self.wait_for(|metrics| metrics.state.is_leader() && metrics.last_applied.is_some()).await
    }

    /// Requests a purge of the entries up to an applied index.
    pub(crate) async fn purge(&self, index: u64) -> Result<(), ShardError> {
        self.raft.trigger().snapshot().await.map_err(ShardError::failed)?;
        self.wait_for(|metrics| metrics.snapshot.is_some_and(|id| id.index >= index)).await?;
        self.raft.trigger().purge_log(index).await.map_err(ShardError::failed)
    }

    async fn add_learner(&self, id: NodeId, member: Member) -> Result<(), ShardError> {
        self.leader_status()?;
        // The log lacks the data that the first node had before it founded the cluster. Without the
        // first entry, every new replica starts from a snapshot, which has that data.
        if self.raft.metrics().borrow_watched().purged.is_none() {
            self.purge(0).await?;
            self.wait_for(|metrics| metrics.purged.is_some()).await?;
        }
        let change = ChangeMembers::SetNodes(BTreeMap::from([(id, member)]));
        self.change_members(change, FormerVoters::KeepAsLearners).await
    }

    /// Replaces the voters, provided that a majority of the new ones is in sync and answers.
    async fn set_voters(
        &self,
        voters: BTreeSet<NodeId>,
        former: FormerVoters,
    ) -> Result<(), ShardError> {
        // Wait for one round of heartbeats, and count only the voters that answer in it. One that
        // has just failed still counts as in sync, and the change could wait for it forever.
        let interval = self.local.timing.heartbeat_round();
        C::sleep(interval).await;

        let status = self.leader_status()?;
        let answers = |member: &MemberStatus| member.is_in_sync && member.silence <= Some(interval);
        let in_sync = voters.iter().filter(|id| status.member(**id).is_some_and(answers)).count();
        if in_sync * 2 <= voters.len() {
            return Err(ShardError::Refused(format!(
                "the change would leave {} voters, of which {in_sync} are in sync; that is no quorum",
                voters.len()
            )));
        }

        self.change_members(ChangeMembers::ReplaceAllVoters(voters), former).await
    }

    async fn remove(&self, id: NodeId) -> Result<(), ShardError> {
        let mut voters = self.leader_status()?.voters();
        if voters.remove(&id) {
            return self.set_voters(voters, FormerVoters::Remove).await;
        }
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
        self.change_members(change, FormerVoters::KeepAsLearners).await
    }

    pub(crate) async fn change_members(
        &self,
        change: ChangeMembers<NodeId, Member>,
        former: FormerVoters,
    ) -> Result<(), ShardError> {
        let retain = former == FormerVoters::KeepAsLearners;
        match self.raft.change_membership(change, retain).boxed().await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => {
                Err(ShardError::Refused(error.to_string()))
            }
            Err(error) => Err(ShardError::Failed(format!("the change was interrupted: {error}"))),
        }
    }

    /// Hands the leadership to the voter `id`, and waits for the election. Fails if another wins.
    async fn transfer_leadership(&self, id: NodeId) -> Result<(), ShardError> {
        let status = self.leader_status()?;
        if id == self.local.id {
            return Ok(());
        }
        if !status.member(id).is_some_and(|member| member.is_voter && member.is_in_sync) {
            return Err(ShardError::Refused("only a voter that is in sync can lead".to_owned()));
        }

        // While this node accepts writes (an epoch), the transfer is only requested here. The task
        // of the epoch starts it once the user of the engine has finished its work.
        let has_epoch = self.local.request_handover(id);
        if !has_epoch {
            self.raft.trigger().transfer_leader(id).await.map_err(ShardError::failed)?;
        }

        self.await_election(status.term).await?;
        match self.status().leader == Some(id) {
            true => Ok(()),
            false => Err(ShardError::failed("another node has won the election")),
        }
    }

    /// Waits until a term after `term`, in which this node leads, has a leader.
    async fn await_election(&self, term: u64) -> Result<(), ShardError> {
        let began = C::now();
        let mut metrics = self.raft.metrics();
        loop {
            {
                let metrics = metrics.borrow_and_update();
                let has_election_begun = metrics.current_term.number > term;
                if has_election_begun && metrics.current_leader.is_some() {
                    return Ok(());
                }

                // The other voters have stopped, and a longer wait would only delay a shutdown.
                let has_quorum = leader_with_quorum(&metrics, &self.local).is_some();
                if !has_election_begun && !has_quorum && !self.local.has_epoch() {
                    return Err(ShardError::failed("no quorum of the voters answers"));
                }
            }

            if began.elapsed() >= TRANSFER_TIMEOUT {
                let reason = format!("no leader was elected within {TRANSFER_TIMEOUT:?}");
                return Err(ShardError::failed(reason));
            }

            // The end of the lease and that of the epoch change no metrics, so they are polled.
            if let Ok(Err(_)) = C::timeout(self.local.timing.retry(), metrics.changed()).await {
                return Err(ShardError::failed("the replica has stopped"));
            }
        }
    }
}
