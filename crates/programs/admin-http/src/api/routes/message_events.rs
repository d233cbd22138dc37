//! The server-sent events of a filter: the messages of the stream that stores its subjects.
//!
//! The id of an event names that stream, and has the next offset in each of its partitions:
//!
//! ```text
//! 9f3a61c0-17.4.0    the start of the stream's id, and the offsets of all partitions
//! 9f3a61c0p2-17      the offset of partition 2, which has all messages of the subject
//! ```

use std::fmt;

use admin_api::EventStart;
use axum::http::HeaderMap;
use broker::StoringStream;
use broker_api::{Call, PartitionOffset, RequestError, StartPosition, StreamRef, Tail, TailBatch};
use driver::PendingReply;
use model::filter::Filter;

use super::prelude::*;
use crate::api::encoding::{message, spelled};
use crate::api::ndjson::HEARTBEAT_INTERVAL;
use crate::api::sse::{self, Events, Source, WAITING_BYTES_MAX};

/// Maximum number of partitions of a reader. Each adds an offset to the id of every event.
const PARTITIONS_MAX: usize = 256;
/// The subscription numbers of the request that waits for messages, and of those that find offsets.
const READ_NUMBER: u32 = 0;
const LOCATE_NUMBER: u32 = 1;

const REMOVED: &str = "the stream has removed messages that the reader can have missed";
const REPLACED: &str = "the stream no longer has the position of the reader, who starts again";

/// The position of a reader, which is the id of its events.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Position {
    /// Identifies the stream, and its partition if only one is read.
    origin: String,
    /// The next offset of each partition that is read, in their order.
    offsets: Vec<u64>,
}

impl Position {
    fn parse(id: &str) -> Option<Self> {
        let (origin, offsets) = id.split_once('-')?;
        let offsets = offsets.splitn(PARTITIONS_MAX, '.').map(|offset| offset.parse().ok());
        Some(Self { origin: origin.to_owned(), offsets: offsets.collect::<Option<_>>()? })
    }

    /// Returns `true` if this position can have come from a stream that now ends at `ends`.
    fn is_within(&self, ends: &Self) -> bool {
        self.origin == ends.origin
            && self.offsets.len() <= ends.offsets.len()
            && self.offsets.iter().zip(&ends.offsets).all(|(offset, end)| offset <= end)
    }

    /// Moves to the first stored offsets. Returns `true` if that has skipped any.
    fn skip_removed(&mut self, first: &Self) -> bool {
        let mut has_skipped = false;
        for (offset, first) in self.offsets.iter_mut().zip(&first.offsets) {
            has_skipped |= *offset < *first;
            *offset = (*offset).max(*first);
        }
        has_skipped
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.origin)?;
        for (index, offset) in self.offsets.iter().enumerate() {
            write!(f, "{}{offset}", if index == 0 { '-' } else { '.' })?;
        }
        Ok(())
    }
}

/// The messages of a filter in the stream that stores them.
#[derive(Debug)]
struct Selection {
    filter: Filter,
    stream: StoringStream,
}

impl Selection {
    fn find(cx: &ApiContext, filter: Filter) -> ApiResult<Self> {
        let Some(stream) = cx.broker().storing_stream(&filter) else {
            let name = spelled(&filter);
            let text =
                format!("cannot follow {name:?}, because several streams store its subjects");
            return Err(HttpError::conflict(text)
                .hint("use a filter that lies within one filter of a stream, or outside of all"));
        };
        Ok(Self { filter, stream })
    }

    fn origin(&self) -> String {
        let id = hex::encode(&self.stream.id[..4]);
        match self.stream.partition {
            Some(partition) => format!("{id}p{partition}"),
            None => id,
        }
    }

    /// Returns the index of a partition in a [`Position`], or `None` if it is not read.
    fn index_of(&self, partition: u32) -> Option<usize> {
        match self.stream.partition {
            Some(only) => (partition == only).then_some(0),
            None => Some(partition as usize),
        }
    }

    fn tail(&self, number: u32, from: StartPosition) -> Call<TailBatch> {
        let known_partitions =
            if self.stream.partition.is_none() { from.partitions() } else { None };
        let stream = StreamRef::Id(self.stream.id);
        Call::tail(Tail { number, stream, filter: self.filter.clone(), from, known_partitions })
    }

    /// Resolves a start position. The broker also checks the permission to read.
    async fn locate(&self, cx: &ApiContext, start: StartPosition) -> ApiResult<Position> {
        let found = cx.request(self.tail(LOCATE_NUMBER, start)).await;
        self.position_at(found.map_err(|error| self.failed(error))?.next_offsets)
    }

    fn position_at(&self, mut offsets: Vec<PartitionOffset>) -> ApiResult<Position> {
        offsets.retain(|position| self.index_of(position.partition).is_some());
        if offsets.len() > PARTITIONS_MAX {
            let text = format!("its stream has more than {PARTITIONS_MAX} partitions");
            return Err(self.failed(HttpError::conflict(text).hint("follow a single subject")));
        }

        offsets.sort_unstable_by_key(|position| position.partition);
        let offsets = offsets.iter().map(|position| position.offset).collect();
        Ok(Position { origin: self.origin(), offsets })
    }

    fn failed(&self, error: HttpError) -> HttpError {
        // A read has no effect, so it can be repeated after a failover or the deletion of its stream.
        let is_temporary =
            matches!(error.cause(), Some(RequestError::UnknownOutcome | RequestError::NotFound));
        let error = match is_temporary {
            true => HttpError::new(Code::Unavailable, "its stream has closed; reconnect"),
            false => error,
        };
        error.for_resource("filter", &spelled(&self.filter))
    }
}

/// Responds with the messages after `Last-Event-ID`, or else with those from `start` on.
pub(super) async fn follow(
    cx: ApiContext,
    filter: Filter,
    start: EventStart,
    headers: &HeaderMap,
) -> ApiResult<Response> {
    let resumed = sse::last_event_id(headers, Position::parse)?;
    let selection = Selection::find(&cx, filter)?;

    let mut opening = Events::opening();
    if selection.stream.is_default {
        opening.push_comment("no stream captures this filter, so only persistent messages follow");
    }
    let position = match (resumed, start) {
        (Some(position), _) => resume(&cx, &selection, position, &mut opening).await?,
        (None, EventStart::First) => selection.locate(&cx, StartPosition::First).await?,
        (None, EventStart::Last) => selection.locate(&cx, StartPosition::Last).await?,
        (None, EventStart::Next) => selection.locate(&cx, StartPosition::Next).await?,
    };
    // A reader that reconnects before its first message must continue here too.
    opening.push_id(&position);

    let reader = MessageReader { selection, position, pending: None, has_backlog: false, reads: 0 };
    Ok(sse::respond(cx, opening, reader))
}

/// Returns the position at which a returning reader continues, and reports a gap before it.
async fn resume(
    cx: &ApiContext,
    selection: &Selection,
    mut position: Position,
    events: &mut Events,
) -> ApiResult<Position> {
    let first = selection.locate(cx, StartPosition::First).await?;
    let ends = selection.locate(cx, StartPosition::Next).await?;

    // Another stream stores the subjects now, or this one has lost its newest records.
    if !position.is_within(&ends) {
        events.push_gap(&first, REPLACED);
        return Ok(first);
    }
    if position.skip_removed(&first) {
        events.push_gap(&position, REMOVED);
    }
    Ok(position)
}

struct MessageReader {
    selection: Selection,
    position: Position,
    /// The request that waits for messages, which outlasts a heartbeat.
    pending: Option<PendingReply<TailBatch>>,
    /// `true` if the stream is known to have further messages.
    has_backlog: bool,
    /// The number of requests so far, which selects the partition that is read first.
    reads: usize,
}

impl Source for MessageReader {
    async fn next(&mut self, cx: &ApiContext) -> ApiResult<Option<Events>> {
        let queue = &cx.status().reader_queue;
        loop {
            // A backlog arrives at once, so it is requested and sent in the same turn.
            let has_turn = std::mem::take(&mut self.has_backlog);
            if has_turn {
                queue.take_turn().await;
            }

            let mut pending = self.pending.take().unwrap_or_else(|| self.request(cx));
            let Ok(reply) = tokio::time::timeout(HEARTBEAT_INTERVAL, &mut pending).await else {
                self.pending = Some(pending);
                queue.take_turn().await;
                return self.heartbeat(cx).await;
            };
            let batch = reply.map_err(|error| self.selection.failed(error.into()))?;

            if !has_turn {
                // All readers can wait at once, so a large batch is read again instead of kept.
                if batch.memory() > WAITING_BYTES_MAX {
                    self.has_backlog = true;
                    continue;
                }
                queue.take_turn().await;
            }
            return self.encode(cx, batch).await.map(Some);
        }
    }
}

impl MessageReader {
    /// Asks for the next messages. The partitions take turns at being read first, because a part of
    /// the response can end before the last one.
    fn request(&mut self, cx: &ApiContext) -> PendingReply<TailBatch> {
        let partitions = self.selection.stream.partition.unwrap_or(0)..;
        let mut offsets: Vec<_> = partitions
            .zip(&self.position.offsets)
            .map(|(partition, &offset)| PartitionOffset { partition, offset })
            .collect();
        let first = self.reads % offsets.len().max(1);
        offsets.rotate_left(first);
        self.reads += 1;

        cx.client().send(self.selection.tail(READ_NUMBER, StartPosition::Offsets(offsets)))
    }

    /// Returns the events for as many messages as fit into one part, and moves past them.
    async fn encode(&mut self, cx: &ApiContext, batch: TailBatch) -> ApiResult<Events> {
        let mut events = Events::default();
        let after_batch = self.selection.position_at(batch.next_offsets)?;

        // Usually, the offsets without a message belong to other subjects. Only the start of the
        // stream shows whether retention has overtaken the reader instead.
        let advances = after_batch.offsets.iter().zip(&self.position.offsets);
        let passed: u64 = advances.map(|(after, before)| after.saturating_sub(*before)).sum();
        if passed > batch.messages.len() as u64 {
            let mut first = self.selection.locate(cx, StartPosition::First).await?;
            // The messages of the batch are not lost, even if the stream has removed them since.
            for (place, _) in &batch.messages {
                let start = self.offset_in(&mut first, place.partition)?;
                *start = place.offset.min(*start);
            }
            if self.position.skip_removed(&first) {
                events.push_gap(&self.position, REMOVED);
            }
        }

        let mut position = self.position.clone();
        for (place, stored) in &batch.messages {
            if events.is_full() {
                self.has_backlog = true;
                break;
            }
            *self.offset_in(&mut position, place.partition)? = place.offset + 1;
            events.set_id(&position);
            events.push("message", &message(stored))?;
        }

        self.position = if self.has_backlog { position } else { after_batch };
        if events.is_empty() {
            // The stream has gained partitions.
            events.push_id(&self.position);
        }
        Ok(events)
    }

    fn offset_in<'a>(&self, position: &'a mut Position, partition: u32) -> ApiResult<&'a mut u64> {
        let index = self.selection.index_of(partition);
        index.and_then(|index| position.offsets.get_mut(index)).ok_or_else(HttpError::internal)
    }

    /// Returns the part that keeps an idle connection open, or `None` if another stream has taken
    /// the subjects over. The reader then finds that stream when it reconnects.
    async fn heartbeat(&mut self, cx: &ApiContext) -> ApiResult<Option<Events>> {
        let current = cx.broker().storing_stream(&self.selection.filter);
        let place = |stream: StoringStream| (stream.id, stream.partition);
        if current.map(place) != Some(place(self.selection.stream)) {
            return Ok(None);
        }

        // The removal of other subjects is no gap for a reader that has waited all the time. If a
        // message has arrived meanwhile, the next part decides.
        let first = self.selection.locate(cx, StartPosition::First).await?;
        let mut events = Events::default();
        let reply = self.pending.as_mut().and_then(futures_util::FutureExt::now_or_never);
        if reply.is_some() {
            self.pending = None;
        } else {
            self.position.skip_removed(&first);
        }
        events.push_id(&self.position);
        Ok(Some(events))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(id: &str) -> Position {
        Position::parse(id).unwrap()
    }

    #[test]
    fn position_round_trips_and_rejects_other_text() {
        for id in ["9f3a61c0-17.4.0", "9f3a61c0p2-17"] {
            assert_eq!(at(id).to_string(), id);
        }
        let too_many = format!("a-{}", ["1"; PARTITIONS_MAX + 1].join("."));
        for id in ["", "17", "a-", "a-1..2", "a--1", "a-99999999999999999999", &too_many] {
            assert_eq!(Position::parse(id), None, "{id}");
        }
    }

    #[test]
    fn position_is_within_a_stream_that_has_grown_but_not_in_another_or_shorter_one() {
        assert!(at("a-5.0").is_within(&at("a-5.3.1")));
        for ends in ["b-5.0", "a-4.9", "a-9"] {
            assert!(!at("a-5.0").is_within(&at(ends)), "{ends}");
        }
    }

    #[test]
    fn position_reports_a_gap_only_below_the_first_offsets() {
        let mut position = at("a-5.2");
        assert!(!position.skip_removed(&at("a-5.0")));
        assert!(position.skip_removed(&at("a-1.3")));
        assert_eq!(position, at("a-5.3"));
    }
}
