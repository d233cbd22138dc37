//! Encodes the frames that a server sends.

use bytes::{BufMut, BytesMut};
use serde_amqp::serde::Serialize;

use crate::frame::{ACCEPTED, DISPOSITION, FLOW, HEADER_BYTES, Layer, TRANSFER};
use crate::types::definitions::Role;
use crate::types::messaging::DeliveryState;
use crate::types::performatives::{Disposition, Flow, Performative};
use crate::types::primitives::{Array, Symbol};
use crate::types::sasl::{SaslCode, SaslMechanisms, SaslOutcome};
use crate::value::{Value, put_descriptor, put_list};

/// An upper bound of the bytes that [`put_transfer`] writes.
pub const TRANSFER_OVERHEAD: usize = 48;

/// The fields that all frames of one delivery have.
#[derive(Clone, Copy, Debug)]
pub struct TransferHead {
    /// The link.
    pub handle: u32,
    /// The number of the delivery, which is also its tag.
    pub delivery_id: u32,
    /// Whether the sender expects no outcome.
    pub settled: bool,
}

/// Writes a frame without the `payload_bytes` that follow its performative.
fn put_frame(
    out: &mut BytesMut,
    layer: Layer,
    channel: u16,
    payload_bytes: usize,
    put_body: impl FnOnce(&mut BytesMut),
) {
    let start = out.len();
    let [high, low] = channel.to_be_bytes();
    out.put_slice(&[0, 0, 0, 0, (HEADER_BYTES / 4) as u8, layer as u8, high, low]);
    put_body(out);
    let size = (out.len() - start + payload_bytes) as u32;
    out[start..start + 4].copy_from_slice(&size.to_be_bytes());
}

fn put_serialized(out: &mut BytesMut, layer: Layer, channel: u16, body: &impl Serialize) {
    let body = serde_amqp::to_vec(body).expect("only values beyond 4 GiB cannot be encoded");
    put_frame(out, layer, channel, 0, |out| out.put_slice(&body));
}

fn put_fields(
    out: &mut BytesMut,
    channel: u16,
    code: u8,
    fields: &[Value<'_>],
    payload_bytes: usize,
) {
    put_frame(out, Layer::Amqp, channel, payload_bytes, |out| {
        put_descriptor(out, code);
        put_list(out, fields);
    });
}

/// Encodes a value of a frame again, so that it can be compared with those of a message.
pub fn encode_value(value: &serde_amqp::Value) -> Vec<u8> {
    serde_amqp::to_vec(value).unwrap_or_default()
}

/// Writes an empty frame.
pub fn put_heartbeat(out: &mut BytesMut) {
    put_frame(out, Layer::Amqp, 0, 0, |_| {});
}

/// Writes `sasl-mechanisms`.
pub fn put_mechanisms(out: &mut BytesMut, sasl_server_mechanisms: Array<Symbol>) {
    put_serialized(out, Layer::Sasl, 0, &SaslMechanisms { sasl_server_mechanisms });
}

/// Writes `sasl-outcome`.
pub fn put_sasl_outcome(out: &mut BytesMut, code: SaslCode) {
    put_serialized(out, Layer::Sasl, 0, &SaslOutcome { code, additional_data: None });
}

/// Writes any frame without a payload. The other functions are faster for their frames.
pub fn put(out: &mut BytesMut, channel: u16, performative: &Performative) {
    put_serialized(out, Layer::Amqp, channel, performative);
}

/// Writes a transfer, which the caller must continue with `payload_bytes` bytes of the message.
pub fn put_transfer(
    out: &mut BytesMut,
    channel: u16,
    head: TransferHead,
    more: bool,
    payload_bytes: usize,
) {
    let tag = head.delivery_id.to_be_bytes();
    let fields = [
        Value::U32(head.handle),
        Value::U32(head.delivery_id),
        Value::Binary(&tag),
        // The standard message format.
        Value::U32(0),
        Value::Bool(head.settled),
        Value::Bool(more),
    ];
    put_fields(out, channel, TRANSFER, &fields, payload_bytes);
}

/// Writes a flow up to its field `drain`.
pub fn put_flow(out: &mut BytesMut, channel: u16, flow: &Flow) {
    let optional = |number: Option<u32>| number.map_or(Value::Null, Value::U32);
    let fields = [
        optional(flow.next_incoming_id),
        Value::U32(flow.incoming_window),
        Value::U32(flow.next_outgoing_id),
        Value::U32(flow.outgoing_window),
        optional(flow.handle.as_ref().map(|handle| handle.0)),
        optional(flow.delivery_count),
        optional(flow.link_credit),
        optional(flow.available),
        Value::Bool(flow.drain),
    ];
    put_fields(out, channel, FLOW, &fields, 0);
}

/// Writes a disposition that settles the deliveries from `first` to `last`.
pub fn put_settled(
    out: &mut BytesMut,
    channel: u16,
    role: Role,
    [first, last]: [u32; 2],
    state: DeliveryState,
) {
    if let DeliveryState::Accepted(_) = state {
        // The descriptor is a small unsigned long, and the value is the empty list.
        let state = Value::Described(&[0x53, ACCEPTED], &[0x45]);
        let role = Value::Bool(role == Role::Receiver);
        let fields = [role, Value::U32(first), Value::U32(last), Value::Bool(true), state];
        put_fields(out, channel, DISPOSITION, &fields, 0);
        return;
    }

    let last = Some(last);
    let state = Some(state);
    let disposition = Disposition { role, first, last, settled: true, state, batchable: false };
    put(out, channel, &Performative::Disposition(disposition));
}
