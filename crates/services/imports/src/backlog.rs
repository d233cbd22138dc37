//! The messages that wait for the task of an import. The I/O workers add them.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use broker_api::{Delivery, Message};
use driver::DeliveryQueue;
use service::MemoryCharge;
use tokio::sync::Notify;

use crate::status::{DropCause, ImportEntry};

/// The size of a backlog from which its publishers are slowed down.
const PACE_BYTES: usize = 4 << 20;
/// Maximum size of the messages, and of the responses, that wait for one import. One message can be
/// larger.
const BACKLOG_BYTES_MAX: usize = 64 << 20;
/// The number of messages for which an empty backlog keeps its allocation.
const IDLE_CAPACITY: usize = 64;

/// A queue of messages that counts against the memory budget.
#[derive(Debug)]
pub(crate) struct Backlog {
    entry: Arc<ImportEntry>,
    state: Mutex<State>,
    filled: Notify,
}

#[derive(Debug)]
struct State {
    /// Each message with the memory that is charged for it.
    messages: VecDeque<(Arc<Message>, usize)>,
    charge: MemoryCharge,
}

impl Backlog {
    pub(crate) fn new(entry: Arc<ImportEntry>, charge: MemoryCharge) -> Self {
        let state = Mutex::new(State { messages: VecDeque::new(), charge });
        Self { entry, state, filled: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn pop(&self) -> Option<Arc<Message>> {
        let mut state = self.lock();
        let Some((message, bytes)) = state.messages.pop_front() else {
            state.messages.shrink_to(IDLE_CAPACITY);
            return None;
        };
        state.charge.release(bytes);
        Some(message)
    }

    /// Waits until a message can be taken. This method is cancel safe.
    pub(crate) async fn ready(&self) {
        while self.is_empty() {
            self.filled.notified().await;
        }
    }

    fn is_empty(&self) -> bool {
        self.lock().messages.is_empty()
    }
}

impl DeliveryQueue for Backlog {
    /// Adds or drops a message. Returns `true` if its publisher should be slowed down.
    fn push(&self, delivery: Delivery) -> bool {
        let message = delivery.message;
        // As in nats-server, a tenant does not pass on the streams that it has imported.
        if message.record.properties.as_ref().is_some_and(|properties| properties.is_imported) {
            return false;
        }

        let bytes = message.memory();
        let mut state = self.lock();
        let waiting_bytes = state.charge.bytes();
        let is_charged = waiting_bytes < BACKLOG_BYTES_MAX && state.charge.try_add(bytes).is_ok();
        if !is_charged {
            drop(state);
            self.entry.count_drops(DropCause::Overload, 1, "its backlog or the memory is full");
            // Slow the publisher down only if messages are waiting. Otherwise this tenant has no
            // memory, which must not affect the publishers of another one.
            return waiting_bytes > 0;
        }

        state.messages.push_back((message, bytes));
        drop(state);
        if waiting_bytes == 0 {
            self.filled.notify_one();
        }
        waiting_bytes > PACE_BYTES
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        let count = self.lock().messages.len();
        self.entry.count_drops(DropCause::Rejected, count, "the import has ended");
    }
}
