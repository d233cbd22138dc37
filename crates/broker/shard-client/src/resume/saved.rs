//! The state of a connection that the next leader must be told, as replies have confirmed it.

use std::collections::BTreeMap;

use broker_api::{
    AccessRequest, AttachSession, Authenticate, Credentials, LeafLinkRequest, QueueRequest, Reply,
    Request, SendRetained, SessionClaim, SessionRequest, ShardRequest, Subscribe,
    SubscriptionGroup,
};
use bytes::Bytes;

use super::requests::EncodedRequest;

/// The memory of a subscription apart from its request, and of the first node of their map.
const SUBSCRIPTION_BYTES: usize = 64;
const SUBSCRIPTIONS_BYTES: usize = 256;

/// The session that a connection is attached to, or the leaf link that it has opened.
#[derive(Debug, Default)]
pub(super) enum Attachment {
    #[default]
    None,
    /// The leader has stored no claim, so the next one cannot know whose session it is.
    Unclaimed,
    Claimed(EncodedRequest, SessionStorage),
    Link(EncodedRequest),
}

/// The form in which the leader keeps the session of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionStorage {
    /// The leader has it only in memory.
    Memory,
    /// It is stored, although it ends with its connection. Only a handover keeps it exactly.
    UntilDisconnect,
    Durable,
}

/// A queue consumer, or a subscription that is not durable.
#[derive(Debug)]
pub(super) struct SavedSubscription {
    pub(super) request: EncodedRequest,
    /// It is a subscription with acknowledgements, so its client relies on getting every message.
    pub(super) has_acks: bool,
    pub(super) is_shared: bool,
}

impl SavedSubscription {
    fn memory(&self) -> usize {
        SUBSCRIPTION_BYTES + self.request.len()
    }
}

/// The state that restores a connection.
#[derive(Debug, Default)]
pub(super) struct SavedState {
    pub(super) login: Option<EncodedRequest>,
    /// A mechanism with several steps has state on the leader.
    pub(super) is_challenged: bool,
    /// The connection only logs in on this shard.
    pub(super) has_other_home: bool,
    /// The request with which the client has selected a tenant after its login.
    pub(super) tenant: Option<EncodedRequest>,
    /// The key of the queue state that a handover has carried, until it is reclaimed.
    pub(super) carried_key: Option<u64>,
    pub(super) attachment: Attachment,
    /// The size of each prefetch limit, by its id.
    pub(super) prefetch_limits: BTreeMap<u32, u32>,
    subscriptions: BTreeMap<u32, SavedSubscription>,
    subscription_bytes: usize,
    /// The driver has reported the client, so the next leader needs that report too.
    pub(super) has_reported: bool,
    /// The router has sent [`ShardRequest::PublishDirectly`].
    pub(super) publishes_directly: bool,
}

impl SavedState {
    /// Returns the approximate memory on the heap in bytes.
    #[inline]
    pub(super) fn memory(&self) -> usize {
        let attachment = match &self.attachment {
            Attachment::Claimed(request, _) | Attachment::Link(request) => request.len(),
            Attachment::None | Attachment::Unclaimed => 0,
        };
        let subscription_map = if self.subscriptions.is_empty() { 0 } else { SUBSCRIPTIONS_BYTES };

        attachment
            + self.login.as_ref().map_or(0, EncodedRequest::len)
            + self.tenant.as_ref().map_or(0, EncodedRequest::len)
            + self.prefetch_limits.len() * SUBSCRIPTION_BYTES
            + subscription_map
            + self.subscription_bytes
    }

    #[inline]
    pub(super) fn has_session(&self) -> bool {
        matches!(self.attachment, Attachment::Unclaimed | Attachment::Claimed(..))
    }

    /// Returns the form in which the leader keeps the session, if there is one with a claim.
    pub(super) fn session_storage(&self) -> Option<SessionStorage> {
        if let Attachment::Claimed(_, storage) = self.attachment { Some(storage) } else { None }
    }

    pub(super) fn subscriptions(&self) -> &BTreeMap<u32, SavedSubscription> {
        &self.subscriptions
    }

    /// Records those changes that count as soon as a request is sent. [`Self::record_effect`] records
    /// those that need its reply.
    #[inline]
    pub(super) fn record_immediate_effect(&mut self, request: &Request) {
        if let Request::Shard(shard_request) = request {
            self.publishes_directly |= matches!(**shard_request, ShardRequest::PublishDirectly);
        } else if let Request::Queue(QueueRequest::SetPrefetch { prefetch_id, size }) = request {
            self.prefetch_limits.insert(*prefetch_id, *size);
        }
        self.forget_cancelled(request);
    }

    /// Keeps an ended consumer or subscription from being restored, even if the request is only held.
    /// It could otherwise take messages from the other members of its group.
    #[inline]
    pub(super) fn forget_cancelled(&mut self, request: &Request) {
        if let Request::Queue(QueueRequest::Cancel(number))
        | Request::Session(SessionRequest::Unsubscribe(number)) = request
        {
            self.remove_subscription(*number);
        }
    }

    /// Records how an answered request has changed the state that a failover must restore: the
    /// login, the tenant, the session and the subscriptions.
    pub(super) fn record_effect(&mut self, request: Request, reply: &Reply) {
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
        self.subscription_bytes += saved.memory();
        self.subscriptions.insert(number, saved);
    }

    pub(super) fn remove_subscription(&mut self, number: u32) {
        if let Some(saved) = self.subscriptions.remove(&number) {
            self.subscription_bytes -= saved.memory();
        }
    }

    pub(super) fn clear_subscriptions(&mut self) {
        self.subscriptions.clear();
        self.subscription_bytes = 0;
    }

    pub(super) fn on_login(&mut self, client: Bytes, reply: &Reply) {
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
    pub(super) fn on_attached(&mut self, attach: AttachSession, reply: &Reply) {
        let Reply::SessionAttached(attached) = reply else { return };
        let Some(number) = attached.claim else {
            self.attachment = Attachment::Unclaimed;
            return;
        };

        let storage = match (attach.expiry.is_durable(), attached.present) {
            (true, _) => SessionStorage::Durable,
            (false, true) => SessionStorage::UntilDisconnect,
            (false, false) => SessionStorage::Memory,
        };
        let claim = Some(SessionClaim::Replay(number));
        let attach = AttachSession { clean: false, claim, ..attach };
        let request = Request::Session(SessionRequest::Attach(attach));
        self.attachment = Attachment::Claimed(EncodedRequest::new(&request), storage);
    }
}
