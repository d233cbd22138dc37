//! Reads an origin on another server with the JetStream API.
//!
//! The requests are ordinary messages, which a leaf node link carries. The other server can
//! therefore be RobustMQ or nats-server.

use std::time::Duration;

use broker_api::{Call, Message, Publish, Published, Retention};
use bytes::Bytes;
use jetstream::{EPOCHS_HEADER, StreamName, offset};
use model::fields::SourceProtocol;
use model::record::{Address, Header, Record};
use model::render;
use model::subject::Subject;
use serde::Deserialize;
use serde_json::{Value, json};
use service::task::{Gaps, History};
use service::{LocalEvent, PendingReply, SKIPPED_RANGES_MAX};
use tokio::time::timeout;

use super::headers::header_value;
use super::reader::{
    Connection, ConsumerState, NewConsumer, Origin, OriginRecord, Output, PULL_WAIT, Reader,
};
use crate::error::CopyError;
use crate::requests::header;

/// The interval of the heartbeats of an idle consumer.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// Maximum time to wait for the response to a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The operation that describes a stream.
const STREAM_INFO: &str = "STREAM.INFO";
/// The JetStream error code for a stream that does not exist.
const STREAM_NOT_FOUND: u64 = 10_059;

/// The reader of an origin on another server.
#[derive(Debug)]
pub(super) struct RemoteReader<'a>(pub(super) Connection<'a>);

/// The reply that a consumer of another server waits for.
#[derive(Debug)]
pub(super) struct Receipt {
    to: Subject,
    /// The position that the answer to a flow control request repeats.
    headers: Vec<Header>,
}

impl RemoteReader<'_> {
    fn publish(&self, to: Subject, record: Record) -> PendingReply<Published> {
        let to = Address::Subject(self.0.exchange_of(&to), to);
        self.0.client.send(Call::publish(Publish::new(to, record)))
    }

    /// Publishes a request to `<prefix>.<operation>.<stream>[.<consumer>]`.
    fn call(
        &self,
        operation: &str,
        consumer: Option<&str>,
        body: &Value,
        reply: &Subject,
    ) -> Result<PendingReply<Published>, CopyError> {
        let source = self.0.source;
        let prefix = source.api_prefix.as_ref().map(render::nats::to_bytes).unwrap_or_default();
        let stream = StreamName { stream: source.stream.clone(), suffix: source.partition };
        let mut name = format!("{}.{operation}.{stream}", String::from_utf8_lossy(&prefix));
        if let Some(consumer) = consumer {
            name.push('.');
            name.push_str(consumer);
        }
        let to = render::nats::parse(name.as_bytes()).map_err(CopyError::other)?;

        let payload = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        let mut record = Record { value: Some(payload), ..Record::default() };
        record.properties_mut().reply_to =
            Some(Address::Subject(self.0.exchange_of(reply), reply.clone()));
        if operation == STREAM_INFO {
            record.headers.push(header(EPOCHS_HEADER, "true"));
        }
        Ok(self.publish(to, record))
    }

    /// Sends a request and waits for its response.
    async fn request(
        &self,
        operation: &str,
        consumer: Option<&str>,
        body: &Value,
    ) -> Result<Value, CopyError> {
        /// The number 0 is that of the subscription for the consumer's deliveries.
        const RESPONSE_SUBSCRIPTION: u32 = 1;

        // All requests use the same inbox. That is safe because a failed request ends the attempt
        // or is repeated, so a late response cannot be taken for that of another request.
        let inbox = self.0.inbox("api")?;
        self.0.subscribe(RESPONSE_SUBSCRIPTION, &inbox).await?;
        delivered(self.call(operation, consumer, body, &inbox)?).await?;

        let event = timeout(REQUEST_TIMEOUT, self.0.client.next()).await;
        let LocalEvent::Delivery(delivery) = event.map_err(|_| CopyError::Timeout)? else {
            return Err(CopyError::Interrupted);
        };
        let record = &delivery.message.record;
        // A status, such as 503 (no responders), arrives in place of a response of the API.
        if status_of(record).is_some() {
            return Err(CopyError::Unreachable);
        }

        // Refuse serde_json's reserved key, with which a small text could overflow the stack.
        model::json_memory::check_keys(&record.payload()).map_err(CopyError::other)?;
        let response: Value = serde_json::from_slice(&record.payload()).map_err(|error| {
            CopyError::other(format_args!("the response of the other server is invalid: {error}"))
        })?;
        match response.get("error") {
            None => Ok(response),
            Some(error) if error["err_code"] == STREAM_NOT_FOUND => Err(CopyError::OriginNotFound),
            Some(error) => Err(CopyError::other(format_args!(
                "the other server rejected {}: {:.200}",
                operation,
                error["description"].as_str().unwrap_or_default()
            ))),
        }
    }
}

/// Waits until a request has been routed, and fails if nothing has received it.
async fn delivered(publish: PendingReply<Published>) -> Result<(), CopyError> {
    let published =
        publish.await.map_err(CopyError::of("publish a request for the other server"))?;
    if published.matched == 0 { Err(CopyError::Unreachable) } else { Ok(()) }
}

/// Returns the status line of a message after the protocol version, such as `408 Request Timeout`.
fn status_of(record: &Record) -> Option<&str> {
    let raw = record.properties.as_ref()?.raw.as_ref();
    let block = &raw.filter(|raw| raw.protocol == SourceProtocol::Nats)?.block;
    let line = block.split(|byte| *byte == b'\n').next()?.strip_prefix(b"NATS/1.0")?;
    std::str::from_utf8(line.trim_ascii()).ok().filter(|status| !status.is_empty())
}

/// Returns the state in the description of a consumer.
fn state_of(info: &Value) -> Result<ConsumerState, CopyError> {
    let state = info["delivered"]["consumer_seq"].as_u64().zip(info["num_pending"].as_u64());
    let (sequence, backlog) =
        state.ok_or_else(|| CopyError::other("the other server did not describe the consumer"))?;
    let next = info["delivered"]["stream_seq"].as_u64().unwrap_or(0);
    Ok(ConsumerState { sequence, backlog, next })
}

/// Decodes a delivered record, whose reply subject has one of these forms:
///
/// ```text
/// $JS.ACK.<stream>.<consumer>.<deliveries>.<stream seq>.<consumer seq>.<time>.<pending>@<subject>
/// $JS.ACK.<domain>.<account>.<stream>.<consumer>.<deliveries> ... <pending>[.<more>]@<subject>
/// ```
fn decode_record(reply: &str, record: &Record) -> Option<Output<Receipt>> {
    // Look for the `@` only after the seventh dot, because the names before it can contain one.
    let (names_end, _) = reply.strip_prefix("$JS.ACK.").and(reply.match_indices('.').nth(6))?;
    let at_sign = names_end + reply[names_end..].find('@')?;
    let ack = &reply[..at_sign];
    let subject = &reply[at_sign + 1..];

    let tokens: Vec<&str> = ack.split('.').collect();
    let is_short_form = tokens.len() == 9;
    let numbers = tokens.get(if is_short_form { 5..9 } else { 7..11 })?;
    let numbers: Vec<u64> = numbers.iter().map(|text| text.parse().ok()).collect::<Option<_>>()?;
    let [stream_sequence, consumer_sequence, nanos, backlog] = numbers[..] else { return None };

    let mut record = record.clone();
    record.timestamp_ms = i64::try_from(nanos / 1_000_000).ok()?;
    // These properties belong to the delivery, and not to the stored record.
    let properties = record.properties_mut();
    properties.reply_to = None;
    properties.forwarded = None;

    let subject = render::nats::parse(subject.as_bytes()).ok()?;
    Some(Output::Record(
        OriginRecord { offset: offset(stream_sequence)?, subject, record },
        // Sequences start at 1 and offsets at 0, so a record's sequence is the next offset.
        ConsumerState { sequence: consumer_sequence, backlog, next: stream_sequence },
        Receipt { to: render::nats::parse(ack.as_bytes()).ok()?, headers: Vec::new() },
    ))
}

/// Decodes a heartbeat or a flow control request.
fn decode_heartbeat(reply: Option<&str>, record: &Record) -> Output<Receipt> {
    let text = |name| std::str::from_utf8(header_value(record, name)?).ok();
    let sequence = text("Nats-Last-Consumer").and_then(|text| text.parse().ok());
    // The other server must not be able to make this one publish to any subject.
    let to = reply.or_else(|| text("Nats-Consumer-Stalled")).filter(|to| to.starts_with("$JS.FC."));
    let to = to.and_then(|to| render::nats::parse(to.as_bytes()).ok());
    let is_position = |header: &&Header| header.name.starts_with(b"Nats-Last-");
    let headers = record.headers.iter().filter(is_position).cloned().collect();
    Output::Heartbeat(sequence, to.map(|to| Receipt { to, headers }))
}

impl Reader for RemoteReader<'_> {
    type Receipt = Receipt;

    const SILENCE_MAX: Duration = HEARTBEAT.saturating_mul(3);

    fn connection(&self) -> &Connection<'_> {
        &self.0
    }

    async fn describe(&self) -> Result<Origin, CopyError> {
        let info = self.request(STREAM_INFO, None, &Value::Null).await?;
        let state = info["created"].as_str().zip(info["state"]["last_seq"].as_u64());
        let (created, end) = state
            .ok_or_else(|| CopyError::other("the other server did not describe the stream"))?;

        let first = info["state"]["first_seq"].as_u64().and_then(offset).unwrap_or(0).min(end);
        let epochs = Vec::deserialize(&info["epochs"]).ok();
        let has_epochs = epochs.is_some();
        let epochs = epochs.unwrap_or_default();
        let lost = Vec::deserialize(&info["lost_offsets"]).unwrap_or_default();
        let gap_mark = info["gap_mark"].as_u64().unwrap_or(0);
        let mut skipped = Vec::deserialize(&info["skipped_offsets"]).unwrap_or_default();
        skipped.drain(..skipped.len().saturating_sub(SKIPPED_RANGES_MAX));
        let history = History { first, end, epochs, lost, skipped, gap_mark };

        let limit = |name: &str| info["config"][name].as_u64().filter(|max| *max > 0);
        let retention = Retention {
            max_records: limit("max_msgs"),
            max_bytes: limit("max_bytes"),
            discard_new: info["config"]["discard"] == "new",
            ..Retention::default()
        };
        let configured_start = limit("first_seq").and_then(offset).unwrap_or(0);

        Ok(Origin {
            identity: format!("{created:.64}"),
            has_epochs,
            start: if has_epochs { history.start() } else { configured_start },
            partitions: 1,
            is_work_queue: info["config"]["retention"] == "workqueue",
            holes: 0,
            is_in_memory: false,
            history,
            is_selected_whole: self.0.source.filters.is_empty(),
            needs_acks: info["config"]["retention"] != "limits",
            watch_pause: Gaps::pause_for(&retention),
            has_subject_limit: limit("max_msgs_per_subject").is_some(),
        })
    }

    async fn create(&self, consumer: &NewConsumer<'_>) -> Result<ConsumerState, CopyError> {
        let source = self.0.source;
        let stream = StreamName { stream: source.stream.clone(), suffix: source.partition };
        let body = json!({ "stream_name": stream.to_string(), "config": consumer.to_json(source) });
        state_of(&self.request("CONSUMER.CREATE", Some(consumer.name), &body).await?)
    }

    async fn reset(&self, name: &str, to: Option<u64>) -> Result<ConsumerState, CopyError> {
        let body = to.map_or(Value::Null, |to| json!({ "seq": jetstream::sequence(to) }));
        state_of(&self.request("CONSUMER.RESET", Some(name), &body).await?)
    }

    async fn pull(&self, name: &str, to: &Subject, records: u64) -> Result<(), CopyError> {
        let [expires, heartbeat] =
            [PULL_WAIT, HEARTBEAT].map(|duration| duration.as_secs() * 1_000_000_000);
        let body = json!({ "batch": records, "expires": expires, "idle_heartbeat": heartbeat });
        delivered(self.call("CONSUMER.MSG.NEXT", Some(name), &body, to)?).await
    }

    fn decode(&self, message: &Message) -> Output<Receipt> {
        let record = &message.record;
        let reply =
            match record.properties.as_ref().and_then(|properties| properties.reply_to.as_ref()) {
                Some(Address::Subject(_, subject)) => Some(render::nats::to_bytes(subject)),
                Some(Address::Queue(_)) | None => None,
            };
        let reply = reply.as_deref().and_then(|reply| std::str::from_utf8(reply).ok());

        if let Some(reply) = reply.filter(|reply| reply.starts_with("$JS.ACK.")) {
            return decode_record(reply, record).unwrap_or_else(|| {
                let text = format!("the other server sent an invalid reply subject: {reply:.200}");
                Output::Failed(CopyError::Other(text))
            });
        }

        match status_of(record) {
            None => Output::Ignored,
            Some(status) if status.starts_with("100") => decode_heartbeat(reply, record),
            Some(status) if status.starts_with("408") => Output::Expired,
            Some(status) => Output::Failed(CopyError::other(format_args!(
                "the other server ended the delivery: {status:.200}"
            ))),
        }
    }

    // JetStream has no acknowledgement for a skipped record.
    fn settle(&self, _: &str, Receipt { to, headers }: Receipt, _: &[u64]) {
        drop(self.publish(to, Record { value: Some(Bytes::new()), headers, ..Record::default() }));
    }

    fn delete(&self, name: &str) {
        // nats-server ignores a request without a reply subject.
        if let Ok(inbox) = self.0.inbox("unused") {
            drop(self.call("CONSUMER.DELETE", Some(name), &Value::Null, &inbox));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_is_decoded_from_both_reply_forms() {
        for ack in ["$JS.ACK.S@1.c.1.7.3.5000000.2", "$JS.ACK.hub.ACC.S.c.1.7.3.5000000.2.x"] {
            let output = decode_record(&format!("{ack}@a.b@c"), &Record::default());
            let Some(Output::Record(found, state, receipt)) = output else { panic!("{ack}") };
            assert_eq!((found.offset, found.record.timestamp_ms), (6, 5));
            assert_eq!((state.sequence, state.backlog), (3, 2));
            assert_eq!(found.subject.as_bytes(), b"a/b@c");
            assert_eq!(render::nats::to_bytes(&receipt.to), ack);
        }
    }

    #[test]
    fn malformed_reply_is_rejected() {
        for reply in ["$JS.ACK.S.c.1.7.3.5.2", "$JS.ACK.S.c.1.0.3.5.2@a", "$JS.ACK.S.c.1.7.3.5@a"] {
            assert!(decode_record(reply, &Record::default()).is_none(), "{reply}");
        }
    }

    #[test]
    fn heartbeat_is_answered_only_on_a_flow_control_subject() {
        for (to, is_answered) in [("$JS.FC.S.c.1", true), ("$JS.API.STREAM.DELETE.S", false)] {
            let headers =
                vec![header("Nats-Last-Consumer", "7"), header("Nats-Consumer-Stalled", to)];
            let record = Record { headers, ..Record::default() };

            for reply in [None, Some(to)] {
                let Output::Heartbeat(Some(7), receipt) = decode_heartbeat(reply, &record) else {
                    panic!("{to}")
                };
                let expected = is_answered.then(|| record.headers[..1].to_vec());
                assert_eq!(receipt.map(|receipt| receipt.headers), expected);
            }
        }
    }
}
