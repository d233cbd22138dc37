//! Limits the backlogs of offline sessions while the disk is nearly full, and names them (ADR 39).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::{SHARE_OF_FREE, Tenants};

use super::alarms::{AlarmKind, AlarmSample, Alarms};

/// The number of polls for which the free space must last at its current rate of use.
const POLLS_AHEAD: u64 = 30;
/// The time for which the alarm outlasts its cause, because a drop ends that within seconds.
const ALARM_DURATION: Duration = Duration::from_secs(600);
/// Number of sessions that the alarm names.
const SESSIONS_NAMED: usize = 10;

/// The state between two polls.
#[derive(Debug, Default)]
pub(super) struct OfflineBacklogs {
    free_before: u64,
    was_nearly_full: bool,
    names: BTreeSet<String>,
    named_at: Option<Instant>,
}

impl OfflineBacklogs {
    /// Handles a sample of the free and the total bytes of the disk. While the disk is nearly full,
    /// the backlog of an offline session is limited to a quarter of the disk, and an alarm names
    /// the sessions that exceed the limit.
    pub(super) fn poll(
        &mut self,
        (free, size): (u64, u64),
        kernels: &[Arc<Tenants>],
        alarms: &Alarms,
    ) {
        let used_since_last_poll = self.free_before.saturating_sub(free);
        self.free_before = free;

        // With several tenants, each can hold only `SHARE_OF_FREE` times the free space. The part
        // that a tenant can therefore never fill does not count as free.
        let has_several_tenants = kernels.iter().any(|tenants| tenants.count() > 1);
        let unusable_bytes = if has_several_tenants { size / (SHARE_OF_FREE + 1) } else { 0 };
        let nearly_full = is_nearly_full(
            free.saturating_sub(unusable_bytes),
            size - unusable_bytes,
            used_since_last_poll,
        );

        // The first poll at which the disk has room again lifts the limit.
        let was_nearly_full = std::mem::replace(&mut self.was_nearly_full, nearly_full);
        if nearly_full || was_nearly_full {
            let max_backlog_bytes = nearly_full.then_some(size / 4);
            for tenants in kernels {
                tenants.limit_offline_sessions(max_backlog_bytes, &mut |name| {
                    self.announce(name, alarms);
                });
            }
        }

        self.clear_expired_alarm(alarms);
    }

    /// Clears the alarm once no session has been reported for `ALARM_DURATION`.
    fn clear_expired_alarm(&mut self, alarms: &Alarms) {
        if self.named_at.is_some_and(|named_at| named_at.elapsed() > ALARM_DURATION) {
            self.named_at = None;
            self.names.clear();
            report(alarms, 0.0, "no offline session loses messages".to_owned());
        }
    }

    fn announce(&mut self, name: String, alarms: &Alarms) {
        self.named_at = Some(Instant::now());
        if self.names.len() < SESSIONS_NAMED && self.names.insert(name) {
            let names: Vec<&str> = self.names.iter().map(String::as_str).collect();
            let message = format!(
                "the disk is nearly full, so offline sessions that pin more than a quarter of it \
                 lose their oldest messages ({}); reconnect their clients, or run `robust-ctl \
                 session delete`",
                names.join(", ")
            );
            report(alarms, AlarmSample::FAULT_LOAD, message);
        }
    }
}

fn report(alarms: &Alarms, load: f64, message: String) {
    let sample = AlarmSample { kind: AlarmKind::SessionDrops, load, message };
    alarms.update(driver::read_clocks().unix_ms, vec![sample]);
}

/// Returns `true` if less than a tenth of a disk is free, or if its second half is about to be used up.
/// `used` is the number of bytes that were taken since the previous poll.
fn is_nearly_full(free: u64, size: u64, used: u64) -> bool {
    free < used.saturating_mul(POLLS_AHEAD).clamp(size / 10, size / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_nearly_full_earlier_when_it_fills_quickly() {
        assert!(is_nearly_full(99, 1_000, 0) && !is_nearly_full(100, 1_000, 1));
        assert!(is_nearly_full(400, 1_000, 20) && !is_nearly_full(500, 1_000, 400));
        assert!(!is_nearly_full(0, 0, 0), "some file systems report no size");
    }
}
