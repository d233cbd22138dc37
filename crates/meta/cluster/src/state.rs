//! The state that the tasks of a node share.
//!
//! The view is the state of the cluster according to the reports of its nodes. An epoch numbers one
//! period of leadership, so this node has one only while it leads.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use consensus::{Leadership, Member, MemberStatus, Shard, ShardStatus, Timing};
use storage::replica::{Replica, ReplicaHealth};
use tokio::sync::{Notify, watch};

use crate::catch_up::CatchUp;
use crate::dialer::Dialer;
use crate::message::{Purpose, Report, Service};
use crate::peer::Peer;
use crate::registry::{LossTimer, Registry, lag_of, shard_view};
use crate::runtime::Runtime;
use crate::shard_view::{ReplicaReport, ShardLoad, ShardMember};
use crate::stream::PeerStream;
use crate::table::ShardTable;
use crate::view::{ClusterState, ClusterView, NodeLoad, NodeView, ServingState};

/// The fault of a replica whose writes fail.
const DISK_FULL: &str = "the disk is full or not writable";

pub(crate) type Handler = Arc<dyn Fn(PeerStream) + Send + Sync>;

/// This node's replica of a data shard.
#[derive(Default)]
pub(crate) struct LocalReplica {
    pub(crate) open: Option<(Shard, Arc<dyn Replica>)>,
    /// The reason why it cannot be used.
    pub(crate) fault: Option<String>,
    /// The epoch in which this node has carried out a plan, and the version of that plan.
    pub(crate) settled: Option<(u64, u64)>,
    pub(crate) load: ShardLoad,
}

impl LocalReplica {
    /// Describes this replica of the data shard `id` for the node's report.
    fn report(&self, id: u16, timing: Timing) -> ReplicaReport {
        let mut report =
            ReplicaReport { shard: id, fault: self.fault.clone(), ..ReplicaReport::default() };
        let Some((shard, replica)) = &self.open else { return report };

        let status = shard.status();
        let epoch = epoch_with_quorum(&shard.leadership());
        report.members = members_of(&status, epoch.is_some(), timing);
        report.catch_up = CatchUp::of(&status, shard.id(), epoch, timing.lease());
        let is_full = replica.health() == ReplicaHealth::Full;
        let full_disk = is_full.then(|| DISK_FULL.to_owned());
        let failure = status.failure.or(full_disk).or(status.repair);
        // Report the plan as carried out only if this node established that in its current epoch as
        // the leader.
        let settled_in_epoch =
            self.settled.filter(|(settled_epoch, _)| Some(*settled_epoch) == epoch);

        ReplicaReport {
            fault: report.fault.or(failure),
            id: Some(shard.id()),
            is_detached: shard.cluster_id().is_none(),
            term: status.term,
            commit_index: status.committed.unwrap_or(0),
            epoch,
            settled_version: settled_in_epoch.map(|(_, version)| version),
            load: self.load,
            slowness: status.slowness,
            has_very_slow_disk: status.has_very_slow_disk,
            ..report
        }
    }
}

/// Returns the members of a shard, ordered by name.
fn members_of(status: &ShardStatus, leads: bool, timing: Timing) -> Vec<ShardMember> {
    let silence_max = timing.heartbeat + timing.heartbeat_round();
    let member = |member: &MemberStatus| ShardMember {
        node: member.member.name.clone(),
        is_voter: member.is_voter,
        is_in_sync: member.is_in_sync,
        is_silent: member.silence.is_some_and(|silence| silence > silence_max),
        lag: if leads { lag_of(member, status) } else { None },
        is_lost: false,
        is_changing_voters: status.is_changing_voters,
    };
    let mut members: Vec<_> = status.members.iter().map(member).collect();
    members.sort_by(|one, other| one.node.cmp(&other.node));
    members
}

/// The state that the tasks of a node share.
pub(crate) struct NodeState {
    /// The properties of this node that do not change.
    pub(crate) own: NodeView,
    pub(crate) timing: Timing,
    pub(crate) dialer: Dialer,
    pub(crate) runtime: Runtime,
    pub(crate) shard: Option<Shard>,
    pub(crate) replica: Option<Arc<dyn Replica>>,
    pub(crate) leadership: watch::Receiver<Option<Leadership>>,
    pub(crate) view: watch::Sender<Arc<ClusterView>>,
    pub(crate) is_draining: watch::Sender<bool>,
    pub(crate) registry: Mutex<Registry>,
    /// The configured addresses, and those that `join` has added.
    pub(crate) seeds: Mutex<BTreeSet<String>>,
    /// The voters that other nodes have named since the last view from a leader.
    pub(crate) hints: Mutex<BTreeSet<String>>,
    /// The reason why this node or its replica has not been accepted.
    pub(crate) refusal: Mutex<Option<String>>,
    pub(crate) handlers: Mutex<BTreeMap<Purpose, Handler>>,
    /// Makes the node report at once.
    pub(crate) refresh: Notify,
    /// Held while the leader decides on a change of the members and makes it.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// The number of data shards that this node creates while it leads shard 0.
    pub(crate) data_shards: u16,
    pub(crate) replication_factor: Option<usize>,
    /// The newest committed list of data shards that this node has seen.
    pub(crate) table: watch::Sender<Arc<ShardTable>>,
    /// Held while the leader changes that list.
    pub(crate) planning: tokio::sync::Mutex<()>,
    pub(crate) replicas: Mutex<BTreeMap<u16, LocalReplica>>,
    /// The epochs of this node in the data shards. A channel outlives the replica.
    pub(crate) shard_leaderships: Mutex<BTreeMap<u16, watch::Sender<Option<Leadership>>>>,
    /// See [`NodeView::unreachable`].
    pub(crate) unreachable: Mutex<Vec<String>>,
    pub(crate) serving: Mutex<ServingState>,
    pub(crate) load: Mutex<Option<NodeLoad>>,
    pub(crate) loss_timer: Mutex<LossTimer>,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the epoch of a leader unless it is stalled. A stalled leader does not present itself as
/// the leader, so that the other nodes look for a new one.
fn epoch_with_quorum(leadership: &watch::Receiver<Option<Leadership>>) -> Option<u64> {
    leadership.borrow().as_ref().filter(|current| current.has_quorum()).map(Leadership::epoch)
}

pub(crate) fn member_of(node: &NodeView) -> Member {
    Member {
        name: node.name.clone(),
        address: node.address.clone(),
        is_engine: node.roles.engine,
        zone: node.zone.clone(),
    }
}

impl NodeState {
    /// Returns the current epoch if this node leads.
    pub(crate) fn epoch(&self) -> Option<u64> {
        epoch_with_quorum(&self.leadership)
    }

    /// Returns the shard if this node leads.
    pub(crate) fn leading_shard(&self) -> Option<&Shard> {
        self.epoch().and(self.shard.as_ref())
    }

    /// Returns this node's open replica of a data shard.
    pub(crate) fn data_shard(&self, id: u16) -> Option<Shard> {
        lock(&self.replicas).get(&id)?.open.as_ref().map(|(shard, _)| shard.clone())
    }

    /// Like [`Self::data_shard`], but also for shard 0.
    pub(crate) fn any_shard(&self, id: u16) -> Option<Shard> {
        if id == 0 { self.shard.clone() } else { self.data_shard(id) }
    }

    /// Returns the current epoch if this node leads a shard.
    pub(crate) fn shard_epoch(&self, id: u16) -> Option<u64> {
        epoch_with_quorum(&self.any_shard(id)?.leadership())
    }

    pub(crate) fn shard_leadership(&self, id: u16) -> watch::Sender<Option<Leadership>> {
        lock(&self.shard_leaderships).entry(id).or_default().clone()
    }

    /// Uses a list of data shards if it belongs to this cluster and is newer.
    pub(crate) fn adopt_table(&self, table: &ShardTable) {
        let is_own = self.dialer.cluster_id.get() == Some(&table.cluster_id);
        if is_own && table.version > self.table.borrow().version {
            self.table.send_replace(Arc::new(table.clone()));
        }
    }

    /// Makes a change of this node's replicas known without waiting for the next report.
    pub(crate) fn report_soon(&self) {
        self.refresh.notify_waiters();
        if self.epoch().is_some() {
            self.publish_own_view();
        }
    }

    /// Returns the time until the next multiple of the election timeout. The periodic tasks of all nodes
    /// run together, because waking a thread costs more than their work.
    pub(crate) fn until_tick(&self) -> Duration {
        let time = UNIX_EPOCH.elapsed().unwrap_or_default();
        let period = self.timing.election_timeout;
        period.mul_f64(1.0 - time.div_duration_f64(period).fract())
    }

    /// Waits for `interval` while the cluster is changing. Otherwise it waits until the next tick, or
    /// until a change begins.
    pub(crate) async fn pause(&self, interval: Duration) {
        let mut view = self.view.subscribe();
        if self.current_view().is_steady() {
            let changing = view.wait_for(|view| !view.is_steady());
            drop(self.runtime.timeout(self.until_tick(), changing).await);
        } else {
            self.runtime.sleep(interval).await;
        }
    }

    pub(crate) fn current_view(&self) -> Arc<ClusterView> {
        self.view.borrow().clone()
    }

    /// Describes this node to the others. Of several faults, it names only the most serious one.
    pub(crate) fn report(&self) -> Report {
        let status = self.shard.as_ref().map(Shard::status);
        let is_full =
            self.replica.as_ref().map(|replica| replica.health()) == Some(ReplicaHealth::Full);
        let failure = status.as_ref().and_then(|status| status.failure.clone());
        let repair = status.as_ref().and_then(|status| status.repair.clone());
        let meta_slowness = status.as_ref().and_then(|status| status.slowness.clone());
        let is_meta_very_slow = status.as_ref().is_some_and(|status| status.has_very_slow_disk);
        let catch_up = status.as_ref().zip(self.shard.as_ref()).and_then(|(status, shard)| {
            CatchUp::of(status, shard.id(), self.epoch(), self.timing.lease())
        });
        let knows_cluster = self.shard.as_ref().is_some_and(|shard| shard.cluster_id().is_some());
        let has_empty_log = status.is_some_and(|status| status.last.is_none());
        let wants_to_join = knows_cluster && has_empty_log;

        let fault = failure
            .or_else(|| is_full.then(|| DISK_FULL.to_owned()))
            .or_else(|| lock(&self.refusal).clone())
            .or(repair);

        let is_draining = *self.is_draining.borrow();
        let replicas: Vec<_> =
            lock(&self.replicas).iter().map(|(id, own)| own.report(*id, self.timing)).collect();
        let has_leader = self.current_view().leader.is_some();
        let unreachable = lock(&self.unreachable).clone();
        let serving = *lock(&self.serving);
        let own = NodeView {
            clock_skew_secs: self.dialer.clocks.skew_secs(),
            // The replicas share the disk and the links, so one slow replica makes the node slow.
            slowness: replicas.iter().find_map(|own| own.slowness.clone()).or(meta_slowness),
            has_very_slow_disk: is_meta_very_slow
                || replicas.iter().any(|own| own.has_very_slow_disk),
            load: *lock(&self.load),
            catch_up,
            ..self.own.clone()
        };
        let node =
            NodeView { has_leader, unreachable, serving, is_draining, fault, replicas, ..own };
        Report { node, wants_to_join }
    }

    /// Sets the reason why this node is not accepted, and logs it once.
    pub(crate) fn set_refusal(&self, refusal: Option<String>) {
        let mut current = lock(&self.refusal);
        if *current != refusal
            && let Some(reason) = &refusal
        {
            tracing::error!("this node cannot join the cluster: {reason}");
        }
        *current = refusal;
    }

    /// Builds a view of the cluster from the reports that this node has, and publishes and returns
    /// it. The leader does so, and so does a node that has no leader to get the view from.
    pub(crate) fn publish_own_view(&self) -> Arc<ClusterView> {
        let now = Instant::now();
        let report = self.report();
        let epoch = self.epoch();
        let is_leader = epoch.is_some();
        let status = self.shard.as_ref().map(Shard::status);

        let mut nodes = self.refresh_nodes(report, status.as_ref(), epoch, now);
        let members = match &status {
            Some(status) => members_of(status, is_leader, self.timing),
            None => Vec::new(),
        };

        let before = self.current_view();
        let id = self.dialer.cluster_id.get();
        let has_log = status.as_ref().is_some_and(|status| status.last.is_some());
        let has_seen_leader = has_log || before.epoch > 0;
        let knows_cluster = id.is_some();
        let state = if is_leader {
            ClusterState::Available
        } else if !knows_cluster {
            ClusterState::Uninitialized
        } else if has_seen_leader {
            ClusterState::NoLeader
        } else {
            ClusterState::Joining
        };

        let term = status.as_ref().map_or(0, |status| status.term);
        // Show this replica's own commit index instead of the last leader's, because an operator
        // compares the replicas by it to select the best one.
        let commit_index = match &status {
            Some(status) => status.committed.unwrap_or(0),
            None => before.commit_index,
        };

        let table = self.table.borrow().clone();
        table.numbers.assign(&mut nodes);
        let shards = table.plans().map(|plan| shard_view(plan, &nodes, before.shard(plan.id)));
        let mut view = ClusterView {
            shards: shards.collect(),
            is_forming: !table.is_formed,
            retiring: table.retiring,
            removed: table.removed.clone(),
            id: id.map(|id| format!("{:032x}", u128::from_be_bytes(*id))),
            state,
            leader: epoch.map(|_| self.own.name.clone()),
            term: term.max(before.term),
            epoch: epoch.unwrap_or(0).max(before.epoch),
            commit_index,
            nodes,
            members,
        };

        lock(&self.loss_timer).mark_replicas(&mut view, now);
        self.publish(view)
    }

    /// Records this node's report, and returns all known nodes with the lost ones marked. There is
    /// an `epoch` only while this node leads.
    fn refresh_nodes(
        &self,
        report: Report,
        status: Option<&ShardStatus>,
        epoch: Option<u64>,
        now: Instant,
    ) -> Vec<NodeView> {
        let mut nodes = {
            let mut registry = lock(&self.registry);
            // Ignore a refusal of this node's own report. It occurs while another node with the
            // same name is online, and ends when the report of that node expires.
            let _ = registry.record(report, now);
            registry.nodes(status, now)
        };
        // Only a leader with a quorum knows the current lags, so any other node hides them.
        if epoch.is_none() {
            for node in &mut nodes {
                node.lag = None;
            }
        }
        lock(&self.loss_timer).mark(&mut nodes, epoch, now);
        nodes
    }

    /// Replaces the current view, and logs the changes of leaders and the newly lost nodes.
    pub(crate) fn publish(&self, view: ClusterView) -> Arc<ClusterView> {
        let view = Arc::new(view);
        // The swap leaves the previous view in this variable.
        let mut before = view.clone();
        self.view.send_if_modified(|current| {
            std::mem::swap(current, &mut before);
            // On the leader, wake the watchers only for a relevant difference, because it builds a
            // new view after each report.
            let is_leader = view.leader.as_ref() == Some(&self.own.name);
            !is_leader || view.differs_from(&before)
        });

        if view.epoch > before.epoch {
            self.dialer.counters.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
        Self::log_changes(&before, &view);
        view
    }

    /// Logs the changes of leaders and the newly lost nodes between two views.
    fn log_changes(before: &ClusterView, view: &ClusterView) {
        match (&before.leader, &view.leader) {
            (Some(leader), None) => tracing::warn!(leader, "lost the leader of the cluster"),
            (before, Some(leader)) if before.as_ref() != Some(leader) => {
                tracing::info!(leader, epoch = view.epoch, "the cluster has a leader");
            }
            _ => {}
        }

        let was_lost = |name: &str| before.node(name).is_some_and(|node| node.is_lost);
        for node in view.nodes.iter().filter(|node| node.is_lost && !was_lost(&node.name)) {
            tracing::warn!(
                node = node.name,
                "a node has been offline for longer than cluster.replace_after; spare nodes take \
                 over its replicas, if there are any"
            );
        }

        for shard in view.shards.iter().filter(|shard| shard.is_active) {
            let epoch_before = before.shard(shard.id).map_or(0, |known| known.epoch);
            if shard.epoch > epoch_before
                && let Some(leader) = &shard.leader
            {
                tracing::info!(shard = shard.id, leader, "a data shard has a new leader");
            }
        }
    }

    /// Connects to a node of the current view.
    pub(crate) async fn dial(&self, name: &str, service: Service) -> io::Result<Peer> {
        let view = self.current_view();
        let unknown =
            || io::Error::new(io::ErrorKind::NotFound, format!("node \"{name}\" is unknown"));
        let node = view.node(name).ok_or_else(unknown)?;
        let dialed = self.dialer.dial(&node.address, service).await;

        // An unreachable leader may have been replaced, so this node asks for a new view.
        let mut leaders = view.shards.iter().map(|shard| &shard.leader).chain([&view.leader]);
        if dialed.is_err() && leaders.any(|leader| leader.as_deref() == Some(name)) {
            self.refresh.notify_waiters();
        }
        dialed
    }

    pub(crate) async fn dial_leader(&self, shard: u16, service: Service) -> io::Result<Peer> {
        let leader = self.current_view().leader_of(shard).cloned();
        let missing = || io::Error::new(io::ErrorKind::NotConnected, "there is no leader");
        self.dial(&leader.ok_or_else(missing)?, service).await
    }
}
