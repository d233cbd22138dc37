//! Copies messages that must outlive the socket read buffer, which a slice would keep in memory.

use std::sync::Arc;

use bytes::Bytes;
use model::record::{Address, Properties, Record};

use crate::Message;

/// Returns a copy of a message that does not reference a read buffer.
pub fn detached(message: &Message) -> Arc<Message> {
    let address = message.address.clone();
    let record = message.record.clone();
    let mut copy = Message::new(address, record, message.publisher);
    copy.reply_alias.clone_from(&message.reply_alias);
    copy.position.clone_from(&message.position);
    detach(&mut copy);
    Arc::new(copy)
}

/// Copies the fields of a message so that it does not reference a read buffer.
pub fn detach(message: &mut Message) {
    detach_address(&mut message.address);
    detach_record(&mut message.record);
}

fn detach_bytes(bytes: &mut Bytes) {
    *bytes = Bytes::copy_from_slice(bytes);
}

/// Returns a copy of an address that does not reference a read buffer.
pub fn detached_address(address: &Address) -> Address {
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

/// Copies the fields of a record so that it does not reference a read buffer.
pub fn detach_record(record: &mut Record) {
    record.key.iter_mut().chain(&mut record.value).for_each(detach_bytes);
    for header in &mut record.headers {
        detach_bytes(&mut header.name);
        header.value.iter_mut().for_each(detach_bytes);
    }
    let Some(properties) = &mut record.properties else { return };
    properties
        .forwarded
        .iter_mut()
        .flat_map(|forwarded| &mut forwarded.groups)
        .for_each(detach_bytes);
    properties.schedule_author.iter_mut().for_each(detach_bytes);
    properties.published_subject.iter_mut().for_each(|subject| *subject = subject.detached());
    if let Some(sender) = properties.sender.as_mut().map(Arc::make_mut) {
        [&mut sender.client, &mut sender.user].into_iter().for_each(detach_bytes);
    }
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
