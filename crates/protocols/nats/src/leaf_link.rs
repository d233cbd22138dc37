//! The conversions that links to other servers share with client sessions (ADR 57).

use broker_api::{ConnectionType, Credentials, Message, Now, Peer, Publish};
use bytes::Bytes;
use model::limits::Limits;
use model::record::{Address, Exchange, Record};
use model::render;
use model::subject::Subject;
use nats_codec::ConnectText;

use crate::deliver::{self, Receiver};
use crate::{auth, publish};

pub use crate::field_map::set_trusted_block;

/// The number of tokens of an acknowledgement subject before its last one.
const ACK_TOKENS: usize = 8;

/// Returns the nonce of a connection, which a peer with an NKey must sign.
pub fn nonce(peer: &Peer) -> String {
    auth::nonce(peer)
}

/// Returns the credentials of a CONNECT, or `None` if its signature is malformed.
pub fn credentials(text: &ConnectText, peer: &Peer, is_websocket: bool) -> Option<Credentials> {
    auth::credentials(text, peer, ConnectionType { is_leaf_node: true, is_websocket })
}

/// Converts a message to a publish. Returns `None` if its subject is not valid.
pub fn to_publish(
    message: &nats_codec::Publish,
    private: &Exchange,
    limits: &Limits,
    now: Now,
) -> Option<Publish> {
    // In a published subject, `*` and `>` are ordinary tokens, which parse only when escaped.
    let plain = render::nats::parse(&message.subject).ok();
    let is_escaped = plain.is_none();
    let escaped = || render::nats::parse(&publish::escape_wildcards(&message.subject)).ok();
    let subject = plain.or_else(escaped)?;

    let reply = message.reply.as_ref().and_then(|name| publish::reply_address(name, private));
    let headers = message.headers.as_ref();
    let payload = message.payload.clone();
    let mut record = publish::record(headers, payload, reply, limits, now);
    record.properties_mut().unescaped_wildcards = is_escaped;

    let exchange = publish::exchange_of(&subject, private);
    Some(Publish::new(Address::Subject(exchange, subject), record))
}

/// Returns the NATS name of `subject`, which is the subject of the message.
pub fn subject_name(message: &Message, subject: &Subject) -> Bytes {
    let name = render::nats::to_bytes(subject);
    let properties = message.record.properties.as_deref();
    if properties.is_some_and(|properties| properties.unescaped_wildcards) {
        publish::unescape_wildcards(&name).into()
    } else {
        name
    }
}

/// Returns the reply subject of a message, which can be its [`Message::reply_alias`].
pub fn reply_subject<'m>(message: &'m Message, private: &Exchange) -> Option<&'m Subject> {
    Receiver { private, headers: true }.reply(message)
}

/// Returns the header block of a message, which is empty if it has no headers.
pub fn header_block(message: &Message, now: Now) -> Bytes {
    deliver::header_block(message, now)
}

/// Returns the acknowledgement subject and the stored subject of a record that a consumer of
/// another server has delivered. A link carries both in the reply subject, separated by `@`.
pub fn remote_record(record: &Record) -> Option<(Bytes, Bytes)> {
    record.forwarded()?;
    let Some(Address::Subject(_, reply)) = &record.properties.as_ref()?.reply_to else {
        return None;
    };
    if !reply.as_bytes().starts_with(b"$JS/ACK/") {
        return None;
    }
    split_ack_subject(&render::nats::to_bytes(reply))
}

/// Splits a reply subject of a link into an acknowledgement subject and a stored subject.
pub fn split_ack_subject(name: &Bytes) -> Option<(Bytes, Bytes)> {
    if !name.starts_with(b"$JS.ACK.") {
        return None;
    }

    // The names of streams and consumers can contain `@` too.
    let mut dots = name.iter().enumerate().filter(|(_, byte)| **byte == b'.');
    let (from, _) = dots.nth(ACK_TOKENS - 1)?;
    let at = from + name[from..].iter().position(|byte| *byte == b'@')?;
    (at + 1 < name.len()).then(|| (name.slice(..at), name.slice(at + 1..)))
}
