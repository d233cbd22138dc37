//! The handling of a subscriber that reads more slowly than transient messages arrive (ADR 36).
//!
//! ```text
//!  pending output      protocol that drops       protocol that disconnects
//!  half of the limit,                            its publishers are paced
//!  alone or together
//!  the limit           new messages are dropped  the subscriber is disconnected
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use broker_api::{ConnId, Delivery, Message, Notice, ShardId, SlowReceiver};

use crate::connection::{Connection, InboxEvent};
use crate::connection_table::ConnectionTable;
use crate::shared::Settings;
use crate::telemetry::metrics::add;
use crate::worker_queue::{DeliveryQueue, MESSAGE_OVERHEAD, WorkerMessage};

/// Multiplier of the pending-bytes limit for retained messages, which arrive in a burst after a
/// subscription.
const RETAINED_FACTOR: usize = 8;

/// Divisor of the pending-bytes limit under overload.
const OVERLOAD_DIVISOR: usize = 8;

/// A subscriber with this fraction of its limit counts towards the [`PublisherBacklog`], which can
/// reach half of the limit. Otherwise each subscriber of a burst would buffer that half.
const BEHIND_DIVISOR: usize = 32;

/// A subscriber that has read nothing for this long no longer slows its publishers down.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// The pending output of the subscribers that are behind, among those that one publisher reaches in a
/// row. The other connections do not count, because they must not slow that publisher down.
#[derive(Debug, Default)]
pub(super) struct PublisherBacklog {
    publisher: Option<ConnId>,
    slots: Vec<u32>,
    bytes: usize,
}

impl PublisherBacklog {
    /// Counts a subscriber, unless it is counted already, and returns the sum in bytes.
    fn add(&mut self, publisher: ConnId, slot: u32, bytes: usize) -> usize {
        if self.publisher != Some(publisher) {
            self.publisher = Some(publisher);
            self.slots.clear();
            self.bytes = 0;
        }
        if self.slots.len() < BEHIND_DIVISOR && !self.slots.contains(&slot) {
            self.slots.push(slot);
            self.bytes += bytes;
        }
        self.bytes
    }

    /// Starts a new sum, because the pending output has changed.
    pub(super) fn reset(&mut self) {
        self.publisher = None;
    }
}

/// Returns the configured limit of pending output for a protocol with this policy.
fn configured_limit(settings: &Settings, policy: SlowReceiver) -> usize {
    match policy {
        SlowReceiver::Drop => settings.limits.max_pending_bytes.load(Ordering::Relaxed),
        SlowReceiver::Close => settings.limits.slow_consumer_bytes.load(Ordering::Relaxed),
    }
}

/// Returns a connection's limit of pending output. One large message is allowed in addition to the
/// configured limit, so that the limit does not depend on the message size.
#[inline]
fn connection_limit(settings: &Settings, policy: SlowReceiver, connection: &Connection) -> usize {
    let extra =
        if connection.has_large_message { settings.node.get().limits.max_message_bytes } else { 0 };
    configured_limit(settings, policy).saturating_add(extra)
}

impl<C> ConnectionTable<C> {
    /// Returns a connection's limit of pending output in bytes.
    pub(crate) fn pending_limit(&mut self, slot: u32) -> usize {
        let Some(connection) = self.slab.get(slot) else { return 0 };
        let policy = self.policies.get(usize::from(connection.protocol));
        connection_limit(&self.shared.settings, policy.copied().unwrap_or_default(), connection)
    }

    /// Returns `true` if a subscriber can take a transient delivery of `bytes` bytes, and paces the
    /// publisher if needed. Otherwise the delivery is counted as dropped.
    #[inline(never)]
    pub(super) fn admit_transient(
        &mut self,
        conn: ConnId,
        delivery: &Delivery,
        bytes: usize,
    ) -> bool {
        let Some(connection) = self.slab.get(conn.slot) else { return false };
        let settings = &self.shared.settings;
        let policy =
            self.policies.get(usize::from(connection.protocol)).copied().unwrap_or_default();
        let disconnects_at_limit = policy == SlowReceiver::Close;
        let write_buffer_bytes = connection.pending_bytes();
        let waiting = write_buffer_bytes + connection.inbox.as_ref().map_or(0, |inbox| inbox.bytes);

        // A large message raises the limit until all waiting output has been written.
        let is_large = bytes > configured_limit(settings, policy) / 2;
        connection.has_large_message = is_large || (connection.has_large_message && waiting > 0);
        let mut limit = connection_limit(settings, policy, connection);
        if self.is_overloaded {
            limit /= OVERLOAD_DIVISOR;
        }

        // Up to `unchecked_bytes` of waiting output, nothing is dropped or paced. What the write
        // buffer leaves of this amount becomes `inbox.admitted_bytes` below. The caller skips this
        // function while the inbox stays within that size.
        let divisor = if disconnects_at_limit { BEHIND_DIVISOR } else { 2 };
        let unchecked_bytes = limit.min(configured_limit(settings, policy)) / divisor;

        if delivery.retained {
            limit = limit.saturating_mul(RETAINED_FACTOR);
        }
        // `slow` is set once the subscriber is about to be disconnected for reading too slowly.
        let is_dropped = connection.slow || waiting + bytes > limit;
        if is_dropped {
            if let Some(inbox) = &mut connection.inbox {
                // Check the next delivery too, whatever its size.
                inbox.admitted_bytes = 0;
            }
            if disconnects_at_limit && !connection.slow {
                connection.slow = true;
                self.push_event(conn, InboxEvent::Notice(Notice::SlowReceiver));
            }
            self.on_dropped(conn.slot, &delivery.message, "its pending output is at the limit");
            return false;
        }
        if let Some(inbox) = &mut connection.inbox {
            inbox.admitted_bytes = unchecked_bytes.saturating_sub(write_buffer_bytes);
        }

        // The publisher is paced once this subscriber has half of the limit, either alone or
        // together with the publisher's other subscribers that are behind.
        let is_far_behind = waiting + bytes > limit / 2;
        if disconnects_at_limit && (is_far_behind || waiting > limit / BEHIND_DIVISOR) {
            let last_progress_at =
                connection.write_buffer.as_ref().and_then(|output| output.stalled_since);
            let is_reading =
                last_progress_at.is_none_or(|time| self.now.instant < time + PROGRESS_TIMEOUT);
            // Do not pace for a subscriber that has stopped reading. `backlog.add` records this
            // subscriber, and returns the waiting bytes of all those that are behind.
            if is_reading
                && let Some(publisher) = delivery.message.publisher
                && (is_far_behind || self.backlog.add(publisher, conn.slot, waiting) > limit / 2)
            {
                self.pace(publisher);
            }
        }
        true
    }

    /// Returns the queue of a receiver that is a local client and has its own.
    #[inline]
    pub(super) fn diversion(&self, shard: ShardId, conn: ConnId) -> Option<Arc<dyn DeliveryQueue>> {
        let is_local_client = usize::from(conn.worker) + 1 == self.outgoing.len();
        if is_local_client { self.worker_queues.diversion((shard, conn)) } else { None }
    }

    /// Passes a delivery to the queue of a local client, and paces the publisher if needed.
    #[cold]
    pub(super) fn push_diverted(&mut self, queue: &dyn DeliveryQueue, delivery: Delivery) {
        let publisher = delivery.message.publisher;
        if queue.push(delivery)
            && let Some(publisher) = publisher
        {
            self.pace(publisher);
        }
    }

    /// Slows down a publisher, on whichever worker it is.
    pub(crate) fn pace(&mut self, publisher: ConnId) {
        // A publisher often reaches many slow subscribers in a row. Pace it only for the first.
        if self.last_paced == Some(publisher) {
            return;
        }
        self.last_paced = Some(publisher);

        let worker = usize::from(publisher.worker);
        #[cfg(feature = "cluster")]
        if let Some(shard_conns) = &mut self.shard_conns
            && (worker >= self.worker_queues.len()
                || (publisher.worker == self.worker && self.slab.find(publisher).is_none()))
        {
            // The publisher has no socket here: its id is one on the leader, or that of a remote
            // connection. The router passes the request on at the end of the iteration.
            shard_conns.paced.push((shard_conns.reading, publisher));
            return;
        }

        if publisher.worker != self.worker {
            // Tell the publisher's worker. Skip an in-process client, which has no socket to pause.
            if worker != self.worker_queues.local_index() {
                self.post(worker, WorkerMessage::Pace(publisher), MESSAGE_OVERHEAD);
            }
        } else if let Some(connection) = self.slab.find(publisher)
            && connection.session.is_some()
        {
            let is_new_stall = self.rate_limiters.pace(publisher.slot, self.now.instant);
            if is_new_stall
                && let Some(totals) =
                    self.shared.counters.protocols.get(usize::from(connection.protocol))
            {
                add(&totals.publisher_stalls, 1);
            }
        }
    }

    /// Counts and logs a message that a connection does not receive.
    pub(crate) fn on_dropped(&mut self, slot: u32, message: &Message, cause: &str) {
        let Some(connection) = self.slab.get(slot) else { return };
        self.shared.counters.count_dropped(connection.protocol, message);
        if let Some(suppressed) = self.drop_log.admit(self.now.unix_ms) {
            let (name, peer) = self.describe(slot);
            let bytes = message.record.size();
            tracing::warn!(%peer, bytes, suppressed, "dropped a message for a {name} client: {cause}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_counts_each_subscriber_once_and_only_for_its_publisher() {
        let [first, second] = [1, 2].map(|slot| ConnId { worker: 0, slot, generation: 0 });
        let mut backlog = PublisherBacklog::default();
        assert_eq!([7, 8, 7].map(|slot| backlog.add(first, slot, 100)), [100, 200, 200]);
        assert_eq!(backlog.add(second, 9, 30), 30);
        backlog.reset();
        assert_eq!(backlog.add(second, 9, 10), 10);
    }
}
