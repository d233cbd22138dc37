//! Dispatches each request, event and timer to its handler. All work of the broker starts here.
//!
//! A direct route lets a publisher's messages reach their receivers without this broker. A
//! broadcast is a message with so many receivers that it is delivered in slices. A request is
//! parked while it waits for the move of its partition to another shard.

use std::sync::atomic::Ordering;
use std::time::Instant;

use broker_api::{
    AccessRequest, ClientEventKind, ConnId, DetachSession, DisconnectReason, Notice, Now,
    Operation, Publish, Published, QueueRequest, ReadRequest, Reply, Request, RequestError,
    RequestId, RequestQueue, ServiceRequest, SessionRequest, StreamRequest, WriteRequest,
};

use super::handle::TenantHandle;
use super::handlers::access::admission::account_request;
use super::handlers::access::authorize::reject_denied;
use super::state::TenantState;
use crate::auth::AuthEvent;
use crate::broker::borrow::{QueueHandler, SessionHandler};
use crate::broker::handlers::client_history::on_client_history_event;
use crate::broker::handlers::session::leaf_link::announce_interest;
use crate::broker::handlers::session::subscribe::limit_subscription;
use crate::context::Context;
use crate::context::durable_timers::{DeadlineEvent, DeadlineTimer};
use crate::context::sink::ConnectionSink;
use crate::context::sink::ReplyTo;
use crate::coordinators::{CoordinatorEvent, CoordinatorTimer};
use crate::event::{BrokerEvent, EventKind, OrderEvent, TimerEvent};
use crate::id_archive::transactional_id;
use crate::limits::LimitEvent;
use crate::pins::PinTimer;
use crate::presence::PresenceEvent;
use crate::publish::run::RunLookups;
use crate::queues::{QueueEvent, QueueTimer};
use crate::request_context::RequestContext;
use crate::retained::RetainedEvent;
use crate::sessions::{SessionEvent, has_will};
use crate::sharding::shards::HAS_SHARDS;
use crate::streams::retention::{AgeTrim, submit_trims};
use crate::streams::view_sweep::{ViewSweep, write_histories};
use crate::streams::{StreamEvent, StreamTimer};

/// Pending write bytes above which workers stop reading sockets. Engines accept at least twice as
/// much, so that requests that were already read are not rejected.
const CONGESTED_BYTES: u64 = 16 << 20;
// The clients of ordinary streams must never wait for the bucket.
const _: () = assert!(storage::WAITING_BACKLOG_BYTES_MAX < CONGESTED_BYTES);
/// Bytes of messages held behind their publishers' writes above which a worker stops reading
/// sockets.
const HELD_BYTES_MAX: usize = 4 << 20;
/// Bytes of broadcasts and the messages behind them above which workers stop reading sockets.
const BROADCAST_BYTES_MAX: usize = 256 << 20;
/// Maximum number of publishes in a run. The worker checks its time slice between two runs.
const RUN_MAX: usize = 32;
/// Maximum number of timers that fire in one event-loop iteration. Each can expire 256 messages.
const TIMERS_PER_ITERATION: usize = 64;

#[inline(always)]
fn pop_publish(requests: &mut RequestQueue) -> Publish {
    let Some((_, Request::Publish(publish))) = requests.pop_front() else {
        unreachable!("the first request is a publish")
    };
    publish
}

impl TenantHandle {
    /// Executes a request. Replies and deliveries go to the sink, now or while handling a later
    /// event.
    pub fn request(
        &mut self,
        now: Now,
        conn: ConnId,
        request_id: Option<RequestId>,
        mut request: Request,
        sink: &mut dyn ConnectionSink,
    ) {
        if self.is_closed() {
            sink.notice(conn, Notice::BrokerClosed);
            return;
        }

        let broker = self.local.clone();
        let cx = &mut RequestContext::new(now, sink, &broker.shared, self.worker);
        let reply_to = ReplyTo { conn, request_id };
        cx.requester = Some(conn);
        // Finish an unsubscribe that still waits for a broadcast, so that this request cannot
        // overtake it. Only a closing connection sends requests during that wait.
        self.finish_unsubscribe(cx, conn);

        if cx.shared.shards.is_distributed() {
            // Stop if the request is redirected to another shard, or waits for a partition's move.
            let Some(kept) = self.keep_or_move(cx, reply_to, request) else { return };
            request = kept;
        }
        if let Err(error) = self.authorize(cx, conn, &request) {
            reject_denied(cx, reply_to, &request, error);
            return;
        }
        if let Some(id) = transactional_id(&request) {
            // An idle transactional id may have to be loaded from disk. The request then stops
            // here, and is repeated after the load.
            let Some(kept) = self.await_archived_id(cx, reply_to, id.clone(), request) else {
                return;
            };
            request = kept;
        }

        self.execute(cx, reply_to, request);
    }

    /// Executes a run of consecutive publishes from the front of `requests`, as [`Self::request`]
    /// would. Neighbors with the same destination share the authorization and the route.
    ///
    /// The run is empty if the broker is closed. It ends before a publish that may have to move to
    /// another shard.
    pub fn publish_run(
        &mut self,
        now: Now,
        conn: ConnId,
        requests: &mut RequestQueue,
        sink: &mut dyn ConnectionSink,
    ) {
        if self.is_closed() {
            return;
        }

        let broker = self.local.clone();
        let cx = &mut RequestContext::new(now, sink, &broker.shared, self.worker);
        cx.requester = Some(conn);
        self.finish_unsubscribe(cx, conn);
        self.execute_run(cx, conn, requests);
        self.end_run_lookups(cx);
        cx.report_slow_work();
    }

    #[inline(always)]
    fn execute_run(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        requests: &mut RequestQueue,
    ) {
        // `route` carries over to the next publish if that has the same destination, which then
        // needs no new authorization. `prepare` sets it, except for a delayed message.
        let mut route = None;
        let mut routing_epoch = cx.shared.router.epoch();
        let is_distributed = cx.shared.shards.is_distributed();
        for _ in 0..RUN_MAX {
            // Stop if no request is left, or if the next one is not a publish.
            let [(request_id, request @ Request::Publish(_)), rest @ ..] =
                requests.as_mut_slices().0
            else {
                return;
            };
            if is_distributed && !self.can_join_run(cx, conn, request) {
                return;
            }

            let reply_to = ReplyTo { conn, request_id: *request_id };
            // Authorize again after a routing change: a new binding can lead to a denied queue.
            if routing_epoch != cx.shared.router.epoch() {
                route = None;
                self.end_run_lookups(cx);
                routing_epoch = cx.shared.router.epoch();
            }
            let is_authorized = route.is_some();
            if !is_authorized && let Err(error) = self.authorize(cx, conn, request) {
                reject_denied(cx, reply_to, request, error);
                requests.pop_front();
                continue;
            }

            let Request::Publish(publish) = request else { unreachable!("this is a publish") };
            // If this publish goes to a reply alias, `authorize` has put the real address in
            // `cx.reply_target`. `prepare` consumes that, so the next publish needs its own check.
            let next_shares_route = match rest.first() {
                Some((_, Request::Publish(next))) => {
                    cx.reply_target.is_none() && publish.has_same_destination(next)
                }
                Some(_) | None => false,
            };
            let is_admitted = self.prepare(cx, Some(reply_to), publish, &mut route);
            if !is_admitted {
                requests.pop_front();
            } else if let Some(route) = &route {
                if next_shares_route && !is_authorized {
                    cx.run = RunLookups::of(conn, route);
                }
                self.publish_prepared(cx, Some(reply_to), pop_publish(requests), route);
            } else {
                self.publish_delayed(cx, reply_to, pop_publish(requests));
            }
            // Publish the dead letters and Sparkplug certificates that this message has caused.
            self.publish_derived(cx);

            if !next_shares_route {
                route = None;
                self.end_run_lookups(cx);
            }
            if cx.has_slow_work() || cx.sink.should_yield(conn) {
                return;
            }
        }
    }

    /// Executes an authorized request.
    #[inline(always)]
    fn execute(&mut self, cx: &mut RequestContext<'_>, reply_to: ReplyTo, request: Request) {
        // Submit the batched publishes first, so that this request cannot overtake them. A publish
        // can join the batch instead, and a settlement is allowed to overtake it.
        if !matches!(request, Request::Publish(_) | Request::Session(SessionRequest::Settle(_))) {
            self.submit_batch(cx.sink);
        }

        match request {
            Request::Publish(publish) => {
                self.publish(cx, Some(reply_to), publish);
                self.publish_derived(cx);
                cx.report_slow_work();
            }
            Request::Write(request) => self.write_request(cx, reply_to, request),
            Request::Read(request) => self.read_request(cx, reply_to, request),
            Request::Stream(request) => {
                self.with_state(cx, reply_to, |state, cx| {
                    state.stream_request(cx, reply_to, request)
                });
            }
            Request::Queue(request) => {
                self.with_state(cx, reply_to, |state, cx| {
                    if let Some(request) = state.yield_to_returning_clients(cx, reply_to, request) {
                        state.topology_handler().queue_request(cx, reply_to, request);
                    }
                });
            }
            Request::Session(request) => self.session_request(cx, reply_to, request),
            Request::Consumer(request) => self.consumer_request(cx, reply_to, *request),
            Request::Access(request) => self.access_request(cx, reply_to, request),
            Request::Service(request) => self.service_request(cx, reply_to, request),
            // The tenant dispatcher handles these.
            Request::Shard(_) => cx.reject(reply_to, RequestError::NotFound),
        }
    }

    /// Tries a request again that has waited for the connections of the previous leader.
    fn retry_queue_request(
        &mut self,
        cx: &mut RequestContext<'_>,
        (reply_to, request): (ReplyTo, QueueRequest),
    ) {
        let is_open = self.broker.lock().connections.get(reply_to.conn).is_some();
        if !is_open {
            return;
        }

        // The client can have lost its permission while it waited.
        let request = Request::Queue(request);
        cx.requester = Some(reply_to.conn);
        match self.authorize(cx, reply_to.conn, &request) {
            Ok(()) => self.execute(cx, reply_to, request),
            Err(error) => reject_denied(cx, reply_to, &request, error),
        }
    }

    /// Executes a request under the state lock, and attributes the state that it adds to its
    /// connection.
    fn with_state<'a>(
        &mut self,
        cx: &mut RequestContext<'a>,
        reply_to: ReplyTo,
        execute: impl FnOnce(&mut TenantState, &mut RequestContext<'a>),
    ) {
        let mut state = self.broker.lock();
        let before = state.admission().memory.total(cx);
        execute(&mut state, cx);
        announce_interest(cx);
        let after = state.admission().memory;
        account_request(&mut state.connections, cx, reply_to.conn, before, after);
        drop(state);
        self.run_deferred(cx);
    }

    fn write_request(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: WriteRequest,
    ) {
        match request {
            WriteRequest::PublishSystem(publish) => {
                let requester = if reply_to.request_id.is_some() { Some(reply_to) } else { None };
                self.publish(cx, requester, publish);
                self.publish_derived(cx);
            }
            WriteRequest::PublishAtomic(atomic) => self.publish_atomic(cx, reply_to, *atomic),
            WriteRequest::Append(append) => self.append(cx, reply_to, append),
            WriteRequest::Records(write) => self.write_records(cx, reply_to, *write, 0),
            WriteRequest::Purge(purge) => self.purge_stream(cx, reply_to, purge),
            WriteRequest::FindPartition(find) => self.find_partition(cx, reply_to, find),
            WriteRequest::FindQueues(publish) => self.find_queues(cx, reply_to, *publish),
            WriteRequest::ReadBookmark(read) => self.read_bookmark(cx, reply_to, &read),
        }
    }

    fn read_request(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: ReadRequest,
    ) {
        match request {
            ReadRequest::Batches(read) => self.read_handler().read(cx, reply_to, read),
            ReadRequest::Tail(tail) => self.read_handler().tail(cx, reply_to, tail),
            ReadRequest::Records(get) => self.read_handler().get_records(cx, reply_to, get),
            ReadRequest::ListOffset(stream, partition, position) => {
                self.read_handler().list_offset(cx, reply_to, &stream, partition, position);
            }
            ReadRequest::CountReceivers(to) => self.count_receivers(cx, reply_to, &to),
            ReadRequest::Reread(reread) => self.reread(cx, reply_to, reread),
            ReadRequest::Inspect(inspect) => {
                self.read_handler().inspect_streams(cx, reply_to, inspect)
            }
            ReadRequest::ApiCall(call) => self.read_handler().api_call(cx, reply_to, call),
        }
    }

    fn session_request(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: SessionRequest,
    ) {
        match request {
            // Skip the memory accounting of `with_state`, because acknowledgements are frequent and
            // add no state.
            SessionRequest::Settle(settle) => {
                self.broker.lock().delivery_handler().settle(cx, reply_to, settle);
                self.run_deferred(cx);
            }
            SessionRequest::Report(report) => self.on_report(cx, reply_to.conn, report),

            SessionRequest::Attach(mut attach) => {
                if let Some(will) = &mut attach.will {
                    self.add_will_sender(cx, reply_to.conn, &attach.name, &mut will.publish);
                }
                self.attach_in_order(cx, reply_to, attach);
                self.run_deferred(cx);
            }
            SessionRequest::Detach(detach) => {
                // Record the reason now, because the session's next connection can be reported
                // before this one closes.
                if detach.discard_will {
                    cx.shared.presence.set_reason(reply_to.conn, DisconnectReason::Normal);
                }
                self.detach_in_order(cx, reply_to, detach);
                self.run_deferred(cx);
            }
            SessionRequest::PutState(put) => {
                self.with_state(cx, reply_to, |state, cx| {
                    state.session_handler().put_session_state(cx, reply_to, &put)
                });
            }

            SessionRequest::Subscribe(subscribe) => {
                self.with_state(cx, reply_to, |state, cx| {
                    state.session_handler().subscribe(cx, reply_to, subscribe)
                });
            }
            // Delay the unsubscribe while broadcasts are in progress, because they were published
            // earlier and must still reach the subscription.
            SessionRequest::Unsubscribe(number)
                if cx.shared.broadcast_bytes.load(Ordering::Relaxed) > 0 =>
            {
                self.delay_unsubscribe(cx, reply_to, number);
            }
            SessionRequest::Unsubscribe(number) => {
                self.with_state(cx, reply_to, |state, cx| {
                    state.session_handler().unsubscribe(cx, reply_to, number)
                });
            }
            SessionRequest::LimitSubscription { number, remaining } => {
                self.with_state(cx, reply_to, |state, cx| {
                    limit_subscription(&state.connections, cx, reply_to, number, remaining)
                });
            }
            SessionRequest::Link(request) => {
                self.with_state(cx, reply_to, |state, cx| {
                    state.session_handler().leaf_link_request(cx, reply_to, *request)
                });
            }
        }
    }

    fn access_request(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: AccessRequest,
    ) {
        match request {
            AccessRequest::Authenticate(request) => self.authenticate(cx, reply_to, request),
            // The tenant dispatcher handles this.
            AccessRequest::SelectTenant(_) => cx.reject(reply_to, RequestError::NotFound),
            AccessRequest::DescribePolicy => {
                // In a protocol's tenant, the user's own tenant is usually the default one.
                let policy = cx.shared.authorizer.policy();
                let own_tenant = policy.tenant(&cx.actor(reply_to.conn).identity).clone();
                let is_of_protocol = cx.shared.tenant.is_of_protocol();
                let tenant = if is_of_protocol { &own_tenant } else { &cx.shared.tenant };
                let visible = policy.visible_in(tenant);
                cx.reply(reply_to, Reply::Policy(visible));
            }
            AccessRequest::ChangePolicy(changes) => self.change_policy(cx, reply_to, changes),
        }
    }

    fn service_request(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: ServiceRequest,
    ) {
        match request {
            ServiceRequest::Coordinator(command) => self.with_state(cx, reply_to, |state, cx| {
                if command.operation == Operation::Use
                    && cx.shared.presence.wants(ClientEventKind::Subscribed)
                {
                    cx.shared.presence.report_group(cx, reply_to.conn, &command.key);
                }

                let available = state.admission().available_memory(cx, reply_to.conn);
                state.coordinators.set_available_memory(available);
                state.coordinator_command(cx, reply_to, command);
            }),
            ServiceRequest::Call(call) => self.call_service(cx, reply_to, *call),
            ServiceRequest::InitProducerId => {
                self.with_state(cx, reply_to, |state, cx| state.producers.allocate(cx, reply_to));
            }
        }
    }

    /// Handles an event from the storage engine or from another worker. It submits the batched
    /// publishes first, and afterwards runs deferred work, such as publishing dead letters.
    pub fn on_event(&mut self, now: Now, event: BrokerEvent, sink: &mut dyn ConnectionSink) {
        if self.is_closed() {
            return;
        }
        self.submit_batch(sink);
        let broker = self.local.clone();
        let cx = &mut RequestContext::new(now, sink, &broker.shared, self.worker);

        match event.0 {
            // A reader thread has produced this event. Its permit is held until it is handled.
            EventKind::Loaded(event, _permit) => self.on_event(now, *event, cx.sink),
            EventKind::Written(write) => {
                let times = &broker.shared.commit_times;
                let started = times.start();
                self.on_written(cx, *write);
                times.finish(self.worker, started, &mut self.unreported_commit_time);
            }
            EventKind::RetryPublish(pending) => self.retry_publish(cx, pending),
            EventKind::RetryWrite(to, write, count) => self.write_records(cx, to, *write, count),
            EventKind::ResumeFanOut(log) => self.resume_fan_out(cx, log),
            EventKind::Order(event) => self.on_order_event(cx, event),
            EventKind::Broadcast(event) => self.on_broadcast_event(cx, event),
            EventKind::ResumeOrdered(publisher) => {
                broker.lock().delivery_handler().release_in_order(cx, publisher)
            }

            EventKind::DelayedStored { reply_to, at_ms } => {
                let state = &mut *broker.lock();
                state.scheduler.on_stored(cx, &mut state.timers, at_ms);
                cx.reply(reply_to, Reply::Published(Published { matched: 1, queues: 0 }));
            }
            EventKind::WillNotPostponed(will) => broker.lock().sessions.put_back_will(*will),
            EventKind::Scheduler(event) => self.on_scheduler_event(cx, event),

            EventKind::Subscribed { reply_to, retained } => {
                broker.lock().session_handler().confirm_subscription(cx, reply_to, retained)
            }
            EventKind::Confirmed { reply_to, reply, retained } => {
                broker.lock().confirmation_handler().confirm(cx, reply_to, reply, retained)
            }
            // Reply only after outdated direct routes are revoked, because a new stream or view
            // can have begun to capture their subjects.
            EventKind::Reply {
                reply_to,
                reply: reply @ (Reply::Declared(_) | Reply::Streams(_)),
            } => broker
                .lock()
                .confirmation_handler()
                .reply_after_revocations(cx, reply_to, reply, None),
            EventKind::Reply { reply_to, reply } => cx.reply(reply_to, reply),
            EventKind::LeaveBarrier { conn, request_id, hops } => {
                cx.reply_after_barrier(conn, request_id, hops)
            }

            EventKind::CreateFailed(create, error) => {
                broker.lock().on_create_failed(cx, create, error)
            }
            EventKind::RollbackCreate(create, error) => {
                broker.lock().rollback_create(cx, &create, error)
            }
            EventKind::CursorsPersisted(flush, error) => {
                broker.lock().cursor_handler().on_flushed(cx, *flush, error.as_ref())
            }
            EventKind::ResumeTimers => {
                broker.lock().timers.set_paused(false);
                self.fire_timers(cx);
            }
            EventKind::Cleanup(_) => broker.lock().continue_cleanup(cx),
            EventKind::Unbind(reply_to, unbinding) => {
                broker.lock().topology_handler().finish_unbinding(cx, reply_to, unbinding)
            }
            EventKind::QueueRequest(delayed) => self.retry_queue_request(cx, *delayed),

            EventKind::Auth(event) => self.on_auth_event(cx, event),
            EventKind::Stream(event) => self.on_stream_event(cx, event),
            EventKind::Queue(event) => broker.lock().queue_handler().on_queue_event(cx, event),
            EventKind::Session(it) => broker.lock().session_handler().on_session_event(cx, it),
            EventKind::Consumer(event) => self.on_consumer_event(cx, event),
            EventKind::Retained(RetainedEvent::Deliver(conn)) => {
                broker.lock().confirmation_handler().resume_retained(cx, conn)
            }
            EventKind::Coordinator(CoordinatorEvent::Written(write)) => {
                self.on_coordinator_write(cx, write);
            }
            EventKind::Coordinator(CoordinatorEvent::End { end, is_ready }) => {
                broker.lock().transaction_handler().end_transaction(cx, end, is_ready);
            }

            EventKind::Archive(event) => self.on_archive_event(cx, event),
            EventKind::Move(event) => self.on_move_event(cx, event),
            EventKind::Relay(event) => self.on_relay_event(cx, event),
            EventKind::Pin(event) => broker.lock().on_pin_event(cx, event),
            EventKind::Deadline(event) => self.on_deadline_event(cx, event),
            EventKind::Limit(LimitEvent::CheckStorageHealth) => broker.lock().check_resources(cx),
            EventKind::ClientHistory(event) => on_client_history_event(cx, event),
            EventKind::Presence(PresenceEvent::Write) => {
                let is_last = false;
                self.write_client_events(cx, is_last);
            }

            // The dispatcher handles these.
            EventKind::Lifecycle(_)
            | EventKind::Shard(_)
            | EventKind::Presence(PresenceEvent::RequestReports) => {}
            EventKind::Limit(LimitEvent::RetryBlocked) => self.retry_blocked(cx),
            EventKind::Limit(LimitEvent::PublishingBlocked) | EventKind::Tick | EventKind::Noop => {
            }
        }

        self.announce_interest(cx);
        self.read_handler().catch_up(cx);
        self.publish_derived(cx);
    }

    /// Handles the completed write or removal of stored deadlines.
    fn on_deadline_event(&mut self, cx: &mut RequestContext<'_>, event: DeadlineEvent) {
        match event {
            DeadlineEvent::Written { stored, failed } => {
                let state = &mut *self.broker.lock();
                state.deadlines.on_written(cx, &mut state.timers, &stored, failed);
            }
            DeadlineEvent::Removed { removed } => {
                self.broker.lock().on_deadlines_removed(cx, removed);
                self.publish_wills(cx);
            }
        }
    }

    /// Cleans up after a closed connection: requeues its unacknowledged messages and deletes its
    /// exclusive resources.
    pub fn on_disconnect(&mut self, now: Now, conn: ConnId, sink: &mut dyn ConnectionSink) {
        if self.is_closed() {
            self.clear_auth(conn);
            return;
        }

        self.submit_batch(sink);
        let broker = self.local.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        self.finish_unsubscribe(&mut cx, conn);
        self.close_direct_route(&mut cx, conn);
        self.drop_parked(&mut cx, conn);
        broker.shared.presence.disconnect(&cx, conn);

        let mut state = broker.lock();
        if self.order.is_pending(conn) || has_will(&state.connections, &state.sessions, conn) {
            // Detach the session as if the client had asked for it, so that its will and its next
            // connection follow its earlier messages. That call takes the lock itself.
            drop(state);
            self.detach_in_order(&mut cx, ReplyTo::silent(conn), DetachSession::default());
            state = broker.lock();
        }
        state.on_disconnect(&mut cx, conn);
        drop(state);

        self.clear_auth(conn);
        self.run_deferred(&mut cx);
    }

    /// Runs the work that was deferred until the broker lock is released.
    pub(crate) fn run_deferred(&mut self, cx: &mut RequestContext<'_>) {
        self.announce_interest(cx);
        self.publish_wills(cx);
        self.read_handler().catch_up(cx);
        self.publish_derived(cx);
    }

    /// Pauses or resumes the deliveries to a connection that can wait (flow control).
    pub fn set_paused(
        &mut self,
        now: Now,
        conn: ConnId,
        paused: bool,
        sink: &mut dyn ConnectionSink,
    ) {
        if self.is_closed() {
            return;
        }

        let broker = self.local.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        let tail_readers = {
            let mut state = broker.lock();
            state.delivery_handler().set_paused(&mut cx, conn, paused);
            state.tail_readers.of_connection(conn)
        };

        self.read_handler().poll_tail_readers(&mut cx, tail_readers);
        self.read_handler().catch_up(&mut cx);
        self.publish_derived(&mut cx);
    }

    /// Returns `true` if the write backlog is so large that the engine would soon reject writes, or
    /// if too many messages are held behind writes.
    pub fn is_congested(&self) -> bool {
        self.broker.shared.engine.pending_bytes() > CONGESTED_BYTES || self.has_own_backlog()
    }

    /// Returns `true` if too many messages of this tenant wait for their writes or their delivery.
    pub(crate) fn has_own_backlog(&self) -> bool {
        self.order.bytes() > HELD_BYTES_MAX
            || self.fan_outs.waiting_bytes() as u64 > 4 * CONGESTED_BYTES
            || self.broker.shared.broadcast_bytes.load(Ordering::Relaxed) > BROADCAST_BYTES_MAX
    }

    /// Reports whether this worker is overloaded.
    pub fn set_overloaded(&self, overloaded: bool) {
        self.broker.shared.resources.set_overloaded(self.worker, overloaded);
    }

    /// Returns `true` if publishing is blocked and clients should be told so.
    pub fn is_publishing_blocked(&self) -> bool {
        self.broker.shared.resources.is_publishing_blocked()
    }

    /// Returns when `on_timeout` must be called next. Worker 0 runs all timers.
    pub fn deadline(&self) -> Option<Instant> {
        if self.worker == 0 && !self.is_closed() {
            self.broker.lock().timers.deadline()
        } else {
            None
        }
    }

    /// Fires the timers that are due.
    pub fn on_timeout(&mut self, now: Now, sink: &mut dyn ConnectionSink) {
        if self.is_closed() {
            return;
        }
        self.submit_batch(sink);
        let broker = self.local.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        self.fire_timers(&mut cx);
    }

    /// Posts an event that fires the timers that are due. There is no deadline until it is handled.
    pub(crate) fn post_due_timers(&self, now: Now) {
        if self.deadline().is_some_and(|deadline| deadline <= now.instant) {
            self.broker.lock().timers.set_paused(true);
            self.broker.shared.post(self.worker, EventKind::ResumeTimers);
        }
    }

    /// Fires a limited number of timers. The others fire in the next event-loop iteration.
    fn fire_timers(&mut self, cx: &mut RequestContext<'_>) {
        let broker = self.local.clone();
        for fired in 1.. {
            let Some(due) = broker.lock().timers.take(cx.now.instant) else { break };
            if fired == TIMERS_PER_ITERATION {
                // Pause the timers until the posted event resumes them. `take` then returns `None`,
                // which ends the loop after this timer.
                broker.lock().timers.set_paused(true);
                cx.shared.post(cx.worker, EventKind::ResumeTimers);
            }

            match due {
                TimerEvent::Stream(StreamTimer::Fetch(fetch)) => {
                    self.read_handler().on_fetch_timeout(cx, fetch)
                }
                TimerEvent::Stream(StreamTimer::Expire(log)) => {
                    broker.lock().stream_handler().on_expiry_timer(cx, log)
                }
                TimerEvent::Stream(StreamTimer::Compact) => self.compaction_step(cx),

                TimerEvent::Deadline(DeadlineTimer::Due) => broker.lock().fire_due_deadlines(cx),
                TimerEvent::Deadline(DeadlineTimer::Unstored(deadline)) => {
                    broker.lock().fire_deadline(cx, deadline)
                }

                TimerEvent::Queue(QueueTimer::Queue(id)) => {
                    broker.lock().queue_handler().on_queue_timer(cx, id)
                }
                TimerEvent::Queue(QueueTimer::RetryDeadLetters) => {
                    broker.lock().queues.retry_dead_letters(cx)
                }
                TimerEvent::Queue(QueueTimer::RestoreDeadLetters) => {
                    broker.lock().queue_handler().restore_dead_letters(cx)
                }
                TimerEvent::Queue(QueueTimer::ClientWait(since)) => {
                    let since = since.unwrap_or(cx.now.instant);
                    broker.lock().check_client_wait(cx, since)
                }
                TimerEvent::Queue(QueueTimer::RetryDeletions) => {
                    broker.lock().queue_handler().finish_deletions(cx)
                }

                TimerEvent::Consumer(timer) => broker.lock().consumers.on_timer(cx, timer),
                TimerEvent::Coordinator(CoordinatorTimer(index)) => {
                    let state = &mut *broker.lock();
                    state.coordinators.on_timer(cx, &mut state.timers, index);
                }
                TimerEvent::Scheduler(_) => self.on_scheduler_timer(cx),
                TimerEvent::Pin(PinTimer) => self.unpin_scan_step(cx),
                TimerEvent::Attach(delayed) => {
                    let (reply_to, _) = &*delayed;
                    let worker = reply_to.conn.worker;
                    cx.shared.post(worker, OrderEvent::Attach(delayed));
                }
                TimerEvent::QueueRequest(delayed) => {
                    cx.shared.post(delayed.0.conn.worker, EventKind::QueueRequest(delayed))
                }

                TimerEvent::Flush => broker.lock().cursor_handler().flush(cx),
                TimerEvent::SweepSessions => broker.lock().session_handler().sweep_sessions(cx),
                TimerEvent::Sweep => {
                    broker.lock().sweep(cx);
                    if HAS_SHARDS && cx.shared.shards.shard_channels.is_cluster() {
                        self.sweep_shards(cx);
                    }
                }
            }
        }

        self.run_deferred(cx);
    }

    fn on_auth_event(&mut self, cx: &mut RequestContext<'_>, event: AuthEvent) {
        match event {
            AuthEvent::Authenticated(completion) => self.on_auth_result(cx, *completion),
            AuthEvent::Reauthorize(affected) => self.reauthorize(cx, &affected),
            AuthEvent::ReauthorizeReaders => self.reauthorize_readers(cx),
            AuthEvent::Banned(target) => self.kick_banned(cx, &target),
            AuthEvent::AuditStored(batch, last) => self.on_audit_stored(cx, &batch, last),
            AuthEvent::AuditNotStored(batch) => cx.shared.on_audit_not_stored(*batch),
            AuthEvent::AlarmChanged(json) => self.on_alarm_changed(cx, &json),
            AuthEvent::Kick(conn) => cx.sink.notice(conn, Notice::Kicked),
            AuthEvent::Reconnect(conn) => cx.sink.notice(conn, Notice::Draining),
        }
    }

    fn on_stream_event(&mut self, cx: &mut RequestContext<'_>, event: StreamEvent) {
        match event {
            StreamEvent::CreationAwaited(reply_to, awaited) => {
                self.broker.lock().stream_handler().on_creation_awaited(cx, reply_to, &awaited)
            }
            StreamEvent::Promoted(stream) => {
                let mut state = self.broker.lock();
                state.consumer_handler().follow_all_views(cx);
                state.stream_handler().redirect_tail_readers(cx, &stream)
            }
            StreamEvent::PartitionsCreated(reply_to, new) => {
                self.broker.lock().stream_handler().on_partitions_created(cx, reply_to, *new)
            }
            StreamEvent::SubjectsListed(reply_to, subjects) => {
                self.broker.lock().stream_handler().on_subjects_listed(cx, reply_to, subjects)
            }
            StreamEvent::SubjectsFound(reply_to, found) => {
                self.broker.lock().stream_handler().on_subjects_found(cx, reply_to, *found)
            }
            StreamEvent::ChangelogAppended { log, last, bytes } => {
                self.broker.lock().delivery_handler().on_committed(cx, log, last);
                self.read_handler().wake_readers(cx, log, bytes);
            }

            StreamEvent::PollTailReader(key) => self.read_handler().poll_tail_readers(cx, [key]),
            StreamEvent::WakeTailReaders(log) => {
                let page = cx.shared.partitions.next_tail_page(log);
                self.read_handler().wake_tail_readers(cx, log, page);
            }
            StreamEvent::PollFetch(id) => self.read_handler().try_complete_fetch(cx, id),
            StreamEvent::ProducerIdsReserved { upto, failed } => {
                self.broker.lock().producers.on_reserved(cx, upto, failed)
            }
            StreamEvent::Compacted { log, written } => {
                let state = &mut *self.broker.lock();
                state.compactor.on_written(cx, &mut state.timers, log, written);
            }

            StreamEvent::ResumeOffsetLookup(lookup) => {
                self.read_handler().resume_offset_lookup(cx, lookup)
            }
            StreamEvent::OffsetLookupLoaded(id, step) => {
                self.read_handler().on_lookup_loaded(cx, id, *step)
            }
            StreamEvent::FetchDownloaded(id) => self.read_handler().on_fetch_downloaded(cx, id),
            StreamEvent::FetchLoaded(id, result) => {
                self.read_handler().on_fetch_loaded(cx, id, result)
            }
            StreamEvent::TailLoaded(key, read) => {
                self.read_handler().on_tail_loaded(cx, key, *read)
            }
            StreamEvent::RereadLoaded(reply_to, messages) => {
                self.finish_reread(cx, reply_to, &messages)
            }

            StreamEvent::CompactionLoaded(run, result) => {
                let state = &mut *self.broker.lock();
                state.compactor.end_step(cx, &mut state.timers, run, result);
            }
            StreamEvent::ExpirySelected(pass) => self.on_expiry_selected(cx, pass),
            StreamEvent::ExpiryDeleted(pass, is_deleted) => {
                self.broker.lock().stream_handler().finish_expiry(cx, *pass, is_deleted)
            }
            StreamEvent::Measure(measurement) => self.continue_measurement(cx, measurement),
            StreamEvent::ViewsSwept(swept, ops) => self.on_views_swept(cx, *swept, ops),
            StreamEvent::Purge(purge) => self.continue_purge(cx, *purge),
            StreamEvent::Release(log) => self.release(cx, log),
            StreamEvent::ReleaseLoaded(log, step) => self.on_release_read(cx, log, step),
        }
    }

    /// Writes the histories and the trims of a page, and lets the sweep continue.
    fn on_views_swept(
        &self,
        cx: &RequestContext<'_>,
        (sweep, trims): (ViewSweep, Vec<AgeTrim>),
        histories: Vec<storage::Op>,
    ) {
        write_histories(cx, histories);
        submit_trims(cx, trims);
        self.broker.lock().view_sweep = Some(sweep);
    }
}

impl TenantState {
    fn stream_request(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: StreamRequest,
    ) {
        let mut streams = self.stream_handler();
        match request {
            StreamRequest::Declare(stream) => streams.declare_stream(cx, reply_to, &stream),
            StreamRequest::DeclareView(view) => streams.declare_view(cx, reply_to, &view),
            StreamRequest::AddPartitions(add) => streams.add_partitions(cx, reply_to, &add),
            StreamRequest::Delete(stream) => streams.delete_stream(cx, reply_to, &stream),
            StreamRequest::Alter(alter) => streams.alter_stream(cx, reply_to, *alter),
            StreamRequest::Describe { streams: named, create } => {
                streams.describe_streams(cx, reply_to, named, create);
            }
            StreamRequest::Move(request) => {
                if let Err(error) = self.move_partition(cx, reply_to, &request) {
                    cx.reject(reply_to, error);
                }
            }
            StreamRequest::InheritDenies(request) => streams.inherit_denies(cx, reply_to, &request),
            StreamRequest::ListMoves => self.list_moves(cx, reply_to),
        }
    }
}

impl QueueHandler<'_> {
    fn on_queue_event(&mut self, cx: &mut RequestContext<'_>, event: QueueEvent) {
        match event {
            QueueEvent::Dispatch(id) => {
                self.queues.continue_dispatch(cx, self.timers, self.connections, id)
            }
            QueueEvent::WakeWorker(worker) => cx.shared.post(worker, QueueEvent::DeliverAssigned),
            QueueEvent::DeliverAssigned => self.queues.on_woken(cx, self.timers),
            QueueEvent::Loaded(id, loaded) => {
                let is_loaded = self.queues.on_loaded(cx, self.timers, id, &loaded);
                if is_loaded {
                    self.resume_pulls(cx, id);
                    self.queues.after_requeue(cx, self.timers, self.connections, id);
                    self.queues.trim_cache(id);
                }
            }
            QueueEvent::BrowseLoaded(reply_to, browse, loaded) => {
                self.resume_browse(cx, reply_to, &browse, &loaded)
            }
            QueueEvent::Drained(reply_to, number) => {
                self.queues.revoke_credit(cx, self.timers, reply_to, number)
            }
            QueueEvent::ResumePulls(id) => self.resume_pulls(cx, id),
            QueueEvent::DeadLettersLoaded(loaded) => {
                self.queues.on_dead_letters_loaded(cx, self.timers, &loaded)
            }
            QueueEvent::PublishDeadLetters => cx.deferred.dead_letters = true,
        }
    }
}

impl SessionHandler<'_> {
    /// Continues the attach, the deliveries or the removal of a session. Held deliveries are those
    /// that queues have reserved for the session's next connection.
    fn on_session_event(&mut self, cx: &mut RequestContext<'_>, event: SessionEvent) {
        match event {
            SessionEvent::Stored { reply_to, attached, session } => {
                self.on_attach_stored(cx, session, reply_to, attached)
            }
            SessionEvent::Attached { reply_to, attached, session } => {
                self.on_session_attached(cx, session, reply_to, attached)
            }
            SessionEvent::HeldLoaded { reply_to, attached, session, loaded } => {
                self.queues.supply_held(session, &loaded);
                self.finish_attach(cx, session, reply_to, attached);
            }
            SessionEvent::CatchUpLoaded(read) => self.on_catch_up_loaded(cx, *read),
            SessionEvent::GenerationEnded(id) => self.delete_session_state(cx, id),
            SessionEvent::Resume(id) => self.sessions.on_resume(cx, self.connections, id),
            SessionEvent::RenewReadBudget => self.sessions.renew_read_budget(cx, self.connections),
            SessionEvent::Flush { session, log, worker } => {
                cx.sink.flush();
                cx.shared.post(worker, SessionEvent::Flushed { session, log });
            }
            SessionEvent::Flushed { session, log } => {
                self.sessions.on_worker_flushed(session, log);
                self.sessions.resume(cx, self.connections, session);
            }
        }
    }
}
