//! The public handle of a shard.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use openraft::{Config, SnapshotPolicy};
use storage::replica::Replica;
use tokio::sync::watch;

use crate::backend::{Backend, Change, RaftBackend};
use crate::error::ShardError;
use crate::leadership::{self, Leadership};
use crate::local::{Local, call, lock};
use crate::log_store::LogStore;
use crate::message::snapshot_meta;
use crate::network::Network;
use crate::raft_types::{Runtime, Tokio};
use crate::state_machine::{Raft, StateMachine};
use crate::status::ShardStatus;
use crate::timing::Timing;
use crate::transport::{Connection, Member, NodeId, Transport};
use crate::{housekeeping, latency, repair, rollback};

/// The parts from which a [`Shard`] is started.
pub struct ShardOptions {
    /// The storage of this node.
    pub replica: Arc<dyn Replica>,
    /// The connections to the other nodes.
    pub transport: Arc<dyn Transport>,
    /// The timeouts.
    pub timing: Timing,
    /// A random id, which is used if the replica has none yet. It must differ at each start.
    pub new_id: NodeId,
}

impl fmt::Debug for ShardOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardOptions").field("timing", &self.timing).finish_non_exhaustive()
    }
}

/// This node's member of a Raft group. Its async methods must run on the runtime that started it.
#[derive(Clone)]
pub struct Shard {
    backend: Arc<dyn Backend>,
    local: Arc<Local>,
    leadership: watch::Receiver<Option<Leadership>>,
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard").field("id", &self.local.id).finish_non_exhaustive()
    }
}

fn config(timing: Timing) -> Result<Config, ShardError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election_timeout),
        election_timeout_max: millis(timing.lease()),
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        // Damage to a follower's newest write looks like a torn write, so it can lose entries that it
        // has acknowledged (ADR 65). The leader then stops counting them and sends them again.
        allow_log_reversion: Some(true),
        // The replica decides what to purge, by size.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        backoff: Some(format!("{}ms", millis(timing.retry()))),
        ..Config::default()
    };
    config.validate().map_err(|error| ShardError::Refused(format!("invalid timing: {error}")))
}

impl Shard {
    /// Starts the shard on the current tokio runtime. A new replica waits until it is initialized or
    /// a leader contacts it.
    ///
    /// # Errors
    ///
    /// Returns [`ShardError`] if the timing is invalid or the replica cannot be read or written.
    pub fn start(options: ShardOptions) -> crate::BoxFuture<'static, Result<Self, ShardError>> {
        Box::pin(Self::start_on::<Tokio>(options))
    }

    /// Starts the Raft node of a replica and its background tasks on the runtime `C`.
    pub(crate) async fn start_on<C: Runtime>(options: ShardOptions) -> Result<Self, ShardError> {
        let ShardOptions { replica, transport, timing, new_id } = options;
        let config = Arc::new(config(timing)?);
        let local = Local::open(replica, timing, new_id).await.map_err(ShardError::failed)?;

        let start = || {
            let network = Network::new(local.clone(), transport.clone());
            let log = LogStore { local: local.clone(), transport: Some(transport.clone()) };
            let state_machine = StateMachine(local.clone());
            Box::pin(Raft::<C>::new(local.id, config.clone(), network, log, state_machine))
        };
        let mut raft = start().await;

        // If the start has failed on a damaged replica, purge the applied entries and try again.
        // Raft reads some of them at the start, and can hit the damage. Purging is safe, because
        // they are kept only to be sent to other replicas.
        let is_damaged = raft.is_err() && !local.replica.damage().is_empty();
        let applied = local.replica.state().applied;
        if is_damaged && let Some(applied) = applied {
            call(|done| local.replica.purge(applied, done)).await.map_err(ShardError::failed)?;
            raft = start().await;
        }
        let raft = raft.map_err(ShardError::failed)?;

        let backend = Arc::new(RaftBackend {
            raft,
            local: local.clone(),
            transport,
            changing: <_>::default(),
        });
        let (current, leadership) = watch::channel(None);
        drop(C::spawn(repair_from_peers(backend.clone())));
        drop(C::spawn(latency::run(backend.clone())));
        drop(C::spawn(supervise(backend.clone(), current)));
        Ok(Self { backend, local, leadership })
    }

    /// Returns the id of this replica.
    pub fn id(&self) -> NodeId {
        self.local.id
    }

    /// Returns the id of the cluster that this replica has founded or joined.
    pub fn cluster_id(&self) -> Option<u128> {
        self.local.metadata().cluster_id.map(u128::from_be_bytes)
    }

    /// Checks that this is not the replica of one member on the node of another, as after two nodes
    /// have swapped their volumes. A name that no member has is a renaming.
    ///
    /// # Errors
    ///
    /// Returns [`ShardError::Refused`] with a message for the operator.
    pub fn check_owner(&self, name: &str) -> Result<(), ShardError> {
        let state = self.local.replica.state();
        let stored = snapshot_meta(state.applied, state.membership).map_err(ShardError::failed)?;
        let members = || stored.last_membership.nodes();
        if !members().any(|(_, member)| member.name == name) {
            return Ok(());
        }

        match members().find(|(id, member)| **id == self.local.id && member.name != name) {
            Some((_, Member { name: owner, .. })) => Err(ShardError::Refused(format!(
                "its directory belongs to node \"{owner}\", and this node is \"{name}\"; give each \
                 node its own volume or correct node.name, and do not delete the directory, because \
                 the quorum can depend on it"
            ))),
            None => Ok(()),
        }
    }

    /// Tells this replica whether any replica of its node is slow. They share the disk, so this one
    /// then measures it even while it has no writes.
    pub fn set_node_slow(&self, is_slow: bool) {
        self.local.is_node_slow.store(is_slow, Ordering::Relaxed);
    }

    /// Returns the storage of this node.
    pub fn replica(&self) -> Arc<dyn Replica> {
        self.local.replica.clone()
    }

    /// Makes the replicas keep the entries from `index` on for a standby cluster, within their size
    /// limit and while this node leads. The highest index of all calls applies.
    pub fn retain_from(&self, index: u64) {
        let mut retained = lock(&self.local.retained_from);
        *retained = (*retained).max(Some(index));
    }

    /// Holds back the groups that are planned from now on, until the result is dropped (ADR 149).
    pub async fn pause_proposals(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.local.proposals.lock().await
    }

    /// Returns the state of the shard.
    pub fn status(&self) -> ShardStatus {
        self.backend.status()
    }

    /// Returns the current epoch of this node, which is `None` while it does not lead. The receiver
    /// is also notified when [`Leadership::has_quorum`] changes.
    pub fn leadership(&self) -> watch::Receiver<Option<Leadership>> {
        self.leadership.clone()
    }

    /// Answers the calls on a connection from another replica, until it ends or the shard stops.
    pub async fn serve(&self, connection: Connection) {
        self.backend.serve(connection).await;
    }

    /// Founds a cluster in which this node is the only voter. The replica keeps its data.
    ///
    /// # Errors
    ///
    /// Returns [`ShardError::Refused`] if the replica has taken part in a cluster.
    pub async fn initialize(&self, cluster_id: u128, member: Member) -> Result<(), ShardError> {
        self.backend.change(Change::Initialize(cluster_id.to_be_bytes(), member)).await
    }

    /// Records the cluster that this replica is about to join.
    ///
    /// # Errors
    ///
    /// Returns [`ShardError::Refused`] if the replica has data, which the leader's would replace.
    pub async fn join(&self, cluster_id: u128) -> Result<(), ShardError> {
        let state = self.local.replica.state();
        if state.has_data || state.last.is_some() {
            let reason = "the data directory is not empty, and joining would erase it; stop the \
                          node, move the content of the directory away, and start it again";
            return Err(ShardError::Refused(reason.to_owned()));
        }
        let id = Some(cluster_id.to_be_bytes());
        let saving = self.local.update_metadata(|metadata| metadata.cluster_id = id);
        saving.await.map_err(ShardError::failed)
    }

    /// Adds a replica that does not vote, or updates the properties of a member.
    ///
    /// # Errors
    ///
    /// Returns [`ShardError`] if this node does not lead or the change is not committed.
    pub async fn add_learner(&self, id: NodeId, member: Member) -> Result<(), ShardError> {
        self.backend.change(Change::AddLearner(id, member)).await
    }

    /// Replaces the voters, which must be members. Former voters become learners.
    ///
    /// # Errors
    ///
    /// Returns [`ShardError::Refused`] unless a majority of the new voters is in sync.
    pub async fn set_voters(&self, voters: BTreeSet<NodeId>) -> Result<(), ShardError> {
        self.backend.change(Change::SetVoters(voters)).await
    }

    /// Removes a voter or a learner.
    ///
    /// # Errors
    ///
    /// Returns [`ShardError::Refused`] unless a majority of the remaining voters is in sync.
    pub async fn remove(&self, id: NodeId) -> Result<(), ShardError> {
        self.backend.change(Change::Remove(id)).await
    }

    /// Makes another voter the leader, and waits for its election.
    ///
    /// # Errors
    ///
    /// Returns [`ShardError::Refused`] unless that voter is in sync.
    pub async fn transfer_leadership(&self, id: NodeId) -> Result<(), ShardError> {
        self.backend.change(Change::TransferLeadership(id)).await
    }

    /// Returns `true` if the leader has applied every entry that this replica has, so that it can be
    /// deleted. Otherwise the shard has dropped acknowledged data, and this replica stops with that
    /// failure.
    ///
    /// # Errors
    ///
    /// Returns [`ShardError::Failed`] if the leader does not answer, or if it is too early to tell.
    pub async fn is_contained_in(
        &self,
        leader: NodeId,
        member: &Member,
    ) -> Result<bool, ShardError> {
        self.backend.is_contained_in(leader, member).await.map_err(ShardError::failed)
    }

    /// Sets the description of the records that no replica can read, with the remedy. It is part of
    /// [`ShardStatus::repair`] while this node leads, because only a leader knows their streams.
    pub fn set_lost_records(&self, description: Option<String>) {
        *lock(&self.local.lost_records) = description;
    }

    /// Ends the current epoch and stops the tasks of the shard. The replica stays open.
    pub async fn shutdown(&self) {
        self.backend.shutdown().await;
    }
}

/// Compares the history of this replica with those of the others, and fetches the records that it lacks.
async fn repair_from_peers<C: Runtime>(backend: Arc<RaftBackend<C>>) {
    let RaftBackend { raft, local, transport, .. } = &*backend;
    let asking = Box::pin(rollback::ask_peers::<C>(local, transport));
    let repairing = Box::pin(repair::run(raft, local, transport));
    local.until_stopped(futures_util::future::join(asking, repairing)).await;
    // No vote request may wait for an answer that will not come.
    local.has_asked_peers.send_replace(true);
}

/// Runs the epochs and the housekeeping. A replica that has failed stops, so that it neither leads
/// nor votes.
async fn supervise<C: Runtime>(
    backend: Arc<RaftBackend<C>>,
    current: watch::Sender<Option<Leadership>>,
) {
    let raft = &backend.raft;
    let local = &backend.local;
    let running = Box::pin(async {
        tokio::select! {
            biased;
            () = leadership::run(raft, local, &backend.transport, &current) => {
                backend.status().failure.unwrap_or_else(|| "the Raft task has panicked".to_owned())
            }
            failure = housekeeping::run(&backend) => failure,
        }
    });

    if let Some(failure) = local.until_stopped(running).await {
        tracing::error!("the replica of this node has stopped: {failure}");
        local.failure.get_or_init(|| failure);
        backend.shutdown().await;
    }

    // Keep the leadership channel open until its last receiver is gone, so that a node with a
    // failed replica can keep waiting on it.
    drop(backend);
    current.closed().await;
}
