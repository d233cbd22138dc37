//! Following a stream: its messages from a place on, as fast as whoever follows takes them.
//!
//! ```text
//! Follow from First, Last, ..  --> Followed: where that is, at once
//! Follow from Places           --> Followed: messages, once there are any, and where to go on
//! ```
//!
//! Nothing is kept of a follower between an answer and its next request: it knows where it is.

use std::sync::Arc;

use model::filter::Filter;

use crate::{Message, StreamRef};

/// Messages of a stream or view that match, from a place on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tail {
    /// The receiver's number for it, among those of its subscriptions; an old one of the same number
    /// ends. Who waits ends by [`crate::Request::Unsubscribe`], and is answered with `Done`.
    pub number: u32,
    /// The stream or view.
    pub stream: StreamRef,
    /// Which messages.
    pub filter: Filter,
    /// From where.
    pub from: StartPosition,
}

/// Where following begins or goes on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartPosition {
    /// At the first message that is in sight.
    First,
    /// At the last one that matches, of each partition.
    Last,
    /// At the next one to come.
    Next,
    /// At the first one that is not older than this (milliseconds since 1970).
    Time(i64),
    /// At this offset of one partition, which may be left out if there is one only.
    Offset(Option<u32>, u64),
    /// Where an answer said. The next one waits until there are messages and the connection has sent
    /// most of what it was given.
    Offsets(Vec<PartitionOffset>),
}

/// A place in a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionOffset {
    /// The partition.
    pub partition: u32,
    /// The offset.
    pub offset: u64,
}

/// What there is for a follower.
#[derive(Clone, Debug)]
pub struct TailBatch {
    /// The number that it gave.
    pub number: u32,
    /// Messages, in the order of each partition.
    pub messages: Vec<(PartitionOffset, Arc<Message>)>,
    /// Where to go on, for each partition.
    pub next_offsets: Vec<PartitionOffset>,
}
