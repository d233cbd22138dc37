//! Finds the nodes with data shards that this node cannot connect to (ADR 117).
//!
//! Any of them can become a leader, so all are tested. A cluster without data shards tests none.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use tokio::task::JoinSet;

use crate::message::{ControlRequest, Service};
use crate::state::{NodeState, lock};
use crate::stream::{PeerStream, within};
use crate::view::{NodeView, ReplicaRole};

/// Tests the connections once per election timeout, and reports those that fail.
pub(crate) async fn run(state: Arc<NodeState>) {
    let mut streams = BTreeMap::<String, PeerStream>::new();
    loop {
        tokio::time::sleep(state.until_tick()).await;
        let view = state.current_view();
        let is_tested = |node: &&NodeView| {
            let can_lead = node.roles.engine && node.replica != ReplicaRole::None;
            can_lead && !view.shards.is_empty() && node.name != state.own.name
        };
        let mut pings = JoinSet::new();
        for NodeView { name, address, .. } in view.nodes.iter().filter(is_tested) {
            let pinging = ping(state.clone(), address.clone(), streams.remove(name));
            let name = name.clone();
            pings.spawn(async move { (name, pinging.await) });
        }
        streams.clear();
        let mut unreachable = Vec::new();
        for (name, result) in pings.join_all().await {
            match result {
                Ok(stream) => drop(streams.insert(name, stream)),
                Err(_) => unreachable.push(name),
            }
        }
        unreachable.sort_unstable();
        let before = std::mem::replace(&mut *lock(&state.unreachable), unreachable.clone());
        if before != unreachable {
            state.report_soon();
        }
    }
}

async fn ping(
    state: Arc<NodeState>,
    address: String,
    stream: Option<PeerStream>,
) -> io::Result<PeerStream> {
    let pinging = async {
        let mut stream = match stream {
            Some(stream) => stream,
            None => state.dialer.dial(&address, Service::Control).await?,
        };
        // Any request tests the connection, and this one is the cheapest.
        stream.call::<Option<String>>(&ControlRequest::Leader).await.map(|_| stream)
    };
    within(state.timing.lease(), Box::pin(pinging)).await
}
