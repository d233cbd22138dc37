//! Recognizes a clock that has stepped back, on this server or on a site (ADR 112).

use serde::{Deserialize, Serialize};
use service::task::InputRecord;

/// Maximum time by which an event time can be ahead of the server's clock. One record from the far
/// future would otherwise make all further records of its group late.
const CLOCK_SKEW_MS_MAX: i64 = 60_000;
/// The difference between two readings of a clock up to which they do not count as a step.
const JITTER_MS: i64 = 100;

/// The steps of the server's clock.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClockSteps {
    /// The time that the clock has lost by its steps. Devices may not have followed them.
    behind_ms: i64,
    /// The time from which the clock has last stepped back.
    last_from_ms: Option<i64>,
}

impl ClockSteps {
    /// Compares the wall clock with the time that it would show without a step.
    pub(crate) fn observe(&mut self, expected_ms: i64, now_ms: i64) {
        let back_ms = expected_ms - now_ms;
        if back_ms.abs() > JITTER_MS {
            self.behind_ms = (self.behind_ms + back_ms).max(0);
        }
        if back_ms > JITTER_MS {
            self.last_from_ms = Some(expected_ms);
        }
    }

    /// Returns the highest event time that is plausible.
    pub(crate) fn latest_event_ms(self, now_ms: i64) -> i64 {
        now_ms.saturating_add(self.behind_ms + CLOCK_SKEW_MS_MAX)
    }
}

/// The clocks that have given the records of one group their timestamps. Most groups need none.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct GroupClock {
    /// The [`ClockSteps::last_from_ms`] for which the windows have started again.
    #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
    restarted_for: Option<i64>,
    /// The site and the timestamp of the last record that a site has uploaded.
    #[serde(rename = "s", default, skip_serializing_if = "Option::is_none")]
    site: Option<(String, i64)>,
}

impl GroupClock {
    /// Registers a record. Returns `true` if it is late because a clock has stepped back.
    pub(crate) fn observe(
        clock: &mut Option<Box<Self>>,
        steps: ClockSteps,
        input: &InputRecord,
        is_late: bool,
    ) -> bool {
        let timestamp_ms = input.record.timestamp_ms;
        if let Some(site) = site_of(input) {
            let previous =
                clock.get_or_insert_default().site.replace((site.to_owned(), timestamp_ms));
            if previous.is_some_and(|(name, ms)| {
                name == site && ms.saturating_sub(timestamp_ms) > JITTER_MS
            }) {
                return is_late;
            }
        }
        let step =
            steps.last_from_ms.filter(|ms| is_late && timestamp_ms <= ms + CLOCK_SKEW_MS_MAX);
        step.is_some_and(|ms| clock.get_or_insert_default().restarted_for.replace(ms) != Some(ms))
    }

    /// Returns the memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        size_of::<Self>() + self.site.as_ref().map_or(0, |(name, _)| name.len())
    }
}

/// Returns the site that has uploaded a record, unless newer records have overtaken it.
fn site_of(input: &InputRecord) -> Option<&str> {
    let mut tokens = input.subject.tokens();
    let is_backlog = || input.record.headers.iter().any(|header| header.name == "Sync-Backlog");
    tokens.next().filter(|first| *first == b"sites" && !is_backlog())?;
    std::str::from_utf8(tokens.next()?).ok()
}
