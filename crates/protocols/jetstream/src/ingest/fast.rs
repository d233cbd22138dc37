//! Fast batches: each message is stored at once, and one acknowledgement covers many of them.
//!
//! ```text
//! reply subject = <inbox>.<id>.<flow>.<ok|fail>.<sequence>.<operation>.$FI
//! operation     = 0 start, 1 add, 2 add and end, 3 end, 4 ping
//! ```

use std::collections::{BTreeMap, BTreeSet};

use broker_api::{AckLevel, Reply, Request, TargetPartition};
use bytes::Bytes;
use model::reached_limits::exceeds;
use serde_json::json;

use super::{
    BATCHES_MAX, ID_BYTES_MAX, IDLE_MS, IncomingMessage, acknowledgement, failure, name_of, reject,
    respond,
};
use crate::call::{Connection, Next};
use crate::error::{ApiError, ErrorCode};
use crate::name::StreamName;

/// The end of the reply subject of a message in a fast batch.
pub(super) const SUFFIX: &[u8] = b".$FI";
/// The number of unstored messages at which the session stops reading.
const IN_FLIGHT_MAX: usize = 8_192;
/// The number of messages per acknowledgement if the client asks for none.
const DEFAULT_FLOW: u16 = 10;

pub(super) const DISABLED: ErrorCode = ErrorCode::new(400, 10205, "batch publish is disabled");
const INVALID_PATTERN: ErrorCode = ErrorCode::new(400, 10206, "batch publish pattern is invalid");
const INVALID_ID: ErrorCode = ErrorCode::new(400, 10207, "batch publish ID is invalid");
const UNKNOWN_ID: ErrorCode = ErrorCode::new(400, 10208, "batch publish ID unknown");
const TOO_MANY: ErrorCode = ErrorCode::new(429, 10211, "batch publish too many inflight");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Start,
    Add,
    AddAndEnd,
    End,
    Ping,
}

/// The fields of a reply subject.
#[derive(Clone, Copy, Debug)]
struct Control<'a> {
    id: &'a str,
    flow: u16,
    allows_gaps: bool,
    sequence: u64,
    operation: Operation,
}

impl<'a> Control<'a> {
    /// Reads the tokens from the end, because the inbox can have any number of them.
    fn parse(reply: &'a [u8]) -> Option<Self> {
        let mut tokens = std::str::from_utf8(reply.strip_suffix(SUFFIX)?).ok()?.rsplit('.');
        let operation = match tokens.next()? {
            "0" => Operation::Start,
            "1" => Operation::Add,
            "2" => Operation::AddAndEnd,
            "3" => Operation::End,
            "4" => Operation::Ping,
            _ => return None,
        };
        let sequence = tokens.next()?.parse().ok().filter(|number| *number > 0)?;
        let allows_gaps = match tokens.next()? {
            "ok" => true,
            "fail" => false,
            _ => return None,
        };
        let flow = match tokens.next()?.parse::<u16>().ok()? {
            0 => DEFAULT_FLOW,
            flow => flow,
        };
        Some(Self { id: tokens.next()?, flow, allows_gaps, sequence, operation })
    }
}

/// A message that is being stored.
#[derive(Debug)]
pub(crate) struct Step {
    /// The key of its batch.
    batch: u64,
    sequence: u64,
    invalid: Option<&'static ErrorCode>,
}

/// The open batches of a connection. A client can reuse an id, so each has a key of its own.
#[derive(Debug, Default)]
pub(super) struct Batches {
    open: BTreeMap<u64, Batch>,
    last_key: u64,
    in_flight: usize,
}

#[derive(Debug)]
struct Batch {
    id: String,
    stream: StreamName,
    /// The reply subject of the first or the final message.
    reply: Bytes,
    flow: u16,
    allows_gaps: bool,
    /// The highest sequence that has arrived, and the highest one that was acknowledged.
    received: u64,
    acknowledged: u64,
    /// The sequences that wait for the broker.
    in_flight: BTreeSet<u64>,
    /// The offset of the last stored message.
    offset: Option<u64>,
    /// The batch accepts no further messages, and ends when none is in flight.
    is_ending: bool,
    /// The error that has ended the batch.
    error: Option<ApiError>,
    /// The Unix time of the last message in milliseconds.
    active_ms: i64,
}

impl Batches {
    pub(super) fn memory(&self) -> usize {
        let memory_of = |batch: &Batch| size_of::<Batch>() + batch.id.len() + batch.reply.len();
        self.open.values().map(memory_of).sum::<usize>() + self.in_flight * 2 * size_of::<u64>()
    }

    pub(super) fn is_busy(&self) -> bool {
        self.in_flight >= IN_FLIGHT_MAX
    }

    fn key_of(&self, id: &str) -> Option<u64> {
        self.open.iter().find(|(_, batch)| batch.id == id).map(|(key, _)| *key)
    }

    /// Returns `true` if a message belongs to an open batch.
    pub(super) fn continues(&self, message: &IncomingMessage) -> bool {
        let control = message.reply.as_deref().and_then(Control::parse);
        control.is_some_and(|control| self.key_of(control.id).is_some())
    }

    /// Handles a message. A message that starts a batch needs the `target` of its subject.
    pub(super) fn add(
        &mut self,
        cx: &mut Connection<'_>,
        mut message: IncomingMessage,
        target: Option<&TargetPartition>,
    ) -> Next<super::Step> {
        // The reply subject carries the batch's id, the sequence in the batch and the operation.
        let reply = message.reply.take().unwrap_or_default();
        let Some(control) = Control::parse(&reply) else {
            return reject(cx, Some(reply.clone()), INVALID_PATTERN.into());
        };

        let lookup = match target {
            Some(target) => self.open(cx, control, &reply, target),
            None => self.key_of(control.id).ok_or(UNKNOWN_ID),
        };
        let key = match lookup {
            Ok(key) => key,
            Err(code) => return reject(cx, Some(reply.clone()), code.into()),
        };

        let Some(batch) = self.open.get_mut(&key) else {
            debug_assert!(false, "the batch has just been opened or found");
            return Next::Done;
        };
        let must_store = batch.receive(cx, control, &reply);
        self.acknowledge_or_finish(cx, key);
        if !must_store {
            return Next::Done;
        }

        self.in_flight += 1;
        message.remove_reply_address();
        message.publish.ack_level = AckLevel::Captured;
        let step = Step { batch: key, sequence: control.sequence, invalid: message.invalid };
        Next::Request(Request::Publish(message.publish), super::Step::Fast(step))
    }

    /// Removes the idle batches, opens a new one, and returns its key.
    /// For the operation `Start`, it also sends the first acknowledgement.
    fn open(
        &mut self,
        cx: &mut Connection<'_>,
        control: Control<'_>,
        reply: &Bytes,
        target: &TargetPartition,
    ) -> Result<u64, ErrorCode> {
        let unix_ms = cx.now.unix_ms;
        self.open.retain(|_, batch| {
            !batch.in_flight.is_empty() || unix_ms.saturating_sub(batch.active_ms) < IDLE_MS
        });

        if control.id.is_empty() || control.id.len() > ID_BYTES_MAX {
            return Err(INVALID_ID);
        }
        let can_start = matches!(control.operation, Operation::Start | Operation::AddAndEnd);
        if !can_start || control.sequence != 1 {
            return Err(UNKNOWN_ID);
        }
        if exceeds("open batches per connection", self.open.len() + 1, BATCHES_MAX) {
            return Err(TOO_MANY);
        }

        let mut batch = Batch {
            id: control.id.to_owned(),
            stream: name_of(target),
            reply: Bytes::copy_from_slice(reply),
            flow: control.flow,
            allows_gaps: control.allows_gaps,
            received: 0,
            acknowledged: 0,
            in_flight: BTreeSet::new(),
            offset: None,
            is_ending: false,
            error: None,
            active_ms: unix_ms,
        };
        if control.operation == Operation::Start {
            batch.acknowledge(cx, reply.clone());
        }

        self.last_key += 1;
        self.open.insert(self.last_key, batch);
        Ok(self.last_key)
    }

    /// Records the offset of a stored message, or reports its error, which ends a batch that allows
    /// no gaps. Then sends the acknowledgement of the batch, if one is due.
    pub(super) fn on_stored(&mut self, cx: &mut Connection<'_>, step: Step, reply: &Reply) {
        self.in_flight -= 1;
        let Some(batch) = self.open.get_mut(&step.batch) else { return };
        batch.in_flight.remove(&step.sequence);

        #[expect(clippy::wildcard_enum_match_arm, reason = "every other reply is a failure")]
        let error = match reply {
            Reply::Stored(stored) if stored.stream == batch.stream.stream => {
                batch.offset = batch.offset.max(Some(stored.offset));
                None
            }
            Reply::Stored(_) => Some(ErrorCode::WRONG_STREAM.into()),
            _ => Some(failure(reply, step.invalid)),
        };

        if let Some(error) = error {
            let report = json!({ "type": "err", "seq": step.sequence, "error": error });
            respond(cx, Some(batch.reply.clone()), report.to_string());
            if !batch.allows_gaps {
                batch.is_ending = true;
                batch.error.get_or_insert(error);
            }
        }
        self.acknowledge_or_finish(cx, step.batch);
    }

    /// Sends the acknowledgement that is due, and removes a batch that has ended.
    fn acknowledge_or_finish(&mut self, cx: &mut Connection<'_>, key: u64) {
        let Some(batch) = self.open.get_mut(&key) else { return };
        if !batch.is_ending && batch.settled() - batch.acknowledged >= u64::from(batch.flow) {
            batch.acknowledge(cx, batch.reply.clone());
        } else if batch.is_ending && batch.in_flight.is_empty() {
            let mut ack = acknowledgement(cx, &batch.stream, batch.offset);
            ack["batch"] = batch.id.as_str().into();
            ack["count"] = batch.received.into();
            if let Some(error) = &batch.error {
                ack["error"] = json!(error);
            }
            respond(cx, Some(batch.reply.clone()), ack.to_string());
            self.open.remove(&key);
        }
    }
}

impl Batch {
    /// Returns the highest sequence up to which no message is in flight.
    fn settled(&self) -> u64 {
        self.in_flight.first().map_or(self.received, |first| first - 1)
    }

    fn acknowledge(&mut self, cx: &mut Connection<'_>, to: Bytes) {
        self.acknowledged = self.settled();
        let ack = json!({ "type": "ack", "seq": self.acknowledged, "msgs": self.flow });
        respond(cx, Some(to), ack.to_string());
    }

    /// Updates the batch with the operation and the sequence of a message, and answers a ping or a
    /// gap. Returns `true` if the message must be stored.
    fn receive(&mut self, cx: &mut Connection<'_>, control: Control<'_>, reply: &Bytes) -> bool {
        self.active_ms = cx.now.unix_ms;

        if control.operation == Operation::Ping {
            self.answer_ping(cx, control.sequence, reply);
            return false;
        }
        if self.is_ending {
            return false;
        }

        let previous_sequence = control.sequence - 1;
        let can_continue = self.handle_gap(cx, previous_sequence, reply);
        if !can_continue {
            return false;
        }

        if matches!(control.operation, Operation::AddAndEnd | Operation::End) {
            self.is_ending = true;
            self.reply = Bytes::copy_from_slice(reply);
        }
        if control.operation == Operation::End {
            return false;
        }

        self.received = control.sequence;
        self.in_flight.insert(control.sequence);
        true
    }

    /// Acknowledges a ping on its own reply subject, unless it reveals a gap that ends the batch.
    /// `last_sent` is the sequence of the client's last message.
    fn answer_ping(&mut self, cx: &mut Connection<'_>, last_sent: u64, reply: &Bytes) {
        if !self.is_ending && last_sent > self.received {
            let can_continue = self.handle_gap(cx, last_sent, reply);
            if !can_continue {
                return;
            }
        }
        self.acknowledge(cx, reply.clone());
    }

    /// Reports a gap to the client if the last sequence that it has sent is not the last one
    /// received. Returns `false` if the gap ends the batch.
    fn handle_gap(&mut self, cx: &mut Connection<'_>, last_sent: u64, reply: &Bytes) -> bool {
        if last_sent == self.received {
            return true;
        }

        let server_next = self.received.saturating_add(1);
        let client_next = last_sent.saturating_add(1);
        let gap = json!({ "type": "gap", "last_seq": server_next, "seq": client_next });
        respond(cx, Some(reply.clone()), gap.to_string());

        let goes_backward = last_sent < self.received;
        if !self.allows_gaps || goes_backward {
            self.is_ending = true;
            return false;
        }
        self.received = last_sent;
        true
    }
}
