//! Step 3 of the publish path: delivers a message to the subscriptions and sessions of a route.
//!
//! A group is a NATS queue group or an MQTT shared subscription (a share). One of its members gets
//! each message. A member is local, or behind a link to another server.

use std::sync::Arc;

use broker_api::{ConnId, Delivery, DeliveryTag, Matched, Message};
use storage::LogId;

use crate::broker::borrow::DeliveryHandler;
use crate::broker::handle::TenantHandle;
use crate::context::ids::SessionId;
use crate::context::random::next_random;
use crate::request_context::RequestContext;
use crate::routing::balance::BalanceStrategy;
use crate::routing::router::{GroupMember, GroupTarget, LiveTarget, Route};
use crate::sessions::client_hash;
use crate::sessions::waiting::LogPosition;
use crate::shared::SharedState;
use crate::streams::commits::CommitOffsets;

impl TenantHandle {
    /// Delivers a message to the subscriptions and sessions of a route, but not to its queues.
    /// Returns the number of receivers.
    #[inline(always)]
    pub(crate) fn deliver(
        &mut self,
        cx: &mut RequestContext<'_>,
        message: &Arc<Message>,
        route: &Route,
        stored: Option<(LogId, u64)>,
    ) -> u32 {
        let mut matched = self.deliver_live(cx, message, route, stored);
        if !route.sessions.is_empty() {
            matched += self.deliver_to_route_sessions(cx, message, route, stored);
        }
        matched
    }

    /// Delivers a message to the sessions of a route, and returns their number. An unstored message
    /// of a run takes the lock only if it is the first, or if a session has a backlog.
    fn deliver_to_route_sessions(
        &self,
        cx: &mut RequestContext<'_>,
        message: &Arc<Message>,
        route: &Route,
        stored: Option<(LogId, u64)>,
    ) -> u32 {
        let run = cx.run.as_deref_mut().filter(|run| {
            stored.is_none() && std::ptr::eq(&*run.route, route) && run.covers(message)
        });
        if let Some(run) = run {
            if run.sessions.is_none() {
                let log = default_log(cx.shared, message);
                let sessions = &mut self.broker.lock().sessions;
                run.sessions = sessions.direct_receivers(cx.worker, route, log, message.publisher);
            }
            if let Some(receivers) = &run.sessions {
                for (conn, matched) in receivers {
                    cx.sink.deliver(*conn, live_delivery(message, matched.clone()));
                }
                cx.traffic.add_deliveries(message, receivers.len());
                return u32::try_from(route.sessions.len()).unwrap_or(u32::MAX);
            }
        }

        self.broker.lock().delivery_handler().deliver_to_sessions(cx, message, route, stored, None)
    }

    /// Delivers a message to non-durable subscriptions and groups.
    #[inline(always)]
    pub(super) fn deliver_live(
        &mut self,
        cx: &mut RequestContext<'_>,
        message: &Arc<Message>,
        route: &Route,
        stored: Option<(LogId, u64)>,
    ) -> u32 {
        let position = stored.map(|(log, offset)| LogPosition { log, offset, is_stored: true });
        let mut matched = self.deliver_to_connections(cx, message, &route.live, position);
        for group in &route.groups {
            if let Some(member) = self.next_member(cx, group, message) {
                cx.sink.deliver(member.conn, live_delivery(message, Matched::One(member.number)));
                cx.traffic.add_deliveries(message, 1);
                matched += 1;
            }
        }
        matched
    }

    /// Delivers a message to non-durable subscriptions, and returns the number of connections
    /// reached. `position` orders it among the stored records that a receiver's session delivers.
    /// `None` places it after the current end of the default stream.
    #[inline(always)]
    pub(super) fn deliver_to_connections(
        &self,
        cx: &mut RequestContext<'_>,
        message: &Arc<Message>,
        targets: &[LiveTarget],
        position: Option<LogPosition>,
    ) -> u32 {
        if let Some(LogPosition { log, offset, is_stored: true }) = position {
            message.position.set(DeliveryTag { source: log.0, offset });
        }

        let persistent = message.record.is_persistent();
        let mut matched = 0;
        for LiveTarget { conn, matched: all_numbers, own: publisher_numbers, mode } in targets {
            // The publisher gets its own message only through subscriptions without `no_local`.
            let numbers = if message.publisher == Some(*conn) {
                match publisher_numbers {
                    Some(numbers) => numbers.clone(),
                    None => continue,
                }
            } else {
                all_numbers.clone()
            };

            // These subscriptions track no acknowledgements. Mark a delivery as settled if the
            // client would otherwise be expected to acknowledge it.
            let settled = persistent && mode.manual_ack;
            if mode.follows_session {
                let delivery = Delivery { settled, ..live_delivery(message, numbers) };
                self.broker
                    .lock()
                    .delivery_handler()
                    .deliver_behind_session(cx, *conn, delivery, position);
            } else {
                cx.sink.deliver(*conn, Delivery { settled, ..live_delivery(message, numbers) });
            }
            matched += 1;
        }
        cx.traffic.add_deliveries(message, matched as usize);
        matched
    }

    /// Chooses the group member that receives a message, preferring members that are not paused. A
    /// member behind a link is chosen only if no local one can be. Returns `None` if the group does
    /// not accept the message, or if no member can take it.
    pub(super) fn next_member<'a>(
        &self,
        cx: &RequestContext<'_>,
        group: &'a GroupTarget,
        message: &Message,
    ) -> Option<&'a GroupMember> {
        if !group.accepts(message) {
            return None;
        }

        let (local, remote) = group.split();
        let turn = group.next_position();
        let random = next_random(&mut (turn as u64));
        let strategy = if group.is_share {
            cx.shared.shared_subscriptions.strategy
        } else {
            BalanceStrategy::RoundRobin
        };
        if let Some(member) = self.next_local_member(cx, local, message, strategy, turn, random) {
            return Some(member);
        }

        // Never send a message back over the link on which it has arrived.
        let is_other_link = |member: &GroupMember| message.publisher != Some(member.conn);
        let is_paused = |member: &GroupMember| cx.shared.paused.contains(member.conn);
        choose_weighted(remote, random, |member| is_other_link(member) && !is_paused(member))
            .or_else(|| choose_weighted(remote, random, is_other_link))
    }

    /// Chooses one of a group's local members, and a paused one only if no other is eligible.
    /// `turn` is the group's round-robin position.
    #[inline]
    fn next_local_member<'a>(
        &self,
        cx: &RequestContext<'_>,
        members: &'a [GroupMember],
        message: &Message,
        strategy: BalanceStrategy,
        turn: usize,
        random: u64,
    ) -> Option<&'a GroupMember> {
        /// The load that the strategy sees for a candidate. Live subscriptions have no
        /// unacknowledged messages.
        const IDLE: u32 = 0;

        let balancing_key = strategy.key(random, message, |conn| {
            self.broker.inspect(|state| client_hash(&state.connections, &state.sessions, conn))
        });

        // A member can be limited to a number of messages, as with NATS's auto-unsubscribe.
        cx.shared.member_limits.choose(|is_below_limit| {
            for accepts_paused in [false, true] {
                let chosen = strategy.choose(members.len(), turn, balancing_key, |index| {
                    let member = members.get(index)?;
                    let is_own_message = member.no_local && message.publisher == Some(member.conn);
                    let is_candidate = is_below_limit(member)
                        && !is_own_message
                        && (accepts_paused || !cx.shared.paused.contains(member.conn));
                    is_candidate.then_some(IDLE)
                });
                if let Some(index) = chosen {
                    return members.get(index);
                }
            }
            None
        })
    }
}

impl DeliveryHandler<'_> {
    /// Delivers a message to the durable sessions of a route, and returns their number. `from` is
    /// the session that published it.
    pub(super) fn deliver_to_sessions(
        &mut self,
        cx: &mut RequestContext<'_>,
        message: &Arc<Message>,
        route: &Route,
        stored: Option<(LogId, u64)>,
        from: Option<SessionId>,
    ) -> u32 {
        forget_direct_receivers(cx);
        let position = position_of(self.commits, cx, message, stored);
        if let Some((log, offset)) = stored {
            // A session that is catching up skips the record, and must then be able to read it.
            self.commits.advance(log, offset);
        }
        self.sessions.require_catch_up(cx, self.commits, route, position);
        self.sessions.deliver(cx, self.connections, message, route, position, from)
    }

    /// Delivers to a non-durable subscription, after the backlog of the connection's session.
    fn deliver_behind_session(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        delivery: Delivery,
        position: Option<LogPosition>,
    ) {
        let Some(id) = self.connections.session_of(conn) else {
            cx.sink.deliver(conn, delivery);
            return;
        };

        forget_direct_receivers(cx);
        let position =
            position.unwrap_or_else(|| position_of(self.commits, cx, &delivery.message, None));
        if position.is_stored && position.offset > 0 {
            // The backlog must be readable up to the message, which can be in the middle of a batch.
            self.commits.advance(position.log, position.offset - 1);
        }
        self.sessions.deliver_behind(cx, id, conn, position, delivery);
    }

    /// Records that the commits of a log were handled up to offset `last`.
    pub(crate) fn on_committed(&mut self, cx: &RequestContext<'_>, log: LogId, last: u64) {
        self.commits.advance(log, last);
        if self.sessions.has_dirty_cursors() {
            self.timers.flush_soon(cx);
        }
    }
}

/// Makes the next publish of a run look at the sessions again. It could otherwise overtake a message
/// that is about to wait behind a new backlog.
#[inline]
fn forget_direct_receivers(cx: &mut RequestContext<'_>) {
    if let Some(run) = &mut cx.run {
        run.sessions = None;
    }
}

/// Returns the position of a message. An unstored one follows the default stream's records.
pub(super) fn position_of(
    commits: &CommitOffsets,
    cx: &RequestContext<'_>,
    message: &Message,
    stored: Option<(LogId, u64)>,
) -> LogPosition {
    if let Some((log, offset)) = stored {
        return LogPosition { log, offset, is_stored: true };
    }
    let log = default_log(cx.shared, message);
    LogPosition { log, offset: commits.end(log), is_stored: false }
}

/// Returns the partition of the default stream that stores the subject of a message.
fn default_log(shared: &SharedState, message: &Message) -> LogId {
    let default = &shared.default_stream;
    message.subject().map_or(default.logs[0], |subject| default.log(subject, None, None))
}

/// Chooses an eligible member behind a link, with a probability in proportion to its weight.
fn choose_weighted(
    members: &[GroupMember],
    random: u64,
    is_eligible: impl Fn(&GroupMember) -> bool,
) -> Option<&GroupMember> {
    let eligible = || members.iter().filter(|member| is_eligible(member));
    let total = eligible().map(|member| u64::from(member.remote_weight)).sum();
    let point = random.checked_rem(total)?;
    let mut end = 0;
    eligible().find(|member| {
        end += u64::from(member.remote_weight);
        point < end
    })
}

pub(crate) fn live_delivery(message: &Arc<Message>, matched: Matched) -> Delivery {
    Delivery::live(message.clone(), matched)
}
