//! Handles the output of the gateways: replies, notices, and the loss of a shard.

use std::time::Duration;

use broker_api::{ConnId, Login, Notice, Reply, RequestError, RequestId, ShardId, ShardNotice};

use super::ShardRouter;
use super::connection::{
    ConnectionKind, HoldReason, OutgoingRequest, PendingRequest, Returned, Waiter,
};
use super::path::{Context, Event};
use super::send::HOPS_MAX;
use crate::destination::can_be_split;
use crate::host::Output;

/// The time after a refusal or a loss before which the router does not connect to a shard again.
pub(super) const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// The reason why a connection leaves a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DetachReason {
    /// The shard has executed none of its requests.
    Refused,
    /// The shard has lost its leader.
    Failed,
    TenantChanged,
}

impl ShardRouter {
    #[inline]
    pub(super) fn handle_events(&mut self, cx: &mut Context<'_>) {
        while let Some((shard, conn, event)) = self.paths.events.pop_front() {
            if self.connections.get(conn).is_some() {
                if let Some(event) = self.delay_output(shard, conn, event) {
                    self.on_connection_event(cx, shard, conn, event);
                }
            } else {
                self.on_internal_event(cx, shard, conn, event);
            }
        }
    }

    #[inline]
    fn on_connection_event(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        event: Event,
    ) {
        let Some(connection) = self.connections.get_mut(conn) else { return };
        match event {
            Event::Output(Output::Reply(id, reply)) => self.on_reply(cx, shard, conn, id, reply),
            Event::Output(Output::Notice(notice)) => {
                if connection.is_attached(shard) {
                    self.on_notice(cx, shard, conn, notice);
                }
            }
            Event::Output(delivery @ Output::Delivery(_)) => self.paths.emit(cx, conn, delivery),
            Event::Suspended(is_suspended) => {
                if let Some(attachment) = connection.attachment(shard) {
                    attachment.is_suspended = is_suspended;
                }
                self.update_suspension(cx, conn);
            }
            Event::RateLimit(limits) => {
                if shard == connection.entry || shard == connection.home() {
                    cx.host.set_rate_limit(conn, &limits);
                }
            }
            Event::Refused if connection.login.is_none() => cx.host.on_refused(conn),
            Event::Refused => self.on_lost(cx, shard, conn, false),
        }
    }

    #[inline]
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other replies are final")]
    fn on_reply(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        id: RequestId,
        mut reply: Reply,
    ) {
        let Some(connection) = self.connections.get_mut(conn) else { return };
        connection.observe_reply(shard, &mut reply);
        let pending = connection.take_pending(id);
        self.state_bytes -= pending.as_ref().map_or(0, PendingRequest::copy_bytes);
        let (waiter, hops, is_essential) = match pending {
            Some(PendingRequest { waiter, hops, is_essential, .. }) => (waiter, hops, is_essential),
            None if id == RequestId::NONE => (Waiter::None, 0, false),
            None => return,
        };
        match reply {
            // A part for several partitions fails instead, because they can be on several shards.
            Reply::Moved(to, request)
                if !(matches!(waiter, Waiter::Part(..)) && can_be_split(&request)) =>
            {
                let waiter =
                    if let Waiter::Unacknowledged(_) = waiter { Waiter::None } else { waiter };
                let outgoing = OutgoingRequest::for_waiter(waiter, *request);
                self.on_moved(
                    cx,
                    shard,
                    conn,
                    to,
                    OutgoingRequest { hops, is_essential, ..outgoing },
                );
            }
            reply => self.complete(cx, shard, conn, waiter, reply),
        }
    }

    /// Passes the final reply of a request to its receiver.
    #[inline]
    pub(super) fn complete(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        waiter: Waiter,
        mut reply: Reply,
    ) {
        match waiter {
            Waiter::Unacknowledged(to)
                if matches!(reply, Reply::Error(RequestError::PermissionDenied)) =>
            {
                self.paths.emit(cx, conn, Output::Notice(Notice::PublishDenied(*to)));
            }
            Waiter::None | Waiter::Unacknowledged(_) => {}
            Waiter::Session(id) => self.paths.emit(cx, conn, Output::Reply(id, reply)),
            Waiter::Repeated(id) => {
                // Any other error would claim that the request had no effect.
                if let Reply::Error(error) = &mut reply {
                    *error = RequestError::UnknownOutcome;
                }
                self.paths.emit(cx, conn, Output::Reply(id, reply));
            }
            Waiter::Part(number, index) => self.on_part(cx, conn, number, index, reply),
            Waiter::Subscribe(id, number) => {
                if let Some(connection) = self.connections.get_mut(conn)
                    && let Some(at) =
                        connection.subscribing.iter().position(|pending| *pending == number)
                {
                    connection.subscribing.remove(at);
                }
                if matches!(reply, Reply::Error(_)) {
                    self.forget_subscription(cx, conn, number);
                }
                if let Some(id) = id {
                    self.paths.emit(cx, conn, Output::Reply(id, reply));
                }
            }
            Waiter::Any(id, _) => {
                if self.connections.get(conn).is_some_and(|connection| connection.home() != shard) {
                    mark_unknown_streams(&mut reply);
                }
                self.paths.emit(cx, conn, Output::Reply(id, reply));
            }
            Waiter::Adopt if matches!(reply, Reply::Done) => {}
            Waiter::Adopt => {
                let is_home =
                    self.connections.get(conn).is_some_and(|connection| connection.home() == shard);
                if is_home && matches!(reply, Reply::Error(RequestError::PermissionDenied)) {
                    self.paths.emit(cx, conn, Output::Notice(Notice::Kicked));
                } else if is_home
                    && let Reply::Error(error) = &reply
                    && let Some(suppressed) = self.log.admit(cx.now.unix_ms)
                {
                    tracing::warn!(%shard, suppressed, "a shard has refused a connection: {error}");
                }
                let is_unknown = matches!(reply, Reply::Error(RequestError::UnknownOutcome));
                self.on_lost(cx, shard, conn, is_unknown);
            }
            Waiter::Hold(HoldReason::Relay) => self.on_stage(cx, shard, conn, &reply),
            Waiter::Hold(hold) => self.end_hold(cx, conn, hold),
            Waiter::Move => {
                if let Some(connection) = self.connections.get_mut(conn) {
                    connection.move_barriers -= 1;
                }
                self.release_returned(cx, conn);
            }
        }
    }

    fn on_notice(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId, notice: Notice) {
        let Some(connection) = self.connections.get_mut(conn) else { return };
        let is_home = shard == connection.home();
        let is_proxy = connection.kind == ConnectionKind::Proxy;
        let is_passed = match notice {
            Notice::BrokerClosed => return self.on_lost(cx, shard, conn, true),
            Notice::Interrupted => return self.on_interrupted(cx, shard, conn),
            Notice::Shard(notice) => {
                return match *notice {
                    ShardNotice::Login(login) if shard == connection.entry && !is_proxy => {
                        self.on_login(cx, conn, login);
                    }
                    ShardNotice::Direct(notice) => self.on_direct_notice(cx, conn, notice),
                    ShardNotice::PartitionMoved => {
                        connection.returned.push_back(Returned::Move);
                        self.release_returned(cx, conn);
                    }
                    ShardNotice::Login(_)
                    | ShardNotice::Pipe(_)
                    | ShardNotice::Placement { .. } => {}
                };
            }
            Notice::ConsumerCancelled(number) => {
                if is_home {
                    self.forget_subscription(cx, conn, number);
                }
                is_home
            }
            Notice::PublishingBlocked(_) | Notice::PermissionsReduced(_) | Notice::ReportClient => {
                is_home
            }
            Notice::SessionTakenOver
            | Notice::LameDuck
            | Notice::Draining
            | Notice::Throttled(_)
            | Notice::PublishDenied(_)
            | Notice::Kicked
            | Notice::SlowReceiver
            | Notice::Interest(_)
            | Notice::BrokersChanged => true,
        };
        // A local client gets its notices from its own kernel.
        if is_passed && !is_proxy {
            cx.host.notice(conn, notice);
        }
    }

    /// Records the login of a connection, and passes it on to the connection's other shards.
    fn on_login(&mut self, cx: &mut Context<'_>, conn: ConnId, mut login: Login) {
        let Some(connection) = self.connections.get_mut(conn) else { return };
        // Shard 0 does not keep these names.
        if let Some(old) = &connection.login
            && login.identity.is_none()
            && login.unverified_user.is_empty()
        {
            login.client.clone_from(&old.client);
            login.unverified_user.clone_from(&old.unverified_user);
        }
        if connection.login.as_ref() == Some(&login) {
            return;
        }
        let has_moved = connection.login.as_ref().is_some_and(|old| old.tenant != login.tenant);
        connection.login = Some(login);
        connection.unidentified = None;
        connection.hold.take_if(|hold| *hold == HoldReason::Login);
        connection.attachments.iter_mut().for_each(|attachment| attachment.is_marked = false);
        let entry = connection.entry;
        let attached = connection.attachments.iter().map(|attachment| attachment.shard);
        let others: Vec<_> = attached.filter(|shard| *shard != entry).collect();
        if has_moved {
            connection.mirrors.clear();
            let numbers: Vec<_> = connection.subscriptions.keys().copied().collect();
            numbers.into_iter().for_each(|number| self.forget_subscription(cx, conn, number));
        }
        for shard in others {
            match has_moved {
                true => self.detach(cx, shard, conn, DetachReason::TenantChanged),
                false => self.adopt(cx, shard, conn),
            }
        }
        self.leave_direct_routes(cx, conn);
        self.release_held(cx, conn);
    }

    /// Continues without a shard whose gateway keeps the connection for the next leader.
    fn on_interrupted(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId) {
        let Some(connection) = self.connections.get_mut(conn) else { return };
        if let Some(attachment) = connection.attachment(shard) {
            attachment.is_marked = false;
        }
        if shard != connection.home() {
            return;
        }
        cx.host.notice(conn, Notice::Interrupted);
        // A barrier stays behind the writes that the next leader will get.
        let has_writes = connection.waits_for.contains(&shard)
            || self.paths.get(shard).is_some_and(|path| path.gateway.holds_write(conn));
        connection.is_home_drained = !has_writes;
        let can_end =
            |number: &u64| connection.gathers.get(number).is_some_and(|gather| gather.can_end());
        let ended: Vec<u64> = connection.gathers.keys().copied().filter(can_end).collect();
        let need_not_wait = |pending: &PendingRequest| {
            let waiter = &pending.waiter;
            let is_barrier =
                matches!(waiter, Waiter::Hold(HoldReason::Barrier | HoldReason::Move(_)));
            pending.shard == shard
                && ((is_barrier && !has_writes)
                    || matches!(waiter, Waiter::Any(..))
                    || matches!(waiter, Waiter::Part(number, _) if ended.contains(number)))
        };
        for pending in connection.take_pending_if(need_not_wait) {
            self.fail(cx, conn, pending, false);
        }
        self.leave_direct_routes(cx, conn);
    }

    /// Handles the end of an attachment. `was_executing` is `false` if the shard has refused the
    /// connection, so that its requests had no effect.
    fn on_lost(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId, was_executing: bool) {
        let Some(connection) = self.connections.get_mut(conn) else { return };
        if !connection.is_attached(shard) {
            return;
        }
        let is_home = shard == connection.home();
        let routing = connection.routing;
        let is_logged_in = connection.login.as_ref().is_some_and(|login| !login.must_authenticate);
        let is_lost_login =
            |pending: &PendingRequest| pending.shard == shard && pending.is_essential && !is_home;
        let is_served = connection.attachments.iter().any(|attachment| {
            attachment.shard != shard && self.paths.is_available(attachment.shard)
        });
        let can_continue = match connection.kind {
            ConnectionKind::Proxy => true,
            ConnectionKind::Closing => false,
            ConnectionKind::Plain | ConnectionKind::Resumable if is_home => {
                routing.works_without_home && is_logged_in && is_served
            }
            ConnectionKind::Plain | ConnectionKind::Resumable if shard == connection.entry => {
                is_logged_in && !connection.pending.iter().any(is_lost_login)
            }
            ConnectionKind::Plain | ConnectionKind::Resumable => true,
        };
        if !can_continue {
            let is_counted = shard != ShardId::META
                && connection.attachment(shard).is_some_and(|attachment| attachment.is_resumable);
            self.closed += u64::from(
                was_executing && !is_counted && connection.kind != ConnectionKind::Closing,
            );
            connection.attachments.retain(|attachment| attachment.shard != shard);
            self.paths.disconnect(cx, shard, conn);
            return self.close(cx, conn);
        }
        let is_restored = match connection.kind {
            ConnectionKind::Proxy => connection.mirrors.contains(&shard),
            ConnectionKind::Plain | ConnectionKind::Resumable | ConnectionKind::Closing => {
                is_home || shard == ShardId::META || connection.mirrors.contains(&shard)
            }
        };
        if shard == connection.entry {
            connection.entry = ShardId::META;
        }
        let has_partitions = is_home || shard != ShardId::META;
        let is_affected = match connection.kind {
            // Only the pulls of a local client end without a reply.
            ConnectionKind::Proxy => is_restored,
            ConnectionKind::Plain | ConnectionKind::Resumable | ConnectionKind::Closing => {
                routing.works_without_home || routing.receives_consumer_output
            }
        };
        if was_executing && has_partitions && is_affected {
            self.paths.emit(cx, conn, Output::Notice(Notice::Interrupted));
        }
        self.detach(
            cx,
            shard,
            conn,
            if was_executing { DetachReason::Failed } else { DetachReason::Refused },
        );
        if is_restored {
            self.attach_later(cx, shard, conn);
        }
        if is_home {
            self.leave_direct_routes(cx, conn);
        }
    }

    /// Makes a connection attach when a shard is available, but not at once.
    pub(super) fn attach_later(&mut self, cx: &Context<'_>, shard: ShardId, conn: ConnId) {
        let at = cx.now.instant + RECONNECT_DELAY;
        if let Some(path) = self.paths.get_mut(shard) {
            path.detached.push_back(conn);
            path.retry_at.get_or_insert(at);
            self.poll_again_at(at);
        }
    }

    /// Removes a connection from a shard, and repeats or fails its requests in flight there.
    fn detach(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId, end: DetachReason) {
        let Some(connection) = self.connections.get_mut(conn) else { return };
        connection.attachments.retain(|attachment| attachment.shard != shard);
        let has_waiting = connection.waiting_bytes > 0;
        connection.unflushed.retain(|other| *other != shard || has_waiting);
        let lost = connection.take_pending_if(|pending| pending.shard == shard);
        let can_repeat = end == DetachReason::Failed;
        self.paths.disconnect(cx, shard, conn);
        self.update_suspension(cx, conn);
        let mut repeated = Vec::new();
        for mut pending in lost {
            self.state_bytes -= pending.copy_bytes();
            let copy = pending.copy.take().filter(|_| can_repeat && pending.hops < HOPS_MAX);
            let Some((request, _)) = copy else {
                self.fail(cx, conn, pending, end != DetachReason::Refused);
                continue;
            };
            let PendingRequest { mut waiter, hops, is_query, is_essential, .. } = pending;
            // The message of a session may be stored twice, so its repetition is like a first attempt.
            if let (&Waiter::Session(id), false) = (&waiter, is_query || is_essential) {
                waiter = Waiter::Repeated(id);
            }
            let outgoing = OutgoingRequest::for_waiter(waiter, *request);
            repeated.push(OutgoingRequest { hops: hops + 1, is_essential, ..outgoing });
        }
        if !repeated.is_empty() {
            self.repeat(cx, shard, conn, repeated);
        }
    }

    /// Ends a request in flight whose reply will not arrive, or is not waited for.
    fn fail(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        pending: PendingRequest,
        is_unknown: bool,
    ) {
        let PendingRequest { shard, waiter, is_query, .. } = pending;
        let reply = match waiter {
            Waiter::Any(id, request) if !self.paths.is_available(shard) => {
                return self.send_to_any(cx, conn, id, *request);
            }
            Waiter::Adopt => return,
            // The subscription is sent again with the next attachment.
            Waiter::Subscribe(..) => Reply::Subscribed,
            _ if is_unknown && !is_query => Reply::Error(RequestError::UnknownOutcome),
            Waiter::None
            | Waiter::Session(_)
            | Waiter::Unacknowledged(_)
            | Waiter::Repeated(_)
            | Waiter::Part(..)
            | Waiter::Any(..)
            | Waiter::Move
            | Waiter::Hold(_) => Reply::Error(RequestError::ShardUnavailable),
        };
        self.complete(cx, shard, conn, waiter, reply);
    }
}

/// Reports the streams that a shard other than the home does not know as unavailable.
fn mark_unknown_streams(reply: &mut Reply) {
    if let Reply::Streams(streams) = reply {
        for stream in
            streams.iter_mut().filter(|outcome| outcome.error == Some(RequestError::NotFound))
        {
            stream.error = Some(RequestError::ShardUnavailable);
        }
    }
}
