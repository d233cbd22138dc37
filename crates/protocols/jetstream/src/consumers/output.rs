//! The NATS form of a consumer's output: delivered messages, status messages and advisories.

use broker_api::{
    AdvisoryKind, ConsumedRecord, ConsumerAdvisory, ConsumerEnvelope, ConsumerOutput, Publish,
    PullEnd,
};
use bytes::{Bytes, BytesMut};
use model::record::{Address, Exchange, Record};
use model::render;
use nats_codec::encode::put_number;
use nats_codec::headers::HeaderBuilder;
use serde_json::json;

use crate::json::Timestamp;
use crate::name::{StreamName, sequence, write_name};

/// Returns the text of a pin.
pub(super) fn pin_text(pin: u64) -> String {
    format!("{pin:016X}")
}

/// Writes `stream.consumer.`.
fn put_names(envelope: &ConsumerEnvelope, out: &mut BytesMut) {
    let consumer = &envelope.consumer;
    write_name(&consumer.stream, (envelope.partitions > 1).then_some(consumer.partition), out);
    out.extend_from_slice(b".");
    out.extend_from_slice(&consumer.name);
    out.extend_from_slice(b".");
}

fn put_flow_control_subject(envelope: &ConsumerEnvelope, id: u64, out: &mut BytesMut) {
    out.extend_from_slice(b"$JS.FC.");
    put_names(envelope, out);
    put_number(out, id);
}

/// Writes the reply subject of a consumer's output. Returns `false` if it has none.
pub fn write_reply_subject(
    envelope: &ConsumerEnvelope,
    record: &Record,
    out: &mut BytesMut,
) -> bool {
    match &envelope.output {
        ConsumerOutput::Record(delivery) => {
            out.extend_from_slice(b"$JS.ACK.");
            put_names(envelope, out);
            for number in [delivery.deliveries.into(), sequence(delivery.offset), delivery.sequence]
            {
                put_number(out, number);
                out.extend_from_slice(b".");
            }

            // The time is in nanoseconds, which are the milliseconds followed by six zeros.
            let ms = record.timestamp_ms.clamp(0, i64::MAX / 1_000_000).unsigned_abs();
            put_number(out, ms);
            out.extend_from_slice(if ms > 0 { b"000000." } else { b"." });
            put_number(out, delivery.backlog);
        }
        ConsumerOutput::FlowControl(id) => put_flow_control_subject(envelope, *id, out),
        ConsumerOutput::Heartbeat { .. } | ConsumerOutput::PullEnded { .. } => return false,
    }
    true
}

/// Returns the header block of a consumer's output. `record_block` is the block of the message's
/// record, which is empty if it has no headers.
pub fn output_headers(envelope: &ConsumerEnvelope, record_block: Bytes) -> Bytes {
    let mut fields: Vec<(&str, Bytes)> = Vec::new();
    let text = |number: u64| Bytes::from(number.to_string());

    let (status, description) = match &envelope.output {
        ConsumerOutput::Record(record) => return record_headers(record, record_block),
        ConsumerOutput::FlowControl(_) => (100, "FlowControl Request"),
        ConsumerOutput::Heartbeat { sequence, next_offset, flow_control } => {
            fields.push(("Nats-Last-Consumer", text(*sequence)));
            fields.push(("Nats-Last-Stream", text(*next_offset)));
            if let Some(id) = flow_control {
                let mut subject = BytesMut::new();
                put_flow_control_subject(envelope, *id, &mut subject);
                fields.push(("Nats-Consumer-Stalled", subject.freeze()));
            }
            (100, "Idle Heartbeat")
        }
        ConsumerOutput::PullEnded { reason, records, bytes } => {
            if !matches!(
                reason,
                PullEnd::NoRecords | PullEnd::ConsumerDeleted | PullEnd::PartitionsAdded
            ) {
                fields.push(("Nats-Pending-Messages", text(*records)));
                fields.push(("Nats-Pending-Bytes", text(*bytes)));
            }
            match reason {
                PullEnd::Expired => (408, "Request Timeout"),
                PullEnd::NoRecords => (404, "No Messages"),
                PullEnd::TooLarge => (409, "Message Size Exceeds MaxBytes"),
                PullEnd::Completed => (409, "Batch Completed"),
                PullEnd::PinMismatch => (423, "Nats-Wrong-Pin-Id"),
                PullEnd::ConsumerDeleted => (409, "Consumer Deleted"),
                PullEnd::Moved => (409, "Leadership Change"),
                PullEnd::PartitionsAdded => (409, "Stream Has Several Partitions"),
            }
        }
    };

    let mut block = HeaderBuilder::with_status(status, description);
    for (name, value) in fields {
        // The names of streams and consumers contain no line breaks, so no field is left out.
        block.field(name.as_bytes(), &value).ok();
    }
    block.finish()
}

/// Adds the fields of a delivery to the header block of its record.
fn record_headers(record: &ConsumedRecord, record_block: Bytes) -> Bytes {
    if record.omitted_bytes.is_none() && record.pin.is_none() {
        return record_block;
    }

    let mut block = record_block.strip_suffix(b"\r\n").unwrap_or(b"NATS/1.0\r\n").to_vec();
    if let Some(size) = record.omitted_bytes {
        block.extend_from_slice(format!("Nats-Msg-Size: {size}\r\n").as_bytes());
    }
    if let Some(pin) = record.pin {
        block.extend_from_slice(format!("Nats-Pin-Id: {}\r\n", pin_text(pin)).as_bytes());
    }
    block.extend_from_slice(b"\r\n");
    block.into()
}

/// Returns the size by which clients count a delivered message against `max_bytes`: its subject,
/// reply subject, headers and payload. `record_block` is as for [`output_headers`].
pub fn output_size(envelope: &ConsumerEnvelope, record: &Record, record_block: Bytes) -> usize {
    let ConsumerOutput::Record(delivery) = &envelope.output else { return 0 };
    let mut reply = BytesMut::with_capacity(128);
    write_reply_subject(envelope, record, &mut reply);
    let payload = record.value.as_ref().map_or(0, Bytes::len);
    render::nats::length(&delivery.subject)
        + reply.len()
        + record_headers(delivery, record_block).len()
        + payload
}

/// Returns the fields of an advisory that describe its message.
fn record_fields(event: &ConsumerAdvisory) -> serde_json::Value {
    let mut body = json!({ "stream_seq": sequence(event.offset), "deliveries": event.deliveries });
    if event.kind != AdvisoryKind::DeliveryLimit {
        body["consumer_seq"] = event.sequence.into();
    }
    body
}

/// Builds the advisory for an event of a consumer. `id` is random, and `private` is the
/// exchange of `$` subjects.
/// Returns `None` if the names of the stream and the consumer give no valid subject.
pub fn consumer_advisory(
    event: &ConsumerAdvisory,
    id: [u8; 16],
    unix_ms: i64,
    private: &Exchange,
) -> Option<Publish> {
    let name = &event.consumer;
    let stream = StreamName::of_partition(name.stream.clone(), name.partition, event.partitions);
    let consumer = String::from_utf8_lossy(&name.name);

    let action = "advisory.v1.consumer_action";
    let (prefix, schema, mut body) = match &event.kind {
        AdvisoryKind::DeliveryLimit => {
            ("ADVISORY.CONSUMER.MAX_DELIVERIES", "advisory.v1.max_deliver", record_fields(event))
        }
        AdvisoryKind::Terminated(reason) => {
            let mut body = record_fields(event);
            if !reason.is_empty() {
                body["reason"] = String::from_utf8_lossy(reason).into();
            }
            ("ADVISORY.CONSUMER.MSG_TERMINATED", "advisory.v1.terminated", body)
        }
        AdvisoryKind::Acknowledged(ms) => {
            let mut body = record_fields(event);
            body["ack_time"] = ms.saturating_mul(1_000_000).into();
            ("METRIC.CONSUMER.ACK", "metric.v1.consumer_ack", body)
        }
        AdvisoryKind::Created => ("ADVISORY.CONSUMER.CREATED", action, json!({"action": "create"})),
        AdvisoryKind::Deleted => ("ADVISORY.CONSUMER.DELETED", action, json!({"action": "delete"})),
        AdvisoryKind::Paused(until_ms) => {
            let until = until_ms.map_or(Timestamp::ZERO, Timestamp);
            let body = json!({ "paused": until.0 > unix_ms, "pause_until": until });
            ("ADVISORY.CONSUMER.PAUSE", "advisory.v1.consumer_pause", body)
        }
    };

    body["type"] = format!("io.nats.jetstream.{schema}").into();
    body["id"] = format!("{:032X}", u128::from_be_bytes(id)).into();
    body["timestamp"] = Timestamp(unix_ms).to_string().into();
    body["stream"] = stream.to_string().into();
    body["consumer"] = consumer[..].into();

    let subject = format!("$JS.EVENT.{prefix}.{stream}.{consumer}");
    let to = Address::Subject(private.clone(), render::nats::parse(subject.as_bytes()).ok()?);
    Some(Publish::new(to, Record { value: Some(body.to_string().into()), ..Record::default() }))
}
