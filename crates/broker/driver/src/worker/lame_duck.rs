//! Lame duck mode: a worker accepts no connections, notifies its clients, and then disconnects them
//! at the pace that [`Driver::lame_duck`](crate::Driver::lame_duck) sets. A cluster node that is
//! drained does the same, but keeps accepting. It also notifies its clients of other brokers.

use std::sync::atomic::Ordering;

use broker::ConnectionSink;
use broker_api::{ConnId, Notice};

use crate::broker_access::BrokerApi;
use crate::shared::LAME_DUCK_STEPS;
use crate::worker::Worker;

/// Maximum number of connections that one iteration notifies, and that it disconnects.
const CONNECTIONS_PER_ITERATION: usize = 2048;

/// The progress of one worker.
#[derive(Debug)]
pub(super) struct LameDuck {
    /// The connections that were open when the mode began.
    connections: Vec<ConnId>,
    notified: usize,
    disconnected: usize,
}

/// The progress of one worker in telling its clients that the brokers have changed.
#[derive(Debug, Default)]
pub(super) struct Announcement {
    /// The number of changes that the worker has seen.
    changes: usize,
    /// The connections that have not been notified of the last one.
    connections: Vec<ConnId>,
}

impl Announcement {
    /// Returns `true` while connections wait for their notice.
    pub(super) fn is_pending(&self) -> bool {
        !self.connections.is_empty()
    }
}

impl<R: BrokerApi> Worker<R> {
    /// Returns `true` unless accepting is paused, or a cluster node still waits for its settings from
    /// the leader.
    pub(super) fn can_accept(&self) -> bool {
        let shared = &self.table.shared;
        !shared.is_accept_paused.load(Ordering::Relaxed)
            && !shared.settings.node.get().topology.is_pending()
    }

    /// Keeps the workers from accepting connections until [`crate::Driver::start_accepting`].
    pub(crate) fn pause_accepting(&mut self) {
        self.table.shared.is_accept_paused.store(true, Ordering::Relaxed);
    }

    /// Enters or continues lame duck mode, if the server is in it.
    #[inline]
    pub(super) fn check_lame_duck(&mut self) {
        if let Some(step) = self.table.shared.lame_duck.load(Ordering::Relaxed).checked_sub(1) {
            self.continue_lame_duck(step);
        } else if self.lame_duck.is_some() {
            self.lame_duck = None;
        }

        let changes = self.table.shared.broker_changes.load(Ordering::Relaxed);
        if changes != self.announcement.changes || self.announcement.is_pending() {
            self.announce_brokers(changes);
        }
    }

    #[cold]
    fn announce_brokers(&mut self, changes: usize) {
        let table = &mut self.table;
        let state = &mut self.announcement;
        if state.changes != changes {
            state.changes = changes;
            state.connections = table.slab.slots().into_iter().map(|slot| table.id(slot)).collect();
        }

        let rest = state.connections.len().saturating_sub(CONNECTIONS_PER_ITERATION);
        for conn in state.connections.drain(rest..) {
            table.notice(conn, Notice::BrokersChanged);
        }
    }

    /// Notifies further clients, and disconnects the share `step / LAME_DUCK_STEPS` of all clients.
    #[cold]
    fn continue_lame_duck(&mut self, step: usize) {
        if !self.table.shared.keeps_accepting.load(Ordering::Relaxed) {
            self.acceptor = None;
        }

        let table = &mut self.table;
        let state = self.lame_duck.get_or_insert_with(|| {
            let connections = table.slab.slots().into_iter().map(|slot| table.id(slot)).collect();
            Box::new(LameDuck { connections, notified: 0, disconnected: 0 })
        });

        let LameDuck { connections, notified, disconnected } = &mut **state;
        // Sends a notice to the connections from index `sent_count` toward `target`, a limited
        // number per call, and advances `sent_count`.
        let mut send_up_to = |sent_count: &mut usize, target: usize, notice: Notice| {
            let end = target.clamp(*sent_count, *sent_count + CONNECTIONS_PER_ITERATION);
            // The table ignores the ids of connections that have closed.
            for conn in &connections[*sent_count..end] {
                table.notice(*conn, notice.clone());
            }
            *sent_count = end;
        };
        send_up_to(notified, connections.len(), Notice::LameDuck);

        // Disconnect the clients that are due with `Draining`, but only those already notified.
        let disconnect_target = (connections.len() * step).div_ceil(LAME_DUCK_STEPS);
        send_up_to(disconnected, disconnect_target.min(*notified), Notice::Draining);
    }
}
