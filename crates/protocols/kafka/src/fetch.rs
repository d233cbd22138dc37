//! Fetch: reads batches from several partitions. Long polling is implemented by the broker.
//!
//! Every fetch is a full fetch here, because [`crate::fetch_session`] has expanded an incremental one.
//! Stored batches are sent without copying.

use broker_api::{
    Close, Isolation, Node, Read, ReadItem, ReadOutcome, ReadRequest, Reply, StreamRef,
};
use bytes::Bytes;
use kafka_codec::messages::fetch_request::FetchPartition;
use kafka_codec::messages::fetch_response::{FetchableTopicResponse, PartitionData};
use kafka_codec::messages::{FetchRequest, FetchResponse};
use kafka_codec::{ErrorCode, Records, Text, Uuid};
use model::batch_header::{ATTRIBUTES_LOW_BYTE_AT, LENGTH_AT, LENGTH_FROM};

use crate::error;
use crate::handler::{HandlerResult, PendingRequest, RequestContext, RequestStatus};
use crate::placement::leader_epoch;
use crate::produce::signed;
use crate::read_replica::{FollowerAnswer, ReplicaPlan};

/// The maximum response size, regardless of the client's limit (Kafka's `fetch.max.bytes`).
const RESPONSE_BYTES_MAX: usize = 57_671_680;
/// The first version in which topics are named by id.
const FIRST_BY_ID: i16 = 13;
/// The first version that may carry zstd.
const FIRST_WITH_ZSTD: i16 = 10;
pub(crate) const READ_COMMITTED: i8 = 1;

#[derive(Debug)]
struct PendingFetch {
    topics: Vec<FetchableTopicResponse>,
    /// The topic and partition index in `topics` for each submitted read.
    positions: Vec<(usize, usize)>,
    read_committed: bool,
    replicas: Option<Box<ReplicaPlan>>,
}

pub(crate) fn begin(request: FetchRequest, cx: &mut RequestContext<'_>) -> HandlerResult {
    let version = cx.version();
    let read_committed = request.isolation_level == READ_COMMITTED;
    let isolation = if read_committed { Isolation::Committed } else { Isolation::Uncommitted };

    let newest_epoch = if request.rack_id.is_empty() { None } else { newest_epoch(&request) };

    let mut pending =
        PendingFetch { topics: Vec::new(), positions: Vec::new(), read_committed, replicas: None };
    let mut items = Vec::new();
    for topic in request.topics {
        let stream = stream_of(&topic.topic, topic.topic_id, version >= FIRST_BY_ID);
        let mut results = Vec::with_capacity(topic.partitions.len());
        for partition in topic.partitions {
            let mut result = empty_partition(partition.partition);
            match read_item(&stream, &partition, isolation, cx.node()) {
                Ok(item) => {
                    pending.positions.push((pending.topics.len(), results.len()));
                    items.push(item);
                }
                Err(code) => result.error_code = code.into(),
            }
            results.push(result);
        }
        pending.topics.push(FetchableTopicResponse {
            topic: topic.topic,
            topic_id: topic.topic_id,
            partitions: results,
        });
    }

    if items.is_empty() {
        return HandlerResult::respond(pending.build_response(Vec::new(), version));
    }

    if let Some(epoch) = newest_epoch {
        let rack = request.rack_id.as_str();
        pending.replicas =
            ReplicaPlan::new(rack, epoch, &items, cx.peer, cx.redirects, cx.now.instant);
    }

    // Do not wait for records if a partition already has an error to report.
    let has_error = pending
        .topics
        .iter()
        .any(|topic| topic.partitions.iter().any(|partition| partition.error_code != 0));

    let max_bytes = size(request.max_bytes).min(RESPONSE_BYTES_MAX);
    let read = Read {
        items,
        min_bytes: size(request.min_bytes).min(max_bytes),
        max_bytes,
        wait_ms: if has_error { 0 } else { u64::try_from(request.max_wait_ms).unwrap_or_default() },
        replicas: pending.replicas.as_deref().map(ReplicaPlan::choice),
    };
    cx.submit(0, ReadRequest::Batches(read));
    HandlerResult::pending(pending)
}

/// Returns the newest leader epoch that the client knows, or `None` if it asks for no partition.
fn newest_epoch(request: &FetchRequest) -> Option<i32> {
    let partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
    partitions.map(|partition| partition.current_leader_epoch).max()
}

/// Converts a partition of a request to a read, or returns the error code for that partition.
#[inline]
fn read_item(
    stream: &StreamRef,
    requested: &FetchPartition,
    isolation: Isolation,
    node: &Node,
) -> Result<ReadItem, ErrorCode> {
    check_epoch(requested.current_leader_epoch, node)?;
    let partition = u32::try_from(requested.partition).map_err(|_| error::unknown_topic(stream))?;
    let offset = u64::try_from(requested.fetch_offset).map_err(|_| ErrorCode::OffsetOutOfRange)?;
    let max_bytes = size(requested.partition_max_bytes);
    Ok(ReadItem { isolation, stream: stream.clone(), partition, offset, max_bytes })
}

/// Rejects a leader epoch that is newer than the server's. An older one is accepted, because every
/// broker serves every partition.
pub(crate) fn check_epoch(claimed: i32, node: &Node) -> Result<(), ErrorCode> {
    let is_unknown = claimed > 0 && claimed > leader_epoch(node);
    if is_unknown { Err(ErrorCode::UnknownLeaderEpoch) } else { Ok(()) }
}

fn size(bytes: i32) -> usize {
    usize::try_from(bytes).unwrap_or_default()
}

fn empty_partition(partition: i32) -> PartitionData {
    PartitionData {
        partition_index: partition,
        high_watermark: -1,
        records: Some(Records::default()),
        ..Default::default()
    }
}

impl PendingRequest for PendingFetch {
    fn on_reply(
        &mut self,
        _index: u32,
        reply: Reply,
        cx: &mut RequestContext<'_>,
    ) -> RequestStatus {
        let outcomes = if let Reply::Read(outcomes) = reply { outcomes } else { Vec::new() };
        if self.replicas.is_some() {
            return self.respond_with_replicas(outcomes, cx);
        }
        RequestStatus::respond(self.build_response(outcomes, cx.version()))
    }
}

impl PendingFetch {
    /// Completes a fetch that names a rack, and tells the client where to send the next one.
    #[inline(never)]
    fn respond_with_replicas(
        &mut self,
        outcomes: Vec<ReadOutcome>,
        cx: &mut RequestContext<'_>,
    ) -> RequestStatus {
        let answer = self.replicas.as_ref().map_or(FollowerAnswer::Unchanged, |plan| {
            plan.follower_answer(&outcomes, cx.redirects)
        });
        self.name_preferred_replicas(&outcomes, cx);
        let mut response = self.build_response(outcomes, cx.version());

        let partitions = response.responses.iter_mut().flat_map(|topic| &mut topic.partitions);
        match answer {
            FollowerAnswer::Unchanged => {}
            FollowerAnswer::NameItself => partitions
                .filter(|result| result.error_code == 0 && result.preferred_read_replica < 0)
                .for_each(|result| result.preferred_read_replica = cx.node().id()),
            FollowerAnswer::HideErrors => partitions
                .filter(|result| result.error_code == ErrorCode::NotLeaderOrFollower.number())
                .for_each(|result| result.error_code = 0),
            FollowerAnswer::Disconnect => {
                let reason = "the leaders of the fetched partitions do not answer this follower, so \
                              the consumer must fetch from them";
                return RequestStatus::Close(Close::Rejected(reason.to_owned()));
            }
        }
        RequestStatus::respond(response)
    }

    fn name_preferred_replicas(&mut self, outcomes: &[ReadOutcome], cx: &mut RequestContext<'_>) {
        let Some(plan) = &self.replicas else { return };
        let now = cx.now.instant;
        for (at, (outcome, (topic, partition))) in outcomes.iter().zip(&self.positions).enumerate()
        {
            if let Some(topic) = self.topics.get_mut(*topic)
                && let Some(result) = topic.partitions.get_mut(*partition)
                && let Some(broker) = plan.redirect(at, outcome, cx.redirects, now)
            {
                result.preferred_read_replica = broker;
            }
        }
    }

    fn build_response(&mut self, outcomes: Vec<ReadOutcome>, version: i16) -> FetchResponse {
        let mut outcomes = outcomes.into_iter();
        for (topic, partition) in &self.positions {
            let topic = self.topics.get_mut(*topic);
            let result = topic.and_then(|topic| topic.partitions.get_mut(*partition));
            let Some(result) = result else { continue };
            match outcomes.next() {
                Some(outcome) => fill(result, outcome, version, self.read_committed),
                None => result.error_code = ErrorCode::KafkaStorageError.into(),
            }
        }
        FetchResponse { responses: std::mem::take(&mut self.topics), ..Default::default() }
    }
}

fn fill(result: &mut PartitionData, outcome: ReadOutcome, version: i16, read_committed: bool) {
    if let Some(rejected) = outcome.error {
        result.error_code = error::code(&rejected, &outcome.stream).into();
        return;
    }
    if version < FIRST_WITH_ZSTD && outcome.batches.iter().any(contains_zstd) {
        result.error_code = ErrorCode::UnsupportedCompressionType.into();
        return;
    }

    result.high_watermark = signed(outcome.end + outcome.unstable);
    result.last_stable_offset = signed(outcome.end);
    result.log_start_offset = signed(outcome.start);
    // The broker omits aborted batches, so the list is empty. It is null unless the client reads
    // committed records, because franz-go logs a warning otherwise.
    result.aborted_transactions = read_committed.then(Vec::new);
    result.records = Some(Records::new(outcome.batches));
}

/// Returns `true` if any batch in `piece` is compressed with zstd.
fn contains_zstd(piece: &Bytes) -> bool {
    const CODEC_MASK: u8 = 0x07;
    const ZSTD: u8 = 4;

    let mut rest = &piece[..];
    while let Some(length) = rest.get(LENGTH_AT..).and_then(|from| from.first_chunk().copied())
        && let Some(attributes) = rest.get(ATTRIBUTES_LOW_BYTE_AT)
    {
        if attributes & CODEC_MASK == ZSTD {
            return true;
        }
        let length = usize::try_from(i32::from_be_bytes(length)).unwrap_or(usize::MAX);
        rest = rest.get(length.saturating_add(LENGTH_FROM)..).unwrap_or_default();
    }
    false
}

/// Returns a reference to a stream by topic name or by topic ID.
pub(crate) fn stream_of(name: &Text, id: Uuid, by_id: bool) -> StreamRef {
    if by_id { StreamRef::Id(id.0) } else { StreamRef::Name(name.bytes().clone()) }
}
