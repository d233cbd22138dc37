//! One message in: routed, stored where it has a home, delivered once to each receiver.
//!
//! ```text
//! no home, no queue           live at once (QoS 0, core NATS, transient)
//! home: explicit or default   appended first; receivers see it once it is committed
//! queues, no home             durable ones by reference into a spool; others in memory
//! ```
//!
//! What a queue gave up comes this way too: its copy is stored in the write that settles it.

use std::borrow::Cow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use bytes::{BufMut, Bytes, BytesMut};
use hashbrown::HashSet;
use model::record::{Address, DeliveryGuarantee, Exchange, Record};
use model::subject::Subject;
use protocol::{
    AckLevel, ConnId, Delivery, Matched, Message, Publish, Published, Reply, RequestError,
    RequestId,
};
use security::Action;
use storage::{
    Append, Body, Committed, LogId, Op, RefTarget, StoredRecord, SubmitError, WriteMode,
};

use crate::alias::ReplyTarget;
use crate::author::By;
use crate::authorise::describe_permission;
use crate::burial::DeadLetterSource;
use crate::completion::{BrokerEvent, EventKind};
use crate::desk::BrokerHandle;
use crate::guard::{is_inbox, resource_of};
use crate::home::{connection_hash, spool_log, target_log};
use crate::last_values::retained_key;
use crate::message::{detach, detached};
use crate::queues::{
    PushResult, QueueEntry, QueueTarget, QueueTargets, is_durable, start_queue_ttl,
};
use crate::router::{
    BindingDestination, GroupMember, GroupTarget, LiveTarget, Route, headers_match,
};
use crate::sessions::wills::DueWill;
use crate::state::{BrokerState, next_random, table};
use crate::stats::add;
use crate::turn::{RequestContext, write_error};
use crate::turns::BalanceStrategy;

/// An append waits for nothing but what its log's mode asks.
pub(crate) const LOG_DEFAULT_MODE: WriteMode = WriteMode::Memory;

/// Messages that lined up and come to their queues in one turn.
const REORDER_RELEASE_MAX: usize = 256;

/// A publish whose append is under way.
#[derive(Debug)]
pub(crate) struct PendingPublish {
    conn: Option<ConnId>,
    /// The session of that connection, if the message is for sessions.
    session: Option<u64>,
    request_id: Option<RequestId>,
    pub(crate) message: Arc<Message>,
    route: Arc<Route>,
    chained_routes: Vec<Arc<Route>>,
    /// Queues that got a reference, in the order of the places.
    durable: Vec<QueueTarget>,
    /// Queues that get it in memory.
    transient: Vec<QueueTarget>,
    /// Queues that were full and give it up.
    dead_lettered: Vec<u64>,
    /// A queue was full and refused it.
    rejected: bool,
    /// The message that this one is the dead letter of.
    pub(crate) dead_letter: Option<Box<DeadLetterSource>>,
    log: LogId,
    /// Its place among those that set last values, 0 if it sets none, and who published it.
    retained_order: u64,
    principal: By,
    /// Its place in its publisher's line, if others of it go to queues as well.
    reorder_slot: Option<u64>,
    /// It was delivered before it was stored: nothing but the log's readers is left to tell.
    pub(crate) delivered: bool,
    /// What else was asked, if it may wait when there is no room after all.
    options: Option<PublishOptions>,
    result: Result<Committed, SubmitError>,
}

/// There is no room for another last value.
struct RetainedStoreFull;

/// What a publish asks besides its message.
#[derive(Clone, Debug, Default)]
pub(crate) struct PublishOptions {
    routing_headers: Vec<(Bytes, Bytes)>,
    ack_level: AckLevel,
    session_state: Option<(Bytes, Bytes)>,
    block_when_full: bool,
    /// Its place among those that may wait.
    sequence: u64,
    /// It has waited.
    was_blocked: bool,
    /// It is the will of this session, whose row of it goes with it.
    will_of: Option<u64>,
    /// Whose will it is.
    principal: By,
}

impl PublishOptions {
    /// Nothing but that it is stored.
    pub(crate) fn stored() -> Self {
        Self { ack_level: AckLevel::Stored, ..Self::default() }
    }

    /// The publish as it was, without a part of a read buffer.
    fn into_publish(self, message: &Message) -> Publish {
        let message = detached(message);
        let copied = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
        let record = message.record.clone();
        Publish {
            routing_headers: self
                .routing_headers
                .iter()
                .map(|(n, v)| (copied(n), copied(v)))
                .collect(),
            ack_level: self.ack_level,
            session_state: self.session_state,
            block_when_full: self.block_when_full,
            ..Publish::new(message.address.clone(), record)
        }
    }
}

impl PendingPublish {
    fn appended(&self) -> Option<&storage::Appended> {
        self.result.as_ref().ok()?.appended.first()
    }

    /// What it takes in memory, with its message.
    pub(crate) fn size(&self) -> usize {
        size_of::<Self>() + self.message.record.size()
    }

    /// Whether nobody gets it, and no stream.
    pub(crate) fn is_unrouted(&self) -> bool {
        let queues = self.durable.len() + self.transient.len();
        self.log == LogId(0) && count_receivers(&self.route, &self.chained_routes, queues) == 0
    }
}

impl BrokerHandle {
    /// Takes a message in; `conn` is nobody for a will.
    pub(crate) fn publish(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: Option<ConnId>,
        request_id: Option<RequestId>,
        mut publish: Publish,
    ) {
        if let Some(ReplyTarget { address, correlation, .. }) = cx.reply_target.take() {
            publish.to = address;
            if correlation.is_some() {
                publish.record.properties_mut().correlation = correlation;
            }
        }
        if let Err(rejection) = admit(cx, &mut publish) {
            return reject_publish(cx, conn, request_id, rejection);
        }
        if let Some(conn) = conn.filter(|_| publish.delay_ms > 0) {
            return self.publish_delayed(cx, (conn, request_id), publish);
        }
        let sequence =
            if publish.block_when_full { cx.shared.resources.take_sequence() } else { 0 };
        let options = PublishOptions { sequence, ..PublishOptions::default() };
        self.publish_admitted(cx, (conn, request_id), options, publish);
    }

    /// A will: what its author publishes now.
    pub(crate) fn publish_will(&mut self, cx: &mut RequestContext<'_>, will: DueWill) {
        if will.publish.delay_ms > 0 {
            return self.postpone_will(cx, will);
        }
        let DueWill { mut publish, principal, session } = will;
        let admitted = match cx.shared.authorizer.can_publish(&principal, &publish.to) {
            true => admit(cx, &mut publish),
            false => {
                if let Some((kind, name)) = resource_of(&publish.to) {
                    cx.deny_principal(
                        &principal,
                        None,
                        describe_permission((Action::Publish, kind, name)),
                    );
                }
                Err(RequestError::PermissionDenied)
            }
        };
        match (admitted, session) {
            (Ok(()), will_of) => {
                let options = PublishOptions { will_of, principal, ..PublishOptions::default() };
                self.publish_admitted(cx, (None, None), options, publish);
            }
            (Err(rejection), Some(_)) => {
                self.reject_will(cx, DueWill { publish, principal, session }, &rejection);
            }
            (Err(rejection), None) => reject_publish(cx, None, None, rejection),
        }
    }

    /// A will was refused, and there is nobody to tell. Where only room is missing it is tried again
    /// later; one that will never be taken is given up with its row.
    pub(crate) fn reject_will(
        &self,
        cx: &mut RequestContext<'_>,
        will: DueWill,
        rejection: &RequestError,
    ) {
        add(&cx.shared.counters.publishes_rejected, 1);
        let Some(session) = will.session else { return };
        if *rejection == RequestError::ResourceExhausted {
            self.broker.lock().sessions.put_back_will(will);
        } else if *rejection != RequestError::StorageUnavailable {
            tracing::warn!(?rejection, "a will was refused and is given up");
            self.remove_will(cx, session);
        }
    }

    /// A will is over that nothing was stored of: its row goes alone.
    fn remove_will(&self, cx: &RequestContext<'_>, session: u64) {
        let row = crate::sessions::wills::remove_will_op(session);
        cx.shared.submit(vec![row], WriteMode::Memory, self.worker, |_| EventKind::Noop);
    }

    /// A publish that waited for room, once more.
    pub(crate) fn publish_blocked(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        (sequence, request_id): (u64, Option<RequestId>),
        publish: Publish,
    ) {
        let options = PublishOptions { sequence, was_blocked: true, ..PublishOptions::default() };
        self.publish_admitted(cx, (Some(conn), request_id), options, publish);
    }

    fn publish_admitted(
        &mut self,
        cx: &mut RequestContext<'_>,
        (conn, request_id): (Option<ConnId>, Option<RequestId>),
        options: PublishOptions,
        publish: Publish,
    ) {
        let mut message = Message::new(publish.to, publish.record, conn);
        self.create_reply_alias(cx, &message, &options.principal);
        let route = self.route(cx, &message.address);
        let (queues, chained_routes) = resolve_header_bindings(&route, &publish.routing_headers);
        let shared = shared_route(&route, &chained_routes);
        if let Some(limit) = shared.stream.as_ref().and_then(|stream| stream.max_message_bytes)
            && message.record.value.as_ref().map_or(0, Bytes::len) > limit
        {
            let rejection = RequestError::TooLarge(limit);
            return self.block_or_reject(cx, (conn, request_id), (&message, options), rejection);
        }
        let live_only = queues.is_empty()
            && shared.stream.is_none()
            && !message.record.retain
            && publish.session_state.is_none()
            && options.will_of.is_none()
            && message.record.guarantee == DeliveryGuarantee::AtMostOnce
            && shared.capture_lease.is_none();
        if live_only {
            let message = Arc::new(message);
            let matched = self.deliver_unstored(cx, &message, (&route, &chained_routes));
            if let (Some(conn), Some(request_id)) = (conn, request_id) {
                cx.sink.reply(conn, request_id, Reply::Published(Published { matched, queues: 0 }));
            }
            return;
        }
        if publish.mandatory && count_receivers(&route, &chained_routes, queues.len()) == 0 {
            if let Some(conn) = conn {
                cx.reject(conn, request_id, RequestError::Unmatched);
            }
            return;
        }
        let targets = match queues.is_empty() {
            true => Ok(QueueTargets::default()),
            false => self.broker.lock().select_queues(&queues, &message),
        };
        let targets = match targets {
            Ok(targets) => targets,
            Err(rejection) => {
                return self.block_or_reject(
                    cx,
                    (conn, request_id),
                    (&message, options),
                    rejection,
                );
            }
        };
        if targets.has_ttl {
            start_queue_ttl(cx, &mut message.record);
        }
        let Record { guarantee, retain, .. } = message.record;
        let persistent = guarantee > DeliveryGuarantee::AtMostOnce;
        if persistent || retain || shared.stream.is_some() || !queues.is_empty() {
            // It is held back for the disk, or kept in a queue or as a last value.
            detach(&mut message);
        }
        let message = Arc::new(message);
        let routed = RoutedPublish {
            conn,
            request_id,
            message,
            route,
            targets,
            chained_routes,
            dead_letter: None,
        };
        let Publish { routing_headers, ack_level, session_state, block_when_full, .. } = publish;
        self.persist(
            cx,
            routed,
            PublishOptions {
                routing_headers,
                ack_level,
                session_state,
                block_when_full,
                ..options
            },
        );
    }

    /// Gives a request an alias for receivers that cannot carry its reply address and correlation.
    /// `by` asks if no connection does.
    fn create_reply_alias(&mut self, cx: &RequestContext<'_>, message: &Message, principal: &By) {
        let Some(properties) = &message.record.properties else { return };
        let Some(reply_to) = &properties.reply_to else { return };
        if is_inbox(reply_to) && properties.correlation.is_none() {
            return;
        }
        let authorizer = &cx.shared.authorizer;
        let target = ReplyTarget {
            address: crate::message::detached_address(reply_to),
            correlation: properties.correlation.as_ref().map(|c| Bytes::copy_from_slice(c)),
            requester: message.publisher,
            permissions: match message.publisher {
                Some(conn) => self.permissions.get(authorizer, conn),
                None => authorizer.permissions_of(principal),
            },
        };
        message.reply_alias.get_or_init(|| cx.shared.aliases.create(cx.now.unix_ms, target));
    }

    /// The route of an address.
    pub(crate) fn route(&mut self, cx: &RequestContext<'_>, address: &Address) -> Arc<Route> {
        match address {
            Address::Subject(exchange, subject) => self.routes.get(cx, exchange, subject),
            Address::Queue(name) => {
                self.routes.of_queue(cx, name, || self.broker.lock().queues.id(name))
            }
        }
    }

    /// There is no room for what a message asks to be kept: it waits, or is refused. Who listens
    /// now gets it all the same, unless it was promised to last.
    fn handle_no_capacity(
        &mut self,
        cx: &mut RequestContext<'_>,
        routed: RoutedPublish,
        options: PublishOptions,
        rejection: RequestError,
    ) {
        let (conn, request_id) = (routed.conn, routed.request_id);
        let persistent = routed.message.record.guarantee > DeliveryGuarantee::AtMostOnce;
        if !persistent && shared_route(&routed.route, &routed.chained_routes).stream.is_none() {
            let routes = (&routed.route, &routed.chained_routes[..]);
            let matched = self.deliver_unstored(cx, &routed.message, routes);
            add(&cx.shared.counters.publishes_rejected, 1);
            if let Some(session) = options.will_of {
                return self.remove_will(cx, session);
            }
            if matched == 0 {
                return if let Some(conn) = conn {
                    cx.reject(conn, request_id, rejection)
                };
            }
            if let Some(conn) = conn {
                cx.reply(conn, request_id, Reply::Published(Published { matched, queues: 0 }));
            }
            return;
        }
        self.block_or_reject(cx, (conn, request_id), (&routed.message, options), rejection);
    }

    /// Refuses a message, unless it may wait for what is missing.
    fn block_or_reject(
        &mut self,
        cx: &mut RequestContext<'_>,
        (conn, request_id): (Option<ConnId>, Option<RequestId>),
        (message, options): (&Message, PublishOptions),
        rejection: RequestError,
    ) {
        if options.will_of.is_some() {
            let (session, principal) = (options.will_of, options.principal.clone());
            let publish = options.into_publish(message);
            return self.reject_will(cx, DueWill { publish, principal, session }, &rejection);
        }
        let place = options.sequence;
        let is_blocked = options.block_when_full
            && rejection == RequestError::ResourceExhausted
            && self.block_publish(cx, conn, (place, request_id), options.into_publish(message));
        if !is_blocked {
            reject_publish(cx, conn, request_id, rejection);
        }
    }

    /// Stores a message where it is to be stored, and hands it out: now, or once it is committed.
    pub(crate) fn persist(
        &mut self,
        cx: &mut RequestContext<'_>,
        routed: RoutedPublish,
        options: PublishOptions,
    ) {
        // Dead letters have their room already.
        if routed.dead_letter.is_none()
            && let Some(rejection) = self.capacity_error(cx, &routed, &options)
        {
            return self.handle_no_capacity(cx, routed, options, rejection);
        }
        let Ok(place) = self.retained_subject(cx, &routed, &options) else {
            let rejection = RequestError::Limit("retained messages");
            return reject_publish(cx, routed.conn, routed.request_id, rejection);
        };
        let retry_options = options.block_when_full || options.will_of.is_some();
        let retry_options = retry_options.then(|| options.clone());
        let PublishOptions { ack_level, session_state, will_of, mut principal, .. } = options;
        let RoutedPublish {
            conn,
            mut request_id,
            message,
            route,
            targets,
            chained_routes,
            dead_letter,
        } = routed;
        let persistent = message.record.guarantee > DeliveryGuarantee::AtMostOnce;
        let shared = shared_route(&route, &chained_routes);
        let (log, mut mode) = target_log(cx, &message, shared, || Some(self.publisher_hash(conn?)));
        let captured = shared.stream.is_some() && log.is_some();
        let is_durable_target =
            |target: &QueueTarget| is_durable(target.queue) && (persistent || captured);
        let mut durable = targets.accepted;
        let transient: Vec<QueueTarget> =
            durable.extract_if(.., |target| !is_durable_target(target)).collect();
        let log = log.or_else(|| (!durable.is_empty()).then(|| spool_log(cx, &message)));
        if persistent && !durable.is_empty() {
            mode = WriteMode::Durable;
        }
        let mut ops = Vec::with_capacity(1);
        if let Some(log) = log {
            ops.push(append_op(log, &message, &durable));
        }
        if let Some((exchange, subject)) = &place {
            principal = principal.or_else(|| cx.shared.authorizer.principal(conn?));
            ops.push(retained_op(cx, (exchange, subject), &message, &principal));
        }
        if let Some((key, value)) = session_state {
            // It waited for room longer than its session was claimed: the client sends it again.
            let Some(session) = self.session_of(conn) else {
                return reject_publish(cx, conn, request_id, RequestError::NotFound);
            };
            ops.push(Op::Put {
                table: table::SESSION_STATE,
                key: session_key(session, &key),
                value,
            });
        }
        if !ops.is_empty() {
            ops.extend(dead_letter.as_deref().and_then(DeadLetterSource::settle_op));
        }
        ops.extend(will_of.map(crate::sessions::wills::remove_will_op));
        // A message that is not promised to last is not held back for the disk, unless a stream
        // captures it: then nobody sees an offset before its commit. Nor does a last value overtake
        // another one of its subject.
        let worker = cx.shared.worker_of(log.unwrap_or(LogId(0)));
        let delivering_worker = (persistent || captured).then_some(worker);
        let (retained_order, delivering_worker) = match &place {
            Some((exchange, subject)) => {
                cx.shared.retained.begin_write((exchange, subject), delivering_worker)
            }
            None => (0, delivering_worker),
        };
        let delivered = delivering_worker.is_none();
        let worker = delivering_worker.filter(|_| log.is_none()).unwrap_or(worker);
        let is_queued = !(durable.is_empty() && transient.is_empty());
        let needs_ordering = targets.must_wait || (is_queued && !delivered && !ops.is_empty());
        let slot = conn
            .filter(|_| needs_ordering)
            .map(|conn| self.broker.lock().queues.lines.reserve(conn));
        if !persistent && !captured && (slot.is_some() || !delivered) {
            // Others wait for it: it is not written at leisure.
            mode = WriteMode::Durable;
        }
        let is_held = needs_ordering && ops.is_empty();
        let early =
            if ack_level == AckLevel::Routed && !is_held { request_id.take() } else { None };
        let mut pending = Box::new(PendingPublish {
            conn,
            session: self.session_of(conn.filter(|_| !route.sessions.is_empty())),
            request_id,
            message,
            route,
            chained_routes,
            durable,
            transient,
            dead_lettered: targets.dead_lettered,
            rejected: targets.rejected,
            dead_letter,
            log: log.unwrap_or(LogId(0)),
            retained_order,
            principal,
            reorder_slot: slot,
            delivered,
            options: retry_options,
            result: Ok(Committed::default()),
        });
        if delivered && needs_ordering && !ops.is_empty() {
            // It comes to its queues when it is stored, and it is its turn.
            drop(self.deliver_to_subscribers(cx, &pending));
        } else if delivered || ops.is_empty() {
            let Some(delivered) = self.deliver_committed(cx, pending) else { return };
            pending = delivered;
        }
        reply_to_publisher(cx, &pending, early);
        if ops.is_empty() {
            reply_to_publisher(cx, &pending, pending.request_id);
            return self.on_dead_letter_unstored(cx, &mut pending);
        }
        add(&cx.shared.counters.stored, usize::from(log.is_some()));
        self.on_dead_letter_submitted(&pending);
        cx.shared.submit(ops, mode, worker, move |result| {
            pending.result = result;
            EventKind::Published(pending)
        });
    }

    /// The session that a publisher owns.
    fn session_of(&self, conn: Option<ConnId>) -> Option<u64> {
        conn.and_then(|conn| self.broker.lock().session_of(conn))
    }

    /// A number for each publisher; a client with a session has the same one when it comes again.
    fn publisher_hash(&self, conn: ConnId) -> u64 {
        self.broker.lock().client_hash(conn).unwrap_or_else(|| connection_hash(conn))
    }

    /// Where a message sets a last value, if it does. Without room for that it is refused, or delivered and
    /// not kept where its publisher cannot be told.
    fn retained_subject(
        &self,
        cx: &RequestContext<'_>,
        routed: &RoutedPublish,
        options: &PublishOptions,
    ) -> Result<Option<(Exchange, Subject)>, RetainedStoreFull> {
        let record = &routed.message.record;
        let Address::Subject(exchange, subject) = &routed.message.address else { return Ok(None) };
        if !record.retain {
            return Ok(None);
        }
        if cx.shared.retained.has_capacity(exchange, subject, record) {
            return Ok(Some((exchange.clone(), subject.clone())));
        }
        add(&cx.shared.counters.retained_messages_rejected, 1);
        let can_reject = routed.request_id.is_some() && !options.block_when_full;
        if can_reject { Err(RetainedStoreFull) } else { Ok(None) }
    }

    /// Why what a message asks to be kept cannot be. One that may wait does so behind those of its
    /// connection that do.
    fn capacity_error(
        &self,
        cx: &RequestContext<'_>,
        routed: &RoutedPublish,
        options: &PublishOptions,
    ) -> Option<RequestError> {
        let resources = &cx.shared.resources;
        let persistent = routed.message.record.guarantee > DeliveryGuarantee::AtMostOnce;
        let shared = shared_route(&routed.route, &routed.chained_routes);
        let to_disk = persistent
            || routed.message.record.retain
            || options.session_state.is_some()
            || shared.stream.is_some()
            || shared.capture_lease.is_some();
        let rejection = if to_disk { resources.storage_error() } else { resources.memory_error() };
        if rejection.is_some() {
            return rejection;
        }
        // Wills, and what was to be published later, were taken in when there was room.
        if let Some(stream) = &shared.stream
            && options.will_of.is_none()
            && resources.any_owner_over_quota()
            && let Err(rejection) = self.broker.lock().owners.check_bytes(&stream.name)
        {
            return Some(rejection);
        }
        if !persistent && resources.should_drop_transient() {
            return Some(RequestError::ResourceExhausted);
        }
        let chained_routes = options.block_when_full
            && !options.was_blocked
            && cx.shared.counters.publishes_blocked.load(Ordering::Relaxed) > 0
            && routed.conn.is_some_and(|conn| self.broker.lock().blocked.contains(conn));
        chained_routes.then_some(RequestError::ResourceExhausted)
    }

    /// The write of a publish is done.
    pub(crate) fn on_publish_committed(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: Box<PendingPublish>,
    ) {
        let sets =
            (pending.retained_order > 0).then(|| (pending.message.clone(), !pending.delivered));
        if pending.result.is_err() {
            self.on_publish_failed(cx, pending);
        } else {
            let delivered = if pending.delivered {
                if let Some(appended) = pending.appended() {
                    self.broker.lock().on_committed(cx, pending.log, appended.last);
                    self.wake_readers(cx, pending.log, pending.message.record.size());
                }
                match pending.reorder_slot {
                    Some(_) => self.broker.lock().enqueue(cx, pending),
                    None => Some(pending),
                }
            } else {
                self.deliver_committed(cx, pending)
            };
            if let Some(mut pending) = delivered {
                reply_to_publisher(cx, &pending, pending.request_id);
                self.on_dead_letter_written(cx, &mut pending, Ok(()));
            }
        }
        if let Some((message, was_hidden)) = sets
            && let Address::Subject(exchange, subject) = &message.address
        {
            cx.shared.retained.end_write(exchange, subject, was_hidden);
        }
    }

    /// Storage did not take a message: it waits, or is refused.
    fn on_publish_failed(&mut self, cx: &mut RequestContext<'_>, mut pending: Box<PendingPublish>) {
        let Err(error) = std::mem::replace(&mut pending.result, Ok(Committed::default())) else {
            return;
        };
        let (to, rejection) = ((pending.conn, pending.request_id), write_error(&error));
        if pending.dead_letter.is_some() {
            self.on_dead_letter_written(cx, &mut pending, Err(&error));
        } else {
            let options = pending.options.take().unwrap_or_default();
            if pending.delivered {
                self.block_or_reject(cx, to, (&pending.message, options), rejection);
            } else {
                let routed = RoutedPublish {
                    conn: to.0,
                    request_id: to.1,
                    message: pending.message.clone(),
                    route: pending.route.clone(),
                    targets: QueueTargets::default(),
                    chained_routes: std::mem::take(&mut pending.chained_routes),
                    dead_letter: None,
                };
                self.handle_no_capacity(cx, routed, options, rejection);
            }
        }
        if let (Some(conn), Some(slot)) = (pending.conn, pending.reorder_slot) {
            self.broker.lock().complete_reorder_slot(cx, conn, (slot, None));
        }
    }

    /// Gives a message to everyone who is to see it, at the moment it becomes visible. `None`: it
    /// comes to its queues when it is its turn, and its publisher is answered then.
    fn deliver_committed(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: Box<PendingPublish>,
    ) -> Option<Box<PendingPublish>> {
        let (log, last) = (pending.log, pending.appended().map(|appended| appended.last));
        let bytes = pending.message.record.size();
        let mut state = self.deliver_to_subscribers(cx, &pending);
        let pending = state.enqueue(cx, pending);
        if let Some(last) = last {
            state.on_committed(cx, log, last);
        }
        drop(state);
        if last.is_some() {
            self.wake_readers(cx, log, bytes);
        }
        pending
    }

    /// Gives a message to all but its queues and those who read its log; they follow under the same
    /// lock.
    fn deliver_to_subscribers(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &PendingPublish,
    ) -> MutexGuard<'_, BrokerState> {
        let message = &pending.message;
        let route = self.visible_route(cx, pending);
        self.deliver_live(cx, message, &route);
        for route in &pending.chained_routes {
            self.deliver_live(cx, message, route);
        }
        let stored = pending.appended().map(|appended| (pending.log, appended.base));
        let mut state = self.broker.lock();
        for route in std::iter::once(&route).chain(&pending.chained_routes) {
            state.deliver_to_sessions(cx, message, route, (stored, pending.session));
        }
        state
    }

    /// The route at the moment of visibility. For a last value it is computed together with
    /// setting the value, so that a new subscription gets it either live or as a last value.
    fn visible_route(&mut self, cx: &RequestContext<'_>, pending: &PendingPublish) -> Arc<Route> {
        let message = &pending.message;
        let Address::Subject(exchange, subject) = &message.address else {
            return pending.route.clone();
        };
        if pending.retained_order == 0 {
            let is_current = pending.route.epoch == cx.shared.epoch.load(Ordering::Acquire);
            return if is_current {
                pending.route.clone()
            } else {
                self.routes.get(cx, exchange, subject)
            };
        }
        let value = (!message.record.payload().is_empty())
            .then(|| (message.clone(), pending.principal.clone()));
        let router = cx.shared.router.read().expect("no panic under this lock");
        cx.shared.retained.set(exchange, subject, pending.retained_order, value);
        let mut route = router.route(exchange, subject);
        cx.shared.authorizer.filter_route(subject, &mut route);
        Arc::new(route)
    }

    /// Delivers along a message's whole way, as it is not stored; the number of receivers.
    fn deliver_unstored(
        &mut self,
        cx: &mut RequestContext<'_>,
        message: &Arc<Message>,
        (route, chained_routes): (&Arc<Route>, &[Arc<Route>]),
    ) -> u32 {
        let routes = std::iter::once(route).chain(chained_routes);
        routes.map(|route| self.deliver(cx, message, route, None)).sum()
    }

    /// Delivers to all of a route but its queues; the number of receivers.
    pub(crate) fn deliver(
        &mut self,
        cx: &mut RequestContext<'_>,
        message: &Arc<Message>,
        route: &Route,
        stored: Option<(LogId, u64)>,
    ) -> u32 {
        let mut matched = self.deliver_live(cx, message, route);
        if !route.sessions.is_empty() {
            matched += self.broker.lock().deliver_to_sessions(cx, message, route, (stored, None));
        }
        matched
    }

    /// Delivers to live subscriptions and groups.
    fn deliver_live(
        &mut self,
        cx: &mut RequestContext<'_>,
        message: &Arc<Message>,
        route: &Route,
    ) -> u32 {
        let mut matched = 0;
        for LiveTarget { conn, matched: all, own } in &route.live {
            let numbers = if message.publisher == Some(*conn) {
                match own {
                    Some(own) => own.clone(),
                    None => continue,
                }
            } else {
                all.clone()
            };
            cx.sink.deliver(*conn, live_delivery(message, numbers));
            matched += 1;
        }
        for group in &route.groups {
            if let Some(member) = self.next_member(cx, group, message) {
                cx.sink.deliver(member.conn, live_delivery(message, Matched::One(member.number)));
                matched += 1;
            }
        }
        add(&cx.shared.counters.deliveries, matched as usize);
        matched
    }

    /// The member of a group that gets a message: one that keeps up, if there is any.
    fn next_member<'a>(
        &self,
        cx: &RequestContext<'_>,
        group: &'a GroupTarget,
        message: &Message,
    ) -> Option<&'a GroupMember> {
        let nth = group.round_robin.fetch_add(1, Ordering::Relaxed);
        let strategy = if group.is_share {
            cx.shared.shared_subscriptions.strategy
        } else {
            BalanceStrategy::RoundRobin
        };
        let random = next_random(&mut (nth as u64));
        let key = strategy.key(random, message, |conn| self.broker.lock().client_hash(conn));
        let paused = &cx.shared.paused;
        let choose = |include_paused: bool| {
            strategy.choose(group.members.len(), (nth, key), |at| {
                let member = group.members.get(at)?;
                let is_own = member.no_local && message.publisher == Some(member.conn);
                (!is_own && (include_paused || !paused.contains(member.conn))).then_some(0)
            })
        };
        group.members.get(choose(false).or_else(|| choose(true))?)
    }
}

/// Tells the publisher what became of its message.
fn reply_to_publisher(
    cx: &mut RequestContext<'_>,
    pending: &PendingPublish,
    request_id: Option<RequestId>,
) {
    let (Some(conn), Some(request_id)) = (pending.conn, request_id) else { return };
    if pending.rejected {
        return reject_publish(
            cx,
            Some(conn),
            Some(request_id),
            RequestError::Limit("messages in a queue"),
        );
    }
    let queues = pending.durable.len() + pending.transient.len();
    let matched = count_receivers(&pending.route, &pending.chained_routes, queues);
    let queues = u32::try_from(queues).unwrap_or(u32::MAX);
    cx.sink.reply(conn, request_id, Reply::Published(Published { matched, queues }));
}

/// Counts a refusal, and answers if someone asked.
fn reject_publish(
    cx: &mut RequestContext<'_>,
    conn: Option<ConnId>,
    request_id: Option<RequestId>,
    rejection: RequestError,
) {
    add(&cx.shared.counters.publishes_rejected, 1);
    if let Some(conn) = conn {
        cx.reject(conn, request_id, rejection);
    }
}

/// A message that is routed and about to be stored.
pub(crate) struct RoutedPublish {
    pub(crate) conn: Option<ConnId>,
    pub(crate) request_id: Option<RequestId>,
    /// It holds no part of a read buffer if it is held back for the disk, or kept in a queue or as a
    /// last value.
    pub(crate) message: Arc<Message>,
    pub(crate) route: Arc<Route>,
    pub(crate) targets: QueueTargets,
    pub(crate) chained_routes: Vec<Arc<Route>>,
    pub(crate) dead_letter: Option<Box<DeadLetterSource>>,
}

fn count_receivers(route: &Route, chained_routes: &[Arc<Route>], queues: usize) -> u32 {
    let of = |route: &Route| route.live.len() + route.groups.len() + route.sessions.len();
    let all = of(route) + chained_routes.iter().map(|r| of(r)).sum::<usize>() + queues;
    u32::try_from(all).unwrap_or(u32::MAX)
}

fn live_delivery(message: &Arc<Message>, matched: Matched) -> Delivery {
    Delivery {
        message: message.clone(),
        matched,
        tag: None,
        redelivered: false,
        deliveries: None,
        retained: false,
        settled: false,
    }
}

/// Checks limits, and sets the time.
fn admit(cx: &RequestContext<'_>, publish: &mut Publish) -> Result<(), RequestError> {
    let limits = cx.shared.node.get().limits;
    let payload = publish.record.value.as_ref().map_or(0, Bytes::len);
    if payload > limits.max_message_bytes {
        return Err(RequestError::TooLarge(limits.max_message_bytes));
    }
    if publish.record.headers.len() > limits.max_headers {
        return Err(RequestError::Limit("headers of a message"));
    }
    add(&cx.shared.counters.messages_in, 1);
    add(&cx.shared.counters.bytes_in, payload);
    if publish.record.timestamp_ms == 0 {
        publish.record.timestamp_ms = cx.now.unix_ms;
    }
    Ok(())
}

/// The queues of a route, and the routes behind conditional bindings that hold.
pub(crate) fn resolve_header_bindings<'a>(
    route: &'a Route,
    routing_headers: &[(Bytes, Bytes)],
) -> (Cow<'a, [u64]>, Vec<Arc<Route>>) {
    if route.conditional.is_empty() {
        return (Cow::Borrowed(&route.queues), Vec::new());
    }
    let mut queues = route.queues.clone();
    let mut chained_routes = Vec::new();
    let mut reached = HashSet::new();
    let mut next = vec![route];
    while let Some(part) = next.pop() {
        let met = part
            .conditional
            .iter()
            .filter(|(condition, _)| headers_match(condition, routing_headers));
        for (_, next_hop) in met {
            match next_hop {
                BindingDestination::Queue(queue) => queues.push(*queue),
                BindingDestination::Exchange(exchange) if !reached.insert(exchange) => {}
                BindingDestination::Exchange(exchange) => {
                    // One without a route of its own is a part of where the way began.
                    let Some(next_hop) = route.chained.get(exchange) else { continue };
                    queues.extend(&next_hop.queues);
                    chained_routes.push(next_hop.clone());
                    next.push(next_hop);
                }
            }
        }
    }
    queues.sort_unstable();
    queues.dedup();
    (Cow::Owned(queues), chained_routes)
}

/// The part of a message's way that leads through the shared space, where streams capture.
fn shared_route<'a>(route: &'a Route, chained_routes: &'a [Arc<Route>]) -> &'a Route {
    let next_hop = || chained_routes.iter().map(|route| &**route).find(|route| route.shared);
    if route.shared { route } else { next_hop().unwrap_or(route) }
}

fn append_op(log: LogId, message: &Message, queues: &[QueueTarget]) -> Op {
    let subject = match &message.address {
        Address::Subject(_, subject) => subject.clone(),
        Address::Queue(_) => Subject::default(),
    };
    Op::Append(Append {
        log,
        body: Body::Record(StoredRecord {
            subject,
            timestamp_ms: message.record.timestamp_ms,
            tail: storage::record::encode(&message.address, &message.record),
        }),
        targets: queues
            .iter()
            .map(|target| RefTarget {
                record: 0,
                queue: LogId(target.queue),
                priority: target.priority,
            })
            .collect(),
        dedup_id: None,
    })
}

/// The row of a last value, or that there is none any more.
///
/// ```text
/// row = [time: i64 BE][length: u32 BE][who published it][record]
/// ```
fn retained_op(
    cx: &RequestContext<'_>,
    at: (&Exchange, &Subject),
    message: &Message,
    principal: &By,
) -> Op {
    let (exchange, subject) = at;
    let key = retained_key(exchange, subject);
    if message.record.payload().is_empty() {
        return Op::Remove { table: table::RETAINED, key };
    }
    let mut value = BytesMut::new();
    value.put_i64(message.record.timestamp_ms);
    let encoded = cx.shared.authorizer.encode_principal(principal);
    value.put_u32(u32::try_from(encoded.len()).expect("users and their grants are bounded"));
    value.put_slice(&encoded);
    value.put_slice(&storage::record::encode(&message.address, &message.record));
    Op::Put { table: table::RETAINED, key, value: value.freeze() }
}

/// The key of a row in a session's memory.
pub(crate) fn session_key(session: u64, key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(8 + key.len());
    out.put_u64(session);
    out.put_slice(key);
    out.freeze()
}

impl BrokerState {
    /// Puts a message into its queues, unless others of its publisher come first.
    fn enqueue(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut pending: Box<PendingPublish>,
    ) -> Option<Box<PendingPublish>> {
        if let (Some(conn), Some(slot)) = (pending.conn, pending.reorder_slot) {
            self.complete_reorder_slot(cx, conn, (slot, Some(pending)));
            return None;
        }
        self.fill_queues(cx, &mut pending);
        Some(pending)
    }

    /// A publisher's message is ready for its queues, or was not stored: those come whose turn it is.
    fn complete_reorder_slot(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        (slot, pending): (u64, Option<Box<PendingPublish>>),
    ) {
        self.queues.lines.complete(conn, slot, pending);
        self.release_in_order(cx, conn);
    }

    /// Messages of a publisher that are ready come to their queues, as many as fit into one turn.
    pub(crate) fn release_in_order(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        for _ in 0..REORDER_RELEASE_MAX {
            let Some(mut pending) = self.queues.lines.next(conn) else { return };
            self.fill_queues(cx, &mut pending);
            reply_to_publisher(cx, &pending, pending.request_id);
        }
        cx.shared.events.post(cx.worker, BrokerEvent(EventKind::ResumeOrdered(conn)));
    }

    fn fill_queues(&mut self, cx: &mut RequestContext<'_>, pending: &mut PendingPublish) {
        let message = pending.message.clone();
        let stored = pending.appended().map(|appended| (pending.log, appended.base));
        let (mut taken, mut rejected, mut full) = (false, false, false);
        let mut note = |pushed| match pushed {
            PushResult::Accepted => taken = true,
            PushResult::Rejected => rejected = true,
            PushResult::NoMemory => full = true,
        };
        for (index, target) in pending.durable.iter().enumerate() {
            let place = pending.appended().and_then(|a| a.queue_offsets.get(index).copied()?);
            note(self.push(
                cx,
                target.queue,
                QueueEntry::stored(&message, stored, place, target.priority),
            ));
        }
        for target in &pending.transient {
            note(self.push(
                cx,
                target.queue,
                QueueEntry::transient(message.clone(), target.priority),
            ));
        }
        for queue in &pending.dead_lettered {
            self.dead_letter_rejected(cx, *queue, QueueEntry::transient(message.clone(), 0));
        }
        // Who reads nothing does not make the others' publisher send again what they have.
        let elsewhere = taken
            || stored.is_some()
            || count_receivers(&pending.route, &pending.chained_routes, 0) > 0;
        pending.rejected |= rejected || (full && !elsewhere);
    }

    /// A commit of a log was handled.
    pub(crate) fn on_committed(&mut self, cx: &RequestContext<'_>, log: LogId, last: u64) {
        let processed = self.processed.entry(log).or_default();
        *processed = (*processed).max(last + 1);
        if self.sessions.has_dirty_cursors() {
            self.flush_soon(cx);
        }
    }
}
