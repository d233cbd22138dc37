//! The table rows of retained messages.
//!
//! ```text
//! key    [exchange] 0 [subject]
//! value  [timestamp: i64 BE][principal length: u32 BE][principal][record]
//!        or, for a message that has only a payload:
//!        [0x80 | guarantee << 1 | retain][timestamp: varint][principal length: varint][principal][payload]
//! ```

use std::sync::Arc;

use broker_api::Message;
use bytes::{Buf, BufMut, Bytes};
use model::packed::{put_varint, take_varint};
use model::record::{Address, DeliveryGuarantee, Exchange, Record};
use model::subject::Subject;
use storage::Op;

use crate::auth::authorizer::Authorizer;
use crate::auth::principal::Principal;
use crate::context::message::record_of;
use crate::context::tables::table;

/// The upper bits of the first byte of a row whose message has only a payload.
const PLAIN: u8 = 0x80;
/// The other bits of that byte.
const GUARANTEE_MASK: u8 = 0b110;
const RETAIN_MASK: u8 = 0b001;
const GUARANTEES: [DeliveryGuarantee; 3] =
    [DeliveryGuarantee::AtMostOnce, DeliveryGuarantee::AtLeastOnce, DeliveryGuarantee::ExactlyOnce];

/// A retained message and its publisher.
pub(crate) type RetainedMessage = (Arc<Message>, Option<Arc<Principal>>);

/// Returns the row key of a subject.
pub(super) fn retained_key(exchange: &Exchange, subject: &Subject) -> Bytes {
    [exchange.name().unwrap_or_default().as_bytes(), &[0], subject.as_bytes()].concat().into()
}

/// Splits a row key into its exchange and subject.
pub(super) fn parse_key(key: &Bytes) -> Option<(Exchange, Subject)> {
    let end = key.iter().position(|byte| *byte == 0)?;
    let exchange = match std::str::from_utf8(&key[..end]).ok()? {
        "" => Exchange::SHARED,
        name => Exchange::named(name),
    };
    Some((exchange, Subject::from_canonical(key.slice(end + 1..)).ok()?))
}

/// Returns the operation that stores a retained message, or removes it if the payload is empty.
pub(crate) fn retained_op(
    authorizer: &Authorizer,
    exchange: &Exchange,
    subject: &Subject,
    message: &Message,
    principal: &Option<Arc<Principal>>,
) -> Op {
    let key = retained_key(exchange, subject);
    if message.record.payload().is_empty() {
        return Op::Remove { table: table::RETAINED, key };
    }
    let value = encode(message, &authorizer.encode_principal(principal));
    Op::Put { table: table::RETAINED, key, value }
}

fn encode(Message { address, record, .. }: &Message, principal: &[u8]) -> Bytes {
    let Record { key, value, headers, timestamp_ms, guarantee, retain, properties } = record;
    let mut out = Vec::with_capacity(32 + principal.len() + record.size());

    // A message with nothing but a payload uses the short format, marked by `PLAIN`.
    let is_plain = key.is_none() && headers.is_empty() && properties.is_none();
    if is_plain && let Some(payload) = value {
        // A guarantee is stored as its index in `GUARANTEES`.
        let level = (0..)
            .zip(GUARANTEES)
            .find(|(_, known)| known == guarantee)
            .map_or(0, |(level, _)| level);
        out.put_u8(PLAIN | level << 1 | u8::from(*retain));
        put_varint(&mut out, timestamp_ms.cast_unsigned());
        put_varint(&mut out, principal.len() as u64);
        out.put_slice(principal);
        out.put_slice(payload);
    } else {
        // Clamp the timestamp, because the first byte of a very negative one would look like the
        // `PLAIN` marker of the short format.
        out.put_i64((*timestamp_ms).max(i64::MIN / 2));
        out.put_u32(u32::try_from(principal.len()).expect("the size of a principal is limited"));
        out.put_slice(principal);
        out.put_slice(&storage::record::encode(address, record));
    }
    out.into()
}

/// The fields of a row.
struct RowFields {
    /// The first byte of a plain row.
    plain: Option<u8>,
    timestamp_ms: i64,
    principal: Bytes,
    /// The payload of a plain row, or else the record.
    content: Bytes,
}

fn split(mut row: Bytes) -> Option<RowFields> {
    let plain =
        row.first().copied().filter(|first| first & !(GUARANTEE_MASK | RETAIN_MASK) == PLAIN);
    let (timestamp_ms, length) = if plain.is_some() {
        let mut rest = &row[1..];
        let numbers = (take_varint(&mut rest).cast_signed(), take_varint(&mut rest));
        let header = row.len() - rest.len();
        row.advance(header);
        numbers
    } else {
        (row.try_get_i64().ok()?, row.try_get_u32().ok()?.into())
    };
    let length = usize::try_from(length).ok().filter(|length| *length <= row.len())?;
    Some(RowFields { plain, timestamp_ms, principal: row.split_to(length), content: row })
}

/// Returns `true` if a row stores this message.
pub(super) fn stores(row: &Bytes, message: &Message) -> bool {
    split(row.clone()).is_some_and(|fields| *row == encode(message, &fields.principal))
}

/// Decodes rows. One publisher usually has many adjacent messages, so it is decoded once.
#[derive(Default)]
pub(super) struct RowDecoder {
    /// The publisher of the previous row, as it is stored and decoded.
    last_encoded: Bytes,
    last_principal: Option<Arc<Principal>>,
}

impl RowDecoder {
    /// Returns the message of a row, or `None` if the row is malformed.
    pub(super) fn decode(
        &mut self,
        exchange: &Exchange,
        subject: &Subject,
        row: Bytes,
    ) -> Option<RetainedMessage> {
        let RowFields { plain, timestamp_ms, principal, content } = split(row)?;
        self.update_last_principal(principal)?;

        // In the short format, `content` is the payload. Otherwise it is a whole encoded record.
        let record = match plain {
            Some(flags) => Record {
                value: Some(content),
                timestamp_ms,
                guarantee: *GUARANTEES.get(usize::from((flags & GUARANTEE_MASK) >> 1))?,
                retain: flags & RETAIN_MASK != 0,
                ..Record::default()
            },
            None => record_of(subject, timestamp_ms, content)?,
        };
        let address = Address::Subject(exchange.clone(), subject.clone());
        Some((Arc::new(Message::new(address, record, None)), self.last_principal.clone()))
    }

    /// Makes `last_principal` the publisher that a row names. Returns `None` if that is malformed.
    fn update_last_principal(&mut self, encoded: Bytes) -> Option<()> {
        let has_no_publisher = encoded.is_empty();
        if has_no_publisher {
            self.last_principal = None;
            self.last_encoded = encoded;
        } else if encoded != self.last_encoded {
            self.last_principal = Some(Arc::new(Principal::decode(encoded.clone())?));
            self.last_encoded = encoded;
        }
        Some(())
    }
}
