//! Leaf links: connections that stand for another server and its subscribers (ADR 57).

use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;
use security::TenantName;

/// An operation of a link.
#[derive(Debug, wire::Wire)]
pub enum LeafLinkRequest {
    /// Makes the connection a link, which receives [`crate::Notice::Interest`] from now on. An
    /// earlier link with the same user and name gets [`crate::Notice::SessionTakenOver`]. A link
    /// gets [`crate::Notice::Kicked`] when its permissions change. Reply: `LinkOpened` or
    /// `Error`.
    Open(OpenLeafLink),
    /// Adds or replaces a subscription of the other server. It needs no grant, because each message
    /// is authorized. [`crate::SessionRequest::Unsubscribe`] ends it. Reply: `Subscribed` or `Error`.
    Subscribe(LeafLinkSubscribe),
    /// Does nothing. The reply `Done` shows that the earlier subscriptions are in effect.
    Flush,
}

/// The settings of a new link.
#[derive(Debug, wire::Wire)]
pub struct OpenLeafLink {
    /// The name that the other server has announced.
    pub name: Bytes,
    /// The name of its cluster. Links to one cluster are not told of each other's subscriptions.
    pub cluster: Bytes,
    /// `true` if no subscriptions are passed between this link and other links.
    pub is_isolated: bool,
    /// The exchange whose `$` subjects the link carries, in addition to the shared exchange.
    pub private: Exchange,
    /// The subjects that servers subscribe to in order to detect loops. They are announced whatever
    /// the link's permissions are.
    pub markers: Filter,
    /// The marker that is sent on this link only. If a link to another cluster subscribes to it, the
    /// links form a loop, and that subscription fails with [`crate::RequestError::Exists`].
    pub own_marker: Filter,
}

/// A subscription of the other server.
#[derive(Debug, wire::Wire)]
pub struct LeafLinkSubscribe {
    /// The subscription number, as in [`crate::Subscribe::number`].
    pub number: u32,
    /// The exchange.
    pub exchange: Exchange,
    /// The subject filter.
    pub filter: Filter,
    /// The name of a [`crate::SubscriptionGroup::Named`].
    pub group: Option<Bytes>,
    /// The number of the group's members behind the link. They get messages only while the group
    /// has no local member.
    pub weight: u16,
}

/// The reply to [`LeafLinkRequest::Open`].
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct LeafLinkOpened {
    /// The tenant's name.
    pub tenant: TenantName,
    /// The authenticated user, or empty for an anonymous link.
    pub user: String,
    /// The value for [`model::record::Forwarded::origin`].
    pub origin: u64,
    /// The current interest, with the markers first.
    pub interest: Vec<Interest>,
}

/// The demand for the subjects of a filter, summed over all subscriptions, bindings and streams.
///
/// A link learns only of filters to which it may publish, and not of its own subscriptions.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Interest {
    /// The filter, which is one of [`Filter::portable`].
    pub filter: Filter,
    /// The name of a [`crate::SubscriptionGroup::Named`].
    pub group: Option<Bytes>,
    /// The number of the group's members, or 1 without a group. It is 0 if the interest has ended.
    pub weight: u32,
}

/// Changes of the interest since [`LeafLinkOpened`].
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct InterestChanges {
    /// The position among the link's notices, from 0. Notices from different workers can overtake
    /// each other, so the link must restore their order.
    pub sequence: u64,
    /// The new values, with the markers first.
    pub changes: Vec<Interest>,
}
