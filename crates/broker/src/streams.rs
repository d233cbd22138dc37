//! Streams and views: found by name or id, made, removed, promoted; producer ids.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use meta::catalog::PredecessorLog;
use meta::{Stream, View};
use model::filter::Filter;
use model::render;
use model::subject::Subject;
use protocol::{
    ConnId, Declared, Durability, Reply, RequestError, RequestId, Retention, StreamDeclaration,
    StreamRef, StreamStatus,
};
use security::{Action, Permissions, ResourceKind};
use storage::{LogId, Op, WriteMode};

use crate::authorise::describe_permission;
use crate::completion::{BrokerEvent, EventKind};
use crate::guard::PermissionChecks;
use crate::home::TargetStream;
use crate::makers::OwnedKind;
use crate::open::SPOOL;
use crate::purge::PendingPurge;
use crate::sessions::{SessionCursor, session_cursor_name};
use crate::state::{BrokerState, catalog_ops, table};
use crate::turn::{RequestContext, SharedState, write_error};
use crate::{compaction, views};

/// How long a view is kept up to date after its last reading.
const LEASE_MS: i64 = 30_000;
/// Producer ids that become durable at a time.
const PRODUCER_BLOCK: i64 = 1000;
/// Most named views of a node.
const VIEWS_MAX: usize = 1_000_000;
/// Offsets that a promoted stream leaves free for messages that are still on their way to where its
/// subject was stored before. Sockets are not read any more long before so many wait for the disk.
const IN_FLIGHT_OFFSETS_MAX: u64 = 1 << 18;
/// Operations of a request that makes streams, which go into one write: cursors beyond follow with
/// the next flush.
const CURSORS_MAX: usize = 10_000;
/// Names that one request may describe.
const DESCRIBE_MAX: usize = 10_000;

/// What a reader or producer named.
#[derive(Clone, Debug)]
pub(crate) enum StreamOrView {
    /// A stream of its own.
    Stream(Stream),
    /// One subject of a stream.
    View(View),
}

impl StreamOrView {
    pub(crate) fn name(&self) -> &Bytes {
        match self {
            Self::Stream(stream) => &stream.name,
            Self::View(view) => &view.name,
        }
    }

    pub(crate) fn status(&self, requested: StreamRef) -> StreamStatus {
        let (name, id, partitions, internal, retention) = match self {
            Self::Stream(s) => (&s.name, s.id, s.logs.len(), s.internal, s.retention.clone()),
            Self::View(v) => (&v.name, v.id, 1, false, Retention::default()),
        };
        StreamStatus {
            requested,
            name: name.clone(),
            id,
            partitions: u32::try_from(partitions).unwrap_or(u32::MAX),
            internal,
            retention,
            error: None,
        }
    }
}

/// Ids for producers, given out of blocks that are durable before the first of them is used.
#[derive(Debug, Default)]
pub(crate) struct ProducerIds {
    next: i64,
    upto: i64,
    reserving: bool,
    waiting: Vec<(ConnId, Option<RequestId>)>,
}

impl ProducerIds {
    pub(crate) fn from(next: i64) -> Self {
        Self { next, upto: next, ..Self::default() }
    }
}

impl BrokerState {
    /// The name that is meant; `None`: there is nothing of this id.
    pub(crate) fn stream_name<'a>(&'a self, stream: &'a StreamRef) -> Option<&'a Bytes> {
        match stream {
            StreamRef::Name(name) => Some(name),
            StreamRef::Id(id) => self.catalog.name_of(id),
        }
    }

    /// Whether someone may do this to a stream or view of this name.
    pub(crate) fn can_access_stream(
        &self,
        permissions: &Permissions,
        action: Action,
        name: &[u8],
    ) -> bool {
        permissions.allows_all(action, ResourceKind::Stream)
            || permissions.can_access_stream(action, name, self.catalog.stream(name))
    }

    /// The stream or view, as it stands. What only queues refer to is nobody's.
    pub(crate) fn find_stream(&self, stream: &StreamRef) -> Option<StreamOrView> {
        let name = self.stream_name(stream)?;
        if name == SPOOL {
            return None;
        }
        if let Some(stream) = self.catalog.stream(name) {
            return Some(StreamOrView::Stream(stream.clone()));
        }
        self.catalog.view(name).map(|view| StreamOrView::View(view.clone()))
    }

    pub(crate) fn describe_streams(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        streams: Option<Vec<StreamRef>>,
        create: bool,
    ) {
        let mut ops = Vec::new();
        let statuses = match streams {
            None => self
                .all_streams()
                .into_iter()
                .filter(|status| cx.can_access_stream(self, Action::Describe, &status.name))
                .collect(),
            Some(streams) if streams.len() > DESCRIBE_MAX => {
                return cx.reject(conn, request_id, RequestError::Limit("names in one request"));
            }
            Some(streams) => streams
                .into_iter()
                .map(|stream| match self.find_allowed(cx, &stream, create, &mut ops) {
                    Ok(found) => found.status(stream),
                    Err(error) => {
                        if error == RequestError::PermissionDenied {
                            let name = self.stream_name(&stream).map_or(&b""[..], |name| name);
                            cx.deny(
                                conn,
                                describe_permission((Action::Describe, ResourceKind::Stream, name)),
                            );
                        }
                        error_status(stream, error)
                    }
                })
                .collect(),
        };
        let reply = Reply::Streams(statuses);
        if ops.is_empty() {
            cx.reply(conn, request_id, reply);
        } else {
            cx.reply_after(ops, conn, request_id, reply);
        }
    }

    fn all_streams(&self) -> Vec<StreamStatus> {
        let streams = self
            .catalog
            .streams()
            .filter(|s| s.name != SPOOL)
            .map(|s| StreamOrView::Stream(s.clone()).status(StreamRef::Name(s.name.clone())));
        let views = self
            .catalog
            .views()
            .map(|v| StreamOrView::View(v.clone()).status(StreamRef::Name(v.name.clone())));
        streams.chain(views).collect()
    }

    /// As [`Core::find_or_make`], for whoever may look at it, and make it.
    fn find_allowed(
        &mut self,
        cx: &RequestContext<'_>,
        stream: &StreamRef,
        create: bool,
        ops: &mut Vec<Op>,
    ) -> Result<StreamOrView, RequestError> {
        let name = self.stream_name(stream);
        let allowed = |action| name.is_none_or(|name| cx.can_access_stream(self, action, name));
        if !allowed(Action::Describe) && !allowed(Action::Create) {
            return Err(RequestError::PermissionDenied);
        }
        let can_create = create && allowed(Action::Create);
        self.find_or_create(cx, stream, can_create, ops)
    }

    fn find_or_create(
        &mut self,
        cx: &RequestContext<'_>,
        stream: &StreamRef,
        create: bool,
        ops: &mut Vec<Op>,
    ) -> Result<StreamOrView, RequestError> {
        if let Some(found) = self.find_stream(stream) {
            if let StreamOrView::View(view) = &found {
                renew_capture_lease(cx, &view.subject);
            }
            return Ok(found);
        }
        let StreamRef::Name(name) = stream else { return Err(RequestError::NotFound) };
        if name == SPOOL {
            return Err(RequestError::InvalidName);
        }
        let subject =
            render::stream_name::parse(name).map_err(|_| RequestError::InvalidName)?.detached();
        let target = cx.shared.target_stream(&subject);
        let captured = target.is_some();
        let log = match &target {
            Some(target) => target.log(&subject, None, None),
            None => cx.shared.default_stream.log(&subject, None, None),
        };
        let holds = views::has_records(cx.shared.engine.as_ref(), log, &subject);
        // Of a subject that is spread over several logs there is no view: it would miss most of it.
        let spread = target.is_some_and(|target| target.single_subject && target.logs.len() > 1);
        if !spread && (holds || (captured && create)) {
            if self.catalog.view_count() >= VIEWS_MAX {
                return Err(RequestError::Limit("named views"));
            }
            let view = View {
                name: Bytes::copy_from_slice(name),
                id: self.random_id(),
                subject: subject.clone(),
                log: log.0,
            };
            let mut changes = Vec::new();
            self.catalog.add_view(view.clone(), &mut changes);
            ops.extend(catalog_ops(changes));
            renew_capture_lease(cx, &subject);
            return Ok(StreamOrView::View(view));
        }
        if !create {
            // Someone waits for this name: what is published meanwhile is there when it asks again.
            renew_capture_lease(cx, &subject);
            return Err(RequestError::NotFound);
        }
        let declaration = StreamDeclaration {
            name: Bytes::copy_from_slice(name),
            filters: Vec::new(),
            partitions: 0,
            retention: Retention::default(),
            durability: Durability::default(),
            dry_run: false,
        };
        self.create_stream(cx, &declaration, ops).map(StreamOrView::Stream)
    }

    pub(crate) fn declare_stream(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        declaration: &StreamDeclaration,
    ) {
        let mut ops = Vec::new();
        let requested = StreamRef::Name(declaration.name.clone());
        if declaration.dry_run {
            let reply = match self.catalog.check_stream(declaration) {
                Ok(_) => {
                    let mut status = error_status(requested, RequestError::NotFound);
                    status.error = None;
                    status.partitions = self.partitions(cx, declaration);
                    status.retention = declaration.retention.clone();
                    Reply::Declared(Declared::Stream(Box::new(status)))
                }
                Err(error) => Reply::Error(error),
            };
            return cx.reply(conn, request_id, reply);
        }
        match self.create_stream(cx, declaration, &mut ops) {
            Ok(stream) => {
                let status = StreamOrView::Stream(stream).status(requested);
                cx.reply_after(
                    ops,
                    conn,
                    request_id,
                    Reply::Declared(Declared::Stream(Box::new(status))),
                );
            }
            Err(error) => cx.reject(conn, request_id, error),
        }
    }

    fn partitions(&self, cx: &RequestContext<'_>, declaration: &StreamDeclaration) -> u32 {
        match declaration.partitions {
            0 => cx.shared.node.get().default_partitions,
            given => given,
        }
    }

    /// Makes a stream and its logs. What the default stream holds of its one subject becomes the
    /// part below its first offset.
    pub(crate) fn create_stream(
        &mut self,
        cx: &RequestContext<'_>,
        declaration: &StreamDeclaration,
        ops: &mut Vec<Op>,
    ) -> Result<Stream, RequestError> {
        let filters = self.catalog.check_stream(declaration)?;
        self.owners.check(cx, OwnedKind::Stream)?;
        let filters: Vec<_> = filters.iter().map(Filter::detached).collect();
        let predecessor = self.predecessor_log(cx.shared, &filters);
        let first = predecessor.map_or(0, |promoted| promoted.end_offset);
        let (mut logs, mut create_ops) = (Vec::new(), Vec::new());
        for _ in 0..self.partitions(cx, declaration) {
            let log = self.allocate_log(&mut create_ops);
            create_ops.push(Op::CreateLog {
                log,
                mode: durability_of(declaration.durability),
                first,
            });
            logs.push(log.0);
        }
        let stream = Stream {
            name: Bytes::copy_from_slice(&declaration.name),
            id: self.random_id(),
            filters,
            logs,
            internal: false,
            retention: declaration.retention.clone(),
            durability: declaration.durability,
            predecessor,
        };
        self.store_stream(&stream, &mut create_ops);
        self.owners.record(cx, (OwnedKind::Stream, &stream.name), true, &mut create_ops);
        self.open_cursors(&stream, first, CURSORS_MAX.saturating_sub(ops.len()), &mut create_ops);
        let promoted_name = predecessor.map(|_| stream.name.clone());
        // Others publish to it as soon as it is routed to, and what is acknowledged to them must not
        // depend on this request: all that a restart needs is written before.
        cx.shared.submit(create_ops.clone(), WriteMode::Async, cx.worker, |result| {
            match promoted_name {
                Some(name) if result.is_ok() => EventKind::StreamPromoted(name),
                Some(_) | None => EventKind::Noop,
            }
        });
        ops.extend(create_ops);
        Self::register_capture(cx, &stream);
        let name = &stream.name;
        Ok(self.catalog.stream(name).expect("just added").clone())
    }

    /// Views of subjects that match.
    fn views_within(&self, filters: &[Filter]) -> impl Iterator<Item = &View> {
        self.catalog.views().filter(|view| filters.iter().any(|f| f.matches(&view.subject)))
    }

    /// Where subjects that a new stream captures were read until now, and an offset that none of their
    /// readers has reached: they go on in the new stream.
    fn predecessor_log(&self, shared: &SharedState, filters: &[Filter]) -> Option<PredecessorLog> {
        let mut logs: BTreeSet<LogId> =
            self.views_within(filters).map(|view| LogId(view.log)).collect();
        if let [one] = filters
            && let Some(subject) = one.as_literal()
        {
            let log = shared.default_stream.log(&subject, None, None);
            logs.extend(views::has_records(&*shared.engine, log, &subject).then_some(log));
        }
        let promoted = logs.into_iter().map(|log| {
            let end = shared.engine.bounds(log).map_or(0, |bounds| bounds.end);
            PredecessorLog { log: log.0, end_offset: end + IN_FLIGHT_OFFSETS_MAX }
        });
        promoted.max_by_key(|promoted| promoted.end_offset)
    }

    /// Durable sessions whose filters reach a new stream read it from its start, also when the server
    /// stops right after its first message.
    fn open_cursors(&mut self, stream: &Stream, first: u64, limit: usize, ops: &mut Vec<Op>) {
        let mut touched = Vec::new();
        for (id, session) in self.sessions.iter_mut() {
            let reached = session.subscriptions.values().any(|s| {
                s.group.is_none()
                    && s.exchange.is_shared()
                    && stream.filters.iter().any(|filter| filter.overlaps(&s.filter))
            });
            if reached {
                for log in &stream.logs {
                    let at = || SessionCursor::at(first);
                    let cursor = session.cursors.get_or_insert_with(LogId(*log), at);
                    if ops.len() < limit {
                        let (name, log) = (session_cursor_name(id), LogId(*log));
                        ops.push(Op::Cursor { name, log, state: Some(cursor.state(0)) });
                    }
                }
                touched.push(id);
            }
        }
        for id in touched {
            self.sessions.mark_dirty(id);
        }
    }

    /// Removes a stream or view with its records, wherever they are.
    pub(crate) fn delete_stream(
        &self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        stream: &StreamRef,
    ) {
        match self.find_stream(stream) {
            None => cx.reject(conn, request_id, RequestError::NotFound),
            Some(StreamOrView::Stream(s)) if s.internal => {
                cx.reject(conn, request_id, RequestError::Reserved)
            }
            Some(found) => {
                let job = PendingPurge::before_removal(cx.shared, (conn, request_id), &found);
                let step = EventKind::Purge(Box::new(job));
                cx.shared.events.post(cx.worker, BrokerEvent(step));
            }
        }
    }

    /// The last step of it.
    pub(crate) fn remove_stream(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        stream: &StreamRef,
    ) {
        let Some(found) = self.find_stream(stream) else {
            return cx.reject(conn, request_id, RequestError::NotFound);
        };
        let mut ops = Vec::new();
        let mut names = Vec::new();
        if let StreamOrView::Stream(stream) = &found {
            // Also those that are older than the stream: their readers are at offsets of its logs.
            let views: Vec<View> = self.views_within(&stream.filters).cloned().collect();
            for view in views {
                names.extend(self.take_stream(cx, &StreamOrView::View(view), &mut ops));
            }
        }
        names.extend(self.take_stream(cx, &found, &mut ops));
        self.coordinators_on_streams_deleted(cx, &names, &mut ops);
        cx.reply_after(ops, conn, request_id, Reply::Deleted(0));
    }

    /// Takes a stream or view out, with all that stands on its logs; the names that are gone.
    pub(crate) fn take_stream(
        &mut self,
        cx: &mut RequestContext<'_>,
        found: &StreamOrView,
        ops: &mut Vec<Op>,
    ) -> Vec<Bytes> {
        let mut names = vec![found.name().clone()];
        if let StreamOrView::Stream(stream) = found {
            // Its views end with it.
            let views = self.catalog.views().filter(|view| stream.logs.contains(&view.log));
            names.extend(views.map(|view| view.name.clone()));
        }
        let mut changes = Vec::new();
        for name in &names {
            self.catalog.remove_stream(name, &mut changes);
        }
        ops.extend(catalog_ops(changes));
        if let StreamOrView::Stream(stream) = found {
            self.owners.remove(OwnedKind::Stream, &stream.name, ops);
            cx.shared.reroute(|router| router.clear_capture(stream.logs[0]));
            for log in &stream.logs {
                self.sessions.forget_log(LogId(*log));
            }
            self.delete_cursors_on(cx, &stream.logs, ops);
            self.tail_readers.end_on_logs(cx, &stream.logs);
            ops.extend(stream.logs.iter().map(|log| Op::DropLog(LogId(*log))));
            if stream.retention.cleanup.compacts() {
                ops.extend(
                    stream.logs.iter().map(|log| compaction::remove_checkpoint_op(LogId(*log))),
                );
            }
            for log in &stream.logs {
                self.compactor.forget_log(LogId(*log));
                self.pins.forget_log(LogId(*log));
            }
        }
        names
    }

    pub(crate) fn init_producer_id(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
    ) {
        let producers = &mut self.producers;
        if producers.next < producers.upto {
            let id = producers.next;
            producers.next += 1;
            return cx.reply(conn, request_id, Reply::ProducerId(id));
        }
        producers.waiting.push((conn, request_id));
        if producers.reserving {
            return;
        }
        producers.reserving = true;
        let upto = producers.upto + PRODUCER_BLOCK;
        let op = Op::Put {
            table: table::NODE,
            key: Bytes::from_static(PRODUCER_KEY),
            value: Bytes::copy_from_slice(&upto.to_be_bytes()),
        };
        cx.shared.submit(vec![op], WriteMode::Durable, cx.worker, move |result| {
            EventKind::ProducerIdsReserved {
                upto,
                failed: result.as_ref().is_err_and(|e| write_error(e) != RequestError::NotFound),
            }
        });
    }

    pub(crate) fn on_producer_ids_reserved(
        &mut self,
        cx: &mut RequestContext<'_>,
        upto: i64,
        failed: bool,
    ) {
        self.producers.reserving = false;
        let waiting = std::mem::take(&mut self.producers.waiting);
        if failed {
            for (conn, request_id) in waiting {
                cx.reject(conn, request_id, RequestError::StorageUnavailable);
            }
            return;
        }
        self.producers.upto = upto;
        for (conn, request_id) in waiting {
            self.init_producer_id(cx, conn, request_id);
        }
    }
}

/// The row that tells which producer ids were given out.
pub(crate) const PRODUCER_KEY: &[u8] = b"producers";

/// The subject of what is written to a stream or view by its name, as Kafka's producers do.
pub(crate) fn subject_of_stream(name: &[u8], stream: Option<&Stream>) -> Option<Subject> {
    let single = stream.and_then(Stream::single_subject);
    single.or_else(|| render::stream_name::parse(name).ok())
}

/// A stream as the publish path sees it.
pub(crate) fn target_stream_of(stream: &Stream) -> TargetStream {
    TargetStream {
        name: stream.name.clone(),
        filters: stream.filters.clone(),
        logs: stream.logs.iter().map(|log| LogId(*log)).collect(),
        single_subject: stream.single_subject().is_some(),
        max_message_bytes: stream.retention.max_message_bytes.map(|bytes| bytes as usize),
        promoted: stream.predecessor,
    }
}

/// Opens or renews the lease of a view: live messages of its subject are stored meanwhile.
pub(crate) fn renew_capture_lease(cx: &RequestContext<'_>, subject: &Subject) {
    let until = cx.now.unix_ms + LEASE_MS;
    let known = {
        let router = cx.shared.router.read().expect("no panic under this lock");
        router.lease_of(subject)
    };
    let lease = known.or_else(|| cx.shared.reroute(|router| router.lease(subject)));
    if let Some(lease) = lease {
        lease.store(until, Ordering::Relaxed);
    }
}

/// How the logs of a stream acknowledge.
pub(crate) fn durability_of(durability: Durability) -> WriteMode {
    match durability {
        Durability::Memory => WriteMode::Memory,
        Durability::Async => WriteMode::Async,
        Durability::Durable => WriteMode::Durable,
    }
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
        retention: Retention::default(),
        error: Some(error),
    }
}
