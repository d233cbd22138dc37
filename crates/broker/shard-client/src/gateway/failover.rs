//! Moves the connections of a gateway from the brokers that are gone to the next ones (ADR 88).

use broker_api::{ConnId, Now};

use super::Gateway;
use crate::client::Client;
use crate::resume::ResumeStep;
use crate::worker::WorkerSink;

/// The number of connections that one poll tells that their brokers are gone.
const LOST_PER_POLL: usize = 256;

/// The number of steps that one poll takes to restore connections.
const STEPS_PER_POLL: usize = 512;

impl Gateway {
    /// Like [`Gateway::connect`], for a connection whose session handles
    /// [`broker_api::Notice::Interrupted`]. It continues with the next brokers if it can.
    pub fn connect_resumable(&mut self, now: Now, conn: ConnId, client: Client) -> bool {
        let is_accepted = self.connect(now, conn, client.clone());
        if is_accepted {
            self.resumption.add(conn, client);
        }
        is_accepted
    }

    /// Records that a leader is opening its kernel, which takes long with many sessions.
    pub fn extend_wait(&mut self, now: Now) {
        self.resumption.extend_wait(now.instant);
    }

    /// Records that these connections have lost their brokers.
    pub(super) fn lose(&mut self, conns: Vec<ConnId>) {
        self.resumption.lose_brokers();
        self.lost.extend(conns);
    }

    /// Interrupts a connection if it has lost its brokers and has not been told yet. Returns `false`
    /// if it cannot survive a failover.
    #[inline]
    pub(super) fn interrupt_if_lost(
        &mut self,
        now: Now,
        conn: ConnId,
        worker: &mut dyn WorkerSink,
    ) -> bool {
        let Some(is_lost) = self.resumption.is_lost(conn) else { return false };
        if is_lost {
            // The closed brokers of this process are freed only after their last connection.
            self.unregister(now, conn, worker);
            self.resumption.interrupt(now, conn, worker);
        }
        true
    }

    /// Interrupts or closes some of the connections that have lost their brokers, and restores some
    /// of those that wait.
    pub(super) fn continue_failover(&mut self, now: Now, worker: &mut dyn WorkerSink) {
        for _ in 0..LOST_PER_POLL {
            let Some(conn) = self.lost.pop_front() else { break };
            if self.departed.remove(&conn) {
                // The client has closed during a handover, so there is no session to tell.
                self.unregister(now, conn, worker);
                continue;
            }
            let is_resumable = self.interrupt_if_lost(now, conn, worker);
            if !is_resumable {
                worker.notice(conn, broker_api::Notice::BrokerClosed);
            }
        }

        self.resumption.on_timeout(now, self.is_available(), worker);
        if !self.can_restore() {
            return;
        }

        // Restore the waiting connections on the new brokers, one request at a time.
        self.begin_batch();
        for _ in 0..STEPS_PER_POLL {
            // `None` does not end the loop, because some work produces no step.
            if let Some((conn, step)) = self.resumption.next_step(now, worker) {
                self.take_step(now, conn, step, worker);
            }
            if !self.can_restore() {
                break;
            }
        }
        self.end_batch(worker);
    }

    /// Returns `true` if there are steps, and brokers that can take them now.
    pub(super) fn can_restore(&self) -> bool {
        self.resumption.has_steps() && self.is_available() && !self.is_congested()
    }

    fn take_step(&mut self, now: Now, conn: ConnId, step: ResumeStep, worker: &mut dyn WorkerSink) {
        match step {
            ResumeStep::Connect(client) => self.reconnect(now, conn, client, worker),
            ResumeStep::Request((id, request)) => self.send(now, conn, id, request, worker),
            ResumeStep::Pause => self.set_paused(now, conn, true, worker),
            ResumeStep::Disconnect => {
                self.unregister(now, conn, worker);
                worker.release(conn);
            }
        }
    }

    /// Registers a waiting connection, with the checks that its worker has made for a new one.
    fn reconnect(&mut self, now: Now, conn: ConnId, client: Client, worker: &mut dyn WorkerSink) {
        let address = client.address.ip();
        let is_allowed =
            self.tenants().is_none_or(|tenants| tenants.is_address_allowed(address, now.unix_ms));
        let is_accepted = is_allowed && self.connect(now, conn, client);

        if is_accepted {
            if let Some(tenants) = self.tenants() {
                worker.set_rate_limit(conn, &tenants.rate_limits(conn));
            }
        } else if self.leader.is_closed() {
            // These brokers have closed too, so the connection waits for the next ones.
            self.set_epoch(None);
            self.lost.push_back(conn);
        } else {
            self.resumption.intercept(worker).on_refused(conn);
        }
    }
}
