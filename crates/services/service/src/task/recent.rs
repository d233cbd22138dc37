//! Reads the most recent records of an input, on which a definition is tested.

use std::sync::Arc;

use broker_api::{
    Call, GetRecords, Message, PartitionOffset, RecordBound, RecordSelector, RequestError,
    StartPosition, StreamRef, StreamStatus, Tail,
};
use model::filter::Filter;

use crate::task::{History, TaskError};
use crate::{LocalClient, calls};

/// Maximum number of offsets at the end of a partition that are searched.
const RECENT_OFFSETS_MAX: u64 = 100_000;
/// Maximum number of partitions that contribute records. Each returns about 256 KiB at most.
const RECENT_PARTITIONS_MAX: usize = 16;

/// Returns up to `limit` of the last records that match a filter, oldest first. `client` reads them,
/// and the privileged client `system` finds their offsets.
///
/// # Errors
///
/// Fails if the stream cannot be read.
pub async fn recent_messages(
    system: &LocalClient,
    client: &LocalClient,
    stream: &StreamStatus,
    filter: &Filter,
    limit: usize,
) -> Result<Vec<Arc<Message>>, TaskError> {
    let id = StreamRef::Id(stream.id);
    let name = String::from_utf8_lossy(&stream.name);
    let failed = |error: RequestError| TaskError::failed(format!("read stream {name}"), error);

    let mut messages = Vec::new();
    let mut partitions = 0;
    for partition in 0..stream.partitions {
        let start = find_start(system, &id, partition, filter, limit as u64).await;
        // The partition can lack a recent record that matches.
        let Some(offset) = start.map_err(failed)? else { continue };

        let from = StartPosition::Offsets(vec![PartitionOffset { partition, offset }]);
        let stream = id.clone();
        let filter = filter.clone();
        let tail = Tail { number: 0, stream, filter, from, known_partitions: None };
        match client.request(Call::tail(tail)).await {
            Ok(batch) => {
                messages.extend(batch.messages.into_iter().map(|(_, message)| message));
            }
            Err(crate::CallError::Rejected(error)) => return Err(failed(error)),
            // The records were removed after the search.
            Err(crate::CallError::Timeout) => break,
        }

        partitions += 1;
        if partitions == RECENT_PARTITIONS_MAX {
            break;
        }
    }

    messages.sort_by_key(|message| message.record.timestamp_ms);
    Ok(messages.split_off(messages.len().saturating_sub(limit)))
}

/// Returns the offset from which a partition has `limit` matching records, or all recent ones if it has
/// fewer. Returns `None` if it has none.
async fn find_start(
    client: &LocalClient,
    stream: &StreamRef,
    partition: u32,
    filter: &Filter,
    limit: u64,
) -> Result<Option<u64>, RequestError> {
    let count_from = |offset: u64| async move {
        let selector = RecordSelector::From(filter.clone(), RecordBound::Offset(offset));
        let stream = stream.clone();
        let batch = Some(1);
        let get = GetRecords { stream, partition, selector, batch, max_bytes: 1, direct: false };
        let found = client.send(Call::get_records(get)).await?;
        Ok::<_, RequestError>(found.records.len() as u64 + found.remaining)
    };

    let details = calls::inspect_partition(client, stream.clone(), partition).await?;
    let History { first, end, .. } = details.contents.into();

    // This is a binary search, in which `records` is the number of matches from `low` on.
    let mut low = first.max(end.saturating_sub(RECENT_OFFSETS_MAX));
    let mut high = end;
    let mut records = if low < high { count_from(low).await? } else { 0 };
    while records > limit && low + 1 < high {
        let middle = low.midpoint(high);
        let from_middle = count_from(middle).await?;
        if from_middle >= limit {
            low = middle;
            records = from_middle;
        } else {
            high = middle;
        }
    }
    Ok((records > 0).then_some(low))
}
