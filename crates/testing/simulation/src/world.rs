//! The state that all tasks of a run share: the machines, the history and the counters.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Index, IndexMut, Range};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use broker::{BrokerEvent, KernelSlot, TenantId};
use broker_api::{ConnId, CurrentTopology, Now, ShardId};
use bytes::Bytes;
use consensus::simulation::{Task, elapsed, sleep};
use consensus::{Leadership, NodeId, Shard};
use driver::{ExternalWorkers, LocalClients, RouterInput};
use history::{Event, MessageId};
use leafnode::{Dialed, Leafnode};
use shard_client::Output;
use storage::LogId;
use storage_journal::JournalReplica;
use storage_journal::random::Random;
use storage_journal::sim::SimFs;
use storage_journal::tier::ObjectTier;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;

use crate::bucket::Bucket;
use crate::clock::{Reading, timeout};
use crate::limits::Limits;
use crate::link::Link;
use crate::staging::{BucketStreams, StreamChoice};
use crate::transfers::Trigger;

/// The number of voters of a shard.
pub(crate) const REPLICAS: usize = 3;
pub(crate) const NODES: usize = 4;
/// The port of most clients. In some runs it selects a named tenant.
pub(crate) const CLIENT_PORT: u16 = 1;
/// A port of the default tenant, which is a site in a run with services.
pub(crate) const SITE_PORT: u16 = 2;
/// The largest number of shards, including shard 0.
const SHARDS_MAX: usize = 4;

/// The numbers of data shards that consecutive seeds have.
const DATA_SHARDS: [u16; 8] = [1, 2, 3, 2, 1, 2, 2, 3];

/// The numbers of workers per node that consecutive seeds have. The length has no common factor
/// with that of [`DATA_SHARDS`], so all combinations occur.
const WORKERS: [u16; 5] = [4, 1, 2, 4, 3];

/// The object tiers of consecutive seeds. The length has no common factor with those above.
const TIERS: [TierUse; 7] = [
    TierUse::None,
    TierUse::BucketStreams(StreamChoice::Switched),
    TierUse::None,
    TierUse::BucketStreams(StreamChoice::All),
    TierUse::None,
    TierUse::None,
    TierUse::Packs,
];

/// What a cluster stores in its bucket.
#[derive(Clone, Copy, Debug)]
enum TierUse {
    None,
    Packs,
    BucketStreams(StreamChoice),
}

/// One value for each shard.
#[derive(Debug, Default)]
pub(crate) struct PerShard<T>(pub(crate) [T; SHARDS_MAX]);

impl<T> Index<ShardId> for PerShard<T> {
    type Output = T;

    fn index(&self, shard: ShardId) -> &T {
        &self.0[usize::from(shard.0)]
    }
}

impl<T> IndexMut<ShardId> for PerShard<T> {
    fn index_mut(&mut self, shard: ShardId) -> &mut T {
        &mut self.0[usize::from(shard.0)]
    }
}

/// A deliberate breach of one rule of the design (ADR 64), which the checks must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedFault {
    /// Rule 1: disks report a sync before the data is durable.
    EarlyAcknowledgement,
    /// Rule 3: the groups behind a refused proposal are applied.
    AppliedGap,
    /// Rule 4: a kernel stays open after its epoch has ended.
    IgnoredEpochEnd,
    /// Rule 6: a leader confirms its leadership without a quorum.
    UnconfirmedRead,
    /// ADR 92: a new kernel does not find the positions that the relay has stored.
    LostRelayPosition,
    /// ADR 65: a new leader counts the downtime that its own clock has measured.
    OwnDowntime,
    /// ADR 177: a follower reads records before it has applied the index of their permit.
    EarlyReplicaRead,
    /// ADR 176: a placeholder is planned before the upload of its object has ended.
    EarlyPlaceholder,
    /// ADR 176: a placeholder names an object whose lease has ended.
    ExpiredLease,
    /// ADR 176: a staged object is released before packs hold its records.
    EarlyRelease,
    /// ADR 176: a staged object is released as an orphan while it is open.
    EarlyOrphanRelease,
    /// ADR 176: the marker of a transaction overtakes a batch that waits.
    OvertakingMarker,
}

impl PlantedFault {
    fn needs_bucket_streams(self) -> bool {
        matches!(
            self,
            Self::EarlyPlaceholder
                | Self::ExpiredLease
                | Self::EarlyRelease
                | Self::EarlyOrphanRelease
                | Self::OvertakingMarker
        )
    }
}

/// The meaning of a log entry for the rule that skips groups.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EntryKind {
    Epoch,
    Group { epoch: u64, sequence: u64 },
}

/// The kinds of connections that a worker accepts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Port {
    /// A client of the protocol with this name, on the port with this number.
    Client(&'static str, u16),
    /// A shard connection to a shard from the node with this number.
    ShardConnection(ShardId, usize),
    /// A peer connection of direct routes from the node with this number.
    Peer(usize),
}

/// Sends data on a connection, with the time of sending. Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct Sender(
    pub(crate) UnboundedSender<(Duration, Bytes)>,
    pub(crate) Option<Process>,
    pub(crate) Option<Link>,
);

impl Sender {
    pub(crate) fn send(&self, data: impl Into<Bytes>) {
        if self.1.as_ref().is_none_or(Process::is_alive) {
            let data = data.into();
            let sent = self.2.as_ref().map_or_else(elapsed, |link| link.transmit(data.len()));
            let _ = self.0.send((sent, data));
        }
    }

    /// Like [`Self::send`], but waits while the queue of the link is full.
    pub(crate) async fn send_with_backpressure(&self, data: Bytes) {
        let is_alive = || self.1.as_ref().is_none_or(Process::is_alive);
        if !is_alive() {
            return;
        }

        let Some(link) = &self.2 else { return self.send(data) };
        let sent = link.transmit_in_turns(data.len()).await;
        if is_alive() {
            let _ = self.0.send((sent, data));
        }
    }
}

/// An input of a worker.
pub(crate) enum WorkerEvent {
    Accepted(u64, Port, Sender),
    /// The connection that a site has made to its hub.
    Dialed(u64, Sender, Leafnode, Box<Dialed>),
    /// Data of a connection, or `None` at its end.
    Received(u64, Option<Bytes>),
    Broker(ShardId, TenantId, BrokerEvent),
    FromLocalClients(Box<RouterInput>),
    /// Output that another thread has made for a connection of this worker.
    Output(ShardId, ConnId, Box<Output>),
    Epoch(ShardId, Option<Leadership>),
    Confirmed(ShardId, u64, bool),
    Replica(shard_client::ReplicaWakeup),
    /// The upload or the download of a staged object has ended.
    ObjectProgress,
    /// Starts a step of a handover. The worker drops the sender when it has completed the step.
    Handover(ShardId, shard_client::HandoverStep, UnboundedSender<()>),
    /// Starts the shutdown. The worker drops the sender when it has told all its sessions.
    Drain(UnboundedSender<()>),
}

/// The queues of the workers and the local clients of a process. Each keeps the order of its events.
#[derive(Clone, Debug)]
pub(crate) struct WorkerSenders {
    pub(crate) senders: Arc<[UnboundedSender<WorkerEvent>]>,
    pub(crate) local: ExternalWorkers,
}

impl WorkerSenders {
    /// Queues an event. It is dropped if the worker does not exist or its process has ended.
    pub(crate) fn send(&self, worker: u16, event: WorkerEvent) {
        if let Some(sender) = self.senders.get(usize::from(worker)) {
            let _ = sender.send(event);
        }
    }

    /// Returns `true` for the index of the local clients, which follows those of the workers.
    pub(crate) fn is_local(&self, index: u16) -> bool {
        usize::from(index) == self.senders.len()
    }

    /// Queues what the local clients have sent to the workers.
    pub(crate) fn forward_from_local_clients(&self) {
        for worker in 0..self.senders.len() as u16 {
            for input in self.local.take_inputs(worker) {
                self.send(worker, WorkerEvent::FromLocalClients(Box::new(input)));
            }
        }
    }
}

/// One start of a machine's server.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    pub(crate) world: World,
    pub(crate) node: usize,
    pub(crate) id: u64,
}

impl Process {
    pub(crate) fn is_alive(&self) -> bool {
        self.machine(|machine| machine.running.as_ref().is_some_and(|it| it.id == self.id))
    }

    /// Calls a function, which must not use the world, with the machine of this process.
    pub(crate) fn machine<T>(&self, access: impl FnOnce(&mut Machine) -> T) -> T {
        access(&mut self.world.state().machines[self.node])
    }

    /// Calls a function, which must not use the world, with this machine's replica of a shard.
    pub(crate) fn replica<T>(&self, shard: ShardId, access: impl FnOnce(&mut Replica) -> T) -> T {
        self.machine(|machine| access(&mut machine.replicas[shard]))
    }

    pub(crate) fn local_clients(&self, shard: ShardId) -> Arc<LocalClients> {
        self.machine(|machine| {
            let running = machine.running.as_ref().expect("the process runs");
            running.local_clients[usize::from(shard.0)].clone()
        })
    }

    pub(crate) fn reading(&self) -> Reading {
        Reading::new(self.machine(|machine| machine.skew_ms))
    }

    /// Sets the clocks of the thread to those of this machine.
    pub(crate) fn enter(&self) -> Now {
        self.reading().enter()
    }

    pub(crate) async fn wait_while_paused(&self) {
        while self.machine(|machine| machine.is_paused) {
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Starts a task that ends with the process.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let task = consensus::simulation::spawn(future);
        self.machine(|machine| machine.tasks.push(task));
    }
}

pub(crate) struct Running {
    pub(crate) id: u64,
    pub(crate) workers: WorkerSenders,
    /// The slot of each shard, also of those that have no replica here.
    pub(crate) slots: Vec<Arc<KernelSlot>>,
    /// The local clients of each slot.
    pub(crate) local_clients: Vec<Arc<LocalClients>>,
    /// The replicas that the workers read.
    pub(crate) replicas: Arc<broker::LocalReplicas>,
    /// Present once the replica of shard 0 has started.
    pub(crate) cluster_node: Option<cluster::Node>,
}

/// One machine's copy of a shard. Each has a file system of its own.
#[derive(Default)]
pub(crate) struct Replica {
    pub(crate) disk: Option<SimFs>,
    /// For [`PlantedFault::EarlyAcknowledgement`]: the content that a power loss leaves.
    pub(crate) durable_disk: Option<SimFs>,
    /// The writes that the disk had refused for lack of space when the replica was last opened.
    pub(crate) refusals_before_open: u64,
    /// The entries that are appended and not yet applied.
    pub(crate) appended: BTreeMap<u64, EntryKind>,
    /// `true` if the consensus is about to lose the next proposal.
    pub(crate) refuses_proposal: bool,
    /// This and the following fields are set while the replica runs.
    pub(crate) raft: Option<Shard>,
    pub(crate) journal: Option<Arc<JournalReplica>>,
    pub(crate) tier: Option<&'static ObjectTier>,
    /// The reason why the last step of its uploader has failed.
    pub(crate) upload_error: Option<String>,
    /// Tells the task of its stager the log of each append.
    pub(crate) appends: Option<UnboundedSender<LogId>>,
    /// The epoch of its open kernel.
    pub(crate) epoch: Option<u64>,
}

/// A failure or a planned stop of one machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disruption {
    pub(crate) is_planned: bool,
    /// The time of its end, or the largest time while it lasts.
    pub(crate) until: Duration,
}

impl Disruption {
    pub(crate) fn has_ended(self) -> bool {
        self.until != Duration::MAX
    }
}

#[derive(Default)]
pub(crate) struct Machine {
    pub(crate) replicas: PerShard<Replica>,
    /// The copy of the list of shards that the crate `cluster` stores.
    pub(crate) shard_table: Option<Bytes>,
    pub(crate) running: Option<Running>,
    pub(crate) tasks: Vec<Task>,
    pub(crate) is_off: bool,
    pub(crate) is_paused: bool,
    /// The latest fault, in a run that has only one at a time.
    pub(crate) disruption: Option<Disruption>,
    /// `true` while an injected fault explains errors of the disk.
    pub(crate) is_disk_faulty: bool,
    /// `true` while the server starts without the `meta` role.
    pub(crate) is_demoted: bool,
    /// The last time at which a worker had lacked a shard for so long that it can give up requests.
    pub(crate) long_outage_at: Option<Duration>,
    pub(crate) skew_ms: i64,
    pub(crate) sync_delay: Duration,
    pub(crate) network_delay: Duration,
    pub(crate) limits: Limits,
    /// The packets that its links lose because of an injected fault.
    pub(crate) loss_per_mille: u64,
    /// The time at which the link to each node will have sent its queue.
    pub(crate) links_busy_until: [Duration; NODES],
    /// The space that another program takes on its disk.
    pub(crate) foreign_bytes: usize,
}

impl Machine {
    pub(crate) fn disks(&self) -> Vec<SimFs> {
        self.replicas.0.iter().filter_map(|replica| replica.disk.clone()).collect()
    }
}

/// The last times at which a leader has reported a replica as in sync and as behind.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SyncReports {
    pub(crate) in_sync_at: Option<Duration>,
    pub(crate) behind_at: Option<Duration>,
}

/// The simulation's knowledge of a shard as a whole.
#[derive(Default)]
pub(crate) struct ShardState {
    /// The committed voters, each with its node.
    pub(crate) voters: BTreeMap<NodeId, usize>,
    /// The term of the leader that has reported them.
    pub(crate) term: u64,
    /// The last time at which a leader has reported these voters without a change in progress.
    pub(crate) voters_seen_at: Duration,
    /// The leaders' reports about each replica.
    pub(crate) sync_reports: BTreeMap<NodeId, SyncReports>,
    /// The first digest that a replica has had at an index.
    pub(crate) digests: BTreeMap<u64, u64>,
    pub(crate) committed: BTreeMap<u64, EntryKind>,
    /// The number of kernels that it has had.
    pub(crate) kernels: u64,
    /// The clock of the shard minus the virtual time, in the epoch of its first group.
    pub(crate) clock_offset_ms: i64,
}

pub(crate) struct State {
    pub(crate) machines: [Machine; NODES],
    pub(crate) shards: PerShard<ShardState>,
    /// The pairs of a sender and a receiver between which nothing arrives.
    pub(crate) partitions: BTreeSet<(usize, usize)>,
    pub(crate) events: Vec<Event>,
    pub(crate) times: Vec<Duration>,
    /// The violations that are not visible to clients.
    pub(crate) failures: Vec<String>,
    pub(crate) counts: BTreeMap<&'static str, u64>,
    /// The only node whose clock can step forward. The clocks of a majority must not overstate a downtime.
    pub(crate) fast_node: usize,
    /// The node whose limits are too tight for its replicas.
    pub(crate) tight_node: Option<usize>,
    pub(crate) trigger: Option<Trigger>,
    /// `true` while no replica answers a request for records.
    pub(crate) withholds_records: bool,
    /// The AMQP messages that a node may have repeated, so that their queue can have them twice.
    pub(crate) repeated_publishes: BTreeSet<MessageId>,
    /// `true` while leaders change only by planned handovers.
    pub(crate) has_only_handovers: bool,
    /// `true` while an operator takes a node or its role away, which can leave a shard with two voters.
    pub(crate) is_node_leaving: bool,
    /// The time until which another program has last taken the free space of a disk.
    pub(crate) filled_until: Duration,
    pub(crate) is_healed: bool,
    pub(crate) is_writing: bool,
    random: Random,
    last_id: u64,
}

#[derive(Clone)]
pub(crate) struct World {
    state: Arc<Mutex<State>>,
    /// Wakes the idle clients, so that operations are in flight when a fault begins.
    pub(crate) activity: Arc<Notify>,
    pub(crate) planted: Option<PlantedFault>,
    pub(crate) data_shards: u16,
    /// `true` if each node has a zone of its own, and compresses what it sends. Replicas are placed as
    /// they are without zones.
    pub(crate) has_zones: bool,
    /// The number of I/O workers of each node.
    pub(crate) workers: u16,
    /// The setting `cluster.replace_after`. It is so short that many faults outlast it.
    pub(crate) replace_after: Duration,
    /// The home of the clients' tenant, unless they use the default tenant.
    pub(crate) tenant_home: Option<ShardId>,
    /// `true` if the kernels run mailboxes and edge sync.
    pub(crate) has_services: bool,
    /// `true` if the limits of one machine can keep its replicas from catching up during the faults.
    pub(crate) has_weak_machine: bool,
    /// `true` if the replicas purge their entries even if another one lacks them.
    pub(crate) keeps_no_log: bool,
    /// The bucket of the object tier, if the cluster has one.
    pub(crate) bucket: Option<Arc<Bucket>>,
    /// Its bucket streams, if it has some.
    pub(crate) bucket_streams: Option<BucketStreams>,
    /// The description of the cluster, which all nodes share.
    pub(crate) topology: CurrentTopology,
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("World")
    }
}

impl World {
    pub(crate) fn new(seed: u64, planted: Option<PlantedFault>) -> Self {
        let mut state = State {
            machines: Default::default(),
            shards: PerShard::default(),
            partitions: BTreeSet::new(),
            events: Vec::new(),
            times: Vec::new(),
            failures: Vec::new(),
            counts: BTreeMap::new(),
            fast_node: 0,
            tight_node: None,
            trigger: None,
            withholds_records: false,
            repeated_publishes: BTreeSet::new(),
            has_only_handovers: false,
            is_node_leaving: false,
            filled_until: Duration::ZERO,
            is_healed: false,
            is_writing: true,
            random: Random::new(seed.into()),
            last_id: 0,
        };

        let data_shards = match planted {
            None => DATA_SHARDS[(seed % DATA_SHARDS.len() as u64) as usize],
            Some(PlantedFault::LostRelayPosition) => 2,
            Some(_) => 1,
        };
        // The planted faults do not involve workers, and their tests run many seeds.
        let workers = match planted {
            None => WORKERS[(seed % WORKERS.len() as u64) as usize],
            Some(_) => 1,
        };
        state.fast_node = (state.random.next_u64() % NODES as u64) as usize;
        let tenant_home = (data_shards > 1 && state.random.below(3) == 0).then_some(ShardId(2));
        let replace_after = Duration::from_millis(2_000 + state.random.below(3_000));

        let state = Arc::new(Mutex::new(state));
        let topology = CurrentTopology::pending();
        Self {
            state,
            activity: Arc::default(),
            planted,
            data_shards,
            has_zones: planted.is_none() && !seed.is_multiple_of(3),
            workers,
            replace_after,
            tenant_home,
            has_services: false,
            has_weak_machine: false,
            keeps_no_log: false,
            bucket: None,
            bucket_streams: None,
            topology,
        }
    }

    /// Adds the services, which need a named tenant with a home of its own.
    pub(crate) fn with_services(self) -> Self {
        let data_shards = self.data_shards.max(2);
        Self { has_services: true, data_shards, tenant_home: Some(ShardId(2)), ..self }
    }

    pub(crate) fn with_weak_machine(self) -> Self {
        Self { has_weak_machine: true, ..self }
    }

    /// Makes a node that returns need a snapshot, and gives it the time to return.
    pub(crate) fn with_transfers(self) -> Self {
        Self { keeps_no_log: true, replace_after: Duration::from_secs(40), ..self }
    }

    /// Adds an object tier to some seeds, and to all whose planted fault needs one.
    pub(crate) fn with_tier_of(self, seed: u64) -> Self {
        let tier = match self.planted {
            None => TIERS[(seed % TIERS.len() as u64) as usize],
            Some(fault) if fault.needs_bucket_streams() => {
                TierUse::BucketStreams(StreamChoice::All)
            }
            Some(_) => TierUse::None,
        };
        let bucket_streams = match tier {
            TierUse::None => return self,
            TierUse::Packs => None,
            TierUse::BucketStreams(choice) => Some(BucketStreams::choose(&self, choice)),
        };
        Self { bucket: Some(Arc::new(Bucket::new(self.random()))), bucket_streams, ..self }
    }

    /// Returns the streams that are bucket streams, if the run has some.
    pub(crate) fn stream_choice(&self) -> Option<StreamChoice> {
        self.bucket_streams.map(|streams| streams.choice)
    }

    /// Returns the world of a promoted standby. Its ids are above all that this one will use.
    pub(crate) fn successor(&self, seed: u64) -> Self {
        let world = Self::new(seed, self.planted);
        world.state().last_id = 1 << 30;
        // The same random numbers would give both clusters equal ids for transactional producers.
        world.state().random = Random::new(self.random().into());
        world
    }

    /// Returns all shards, starting with shard 0.
    pub(crate) fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..=self.data_shards).map(ShardId)
    }

    /// Returns the home of the tenant behind [`CLIENT_PORT`].
    pub(crate) fn clients_home(&self) -> ShardId {
        self.tenant_home.unwrap_or(ShardId(1))
    }

    /// Returns the nodes that have the voters of a shard.
    pub(crate) fn nodes_of(&self, shard: ShardId) -> Vec<usize> {
        BTreeSet::from_iter(self.state().shards[shard].voters.values().copied())
            .into_iter()
            .collect()
    }

    /// Locks the state. The lock is not reentrant, so no product code may run while it is held.
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn random(&self) -> u64 {
        self.state().random.next_u64()
    }

    pub(crate) fn below(&self, bound: usize) -> usize {
        (self.random() % bound as u64) as usize
    }

    pub(crate) fn choose<T: Copy>(&self, options: &[T]) -> T {
        options[self.below(options.len())]
    }

    /// Returns a random worker of a node.
    pub(crate) fn choose_worker(&self) -> u16 {
        if self.workers == 1 { 0 } else { (self.random() % u64::from(self.workers)) as u16 }
    }

    /// Returns a random duration in a range of milliseconds.
    pub(crate) fn millis(&self, range: Range<u64>) -> Duration {
        let nanos = self.random() % ((range.end - range.start) * 1_000_000);
        Duration::from_millis(range.start) + Duration::from_nanos(nanos)
    }

    /// Lets a client idle for a time, or until shortly after the next notice of `activity`.
    pub(crate) async fn idle(&self, limit: Duration) {
        if timeout(limit, self.activity.notified()).await.is_some() {
            sleep(self.millis(0..4)).await;
        }
    }

    /// Returns a number that is greater than all earlier ones.
    pub(crate) fn next_id(&self) -> u64 {
        let mut state = self.state();
        state.last_id += 1;
        state.last_id
    }

    pub(crate) fn record(&self, event: Event) {
        tracing::info!("{:.4} {event:?}", elapsed().as_secs_f64());
        let mut state = self.state();
        state.events.push(event);
        state.times.push(elapsed());
    }

    pub(crate) fn note(&self, text: String) {
        self.record(Event::Note { text });
    }

    pub(crate) fn fail(&self, text: String) {
        self.note(text.clone());
        self.state().failures.push(text);
    }

    pub(crate) fn count(&self, name: &'static str) {
        self.add(name, 1);
    }

    pub(crate) fn add(&self, name: &'static str, amount: u64) {
        *self.state().counts.entry(name).or_default() += amount;
    }

    pub(crate) fn process(&self, node: usize) -> Option<Process> {
        let id = self.state().machines[node].running.as_ref()?.id;
        Some(Process { world: self.clone(), node, id })
    }

    pub(crate) fn cluster_node(&self, node: usize) -> Option<cluster::Node> {
        self.state().machines[node].running.as_ref()?.cluster_node.clone()
    }

    pub(crate) fn raft(&self, shard: ShardId, node: usize) -> Option<Shard> {
        self.state().machines[node].replicas[shard].raft.clone()
    }

    /// Returns the number of kernels that all shards have had.
    pub(crate) fn kernels(&self) -> u64 {
        self.state().shards.0.iter().map(|shard| shard.kernels).sum()
    }

    /// Returns the node that has opened the latest kernel of a shard.
    pub(crate) fn leader(&self, shard: ShardId) -> Option<usize> {
        let state = self.state();
        let epoch = |node: usize| Some((state.machines[node].replicas[shard].epoch?, node));
        (0..NODES).filter_map(epoch).max().map(|(_, node)| node)
    }
}

pub(crate) fn node_name(node: usize) -> String {
    format!("n{node}")
}

/// Returns the zone of a node as Kafka clients see it. The first and the last node share one.
pub(crate) fn zone_name(node: usize) -> String {
    format!("zone-{}", node % (NODES - 1))
}

/// Returns the node with a name, which is also its address.
pub(crate) fn node_at(address: &str) -> usize {
    (0..NODES).find(|node| node_name(*node) == address).expect("only the nodes have addresses")
}
