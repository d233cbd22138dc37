//! CONNECT and CONNACK.
//!
//! ```text
//! CONNECT [0x10][remaining length][protocol name][level: u8][flags: u8][keep alive: u16 BE]
//!         [properties, MQTT 5][client identifier]
//!         [will properties, MQTT 5][will topic][will payload][user name][password]   (by flags)
//! CONNACK [0x20][remaining length][session present: u8][code: u8][properties, MQTT 5]
//! ```

use bytes::BytesMut;

use crate::property::{self, MessageKind, MessageSection, WillSection};
use crate::publish::is_as_indicated;
use crate::reader::Reader;
use crate::sink::{self, Body, Sink};
use crate::{
    Binary, DecodeError, EncodeError, Limits, MessageProperties, MqttString, PacketType,
    Properties, Qos, ReasonCode, Version,
};

const USER_NAME: u8 = 0b1000_0000;
const PASSWORD: u8 = 0b0100_0000;
const WILL_RETAIN: u8 = 0b0010_0000;
const WILL: u8 = 0b0000_0100;
const CLEAN_START: u8 = 0b0000_0010;
const RESERVED: u8 = 0b0000_0001;

/// The bit that bridges such as Mosquitto's set in the protocol level before MQTT 5
/// (<https://github.com/mqtt/mqtt.org/wiki/bridge_protocol>).
const BRIDGE: u8 = 0b1000_0000;

/// The first packet of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connect {
    /// The protocol version of the connection.
    pub version: Version,
    /// Whether the client is a bridge, which implies No Local and Retain As Published. MQTT 5
    /// bridges set these options per subscription instead.
    pub is_bridge: bool,
    /// Start with an empty session (Clean Session before MQTT 5).
    pub clean_start: bool,
    /// Seconds; zero switches keep alive off.
    pub keep_alive_secs: u16,
    /// If empty, the server assigns an identifier where the version allows it.
    pub client_id: MqttString,
    /// Published if the connection closes without a normal DISCONNECT.
    pub will: Option<Box<Will>>,
    /// User name.
    pub user_name: Option<MqttString>,
    /// Password.
    pub password: Option<Binary>,
    /// Properties, MQTT 5.
    pub properties: Option<Box<Properties>>,
}

/// Returns the protocol level of the CONNECT at the front of the buffer without decoding the
/// packet.
///
/// The response to a malformed CONNECT depends on its version.
pub fn level_of(buffer: &[u8]) -> Option<u8> {
    let body = buffer.get(1..)?;
    let length = body.iter().take(4).position(|byte| byte & 0x80 == 0)? + 1;
    let (name_length, name) = body.get(length..)?.split_first_chunk::<2>()?;
    name.get(usize::from(u16::from_be_bytes(*name_length))).copied()
}

/// A will message (MQTT 5.0 §3.1.2.5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Will {
    /// Topic name, without wildcards and not empty.
    pub topic: MqttString,
    /// Payload; its length field makes it 65,535 bytes at most.
    pub payload: Binary,
    /// QoS to publish it with.
    pub qos: Qos,
    /// Publish it as a retained message.
    pub retain: bool,
    /// Seconds between the end of the connection and its publication, MQTT 5.
    pub delay_secs: u32,
    /// The message's own properties, MQTT 5.
    pub properties: Option<Box<MessageProperties>>,
}

impl Connect {
    /// Creates a CONNECT with Clean Start and no optional fields.
    pub const fn new(version: Version, client_id: MqttString, keep_alive_secs: u16) -> Self {
        Self {
            version,
            is_bridge: false,
            clean_start: true,
            keep_alive_secs,
            client_id,
            will: None,
            user_name: None,
            password: None,
            properties: None,
        }
    }

    pub(crate) fn decode(body: &mut Reader, limits: &Limits) -> Result<Self, DecodeError> {
        let (version, is_bridge) = Self::decode_version(body)?;
        let flags = body.u8()?;
        // The bit is unused in MQTT 3.1. Later versions must check it [MQTT-3.1.2-3].
        if flags & RESERVED != 0 && version != Version::V31 {
            return Err(DecodeError::Packet("a reserved CONNECT flag is set"));
        }
        let keep_alive_secs = body.u16()?;
        let properties = if version.is_v5() {
            Properties::decode(PacketType::Connect, body, limits)?
        } else {
            None
        };

        let client_id = body.text()?;
        let will = Will::decode(flags, body, version, limits)?;

        if flags & PASSWORD != 0 && flags & USER_NAME == 0 && !version.is_v5() {
            return Err(DecodeError::Packet("a password without a user name")); // [MQTT311-3.1.2-22]
        }
        // In MQTT 3.1 a flagged field may be missing from the packet (§3.1).
        let present = |flag, body: &Reader| {
            flags & flag != 0 && !(version == Version::V31 && body.is_empty())
        };
        let user_name = if present(USER_NAME, body) { Some(body.text()?) } else { None };
        let password = if present(PASSWORD, body) { Some(body.binary()?) } else { None };

        body.finish()?;
        Ok(Self {
            version,
            is_bridge,
            clean_start: flags & CLEAN_START != 0,
            keep_alive_secs,
            client_id,
            will,
            user_name,
            password,
            properties,
        })
    }

    /// Reads the protocol name and level. Returns the version and whether the client is a bridge.
    fn decode_version(body: &mut Reader) -> Result<(Version, bool), DecodeError> {
        const BRIDGE_V311: u8 = BRIDGE | Version::V311.level();
        const BRIDGE_V31: u8 = BRIDGE | Version::V31.level();
        let name = body.text()?;
        let level = body.u8()?;
        match (name.as_bytes(), level) {
            (b"MQTT", 5) => Ok((Version::V5, false)),
            (b"MQTT", 4 | BRIDGE_V311) => Ok((Version::V311, level == BRIDGE_V311)),
            (b"MQIsdp", 3 | BRIDGE_V31) => Ok((Version::V31, level == BRIDGE_V31)),
            (b"MQTT" | b"MQIsdp", level) => Err(DecodeError::UnsupportedVersion { level }),
            _ => Err(DecodeError::Packet("unknown protocol name")),
        }
    }

    fn flags(&self) -> u8 {
        let bit = |set: bool, bit: u8| if set { bit } else { 0 };
        let will = self
            .will
            .as_ref()
            .map_or(0, |will| WILL | will.qos.as_u8() << 3 | bit(will.retain, WILL_RETAIN));
        bit(self.user_name.is_some(), USER_NAME)
            | bit(self.password.is_some(), PASSWORD)
            | bit(self.clean_start, CLEAN_START)
            | will
    }

    /// Appends the packet to `out`, encoded in its own version.
    ///
    /// # Errors
    ///
    /// Returns [`EncodeError::TooLarge`] without writing anything.
    pub fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
        sink::write_packet(PacketType::Connect.first_byte(), self, out)
    }
}

impl Body for Connect {
    fn write<S: Sink>(&self, sink: &mut S) {
        sink.field(self.version.protocol_name().as_bytes());
        sink.u8(self.version.level() | if self.is_bridge { BRIDGE } else { 0 });
        sink.u8(self.flags());
        sink.u16(self.keep_alive_secs);
        if self.version.is_v5() {
            property::write_section(self.properties.as_deref(), sink);
        }

        sink.text(&self.client_id);
        if let Some(will) = &self.will {
            if self.version.is_v5() {
                let message = will.properties.as_deref();
                let section = WillSection { delay_secs: will.delay_secs, message };
                sink.var_int(section.size());
                section.write(sink);
            }
            sink.text(&will.topic);
            sink.binary(&will.payload);
        }

        if let Some(user_name) = &self.user_name {
            sink.text(user_name);
        }
        if let Some(password) = &self.password {
            sink.binary(password);
        }
    }
}

impl Will {
    /// Reads the will, if the `flags` of the CONNECT announce one.
    fn decode(
        flags: u8,
        body: &mut Reader,
        version: Version,
        limits: &Limits,
    ) -> Result<Option<Box<Self>>, DecodeError> {
        let qos = Qos::from_u8(flags >> 3 & 0b11).ok_or(DecodeError::Packet("will QoS 3"))?;
        let retain = flags & WILL_RETAIN != 0;
        if flags & WILL == 0 {
            // [MQTT-3.1.2-11] [MQTT-3.1.2-13]
            if version != Version::V31 && (qos != Qos::AtMostOnce || retain) {
                return Err(DecodeError::Packet("will QoS or retain without a will"));
            }
            return Ok(None);
        }

        let section = if version.is_v5() {
            MessageSection::decode(body, MessageKind::Will, limits)?
        } else {
            MessageSection::default()
        };
        let topic = body.text()?;
        if topic.is_empty() {
            return Err(DecodeError::Protocol("an empty will topic"));
        }
        if topic.has_wildcard() {
            return Err(DecodeError::TopicName);
        }

        Ok(Some(Box::new(Self {
            topic,
            payload: body.binary()?,
            qos,
            retain,
            delay_secs: section.will_delay_secs.unwrap_or(0),
            properties: section.message,
        })))
    }

    /// Returns `true` if the payload matches its payload format indicator (MQTT 5.0 §3.1.3.2.3).
    pub fn payload_is_as_indicated(&self) -> bool {
        is_as_indicated(self.properties.as_deref(), self.payload.as_bytes())
    }
}

/// The server's response to CONNECT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnAck {
    /// Whether the server resumed an existing session. MQTT 3.1 has no such flag.
    pub session_present: bool,
    /// The result. Return codes of older versions are mapped to reason codes.
    pub code: ReasonCode,
    /// Properties, MQTT 5.
    pub properties: Option<Box<Properties>>,
}

impl ConnAck {
    /// Creates a CONNACK without properties.
    pub const fn new(session_present: bool, code: ReasonCode) -> Self {
        Self { session_present, code, properties: None }
    }

    pub(crate) fn decode(
        body: &mut Reader,
        version: Version,
        limits: &Limits,
    ) -> Result<Self, DecodeError> {
        let flags = body.u8()?;
        let code_byte = body.u8()?;
        let properties = if version.is_v5() {
            Properties::decode(PacketType::ConnAck, body, limits)?
        } else {
            None
        };

        // MQTT 3.1 has no Session Present flag.
        let session_present = version != Version::V31 && Self::decode_flags(flags)?;
        let code = if version.is_v5() {
            ReasonCode::from_u8(code_byte).filter(|code| code.is_valid_in(PacketType::ConnAck))
        } else {
            ReasonCode::from_connect_return_code(code_byte)
        };

        let code = code.ok_or(DecodeError::Packet("unknown CONNACK code"))?;
        if session_present && code.is_failure() {
            return Err(DecodeError::Protocol("Session Present is set in a failed CONNACK")); // [MQTT-3.2.2-6]
        }
        body.finish()?;
        Ok(Self { session_present, code, properties })
    }

    /// Returns the Session Present flag.
    fn decode_flags(flags: u8) -> Result<bool, DecodeError> {
        match flags {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Packet("a reserved CONNACK flag is set")), // [MQTT-3.2.2-1]
        }
    }

    /// Appends the encoded packet to `out`.
    ///
    /// # Errors
    ///
    /// Returns [`EncodeError::TooLarge`] without writing anything.
    pub fn encode(&self, version: Version, out: &mut BytesMut) -> Result<(), EncodeError> {
        let body = ConnAckBody { connack: self, version };
        sink::write_packet(PacketType::ConnAck.first_byte(), &body, out)
    }
}

struct ConnAckBody<'a> {
    connack: &'a ConnAck,
    version: Version,
}

impl Body for ConnAckBody<'_> {
    fn write<S: Sink>(&self, sink: &mut S) {
        let ConnAck { session_present, code, properties } = self.connack;
        match self.version {
            Version::V31 => sink.put(&[0, code.as_connect_return_code()]),
            Version::V311 => {
                sink.put(&[u8::from(*session_present), code.as_connect_return_code()]);
            }
            Version::V5 => {
                sink.put(&[u8::from(*session_present), code.as_u8()]);
                property::write_section(properties.as_deref(), sink);
            }
        }
    }
}
