//! The writes that wait for uploads, as a state machine without I/O (ADR 176).
//!
//! The writes of one object form a *set*. Sets become ready in order, and so do the writes of a set.
//!
//! - A write with a payload to upload joins the newest set.
//! - Any other write that conflicts with waiting ones joins the set of the last of them, if it can
//!   wait. Otherwise it ends their wait, and they continue with their payloads.
//! - After a failed upload, there is an *outage*, in which nothing waits. A test upload ends it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use storage::{CommitCallback, LogId, Op, OutageBackoff, PayloadRoute, StagedRecords, WriteBatch};

use super::draft::{Draft, Layout, Slot};
use crate::tier::{OpenObject, StagingOptions};
use crate::writer::classify::ExactConflictSet;

/// The least retry interval. Without any, tests that fail at once would never let their caller go.
const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// The number of consecutive failures from which an outage is a fault of the tier.
const FAULT_FAILURES_MIN: u32 = 3;

/// What happens to the records of an append to a bucket stream.
#[derive(Debug)]
pub(super) enum Destination {
    /// They should be uploaded.
    Bucket,
    /// They are part of the draft of their set.
    Drafted(Slot),
    /// They are in an object, which stays open until their write has completed.
    Staged(StagedRecords, Arc<OpenObject>),
    /// They go to the log, for a reason.
    Replicated(PayloadRoute),
}

/// The records of one append to a bucket stream.
#[derive(Debug)]
pub(super) struct Payload {
    /// The index of the append in the operations of its write.
    pub(super) op: usize,
    pub(super) log: LogId,
    pub(super) bytes: u64,
    pub(super) destination: Destination,
}

/// A write on its way through the stager.
pub(super) struct Write {
    pub(super) batch: WriteBatch,
    pub(super) done: CommitCallback,
    /// In the order of the operations.
    pub(super) payloads: Vec<Payload>,
    /// Its estimated memory in bytes.
    pub(super) bytes: usize,
    /// `false` if clients of ordinary streams can be waiting for it.
    pub(super) can_wait: bool,
}

model::opaque_debug!(Write, bytes);

impl Write {
    fn needs_upload(&self) -> bool {
        self.payloads.iter().any(|it| matches!(it.destination, Destination::Bucket))
    }

    /// Sends the payloads that are in no object to the log.
    fn replicate(&mut self, reason: PayloadRoute) {
        for Payload { destination, .. } in &mut self.payloads {
            if matches!(destination, Destination::Bucket | Destination::Drafted(_)) {
                *destination = Destination::Replicated(reason);
            }
        }
    }

    /// Points the drafted payloads to their object, unless that has left them out.
    fn place(&mut self, object: &Arc<OpenObject>, layout: &Layout) {
        for Payload { destination, .. } in &mut self.payloads {
            if let Destination::Drafted(slot) = *destination
                && let Some(place) = layout.place(object.id, slot)
            {
                *destination = Destination::Staged(place, object.clone());
            }
        }
        self.replicate(PayloadRoute::SmallBatch);
    }
}

/// The result of the attempt to upload a set.
#[derive(Debug)]
pub(super) enum UploadOutcome {
    Stored(Arc<OpenObject>, Layout),
    /// All its batches are too small.
    Unnecessary,
    Failed(String),
}

#[derive(Debug)]
enum Phase {
    Collecting {
        draft: Draft,
        due_at: Instant,
    },
    Uploading {
        deadline: Instant,
    },
    /// The upload has succeeded, or is no longer awaited. The set waits only for earlier ones.
    Finished {
        object: Option<(Arc<OpenObject>, Layout)>,
        reason: PayloadRoute,
    },
}

#[derive(Debug)]
struct WriteSet {
    number: u64,
    /// Empty for a test upload.
    writes: Vec<Write>,
    conflicts: ExactConflictSet,
    phase: Phase,
}

impl WriteSet {
    fn is_test(&self) -> bool {
        self.writes.is_empty()
    }

    /// Stops waiting for the upload, unless it has ended.
    fn give_up(&mut self, reason: PayloadRoute) {
        if !matches!(self.phase, Phase::Finished { .. }) {
            self.phase = Phase::Finished { object: None, reason };
        }
    }
}

/// An upload that must start now. [`WaitingWrites::on_upload_ended`] takes its result.
#[derive(Debug)]
pub(super) struct DueUpload {
    pub(super) set: u64,
    /// `None` for a test upload.
    pub(super) draft: Option<Draft>,
}

#[derive(Debug)]
struct Outage {
    error: String,
    /// The time of the next test upload, unless a running one fails earlier.
    test_at: Instant,
}

#[derive(Debug)]
pub(super) struct WaitingWrites {
    options: StagingOptions,
    retry_interval: Duration,
    bytes_max: usize,
    sets: VecDeque<WriteSet>,
    next_number: u64,
    /// The memory of the writes in `sets`.
    bytes: usize,
    outage: Option<Outage>,
    backoff: OutageBackoff,
}

impl WaitingWrites {
    pub(super) fn new(options: StagingOptions, retry_interval: Duration, bytes_max: usize) -> Self {
        let retry_interval = retry_interval.max(RETRY_INTERVAL_MIN);
        Self {
            options,
            retry_interval,
            bytes_max,
            sets: VecDeque::new(),
            next_number: 0,
            bytes: 0,
            outage: None,
            backoff: OutageBackoff::new(retry_interval),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_outage(&self) -> bool {
        self.outage.is_some()
    }

    /// Returns the error of an outage that is more than a single slow request.
    pub(super) fn lasting_error(&self) -> Option<&str> {
        let outage = self.outage.as_ref()?;
        (self.backoff.failures() >= FAULT_FAILURES_MIN).then_some(&outage.error)
    }

    /// Adds a write. Returns it if it need not wait; it must then follow [`Self::take_ready`].
    pub(super) fn submit(&mut self, mut write: Write, now: Instant) -> Option<Write> {
        if self.outage.is_some() {
            write.replicate(PayloadRoute::SlowStore);
        }
        let conflicts =
            |set: &WriteSet| !set.is_test() && set.conflicts.conflicts_with(&write.batch);
        let last_conflict = self.sets.iter().rposition(conflicts);
        if last_conflict.is_none() && !write.needs_upload() {
            return Some(write);
        }

        if !write.can_wait || self.bytes + write.bytes > self.bytes_max {
            let reason = if write.can_wait { PayloadRoute::Memory } else { PayloadRoute::Conflict };
            let preceding = last_conflict.map_or(0, |index| index + 1);
            self.sets.range_mut(..preceding).for_each(|set| set.give_up(reason));
            write.replicate(reason);
            return Some(write);
        }

        let index = match last_conflict {
            Some(index) if !write.needs_upload() => index,
            Some(_) | None => self.collecting_set(now),
        };
        self.join(index, write, now);
        None
    }

    /// Returns the index of a set that takes further payloads, which is the newest.
    fn collecting_set(&mut self, now: Instant) -> usize {
        let has_room = matches!(
            self.sets.back(),
            Some(WriteSet { phase: Phase::Collecting { draft, .. }, .. })
                if draft.bytes() < self.options.object_bytes
        );
        if !has_room {
            let due_at = now + self.options.delay;
            self.push_set(Phase::Collecting { draft: Draft::default(), due_at });
        }
        self.sets.len() - 1
    }

    fn push_set(&mut self, phase: Phase) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        let conflicts = ExactConflictSet::default();
        self.sets.push_back(WriteSet { number, writes: Vec::new(), conflicts, phase });
        number
    }

    fn join(&mut self, index: usize, mut write: Write, now: Instant) {
        let set = &mut self.sets[index];
        if let Phase::Collecting { draft, due_at } = &mut set.phase {
            for Payload { op, destination, .. } in &mut write.payloads {
                match (&*destination, &write.batch.ops[*op]) {
                    (Destination::Bucket, Op::Append(append)) => {
                        *destination = Destination::Drafted(draft.add(append));
                    }
                    // This write has already waited for its upload on another node.
                    (Destination::Staged(..), _) => *due_at = now,
                    _ => {}
                }
            }
            if draft.bytes() >= self.options.object_bytes {
                *due_at = now;
            }
        }
        assert!(!write.needs_upload(), "only a collecting set takes payloads");

        self.bytes += write.bytes;
        set.conflicts.add(&write.batch);
        set.writes.push(write);
    }

    /// Ends the wait of all writes.
    pub(super) fn give_up_all(&mut self, reason: PayloadRoute) {
        self.sets.iter_mut().for_each(|set| set.give_up(reason));
    }

    /// Forgets an outage, because no further write will wait.
    pub(super) fn end_outage(&mut self) {
        self.outage = None;
    }

    /// Returns the time at which [`Self::poll`] has work, if it will have any.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let of_sets = self.sets.iter().filter_map(|set| match set.phase {
            Phase::Collecting { due_at, .. } => Some(due_at),
            Phase::Uploading { deadline } => Some(deadline),
            Phase::Finished { .. } => None,
        });
        of_sets.chain(self.outage.as_ref().map(|outage| outage.test_at)).min()
    }

    /// Fails the uploads that have taken too long, and returns the next one to start.
    pub(super) fn poll(&mut self, now: Instant) -> Option<DueUpload> {
        let is_late =
            |set: &&WriteSet| matches!(set.phase, Phase::Uploading { deadline } if deadline <= now);
        while let Some(set) = self.sets.iter().find(is_late) {
            let error = format!("an upload has taken more than {:?}", self.options.timeout);
            self.on_upload_ended(set.number, UploadOutcome::Failed(error), now);
        }

        let uploading = Phase::Uploading { deadline: now + self.options.timeout };
        if let Some(outage) = &mut self.outage
            && outage.test_at <= now
        {
            outage.test_at = now + self.options.timeout + self.retry_interval;
            return Some(DueUpload { set: self.push_set(uploading), draft: None });
        }

        let is_due = |set: &&mut WriteSet| matches!(set.phase, Phase::Collecting { due_at, .. } if due_at <= now);
        let set = self.sets.iter_mut().find(is_due)?;
        let Phase::Collecting { draft, .. } = std::mem::replace(&mut set.phase, uploading) else {
            unreachable!("the set was selected by its phase");
        };
        Some(DueUpload { set: set.number, draft: Some(draft) })
    }

    /// Takes the result of an upload. It is ignored if the writes have continued without it.
    pub(super) fn on_upload_ended(&mut self, number: u64, outcome: UploadOutcome, now: Instant) {
        let is_awaited = |set: &&mut WriteSet| {
            set.number == number && matches!(set.phase, Phase::Uploading { .. })
        };
        let Some(set) = self.sets.iter_mut().find(is_awaited) else { return };

        match outcome {
            UploadOutcome::Stored(object, layout) => {
                if !set.is_test() {
                    self.backoff.on_success();
                }
                let object = Some((object, layout));
                set.phase = Phase::Finished { object, reason: PayloadRoute::SmallBatch };
                self.outage = None;
            }
            UploadOutcome::Unnecessary => set.give_up(PayloadRoute::SmallBatch),
            UploadOutcome::Failed(error) => {
                set.give_up(PayloadRoute::SlowStore);
                self.begin_outage(error, now);
            }
        }
    }

    fn begin_outage(&mut self, error: String, now: Instant) {
        self.outage = Some(Outage { error, test_at: now + self.backoff.next_pause() });

        // The running uploads can still succeed in time.
        let sets = self.sets.iter_mut();
        for set in sets.filter(|set| matches!(set.phase, Phase::Collecting { .. })) {
            set.give_up(PayloadRoute::SlowStore);
        }
    }

    /// Takes the writes of the next set, if they can be planned now.
    pub(super) fn take_ready(&mut self) -> Option<Vec<Write>> {
        let set = self.sets.pop_front_if(|set| matches!(set.phase, Phase::Finished { .. }))?;
        let WriteSet { mut writes, phase: Phase::Finished { object, reason }, .. } = set else {
            unreachable!("the set was selected by its phase");
        };

        for write in &mut writes {
            self.bytes -= write.bytes;
            match &object {
                Some((object, layout)) => write.place(object, layout),
                None => write.replicate(reason),
            }
        }
        assert!(!self.sets.is_empty() || self.bytes == 0, "only waiting writes are counted");
        Some(writes)
    }
}

#[cfg(test)]
mod tests;
