//! Accepts the connections of other nodes, and answers their control messages.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio_rustls::TlsAcceptor;

use crate::level::{LEVELS, check_common};
use crate::message::{
    Acceptance, ControlRequest, Hello, OperationResult, Purpose, Report, ReportAnswer, Service,
    Welcome,
};
use crate::peer::Peer;
use crate::removal::{REMOVED, is_removed};
use crate::socket::Socket;
use crate::state::{NodeState, lock};
use crate::stream::PeerStream;
use crate::view::{ClusterView, NodeView, ReplicaRole};
use crate::zones::crosses_zones;
use crate::{operations, replicas};

/// The limits on connections that have not completed their handshake. Beyond them the oldest one is
/// closed, so that idle connections cannot keep a node out.
const HANDSHAKES_MAX: usize = 2048;
const HANDSHAKES_PER_ADDRESS_MAX: usize = 256;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest time between two warnings about rejected connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

struct Acceptor {
    state: Arc<NodeState>,
    tls: TlsAcceptor,
    /// The handshakes in progress, oldest first. Dropping a sender ends its handshake.
    handshakes: Mutex<VecDeque<(IpAddr, oneshot::Sender<()>)>>,
    warned_at: Mutex<Option<Instant>>,
}

/// Accepts connections forever, and serves each one in its own task.
pub(crate) async fn run(state: Arc<NodeState>, listener: TcpListener, tls: TlsAcceptor) {
    let acceptor = Arc::new(Acceptor {
        state,
        tls,
        handshakes: Mutex::default(),
        warned_at: Mutex::default(),
    });

    loop {
        match listener.accept().await {
            Ok((tcp, peer)) => {
                let evicted = acceptor.begin_handshake(peer.ip());
                tokio::spawn(acceptor.clone().serve(tcp, peer, evicted));
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection on the cluster port");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

impl Acceptor {
    /// Registers a handshake. The receiver completes if a newer handshake evicts this one.
    fn begin_handshake(&self, address: IpAddr) -> oneshot::Receiver<()> {
        let mut handshakes = lock(&self.handshakes);
        handshakes.retain(|(_, sender)| !sender.is_closed());

        let has_address = |(other, _): &(IpAddr, _)| *other == address;
        let from_address = handshakes.iter().filter(|handshake| has_address(handshake)).count();
        if from_address >= HANDSHAKES_PER_ADDRESS_MAX {
            let oldest = handshakes.iter().position(has_address).unwrap_or_default();
            handshakes.remove(oldest);
        } else if handshakes.len() >= HANDSHAKES_MAX {
            handshakes.pop_front();
        }

        let (sender, evicted) = oneshot::channel();
        handshakes.push_back((address, sender));
        evicted
    }

    fn reject(&self, peer: SocketAddr, reason: &str) {
        self.state.dialer.counters.rejected_connections.fetch_add(1, Ordering::Relaxed);
        let mut warned_at = lock(&self.warned_at);
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(%peer, "rejected a connection on the cluster port: {reason}");
        }
    }

    async fn handshake(&self, tcp: TcpStream) -> io::Result<Option<(Peer, Service)>> {
        let stream = PeerStream::new(self.tls.accept(Socket::new(tcp)?).await?);
        exchange_greetings(&self.state, stream.into()).await
    }

    /// Completes the handshake, and passes the connection to the service that the peer requests.
    async fn serve(
        self: Arc<Self>,
        tcp: TcpStream,
        peer: SocketAddr,
        evicted: oneshot::Receiver<()>,
    ) {
        let handshake = Box::pin(self.handshake(tcp));

        let accepted = tokio::select! {
            biased;
            accepted = self.state.runtime.within(HANDSHAKE_TIMEOUT, handshake) => accepted,
            _ = evicted => Err(io::Error::other("too many handshakes are in progress")),
        };

        match accepted {
            // This node has refused the service. Log nothing here, because the peer logs the
            // reason.
            Ok(None) => {}
            Ok(Some((stream, service))) => dispatch(&self.state, stream, service).await,
            Err(error) => self.reject(peer, &error.to_string()),
        }
    }
}

/// Serves a connection that has not arrived on the cluster port.
pub(crate) async fn serve_connection(state: Arc<NodeState>, stream: Peer) {
    match state.runtime.within(HANDSHAKE_TIMEOUT, exchange_greetings(&state, stream)).await {
        Ok(None) => {}
        Ok(Some((stream, service))) => dispatch(&state, stream, service).await,
        Err(error) => tracing::debug!("rejected a connection: {error}"),
    }
}

/// Returns the connection and the requested service, or `None` if this node has refused it.
async fn exchange_greetings(
    state: &NodeState,
    mut stream: Peer,
) -> io::Result<Option<(Peer, Service)>> {
    let hello: Hello = stream.receive().await?;
    if let Err(reason) = check_common((&hello.name, hello.levels), (&state.own.name, LEVELS)) {
        stream.send(&Welcome::Err(reason.clone())).await?;
        return Err(io::Error::other(reason));
    }

    if hello.crosses_sites || crosses_zones(&state.own.zone, &hello.zone) {
        stream.count_as(hello.service.traffic(), &state.dialer.counters);
    }
    let welcome = welcome(state, &hello);
    stream.send(&welcome).await?;
    stream.name = hello.name;
    if welcome.is_ok() { Ok(Some((stream, hello.service))) } else { Ok(None) }
}

/// Passes an accepted connection to its service.
async fn dispatch(state: &NodeState, stream: Peer, service: Service) {
    match service {
        Service::Control => drop(Box::pin(answer(state, stream)).await),
        Service::Raft(id, ..) => {
            if let Some(shard) = state.any_shard(id) {
                let connection = stream.into_raft_connection(&state.dialer.counters);
                state.runtime.spawn_for_shard(id, async move { shard.serve(connection).await });
            }
        }
        Service::Handler(purpose, shard) => {
            let handler = lock(&state.handlers).get(&purpose).cloned();
            if let Some(handler) = handler
                && let Ok(mut stream) = stream.into_stream()
            {
                stream.shard = shard;
                handler(stream);
            }
        }
    }
}

/// Decides whether this node accepts a connection for the requested service. Returns this node's
/// greeting, or the reason for the refusal.
fn welcome(state: &NodeState, hello: &Hello) -> Welcome {
    let own_id = state.dialer.cluster_id.get().copied();
    let is_same_cluster = own_id.is_some() && own_id == hello.cluster_id;
    let has_handler = |purpose: Purpose| lock(&state.handlers).contains_key(&purpose);

    let refusal = match hello.service {
        // Accept this although one side has no cluster yet, because a new node learns the id of its
        // cluster on a control connection.
        Service::Control if own_id.is_none() || hello.cluster_id.is_none() => None,
        // Do not compare the ids here, because a primary and its standby are different clusters.
        Service::Handler(Purpose::OtherCluster, _) if has_handler(Purpose::OtherCluster) => None,
        Service::Handler(Purpose::OtherCluster, _) => {
            Some("is starting, or has no cluster.other_site")
        }
        // All remaining cases require that both nodes are in the same cluster.
        _ if !is_same_cluster => Some("belongs to another cluster, or to none"),
        Service::Control => None,
        Service::Raft(shard, replica_id, _) => match state.any_shard(shard) {
            Some(replica) if replica.id() == replica_id && replica.cluster_id().is_some() => None,
            Some(_) | None => Some("has another replica"),
        },
        Service::Handler(Purpose::Link, shard) if state.shard_epoch(shard).is_none() => {
            Some("is not the leader")
        }
        Service::Handler(purpose, _) if has_handler(purpose) => None,
        Service::Handler(..) => Some("is starting"),
    };

    match refusal {
        Some(reason) => Err(format!("node \"{}\" {reason}", state.own.name)),
        None => Ok(Acceptance {
            name: state.own.name.clone(),
            levels: LEVELS,
            clock: state.dialer.clocks.own(),
            zone: state.own.zone.clone(),
        }),
    }
}

/// Answers control messages until the connection ends.
async fn answer(state: &NodeState, mut stream: Peer) -> io::Result<()> {
    loop {
        match stream.receive().await? {
            ControlRequest::Report(report) => stream.send(&answer_report(state, report)).await?,
            ControlRequest::Execute(operation) => {
                stream.send(&operations::execute_as_leader(state, &operation).await).await?;
            }
            ControlRequest::Transfer(shard, node) => {
                stream.send(&replicas::transfer(state, shard, node.as_deref()).await).await?;
            }
            ControlRequest::Leader => stream.send(&state.current_view().leader).await?,
            ControlRequest::Ping => stream.send(&state.dialer.clocks.own()).await?,
            ControlRequest::SetDraining(is_draining) => {
                state.is_draining.send_replace(is_draining);
                state.refresh.notify_waiters();
                stream.send(&OperationResult::Ok(())).await?;
            }
        }
    }
}

/// Records the report of another node, and answers with what this node knows of the cluster.
///
/// The leader adds its view, or the reason why it refuses the node. Any other node adds the broker
/// nodes that it has heard from.
fn answer_report(state: &NodeState, mut report: Report) -> ReportAnswer {
    // Mark a removed replica that asks to join as faulty. It cannot report that fault itself,
    // because it has no entries that show its former membership.
    if report.wants_to_join && report.node.id.is_some_and(|id| is_removed(state, id)) {
        report.node.fault = Some(REMOVED.to_owned());
    }
    let recorded = lock(&state.registry).record(report, Instant::now());

    let is_leader = state.epoch().is_some();
    if !is_leader {
        let view = state.current_view();
        return ReportAnswer { brokers: brokers_to_relay(&view), ..common_answer(state, &view) };
    }

    let view = state.publish_own_view();
    let is_still_leader = view.leader.is_some();
    let mut answer = common_answer(state, &view);
    match recorded {
        Ok(()) if is_still_leader => answer.view = Some((*view).clone()),
        Ok(()) => {}
        Err(reason) => answer.refusal = Some(reason),
    }
    answer
}

/// Returns the part of the answer to a report that every node sends, whether it leads or not.
fn common_answer(state: &NodeState, view: &ClusterView) -> ReportAnswer {
    let voters = view.nodes.iter().filter(|node| node.replica == ReplicaRole::Voter);
    let table = state.table.borrow().clone();
    ReportAnswer {
        table: (*table).clone(),
        report: state.report(),
        cluster_id: state.dialer.cluster_id.get().copied(),
        voters: voters.map(|node| node.address.clone()).collect(),
        brokers: Vec::new(),
        view: None,
        refusal: None,
    }
}

/// Returns the online nodes without storage, if the cluster has data shards. They do not report to
/// each other, so they need this list while no leader sends them a view.
fn brokers_to_relay(view: &ClusterView) -> Vec<NodeView> {
    if view.shards.is_empty() {
        return Vec::new();
    }
    let has_storage = |node: &NodeView| node.id.is_some();
    view.nodes.iter().filter(|node| node.is_online && !has_storage(node)).cloned().collect()
}
