//! Atomic batches: the messages wait in the session, and the last one stores all of them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broker_api::{
    NewRecord, PartitionRef, Reply, Request, StreamOptions, TargetPartition, WRITE_BYTES_MAX,
    WriteRecords, WriteRequest, WriteTarget, detach_record, detached_address,
};
use bytes::Bytes;
use model::filter::Filter;
use model::reached_limits::exceeds;
use model::record::{Address, Record};
use model::subject::Subject;
use model::transform::SubjectTransform;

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
    /// The transform of the stream at the start of the batch.
    transform: Option<SubjectTransform>,
    records: Vec<NewRecord>,
    /// The subjects under which the records will be stored.
    stored_subjects: Vec<Subject>,
    /// The approximate memory of the records in bytes.
    bytes: usize,
    /// The time at which the batch is abandoned, unless it gets another message.
    deadline: Instant,
}

/// What the header `Nats-Batch-Commit` of a message asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Commit {
    /// Further messages follow.
    Later,
    /// The batch ends with this message.
    WithMessage,
    /// The batch ends before this message, which is not stored (`eob`, end of batch).
    WithoutMessage,
}

impl Commit {
    #[inline]
    fn of(message: &IncomingMessage, batch_sequence: usize) -> Result<Self, ApiError> {
        match message.header("Nats-Batch-Commit") {
            None => Ok(Self::Later),
            Some(b"1") => Ok(Self::WithMessage),
            Some(b"eob") if batch_sequence > 1 => Ok(Self::WithoutMessage),
            Some(b"eob") => Err(INCOMPLETE.into()),
            Some(_) => Err(INVALID_COMMIT.into()),
        }
    }
}

fn id_of(message: &IncomingMessage) -> Option<&str> {
    std::str::from_utf8(message.header(ID)?).ok().filter(|id| id.len() <= ID_BYTES_MAX)
}

impl Batches {
    pub(super) fn memory(&self) -> usize {
        self.0.values().map(|batch| batch.bytes).sum()
    }

    /// Returns the time at which the next batch is abandoned.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.0.values().map(|batch| batch.deadline).min()
    }

    pub(super) fn remove_idle(&mut self, now: Instant) {
        self.0.retain(|_, batch| now < batch.deadline);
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
        target: Option<(&TargetPartition, &StreamOptions)>,
    ) -> Next<Step> {
        let to = message.reply.as_deref().map(Bytes::copy_from_slice);
        self.try_add(cx, message, target).unwrap_or_else(|error| reject(cx, to, error))
    }

    /// Adds a message to its batch, and commits the batch if the message asks for that. A new batch
    /// needs `target`, the partition that captures the message.
    fn try_add(
        &mut self,
        cx: &mut Connection<'_>,
        message: IncomingMessage,
        target: Option<(&TargetPartition, &StreamOptions)>,
    ) -> Result<Next<Step>, ApiError> {
        let id = id_of(&message).ok_or(INVALID_ID)?.to_owned();
        let reply_to = message.reply.as_deref().map(Bytes::copy_from_slice);
        let deadline = cx.now.instant + Duration::from_millis(IDLE_MS.unsigned_abs());

        // The batch returns to the map only at the end, so every error abandons it.
        let mut batch = match (self.0.remove(&id), target) {
            (Some(batch), _) => batch,
            (None, Some(_)) if self.0.len() >= BATCHES_MAX => {
                model::reached_limits::report("open batches per connection");
                return Err(TOO_MANY.into());
            }
            (None, Some((target, options))) => Batch {
                partition: target.reference(),
                transform: options.transform.clone(),
                records: Vec::new(),
                stored_subjects: Vec::new(),
                bytes: 0,
                deadline,
            },
            (None, None) => return Err(INCOMPLETE.into()),
        };

        let batch_sequence = message.header("Nats-Batch-Sequence").map(String::from_utf8_lossy);
        let batch_sequence: usize =
            batch_sequence.and_then(|text| text.parse().ok()).ok_or(MISSING_SEQUENCE)?;
        if batch_sequence != batch.records.len() + 1 {
            return Err(INCOMPLETE.into());
        }

        let commit = Commit::of(&message, batch_sequence)?;
        if commit != Commit::WithoutMessage {
            batch.push(message)?;
        }

        if exceeds("messages per atomic batch", batch.records.len(), MESSAGES_MAX) {
            return Err(TOO_LARGE.with("atomic publish batch is too large: 1000"));
        }
        if exceeds("bytes of open batches", self.memory() + batch.bytes, WRITE_BYTES_MAX) {
            let text = "atomic publish batch is too large: a connection can hold 64 MiB of batches";
            return Err(TOO_LARGE.with(text));
        }

        if commit != Commit::Later {
            let request = Self::commit_request(cx, batch);
            return Ok(Next::Request(request, Step::Commit(id, reply_to)));
        }

        self.0.insert(id, Batch { deadline, ..batch });
        respond(cx, reply_to, Bytes::new());
        Ok(Next::Done)
    }

    /// Builds the request that stores all messages of a batch in one write.
    fn commit_request(cx: &Connection<'_>, mut batch: Batch) -> Request {
        for new in &mut batch.records {
            start_at(&mut new.record, cx.now.unix_ms);
        }
        let target = WriteTarget::Publish(Some(batch.partition));
        let write = WriteRecords { target, records: batch.records, bookmark: None };
        Request::Write(WriteRequest::Records(Box::new(write)))
    }
}

/// Moves the timestamp of a record, and with it the start of its TTL, to the time of the commit.
fn start_at(record: &mut Record, unix_ms: i64) {
    let waited_ms = unix_ms.saturating_sub(record.timestamp_ms);
    record.timestamp_ms = unix_ms;
    if let Some(expiry) = record.properties.as_mut().and_then(|all| all.expires_at_ms.as_mut()) {
        *expiry = expiry.saturating_add(waited_ms);
    }
}

impl Batch {
    /// Adds a message. The broker checks its `Nats-Expected-*` conditions against the stream as it
    /// was before the batch, so they are adjusted for the earlier messages of the batch.
    fn push(&mut self, mut message: IncomingMessage) -> Result<(), ApiError> {
        let unsupported = ["Nats-Expected-Last-Msg-Id", "Nats-Incr"];
        if let Some(name) = unsupported.into_iter().find(|name| message.header(name).is_some()) {
            let text = format!("atomic publish unsupported header used: {name}");
            return Err(UNSUPPORTED_HEADER.with(text));
        }

        let mut write = message.conditions("Nats-Batch-")?;
        write.reject_duplicate = true;
        let earlier_messages = self.records.len() as u64;

        // The client's expected last sequence includes the earlier messages of the batch. If it is
        // too low for that, the condition must fail.
        const IMPOSSIBLE_END: u64 = u64::MAX;
        write.expected_end = write
            .expected_end
            .map(|end| end.checked_sub(earlier_messages).unwrap_or(IMPOSSIBLE_END));

        let Address::Subject(_, subject) = &message.publish.to else {
            return Err(INCOMPLETE.into());
        };
        let transformed = self.transform.as_ref().and_then(|rule| rule.apply(subject));
        let stored_subject = transformed.unwrap_or_else(|| subject.detached());
        if let Some((filter, _)) = &mut write.expected_subject_end {
            self.check_subject_condition(filter, subject, &stored_subject)?;
            *filter = filter.detached();
        }
        self.bytes += size_of::<Subject>() + stored_subject.as_bytes().len();
        self.stored_subjects.push(stored_subject);

        // The message waits until the commit, so it is copied (detached) out of the read buffer.
        message.remove_reply_address();
        let to = detached_address(&message.publish.to);
        let mut record = message.publish.record;
        detach_record(&mut record);
        self.bytes += size_of::<NewRecord>() + size_of_val(&write) + message.headers.len();
        self.bytes += to.memory() + record.memory();
        self.records.push(NewRecord { write: Some(Box::new(write)), ..NewRecord::new(to, record) });
        Ok(())
    }

    /// Refuses a condition on the last sequence of `filter` if the batch has already written to a
    /// matching subject, because the broker could not check it.
    #[inline]
    fn check_subject_condition(
        &self,
        filter: &Filter,
        subject: &Subject,
        stored_subject: &Subject,
    ) -> Result<(), ApiError> {
        // The stream can transform the message's own subject, so compare the stored one.
        let is_own_subject = *filter == Filter::literal(subject);
        let conflicts = if is_own_subject {
            self.stored_subjects.contains(stored_subject)
        } else {
            self.stored_subjects.iter().any(|other| filter.matches(other))
        };
        if conflicts {
            let text =
                "wrong last sequence: an earlier message of the batch has the expected subject";
            return Err(ErrorCode::WRONG_LAST_SEQUENCE.with(text));
        }
        Ok(())
    }
}

/// Answers the last message of a batch with the result of its write.
pub(super) fn acknowledge(cx: &mut Connection<'_>, id: &str, to: Option<Bytes>, reply: &Reply) {
    let Reply::Written(written) = reply else {
        reject(cx, to, failure(reply, None));
        return;
    };
    let last = written.records.last().map(|record| record.offset);
    let mut ack = acknowledgement(cx, &name_of(&written.partition), last);
    ack["batch"] = id.into();
    ack["count"] = written.records.len().into();
    respond(cx, to, ack.to_string());
}
