//! Lets connections survive the loss of their leader (ADR 88).
//!
//! The gateway passes the requests of these connections and the output for them through
//! [`Resumption`]. It records what the next leader must be told, holds the requests while there is
//! none, and then yields the steps that restore each connection. It knows no protocol.
//!
//! - A *report* is the request that describes a client to the brokers.
//! - The *last messages* of a connection are the unconfirmed publishes that it holds when its
//!   session ends. They are still sent to the next leader.

mod connection;
mod intercept;
mod queue_client;
mod queues;
mod requests;
mod saved;
mod tags;

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use broker_api::{ConnId, Notice, Now, Reply, Request, RequestId, SessionRequest, log_client};
use hashbrown::HashMap;
use model::budget::slot_bytes;
use model::log_throttle::LogThrottle;

use self::connection::{Failure, NumberedRequest, Phase, ResumableConnection, Session, State};
pub(crate) use self::requests::{is_unacknowledged, repeatable_copy};
use self::requests::{is_unconfirmed, is_urgent};
use crate::client::Client;
use crate::destination::is_report;
use crate::frame::HandoverStep;
use crate::worker::{Output, WorkerSink};

/// The time for which a connection waits for a leader. The leader keeps its session for longer.
const WAIT_MAX: Duration = Duration::from_secs(15);

/// The time by which a leader that is still opening its kernel can extend that wait.
const EXTENSION_MAX: Duration = Duration::from_secs(105);

/// Maximum number of connections that are being restored at a time. The leader takes them in turns,
/// so an urgent one would wait behind all of them.
const RESTORING_MAX: usize = 2_048;

/// The time between the restoration of a connection and its held requests. The subscribers on other
/// workers and nodes come back meanwhile, so that they get its transient messages.
const RELEASE_DELAY: Duration = Duration::from_millis(250);

/// The held requests of one connection, and of all connections, at which a connection is not read.
const QUEUED_BYTES_MAX: usize = 1 << 20;
const ALL_QUEUED_BYTES_MAX: usize = 64 << 20;

/// Maximum number of connections whose wait ends in one poll.
const EXPIRED_PER_POLL: usize = 256;

/// The connections that have lost their leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailoverStats {
    /// The number of connections that wait for a leader or are being restored now.
    pub interrupted: u64,
    /// The number of times that a connection has continued with the next leader.
    pub resumed: u64,
    /// The number of connections that were closed instead.
    pub closed: u64,
    /// The number of messages that no node repeats, and that were dropped with a leader or a shard
    /// connection. It includes those whose arrival the other node had not confirmed yet.
    pub dropped_messages: u64,
}

impl std::ops::Add for FailoverStats {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            interrupted: self.interrupted + other.interrupted,
            resumed: self.resumed + other.resumed,
            closed: self.closed + other.closed,
            dropped_messages: self.dropped_messages + other.dropped_messages,
        }
    }
}

/// One step of the restoration of a connection, which the gateway performs.
#[derive(Debug)]
pub(crate) enum ResumeStep {
    /// Registers the connection with the brokers.
    Connect(Client),
    Request(NumberedRequest),
    /// Pauses its deliveries, as before the failover.
    Pause,
    /// Removes a closed connection from the brokers, and frees its id.
    Disconnect,
}

/// The way in which a closed connection leaves its current brokers.
#[derive(Debug)]
pub(crate) enum Departure {
    /// It disconnects after these requests.
    After(Vec<Request>),
    /// The brokers are being handed over, and keep it until they end. A disconnect would overtake its
    /// last requests, and would publish a will that one of them discards.
    WithBrokers,
}

/// The connections of one gateway that can survive a failover.
#[derive(Debug)]
pub(crate) struct Resumption {
    connections: HashMap<ConnId, Box<ResumableConnection>>,
    /// The number of times that the gateway has lost its brokers.
    generation: u64,
    /// The step of a planned handover that the current brokers have reached.
    handover: Option<HandoverStep>,
    /// The connections for whose replies that handover may still have to wait.
    unanswered: Vec<ConnId>,
    /// The new id of each connection that has closed during that handover.
    renamed: HashMap<ConnId, ConnId>,
    /// The last generation that has ended with a complete handover.
    handed_over: Option<u64>,
    /// The connections that no brokers know, by the end of their wait.
    waiting: BTreeSet<(Instant, ConnId)>,
    /// Those of them whose clients wait for the leader. They are restored first.
    urgent: BTreeSet<ConnId>,
    /// The number of connections that wait for the leader to accept their login or their session.
    restoring: usize,
    /// The last time at which a leader was available, or was opening its kernel.
    leader_seen_at: Option<Instant>,
    /// The connections that may have a step.
    ready: VecDeque<ConnId>,
    /// The connections in [`Phase::Delayed`], each with the end of its delay.
    delayed: VecDeque<(Instant, ConnId)>,
    /// The requests that acknowledge suppressed redeliveries.
    corrections: VecDeque<(ConnId, Request)>,
    bytes: usize,
    queued_bytes: usize,
    stats: FailoverStats,
    log: LogThrottle,
    /// The time of the last poll, for the log.
    unix_ms: i64,
}

/// The outcome of a session's request.
enum Disposition {
    /// It must be sent now.
    Send(NumberedRequest),
    /// It waits for the next leader.
    Held,
    /// It is held and the client waits for it, so its connection is restored before the others.
    HeldUrgently,
    /// This node has replied to it.
    Answered,
    /// It was discarded, which need not be counted.
    Discarded,
    /// It was discarded, and counts as a dropped message.
    MessageLost,
}

impl Resumption {
    pub(crate) fn new() -> Self {
        Self {
            connections: HashMap::new(),
            generation: 0,
            handover: None,
            unanswered: Vec::new(),
            renamed: HashMap::new(),
            handed_over: None,
            waiting: BTreeSet::new(),
            urgent: BTreeSet::new(),
            restoring: 0,
            leader_seen_at: None,
            ready: VecDeque::new(),
            delayed: VecDeque::new(),
            corrections: VecDeque::new(),
            bytes: 0,
            queued_bytes: 0,
            stats: FailoverStats::default(),
            log: LogThrottle::new(4),
            unix_ms: 0,
        }
    }

    /// Adds a connection that the current brokers know.
    pub(crate) fn add(&mut self, conn: ConnId, client: Client) {
        self.insert(conn, Box::new(ResumableConnection::new(client, self.generation)));
    }

    fn insert(&mut self, conn: ConnId, connection: Box<ResumableConnection>) {
        self.bytes += connection.memory();
        self.queued_bytes += connection.held.bytes();
        self.stats.interrupted += u64::from(connection.state.is_interrupted());
        self.connections.insert(conn, connection);
    }

    fn remove(&mut self, conn: ConnId) -> Option<Box<ResumableConnection>> {
        let connection = self.connections.remove(&conn)?;
        self.bytes -= connection.memory();
        self.queued_bytes -= connection.held.bytes();
        self.restoring -= usize::from(connection.state.is_in_handshake());
        if let Some(deadline) = connection.state.deadline() {
            self.stats.interrupted -= 1;
            self.urgent.remove(&conn);
            self.waiting.remove(&(deadline, conn));
        }
        debug_assert!(
            !self.connections.is_empty() || self.queued_bytes == 0,
            "only connections hold requests"
        );
        Some(connection)
    }

    /// Changes a connection, and keeps the sums up to date.
    #[inline]
    fn update<R>(
        &mut self,
        conn: ConnId,
        change: impl FnOnce(&mut ResumableConnection) -> R,
    ) -> Option<R> {
        let connection = self.connections.get_mut(&conn)?;
        let bytes = connection.memory();
        let queued_bytes = connection.held.bytes();
        let was_interrupted = connection.state.is_interrupted();
        self.restoring -= usize::from(connection.state.is_in_handshake());

        let result = change(connection);
        self.restoring += usize::from(connection.state.is_in_handshake());
        self.bytes = self.bytes - bytes + connection.memory();
        self.queued_bytes = self.queued_bytes - queued_bytes + connection.held.bytes();
        self.stats.interrupted += u64::from(connection.state.is_interrupted());
        self.stats.interrupted -= u64::from(was_interrupted);
        Some(result)
    }

    /// Holds all further requests for the next brokers. It does nothing if the step has begun already.
    pub(crate) fn start_handover_step(&mut self, step: HandoverStep) {
        let previous = self.handover.replace(step);
        if previous.is_none() {
            let waiting =
                self.connections.iter().filter(|(_, connection)| connection.awaits_prompt_reply());
            self.unanswered = waiting.map(|(conn, _)| *conn).collect();
        }
    }

    /// Returns the step of a handover that the current brokers have reached.
    #[inline]
    pub(crate) fn handover_step(&self) -> Option<HandoverStep> {
        self.handover
    }

    /// Forgets connections that have got the replies for which the handover waits.
    pub(crate) fn check_replies(&mut self) {
        let is_answered = |conn: &mut ConnId| {
            self.connections.get(&*conn).is_none_or(|connection| !connection.awaits_prompt_reply())
        };
        while self.unanswered.pop_if(is_answered).is_some() {}
    }

    /// Returns the current step if [`Resumption::check_replies`] has found it complete.
    pub(crate) fn completed_handover_step(&self) -> Option<HandoverStep> {
        self.handover.filter(|step| *step == HandoverStep::Finish || self.unanswered.is_empty())
    }

    /// Records that the brokers are gone. Each of their connections must then be interrupted.
    pub(crate) fn lose_brokers(&mut self) {
        if self.handover.take() == Some(HandoverStep::Finish) {
            self.handed_over = Some(self.generation);
        }
        self.unanswered = Vec::new();
        self.renamed = HashMap::new();
        self.generation += 1;
        self.ready.clear();
        self.delayed.clear();
        self.corrections.clear();
    }

    /// Returns whether a connection has lost its brokers and has not been interrupted yet, or `None`
    /// if it cannot survive a failover.
    #[inline]
    pub(crate) fn is_lost(&self, conn: ConnId) -> Option<bool> {
        let generation = self.connections.get(&conn)?.state.generation();
        Some(generation.is_some_and(|own| own != self.generation))
    }

    pub(crate) fn holds_write(&self, conn: ConnId) -> bool {
        self.connections.get(&conn).is_some_and(|connection| connection.holds_write())
    }

    /// Makes a connection whose brokers are gone wait for the next ones, or closes it.
    pub(crate) fn interrupt(&mut self, now: Now, conn: ConnId, worker: &mut dyn WorkerSink) {
        // Only resumable connections have an entry.
        let Some(connection) = self.connections.get_mut(&conn) else { return };
        // The loss of the brokers is planned if they have completed a handover.
        let lost_generation = connection.state.generation();
        let is_planned = lost_generation.is_some() && lost_generation == self.handed_over;
        if let Some(flow_control) = connection.flow_control() {
            flow_control.is_suspended = false;
        }
        if let State::Failed { generation } = &mut connection.state {
            *generation = None;
            self.finish_failed(conn, worker);
            return;
        }

        // Inspect the requests first, because the interruption removes or rewrites them.
        let is_closed = connection.is_closed();
        let last_messages_in_flight = connection.last_messages_in_flight();
        let deadline = connection.state.deadline().unwrap_or(now.instant + WAIT_MAX);

        let interrupted = self.update(conn, |connection| {
            let output = &mut |output| pass_on(conn, is_closed, output, worker);
            let result = connection.interrupt(is_planned, deadline, output);
            result.inspect_err(|_| connection.state = State::Failed { generation: None })
        });
        if let Some(Err(failure)) = interrupted {
            self.fail(conn, failure, worker);
            return;
        }

        self.count_dropped(
            conn,
            last_messages_in_flight,
            "the leader was lost before it replied",
            worker,
        );
        self.waiting.insert((deadline, conn));
        if self.connections.get(&conn).is_some_and(|connection| connection.is_urgent()) {
            self.urgent.insert(conn);
        }
        self.update_suspension(conn, worker);
    }

    /// Counts and logs messages of a connection that their sender will not repeat.
    fn count_dropped(
        &mut self,
        conn: ConnId,
        messages: usize,
        reason: &str,
        worker: &mut dyn WorkerSink,
    ) {
        self.stats.dropped_messages += messages as u64;
        if messages > 0
            && let Some(connection) = self.connections.get(&conn)
            && let Some(suppressed) = self.log.admit(self.unix_ms)
        {
            log_client!(
                WARN,
                connection.logged_client(conn, worker),
                messages,
                suppressed,
                "unconfirmed messages may be lost with a change of the leader: {reason}"
            );
        }
    }

    /// Closes a connection that cannot be restored.
    pub(crate) fn fail(
        &mut self,
        conn: ConnId,
        (reason, notice): Failure,
        worker: &mut dyn WorkerSink,
    ) {
        // Only resumable connections have an entry.
        let Some(connection) = self.connections.get(&conn) else { return };
        let client = connection.logged_client(conn, worker);
        let has_session = !connection.is_closed();
        if let State::Waiting { deadline } = connection.state {
            self.waiting.remove(&(deadline, conn));
        }
        let dropped = self.update(conn, ResumableConnection::fail).unwrap_or_default();
        self.stats.dropped_messages += dropped as u64;

        if has_session {
            self.stats.closed += 1;
            worker.notice(conn, notice);
        }
        if (has_session || dropped > 0)
            && let Some(suppressed) = self.log.admit(self.unix_ms)
        {
            log_client!(
                WARN,
                client,
                dropped_messages = dropped,
                suppressed,
                "a connection does not survive the loss of the leader: {reason}"
            );
        }
        self.finish_failed(conn, worker);
    }

    /// Frees a failed connection if it has no session, which would do that.
    fn finish_failed(&mut self, conn: ConnId, worker: &mut dyn WorkerSink) {
        let Some(connection) = self.connections.get(&conn) else {
            debug_assert!(false, "the caller has just updated this connection");
            return;
        };
        if !connection.is_closed() {
            return;
        }

        if connection.state.generation().is_some() {
            // Brokers know the connection, so a step must disconnect it first.
            self.ready.push_back(conn);
        } else {
            self.remove(conn);
            worker.release(conn);
        }
    }

    /// Records a request of a session, and returns it if the caller must send it now. During a
    /// failover or a handover, most requests are held for the next leader, and this returns `None`.
    #[inline]
    pub(crate) fn on_request(
        &mut self,
        conn: ConnId,
        (id, mut request): NumberedRequest,
        worker: &mut dyn WorkerSink,
    ) -> Option<NumberedRequest> {
        let is_handover = self.handover.is_some();
        let disposition = self.update(conn, |connection| {
            if let Request::Session(SessionRequest::Settle(settle)) = &mut request
                && connection.queues.is_none()
            {
                connection.tags.on_settle(settle);
            }
            connection.saved.has_reported |= is_report(&request);

            if connection.state.is_active() && !is_handover {
                Disposition::Send(connection.send(id, request))
            } else {
                Self::on_request_during_failover(connection, conn, (id, request), worker)
            }
        })?;

        match disposition {
            Disposition::Send(request) => return Some(request),
            Disposition::HeldUrgently => {
                self.urgent.insert(conn);
            }
            Disposition::MessageLost => {
                self.count_dropped(conn, 1, "their connection is being closed", worker)
            }
            Disposition::Held | Disposition::Answered | Disposition::Discarded => {}
        }
        self.update_suspension(conn, worker);
        None
    }

    /// Handles a request that arrives during a handover, or while its connection is not active.
    fn on_request_during_failover(
        connection: &mut ResumableConnection,
        conn: ConnId,
        (id, request): NumberedRequest,
        worker: &mut dyn WorkerSink,
    ) -> Disposition {
        // A report, which tells the brokers who the client is, need not be held: `has_reported`
        // makes the restoration ask the session to repeat it.
        if is_report(&request) {
            let is_restored = connection.state.is_active()
                || matches!(connection.state.phase(), Some(Phase::Delayed | Phase::Releasing));
            return if is_restored {
                Disposition::Send((id, request))
            } else {
                Disposition::Discarded
            };
        }
        if matches!(connection.state, State::Failed { .. }) {
            let is_lost = is_unconfirmed(&request, &connection.client.routing);
            return if is_lost { Disposition::MessageLost } else { Disposition::Discarded };
        }
        // A ping that waits for no held request needs no leader.
        if let Some(id) = id
            && connection.is_idle_barrier(&request)
        {
            worker.reply(conn, id, Reply::Done);
            return Disposition::Answered;
        }
        if connection.ends_restored_share(&request) {
            return Disposition::Send(connection.send(id, request));
        }

        let becomes_urgent =
            matches!(connection.state, State::Waiting { .. }) && is_urgent(id, &request);
        connection.hold(id, request);
        if becomes_urgent { Disposition::HeldUrgently } else { Disposition::Held }
    }

    /// Stops or resumes the reading of a connection, according to its held requests.
    fn update_suspension(&mut self, conn: ConnId, worker: &mut dyn WorkerSink) {
        let Some(connection) = self.connections.get_mut(&conn) else {
            debug_assert!(false, "the caller has just updated this connection");
            return;
        };

        // Above the total limit, a single held request stops a connection.
        let limit = if self.queued_bytes < ALL_QUEUED_BYTES_MAX { QUEUED_BYTES_MAX } else { 1 };
        let is_full = connection.held.bytes() >= limit;
        if let Some(flow_control) = connection.flow_control() {
            flow_control.is_full = is_full;
            worker.suspend_requests(conn, is_full || flow_control.is_suspended);
        }
    }

    /// Records whether a client reads slowly. Returns `true` if the brokers must be told now.
    pub(crate) fn set_paused(&mut self, conn: ConnId, paused: bool) -> bool {
        // A connection that cannot be resumed has no state here.
        let Some(connection) = self.connections.get_mut(&conn) else { return true };
        if let Some(flow_control) = connection.flow_control() {
            flow_control.is_paused = paused;
        }
        connection.state == State::Active { generation: self.generation }
    }

    /// Removes a connection whose session has ended. If its last requests cannot be sent yet, it
    /// continues to wait under another id.
    /// The result tells the caller when to disconnect it from the current brokers, and which
    /// requests to send before that.
    pub(crate) fn close(
        &mut self,
        now: Now,
        conn: ConnId,
        worker: &mut dyn WorkerSink,
    ) -> Departure {
        let Some(mut connection) = self.remove(conn) else { return Departure::After(Vec::new()) };

        connection.session = Session::Closed(worker.client(conn).label);

        let (deadline, phase) = match connection.state {
            State::Active { .. } => return self.close_active(now, conn, connection, worker),
            // The current brokers cannot take its requests, just like those of an active connection.
            State::Restoring { generation, .. }
                if self.handover.is_some() && generation == self.generation =>
            {
                return self.close_active(now, conn, connection, worker);
            }
            State::Restoring { deadline, phase, .. } => (deadline, Some(phase)),
            State::Waiting { deadline } => (deadline, None),
            State::Failed { .. } => return Departure::After(Vec::new()),
        };
        let needs_next_leader = connection.keep_last_requests();
        if !needs_next_leader {
            return Departure::After(Vec::new());
        }

        match phase {
            // No brokers have the session yet, so all held requests must wait.
            None
            | Some(
                Phase::LoggingIn { .. }
                | Phase::SelectingTenant { .. }
                | Phase::Reclaiming { is_sent: false },
            ) => {
                self.wait_under_new_id(connection, deadline, worker);
                Departure::After(Vec::new())
            }
            // The disconnect requeues the deliveries that were reclaimed, so settle them first.
            Some(Phase::Reclaiming { is_sent: true } | Phase::Attaching { is_sent: false }) => {
                let settlements = if connection.tags.has_carried || connection.queues.is_some() {
                    connection.take_settlements()
                } else {
                    Vec::new()
                };
                self.wait_under_new_id(connection, deadline, worker);
                Departure::After(settlements)
            }
            // The current brokers have been sent the session, so they can take its requests.
            Some(
                Phase::Attaching { is_sent: true }
                | Phase::LimitingPrefetch(_)
                | Phase::Subscribing(_)
                | Phase::Delayed
                | Phase::Releasing,
            ) => {
                if !connection.holds_last_messages() {
                    return Departure::After(connection.take_last_requests());
                }
                // Send the settlements now, while the restored consumers exist. Keep the last
                // messages, because after a disconnect nobody would get the replies that report
                // their loss.
                let settlements = connection.take_settlements();
                self.wait_under_new_id(connection, deadline, worker);
                Departure::After(settlements)
            }
        }
    }

    /// Does the work of [`Self::close`] for a connection that still has its leader.
    ///
    /// Such a connection holds requests only during a handover. They are kept for the next leader
    /// if possible, because the current one may no longer store their effects. Otherwise the
    /// current one gets them before the disconnect.
    fn close_active(
        &mut self,
        now: Now,
        conn: ConnId,
        mut connection: Box<ResumableConnection>,
        worker: &mut dyn WorkerSink,
    ) -> Departure {
        let is_planned = true;
        let holds_requests = !connection.held.is_empty();
        // The next leader must learn that the owner of carried queue state has gone.
        let may_be_carried = self.handover.is_some() && connection.is_queue_client_at_home();
        let needs_next_leader =
            (holds_requests && connection.keep_last_requests()) || may_be_carried;
        let deadline = now.instant + WAIT_MAX;
        let can_wait =
            needs_next_leader && connection.interrupt(is_planned, deadline, &mut |_| {}).is_ok();
        if !can_wait {
            return Departure::After(connection.take_last_requests());
        }

        // The interruption has added the requests in flight to the held ones, so filter them again.
        let still_needs_next_leader = connection.keep_last_requests() || may_be_carried;
        if !still_needs_next_leader {
            return Departure::After(Vec::new());
        }

        let new_conn = self.wait_under_new_id(connection, deadline, worker);
        self.renamed.insert(conn, new_conn);
        Departure::WithBrokers
    }

    /// Lets the held requests of a closed connection wait for a leader until `deadline`. The
    /// connection gets a new id, because the worker can reuse its slot.
    fn wait_under_new_id(
        &mut self,
        mut connection: Box<ResumableConnection>,
        deadline: Instant,
        worker: &mut dyn WorkerSink,
    ) -> ConnId {
        connection.state = State::Waiting { deadline };
        // The replies to its requests in flight would arrive under the old id.
        connection.sent.take_all();

        let new_conn = worker.reserve();
        self.insert(new_conn, connection);
        self.waiting.insert((deadline, new_conn));
        self.urgent.insert(new_conn);
        new_conn
    }

    /// Starts the waits again, because there is a leader.
    pub(crate) fn extend_wait(&mut self, now: Instant) {
        self.leader_seen_at = Some(now);
    }

    /// Returns the connection that has waited longest, with the end of its wait.
    fn next_expiry(&self) -> Option<(Instant, ConnId)> {
        let &(at, conn) = self.waiting.first()?;
        let extended = self.leader_seen_at.map_or(at, |seen| seen + WAIT_MAX);
        Some((extended.clamp(at, at + EXTENSION_MAX), conn))
    }

    /// Releases the held requests of restored connections whose [`RELEASE_DELAY`] is over. If no
    /// brokers are available, also closes the connections that have waited too long for a leader.
    pub(crate) fn on_timeout(&mut self, now: Now, is_available: bool, worker: &mut dyn WorkerSink) {
        self.unix_ms = now.unix_ms;
        while let Some((_, conn)) = self.delayed.pop_front_if(|(at, _)| *at <= now.instant) {
            if let Some(connection) = self.connections.get_mut(&conn)
                && connection.state.phase() == Some(Phase::Delayed)
            {
                connection.enter(Phase::Releasing);
                self.ready.push_back(conn);
            }
        }

        if is_available {
            self.extend_wait(now.instant);
            return;
        }
        // Storing a large handover can take longer than the wait, which is meant for an election.
        if self.handover.is_some() {
            self.extend_wait(now.instant);
        }
        for _ in 0..EXPIRED_PER_POLL {
            let Some((expires_at, conn)) = self.next_expiry() else { break };
            if expires_at > now.instant {
                break;
            }
            self.fail(conn, ("no leader was available in time", Notice::BrokerClosed), worker);
        }
    }

    /// Returns the time at which [`Resumption::on_timeout`] must be called.
    pub(crate) fn deadline(&self, is_available: bool) -> Option<Instant> {
        let waiting = if is_available { None } else { self.next_expiry() };
        [waiting, self.delayed.front().copied()].into_iter().flatten().map(|(at, _)| at).min()
    }

    /// Returns `true` if there are steps for available brokers.
    pub(crate) fn has_steps(&self) -> bool {
        (!self.waiting.is_empty() && self.restoring < RESTORING_MAX)
            || !self.ready.is_empty()
            || !self.corrections.is_empty()
    }

    /// Advances the restoration of one connection, and returns the step that the caller must
    /// execute on the brokers, which must be available. More work can remain after `None`.
    pub(crate) fn next_step(
        &mut self,
        now: Now,
        worker: &mut dyn WorkerSink,
    ) -> Option<(ConnId, ResumeStep)> {
        // Corrections go first. They acknowledge redeliveries that were hidden from the client.
        if let Some((conn, request)) = self.corrections.pop_front() {
            return Some((conn, ResumeStep::Request((None, request))));
        }
        let Some(&conn) = self.ready.front() else { return self.start_next_restoration() };

        // An entry of `ready` can be outdated. Check that first, because `next_request` advances
        // the phase.
        let was_restored_or_removed =
            self.connections.get(&conn).is_none_or(|connection| connection.state.is_active());
        // The connection stays at the front until it has no further request for now.
        let next = self.update(conn, ResumableConnection::next_request);
        if let Some(Ok(Some(request))) = next {
            return Some((conn, ResumeStep::Request(request)));
        }

        self.ready.pop_front();
        if let Some(Err(failure)) = next {
            self.fail(conn, failure, worker);
            return None;
        }
        if was_restored_or_removed {
            return None;
        }
        self.after_last_request(now, conn, worker)
    }

    /// Starts to restore an urgent connection, or else the one that has waited longest.
    fn start_next_restoration(&mut self) -> Option<(ConnId, ResumeStep)> {
        let conn = match self.urgent.pop_first() {
            Some(conn) => conn,
            None => self.waiting.first().map(|&(_, conn)| conn)?,
        };
        let connection = self.connections.get_mut(&conn)?;
        // An urgent connection can have failed meanwhile, and then no longer waits.
        let State::Waiting { deadline } = connection.state else { return None };
        let was_waiting = self.waiting.remove(&(deadline, conn));
        debug_assert!(was_waiting, "each waiting connection has its deadline in the set");

        self.restoring += 1;
        let phase = Phase::LoggingIn { is_sent: false };
        connection.state = State::Restoring { generation: self.generation, deadline, phase };
        self.ready.push_back(conn);
        Some((conn, ResumeStep::Connect(connection.client.clone())))
    }

    /// Handles the phase in which a connection has run out of requests, and returns the last step
    /// of its restoration if one is due.
    fn after_last_request(
        &mut self,
        now: Now,
        conn: ConnId,
        worker: &mut dyn WorkerSink,
    ) -> Option<(ConnId, ResumeStep)> {
        let connection = self.connections.get(&conn)?;
        let state = connection.state;
        let is_paused = matches!(&connection.session, Session::Open(flow) if flow.is_paused);
        // A closed connection was kept only to send its last requests, so remove it now.
        if connection.is_closed() && !state.is_interrupted() {
            self.remove(conn);
            return Some((conn, ResumeStep::Disconnect));
        }

        if state.phase() == Some(Phase::Delayed) {
            // Ask the session to repeat its report only now, after its subscriptions are restored,
            // so that restoring them causes no client events.
            if connection.saved.has_reported {
                pass_on(conn, connection.is_closed(), Output::Notice(Notice::ReportClient), worker);
            }
            self.delayed.push_back((now.instant + RELEASE_DELAY, conn));
        } else if state.is_active() {
            // The restoration is complete. If the deliveries were paused, tell the new brokers.
            self.stats.resumed += 1;
            self.update_suspension(conn, worker);
            return is_paused.then_some((conn, ResumeStep::Pause));
        }
        None
    }

    /// Handles the reply to a request that [`Resumption::on_request`] or a step has returned.
    fn on_reply(&mut self, conn: ConnId, id: RequestId, reply: Reply, worker: &mut dyn WorkerSink) {
        self.count_if_undelivered(conn, id, &reply, worker);

        let result = self.update(conn, |connection| {
            let old_state = connection.state;
            let is_closed = connection.is_closed();
            let awaited_last_message = connection.awaits_last_message();
            connection
                .on_reply(id, reply, &mut |output| pass_on(conn, is_closed, output, worker))?;
            let has_progressed = connection.state != old_state
                || (awaited_last_message && !connection.awaits_last_message());
            Ok(has_progressed)
        });
        match result {
            // The restoration has progressed, so the connection may have a next step.
            Some(Ok(true)) => self.ready.push_back(conn),
            Some(Err(failure)) => self.fail(conn, failure, worker),
            Some(Ok(false)) | None => {}
        }
    }

    /// Counts and logs a last message that its reply shows to be undelivered. Its connection is
    /// closed, so no client is left to learn of the loss.
    #[inline]
    fn count_if_undelivered(
        &mut self,
        conn: ConnId,
        id: RequestId,
        reply: &Reply,
        worker: &mut dyn WorkerSink,
    ) {
        let is_undelivered = matches!(
            reply,
            Reply::Error(_) | Reply::Published(broker_api::Published { matched: 0, .. })
        );
        if is_undelivered
            && let Some(connection) = self.connections.get(&conn)
            && connection.is_last_message(id)
        {
            self.stats.dropped_messages += 1;
            if let Some(suppressed) = self.log.admit(self.unix_ms) {
                log_client!(
                    WARN,
                    connection.logged_client(conn, worker),
                    ?reply,
                    suppressed,
                    "the new leader could not route an unconfirmed message of a connection that \
                     closed during the handover; use durable exchanges and queues, or confirms"
                );
            }
        }
    }

    /// Returns the approximate memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.bytes + self.connections.len() * slot_bytes::<(ConnId, Box<ResumableConnection>)>()
    }

    pub(crate) fn stats(&self) -> FailoverStats {
        self.stats
    }
}

/// Sends output to the session of a connection, if it still has one.
#[inline]
fn pass_on(conn: ConnId, is_closed: bool, output: Output, worker: &mut dyn WorkerSink) {
    if !is_closed {
        output.send(conn, worker);
    }
}
