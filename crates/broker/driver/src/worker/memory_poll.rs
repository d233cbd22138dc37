//! The readiness events of connections without sockets (ADR 49).

use std::time::Duration;

use broker_api::ConnId;
use mio::Events;

use crate::broker_access::BrokerApi;
use crate::clock::read_clocks;
use crate::transport::socket::Socket;
use crate::worker::Worker;
use crate::worker::event_loop::{EVENTS, PollMode};

impl<R: BrokerApi> Worker<R> {
    /// Runs one iteration without waiting.
    pub(crate) fn step(&mut self) {
        // The time since the last step was idle, and must not count as overload.
        self.now = read_clocks();
        self.iterate(&mut Events::with_capacity(EVENTS), PollMode::NonBlocking);
    }

    /// Returns `true` if the next iteration would not wait.
    pub(crate) fn has_work(&self) -> bool {
        self.table.shared.memory_polls.has_events(self.table.worker)
            || self.timeout() == Some(Duration::ZERO)
    }

    /// Reports the end of an iteration, and returns the poll timeout in place of `timeout`.
    pub(super) fn before_memory_poll(&self, timeout: Option<Duration>) -> Option<Duration> {
        let polls = &self.table.shared.memory_polls;
        let worker = self.table.worker;
        if let Some(observer) = polls.observer.get() {
            observer(worker);
        }
        if polls.has_events(worker) { Some(Duration::ZERO) } else { timeout }
    }

    /// Handles as many events as one poll of the sockets returns.
    pub(super) fn poll_memory(&mut self) {
        for conn in self.table.shared.memory_polls.take(self.table.worker, EVENTS) {
            self.on_memory_event(conn);
        }
    }

    /// Queues a connection without a socket that may have input.
    pub(super) fn on_memory_event(&mut self, conn: ConnId) {
        let Some(connection) = self.table.slab.find(conn) else { return };
        let Socket::Memory(socket) = &connection.socket else { return };
        connection.readable = true;
        connection.hangup = socket.is_closed();
        self.table.queue(conn.slot);
    }
}
