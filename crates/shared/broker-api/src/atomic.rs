//! Publishes and settlements that take effect together or not at all (ADR 80).

use crate::{Publish, Settle};

/// Maximum number of messages in one [`AtomicPublish`].
pub const ATOMIC_MESSAGES_MAX: usize = 1_000_000;

/// Publishes messages to any addresses, and settles deliveries of queues, with one durable write.
///
/// If the request fails, no message is delivered and the deliveries remain unsettled.
#[derive(Debug, Default, wire::Wire)]
pub struct AtomicPublish {
    /// The messages in order: at most [`ATOMIC_MESSAGES_MAX`], with at most
    /// [`model::limits::TRANSACTION_BYTES_MAX`] bytes unless there is only one. They cannot be
    /// retained, and their `session_state`, `stream_write` and `block_when_full` must be unset. The request
    /// fails with `Unmatched` if a `mandatory` one has lost one of its [`Self::queues`], or is routed
    /// now and matches nothing.
    pub publishes: Vec<Publish>,
    /// For each message, the result of an earlier [`crate::WriteRequest::FindQueues`], which replaces the
    /// present bindings. A message without an entry is routed now.
    pub queues: Vec<Option<Vec<FoundQueue>>>,
    /// The settlements. Acknowledgements are part of the write, and the other outcomes follow it.
    /// The request fails with `OutOfRange` if one of their deliveries is not outstanding.
    pub settlements: Vec<Settle>,
}

/// A queue that a publish would reach.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct FoundQueue {
    /// The name.
    pub name: bytes::Bytes,
    /// The id, which tells the queue from a later one of the same name.
    pub id: u64,
}

/// The result of an [`AtomicPublish`].
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct AtomicPublished {
    /// The indexes of the messages that matched no subscriber or queue, in ascending order.
    pub unmatched: Vec<usize>,
}
