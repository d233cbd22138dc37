//! Frame encoding and decoding (AMQP 0-9-1 §4.2.3).
//!
//! ```text
//! [type: u8][channel: u16][size: u32][payload][0xCE]
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::code::ReplyCode;
use crate::content::{ContentHeader, HeaderError};
use crate::error::DecodeError;
use crate::method::{Method, MethodError};
use crate::wire::wire_len;

/// The last byte of every frame.
pub const FRAME_END: u8 = 0xCE;
/// The size of a frame, excluding its payload.
pub const FRAME_OVERHEAD: usize = 8;
/// The number of bytes by which a frame may exceed `frame_max`. RabbitMQ allows this for clients
/// that do not count the overhead.
const FRAME_MAX_FUDGE: usize = 8;
const FRAME_HEAD: usize = 7;
/// The payload size of basic.ack: the class, the method, the delivery tag and the flags.
const ACK_SIZE: usize = 13;

pub(crate) const METHOD: u8 = 1;
pub(crate) const HEADER: u8 = 2;
pub(crate) const BODY: u8 = 3;
pub(crate) const HEARTBEAT: u8 = 8;

/// One frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// A method, on channel 0 for the connection.
    Method {
        /// The channel.
        channel: u16,
        /// The method.
        method: Method,
    },
    /// The header of the content that the last method announced.
    Header {
        /// The channel.
        channel: u16,
        /// Size and properties.
        header: ContentHeader,
    },
    /// A part of the body.
    Body {
        /// The channel.
        channel: u16,
        /// The payload, which shares the read buffer's memory.
        payload: Bytes,
    },
    /// A heartbeat, which is valid only on channel 0.
    Heartbeat,
}

/// The limits for incoming frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct Limits {
    /// The negotiated maximum frame size in bytes, including the overhead.
    #[default(131_072)]
    pub frame_max: u32,
}

/// Removes the next frame from `buffer`. Returns `None` if the frame is incomplete.
///
/// # Errors
///
/// Returns [`DecodeError`] with the reply code for connection.close: 501 for an oversized frame, an
/// unknown frame type or a missing end marker, 502 for a malformed field, 503 for an unknown
/// method, and 505 for a heartbeat on a channel other than 0.
#[inline]
pub fn decode(buffer: &mut BytesMut, limits: &Limits) -> Result<Option<Frame>, DecodeError> {
    let Some(&[kind, c0, c1, s0, s1, s2, s3]) = buffer.first_chunk::<FRAME_HEAD>() else {
        return Ok(None);
    };
    let channel = u16::from_be_bytes([c0, c1]);
    let size = u32::from_be_bytes([s0, s1, s2, s3]) as usize;
    if !matches!(kind, METHOD | HEADER | BODY | HEARTBEAT) {
        return Err(DecodeError::frame(channel, "unknown frame type"));
    }
    if size.saturating_add(FRAME_OVERHEAD) > limits.frame_max as usize + FRAME_MAX_FUDGE {
        return Err(DecodeError::frame(channel, "frame_too_large"));
    }

    let Some(&end) = buffer.get(FRAME_HEAD + size) else { return Ok(None) };
    if end != FRAME_END {
        return Err(DecodeError::frame(channel, "invalid_frame_end_marker"));
    }

    // Decode basic.ack (class 60, method 80) in place, without splitting the buffer, because a
    // consumer sends one for each message.
    if kind == METHOD
        && size == ACK_SIZE
        && let Some(&[0, 60, 0, 80, tag @ .., flags]) =
            buffer.get(FRAME_HEAD..).and_then(<[u8]>::first_chunk::<ACK_SIZE>)
    {
        buffer.advance(size + FRAME_OVERHEAD);
        let ack =
            crate::basic::Ack { delivery_tag: u64::from_be_bytes(tag), multiple: flags & 1 == 1 };
        return Ok(Some(Frame::Method { channel, method: ack.into() }));
    }

    let mut payload = buffer.split_to(FRAME_HEAD + size + 1).freeze();
    payload.advance(FRAME_HEAD);
    payload.truncate(size);
    let frame = match kind {
        METHOD => Frame::Method { channel, method: take_method(channel, &payload)? },
        HEADER => Frame::Header { channel, header: take_header(channel, payload)? },
        BODY => Frame::Body { channel, payload },
        // The only other type that passes the check above is the heartbeat.
        _ if channel != 0 => {
            let error = DecodeError::frame(channel, "heartbeat on a channel");
            return Err(DecodeError { code: ReplyCode::UnexpectedFrame, ..error });
        }
        _ if size != 0 => return Err(DecodeError::frame(channel, "heartbeat with a payload")),
        _ => Frame::Heartbeat,
    };
    Ok(Some(frame))
}

#[inline]
fn take_method(channel: u16, payload: &Bytes) -> Result<Method, DecodeError> {
    Method::take(payload).map_err(|error| match error {
        MethodError::Short => DecodeError::frame(channel, "method frame too short"),
        MethodError::Unknown(class_id, method_id) => {
            let error =
                DecodeError::frame(channel, "unknown method").with_method(class_id, method_id);
            DecodeError { code: ReplyCode::CommandInvalid, ..error }
        }
        MethodError::Argument(class_id, method_id, error) => {
            DecodeError::syntax(channel, error).with_method(class_id, method_id)
        }
    })
}

#[inline]
fn take_header(channel: u16, payload: Bytes) -> Result<ContentHeader, DecodeError> {
    ContentHeader::take(payload).map_err(|error| match error {
        HeaderError::Short => DecodeError::frame(channel, "content header too short"),
        HeaderError::Class(class_id) => {
            let error = DecodeError::frame(channel, "content header for a class without content");
            DecodeError { code: ReplyCode::UnexpectedFrame, ..error }.with_method(class_id, 0)
        }
        HeaderError::Property(error) => {
            DecodeError::syntax(channel, error).with_method(crate::basic::CLASS_ID, 0)
        }
    })
}

impl Frame {
    /// Encodes the frame. A body is written as one frame; use [`crate::send`] to split it by
    /// `frame_max`.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Method { channel, method } => put_method(out, *channel, method),
            Self::Header { channel, header } => {
                put_head(out, HEADER, *channel, header.wire_len());
                header.put(out);
                out.put_u8(FRAME_END);
            }
            Self::Body { channel, payload } => {
                put_head(out, BODY, *channel, wire_len(payload.len()));
                out.put_slice(payload);
                out.put_u8(FRAME_END);
            }
            Self::Heartbeat => {
                put_head(out, HEARTBEAT, 0, 0);
                out.put_u8(FRAME_END);
            }
        }
    }
}

#[inline]
pub(crate) fn put_head(out: &mut BytesMut, kind: u8, channel: u16, size: u32) {
    let [c0, c1] = channel.to_be_bytes();
    let [s0, s1, s2, s3] = size.to_be_bytes();
    out.extend_from_slice(&[kind, c0, c1, s0, s1, s2, s3]);
}

/// Writes a method frame.
pub fn put_method(out: &mut BytesMut, channel: u16, method: &Method) {
    let start = out.len();
    put_head(out, METHOD, channel, 0);
    method.put(out);
    let size = wire_len(out.len() - start - FRAME_HEAD);
    if let Some(field) = out.get_mut(start + 3..start + FRAME_HEAD) {
        field.copy_from_slice(&size.to_be_bytes());
    }
    out.put_u8(FRAME_END);
}
