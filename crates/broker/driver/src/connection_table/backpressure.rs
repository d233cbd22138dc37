//! The handling of a subscriber that reads more slowly than transient messages arrive (ADR 36).
//!
//! ```text
//!  pending output      protocol that drops       protocol that disconnects
//!  half of the limit,                            its publishers are paced
//!  alone or together
//!  the limit           new messages are dropped  the subscriber is disconnected
//! ```
//!
//! The pending output of a connection is its write buffer plus its inbox, which has the deliveries
//! that its session has yet to encode. To pace a publisher is to slow down the reads of its socket.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use broker_api::{ConnId, Delivery, Message, Notice, ShardId, SlowReceiver, log_client};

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

/// Records whether a large message raises a connection's limit. It does so from its arrival until
/// all pending output has been written.
#[inline]
fn track_large_message(connection: &mut Connection, is_large: bool, pending_bytes: usize) {
    if is_large {
        connection.has_large_message = true;
    } else if pending_bytes == 0 {
        connection.has_large_message = false;
    }
}

/// Returns the pending output up to which deliveries need no check against `limit`, because none
/// is large, is dropped or paces its publisher.
#[inline]
fn unchecked_bytes(settings: &Settings, policy: SlowReceiver, limit: usize) -> usize {
    let lowest_limit = limit.min(configured_limit(settings, policy));
    match policy {
        SlowReceiver::Close => lowest_limit / BEHIND_DIVISOR,
        SlowReceiver::Drop => lowest_limit / 2,
    }
}

/// Returns `true` if a connection's socket has taken none of its output for [`PROGRESS_TIMEOUT`].
#[inline]
fn has_stopped_reading(connection: &Connection, now: Instant) -> bool {
    let stalled_since = connection.write_buffer.as_ref().and_then(|output| output.stalled_since);
    stalled_since.is_some_and(|since| now >= since + PROGRESS_TIMEOUT)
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
        let write_buffer_bytes = connection.pending_bytes();
        let pending_bytes =
            write_buffer_bytes + connection.inbox.as_ref().map_or(0, |inbox| inbox.bytes);

        let is_large = bytes > configured_limit(settings, policy) / 2;
        track_large_message(connection, is_large, pending_bytes);
        let mut usual_limit = connection_limit(settings, policy, connection);
        if self.is_overloaded {
            usual_limit /= OVERLOAD_DIVISOR;
        }
        let limit = if delivery.retained {
            usual_limit.saturating_mul(RETAINED_FACTOR)
        } else {
            usual_limit
        };

        // `slow` is set once the subscriber is about to be disconnected for reading too slowly.
        let is_dropped = connection.slow || pending_bytes + bytes > limit;
        if let Some(inbox) = &mut connection.inbox {
            // The caller skips this function while the inbox stays within this size.
            inbox.admitted_bytes = if is_dropped {
                0
            } else {
                unchecked_bytes(settings, policy, usual_limit).saturating_sub(write_buffer_bytes)
            };
        }
        if is_dropped {
            if policy == SlowReceiver::Close && !connection.slow {
                connection.slow = true;
                self.push_event(conn, InboxEvent::Notice(Notice::SlowReceiver));
            }
            self.on_dropped(conn.slot, &delivery.message, "its pending output is at the limit");
            return false;
        }

        // Pacing only serves to save a subscriber that still reads from being disconnected.
        if policy == SlowReceiver::Close
            && !has_stopped_reading(connection, self.now.instant)
            && let Some(publisher) = delivery.message.publisher
        {
            self.pace_if_behind(publisher, conn.slot, pending_bytes, bytes, limit);
        }
        true
    }

    /// Paces a publisher once a subscriber has half of its limit pending, either alone or together
    /// with the publisher's other subscribers that are behind.
    #[inline]
    fn pace_if_behind(
        &mut self,
        publisher: ConnId,
        subscriber_slot: u32,
        pending_bytes: usize,
        delivery_bytes: usize,
        limit: usize,
    ) {
        if pending_bytes + delivery_bytes > limit / 2 {
            self.pace(publisher);
        } else if pending_bytes > limit / BEHIND_DIVISOR {
            let bytes_of_all_behind = self.backlog.add(publisher, subscriber_slot, pending_bytes);
            if bytes_of_all_behind > limit / 2 {
                self.pace(publisher);
            }
        }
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
        if let Some(shard_conns) = &mut self.shard_conns {
            // In a message from a leader on another node, the publisher's worker is marked so that
            // it matches none here. A client of another node that this worker serves has no socket.
            let is_from_remote_leader = worker >= self.worker_queues.len();
            let is_remote_client =
                publisher.worker == self.worker && self.slab.find(publisher).is_none();
            if is_from_remote_leader || is_remote_client {
                // The router tells the other node at the end of the iteration. `reading` is the
                // shard whose output is being read.
                shard_conns.paced.push((shard_conns.reading, publisher));
                return;
            }
        }

        // An in-process client has no socket to pause.
        let is_in_process = worker == self.worker_queues.local_index();
        if publisher.worker == self.worker {
            self.pace_on_this_worker(publisher);
        } else if !is_in_process {
            self.post(worker, WorkerMessage::Pace(publisher), MESSAGE_OVERHEAD);
        }
    }

    /// Slows down a publisher whose socket this worker reads, unless its session has ended.
    #[inline]
    fn pace_on_this_worker(&mut self, publisher: ConnId) {
        let Some(connection) = self.slab.find(publisher) else { return };
        if connection.session.is_none() {
            return;
        }

        let is_new_stall = self.rate_limiters.pace(publisher.slot, self.now.instant);
        if is_new_stall
            && let Some(totals) =
                self.shared.counters.protocols.get(usize::from(connection.protocol))
        {
            add(&totals.publisher_stalls, 1);
        }
    }

    /// Counts and logs a message that a connection does not receive.
    pub(crate) fn on_dropped(&mut self, slot: u32, message: &Message, cause: &str) {
        let Some(connection) = self.slab.get(slot) else { return };
        self.shared.counters.count_dropped(connection.protocol, message);
        if let Some(suppressed) = self.drop_log.admit(self.now.unix_ms) {
            let (name, client) = self.describe(slot);
            let bytes = message.record.size();
            log_client!(
                WARN,
                client,
                bytes,
                suppressed,
                "dropped a message for a {name} client: {cause}"
            );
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
