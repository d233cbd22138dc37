//! Opens a kernel whenever this cluster node becomes the leader, and closes it when the epoch ends
//! (ADR 67).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use broker::{Broker, BrokerHost};
use cluster::{Leadership, Operation};
use driver::{InjectConnection, Settings, read_clocks};
use protocol::PeerInfo;
use storage::Engine;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::kernel::Kernel;
use super::{Process, StartError, random_bytes, system};
use crate::cluster::messages::Announcement;
use crate::cluster::view;
use crate::http::{ClusterFront, KernelRuntime};

/// The time within which a closed kernel must be freed, and a new one must reach the local clients.
const KERNEL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The pause after a failure to open a kernel, if no other node takes over.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time that a shutdown waits for another node to take over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which the kernel looks for changes to announce.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(50);
/// The name under which the last announced leader epoch is stored.
const LEADER_EPOCH: &str = "leader-epoch";

/// The runtime is dropped first, because its tasks use the kernel.
struct OpenKernel {
    _runtime: KernelRuntime,
    kernel: Kernel,
}

/// The owner of this node's kernel.
pub(super) struct Leader<'a> {
    process: &'a Process<'a>,
    front: &'a Arc<ClusterFront>,
    host: Arc<BrokerHost>,
    settings: Settings,
    workers: Arc<dyn InjectConnection>,
    /// The engine whose clock the process uses while it leads.
    clock: Arc<RwLock<Option<Arc<dyn Engine>>>>,
    open: Mutex<Option<OpenKernel>>,
}

impl<'a> Leader<'a> {
    pub(super) fn new(
        process: &'a Process<'a>,
        front: &'a Arc<ClusterFront>,
        (host, settings): (Arc<BrokerHost>, Settings),
        workers: Arc<dyn InjectConnection>,
    ) -> Self {
        let clock = Arc::<RwLock<Option<Arc<dyn Engine>>>>::default();
        let current = clock.clone();
        driver::set_wall_clock(move || current.read().ok()?.as_ref()?.wall_ms());
        Self { process, front, host, settings, workers, clock, open: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Option<OpenKernel>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Follows the leadership until the sender of `stop` is dropped. A kernel that is open then stays
    /// open, so that its clients can be disconnected in order.
    pub(super) fn run(&self, mut stop: watch::Receiver<()>) {
        let mut leadership = self.front.node.leadership();
        while stop.has_changed().is_ok() {
            let current = leadership.borrow_and_update().clone();
            let epoch = current.as_ref().map(Leadership::epoch);
            if let Some(Err(error)) = current.map(|current| self.open_kernel(&current)) {
                self.close_kernel();
                if leadership.borrow().as_ref().map(Leadership::epoch) == epoch {
                    tracing::error!("failed to open the kernel: {error}; giving up the leadership");
                    self.transfer_leadership();
                    std::thread::sleep(RETRY_DELAY);
                }
                continue;
            }
            let has_ended = self.process.runtime.block_on(async {
                tokio::select! {
                    biased;
                    ended = leadership.wait_for(|now| now.as_ref().map(Leadership::epoch) != epoch) => ended.is_ok(),
                    _ = stop.changed() => false,
                }
            });
            if !has_ended {
                return;
            }
            if let Some(epoch) = epoch {
                tracing::info!(epoch, "closing the kernel");
                self.close_kernel();
            }
        }
    }

    fn open_kernel(&self, leadership: &Leadership) -> Result<(), StartError> {
        let (process, node, began) = (self.process, &self.front.services, Instant::now());
        let engine = leadership.engine();
        self.set_clock(Some(engine.clone()));
        let cluster_id = broker::cluster_id(&*engine, random_bytes()?)?;
        node.config
            .restore(&*engine, cluster_id)
            .map_err(system("failed to restore the settings"))?;
        let kernel = Kernel::recover(process, &self.host, &self.settings, engine.clone())?;
        let confirmer = leadership.clone();
        self.front
            .links
            .set_epoch(leadership.epoch(), Arc::new(move |done| confirmer.confirm(done)));
        let identity = service::privileged_identity("cluster");
        if !wait_until(|| {
            node.local_clients.connect(PeerInfo::default(), identity.clone()).is_some()
        }) {
            return Err(StartError::Cluster("the kernel admits no local client".to_owned()));
        }
        let runtime = KernelRuntime::start().map_err(system("failed to start the services"))?;
        let running =
            kernel.start_services(&process.loaded.config, &node.local_clients, runtime.handle())?;
        let status = process.status.for_kernel(&process.budget);
        kernel.serve(process, (node, &status), running, &self.workers)?;
        let (sender, announcements) = watch::channel(None);
        let broker = kernel.tenants.first().clone();
        runtime.handle().spawn(announce(self.front.clone(), (broker, engine), sender));
        self.front.set_kernel(Some((status.clone(), runtime.serve(status, announcements))));
        let (epoch, took_ms) = (leadership.epoch(), began.elapsed().as_millis());
        tracing::info!(epoch, "opened the kernel in {took_ms} ms");
        if !broker::Authenticator::has_users(&*kernel.auth, &kernel.tenants.first().policy()) {
            tracing::info!(
                "no user exists, so clients that need a login are refused; `robust-ctl setup` creates one"
            );
        }
        *self.lock() = Some(OpenKernel { _runtime: runtime, kernel });
        Ok(())
    }

    /// Closes the kernel, or the parts of it that are open, and waits until it is freed.
    fn close_kernel(&self) {
        let node = &self.front.services;
        self.front.set_kernel(None);
        self.host.close();
        self.front.links.clear_epoch();
        node.monitor.set_kernel(None);
        node.config.set_kernel(None);
        let open = self.lock().take();
        drop(open);
        #[cfg(feature = "leafnode")]
        crate::registry::links::links().reset();
        self.set_clock(None);
        if !wait_until(|| self.host.release()) {
            tracing::error!(
                "the closed kernel is still in use after {KERNEL_TIMEOUT:?} by a connection, a write \
                 or a task; this node cannot lead until it is freed, or until a restart"
            );
        }
    }

    fn set_clock(&self, engine: Option<Arc<dyn Engine>>) {
        *self.clock.write().unwrap_or_else(PoisonError::into_inner) = engine;
    }

    /// Stores the state that the kernel writes lazily, if one is open.
    pub(super) fn flush(&self) {
        let tenants = self.lock().as_ref().map(|open| open.kernel.tenants.clone());
        if let Some(tenants) = tenants {
            tenants.flush(read_clocks());
        }
    }

    /// Makes another node the leader before a shutdown, if this node leads.
    pub(super) fn hand_over(&self) {
        if self.front.node.leadership().borrow().is_some() {
            self.flush();
            self.transfer_leadership();
        }
    }

    fn transfer_leadership(&self) {
        let transfer = self.front.node.execute(Operation::TransferLeadership { node: None });
        match self.process.runtime.block_on(async { timeout(HANDOVER_TIMEOUT, transfer).await }) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!("failed to hand over the leadership: {error}"),
            Err(_) => tracing::warn!("no other node took over the leadership in time"),
        }
    }
}

/// Polls a condition for at most [`KERNEL_TIMEOUT`]. Returns `true` if it has become true.
fn wait_until(mut is_met: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !is_met() {
        if began.elapsed() >= KERNEL_TIMEOUT {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

/// Keeps the announcement of a kernel current. A leader epoch is stored before it is announced, so
/// that the next leader continues with a higher one.
async fn announce(
    front: Arc<ClusterFront>,
    (broker, engine): (Arc<Broker>, Arc<dyn Engine>),
    sender: watch::Sender<Option<Announcement>>,
) {
    let cluster_id = front.services.config.node().cluster_id.clone();
    let (mut next, mut is_first) = (Announcement { cluster_id, ..Announcement::default() }, true);
    loop {
        let preferred = view::preferred(&front.node.view().borrow(), front.node.name());
        if std::mem::take(&mut is_first) || preferred != next.preferred {
            let engine = engine.clone();
            let stored = tokio::task::spawn_blocking(move || next_leader_epoch(&*engine)).await;
            (next.preferred, next.leader_epoch) = (preferred, stored.unwrap_or(next.leader_epoch));
        }
        next.is_blocked = broker.blocked_reason().is_some();
        if let Some(settings) = front.services.config.overrides() {
            next.settings = settings;
            let is_new = sender.borrow().as_ref() != Some(&next);
            if is_new {
                sender.send_replace(Some(next.clone()));
            }
        }
        sleep(ANNOUNCE_INTERVAL).await;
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
