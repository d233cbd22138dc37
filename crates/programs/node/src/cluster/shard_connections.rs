//! Accepts the shard connections of other nodes, and keeps a shard connection from each worker to
//! the leader of each shard (ADR 66, 89).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster::{Node, PeerStream, Purpose};
use driver::{CrossZone, ShardConnectionStream, ShardConnections};
use futures_util::future::join_all;

use super::shards::Shards;

/// The pause between attempts. A new leader refuses shard connections until it has opened its
/// brokers.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The interval at which a leader checks whether it is still opening its kernel.
const OPENING_INTERVAL: Duration = Duration::from_secs(2);

/// The time for which a peer connection for direct routes waits until its node is known.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Passes the shard connections of other nodes to the workers.
pub fn accept(node: &Node, shards: Arc<Shards>) {
    let compresses = node.compresses();
    let accept = move |stream: PeerStream| {
        // The other node tries again if the workers do not know the shard yet.
        let Some(shard_conns) = shards.shard_conns(stream.shard()) else { return };
        match into_shard_conn(stream, compresses) {
            Ok((name, stream)) => shard_conns.accept(&name, stream),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a shard connection from another node")
            }
        }
    };
    node.set_handler(Purpose::Link, Arc::new(accept));
}

/// Accepts and dials the peer connections of direct routes (ADR 95). Returns when the workers have
/// stopped.
pub async fn serve_direct_routes(node: Node, shard_conns: ShardConnections) {
    let workers = shard_conns.clone();
    let compresses = node.compresses();
    let accept = move |stream: PeerStream| {
        // The handshake has a field for a shard. A direct connection uses it for the worker's
        // index.
        let worker = stream.shard();
        match into_shard_conn(stream, compresses) {
            Ok((name, stream)) => workers.accept_peer(worker, &name, stream),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a peer connection for direct routes")
            }
        }
    };
    node.set_handler(Purpose::Direct, Arc::new(accept));

    let mut dials = shard_conns.enable_direct_routes(node.name());
    while let Some(dial) = dials.recv().await {
        let node = node.clone();
        let shard_conns = shard_conns.clone();
        tokio::spawn(async move {
            // A new node serves its clients before all other nodes have heard of it.
            let mut view = node.view();
            let is_known = view.wait_for(|view| view.node(&dial.to.node).is_some());
            let _ = tokio::time::timeout(DISCOVERY_TIMEOUT, async { is_known.await.is_ok() }).await;

            let connected = node.connect(&dial.to.node, Purpose::Direct, dial.to.worker).await;
            match connected.and_then(|stream| into_shard_conn(stream, compresses)) {
                Ok((_, stream)) => shard_conns.attach_peer(&dial, stream),
                Err(error) => tracing::warn!(
                    %error,
                    node = dial.to.node,
                    "failed to connect to a broker for direct routes, so its live messages pass the \
                     home shard; open the cluster port between brokers, or set \
                     cluster.direct_routes to false"
                ),
            }
        });
    }
}

/// Gives every worker a shard connection to the leader of a shard while another node leads it.
/// Never returns.
pub async fn dial(node: Node, shard: u16, shard_conns: ShardConnections) {
    let mut view = node.view();
    loop {
        let leader = view.borrow_and_update().leader_of(shard).cloned();
        if let Some(leader) = &leader {
            // This closes the shard connections to a former leader, which does not close them
            // itself if it is paused or isolated.
            shard_conns.set_leader(leader);
        }

        let follow_leader = async {
            match leader.as_deref() {
                Some(leader) if leader == node.name() => await_own_kernel(&shard_conns).await,
                Some(leader) => keep_connected(&node, shard, &shard_conns, leader).await,
                None => std::future::pending().await,
            }
        };
        let leader_changed =
            async { view.wait_for(|view| view.leader_of(shard) != leader.as_ref()).await.is_ok() };
        tokio::select! {
            () = follow_leader => {}
            is_open = leader_changed => {
                if !is_open {
                    // The node has shut down.
                    return std::future::pending().await;
                }
            }
        }
    }
}

/// Keeps this node's clients while it opens its own kernel. Never returns.
async fn await_own_kernel(shard_conns: &ShardConnections) {
    loop {
        if !shard_conns.is_available() {
            shard_conns.extend_wait();
        }
        tokio::time::sleep(OPENING_INTERVAL).await;
    }
}

/// Dials the leader for every worker that has no shard connection. Never returns.
async fn keep_connected(node: &Node, shard: u16, shard_conns: &ShardConnections, leader: &str) {
    loop {
        let workers = shard_conns.workers_without_shard_conn();
        if workers.is_empty() {
            shard_conns.changed().await;
            continue;
        }

        let dial = |worker| async move {
            let connected = node.connect(leader, Purpose::Link, shard).await;
            match connected.and_then(|stream| into_shard_conn(stream, node.compresses())) {
                Ok((_, stream)) => shard_conns.attach(worker, leader, stream),
                Err(error) => {
                    tracing::debug!(%error, shard, leader, "failed to connect to the leader")
                }
            }
        };
        join_all(workers.into_iter().map(dial)).await;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns the name of the other node, and the stream in the form that a worker needs.
/// `compresses` applies if that node is in another zone.
fn into_shard_conn(
    stream: PeerStream,
    compresses: bool,
) -> io::Result<(String, ShardConnectionStream)> {
    let name = stream.peer_name().to_owned();
    let counter = stream.cross_zone_counter();
    let (socket, tls) = stream.into_parts()?;

    let mut stream = ShardConnectionStream::new(socket, Some(tls))?;
    if let Some(sent_bytes) = counter {
        stream = stream.across_zones(CrossZone { sent_bytes, compresses });
    }
    Ok((name, stream))
}
