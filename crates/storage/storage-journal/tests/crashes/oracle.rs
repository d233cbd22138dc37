//! The oracle of the crash tests, which tracks the states that the engine may be in.
//!
//! After a crash, the engine must be in the state that some prefix of the submitted writes
//! produces. That prefix must contain every write that was acknowledged as durable. An offset that
//! was visible once must never hold a different record.

use std::collections::BTreeMap;

use bytes::Bytes;
use storage::suite::{Model, Shutdown};
use storage::{Committed, Engine, LogId, Offset, SubmitError, WriteBatch, WriteMode};

/// `Ok`, or a description of the violation.
pub(crate) type CheckResult = Result<(), String>;

/// The result of one write.
pub(crate) type Outcome = Result<Committed, SubmitError>;

/// The acknowledged and observed state of one history.
#[derive(Clone, Debug)]
pub(crate) struct Oracle {
    /// The allowed states: the last durable state, then the state after each later group. One
    /// candidate can hold several models that look identical but differ in their producer state.
    candidates: Vec<Vec<Model>>,
    /// The index of the last acknowledged candidate. A process kill must not lose it.
    promised: usize,
    /// The states after groups whose write or fsync failed. They are invisible until the next
    /// startup, which may or may not recover them.
    in_doubt: Vec<Vec<Model>>,
    /// `true` if unsynced data may have been lost since the engine was last opened.
    lossy: bool,
    /// Every record that has ever been visible.
    shown: BTreeMap<(LogId, Offset), Option<Bytes>>,
    /// The highest end offset that was observed for each log.
    ends: BTreeMap<LogId, Offset>,
}

/// The disk faults that fired during a commit, which permit certain errors.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskFaults {
    /// The disk was full.
    pub(crate) full: bool,
    /// An operation failed or the process crashed.
    pub(crate) failed: bool,
}

/// The outcome of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupOutcome {
    /// The group was committed, except for writes that were rejected individually.
    Done,
    /// The disk was full and no write was committed.
    Full,
    /// The engine is poisoned.
    Poisoned,
}

impl Oracle {
    /// Creates the oracle for an empty directory.
    pub(crate) fn new() -> Self {
        Self {
            candidates: vec![vec![Model::default()]],
            promised: 0,
            in_doubt: Vec::new(),
            lossy: false,
            shown: BTreeMap::new(),
            ends: BTreeMap::new(),
        }
    }

    /// Returns the models of the current state.
    pub(crate) fn now(&self) -> &[Model] {
        self.candidates.last().expect("there is always a state")
    }

    /// Returns one current model, for generating further writes.
    pub(crate) fn model(&self) -> Model {
        self.now().first().expect("a candidate has a state").clone()
    }

    /// Records that all acknowledged writes are durable.
    pub(crate) fn durable(&mut self) {
        self.candidates = vec![self.now().to_vec()];
        self.promised = 0;
    }

    /// Records that unsynced data may have been lost.
    pub(crate) fn mark_lossy(&mut self) {
        self.lossy = true;
    }

    /// Checks that a freshly opened engine is in an allowed state, and continues from that state.
    pub(crate) fn check_recovered(&mut self, engine: &dyn Engine, clean: bool) -> CheckResult {
        self.candidates.append(&mut self.in_doubt);
        let first = if self.lossy { 0 } else { self.promised };
        let mut observed = None;
        let mut found = Vec::new();
        for mut model in self.candidates.iter().skip(first).flatten().rev().cloned() {
            model.stop(engine, if clean { Shutdown::Clean } else { Shutdown::Unclean });
            match model.difference(engine) {
                None => found.push(model),
                Some(difference) => observed = observed.or(Some(difference)),
            }
        }
        let count = self.candidates.len() - first;
        let observed = observed.unwrap_or_default();
        let model = found.first().cloned();
        let model = model.ok_or(format!(
            "none of {count} allowed states matches; the newest differs by: {observed}"
        ))?;
        for log in model.logs() {
            let end = engine.bounds(log).map_or(0, |bounds| bounds.end);
            let given = self.ends.get(&log).copied().unwrap_or_default();
            if end < given {
                return Err(format!("{log:?} continues at {end}, but had already reached {given}"));
            }
        }
        self.record_visible(&model)?;
        self.candidates = vec![found];
        self.promised = 0;
        self.lossy = false;
        Ok(())
    }

    /// Checks the results of a group against the current models.
    ///
    /// `before` is the outcome of the previous group in the same pipeline.
    pub(crate) fn check_group(
        &mut self,
        writes: &[WriteBatch],
        results: &[Outcome],
        before: GroupOutcome,
        faults: DiskFaults,
    ) -> Result<GroupOutcome, String> {
        let base = if before == GroupOutcome::Poisoned { self.in_doubt.last() } else { None };
        let base = base.map_or(self.now(), Vec::as_slice);
        let states: Vec<_> =
            base.iter().map(|model| Fold::of(model.clone(), writes, results)).collect();
        let full = results.contains(&Err(SubmitError::Full));
        let in_doubt = results.contains(&Err(SubmitError::InDoubt));
        let poisoned = in_doubt || results.contains(&Err(SubmitError::Poisoned));
        // A failure before anything is written is reported like a full disk.
        let excused = faults.full || faults.failed;
        if full && !excused || poisoned && !faults.failed {
            return Err(format!("got {results:?} on a healthy disk"));
        }
        // A lost group may only report `Full`, `Poisoned` or `InDoubt`. Any other rejection would
        // reveal state that may be lost too.
        let lost = |observed: &Outcome| {
            matches!(
                observed,
                Err(SubmitError::Full | SubmitError::Poisoned | SubmitError::InDoubt)
            )
        };
        if poisoned && results.iter().all(lost) {
            // A group that was rejected with `Poisoned` must not be found by recovery.
            if in_doubt && (self.in_doubt.is_empty() || before == GroupOutcome::Poisoned) {
                self.in_doubt.push(states.into_iter().map(|state| state.done).collect());
            }
            return Ok(GroupOutcome::Poisoned);
        }
        if full && results.iter().all(|result| *result == FULL) {
            return Ok(GroupOutcome::Full);
        }
        let (good, bad): (Vec<_>, Vec<_>) = states.into_iter().partition(|state| state.fits);
        if good.is_empty() {
            let wanted = bad.first().map(|state| &state.expected);
            return Err(format!("got {results:?}, expected {wanted:?}"));
        }
        if before == GroupOutcome::Poisoned {
            // The group contains only rejections, which were planned on top of a lost group.
            return Ok(before);
        }
        let waits = good.iter().any(|state| state.waits);
        self.candidates.push(good.into_iter().map(|state| state.done).collect());
        self.promised = self.candidates.len() - 1;
        for model in self.now().to_vec() {
            self.record_visible(&model)?;
        }
        if waits {
            self.durable();
        }
        Ok(GroupOutcome::Done)
    }

    /// Checks that the engine's visible state matches a current model.
    pub(crate) fn check(&mut self, engine: &dyn Engine) -> CheckResult {
        let observed: Vec<_> = self.now().iter().map(|model| model.difference(engine)).collect();
        let fits: Vec<_> = observed.iter().map(Option::is_none).collect();
        if !fits.contains(&true) {
            return Err(format!("before the crash: {observed:?}"));
        }
        let mut fits = fits.into_iter();
        let now = self.candidates.last_mut().expect("there is always a state");
        now.retain(|_| fits.next().expect("one for each"));
        Ok(())
    }

    /// Records the visible records, which must not contradict earlier ones.
    fn record_visible(&mut self, model: &Model) -> CheckResult {
        for (log, offset, value) in model.records() {
            let before = self.shown.entry((log, offset)).or_insert_with(|| value.clone());
            if *before != value {
                return Err(format!("{log:?} {offset} was {before:?} and is {value:?}"));
            }
        }
        for (log, end) in model.ends() {
            let observed = self.ends.entry(log).or_default();
            *observed = (*observed).max(end);
        }
        Ok(())
    }
}

const FULL: Outcome = Err(SubmitError::Full);

/// Copies a write. The type does not implement `Clone`, to prevent accidental copies.
pub(crate) fn copy(write: &WriteBatch) -> WriteBatch {
    WriteBatch { ops: write.ops.clone(), mode: write.mode }
}

/// The effect of a group on a model, given the results that the engine returned.
struct Fold {
    /// The expected result of each write.
    expected: Vec<Outcome>,
    /// The model after the writes that did not fail on a full disk.
    done: Model,
    /// `true` if the actual results match the model.
    fits: bool,
    /// `true` if at least one write completes only after an fsync.
    waits: bool,
}

impl Fold {
    fn of(model: Model, writes: &[WriteBatch], results: &[Outcome]) -> Self {
        let mut planned = model.clone();
        let expected = planned.apply_together(writes);
        let mut done = model;
        let taken = writes.iter().zip(results).filter(|(_, observed)| **observed != FULL);
        let (taken, observed): (Vec<_>, Vec<_>) =
            taken.map(|(write, observed)| (copy(write), observed.clone())).unzip();
        let answers = done.apply_together(&taken);
        let fits = writes.len() == results.len() && answers == observed;
        let waits = taken.iter().zip(&answers).any(|(write, answer)| match answer {
            Ok(_) => done.waits(write),
            // The state that a rejection reveals is durable before the rejection is reported.
            Err(_) => write.mode == WriteMode::Durable,
        });
        Self { expected, done, fits, waits }
    }
}
