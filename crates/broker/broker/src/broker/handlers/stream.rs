//! Creates, describes, alters, purges and deletes streams and views.
//!
//! A view presents one subject of another stream as a topic, and a filter view all subjects that
//! match a filter. A listed view exists only in memory, as the result of a topic listing. A view is
//! promoted when a new stream takes over its subject. A capture lease makes the broker store even
//! the transient messages of a subject for a while.
//!
//! The glossary in `ARCHITECTURE.md` defines the home.

pub(crate) mod add_partitions;
pub(crate) mod alter;
pub(crate) mod api;
pub(crate) mod changelog;
pub(crate) mod copies;
pub(crate) mod exists;
pub(crate) mod expire;
pub(crate) mod fetch;
pub(crate) mod filter_view;
pub(crate) mod inspect;
pub(crate) mod list_offset;
pub(crate) mod list_subjects;
pub(crate) mod rules;
pub(crate) mod tail;
mod view_partitions;

use std::sync::atomic::Ordering;

use broker_api::{
    Alter, ConnId, Declared, Limit, PurgeSelector, PurgeStream, RecordRules, Reply, RequestError,
    Retention, StreamDeclaration, StreamOptions, StreamRef, StreamStatus,
};
use bytes::Bytes;
use catalog::memory::{options_memory, stream_memory, view_memory};
use catalog::{Catalog, Stream, StreamRow, View};
use hashbrown::HashSet;
use model::filter::Filter;
use model::record::Exchange;
use model::render;
use model::subject::Subject;
use model::system_subjects::AdminSubject;
use security::{Action, ResourceKind};
use storage::{LogId, Op, WriteMode};

use self::alter::{check_bucket, check_processing, check_uploaded, encoded_requester};
use self::filter_view::{NO_OWN_RECORDS, NO_OWN_SETTINGS};
use super::access::admission::{Lifetime, ROW_BYTES};
use super::capture::{
    predecessor_log, register_capture, renew_capture_lease, track_captured_views,
};
use super::sharding::catalog_copy::tombstone;
use crate::auth::audit::details;
use crate::auth::permissions::lacks_permission;
use crate::broker::borrow::{StreamHandler, TopologyHandler};
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::publish::record_rules::complete_retention;
use crate::broker::handlers::sharding::relay::demand::wait_for_relays;
use crate::broker::handlers::stream::alter::check_removal;
use crate::broker::handlers::stream::fetch::partition_source;
use crate::cleanup::RESOURCE_STEPS;
use crate::context::ids::SessionId;
use crate::context::random::random_id;
use crate::context::reserve::ReserveUse;
use crate::context::sink::ReplyTo;
use crate::context::tables::{DEFAULT_STREAM, SPOOL, allocate_log, catalog_ops};
use crate::context::write_scope::CrossScopeWrite;
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::limits::owners::OwnedKind;
use crate::request_context::RequestContext;
use crate::routing::router::index_memory;
use crate::routing::target::{is_private, is_reserved_filter};
use crate::sessions::memory::CURSOR_BYTES;
use crate::sharding::shards::HAS_SHARDS;
use crate::streams::compaction::remove_cleaner_state_op;
use crate::streams::gate::{Access, matched_bytes};
use crate::streams::purge::{PendingPurge, PurgedStream};
use crate::streams::registry::{
    StreamOrView, all_streams, durability_of, find_filter_view, find_stream, has_server_data,
    is_stream_queue, stream_name,
};
use crate::streams::source::PartitionSource;
use crate::streams::view_history::remove_histories_ops;
use crate::streams::view_sweep::{delete_view_ops, drop_log_ops};
use crate::streams::{StreamEvent, sources, views};

/// Maximum number of operations in the write that creates streams. Further session cursors are
/// written by the next flush.
const CURSORS_MAX: usize = 10_000;
/// Maximum number of streams per describe request.
const DESCRIBE_MAX: usize = 10_000;

impl TenantHandle {
    pub(crate) fn purge_stream(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        purge: PurgeStream,
    ) {
        let source = source_to_purge(&self.broker.lock().catalog, cx, reply_to, &purge);
        let selector = purge.selector;
        match source {
            Ok(source) => cx.load_for(reply_to, 0, move |engine, _| {
                match PendingPurge::new(engine, reply_to, source, selector) {
                    Ok(purge) => StreamEvent::Purge(Box::new(purge)).into(),
                    Err(error) => EventKind::Reply { reply_to, reply: Reply::Error(error) },
                }
            }),
            Err(rejection) => cx.reject(reply_to, rejection),
        }
    }

    /// Submits the next page, or finishes the purge.
    pub(crate) fn continue_purge(&mut self, cx: &mut RequestContext<'_>, purge: PendingPurge) {
        if let Some(PurgedStream { reply_to, stream }) = purge.advance(cx) {
            self.broker.lock().topology_handler().remove_stream(cx, reply_to, &stream);
        }
    }
}

impl StreamHandler<'_> {
    pub(crate) fn describe_streams(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        streams: Option<Vec<StreamRef>>,
        create: bool,
    ) {
        let names = streams.iter().flatten().filter_map(|stream| stream_name(self.catalog, stream));
        if let Err(error) = cx.check_matching_cost(|| matched_bytes(self.catalog, names)) {
            return cx.reject(reply_to, error);
        }

        let awaits_other_shards = match &streams {
            Some(named) if named.len() <= DESCRIBE_MAX => {
                self.look_up_remote_subjects(cx, reply_to, named, create)
            }
            Some(_) | None => false,
        };
        if !awaits_other_shards {
            self.describe_found(cx, reply_to, streams, create, &HashSet::new());
        }
    }

    /// Describes the given streams, or all of them if `streams` is `None`. Looking up a name can
    /// create its stream or view: see [`Self::find_or_create`]. `remote` has the subjects that have
    /// records on other shards.
    pub(super) fn describe_found(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        streams: Option<Vec<StreamRef>>,
        create: bool,
        remote: &HashSet<Subject>,
    ) {
        let mut ops = Vec::new();
        let statuses = match streams {
            None => {
                // In a listing, `create` asks for views of the stored subjects too. If
                // `list_subjects` starts to read those, it replies when it has them.
                let is_listing_subjects = create && self.list_subjects(cx, reply_to);
                if is_listing_subjects {
                    return;
                }

                match self.describable_streams(cx) {
                    Ok(statuses) => statuses,
                    Err(error) => return cx.reject(reply_to, error),
                }
            }
            Some(streams) if streams.len() > DESCRIBE_MAX => {
                return cx.reject(reply_to, RequestError::Limit(Limit::StreamsPerRequest));
            }
            Some(streams) => streams
                .into_iter()
                .map(|stream| {
                    match self.find_or_create_if_allowed(cx, &stream, create, remote, &mut ops) {
                        Ok(found) => self.status_of(cx, &found, stream),
                        Err(error) => {
                            self.report_describe_error(cx, reply_to.conn, &stream, &error);
                            error_status(stream, error)
                        }
                    }
                })
                .collect(),
        };

        let reply = Reply::Streams(statuses);
        if ops.is_empty() {
            // Looking up a view makes the broker store the messages of its subject. Publishers with
            // a direct route bypass the broker, so reply only when those routes are revoked.
            self.confirmation_handler().reply_after_revocations(cx, reply_to, reply, None);
        } else {
            cx.reply_after_catalog_change(ops, reply_to, reply);
        }
    }

    /// Lists all streams that the client is permitted to describe.
    fn describable_streams(
        &self,
        cx: &RequestContext<'_>,
    ) -> Result<Vec<StreamStatus>, RequestError> {
        let mut listed = all_streams(self.catalog, &cx.shared.shards);
        let names = listed.iter().map(|status| &status.name);
        cx.check_matching_cost(|| matched_bytes(self.catalog, names))?;
        listed.retain(|status| cx.can_access_stream(self.catalog, Action::Describe, &status.name));
        Ok(listed)
    }

    /// Records a denial or a reached limit that only one status of a reply reports.
    fn report_describe_error(
        &self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        stream: &StreamRef,
        error: &RequestError,
    ) {
        if *error == RequestError::PermissionDenied {
            let name = stream_name(self.catalog, stream).map_or(&b""[..], |name| name);
            cx.deny(conn, lacks_permission(Action::Describe, ResourceKind::Stream, name));
        } else if let RequestError::Limit(limit) = error {
            model::reached_limits::report(limit.name());
        }
    }

    /// Looks up or creates a stream or view, subject to the requester's describe and create
    /// permissions.
    fn find_or_create_if_allowed(
        &mut self,
        cx: &mut RequestContext<'_>,
        stream: &StreamRef,
        create: bool,
        remote: &HashSet<Subject>,
        ops: &mut Vec<Op>,
    ) -> Result<StreamOrView, RequestError> {
        let name = stream_name(self.catalog, stream);
        let allowed =
            |action| name.is_none_or(|name| cx.can_access_stream(self.catalog, action, name));
        let is_describe_denied = |name: &Bytes| {
            cx.requester.is_some_and(|conn| {
                let permissions = cx.shared.authorizer.permissions(conn);
                permissions.denies(Action::Describe, ResourceKind::Stream, name)
            })
        };
        // A client that can create a stream can also describe it, unless that is denied explicitly.
        let can_describe = allowed(Action::Describe)
            || (allowed(Action::Create) && !name.is_some_and(is_describe_denied));
        if !can_describe {
            return Err(RequestError::PermissionDenied);
        }

        let can_create = create && allowed(Action::Create);
        let found = self.find_or_create(cx, stream, can_create, remote, ops);
        // If only a missing permission has prevented the creation, record the denial. The client
        // still gets `NotFound`.
        if create
            && !can_create
            && matches!(found, Err(RequestError::NotFound))
            && let (Some(conn), StreamRef::Name(name)) = (cx.requester, stream)
        {
            cx.deny(conn, lacks_permission(Action::Create, ResourceKind::Stream, name));
        }
        found
    }

    /// Returns the stream or view that a client refers to. One that is not stored yet is passed to
    /// [`Self::create_on_lookup`].
    fn find_or_create(
        &mut self,
        cx: &mut RequestContext<'_>,
        stream: &StreamRef,
        create: bool,
        remote: &HashSet<Subject>,
        ops: &mut Vec<Op>,
    ) -> Result<StreamOrView, RequestError> {
        if let Some(view) = find_filter_view(self.catalog, stream) {
            // A filter view that has exceeded the limit on partitions has no logs.
            return match view.logs.is_empty() {
                true => Err(RequestError::Limit(Limit::PartitionsPerExistingView)),
                false => Ok(StreamOrView::Stream(view.clone())),
            };
        }

        match find_stream(self.catalog, stream) {
            // A listed view is stored when a client asks for it, and keeps its id.
            Some(StreamOrView::View(view)) if self.catalog.is_listed(&view.name) => {
                self.create_on_lookup(cx, &view.name, Some(&view), create, remote, ops)
            }
            Some(found) => {
                if let StreamOrView::View(view) = &found {
                    renew_capture_lease(cx, &view.subject);
                }
                Ok(found)
            }
            None => match stream {
                // Only the tenant's home shard creates streams and views.
                StreamRef::Name(name) if cx.shared.shards.is_home() => {
                    self.create_on_lookup(cx, name, None, create, remote, ops)
                }
                StreamRef::Name(_) | StreamRef::Id(_) => Err(RequestError::NotFound),
            },
        }
    }

    /// Creates the changelog, view or stream that a name stands for.
    ///
    /// The name becomes a view if its subject has records. Otherwise it needs `create`, and becomes
    /// a view if a stream captures the subject, or else a stream. `listed` is the listed view of
    /// the name, and `remote` has the subjects with records on other shards.
    fn create_on_lookup(
        &mut self,
        cx: &mut RequestContext<'_>,
        name: &Bytes,
        listed: Option<&View>,
        create: bool,
        remote: &HashSet<Subject>,
        ops: &mut Vec<Op>,
    ) -> Result<StreamOrView, RequestError> {
        if AdminSubject::of_stream(name).is_some() && !cx.shared.tenant.is_default() {
            return Err(RequestError::NotFound);
        }
        if self.coordinators.is_changelog(name) {
            return Ok(StreamOrView::Stream(
                self.transaction_handler().create_changelog(cx, name, ops),
            ));
        }
        // Clients cannot use the spool, the internal stream that stores messages for queues.
        if name == SPOOL {
            return Err(RequestError::InvalidName);
        }

        let subject =
            render::stream_name::parse(name).map_err(|_| RequestError::InvalidName)?.detached();
        // A listing finds only subjects that have records.
        let has_remote_records = || listed.is_some() || remote.contains(&subject);
        if let Some(log) = log_for_new_view(cx, &subject, create, has_remote_records) {
            return self
                .create_subject_view(cx, name, &subject, log, listed, ops)
                .map(StreamOrView::View);
        }

        // One request creates a limited number of streams. The client asks again for the others.
        if !create || !cx.work.spend(RESOURCE_STEPS) {
            // A client is waiting for this name. Store its messages now, so that they exist when it
            // asks again.
            renew_capture_lease(cx, &subject);
            return Err(RequestError::NotFound);
        }
        let declaration = StreamDeclaration {
            name: Bytes::copy_from_slice(name),
            retention: inherited_retention(),
            ..StreamDeclaration::default()
        };
        self.create_stream(cx, &declaration, ops).map(StreamOrView::Stream)
    }

    /// Stores the view of a subject in `log`. It keeps the id of the `listed` view, if there is one.
    fn create_subject_view(
        &mut self,
        cx: &RequestContext<'_>,
        name: &Bytes,
        subject: &Subject,
        log: LogId,
        listed: Option<&View>,
        ops: &mut Vec<Op>,
    ) -> Result<View, RequestError> {
        self.admission().admit(cx, Lifetime::Shared, 2 * view_memory(name, subject))?;

        let view = View {
            name: Bytes::copy_from_slice(name),
            id: listed.map_or_else(|| random_id(self.random), |view| view.id),
            subject: subject.clone(),
            log: log.0,
        };
        let mut changes = Vec::new();
        self.catalog.add_view(view.clone(), &mut changes);
        ops.extend(catalog_ops(changes));
        renew_capture_lease(cx, subject);
        Ok(view)
    }

    /// Creates a stream for a client. A dry run only returns the status that it would have.
    pub(crate) fn declare_stream(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        declaration: &StreamDeclaration,
    ) {
        // Applications take `Exists` for success, and would write into the other protocol's stream.
        if declaration.options.private_exchange.is_none()
            && let Some(existing) = self.catalog.stream(&declaration.name)
            && existing.options.private_exchange.is_some()
        {
            let violation = broker_api::StreamViolation::NameOfOtherProtocol;
            return cx.reject(reply_to, RequestError::Stream(violation));
        }

        let requested = StreamRef::Name(declaration.name.clone());
        if declaration.dry_run {
            let checked = self.catalog.check_stream(declaration);
            let reply = match checked.and_then(|_| check_bucket(cx, declaration)) {
                Ok(()) => {
                    let status = self.dry_run_status(cx, requested, declaration);
                    Reply::Declared(Declared::Stream(Box::new(status)))
                }
                Err(error) => Reply::Error(error),
            };
            return cx.reply(reply_to, reply);
        }

        let mut ops = Vec::new();
        match self.create_stream(cx, declaration, &mut ops) {
            Ok(stream) => {
                let status = StreamOrView::Stream(stream).status(&cx.shared.shards, requested);
                cx.reply_after_catalog_change(
                    ops,
                    reply_to,
                    Reply::Declared(Declared::Stream(Box::new(status))),
                );
            }
            Err(RequestError::Exists) => self.reject_existing(cx, reply_to, &declaration.name),
            Err(error) => cx.reject(reply_to, error),
        }
    }

    /// Returns a status that has only the partition count and the retention of a declared stream.
    fn dry_run_status(
        &self,
        cx: &RequestContext<'_>,
        requested: StreamRef,
        declaration: &StreamDeclaration,
    ) -> StreamStatus {
        let missing_stream = error_status(requested, RequestError::NotFound);
        let partitions = self.partitions(cx, declaration);
        let mut retention = declaration.retention.clone();
        self.coordinators.apply_stream_defaults(&mut retention);
        StreamStatus { error: None, partitions, retention, ..missing_stream }
    }

    fn partitions(&self, cx: &RequestContext<'_>, declaration: &StreamDeclaration) -> u32 {
        match declaration.partitions {
            0 => cx.shared.node.get().default_partitions,
            given => given,
        }
    }

    /// Creates a stream and its logs. Records of its subjects that were read through views stay
    /// readable below its first offset.
    pub(crate) fn create_stream(
        &mut self,
        cx: &RequestContext<'_>,
        declaration: &StreamDeclaration,
        ops: &mut Vec<Op>,
    ) -> Result<Stream, RequestError> {
        let filters = self.catalog.check_stream(declaration)?;
        let retention = self.check_creation(cx, declaration, &filters)?;

        let filters: Vec<_> = filters.iter().map(Filter::detached).collect();
        let subscribed_sessions = self.sessions_overlapping(cx, &filters);
        let partitions = self.partitions(cx, declaration) as usize;
        let metadata = Bytes::copy_from_slice(&declaration.options.metadata);
        let mut options = StreamOptions { metadata, ..declaration.options.clone() };
        let creator = || encoded_requester(cx);
        sources::resolve(self.catalog, &declaration.name, None, &mut options, creator)?;

        let bytes =
            creation_memory(&filters, &options, &retention, partitions, subscribed_sessions.len());
        self.admission().admit(cx, Lifetime::Shared, bytes)?;

        // The predecessor is the log from which views have read the stream's subjects so far. The
        // stream's offsets continue after its end.
        let predecessor = predecessor_log(self.catalog, cx.shared, &filters);
        let inherited_log = predecessor.map(|promoted| promoted.log);
        // On an edge site, the upload buffer must still be able to copy each record once.
        check_uploaded(
            self.catalog,
            &declaration.name,
            &filters,
            &options,
            &declaration.retention,
            inherited_log,
        )?;
        let first = predecessor.map_or(0, |promoted| promoted.end_offset);
        let first = first.max(declaration.options.first_offset);

        let mut create_ops = Vec::new();
        let logs = self.create_logs(cx, declaration, first, &mut create_ops);
        let mut stream = Stream {
            name: Bytes::copy_from_slice(&declaration.name),
            id: random_id(self.random),
            filters,
            logs,
            retention,
            durability: declaration.durability,
            predecessor,
            options: options.into(),
            created_ms: cx.now.unix_ms,
            ..Stream::default()
        };
        if let Some(conn) = cx.requester {
            cx.record_change(conn, "create stream", &stream.name, || {
                details::of_stream(None, &stream)
            });
        }

        stream.shards = cx.shared.shards.place(&stream);
        self.store_stream_with_offsets(cx, &stream, first, &mut create_ops);
        self.record_stream_creator(cx, &stream, &mut create_ops);
        // Give the subscribed sessions a cursor at the start of the stream. Streams that the same
        // request has created earlier may have used up the limit.
        let cursors_max = CURSORS_MAX.saturating_sub(ops.len());
        self.sessions.open_cursors(
            &stream,
            &subscribed_sessions,
            first,
            cursors_max,
            &mut create_ops,
        );

        // Other clients can publish to the stream as soon as it is in the router, and their
        // acknowledged messages must survive even if this request fails. The creation is
        // therefore written twice: at once, and again in `ops`, for which the caller waits.
        submit_creation(cx, &stream, create_ops.clone());
        ops.extend(create_ops);

        // Continue with the catalog's copy, which saves memory by sharing its options with other
        // streams.
        let stream = self.catalog.stream(&stream.name).expect("the stream was just added").clone();
        self.activate_stream(cx, &stream);
        track_captured_views(cx, self.catalog, &stream);
        Ok(stream)
    }

    /// Adds to `ops` the creation of one log per partition, each starting at the offset `first`.
    fn create_logs(
        &mut self,
        cx: &RequestContext<'_>,
        declaration: &StreamDeclaration,
        first: u64,
        ops: &mut Vec<Op>,
    ) -> Vec<u64> {
        let mut logs = Vec::new();
        for _ in 0..self.partitions(cx, declaration) {
            let log = allocate_log(self.catalog, ops);
            ops.push(Op::CreateLog { log, mode: durability_of(declaration.durability), first });
            logs.push(log.0);
        }
        logs
    }

    /// Checks a new stream against reserved names and limits. Returns its completed retention.
    fn check_creation(
        &self,
        cx: &RequestContext<'_>,
        declaration: &StreamDeclaration,
        filters: &[Filter],
    ) -> Result<Retention, RequestError> {
        if filters.iter().any(|filter| is_reserved_filter(filter, &declaration.name)) {
            return Err(RequestError::Reserved);
        }
        if self.coordinators.is_changelog(&declaration.name) {
            return Err(RequestError::Reserved);
        }

        let mut retention = declaration.retention.clone();
        complete_retention(self.coordinators, &mut retention)?;
        check_bucket(cx, declaration)?;
        add_partitions::check_partitions(cx, declaration.partitions)?;
        check_processing(&declaration.options, self.partitions(cx, declaration) as usize)?;
        self.owners.check(&cx.shared.authorizer, cx.requester, OwnedKind::Stream)?;
        self.check_stream_count(cx)?;
        Ok(retention)
    }

    /// Records the requester as the owner of a new stream, and as the creator of its rules.
    fn record_stream_creator(
        &mut self,
        cx: &RequestContext<'_>,
        stream: &Stream,
        ops: &mut Vec<Op>,
    ) {
        let name = &stream.name;
        self.record_rule_creators(cx, name, &StreamOptions::default(), &stream.options, ops);

        let authorizer = &cx.shared.authorizer;
        let is_durable = true;
        self.owners.record(authorizer, cx.requester, OwnedKind::Stream, name, is_durable, ops);
    }

    /// Makes all components use the current definition of a stream.
    pub(super) fn activate_stream(&mut self, cx: &RequestContext<'_>, stream: &Stream) {
        register_capture(cx, stream);
        if stream.options.sources.is_some() || broker_api::can_store_site_replies(&stream.name) {
            cx.shared.reauthorize_readers();
        }
        self.consumers.configure_stream(cx, self.timers, stream);
        self.start_expiry(cx, &stream.name);
        if HAS_SHARDS && !stream.shards.is_empty() {
            self.relay_handler().on_spread_stream_stored(cx, stream);
        }
    }

    /// Returns the durable sessions that receive messages of a stream with these filters.
    pub(super) fn sessions_overlapping(
        &self,
        cx: &RequestContext<'_>,
        filters: &[Filter],
    ) -> Vec<SessionId> {
        if filters.iter().all(is_private) {
            return Vec::new();
        }
        if let [filter] = filters
            && let Some(subject) = filter.as_literal()
        {
            return cx.shared.router.read().sessions_of(&Exchange::SHARED, &subject);
        }
        self.sessions.overlapping(filters)
    }

    /// Starts deleting a stream or view, including its records in other logs.
    pub(crate) fn delete_stream(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        stream: &StreamRef,
    ) {
        if let Some(view) = find_filter_view(self.catalog, stream) {
            cx.record_change(reply_to.conn, "delete view", &view.name, String::new);
            return self.delete_view(cx, reply_to, &view.name.clone());
        }

        let found = match find_stream(self.catalog, stream) {
            None => return cx.reject(reply_to, RequestError::NotFound),
            Some(StreamOrView::Stream(stream))
                if stream.internal
                    || (has_server_data(&stream) && !cx.is_service(reply_to.conn)) =>
            {
                return cx.reject(reply_to, RequestError::Reserved);
            }
            Some(found) => found,
        };
        // Deleting a view purges its records.
        if let StreamOrView::View(_) = found
            && let Err(error) =
                check_removal(self.catalog, cx, reply_to.conn, &found, &PurgeSelector::Below(None))
        {
            return cx.reject(reply_to, error);
        }

        cx.record_change(reply_to.conn, "delete stream", found.name(), String::new);
        let purge =
            PendingPurge::before_removal(&*cx.shared.engine, &cx.shared.router, reply_to, &found);
        let purge_event = StreamEvent::Purge(Box::new(purge));

        // Before the purge starts, wait for the records that are still on other shards, so that
        // bound queues get them. `wait_for_relays` returns the event if it need not wait.
        if let StreamOrView::Stream(stream) = &found {
            self.relay_handler().drain_relays(cx, reply_to.conn, &stream.logs);
        }
        if let Some(purge_event) =
            wait_for_relays(self.confirmations, cx, reply_to, purge_event.into())
        {
            cx.post(cx.worker, purge_event);
        }
    }

    /// Removes a stream or view and all state on its logs. Returns the deleted names.
    pub(crate) fn take_stream(
        &mut self,
        cx: &mut RequestContext<'_>,
        found: &StreamOrView,
        ops: &mut Vec<Op>,
    ) -> Vec<Bytes> {
        let mut names = vec![found.name().clone()];
        if let StreamOrView::Stream(stream) = found {
            // The stream's views are deleted with it.
            let views = self.catalog.views().filter(|view| stream.logs.contains(&view.log));
            names.extend(views.map(|view| view.name.clone()));
        }

        let mut changes = Vec::new();
        // Update the streams that copy from the deleted one. Only the home does so, because other
        // shards get the change with its catalog.
        if cx.shared.shards.is_home() {
            for copy in sources::copies_after_deletion(self.catalog, found.name()) {
                self.catalog.add_stream(copy, &mut changes);
            }
        }
        for name in &names {
            if HAS_SHARDS && let Some(view) = self.catalog.view(name) {
                cx.shared.shards.reports().forget_view(&view.id);
            }
            if self.catalog.view(name).is_some() {
                self.consumers.remove_view(cx, self.timers, name, ops);
            }
            self.catalog.remove_stream(name, &mut changes);
        }
        ops.extend(catalog_ops(changes));

        match found {
            StreamOrView::Stream(stream) => self.remove_stream_state(cx, stream, ops),
            StreamOrView::View(view) => {
                let source = PartitionSource::of_view(&cx.shared.router, view.clone());
                ops.extend(delete_view_ops(cx.engine(), self.catalog, &source));
            }
        }
        names
    }

    /// Removes a deleted stream from all components, and adds the removal of its logs and rows.
    fn remove_stream_state(
        &mut self,
        cx: &mut RequestContext<'_>,
        stream: &Stream,
        ops: &mut Vec<Op>,
    ) {
        self.owners.remove(OwnedKind::Stream, &stream.name, ops);
        // Forget who created the stream's rules, by recording a change to options without rules.
        self.record_rule_creators(cx, &stream.name, &stream.options, &<_>::default(), ops);
        cx.shared.router.update(|router| router.clear_capture(stream.logs[0]));
        if let Some(affected) = cx.shared.authorizer.remove_stream(&stream.name) {
            cx.shared.reauthorize(affected);
        }

        for log in &stream.logs {
            self.sessions.forget_log(LogId(*log));
        }
        self.consumers.remove_stream(cx, self.timers, stream, ops);
        self.tail_readers.end_on_logs(cx, &stream.logs);

        // Drop the logs that this shard has. The home has one for every partition, and any other
        // shard only for the partitions that it stores.
        let is_on_this_shard = |log: &LogId| cx.shared.shards.is_home() || cx.is_local(*log);
        let logs = stream.logs.iter().map(|log| LogId(*log));
        ops.extend(logs.filter(is_on_this_shard).map(Op::DropLog));
        if stream.retention.cleanup.compacts() {
            ops.extend(stream.logs.iter().map(|log| remove_cleaner_state_op(LogId(*log))));
        }
        for log in &stream.logs {
            self.bookmarks.remove_log(cx.engine(), LogId(*log), ops);
            // Only the home answers for the partition of a deleted stream.
            if cx.shared.shards.is_home() {
                ops.extend(drop_log_ops(cx.engine(), self.catalog, LogId(*log)));
            } else {
                ops.extend(remove_histories_ops(cx.engine(), LogId(*log)));
            }
            // Commits can still be in flight, so `commits` forgets logs only once they are gone.
            self.commits.on_log_deleted(|known_log| cx.engine().bounds(known_log).is_some());
            self.compactor.forget_log(LogId(*log));
            self.pins.forget_log(LogId(*log));
            self.expiry.forget_log(self.timers, LogId(*log));
        }

        if HAS_SHARDS && !stream.shards.is_empty() {
            self.relay_handler().on_spread_stream_removed(cx, stream, ops);
            cx.shared.shards.remove_stream(stream);
        }
    }

    /// Changes the settings of a stream.
    pub(crate) fn alter_stream(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        mut alter: Alter,
    ) {
        let (old, stream) = match self.plan_alteration(cx, &mut alter) {
            Ok(planned) => planned,
            Err(error) => return cx.reject(reply_to, error),
        };

        let mut ops = Vec::new();
        if !alter.dry_run {
            if stream != old {
                let details = || details::of_stream(Some(&old), &stream);
                cx.record_change(reply_to.conn, "alter stream", &stream.name, details);
            }
            self.store_stream_with_offsets(cx, &stream, 0, &mut ops);
            self.record_rule_creators(cx, &stream.name, &old.options, &stream.options, &mut ops);
            self.open_added_cursors(cx, &old, &stream, &mut ops);
            self.activate_stream(cx, &stream);
            if stream.filters != old.filters {
                track_captured_views(cx, self.catalog, &stream);
            }
            if stream.name == cx.shared.default_stream.name {
                let discards_new = stream.retention.discard_new;
                cx.shared.default_discards_new.store(discards_new, Ordering::Relaxed);
            }
            cx.use_reserve(ReserveUse::Settings, &mut ops);
        }

        // If a byte limit was added or removed, or the limit per subject has changed, reply only
        // after the stored records have been measured for it.
        let measured_limits =
            |retention: &Retention| (retention.max_bytes.is_some(), retention.max_per_subject);
        let needs_measurement =
            measured_limits(&old.retention) != measured_limits(&stream.retention);
        let requested = StreamRef::Name(stream.name.clone());
        let reply = Reply::Declared(Declared::Stream(Box::new(
            StreamOrView::Stream(stream).status(&cx.shared.shards, requested),
        )));
        if ops.is_empty() {
            cx.reply(reply_to, reply);
        } else if needs_measurement {
            cx.reply_after_new_limit(ops, &old.logs, reply_to, reply);
        } else {
            cx.reply_after_catalog_change(ops, reply_to, reply);
        }
    }

    /// Fills in the retention settings that a change leaves open, and validates the change.
    /// Returns the stream before and after it, without applying it.
    fn plan_alteration(
        &self,
        cx: &RequestContext<'_>,
        alter: &mut Alter,
    ) -> Result<(Stream, Stream), RequestError> {
        let old = match find_stream(self.catalog, &alter.stream) {
            None if find_filter_view(self.catalog, &alter.stream).is_some() => {
                return Err(NO_OWN_SETTINGS);
            }
            None => return Err(RequestError::NotFound),
            Some(StreamOrView::View(_)) => return Err(NO_OWN_SETTINGS),
            Some(StreamOrView::Stream(stream)) => stream,
        };

        // Of the internal streams, only the default stream can be changed, and only its limits.
        if old.internal && (old.name != DEFAULT_STREAM || !has_only_limits(&alter.retention)) {
            return Err(RequestError::Reserved);
        }

        complete_retention(self.coordinators, &mut alter.retention)?;
        if alter.retention.rules.is_none() {
            alter.retention.rules.clone_from(&old.retention.rules);
        }
        // Reject early, so that settings that the engine cannot store do not take effect in memory.
        if let Some(error) = cx.shared.resources.settings_error()
            && !alter.dry_run
        {
            return Err(error);
        }
        let new = self.altered(cx, &old, alter)?;
        Ok((old, new))
    }
}

/// Returns the memory of a new stream, with its routes and the cursors of the matching sessions.
fn creation_memory(
    filters: &[Filter],
    options: &StreamOptions,
    retention: &Retention,
    partitions: usize,
    sessions: usize,
) -> usize {
    let route_bytes: usize =
        filters.iter().map(|filter| index_memory(filter) + filter.memory()).sum();
    let cursor_bytes = sessions * partitions * (CURSOR_BYTES + ROW_BYTES);
    // The metadata is in the catalog and in its row.
    let stream_bytes = stream_memory(filters, partitions) + 2 * options_memory(options);
    let rule_bytes = retention.rules.as_ref().map_or(0, |rules| 2 * rules.memory());
    stream_bytes + route_bytes + cursor_bytes + rule_bytes
}

impl TopologyHandler<'_> {
    /// Finishes the deletion of a stream or view after its records in other logs were purged.
    pub(crate) fn remove_stream(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        stream: &StreamRef,
    ) {
        let Some(found) = find_stream(self.catalog, stream) else {
            return cx.reject(reply_to, RequestError::NotFound);
        };
        if is_stream_queue(self.catalog, found.name()) {
            self.queue_handler().remove_queue(cx, found.name());
        }

        // Store a tombstone if other shards have records, because they delete them only when they
        // see it.
        let mut ops = Vec::new();
        match &found {
            StreamOrView::Stream(stream) if !stream.shards.is_empty() => {
                ops.extend(tombstone(&StreamRow::Stream(stream.clone())));
            }
            StreamOrView::View(view) if !cx.is_local(LogId(view.log)) => {
                ops.extend(tombstone(&StreamRow::View(view.clone())));
            }
            StreamOrView::Stream(_) | StreamOrView::View(_) => {}
        }

        let mut names = Vec::new();
        if let StreamOrView::Stream(stream) = &found {
            // Also delete the views that predate the stream, because their readers have offsets in
            // its logs.
            let views: Vec<View> =
                self.catalog.views_within(&stream.filters).into_iter().cloned().collect();
            for view in views {
                let view = StreamOrView::View(view);
                names.extend(self.stream_handler().take_stream(cx, &view, &mut ops));
            }
        }

        names.extend(self.stream_handler().take_stream(cx, &found, &mut ops));
        self.coordinators.on_streams_deleted(cx, self.timers, &names, &mut ops);
        cx.reply_after_catalog_change(ops, reply_to, Reply::Deleted(0));
    }
}

/// Returns the log that a new view of `subject` reads, or `None` if the subject gets no view.
/// It gets one if it has records or, with `create`, if a stream captures it.
fn log_for_new_view(
    cx: &RequestContext<'_>,
    subject: &Subject,
    create: bool,
    has_remote_records: impl FnOnce() -> bool,
) -> Option<LogId> {
    let target = cx.shared.router.target_stream(subject);
    let log = target.as_ref().unwrap_or(&cx.shared.default_stream).log(subject, None, None);
    let has_records = match cx.is_local(log) {
        true => views::has_records(cx.shared.engine.as_ref(), log, subject),
        false => has_remote_records(),
    };

    let gets_view = match target {
        // The subject is spread over several partitions, but a view reads only one log.
        Some(target) if target.single_subject && target.logs.len() > 1 => false,
        Some(_) => has_records || create,
        None => has_records,
    };
    gets_view.then_some(log)
}

/// Submits the write that creates a stream. A promotion is announced when it has succeeded.
fn submit_creation(cx: &RequestContext<'_>, stream: &Stream, ops: Vec<Op>) {
    let promoted_name = stream.predecessor.map(|_| stream.name.clone());
    cx.shared.scopes.add_partitions(&stream.logs);

    let kind = Some(CrossScopeWrite::Catalog);
    cx.shared.submit_as(kind, ops, WriteMode::Async, cx.worker, |result| match promoted_name {
        Some(name) if result.is_ok() => StreamEvent::Promoted(name).into(),
        Some(_) | None => EventKind::Noop,
    });
}

/// Resolves the partition to purge, and records the purge in the audit log.
fn source_to_purge(
    catalog: &Catalog,
    cx: &RequestContext<'_>,
    reply_to: ReplyTo,
    purge: &PurgeStream,
) -> Result<PartitionSource, RequestError> {
    let shared = cx.shared;
    let permit = cx.permit(catalog, &purge.stream, Access::Whole(Action::Purge))?;
    if find_filter_view(catalog, &purge.stream).is_some() {
        return Err(NO_OWN_RECORDS);
    }
    let found = find_stream(catalog, &purge.stream).ok_or(RequestError::NotFound)?;
    check_removal(catalog, cx, reply_to.conn, &found, &purge.selector)?;
    let source =
        partition_source(catalog, shared, permit, purge.partition).ok_or(RequestError::NotFound)?;
    cx.record_change(reply_to.conn, "purge stream", found.name(), || details::of_purge(purge));
    Ok(source)
}

/// Returns the settings of a stream that is created because a client has used its name.
pub(super) fn inherited_retention() -> Retention {
    Retention { rules: Some(RecordRules::inherited().into()), ..Retention::default() }
}

/// Returns `true` if the settings suit the default stream. It holds unrelated subjects, so it
/// cannot be compacted or limit the size of messages.
fn has_only_limits(retention: &Retention) -> bool {
    !retention.cleanup.compacts()
        && retention.max_message_bytes.is_none()
        && retention
            .rules
            .as_ref()
            .is_none_or(|rules| rules.schema.is_none() && !rules.uses_append_time)
}

fn error_status(requested: StreamRef, error: RequestError) -> StreamStatus {
    let name = match &requested {
        StreamRef::Name(name) => name.clone(),
        StreamRef::Id(_) => Bytes::new(),
    };
    StreamStatus {
        requested,
        name,
        id: [0; 16],
        partitions: 0,
        internal: false,
        shards: Vec::new(),
        retention: Retention::default(),
        error: Some(error),
    }
}
