//! Takes unsettled deliveries back from a client that has lost the permission for their queues.

use std::collections::BTreeSet;

use broker_api::{ConnId, Settlement};

use super::clients::UnackedDelivery;
use super::{QueueEvent, QueueTimer, Queues};
use crate::connections::ConnectionStates;
use crate::context::EventContext;
use crate::context::ids::{QueueId, SessionId};
use crate::context::timers::Timers;

impl Queues {
    /// Returns the queues from which a connection has unsettled deliveries.
    pub(crate) fn with_deliveries_to(&self, conn: ConnId) -> BTreeSet<QueueId> {
        let deliveries = self.clients.get(conn).into_iter().flat_map(|it| it.unsettled.values());
        deliveries.map(|delivery| delivery.queue).collect()
    }

    /// Returns the queues from which deliveries are reserved for a session.
    pub(crate) fn with_deliveries_held_for(&self, session: SessionId) -> BTreeSet<QueueId> {
        let held = self.held.get(&session).into_iter().flatten();
        held.map(|(_, delivery)| delivery.queue).collect()
    }

    /// Requeues the unsettled deliveries that a connection has from the `denied` queues.
    pub(crate) fn revoke_deliveries(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        connections: &ConnectionStates,
        conn: ConnId,
        denied: &BTreeSet<QueueId>,
    ) {
        // A connection that has never used a queue has no state.
        let Some(client) = self.clients.get_mut(conn) else { return };
        let taken = client.unsettled.extract_if(|_, delivery| denied.contains(&delivery.queue));
        let revoked: Vec<_> = taken.map(|(_, delivery)| delivery).collect();
        for delivery in &revoked {
            client.vacate(&delivery.windows);
        }
        self.requeue_revoked(cx, timers, connections, revoked);

        // Dispatch all queues that the connection consumes, because their consumers can share the
        // prefetch windows that were just freed.
        let consumed: BTreeSet<_> = self.consumers_of(conn).map(|(_, id)| id).collect();
        for id in consumed {
            self.schedule_dispatch(cx, id);
        }
    }

    /// Requeues the deliveries from the `denied` queues that are reserved for a session.
    pub(crate) fn revoke_held(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        connections: &ConnectionStates,
        session: SessionId,
        denied: &BTreeSet<QueueId>,
    ) {
        // Most sessions have no reserved deliveries.
        let Some(held) = self.held.get_mut(&session) else { return };
        let taken = held.extract_if(.., |(_, delivery)| denied.contains(&delivery.queue));
        let revoked = taken.map(|(_, delivery)| delivery).collect();
        self.requeue_revoked(cx, timers, connections, revoked);
    }

    /// Returns revoked deliveries to their queues.
    fn requeue_revoked(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        connections: &ConnectionStates,
        mut revoked: Vec<UnackedDelivery>,
    ) {
        // Sort the deliveries, so that the stored states do not depend on a hash table's order.
        revoked.sort_unstable_by_key(|delivery| (delivery.queue, delivery.entry.order));
        let queues: BTreeSet<_> = revoked.iter().map(|delivery| delivery.queue).collect();

        // Mark each message as redelivered, because the client may have seen it. Requeue it as
        // undelivered all the same, so that the attempt does not count towards the delivery limit.
        for mut delivery in revoked {
            delivery.entry.redelivered = true;
            self.settle_one(cx, timers, delivery, Settlement::RequeueUndelivered);
        }
        timers.flush_soon(cx);

        for id in queues {
            self.after_requeue(cx, timers, connections, id);
        }
        // The requeue can have exceeded a length limit and produced dead letters. Publish them with
        // an event, because the caller can be a login, which does not publish them.
        cx.post(cx.worker(), QueueEvent::PublishDeadLetters);
    }
}
