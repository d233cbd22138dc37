//! The table through which a message crosses a shard connection once, however many receivers it has
//! there.
//!
//! Both ends keep the same first-in, first-out list, and deliveries refer to a message by its
//! number. The leader removes a message when nothing else refers to it, so a broadcast stays in the
//! table between its slices.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use broker_api::{ConnId, Message};
use hashbrown::HashMap;

use crate::error::ShardConnectionError;

/// The number of messages, and their size, above which the oldest are removed.
const MESSAGES_MAX: usize = 4096;
const BYTES_MAX: usize = 16 << 20;

/// The number of messages that stay regardless of their size. A broadcast interleaves this many.
const MESSAGES_MIN: usize = 16;

/// The time without a delivery after which a message is removed.
const IDLE_MAX: Duration = Duration::from_secs(2);

/// The bit in [`ConnId::worker`] that marks a publisher's id as one on the leader.
const ON_LEADER: u16 = 1 << 15;

/// Returns the id on the leader, if `publisher` belongs to a message that has crossed a shard
/// connection.
pub(crate) fn publisher_on_leader(publisher: ConnId) -> Option<ConnId> {
    let worker = publisher.worker;
    (worker & ON_LEADER != 0).then_some(ConnId { worker: worker & !ON_LEADER, ..publisher })
}

/// Keeps the publisher of a received message from being mistaken for a connection of this node.
pub(crate) fn mark_publisher_as_remote(message: &mut Message) {
    if let Some(publisher) = &mut message.publisher {
        publisher.worker |= ON_LEADER;
    }
}

/// The leader's side of the table.
#[derive(Debug, Default)]
pub(crate) struct SentMessages {
    entries: VecDeque<SentMessage>,
    /// The number of the first entry.
    first: u64,
    /// The numbers by the address of the message. An entry keeps the address from being reused.
    numbers: HashMap<usize, u64>,
    bytes: usize,
}

#[derive(Debug)]
struct SentMessage {
    message: Weak<Message>,
    /// The fields that can be set after a message was sent.
    late_fields: [bool; 2],
    bytes: usize,
    used_at: Instant,
}

fn late_fields(message: &Message) -> [bool; 2] {
    [message.position.get().is_some(), message.reply_alias.get().is_some()]
}

impl SentMessages {
    /// Returns the number of a message that the other end has.
    pub(crate) fn find(&mut self, now: Instant, message: &Arc<Message>) -> Option<u64> {
        let number = *self.numbers.get(&Arc::as_ptr(message).addr())?;
        let entry = self.entries.get_mut(usize::try_from(number - self.first).ok()?)?;
        entry.used_at = now;
        (entry.late_fields == late_fields(message)).then_some(number)
    }

    /// Adds a message that `encode` sends, and returns its number and its encoded size.
    pub(crate) fn insert<E>(
        &mut self,
        now: Instant,
        message: &Arc<Message>,
        encode: impl FnOnce() -> Result<usize, E>,
    ) -> Result<(u64, usize), E> {
        // Another worker can set these fields at any time, so they are read before the encoding.
        let late_fields = late_fields(message);
        let bytes = encode()?;

        let number = self.first + self.entries.len() as u64;
        self.numbers.insert(Arc::as_ptr(message).addr(), number);
        let message = Arc::downgrade(message);
        self.entries.push_back(SentMessage { message, late_fields, bytes, used_at: now });
        self.bytes += bytes;
        Ok((number, bytes))
    }

    /// Returns `true` if the table exceeds its limits.
    pub(crate) fn is_full(&self) -> bool {
        let count = self.entries.len();
        count > MESSAGES_MAX || (count > MESSAGES_MIN && self.bytes > BYTES_MAX)
    }

    /// Removes the oldest messages that are not needed or do not fit, and returns their number.
    pub(crate) fn evict(&mut self, now: Instant) -> usize {
        let before = self.entries.len();
        while let Some(entry) = self.entries.front() {
            let is_needed = entry.message.strong_count() > 0 && now < entry.used_at + IDLE_MAX;
            if is_needed && !self.is_full() {
                break;
            }

            // Remove the lookup by address only if it refers to this entry, whose number is
            // `first`. If the message was sent again, it refers to the newer entry.
            let address = entry.message.as_ptr().addr();
            if self.numbers.get(&address) == Some(&self.first) {
                self.numbers.remove(&address);
            }
            self.bytes -= entry.bytes;
            self.entries.pop_front();
            self.first += 1;
        }

        debug_assert!(!self.entries.is_empty() || self.bytes == 0, "an empty table has no bytes");
        before - self.entries.len()
    }

    pub(crate) fn memory(&self) -> usize {
        self.entries.capacity() * 2 * size_of::<SentMessage>()
            + self.entries.len() * size_of::<Message>()
    }
}

/// The broker node's side of the table.
#[derive(Debug, Default)]
pub(crate) struct ReceivedMessages {
    /// The messages with their sizes. `None` stands for one that could not be decoded.
    entries: VecDeque<(Option<Arc<Message>>, usize)>,
    /// The number of the first entry.
    first: u64,
    bytes: usize,
}

impl ReceivedMessages {
    pub(crate) fn push(
        &mut self,
        message: Option<Message>,
        bytes: usize,
    ) -> Result<(), ShardConnectionError> {
        let count = self.entries.len();
        if count > MESSAGES_MAX || (count > MESSAGES_MIN && self.bytes > BYTES_MAX) {
            return Err(ShardConnectionError::Violation("the message table exceeds its limit"));
        }
        self.bytes += bytes;
        self.entries.push_back((message.map(Arc::new), bytes));
        Ok(())
    }

    pub(crate) fn get(&self, number: u64) -> Option<&Arc<Message>> {
        self.entries.get(usize::try_from(number.checked_sub(self.first)?).ok()?)?.0.as_ref()
    }

    /// Removes the oldest messages.
    pub(crate) fn forget(&mut self, count: usize) -> Result<(), ShardConnectionError> {
        if count > self.entries.len() {
            return Err(ShardConnectionError::Violation(
                "it removed a message that it had not sent",
            ));
        }
        self.bytes -= self.entries.drain(..count).map(|(_, bytes)| bytes).sum::<usize>();
        self.first += count as u64;
        debug_assert!(!self.entries.is_empty() || self.bytes == 0, "an empty table has no bytes");
        Ok(())
    }

    pub(crate) fn memory(&self) -> usize {
        self.bytes + self.entries.len() * size_of::<Message>()
    }
}
