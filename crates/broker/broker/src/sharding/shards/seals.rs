//! The partitions that do not serve clients, because they are about to move or have moved (ADR 148).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard};

use storage::{Body, LogId, Op};

use crate::context::tables::table;
use crate::context::write_scope::log_of;

/// The number of sweeps after which requests fail instead of waiting for a sealed partition.
const WAIT_SWEEPS: u8 = 5;
/// The number of sweeps for which late writes are refused after a partition has left.
const LEFT_SWEEPS: u8 = 120;

/// The restriction on a partition in one kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Seal {
    /// New requests wait. Those that have begun can still write.
    Paused,
    /// New requests wait, and the original does not change. Its consumers are not in memory.
    Frozen,
    /// The partition is on another shard now, and the original does not change.
    Left,
}

/// Whether a partition takes requests. A request for several partitions has the highest value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Availability {
    Open,
    Waiting,
    Unavailable,
}

/// Each seal with the number of sweeps that it has lasted.
type SealMap = BTreeMap<LogId, (Seal, u8)>;

#[derive(Debug, Default)]
pub(crate) struct Seals {
    logs: RwLock<SealMap>,
    /// Whether `logs` has an entry, readable without the lock.
    has_any: AtomicBool,
    completed_moves: AtomicU64,
}

/// Keeps the seals from changing while a write is checked and submitted.
pub(crate) struct SealGuard<'a>(RwLockReadGuard<'a, SealMap>);

impl Seals {
    /// Locks the seals, if there are any.
    #[inline]
    pub(crate) fn read(&self) -> Option<SealGuard<'_>> {
        let has_any = super::HAS_SHARDS && self.has_any.load(Ordering::Acquire);
        has_any.then(|| SealGuard(self.logs.read().unwrap_or_else(PoisonError::into_inner)))
    }

    #[inline]
    fn entry(&self, log: LogId) -> Option<(Seal, u8)> {
        self.read()?.0.get(&log).copied()
    }

    pub(crate) fn get(&self, log: LogId) -> Option<Seal> {
        self.entry(log).map(|(seal, _)| seal)
    }

    #[inline]
    pub(crate) fn availability(&self, log: LogId) -> Availability {
        match self.entry(log) {
            None | Some((Seal::Left, _)) => Availability::Open,
            Some((_, ..WAIT_SWEEPS)) => Availability::Waiting,
            Some(_) => Availability::Unavailable,
        }
    }

    pub(crate) fn is_paused(&self, log: LogId) -> bool {
        self.availability(log) != Availability::Open
    }

    /// Returns the number of partitions that this kernel has seen leave their shards.
    pub(crate) fn completed_moves(&self) -> u64 {
        self.completed_moves.load(Ordering::Relaxed)
    }

    fn update(&self, change: impl FnOnce(&mut SealMap)) {
        let mut logs = self.logs.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut logs);
        self.has_any.store(!logs.is_empty(), Ordering::Release);
    }

    /// Sets or removes a seal. All writes that it would refuse have been submitted when this returns.
    pub(crate) fn set(&self, log: LogId, seal: Option<Seal>) {
        self.update(|logs| {
            if seal == Some(Seal::Left) {
                self.completed_moves.fetch_add(1, Ordering::Relaxed);
            }
            match seal {
                Some(seal) => logs.insert(log, (seal, 0)),
                None => logs.remove(&log),
            };
        });
    }

    pub(crate) fn sweep(&self) {
        self.update(|logs| {
            logs.retain(|_, (seal, sweeps)| {
                *sweeps = sweeps.saturating_add(1);
                *seal != Seal::Left || *sweeps < LEFT_SWEEPS
            });
        });
    }
}

impl SealGuard<'_> {
    /// Returns `true` if the copy of a partition would miss the effect of a write.
    pub(crate) fn refuses(&self, ops: &[Op], is_home: bool) -> bool {
        ops.iter().any(|op| match log_of(op).and_then(|log| self.0.get(&log)) {
            None | Some((Seal::Paused, _)) => false,
            Some((Seal::Frozen, _)) if matches!(op, Op::Trim { .. }) => true,
            // A transaction that has moved with its partition must also end in the relay log.
            Some((Seal::Left, _)) if is_home && is_marker(op) => false,
            Some(_) => !is_home || !suits_relay_log(op),
        })
    }
}

fn is_marker(op: &Op) -> bool {
    let Op::Append(append) = op else { return false };
    matches!(&append.body, Body::Batch { producer: Some(producer), .. } if producer.kind.is_marker())
}

/// Returns `true` if an operation remains correct when the original at the home becomes a relay log.
/// The relay forwards the records that the copy lacks, but at other offsets and without their state.
fn suits_relay_log(op: &Op) -> bool {
    if let Op::Append(append) = op {
        let has_conditions = append.rules.as_ref().is_some_and(|rules| {
            rules.expected_end.is_some()
                || rules.expected_subject_end.is_some()
                || rules.expected_last_id.is_some()
                || rules.supersedes.is_some()
        });
        return !has_conditions && !matches!(append.body, Body::Batch { producer: Some(_), .. });
    }
    if let Op::Put { table, .. } | Op::Remove { table, .. } = op {
        return *table == table::RELAY;
    }
    !matches!(op, Op::Delete { .. } | Op::Advance { end: 1.., .. })
}
