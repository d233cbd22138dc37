//! The table rows of retained messages.
//!
//! ```text
//! key    [exchange] 0 [subject]
//! value  [timestamp: i64 BE][principal length: u32 BE][principal][record]
//! ```

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::record::{Address, Exchange};
use model::subject::Subject;
use protocol::Message;
use storage::Op;

use crate::auth::authorizer::Authorizer;
use crate::auth::principal::Principal;
use crate::context::message::record_of;
use crate::context::tables::table;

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
    at: (&Exchange, &Subject),
    message: &Message,
    principal: &Option<Arc<Principal>>,
) -> Op {
    let (exchange, subject) = at;
    let key = retained_key(exchange, subject);
    if message.record.payload().is_empty() {
        return Op::Remove { table: table::RETAINED, key };
    }
    let mut value = BytesMut::new();
    value.put_i64(message.record.timestamp_ms);
    let encoded = authorizer.encode_principal(principal);
    value.put_u32(u32::try_from(encoded.len()).expect("the size of a principal is limited"));
    value.put_slice(&encoded);
    value.put_slice(&storage::record::encode(&message.address, &message.record));
    Op::Put { table: table::RETAINED, key, value: value.freeze() }
}

/// Splits a row into its timestamp, principal and record.
fn split(mut row: Bytes) -> Option<(i64, Bytes, Bytes)> {
    let timestamp_ms = row.try_get_i64().ok()?;
    let length = row.try_get_u32().ok()? as usize;
    (length <= row.len()).then(|| (timestamp_ms, row.split_to(length), row))
}

/// Returns `true` if a row stores this message.
pub(super) fn stores(row: Bytes, message: &Message) -> bool {
    split(row).is_some_and(|(timestamp_ms, _, record)| {
        timestamp_ms == message.record.timestamp_ms
            && record == storage::record::encode(&message.address, &message.record)
    })
}

/// Decodes rows. One publisher usually has many adjacent messages, so it is decoded once.
#[derive(Default)]
pub(super) struct RowDecoder {
    last: (Bytes, Option<Arc<Principal>>),
}

impl RowDecoder {
    /// Returns the message of a row, or `None` if the row is malformed.
    pub(super) fn decode(
        &mut self,
        (exchange, subject): (&Exchange, &Subject),
        row: Bytes,
    ) -> Option<RetainedMessage> {
        let (timestamp_ms, encoded, record) = split(row)?;
        if encoded.is_empty() {
            self.last = (encoded, None);
        } else if encoded != self.last.0 {
            self.last = (encoded.clone(), Some(Arc::new(Principal::decode(encoded)?)));
        }
        let record = record_of(subject, timestamp_ms, record)?;
        let address = Address::Subject(exchange.clone(), subject.clone());
        Some((Arc::new(Message::new(address, record, None)), self.last.1.clone()))
    }
}
