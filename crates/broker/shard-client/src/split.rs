//! Splits a request over several shards, and merges their replies.
//!
//! A tail request follows the partitions of a stream from a start position. A part is the share of
//! a request that goes to one shard.

use broker_api::{
    InspectStreams, PartitionOffset, Read, ReadItem, ReadOutcome, ReadRequest, Reply, Request,
    RequestError, ShardId, StartPosition, StreamDetail, StreamPage, StreamRef, StreamSelector,
    Tail, TailBatch,
};
use bytes::Bytes;

/// The requests for single shards into which a request was split.
pub(crate) type Parts = Vec<(ShardId, Request)>;

/// The way in which the replies to the parts of a request become its reply.
#[derive(Debug)]
pub(crate) enum Merge {
    /// The items of a read, each with the index of its part, and the limit of the reply in bytes.
    Read(Vec<(ReadItem, usize)>, usize),
    /// A tail request, and the shard of each partition.
    Tail(Tail, Vec<ShardId>),
    /// A barrier, which completes when all its parts have.
    Barrier,
    /// The reply is that of the first part.
    First,
    /// The home's page of partitions, which further parts complete with this detail.
    Listing(StreamDetail),
    /// A page, and the position on it of the partition that each part describes.
    Contents(StreamPage, Vec<usize>),
    /// A page, to whose usage each part adds that of one shard.
    Usage(StreamPage),
}

/// Returns the index of a shard's group, which is added if necessary.
fn find_or_add_group<T>(groups: &mut Vec<(ShardId, Vec<T>)>, shard: ShardId) -> usize {
    if let Some(index) = groups.iter().position(|(group_shard, _)| *group_shard == shard) {
        return index;
    }
    groups.push((shard, Vec::new()));
    groups.len() - 1
}

/// Adds an item to the group of a shard, and returns the index of that group.
fn add_to_group<T>(groups: &mut Vec<(ShardId, Vec<T>)>, shard: ShardId, item: T) -> usize {
    let index = find_or_add_group(groups, shard);
    let (_, items) = &mut groups[index];
    items.push(item);
    index
}

/// Splits a read whose items are on these shards. The parts share both byte limits equally: if all
/// of them together have `min_bytes`, at least one has its share.
pub(crate) fn split_read(read: Read, shards: &[ShardId]) -> (Merge, Parts) {
    let Read { items, min_bytes, max_bytes, wait_ms, replicas } = read;
    let mut groups = Vec::new();
    let mut positions = Vec::with_capacity(items.len());
    for (item, shard) in items.into_iter().zip(shards) {
        let part = add_to_group(&mut groups, *shard, item.clone());
        positions.push((item, part));
    }

    let count = groups.len().max(1);
    let part = |(shard, items)| {
        let min_bytes = min_bytes.div_ceil(count);
        let max_bytes = max_bytes.div_ceil(count);
        let read = Read { items, min_bytes, max_bytes, wait_ms, replicas: replicas.clone() };
        (shard, Request::Read(ReadRequest::Batches(read)))
    };
    (Merge::Read(positions, max_bytes), groups.into_iter().map(part).collect())
}

/// Merges the replies of a split read into one, in the order of `items`. Each item comes with the
/// index of its reply. Batches beyond `max_bytes` are dropped, but the very first is always kept.
pub(crate) fn merge_read(
    items: Vec<(ReadItem, usize)>,
    max_bytes: usize,
    replies: Vec<Reply>,
) -> Reply {
    // Turn each reply into its outcomes, in the order of the part's items, and the error to
    // report for an item that has no outcome.
    let outcomes_of = |reply| {
        if let Reply::Read(outcomes) = reply {
            (outcomes.into_iter(), RequestError::ShardUnavailable)
        } else {
            (Vec::new().into_iter(), error_of(reply))
        }
    };
    let mut parts: Vec<_> = replies.into_iter().map(outcomes_of).collect();

    let mut reply_bytes = 0;
    let mut merged = Vec::with_capacity(items.len());
    for (item, part) in items {
        let (outcomes, error) = &mut parts[part];
        let mut outcome = outcomes.next().unwrap_or_else(|| failed_outcome(item, error.clone()));

        let mut kept_batches = 0;
        for batch in &outcome.batches {
            let is_first_batch = reply_bytes == 0;
            if !is_first_batch && reply_bytes + batch.len() > max_bytes {
                break;
            }
            reply_bytes += batch.len();
            kept_batches += 1;
        }
        outcome.batches.truncate(kept_batches);
        merged.push(outcome);
    }
    Reply::Read(merged)
}

/// Returns the outcome of a partition that no shard has read.
pub(crate) fn failed_outcome(item: ReadItem, error: RequestError) -> ReadOutcome {
    ReadOutcome {
        stream: item.stream,
        partition: item.partition,
        error: Some(error),
        end: 0,
        unstable: 0,
        start: 0,
        batches: Vec::new(),
        replica: None,
    }
}

/// Returns the error of a reply that is not the expected one.
fn error_of(reply: Reply) -> RequestError {
    if let Reply::Error(error) = reply { error } else { RequestError::ShardUnavailable }
}

/// Returns `true` if a part was not answered by a kernel that has its partitions.
pub(crate) fn is_moved_or_unavailable(reply: &Reply) -> bool {
    matches!(
        reply,
        Reply::Moved(..)
            | Reply::Error(RequestError::ShardUnavailable | RequestError::UnknownOutcome)
    )
}

/// Splits a tail request of a stream whose partitions are on these shards.
pub(crate) fn split_tail(tail: &Tail, shards: &[ShardId]) -> Result<Parts, RequestError> {
    let shard_of = |partition: u32| shards.get(partition as usize).copied();
    // Each shard that gets a part has a group. It stays empty unless the request lists offsets.
    let mut groups: Vec<(ShardId, Vec<PartitionOffset>)> = Vec::new();
    match &tail.from {
        StartPosition::Offsets(positions) => {
            for position in positions {
                let shard = shard_of(position.partition).ok_or(RequestError::NotFound)?;
                add_to_group(&mut groups, shard, *position);
            }
        }
        // An offset without a partition is ambiguous if the stream has several.
        StartPosition::Offset(None, _) if shards.len() > 1 => {
            return Err(RequestError::InvalidNumber);
        }
        StartPosition::Offset(partition, _) => {
            let shard = shard_of(partition.unwrap_or(0)).ok_or(RequestError::OutOfRange)?;
            find_or_add_group(&mut groups, shard);
        }
        StartPosition::First
        | StartPosition::Last
        | StartPosition::Next
        | StartPosition::Time(_) => {
            for shard in shards {
                find_or_add_group(&mut groups, *shard);
            }
        }
    }

    let part = |(shard, positions): (ShardId, Vec<PartitionOffset>)| {
        let from = if positions.is_empty() {
            tail.from.clone()
        } else {
            StartPosition::Offsets(positions)
        };
        let stream = tail.stream.clone();
        let filter = tail.filter.clone();
        (shard, Request::Read(ReadRequest::Tail(Tail { stream, filter, from, ..*tail })))
    };
    Ok(groups.into_iter().map(part).collect())
}

/// Merges the replies of a split tail request. `shards` has the shard of each partition. Returns
/// the first error reply if there is one, and `None` if the request must be repeated because too
/// few shards have answered.
pub(crate) fn merge_tail(
    tail: &Tail,
    shards: &[ShardId],
    replies: Vec<(ShardId, Reply)>,
) -> Option<Reply> {
    let mut messages = Vec::new();
    let mut next_offsets = Vec::new();
    let mut have_all_answered = true;
    for (shard, reply) in replies {
        if let Reply::TailBatch(batch) = reply {
            let is_on_shard = |position: &PartitionOffset| {
                shards.get(position.partition as usize) == Some(&shard)
            };
            next_offsets.extend(batch.next_offsets.into_iter().filter(is_on_shard));
            messages.extend(batch.messages);
        } else if is_moved_or_unavailable(&reply) || matches!(reply, Reply::Done) {
            // `Done` is the reply of a part that was told to stop waiting.
            have_all_answered = false;
        } else {
            return Some(reply);
        }
    }

    // A poll, which reads from known offsets, can be answered if any shard has replied. Any other
    // request looks up its start offsets, and needs those of all shards.
    if let StartPosition::Offsets(positions) = &tail.from {
        let has_any_answer = !next_offsets.is_empty();
        if !has_any_answer {
            return None;
        }
        add_unanswered_offsets(&mut next_offsets, positions, tail.known_partitions, shards.len());
    } else if have_all_answered {
        next_offsets.sort_unstable_by_key(|position| position.partition);
    } else {
        return None;
    }

    Some(Reply::TailBatch(TailBatch { number: tail.number, messages, next_offsets }))
}

/// Completes the offsets of a poll: a partition without an answer keeps its requested offset, and
/// one that was added to the stream starts at 0.
fn add_unanswered_offsets(
    next_offsets: &mut Vec<PartitionOffset>,
    requested: &[PartitionOffset],
    known_partitions: Option<u32>,
    partition_count: usize,
) {
    let mut answered: Vec<u32> = next_offsets.iter().map(|position| position.partition).collect();
    answered.sort_unstable();

    // An added partition can be on a shard that got no part of the request.
    let count = u32::try_from(partition_count).unwrap_or(u32::MAX);
    let added = known_partitions.unwrap_or(count)..count;
    let unanswered = requested
        .iter()
        .copied()
        .chain(added.map(|partition| PartitionOffset { partition, offset: 0 }))
        .filter(|position| answered.binary_search(&position.partition).is_err());
    next_offsets.extend(unanswered);
}

/// Asks for the contents of the partitions on a page for which `shard_of` returns another shard.
pub(crate) fn split_contents(
    page: StreamPage,
    detail: &StreamDetail,
    shard_of: impl Fn(&Bytes, u32) -> Option<ShardId>,
) -> (Merge, Parts) {
    // A page lists no subjects and no deleted offsets, even if its request asks for them.
    let detail = if let StreamDetail::Contents { .. } = detail {
        &StreamDetail::Contents { subjects: None, deleted: false }
    } else {
        detail
    };

    let mut positions = Vec::new();
    let mut parts = Vec::new();
    for (position, details) in page.partitions.iter().enumerate() {
        let name = &details.declaration.name;
        if let Some(shard) = shard_of(name, details.partition) {
            let selector = StreamSelector::One(StreamRef::Name(name.clone()), details.partition);
            let inspect = ReadRequest::Inspect(InspectStreams { selector, detail: detail.clone() });
            positions.push(position);
            parts.push((shard, Request::Read(inspect)));
        }
    }
    (Merge::Contents(page, positions), parts)
}

/// Completes a page. A partition whose shard has not answered keeps what the home knows about it.
pub(crate) fn merge_contents(
    mut page: StreamPage,
    positions: &[usize],
    replies: Vec<Reply>,
) -> Reply {
    for (position, reply) in positions.iter().zip(replies) {
        if let Reply::StreamDetails(mut part_page) = reply
            && let Some(details) = part_page.partitions.pop()
        {
            page.partitions[*position].contents = details.contents;
        }
    }
    Reply::StreamDetails(page)
}

/// Asks these shards for the usage of their partitions.
pub(crate) fn split_usage(page: StreamPage, shards: &[ShardId]) -> (Merge, Parts) {
    let part = |shard: &ShardId| {
        let selector = StreamSelector::Page { overlapping: None, skip: 0, limit: 0 };
        let inspect = InspectStreams { selector, detail: StreamDetail::Usage };
        (*shard, Request::Read(ReadRequest::Inspect(inspect)))
    };
    (Merge::Usage(page), shards.iter().map(part).collect())
}

/// Adds the usage of other shards to that of the home.
pub(crate) fn merge_usage(mut page: StreamPage, replies: Vec<Reply>) -> Reply {
    for reply in replies {
        let Reply::StreamDetails(other) = reply else { return Reply::Error(error_of(reply)) };
        page.usage.memory_bytes += other.usage.memory_bytes;
        page.usage.disk_bytes += other.usage.disk_bytes;
        page.usage.consumers += other.usage.consumers;
    }
    Reply::StreamDetails(page)
}
