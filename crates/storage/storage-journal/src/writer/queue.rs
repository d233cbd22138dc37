//! The queue in front of the WAL writer, and the writer's event loop.
//!
//! ```text
//!  control  writes that only free space; they are taken first and have their own size limit
//!  data     all other writes, and control writes that conflict with them
//! ```
//!
//! A group holds about 1 MiB of writes of any kind. Lazy writes are collected for a short interval.
//! While an fsync is in progress, the writer wakes up only when enough is queued to justify another
//! group. While flushing is behind, each group with data is followed by a pause in which only control
//! writes are taken.
//!
//! A client whose write was just acknowledged usually submits another one at once. If the next
//! group started without it, that write would wait for two fsyncs. The writer therefore delays the
//! group until most of these clients are back, for less than the duration of an fsync. If they do
//! not come back, it backs off exponentially (ADR 18).

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use storage::{CommitCallback, Health, SubmitError, WriteBatch, WriteMode};

use crate::metrics::{Metrics, QueueStats};
use crate::options::Options;
use crate::read_state::ReadState;
use crate::status::WriterStatus;
use crate::thread_times::StorageThread;
use crate::writer::WalWriter;
use crate::writer::classify::{ConflictSet, WriteClass};
use crate::writer::in_flight::{FinishedWrites, WriteGroup};
use crate::writer::prepare::prepare;

/// The target size of a group in bytes, which bounds the latency of its first write.
const GROUP_BYTES: usize = 1 << 20;
/// The maximum initial capacity of a group's write list.
const GROUP_WRITES: usize = 1_024;
/// The minimum number of queued bytes that justifies a new group while an fsync is in progress.
pub(crate) const OVERLAP_BYTES: usize = 256 << 10;
/// The maximum number of groups that skip the commit delay after an unsuccessful wait.
const BACKOFF_MAX: u32 = 63;
/// The size limit of control writes is 1/`CONTROL_SHARE` of that of data writes.
const CONTROL_SHARE: usize = 4;

/// The condition under which a control write overtakes the queued data writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Overtake {
    IfIndependent,
    Always,
}

/// The treatment of a write at the size limit of the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// It fails with [`SubmitError::Busy`].
    Limited,
    /// It is queued nevertheless, because it has waited for an upload within another limit.
    Exempt,
}

/// The writes that the next group may contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Selection {
    All,
    /// Data writes are throttled.
    ControlOnly,
}

/// The bounded queue of writes that wait for the WAL writer.
#[derive(Debug)]
pub(crate) struct WriteQueue {
    options: Options,
    status: Arc<WriterStatus>,
    read_state: Arc<ReadState>,
    queues: Mutex<Queues>,
    wake: Condvar,
    /// The error of the writes that arrive after [`Self::close`].
    closed_error: SubmitError,
}

struct QueuedWrite {
    write: WriteBatch,
    done: CommitCallback,
    class: WriteClass,
    admission: Admission,
    /// The arrival order across both queues.
    sequence: u64,
}

impl QueuedWrite {
    fn new(write: WriteBatch, done: CommitCallback) -> Self {
        let class = WriteClass::of(&write);
        Self { write, done, class, admission: Admission::Limited, sequence: 0 }
    }
}

#[derive(Default)]
struct Queues {
    control: VecDeque<QueuedWrite>,
    data: VecDeque<QueuedWrite>,
    /// The conflict keys of the writes in `data`.
    conflicts: ConflictSet,
    /// The sequence number of the most recent write.
    last_sequence: u64,
    /// The bytes in both queues.
    waiting_bytes: usize,
    /// The sum of [`WriteClass::requests`] in both queues.
    waiting_requests: usize,
    /// The bytes of data writes and of control writes that are queued or being committed.
    data_bytes: usize,
    control_bytes: usize,
    /// The part of `data_bytes` that is exempt from the limit; see [`Self::reserve`].
    large_bytes: usize,
    /// The number of queued writes that are not lazy.
    urgent: usize,
    /// The arrival time of the oldest queued write.
    since: Option<Instant>,
    /// The shortest [`WriteClass::delay_ms`] since the queue was empty.
    delay_ms: u32,
    expected_writers: ExpectedWriters,
    /// Data writes are throttled until this time.
    paused_until: Option<Instant>,
    /// `true` if the background fsync has returned.
    sync_complete: bool,
    closed: bool,
    overlaps_only_full_groups: bool,
    wake_condition: Option<WakeCondition>,
}

/// Predicts how many writes will arrive soon, for the adaptive group-commit delay.
#[derive(Debug, Default)]
struct ExpectedWriters {
    /// The number of writes that completed since the last group was taken.
    completed: usize,
    /// The number of writes that were already queued when the first of those completed.
    others: usize,
    /// The expected queue length once most acknowledged clients have submitted again.
    expected: usize,
    /// The current backoff, in groups.
    backoff: u32,
    /// The number of groups left in the current backoff.
    skip: u32,
}

impl ExpectedWriters {
    /// Records that `writers` writes completed while `waiting` writes were queued.
    fn completed(&mut self, writers: usize, waiting: usize) {
        if writers > 0 {
            if self.completed == 0 {
                self.others = waiting;
            }
            self.completed += writers;
            self.expected = self.others + self.completed - self.completed / 8;
        }
    }

    /// Returns `true` if this group should be delayed, or `false` during a backoff.
    fn should_wait(&mut self) -> bool {
        self.skip = self.skip.saturating_sub(1);
        self.skip == 0
    }

    /// Updates the backoff after a delay during which `writes` writes arrived.
    fn on_wait_finished(&mut self, writes: usize) {
        let wasted = writes * 2 < self.completed;
        self.backoff = if wasted { (self.backoff * 2 + 1).min(BACKOFF_MAX) } else { 0 };
        self.skip = self.backoff;
    }
}

/// The condition that wakes the sleeping writer.
#[derive(Clone, Copy, Debug)]
enum WakeCondition {
    /// Enough is queued to write a group while an fsync is in progress.
    Pipeline,
    /// The expected writes have arrived.
    WritersReturned,
    /// Any write has arrived.
    Any,
    /// A write that is not lazy has arrived, or half a group is queued. A timer covers the rest.
    Urgent,
    /// A control write has arrived while data writes are throttled.
    Control,
}

impl std::fmt::Debug for Queues {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut debug = f.debug_struct("Queues");
        debug.field("control", &self.control.len()).field("data", &self.data.len());
        debug.field("waiting_bytes", &self.waiting_bytes);
        debug.field("closed", &self.closed).finish_non_exhaustive()
    }
}

/// The next action of the writer thread.
pub(crate) enum NextAction {
    Commit(WriteGroup),
    /// The background fsync has returned.
    CompleteSync,
    /// The timeout expired without any write.
    Idle,
    Close,
}

/// The parameters of one wait for work.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitOptions {
    /// The longest time to wait, or `None` to wait indefinitely.
    pub(crate) timeout: Option<Duration>,
    /// `true` if an fsync is in progress.
    pub(crate) in_flight: bool,
    /// The longest group-commit delay.
    pub(crate) linger: Option<Duration>,
}

impl WriteQueue {
    pub(crate) fn new(
        options: Options,
        status: Arc<WriterStatus>,
        read_state: Arc<ReadState>,
        closed_error: SubmitError,
    ) -> Self {
        let queues = Mutex::default();
        let wake = Condvar::new();
        Self { options, status, read_state, queues, wake, closed_error }
    }

    /// Makes a group wait for the one in flight unless it is full. This is for replicated groups,
    /// each of which costs an fsync and several thread handoffs on every replica.
    pub(crate) fn overlapping_only_full_groups(self) -> Self {
        self.queues().overlaps_only_full_groups = true;
        self
    }

    fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a write, or fails it immediately if the disk is full or the WAL is poisoned.
    pub(crate) fn submit(&self, write: WriteBatch, done: CommitCallback, admission: Admission) {
        let mut waiting = QueuedWrite::new(write, done);
        waiting.admission = admission;
        prepare(&mut waiting.write, &self.read_state);

        match self.status.health_state.health() {
            Health::Good => self.enqueue(waiting, Overtake::IfIndependent),
            Health::Full if waiting.class.control => self.enqueue(waiting, Overtake::IfIndependent),
            Health::Full => {
                Metrics::count(&self.status.metrics.rejected_full);
                (waiting.done)(Err(SubmitError::Full));
            }
            Health::Poisoned => (waiting.done)(Err(SubmitError::Poisoned)),
        }
    }

    /// Calls `done` once all applied writes are durable. The barrier overtakes queued writes.
    pub(crate) fn sync_barrier(&self, done: CommitCallback) {
        let write = WriteBatch { ops: Vec::new(), mode: WriteMode::Durable };
        self.enqueue(QueuedWrite::new(write, done), Overtake::Always);
    }

    /// Queues a write, or fails it if the queue is closed or full. No callback runs under the lock.
    fn enqueue(&self, waiting: QueuedWrite, overtake: Overtake) {
        let class = waiting.class;
        let mut queues = self.queues();
        if queues.closed {
            drop(queues);
            (waiting.done)(Err(self.closed_error.clone()));
            return;
        }

        let data_limit = self.options.max_pending_bytes;
        let limit = if class.control { data_limit / CONTROL_SHARE } else { data_limit };
        if waiting.admission == Admission::Exempt {
            queues.reserve_exempt(class);
        } else if !queues.reserve(class, limit) {
            drop(queues);
            Metrics::count(&self.status.metrics.rejected_busy);
            (waiting.done)(Err(SubmitError::Busy));
            return;
        }

        queues.push(waiting, overtake);
        self.publish_queue_size(&queues);
        if queues.should_wake() {
            queues.wake_condition = None;
            drop(queues);
            self.wake.notify_one();
        }
    }

    /// Closes the queue. Later writes fail.
    pub(crate) fn close(&self) {
        self.queues().closed = true;
        self.wake.notify_one();
    }

    /// Wakes the writer because the background fsync has returned.
    pub(crate) fn on_sync_complete(&self) {
        let mut queues = self.queues();
        queues.sync_complete = true;
        if queues.wake_condition.take().is_some() {
            drop(queues);
            self.wake.notify_one();
        }
    }

    /// Returns the current queue sizes.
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
        self.status.waiting.store(queues.waiting(), Ordering::Relaxed);
    }

    /// Runs the writer's event loop until the queue is closed and empty.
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
                NextAction::Close => {
                    writer.close();
                    return;
                }
            }
            writer.mark_segment();
            self.status.thread_times.record(StorageThread::Writer);
        }
    }

    /// Releases the queue capacity of completed writes.
    pub(crate) fn release(&self, finished: FinishedWrites) {
        let mut queues = self.queues();
        queues.finish(finished);
        self.publish_queue_size(&queues);
    }

    /// Takes the next group without any delay, for a leader without threads.
    pub(crate) fn take_now(&self) -> Option<WriteGroup> {
        let mut queues = self.queues();
        if queues.is_empty() { None } else { Some(queues.take(Selection::All)) }
    }

    /// Releases the capacity of the finished writes, and waits for the next action.
    /// `wait.in_flight` says that the fsync of the previous group is still outstanding.
    pub(crate) fn next(&self, wait: WaitOptions, finished: FinishedWrites) -> NextAction {
        let deadline = wait.timeout.map(|timeout| Instant::now() + timeout);
        let mut queues = self.queues();
        queues.finish(finished);
        self.publish_queue_size(&queues);
        if !wait.in_flight {
            // The writer has already collected the result of any earlier fsync.
            queues.sync_complete = false;
        }

        loop {
            if wait.in_flight && queues.sync_complete {
                queues.sync_complete = false;
                return NextAction::CompleteSync;
            }

            // While flushes are behind, data writes are throttled by pauses in which only control
            // writes proceed. `ready_at` is the time at which the queued writes are due as a group.
            let now = Instant::now();
            let paused_until = queues.pause(now);
            let ready_at = match paused_until {
                Some(until) => queues.ready_at_while_paused(until, wait.in_flight),
                None => queues.ready_at(wait.in_flight, self.options.ack_write_interval),
            };
            if queues.closed && queues.is_empty() {
                return NextAction::Close;
            }

            let is_draining = queues.closed && !wait.in_flight;
            if is_draining || ready_at.is_some_and(|ready| ready <= now) {
                if paused_until.is_some() {
                    return NextAction::Commit(self.take(&mut queues, Selection::ControlOnly));
                }
                return NextAction::Commit(self.take_all(queues, wait.linger));
            }
            if deadline.is_some_and(|deadline| deadline <= now) {
                queues.shrink();
                return NextAction::Idle;
            }

            // Nothing is due, so sleep. Wake up at the end of a pause at the latest, because a data
            // write that arrives during the pause does not wake this thread.
            let wake_at = [deadline, ready_at, paused_until].into_iter().flatten().min();
            queues.wake_condition = Some(match paused_until {
                Some(_) => WakeCondition::Control,
                None if wait.in_flight => WakeCondition::Pipeline,
                None => queues.idle_wake_condition(),
            });
            queues = self.sleep(queues, now, wake_at);
            queues.wake_condition = None;
        }
    }

    /// Takes a group from all queues. If more writes are expected, it first waits up to `linger`
    /// for the clients that were just acknowledged, so that their next writes share the fsync.
    #[inline]
    fn take_all<'a>(
        &'a self,
        mut queues: MutexGuard<'a, Queues>,
        linger: Option<Duration>,
    ) -> WriteGroup {
        if let Some(timeout) = linger
            && queues.expects_more_writes()
            && queues.expected_writers.should_wait()
        {
            queues = self.linger(queues, timeout);
        }
        self.take(&mut queues, Selection::All)
    }

    /// Releases the lock until this thread is woken, or `until` is reached.
    #[inline]
    fn sleep<'a>(
        &self,
        queues: MutexGuard<'a, Queues>,
        now: Instant,
        until: Option<Instant>,
    ) -> MutexGuard<'a, Queues> {
        match until {
            None => self.wake.wait(queues).unwrap_or_else(PoisonError::into_inner),
            Some(until) => {
                let timeout = until.saturating_duration_since(now);
                let waited = self.wake.wait_timeout(queues, timeout);
                waited.unwrap_or_else(PoisonError::into_inner).0
            }
        }
    }

    /// Takes the next group, and pauses the following data writes if flushing is behind.
    fn take(&self, queues: &mut Queues, selection: Selection) -> WriteGroup {
        let batch = queues.take(selection);
        self.publish_queue_size(queues);
        if batch.has_data() {
            let pause = self.read_state.pause(batch.data_bytes);
            if !pause.is_zero() {
                Metrics::count(&self.status.metrics.paused);
                queues.paused_until = Some(Instant::now() + pause);
            }
        }
        batch
    }

    /// Delays the group until the expected writes have arrived or the timeout expires.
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
        Metrics::count(&self.status.metrics.lingered);
        queues
    }
}

impl Queues {
    fn is_empty(&self) -> bool {
        self.control.is_empty() && self.data.is_empty()
    }

    /// Returns the number of requests in both queues.
    fn waiting(&self) -> usize {
        self.waiting_requests
    }

    /// Returns `true` if more writes are expected and the group has capacity for them.
    fn expects_more_writes(&self) -> bool {
        let has_capacity = self.waiting_bytes < GROUP_BYTES && !self.closed;
        has_capacity && self.waiting() < self.expected_writers.expected
    }

    /// Returns `true` if a group should be written while an fsync is in progress.
    fn should_pipeline(&self) -> bool {
        let least = if self.overlaps_only_full_groups { GROUP_BYTES } else { OVERLAP_BYTES };
        self.waiting_bytes >= least && !self.expects_more_writes()
    }

    /// Returns what must wake a writer that is neither paused nor waiting for an fsync.
    #[inline]
    fn idle_wake_condition(&self) -> WakeCondition {
        let has_queued_writes = self.since.is_some();
        if has_queued_writes && self.delay_ms == 0 {
            // Lazy writes are being collected, and a further one does not change when they are due.
            WakeCondition::Urgent
        } else {
            // The next write is the first one, or it can shorten the delay of the queued ones.
            WakeCondition::Any
        }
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

    /// Releases the memory that a burst of writes allocated.
    fn shrink(&mut self) {
        for ring in [&mut self.control, &mut self.data] {
            if ring.capacity() > 1024 {
                ring.shrink_to(64);
            }
        }
    }

    /// Adds a write to the control queue if it may overtake the queued data writes, and otherwise
    /// to the data queue.
    fn push(&mut self, mut waiting: QueuedWrite, overtake: Overtake) {
        self.last_sequence += 1;
        waiting.sequence = self.last_sequence;
        let WriteClass { bytes, control, lazy, delay_ms, requests } = waiting.class;
        self.waiting_requests += requests;
        self.waiting_bytes += bytes;
        if !lazy {
            self.urgent += 1;
        }

        // The queue may wait for the shortest delay that any of its writes permits.
        let is_first_write = self.since.is_none();
        if is_first_write {
            self.since = Some(Instant::now());
            self.delay_ms = delay_ms;
        } else {
            self.delay_ms = self.delay_ms.min(delay_ms);
        }

        let overtakes_data = control
            && (overtake == Overtake::Always
                || self.data.is_empty()
                || !self.conflicts.conflicts_with(&waiting.write));
        if overtakes_data {
            self.control.push_back(waiting);
        } else {
            self.conflicts.add(&waiting.write);
            self.data.push_back(waiting);
        }
    }

    /// Returns when the queued writes are due as a group, or `None` if too few are queued.
    fn ready_at(&self, in_flight: bool, lazy: Duration) -> Option<Instant> {
        let since = self.since?;
        if in_flight {
            return self.should_pipeline().then_some(since);
        }
        let due = self.urgent > 0 || self.waiting_bytes >= GROUP_BYTES / 2;
        let delay =
            if self.delay_ms > 0 { Duration::from_millis(self.delay_ms.into()) } else { lazy };
        Some(if due { since } else { since + delay })
    }

    /// Returns the end of the current throttling pause, if there is one.
    fn pause(&mut self, now: Instant) -> Option<Instant> {
        self.paused_until = self.paused_until.filter(|until| *until > now && !self.closed);
        self.paused_until
    }

    /// Returns `true` if the next write to be taken is a control write.
    fn is_control_next(&self) -> bool {
        !self.control.is_empty() || self.data.front().is_some_and(|front| front.class.control)
    }

    /// Returns when the next group is due while data writes are paused until `pause`.
    fn ready_at_while_paused(&self, pause: Instant, in_flight: bool) -> Option<Instant> {
        if in_flight {
            return None;
        }
        let since = self.since?;
        Some(if self.is_control_next() { since } else { pause })
    }

    /// Takes the writes of the next group: first from the control queue, then from the data queue.
    fn take(&mut self, selection: Selection) -> WriteGroup {
        let writes = Vec::with_capacity((self.control.len() + self.data.len()).min(GROUP_WRITES));
        // `since` starts the measurement of the commit latency. Omit it if the delay was intended.
        let since = if self.delay_ms == 0 { self.since } else { None };
        let mut batch =
            WriteGroup { since, delay_ms: self.delay_ms, writes, ..WriteGroup::default() };

        while fits(&batch, self.control.front())
            && let Some(waiting) = self.control.pop_front()
        {
            self.move_to_group(waiting, &mut batch);
        }
        while self.can_take_from_data_queue(&batch, selection)
            && let Some(waiting) = self.data.pop_front()
        {
            self.conflicts.remove(&waiting.write);
            self.move_to_group(waiting, &mut batch);
        }

        debug_assert!(!self.is_empty() || self.waiting_bytes == 0, "an empty queue has no bytes");
        self.since = (!self.is_empty()).then(Instant::now);
        // The writer can delay a group until the clients that it has just acknowledged submit
        // again. Taking a group ends that wait.
        self.expected_writers.completed = 0;
        self.expected_writers.expected = 0;
        // Tell the writer whether enough remains to write another group during the fsync.
        batch.more = self.waiting_bytes >= OVERLAP_BYTES;
        batch
    }

    /// Returns `true` if the first write of the data queue can join a group.
    #[inline]
    fn can_take_from_data_queue(&self, batch: &WriteGroup, selection: Selection) -> bool {
        let Some(next) = self.data.front() else { return false };
        // The data queue also holds the control writes that conflict with earlier data writes.
        let is_selected = selection == Selection::All || next.class.control;
        // The control queue still has the writes that did not fit into this group.
        let keeps_order = self.control.front().is_none_or(|first| first.sequence > next.sequence);
        is_selected && keeps_order && fits(batch, Some(next))
    }

    fn move_to_group(&mut self, waiting: QueuedWrite, batch: &mut WriteGroup) {
        debug_assert!(waiting.class.bytes <= self.waiting_bytes, "`push` has counted the write");
        self.waiting_bytes -= waiting.class.bytes;
        self.waiting_requests -= waiting.class.requests;
        if !waiting.class.lazy {
            self.urgent -= 1;
        }
        batch.push(waiting.write, waiting.done, waiting.class);
    }

    /// Reserves queue capacity for a write. Returns `false` if that would exceed `limit`.
    ///
    /// A queue that is at most half full accepts a write of any size, and the last data write of
    /// more than half the limit does not count against it. Otherwise a large write could never
    /// succeed on a busy server, and it would make all other writes fail.
    fn reserve(&mut self, class: WriteClass, limit: usize) -> bool {
        if self.data_bytes < self.large_bytes {
            // The exempt write has completed.
            self.large_bytes = 0;
        }

        let exempt = if class.control { 0 } else { self.large_bytes };
        let bytes = if class.control { &mut self.control_bytes } else { &mut self.data_bytes };
        let counted = *bytes - exempt;
        if counted > limit / 2 && counted + class.bytes > limit {
            return false;
        }

        *bytes += class.bytes;
        if !class.control && class.bytes > limit / 2 {
            self.large_bytes = class.bytes;
        }
        true
    }

    /// Reserves queue capacity for a write that must neither fail nor make others fail.
    fn reserve_exempt(&mut self, class: WriteClass) {
        if class.control {
            self.control_bytes += class.bytes;
            return;
        }
        self.large_bytes = self.large_bytes.min(self.data_bytes) + class.bytes;
        self.data_bytes += class.bytes;
    }

    /// Releases the queue capacity of completed writes.
    fn finish(&mut self, finished: FinishedWrites) {
        debug_assert!(finished.data_bytes <= self.data_bytes, "each write is released once");
        debug_assert!(finished.control_bytes <= self.control_bytes, "each write is released once");
        self.data_bytes = self.data_bytes.saturating_sub(finished.data_bytes);
        self.control_bytes = self.control_bytes.saturating_sub(finished.control_bytes);
        self.expected_writers.completed(finished.completed, finished.waiting);
    }
}

/// Returns `true` if there is a next write and it fits into the group. An empty group accepts a
/// write of any size.
fn fits(group: &WriteGroup, next: Option<&QueuedWrite>) -> bool {
    let bytes = group.data_bytes + group.control_bytes;
    next.is_some_and(|next| bytes == 0 || bytes + next.class.bytes <= GROUP_BYTES)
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
    fn data_write_does_not_overtake_earlier_control_writes() {
        let keys = |batch: &WriteGroup| -> Vec<usize> {
            let ops = batch.writes.iter().flat_map(|one| &one.write.ops);
            let key = |op: &Op| {
                let (Op::Put { key, .. } | Op::Remove { key, .. }) = op else { panic!("{op:?}") };
                key.len()
            };
            ops.map(key).collect()
        };
        let mut queues = Queues::default();
        let table = "t";
        let value = Bytes::new();
        // The second write does not fit into a group with the first.
        for length in [GROUP_BYTES - 2_000, 4_000] {
            queues.push(
                waiting(Op::Remove { table, key: vec![0; length].into() }),
                Overtake::IfIndependent,
            );
        }
        queues.push(
            waiting(Op::Put { table, key: Bytes::from("ab"), value }),
            Overtake::IfIndependent,
        );
        queues.push(waiting(Op::Remove { table, key: Bytes::from("c") }), Overtake::IfIndependent);
        assert_eq!(keys(&queues.take(Selection::All)), [GROUP_BYTES - 2_000]);
        assert_eq!(keys(&queues.take(Selection::All)), [4_000, 1, 2]);
        assert!(queues.is_empty());
    }

    #[test]
    fn control_writes_that_stay_behind_data_share_its_group() {
        let mut queues = Queues::default();
        for number in 0..20_u8 {
            let key = Bytes::from(vec![number]);
            let put = Op::Put { table: "t", key: key.clone(), value: Bytes::new() };
            queues.push(waiting(put), Overtake::IfIndependent);
            queues.push(waiting(Op::Remove { table: "t", key }), Overtake::IfIndependent);
        }
        assert_eq!(queues.take(Selection::All).writes.len(), 40);
    }

    #[test]
    fn delayed_writes_wait_until_another_write_is_due() {
        let mut queues = Queues::default();
        let mut wait_after = |delay_ms, lazy| {
            let class = WriteClass { bytes: 1, control: false, lazy, delay_ms, requests: 1 };
            queues.push(QueuedWrite { class, ..waiting(Op::UseReserve) }, Overtake::IfIndependent);
            let ready_at = queues.ready_at(false, Duration::from_millis(50));
            (ready_at.unwrap() - queues.since.unwrap()).as_millis()
        };
        assert_eq!([9_000, 9_000, 0, 9_000].map(|ms| wait_after(ms, true)), [9_000, 9_000, 50, 50]);
        assert_eq!(wait_after(0, false), 0);
    }

    #[test]
    fn one_large_write_neither_fails_nor_fills_the_queue() {
        let mut queues = Queues::default();
        let mut reserve = |bytes| {
            queues.reserve(
                WriteClass { bytes, control: false, lazy: false, delay_ms: 0, requests: 1 },
                100,
            )
        };
        assert_eq!(
            [10, 500, 50, 40, 1, 500].map(&mut reserve),
            [true, true, true, true, false, false]
        );
    }

    #[test]
    fn expected_writers_counts_most_completed_writes_plus_queued() {
        let mut expected_writers = ExpectedWriters::default();
        expected_writers.completed(0, 5);
        assert_eq!(expected_writers.expected, 0, "no write has completed");
        expected_writers.completed(1, 0);
        assert_eq!(expected_writers.expected, 1, "a single writer is never delayed");
        expected_writers.completed(63, 4);
        assert_eq!(
            expected_writers.expected, 56,
            "the four queued writes arrived after the first completion"
        );
        let mut expected_writers = ExpectedWriters::default();
        expected_writers.completed(64, 4);
        assert_eq!(expected_writers.expected, 4 + 56);
    }

    #[test]
    fn commit_delay_backs_off_when_writers_do_not_return() {
        let waits = |expected_writers: &mut ExpectedWriters, arrived: usize| {
            let mut count = 0;
            for _ in 0..1_000 {
                if expected_writers.should_wait() {
                    expected_writers.on_wait_finished(arrived);
                    count += 1;
                }
            }
            count
        };
        let mut expected_writers = ExpectedWriters { completed: 64, ..ExpectedWriters::default() };
        assert_eq!(waits(&mut expected_writers, 60), 1_000);
        assert!(waits(&mut expected_writers, 3) < 30);
        assert!(waits(&mut expected_writers, 60) > 900, "the delay resumes when writers return");
    }
}
