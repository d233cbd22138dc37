//! Tailing a stream: reading its messages continuously from a position, at the reader's pace.
//!
//! ```text
//! Tail from First, Last, ..  --> TailBatch: the resolved offsets, immediately
//! Tail from Offsets          --> TailBatch: messages, when available, and the next offsets
//! ```
//!
//! The broker keeps no state for a tail reader between a reply and the next request. The reader
//! tracks its own position.

use std::sync::Arc;

use model::filter::Filter;

use crate::{Message, StreamRef};

/// A request for the matching messages of a stream or view, starting at a position.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Tail {
    /// The subscription number, chosen by the session. It replaces any subscription with the same
    /// number. [`crate::SessionRequest::Unsubscribe`] cancels a pending request, which then receives
    /// `Done`.
    pub number: u32,
    /// The stream or view.
    pub stream: StreamRef,
    /// The subjects to return.
    pub filter: Filter,
    /// The start position.
    pub from: StartPosition,
    /// For a reader of the whole stream, the number of partitions in which it has an offset. Once
    /// the stream has more, the reply adds their first offsets to [`TailBatch::next_offsets`].
    pub known_partitions: Option<u32>,
}

/// The position at which tailing starts or resumes.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum StartPosition {
    /// The first visible message.
    First,
    /// The last matching message of each partition.
    Last,
    /// The next message to be appended.
    Next,
    /// The first message at or after this Unix time in milliseconds.
    Time(i64),
    /// An offset in one partition. The partition can be omitted if the stream has only one.
    Offset(Option<u32>, u64),
    /// The offsets from the previous [`TailBatch`]. The reply is delayed until messages are
    /// available and the connection has sent most of its pending output.
    Offsets(Vec<PartitionOffset>),
}

impl StartPosition {
    /// Returns the number of partitions of [`Self::Offsets`], for [`Tail::known_partitions`].
    pub fn partitions(&self) -> Option<u32> {
        let Self::Offsets(offsets) = self else { return None };
        u32::try_from(offsets.len()).ok()
    }
}

/// A position in a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct PartitionOffset {
    /// The partition.
    pub partition: u32,
    /// The offset.
    pub offset: u64,
}

/// The reply to a [`Tail`] request.
#[derive(Clone, Debug, wire::Wire)]
pub struct TailBatch {
    /// The subscription number from the request.
    pub number: u32,
    /// The messages, in offset order within each partition.
    pub messages: Vec<(PartitionOffset, Arc<Message>)>,
    /// The offset at which to resume in each partition.
    pub next_offsets: Vec<PartitionOffset>,
}

impl TailBatch {
    /// Returns the approximate memory of the messages in bytes.
    pub fn memory(&self) -> usize {
        self.messages.iter().map(|(_, message)| message.memory()).sum()
    }
}
