//! The will: a message that a client leaves with the server (MQTT 5.0 §3.1.2.5).

use bytes::Bytes;
use model::record::Address;
use mqtt_codec::{MessageProperties, Qos, ReasonCode};
use protocol::Publish;

use crate::fields;
use crate::inbound::delayed;

/// A will with bytes of its own: it is kept for as long as the connection.
#[derive(Debug)]
pub(crate) struct Will {
    to: Address,
    payload: Bytes,
    qos: Qos,
    retain: bool,
    delay_secs: u32,
    /// How much later its topic wants it: `$delayed/SECONDS/TOPIC`.
    postponed_ms: u64,
    properties: Option<Box<MessageProperties>>,
}

impl Will {
    /// Takes the will out of a CONNECT. `None`: only the server publishes to its topic. It is dropped, as a
    /// message there is, for a Mosquitto bridge leaves such a one with every server.
    ///
    /// # Errors
    ///
    /// What is wrong with it, for the CONNACK.
    pub(crate) fn new(will: &mqtt_codec::Will) -> Result<Option<Self>, (ReasonCode, &'static str)> {
        let to = fields::address(&will.topic.detached().into_bytes());
        let (to, postponed_ms) = to
            .ok()
            .and_then(delayed)
            .ok_or((ReasonCode::TopicNameInvalid, "the will's topic is not accepted"))?;
        if !will.payload_is_as_indicated() {
            let reason = "the will's payload is not what its format indicator says";
            return Err((ReasonCode::PayloadFormatInvalid, reason));
        }
        if is_reserved(&to) {
            return Ok(None);
        }
        Ok(Some(Self {
            to,
            payload: will.payload.detached().into_bytes(),
            qos: will.qos,
            retain: will.retain,
            delay_secs: will.delay_secs,
            postponed_ms,
            properties: will.properties.as_ref().map(|properties| Box::new(properties.detached())),
        }))
    }

    /// How long its session waits for the client before it is published, in milliseconds.
    pub(crate) fn delay_ms(&self) -> u64 {
        u64::from(self.delay_secs) * 1000
    }

    /// The message, as if the client published it `after_ms` after `unix_ms`. Its lifetime starts when its
    /// topic wants it.
    pub(crate) fn publish(self, after_ms: u64, unix_ms: i64) -> Publish {
        let delay_ms = self.postponed_ms;
        let at = unix_ms.saturating_add_unsigned(after_ms + delay_ms);
        let properties = self.properties.as_deref();
        let record = fields::record(self.payload, self.qos, self.retain, properties, at);
        Publish { delay_ms, ..Publish::new(self.to, record) }
    }
}

/// Whether only the server itself publishes there.
pub(crate) fn is_reserved(address: &Address) -> bool {
    match address {
        Address::Subject(_, subject) => {
            subject.is_private() && subject.tokens().next() == Some(b"$SYS")
        }
        Address::Queue(_) => false,
    }
}
