//! PUBACK, PUBREC, PUBREL and PUBCOMP, which share one layout.
//!
//! ```text
//! [type and flags][remaining length][packet identifier: u16 BE]
//! [reason code: u8, MQTT 5, omitted when 0x00 and no properties][properties, omitted when empty]
//! ```

use bytes::BytesMut;

use crate::property;
use crate::reader::Reader;
use crate::sink::{self, Body, Sink};
use crate::{
    DecodeError, EncodeError, Limits, PacketId, PacketType, Properties, ReasonCode, Version,
};

/// An acknowledgement in the QoS 1 or QoS 2 exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ack {
    /// The identifier of the PUBLISH.
    pub packet_id: PacketId,
    /// Outcome; always success before MQTT 5.
    pub code: ReasonCode,
    /// Properties, MQTT 5.
    pub properties: Option<Box<Properties>>,
}

impl Ack {
    /// Creates an acknowledgement without properties.
    pub const fn new(packet_id: PacketId, code: ReasonCode) -> Self {
        Self { packet_id, code, properties: None }
    }

    pub(crate) fn decode(
        packet: PacketType,
        body: &mut Reader,
        version: Version,
        limits: &Limits,
    ) -> Result<Self, DecodeError> {
        let packet_id = body.packet_id()?;
        let (code, properties) = if version.is_v5() {
            decode_outcome(packet, body, limits)?
        } else {
            (ReasonCode::Success, None)
        };
        body.finish()?;
        Ok(Self { packet_id, code, properties })
    }

    /// Appends the packet to `out`, encoded as the type `packet`.
    ///
    /// # Errors
    ///
    /// Returns [`EncodeError::TooLarge`] without writing anything.
    pub fn encode(
        &self,
        packet: PacketType,
        version: Version,
        out: &mut BytesMut,
    ) -> Result<(), EncodeError> {
        if !version.is_v5() || (self.code == ReasonCode::Success && self.properties.is_none()) {
            let [high, low] = self.packet_id.get().to_be_bytes();
            out.extend_from_slice(&[packet.first_byte(), 2, high, low]);
            return Ok(());
        }
        let body = AckBody { ack: self };
        sink::write_packet(packet.first_byte(), &body, out)
    }
}

/// The body of an MQTT 5 acknowledgement.
struct AckBody<'a> {
    ack: &'a Ack,
}

impl Body for AckBody<'_> {
    fn write<S: Sink>(&self, sink: &mut S) {
        sink.packet_id(self.ack.packet_id);
        write_outcome(self.ack.code, self.ack.properties.as_deref(), sink);
    }
}

/// Reads an optional reason code followed by optional properties.
pub(crate) fn decode_outcome(
    packet: PacketType,
    body: &mut Reader,
    limits: &Limits,
) -> Result<(ReasonCode, Option<Box<Properties>>), DecodeError> {
    if body.is_empty() {
        return Ok((ReasonCode::Success, None));
    }
    let code = decode_code(packet, body)?;
    if body.is_empty() {
        return Ok((code, None));
    }
    Ok((code, Properties::decode(packet, body, limits)?))
}

/// Reads a reason code and checks that it is valid for the packet type.
pub(crate) fn decode_code(
    packet: PacketType,
    body: &mut Reader,
) -> Result<ReasonCode, DecodeError> {
    ReasonCode::from_u8(body.u8()?)
        .filter(|code| code.is_valid_in(packet))
        .ok_or(DecodeError::Packet("reason code is not valid for this packet type"))
}

/// Writes reason code and properties in their shortest form.
pub(crate) fn write_outcome<S: Sink>(
    code: ReasonCode,
    properties: Option<&Properties>,
    sink: &mut S,
) {
    if code == ReasonCode::Success && properties.is_none() {
        return;
    }
    sink.u8(code.as_u8());
    if properties.is_some() {
        property::write_section(properties, sink);
    }
}
