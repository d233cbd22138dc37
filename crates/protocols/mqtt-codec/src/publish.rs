//! PUBLISH: the packet that carries a message, and the hottest path of the protocol.
//!
//! ```text
//! [0011 dup qos qos retain][remaining length]
//! [topic: u16 BE + bytes][packet identifier: u16 BE, QoS 1 and 2][properties, MQTT 5][payload]
//! ```

use std::num::NonZeroU16;

use bytes::{BufMut, Bytes, BytesMut};

use crate::property::{MessageKind, MessageSection, PublishSection};
use crate::reader::Reader;
use crate::sink::{self, Body, Sink};
use crate::{
    DecodeError, EncodeError, Limits, MessageProperties, MqttString, PacketId, Qos, SubscriptionId,
    Version,
};

/// The QoS of a PUBLISH, with the packet identifier that QoS 1 and 2 require [MQTT-2.2.1-2].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishQos {
    /// QoS 0.
    AtMostOnce,
    /// QoS 1, acknowledged with PUBACK.
    AtLeastOnce(PacketId),
    /// QoS 2, acknowledged with PUBREC.
    ExactlyOnce(PacketId),
}

impl PublishQos {
    /// Returns the QoS without the packet identifier.
    pub const fn level(self) -> Qos {
        match self {
            Self::AtMostOnce => Qos::AtMostOnce,
            Self::AtLeastOnce(_) => Qos::AtLeastOnce,
            Self::ExactlyOnce(_) => Qos::ExactlyOnce,
        }
    }

    /// The packet identifier, if the QoS has one.
    pub const fn packet_id(self) -> Option<PacketId> {
        match self {
            Self::AtMostOnce => None,
            Self::AtLeastOnce(id) | Self::ExactlyOnce(id) => Some(id),
        }
    }
}

/// A PUBLISH packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publish {
    /// The DUP flag: the packet may be a retransmission.
    pub dup: bool,
    /// QoS and packet identifier.
    pub qos: PublishQos,
    /// From a client: store this as the topic's retained message. From the server: this is a
    /// retained message.
    pub retain: bool,
    /// The topic name, without wildcards. It is empty only if a topic alias is set.
    pub topic: MqttString,
    /// Defines an alias for the topic name, or replaces the name if that is empty.
    pub topic_alias: Option<NonZeroU16>,
    /// The identifiers of the matching subscriptions. Only a server may send them [MQTT-3.3.4-6].
    pub subscription_ids: Vec<SubscriptionId>,
    /// The message's own properties.
    pub properties: Option<Box<MessageProperties>>,
    /// The payload, a slice of the buffer that it was received in.
    pub payload: Bytes,
}

impl Publish {
    #[inline(always)]
    pub(crate) fn decode(
        flags: u8,
        body: &mut Reader,
        version: Version,
        limits: &Limits,
    ) -> Result<Self, DecodeError> {
        let dup = flags & 0b1000 != 0;
        let qos = Qos::from_u8(flags >> 1 & 0b11).ok_or(DecodeError::Packet("QoS 3"))?;
        if dup && qos == Qos::AtMostOnce && version != Version::V31 {
            return Err(DecodeError::Packet("DUP at QoS 0")); // [MQTT-3.3.1-2]
        }

        let topic = body.topic_name()?;
        let publish_qos = match qos {
            Qos::AtMostOnce => PublishQos::AtMostOnce,
            Qos::AtLeastOnce => PublishQos::AtLeastOnce(body.packet_id()?),
            Qos::ExactlyOnce => PublishQos::ExactlyOnce(body.packet_id()?),
        };
        let section = if version.is_v5() && !body.skip_empty_properties() {
            MessageSection::decode(body, MessageKind::Publish, limits)?
        } else {
            MessageSection::default()
        };
        if topic.is_empty() && section.topic_alias.is_none() {
            return Err(DecodeError::Protocol("neither topic name nor topic alias"));
        }

        Ok(Self {
            dup,
            qos: publish_qos,
            retain: flags & 1 != 0,
            topic,
            topic_alias: section.topic_alias,
            subscription_ids: section.subscription_ids,
            properties: section.message,
            payload: body.take_rest(),
        })
    }

    /// Borrows everything except the payload, so that the two can be encoded separately.
    pub fn parts(&self) -> PublishParts<'_> {
        PublishParts {
            dup: self.dup,
            qos: self.qos,
            retain: self.retain,
            topic: self.topic.as_bytes(),
            topic_alias: self.topic_alias,
            subscription_ids: &self.subscription_ids,
            properties: self.properties.as_deref(),
            encoded_properties: &[],
            payload_len: self.payload.len(),
        }
    }

    /// Appends the encoded packet to `out`.
    ///
    /// # Errors
    ///
    /// Returns [`EncodeError::TooLarge`] without writing anything.
    pub fn encode(&self, version: Version, out: &mut BytesMut) -> Result<(), EncodeError> {
        self.parts().encode(version, &self.payload, out)
    }

    /// Returns `true` if the payload matches its payload format indicator (MQTT 5.0 §3.3.2.3.2).
    #[inline]
    pub fn payload_is_as_indicated(&self) -> bool {
        is_as_indicated(self.properties.as_deref(), &self.payload)
    }
}

/// Returns `true` if the payload matches the payload format indicator in `properties`.
#[inline]
pub(crate) fn is_as_indicated(properties: Option<&MessageProperties>, payload: &[u8]) -> bool {
    let indicated = properties.and_then(|properties| properties.payload_is_utf8);
    indicated != Some(true) || std::str::from_utf8(payload).is_ok()
}

/// A borrowed PUBLISH without its payload, from which a server encodes deliveries.
#[derive(Clone, Copy, Debug)]
pub struct PublishParts<'a> {
    /// The DUP flag: the packet may be a retransmission.
    pub dup: bool,
    /// QoS and packet identifier.
    pub qos: PublishQos,
    /// The RETAIN flag.
    pub retain: bool,
    /// Topic name: valid UTF-8 of at most 65,535 bytes.
    pub topic: &'a [u8],
    /// Topic alias, MQTT 5.
    pub topic_alias: Option<NonZeroU16>,
    /// Subscription identifiers, MQTT 5.
    pub subscription_ids: &'a [SubscriptionId],
    /// The message's properties, MQTT 5.
    pub properties: Option<&'a MessageProperties>,
    /// More properties in their wire form, as [`MessageProperties::encode`] writes them, MQTT 5.
    pub encoded_properties: &'a [u8],
    /// Length of the payload that follows.
    pub payload_len: usize,
}

impl<'a> PublishParts<'a> {
    /// A QoS 0 packet with nothing but a topic.
    pub const fn new(topic: &'a [u8], payload_len: usize) -> Self {
        Self {
            dup: false,
            qos: PublishQos::AtMostOnce,
            retain: false,
            topic,
            topic_alias: None,
            subscription_ids: &[],
            properties: None,
            encoded_properties: &[],
            payload_len,
        }
    }

    #[inline]
    const fn first_byte(&self) -> u8 {
        0x30 | (self.dup as u8) << 3 | self.qos.level().as_u8() << 1 | self.retain as u8
    }

    fn section(&self) -> PublishSection<'a> {
        PublishSection {
            topic_alias: self.topic_alias,
            subscription_ids: self.subscription_ids,
            message: self.properties,
            encoded: self.encoded_properties,
        }
    }

    /// Size of the property section without its length.
    #[inline(always)]
    fn section_size(&self) -> usize {
        let nothing = self.topic_alias.is_none()
            && self.subscription_ids.is_empty()
            && self.properties.is_none();
        if nothing { self.encoded_properties.len() } else { self.section().size() }
    }

    /// Remaining length, payload included, given the size of the property section.
    #[inline(always)]
    fn remaining(&self, version: Version, section: usize) -> usize {
        let id = if self.qos.packet_id().is_some() { 2 } else { 0 };
        let properties = if version.is_v5() { var_int_size(section) + section } else { 0 };
        2 + self.topic.len() + id + properties + self.payload_len
    }

    /// Returns the size of the whole packet, for comparison with the receiver's Maximum Packet
    /// Size.
    #[inline(always)]
    pub fn size(&self, version: Version) -> usize {
        let section = if version.is_v5() { self.section_size() } else { 0 };
        let remaining = self.remaining(version, section);
        1 + var_int_size(remaining) + remaining
    }

    /// Appends everything before the payload and reserves `reserve` more bytes.
    #[inline(always)]
    fn encode_head(
        &self,
        version: Version,
        reserve: usize,
        out: &mut BytesMut,
    ) -> Result<(), EncodeError> {
        let section_bytes = if version.is_v5() { self.section_size() } else { 0 };
        let remaining = self.remaining(version, section_bytes);
        let head_bytes = remaining - self.payload_len;
        sink::write_header(self.first_byte(), remaining, head_bytes + reserve, out)?;

        out.field(self.topic);
        if let Some(id) = self.qos.packet_id() {
            out.packet_id(id);
        }
        if version.is_v5() {
            out.var_int(section_bytes);
            if section_bytes > 0 {
                self.section().write(out);
            }
        }
        Ok(())
    }

    /// Appends the packet up to its payload, which the caller sends next.
    ///
    /// # Errors
    ///
    /// Returns [`EncodeError::TooLarge`] without writing anything.
    #[inline(always)]
    pub fn encode_without_payload(
        &self,
        version: Version,
        out: &mut BytesMut,
    ) -> Result<(), EncodeError> {
        self.encode_head(version, 0, out)
    }

    /// Appends the whole packet. The length of `payload` overrides `payload_len`.
    ///
    /// # Errors
    ///
    /// Returns [`EncodeError::TooLarge`] without writing anything.
    pub fn encode(
        &self,
        version: Version,
        payload: &[u8],
        out: &mut BytesMut,
    ) -> Result<(), EncodeError> {
        let whole = Self { payload_len: payload.len(), ..*self };
        whole.encode_head(version, payload.len(), out)?;
        out.put_slice(payload);
        Ok(())
    }

    /// Encodes the whole packet once for many receivers.
    ///
    /// # Errors
    ///
    /// [`EncodeError::TooLarge`].
    pub fn encode_shared(&self, version: Version, payload: &[u8]) -> Result<Bytes, EncodeError> {
        let mut out = BytesMut::new();
        self.encode(version, payload, &mut out)?;
        Ok(out.freeze())
    }
}

/// Returns the encoded size of a Variable Byte Integer.
#[inline]
const fn var_int_size(value: usize) -> usize {
    match value {
        0..=127 => 1,
        128..=16_383 => 2,
        16_384..=2_097_151 => 3,
        _ => 4,
    }
}
