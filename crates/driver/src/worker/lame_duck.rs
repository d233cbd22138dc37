//! Lame duck mode: a worker accepts no connections, notifies its clients, and then disconnects them
//! at the pace that [`Driver::lame_duck`](crate::Driver::lame_duck) sets.

use std::sync::atomic::Ordering;

use broker::ConnectionSink;
use protocol::{ConnId, Notice};

use crate::broker_api::BrokerApi;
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

impl<R: BrokerApi> Worker<R> {
    /// Enters or continues lame duck mode, if the server is in it.
    #[inline]
    pub(super) fn check_lame_duck(&mut self) {
        if let Some(step) = self.table.shared.lame_duck.load(Ordering::Relaxed).checked_sub(1) {
            self.continue_lame_duck(step);
        }
    }

    #[cold]
    fn continue_lame_duck(&mut self, step: usize) {
        self.acceptor = None;
        let table = &mut self.table;
        let state = self.lame_duck.get_or_insert_with(|| {
            let connections = table.slab.slots().into_iter().map(|slot| table.id(slot)).collect();
            Box::new(LameDuck { connections, notified: 0, disconnected: 0 })
        });
        let LameDuck { connections, notified, disconnected } = &mut **state;
        let mut send = |done: &mut usize, target: usize, notice: Notice| {
            let end = target.clamp(*done, *done + CONNECTIONS_PER_ITERATION);
            // The table ignores the ids of connections that have closed.
            for conn in &connections[*done..end] {
                table.notice(*conn, notice.clone());
            }
            *done = end;
        };
        send(notified, connections.len(), Notice::LameDuck);
        let due = (connections.len() * step).div_ceil(LAME_DUCK_STEPS);
        send(disconnected, due.min(*notified), Notice::Draining);
    }
}
