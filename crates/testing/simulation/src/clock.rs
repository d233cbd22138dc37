//! Virtual time.
//!
//! The journal calls `Instant::now` in many places. This module defines the C function
//! `clock_gettime`, so that those calls return virtual time on the threads of a simulation and the
//! journal needs no switch for tests.

use std::cell::Cell;
use std::time::{Duration, Instant};

use broker_api::Now;
use consensus::simulation::{elapsed, sleep};

/// The Unix time at which every run starts.
const START_MS: i64 = 1_800_000_000_000;
/// The monotonic time at which every run starts.
const UPTIME: Duration = Duration::from_secs(1_000_000);

/// One hour in milliseconds.
pub(crate) const HOUR_MS: i64 = 3_600_000;

/// The clocks of one machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    elapsed: Duration,
    skew_ms: i64,
}

thread_local! {
    static CURRENT: Cell<Option<Reading>> = const { Cell::new(None) };
}

impl Reading {
    pub(crate) fn new(skew_ms: i64) -> Self {
        Self { elapsed: elapsed(), skew_ms }
    }

    /// Makes this the time of the calling thread. Call it before any call into a node.
    pub(crate) fn enter(self) -> Now {
        CURRENT.set(Some(self));
        now()
    }
}

/// Returns the calling thread to real time.
pub(crate) fn leave() {
    CURRENT.set(None);
}

pub(crate) fn now() -> Now {
    Now { instant: Instant::now(), unix_ms: unix_ms() }
}

pub(crate) fn unix_ms() -> i64 {
    CURRENT.get().map_or(START_MS, |at| START_MS + at.skew_ms + at.elapsed.as_millis() as i64)
}

/// Returns the output of a future, or `None` after a span of virtual time.
pub(crate) async fn timeout<T>(limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = sleep(limit) => None,
    }
}

/// Checks a condition ten times per second. Returns `false` if it stays false up to the limit.
pub(crate) async fn wait_until(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let end = elapsed() + limit;
    while !condition() {
        if elapsed() >= end {
            return false;
        }
        sleep(Duration::from_millis(100)).await;
    }
    true
}

/// Replaces the function of the C library in programs that link this crate.
///
/// # Safety
///
/// `time` must be valid for writes.
#[expect(unsafe_code, reason = "the standard library has no other way to replace its clock")]
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    let Some(at) = CURRENT.get().filter(|_| clock == libc::CLOCK_MONOTONIC) else {
        // SAFETY: the system call has the contract of this function.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as libc::c_int;
    };
    let uptime = UPTIME + at.elapsed;
    // SAFETY: the caller guarantees that `time` is valid.
    unsafe {
        (*time).tv_sec = uptime.as_secs() as _;
        (*time).tv_nsec = uptime.subsec_nanos() as _;
    }
    0
}
