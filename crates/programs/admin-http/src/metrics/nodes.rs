//! The traffic and the resources of all nodes together (ADR 121). A single node is a cluster of one.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::encoder::MetricsEncoder;
use super::recording::{RecordedFamily, Recording};
use super::{memory, monitor, process_load, protocol_totals, protocols, storage, workers};
use crate::{NodeServices, ServerStatus};

/// The value of the label `protocol` for the clients inside the process.
pub(crate) const LOCAL_PROTOCOL: &str = "http";

/// The metrics of one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeMetrics {
    /// The start of the process, at which its counters were 0.
    pub(crate) started_ms: i64,
    pub(crate) health: admin_api::Health,
    pub(crate) metrics: Recording,
}

/// The metrics of each node by its name, or the reason why it has not answered.
pub(crate) type NodeAnswers = BTreeMap<String, Result<NodeMetrics, String>>;

/// Measures the traffic and the resources of this node. It is cheap enough for every second.
pub(super) fn measure_load(status: &ServerStatus, node: &NodeServices) -> NodeMetrics {
    let mut metrics = Recording::default();
    let result = emit_load(&mut MetricsEncoder::Recording(&mut metrics), status, node);
    debug_assert!(result.is_ok(), "a recording accepts all metrics");
    NodeMetrics { started_ms: status.started_ms, health: node.monitor.health(), metrics }
}

/// Emits the load of this node: the metrics of its traffic, process, memory and storage.
fn emit_load(
    out: &mut MetricsEncoder<'_>,
    status: &ServerStatus,
    node: &NodeServices,
) -> fmt::Result {
    let local_clients = status.data_shard_clients();
    let mut traffic = protocol_totals(node);
    traffic.push((LOCAL_PROTOCOL, node.local_clients.totals()));
    traffic.extend(local_clients.iter().map(|clients| (LOCAL_PROTOCOL, clients.totals())));
    protocols(out, &traffic)?;

    #[cfg(feature = "standard")]
    if let Some(front) = status.cluster.get() {
        out.gauge("draining", "1 while the node is drained.", *front.node.draining().borrow())?;
        for entry in front.kernel_counters().entries().iter().filter(|entry| !entry.is_gauge) {
            out.counter(&super::broker_metric_name(entry), &entry.help, entry.value)?;
        }
    }

    let channels = node.config.node().channel_totals.clone();
    out.counter("channels_opened_total", "Channels opened.", channels.channels_opened.get())?;
    out.counter("channels_closed_total", "Channels closed.", channels.channels_closed.get())?;
    out.counter("queues_declared_total", "Queues declared.", channels.queues_declared.get())?;

    process_load(out)?;
    #[cfg(feature = "standard")]
    super::object_storage::encode_disk_cache(out, &status.state.object_storage)?;
    #[cfg(feature = "standard")]
    super::object_storage::encode_routes(out, &status.state.object_storage)?;
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    out.gauge("process_cores", "Cores that the process can use.", cores as u64)?;
    out.gauge("process_id", "The id of the process.", u64::from(std::process::id()))?;
    out.gauge("process_open_fds", "Open files.", node.monitor.open_files())?;
    out.gauge("process_max_fds", "Limit of open files.", node::os::process::open_files_max())?;
    out.gauge("disk_alarm_bytes", "Threshold of the disk alarm.", node.monitor.disk_threshold())?;

    workers(out, node)?;
    memory(out, node)?;
    storage(out, node)?;
    monitor(out, node)
}

/// The counters of earlier answers, so that a node that is silent or restarts does not lower the sums.
#[derive(Debug, Default)]
pub(crate) struct NodeHistory(Mutex<BTreeMap<String, Counters>>);

#[derive(Debug, Default)]
struct Counters {
    /// The time of the question that `last` answers.
    asked: Option<Instant>,
    last: NodeMetrics,
    /// The sums of the node's earlier processes.
    before_restarts: Recording,
}

fn counters_of(metrics: &Recording) -> impl Iterator<Item = &RecordedFamily> {
    metrics.families().iter().filter(|family| family.is_counter)
}

impl NodeHistory {
    /// Adds up the metrics that the nodes have sent for a request at the time `asked`. A counter
    /// must not decrease, so it includes a node's counts from before its restarts, and the last
    /// counts of a node that has not answered. The gauges of such a node are left out.
    pub(super) fn sum(&self, asked: Instant, answers: &NodeAnswers) -> Recording {
        let mut nodes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        nodes.retain(|name, _| answers.contains_key(name));

        let mut sum = Recording::default();
        for (name, answer) in answers {
            let known = nodes.entry(name.clone()).or_default();
            // Questions can overlap, and the answer to an older one must not replace a newer one.
            if let Ok(answer) = answer
                && known.asked <= Some(asked)
            {
                let has_restarted = known.last.started_ms != answer.started_ms;
                if has_restarted {
                    known.before_restarts.add(counters_of(&known.last.metrics));
                }
                known.asked = Some(asked);
                known.last = answer.clone();
            }

            sum.add(known.before_restarts.families());
            match answer {
                Ok(_) => sum.add(known.last.metrics.families()),
                Err(_) => sum.add(counters_of(&known.last.metrics)),
            }
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_survive_the_silence_and_the_restart_of_a_node() {
        let history = NodeHistory::default();
        let sum = |answer: Option<(i64, f64)>| {
            let answer = answer.map(|(started_ms, value)| {
                let mut metrics = Recording::default();
                metrics.family("counter", "", true).add(Vec::new(), value);
                metrics.family("gauge", "", false).add(Vec::new(), value);
                NodeMetrics { started_ms, metrics, ..NodeMetrics::default() }
            });
            let answers = [("n".to_owned(), answer.ok_or_else(String::new))].into();
            let sum = history.sum(Instant::now(), &answers);
            (sum.value("counter"), sum.value("gauge"))
        };
        let answers = [Some((1, 5.0)), None, Some((1, 7.0)), Some((2, 1.0))];
        assert_eq!(answers.map(sum), [(5, 5), (5, 0), (7, 7), (8, 1)]);
    }
}
