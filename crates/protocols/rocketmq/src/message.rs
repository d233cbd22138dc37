//! A RocketMQ message, and its conversion to and from a record (see the field map).

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use model::fields::{KEYS_HEADER, SourceProtocol, TAG_HEADER};
use model::record::{DeliveryGuarantee, Header, Properties, RawProperties, Record};
use prost::Message as _;

const CONTENT_TYPE: &str = "content-type";
const CORRELATION: &str = "correlation-id";
const PRIORITY: &str = "priority";

/// The properties that only RocketMQ clients see. They are stored in this encoding.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SystemFields {
    /// The producer's Unix time in milliseconds.
    #[prost(int64, tag = "1")]
    pub(crate) born_ms: i64,
    #[prost(string, tag = "2")]
    pub(crate) born_host: String,
    /// The application's flag.
    #[prost(int32, tag = "3")]
    pub(crate) flag: i32,
    /// The number of times that consumers have sent the message back.
    #[prost(uint32, tag = "4")]
    pub(crate) retries: u32,
    /// The Unix time in milliseconds before which the message is not delivered.
    #[prost(int64, optional, tag = "5")]
    pub(crate) deliver_at_ms: Option<i64>,
    /// The first topic of a message in a retry or dead-letter topic.
    #[prost(string, optional, tag = "6")]
    pub(crate) original_topic: Option<String>,
    /// The producer group of a transactional message. It is empty for a gRPC producer.
    #[prost(string, optional, tag = "7")]
    pub(crate) producer_group: Option<String>,
    #[prost(string, optional, tag = "8")]
    pub(crate) trace_context: Option<String>,
    /// The level from which `deliver_at_ms` was computed.
    #[prost(uint32, optional, tag = "9")]
    pub(crate) delay_level: Option<u32>,
}

/// A message of either protocol. A half message is stored in this encoding.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Message {
    #[prost(string, tag = "1")]
    pub(crate) id: String,
    #[prost(string, optional, tag = "2")]
    pub(crate) tag: Option<String>,
    /// The keys, with spaces between them.
    #[prost(string, optional, tag = "3")]
    pub(crate) keys: Option<String>,
    /// The message group, within which the order is kept.
    #[prost(string, optional, tag = "4")]
    pub(crate) group: Option<String>,
    #[prost(btree_map = "string, string", tag = "5")]
    pub(crate) properties: BTreeMap<String, String>,
    #[prost(bytes = "bytes", tag = "6")]
    pub(crate) body: Bytes,
    #[prost(message, required, tag = "7")]
    pub(crate) system: SystemFields,
}

/// A message and its position.
#[derive(Clone, Debug)]
pub(crate) struct StoredMessage {
    pub(crate) message: Message,
    pub(crate) queue: u32,
    pub(crate) offset: u64,
    /// The Unix time of the record in milliseconds.
    pub(crate) stored_ms: i64,
}

impl Message {
    /// Removes the priority from the properties and returns it. A spelling such as `05` remains a
    /// property, because a consumer would not get the same text back.
    fn take_priority(&mut self) -> Option<u8> {
        let text = self.properties.get(PRIORITY)?;
        let priority: u8 = text.parse().ok()?;
        let canonical = priority.to_string();
        if canonical != *text {
            return None;
        }
        self.properties.remove(PRIORITY);
        Some(priority)
    }

    /// Returns the record. The broker sets its timestamp.
    pub(crate) fn into_record(mut self) -> Record {
        let priority = self.take_priority();
        let block = self.system.encode_to_vec().into();
        let properties = Properties {
            content_type: self.properties.remove(CONTENT_TYPE).map(Bytes::from),
            correlation: self.properties.remove(CORRELATION).map(Bytes::from),
            message_id: (!self.id.is_empty()).then(|| self.id.into()),
            priority,
            raw: Some(RawProperties { protocol: SourceProtocol::RocketMq, block }),
            ..Properties::default()
        };

        let reserved = [(TAG_HEADER, self.tag), (KEYS_HEADER, self.keys)]
            .into_iter()
            .filter_map(|(name, value)| Some((Bytes::from(name), value?)));
        let user = self.properties.into_iter().map(|(name, value)| (name.into(), value));
        Record {
            key: self.group.map(Bytes::from),
            value: Some(self.body),
            headers: user
                .chain(reserved)
                .map(|(name, value)| Header { name, value: Some(value.into()) })
                .collect(),
            guarantee: DeliveryGuarantee::AtLeastOnce,
            properties: Some(Box::new(properties)),
            ..Record::default()
        }
    }
}

impl StoredMessage {
    /// Converts a record of any protocol.
    pub(crate) fn of(stream: &[u8], queue: u32, offset: u64, record: &Record) -> Self {
        let text =
            |bytes: &Option<Bytes>| str::from_utf8(bytes.as_deref()?).ok().map(str::to_owned);
        let mut message =
            Message { group: text(&record.key), body: record.payload(), ..Message::default() };

        for header in &record.headers {
            match (str::from_utf8(&header.name), text(&header.value)) {
                (Ok(TAG_HEADER), tag) => message.tag = tag,
                (Ok(KEYS_HEADER), keys) => message.keys = keys,
                (Ok(name), Some(value)) => drop(message.properties.insert(name.to_owned(), value)),
                // A property of RocketMQ needs a name and a value that are text.
                _ => {}
            }
        }

        if let Some(properties) = &record.properties {
            let mapped = [
                (CONTENT_TYPE, text(&properties.content_type)),
                (CORRELATION, text(&properties.correlation)),
                (PRIORITY, properties.priority.map(|priority| priority.to_string())),
            ];
            message.properties.extend(
                mapped.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))),
            );
            message.id = text(&properties.message_id).unwrap_or_default();
            message.system = system_fields(record).unwrap_or_default();
        }

        // A record of another protocol can lack an id and a producer's time. The substitutes are
        // the same for every read.
        if message.id.is_empty() {
            let mut hasher = DefaultHasher::new();
            (stream, queue, record.timestamp_ms).hash(&mut hasher);
            message.id = format!("{:016X}{offset:016X}", hasher.finish());
        }
        if message.system.born_ms == 0 {
            message.system.born_ms = record.timestamp_ms;
        }
        Self { message, queue, offset, stored_ms: record.timestamp_ms }
    }
}

fn system_fields(record: &Record) -> Option<SystemFields> {
    let raw = record.properties.as_ref()?.raw.as_ref();
    SystemFields::decode(&raw.filter(|raw| raw.protocol == SourceProtocol::RocketMq)?.block[..])
        .ok()
}

/// Returns the names and values of the system properties, if a RocketMQ client has sent the record.
pub(crate) fn own_fields(record: &Record) -> Vec<(&'static str, String)> {
    let Some(system) = system_fields(record) else { return Vec::new() };
    let unless_zero = |number: i64| (number != 0).then(|| number.to_string());
    let fields = [
        ("born_host", Some(system.born_host)),
        ("born_ms", unless_zero(system.born_ms)),
        ("flag", unless_zero(system.flag.into())),
        ("retries", unless_zero(system.retries.into())),
        ("deliver_at_ms", system.deliver_at_ms.map(|ms| ms.to_string())),
        ("original_topic", system.original_topic),
        ("producer_group", system.producer_group),
        ("trace_context", system.trace_context),
    ];
    let set = fields.into_iter().filter_map(|(name, value)| Some((name, value?)));
    set.filter(|(_, value)| !value.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_round_trips_through_its_record() {
        let properties = [("color", "red"), (CONTENT_TYPE, "text/plain"), (PRIORITY, "007")];
        let message = Message {
            id: "id".to_owned(),
            tag: Some("paid".to_owned()),
            keys: Some("a b".to_owned()),
            group: Some("customer".to_owned()),
            properties: properties.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            body: "body".into(),
            system: SystemFields { born_ms: 5, flag: 3, ..SystemFields::default() },
        };
        assert_eq!(StoredMessage::of(b"s", 0, 0, &message.clone().into_record()).message, message);
    }
}
