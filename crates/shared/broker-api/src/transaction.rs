//! Transactions over several partitions, which a [`crate::Coordinator`] decides (ADR 76).

use bytes::Bytes;

/// Selects the records that a read returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub enum Isolation {
    /// The committed records before the first open transaction, and the markers of transactions.
    #[default]
    Committed,
    /// Also the records of open and aborted transactions. A view returns only committed records.
    Uncommitted,
}

/// The transaction that an [`crate::Append`] belongs to.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct AppendTransaction {
    /// The name of the coordinator. If it rejects the batch, the reply is `Coordinator`.
    pub coordinator: Bytes,
    /// The transactional id. The client needs permission to publish with it.
    pub id: Bytes,
    /// `true` if the batch can begin a transaction or add its partition to one.
    pub may_join: bool,
}

/// A producer's part of a transaction in one partition.
#[derive(Clone, Copy, Debug)]
pub struct TransactionPart<'a> {
    /// The producer's id.
    pub producer_id: i64,
    /// The producer's epoch.
    pub epoch: i16,
    /// The name of the stream.
    pub stream: &'a Bytes,
    /// The partition.
    pub partition: u32,
}

/// The decision to end a producer's transaction.
///
/// The broker stores the rows, then appends a marker to each partition of the transaction, and then
/// calls [`crate::Coordinator::on_transaction_ended`]. It repeats each step until it succeeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionEnd {
    /// The producer's id.
    pub producer_id: i64,
    /// The epoch of the markers. A higher one than that of the records fences the producer.
    pub epoch: i16,
    /// `true` to commit and `false` to abort.
    pub is_commit: bool,
    /// The transactional id, if the transaction is aborted because of its timeout.
    pub timed_out: Option<Bytes>,
    /// The coordinator's rows that record the decision, as in [`crate::Effects::rows`].
    pub rows: Vec<(Bytes, Option<Bytes>)>,
}

/// The state of an idempotent or transactional producer in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct ProducerDetails {
    /// The producer's id.
    pub id: i64,
    /// The producer's epoch.
    pub epoch: i16,
    /// The sequence number of its last record, if it has written in this epoch.
    pub last_sequence: Option<i32>,
    /// The first offset of its open transaction.
    pub transaction_start: Option<u64>,
    /// The Unix time of its last batch or marker in milliseconds.
    pub written_ms: i64,
}
