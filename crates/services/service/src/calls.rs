//! Broker requests with typed replies.
//!
//! Each function fails with the broker's error. A reply of another type counts as
//! [`RequestError::UnknownOutcome`].

#![expect(clippy::missing_errors_doc, reason = "all functions fail alike, as described above")]

use std::ops::Range;

use broker_api::{
    FindPartition, FoundRecords, GetRecords, InspectStreams, PartitionOffset, PartitionRef,
    ReadRequest, RecordBound, RecordSelector, Reply, Request, RequestError, StartPosition,
    StreamDetail, StreamDetails, StreamPage, StreamRef, StreamRequest, StreamSelector,
    StreamStatus, Tail, TailBatch, TargetPartition, WriteRequest,
};
use bytes::Bytes;
use driver::LocalClient;
use model::filter::{Filter, WildcardScope};
use model::record::Address;
use model::subject::Subject;

const UNEXPECTED: RequestError = RequestError::UnknownOutcome;

/// Returns the settings and the bounds of partitions.
pub async fn inspect(
    client: &LocalClient,
    selector: StreamSelector,
) -> Result<StreamPage, RequestError> {
    let request = InspectStreams { selector, detail: StreamDetail::Bounds };
    let reply = client.send(Request::Read(ReadRequest::Inspect(request))).await?;
    if let Reply::StreamDetails(page) = reply { Ok(page) } else { Err(UNEXPECTED) }
}

/// Returns the settings, the bounds and the epochs of one partition.
pub async fn inspect_partition(
    client: &LocalClient,
    stream: StreamRef,
    partition: u32,
) -> Result<StreamDetails, RequestError> {
    let mut page = inspect(client, StreamSelector::One(stream, partition)).await?;
    page.partitions.pop().ok_or(RequestError::NotFound)
}

/// Like [`inspect_partition`], with [`StreamDetail::Deleted`].
pub async fn inspect_deleted(
    client: &LocalClient,
    PartitionRef { stream, partition }: PartitionRef,
    offsets: Range<u64>,
) -> Result<StreamDetails, RequestError> {
    let selector = StreamSelector::One(stream, partition);
    let request = InspectStreams { selector, detail: StreamDetail::Deleted(offsets) };
    let reply = client.send(Request::Read(ReadRequest::Inspect(request))).await?;
    let Reply::StreamDetails(mut page) = reply else { return Err(UNEXPECTED) };
    page.partitions.pop().ok_or(RequestError::NotFound)
}

/// Waits for the records after a position.
pub async fn tail(client: &LocalClient, tail: Tail) -> Result<TailBatch, RequestError> {
    let reply = client.send(Request::Read(ReadRequest::Tail(tail))).await?;
    if let Reply::TailBatch(batch) = reply { Ok(batch) } else { Err(UNEXPECTED) }
}

/// Waits for the records of all subjects from an offset of one partition on. `number` is a subscription
/// number of the client.
pub async fn tail_partition(
    client: &LocalClient,
    number: u32,
    PartitionRef { stream, partition }: PartitionRef,
    offset: u64,
) -> Result<TailBatch, RequestError> {
    let filter = Filter::everything(WildcardScope::All);
    let from = StartPosition::Offsets(vec![PartitionOffset { partition, offset }]);
    tail(client, Tail { number, stream, filter, from, known_partitions: None }).await
}

/// Returns the id and the number of partitions of an existing stream.
pub async fn describe_stream(
    client: &LocalClient,
    name: Bytes,
) -> Result<StreamStatus, RequestError> {
    let request =
        StreamRequest::Describe { streams: Some(vec![StreamRef::Name(name)]), create: false };
    let reply = client.send(Request::Stream(request)).await?;
    let Reply::Streams(mut streams) = reply else { return Err(UNEXPECTED) };
    let mut stream = streams.pop().ok_or(UNEXPECTED)?;
    stream.error.take().map_or(Ok(stream), Err)
}

/// Returns the partition that stores the records of a subject.
pub async fn target_partition(
    client: &LocalClient,
    subject: Subject,
) -> Result<TargetPartition, RequestError> {
    let find = FindPartition { to: Address::shared(subject), key: None };
    let reply = client.send(Request::Write(WriteRequest::FindPartition(find))).await?;
    if let Reply::Partition(partition) = reply { Ok(partition) } else { Err(UNEXPECTED) }
}

/// Reads records without waiting for new ones.
pub async fn get_records(
    client: &LocalClient,
    get: GetRecords,
) -> Result<FoundRecords, RequestError> {
    let reply = client.send(Request::Read(ReadRequest::Records(get))).await?;
    if let Reply::Records(found) = reply { Ok(found) } else { Err(UNEXPECTED) }
}

/// Returns `true` if a record at or after an offset matches a filter.
pub async fn has_record(
    client: &LocalClient,
    stream: StreamRef,
    partition: u32,
    filter: &Filter,
    from: u64,
) -> Result<bool, RequestError> {
    Ok(find_record(client, stream, partition, filter, from).await?.is_some())
}

/// Returns the offset of the first record at or after an offset that matches a filter.
pub async fn find_record(
    client: &LocalClient,
    stream: StreamRef,
    partition: u32,
    filter: &Filter,
    from: u64,
) -> Result<Option<u64>, RequestError> {
    let selector = RecordSelector::From(filter.clone(), RecordBound::Offset(from));
    let get = GetRecords { stream, partition, selector, batch: None, max_bytes: 1, direct: false };
    Ok(get_records(client, get).await?.records.first().map(|found| found.offset))
}
