//! The state of one move at its home.

use storage::Op;

/// The number of sweeps after which a seal is given up.
const SEALED_SWEEPS: u16 = 3;
/// The number of sweeps from each expired seal of a move until its next one. The last value repeats.
/// The delays grow, because every attempt stops the clients of the partition.
const RETRY_SWEEPS: [u16; 5] = [10, 30, 90, 270, 600];
/// The number of sweeps without progress after which a move raises an alarm.
const STALLED_SWEEPS: u32 = 60;

const TOO_FAST: &str = "the partition is written faster than it is copied; slow its producers down";
const SLOW_STEP: &str = "a step does not end; check the disks and the links of both shards";
pub(crate) const SEAL_EXPIRED: &str = "the last step took too long and is repeated at growing \
     intervals; check the leaders, the disks and the links of both shards";

/// The progress of one move. It lasts until the write that ends the move has committed.
#[derive(Debug)]
pub(crate) struct MoveRun {
    pub(crate) stream: [u8; 16],
    pub(crate) stage: MoveStage,
    pub(crate) activity: MoveActivity,
    original: Original,
    /// The end of the copy, as far as the home knows.
    copied: u64,
    /// `true` if the copy cannot adopt further objects.
    pub(crate) needs_records: bool,
    /// The number of sweeps since the move last came closer to its end.
    stalled_sweeps: u32,
    /// The number of seals that were given up.
    expired_seals: usize,
    /// The failure of a step, until a part is stored again.
    pub(crate) problem: Option<String>,
}

/// The phase of the catalog, with the details that are not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MoveStage {
    /// The original accepts writes.
    Copying { sweeps_until_seal: u16 },
    /// New writes wait, but earlier ones can still reach the original.
    Sealed { sweeps_until_expiry: u16 },
    /// The sealed original no longer changes, and ends at the offset `end`.
    Frozen { sweeps_until_expiry: u16, end: u64 },
}

/// The result for which a move waits. Results with the number of another ticket are ignored.
#[derive(Debug)]
pub(crate) enum MoveActivity {
    Idle,
    /// A shard executes a step.
    Stepping {
        ticket: u64,
    },
    /// A write of the catalog is in flight, with these further operations.
    Saving {
        ticket: u64,
        ops: Vec<Op>,
    },
    /// That write has failed, and must be repeated before any step.
    SaveFailed {
        ops: Vec<Op>,
    },
}

/// What the home knows about the offsets of the original.
#[derive(Clone, Copy, Debug)]
enum Original {
    Unread,
    Read {
        /// The end at the first read. Only the records below it are copied at a limited rate,
        /// because the copy could otherwise never catch up.
        backlog_end: u64,
        /// The end at the last read.
        end: u64,
        /// The lowest number of offsets by which the copy has been behind.
        least_behind: u64,
    },
}

impl MoveStage {
    /// The stage of a new move, which is sealed as soon as its copy has caught up.
    pub(crate) const READY_TO_SEAL: Self = Self::Copying { sweeps_until_seal: 0 };
    pub(crate) const NEW_SEAL: Self = Self::Sealed { sweeps_until_expiry: SEALED_SWEEPS };

    pub(crate) fn is_sealed(self) -> bool {
        !matches!(self, Self::Copying { .. })
    }

    pub(crate) fn is_seal_expired(self) -> bool {
        match self {
            Self::Copying { .. } => false,
            Self::Sealed { sweeps_until_expiry } | Self::Frozen { sweeps_until_expiry, .. } => {
                sweeps_until_expiry == 0
            }
        }
    }
}

impl MoveRun {
    pub(crate) fn new(stream: [u8; 16], stage: MoveStage) -> Self {
        Self {
            stream,
            stage,
            activity: MoveActivity::Idle,
            original: Original::Unread,
            copied: 0,
            needs_records: false,
            stalled_sweeps: 0,
            expired_seals: 0,
            problem: None,
        }
    }

    pub(crate) fn copied(&self) -> u64 {
        self.copied
    }

    /// Returns `true` while the records from before the move are copied.
    pub(crate) fn has_backlog(&self) -> bool {
        match self.original {
            Original::Unread => true,
            Original::Read { backlog_end, .. } => self.copied < backlog_end,
        }
    }

    /// Returns `true` if the copy has all records that the original had at the last read.
    pub(crate) fn has_caught_up(&self) -> bool {
        matches!(self.original, Original::Read { end, .. } if self.copied >= end)
    }

    /// Records the end that the original had at a read.
    pub(crate) fn on_read(&mut self, end: u64) {
        match &mut self.original {
            Original::Unread => {
                self.original = Original::Read { backlog_end: end, end, least_behind: u64::MAX };
            }
            Original::Read { end: known_end, .. } => *known_end = end,
        }
    }

    /// Records the new end of the copy.
    pub(crate) fn on_stored(&mut self, copied: u64) {
        let had_backlog = self.has_backlog();
        self.copied = copied;
        self.problem = None;

        let Original::Read { end, least_behind, .. } = &mut self.original else {
            debug_assert!(false, "a part is read before it is stored");
            return;
        };
        let behind = end.saturating_sub(copied);
        if had_backlog || behind < *least_behind {
            *least_behind = behind;
            self.stalled_sweeps = 0;
        }
    }

    /// Records the final end of the original.
    pub(crate) fn on_frozen(&mut self, end: u64) {
        let MoveStage::Sealed { sweeps_until_expiry } = self.stage else {
            debug_assert!(false, "the end of a seal invalidates the ticket of its freeze");
            return;
        };
        self.stage = MoveStage::Frozen { sweeps_until_expiry, end };
    }

    pub(crate) fn on_step_failed(&mut self, problem: String) {
        self.problem = Some(problem);

        // The shard of the original can have a new leader, which has not frozen it.
        if let MoveStage::Frozen { sweeps_until_expiry, .. } = self.stage {
            self.stage = MoveStage::Sealed { sweeps_until_expiry };
        }
    }

    /// Gives up an expired seal, and returns the number of sweeps until the next one.
    pub(crate) fn back_off(&mut self) -> u16 {
        let sweeps_until_seal = RETRY_SWEEPS[self.expired_seals.min(RETRY_SWEEPS.len() - 1)];
        self.expired_seals += 1;
        self.stage = MoveStage::Copying { sweeps_until_seal };
        sweeps_until_seal
    }

    /// Returns the failure that delays the move, for the operator.
    pub(crate) fn last_failure(&self) -> Option<&str> {
        let expiry = (self.expired_seals > 0).then_some(SEAL_EXPIRED);
        self.problem.as_deref().or(expiry)
    }

    /// Counts a sweep. A move that only waits for its turn is not stalled.
    pub(crate) fn sweep(&mut self) {
        let (MoveStage::Copying { sweeps_until_seal: sweeps }
        | MoveStage::Sealed { sweeps_until_expiry: sweeps }
        | MoveStage::Frozen { sweeps_until_expiry: sweeps, .. }) = &mut self.stage;
        *sweeps = sweeps.saturating_sub(1);

        let is_idle = matches!(self.activity, MoveActivity::Idle);
        let waits_for_turn = is_idle && self.problem.is_none() && self.has_backlog();
        if !waits_for_turn {
            self.stalled_sweeps += 1;
        }
    }

    /// Returns the reason if the move has not come closer to its end for a long time.
    pub(crate) fn stall(&self) -> Option<&str> {
        let other_reason = if self.has_backlog() { SLOW_STEP } else { TOO_FAST };
        (self.stalled_sweeps >= STALLED_SWEEPS).then(|| self.last_failure().unwrap_or(other_reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_is_stalled_only_while_it_falls_behind_after_its_backlog() {
        let mut run = MoveRun::new([0; 16], MoveStage::READY_TO_SEAL);
        let mut end = 1_000;
        run.on_read(end);

        for (written, expected) in
            [(20, None), (20, Some(TOO_FAST)), (0, Some(TOO_FAST)), (0, None)]
        {
            for _ in 0..100 {
                end += written;
                run.on_read(end);
                run.on_stored(run.copied + 10);
                run.sweep();
            }
            assert_eq!(run.stall(), expected);
        }
    }

    #[test]
    fn move_whose_seals_expire_backs_off_and_stays_stalled() {
        let mut run = MoveRun::new([0; 16], MoveStage::READY_TO_SEAL);
        let mut sealed_at = Vec::new();

        for second in 0..2_000 {
            run.on_read(second);
            run.on_stored(second);
            if run.stage == MoveStage::READY_TO_SEAL {
                run.stage = MoveStage::NEW_SEAL;
                sealed_at.push(second);
            }
            assert_eq!(run.stall(), (second >= 60).then_some(SEAL_EXPIRED));

            run.sweep();
            if run.stage.is_seal_expired() {
                run.back_off();
            }
        }

        assert_eq!(sealed_at, [0, 13, 46, 139, 412, 1_015, 1_618]);
    }

    #[test]
    fn unanswered_step_stalls_a_move_but_waiting_for_its_turn_does_not() {
        let stepping = MoveActivity::Stepping { ticket: 1 };
        for (activity, expected) in [(MoveActivity::Idle, None), (stepping, Some(SLOW_STEP))] {
            let mut run = MoveRun { activity, ..MoveRun::new([0; 16], MoveStage::READY_TO_SEAL) };
            (0..STALLED_SWEEPS).for_each(|_| run.sweep());
            assert_eq!(run.stall(), expected);
        }
    }

    #[test]
    fn failed_step_repeats_the_freeze_without_extending_the_seal() {
        let mut run = MoveRun::new([0; 16], MoveStage::NEW_SEAL);

        for _ in 0..SEALED_SWEEPS {
            assert!(!run.stage.is_seal_expired());
            run.on_frozen(7);
            run.sweep();
            run.on_step_failed("no leader".to_owned());
            assert!(matches!(run.stage, MoveStage::Sealed { .. }));
        }

        assert!(run.stage.is_seal_expired());
    }
}
