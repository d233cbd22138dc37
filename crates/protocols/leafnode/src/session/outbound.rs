//! The interest and the messages that a link sends.

use std::sync::Arc;

use broker_api::{ConsumerOutput, Delivery, Interest, Message, Now, Outbox};
use bytes::{BufMut, Bytes, BytesMut};
use jetstream::Response;
use model::filter::Filter;
use model::render;
use nats_codec::{Publish, leaf, subject};

use super::LeafLinkSession;
use super::loops::LOOP_PREFIX;
use crate::rules::{SubjectRules, is_local_only};

/// Maximum size of the names on a control line that is sent. nats-server accepts 64 KiB.
const NAMES_BYTES_MAX: usize = 32 * 1024;

/// The treatment of a message while the send queue is above its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WhenFull {
    Drop,
    Enqueue,
}

impl LeafLinkSession {
    /// Returns the rules for the subjects that are received.
    pub(super) fn imports(&self) -> impl Iterator<Item = &SubjectRules> {
        self.dialed.iter().map(|dialed| &dialed.options.imports).chain([&self.details.imports])
    }

    /// Returns the rules for the subjects that are sent.
    pub(super) fn exports(&self) -> impl Iterator<Item = &SubjectRules> {
        self.dialed.iter().map(|dialed| &dialed.options.exports).chain([&self.details.exports])
    }

    /// Tells the peer about changes of local interest in the subjects that it may send.
    pub(super) fn announce(&mut self, changes: &[Interest]) {
        for Interest { filter, group, weight } in changes {
            let Ok(name) = filter.to_nats() else { continue };
            let is_announced = if name.starts_with(LOOP_PREFIX.as_bytes()) {
                group.is_none() && self.may_learn_marker(&name)
            } else {
                !is_local_only(&name) && self.imports().all(|rules| rules.allows_some(filter))
            };
            let fits = name.len() + group.as_ref().map_or(0, Bytes::len) <= NAMES_BYTES_MAX;
            if is_announced && fits && group.as_deref().is_none_or(subject::is_queue) {
                leaf::subscription(&mut self.sender.control, &name, group.as_deref(), *weight);
            }
        }
    }

    /// Announces the subjects of this server's JetStream domain.
    pub(super) fn announce_domain(&mut self) {
        let node = &self.peer.node;
        let Some(domain) = node.domain.as_ref() else { return };
        if !node.stream_api {
            return;
        }

        let names = jetstream::domain_interest(domain);
        let filters = names.iter().filter_map(|name| Filter::nats(name.as_bytes()).ok());
        let interests: Vec<_> =
            filters.map(|filter| Interest { filter, group: None, weight: 1 }).collect();
        self.announce(&interests);
    }

    /// Sends each message once, with the queue groups that it was chosen for.
    pub(super) fn deliver(&mut self, now: Now, deliveries: &[Delivery], out: &mut Outbox) {
        self.last_activity_ms = now.unix_ms;
        // A stream's publish acknowledgement can be waiting for a subscriber's reply to the same
        // message. These deliveries can include that reply.
        self.held_acks.on_deliveries(deliveries, !self.acks.is_empty());

        for copies in deliveries.chunk_by(|first, next| Arc::ptr_eq(&first.message, &next.message))
        {
            let message = &copies[0].message;
            let was_sync_request = self.send_sync_request(message);
            if was_sync_request {
                continue;
            }
            let Some(encoded) = self.convert(now, message) else { continue };

            // Record the reply subject, because the peer's user JWT can permit a response to it.
            if let Some(limits) = self.user_limits.as_mut()
                && let Some(reply) = &encoded.reply
            {
                let ack = nats::leaf_link::split_ack_subject(reply).map(|(ack, _)| ack);
                limits.on_request(now, ack.as_ref().unwrap_or(reply));
            }

            let numbers = copies.iter().flat_map(|delivery| delivery.matched.as_slice());
            let queues: Vec<Bytes> =
                numbers.filter_map(|number| self.subscriptions.queue(*number).cloned()).collect();
            let when_full = if copies[0].is_live() { WhenFull::Drop } else { WhenFull::Enqueue };
            if let Some(drop_reason) = self.send(&encoded, &queues, when_full) {
                out.dropped.push((message.clone(), drop_reason));
            }
        }
    }

    /// Converts a message. Returns `None` if it must not cross the link.
    fn convert(&mut self, now: Now, message: &Message) -> Option<Publish> {
        let record = &message.record;
        let subject = message.subject()?;

        // A message never returns to its origin, or passes between an isolated link and another.
        let is_withheld = record.forwarded().is_some_and(|from| {
            from.origin == self.origin || from.is_isolated || self.details.is_isolated
        });
        let name = nats::leaf_link::subject_name(message, subject);
        if is_withheld
            || record.is_expired(now.unix_ms)
            || is_local_only(&name)
            || !self.exports().all(|rules| rules.allows(subject))
        {
            return None;
        }

        let headers = Some(nats::leaf_link::header_block(message, now));
        let reply = self.reply_subject(now, message);
        Some(Publish { subject: name, reply, headers, payload: record.payload() })
    }

    /// Returns the reply subject of a message, and announces it if the broker does not. Returns
    /// `None` if the message is sent without one.
    fn reply_subject(&mut self, now: Now, message: &Message) -> Option<Bytes> {
        let control = &mut self.sender.control;
        // Only the messages of a JetStream consumer have an envelope.
        let Some(envelope) = &message.envelope else {
            let reply = nats::leaf_link::reply_subject(message, &self.private)?;
            // An alias stands for a reply address and a correlation ID. It has no subscription in
            // the broker, so the link announces it.
            return Some(match message.reply_alias.get() == Some(reply) {
                true => self.announcements.export_alias(reply, self.peer.seed, control),
                false => render::nats::to_bytes(reply),
            });
        };

        // Announce the consumer's subjects for every kind of output. Even a heartbeat can name a
        // flow control subject, and shows that the consumer is in use.
        self.announcements.add_consumer(now.instant, envelope, control);

        let mut reply = BytesMut::with_capacity(128);
        if !jetstream::write_reply_subject(envelope, &message.record, &mut reply) {
            return None;
        }
        // On a link, the record's own subject follows the acknowledgement subject.
        if let ConsumerOutput::Record(record) = &envelope.output {
            reply.put_u8(b'@');
            render::nats::write(&record.subject, &mut reply);
        }
        Some(reply.freeze())
    }

    /// Sends a response of the JetStream API.
    pub(super) fn respond(&mut self, Response { to, reply, headers, payload, .. }: Response) {
        let Ok(subject) = render::nats::parse(&to) else { return };
        if !is_local_only(&to) && self.exports().all(|rules| rules.allows(&subject)) {
            let message = Publish { subject: to, reply, headers: Some(headers), payload };
            self.send(&message, &[], WhenFull::Drop);
        }
    }

    /// Queues a message. Returns the cause if it is dropped.
    pub(super) fn send(
        &mut self,
        message: &Publish,
        queues: &[Bytes],
        when_full: WhenFull,
    ) -> Option<&'static str> {
        let name_lengths = message.reply.iter().chain(queues).map(|name| name.len() + 1);
        let names_bytes = message.subject.len() + name_lengths.sum::<usize>();
        let size = message.headers.as_ref().map_or(0, Bytes::len) + message.payload.len();

        let cause = if size > self.details.payload_max {
            "it exceeds the size limit of the other server"
        } else if names_bytes > NAMES_BYTES_MAX || queues.len() > leaf::QUEUES_MAX {
            "its subject and queue groups are too long"
        } else if when_full == WhenFull::Drop
            && self.sender.queued_bytes() > self.peer.node.limits.slow_consumer_bytes
        {
            "the send queue has reached nats.max_pending_bytes"
        } else {
            self.sender.push(message, queues);
            self.count(|counters| &counters.messages_out, 1);
            return None;
        };

        self.count_dropped(cause);
        Some(cause)
    }
}
