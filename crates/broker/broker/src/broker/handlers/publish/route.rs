//! Step 1 of the publish path: finds the subscribers, queues and target stream of a message.
//!
//! The chained routes of a message are the further routes that its headers select. Its shared route
//! is the one on the shared exchange, which decides the stream that captures it.
//!
//! With [`AckLevel::Captured`], as in JetStream, the stream that captures a message acknowledges it
//! with its position. A birth is the message that announces a Sparkplug node or device.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::{
    AckLevel, BoxedExtras, EXTRA_ADDRESSES_MAX, FoundQueue, Limit, Message, MessageEvent, Publish,
    Reply, RequestError, Unroutable, detach_record, log_client,
};
use bytes::Bytes;
use model::log_throttle::LogThrottle;
use model::record::{Address, Exchange, Record};
use model::subject::Subject;

use super::reply::{reject_publish, too_large};
use super::select_queues::select_or_spill;
use crate::auth::permissions::{describe_address, is_inbox};
use crate::auth::principal::Principal;
use crate::broker::handle::TenantHandle;
use crate::broker::state::TenantState;
use crate::context::Context;
use crate::context::ids::QueueId;
use crate::context::message::{detach, detached_address, remove_reply_address, replies_to_inbox};
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::publish::pending::{PublishOptions, PublishOrigin};
use crate::publish::run::{RunLookups, SelectedQueues};
use crate::queues::dead_letters::PendingDeadLetter;
use crate::queues::dispatch::{QueueTarget, QueueTargets};
use crate::queues::room::QueueGrowth;
use crate::request_context::{RequestContext, SLOW_STEPS};
use crate::routing::bindings::declared_name;
use crate::routing::conditional::resolve_header_bindings;
use crate::routing::groups::is_shared_queue;
use crate::routing::live_subjects::LiveSubjects;
use crate::routing::reply_alias::ReplyTarget;
use crate::routing::router::{Route, count_receivers, count_subscribers, shared_route};
use crate::routing::target::TargetStream;

/// The next step for a message that has been routed.
pub(crate) enum RouteOutcome {
    /// Nothing needs to be stored or queued: the message goes to its subscribers at once.
    /// Most messages have no chained routes, and `None` is cheaper to drop than an empty vector.
    Live { message: Arc<Message>, chained: Option<Vec<Arc<Route>>> },
    /// The message must be stored or queued.
    Persist(RoutedPublish, PublishOptions),
    /// The message was rejected, or is blocked until there is capacity.
    Stopped,
}

/// A routed message that is ready to be stored.
pub(crate) struct RoutedPublish {
    pub(crate) reply_to: Option<ReplyTo>,
    /// The message does not reference a read buffer if it waits for the disk, is queued or is
    /// retained.
    pub(crate) message: Arc<Message>,
    pub(crate) route: Arc<Route>,
    pub(crate) targets: QueueTargets,
    pub(crate) chained_routes: Vec<Arc<Route>>,
    pub(crate) dead_letter: Option<Box<PendingDeadLetter>>,
}

impl RoutedPublish {
    /// Returns `true` if the message must be on disk before it is delivered and acknowledged,
    /// because the publisher or a queue asks for that.
    pub(crate) fn is_persistent(&self) -> bool {
        self.message.record.is_persistent() || self.targets.must_store
    }

    /// Iterates over the amounts by which the message would make its accepting queues grow.
    pub(crate) fn growth(&self) -> impl Iterator<Item = (QueueId, QueueGrowth)> {
        let is_captured = shared_route(&self.route, &self.chained_routes).stream.is_some();
        let is_stored = is_captured || self.message.record.is_persistent();
        let growth = move |target| QueueGrowth::of(&self.message, !is_stored_in(target, is_stored));
        self.targets.accepted.iter().map(move |target| (target.queue, growth(target)))
    }

    /// Returns `true` if the message has no subscriber, and no stream captures or copies it.
    pub(super) fn is_only_for_queues(&self) -> bool {
        self.route.receivers() == 0
            && self.route.stream.is_none()
            && self.route.capture_lease.is_none()
            && self.chained_routes.is_empty()
            && !self.targets.has_streams
    }
}

/// Returns the queues of a message, and its chained routes if the route has conditional bindings.
#[inline(always)]
fn follow_bindings<'a>(
    cx: &mut RequestContext<'_>,
    route: &'a Route,
    extras: &BoxedExtras,
    record: &Record,
) -> (Cow<'a, [QueueId]>, Option<Vec<Arc<Route>>>) {
    if route.conditional.is_empty() {
        return (Cow::Borrowed(&route.queues), None);
    }

    cx.note_publish_steps(SLOW_STEPS);
    let (queues, chained) = resolve_header_bindings(route, &extras.routing_headers, Some(record));
    (queues, Some(chained))
}

/// Returns `true` if a message is queued, captured by a stream, retained or persistent.
#[inline(always)]
fn outlives_request(record: &Record, queues: &[QueueId], stream_route: &Route) -> bool {
    !queues.is_empty() || stream_route.stream.is_some() || record.retain || record.is_persistent()
}

/// Returns `true` if even a transient message without a queue or stream can need a write.
#[inline(always)]
fn may_need_write(extras: &BoxedExtras, options: &PublishOptions, stream_route: &Route) -> bool {
    // The stored form of a will or a delayed message is removed when it is published.
    let has_stored_source = options.due.is_some();
    // A reader of a topic takes a lease, which makes the broker store transient messages too.
    let has_topic_reader = stream_route.capture_lease.is_some();
    extras.session_state.is_some() || has_stored_source || has_topic_reader
}

impl TenantHandle {
    /// Returns the route of a publish.
    #[inline(always)]
    pub(crate) fn route_of(&mut self, cx: &RequestContext<'_>, publish: &Publish) -> Arc<Route> {
        let route = match (&publish.to, &publish.extras.extra_addresses[..]) {
            (Address::Subject(exchange, subject), []) => self.subject_route(cx, exchange, subject),
            (to, extra) => self.route_with(cx, to, extra),
        };
        if publish.retain_only { Arc::new(route.for_retaining()) } else { route }
    }

    /// Applies a route to a message, and decides whether it is delivered at once (`Live`), or must
    /// be stored or queued (`Persist`). `Stopped` means that it has been blocked or rejected here.
    /// `found_queues` is the result of an earlier `find_queues`, which has also checked the
    /// exchange.
    #[inline(always)]
    pub(crate) fn route_publish(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: Option<ReplyTo>,
        options: PublishOptions,
        publish: Publish,
        route: &Arc<Route>,
        found_queues: Option<&[FoundQueue]>,
    ) -> RouteOutcome {
        let Publish { ack_level, block_when_full, report_queue_drops, extras, .. } = publish;
        let conn = reply_to.map(|to| to.conn);
        let mut message = Arc::new(Message::new(publish.to, publish.record, conn));

        let must_check_exchange = conn.is_some() && found_queues.is_none();
        if must_check_exchange && let Err(rejection) = self.check_exchange(route, &message.address)
        {
            reject_publish(cx, reply_to, &message.address, rejection);
            return RouteOutcome::Stopped;
        }

        let (mut queues, chained) = follow_bindings(cx, route, &extras, &message.record);
        let chained_routes = chained.as_deref().unwrap_or_default();
        if let Some(found_queues) = found_queues {
            queues = Cow::Owned(self.with_found_queues(&queues, found_queues));
        }

        let stream_route = shared_route(route, chained_routes);
        if let Some(stream) = &stream_route.stream {
            let record = &mut unshared(&mut message).record;
            if let Err(rejection) = self.admit_to_stream(cx, stream, record, ack_level) {
                self.block_or_reject(cx, reply_to, &message, options, rejection);
                return RouteOutcome::Stopped;
            }
        }

        if message.record.properties.is_some() {
            self.create_reply_alias(cx, &message, &options.principal);
        }
        if options.is_counted() && queues.is_empty() {
            let to = &message.address;
            self.count_unqueued(cx, to, route, chained_routes, publish.unroutable, &options);
        }

        // A live message needs no check of `mandatory`. Without a subscriber it goes nowhere, and
        // its reply reports 0 matches.
        let is_kept = outlives_request(&message.record, &queues, stream_route);
        if !is_kept && !may_need_write(&extras, &options, stream_route) {
            defer_birth_certificate(cx, route, &message, &options);
            return RouteOutcome::Live { message, chained };
        }

        let subscribers = count_subscribers(route, chained_routes);
        if publish.mandatory && subscribers == 0 && queues.is_empty() {
            cx.reject(reply_to.unwrap_or(ReplyTo::NOBODY), RequestError::Unmatched);
            return RouteOutcome::Stopped;
        }

        let message_mut = unshared(&mut message);
        let targets = match self.select_targets(cx, &queues, subscribers, message_mut, &options) {
            Ok(targets) => targets,
            Err(rejection) => {
                self.block_or_reject(cx, reply_to, &message, options, rejection);
                return RouteOutcome::Stopped;
            }
        };

        self.finalize_message(cx, message_mut, route, stream_route, ack_level, is_kept);
        defer_birth_certificate(cx, route, &message, &options);

        let route = route.clone();
        let chained_routes = chained.unwrap_or_default();
        RouteOutcome::Persist(
            RoutedPublish { reply_to, message, route, targets, chained_routes, dead_letter: None },
            PublishOptions { ack_level, block_when_full, report_queue_drops, extras, ..options },
        )
    }

    /// Applies the rules of the capturing stream to a record, and makes the record persistent if
    /// the stream will acknowledge it.
    #[inline(always)]
    fn admit_to_stream(
        &self,
        cx: &RequestContext<'_>,
        stream: &TargetStream,
        record: &mut Record,
        ack_level: AckLevel,
    ) -> Result<(), RequestError> {
        self.apply_record_rules(cx, stream, record)?;
        if ack_level == AckLevel::Captured && !stream.options.no_ack {
            record.make_persistent();
        }
        Ok(())
    }

    /// Gives a message the form in which it is stored or queued. If it `is_kept` after its request,
    /// it is copied out of the connection's read buffer.
    #[inline(always)]
    fn finalize_message(
        &mut self,
        cx: &RequestContext<'_>,
        message: &mut Message,
        route: &Route,
        stream_route: &Route,
        ack_level: AckLevel,
        is_kept: bool,
    ) {
        // Remove a reply address that no receiver needs, which saves copying it.
        if ack_level == AckLevel::Captured && is_answered_only_by_stream(route, message) {
            remove_reply_address(&mut message.record);
        }
        if is_kept {
            detach_routed(message, route);
        }
        if stream_route.stores_sender {
            self.add_sender(cx, message);
        }
    }

    /// Counts a message that reaches no queue: as unroutable if it has no other reader, and
    /// otherwise as a publish to its exchange.
    #[inline(always)]
    fn count_unqueued(
        &self,
        cx: &RequestContext<'_>,
        to: &Address,
        route: &Route,
        chained_routes: &[Arc<Route>],
        mut unroutable: Unroutable,
        options: &PublishOptions,
    ) {
        let is_counted_by_exchange = !is_for_subscribers(to);
        if is_counted_by_exchange && options.due.is_some() {
            // The publisher of a delayed message cannot be told any more.
            unroutable = Unroutable::Dropped;
        }

        if unroutable != Unroutable::Ignored && has_no_readers(route, chained_routes) {
            self.broker.lock().count_unroutable(cx, to, unroutable);
        } else if is_counted_by_exchange {
            self.broker.lock().count_publish(cx, counted_exchange(to), 0);
        }
    }

    /// Selects the queues that accept a message, which also has this number of subscribers.
    #[inline(always)]
    fn select_targets(
        &self,
        cx: &mut RequestContext<'_>,
        queues: &[QueueId],
        subscribers: u32,
        message: &mut Message,
        options: &PublishOptions,
    ) -> Result<QueueTargets, RequestError> {
        if queues.is_empty() {
            return Ok(QueueTargets::default());
        }

        let is_shareable = options.is_counted() && can_share_queues(message);
        if is_shareable
            && let Some(RunLookups { queues: Some(selected), .. }) =
                queue_lookups(cx, queues, message)
        {
            selected.uncounted += 1;
            return Ok(QueueTargets {
                accepted: selected.accepted.clone(),
                must_store: selected.must_store,
                // The first message of the run is still being written.
                must_wait: true,
                ..QueueTargets::default()
            });
        }

        // A queue that is short of memory can spill a transient message to disk. Allow that only
        // without subscribers, because they would have to wait for the commit.
        let can_spill = !message.record.is_persistent() && subscribers == 0;
        let state = &mut *self.broker.lock();
        if options.is_counted() {
            state.count_publish(cx, counted_exchange(&message.address), queues.len());
        }
        let targets =
            select_or_spill(&state.queues, &state.reorder, cx, queues, message, can_spill)?;

        if is_shareable
            && let Some(run) = queue_lookups(cx, queues, message)
            && state.queues.accept_all_messages(queues)
        {
            run.queues = Some(SelectedQueues {
                accepted: targets.accepted.clone(),
                must_store: targets.must_store,
                exchange: counted_exchange(&message.address).cloned(),
                uncounted: 0,
            });
        }
        Ok(targets)
    }

    /// Forgets the answers that the last publishes of a run have shared, and counts these publishes.
    #[inline]
    pub(crate) fn end_run_lookups(&self, cx: &mut RequestContext<'_>) {
        if cx.run.is_none() {
            return;
        }
        if let Some(SelectedQueues { accepted, exchange, uncounted: messages @ 1.., .. }) =
            cx.run.take().and_then(|run| run.queues)
        {
            self.broker.lock().count_publishes(cx, exchange.as_ref(), messages, accepted.len());
        }
    }

    /// Handles `WriteRequest::FindQueues`.
    pub(crate) fn find_queues(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        mut publish: Publish,
    ) {
        if let Some(target) = cx.reply_target.take() {
            target.redirect(&mut publish);
        }
        let route = self.route_with(cx, &publish.to, &publish.extras.extra_addresses);
        if let Err(rejection) = self.check_exchange(&route, &publish.to) {
            return cx.reject(reply_to, rejection);
        }

        let (ids, _) =
            resolve_header_bindings(&route, &publish.extras.routing_headers, Some(&publish.record));
        let queues = &self.broker.lock().queues;
        let found = ids.iter().filter_map(|id| {
            let name = &queues.get(*id)?.declaration.name;
            (!is_shared_queue(name)).then(|| FoundQueue { name: name.clone(), id: id.0 })
        });
        cx.reply(reply_to, Reply::FoundQueues(found.collect()));
    }

    /// Handles `ReadRequest::CountReceivers`.
    pub(crate) fn count_receivers(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        to: &Address,
    ) {
        let route = self.route(cx, to);
        // A binding with conditions can match the message, so it counts.
        let others = route.conditional.len() + usize::from(route.stream.is_some());
        let matched = count_receivers(&route, &[], route.queues.len() + others);
        let queues = u32::try_from(route.queues.len()).unwrap_or(u32::MAX);
        cx.reply(reply_to, Reply::Published(broker_api::Published { matched, queues }));
    }

    /// Returns the found queues that still exist, and the queues of shared subscriptions in `routed`.
    pub(crate) fn with_found_queues(
        &self,
        routed: &[QueueId],
        found: &[FoundQueue],
    ) -> Vec<QueueId> {
        let queues = &self.broker.lock().queues;
        let is_shared = |id: &QueueId| {
            queues.get(*id).is_some_and(|queue| is_shared_queue(&queue.declaration.name))
        };
        // A new queue can reuse a name, and a new leader reuses the ids of transient queues.
        let named =
            found.iter().filter_map(|queue| queues.id(&queue.name).filter(|id| id.0 == queue.id));
        routed.iter().copied().filter(is_shared).chain(named).collect()
    }

    /// Returns `true` if one of the found queues no longer exists.
    pub(crate) fn is_any_gone(&self, found: &[FoundQueue]) -> bool {
        self.with_found_queues(&[], found).len() < found.len()
    }

    /// Checks that the declared exchange of an address exists and is not internal. The result lasts
    /// as long as the route, because deleting an exchange invalidates all routes.
    #[inline(always)]
    fn check_exchange(&self, route: &Route, address: &Address) -> Result<(), RequestError> {
        let Address::Subject(exchange, _) = address else { return Ok(()) };
        if exchange.is_shared() || route.exchange_checked.load(Ordering::Relaxed) {
            return Ok(());
        }
        if let Some(name) = declared_name(exchange)
            && self.broker.lock().catalog.exchange(name).ok_or(RequestError::NotFound)?.internal
        {
            return Err(RequestError::Reserved);
        }
        route.exchange_checked.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the route of an address.
    pub(crate) fn route(&mut self, cx: &RequestContext<'_>, address: &Address) -> Arc<Route> {
        match address {
            Address::Subject(exchange, subject) => self.subject_route(cx, exchange, subject),
            Address::Queue(name) => {
                self.routes.of_queue(&cx.shared.router, &cx.shared.workers, name, || {
                    self.broker.lock().queues.id(name)
                })
            }
        }
    }

    /// Returns the route of a message with extra addresses. Such a route is not cached.
    pub(crate) fn route_with(
        &mut self,
        cx: &RequestContext<'_>,
        address: &Address,
        extra: &[Address],
    ) -> Arc<Route> {
        if extra.is_empty() {
            return self.route(cx, address);
        }

        // If the address or the first extra one is a queue, only the named queues get the message.
        let names_queues = matches!(extra, [Address::Queue(_), ..]);
        let extra = extra.iter().take(EXTRA_ADDRESSES_MAX);
        let (exchange, subject) = match address {
            Address::Subject(exchange, subject) if !names_queues => (exchange, subject),
            Address::Subject(..) | Address::Queue(_) => {
                return self.route_to_queues(cx, extra.chain([address]));
            }
        };

        // Otherwise only the extra subjects in the message's own exchange count.
        let subjects: Vec<&Subject> = extra
            .filter_map(|to| match to {
                Address::Subject(extra_exchange, subject) if extra_exchange == exchange => {
                    Some(subject)
                }
                Address::Subject(..) | Address::Queue(_) => None,
            })
            .collect();
        cx.note_publish_steps(SLOW_STEPS);
        let epoch = cx.shared.router.epoch();
        let router = cx.shared.router.read();
        let mut route =
            Route { epoch: epoch.into(), ..router.route_with(exchange, subject, &subjects) };
        cx.shared.authorizer.filter_route(subject, &mut route);
        Arc::new(route)
    }

    /// Returns the route to the queues among `addresses`.
    fn route_to_queues<'a>(
        &mut self,
        cx: &RequestContext<'_>,
        addresses: impl Iterator<Item = &'a Address>,
    ) -> Arc<Route> {
        let mut queues = Vec::new();
        for to in addresses.filter(|to| matches!(to, Address::Queue(_))) {
            queues.extend(&self.route(cx, to).queues);
        }
        queues.sort_unstable();
        queues.dedup();

        // The message passes through no exchange, so its own need not exist any more.
        Arc::new(Route { queues, exchange_checked: true.into(), ..Route::default() })
    }

    /// Returns the route of a subject from this worker's cache, computing it if necessary.
    pub(crate) fn subject_route(
        &mut self,
        cx: &RequestContext<'_>,
        exchange: &Exchange,
        subject: &Subject,
    ) -> Arc<Route> {
        let shared = cx.shared;
        let compute = || {
            // The cost of matching the filters is not known.
            cx.note_publish_steps(SLOW_STEPS);
            shared.fresh_route(exchange, subject)
        };
        self.routes.get(&shared.router, &shared.workers, exchange, subject, compute)
    }

    /// Creates a reply alias for responders whose protocol cannot carry the reply address and
    /// correlation data. The principal supplies the permissions if the message has no connection.
    fn create_reply_alias(
        &mut self,
        cx: &RequestContext<'_>,
        message: &Message,
        principal: &Option<Arc<Principal>>,
    ) {
        let Some(properties) = &message.record.properties else { return };
        let Some(reply_to) = &properties.reply_to else { return };
        // A plain inbox without correlation data needs no alias.
        if is_inbox(reply_to) && properties.correlation.is_none() {
            return;
        }

        let authorizer = &cx.shared.authorizer;
        let principal = match message.publisher {
            Some(conn) => authorizer.principal(conn),
            None => principal.clone(),
        };
        let target = ReplyTarget {
            epoch: authorizer.epoch(),
            identity: principal
                .as_ref()
                .map(|known| (known.identity.clone(), known.client.clone())),
            address: detached_address(reply_to),
            correlation: properties.correlation.as_deref().map(Bytes::copy_from_slice),
            requester: message.publisher,
            permissions: match message.publisher {
                Some(conn) => self.permissions.get(authorizer, conn),
                None => authorizer.permissions_of(&principal),
            },
        };
        message
            .reply_alias
            .get_or_init(|| cx.shared.aliases.create(cx.now.unix_ms, target, cx.budget()));
    }
}

/// Notes the subject of a message for the subject tree, unless the tree finds it in storage or must not
/// show it.
#[cold]
pub(super) fn note_live_subject(cx: &RequestContext<'_>, publish: &Publish, route: &Route) {
    let is_stored =
        route.stream.is_some() || publish.record.retain || publish.record.is_persistent();
    // The subject of a route does not reference a read buffer.
    match (&publish.to, &route.subject) {
        (Address::Subject(exchange, _), Some(subject))
            if !is_stored
                && exchange.is_shared()
                && !subject.is_none()
                && !subject.is_private()
                && !subject.is_inbox() =>
        {
            cx.shared.live_subjects.note(route, subject, cx.now.unix_ms);
        }
        (Address::Subject(..) | Address::Queue(_), _) => {
            LiveSubjects::postpone(route, cx.now.unix_ms);
        }
    }
}

/// Returns `true` for a request that its stream answers and nothing else on the route receives.
#[inline]
fn is_answered_only_by_stream(route: &Route, message: &Message) -> bool {
    route.answers_requests() && route.receivers() == 0 && replies_to_inbox(&message.record)
}

/// Returns `true` for a subject outside the declared exchanges. Such a message is counted only if it
/// reaches a queue, so that publishing to subscribers takes no lock.
#[inline(always)]
pub(super) fn is_for_subscribers(address: &Address) -> bool {
    matches!(address, Address::Subject(exchange, _) if declared_name(exchange).is_none())
}

/// Returns the exchange that counts a message, or `None` if the message is addressed to a queue.
pub(super) fn counted_exchange(address: &Address) -> Option<&Exchange> {
    static SHARED: Exchange = Exchange::SHARED;
    match address {
        Address::Queue(_) => None,
        Address::Subject(..) if is_for_subscribers(address) => Some(&SHARED),
        Address::Subject(exchange, _) => Some(exchange),
    }
}

/// Returns `true` if a message has no subscriber, no stream captures it, and nobody reads its topic.
pub(super) fn has_no_readers(route: &Route, chained_routes: &[Arc<Route>]) -> bool {
    let shared = shared_route(route, chained_routes);
    count_subscribers(route, chained_routes) == 0
        && shared.stream.is_none()
        && shared.capture_lease.is_none()
}

impl TenantState {
    /// Counts a message that nothing receives. An exchange can have no bindings on purpose, so only
    /// its 1st, 2nd, 4th, 8th, ... drop is logged.
    #[cold]
    pub(super) fn count_unroutable(
        &mut self,
        cx: &RequestContext<'_>,
        to: &Address,
        unroutable: Unroutable,
    ) {
        static THROTTLE: LogThrottle = LogThrottle::new(10);
        let counters = &cx.shared.counters;
        let (event, counter) = match unroutable {
            Unroutable::Ignored => return,
            Unroutable::Dropped => (MessageEvent::DropUnroutable, &counters.unroutable_dropped),
            Unroutable::Returned => (MessageEvent::ReturnUnroutable, &counters.unroutable_returned),
        };
        add(counter, 1);

        // Count a reply to an inbox for the default exchange, which `None` stands for.
        let exchange = if is_inbox(to) { None } else { counted_exchange(to) };
        let queue_count = 0;
        self.count_publish(cx, exchange, queue_count);
        let count = self.queues.traffic.count_unroutable(cx.now.unix_ms, exchange, to, event);

        // An exchange without a matching binding is often intended, but a missing queue is not.
        if matches!(to, Address::Queue(_))
            && let Some(conn) = cx.requester
        {
            cx.record_rejected(conn, &format!("{} does not exist", describe_address(to)));
        }

        if unroutable == Unroutable::Dropped
            && count.is_power_of_two()
            && THROTTLE.admit(cx.now.unix_ms).is_some()
        {
            let cause = match exchange {
                Some(_) => "no binding matches the message",
                None => "it does not exist",
            };
            log_client!(
                WARN,
                cx.requesting_client(),
                count,
                "dropped an unroutable message for {}: {cause}; `robust-ctl exchange unroutable` \
                 shows the routing keys",
                describe_address(to)
            );
        }
    }

    /// Counts a message that was routed to this many queues, through its [`counted_exchange`].
    pub(super) fn count_publish(
        &mut self,
        cx: &RequestContext<'_>,
        exchange: Option<&Exchange>,
        queues: usize,
    ) {
        self.count_publishes(cx, exchange, 1, queues);
    }

    /// Like [`Self::count_publish`], for several messages with the same queues.
    fn count_publishes(
        &mut self,
        cx: &RequestContext<'_>,
        exchange: Option<&Exchange>,
        messages: usize,
        queues: usize,
    ) {
        // A delayed message can outlive its exchange.
        let exists = || {
            let name = exchange.and_then(declared_name);
            name.is_none_or(|name| self.catalog.exchange(name).is_some())
        };
        self.queues.traffic.count_publishes(cx.now.unix_ms, exchange, messages, queues, exists);
    }
}

/// Returns `true` if a queue without a selector or a limit treats all such messages alike.
fn can_share_queues(message: &Message) -> bool {
    let properties = message.record.properties.as_deref();
    message.record.is_persistent()
        && properties.is_none_or(|all| all.priority.is_none() && all.expires_at_ms.is_none())
}

/// Returns the lookups of the current run, if the message belongs to it and goes to exactly the
/// queues of its route. The headers of a message can select further ones.
fn queue_lookups<'a>(
    cx: &'a mut RequestContext<'_>,
    queues: &[QueueId],
    message: &Message,
) -> Option<&'a mut RunLookups> {
    let run = cx.run.as_deref_mut()?;
    (run.covers(message) && run.route.queues == queues).then_some(run)
}

fn unshared(message: &mut Arc<Message>) -> &mut Message {
    Arc::get_mut(message).expect("no receiver has the message yet")
}

/// Requests the certificate of a message that is a Sparkplug birth.
#[inline(always)]
fn defer_birth_certificate(
    cx: &mut RequestContext<'_>,
    route: &Route,
    message: &Arc<Message>,
    options: &PublishOptions,
) {
    if route.is_birth && options.origin != PublishOrigin::Transaction {
        cx.deferred.births.push(message.clone());
    }
}

/// Like [`detach`], but shares the route's copy of the subject.
fn detach_routed(message: &mut Message, route: &Route) {
    if let (Address::Subject(_, subject), Some(shared)) = (&mut message.address, &route.subject) {
        subject.clone_from(shared);
        return detach_record(&mut message.record);
    }
    detach(message);
}

/// Returns `true` if a queue gets a stored reference to a message.
pub(super) fn is_stored_in(target: &QueueTarget, is_stored: bool) -> bool {
    target.store_all || (is_stored && target.queue.is_durable())
}

/// Checks the size limits and sets the timestamp. A delayed message gets it when it is due.
#[inline(always)]
pub(super) fn admit(
    cx: &mut RequestContext<'_>,
    publish: &mut Publish,
) -> Result<(), RequestError> {
    let limits = cx.message_limits();
    let payload = publish.record.value.as_ref().map_or(0, Bytes::len);
    if payload > limits.payload.bytes {
        return Err(too_large(cx, limits.payload));
    }
    if publish.record.headers.len() > limits.max_headers {
        return Err(RequestError::Limit(Limit::HeadersPerMessage));
    }
    if publish.extras.extra_addresses.len() > EXTRA_ADDRESSES_MAX {
        return Err(RequestError::Limit(Limit::AddressesPerMessage));
    }

    cx.traffic.add_publish(publish.record.size());
    if publish.record.timestamp_ms == 0 && publish.extras.delay_ms == 0 {
        publish.record.timestamp_ms = cx.now.unix_ms;
    }
    Ok(())
}
