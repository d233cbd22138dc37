//! The queue before the lane: two rings, and what the lane's thread does next.
//!
//! ```text
//!  control  writes that only free: drained first, with bounds of their own
//!  data     everything else, and control writes that must not overtake it
//! ```
//!
//! A group is filled to about a megabyte. Writes that nobody waits for gather for a moment. While
//! a sync is under way the lane is only woken for enough to be worth a group. While segments wait
//! too long for a drain, groups with data are followed by a pause in which only control is taken.
//!
//! Whoever was just told is likely to write again at once. A group that left without them would
//! make them wait for two syncs, so it waits for most of them, for less time than a sync takes. When
//! they do not come, that is tried less and less often.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use storage::{CommitCallback, Health, SubmitError, WriteBatch, WriteMode};

use crate::assay::{ConflictSet, WriteClass};
use crate::flight::{FinishedWrites, WriteGroup};
use crate::lane::{WalWriter, WriterStatus};
use crate::meters::{Metrics, QueueStats};
use crate::options::Options;
use crate::view::ReadState;

/// A group is not filled beyond this, so that the first in it does not wait for the last.
const GROUP_BYTES: usize = 1 << 20;
/// Room for so many writes is made at once; more of them are small and find theirs as they come.
const GROUP_WRITES: usize = 1_024;
/// While a sync is under way, less than this is not worth a group: more will have come when it has
/// returned.
pub(crate) const OVERLAP_BYTES: usize = 256 << 10;
/// After waiting in vain so many groups go without, at most.
const BACKOFF_MAX: u32 = 63;

/// See the module's text.
#[derive(Debug)]
pub(crate) struct WriteQueue {
    options: Options,
    signals: Arc<WriterStatus>,
    read_state: Arc<ReadState>,
    queues: Mutex<Queues>,
    wake: Condvar,
}

struct QueuedWrite {
    write: WriteBatch,
    done: CommitCallback,
    class: WriteClass,
    /// In the order in which they came.
    sequence: u64,
}

impl QueuedWrite {
    fn new(write: WriteBatch, done: CommitCallback) -> Self {
        let class = WriteClass::of(&write);
        Self { write, done, class, sequence: 0 }
    }
}

#[derive(Default)]
struct Queues {
    control: VecDeque<QueuedWrite>,
    data: VecDeque<QueuedWrite>,
    /// What the writes in `data` touch.
    conflicts: ConflictSet,
    /// Control writes among `data`.
    blocked_controls: usize,
    /// Writes that ever came.
    last_sequence: u64,
    /// Bytes of both rings.
    waiting_bytes: usize,
    /// Bytes of writes that wait or are being committed, by kind.
    data_bytes: usize,
    control_bytes: usize,
    /// Writes in both rings that somebody waits for.
    urgent: usize,
    /// When the first write of those that wait came.
    since: Option<Instant>,
    expected_writers: ExpectedWriters,
    /// No data is taken before this.
    paused_until: Option<Instant>,
    /// The sync that was handed over has returned.
    sync_complete: bool,
    closed: bool,
    wake_condition: Option<WakeCondition>,
}

/// Writes that are worth waiting for.
#[derive(Debug, Default)]
struct ExpectedWriters {
    /// Writers that were told after the last group was taken.
    completed: usize,
    /// Writes that waited already when the first of them was told.
    others: usize,
    /// Writes that will wait when most of them are back.
    expected: usize,
    /// Groups that go without waiting, after they were waited for in vain.
    backoff: u32,
    /// So many are left of those.
    skip: u32,
}

impl ExpectedWriters {
    /// Writers were told; before that so many writes waited.
    fn completed(&mut self, writers: usize, waiting: usize) {
        if writers > 0 {
            if self.completed == 0 {
                self.others = waiting;
            }
            self.completed += writers;
            self.expected = self.others + self.completed - self.completed / 8;
        }
    }

    /// Whether to wait for them now.
    fn should_wait(&mut self) -> bool {
        self.skip = self.skip.saturating_sub(1);
        self.skip == 0
    }

    /// They were waited for, and so many came.
    fn on_wait_finished(&mut self, writes: usize) {
        let wasted = writes * 2 < self.completed;
        self.backoff = if wasted { (self.backoff * 2 + 1).min(BACKOFF_MAX) } else { 0 };
        self.skip = self.backoff;
    }
}

/// What the sleeping lane is woken for.
#[derive(Clone, Copy, Debug)]
enum WakeCondition {
    /// Enough for a group beside the sync that is under way.
    Pipeline,
    /// Those who were told are back.
    WritersReturned,
    /// Whatever comes.
    Any,
    /// What somebody waits for, or half a group: it will look at the rest in time by itself.
    Urgent,
    /// What only frees, in a pause of the data.
    Control,
}

impl std::fmt::Debug for Queues {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut debug = f.debug_struct("Rings");
        debug.field("control", &self.control.len()).field("data", &self.data.len());
        debug.field("waiting_bytes", &self.waiting_bytes);
        debug.field("closed", &self.closed).finish_non_exhaustive()
    }
}

/// What the lane's thread does next.
enum NextAction {
    Commit(WriteGroup),
    /// The sync that was handed over has returned.
    CompleteSync,
    /// Nothing came for that long.
    Idle,
    Close,
}

/// What the lane waits for.
#[derive(Clone, Copy, Debug)]
struct WaitOptions {
    /// At most so long; `None` waits for ever.
    timeout: Option<Duration>,
    /// A sync is under way.
    in_flight: bool,
    /// How long those who were told are worth waiting for.
    linger: Option<Duration>,
}

impl WriteQueue {
    pub(crate) fn new(
        options: Options,
        signals: Arc<WriterStatus>,
        read_state: Arc<ReadState>,
    ) -> Self {
        Self { options, signals, read_state, queues: Mutex::default(), wake: Condvar::new() }
    }

    fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Hands in a write; refused at once when nothing can come of it.
    pub(crate) fn submit(&self, write: WriteBatch, done: CommitCallback) {
        let waiting = QueuedWrite::new(write, done);
        match self.signals.health_state.health() {
            Health::Good => {}
            Health::Full if waiting.class.control => {}
            Health::Full => {
                Metrics::count(&self.signals.metrics.rejected_full);
                return (waiting.done)(Err(SubmitError::Full));
            }
            Health::Poisoned => return (waiting.done)(Err(SubmitError::Poisoned)),
        }
        self.enqueue(waiting, false);
    }

    /// Tells when all that is applied is durable, whatever waits to be written.
    pub(crate) fn sync_barrier(&self, done: CommitCallback) {
        let write = WriteBatch { ops: Vec::new(), mode: WriteMode::Durable };
        self.enqueue(QueuedWrite::new(write, done), true);
    }

    fn enqueue(&self, waiting: QueuedWrite, overtakes: bool) {
        let class = waiting.class;
        let mut queues = self.queues();
        if queues.closed {
            drop(queues);
            return (waiting.done)(Err(SubmitError::Poisoned));
        }
        // One write is taken whatever its size, or it could never be.
        let (bytes, limit) = match class.control {
            true => (&mut queues.control_bytes, self.options.max_pending_bytes / 4),
            false => (&mut queues.data_bytes, self.options.max_pending_bytes),
        };
        if *bytes > 0 && *bytes + class.bytes > limit {
            drop(queues);
            Metrics::count(&self.signals.metrics.rejected_busy);
            return (waiting.done)(Err(SubmitError::Busy));
        }
        *bytes += class.bytes;
        queues.push(waiting, overtakes);
        self.publish_queue_size(&queues);
        if queues.should_wake() {
            queues.wake_condition = None;
            drop(queues);
            self.wake.notify_one();
        }
    }

    /// Nothing is taken from now on.
    pub(crate) fn close(&self) {
        self.queues().closed = true;
        self.wake.notify_one();
    }

    /// The sync that was handed over has returned.
    pub(crate) fn on_sync_complete(&self) {
        let mut queues = self.queues();
        queues.sync_complete = true;
        if queues.wake_condition.take().is_some() {
            drop(queues);
            self.wake.notify_one();
        }
    }

    /// What waits.
    pub(crate) fn queued(&self) -> QueueStats {
        let queues = self.queues();
        QueueStats {
            data_writes: queues.data.len(),
            data_bytes: queues.data_bytes,
            control_writes: queues.control.len(),
            control_bytes: queues.control_bytes,
        }
    }

    fn publish_queue_size(&self, queues: &Queues) {
        let bytes = (queues.data_bytes + queues.control_bytes) as u64;
        self.read_state.counters.pending_bytes.store(bytes, Ordering::Relaxed);
        self.signals.waiting.store(queues.waiting(), Ordering::Relaxed);
    }

    /// The lane's thread.
    pub(crate) fn run(&self, mut writer: WalWriter) {
        loop {
            let wait = WaitOptions {
                timeout: writer.next_timeout(Instant::now()),
                in_flight: writer.is_in_flight(),
                linger: writer.commit_delay(),
            };
            match self.next(wait, writer.take_finished()) {
                NextAction::Commit(batch) => writer.commit(batch),
                NextAction::CompleteSync => writer.await_sync(),
                NextAction::Idle => writer.tick(Instant::now()),
                NextAction::Close => return writer.close(),
            }
        }
    }

    fn next(&self, wait: WaitOptions, finished: FinishedWrites) -> NextAction {
        let deadline = wait.timeout.map(|timeout| Instant::now() + timeout);
        let mut queues = self.queues();
        queues.finish(finished);
        self.publish_queue_size(&queues);
        if !wait.in_flight {
            queues.sync_complete = false;
        }
        loop {
            if wait.in_flight && queues.sync_complete {
                queues.sync_complete = false;
                return NextAction::CompleteSync;
            }
            let now = Instant::now();
            let pause = queues.pause(now);
            let ready_at = match pause {
                Some(until) => queues.ready_at_while_paused(until, wait.in_flight),
                None => queues.ready_at(wait.in_flight, self.options.ack_write_interval),
            };
            if queues.closed && queues.is_empty() {
                return NextAction::Close;
            }
            if queues.closed && !wait.in_flight || ready_at.is_some_and(|ready| ready <= now) {
                if let Some(timeout) = wait.linger
                    && pause.is_none()
                    && queues.expects_more_writes()
                    && queues.expected_writers.should_wait()
                {
                    queues = self.linger(queues, timeout);
                }
                return NextAction::Commit(self.take(&mut queues, pause.is_some()));
            }
            if deadline.is_some_and(|deadline| deadline <= now) {
                queues.shrink();
                return NextAction::Idle;
            }
            let until = [deadline, ready_at].into_iter().flatten().min();
            queues.wake_condition = Some(match (wait.in_flight, ready_at) {
                _ if pause.is_some() => WakeCondition::Control,
                (true, _) => WakeCondition::Pipeline,
                (false, None) => WakeCondition::Any,
                (false, Some(_)) => WakeCondition::Urgent,
            });
            queues = match until {
                None => self.wake.wait(queues).unwrap_or_else(PoisonError::into_inner),
                Some(until) => {
                    let left = until.saturating_duration_since(now);
                    let waited = self.wake.wait_timeout(queues, left);
                    waited.unwrap_or_else(PoisonError::into_inner).0
                }
            };
            queues.wake_condition = None;
        }
    }

    /// The next group, without data in a pause of it.
    fn take(&self, queues: &mut Queues, paused: bool) -> WriteGroup {
        let batch = queues.take(paused);
        self.publish_queue_size(queues);
        if batch.has_data() {
            let pause = self.read_state.pause(batch.data_bytes);
            if !pause.is_zero() {
                Metrics::count(&self.signals.metrics.paused);
                queues.paused_until = Some(Instant::now() + pause);
            }
        }
        batch
    }

    /// Lets a group grow until those who were told are back.
    fn linger<'a>(
        &'a self,
        mut queues: MutexGuard<'a, Queues>,
        timeout: Duration,
    ) -> MutexGuard<'a, Queues> {
        let before = queues.waiting();
        queues.wake_condition = Some(WakeCondition::WritersReturned);
        let expects_more = |queues: &mut Queues| queues.expects_more_writes();
        let waited = self.wake.wait_timeout_while(queues, timeout, expects_more);
        queues = waited.unwrap_or_else(PoisonError::into_inner).0;
        queues.wake_condition = None;
        let arrived = queues.waiting() - before;
        queues.expected_writers.on_wait_finished(arrived);
        Metrics::count(&self.signals.metrics.lingered);
        queues
    }
}

impl Queues {
    fn is_empty(&self) -> bool {
        self.control.is_empty() && self.data.is_empty()
    }

    /// Writes in both rings.
    fn waiting(&self) -> usize {
        self.control.len() + self.data.len()
    }

    /// Whether some of those who were told are not back yet, and there is room for them.
    fn expects_more_writes(&self) -> bool {
        let has_capacity = self.waiting_bytes < GROUP_BYTES && !self.closed;
        has_capacity && self.waiting() < self.expected_writers.expected
    }

    /// Whether it pays to make a group while a sync is under way.
    fn should_pipeline(&self) -> bool {
        self.waiting_bytes >= OVERLAP_BYTES && !self.expects_more_writes()
    }

    fn should_wake(&self) -> bool {
        match self.wake_condition {
            None => false,
            Some(WakeCondition::Any) => true,
            Some(WakeCondition::Pipeline) => self.should_pipeline(),
            Some(WakeCondition::WritersReturned) => !self.expects_more_writes(),
            Some(WakeCondition::Urgent) => self.urgent > 0 || self.waiting_bytes >= GROUP_BYTES / 2,
            Some(WakeCondition::Control) => self.is_control_next(),
        }
    }

    /// Gives the memory of a burst back.
    fn shrink(&mut self) {
        for ring in [&mut self.control, &mut self.data] {
            if ring.capacity() > 1024 {
                ring.shrink_to(64);
            }
        }
    }

    fn push(&mut self, mut waiting: QueuedWrite, overtakes: bool) {
        self.last_sequence += 1;
        waiting.sequence = self.last_sequence;
        let WriteClass { bytes, control, lazy } = waiting.class;
        self.waiting_bytes += bytes;
        self.urgent += usize::from(!lazy);
        if self.since.is_none() {
            self.since = Some(Instant::now());
        }
        let free = |write| self.data.is_empty() || !self.conflicts.conflicts_with(write);
        if control && (overtakes || free(&waiting.write)) {
            self.control.push_back(waiting);
        } else {
            self.blocked_controls += usize::from(control);
            self.conflicts.add(&waiting.write);
            self.data.push_back(waiting);
        }
    }

    /// From when on what waits makes a group; `None` while there is nothing, or not enough.
    fn ready_at(&self, in_flight: bool, lazy: Duration) -> Option<Instant> {
        let since = self.since?;
        if in_flight {
            return self.should_pipeline().then_some(since);
        }
        let due = self.urgent > 0 || self.waiting_bytes >= GROUP_BYTES / 2;
        Some(if due { since } else { since + lazy })
    }

    /// Until when data is paused, if it is.
    fn pause(&mut self, now: Instant) -> Option<Instant> {
        self.paused_until = self.paused_until.filter(|until| *until > now && !self.closed);
        self.paused_until
    }

    /// Whether something that only frees is next.
    fn is_control_next(&self) -> bool {
        !self.control.is_empty() || self.data.front().is_some_and(|front| front.class.control)
    }

    /// From when on there is a group in a pause of the data, or after it.
    fn ready_at_while_paused(&self, pause: Instant, in_flight: bool) -> Option<Instant> {
        let since = self.since.filter(|_| !in_flight)?;
        Some(if self.is_control_next() { since } else { pause })
    }

    /// The next group's writes: first those that only free, and with `paused` no others.
    fn take(&mut self, paused: bool) -> WriteGroup {
        let writes = Vec::with_capacity(self.waiting().min(GROUP_WRITES));
        let mut batch = WriteGroup { since: self.since, writes, ..WriteGroup::default() };
        while batch.fits(self.control.front())
            && let Some(waiting) = self.control.pop_front()
        {
            self.move_to_group(waiting, &mut batch);
        }
        let all = self.control.is_empty() && self.waiting_bytes <= GROUP_BYTES;
        if all && self.blocked_controls == 0 && !paused {
            self.conflicts.clear();
            while let Some(waiting) = self.data.pop_front() {
                self.move_to_group(waiting, &mut batch);
            }
        }
        while batch.fits(self.data.front())
            && let Some(next) = self.data.front()
            // Only the first writes of a group count as freeing ones.
            && !(next.class.control && batch.has_data())
            && (next.class.control || !paused)
            // What frees and found no room in this group may have come before: it stays before.
            && self.control.front().is_none_or(|first| first.sequence > next.sequence)
            && let Some(waiting) = self.data.pop_front()
        {
            self.conflicts.remove(&waiting.write);
            self.blocked_controls -= usize::from(waiting.class.control);
            self.move_to_group(waiting, &mut batch);
        }
        self.since = (!self.is_empty()).then(Instant::now);
        (self.expected_writers.completed, self.expected_writers.expected) = (0, 0);
        batch.more = self.waiting_bytes >= OVERLAP_BYTES;
        batch
    }

    fn move_to_group(&mut self, waiting: QueuedWrite, batch: &mut WriteGroup) {
        self.waiting_bytes -= waiting.class.bytes;
        self.urgent -= usize::from(!waiting.class.lazy);
        batch.push((waiting.write, waiting.done), waiting.class);
    }

    /// Bytes of writes that were answered are free again.
    fn finish(&mut self, finished: FinishedWrites) {
        self.data_bytes = self.data_bytes.saturating_sub(finished.data_bytes);
        self.control_bytes = self.control_bytes.saturating_sub(finished.control_bytes);
        self.expected_writers.completed(finished.completed, finished.waiting);
    }
}

impl WriteGroup {
    fn fits(&self, next: Option<&QueuedWrite>) -> bool {
        let bytes = self.data_bytes + self.control_bytes;
        next.is_some_and(|next| bytes == 0 || bytes + next.class.bytes <= GROUP_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use storage::Op;

    use super::*;

    fn waiting(op: Op) -> QueuedWrite {
        QueuedWrite::new(WriteBatch { ops: vec![op], mode: WriteMode::Async }, Box::new(|_| {}))
    }

    #[test]
    fn data_does_not_overtake_what_freed_before_it_however_much_that_is() {
        let keys = |batch: &WriteGroup| -> Vec<usize> {
            let ops = batch.writes.iter().flat_map(|(write, _)| &write.ops);
            let key = |op: &Op| {
                let (Op::Put { key, .. } | Op::Remove { key, .. }) = op else { panic!("{op:?}") };
                key.len()
            };
            ops.map(key).collect()
        };
        let mut queues = Queues::default();
        let (table, value) = ("t", Bytes::new());
        // The second finds no room beside the first.
        for length in [GROUP_BYTES - 2_000, 4_000] {
            queues.push(waiting(Op::Remove { table, key: vec![0; length].into() }), false);
        }
        queues.push(waiting(Op::Put { table, key: Bytes::from("ab"), value }), false);
        queues.push(waiting(Op::Remove { table, key: Bytes::from("c") }), false);
        assert_eq!(keys(&queues.take(false)), [GROUP_BYTES - 2_000]);
        assert_eq!(keys(&queues.take(false)), [4_000, 1, 2]);
        assert!(queues.is_empty());
    }

    #[test]
    fn most_of_those_who_were_told_are_expected_beside_what_waits() {
        let mut expected_writers = ExpectedWriters::default();
        expected_writers.completed(0, 5);
        assert_eq!(expected_writers.expected, 0, "nobody was told");
        expected_writers.completed(1, 0);
        assert_eq!(expected_writers.expected, 1, "one writer alone never waits");
        expected_writers.completed(63, 4);
        assert_eq!(expected_writers.expected, 56, "those four came since");
        let mut expected_writers = ExpectedWriters::default();
        expected_writers.completed(64, 4);
        assert_eq!(expected_writers.expected, 4 + 56);
    }

    #[test]
    fn company_that_does_not_come_is_waited_for_less_and_less_often() {
        let waits = |expected_writers: &mut ExpectedWriters, arrived: usize| {
            let awaited = (0..1_000).filter(|_| {
                let awaited = expected_writers.should_wait();
                if awaited {
                    expected_writers.on_wait_finished(arrived);
                }
                awaited
            });
            awaited.count()
        };
        let mut expected_writers = ExpectedWriters { completed: 64, ..ExpectedWriters::default() };
        assert_eq!(waits(&mut expected_writers, 60), 1_000);
        assert!(waits(&mut expected_writers, 3) < 30);
        assert!(waits(&mut expected_writers, 60) > 900, "it comes again");
    }
}
