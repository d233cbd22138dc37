//! Handles the output of the gateways: replies, notices, and the loss of a shard.
//!
//! A connection logs in on its entry shard. It is attached to each shard that it uses, which adopts
//! its login. A mirror is a further shard with a copy of its subscriptions. A proxy is a connection
//! that stands for a local client. The glossary in `ARCHITECTURE.md` has the other terms.

use std::time::Duration;

use broker_api::{
    ConnId, Login, Notice, Reply, Request, RequestError, RequestId, ShardId, ShardNotice,
    log_client,
};

use super::ShardRouter;
use super::backlog::Hold;
use super::connection::{Connection, ConnectionKind, Identity, Status};
use super::path::{Context, Event, QueuedEvent};
use super::request::{HOPS_MAX, OutgoingRequest, PendingRequest, Waiter};
use crate::destination::can_be_split;
use crate::worker::Output;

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

/// The effect of a request that ends without its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    None,
    /// The shard may have executed the request.
    Unknown,
}

impl ShardRouter {
    #[inline]
    pub(super) fn handle_events(&mut self, cx: &mut Context<'_>) {
        while let Some(QueuedEvent { shard, conn, event }) = self.paths.events.pop_front() {
            if self.connections.get(conn).is_some() {
                if let Some(event) = self.delay_output(shard, conn, event) {
                    self.on_connection_event(cx, shard, conn, event);
                }
            } else {
                self.on_internal_event(cx, shard, conn, event);
            }
        }
    }

    /// Handles an event that the gateway of `shard` has produced for a connection.
    #[inline]
    fn on_connection_event(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        event: Event,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        match event {
            Event::Output(Output::Reply(id, reply)) => self.on_reply(cx, shard, conn, id, reply),
            Event::Output(Output::Notice(notice)) => {
                if connection.shards.is_attached(shard) {
                    self.on_notice(cx, shard, conn, notice);
                }
            }
            Event::Output(delivery @ Output::Delivery(_)) => self.paths.emit(cx, conn, delivery),
            Event::Suspended(is_suspended) => {
                if let Some(attachment) = connection.shards.attachment_mut(shard) {
                    attachment.is_suspended = is_suspended;
                }
                self.update_suspension(cx, conn);
            }
            Event::RateLimit(limits) => {
                // Accept limits only from the shard of the login (`entry`) and from the home.
                if shard == connection.entry || shard == connection.home() {
                    cx.worker.set_rate_limit(conn, &limits);
                }
            }
            // Before the login, a refusal concerns the client itself. After it, treat the refusal
            // as the loss of this one shard.
            Event::Refused if connection.login().is_none() => cx.worker.on_refused(conn),
            Event::Refused => self.on_lost(cx, shard, conn, DetachReason::Refused),
        }
    }

    /// Matches a shard's reply with its pending request. Completes the request, or redirects it if
    /// the shard has returned it with [`Reply::Moved`].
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
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        connection.observe_reply(shard, &mut reply);

        let pending = connection.take_pending(id);
        self.state_bytes -= pending.as_ref().map_or(0, PendingRequest::copy_bytes);
        let (waiter, hops, is_essential) = match pending {
            Some(PendingRequest { waiter, hops, is_essential, .. }) => (waiter, hops, is_essential),
            // A shard uses this id to return a request that was sent without one.
            None if id == RequestId::NONE => (Waiter::None, 0, false),
            // The request has already been failed or repeated.
            None => return,
        };

        match reply {
            // The shard has returned the request, so redirect it. A part of a split request may
            // cover partitions that are now on different shards. It cannot be redirected as a
            // whole, so `Moved` is its final reply.
            Reply::Moved(to, request)
                if !(matches!(waiter, Waiter::Part(..)) && can_be_split(&request)) =>
            {
                // Reset this waiter, because `transmit` derives it from the request again.
                let waiter =
                    if let Waiter::Unacknowledged(_) = waiter { Waiter::None } else { waiter };
                let outgoing = OutgoingRequest::for_waiter(waiter, *request);
                let outgoing = OutgoingRequest { hops, is_essential, ..outgoing };
                self.on_moved(cx, shard, conn, to, outgoing);
            }
            reply => self.complete(cx, shard, conn, waiter, reply),
        }
    }

    /// Passes the final reply of a request to `waiter`: the session, a split request, or the step
    /// of the router that has sent the request.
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
            // The session expects no reply to this publish, so report a denial as a notice.
            Waiter::Unacknowledged(to)
                if matches!(reply, Reply::Error(RequestError::PermissionDenied)) =>
            {
                self.paths.emit(cx, conn, Output::Notice(Notice::PublishDenied(*to)));
            }
            Waiter::None | Waiter::Unacknowledged(_) => {}
            Waiter::Session(id) => self.reply_to_session(cx, conn, id, reply),
            Waiter::Repeated(id) => {
                // Report every error as an unknown outcome, because the first attempt may have
                // succeeded.
                if let Reply::Error(error) = &mut reply {
                    *error = RequestError::UnknownOutcome;
                }
                self.paths.emit(cx, conn, Output::Reply(id, reply));
            }
            Waiter::Part(number, index) => self.on_part(cx, conn, number, index, reply),
            Waiter::Subscribe(id, number) => self.on_subscribe_reply(cx, conn, id, number, reply),
            Waiter::Any(id, _) => {
                // Only the home can tell that a stream does not exist. The other shards have a copy
                // of its catalog, which can be behind.
                if self.connections.get(conn).is_some_and(|connection| connection.home() != shard) {
                    report_unknown_streams_as_unavailable(&mut reply);
                }
                self.paths.emit(cx, conn, Output::Reply(id, reply));
            }

            // The remaining requests are the router's own.
            Waiter::Adopt if matches!(reply, Reply::Done) => {}
            Waiter::Adopt => self.on_adoption_failed(cx, shard, conn, &reply),
            Waiter::Login => self.on_login_reply(cx, conn),
            Waiter::Barrier => self.on_barrier_reply(cx, conn),
            Waiter::Stage => self.on_stage_reply(cx, shard, conn, &reply),
        }
    }

    /// Closes a connection whose login is still unknown. A kernel describes it before it replies.
    fn on_login_reply(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        if self.connections.get_known(conn).is_some_and(|connection| connection.login().is_none()) {
            self.close(cx, conn);
        }
    }

    fn on_subscribe_reply(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        id: Option<RequestId>,
        number: u32,
        reply: Reply,
    ) {
        if let Some(connection) = self.connections.get_mut(conn)
            && let Some(position) =
                connection.subscriptions.unconfirmed.iter().position(|pending| *pending == number)
        {
            connection.subscriptions.unconfirmed.remove(position);
        }

        if matches!(reply, Reply::Error(_)) {
            self.forget_subscription(cx, conn, number);
        }
        if let Some(id) = id {
            self.paths.emit(cx, conn, Output::Reply(id, reply));
        }
    }

    /// Ends the attachment to a shard that has not accepted the connection's login.
    fn on_adoption_failed(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        reply: &Reply,
    ) {
        let is_home =
            self.connections.get(conn).is_some_and(|connection| connection.home() == shard);
        if is_home && let Reply::Error(error) = reply {
            if matches!(error, RequestError::PermissionDenied) {
                self.paths.emit(cx, conn, Output::Notice(Notice::Kicked));
            } else if let Some(suppressed) = self.log.admit(cx.now.unix_ms) {
                log_client!(WARN, cx.worker.client(conn), %shard, suppressed, "a shard has refused a connection: {error}");
            }
        }

        let is_unknown = matches!(reply, Reply::Error(RequestError::UnknownOutcome));
        let reason = if is_unknown { DetachReason::Failed } else { DetachReason::Refused };
        self.on_lost(cx, shard, conn, reason);
    }

    /// Handles the notices that are meant for the router, and passes the others to the session.
    fn on_notice(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId, notice: Notice) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let is_home = shard == connection.home();
        let is_proxy = connection.kind == ConnectionKind::Proxy;

        let is_for_session = match notice {
            Notice::BrokerClosed => {
                self.on_lost(cx, shard, conn, DetachReason::Failed);
                false
            }
            Notice::Interrupted => {
                self.on_interrupted(cx, shard, conn);
                false
            }
            Notice::Shard(notice) => {
                self.on_shard_notice(cx, shard, conn, *notice);
                return;
            }
            Notice::ConsumerCancelled(number) => {
                if is_home {
                    self.forget_subscription(cx, conn, number);
                }
                is_home
            }
            Notice::PublishingBlocked(_)
            | Notice::PermissionsReduced(_)
            | Notice::ReportClient
            | Notice::ShareSuspended => is_home,
            Notice::SessionTakenOver
            | Notice::LameDuck
            | Notice::Draining
            | Notice::Throttled(_)
            | Notice::PublishDenied(_)
            | Notice::Kicked
            | Notice::SlowReceiver
            | Notice::Interest(_)
            | Notice::LinkReopened(_)
            | Notice::BrokersChanged => true,
        };

        // Pass nothing on for a proxy, because its local client gets notices from its own kernel.
        if is_for_session && !is_proxy {
            cx.worker.notice(conn, notice);
        }
    }

    /// Handles a notice that a shard has addressed to the router. The session never sees it.
    fn on_shard_notice(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        notice: ShardNotice,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        match notice {
            ShardNotice::Login(login) => {
                let logs_in_on_shard =
                    shard == connection.entry && connection.kind != ConnectionKind::Proxy;
                if logs_in_on_shard {
                    self.on_login(cx, conn, login);
                }
            }
            ShardNotice::LoginRefused(label) => cx.worker.on_login(conn, label),
            ShardNotice::Direct(notice) => self.on_direct_notice(cx, conn, notice),
            ShardNotice::PartitionMoved => self.on_partition_moved(cx, conn),
            // The gateway takes these notices, unless the connection ends with its leader anyway.
            ShardNotice::Carried(_) | ShardNotice::UnsentRetained(_) | ShardNotice::Queue(_) => {}
            // These concern only the router's own connections: shard channels and watchers.
            ShardNotice::Pipe(_) | ShardNotice::Placement { .. } => {}
        }
    }

    /// Records the login of a connection, and releases the requests that have waited for it. The
    /// connection's other shards get the login too, or are detached if the tenant has changed.
    fn on_login(&mut self, cx: &mut Context<'_>, conn: ConnId, mut login: Login) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        // The worker keeps the label, and `adopt` takes it from there.
        let label = std::mem::take(&mut login.label);
        cx.worker.on_login(conn, label);
        if let Some(old) = connection.login() {
            keep_client_names(&mut login, old);
        }

        if connection.login() == Some(&login) {
            return;
        }
        let has_new_tenant = connection.login().is_some_and(|old| old.tenant != login.tenant);

        connection.identity = Identity::Known(login);
        // Each shard must learn the new identity of the publisher before the next publish.
        connection.shards.forget_introductions();

        let entry = connection.entry;
        let attached = connection.shards.attached();
        let other_shards: Vec<_> = attached.filter(|shard| *shard != entry).collect();
        if has_new_tenant {
            // Drop the subscriptions and the other attachments, which belong to the former tenant.
            connection.shards.clear_mirrors();
            let numbers: Vec<_> = connection.subscriptions.recorded.keys().copied().collect();
            for number in numbers {
                self.forget_subscription(cx, conn, number);
            }
            for shard in other_shards {
                self.detach(cx, shard, conn, DetachReason::TenantChanged);
            }
        } else {
            for shard in other_shards {
                self.adopt(cx, shard, conn);
            }
        }

        self.leave_direct_routes(cx, conn);
        self.end_hold(cx, conn, Hold::Login);
    }

    /// Handles the loss of a shard's leader for a connection that the gateway will restore on the
    /// next one. If the shard is the home, notifies the session and ends the requests that need
    /// not wait.
    fn on_interrupted(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        if let Some(attachment) = connection.shards.attachment_mut(shard) {
            // The next leader must also learn the identity of the publisher.
            attachment.is_publisher_introduced = false;
        }
        if shard != connection.home() {
            return;
        }

        cx.worker.notice(conn, Notice::Interrupted);
        // Find out whether writes wait for the next leader. If so, keep the barriers waiting too,
        // because that leader can still redirect those writes to other shards.
        let has_writes = connection.shards.has_queued(shard)
            || self.paths.get(shard).is_some_and(|path| path.gateway.holds_write(conn));
        connection.is_home_drained = !has_writes;

        for pending in Self::take_requests_to_end(connection, shard, has_writes) {
            self.fail(cx, conn, pending, Effect::None);
        }
        self.leave_direct_routes(cx, conn);
    }

    /// Removes the pending requests that need not wait for the next leader of `home`. `has_writes`
    /// tells whether writes of the connection wait for it.
    fn take_requests_to_end(
        connection: &mut Connection,
        home: ShardId,
        has_writes: bool,
    ) -> Vec<PendingRequest> {
        // These split requests can be answered from the replies of their other shards.
        let can_end =
            |number: &u64| connection.gathers.get(number).is_some_and(|gather| gather.can_end());
        let answerable_splits: Vec<u64> =
            connection.gathers.keys().copied().filter(can_end).collect();

        connection.take_pending_if(|pending| {
            let waiter = &pending.waiter;
            let is_barrier = matches!(waiter, Waiter::Barrier);
            let can_use_any_shard = matches!(waiter, Waiter::Any(..));
            let is_optional_part =
                matches!(waiter, Waiter::Part(number, _) if answerable_splits.contains(number));
            pending.shard == home
                && ((is_barrier && !has_writes) || can_use_any_shard || is_optional_part)
        })
    }

    /// Handles the end of an attachment, after which the connection either closes or continues.
    fn on_lost(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        reason: DetachReason,
    ) {
        let Some(connection) = self.connections.get_known(conn) else { return };
        if !connection.shards.is_attached(shard) {
            return;
        }
        if self.can_continue_without(connection, shard) {
            self.continue_without(cx, shard, conn, reason);
        } else {
            self.close_after_loss(cx, shard, conn, reason);
        }
    }

    fn can_continue_without(&self, connection: &Connection, shard: ShardId) -> bool {
        let is_logged_in = connection.login().is_some_and(|login| !login.must_authenticate);
        match connection.kind {
            _ if connection.status == Status::Failed => false,
            ConnectionKind::Proxy => true,
            ConnectionKind::Plain | ConnectionKind::Resumable if shard == connection.home() => {
                let mut others = connection.shards.attached().filter(|other| *other != shard);
                let has_other_shard = others.any(|other| self.paths.is_available(other));
                connection.routing.works_without_home && is_logged_in && has_other_shard
            }
            ConnectionKind::Plain | ConnectionKind::Resumable if shard == connection.entry => {
                let loses_essential_request = connection
                    .pending
                    .iter()
                    .any(|pending| pending.shard == shard && pending.is_essential);
                is_logged_in && !loses_essential_request
            }
            ConnectionKind::Plain | ConnectionKind::Resumable => true,
        }
    }

    /// Closes a connection that cannot continue without a shard.
    fn close_after_loss(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        reason: DetachReason,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        // Count the closed connection once. A data shard's gateway counts its resumable ones
        // itself.
        let is_counted_by_gateway =
            shard != ShardId::META && connection.shards.is_restored_on(shard);
        let was_open = connection.status != Status::Failed;
        if reason == DetachReason::Failed && was_open && !is_counted_by_gateway {
            self.closed += 1;
        }

        connection.shards.entry(shard).detach();
        self.paths.disconnect(cx, shard, conn);
        self.close(cx, conn);
    }

    /// Detaches a connection from a lost shard, and tells its session if that concerns it.
    fn continue_without(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        reason: DetachReason,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let is_home = shard == connection.home();
        let is_interrupted = connection.is_interrupted_by_loss_of(shard);
        let must_attach_again = connection.gets_unrequested_output_from(shard);
        if shard == connection.entry {
            // Send future logins to the metadata shard instead.
            connection.entry = ShardId::META;
        }

        if reason == DetachReason::Failed && is_interrupted {
            self.paths.emit(cx, conn, Output::Notice(Notice::Interrupted));
        }

        self.detach(cx, shard, conn, reason);
        // A shard that only answers requests is attached by the next request for it.
        if must_attach_again {
            self.attach_later(cx, shard, conn);
        }
        if is_home {
            self.leave_direct_routes(cx, conn);
        }
    }

    /// Makes a connection attach when a shard is available, but not at once.
    pub(super) fn attach_later(&mut self, cx: &Context<'_>, shard: ShardId, conn: ConnId) {
        let at = cx.now.instant + RECONNECT_DELAY;
        let is_scheduled = self.schedule_attachment(shard, conn);
        if is_scheduled && let Some(path) = self.paths.get_mut(shard) {
            path.retry_at.get_or_insert(at);
            self.poll_again_at(at);
        }
    }

    /// Makes a connection attach when a shard is available. Returns `false` if the shard is unknown,
    /// or if the attachment exists or is scheduled already.
    pub(super) fn schedule_attachment(&mut self, shard: ShardId, conn: ConnId) -> bool {
        let Some(connection) = self.connections.get_known_mut(conn) else { return false };
        let Some(path) = self.paths.get_mut(shard) else { return false };
        let is_new = connection.shards.entry(shard).schedule();
        if is_new {
            path.detached.push_back(conn);
        }
        is_new
    }

    /// Removes a connection from a shard, and repeats or fails its requests in flight there.
    fn detach(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId, reason: DetachReason) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let used = connection.shards.entry(shard);
        used.detach();
        // The next barrier can skip this shard, unless a queued request may still be sent to it.
        used.is_unflushed &= used.queued > 0;
        let lost = connection.take_pending_if(|pending| pending.shard == shard);
        self.paths.disconnect(cx, shard, conn);
        self.update_suspension(cx, conn);

        // A shard that has refused the connection has executed none of its requests.
        let effect = if reason == DetachReason::Refused { Effect::None } else { Effect::Unknown };
        let mut repeated = Vec::new();
        for mut pending in lost {
            self.state_bytes -= pending.copy_bytes();
            let can_repeat = reason == DetachReason::Failed && pending.hops < HOPS_MAX;
            // Only a request of which a copy was kept can be repeated.
            match pending.copy.take() {
                Some((request, _)) if can_repeat => repeated.push(repetition_of(pending, *request)),
                Some(_) | None => self.fail(cx, conn, pending, effect),
            }
        }
        if !repeated.is_empty() {
            self.repeat(cx, shard, conn, repeated);
        }
    }

    /// Ends a request in flight whose reply will not arrive, or is not waited for.
    /// `effect` tells whether the shard may have executed it.
    fn fail(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        pending: PendingRequest,
        effect: Effect,
    ) {
        let PendingRequest { shard, waiter, is_query, .. } = pending;
        let reply = match waiter {
            // Any shard can answer this request, so try another one.
            Waiter::Any(id, request) if !self.paths.is_available(shard) => {
                return self.send_to_any(cx, conn, id, *request);
            }
            // Ignore a failed adoption, because the attachment has already ended.
            Waiter::Adopt => return,
            // Report success, because the next attachment sends the subscription again.
            Waiter::Subscribe(..) => Reply::Subscribed,
            // The request may have changed something, so do not report it as not executed.
            _ if effect == Effect::Unknown && !is_query => {
                Reply::Error(RequestError::UnknownOutcome)
            }
            Waiter::None
            | Waiter::Session(_)
            | Waiter::Unacknowledged(_)
            | Waiter::Repeated(_)
            | Waiter::Part(..)
            | Waiter::Any(..)
            | Waiter::Login
            | Waiter::Barrier
            | Waiter::Stage => Reply::Error(RequestError::ShardUnavailable),
        };
        self.complete(cx, shard, conn, waiter, reply);
    }
}

/// Keeps the client's names if a new login lacks them, because shard 0 does not store them.
fn keep_client_names(login: &mut Login, old: &Login) {
    if login.identity.is_none() && login.unverified_user.is_empty() {
        login.client.clone_from(&old.client);
        login.unverified_user.clone_from(&old.unverified_user);
    }
}

/// Returns the next attempt of a request whose shard has failed.
fn repetition_of(pending: PendingRequest, request: Request) -> OutgoingRequest {
    let PendingRequest { mut waiter, hops, is_query, is_essential, .. } = pending;
    // The message of a session, which is essential, may be stored twice. So its repetition is like
    // a first attempt.
    if let Waiter::Session(id) = waiter
        && !is_query
        && !is_essential
    {
        waiter = Waiter::Repeated(id);
    }
    OutgoingRequest { hops: hops + 1, is_essential, ..OutgoingRequest::for_waiter(waiter, request) }
}

/// Reports the streams that a shard other than the home does not know as unavailable.
fn report_unknown_streams_as_unavailable(reply: &mut Reply) {
    if let Reply::Streams(streams) = reply {
        for stream in
            streams.iter_mut().filter(|outcome| outcome.error == Some(RequestError::NotFound))
        {
            stream.error = Some(RequestError::ShardUnavailable);
        }
    }
}
