//! Produce: one opaque batch per partition, acknowledged when the stream's mode is met.
//!
//! The batch is looked at only as far as its framing goes; checksum, counts, sizes and sequences
//! are the broker's to check. What `acks` asks for never lowers the mode of the stream: 1 and -1
//! both wait for it. 0 owes no answer, and Kafka's way to tell of a refusal is to close.

use bytes::Bytes;
use kafka_codec::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_codec::messages::produce_response::{
    BatchIndexAndErrorMessage, PartitionProduceResponse, TopicProduceResponse,
};
use kafka_codec::messages::{ProduceRequest, ProduceResponse};
use kafka_codec::{ErrorCode, Records, Text};
use protocol::{AckLevel, Append, Close, Reply, Request};

use crate::error;
use crate::fetch::stream_of;
use crate::find_coordinator::{TRANSACTION_CODE, TRANSACTION_TEXT};
use crate::handler::{HandlerResult, PendingRequest, RequestContext, RequestStatus};

/// Below, a request is of message sets, which Kafka 4 does not take either.
const FIRST_WITH_BATCHES: i16 = 3;
/// The first version that may carry zstd.
const FIRST_WITH_ZSTD: i16 = 7;
/// The first version in which topics are named by id.
const FIRST_BY_ID: i16 = 13;

#[derive(Debug)]
struct PendingProduce {
    /// The response, filled in as appends end.
    topics: Vec<TopicProduceResponse>,
    /// Topic and partition in `topics` for each append.
    positions: Vec<(u32, u32)>,
    remaining: usize,
    no_response: bool,
}

pub(crate) fn begin(request: &ProduceRequest, cx: &mut RequestContext<'_>) -> HandlerResult {
    let no_response = request.acks == 0;
    let request_error = check_request(request, cx.version());
    let mut pending =
        PendingProduce { topics: Vec::new(), positions: Vec::new(), remaining: 0, no_response };
    let mut rejected = false;
    for topic in &request.topic_data {
        let mut results = Vec::with_capacity(topic.partition_data.len());
        for partition in &topic.partition_data {
            let mut result = PartitionProduceResponse {
                index: partition.index,
                base_offset: -1,
                ..Default::default()
            };
            let checked = match &request_error {
                Some(error) => Err(error.clone()),
                None => append(topic, partition, no_response, cx.version()),
            };
            match checked {
                Ok(append) => {
                    let position = (pending.topics.len(), results.len());
                    let position = (u32::try_from(position.0), u32::try_from(position.1));
                    let (Ok(topic), Ok(partition)) = position else { continue };
                    let index = u32::try_from(pending.positions.len()).unwrap_or(u32::MAX);
                    pending.positions.push((topic, partition));
                    cx.submit(index, Request::Append(append));
                }
                Err((code, text)) => {
                    rejected = true;
                    result.error_code = code.into();
                    result.error_message = Some(text);
                }
            }
            results.push(result);
        }
        pending.topics.push(TopicProduceResponse {
            name: topic.name.clone(),
            topic_id: topic.topic_id,
            partition_responses: results,
        });
    }
    if no_response && rejected {
        return HandlerResult::Complete(close_after_rejection());
    }
    pending.remaining = pending.positions.len();
    if pending.remaining == 0 {
        return HandlerResult::Complete(pending.finish());
    }
    HandlerResult::pending(pending)
}

/// What is wrong with the request whatever its batches are.
fn check_request(request: &ProduceRequest, version: i16) -> Option<(ErrorCode, Text)> {
    if version < FIRST_WITH_BATCHES {
        Some((ErrorCode::UnsupportedVersion, Text::from_static("needs record batches")))
    } else if !matches!(request.acks, -1..=1) {
        Some((ErrorCode::InvalidRequiredAcks, Text::from_static("acks is -1, 0 or 1")))
    } else if request.transactional_id.is_some() {
        Some((TRANSACTION_CODE, TRANSACTION_TEXT))
    } else {
        None
    }
}

fn append(
    topic: &TopicProduceData,
    partition: &PartitionProduceData,
    no_response: bool,
    version: i16,
) -> Result<Append, (ErrorCode, Text)> {
    let stream = stream_of(&topic.name, topic.topic_id, version >= FIRST_BY_ID);
    let Ok(number) = u32::try_from(partition.index) else {
        return Err((error::unknown_topic(&stream), Text::from_static("no such partition")));
    };
    let batch = partition.records.clone().map(Records::into_bytes).unwrap_or_default();
    check_framing(&batch, version)?;
    let ack_level = if no_response { AckLevel::Routed } else { AckLevel::Stored };
    Ok(Append { stream, partition: number, batch, ack_level })
}

/// Offsets in a record batch v2: `[base offset: i64][length: i32][leader epoch: i32][magic: i8]`
/// `[crc: u32][attributes: i16]...`; the length counts from behind itself.
const LENGTH_AT: usize = 8;
const LENGTH_FROM: usize = 12;
const MAGIC_AT: usize = 16;
const ATTRIBUTES_AT: usize = 21;
const HEADER_BYTES: usize = 61;
const ZSTD: u8 = 4;
const TRANSACTIONAL: u8 = 0x10;

fn check_framing(batch: &Bytes, version: i16) -> Result<(), (ErrorCode, Text)> {
    let reject = |code, text| Err((code, Text::from_static(text)));
    let magic = batch.get(MAGIC_AT).copied();
    if batch.is_empty() || magic.is_some_and(|magic| magic != 2) {
        return reject(ErrorCode::InvalidRecord, "a partition takes one batch of format 2");
    }
    let length = batch.get(LENGTH_AT..).and_then(|from| from.first_chunk().copied());
    let length = length.map(i32::from_be_bytes).and_then(|length| usize::try_from(length).ok());
    let (Some(length), true) = (length, batch.len() >= HEADER_BYTES) else {
        return reject(ErrorCode::CorruptMessage, "the batch is cut");
    };
    match batch.len().cmp(&LENGTH_FROM.saturating_add(length)) {
        std::cmp::Ordering::Less => {
            return reject(ErrorCode::CorruptMessage, "the batch is longer than its bytes");
        }
        std::cmp::Ordering::Greater => {
            return reject(ErrorCode::InvalidRecord, "a partition takes one batch");
        }
        std::cmp::Ordering::Equal => {}
    }
    let attributes = batch.get(ATTRIBUTES_AT + 1).copied().unwrap_or_default();
    let codec = attributes & 0x07;
    if codec > ZSTD || (codec == ZSTD && version < FIRST_WITH_ZSTD) {
        return reject(ErrorCode::UnsupportedCompressionType, "this codec is not for this version");
    }
    if attributes & TRANSACTIONAL != 0 {
        return Err((TRANSACTION_CODE, TRANSACTION_TEXT));
    }
    Ok(())
}

impl PendingRequest for PendingProduce {
    fn on_reply(&mut self, index: u32, reply: Reply, cx: &mut RequestContext<'_>) -> RequestStatus {
        let Some((topic, partition)) = self.positions.get(index as usize).copied() else {
            return RequestStatus::Pending;
        };
        let Some(topic) = self.topics.get_mut(topic as usize) else {
            return RequestStatus::Pending;
        };
        let stream = stream_of(&topic.name, topic.topic_id, cx.version() >= FIRST_BY_ID);
        let Some(result) = topic.partition_responses.get_mut(partition as usize) else {
            return RequestStatus::Pending;
        };
        if let Reply::Appended(appended) = reply {
            result.base_offset = signed(appended.base_offset);
            result.log_start_offset = signed(appended.log_start);
        } else {
            let rejected = error::from_reply(reply);
            if self.no_response {
                return close_after_rejection();
            }
            let code = error::code(&rejected, &stream);
            result.error_code = code.into();
            result.error_message = error::message(&rejected).map(Text::from);
            if code == ErrorCode::InvalidRecord {
                result.record_errors = vec![BatchIndexAndErrorMessage {
                    batch_index: 0,
                    batch_index_error_message: result.error_message.clone(),
                }];
            }
        }
        self.remaining -= 1;
        if self.remaining == 0 { self.finish() } else { RequestStatus::Pending }
    }
}

impl PendingProduce {
    fn finish(&mut self) -> RequestStatus {
        if self.no_response {
            return RequestStatus::NoResponse;
        }
        let responses = std::mem::take(&mut self.topics);
        RequestStatus::respond(ProduceResponse { responses, ..Default::default() })
    }
}

/// A refused produce with acks=0: closing makes the client look for what is wrong.
fn close_after_rejection() -> RequestStatus {
    RequestStatus::Close(Close::Rejected(
        "a produce that asked for no answer was refused".to_owned(),
    ))
}

/// Offsets on the wire are signed.
pub(crate) fn signed(offset: u64) -> i64 {
    i64::try_from(offset).unwrap_or(i64::MAX)
}
