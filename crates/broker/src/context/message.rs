//! Decodes stored messages, and copies messages that must outlive the socket read buffer.

use std::sync::Arc;

use bytes::Bytes;
use model::record::{Address, Exchange, Properties, Record};
use model::subject::Subject;
use protocol::Message;
use storage::{StoredBatch, batch};

/// Returns the exchange and subject under which a stored message is matched to subscriptions. This
/// is the shared exchange, however the message reached it, unless the subject is protocol-private.
pub(crate) fn matched_in(message: &Message) -> Option<(Exchange, &Subject)> {
    let Address::Subject(exchange, subject) = &message.address else { return None };
    Some((if subject.is_private() { exchange.clone() } else { Exchange::SHARED }, subject))
}

/// Returns a copy of a message that does not reference a read buffer.
pub(crate) fn detached(message: &Message) -> Arc<Message> {
    let (address, record) = (message.address.clone(), message.record.clone());
    let mut copy = Message::new(address, record, message.publisher);
    copy.reply_alias.clone_from(&message.reply_alias);
    detach(&mut copy);
    Arc::new(copy)
}

/// Copies the fields of a message so that it does not reference a read buffer.
pub(crate) fn detach(message: &mut Message) {
    detach_address(&mut message.address);
    detach_record(&mut message.record);
}

fn detach_bytes(bytes: &mut Bytes) {
    *bytes = Bytes::copy_from_slice(bytes);
}

/// Decodes a record that is stored outside a batch, such as in a table row. The record consists of
/// slices of `tail`.
pub(crate) fn record_of(subject: &Subject, timestamp_ms: i64, tail: Bytes) -> Option<Record> {
    let view = batch::record(0, timestamp_ms, tail).ok()?;
    Some(storage::record::decode(subject, &view, true).1)
}

pub(crate) fn detached_address(address: &Address) -> Address {
    let mut copy = address.clone();
    detach_address(&mut copy);
    copy
}

fn detach_address(address: &mut Address) {
    match address {
        Address::Subject(_, subject) => *subject = subject.detached(),
        Address::Queue(name) => detach_bytes(name),
    }
}

fn detach_record(record: &mut Record) {
    record.key.iter_mut().chain(&mut record.value).for_each(detach_bytes);
    for header in &mut record.headers {
        detach_bytes(&mut header.name);
        header.value.iter_mut().for_each(detach_bytes);
    }
    let Some(properties) = &mut record.properties else { return };
    let Properties { content_type, reply_to, correlation, message_id, raw, deaths, .. } =
        &mut **properties;
    [content_type, correlation, message_id].into_iter().flatten().for_each(detach_bytes);
    reply_to.iter_mut().for_each(detach_address);
    raw.iter_mut().for_each(|native| detach_bytes(&mut native.block));
    for death in deaths {
        detach_bytes(&mut death.queue);
        detach_address(&mut death.address);
    }
}

/// Decodes the messages of a batch with offsets from `from` on. An undecodable batch yields none.
pub(crate) fn messages_of_batch(stored: &StoredBatch, from: u64) -> Vec<(u64, Arc<Message>)> {
    let trusted = batch::is_broker_built(&stored.bytes);
    let Ok(records) = batch::records(&stored.bytes) else { return Vec::new() };
    records
        .iter()
        .enumerate()
        .filter(|(_, view)| view.offset >= from)
        .filter_map(|(index, view)| {
            let subject = stored.subjects.of(index)?;
            let (address, record) = storage::record::decode(subject, view, trusted);
            Some((view.offset, Arc::new(Message::new(address, record, None))))
        })
        .collect()
}
