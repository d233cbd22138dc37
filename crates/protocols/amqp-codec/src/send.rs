//! Writes method, header and body frames directly to an output buffer.
//!
//! Every delivery passes through this module, so it builds no intermediate frame structs and
//! reserves the buffer once. It avoids `BufMut`, whose methods call `memcpy` for each field.
//! Properties are passed in their encoded form.

use bytes::{Bytes, BytesMut};

use crate::content;
use crate::frame::{BODY, FRAME_END, FRAME_OVERHEAD, HEADER, METHOD, put_head, put_method};
use crate::method::{Method, basic};
use crate::wire::wire_len;

/// The minimum `frame_max` (AMQP 0-9-1 §4.2.3, frame-min-size).
pub const FRAME_MIN: u32 = 4096;

/// The borrowed arguments of basic.deliver.
#[derive(Clone, Copy, Debug)]
pub struct Delivery<'a> {
    /// The consumer's tag.
    pub consumer_tag: &'a [u8],
    /// The sequence number of the delivery on its channel.
    pub delivery_tag: u64,
    /// Whether it may have been delivered before.
    pub redelivered: bool,
    /// The exchange that it was published to.
    pub exchange: &'a [u8],
    /// The key that it was published with.
    pub routing_key: &'a [u8],
}

/// Writes basic.deliver with its content. Strings are truncated to 255 bytes.
pub fn put_deliver(
    out: &mut BytesMut,
    channel: u16,
    delivery: &Delivery<'_>,
    properties: &[u8],
    body: &[u8],
    frame_max: u32,
) {
    out.reserve(128 + properties.len() + body.len());
    put_deliver_method(out, channel, delivery);
    put_content(out, channel, properties, body, frame_max);
}

/// Writes basic.deliver alone; content must follow.
pub fn put_deliver_method(out: &mut BytesMut, channel: u16, delivery: &Delivery<'_>) {
    let capped_len = |text: &[u8]| -> u8 { u8::try_from(text.len()).unwrap_or(u8::MAX) };
    let tag_len = capped_len(delivery.consumer_tag);
    let exchange_len = capped_len(delivery.exchange);
    let key_len = capped_len(delivery.routing_key);
    let text_bytes = u32::from(tag_len) + u32::from(exchange_len) + u32::from(key_len);
    // The class and method IDs, three length octets, the delivery tag and the flags octet.
    let size = 4 + 3 + 8 + 1 + text_bytes;

    let put_short = |out: &mut BytesMut, len: u8, text: &[u8]| {
        out.extend_from_slice(&[len]);
        out.extend_from_slice(text.get(..usize::from(len)).unwrap_or(text));
    };

    put_head(out, METHOD, channel, size);
    out.extend_from_slice(&basic::CLASS_ID.to_be_bytes());
    out.extend_from_slice(&basic::Deliver::METHOD_ID.to_be_bytes());
    put_short(out, tag_len, delivery.consumer_tag);
    out.extend_from_slice(&delivery.delivery_tag.to_be_bytes());
    out.extend_from_slice(&[u8::from(delivery.redelivered)]);
    put_short(out, exchange_len, delivery.exchange);
    put_short(out, key_len, delivery.routing_key);
    out.extend_from_slice(&[FRAME_END]);
}

/// Writes any method that has content (publish, return, get-ok) with its content.
pub fn put_message(
    out: &mut BytesMut,
    channel: u16,
    method: &Method,
    properties: &[u8],
    body: &[u8],
    frame_max: u32,
) {
    put_method(out, channel, method);
    put_content(out, channel, properties, body, frame_max);
}

/// Writes the header and body frames. An empty body has no body frame.
pub fn put_content(
    out: &mut BytesMut,
    channel: u16,
    properties: &[u8],
    body: &[u8],
    frame_max: u32,
) {
    put_content_header(out, channel, properties, body.len() as u64);
    for part in body.chunks(body_part_max(frame_max)) {
        put_head(out, BODY, channel, wire_len(part.len()));
        out.extend_from_slice(part);
        out.extend_from_slice(&[FRAME_END]);
    }
}

/// Writes only the header frame, for callers that send a large body without copying it.
pub fn put_content_header(out: &mut BytesMut, channel: u16, properties: &[u8], body_size: u64) {
    put_head(out, HEADER, channel, content::header_len(properties));
    content::put_header(out, body_size, properties);
    out.extend_from_slice(&[FRAME_END]);
}

/// Splits a body into frame payloads without copying.
pub fn body_parts(body: &Bytes, frame_max: u32) -> impl Iterator<Item = Bytes> + '_ {
    let part_max = body_part_max(frame_max);
    (0..body.len()).step_by(part_max).map(move |start| {
        let end = start.saturating_add(part_max).min(body.len());
        body.slice(start..end)
    })
}

/// Writes the start of a body frame. The caller must append the payload and [`FRAME_END`].
pub fn put_body_head(out: &mut BytesMut, channel: u16, part_len: usize) {
    put_head(out, BODY, channel, wire_len(part_len));
}

/// Returns the maximum payload of a body frame. A `frame_max` of 0 means no limit.
fn body_part_max(frame_max: u32) -> usize {
    let frame_max = if frame_max == 0 { u32::MAX } else { frame_max.max(FRAME_MIN) };
    frame_max as usize - FRAME_OVERHEAD
}
