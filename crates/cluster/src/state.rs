//! The state that the tasks of a node share.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use consensus::{Leadership, Member, Shard, Timing};
use tokio::sync::{Notify, watch};

use crate::dialer::Dialer;
use crate::message::{LEVEL, Purpose, Report, Service};
use crate::registry::Registry;
use crate::stream::PeerStream;
use crate::view::{ClusterState, ClusterView, NodeView, ReplicaRole};

pub(crate) type Handler = Arc<dyn Fn(PeerStream) + Send + Sync>;

/// The state that the tasks of a node share.
pub(crate) struct NodeState {
    /// The properties of this node that do not change.
    pub(crate) own: NodeView,
    pub(crate) timing: Timing,
    pub(crate) dialer: Dialer,
    pub(crate) shard: Option<Shard>,
    pub(crate) replica: Option<Arc<dyn storage::replica::Replica>>,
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
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn member_of(node: &NodeView) -> Member {
    Member { name: node.name.clone(), address: node.address.clone(), is_engine: node.roles.engine }
}

impl NodeState {
    /// Returns the current epoch if this node leads.
    pub(crate) fn epoch(&self) -> Option<u64> {
        self.leadership.borrow().as_ref().map(Leadership::epoch)
    }

    /// Returns the shard if this node leads.
    pub(crate) fn leading_shard(&self) -> Option<&Shard> {
        self.epoch().and(self.shard.as_ref())
    }

    pub(crate) fn current_view(&self) -> Arc<ClusterView> {
        self.view.borrow().clone()
    }

    pub(crate) fn report(&self) -> Report {
        let status = self.shard.as_ref().map(Shard::status);
        let is_full = self.replica.as_ref().map(|replica| replica.health())
            == Some(storage::replica::ReplicaHealth::Full);
        let failure = status.as_ref().and_then(|status| status.failure.clone());
        let has_joined = self.shard.as_ref().is_some_and(|shard| shard.cluster_id().is_some());
        let wants_to_join = has_joined && status.is_some_and(|status| status.last.is_none());
        let fault = failure
            .or_else(|| is_full.then(|| "the disk is full".to_owned()))
            .or_else(|| lock(&self.refusal).clone());
        let is_draining = *self.is_draining.borrow();
        Report { node: NodeView { is_draining, fault, ..self.own.clone() }, wants_to_join }
    }

    /// Sets the reason why this node is not accepted, and logs it once.
    pub(crate) fn set_refusal(&self, refusal: Option<String>) {
        let mut current = lock(&self.refusal);
        if let Some(reason) = refusal.as_ref().filter(|_| *current != refusal) {
            tracing::error!("this node cannot join the cluster: {reason}");
        }
        *current = refusal;
    }

    /// Publishes and returns this node's own view, as the leader or as a node without one.
    pub(crate) fn publish_own_view(&self) -> Arc<ClusterView> {
        let (now, report, epoch) = (Instant::now(), self.report(), self.epoch());
        let status = self.shard.as_ref().map(Shard::status);
        let nodes = {
            let mut registry = lock(&self.registry);
            // The entry of a node with the same name expires when that node is refused.
            let _ = registry.record(report, now);
            registry.nodes(status.as_ref(), now)
        };
        let (before, id) = (self.current_view(), self.dialer.cluster_id.get());
        let has_log = status.as_ref().is_some_and(|status| status.last.is_some());
        let state = match (epoch, id) {
            (Some(_), _) => ClusterState::Available,
            (None, None) => ClusterState::Uninitialized,
            (None, Some(_)) if has_log || before.epoch > 0 => ClusterState::NoLeader,
            (None, Some(_)) => ClusterState::Joining,
        };
        let counts = |node: &&NodeView| node.is_online || node.replica != ReplicaRole::None;
        // A member that has never reported has the first level.
        let level = nodes.iter().filter(counts).map(|node| node.level.max(1)).min();
        let (term, committed) = status.map_or((0, None), |status| (status.term, status.committed));
        // A replica reports its own progress, by which an operator selects the best one.
        let commit_index =
            if self.shard.is_some() { committed.unwrap_or(0) } else { before.commit_index };
        self.publish(ClusterView {
            id: id.map(|id| format!("{:032x}", u128::from_be_bytes(*id))),
            state,
            leader: epoch.map(|_| self.own.name.clone()),
            term: term.max(before.term),
            epoch: epoch.unwrap_or(0).max(before.epoch),
            commit_index,
            level: level.unwrap_or(LEVEL),
            nodes,
        })
    }

    pub(crate) fn publish(&self, view: ClusterView) -> Arc<ClusterView> {
        let view = Arc::new(view);
        let before = self.view.send_replace(view.clone());
        if view.epoch > before.epoch {
            self.dialer.counters.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
        match (&before.leader, &view.leader) {
            (Some(leader), None) => tracing::warn!(leader, "lost the leader of the cluster"),
            (before, Some(leader)) if before.as_ref() != Some(leader) => {
                tracing::info!(leader, epoch = view.epoch, "the cluster has a leader");
            }
            _ => {}
        }
        view
    }

    /// Connects to a node of the current view.
    pub(crate) async fn dial(&self, name: &str, service: Service) -> io::Result<PeerStream> {
        let view = self.current_view();
        let unknown =
            || io::Error::new(io::ErrorKind::NotFound, format!("node \"{name}\" is unknown"));
        let dialed = self.dialer.dial(&view.node(name).ok_or_else(unknown)?.address, service).await;
        if dialed.is_err() && view.leader.as_deref() == Some(name) {
            self.refresh.notify_waiters();
        }
        dialed
    }

    pub(crate) async fn dial_leader(&self, service: Service) -> io::Result<PeerStream> {
        let leader = self.current_view().leader.clone();
        let missing = || io::Error::new(io::ErrorKind::NotConnected, "the cluster has no leader");
        self.dial(&leader.ok_or_else(missing)?, service).await
    }
}
