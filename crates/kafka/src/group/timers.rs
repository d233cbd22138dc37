//! The deadlines of all groups in one ordered set.
//!
//! Most deadlines only ever move away: each heartbeat moves its member's. So moving one later is
//! noted in the [`Timer`] alone, and the set learns of it when the old deadline rings.

use std::collections::BTreeSet;
use std::time::Instant;

use kafka_codec::Text;

/// What a deadline is about; within one group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TimerKind {
    /// The member was silent for its session timeout.
    Session(Text),
    /// The member id that was given out was not used.
    Pending(Text),
    /// Members that have not joined yet are not waited for any longer.
    Join,
    /// Members that have not synced yet are not waited for any longer.
    Sync,
    /// The group's offsets are looked through.
    Sweep,
}

/// One deadline, kept by its owner.
#[derive(Debug, Default)]
pub(super) struct Timer {
    deadline: Option<Instant>,
    /// What stands in the set: never later than `wanted`.
    armed: Option<Instant>,
}

/// The deadlines of all groups.
#[derive(Debug, Default)]
pub(super) struct Timers {
    set: BTreeSet<(Instant, Text, TimerKind)>,
}

impl Timers {
    /// No deadlines.
    pub(super) const fn new() -> Self {
        Self { set: BTreeSet::new() }
    }

    /// The next deadline; it may turn out to have moved.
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

    /// Sets a deadline, or moves it if it is later than `at`.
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

    /// Takes a deadline back.
    pub(super) fn clear(&mut self, timer: &mut Timer, group: &Text, kind: &TimerKind) {
        timer.deadline = None;
        self.disarm(timer, group, kind);
    }

    fn disarm(&mut self, timer: &mut Timer, group: &Text, kind: &TimerKind) {
        if let Some(armed) = timer.armed.take() {
            self.set.remove(&(armed, group.clone(), kind.clone()));
        }
    }

    /// Takes out the first deadline that has passed. Its owner must be asked with [`Timers::ring`].
    pub(super) fn pop(&mut self, now: Instant) -> Option<(Text, TimerKind)> {
        if self.next()? > now {
            return None;
        }
        self.set.pop_first().map(|(_, group, kind)| (group, kind))
    }

    /// Whether the deadline that was taken out has really passed; else it is armed again.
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
    fn a_deadline_that_moves_away_rings_at_its_last_place_only() {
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
    fn a_deadline_that_comes_nearer_rings_there() {
        let start = Instant::now();
        let group = Text::from("g");
        let mut timers = Timers::default();
        let mut timer = Timer::default();
        timers.set(&mut timer, at(start, 10), &group, &TimerKind::Sync);
        timers.set(&mut timer, at(start, 5), &group, &TimerKind::Sync);
        assert_eq!((timers.set.len(), timers.next()), (1, Some(at(start, 5))));
        timers.set_no_later_than(&mut timer, at(start, 7), &group, &TimerKind::Sync);
        assert_eq!(timers.next(), Some(at(start, 5)), "7 is no later than wanted");
        timers.clear(&mut timer, &group, &TimerKind::Sync);
        assert_eq!(timers.next(), None);
    }
}
