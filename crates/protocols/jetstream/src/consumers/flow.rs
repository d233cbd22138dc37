//! Pull requests, acknowledgements and flow control answers. They are answered with status
//! messages instead of JSON.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broker_api::{
    AckOutcome, Acknowledgement, ConsumerError, ConsumerOperation, PullRequest, Reply, RequestError,
};
use bytes::Bytes;
use nats_codec::Publish;
use nats_codec::headers::{HeaderBuilder, Headers};
use serde::Deserialize;

use super::config::inbox;
use super::relay::Answer;
use super::request;
use crate::call::{Connection, Context, Next};
use crate::json::{duration_text, nanos_to_ms, parse_duration};
use crate::name::{StreamName, offset};

/// Maximum length of the reason of a termination, in bytes.
const REASON_MAX: usize = 1_024;
/// Maximum size of a JSON body in bytes.
const BODY_MAX: usize = 4_096;
/// The memory up to which a connection remembers its pull requests, in bytes.
const WAITING_BYTES_MAX: usize = 64 << 10;
/// Maximum number of headers of a flow control answer that are examined.
const HEADERS_MAX: usize = 16;
const PRIORITY_MAX: u8 = 9;

/// A pull request that waits for the broker.
#[derive(Debug)]
pub(crate) struct Step {
    has_heartbeat: bool,
    has_pin: bool,
    has_group: bool,
}

/// The reply subject of a connection's last pull request for each consumer, and its expiry time.
#[derive(Debug, Default)]
pub(super) struct WaitingPulls {
    by_consumer: BTreeMap<String, (Bytes, Option<Instant>)>,
    bytes: usize,
}

impl WaitingPulls {
    fn entry_bytes(key: &str, to: &Bytes) -> usize {
        2 * size_of::<(String, Bytes, Instant)>() + key.len() + to.len()
    }

    fn insert(&mut self, key: String, to: Bytes, until: Option<Instant>) {
        let is_full = self.bytes > WAITING_BYTES_MAX;
        let mut removed = self.by_consumer.remove_entry(&key);
        if removed.is_none() && is_full {
            removed = self.by_consumer.pop_first();
        }
        if let Some((old_key, (old_to, _))) = removed {
            self.bytes -= Self::entry_bytes(&old_key, &old_to);
        }
        self.bytes += Self::entry_bytes(&key, &to);
        self.by_consumer.insert(key, (to, until));
    }

    pub(super) fn memory(&self) -> usize {
        self.bytes
    }

    /// Tells the clients whose requests have not expired why these have ended.
    pub(super) fn end_all(&mut self, connection: &mut Connection<'_>, reason: &str) {
        for (to, until) in std::mem::take(self).by_consumer.into_values() {
            if until.is_none_or(|until| until > connection.now.instant) {
                let mut cx = Context { connection, reply_to: Some(&to) };
                respond_status(&mut cx, 409, reason);
            }
        }
    }
}

/// The body of a pull request. Durations are nanoseconds.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PullBody {
    batch: Option<i64>,
    expires: Option<i64>,
    max_bytes: Option<i64>,
    no_wait: Option<bool>,
    idle_heartbeat: Option<i64>,
    group: Option<String>,
    min_pending: Option<i64>,
    min_ack_pending: Option<i64>,
    id: Option<String>,
    priority: Option<i64>,
}

#[derive(Debug, Deserialize)]
struct NakBody {
    delay: i64,
}

pub(super) fn respond_status(cx: &mut Context<'_, '_>, status: u16, description: &str) {
    cx.respond(HeaderBuilder::with_status(status, description).finish(), Bytes::new());
}

/// Handles `MSG.NEXT`. The body is empty, a number of messages or a JSON object.
pub(super) fn pull(
    cx: &mut Context<'_, '_>,
    waiting: &mut WaitingPulls,
    stream: &str,
    name: &str,
    body: &[u8],
) -> Next<Step> {
    let Some(to) = cx.reply_to.and_then(|to| inbox(to, cx.connection.private)) else {
        return Next::Done;
    };

    let default_records = 1;
    match parse_pull(PullRequest::new(to, default_records), body.trim_ascii()) {
        Ok(pull) => {
            // Remember a request that can wait, so that `WaitingPulls::end_all` can end it with a
            // status.
            if !pull.no_wait
                && let Some(to) = cx.reply_to
            {
                let wait = pull.wait_ms.map(Duration::from_millis);
                let until = wait.and_then(|wait| cx.connection.now.instant.checked_add(wait));
                waiting.insert(format!("{stream}.{name}"), to.clone(), until);
            }

            let step = Step {
                has_heartbeat: pull.heartbeat_ms.is_some(),
                has_pin: pull.pin.is_some(),
                has_group: !pull.group.is_empty(),
            };
            let operation = ConsumerOperation::Pull(pull);
            Next::Request(request(&StreamName::parse(stream), name, operation), step)
        }
        Err(reason) => {
            respond_status(cx, 400, &format!("Bad Request - {reason}"));
            Next::Done
        }
    }
}

/// Applies the body of a pull request to `defaults`. An error is the reason for the client.
fn parse_pull(defaults: PullRequest, body: &[u8]) -> Result<PullRequest, String> {
    let positive = |number: Option<i64>| u64::try_from(number?).ok().filter(|number| *number > 0);
    if !body.starts_with(b"{") {
        let records = std::str::from_utf8(body).ok().and_then(|text| text.parse().ok());
        return Ok(PullRequest { records: positive(records).unwrap_or(1), ..defaults });
    }

    if body.len() > BODY_MAX {
        return Err("the request exceeds the limit of 4 KiB".to_owned());
    }
    let body: PullBody = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    let heartbeat = body.idle_heartbeat.unwrap_or(0);
    if heartbeat > 0 && heartbeat.saturating_mul(2) > body.expires.unwrap_or(0) {
        return Err("heartbeat value too large".to_owned());
    }

    let priority =
        u8::try_from(body.priority.unwrap_or(0)).ok().filter(|priority| *priority <= PRIORITY_MAX);
    // The pin identifies the client that a priority group is pinned to. A malformed one becomes 0,
    // which matches no consumer.
    let pin =
        body.id.filter(|id| !id.is_empty()).map(|id| u64::from_str_radix(&id, 16).unwrap_or(0));

    Ok(PullRequest {
        records: positive(body.batch).unwrap_or(1),
        bytes: positive(body.max_bytes),
        // The value 0 means no expiry, and a negative one has already passed.
        wait_ms: body
            .expires
            .filter(|nanos| *nanos != 0)
            .map(|nanos| nanos_to_ms(nanos).unwrap_or(0)),
        no_wait: body.no_wait.unwrap_or(false),
        heartbeat_ms: nanos_to_ms(heartbeat),
        group: body.group.unwrap_or_default().into(),
        min_backlog: positive(body.min_pending),
        min_pending: positive(body.min_ack_pending),
        pin,
        priority: priority.ok_or("Priority must be between 0 and 9")?,
        ..defaults
    })
}

/// Parses a message to an acknowledgement subject. `tokens` follow `$JS.ACK`.
///
/// ```text
/// stream.consumer.deliveries.sequence.consumer_sequence.time.pending
/// domain.account.stream.consumer.deliveries.sequence.consumer_sequence.time.pending[.more]
/// ```
pub(super) fn parse_acknowledgement<'a>(
    cx: &Context<'_, '_>,
    tokens: &[&'a str],
    body: &[u8],
) -> Option<Answer<'a>> {
    let AckSubject { stream, name, sequence } = split_ack_subject(tokens)?;
    let offset = offset(sequence.parse().ok()?)?;
    let (verb, argument) = match body.iter().position(|byte| *byte == b' ') {
        Some(space) => (&body[..space], body[space..].trim_ascii()),
        None => (body, &[][..]),
    };

    let outcome = match verb {
        b"" | b"+ACK" | b"+OK" | b"+NXT" => AckOutcome::Processed,
        b"-NAK" => AckOutcome::Retry(nak_delay_ms(argument)),
        b"+WPI" => AckOutcome::InProgress,
        b"+TERM" => AckOutcome::Terminated(Bytes::copy_from_slice(
            &argument[..argument.len().min(REASON_MAX)],
        )),
        _ => return None,
    };

    // The reply subject of `+NXT` receives the next messages instead of a confirmation.
    let confirm = cx.reply_to.is_some() && verb != b"+NXT";
    let operation =
        ConsumerOperation::Acknowledge(vec![Acknowledgement { offset, outcome, confirm }]);
    Some(Answer { stream, name, operation: Some(operation), confirm, ack_up_to: None })
}

/// The tokens of an acknowledgement subject that identify the message.
struct AckSubject<'a> {
    stream: &'a str,
    /// The name of the consumer.
    name: &'a str,
    sequence: &'a str,
}

/// Parses the tokens that follow `$JS.ACK`.
fn split_ack_subject<'a>(tokens: &[&'a str]) -> Option<AckSubject<'a>> {
    match *tokens {
        [stream, name, _, sequence, _, _, _] | [_, _, stream, name, _, sequence, _, _, _, ..] => {
            Some(AckSubject { stream, name, sequence })
        }
        _ => None,
    }
}

/// Returns the `MSG.NEXT` request that a `+NXT` acknowledgement contains.
pub(crate) fn implied_pull(ack: &Publish) -> Option<Publish> {
    let body = ack.payload.strip_prefix(b"+NXT").filter(|rest| matches!(rest, [] | [b' ', ..]))?;
    let subject = std::str::from_utf8(&ack.subject).ok()?.strip_prefix("$JS.ACK.")?;
    let AckSubject { stream, name, .. } =
        split_ack_subject(&subject.split('.').collect::<Vec<_>>())?;
    let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{name}").into();
    Some(Publish { subject, payload: ack.payload.slice_ref(body), ..ack.clone() })
}

/// Parses the delay of `-NAK`: `{"delay": nanoseconds}` or a duration such as `1.5s`. As in
/// nats-server, an invalid delay counts as none.
fn nak_delay_ms(argument: &[u8]) -> u64 {
    if argument.len() > BODY_MAX {
        return 0;
    }
    let json = serde_json::from_slice::<NakBody>(argument).ok().map(|body| body.delay);
    json.or_else(|| parse_duration(std::str::from_utf8(argument).ok()?))
        .and_then(nanos_to_ms)
        .unwrap_or(0)
}

/// Parses the answer to a flow control request. `tokens` follow `$JS.FC`. The answer can also
/// acknowledge the messages up to a sequence (NATS ADR-60).
pub(super) fn answer_flow_control<'a>(tokens: &[&'a str], message: &Publish) -> Option<Answer<'a>> {
    let (&[stream, name, id] | &[_, _, stream, name, id]) = tokens else { return None };
    let headers =
        message.headers.as_ref().and_then(|block| Headers::parse_first(block, HEADERS_MAX).ok());
    let last = headers.as_ref().and_then(|headers| headers.get("Nats-Last-Stream"));
    let ack_up_to = last.and_then(|text| offset(str::from_utf8(text).ok()?.parse().ok()?));
    // Only other servers use ids that are not numbers.
    let operation = id.parse().ok().map(ConsumerOperation::AnswerFlowControl);
    Some(Answer { stream, name, operation, confirm: false, ack_up_to })
}

/// Returns `true` if the broker has not found the consumer or its stream.
pub(super) fn is_missing(reply: &Reply) -> bool {
    matches!(
        reply,
        Reply::Error(RequestError::NotFound | RequestError::Consumer(ConsumerError::NotFound))
    )
}

/// Answers a pull request that the broker has rejected.
pub(super) fn resume(cx: &mut Context<'_, '_>, step: Step, reply: &Reply) {
    let Reply::Error(error) = reply else { return };
    if is_missing(reply) {
        // In nats-server, the subjects of a consumer that does not exist have no subscriber.
        respond_status(cx, 503, "");
    } else if !step.has_heartbeat || *error != ConsumerError::TooManyWaiting.into() {
        // A client with heartbeats notices a missing request, and must not retry at once.
        let (status, description) = pull_status(error, step.has_pin, step.has_group);
        respond_status(cx, status, &description);
    }
}

/// Returns the status line of a rejected pull request.
fn pull_status(error: &RequestError, has_pin: bool, has_group: bool) -> (u16, String) {
    let RequestError::Consumer(reason) = error else {
        let status = if *error == RequestError::PermissionDenied { 403 } else { 409 };
        return (status, error.to_string());
    };

    let bad = |text: &str| (400, format!("Bad Request - {text}"));
    match *reason {
        ConsumerError::NotPull => (409, "Consumer is push based".to_owned()),
        ConsumerError::TooManyWaiting => (409, "Exceeded MaxWaiting".to_owned()),
        ConsumerError::PullRecords(max) => (409, format!("Exceeded MaxRequestBatch of {max}")),
        ConsumerError::PullBytes(max) => (409, format!("Exceeded MaxRequestMaxBytes of {max}")),
        ConsumerError::PullWait(ms) => {
            (409, format!("Exceeded MaxRequestExpires of {}", duration_text(ms)))
        }
        ConsumerError::PinMismatch => (423, "Nats-Pin-Id mismatch".to_owned()),
        ConsumerError::UnknownGroup if has_group => bad("Invalid Priority Group"),
        ConsumerError::UnknownGroup => bad("Priority Group missing"),
        ConsumerError::WrongSelection if has_pin => bad("Not a Pinned Client Priority consumer"),
        ConsumerError::WrongSelection => bad("Not a Overflow Priority consumer"),
        ConsumerError::NotFound
        | ConsumerError::TooMany
        | ConsumerError::Immutable(_)
        | ConsumerError::WorkQueueAckPolicy
        | ConsumerError::WorkQueueStart
        | ConsumerError::WorkQueueOverlap => (409, reason.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nak_delay_accepts_json_and_go_durations() {
        let cases = [
            (r#"{"delay":2000000}"#, 2),
            ("1m1.5s", 61_500),
            ("", 0),
            ("5", 0),
            ("1e99h", 0),
            ("é", 0),
        ];
        for (text, ms) in cases {
            assert_eq!(nak_delay_ms(text.as_bytes()), ms, "{text}");
        }
    }
}
