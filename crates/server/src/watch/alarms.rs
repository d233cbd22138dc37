//! Alarms: what someone should look at, raised and cleared with hysteresis, and their history.
//!
//! A reading says how near its limit something is. At the limit the alarm is raised; it is cleared
//! once the reading was clearly below it several times in a row, so that what sways around its
//! limit is one alarm and not a hundred.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Below this part of the limit a reading is calm.
const CLEAR_RATIO: f64 = 0.9;
/// Calm readings in a row that clear an alarm.
const CLEAR_SAMPLES: u32 = 3;
/// Alarms that are remembered after they were cleared.
const HISTORY: usize = 256;

/// What can be alarming.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmKind {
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

impl AlarmKind {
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
pub struct AlarmSample {
    /// What.
    pub kind: AlarmKind,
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
    pub kind: AlarmKind,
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
    raised: [Option<ActiveAlarm>; AlarmKind::ALL.len()],
    history: VecDeque<Alarm>,
}

#[derive(Debug)]
struct ActiveAlarm {
    alarm: Alarm,
    /// Calm readings since the last one that was not.
    samples_below: u32,
}

impl Alarms {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes readings in, of which each kind has one at most.
    pub fn update(&self, unix_ms: i64, samples: Vec<AlarmSample>) {
        let mut state = self.lock();
        for sample in samples {
            state.update(unix_ms, sample);
        }
    }

    /// Whether this alarm is raised.
    pub fn is_raised(&self, kind: AlarmKind) -> bool {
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
    fn update(&mut self, unix_ms: i64, sample: AlarmSample) {
        let AlarmSample { kind, load, message } = sample;
        let slot = &mut self.raised[kind as usize];
        let Some(raised) = slot else {
            if load >= 1.0 {
                tracing::warn!(alarm = kind.name(), "alarm raised: {message}");
                self.last += 1;
                let (number, cleared_ms) = (self.last, None);
                let alarm = Alarm { number, kind, message, raised_ms: unix_ms, cleared_ms };
                *slot = Some(ActiveAlarm { alarm, samples_below: 0 });
            }
            return;
        };
        raised.samples_below = if load < CLEAR_RATIO { raised.samples_below + 1 } else { 0 };
        if raised.samples_below < CLEAR_SAMPLES {
            return;
        }
        if let Some(ActiveAlarm { mut alarm, .. }) = slot.take() {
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

    fn update(alarms: &Alarms, at: i64, load: f64) -> bool {
        let message = format!("{load}");
        alarms.update(at, vec![AlarmSample { kind: AlarmKind::Memory, load, message }]);
        alarms.is_raised(AlarmKind::Memory)
    }

    #[test]
    fn each_kind_has_the_place_of_its_name() {
        for (slot, (kind, name)) in AlarmKind::ALL.into_iter().enumerate() {
            assert_eq!((kind as usize, kind.name()), (slot, name));
        }
    }

    #[test]
    fn an_alarm_that_sways_around_its_limit_is_raised_once() {
        let alarms = Alarms::default();
        assert!(!update(&alarms, 1, 0.99), "not yet");
        for (at, load) in (2..).zip([1.0, 0.95, 0.8, 0.8, 0.95, 0.8, 1.2, 0.8, 0.8]) {
            assert!(update(&alarms, at, load), "at {at}");
        }
        assert_eq!(alarms.all().len(), 1);
        assert!(!update(&alarms, 11, 0.1), "calm for the third time");
        let all = alarms.all();
        assert_eq!((all[0].raised_ms, all[0].cleared_ms, &*all[0].message), (2, Some(11), "1"));
        assert!(update(&alarms, 12, 3.0));
        assert_eq!(alarms.all().iter().map(|alarm| alarm.number).collect::<Vec<_>>(), [2, 1]);
    }

    #[test]
    fn the_history_is_bounded() {
        let alarms = Alarms::default();
        for at in 0..2_000 {
            update(&alarms, at, if at % 4 == 0 { 2.0 } else { 0.0 });
        }
        assert_eq!(alarms.all().len(), HISTORY);
    }
}
