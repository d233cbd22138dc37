//! Builds the write of any messages (ADR 104).
//!
//! This module alone decides which queues get a stored reference, when they need a copy in the spool,
//! and when a write must be synced for them.
//!
//! The spool is the internal stream that stores the records of durable queues when they cannot
//! refer to a record in another stream.
//!
//! A stream is volatile if it loses its records at a restart.

use std::borrow::Cow;
use std::ops::Range;

use broker_api::Message;
use bytes::Bytes;
use model::record::{Address, Record};
use model::subject::Subject;
use storage::{Append, AppendRules, Body, LogId, Op, Producer, RefTarget, StoredRecord, WriteMode};

use super::route::{RoutedPublish, is_stored_in};
use crate::context::message::stored_record;
use crate::context::write_scope::CrossScopeWrite;
use crate::publish::batch::PendingBatch;
use crate::publish::fan_out::LogCommit;
use crate::publish::pending::{
    PendingAppend, PendingPublish, QueuedPublish, SpoolCopy, StorageState,
};
use crate::publish::pending_records::CopiedRecords;
use crate::publish::write::{PendingRecord, WriteEffect};
use crate::queues::dispatch::{QueueTarget, QueueTargets};
use crate::request_context::RequestContext;
use crate::routing::target::hash;
use crate::streams::schedules::parse_schedule;
use crate::streams::write_rules::WriteRules;

/// Returns the maximum number of queue references in a write of several records.
pub(super) fn references_max(cx: &RequestContext<'_>) -> usize {
    cx.shared.node.get().limits.max_queue_references
}

/// A write that is being built.
pub(crate) struct WriteBuilder {
    /// The operations. A caller can add those that change rows, cursors and settlements.
    pub(crate) ops: Vec<Op>,
    pub(crate) effect: WriteEffect,
    pub(super) records: Vec<PendingRecord>,
    pub(super) kind: Option<CrossScopeWrite>,
    /// The least durability. Adding a record can raise it.
    pub(super) mode: WriteMode,
    /// The number of queue entries that the records create.
    pub(super) references: usize,
    /// The number of messages that count as stored when the write is submitted.
    pub(super) stored: usize,
}

/// The way in which a stream stores a message.
#[derive(Default)]
pub(super) struct Placement {
    /// The log, or `None` if no stream stores the message.
    pub(super) log: Option<LogId>,
    pub(super) rules: WriteRules,
    /// The address in the stream, if the stream's transform applies.
    pub(super) transformed: Option<Address>,
    /// The stream stores the message even if it is not persistent.
    pub(super) is_captured: bool,
    /// The stream loses its records at a restart.
    pub(super) is_volatile: bool,
    /// The stream's acknowledgement answers the message, so its reply address is not stored.
    pub(super) is_answered: bool,
    /// The server has passed the message on, for example as a dead letter.
    pub(super) is_rerouted: bool,
}

/// The way in which a stream stores a client's batch.
#[derive(Default)]
pub(super) struct BatchPlacement {
    pub(super) rules: Option<Box<AppendRules>>,
    /// The subject and the batch in the stream, if the stream's transform applies.
    pub(super) transformed: Option<(Subject, Bytes)>,
    /// The stream loses its records at a restart.
    pub(super) is_volatile: bool,
    pub(super) producer: Option<Producer>,
}

impl WriteBuilder {
    /// Starts a write. Without a `kind`, it must have one scope (ADR 47).
    pub(crate) fn new(kind: Option<CrossScopeWrite>, mode: WriteMode) -> Self {
        let ops = Vec::new();
        let records = Vec::new();
        Self { ops, effect: WriteEffect::None, records, kind, mode, references: 0, stored: 0 }
    }

    /// Returns the number of further queue references that the write can have.
    pub(super) fn remaining_references(&self, cx: &RequestContext<'_>) -> usize {
        references_max(cx).saturating_sub(self.references)
    }

    /// Iterates over the publishes of the write.
    pub(super) fn publishes(&mut self) -> impl DoubleEndedIterator<Item = &mut PendingPublish> {
        let batches = self.records.iter_mut().filter_map(|record| record.commit.as_publishes());
        batches.flat_map(|batch| &mut batch.publishes)
    }

    /// Adds the appends of a message. The caller completes the returned publish, and passes it to
    /// [`Self::push_publish`] before it adds another record.
    pub(super) fn append_message(
        &mut self,
        cx: &RequestContext<'_>,
        routed: RoutedPublish,
        placement: Placement,
    ) -> PendingPublish {
        let is_persistent = routed.is_persistent();
        self.references += routed.targets.accepted.len();
        let mut publish = pending_publish(routed, placement.is_captured);
        let message = &publish.message;
        let durable_queues = publish.durable_queues();
        if is_persistent && !durable_queues.is_empty() {
            self.mode = WriteMode::Durable;
        }

        // Durable queues refer to the stream's record. They need a copy in the spool if there is no
        // such record, if it has another subject, or if a restart loses it.
        let needs_spool = placement.log.is_none()
            || placement.transformed.is_some()
            || (is_persistent && placement.is_volatile);
        let spool = if needs_spool && !durable_queues.is_empty() {
            Some(spool_log(cx, &message.address))
        } else {
            None
        };

        let mut record = stored_record(&message.record, placement.is_answered);
        if let Some(log) = placement.log {
            let address = placement.transformed.as_ref().unwrap_or(&message.address);
            disable_unauthorized_schedule(cx, address, &mut record, placement.is_rerouted);
            let published_subject =
                if placement.transformed.is_some() { message.subject() } else { None };
            set_published_subject(&mut record, published_subject);
            // The queue references go with the copy in the spool, if there is one.
            let queues = if spool.is_some() { &[][..] } else { durable_queues };
            let mut append = record_append(log, address, &record, queues);
            placement.rules.apply(&mut append, &message.address);
            self.ops.push(Op::Append(append));
        }
        if let Some(spool) = spool {
            self.ops.push(Op::Append(record_append(
                spool,
                &message.address,
                &record,
                durable_queues,
            )));
        }

        // Note the logs in the publish. If only the spool stores the message, that is its record.
        match (placement.log, spool) {
            (Some(log), Some(spool)) => {
                publish.record = StorageState::Writing(log);
                publish.queues_mut().copy = StorageState::Writing(spool);
            }
            (Some(log), None) | (None, Some(log)) => publish.record = StorageState::Writing(log),
            (None, None) => publish.record = StorageState::default(),
        }
        publish
    }

    /// Adds a publish that [`Self::append_message`] has returned.
    pub(super) fn push_publish(&mut self, publish: PendingPublish) {
        self.push_publishes(PendingBatch::new(vec![publish]));
    }

    /// Adds publishes whose appends are the last ones of the write.
    pub(super) fn push_publishes(&mut self, batch: PendingBatch) {
        let first = &batch.publishes[0];
        let copy = first.queues.as_ref().and_then(|queues| queues.copy.log());
        let appends = usize::from(first.record.log().is_some()) + usize::from(copy.is_some());
        self.push_commit(LogCommit::Publishes(Box::new(batch)), appends);
    }

    /// Adds publishes that share one append (ADR 48). `records` has the encoded record of each.
    pub(super) fn push_batched(
        &mut self,
        log: LogId,
        batch: PendingBatch,
        records: Vec<StoredRecord>,
    ) {
        let first = &batch.publishes[0];
        let mut targets = Vec::new();
        // Either all publishes of a batch have queues or none has, so the first decides.
        if first.queues.is_some() {
            self.mode = WriteMode::Durable;
            targets.reserve(records.len());
            for (publish, record) in batch.publishes.iter().zip(0..) {
                targets.extend(references(record, publish.durable_queues()));
            }
        }

        self.stored += records.len();
        let rules = first.stream().and_then(|stream| stream.rules.clone());
        self.ops.push(Op::Append(Append { rules, ..append(log, Body::Records(records), targets) }));
        self.push_publishes(batch);
    }

    /// Adds the append of a client's batch, without decoding it. Each durable queue gets references
    /// to the records at `indexes`. They refer to a copy in the spool if the stream is volatile or
    /// changes the subject, or if there is no `placement` and thus no append to the stream.
    pub(super) fn push_batch(
        &mut self,
        cx: &RequestContext<'_>,
        mut pending: PendingAppend,
        indexes: Range<u32>,
        placement: Option<BatchPlacement>,
    ) {
        let mut queue_references = Vec::with_capacity(indexes.len() * pending.durable.len());
        if !pending.durable.is_empty() {
            self.mode = WriteMode::Durable;
            queue_references
                .extend(indexes.clone().flat_map(|index| references(index, &pending.durable)));
        }
        self.references += queue_references.len();

        let first_op = self.ops.len();
        if let Some(BatchPlacement { rules, transformed, is_volatile, producer }) = placement {
            let needs_spool = is_volatile || transformed.is_some();
            let references_to_stream =
                if needs_spool { Vec::new() } else { std::mem::take(&mut queue_references) };
            let (subject, bytes) =
                transformed.unwrap_or_else(|| (pending.subject.clone(), pending.batch.clone()));
            let body = Body::Batch { bytes, subject, producer };
            self.ops.push(Op::Append(Append {
                rules,
                ..append(pending.log, body, references_to_stream)
            }));
        }

        // The references that the stream's append has not taken go to a copy in the spool.
        if !queue_references.is_empty() {
            let log = spool_log(cx, &Address::shared(pending.subject.clone()));
            let subject = pending.subject.clone();
            let body = Body::Batch { bytes: pending.batch.clone(), subject, producer: None };
            self.ops.push(Op::Append(append(log, body, queue_references)));
            pending.spool = Some(SpoolCopy { log, skipped: indexes.start });
        }
        self.push_commit(LogCommit::Append(Box::new(pending)), self.ops.len() - first_op);
    }

    /// Adds the append of a message that is stored without being routed.
    pub(super) fn append_copy(&mut self, log: LogId, message: &Message, rules: WriteRules) {
        let no_queues = &[];
        let mut append = record_append(log, &message.address, &message.record, no_queues);
        rules.apply(&mut append, &message.address);
        self.ops.push(Op::Append(append));
        self.stored += 1;
    }

    /// Adds the append of a batch that is stored without being routed.
    pub(super) fn append_copied_batch(&mut self, log: LogId, subject: Subject, bytes: Bytes) {
        self.stored += storage::batch::count(&bytes) as usize;
        let body = Body::Batch { bytes, subject, producer: None };
        self.ops.push(Op::Append(append(log, body, Vec::new())));
    }

    /// Adds the copies to which the last `appends` appends belong.
    pub(super) fn push_copies(&mut self, copies: CopiedRecords, appends: usize) {
        self.push_commit(LogCommit::Copied(Box::new(copies)), appends);
    }

    /// Adds a record to which the last `appends` appends belong.
    fn push_commit(&mut self, commit: LogCommit, appends: usize) {
        self.records.push(PendingRecord { commit, appends });
    }
}

/// Converts a routed message to a publish that is not stored yet. Its queues are divided into
/// `durable` ones, which get a stored reference, and `transient` ones, which keep it in memory.
#[inline(always)]
pub(super) fn pending_publish(routed: RoutedPublish, is_captured: bool) -> PendingPublish {
    let RoutedPublish { reply_to, message, route, targets, chained_routes, dead_letter } = routed;
    let is_stored = is_captured || message.record.is_persistent();
    let mut publish = PendingPublish::unstored(message, route, chained_routes);
    publish.reply_to = reply_to;

    let QueueTargets { mut accepted, rejected, reservation, .. } = targets;
    if !accepted.is_empty() || rejected || dead_letter.is_some() {
        // The list is split only if it has both kinds, which saves an allocation otherwise.
        let durable_count = accepted.iter().filter(|to| is_stored_in(to, is_stored)).count();
        let transient = if durable_count == 0 {
            std::mem::take(&mut accepted)
        } else if durable_count == accepted.len() {
            Vec::new()
        } else {
            accepted.extract_if(.., |to| !is_stored_in(to, is_stored)).collect()
        };
        let durable = accepted;

        let queues = QueuedPublish {
            durable,
            transient,
            rejected,
            reservation,
            dead_letter,
            ..QueuedPublish::default()
        };
        publish.queues = Some(Box::new(queues));
    }
    publish
}

/// Sets or clears the subject from before a transform. A borrowed record is copied only
/// if that changes it.
#[inline]
fn set_published_subject(record: &mut Cow<'_, Record>, published: Option<&Subject>) {
    let current =
        record.properties.as_ref().and_then(|properties| properties.published_subject.as_ref());
    if current != published {
        record.to_mut().properties_mut().published_subject = published.cloned();
    }
}

/// Keeps a record from running as a schedule unless a client was authorized to publish it as one.
/// The record keeps its headers.
fn disable_unauthorized_schedule(
    cx: &RequestContext<'_>,
    address: &Address,
    record: &mut Cow<'_, Record>,
    is_rerouted: bool,
) {
    let has_author = record.properties.as_ref().is_some_and(|all| all.schedule_author.is_some());
    if (is_rerouted || !has_author)
        && parse_schedule(&cx.shared.protocols.0, address, record).is_some()
    {
        let properties = record.to_mut().properties_mut();
        properties.raw = None;
        properties.schedule_author = None;
    }
}

/// Returns the spool log for a message that only queues reference.
pub(super) fn spool_log(cx: &RequestContext<'_>, address: &Address) -> LogId {
    let spools = &cx.shared.spools;
    let seed = match address {
        Address::Subject(_, subject) => hash(subject.as_bytes()),
        Address::Queue(name) => hash(name),
    };
    #[expect(clippy::cast_possible_truncation, reason = "the remainder is below the count")]
    spools[(seed % spools.len() as u64) as usize]
}

fn record_append(log: LogId, to: &Address, record: &Record, queues: &[QueueTarget]) -> Append {
    let subject = match to {
        Address::Subject(_, subject) => subject.clone(),
        Address::Queue(_) => Subject::default(),
    };
    let tail = storage::record::encode(to, record);
    let body = Body::Record(StoredRecord { subject, timestamp_ms: record.timestamp_ms, tail });
    append(log, body, references(0, queues).collect())
}

fn append(log: LogId, body: Body, targets: Vec<RefTarget>) -> Append {
    Append { log, body, targets, dedup_id: None, rules: None }
}

/// Returns the references of queues to the record with the given index in its append.
fn references(record: u32, queues: &[QueueTarget]) -> impl Iterator<Item = RefTarget> {
    queues.iter().map(move |to| RefTarget { record, queue: to.queue.log(), priority: to.priority })
}
