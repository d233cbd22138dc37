//! The requests with which a replica or a standby fetches records from a replica (ADR 116, ADR 168).
//!
//! The sender stores nothing about a transfer: each request names its ranges, and each reply says how
//! far it got. This module does no I/O.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::EntryId;
use crate::engine::{LogId, Offset};

/// The size of the first reply, and the limits of the later ones.
const FIRST_BYTES: usize = 256 << 10;
const BYTES_MIN: usize = 32 << 10;
/// The size of a reply is adjusted until an exchange takes between these times. Entries that share
/// the link wait for at most one reply.
const FAST_EXCHANGE: Duration = Duration::from_millis(40);
const SLOW_EXCHANGE: Duration = Duration::from_millis(160);

/// Consecutive records of one log. All replicas store them in the same batches, in different files.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct RecordRange {
    /// The log.
    pub log: LogId,
    /// The offsets. The range is not empty.
    pub offsets: Range<Offset>,
}

/// Asks for the records of some ranges, in their order.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct RecordsRequest {
    /// The ranges. A sender reads at most [`Self::RANGES_MAX`].
    pub ranges: Vec<RecordRange>,
    /// The size beyond which the reply takes no further batch, up to [`Self::BYTES_MAX`].
    pub max_bytes: usize,
    /// `true` if the sender is known to have applied all these records. It then answers for a log
    /// that it does not have with an empty chunk, because that log has been dropped.
    pub is_applied: bool,
}

impl RecordsRequest {
    /// The maximum number of ranges.
    pub const RANGES_MAX: usize = 512;
    /// The maximum of [`Self::max_bytes`].
    pub const BYTES_MAX: usize = 4 << 20;
}

/// The answer to a [`RecordsRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct RecordsReply {
    /// The readable parts of the ranges, in the engine's encoding.
    pub chunks: Vec<Bytes>,
    /// The number of ranges of which the sender has nothing more to send.
    pub finished_ranges: usize,
    /// The offset at which the next range continues, if the chunks have its beginning.
    pub continues_at: Option<Offset>,
    /// The last entry that the sender had applied when it finished reading.
    pub applied: Option<EntryId>,
}

/// One pass over a list of ranges, which asks one sender for each of them once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordFetch {
    ranges: VecDeque<RecordRange>,
    estimated_bytes: u64,
    reply_bytes: usize,
}

impl RecordFetch {
    /// Starts a pass over ranges whose batches have about `estimated_bytes`.
    pub fn new(ranges: Vec<RecordRange>, estimated_bytes: u64) -> Self {
        debug_assert!(ranges.iter().all(|range| !range.offsets.is_empty()));
        Self { ranges: ranges.into(), estimated_bytes, reply_bytes: FIRST_BYTES }
    }

    /// Returns the ranges that have not been answered yet.
    pub fn ranges(&self) -> &VecDeque<RecordRange> {
        &self.ranges
    }

    /// Estimates the size of their batches in bytes.
    pub fn remaining_bytes(&self) -> u64 {
        if self.ranges.is_empty() { 0 } else { self.estimated_bytes.max(1) }
    }

    /// Returns the next request, or `None` at the end of the pass.
    pub fn request(&self) -> Option<RecordsRequest> {
        let ranges: Vec<_> = self.ranges.iter().take(RecordsRequest::RANGES_MAX).cloned().collect();
        let request = RecordsRequest { ranges, max_bytes: self.reply_bytes, is_applied: false };
        (!request.ranges.is_empty()).then_some(request)
    }

    /// Continues after the reply to [`Self::request`], which has taken the time `took`.
    ///
    /// # Errors
    ///
    /// Fails if the reply does not advance the pass, or does not fit the request.
    pub fn advance(&mut self, reply: &RecordsReply, took: Duration) -> std::io::Result<()> {
        let invalid = || std::io::Error::other("a reply with records does not fit its request");
        let has_advanced = reply.finished_ranges > 0 || reply.continues_at.is_some();
        if !has_advanced || reply.finished_ranges > self.ranges.len() {
            return Err(invalid());
        }

        self.ranges.drain(..reply.finished_ranges);
        if let Some(next) = reply.continues_at {
            let offsets = &mut self.ranges.front_mut().ok_or_else(invalid)?.offsets;
            if next <= offsets.start || next >= offsets.end {
                return Err(invalid());
            }
            offsets.start = next;
        }

        let bytes: usize = reply.chunks.iter().map(Bytes::len).sum();
        self.estimated_bytes = self.estimated_bytes.saturating_sub(bytes as u64);
        if took > SLOW_EXCHANGE {
            self.reply_bytes = BYTES_MIN.max(self.reply_bytes / 2);
        } else if took < FAST_EXCHANGE && bytes >= self.reply_bytes / 2 {
            self.reply_bytes = RecordsRequest::BYTES_MAX.min(self.reply_bytes * 2);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fetch() -> RecordFetch {
        let range = |log| RecordRange { log: LogId(log), offsets: 10..20 };
        RecordFetch::new(vec![range(1), range(2)], 1 << 30)
    }

    fn reply(finished_ranges: usize, continues_at: Option<Offset>) -> RecordsReply {
        let chunks = vec![vec![0; FIRST_BYTES].into()];
        RecordsReply { chunks, finished_ranges, continues_at, applied: None }
    }

    #[test]
    fn next_request_continues_where_the_reply_has_ended() {
        let mut fetch = fetch();
        fetch.advance(&reply(1, Some(15)), FAST_EXCHANGE).unwrap();
        let rest = RecordRange { log: LogId(2), offsets: 15..20 };
        assert_eq!(fetch.request().unwrap().ranges, [rest]);

        fetch.advance(&reply(1, None), FAST_EXCHANGE).unwrap();
        assert_eq!((fetch.request(), fetch.remaining_bytes()), (None, 0));
    }

    #[test]
    fn reply_that_does_not_fit_its_request_is_refused() {
        for (finished, next) in [(0, None), (3, None), (0, Some(10)), (0, Some(20)), (2, Some(15))]
        {
            fetch().advance(&reply(finished, next), Duration::ZERO).unwrap_err();
        }
    }

    #[test]
    fn size_of_the_replies_follows_the_speed_of_the_link() {
        for (took, bytes) in [(1, 2 * FIRST_BYTES), (100, FIRST_BYTES), (500, FIRST_BYTES / 2)] {
            let mut fetch = fetch();
            fetch.advance(&reply(1, None), Duration::from_millis(took)).unwrap();
            assert_eq!(fetch.request().unwrap().max_bytes, bytes);
        }
    }
}
