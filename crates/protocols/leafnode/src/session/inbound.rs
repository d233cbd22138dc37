//! The subscriptions and messages of the other server.
//!
//! A link *imports* the subjects that its rules let this server receive, and *exports* those that
//! they let it send. A `message` is in the form of the NATS protocol, and a `publish` is the
//! request to the broker that is made from it.

use std::collections::HashMap;

use broker_api::{
    AckLevel, Close, LeafLinkRequest, Now, Outbox, Reply, Request, RequestError, RequestId,
    SessionRequest,
};
use bytes::Bytes;
use jetstream::{
    Connection, ErrorCode, IncomingMessage, JetStream, PublishAck, PublishHeaders, Response,
};
use model::budget::{heap_bytes, slot_bytes};
use model::filter::{Filter, WildcardScope};
use model::record::{Address, Forwarded};
use nats::leaf_link::to_publish;
use nats_codec::Publish;
use nats_codec::leaf::LeafInterest;

use super::loops::LOOP_PREFIX;
use super::{FIRST_SUBSCRIBE, LeafLinkSession};
use crate::rules::is_local_only;

/// A publish that a stream acknowledges if it captures the message.
#[derive(Debug)]
pub(super) struct PendingAck {
    to: Bytes,
    /// The error of the acknowledgement, if the headers are not valid for a stream.
    invalid: Option<&'static ErrorCode>,
}

impl PendingAck {
    fn memory(&self) -> usize {
        slot_bytes::<(RequestId, Self)>() + heap_bytes(self.to.len())
    }
}

impl LeafLinkSession {
    /// Handles LS+: subscribes in the broker for the peer, if the link exports the subject.
    pub(super) fn on_subscribe(
        &mut self,
        interest: &LeafInterest,
        weight: u32,
        out: &mut Outbox,
    ) -> Result<(), Close> {
        let Ok(filter) = Filter::nats(&interest.subject) else {
            self.reject(format_args!("a subscription: its subject is not valid"));
            return Ok(());
        };

        let is_loop_marker = interest.subject.starts_with(LOOP_PREFIX.as_bytes());
        let widest_filter = filter.clone().with_scope(WildcardScope::All);
        let is_exported = !is_local_only(&interest.subject)
            && self.exports().all(|rules| rules.allows_some(&widest_filter));
        // The markers that detect loops cross a link regardless of its rules.
        if !is_loop_marker && !is_exported {
            return Ok(());
        }

        // Only a queue subscription has a weight, which a repeated LS+ changes.
        let is_known = self.subscriptions.contains(interest);
        if is_known && interest.queue.is_none() {
            return Ok(());
        }
        if !is_known && self.subscriptions.len() >= self.peer.node.limits.max_subscriptions {
            model::reached_limits::report("subscriptions per connection");
            self.reject(format_args!("a subscription: raise limits.max_subscriptions"));
            return Ok(());
        }

        let Some(requests) = self.subscriptions.add(interest, filter, weight, &self.private) else {
            return Err(Close::Rejected("the link has used all subscription numbers".to_owned()));
        };
        for subscribe in requests {
            // A change of the weight can follow before the reply, and repeats the id. The replies
            // are only counted, so that does no harm.
            let id = RequestId(FIRST_SUBSCRIBE + u64::from(subscribe.number));
            out.send_request(
                id,
                SessionRequest::Link(Box::new(LeafLinkRequest::Subscribe(subscribe))),
            );
        }
        Ok(())
    }

    /// Passes a message to edge synchronization or the JetStream API, or else publishes it.
    pub(super) fn on_message(
        &mut self,
        now: Now,
        mut message: Publish,
        groups: Vec<Bytes>,
        out: &mut Outbox,
    ) {
        self.count(|counters| &counters.messages_in, 1);
        self.last_activity_ms = now.unix_ms;
        if self.user_limits.as_ref().is_some_and(|limits| limits.is_too_large(&message)) {
            self.reject(format_args!("a message: it exceeds the payload limit of the JWT"));
            return;
        }
        let is_handled = self.on_sync_message(&message, out);
        if is_handled {
            return;
        }

        let node = self.peer.node.clone();
        let Some(mut publish) = to_publish(&message, &self.private, &node.limits, now) else {
            self.count_dropped("its subject is not valid");
            return;
        };
        if let Err(reason) = self.authorize_message(now, &message.subject, &mut publish) {
            self.reject(format_args!("{reason}"));
            return;
        }

        // The checks above apply to the subject as it was sent. That can be an alias of a reply
        // address, or of a store's subject in this server's JetStream domain. In that case,
        // continue with the subject that it stands for.
        let alias = self.announcements.import_alias(&message.subject);
        if let Some(subject) = alias.or_else(|| jetstream::domain_alias(&message.subject, &node)) {
            message.subject = subject;
            let Some(renamed) = to_publish(&message, &self.private, &node.limits, now) else {
                self.count_dropped("its subject is not valid");
                return;
            };
            publish = broker_api::Publish { is_response: publish.is_response, ..renamed };
        } else if self.is_for_own_jetstream(&message.subject) {
            self.with_jetstream(now, out, |api, cx| api.on_request(cx, &message));
            return;
        }

        self.publish_forwarded(now, publish, message, groups, out);
    }

    /// Checks a message against the link's imports and the peer's user JWT, and marks `publish` if
    /// the JWT permits it as a response. The error says what is rejected, and why.
    #[inline]
    fn authorize_message(
        &mut self,
        now: Now,
        sent_subject: &[u8],
        publish: &mut broker_api::Publish,
    ) -> Result<(), &'static str> {
        const NOT_IMPORTED: &str = "a message: its subject is not imported";
        let Address::Subject(_, subject) = &publish.to else { return Err(NOT_IMPORTED) };
        if is_local_only(sent_subject) || !self.imports().all(|rules| rules.allows(subject)) {
            return Err(NOT_IMPORTED);
        }

        let Some(jwt_limits) = &mut self.user_limits else { return Ok(()) };
        if !JetStream::handles_subject(sent_subject, &self.peer.node) {
            publish.is_response = jwt_limits.take_response(now, sent_subject);
        } else if jwt_limits.forbids_leaf_request(now, sent_subject, subject) {
            return Err("a JetStream request: permission denied");
        }
        Ok(())
    }

    /// Returns `true` if this server's JetStream API must handle a message. An answer to a consumer
    /// that this link has not announced is an ordinary message instead.
    #[inline]
    fn is_for_own_jetstream(&self, subject: &[u8]) -> bool {
        JetStream::handles_subject(subject, &self.peer.node)
            && self.announcements.answers_own_consumer(subject) != Some(false)
    }

    /// Checks the size of an imported message, records the link as its origin, and publishes it.
    #[inline]
    fn publish_forwarded(
        &mut self,
        now: Now,
        mut publish: broker_api::Publish,
        message: Publish,
        groups: Vec<Bytes>,
        out: &mut Outbox,
    ) {
        if message.payload.len() > self.peer.node.limits.max_message_bytes {
            self.count_dropped("it exceeds limits.max_message_bytes");
            return;
        }

        // Trust the headers from a hub, which can tell a service on this leaf node which account
        // has sent a request.
        let is_from_hub = self.dialed.is_some();
        if is_from_hub
            && let Some(block) = message.headers.clone().filter(|block| !block.is_empty())
        {
            nats::leaf_link::set_trusted_block(&mut publish.record, block);
        }

        let origin = self.origin;
        let is_isolated = self.details.is_isolated;
        let forwarded = Forwarded { origin, is_isolated, groups };
        publish.record.properties_mut().forwarded = Some(Box::new(forwarded));
        self.publish(now, publish, message, out);
    }

    /// Publishes a message. If a stream stores it, the stream applies its JetStream headers and
    /// sends an acknowledgement to its reply subject.
    fn publish(
        &mut self,
        now: Now,
        mut publish: broker_api::Publish,
        message: Publish,
        out: &mut Outbox,
    ) {
        let expires_at_ms =
            publish.record.properties.as_ref().and_then(|properties| properties.expires_at_ms);
        let ttl_ms = expires_at_ms.map(|at| at.saturating_sub(publish.record.timestamp_ms));
        let PublishHeaders { write, invalid, .. } = match (&message.headers, &publish.to) {
            (Some(block), Address::Subject(_, to)) => PublishHeaders::parse(block, to, ttl_ms),
            (None, _) | (_, Address::Queue(_)) => PublishHeaders::default(),
        };
        publish.extras = broker_api::BoxedExtras::of_write(write);

        // Send no publish acknowledgement to a `$JS.ACK.` subject, because the consumer behind it
        // expects the acknowledgement of a client.
        let reply = message.reply.filter(|to| !to.starts_with(b"$JS.ACK."));
        // The JetStream API handles the messages of batches and counters itself.
        if IncomingMessage::is_special(reply.as_ref(), invalid) && self.peer.node.stream_api {
            let subject = message.subject;
            let headers = message.headers.unwrap_or_default();
            let message = IncomingMessage { publish, subject, reply, headers, invalid };
            self.with_jetstream(now, out, |api, cx| api.on_publish(cx, message));
        } else {
            self.submit(publish, reply, invalid, out);
        }
    }

    /// Submits a publish, and remembers where its acknowledgement goes.
    fn submit(
        &mut self,
        mut publish: broker_api::Publish,
        reply: Option<Bytes>,
        invalid: Option<&'static ErrorCode>,
        out: &mut Outbox,
    ) {
        let Some(to) = reply else {
            out.send_oneway(Request::Publish(publish));
            return;
        };

        if self.peer.node.stream_api {
            publish.ack_level = AckLevel::Captured;
        }
        let id = RequestId(self.next_publish);
        self.next_publish += 1;
        let pending = PendingAck { to: Bytes::copy_from_slice(&to), invalid };
        self.ack_bytes += pending.memory();
        self.acks.insert(id, pending);
        out.send_request(id, Request::Publish(publish));
    }

    pub(super) fn on_published(&mut self, now: Now, id: RequestId, reply: &Reply) {
        let Some(pending) = self.acks.remove(&id) else { return };
        self.ack_bytes -= pending.memory();
        if self.acks.is_empty() {
            // An idle link keeps no table.
            self.acks = HashMap::new();
        }

        match (PublishAck::new(reply, pending.invalid, &self.peer.node), reply) {
            (PublishAck::Json(payload), _) => {
                let ack = Response { to: pending.to, payload, ..Response::default() };
                if let Some(ack) = self.held_acks.admit(now.instant, reply, ack) {
                    self.respond(ack);
                }
            }
            (_, Reply::Error(RequestError::PermissionDenied)) => {
                self.reject(format_args!("a message: permission denied"));
            }
            (_, Reply::Error(error)) => self.count_dropped(&error.to_string()),
            (_, _) => {}
        }
    }

    /// Runs a step of the JetStream API and sends its responses.
    pub(super) fn with_jetstream(
        &mut self,
        now: Now,
        out: &mut Outbox,
        step: impl FnOnce(&mut JetStream, &mut Connection<'_>),
    ) {
        let mut responses = Vec::new();
        let written = out.buffer().len();
        let mut connection = Connection {
            now,
            peer: &self.peer,
            private: &self.private,
            header_block: nats::record_block,
            read_headers: nats::read_headers,
            out,
            responses: &mut responses,
        };
        step(self.jetstream.get_or_insert_default(), &mut connection);

        // The API writes directly to the output only to deny a request with -ERR. Remove that,
        // because it would make the other server close the link.
        if out.buffer().len() > written {
            out.buffer().truncate(written);
            self.reject(format_args!("a JetStream request: permission denied"));
        }

        for response in responses {
            self.respond(response);
        }
        // A message that the API has declined is published like any other.
        if let Some(message) = self.jetstream.as_mut().and_then(|api| api.take_declined()) {
            self.submit(message.publish, message.reply, message.invalid, out);
        }
    }
}
