//! Delays an unsubscribe request until the queued broadcasts have reached its client (ADR 49).
//!
//! A barrier visits all workers in three rounds. In the first, it waits behind the queues that
//! have messages for the client. The second lets the publishers' workers forward the messages that
//! were held behind those, and the third waits for these. Later messages do not extend the wait.
//!
//! A barrier without a subscription waits behind no queue. It follows the last broadcast, so that
//! unsubscribe requests are still delayed while the held messages are forwarded.
//!
//! A broadcast is a message with so many receivers that it is queued and delivered in slices.

use std::sync::atomic::Ordering;

use broker_api::ConnId;

use super::broadcast::{charge_memory, release_memory};
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::access::admission::account_request;
use crate::context::EventContext;
use crate::context::sink::ReplyTo;
use crate::event::BroadcastEvent;
use crate::publish::broadcast::Barrier;
use crate::request_context::RequestContext;
use crate::routing::large::Subscriber;

const ROUNDS: usize = 3;
/// The round in which held messages are forwarded. The barrier waits behind no queue in it.
const FORWARDING_ROUND: usize = 1;
/// The consecutive visits to a worker per round. Each follows the events that the worker had
/// posted to itself before the previous one.
const VISITS: usize = 2;
/// The memory that a barrier is charged with, in bytes. Broadcasts count as in progress meanwhile.
const BARRIER_BYTES: usize = 64;

impl TenantHandle {
    /// Suspends a connection and keeps its unsubscribe request until a barrier has passed.
    pub(crate) fn delay_unsubscribe(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        number: u32,
    ) {
        self.unsubscribing.insert(reply_to.conn, (reply_to, number));
        cx.sink.suspend_requests(reply_to.conn, true);
        self.start_barrier(cx, Some((reply_to.conn, number)));
    }

    /// Executes the delayed unsubscribe request of a connection, if it has one.
    #[inline]
    pub(crate) fn finish_unsubscribe(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        if !self.unsubscribing.is_empty() {
            self.execute_delayed_unsubscribe(cx, conn);
        }
    }

    #[cold]
    fn execute_delayed_unsubscribe(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        // The delayed requests can all belong to other connections.
        let Some((reply_to, number)) = self.unsubscribing.remove(&conn) else { return };
        let mut state = self.broker.lock();
        let before = state.admission().memory.total(cx);
        state.session_handler().unsubscribe(cx, reply_to, number);
        let after = state.admission().memory;
        account_request(&mut state.connections, cx, conn, before, after);
        drop(state);
        cx.sink.suspend_requests(conn, self.suspended.contains(&conn));
    }

    pub(super) fn start_barrier(
        &self,
        cx: &RequestContext<'_>,
        subscription: Option<(ConnId, u32)>,
    ) {
        charge_memory(cx, BARRIER_BYTES);
        cx.post(0, BroadcastEvent::Barrier(Barrier { subscription, visits: 0 }));
    }

    /// Handles one visit of a barrier, which makes `ROUNDS` rounds through all workers and visits
    /// each one `VISITS` times in a row. The barrier is passed on, unless it must wait for
    /// broadcasts that this worker has queued for the unsubscribing connection.
    pub(super) fn on_barrier(&mut self, cx: &mut RequestContext<'_>, barrier: Barrier) {
        let workers = cx.shared.workers.load(Ordering::Relaxed);
        let visits_per_round = VISITS * usize::from(workers);
        let total_visits = ROUNDS * visits_per_round;
        let Barrier { subscription, visits } = barrier;
        if visits >= total_visits {
            self.finish_barrier(cx, barrier);
            return;
        }

        let next = Barrier { subscription, visits: visits + 1 };
        let round = visits / visits_per_round;
        let has_just_arrived = visits.is_multiple_of(VISITS);
        let may_wait = has_just_arrived && round != FORWARDING_ROUND;
        if may_wait && subscription.is_some_and(|(conn, _)| self.has_queued_for(conn)) {
            self.broadcasts.keep_barrier(next);
            return;
        }

        let visit_in_round = next.visits % visits_per_round;
        let next_worker = match subscription {
            // The barrier ends on the worker that keeps the request.
            Some((conn, _)) if next.visits == total_visits => conn.worker,
            _ => u16::try_from(visit_in_round / VISITS).unwrap_or(0),
        };
        // Flush the buffered deliveries, so that they reach the connection before the reply does.
        cx.sink.flush();
        cx.post(next_worker, BroadcastEvent::Barrier(next));
    }

    /// Ends a barrier after its last round, and executes its request if that still waits.
    fn finish_barrier(&mut self, cx: &mut RequestContext<'_>, barrier: Barrier) {
        if let Some((conn, number)) = barrier.subscription
            && let Some(&(_, delayed_number)) = self.unsubscribing.get(&conn)
            && delayed_number == number
        {
            cx.requester = Some(conn);
            self.finish_unsubscribe(cx, conn);
        }
        release_memory(cx, BARRIER_BYTES);
    }

    /// Returns `true` if a message in this worker's queue goes to a connection or to its session.
    fn has_queued_for(&self, conn: ConnId) -> bool {
        if self.broadcasts.is_empty() {
            return false;
        }
        let mut subscribers = vec![Subscriber::from(conn)];
        subscribers
            .extend(self.broker.lock().connections.session_of(conn).map(Subscriber::Session));
        self.broadcasts.has_receiver(&subscribers, None)
    }
}
