//! The will: a message that the server publishes when a client disconnects abnormally (MQTT 5.0
//! §3.1.2.5).

use bytes::Bytes;
use model::record::Address;
use mqtt_codec::{MessageProperties, Qos, ReasonCode};
use protocol::Publish;

use crate::fields;
use crate::inbound::delayed;

/// A will. It owns its bytes, so that it does not pin the read buffer for the life of the
/// connection.
#[derive(Debug)]
pub(crate) struct Will {
    to: Address,
    payload: Bytes,
    qos: Qos,
    retain: bool,
    delay_secs: u32,
    /// The additional delay from a `$delayed/SECONDS/TOPIC` topic.
    postponed_ms: u64,
    properties: Option<Box<MessageProperties>>,
    /// The approximate size of the topic, the payload and the user properties in bytes.
    memory: usize,
}

impl Will {
    /// Extracts the will from a CONNECT. Returns `None` for a reserved topic: such a will is
    /// dropped instead of being rejected, like a publish to that topic.
    ///
    /// # Errors
    ///
    /// Returns the CONNACK reason code and text if the topic or payload is invalid.
    pub(crate) fn new(will: &mqtt_codec::Will) -> Result<Option<Self>, (ReasonCode, &'static str)> {
        let to = fields::address(&will.topic.detached().into_bytes());
        let (to, postponed_ms) = to
            .ok()
            .and_then(delayed)
            .ok_or((ReasonCode::TopicNameInvalid, "invalid will topic"))?;
        if !will.payload_is_as_indicated() {
            let reason = "will payload does not match its payload format indicator";
            return Err((ReasonCode::PayloadFormatInvalid, reason));
        }
        if is_reserved(&to) {
            return Ok(None);
        }
        let user_properties = will.properties.iter().flat_map(|all| &all.user_properties);
        let property_bytes: usize = user_properties
            .map(|(name, value)| name.as_bytes().len() + value.as_bytes().len())
            .sum();
        Ok(Some(Self {
            memory: will.topic.as_bytes().len() + will.payload.as_bytes().len() + property_bytes,
            to,
            payload: will.payload.detached().into_bytes(),
            qos: will.qos,
            retain: will.retain,
            delay_secs: will.delay_secs,
            postponed_ms,
            properties: will.properties.as_ref().map(|properties| Box::new(properties.detached())),
        }))
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    /// Returns the Will Delay Interval in milliseconds.
    pub(crate) fn delay_ms(&self) -> u64 {
        u64::from(self.delay_secs) * 1000
    }

    /// Builds the publish request as if it were sent `after_ms` after `unix_ms`. The message expiry
    /// starts after any `$delayed/` delay.
    pub(crate) fn publish(self, after_ms: u64, unix_ms: i64) -> Publish {
        let delay_ms = self.postponed_ms;
        let at = unix_ms.saturating_add_unsigned(after_ms + delay_ms);
        let properties = self.properties.as_deref();
        let record = fields::record(self.payload, self.qos, self.retain, properties, at);
        Publish { delay_ms, ..Publish::new(self.to, record) }
    }
}

/// Returns `true` for `$SYS` topics, to which only the server publishes. The exception is
/// `$SYS/broker/connection/NAME/state`, where a Mosquitto bridge reports whether it is connected.
pub(crate) fn is_reserved(address: &Address) -> bool {
    match address {
        Address::Subject(_, subject) => {
            subject.is_private()
                && subject.tokens().next() == Some(b"$SYS")
                && !is_bridge_state(subject.as_bytes())
        }
        Address::Queue(_) => false,
    }
}

fn is_bridge_state(topic: &[u8]) -> bool {
    let name = topic.strip_prefix(b"$SYS/broker/connection/");
    name.and_then(|rest| rest.strip_suffix(b"/state")).is_some_and(|name| !name.contains(&b'/'))
}
