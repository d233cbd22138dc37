//! Stores several records and a bookmark in one partition with one write (ADR 54).
//!
//! After the commit, each published record continues like a publish that had its own write.
//!
//! A bookmark is a versioned value in which the writer keeps its progress. Published records are
//! routed to subscribers and queues, whereas copied records come from another stream.

use std::ops::Range;
use std::sync::Arc;

use broker_api::{
    BOOKMARK_BYTES_MAX, BOOKMARK_KEY_BYTES_MAX, Bookmark, BoxedExtras, ConnId, FindPartition,
    Limit, Message, NewRecord, PartitionRef, Publish, ReadBookmark, Reply, RequestError, Rollup,
    StreamViolation, StreamWrite, TargetPartition, WRITE_BYTES_MAX, WRITE_RECORDS_MAX,
    WriteRecords, WriteTarget, Written, WrittenRecord,
};
use bytes::Bytes;
use catalog::{Catalog, Stream};
use hashbrown::HashSet;
use model::record::{Address, Record};
use security::{Action, Denial, Permissions};
use storage::{Committed, FailedCondition, LogId, Op, SubmitError, WriteMode};

use super::builder::WriteBuilder;
use super::persist::target_log;
use super::produce::check_copied_batch;
use super::reply::{reject_write, too_large};
use super::retry::RETRIES_MAX;
use super::route::RoutedPublish;
use super::select_queues::select_queues;
use crate::auth::denies;
use crate::auth::permissions::{check_publish_address, is_inbox};
use crate::broker::borrow::StreamHandler;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::access::admission::{Lifetime, ROW_BYTES};
use crate::broker::handlers::access::authorize_schedule::reset_broker_properties;
use crate::context::message::detach;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::tables::{SPOOL, write_error};
use crate::context::write_scope::CrossScopeWrite;
use crate::context::{Context, EventContext};
use crate::event::{BrokerEvent, EventKind};
use crate::publish::fan_out::LogCommit;
use crate::publish::pending::PublishOptions;
use crate::publish::pending_records::{CopiedRecords, PendingRecords};
use crate::publish::write::WriteEffect;
use crate::queues::dispatch::QueueTargets;
use crate::request_context::{RequestContext, routing_headers_of};
use crate::routing::bindings::declared_name;
use crate::routing::conditional::resolve_header_bindings;
use crate::routing::router::{Route, count_receivers};
use crate::routing::target::{LOG_DEFAULT_MODE, TargetStream, subject_of_stream, target_stream_of};
use crate::streams::bookmarks::{self, BookmarkWrite};
use crate::streams::gate::{Access, Permit};
use crate::streams::registry::stream_name;
use crate::streams::schedules::parse_schedule;
use crate::streams::write_rules::WriteRules;

/// The number of headers that the server can add to a record that it copies, beyond a client's limit.
const ADDED_HEADERS_MAX: usize = 4;
/// The assumed size of the batch that a read of a bookmark from the disk returns, in bytes.
const BOOKMARK_READ_BYTES: usize = 1 << 20;
const WRONG_STREAM: RequestError = RequestError::Stream(StreamViolation::WrongStream);
const NOT_STORABLE: RequestError =
    RequestError::InvalidRecord("the address of a record is not a subject that a stream can store");

/// The partition of a write.
struct Destination {
    log: LogId,
    partition: TargetPartition,
    stream: Arc<TargetStream>,
}

impl Destination {
    /// Returns `true` if the stream is a copy of a topic in another cluster.
    fn mirrors_external_topic(&self) -> bool {
        self.stream.record_rules.as_ref().is_some_and(|rules| rules.is_copy)
    }

    /// Checks that the partition takes a [`WriteTarget::Copy`]. The default stream does not, and
    /// the copy of an external topic takes only batches. That applies even to a write without
    /// records, because it could move the end of the log.
    fn check_takes_copied_records(&self) -> Result<(), RequestError> {
        if self.partition.is_default || self.mirrors_external_topic() {
            return Err(RequestError::Reserved);
        }
        Ok(())
    }
}

/// Returns `true` if a request has a condition on a subject. The engine may have to look the
/// subject up first, and the request is then repeated.
#[inline]
fn may_need_retry(request: &WriteRecords) -> bool {
    let mut conditions = request.records.iter().filter_map(|new| new.write.as_ref());
    conditions.any(|write| write.expected_subject_end.is_some())
}

impl StreamHandler<'_> {
    /// Reserves a bookmark, if there is memory for it.
    fn begin_bookmark(
        &mut self,
        cx: &RequestContext<'_>,
        log: LogId,
        bookmark: &Bookmark,
    ) -> Result<BookmarkWrite, RequestError> {
        let write = self.bookmarks.begin_write(cx.engine(), log, bookmark)?;
        if write.growth > 0
            && let Err(error) =
                self.admission().admit(cx, Lifetime::Shared, ROW_BYTES + write.growth)
        {
            self.bookmarks.end_write(&write);
            return Err(error);
        }
        Ok(write)
    }
}

fn partition_log<'a>(
    catalog: &'a Catalog,
    permit: Permit<'_>,
    partition: u32,
) -> Result<(&'a Stream, LogId), RequestError> {
    let name = stream_name(catalog, permit.stream()).filter(|name| *name != SPOOL);
    let stream = name.and_then(|name| catalog.stream(name));
    let stream = stream.ok_or(RequestError::NotFound)?;
    let log = stream.logs.get(partition as usize).ok_or(RequestError::NotFound)?;
    Ok((stream, LogId(*log)))
}

fn subjects_of(records: &[NewRecord]) -> Vec<&model::subject::Subject> {
    let subjects = records.iter().filter_map(|new| match &new.to {
        Address::Subject(_, subject) => Some(subject),
        Address::Queue(_) => None,
    });
    subjects.collect()
}

fn write_destination(
    catalog: &Catalog,
    permit: Permit<'_>,
    partition: u32,
) -> Result<Destination, RequestError> {
    let (stream, log) = partition_log(catalog, permit, partition)?;
    let partition = TargetPartition {
        name: stream.name.clone(),
        id: stream.id,
        partition,
        partitions: u32::try_from(stream.logs.len()).unwrap_or(u32::MAX),
        is_default: stream.internal,
        options: None,
    };
    Ok(Destination { log, partition, stream: Arc::new(target_stream_of(stream)) })
}

/// Returns those [`NewRecord::skipped`] offsets that lie between the end of a log and its new records.
fn passed_offsets(cx: &RequestContext<'_>, log: LogId, records: &[NewRecord]) -> Vec<Range<u64>> {
    let mut passed = Vec::new();
    if records.iter().all(|new| new.skipped.is_empty()) {
        return passed;
    }

    let mut next = cx.engine().bounds(log).map_or(0, |bounds| bounds.end);
    for new in records {
        let Some(offset) = new.offset else { break };
        let within = new.skipped.iter().map(|range| range.start.max(next)..range.end.min(offset));
        passed.extend(within.filter(|range| !range.is_empty()));
        next = offset.saturating_add(1);
    }
    passed
}

/// Adds batches that were copied from another cluster to a write, each at its original offset, and
/// advances the log to `end`. `is_first_write` is `true` for the first write of the copy, which
/// creates its bookmark.
fn plan_batches(
    cx: &RequestContext<'_>,
    to: &Destination,
    batches: &[Bytes],
    end: u64,
    is_first_write: bool,
    write: &mut WriteBuilder,
) -> Result<(), RequestError> {
    let has_records_in_older_log = to.stream.promoted.is_some();
    if !to.mirrors_external_topic() || has_records_in_older_log {
        return Err(RequestError::InvalidRecord(
            "the stream is not a copy, or its subject had messages before it was created",
        ));
    }

    let subject = subject_of_stream(&to.stream.name, None).ok_or(RequestError::InvalidName)?;
    let log = to.log;
    let mut next_offset = 0;
    let mut bytes = 0;
    let mut first_offset = end;
    for sent in batches {
        let (header, batch) = check_copied_batch(cx, sent)?;
        if header.base < next_offset || header.last() >= end {
            return Err(RequestError::InvalidRecord("the offsets of the records must ascend"));
        }
        next_offset = header.last() + 1;
        bytes += batch.len();
        first_offset = first_offset.min(header.base);
        // Move the end of the log forward, so that the append gets the batch's original offset.
        write.ops.push(Op::Advance { log, end: header.base, is_exact: true });
        write.append_copied_batch(log, subject.clone(), batch);
        add(&cx.shared.counters.messages_in, header.count as usize);
    }
    write.ops.push(Op::Advance { log, end, is_exact: true });

    // In an empty log, the offsets before the first new record would become out of range, and a
    // consumer with such an offset would by default skip the whole partition. Mark them as skipped,
    // so that they stay valid as in the other cluster.
    if let Some(bounds) = cx.engine().bounds(log)
        && bounds.records == 0
        && bounds.end < first_offset
        && !is_first_write
    {
        let skipped = bounds.end..first_offset;
        write.ops.push(Op::NoteSkipped { log, ranges: vec![skipped] });
    }

    let stream = to.stream.clone();
    // The batches are not decoded into messages. The commit fills in the result.
    let messages = Vec::new();
    let result = Ok(Committed::default());
    write.push_copies(CopiedRecords { log, stream, messages, result, bytes }, batches.len());
    Ok(())
}

/// Returns an operation that changes nothing, but fails its write if `log` has been deleted.
fn require_log_op(log: LogId) -> Op {
    Op::Advance { log, end: 0, is_exact: false }
}

impl TenantHandle {
    /// Checks the permissions of a write. Published records need those of a publish.
    pub(crate) fn check_write(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        permissions: &Permissions,
        write: &WriteRecords,
    ) -> Result<(), Denial> {
        // Check only as many records as a write can have. A larger request is rejected later
        // anyway.
        let records = &write.records[..write.records.len().min(WRITE_RECORDS_MAX)];
        self.check_written_schedules(cx, permissions, records)?;

        match &write.target {
            WriteTarget::Copy { partition, origin, .. } => {
                let reply_addresses = records
                    .iter()
                    .filter_map(|new| new.record.properties.as_ref()?.reply_to.as_ref());
                for to in reply_addresses.filter(|to| !is_inbox(to)) {
                    denies::check_address(permissions, Action::Publish, to)?;
                }
                let subjects = subjects_of(records);
                self.permission_handler().check_access(
                    permissions,
                    &partition.stream,
                    Access::Copy(*origin, &subjects),
                )
            }
            WriteTarget::Batches { partition, .. } => self.permission_handler().check_stream(
                permissions,
                Action::Publish,
                &partition.stream,
            ),
            // Without records there is no subject to check, so check the stream itself.
            WriteTarget::Publish(Some(partition)) if records.is_empty() => self
                .permission_handler()
                .check_stream(permissions, Action::Publish, &partition.stream),
            WriteTarget::Publish(_) => records.iter().try_for_each(|new| {
                check_publish_address(permissions, &new.to)?;
                if !denies::restricts_routes(permissions) {
                    return Ok(());
                }
                let publish = Publish::new(new.to.clone(), new.record.clone());
                self.check_publish_denies(cx, Some(conn), permissions, &new.to, &publish)
            }),
        }
    }

    /// Replies with the bookmark that a writer has stored in a partition, or with a page of its
    /// entries. This needs the permission to publish to the stream.
    pub(crate) fn read_bookmark(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        read: &ReadBookmark,
    ) {
        let PartitionRef { stream, partition } = &read.partition;
        let log = self.broker.inspect(|state| {
            let permit = cx.permit(&state.catalog, stream, Access::Whole(Action::Publish))?;
            partition_log(&state.catalog, permit, *partition).map(|(_, log)| log)
        });
        let log = match log {
            Ok(log) => log,
            Err(error) => return cx.reject(reply_to, error),
        };

        if let Some(from) = &read.entries_from {
            let page = bookmarks::read_entries(cx.engine(), log, &read.key, from);
            return cx.reply(reply_to, Reply::Bookmark(Some(page)));
        }
        if let Ok(found) = bookmarks::read(cx.engine(), log, &read.key) {
            return cx.reply(reply_to, Reply::Bookmark(found));
        }

        // A read that fails here is repeated on a reader thread, which can wait for the disk.
        let key = Bytes::copy_from_slice(&read.key);
        cx.load_reply(reply_to, BOOKMARK_READ_BYTES, move |engine, _| {
            let failed = Reply::Error(RequestError::StorageUnavailable);
            bookmarks::read(engine, log, &key).map_or(failed, Reply::Bookmark)
        });
    }

    pub(crate) fn find_partition(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        FindPartition { to, key }: FindPartition,
    ) {
        let mut message = Message::new(to, Record { key, ..Record::default() }, None);
        let reply = match self.target_of(cx, &mut message) {
            Ok(Destination { partition, stream, .. }) => {
                let options = Some(Box::new((*stream.options).clone()));
                Reply::Partition(TargetPartition { options, ..partition })
            }
            Err(_) => Reply::Error(RequestError::NotFound),
        };
        cx.reply(reply_to, reply);
    }

    /// Returns the route and the log of a published record. The record is persistent, because its
    /// writer is told that it is stored.
    fn route_record(
        &mut self,
        cx: &RequestContext<'_>,
        message: &mut Message,
    ) -> Result<(Arc<Route>, LogId), RequestError> {
        let Address::Subject(exchange, _) = &message.address else { return Err(NOT_STORABLE) };
        if declared_name(exchange).is_some() {
            return Err(NOT_STORABLE);
        }
        let route = self.route(cx, &message.address);
        message.record.make_persistent();
        let (log, _) = target_log(cx, message, &route, || None);
        Ok((route, log.ok_or(NOT_STORABLE)?))
    }

    /// Returns the partition that would store a published message.
    fn target_of(
        &mut self,
        cx: &RequestContext<'_>,
        message: &mut Message,
    ) -> Result<Destination, RequestError> {
        let (route, log) = self.route_record(cx, message)?;
        let stream = route.stream.as_ref().unwrap_or(&cx.shared.default_stream);
        let partition = (0..)
            .zip(&stream.logs)
            .find(|(_, partition_log)| **partition_log == log)
            .map_or(0, |(partition, _)| partition);
        let stream = broker_api::StreamRef::Name(stream.name.clone());
        write_destination(
            &self.broker.lock().catalog,
            Permit::already_authorized(&stream),
            partition,
        )
    }

    /// Executes a write. `retries` is the number of times that it was submitted before.
    pub(crate) fn write_records(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        write: WriteRecords,
        retries: u8,
    ) {
        if let Err(error) = self.submit_records(cx, reply_to, write, retries) {
            reject_write(cx, reply_to, error);
        }
    }

    /// Checks a request, and submits its records and its bookmark as one write.
    fn submit_records(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        mut request: WriteRecords,
        retries: u8,
    ) -> Result<(), RequestError> {
        let conn = reply_to.conn;
        let bytes = check_limits(cx, &request)?;
        // Reset the properties only in the first attempt. That needs the client's connection, which
        // can be closed before a retry.
        if retries == 0 {
            reset_properties(cx, conn, &mut request.records);
        }
        let retry = if may_need_retry(&request) { Some((request.clone(), retries)) } else { None };

        let WriteRecords { target, records, bookmark } = request;
        let to = self.resolve_write_target(cx, &target, &records)?;
        self.check_write_quota(cx, &to, &records, bytes)?;
        let count = records.len();

        let mode = if to.stream.is_volatile { LOG_DEFAULT_MODE } else { WriteMode::Durable };
        let mut write = WriteBuilder::new(Some(CrossScopeWrite::Records), mode);
        // A bookmark must not outlive its stream.
        write.ops.push(require_log_op(to.log));

        match target {
            WriteTarget::Publish(named_partition) => {
                for record in records {
                    self.plan_record(cx, conn, &to, named_partition.is_some(), record, &mut write)?;
                }
            }
            WriteTarget::Batches { batches, end, .. } => {
                debug_assert!(records.is_empty(), "a write has either batches or records");
                let creates_bookmark =
                    bookmark.as_ref().is_some_and(|bookmark| bookmark.expected_version == Some(0));
                plan_batches(cx, &to, &batches, end, creates_bookmark, &mut write)?;
            }
            WriteTarget::Copy { end, .. } => {
                to.check_takes_copied_records()?;
                let messages = self.plan_copies(cx, conn, &to, records, &mut write)?;
                if let Some(end) = end {
                    write.ops.push(Op::Advance { log: to.log, end, is_exact: false });
                }

                let log = to.log;
                let stream = to.stream.clone();
                // The commit fills in the result.
                let result = Ok(Committed::default());
                write.push_copies(CopiedRecords { log, stream, messages, result, bytes }, count);
                cx.sink.count_routed(conn, count, 0);
            }
        }

        let mut bookmark_write = None;
        if let Some(bookmark) = &bookmark {
            let row = self.broker.lock().stream_handler().begin_bookmark(cx, to.log, bookmark)?;
            write.ops.extend(row.ops(cx.engine(), bookmark));
            bookmark_write = Some(row);
        }

        add(&cx.shared.counters.messages_in, count);
        add(&cx.shared.counters.bytes_in, bytes);
        let Destination { log, partition, .. } = to;
        let pending = PendingRecords { reply_to, log, partition, bookmark: bookmark_write, retry };
        write.effect = WriteEffect::Records(Box::new(pending));
        self.submit_in_order(cx, Some(conn), write, cx.shared.worker_of(log));
        Ok(())
    }

    /// Checks the storage quotas, after counting the records of a stream in memory. A write without
    /// records and bytes always passes.
    #[inline]
    fn check_write_quota(
        &mut self,
        cx: &mut RequestContext<'_>,
        to: &Destination,
        records: &[NewRecord],
        bytes: usize,
    ) -> Result<(), RequestError> {
        if to.stream.is_volatile {
            self.count_unmeasured(cx, records.iter().map(|new| new.record.size()).sum());
        }
        if (!records.is_empty() || bytes > 0)
            && self.is_over_quota(cx, &to.stream, &PublishOptions::default())
        {
            return Err(RequestError::OverQuota);
        }
        Ok(())
    }

    /// Returns the partition that a write names, or else the one of its first record.
    fn resolve_write_target(
        &mut self,
        cx: &RequestContext<'_>,
        target: &WriteTarget,
        records: &[NewRecord],
    ) -> Result<Destination, RequestError> {
        match target {
            WriteTarget::Copy { partition, origin, .. } => {
                let subjects = subjects_of(records);
                let catalog = &self.broker.lock().catalog;
                let permit =
                    cx.permit(catalog, &partition.stream, Access::Copy(*origin, &subjects))?;
                write_destination(catalog, permit, partition.partition)
            }
            WriteTarget::Batches { partition, .. } => {
                let catalog = &self.broker.lock().catalog;
                let permit =
                    cx.permit(catalog, &partition.stream, Access::Whole(Action::Publish))?;
                write_destination(catalog, permit, partition.partition)
            }
            // Published records are authorized by their subjects.
            WriteTarget::Publish(Some(PartitionRef { stream, partition })) => {
                let catalog = &self.broker.lock().catalog;
                write_destination(catalog, Permit::already_authorized(stream), *partition)
            }
            WriteTarget::Publish(None) => {
                let first = records.first().ok_or(WRONG_STREAM)?;
                // Route a message with only the address and the key, which decide the partition.
                let record = Record { key: first.record.key.clone(), ..Record::default() };
                self.target_of(cx, &mut Message::new(first.to.clone(), record, None))
            }
        }
    }

    /// Routes a record, and adds it to a write. `names_partition` is `true` if the request has
    /// named the partition.
    fn plan_record(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        to: &Destination,
        names_partition: bool,
        new: NewRecord,
        write: &mut WriteBuilder,
    ) -> Result<(), RequestError> {
        if new.offset.is_some() {
            return Err(RequestError::InvalidRecord("only a copied record can have an offset"));
        }

        let mut message = Message::new(new.to, new.record, Some(conn));
        let (route, log) = self.route_record(cx, &mut message)?;
        // The record must be routed to the partition of the write. If the request has named a
        // partition of a stream with a single subject, any partition of that stream will do.
        let accepts_any_key = names_partition && to.stream.single_subject;
        let belongs_to_partition =
            log == to.log || (accepts_any_key && to.stream.logs.contains(&log));
        if !belongs_to_partition {
            return Err(WRONG_STREAM);
        }

        // Follow the bindings that depend on the message, which can lead to the routes of further
        // exchanges (`chained_routes`).
        let routing_headers = routing_headers_of(cx, &route, &message);
        let (queues, chained_routes) =
            resolve_header_bindings(&route, &routing_headers, Some(&message.record));
        let targets = match queues.is_empty() {
            true => QueueTargets::default(),
            false => self.broker.inspect(|state| {
                select_queues(&state.queues, &state.reorder, cx, &queues, &mut message)
            })?,
        };
        // A full queue fails the write only if nothing else takes the message. Otherwise the
        // client's retry would repeat it for the stream and the other receivers (ADR 104).
        if targets.rejected
            && route.stream.is_none()
            && count_receivers(&route, &chained_routes, targets.accepted.len()) == 0
        {
            return Err(RequestError::Limit(Limit::MessagesPerQueue));
        }

        self.admit_record(cx, to, &mut message)?;
        if route.stores_sender {
            self.add_sender(cx, &mut message);
        }

        let reply_to = Some(ReplyTo::silent(conn));
        let message = Arc::new(message);
        let routed =
            RoutedPublish { reply_to, message, route, targets, chained_routes, dead_letter: None };
        let options = PublishOptions {
            extras: BoxedExtras::of_write(new.write),
            ..PublishOptions::default()
        };
        let publish = self.plan_message(cx, write, routed, Some(to.log), &options)?;
        write.push_publish(publish);
        Ok(())
    }

    /// Adds the appends of copied records to a write, and returns their messages.
    fn plan_copies(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        to: &Destination,
        records: Vec<NewRecord>,
        builder: &mut WriteBuilder,
    ) -> Result<Vec<Message>, RequestError> {
        let ascends = |pair: &[NewRecord]| match (pair[0].offset, pair[1].offset) {
            (Some(previous), Some(next)) => previous < next,
            // Either all records have an offset, or none has one.
            (previous, next) => previous.is_none() && next.is_none(),
        };
        if !records.windows(2).all(ascends) {
            return Err(RequestError::InvalidRecord("the offsets of the records must ascend"));
        }

        let mut messages = Vec::with_capacity(records.len());
        // Collect the gaps between the records that the writer has declared as skipped offsets.
        let skipped = passed_offsets(cx, to.log, &records);
        for NewRecord { to: address, record, offset, write, .. } in records {
            let mut message = Message::new(address, record, None);
            if message.subject().is_none() {
                return Err(NOT_STORABLE);
            }
            self.admit_record(cx, to, &mut message)?;
            let has_session_state = false;
            self.admit_stored(cx, &message, Some(to.log), has_session_state)?;
            if write.as_ref().is_some_and(|write| write.rollup == Some(Rollup::All)) {
                self.check_purge(cx, conn, &to.stream).map_err(RequestError::Stream)?;
            }

            if let Some(end) = offset {
                // Advance the log to the record's offset. The offsets ascend, so only the first one
                // must be checked against the end of the log.
                let is_first_record = messages.is_empty();
                builder.ops.push(Op::Advance { log: to.log, end, is_exact: is_first_record });
            }
            let rules = WriteRules::unchecked(&to.stream, write.as_deref());
            builder.append_copy(to.log, &message, rules);
            messages.push(message);
        }

        if !skipped.is_empty() {
            builder.ops.push(Op::NoteSkipped { log: to.log, ranges: skipped });
        }
        Ok(messages)
    }

    /// Checks the stream's limits for a record, and prepares it to outlive the request.
    fn admit_record(
        &mut self,
        cx: &RequestContext<'_>,
        to: &Destination,
        message: &mut Message,
    ) -> Result<(), RequestError> {
        cx.check_schema_steps()?;
        self.apply_record_rules(cx, &to.stream, &mut message.record)?;
        if message.record.timestamp_ms == 0 {
            message.record.timestamp_ms = cx.now.unix_ms;
        }
        detach(message);
        Ok(())
    }

    /// Replies to the writer, and passes the records on for delivery.
    pub(crate) fn on_records_written(
        &mut self,
        cx: &mut RequestContext<'_>,
        PendingRecords { reply_to, log, partition, bookmark, retry }: PendingRecords,
        result: Result<Vec<LogCommit>, SubmitError>,
    ) {
        if let Some(write) = &bookmark {
            self.broker.lock().bookmarks.end_write(write);
        }
        let commits = match result {
            Ok(commits) => commits,
            Err(error) => return retry_or_reject(cx, reply_to, log, retry, &error),
        };

        let written_record = |appended: &storage::Appended| WrittenRecord {
            offset: appended.base,
            duplicate: appended.duplicate,
        };
        // Collect the position of each record for the reply.
        let mut positions = Vec::new();
        for commit in &commits {
            if let LogCommit::Publishes(batch) = commit {
                positions.extend(batch.appended().first().map(written_record));
            } else if let LogCommit::Copied(copied) = commit {
                positions.extend(copied.appended().iter().map(written_record));
            }
        }

        let bookmark_version = bookmark.map_or(0, |write| write.version);
        self.on_log_commits(cx, commits);
        let written = Written { partition, records: positions, bookmark_version };
        cx.reply(reply_to, Reply::Written(written));
    }
}

/// Resets the properties that only the broker may set, and names the client as the author of
/// each schedule.
#[inline]
fn reset_properties(cx: &RequestContext<'_>, conn: ConnId, records: &mut [NewRecord]) {
    for NewRecord { to, record, .. } in records {
        let author = parse_schedule(&cx.shared.protocols.0, to, record).map(|_| conn);
        reset_broker_properties(cx, record, author);
    }
}

fn is_bookmark_too_large(bookmark: &Bookmark) -> bool {
    let size = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
    let entries = bookmark.entries.iter().map(|(name, value)| name.len() + size(value));
    bookmark.key.len() > BOOKMARK_KEY_BYTES_MAX
        || size(&bookmark.value) + entries.sum::<usize>() > BOOKMARK_BYTES_MAX
}

/// Checks that storage takes writes, and that the request is within the limits that do not depend
/// on the stream. A repeated message id fails it if the record asks for that. Returns the size of
/// the records and batches in bytes.
fn check_limits(cx: &RequestContext<'_>, write: &WriteRecords) -> Result<usize, RequestError> {
    if let Some(error) = cx.shared.resources.storage_error() {
        return Err(error);
    }

    let batches: &[Bytes] =
        if let WriteTarget::Batches { batches, .. } = &write.target { batches } else { &[] };
    let count = write.records.len() + batches.len();
    if count > WRITE_RECORDS_MAX {
        return Err(RequestError::Limit(Limit::RecordsPerWrite));
    }
    if write.bookmark.as_ref().is_some_and(is_bookmark_too_large) {
        return Err(RequestError::Limit(Limit::BytesPerCheckpoint));
    }

    let limits = cx.shared.node.get().limits;
    let mut bytes = batches.iter().map(Bytes::len).sum::<usize>();
    let mut ids = HashSet::new();
    for NewRecord { record, write, .. } in &write.records {
        if record.value.as_ref().map_or(0, Bytes::len) > limits.max_message_bytes {
            return Err(too_large(cx, limits.message_limit()));
        }
        if record.headers.len() > limits.max_headers + ADDED_HEADERS_MAX {
            return Err(RequestError::Limit(Limit::HeadersPerMessage));
        }
        if let Some(StreamWrite { message_id: Some(id), reject_duplicate, .. }) = write.as_deref() {
            let is_duplicate = !ids.insert(id);
            if is_duplicate && *reject_duplicate {
                return Err(RequestError::Stream(StreamViolation::Duplicate));
            }
        }
        bytes += record.size();
    }

    // A single record or batch is exempt, because the writer cannot divide it among writes.
    if bytes > WRITE_BYTES_MAX && count > 1 {
        return Err(RequestError::Limit(Limit::BytesPerWrite));
    }
    Ok(bytes)
}

/// Handles a failed write. If the engine could not evaluate a condition on a subject, this looks
/// the subject up on a reader thread and repeats the write. Otherwise it rejects the write. `retry`
/// holds the request and the number of its retries so far.
fn retry_or_reject(
    cx: &mut RequestContext<'_>,
    reply_to: ReplyTo,
    log: LogId,
    retry: Option<(WriteRecords, u8)>,
    error: &SubmitError,
) {
    let is_unresolved = *error == SubmitError::Condition(FailedCondition::Unresolved);
    let (write, retries) = match retry {
        Some((write, retries)) if is_unresolved && retries < RETRIES_MAX => (write, retries),
        Some(_) | None => return reject_write(cx, reply_to, write_error(error)),
    };

    let events = cx.shared.events.clone();
    let worker = reply_to.conn.worker;
    let loaded_bytes = 0;
    cx.load(loaded_bytes, move |engine, _| {
        let conditions = write.records.iter().filter_map(|new| new.write.as_deref());
        for (filter, _) in
            conditions.filter_map(|condition| condition.expected_subject_end.as_ref())
        {
            // Ignore the result: the engine remembers the offsets that it finds for the retry.
            // After a read error, the retry fails.
            let _ = engine.subjects(log, filter, None, storage::CONDITION_SUBJECTS_MAX);
        }
        // Retry on the writer's own worker, because it tracks the order of the writer's messages.
        let retry = EventKind::RetryWrite(reply_to, Box::new(write), retries + 1);
        events.post(worker, BrokerEvent(retry));
        EventKind::Noop
    });
}
