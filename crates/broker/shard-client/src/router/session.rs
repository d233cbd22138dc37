//! Sends the plain messages of a session straight to their partitions, and keeps their order with those
//! that need the home (ADR 94).
//!
//! ```text
//!                  Forwarded, for each partition
//! through the home -----------------------------> around the home
//!                  <-----------------------------
//!                  Stored on each shard, then Delivered at home
//! ```
//!
//! The connection's requests are held during these stages, with [`Hold::Relay`]. A pause
//! follows each return to the home, so a client that mixes both kinds of messages rarely waits.
//!
//! The home forwards the messages that it gets to their partitions. A bypass sends them around the
//! home, to one partition on another shard.

use std::time::{Duration, Instant};

use broker_api::{
    ConnId, Now, PartitionRef, Publish, PublishStage, Reply, Request, SessionRequest, ShardId,
    ShardRequest, StreamRef, log_client, partition_hash,
};
use bytes::Bytes;
use model::record::{Address, DeliveryGuarantee};
use model::system_subjects::is_birth;

use super::ShardRouter;
use super::backlog::Hold;
use super::connection::{CLOSING_BARRIER_ID, Connection, ConnectionKind, Status};
use super::path::{Context, ShardPaths};
use super::request::{OutgoingRequest, Waiter};
use super::used_shards::UsedShard;
use crate::placements::Placements;
use crate::worker::WorkerSink;

/// The time for which messages pass the home after one had to. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(64);

/// The time for which the last requests of a closed connection wait for its earlier messages. The
/// client's next connection waits for them.
const CLOSING_MAX: Duration = Duration::from_secs(5);

/// Maximum number of closed connections that one poll removes.
const REMOVED_PER_POLL: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Partition {
    shard: ShardId,
    stream: [u8; 16],
    number: u32,
}

impl From<Partition> for PartitionRef {
    fn from(partition: Partition) -> Self {
        Self { stream: StreamRef::Id(partition.stream), partition: partition.number }
    }
}

/// The [`PublishStage`] that a connection waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AwaitedStage {
    Forwarded(Partition),
    /// This number of shards has yet to reply.
    Stored(usize),
    Delivered,
    /// A stage was not reached, so the connection only waits for its removal.
    Failed,
}

/// The way that one request of a session takes.
#[derive(Clone, Copy, Debug)]
enum RequestPath {
    /// The home must handle the request.
    ThroughHome,
    /// The message's partition is on the home itself.
    PartitionAtHome,
    /// The message's partition, on this shard, already gets the session's messages directly.
    Bypass(ShardId),
    /// The message is the first that goes directly to this partition.
    NewBypass(Partition),
}

/// The way of the messages of a connection that has a session.
#[derive(Debug, Default)]
pub(super) struct SessionPublisher {
    name: Bytes,
    /// The hash of the name, with which every kernel chooses the same partition.
    hash: u64,
    /// All messages must pass the home.
    needs_home: bool,
    /// A message has gone to the home, which a later one must not overtake.
    has_used_home: bool,
    /// The partitions that get their messages directly, in ascending order.
    partitions: Vec<Partition>,
    /// The version of the placements with which the first of them was chosen.
    version: u64,
    /// A shard has returned a message that went around the home, so the bypass must end.
    is_bypass_refused: bool,
    paused_until: Option<Instant>,
    pause: Duration,
}

impl SessionPublisher {
    /// Returns the approximate memory in bytes.
    pub(super) fn memory(&self) -> usize {
        size_of::<Self>() + self.name.len() + size_of_val(&self.partitions[..])
    }

    /// Returns the partition to which a message can be sent directly now, or `None` if the message
    /// must go through the home shard.
    #[inline]
    fn partition_of(
        &self,
        now: Instant,
        placements: &Placements,
        tenant: u32,
        publish: &Publish,
    ) -> Option<Partition> {
        let Publish { to: Address::Subject(exchange, subject), record, .. } = publish else {
            return None;
        };
        let placed = placements.capturing(tenant, exchange, subject)?;

        let is_plain = record.guarantee < DeliveryGuarantee::ExactlyOnce
            && !record.retain
            && record.properties.as_ref().is_none_or(|properties| properties.reply_to.is_none())
            && publish.extras.delay_ms == 0
            && !subject.is_inbox()
            // The home retains the certificate of a Sparkplug birth.
            && !is_birth(subject.as_bytes());
        // If the placement has changed since direct sending began, go through the home, because
        // the earlier messages of the subject can be in another partition.
        let placement_has_changed = self.bypasses_home() && placed.version > self.version;
        let is_paused = self.paused_until.is_some_and(|until| now < until);
        let needs_home = self.needs_home || self.is_bypass_refused;
        if !is_plain || placement_has_changed || needs_home || is_paused {
            return None;
        }

        let number = placed.stream.partition_of(subject, record.key.as_ref(), self.hash)?;
        Some(Partition { shard: placed.shard(number)?, stream: placed.stream.id, number })
    }

    /// Chooses the way of a message, given the result of [`Self::partition_of`].
    #[inline]
    fn path_to(
        &self,
        partition: Option<Partition>,
        home: ShardId,
        paths: &ShardPaths,
    ) -> RequestPath {
        let Some(partition) = partition else { return RequestPath::ThroughHome };
        if partition.shard == home {
            RequestPath::PartitionAtHome
        } else if self.sends_directly_to(partition) {
            RequestPath::Bypass(partition.shard)
        } else if paths.is_available(partition.shard) {
            RequestPath::NewBypass(partition)
        } else {
            // The home stores the message, and forwards it when the shard is back.
            RequestPath::ThroughHome
        }
    }

    /// Returns `true` if any partition on another shard gets the session's messages directly.
    #[inline]
    fn bypasses_home(&self) -> bool {
        !self.partitions.is_empty()
    }

    /// Returns `true` if a partition on this shard gets the session's messages directly.
    pub(super) fn bypasses_home_to(&self, shard: ShardId) -> bool {
        self.partitions.iter().any(|partition| partition.shard == shard)
    }

    /// Makes all messages pass the home, until it has delivered those that went around it.
    pub(super) fn refuse_bypass(&mut self) {
        self.is_bypass_refused = true;
    }

    /// Returns `true` if this partition already gets the session's messages directly.
    #[inline]
    fn sends_directly_to(&self, partition: Partition) -> bool {
        self.partitions.binary_search(&partition).is_ok()
    }

    /// Adds a partition, and its memory to `total`.
    fn add_direct_partition(&mut self, partition: Partition, total: &mut usize) {
        self.partitions
            .insert(self.partitions.partition_point(|other| *other < partition), partition);
        *total += size_of::<Partition>();
    }

    /// Takes the partitions, and their memory from `total`.
    fn take_partitions(&mut self, total: &mut usize) -> Vec<Partition> {
        *total -= size_of_val(&self.partitions[..]);
        std::mem::take(&mut self.partitions)
    }

    fn pause_bypass(&mut self, now: Instant) {
        self.pause = (2 * self.pause).clamp(PAUSE_MIN, PAUSE_MAX);
        self.paused_until = Some(now + self.pause);
    }

    /// Returns the state of a session that has not published yet.
    fn named(name: &[u8]) -> Self {
        Self { name: Bytes::copy_from_slice(name), hash: partition_hash(name), ..Self::default() }
    }
}

impl Connection {
    /// Returns the request that must precede the first publish on a shard, if there is one.
    pub(super) fn introduction(&self, shard: ShardId) -> Option<ShardRequest> {
        if shard == self.home() {
            return self.routing.publishes_directly.then_some(ShardRequest::PublishDirectly);
        }
        let client = self.session.as_ref()?.name.clone();
        let user = self.login()?.unverified_user.clone();
        Some(ShardRequest::IdentifyPublisher { client, user })
    }

    /// Returns `true` if the backlog waits for earlier messages of the session, or will do so next.
    fn awaits_stage(&self) -> bool {
        matches!(self.backlog.hold(), Some(Hold::Relay(_)))
            || self.session.as_ref().is_some_and(|session| session.is_bypass_refused)
    }

    /// Records what a reply says about the publisher, and completes the reply of a partition's shard.
    #[inline]
    pub(super) fn observe_reply(&mut self, shard: ShardId, reply: &mut Reply) {
        let is_home = shard == self.home();
        match (reply, &mut self.session) {
            // That shard does not know the subscribers, so it cannot claim that there are none.
            (Reply::Published(published), Some(_)) if !is_home => published.matched = 1,
            (Reply::SessionAttached(attached), Some(session)) => {
                session.needs_home |= attached.publishes_at_home
            }
            _ => {}
        }
    }
}

impl ShardRouter {
    /// Sends a session's publish directly to its partition, if it does not need the home shard.
    /// When the session switches between the direct way and the home, the request is held until it
    /// can no longer overtake earlier messages.
    ///
    /// Returns the request if the caller must route it, and `None` if it was sent or held.
    #[inline]
    pub(super) fn route_session(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        outgoing: OutgoingRequest,
    ) -> Option<OutgoingRequest> {
        let connection = self.connections.get_known_mut(conn)?;
        let home = connection.home();
        let tenant = connection.tenant();
        let Some(session) = connection.session.as_deref_mut() else {
            // There is no session yet. Start to track one when the connection attaches to it.
            if let Request::Session(SessionRequest::Attach(attach)) = &outgoing.request {
                let session = SessionPublisher::named(&attach.name);
                self.state_bytes += session.memory();
                connection.session = Some(Box::new(session));
            }
            return Some(outgoing);
        };

        if !must_follow_messages(&outgoing.request) {
            return Some(outgoing);
        }

        if let Request::Session(SessionRequest::Subscribe(subscribe)) = &outgoing.request {
            // The home must see the session's messages to keep them from a `no_local` subscription.
            session.needs_home |= subscribe.no_local;
        }
        let way = if let Request::Publish(publish) = &outgoing.request {
            let partition = session.partition_of(cx.now.instant, &self.placements, tenant, publish);
            session.path_to(partition, home, &self.paths)
        } else {
            RequestPath::ThroughHome
        };

        let shard = match way {
            // The request must first wait for the messages that went around the home.
            RequestPath::ThroughHome if session.bypasses_home() => {
                self.return_home(cx, conn, outgoing);
                return None;
            }
            RequestPath::ThroughHome => {
                session.has_used_home |= matches!(outgoing.request, Request::Publish(_));
                return Some(outgoing);
            }
            RequestPath::PartitionAtHome => {
                session.has_used_home = true;
                home
            }
            RequestPath::Bypass(shard) => shard,
            RequestPath::NewBypass(partition) => {
                // Remember the placements at the first bypass, to detect a later change.
                if !session.bypasses_home() {
                    session.version = self.placements.version();
                }
                if session.has_used_home || self.paths.is_available(home) {
                    // Hold the message until the home has forwarded all earlier ones.
                    self.hold(cx, conn, Hold::Relay(AwaitedStage::Forwarded(partition)), outgoing);
                    self.await_stage(cx, home, conn, PublishStage::Forwarded(partition.into()));
                    return None;
                }
                // The home is down and has no message of this connection, so do not wait for it.
                session.add_direct_partition(partition, &mut self.state_bytes);
                partition.shard
            }
        };
        self.send(cx, shard, conn, OutgoingRequest { is_essential: true, ..outgoing });
        None
    }

    fn await_stage(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        stage: PublishStage,
    ) {
        let request = ShardRequest::AwaitPublishes(stage).into();
        let outgoing = OutgoingRequest::for_waiter(Waiter::Stage, request);
        self.send(cx, shard, conn, OutgoingRequest { is_essential: true, ..outgoing });
    }

    /// Begins to send the messages through the home again. Holds the connection's requests, and
    /// asks the shards that got messages directly to reply once they have stored them.
    fn return_home(&mut self, cx: &mut Context<'_>, conn: ConnId, outgoing: OutgoingRequest) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let Some(session) = &mut connection.session else {
            debug_assert!(false, "only the messages of a session go around the home");
            return;
        };

        // The partitions are sorted by shard, so `dedup` leaves each shard once.
        let mut shards: Vec<_> = session.partitions.iter().map(|to| to.shard).collect();
        shards.dedup();
        // Skip a shard without an attachment or queued requests: no message is in flight there.
        shards.retain(|shard| {
            connection.shards.get(*shard).is_some_and(UsedShard::can_have_requests)
        });

        self.hold(cx, conn, Hold::Relay(AwaitedStage::Stored(shards.len())), outgoing);
        if shards.is_empty() {
            self.await_delivery(cx, conn);
        }
        for shard in shards {
            self.await_stage(cx, shard, conn, PublishStage::Stored);
        }
    }

    /// Ends the bypass, and asks the home to reply once it has delivered the messages that took it.
    fn await_delivery(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let Some(session) = &mut connection.session else {
            debug_assert!(false, "only the messages of a session go around the home");
            return;
        };
        let partitions = session.take_partitions(&mut self.state_bytes).into_iter();
        let stage = PublishStage::Delivered(partitions.map(PartitionRef::from).collect());

        connection.backlog.set_hold(Some(Hold::Relay(AwaitedStage::Delivered)));
        let home = connection.home();
        self.await_stage(cx, home, conn, stage);
    }

    /// Handles a shard's reply to [`ShardRequest::AwaitPublishes`], which says whether the
    /// session's earlier messages have reached the awaited stage (see the module comment). It
    /// starts the next stage, or releases the connection's held requests after the last one.
    pub(super) fn on_stage_reply(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        reply: &Reply,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let now = cx.now.instant;
        let (Some(session), Some(Hold::Relay(awaited))) =
            (connection.session.as_deref_mut(), connection.backlog.hold())
        else {
            debug_assert!(false, "a session's backlog waits for each reply about a stage");
            return;
        };

        let is_reached = matches!(reply, Reply::Done);
        match awaited {
            // Another shard has returned a message meanwhile, so no further bypass begins.
            AwaitedStage::Forwarded(_) if session.is_bypass_refused => {}
            AwaitedStage::Forwarded(to) if is_reached => {
                session.add_direct_partition(to, &mut self.state_bytes);
            }
            // Without the confirmation, keep sending through the home for a while.
            AwaitedStage::Forwarded(_) => session.pause_bypass(now),
            AwaitedStage::Stored(1) if is_reached => return self.await_delivery(cx, conn),
            AwaitedStage::Stored(missing) if is_reached => {
                let next_stage = AwaitedStage::Stored(missing - 1);
                return connection.backlog.set_hold(Some(Hold::Relay(next_stage)));
            }
            // The return to the home is complete.
            AwaitedStage::Delivered if is_reached => {
                session.is_bypass_refused = false;
                session.pause_bypass(now);
                connection.shards.forget_introductions();
            }
            // The stage was not reached, so the order of the messages cannot be kept.
            AwaitedStage::Stored(_) | AwaitedStage::Delivered => {
                connection.backlog.set_hold(Some(Hold::Relay(AwaitedStage::Failed)));
                return self.close_after_failed_stage(cx, shard, conn, reply);
            }
            AwaitedStage::Failed => return,
        }
        self.end_hold(cx, conn, Hold::Relay(awaited));

        // The next poll removes a closed connection, unless its requests await another stage.
        if let Some(connection) = self.connections.get_known(conn)
            && connection.status == Status::Closed
            && !connection.awaits_stage()
        {
            self.closing.insert((now, conn));
        }
    }

    /// Closes a connection whose stage has failed, because its order cannot be kept.
    fn close_after_failed_stage(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        reply: &Reply,
    ) {
        self.closed += 1;
        if let Some(suppressed) = self.log.admit(cx.now.unix_ms) {
            log_client!(
                WARN,
                cx.worker.client(conn),
                %shard,
                ?reply,
                suppressed,
                "closing a connection: its earlier messages have not reached their receivers; \
                 check that every shard has a leader and disk space"
            );
        }
        self.close(cx, conn);
    }

    /// Keeps a closed connection whose last requests or whose will must follow its earlier messages.
    /// Returns `false` for any other connection.
    pub(super) fn keep_closed(&mut self, cx: &mut Context<'_>, conn: ConnId) -> bool {
        let Some(connection) = self.connections.get_mut(conn) else { return false };
        if connection.status == Status::Failed {
            return false;
        }
        if connection.session.is_none() {
            return self.keep_until_flushed(cx, conn);
        }
        let awaits_stage = connection.awaits_stage();
        if awaits_stage {
            self.mark_closed(cx, conn);
        }
        awaits_stage
    }

    /// Keeps a connection for at most [`CLOSING_MAX`]. The worker does not reuse its id meanwhile.
    fn mark_closed(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        connection.status = Status::Closed;
        cx.worker.retain(conn);
        self.closing.insert((cx.now.instant + CLOSING_MAX, conn));
    }

    /// Delays the removal of a closed connection whose last writes a shard can still send back for
    /// rerouting. It submits a barrier behind those writes, and keeps the connection until that is
    /// answered, for at most `CLOSING_MAX`. Returns `false` if the connection needs no such delay.
    fn keep_until_flushed(&mut self, cx: &mut Context<'_>, conn: ConnId) -> bool {
        let Some(connection) = self.connections.get_known(conn) else { return false };
        // One of the paths is that of shard 0. A write moves only between data shards.
        let has_several_data_shards = self.paths.len() > 2;
        let is_flushed = !connection.shards.has_unflushed() && connection.backlog.is_clear();
        if is_flushed
            || !has_several_data_shards
            || !connection.routing.works_without_home
            || connection.kind != ConnectionKind::Resumable
        {
            return false;
        }

        // Unsubscribe now, so that the other members of its queue groups get the messages
        // meanwhile.
        let numbers: Vec<_> = connection.subscriptions.recorded.keys().copied().collect();
        self.mark_closed(cx, conn);
        for number in numbers {
            self.unsubscribe(cx, conn, None, number);
        }

        let barrier = OutgoingRequest::new(Some(CLOSING_BARRIER_ID), ShardRequest::Barrier.into());
        self.submit(cx, conn, barrier);
        true
    }

    /// Removes the closed connections that wait no longer.
    pub(super) fn poll_closing(&mut self, cx: &mut Context<'_>) {
        let now = cx.now.instant;
        for _ in 0..REMOVED_PER_POLL {
            if self.closing.first().is_none_or(|(at, _)| now < *at) {
                return;
            }
            self.remove_first_closed(cx);
        }
    }

    /// Sends the last requests of all closed connections, before the worker stops.
    pub fn remove_closed(&mut self, now: Now, worker: &mut dyn WorkerSink) {
        let cx = &mut Context { now, worker };
        while !self.closing.is_empty() {
            self.remove_first_closed(cx);
        }
        self.handle_events(cx);
    }

    fn remove_first_closed(&mut self, cx: &mut Context<'_>) {
        if let Some((_, conn)) = self.closing.pop_first()
            && self.connections.get(conn).is_some()
        {
            self.remove(cx, conn);
            cx.worker.release(conn);
        }
    }

    /// Lets the last requests of a connection go to the home without waiting. The held messages that its
    /// client will repeat are dropped, because they could overtake earlier ones.
    pub(super) fn stop_awaiting(&mut self, conn: ConnId) {
        // Only a registered connection with a session awaits stages.
        let Some(connection) = self.connections.get_mut(conn) else { return };
        let Some(session) = &mut connection.session else { return };
        session.needs_home = true;
        session.take_partitions(&mut self.state_bytes);

        if connection.awaits_stage() {
            let bytes = connection.backlog.drop_requests(|held| {
                matches!((&held.request, &held.waiter), (Request::Publish(_), Waiter::Session(_)))
            });
            connection.waiting_bytes -= bytes;
            self.waiting_bytes -= bytes;
        }
    }
}

/// Returns `true` if a request must not overtake the earlier messages of its session.
#[inline]
fn must_follow_messages(request: &Request) -> bool {
    matches!(
        request,
        Request::Publish(_)
            | Request::Session(
                SessionRequest::Subscribe(_)
                    | SessionRequest::Unsubscribe(_)
                    | SessionRequest::Detach(_)
            )
    )
}
