//! The messages that one worker delivers over several event-loop iterations (ADR 49).
//!
//! A broadcast is a message with a large route. It waits in a queue, and the oldest one is
//! delivered one slice at a time. Any other message joins the queue only if one of its subscribers
//! has yet to receive a message in it. Each subscriber thus gets the worker's messages in order,
//! and the clients that a broadcast does not concern do not wait for it.

use std::collections::VecDeque;
use std::hash::Hash;
use std::sync::Arc;

use broker_api::{ConnId, Message};
use hashbrown::HashMap;

use crate::context::ids::SessionId;
use crate::publish::order::WriteTicket;
use crate::routing::large::Subscriber;
use crate::routing::router::{GroupMember, Route};
use crate::sessions::waiting::LogPosition;

/// Maximum number of consecutive messages with the same routes that are delivered together, so that
/// a subscriber gets them in one write.
const BATCH_MESSAGES: usize = 16;
/// The message bytes over all subscribers at which a slice ends early.
const SLICE_BYTES: usize = 16 << 20;
/// Maximum number of searches in large routes for one message. Beyond it, the message waits.
const SEARCHES_MAX: usize = 8_192;

/// A message that waits in the queue.
#[derive(Debug)]
pub(crate) struct QueuedMessage {
    pub(crate) message: Arc<Message>,
    pub(crate) position: LogPosition,
    /// The connection whose order the message is part of, and its session.
    pub(crate) publisher: Option<ConnId>,
    pub(crate) session: Option<SessionId>,
    /// The estimated memory in bytes.
    pub(crate) bytes: usize,
    /// The chosen member of each group. If there are any, the last route of the message lists them.
    pub(crate) members: Vec<ChosenMember>,
}

/// The member of a group that gets a queued message, unless it leaves first.
#[derive(Debug)]
pub(crate) struct ChosenMember {
    pub(crate) route: Arc<Route>,
    /// The index of the group in the route.
    pub(crate) group: usize,
    pub(crate) member: GroupMember,
}

/// An event that visits all workers and follows the queued messages of one client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Barrier {
    /// The connection and the number of the subscription that ends afterwards. Without one, the
    /// barrier waits for no queue.
    pub(crate) subscription: Option<(ConnId, u32)>,
    /// The number of visits so far.
    pub(crate) visits: usize,
}

/// Messages with the same routes, and the progress of their delivery.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) messages: Vec<QueuedMessage>,
    /// The writes that end after these messages were delivered.
    pub(crate) tickets: Vec<WriteTicket>,
    /// The barriers that continue after these messages were delivered.
    pub(crate) barriers: Vec<Barrier>,
    /// The routes that are not finished. Their groups are ignored.
    routes: VecDeque<Arc<Route>>,
    /// The last subscriber of the first route that has the messages.
    last_served: Option<Subscriber>,
    has_started: bool,
}

/// The part of a batch's delivery that is done in one step.
#[derive(Debug)]
pub(crate) struct Slice<'a> {
    /// The subscribers that get the messages in this step.
    pub(crate) route: Route,
    pub(crate) messages: &'a [QueuedMessage],
    /// No further slice follows for these messages.
    pub(crate) is_last: bool,
}

/// The queue of one worker.
#[derive(Debug, Default)]
pub(crate) struct Broadcasts {
    batches: VecDeque<Batch>,
    len: usize,
    /// The unfinished large routes, in delivery order.
    large_routes: VecDeque<Arc<Route>>,
    /// The number of unfinished routes that are not large, for each of their subscribers.
    subscribers: HashMap<Subscriber, usize>,
    /// The number of queued messages of each publisher.
    publishers: HashMap<ConnId, usize>,
    /// The sessions that can continue to read their logs.
    pub(crate) unparked: Vec<SessionId>,
    /// The number of workers that have yet to confirm the last slice. The next one follows when all
    /// have, so it is 0 only if there is no work.
    pub(crate) unconfirmed: u16,
}

impl Broadcasts {
    /// Returns the number of queued messages.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns `true` if a message to these subscribers could overtake a queued one.
    pub(crate) fn must_wait(&self, subscribers: &[Subscriber]) -> bool {
        self.has_receiver(subscribers, self.batches.front().and_then(|batch| batch.last_served))
    }

    /// Returns `true` if an unfinished route may have one of these subscribers. In the first large
    /// route, only those above `after` count.
    pub(crate) fn has_receiver(
        &self,
        subscribers: &[Subscriber],
        mut after: Option<Subscriber>,
    ) -> bool {
        let mut searches = 0;
        for large in self.large_routes.iter().filter_map(|route| route.large.as_ref()) {
            searches += subscribers.len() * large.search_cost();
            let is_waiting = |one: &Subscriber| Some(*one) > after && large.contains(*one);
            if searches > SEARCHES_MAX || subscribers.iter().any(is_waiting) {
                return true;
            }
            after = None;
        }
        subscribers.iter().any(|subscriber| self.subscribers.contains_key(subscriber))
    }

    /// Appends a message. `routes` must not be empty.
    pub(crate) fn push(&mut self, message: QueuedMessage, routes: Vec<Arc<Route>>) {
        self.len += 1;
        if let Some(conn) = message.publisher {
            *self.publishers.entry(conn).or_default() += 1;
        }

        // A message joins the newest batch if that has the same routes and has not started.
        if let Some(last) = self.batches.back_mut()
            && !last.has_started
            && last.messages.len() < BATCH_MESSAGES
            && last.routes.iter().map(Arc::as_ptr).eq(routes.iter().map(Arc::as_ptr))
        {
            last.messages.push(message);
            return;
        }

        // Note who has yet to receive the message, so that later ones for them queue behind it. A
        // large route is noted as a whole, and its `subscribers` are empty.
        for route in &routes {
            if route.large.is_some() {
                self.large_routes.push_back(route.clone());
            }
            route
                .subscribers()
                .for_each(|subscriber| *self.subscribers.entry(subscriber).or_default() += 1);
        }
        self.batches.push_back(Batch {
            messages: vec![message],
            tickets: Vec::new(),
            barriers: Vec::new(),
            routes: routes.into(),
            last_served: None,
            has_started: false,
        });
    }

    /// Keeps a ticket until the queued messages of its publisher were delivered. Returns `false` if
    /// there are none.
    pub(crate) fn keep_ticket(&mut self, ticket: WriteTicket) -> bool {
        let Some(last) = self.batches.back_mut() else { return false };
        let has_queued = self.publishers.contains_key(&ticket.conn);
        if has_queued {
            last.tickets.push(ticket);
        }
        has_queued
    }

    /// Keeps a barrier until all queued messages were delivered. The queue must not be empty.
    pub(crate) fn keep_barrier(&mut self, barrier: Barrier) {
        debug_assert!(!self.is_empty(), "a barrier waits only behind a message");
        if let Some(last) = self.batches.back_mut() {
            last.barriers.push(barrier);
        }
    }

    /// Returns the messages of the oldest batch with the next group of their subscribers (a slice).
    /// These count as served from now on, so the caller must deliver the messages.
    pub(crate) fn next_slice(&mut self) -> Option<Slice<'_>> {
        let batch = self.batches.front_mut()?;
        let route = batch.routes.front()?.clone();
        batch.has_started = true;

        let slice = if let Some(large) = &route.large {
            // Each subscriber gets the whole batch, so a larger batch means fewer per slice.
            let bytes: usize = batch.messages.iter().map(|entry| entry.message.record.size()).sum();
            let subscriptions_max = large.slice_size.0.min(SLICE_BYTES / bytes.max(1));
            let (slice, resume_after) = large.slice(batch.last_served, subscriptions_max);
            batch.last_served = resume_after;
            let is_route_finished = resume_after.is_none();
            if is_route_finished {
                batch.routes.pop_front();
                self.large_routes.pop_front();
            }
            Route { epoch: route.epoch().into(), ..slice }
        } else {
            // A small route is delivered as a single slice.
            route.subscribers().for_each(|subscriber| decrement(&mut self.subscribers, subscriber));
            batch.routes.pop_front();
            route.to_subscribers()
        };

        Some(Slice { route: slice, messages: &batch.messages, is_last: batch.routes.is_empty() })
    }

    /// Takes the oldest batch if all of its slices were delivered.
    pub(crate) fn take_finished(&mut self) -> Option<Batch> {
        let batch = self.batches.pop_front_if(|batch| batch.routes.is_empty())?;
        self.len -= batch.messages.len();
        for conn in batch.messages.iter().filter_map(|queued| queued.publisher) {
            decrement(&mut self.publishers, conn);
        }
        if self.is_empty() {
            // Free the capacity of the empty collections.
            self.batches = VecDeque::new();
            self.subscribers = HashMap::new();
            self.publishers = HashMap::new();
        }
        Some(batch)
    }
}

fn decrement<K: Hash + Eq>(counts: &mut HashMap<K, usize>, key: K) {
    let Some(count) = counts.get_mut(&key) else {
        debug_assert!(false, "each decrement follows an increment");
        return;
    };
    *count -= 1;
    if *count == 0 {
        counts.remove(&key);
    }
}
