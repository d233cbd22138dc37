//! Finds the nodes with data shards that this node cannot connect to (ADR 117).
//!
//! Any of them can become a leader, so all are tested. A cluster without data shards reports none. The
//! answers have the system clocks, for which the other storage nodes are asked too.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use crate::message::{ControlRequest, Service};
use crate::peer::Peer;
use crate::state::{NodeState, lock};
use crate::view::{ClusterView, NodeView, ReplicaRole};

/// Tests the connections once per election timeout, and reports those that fail.
pub(crate) async fn run(state: Arc<NodeState>) {
    let mut streams = BTreeMap::<String, Peer>::new();
    loop {
        state.runtime.sleep(state.until_tick()).await;
        let view = state.current_view();
        // Forget the clocks of the nodes that have left. Do so only while there is a leader,
        // because the view can otherwise lack nodes that still exist.
        if view.leader.is_some() {
            state.dialer.clocks.retain(|name| view.node(name).is_some());
        }

        let unreachable = ping_replicas(&state, &view, &mut streams).await;
        let before = std::mem::replace(&mut *lock(&state.unreachable), unreachable.clone());
        if before != unreachable {
            state.report_soon();
        }
    }
}

/// Pings the other nodes that have a replica, and leaves the working connections in `streams`.
/// Returns the sorted names of the nodes to report as unreachable.
async fn ping_replicas(
    state: &Arc<NodeState>,
    view: &ClusterView,
    streams: &mut BTreeMap<String, Peer>,
) -> Vec<String> {
    let is_tested =
        |node: &&NodeView| node.replica != ReplicaRole::None && node.name != state.own.name;
    let mut pings = Vec::new();
    for NodeView { name, address, .. } in view.nodes.iter().filter(is_tested) {
        let pinging = ping(state.clone(), address.clone(), streams.remove(name));
        pings.push((name.clone(), state.runtime.spawn(pinging)));
    }
    // The remaining connections belong to nodes that are no longer tested.
    streams.clear();

    // Keep the working connections for the next round. Report a failure only for a node that
    // can lead a data shard.
    let can_lead = |name: &str| {
        !view.shards.is_empty() && view.node(name).is_some_and(|node| node.roles.engine)
    };
    let mut unreachable = Vec::new();
    for (name, task) in pings {
        match task.join().await.and_then(Result::ok) {
            Some(stream) => drop(streams.insert(name, stream)),
            None if can_lead(&name) => unreachable.push(name),
            None => {}
        }
    }

    unreachable.sort_unstable();
    unreachable
}

/// Asks a node for its clock, and returns the connection for the next test.
async fn ping(state: Arc<NodeState>, address: String, stream: Option<Peer>) -> io::Result<Peer> {
    let pinging = async {
        let mut stream = match stream {
            Some(stream) => stream,
            None => state.dialer.dial(&address, Service::Control).await?,
        };
        let asked = Instant::now();
        let clock = stream.call(&ControlRequest::Ping).await?;
        state.dialer.clocks.record(&stream.name, clock, asked);
        Ok(stream)
    };
    state.runtime.within(state.timing.lease(), Box::pin(pinging)).await
}
