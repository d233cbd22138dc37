//! The timers of all groups in one ordered set.
//!
//! Most deadlines only move later, for example with each heartbeat. Postponing a deadline therefore
//! updates only the [`Timer`], and the set is corrected when the old deadline fires.

use std::collections::BTreeSet;
use std::time::Instant;

use kafka_codec::Text;

/// Identifies a timer within a group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TimerKind {
    /// The session timeout of a member.
    Session(Text),
    /// The time limit for a pending member to join.
    Pending(Text),
    /// The time limit for a member of a consumer group to revoke partitions.
    Revocation(Text),
    /// The end of the join phase.
    Join,
    /// The time limit for members to send SyncGroup.
    Sync,
    /// The periodic check for expired offsets.
    Sweep,
    /// The next attempt to store the membership after a refused write.
    StoreRetry,
}

/// The state of one timer, stored by its owner.
#[derive(Debug, Default)]
pub(super) struct Timer {
    deadline: Option<Instant>,
    /// The time under which the timer is in the set. It is never later than `deadline`.
    armed: Option<Instant>,
}

impl Timer {
    /// Returns `true` if the timer has a deadline.
    pub(super) fn is_set(&self) -> bool {
        self.deadline.is_some()
    }
}

/// The timers of all groups.
#[derive(Debug, Default)]
pub(super) struct Timers {
    set: BTreeSet<(Instant, Text, TimerKind)>,
}

impl Timers {
    /// Creates an empty set.
    pub(super) const fn new() -> Self {
        Self { set: BTreeSet::new() }
    }

    /// Returns the earliest time in the set. That timer may have been postponed since.
    pub(super) fn next(&self) -> Option<Instant> {
        self.set.first().map(|(at, _, _)| *at)
    }

    /// Sets or moves a deadline.
    pub(super) fn set(&mut self, timer: &mut Timer, at: Instant, group: &Text, kind: &TimerKind) {
        timer.deadline = Some(at);
        if timer.armed.is_none_or(|armed| armed > at) {
            self.disarm(timer, group, kind);
            timer.armed = Some(at);
            self.set.insert((at, group.clone(), kind.clone()));
        }
    }

    /// Sets the deadline to `at` unless the timer already has an earlier deadline.
    pub(super) fn set_no_later_than(
        &mut self,
        timer: &mut Timer,
        at: Instant,
        group: &Text,
        kind: &TimerKind,
    ) {
        if timer.deadline.is_none_or(|deadline| deadline > at) {
            self.set(timer, at, group, kind);
        }
    }

    /// Cancels a timer.
    pub(super) fn clear(&mut self, timer: &mut Timer, group: &Text, kind: &TimerKind) {
        timer.deadline = None;
        self.disarm(timer, group, kind);
    }

    fn disarm(&mut self, timer: &mut Timer, group: &Text, kind: &TimerKind) {
        if let Some(armed) = timer.armed.take() {
            self.set.remove(&(armed, group.clone(), kind.clone()));
        }
    }

    /// Removes the first entry that is due. The caller must pass its timer to [`Timers::fire`].
    pub(super) fn pop(&mut self, now: Instant) -> Option<(Text, TimerKind)> {
        if self.next()? > now {
            return None;
        }
        self.set.pop_first().map(|(_, group, kind)| (group, kind))
    }

    /// Returns `true` if a popped timer has expired. A postponed timer is inserted again instead.
    pub(super) fn fire(
        &mut self,
        timer: &mut Timer,
        now: Instant,
        group: &Text,
        kind: &TimerKind,
    ) -> bool {
        timer.armed = None;
        match timer.deadline {
            Some(deadline) if deadline > now => {
                self.set(timer, deadline, group, kind);
                false
            }
            Some(_) => {
                timer.deadline = None;
                true
            }
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    #[test]
    fn postponed_timer_fires_only_at_its_last_deadline() {
        let start = Instant::now();
        let group = Text::from("g");
        let mut timers = Timers::default();
        let mut timer = Timer::default();
        timers.set(&mut timer, at(start, 10), &group, &TimerKind::Join);
        for second in 11..1000 {
            timers.set(&mut timer, at(start, second), &group, &TimerKind::Join);
        }
        assert_eq!((timers.set.len(), timers.next()), (1, Some(at(start, 10))));
        assert_eq!(timers.pop(at(start, 9)), None);
        assert_eq!(timers.pop(at(start, 10)), Some((group.clone(), TimerKind::Join)));
        assert!(!timers.fire(&mut timer, at(start, 10), &group, &TimerKind::Join));
        assert_eq!(timers.next(), Some(at(start, 999)));
        assert!(timers.pop(at(start, 999)).is_some());
        assert!(timers.fire(&mut timer, at(start, 999), &group, &TimerKind::Join));
        assert_eq!(timers.next(), None);
    }

    #[test]
    fn advanced_timer_fires_at_the_earlier_deadline() {
        let start = Instant::now();
        let group = Text::from("g");
        let mut timers = Timers::default();
        let mut timer = Timer::default();
        timers.set(&mut timer, at(start, 10), &group, &TimerKind::Sync);
        timers.set(&mut timer, at(start, 5), &group, &TimerKind::Sync);
        assert_eq!((timers.set.len(), timers.next()), (1, Some(at(start, 5))));
        timers.set_no_later_than(&mut timer, at(start, 7), &group, &TimerKind::Sync);
        assert_eq!(timers.next(), Some(at(start, 5)), "the existing deadline is earlier than 7");
        timers.clear(&mut timer, &group, &TimerKind::Sync);
        assert_eq!(timers.next(), None);
    }
}
