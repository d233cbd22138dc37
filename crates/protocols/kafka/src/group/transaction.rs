//! The state of one transactional id, and its storage format (ADR 76).
//!
//! ```text
//! Empty --> Ongoing --> Ending(commit or abort) --markers--> Ended --> Ongoing ...
//! ```
//!
//! A row is written when a producer initializes, when it registers partitions or offsets, and when
//! the transaction is decided. A transaction that a batch has begun needs no row, because the
//! partitions report it at startup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bytes::Bytes;
use kafka_codec::Text;

use super::context::ReplyTo;
use super::limits::TRANSACTIONAL_ID_IDLE_TIME;
use super::offsets::{CommittedOffset, OffsetKey};
use crate::internal::{self, TopicPartition, encoded};

/// The start of the key of a transaction's row. No key of an offset starts with it.
pub(super) const ROW_PREFIX: &[u8] = b"\xffT";
/// The estimated memory of a transaction, and of a partition or offset without its names.
pub(super) const TRANSACTION_BYTES: usize = 768;
pub(super) const ENTRY_BYTES: usize = 256;

/// A producer ID and an epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ProducerEpoch {
    pub(super) id: i64,
    pub(super) epoch: i16,
}

impl ProducerEpoch {
    /// The value that stands for no producer in a row or a response.
    pub(super) const NONE: Self = Self::new(-1, -1);

    pub(super) const fn new(id: i64, epoch: i16) -> Self {
        Self { id, epoch }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum TransactionState {
    #[default]
    Empty,
    Ongoing,
    /// The transaction is decided, and its markers are being written.
    Ending {
        is_commit: bool,
    },
    Ended {
        is_commit: bool,
    },
}

impl TransactionState {
    pub(super) const ALL: [Self; 6] = [
        Self::Empty,
        Self::Ongoing,
        Self::Ending { is_commit: true },
        Self::Ending { is_commit: false },
        Self::Ended { is_commit: true },
        Self::Ended { is_commit: false },
    ];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Ongoing => "Ongoing",
            Self::Ending { is_commit: true } => "PrepareCommit",
            Self::Ending { is_commit: false } => "PrepareAbort",
            Self::Ended { is_commit: true } => "CompleteCommit",
            Self::Ended { is_commit: false } => "CompleteAbort",
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Transaction {
    pub(super) producer: ProducerEpoch,
    /// The previous producer, if it may still retry the request that has replaced it.
    pub(super) previous: Option<ProducerEpoch>,
    pub(super) state: TransactionState,
    /// A transaction has ended without raising the epoch (transaction version 1), so records of the
    /// current epoch can belong to it.
    pub(super) has_ended_in_epoch: bool,
    pub(super) timeout_ms: i32,
    /// The Unix times of the start of the transaction, and of the last change of state.
    pub(super) started_ms: i64,
    pub(super) updated_ms: i64,
    pub(super) partitions: BTreeSet<(Text, i32)>,
    pub(super) offsets: BTreeMap<OffsetKey, CommittedOffset>,
    /// The estimated memory of `partitions` and `offsets`.
    pub(super) entry_bytes: usize,
    /// The EndTxn requests that wait for the markers.
    pub(super) waiters: Vec<ReplyTo>,
    /// The reply to an operator's abort, which waits for the markers too.
    pub(super) abort_reply: Option<(broker_api::Requester, Bytes)>,
    /// The time at which the transaction times out, or the unused id expires.
    pub(super) deadline: Option<Instant>,
    /// The time under which it is in the set of timers. It is never later than `deadline`.
    pub(super) timer_at: Option<Instant>,
    /// The time of the last request that has found the id in memory.
    pub(super) used_at: Option<Instant>,
}

encoded! {
    struct OffsetRow {
        group: Text,
        topic: Text,
        partition: i32,
        value: Bytes,
    }

    struct TransactionRow {
        format: i8,
        producer_id: i64,
        epoch: i16,
        previous_id: i64,
        previous_epoch: i16,
        /// 0 is empty, 1 ongoing, 2 committed and 3 aborted.
        state: i8,
        reuses_epoch: bool,
        timeout_ms: i32,
        started_ms: i64,
        updated_ms: i64,
        partitions: Vec<TopicPartition>,
        offsets: Vec<OffsetRow>,
    }
}

const FORMAT: i8 = 1;
/// The epoch of an id that [`fence_transaction_row`] has fenced. No producer ever gets it.
pub(super) const FENCED_EPOCH: i16 = i16::MAX;

/// Returns the new value of a row of the group coordinator after a loss of stored data, or `None` if it
/// does not change. The producer is fenced, and its transaction is aborted unless it was committed.
///
/// This applies to an idle id too, because the start of its transaction can have been lost.
pub fn fence_transaction_row(key: &[u8], value: &[u8]) -> Option<Bytes> {
    if !key.starts_with(ROW_PREFIX) {
        return None;
    }
    let mut row = Transaction::from_row(value)?;
    if row.producer.epoch == FENCED_EPOCH {
        return None;
    }

    // The markers of a commit can still be missing, so the row keeps the epoch of its records.
    let is_commit = row.state == TransactionState::Ended { is_commit: true };
    let decided = if row.has_ended_in_epoch { Some(row.producer) } else { row.previous };
    row.state = TransactionState::Ended { is_commit };
    row.previous = if is_commit { decided } else { None };
    row.producer.epoch = FENCED_EPOCH;
    row.has_ended_in_epoch = true;
    Some(row.encode())
}

pub(super) fn row_key(id: &Text) -> Bytes {
    [ROW_PREFIX, id.as_bytes()].concat().into()
}

impl Transaction {
    /// Returns `true` if the row contains the whole state, and no request is about to use it.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        matches!(self.state, TransactionState::Empty | TransactionState::Ended { .. })
            && self.used_at.is_none_or(|at| at + TRANSACTIONAL_ID_IDLE_TIME <= now)
    }

    pub(super) fn add_partition(&mut self, topic: &Text, partition: i32) {
        if !self.partitions.contains(&(topic.clone(), partition)) {
            self.partitions.insert((topic.detached(), partition));
            self.entry_bytes += ENTRY_BYTES + topic.len();
        }
    }

    /// Adds a pending offset. Returns `true` if the transaction had none for its key.
    pub(super) fn add_offset(&mut self, key: OffsetKey, offset: CommittedOffset) -> bool {
        let names = key.group.len() + key.topic.len();
        self.entry_bytes += 2 * (ENTRY_BYTES + names) + offset.metadata.len();
        let old = self.offsets.insert(key, offset);
        self.entry_bytes -=
            old.as_ref().map_or(0, |old| 2 * (ENTRY_BYTES + names) + old.metadata.len());
        old.is_none()
    }

    pub(super) fn to_row(&self, id: &Text) -> (Bytes, Option<Bytes>) {
        (row_key(id), Some(self.encode()))
    }

    /// Returns the value of the row.
    pub(super) fn encode(&self) -> Bytes {
        let previous = self.previous.unwrap_or(ProducerEpoch::NONE);
        let mut row = TransactionRow {
            format: FORMAT,
            producer_id: self.producer.id,
            epoch: self.producer.epoch,
            previous_id: previous.id,
            previous_epoch: previous.epoch,
            // The row has only the decision. A restart finds and writes any missing markers.
            state: match self.state {
                TransactionState::Empty => 0,
                TransactionState::Ongoing => 1,
                TransactionState::Ending { is_commit: true }
                | TransactionState::Ended { is_commit: true } => 2,
                TransactionState::Ending { is_commit: false }
                | TransactionState::Ended { is_commit: false } => 3,
            },
            reuses_epoch: self.has_ended_in_epoch,
            timeout_ms: self.timeout_ms,
            started_ms: self.started_ms,
            updated_ms: self.updated_ms,
            ..TransactionRow::default()
        };

        if self.state == TransactionState::Ongoing {
            let partitions = self.partitions.iter().cloned();
            row.partitions
                .extend(partitions.map(|(topic, partition)| TopicPartition { topic, partition }));
            row.offsets.extend(self.offsets.iter().map(|(key, offset)| {
                let OffsetKey { group, topic, partition } = key.clone();
                OffsetRow { group, topic, partition, value: offset.to_row() }
            }));
        }
        internal::encode(&row)
    }

    /// Decodes a row. Returns `None` if its format is unknown.
    pub(super) fn from_row(value: &[u8]) -> Option<Self> {
        let (row, _) = internal::decode::<TransactionRow>(Bytes::copy_from_slice(value))?;
        if row.format != FORMAT {
            return None;
        }

        let state = match row.state {
            0 => TransactionState::Empty,
            1 => TransactionState::Ongoing,
            2 => TransactionState::Ended { is_commit: true },
            3 => TransactionState::Ended { is_commit: false },
            _ => return None,
        };
        let previous = ProducerEpoch::new(row.previous_id, row.previous_epoch);
        let mut transaction = Self {
            producer: ProducerEpoch::new(row.producer_id, row.epoch),
            previous: (previous.id >= 0).then_some(previous),
            state,
            has_ended_in_epoch: row.reuses_epoch,
            timeout_ms: row.timeout_ms,
            started_ms: row.started_ms,
            updated_ms: row.updated_ms,
            ..Self::default()
        };

        for TopicPartition { topic, partition } in &row.partitions {
            transaction.add_partition(topic, *partition);
        }
        for OffsetRow { group, topic, partition, value } in row.offsets {
            let key = OffsetKey { group, topic, partition };
            transaction.add_offset(key, CommittedOffset::from_row(&value)?);
        }
        Some(transaction)
    }
}

#[cfg(test)]
mod tests {
    use broker_api::{Effects, Now, Seed, TransactionPart};

    use super::super::transactions::Transactions;
    use super::*;

    /// Fences a row, and returns the decision for the records that are open in an epoch.
    fn commits_after_fence(row: &Transaction, epoch: i16) -> bool {
        let id = Text::from_static("t");
        let stream = Bytes::from_static(b"topic");
        let value = fence_transaction_row(&row_key(&id), &row.encode()).unwrap();
        assert_eq!(fence_transaction_row(&row_key(&id), &value), None);
        let mut transactions = Transactions::new(Seed([0; 32]), crate::Settings::default());
        transactions.restore(id.clone(), Transaction::from_row(&value).unwrap());
        let part = TransactionPart { producer_id: 7, epoch, stream: &stream, partition: 0 };
        transactions.restore_open(part);
        let mut out = Effects::default();
        transactions.start(Now { instant: Instant::now(), unix_ms: 0 }, &mut out);
        let code = transactions.check_ongoing(&id, row.producer, true).unwrap_err();
        assert_eq!(code, kafka_codec::ErrorCode::ProducerFenced);
        out.ends[0].is_commit
    }

    #[test]
    fn fence_completes_only_a_decided_commit() {
        let row = |state, previous, has_ended_in_epoch| Transaction {
            producer: ProducerEpoch::new(7, 3),
            state,
            previous,
            has_ended_in_epoch,
            ..Transaction::default()
        };
        let committed = TransactionState::Ended { is_commit: true };
        assert!(commits_after_fence(&row(committed, None, true), 3));
        assert!(commits_after_fence(&row(committed, Some(ProducerEpoch::new(7, 2)), false), 2));
        assert!(!commits_after_fence(&row(committed, Some(ProducerEpoch::new(7, 2)), false), 3));
        assert!(!commits_after_fence(&row(TransactionState::Ongoing, None, true), 3));
        assert!(!commits_after_fence(&row(TransactionState::Empty, None, false), 3));
    }
}
