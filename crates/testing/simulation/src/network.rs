//! Connections that keep their order, like TCP. A partition holds data back until it has healed.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use consensus::simulation::{elapsed, sleep, spawn};
use consensus::{BoxFuture, Connection, FrameReceiver, FrameSender};
use storage_journal::random::Random;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::clock::wait_until;
use crate::link::Link;
use crate::world::{Port, Process, Sender, WorkerEvent, World, node_at};

const RETRANSMISSION: Duration = Duration::from_millis(100);

/// The nodes at the ends of a connection. `None` is a client.
type Route = [Option<usize>; 2];

fn is_blocked(world: &World, route: Route) -> bool {
    let state = world.state();
    let mut machines = route.iter().flatten().map(|node| &state.machines[*node]);
    machines.any(|machine| machine.is_off || machine.is_paused)
        || matches!(route, [Some(from), Some(to)] if state.partitions.contains(&(from, to)))
}

fn is_reachable(world: &World, [from, to]: Route) -> bool {
    !is_blocked(world, [from, to]) && !is_blocked(world, [to, from])
}

/// Creates one direction of a connection. `deliver` gets `None` after the sender has been dropped.
fn pipe(
    world: &World,
    [from, to]: [Option<&Process>; 2],
    mut deliver: impl FnMut(Option<Bytes>) + Send + 'static,
) -> Sender {
    let (sender, mut queue) = unbounded_channel();
    let route = [from, to].map(|process| process.map(|process| process.node));
    let link = Link::of(world, route);
    let world = world.clone();
    let mut random = Random::new(world.random().into());

    spawn(async move {
        loop {
            let (sent, data) = queue.recv().await.unzip();
            let delay = |node: &usize| world.state().machines[*node].network_delay;
            let delay: Duration = route.iter().flatten().map(delay).sum();
            let latency = Duration::from_nanos(50_000 + random.below(1_000_000));
            let due = sent.unwrap_or_else(elapsed) + delay + latency;
            sleep(due.saturating_sub(elapsed())).await;
            while is_blocked(&world, route) {
                sleep(RETRANSMISSION + latency).await;
            }
            let is_end = data.is_none();
            deliver(data);
            if is_end {
                return;
            }
        }
    });
    Sender(sender, from.cloned(), link)
}

/// Connects to a random worker of a node. Returns `None` if that node is down or out of reach.
pub(crate) fn connect(
    world: &World,
    from: Option<&Process>,
    node: usize,
    port: Port,
    deliver: impl FnMut(Option<Bytes>) + Send + 'static,
) -> Option<Sender> {
    connect_to_worker(world, from, (node, world.choose_worker()), port, deliver)
}

/// Like [`connect`], for a certain worker of the node.
pub(crate) fn connect_to_worker(
    world: &World,
    from: Option<&Process>,
    (node, worker): (usize, u16),
    port: Port,
    deliver: impl FnMut(Option<Bytes>) + Send + 'static,
) -> Option<Sender> {
    let to = world.process(node)?;
    if !is_reachable(world, [from.map(|from| from.node), Some(node)]) {
        return None;
    }
    let workers = to.machine(|machine| Some(machine.running.as_ref()?.workers.clone()))?;
    let stream = world.next_id();
    let back = pipe(world, [Some(&to), from], deliver);
    workers.send(worker, WorkerEvent::Accepted(stream, port, back));
    Some(pipe(world, [from, Some(&to)], move |data| {
        workers.send(worker, WorkerEvent::Received(stream, data));
    }))
}

/// Returns a callback for [`connect`], and the receiver of its data.
pub(crate) fn inbox() -> (impl FnMut(Option<Bytes>) + Send + 'static, UnboundedReceiver<Bytes>) {
    let (sender, receiver) = unbounded_channel();
    // The pipe drops the callback at the end of the connection, which closes the channel.
    let deliver = move |data: Option<Bytes>| drop(data.map(|data| sender.send(data)));
    (deliver, receiver)
}

impl FrameSender for Sender {
    fn send_all(&mut self, frames: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            for frame in frames {
                self.send_with_backpressure(frame).await;
            }
            Ok(())
        })
    }
}

/// The frames that a process receives from another node.
struct Frames(UnboundedReceiver<Bytes>, Process);

impl FrameReceiver for Frames {
    fn receive(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async {
            let frame = self.0.recv().await.ok_or(io::ErrorKind::UnexpectedEof)?;
            // The handshake of a Raft connection reads the clocks in a task of `consensus`.
            self.1.enter();
            Ok(frame)
        })
    }
}

impl cluster::Network for Process {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Connection>> {
        Box::pin(connect_cluster_port(self.clone(), node_at(address)))
    }
}

async fn connect_cluster_port(from: Process, node: usize) -> io::Result<Connection> {
    let world = &from.world;
    sleep(world.millis(1..3)).await;
    let is_open = || is_reachable(world, [Some(from.node), Some(node)]);
    if !wait_until(Duration::from_secs(1), is_open).await || !from.is_alive() {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let listening = world.process(node).zip(world.cluster_node(node));
    let (to, cluster_node) = listening.ok_or(io::ErrorKind::ConnectionRefused)?;

    let (deliver_call, calls) = inbox();
    let (deliver_answer, answers) = inbox();
    let sender = Box::new(pipe(world, [Some(&to), Some(&from)], deliver_answer));
    cluster_node.accept(Connection { sender, receiver: Box::new(Frames(calls, to.clone())) });
    let sender = Box::new(pipe(world, [Some(&from), Some(&to)], deliver_call));
    from.enter();
    Ok(Connection { sender, receiver: Box::new(Frames(answers, from)) })
}
