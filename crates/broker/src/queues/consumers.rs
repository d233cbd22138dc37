//! Consumers of queues: they come, take turns, and go.

use bytes::Bytes;
use protocol::{
    ConnId, Consume, Delivery, DeliveryTag, Matched, Notice, Reply, RequestError, RequestId,
    Settlement,
};

use super::{LoadResult, Queue, load_entry};
use crate::completion::{BrokerEvent, EventKind};
use crate::conns::{ConnectionStates, UnackedDelivery};
use crate::shares::is_deleted_when_unused;
use crate::state::BrokerState;
use crate::turn::RequestContext;
use crate::turns::{BalanceKey, BalanceStrategy};

/// Most consumers of one connection.
const CONSUMERS_MAX: usize = 65_536;

#[derive(Debug)]
pub(super) struct QueueConsumer {
    pub(super) conn: ConnId,
    pub(super) number: u32,
    pub(super) no_ack: bool,
    priority: i32,
    pub(super) windows: Vec<u32>,
}

/// The consumers of one queue.
#[derive(Debug, Default)]
pub(super) struct QueueConsumers {
    /// Higher priorities first, then in the order in which they came.
    all: Vec<QueueConsumer>,
    /// Whose turn it is, among the consumers of the highest priority that have room.
    round_robin: usize,
    /// The only one that gets messages, in a queue with a single active consumer.
    active: Option<(ConnId, u32)>,
    exclusive: bool,
    had_one: bool,
}

impl QueueConsumers {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn get(&self, at: usize) -> &QueueConsumer {
        &self.all[at]
    }

    fn add(&mut self, consumer: QueueConsumer, exclusive: bool) {
        self.exclusive = exclusive;
        self.had_one = true;
        self.all.push(consumer);
        self.all.sort_by_key(|c| std::cmp::Reverse(c.priority));
    }

    /// The next consumer with room for a message of this key, among those of the highest priority that
    /// have some. It stays the next one until [`Consumers::advance`].
    pub(super) fn next(
        &self,
        strategy: BalanceStrategy,
        key: Option<BalanceKey>,
        connections: &ConnectionStates,
    ) -> Option<usize> {
        let best = self.all.iter().find(|c| in_flight(c, connections).is_some())?.priority;
        let of_best = |consumer: &&QueueConsumer| consumer.priority == best;
        strategy.choose(self.all.len(), (self.round_robin, key), |at| {
            in_flight(self.all.get(at).filter(of_best)?, connections)
        })
    }

    /// This one had its turn.
    pub(super) fn advance(&mut self, at: usize) {
        self.round_robin = (at + 1) % self.all.len().max(1);
    }

    /// The one that is active, if it has room; when it has gone, the next one becomes it.
    pub(super) fn next_active(&mut self, connections: &ConnectionStates) -> Option<usize> {
        let known = self
            .active
            .and_then(|active| self.all.iter().position(|c| (c.conn, c.number) == active));
        let at = known.unwrap_or(0);
        let consumer = self.all.get(at)?;
        self.active = Some((consumer.conn, consumer.number));
        in_flight(consumer, connections).map(|_| at)
    }
}

/// How much a consumer has in flight; `None`: it takes no more at present.
fn in_flight(consumer: &QueueConsumer, connections: &ConnectionStates) -> Option<u32> {
    if !connections.is_ready(consumer.conn) {
        return None;
    }
    let Some(rare) = connections.get(consumer.conn).and_then(|c| c.rare.as_ref()) else {
        return Some(0);
    };
    let mut windows = consumer.windows.iter().filter_map(|window| rare.windows.get(window));
    windows.try_fold(0, |limit, window| window.is_open().then_some(window.used.max(limit)))
}

impl BrokerState {
    /// Consumers of some connections: connection, number, name of the queue.
    pub(crate) fn consumers_of(&self, of: impl Fn(ConnId) -> bool) -> Vec<(ConnId, u32, Bytes)> {
        let consuming = self.connections.consuming().filter(|(conn, ..)| of(*conn));
        let named = |(conn, number, queue)| {
            let queue = self.queues.get(queue)?;
            Some((conn, number, queue.declaration.name.clone()))
        };
        consuming.filter_map(named).collect()
    }

    pub(crate) fn consume(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        consume: Consume,
    ) {
        let Some(id) = self.queues.id(&consume.queue) else {
            return cx.reject(conn, request_id, RequestError::NotFound);
        };
        let queue = self.queues.get_mut(id).expect("an id of the index");
        if queue.owner.is_some_and(|owner| owner != conn) {
            return cx.reject(conn, request_id, RequestError::Locked);
        }
        let conflicts = queue.consumers.len() > 0 || queue.declaration.options().single_active;
        if queue.consumers.exclusive || (consume.exclusive && conflicts) {
            return cx.reject(conn, request_id, RequestError::InUse);
        }
        if self.connections.rare(conn).consumers.len() >= CONSUMERS_MAX {
            return cx.reject(conn, request_id, RequestError::Limit("consumers of a connection"));
        }
        let queue = self.queues.get_mut(id).expect("an id of the index");
        let consumer = QueueConsumer {
            conn,
            number: consume.number,
            no_ack: consume.no_ack,
            priority: consume.priority,
            windows: consume.prefetch_ids,
        };
        queue.consumers.add(consumer, consume.exclusive);
        self.connections.rare(conn).consumers.insert(consume.number, id);
        cx.reply(conn, request_id, Reply::Subscribed);
        self.dispatch(cx, id);
    }

    /// Ends a consumer; an auto-delete queue goes with its last one.
    pub(crate) fn cancel(&mut self, cx: &mut RequestContext<'_>, conn: ConnId, number: u32) {
        let Some(id) =
            self.connections.rare_of(conn).and_then(|rare| rare.consumers.remove(&number))
        else {
            return;
        };
        self.drop_consumers(cx, id, |c| c.conn == conn && c.number == number);
        if self.queues.get(id).is_some_and(|q| q.declaration.options().single_active) {
            // The next one begins, after what this one may give back in the same turn.
            cx.shared.events.post(cx.worker, BrokerEvent(EventKind::Dispatch(id)));
        }
    }

    pub(super) fn drop_consumers(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: u64,
        is_leaving: impl Fn(&QueueConsumer) -> bool,
    ) {
        let Some(queue) = self.queues.get_mut(id) else { return };
        queue.consumers.all.retain(|consumer| !is_leaving(consumer));
        if queue.consumers.len() > 0 {
            return;
        }
        queue.consumers.exclusive = false;
        self.on_consumer_left(cx, id);
    }

    /// A consumer or a subscription left a queue; some go with the last one.
    pub(crate) fn on_consumer_left(&mut self, cx: &mut RequestContext<'_>, id: u64) {
        let Some(queue) = self.queues.get(id).filter(|queue| queue.consumers.len() == 0) else {
            return;
        };
        let name = queue.declaration.name.clone();
        let unused = is_deleted_when_unused(&name) && !self.sessions.is_shared(&name);
        if unused || (queue.declaration.auto_delete && queue.consumers.had_one) {
            self.remove_queue(cx, &name);
        } else {
            self.mark_used(cx, id);
        }
    }

    /// Who consumes a queue: connection, number.
    pub(crate) fn members_of(&self, queue: u64) -> Vec<(ConnId, u32)> {
        let consumers = self.queues.get(queue).into_iter().flat_map(|queue| &queue.consumers.all);
        consumers.map(|consumer| (consumer.conn, consumer.number)).collect()
    }

    /// Tells the consumers of a queue that it is gone.
    pub(super) fn cancel_all_consumers(&mut self, cx: &mut RequestContext<'_>, queue: &Queue) {
        for consumer in &queue.consumers.all {
            if let Some(rare) = self.connections.rare_of(consumer.conn) {
                rare.consumers.remove(&consumer.number);
            }
            cx.sink.notice(consumer.conn, Notice::ConsumerCancelled(consumer.number));
        }
    }

    /// Takes deliveries from a connection that goes, which nobody else is to get. Those that were held
    /// back before are among them, though it may have gone before it knew of any.
    pub(crate) fn take_unacked(
        &mut self,
        conn: ConnId,
        tags: &[DeliveryTag],
    ) -> Vec<(DeliveryTag, UnackedDelivery)> {
        let Some(rare) = self.connections.rare_of(conn) else { return Vec::new() };
        let inherited = std::mem::take(&mut rare.inherited);
        let tags = tags.iter().chain(&inherited);
        tags.filter_map(|tag| Some((*tag, rare.unsettled.remove(tag)?))).collect()
    }

    /// Hands a connection what was held back for it, also what it does not consume any more.
    pub(crate) fn redeliver_unacked(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        held: Vec<(DeliveryTag, UnackedDelivery)>,
    ) {
        for (tag, delivery_state) in held {
            let LoadResult::Found(message, _) = load_entry(cx, &delivery_state.entry) else {
                self.settle_one(cx, delivery_state, Settlement::Requeue);
                continue;
            };
            let rare = self.connections.rare(conn);
            let consumer = rare.consumers.iter().find(|(_, queue)| **queue == delivery_state.queue);
            let no_consumer = || Matched::Many(Box::default());
            let matched = consumer.map_or_else(no_consumer, |(number, _)| Matched::One(*number));
            for window in &delivery_state.windows {
                rare.windows.entry(*window).or_default().used += 1;
            }
            rare.unsettled.insert(tag, delivery_state);
            rare.inherited.push(tag);
            let delivery = Delivery {
                message,
                matched,
                tag: Some(tag),
                redelivered: true,
                deliveries: None,
                retained: false,
                settled: false,
            };
            cx.sink.deliver(conn, delivery);
        }
    }

    /// Forgets the consumers of a connection, and requeues what it had.
    pub(crate) fn remove_consumers(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        let Some(rare) = self.connections.rare_of(conn) else { return };
        let mut unacked: Vec<_> = rare.unsettled.drain().collect();
        let mut queues: Vec<u64> = rare.consumers.drain().map(|(_, queue)| queue).collect();
        queues.extend(unacked.iter().map(|(_, delivery_state)| delivery_state.queue));
        queues.sort_unstable();
        queues.dedup();
        // What dies on its way back does so in the order in which it was handed out.
        unacked.sort_unstable_by_key(|(_, delivery_state)| {
            (delivery_state.queue, delivery_state.entry.order)
        });
        for (_, delivery_state) in unacked {
            self.settle_one(cx, delivery_state, Settlement::Requeue);
        }
        for queue in &queues {
            self.drop_consumers(cx, *queue, |consumer| consumer.conn == conn);
        }
        self.remove_exclusive_queues(cx, conn);
        for queue in queues {
            self.after_requeue(cx, queue);
        }
    }
}
