//! Reads the fields of a packet body. Every length is checked against the remaining bytes.

use bytes::{Buf, Bytes};

use crate::{Binary, DecodeError, MqttString, PacketId};

/// The unread part of a packet body or of a property section.
#[derive(Debug)]
pub(crate) struct Reader {
    rest: Bytes,
}

const SHORT: DecodeError = DecodeError::Packet("field extends past the end of the packet");
const NOT_UTF8: DecodeError = DecodeError::Packet("string is not valid UTF-8 or contains U+0000");

impl Reader {
    #[inline(always)]
    pub(crate) fn new(body: Bytes) -> Self {
        Self { rest: body }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Takes all remaining bytes.
    #[inline(always)]
    pub(crate) fn take_rest(&mut self) -> Bytes {
        std::mem::take(&mut self.rest)
    }

    /// Fails if any bytes remain.
    pub(crate) fn finish(&self) -> Result<(), DecodeError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(DecodeError::Packet("trailing bytes after the last field"))
        }
    }

    pub(crate) fn u8(&mut self) -> Result<u8, DecodeError> {
        let value = *self.rest.first().ok_or(SHORT)?;
        self.rest.advance(1);
        Ok(value)
    }

    #[inline(always)]
    pub(crate) fn u16(&mut self) -> Result<u16, DecodeError> {
        let value = *self.rest.first_chunk::<2>().ok_or(SHORT)?;
        self.rest.advance(2);
        Ok(u16::from_be_bytes(value))
    }

    pub(crate) fn u32(&mut self) -> Result<u32, DecodeError> {
        let value = *self.rest.first_chunk::<4>().ok_or(SHORT)?;
        self.rest.advance(4);
        Ok(u32::from_be_bytes(value))
    }

    /// A byte that is 0 or 1; anything else is a protocol error where it is used.
    pub(crate) fn flag(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Protocol("a flag is neither 0 nor 1")),
        }
    }

    /// A Variable Byte Integer in its shortest form [MQTT-1.5.5-1].
    pub(crate) fn var_int(&mut self) -> Result<u32, DecodeError> {
        let mut value = 0u32;
        for position in 0..4u32 {
            let byte = self.u8()?;
            value |= u32::from(byte & 0x7F) << (7 * position);
            if byte & 0x80 == 0 {
                if byte == 0 && position > 0 {
                    return Err(DecodeError::Packet(
                        "variable byte integer is not minimally encoded",
                    ));
                }
                return Ok(value);
            }
        }
        Err(DecodeError::Packet("variable byte integer is longer than four bytes"))
    }

    #[inline(always)]
    pub(crate) fn bytes(&mut self, len: usize) -> Result<Bytes, DecodeError> {
        if len > self.rest.len() {
            return Err(SHORT);
        }
        Ok(self.rest.split_to(len))
    }

    pub(crate) fn text(&mut self) -> Result<MqttString, DecodeError> {
        let len = self.u16()?;
        MqttString::checked(self.bytes(usize::from(len))?).map_err(|_| NOT_UTF8)
    }

    /// Reads a topic name, which must not have wildcards [MQTT-3.3.2-2].
    #[inline(always)]
    pub(crate) fn topic_name(&mut self) -> Result<MqttString, DecodeError> {
        let len = self.u16()?;
        MqttString::ordinary(self.bytes(usize::from(len))?).or_else(|bytes| {
            let topic = MqttString::checked(bytes).map_err(|_| NOT_UTF8)?;
            if topic.has_wildcard() { Err(DecodeError::TopicName) } else { Ok(topic) }
        })
    }

    /// Skips a property section and returns `true` if it is empty. Otherwise it reads nothing.
    #[inline]
    pub(crate) fn skip_empty_properties(&mut self) -> bool {
        let is_empty = self.rest.first() == Some(&0);
        self.rest.advance(usize::from(is_empty));
        is_empty
    }

    pub(crate) fn binary(&mut self) -> Result<Binary, DecodeError> {
        let len = self.u16()?;
        Ok(Binary::checked(self.bytes(usize::from(len))?))
    }

    /// A packet identifier, which is not zero [MQTT-2.2.1-3].
    #[inline(always)]
    pub(crate) fn packet_id(&mut self) -> Result<PacketId, DecodeError> {
        PacketId::new(self.u16()?).ok_or(DecodeError::Protocol("packet identifier zero"))
    }

    /// Reads the length of the property section and returns a reader for that section.
    pub(crate) fn properties(&mut self) -> Result<Self, DecodeError> {
        let len = self.var_int()?;
        if len == 0 {
            return Ok(Self { rest: Bytes::new() });
        }
        let len = usize::try_from(len).map_err(|_| SHORT)?;
        Ok(Self { rest: self.bytes(len)? })
    }
}
