//! Handles PUB and HPUB: passes a message to the API that serves its subject, or to the broker.

use broker_api::{Close, Now, Outbox, Request};
use model::record::Address;
use model::render;
use nats_codec::{Publish, encode};

use super::{NatsSession, PendingReply, close_with_error};
use crate::publish;

impl NatsSession {
    /// Handles a PUB or an HPUB.
    #[inline(always)]
    pub(super) fn publish(&mut self, now: Now, op: Publish, out: &mut Outbox) -> Result<(), Close> {
        if op.headers.is_some() && !self.options.headers {
            return Err(close_with_error("message headers not supported", out));
        }

        // As in nats-server, a request must not give its responder the right to acknowledge.
        let has_user_jwt = self.user_limits.is_some();
        if has_user_jwt
            && let Some(reply) = &op.reply
            && reply.starts_with(b"$JS.ACK.")
        {
            let reply = String::from_utf8_lossy(reply);
            let text = format!("Permissions Violation for Publish with Reply of \"{reply}\"");
            encode::err(out.buffer(), &text);
            return Ok(());
        }

        #[cfg(feature = "jetstream")]
        let mut op = op;
        #[cfg(feature = "jetstream")]
        {
            self.remove_domain(&mut op.subject);
            let is_handled = self.call_api(now, &op, out);
            if is_handled {
                return Ok(());
            }
        }

        #[cfg(feature = "mq9")]
        if super::mq9::handles_request(&op.subject) {
            self.ok_if_verbose(out);
            self.call_mq9(op, out);
            return Ok(());
        }

        self.publish_to_broker(now, op, out);
        Ok(())
    }

    /// Handles a `$SYS` request, a trace or a call of the JetStream API. Returns `false` if the
    /// message must still be published.
    #[cfg(feature = "jetstream")]
    #[inline(always)]
    fn call_api(&mut self, now: Now, op: &Publish, out: &mut Outbox) -> bool {
        // A `$SYS` request has a reply subject, and a header asks for a trace.
        if op.reply.is_some() || op.headers.is_some() {
            let is_handled = self.call_system(now, op, out);
            if is_handled {
                self.ok_if_verbose(out);
                return true;
            }
        }

        if !jetstream::JetStream::handles_subject(&op.subject, &self.peer.node) {
            return false;
        }
        // The broker never sees the subject of an acknowledgement, so the session checks it.
        if let Some(limits) = &mut self.user_limits
            && limits.forbids_acknowledgement(now, &op.subject)
        {
            super::publish_violation(&op.subject, out);
            return true;
        }

        self.ok_if_verbose(out);
        self.echo_acknowledgement(now, op, out);
        self.with_jetstream(now, out, |api, connection| api.on_request(connection, op));
        true
    }

    /// Converts an ordinary message to a publish request, and submits it.
    #[inline(always)]
    fn publish_to_broker(&mut self, now: Now, op: Publish, out: &mut Outbox) {
        let mut subject = self.subjects.read(&op.subject);
        // `read` rejects the tokens `*` and `>`. As in nats-server, these are ordinary
        // tokens unless the publisher is pedantic, so escape them and try again.
        let needs_escaping = subject.is_none() && !self.options.pedantic;
        if needs_escaping {
            subject = render::nats::parse(&publish::escape_wildcards(&op.subject)).ok();
        }
        let Some(subject) = subject else {
            if self.options.pedantic {
                encode::err(out.buffer(), "Invalid Publish Subject");
            } else {
                self.ok_if_verbose(out);
                self.no_responders(&op.subject, op.reply.as_ref(), out);
            }
            return;
        };
        self.ok_if_verbose(out);

        let reply = op.reply.as_ref().and_then(|name| publish::reply_address(name, &self.private));
        let limits = &self.peer.node.limits;
        let mut record = publish::record(op.headers.as_ref(), op.payload, reply, limits, now);
        if needs_escaping {
            // Record that the publisher's own spelling had no escapes.
            record.properties_mut().unescaped_wildcards = true;
        }
        if let Some(properties) = &mut record.properties {
            properties.wants_no_responders = self.options.no_responders && op.reply.is_some();
        }

        let exchange = publish::exchange_of(&subject, &self.private);
        // A user JWT can permit responses to the requests that the client has received.
        let user_limits = self.user_limits.as_mut();
        let is_response = user_limits.is_some_and(|user| user.take_response(now, &op.subject));
        let to = Address::Subject(exchange, subject);

        // Each branch builds the request, so that it is not copied.
        #[cfg(feature = "jetstream")]
        if op.reply.is_some() || op.headers.is_some() {
            // A stream that stores the message acts on its headers and acknowledges it.
            let publish = publish::request(to, record, is_response);
            self.publish_capturable(now, publish, op.subject, op.reply, op.headers.as_ref(), out);
            return;
        }
        match op.reply {
            Some(reply) if self.options.no_responders => {
                let pending = PendingReply::Request { subject: op.subject, reply };
                let request = Request::Publish(publish::request(to, record, is_response));
                self.submit(pending, request, out);
            }
            Some(_) | None => {
                out.send_oneway(Request::Publish(publish::request(to, record, is_response)));
            }
        }
    }
}
