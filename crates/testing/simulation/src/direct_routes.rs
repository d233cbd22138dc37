//! A worker's part in direct routes (ADR 95): it dials peer connections, and records the
//! interruptions that can cost live messages.

use bytes::Bytes;
use consensus::simulation::{sleep, spawn};
use history::Event;
use shard_client::{ClosedShardConnection, ShardConnectionId, ShardRouter, ShardRouterStats};
use tokio::sync::mpsc::UnboundedReceiver;

use crate::network;
use crate::world::{NODES, Port, Process, Sender, WorkerEvent, WorkerSenders, node_name};

/// Until the last fault, one of this many writes to a receiver's worker is delayed, as after the loss
/// of a packet. The messages that pass the home then overtake those of the route.
const STALL_INTERVAL: usize = 12;
/// The limits for that delay in milliseconds. The longest outlasts a failover.
const STALLS_MS: [u64; 6] = [5, 5, 30, 30, 200, 2_000];
/// One of this many delays lasts until the peer connection has ended.
const PARTITION_INTERVAL: usize = 60;

/// Returns the name of a worker in the history.
pub(crate) fn server_name(node: usize, worker: u16) -> String {
    format!("{}/{worker}", node_name(node))
}

pub(crate) struct DirectRoutes {
    process: Process,
    worker: u16,
    workers: WorkerSenders,
    /// The counters that the report has.
    counted: ShardRouterStats,
    /// The number of connections that the home's gateway had resumed or closed at the last iteration.
    interruptions: u64,
    /// `true` if the history says that this worker is interrupted.
    is_interrupted: bool,
}

impl DirectRoutes {
    /// Enables the direct routes of a worker's router.
    pub(crate) fn enable(
        router: &mut ShardRouter,
        process: &Process,
        worker: u16,
        workers: WorkerSenders,
    ) -> Self {
        router.enable_direct_routes(&node_name(process.node));
        Self {
            process: process.clone(),
            worker,
            workers,
            counted: ShardRouterStats::default(),
            interruptions: 0,
            is_interrupted: false,
        }
    }

    /// Dials the peer connections that the router asks for, and returns each with the number of its
    /// stream. As in the server, the router ends a peer connection whose dial has failed.
    pub(crate) fn dial(&self, router: &mut ShardRouter) -> Vec<(u64, (ShardConnectionId, Sender))> {
        let world = &self.process.world;
        let mut dialed = Vec::new();
        while let Some((shard_conn, to)) = router.take_dial() {
            let node = (0..NODES).find(|node| node_name(*node) == to.node);
            let address = (node.expect("a route begins on a node of the cluster"), to.worker);
            let port = Port::Peer(self.process.node);
            let (deliver, input) = network::inbox();
            if let Some(socket) =
                network::connect_to_worker(world, Some(&self.process), address, port, deliver)
            {
                let stream = world.next_id();
                self.receive_with_stalls(stream, input);
                dialed.push((stream, (shard_conn, socket)));
            }
        }
        dialed
    }

    fn receive_with_stalls(&self, stream: u64, mut input: UnboundedReceiver<Bytes>) {
        let world = self.process.world.clone();
        let workers = self.workers.clone();
        let worker = self.worker;
        spawn(async move {
            while let Some(data) = input.recv().await {
                let is_healed = world.state().is_healed;
                if !is_healed && world.below(STALL_INTERVAL) == 0 {
                    let is_partition = world.below(PARTITION_INTERVAL) == 0;
                    let range =
                        if is_partition { 4_000..6_000 } else { 0..world.choose(&STALLS_MS) };
                    sleep(world.millis(range)).await;
                }
                workers.send(worker, WorkerEvent::Received(stream, Some(data)));
            }
            workers.send(worker, WorkerEvent::Received(stream, None));
        });
    }

    /// Records the loss of the messages in flight if a peer connection has ended under its routes.
    pub(crate) fn on_closed(&mut self, closed: &ClosedShardConnection) {
        if closed.shard_conn.is_direct() && closed.connections > 0 {
            self.process.world.count("peer connections lost with direct routes");
            self.set_interrupted(true);
        }
    }

    /// Counts the new routes, and records whether the clients are cut off from their home.
    pub(crate) fn report(&mut self, router: &ShardRouter) {
        let world = &self.process.world;
        let stats = router.routing_stats();
        let counted = std::mem::replace(&mut self.counted, stats);
        for _ in counted.direct_routes_opened..stats.direct_routes_opened {
            world.count("opened direct routes");
        }
        for _ in counted.direct_messages..stats.direct_messages {
            world.count("messages on direct routes");
        }

        let home = world.clients_home();
        let failover = router.gateway(home).expect("the router has all shards").stats().failover;
        // An interruption can begin and end within one iteration.
        let interruptions = failover.resumed + failover.closed;
        if std::mem::replace(&mut self.interruptions, interruptions) != interruptions {
            self.set_interrupted(true);
        }

        self.set_interrupted(!router.is_shard_available(home) || failover.interrupted > 0);
    }

    fn set_interrupted(&mut self, is_interrupted: bool) {
        if std::mem::replace(&mut self.is_interrupted, is_interrupted) != is_interrupted {
            let server = server_name(self.process.node, self.worker);
            self.process.world.record(match is_interrupted {
                true => Event::Interrupted { server },
                false => Event::Resumed { server },
            });
        }
    }
}
