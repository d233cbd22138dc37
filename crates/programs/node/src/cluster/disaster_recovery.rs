//! Connects the crate `standby` to the cluster port and the data directory (ADR 149).
//!
//! ```text
//!  shards/standby/   exists on a standby node, and has its point and its staged entries
//!  shards/replaced   the promotion that has made this node a cluster node
//!  shards/stopped    the id of this node's cluster, once the other cluster has taken over
//!  rescued-<time>/   the data that the node had before it became a standby node, or a later copy
//!                    than the one that was promoted
//!  standby-copy/     the copy of a former standby node, until the new cluster has replicas
//! ```

mod former_copy;
mod primary;
mod problem;
mod standby_node;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use admin_api::{ClusterStandby, ClusterStandbyNode, Health, StandbyState};
use cluster::{Node, OtherClusterDialer};
use config::Config;
use standby::{BoxFuture, Connection, Inspection, Network};
use storage::Engine;
use tokio::runtime::{Builder, Runtime};

use super::settings::NodeSettings;
use crate::monitor::Alarms;

pub use self::primary::RunningPrimary;
pub use self::problem::report_problem;
pub use self::standby_node::{RunningStandby, initialize, is_standby};
pub use standby::{NodeStatus, State, Status};

const REPLACED_FILE: &str = "replaced";

/// The time within which a standby node must answer for the status of the primary cluster.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The value in shard 0 with the ids of the clusters that promotions have replaced, one per line.
const REPLACED_SITES: &str = "replaced-sites";

/// Returns the ids of the clusters that this one and its predecessors have replaced.
pub(super) fn replaced_sites(meta: &dyn Engine) -> Vec<String> {
    let stored = broker::server_value(meta, REPLACED_SITES).unwrap_or_default();
    String::from_utf8_lossy(&stored).lines().map(str::to_owned).collect()
}

/// The cluster ports of both clusters, and the system clock.
#[derive(Debug)]
struct ClusterPorts(OtherClusterDialer);

impl Network for ClusterPorts {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(self.0.connect(address))
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn unix_ms(&self) -> i64 {
        UNIX_EPOCH.elapsed().unwrap_or_default().as_millis().try_into().unwrap_or(i64::MAX)
    }
}

fn dialer(config: &Config) -> io::Result<OtherClusterDialer> {
    let invalid = |(key, reason)| io::Error::other(format!("{key}: {reason}"));
    let secrets = config.cluster.secrets().map_err(invalid)?;
    OtherClusterDialer::new(&config.node.name, &secrets, config.cluster.other_site.clone())
}

/// Returns the network of a command.
fn network(config: &Config) -> io::Result<Arc<dyn Network>> {
    Ok(Arc::new(ClusterPorts(dialer(config)?)))
}

/// Returns the network of a running node, whose metrics include its traffic.
fn node_network(config: &Config, node: &Node) -> io::Result<Arc<dyn Network>> {
    let mut dialer = dialer(config)?;
    node.count_traffic_of(&mut dialer);
    Ok(Arc::new(ClusterPorts(dialer)))
}

/// Starts the threads for the traffic between the clusters, which must not delay Raft. With two of
/// them, a transfer does not prolong the pause for a point.
fn new_runtime() -> io::Result<Runtime> {
    Builder::new_multi_thread().worker_threads(2).thread_name("standby").enable_all().build()
}

/// Returns the addresses of the nodes of a standby cluster.
fn standby_addresses(config: &Config) -> Vec<String> {
    let keys = &config.cluster;
    let own = if keys.advertise.is_empty() { &keys.listen } else { &keys.advertise };
    if keys.peers.is_empty() { vec![own.clone()] } else { keys.peers.clone() }
}

/// Returns the status of the standby cluster that a configuration belongs to. Blocks.
///
/// # Errors
///
/// Fails if no standby node answers.
pub fn status(config: &Config) -> io::Result<Status> {
    new_runtime()?.block_on(standby::status(&network(config)?, &standby_addresses(config)))
}

/// Asks the standby nodes at these addresses for their state, and for their settings by name.
/// `alarms` knows since when a problem has existed.
///
/// # Errors
///
/// Fails if the cluster secret of this node is unreadable.
pub async fn inspect_standby(
    config: &Config,
    addresses: &[String],
    alarms: &Alarms,
) -> io::Result<(ClusterStandby, BTreeMap<String, NodeSettings>)> {
    let network = network(config)?;
    let Inspection { status, settings } =
        standby::inspect(&network, addresses, INSPECTION_TIMEOUT).await;

    let mut settings_by_name = BTreeMap::new();
    for (name, encoded) in settings {
        settings_by_name.insert(name, serde_json::from_slice(&encoded)?);
    }
    Ok((describe_standby(&status, alarms), settings_by_name))
}

fn lag_ms(node: &NodeStatus) -> Option<u64> {
    // A clock that was set back makes the lag negative.
    Some(u64::try_from(node.lag_ms()?).unwrap_or(0))
}

fn describe_standby(status: &Status, alarms: &Alarms) -> ClusterStandby {
    let mut nodes = Vec::new();
    for (address, answer) in &status.nodes {
        let node = answer.as_ref().ok();
        nodes.push(ClusterStandbyNode {
            address: address.clone(),
            name: node.map(|node| node.name.clone()),
            lag_ms: node.and_then(lag_ms),
            remaining_bytes: node.map(|node| node.remaining_bytes),
            fault: match answer {
                Ok(node) => node.fault.clone(),
                Err(reason) => Some(reason.clone()),
            },
        });
    }

    let state = match status.state() {
        State::Copying => StandbyState::Copying,
        State::Following => StandbyState::Following,
        State::Interrupted => StandbyState::Interrupted,
        State::Promoting => StandbyState::Promoting,
    };
    let lag_ms = status.majority_copy().and_then(lag_ms);
    let health = match state {
        StandbyState::Promoting => Health::paused(),
        StandbyState::Copying | StandbyState::Following | StandbyState::Interrupted => {
            let lag = Duration::from_millis(lag_ms.unwrap_or(0));
            Health::worst(&problem::find(status, lag, alarms))
        }
    };
    ClusterStandby { state, health, lag_ms, nodes }
}

/// Promotes the standby cluster that a configuration belongs to, and returns the last status of the
/// node that founds the new cluster. Blocks.
///
/// # Errors
///
/// Returns a message for the operator.
pub fn promote(config: &Config, is_forced: bool) -> io::Result<NodeStatus> {
    let network = network(config)?;
    let standby_nodes = standby_addresses(config);
    new_runtime()?.block_on(standby::promote(&network, &standby_nodes, is_forced))
}
