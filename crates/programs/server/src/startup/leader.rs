//! Opens a kernel whenever this cluster node becomes the leader of a shard, and closes it when the
//! epoch ends (ADR 67, 89).
//!
//! A *kernel* is the brokers of all tenants on the shard's engine. An *epoch* is one term of
//! leadership, and a *handover* is its planned transfer to another node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use broker::{TenantBroker, Tenants};
use broker_api::{PeerInfo, ShardId};
use cluster::{Leadership, Operation, ShardLoad};
use driver::{DataShard, HandoverAction, InjectConnection, Quorum, Settings, read_clocks};
use storage::Engine;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::kernel::Kernel;
use super::{Server, StartError, random_bytes, system};
use admin_http::{ClusterFront, Definitions, KernelRuntime, ServerStatus};
use node::cluster::messages::Announcement;
use node::cluster::shards;
use node::cluster::view::{self, LEADER_EPOCH};

/// The time within which a closed kernel must be freed, and a new one must reach the local clients.
const KERNEL_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a kernel waits for the other shards of a new cluster.
const FORMING_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval at which a kernel is measured, and is checked for lost records.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The time over which the write rate of a shard is averaged, so that a burst moves no leader.
const RATE_INTERVAL: Duration = Duration::from_secs(60);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The pause after a failure to open a kernel, if no other node takes over.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time that a shutdown waits for another node to take over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(23);
/// The time that a shutdown waits until this node's clients have reached the next leader.
const RESUME_TIMEOUT: Duration = Duration::from_secs(2);
/// The intervals at which the kernel looks for changes to announce: while it expects one, and otherwise.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);

/// The runtime is dropped first, because its tasks use the kernel.
struct OpenKernel {
    runtime: KernelRuntime,
    kernel: Kernel,
}

/// What the leaders of all shards share.
#[derive(Clone)]
pub(super) struct LeaderParts<'a> {
    pub(super) server: &'a Server<'a>,
    pub(super) front: &'a Arc<ClusterFront>,
    pub(super) settings: Settings,
    pub(super) workers: Arc<dyn InjectConnection>,
}

/// The reason why the thread of a [`Leader`] wakes up.
enum Event {
    EpochChanged,
    /// The leadership is about to be transferred.
    Handover,
    Stop,
}

/// The owner of this node's kernel of one shard.
pub(super) struct Leader<'a> {
    server: &'a Server<'a>,
    front: &'a Arc<ClusterFront>,
    settings: Settings,
    workers: Arc<dyn InjectConnection>,
    shard: u16,
    /// The place of the shard's kernel on the workers.
    place: DataShard,
    open: Mutex<Option<OpenKernel>>,
}

impl<'a> Leader<'a> {
    pub(super) fn new(parts: LeaderParts<'a>, shard: u16, place: DataShard) -> Self {
        let LeaderParts { server, front, settings, workers } = parts;
        Self { server, front, settings, workers, shard, place, open: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Option<OpenKernel>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Follows the leadership until the sender of `stop` is dropped. A kernel that is open then stays
    /// open, so that its clients can be disconnected in order.
    pub(super) fn run(&self, mut stop: watch::Receiver<()>) {
        let shard = self.shard;
        let runtime = &self.server.runtime;
        let mut leadership = self.front.node.shard_leadership(shard);
        // `has_changed` fails once the sender is dropped.
        while stop.has_changed().is_ok() {
            let own_leadership = leadership.borrow_and_update().clone();
            let epoch = own_leadership.as_ref().map(Leadership::epoch);

            // A transfer of the leadership waits for as long as `handover` holds its receiver.
            let mut handover = None;
            if let Some(own_leadership) = own_leadership {
                match self.start_leading(&own_leadership) {
                    Ok(receiver) => handover = receiver,
                    Err(error) => {
                        self.close_kernel();
                        let is_still_leader = epoch_of(&leadership) == epoch;
                        if is_still_leader {
                            self.give_up_leadership(&error);
                        }
                        continue;
                    }
                }
            }

            // Wait until this node gains or loses the leadership.
            loop {
                let event = next_event(&mut leadership, epoch, &mut handover, &mut stop);
                match runtime.block_on(event) {
                    Event::EpochChanged => break,
                    Event::Handover => {
                        self.finish_work(|| epoch_of(&leadership) != epoch);
                        // Dropping the receiver lets the transfer continue.
                        handover = None;
                    }
                    Event::Stop => return,
                }
            }

            if let Some(epoch) = epoch {
                tracing::info!(shard, epoch, "closing the kernel");
                self.close_kernel();
            }
        }
    }

    /// Opens the kernel, and returns the receiver that reports a transfer of the leadership and
    /// delays it. Returns `None` and leaves the kernel closed if a transfer has already begun,
    /// because that one would not wait.
    fn start_leading(
        &self,
        leadership: &Leadership,
    ) -> Result<Option<watch::Receiver<bool>>, StartError> {
        // Clients reach the kernel while it opens, so the receiver is taken first.
        let handover = leadership.watch_handover();
        let has_transfer_begun = *handover.borrow();
        if has_transfer_begun {
            return Ok(None);
        }

        self.open_kernel(leadership)?;
        Ok(Some(handover))
    }

    /// Lets another node lead after the kernel has failed to open, and delays the next attempt.
    fn give_up_leadership(&self, error: &StartError) {
        let shard = self.shard;
        tracing::error!(shard, "failed to open the kernel: {error}; giving up the leadership");
        self.server.runtime.block_on(self.transfer_leadership());
        std::thread::sleep(RETRY_DELAY);
    }

    /// Runs the steps that precede a transfer of the leadership, so that all requests are answered
    /// and all deliveries are recorded (ADR 118). A step that involves the other nodes waits for
    /// them until a timeout, or until the epoch ends.
    fn finish_work(&self, has_epoch_ended: impl Fn() -> bool) {
        let shard = self.shard;
        let shard_conns = &self.place.shard_conns;
        let began = Instant::now();
        let Some(tenants) = self.tenants() else { return };

        self.front.flush_history(shard);
        for action in HandoverAction::SEQUENCE {
            match action {
                HandoverAction::Call(call) | HandoverAction::CallBlocking(call) => {
                    call(&tenants, read_clocks())
                }
                HandoverAction::Exchange(step) => {
                    shard_conns.start_handover_step(step);
                    let limit = HandoverAction::EXCHANGE_TIMEOUT;
                    if !wait_until(limit, || shard_conns.has_completed(step) || has_epoch_ended()) {
                        tracing::warn!(
                            shard,
                            ?step,
                            "not every node has completed a step of the handover within {limit:?}; \
                             the clients of such a node see a failure of the leader"
                        );
                    }
                }
            }
        }
        tracing::info!(shard, "prepared the handover in {} ms", began.elapsed().as_millis());
    }

    /// Waits until this node's clients have reached the next leader, so that their last requests do.
    pub(super) fn await_resumed(&self) {
        let shard_conns = &self.place.shard_conns;
        let serves_clients = self.server.loaded.config.cluster.has_role("broker");
        wait_until(RESUME_TIMEOUT, || {
            (!serves_clients || shard_conns.is_available())
                && shard_conns.stats().failover.interrupted == 0
        });
    }

    fn open_kernel(&self, leadership: &Leadership) -> Result<(), StartError> {
        let shard = self.shard;
        let began = Instant::now();
        self.front.shards.set_engine(shard, Some(leadership.engine()));
        let open = self.open_services(leadership)?;

        let front = self.front.clone();
        let tenants = open.kernel.tenants.clone();
        self.front.shards.set_kernel(shard, Some(tenants.clone()));
        open.runtime.handle().spawn(report_lost_records(
            front,
            shard,
            leadership.engine(),
            tenants,
        ));
        *self.lock() = Some(open);

        let epoch = leadership.epoch();
        let took_ms = began.elapsed().as_millis();
        tracing::info!(shard, epoch, "opened the kernel in {took_ms} ms");
        Ok(())
    }

    /// Recovers the kernel and passes it to the workers.
    fn recover(&self, leadership: &Leadership) -> Result<Kernel, StartError> {
        let shard = ShardId(self.shard);
        let kernel = Kernel::recover(
            self.server,
            &self.place.slot,
            shard,
            &self.settings,
            leadership.engine(),
        )?;

        let confirmer = leadership.clone();
        let observer = leadership.clone();
        let quorum = Quorum {
            confirm: Arc::new(move |done| confirmer.confirm(done)),
            is_present: Arc::new(move || observer.has_quorum()),
        };
        self.place.shard_conns.set_epoch(leadership.epoch(), quorum);
        Ok(kernel)
    }

    /// Waits for something that only another shard can provide, unless the epoch ends or the node stops.
    /// Returns `true` if the condition is met.
    fn await_other_shards(&self, leadership: &Leadership, is_met: impl Fn() -> bool) -> bool {
        let current = self.front.node.shard_leadership(self.shard);
        let is_leading = || epoch_of(&current) == Some(leadership.epoch());
        wait_until(FORMING_TIMEOUT, || {
            is_met() || !is_leading() || !self.server.status.is_serving()
        });
        is_met()
    }

    /// Restores the cluster's settings if this is shard 0, which stores them. A data shard instead
    /// waits for the list of shards.
    fn prepare_settings(
        &self,
        leadership: &Leadership,
        engine: &dyn Engine,
    ) -> Result<(), StartError> {
        let node = &self.front.services;
        if self.shard == 0 {
            let cluster_id = broker::cluster_id(engine, random_bytes()?)?;
            node.config
                .restore(engine, cluster_id)
                .map_err(system("failed to restore the settings"))?;
            return Ok(());
        }

        let has_topology = || !node.config.node().topology.is_pending();
        if !self.await_other_shards(leadership, has_topology) {
            tracing::warn!(
                "the list of shards is incomplete, so configured streams are not spread"
            );
        }
        Ok(())
    }

    /// Waits until the kernel has the users and admits in-process clients, which the services use.
    fn await_kernel_ready(
        &self,
        leadership: &Leadership,
        kernel: &Kernel,
    ) -> Result<(), StartError> {
        if !self.await_other_shards(leadership, || kernel.tenants.has_metadata()) {
            return Err(StartError::Cluster("shard 0 has not sent the users".to_owned()));
        }

        let clients = &self.place.local_clients;
        let identity = service::privileged_identity("cluster");
        let admits_client = || clients.connect(PeerInfo::default(), identity.clone()).is_some();
        if !wait_until(KERNEL_TIMEOUT, admits_client) {
            return Err(StartError::Cluster("the kernel admits no local client".to_owned()));
        }
        Ok(())
    }

    /// Recovers the kernel, and starts its services, admin handlers and periodic tasks.
    fn open_services(&self, leadership: &Leadership) -> Result<OpenKernel, StartError> {
        let engine = leadership.engine();
        self.prepare_settings(leadership, &*engine)?;
        let kernel = self.recover(leadership)?;
        self.await_kernel_ready(leadership, &kernel)?;

        let server = self.server;
        let node = &self.front.services;
        let clients = &self.place.local_clients;
        let runtime = KernelRuntime::start().map_err(system("failed to start the services"))?;
        let running = kernel.start_services(server, clients, runtime.handle())?;
        let status = server.status.for_kernel(&server.budget);
        kernel.serve(server, node, &status, clients.clone(), running, &self.workers)?;

        let (announcement_sender, announcements) = watch::channel(None);
        let streams = runtime.serve(status.clone(), announcements);
        self.front.set_kernel(self.shard, Some((status.clone(), streams)));
        let open = OpenKernel { runtime, kernel };

        if self.shard == 0 {
            self.start_meta_tasks(&open, engine, status, announcement_sender);
        } else {
            let tenants = open.kernel.tenants.clone();
            open.runtime.handle().spawn(report_load_and_apply_quota(
                self.front.clone(),
                self.shard,
                engine,
                tenants,
            ));
        }
        Ok(open)
    }

    /// Starts the tasks of the leader of shard 0. They announce the cluster's settings to all
    /// nodes, collect the faults of the object tier, and import the definitions file.
    fn start_meta_tasks(
        &self,
        OpenKernel { runtime, kernel }: &OpenKernel,
        engine: Arc<dyn Engine>,
        status: Arc<ServerStatus>,
        announcement_sender: watch::Sender<Option<Announcement>>,
    ) {
        let server = self.server;
        let front = self.front.clone();
        let broker = kernel.tenants.first().clone();

        let definitions =
            server.definitions.clone().filter(|file| !file.is_imported(&kernel.tenants));
        let is_new_cluster = front.node.view().borrow().is_forming;
        // Nodes accept no clients while this flag is set. Set it for a new cluster even without
        // definitions, so that clients wait until its first kernels are open.
        let is_importing = Arc::new(AtomicBool::new(is_new_cluster || definitions.is_some()));
        let digest = server.definitions.as_ref().map(Definitions::digest).unwrap_or_default();
        let import = ImportState { digest, is_importing: is_importing.clone() };
        runtime.handle().spawn(announce(
            self.front.clone(),
            broker,
            engine,
            import,
            announcement_sender,
        ));
        runtime.handle().spawn(self.front.clone().collect_tier_faults());

        runtime.handle().spawn(async move {
            if is_new_cluster {
                front.await_first_kernels().await;
            }
            match definitions {
                Some(definitions) => {
                    definitions.import_on_leader(status, front, is_importing).await
                }
                None => is_importing.store(false, Ordering::Relaxed),
            }
        });

        if !broker::Authenticator::has_users(&*kernel.auth, &kernel.tenants.first().policy()) {
            tracing::info!(
                "no user exists, so clients that need a login are refused; `robust-ctl setup` creates one"
            );
        }
    }

    /// Closes the kernel, or the parts of it that are open, and waits until it is freed.
    fn close_kernel(&self) {
        let node = &self.front.services;
        let shard = self.shard;
        node.monitor.alarms.note_leader_change(read_clocks().unix_ms);
        self.front.set_kernel(shard, None);
        let dropped = self.tenants().map_or(0, |tenants| tenants.transient_messages());
        if dropped > 0 {
            self.place.shard_conns.count_dropped(dropped as u64);
            tracing::warn!(
                shard,
                "dropped {dropped} non-persistent messages of queues with the leadership; publish \
                 persistent messages or use quorum queues to keep them"
            );
        }

        self.place.slot.close();
        self.place.shard_conns.clear_epoch();
        self.front.shards.set_kernel(shard, None);
        let open = self.lock().take();
        // Dropping `open` ends the kernel's tasks. Reset the state that they report only after
        // that, so that they cannot set it again.
        match ShardId(shard) {
            ShardId::META => {
                node.config.set_kernel(None);
                drop(open);
                node.state.object_storage.set_reported_faults([].into());
            }
            ShardId::DEFAULT_HOME => {
                node.monitor.set_kernel(None);
                drop(open);
                node.state.leaf_links.reset();
            }
            _ => drop(open),
        }
        self.front.shards.set_engine(shard, None);

        if !wait_until(KERNEL_TIMEOUT, || self.place.slot.release()) {
            tracing::error!(
                shard,
                "the closed kernel is still in use after {KERNEL_TIMEOUT:?} by a connection, a write \
                 or a task; this node cannot lead until it is freed, or until a restart"
            );
        }
    }

    /// Stops the deliveries of the kernel and stores the state that it writes lazily, if one is open.
    pub(super) fn flush(&self) {
        if let Some(tenants) = self.tenants() {
            self.front.flush_history(self.shard);
            tenants.flush(read_clocks());
        }
    }

    fn tenants(&self) -> Option<Arc<Tenants>> {
        self.lock().as_ref().map(|open| open.kernel.tenants.clone())
    }

    /// Returns `true` if this node leads the shard and no quorum answers it.
    pub(super) fn is_stalled(&self) -> bool {
        let leadership = self.front.node.shard_leadership(self.shard);
        leadership.borrow().as_ref().is_some_and(|current| !current.has_quorum())
    }

    /// Makes another node the leader, if this node leads. Returns `true` if one has taken over.
    pub(super) async fn transfer_leadership(&self) -> bool {
        if self.front.node.shard_leadership(self.shard).borrow().is_none() {
            return false;
        }
        let operation = match self.shard {
            0 => Operation::TransferLeadership { node: None },
            shard => Operation::TransferShard { shard, node: None },
        };

        match timeout(HANDOVER_TIMEOUT, self.front.node.execute(operation)).await {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => {
                tracing::warn!(shard = self.shard, "failed to hand over the leadership: {error}")
            }
            Err(_) => {
                tracing::warn!(shard = self.shard, "no other node took over the leadership in time")
            }
        }
        false
    }
}

/// Returns the epoch in which this node leads a shard now, if it does.
fn epoch_of(leadership: &watch::Receiver<Option<Leadership>>) -> Option<u64> {
    leadership.borrow().as_ref().map(Leadership::epoch)
}

async fn next_event(
    leadership: &mut watch::Receiver<Option<Leadership>>,
    epoch: Option<u64>,
    handover: &mut Option<watch::Receiver<bool>>,
    stop: &mut watch::Receiver<()>,
) -> Event {
    let has_changed = |now: &Option<Leadership>| now.as_ref().map(Leadership::epoch) != epoch;
    let notice = async { handover.as_mut()?.wait_for(|is_due| *is_due).await.ok().map(drop) };
    tokio::select! {
        biased;
        changed = leadership.wait_for(has_changed) => changed.map_or(Event::Stop, |_| Event::EpochChanged),
        _ = stop.changed() => Event::Stop,
        Some(()) = notice => Event::Handover,
    }
}

/// Polls a condition for at most `limit`. Returns `true` if it has become true.
fn wait_until(limit: Duration, mut is_met: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !is_met() {
        if began.elapsed() >= limit {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

/// Passes the load of a data shard to the cluster, and the configured quota to its kernel.
async fn report_load_and_apply_quota(
    front: Arc<ClusterFront>,
    shard: u16,
    engine: Arc<dyn Engine>,
    tenants: Arc<Tenants>,
) {
    let mut applied_quota = None;
    let mut interval_start = Instant::now();
    let mut written_at_start = engine.stats().written_bytes;
    let mut write_rate = None;
    loop {
        let quota = front.services.config.current().config.quota.quota();
        if applied_quota != Some(quota) {
            applied_quota = Some(quota);
            tenants.first().set_quota(quota);
        }

        let stats = engine.stats();
        if interval_start.elapsed() >= RATE_INTERVAL {
            let written = stats.written_bytes.saturating_sub(written_at_start);
            write_rate = Some(written / interval_start.elapsed().as_secs());
            interval_start = Instant::now();
            written_at_start = stats.written_bytes;
        }

        let load = ShardLoad {
            disk_bytes: stats.disk_bytes,
            write_rate,
            // This is the shard, if any, whose removal the kernel agrees to. If that is its own
            // shard, the call first makes it give up its objects in the object tier.
            released: shards::release_shard(&tenants, &engine),
            ..shards::load_of(&tenants)
        };
        front.node.set_load(shard, load);
        sleep(LOAD_INTERVAL).await;
    }
}

/// Names the records that no replica can read in the fault of this node (ADR 116).
async fn report_lost_records(
    front: Arc<ClusterFront>,
    shard: u16,
    engine: Arc<dyn Engine>,
    tenants: Arc<Tenants>,
) {
    let mut reported = None;
    loop {
        let lost = engine.lost_offsets();
        if reported.as_ref() != Some(&lost) {
            front.node.set_lost_records(shard, node::monitor::unrepaired_records(&lost, &tenants));
            reported = Some(lost);
        }
        sleep(LOAD_INTERVAL).await;
    }
}

/// The state of the import of `amqp.load_definitions`.
struct ImportState {
    digest: Vec<u8>,
    is_importing: Arc<AtomicBool>,
}

/// Publishes the announcement, in which the leader of shard 0 tells all nodes the settings and the
/// state of the cluster, whenever it changes. A leader epoch is stored before it is announced, so
/// that the next leader continues with a higher one.
async fn announce(
    front: Arc<ClusterFront>,
    broker: Arc<TenantBroker>,
    engine: Arc<dyn Engine>,
    import: ImportState,
    sender: watch::Sender<Option<Announcement>>,
) {
    let cluster_id = front.services.config.node().cluster_id.clone();
    let mut announcement =
        Announcement { cluster_id, definitions: import.digest, ..<_>::default() };
    announcement.key_check = front.services.state.secrets.key_check();

    let mut previously_serving = None;
    let mut views = front.node.view();
    loop {
        // The first round and each change of the serving nodes start a new leader epoch.
        let serving = Some(view::serving(&views.borrow_and_update()));
        if serving != previously_serving {
            let engine = engine.clone();
            let stored = tokio::task::spawn_blocking(move || next_leader_epoch(&*engine)).await;
            previously_serving = serving;
            announcement.leader_epoch = stored.unwrap_or(announcement.leader_epoch);
        }

        announcement.is_importing = import.is_importing.load(Ordering::Relaxed);
        announcement.is_blocked = broker.blocked_reason().is_some();
        // The settings are `None` while they are locked, for example during a change.
        let settings = front.services.config.overrides();
        let expects_change =
            announcement.is_importing || announcement.is_blocked || settings.is_none();
        if let Some(settings) = settings {
            announcement.settings = settings;
            let is_new = sender.borrow().as_ref() != Some(&announcement);
            if is_new {
                sender.send_replace(Some(announcement.clone()));
            }
        }

        let interval = if expects_change { ANNOUNCE_INTERVAL } else { IDLE_ANNOUNCE_INTERVAL };
        tokio::select! {
            Ok(()) = views.changed() => {}
            () = front.services.config.await_change() => {}
            () = sleep(interval) => {}
        }
    }
}

/// Stores and returns the next leader epoch. If the write fails, as on full disks, it returns the
/// stored one, so that consumers can go on. Blocks.
fn next_leader_epoch(engine: &dyn Engine) -> i32 {
    let stored = broker::server_value(engine, LEADER_EPOCH);
    let last = stored.and_then(|bytes| bytes[..].try_into().ok()).map_or(0, i32::from_be_bytes);
    let next = last.saturating_add(1);
    match broker::put_server_value(engine, LEADER_EPOCH, next.to_be_bytes().to_vec().into()) {
        Ok(()) => next,
        Err(error) => {
            tracing::warn!("failed to store the leader epoch: {error}");
            last
        }
    }
}
