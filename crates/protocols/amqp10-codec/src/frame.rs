//! Decodes the frames that a client sends (AMQP 1.0 §2.3).
//!
//! ```text
//! size: u32 | data offset: u8 | type: u8 | channel: u16 | extended header | performative | payload
//! ```

use bytes::{Buf, Bytes, BytesMut};
use serde_amqp::serde::de::DeserializeOwned;

use crate::types::definitions::{Handle, Role};
use crate::types::messaging::{Accepted, DeliveryState};
use crate::types::performatives::{Attach, Begin, Detach, Disposition, Flow, Open};
use crate::types::sasl::SaslInit;
use crate::types::transaction::{Declare, Discharge};
use crate::value::{self, Malformed, Value};

/// The protocol header that starts the SASL exchange.
pub const SASL_HEADER: &[u8] = b"AMQP\x03\x01\x00\x00";
/// The protocol header that starts the connection.
pub const AMQP_HEADER: &[u8] = b"AMQP\x00\x01\x00\x00";
/// The frame size that every peer must accept, in bytes.
pub const FRAME_MIN: usize = 512;
/// The size of a frame header without an extension.
pub(crate) const HEADER_BYTES: usize = 8;

const OPEN: u8 = 0x10;
const BEGIN: u8 = 0x11;
const ATTACH: u8 = 0x12;
pub(crate) const FLOW: u8 = 0x13;
pub(crate) const TRANSFER: u8 = 0x14;
pub(crate) const DISPOSITION: u8 = 0x15;
const DETACH: u8 = 0x16;
const END: u8 = 0x17;
const CLOSE: u8 = 0x18;
pub(crate) const ACCEPTED: u8 = 0x24;
const DECLARE: u8 = 0x31;
const DISCHARGE: u8 = 0x32;

/// The symbolic forms of the descriptors.
const NAMES: [(u8, &str); 11] = [
    (OPEN, "amqp:open:list"),
    (BEGIN, "amqp:begin:list"),
    (ATTACH, "amqp:attach:list"),
    (FLOW, "amqp:flow:list"),
    (TRANSFER, "amqp:transfer:list"),
    (DISPOSITION, "amqp:disposition:list"),
    (DETACH, "amqp:detach:list"),
    (END, "amqp:end:list"),
    (CLOSE, "amqp:close:list"),
    (DECLARE, "amqp:declare:list"),
    (DISCHARGE, "amqp:discharge:list"),
];

const INVALID_FIELD: Malformed = Malformed("a field is missing or has the wrong type");

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layer {
    /// A frame of the connection.
    Amqp = 0,
    /// A frame of the SASL exchange.
    Sasl = 1,
}

/// The content of a frame.
#[derive(Debug)]
pub enum Frame {
    /// A heartbeat.
    Empty,
    /// The mechanism and the credentials.
    SaslInit(SaslInit),
    /// Opens the connection.
    Open(Box<Open>),
    /// Begins a session.
    Begin(Box<Begin>),
    /// Attaches a link.
    Attach(Box<DecodedAttach>),
    /// Updates the window of a session and the credit of a link.
    Flow(Flow),
    /// A message or a part of it.
    Transfer(Transfer),
    /// The state of a range of deliveries.
    Disposition(Disposition),
    /// Detaches a link.
    Detach(Detach),
    /// Ends a session.
    End,
    /// Closes the connection.
    Close,
}

/// An attach, which its receiver keeps until it has found the node of the link.
#[derive(Debug)]
pub struct DecodedAttach {
    /// The fields.
    pub attach: Attach,
    /// An upper bound of the memory of the fields, in bytes.
    pub memory: usize,
}

/// The fields of a transfer that a receiver without link recovery needs (§2.7.5).
#[derive(Debug)]
pub struct Transfer {
    /// The link.
    pub handle: u32,
    /// The number of the delivery, which only its first frame must have.
    pub delivery_id: Option<u32>,
    /// The format of the message. The standard format is 0.
    pub message_format: u32,
    /// Whether the sender expects no outcome.
    pub settled: bool,
    /// Whether a further frame continues the message.
    pub more: bool,
    /// The state, which names the transaction of the message.
    pub state: Option<Box<DeliveryState>>,
    /// Whether the sender has given up the message.
    pub aborted: bool,
    /// The bytes of the message. They refer to the read buffer.
    pub payload: Bytes,
}

/// A message to the transaction coordinator (§4.2).
#[derive(Debug)]
pub enum Control {
    /// Starts a transaction.
    Declare(Declare),
    /// Commits a transaction or rolls it back.
    Discharge(Discharge),
}

/// Removes the next frame from the buffer, and returns it with its channel. Returns `None` if the
/// frame is incomplete.
///
/// # Errors
///
/// Fails if the frame is invalid, belongs to another layer, or has more than `max_bytes` bytes.
pub fn decode(
    buffer: &mut BytesMut,
    layer: Layer,
    max_bytes: usize,
) -> Result<Option<(u16, Frame)>, Malformed> {
    let Some(mut header) = buffer.get(..HEADER_BYTES) else { return Ok(None) };
    let size = header.get_u32() as usize;
    // The data offset counts words of four bytes.
    let offset = usize::from(header.get_u8()) * 4;
    let kind = header.get_u8();
    let channel = header.get_u16();

    if size > max_bytes {
        return Err(Malformed("the frame is larger than the maximum frame size"));
    }
    if offset < HEADER_BYTES || offset > size || kind != layer as u8 {
        return Err(Malformed("the frame has an invalid data offset or type"));
    }
    if buffer.len() < size {
        return Ok(None);
    }

    buffer.advance(offset);
    let body = buffer.split_to(size - offset).freeze();
    let frame = match layer {
        _ if body.is_empty() => Frame::Empty,
        Layer::Sasl => Frame::SaslInit(decode_with_library(&body)?),
        Layer::Amqp => performative(body)?,
    };
    Ok(Some((channel, frame)))
}

/// Decodes the `amqp-value` of a message to the transaction coordinator.
///
/// # Errors
///
/// Fails if the value is neither `declare` nor `discharge`.
pub fn decode_control(body: &[u8]) -> Result<Control, Malformed> {
    let is_small = body.len() <= FRAME_MIN;
    match composite(value::take(&mut &*body)?) {
        Some((DECLARE, _)) if is_small => decode_with_library(body).map(Control::Declare),
        Some((DISCHARGE, _)) if is_small => decode_with_library(body).map(Control::Discharge),
        _ => Err(Malformed("the coordinator accepts only declare and discharge")),
    }
}

/// Decodes the body of a frame. The library decodes open, begin and attach. The other performatives
/// are read in place, field by field in their order on the wire (§2.7).
fn performative(mut body: Bytes) -> Result<Frame, Malformed> {
    let unknown = Malformed("the frame has no known performative");
    let length = value::check(&body)?;
    let Some((code, mut fields)) = composite(value::take(&mut &body[..])?) else {
        return Err(unknown);
    };

    Ok(match code {
        OPEN => Frame::Open(Box::new(decode_with_library(&body)?)),
        BEGIN => Frame::Begin(Box::new(decode_with_library(&body)?)),
        ATTACH => Frame::Attach(Box::new(DecodedAttach {
            attach: decode_with_library(&body)?,
            memory: value::decoded_memory(&body[..length]),
        })),
        FLOW => Frame::Flow(Flow {
            next_incoming_id: fields.number()?,
            incoming_window: fields.required()?,
            next_outgoing_id: fields.required()?,
            outgoing_window: fields.required()?,
            handle: fields.number()?.map(Handle),
            delivery_count: fields.number()?,
            link_credit: fields.number()?,
            available: fields.number()?,
            drain: fields.flag()?,
            echo: fields.flag()?,
            properties: fields.next().map(to_owned).transpose()?,
        }),
        // The skipped fields are `delivery-tag`, `rcv-settle-mode` and `resume`.
        TRANSFER => Frame::Transfer(Transfer {
            handle: fields.required()?,
            delivery_id: fields.number()?,
            message_format: fields.skip().number()?.unwrap_or(0),
            settled: fields.flag()?,
            more: fields.flag()?,
            state: fields.skip().state()?.map(Box::new),
            aborted: fields.skip().flag()?,
            payload: {
                body.advance(length);
                body
            },
        }),
        DISPOSITION => Frame::Disposition(Disposition {
            role: if fields.flag()? { Role::Receiver } else { Role::Sender },
            first: fields.required()?,
            last: fields.number()?,
            settled: fields.flag()?,
            state: fields.state()?,
            batchable: fields.flag()?,
        }),
        DETACH => Frame::Detach(Detach {
            handle: Handle(fields.required()?),
            closed: fields.flag()?,
            error: None,
        }),
        END => Frame::End,
        CLOSE => Frame::Close,
        _ => return Err(unknown),
    })
}

/// Decodes a value with the library, after the check of its depth and size.
fn decode_with_library<T: DeserializeOwned>(encoded: &[u8]) -> Result<T, Malformed> {
    serde_amqp::from_slice(&value::for_library(encoded)?).map_err(|_| INVALID_FIELD)
}

fn to_owned<T: DeserializeOwned>(value: Value<'_>) -> Result<T, Malformed> {
    let mut encoded = BytesMut::new();
    value.put(&mut encoded);
    decode_with_library(&encoded)
}

/// Returns the descriptor code and the fields of a described list.
fn composite(value: Value<'_>) -> Option<(u8, Fields<'_>)> {
    let Value::Described(mut descriptor, mut list) = value else { return None };
    let descriptor = value::take(&mut descriptor).ok()?;
    let code = if let Value::Symbol(name) = descriptor {
        NAMES.iter().find(|(_, known)| known.as_bytes() == name)?.0
    } else {
        u8::try_from(descriptor.as_u64()?).ok()?
    };
    let Value::List(items) = value::take(&mut list).ok()? else { return None };
    Some((code, Fields(items)))
}

/// The remaining fields of a described list. Omitted fields are null.
struct Fields<'a>(value::Items<'a>);

impl<'a> Fields<'a> {
    fn next(&mut self) -> Option<Value<'a>> {
        self.0.next().filter(|value| !matches!(value, Value::Null))
    }

    fn skip(&mut self) -> &mut Self {
        self.0.next();
        self
    }

    fn number(&mut self) -> Result<Option<u32>, Malformed> {
        match self.next() {
            None => Ok(None),
            Some(Value::U32(number)) => Ok(Some(number)),
            Some(_) => Err(INVALID_FIELD),
        }
    }

    fn required(&mut self) -> Result<u32, Malformed> {
        self.number()?.ok_or(INVALID_FIELD)
    }

    fn flag(&mut self) -> Result<bool, Malformed> {
        match self.next() {
            None => Ok(false),
            Some(Value::Bool(flag)) => Ok(flag),
            Some(_) => Err(INVALID_FIELD),
        }
    }

    fn state(&mut self) -> Result<Option<DeliveryState>, Malformed> {
        let Some(state) = self.next() else { return Ok(None) };
        match composite(state) {
            Some((ACCEPTED, _)) => Ok(Some(DeliveryState::Accepted(Accepted {}))),
            _ => to_owned(state).map(Some),
        }
    }
}
