//! The field map: how each protocol carries the fields of a record.
//!
//! The reference page, `robust-server field-map --json` and the cross-protocol tests of all
//! directions are generated from [`FIELD_MAP`], and the protocol sessions implement it. A value
//! that a protocol cannot express is dropped according to the rule in its cell; it is never
//! altered.

/// The header that names the origin of a sourced record.
pub const SOURCE_HEADER: &str = "Nats-Stream-Source";

/// The protocol, and therefore the encoding, of a raw property block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, wire::Wire)]
#[repr(u8)]
pub enum SourceProtocol {
    /// MQTT 5.0 PUBLISH properties.
    Mqtt = 1,
    /// A Kafka record.
    Kafka = 2,
    /// A NATS header block.
    Nats = 3,
    /// AMQP 0-9-1 basic properties: flags and values as on the wire.
    Amqp = 4,
    /// The system properties of a RocketMQ message.
    RocketMq = 5,
    /// The sections of an AMQP 1.0 message around its body.
    Amqp10 = 6,
}

impl SourceProtocol {
    /// Decodes the stored byte. Returns `None` for an unknown protocol.
    pub fn from_byte(byte: u8) -> Option<Self> {
        [Self::Mqtt, Self::Kafka, Self::Nats, Self::Amqp, Self::RocketMq, Self::Amqp10]
            .into_iter()
            .find(|o| *o as u8 == byte)
    }
}

/// A record field that is mapped between protocols.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Field {
    /// Payload bytes.
    Payload,
    /// The subject that the message was published to.
    Subject,
    /// The publisher's key.
    Key,
    /// Application headers: names and values.
    Headers,
    /// MIME type.
    ContentType,
    /// The reply address.
    ReplyTo,
    /// The correlation id that matches a reply to its request.
    Correlation,
    /// The expiry time.
    Expiry,
    /// The publish time.
    Timestamp,
    /// The message id assigned by the publisher.
    MessageId,
    /// Priority.
    Priority,
    /// The tag by which consumers filter.
    Tag,
    /// The business keys of a message.
    Keys,
}

/// How one protocol carries one field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Carrier {
    /// The protocol's name for the field, or the name of the header that carries it. Empty if the
    /// protocol does not carry the field.
    pub name: &'static str,
    /// `true` if `name` is an application header, `false` if it is a field of the packet.
    pub header: bool,
    /// `true` if a publisher of this protocol can set the field.
    pub writable: bool,
    /// The unit, the encoding and the values that are dropped.
    pub rule: &'static str,
}

/// One row of the field map.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// The field.
    pub field: Field,
    /// Carrier in MQTT 5. MQTT 3.1 and 3.1.1 carry only the payload and the subject.
    pub mqtt: Carrier,
    /// Carrier in Kafka. The properties of messages from other protocols appear as `robust.`
    /// headers.
    pub kafka: Carrier,
    /// Carrier in core NATS.
    pub nats: Carrier,
    /// Carrier in AMQP 0-9-1.
    pub amqp: Carrier,
    /// Carrier in RocketMQ.
    pub rocketmq: Carrier,
}

const fn packet_field(name: &'static str, rule: &'static str) -> Carrier {
    Carrier { name, header: false, writable: true, rule }
}

const fn header(name: &'static str, rule: &'static str) -> Carrier {
    Carrier { name, header: true, writable: true, rule }
}

const fn read_only_header(name: &'static str, rule: &'static str) -> Carrier {
    Carrier { name, header: true, writable: false, rule }
}

const NOT_CARRIED: Carrier = Carrier { name: "", header: false, writable: false, rule: "" };

/// The header that stores [`Field::Tag`].
pub const TAG_HEADER: &str = "rocketmq-tag";
/// The header that stores [`Field::Keys`].
pub const KEYS_HEADER: &str = "rocketmq-keys";

/// The field map (sources: MQTT 5.0 §3.3.2.3, Kafka record v2, NATS ADR-4, AMQP 0-9-1 §4.2.6.1).
pub const FIELD_MAP: &[Row] = &[
    Row {
        field: Field::Payload,
        mqtt: packet_field("payload", "bytes; null is delivered as empty"),
        kafka: packet_field("value", "bytes; null is kept"),
        nats: packet_field("payload", "bytes; null is delivered as empty"),
        amqp: packet_field("body", "bytes; null is delivered as empty"),
        rocketmq: packet_field(
            "body",
            "bytes; null is delivered as empty; client compression is removed",
        ),
    },
    Row {
        field: Field::Subject,
        mqtt: packet_field("topic name", "tokens joined by /"),
        kafka: packet_field("topic", "tokens joined by ."),
        nats: packet_field("subject", "tokens joined by ."),
        amqp: packet_field("routing key", "words joined by . on amq.topic"),
        rocketmq: packet_field("topic", "the name of the stream"),
    },
    Row {
        field: Field::Key,
        mqtt: header("kafka-key", "user property; a key that is not UTF-8 is dropped"),
        kafka: packet_field(
            "key",
            "bytes; a message from another protocol that has no key uses its subject",
        ),
        nats: header("Kafka-Key", "header; a key with CR or LF is dropped"),
        amqp: header("x-kafka-key", "long string in headers"),
        rocketmq: packet_field("message group", "UTF-8 text; other values are dropped"),
    },
    Row {
        field: Field::Headers,
        mqtt: packet_field(
            "user property",
            "UTF-8 text; duplicate names are kept; other values are dropped",
        ),
        kafka: packet_field("header", "bytes; null values and duplicate names are kept"),
        nats: packet_field(
            "header",
            "text without CR and LF; duplicate names are kept; other values are dropped",
        ),
        amqp: packet_field("headers", "long strings; the last value of a duplicate name is kept"),
        rocketmq: packet_field(
            "property",
            "UTF-8 text; the last value of a duplicate name is kept; other values are dropped",
        ),
    },
    Row {
        field: Field::ContentType,
        mqtt: packet_field("content type", "UTF-8 text"),
        kafka: header(
            "content-type",
            "messages from other protocols carry it as robust.content-type",
        ),
        nats: header("Content-Type", ""),
        amqp: packet_field("content-type", "short string"),
        rocketmq: header("content-type", "property"),
    },
    Row {
        field: Field::ReplyTo,
        mqtt: packet_field("response topic", "the subject as a topic name"),
        kafka: read_only_header("robust.reply-to", "the subject in dotted form"),
        nats: packet_field("reply", "the subject; an alias when a correlation must be restored"),
        amqp: packet_field(
            "reply-to",
            "a queue name, or an address that the default exchange resolves",
        ),
        rocketmq: NOT_CARRIED,
    },
    Row {
        field: Field::Correlation,
        mqtt: packet_field("correlation data", "bytes"),
        kafka: header(
            "correlation-id",
            "messages from other protocols carry it as robust.correlation",
        ),
        nats: header(
            "Correlation-Id",
            "text without CR and LF; replying through the reply alias restores arbitrary \
                 bytes",
        ),
        amqp: packet_field("correlation-id", "short string of at most 255 bytes"),
        rocketmq: header("correlation-id", "property, UTF-8 text"),
    },
    Row {
        field: Field::Expiry,
        mqtt: packet_field("message expiry interval", "remaining seconds, rounded up"),
        kafka: read_only_header(
            "robust.expires-at-ms",
            "Unix time in milliseconds; not enforced by clients",
        ),
        nats: header("Nats-TTL", "remaining seconds, rounded up"),
        amqp: packet_field("expiration", "remaining milliseconds, as text"),
        rocketmq: NOT_CARRIED,
    },
    Row {
        field: Field::Timestamp,
        mqtt: Carrier {
            name: "",
            header: false,
            writable: false,
            rule: "the arrival time is stored",
        },
        kafka: packet_field("timestamp", "Unix time in milliseconds"),
        nats: Carrier {
            name: "",
            header: false,
            writable: false,
            rule: "the arrival time is stored",
        },
        amqp: packet_field(
            "timestamp",
            "Unix time in seconds; present only if the publisher set it",
        ),
        rocketmq: Carrier {
            name: "store timestamp",
            header: false,
            writable: false,
            rule: "Unix time in milliseconds",
        },
    },
    Row {
        field: Field::MessageId,
        mqtt: header("message-id", "user property"),
        kafka: read_only_header("robust.message-id", ""),
        nats: header("Nats-Msg-Id", ""),
        amqp: packet_field("message-id", "short string"),
        rocketmq: packet_field(
            "message id",
            "UTF-8 text; derived from the offset if the publisher set none",
        ),
    },
    Row {
        field: Field::Priority,
        mqtt: header("priority", "user property, decimal"),
        kafka: read_only_header("robust.priority", "decimal"),
        nats: header("Priority", "decimal"),
        amqp: packet_field("priority", "octet"),
        rocketmq: header("priority", "property, decimal"),
    },
    Row {
        field: Field::Tag,
        mqtt: header(TAG_HEADER, "user property"),
        kafka: header(TAG_HEADER, ""),
        nats: header(TAG_HEADER, ""),
        amqp: header(TAG_HEADER, "long string in headers"),
        rocketmq: packet_field("tag", "UTF-8 text"),
    },
    Row {
        field: Field::Keys,
        mqtt: header(KEYS_HEADER, "user property"),
        kafka: header(KEYS_HEADER, ""),
        nats: header(KEYS_HEADER, ""),
        amqp: header(KEYS_HEADER, "long string in headers"),
        rocketmq: packet_field("keys", "stored with spaces between them"),
    },
];

/// Returns the row of `field`.
///
/// # Panics
///
/// Panics if the field has no row. A test checks that every field has one.
pub fn row(field: Field) -> &'static Row {
    FIELD_MAP.iter().find(|row| row.field == field).expect("each field has a row")
}

/// Renders the table as the reference page `docs/reference/field-map.md`.
pub fn markdown() -> String {
    let mut page = String::from(
        "# Field map\n\n\
         Use this table to find out how a message field that is set in one protocol appears in \
         another.\nFor example, an MQTT 5 content type reaches a NATS subscriber as the header \
         `Content-Type`.\n\n\
         Payload bytes are never modified. A consumer that uses the publisher's protocol receives \
         the\noriginal properties. This page is generated from `crates/shared/model/src/fields.rs`.\n\n\
         | Field | MQTT 5 | Kafka | NATS | AMQP 0-9-1 | RocketMQ |\n|---|---|---|---|---|---|\n",
    );

    for row in FIELD_MAP {
        let cells = [row.mqtt, row.kafka, row.nats, row.amqp, row.rocketmq].map(cell);
        page.push_str(&format!("| {:?} | {} |\n", row.field, cells.join(" | ")));
    }

    page.push_str(
        "\nMQTT 3.1 and 3.1.1 carry only the topic name and the payload. *Read-only* means that a \
         publisher\nof that protocol cannot set the field.\n",
    );
    page
}

fn cell(carrier: Carrier) -> String {
    let Carrier { name, header, writable, rule } = carrier;
    let name = match (name, header) {
        ("", _) => "not carried".to_owned(),
        (name, true) => format!("header `{name}`"),
        (name, false) => name.to_owned(),
    };
    let only = if writable || name == "not carried" { "" } else { " (read-only)" };
    let rule = if rule.is_empty() { String::new() } else { format!(": {rule}") };
    format!("{name}{only}{rule}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_page_matches_field_map() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/field-map.md");
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(path, markdown()).expect("the directory exists");
        }
        let page = std::fs::read_to_string(path).expect("the page is checked in");
        assert_eq!(page, markdown(), "run the test with UPDATE_DOCS=1");
    }

    #[test]
    fn field_map_has_one_row_per_field() {
        for field in [
            Field::Payload,
            Field::Subject,
            Field::Key,
            Field::Headers,
            Field::ContentType,
            Field::ReplyTo,
            Field::Correlation,
            Field::Expiry,
            Field::Timestamp,
            Field::MessageId,
            Field::Priority,
            Field::Tag,
            Field::Keys,
        ] {
            assert_eq!(FIELD_MAP.iter().filter(|row| row.field == field).count(), 1, "{field:?}");
        }
    }
}
