//! The handle through which the server gives the workers their shard connections and their
//! leadership (ADR 66).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use broker::{BrokerEvent, KernelSlot, LocalReplicas, TenantEventSender, TenantId};
use broker_api::ShardId;
use shard_client::{HandoverStep, NodeUploads, UploadAccess};
use tokio::sync::mpsc;

use crate::broker_access::TenantEvent;
use crate::local_client::LocalClients;
use crate::shard_connection_state::{
    PeerDial, Quorum, ReplicaAccess, ShardConnectionCommand, ShardConnectionReports,
    ShardConnectionStats,
};
use crate::transport::shard_connection_stream::ShardConnectionStream;
use crate::worker_queue::{MESSAGE_OVERHEAD, WorkerMessage, WorkerQueues};

/// The parts through which a node leads or reaches a data shard.
#[derive(Clone, Debug)]
pub struct DataShard {
    /// The place of the shard's brokers while this node leads it.
    pub slot: Arc<KernelSlot>,
    /// The in-process clients of those brokers. [`LocalClients::run`] of shard 0 serves them. They
    /// can neither watch nor trace connections.
    pub local_clients: Arc<LocalClients>,
    /// The handle for the connections to the shard and for its leadership.
    pub shard_conns: ShardConnections,
}

/// The parts of a data shard that all its handles share.
#[derive(Clone, Debug)]
struct ShardParts {
    slot: Arc<KernelSlot>,
    local_clients: Arc<LocalClients>,
    reports: Arc<ShardConnectionReports>,
}

/// The data shards that were added, and the local clients of shard 0.
#[derive(Debug)]
struct Registry {
    meta_clients: Arc<LocalClients>,
    shards: Mutex<BTreeMap<ShardId, ShardParts>>,
    /// The number of non-persistent messages that were in the queues of closed kernels.
    dropped_messages: AtomicU64,
}

/// Posts the events of a data shard's brokers.
struct ShardEvents(Arc<WorkerQueues<TenantEvent>>, ShardId);

impl TenantEventSender for ShardEvents {
    fn post(&self, worker: u16, tenant: TenantId, event: BrokerEvent) {
        self.0.push(worker, WorkerMessage::ShardEvent(self.1, tenant, Box::new(event)));
    }
}

/// Controls how the workers of a cluster node reach the brokers of one shard. No method waits for a
/// worker.
#[derive(Clone, Debug)]
pub struct ShardConnections {
    shard: ShardId,
    registry: Arc<Registry>,
    worker_queues: Arc<WorkerQueues<TenantEvent>>,
    reports: Arc<ShardConnectionReports>,
    local_clients: Arc<LocalClients>,
}

impl ShardConnections {
    pub(crate) fn new(
        worker_queues: Arc<WorkerQueues<TenantEvent>>,
        reports: Arc<ShardConnectionReports>,
        local_clients: Arc<LocalClients>,
    ) -> Self {
        local_clients.set_quorum(None);
        let registry = Registry {
            meta_clients: local_clients.clone(),
            shards: Mutex::default(),
            dropped_messages: AtomicU64::new(0),
        };
        Self {
            shard: ShardId::META,
            registry: registry.into(),
            worker_queues,
            reports,
            local_clients,
        }
    }

    /// Returns the shard that this handle controls.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Makes a data shard known to the workers, unless it is already. Every node must add every data
    /// shard, also without a replica of it.
    pub fn add_shard(&self, shard: ShardId) -> DataShard {
        let mut shards = self.registry.shards.lock().unwrap_or_else(PoisonError::into_inner);
        let ShardParts { slot, local_clients, reports } =
            shards.entry(shard).or_insert_with(|| self.create_shard(shard)).clone();
        let shard_conns =
            Self { shard, reports, local_clients: local_clients.clone(), ..self.clone() };
        DataShard { slot, local_clients, shard_conns }
    }

    /// Creates the parts of a new data shard, and gives each worker its dispatcher.
    fn create_shard(&self, shard: ShardId) -> ShardParts {
        let workers = self.local_clients.workers();
        let events = Arc::new(ShardEvents(self.worker_queues.clone(), shard));
        let slot = KernelSlot::new(events, workers, shard);
        let reports = Arc::new(ShardConnectionReports::new(usize::from(workers)));

        for worker in 0..workers {
            let command =
                ShardConnectionCommand::AddShard(slot.dispatcher(worker).into(), reports.clone());
            self.worker_queues
                .push(worker, WorkerMessage::ShardConnection(shard, Box::new(command)));
        }

        let local_clients = self.registry.meta_clients.add_shard(shard, &slot);
        ShardParts { slot, local_clients, reports }
    }

    /// Makes the workers use the brokers of this process. Call it right after they were opened.
    pub fn set_epoch(&self, epoch: u64, quorum: Quorum) {
        self.send_to_all(|| ShardConnectionCommand::Epoch(Some((epoch, quorum.clone()))));
        self.local_clients.set_quorum(Some(quorum));
    }

    /// Starts a step of a planned handover on all workers of all nodes. The epoch must end afterwards.
    pub fn start_handover_step(&self, step: HandoverStep) {
        self.send_to_all(|| ShardConnectionCommand::Handover(step));
    }

    /// Returns `true` if all those workers have completed the step.
    pub fn has_completed(&self, step: HandoverStep) -> bool {
        self.reports.iter().all(|report| report.completed_step == Some(step))
    }

    /// Ends the shard connections and client connections of the brokers of this process. Call it
    /// right after they were closed, and before waiting for their release.
    pub fn clear_epoch(&self) {
        self.send_to_all(|| ShardConnectionCommand::Epoch(None));
        self.local_clients.set_quorum(None);
    }

    /// Passes a shard connection from the broker node with this name to the worker that has the
    /// fewest.
    pub fn accept(&self, node: &str, stream: ShardConnectionStream) {
        let loads = self.reports.iter().map(|report| report.stats.shard_conns);
        let worker = loads.zip(0..).min().map_or(0, |(_, worker)| worker);
        if let Some(mut report) = self.reports.of(worker) {
            // The next shard connection can arrive before the worker has reported this one.
            report.stats.shard_conns += 1;
        }
        self.send(worker, ShardConnectionCommand::Accept(node.to_owned(), stream));
    }

    /// Passes a shard connection to the leader with this name to a worker. It is
    /// closed unless the worker still needs it.
    pub fn attach(&self, worker: u16, leader: &str, stream: ShardConnectionStream) {
        let Some(mut report) = self.reports.of(worker) else { return };
        report.attaching += 1;
        drop(report);
        self.send(worker, ShardConnectionCommand::Attach(leader.to_owned(), stream));
    }

    /// Lets the workers read the followers on this node for the clients in its zone (ADR 177).
    pub fn enable_replica_reads(&self, replicas: &Arc<LocalReplicas>) {
        for worker in 0..self.local_clients.workers() {
            let post = self.poster(worker);
            let post = Arc::new(move |wakeup| post(ShardConnectionCommand::ReplicaWakeup(wakeup)));
            let access = ReplicaAccess(replicas.clone(), post);
            self.send(worker, ShardConnectionCommand::EnableReplicaReads(access));
        }
    }

    /// Lets the workers upload the batches of their clients for bucket streams, and download those
    /// that other nodes have uploaded (ADR 178).
    pub fn enable_uploads(&self, node: &Arc<NodeUploads>) {
        for worker in 0..self.local_clients.workers() {
            let post = self.poster(worker);
            let wake = Arc::new(move || post(ShardConnectionCommand::UploadWakeup));
            let access = UploadAccess { node: node.clone(), wake };
            self.send(worker, ShardConnectionCommand::EnableUploads(access));
        }
    }

    /// Returns a function that passes commands to a worker from any thread.
    fn poster(&self, worker: u16) -> impl Fn(ShardConnectionCommand) + Send + Sync + use<> {
        // The queues hold the function until the worker takes it, so it must not keep them alive.
        let queues = Arc::downgrade(&self.worker_queues);
        move |command| {
            if let Some(queues) = queues.upgrade() {
                queues
                    .push(worker, WorkerMessage::ShardConnection(ShardId::META, Box::new(command)));
            }
        }
    }

    /// Lets the workers of the node with this name use direct routes. The caller must connect the
    /// shard connections that they ask for, and pass them to [`Self::attach_peer`]. A failure needs
    /// no answer.
    pub fn enable_direct_routes(&self, node: &str) -> mpsc::UnboundedReceiver<PeerDial> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.send_to_all(|| ShardConnectionCommand::EnableDirect(node.to_owned(), sender.clone()));
        receiver
    }

    /// Passes a peer connection for direct routes to the worker that has asked for it.
    pub fn attach_peer(&self, dial: &PeerDial, stream: ShardConnectionStream) {
        self.send(dial.worker, ShardConnectionCommand::AttachPeer(dial.shard_conn, stream));
    }

    /// Passes a peer connection for direct routes from the node with this name to a worker, if
    /// that exists.
    pub fn accept_peer(&self, worker: u16, node: &str, stream: ShardConnectionStream) {
        if worker < self.local_clients.workers() {
            self.send(worker, ShardConnectionCommand::AcceptPeer(node.to_owned(), stream));
        }
    }

    /// Ends the shard connections to any other node than this one, without waiting for their
    /// timeout.
    pub fn set_leader(&self, leader: &str) {
        self.send_to_all(|| ShardConnectionCommand::Leader(leader.to_owned()));
    }

    /// Keeps the interrupted clients for longer, because the leader is still opening its kernel.
    /// [`Self::attach`] has the same effect.
    pub fn extend_wait(&self) {
        self.send_to_all(|| ShardConnectionCommand::ExtendWait);
    }

    /// Returns the workers that have neither the brokers of this process nor a shard connection.
    pub fn workers_without_shard_conn(&self) -> Vec<u16> {
        let needs = self
            .reports
            .iter()
            .map(|report| !report.is_connected_to_leader && report.attaching == 0);
        needs.zip(0..).filter_map(|(needs, worker)| needs.then_some(worker)).collect()
    }

    /// Waits until a worker has begun to need a shard connection since the last call. Only one task
    /// can wait.
    pub async fn changed(&self) {
        self.reports.changed.notified().await;
    }

    /// Returns `true` if every worker reaches the brokers, in this process or through a shard
    /// connection.
    pub fn is_available(&self) -> bool {
        self.reports.iter().all(|report| report.is_available)
    }

    /// Returns the sums over all workers and all shards.
    pub fn stats(&self) -> ShardConnectionStats {
        let mut own = ShardConnectionStats::default();
        own.failover.dropped_messages = self.registry.dropped_messages.load(Ordering::Relaxed);
        self.reports.iter().fold(own, |sum, report| sum + report.stats)
    }

    /// Counts the non-persistent messages in the queues of a kernel that closes.
    pub fn count_dropped(&self, messages: u64) {
        self.registry.dropped_messages.fetch_add(messages, Ordering::Relaxed);
    }

    fn send_to_all(&self, command: impl Fn() -> ShardConnectionCommand) {
        (0..self.local_clients.workers()).for_each(|worker| self.send(worker, command()));
    }

    fn send(&self, worker: u16, command: ShardConnectionCommand) {
        let message = WorkerMessage::ShardConnection(self.shard, Box::new(command));
        self.worker_queues.send(usize::from(worker), &mut vec![message], MESSAGE_OVERHEAD);
    }
}
