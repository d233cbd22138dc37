//! Atomic batches: the messages wait in the session, and the last one stores all of them.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::record::Address;
use protocol::{
    NewRecord, PartitionRef, Reply, Request, TargetPartition, WRITE_BYTES_MAX, WriteRecords,
    WriteTarget, detach_record, detached_address,
};

use super::{
    BATCHES_MAX, ID_BYTES_MAX, IDLE_MS, IncomingMessage, Step, acknowledgement, failure, name_of,
    reject, respond,
};
use crate::call::{Connection, Next};
use crate::error::{ApiError, ErrorCode};

/// The header that names the batch of a message.
pub(super) const ID: &str = "Nats-Batch-Id";
/// Maximum number of messages per batch.
const MESSAGES_MAX: usize = 1_000;

const MISSING_SEQUENCE: ErrorCode =
    ErrorCode::new(400, 10175, "atomic publish sequence is missing");
const INCOMPLETE: ErrorCode = ErrorCode::new(400, 10176, "atomic publish batch is incomplete");
const UNSUPPORTED_HEADER: ErrorCode = ErrorCode::new(400, 10177, "");
const INVALID_ID: ErrorCode = ErrorCode::new(400, 10179, "atomic publish batch ID is invalid");
const TOO_LARGE: ErrorCode = ErrorCode::new(400, 10199, "");
const INVALID_COMMIT: ErrorCode =
    ErrorCode::new(400, 10200, "atomic publish batch commit is invalid");
const TOO_MANY: ErrorCode = ErrorCode::new(429, 10210, "atomic publish too many inflight");

/// The open batches of a connection, by id.
#[derive(Debug, Default)]
pub(super) struct Batches(BTreeMap<String, Batch>);

#[derive(Debug)]
struct Batch {
    partition: PartitionRef,
    records: Vec<NewRecord>,
    /// The approximate memory of the records in bytes.
    bytes: usize,
    /// The Unix time of the last message in milliseconds.
    active_ms: i64,
}

fn id_of(message: &IncomingMessage) -> Option<&str> {
    std::str::from_utf8(message.header(ID)?).ok().filter(|id| id.len() <= ID_BYTES_MAX)
}

impl Batches {
    pub(super) fn memory(&self) -> usize {
        self.0.values().map(|batch| batch.bytes).sum()
    }

    pub(super) fn remove_idle(&mut self, unix_ms: i64) {
        self.0.retain(|_, batch| unix_ms.saturating_sub(batch.active_ms) < IDLE_MS);
    }

    /// Returns `true` if a message belongs to an open batch.
    pub(super) fn continues(&self, message: &IncomingMessage) -> bool {
        id_of(message).is_some_and(|id| self.0.contains_key(id))
    }

    /// Adds a message to its batch. A message that starts one needs the `target` of its subject.
    /// After an error, the batch is abandoned.
    pub(super) fn add(
        &mut self,
        cx: &mut Connection<'_>,
        message: IncomingMessage,
        target: Option<&TargetPartition>,
    ) -> Next<Step> {
        let to = message.reply.as_deref().map(Bytes::copy_from_slice);
        self.try_add(cx, message, target).unwrap_or_else(|error| reject(cx, to, error))
    }

    fn try_add(
        &mut self,
        cx: &mut Connection<'_>,
        message: IncomingMessage,
        target: Option<&TargetPartition>,
    ) -> Result<Next<Step>, ApiError> {
        let id = id_of(&message).ok_or(INVALID_ID)?.to_owned();
        let to = message.reply.as_deref().map(Bytes::copy_from_slice);
        let mut batch = match (self.0.remove(&id), target) {
            (Some(batch), _) => batch,
            (None, Some(_)) if self.0.len() >= BATCHES_MAX => return Err(TOO_MANY.into()),
            (None, Some(target)) => {
                Batch { partition: target.reference(), records: Vec::new(), bytes: 0, active_ms: 0 }
            }
            (None, None) => return Err(INCOMPLETE.into()),
        };
        let number = message.header("Nats-Batch-Sequence").map(String::from_utf8_lossy);
        let number: usize = number.and_then(|text| text.parse().ok()).ok_or(MISSING_SEQUENCE)?;
        if number != batch.records.len() + 1 {
            return Err(INCOMPLETE.into());
        }
        let (is_stored, is_last) = match message.header("Nats-Batch-Commit") {
            None => (true, false),
            Some(b"1") => (true, true),
            Some(b"eob") if number > 1 => (false, true),
            Some(b"eob") => return Err(INCOMPLETE.into()),
            Some(_) => return Err(INVALID_COMMIT.into()),
        };
        if is_stored {
            batch.push(message)?;
        }
        if batch.records.len() > MESSAGES_MAX {
            return Err(TOO_LARGE.with("atomic publish batch is too large: 1000"));
        }
        if self.memory() + batch.bytes > WRITE_BYTES_MAX {
            let text = "atomic publish batch is too large: a connection can hold 64 MiB of batches";
            return Err(TOO_LARGE.with(text));
        }
        if is_last {
            let target = WriteTarget::Publish(Some(batch.partition));
            let write = WriteRecords { target, records: batch.records, checkpoint: None };
            return Ok(Next::Request(Request::WriteRecords(Box::new(write)), Step::Commit(id, to)));
        }
        self.0.insert(id, Batch { active_ms: cx.now.unix_ms, ..batch });
        respond(cx, to, Bytes::new());
        Ok(Next::Done)
    }
}

impl Batch {
    /// Adds a message. The broker evaluates its conditions before the batch, so they are adjusted
    /// for the earlier messages.
    fn push(&mut self, mut message: IncomingMessage) -> Result<(), ApiError> {
        let unsupported = ["Nats-Expected-Last-Msg-Id", "Nats-Incr"];
        if let Some(name) = unsupported.into_iter().find(|name| message.header(name).is_some()) {
            let text = format!("atomic publish unsupported header used: {name}");
            return Err(UNSUPPORTED_HEADER.with(text));
        }
        let mut write = message.conditions("Nats-Batch-")?;
        write.reject_duplicate = true;
        let earlier = self.records.len() as u64;
        write.expected_end =
            write.expected_end.map(|end| end.checked_sub(earlier).unwrap_or(u64::MAX));
        if let Some((filter, _)) = &write.expected_subject_end
            && self
                .records
                .iter()
                .any(|new| matches!(&new.to, Address::Subject(_, of) if filter.matches(of)))
        {
            let text =
                "wrong last sequence: an earlier message of the batch has the expected subject";
            return Err(ErrorCode::WRONG_LAST_SEQUENCE.with(text));
        }
        if let Some((filter, _)) = &mut write.expected_subject_end {
            *filter = filter.detached();
        }
        message.remove_reply_address();
        let (to, mut record) = (detached_address(&message.publish.to), message.publish.record);
        detach_record(&mut record);
        self.bytes += size_of::<NewRecord>() + size_of_val(&write) + message.headers.len();
        self.bytes += to.memory() + record.memory();
        self.records.push(NewRecord { to, record, offset: None, write: Some(Box::new(write)) });
        Ok(())
    }
}

/// Answers the last message of a batch with the result of its write.
pub(super) fn acknowledge(cx: &mut Connection<'_>, (id, to): (&str, Option<Bytes>), reply: &Reply) {
    let Reply::Written(written) = reply else {
        reject(cx, to, failure(reply, None));
        return;
    };
    let last = written.records.last().map(|record| record.offset);
    let mut ack = acknowledgement(cx, &name_of(&written.partition), last);
    (ack["batch"], ack["count"]) = (id.into(), written.records.len().into());
    respond(cx, to, ack.to_string());
}
