//! A NATS client connection.
//!
//! ```text
//! Opened -> INFO     CONNECT, PUB, SUB, UNSUB -> requests     Deliveries -> MSG, HMSG
//! PING   -> PONG, after all earlier requests have completed
//! ```
//!
//! PONG is a barrier: all earlier operations of the client have been routed, and the deliveries
//! that they caused on this connection have been written. A PING that follows in-flight requests
//! therefore pauses reading until their replies arrive.

#[cfg(feature = "jetstream")]
mod jetstream;
#[cfg(feature = "mq9")]
mod mq9;
mod publishing;
#[cfg(feature = "jetstream")]
mod system;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

#[cfg(feature = "jetstream")]
use ::jetstream::{HeldAcks, JetStream};
use broker_api::{
    AccessRequest, Authenticate, Close, ConnectionType, Credentials, Delivery, Input, Notice, Now,
    Outbox, Peer, Reply, Request, RequestError, RequestId, Session, SessionRequest, SessionStats,
    Subscribe, SubscriptionGroup,
};
use bytes::{Bytes, BytesMut};
use model::filter::{Filter, WildcardScope};
use model::record::{Address, Exchange};
use model::render;
use nats_codec::{ClientDecoder, ClientOp, Connect, DecodeError, Limits, encode, headers};
use security::TenantName;

use crate::activity::Activity;
use crate::auth;
use crate::deliver::{Receiver, admit_single, unsubscribe};
use crate::info;
use crate::publish::SubjectReader;
use crate::subscriptions::{Exchanges, SubscriptionIds, Subscriptions};
use crate::user_limits::UserLimits;

/// The time within which a client must authenticate, if that is required. Otherwise a silent client
/// is closed only as a stale connection, as in nats-server.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The idle time after which the server sends PING.
const PING_INTERVAL: Duration = Duration::from_secs(120);

/// The number of unanswered PINGs after which the connection is stale.
const PINGS_OUT_MAX: u8 = 2;

/// Maximum size of the first line if it can have a user JWT, which lists the user's permissions.
const JWT_LINE_BYTES_MAX: usize = 16 * 1024;

/// The state of a NATS client connection.
#[derive(Debug)]
pub(crate) struct NatsSession {
    peer: Peer,
    /// The exchange for subjects that start with `$`.
    private: Exchange,
    decoder: ClientDecoder,
    options: Options,
    stage: Stage,
    subjects: SubjectReader,
    subscriptions: Subscriptions,
    /// The in-flight requests that need a reply, in submission order.
    pending: VecDeque<(RequestId, PendingReply)>,
    next_token: u64,
    /// Whether a PONG must be sent once `pending` is empty.
    pong_due: bool,
    /// Whether the broker is verifying credentials. No operation is read in the meantime.
    authenticating: bool,
    deadline: Instant,
    /// Whether an operation arrived in the current ping interval.
    active: bool,
    pings_out: u8,
    /// Whether the client has been told that the server is shutting down.
    lame_duck_sent: bool,
    /// Whether the connection has outlived a leader.
    was_interrupted: bool,
    activity: Activity,
    pub(crate) is_websocket: bool,
    /// Set if the client has logged in with a user JWT.
    user_limits: Option<Box<UserLimits>>,
    /// The tenant of the login, until the second INFO has announced it.
    tenant: TenantName,
    /// The number of `$SYS` requests and traces in flight. No operation is read in the meantime.
    system_calls: u8,
    /// The state of the JetStream API, once the client has used it.
    #[cfg(feature = "jetstream")]
    jetstream: Option<Box<JetStream>>,
    #[cfg(feature = "jetstream")]
    held_acks: HeldAcks,
    /// The calls to the mq9 service, once the client has used it.
    #[cfg(feature = "mq9")]
    mq9: Option<Box<mq9::Mq9Calls>>,
}

/// The options from CONNECT, or their defaults.
#[derive(Debug)]
struct Options {
    verbose: bool,
    pedantic: bool,
    echo: bool,
    headers: bool,
    no_responders: bool,
    /// Whether the client supports asynchronous INFO.
    async_info: bool,
}

impl From<&Connect> for Options {
    fn from(connect: &Connect) -> Self {
        Self {
            verbose: connect.verbose,
            pedantic: connect.pedantic,
            echo: connect.echo,
            headers: connect.headers,
            no_responders: connect.no_responders,
            async_info: connect.protocol >= 1,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// No operation has arrived yet.
    Initial,
    /// Operations have arrived, but CONNECT has not.
    Anonymous,
    /// CONNECT was accepted.
    Connected,
    /// The first PONG after CONNECT was sent, with the second INFO if the client supports it.
    InfoSent,
}

#[derive(Debug)]
enum PendingReply {
    /// A request that a PONG waits for. If it is a publish, the subject is kept for a permission
    /// error.
    Barrier(Option<Bytes>),
    /// The verification of the credentials in CONNECT.
    Authenticate,
    /// A publish with a reply subject, which gets a 503 status if it has no responders.
    Request { subject: Bytes, reply: Bytes },
    /// Like `Request`, and a stream that captures the message acknowledges it. `invalid` is the
    /// error of the acknowledgement if the message's headers are not valid for a stream.
    #[cfg(feature = "jetstream")]
    Capturable { subject: Bytes, reply: Bytes, invalid: Option<&'static ::jetstream::ErrorCode> },
    /// A `$SYS` request to `subject`, or without it a trace, whose response goes to `reply`.
    #[cfg(feature = "jetstream")]
    System { subject: Option<Bytes>, reply: Bytes },
    /// A subscription, which the broker can reject.
    Subscribe { number: u32, subject: Bytes, queue: Option<Bytes> },
    /// The removal of a subscription.
    Unsubscribe { number: u32 },
}

impl NatsSession {
    pub(crate) fn new(now: Now, peer: Peer, private: Exchange) -> Self {
        let timeout = if peer.auth_required { AUTHENTICATION_TIMEOUT } else { PING_INTERVAL };
        Self {
            peer,
            private,
            decoder: ClientDecoder::default(),
            options: Options::from(&Connect::default()),
            stage: Stage::Initial,
            subjects: SubjectReader::default(),
            subscriptions: Subscriptions::default(),
            pending: VecDeque::new(),
            next_token: 0,
            pong_due: false,
            authenticating: false,
            deadline: now.instant + timeout,
            active: false,
            pings_out: 0,
            lame_duck_sent: false,
            was_interrupted: false,
            activity: Activity::new(now),
            is_websocket: false,
            user_limits: None,
            tenant: TenantName::DEFAULT,
            system_calls: 0,
            #[cfg(feature = "jetstream")]
            jetstream: None,
            #[cfg(feature = "jetstream")]
            held_acks: HeldAcks::default(),
            #[cfg(feature = "mq9")]
            mq9: None,
        }
    }

    /// Handles the complete operations in the buffer, until one of them pauses reading.
    #[inline(never)]
    fn bytes(&mut self, now: Now, buffer: &mut BytesMut, out: &mut Outbox) -> Result<(), Close> {
        let size_limit = self.peer.node.limits.payload_limit();
        // Only CONNECT is valid before authentication, so no payload is buffered until then.
        let awaits_login = self.awaits_login();
        let payload_max = if awaits_login { 0 } else { size_limit.bytes };

        while !self.is_blocked() {
            let mut limits = Limits { payload_max, ..Limits::default() };
            if self.stage == Stage::Initial && self.peer.node.accepts_user_jwts {
                limits.control_line_max = JWT_LINE_BYTES_MAX;
            }

            match self.decoder.decode(buffer, &limits) {
                Ok(Some(op)) => self.operation(now, op, out)?,
                Ok(None) => break,
                Err(DecodeError::PayloadTooLarge) if awaits_login => {
                    return Err(close_with_error("Authorization Violation", out));
                }
                Err(error) => {
                    out.oversized = (error == DecodeError::PayloadTooLarge).then_some(size_limit);
                    return Err(close_on_decode_error(error, out));
                }
            }
        }
        Ok(())
    }

    /// Returns `true` if the client must authenticate and has not done so.
    fn awaits_login(&self) -> bool {
        self.peer.auth_required && !matches!(self.stage, Stage::Connected | Stage::InfoSent)
    }

    #[inline(always)]
    fn operation(&mut self, now: Now, op: ClientOp, out: &mut Outbox) -> Result<(), Close> {
        self.active = true;
        if self.awaits_login() && !matches!(op, ClientOp::Connect(_)) {
            return Err(close_with_error("Authorization Violation", out));
        }
        // If authentication is required, the initial deadline stays in effect.
        if self.stage == Stage::Initial && !self.peer.auth_required {
            self.stage = Stage::Anonymous;
            self.deadline = now.instant + PING_INTERVAL;
        }

        match op {
            ClientOp::Publish(op) => {
                self.activity.on_publish(now);
                self.publish(now, op, out)
            }
            ClientOp::Subscribe(op) => {
                self.subscribe(&op, out)?;
                #[cfg(feature = "jetstream")]
                self.start_snapshots(now, out);
                Ok(())
            }
            ClientOp::Unsubscribe(op) => {
                self.on_unsub(&op, out);
                self.ok_if_verbose(out);
                Ok(())
            }
            ClientOp::Connect(connect) => self.connect(&connect, out),
            ClientOp::Ping => {
                self.ping(out);
                Ok(())
            }
            ClientOp::Pong => {
                self.pings_out = 0;
                #[cfg(feature = "mq9")]
                if let Some(calls) = &mut self.mq9 {
                    calls.on_pong(out);
                }
                Ok(())
            }
            ClientOp::Ok => Ok(()),
            // As in nats-server, -ERR from a client closes the connection.
            ClientOp::Err(text) => Err(Close::Violation(format!(
                "the client reported an error: {}",
                String::from_utf8_lossy(&text)
            ))),
        }
    }

    /// Handles UNSUB, which ends a subscription now or after a number of messages.
    fn on_unsub(&mut self, op: &nats_codec::Unsubscribe, out: &mut Outbox) {
        // `end` returns the IDs if the subscription ends now, and otherwise stores `max`.
        if let Some(ids) = self.subscriptions.end(&op.sid, op.max.unwrap_or(0)) {
            self.unsubscribe(ids, out);
        } else if let Some((ids, remaining)) = self.subscriptions.group_limit(&op.sid) {
            // The broker chooses the member of a queue group, so it must know the limit.
            for number in ids.iter() {
                out.send_oneway(SessionRequest::LimitSubscription { number, remaining });
            }
        }
    }

    /// Handles CONNECT, which a client can repeat: applies its options, and starts the login.
    fn connect(&mut self, connect: &Connect, out: &mut Outbox) -> Result<(), Close> {
        if !(0..=1).contains(&connect.protocol) {
            return Err(close_with_error("invalid client protocol", out));
        }
        let headers = connect.headers && self.peer.node.allows_headers;
        if connect.no_responders && !headers {
            return Err(close_with_error("no responders requires headers support", out));
        }

        // A second CONNECT removes the existing subscriptions.
        for ids in self.subscriptions.clear() {
            unsubscribe(ids, out);
        }
        self.options = Options { headers, ..Options::from(connect) };
        self.activity.on_connect(connect);

        let connection = ConnectionType { is_leaf_node: false, is_websocket: self.is_websocket };
        let credentials = auth::credentials(&connect.text, &self.peer, connection)
            .ok_or_else(|| close_with_error("Authorization Violation", out))?;
        // A JetStream call is authorized once, so its later steps must not run as another user. A
        // connection therefore cannot give up a user JWT (which sets `user_limits`), or switch to
        // one after using JetStream.
        let has_jwt = matches!(credentials, Credentials::UserJwt(_));
        if self.user_limits.is_some() || (has_jwt && self.has_used_jetstream()) {
            return Err(close_with_error("Authorization Violation", out));
        }

        if !credentials.is_none() || self.peer.auth_required {
            let client = connect.text.name.clone().unwrap_or_default().into();
            self.authenticating = true;
            let request = AccessRequest::Authenticate(Authenticate::new(credentials, client));
            self.submit(PendingReply::Authenticate, Request::Access(request), out);
            return Ok(());
        }
        self.connected(out);
        Ok(())
    }

    fn has_used_jetstream(&self) -> bool {
        #[cfg(feature = "jetstream")]
        return self.jetstream.is_some();
        #[cfg(not(feature = "jetstream"))]
        false
    }

    fn connected(&mut self, out: &mut Outbox) {
        if self.stage != Stage::InfoSent {
            self.stage = Stage::Connected;
        }
        self.ok_if_verbose(out);
    }

    /// Returns `true` while reading is paused for a broker reply.
    #[inline]
    fn is_blocked(&self) -> bool {
        #[cfg(feature = "jetstream")]
        if self.jetstream.as_ref().is_some_and(|jetstream| jetstream.is_busy()) {
            return true;
        }
        #[cfg(feature = "mq9")]
        if self.mq9.as_ref().is_some_and(|calls| calls.is_busy()) {
            return true;
        }
        self.pong_due || self.authenticating || self.system_calls > 0
    }

    /// Handles SUB. A rejected subscription gets -ERR, and the connection stays open.
    fn subscribe(&mut self, op: &nats_codec::Subscribe, out: &mut Outbox) -> Result<(), Close> {
        let Ok(filter) = Filter::nats(&op.subject) else {
            encode::err(out.buffer(), "Invalid Subject");
            return Ok(());
        };
        if self.subscriptions.len() >= self.peer.node.limits.max_subscriptions {
            model::reached_limits::report("subscriptions per connection");
            encode::err(out.buffer(), "maximum subscriptions exceeded");
            return Ok(());
        }

        #[cfg(feature = "mq9")]
        if mq9::handles_subscription(&op.subject) {
            self.subscribe_mailbox(op, filter, out);
            return Ok(());
        }

        // A leading wildcard also matches private subjects. These start with `$`, and are on an
        // exchange (a namespace of subjects) that other protocols do not share.
        let has_leading_wildcard = filter.scope() != WildcardScope::All;
        let exchanges = if has_leading_wildcard { Exchanges::Both } else { Exchanges::One };
        let is_grouped = op.queue.is_some();
        let Some(ids) = self.subscriptions.add(&op.sid, filter.clone(), is_grouped, exchanges)
        else {
            // As in nats-server, a sid that is in use is not an error.
            self.ok_if_verbose(out);
            return Ok(());
        };

        let group =
            op.queue.as_ref().map(|name| SubscriptionGroup::Named(Bytes::copy_from_slice(name)));
        let no_local = !self.options.echo;
        let request = |number, exchange, filter| {
            Request::Session(SessionRequest::Subscribe(Subscribe {
                group: group.clone(),
                no_local,
                ..Subscribe::live(number, exchange, filter)
            }))
        };

        let number = ids.first();
        let is_private = op.subject.first() == Some(&b'$');
        let exchange = if is_private { self.private.clone() } else { Exchange::SHARED };
        let pending = PendingReply::Subscribe {
            number,
            subject: op.subject.clone(),
            queue: op.queue.clone(),
        };
        self.submit(pending, request(number, exchange, filter.clone()), out);

        // Only a subscription to both exchanges has a second ID.
        if let Some(private_number) = ids.second() {
            let filter = filter.with_scope(WildcardScope::All);
            out.send_oneway(request(private_number, self.private.clone(), filter));
        }
        self.ok_if_verbose(out);
        Ok(())
    }

    /// Removes a subscription after the broker confirms it. Messages that were already routed to it
    /// are still delivered.
    fn unsubscribe(&mut self, ids: SubscriptionIds, out: &mut Outbox) {
        if let Some(second) = ids.second() {
            out.send_oneway(SessionRequest::Unsubscribe(second));
        }
        let number = ids.first();
        self.submit(PendingReply::Unsubscribe { number }, SessionRequest::Unsubscribe(number), out);
    }

    /// Handles PING. The PONG is sent after all earlier requests have completed.
    fn ping(&mut self, out: &mut Outbox) {
        self.await_last_request(out);

        let is_in_cluster = self.peer.node.topology.get().is_some();
        if is_in_cluster && !self.awaits_login() {
            // Wait for a barrier too, because the earlier requests can go to several shards.
            self.submit(PendingReply::Barrier(None), broker_api::ShardRequest::Barrier, out);
        }

        self.pong_due = true;
        self.send_due_pong(out);
    }

    /// Makes the next PONG wait for the last request in the outbox, even if that is one-way.
    fn await_last_request(&mut self, out: &mut Outbox) {
        // JetStream and mq9 calls can wait for long, so a PONG does not wait for them.
        let last = out.requests.iter_mut().rev().find(|(id, _)| !id.is_some_and(is_api_call));
        // A one-way request has no reply to wait for, so the last one gets an id after all.
        if let Some((token, request)) = last
            && token.is_none()
        {
            let barrier = RequestId(self.next_token);
            self.next_token += 1;
            *token = Some(barrier);
            // Keep the subject of a publish, to name it in the error if it is denied.
            let subject = if let Request::Publish(publish) = request
                && let Address::Subject(_, subject) = &publish.to
            {
                Some(render::nats::to_bytes(subject))
            } else {
                None
            };
            self.pending.push_back((barrier, PendingReply::Barrier(subject)));
        }
    }

    /// Sends the PONG for a PING, if all earlier requests have completed.
    fn send_due_pong(&mut self, out: &mut Outbox) {
        #[cfg(feature = "mq9")]
        if self.mq9.as_ref().is_some_and(|calls| calls.delays_pong()) {
            return;
        }
        if self.pong_due && self.pending.is_empty() {
            self.pong(out);
        }
    }

    fn pong(&mut self, out: &mut Outbox) {
        self.pong_due = false;
        encode::pong(out.buffer());
        if self.stage == Stage::Connected {
            self.stage = Stage::InfoSent;
            if self.options.async_info {
                let tenant = std::mem::take(&mut self.tenant);
                encode::info(out.buffer(), &info::connect_info(&self.peer, &tenant));
            }
        }
    }

    fn submit(&mut self, pending: PendingReply, request: impl Into<Request>, out: &mut Outbox) {
        let token = RequestId(self.next_token);
        self.next_token += 1;
        self.pending.push_back((token, pending));
        out.send_request(token, request.into());
    }

    /// Handles the broker's reply to a request in `pending`. It also sends a PONG that has waited
    /// for this reply.
    fn reply(
        &mut self,
        now: Now,
        token: RequestId,
        reply: &Reply,
        out: &mut Outbox,
    ) -> Result<(), Close> {
        // The reply is almost always for the first entry.
        let index = self.pending.iter().position(|(id, _)| *id == token);
        let Some((_, pending)) = index.and_then(|index| self.pending.remove(index)) else {
            debug_assert!(false, "reply to unknown request {token:?}");
            return Ok(());
        };

        match pending {
            // Send nothing if the outcome is unknown. After a 503 status, the client would repeat a
            // request that may have taken effect.
            PendingReply::Request { .. } if is_unknown(reply) => {}
            #[cfg(feature = "jetstream")]
            PendingReply::Capturable { .. } if is_unknown(reply) => {}
            PendingReply::Barrier(Some(subject)) if is_denied(reply) => {
                publish_violation(&subject, out);
            }
            PendingReply::Barrier(_) => {}
            PendingReply::Authenticate => self.on_login_reply(now, reply, out)?,
            PendingReply::Request { subject, reply: to } => {
                self.on_request_routed(&subject, &to, reply, out);
            }
            #[cfg(feature = "jetstream")]
            PendingReply::Capturable { subject, reply: to, invalid } => {
                self.acknowledge(now, &subject, to, reply, invalid, out);
            }
            #[cfg(feature = "jetstream")]
            PendingReply::System { subject, reply: to } => {
                self.on_system_reply(now, subject.as_ref(), to, reply, out);
            }
            PendingReply::Unsubscribe { number } => {
                self.subscriptions.remove(number);
                #[cfg(feature = "mq9")]
                if let Some(calls) = &mut self.mq9 {
                    calls.on_unsubscribed(number, out);
                }
            }
            PendingReply::Subscribe { number, subject, queue } => {
                if let Reply::Error(error) = reply {
                    self.on_subscribe_rejected(number, &subject, queue.as_ref(), error, out);
                }
            }
        }

        self.send_due_pong(out);
        if self.pending.is_empty() {
            // Free the buffer so that idle connections use little memory.
            self.pending = VecDeque::new();
        }
        Ok(())
    }

    /// Completes CONNECT if the broker has accepted the credentials, and fails otherwise.
    fn on_login_reply(&mut self, now: Now, reply: &Reply, out: &mut Outbox) -> Result<(), Close> {
        let Reply::Authenticated(authenticated) = reply else {
            let is_at_limit = matches!(reply, Reply::Error(RequestError::Limit(_)));
            let text = if is_at_limit {
                "maximum connections exceeded"
            } else {
                "Authorization Violation"
            };
            encode::err(out.buffer(), text);
            return Err(Close::Rejected("authentication failed".to_owned()));
        };

        self.user_limits = UserLimits::of_login(authenticated, &mut self.peer);
        if let Some(login) = &authenticated.login {
            self.tenant = login.tenant.clone();
        }
        self.authenticating = false;
        self.deadline = now.instant + PING_INTERVAL;
        self.connected(out);
        Ok(())
    }

    /// Writes deliveries to the client.
    #[inline]
    fn on_deliveries(&mut self, now: Now, deliveries: &[Delivery], out: &mut Outbox) {
        self.activity.on_deliveries(now, deliveries.len());
        #[cfg(feature = "jetstream")]
        self.held_acks.on_deliveries(deliveries, !self.pending.is_empty());

        let receiver = Receiver { private: &self.private, headers: self.options.headers };
        // Record the reply subjects, because the user's JWT permits responses to them.
        if let Some(limits) = &mut self.user_limits
            && limits.answers_requests()
        {
            let mut reply = BytesMut::new();
            for delivery in deliveries {
                reply.clear();
                let has_reply = receiver.write_reply_subject(&delivery.message, &mut reply);
                if has_reply {
                    limits.on_request(now, &reply);
                }
            }
        }

        receiver.deliver(now, deliveries, &mut self.subscriptions, out);
    }

    /// Handles the broker's reply to a publish that has a reply subject.
    fn on_request_routed(&self, subject: &Bytes, to: &Bytes, reply: &Reply, out: &mut Outbox) {
        if is_denied(reply) {
            publish_violation(subject, out);
            return;
        }
        let served = matches!(reply, Reply::Published(published) if published.matched > 0);
        if !served {
            self.no_responders(subject, Some(to), out);
        }
    }

    /// Removes a subscription that the broker has rejected or canceled, and tells the client.
    fn on_subscribe_rejected(
        &mut self,
        number: u32,
        subject: &Bytes,
        queue: Option<&Bytes>,
        error: &RequestError,
        out: &mut Outbox,
    ) {
        let ids = self.subscriptions.remove(number);
        // Its counterpart on the private exchange can still be active in the broker.
        if let Some(second) = ids.and_then(SubscriptionIds::second) {
            out.send_oneway(SessionRequest::Unsubscribe(second));
        }

        if let RequestError::PermissionDenied = error {
            let queue = queue.map_or(String::new(), |queue| {
                format!(" using queue \"{}\"", String::from_utf8_lossy(queue))
            });
            let subject = String::from_utf8_lossy(subject);
            let text = format!("Permissions Violation for Subscription to \"{subject}\"{queue}");
            encode::err(out.buffer(), &text);
        } else {
            // The only other reason to reject a valid subscription is a limit.
            encode::err(out.buffer(), "maximum subscriptions exceeded");
        }
    }

    /// Sends a 503 status to the reply subject if the client enabled `no_responders`.
    fn no_responders(&self, subject: &Bytes, reply: Option<&Bytes>, out: &mut Outbox) {
        if !self.options.no_responders {
            return;
        }
        let Some(reply) = reply else { return };
        let Ok(inbox) = render::nats::parse(reply) else { return };
        let Some(sid) = self.subscriptions.for_reply(&inbox) else { return };
        let block = headers::no_responders(subject);
        if admit_single(sid.len(), block.len(), out) {
            encode::message(out.buffer(), reply, &sid, None, &block, b"");
        }
    }

    fn ok_if_verbose(&self, out: &mut Outbox) {
        if self.options.verbose {
            encode::ok(out.buffer());
        }
    }

    /// Handles the deadlines of JetStream, and then that of the login or of the next PING.
    fn timeout(&mut self, now: Now, out: &mut Outbox) -> Result<(), Close> {
        #[cfg(feature = "jetstream")]
        if let Some(api) = &mut self.jetstream {
            api.on_timeout(now);
        }
        #[cfg(feature = "jetstream")]
        while let Some(ack) = self.held_acks.take_due(now.instant) {
            self.respond(now, ack, out);
        }

        if now.instant < self.deadline {
            return Ok(());
        }
        if self.awaits_login() {
            encode::err(out.buffer(), "Authentication Timeout");
            return Err(Close::Timeout);
        }

        self.deadline = now.instant + PING_INTERVAL;
        if self.active {
            self.active = false;
            self.pings_out = 0;
        } else if self.pings_out >= PINGS_OUT_MAX {
            encode::err(out.buffer(), "Stale Connection");
            return Err(Close::Timeout);
        } else {
            self.pings_out += 1;
            encode::ping(out.buffer());
        }
        Ok(())
    }

    /// Returns `true` if the connection stays open when the broker cannot tell whether a request
    /// took effect. That is possible only after a failover. The client's request then times out.
    fn survives_unknown_outcome(&self, id: RequestId) -> bool {
        self.was_interrupted && self.can_abandon(id)
    }

    /// Returns `true` if the connection can continue without the result of a request.
    fn can_abandon(&self, id: RequestId) -> bool {
        #[cfg(feature = "jetstream")]
        if is_jetstream(id) {
            return self.jetstream.as_ref().is_none_or(|api| api.can_abandon(id));
        }
        is_api_call(id) || !self.authenticating
    }

    /// Tells the client once that it should reconnect elsewhere, if it supports asynchronous INFO.
    fn announce_lame_duck(&mut self, out: &mut Outbox) {
        let is_connected = matches!(self.stage, Stage::Connected | Stage::InfoSent);
        if is_connected && self.options.async_info && !self.lame_duck_sent {
            self.lame_duck_sent = true;
            encode::info(out.buffer(), &info::lame_duck(&self.peer));
        }
    }

    fn notice(&mut self, now: Now, notice: &Notice, out: &mut Outbox) -> Result<(), Close> {
        match notice {
            Notice::LameDuck => {
                self.announce_lame_duck(out);
                Ok(())
            }
            Notice::BrokersChanged => {
                // Send the new addresses. Before `InfoSent` that is unnecessary, because the INFO
                // that follows the first PONG has them.
                if self.stage == Stage::InfoSent && self.options.async_info && !self.lame_duck_sent
                {
                    encode::info(out.buffer(), &info::initial(&self.peer));
                }
                Ok(())
            }
            Notice::Draining => {
                #[cfg(feature = "jetstream")]
                if self.jetstream.is_some() {
                    self.with_jetstream(now, out, JetStream::on_shutdown);
                }
                self.announce_lame_duck(out);
                Err(Close::Draining)
            }
            Notice::BrokerClosed => Err(Close::Draining),
            Notice::ReportClient | Notice::ShareSuspended => Ok(()),
            // The leader is gone, and the connection continues with the next one.
            Notice::Interrupted => {
                #[cfg(feature = "jetstream")]
                if self.jetstream.is_some() {
                    self.with_jetstream(now, out, JetStream::on_interrupted);
                }
                self.was_interrupted = true;
                #[cfg(feature = "mq9")]
                if let Some(calls) = &mut self.mq9 {
                    calls.on_interrupted();
                }
                Ok(())
            }

            Notice::Kicked => {
                let has_expired =
                    self.user_limits.as_ref().is_some_and(|limits| limits.has_expired(now));
                let text = match has_expired {
                    true => "User Authentication Expired",
                    false => "User Authentication Revoked",
                };
                encode::err(out.buffer(), text);
                Err(Close::Rejected("disconnected by the server".to_owned()))
            }
            // Like nats-server, send no -ERR, because clients do not reconnect after one.
            Notice::SlowReceiver => Err(Close::Rejected("slow consumer".to_owned())),

            Notice::PublishDenied(address) => {
                if let Address::Subject(_, subject) = address {
                    publish_violation(&render::nats::to_bytes(subject), out);
                }
                Ok(())
            }
            // Like nats-server after a reload, report the subscription that lost its permission.
            Notice::ConsumerCancelled(number) => {
                if let Some(subscription) = self.subscriptions.get_mut(*number) {
                    let subject = subscription.subject();
                    let error = RequestError::PermissionDenied;
                    self.on_subscribe_rejected(*number, &subject, None, &error, out);
                }
                Ok(())
            }

            // Ignore these: a NATS connection has no broker session, and its messages are
            // transient.
            Notice::SessionTakenOver
            | Notice::Shard(_)
            | Notice::PublishingBlocked(_)
            | Notice::Interest(_)
            | Notice::LinkReopened(_)
            | Notice::Throttled(_)
            | Notice::PermissionsReduced(_) => Ok(()),
        }
    }
}

impl Session for NatsSession {
    fn handle(&mut self, now: Now, input: Input<'_>, out: &mut Outbox) -> Result<(), Close> {
        match input {
            Input::Opened => encode::info(out.buffer(), &info::initial(&self.peer)),
            Input::Bytes(buffer) => self.bytes(now, buffer, out)?,

            Input::Reply(id, Reply::Error(error @ RequestError::UnknownOutcome))
                if !self.survives_unknown_outcome(id) =>
            {
                // Send no -ERR, because clients do not reconnect after one.
                return Err(Close::Rejected(error.to_string()));
            }
            #[cfg(feature = "jetstream")]
            Input::Reply(id, reply) if is_jetstream(id) => {
                self.on_jetstream_reply(now, id, reply, out);
            }
            #[cfg(feature = "mq9")]
            Input::Reply(id, reply) if mq9::handles_reply(id) => {
                self.on_mq9_reply(now, id, reply, out)?;
            }
            Input::Reply(token, reply) => self.reply(now, token, &reply, out)?,

            Input::Deliveries(deliveries) => self.on_deliveries(now, deliveries, out),
            Input::Notice(notice) => self.notice(now, &notice, out)?,
            Input::Timeout => self.timeout(now, out)?,
            #[cfg(feature = "jetstream")]
            Input::End if self.jetstream.is_some() => {
                self.with_jetstream(now, out, JetStream::on_close)
            }
            Input::End => {}
        }

        if self.is_blocked() {
            out.pause();
        }
        Ok(())
    }

    fn deadline(&self) -> Option<Instant> {
        #[cfg(feature = "jetstream")]
        if let Some(at) = self
            .jetstream
            .iter()
            .filter_map(|api| api.deadline())
            .chain(self.held_acks.deadline())
            .min()
        {
            return Some(at.min(self.deadline));
        }
        Some(self.deadline)
    }

    fn client(&self) -> Option<broker_api::ClientDescription> {
        let is_connected = matches!(self.stage, Stage::Connected | Stage::InfoSent);
        (is_connected && !self.authenticating)
            .then(|| broker_api::ClientDescription::named(self.activity.name()))
    }

    fn stats(&self) -> Option<SessionStats> {
        Some(self.activity.stats(info::client_id(&self.peer), self.subscriptions.len()))
    }

    fn memory(&self) -> usize {
        #[cfg(feature = "jetstream")]
        let api = self.jetstream.as_ref().map_or(0, |api| size_of::<JetStream>() + api.memory())
            + self.held_acks.memory();
        #[cfg(not(feature = "jetstream"))]
        let api = 0;
        #[cfg(feature = "mq9")]
        let api = api + self.mq9.as_ref().map_or(0, |calls| calls.memory());
        api + self.subscriptions.memory()
            + self.activity.memory()
            + self.user_limits.as_ref().map_or(0, |limits| limits.memory())
            + self.pending.capacity() * size_of::<(RequestId, PendingReply)>()
    }
}

fn close_with_error(text: &str, out: &mut Outbox) -> Close {
    encode::err(out.buffer(), text);
    Close::Violation(text.to_owned())
}

/// Returns `true` if a request belongs to a call of the JetStream API.
#[cfg(feature = "jetstream")]
fn is_jetstream(id: RequestId) -> bool {
    JetStream::handles_reply(id)
}

#[cfg(not(feature = "jetstream"))]
fn is_jetstream(_: RequestId) -> bool {
    false
}

/// Returns `true` if a request belongs to a call of the JetStream API or of mq9.
fn is_api_call(id: RequestId) -> bool {
    #[cfg(feature = "mq9")]
    if mq9::handles_reply(id) {
        return true;
    }
    is_jetstream(id)
}

fn is_denied(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(RequestError::PermissionDenied))
}

fn is_unknown(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(RequestError::UnknownOutcome))
}

/// Sends nats-server's error for a denied publish.
fn publish_violation(subject: &[u8], out: &mut Outbox) {
    let subject = String::from_utf8_lossy(subject);
    encode::err(out.buffer(), &format!("Permissions Violation for Publish to \"{subject}\""));
}

fn close_on_decode_error(error: DecodeError, out: &mut Outbox) -> Close {
    encode::err(out.buffer(), error.text());
    Close::Violation(error.to_string())
}
