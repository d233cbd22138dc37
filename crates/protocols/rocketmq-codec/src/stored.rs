//! The layout of messages in the bodies of remoting frames. Integers are big endian.
//!
//! ```text
//! pulled message = [size: u32][magic: u32][body CRC: u32][queue: u32][flag: i32][queue offset: u64]
//!                  [physical offset: u64][system flag: u32][born: i64][IPv4 and port: 8]
//!                  [stored: i64][IPv4 and port: 8][retries: u32][0: u64]
//!                  [u32][body][u8 or u16][topic][u16][properties]
//! batch entry    = [size: u32][magic: u32][CRC: u32][flag: i32][u32][body][u16][properties]
//! properties     = ([name] 0x01 [value] 0x02)*
//! ```

use std::net::SocketAddrV4;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::{DecodeError, length, take, take_long, take_short, text};

/// Maximum size of the encoded properties of a message in bytes.
pub const PROPERTIES_BYTES_MAX: usize = 32_767;
/// The magic numbers of messages whose topic has a length of one byte and of two bytes.
const MAGIC: u32 = 0xdaa3_20a7;
const MAGIC_LONG_TOPIC: u32 = 0xdaa3_20ab;

/// A message as a pull returns it.
#[derive(Clone, Copy, Debug)]
pub struct PulledMessage<'a> {
    /// The topic.
    pub topic: &'a str,
    /// The queue.
    pub queue: u32,
    /// The offset in the queue.
    pub offset: u64,
    /// The number by which the client refers to the message when it sends it back.
    pub physical_offset: u64,
    /// The application's flag.
    pub flag: i32,
    /// The producer's Unix time in milliseconds, and its address.
    pub born: (i64, SocketAddrV4),
    /// The server's Unix time in milliseconds, and its address.
    pub stored: (i64, SocketAddrV4),
    /// The number of earlier deliveries.
    pub retries: u32,
    /// The body.
    pub body: &'a [u8],
    /// The encoded properties, see [`put_property`].
    pub properties: &'a str,
}

impl PulledMessage<'_> {
    /// Appends the message.
    pub fn encode(&self, out: &mut BytesMut) {
        let start = out.len();
        // Java reads the one-byte length as signed. A longer topic needs two bytes, and the magic
        // number says which form follows.
        let short_topic_length = i8::try_from(self.topic.len()).ok();
        let mut crc = flate2::Crc::new();
        crc.update(self.body);

        // The size is filled in last.
        out.put_u32(0);
        out.put_u32(if short_topic_length.is_some() { MAGIC } else { MAGIC_LONG_TOPIC });
        out.put_u32(crc.sum() & 0x7fff_ffff);
        out.put_u32(self.queue);
        out.put_i32(self.flag);
        out.put_u64(self.offset);
        out.put_u64(self.physical_offset);
        // No system flag is set.
        out.put_u32(0);
        for (unix_ms, address) in [self.born, self.stored] {
            out.put_i64(unix_ms);
            out.put_u32(address.ip().to_bits());
            out.put_u32(address.port().into());
        }
        out.put_u32(self.retries);
        // The offset of a prepared transaction is not used.
        out.put_u64(0);

        out.put_u32(length(self.body.len()));
        out.put_slice(self.body);
        match short_topic_length {
            Some(short) => out.put_i8(short),
            None => out.put_u16(u16::try_from(self.topic.len()).unwrap_or(u16::MAX)),
        }
        out.put_slice(self.topic.as_bytes());
        out.put_u16(u16::try_from(self.properties.len()).unwrap_or(u16::MAX));
        out.put_slice(self.properties.as_bytes());

        let size = length(out.len() - start);
        (&mut out[start..]).put_u32(size);
    }
}

/// Returns the id from which a client reads the server's address and a physical offset.
pub fn offset_id(server: SocketAddrV4, physical_offset: u64) -> String {
    format!("{:08X}{:08X}{physical_offset:016X}", server.ip().to_bits(), server.port())
}

/// One message of a batch that a producer sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchEntry {
    /// The application's flag.
    pub flag: i32,
    /// The body.
    pub body: Bytes,
    /// The encoded properties.
    pub properties: String,
}

/// Splits a batch of at most `count_max` messages.
///
/// # Errors
///
/// Fails if the batch is malformed or has too many messages.
pub fn decode_batch(mut batch: Bytes, count_max: usize) -> Result<Vec<BatchEntry>, DecodeError> {
    let mut entries = Vec::new();
    while !batch.is_empty() {
        if entries.len() == count_max {
            return Err(DecodeError::Malformed("batch: it has too many messages"));
        }
        // The size, the magic number and the CRC are not checked.
        take(&mut batch, 12)?;
        let flag = batch.try_get_i32()?;
        let body = take_long(&mut batch)?;
        entries.push(BatchEntry { flag, body, properties: text(&take_short(&mut batch)?)? });
    }
    Ok(entries)
}

/// Returns the names and values of encoded properties.
pub fn properties(encoded: &str) -> impl Iterator<Item = (&str, &str)> {
    encoded.split('\u{2}').filter_map(|pair| pair.split_once('\u{1}'))
}

/// Appends a property, unless it contains a separator or exceeds [`PROPERTIES_BYTES_MAX`].
pub fn put_property(encoded: &mut String, name: &str, value: &str) {
    let is_plain = |text: &str| !text.bytes().any(|byte| matches!(byte, 1 | 2));
    let fits = encoded.len() + name.len() + value.len() + 2 <= PROPERTIES_BYTES_MAX;
    if fits && is_plain(name) && is_plain(value) {
        encoded.extend([name, "\u{1}", value, "\u{2}"]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn property_with_a_separator_is_dropped() {
        let mut encoded = String::new();
        put_property(&mut encoded, "a", "1\u{2}TAGS\u{1}forged");
        put_property(&mut encoded, "b", "2");
        assert_eq!(properties(&encoded).collect::<Vec<_>>(), [("b", "2")]);
    }

    #[test]
    fn batch_with_a_false_length_is_rejected() {
        let entry = [&[0; 16][..], &[0, 0, 0, 1, b'x', 0, 0]].concat();
        assert_eq!(decode_batch(entry.clone().into(), 1).map(|all| all.len()), Ok(1));
        assert!(decode_batch(entry.repeat(2).into(), 1).is_err());
        assert!(decode_batch([&[0; 16][..], &[0xff; 4]].concat().into(), 1).is_err());
    }
}
