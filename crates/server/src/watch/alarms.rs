//! Alarms: what someone should look at, raised and cleared with hysteresis, and their history.
//!
//! A reading says how near its limit something is. At the limit the alarm is raised; it is cleared
//! once the reading was clearly below it several times in a row, so that what sways around its
//! limit is one alarm and not a hundred.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Below this part of the limit a reading is calm.
const CALM: f64 = 0.9;
/// Calm readings in a row that clear an alarm.
const CALM_LOOKS: u32 = 3;
/// Alarms that are remembered after they were cleared.
const HISTORY: usize = 256;

/// What can be alarming.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Little room on the disk of the data folder.
    DiskSpace,
    /// Little room in the memory budget.
    Memory,
    /// Syncs take long.
    SlowSyncs,
    /// A sync has failed: storage takes nothing until the server is started again.
    StoragePoisoned,
    /// A certificate ends soon.
    Certificate,
    /// Few files can be opened.
    OpenFiles,
}

impl Kind {
    /// All kinds with their names, each at its own place.
    pub const ALL: [(Self, &'static str); 6] = [
        (Self::DiskSpace, "disk_space"),
        (Self::Memory, "memory"),
        (Self::SlowSyncs, "slow_syncs"),
        (Self::StoragePoisoned, "storage_poisoned"),
        (Self::Certificate, "certificate"),
        (Self::OpenFiles, "open_files"),
    ];

    /// Its name, for metrics, log and API.
    pub const fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

/// How near its limit something is.
#[derive(Clone, Debug)]
pub struct Reading {
    /// What.
    pub kind: Kind,
    /// 1 = at the limit, more = beyond.
    pub load: f64,
    /// The same in words, for whoever is alarmed.
    pub message: String,
}

/// An alarm that is or was raised.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alarm {
    /// Its number; it only grows.
    pub number: u64,
    /// What is alarming.
    pub kind: Kind,
    /// What was found when it was raised.
    pub message: String,
    /// When, in milliseconds since 1970.
    pub raised_ms: i64,
    /// When it was cleared, if it was.
    pub cleared_ms: Option<i64>,
}

/// The alarms of a node.
#[derive(Debug, Default)]
pub struct Alarms(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last: u64,
    /// By the place of their kind.
    raised: [Option<Raised>; Kind::ALL.len()],
    history: VecDeque<Alarm>,
}

#[derive(Debug)]
struct Raised {
    alarm: Alarm,
    /// Calm readings since the last one that was not.
    calm: u32,
}

impl Alarms {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes readings in, of which each kind has one at most.
    pub fn look(&self, unix_ms: i64, readings: Vec<Reading>) {
        let mut state = self.lock();
        for reading in readings {
            state.take(unix_ms, reading);
        }
    }

    /// Whether this alarm is raised.
    pub fn is_raised(&self, kind: Kind) -> bool {
        self.lock().raised[kind as usize].is_some()
    }

    /// The raised ones and the last ones that were cleared, the latest first.
    pub fn all(&self) -> Vec<Alarm> {
        let state = self.lock();
        let raised = state.raised.iter().flatten().map(|raised| &raised.alarm);
        let mut all: Vec<Alarm> = raised.chain(&state.history).cloned().collect();
        all.sort_unstable_by_key(|alarm| Reverse(alarm.number));
        all
    }
}

impl State {
    fn take(&mut self, unix_ms: i64, reading: Reading) {
        let Reading { kind, load, message } = reading;
        let place = &mut self.raised[kind as usize];
        let Some(raised) = place else {
            if load >= 1.0 {
                tracing::warn!(alarm = kind.name(), "alarm raised: {message}");
                self.last += 1;
                let (number, cleared_ms) = (self.last, None);
                let alarm = Alarm { number, kind, message, raised_ms: unix_ms, cleared_ms };
                *place = Some(Raised { alarm, calm: 0 });
            }
            return;
        };
        raised.calm = if load < CALM { raised.calm + 1 } else { 0 };
        if raised.calm < CALM_LOOKS {
            return;
        }
        if let Some(Raised { mut alarm, .. }) = place.take() {
            tracing::info!(alarm = kind.name(), "alarm cleared: {message}");
            alarm.cleared_ms = Some(unix_ms);
            self.history.push_back(alarm);
            if self.history.len() > HISTORY {
                self.history.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn look(alarms: &Alarms, at: i64, load: f64) -> bool {
        let message = format!("{load}");
        alarms.look(at, vec![Reading { kind: Kind::Memory, load, message }]);
        alarms.is_raised(Kind::Memory)
    }

    #[test]
    fn each_kind_has_the_place_of_its_name() {
        for (place, (kind, name)) in Kind::ALL.into_iter().enumerate() {
            assert_eq!((kind as usize, kind.name()), (place, name));
        }
    }

    #[test]
    fn an_alarm_that_sways_around_its_limit_is_raised_once() {
        let alarms = Alarms::default();
        assert!(!look(&alarms, 1, 0.99), "not yet");
        for (at, load) in (2..).zip([1.0, 0.95, 0.8, 0.8, 0.95, 0.8, 1.2, 0.8, 0.8]) {
            assert!(look(&alarms, at, load), "at {at}");
        }
        assert_eq!(alarms.all().len(), 1);
        assert!(!look(&alarms, 11, 0.1), "calm for the third time");
        let all = alarms.all();
        assert_eq!((all[0].raised_ms, all[0].cleared_ms, &*all[0].message), (2, Some(11), "1"));
        assert!(look(&alarms, 12, 3.0));
        assert_eq!(alarms.all().iter().map(|alarm| alarm.number).collect::<Vec<_>>(), [2, 1]);
    }

    #[test]
    fn the_history_is_bounded() {
        let alarms = Alarms::default();
        for at in 0..2_000 {
            look(&alarms, at, if at % 4 == 0 { 2.0 } else { 0.0 });
        }
        assert_eq!(alarms.all().len(), HISTORY);
    }
}
