//! The types with which a log takes part in transactions (ADR 76).
//!
//! A producer's first transactional batch opens a transaction in the log, and its marker ends it.
//! The first offset of the oldest open transaction is the *last stable offset*. Aborted records and
//! markers are *excluded*. Ordinary queries see neither excluded records nor any record from the
//! last stable offset on.

/// The role of a producer's batch in a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum BatchKind {
    /// The batch is not part of a transaction.
    #[default]
    Idempotent = 1,
    /// The batch opens or continues the producer's transaction.
    Transactional = 2,
    /// A marker that commits the producer's transaction.
    Commit = 3,
    /// A marker that aborts the producer's transaction.
    Abort = 4,
}

impl BatchKind {
    /// Returns the kind with this discriminant.
    pub fn from_code(code: u8) -> Option<Self> {
        let all = [Self::Idempotent, Self::Transactional, Self::Commit, Self::Abort];
        all.into_iter().find(|kind| *kind as u8 == code)
    }

    /// Returns `true` for a marker. Appending it is a duplicate if it neither ends a transaction nor
    /// raises the producer's epoch, so it can be repeated.
    pub fn is_marker(self) -> bool {
        matches!(self, Self::Commit | Self::Abort)
    }
}

/// Selects what a read returns of transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// The committed records below the last stable offset.
    #[default]
    Committed,
    /// Like `Committed`, with the markers. Those next to long aborted ranges can be missing.
    CommittedWithMarkers,
    /// All batches, including those of open and aborted transactions.
    Uncommitted,
}

/// The state of one producer in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerStatus {
    /// The producer's id.
    pub id: i64,
    /// The producer's epoch.
    pub epoch: i16,
    /// The sequence number of its last record, if it has written in this epoch.
    pub last_sequence: Option<i32>,
    /// The first offset of its open transaction.
    pub transaction_start: Option<u64>,
    /// The engine clock at its last batch or marker.
    pub written_ms: i64,
}

impl ProducerStatus {
    /// Returns `true` if the producer has no open transaction, and has written nothing
    /// after `since_ms` on the engine clock.
    pub fn is_idle(&self, since_ms: i64) -> bool {
        self.transaction_start.is_none() && self.written_ms <= since_ms
    }
}
