//! The messages of the gRPC protocol, and their framing in the body of an HTTP/2 stream.
//!
//! ```text
//! frame = [compressed: u8][length: u32, big endian][message]
//! ```

mod messages;

use bytes::{Buf, BufMut, Bytes, BytesMut};
pub use messages::*;

use crate::{DecodeError, length};

/// Maximum number of length-delimited fields in a request. A decoded field can be 300 times as large
/// as its encoding, so they are counted first.
const FIELDS_MAX: usize = 32_768;
/// The number of levels that have repeated fields. `keys` is at the deepest one.
const LEVELS: u8 = 3;

impl Duration {
    /// Converts milliseconds.
    pub fn from_ms(ms: i64) -> Self {
        let nanos = i32::try_from(ms.rem_euclid(1000) * 1_000_000).unwrap_or_default();
        Self { seconds: ms.div_euclid(1000), nanos }
    }

    /// Returns whole milliseconds.
    pub fn ms(self) -> i64 {
        self.seconds.saturating_mul(1000).saturating_add(i64::from(self.nanos / 1_000_000))
    }
}

/// Takes one message of at most `limit` bytes from the input. Returns `None` if it is incomplete.
///
/// # Errors
///
/// Fails if the message is compressed or too large.
pub fn take_frame(input: &mut BytesMut, limit: usize) -> Result<Option<Bytes>, DecodeError> {
    let Some(&[compressed, a, b, c, d]) = input.first_chunk::<5>() else { return Ok(None) };
    let size = u32::from_be_bytes([a, b, c, d]) as usize;
    if compressed != 0 {
        return Err(DecodeError::Malformed("message: gRPC compression is not supported"));
    } else if size > limit {
        return Err(DecodeError::TooLarge(limit));
    } else if input.len() - 5 < size {
        return Ok(None);
    }
    input.advance(5);
    Ok(Some(input.split_to(size).freeze()))
}

/// Appends a message with its prefix.
pub fn put_frame(out: &mut BytesMut, message: &impl prost::Message) {
    let size = message.encoded_len();
    out.reserve(5 + size);
    out.put_u8(0);
    out.put_u32(length(size));
    // The buffer grows as needed, so encoding does not fail.
    let _ = message.encode(out);
}

/// Decodes a request.
///
/// # Errors
///
/// Fails if the message is malformed or has too many fields.
pub fn decode<M: prost::Message + Default>(message: Bytes) -> Result<M, DecodeError> {
    // A field has at least two bytes, so a short message cannot have too many.
    if message.len() > 2 * FIELDS_MAX && count_fields(&message, 0) > FIELDS_MAX {
        return Err(DecodeError::Malformed("message: it has too many fields"));
    }
    M::decode(message).map_err(|_| DecodeError::Malformed("Protocol Buffers message"))
}

/// Counts the length-delimited fields of a message and of the messages in it, up to the limit.
/// The count ends at malformed input, because a text cannot be told from a nested message.
fn count_fields(mut message: &[u8], level: u8) -> usize {
    use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
    /// The level and the tag of `Message::body`, whose content is not a message.
    const BODY: (u8, u32) = (1, 4);

    let mut count = 0;
    while count <= FIELDS_MAX
        && let Ok((tag, kind)) = decode_key(&mut message)
    {
        if kind != WireType::LengthDelimited {
            if skip_field(kind, tag, &mut message, DecodeContext::default()).is_err() {
                break;
            }
            continue;
        }

        let size = decode_varint(&mut message).ok().and_then(|size| usize::try_from(size).ok());
        let Some((field, rest)) = size.and_then(|size| message.split_at_checked(size)) else {
            break;
        };
        message = rest;
        count += 1;

        let is_nested = level + 1 < LEVELS && (level, tag) != BODY;
        if is_nested {
            count += count_fields(field, level + 1);
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_round_trips() {
        let status = Status { code: 20_000, message: "OK".to_owned() };
        let mut buffer = BytesMut::new();
        put_frame(&mut buffer, &status);
        assert_eq!(&buffer[..], b"\0\0\0\0\x08\x08\xa0\x9c\x01\x12\x02OK");
        assert_eq!(take_frame(&mut buffer, 7), Err(DecodeError::TooLarge(7)));
        let frame = take_frame(&mut buffer, 8).ok().flatten().expect("the frame is complete");
        assert_eq!(decode(frame), Ok(status));
    }

    #[test]
    fn request_of_many_empty_messages_is_rejected() {
        let empty = b"\x0a\0".repeat(FIELDS_MAX + 1);
        assert!(decode::<SendMessageRequest>(empty.clone().into()).is_err());
        let message = Message { body: empty.into(), ..Message::default() };
        let request =
            prost::Message::encode_to_vec(&SendMessageRequest { messages: vec![message] });
        assert!(decode::<SendMessageRequest>(request.into()).is_ok(), "a body is not counted");
    }
}
