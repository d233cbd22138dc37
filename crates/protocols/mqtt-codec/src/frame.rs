//! The fixed header, and the checks that run before the body has arrived.
//!
//! ```text
//! [type: 4 bits][flags: 4 bits][remaining length: 1..4 bytes, 7 bits each, low first][body]
//! ```

use bytes::{Buf, BytesMut};

use crate::reader::Reader;
use crate::{DecodeError, Version};

/// The packet type: the upper four bits of the first byte (MQTT 5.0 §2.1.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
#[expect(missing_docs, reason = "the specification's own names")]
pub enum PacketType {
    Connect = 1,
    ConnAck = 2,
    Publish = 3,
    PubAck = 4,
    PubRec = 5,
    PubRel = 6,
    PubComp = 7,
    Subscribe = 8,
    SubAck = 9,
    Unsubscribe = 10,
    UnsubAck = 11,
    PingReq = 12,
    PingResp = 13,
    Disconnect = 14,
    Auth = 15,
}

impl PacketType {
    #[inline]
    const fn from_first_byte(byte: u8) -> Option<Self> {
        match byte >> 4 {
            1 => Some(Self::Connect),
            2 => Some(Self::ConnAck),
            3 => Some(Self::Publish),
            4 => Some(Self::PubAck),
            5 => Some(Self::PubRec),
            6 => Some(Self::PubRel),
            7 => Some(Self::PubComp),
            8 => Some(Self::Subscribe),
            9 => Some(Self::SubAck),
            10 => Some(Self::Unsubscribe),
            11 => Some(Self::UnsubAck),
            12 => Some(Self::PingReq),
            13 => Some(Self::PingResp),
            14 => Some(Self::Disconnect),
            15 => Some(Self::Auth),
            _ => None,
        }
    }

    /// The first byte of a packet of this type with its reserved flags (not for PUBLISH).
    pub(crate) const fn first_byte(self) -> u8 {
        let flags = match self {
            Self::PubRel | Self::Subscribe | Self::Unsubscribe => 0b0010,
            Self::Connect
            | Self::ConnAck
            | Self::Publish
            | Self::PubAck
            | Self::PubRec
            | Self::PubComp
            | Self::SubAck
            | Self::UnsubAck
            | Self::PingReq
            | Self::PingResp
            | Self::Disconnect
            | Self::Auth => 0,
        };
        (self as u8) << 4 | flags
    }
}

/// Decoder limits. Each one bounds memory that the peer controls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct Limits {
    /// The largest packet, fixed header included: the Maximum Packet Size of MQTT 5.
    #[default(1024 * 1024 + 64 * 1024)]
    pub packet_bytes_max: u32,
    /// The largest CONNECT. It has a separate limit because the client is not authenticated yet.
    #[default(64 * 1024)]
    pub connect_bytes_max: u32,
    /// User properties in one packet (and in its will).
    #[default(1024)]
    pub user_properties_max: u16,
    /// Filters in one SUBSCRIBE or UNSUBSCRIBE, and reason codes in its acknowledgement.
    #[default(8192)]
    pub filters_max: u16,
}

/// The fixed header of a complete packet at the front of a buffer.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) packet: PacketType,
    /// The lower four bits of the first byte.
    pub(crate) flags: u8,
    /// Whether the remaining length is in its shortest form, as MQTT 5 requires.
    pub(crate) shortest: bool,
    header_bytes: usize,
    packet_bytes: usize,
}

impl Frame {
    /// Reads the fixed header. Returns `None` if the packet is incomplete.
    ///
    /// The size and type are checked as soon as the header has arrived.
    #[inline(always)]
    pub(crate) fn peek(buffer: &[u8], max: u32) -> Result<Option<Self>, DecodeError> {
        let Some(&first) = buffer.first() else { return Ok(None) };
        let packet =
            PacketType::from_first_byte(first).ok_or(DecodeError::Packet("packet type 0"))?;

        let mut remaining = 0usize;
        for position in 0..4usize {
            let Some(&byte) = buffer.get(1 + position) else { return Ok(None) };
            remaining |= usize::from(byte & 0x7F) << (7 * position);
            let has_more_bytes = byte & 0x80 != 0;
            if has_more_bytes {
                continue;
            }

            let header_bytes = 2 + position;
            let packet_bytes = header_bytes + remaining;
            if packet_bytes as u64 > u64::from(max) {
                return Err(DecodeError::TooLarge { size: packet_bytes as u64, max });
            }
            // A final zero byte means that the length could have been encoded in fewer bytes.
            let shortest = byte != 0 || position == 0;
            let frame = Self { packet, flags: first & 0x0F, shortest, header_bytes, packet_bytes };
            let is_complete = packet_bytes <= buffer.len();
            return Ok(is_complete.then_some(frame));
        }
        Err(DecodeError::Packet("the remaining length is longer than four bytes"))
    }

    /// Removes the packet from the buffer in which [`Self::peek`] has found it.
    #[inline(always)]
    pub(crate) fn take_body(&self, buffer: &mut BytesMut) -> Reader {
        let mut body = buffer.split_to(self.packet_bytes).freeze();
        body.advance(self.header_bytes);
        Reader::new(body)
    }

    /// Validates the flags and the length encoding of the fixed header.
    #[inline(always)]
    pub(crate) fn check(&self, version: Version) -> Result<(), DecodeError> {
        if version.is_v5() && !self.shortest {
            return Err(DecodeError::Packet("variable byte integer is not minimally encoded"));
        }
        // MQTT 3.1 leaves unused flags unspecified, and has DUP in some of these (§2.1).
        let fixed = self.packet != PacketType::Publish && version != Version::V31;
        // [MQTT-2.1.3-1] [MQTT-3.6.1-1] [MQTT-3.8.1-1] [MQTT-3.10.1-1]
        if fixed && self.flags != self.packet.first_byte() & 0x0F {
            return Err(DecodeError::Packet("invalid reserved flags in the fixed header"));
        }
        Ok(())
    }
}
