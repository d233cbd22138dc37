//! Pull requests, acknowledgements and flow control answers. They are answered with status
//! messages instead of JSON.

use bytes::Bytes;
use nats_codec::Publish;
use nats_codec::headers::HeaderBuilder;
use protocol::{
    AckOutcome, Acknowledgement, ConsumerError, ConsumerOperation, PullRequest, Reply, RequestError,
};
use serde::Deserialize;

use super::config::inbox;
use super::request;
use crate::call::{Context, Next};
use crate::json::nanos_to_ms;
use crate::name::{StreamName, offset};

/// Maximum length of the reason of a termination, in bytes.
const REASON_MAX: usize = 1_024;
/// Maximum size of a JSON body in bytes.
const BODY_MAX: usize = 4_096;
const PRIORITY_MAX: u8 = 9;

/// A call that waits for the broker.
#[derive(Debug)]
pub(crate) enum Step {
    Pull {
        has_heartbeat: bool,
        has_pin: bool,
        has_group: bool,
    },
    /// An acknowledgement is being stored.
    Confirm,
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

fn respond_status(cx: &mut Context<'_, '_>, status: u16, description: &str) {
    cx.respond(HeaderBuilder::with_status(status, description).finish(), Bytes::new());
}

/// Handles `MSG.NEXT`. The body is empty, a number of messages or a JSON object.
pub(super) fn pull(
    cx: &mut Context<'_, '_>,
    (stream, name): (&str, &str),
    body: &[u8],
) -> Next<Step> {
    let Some(to) = cx.reply_to.and_then(|to| inbox(to, cx.connection.private)) else {
        return Next::Done;
    };
    match parse_pull(PullRequest::new(to, 1), body.trim_ascii()) {
        Ok(pull) => {
            let step = Step::Pull {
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

fn parse_pull(one: PullRequest, body: &[u8]) -> Result<PullRequest, String> {
    let positive = |number: Option<i64>| u64::try_from(number?).ok().filter(|number| *number > 0);
    if !body.starts_with(b"{") {
        let records = std::str::from_utf8(body).ok().and_then(|text| text.parse().ok());
        return Ok(PullRequest { records: positive(records).unwrap_or(1), ..one });
    }
    if body.len() > BODY_MAX {
        return Err("the request exceeds the limit of 4 KiB".to_owned());
    }
    let body: PullBody = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    let heartbeat = body.idle_heartbeat.unwrap_or(0);
    if heartbeat > 0 && heartbeat.saturating_mul(2) > body.expires.unwrap_or(0) {
        return Err("heartbeat value too large".to_owned());
    }
    let priority = u8::try_from(body.priority.unwrap_or(0)).ok().filter(|of| *of <= PRIORITY_MAX);
    // A pin that the server has not issued matches no consumer.
    let pin =
        body.id.filter(|id| !id.is_empty()).map(|id| u64::from_str_radix(&id, 16).unwrap_or(0));
    Ok(PullRequest {
        records: positive(body.batch).unwrap_or(1),
        bytes: positive(body.max_bytes),
        wait_ms: body.expires.filter(|nanos| *nanos != 0).map(|of| nanos_to_ms(of).unwrap_or(0)),
        no_wait: body.no_wait.unwrap_or(false),
        heartbeat_ms: nanos_to_ms(heartbeat),
        group: body.group.unwrap_or_default().into(),
        min_backlog: positive(body.min_pending),
        min_pending: positive(body.min_ack_pending),
        pin,
        priority: priority.ok_or("Priority must be between 0 and 9")?,
        ..one
    })
}

/// Handles a message to an acknowledgement subject. `tokens` follow `$JS.ACK`.
///
/// ```text
/// stream.consumer.deliveries.sequence.consumer_sequence.time.pending
/// domain.account.stream.consumer.deliveries.sequence.consumer_sequence.time.pending[.more]
/// ```
pub(super) fn acknowledge(cx: &mut Context<'_, '_>, tokens: &[&str], body: &[u8]) -> Next<Step> {
    let Some((stream, name, sequence)) = split_ack_subject(tokens) else { return Next::Done };
    let Some(offset) = sequence.parse().ok().and_then(offset) else { return Next::Done };
    let (verb, argument) = match body.iter().position(|byte| *byte == b' ') {
        Some(at) => (&body[..at], body[at..].trim_ascii()),
        None => (body, &[][..]),
    };
    let outcome = match verb {
        b"" | b"+ACK" | b"+OK" | b"+NXT" => AckOutcome::Processed,
        b"-NAK" => AckOutcome::Retry(nak_delay_ms(argument)),
        b"+WPI" => AckOutcome::InProgress,
        b"+TERM" => AckOutcome::Terminated(Bytes::copy_from_slice(
            &argument[..argument.len().min(REASON_MAX)],
        )),
        _ => return Next::Done,
    };
    // The reply subject of `+NXT` receives the next messages instead of a confirmation.
    let confirm = cx.reply_to.is_some() && verb != b"+NXT";
    let operation = ConsumerOperation::Acknowledge(Acknowledgement { offset, outcome, confirm });
    let request = request(&StreamName::parse(stream), name, operation);
    if confirm {
        return Next::Request(request, Step::Confirm);
    }
    cx.connection.out.send_oneway(request);
    Next::Done
}

/// Returns the stream, the consumer and the sequence from the tokens that follow `$JS.ACK`.
fn split_ack_subject<'a>(tokens: &[&'a str]) -> Option<(&'a str, &'a str, &'a str)> {
    match *tokens {
        [stream, name, _, sequence, _, _, _] | [_, _, stream, name, _, sequence, _, _, _, ..] => {
            Some((stream, name, sequence))
        }
        _ => None,
    }
}

/// Returns the `MSG.NEXT` request that a `+NXT` acknowledgement contains.
pub(crate) fn implied_pull(ack: &Publish) -> Option<Publish> {
    let body = ack.payload.strip_prefix(b"+NXT").filter(|rest| matches!(rest, [] | [b' ', ..]))?;
    let subject = std::str::from_utf8(&ack.subject).ok()?.strip_prefix("$JS.ACK.")?;
    let (stream, name, _) = split_ack_subject(&subject.split('.').collect::<Vec<_>>())?;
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

/// Parses a duration in Go's notation to nanoseconds.
fn parse_duration(mut text: &str) -> Option<i64> {
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut total = std::time::Duration::ZERO;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(|c| !is_number(c))?);
        let (unit, rest) = rest.split_at(rest.find(is_number).unwrap_or(rest.len()));
        let units =
            [("h", 3600.0), ("m", 60.0), ("s", 1.0), ("ms", 1e-3), ("us", 1e-6), ("ns", 1e-9)];
        let (_, seconds) = units.into_iter().find(|(name, _)| *name == unit)?;
        let part = std::time::Duration::try_from_secs_f64(number.parse::<f64>().ok()? * seconds);
        (total, text) = (total.checked_add(part.ok()?)?, rest);
    }
    total.as_nanos().try_into().ok()
}

/// Formats milliseconds as Go prints a duration.
pub(super) fn duration_text(ms: u64) -> String {
    let (hours, minutes, seconds) = (ms / 3_600_000, ms / 60_000 % 60, ms / 1_000 % 60);
    let fraction = format!(".{:03}", ms % 1_000);
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    match ms {
        0..1_000 => format!("{ms}ms"),
        1_000..60_000 => format!("{seconds}{fraction}s"),
        60_000..3_600_000 => format!("{minutes}m{seconds}{fraction}s"),
        _ => format!("{hours}h{minutes}m{seconds}{fraction}s"),
    }
}

/// Handles the answer to a flow control request. `tokens` follow `$JS.FC`.
pub(super) fn answer_flow_control(cx: &mut Context<'_, '_>, tokens: &[&str]) {
    if let &[stream, name, id] = tokens
        && let Ok(id) = id.parse()
    {
        let operation = ConsumerOperation::AnswerFlowControl(id);
        cx.connection.out.send_oneway(request(&StreamName::parse(stream), name, operation));
    }
}

/// Answers a call with the broker's reply.
pub(super) fn resume(cx: &mut Context<'_, '_>, step: Step, reply: &Reply) {
    let is_missing = |error: &RequestError| {
        *error == RequestError::NotFound || *error == ConsumerError::NotFound.into()
    };
    match (step, reply) {
        // In nats-server, the subjects of a consumer that does not exist have no subscriber.
        (_, Reply::Error(error)) if is_missing(error) => respond_status(cx, 503, ""),
        // Clients take any other answer for a confirmation, so a failure gets none.
        (Step::Confirm, Reply::Error(_)) => {}
        (Step::Confirm, _) => cx.respond(Bytes::new(), Bytes::new()),
        (Step::Pull { has_heartbeat, has_pin, has_group }, Reply::Error(error)) => {
            // A client with heartbeats notices the missing request, and must not retry at once.
            if !has_heartbeat || *error != ConsumerError::TooManyWaiting.into() {
                let (status, description) = pull_status(error, has_pin, has_group);
                respond_status(cx, status, &description);
            }
        }
        (Step::Pull { .. }, _) => {}
    }
}

/// Returns the status line of a rejected pull request.
fn pull_status(error: &RequestError, has_pin: bool, has_group: bool) -> (u16, String) {
    let RequestError::Consumer(reason) = error else {
        return (
            if *error == RequestError::PermissionDenied { 403 } else { 409 },
            error.to_string(),
        );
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

    #[test]
    fn duration_prints_as_in_go() {
        let cases = [(50, "50ms"), (1_500, "1.5s"), (10_000, "10s"), (3_660_000, "1h1m0s")];
        for (ms, text) in cases {
            assert_eq!(duration_text(ms), text);
        }
    }
}
