//! One per I/O worker: takes requests, and keeps routes that were computed before.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use foldhash::fast::FixedState;
use hashbrown::{HashMap, HashSet};
use model::budget::PressureLevel;
use model::record::Exchange;
use model::subject::Subject;
use protocol::{ConnId, Notice, Now, Published, Reply, Request, RequestError, RequestId};

use crate::completion::{BrokerEvent, EventKind};
use crate::guard::PermissionCache;
use crate::open::Broker;
use crate::port::ConnectionSink;
use crate::router::Route;
use crate::timers::TimerEvent;
use crate::turn::RequestContext;

/// Bytes on their way to the disk above which sockets are not read. Engines take twice as much and
/// more, so that what is read already is not refused.
const CONGESTED_BYTES: u64 = 16 << 20;
/// Most routes that a desk keeps, over all spaces.
const ROUTES_MAX: usize = 65_536;
/// The same while memory is scarce.
const ROUTES_MAX_LOW_MEMORY: usize = 4_096;

/// The broker as one worker sees it.
#[derive(Debug)]
pub struct BrokerHandle {
    pub(crate) broker: Arc<Broker>,
    pub(crate) worker: u16,
    pub(crate) routes: RouteCache,
    pub(crate) permissions: PermissionCache,
    /// Connections of which it is being found out who they are.
    pub(crate) authenticating: HashSet<ConnId>,
}

/// Routes of subjects and queues that were published to.
#[derive(Debug, Default)]
pub(crate) struct RouteCache {
    epoch: u64,
    len: usize,
    shared: HashMap<Subject, Arc<Route>, FixedState>,
    named: HashMap<Exchange, HashMap<Subject, Arc<Route>, FixedState>>,
    queues: HashMap<Bytes, Arc<Route>, FixedState>,
}

impl RouteCache {
    /// The route of a subject: cached, or computed.
    pub(crate) fn get(
        &mut self,
        cx: &RequestContext<'_>,
        exchange: &Exchange,
        subject: &Subject,
    ) -> Arc<Route> {
        self.evict_stale(cx);
        let cache = if exchange.is_shared() {
            &mut self.shared
        } else {
            self.named.entry_ref(exchange).or_default()
        };
        if let Some(route) = cache.get(subject) {
            return route.clone();
        }
        self.len += 1;
        cx.shared.routes.fetch_add(1, Ordering::Relaxed);
        let route = cx.shared.fresh_route(exchange, subject);
        let route = Arc::new(Route { epoch: self.epoch, ..route });
        cache.insert(subject.detached(), route.clone());
        route
    }

    /// The route of a queue of this name, which `find` knows the number of.
    pub(crate) fn of_queue(
        &mut self,
        cx: &RequestContext<'_>,
        name: &Bytes,
        find: impl FnOnce() -> Option<u64>,
    ) -> Arc<Route> {
        self.evict_stale(cx);
        if let Some(route) = self.queues.get(name) {
            return route.clone();
        }
        // One that comes later has no part in what is kept here.
        let Some(queue) = find() else { return Arc::default() };
        self.len += 1;
        cx.shared.routes.fetch_add(1, Ordering::Relaxed);
        let route = Arc::new(Route { queues: vec![queue], ..Route::default() });
        self.queues.insert(Bytes::copy_from_slice(name), route.clone());
        route
    }

    /// Forgets what is out of date, and everything when it is too much.
    fn evict_stale(&mut self, cx: &RequestContext<'_>) {
        let epoch = cx.shared.epoch.load(Ordering::Acquire);
        let low_memory = self.len >= ROUTES_MAX_LOW_MEMORY
            && cx.shared.resources.budget.level() >= PressureLevel::ShrinkCaches;
        if epoch == self.epoch && self.len < ROUTES_MAX && !low_memory {
            return;
        }
        self.shared.clear();
        self.named.clear();
        self.queues.clear();
        cx.shared.routes.fetch_sub(self.len as u64, Ordering::Relaxed);
        self.len = 0;
        self.epoch = epoch;
    }
}

impl BrokerHandle {
    /// Carries a request out. Answers and deliveries go to `port`, now or in a later turn.
    pub fn request(
        &mut self,
        now: Now,
        conn: ConnId,
        request_id: Option<RequestId>,
        request: Request,
        sink: &mut dyn ConnectionSink,
    ) {
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        let cx = &mut cx;
        cx.requester = Some(conn);
        if let Err(error) = self.authorize(cx, conn, &request) {
            if request_id.is_none()
                && let Request::Publish(publish) = &request
            {
                let to = crate::message::detached_address(&publish.to);
                return cx.sink.notice(conn, Notice::PublishDenied(to));
            }
            return cx.reject(conn, request_id, error);
        }
        match request {
            Request::Publish(publish) => {
                self.publish(cx, Some(conn), request_id, publish);
                return self.publish_dead_letters(cx);
            }
            Request::PublishSystem(publish) => {
                self.publish(cx, None, None, publish);
                return self.publish_dead_letters(cx);
            }
            Request::Authenticate(asked) => return self.authenticate(cx, conn, request_id, asked),
            Request::DescribePolicy => {
                let policy = cx.shared.authorizer.policy();
                return cx.reply(conn, request_id, Reply::Policy(policy));
            }
            Request::ChangePolicy(changes) => {
                return self.change_policy(cx, conn, request_id, changes);
            }
            // This desk knows no other tenant; see `Desks`.
            Request::SelectTenant(_) => return cx.reject(conn, request_id, RequestError::NotFound),
            Request::Append(append) => return self.append(cx, conn, request_id, append),
            Request::Read(read) => return self.read(cx, conn, request_id, read),
            Request::Tail(follow) => return self.tail(cx, conn, request_id, follow),
            Request::PurgeStream(purge) => return self.purge_stream(cx, conn, request_id, purge),
            Request::ListOffset(stream, partition, position) => {
                return self.list_offset(cx, conn, request_id, &stream, partition, position);
            }
            other @ (Request::Subscribe(_)
            | Request::Unsubscribe(_)
            | Request::AttachSession(_)
            | Request::DetachSession(_)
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
            | Request::OpenCursor(_)
            | Request::PullCursor(_)
            | Request::CloseCursor(_)
            | Request::Coordinator(_)
            | Request::InitProducerId) => {
                let mut state = broker.lock();
                state.request(cx, conn, request_id, other);
            }
        }
        self.publish_wills(cx);
        self.catch_up(cx);
        self.publish_dead_letters(cx);
    }

    /// Goes on with what the engine finished.
    pub fn on_event(&mut self, now: Now, event: BrokerEvent, sink: &mut dyn ConnectionSink) {
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        let cx = &mut cx;
        match event.0 {
            EventKind::Published(done) => self.on_publish_committed(cx, done),
            EventKind::Appended(done) => self.on_append_committed(cx, *done),
            EventKind::Authenticated(login) => self.on_auth_result(cx, *login),
            EventKind::Reauthorize(concerned) => self.reauthorize(cx, &concerned),
            EventKind::Banned(who) => self.kick_banned(cx, &who),
            EventKind::Kick(conn) => cx.sink.notice(conn, Notice::Kicked),
            EventKind::Reply { conn, request_id, reply } => cx.reply(conn, request_id, reply),
            EventKind::LeaveBarrier { conn, request_id, hops } => {
                cx.reply_after_barrier(conn, request_id, hops)
            }
            EventKind::CreateFailed(create, error) => {
                broker.lock().on_create_failed(cx, create, error)
            }
            EventKind::RollbackCreate(create, error) => {
                broker.lock().rollback_create(cx, &create, error)
            }
            EventKind::DelayedStored { conn, request_id, at_ms } => {
                broker.lock().arm_deadline_timer(cx, at_ms);
                cx.reply(conn, request_id, Reply::Published(Published { matched: 1, queues: 0 }));
            }
            EventKind::SessionAttached { conn, request_id, attached, session } => {
                broker.lock().on_session_attached(cx, session, (conn, request_id), attached);
            }
            EventKind::CursorsPersisted(flushed, refused) => {
                broker.lock().on_flushed(cx, *flushed, refused.as_ref());
            }
            EventKind::GenerationEnded(session) => broker.lock().delete_session_state(cx, session),
            EventKind::Subscribed { conn, request_id, retained } => {
                cx.reply(conn, request_id, Reply::Subscribed);
                if let Some(replay) = retained {
                    broker.lock().deliver_retained(cx, *replay);
                }
            }
            EventKind::DeliverRetained(conn) => broker.lock().resume_retained(cx, conn),
            EventKind::Dispatch(queue) => broker.lock().dispatch(cx, queue),
            EventKind::DispatchNew(queue) => broker.lock().dispatch_new(cx, queue),
            EventKind::ExpireQueue(queue) => broker.lock().on_queue_timer(cx, queue),
            EventKind::PublishDeadLetters => cx.dead_letters_pending = true,
            EventKind::DispatchRecords(cursor) => broker.lock().redeliver_due(cx, cursor),
            EventKind::DeadLetterRecord(cursor) => self.dead_letter_record(cx, cursor),
            EventKind::StreamPromoted(stream) => broker.lock().redirect_tail_readers(cx, &stream),
            EventKind::PollTailReader(key) => self.poll_tail_reader(cx, key),
            EventKind::CoordinatorReplies(answers) => {
                for (to, answer) in answers {
                    cx.sink.reply(to.conn, to.request_id, Reply::Coordinator(answer));
                }
            }
            EventKind::CoordinatorWriteFailed(proposers) => {
                for to in proposers {
                    cx.reject(to.conn, Some(to.request_id), RequestError::StorageUnavailable);
                }
            }
            EventKind::ProducerIdsReserved { upto, failed } => {
                broker.lock().on_producer_ids_reserved(cx, upto, failed)
            }
            EventKind::ResumeSession(session) => broker.lock().resume_session(cx, session),
            EventKind::Compacted { log, written } => self.on_compaction_written(cx, log, written),
            EventKind::Unpinned { log, resume } => self.on_unpinned(cx, log, resume),
            EventKind::ResumeOffsetLookup(search) => self.resume_offset_lookup(cx, search),
            EventKind::Purge(job) => self.continue_purge(cx, *job),
            EventKind::CheckStorageHealth => broker.lock().check_resources(cx),
            EventKind::ResumeOrdered(conn) => broker.lock().release_in_order(cx, conn),
            EventKind::RetryBlocked => self.retry_blocked(cx),
            EventKind::DeadlinesWritten { stored, failed } => {
                broker.lock().on_deadlines_written(cx, &stored, failed)
            }
            EventKind::PagedOut(put_off) => broker.lock().page_out(cx, *put_off),
            EventKind::PageIn(queue, number) => {
                broker.lock().continue_page_in(cx, queue, number);
            }
            EventKind::DeadlinesRemoved { removed } => {
                broker.lock().on_deadlines_removed(cx, removed);
                self.publish_wills(cx);
            }
            EventKind::Noop | EventKind::Tick | EventKind::PublishingBlocked => {}
        }
        self.catch_up(cx);
        self.publish_dead_letters(cx);
    }

    /// Forgets a connection: what it had unsettled goes back, what was its own goes with it.
    pub fn on_disconnect(&mut self, now: Now, conn: ConnId, sink: &mut dyn ConnectionSink) {
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        broker.lock().on_disconnect(&mut cx, conn);
        self.clear_auth(conn);
        self.run_deferred(&mut cx);
    }

    /// Does what the end of a session or connection has left to be done outside of the lock.
    pub(crate) fn run_deferred(&mut self, cx: &mut RequestContext<'_>) {
        self.publish_wills(cx);
        self.catch_up(cx);
        self.publish_dead_letters(cx);
    }

    /// The connection takes nothing more that can wait (`stopped`), or does again.
    pub fn set_paused(
        &mut self,
        now: Now,
        conn: ConnId,
        paused: bool,
        sink: &mut dyn ConnectionSink,
    ) {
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

    /// Whether so much waits to be written that the engine would soon refuse more.
    pub fn is_congested(&self) -> bool {
        self.broker.shared.engine.pending_bytes() > CONGESTED_BYTES
    }

    /// This worker does not keep up, or does again.
    pub fn set_overloaded(&self, overloaded: bool) {
        self.broker.shared.resources.set_overloaded(self.worker, overloaded);
    }

    /// Whether sessions are to know that publishing is refused for want of room.
    pub fn is_publishing_blocked(&self) -> bool {
        self.broker.shared.resources.is_publishing_blocked()
    }

    /// When [`Desk::timeout`] is due. The first worker keeps the timers of all.
    pub fn deadline(&self) -> Option<Instant> {
        if self.worker == 0 { self.broker.lock().timers.deadline() } else { None }
    }

    /// Does what is due.
    pub fn on_timeout(&mut self, now: Now, sink: &mut dyn ConnectionSink) {
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        let cx = &mut cx;
        loop {
            let Some(due) = broker.lock().timers.take(now.instant) else { break };
            match due {
                TimerEvent::Fetch(waiter) => self.on_fetch_timeout(cx, waiter),
                TimerEvent::Deadlines => broker.lock().fire_due_deadlines(cx),
                TimerEvent::UnstoredDeadline(deadline) => broker.lock().fire_deadline(cx, deadline),
                TimerEvent::Queue(queue) => broker.lock().on_queue_timer(cx, queue),
                TimerEvent::Consumer(cursor) => broker.lock().redeliver_due(cx, cursor),
                TimerEvent::RetryDeadLetters => broker.lock().retry_dead_letters(cx),
                TimerEvent::Coordinator(index) => broker.lock().on_coordinator_timer(cx, index),
                TimerEvent::Flush => broker.lock().flush(cx),
                TimerEvent::Sweep => broker.lock().sweep(cx),
                TimerEvent::Compact => self.compaction_step(cx),
                TimerEvent::UnpinScan => self.unpin_scan_step(cx),
            }
        }
        self.publish_wills(cx);
        self.catch_up(cx);
        self.publish_dead_letters(cx);
    }

    /// Wills that became due under the lock are published outside of it.
    fn publish_wills(&mut self, cx: &mut RequestContext<'_>) {
        let wills = self.broker.lock().sessions.take_wills();
        for will in wills {
            self.publish_will(cx, will);
        }
    }
}
