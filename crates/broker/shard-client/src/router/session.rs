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
//! The connection's requests are held during these stages. A pause follows each return to the home, so
//! a client that mixes both kinds of messages rarely waits.

use std::time::{Duration, Instant};

use broker_api::{
    ConnId, Now, PartitionRef, Publish, PublishStage, Reply, Request, RequestId, SessionRequest,
    ShardId, ShardRequest, StreamRef, partition_hash,
};
use bytes::Bytes;
use model::record::{Address, DeliveryGuarantee};
use model::system_subjects::is_birth;

use super::ShardRouter;
use super::connection::{Connection, ConnectionKind, HoldReason, OutgoingRequest, Waiter};
use super::path::Context;
use crate::host::Host;
use crate::placements::Placements;

/// The time for which messages pass the home after one had to. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(64);

/// The time for which the last requests of a closed connection wait for its earlier messages. The
/// client's next connection waits for them.
const CLOSING_MAX: Duration = Duration::from_secs(5);

/// Maximum number of closed connections that one poll removes.
const REMOVED_PER_POLL: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Partition {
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
#[derive(Clone, Copy, Debug)]
enum AwaitedStage {
    Forwarded(Partition),
    /// This number of shards has yet to reply.
    Stored(usize),
    Delivered,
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
    awaited: Option<AwaitedStage>,
    /// The number of messages that shards have returned. They are the first of the held requests.
    returned: usize,
    paused_until: Option<Instant>,
    pause: Duration,
    is_closed: bool,
}

impl SessionPublisher {
    /// Returns the approximate memory in bytes.
    pub(super) fn memory(&self) -> usize {
        size_of::<Self>() + self.name.len() + size_of_val(&self.partitions[..])
    }

    /// Returns the partition of a message that can go around the home now.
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
        // With another placement, the earlier messages of the subject can be in another partition.
        let has_changed = placed.version > self.version && !self.partitions.is_empty();
        if !is_plain
            || has_changed
            || self.needs_home
            || self.paused_until.is_some_and(|until| now < until)
        {
            return None;
        }

        let number = placed.stream.partition_of(subject, record.key.as_ref(), self.hash)?;
        Some(Partition { shard: placed.shard(number)?, stream: placed.stream.id, number })
    }

    /// Adds a partition, and its memory to `total`.
    fn add(&mut self, partition: Partition, total: &mut usize) {
        self.partitions
            .insert(self.partitions.partition_point(|other| *other < partition), partition);
        *total += size_of::<Partition>();
    }

    /// Takes the partitions, and their memory from `total`.
    fn take_partitions(&mut self, total: &mut usize) -> Vec<Partition> {
        *total -= size_of_val(&self.partitions[..]);
        std::mem::take(&mut self.partitions)
    }

    fn begin_pause(&mut self, now: Instant) {
        self.pause = (2 * self.pause).clamp(PAUSE_MIN, PAUSE_MAX);
        self.paused_until = Some(now + self.pause);
    }
}

impl Connection {
    /// Returns the request that must precede the first publish on a shard, if there is one.
    pub(super) fn introduction(&self, shard: ShardId) -> Option<ShardRequest> {
        if shard == self.home() {
            return self.routing.publishes_directly.then_some(ShardRequest::PublishDirectly);
        }
        let client = self.session.as_ref()?.name.clone();
        let user = self.login.as_ref()?.unverified_user.clone();
        Some(ShardRequest::IdentifyPublisher { client, user })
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
    /// Sends a message of a session to its partition, or holds a request behind such messages. Returns a
    /// request that must take its usual way.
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
            if let Request::Session(SessionRequest::Attach(attach)) = &outgoing.request {
                let name = Bytes::copy_from_slice(&attach.name);
                let hash = partition_hash(&attach.name);
                let session = SessionPublisher { name, hash, ..SessionPublisher::default() };
                self.state_bytes += session.memory();
                connection.session = Some(Box::new(session));
            }
            return Some(outgoing);
        };

        // Publishes, changes of subscriptions and the detach must follow the earlier messages.
        let mut partition = None;
        if let Request::Publish(publish) = &outgoing.request {
            partition = session.partition_of(cx.now.instant, &self.placements, tenant, publish);
        } else if let Request::Session(SessionRequest::Subscribe(subscribe)) = &outgoing.request {
            // The home must see the session's messages to keep them from this subscription.
            session.needs_home |= subscribe.no_local;
        } else if !matches!(
            outgoing.request,
            Request::Session(SessionRequest::Unsubscribe(_) | SessionRequest::Detach(_))
        ) {
            return Some(outgoing);
        }

        let shard = match partition {
            Some(to) if to.shard == home || session.partitions.binary_search(&to).is_ok() => {
                to.shard
            }
            // This is the first direct message for the partition. While its shard is down, the
            // relay log at home takes the messages instead.
            Some(to) if self.paths.is_available(to.shard) => {
                if session.partitions.is_empty() {
                    session.version = self.placements.version();
                }
                // The home must first forward any earlier messages for the partition.
                if session.has_used_home || self.paths.is_available(home) {
                    session.awaited = Some(AwaitedStage::Forwarded(to));
                    self.hold_first(cx, conn, HoldReason::Relay, outgoing);
                    self.await_stage(cx, home, conn, PublishStage::Forwarded(to.into()));
                    return None;
                }
                session.add(to, &mut self.state_bytes);
                to.shard
            }
            // The request needs the home, and no earlier message has gone around it.
            Some(_) | None if session.partitions.is_empty() => {
                session.has_used_home |= matches!(outgoing.request, Request::Publish(_));
                return Some(outgoing);
            }
            // The request needs the home, and must wait for the messages that went around it.
            Some(_) | None => {
                self.hold_first(cx, conn, HoldReason::Relay, outgoing);
                self.return_home(cx, conn);
                return None;
            }
        };

        session.has_used_home |= shard == home;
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
        let outgoing = OutgoingRequest::for_waiter(Waiter::Hold(HoldReason::Relay), request);
        self.send(cx, shard, conn, OutgoingRequest { is_essential: true, ..outgoing });
    }

    /// Begins the change to the way through the home.
    fn return_home(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let Some(session) = &mut connection.session else {
            debug_assert!(false, "only the messages of a session go around the home");
            return;
        };

        let mut shards: Vec<_> = session.partitions.iter().map(|to| to.shard).collect();
        shards.dedup();
        // No message is in flight on a shard that has failed or was removed since.
        shards.retain(|shard| {
            connection.attachments.iter().any(|attachment| attachment.shard == *shard)
                || self.paths.get(*shard).is_some_and(|path| !path.waiting.is_empty())
        });

        connection.hold = Some(HoldReason::Relay);
        session.awaited = Some(AwaitedStage::Stored(shards.len()));
        if shards.is_empty() {
            // No shard has to reply, so the stage is already complete.
            let home = connection.home();
            self.on_stage(cx, home, conn, &Reply::Done);
        }
        for shard in shards {
            self.await_stage(cx, shard, conn, PublishStage::Stored);
        }
    }

    /// Returns `true` if a request that a shard has returned is a message that went around the home.
    pub(super) fn is_returned_message(
        &self,
        from: ShardId,
        conn: ConnId,
        request: &Request,
    ) -> bool {
        let session = self.connections.get(conn).and_then(|connection| connection.session.as_ref());
        matches!(request, Request::Publish(_))
            && session.is_some_and(|session| session.partitions.iter().any(|to| to.shard == from))
    }

    /// Sends a returned message through the home, behind those that its shard has stored.
    pub(super) fn hold_returned(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        mut outgoing: OutgoingRequest,
    ) {
        self.begin_wait(cx, conn, &mut outgoing);
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let Some(session) = &mut connection.session else {
            debug_assert!(false, "a returned message belongs to a session");
            return;
        };

        connection.held.insert(session.returned.min(connection.held.len()), outgoing);
        session.returned += 1;
        if session.awaited.is_none() {
            self.return_home(cx, conn);
        }
    }

    /// Continues after the reply to [`ShardRequest::AwaitPublishes`].
    pub(super) fn on_stage(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        reply: &Reply,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let home = connection.home();
        let now = cx.now.instant;
        let Some(session) = connection.session.as_deref_mut() else {
            debug_assert!(false, "only a session awaits a stage");
            return;
        };
        // The failure of another shard can have ended the stage.
        let Some(awaited) = session.awaited.take() else { return };

        let is_reached = matches!(reply, Reply::Done);
        match awaited {
            // A shard has returned messages meanwhile, and they must pass the home.
            AwaitedStage::Forwarded(_) if session.returned > 0 => {
                return self.return_home(cx, conn);
            }
            AwaitedStage::Forwarded(to) if is_reached => session.add(to, &mut self.state_bytes),
            AwaitedStage::Forwarded(_) => session.begin_pause(now),
            AwaitedStage::Stored(missing) if is_reached && missing > 1 => {
                session.awaited = Some(AwaitedStage::Stored(missing - 1));
                return;
            }
            AwaitedStage::Stored(_) if is_reached => {
                session.awaited = Some(AwaitedStage::Delivered);
                let partitions = session.take_partitions(&mut self.state_bytes).into_iter();
                let stage = PublishStage::Delivered(partitions.map(PartitionRef::from).collect());
                return self.await_stage(cx, home, conn, stage);
            }
            AwaitedStage::Delivered if is_reached => {
                session.returned = 0;
                session.begin_pause(now);
                // Each shard gets a new introduction before the next publish.
                for attachment in &mut connection.attachments {
                    attachment.is_marked = false;
                }
            }
            AwaitedStage::Stored(_) | AwaitedStage::Delivered => {
                self.closed += 1;
                if let Some(suppressed) = self.log.admit(cx.now.unix_ms) {
                    tracing::warn!(
                        %shard,
                        ?reply,
                        suppressed,
                        "closing a connection: its earlier messages have not reached their receivers; \
                         check that every shard has a leader and disk space"
                    );
                }
                return self.close(cx, conn);
            }
        }

        let is_closed = session.is_closed;
        self.end_hold(cx, conn, HoldReason::Relay);
        // The next poll removes a closed connection, unless its requests await another stage.
        if is_closed
            && let Some(connection) = self.connections.get(conn)
            && connection.hold != Some(HoldReason::Relay)
        {
            self.closing.insert((now, conn));
        }
    }

    /// Keeps a closed connection whose last requests or whose will must follow its earlier messages.
    /// Returns `false` for any other connection.
    pub(super) fn keep_closed(&mut self, cx: &mut Context<'_>, conn: ConnId) -> bool {
        let Some(connection) = self.connections.get_mut(conn) else { return false };
        let Some(session) = &mut connection.session else { return self.flush_closed(cx, conn) };
        session.is_closed = session.awaited.is_some() && connection.kind != ConnectionKind::Closing;
        if session.is_closed {
            cx.host.retain(conn);
            self.closing.insert((cx.now.instant + CLOSING_MAX, conn));
        }
        session.is_closed
    }

    /// Keeps a closed connection until a barrier has passed, if a shard can still return a write for which
    /// the client has not waited. Returns `false` for any other connection.
    fn flush_closed(&mut self, cx: &mut Context<'_>, conn: ConnId) -> bool {
        let Some(connection) = self.connections.get_known(conn) else { return false };
        // One of the paths is that of shard 0. A write moves only between data shards.
        let has_several_data_shards = self.paths.len() > 2;
        let is_flushed = connection.unflushed.is_empty() && !connection.is_held();
        if is_flushed
            || !has_several_data_shards
            || !connection.routing.works_without_home
            || connection.kind != ConnectionKind::Resumable
        {
            return false;
        }

        // The other members of its queue groups must get the messages meanwhile.
        for number in connection.subscriptions.keys().copied().collect::<Vec<_>>() {
            self.unsubscribe(cx, conn, None, number);
        }

        cx.host.retain(conn);
        self.closing.insert((cx.now.instant + CLOSING_MAX, conn));
        // The id `NONE` makes the end of the barrier remove the connection.
        let barrier = OutgoingRequest::new(Some(RequestId::NONE), ShardRequest::Barrier.into());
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
    pub fn remove_closed(&mut self, now: Now, host: &mut dyn Host) {
        let cx = &mut Context { now, host };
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
            cx.host.release(conn);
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

        if connection.hold == Some(HoldReason::Relay) {
            connection.held.retain(|held| {
                let is_repeated = matches!(
                    (&held.request, &held.waiter),
                    (Request::Publish(_), Waiter::Session(_))
                );
                if is_repeated {
                    connection.waiting_bytes -= held.bytes;
                    self.waiting_bytes -= held.bytes;
                }
                !is_repeated
            });
        }
    }
}
