//! Forwards `$SYS` requests and message traces to their service, and sends its responses.

use std::collections::BTreeMap;

use broker_api::{Now, Outbox, Reply, ServiceCall, ServiceRequest};
use bytes::Bytes;
use jetstream::{Response, Timestamp};
use model::record::Address;
use nats_codec::Publish;
use nats_codec::headers::Headers;
use serde_json::{Value, json};

use super::{NatsSession, PendingReply, is_unknown, publish_violation};
use crate::system::{self, Operation};
use crate::{info, publish};

/// The value of `Nats-Trace-Dest` with which nats-server marks a message that is no longer traced.
const TRACE_DISABLED: &[u8] = b"trace disabled";
/// The size of a header block above which a trace does not repeat its fields, in bytes.
const TRACED_HEADER_BYTES_MAX: usize = 16 << 10;

/// Returns the value of the first header with this prefix, which includes the colon.
fn header<'a>(block: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    let value = block.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(prefix));
    value.map(<[u8]>::trim_ascii)
}

impl NatsSession {
    /// Starts the calls that a message asks for. Returns `true` if it must not be published.
    #[inline]
    pub(super) fn call_system(&mut self, now: Now, op: &Publish, out: &mut Outbox) -> bool {
        if let Some(block) = &op.headers {
            let is_only_traced = self.trace(now, op, block, out);
            if is_only_traced {
                return true;
            }
        }

        let Some(reply) = &op.reply else { return false };
        if Operation::of_subject(&op.subject).is_none() {
            return false;
        }
        let Some(address) = self.address(&op.subject) else { return false };

        let context = json!({ "server": self.server(now) });
        let call = system::call(op.subject.clone(), address, &context, op.payload.clone());
        self.submit_system(call, Some(Bytes::copy_from_slice(&op.subject)), reply, out);
        true
    }

    /// Starts the trace of a message that asks for one (NATS ADR-41). `block` has its headers.
    /// Returns `true` if the message is only to be traced, and must not be published.
    fn trace(&mut self, now: Now, op: &Publish, block: &Bytes, out: &mut Outbox) -> bool {
        let destination = header(block, b"Nats-Trace-Dest:").filter(|to| *to != TRACE_DISABLED);
        let Some(destination) = destination else { return false };

        if let Some(address) = self.address(&op.subject) {
            let is_small = block.len() <= TRACED_HEADER_BYTES_MAX;
            let parsed = if is_small { Headers::parse(block).ok() } else { None };
            let mut fields = BTreeMap::<_, Vec<_>>::new();
            for (name, value) in parsed.iter().flat_map(|headers| &headers.fields) {
                let values = fields.entry(String::from_utf8_lossy(name)).or_default();
                values.push(String::from_utf8_lossy(value));
            }

            let context = json!({
                "server": self.server(now),
                "cid": info::client_id(&self.peer),
                "name": self.activity.name(),
                "subject": String::from_utf8_lossy(&op.subject),
                "request": { "header": fields, "msgsize": block.len() + op.payload.len() },
            });
            let call = system::call(system::TRACE.into(), address, &context, Bytes::new());
            self.submit_system(call, None, destination, out);
        }

        let is_true = |value: &[u8]| {
            ["1", "true", "on"].iter().any(|word| value.eq_ignore_ascii_case(word.as_bytes()))
        };
        header(block, b"Nats-Trace-Only:").is_some_and(is_true)
    }

    fn address(&self, subject: &[u8]) -> Option<Address> {
        publish::reply_address(&publish::escape_wildcards(subject), &self.private)
    }

    /// Describes this server, as the responses of nats-server do.
    fn server(&self, now: Now) -> Value {
        let info = info::initial(&self.peer);
        let mut server = json!({
            "name": info.server_name,
            "host": info.host,
            "id": info.server_id,
            "ver": info.version,
            "jetstream": info.jetstream,
            "time": Timestamp(now.unix_ms),
        });
        for (key, value) in [("cluster", info.cluster), ("domain", info.domain)] {
            if let Some(value) = value {
                server[key] = value.into();
            }
        }
        server
    }

    fn submit_system(
        &mut self,
        call: ServiceCall,
        subject: Option<Bytes>,
        reply: &[u8],
        out: &mut Outbox,
    ) {
        self.system_calls += 1;
        let pending = PendingReply::System { subject, reply: Bytes::copy_from_slice(reply) };
        self.submit(pending, ServiceRequest::Call(Box::new(call)), out);
    }

    /// Handles the reply to a request for `subject`, or to a trace if there is no subject.
    pub(super) fn on_system_reply(
        &mut self,
        now: Now,
        subject: Option<&Bytes>,
        to: Bytes,
        reply: &Reply,
        out: &mut Outbox,
    ) {
        self.system_calls -= 1;

        if let Reply::Service(record) = reply {
            if let Some(payload) = record.value.clone() {
                self.respond(now, Response { to, payload, ..Response::default() }, out);
            } else if let Some(subject) = subject {
                // A response without a value means that the call was denied.
                publish_violation(subject, out);
            }
        } else if let Some(subject) = subject
            && !is_unknown(reply)
        {
            // The service is starting or overloaded, or the build does not have it.
            self.no_responders(subject, Some(&to), out);
        }
    }
}
