//! The queue of messages that wait for capacity in the client's send window.
//!
//! Messages of all QoS levels share the queue, so that none overtakes another (ADR 42). Beyond the
//! memory limits, a stored message is queued as its offset only, and is read again when it reaches
//! the front:
//!
//! ```text
//! message | message | offsets 17, 18, 21 | QoS 0 message | offsets 22, 25
//! ```

use std::collections::VecDeque;
use std::sync::Arc;

use broker_api::{DeliveryTag, Reread};
use model::limits::Limits;
use roaring::RoaringTreemap;

use super::{MIN_CAPACITY, Outgoing};

/// Retained deliveries pause when the queue exceeds its limits divided by this value.
const NEAR_CAPACITY_DIVISOR: usize = 4;
/// Maximum number of messages per [`Reread`] request.
const REREAD_MAX: usize = 256;
/// Estimated size of an offset, and of an empty set of offsets.
const OFFSET_BYTES: usize = 2;
const OFFSET_SET_BYTES: usize = 512;
/// Estimated size of a queued message without its record.
const MESSAGE_OVERHEAD: usize = 400;

#[derive(Debug)]
enum Entry {
    Message(Outgoing),
    /// Consecutive stored messages, as the offsets in each log. No set is empty.
    Offsets(Vec<(u64, RoaringTreemap)>),
}

/// Messages in send order.
#[derive(Debug, Default)]
pub(crate) struct SendQueue {
    entries: VecDeque<Entry>,
    /// Number of messages that the broker does not pace.
    live: usize,
    /// Total size of those messages.
    live_bytes: usize,
    /// Size of those that cannot be read again, including their overhead.
    transient_bytes: usize,
    /// Estimated size of the offsets.
    offset_bytes: usize,
    /// Memory charged for all messages.
    memory: usize,
    /// A [`Reread`] request for the first entry is in flight.
    is_reading: bool,
}

impl SendQueue {
    /// Returns `true` if another stored message can be kept in memory. The first one always fits,
    /// because the message size limit bounds it.
    pub(crate) fn has_capacity(&self, outgoing: &Outgoing, limits: &Limits) -> bool {
        let bytes = self.live_bytes + outgoing.message.record.size();
        self.live == 0
            || (self.live < limits.max_queued_messages && bytes <= limits.max_pending_bytes)
    }

    /// Returns `true` if another message that cannot be read again fits. The first one always does.
    pub(crate) fn has_transient_capacity(&self, outgoing: &Outgoing, limits: &Limits) -> bool {
        self.transient_bytes == 0
            || self.transient_bytes + transient_size(outgoing) <= limits.max_pending_bytes
    }

    /// Returns `true` if the queue is full enough that the broker should pause deliveries.
    pub(crate) fn is_near_capacity(&self, limits: &Limits) -> bool {
        self.live > limits.max_queued_messages / NEAR_CAPACITY_DIVISOR
            || self.live_bytes > limits.max_pending_bytes / NEAR_CAPACITY_DIVISOR
    }

    /// Returns the approximate memory use of the queued messages.
    pub(crate) fn memory(&self) -> usize {
        self.memory + self.offset_bytes
    }

    pub(crate) fn push(&mut self, outgoing: Outgoing) {
        let entry = self.charge(outgoing);
        self.entries.push_back(entry);
    }

    /// Queues a stored message as its offset. Returns `false` if the offsets now exceed their
    /// limit. The offset is queued even then.
    pub(crate) fn push_offset(&mut self, position: DeliveryTag, limits: &Limits) -> bool {
        if !matches!(self.entries.back(), Some(Entry::Offsets(_))) {
            self.entries.push_back(Entry::Offsets(Vec::new()));
        }

        if let Some(Entry::Offsets(logs)) = self.entries.back_mut() {
            let known = logs.iter().position(|(source, _)| *source == position.source);
            let index = known.unwrap_or_else(|| {
                self.offset_bytes += OFFSET_SET_BYTES;
                logs.push((position.source, RoaringTreemap::new()));
                logs.len() - 1
            });
            let (_, offsets) = &mut logs[index];
            let is_new = offsets.insert(position.offset);
            if is_new {
                self.offset_bytes += OFFSET_BYTES;
            }
        }

        // A transient message cannot be read again, so it is queued whole and can force a new set
        // of offsets behind it. Raise the limit, so that this overhead does not disconnect the
        // client.
        self.offset_bytes <= limits.max_pending_bytes + 2 * self.transient_bytes
    }

    /// Returns the request for the first messages if they are queued as offsets, unless it is
    /// already in flight.
    pub(crate) fn next_reread(&mut self) -> Option<Reread> {
        let Entry::Offsets(logs) = self.entries.front()? else { return None };
        if self.is_reading {
            return None;
        }
        let (source, offsets) = logs.first()?;
        self.is_reading = true;
        Some(Reread { source: *source, offsets: offsets.iter().take(REREAD_MAX).collect() })
    }

    /// Replaces the first `covered` offsets with their messages.
    pub(crate) fn on_reread(&mut self, covered: usize, messages: Vec<Outgoing>) {
        self.is_reading = false;
        let Some(Entry::Offsets(logs)) = self.entries.front_mut() else { return };
        let Some((_, offsets)) = logs.first_mut() else { return };

        if let Some(last) = offsets.iter().take(covered).next_back() {
            let removed = usize::try_from(offsets.remove_range(..=last)).unwrap_or(covered);
            self.offset_bytes -= removed * OFFSET_BYTES;
        }
        if offsets.is_empty() {
            logs.remove(0);
            self.offset_bytes -= OFFSET_SET_BYTES;
        }
        if logs.is_empty() {
            self.entries.pop_front();
        }

        for outgoing in messages.into_iter().rev() {
            let entry = self.charge(outgoing);
            self.entries.push_front(entry);
        }
    }

    /// Adds a message to the queue's totals, and returns its entry.
    fn charge(&mut self, mut outgoing: Outgoing) -> Entry {
        // Split the cost among the queues that share the message. The delivery holds one more
        // reference.
        let sharers = (Arc::strong_count(&outgoing.message) - 1).max(1);
        let share = (MESSAGE_OVERHEAD + outgoing.message.record.size()) / sharers;
        outgoing.memory = u32::try_from(size_of::<Outgoing>() + share).unwrap_or(u32::MAX);
        self.memory += outgoing.memory as usize;
        if outgoing.is_live() {
            self.live += 1;
            self.live_bytes += outgoing.message.record.size();
        }
        self.transient_bytes += transient_size(&outgoing);
        Entry::Message(outgoing)
    }

    fn uncharge(&mut self, outgoing: &Outgoing) {
        self.memory -= outgoing.memory as usize;
        if outgoing.is_live() {
            self.live -= 1;
            self.live_bytes -= outgoing.message.record.size();
        }
        self.transient_bytes -= transient_size(outgoing);
    }

    /// Takes the first message if it is in memory and `can_send` accepts it.
    pub(crate) fn pop_if(&mut self, can_send: impl FnOnce(&Outgoing) -> bool) -> Option<Outgoing> {
        let is_ready =
            |entry: &mut Entry| matches!(entry, Entry::Message(first) if can_send(first));
        let Entry::Message(outgoing) = self.entries.pop_front_if(is_ready)? else { return None };
        self.uncharge(&outgoing);
        if self.entries.is_empty() && self.entries.capacity() > MIN_CAPACITY {
            self.entries.shrink_to(MIN_CAPACITY);
        }
        Some(outgoing)
    }

    /// Removes the messages in memory for which `keep` returns `false`.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&Outgoing) -> bool) {
        for entry in std::mem::take(&mut self.entries) {
            match entry {
                Entry::Message(outgoing) if !keep(&outgoing) => self.uncharge(&outgoing),
                Entry::Message(_) | Entry::Offsets(_) => self.entries.push_back(entry),
            }
        }
    }

    /// Iterates over the messages in memory.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Outgoing> {
        self.entries.iter().filter_map(|entry| match entry {
            Entry::Message(outgoing) => Some(outgoing),
            Entry::Offsets(_) => None,
        })
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

/// Returns the bytes that a message counts towards the limit for messages that cannot be read again.
fn transient_size(outgoing: &Outgoing) -> usize {
    if outgoing.is_transient { MESSAGE_OVERHEAD + outgoing.message.record.size() } else { 0 }
}
