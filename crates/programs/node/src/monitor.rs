//! The health monitor. Every two seconds it collects the problems of this node and of its services,
//! from which the alarms follow (ADR 173), and checks that the WAL writer makes progress.
//!
//! ```text
//! alarms        groups the problems of this node into alarms
//! suppressions  the silences and the acknowledgements
//! alarm_log     the alarms of all nodes, and their published changes
//! alarm_kinds   what a restart or a leader change means for each kind
//! hysteresis    turns measurements into causes
//! run_marker    notices a crash
//! ```
//!
//! The other modules find problems. The *load* of a measurement is its value relative to its
//! threshold. The kernel (see the glossary in `ARCHITECTURE.md`) is not always open.

mod alarm_kinds;
mod alarm_log;
mod alarms;
mod damage;
mod hysteresis;
mod limit_log;
mod offline_backlogs;
mod readers;
mod run_marker;
mod serial_work;
mod services;
mod suppressions;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use admin_api::{AlarmKind, Cause, Figure, ObjectRef};
use broker::Tenants;
use model::budget::MemoryBudget;
use storage::{ClockFault, Engine, EngineStats, Health, JobDelay};

use crate::net::tls::{CertificateStore, Expiry};
use crate::os::process;
use crate::registry::ServerState;
use crate::registry::services::RunningServices;
use config::AlarmsConfig;

pub use alarm_kinds::is_about_cluster;
pub use alarm_log::{AlarmLog, LoggedEvents, NodeReport, ReportAnswer};
pub use alarms::{Alarms, Source};
use damage::DamageSampler;
pub use damage::damage_owners;
#[cfg(feature = "standard")]
pub use damage::{shard_tier_fault, unrepaired_records};
use hysteresis::{Hysteresis, Measurement};
pub use readers::{consumer_ref, reader_health};
pub use run_marker::RunMarker;
pub use serial_work::SerialTotals;
use serial_work::SerialWorkSampler;
use services::WatchedServices;
pub use suppressions::{Acknowledgement, Suppressions, TenantSuppressions};

/// Interval between samples.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The delay of a background job, such as compaction or erasure, that raises an alarm. A burst of
/// writes delays a job for less.
const BACKGROUND_DELAY_MAX: Duration = Duration::from_secs(600);
/// The fraction of the memory budget at which publishing is blocked.
const MEMORY: f64 = 0.9;
/// The fraction of the open file limit that raises an alarm.
const FILES: f64 = 0.8;
/// One of this many parts of a small disk is enough free space, regardless of the threshold.
const DISK_PARTS: u64 = 10;
/// The free space below which a disk counts as full when the server starts.
const FULL_DISK_BYTES: u64 = 1 << 20;
/// The fraction of the disk space available to backlogs that raises an alarm, regardless of the
/// configured threshold.
const BACKLOG: f64 = 0.25;
/// Number of sessions and queues that the backlog alarm names.
const BACKLOGS_NAMED: usize = 3;
/// Number of streams that the disk alarm names.
const STREAMS_NAMED: usize = 3;

/// The components of the open kernel that the monitor samples.
#[derive(Clone, Debug)]
pub struct KernelSources {
    /// The storage engine.
    pub engine: Arc<dyn Engine>,
    /// The brokers of all tenants.
    pub tenants: Arc<Tenants>,
}

/// The storage of this node.
#[derive(Clone, Debug)]
pub enum LocalStorage {
    /// The node stores nothing.
    None,
    /// The engine of a single node.
    Engine(Arc<dyn Engine>),
    /// The replica of shard 0, and the cluster node that has those of the data shards.
    #[cfg(feature = "standard")]
    Replicas(Arc<dyn storage::replica::Replica>, cluster::Node),
}

impl LocalStorage {
    /// Collects the statistics of the storage, which are zero if there is none.
    pub fn stats(&self) -> EngineStats {
        self.stats_by_shard().into_values().reduce(add_stats).unwrap_or_default()
    }

    /// Returns the space of each tenant's records on this node's disk, by tenant id. It can block.
    pub fn local_bytes(&self) -> BTreeMap<u32, u64> {
        let shards = match self {
            Self::None => Vec::new(),
            Self::Engine(engine) => vec![engine.stored_bytes()],
            #[cfg(feature = "standard")]
            Self::Replicas(meta, node) => {
                let replicas = node.data_replicas().into_iter().chain([(0, meta.clone())]);
                replicas.map(|(_, replica)| replica.stored_bytes()).collect()
            }
        };
        let mut sums = BTreeMap::new();
        for (tenant, stored) in shards.into_iter().flatten() {
            *sums.entry(tenant).or_default() += stored.local_compressed;
        }
        sums
    }

    fn stats_by_shard(&self) -> BTreeMap<u16, EngineStats> {
        match self {
            Self::None => BTreeMap::new(),
            Self::Engine(engine) => [(0, engine.stats())].into(),
            #[cfg(feature = "standard")]
            Self::Replicas(meta, node) => {
                let replicas = node.data_replicas().into_iter().chain([(0, meta.clone())]);
                replicas.map(|(shard, replica)| (shard, replica.stats())).collect()
            }
        }
    }
}

/// Returns the totals of two replicas, with the worse health.
fn add_stats(mut sum: EngineStats, other: EngineStats) -> EngineStats {
    sum.delays.extend_from_slice(&other.delays);
    sum.commits += other.commits;
    sum.removals = sum.removals.plus(other.removals);
    sum.syncs += other.syncs;
    sum.written_bytes += other.written_bytes;
    sum.padding_bytes += other.padding_bytes;
    for (cause, bytes) in &other.background_bytes {
        *sum.background_bytes.entry(cause).or_default() += bytes;
    }
    sum.disk_bytes += other.disk_bytes;
    sum.pending_bytes += other.pending_bytes;

    if sum.health == Health::Good || other.is_poisoned() {
        sum.health = other.health;
    }

    // Do not add up the clock skew, because the replicas have the same clock.
    for metric in other.metrics.iter().filter(|metric| metric.name != "clock_skew_seconds") {
        for total in sum.metrics.iter_mut().filter(|total| total.name == metric.name) {
            total.value += metric.value;
        }
    }
    for histogram in &other.histograms {
        for total in sum.histograms.iter_mut().filter(|total| total.name == histogram.name) {
            total.count += histogram.count;
            total.sum += histogram.sum;
            for ((_, total_count), (_, count)) in total.buckets.iter_mut().zip(&histogram.buckets) {
                *total_count += *count;
            }
        }
    }
    sum
}

/// The components of the node that the monitor samples.
#[derive(Debug)]
pub struct MonitorSources {
    /// The storage.
    pub storage: LocalStorage,
    /// The state of the server, which has the object tier.
    pub state: Arc<ServerState>,
    /// `true` if the last run has ended without a shutdown.
    pub has_crashed: bool,
    /// `true` if a power loss before this start can have lost records.
    pub has_lost_power: bool,
    /// The memory budget.
    pub budget: Arc<MemoryBudget>,
    /// The data directory, or `None` if nothing is stored on disk.
    pub data_dir: Option<PathBuf>,
    /// The TLS certificates, if any are configured.
    pub certificates: Option<Arc<CertificateStore>>,
    /// The initial alarm thresholds.
    pub thresholds: AlarmsConfig,
    /// The longest time for which the WAL writer deliberately collects writes.
    pub write_delay: Duration,
}

/// The latest samples and the alarms.
#[derive(Debug, smart_default::SmartDefault)]
pub struct HealthMonitor {
    #[default(Instant::now())]
    began: Instant,
    node_name: String,
    has_crashed: AtomicBool,
    /// The problems and the alarms.
    pub alarms: Alarms,
    thresholds: Mutex<AlarmsConfig>,
    kernel: Mutex<Option<KernelSources>>,
    /// The tenants and the services of the kernels of all shards.
    all_kernels: Mutex<Vec<(Weak<Tenants>, WatchedServices)>>,
    /// The longest delay of each background job.
    delays: Mutex<Vec<JobDelay>>,
    serial_work: Mutex<SerialWorkSampler>,
    disk_free: AtomicU64,
    disk_size: AtomicU64,
    disk_threshold: AtomicU64,
    open_files: AtomicU64,
    is_full_since_start: AtomicBool,
    is_stopped: AtomicBool,
    /// Milliseconds for which the WAL writer has had pending writes without committing one.
    stalled: AtomicU64,
}

impl HealthMonitor {
    /// Creates the monitor of a node. It takes no samples until [`start`].
    pub fn new(node_name: &str) -> Self {
        Self { node_name: node_name.to_owned(), ..Self::default() }
    }

    /// Refers to this node.
    pub fn node(&self) -> ObjectRef {
        ObjectRef::node(&self.node_name)
    }

    /// Returns the health of this node.
    pub fn health(&self) -> admin_api::Health {
        self.alarms.health_of_node(driver::read_clocks().unix_ms, &self.node())
    }

    /// Returns `true` if the last run of this node has ended without a shutdown.
    pub fn has_crashed(&self) -> bool {
        self.has_crashed.load(Ordering::Relaxed)
    }

    /// Replaces the alarm thresholds.
    pub(crate) fn set_thresholds(&self, thresholds: AlarmsConfig) {
        *self.thresholds.lock().expect("no panic under this lock") = thresholds;
    }

    /// Sets the kernel to sample, or `None` when it closes.
    ///
    /// # Panics
    ///
    /// Panics if the lock is poisoned.
    pub fn set_kernel(&self, kernel: Option<KernelSources>) {
        *self.kernel.lock().expect("no panic under this lock") = kernel;
    }

    /// Samples the tenants and the services of a kernel of any shard, until it closes.
    ///
    /// # Panics
    ///
    /// Panics if the lock is poisoned.
    pub fn watch_kernel(&self, tenants: &Arc<Tenants>, running: &RunningServices) {
        let mut all = self.all_kernels.lock().expect("no panic under this lock");
        all.retain(|(tenants, _)| tenants.strong_count() > 0);
        all.push((Arc::downgrade(tenants), WatchedServices::new(running)));
    }

    fn open_kernels(&self) -> Vec<Arc<Tenants>> {
        let all = self.all_kernels.lock().expect("no panic under this lock");
        all.iter().filter_map(|(tenants, _)| tenants.upgrade()).collect()
    }

    fn watched_services(&self) -> Vec<WatchedServices> {
        let all = self.all_kernels.lock().expect("no panic under this lock");
        all.iter().map(|(_, services)| services.clone()).collect()
    }

    /// Ends the thread of the monitor before its next sample.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    /// Returns the longest delay of each background job.
    ///
    /// # Panics
    ///
    /// Panics if the lock is poisoned.
    pub fn job_delays(&self) -> Vec<JobDelay> {
        self.delays.lock().expect("no panic under this lock").clone()
    }

    /// Finds the late background jobs of all kernels and of the storage, whose
    /// delays the caller passes. Also stores the delays for the metrics.
    fn sample_delays(&self, mut delays: Vec<JobDelay>, threshold: Duration) -> Option<Cause> {
        delays.extend(self.open_kernels().iter().flat_map(|tenants| tenants.job_delays()));
        // Only the longest delay of each job stays.
        delays.sort_unstable_by_key(|delay| (delay.job, std::cmp::Reverse(delay.delay_ms)));
        delays.dedup_by_key(|delay| delay.job);

        // An active alarm stays until the jobs are clearly below the threshold.
        let is_raised = self.alarms.is_raised(AlarmKind::BackgroundDelay);
        let threshold = if is_raised { threshold / 2 } else { threshold };
        let late = delays.iter().filter(|delay| Duration::from_millis(delay.delay_ms) > threshold);
        let describe = |JobDelay { job, delay_ms, object }: &JobDelay| {
            let object = object.as_ref().map(|name| format!(" of {name}")).unwrap_or_default();
            Figure { name: format!("{job}{object}"), value: *delay_ms }
        };
        let jobs: Vec<_> = late.map(describe).collect();

        *self.delays.lock().expect("no panic under this lock") = delays;
        (!jobs.is_empty()).then_some(Cause::JobsLate { jobs })
    }

    /// Returns the serial work up to the last sample.
    ///
    /// # Panics
    ///
    /// Panics if the lock is poisoned.
    pub fn serial_work(&self) -> SerialTotals {
        self.serial_work.lock().expect("no panic under this lock").totals().clone()
    }

    fn sample_serial_work(&self, shards: &BTreeMap<u16, EngineStats>) -> Measurement {
        let kernels = self.open_kernels();
        let tenants = kernels.iter().flat_map(|tenants| tenants.take_serial_work()).collect();
        let mut sampler = self.serial_work.lock().expect("no panic under this lock");
        sampler.sample(Instant::now(), tenants, shards)
    }

    /// Returns the time since the monitor started.
    pub fn uptime(&self) -> Duration {
        self.began.elapsed()
    }

    /// Returns the free and total bytes of the data directory's disk, or zeros without a disk.
    pub fn disk(&self) -> (u64, u64) {
        (self.disk_free.load(Ordering::Relaxed), self.disk_size.load(Ordering::Relaxed))
    }

    /// Returns the free bytes below which the disk alarm is raised.
    pub fn disk_threshold(&self) -> u64 {
        self.disk_threshold.load(Ordering::Relaxed)
    }

    /// Returns the number of open files at the last check.
    pub fn open_files(&self) -> u64 {
        self.open_files.load(Ordering::Relaxed)
    }

    /// Returns `true` if the disk has been full since the server started. The storage engine notices
    /// that only when a write fails.
    pub fn is_full_since_start(&self) -> bool {
        self.is_full_since_start.load(Ordering::Relaxed)
    }

    /// Returns the time for which the WAL writer has had pending writes without committing one.
    pub fn stalled(&self) -> Duration {
        Duration::from_millis(self.stalled.load(Ordering::Relaxed))
    }
}

/// Starts the monitor on a thread that runs until [`HealthMonitor::stop`].
///
/// # Errors
///
/// Returns the I/O error if the thread cannot be started.
pub fn start(monitor: &Arc<HealthMonitor>, sources: MonitorSources) -> io::Result<()> {
    monitor.set_thresholds(sources.thresholds.clone());
    let is_full = sources.data_dir.as_deref().and_then(process::disk).is_some_and(is_disk_full);
    monitor.is_full_since_start.store(is_full, Ordering::Relaxed);
    monitor.has_crashed.store(sources.has_crashed, Ordering::Relaxed);

    readers::start(monitor)?;
    let monitor = monitor.clone();
    std::thread::Builder::new().name("watch".to_owned()).spawn(move || {
        let mut samplers = Samplers::default();
        let mut limits = limit_log::LimitLog::default();
        let mut backlogs = offline_backlogs::OfflineBacklogs::default();
        while !monitor.is_stopped.load(Ordering::Relaxed) {
            limits.write(Instant::now());
            poll(&sources, &mut samplers, &monitor);
            services::poll(&monitor.watched_services(), &sources.state.leaf_links, &monitor.alarms);
            backlogs.poll(monitor.disk(), &monitor.open_kernels());
            allocator::purge_freed_memory();
            std::thread::sleep(POLL_INTERVAL);
        }
    })?;
    Ok(())
}

/// Some file systems report no size, and then no free space either.
fn is_disk_full((free, size): (u64, u64)) -> bool {
    free < FULL_DISK_BYTES && size > 0
}

/// The state that the samples of this node keep between two polls.
#[derive(Debug, Default)]
struct Samplers {
    writers: BTreeMap<u16, WriterProgress>,
    damage: DamageSampler,
    hysteresis: Hysteresis,
}

/// Takes one round of samples of this node, and updates the monitor's values and alarms.
fn poll(sources: &MonitorSources, samplers: &mut Samplers, monitor: &HealthMonitor) {
    let thresholds = monitor.thresholds.lock().expect("no panic under this lock").clone();
    let shards = sources.storage.stats_by_shard();
    let (sync_latency, stalled) =
        slowest_writer(&mut samplers.writers, &shards, sources.write_delay, Instant::now());
    let stalled_ms = u64::try_from(stalled.as_millis()).unwrap_or(u64::MAX);
    monitor.stalled.store(stalled_ms, Ordering::Relaxed);
    monitor.open_files.store(process::open_files(), Ordering::Relaxed);

    let mut measurements = vec![
        monitor.sample_serial_work(&shards),
        memory_sample(&sources.budget),
        fsync_sample(sync_latency, Duration::from_millis(thresholds.max_fsync_latency.0)),
        open_files_sample(monitor.open_files(), process::open_files_max()),
    ];
    let stats = shards.into_values().reduce(add_stats).unwrap_or_default();
    measurements.extend(sample_disk(sources, &thresholds, &stats, &samplers.hysteresis, monitor));
    let expiry_threshold = Duration::from_millis(thresholds.certificate_expiry.0);
    measurements.extend(sample_first_expiry(sources, expiry_threshold));

    let now_ms = driver::read_clocks().unix_ms;
    let mut causes = samplers.hysteresis.update(now_ms, measurements);
    causes.extend(find_faults(sources, &stats, &mut samplers.damage, monitor));
    let found = causes.into_iter().map(|cause| (monitor.node(), cause));
    monitor.alarms.observe(now_ms, Source::Node, found.collect());
}

/// Returns the causes of this node that are not measurements.
fn find_faults(
    sources: &MonitorSources,
    stats: &EngineStats,
    damage: &mut DamageSampler,
    monitor: &HealthMonitor,
) -> Vec<Cause> {
    let kernel = monitor.kernel.lock().expect("no panic under this lock").clone();
    let clock_fault = kernel.as_ref().and_then(|kernel| kernel.engine.clock_fault());
    let mut causes = Vec::from_iter(stats.is_poisoned().then_some(Cause::DiskFailed));
    causes.extend(damage.sample(&monitor.open_kernels()));
    causes.extend(
        clock_fault.map(|ClockFault { skew_ms, remaining_ms }| Cause::ClockJumped {
            skew_ms,
            remaining_ms,
        }),
    );

    #[cfg(feature = "standard")]
    if let Some(tier) = sources.state.object_storage.tier() {
        let tenants: Option<&Tenants> = kernel.as_ref().map(|kernel| &*kernel.tenants);
        let fault =
            sources.state.object_storage.with_shard_faults(damage.tier_fault(tier, tenants));
        causes.extend(fault.map(|error| Cause::ObjectTierFailed { error }));
    }

    causes.extend(monitor.sample_delays(stats.delays.clone(), BACKGROUND_DELAY_MAX));
    causes.extend(sources.has_crashed.then_some(Cause::UncleanStop));
    causes.extend(sources.has_lost_power.then_some(Cause::PowerLoss));
    causes
}

/// Measures the free space of the disk and the backlog on it, if the server has a disk.
fn sample_disk(
    sources: &MonitorSources,
    thresholds: &AlarmsConfig,
    stats: &EngineStats,
    hysteresis: &Hysteresis,
    monitor: &HealthMonitor,
) -> Vec<Measurement> {
    let Some((free, size)) = sources.data_dir.as_deref().and_then(process::disk) else {
        return Vec::new();
    };
    // The cache of objects gives up its space to any write.
    let free = free + sources.state.disk_cache().map_or(0, |cache| cache.reclaimable_bytes());
    let min_free = thresholds.min_disk_free.0;
    store_disk_figures(monitor, (free, size), min_free);

    let kernels = monitor.open_kernels();
    let mut disk = disk_sample(free, size, min_free, stats.health);
    // With an object tier, the disk has only a part of each stream, and a limit is no remedy.
    if hysteresis.needs_details(&disk)
        && sources.state.tier().is_none()
        && let Cause::DiskNearlyFull { unlimited, .. } = &mut disk.cause
    {
        *unlimited = largest_unlimited_streams(&kernels);
    }
    vec![disk, sample_pinned(&kernels, hysteresis, free, thresholds.max_backlog.0)]
}

/// Samples the size of the records that are kept (pinned) because a queue or a session needs them.
fn sample_pinned(
    kernels: &[Arc<Tenants>],
    hysteresis: &Hysteresis,
    disk_free: u64,
    max_backlog: u64,
) -> Measurement {
    let pinned = kernels.iter().map(|tenants| tenants.pinned_bytes()).sum();
    let mut sample = backlog_sample(pinned, disk_free, max_backlog);
    if hysteresis.needs_details(&sample)
        && let Cause::BacklogOnDisk { largest, .. } = &mut sample.cause
    {
        *largest = largest_backlogs(kernels);
    }
    sample
}

/// Samples the certificate that expires first, if there are any.
fn sample_first_expiry(sources: &MonitorSources, threshold: Duration) -> Option<Measurement> {
    let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let expiries = sources.certificates.iter().flat_map(|store| store.expiries());
    let first = expiries.min_by_key(|expiry| expiry.expires_at)?;
    Some(certificate_sample(unix, &first, threshold))
}

/// Stores the free and the total bytes of the disk, and the values derived from them.
fn store_disk_figures(monitor: &HealthMonitor, (free, size): (u64, u64), min_free: u64) {
    monitor.disk_free.store(free, Ordering::Relaxed);
    monitor.disk_size.store(size, Ordering::Relaxed);
    monitor.disk_threshold.store(min_free.min(size / DISK_PARTS), Ordering::Relaxed);
    monitor.is_full_since_start.fetch_and(is_disk_full((free, size)), Ordering::Relaxed);
}

fn fsync_sample(latency: Duration, threshold: Duration) -> Measurement {
    Measurement {
        load: latency.as_secs_f64() / threshold.as_secs_f64().max(1e-9),
        cause: Cause::SlowDisk { latency_ms: latency.as_millis() as u64 },
    }
}

/// Returns the largest streams without a limit, with their sizes in bytes.
fn largest_unlimited_streams(kernels: &[Arc<Tenants>]) -> Vec<Figure> {
    let mut streams: Vec<_> = kernels
        .iter()
        .flat_map(|tenants| tenants.largest_unlimited_streams(STREAMS_NAMED))
        .collect();
    streams.sort_by_key(|(_, (_, bytes))| std::cmp::Reverse(*bytes));

    let named = streams.into_iter().take(STREAMS_NAMED).map(|(tenant, (name, value))| Figure {
        name: format!("stream {name}{}", tenant.mention()),
        value,
    });
    named.collect()
}

#[expect(clippy::cast_precision_loss, reason = "a load ratio does not need full precision")]
fn disk_sample(free_bytes: u64, size_bytes: u64, threshold: u64, health: Health) -> Measurement {
    let threshold = threshold.min(size_bytes / DISK_PARTS) as f64;
    let load = if health == Health::Full { 1.0 } else { threshold / (free_bytes as f64).max(1.0) };
    Measurement {
        load,
        cause: Cause::DiskNearlyFull { free_bytes, size_bytes, unlimited: Vec::new() },
    }
}

#[expect(clippy::cast_precision_loss, reason = "a load ratio does not need full precision")]
fn backlog_sample(pinned: u64, free: u64, threshold: u64) -> Measurement {
    let threshold = (threshold as f64).min((pinned as f64 + free as f64) * BACKLOG);
    let cause = Cause::BacklogOnDisk { bytes: pinned, largest: Vec::new() };
    Measurement { load: pinned as f64 / threshold.max(1.0), cause }
}

/// Returns the sessions and queues with the largest backlogs, with their numbers of messages.
fn largest_backlogs(kernels: &[Arc<Tenants>]) -> Vec<Figure> {
    let mut backlogs: Vec<_> =
        kernels.iter().flat_map(|tenants| tenants.largest_backlogs(BACKLOGS_NAMED)).collect();
    backlogs.sort_by_key(|(_, backlog)| std::cmp::Reverse(backlog.bytes));

    let named = backlogs.into_iter().take(BACKLOGS_NAMED).map(|(tenant, backlog)| Figure {
        name: format!("{:.300}{}", backlog.consumer, tenant.mention()),
        value: backlog.messages,
    });
    named.collect()
}

#[expect(clippy::cast_precision_loss, reason = "a load ratio does not need full precision")]
fn memory_sample(budget: &MemoryBudget) -> Measurement {
    let used_bytes = budget.used();
    let budget_bytes = budget.limit();
    let load = used_bytes as f64 / (budget_bytes as f64 * MEMORY);
    Measurement { load, cause: Cause::MemoryNearlyFull { used_bytes, budget_bytes } }
}

fn certificate_sample(now: Duration, first: &Expiry, threshold: Duration) -> Measurement {
    let end = Duration::from_secs(u64::try_from(first.expires_at).unwrap_or(0));
    let left = end.saturating_sub(now);
    let load = threshold.as_secs_f64() / left.as_secs_f64().max(1.0);
    // An expired certificate raises the alarm with any threshold.
    let load = if left.is_zero() { load.max(1.0) } else { load };

    let remaining_ms = left.as_millis() as u64;
    Measurement {
        load,
        cause: Cause::CertificateExpiring { name: first.name.clone(), remaining_ms },
    }
}

#[expect(clippy::cast_precision_loss, reason = "a load ratio does not need full precision")]
fn open_files_sample(open: u64, limit: u64) -> Measurement {
    let load = open as f64 / (limit as f64 * FILES).max(1.0);
    Measurement { load, cause: Cause::TooManyFiles { open, limit } }
}

/// Returns the worst results of [`WriterProgress::update`], so that a busy shard hides no stalled one.
fn slowest_writer(
    progress: &mut BTreeMap<u16, WriterProgress>,
    shards: &BTreeMap<u16, EngineStats>,
    write_delay: Duration,
    now: Instant,
) -> (Duration, Duration) {
    progress.retain(|shard, _| shards.contains_key(shard));

    let mut worst_latency = Duration::ZERO;
    let mut longest_stall = Duration::ZERO;
    for (shard, stats) in shards {
        let writer =
            progress.entry(*shard).or_insert_with(|| WriterProgress::new(write_delay, stats));
        let (latency, stalled) = writer.update(now, stats);
        worst_latency = worst_latency.max(latency);
        longest_stall = longest_stall.max(stalled);
    }
    (worst_latency, longest_stall)
}

/// Tracks the progress of a WAL writer between samples.
#[derive(Debug)]
struct WriterProgress {
    commits: u64,
    /// The number of fsyncs and their total duration in seconds.
    syncs: (u64, f64),
    write_delay: Duration,
    /// The first sample since the last commit that had pending writes. They can have arrived just
    /// before it.
    pending_since: Option<Instant>,
}

impl WriterProgress {
    fn new(write_delay: Duration, stats: &EngineStats) -> Self {
        Self { commits: stats.commits, syncs: syncs(stats), write_delay, pending_since: None }
    }

    /// Returns the average fsync latency since the last sample, and the duration of the current
    /// stall.
    fn update(&mut self, now: Instant, stats: &EngineStats) -> (Duration, Duration) {
        let has_committed = stats.commits != self.commits;
        let since = if has_committed { now } else { self.pending_since.unwrap_or(now) };
        self.commits = stats.commits;
        self.pending_since = (stats.pending_bytes > 0).then_some(since);
        let due = self.pending_since.map_or(now, |since| since + self.write_delay);
        let stalled = now.saturating_duration_since(due);

        let (old_count, old_seconds) = self.syncs;
        self.syncs = syncs(stats);
        let (new_count, new_seconds) = self.syncs;
        let count = u32::try_from(new_count.saturating_sub(old_count)).unwrap_or(u32::MAX);
        let took = Duration::try_from_secs_f64(new_seconds - old_seconds).unwrap_or_default();
        // An fsync that has not returned is not in the histogram, so a stall counts as latency.
        ((took / count.max(1)).max(stalled), stalled)
    }
}

fn syncs(stats: &EngineStats) -> (u64, f64) {
    let measured = stats.histograms.iter().find(|one| one.name == "sync_seconds");
    measured.map_or((0, 0.0), |one| (one.count, one.sum))
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use broker_api::{AckLevel, Declare, Publish, QueueDeclaration, QueueRequest, Request};
    use model::record::{Address, DeliveryGuarantee, Record};
    use storage::{Damage, HistogramSnapshot};
    use testkit::{TestServer, block_on};

    use super::*;

    fn message_of(cause: Cause) -> String {
        admin_api::Problem { object: ObjectRef::node("a"), cause, since_ms: 0 }.message()
    }

    fn stats(commits: u64, pending_bytes: u64, syncs: (u64, f64)) -> EngineStats {
        let (count, sum) = syncs;
        let measured =
            HistogramSnapshot { name: "sync_seconds", help: "", buckets: Vec::new(), count, sum };
        EngineStats { commits, pending_bytes, histograms: vec![measured], ..EngineStats::default() }
    }

    #[test]
    fn writer_with_pending_writes_and_no_commit_is_stalled() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let seconds = Duration::from_secs;
        let mut progress = WriterProgress::new(Duration::ZERO, &stats(1, 0, (0, 0.0)));
        assert_eq!(
            progress.update(at(9), &stats(1, 0, (0, 0.0))),
            (seconds(0), seconds(0)),
            "idle"
        );
        assert_eq!(
            progress.update(at(10), &stats(5, 9, (4, 8.0))),
            (seconds(2), seconds(0)),
            "slow"
        );
        assert_eq!(
            progress.update(at(14), &stats(5, 9, (4, 8.0))),
            (seconds(4), seconds(4)),
            "stuck"
        );
        assert_eq!(
            progress.update(at(15), &stats(6, 9, (5, 13.0))).1,
            seconds(0),
            "a commit ends the stall"
        );
    }

    #[test]
    fn stall_excludes_the_idle_time_and_the_write_delay() {
        let begin = Instant::now();
        let mut progress = WriterProgress::new(Duration::from_secs(3), &stats(1, 0, (0, 0.0)));
        let stalls = [(0, 0), (60, 9), (62, 9), (64, 9)].map(|(seconds, pending_bytes)| {
            let now = begin + Duration::from_secs(seconds);
            progress.update(now, &stats(1, pending_bytes, (0, 0.0))).1.as_secs()
        });
        assert_eq!(stalls, [0, 0, 0, 1]);
    }

    #[test]
    fn backlog_alarm_is_raised_at_threshold_or_quarter_of_available_space() {
        let load = |pinned, free| backlog_sample(pinned, free, 100).load;
        assert!(load(99, 10_000) < 1.0 && load(100, 10_000) >= 1.0);
        assert!(load(9, 31) < 1.0 && load(10, 30) >= 1.0);
        assert!(load(0, 0) < 0.9, "a full disk is not a backlog");
    }

    #[test]
    fn backlog_alarm_adds_up_the_kernels_of_all_shards() {
        let servers = [("small", 4_000), ("large", 8_000)].map(|(name, bytes)| {
            let server = TestServer::new(Vec::new());
            let queue = QueueDeclaration { name: name.into(), durable: true, ..Default::default() };
            let record = Record {
                value: Some(vec![0; bytes].into()),
                guarantee: DeliveryGuarantee::AtLeastOnce,
                ..Record::default()
            };
            let publish = Publish::new(Address::Queue(name.into()), record);
            for request in [
                Request::Queue(QueueRequest::Declare(Declare::Queue(queue))),
                Request::Publish(Publish { ack_level: AckLevel::Stored, ..publish }),
            ] {
                block_on(server.client("").request(request)).unwrap();
            }
            server
        });
        testkit::advance(Duration::from_secs(30));

        let kernels = servers.each_ref().map(|server| server.tenants().clone());
        let cause = sample_pinned(&kernels, &Hysteresis::default(), 1 << 30, 10_000).cause;
        let message = message_of(cause);
        assert!(
            message.ends_with("queue large has 1 message, queue small has 1 message."),
            "{message}"
        );
    }

    #[test]
    fn damage_alarm_covers_each_kernel_while_it_is_open() {
        let servers = [(); 2].map(|()| TestServer::new(Vec::new()));
        let kernels = servers.each_ref().map(|server| server.tenants().clone());
        let mut sampler = DamageSampler::default();
        assert_eq!(sampler.sample(&kernels), None);

        let damage =
            Damage { file: "7.data".into(), reason: "missing".into(), lost: None, detected_ms: 0 };
        servers[1].engine().report_damage(damage);

        let damage = "7.data: missing".to_owned();
        assert_eq!(sampler.sample(&kernels), Some(Cause::StorageDamaged { damage }));
        assert_eq!(sampler.sample(&kernels[..1]), None);
    }

    #[test]
    fn delay_alarm_names_the_slowest_object_of_each_late_job() {
        let delay =
            |job, delay_ms, name: &str| JobDelay { job, delay_ms, object: Some(name.into()) };
        let delays = vec![
            delay("compaction", 7_000, "a"),
            delay("expiry", 5_000, "b"),
            delay("compaction", 9_000, "c"),
        ];
        let cause = HealthMonitor::default().sample_delays(delays, Duration::from_secs(5));
        assert!(message_of(cause.unwrap()).ends_with(": the compaction of c is 9 seconds behind."));
    }

    #[test]
    fn certificate_alarm_is_raised_before_and_after_expiry() {
        let day = Duration::from_secs(86_400);
        let first = Expiry { name: "a.pem".to_owned(), expires_at: 100 * 86_400 };
        let load = |days: u32, threshold| certificate_sample(day * days, &first, threshold).load;
        assert!(load(50, day * 21) < 0.9 && load(79, day * 21) >= 1.0);
        assert!(load(99, Duration::ZERO) < 0.9 && load(100, Duration::ZERO) >= 1.0);
    }

    #[test]
    fn disk_alarm_threshold_is_a_tenth_of_a_small_disk() {
        let load =
            |free: u64, size: u64| disk_sample(free << 20, size << 20, 1 << 30, Health::Good).load;
        assert!(load(200, 1_000) < 0.9 && load(100, 1_000) >= 1.0);
        assert!(load(1_200, 100_000) < 0.9 && load(1_024, 100_000) >= 1.0);
        assert!(disk_sample(1 << 40, 1 << 41, 1 << 30, Health::Full).load >= 1.0);
    }
}
