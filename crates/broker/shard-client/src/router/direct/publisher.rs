//! The publisher's end of a direct route.
//!
//! A connection gets a route after a run of live messages to a stable set of subjects. Any other
//! request that could be ordered with them closes the route first.
//!
//! A live message is not stored and goes only to current subscribers. A connection is observed
//! while it has a [`Publisher`], which collects its subjects.
//!
//! A direct route carries live messages straight to the workers of their receivers, without passing
//! through the home.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broker_api::{
    AckLevel, ClientReport, ConnId, DIRECT_SUBJECTS_MAX, DirectGrant, DirectRequest, DirectRouteId,
    DirectTargets, DirectTraffic, Matched, Publish, Published, Reply, Request, SessionRequest,
    ShardRequest,
};
use bytes::Bytes;
use hashbrown::HashMap;
use model::record::Address;
use model::subject::Subject;

use crate::peers::{Peer, PeerFrame};
use crate::router::ShardRouter;
use crate::router::backlog::Hold;
use crate::router::connection::ConnectionKind;
use crate::router::path::Context;
use crate::router::request::{OutgoingRequest, Waiter};

/// A connection is observed after this many live messages in a row, within this time. It asks for a
/// route after as many again without a new subject.
const RUN_MESSAGES: u32 = 64;
const RUN_TIME: Duration = Duration::from_secs(4);

/// The time for which a publisher waits for its receivers.
const OPEN_TIMEOUT: Duration = Duration::from_millis(500);

/// The interval of the traffic reports, and the number of them without a message that end a route.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_REPORTS_MAX: u8 = 10;

/// The pause after a route has ended. It doubles unless the route has carried enough messages.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(30);
const USEFUL_MESSAGES: u64 = 1024;

/// The backlog of a peer connection from which its publishers are suspended, up to which they stay
/// so, and from which their routes are closed.
const SUSPEND_BYTES: usize = 1 << 20;
const RESUME_BYTES: usize = 256 << 10;
const CLOSE_BYTES: usize = 32 << 20;

/// The memory of a worker's publishers above which no further connection or subject is observed.
const BYTES_MAX: usize = 64 << 20;

/// The estimated memory of a publisher, of each subject without its bytes, and of each target.
const PUBLISHER_BYTES: usize = 512;
const SUBJECT_BYTES: usize = 160;
const TARGET_BYTES: usize = 48;

/// A connection's current run of live messages.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::router) struct LiveMessageRun {
    messages: u32,
    since: Option<Instant>,
    /// The connection has a [`Publisher`].
    is_observed: bool,
    /// A peer connection of its route has too much backlog.
    pub(in crate::router) is_blocked: bool,
}

impl LiveMessageRun {
    /// Counts a live message, and returns `true` if the run is long and fast enough.
    fn extend(&mut self, now: Instant) -> bool {
        if self.messages == 0 || self.since.is_none_or(|since| now > since + RUN_TIME) {
            self.messages = 0;
            self.since = Some(now);
        }
        self.messages += 1;
        self.messages >= RUN_MESSAGES
    }
}

/// A connection that has a route or may get one.
#[derive(Debug)]
pub(super) struct Publisher {
    /// The position of each subject in the request for a route.
    subjects: HashMap<Subject, usize>,
    /// The number of live messages since the last new subject or other request.
    repeats: u32,
    /// The end of the pause before the next route, and the length of the next pause.
    paused_until: Instant,
    pause: Duration,
    route: Option<Route>,
    timer: Instant,
    /// The number of reports since the last live message.
    idle_intervals: u8,
    /// The memory that is charged for it.
    bytes: usize,
}

#[derive(Debug, Default)]
struct Route {
    number: u32,
    grant: Option<DirectGrant>,
    /// The worker of each receiver that has joined.
    joined: BTreeMap<u16, Peer>,
    /// These workers without duplicates, or `None` until all receivers have joined.
    peers: Option<Vec<Peer>>,
    /// The number of messages so far. It also selects the member of each group.
    messages: u64,
    unreported: DirectTraffic,
}

impl Publisher {
    fn memory(&self) -> usize {
        let of_subjects =
            self.subjects.keys().map(|subject| SUBJECT_BYTES + subject.as_bytes().len());
        let granted = self.route.iter().filter_map(|route| route.grant.as_ref());
        let count = |targets: &DirectTargets| {
            targets.subscribers.len() + targets.groups.iter().flatten().count() + 1
        };
        let targets: usize = granted.flat_map(|grant| &grant.targets).map(count).sum();
        PUBLISHER_BYTES + of_subjects.sum::<usize>() + targets * TARGET_BYTES
    }

    /// Updates the charged memory in `total`.
    fn update_memory_charge(&mut self, total: &mut usize) {
        let bytes = self.memory();
        debug_assert!(*total >= self.bytes, "the total includes every publisher");
        *total = *total - self.bytes + bytes;
        self.bytes = bytes;
    }

    /// Starts the pause before the next route.
    fn begin_backoff(&mut self, now: Instant) {
        self.repeats = 0;
        self.paused_until = now + self.pause;
        self.pause = PAUSE_MAX.min(2 * self.pause);
    }
}

/// Returns the subject of a publish that may take a direct route: a plain, transient message
/// that only has to reach the current subscribers. Returns `None` for any other request.
#[inline]
fn live_subject(request: &Request) -> Option<&Subject> {
    let Request::Publish(publish) = request else { return None };
    let Publish {
        to: Address::Subject(exchange, subject),
        record,
        ack_level: AckLevel::Routed,
        mandatory: false,
        unroutable: _,
        block_when_full: _,
        report_queue_drops: _,
        // This has no effect without `record.retain`, which is excluded below.
        retain_only: _,
        is_response: false,
        extras,
    } = publish
    else {
        return None;
    };

    // Exclude a message with a reply address, because the address can need an alias, and the
    // message must not overtake the subscription to it.
    let is_plain = !record.is_persistent()
        && !record.retain
        && record.properties.as_ref().is_none_or(|properties| {
            properties.reply_to.is_none() && properties.forwarded.is_none()
        })
        && extras.session_state.is_none()
        && extras.delay_ms == 0
        && extras.stream_write.is_none()
        && extras.extra_addresses.is_empty();
    let is_public = exchange.is_shared() && !subject.is_inbox() && !subject.is_private();
    (is_plain && is_public).then_some(subject)
}

/// Returns `true` if a request needs no order with the connection's live messages.
#[inline]
fn is_independent(request: &Request) -> bool {
    if let Request::Shard(shard_request) = request {
        return **shard_request == ShardRequest::Barrier;
    }

    // The worker reports the traffic of every active connection periodically. The report only
    // counts messages, so it may overtake them.
    let Request::Session(request) = request else { return false };
    matches!(request, SessionRequest::Settle(_) | SessionRequest::Report(ClientReport::Traffic(_)))
}

impl ShardRouter {
    /// Sends a request on the connection's direct route, or holds it while a route opens. Returns a
    /// request that must take its usual way.
    #[inline]
    pub(in crate::router) fn route_directly(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        outgoing: OutgoingRequest,
    ) -> Option<OutgoingRequest> {
        let is_enabled = self.direct.address.is_some();
        if !is_enabled || is_independent(&outgoing.request) {
            return Some(outgoing);
        }

        let live_run = &mut self.connections.get_mut(conn)?.live_run;
        let Some(subject) = live_subject(&outgoing.request) else {
            // Any other request ends the run and the route, so that it stays behind their messages.
            live_run.messages = 0;
            if live_run.is_observed {
                self.close_route(cx, conn);
            }
            return Some(outgoing);
        };

        // A connection gets a route in three stages: count its consecutive live messages until it
        // is busy, observe its subjects until they are stable, and then open the route.
        if !live_run.is_observed {
            let is_busy = live_run.extend(cx.now.instant);
            if is_busy {
                self.add_publisher(cx.now.instant, conn);
            }
            return Some(outgoing);
        }

        let Some(publisher) = self.direct.publishers.get_mut(&conn) else { return Some(outgoing) };
        publisher.idle_intervals = 0;
        if publisher.route.is_some() {
            return self.send_directly(cx, conn, outgoing);
        }
        if cx.now.instant < publisher.paused_until {
            return Some(outgoing);
        }

        let needs_route = self.record_subject(cx.now.instant, conn, subject);
        if needs_route { self.open_route(cx, conn, outgoing) } else { Some(outgoing) }
    }

    /// Begins to observe the subjects of a busy connection, if it could use a route.
    fn add_publisher(&mut self, now: Instant, conn: ConnId) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        connection.live_run.messages = 0;

        // Use no route if this node leads the home, because the node would do the same work either
        // way. A gateway has an epoch only if this node leads the shard.
        let is_remote =
            self.paths.get(connection.home()).is_some_and(|path| path.gateway.epoch().is_none());
        if !is_remote || connection.kind == ConnectionKind::Proxy || self.direct.bytes > BYTES_MAX {
            return;
        }

        connection.live_run.is_observed = true;
        let mut publisher = Publisher {
            subjects: HashMap::new(),
            repeats: 0,
            paused_until: now,
            pause: PAUSE_MIN,
            route: None,
            timer: now + REPORT_INTERVAL,
            idle_intervals: 0,
            bytes: 0,
        };
        publisher.update_memory_charge(&mut self.direct.bytes);
        self.direct.timers.insert((publisher.timer, conn));
        self.direct.publishers.insert(conn, publisher);
    }

    /// Records the subject of a live message. Returns `true` if the connection should get a route.
    fn record_subject(&mut self, now: Instant, conn: ConnId, subject: &Subject) -> bool {
        let Some(publisher) = self.direct.publishers.get_mut(&conn) else { return false };
        let subject_count = publisher.subjects.len();
        if publisher.subjects.contains_key(subject) {
            publisher.repeats += 1;
            // Ask for a route once enough messages in a row have used only known subjects.
            let repeats_needed = RUN_MESSAGES as usize + subject_count;
            return publisher.repeats as usize >= repeats_needed;
        }

        if subject_count < DIRECT_SUBJECTS_MAX && self.direct.bytes <= BYTES_MAX {
            // The value is the subject's position, by which a route finds its receivers.
            publisher.subjects.insert(subject.detached(), subject_count);
            publisher.repeats = 0;
            let bytes = SUBJECT_BYTES + subject.as_bytes().len();
            publisher.bytes += bytes;
            self.direct.bytes += bytes;
        } else {
            // The subjects exceed a limit, so the observation starts again after a pause.
            publisher.subjects = HashMap::new();
            publisher.begin_backoff(now);
            publisher.update_memory_charge(&mut self.direct.bytes);
        }
        false
    }

    /// Asks the home for a route, and holds the connection's requests until it can be used.
    /// Returns the request if no route can be opened now.
    fn open_route(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        outgoing: OutgoingRequest,
    ) -> Option<OutgoingRequest> {
        let now = cx.now.instant;
        let connection = self.connections.get_known(conn)?;
        let home = connection.home();
        let direct = &mut self.direct;
        let (Some(publisher), Some(source)) = (direct.publishers.get_mut(&conn), &direct.address)
        else {
            return Some(outgoing);
        };

        // A route needs a home that another node leads, in which case the gateway has no epoch.
        let is_connected_to_leader = self
            .paths
            .get(home)
            .is_some_and(|path| path.gateway.is_available() && path.gateway.epoch().is_none());
        let is_held = connection.backlog.hold().is_some();
        if !is_connected_to_leader || !connection.shards.is_attached(home) || is_held {
            publisher.begin_backoff(now);
            return Some(outgoing);
        }

        direct.last_number = direct.last_number.wrapping_add(1);
        let id = DirectRouteId { source: source.clone(), number: direct.last_number };
        publisher.route = Some(Route { number: id.number, ..Route::default() });
        // List the subjects by their positions, because the grant lists its targets in the same
        // order.
        let mut subjects: Vec<_> = publisher.subjects.keys().cloned().collect();
        subjects.sort_by_key(|subject| publisher.subjects.get(subject));
        direct.by_number.insert(id.number, conn);
        self.set_publisher_timer(conn, now + OPEN_TIMEOUT);
        self.stats.direct_routes_requested += 1;

        self.hold(cx, conn, Hold::Route, outgoing);
        self.send_route_request(cx, conn, DirectRequest::Open(id, subjects));
        None
    }

    /// Sends a request about a direct route to the connection's home, if it is attached there.
    fn send_route_request(&mut self, cx: &mut Context<'_>, conn: ConnId, request: DirectRequest) {
        if let Some(connection) = self.connections.get(conn)
            && connection.shards.is_attached(connection.home())
        {
            self.send(cx, connection.home(), conn, OutgoingRequest::new(None, request.into()));
        }
    }

    fn set_publisher_timer(&mut self, conn: ConnId, at: Instant) {
        if let Some(publisher) = self.direct.publishers.get_mut(&conn) {
            self.direct.timers.remove(&(publisher.timer, conn));
            publisher.timer = at;
            self.direct.timers.insert((at, conn));
        }
    }

    fn route_of(&mut self, number: u32) -> Option<&mut Route> {
        self.direct.publishers.get_mut(self.direct.by_number.get(&number)?)?.route.as_mut()
    }

    pub(super) fn on_granted(&mut self, cx: &mut Context<'_>, number: u32, grant: DirectGrant) {
        if let Some(route) = self.route_of(number) {
            route.grant = Some(grant);
            self.start_if_complete(cx, number);
        }
    }

    /// Adds a receiver to a route that is opening, or tells its worker that the route has ended.
    pub(super) fn on_join(&mut self, cx: &mut Context<'_>, number: u32, receiver: u16, peer: Peer) {
        match self.route_of(number).filter(|route| route.peers.is_none()) {
            Some(route) => {
                route.joined.insert(receiver, peer);
                self.start_if_complete(cx, number);
            }
            None => self.send_to_peer(cx, peer, PeerFrame::End(number)),
        }
    }

    /// Starts to use a route once the home has granted it and all its receivers have joined.
    fn start_if_complete(&mut self, cx: &mut Context<'_>, number: u32) {
        let Some(&conn) = self.direct.by_number.get(&number) else {
            debug_assert!(false, "the caller has found the route by its number");
            return;
        };
        let Some(publisher) = self.direct.publishers.get_mut(&conn) else {
            debug_assert!(false, "the caller has found the route's publisher");
            return;
        };
        let Some(route) = &mut publisher.route else {
            debug_assert!(false, "the caller has found the route");
            return;
        };
        let is_complete =
            route.grant.as_ref().is_some_and(|grant| route.joined.len() >= grant.receivers.into());
        if !is_complete {
            return;
        }

        // Setting `peers` marks the route as open.
        route.peers = Some(distinct(&route.joined));
        publisher.update_memory_charge(&mut self.direct.bytes);
        self.stats.direct_routes_opened += 1;
        self.set_publisher_timer(conn, cx.now.instant + REPORT_INTERVAL);
        self.end_hold(cx, conn, Hold::Route);
    }

    /// Sends a live message on the connection's route. If the route cannot carry it, closes the route
    /// and returns the message.
    fn send_directly(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        outgoing: OutgoingRequest,
    ) -> Option<OutgoingRequest> {
        let Some((route_number, mut copies)) = self.choose_receivers(conn, &outgoing.request)
        else {
            self.close_route(cx, conn);
            return Some(outgoing);
        };
        let OutgoingRequest { waiter, request, .. } = outgoing;
        let Request::Publish(Publish { to: Address::Subject(_, subject), mut record, .. }) =
            request
        else {
            debug_assert!(false, "only a publish to a subject has receivers");
            return None;
        };
        if record.timestamp_ms == 0 {
            record.timestamp_ms = cx.now.unix_ms;
        }

        let matched = u32::try_from(copies.len()).unwrap_or(u32::MAX);
        // `send_copies` fills in the receivers for each worker.
        let receivers = Vec::new();
        let frame = PeerFrame::Message(route_number, subject, record, receivers);
        self.send_copies(cx, conn, frame, &mut copies);

        self.stats.direct_messages += 1;
        // The home never sees the message, so reply in its place.
        if !matches!(waiter, Waiter::None) {
            let home = self.connections.get(conn)?.home();
            let reply = Reply::Published(Published { matched, queues: 0 });
            self.complete(cx, home, conn, waiter, reply);
        }
        None
    }

    /// Sends a message of the publisher `conn` once to each worker that has receivers in `copies`.
    #[inline]
    fn send_copies(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        mut frame: PeerFrame,
        copies: &mut [(Peer, (u16, Matched))],
    ) {
        // Sort by worker. The reverse order puts this worker last, whose delivery consumes the
        // frame.
        copies.sort_by_key(|(peer, _)| std::cmp::Reverse(*peer));

        // Each worker gets the same frame, with the list of its own receivers.
        for of_peer in copies.chunk_by(|(peer, _), (next_peer, _)| peer == next_peer) {
            if let PeerFrame::Message(.., receivers) = &mut frame {
                receivers.clear();
                receivers.extend(of_peer.iter().map(|(_, receiver)| receiver.clone()));
            }
            let (peer, _) = of_peer[0];
            let Peer::Remote(shard_conn) = peer else {
                self.send_to_peer(cx, Peer::Own, frame);
                break;
            };
            self.direct.shard_conns.send(shard_conn, &frame);
            if self.direct.shard_conns.backlog(peer) > SUSPEND_BYTES {
                self.suspend_for_backlog(cx, conn, peer);
            }
        }
    }

    /// Chooses who gets a message, and adds it to the route's traffic. Returns the number of the
    /// route and an entry per copy: the receiver's worker, its position in the route, and its
    /// matching subscriptions. Returns `None` if the route is not open or cannot carry this
    /// message.
    #[expect(clippy::type_complexity, reason = "the list has the form of a frame's")]
    fn choose_receivers(
        &mut self,
        conn: ConnId,
        request: &Request,
    ) -> Option<(u32, Vec<(Peer, (u16, Matched))>)> {
        let Request::Publish(Publish { to: Address::Subject(_, subject), record, .. }) = request
        else {
            return None;
        };
        let publisher = self.direct.publishers.get_mut(&conn)?;
        let route = publisher.route.as_mut()?;
        let grant = route.grant.as_ref()?;
        let peers = route.peers.as_ref()?;

        // The grant is the home's answer to the request for the route. It has the limits for a
        // message, and lists the subscribers and queue groups of each subject.
        let subject_position = *publisher.subjects.get(subject)?;
        let targets = grant.targets.get(subject_position)?;
        if record.value.as_ref().map_or(0, Bytes::len) > grant.max_message_bytes
            || record.headers.len() > grant.max_headers
            || peers.iter().any(|peer| self.direct.shard_conns.backlog(*peer) > CLOSE_BYTES)
        {
            return None;
        }

        // Every subscriber gets a copy, and so does one member of each group.
        let members = targets.groups.iter().filter_map(|members| {
            let (receiver, number) = members.get(next_group_member(route, members.len())?)?;
            Some((*receiver, Matched::One(*number)))
        });
        let receivers = targets.subscribers.iter().cloned().chain(members);
        // Pair each receiver with its worker. Give up if one of them has not joined the route.
        let copies = receivers.map(|(position, matched)| {
            let peer = *route.joined.get(&position)?;
            Some((peer, (position, matched)))
        });
        let copies: Vec<_> = copies.collect::<Option<_>>()?;

        let traffic = &mut route.unreported;
        let bytes = record.size();
        traffic.messages += 1;
        traffic.bytes_in += bytes;
        traffic.deliveries += copies.len();
        traffic.bytes_out += copies.len() * bytes;
        route.messages += 1;
        Some((route.number, copies))
    }

    /// Suspends a publisher until a peer connection has sent its backlog.
    fn suspend_for_backlog(&mut self, cx: &mut Context<'_>, conn: ConnId, peer: Peer) {
        if let Some(connection) = self.connections.get_mut(conn)
            && !connection.live_run.is_blocked
        {
            connection.live_run.is_blocked = true;
            self.direct.blocked.entry(peer).or_default().push(conn);
            self.update_suspension(cx, conn);
        }
    }

    /// Closes the route with this number, if it is open, and continues with the held requests.
    pub(super) fn stop_route(&mut self, cx: &mut Context<'_>, number: u32) {
        if let Some(&conn) = self.direct.by_number.get(&number)
            && self.close_route(cx, conn)
        {
            self.release_backlog(cx, conn);
        }
    }

    /// Ends the connection's run of live messages, and its route. Returns `true` if its requests were
    /// held for the route, so that the caller must release them.
    pub(super) fn close_route(&mut self, cx: &mut Context<'_>, conn: ConnId) -> bool {
        let Some(publisher) = self.direct.publishers.get_mut(&conn) else { return false };
        publisher.repeats = 0;
        let Some(route) = publisher.route.take() else { return false };

        // Reset the backoff before the next route if this one was worth opening.
        if route.messages >= USEFUL_MESSAGES {
            publisher.pause = PAUSE_MIN;
        }
        if route.grant.is_none() {
            // The home may have refused one of the subjects. Collect them anew, so that a subject
            // that is no longer in use does not prevent the next route.
            publisher.subjects = HashMap::new();
        }
        publisher.begin_backoff(cx.now.instant);
        publisher.update_memory_charge(&mut self.direct.bytes);

        self.direct.by_number.remove(&route.number);
        let connection = self.connections.get_mut(conn);
        let was_held = connection.is_some_and(|it| it.backlog.end_hold(Hold::Route));

        for peer in distinct(&route.joined) {
            self.send_to_peer(cx, peer, PeerFrame::End(route.number));
        }
        self.send_route_request(cx, conn, DirectRequest::Close(route.unreported));
        was_held
    }

    /// Stops observing a connection that has no route, if it is observed.
    pub(super) fn forget_publisher(&mut self, conn: ConnId) {
        let Some(publisher) = self.direct.publishers.remove(&conn) else { return };
        self.direct.timers.remove(&(publisher.timer, conn));
        self.direct.bytes -= publisher.bytes;
        if let Some(connection) = self.connections.get_mut(conn) {
            connection.live_run.is_observed = false;
        }
    }

    /// Returns the numbers of the routes that have a receiver on a worker.
    pub(super) fn routes_to(&self, peer: Peer) -> Vec<u32> {
        let routes =
            self.direct.publishers.values().filter_map(|publisher| publisher.route.as_ref());
        routes
            .filter(|route| route.joined.values().any(|joined| *joined == peer))
            .map(|route| route.number)
            .collect()
    }

    /// Returns `true` if a suspended publisher can continue.
    pub(in crate::router) fn can_unblock(&self) -> bool {
        self.direct
            .blocked
            .keys()
            .any(|peer| self.direct.shard_conns.backlog(*peer) <= RESUME_BYTES)
    }

    /// Resumes the publishers whose peer connections have drained or stalled, and runs the timers.
    pub(super) fn poll_publishers(&mut self, cx: &mut Context<'_>) {
        let shard_conns = &self.direct.shard_conns;
        let ends_wait = |peer: &Peer, _: &mut _| {
            shard_conns.backlog(*peer) <= RESUME_BYTES
                || shard_conns.is_stalled(cx.now.instant, *peer)
        };
        let unblocked: Vec<_> = self.direct.blocked.extract_if(.., ends_wait).collect();
        for (peer, publishers) in unblocked {
            for conn in publishers {
                self.unblock(cx, conn, peer);
            }
        }

        while let Some(&(deadline, conn)) = self.direct.timers.first()
            && deadline <= cx.now.instant
        {
            self.set_publisher_timer(conn, cx.now.instant + REPORT_INTERVAL);
            self.on_publisher_timer(cx, conn);
        }
    }

    fn unblock(&mut self, cx: &mut Context<'_>, conn: ConnId, peer: Peer) {
        // If the backlog remains, the peer connection has stalled. Close the route, so that the
        // later messages go through the home.
        if self.direct.shard_conns.backlog(peer) > RESUME_BYTES {
            let was_held = self.close_route(cx, conn);
            if was_held {
                self.release_backlog(cx, conn);
            }
        }

        if let Some(connection) = self.connections.get_mut(conn) {
            connection.live_run.is_blocked = false;
        }
        self.update_suspension(cx, conn);
    }

    /// Reports a route's traffic, or ends a route that is unused or has not opened in time.
    fn on_publisher_timer(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        let Some(publisher) = self.direct.publishers.get_mut(&conn) else {
            debug_assert!(false, "a timer is removed with its publisher");
            return;
        };
        // Count the intervals without traffic. Each live message resets the count.
        publisher.idle_intervals += 1;
        if publisher.idle_intervals > IDLE_REPORTS_MAX {
            self.close_route(cx, conn);
            return self.forget_publisher(conn);
        }

        // A publisher that is only observed has nothing to report.
        let Some(route) = &mut publisher.route else { return };
        let number = route.number;
        let traffic = std::mem::take(&mut route.unreported);
        let has_failed_to_open = route.peers.is_none();
        if has_failed_to_open {
            self.stop_route(cx, number);
        } else {
            // A quiet route reports too, because the home revokes it in response if a trace runs.
            self.send_route_request(cx, conn, DirectRequest::Report(number, traffic));
        }
    }
}

/// Returns the position of the group member whose turn it is. The count is scrambled for each round,
/// because a publisher that alternates between subjects would otherwise always meet the same member.
fn next_group_member(route: &Route, members: usize) -> Option<usize> {
    /// The multiplier of Fibonacci hashing, which is 2^64 divided by the golden ratio.
    const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

    let members = u64::try_from(members).ok()?;
    let round = route.messages.checked_div(members)? + u64::from(route.number);
    let shift = round.wrapping_mul(HASH_MULTIPLIER) >> 32;
    usize::try_from((route.messages % members + shift) % members).ok()
}

/// Returns the workers of the receivers, each once.
fn distinct(joined: &BTreeMap<u16, Peer>) -> Vec<Peer> {
    let mut peers: Vec<_> = joined.values().copied().collect();
    peers.sort_unstable();
    peers.dedup();
    peers
}
