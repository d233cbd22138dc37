//! Dispatches each request, event and timer to its handler. All work of the broker starts here.

use std::sync::atomic::Ordering;
use std::time::Instant;

use broker_api::{
    ConnId, DetachSession, ExchangeStatus, Notice, Now, Published, Reply, Request, RequestError,
    RequestId,
};

use super::Broker;
use super::handle::BrokerHandle;
use super::handlers::access::admission::Lifetime;
use super::handlers::access::authorize::reject_denied;
use super::state::BrokerState;
use crate::auth::AuthEvent;
use crate::context::Context;
use crate::context::durable_timers::{DeadlineEvent, DeadlineTimer};
use crate::context::sink::ConnectionSink;
use crate::context::sink::ReplyTo;
use crate::coordinators::{CoordinatorEvent, CoordinatorTimer};
use crate::event::{BrokerEvent, EventKind, TimerEvent};
use crate::id_archive::transactional_id;
use crate::limits::LimitEvent;
use crate::pins::PinTimer;
use crate::queues::clients::CONSUMER_BYTES;
use crate::queues::{QueueEvent, QueueTimer};
use crate::request_context::RequestContext;
use crate::retained::RetainedEvent;
use crate::sessions::SessionEvent;
use crate::sharding::shards::HAS_SHARDS;
use crate::streams::{StreamEvent, StreamTimer};

/// Pending write bytes above which workers stop reading sockets. Engines accept at least twice as
/// much, so that requests that were already read are not rejected.
const CONGESTED_BYTES: u64 = 16 << 20;
/// Bytes of messages held behind their publishers' writes above which a worker stops reading
/// sockets.
pub(crate) const HELD_BYTES_MAX: usize = 4 << 20;
/// Bytes of broadcasts and the messages behind them above which workers stop reading sockets.
const BROADCAST_BYTES_MAX: usize = 256 << 20;
/// Maximum number of timers that fire in one event-loop iteration. Each can expire 256 messages.
const TIMERS_PER_ITERATION: usize = 64;

impl BrokerHandle {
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
            return sink.notice(conn, Notice::BrokerClosed);
        }
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        let cx = &mut cx;
        let reply_to = ReplyTo { conn, request_id };
        cx.requester = Some(conn);
        // The last requests of a closing connection are not suspended, and must keep their order.
        self.finish_unsubscribe(cx, conn);
        if cx.shared.shards.is_distributed() {
            let Some(kept) = self.keep_or_move(cx, reply_to, request) else { return };
            request = kept;
        }
        if let Err(error) = self.authorize(cx, conn, &request) {
            return reject_denied(cx, reply_to, &request, error);
        }
        if let Some(id) = transactional_id(&request) {
            let Some(kept) = self.await_archived_id(cx, reply_to, id.clone(), request) else {
                return;
            };
            request = kept;
        }
        self.execute(cx, &broker, reply_to, request);
    }

    /// Executes an authorized request.
    #[inline]
    fn execute(
        &mut self,
        cx: &mut RequestContext<'_>,
        broker: &Broker,
        reply_to: ReplyTo,
        request: Request,
    ) {
        // A settlement needs no order with the publishes, because it can overtake queued writes.
        if !matches!(request, Request::Publish(_) | Request::Settle(_)) {
            self.submit_batch(cx.sink);
        }
        match request {
            Request::Publish(publish) => {
                self.publish(cx, Some(reply_to), publish);
                return self.publish_dead_letters(cx);
            }
            Request::PublishSystem(publish) => {
                self.publish(cx, None, publish);
                return self.publish_dead_letters(cx);
            }
            Request::Unsubscribe(number)
                if cx.shared.broadcast_bytes.load(Ordering::Relaxed) > 0 =>
            {
                return self.delay_unsubscribe(cx, reply_to, number);
            }
            Request::Authenticate(request) => return self.authenticate(cx, reply_to, request),
            Request::DescribePolicy => {
                let policy = cx.shared.authorizer.policy();
                return cx.reply(reply_to, Reply::Policy(policy));
            }
            Request::ChangePolicy(changes) => {
                return self.change_policy(cx, reply_to, changes);
            }
            // The tenant dispatcher handles these.
            Request::SelectTenant(_) | Request::Shard(_) => {
                return cx.reject(reply_to, RequestError::NotFound);
            }
            Request::Append(append) => return self.append(cx, reply_to, append),
            Request::WriteRecords(write) => return self.write_records(cx, reply_to, *write, 0),
            Request::PublishAtomic(atomic) => return self.publish_atomic(cx, reply_to, *atomic),
            Request::FindQueues(publish) => return self.find_queues(cx, reply_to, *publish),
            Request::ReadCheckpoint(read) => return self.read_checkpoint(cx, reply_to, &read),
            Request::FindPartition(find) => return self.find_partition(cx, reply_to, find),
            Request::Read(read) => return self.read(cx, reply_to, read),
            Request::Consumer(request) => return self.consumer_request(cx, reply_to, *request),
            Request::CallService(call) => return self.call_service(cx, reply_to, *call),
            Request::Tail(tail) => return self.tail(cx, reply_to, tail),
            Request::PurgeStream(purge) => return self.purge_stream(cx, reply_to, purge),
            Request::CheckPublishDenies(_) => return cx.reply(reply_to, Reply::Done),
            Request::ApiCall(call) => return self.api_call(cx, reply_to, call),
            Request::InspectStreams(inspect) => return self.inspect_streams(cx, reply_to, inspect),
            Request::GetRecords(get) => return self.get_records(cx, reply_to, get),
            Request::ListOffset(stream, partition, position) => {
                return self.list_offset(cx, reply_to, &stream, partition, position);
            }
            Request::Reread(reread) => return self.reread(cx, reply_to, reread),
            request @ (Request::AttachSession(_) | Request::DetachSession(_)) => {
                self.attach_or_detach(cx, reply_to, request);
            }
            other @ (Request::Subscribe(_)
            | Request::Unsubscribe(_)
            | Request::LimitSubscription { .. }
            | Request::Link(_)
            | Request::PutSessionState(_)
            | Request::Settle(_)
            | Request::Declare(_)
            | Request::Alter(_)
            | Request::Delete(_)
            | Request::Bind(_)
            | Request::Unbind(_)
            | Request::DescribeStreams { .. }
            | Request::DescribeQueue(_)
            | Request::DescribeExchange(_)
            | Request::PurgeQueue(_)
            | Request::Consume(_)
            | Request::Cancel(_)
            | Request::SetPrefetch { .. }
            | Request::Pull(_)
            | Request::Coordinator(_)
            | Request::InitProducerId) => {
                let mut state = broker.lock();
                // Acknowledgements are on the message path and add no state.
                let before = (!matches!(other, Request::Settle(_))).then(|| state.state_memory(cx));
                state.request(cx, reply_to, other);
                state.announce_interest(cx);
                if let Some(before) = before {
                    state.account_request(cx, reply_to.conn, before);
                }
            }
        }
        self.run_deferred(cx);
    }

    /// Handles an event from the storage engine or from another worker.
    pub fn on_event(&mut self, now: Now, event: BrokerEvent, sink: &mut dyn ConnectionSink) {
        if self.is_closed() {
            return;
        }
        self.submit_batch(sink);
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        let cx = &mut cx;
        match event.0 {
            EventKind::Loaded(event, _permit) => self.on_event(now, *event, cx.sink),
            EventKind::Written(write) => self.on_written(cx, *write),
            EventKind::RetryPublish(pending) => self.retry_publish(cx, pending),
            EventKind::RetryWrite(to, write, count) => self.write_records(cx, to, *write, count),
            EventKind::ResumeFanOut(log) => self.resume_fan_out(cx, log),
            EventKind::Order(event) => self.on_order_event(cx, event),
            EventKind::Broadcast(event) => self.on_broadcast_event(cx, event),
            EventKind::ResumeOrdered(conn) => broker.lock().release_in_order(cx, conn),
            EventKind::DelayedStored { reply_to, at_ms } => {
                let state = &mut *broker.lock();
                state.scheduler.on_stored(cx, &mut state.timers, at_ms);
                cx.reply(reply_to, Reply::Published(Published { matched: 1, queues: 0 }));
            }
            EventKind::WillNotPostponed(will) => broker.lock().sessions.put_back_will(*will),
            EventKind::Scheduler(event) => self.on_scheduler_event(cx, event),
            EventKind::Subscribed { reply_to, retained } => {
                broker.lock().confirm_subscription(cx, reply_to, retained)
            }
            EventKind::Confirmed { reply_to, reply, retained } => {
                broker.lock().confirm(cx, reply_to, reply, retained)
            }
            // A stream or a view can have begun to capture the subjects of direct routes.
            EventKind::Reply {
                reply_to,
                reply: reply @ (Reply::Declared(_) | Reply::Streams(_)),
            } => broker.lock().reply_after_revocations(cx, reply_to, reply, None),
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
                broker.lock().on_flushed(cx, *flush, error.as_ref())
            }
            EventKind::ResumeTimers => {
                broker.lock().timers.set_paused(false);
                self.fire_timers(cx);
            }
            EventKind::Cleanup(_) => broker.lock().continue_cleanup(cx),
            EventKind::Auth(event) => self.on_auth_event(cx, event),
            EventKind::Stream(event) => self.on_stream_event(cx, event),
            EventKind::Queue(event) => broker.lock().on_queue_event(cx, event),
            EventKind::Session(event) => broker.lock().on_session_event(cx, event),
            EventKind::Consumer(event) => self.on_consumer_event(cx, event),
            EventKind::Retained(RetainedEvent::Deliver(conn)) => {
                broker.lock().resume_retained(cx, conn)
            }
            EventKind::Coordinator(CoordinatorEvent::Written(write)) => {
                self.on_coordinator_write(cx, write);
            }
            EventKind::Coordinator(CoordinatorEvent::End(end, is_ready)) => {
                broker.lock().end_transaction(cx, end, is_ready);
            }
            EventKind::Archive(event) => self.on_archive_event(cx, event),
            EventKind::Relay(event) => self.on_relay_event(cx, event),
            EventKind::Pin(event) => broker.lock().on_pin_event(cx, event),
            EventKind::Deadline(DeadlineEvent::Written { stored, failed }) => {
                let state = &mut *broker.lock();
                state.deadlines.on_written(cx, &mut state.timers, &stored, failed);
            }
            EventKind::Deadline(DeadlineEvent::Removed { removed }) => {
                broker.lock().on_deadlines_removed(cx, removed);
                self.publish_wills(cx);
            }
            EventKind::Limit(LimitEvent::CheckStorageHealth) => broker.lock().check_resources(cx),
            // The dispatcher handles these.
            EventKind::Lifecycle(_) | EventKind::Shard(_) => {}
            EventKind::Limit(LimitEvent::RetryBlocked) => self.retry_blocked(cx),
            EventKind::Limit(LimitEvent::PublishingBlocked) | EventKind::Tick | EventKind::Noop => {
            }
        }
        self.announce_interest(cx);
        self.catch_up(cx);
        self.publish_dead_letters(cx);
    }

    /// Cleans up after a closed connection: requeues its unacknowledged messages and deletes its
    /// exclusive resources.
    pub fn on_disconnect(&mut self, now: Now, conn: ConnId, sink: &mut dyn ConnectionSink) {
        if self.is_closed() {
            return self.clear_auth(conn);
        }
        self.submit_batch(sink);
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        self.finish_unsubscribe(&mut cx, conn);
        self.close_direct_route(&mut cx, conn);
        let mut state = broker.lock();
        if state.has_will(conn) {
            // The will keeps its place among the client's messages, as after a detach request.
            drop(state);
            let detach = Request::DetachSession(DetachSession::default());
            self.attach_or_detach(&mut cx, ReplyTo::silent(conn), detach);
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
        self.catch_up(cx);
        self.publish_dead_letters(cx);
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
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        let tail_readers = {
            let mut state = broker.lock();
            state.set_paused(&mut cx, conn, paused);
            state.tail_readers.of_connection(conn)
        };
        for key in tail_readers {
            self.poll_tail_reader(&mut cx, key);
        }
        self.catch_up(&mut cx);
        self.publish_dead_letters(&mut cx);
    }

    /// Returns `true` if the write backlog is so large that the engine would soon reject writes, or
    /// if too many messages are held behind writes.
    pub fn is_congested(&self) -> bool {
        self.broker.shared.engine.pending_bytes() > CONGESTED_BYTES
            || self.order.bytes() > HELD_BYTES_MAX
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
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        self.fire_timers(&mut cx);
    }

    /// Fires a limited number of timers. The others fire in the next event-loop iteration.
    fn fire_timers(&mut self, cx: &mut RequestContext<'_>) {
        let broker = self.broker.clone();
        for fired in 1.. {
            let Some(due) = broker.lock().timers.take(cx.now.instant) else { break };
            if fired == TIMERS_PER_ITERATION {
                broker.lock().timers.set_paused(true);
                cx.shared.post(cx.worker, EventKind::ResumeTimers);
            }
            match due {
                TimerEvent::Stream(StreamTimer::Fetch(fetch)) => self.on_fetch_timeout(cx, fetch),
                TimerEvent::Stream(StreamTimer::Expire(log)) => {
                    broker.lock().on_expiry_timer(cx, log)
                }
                TimerEvent::Stream(StreamTimer::Compact) => self.compaction_step(cx),
                TimerEvent::Deadline(DeadlineTimer::Due) => broker.lock().fire_due_deadlines(cx),
                TimerEvent::Deadline(DeadlineTimer::Unstored(deadline)) => {
                    broker.lock().fire_deadline(cx, deadline)
                }
                TimerEvent::Queue(QueueTimer::Queue(id)) => broker.lock().on_queue_timer(cx, id),
                TimerEvent::Queue(QueueTimer::RetryDeadLetters) => {
                    broker.lock().queues.retry_dead_letters(cx)
                }
                TimerEvent::Consumer(timer) => broker.lock().consumers.on_timer(cx, timer),
                TimerEvent::Coordinator(CoordinatorTimer(index)) => {
                    let state = &mut *broker.lock();
                    state.coordinators.on_timer(cx, &mut state.timers, index);
                }
                TimerEvent::Scheduler(_) => self.on_scheduler_timer(cx),
                TimerEvent::Pin(PinTimer) => self.unpin_scan_step(cx),
                TimerEvent::Flush => broker.lock().flush(cx),
                TimerEvent::SweepSessions => broker.lock().sweep_sessions(cx),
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
            AuthEvent::Banned(target) => self.kick_banned(cx, &target),
            AuthEvent::Kick(conn) => cx.sink.notice(conn, Notice::Kicked),
        }
    }

    fn on_stream_event(&mut self, cx: &mut RequestContext<'_>, event: StreamEvent) {
        match event {
            StreamEvent::Promoted(stream) => self.broker.lock().redirect_tail_readers(cx, &stream),
            StreamEvent::PartitionsCreated(reply_to, new) => {
                self.broker.lock().on_partitions_created(cx, reply_to, *new)
            }
            StreamEvent::SubjectsListed(reply_to, subjects) => {
                self.broker.lock().on_subjects_listed(cx, reply_to, subjects)
            }
            StreamEvent::SubjectsFound(reply_to, found) => {
                self.broker.lock().on_subjects_found(cx, reply_to, *found)
            }
            StreamEvent::ChangelogAppended { log, last, bytes } => {
                self.broker.lock().on_committed(cx, log, last);
                self.wake_readers(cx, log, bytes);
            }
            StreamEvent::PollTailReader(key) => self.poll_tail_reader(cx, key),
            StreamEvent::ProducerIdsReserved { upto, failed } => {
                self.broker.lock().producers.on_reserved(cx, upto, failed)
            }
            StreamEvent::Compacted { log, written } => {
                let state = &mut *self.broker.lock();
                state.compactor.on_written(cx, &mut state.timers, log, written);
            }
            StreamEvent::ResumeOffsetLookup(lookup) => self.resume_offset_lookup(cx, lookup),
            StreamEvent::OffsetLookupLoaded(id, step) => self.on_lookup_loaded(cx, id, *step),
            StreamEvent::FetchLoaded(id, result) => self.on_fetch_loaded(cx, id, result),
            StreamEvent::TailLoaded(key, read) => self.on_tail_loaded(cx, key, *read),
            StreamEvent::RereadLoaded(reply_to, messages) => {
                self.finish_reread(cx, reply_to, &messages)
            }
            StreamEvent::CompactionLoaded(run, result) => {
                let state = &mut *self.broker.lock();
                state.compactor.end_step(cx, &mut state.timers, run, result);
            }
            StreamEvent::ExpirySelected(pass) => self.on_expiry_selected(cx, pass),
            StreamEvent::ExpiryDeleted(pass, is_deleted) => {
                self.broker.lock().finish_expiry(cx, *pass, is_deleted)
            }
            StreamEvent::Measure(measurement) => self.continue_measurement(cx, measurement),
            StreamEvent::Purge(purge) => self.continue_purge(cx, *purge),
            StreamEvent::Release(log) => self.release(cx, log),
            StreamEvent::ReleaseLoaded(log, step) => self.on_release_read(cx, log, step),
        }
    }
}

impl BrokerState {
    /// Executes a request that needs the broker lock.
    pub(crate) fn request(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: Request,
    ) {
        let conn = reply_to.conn;
        match request {
            Request::Subscribe(subscribe) => self.subscribe(cx, reply_to, subscribe),
            Request::Unsubscribe(number) => self.unsubscribe(cx, reply_to, number),
            Request::LimitSubscription { number, remaining } => {
                self.limit_subscription(cx, reply_to, number, remaining)
            }
            Request::Link(request) => self.leaf_link_request(cx, reply_to, *request),
            Request::AttachSession(attach) => self.attach_session(cx, reply_to, attach),
            Request::DetachSession(detach) => self.detach_session(cx, reply_to, detach),
            Request::PutSessionState(put) => self.put_session_state(cx, reply_to, &put),
            Request::Settle(settle) => self.settle(cx, reply_to, settle),
            Request::Declare(declare) => self.declare(cx, reply_to, declare),
            Request::Alter(alter) => self.alter_stream(cx, reply_to, alter),
            Request::Delete(delete) => self.delete(cx, reply_to, delete),
            Request::Bind(binding) => self.bind(cx, reply_to, binding),
            Request::Unbind(binding) => self.unbind_request(cx, reply_to, binding),
            Request::DescribeStreams { streams, create } => {
                self.describe_streams(cx, reply_to, streams, create);
            }
            Request::DescribeQueue(name) => {
                let reply = self.describe_queue(cx, conn, &name);
                cx.reply(reply_to, reply);
            }
            Request::DescribeExchange(name) => {
                let reply = match self.catalog.exchange(&name) {
                    Some(exchange) => {
                        Reply::Exchange(ExchangeStatus { declaration: exchange.clone() })
                    }
                    None => Reply::Error(RequestError::NotFound),
                };
                cx.reply(reply_to, reply);
            }
            Request::PurgeQueue(name) => {
                let reply = match self.queues.usable(conn, &name) {
                    Ok(_) if self.is_stream_queue(&name) => Reply::Error(RequestError::Reserved),
                    Ok(id) => Reply::Purged(self.queues.purge(cx, &mut self.timers, id)),
                    Err(error) => Reply::Error(error),
                };
                cx.reply(reply_to, reply);
            }
            Request::Consume(consume) => match self.admit(cx, Lifetime::Connection, CONSUMER_BYTES)
            {
                Ok(()) => self.consume(cx, reply_to, consume),
                Err(error) => cx.reject(reply_to, error),
            },
            Request::Cancel(number) => self.cancel_request(cx, reply_to, number),
            Request::SetPrefetch { prefetch_id, size } => {
                self.set_prefetch(cx, reply_to, prefetch_id, size)
            }
            Request::Pull(pull) => self.pull(cx, reply_to, &pull),
            Request::Coordinator(command) => {
                let available = self.available_memory(cx, conn);
                self.coordinators.set_available_memory(available);
                self.coordinators.on_command(cx, &mut self.timers, reply_to, command)
            }
            Request::InitProducerId => self.producers.allocate(cx, reply_to),
            Request::Authenticate(_)
            | Request::SelectTenant(_)
            | Request::Shard(_)
            | Request::Publish(_)
            | Request::PublishSystem(_)
            | Request::PublishAtomic(_)
            | Request::Append(_)
            | Request::WriteRecords(_)
            | Request::ReadCheckpoint(_)
            | Request::FindPartition(_)
            | Request::FindQueues(_)
            | Request::Read(_)
            | Request::Tail(_)
            | Request::Consumer(_)
            | Request::CallService(_)
            | Request::Reread(_)
            | Request::ListOffset(..)
            | Request::PurgeStream(_)
            | Request::CheckPublishDenies(_)
            | Request::ApiCall(_)
            | Request::InspectStreams(_)
            | Request::GetRecords(_)
            | Request::DescribePolicy
            | Request::ChangePolicy(_) => {
                unreachable!("these requests are handled without the broker lock")
            }
        }
    }

    fn on_queue_event(&mut self, cx: &mut RequestContext<'_>, event: QueueEvent) {
        match event {
            QueueEvent::Dispatch(id) => {
                self.queues.continue_dispatch(cx, &mut self.timers, &self.connections, id)
            }
            QueueEvent::WakeWorker(worker) => cx.shared.post(worker, QueueEvent::DeliverAssigned),
            QueueEvent::DeliverAssigned => self.queues.on_woken(cx, &mut self.timers),
            QueueEvent::Loaded(id, loaded) => {
                if self.queues.on_loaded(cx, &mut self.timers, id, &loaded) {
                    self.resume_pulls(cx, id);
                    self.queues.after_requeue(cx, &mut self.timers, &self.connections, id);
                }
            }
            QueueEvent::ResumePulls(id) => self.resume_pulls(cx, id),
            QueueEvent::DeadLettersLoaded(loaded) => {
                self.queues.on_dead_letters_loaded(cx, &mut self.timers, &loaded)
            }
            QueueEvent::PublishDeadLetters => cx.deferred.dead_letters = true,
        }
    }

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
            SessionEvent::Resume(id) => self.sessions.on_resume(cx, &self.connections, id),
            SessionEvent::Flush { session, log, worker } => {
                cx.sink.flush();
                cx.shared.post(worker, SessionEvent::Flushed { session, log });
            }
            SessionEvent::Flushed { session, log } => {
                self.sessions.on_worker_flushed(session, log);
                self.sessions.resume(cx, &self.connections, session);
            }
        }
    }
}
