//! Connects a session to the JetStream API, and sends the API's responses.

use broker_api::{AckLevel, Now, Outbox, Publish, Reply, Request, RequestId};
use bytes::{Bytes, BytesMut};
use jetstream::{
    Connection, ErrorCode, IncomingMessage, JetStream, PublishAck, PublishHeaders, Response,
};
use model::record::Address;
use model::render;
use nats_codec::encode;

use super::{NatsSession, PendingReply};
use crate::deliver::{admit, unsubscribe};
use crate::user_limits::is_acknowledgement;
use crate::{field_map, publish};

impl NatsSession {
    /// Replaces the subject of a write to a key-value or object store in the server's own domain.
    #[inline]
    pub(super) fn remove_domain(&self, subject: &mut Bytes) {
        if self.peer.node.domain.is_some()
            && let Some(alias) = jetstream::domain_alias(subject, &self.peer.node)
        {
            *subject = alias;
        }
    }

    /// Publishes a message whose headers and reply subject a capturing stream acts on.
    pub(super) fn publish_capturable(
        &mut self,
        now: Now,
        mut publish: Publish,
        subject: Bytes,
        reply: Option<Bytes>,
        headers: Option<&Bytes>,
        out: &mut Outbox,
    ) {
        let expires_at_ms =
            publish.record.properties.as_ref().and_then(|properties| properties.expires_at_ms);
        let ttl_ms = expires_at_ms.map(|at| at.saturating_sub(publish.record.timestamp_ms));
        let PublishHeaders { write, invalid } = match (headers, &publish.to) {
            (Some(block), Address::Subject(_, to)) => PublishHeaders::parse(block, to, ttl_ms),
            (None, _) | (_, Address::Queue(_)) => PublishHeaders::default(),
        };
        publish.extras = broker_api::BoxedExtras::of_write(write);

        // The JetStream API handles the messages of batches and counters itself.
        if IncomingMessage::is_special(reply.as_ref(), invalid) && self.peer.node.stream_api {
            let headers = headers.cloned().unwrap_or_default();
            let message = IncomingMessage { publish, subject, reply, headers, invalid };
            self.with_jetstream(now, out, |api, cx| api.on_publish(cx, message));
            return;
        }
        self.submit_capturable(publish, subject, reply, invalid, out);
    }

    #[inline]
    fn submit_capturable(
        &mut self,
        mut publish: Publish,
        subject: Bytes,
        reply: Option<Bytes>,
        invalid: Option<&'static ErrorCode>,
        out: &mut Outbox,
    ) {
        let Some(reply) = reply else {
            out.send_oneway(Request::Publish(publish));
            return;
        };

        let pending = if self.peer.node.stream_api {
            publish.ack_level = AckLevel::Captured;
            PendingReply::Capturable { subject, reply, invalid }
        } else {
            PendingReply::Request { subject, reply }
        };
        self.submit(pending, Request::Publish(publish), out);
    }

    /// Handles the broker's reply to a message for `subject` with the reply subject `to`.
    pub(super) fn acknowledge(
        &mut self,
        now: Now,
        subject: &Bytes,
        to: Bytes,
        reply: &Reply,
        invalid: Option<&ErrorCode>,
        out: &mut Outbox,
    ) {
        match PublishAck::new(reply, invalid, &self.peer.node) {
            PublishAck::Json(payload) => {
                let ack = Response { to, payload, ..Response::default() };
                // An acknowledgement that is held back is sent later, by `timeout`.
                if let Some(ack) = self.held_acks.admit(now.instant, reply, ack) {
                    self.respond(now, ack, out);
                }
            }
            PublishAck::Silent => {}
            PublishAck::NotCaptured => self.on_request_routed(subject, &to, reply, out),
        }
    }

    /// Shows an acknowledgement to this connection's own subscriptions. Acknowledgements are not
    /// routed to other clients, because each has a subject of its own and so would miss the cache.
    pub(super) fn echo_acknowledgement(
        &mut self,
        now: Now,
        op: &nats_codec::Publish,
        out: &mut Outbox,
    ) {
        let wants_echo = self.subscriptions.observes_jetstream() && self.options.echo;
        if !wants_echo || !is_acknowledgement(&op.subject) {
            return;
        }

        let Ok(subject) = render::nats::parse(&op.subject) else { return };
        if !self.subscriptions.matching(&subject).is_empty() {
            let to = op.subject.clone();
            let reply = op.reply.clone();
            let payload = op.payload.clone();
            self.respond(now, Response { to, reply, payload, ..Response::default() }, out);
        }
    }

    /// Passes the broker's reply to its call, and does what the session must do afterwards.
    pub(super) fn on_jetstream_reply(
        &mut self,
        now: Now,
        id: RequestId,
        reply: Reply,
        out: &mut Outbox,
    ) {
        self.with_jetstream(now, out, |api, cx| api.on_reply(cx, id, reply));
        if let Some(message) = self.jetstream.as_mut().and_then(|api| api.take_declined()) {
            let IncomingMessage { publish, subject, reply, invalid, .. } = *message;
            self.submit_capturable(publish, subject, reply, invalid, out);
        }
        self.start_snapshots(now, out);
    }

    /// Starts the snapshots whose deliver subject has a subscription. One with a wildcard does not
    /// count, because a client's subscription for replies can match the subject too.
    pub(super) fn start_snapshots(&mut self, now: Now, out: &mut Outbox) {
        let Some(api) = &self.jetstream else { return };
        let waiting: Vec<_> = api.waiting_snapshots().map(|(id, to)| (id, to.clone())).collect();
        for (id, to) in waiting {
            let Ok(subject) = render::nats::parse(&to) else { continue };
            let is_subscribed = self.subscriptions.matching(&subject).into_iter().any(|number| {
                let subscription = self.subscriptions.get_mut(number);
                subscription.is_some_and(|subscription| subscription.subject() == to)
            });
            if is_subscribed {
                self.with_jetstream(now, out, |api, cx| api.start_snapshot(cx, id));
            }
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
        let mut connection = Connection {
            now,
            peer: &self.peer,
            private: &self.private,
            header_block: field_map::record_block,
            read_headers: field_map::read,
            out,
            responses: &mut responses,
        };
        step(self.jetstream.get_or_insert_default(), &mut connection);

        for response in responses {
            self.respond(now, response, out);
        }
    }

    /// Sends a response. If this connection subscribes to its subject, it is written directly.
    /// Otherwise it is published with the connection's permissions, so that a reply subject cannot
    /// make the server publish where the client could not.
    pub(super) fn respond(&mut self, now: Now, response: Response, out: &mut Outbox) {
        if out.has_overflowed() {
            return;
        }
        let Ok(subject) = render::nats::parse(&response.to) else { return };

        let numbers = self.subscriptions.matching(&subject);
        if numbers.is_empty() {
            let Response { reply, headers, payload, .. } = response;
            let reply = reply.and_then(|name| publish::reply_address(&name, &self.private));
            let limits = &self.peer.node.limits;
            let record = publish::record(Some(&headers), payload, reply, limits, now);
            let to = Address::Subject(publish::exchange_of(&subject, &self.private), subject);
            out.send_oneway(Request::Publish(Publish::new(to, record)));
        } else {
            self.write_response(response, numbers, out);
        }
    }

    /// Writes a copy of a response for each of this connection's subscriptions in `numbers`. A
    /// subscription that reaches the maximum of its UNSUB is removed.
    #[inline]
    fn write_response(&mut self, response: Response, numbers: Vec<u32>, out: &mut Outbox) {
        let Response { to, reply, headers, payload } = response;
        let headers = if self.options.headers { headers } else { Bytes::new() };
        let bytes = headers.len() + payload.len();
        let write_subject = |out: &mut BytesMut| out.extend_from_slice(&to);
        let write_reply = |out: &mut BytesMut| {
            if let Some(reply) = &reply {
                out.extend_from_slice(reply);
                out.extend_from_slice(b" ");
            }
        };

        for (copy, number) in numbers.into_iter().enumerate() {
            let Some(subscription) = self.subscriptions.get_mut(number) else { continue };
            let has_reached_max = subscription.count();
            let sid = subscription.sid();
            let is_first = copy == 0;
            // Stop if this copy would exceed the client's limit of pending output.
            if !admit(is_first, to.len() + sid.len(), bytes, out) {
                return;
            }

            encode::message_head(
                out.buffer(),
                write_subject,
                sid,
                write_reply,
                headers.len(),
                bytes,
            );
            out.frame(&headers);
            out.frame(&payload);
            out.buffer().extend_from_slice(b"\r\n");

            if has_reached_max && let Some(ids) = self.subscriptions.remove(number) {
                unsubscribe(ids, out);
            }
        }
    }
}
