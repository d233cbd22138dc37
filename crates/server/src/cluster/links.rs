//! Accepts the links of broker nodes, and keeps a link from each worker to the leader (ADR 66).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster::{Node, PeerStream, Purpose};
use driver::{LinkStream, Links};
use futures_util::future::join_all;

/// The pause between attempts. A new leader refuses links until it has opened its brokers.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Passes accepted links to the workers. If `dials` is `true`, it also gives every worker a link to
/// the leader while another node leads. Never returns.
pub(crate) async fn run(node: Node, links: Links, dials: bool) {
    let acceptor = links.clone();
    let accept = move |stream: PeerStream| match into_link(stream) {
        Ok((name, stream)) => acceptor.accept(&name, stream),
        Err(error) => tracing::warn!(%error, "failed to accept a link from another node"),
    };
    node.set_handler(Purpose::Link, Arc::new(accept));
    if !dials {
        return std::future::pending().await;
    }
    let mut view = node.view();
    loop {
        let leader = view.borrow_and_update().leader.clone();
        if let Some(leader) = &leader {
            // A paused or isolated leader does not close its links.
            links.set_leader(leader);
        }
        let keep_linked = async {
            match leader.as_deref().filter(|leader| *leader != node.name()) {
                Some(leader) => keep_linked(&node, &links, leader).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = keep_linked => {}
            is_open = async { view.wait_for(|view| view.leader != leader).await.is_ok() } => {
                if !is_open {
                    // The node has shut down.
                    return std::future::pending().await;
                }
            }
        }
    }
}

/// Dials the leader for every worker that has no link. Never returns.
async fn keep_linked(node: &Node, links: &Links, leader: &str) {
    loop {
        let workers = links.workers_without_link();
        if workers.is_empty() {
            links.changed().await;
            continue;
        }
        let dial = |worker| async move {
            match node.connect(leader, Purpose::Link).await.and_then(into_link) {
                Ok((_, stream)) => links.attach(worker, leader, stream),
                Err(error) => tracing::debug!(%error, leader, "failed to connect to the leader"),
            }
        };
        join_all(workers.into_iter().map(dial)).await;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns the name of the other node, and the stream in the form that a worker needs.
fn into_link(stream: PeerStream) -> io::Result<(String, LinkStream)> {
    let name = stream.peer_name().to_owned();
    let (socket, tls) = stream.into_parts()?;
    Ok((name, LinkStream::new(socket, Some(tls))?))
}
