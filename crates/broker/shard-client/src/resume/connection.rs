//! The state of one connection, and the steps that restore it on the next leader.
//!
//! ```text
//!  Active --leader is gone--> Waiting --leader is back--> Restoring --last held request--> Active
//!                                ^------leader is gone-------'
//! ```
//!
//! Each of these states can end in `Failed`. What a connection has told its leader consists of the
//! effects that replies have confirmed, and of the requests without a reply. Restoring the first and
//! then repeating the second therefore gives the state that the session expects.

use std::collections::BTreeMap;
use std::time::Instant;

use broker_api::{
    ClientLabel, ConnId, DeliveryTag, LoggedClient, Notice, Published, QueueRequest, Reply,
    Request, RequestError, RequestId, SessionClaim, SessionRequest, Settle, Settlement,
    ShardRequest,
};

use super::queue_client::QueueClient;
use super::queues::{HeldRequest, HeldRequests, SentRequest, SentRequests};
use super::requests::{
    Recovery, doubt_refusal, is_unconfirmed, is_urgent, needs_reply, outlives_connection,
};
use super::saved::{Attachment, SavedState, SessionStorage};
use super::tags::Tags;
use crate::client::Client;
use crate::worker::{Output, WorkerSink};

/// A request with the id under which the brokers get it.
pub(crate) type NumberedRequest = (Option<RequestId>, Request);

/// The relation of a connection to the brokers. Its session's requests are held unless it is
/// `Active`, and during a handover.
///
/// A generation identifies the brokers that know the connection. A deadline is the end of its wait
/// for a leader, which a further interruption does not extend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Active {
        generation: u64,
    },
    Waiting {
        deadline: Instant,
    },
    Restoring {
        generation: u64,
        deadline: Instant,
        phase: Phase,
    },
    /// The connection is about to close, and its requests are dropped.
    Failed {
        generation: Option<u64>,
    },
}

impl State {
    #[inline]
    pub(super) fn generation(self) -> Option<u64> {
        match self {
            Self::Active { generation } | Self::Restoring { generation, .. } => Some(generation),
            Self::Failed { generation } => generation,
            Self::Waiting { .. } => None,
        }
    }

    /// Returns the deadline, which exists from an interruption until the connection is active again.
    #[inline]
    pub(super) fn deadline(self) -> Option<Instant> {
        match self {
            Self::Waiting { deadline } | Self::Restoring { deadline, .. } => Some(deadline),
            Self::Active { .. } | Self::Failed { .. } => None,
        }
    }

    #[inline]
    pub(super) fn phase(self) -> Option<Phase> {
        if let Self::Restoring { phase, .. } = self { Some(phase) } else { None }
    }

    #[inline]
    pub(super) fn is_active(self) -> bool {
        matches!(self, Self::Active { .. })
    }

    pub(super) fn is_interrupted(self) -> bool {
        self.deadline().is_some()
    }

    /// Returns `true` until the next leader has accepted the login and the session.
    #[inline]
    pub(super) fn is_in_handshake(self) -> bool {
        matches!(
            self.phase(),
            Some(
                Phase::LoggingIn { .. }
                    | Phase::SelectingTenant { .. }
                    | Phase::Reclaiming { .. }
                    | Phase::Attaching { .. }
            )
        )
    }
}

/// The phases of a restoration, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    LoggingIn {
        is_sent: bool,
    },
    SelectingTenant {
        is_sent: bool,
    },
    /// The connection takes over its queue state, which a handover has carried or this node has recorded.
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
}

/// The session on this node that uses a connection.
#[derive(Debug)]
pub(super) enum Session {
    Open(FlowControl),
    /// The connection only has to send its last requests. The worker no longer has the names of its
    /// client.
    Closed(ClientLabel),
}

/// The reasons why the input or the output of an open session stops.
#[derive(Debug, Default)]
pub(super) struct FlowControl {
    /// The client reads slowly.
    pub(super) is_paused: bool,
    /// The brokers or the shard connection have suspended the requests.
    pub(super) is_suspended: bool,
    /// The requests are suspended because too many are held.
    pub(super) is_full: bool,
}

/// The reason why a connection cannot continue, and the notice that closes it.
pub(super) type Failure = (&'static str, Notice);

/// A connection that can survive a failover.
#[derive(Debug)]
pub(super) struct ResumableConnection {
    pub(super) client: Client,
    pub(super) state: State,
    pub(super) session: Session,
    pub(super) saved: SavedState,
    pub(super) tags: Tags,
    /// It replaces `tags` for a connection with [`broker_api::ShardRouting::is_queue_client`].
    pub(super) queues: Option<Box<QueueClient>>,
    pub(super) sent: SentRequests,
    pub(super) held: HeldRequests,
}

impl ResumableConnection {
    pub(super) fn new(client: Client, generation: u64) -> Self {
        Self {
            queues: client.routing.is_queue_client.then(Box::default),
            client,
            state: State::Active { generation },
            session: Session::Open(FlowControl::default()),
            saved: SavedState::default(),
            tags: Tags::default(),
            sent: SentRequests::default(),
            held: HeldRequests::default(),
        }
    }

    /// Returns the approximate memory in bytes.
    #[inline]
    pub(super) fn memory(&self) -> usize {
        size_of::<Self>()
            + self.saved.memory()
            + self.sent.memory()
            + self.held.bytes()
            + self.tags.memory()
            + self.queues.as_ref().map_or(0, |queues| queues.memory())
    }

    #[inline]
    pub(super) fn is_closed(&self) -> bool {
        matches!(self.session, Session::Closed(_))
    }

    /// Returns the flow control of the session, unless that has ended.
    pub(super) fn flow_control(&mut self) -> Option<&mut FlowControl> {
        match &mut self.session {
            Session::Open(flow_control) => Some(flow_control),
            Session::Closed(_) => None,
        }
    }

    /// Continues the restoration with another phase.
    pub(super) fn enter(&mut self, next: Phase) {
        let State::Restoring { phase, .. } = &mut self.state else {
            debug_assert!(false, "an interruption or a failure forgets the requests that restore");
            return;
        };
        *phase = next;
    }

    /// Prepares a request of the session for sending, and records what a failover needs to know
    /// about it. Returns the request to send, with this connection's own number in place of `id`.
    pub(super) fn send(&mut self, id: Option<RequestId>, mut request: Request) -> NumberedRequest {
        if let Request::Shard(shard_request) = &mut request
            && let ShardRequest::EndRead(read) = &mut **shard_request
        {
            *read = self.id_at_brokers(*read);
        }
        self.saved.record_immediate_effect(&request);
        if let Some(tags) = self.queues.as_mut().and_then(|queues| queues.prepare(&mut request)) {
            return self.track_until_reply(id, Recovery::Commit(tags), request);
        }

        // A request whose reply neither the session nor this node needs is not tracked.
        if id.is_none() && !needs_reply(&request) {
            return (None, request);
        }

        // Ask for a claim, with which the next leader can verify that the session is ours.
        if let Request::Session(SessionRequest::Attach(attach)) = &mut request {
            attach.claim = Some(SessionClaim::New);
        }
        let recovery = match self.queues {
            Some(_) => Recovery::of_queue_client(&request),
            None => Recovery::of(&request, self.saved.has_session()),
        };
        self.track_until_reply(id, recovery, request)
    }

    /// Translates the session's id of a request in flight into the id that the brokers know. If the
    /// request is not in flight, the result is 0, which matches none.
    fn id_at_brokers(&self, session_id: RequestId) -> RequestId {
        let sent = self.sent.iter().find(|sent| sent.id == Some(session_id));
        RequestId(sent.map_or(0, |sent| sent.number))
    }

    /// Gives a request the next number, and keeps its recovery until the reply arrives.
    fn track_until_reply(
        &mut self,
        id: Option<RequestId>,
        recovery: Recovery,
        request: Request,
    ) -> NumberedRequest {
        let number = self.sent.push(id, recovery, &request);
        (Some(number), request)
    }

    /// Returns `true` if a handover must wait for the reply to a request of this connection.
    pub(super) fn awaits_prompt_reply(&self) -> bool {
        self.sent.iter().any(|sent| sent.is_prompt)
    }

    pub(super) fn holds_write(&self) -> bool {
        self.held.iter().any(|held| broker::is_routed_write(&held.request))
    }

    /// Returns `true` if a client waits for a held request, or if queues wait for the client.
    pub(super) fn is_urgent(&self) -> bool {
        self.queues.as_ref().is_some_and(|queues| queues.takes_messages())
            || self.held.iter().any(|held| is_urgent(held.id, &held.request))
    }

    /// Returns `true` while the restored login has yet to be followed by the choice of its tenant.
    pub(super) fn is_between_tenants(&self) -> bool {
        self.saved.tenant.is_some() && matches!(self.state.phase(), Some(Phase::LoggingIn { .. }))
    }

    /// Returns `true` if the connection can own queues and deliveries on this shard.
    pub(super) fn is_queue_client_at_home(&self) -> bool {
        self.queues.is_some() && !self.saved.has_other_home
    }

    /// Keeps a request of the session until the connection is restored.
    pub(super) fn hold(&mut self, id: Option<RequestId>, mut request: Request) {
        self.saved.forget_cancelled(&request);
        // The session can have made the request before it learned of the interruption.
        let has_lost_tags = !self.tags.has_carried && self.queues.is_none();
        if matches!(self.state, State::Waiting { .. }) && has_lost_tags {
            remove_transient_tags(&mut request);
        }
        self.held.push_back(id, request);
    }

    /// Returns `true` for a request that ends a shared subscription which the next leader already has
    /// again. Held with the others, it would let that member take messages that nobody receives.
    pub(super) fn ends_restored_share(&self, request: &Request) -> bool {
        let Request::Session(SessionRequest::Unsubscribe(number)) = request else { return false };
        let is_restored = match self.state.phase() {
            Some(Phase::Subscribing(next)) => *number < next,
            phase => matches!(phase, Some(Phase::Delayed | Phase::Releasing)),
        };
        let is_shared = self.saved.subscriptions().get(number).is_some_and(|saved| saved.is_shared);
        // The request must not overtake one that replaces the subscription.
        let replaces = |held: &HeldRequest| {
            let Request::Session(SessionRequest::Subscribe(subscribe)) = &held.request else {
                return false;
            };
            subscribe.number == *number
        };
        is_restored && is_shared && !self.held.iter().any(replaces)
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
        number: RequestId,
        mut reply: Reply,
        output: &mut impl FnMut(Output),
    ) -> Result<(), Failure> {
        // Ignore the reply to a request that an interruption or a failure has already ended.
        let Some(sent) = self.sent.take(number) else { return Ok(()) };
        let SentRequest { id, recovery, is_repeat, .. } = sent;

        match recovery {
            Recovery::Repeat(request) => {
                if let Some(queues) = &mut self.queues {
                    queues.on_reply(&mut reply);
                    if is_repeat {
                        doubt_refusal(&request, &mut reply);
                    }
                }
                self.saved.record_effect(*request, &reply);
            }
            Recovery::Commit(tags) => {
                if let (Some(queues), Reply::AtomicPublished(_)) = (&mut self.queues, &reply) {
                    queues.on_committed(&tags);
                }
            }
            Recovery::Fail | Recovery::Close | Recovery::LastMessage => {}
            Recovery::Login(client) => self.saved.on_login(client, &reply),
            Recovery::Attach(attach) => self.saved.on_attached(*attach, &reply),
            // The remaining requests are the node's own. They have no `id`, so the session gets no
            // reply.
            Recovery::RestoreLogin => return self.on_login_restored(&reply),
            Recovery::RestoreTenant => {
                if !matches!(reply, Reply::Done) {
                    return Err(("the leader has refused its tenant", Notice::BrokerClosed));
                }
                self.enter(Phase::Reclaiming { is_sent: false });
            }
            Recovery::Reclaim => return self.on_carried_state_reclaimed(&reply),
            Recovery::ReclaimRecorded => {
                let (Some(queues), Reply::Done) = (&mut self.queues, &reply) else {
                    return Err(("the leader has refused its deliveries", Notice::BrokerClosed));
                };
                queues.needs_reclaim = false;
                self.saved.carried_key = None;
                self.enter(Phase::Attaching { is_sent: false });
            }
            Recovery::RestoreSession => return self.on_session_restored(&reply, output),
            Recovery::RestoreLink => {
                let Reply::LinkOpened(opened) = reply else {
                    return Err(("the leader has refused its leaf link", Notice::BrokerClosed));
                };
                output(Output::Notice(Notice::LinkReopened(opened)));
                self.enter(Phase::LimitingPrefetch(0));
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

    fn on_carried_state_reclaimed(&mut self, reply: &Reply) -> Result<(), Failure> {
        self.saved.carried_key = None;
        // A closed connection only has to send its last requests.
        if matches!(reply, Reply::Done) || self.is_closed() {
            self.enter(Phase::Attaching { is_sent: false });
            return Ok(());
        }

        // The leader that got the state has failed too, or has waited for too long.
        let Some(queues) = self.queues.as_mut().filter(|queues| !queues.uses_transient()) else {
            return Err(("the leader no longer has its queues", Notice::BrokerClosed));
        };
        queues.on_failover();
        self.tags.has_carried = false;
        self.enter(Phase::Reclaiming { is_sent: false });
        Ok(())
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
        let is_shared =
            self.saved.subscriptions().get(&number).is_some_and(|saved| saved.is_shared);

        if is_denied && is_shared && self.tags.has_carried {
            // The leader continues a carried shared subscription when its permission returns.
            output(Output::Notice(Notice::ShareSuspended));
        } else if is_denied || (is_queue_deleted && self.tags.has_carried) {
            self.saved.remove_subscription(number);
            output(Output::Notice(Notice::ConsumerCancelled(number)));
        } else if !matches!(reply, Reply::Subscribed) {
            return Err(("the leader has refused a subscription", Notice::BrokerClosed));
        }
        Ok(())
    }

    fn on_login_restored(&mut self, reply: &Reply) -> Result<(), Failure> {
        if matches!(reply, Reply::Error(RequestError::PermissionDenied)) {
            return Err(("its login is no longer valid", Notice::Kicked));
        }
        if !matches!(reply, Reply::Authenticated(_) | Reply::Done) {
            return Err(("the leader has refused its login", Notice::BrokerClosed));
        }
        self.enter(Phase::SelectingTenant { is_sent: false });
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
        let needs_cursors =
            self.saved.subscriptions().values().any(|it| it.has_acks && !it.is_shared);
        if needs_cursors && !attached.present {
            return Err(("the leader does not have its clean session", Notice::BrokerClosed));
        }
        if attached.present
            && let Attachment::Claimed(_, storage @ SessionStorage::Memory) =
                &mut self.saved.attachment
        {
            *storage = SessionStorage::UntilDisconnect;
        }

        // Do not repeat a publish that an earlier leader has executed: answer it here instead. Its
        // receipt, the row that it writes to the session's state, shows whether that has happened.
        let rows: BTreeMap<_, _> = attached.state.iter().map(|(key, value)| (key, value)).collect();
        self.held.take_if(|held| {
            let Request::Publish(publish) = &held.request else { return false };
            let receipt = publish.extras.session_state.as_ref();
            let is_stored =
                held.is_repeat && receipt.is_some_and(|(key, value)| rows.get(key) == Some(&value));
            if is_stored && let Some(id) = held.id {
                output(Output::Reply(id, Reply::Published(Published { matched: 1, queues: 0 })));
            }
            is_stored
        });

        self.enter(Phase::LimitingPrefetch(0));
        Ok(())
    }

    /// Returns the reason if the connection cannot continue with another leader.
    fn check_resumable(&self, is_planned: bool) -> Result<(), Failure> {
        let is_handshake =
            |sent: &SentRequest| matches!(sent.recovery, Recovery::Login(_) | Recovery::Attach(_));
        let has_clean_subscriptions = self.saved.session_storage()
            == Some(SessionStorage::UntilDisconnect)
            || self.saved.subscriptions().values().any(|saved| saved.has_acks);
        let uses_transient = self.queues.as_ref().is_some_and(|queues| queues.uses_transient());
        let reason = if self.saved.is_challenged || self.sent.iter().any(is_handshake) {
            "its handshake was not complete"
        } else if uses_transient && !is_planned {
            "it has declared, bound or consumed a queue or an exchange that is not durable"
        } else if self.sent.iter().any(|sent| matches!(sent.recovery, Recovery::Close)) {
            "a message in flight could be neither acknowledged nor repeated"
        } else if matches!(self.saved.attachment, Attachment::Unclaimed) {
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
        deadline: Instant,
        output: &mut impl FnMut(Output),
    ) -> Result<(), Failure> {
        self.check_resumable(is_planned)?;
        self.state = State::Waiting { deadline };
        output(Output::Notice(Notice::Interrupted));

        self.hold_or_fail_sent(output);
        // A durable session gets its deliveries again instead, as on a new connection.
        self.tags.has_carried =
            is_planned && self.saved.session_storage() != Some(SessionStorage::Durable);
        if !self.tags.has_carried {
            self.saved.carried_key = None;
        }
        match &mut self.queues {
            Some(_) if is_planned => {}
            Some(queues) => queues.on_failover(),
            None => self.interrupt_session_deliveries(),
        }

        // Before anything else, tell the next leader that this connection publishes directly.
        if self.saved.publishes_directly {
            self.held.push_front(None, Request::Shard(Box::new(ShardRequest::PublishDirectly)));
        }
        Ok(())
    }

    /// Corrects the held settlements of a session for the next leader.
    fn interrupt_session_deliveries(&mut self) {
        if !self.tags.has_carried {
            // Transient messages are lost with the leader, and the next one reuses their tags.
            for held in self.held.iter_mut() {
                remove_transient_tags(&mut held.request);
            }
        }

        // Repeat the acknowledgements that may not be durable. Put them ahead of the other held
        // requests, which can include the writes that make them durable.
        let in_doubt = self.take_acks_in_doubt();
        let tags = self.tags.interrupt(in_doubt);
        if !tags.is_empty() {
            let settle = Settle { tags, outcome: Settlement::Ack };
            self.held.push_front(None, Request::Session(SessionRequest::Settle(settle)));
        }
    }

    /// Puts the repeatable requests in flight in front of the held ones, in their order. Answers
    /// the others with `UnknownOutcome`.
    fn hold_or_fail_sent(&mut self, output: &mut impl FnMut(Output)) {
        let mut repeated = Vec::new();
        for SentRequest { id, recovery, .. } in self.sent.take_all() {
            if let Recovery::Repeat(request) = recovery {
                // The reply to an earlier request can have saved the subscription again.
                self.saved.forget_cancelled(&request);
                repeated.push((id, request));
            } else if let Some(id) = id {
                output(Output::Reply(id, Reply::Error(RequestError::UnknownOutcome)));
            }
        }
        for (id, request) in repeated.into_iter().rev() {
            self.held.push_front(id, *request);
        }
    }

    /// Returns the tags that the held requests acknowledge. Removes the held settlements, except
    /// for those of carried deliveries, for rejections, for discards, and for those whose reply
    /// the session awaits.
    fn take_acks_in_doubt(&mut self) -> Vec<DeliveryTag> {
        let mut in_doubt = Vec::new();
        for held in self.held.iter_mut() {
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

        self.held.take_if(|held| {
            let Request::Session(SessionRequest::Settle(settle)) = &held.request else {
                return false;
            };
            held.id.is_none() && settle.tags.is_empty()
        });
        in_doubt
    }

    /// Returns the next request that restores the connection. `None` means that it has to wait, or
    /// that it is active.
    pub(super) fn next_request(&mut self) -> Result<Option<NumberedRequest>, Failure> {
        // The loop skips the phases that have nothing to restore.
        loop {
            let Some(phase) = self.state.phase() else { return Ok(None) };
            let (request, recovery, next_phase) = match phase {
                Phase::LoggingIn { is_sent: false } => {
                    let Some(login) = &self.saved.login else {
                        self.enter(Phase::SelectingTenant { is_sent: false });
                        continue;
                    };
                    (login.decode(), Recovery::RestoreLogin, Phase::LoggingIn { is_sent: true })
                }
                Phase::SelectingTenant { is_sent: false } => {
                    let Some(tenant) = &self.saved.tenant else {
                        self.enter(Phase::Reclaiming { is_sent: false });
                        continue;
                    };
                    (
                        tenant.decode(),
                        Recovery::RestoreTenant,
                        Phase::SelectingTenant { is_sent: true },
                    )
                }
                Phase::Reclaiming { is_sent: false } => {
                    let Some((request, recovery)) = self.reclaim_request() else {
                        self.enter(Phase::Attaching { is_sent: false });
                        continue;
                    };
                    (Some(request.into()), recovery, Phase::Reclaiming { is_sent: true })
                }
                Phase::Attaching { is_sent: false } => {
                    let (request, recovery) = match &self.saved.attachment {
                        Attachment::Claimed(attach, _) => (attach, Recovery::RestoreSession),
                        // A closed link is not opened, because it could displace its successor.
                        Attachment::Link(open) if !self.is_closed() => {
                            (open, Recovery::RestoreLink)
                        }
                        Attachment::None | Attachment::Unclaimed | Attachment::Link(_) => {
                            self.enter(Phase::LimitingPrefetch(0));
                            continue;
                        }
                    };
                    (request.decode(), recovery, Phase::Attaching { is_sent: true })
                }
                // This phase and the next restore one entry per call, beginning at the key `from`.
                Phase::LimitingPrefetch(from) => {
                    let Some((&prefetch_id, &size)) =
                        self.saved.prefetch_limits.range(from..).next()
                    else {
                        self.enter(Phase::Subscribing(0));
                        continue;
                    };
                    let next_id = prefetch_id.checked_add(1);
                    self.enter(next_id.map_or(Phase::Subscribing(0), Phase::LimitingPrefetch));
                    let request = QueueRequest::SetPrefetch { prefetch_id, size };
                    return Ok(Some((None, request.into())));
                }
                Phase::Subscribing(from) => {
                    let Some((&number, saved)) = self.saved.subscriptions().range(from..).next()
                    else {
                        self.enter(Phase::Delayed);
                        continue;
                    };
                    let next = number.checked_add(1).map_or(Phase::Delayed, Phase::Subscribing);
                    (saved.request.decode(), Recovery::RestoreSubscription(number), next)
                }
                Phase::Releasing => return Ok(self.release()),
                Phase::LoggingIn { is_sent: true }
                | Phase::SelectingTenant { is_sent: true }
                | Phase::Reclaiming { is_sent: true }
                | Phase::Attaching { is_sent: true }
                | Phase::Delayed => return Ok(None),
            };

            self.enter(next_phase);
            let request = request.ok_or(("its state cannot be decoded", Notice::BrokerClosed))?;
            return Ok(Some(self.track_until_reply(None, recovery, request)));
        }
    }

    /// Returns the request that takes over the connection's queue state, if it has any. The node's
    /// record comes first, because a leader that has not confirmed it cannot have carried all of it.
    fn reclaim_request(&self) -> Option<(ShardRequest, Recovery)> {
        let subscriptions = self.saved.subscriptions();
        match self.queues.as_ref().and_then(|queues| queues.to_reclaim(subscriptions)) {
            Some(recorded) => {
                Some((ShardRequest::ReclaimRecorded(recorded), Recovery::ReclaimRecorded))
            }
            None => Some((ShardRequest::Reclaim(self.saved.carried_key?), Recovery::Reclaim)),
        }
    }

    /// Sends the first held request, or makes the connection active if there is none.
    fn release(&mut self) -> Option<NumberedRequest> {
        // A closed connection stays in this phase until its last messages have their replies.
        if self.held.is_empty() && self.awaits_last_message() {
            return None;
        }
        let Some(HeldRequest { id, request, is_repeat, .. }) = self.held.pop_front() else {
            self.state = State::Active { generation: self.state.generation()? };
            return None;
        };

        // Ask for a reply to an unconfirmed message of a closed connection, so that the node can
        // report its loss. Its queue can have ended with the connection or the previous leader.
        let routing = &self.client.routing;
        if self.is_closed() && routing.is_queue_client && is_unconfirmed(&request, routing) {
            return Some(self.track_until_reply(None, Recovery::LastMessage, request));
        }
        let (number, request) = self.send(id, request);
        if is_repeat && number.is_some() {
            self.sent.mark_repeat();
        }
        Some((number, request))
    }

    /// Returns `true` if held messages need [`Recovery::LastMessage`].
    pub(super) fn holds_last_messages(&self) -> bool {
        let routing = &self.client.routing;
        routing.is_queue_client
            && self.held.iter().any(|held| is_unconfirmed(&held.request, routing))
    }

    /// Takes the held settlements of a closed connection, ready for sending.
    pub(super) fn take_settlements(&mut self) -> Vec<Request> {
        self.take_held(|held| matches!(held.request, Request::Session(SessionRequest::Settle(_))))
    }

    /// Takes all held requests of a closed connection, ready for sending.
    pub(super) fn take_last_requests(&mut self) -> Vec<Request> {
        self.take_held(|_| true)
    }

    fn take_held(&mut self, is_taken: impl FnMut(&HeldRequest) -> bool) -> Vec<Request> {
        let mut requests = self.held.take_if(is_taken);
        if let Some(queues) = &mut self.queues {
            for request in &mut requests {
                queues.prepare(request);
            }
        }
        requests
    }

    /// Returns the number of messages of a closed connection that wait for their replies.
    pub(super) fn last_messages_in_flight(&self) -> usize {
        self.sent.iter().filter(|sent| sent.is_last_message()).count()
    }

    /// Describes the client for a log line.
    pub(super) fn logged_client(&self, conn: ConnId, worker: &mut dyn WorkerSink) -> LoggedClient {
        match &self.session {
            Session::Open(_) => worker.client(conn),
            Session::Closed(label) => label.at(Some(self.client.address)),
        }
    }

    /// Returns `true` while a closed connection waits for the reply to one of its messages.
    pub(super) fn awaits_last_message(&self) -> bool {
        self.is_closed() && self.sent.iter().any(SentRequest::is_last_message)
    }

    /// Returns `true` if the request with this id is a message of a closed connection.
    pub(super) fn is_last_message(&self, RequestId(number): RequestId) -> bool {
        self.is_closed()
            && self.sent.iter().any(|sent| sent.number == number && sent.is_last_message())
    }

    /// Drops what ends with the session. Returns `true` if the next leader must hear of its end.
    pub(super) fn keep_last_requests(&mut self) -> bool {
        debug_assert!(self.is_closed(), "an open session needs all its requests");
        // A restored consumer would take messages that nobody receives.
        self.saved.clear_subscriptions();
        let routing = self.client.routing;
        self.held.take_if(|held| !outlives_connection(&held.request, held.id.is_some(), &routing));
        !self.held.is_empty()
            || self.saved.carried_key.is_some()
            || matches!(self.saved.attachment, Attachment::Claimed(..))
    }

    /// Gives the connection up. Returns the number of lost messages that their sender will not repeat.
    pub(super) fn fail(&mut self) -> usize {
        self.state = State::Failed { generation: self.state.generation() };
        let in_flight = self.last_messages_in_flight();
        self.sent.take_all();
        let held = self.held.take_all();
        let is_lost = |request: &&Request| is_unconfirmed(request, &self.client.routing);
        in_flight + held.iter().filter(is_lost).count()
    }
}

/// Removes the transient messages of a lost leader from a request. Their tags will name others.
fn remove_transient_tags(request: &mut Request) {
    if let Request::Session(SessionRequest::Settle(settle)) = request {
        settle.tags.retain(|tag| tag.is_stable());
    }
}

#[cfg(test)]
mod tests {
    use broker_api::{Subscribe, SubscriptionGroup};
    use model::filter::Filter;
    use model::record::Exchange;

    use super::*;

    #[test]
    fn transient_message_of_a_lost_leader_is_not_settled_with_the_next_one() {
        let client = Client::new(([10, 0, 0, 1], 5).into(), 1);
        let mut connection = ResumableConnection::new(client, 0);
        assert!(connection.interrupt(false, Instant::now(), &mut |_: Output| {}).is_ok());
        let [stored, transient] = [0, u64::MAX].map(|offset| DeliveryTag { source: 1, offset });
        let settle = Settle { tags: vec![stored, transient], outcome: Settlement::Ack };
        connection.hold(None, Request::Session(SessionRequest::Settle(settle)));
        let Some(Request::Session(SessionRequest::Settle(held))) = connection.held.take_all().pop()
        else {
            panic!("the settlement is not held");
        };
        assert_eq!(held.tags, [stored]);
    }

    /// Returns a connection that is a member of a queue group with the subscriptions 1 and 2.
    fn member_of_groups() -> ResumableConnection {
        let client = Client::new(([10, 0, 0, 1], 5).into(), 1);
        let mut connection = ResumableConnection::new(client, 0);
        for number in [1, 2] {
            connection.saved.record_effect(join_group(number), &Reply::Subscribed);
        }
        connection
    }

    fn join_group(number: u32) -> Request {
        let live = Subscribe::live(number, Exchange::SHARED, Filter::nats(b"jobs").unwrap());
        SessionRequest::Subscribe(Subscribe { group: Some(SubscriptionGroup::Queue), ..live })
            .into()
    }

    fn leave_group(number: u32) -> Request {
        SessionRequest::Unsubscribe(number).into()
    }

    #[test]
    fn subscription_that_has_ended_during_a_failover_is_not_restored() {
        let mut connection = member_of_groups();
        let (joining, _) = connection.send(Some(RequestId(1)), join_group(3));
        connection.send(Some(RequestId(2)), leave_group(3));
        let replied = connection.on_reply(joining.unwrap(), Reply::Subscribed, &mut |_| {});
        assert!(replied.is_ok());

        assert!(connection.interrupt(false, Instant::now(), &mut |_: Output| {}).is_ok());
        connection.hold(None, leave_group(1));
        assert!(connection.saved.subscriptions().keys().eq(&[2]));
    }

    #[test]
    fn member_leaves_its_group_at_once_when_it_has_been_restored() {
        let mut connection = member_of_groups();
        let phase = Phase::Subscribing(2);
        connection.state = State::Restoring { generation: 1, deadline: Instant::now(), phase };
        assert!(connection.ends_restored_share(&leave_group(1)));
        assert!(!connection.ends_restored_share(&leave_group(2)));

        connection.enter(Phase::Delayed);
        assert!(connection.ends_restored_share(&leave_group(2)));
        connection.hold(None, join_group(2));
        assert!(!connection.ends_restored_share(&leave_group(2)));
    }
}
