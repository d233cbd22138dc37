//! Produce: appends one opaque batch per partition.
//!
//! The session checks only the framing of a batch. The broker validates the checksum, counts, sizes
//! and sequence numbers. `acks` never weakens the stream's durability: both 1 and -1 wait for it.
//! With `acks=0` there is no response. Refused records are counted and logged, and they close the
//! connection, as in Kafka.
//!
//! A *filter view* is a topic without its own log, which shows the subjects that match a filter.
//! The broker returns the records of a batch for it, and the session publishes each to its subject.
//! A *ticket* is the place of an idempotent batch in [`crate::producer_order`].

use std::fmt::Display;

use broker_api::{AckLevel, Append, Outbox, Publish, Reply, Request, RequestError, WriteRequest};
use bytes::Bytes;
use kafka_codec::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_codec::messages::produce_response::{
    BatchIndexAndErrorMessage, PartitionProduceResponse, TopicProduceResponse,
};
use kafka_codec::messages::{ProduceRequest, ProduceResponse};
use kafka_codec::{ErrorCode, Records, Text, Uuid};
use model::batch_header::{
    ATTRIBUTES_LOW_BYTE_AT, HEADER_BYTES, LENGTH_AT, LENGTH_FROM, MAGIC_AT, RECORD_COUNT_AT,
};
use model::record::Address;

use crate::error;
use crate::fetch::stream_of;
use crate::handler::{HandlerResult, PendingRequest, RequestContext, RequestStatus};
use crate::producer_order::{BatchTicket, begins_sequence};

/// The first version with record batches. Earlier versions use message sets, which Kafka 4 also
/// rejects.
const FIRST_WITH_BATCHES: i16 = 3;
/// The first version that may carry zstd.
const FIRST_WITH_ZSTD: i16 = 7;
/// The first version whose batches add their partitions to a transaction (KIP-890).
const FIRST_THAT_JOINS: i16 = 12;
/// The first version in which topics are named by id.
const FIRST_BY_ID: i16 = 13;

#[derive(Debug, Default)]
struct PendingProduce {
    /// The response, which is filled in as appends complete.
    topics: Vec<TopicProduceResponse>,
    appends: Vec<SubmittedAppend>,
    awaited_replies: usize,
    /// The request has `acks=0`.
    no_response: bool,
    /// Records of a request without a response were refused.
    is_refused: bool,
}

#[derive(Debug)]
struct SubmittedAppend {
    /// The indexes of its result in the response.
    topic_index: u32,
    result_index: u32,
    /// The number of records that the next reply is about, if the request has no response.
    records: u64,
    /// Present for a batch of an idempotent producer, until its first reply.
    ticket: Option<BatchTicket>,
    /// The batch is out of order unless an earlier one has added its partition to the transaction.
    needs_predecessor: bool,
}

pub(crate) fn begin(request: &ProduceRequest, cx: &mut RequestContext<'_>) -> HandlerResult {
    let request_error = check_request(request, cx.version());
    let transactional_id = request.transactional_id.as_ref().filter(|id| !id.is_empty());
    let no_response = request.acks == 0;
    let mut pending = PendingProduce { no_response, ..PendingProduce::default() };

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
                None => build_append(topic, partition, no_response, cx.version()),
            };

            match checked {
                Ok(append) => {
                    // The codec's limits keep both indexes far below 2^32.
                    let Ok(topic_index) = u32::try_from(pending.topics.len()) else { continue };
                    let Ok(result_index) = u32::try_from(results.len()) else { continue };
                    pending.submit(append, transactional_id, topic_index, result_index, cx);
                }
                Err((code, text)) => {
                    if no_response {
                        pending.refuse_without_response(topic, partition, &text, cx.out);
                    }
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

    pending.awaited_replies = pending.appends.len();
    if pending.awaited_replies == 0 {
        return HandlerResult::Complete(pending.finish());
    }
    HandlerResult::pending(pending)
}

/// Returns the error that applies to all partitions of the request, if there is one.
fn check_request(request: &ProduceRequest, version: i16) -> Option<(ErrorCode, Text)> {
    if version < FIRST_WITH_BATCHES {
        Some((
            ErrorCode::UnsupportedVersion,
            Text::from_static(
                "Produce versions below 3 (message sets) are not supported; upgrade the client",
            ),
        ))
    } else if !matches!(request.acks, -1..=1) {
        Some((ErrorCode::InvalidRequiredAcks, Text::from_static("acks must be -1, 0 or 1")))
    } else {
        None
    }
}

fn build_append(
    topic: &TopicProduceData,
    partition: &PartitionProduceData,
    no_response: bool,
    version: i16,
) -> Result<Append, (ErrorCode, Text)> {
    let stream = stream_of(&topic.name, topic.topic_id, version >= FIRST_BY_ID);
    let Ok(number) = u32::try_from(partition.index) else {
        return Err((error::unknown_topic(&stream), Text::from_static("partition not found")));
    };
    let batch = partition.records.clone().map(Records::into_bytes).unwrap_or_default();
    check_framing(&batch, version)?;
    let ack_level = if no_response { AckLevel::Routed } else { AckLevel::Stored };
    Ok(Append { stream, partition: number, batch, transaction: None, ack_level })
}

/// Bits and values in the low byte of the attributes of a record batch.
const CODEC_MASK: u8 = 0x07;
const ZSTD: u8 = 4;
const CONTROL: u8 = 0x20;

/// Returns `true` for a batch that has no records for applications, such as a transaction marker.
pub(crate) fn is_control(batch: &Bytes) -> bool {
    batch.get(ATTRIBUTES_LOW_BYTE_AT).is_some_and(|attributes| attributes & CONTROL != 0)
}

/// Returns the number of records in a batch. That of an invalid batch is only an estimate.
fn record_count(batch: &Bytes) -> u64 {
    let count = batch.get(RECORD_COUNT_AT..).and_then(|from| from.first_chunk().copied());
    let count = count.map_or(0, u32::from_be_bytes);
    u64::from(count).min(batch.len() as u64).max(1)
}

/// Checks that the bytes are exactly one batch, with a compression type that `version` allows.
fn check_framing(batch: &Bytes, version: i16) -> Result<(), (ErrorCode, Text)> {
    let reject = |code, text| Err((code, Text::from_static(text)));
    let magic = batch.get(MAGIC_AT).copied();
    if batch.is_empty() || magic.is_some_and(|magic| magic != 2) {
        return reject(
            ErrorCode::InvalidRecord,
            "each partition must contain exactly one record batch with magic 2",
        );
    }

    let length = batch.get(LENGTH_AT..).and_then(|from| from.first_chunk().copied());
    let length = length.map(i32::from_be_bytes).and_then(|length| usize::try_from(length).ok());
    let length = match length {
        Some(length) if batch.len() >= HEADER_BYTES => length,
        Some(_) | None => {
            return reject(
                ErrorCode::CorruptMessage,
                "the record batch header is truncated or has an invalid length",
            );
        }
    };
    match batch.len().cmp(&LENGTH_FROM.saturating_add(length)) {
        std::cmp::Ordering::Less => {
            return reject(
                ErrorCode::CorruptMessage,
                "the record batch is shorter than its length field",
            );
        }
        std::cmp::Ordering::Greater => {
            return reject(
                ErrorCode::InvalidRecord,
                "each partition must contain exactly one record batch",
            );
        }
        std::cmp::Ordering::Equal => {}
    }

    // The compression type is in the low byte of the attributes.
    let attributes = batch.get(ATTRIBUTES_LOW_BYTE_AT).copied().unwrap_or_default();
    let codec = attributes & CODEC_MASK;
    if codec > ZSTD || (codec == ZSTD && version < FIRST_WITH_ZSTD) {
        return reject(
            ErrorCode::UnsupportedCompressionType,
            "the compression type is not supported by this Produce version",
        );
    }

    Ok(())
}

impl PendingRequest for PendingProduce {
    /// Enters the broker's reply to the batch `index` in the result of its partition. The last
    /// reply completes the request.
    fn on_reply(&mut self, index: u32, reply: Reply, cx: &mut RequestContext<'_>) -> RequestStatus {
        let Some(submitted) = self.appends.get_mut(index as usize) else {
            return RequestStatus::Pending;
        };
        // Only a transaction's first batch may add the partition to it. A later batch that finds
        // the partition missing has overtaken the first, so report it as out of order.
        let lacks_predecessor = submitted.needs_predecessor && is_outside_transaction(&reply);
        let mut reply =
            if lacks_predecessor { Reply::Error(RequestError::OutOfOrder) } else { reply };
        let ticket = submitted.ticket.take();

        let Some(error_code) = self.enter_result(index, &mut reply, ticket, cx) else {
            return RequestStatus::Pending;
        };

        // Report the result of an idempotent batch, so that those held behind it can continue.
        if let Some(ticket) = ticket {
            cx.producers.complete(ticket, error_code, cx.out);
        }
        self.awaited_replies -= 1;
        if self.awaited_replies == 0 { self.finish() } else { RequestStatus::Pending }
    }
}

impl PendingProduce {
    /// Applies a reply to the result of the batch `index`. Returns the error code that the result
    /// then has, or `None` if there is no such batch. The records of a reply are moved out of it.
    #[inline]
    fn enter_result(
        &mut self,
        index: u32,
        reply: &mut Reply,
        ticket: Option<BatchTicket>,
        cx: &mut RequestContext<'_>,
    ) -> Option<i16> {
        let submitted = self.appends.get_mut(index as usize)?;
        let topic = self.topics.get_mut(submitted.topic_index as usize)?;
        let stream = stream_of(&topic.name, topic.topic_id, cx.version() >= FIRST_BY_ID);
        let result = topic.partition_responses.get_mut(submitted.result_index as usize)?;

        if let Reply::Records(found) = reply {
            // The topic is a filter view.
            let ack_level = if self.no_response { AckLevel::Routed } else { AckLevel::Stored };
            for addressed in std::mem::take(&mut found.records) {
                let publish = Publish::new(Address::shared(addressed.subject), addressed.record);
                cx.submit(index, Request::Publish(Publish { ack_level, ..publish }));
                self.awaited_replies += 1;
            }
            // Each further reply with this index is about one of those publishes.
            submitted.records = 1;
        } else if let Reply::Appended(appended) = reply {
            result.log_append_time_ms = appended.append_time_ms.unwrap_or(-1);
            result.base_offset = signed(appended.base_offset);
            result.log_start_offset = signed(appended.log_start);
        } else if let Reply::Published(_) = reply {
            // One record of a filter view was published. That adds nothing to the result.
        } else if let Reply::Coordinator(rejection) = reply {
            // The transaction coordinator has rejected the batch with a Kafka error code.
            if self.no_response {
                let records = submitted.records;
                let reason = "its transaction does not accept it";
                report_drop(cx.out, &topic.name, topic.topic_id, result.index, records, &reason);
                self.is_refused = true;
            }
            let invalid = ErrorCode::InvalidTxnState.number();
            result.error_code = crate::internal::decode(std::mem::take(rejection))
                .map_or(invalid, |(code, _)| code);
        } else if follows_failed_batch(reply, ticket) {
            ask_to_resend_in_order(result);
        } else {
            let rejected = reply.error().clone();
            if self.no_response {
                let records = submitted.records;
                report_drop(cx.out, &topic.name, topic.topic_id, result.index, records, &rejected);
                self.is_refused |= is_refusal(&rejected);
            }
            let code = error::code(&rejected, &stream);
            set_error(result, code, rejected);
        }
        Some(result.error_code)
    }
}

/// Returns `true` if a batch is out of order because the producer's previous batch has failed.
fn follows_failed_batch(reply: &Reply, ticket: Option<BatchTicket>) -> bool {
    matches!(reply, Reply::Error(RequestError::OutOfOrder))
        && ticket.is_some_and(|ticket| ticket.follows_unacknowledged)
}

/// Makes the client retry a batch, with the code that Kafka gives to the batches in flight at a
/// failover.
fn ask_to_resend_in_order(result: &mut PartitionProduceResponse) {
    result.error_code = ErrorCode::NotLeaderOrFollower.into();
    result.error_message =
        Some(Text::from_static("the batch follows one that has failed; send both again in order"));
}

/// Returns `true` if an error closes the connection of a producer with `acks=0`. The errors of a
/// failover do not, because this node forwards to the next leader.
fn is_refusal(error: &RequestError) -> bool {
    !matches!(error, RequestError::UnknownOutcome | RequestError::ShardUnavailable)
}

/// Describes the broker's rejection of a batch in the result of its partition.
fn set_error(result: &mut PartitionProduceResponse, code: ErrorCode, rejected: RequestError) {
    result.error_code = code.into();
    result.error_message = error::message(&rejected).map(Text::from);

    // Applications drop the listed records and send the others again (KIP-467).
    if let RequestError::MissingKeys(records) = rejected {
        let record_error = |index: u32| BatchIndexAndErrorMessage {
            batch_index: index.cast_signed(),
            batch_index_error_message: result.error_message.clone(),
        };
        result.record_errors = records.into_iter().map(record_error).collect();
    }
}

impl PendingProduce {
    /// Submits a batch whose result has the given indexes in the response.
    #[inline]
    fn submit(
        &mut self,
        append: Append,
        transactional_id: Option<&Text>,
        topic_index: u32,
        result_index: u32,
        cx: &mut RequestContext<'_>,
    ) {
        // With KIP-890, each transaction has its own epoch. Its first batch in a partition has the
        // sequence number 0, and only that batch may add the partition.
        let joins_implicitly = cx.version() >= FIRST_THAT_JOINS;
        let needs_predecessor = joins_implicitly && !begins_sequence(&append);
        let transaction = transactional_id.map(|id| broker_api::AppendTransaction {
            coordinator: crate::GROUP_MODULE.into(),
            id: id.bytes().clone(),
            may_join: joins_implicitly && !needs_predecessor,
        });
        let append = Append { transaction, ..append };

        let index = u32::try_from(self.appends.len()).unwrap_or(u32::MAX);
        // Without a response, refused records are counted as dropped, which needs their number.
        let records = if self.no_response { record_count(&append.batch) } else { 0 };
        let ticket = if self.no_response {
            // Bypass the ordering of retries: the client sees no failure, so it repeats no batch.
            cx.submit(index, WriteRequest::Append(append));
            None
        } else {
            cx.producers.submit(cx.request_id(index), append, cx.out)
        };
        self.appends.push(SubmittedAppend {
            topic_index,
            result_index,
            records,
            ticket,
            needs_predecessor,
        });
    }

    /// Reports an invalid batch with `acks=0` as dropped, and makes the connection close.
    fn refuse_without_response(
        &mut self,
        topic: &TopicProduceData,
        partition: &PartitionProduceData,
        reason: &Text,
        out: &mut Outbox,
    ) {
        let batch = partition.records.clone().map(Records::into_bytes);
        let records = record_count(&batch.unwrap_or_default());
        report_drop(out, &topic.name, topic.topic_id, partition.index, records, reason);
        self.is_refused = true;
    }

    fn finish(&mut self) -> RequestStatus {
        if self.is_refused {
            return RequestStatus::Refused;
        }
        if self.no_response {
            return RequestStatus::NoResponse;
        }
        let responses = std::mem::take(&mut self.topics);
        RequestStatus::respond(ProduceResponse { responses, ..Default::default() })
    }
}

/// Returns `true` if the coordinator has rejected a batch whose partition is in no transaction.
fn is_outside_transaction(reply: &Reply) -> bool {
    let Reply::Coordinator(code) = reply else { return false };
    let code = crate::internal::decode::<i16>(code.clone());
    code.is_some_and(|(code, _)| code == ErrorCode::InvalidTxnState.number())
}

/// Counts and logs records that were sent with `acks=0` and have failed.
#[cold]
fn report_drop(
    out: &mut Outbox,
    name: &Text,
    id: Uuid,
    partition: i32,
    records: u64,
    reason: &dyn Display,
) {
    // A recent version has only the id. The broker logs its own refusals with the name.
    let topic = if name.is_empty() { format!("with id {id:?}") } else { format!("{name:.255}") };
    out.drop_publishes(
        records,
        format_args!(
            "a write with acks=0 to partition {partition} of topic {topic} has failed: {reason}; \
             use acks=all to get such errors"
        ),
    );
}

/// Converts an offset to its signed wire representation.
pub(crate) fn signed(offset: u64) -> i64 {
    i64::try_from(offset).unwrap_or(i64::MAX)
}
