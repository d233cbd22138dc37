//! Counters: the last message of a subject holds its total as `{"val":"123"}`.
//!
//! An increment reads that message, and stores the new total on the condition that it is still the
//! last one. If another connection was faster, the increment starts again.

use broker_api::{
    AckLevel, FoundRecord, GetRecords, Publish, ReadRequest, RecordSelector, Reply, Request,
    RequestError, StreamOptions, StreamViolation, StreamWrite, TargetPartition,
};
use model::filter::Filter;
use model::record::Address;
use model::subject::Subject;
use serde::Deserialize;

use super::{IncomingMessage, acknowledgement, failure, name_of, reject, respond};
use crate::call::{Connection, Next};
use crate::error::{ApiError, ErrorCode};
use crate::name::StreamName;

/// Maximum number of attempts of one increment.
const ATTEMPTS_MAX: u32 = 1_000;

const HAS_PAYLOAD: ErrorCode = ErrorCode::new(400, 10170, "message counter has payload");
const INVALID: ErrorCode = ErrorCode::new(400, 10171, "message counter increment is invalid");
const BROKEN: ErrorCode = ErrorCode::new(400, 10172, "message counter is broken");

/// An increment in progress.
#[derive(Debug)]
pub(crate) struct Step {
    message: IncomingMessage,
    write: StreamWrite,
    stream: StreamName,
    /// The subject under which the stream stores the counter.
    stored: Subject,
    increment: i128,
    /// The total that is being stored, or `None` while the old one is being read.
    total: Option<i128>,
    attempts: u32,
}

#[derive(Debug, Deserialize)]
struct Total {
    val: String,
}

pub(super) fn start(
    cx: &mut Connection<'_>,
    mut message: IncomingMessage,
    target: &TargetPartition,
    options: &StreamOptions,
) -> Next<super::Step> {
    let (increment, write) = match parse(&message) {
        Ok(parsed) => parsed,
        Err(error) => return reject(cx, message.reply, error),
    };

    let Address::Subject(_, subject) = &message.publish.to else { return Next::Done };
    let transformed = options.transform.as_ref().and_then(|rule| rule.apply(subject));
    let stored = transformed.unwrap_or_else(|| subject.clone());
    message.remove_reply_address();
    let stream = name_of(target);
    read(Box::new(Step { message, write, stream, stored, increment, total: None, attempts: 0 }))
}

/// Returns the increment of a message and the conditions of its write.
fn parse(message: &IncomingMessage) -> Result<(i128, StreamWrite), ApiError> {
    if !message.publish.record.payload().is_empty() {
        return Err(HAS_PAYLOAD.into());
    }
    let text = message.header("Nats-Incr").map(String::from_utf8_lossy);
    let increment = text.and_then(|text| text.parse().ok()).ok_or(INVALID)?;

    let write = message.conditions("Nats-Incr")?;
    let has_condition = write.expected_end.is_some()
        || write.expected_subject_end.is_some()
        || write.expected_last_id.is_some();
    if has_condition || write.rollup.is_some() {
        return Err(INVALID.into());
    }
    Ok((increment, StreamWrite { is_counter: true, ..write }))
}

fn read(mut step: Box<Step>) -> Next<super::Step> {
    step.total = None;
    step.attempts += 1;
    let get = GetRecords {
        stream: step.stream.stream_ref(),
        partition: step.stream.partition(),
        selector: RecordSelector::Last(Filter::literal(&step.stored)),
        batch: None,
        max_bytes: u64::MAX,
        direct: false,
    };
    Next::Request(Request::Read(ReadRequest::Records(get)), super::Step::Counter(step))
}

fn parse_total(payload: &[u8]) -> Option<i128> {
    serde_json::from_slice::<Total>(payload).ok()?.val.parse().ok()
}

/// Stores the sum of the increment and the total in `last`, which a new counter does not have.
fn write(mut step: Box<Step>, last: Option<&FoundRecord>) -> Result<Next<super::Step>, ApiError> {
    let old = match last {
        Some(last) => parse_total(&last.record.payload()).ok_or(BROKEN)?,
        None => 0,
    };
    let total = old.checked_add(step.increment);
    let total = total.ok_or_else(|| INVALID.with("the counter would exceed 128 bits"))?;
    step.total = Some(total);

    let condition = (Filter::literal(&step.stored), last.map_or(0, |last| last.offset + 1));
    let write = StreamWrite { expected_subject_end: Some(condition), ..step.write.clone() };
    let original = &step.message.publish;
    let mut publish = Publish::new(original.to.clone(), original.record.clone());
    publish.record.value = Some(format!(r#"{{"val":"{total}"}}"#).into());
    publish.ack_level = AckLevel::Captured;
    publish.extras.to_mut().stream_write = Some(Box::new(write));
    Ok(Next::Request(Request::Publish(publish), super::Step::Counter(step)))
}

/// Continues an increment with the reply to its read or to its write.
pub(super) fn resume(cx: &mut Connection<'_>, step: Box<Step>, reply: Reply) -> Next<super::Step> {
    let to = step.message.reply.clone();
    if let Reply::Records(found) = &reply {
        return write(step, found.records.first()).unwrap_or_else(|error| reject(cx, to, error));
    }

    // Another connection has changed the counter since the read.
    if let Reply::Error(RequestError::Stream(StreamViolation::WrongEnd(_))) = reply {
        if step.attempts < ATTEMPTS_MAX {
            return read(step);
        }
        let text = "other clients change the counter too often; retry later";
        return reject(cx, to, ErrorCode::STORE_FAILED.with(text));
    }

    let Reply::Stored(stored) = &reply else { return reject(cx, to, failure(&reply, None)) };
    let mut ack = acknowledgement(cx, &step.stream, Some(stored.offset));
    match step.total {
        Some(total) if !stored.duplicate => ack["val"] = total.to_string().into(),
        _ => ack["duplicate"] = true.into(),
    }
    if !stored.no_ack {
        respond(cx, to, ack.to_string());
    }
    Next::Done
}
