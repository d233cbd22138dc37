//! The peer's end of a connection to a server, and links that join two such ends.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use broker::{BrokerEvent, TenantId};
use bytes::{Bytes, BytesMut};
use driver::{BridgedPeer, ListenerInfo, MemoryClient, MemoryNetwork, MemoryPeer};

use crate::scheduler::{Actor, register, run_until_idle, wait_for};

type Network = MemoryNetwork<(TenantId, BrokerEvent)>;

/// The output of a session that the test has not read.
#[derive(Debug, Default)]
struct Received {
    bytes: Mutex<BytesMut>,
    is_closed: AtomicBool,
}

impl Received {
    fn bytes(&self) -> MutexGuard<'_, BytesMut> {
        self.bytes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl MemoryPeer for Received {
    fn on_data(&self, _: u32, bytes: &[u8]) {
        self.bytes().extend_from_slice(bytes);
    }

    fn on_close(&self, _: u32) {
        self.is_closed.store(true, Ordering::Relaxed);
    }
}

/// The peer's end of a connection. Dropping it closes the connection.
pub struct Connection {
    network: Network,
    /// `None` once this end is closed.
    client: Cell<Option<MemoryClient>>,
    received: Arc<Received>,
}

model::opaque_debug!(Connection);

impl Connection {
    pub(crate) fn open(network: Network, info: ListenerInfo, bridged: Option<BridgedPeer>) -> Self {
        let received = Arc::<Received>::default();
        let client = network.connect_bridged(info, 0, received.clone(), bridged);
        assert!(client.is_some(), "the server did not admit the connection");

        run_until_idle();
        Self { network, client: Cell::new(client), received }
    }

    /// Sends bytes, and runs the servers until they are idle.
    pub fn send(&self, bytes: impl AsRef<[u8]>) {
        self.write(bytes.as_ref());
        run_until_idle();
    }

    /// Sends bytes without running the servers, so it can be called in a task.
    pub fn write(&self, bytes: &[u8]) {
        let client = self.client.take();
        if let Some(client) = &client {
            self.network.send(client, bytes);
        }
        self.client.set(client);
    }

    /// Takes all bytes that have arrived.
    pub fn take(&self) -> Bytes {
        self.received.bytes().split().freeze()
    }

    /// Lets `decode` take a frame from the front of the bytes that have arrived.
    pub fn try_receive<T>(&self, decode: impl FnOnce(&mut BytesMut) -> Option<T>) -> Option<T> {
        decode(&mut self.received.bytes())
    }

    /// Lets time pass until `decode` returns a frame.
    #[track_caller]
    pub fn receive<T>(&self, mut decode: impl FnMut(&mut BytesMut) -> Option<T>) -> T {
        wait_for(|| {
            let frame = self.try_receive(&mut decode);
            assert!(frame.is_some() || !self.is_closed(), "the server has closed the connection");
            frame
        })
    }

    /// Returns `true` if the server has closed the connection.
    pub fn is_closed(&self) -> bool {
        self.received.is_closed.load(Ordering::Relaxed)
    }

    pub(crate) fn has_bytes(&self) -> bool {
        !self.received.bytes().is_empty()
    }

    fn close(&self) {
        if let Some(client) = self.client.take() {
            self.network.close(client);
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close();
    }
}

/// Passes the output of each of two sessions to the other. Dropping it closes both connections.
#[derive(Debug)]
#[must_use]
pub struct Link([Rc<Direction>; 2]);

#[derive(Debug)]
struct Direction {
    from: Rc<Connection>,
    to: Rc<Connection>,
    is_held: Cell<bool>,
    /// Whether the end of the input has been passed on.
    has_ended: Cell<bool>,
}

impl Link {
    /// Joins two connections.
    pub fn new(first: Connection, second: Connection) -> Self {
        let first = Rc::new(first);
        let second = Rc::new(second);
        let direction = |from, to| {
            register(Direction { from, to, is_held: Cell::new(false), has_ended: Cell::new(false) })
        };
        let link = Self([direction(first.clone(), second.clone()), direction(second, first)]);

        run_until_idle();
        link
    }

    /// Holds what the server of the first connection sends.
    pub fn hold_from_first(&self) {
        self.0[0].is_held.set(true);
    }

    /// Holds what the server of the second connection sends.
    pub fn hold_from_second(&self) {
        self.0[1].is_held.set(true);
    }

    /// Delivers the held bytes, and holds no further ones.
    pub fn release(&self) {
        self.0.iter().for_each(|direction| direction.is_held.set(false));
        run_until_idle();
    }

    /// Returns `true` if either server has closed its connection.
    pub fn is_closed(&self) -> bool {
        self.0.iter().any(|direction| direction.from.is_closed())
    }
}

impl Actor for Direction {
    fn run(&self) {
        if !self.has_work() {
            return;
        }

        self.to.write(&self.from.take());
        if self.from.is_closed() {
            self.to.close();
            self.has_ended.set(true);
        }
    }

    fn has_work(&self) -> bool {
        let is_open = !self.is_held.get() && !self.has_ended.get();
        is_open && (self.from.has_bytes() || self.from.is_closed())
    }
}
