//! The clients of a queue with their prefetch limits and unacknowledged messages, for monitoring.

use std::collections::{BTreeMap, BTreeSet};

use broker_api::{ConnId, Member};

use super::Queues;
use super::clients::ConsumerState;
use super::consumers::QueueConsumer;
use crate::context::ids::{QueueId, SessionId};

/// Maximum number of connections and deliveries that one request examines to find out which clients
/// hold the unacknowledged messages of queues.
pub(crate) const EXAMINED_MAX: usize = 200_000;

/// The number of deliveries on one connection for each list of prefetch windows.
type HeldCounts<'a> = BTreeMap<&'a [u32], u64>;

/// Counts the deliveries of a queue on a connection, by the prefetch windows that they occupy.
/// Returns `None` if the budget does not cover them.
fn count_held<'a>(
    client: &'a ConsumerState,
    queue: QueueId,
    budget: &mut usize,
) -> Option<HeldCounts<'a>> {
    *budget = budget.checked_sub(client.unsettled.len() + 1)?;
    let mut counts = BTreeMap::new();
    for delivery in client.unsettled.values().filter(|delivery| delivery.queue == queue) {
        *counts.entry(&*delivery.windows).or_default() += 1;
    }
    Some(counts)
}

/// Returns the lowest limit among the prefetch windows that restrict a consumer.
fn prefetch_limit(client: &ConsumerState, consumer: &QueueConsumer) -> Option<u64> {
    if consumer.no_ack {
        return None;
    }
    let windows = consumer.windows.iter().filter_map(|window| client.windows.get(window));
    windows.map(|window| u64::from(window.size)).filter(|size| *size > 0).min()
}

impl Queues {
    /// Returns the clients of a queue, or only those on one connection: its consumers, and the
    /// connections that hold messages without a consumer. `budget` is the number of connections and
    /// deliveries that can still be examined. Beyond it, the counts are left out.
    pub(crate) fn members(
        &self,
        id: QueueId,
        only: Option<ConnId>,
        budget: &mut usize,
    ) -> Vec<Member> {
        let Some(queue) = self.get(id) else { return Vec::new() };
        let is_selected = |conn: ConnId| only.is_none_or(|only| only == conn);
        // Report no counts for a stream queue. Its consumers read the stream, so only their
        // sessions know their unacknowledged messages.
        let is_counted = !queue.declaration.options().is_stream;

        let mut members = Vec::new();
        // A delivery does not name its consumer, only the prefetch windows that it occupies. So
        // count each connection's deliveries by their windows, and let each consumer take the count
        // of its own. A connection's counts are `None` if the budget did not cover them.
        let mut unattributed = BTreeMap::new();
        let consumers = (0..queue.consumers.len()).map(|index| queue.consumers.get(index));
        for consumer in consumers.filter(|consumer| is_selected(consumer.conn)) {
            // A connection without state has closed, and holds no messages.
            let Some(client) = self.clients.get(consumer.conn) else { continue };
            let counts =
                unattributed.entry(consumer.conn).or_insert_with(|| count_held(client, id, budget));
            // Consumers with the same windows cannot be told apart, so the first gets the count.
            let unacked =
                counts.as_mut().map(|counts| counts.remove(&*consumer.windows).unwrap_or(0));
            members.push(Member {
                conn: Some(consumer.conn),
                number: Some(consumer.number),
                prefetch: prefetch_limit(client, consumer),
                unacked: if is_counted { unacked } else { None },
                selector: consumer
                    .selector
                    .as_ref()
                    .or(queue.selector.as_ref())
                    .map(|it| format!("{:.200}", it.text())),
                is_blocked: queue
                    .selection
                    .as_ref()
                    .is_some_and(|it| it.is_blocked(consumer.rank(), &queue.backlog)),
                ..Member::default()
            });
        }

        let attributed: u64 = members.iter().filter_map(|member| member.unacked).sum();
        if attributed < queue.unacked {
            members.extend(self.holders_without_consumer(id, only, unattributed, budget));
        }
        members
    }

    /// Returns a member for each connection with deliveries that were pulled, or whose consumer has
    /// left. For the connections that were already counted, `unattributed` has these deliveries.
    fn holders_without_consumer<'a>(
        &'a self,
        id: QueueId,
        only: Option<ConnId>,
        mut unattributed: BTreeMap<ConnId, Option<HeldCounts<'a>>>,
        budget: &mut usize,
    ) -> Vec<Member> {
        let candidates: Vec<_> = match only {
            Some(conn) => self.clients.get(conn).map(|client| (conn, client)).into_iter().collect(),
            None => self.clients.iter().take(*budget).collect(),
        };

        let mut members = Vec::new();
        for (conn, client) in candidates {
            let counts =
                unattributed.remove(&conn).unwrap_or_else(|| count_held(client, id, budget));
            let unacked = counts.map_or(0, |counts| counts.values().sum::<u64>());
            if unacked > 0 {
                members.push(Member {
                    conn: Some(conn),
                    unacked: Some(unacked),
                    ..Member::default()
                });
            }
        }
        members
    }

    /// Returns the queues that a connection consumes or holds messages of.
    pub(crate) fn used_by(&self, conn: ConnId) -> BTreeSet<QueueId> {
        let deliveries = self.clients.get(conn).into_iter().flat_map(|it| it.unsettled.values());
        let held = deliveries.take(EXAMINED_MAX).map(|delivery| delivery.queue);
        self.consumers_of(conn).map(|(_, queue)| queue).chain(held).collect()
    }

    /// Returns the offline sessions for which messages of a queue are reserved, with their numbers.
    pub(crate) fn reserved_for_sessions(&self, id: QueueId) -> BTreeMap<SessionId, u64> {
        let all = self.held.iter().flat_map(|(session, held)| {
            held.iter().map(move |(_, delivery)| (*session, delivery.queue))
        });
        let mut counts = BTreeMap::new();
        for (session, _) in all.take(EXAMINED_MAX).filter(|(_, queue)| *queue == id) {
            *counts.entry(session).or_default() += 1;
        }
        counts
    }
}
