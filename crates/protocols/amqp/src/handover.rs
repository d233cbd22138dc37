//! Continues a connection with the next leader of a cluster after a planned handover (ADR 118).
//!
//! The node restores the login, the prefetch limits and the consumers. Whatever the old leader had only
//! in memory is gone, so a connection that relies on it closes. Client libraries then declare it again.

use broker_api::DeliveryTag;
use bytes::Bytes;

use crate::channel::ChannelSlot;
use crate::connection::OpenConnection;
use crate::session::Context;

/// The number of queue names that a connection remembers. With more, it always closes at a handover.
const REMEMBERED_QUEUES: usize = 16;

/// The queues and exchanges of a connection that are not stored.
#[derive(Debug, Default)]
pub struct TransientTopology {
    /// The queues that the connection has declared and not deleted.
    queues: Vec<Bytes>,
    /// It has used such an exchange, or has declared more queues.
    has_others: bool,
}

impl TransientTopology {
    /// Records a transient or exclusive queue.
    pub fn add_queue(&mut self, name: &[u8]) {
        if self.queues.iter().any(|known| known == name) {
            return;
        }
        if self.queues.len() < REMEMBERED_QUEUES {
            self.queues.push(Bytes::copy_from_slice(name));
        } else {
            self.has_others = true;
        }
    }

    /// Records the deletion of a queue.
    pub fn remove_queue(&mut self, name: &[u8]) {
        self.queues.retain(|known| known != name);
    }

    /// Records the use of a transient exchange.
    pub fn add_exchange(&mut self) {
        self.has_others = true;
    }

    /// Returns `true` if the connection can continue after a handover.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty() && !self.has_others
    }

    /// Returns the memory use in bytes.
    pub fn memory(&self) -> usize {
        self.queues.iter().map(|name| size_of::<Bytes>() + name.len()).sum()
    }
}

impl OpenConnection {
    /// Prepares for the next leader. The client can still acknowledge the transient messages that it has,
    /// but the next leader uses their tags for other messages.
    pub(crate) fn on_handover(&mut self, cx: &mut Context<'_>) {
        let detach = |tag: &mut DeliveryTag| {
            if !tag.is_stable() {
                *tag = DeliveryTag::LOST;
            }
        };
        for slot in self.channels.values_mut() {
            let ChannelSlot::Open(channel) = slot else { continue };
            channel.unacked.tags_mut().for_each(detach);
            let settled = channel.transaction.iter_mut().flat_map(|open| &mut open.settled);
            settled.filter_map(|(entry, _)| entry.tag.as_mut()).for_each(detach);
        }

        // The next leader reports it if it blocks publishers too.
        self.set_blocked(cx, false);
    }
}
