//! The produce path: validates a client's record batch and appends it. [`super::commit`] delivers
//! its records to the subscribers and queues of its subject.
//!
//! A view presents one subject of another stream as a topic, and a filter view all subjects that
//! match a filter. To promote a view is to replace it by a stream of its own.

use std::sync::Arc;

use broker_api::{
    Append, ConnId, Durability, Limit, RecordRules, Reply, RequestError, StreamDeclaration,
};
use bytes::Bytes;
use catalog::{Catalog, Stream, View};
use model::filter::Filter;
use model::limits::{STREAM_SIZE_SETTING, SizeLimit};
use model::record::Address;
use model::subject::Subject;
use security::{Action, Denial, ResourceKind};
use storage::batch::{BatchError, BatchHeader, CheckLimits, CheckedBatch};
use storage::compression::{DecodeError, DecodeLimits};
use storage::record::with_published_subject;
use storage::{LogId, batch};

use super::builder::{BatchPlacement, WriteBuilder, references_max};
use super::reply::{reject_batch, too_large};
use super::transaction::TransactionTarget;
use crate::broker::borrow::StreamHandler;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::stream::filter_view::addressed_records;
use crate::context::Context;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::write_scope::CrossScopeWrite;
use crate::drops::DropLocation;
use crate::limits::owners::ResourceOwners;
use crate::publish::pending::PendingAppend;
use crate::request_context::RequestContext;
use crate::routing::target::{LOG_DEFAULT_MODE, append_rules, hash, subject_of_stream};
use crate::streams::gate::Access;
use crate::streams::registry::{
    StreamOrView, find_filter_view, find_stream, is_stream_queue, stream_name,
};

/// Maximum size of the decompressed records of a batch, in bytes and as a percentage of the memory
/// budget. The size bounds the time for which one batch occupies a worker.
const DECOMPRESSED_BYTES_MAX: usize = 16 << 20;
const DECOMPRESSED_SHARE: u64 = 10;
/// Maximum memory for the decoded records of a batch, as a percentage of the memory budget.
const DECODED_SHARE: u64 = 20;
/// Maximum number of invalid records that an error lists.
const LISTED_RECORDS_MAX: usize = 1_000;

/// The log that a batch is appended to, and the limits that apply.
struct PartitionTarget {
    log: LogId,
    subject: Subject,
    /// The subject in the stream, if the stream's transform applies.
    stored_subject: Option<Subject>,
    placement: BatchPlacement,
    /// The log is shared with other topic names.
    is_view: bool,
    /// Maximum size of a batch in bytes.
    max_batch_bytes: Option<usize>,
    /// Records without a key are rejected.
    requires_key: bool,
    record_rules: Option<Arc<RecordRules>>,
}

/// The destination of a batch.
enum Resolved {
    Partition(PartitionTarget),
    /// The name of a view of the default stream, which must become a stream first.
    Promotable(Bytes),
    /// The filter of a filter view.
    FilterView(Filter),
}

impl PartitionTarget {
    /// Describes the partition of `stream` whose log is `log`, for a batch that is published to
    /// `subject`. Fails for a stream of counters, which takes no batches.
    fn new(log: LogId, subject: Subject, stream: &Stream) -> Result<Self, RequestError> {
        let retention = &stream.retention;
        let options = &stream.options;
        if options.counter {
            return Err(RequestError::InvalidRecord("the stream only holds counters"));
        }
        let stored_subject = options.transform.as_ref().and_then(|rule| rule.apply(&subject));
        Ok(Self {
            log,
            stored_subject,
            placement: BatchPlacement {
                rules: append_rules(stream),
                // The transformed batch and the producer are set once the batch is validated.
                transformed: None,
                is_volatile: stream.durability == Durability::Memory,
                producer: None,
            },
            subject,
            is_view: false,
            max_batch_bytes: retention.max_message_bytes.map(|bytes| bytes as usize),
            requires_key: retention.cleanup.compacts(),
            record_rules: retention.rules.clone(),
        })
    }
}

impl TenantHandle {
    pub(crate) fn append(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        append: Append,
    ) {
        let stream = append.stream.clone();
        if let Err(error) = self.try_append(cx, reply_to, append) {
            let name = self.broker.inspect(|state| stream_name(&state.catalog, &stream).cloned());
            let location = DropLocation::Stream(name.as_deref().unwrap_or(b"with an unknown id"));
            reject_batch(cx, reply_to, location, error);
        }
    }

    /// Validates a client's batch, applies the rules of its stream, and submits its write. If this
    /// returns an error, the caller sends it to the client.
    fn try_append(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        append: Append,
    ) -> Result<(), RequestError> {
        if let Some(error) = cx.shared.resources.storage_error() {
            return Err(error);
        }

        // Resolve the partition before validating the batch. Validation decompresses it, which is
        // too expensive for a batch that may not be authorized.
        let resolved = self
            .broker
            .inspect(|state| partition_to_write(&state.catalog, &state.owners, cx, &append))?;
        if let Resolved::FilterView(filter) = &resolved {
            return self.decode_for_view(cx, reply_to, &append, filter);
        }

        let (checked, mut partition) =
            self.validate_and_promote(cx, reply_to.conn, &append, resolved)?;
        if partition.placement.is_volatile {
            self.count_unmeasured(cx, append.batch.len());
            if cx.shared.resources.are_memory_streams_full() {
                return Err(RequestError::OverQuota);
            }
        }

        let mut batch = batch::with_max_timestamp(append.batch, checked.max_timestamp_ms);
        if let Some(rules) = &partition.record_rules {
            let limit = partition.max_batch_bytes;
            batch = self.apply_batch_rules(cx, rules, batch, &checked, append.ack_level, limit)?;
        }
        if let Some(stored) = partition.stored_subject.take() {
            // The stream stores the batch under a transformed subject. Add the published subject to
            // its records, because a session that reads them later needs it.
            let added_max = cx.budget().share(DECOMPRESSED_SHARE, DECOMPRESSED_BYTES_MAX);
            let annotated_batch = with_published_subject(&batch, &partition.subject, added_max)
                .map_err(|error| batch_error(cx, error))?;
            partition.placement.transformed = Some((stored, annotated_batch));
        }

        let transaction = append.transaction.map(|transaction| TransactionTarget {
            transaction,
            stream: append.stream,
            partition: append.partition,
        });
        self.append_checked(cx, reply_to, partition, transaction, batch, &checked);
        Ok(())
    }

    /// Replies to a batch for a filter view with its decoded records and their addresses. The view
    /// has no log of its own, so nothing is stored here.
    fn decode_for_view(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        append: &Append,
        filter: &Filter,
    ) -> Result<(), RequestError> {
        if append.transaction.is_some() {
            return Err(RequestError::InvalidRecord("a transaction cannot write to a view"));
        }

        // Limit the total size that one event-loop iteration decodes, because all of its replies
        // are in memory at once. The requests of an iteration have the same `cx.now`.
        let earlier_bytes = match self.decoded_for_views {
            Some((decoded_at, bytes)) if decoded_at == cx.now.instant => bytes,
            Some(_) | None => 0,
        };
        if earlier_bytes > cx.budget().share(DECOMPRESSED_SHARE, DECOMPRESSED_BYTES_MAX) {
            return Err(RequestError::ResourceExhausted);
        }

        let limits = check_limits(cx, &append.batch, None);
        batch::check(&append.batch, &limits).map_err(|error| batch_error(cx, error))?;
        let records = addressed_records(&append.batch, filter)?;
        let bytes: usize =
            records.records.iter().map(|record| size_of_val(record) + record.record.memory()).sum();
        self.decoded_for_views = Some((cx.now.instant, earlier_bytes + bytes));

        self.check_addressed(cx, reply_to.conn, append.ack_level, &records)?;
        cx.reply(reply_to, Reply::Records(records));
        Ok(())
    }

    /// Validates a batch and returns it with the partition that it is appended to. If the target is
    /// a promotable view, this creates the stream that replaces it.
    fn validate_and_promote(
        &self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        append: &Append,
        resolved: Resolved,
    ) -> Result<(CheckedBatch, PartitionTarget), RequestError> {
        let max_batch_bytes = match &resolved {
            Resolved::Partition(partition) => partition.max_batch_bytes,
            Resolved::Promotable(_) | Resolved::FilterView(_) => None,
        };
        if let Some(limit) = max_batch_bytes.filter(|limit| append.batch.len() > *limit) {
            return Err(too_large(cx, SizeLimit { bytes: limit, setting: STREAM_SIZE_SETTING }));
        }

        let mut checked =
            batch::check(&append.batch, &check_limits(cx, &append.batch, max_batch_bytes))
                .map_err(|error| batch_error(cx, error))?;

        // Promote a view only now, so that a malformed batch creates no stream.
        let partition = match resolved {
            Resolved::Partition(partition) => partition,
            Resolved::Promotable(_) | Resolved::FilterView(_) => {
                self.broker.lock().stream_handler().promote_to_write(cx, conn, append)?
            }
        };
        if partition.requires_key && checked.keyless > 0 {
            return Err(RequestError::MissingKeys(keyless_records(&append.batch)));
        }
        if partition.is_view
            && let Some(producer) = &mut checked.producer
        {
            // Producers number their batches per topic name, but a log tracks one sequence per
            // producer id. Mix the subject into the id so that views of one log do not collide.
            producer.id ^= hash(partition.subject.as_bytes()).cast_signed();
        }
        Ok((checked, partition))
    }

    /// Submits the write of a validated batch, together with the references of its durable queues.
    /// It rejects a batch that needs too many references, and passes a transactional one to the
    /// transaction handler.
    fn append_checked(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        PartitionTarget { log, subject, placement, .. }: PartitionTarget,
        transaction: Option<TransactionTarget>,
        batch: Bytes,
        checked: &CheckedBatch,
    ) {
        let route = self.append_route(cx, log, &subject);
        let durable = match &route.queues[..] {
            [] => Vec::new(),
            queues => self.broker.lock().queues.durable_targets(queues),
        };
        if durable.len() * checked.count as usize > references_max(cx) {
            let rejection = RequestError::Limit(Limit::QueueReferencesPerWrite);
            let to = Address::shared(subject);
            return reject_batch(cx, reply_to, DropLocation::Address(&to), rejection);
        }

        let transactional_producer =
            checked.producer.filter(|producer| producer.kind == storage::BatchKind::Transactional);
        add(&cx.shared.counters.messages_in, checked.count as usize);
        // Do not count transactional records for a partition on another shard as stored, because
        // that shard counts them.
        if transactional_producer.is_none() || !cx.shared.shards.is_relay_log(log) {
            add(&cx.shared.counters.stored, checked.count as usize);
        }
        add(&cx.shared.counters.bytes_in, batch.len());
        let queued_records = if route.queues.is_empty() { 0 } else { checked.count as usize };
        cx.sink.count_routed(reply_to.conn, checked.count as usize, queued_records);

        let pending = PendingAppend { reply_to, ..PendingAppend::new(log, subject, batch, route) };
        let placement = BatchPlacement { producer: checked.producer, ..placement };
        if let Some(producer) = transactional_producer {
            // Store the batch without queue references, because queues get the records of a
            // transaction only after it has committed.
            let mut state = self.broker.lock();
            return state.transaction_handler().append_transactional(
                cx,
                transaction,
                &producer,
                pending,
                placement,
            );
        }

        let mut write = WriteBuilder::new(Some(CrossScopeWrite::QueueReferences), LOG_DEFAULT_MODE);
        let pending = PendingAppend { durable, ..pending };
        write.push_batch(cx, pending, 0..checked.count, Some(placement));
        write.submit(cx.shared, cx.shared.worker_of(log));
    }
}

impl StreamHandler<'_> {
    /// Promotes a view of the default stream to a stream, unless another producer already has, and
    /// returns its partition.
    ///
    /// The stream is kept even if the batch fails, because other publishers are already routed to
    /// it.
    fn promote_to_write(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        append: &Append,
    ) -> Result<PartitionTarget, RequestError> {
        let name = match partition_to_write(self.catalog, self.owners, cx, append)? {
            Resolved::Partition(partition) => return Ok(partition),
            Resolved::Promotable(name) => name,
            Resolved::FilterView(_) => return Err(RequestError::NotFound),
        };

        // Give the new stream the maximum age of the default stream, which held the records so far.
        // An unlimited age becomes the largest number, because `None` would select the default of
        // topics.
        let default = self.catalog.stream(&cx.shared.default_stream.name);
        let max_age_ms =
            default.map(|stream| stream.retention.max_age_ms.unwrap_or(i64::MAX.unsigned_abs()));
        let declaration = StreamDeclaration {
            name,
            partitions: 1,
            retention: broker_api::Retention {
                max_age_ms,
                ..crate::broker::handlers::stream::inherited_retention()
            },
            ..StreamDeclaration::default()
        };

        let mut ops = Vec::new();
        let stream = self.create_stream(cx, &declaration, &mut ops)?;
        cx.reply_after_catalog_change(ops, ReplyTo::silent(conn), Reply::Done);
        writable_partition(self.catalog, self.owners, &stream, append.partition)
    }
}

/// Authorizes a batch and finds its destination: a partition, a filter view, or a view that must be
/// promoted first.
fn partition_to_write(
    catalog: &Catalog,
    owners: &ResourceOwners,
    cx: &RequestContext<'_>,
    append: &Append,
) -> Result<Resolved, RequestError> {
    let permit = cx.permit(catalog, &append.stream, Access::Whole(Action::Publish))?;
    if let Some(view) = find_filter_view(catalog, permit.stream()) {
        let filter = view.filters.first().cloned();
        return filter.map(Resolved::FilterView).ok_or(RequestError::NotFound);
    }

    match find_stream(catalog, permit.stream()).ok_or(RequestError::NotFound)? {
        StreamOrView::Stream(stream)
            if stream.internal || security::is_service_stream(&stream.name) =>
        {
            if let Some(conn) = cx.requester {
                cx.deny(conn, Denial::lacks(Action::Publish, ResourceKind::Stream, &stream.name));
            }
            Err(RequestError::PermissionDenied)
        }
        StreamOrView::Stream(stream) => {
            writable_partition(catalog, owners, &stream, append.partition).map(Resolved::Partition)
        }
        // A view has only partition 0.
        StreamOrView::View(_) if append.partition != 0 => Err(RequestError::NotFound),
        StreamOrView::View(view) => view_to_write(catalog, owners, cx, view),
    }
}

/// Resolves the log for a batch that is written to the view of a subject.
#[inline]
fn view_to_write(
    catalog: &Catalog,
    owners: &ResourceOwners,
    cx: &RequestContext<'_>,
    view: View,
) -> Result<Resolved, RequestError> {
    let capturing = cx.shared.router.target_stream(&view.subject);
    // Write to the stream that captures the subject. Without one, promote the view, unless
    // a filter view includes the subject: a promotion would move it to another partition of
    // that view.
    let mut view_filters = catalog.filter_views().flat_map(|view| &view.filters);
    let target = match &capturing {
        Some(capturing) => &**capturing,
        None if view_filters.any(|filter| filter.matches(&view.subject)) => {
            &cx.shared.default_stream
        }
        None => return Ok(Resolved::Promotable(view.name)),
    };

    let log = target.log(&view.subject, None, None);
    let stream = catalog.stream(&target.name).ok_or(RequestError::NotFound)?;
    owners.check_bytes(&stream.name)?;
    let partition = PartitionTarget::new(log, view.subject, stream)?;
    Ok(Resolved::Partition(PartitionTarget { is_view: true, ..partition }))
}

fn writable_partition(
    catalog: &Catalog,
    owners: &ResourceOwners,
    stream: &Stream,
    partition: u32,
) -> Result<PartitionTarget, RequestError> {
    let log = stream.logs.get(partition as usize).ok_or(RequestError::NotFound)?;
    let subject = subject_of_stream(&stream.name, Some(stream)).ok_or(RequestError::InvalidName)?;
    owners.check_bytes(&stream.name)?;
    if stream.options.no_capture && !is_stream_queue(catalog, &stream.name) {
        return Err(RequestError::InvalidRecord("the stream only holds copies of other streams"));
    }
    PartitionTarget::new(LogId(*log), subject, stream)
}

/// Validates a batch that another cluster has stored, and returns its header and the batch to store.
/// The producer is removed, because its id means nothing here.
pub(super) fn check_copied_batch(
    cx: &RequestContext<'_>,
    sent: &Bytes,
) -> Result<(BatchHeader, Bytes), RequestError> {
    let header = BatchHeader::decode(sent).map_err(|error| batch_error(cx, error))?;
    let plain = batch::without_producer(sent, &header);
    // Ignore the size limit of the stream, which can have been lowered since the batch was written.
    let limits = check_limits(cx, sent, Some(usize::MAX));
    let checked = batch::check(&plain, &limits).map_err(|error| batch_error(cx, error))?;
    let stored = match header.log_append_time() {
        true => batch::with_append_time(&plain, header.max_timestamp_ms),
        false => batch::with_max_timestamp(plain, checked.max_timestamp_ms),
    };
    Ok((header, stored))
}

/// Returns the limits for a client's batch. They also bound the memory that every later reader of
/// the batch needs. `stream_limit` is the stream's own limit on the size of a batch.
fn check_limits(cx: &RequestContext<'_>, sent: &Bytes, stream_limit: Option<usize>) -> CheckLimits {
    let limits = cx.shared.node.get().limits;
    let defaults = CheckLimits::default();
    let stream_bytes = stream_limit.unwrap_or(0).min(limits.max_message_bytes);
    let record_bytes = limits.record_limit().bytes;
    // The limits of the stream and of the protocol count the bytes as they were sent.
    let is_within = stream_limit.is_some() || sent.len() <= record_bytes;

    let decompressed = cx.budget().share(DECOMPRESSED_SHARE, DECOMPRESSED_BYTES_MAX);
    let bytes = decompressed.max(record_bytes.saturating_mul(2)).max(stream_bytes);
    let bytes = bytes.min(defaults.decode.bytes);

    CheckLimits {
        batch_bytes: defaults.batch_bytes.max(stream_bytes),
        message_bytes: if is_within { limits.max_message_bytes } else { record_bytes },
        headers: limits.max_headers,
        decoded_bytes: cx.budget().share(DECODED_SHARE, defaults.decoded_bytes),
        decode: DecodeLimits { bytes, ..defaults.decode },
    }
}

/// Returns the positions of the first records without a key.
fn keyless_records(batch: &Bytes) -> Vec<u32> {
    let records = (0..).zip(batch::records(batch).unwrap_or_default());
    let keyless = records.filter(|(_, record)| record.key.is_none());
    keyless.map(|(index, _)| index).take(LISTED_RECORDS_MAX).collect()
}

fn batch_error(cx: &RequestContext<'_>, error: BatchError) -> RequestError {
    match error {
        BatchError::Length | BatchError::Checksum => RequestError::Corrupt,
        BatchError::Magic(_) | BatchError::Codec => RequestError::UnsupportedFormat,
        BatchError::Attributes(_) => {
            RequestError::InvalidRecord("the batch has attributes that clients must not set")
        }
        BatchError::Count => RequestError::InvalidRecord("record counts do not match"),
        BatchError::Record => RequestError::InvalidRecord("malformed record"),
        BatchError::Producer => RequestError::InvalidRecord("malformed producer fields"),
        BatchError::TooManyHeaders(_) => {
            RequestError::InvalidRecord("a record has more headers than limits.max_headers allows")
        }
        // Report both as a size error, because the Java producer then splits the batch and sends
        // its parts. Name the node's setting if that is the limit which was exceeded.
        BatchError::TooLarge(limit) | BatchError::Compression(DecodeError::TooLarge(limit)) => {
            let record_limit = cx.shared.node.get().limits.record_limit();
            if limit == record_limit.bytes {
                too_large(cx, record_limit)
            } else {
                RequestError::TooLarge(limit)
            }
        }
        BatchError::Compression(DecodeError::Invalid | DecodeError::Unsupported) => {
            RequestError::InvalidRecord("records cannot be decompressed")
        }
    }
}
