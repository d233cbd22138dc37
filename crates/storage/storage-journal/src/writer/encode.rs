//! Encodes the steps of a write plan as the frames of a group.

use storage::state::mutation::{Mutation, Payload};
use storage::state::planner::{Plan, PlanStep};
use storage::{Op, WriteMode};

use crate::format::entry;
use crate::format::frame::{FrameError, FrameKind};
use crate::format::group::GroupBuilder;
use crate::format::tier_rows::ObjectRow;
use crate::read_state::{CommittedBatch, ReadState};

/// The size in bytes at which a new META frame is started.
const META_BYTES: usize = 1 << 20;
/// Smaller batches are not sorted, because a flush copies them anyway.
const GROUPED_BYTES_MIN: usize = 1 << 10;

/// A plan step with the position and length of its frame within the group.
#[derive(Debug)]
pub(crate) struct EncodedStep {
    pub(crate) step: PlanStep,
    pub(crate) start: usize,
    pub(crate) length: usize,
}

/// Adds the rows of the staged objects that the placeholders of a plan name, so that no state has a
/// placeholder without the row of its object (ADR 176).
#[inline]
pub(crate) fn add_staged_rows(plan: &mut Plan, read_state: &ReadState) {
    if plan.placeholders.is_empty() {
        return;
    }

    let tier = read_state.tier().expect("only an engine with an object tier stages batches");
    for object in tier.staged.note_planned(&plan.placeholders) {
        let Op::Put { table, key, value } = ObjectRow::staged(object).put() else {
            unreachable!("a row is stored with `Op::Put`");
        };
        let row = Mutation::Row { table: table.into(), key, value: Some(value) };
        plan.steps.push(PlanStep::Mutation(row));
    }
}

/// Estimates the length of the frames for `steps`. The estimate is usually a little too high.
pub(crate) fn estimate_bytes(steps: &[PlanStep]) -> usize {
    const STEP_BYTES: usize = 256;
    const RECORD_BYTES: usize = 16;
    const REFERENCE_BYTES: usize = 24;
    let content = |step: &PlanStep| {
        let PlanStep::Batch { meta, payload, .. } = step else { return 0 };
        let records: usize = match payload {
            Payload::Client(batch) => batch.len(),
            // The addition leaves room for the subjects.
            Payload::Records(records) => {
                records.iter().map(|record| record.tail.len() * 9 / 8 + RECORD_BYTES).sum()
            }
        };
        records + meta.targets.len() * REFERENCE_BYTES
    };
    steps.iter().map(|step| STEP_BYTES + content(step)).sum()
}

/// Sorts consecutive batches by log, so that a reader of one log finds them side by side. A batch
/// with queue references keeps its place, because a queue gets those of all logs in order.
fn group_by_log(steps: &mut [PlanStep]) {
    let movable_log = |step: &PlanStep| match step {
        PlanStep::Batch { meta, payload: Payload::Client(batch), .. }
            if batch.len() >= GROUPED_BYTES_MIN && meta.targets.is_empty() =>
        {
            Some(meta.log)
        }
        PlanStep::Batch { .. } | PlanStep::Mutation(_) => None,
    };
    for batches in steps.split_mut(|step| movable_log(step).is_none()) {
        batches.sort_by_key(movable_log);
    }
}

/// Appends the frames for `steps` to a group, and adds each step to `framed` with the position and
/// length of its frame. Independent steps can change their order.
///
/// # Errors
///
/// Returns [`FrameError`] if a frame is too long.
pub(crate) fn encode_steps(
    group: &mut GroupBuilder,
    mut steps: Vec<PlanStep>,
    framed: &mut Vec<EncodedStep>,
) -> Result<(), FrameError> {
    group_by_log(&mut steps);
    framed.reserve(steps.len());
    let mut steps = steps.into_iter().peekable();
    let mut frame_body = Vec::new();

    while let Some(step) = steps.next() {
        let start = group.length();
        match &step {
            // A batch of a log in memory has no frame.
            PlanStep::Batch { volatile: true, .. } => {
                framed.push(EncodedStep { step, start, length: 0 })
            }
            PlanStep::Batch { meta, payload, .. } => {
                push_frame(group, FrameKind::Data, 1, |out| {
                    entry::put_batch(out, meta, |out| payload.write(out, meta.base));
                })?;
                framed.push(EncodedStep { step, start, length: group.length() - start });
            }
            // Consecutive mutations share one frame, whose length counts for the first of them.
            PlanStep::Mutation(first) => {
                frame_body.clear();
                entry::put_mutation(&mut frame_body, first);
                let mut entries = 1;
                let mut following = Vec::new();
                while frame_body.len() < META_BYTES
                    && let Some(next) = steps.next_if(is_mutation)
                {
                    if let PlanStep::Mutation(mutation) = &next {
                        entry::put_mutation(&mut frame_body, mutation);
                    }
                    entries += 1;
                    following.push(EncodedStep { step: next, start, length: 0 });
                }

                push_frame(group, FrameKind::Meta, entries, |out| {
                    out.extend_from_slice(&frame_body)
                })?;
                framed.push(EncodedStep { step, start, length: group.length() - start });
                framed.append(&mut following);
            }
        }
    }
    Ok(())
}

/// Returns the batches of a group for the tail cache, and takes their payloads out of the steps.
pub(crate) fn committed_batches<'a>(
    steps: &mut [EncodedStep],
    group: &'a [u8],
) -> Vec<CommittedBatch<'a>> {
    let batches = steps.iter_mut().filter_map(|EncodedStep { step, start, .. }| {
        let PlanStep::Batch { meta, payload, volatile: false } = step else { return None };
        let submitted = match payload {
            Payload::Client(bytes) => Some(std::mem::take(bytes)),
            Payload::Records(_) => None,
        };
        let written = entry::payload_of(group.get(*start..)?)?;
        Some(CommittedBatch { log: meta.log, base: meta.base, written, submitted })
    });
    batches.collect()
}

/// Appends a frame that has no flags and no extensions.
#[inline]
fn push_frame(
    group: &mut GroupBuilder,
    kind: FrameKind,
    entries: u32,
    body: impl FnOnce(&mut Vec<u8>),
) -> Result<(), FrameError> {
    group.push(kind, 0, entries, |_| {}, body).map(drop)
}

/// Returns `true` if recovery has the same result without a step of a group that needs no fsync. It
/// empties a log in memory up to the end of its lease, and a new lease needs an fsync.
pub(crate) fn is_transient(step: &PlanStep) -> bool {
    match step {
        PlanStep::Batch { volatile, .. } => *volatile,
        PlanStep::Mutation(Mutation::Log(row)) => {
            row.mode == WriteMode::Memory && !row.dropped && row.next < row.lease
        }
        PlanStep::Mutation(_) => false,
    }
}

fn is_mutation(step: &PlanStep) -> bool {
    match step {
        PlanStep::Mutation(_) => true,
        PlanStep::Batch { .. } => false,
    }
}
