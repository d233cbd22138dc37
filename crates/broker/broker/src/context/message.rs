//! Decodes stored messages.

use std::borrow::Cow;
use std::sync::Arc;

use broker_api::{Message, Publish, StreamRef};
pub(crate) use broker_api::{detach, detached, detached_address};
use bytes::Bytes;
use model::record::{Address, Exchange, Properties, Record};
use model::subject::Subject;
use storage::batch::BuiltBy;
use storage::{StoredBatch, batch};

/// Returns the exchange and subject under which a stored message is matched to subscriptions. This
/// is the shared exchange, however the message reached it, unless the subject is protocol-private.
pub(crate) fn matched_in(message: &Message) -> Option<(Exchange, &Subject)> {
    let Address::Subject(exchange, subject) = &message.address else { return None };
    Some((if subject.is_private() { exchange.clone() } else { Exchange::SHARED }, subject))
}

/// Copies the address and the record of a publish so that they do not reference a read buffer.
pub(crate) fn detach_publish(publish: &mut Publish) {
    let mut message = Message::new(publish.to.clone(), std::mem::take(&mut publish.record), None);
    detach(&mut message);
    publish.to = message.address;
    publish.record = message.record;
}

/// Copies the name of a stream so that it does not reference a read buffer.
pub(crate) fn detach_stream(stream: &mut StreamRef) {
    if let StreamRef::Name(name) = stream {
        *name = Bytes::copy_from_slice(name);
    }
}

/// Estimates the heap memory of a reference to a stream in bytes.
pub(crate) fn stream_ref_memory(stream: &StreamRef) -> usize {
    match stream {
        StreamRef::Name(name) => model::budget::heap_bytes(name.len()),
        StreamRef::Id(_) => 0,
    }
}

/// Decodes a record that is stored outside a batch, such as in a table row. The record consists of
/// slices of `tail`.
pub(crate) fn record_of(subject: &Subject, timestamp_ms: i64, tail: Bytes) -> Option<Record> {
    let view = batch::record(0, timestamp_ms, tail).ok()?;
    Some(storage::record::decode(subject, &view, BuiltBy::Broker).1)
}

/// Builds the message of a record in a batch.
pub(crate) fn message_of(
    stored: &StoredBatch,
    view: &batch::RecordView,
    built_by: BuiltBy,
) -> Option<Arc<Message>> {
    // A batch has a subject for each offset, also for the offsets of its deleted records.
    let index = usize::try_from(view.offset.checked_sub(stored.base)?).ok()?;
    let (address, record) = storage::record::decode(stored.subjects.of(index)?, view, built_by);
    Some(Arc::new(Message::new(address, record, None)))
}

/// Removes the reply address of a record, and its properties if no others remain.
pub(crate) fn remove_reply_address(record: &mut Record) {
    record.properties.take_if(|properties| {
        properties.reply_to = None;
        properties.wants_no_responders = false;
        **properties == Properties::default()
    });
}

/// Returns `true` if a record's reply address is an inbox, which usually takes only one reply.
pub(crate) fn replies_to_inbox(record: &Record) -> bool {
    let reply_to = record.properties.as_ref().and_then(|properties| properties.reply_to.as_ref());
    matches!(reply_to, Some(Address::Subject(_, subject)) if subject.is_inbox())
}

/// Returns a record as a stream stores it. An answered request loses its reply address if that is an
/// inbox.
#[inline(always)]
pub(crate) fn stored_record(record: &Record, is_answered: bool) -> Cow<'_, Record> {
    let mut stored = Cow::Borrowed(record);
    if is_answered && replies_to_inbox(record) {
        remove_reply_address(stored.to_mut());
    }
    stored
}
