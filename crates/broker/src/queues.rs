//! Queues: references to records, handed to consumers one by one, settled one by one.
//!
//! ```text
//! push -> ready ------> consumer's window -> unsettled --ack----> gone
//!   |       ^   |                                |  |
//!   |       |   +-- expired, over a limit        |  +-- rejected, too often
//!   |       |            |                       |           |
//!   |       +-- returned, at its own place <-----+ requeue   |
//!   +-- refused          +------> given up <-----------------+
//!                                 (burial: dead letters)
//! ```
//!
//! | part | what it does |
//! |---|---|
//! | `item` | one message |
//! | `backlog` | what waits, by priority and place |
//! | `consumers` | consumers come and go; whose turn it is |
//! | `lines` | the messages of a publisher, in order |
//! | `handing` | messages in, out to consumers, and pulled |
//! | `settling` | acknowledged, rejected, returned, purged |
//! | `aside` | messages that are put off for long are not in memory |
//! | `timing` | expiry, delays, queues that nobody uses; one timer for each queue |
//! | `graves` | what was given up and waits for its burial |
//! | `declaring` | made, restored, removed |

mod aside;
mod backlog;
mod consumers;
mod declaring;
mod graves;
mod handing;
mod item;
mod lines;
mod settling;
mod timing;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use model::budget::{MemoryAccount, MemoryClass};
use protocol::{ConnId, DeliveryTag, Overflow, QueueDeclaration, QueueStatus};
use storage::{LogId, Op, RefState, Reference};

use crate::conns::UnackedDelivery;
use crate::shares::{SHARE_WINDOW, SharedSubscriptionConfig, is_shared_queue};
use crate::timers::TimerId;
use crate::turns::BalanceStrategy;
pub(crate) use aside::PageOutWrite;
use aside::{PageOutBatch, PagedDelays};
use backlog::Backlog;
use consumers::QueueConsumers;
use graves::DeadLetterBuffer;
pub(crate) use graves::PendingDeadLetter;
pub(crate) use handing::{
    LoadResult, PushResult, QueueTarget, QueueTargets, load_at, load_entry, start_queue_ttl,
};
pub(crate) use item::QueueEntry;
use lines::ReorderBuffers;

/// Queues that live in memory alone have this bit in their number; no log does.
const TRANSIENT: u64 = 1 << 63;
/// Most messages in all queues of a node.
const ENTRIES_MAX: usize = 100_000_000;
/// Memory of messages that live in queues alone, over all queues; beyond it they are refused.
const TRANSIENT_BYTES_MAX: usize = 1 << 30;
/// The part of the memory budget that they may take, in percent.
const TRANSIENT_SHARE: u64 = 50;
/// Most places that one operation settles or releases.
const OFFSETS_PER_OP: usize = 65_536;

/// Whether a queue of this number survives a restart.
pub(crate) fn is_durable(queue: u64) -> bool {
    queue & TRANSIENT == 0
}

/// The operation that settles a delivery of a queue that lasts, for a write that is not to go
/// without it. The next flush settles it once more, which changes nothing.
///
/// A queue that was removed needs it too: the write may overtake the one that removes the queue.
pub(crate) fn settle_op(tag: DeliveryTag) -> Option<Op> {
    is_durable(tag.source)
        .then(|| Op::Settle { queue: LogId(tag.source), queue_offsets: vec![tag.offset] })
}

fn push_settles(queue: u64, mut offsets: Vec<u64>, ops: &mut Vec<Op>) {
    while offsets.len() > OFFSETS_PER_OP {
        let rest = offsets.split_off(OFFSETS_PER_OP);
        ops.push(Op::Settle { queue: LogId(queue), queue_offsets: offsets });
        offsets = rest;
    }
    ops.push(Op::Settle { queue: LogId(queue), queue_offsets: offsets });
}

/// One queue.
#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) declaration: QueueDeclaration,
    pub(crate) owner: Option<ConnId>,
    backlog: Backlog,
    paged: PagedDelays,
    consumers: QueueConsumers,
    /// Whose turn it is among its consumers.
    strategy: BalanceStrategy,
    /// Memory of its messages that live in queues alone.
    transient_bytes: usize,
    /// A message that expires was in it.
    timed: bool,
    /// Number of deliveries that have not been settled yet.
    unacked: u64,
    /// When it was last used, on the engine's clock.
    used_ms: i64,
    timer: Option<TimerId>,
}

impl Queue {
    /// One that subscriptions share has the limits and turns that are configured now.
    fn new(
        mut declaration: QueueDeclaration,
        owner: Option<ConnId>,
        clock_ms: i64,
        config: &SharedSubscriptionConfig,
    ) -> Self {
        let is_shared = is_shared_queue(&declaration.name);
        if is_shared {
            declaration.options = Some(Box::new(config.options(&declaration.name)));
        }
        Self {
            strategy: if is_shared { config.strategy } else { BalanceStrategy::RoundRobin },
            timed: declaration.options().message_ttl_ms.is_some(),
            declaration,
            owner,
            backlog: Backlog::default(),
            paged: PagedDelays::default(),
            consumers: QueueConsumers::default(),
            transient_bytes: 0,
            unacked: 0,
            used_ms: clock_ms,
            timer: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.backlog.ready()
    }

    /// Whether no message is in it, delayed ones included.
    pub(crate) fn is_empty(&self) -> bool {
        self.backlog.is_empty() && self.paged.is_empty()
    }

    pub(crate) fn consumers(&self) -> usize {
        self.consumers.len()
    }

    /// Bytes of payload of what is ready, as far as they are known.
    pub(crate) fn ready_bytes(&self) -> u64 {
        self.backlog.bytes()
    }

    /// Returns the number of messages that were delivered but not yet acknowledged.
    pub(crate) fn unacked(&self) -> u64 {
        self.unacked
    }

    pub(crate) fn status(&self) -> QueueStatus {
        QueueStatus {
            declaration: self.declaration.clone(),
            ready: self.len() as u64,
            consumers: u32::try_from(self.consumers.len()).unwrap_or(u32::MAX),
        }
    }

    /// The lane of a message of this priority.
    pub(crate) fn priority_level(&self, priority: Option<u8>) -> u8 {
        let max = self.declaration.options().max_priority.unwrap_or(0);
        priority.unwrap_or(0).min(max)
    }

    /// Whether another message of this size is not taken.
    pub(crate) fn would_reject(&self, bytes: u64) -> bool {
        self.declaration.options().overflow != Overflow::DropHead
            && self.is_over(self.backlog.ready() as u64 + 1, self.backlog.bytes() + bytes)
    }

    /// Whether it holds more than it may and drops what is next.
    fn must_drop_head(&self) -> bool {
        self.declaration.options().overflow == Overflow::DropHead
            && self.is_over(self.backlog.ready() as u64, self.backlog.bytes())
    }

    fn is_over(&self, messages: u64, bytes: u64) -> bool {
        let options = self.declaration.options();
        options.max_messages.is_some_and(|max| messages > max)
            || options.max_bytes.is_some_and(|max| bytes > max)
    }
}

/// All queues.
#[derive(Debug, Default)]
pub(crate) struct Queues {
    /// In order, for lists.
    by_name: BTreeMap<Bytes, u64>,
    map: HashMap<u64, Queue>,
    /// References that were settled and not yet written so.
    settled: HashMap<u64, Vec<u64>>,
    /// References that were handed out or delayed, and not yet written so, by their places.
    released: HashMap<u64, HashMap<u64, RefState>>,
    /// Messages that are to be put aside.
    page_out: PageOutBatch,
    next_transient: u64,
    transient_bytes: usize,
    /// Messages in all queues, delivered ones included.
    entries: usize,
    /// Bytes of messages that durable queues keep besides, when that was last added up.
    resident: usize,
    budget: Arc<MemoryAccount>,
    dead_letters: DeadLetterBuffer,
    pub(crate) lines: ReorderBuffers,
}

impl Queues {
    /// No queues yet; what their messages take is accounted for here.
    pub(crate) fn new(budget: Arc<MemoryAccount>) -> Self {
        Self { budget, ..Self::default() }
    }

    /// Memory that messages may take that live in queues alone.
    fn transient_max(&self) -> usize {
        self.budget.share(TRANSIENT_SHARE, TRANSIENT_BYTES_MAX)
    }

    /// Adds up what durable queues keep in memory.
    pub(crate) fn measure_memory(&mut self) {
        let durable = self.map.iter().filter(|(id, _)| is_durable(**id));
        self.resident = durable.map(|(_, queue)| queue.backlog.resident()).sum();
        self.account();
    }

    /// Tells the budget what messages take at present.
    fn account(&self) {
        self.budget.set_usage(MemoryClass::Queues, self.memory() as u64);
    }

    /// Whether queues take more messages.
    pub(crate) fn has_capacity(&self) -> bool {
        self.entries < ENTRIES_MAX && self.transient_bytes < self.transient_max()
    }

    /// Bytes that messages in queues take in memory, about.
    pub(crate) fn memory(&self) -> usize {
        let kept = self.transient_bytes + self.resident + self.lines.bytes();
        kept + self.entries * size_of::<QueueEntry>()
    }

    pub(crate) fn id(&self, name: &Bytes) -> Option<u64> {
        self.by_name.get(name).copied()
    }

    /// Queues with names behind `after`, in their order.
    pub(crate) fn after(&self, after: &[u8]) -> impl Iterator<Item = &Queue> {
        let names = self.by_name.range::<[u8], _>((Bound::Excluded(after), Bound::Unbounded));
        names.filter_map(|(_, id)| self.map.get(id))
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Queue> {
        self.map.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut Queue> {
        self.map.get_mut(&id)
    }

    pub(crate) fn len(&self) -> usize {
        self.map.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Queue> {
        self.map.values()
    }

    /// Messages in all of them, delivered ones included.
    pub(crate) fn entries(&self) -> usize {
        self.entries
    }

    fn insert(&mut self, id: u64, queue: Queue) {
        self.by_name.insert(queue.declaration.name.clone(), id);
        self.map.insert(id, queue);
    }

    fn remove(&mut self, id: u64) -> Option<Queue> {
        let mut queue = self.map.remove(&id)?;
        self.by_name.remove(&queue.declaration.name);
        self.settled.remove(&id);
        self.released.remove(&id);
        self.page_out.remove(&id);
        for entry in queue.backlog.take_all() {
            self.release(id, &entry);
        }
        Some(queue)
    }

    /// A number for a queue that lives in memory.
    fn take_transient(&mut self) -> u64 {
        self.next_transient += 1;
        TRANSIENT | self.next_transient
    }

    /// What was settled and handed out since the last time, as operations.
    pub(crate) fn take_changes(&mut self) -> Vec<Op> {
        let mut ops = Vec::new();
        for (queue, offsets) in self.settled.drain() {
            push_settles(queue, offsets, &mut ops);
        }
        for (queue, states) in self.released.drain() {
            let states: Vec<RefState> = states.into_values().collect();
            for states in states.chunks(OFFSETS_PER_OP) {
                ops.push(Op::UpdateRefs { queue: LogId(queue), states: states.to_vec() });
            }
        }
        ops
    }

    /// Changes that storage did not take are to be taken again, unless there are newer ones.
    pub(crate) fn restore_changes(&mut self, ops: Vec<Op>) {
        for op in ops {
            if let Op::Settle { queue: LogId(id), queue_offsets: offsets } = op {
                if self.map.contains_key(&id) {
                    self.settled.entry(id).or_default().extend(offsets);
                }
            } else if let Op::UpdateRefs { queue: LogId(id), states } = op
                && self.map.contains_key(&id)
            {
                let newer = self.released.entry(id).or_default();
                for state in states {
                    newer.entry(state.queue_offset).or_insert(state);
                }
            }
        }
    }

    /// Drops the messages that wait in a queue and whose record is lost to it; how many there were. Of
    /// those that these references are for the engine knows.
    pub(crate) fn drop_unpinned(
        &mut self,
        id: u64,
        is_lost: &dyn Fn(LogId, u64) -> bool,
        refs: &[Reference],
    ) -> usize {
        let Some(queue) = self.map.get_mut(&id) else { return 0 };
        let near = (queue.paged.near_ms(), 0);
        let is_gone =
            |entry: &QueueEntry| entry.stored_at().is_some_and(|(log, at)| is_lost(log, at));
        let here =
            queue.backlog.delayed().range(near..).filter(|(_, entry)| is_gone(entry)).count();
        let lost = refs.iter().filter(|r| is_lost(r.log, r.offset)).map(|r| r.not_before_ms);
        queue.drop_paged(lost, here as u64);
        let removed = queue.backlog.take_if(&is_gone);
        removed.iter().for_each(|entry| self.acknowledge(id, entry));
        removed.len()
    }

    /// Takes messages out of queues that were just restored: clients may have got them before the
    /// start, as these deliveries.
    pub(crate) fn take_restored(
        &mut self,
        sent: &HashMap<DeliveryTag, u64>,
    ) -> Vec<(DeliveryTag, UnackedDelivery)> {
        let mut taken = Vec::new();
        let sources: HashSet<u64> = sent.keys().map(|tag| tag.source).collect();
        for id in sources {
            let Some(queue) = self.map.get_mut(&id) else { continue };
            // All of them at once: it may be long.
            for entry in queue.backlog.take_if(&|entry| sent.contains_key(&entry.tag(id))) {
                queue.unacked += 1;
                let windows = vec![SHARE_WINDOW];
                taken.push((entry.tag(id), UnackedDelivery { queue: id, entry, windows }));
            }
        }
        taken
    }

    /// Room for a message that is about to be put into a queue; `false` when there is none.
    ///
    /// A queue takes no more than what is left for all others: one that nobody reads leaves half of
    /// the memory free, two of them a third.
    fn reserve(&mut self, id: u64, entry: &QueueEntry) -> bool {
        if entry.queue_offset().is_none() {
            let free = self.transient_max().saturating_sub(self.transient_bytes);
            let Some(queue) = self.map.get_mut(&id) else { return false };
            if queue.transient_bytes + entry.cost() > free {
                return false;
            }
            queue.transient_bytes += entry.cost();
            self.transient_bytes += entry.cost();
        }
        self.entries += 1;
        self.account();
        true
    }

    /// A message has left its queue, and the engine knows.
    pub(crate) fn release(&mut self, queue: u64, entry: &QueueEntry) {
        self.entries = self.entries.saturating_sub(1);
        match entry.queue_offset() {
            None => {
                self.transient_bytes = self.transient_bytes.saturating_sub(entry.cost());
                if let Some(queue) = self.map.get_mut(&queue) {
                    queue.transient_bytes = queue.transient_bytes.saturating_sub(entry.cost());
                }
            }
            Some(place) => {
                if let Some(states) = self.released.get_mut(&queue) {
                    states.remove(&place);
                }
            }
        }
        self.account();
    }

    /// A message has left its queue, and the engine is to be told soon.
    pub(crate) fn acknowledge(&mut self, queue: u64, entry: &QueueEntry) {
        self.release(queue, entry);
        // The references of a queue that was removed went with it.
        if let Some(place) = entry.queue_offset().filter(|_| self.map.contains_key(&queue)) {
            self.settled.entry(queue).or_default().push(place);
        }
    }

    /// A message was handed out, or comes back later: the engine is to be told soon.
    fn record_state(&mut self, queue: u64, entry: &QueueEntry, not_before_ms: i64) {
        let Some(queue_offset) = entry.queue_offset().filter(|_| self.map.contains_key(&queue))
        else {
            return;
        };
        let state = RefState { queue_offset, deliveries: entry.deliveries, not_before_ms };
        self.released.entry(queue).or_default().insert(queue_offset, state);
    }
}
