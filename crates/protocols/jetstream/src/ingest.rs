//! The publishes that need more than one broker request, or share their acknowledgements.
//!
//! ```text
//! atomic    Nats-Batch-Id: collects the messages, and stores them with one write (NATS ADR-50)
//! fast      a reply subject that ends with $FI: acknowledges many messages at once (NATS ADR-50)
//! counter   Nats-Incr: reads the total, and stores the new one with a condition (NATS ADR-49)
//! ```
//!
//! The session stops reading while the stream of a message is looked up and while a counter is
//! updated, so the messages of a connection keep their order.

mod atomic;
mod counter;
mod fast;

use std::time::Instant;

use broker_api::{
    FindPartition, Publish, Reply, Request, RequestError, StreamWrite, TargetPartition,
    WriteRequest,
};
use bytes::Bytes;
use model::record::Address;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::call::{Connection, Context, Next, Response};
use crate::error::{ApiError, ErrorCode};
use crate::name::{StreamName, sequence};
use crate::publish::{PublishHeaders, store_error, without_headers};

/// The time without a message after which a batch is abandoned, in milliseconds.
const IDLE_MS: i64 = 10_000;
/// Maximum length of the id of a batch in bytes.
const ID_BYTES_MAX: usize = 64;
/// Maximum number of open batches of each kind per connection.
const BATCHES_MAX: usize = 50;

/// A published message with the parts that determine how a stream handles it.
#[derive(Debug)]
pub struct IncomingMessage {
    /// The publish, with the conditions from [`PublishHeaders`].
    pub publish: Publish,
    /// The subject in NATS form.
    pub subject: Bytes,
    /// The reply subject in NATS form.
    pub reply: Option<Bytes>,
    /// The header block, or empty for none.
    pub headers: Bytes,
    /// See [`PublishHeaders::invalid`].
    pub invalid: Option<&'static ErrorCode>,
}

impl IncomingMessage {
    /// Returns `true` if a message with this reply subject and this [`PublishHeaders::invalid`] is
    /// for [`crate::JetStream::on_publish`].
    #[inline]
    pub fn is_special(reply: Option<&Bytes>, invalid: Option<&ErrorCode>) -> bool {
        reply.is_some_and(|reply| reply.ends_with(fast::SUFFIX))
            || invalid.is_some_and(|code| {
                *code == ErrorCode::ATOMIC_DISABLED || *code == ErrorCode::COUNTERS_DISABLED
            })
    }

    /// Returns the value of the first header with this name.
    fn header(&self, name: &str) -> Option<&[u8]> {
        let mut lines = self.headers.split(|byte| *byte == b'\n');
        let value = lines.find_map(|line| line.strip_prefix(name.as_bytes())?.strip_prefix(b":"));
        value.map(<[u8]>::trim_ascii).filter(|value| !value.is_empty())
    }

    /// Returns the conditions of the message without the headers that start with `handled`.
    fn conditions(&self, handled: &str) -> Result<StreamWrite, ApiError> {
        let Address::Subject(_, subject) = &self.publish.to else { return Ok(Default::default()) };
        let record = &self.publish.record;
        let expires_at_ms =
            record.properties.as_ref().and_then(|properties| properties.expires_at_ms);
        let ttl_ms = expires_at_ms.map(|at| at.saturating_sub(record.timestamp_ms));

        let mut block = without_headers(&self.headers, |name| name.starts_with(handled.as_bytes()));
        block.extend_from_slice(b"\r\n");
        let parsed = PublishHeaders::parse(&block.freeze(), subject, ttl_ms);
        if let Some(code) = parsed.invalid {
            return Err((*code).into());
        }
        Ok(StreamWrite {
            deliver_unexpected: false,
            ..parsed.write.map(|write| *write).unwrap_or_default()
        })
    }

    /// Removes the reply address, which only the server answers.
    fn remove_reply_address(&mut self) {
        if let Some(properties) = &mut self.publish.record.properties {
            properties.reply_to = None;
        }
    }
}

/// The settings that are stored only in the metadata of a stream.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Features {
    allow_atomic: bool,
    allow_batched: bool,
}

/// A publish that waits for the broker.
#[derive(Debug)]
pub(crate) enum Step {
    /// The stream that captures the message is being looked up.
    Find(Box<IncomingMessage>),
    /// An atomic batch is being stored. Contains its id and the reply subject.
    Commit(String, Option<Bytes>),
    Fast(fast::Step),
    Counter(Box<counter::Step>),
}

impl Step {
    /// Returns `true` if the session must not read further messages.
    pub(crate) fn is_exclusive(&self) -> bool {
        matches!(self, Self::Find(_) | Self::Counter(_))
    }

    /// Returns `true` if many of these steps can be in flight.
    pub(crate) fn is_flow(&self) -> bool {
        matches!(self, Self::Fast(_))
    }
}

/// The open batches of one connection.
#[derive(Debug, Default)]
pub(crate) struct Ingest {
    atomic: atomic::Batches,
    fast: fast::Batches,
    /// A message whose stream does not treat it specially, until the session takes it.
    pub(crate) declined: Option<Box<IncomingMessage>>,
}

impl Ingest {
    /// Returns the approximate heap memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.atomic.memory() + self.fast.memory()
    }

    /// Returns `true` if the session must stop reading until messages have been stored.
    pub(crate) fn is_busy(&self) -> bool {
        self.fast.is_busy()
    }

    /// Returns the time at which the next atomic batch is abandoned.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.atomic.deadline()
    }

    /// Frees the atomic batches that have waited too long for a message.
    pub(crate) fn remove_idle(&mut self, now: Instant) {
        self.atomic.remove_idle(now);
    }

    /// Handles a message for which [`IncomingMessage::is_special`] is `true`.
    pub(crate) fn start(
        &mut self,
        cx: &mut Connection<'_>,
        message: IncomingMessage,
    ) -> Next<Step> {
        self.remove_idle(cx.now.instant);
        if self.fast.continues(&message) {
            return self.fast.add(cx, message, None);
        }
        if self.atomic.continues(&message) {
            return self.atomic.add(cx, message, None);
        }

        let Publish { to, record, .. } = &message.publish;
        let find = FindPartition { to: to.clone(), key: record.key.clone() };
        Next::Request(
            Request::Write(WriteRequest::FindPartition(find)),
            Step::Find(Box::new(message)),
        )
    }

    /// Continues with the broker's reply.
    pub(crate) fn resume(
        &mut self,
        cx: &mut Context<'_, '_>,
        step: Step,
        reply: Reply,
    ) -> Next<Step> {
        let cx = &mut *cx.connection;
        match (step, reply) {
            (Step::Find(message), Reply::Partition(target)) if !target.is_default => {
                return self.on_found(cx, *message, target);
            }
            (Step::Find(message), _) => self.declined = Some(message),
            (Step::Commit(id, to), reply) => atomic::acknowledge(cx, &id, to, &reply),
            (Step::Fast(step), reply) => self.fast.on_stored(cx, step, &reply),
            (Step::Counter(step), reply) => return counter::resume(cx, step, reply),
        }
        Next::Done
    }

    /// Starts a batch or an increment, if the stream that captures the message allows it.
    fn on_found(
        &mut self,
        cx: &mut Connection<'_>,
        message: IncomingMessage,
        mut target: TargetPartition,
    ) -> Next<Step> {
        let options = target.options.take().unwrap_or_default();
        let features: Features = serde_json::from_slice(&options.metadata).unwrap_or_default();

        if message.reply.as_ref().is_some_and(|reply| reply.ends_with(fast::SUFFIX)) {
            if features.allow_batched {
                return self.fast.add(cx, message, Some(&target));
            }
            return reject(cx, message.reply, fast::DISABLED.into());
        }

        let is_atomic = message.header(atomic::ID).is_some();
        if is_atomic && features.allow_atomic {
            self.atomic.add(cx, message, Some((&target, &*options)))
        } else if !is_atomic && options.counter {
            counter::start(cx, message, &target, &options)
        } else {
            // The stream has not enabled this feature. The session takes the message from
            // `declined`, and publishes it in the ordinary way.
            self.declined = Some(Box::new(message));
            Next::Done
        }
    }
}

fn respond(cx: &mut Connection<'_>, to: Option<Bytes>, payload: impl Into<Bytes>) {
    if let Some(to) = to {
        cx.responses.push(Response { to, payload: payload.into(), ..Response::default() });
    }
}

/// Answers a message with an error.
fn reject(cx: &mut Connection<'_>, to: Option<Bytes>, error: ApiError) -> Next<Step> {
    respond(cx, to, json!({ "error": error, "stream": "", "seq": 0 }).to_string());
    Next::Done
}

/// Returns the fields that every successful acknowledgement has.
fn acknowledgement(cx: &Connection<'_>, stream: &StreamName, offset: Option<u64>) -> Value {
    let mut ack = json!({ "stream": stream.to_string(), "seq": offset.map_or(0, sequence) });
    if let Some(domain) = &cx.peer.node.domain {
        ack["domain"] = domain.as_str().into();
    }
    ack
}

fn name_of(target: &TargetPartition) -> StreamName {
    StreamName::of_partition(target.name.clone(), target.partition, target.partitions)
}

/// Converts a reply that does not report a stored message.
fn failure(reply: &Reply, invalid: Option<&ErrorCode>) -> ApiError {
    let Reply::Error(error) = reply else {
        return ErrorCode::STORE_FAILED.with("no stream captures the subject of the message");
    };
    let other =
        |error: &RequestError| ApiError::from_broker(error, ErrorCode::STORE_FAILED, "the message");
    store_error(error, invalid).unwrap_or_else(|| other(error))
}
