//! Tests of the turns with a broker whose every piece of work uses up a turn. They compare the order
//! of the pieces, so a slow machine does not change their results.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use broker::DEFAULT_TENANT_ID;
use broker_api::{
    Close, ConnId, Input, Notice, Now, Outbox, Request, RequestId, ServiceRequest, Session,
};

use super::*;
use crate::broker_access::WorkerSink;
use crate::connection::{Connection, Phase};
use crate::transport::socket::Socket;
use crate::worker::event_loop::tests::worker_with;
use crate::worker_queue::MESSAGE_OVERHEAD;

const BUSY: TenantId = 1;
const OTHER: TenantId = 2;
/// The number of pieces of the busy tenant, and the slot of the other tenant's connection.
const PIECES: u32 = 10;

/// Records the tenant of each request and event.
#[derive(Default)]
struct SlowBroker {
    pieces: Vec<TenantId>,
}

impl SlowBroker {
    fn work(&mut self, tenant: TenantId) {
        self.pieces.push(tenant);
        std::thread::sleep(TURN);
    }
}

impl BrokerApi for SlowBroker {
    type Completion = TenantId;

    fn event(tenant: &TenantId) -> (TenantId, Option<&BrokerEvent>) {
        (*tenant, None)
    }

    fn tenant(&self, conn: ConnId) -> TenantId {
        if conn.slot < PIECES { BUSY } else { OTHER }
    }

    fn request(
        &mut self,
        _: Now,
        conn: ConnId,
        _: Option<RequestId>,
        _: Request,
        _: &mut dyn WorkerSink,
    ) {
        self.work(self.tenant(conn));
    }

    fn complete(&mut self, _: Now, tenant: TenantId, _: &mut dyn WorkerSink) {
        self.work(tenant);
    }

    fn on_disconnect(&mut self, _: Now, _: ConnId, _: &mut dyn WorkerSink) {}

    fn set_paused(&mut self, _: Now, _: ConnId, _: bool, _: &mut dyn WorkerSink) {}

    fn deadline(&self) -> Option<Instant> {
        None
    }

    fn post_due_timers(&mut self, _: Now) {}
}

/// Makes one request for each input.
struct RequestingSession;

impl Session for RequestingSession {
    fn handle(&mut self, _: Now, input: Input<'_>, out: &mut Outbox) -> Result<(), Close> {
        if let Input::Bytes(bytes) = input {
            bytes.clear();
        }
        out.requests.push((None, Request::Service(ServiceRequest::InitProducerId)));
        Ok(())
    }

    fn deadline(&self) -> Option<Instant> {
        None
    }
}

/// Returns a worker with the connections of both tenants, and their other ends.
fn worker() -> (Worker<SlowBroker>, Vec<UnixStream>) {
    let mut worker = worker_with(SlowBroker::default());
    let mut clients = Vec::new();
    for _ in 0..=PIECES {
        let (client, socket) = UnixStream::pair().expect("file descriptors are available");
        socket.set_nonblocking(true).expect("the socket is open");
        let socket = Socket::System(mio::net::TcpStream::from_std(OwnedFd::from(socket).into()));
        worker.table.slab.insert(Connection {
            session: Some(Box::new(RequestingSession)),
            phase: Phase::Reported,
            ..Connection::new(socket, None, None, 0)
        });
        clients.push(client);
    }
    (worker, clients)
}

fn send_input(worker: &mut Worker<SlowBroker>, slot: u32) {
    let connection = worker.table.slab.get(slot).expect("the test has added the connection");
    connection.buffered = Some(Box::new("x".into()));
    connection.has_unparsed = true;
    worker.table.queue(slot);
}

fn iterate(worker: &mut Worker<SlowBroker>) {
    worker.receive();
    worker.run_turns();
}

fn finish_work(worker: &mut Worker<SlowBroker>) {
    iterate(worker);
    while !worker.scheduler.tenants().is_empty() || !worker.table.ready.is_empty() {
        assert_eq!(worker.timeout(), Some(Duration::ZERO));
        iterate(worker);
    }
}

/// Asserts that input which arrives during the first piece of the busy tenant waits for at most one
/// more, and that the busy tenant then completes its work.
fn assert_other_tenant_is_served(mut worker: Worker<SlowBroker>) {
    while worker.broker.pieces.is_empty() {
        iterate(&mut worker);
    }
    send_input(&mut worker, PIECES);
    finish_work(&mut worker);

    let pieces = &worker.broker.pieces;
    assert!(pieces[..3].contains(&OTHER), "{pieces:?}");
    assert_eq!(pieces.len(), PIECES as usize + 1);
}

#[test]
fn events_of_a_tenant_share_its_turns() {
    let (worker, _clients) = worker();
    (0..PIECES).for_each(|_| worker.table.worker_queues.complete(0, BUSY));
    assert_other_tenant_is_served(worker);
}

#[test]
fn connections_of_a_tenant_share_its_turns() {
    let (mut worker, _clients) = worker();
    (0..PIECES).for_each(|slot| send_input(&mut worker, slot));
    assert_other_tenant_is_served(worker);
}

#[test]
fn inboxes_of_a_tenant_share_its_turns() {
    let (mut worker, _clients) = worker();
    (0..PIECES).for_each(|slot| worker.table.notice(worker.id(slot), Notice::BrokersChanged));
    assert_other_tenant_is_served(worker);
}

#[test]
fn output_of_another_worker_does_not_overtake_a_waiting_event() {
    let (mut worker, _clients) = worker();
    let queues = worker.table.worker_queues.clone();
    queues.complete(0, BUSY);
    queues.push(0, WorkerMessage::Notice(worker.id(0), Notice::BrokersChanged));
    worker.receive();
    assert!(worker.table.with_inbox.is_empty());
}

#[test]
fn backlog_of_a_tenant_stops_only_its_own_clients_on_other_workers() {
    let (mut worker, _clients) = worker();
    let queues = worker.table.worker_queues.clone();
    let congested = || [BUSY, OTHER, DEFAULT_TENANT_ID].map(|id| queues.others_congested(1, id));
    worker.scheduler.work(BUSY).stage = Stage::Inboxes { rounds_left: 0 };

    let closed = ConnId { generation: 1, ..worker.id(0) };
    for _ in 0..=CONGESTED_BYTES / MESSAGE_OVERHEAD {
        worker.keep_for_turn(BUSY, WorkerMessage::Notice(closed, Notice::BrokersChanged));
    }
    assert_eq!(congested(), [true, false, false]);

    finish_work(&mut worker);
    assert_eq!(congested(), [false; 3]);
}
