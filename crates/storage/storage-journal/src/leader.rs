//! The leader of one epoch, which plans commit groups and proposes them (ADR 65).
//!
//! ```text
//!  submit -> write queue -> plan -> encode -> Proposer::propose
//!  callbacks <- complete <- the replica applies the entry
//! ```
//!
//! As on a single node, at most two groups are in flight, and the second is planned on top of the
//! first. The leader never changes the state itself. Every write waits for a committed group, even
//! if it has no effect, because its result reveals state.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use storage::replica::{PlannedGroup, Proposer};
use storage::state::planner::{PendingState, PlanStep, Planner};
use storage::{CommitCallback, Health, Op, SubmitError, WriteBatch, WriteMode};

use crate::format::group::{GROUP_BYTES_MAX, GroupBuilder};
use crate::format::raft::ContentHeader;
use crate::metrics::{Metrics, QueueStats};
use crate::options::Options;
use crate::read_state::ReadState;
use crate::status::WriterStatus;
use crate::thread_times::StorageThread;
use crate::writer::encode::{self, EncodedStep};
use crate::writer::in_flight::{FinishedWrites, GroupWrite, WriteGroup, WriteResult};
use crate::writer::queue::{Admission, NextAction, WaitOptions, WriteQueue};

/// The maximum number of groups that are proposed and not yet completed.
const IN_FLIGHT_MAX: usize = 2;
/// The maximum size of a group's content, which leaves space for the records around it.
const CONTENT_BYTES_MAX: usize = GROUP_BYTES_MAX - (1 << 20);
/// The idle time after which an empty group is proposed, so that the log has a recent clock.
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);
/// The size of a group's writes from which the shard counts as busy.
const BUSY_BYTES: usize = 32 << 10;
/// The longest time for which a busy shard delays a group for expected writes.
const BUSY_DELAY_MAX: Duration = Duration::from_millis(5);

/// The start of an epoch.
#[derive(Debug)]
pub(crate) struct EpochStart {
    pub(crate) epoch: u64,
    /// The sequence number of the first group.
    pub(crate) sequence: u64,
    /// The clock of the shard at the start.
    pub(crate) clock_ms: i64,
    pub(crate) proposer: Arc<dyn Proposer>,
    /// `true` while the disks of a quorum are full.
    pub(crate) is_quorum_full: Arc<AtomicBool>,
    /// `true` if the callers plan the groups, instead of a thread in [`Leader::run`].
    pub(crate) is_inline: bool,
}

/// The write side of one epoch.
#[derive(Debug)]
pub(crate) struct Leader {
    start: EpochStart,
    started: Instant,
    read_state: Arc<ReadState>,
    status: Arc<WriterStatus>,
    queue: WriteQueue,
    /// See [`Options::epoch_seed`].
    log_epoch_seed: Option<u64>,
    planner: Mutex<PlannerState>,
    /// The sequence number after the last applied group. It changes only under the state's lock.
    applied: AtomicU64,
    flight: Mutex<Flight>,
    flight_changed: Condvar,
}

#[derive(Debug)]
struct PlannerState {
    /// The sequence number of the next group.
    next_sequence: u64,
    /// The effects of the previous group.
    pending: Option<PendingState>,
}

#[derive(Debug, Default)]
struct Flight {
    groups: VecDeque<ProposedGroup>,
    /// The number of `groups`, and of the groups whose callbacks are running.
    count: usize,
    finished: FinishedWrites,
    commit_delay: Option<Duration>,
    /// No group is proposed before this time.
    paused_until: Option<Instant>,
    is_resigned: bool,
    /// `true` once the thread has completed all writes.
    is_stopped: bool,
}

/// Keeps a leader from proposing writes until it is dropped or its time limit has passed. The writes
/// wait in the queue.
#[derive(Debug)]
pub struct WritePause {
    leader: Arc<Leader>,
    until: Instant,
}

impl WritePause {
    /// Starts a pause and waits for the groups in flight. Returns `None` if they take longer than
    /// `limit`, if another pause is active, or if the leader has no thread that could wait.
    pub(crate) fn start(leader: &Arc<Leader>, limit: Duration) -> Option<Self> {
        let now = Instant::now();
        let mut flight = leader.flight();
        if leader.start.is_inline || flight.paused_until.is_some_and(|until| now < until) {
            return None;
        }

        flight.paused_until = Some(now + limit);
        let waited =
            leader.flight_changed.wait_timeout_while(flight, limit, |flight| flight.count > 0);
        let (flight, wait) = waited.unwrap_or_else(PoisonError::into_inner);
        drop(flight);

        // After a timeout, dropping the pause lets the leader continue.
        let pause = Self { leader: leader.clone(), until: now + limit };
        if wait.timed_out() { None } else { Some(pause) }
    }

    /// Ends the pause. Returns `true` if it has lasted until now, so that nothing was proposed.
    pub fn end(self) -> bool {
        Instant::now() < self.until
    }
}

impl Drop for WritePause {
    fn drop(&mut self) {
        self.leader.flight().paused_until.take_if(|until| *until == self.until);
        self.leader.flight_changed.notify_all();
    }
}

/// The result of planning a group.
struct GroupPlan {
    group: ProposedGroup,
    steps: Vec<PlanStep>,
    /// The effects on top of which the next group is planned.
    pending: PendingState,
}

struct ProposedGroup {
    sequence: u64,
    /// The steps of the content, until the replica has taken them.
    steps: Option<Vec<EncodedStep>>,
    results: Vec<(WriteResult, CommitCallback)>,
    /// The queue capacity and the number of requests that the group releases.
    totals: FinishedWrites,
    removals: storage::RemovalCounts,
    since: Option<Instant>,
    planned_at: Instant,
}

impl ProposedGroup {
    /// Returns how long the next group may wait for the writers of this one, if the shard is busy.
    ///
    /// A write that misses a group waits for two commits, and each costs CPU time on all replicas.
    /// The delay is therefore half of a whole commit, instead of half of the local fsync.
    fn busy_delay(&self) -> Option<Duration> {
        let is_busy = self.totals.data_bytes >= BUSY_BYTES;
        is_busy.then(|| (self.planned_at.elapsed() / 2).min(BUSY_DELAY_MAX))
    }
}

model::opaque_debug!(ProposedGroup, sequence);

impl Leader {
    pub(crate) fn new(
        start: EpochStart,
        options: Options,
        read_state: Arc<ReadState>,
        status: Arc<WriterStatus>,
    ) -> Self {
        Self {
            log_epoch_seed: options.epoch_seed,
            queue: WriteQueue::new(
                options,
                status.clone(),
                read_state.clone(),
                SubmitError::NotLeader,
            )
            .overlapping_only_full_groups(),
            planner: Mutex::new(PlannerState { next_sequence: start.sequence, pending: None }),
            applied: AtomicU64::new(start.sequence),
            flight: Mutex::default(),
            flight_changed: Condvar::new(),
            start,
            started: Instant::now(),
            read_state,
            status,
        }
    }

    fn flight(&self) -> MutexGuard<'_, Flight> {
        self.flight.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_while(&self, condition: impl FnMut(&mut Flight) -> bool) -> MutexGuard<'_, Flight> {
        let waited = self.flight_changed.wait_while(self.flight(), condition);
        waited.unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the flight as soon as no [`WritePause`] is active.
    fn await_resume(&self) -> MutexGuard<'_, Flight> {
        let mut flight = self.flight();
        while !flight.is_resigned
            && let Some(until) = flight.paused_until
            && let Some(remaining) = until.checked_duration_since(Instant::now())
        {
            let waited = self.flight_changed.wait_timeout(flight, remaining);
            flight = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        flight
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.start.epoch
    }

    /// Returns the clock of the shard. It does not follow the engine clock of this node, which adds
    /// the downtime late if the system clock was implausible at the start.
    pub(crate) fn clock_ms(&self) -> i64 {
        let passed_ms = i64::try_from(self.started.elapsed().as_millis()).unwrap_or(i64::MAX);
        self.start.clock_ms.saturating_add(passed_ms)
    }

    /// Returns the health of this node's disk, or `Full` if the disks of a quorum are full.
    pub(crate) fn health(&self) -> Health {
        match self.status.health_state.health() {
            Health::Good if self.start.is_quorum_full.load(Ordering::Relaxed) => Health::Full,
            health @ (Health::Good | Health::Full | Health::Poisoned) => health,
        }
    }

    pub(crate) fn queued(&self) -> QueueStats {
        self.queue.queued()
    }

    pub(crate) fn submit(&self, write: WriteBatch, done: CommitCallback, admission: Admission) {
        self.queue.submit(write, done, admission);
        self.plan_inline();
    }

    /// Plans groups until the leader is closed or has resigned, and all writes have completed.
    pub(crate) fn run(&self) {
        let mut planner = self.planner.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let mut flight = self.wait_while(|flight| flight.count >= IN_FLIGHT_MAX);
            let in_flight = flight.count > 0;
            // Delay a group to collect more writes only if no other group is in flight.
            let linger = if in_flight { None } else { flight.commit_delay };
            let finished = std::mem::take(&mut flight.finished);
            drop(flight);

            // `next` first frees the queue space of the finished writes, and then waits for work.
            let wait = WaitOptions { timeout: Some(CLOCK_INTERVAL), in_flight, linger };
            match self.queue.next(wait, finished) {
                NextAction::Commit(mut batch) => {
                    let has_writes_left = self.admit(&mut batch);
                    if has_writes_left {
                        self.propose(&mut planner, batch);
                    }
                }
                // Propose an empty group while idle, so that the log has a recent clock.
                NextAction::Idle => self.propose(&mut planner, WriteGroup::default()),
                // A group has finished, and the next iteration releases its writes.
                NextAction::CompleteSync => {}
                NextAction::Close => break,
            }
            self.status.thread_times.record(StorageThread::Planner);
        }

        // Wait for the groups in flight, and release their writes before reporting the stop.
        let finished = std::mem::take(&mut self.wait_while(|flight| flight.count > 0).finished);
        self.queue.release(finished);
        self.flight().is_stopped = true;
        self.flight_changed.notify_all();
    }

    /// Plans the queued writes on the calling thread, if the leader has no thread.
    fn plan_inline(&self) {
        if !self.start.is_inline {
            return;
        }
        let mut planner = self.planner.lock().unwrap_or_else(PoisonError::into_inner);
        while self.flight().count < IN_FLIGHT_MAX
            && let Some(mut batch) = self.queue.take_now()
        {
            let has_writes_left = self.admit(&mut batch);
            if has_writes_left {
                self.propose(&mut planner, batch);
            }
        }
        let finished = std::mem::take(&mut self.flight().finished);
        self.queue.release(finished);
    }

    /// Rejects the data writes of a group if a disk is full. Returns `true` if writes remain.
    fn admit(&self, batch: &mut WriteGroup) -> bool {
        if self.health() == Health::Full && batch.has_data() {
            let released = batch.reject_data(&self.status.metrics);
            self.flight().finished.data_bytes += released;
        }
        !batch.writes.is_empty()
    }

    /// Plans and encodes a group, and passes it to Raft. Its writes fail if that is impossible.
    fn propose(&self, planner: &mut PlannerState, batch: WriteGroup) {
        let header = ContentHeader { clock_ms: self.clock_ms(), is_control: !batch.has_data() };
        let GroupPlan { mut group, steps, pending } = self.plan(planner, batch, header.clock_ms);

        let mut content = GroupBuilder::new();
        content.reserve(encode::estimate_bytes(&steps));
        let mut encoded = Vec::new();
        let fits = encode::encode_steps(&mut content, steps, &mut encoded).is_ok()
            && content.length() <= CONTENT_BYTES_MAX;
        group.steps = Some(encoded);

        // Wait while writes are paused, and then lock the list of the groups in flight.
        let mut flight = self.await_resume();
        // Count the group before the checks below, because `finish` decrements the count for a
        // failed group too.
        flight.count += 1;
        if flight.is_resigned {
            drop(flight);
            self.finish(group, Some(&SubmitError::NotLeader));
            return;
        }
        if !fits {
            drop(flight);
            self.finish(group, Some(&SubmitError::Bound("a commit group is too long")));
            return;
        }
        flight.groups.push_back(group);
        drop(flight);

        let epoch = self.start.epoch;
        let sequence = planner.next_sequence;
        *planner = PlannerState { next_sequence: sequence + 1, pending: Some(pending) };
        let content = content.into_content(&header.encode());
        self.start.proposer.propose(PlannedGroup { epoch, sequence, content });
    }

    /// Computes the result of each write of a group and its changes, without applying them.
    fn plan(&self, previous: &PlannerState, batch: WriteGroup, clock_ms: i64) -> GroupPlan {
        let WriteGroup { writes, requests, data_bytes, control_bytes, since, .. } = batch;
        let state = self.read_state.state();

        // If the previous group is still in flight, the state lacks its changes. The new group is
        // then planned on top of them.
        let first_unapplied = self.applied.load(Ordering::Relaxed);
        let is_overlapped = first_unapplied < previous.next_sequence;
        if is_overlapped {
            Metrics::count(&self.status.metrics.overlapped);
        }
        let unapplied_changes = if is_overlapped { previous.pending.as_ref() } else { None };

        // All logs of a replica are durable, so they need no offset lease.
        let offset_lease = 0;
        let mut planner = Planner::after(&state, offset_lease, clock_ms, unapplied_changes)
            .with_epochs(self.log_epoch_seed);
        planner.expect(writes.iter().map(|queued| &queued.write));
        let results = writes
            .into_iter()
            .map(|GroupWrite { write, done, .. }| (planner.submit(as_durable(write)), done))
            .collect();
        let (mut plan, pending) = planner.finish_with_pending();
        encode::add_staged_rows(&mut plan, &self.read_state);

        let totals = FinishedWrites { data_bytes, control_bytes, completed: requests, waiting: 0 };
        let group = ProposedGroup {
            sequence: previous.next_sequence,
            steps: None,
            results,
            totals,
            removals: plan.removals,
            since,
            planned_at: Instant::now(),
        };
        GroupPlan { group, steps: plan.steps, pending }
    }

    /// Takes the steps of a group that this leader has proposed, so that nobody has to decode them.
    pub(crate) fn take_steps(&self, planned: &PlannedGroup) -> Option<Vec<EncodedStep>> {
        let mut flight = self.flight();
        let group = flight.groups.iter_mut().find(|group| group.sequence == planned.sequence);
        if planned.epoch == self.start.epoch { group?.steps.take() } else { None }
    }

    /// Records that the state contains a group. The caller holds the write lock of the state.
    pub(crate) fn set_applied(&self, sequence: u64) {
        self.applied.store(sequence + 1, Ordering::Relaxed);
    }

    /// Reports the results of an applied group.
    pub(crate) fn complete(&self, sequence: u64, commit_delay: Option<Duration>) {
        let mut flight = self.flight();
        // The group is gone if the leader has resigned meanwhile.
        let is_next = flight.groups.front().is_some_and(|group| group.sequence == sequence);
        let group = if is_next { flight.groups.pop_front() } else { None };
        flight.commit_delay = commit_delay.max(group.as_ref().and_then(ProposedGroup::busy_delay));
        drop(flight);
        if let Some(group) = group {
            self.finish(group, None);
        }
        self.plan_inline();
    }

    /// Calls the callbacks of a group, and lets the next group be planned.
    fn finish(&self, group: ProposedGroup, error: Option<&SubmitError>) {
        let ProposedGroup { results, totals, removals, since, .. } = group;
        if error.is_none() {
            self.read_state.counters.removals.add(removals);
        }

        // Read the length of the write queue before the callbacks run, so that it excludes the
        // writes that clients submit in response to them.
        let waiting = self.status.waiting.load(Ordering::Relaxed);
        for (planned, done) in results {
            match error {
                Some(error) => done(Err(error.clone())),
                None => done(planned),
            }
        }
        if let Some(since) = since {
            self.status.metrics.group_writes.record(totals.completed as u64);
            self.status.metrics.commits.record_time(since.elapsed());
        }

        let mut flight = self.flight();
        debug_assert!(flight.count > flight.groups.len(), "a group counts until it has finished");
        flight.count -= 1;
        let finished = &mut flight.finished;
        // `finished` sums up the groups that `run` has not reported to the queue yet. Keep the
        // queue length from the first of them.
        if finished.completed == 0 {
            finished.waiting = waiting;
        }
        finished.completed += totals.completed;
        finished.data_bytes += totals.data_bytes;
        finished.control_bytes += totals.control_bytes;
        drop(flight);
        self.flight_changed.notify_all();
        self.queue.on_sync_complete();
    }

    /// Ends the epoch without waiting. The outcome of the proposed groups is unknown.
    pub(crate) fn resign(&self) {
        let mut flight = self.flight();
        flight.is_resigned = true;
        let groups = std::mem::take(&mut flight.groups);
        drop(flight);
        self.flight_changed.notify_all();
        self.queue.close();
        for group in groups {
            self.finish(group, Some(&SubmitError::InDoubt));
        }
        self.plan_inline();
    }

    /// Rejects further writes. With a thread, it waits until the earlier ones have completed.
    pub(crate) fn close(&self) {
        self.queue.close();
        if !self.start.is_inline {
            drop(self.wait_while(|flight| !flight.is_stopped));
        }
    }
}

/// Makes a write and the logs that it creates durable, because every replica must have the same
/// records after a restart.
fn as_durable(mut write: WriteBatch) -> WriteBatch {
    write.mode = WriteMode::Durable;
    for op in &mut write.ops {
        if let Op::CreateLog { mode, .. } = op {
            *mode = WriteMode::Durable;
        }
    }
    write
}
