//! The layout of frames in a byte stream.
//!
//! ```text
//! +-------------+-------------+---------------+
//! | length: u32 | target: u64 | body          |      integers are little-endian
//! +-------------+-------------+---------------+
//! ```
//!
//! The target is outside the body, so that a body that cannot be decoded ends only its connection.

use std::borrow::Cow;

use broker_api::ConnId;
use model::limits::MESSAGE_BYTES_MAX;
use wire::Wire;

use crate::error::ShardConnectionError;

/// Maximum size of the body of a frame in bytes. It fits the largest message with its headers.
pub const FRAME_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;

const HEADER_BYTES: usize = 12;

/// The capacity that is reserved for a frame before its bytes have arrived.
const INITIAL_BODY_CAPACITY: usize = 1 << 20;

/// The subject of a frame: a connection, by its id on the broker node, or one of the constants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Wire)]
pub(crate) struct Target(u64);

impl Target {
    /// The shard connection itself.
    pub(crate) const SHARD_CONNECTION: Self = Self(u64::MAX);
    /// The body is the next entry of the message table.
    pub(crate) const MESSAGE: Self = Self(u64::MAX - 1);
    /// The body is a part of a second stream of frames, which carries large replies.
    pub(crate) const BULK: Self = Self(u64::MAX - 2);
    /// The body is the number of live messages that the sender has queued so far.
    pub(crate) const LIVE_COUNT: Self = Self(u64::MAX - 3);
    /// The body is that of the last [`Self::LIVE_COUNT`] that has arrived.
    pub(crate) const LIVE_RECEIPT: Self = Self(u64::MAX - 4);
    /// The body is a block of whole frames, as `storage::compression::transit` compresses it.
    pub(crate) const COMPRESSED: Self = Self(u64::MAX - 5);

    pub(crate) fn of(conn: ConnId) -> Self {
        Self(u64::from(conn.slot) << 32 | u64::from(conn.generation))
    }

    /// Returns the id that the connection has on its own worker.
    pub(crate) fn conn(self, worker: u16) -> ConnId {
        ConnId { worker, slot: (self.0 >> 32) as u32, generation: self.0 as u32 }
    }
}

/// A frame exceeds [`FRAME_BYTES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameTooLarge;

/// Appends a frame with an encoded value, and returns the size of its body.
pub(crate) fn write_frame(
    out: &mut Vec<u8>,
    target: Target,
    body: &dyn Wire,
) -> Result<usize, FrameTooLarge> {
    write_with(out, target, |out| wire::encode_into(body, out))
}

/// Appends a frame whose body `fill` writes, and returns the size of that body.
pub(crate) fn write_with(
    out: &mut Vec<u8>,
    target: Target,
    fill: impl FnOnce(&mut Vec<u8>),
) -> Result<usize, FrameTooLarge> {
    let start = out.len();
    // The length is filled in once the body has been written.
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&target.0.to_le_bytes());
    fill(out);

    let length = out.len() - start - HEADER_BYTES;
    if length > FRAME_BYTES_MAX {
        out.truncate(start);
        return Err(FrameTooLarge);
    }
    out[start..start + 4].copy_from_slice(&(length as u32).to_le_bytes());
    Ok(length)
}

/// Returns the header of a frame whose body has at most [`FRAME_BYTES_MAX`].
pub(crate) fn header(target: Target, body_bytes: usize) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&(body_bytes as u32).to_le_bytes());
    header[4..].copy_from_slice(&target.0.to_le_bytes());
    header
}

/// The target and the body of a frame.
pub(crate) type RawFrame<'a> = (Target, Cow<'a, [u8]>);

/// Splits a byte stream into frames.
#[derive(Debug, Default)]
pub(crate) struct FrameReader {
    header: [u8; HEADER_BYTES],
    header_length: usize,
    /// The part of the current body that has arrived.
    body: Vec<u8>,
}

impl FrameReader {
    /// Takes the next frame from `input`. Returns `None` after it has stored the incomplete rest.
    pub(crate) fn next<'a>(
        &mut self,
        input: &mut &'a [u8],
    ) -> Result<Option<RawFrame<'a>>, ShardConnectionError> {
        // Complete the header. This takes nothing if an earlier call has completed it.
        let part = take(input, HEADER_BYTES - self.header_length);
        self.header[self.header_length..][..part.len()].copy_from_slice(part);
        self.header_length += part.len();
        if self.header_length < HEADER_BYTES {
            return Ok(None);
        }

        let [a, b, c, d, target @ ..] = self.header;
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(ShardConnectionError::Violation("a frame exceeds the size limit"));
        }

        let part = take(input, length - self.body.len());
        let body = if part.len() == length {
            // The whole body is in this input, so it needs no copy.
            Cow::Borrowed(part)
        } else {
            let received_len = self.body.len() + part.len();
            if received_len > self.body.capacity() {
                // Beyond its initial capacity, the buffer grows with the bytes that arrive, not
                // with the announced length.
                let capacity = (2 * received_len).max(INITIAL_BODY_CAPACITY).min(length);
                self.body.reserve_exact(capacity - self.body.len());
            }
            self.body.extend_from_slice(part);
            if received_len < length {
                return Ok(None);
            }
            Cow::Owned(std::mem::take(&mut self.body))
        };

        self.header_length = 0;
        Ok(Some((Target(u64::from_le_bytes(target)), body)))
    }

    /// Returns the memory of the incomplete frame in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.body.capacity()
    }
}

/// Removes up to `count` bytes from the front of `input`.
fn take<'a>(input: &mut &'a [u8], count: usize) -> &'a [u8] {
    let (front, rest) = input.split_at(count.min(input.len()));
    *input = rest;
    front
}

/// Decodes a body. The value gets an allocation of its own, so that a message or a name that lives
/// long does not keep a read buffer in memory.
pub(crate) fn decode<T: Wire>(body: Cow<'_, [u8]>) -> wire::Result<T> {
    wire::decode(&body.into_owned().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_survive_any_split_of_the_stream() {
        let texts = ["", "a", "a longer text"].map(String::from);
        let mut stream = Vec::new();
        for text in &texts {
            write_frame(&mut stream, Target::SHARD_CONNECTION, text).unwrap();
        }
        for size in 1..=stream.len() {
            let mut reader = FrameReader::default();
            let mut found = Vec::new();
            for mut part in stream.chunks(size) {
                while let Some((_, body)) = reader.next(&mut part).unwrap() {
                    found.push(decode::<String>(body).unwrap());
                }
            }
            assert_eq!(found, texts);
        }
    }

    #[test]
    fn announced_length_is_checked_and_not_allocated() {
        let read = |length: usize| {
            let mut reader = FrameReader::default();
            let stream = [&(length as u32).to_le_bytes()[..], &[0; 9]].concat();
            reader.next(&mut &stream[..]).map(drop).map(|()| reader.memory())
        };
        assert_eq!(read(FRAME_BYTES_MAX), Ok(INITIAL_BODY_CAPACITY));
        assert!(read(FRAME_BYTES_MAX + 1).is_err());
    }
}
