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
    copy.position = message.position.get().into();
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

#[inline]
fn detach_optional(bytes: &mut Option<Bytes>) {
    if let Some(bytes) = bytes {
        detach_bytes(bytes);
    }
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
    detach_optional(&mut record.key);
    detach_optional(&mut record.value);
    for header in &mut record.headers {
        detach_bytes(&mut header.name);
        detach_optional(&mut header.value);
    }
    if let Some(properties) = &mut record.properties {
        detach_properties(properties);
    }
}

#[inline]
fn detach_properties(properties: &mut Properties) {
    detach_optional(&mut properties.content_type);
    detach_optional(&mut properties.correlation);
    detach_optional(&mut properties.message_id);
    detach_optional(&mut properties.schedule_author);

    if let Some(forwarded) = &mut properties.forwarded {
        forwarded.groups.iter_mut().for_each(detach_bytes);
    }
    if let Some(subject) = &mut properties.published_subject {
        *subject = subject.detached();
    }
    if let Some(sender) = &mut properties.sender {
        let sender = Arc::make_mut(sender);
        detach_bytes(&mut sender.client);
        detach_bytes(&mut sender.user);
    }
    if let Some(reply_to) = &mut properties.reply_to {
        detach_address(reply_to);
    }
    if let Some(raw) = &mut properties.raw {
        detach_bytes(&mut raw.block);
    }

    for death in &mut properties.deaths {
        detach_bytes(&mut death.queue);
        detach_address(&mut death.address);
    }
}
