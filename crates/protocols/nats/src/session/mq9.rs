//! Forwards requests below `$mq9.AI.` to the mq9 service, and sends its responses (ADR 58).
//!
//! A subscription below `$mq9.AI.MAILBOX.MSG.` is a loop of long polls. After [`WINDOW_BYTES`] of
//! its messages the session sends PING, and the loop continues at the PONG. So a slow client leaves
//! its backlog in the mailbox.

use std::collections::BTreeMap;

use broker_api::{Close, Now, Outbox, Reply, RequestError, RequestId, ServiceCall, ServiceRequest};
use bytes::Bytes;
use jetstream::Response;
use model::filter::Filter;
use model::reached_limits::exceeds;
use model::record::{Header, Record};
use nats_codec::encode;
use nats_codec::headers::Headers;

use super::NatsSession;
use crate::deliver::admit_single;
use crate::subscriptions::Exchanges;

const PREFIX: &[u8] = b"$mq9.AI.";
const SUBSCRIPTION_PREFIX: &[u8] = b"$mq9.AI.MAILBOX.MSG.";
/// The bit that marks the ids of this module's requests.
const ID_BIT: u64 = 1 << 62;
/// The number of calls in flight, and their size in bytes, at which the session stops reading.
const CALLS_MAX: usize = 512;
const CALL_BYTES_MAX: usize = 8 << 20;
/// Maximum number of mailbox subscriptions. Each has one more call in flight.
const SUBSCRIPTIONS_MAX: usize = 256;
/// Maximum length of the subject of a mailbox subscription in bytes.
const SUBJECT_BYTES_MAX: usize = 256;
/// The bytes that subscriptions can send before the client must confirm that it has read them.
const WINDOW_BYTES: usize = 256 << 10;
/// Maximum number of polls that are repeated after a failover, until the service has started again.
const POLL_RETRIES_MAX: usize = 16 * SUBSCRIPTIONS_MAX;

/// Returns `true` if the reply to this request is for [`NatsSession::on_mq9_reply`].
pub(super) fn handles_reply(id: RequestId) -> bool {
    id.0 & ID_BIT != 0 && !jetstream::JetStream::handles_reply(id)
}

/// Returns `true` for the subject of a request to the service.
pub(super) fn handles_request(subject: &[u8]) -> bool {
    subject.starts_with(PREFIX)
}

/// Returns `true` for the subject of a mailbox subscription.
pub(super) fn handles_subscription(subject: &[u8]) -> bool {
    subject.starts_with(SUBSCRIPTION_PREFIX)
}

#[derive(Debug)]
enum Call {
    /// A request. A PONG waits for it if it sends a message without a reply subject.
    Request { reply: Option<Bytes>, bytes: usize, is_barrier: bool },
    /// A poll of the subscription with this number.
    Poll(u32),
}

#[derive(Debug)]
struct MailboxSubscription {
    /// The subject after [`SUBSCRIPTION_PREFIX`].
    rest: Bytes,
    queue: Option<Bytes>,
    /// The position, which only the service interprets.
    position: Option<Bytes>,
}

/// The calls and the mailbox subscriptions of a connection.
#[derive(Debug, Default)]
pub(super) struct Mq9Calls {
    calls: BTreeMap<RequestId, Call>,
    last_id: u64,
    requests: usize,
    request_bytes: usize,
    barriers: usize,
    /// The poll state of each mailbox subscription, by its number in the session's subscriptions.
    mailboxes: BTreeMap<u32, MailboxSubscription>,
    /// The subscriptions that wait for a PONG.
    paused: Vec<u32>,
    unconfirmed_bytes: usize,
    /// The number of failed polls that can still be repeated.
    poll_retries: usize,
}

impl Mq9Calls {
    /// Returns `true` if the session must stop reading until a call has completed.
    pub(super) fn is_busy(&self) -> bool {
        self.requests >= CALLS_MAX || self.request_bytes >= CALL_BYTES_MAX
    }

    /// Returns `true` while a message is being stored whose sender gets no response.
    pub(super) fn delays_pong(&self) -> bool {
        self.barriers > 0
    }

    /// Returns the approximate memory use in bytes. The service accounts for the calls' contents.
    pub(super) fn memory(&self) -> usize {
        size_of::<Self>() + (self.calls.len() + self.mailboxes.len()) * 2 * SUBJECT_BYTES_MAX
    }

    fn submit(&mut self, call: Call, operation: Bytes, record: Record, out: &mut Outbox) {
        if let Call::Request { bytes, is_barrier, .. } = &call {
            self.requests += 1;
            self.request_bytes += bytes;
            if *is_barrier {
                self.barriers += 1;
            }
        }

        self.last_id += 1;
        let id = RequestId(ID_BIT | self.last_id);
        self.calls.insert(id, call);
        let call = ServiceCall { service: Bytes::from_static(b"mq9"), operation, record };
        out.send_request(id, ServiceRequest::Call(Box::new(call)));
    }

    fn finish(&mut self, id: RequestId) -> Option<Call> {
        let call = self.calls.remove(&id)?;
        if let Call::Request { bytes, is_barrier, .. } = &call {
            self.requests -= 1;
            self.request_bytes -= bytes;
            if *is_barrier {
                self.barriers -= 1;
            }
        }
        Some(call)
    }

    fn poll(&mut self, number: u32, out: &mut Outbox) {
        let Some(MailboxSubscription { rest, queue, position }) = self.mailboxes.get(&number)
        else {
            return;
        };
        let operation = [&b"poll "[..], &rest[..]].concat().into();
        let record = Record { key: position.clone(), value: queue.clone(), ..Record::default() };
        self.submit(Call::Poll(number), operation, record, out);
    }

    /// Starts the next poll, or pauses the subscription until a PONG if the window is full.
    fn poll_or_pause(&mut self, number: u32, out: &mut Outbox) {
        if self.unconfirmed_bytes < WINDOW_BYTES {
            self.poll(number, out);
            return;
        }

        // One PING serves all paused subscriptions.
        if self.paused.is_empty() {
            encode::ping(out.buffer());
        }
        self.paused.push(number);
    }

    /// Repeats a poll that has failed because the service has not started again after a failover.
    /// Returns `false` for any other error, and if no retry is left.
    fn retry_poll(&mut self, number: u32, error: &RequestError, out: &mut Outbox) -> bool {
        let is_retryable =
            matches!(error, RequestError::UnknownOutcome | RequestError::StorageUnavailable);
        if !is_retryable || self.poll_retries == 0 {
            return false;
        }
        self.poll_retries -= 1;
        self.poll(number, out);
        true
    }

    /// Lets the subscriptions continue after a failover.
    pub(super) fn on_interrupted(&mut self) {
        self.poll_retries = POLL_RETRIES_MAX;
    }

    /// Continues the subscriptions that have waited for a PONG.
    pub(super) fn on_pong(&mut self, out: &mut Outbox) {
        self.unconfirmed_bytes = 0;
        for number in std::mem::take(&mut self.paused) {
            self.poll(number, out);
        }
    }

    /// Forgets a subscription that has ended, and ends its poll.
    pub(super) fn on_unsubscribed(&mut self, number: u32, out: &mut Outbox) {
        let Some(subscription) = self.mailboxes.remove(&number) else { return };
        self.paused.retain(|paused| *paused != number);
        let operation = [&b"end-poll "[..], &subscription.rest[..]].concat().into();
        let call = Call::Request { reply: None, bytes: 0, is_barrier: false };
        self.submit(call, operation, Record::default(), out);
    }
}

/// Reports a subscription that cannot continue. Clients stay connected only after this kind of error.
fn subscription_error(rest: &[u8], reason: &str, out: &mut Outbox) {
    let subject = String::from_utf8_lossy(&[SUBSCRIPTION_PREFIX, rest].concat()).into_owned();
    let text = format!("Permissions Violation for Subscription to \"{subject}\" ({reason})");
    encode::err(out.buffer(), &text);
}

impl NatsSession {
    /// Forwards a request.
    pub(super) fn call_mq9(&mut self, op: nats_codec::Publish, out: &mut Outbox) {
        let operation = op.subject.slice(PREFIX.len()..);
        let fields_max = self.peer.node.limits.max_headers;
        let parsed = op.headers.and_then(|block| Headers::parse_first(&block, fields_max).ok());
        let fields = parsed.into_iter().flat_map(|headers| headers.fields);
        let headers = fields.map(|(name, value)| Header { name, value: Some(value) }).collect();
        let record = Record { value: Some(op.payload), headers, ..Record::default() };

        let is_send = operation.starts_with(b"MSG.SEND.") || operation.starts_with(b"MAILBOX.MSG.");
        let reply = op.reply.map(|reply| Bytes::copy_from_slice(&reply));
        let bytes = operation.len() + record.size();
        let call = Call::Request { is_barrier: is_send && reply.is_none(), reply, bytes };
        self.mq9.get_or_insert_default().submit(call, operation, record, out);
    }

    /// Starts a mailbox subscription with its first poll of the mq9 service. No subscription is
    /// created in the broker.
    pub(super) fn subscribe_mailbox(
        &mut self,
        op: &nats_codec::Subscribe,
        filter: Filter,
        out: &mut Outbox,
    ) {
        let state = self.mq9.get_or_insert_default();
        let count = state.mailboxes.len() + 1;
        if exceeds("mailbox subscriptions per connection", count, SUBSCRIPTIONS_MAX) {
            encode::err(out.buffer(), "maximum subscriptions exceeded");
            return;
        }

        let rest = Bytes::copy_from_slice(&op.subject[SUBSCRIPTION_PREFIX.len()..]);
        let queue_bytes = op.queue.as_ref().map_or(0, Bytes::len);
        if op.subject.len() > SUBJECT_BYTES_MAX || queue_bytes > SUBJECT_BYTES_MAX {
            subscription_error(&rest, "the subject or the queue group is too long", out);
            return;
        }

        // Register it as a group member, which excludes it from the session's direct responses.
        let is_grouped = true;
        if let Some(ids) = self.subscriptions.add(&op.sid, filter, is_grouped, Exchanges::One) {
            let queue = op.queue.as_deref().map(Bytes::copy_from_slice);
            state
                .mailboxes
                .insert(ids.first(), MailboxSubscription { rest, queue, position: None });
            state.poll(ids.first(), out);
        }
        self.ok_if_verbose(out);
    }

    /// Handles the service's reply to a request or a poll.
    pub(super) fn on_mq9_reply(
        &mut self,
        now: Now,
        id: RequestId,
        reply: Reply,
        out: &mut Outbox,
    ) -> Result<(), Close> {
        let Some(call) = self.mq9.as_mut().and_then(|state| state.finish(id)) else {
            return Ok(());
        };
        let result = if let Reply::Service(record) = reply {
            Ok(record)
        } else {
            Err(reply.error().clone())
        };

        match (call, result) {
            (Call::Poll(number), result) => self.on_polled(number, result, out),
            // In mq9, the code 503 includes an unknown outcome, so a failover needs no timeout.
            (Call::Request { reply: Some(to), .. }, result) => {
                let payload = match result {
                    Ok(record) => record.payload(),
                    // The texts of these errors need no escaping.
                    Err(error) => format!(r#"{{"error":"{error}","code":503}}"#).into(),
                };
                self.respond(now, Response { to, payload, ..Response::default() }, out);
            }
            // A barrier is a message without a reply subject, which only the next PONG confirms.
            // The service has not seen it, and closing is the only way to tell the client.
            (Call::Request { is_barrier: true, .. }, Err(error)) => {
                return Err(Close::Rejected(format!(
                    "cannot accept a message for a mailbox: {error}"
                )));
            }
            (Call::Request { .. }, Ok(_) | Err(_)) => {}
        }

        self.send_due_pong(out);
        Ok(())
    }

    /// Delivers the result of a poll and starts the next one.
    ///
    /// The response has the next position as its key and each message as a header with the subject
    /// and the payload. After an error it has no key, and its value is the reason.
    fn on_polled(&mut self, number: u32, result: Result<Record, RequestError>, out: &mut Outbox) {
        let Some(state) = self.mq9.as_deref_mut() else { return };
        if let Err(error) = &result {
            let is_repeated = state.retry_poll(number, error, out);
            if is_repeated {
                return;
            }
        }

        // The entry is missing if the client has unsubscribed during the poll. It is put back only
        // if the subscription continues.
        let Some(mut mailbox) = state.mailboxes.remove(&number) else { return };
        let record = match Self::poll_response(result) {
            Ok(record) => record,
            Err(reason) => {
                let was_subscribed = self.subscriptions.remove(number).is_some();
                if was_subscribed {
                    subscription_error(&mailbox.rest, &reason, out);
                }
                return;
            }
        };

        for Header { name: subject, value } in record.headers {
            let Some(subscription) = self.subscriptions.get_mut(number) else { break };
            let has_reached_max = subscription.count();
            let payload = value.unwrap_or_default();
            // Stop if the message would exceed the client's limit of pending output.
            if !admit_single(subscription.sid().len(), payload.len(), out) {
                return;
            }
            encode::message(out.buffer(), &subject, subscription.sid(), None, b"", &payload);
            state.unconfirmed_bytes += subject.len() + payload.len();
            if has_reached_max {
                self.subscriptions.remove(number);
            }
        }

        let is_subscribed = self.subscriptions.get_mut(number).is_some();
        if is_subscribed {
            mailbox.position = record.key;
            state.mailboxes.insert(number, mailbox);
            state.poll_or_pause(number, out);
        }
    }

    /// Returns the response of a successful poll, or the reason for its failure.
    #[inline]
    fn poll_response(result: Result<Record, RequestError>) -> Result<Record, String> {
        match result {
            Ok(record) if record.key.is_some() => Ok(record),
            Ok(record) => Err(String::from_utf8_lossy(&record.payload()).into_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}
