//! Messages that are put off for long: nothing of them is in memory, only their references stay with
//! the engine, which know until when.
//!
//! ```text
//! delayed --its reference is written--> aside --shortly before its minute--> delayed
//! ```
//!
//! A row for each minute to which something of a queue is put off ([`crate::deadlines`]) says when to
//! look for it; it is written with the references. What is put off until before `near_ms` is in memory,
//! whatever else; what is put off for longer and comes back all the same (it was never put aside) has
//! its reference say so. So nothing is taken back twice, and nothing is forgotten.

use std::collections::BTreeSet;

use hashbrown::{HashMap, HashSet};
use storage::{LogId, Op, RefState, WriteMode};

use super::backlog::Backlog;
use super::{Queue, QueueEntry, is_durable};
use crate::completion::{BrokerEvent, EventKind};
use crate::deadlines::{Deadline, DeadlineKind};
use crate::state::BrokerState;
use crate::turn::RequestContext;

/// What is put off for longer is put aside.
const FAR_MS: i64 = 600_000;
const MINUTE_MS: i64 = 60_000;
/// So long before its minute it is taken back.
const LEAD_MS: i64 = 60_000;
/// References that are looked at or written at a time.
const PAGE: usize = 10_000;

/// What of a queue is put aside.
#[derive(Debug)]
pub(super) struct PagedDelays {
    count: u64,
    /// What is put off until before this time is in memory.
    near_ms: i64,
    /// What is put off until before this time is to be taken back.
    wanted_ms: i64,
    page_in: Option<PageIn>,
    /// How often references were looked through.
    page_ins: u64,
}

/// References are looked through.
#[derive(Debug)]
struct PageIn {
    /// Which look this is: steps of an earlier one do nothing.
    number: u64,
    /// The next place to look at.
    from: u64,
    /// What is put off to a time in between is taken back.
    times: std::ops::Range<i64>,
    /// Unless it is in memory.
    resident: HashSet<u64>,
}

/// References of one queue that were written, to be put aside.
#[derive(Debug)]
pub(crate) struct PageOutWrite {
    queue: u64,
    /// Time and order.
    keys: Vec<(i64, u64)>,
    minutes: Vec<Deadline>,
    written: bool,
}

impl Default for PagedDelays {
    fn default() -> Self {
        Self { count: 0, near_ms: i64::MIN, wanted_ms: i64::MIN, page_in: None, page_ins: 0 }
    }
}

impl PagedDelays {
    /// At the start: everything that is due soon is in memory.
    pub(super) fn started(clock_ms: i64) -> Self {
        Self { near_ms: clock_ms.saturating_add(FAR_MS), ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// A reference that was found at the start; whether it stays aside.
    pub(super) fn restore_reference(&mut self, not_before_ms: i64) -> bool {
        let stays = not_before_ms >= self.near_ms;
        self.count += u64::from(stays);
        stays
    }

    /// Nothing is aside: then what is due soon stays in memory.
    pub(super) fn advance(&mut self, clock_ms: i64) {
        if self.count == 0 && self.page_in.is_none() {
            self.near_ms = self.near_ms.max(clock_ms.saturating_add(FAR_MS));
        }
    }

    /// What is put off until before this time is in memory.
    pub(super) fn near_ms(&self) -> i64 {
        self.near_ms
    }

    /// A message is in memory that is put off until then.
    pub(super) fn track(&mut self, entry: &QueueEntry, not_before_ms: i64) {
        if let (Some(page_in), Some(place)) = (&mut self.page_in, entry.queue_offset())
            && page_in.times.contains(&not_before_ms)
        {
            page_in.resident.insert(place);
        }
    }

    /// Some that were aside are lost, or purged.
    fn subtract(&mut self, count: u64) {
        self.count = self.count.saturating_sub(count);
    }
}

/// When to look for what is put off until then.
pub(super) fn page_in_deadline(queue: u64, not_before_ms: i64) -> Deadline {
    let start = not_before_ms - not_before_ms.rem_euclid(MINUTE_MS);
    Deadline { at_ms: start - LEAD_MS, kind: DeadlineKind::PageIn, object: queue }
}

/// The end of that minute.
fn minute_end(due: Deadline) -> i64 {
    due.at_ms.saturating_add(LEAD_MS + MINUTE_MS)
}

/// Messages that are to be put aside once that is written, by queue: time and order.
pub(super) type PageOutBatch = HashMap<u64, Vec<(i64, u64)>>;

impl Queue {
    /// A message comes back after `not_before_ms`. Whether it is to be put aside.
    pub(super) fn delay(&mut self, entry: QueueEntry, not_before_ms: i64, clock_ms: i64) -> bool {
        self.paged.advance(clock_ms);
        self.paged.track(&entry, not_before_ms);
        let far = entry.queue_offset().is_some()
            && entry.stored_at().is_some()
            && not_before_ms >= self.paged.near_ms.max(clock_ms.saturating_add(FAR_MS));
        self.backlog.delay(entry, not_before_ms);
        far
    }

    /// How many of these references are lost to it that nothing in memory stands for.
    pub(super) fn drop_paged(&mut self, lost: impl Iterator<Item = i64>, resident: u64) {
        let near = self.paged.near_ms;
        let gone = lost.filter(|not_before| *not_before >= near).count() as u64;
        self.paged.subtract(gone.saturating_sub(resident));
    }
}

impl BrokerState {
    /// Writes references of messages that are put off for long.
    pub(crate) fn write_page_outs(&mut self, cx: &RequestContext<'_>) {
        for (id, mut keys) in std::mem::take(&mut self.queues.page_out) {
            while !keys.is_empty() {
                let rest = keys.split_off(keys.len().min(PAGE));
                let page = std::mem::replace(&mut keys, rest);
                let Some(queue) = self.queues.get(id) else { break };
                let states: Vec<RefState> =
                    page.iter().filter_map(|key| queue.backlog.delayed_state(*key)).collect();
                if states.is_empty() {
                    continue;
                }
                let starts: BTreeSet<i64> = states
                    .iter()
                    .map(|state| page_in_deadline(id, state.not_before_ms).at_ms)
                    .collect();
                let of = |at_ms| Deadline { at_ms, kind: DeadlineKind::PageIn, object: id };
                let minutes: Vec<Deadline> = starts.into_iter().map(of).collect();
                let mut ops = vec![Op::UpdateRefs { queue: LogId(id), states }];
                ops.extend(minutes.iter().map(|deadline| deadline.put()));
                cx.shared.submit(ops, WriteMode::Async, cx.worker, move |result| {
                    let written = result.is_ok();
                    EventKind::PagedOut(Box::new(PageOutWrite {
                        queue: id,
                        keys: page,
                        minutes,
                        written,
                    }))
                });
            }
        }
    }

    /// References are written, or storage did not take that: then it is tried again.
    pub(crate) fn page_out(&mut self, cx: &RequestContext<'_>, write: PageOutWrite) {
        let PageOutWrite { queue: id, keys, minutes, written } = write;
        if !written {
            return self.queues.page_out.entry(id).or_default().extend(keys);
        }
        self.on_deadlines_written(cx, &minutes, Vec::new());
        for key in keys {
            let Some(queue) = self.queues.get_mut(id) else { return };
            // What is wanted again by now stays.
            if key.0 >= queue.paged.near_ms
                && let Some(entry) = queue.backlog.take_delayed(key)
            {
                queue.paged.count += 1;
                self.queues.release(id, &entry);
            }
        }
    }

    /// The time has come to look for what is put off to a minute.
    pub(crate) fn on_page_in_due(&mut self, cx: &RequestContext<'_>, due: Deadline) {
        let id = due.object;
        let Some(queue) = self.queues.get_mut(id) else { return };
        let upto = minute_end(due);
        if upto <= queue.paged.near_ms {
            return;
        }
        queue.paged.wanted_ms = queue.paged.wanted_ms.max(upto);
        if queue.paged.page_in.is_none() {
            self.begin_page_in(cx, id);
        }
    }

    /// What was settled before must be known as such before references are looked at.
    fn begin_page_in(&mut self, cx: &RequestContext<'_>, id: u64) {
        let Some(queue) = self.queues.get_mut(id) else { return };
        let Queue { paged, backlog, .. } = queue;
        let times = paged.near_ms..paged.wanted_ms;
        paged.near_ms = paged.wanted_ms;
        paged.page_ins += 1;
        let number = paged.page_ins;
        let resident = backlog.delayed_offsets(&times);
        paged.page_in = Some(PageIn { number, from: 0, times, resident });
        self.flush(cx);
        let ops = vec![page_in_deadline(id, cx.shared.engine.clock_ms()).put()];
        cx.shared.submit(ops, WriteMode::Async, cx.worker, move |_| EventKind::PageIn(id, number));
    }

    /// Looks through references, and takes back those that are wanted.
    pub(crate) fn continue_page_in(&mut self, cx: &mut RequestContext<'_>, id: u64, number: u64) {
        // The row that the write before this put is due already.
        self.arm_deadline_timer(cx, 0);
        let Some(queue) = self.queues.map.get_mut(&id) else { return };
        let Queue { paged, backlog, .. } = queue;
        let Some(page_in) = paged.page_in.as_mut().filter(|page_in| page_in.number == number)
        else {
            return;
        };
        let page = cx.shared.engine.refs(LogId(id), page_in.from, PAGE);
        for reference in &page {
            page_in.from = reference.queue_offset + 1;
            let wanted = page_in.times.contains(&reference.not_before_ms);
            if wanted && !page_in.resident.contains(&reference.queue_offset) {
                backlog.push_delayed(QueueEntry::restored(reference), reference.not_before_ms);
                paged.count = paged.count.saturating_sub(1);
                self.queues.entries += 1;
            }
        }
        queue.timed = true;
        if page.len() == PAGE {
            cx.shared.events.post(cx.worker, BrokerEvent(EventKind::PageIn(id, number)));
            return;
        }
        queue.paged.page_in = None;
        if queue.paged.wanted_ms > queue.paged.near_ms {
            self.begin_page_in(cx, id);
        }
        self.arm_queue_timer(cx, id);
    }

    /// Everything that is aside is done with.
    pub(super) fn purge_paged(&mut self, cx: &RequestContext<'_>, id: u64) {
        let Some(queue) = self.queues.get_mut(id).filter(|q| is_durable(id) && q.paged.count > 0)
        else {
            return;
        };
        queue.paged.count = 0;
        queue.paged.page_in = None;
        // What has come back meanwhile is in memory, or in somebody's hands.
        let near = queue.paged.near_ms.max(cx.shared.engine.clock_ms().saturating_add(1));
        let mut from = 0;
        loop {
            let page = cx.shared.engine.refs(LogId(id), from, PAGE);
            let paged = page.iter().filter(|reference| reference.not_before_ms >= near);
            let places: Vec<u64> = paged.map(|reference| reference.queue_offset).collect();
            if !places.is_empty() {
                self.queues.settled.entry(id).or_default().extend(places);
            }
            match page.last() {
                Some(last) if page.len() == PAGE => from = last.queue_offset + 1,
                Some(_) | None => return,
            }
        }
    }
}

impl Backlog {
    /// What is written of a message that is put off.
    fn delayed_state(&self, key: (i64, u64)) -> Option<RefState> {
        let entry = self.delayed().get(&key)?;
        let queue_offset = entry.queue_offset()?;
        Some(RefState { queue_offset, deliveries: entry.deliveries, not_before_ms: key.0 })
    }

    /// Places of messages in memory that are put off to these times.
    fn delayed_offsets(&self, times: &std::ops::Range<i64>) -> HashSet<u64> {
        if times.is_empty() {
            return HashSet::new();
        }
        let range = self.delayed().range((times.start, 0)..(times.end, 0));
        range.filter_map(|(_, entry)| entry.queue_offset()).collect()
    }
}
