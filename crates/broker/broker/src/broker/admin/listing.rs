//! Paginated, read-only listings of resources for the admin API. They are ordered by name and
//! filtered by the caller's permissions.
//!
//! The caller limits the number of resources examined per call, so that the broker lock is held
//! only briefly. A page ends earlier if the estimated cost of its permission checks, counted in
//! steps, reaches about five milliseconds.

use std::sync::Arc;

use broker_api::{
    BindTarget, Binding, ConnId, Durability, ExchangeDeclaration, Limit, Message, Now, QueueStatus,
    RequestError, Retention, StreamOptions,
};
use bytes::Bytes;
use model::filter::Filter;
use model::generated_names::is_generated_queue;
use model::record::Exchange;
use model::subject::Subject;
use security::{Action, FilterCoverage, Permissions, ResourceKind, Symbol};
use storage::{Bounds, LogId, RoutedBytes};

use crate::auth::permissions::{DeniedSubjects, PermissionChecks, listing_steps};
use crate::broker::TenantBroker;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::access::authorize::check_describe;
use crate::broker::state::TenantState;
use crate::context::tables::{DEFAULT_STREAM, SPOOL};
use crate::context::turn_steps::TurnSteps;
use crate::limits::owners::OwnedKind;
use crate::queues::Queue;
use crate::retained::delivery::authorize_page;
use crate::streams::gate::{self, Access, can_access_stream};
use crate::streams::registry::{StreamOrView, find_stream, has_server_data};
use crate::streams::source::PartitionSource;
use crate::streams::subject_reader::{BrowsedPartition, SubjectIndex};

/// Maximum number of logs that a subject listing reads.
const LOGS_MAX: usize = 32_768;

/// The index of a tenant's subjects and some logs, each with its stream name and partition index.
pub type PartitionLogs = (SubjectIndex, Vec<BrowsedPartition>);

/// One page of a listing.
#[derive(Clone, Debug)]
pub struct Page<T, K = Bytes> {
    /// The items that the caller can see.
    pub items: Vec<T>,
    /// The key after which the next page starts, or `None` on the last page.
    pub next: Option<K>,
}

impl<T, K> Page<T, K> {
    /// Builds a page by examining at most `scan_limit` objects. `steps_of` estimates the cost of an
    /// object's permission checks, and `select` returns `None` if the caller cannot see it.
    pub(super) fn collect<O>(
        objects: impl Iterator<Item = O>,
        scan_limit: usize,
        steps_of: impl Fn(&O) -> usize,
        key: impl Fn(&O) -> K,
        mut select: impl FnMut(O) -> Option<T>,
    ) -> Self {
        let mut objects = objects.peekable();
        let mut items = Vec::new();
        let mut next = None;
        let mut steps = TurnSteps::default();
        for remaining in (0..scan_limit.max(1)).rev() {
            let Some(object) = objects.next() else { break };
            steps.add(steps_of(&object));
            let is_last = remaining == 0 || steps.is_spent();

            if is_last && objects.peek().is_some() {
                next = Some(key(&object));
            }
            if let Some(item) = select(object) {
                items.push(item);
            }
            if is_last {
                break;
            }
        }
        Self { items, next }
    }
}

/// A summary of a stream or view.
#[derive(Clone, Debug)]
pub struct StreamSummary {
    /// The name.
    pub name: Bytes,
    /// The stream is managed by the server.
    pub internal: bool,
    /// The stream has the data of the server or of a service, so no client can delete or purge it.
    pub has_server_data: bool,
    /// The filters of a stream, or the subject of a view.
    pub filters: Vec<Filter>,
    /// The settings other than the limits.
    pub options: Arc<StreamOptions>,
    /// The retention settings.
    pub retention: Retention,
    /// The durability, or `None` for a view.
    pub durability: Option<Durability>,
    /// The bounds of each partition. A view reports only its start and end offsets.
    pub partitions: Vec<Bounds>,
    /// The shard of each partition.
    pub shards: Vec<broker_api::ShardId>,
    /// The payload bytes that the present leaders have received while this was a bucket stream.
    pub routed_bytes: RoutedBytes,
}

/// A summary of a queue.
#[derive(Clone, Debug)]
pub struct QueueSummary {
    /// The declaration and the counts.
    pub status: QueueStatus,
    /// Payload bytes of the ready messages, with an estimate for the restored ones.
    pub ready_bytes: u64,
    /// Number of messages that were delivered but not yet acknowledged.
    pub unacked: u64,
    /// Payload bytes of the unacknowledged messages.
    pub unacked_bytes: u64,
    /// The messages that are neither ready nor delivered.
    pub waiting: crate::queues::waiting::WaitingCounts,
    /// The estimated memory of the queue with its messages in bytes.
    pub memory_bytes: usize,
    /// The counts of its messages.
    pub meter: broker_api::MessageMeter,
}

impl QueueSummary {
    /// Returns the number of all messages that the queue holds.
    pub fn messages(&self) -> u64 {
        self.status.ready + self.unacked + self.waiting.total()
    }
}

/// Returns the retention of the streams that store a view's logs, with the highest of each limit.
fn view_retention(catalog: &catalog::Catalog, filters: &[Filter], logs: &[u64]) -> Retention {
    fn higher<T: Ord>(first: Option<T>, second: Option<T>) -> Option<T> {
        Some(first?.max(second?))
    }

    let capturing = filters.iter().flat_map(|filter| catalog.streams_overlapping(filter));
    let likely: Vec<_> = capturing.chain(catalog.stream(DEFAULT_STREAM)).collect();
    // All streams are searched only for a log whose stream no longer captures the view's subjects.
    let owner = |log| {
        likely.iter().copied().chain(catalog.streams()).find(|stream| stream.logs.contains(log))
    };

    // Every view has the default stream's log, which gets none of the subjects that others capture.
    let is_captured = |filter: &Filter| {
        let named = likely.iter().filter(|stream| stream.name != DEFAULT_STREAM);
        named.flat_map(|stream| stream.filters.iter()).any(|own| own.covers(filter))
    };
    let uses_default = filters.is_empty() || !filters.iter().all(is_captured);
    let owners = logs.iter().filter_map(owner);
    let storing = owners.filter(|stream| uses_default || stream.name != DEFAULT_STREAM);

    let retentions = storing.map(|stream| stream.retention.clone());
    let highest = retentions.reduce(|all, next| Retention {
        max_age_ms: higher(all.max_age_ms, next.max_age_ms),
        max_bytes: higher(all.max_bytes, next.max_bytes),
        max_records: higher(all.max_records, next.max_records),
        max_per_subject: higher(all.max_per_subject, next.max_per_subject),
        ..all
    });
    highest.unwrap_or_default()
}

impl TenantHandle {
    /// Returns a page of the streams and views whose names sort after `after`.
    pub fn streams_after(
        &mut self,
        conn: ConnId,
        after: &[u8],
        scan_limit: usize,
    ) -> Page<StreamSummary> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let page = {
            let state = self.broker.lock();
            // The additional candidate shows whether another page follows.
            let candidates = streams_and_views_after(&state.catalog, after, scan_limit + 1);
            let allowed = |found: &StreamOrView| {
                can_access_stream(&state.catalog, &permissions, Action::Describe, found.name())
            };
            let steps_of = |found: &StreamOrView| match found {
                StreamOrView::Stream(stream) => {
                    listing_steps(&permissions, &stream.name, &stream.filters)
                }
                StreamOrView::View(view) => listing_steps(&permissions, &view.name, &[]),
            };
            Page::collect(
                candidates.into_iter(),
                scan_limit,
                steps_of,
                |found| found.name().clone(),
                |found| allowed(&found).then_some(found),
            )
        };

        // Query the engine without the broker lock, because it has locks of its own.
        let items =
            page.items.into_iter().map(|found| self.stream_summary(&permissions, found)).collect();
        Page { items, next: page.next }
    }

    /// Returns one stream or view, if it exists and the caller can describe it.
    pub fn stream(&mut self, conn: ConnId, name: &Bytes) -> Option<StreamSummary> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let found = {
            let state = self.broker.lock();
            if !can_access_stream(&state.catalog, &permissions, Action::Describe, name) {
                return None;
            }
            match state.catalog.filter_view(name) {
                Some(view) => StreamOrView::Stream(view.clone()),
                None => find_stream(&state.catalog, &broker_api::StreamRef::Name(name.clone()))?,
            }
        };
        Some(self.stream_summary(&permissions, found))
    }

    /// Returns `true` if a name is not that of a client's stream, and no deny keeps the caller from
    /// purging it. No grant applies to the server's own logs.
    pub fn can_purge_internal(&mut self, conn: ConnId, name: &[u8]) -> bool {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        !permissions.denies(Action::Purge, ResourceKind::Stream, name)
            && self.broker.lock().catalog.stream(name).is_none_or(|stream| stream.internal)
    }

    /// Describes an entry of a stream listing. There are two kinds of views: a filter view is
    /// cataloged as a `Stream`, and a `View` shows a single subject as one partition.
    fn stream_summary(&self, permissions: &Permissions, found: StreamOrView) -> StreamSummary {
        let engine = &*self.broker.shared.engine;
        let shards = &self.broker.shared.shards;
        match found {
            StreamOrView::Stream(stream) => {
                let has_server_data = has_server_data(&stream);
                let state = self.broker.lock();
                let is_filter_view = state.catalog.filter_view(&stream.name).is_some();
                // Hide the figures of a view from a caller who cannot consume it, because they are
                // those of the streams that store its records.
                let hides_bounds = is_filter_view
                    && !can_access_stream(
                        &state.catalog,
                        permissions,
                        Action::Consume,
                        &stream.name,
                    );
                let retention = if is_filter_view {
                    view_retention(&state.catalog, &stream.filters, &stream.logs)
                } else {
                    stream.retention
                };
                drop(state);

                let visible_bounds = |log: &u64| match shards.reported_bounds(engine, LogId(*log)) {
                    Some(bounds) if !hides_bounds => bounds,
                    Some(_) | None => Bounds::default(),
                };
                let own_logs = if is_filter_view { &[][..] } else { &stream.logs[..] };
                StreamSummary {
                    has_server_data,
                    routed_bytes: self.routed_bytes(own_logs),
                    shards: stream.logs.iter().map(|log| shards.shard_of(LogId(*log))).collect(),
                    partitions: stream.logs.iter().map(visible_bounds).collect(),
                    durability: if is_filter_view { None } else { Some(stream.durability) },
                    options: stream.options,
                    name: stream.name,
                    internal: stream.internal,
                    filters: stream.filters,
                    retention,
                }
            }
            StreamOrView::View(view) => {
                let name = view.name.clone();
                let filters = vec![Filter::literal(&view.subject)];
                let (first, end) = self.broker.shared.view_bounds(&view).unwrap_or_default();
                let log = PartitionSource::of_view(&self.broker.shared.router, view).log();
                let retention = view_retention(&self.broker.lock().catalog, &filters, &[log.0]);
                StreamSummary {
                    shards: vec![shards.shard_of(log)],
                    routed_bytes: RoutedBytes::default(),
                    name,
                    internal: false,
                    has_server_data: false,
                    filters,
                    options: Arc::default(),
                    retention,
                    durability: None,
                    partitions: vec![Bounds { first, end, ..Bounds::default() }],
                }
            }
        }
    }

    /// Adds up the payload bytes of partitions on all shards.
    fn routed_bytes(&self, logs: &[u64]) -> RoutedBytes {
        let shared = &self.broker.shared;
        let mut sum = RoutedBytes::default();
        for log in logs.iter().map(|log| LogId(*log)) {
            let routes = match shared.shards.is_local(log) {
                true => shared.bucket_streams.routes(&*shared.engine, log),
                false => shared.shards.reports().routes(log).to_vec(),
            };
            routes.into_iter().for_each(|(route, bytes)| sum.add(route, bytes));
        }
        sum
    }

    /// Returns a page of the queues whose names sort after `after`.
    pub fn queues_after(
        &mut self,
        conn: ConnId,
        after: &[u8],
        scan_limit: usize,
    ) -> Page<QueueSummary> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let state = self.broker.lock();
        let queues = state.queues.after(after);
        let name = |queue: &&Queue| queue.declaration.name.clone();
        let steps_of = |queue: &&Queue| listing_steps(&permissions, &queue.declaration.name, &[]);
        Page::collect(queues, scan_limit, steps_of, name, |queue| {
            check_describe(&permissions, ResourceKind::Queue, &queue.declaration.name).ok()?;
            let is_listed = self.broker.can_list_queue(&state, conn, &queue.declaration.name);
            is_listed.then(|| self.broker.queue_summary(&state.catalog, queue))
        })
    }

    /// Returns one queue, if it exists and the caller can describe it. This does not count as a use
    /// of the queue, and it also works for the exclusive queue of another connection.
    pub fn queue(&mut self, conn: ConnId, name: &Bytes) -> Option<QueueSummary> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        check_describe(&permissions, ResourceKind::Queue, name).ok()?;
        let state = self.broker.lock();
        Some(self.broker.queue_summary(&state.catalog, state.queues.get(state.queues.id(name)?)?))
    }

    /// Returns a page of the exchanges whose names sort after `after`.
    pub fn exchanges_after(
        &mut self,
        conn: ConnId,
        after: &[u8],
        scan_limit: usize,
    ) -> Page<ExchangeDeclaration> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let state = self.broker.lock();
        let exchanges = state.catalog.exchanges_after(after);
        Page::collect(
            exchanges,
            scan_limit,
            |exchange| listing_steps(&permissions, &exchange.name, &[]),
            |exchange| exchange.name.clone(),
            |exchange| {
                check_describe(&permissions, ResourceKind::Exchange, &exchange.name).ok()?;
                Some(exchange.clone())
            },
        )
    }

    /// Returns a page of the bindings after `after`, optionally only those of one queue.
    pub fn bindings_after(
        &mut self,
        conn: ConnId,
        after: Option<&Binding>,
        queue: Option<&Bytes>,
        scan_limit: usize,
    ) -> Page<Binding, Binding> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let state = self.broker.lock();
        let target = queue.map(|queue| BindTarget::Queue(queue.clone()));
        let bindings = state.catalog.bindings_after(after, target.as_ref());
        let bindings = bindings
            .take_while(|binding| target.as_ref().is_none_or(|target| binding.target == *target));

        let is_listed = |binding: &Binding| match &binding.target {
            // A caller who names the queue needs no right to see that name in listings.
            BindTarget::Queue(name) => {
                queue.is_some() || self.broker.can_list_queue(&state, conn, name)
            }
            BindTarget::Exchange(_) => true,
        };
        Page::collect(
            bindings,
            scan_limit,
            |binding| {
                let (BindTarget::Queue(name) | BindTarget::Exchange(name)) = &binding.target;
                listing_steps(&permissions, name, &[])
            },
            |binding| (*binding).clone(),
            |binding| {
                let is_visible = can_describe_target(&permissions, binding) && is_listed(binding);
                is_visible.then(|| binding.clone())
            },
        )
    }

    /// Returns the binding with the same source, target and identity, if the caller can see it.
    pub fn binding(&mut self, conn: ConnId, like: &Binding) -> Option<Binding> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let state = self.broker.lock();
        state
            .catalog
            .binding(like)
            .filter(|binding| can_describe_target(&permissions, binding))
            .cloned()
    }

    /// Returns a page of the retained messages of the shared exchange that match `filter` and whose
    /// subjects sort after `after`.
    pub fn retained_after(
        &mut self,
        now: Now,
        conn: ConnId,
        filter: &Filter,
        after: Option<&Subject>,
        scan_limit: usize,
    ) -> Page<Arc<Message>, Subject> {
        let shared = &self.broker.shared;
        let mark = shared.retained.mark();
        let mut page =
            shared.retained.page(&Exchange::SHARED, filter, mark, after, scan_limit, usize::MAX);
        authorize_page(&mut page, &shared.authorizer, conn);

        let messages = page.messages.into_iter().map(|(message, _)| message);
        let items = messages.filter(|message| !message.record.is_expired(now.unix_ms)).collect();
        Page { items, next: page.more_after }
    }

    /// Returns the index and the logs that can contain subjects matching `filter`, except those of
    /// streams whose records the caller cannot read by subject.
    ///
    /// # Errors
    ///
    /// Returns a limit error if there are too many such logs to search.
    pub fn logs_of(&self, conn: ConnId, filter: &Filter) -> Result<PartitionLogs, RequestError> {
        let permissions = self.broker.shared.authorizer.permissions(conn);
        let state = self.broker.lock();

        let mut logs = Vec::new();
        // The subjects of a service's streams begin with `$`, and are found only by such a filter.
        let includes_services = filter.literal_prefix().starts_with(b"$");
        let is_listed = |stream: &&catalog::Stream| {
            !has_server_data(stream) || (includes_services && !stream.internal)
        };
        for stream in state.catalog.streams().filter(is_listed) {
            // The default stream has no filters and can contain any subject.
            let can_match = stream.filters.is_empty()
                || stream.filters.iter().any(|captured| captured.overlaps(filter));
            let name = broker_api::StreamRef::Name(stream.name.clone());
            if can_match
                && let Ok(permit) =
                    gate::authorize(&state.catalog, &permissions, &name, Access::Browse)
            {
                logs.extend(BrowsedPartition::all(&state.catalog, permit));
            }
            if logs.len() > LOGS_MAX {
                return Err(RequestError::Limit(Limit::PartitionsSearchedPerFilter));
            }
        }
        logs.sort_unstable();

        let shared = &self.broker.shared;
        let engine = shared.engine.clone();
        let index = SubjectIndex { engine, shards: shared.shards.clone(), permissions };
        Ok((index, logs))
    }

    /// Returns `true` if the caller can subscribe to a filter, possibly without some of its subjects.
    pub fn can_subscribe(&self, conn: ConnId, filter: &Filter) -> bool {
        let permissions = self.broker.shared.authorizer.permissions(conn);
        permissions.can_subscribe(&Exchange::SHARED, filter, DeniedSubjects::Skip)
    }

    /// Returns `true` if the caller can receive messages with this subject.
    pub fn can_receive(&self, conn: ConnId, subject: &Subject) -> bool {
        self.broker.shared.authorizer.can_receive(conn, subject)
    }
}

impl TenantBroker {
    /// Returns the subjects that match a filter and have recently had a message that nothing stores. They
    /// are in no order, can repeat, and are not checked against any permission.
    pub fn live_subjects(&self, now: Now, filter: &Filter) -> Vec<Subject> {
        self.shared.live_subjects.matching(filter, now.unix_ms)
    }

    /// Returns `true` if a list may reveal the name of a queue that the viewer can describe.
    ///
    /// A grant for generated names covers the reply queues of all users, and only their names keep
    /// them apart. Such a name is therefore shown to its creator, and to those with a `describe`
    /// grant for all queues.
    pub(super) fn can_list_queue(&self, state: &TenantState, viewer: ConnId, name: &[u8]) -> bool {
        if !is_generated_queue(name) {
            return true;
        }
        let authorizer = &self.shared.authorizer;
        let permissions = authorizer.permissions(viewer);
        let all_queues =
            permissions.coverage(Action::Describe, ResourceKind::Queue, &[Symbol::Any]);
        all_queues != FilterCoverage::None
            || state.owners.owner(OwnedKind::Queue, name) == authorizer.user(viewer).as_ref()
    }

    /// Summarizes a queue. The ready messages of a stream queue include the records of its stream.
    pub(super) fn queue_summary(&self, catalog: &catalog::Catalog, queue: &Queue) -> QueueSummary {
        let mut status = queue.status();
        let mut ready_bytes = queue.estimated_bytes();
        if status.declaration.options().is_stream
            && let Some(stream) = catalog.stream(&status.declaration.name)
        {
            let logs = stream.logs.iter();
            let shared = &self.shared;
            let bounds = logs.filter_map(|log| shared.shards.bounds(&*shared.engine, LogId(*log)));
            for bounds in bounds.filter(|bounds| bounds.records > 0) {
                status.ready += bounds.records;
                ready_bytes += bounds.bytes;
            }
        }

        QueueSummary {
            status,
            ready_bytes,
            unacked: queue.unacked(),
            unacked_bytes: queue.unacked_bytes,
            waiting: queue.waiting(),
            memory_bytes: queue.memory(),
            meter: queue.meter.clone(),
        }
    }
}

/// Returns up to `limit` each of the streams, the named views and the other views, ordered by name.
fn streams_and_views_after(
    catalog: &catalog::Catalog,
    after: &[u8],
    limit: usize,
) -> Vec<StreamOrView> {
    let streams = catalog.streams_after(Some(after)).filter(|stream| stream.name != SPOOL);
    let filter_views = catalog.filter_views().filter(|view| view.name[..] > *after);
    let streams = streams.take(limit).chain(filter_views.take(limit));
    let views = catalog.views_after(after).take(limit);

    let mut merged: Vec<_> = streams.map(|stream| StreamOrView::Stream(stream.clone())).collect();
    merged.extend(views.map(|view| StreamOrView::View(view.clone())));
    merged.sort_unstable_by(|one, other| one.name().cmp(other.name()));
    merged
}

fn can_describe_target(permissions: &Permissions, binding: &Binding) -> bool {
    let (kind, name) = match &binding.target {
        BindTarget::Queue(name) => (ResourceKind::Queue, name),
        BindTarget::Exchange(name) => (ResourceKind::Exchange, name),
    };
    check_describe(permissions, kind, name).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(all: &[u8], scan_limit: usize) -> (Vec<u8>, Option<u8>) {
        let odd = |item: u8| (item % 2 == 1).then_some(item);
        let page = Page::collect(all.iter().copied(), scan_limit, |_| 0, |item| *item, odd);
        (page.items, page.next)
    }

    #[test]
    fn page_stops_at_scan_limit_and_returns_continuation_key() {
        assert_eq!(page(&[1, 2, 3, 4], 3), (vec![1, 3], Some(3)));
        assert_eq!(page(&[2, 4], 1), (vec![], Some(2)), "an empty page can have a successor");
        assert_eq!(page(&[1, 3], 2), (vec![1, 3], None));
        assert_eq!(page(&[], 2), (vec![], None));
    }
}
