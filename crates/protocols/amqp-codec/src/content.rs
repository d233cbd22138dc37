//! The content header and its properties.
//!
//! ```text
//! header frame payload: [class: u16 = 60][weight: u16 = 0][body size: u64][flags: u16][properties]
//! ```
//!
//! Properties are kept in encoded form, including the flags, so that a message is stored and
//! forwarded exactly as it was published. [`Properties::view`] decodes them on demand.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::error::FieldError;
use crate::table::{self, TableRef};
use crate::wire::wire_len;

/// The header that precedes the body of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContentHeader {
    /// The total size of the body frames that follow.
    pub body_size: u64,
    /// The message's properties.
    pub properties: Properties,
}

/// A raw property block, known to be well-formed.
#[derive(Clone, PartialEq, Eq, Hash, smart_default::SmartDefault, derive_more::Debug)]
#[debug("{:?}", self.view())]
pub struct Properties(#[default(Bytes::from_static(&[0, 0]))] Bytes);

impl std::ops::Deref for Properties {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

const CONTENT_TYPE: u16 = 1 << 15;
const CONTENT_ENCODING: u16 = 1 << 14;
const HEADERS: u16 = 1 << 13;
const DELIVERY_MODE: u16 = 1 << 12;
const PRIORITY: u16 = 1 << 11;
const CORRELATION_ID: u16 = 1 << 10;
const REPLY_TO: u16 = 1 << 9;
const EXPIRATION: u16 = 1 << 8;
const MESSAGE_ID: u16 = 1 << 7;
const TIMESTAMP: u16 = 1 << 6;
const KIND: u16 = 1 << 5;
const USER_ID: u16 = 1 << 4;
const APP_ID: u16 = 1 << 3;
const CLUSTER_ID: u16 = 1 << 2;
/// Flag bits that the basic class does not define, including the continuation bit.
const UNKNOWN: u16 = 0b11;

/// A decoded view of the fourteen basic properties.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PropertyView<'a> {
    /// MIME type.
    pub content_type: Option<&'a [u8]>,
    /// MIME encoding.
    pub content_encoding: Option<&'a [u8]>,
    /// Application headers.
    pub headers: Option<TableRef<'a>>,
    /// 1 transient, 2 persistent.
    pub delivery_mode: Option<u8>,
    /// 0 to 255.
    pub priority: Option<u8>,
    /// Correlates a reply with its request.
    pub correlation_id: Option<&'a [u8]>,
    /// The address for replies.
    pub reply_to: Option<&'a [u8]>,
    /// The TTL in milliseconds, as decimal digits.
    pub expiration: Option<&'a [u8]>,
    /// The publisher's identifier of the message.
    pub message_id: Option<&'a [u8]>,
    /// Seconds since 1970.
    pub timestamp: Option<u64>,
    /// `type` of the specification.
    pub kind: Option<&'a [u8]>,
    /// The user that published it.
    pub user_id: Option<&'a [u8]>,
    /// The application that published it.
    pub app_id: Option<&'a [u8]>,
    /// Reserved by the specification, passed on.
    pub cluster_id: Option<&'a [u8]>,
}

impl Properties {
    /// Validates an encoded property block in the format of [`Self::as_bytes`].
    ///
    /// # Errors
    ///
    /// Returns [`FieldError`] if the block is malformed.
    pub fn checked(bytes: Bytes) -> Result<Self, FieldError> {
        let (view, rest) = take_view(&bytes)?;
        if !rest.is_empty() {
            return Err(FieldError::Trailing);
        }
        if let Some(headers) = view.headers {
            table::check_table(headers.as_bytes(), 0)?;
        }
        Ok(Self(bytes))
    }

    /// Wraps a block that was validated before it was stored. An invalid block decodes as empty.
    pub const fn from_stored(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Returns the encoded block, starting with the flags.
    pub const fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Decodes the properties.
    pub fn view(&self) -> PropertyView<'_> {
        // The block was validated at construction, so this does not fail.
        take_view(&self.0).map(|(view, _)| view).unwrap_or_default()
    }
}

impl PropertyView<'_> {
    /// Encodes the properties. Strings longer than 255 bytes are omitted.
    pub fn encode(&self) -> Properties {
        let mut out = BytesMut::with_capacity(64);
        // The flags are filled in at the end.
        out.put_u16(0);
        let mut flags = 0;

        flags |= put_short(&mut out, self.content_type, CONTENT_TYPE);
        flags |= put_short(&mut out, self.content_encoding, CONTENT_ENCODING);
        if let Some(headers) = self.headers {
            flags |= HEADERS;
            table::put(&mut out, headers);
        }
        if let Some(mode) = self.delivery_mode {
            flags |= DELIVERY_MODE;
            out.put_u8(mode);
        }
        if let Some(priority) = self.priority {
            flags |= PRIORITY;
            out.put_u8(priority);
        }
        flags |= put_short(&mut out, self.correlation_id, CORRELATION_ID);
        flags |= put_short(&mut out, self.reply_to, REPLY_TO);
        flags |= put_short(&mut out, self.expiration, EXPIRATION);
        flags |= put_short(&mut out, self.message_id, MESSAGE_ID);
        if let Some(seconds) = self.timestamp {
            flags |= TIMESTAMP;
            out.put_u64(seconds);
        }
        flags |= put_short(&mut out, self.kind, KIND);
        flags |= put_short(&mut out, self.user_id, USER_ID);
        flags |= put_short(&mut out, self.app_id, APP_ID);
        flags |= put_short(&mut out, self.cluster_id, CLUSTER_ID);

        if let Some(head) = out.first_chunk_mut() {
            *head = flags.to_be_bytes();
        }
        Properties(out.freeze())
    }
}

/// Writes a short string and returns `flag`. Returns 0 if the string is absent or too long.
#[inline]
fn put_short(out: &mut BytesMut, text: Option<&[u8]>, flag: u16) -> u16 {
    let Some(text) = text else { return 0 };
    let Ok(len) = u8::try_from(text.len()) else { return 0 };
    out.put_u8(len);
    out.put_slice(text);
    flag
}

/// The size of the header frame's fields that precede the properties.
pub(crate) const HEADER_FIXED: usize = 12;

/// The reason why a header frame could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderError {
    Short,
    /// The class does not carry content.
    Class(u16),
    Property(FieldError),
}

impl ContentHeader {
    pub(crate) fn take(mut payload: Bytes) -> Result<Self, HeaderError> {
        let Some(&[c0, c1, _, _, size @ ..]) = payload.first_chunk::<HEADER_FIXED>() else {
            return Err(HeaderError::Short);
        };
        let class_id = u16::from_be_bytes([c0, c1]);
        if class_id != crate::basic::CLASS_ID {
            return Err(HeaderError::Class(class_id));
        }
        payload.advance(HEADER_FIXED);
        let properties = Properties::checked(payload).map_err(HeaderError::Property)?;
        Ok(Self { body_size: u64::from_be_bytes(size), properties })
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        put_header(out, self.body_size, &self.properties);
    }

    /// Returns the size of the header frame's payload.
    pub(crate) fn wire_len(&self) -> u32 {
        header_len(&self.properties)
    }
}

pub(crate) fn header_len(properties: &[u8]) -> u32 {
    wire_len(HEADER_FIXED + properties.len())
}

pub(crate) fn put_header(out: &mut BytesMut, body_size: u64, properties: &[u8]) {
    let [c0, c1] = crate::basic::CLASS_ID.to_be_bytes();
    out.extend_from_slice(&[c0, c1, 0, 0]);
    out.extend_from_slice(&body_size.to_be_bytes());
    out.extend_from_slice(properties);
}

fn take<'a>(rest: &mut &'a [u8], len: usize) -> Result<&'a [u8], FieldError> {
    let (taken, left) = rest.split_at_checked(len).ok_or(FieldError::Truncated)?;
    *rest = left;
    Ok(taken)
}

fn take_array<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], FieldError> {
    let (taken, left) = rest.split_first_chunk::<N>().ok_or(FieldError::Truncated)?;
    *rest = left;
    Ok(*taken)
}

/// Decodes a property block and returns the remaining bytes. The contents of the header table are
/// not validated.
#[inline(always)]
fn take_view(mut rest: &[u8]) -> Result<(PropertyView<'_>, &[u8]), FieldError> {
    let flags = u16::from_be_bytes(take_array(&mut rest)?);
    if flags == 0 {
        return Ok((PropertyView::default(), rest));
    }
    if flags & UNKNOWN != 0 {
        return Err(FieldError::PropertyFlag);
    }

    fn short<'a>(rest: &mut &'a [u8], present: u16) -> Result<Option<&'a [u8]>, FieldError> {
        if present == 0 {
            return Ok(None);
        }
        let [len] = take_array(rest)?;
        take(rest, usize::from(len)).map(Some)
    }

    fn octet(rest: &mut &[u8], present: u16) -> Result<Option<u8>, FieldError> {
        if present == 0 {
            return Ok(None);
        }
        take_array(rest).map(|[octet]| Some(octet))
    }

    // The fields are evaluated in this order, which is their order on the wire.
    let view = PropertyView {
        content_type: short(&mut rest, flags & CONTENT_TYPE)?,
        content_encoding: short(&mut rest, flags & CONTENT_ENCODING)?,
        headers: if flags & HEADERS == 0 {
            None
        } else {
            let len = u32::from_be_bytes(take_array(&mut rest)?);
            Some(TableRef::trusted(take(&mut rest, len as usize)?))
        },
        delivery_mode: octet(&mut rest, flags & DELIVERY_MODE)?,
        priority: octet(&mut rest, flags & PRIORITY)?,
        correlation_id: short(&mut rest, flags & CORRELATION_ID)?,
        reply_to: short(&mut rest, flags & REPLY_TO)?,
        expiration: short(&mut rest, flags & EXPIRATION)?,
        message_id: short(&mut rest, flags & MESSAGE_ID)?,
        timestamp: if flags & TIMESTAMP == 0 {
            None
        } else {
            Some(u64::from_be_bytes(take_array(&mut rest)?))
        },
        kind: short(&mut rest, flags & KIND)?,
        user_id: short(&mut rest, flags & USER_ID)?,
        app_id: short(&mut rest, flags & APP_ID)?,
        cluster_id: short(&mut rest, flags & CLUSTER_ID)?,
    };
    Ok((view, rest))
}
