//! The search of a partition, and the state of one record in its consumers (ADR 136).

use std::sync::Arc;

use bytes::Bytes;
use model::filter::Filter;
use model::record::Header;

use crate::Message;

/// The conditions of a search. A record must meet all that are set.
#[derive(Clone, Debug, Default, wire::Wire)]
pub struct RecordFilter {
    /// The subjects.
    pub subject: Option<Filter>,
    /// The whole key.
    pub key: Option<Bytes>,
    /// The whole message id or correlation id.
    pub id: Option<Bytes>,
    /// The required headers. One without a value matches any value.
    pub headers: Vec<Header>,
    /// A part of the payload, the key or the value of a header.
    pub text: Option<Bytes>,
    /// The earliest timestamp in Unix milliseconds.
    pub from_ms: Option<i64>,
    /// The latest timestamp in Unix milliseconds.
    pub to_ms: Option<i64>,
}

/// One step of a search in one partition.
#[derive(Clone, Debug, wire::Wire)]
pub struct SearchRequest {
    /// The conditions.
    pub filter: RecordFilter,
    /// The first offset and the end offset. `None` selects all committed records.
    pub offsets: Option<(u64, u64)>,
    /// Maximum number of matches.
    pub limit: usize,
    /// The memory of the matches in bytes at which the step ends.
    pub max_bytes: usize,
}

/// The result of a [`SearchRequest`].
#[derive(Debug, Default, wire::Wire)]
pub struct SearchPage {
    /// The matches in offset order.
    pub matches: Vec<(u64, Arc<Message>)>,
    /// The offset at which the next step begins. The search is complete if it is not below `end`.
    pub next: u64,
    /// The end offset of the search.
    pub end: u64,
    /// The number of examined records.
    pub scanned: u64,
    /// In the first step, the number of offsets after `end` that an open transaction hides.
    pub withheld: u64,
}

/// The state of a record in one consumer. Those that need attention sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, wire::Wire)]
pub enum RecordState {
    /// The record was delivered and is not acknowledged.
    Unacked,
    /// The record has reached the delivery limit.
    Exhausted,
    /// The record waits for its delivery, or for the commit of a later offset.
    Pending,
    /// The broker keeps no state from which it could tell.
    Unknown,
    /// The consumer has started after the record.
    Skipped,
    /// The consumer does not hold the record, and keeps no history that tells whether it ever did.
    NotQueued,
    /// The record is settled, or the position of the consumer is beyond it.
    Consumed,
}

/// The progress of one consumer with a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct RecordStatus {
    /// The state.
    pub state: RecordState,
    /// The number of deliveries, if the consumer still holds the record and counts them.
    pub deliveries: Option<u32>,
}

impl From<RecordState> for RecordStatus {
    fn from(state: RecordState) -> Self {
        Self { state, deliveries: None }
    }
}
