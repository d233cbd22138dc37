//! Converts request fields, messages and errors to and from their remoting forms.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::str::FromStr;

use bytes::{Bytes, BytesMut};
use rocketmq_codec::remoting::Command;
use rocketmq_codec::stored::{self, PulledMessage, put_property};
use serde::de::DeserializeOwned;

use crate::BROKER_NAME;
use crate::client::Client;
use crate::commands::DELAY_LEVELS;
use crate::error::{Argument, Error, ErrorKind, Result};
use crate::message::{Message, StoredMessage, SystemFields};
use crate::topic::{RETRY_PREFIX, Topic};

/// The response code of a success.
pub(super) const SUCCESS: i32 = 0;
/// The response codes of a query without a result, and for a missing group.
pub(super) const QUERY_NOT_FOUND: i32 = 22;
pub(super) const GROUP_NOT_FOUND: i32 = 26;
pub(super) const CLUSTER_NAME: &str = "DefaultCluster";
/// The property with the id of a client that waits for a reply.
pub(super) const REPLY_TO: &str = "REPLY_TO_CLIENT";
/// The physical offset of a message that has none yet. No queue has this position.
pub(super) const NO_POSITION: u64 = i64::MAX.cast_unsigned();
/// Maximum size of a JSON body in bytes.
const JSON_BYTES_MAX: usize = 1 << 20;
/// The layout of a physical offset: `[0: 1][in a retry topic: 1][queue: 14][offset: 48]`.
const RETRY_BIT: u64 = 1 << 62;
const OFFSET_BITS: u32 = 48;

/// The arguments of a request.
pub(super) trait Fields {
    /// Returns a field, or the empty text.
    fn text(&self, name: &str) -> &str;

    fn optional<T: FromStr>(&self, name: &str) -> Option<T> {
        self.text(name).parse().ok()
    }

    fn required<T: FromStr>(&self, name: &str) -> Result<T> {
        self.optional(name).ok_or_else(|| {
            Error::invalid(Argument::Other, format!("the field {name} is missing or invalid"))
        })
    }

    fn json<T: DeserializeOwned>(&self) -> Result<T>;
}

impl Fields for Command {
    fn text(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", String::as_str)
    }

    fn json<T: DeserializeOwned>(&self) -> Result<T> {
        if self.body.len() > JSON_BYTES_MAX {
            return Err(Error::invalid(
                Argument::Other,
                format!("the body exceeds {JSON_BYTES_MAX} bytes"),
            ));
        }
        serde_json::from_slice(&self.body)
            .map_err(|error| Error::invalid(Argument::Other, format!("invalid body: {error}")))
    }
}

pub(super) fn success() -> Command {
    Command::new(SUCCESS)
}

pub(super) fn json_response(body: &serde_json::Value) -> Command {
    text_response(body.to_string())
}

pub(super) fn text_response(body: String) -> Command {
    Command { body: body.into(), ..success() }
}

/// Returns a response with a code that no [`ErrorKind`] has.
pub(super) fn refusal(code: i32, remark: impl Into<String>) -> Command {
    Command { remark: remark.into(), ..Command::new(code) }
}

pub(super) fn message_queue(topic: &str, queue: i64) -> serde_json::Value {
    serde_json::json!({ "brokerName": BROKER_NAME, "queueId": queue, "topic": topic })
}

/// Converts an error. The codes are those of Apache RocketMQ's `ResponseCode`.
pub(super) fn failure(error: Error) -> Command {
    let code = match error.kind {
        ErrorKind::Busy => 2,
        ErrorKind::Unsupported => 3,
        ErrorKind::Invalid(
            Argument::Message | Argument::PropertiesSize | Argument::DeliveryTime,
        )
        | ErrorKind::TooLarge => 13,
        ErrorKind::Unavailable => 14,
        ErrorKind::Unauthenticated | ErrorKind::Denied => 16,
        ErrorKind::TopicNotFound => 17,
        ErrorKind::Invalid(Argument::Filter) => 23,
        ErrorKind::Invalid(_) | ErrorKind::NotFound | ErrorKind::Conflict => 1,
    };
    Command { remark: error.message, ..Command::new(code) }
}

/// Returns the local address of a connection. For a VIP port, it has the port that this belongs to.
pub(super) fn local_address(client: &Client) -> SocketAddr {
    let local = client.peer.local;
    SocketAddr::new(local.ip().to_canonical(), main_port(client, local.port()))
}

/// Returns the port that a VIP port belongs to, or else the port itself.
fn main_port(client: &Client, port: u16) -> u16 {
    let vip_ports = &client.shared.settings().vip_ports;
    vip_ports.iter().find(|(vip, _)| *vip == port).map_or(port, |(_, main)| *main)
}

/// Returns the `host:port` that is configured for a client's listener, or for the whole protocol.
pub(super) fn advertised_address(client: &Client) -> Option<String> {
    let listener_port = main_port(client, client.peer.listener_port);
    match client.peer.node.advertised_by_port.get(&listener_port) {
        Some((host, port)) if host.contains(':') => Some(format!("[{host}]:{port}")),
        Some((host, port)) => Some(format!("{host}:{port}")),
        None => {
            let address = &client.shared.settings().advertised_address;
            (!address.is_empty()).then(|| address.clone())
        }
    }
}

/// Returns the server's address as messages and their ids contain it.
pub(super) fn store_host(client: &Client) -> SocketAddrV4 {
    let advertised = advertised_address(client).and_then(|address| address.parse().ok());
    let address = advertised.unwrap_or_else(|| local_address(client));
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => SocketAddrV4::new(ip, address.port()),
        IpAddr::V6(_) => SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, address.port()),
    }
}

/// Returns the number by which a client refers to a message. Together with the topic that the client
/// names, it locates the message.
pub(super) fn physical_offset(topic: &Topic, queue: u32, offset: u64) -> u64 {
    let retry = if topic.name.starts_with(RETRY_PREFIX) { RETRY_BIT } else { 0 };
    retry | (u64::from(queue) << OFFSET_BITS) | (offset & ((1 << OFFSET_BITS) - 1))
}

/// The parts of a physical offset.
pub(super) struct MessagePosition {
    /// `true` if the message is in a retry topic.
    pub(super) is_retried: bool,
    pub(super) queue: u32,
    pub(super) offset: u64,
}

/// Reverses [`physical_offset`].
pub(super) fn position_of(physical: u64) -> MessagePosition {
    let queue = u32::try_from((physical % RETRY_BIT) >> OFFSET_BITS).unwrap_or_default();
    let offset = physical & ((1 << OFFSET_BITS) - 1);
    MessagePosition { is_retried: physical & RETRY_BIT != 0, queue, offset }
}

/// Delays a message by a level from 1. Higher levels equal the last one.
pub(super) fn delay_by_level(system: &mut SystemFields, unix_ms: i64, level: u32) {
    let last_level = u32::try_from(DELAY_LEVELS.len()).unwrap_or(u32::MAX);
    let level = level.clamp(1, last_level);
    let seconds = DELAY_LEVELS[level as usize - 1];
    system.deliver_at_ms = Some(unix_ms.saturating_add_unsigned(seconds * 1000));
    system.delay_level = Some(level);
}

/// Converts the message of a producer. Also returns the time of its first transaction check, in
/// milliseconds from now.
pub(super) fn from_producer(
    unix_ms: i64,
    system: SystemFields,
    properties: &str,
    body: Bytes,
) -> (Message, Option<i64>) {
    let mut message = Message { body, system, ..Message::default() };
    let mut is_transactional = false;
    let mut producer_group = "";
    let mut check_after_ms = None;

    for (name, value) in stored::properties(properties) {
        let text = || Some(value.to_owned());
        let system = &mut message.system;
        let positive = || value.parse::<i64>().ok().filter(|number| *number > 0);
        let seconds_as_ms = || positive().map(|seconds| seconds.saturating_mul(1000));
        let from_now = |ms: i64| unix_ms.saturating_add(ms);

        match name {
            "UNIQ_KEY" => value.clone_into(&mut message.id),
            "TAGS" => message.tag = text(),
            "KEYS" => message.keys = text(),
            "__SHARDINGKEY" => message.group = text(),
            "RETRY_TOPIC" => system.original_topic = text(),
            "TRACE_CONTEXT" => system.trace_context = text(),

            // A delay level has precedence. Otherwise the first valid timer property applies.
            "DELAY" => {
                if let Some(level) = value.parse().ok().filter(|level| *level > 0) {
                    delay_by_level(system, unix_ms, level);
                }
            }
            "TIMER_DELAY_SEC" => {
                system.deliver_at_ms = system.deliver_at_ms.or(seconds_as_ms().map(from_now))
            }
            "TIMER_DELAY_MS" => {
                system.deliver_at_ms = system.deliver_at_ms.or(positive().map(from_now))
            }
            "TIMER_DELIVER_MS" | "__STARTDELIVERTIME" => {
                system.deliver_at_ms = system.deliver_at_ms.or(positive())
            }

            "TRAN_MSG" => is_transactional = value == "true",
            "PGROUP" => producer_group = value,
            "CHECK_IMMUNITY_TIME_IN_SECONDS" => check_after_ms = seconds_as_ms(),

            // These describe one send or one delivery.
            "WAIT"
            | "CLUSTER"
            | "POP_CK"
            | "1ST_POP_TIME"
            | "MIN_OFFSET"
            | "MAX_OFFSET"
            | "CONSUME_START_TIME"
            | "RECONSUME_TIME"
            | "MAX_RECONSUME_TIMES"
            | "ORIGIN_MESSAGE_ID"
            | "TRANSACTION_CHECK_TIMES" => {}
            _ => drop(message.properties.insert(name.to_owned(), value.to_owned())),
        }
    }

    message.system.producer_group = is_transactional.then(|| producer_group.to_owned());
    (message, check_after_ms)
}

/// Appends messages of a queue for a client.
pub(super) fn put_messages(
    out: &mut BytesMut,
    client: &Client,
    topic: &Topic,
    messages: &[StoredMessage],
) {
    out.reserve(messages.iter().map(|stored| stored.message.body.len() + 256).sum());
    let server = store_host(client);
    for stored in messages {
        put_message(
            out,
            server,
            topic,
            stored,
            physical_offset(topic, stored.queue, stored.offset),
        );
    }
}

/// Appends a message for a client.
pub(super) fn put_message(
    out: &mut BytesMut,
    server: SocketAddrV4,
    topic: &Topic,
    stored: &StoredMessage,
    physical_offset: u64,
) {
    let Message { id, tag, keys, group, properties: user, body, system } = &stored.message;
    let deliver_at = system.deliver_at_ms.map(|at_ms| at_ms.to_string());
    let delay_level = system.delay_level.map(|level| level.to_string());
    // A consumer derives the topic of its reply from the name of the cluster.
    let cluster = user.contains_key(REPLY_TO).then(|| CLUSTER_NAME.to_owned());
    let is_sent_back = system.original_topic.is_some();
    let reserved = [
        ("DELAY", delay_level.as_ref()),
        ("CLUSTER", cluster.as_ref()),
        ("UNIQ_KEY", Some(id)),
        ("TAGS", tag.as_ref()),
        ("KEYS", keys.as_ref()),
        ("__SHARDINGKEY", group.as_ref()),
        ("RETRY_TOPIC", system.original_topic.as_ref()),
        ("ORIGIN_MESSAGE_ID", is_sent_back.then_some(id)),
        ("TRACE_CONTEXT", system.trace_context.as_ref()),
        ("TIMER_DELIVER_MS", if is_sent_back { None } else { deliver_at.as_ref() }),
        ("PGROUP", system.producer_group.as_ref()),
    ];

    let mut properties = String::new();
    for (name, value) in reserved {
        if let Some(value) = value {
            put_property(&mut properties, name, value);
        }
    }
    // The headers of another protocol's message must not take the place of system properties.
    for (name, value) in user {
        if reserved.iter().all(|(reserved_name, _)| *reserved_name != name.as_str()) {
            put_property(&mut properties, name, value);
        }
    }

    let born_host = system.born_host.parse().unwrap_or(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));
    let pulled = PulledMessage {
        topic: &topic.name,
        queue: stored.queue,
        offset: stored.offset,
        physical_offset,
        flag: system.flag,
        born: (system.born_ms, born_host),
        stored: (stored.stored_ms, server),
        retries: system.retries,
        body,
        properties: &properties,
    };
    pulled.encode(out);
}
