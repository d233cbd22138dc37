//! Opens and closes links, adds their subscriptions, and tells them of the interest (ADR 57).
//!
//! A link is a connection to another server. The interest is the set of filters that have
//! subscribers here, for which that server forwards its messages.
//!
//! A loop marker is a subscription that this server sends over a link. If it comes back from
//! another cluster, the links form a loop. A relay brings the records of a partition on another
//! shard to this shard, which has the subscriptions.

use broker_api::{
    ConnId, LeafLinkRequest, LeafLinkSubscribe, Limit, Notice, OpenLeafLink, Reply, RequestError,
    Subscribe, SubscriptionGroup,
};
use model::filter::Filter;
use security::{Action, Denial, Permissions, ResourceKind};

use crate::auth::inboxes::is_inbox_filter;
use crate::auth::permissions::symbols;
use crate::broker::borrow::SessionHandler;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::access::admission::Lifetime;
use crate::broker::handlers::access::authorize::check_subscribe_request;
use crate::context::Context;
use crate::context::sink::ReplyTo;
use crate::request_context::RequestContext;
use crate::routing::cost::CostEntry;
use crate::routing::interest::ReturnedMarker;

/// Maximum length of the name of a link in bytes.
const NAME_MAX: usize = 512;

impl TenantHandle {
    /// Tells the links, and the publishers with direct routes, of the changes that a request, an event
    /// or a timer has caused.
    #[inline]
    pub(crate) fn announce_interest(&self, cx: &mut RequestContext<'_>) {
        if cx.shared.router.has_interest_changes() {
            announce_interest(cx);
        }
        crate::broker::handlers::sharding::direct_route::announce_revocations(cx);
    }
}

impl SessionHandler<'_> {
    /// Executes a request of a link.
    pub(crate) fn leaf_link_request(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: LeafLinkRequest,
    ) {
        let result = match request {
            LeafLinkRequest::Open(open) => self.open_link(cx, reply_to.conn, &open),
            LeafLinkRequest::Subscribe(subscribe) => {
                self.subscribe_link(cx, reply_to.conn, subscribe)
            }
            LeafLinkRequest::Flush => Ok(Reply::Done),
        };
        match result {
            // This reply must not wait, because the changes of its interest would overtake it.
            Ok(opened @ Reply::LinkOpened(_)) => cx.reply(reply_to, opened),
            Ok(reply) => self.confirmation_handler().reply_after_relays(cx, reply_to, reply),
            Err(error) => cx.reject(reply_to, error),
        }
    }

    /// Makes a connection a leaf link. It replaces the user's earlier link of the same name.
    fn open_link(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        open: &OpenLeafLink,
    ) -> Result<Reply, RequestError> {
        let router = &cx.shared.router;
        let authorizer = &cx.shared.authorizer;
        if !authorizer.is_authenticated(conn) {
            cx.deny(conn, Denial::LeafLinkWithoutLogin);
            return Err(RequestError::PermissionDenied);
        }
        if open.name.len() > NAME_MAX {
            return Err(RequestError::Limit(Limit::BytesPerLinkName));
        }
        // Refuse a connection that already has subscriptions or is already a link.
        let has_subscriptions =
            self.connections.get(conn).is_some_and(|state| !state.subscriptions().is_empty());
        if has_subscriptions || router.read().interest().is_some_and(|table| table.contains(conn)) {
            return Err(RequestError::Exists);
        }
        self.admission().admit(cx, Lifetime::Connection, open.name.len())?;

        let user = authorizer.user(conn).unwrap_or_default();
        let stale = router.read().interest().and_then(|table| table.find(&user, &open.name));
        if let Some(stale) = stale {
            // Remove the old link's subscriptions now. Its connection may be dead and take long to
            // close.
            close_link(cx, stale);
            let state = self.connections.get_mut(stale);
            let subscriptions = state.map(|state| state.take_subscriptions()).unwrap_or_default();
            self.unroute_connection(cx, subscriptions);
            cx.sink.notice(stale, Notice::SessionTakenOver);
        }

        // The other links get the pending changes before the new one is added.
        announce_interest(cx);
        self.connections.register(conn);
        let permissions = authorizer.permissions(conn);
        let mut opened = router.open_link(conn, user, permissions, open, may_publish);
        opened.tenant = cx.shared.tenant.clone();
        Ok(Reply::LinkOpened(Box::new(opened)))
    }

    /// Adds a live subscription for the server at the other end of a leaf link. It replaces the
    /// link's subscription with the same number.
    fn subscribe_link(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        LeafLinkSubscribe { number, exchange, filter, group, weight }: LeafLinkSubscribe,
    ) -> Result<Reply, RequestError> {
        if !cx.shared.router.is_link(conn) {
            return Err(RequestError::NotFound);
        }

        let router = &cx.shared.router;
        let returned =
            router.read().interest().and_then(|table| table.returned_marker(conn, &filter));
        match returned {
            // The cluster that got the loop marker has sent it back, which is harmless.
            Some(ReturnedMarker::Echo) => return Ok(Reply::Subscribed),
            Some(ReturnedMarker::Loop) => {
                // Close the link, because its further subscriptions would let messages circulate.
                close_link(cx, conn);
                return Err(RequestError::Exists);
            }
            None => {}
        }

        let subscribe = Subscribe {
            group: group.map(SubscriptionGroup::Named),
            no_local: true,
            ..Subscribe::live(number, exchange, filter.detached())
        };
        self.admit_link_subscription(cx, conn, &subscribe)?;
        self.install_link_subscription(cx, conn, &subscribe, weight);
        // Ask the matching partitions on other shards to send their records here.
        self.relay_handler().start_relays(cx, conn, &subscribe.exchange, &subscribe.filter);
        Ok(Reply::Subscribed)
    }

    /// Checks a link's subscription against its permissions and the limits on subscriptions.
    fn admit_link_subscription(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        subscribe: &Subscribe,
    ) -> Result<(), RequestError> {
        let Subscribe { number, filter, .. } = subscribe;
        if is_denied_to_link(cx, conn, subscribe) {
            let denial = Denial::lacks(Action::Consume, ResourceKind::Subject, filter.to_string());
            cx.deny(conn, denial);
            return Err(RequestError::PermissionDenied);
        }

        let is_new =
            !self.connections.get(conn).is_some_and(|state| state.has_subscription(*number));
        let durable_session = None;
        self.admit_subscription(cx, conn, durable_session, subscribe, is_new)
    }

    /// Puts an admitted subscription into the router, in place of the one with its number.
    /// `weight` is its weight among the members of its queue group, if it has one.
    fn install_link_subscription(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        subscribe: &Subscribe,
        weight: u16,
    ) {
        let Subscribe { number, exchange, filter, .. } = subscribe;
        // If the filter names a reply inbox, record the link's user as the owner of that inbox.
        cx.shared.authorizer.claim_inbox(conn, *number, exchange, filter);

        // A connection's overlap bounds how many of its subscriptions one message can match, and
        // has a limit. Taking the old subscription subtracts its filter, so add the new one.
        let replaced = self.take_subscription(cx, conn, *number).unwrap_or_default();
        self.connections.update_overlap(conn, |overlap| overlap.add(CostEntry::counted(filter)));

        // Use a weight of at least 1, because 0 marks the local members of a group.
        self.subscribe_weighted(cx, conn, weight.max(1), subscribe, filter, &replaced.routes);
    }
}

/// Returns `true` if a link must not have a subscription. Most subscriptions need no check here,
/// because each of their deliveries is authorized.
fn is_denied_to_link(cx: &RequestContext<'_>, conn: ConnId, subscribe: &Subscribe) -> bool {
    let Subscribe { exchange, filter, .. } = subscribe;
    let authorizer = &cx.shared.authorizer;

    // Reading an inbox needs no grant, so the claim of one is checked as for any client.
    // A delivery is checked without its queue group, so a permission for groups is checked here.
    let is_loop_marker = || filter.literal_prefix().starts_with(b"$LDS/");
    let needs_check = is_inbox_filter(exchange, filter)
        || (authorizer.permissions(conn).has_queue_permissions() && !is_loop_marker());
    if !needs_check {
        return false;
    }

    authorizer.is_foreign_inbox(conn, exchange, filter)
        || check_subscribe_request(cx, &authorizer.permissions(conn), subscribe).is_err()
}

/// Tells the links of changed interest. The state lock ensures that a subscription is announced
/// by its own worker, and so before the next message of its client.
pub(crate) fn announce_interest(cx: &mut RequestContext<'_>) {
    if !cx.shared.router.has_interest_changes() {
        return;
    }
    let changes = cx.shared.router.with_interest(|table| table.take_changes());
    for (conn, changes) in changes.unwrap_or_default() {
        cx.sink.notice(conn, Notice::Interest(Box::new(changes)));
    }
}

/// Ends the announcements to a connection, if it is a link.
pub(crate) fn close_link(cx: &RequestContext<'_>, conn: ConnId) {
    if cx.shared.router.is_link(conn) {
        cx.shared.router.with_interest(|table| table.close(conn));
    }
}

fn may_publish(permissions: &Permissions, filter: &Filter) -> bool {
    permissions.allows_all(Action::Publish, ResourceKind::Subject)
        // The other server forwards a response only if it knows the interest in the inbox.
        || (permissions.for_responses().is_some() && filter.literal_prefix().starts_with(b"_"))
        || match filter.as_literal() {
            Some(one) => permissions.allows(Action::Publish, ResourceKind::Subject, one.as_bytes()),
            None => permissions.allows_some_subject(Action::Publish, &symbols(filter)),
        }
}
