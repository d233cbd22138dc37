//! The lookups of streams and records that several services need.
//!
//! Each function fails with the broker's error.

#![expect(clippy::missing_errors_doc, reason = "all functions fail alike, as described above")]

use std::ops::Range;

use broker_api::{
    Call, FindPartition, GetRecords, InspectStreams, PartitionOffset, PartitionRef, RecordBound,
    RecordSelector, RequestError, StartPosition, StreamDetail, StreamDetails, StreamPage,
    StreamRef, StreamSelector, StreamStatus, Tail, TailBatch, TargetPartition,
};
use bytes::Bytes;
use driver::LocalClient;
use model::filter::{Filter, WildcardScope};
use model::record::Address;
use model::subject::Subject;

/// Returns the settings and the bounds of partitions.
pub async fn inspect(
    client: &LocalClient,
    selector: StreamSelector,
) -> Result<StreamPage, RequestError> {
    let request = InspectStreams { selector, detail: StreamDetail::Bounds };
    client.send(Call::inspect_streams(request)).await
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
    let mut page = client.send(Call::inspect_streams(request)).await?;
    page.partitions.pop().ok_or(RequestError::NotFound)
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
    client.send(Call::tail(Tail { number, stream, filter, from, known_partitions: None })).await
}

/// Returns the id and the number of partitions of an existing stream.
pub async fn describe_stream(
    client: &LocalClient,
    name: Bytes,
) -> Result<StreamStatus, RequestError> {
    let create = false;
    let request = Call::describe_streams(Some(vec![StreamRef::Name(name)]), create);
    let mut streams = client.send(request).await?;
    let mut stream = streams.pop().ok_or(RequestError::UnknownOutcome)?;
    stream.error.take().map_or(Ok(stream), Err)
}

/// Returns the partition that stores the records of a subject.
pub async fn target_partition(
    client: &LocalClient,
    subject: Subject,
) -> Result<TargetPartition, RequestError> {
    let find = FindPartition { to: Address::shared(subject), key: None };
    client.send(Call::find_partition(find)).await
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
    Ok(client.send(Call::get_records(get)).await?.records.first().map(|found| found.offset))
}
