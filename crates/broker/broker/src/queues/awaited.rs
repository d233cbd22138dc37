//! The ready messages of a queue that clients held at a handover (ADR 118).

use std::collections::BTreeMap;

/// The payload size of each message by its queue offset, and their sum.
#[derive(Debug, Default)]
pub(super) struct AwaitedMessages {
    sizes: BTreeMap<u64, u64>,
    bytes: u64,
}

impl AwaitedMessages {
    pub(super) fn insert(&mut self, queue_offset: u64, bytes: u64) {
        self.bytes += bytes;
        self.bytes -= self.sizes.insert(queue_offset, bytes).unwrap_or(0);
    }

    /// Returns `true` if the message was awaited.
    pub(super) fn remove(&mut self, queue_offset: u64) -> bool {
        let removed = self.sizes.remove(&queue_offset);
        self.bytes -= removed.unwrap_or(0);
        removed.is_some()
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(super) fn contains(&self, queue_offset: u64) -> bool {
        self.sizes.contains_key(&queue_offset)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sizes.is_empty()
    }

    /// Returns the highest queue offset.
    pub(super) fn last(&self) -> Option<u64> {
        self.sizes.last_key_value().map(|(queue_offset, _)| *queue_offset)
    }

    /// Subtracts these messages from a number of messages and their payload bytes.
    pub(super) fn subtract_from(&self, messages: u64, bytes: u64) -> (u64, u64) {
        (messages.saturating_sub(self.sizes.len() as u64), bytes.saturating_sub(self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_counts_towards_the_limits_again_when_it_is_no_longer_awaited() {
        let mut awaited = AwaitedMessages::default();
        awaited.insert(1, 10);
        awaited.insert(2, 20);
        assert_eq!(awaited.subtract_from(3, 35), (1, 5));
        assert!(awaited.remove(2) && !awaited.remove(2));
        assert_eq!(awaited.subtract_from(3, 35), (2, 25));
        awaited.clear();
        assert_eq!(awaited.subtract_from(3, 35), (3, 35));
    }
}
