//! Delivers the queued broadcasts in slices (ADR 49).
//!
//! A broadcast is a message with very many subscribers, and a slice is a part of its route. A
//! session is parked when it has read its log up to a broadcast that is not finished.
//!
//! A barrier is an event that visits all workers, so that an unsubscribe cannot overtake
//! broadcasts.

use std::sync::atomic::Ordering;

use broker_api::{Matched, Message};
use model::filter::Filter;
use model::subject::Subject;

use super::broadcast::{release_memory, target_of};
use crate::broker::handle::TenantHandle;
use crate::connections::ConnectionStates;
use crate::context::EventContext;
use crate::event::BroadcastEvent;
use crate::publish::broadcast::{ChosenMember, QueuedMessage, Slice};
use crate::request_context::RequestContext;
use crate::routing::router::{GroupMember, Route, RouteTarget, count_subscribers, matched};
use crate::sessions::{SessionEvent, Sessions};

/// The number of connections that a worker is assumed to read per iteration. The acknowledgements
/// of a broadcast must not arrive faster, because all other input would wait behind them.
const READS_PER_ITERATION: usize = 128;
/// The number of parked sessions that continue per step.
const UNPARKED_MAX: usize = 64;
/// The message bytes that count as one more delivery.
const STEP_BYTES: usize = 16 << 10;

impl TenantHandle {
    /// Handles the events by which workers pass on broadcasts and pace their slices. After a slice,
    /// the delivering worker sends `Confirm` to all workers, and each answers with `Confirmed`.
    pub(crate) fn on_broadcast_event(
        &mut self,
        cx: &mut RequestContext<'_>,
        event: BroadcastEvent,
    ) {
        match event {
            BroadcastEvent::Forwarded(pending) => {
                self.enqueue_delivery(cx, &pending, &pending.route, None);
                // Release the memory that was charged for forwarding the message.
                release_memory(cx, pending.size());
            }
            BroadcastEvent::Barrier(barrier) => self.on_barrier(cx, barrier),
            BroadcastEvent::EndWrite(ticket) => self.end_write(cx, ticket),
            // Delay the answer by `iterations` iterations of this worker's event loop: post the
            // event to this worker again until the count reaches 0.
            BroadcastEvent::Confirm { worker, iterations: 0 } => {
                cx.post(worker, BroadcastEvent::Confirmed)
            }
            BroadcastEvent::Confirm { worker, iterations } => {
                cx.post(self.worker, BroadcastEvent::Confirm { worker, iterations: iterations - 1 })
            }
            // The last confirmation starts the next slice.
            BroadcastEvent::Confirmed if self.broadcasts.unconfirmed > 1 => {
                self.broadcasts.unconfirmed -= 1;
            }
            BroadcastEvent::Confirmed => self.continue_broadcasts(cx),
        }
    }

    /// Delivers queued broadcasts up to the work of about one slice. It is called again when all
    /// workers have confirmed these deliveries, so that none of them gets many slices in one
    /// iteration.
    fn continue_broadcasts(&mut self, cx: &mut RequestContext<'_>) {
        let slice_size = cx.shared.router.read().slice_size.0;
        let mut remaining_work = slice_size;
        while remaining_work > 0 && !self.broadcasts.is_empty() {
            // The last slice can cost more than `remaining_work`.
            remaining_work = remaining_work.saturating_sub(self.deliver_next_slice(cx));
            self.finish_batch(cx);
        }

        // Resume a limited number of the sessions that have waited for a broadcast.
        let postponed_sessions = self.broadcasts.unparked.len().saturating_sub(UNPARKED_MAX);
        for id in self.broadcasts.unparked.split_off(postponed_sessions) {
            cx.post(self.worker, SessionEvent::Resume(id));
        }

        // If work remains, ask every worker for a confirmation. The last one calls this function
        // again.
        self.broadcasts.unconfirmed = 0;
        if !self.broadcasts.is_empty() || postponed_sessions > 0 {
            cx.sink.flush();
            let workers = cx.shared.workers.load(Ordering::Relaxed);
            self.broadcasts.unconfirmed = workers;
            // Each worker delays its confirmation by this many iterations of its event loop, in
            // proportion to its share of a slice.
            let iterations = slice_size / (usize::from(workers) * READS_PER_ITERATION);
            for worker in 0..workers {
                cx.post(worker, BroadcastEvent::Confirm { worker: self.worker, iterations });
            }
        }
    }

    /// Delivers the next slice of the queued broadcasts, and returns the units of work done.
    #[inline]
    fn deliver_next_slice(&mut self, cx: &mut RequestContext<'_>) -> usize {
        let mut work_done = 0;
        // Take the broadcasts out of `self` until the end, because a delivery borrows all of
        // `self`.
        let mut broadcasts = std::mem::take(&mut self.broadcasts);
        if let Some(Slice { route: mut slice, messages, is_last }) = broadcasts.next_slice() {
            // The last slice goes to the chosen members of groups. Only the first message is
            // checked, because a message with members is alone in its batch.
            if is_last && !messages[0].members.is_empty() {
                slice = self.route_to_members(cx, &messages[0]);
            }

            // A message costs one unit of work, and one more per `STEP_BYTES` of its size. That is
            // charged once for the message itself and once for each receiver.
            let no_chained_routes = &[];
            let receivers = count_subscribers(&slice, no_chained_routes) as usize;
            let sizes = messages.iter().map(|queued| queued.message.record.size());
            let work_per_receiver: usize = sizes.map(|bytes| 1 + bytes / STEP_BYTES).sum();
            work_done = work_per_receiver * (1 + receivers);

            self.update_slice(cx, &messages[0].message, &mut slice);
            for queued in messages.iter() {
                self.deliver_queued(cx, queued, &slice);
            }
        }
        self.broadcasts = broadcasts;
        work_done
    }

    /// Returns the route to the chosen group members of a message. A member that has left is
    /// replaced by another one of its group.
    fn route_to_members(&self, cx: &RequestContext<'_>, queued: &QueuedMessage) -> Route {
        let state = self.broker.lock();
        let is_subscribed = |member: &GroupMember| {
            let active = state
                .connections
                .get(member.conn)
                .and_then(|connection| connection.subscription(member.number));
            let target = active.map(|active| &active.target);
            matches!(target, Some(RouteTarget::Member { member: current, .. }) if current == member)
        };

        let current_target = |chosen: &ChosenMember| {
            if is_subscribed(&chosen.member) {
                return Some(target_of(&chosen.member));
            }

            // The search for a replacement starts at the group's next position and wraps around.
            let group = chosen.route.groups.get(chosen.group)?;
            let first = group.next_position() % group.members.len();
            let (before, after) = group.members.split_at(first);
            let replacement = cx.shared.member_limits.choose(|is_below_limit| {
                after.iter().chain(before).find(|&member| {
                    let is_excluded =
                        member.no_local && queued.message.publisher == Some(member.conn);
                    !is_excluded && is_below_limit(member) && is_subscribed(member)
                })
            });
            replacement.map(target_of)
        };

        let live = queued.members.iter().filter_map(current_target).collect();
        Route { live, epoch: cx.shared.router.epoch().into(), ..Route::default() }
    }

    /// Removes the subscriptions of a slice that have ended or are not permitted.
    fn update_slice(&self, cx: &RequestContext<'_>, message: &Message, slice: &mut Route) {
        // A message that is addressed to a queue has no subscriptions.
        let Some(subject) = message.subject() else { return };
        cx.shared.authorizer.filter_route(subject, slice);
        if slice.epoch() != cx.shared.router.epoch() {
            self.broker.inspect(|state| {
                retain_subscribed(&state.connections, &state.sessions, subject, slice)
            });
        }
    }

    /// Removes the oldest batch of broadcasts if all of its slices are delivered. This frees its
    /// memory, and continues the sessions, publishers and barriers that have waited for it.
    fn finish_batch(&mut self, cx: &mut RequestContext<'_>) {
        let Some(batch) = self.broadcasts.take_finished() else { return };
        // A ticket stands for a publisher whose later messages wait behind this batch, and an
        // unsubscribe must not overtake those. It is delayed only while broadcast memory is
        // charged. So before releasing the last batch, start a barrier, which has its own charge.
        if self.broadcasts.is_empty() && !batch.tickets.is_empty() {
            self.start_barrier(cx, None);
        }

        let mut state = self.broker.lock();
        for QueuedMessage { position, bytes, .. } in &batch.messages {
            state.commits.release(position.log, position.offset);
            release_memory(cx, *bytes);
        }
        self.broadcasts.unparked.extend(state.sessions.take_parked());
        drop(state);

        for ticket in batch.tickets {
            self.return_ticket(cx, ticket);
        }
        for barrier in batch.barriers {
            cx.post(self.worker, BroadcastEvent::Barrier(barrier));
        }
    }
}

/// Removes the subscriptions that have ended. A new one can have the same number.
fn retain_subscribed(
    connections: &ConnectionStates,
    sessions: &Sessions,
    subject: &Subject,
    slice: &mut Route,
) {
    let is_match = |filter: Option<&Filter>| filter.is_some_and(|filter| filter.matches(subject));
    slice.live.retain_mut(|target| {
        let Some(state) = connections.get(target.conn) else { return false };
        let is_kept = |number| is_match(state.filter_of(number));
        target.own.take_if(|own| !retain_numbers(own, is_kept));
        retain_numbers(&mut target.matched, is_kept)
    });

    slice.sessions.retain_mut(|(id, numbers)| {
        let Some(session) = sessions.get(*id) else { return false };
        let filter_of =
            |number| session.subscriptions.get(&number).map(|subscription| &subscription.filter);
        // Keep an offline session without a check, because nothing is sent to it.
        session.owner.is_none() || retain_numbers(numbers, |number| is_match(filter_of(number)))
    });
}

/// Keeps the subscription numbers for which `is_kept` holds. Returns `false` if there are none.
fn retain_numbers(numbers: &mut Matched, is_kept: impl Fn(u32) -> bool) -> bool {
    if let Matched::One(number) = numbers {
        return is_kept(*number);
    }
    let kept = numbers.as_slice().iter().copied().filter(|number| is_kept(*number));
    let Some(kept) = matched(kept) else { return false };
    *numbers = kept;
    true
}
