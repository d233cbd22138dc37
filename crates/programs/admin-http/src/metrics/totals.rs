//! The statistics of all shards and all nodes together (ADR 89, 121). On a single node, they are those
//! of its kernel and its process.
//!
//! A kernel asks the leaders of the other shards. One that does not answer keeps its last figures.
//!
//! A kernel is the set of brokers and services of one shard, and runs on that shard's leader.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use broker::{BrokerStats, Lag, TenantStats};
use serde::{Deserialize, Serialize};

use super::encoder::MetricsEncoder;
use super::nodes::{LOCAL_PROTOCOL, NodeAnswers, measure_load};
use super::recording::Recording;
use super::{broker_metric_name, summed};
use crate::{ServerStatus, Services};

/// What one kernel adds to the totals.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KernelTotals {
    /// The time at which the kernel was opened, which tells it from other kernels of its shard.
    opened_ms: i64,
    metrics: Recording,
    // These fields are those of `TenantStats`.
    ready: u64,
    pending: u64,
    consumers: u64,
    lag_records: u64,
    lag_is_upper_bound: bool,
}

/// What a kernel knows about the other shards.
#[derive(Debug)]
pub(crate) struct OtherShards {
    /// See [`KernelTotals::opened_ms`].
    pub(crate) opened_ms: i64,
    answers: Mutex<Answers>,
}

#[derive(Debug, Default)]
struct Answers {
    /// The last answer of each shard, with the time of its question.
    last: BTreeMap<u16, (Instant, KernelTotals)>,
    /// The counters of kernels that have closed, so that a failover does not lower the sums.
    closed: Recording,
}

impl OtherShards {
    pub(crate) fn new(opened_ms: i64) -> Self {
        Self { opened_ms, answers: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Answers> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Answers {
    /// Keeps the answer of a shard, unless a later question has already been answered.
    #[cfg(feature = "standard")]
    fn store(&mut self, shard: u16, asked: Instant, totals: KernelTotals) {
        if let Some((last_asked, last)) = self.last.get(&shard) {
            if *last_asked > asked {
                return;
            }
            if last.opened_ms != totals.opened_ms {
                self.closed.add(last.metrics.families().iter().filter(|family| family.is_counter));
            }
        }
        self.last.insert(shard, (asked, totals));
    }

    fn recordings(&self) -> impl Iterator<Item = &Recording> {
        self.last.values().map(|(_, totals)| &totals.metrics).chain([&self.closed])
    }
}

/// Returns the statistics of one kernel, with a lag that includes the queues and the sessions.
fn with_total_lag(services: &Services) -> TenantStats {
    let mut stats = services.tenants.overview(0);
    let sessions: Lag = services.tenants.homes().iter().map(|home| home.session_lag()).sum();
    stats.lag_records += stats.ready + stats.pending + sessions.records;
    stats.lag_is_upper_bound |= sessions.is_upper_bound;
    stats
}

/// Measures one kernel.
pub(crate) fn of_kernel(status: &ServerStatus, services: &Services) -> KernelTotals {
    let TenantStats {
        exclusive, ready, pending, consumers, lag_records, lag_is_upper_bound, ..
    } = with_total_lag(services);
    let opened_ms = status.other_shards.opened_ms;
    let mut metrics = Recording::default();
    let result = summed(&mut MetricsEncoder::Recording(&mut metrics), status, services, &exclusive);
    debug_assert!(result.is_ok(), "a recording accepts all metrics");
    KernelTotals { opened_ms, metrics, ready, pending, consumers, lag_records, lag_is_upper_bound }
}

/// Asks the other shards for their current figures, and stores them for `last`. Waits at most a
/// second, and returns the shards that have not answered.
#[cfg(feature = "standard")]
pub(crate) async fn refresh(status: &ServerStatus) -> Vec<u16> {
    const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

    let Some(front) = status.cluster.get() else { return Vec::new() };
    let Some(services) = status.services() else { return Vec::new() };

    let view = front.node.view().borrow().clone();
    // The view lists only the data shards, so shard 0 is added.
    let shards =
        view.shards.iter().filter(|shard| shard.is_active).map(|shard| shard.id).chain([0]);
    let local_shard = services.tenants.shard().0;

    let asked = Instant::now();
    let mut questions = Vec::new();
    for shard in shards.filter(|shard| *shard != local_shard) {
        // Each question yields its shard if that does not answer.
        questions.push(async move {
            let answer = front.ask(shard, &node::cluster::messages::AdminRequest::Totals);
            let outcome = tokio::time::timeout(TIMEOUT, answer).await;
            let Ok(Ok(totals)) = outcome else {
                tracing::debug!(shard, ?outcome, "failed to read the totals of a shard");
                return Some(shard);
            };
            status.other_shards.lock().store(shard, asked, totals);
            None
        });
    }
    futures_util::future::join_all(questions).await.into_iter().flatten().collect()
}

#[cfg(not(feature = "standard"))]
pub(crate) fn refresh(_: &ServerStatus) -> std::future::Ready<Vec<u16>> {
    std::future::ready(Vec::new())
}

/// The figures of the whole cluster, or of a single node.
#[derive(Debug)]
pub(crate) struct Totals {
    /// The statistics of all tenants on all shards, without the ranked lists.
    pub(crate) tenants: TenantStats,
    /// The shards that count with their last figures, because they have not answered.
    pub(crate) missing_shards: Vec<u16>,
    /// The sums of the traffic and the resources of all nodes.
    pub(crate) load: Recording,
    /// The parts of these sums.
    pub(crate) nodes: NodeAnswers,
}

impl Totals {
    /// Returns the names of the nodes that have not answered.
    pub(crate) fn missing_nodes(&self) -> Vec<String> {
        self.nodes
            .iter()
            .filter(|(_, answer)| answer.is_err())
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Returns the sum of a metric for one protocol.
    pub(crate) fn of_protocol(&self, name: &str, protocol: &str) -> u64 {
        self.load.count(name, &[("protocol", protocol)])
    }

    /// Returns the sum of a metric for all protocols whose clients are outside the process.
    pub(crate) fn of_clients(&self, name: &str) -> u64 {
        self.load.value(name).saturating_sub(self.of_protocol(name, LOCAL_PROTOCOL))
    }
}

/// Asks all shards and all nodes for their current figures, and waits at most a second.
pub(crate) async fn current(status: &ServerStatus, services: &Services) -> Totals {
    let asked = Instant::now();
    let other_nodes = async {
        #[cfg(feature = "standard")]
        if let Some(front) = status.cluster.get() {
            return super::collection::ask_others(front, super::collection::Detail::Load).await;
        }
        NodeAnswers::new()
    };
    let (missing_shards, mut nodes) = tokio::join!(refresh(status), other_nodes);
    nodes.insert(services.config.node().name.clone(), Ok(measure_load(status, services)));
    let load = status.nodes.sum(asked, &nodes);

    // Each broker counter is known twice, and both sums can be too low. That of the shards lacks
    // what their earlier leaders have counted, and that of the nodes lacks the nodes that have not
    // reported. Take the larger one. Gauges come only from the shards.
    let mut tenants = last(status, services);
    let shard_sums = tenants.stats.entries();
    tenants.stats = BrokerStats::from_fn(|entry| {
        let shard_sum = shard_sums.iter().find(|sum| sum.name == entry.name);
        let of_shards = shard_sum.map_or(0, |sum| sum.value);
        let of_nodes = if entry.is_gauge { 0 } else { load.value(&broker_metric_name(entry)) };
        of_shards.max(of_nodes)
    });
    Totals { tenants, missing_shards, load, nodes }
}

/// Returns the statistics of all tenants on all shards, with the figures of the last [`refresh`].
pub(super) fn last(status: &ServerStatus, services: &Services) -> TenantStats {
    let mut sum = with_total_lag(services);
    let answers = status.other_shards.lock();
    sum.stats = sum.exclusive.plus(BrokerStats::from_fn(|entry| {
        let name = broker_metric_name(entry);
        answers.recordings().map(|metrics| metrics.value(&name)).sum()
    }));

    for (_, other) in answers.last.values() {
        sum.ready += other.ready;
        sum.pending += other.pending;
        sum.consumers += other.consumers;
        sum.lag_records += other.lag_records;
        sum.lag_is_upper_bound |= other.lag_is_upper_bound;
    }
    sum
}

/// Emits the sums of this kernel and of the last [`refresh`].
pub(super) fn encode(
    out: &mut MetricsEncoder<'_>,
    status: &ServerStatus,
    services: &Services,
) -> fmt::Result {
    let mut sum = of_kernel(status, services).metrics;
    sum.add(status.other_shards.lock().recordings().flat_map(Recording::families));
    out.replay(&sum)
}
