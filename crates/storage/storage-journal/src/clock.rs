//! The engine clock, and the wall clock that the server trusts (ADR 41).
//!
//! Both advance with monotonic time. The trusted wall clock follows every plausible step of the
//! system clock. An implausible step is a *fault*: the trusted clock ignores it until the system
//! clock is corrected, an operator accepts it, or the grace period ends. Only the trusted clock is
//! stored, so a start with a wrong clock does not affect the next start.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use storage::ClockFault;

use crate::options::Options;
use crate::wal::{self, Clocks};

/// The difference up to which the system clock is used without updating the trusted clock.
const DRIFT_MS: u64 = 1_000;

/// The clocks of an open data directory.
#[derive(Debug)]
pub(crate) struct Clock {
    started: Instant,
    /// The engine clock at `started`.
    engine_ms: AtomicI64,
    /// The trusted wall clock at `started`.
    wall_ms: AtomicI64,
    /// `true` while `fault` is set, so that the common case needs no lock.
    is_faulty: AtomicBool,
    fault: Mutex<Option<Fault>>,
    system_clock: fn() -> i64,
    max_downtime_ms: i64,
    grace_period: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Fault {
    since: Instant,
    /// `true` if the clock was wrong at startup, so that the downtime has not been counted.
    is_downtime_unknown: bool,
}

/// The handling of an implausible step of the system clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OnFault {
    /// The step is ignored until the grace period ends.
    Report,
    Accept,
}

impl Clock {
    /// Continues from the clocks that recovery has determined.
    pub(crate) fn new(clocks: Clocks, options: &Options) -> Self {
        let clock = Self {
            started: Instant::now(),
            engine_ms: AtomicI64::new(clocks.engine_ms),
            wall_ms: AtomicI64::new(clocks.wall_ms),
            is_faulty: AtomicBool::new(false),
            fault: Mutex::new(None),
            system_clock: options.wall_clock,
            max_downtime_ms: options.max_downtime_ms(),
            grace_period: options.clock_grace_period,
        };

        clock.check(OnFault::Report);
        if let Some(fault) = &mut *clock.lock() {
            fault.is_downtime_unknown = true;
        }
        clock
    }

    /// Returns the engine clock and the trusted wall clock.
    pub(crate) fn now(&self) -> Clocks {
        let clocks = self.extrapolate();
        let system_ms = (self.system_clock)();
        if system_ms.abs_diff(clocks.wall_ms) <= DRIFT_MS && !self.is_faulty.load(Ordering::Relaxed)
        {
            return Clocks { wall_ms: system_ms, ..clocks };
        }
        self.check(OnFault::Report);
        self.extrapolate()
    }

    /// Returns the current fault of the system clock.
    pub(crate) fn fault(&self) -> Option<ClockFault> {
        self.check(OnFault::Report)
    }

    /// Ends a fault by following the system clock.
    pub(crate) fn accept(&self) {
        self.check(OnFault::Accept);
    }

    fn lock(&self) -> MutexGuard<'_, Option<Fault>> {
        self.fault.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn extrapolate(&self) -> Clocks {
        let passed = i64::try_from(self.started.elapsed().as_millis()).unwrap_or(i64::MAX);
        let now = |start: &AtomicI64| start.load(Ordering::Relaxed).saturating_add(passed);
        Clocks { engine_ms: now(&self.engine_ms), wall_ms: now(&self.wall_ms) }
    }

    /// Compares the system clock with the trusted clock. Returns the fault while an implausible
    /// step is being ignored. Otherwise it follows the system clock and returns `None`.
    fn check(&self, on_fault: OnFault) -> Option<ClockFault> {
        let mut fault = self.lock();
        let skew_ms = (self.system_clock)().saturating_sub(self.extrapolate().wall_ms);

        if wal::is_plausible_step(skew_ms, self.max_downtime_ms) {
            // If the clock was wrong at startup, its correction reveals the downtime. Add that to
            // the engine clock.
            if fault.is_some_and(|fault| fault.is_downtime_unknown) {
                self.engine_ms.fetch_add(skew_ms.max(0), Ordering::Relaxed);
            }
        } else if on_fault == OnFault::Report {
            // The step is implausible. Report it as a fault until the grace period has ended.
            let begin = || Fault { since: Instant::now(), is_downtime_unknown: false };
            let since = fault.get_or_insert_with(begin).since;
            let remaining = self.grace_period.saturating_sub(since.elapsed());
            if !remaining.is_zero() {
                self.is_faulty.store(true, Ordering::Relaxed);
                let remaining_ms = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);
                return Some(ClockFault { skew_ms, remaining_ms });
            }
            tracing::warn!(skew_ms, "the grace period has ended; accepting the system clock");
        }

        // Follow the system clock: its step is plausible, accepted, or has outlasted the grace
        // period.
        self.wall_ms.fetch_add(skew_ms, Ordering::Relaxed);
        *fault = None;
        self.is_faulty.store(false, Ordering::Relaxed);
        None
    }
}
