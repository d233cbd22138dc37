//! The client side of the connections without sockets (ADR 49).

use std::sync::Arc;

use broker_api::ConnId;

use crate::shared::Shared;
use crate::transport::listener::ListenerInfo;
use crate::transport::memory::{MemoryPeer, MemorySocket, Pipe};
use crate::transport::socket::Socket;
use crate::transport::state::BridgedPeer;
use crate::worker_queue::{MESSAGE_OVERHEAD, WorkerMessage, WorkerQueues};

/// Opens connections to the workers of a driver and sends their input.
#[derive(Debug)]
pub struct MemoryNetwork<C> {
    worker_queues: Arc<WorkerQueues<C>>,
    shared: Arc<Shared>,
}

/// The client's end of a connection.
#[derive(Debug)]
pub struct MemoryClient(Arc<Pipe>);

impl<C> MemoryNetwork<C> {
    pub(crate) fn new(worker_queues: Arc<WorkerQueues<C>>, shared: Arc<Shared>) -> Self {
        Self { worker_queues, shared }
    }

    /// Opens a connection whose output goes to `peer` under the number `client`, which also selects
    /// the worker. Returns `None` if a connection limit or the overload level rejects it.
    pub fn connect(
        &self,
        info: ListenerInfo,
        client: u32,
        peer: Arc<dyn MemoryPeer>,
    ) -> Option<MemoryClient> {
        self.connect_bridged(info, client, peer, None)
    }

    /// Like [`Self::connect`], for a connection that can have other addresses or be outgoing.
    pub fn connect_bridged(
        &self,
        info: ListenerInfo,
        client: u32,
        peer: Arc<dyn MemoryPeer>,
        bridged: Option<BridgedPeer>,
    ) -> Option<MemoryClient> {
        let info = self.shared.admit(info)?;
        let pipe = Pipe::new(client, peer);
        let socket = Socket::Memory(MemorySocket(pipe.clone()));
        let message = WorkerMessage::Adopt(socket, info, bridged.map(Box::new));
        let worker = client as usize % self.worker_queues.local_index();
        self.worker_queues.send(worker, &mut vec![message], MESSAGE_OVERHEAD);
        Some(MemoryClient(pipe))
    }

    /// Sends bytes to the server. It never blocks.
    pub fn send(&self, client: &MemoryClient, bytes: &[u8]) {
        self.notify(client.0.send(bytes));
    }

    /// Closes the client's end of a connection.
    pub fn close(&self, client: MemoryClient) {
        self.notify(client.0.close());
    }

    /// Makes each worker call `observer` with its index after every event-loop iteration. Only the
    /// first observer is kept.
    pub fn observe_iterations(&self, observer: impl Fn(u16) + Send + Sync + 'static) {
        self.shared.memory_polls.observer.get_or_init(|| Box::new(observer));
    }

    fn notify(&self, conn: Option<ConnId>) {
        if let Some(conn) = conn
            && self.shared.memory_polls.push(conn)
        {
            self.worker_queues.wake(conn.worker);
        }
    }
}
