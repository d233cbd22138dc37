//! Encodes deliveries as MSG and HMSG.
//!
//! This is the hot path. The subject, sid and sizes are written directly to the outbox, and the
//! header block of a message is built once for all its receivers.

use std::ptr;

use broker_api::{ConsumerOutput, Delivery, Message, Now, Outbox, SessionRequest};
use bytes::{Bytes, BytesMut};
use model::record::{Address, Exchange};
use model::render;
use nats_codec::encode;

use crate::subscriptions::{SubscriptionIds, Subscriptions};
use crate::{field_map, leaf_link, publish};

/// The length of a subscriber's names up to which they do not make a message much larger.
const USUAL_NAME_BYTES: usize = 128;

/// Returns `true` if a message of `bytes` bytes can be written to a subscription. `name_bytes` is the
/// length of the names that the client has chosen for it, such as the sid.
///
/// The driver's flow control covers the first copy. A client can multiply that output with further
/// subscriptions or with long names, so these count against its limit of pending output.
#[inline]
pub(crate) fn admit(is_first: bool, name_bytes: usize, bytes: usize, out: &mut Outbox) -> bool {
    (is_first && name_bytes <= USUAL_NAME_BYTES) || out.admit_copy(name_bytes + bytes)
}

/// Like [`admit`], for a message that is written to only one subscription.
#[inline]
pub(crate) fn admit_single(name_bytes: usize, bytes: usize, out: &mut Outbox) -> bool {
    let is_first = true;
    admit(is_first, name_bytes, bytes, out)
}

/// The settings of the receiving connection.
#[derive(Debug)]
pub(crate) struct Receiver<'a> {
    /// The exchange for subjects that start with `$`.
    pub(crate) private: &'a Exchange,
    /// Whether the client supports HMSG. Other clients receive only the payload.
    pub(crate) headers: bool,
}

impl Receiver<'_> {
    /// Writes each message once per matching subscription of the receiver. It skips expired
    /// messages, and ends a subscription that reaches the maximum of its UNSUB.
    #[inline(never)]
    pub(crate) fn deliver(
        &self,
        now: Now,
        deliveries: &[Delivery],
        subscriptions: &mut Subscriptions,
        out: &mut Outbox,
    ) {
        let mut subjects = SubjectCache::default();
        let is_batch = deliveries.len() > 1;
        // A message is written once for each matching subscription, and `admit` counts all copies
        // but the first against the client's output limit. Each queue group has its own delivery,
        // so the last message is remembered across deliveries.
        let mut last_written: Option<&Message> = None;
        for delivery in deliveries {
            let message = &*delivery.message;
            if message.record.is_expired(now.unix_ms) {
                continue;
            }

            let block =
                (self.headers && may_have_headers(message)).then(|| header_block(message, now));
            let block = block.as_deref().unwrap_or_default();
            let original = original_subject(message);
            let subject = original.as_deref().or_else(|| subjects.name(message, is_batch));

            for number in delivery.matched.as_slice() {
                // The subscription can have ended while the delivery was in flight.
                let Some(subscription) = subscriptions.get_mut(*number) else { continue };
                let is_first_copy = last_written.is_none_or(|last| !ptr::eq(last, message));
                last_written = Some(message);
                let bytes = block.len() + message.record.value.as_ref().map_or(0, Bytes::len);
                if !admit(is_first_copy, subscription.sid().len(), bytes, out) {
                    return;
                }

                let has_reached_max = subscription.count();
                self.write(message, subject, subscription.sid(), block, out);
                if has_reached_max && let Some(ids) = subscriptions.remove(*number) {
                    unsubscribe(ids, out);
                }
            }
        }
    }

    /// Writes one MSG, or an HMSG if there is a header block. Without a `formatted_subject`, the
    /// subject is formatted from the message.
    fn write(
        &self,
        message: &Message,
        formatted_subject: Option<&[u8]>,
        sid: &[u8],
        header_block: &[u8],
        out: &mut Outbox,
    ) {
        let write_subject = |out: &mut BytesMut| match formatted_subject {
            Some(formatted_subject) => out.extend_from_slice(formatted_subject),
            None => write_subject(message, out),
        };
        let write_reply = |out: &mut BytesMut| {
            let may_have_reply = message.record.properties.is_some() || message.envelope.is_some();
            let wrote_reply = may_have_reply && self.write_reply_subject(message, out);
            if wrote_reply {
                out.extend_from_slice(b" ");
            }
        };

        let payload = message.record.value.as_ref();
        let body_bytes = header_block.len() + payload.map_or(0, Bytes::len);
        encode::message_head(
            out.buffer(),
            write_subject,
            sid,
            write_reply,
            header_block.len(),
            body_bytes,
        );

        if !header_block.is_empty() {
            out.buffer().extend_from_slice(header_block);
        }
        if let Some(payload) = payload {
            out.frame(payload);
        }
        out.buffer().extend_from_slice(b"\r\n");
    }

    /// Appends the reply subject of a message. Returns `false` if it has none.
    #[inline]
    pub(crate) fn write_reply_subject(&self, message: &Message, out: &mut BytesMut) -> bool {
        #[cfg(feature = "jetstream")]
        if let Some(envelope) = &message.envelope
            && jetstream::write_reply_subject(envelope, &message.record, out)
        {
            return true;
        }
        let Some(reply) = self.reply(message) else { return false };
        match leaf_link::remote_record(&message.record) {
            Some((ack, _)) => out.extend_from_slice(&ack),
            None => render::nats::write(reply, out),
        }
        true
    }

    /// Returns the reply subject to deliver, if the message expects a reply.
    ///
    /// The reply subject is unchanged between NATS clients. An alias replaces a reply address or
    /// correlation ID that the control line cannot carry.
    pub(crate) fn reply<'m>(&self, message: &'m Message) -> Option<&'m model::subject::Subject> {
        let properties = message.record.properties.as_deref()?;
        match properties.reply_to.as_ref()? {
            Address::Subject(exchange, subject) if exchange == self.private => Some(subject),
            Address::Subject(exchange, subject) if exchange.is_shared() => {
                let plain = properties.correlation.is_none();
                if plain || field_map::is_from_nats(&message.record) {
                    Some(subject)
                } else {
                    Some(message.reply_alias.get().unwrap_or(subject))
                }
            }
            Address::Subject(_, _) | Address::Queue(_) => message.reply_alias.get(),
        }
    }
}

/// Caches the formatted subject of the last message, because the messages of a batch often share a
/// subject.
#[derive(Debug, Default)]
struct SubjectCache<'a> {
    address: Option<&'a Address>,
    name: BytesMut,
}

impl<'a> SubjectCache<'a> {
    /// Returns the formatted subject of the message, or `None` if `remember` is `false`.
    fn name(&mut self, message: &'a Message, remember: bool) -> Option<&[u8]> {
        if !remember || message.envelope.is_some() {
            return None;
        }
        if self.address != Some(&message.address) {
            self.address = Some(&message.address);
            self.name.clear();
            write_subject(message, &mut self.name);
        }
        Some(&self.name)
    }
}

/// Returns the subject as it was published, if its publisher did not escape wildcard tokens, or if
/// a consumer of another server has sent the message to an inbox.
fn original_subject(message: &Message) -> Option<Vec<u8>> {
    let properties = message.record.properties.as_deref()?;
    if let Some((_, stored)) = leaf_link::remote_record(&message.record) {
        return Some(stored.into());
    }
    if !properties.unescaped_wildcards {
        return None;
    }
    let subject = message.subject()?;
    Some(publish::unescape_wildcards(&render::nats::to_bytes(subject)))
}

fn may_have_headers(message: &Message) -> bool {
    message.envelope.is_some() || !message.record.has_only_payload()
}

pub(crate) fn header_block(message: &Message, now: Now) -> Bytes {
    let own = field_map::block(message, now.unix_ms);
    #[cfg(feature = "jetstream")]
    if let Some(envelope) = &message.envelope {
        return jetstream::output_headers(envelope, own);
    }
    own
}

fn write_subject(message: &Message, out: &mut BytesMut) {
    // A record of a consumer keeps its stored subject, although it is sent to an inbox.
    if let Some(ConsumerOutput::Record(record)) =
        message.envelope.as_ref().map(|envelope| &envelope.output)
    {
        render::nats::write(&record.subject, out);
        return;
    }

    match &message.address {
        Address::Subject(_, subject) => render::nats::write(subject, out),
        // Subscriptions only match subjects. Sanitize the name anyway, so that the line is always
        // well formed.
        Address::Queue(name) => {
            let safe = |byte: &u8| if byte.is_ascii_graphic() { *byte } else { b'_' };
            out.extend(name.iter().map(safe));
        }
    }
}

/// Removes a subscription from the broker.
pub(crate) fn unsubscribe(ids: SubscriptionIds, out: &mut Outbox) {
    for number in ids.iter() {
        out.send_oneway(SessionRequest::Unsubscribe(number));
    }
}
