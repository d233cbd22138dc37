//! Sends requests to a shard: attaches their connection, and keeps them while the shard cannot take
//! them.
//!
//! A request is essential if its connection must close when it cannot be sent. The glossary in
//! `ARCHITECTURE.md` has the other terms.

use std::time::Duration;

use broker_api::{
    ConnId, Login, Notice, ReadRequest, Reply, Request, RequestError, RequestId, ShardId,
    ShardRequest, log_client,
};

use super::ShardRouter;
use super::backlog::{Entry, Hold};
use super::connection::{Connection, ConnectionKind, Identity, Status};
use super::path::{Context, Event, QueuedEvent, WaitingRequest};
use super::request::{HOPS_MAX, OutgoingRequest, PendingRequest, Waiter};
use super::used_shards::RepeatedBy;
use crate::destination::{is_query, request_bytes};
use crate::resume::{is_unacknowledged, repeatable_copy};
use crate::worker::Output;

/// The time after the loss of a shard for which its requests wait. It covers an election.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The time for which a request waits if its failure ends the connection.
const ESSENTIAL_WAIT_MAX: Duration = Duration::from_secs(10);

/// The interval at which waiting requests are checked for these limits.
const EXPIRE_INTERVAL: Duration = Duration::from_millis(250);

/// The interval at which a congested shard is checked.
const CONGESTION_INTERVAL: Duration = Duration::from_millis(1);

/// The memory of a connection's waiting requests from which it is suspended.
const SUSPEND_BYTES: usize = 256 << 10;

/// The number of waiting requests, and of detached connections, that one poll handles per shard.
const PER_POLL: usize = 1024;

/// Returns the copy of a request that the router sends again if `shard` fails, and its memory.
#[inline]
fn copy_for_failover(
    connection: &Connection,
    shard: ShardId,
    waiter: &Waiter,
    request: &Request,
    is_essential: bool,
) -> Option<(Box<Request>, usize)> {
    // Keep no copy for a client that follows the leaders of its partitions, because it must hear of
    // the failure. An essential request without a session would close its connection if it waited in
    // vain, so it fails at once too.
    let has_session = is_essential && connection.session.is_some();
    let is_repeated_by_router = (has_session
        || (connection.routing.publishes_directly && !is_essential))
        && connection.kind == ConnectionKind::Resumable
        && connection.status != Status::Failed
        && !connection.shards.is_restored_on(shard);
    let can_wait = matches!(
        waiter,
        Waiter::Session(_) | Waiter::Repeated(_) | Waiter::Barrier | Waiter::Stage
    );
    if is_repeated_by_router && can_wait { repeatable_copy(request, has_session) } else { None }
}

impl ShardRouter {
    /// Sends a request to a shard, or queues it until the shard can take it. Fails it instead if
    /// the shard has been down for [`WAIT_MAX`] and the request is not essential.
    #[inline]
    pub(super) fn send(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        mut outgoing: OutgoingRequest,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        // Record the shard, so that the session's next barrier also waits for this request.
        let used = connection.shards.entry(shard);
        used.is_unflushed |= needs_later_barrier(&outgoing);

        let Some(path) = self.paths.get(shard) else {
            return self.await_unknown_shard(cx, shard, conn, outgoing);
        };

        // Keep the order: a request never passes an earlier one of its connection in the queue.
        let must_queue = used.queued > 0;
        // During a failover, the gateway keeps a resumable connection's requests for the next
        // leader.
        let gateway_takes_request =
            path.is_ready() || (!path.gateway.is_available() && connection.is_resumable_on(shard));
        if !must_queue && gateway_takes_request {
            return self.transmit(cx, shard, conn, outgoing);
        }

        let now = cx.now.instant;
        let is_down_too_long = !path.gateway.is_available()
            && path.down_since.is_some_and(|since| now >= since + WAIT_MAX);
        if !must_queue && is_down_too_long && !outgoing.is_essential {
            return self.reject(cx, shard, conn, outgoing);
        }

        connection.shards.entry(shard).queued += 1;
        self.charge_waiting(cx, conn, &mut outgoing);
        if let Some(path) = self.paths.get_mut(shard) {
            path.waiting.push_back(WaitingRequest { conn, outgoing, since: now });
        }
        self.poll_again_at(now + CONGESTION_INTERVAL);
    }

    /// Passes a request to the gateway of a shard, ahead of any that wait.
    /// Attaches the connection first if necessary, and records the request as pending if a reply is
    /// expected.
    #[inline]
    pub(super) fn transmit(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        mut outgoing: OutgoingRequest,
    ) {
        let Some(connection) = self.connections.get_known(conn) else { return };
        let is_attached = connection.shards.is_attached(shard) || self.attach(cx, shard, conn);
        if !is_attached {
            return self.reject(cx, shard, conn, outgoing);
        }
        self.before_transmit(cx, shard, conn, &mut outgoing);

        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let OutgoingRequest { mut waiter, request, hops, is_essential, .. } = outgoing;
        // A request that has moved is tracked under an id, so that its hops are counted. For a
        // publish that expects no reply, a denial then arrives as a reply instead of a notice. Keep
        // the address, to turn that reply back into the notice.
        let was_moved = hops > 0;
        if was_moved
            && matches!(waiter, Waiter::None)
            && let Request::Publish(publish) = &request
        {
            waiter = Waiter::Unacknowledged(Box::new(publish.to.clone()));
        }

        let needs_id = was_moved || !matches!(waiter, Waiter::None);
        let id = if needs_id {
            self.last_id += 1;
            let id = self.last_id;
            let is_query = is_query(&request);
            let copy = copy_for_failover(connection, shard, &waiter, &request, is_essential);
            let pending = PendingRequest { id, shard, waiter, hops, is_query, is_essential, copy };
            self.state_bytes += pending.copy_bytes();
            connection.pending.push_back(pending);
            Some(RequestId(id))
        } else {
            None
        };
        self.paths.request(cx, shard, conn, id, request);
    }

    /// Runs just before `outgoing` is passed to the gateway. Sends the shard what it must know to
    /// execute this kind of request, or shortens the wait of a read.
    #[inline]
    fn before_transmit(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        outgoing: &mut OutgoingRequest,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let is_home = shard == connection.home();

        if outgoing.is_authorized && !is_home && broker::is_routed_write(&outgoing.request) {
            // Another shard has authorized this write, so tell this one not to return it to the
            // home.
            self.paths.request(cx, shard, conn, None, ShardRequest::PublishDirectly.into());
        } else if matches!(outgoing.request, Request::Publish(_)) {
            // The connection introduces itself once, before its first publish on the shard.
            if let Some(attachment) = connection.shards.attachment_mut(shard)
                && !attachment.is_publisher_introduced
            {
                attachment.is_publisher_introduced = true;
                if let Some(request) = connection.introduction(shard) {
                    self.paths.request(cx, shard, conn, None, request.into());
                }
            }
        } else if matches!(outgoing.request, Request::Consumer(_)) {
            // Copy the subscriptions to the shard, because a consumer delivers only to those there.
            if !is_home {
                self.mirror(cx, shard, conn);
            }
        } else if let Request::Read(ReadRequest::Batches(read)) = &mut outgoing.request
            && let Waiter::Part(number, _) = &outgoing.waiter
            && connection.gathers.get(number).is_none_or(|gather| gather.is_ending)
        {
            // Do not wait for records, because another part of the split read has ended the poll.
            read.wait_ms = 0;
        }
    }

    /// Registers a connection on a shard, which can be its home, and sends that shard its state.
    /// Returns `false` if the connection has no login or has failed, or the shard does not take it.
    pub(super) fn attach(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId) -> bool {
        let Some(connection) = self.connections.get_known_mut(conn) else { return false };
        if connection.login().is_none() || connection.status == Status::Failed {
            return false;
        }

        let repeated_by = connection.repeater_on(shard);
        let is_connected =
            self.paths.connect(cx.now, shard, conn, connection.client(), repeated_by);
        if !is_connected {
            return false;
        }

        connection.shards.entry(shard).attach(repeated_by);
        self.send_connection_state(cx, shard, conn);
        true
    }

    /// Sends a newly attached shard the connection's login, whether its deliveries are paused, and
    /// its subscriptions if that shard delivers to them.
    fn send_connection_state(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId) {
        let Some(connection) = self.connections.get_known(conn) else { return };
        let is_paused = connection.is_paused;
        let needs_subscriptions = connection.subscribes_on(shard);

        self.adopt(cx, shard, conn);
        if is_paused {
            let now = cx.now;
            self.paths
                .call(cx, shard, |gateway, worker| gateway.set_paused(now, conn, true, worker));
        }
        if needs_subscriptions {
            self.send_subscriptions(cx, shard, conn);
        }
    }

    /// Gives a shard the connection's current login.
    pub(super) fn adopt(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId) {
        if let Some(login) = self.connections.get(conn).and_then(Connection::login).cloned() {
            let login = Login { label: cx.worker.client(conn).label, ..login };
            let request = ShardRequest::Adopt(Box::new(login)).into();
            self.transmit(cx, shard, conn, OutgoingRequest::for_waiter(Waiter::Adopt, request));
        }
    }

    /// Fails a request that could not be sent, with `ShardUnavailable`. If the request is
    /// essential (its connection cannot continue without it), closes the connection instead. A
    /// proxy, which only stands for a client that its home serves directly, stays open.
    pub(super) fn reject(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        outgoing: OutgoingRequest,
    ) {
        self.stats.unavailable += 1;
        if is_unacknowledged(&outgoing.request) {
            self.dropped_messages += 1;
        }
        if let Some(suppressed) = self.log.admit(cx.now.unix_ms) {
            log_client!(WARN, cx.worker.client(conn), %shard, suppressed, "failed to send a request: its shard is unavailable");
        }

        let is_proxy = self
            .connections
            .get(conn)
            .is_some_and(|connection| connection.kind == ConnectionKind::Proxy);
        if outgoing.is_essential && !is_proxy {
            return self.close(cx, conn);
        }

        self.queue_unavailable_reply(shard, conn, outgoing.waiter);
    }

    /// Queues a `ShardUnavailable` reply for `waiter`, as if its request were in flight and the
    /// shard had replied. An immediate reply could arrive while a split request is still sending
    /// its parts.
    fn queue_unavailable_reply(&mut self, shard: ShardId, conn: ConnId, waiter: Waiter) {
        if let Some(connection) = self.connections.get_mut(conn)
            && !matches!(waiter, Waiter::None)
        {
            self.last_id += 1;
            let id = self.last_id;
            // The request must not be repeated, and like a query it has changed nothing.
            let pending = PendingRequest {
                id,
                shard,
                waiter,
                hops: HOPS_MAX,
                is_query: true,
                is_essential: false,
                copy: None,
            };
            connection.pending.push_back(pending);
            let reply = Output::Reply(RequestId(id), Reply::Error(RequestError::ShardUnavailable));
            let event = Event::Output(reply);
            self.paths.events.push_back(QueuedEvent { shard, conn, event });
        }
    }

    /// Tells the session that its connection cannot continue.
    pub(super) fn close(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        if let Some(connection) = self.connections.get_mut(conn)
            && connection.status != Status::Failed
        {
            connection.status = Status::Failed;
            cx.worker.notice(conn, Notice::BrokerClosed);
        }
    }

    /// Queues the requests that a failed shard has not answered, ahead of the connection's later
    /// requests for it.
    pub(super) fn repeat(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        mut repeated: Vec<OutgoingRequest>,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        connection.shards.entry(shard).queued += repeated.len() as u32;
        repeated.iter_mut().for_each(|outgoing| self.charge_waiting(cx, conn, outgoing));

        let Some(path) = self.paths.get_mut(shard) else {
            debug_assert!(false, "a shard that had requests in flight has a path");
            return;
        };
        let since = cx.now.instant;
        for outgoing in repeated.into_iter().rev() {
            path.waiting.push_front(WaitingRequest { conn, outgoing, since });
        }
        self.poll_again_at(since + CONGESTION_INTERVAL);
    }

    /// Charges a request that begins to wait.
    pub(super) fn charge_waiting(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        outgoing: &mut OutgoingRequest,
    ) {
        outgoing.bytes = request_bytes(&outgoing.request);
        self.waiting_bytes += outgoing.bytes;
        if let Some(connection) = self.connections.get_known_mut(conn) {
            connection.waiting_bytes += outgoing.bytes;
        }
        self.update_suspension(cx, conn);
    }

    /// Releases the charge of [`Self::charge_waiting`].
    pub(super) fn uncharge_waiting(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        outgoing: &mut OutgoingRequest,
    ) {
        let bytes = std::mem::take(&mut outgoing.bytes);
        debug_assert!(self.waiting_bytes >= bytes, "a waiting request is charged");
        self.waiting_bytes -= bytes;
        if let Some(connection) = self.connections.get_known_mut(conn) {
            connection.waiting_bytes -= bytes;
        }
        self.update_suspension(cx, conn);
    }

    /// Returns a request that was taken from the queue of a shard, and releases its charge.
    fn dequeue(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        WaitingRequest { conn, mut outgoing, .. }: WaitingRequest,
    ) -> OutgoingRequest {
        if let Some(connection) = self.connections.get_known_mut(conn) {
            let used = connection.shards.entry(shard);
            debug_assert!(used.queued > 0, "each queued request is counted");
            used.queued -= 1;
        }
        self.uncharge_waiting(cx, conn, &mut outgoing);
        outgoing
    }

    /// Suspends a connection while one of its shards does, or while too many of its requests wait.
    pub(super) fn update_suspension(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        // A blocked route can outlive its connection.
        let Some(connection) = self.connections.get_mut(conn) else { return };
        let is_suspended = connection.waiting_bytes >= SUSPEND_BYTES
            || connection.live_run.is_blocked
            || connection.shards.is_any_suspended();
        if connection.is_suspended != is_suspended {
            connection.is_suspended = is_suspended;
            cx.worker.suspend_requests(conn, is_suspended);
        }
    }

    /// Follows the availability of each shard, and sends or fails the requests that wait for it.
    pub(super) fn poll_paths(&mut self, cx: &mut Context<'_>) {
        for index in 0..self.paths.len() {
            self.poll_path_at(cx, index);
        }
    }

    /// Sends the requests that wait for one shard, or expires them if it is down, and schedules the
    /// next poll. A path holds the gateway and the waiting requests of its shard.
    #[inline]
    fn poll_path_at(&mut self, cx: &mut Context<'_>, index: usize) {
        let now = cx.now.instant;
        let path = self.paths.at(index);
        let is_available = path.gateway.is_available();
        if path.was_available && !is_available {
            path.losses += 1;
        }
        path.was_available = is_available;
        // End the pause after a failure if its time has passed.
        path.retry_at.take_if(|retry_at| *retry_at <= now);

        if is_available {
            path.down_since = None;
            self.resume_path(cx, index);
        } else {
            path.down_since.get_or_insert(now);
            self.expire_path(cx, index);
        }

        // While requests wait, poll again: to send them if the shard is available, and otherwise to
        // expire them.
        let path = self.paths.at(index);
        let retry_at = path.retry_at;
        let check_at = if is_available { Some(now + CONGESTION_INTERVAL) } else { path.expire_at };
        if !path.waiting.is_empty()
            && let Some(check_at) = check_at
        {
            self.poll_again_at(check_at);
        }
        if let Some(retry_at) = retry_at {
            self.poll_again_at(retry_at);
        }
    }

    /// Attaches the connections that wait for an available shard, and sends its waiting requests.
    fn resume_path(&mut self, cx: &mut Context<'_>, index: usize) {
        let shard = self.paths.at(index).shard;
        self.paths.at(index).expire_at = None;
        self.watch_placements(cx, index);
        self.reattach_connections(cx, index, shard);

        for _ in 0..PER_POLL {
            let path = self.paths.at(index);
            if path.waiting.is_empty() || !path.is_ready() {
                break;
            }
            let Some(waiting) = path.waiting.pop_front() else { break };
            let conn = waiting.conn;
            let outgoing = self.dequeue(cx, shard, waiting);
            self.transmit(cx, shard, conn, outgoing);
        }
    }

    /// Attaches some of the connections that wait for `shard`, whose path is at `index`.
    #[inline]
    fn reattach_connections(&mut self, cx: &mut Context<'_>, index: usize, shard: ShardId) {
        for _ in 0..PER_POLL {
            let path = self.paths.at(index);
            let is_paused_after_failure = path.retry_at.is_some();
            if is_paused_after_failure {
                break;
            }
            let Some(conn) = path.detached.pop_front() else { break };
            let connection = self.connections.get_mut(conn);
            if connection.is_some_and(|connection| connection.shards.entry(shard).unschedule()) {
                let is_attached = self.attach(cx, shard, conn);
                if !is_attached {
                    self.attach_later(cx, shard, conn);
                }
            }
        }
    }

    /// Fails the requests that have waited too long for an unavailable shard.
    fn expire_path(&mut self, cx: &mut Context<'_>, index: usize) {
        let now = cx.now.instant;
        let path = self.paths.at(index);
        // Scan the waiting requests at most once per `EXPIRE_INTERVAL`.
        if path.expire_at.is_some_and(|expire_at| now < expire_at) {
            return;
        }
        path.expire_at = Some(now + EXPIRE_INTERVAL);
        path.detached.retain(|conn| self.connections.get(*conn).is_some());

        let shard = path.shard;
        let down_since = path.down_since.unwrap_or(now);
        for waiting in std::mem::take(&mut path.waiting) {
            let conn = waiting.conn;
            let deadline = if waiting.outgoing.is_essential {
                waiting.since.max(down_since) + ESSENTIAL_WAIT_MAX
            } else {
                down_since + WAIT_MAX
            };
            // A request of a resumable connection does not expire here. Pass it to the gateway,
            // which keeps it for the next leader.
            let is_resumable = self
                .connections
                .get(conn)
                .is_some_and(|connection| connection.is_resumable_on(shard));
            if !is_resumable && now < deadline {
                self.paths.at(index).waiting.push_back(waiting);
                continue;
            }

            let outgoing = self.dequeue(cx, shard, waiting);
            if is_resumable {
                self.transmit(cx, shard, conn, outgoing);
            } else {
                self.reject(cx, shard, conn, outgoing);
            }
        }
    }

    /// Removes a closed connection. Its last requests are sent now if their shards are available.
    /// They cannot wait, because the worker may give the connection's id to a new connection.
    pub(super) fn remove(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        self.stop_awaiting(conn);
        self.flush_last_requests(cx, conn);
        self.remove_direct_state(cx, conn);
        // Flush again, because closing a direct route can have queued another request.
        self.flush_last_requests(cx, conn);
        self.end_replica_reads(cx, conn);

        // The connection can have been refused, and then it was never registered.
        let Some(mut connection) = self.connections.remove(conn) else { return };
        debug_assert_eq!(connection.waiting_bytes, 0, "no request outlives its connection");
        self.state_bytes -=
            connection.pending.iter().map(PendingRequest::copy_bytes).sum::<usize>();
        self.state_bytes -= connection.session.as_ref().map_or(0, |session| session.memory());
        for (number, gather) in std::mem::take(&mut connection.gathers) {
            self.forget_gather(conn, number, &gather);
        }
        for subscription in connection.subscriptions.recorded.values() {
            self.unindex(conn, subscription);
        }

        for shard in connection.shards.attached() {
            self.paths.disconnect(cx, shard, conn);
        }
    }

    /// Sends the waiting and the held requests of a closed connection at once, in their order.
    fn flush_last_requests(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        while let Some(connection) = self.connections.get_mut(conn)
            && connection.waiting_bytes > 0
        {
            // The requests in the queues of the shards are older than those in the backlog. Sending
            // one of the latter can put it into a queue, so empty the queues before each one.
            for index in 0..self.paths.len() {
                self.flush_path_of(cx, index, conn);
            }

            let Some(connection) = self.connections.get_known_mut(conn) else { return };
            // A closed connection cannot wait for a barrier, so treat the barrier as passed.
            connection.backlog.set_hold(Some(Hold::Removal));
            connection.pass_barrier();
            let has_login = connection.login().is_some();
            match connection.backlog.pop() {
                Some(Entry::Request(held)) if has_login => self.send_held(cx, conn, held),
                Some(Entry::Request(held)) => self.transmit_without_login(cx, conn, held.outgoing),
                Some(Entry::Move) => {}
                None => return,
            }
        }
    }

    /// Sends a held request of a connection that has closed before its login was known. Without a
    /// tenant it cannot be routed, so it goes to `entry`, the shard on which the client logs in.
    fn transmit_without_login(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        mut outgoing: OutgoingRequest,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        // Shard 0 would only return the requests, so use the default home in its place.
        let home = ShardId::DEFAULT_HOME;
        if let Identity::Unknown(client) = &connection.identity
            && connection.entry == ShardId::META
            && self.paths.connect(cx.now, home, conn, (**client).clone(), RepeatedBy::Router)
        {
            connection.entry = home;
            connection.shards.entry(home).attach(RepeatedBy::Router);
        }

        let entry = connection.entry;
        self.uncharge_waiting(cx, conn, &mut outgoing);
        self.transmit(cx, entry, conn, outgoing);
    }

    /// Transmits the requests of a connection that wait in the path with this index.
    fn flush_path_of(&mut self, cx: &mut Context<'_>, index: usize, conn: ConnId) {
        let path = self.paths.at(index);
        let shard = path.shard;
        if !self.connections.get(conn).is_some_and(|it| it.shards.has_queued(shard)) {
            return;
        }

        let (of_connection, others): (Vec<_>, Vec<_>) =
            path.waiting.drain(..).partition(|waiting| waiting.conn == conn);
        path.waiting = others.into();
        for waiting in of_connection {
            let outgoing = self.dequeue(cx, shard, waiting);
            self.transmit(cx, shard, conn, outgoing);
        }
    }
}

/// Returns `true` if the client awaits no reply, so that the connection's next barrier must cover
/// the request. That includes a Kafka write with `acks=0`, whose reply only the session awaits.
#[inline]
fn needs_later_barrier(outgoing: &OutgoingRequest) -> bool {
    matches!(outgoing.waiter, Waiter::None)
        || (matches!(outgoing.request, Request::Write(_)) && is_unacknowledged(&outgoing.request))
}
