//! Virtual time.
//!
//! This module defines the C function `clock_gettime`, so the product needs no
//! switch for tests. Each thread has its own time, so tests can run in parallel. The simulation
//! uses this clock too.

use std::cell::Cell;
use std::time::Duration;

/// The Unix time at which every test starts.
const START: Duration = Duration::from_secs(1_800_000_000);
/// The monotonic time at which every test starts.
const UPTIME: Duration = Duration::from_secs(1_000_000);

thread_local! {
    /// The time since the start of the test, or `None` on a thread that uses real time.
    static ELAPSED: Cell<Option<Duration>> = const { Cell::new(None) };
    /// The error of the wall clock in milliseconds.
    static SKEW_MS: Cell<i64> = const { Cell::new(0) };
}

/// Switches the calling thread to virtual time, unless it already uses it.
pub(crate) fn enter() {
    set_elapsed(elapsed());
}

pub(crate) fn elapsed() -> Duration {
    ELAPSED.get().unwrap_or_default()
}

pub(crate) fn set_elapsed(elapsed: Duration) {
    ELAPSED.set(Some(elapsed));
}

/// Sets the time since the start and the error of the wall clock, for a caller with its own scheduler.
pub fn set_clocks(elapsed: Duration, skew_ms: i64) {
    set_elapsed(elapsed);
    SKEW_MS.set(skew_ms);
}

/// Returns the calling thread to real time.
pub fn use_real_clocks() {
    ELAPSED.set(None);
    SKEW_MS.set(0);
}

/// Returns the virtual time in milliseconds since the Unix epoch.
pub fn unix_ms() -> i64 {
    (START + elapsed()).as_millis() as i64 + SKEW_MS.get()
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
    let reading = match (clock, ELAPSED.get()) {
        (libc::CLOCK_MONOTONIC, Some(elapsed)) => UPTIME + elapsed,
        (libc::CLOCK_REALTIME, Some(_)) => Duration::from_millis(unix_ms().unsigned_abs()),
        // SAFETY: the system call has the contract of this function.
        _ => return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as libc::c_int,
    };

    // SAFETY: the caller guarantees that `time` is valid.
    unsafe {
        (*time).tv_sec = reading.as_secs() as _;
        (*time).tv_nsec = reading.subsec_nanos() as _;
    }
    0
}
