//! One I/O worker of a node. It connects sessions and shard connections to its router, as the
//! driver does.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use broker::{ConnectionSink, Fallback, KernelSlot, LocalReplicas};
use broker_api::{
    ConnId, Input, Node, Notice, Now, Outbox, Peer, Protocol, SYNC_SERVICE, Session, ShardId,
};
use bytes::{Bytes, BytesMut};
use consensus::Leadership;
use consensus::simulation::{elapsed, sleep};
use driver::StoppingConnections;
use leafnode::{Dialed, Leafnode};
use shard_client::{
    Client, Gateway, HandoverStep, NodeUploads, Output, ShardConnectionError, ShardConnectionId,
    ShardRouter, UploadAccess, WorkerSink,
};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use crate::clock::timeout;
use crate::direct_routes::DirectRoutes;
use crate::sink::Sink;
use crate::world::{
    PerShard, PlantedFault, Port, Process, SITE_PORT, Sender, WorkerEvent, WorkerSenders, node_name,
};
use crate::{kernel, network};

/// The longest time until a worker learns of a new leader.
const LEADER_POLL: Duration = Duration::from_millis(250);
/// The shortest time between two attempts to reach the leader of a shard.
const DIAL_INTERVAL: Duration = Duration::from_millis(100);
/// A router gives up the requests for a shard after five seconds. The margin covers the time
/// between two iterations.
const LONG_OUTAGE: Duration = Duration::from_secs(4);
/// The number of iterations in a row that a deadline in the past can cause.
const OVERDUE_MAX: u32 = 100;
/// A worker is preempted at one of this many opportunities, if its node has other workers.
const PREEMPTION_INTERVAL: usize = 8;

/// Describes a connection of a protocol to a port.
fn client_of(protocol: &dyn Protocol, port: u16) -> Client {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    Client { routing: protocol.shard_routing(), ..Client::new(address, port) }
}

struct Connection {
    stream: u64,
    socket: Sender,
    session: Box<dyn Session>,
    input: BytesMut,
    is_input_paused: bool,
    are_deliveries_paused: bool,
    /// The number of requests that await a reply.
    in_flight: u32,
}

pub(crate) struct Worker {
    process: Process,
    index: u16,
    workers: WorkerSenders,
    router: ShardRouter,
    direct_routes: DirectRoutes,
    sink: Sink,
    protocols: Arc<[Box<dyn Protocol>]>,
    settings: Arc<Node>,
    connections: BTreeMap<ConnId, Connection>,
    shard_conns: BTreeMap<u64, (ShardConnectionId, Sender)>,
    leaderships: PerShard<Option<Leadership>>,
    /// The step of a handover that is in progress, and the sender whose drop reports its end.
    handovers: PerShard<Option<(HandoverStep, UnboundedSender<()>)>>,
    stopping: StoppingConnections,
    is_draining: bool,
    /// The sender whose drop reports that all sessions have been told of the shutdown.
    drained: Option<UnboundedSender<()>>,
    next_dial: PerShard<Duration>,
    /// The last time at which each shard was available.
    available_at: PerShard<Duration>,
    /// The number of resumed connections that the report has.
    resumed: u64,
    replicas: Arc<LocalReplicas>,
    /// The bytes read from them and their fallbacks, as the last iteration has found them.
    replica_counts: (u64, u64),
    now: Now,
}

impl Worker {
    pub(crate) fn new(
        process: &Process,
        index: u16,
        slots: &[Arc<KernelSlot>],
        replicas: &Arc<LocalReplicas>,
        uploads: Option<Arc<NodeUploads>>,
        workers: WorkerSenders,
    ) -> Self {
        let mut router = ShardRouter::new(index, slots[0].dispatcher(index), Arc::default());
        for (shard, slot) in process.world.shards().zip(slots).skip(1) {
            router.add_shard(shard, slot.dispatcher(index));
        }
        let senders = workers.clone();
        let post = Arc::new(move |wakeup| senders.send(index, WorkerEvent::Replica(wakeup)));
        router.enable_replica_reads(replicas.clone(), post);
        if let Some(node) = uploads {
            let senders = workers.clone();
            let wake = Arc::new(move || senders.send(index, WorkerEvent::ObjectProgress));
            router.enable_uploads(&UploadAccess { node, wake });
        }

        let settings = Node { name: node_name(process.node), ..kernel::settings(&process.world) };
        Self {
            process: process.clone(),
            index,
            now: process.enter(),
            direct_routes: DirectRoutes::enable(&mut router, process, index, workers.clone()),
            router,
            sink: Sink::new(index, workers.clone()),
            workers,
            protocols: kernel::protocols(),
            settings: Arc::new(settings),
            replicas: replicas.clone(),
            replica_counts: (0, 0),
            connections: BTreeMap::new(),
            shard_conns: BTreeMap::new(),
            leaderships: PerShard::default(),
            handovers: PerShard::default(),
            stopping: StoppingConnections::default(),
            is_draining: false,
            drained: None,
            next_dial: PerShard::default(),
            available_at: PerShard::default(),
            resumed: 0,
        }
    }

    pub(crate) async fn run(mut self, mut events: UnboundedReceiver<WorkerEvent>) {
        let mut overdue = 0;
        loop {
            let sessions = self.connections.values().filter_map(|it| it.session.deadline());
            let due = sessions.chain(self.router.deadline()).min();
            let wait = due.map_or(LEADER_POLL, |due| due.duration_since(self.now.instant));
            overdue = if wait.is_zero() { overdue + 1 } else { 0 };
            if overdue == OVERDUE_MAX {
                self.process.world.fail(format!("a worker of node {} spins", self.process.node));
            }
            let wait = wait.clamp(Duration::from_micros(100), LEADER_POLL);
            let mut next = timeout(wait, events.recv()).await.flatten();
            self.process.wait_while_paused().await;
            self.now = self.process.enter();
            self.check_quorums();
            while let Some(event) = next {
                self.allow_preemption().await;
                self.handle(event);
                self.deliver_outputs();
                next = events.try_recv().ok();
            }
            self.expire_sessions();
            self.end_stopped_connections();
            self.process.world.shards().for_each(|shard| self.find_leader(shard));
            self.finish_iteration();
            self.record_outages();
            self.record_replica_reads();
            // The driver writes to its sockets before it passes output to the other workers.
            self.allow_preemption().await;
            self.sink.flush();
        }
    }

    fn check_quorums(&mut self) {
        for shard in self.process.world.shards() {
            if let Some(leadership) = &self.leaderships[shard] {
                self.router.set_stalled(shard, !leadership.has_quorum());
            }
        }
    }

    fn record_outages(&mut self) {
        for shard in self.process.world.shards().skip(1) {
            if elapsed() >= self.available_at[shard] + LONG_OUTAGE {
                self.process.machine(|machine| machine.long_outage_at = Some(elapsed()));
            }
            if self.router.is_shard_available(shard) {
                self.available_at[shard] = elapsed();
            }
        }
    }

    fn record_replica_reads(&mut self) {
        let fallbacks = Fallback::ALL.into_iter().map(|it| self.replicas.fallbacks(it)).sum();
        let bytes = self.replicas.read_bytes();
        let (bytes_before, fallbacks_before) =
            std::mem::replace(&mut self.replica_counts, (bytes, fallbacks));
        if bytes > bytes_before {
            self.process.world.count("reads of followers");
        }
        if fallbacks > fallbacks_before {
            self.process.world.count("fallbacks to the leader");
        }
    }

    /// Sometimes lets the other workers run ahead, as the scheduler of an operating system does.
    async fn allow_preemption(&mut self) {
        let world = &self.process.world;
        if world.workers > 1 && world.below(PREEMPTION_INTERVAL) == 0 {
            sleep(world.millis(0..world.choose(&[1, 1, 1, 5]))).await;
            self.process.wait_while_paused().await;
            self.now = self.process.enter();
        }
    }

    fn handle(&mut self, event: WorkerEvent) {
        let now = self.now;
        let sink = &mut self.sink;

        match event {
            WorkerEvent::Accepted(stream, Port::ShardConnection(shard, node), socket) => {
                self.shard_conns
                    .insert(stream, (self.router.accept(now, shard, &node_name(node)), socket));
            }
            WorkerEvent::Accepted(stream, Port::Peer(node), socket) => {
                let shard_conn = self.router.accept_peer(now, &node_name(node));
                self.shard_conns.insert(stream, (shard_conn, socket));
            }
            WorkerEvent::Accepted(_, Port::Client(..), _) if self.is_draining => {}
            WorkerEvent::Accepted(stream, Port::Client(protocol, port), socket) => {
                self.accept(stream, protocol, port, socket);
            }
            WorkerEvent::Dialed(stream, socket, protocol, dialed) => {
                self.open_link(stream, socket, &protocol, *dialed);
            }
            WorkerEvent::Received(stream, data) => self.receive(stream, data),
            WorkerEvent::Broker(shard, tenant, event) => {
                self.router.on_event(now, shard, (tenant, event), sink);
            }
            WorkerEvent::Replica(wakeup) => self.router.on_replica_wakeup(now, wakeup, sink),
            // The router looks at its objects at the end of the iteration.
            WorkerEvent::ObjectProgress => {}
            WorkerEvent::FromLocalClients(input) => input.apply(now, &mut self.router, sink),
            WorkerEvent::Output(shard, conn, output) => {
                self.process.world.count("outputs between workers");
                self.router.forward(now, shard, conn, *output, sink);
            }
            WorkerEvent::Epoch(shard, leadership) => {
                self.router.set_epoch(shard, leadership.as_ref().map(Leadership::epoch));
                self.leaderships[shard] = leadership;
            }
            WorkerEvent::Handover(shard, step, done) => {
                self.router.start_handover_step(shard, step);
                self.handovers[shard] = Some((step, done));
            }
            WorkerEvent::Drain(done) => {
                self.is_draining = true;
                self.drained = Some(done);
                self.connections.keys().for_each(|conn| sink.notice(*conn, Notice::Draining));
            }
            WorkerEvent::Confirmed(_, _, false)
                if self.process.world.planted == Some(PlantedFault::IgnoredEpochEnd) => {}
            WorkerEvent::Confirmed(shard, round, is_leader) => {
                self.router.on_confirmed(now, shard, round, is_leader, sink);
            }
        }
    }

    fn accept(&mut self, stream: u64, protocol: &str, port: u16, socket: Sender) {
        let protocols = self.protocols.clone();
        let protocol = protocols.iter().find(|known| known.name() == protocol);
        let protocol = protocol.expect("the clients use known protocols");
        let client = client_of(&**protocol, port);
        self.open_session(stream, socket, client, protocol.survives_failover(), |now, peer| {
            protocol.open(now, peer)
        });
    }

    fn open_link(&mut self, stream: u64, socket: Sender, protocol: &Leafnode, dialed: Dialed) {
        let identity = Some(service::privileged_identity(SYNC_SERVICE));
        let client = Client { identity, ..client_of(protocol, SITE_PORT) };
        self.open_session(stream, socket, client, false, |now, peer| {
            protocol.open_outgoing(now, peer, dialed)
        });
    }

    fn open_session(
        &mut self,
        stream: u64,
        socket: Sender,
        client: Client,
        is_resumable: bool,
        open: impl FnOnce(Now, Peer) -> Box<dyn Session>,
    ) {
        let conn = self.sink.reserve();
        let peer = Peer {
            remote: client.address,
            local: client.address,
            listener_port: 0,
            seed: kernel::random_seed(&self.process.world),
            conn,
            auth_required: false,
            encrypted: false,
            node: self.settings.clone(),
        };
        let session = open(self.now, peer);

        let is_admitted = match is_resumable {
            true => self.router.connect_resumable(self.now, conn, client),
            false => self.router.connect(self.now, conn, client),
        };
        if !is_admitted {
            return self.sink.release(conn);
        }

        let connection = Connection {
            stream,
            socket,
            session,
            input: BytesMut::new(),
            is_input_paused: false,
            are_deliveries_paused: false,
            in_flight: 0,
        };
        self.connections.insert(conn, connection);
        self.feed(conn, Some(Input::Opened));
    }

    fn receive(&mut self, stream: u64, data: Option<Bytes>) {
        if let Some((shard_conn, _)) = self.shard_conns.get(&stream) {
            return match data {
                Some(data) => self.router.receive(self.now, *shard_conn, &data, &mut self.sink),
                None => self.router.close_shard_conn(*shard_conn, ShardConnectionError::Ended),
            };
        }
        let found = self.connections.iter_mut().find(|(_, it)| it.stream == stream);
        let Some((&conn, connection)) = found else { return };
        let Some(data) = data else { return self.close(conn) };
        connection.input.extend_from_slice(&data);
        if !connection.is_input_paused && !self.stopping.contains(conn.slot) {
            self.feed(conn, None);
        }
    }

    /// Passes an input to a session. `None` stands for the bytes that it has not consumed.
    fn feed(&mut self, conn: ConnId, input: Option<Input<'_>>) {
        let Some(connection) = self.connections.get_mut(&conn) else { return };
        let now = self.now;
        if let Some(Input::Reply(id, _)) = &input {
            connection.in_flight -= 1;
            self.stopping.on_reply(conn.slot, *id);
        }
        if matches!(input, Some(Input::Notice(Notice::Draining)))
            && !self.stopping.admit_notice(now.instant, conn.slot)
        {
            return;
        }

        let mut out = Outbox::new();
        let was_paused = connection.is_input_paused;
        let result = match input {
            Some(input) => connection.session.handle(now, input, &mut out),
            None => connection.session.handle(now, Input::Bytes(&mut connection.input), &mut out),
        };
        connection.is_input_paused = out.take_pause();
        let has_resumed = was_paused && !connection.is_input_paused && !connection.input.is_empty();
        if !out.has_no_frames() {
            connection.socket.send(out.take_bytes());
        }
        let is_paused = out.take_deliveries_paused();
        if std::mem::replace(&mut connection.are_deliveries_paused, is_paused) != is_paused {
            self.router.set_paused(now, conn, is_paused, &mut self.sink);
        }
        for (id, request) in out.requests {
            if let Some(id) = id {
                connection.in_flight += 1;
                self.stopping.on_request(conn.slot, id, &request);
            }
            self.router.request(now, conn, id, request, &mut self.sink);
        }
        if result.is_err() {
            self.close(conn);
        } else if has_resumed && !self.stopping.contains(conn.slot) {
            self.feed(conn, None);
        }
    }

    fn close(&mut self, conn: ConnId) {
        let Some(mut connection) = self.connections.remove(&conn) else { return };
        self.stopping.remove(conn.slot);
        let mut out = Outbox::new();
        let _ = connection.session.handle(self.now, Input::End, &mut out);
        for (_, request) in out.requests {
            self.router.request(self.now, conn, None, request, &mut self.sink);
        }
        self.router.disconnect(self.now, conn, &mut self.sink);
        self.sink.release(conn);
    }

    fn deliver_outputs(&mut self) {
        while let Some((conn, output)) = self.sink.next_output() {
            match output {
                Output::Delivery(delivery) => self.feed(conn, Some(Input::Deliveries(&[delivery]))),
                Output::Reply(id, reply) => self.feed(conn, Some(Input::Reply(id, reply))),
                Output::Notice(notice) => {
                    let is_last = matches!(notice, Notice::BrokerClosed | Notice::Kicked);
                    self.feed(conn, Some(Input::Notice(notice)));
                    if is_last {
                        self.close(conn);
                    }
                }
            }
        }
    }

    fn expire_sessions(&mut self) {
        let is_due =
            |it: &Connection| it.session.deadline().is_some_and(|at| at <= self.now.instant);
        let due = self.connections.iter().filter(|(_, connection)| is_due(connection));
        for conn in due.map(|(conn, _)| *conn).collect::<Vec<_>>() {
            self.feed(conn, Some(Input::Timeout));
        }
    }

    fn end_stopped_connections(&mut self) {
        let find = |slot| {
            let found = self.connections.iter().find(|(conn, _)| conn.slot == slot);
            found.expect("a closed connection does not stop")
        };
        for slot in self.stopping.take_due(self.now.instant, |slot| find(slot).1.in_flight) {
            self.sink.notice(*find(slot).0, Notice::Draining);
        }
        if self.stopping.is_empty() {
            self.drained = None;
        }
    }

    fn find_leader(&mut self, shard: ShardId) {
        let world = &self.process.world;
        let own = self.process.node;
        let Some(leader) = world.leader(shard).filter(|leader| *leader != own) else { return };
        // Only a node that hears from a leader can know it.
        if world.state().partitions.contains(&(leader, own)) {
            return;
        }
        let name = node_name(leader);
        self.router.set_leader(shard, &name);
        if !self.router.needs_shard_conn(shard) || elapsed() < self.next_dial[shard] {
            return;
        }
        self.next_dial[shard] = elapsed() + DIAL_INTERVAL;
        let stream = world.next_id();
        let workers = self.workers.clone();
        let index = self.index;
        let deliver = move |data| workers.send(index, WorkerEvent::Received(stream, data));
        let from = Some(&self.process);
        if let Some(socket) =
            network::connect(world, from, leader, Port::ShardConnection(shard, own), deliver)
        {
            self.shard_conns.insert(stream, (self.router.dial(self.now, shard, &name), socket));
        }
    }

    fn finish_iteration(&mut self) {
        loop {
            self.router.step(self.now, &mut self.sink);
            if !self.sink.has_output() && !self.router.has_work() {
                break;
            }
            self.deliver_outputs();
        }

        for shard in self.process.world.shards() {
            let completed = self.router.gateway(shard).and_then(Gateway::completed_handover_step);
            self.handovers[shard].take_if(|(step, _)| completed == Some(*step));
        }

        let resumed = self.router.stats().failover.resumed;
        for _ in std::mem::replace(&mut self.resumed, resumed)..resumed {
            self.process.world.count("resumed connections");
        }

        self.shard_conns.extend(self.direct_routes.dial(&mut self.router));
        for (shard_conn, socket) in self.shard_conns.values() {
            if self.process.world.has_zones {
                self.router.enable_compression(*shard_conn);
            }
            while let output @ [_, ..] = self.router.output(*shard_conn) {
                let count = output.len();
                socket.send(output.to_vec());
                self.router.consume(*shard_conn, count);
            }
        }
        for closed in self.router.take_closed() {
            self.shard_conns.retain(|_, (shard_conn, _)| *shard_conn != closed.shard_conn);
            self.direct_routes.on_closed(&closed);
        }
        self.direct_routes.report(&self.router);

        while let Some((shard, round)) = self.router.take_confirm() {
            let workers = self.workers.clone();
            let index = self.index;
            let done = move |is_leader| {
                workers.send(index, WorkerEvent::Confirmed(shard, round, is_leader))
            };
            match &self.leaderships[shard] {
                _ if self.process.world.planted == Some(PlantedFault::UnconfirmedRead) => {
                    done(true)
                }
                Some(leadership) => leadership.confirm(Box::new(done)),
                None => done(false),
            }
        }
    }
}
