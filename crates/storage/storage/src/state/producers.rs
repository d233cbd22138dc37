//! Sequence checks for idempotent producers (KIP-98).

use std::collections::VecDeque;

use crate::engine::{Offset, Producer};

/// The most recent batches of an idempotent producer in one log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProducerState {
    /// The producer epoch.
    pub epoch: i16,
    /// At most [`PRODUCER_BATCHES_MAX`] batches, oldest first.
    pub batches: VecDeque<ProducerBatch>,
    /// See [`ProducerStatus::written_ms`](crate::ProducerStatus::written_ms).
    pub written_ms: i64,
}

/// The number of batches that a producer can have in flight, as with Kafka's
/// `max.in.flight.requests.per.connection`.
pub const PRODUCER_BATCHES_MAX: usize = 5;

/// One batch of a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerBatch {
    /// Sequence of its first record.
    pub first_sequence: i32,
    /// Sequence of its last record.
    pub last_sequence: i32,
    /// Offset of its first record.
    pub base: Offset,
    /// Offset of its last record.
    pub last: Offset,
}

/// The result of checking the sequence number of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SequenceCheck {
    /// The batch is the next in sequence.
    Append,
    /// The batch was already appended. Contains its first and last offset.
    Duplicate(Offset, Offset),
    /// A newer epoch has written.
    Fenced,
    /// There is a gap in the sequence.
    OutOfOrder,
}

impl ProducerState {
    /// Checks a batch against the state of its producer. An unknown producer (`None`) can start at
    /// any sequence number.
    pub fn check_sequence(window: Option<&Self>, producer: &Producer) -> SequenceCheck {
        let Some(window) = window else { return SequenceCheck::Append };
        if producer.epoch < window.epoch {
            return SequenceCheck::Fenced;
        }
        if producer.epoch > window.epoch {
            // The sequence numbers of a new epoch start at 0.
            return if producer.first_sequence == 0 {
                SequenceCheck::Append
            } else {
                SequenceCheck::OutOfOrder
            };
        }

        let last_sequence = last_sequence(producer);
        let is_same = |batch: &&ProducerBatch| {
            batch.first_sequence == producer.first_sequence && batch.last_sequence == last_sequence
        };
        if let Some(original) = window.batches.iter().find(is_same) {
            return SequenceCheck::Duplicate(original.base, original.last);
        }

        let expected = window.batches.back().map_or(0, |newest| wrapping(newest.last_sequence, 1));
        if producer.first_sequence == expected {
            SequenceCheck::Append
        } else {
            SequenceCheck::OutOfOrder
        }
    }

    /// Records an appended batch. A marker, which ends a transaction, has an effect only if it
    /// raises the epoch, which also clears the recorded batches.
    pub fn push(&mut self, producer: &Producer, base: Offset, last: Offset) {
        if producer.kind.is_marker() {
            if producer.epoch > self.epoch {
                *self = Self { epoch: producer.epoch, ..Self::default() };
            }
            return;
        }

        if producer.epoch != self.epoch {
            self.epoch = producer.epoch;
            self.batches.clear();
        }

        if self.batches.len() >= PRODUCER_BATCHES_MAX {
            self.batches.pop_front();
        }
        self.batches.push_back(ProducerBatch {
            first_sequence: producer.first_sequence,
            last_sequence: last_sequence(producer),
            base,
            last,
        });
    }
}

fn last_sequence(producer: &Producer) -> i32 {
    wrapping(producer.first_sequence, producer.count.saturating_sub(1))
}

/// Adds to a sequence number, which wraps from `i32::MAX` to 0.
fn wrapping(sequence: i32, add: i32) -> i32 {
    sequence.wrapping_add(add) & i32::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    fn producer(epoch: i16, first_sequence: i32, count: i32) -> Producer {
        Producer { id: 1, epoch, first_sequence, count, kind: crate::BatchKind::Idempotent }
    }

    #[test]
    fn check_sequence_detects_duplicates_gaps_and_fencing() {
        let mut window = ProducerState::default();
        assert_eq!(ProducerState::check_sequence(None, &producer(3, 77, 2)), SequenceCheck::Append);
        window.push(&producer(0, 0, 2), 10, 11);
        window.push(&producer(0, 2, 1), 12, 12);
        let check = |epoch, sequence, count| {
            ProducerState::check_sequence(Some(&window), &producer(epoch, sequence, count))
        };
        assert_eq!(check(0, 0, 2), SequenceCheck::Duplicate(10, 11));
        assert_eq!(check(0, 2, 1), SequenceCheck::Duplicate(12, 12));
        assert_eq!(check(0, 3, 5), SequenceCheck::Append);
        assert_eq!(check(0, 4, 1), SequenceCheck::OutOfOrder);
        assert_eq!(check(0, 0, 1), SequenceCheck::OutOfOrder);
        assert_eq!(check(1, 0, 1), SequenceCheck::Append);
        assert_eq!(check(1, 3, 1), SequenceCheck::OutOfOrder);
        window.push(&producer(2, 0, 1), 13, 13);
        assert_eq!(
            ProducerState::check_sequence(Some(&window), &producer(0, 3, 5)),
            SequenceCheck::Fenced
        );
    }

    #[test]
    fn sequences_wrap_to_zero() {
        let mut window = ProducerState::default();
        window.push(&producer(0, i32::MAX - 1, 3), 0, 2);
        assert_eq!(
            ProducerState::check_sequence(Some(&window), &producer(0, 1, 1)),
            SequenceCheck::Append
        );
    }

    #[test]
    fn producer_state_remembers_five_batches() {
        let mut window = ProducerState::default();
        for sequence in 0..6 {
            window.push(&producer(0, sequence, 1), sequence as u64, sequence as u64);
        }
        assert_eq!(
            ProducerState::check_sequence(Some(&window), &producer(0, 1, 1)),
            SequenceCheck::Duplicate(1, 1)
        );
        assert_eq!(
            ProducerState::check_sequence(Some(&window), &producer(0, 0, 1)),
            SequenceCheck::OutOfOrder
        );
    }
}
