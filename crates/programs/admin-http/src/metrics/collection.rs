//! Collects the metrics or the settings of all nodes of a cluster (ADR 121). Any node can ask, also
//! without a leader.
//!
//! A connection has one frame in each direction: the [`Detail`], and then the node's answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use admin_api::NODE_LABEL;
use cluster::{NodeView, PeerStream, Purpose};
use futures_util::future::join_all;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, prometheus_text};
use prometheus_client::registry::Registry;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::encoder::MetricsEncoder;
use super::nodes::{NodeMetrics, measure_load};
use super::recording::Recording;
use super::{ServerCollector, prepare};
use crate::blocking::spawn_blocking;
use crate::{ClusterFront, ServerStatus};
use node::cluster::messages::{AdminStream, receive, send};
use node::cluster::settings::NodeSettings;

/// What a node is asked for.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Detail {
    /// Its traffic and its resources.
    Load,
    /// All of its `/metrics`.
    All,
    /// The settings that it must share with the others.
    Settings,
}

impl Detail {
    /// Returns the time within which a node must answer. For all metrics, a leader asks the shards.
    fn timeout(self) -> Duration {
        match self {
            Self::Load | Self::Settings => Duration::from_secs(1),
            Self::All => Duration::from_secs(3),
        }
    }
}

/// Makes a cluster node answer the requests of other nodes for its metrics and its settings.
pub fn serve_node_metrics(status: &Arc<ServerStatus>, runtime: Handle) {
    let Some(front) = status.cluster.get() else { return };

    // The status owns the node, so a strong reference in the node's handler would form a cycle.
    let status = Arc::downgrade(status);
    let accept = move |stream: PeerStream| {
        let Some(status) = status.upgrade() else { return };
        runtime.spawn(async move {
            let mut stream: AdminStream = Box::new(stream.into_io());
            let answered = timeout(Detail::All.timeout(), async {
                match receive(&mut stream).await? {
                    Detail::Load => send(&mut stream, &own_load(&status)?).await,
                    Detail::All => send(&mut stream, &own_metrics(&status).await).await,
                    Detail::Settings => send(&mut stream, &own_settings(&status).await?).await,
                }
            });
            if let outcome @ (Err(_) | Ok(Err(_))) = answered.await {
                tracing::debug!(?outcome, "failed to send the metrics or settings to another node");
            }
        });
    };
    front.node.set_handler(Purpose::Metrics, Arc::new(accept));
}

fn own_load(status: &ServerStatus) -> io::Result<NodeMetrics> {
    Ok(measure_load(status, status.node().ok_or(io::ErrorKind::NotConnected)?))
}

async fn own_metrics(status: &Arc<ServerStatus>) -> NodeMetrics {
    let measured = prepare(status, broker_api::ShardId::META).await;
    let collector = ServerCollector(measured);
    let mut metrics = Recording::default();
    let result = collector.emit(&mut MetricsEncoder::Recording(&mut metrics));
    debug_assert!(result.is_ok(), "a recording accepts all metrics");
    let health = status.node().map(|node| node.monitor.health()).unwrap_or_default();
    NodeMetrics { started_ms: status.started_ms, health, metrics }
}

async fn own_settings(status: &ServerStatus) -> io::Result<NodeSettings> {
    let manager = status.node().ok_or(io::ErrorKind::NotConnected)?.config.clone();
    let reading = spawn_blocking(move || {
        let mut settings = NodeSettings::new(manager.shared_settings());
        settings.overridden = manager.current().history.values.into_keys().collect();
        settings.other_site.clone_from(&manager.at_startup().cluster.other_site);
        settings
    });
    Ok(reading.await?)
}

/// Returns the settings of each node that answers, by its name.
pub(crate) async fn settings(
    status: &ServerStatus,
    front: &ClusterFront,
) -> BTreeMap<String, NodeSettings> {
    let own = timeout(Detail::Settings.timeout(), own_settings(status));
    let (others, own) = tokio::join!(ask_others(front, Detail::Settings), own);

    let mut settings = BTreeMap::new();
    settings.extend(others.into_iter().filter_map(|(name, answer)| Some((name, answer.ok()?))));
    if let Ok(Ok(own)) = own {
        settings.insert(front.node.name().to_owned(), own);
    }
    settings
}

/// Asks all nodes but this one at the same time. Returns the answer of each by its name, or the
/// reason why it has none.
pub(super) async fn ask_others<T: DeserializeOwned>(
    front: &ClusterFront,
    detail: Detail,
) -> BTreeMap<String, Result<T, String>> {
    let view = front.node.view().borrow().clone();
    let others = view.nodes.iter().filter(|node| node.name != front.node.name());
    let questions = others.map(|node| async move {
        let answer = match timeout(detail.timeout(), ask(front, node, detail)).await {
            Ok(answer) => answer.map_err(|error| error.to_string()),
            Err(_) => Err(format!("it did not answer within {:?}", detail.timeout())),
        };
        (node.name.clone(), answer)
    });
    join_all(questions).await.into_iter().collect()
}

async fn ask<T: DeserializeOwned>(
    front: &ClusterFront,
    node: &NodeView,
    detail: Detail,
) -> io::Result<T> {
    if !node.is_online {
        return Err(io::Error::other("it is offline"));
    }
    let mut stream = front.connect_to_node(&node.name, Purpose::Metrics).await?;
    send(&mut stream, &detail).await?;
    receive(&mut stream).await
}

/// Returns the metrics of all nodes in the Prometheus text format, each with the label of its node.
pub(crate) async fn page(status: &Arc<ServerStatus>) -> String {
    let Some(front) = status.cluster.get() else { return String::new() };
    // Refresh the list of nodes first, so that one that has just joined is asked too.
    front.node.refresh_view().await;
    let (mut answers, local_metrics) =
        tokio::join!(ask_others::<NodeMetrics>(front, Detail::All), own_metrics(status));
    answers.insert(front.node.name().to_owned(), Ok(local_metrics));

    let mut combined = Recording::default();
    for (name, answer) in &answers {
        let help = "1 if this page contains the metrics of the node.";
        let mut labels = vec![(NODE_LABEL.to_owned(), name.clone())];
        if let Err(error) = answer {
            labels.push(("error".to_owned(), error.clone()));
        }
        let is_counter = false;
        let answered = if answer.is_ok() { 1.0 } else { 0.0 };
        combined.family("cluster_node_answered", help, is_counter).add(labels, answered);

        if let Ok(answer) = answer {
            combined.add_labeled(&answer.metrics, (NODE_LABEL, name));
        }
    }

    let mut registry = Registry::with_prefix("robust");
    registry.register_collector(Box::new(Replay(combined)));
    let mut text = String::new();
    prometheus_text::encode(&mut text, &registry).expect("writing to a string does not fail");
    text
}

/// Serves a recording as a page.
#[derive(Debug)]
struct Replay(Recording);

impl Collector for Replay {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        MetricsEncoder::new(encoder).replay(&self.0)
    }
}
