//! Determines which offsets the unreadable parts of the WAL contained.
//!
//! If a log has a batch after the loss, its lost offsets are the gap before that batch. If the
//! checkpoint covers the loss, it gives the end of the log. Otherwise the end is unknown, and the
//! log skips more offsets than the lost bytes could have held, so that none is reused.

use hashbrown::HashMap;
use storage::state::State;
use storage::state::mutation::{BatchMeta, LogRow, Mutation};
use storage::{LogId, Offset, WriteMode};

use super::Findings;
use crate::format::entry;
use crate::format::frame::{Frame, FrameKind};
use crate::format::group::ALIGN;
use crate::wal::BatchLocation;
use crate::wal::recovery::RecoveredGroup;
use crate::writer::LEASE;

/// An upper bound on the records per stored byte. Even a compressed record takes about one byte,
/// because its offset delta differs from that of all others.
const RECORDS_PER_BYTE: u64 = 2;

/// What replay has seen of one log.
#[derive(Clone, Copy, Debug)]
struct Progress {
    /// The offset after the last batch that was found.
    end: Offset,
    /// The end of the log in the checkpoint.
    checkpoint_end: Offset,
    /// The index in `Losses::losses` of the first loss after that batch, if there is one.
    next_loss: usize,
}

/// An unreadable part of the WAL.
#[derive(Debug)]
struct Loss {
    file: String,
    /// An upper bound on the lost bytes that the checkpoint does not cover.
    bytes: u64,
}

/// Tracks the losses of one replay.
#[derive(Debug)]
pub(super) struct Losses {
    logs: HashMap<LogId, Progress>,
    losses: Vec<Loss>,
}

impl Losses {
    /// Starts from the state of the checkpoint.
    pub(super) fn new(state: &State<BatchLocation>) -> Self {
        let progress = |log| {
            let offsets = state.unflushed_offsets(log);
            (log, Progress { end: offsets.start, checkpoint_end: offsets.end, next_loss: 0 })
        };
        Self { logs: state.logs().into_iter().map(progress).collect(), losses: Vec::new() }
    }

    /// Records a loss at the current position. `bytes` is 0 if the checkpoint covers it.
    pub(super) fn add(&mut self, file: &str, bytes: u64) {
        self.losses.push(Loss { file: file.to_owned(), bytes });
    }

    /// Returns `true` if the checkpoint does not cover a loss, which can then include any table row.
    pub(super) fn can_include_rows(&self) -> bool {
        self.losses.iter().any(|loss| loss.bytes > 0)
    }

    /// Reports the gaps before the batches of a group that has been replayed.
    pub(super) fn observe(&mut self, group: &RecoveredGroup, findings: &mut Findings) {
        for frame in &group.frames {
            if frame.kind == FrameKind::Meta {
                self.track_created_logs(frame);
            } else if let Ok(batch) = entry::batch(frame, group.clock_ms) {
                self.observe_batch(&batch, findings);
            }
        }
    }

    /// Starts to track the logs that a metadata frame creates.
    fn track_created_logs(&mut self, frame: &Frame) {
        let next_loss = self.losses.len();
        for mutation in entry::mutations(frame).unwrap_or_default() {
            if let Mutation::Log(row) = mutation {
                self.logs.entry(row.log).or_insert(Progress {
                    end: row.first,
                    checkpoint_end: 0,
                    next_loss,
                });
            }
        }
    }

    /// Reports the gap before a batch if a loss explains it, and advances the batch's log.
    fn observe_batch(&mut self, batch: &BatchMeta, findings: &mut Findings) {
        let next_loss = self.losses.len();
        // If the log is unknown, its creation was lost. Start it at zero, because any loss so
        // far can have contained its batches.
        let unknown = Progress { end: 0, checkpoint_end: 0, next_loss: 0 };
        let log = self.logs.entry(batch.log).or_insert(unknown);
        if let Some(loss_since_last_batch) = self.losses.get(log.next_loss) {
            findings.lose(&loss_since_last_batch.file, batch.log, log.end..batch.base);
        }
        log.end = log.end.max(batch.last + 1);
        log.next_loss = next_loss;

        // The batch also advances each queue that references it.
        for target in &batch.targets {
            let empty = Progress { end: 0, checkpoint_end: 0, next_loss };
            let queue = self.logs.entry(target.queue).or_insert(empty);
            queue.end = queue.end.max(target.queue_offset + 1);
            queue.next_loss = next_loss;
        }
    }

    /// Reports the losses at the ends of the logs, and completes the state.
    pub(super) fn finish(self, state: &mut State<BatchLocation>, findings: &mut Findings) {
        let mut logs: Vec<_> = self.logs.into_iter().collect();
        logs.sort_unstable_by_key(|(log, _)| *log);

        // The batches that the checkpoint counts and the replay has not found are certainly lost.
        for (log, progress) in &logs {
            if let Some(loss) = self.losses.get(progress.next_loss)
                && state.has_missing_batches(*log)
            {
                findings.lose(&loss.file, *log, progress.end..progress.checkpoint_end);
            }
        }
        state.reconcile();

        for (log, progress) in logs {
            let later_losses = self.losses.get(progress.next_loss..).unwrap_or_default();
            skip_unknown_offsets(state, log, progress, later_losses, findings);
        }
        state.finish_replay();

        // Report the records that queues reference but that no longer exist. It is unknown which
        // loss contained them, so name the first.
        if let Some(loss) = self.losses.first() {
            for (log, offset) in state.missing_references() {
                findings.lose(&loss.file, log, offset..offset + 1);
            }
        }
    }
}

/// Advances a log past all offsets that it can have used in the `losses` after its last batch.
fn skip_unknown_offsets(
    state: &mut State<BatchLocation>,
    log: LogId,
    progress: Progress,
    losses: &[Loss],
    findings: &mut Findings,
) {
    // Skip nothing if the checkpoint covers all of these losses (`bytes` is 0), because the end of
    // the log is then known.
    let Some(loss) = losses.iter().find(|loss| loss.bytes > 0) else { return };
    // The replay can have deleted the log.
    let Some(row) = state.row(log) else { return };

    let bytes: u64 = losses.iter().map(|loss| loss.bytes).sum();
    let end = row.next.max(row.lease);
    match row.mode {
        // This log writes no records, only a lease that reserves offsets. Extend the lease as if
        // each lost group had renewed it. The end of the replay then skips the leased offsets.
        WriteMode::Memory => {
            let lease = end + bytes.div_ceil(ALIGN) * LEASE;
            state.apply(&Mutation::Log(LogRow { lease, ..row }));
        }
        WriteMode::Async | WriteMode::Durable => {
            let next = end + bytes * RECORDS_PER_BYTE + LEASE;
            state.apply(&Mutation::Log(LogRow { next, ..row }));
            let skipped = progress.end.max(progress.checkpoint_end)..next;
            findings.skip(&loss.file, log, skipped);
        }
    }
}
