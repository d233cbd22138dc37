//! `/streams/{name}/records`: reads records by offset, by time or from the end.

use admin_api::{LIMIT, LIMIT_MAX, RecordQuery, Records};
use broker_api::{Call, Position, Read, ReadItem};

use super::prelude::*;
use super::streams::{find, named, partition_error};
use crate::api::encoding::{Spelling, record_in};
use crate::blocking::spawn_blocking;

/// Number of records that are returned by default.
const LAST: u32 = 10;
/// Maximum long-poll time in milliseconds, slightly less than the timeout of broker requests.
const WAIT_MAX: u64 = 18_000;

define_routes!(list);

/// The records of one read, with their raw payloads for decoding by schema.
struct ReadRecords {
    items: Vec<admin_api::Record>,
    payloads: Vec<Option<bytes::Bytes>>,
    /// The offset at which the next read continues.
    next: u64,
}

/// Reads records from one partition of a stream or view.
#[route(get, "/streams/{name}/records", AnsweredBy::Home, body = Records)]
async fn list(
    cx: ApiContext,
    Path(name): Path<String>,
    PlainQuery(request): PlainQuery<RecordQuery>,
) -> ApiResult<Response> {
    let partition = request.partition.unwrap_or(0);
    let starts = [request.offset.is_some(), request.time.is_some(), request.last.is_some()];
    if starts.into_iter().filter(|is_given| *is_given).count() > 1 {
        return Err(HttpError::invalid("specify at most one of offset, time and last"));
    }
    let reads_newest = request.offset.is_none() && request.time.is_none();
    let limit = request.last.or(request.limit).unwrap_or(if reads_newest { LAST } else { LIMIT });
    up_to("limit and last", limit, LIMIT_MAX)?;

    let from = match (request.offset, request.time) {
        (Some(offset), _) => offset,
        (None, Some(time)) => locate(&cx, &name, partition, Position::Time(time)).await?,
        (None, None) => locate(&cx, &name, partition, Position::Latest).await?,
    };
    let reader = open_partition(&cx, &name, partition, from, request.wait.unwrap_or(0)).await?;
    let spelling = find(&cx, &name).as_ref().map_or(Spelling::Slashed, Spelling::of_stream);

    let permit = cx.page_permit().await;
    let reader = reader.with_max_bytes(permit.max_bytes());
    let broker = cx.broker().clone();
    // The read can block on the disk. It keeps the permit even if the caller disconnects.
    let read = spawn_blocking(move || {
        let count = limit as usize;
        let read = || if reads_newest { reader.last(count) } else { reader.read(from, count) };
        let page = broker.charge_reads(read).map(|(messages, next)| {
            let mut items = Vec::with_capacity(messages.len());
            let mut payloads = Vec::with_capacity(messages.len());
            for (offset, message) in messages {
                items.push(record_in(spelling, offset, &message));
                payloads.push(message.record.value.clone());
            }
            ReadRecords { items, payloads, next }
        });
        (reader.reported_bounds(), page, permit)
    });
    let ((start_offset, end_offset), page, permit) = read.await?;
    let ReadRecords { items, payloads, next } =
        page.map_err(|error| partition_error(&cx, &name, partition, error.into()))?;

    let items = with_decoded(&cx, &name, items, payloads).await;
    permit.respond(&Records { items, next, start_offset, end_offset })
}

/// Returns a reader for a partition once it has a record at `from`, or after `wait_ms`.
pub(super) async fn open_partition(
    cx: &ApiContext,
    name: &str,
    partition: u32,
    from: u64,
    wait_ms: u64,
) -> ApiResult<broker::PartitionReader> {
    let stream = named(name);
    let name_partition = |error: HttpError| partition_error(cx, name, partition, error);

    // This minimal read makes the broker check the permission and perform the long poll.
    let item = ReadItem {
        isolation: broker_api::Isolation::Committed,
        stream: stream.clone(),
        partition,
        offset: from,
        max_bytes: 1,
    };
    let wait_ms = wait_ms.min(WAIT_MAX);
    let read = Read { items: vec![item], min_bytes: 1, max_bytes: 1, wait_ms, replicas: None };
    let outcomes = cx.request(Call::read(read)).await.map_err(name_partition)?;
    let read_error = outcomes.into_iter().find_map(|outcome| outcome.error);
    match read_error {
        // An offset out of range is no error, because the caller's response shows the valid range.
        None | Some(broker_api::RequestError::OutOfRange) => {}
        Some(error) => return Err(name_partition(error.into())),
    }

    let reader = cx.with_handle(|handle, conn| handle.partition_reader(conn, &stream, partition));
    reader.ok_or_else(|| name_partition(broker_api::RequestError::NotFound.into()))
}

/// Adds the JSON form to the records whose payloads have a schema.
#[cfg_attr(not(feature = "standard"), expect(unused, reason = "the build has no schemas"))]
pub(super) async fn with_decoded(
    cx: &ApiContext,
    stream: &str,
    mut items: Vec<admin_api::Record>,
    payloads: Vec<Option<bytes::Bytes>>,
) -> Vec<admin_api::Record> {
    #[cfg(feature = "standard")]
    for (index, json) in crate::api::schemas::decode(cx, stream, payloads).await.unwrap_or_default()
    {
        items[index].decoded = Some(json);
    }
    items
}

/// Returns the offset of a position, or the end offset if no record is there.
pub(super) async fn locate(
    cx: &ApiContext,
    name: &str,
    partition: u32,
    position: Position,
) -> ApiResult<u64> {
    for position in [position, Position::Latest] {
        let answer = cx.request(Call::list_offset(named(name), partition, position)).await;
        let located = answer.map_err(|error| partition_error(cx, name, partition, error))?;
        if let Some(located) = located {
            return Ok(located.offset);
        }
    }
    Err(HttpError::internal())
}
