//! Grants, revokes and closes the direct routes of a tenant's publishers (ADR 95).
//!
//! The home makes every decision that it would make for a single message. It grants a route only if
//! all messages would go to live subscriptions, so a router needs no other knowledge.
//!
//! A direct route lets the router of a publisher send messages straight to the routers of their
//! receivers. It bypasses the home, the shard that has the tenant's subscriptions.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_api::{
    ConnId, DIRECT_SUBJECTS_MAX, DirectGrant, DirectInvitation, DirectNotice, DirectRequest,
    DirectRouteId, DirectTargets, DirectTraffic, Publish, Reply,
};
use model::record::{Address, Exchange, Record};
use model::subject::Subject;

use crate::auth::authorizer::AffectedConnections;
use crate::auth::permissions::check_publish_address;
use crate::broker::borrow::ConfirmationHandler;
use crate::broker::handle::TenantHandle;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::{Context, EventContext};
use crate::event::{EventAfterRevocation, EventKind};
use crate::request_context::RequestContext;
use crate::retained::delivery::RetainedDelivery;
use crate::routing::balance::BalanceStrategy;
use crate::routing::direct::DirectRoute;
use crate::routing::router::{GroupTarget, Route};
use crate::sharding::shards::HAS_SHARDS;

/// Maximum number of receiving connections of a route.
const RECEIVERS_MAX: usize = 256;
/// Maximum number of receivers and group members, summed over the subjects of a route.
const TARGETS_MAX: usize = 4096;
/// Maximum share of the tenant's memory quota for direct routes in percent, and in bytes.
const QUOTA_SHARE: u64 = 5;
const BYTES_MAX: usize = 128 << 20;

/// The way in which a connection receives the messages of a subject.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReceiverRole {
    Subscriber,
    GroupMember,
}

/// The receivers of a route that is being computed.
#[derive(Default)]
struct Receivers {
    /// The position of each connection, and whether it is a member of a group.
    by_conn: BTreeMap<ConnId, (u16, bool)>,
    targets: usize,
}

impl Receivers {
    /// Returns the position of a connection, or `None` if it cannot be a receiver of this route.
    fn add(&mut self, cx: &RequestContext<'_>, conn: ConnId, role: ReceiverRole) -> Option<u16> {
        self.targets += 1;
        let next = u16::try_from(self.by_conn.len()).ok()?;
        let (position, is_member) = self.by_conn.entry(conn).or_insert((next, false));
        *is_member |= role == ReceiverRole::GroupMember;

        let is_allowed = usize::from(*position) < RECEIVERS_MAX
            && self.targets <= TARGETS_MAX
            && !cx.shared.is_in_process(conn)
            && !cx.shared.router.is_link(conn);
        is_allowed.then_some(*position)
    }

    /// Returns the subscribers and groups of a route, and adds their connections to these
    /// receivers. Returns `None` if the messages cannot be sent directly and must go through the
    /// home.
    fn targets_of(
        &mut self,
        cx: &RequestContext<'_>,
        publisher: ConnId,
        route: &Route,
    ) -> Option<DirectTargets> {
        if !is_live_only(cx, route) {
            return None;
        }

        let mut targets = DirectTargets::default();
        for target in &route.live {
            // The publisher itself gets its messages only through subscriptions without `no_local`.
            let matched =
                if target.conn == publisher { target.own.as_ref() } else { Some(&target.matched) };
            if let Some(matched) = matched {
                let receiver_index = self.add(cx, target.conn, ReceiverRole::Subscriber)?;
                targets.subscribers.push((receiver_index, matched.clone()));
            }
        }

        for group in &route.groups {
            let mut members = Vec::new();
            for member in group.members.iter() {
                if member.no_local && member.conn == publisher {
                    continue;
                }
                let receiver_index = self.add(cx, member.conn, ReceiverRole::GroupMember)?;
                members.push((receiver_index, member.number));
            }
            if !members.is_empty() {
                targets.groups.push(members);
            }
        }
        Some(targets)
    }
}

/// Returns `true` if a route leads only to live subscriptions that need no state of the home.
fn is_live_only(cx: &RequestContext<'_>, route: &Route) -> bool {
    !route.may_reach_sessions()
        && route.queues.is_empty()
        && route.conditional.is_empty()
        && route.bound_exchanges.is_empty()
        && route.stream.is_none()
        && route.capture_lease.is_none()
        && !route.is_birth
        && !route.live.iter().any(|target| target.mode.follows_session)
        && route.groups.iter().all(|group| takes_turns(cx, group))
}

/// Returns `true` if any member of a group can get the next message.
fn takes_turns(cx: &RequestContext<'_>, group: &GroupTarget) -> bool {
    let strategy = cx.shared.shared_subscriptions.strategy;
    (!group.is_share || matches!(strategy, BalanceStrategy::RoundRobin | BalanceStrategy::Random))
        && group.members.iter().all(|member| {
            !cx.shared.paused.contains(member.conn) && !cx.shared.member_limits.contains(member)
        })
}

impl TenantHandle {
    /// Executes a request of the router of `conn`.
    pub(crate) fn direct_request(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request: DirectRequest,
    ) {
        match request {
            DirectRequest::Open(id, subjects) => self.open_direct_route(cx, conn, &id, &subjects),
            DirectRequest::Report(_, traffic) => {
                count_traffic(cx, traffic);
                // Revoke the route if a reload has changed the message limits, because the
                // publisher's router enforces those of the grant.
                let granted = cx.shared.router.read().direct.get(conn).map(|route| route.limits);
                if granted.is_some_and(|limits| limits != message_limits(cx)) {
                    cx.shared.router.with_direct(|routes| routes.revoke(conn));
                }
            }
            DirectRequest::Close(traffic) => {
                count_traffic(cx, traffic);
                self.close_direct_route(cx, conn);
            }
            // A receiver has declined its invitation. Revoke the route, unless a newer one has
            // replaced it.
            DirectRequest::Decline(publisher, number) => cx.shared.router.with_direct(|routes| {
                if routes.get(publisher).is_some_and(|route| route.id.number == number) {
                    routes.revoke(publisher);
                }
            }),
        }
        announce_revocations(cx);
    }

    /// Replaces the route of a publisher and invites its receivers. A refusal is sent as a
    /// revocation.
    fn open_direct_route(
        &mut self,
        cx: &mut RequestContext<'_>,
        publisher: ConnId,
        id: &DirectRouteId,
        subjects: &[Subject],
    ) {
        self.close_direct_route(cx, publisher);
        self.submit_batch(cx.sink);

        let memory_max = cx.budget().share(QUOTA_SHARE, BYTES_MAX);
        // Refuse the route while the publisher has messages in flight, because the invitations must
        // follow all of those.
        let is_possible = cx.shared.shards.is_home()
            && (1..=DIRECT_SUBJECTS_MAX).contains(&subjects.len())
            && !self.order.is_pending(publisher)
            && cx.shared.router.read().direct.memory() < memory_max;
        if !is_possible {
            return cx.sink.notice(publisher, DirectNotice::Revoked(id.number).into());
        }

        // Register the route before computing its targets, so that a concurrent change of the
        // subscriptions revokes it.
        cx.shared.router.with_direct(|routes| routes.insert(publisher, id.clone(), subjects));
        let mut receivers = Receivers::default();
        let targets = subjects.iter().map(|subject| {
            let route = self.permitted_route(cx, publisher, subject)?;
            receivers.targets_of(cx, publisher, &route)
        });
        let Some(targets) = targets.collect() else {
            self.close_direct_route(cx, publisher);
            return cx.sink.notice(publisher, DirectNotice::Revoked(id.number).into());
        };

        let conns: Vec<_> = receivers.by_conn.keys().copied().collect();
        let limits = message_limits(cx);
        cx.shared.router.with_direct(|routes| routes.set_grant(publisher, &conns, limits));
        self.broker.lock().admission().account_memory(cx);

        let (max_message_bytes, max_headers) = limits;
        let grant = DirectGrant {
            receivers: u16::try_from(conns.len()).unwrap_or(u16::MAX),
            targets,
            max_message_bytes,
            max_headers,
        };
        cx.sink.notice(publisher, DirectNotice::Granted(id.number, grant).into());
        for (conn, (receiver, is_member)) in receivers.by_conn {
            let invitation = DirectInvitation { route: id.clone(), publisher, receiver, is_member };
            cx.sink.notice(conn, DirectNotice::Invited(invitation).into());
        }
    }

    /// Returns the route of a subject, if the connection can publish to it.
    fn permitted_route(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        subject: &Subject,
    ) -> Option<Arc<Route>> {
        // The owner of an inbox can change without a change of the router.
        if subject.is_inbox() || subject.is_private() {
            return None;
        }

        let permissions = self.permissions.get(&cx.shared.authorizer, conn);
        let publish = Publish::new(Address::shared(subject.clone()), Record::default());
        check_publish_address(&permissions, &publish.to).ok()?;
        self.check_publish_denies(cx, Some(conn), &permissions, &publish.to, &publish).ok()?;
        Some(self.subject_route(cx, &Exchange::SHARED, subject))
    }

    /// Removes the route of a publisher, if it has one, and continues the requests that have waited
    /// for that.
    pub(crate) fn close_direct_route(&self, cx: &mut RequestContext<'_>, publisher: ConnId) {
        if !HAS_SHARDS || !cx.shared.router.has_direct_routes() {
            return;
        }

        let id_and_receivers = |route: &DirectRoute| (route.id.clone(), route.receivers.clone());
        let Some((id, receivers)) =
            cx.shared.router.read().direct.get(publisher).map(id_and_receivers)
        else {
            return;
        };
        for conn in receivers {
            cx.sink.notice(conn, DirectNotice::Closed(id.clone()).into());
        }
        // Flush the notices now, so that they precede the replies that other workers send below.
        cx.sink.flush();

        let mut state = self.broker.lock();
        let open_revocations = cx.shared.router.with_direct(|routes| {
            routes.remove(publisher);
            routes.open_revocations()
        });

        // Post the events that no longer wait. Revocations are numbered in order, so an event is
        // due when the number that it awaits is below that of the oldest unfinished one.
        let is_due = |waiting: &mut EventAfterRevocation| {
            open_revocations.is_none_or(|(oldest, _)| waiting.revocation < oldest)
        };
        while let Some(due) = state.after_revocations.pop_front_if(is_due) {
            cx.post(due.worker, due.event);
        }
        state.admission().account_memory(cx);
    }

    /// Revokes the routes of this worker's publishers if the permissions of any connection have
    /// changed. That can also be a subscriber that a route has left out.
    pub(crate) fn revoke_direct_routes(cx: &RequestContext<'_>, affected: &AffectedConnections) {
        if HAS_SHARDS && cx.shared.router.has_direct_routes() && !affected.is_empty() {
            cx.shared.router.with_direct(|routes| routes.revoke_on_worker(cx.worker));
        }
    }
}

impl ConfirmationHandler<'_> {
    /// Sends a reply, and then retained messages, once the revoked direct routes are closed. Every
    /// later message then takes the change into account that the request has made.
    pub(crate) fn reply_after_revocations(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        reply: Reply,
        retained: Option<Box<RetainedDelivery>>,
    ) {
        if reply_to.request_id.is_none() {
            return self.confirm(cx, reply_to, reply, retained);
        }
        let event = EventKind::Confirmed { reply_to, reply, retained };
        // The event is returned if there is no revocation to wait for.
        if let Some(EventKind::Confirmed { reply, retained, .. }) =
            self.wait_for_revocations(cx, reply_to.conn, event)
        {
            self.confirm(cx, reply_to, reply, retained);
        }
    }

    /// Handles [`EventKind::Confirmed`].
    pub(crate) fn confirm(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        reply: Reply,
        retained: Option<Box<RetainedDelivery>>,
    ) {
        cx.reply(reply_to, reply);
        if let Some(retained) = retained {
            self.deliver_retained(cx, *retained);
        }
    }

    /// Returns the event that completes a request of `conn`, unless direct routes that have been
    /// revoked are still open. The connection's worker then gets it when they are closed.
    #[inline]
    pub(crate) fn wait_for_revocations(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        event: EventKind,
    ) -> Option<EventKind> {
        let Some(newest) = newest_revocation(cx) else { return Some(event) };
        let waiting = EventAfterRevocation { revocation: newest, worker: conn.worker, event };
        self.after_revocations.push_back(waiting);
        None
    }
}

/// Returns the number of the newest revocation whose route is still open.
#[inline]
pub(crate) fn newest_revocation(cx: &RequestContext<'_>) -> Option<u64> {
    if !HAS_SHARDS || !cx.shared.router.has_direct_routes() {
        return None;
    }
    cx.shared.router.read().direct.open_revocations().map(|(_, newest)| newest)
}

/// Tells the publishers of the routes that a request or an event has revoked.
#[inline]
pub(crate) fn announce_revocations(cx: &mut RequestContext<'_>) {
    if HAS_SHARDS && cx.shared.router.has_unannounced_revocations() {
        for (publisher, number) in cx.shared.router.with_direct(|routes| routes.take_unannounced())
        {
            cx.sink.notice(publisher, DirectNotice::Revoked(number).into());
        }
    }
}

/// Returns the largest payload and number of headers. A reload of the configuration can change them.
fn message_limits(cx: &RequestContext<'_>) -> (usize, usize) {
    let limits = cx.shared.node.get().limits;
    (limits.max_message_bytes, limits.max_headers)
}

fn count_traffic(cx: &RequestContext<'_>, traffic: DirectTraffic) {
    let counters = &cx.shared.counters;
    add(&counters.direct_messages, traffic.messages);
    add(&counters.messages_in, traffic.messages);
    add(&counters.bytes_in, traffic.bytes_in);
    add(&counters.deliveries, traffic.deliveries);
    add(&counters.bytes_out, traffic.bytes_out);
}
