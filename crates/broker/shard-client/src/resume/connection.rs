//! The state of one connection, and the steps that restore it on the next leader.
//!
//! ```text
//! Active --leader is gone--> Waiting -> LoggingIn -> SelectingTenant -> Reclaiming
//!    ^                                                                      |
//!    '-- Releasing <- Delayed <- Subscribing <- LimitingPrefetch <- Attaching
//! ```
//!
//! The state consists of the effects that replies have confirmed, and of the requests without a reply. Restoring
//! the first and then repeating the second therefore gives the state that the session expects.
//!
//! A held request waits on this node until the next leader can take it. A handover is a planned
//! change of the leader. It can carry the connection's queue state to the next leader, where the
//! connection reclaims that state with `carried_key`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use broker_api::{
    AccessRequest, AttachSession, Authenticate, ClientLabel, ConnId, Credentials, DeliveryTag,
    LeafLinkRequest, LoggedClient, Notice, Published, QueueRequest, Reply, Request, RequestError,
    RequestId, SendRetained, SessionClaim, SessionRequest, Settle, Settlement, ShardRequest,
    Subscribe, SubscriptionGroup, WriteRequest,
};
use bytes::Bytes;

use super::requests::{
    EncodedRequest, Recovery, is_answered_promptly, is_unconfirmed, is_urgent, needs_reply,
    outlives_connection, request_memory,
};
use super::tags::Tags;
use crate::client::Client;
use crate::worker::{Output, WorkerSink};

/// The memory of a subscription apart from its request, and of the first node of their map.
const SUBSCRIPTION_BYTES: usize = 64;
const SUBSCRIPTIONS_BYTES: usize = 256;

/// The capacity that an empty queue keeps.
const IDLE_CAPACITY: usize = 16;

/// A request with the id under which the brokers get it.
pub(crate) type NumberedRequest = (Option<RequestId>, Request);

/// The progress of a connection. Its session's requests are held unless it is `Active`, and
/// during a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Active,
    /// No brokers know the connection.
    Waiting,
    LoggingIn {
        is_sent: bool,
    },
    SelectingTenant {
        is_sent: bool,
    },
    /// The connection takes over the queue state that a handover has carried.
    Reclaiming {
        is_sent: bool,
    },
    Attaching {
        is_sent: bool,
    },
    /// The prefetch limits from this id on have yet to be sent.
    LimitingPrefetch(u32),
    /// The subscriptions from this number on have yet to be sent.
    Subscribing(u32),
    /// The connection gives the other subscribers time to come back before it publishes.
    Delayed,
    /// The held requests are being sent.
    Releasing,
    /// The connection is about to close, and its requests are dropped.
    Failed,
}

impl Phase {
    /// Returns `true` until the leader has accepted the login and the session.
    #[inline]
    pub(super) fn is_restoring(self) -> bool {
        matches!(
            self,
            Self::LoggingIn { .. }
                | Self::SelectingTenant { .. }
                | Self::Reclaiming { .. }
                | Self::Attaching { .. }
        )
    }
}

/// The reason why a connection cannot continue, and the notice that closes it.
pub(super) type Failure = (&'static str, Notice);

/// The session that a connection is attached to, or the leaf link that it has opened.
#[derive(Debug)]
enum Attachment {
    None,
    /// The leader has stored no claim, so the next one cannot know whose session it is.
    Unclaimed,
    Claimed(EncodedRequest),
    Link(EncodedRequest),
}

/// The form in which the leader keeps the session of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SessionStorage {
    /// There is no session, or the leader has it only in memory.
    Memory,
    /// It is stored, although it ends with its connection. Only a handover keeps it exactly.
    UntilDisconnect,
    Durable,
}

/// A queue consumer, or a subscription that is not durable.
#[derive(Debug)]
struct SavedSubscription {
    request: EncodedRequest,
    /// It is a subscription with acknowledgements, so its client relies on getting every message.
    has_acks: bool,
    is_shared: bool,
}

impl SavedSubscription {
    fn memory(&self) -> usize {
        SUBSCRIPTION_BYTES + self.request.len()
    }
}

#[derive(Debug)]
struct SentRequest {
    /// The id that the brokers know.
    number: u64,
    /// The id that the session knows.
    id: Option<RequestId>,
    recovery: Recovery,
    /// A handover waits for the reply.
    is_prompt: bool,
    bytes: usize,
}

impl SentRequest {
    fn is_last_message(&self) -> bool {
        matches!(self.recovery, Recovery::LastMessage)
    }
}

#[derive(Debug)]
struct HeldRequest {
    id: Option<RequestId>,
    request: Request,
    /// An earlier leader may have executed the request.
    is_repeat: bool,
    bytes: usize,
}

/// A connection that can survive a failover.
#[derive(Debug)]
pub(super) struct ResumableConnection {
    pub(super) client: Client,
    /// The names of the client once it has closed. Until then, the worker has them.
    pub(super) label: ClientLabel,
    pub(super) phase: Phase,
    /// The generation of the brokers that know the connection.
    pub(super) generation: Option<u64>,
    /// The end of the wait for a leader, from an interruption until the connection is active again.
    pub(super) deadline: Option<Instant>,
    /// The session has ended, and the connection only has to send its last requests.
    pub(super) is_closed: bool,
    pub(super) is_paused: bool,
    /// The brokers or the shard connection have suspended the requests.
    pub(super) is_suspended: bool,
    /// The requests are suspended because too many are held.
    pub(super) is_full: bool,
    /// The connection only logs in on this shard.
    pub(super) has_other_home: bool,
    /// The driver has reported the client, so the next leader needs that report too.
    pub(super) has_reported: bool,
    pub(super) tags: Tags,
    /// The key of the queue state that a handover has carried, until it is reclaimed.
    pub(super) carried_key: Option<u64>,
    /// A mechanism with several steps has state on the leader.
    is_challenged: bool,
    /// The router has sent [`ShardRequest::PublishDirectly`].
    publishes_directly: bool,
    login: Option<EncodedRequest>,
    /// The request with which the client has selected a tenant after its login.
    tenant: Option<EncodedRequest>,
    attachment: Attachment,
    session_storage: SessionStorage,
    /// The size of each prefetch limit, by its id.
    prefetch_limits: BTreeMap<u32, u32>,
    subscriptions: BTreeMap<u32, SavedSubscription>,
    /// In ascending order of their numbers.
    sent: VecDeque<SentRequest>,
    held: VecDeque<HeldRequest>,
    last_number: u64,
    /// The memory of the subscriptions and of the sent requests.
    saved_bytes: usize,
    pub(super) queued_bytes: usize,
}

impl ResumableConnection {
    pub(super) fn new(client: Client, generation: u64) -> Self {
        Self {
            client,
            label: ClientLabel::default(),
            phase: Phase::Active,
            generation: Some(generation),
            deadline: None,
            is_closed: false,
            is_paused: false,
            is_suspended: false,
            is_full: false,
            has_other_home: false,
            has_reported: false,
            tags: Tags::default(),
            carried_key: None,
            is_challenged: false,
            publishes_directly: false,
            login: None,
            tenant: None,
            attachment: Attachment::None,
            session_storage: SessionStorage::Memory,
            prefetch_limits: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            sent: VecDeque::new(),
            held: VecDeque::new(),
            last_number: 0,
            saved_bytes: 0,
            queued_bytes: 0,
        }
    }

    /// Returns the approximate memory in bytes.
    #[inline]
    pub(super) fn memory(&self) -> usize {
        let attachment = match &self.attachment {
            Attachment::Claimed(request) | Attachment::Link(request) => request.len(),
            Attachment::None | Attachment::Unclaimed => 0,
        };
        let subscription_map = if self.subscriptions.is_empty() { 0 } else { SUBSCRIPTIONS_BYTES };

        size_of::<Self>()
            + attachment
            + self.login.as_ref().map_or(0, EncodedRequest::len)
            + self.tenant.as_ref().map_or(0, EncodedRequest::len)
            + self.prefetch_limits.len() * SUBSCRIPTION_BYTES
            + subscription_map
            + self.sent.capacity() * size_of::<SentRequest>()
            + self.saved_bytes
            + self.queued_bytes
            + self.tags.memory()
    }

    /// Prepares a request of the session for sending, and records what a failover needs to know
    /// about it. Returns the request to send, with this connection's own number in place of `id`.
    pub(super) fn send(&mut self, id: Option<RequestId>, mut request: Request) -> NumberedRequest {
        if let Request::Shard(shard_request) = &mut request
            && let ShardRequest::EndRead(read) = &mut **shard_request
        {
            *read = self.id_at_brokers(*read);
        }
        self.record_immediate_effect(&request);

        // A request whose reply neither the session nor this node needs is not tracked.
        if id.is_none() && !needs_reply(&request) {
            return (None, request);
        }

        // Ask for a claim, with which the next leader can verify that the session is ours.
        if let Request::Session(SessionRequest::Attach(attach)) = &mut request {
            attach.claim = Some(SessionClaim::New);
        }
        let has_session = matches!(self.attachment, Attachment::Unclaimed | Attachment::Claimed(_));
        let recovery = Recovery::of(&request, has_session);
        self.track_until_reply(id, recovery, request)
    }

    /// Translates the session's id of a request in flight into the id that the brokers know. If the
    /// request is not in flight, the result is 0, which matches none.
    fn id_at_brokers(&self, session_id: RequestId) -> RequestId {
        let sent = self.sent.iter().find(|sent| sent.id == Some(session_id));
        RequestId(sent.map_or(0, |sent| sent.number))
    }

    /// Records those changes of the state to restore that count as soon as a request is sent.
    /// [`Self::record_effect`] records those that need its reply.
    #[inline]
    fn record_immediate_effect(&mut self, request: &Request) {
        if let Request::Shard(shard_request) = request {
            self.publishes_directly |= matches!(**shard_request, ShardRequest::PublishDirectly);
        } else if let Request::Queue(QueueRequest::SetPrefetch { prefetch_id, size }) = request {
            self.prefetch_limits.insert(*prefetch_id, *size);
        } else if let Request::Write(WriteRequest::PublishAtomic(atomic)) = request {
            atomic.settlements.iter().for_each(|settle| self.tags.forget(&settle.tags));
        }
        self.forget_cancelled(request);
    }

    /// Gives a request the next number, and keeps its recovery until the reply arrives.
    fn track_until_reply(
        &mut self,
        id: Option<RequestId>,
        recovery: Recovery,
        request: Request,
    ) -> NumberedRequest {
        let bytes = recovery.memory();
        self.saved_bytes += bytes;
        self.last_number += 1;
        let number = self.last_number;
        let is_prompt = is_answered_promptly(&request);
        self.sent.push_back(SentRequest { number, id, recovery, is_prompt, bytes });
        (Some(RequestId(number)), request)
    }

    /// Keeps a cancelled consumer from being restored, even if the request is only held. It could
    /// otherwise take messages that its session no longer wants.
    #[inline]
    fn forget_cancelled(&mut self, request: &Request) {
        if let Request::Queue(QueueRequest::Cancel(number)) = request {
            self.remove_subscription(*number);
        }
    }

    /// Returns `true` if a handover must wait for the reply to a request of this connection.
    pub(super) fn awaits_prompt_reply(&self) -> bool {
        self.sent.iter().any(|sent| sent.is_prompt)
    }

    pub(super) fn holds_write(&self) -> bool {
        self.held.iter().any(|held| broker::is_routed_write(&held.request))
    }

    /// Returns `true` if a client waits for a held request.
    pub(super) fn is_urgent(&self) -> bool {
        self.held.iter().any(|held| is_urgent(held.id, &held.request))
    }

    /// Returns `true` while the restored login has yet to be followed by the choice of its tenant.
    pub(super) fn is_between_tenants(&self) -> bool {
        self.tenant.is_some() && matches!(self.phase, Phase::LoggingIn { .. })
    }

    /// Returns `true` if the protocol has state on this shard that only a handover keeps.
    pub(super) fn needs_handover(&self) -> bool {
        self.client.routing.needs_handover && !self.has_other_home
    }

    /// Keeps a request of the session until the connection is restored.
    pub(super) fn hold(&mut self, id: Option<RequestId>, mut request: Request) {
        self.forget_cancelled(&request);
        // The session can have made the request before it learned of the interruption.
        if self.phase == Phase::Waiting && !self.tags.has_carried {
            remove_transient_tags(&mut request);
        }
        let bytes = request_memory(&request);
        self.queued_bytes += bytes;
        self.held.push_back(HeldRequest { id, request, is_repeat: false, bytes });
    }

    pub(super) fn hold_first(&mut self, id: Option<RequestId>, request: Request) {
        let bytes = request_memory(&request);
        self.queued_bytes += bytes;
        self.held.push_front(HeldRequest { id, request, is_repeat: true, bytes });
    }

    fn retain_held(&mut self, mut keep: impl FnMut(&HeldRequest) -> bool) {
        self.held.retain(|held| {
            let is_kept = keep(held);
            if !is_kept {
                self.queued_bytes -= held.bytes;
            }
            is_kept
        });
    }

    /// Returns `true` for a request that has no effect and only asks whether the earlier ones
    /// without a reply have been executed, while none of them is held. A ping makes such a request.
    pub(super) fn is_idle_barrier(&self, request: &Request) -> bool {
        matches!(
            request,
            Request::Session(SessionRequest::LimitSubscription { number: u32::MAX, .. })
        ) && self.held.iter().all(|held| held.id.is_some())
    }

    /// Handles a reply, and passes what the session must get to `output`.
    pub(super) fn on_reply(
        &mut self,
        RequestId(number): RequestId,
        reply: Reply,
        output: &mut impl FnMut(Output),
    ) -> Result<(), Failure> {
        let position = self.sent.binary_search_by_key(&number, |sent| sent.number).ok();
        let answered = position.and_then(|position| self.sent.remove(position));
        // Ignore the reply to a request that an interruption or a failure has already ended.
        let Some(SentRequest { id, recovery, bytes, .. }) = answered else { return Ok(()) };
        debug_assert!(self.saved_bytes >= bytes, "a sent request is charged until its reply");
        self.saved_bytes -= bytes;
        if self.sent.is_empty() {
            self.sent.shrink_to(IDLE_CAPACITY);
        }

        match recovery {
            Recovery::Repeat(request) => self.record_effect(*request, &reply),
            Recovery::Fail | Recovery::Close | Recovery::LastMessage => {}
            Recovery::Login(client) => self.on_login(client, &reply),
            Recovery::Attach(attach) => self.on_attached(*attach, &reply),
            // The remaining requests are the node's own. They have no `id`, so the session gets no
            // reply.
            Recovery::RestoreLogin => return self.on_login_restored(&reply),
            Recovery::RestoreTenant => {
                if !matches!(reply, Reply::Done) {
                    return Err(("the leader has refused its tenant", Notice::BrokerClosed));
                }
                self.phase = Phase::Reclaiming { is_sent: false };
            }
            Recovery::Reclaim => {
                // A closed connection only has to send its last requests.
                if !matches!(reply, Reply::Done) && !self.is_closed {
                    return Err(("the leader no longer has its queues", Notice::BrokerClosed));
                }
                self.carried_key = None;
                self.phase = Phase::Attaching { is_sent: false };
            }
            Recovery::RestoreSession => return self.on_session_restored(&reply, output),
            Recovery::RestoreLink => {
                let Reply::LinkOpened(opened) = reply else {
                    return Err(("the leader has refused its leaf link", Notice::BrokerClosed));
                };
                output(Output::Notice(Notice::LinkReopened(opened)));
                self.phase = Phase::LimitingPrefetch(0);
                return Ok(());
            }
            Recovery::RestoreSubscription(number) => {
                return self.on_subscription_restored(number, &reply, output);
            }
        }

        if let Some(id) = id {
            output(Output::Reply(id, reply));
        }
        Ok(())
    }

    /// Records how an answered request has changed the state that a failover must restore: the
    /// login, the tenant, the session and the subscriptions.
    fn record_effect(&mut self, request: Request, reply: &Reply) {
        match (&request, reply) {
            (Request::Session(SessionRequest::Unsubscribe(number)), _) => {
                self.remove_subscription(*number);
            }
            (Request::Session(SessionRequest::Detach(_)), _) => self.attachment = Attachment::None,
            // Another shard has verified the login, and this one has adopted the connection.
            (Request::Shard(shard_request), Reply::Done)
                if matches!(**shard_request, ShardRequest::Adopt(_)) =>
            {
                self.login = Some(EncodedRequest::new(&request));
            }
            (Request::Access(AccessRequest::SelectTenant(_)), Reply::Done) => {
                self.tenant = Some(EncodedRequest::new(&request));
            }
            (Request::Queue(QueueRequest::Consume(consume)), Reply::Subscribed) => {
                let request = EncodedRequest::new(&request);
                let saved = SavedSubscription { request, has_acks: false, is_shared: false };
                self.add_subscription(consume.number, saved);
            }
            (Request::Session(SessionRequest::Link(_)), Reply::LinkOpened(_)) => {
                self.attachment = Attachment::Link(EncodedRequest::new(&request));
            }
            (Request::Session(SessionRequest::Link(link_request)), Reply::Subscribed) => {
                if let LeafLinkRequest::Subscribe(subscribe) = &**link_request {
                    let request = EncodedRequest::new(&request);
                    let saved = SavedSubscription { request, has_acks: false, is_shared: false };
                    self.add_subscription(subscribe.number, saved);
                }
            }
            _ => {}
        }

        // This case is outside the match, because it consumes the request.
        if let Request::Session(SessionRequest::Subscribe(subscribe)) = request
            && matches!(reply, Reply::Subscribed)
        {
            self.on_subscribed(subscribe);
        }
    }

    /// Records a subscription that the leader has accepted, in place of any with its number.
    fn on_subscribed(&mut self, mut subscribe: Subscribe) {
        let number = subscribe.number;
        if subscribe.durable {
            // The leader stores it with the session.
            self.remove_subscription(number);
        } else {
            // The client must not get the retained messages again after a failover.
            subscribe.send_retained = SendRetained::Never;
            let has_acks = subscribe.manual_ack;
            let is_shared = matches!(
                subscribe.group,
                Some(SubscriptionGroup::Share(_) | SubscriptionGroup::Queue)
            );
            let request = EncodedRequest::new(&SessionRequest::Subscribe(subscribe).into());
            self.add_subscription(number, SavedSubscription { request, has_acks, is_shared });
        }
    }

    fn add_subscription(&mut self, number: u32, saved: SavedSubscription) {
        self.remove_subscription(number);
        self.saved_bytes += saved.memory();
        self.subscriptions.insert(number, saved);
    }

    pub(super) fn remove_subscription(&mut self, number: u32) {
        if let Some(saved) = self.subscriptions.remove(&number) {
            self.saved_bytes -= saved.memory();
        }
    }

    /// Handles the new leader's reply to the request that restores a subscription or a consumer.
    fn on_subscription_restored(
        &mut self,
        number: u32,
        reply: &Reply,
        output: &mut impl FnMut(Output),
    ) -> Result<(), Failure> {
        let is_denied = matches!(reply, Reply::Error(RequestError::PermissionDenied));
        let is_queue_deleted = matches!(reply, Reply::Error(RequestError::NotFound));
        let is_shared = self.subscriptions.get(&number).is_some_and(|saved| saved.is_shared);

        if is_denied && is_shared && self.tags.has_carried {
            // The leader continues a carried shared subscription when its permission returns.
            output(Output::Notice(Notice::ShareSuspended));
        } else if is_denied || (is_queue_deleted && self.tags.has_carried) {
            self.remove_subscription(number);
            output(Output::Notice(Notice::ConsumerCancelled(number)));
        } else if !matches!(reply, Reply::Subscribed) {
            return Err(("the leader has refused a subscription", Notice::BrokerClosed));
        }
        Ok(())
    }

    fn on_login(&mut self, client: Bytes, reply: &Reply) {
        self.is_challenged = matches!(reply, Reply::Challenge(_));
        if let Reply::Authenticated(authenticated) = reply
            && let Some(login) = &authenticated.login
        {
            let request = Authenticate::new(Credentials::Verified(login.clone()), client);
            self.login =
                Some(EncodedRequest::new(&Request::Access(AccessRequest::Authenticate(request))));
        }
    }

    /// Keeps the request that restores the session, unless the leader has refused to attach it.
    fn on_attached(&mut self, attach: AttachSession, reply: &Reply) {
        let Reply::SessionAttached(attached) = reply else { return };
        let Some(number) = attached.claim else {
            self.attachment = Attachment::Unclaimed;
            return;
        };

        self.session_storage = match (attach.expiry.is_durable(), attached.present) {
            (true, _) => SessionStorage::Durable,
            (false, true) => SessionStorage::UntilDisconnect,
            (false, false) => SessionStorage::Memory,
        };
        let claim = Some(SessionClaim::Replay(number));
        let attach = AttachSession { clean: false, claim, ..attach };
        let request = Request::Session(SessionRequest::Attach(attach));
        self.attachment = Attachment::Claimed(EncodedRequest::new(&request));
    }

    fn on_login_restored(&mut self, reply: &Reply) -> Result<(), Failure> {
        if matches!(reply, Reply::Error(RequestError::PermissionDenied)) {
            return Err(("its login is no longer valid", Notice::Kicked));
        }
        if !matches!(reply, Reply::Authenticated(_) | Reply::Done) {
            return Err(("the leader has refused its login", Notice::BrokerClosed));
        }
        self.phase = Phase::SelectingTenant { is_sent: false };
        Ok(())
    }

    /// Handles the new leader's reply to the request that attaches the session again. On success,
    /// answers the held publishes that were already executed, and starts the next phase.
    fn on_session_restored(
        &mut self,
        reply: &Reply,
        output: &mut impl FnMut(Output),
    ) -> Result<(), Failure> {
        if matches!(reply, Reply::Error(RequestError::Locked)) {
            return Err(("another connection has its session", Notice::SessionTakenOver));
        }
        let attached = if let Reply::SessionAttached(attached) = reply
            && attached.claim.is_some()
        {
            attached
        } else {
            return Err(("the leader has refused the claim of its session", Notice::BrokerClosed));
        };

        // Without its stored session, such a subscription can have missed messages.
        let needs_cursors = self.subscriptions.values().any(|it| it.has_acks && !it.is_shared);
        if needs_cursors && !attached.present {
            return Err(("the leader does not have its clean session", Notice::BrokerClosed));
        }
        if attached.present && self.session_storage == SessionStorage::Memory {
            self.session_storage = SessionStorage::UntilDisconnect;
        }

        // Do not repeat a publish that an earlier leader has executed: answer it here instead. Its
        // receipt, the row that it writes to the session's state, shows whether that has happened.
        let rows: BTreeMap<_, _> = attached.state.iter().map(|(key, value)| (key, value)).collect();
        self.retain_held(|held| {
            let Request::Publish(publish) = &held.request else { return true };
            let receipt = publish.extras.session_state.as_ref();
            let is_stored =
                held.is_repeat && receipt.is_some_and(|(key, value)| rows.get(key) == Some(&value));
            if is_stored && let Some(id) = held.id {
                output(Output::Reply(id, Reply::Published(Published { matched: 1, queues: 0 })));
            }
            !is_stored
        });

        self.phase = Phase::LimitingPrefetch(0);
        Ok(())
    }

    /// Returns the reason if the connection cannot continue with another leader.
    fn check_resumable(&self, is_planned: bool) -> Result<(), Failure> {
        let is_handshake =
            |sent: &SentRequest| matches!(sent.recovery, Recovery::Login(_) | Recovery::Attach(_));
        let has_clean_subscriptions = self.session_storage == SessionStorage::UntilDisconnect
            || self.subscriptions.values().any(|saved| saved.has_acks);
        let reason = if self.is_challenged || self.sent.iter().any(is_handshake) {
            "its handshake was not complete"
        } else if self.needs_handover() && !is_planned {
            "its protocol continues only after a planned handover"
        } else if self.sent.iter().any(|sent| matches!(sent.recovery, Recovery::Close)) {
            "a message in flight could be neither acknowledged nor repeated"
        } else if matches!(self.attachment, Attachment::Unclaimed) {
            "its session has no stored claim"
        } else if has_clean_subscriptions && !is_planned {
            "it has a QoS 1 or 2 subscription without a durable session"
        } else {
            return Ok(());
        };
        Err((reason, Notice::BrokerClosed))
    }

    /// Handles the loss of the brokers: holds the requests in flight again, or fails them.
    /// `is_planned` tells whether the brokers have completed a handover.
    pub(super) fn interrupt(
        &mut self,
        is_planned: bool,
        output: &mut impl FnMut(Output),
    ) -> Result<(), Failure> {
        self.check_resumable(is_planned)?;
        self.phase = Phase::Waiting;
        output(Output::Notice(Notice::Interrupted));

        self.hold_or_fail_sent(output);
        // A durable session gets its deliveries again instead, as on a new connection.
        self.tags.has_carried = is_planned && self.session_storage != SessionStorage::Durable;
        if !self.tags.has_carried {
            self.carried_key = None;
            // Transient messages are lost with the leader, and the next one reuses their tags.
            for held in &mut self.held {
                remove_transient_tags(&mut held.request);
            }
        }

        // Repeat the acknowledgements that may not be durable. Put them ahead of the other held
        // requests, which can include the writes that make them durable.
        let in_doubt = self.take_acks_in_doubt();
        let tags = self.tags.interrupt(in_doubt);
        if !tags.is_empty() {
            let settle = Settle { tags, outcome: Settlement::Ack };
            self.hold_first(None, Request::Session(SessionRequest::Settle(settle)));
        }

        // Before anything else, tell the next leader that this connection publishes directly.
        if self.publishes_directly {
            self.hold_first(None, Request::Shard(Box::new(ShardRequest::PublishDirectly)));
        }
        Ok(())
    }

    /// Puts the repeatable requests in flight in front of the held ones, in their order. Answers
    /// the others with `UnknownOutcome`.
    fn hold_or_fail_sent(&mut self, output: &mut impl FnMut(Output)) {
        let mut repeated = Vec::new();
        for SentRequest { id, recovery, bytes, .. } in std::mem::take(&mut self.sent) {
            self.saved_bytes -= bytes;
            if let Recovery::Repeat(request) = recovery {
                repeated.push((id, request));
            } else if let Some(id) = id {
                output(Output::Reply(id, Reply::Error(RequestError::UnknownOutcome)));
            }
        }
        for (id, request) in repeated.into_iter().rev() {
            self.hold_first(id, *request);
        }
    }

    /// Returns the tags that the held requests acknowledge. Removes the held settlements, except
    /// for those of carried deliveries, for rejections, for discards, and for those whose reply
    /// the session awaits.
    fn take_acks_in_doubt(&mut self) -> Vec<DeliveryTag> {
        let mut in_doubt = Vec::new();
        for held in &mut self.held {
            if let Request::Session(SessionRequest::PutState(put)) = &held.request {
                in_doubt.extend(&put.settled);
            }
            if let Request::Session(SessionRequest::Settle(settle)) = &mut held.request {
                if settle.outcome == Settlement::Ack {
                    in_doubt.extend(&settle.tags);
                }
                let is_kept = matches!(settle.outcome, Settlement::Reject | Settlement::Discard);
                if held.id.is_none() && !is_kept {
                    settle.tags.retain(|tag| self.tags.is_carried(tag));
                }
            }
        }

        self.retain_held(|held| {
            let Request::Session(SessionRequest::Settle(settle)) = &held.request else {
                return true;
            };
            held.id.is_some() || !settle.tags.is_empty()
        });
        in_doubt
    }

    /// Returns the next request that restores the connection. `None` means that it has to wait, or
    /// that it is active.
    pub(super) fn next_request(&mut self) -> Result<Option<NumberedRequest>, Failure> {
        // The loop skips the phases that have nothing to restore.
        loop {
            let (request, recovery) = match self.phase {
                Phase::LoggingIn { is_sent: false } => {
                    let Some(login) = &self.login else {
                        self.phase = Phase::SelectingTenant { is_sent: false };
                        continue;
                    };
                    self.phase = Phase::LoggingIn { is_sent: true };
                    (login.decode(), Recovery::RestoreLogin)
                }
                Phase::SelectingTenant { is_sent: false } => {
                    let Some(tenant) = &self.tenant else {
                        self.phase = Phase::Reclaiming { is_sent: false };
                        continue;
                    };
                    self.phase = Phase::SelectingTenant { is_sent: true };
                    (tenant.decode(), Recovery::RestoreTenant)
                }
                Phase::Reclaiming { is_sent: false } => {
                    let Some(key) = self.carried_key else {
                        self.phase = Phase::Attaching { is_sent: false };
                        continue;
                    };
                    self.phase = Phase::Reclaiming { is_sent: true };
                    (Some(ShardRequest::Reclaim(key).into()), Recovery::Reclaim)
                }
                Phase::Attaching { is_sent: false } => {
                    let (request, recovery) = match &self.attachment {
                        Attachment::Claimed(attach) => (attach, Recovery::RestoreSession),
                        // A closed link is not opened, because it could displace its successor.
                        Attachment::Link(open) if !self.is_closed => (open, Recovery::RestoreLink),
                        Attachment::None | Attachment::Unclaimed | Attachment::Link(_) => {
                            self.phase = Phase::LimitingPrefetch(0);
                            continue;
                        }
                    };
                    self.phase = Phase::Attaching { is_sent: true };
                    (request.decode(), recovery)
                }
                // This phase and the next restore one entry per call, beginning at the key `from`.
                Phase::LimitingPrefetch(from) => {
                    let Some((&prefetch_id, &size)) = self.prefetch_limits.range(from..).next()
                    else {
                        self.phase = Phase::Subscribing(0);
                        continue;
                    };
                    let next_id = prefetch_id.checked_add(1);
                    self.phase = next_id.map_or(Phase::Subscribing(0), Phase::LimitingPrefetch);
                    let request = QueueRequest::SetPrefetch { prefetch_id, size };
                    return Ok(Some((None, request.into())));
                }
                Phase::Subscribing(from) => {
                    let Some((&number, saved)) = self.subscriptions.range(from..).next() else {
                        self.phase = Phase::Delayed;
                        continue;
                    };
                    self.phase = number.checked_add(1).map_or(Phase::Delayed, Phase::Subscribing);
                    (saved.request.decode(), Recovery::RestoreSubscription(number))
                }
                Phase::Releasing => return Ok(self.release()),
                Phase::Active
                | Phase::Waiting
                | Phase::LoggingIn { is_sent: true }
                | Phase::SelectingTenant { is_sent: true }
                | Phase::Reclaiming { is_sent: true }
                | Phase::Attaching { is_sent: true }
                | Phase::Delayed
                | Phase::Failed => return Ok(None),
            };

            let request = request.ok_or(("its state cannot be decoded", Notice::BrokerClosed))?;
            return Ok(Some(self.track_until_reply(None, recovery, request)));
        }
    }

    /// Sends the first held request, or makes the connection active if there is none.
    fn release(&mut self) -> Option<NumberedRequest> {
        // A closed connection stays in this phase until its last messages have their replies.
        if self.held.is_empty() && self.awaits_last_message() {
            return None;
        }
        let Some(HeldRequest { id, request, bytes, .. }) = self.held.pop_front() else {
            debug_assert_eq!(self.queued_bytes, 0, "only held requests are charged as queued");
            self.phase = Phase::Active;
            self.deadline = None;
            self.held = VecDeque::new();
            return None;
        };
        self.queued_bytes -= bytes;

        // Ask for a reply to an unconfirmed message of a closed connection, so that the node can
        // report its loss. Its queue can have ended with the connection or the previous leader.
        let routing = &self.client.routing;
        if self.is_closed && routing.needs_handover && is_unconfirmed(&request, routing) {
            return Some(self.track_until_reply(None, Recovery::LastMessage, request));
        }
        Some(self.send(id, request))
    }

    /// Returns `true` if held messages need [`Recovery::LastMessage`].
    pub(super) fn holds_last_messages(&self) -> bool {
        let routing = &self.client.routing;
        routing.needs_handover
            && self.held.iter().any(|held| is_unconfirmed(&held.request, routing))
    }

    /// Takes the held settlements.
    pub(super) fn take_settlements(&mut self) -> Vec<Request> {
        let is_settle = |held: &HeldRequest| {
            matches!(held.request, Request::Session(SessionRequest::Settle(_)))
        };
        let (settlements, others): (VecDeque<_>, _) = self.held.drain(..).partition(is_settle);
        self.held = others;
        self.queued_bytes -= settlements.iter().map(|held| held.bytes).sum::<usize>();
        settlements.into_iter().map(|held| held.request).collect()
    }

    /// Returns the number of messages of a closed connection that wait for their replies.
    pub(super) fn last_messages_in_flight(&self) -> usize {
        self.sent.iter().filter(|sent| sent.is_last_message()).count()
    }

    /// Describes the client for a log line.
    pub(super) fn logged_client(&self, conn: ConnId, worker: &mut dyn WorkerSink) -> LoggedClient {
        if self.is_closed { self.label.at(Some(self.client.address)) } else { worker.client(conn) }
    }

    /// Returns `true` while a closed connection waits for the reply to one of its messages.
    pub(super) fn awaits_last_message(&self) -> bool {
        self.is_closed && self.sent.iter().any(SentRequest::is_last_message)
    }

    /// Returns `true` if the request with this id is a message of a closed connection.
    pub(super) fn is_last_message(&self, RequestId(number): RequestId) -> bool {
        self.is_closed
            && self.sent.iter().any(|sent| sent.number == number && sent.is_last_message())
    }

    /// Records that the session has ended. Returns `true` if the next leader must hear of it.
    pub(super) fn close(&mut self) -> bool {
        self.is_closed = true;
        // A restored consumer would take messages that nobody receives.
        while let Some(&number) = self.subscriptions.keys().next() {
            self.remove_subscription(number);
        }
        let routing = self.client.routing;
        self.retain_held(|held| outlives_connection(&held.request, held.id.is_some(), &routing));
        !self.held.is_empty()
            || self.carried_key.is_some()
            || matches!(self.attachment, Attachment::Claimed(_))
    }

    /// Takes the held requests.
    pub(super) fn take_held(&mut self) -> impl Iterator<Item = Request> + use<> {
        self.queued_bytes = 0;
        std::mem::take(&mut self.held).into_iter().map(|held| held.request)
    }

    /// Forgets the sent requests, whose replies are of no use any more.
    pub(super) fn forget_sent(&mut self) {
        self.saved_bytes -= self.sent.drain(..).map(|sent| sent.bytes).sum::<usize>();
    }

    /// Gives the connection up. Returns the number of lost messages that their sender will not repeat.
    pub(super) fn fail(&mut self) -> usize {
        self.phase = Phase::Failed;
        self.deadline = None;
        let in_flight = self.last_messages_in_flight();
        self.forget_sent();
        let held = self.take_held().filter(|request| is_unconfirmed(request, &self.client.routing));
        in_flight + held.count()
    }
}

/// Removes the transient messages of a lost leader from a request. Their tags will name others.
fn remove_transient_tags(request: &mut Request) {
    if let Request::Session(SessionRequest::Settle(settle)) = request {
        settle.tags.retain(|tag| tag.is_stable());
    } else if let Request::Write(WriteRequest::PublishAtomic(atomic)) = request {
        for settle in &mut atomic.settlements {
            settle.tags.retain(|tag| tag.is_stable());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transient_message_of_a_lost_leader_is_not_settled_with_the_next_one() {
        let client = Client::new(([10, 0, 0, 1], 5).into(), 1);
        let mut connection = ResumableConnection::new(client, 0);
        assert!(connection.interrupt(false, &mut |_: Output| {}).is_ok());
        let [stored, transient] = [0, u64::MAX].map(|offset| DeliveryTag { source: 1, offset });
        let settle = Settle { tags: vec![stored, transient], outcome: Settlement::Ack };
        connection.hold(None, Request::Session(SessionRequest::Settle(settle)));
        let Some(Request::Session(SessionRequest::Settle(held))) = connection.take_held().next()
        else {
            panic!("the settlement is not held");
        };
        assert_eq!(held.tags, [stored]);
    }
}
