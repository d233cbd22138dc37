//! Describes the settings and contents of streams, and reads individual records.

use std::sync::Arc;

use broker_api::{
    DELETED_RANGES_MAX, Durability, FoundRecords, GetRecords, InspectStreams, PartitionContents,
    RecordSelector, Reply, RequestError, StreamDeclaration, StreamDetail, StreamDetails,
    StreamPage, StreamRef, StreamSelector, StreamViolation,
};
use catalog::{Catalog, Stream};
use model::filter::Filter;
use security::{Action, Denial, Permissions, ResourceKind};
use storage::{Engine, LogId, ReadError};

use crate::broker::borrow::{PermissionHandler, ReadHandler};
use crate::broker::handlers::publish::transaction::producer_details;
use crate::consumers::SharedConsumers;
use crate::context::Context;
use crate::context::sink::ReplyTo;
use crate::context::tables::SPOOL;
use crate::request_context::RequestContext;
use crate::streams::contents::{fill_bounds, fill_contents};
use crate::streams::gate::{Access, Permit, matched_bytes};
use crate::streams::records::{RecordQuery, reply_bytes_max};
use crate::streams::registry::{has_server_data, stream_name};
use crate::streams::source::{OPTIONAL_READ_WAIT, read_error};

/// Maximum number of partitions per page.
const PAGE_PARTITIONS_MAX: usize = 1_024;
/// Maximum number of mirrors that the description of a partition lists.
const MIRRORS_MAX: usize = 256;
/// The size of the metadata and filters after which a page ends, in bytes.
const PAGE_BYTES_MAX: usize = 1 << 20;

impl PermissionHandler<'_> {
    /// Checks the permissions of an inspection. A page omits the streams that are not allowed.
    pub(crate) fn check_inspect(
        &self,
        permissions: &Permissions,
        inspect: &InspectStreams,
    ) -> Result<(), Denial> {
        let StreamSelector::One(stream, _) = &inspect.selector else { return Ok(()) };
        match inspect.detail {
            // The subjects are a part of the data: in a key-value store they are the keys.
            StreamDetail::Contents { subjects: Some(_), .. } | StreamDetail::Producers => {
                self.check_stream(permissions, Action::Consume, stream)
            }
            StreamDetail::Bounds
            | StreamDetail::Deleted(_)
            | StreamDetail::LocalBytes
            | StreamDetail::Usage
            | StreamDetail::Contents { .. } => self
                .check_stream(permissions, Action::Describe, stream)
                .or_else(|denied| self.check_creator(permissions, stream).ok_or(denied)),
        }
    }

    /// Returns `Some` if a client can describe a stream because it could have created it.
    fn check_creator(&self, permissions: &Permissions, stream: &StreamRef) -> Option<()> {
        let name = stream_name(&self.broker.lock().catalog, stream)?.clone();
        crate::broker::handlers::access::authorize::check_describe(
            permissions,
            ResourceKind::Stream,
            &name,
        )
        .ok()
    }

    /// Checks a read of records. It needs permission to consume the stream or, if it names one
    /// subject, to subscribe to that subject.
    pub(crate) fn check_get(
        &self,
        permissions: &Permissions,
        get: &GetRecords,
    ) -> Result<(), Denial> {
        self.check_access(permissions, &get.stream, access_of(&get.selector))
    }
}

fn access_of(selector: &RecordSelector) -> Access<'_> {
    if let RecordSelector::Last(filter) | RecordSelector::From(filter, _) = selector
        && filter.is_literal()
    {
        return Access::Read(std::slice::from_ref(filter));
    }
    Access::Whole(Action::Consume)
}

impl ReadHandler<'_> {
    /// Describes one partition or a page of partitions. Contents and sizes need a reader thread.
    pub(crate) fn inspect_streams(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        InspectStreams { selector, mut detail }: InspectStreams,
    ) {
        let selected = match &selector {
            StreamSelector::One(stream, partition) => self.broker.inspect(|state| {
                let catalog = &state.catalog;
                let mut selection =
                    select_partition(cx, catalog, &state.consumers, stream, *partition)?;
                if let StreamDetail::Contents { .. } = detail {
                    add_mirrors(cx, catalog, &mut selection);
                }
                Ok(selection)
            }),
            StreamSelector::Page { overlapping, skip, limit } => {
                // The subjects and the deleted offsets are listed only for a single partition.
                if let StreamDetail::Contents { .. } = detail {
                    detail = StreamDetail::Contents { subjects: None, deleted: false };
                }
                let wants_usage = detail == StreamDetail::Usage;
                let state = self.broker.lock();
                select_page(
                    &state.catalog,
                    &state.consumers,
                    cx,
                    overlapping.as_ref(),
                    *skip,
                    *limit,
                    wants_usage,
                )
            }
        };
        let selection = match selected {
            Ok(selection) => selection,
            Err(error) => return cx.reject(reply_to, error),
        };

        let is_single_partition = matches!(selector, StreamSelector::One(..));
        match detail {
            StreamDetail::Producers => {
                let mut producers = Vec::new();
                if is_single_partition {
                    for log in selection.logs.iter().flatten() {
                        producers.extend(producer_details(cx, *log));
                    }
                }
                cx.reply(reply_to, Reply::Producers(producers));
            }
            StreamDetail::Bounds | StreamDetail::Deleted(_) => {
                let page = page_with_offsets(cx, selection, &detail, is_single_partition);
                cx.reply(reply_to, Reply::StreamDetails(page));
            }
            StreamDetail::Contents { .. } | StreamDetail::LocalBytes | StreamDetail::Usage => {
                reply_with_contents(cx, reply_to, selection, detail, is_single_partition);
            }
        }
    }

    /// Replies with the records of a partition that a request selects.
    pub(crate) fn get_records(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        get: GetRecords,
    ) {
        let log = match self.log_for_get(cx, &get) {
            Ok(log) => log,
            Err(error) => return cx.reject(reply_to, error),
        };

        let max_bytes = usize::try_from(get.max_bytes).unwrap_or(usize::MAX);
        let max_bytes = max_bytes.min(reply_bytes_max(cx.budget()));
        let query = RecordQuery { log, selector: get.selector, batch: get.batch, max_bytes };

        // Count the records as traffic only for a client with a network address, which excludes the
        // server's own services.
        let is_traffic = cx.shared.peers.address(reply_to.conn).is_some();
        let tenant_to_count = is_traffic.then(|| Arc::downgrade(cx.shared));
        // The outer error is a failed read, and the inner one is a rejection of the request.
        let to_reply = move |outcome: Result<Result<FoundRecords, _>, ReadError>| match outcome {
            Ok(Ok(found)) => {
                if let Some(shared) = tenant_to_count.and_then(|shared| shared.upgrade()) {
                    shared.counters.add_found(&found.records);
                }
                Reply::Records(found)
            }
            Ok(Err(error)) => Reply::Error(error),
            Err(error) => Reply::Error(read_error(&error)),
        };

        // Try only the lookup of one offset or subject on this worker. Other searches can visit
        // many records, so they run on a reader thread, as does a lookup whose read fails here.
        let is_point_lookup = match &query.selector {
            RecordSelector::Offset(_) => true,
            RecordSelector::Last(filter) => filter.is_literal(),
            RecordSelector::From(..) | RecordSelector::LastPerSubject { .. } => false,
        };
        if is_point_lookup {
            let outcome = query.run(cx.engine(), cx.batches());
            if outcome.is_ok() {
                return cx.reply(reply_to, to_reply(outcome));
            }
        }

        let load_bytes = if query.batch.is_some() { max_bytes } else { 0 };
        cx.load_reply(reply_to, load_bytes, move |engine, cache| {
            to_reply(query.run(engine, cache))
        });
    }

    /// Returns the log that a get reads, if the client and the stream allow the read.
    #[inline]
    fn log_for_get(
        &self,
        cx: &RequestContext<'_>,
        get: &GetRecords,
    ) -> Result<LogId, RequestError> {
        self.broker.inspect(|state| {
            let permit = cx.permit(&state.catalog, &get.stream, access_of(&get.selector))?;
            let (stream, log) = lookup_partition(&state.catalog, permit, get.partition)?;
            match get.direct && !stream.options.allow_direct {
                true => Err(RequestError::Stream(StreamViolation::DirectDenied)),
                false => Ok(log),
            }
        })
    }
}

/// Adds to each selected partition the mirrors that the client can describe.
fn add_mirrors(cx: &RequestContext<'_>, catalog: &Catalog, selection: &mut Selection) {
    for details in &mut selection.page.partitions {
        let mirrors = catalog.mirrors_of(&details.declaration.name);
        details.contents.mirrors = mirrors
            .take(MIRRORS_MAX)
            .filter(|name| cx.can_access_stream(catalog, Action::Describe, name))
            .cloned()
            .collect();
    }
}

/// Returns the page of a selection with the bounds of each partition. Only a single partition
/// gets the further offsets that `detail` asks for.
fn page_with_offsets(
    cx: &RequestContext<'_>,
    mut selection: Selection,
    detail: &StreamDetail,
    is_single_partition: bool,
) -> StreamPage {
    for (partition, log) in selection.page.partitions.iter_mut().zip(selection.logs) {
        // A partition on another shard already has its reported figures.
        let Some(log) = log else { continue };
        if is_single_partition {
            fill_offsets(cx.engine(), log, detail, &mut partition.contents);
        } else {
            fill_bounds(cx.engine(), log, &mut partition.contents);
        }
    }
    selection.page
}

/// Reads the contents and the usage of a selection on a reader thread, and replies. The history is
/// included only in the reply about a single partition.
fn reply_with_contents(
    cx: &mut RequestContext<'_>,
    reply_to: ReplyTo,
    selection: Selection,
    detail: StreamDetail,
    is_single: bool,
) {
    cx.load_reply(reply_to, PAGE_BYTES_MAX, move |engine, cache| {
        let Selection { mut page, logs, usage_logs } = selection;
        // Wait only a limited time for records that are in the object store.
        let filled = storage::limit_remote_wait(OPTIONAL_READ_WAIT, || {
            page.partitions.iter_mut().zip(logs).try_for_each(|(details, log)| {
                // A partition on another shard already has its reported figures.
                let Some(log) = log else { return Ok(()) };
                let filled = fill_contents(engine, cache, log, &detail, &mut details.contents);
                if is_single {
                    fill_history(engine, log, &mut details.contents);
                }
                // The stream can have been deleted since the selection.
                if matches!(filled, Err(ReadError::NoLog)) { Ok(()) } else { filled }
            })
        });
        if let Err(error) = filled {
            return Reply::Error(read_error(&error));
        }

        // Sum the usage, which also covers the logs that are not on this page.
        for (log, durability) in usage_logs {
            let mut contents = PartitionContents::default();
            fill_bounds(engine, log, &mut contents);
            add_used_bytes(&mut page, durability, contents.bytes);
        }
        Reply::StreamDetails(page)
    });
}

/// Adds the bounds and the history of a log, and its deleted offsets if `detail` asks for them.
fn fill_offsets(
    engine: &dyn Engine,
    log: LogId,
    detail: &StreamDetail,
    contents: &mut PartitionContents,
) {
    // The bounds are read afterwards, so that they cover a trim in between.
    if let StreamDetail::Deleted(range) = detail {
        contents.deleted = engine.deleted(log, range.clone(), DELETED_RANGES_MAX);
        contents.excluded = engine.excluded(log, range.clone(), DELETED_RANGES_MAX);
    }
    fill_bounds(engine, log, contents);

    // The epochs are read after the bounds, so that they cover all offsets below the end.
    fill_history(engine, log, contents);
}

fn add_used_bytes(page: &mut StreamPage, durability: Durability, bytes: u64) {
    match durability {
        Durability::Memory => page.usage.memory_bytes += bytes,
        Durability::Async | Durability::Durable => page.usage.disk_bytes += bytes,
    }
}

/// Adds the epochs, the losses and the gaps of a log, which copiers need.
fn fill_history(engine: &dyn Engine, log: LogId, contents: &mut PartitionContents) {
    contents.epochs = engine.epochs(log);
    contents.skipped = engine.skipped_offsets(log);
    // A lost range can span the offsets that an earlier start has skipped.
    contents.lost = storage::ranges::subtract(&engine.repair_losses(log), &contents.skipped);
    contents.gap_mark = engine.gap_mark(log);
    contents.purged_end = engine.purged_end(log);
}

/// Returns the figures of a partition on another shard, as that shard has last reported them.
fn reported_contents(cx: &RequestContext<'_>, log: LogId) -> PartitionContents {
    let report = cx.shared.shards.reports().log(log);
    let storage::Bounds { first, end, records, bytes, .. } = report.bounds();
    let bytes = if records == 0 { 0 } else { bytes };
    let consumers = report.consumers;
    PartitionContents { first, end, records, bytes, consumers, ..PartitionContents::default() }
}

/// The partitions of an inspection, before their contents are read.
#[derive(Default)]
struct Selection {
    page: StreamPage,
    /// The log of each partition on the page, or `None` if another shard stores it.
    logs: Vec<Option<LogId>>,
    /// The logs whose sizes are summed.
    usage_logs: Vec<(LogId, Durability)>,
}

impl Selection {
    /// Adds a partition to the usage. The size of a local one is read later.
    fn count_usage(
        &mut self,
        cx: &RequestContext<'_>,
        consumers: &SharedConsumers,
        stream: &Stream,
        log: LogId,
    ) {
        let usage = &mut self.page.usage;
        usage.consumers += consumer_count(consumers, log);
        let reserved = match stream.durability {
            Durability::Memory => &mut usage.reserved_memory_bytes,
            Durability::Async | Durability::Durable => &mut usage.reserved_disk_bytes,
        };
        *reserved = reserved.saturating_add(stream.retention.max_bytes.unwrap_or(0));

        if cx.is_local(log) {
            self.usage_logs.push((log, stream.durability));
        } else if cx.requester.is_some_and(|conn| cx.shared.is_in_process(conn)) {
            // For other clients, the router adds the usage of each shard.
            let reported = reported_contents(cx, log);
            usage.consumers += reported.consumers;
            add_used_bytes(&mut self.page, stream.durability, reported.bytes);
        }
    }
}

fn lookup_partition<'a>(
    catalog: &'a Catalog,
    permit: Permit<'_>,
    partition: u32,
) -> Result<(&'a Stream, LogId), RequestError> {
    let stream = permit.stream();
    let name = stream_name(catalog, stream).filter(|name| *name != SPOOL);
    let stream = name.and_then(|name| catalog.stream(name)).ok_or(RequestError::NotFound)?;
    let log = stream.logs.get(partition as usize).ok_or(RequestError::NotFound)?;
    Ok((stream, LogId(*log)))
}

fn select_partition(
    cx: &RequestContext<'_>,
    catalog: &Catalog,
    consumers: &SharedConsumers,
    stream: &StreamRef,
    partition: u32,
) -> Result<Selection, RequestError> {
    let (stream, log) = lookup_partition(catalog, Permit::already_authorized(stream), partition)?;
    let partitions = vec![stream_details(cx, consumers, stream, partition, log)];
    let page = StreamPage { total: 1, partitions, ..StreamPage::default() };
    Ok(Selection { page, logs: vec![Some(log)], usage_logs: Vec::new() })
}

/// Selects a page of the partitions that the client can describe. The total and the usage cover all
/// of these partitions.
fn select_page(
    catalog: &Catalog,
    consumers: &SharedConsumers,
    cx: &RequestContext<'_>,
    overlapping: Option<&Filter>,
    skip: u64,
    limit: u32,
    wants_usage: bool,
) -> Result<Selection, RequestError> {
    let streams = match overlapping {
        Some(filter) => catalog.streams_overlapping(filter),
        None => catalog.streams().collect(),
    };
    cx.check_matching_cost(|| matched_bytes(catalog, streams.iter().map(|stream| &stream.name)))?;

    let limit = (limit as usize).min(PAGE_PARTITIONS_MAX);
    let bytes_max = reply_bytes_max(cx.budget()).min(PAGE_BYTES_MAX);
    let mut selection = Selection::default();
    let mut page_bytes = 0;
    if wants_usage {
        selection.page.usage.account = super::api::api_account(cx);
    }

    for stream in streams {
        let is_hidden = stream.internal || has_server_data(stream);
        if is_hidden || !cx.can_access_stream(catalog, Action::Describe, &stream.name) {
            continue;
        }
        for (partition, log) in (0..).zip(stream.logs.iter().map(|log| LogId(*log))) {
            let page = &mut selection.page;
            let earlier_partitions = page.total;
            let is_on_page = earlier_partitions >= skip
                && page.partitions.len() < limit
                && page_bytes < bytes_max;
            if is_on_page {
                page_bytes += stream.options.metadata.len();
                page_bytes += stream.filters.iter().map(Filter::memory).sum::<usize>();
                let mut details = stream_details(cx, consumers, stream, partition, log);
                if !cx.is_local(log) {
                    details.contents = reported_contents(cx, log);
                }
                page.partitions.push(details);
                selection.logs.push(cx.is_local(log).then_some(log));
            }
            page.total += 1;

            if wants_usage {
                selection.count_usage(cx, consumers, stream, log);
            }
        }
    }
    Ok(selection)
}

fn stream_details(
    cx: &RequestContext<'_>,
    consumers: &SharedConsumers,
    stream: &Stream,
    partition: u32,
    log: LogId,
) -> StreamDetails {
    let declaration = StreamDeclaration {
        name: stream.name.clone(),
        filters: stream.filters.clone(),
        partitions: u32::try_from(stream.logs.len()).unwrap_or(u32::MAX),
        retention: stream.retention.clone(),
        durability: stream.durability,
        options: broker_api::StreamOptions::clone(&stream.options),
        dry_run: false,
    };
    let contents = PartitionContents {
        consumers: consumer_count(consumers, log),
        ..PartitionContents::default()
    };
    let shard = cx.shared.shards.shard_of(log);
    StreamDetails { declaration, created_ms: stream.created_ms, partition, shard, contents }
}

/// Returns the number of shared consumers of a log.
fn consumer_count(consumers: &SharedConsumers, log: LogId) -> u64 {
    consumers.count(log) as u64
}
