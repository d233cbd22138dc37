//! Recognizes a clock that has stepped back, on this server or on a site (ADR 112).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use service::task::InputRecord;

/// Maximum time by which an event time can be ahead of the server's clock. One record from the far
/// future would otherwise make all further records of its group late.
const CLOCK_SKEW_MS_MAX: i64 = 60_000;
/// The difference between two readings of a clock up to which they do not count as a step.
const JITTER_MS: i64 = 100;
/// Maximum length of the name of a site whose clock is observed, in bytes.
const SITE_NAME_BYTES_MAX: usize = 64;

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
    /// For each site, the timestamp of its last record, and whether its clock has stepped back.
    #[serde(rename = "s", default, skip_serializing_if = "BTreeMap::is_empty")]
    sites: BTreeMap<String, (i64, bool)>,
}

/// The treatment of a record that is late because a clock has stepped back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepRemedy {
    /// The windows of the group start again.
    Restart,
    /// The record counts in the current window, because other sites keep the time of the group.
    UseCurrentWindow,
}

impl GroupClock {
    /// Registers a record. Returns a remedy if it is late because a clock has stepped back.
    pub(crate) fn observe(
        clock: &mut Option<Box<Self>>,
        steps: ClockSteps,
        input: &InputRecord,
        is_late: bool,
    ) -> Option<StepRemedy> {
        let timestamp_ms = input.record.timestamp_ms;
        if let Some(site) = site_of(input)
            && let Some(remedy) =
                clock.get_or_insert_default().observe_site(site, timestamp_ms, is_late)
        {
            return Some(remedy);
        }

        // A step of the server's clock restarts the windows of a group only once.
        let step_from_ms = steps.last_from_ms?;
        if !is_late || timestamp_ms > step_from_ms + CLOCK_SKEW_MS_MAX {
            return None;
        }
        let previous = clock.get_or_insert_default().restarted_for.replace(step_from_ms);
        if previous == Some(step_from_ms) { None } else { Some(StepRemedy::Restart) }
    }

    /// Notes the timestamp of a site's record. Returns a remedy if that site's clock is behind.
    fn observe_site(&mut self, site: &str, timestamp_ms: i64, is_late: bool) -> Option<StepRemedy> {
        let sites = &mut self.sites;
        let is_behind = is_late
            && sites.get(site).is_some_and(|(last_ms, was_behind)| {
                *was_behind || last_ms.saturating_sub(timestamp_ms) > JITTER_MS
            });

        let is_shared = sites.len() > 1;
        // After a restart of the windows, the site is no longer behind them.
        sites.insert(site.to_owned(), (timestamp_ms, is_behind && is_shared));
        if !is_behind {
            return None;
        }

        // Do not restart windows that other sites share, because their clocks can be right.
        Some(if is_shared { StepRemedy::UseCurrentWindow } else { StepRemedy::Restart })
    }

    /// Returns the estimated memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        /// The first node of the map, and an entry with its name.
        const MAP_BYTES: usize = 320;
        const SITE_BYTES: usize = 80 + SITE_NAME_BYTES_MAX;
        size_of::<Self>() + self.sites.len().min(1) * MAP_BYTES + self.sites.len() * SITE_BYTES
    }
}

/// Returns the site that has uploaded a record, unless newer records have overtaken it.
fn site_of(input: &InputRecord) -> Option<&str> {
    let mut tokens = input.subject.tokens();
    let is_backlog = || input.record.headers.iter().any(|header| header.name == "Sync-Backlog");
    if tokens.next()? != b"sites" || is_backlog() {
        return None;
    }
    std::str::from_utf8(tokens.next().filter(|name| name.len() <= SITE_NAME_BYTES_MAX)?).ok()
}

#[cfg(test)]
mod tests {
    use model::record::Record;
    use model::subject::Subject;

    use super::*;

    #[test]
    fn site_that_steps_back_follows_the_other_sites_of_its_group() {
        let mut clock = None;
        let mut observe = |site: &str, timestamp_ms, is_late| {
            let subject = Subject::from_canonical(format!("sites/{site}/t").into()).unwrap();
            let record = Record { timestamp_ms, ..Record::default() };
            let input = InputRecord { partition: 0, epoch: 0, offset: 0, subject, record };
            GroupClock::observe(&mut clock, ClockSteps::default(), &input, is_late)
        };
        assert_eq!(observe("a", 9_000, false), None);
        for timestamp_ms in [1_000, 2_000] {
            assert_eq!(observe("b", 9_000 + timestamp_ms, false), None);
            assert_eq!(observe("a", timestamp_ms, true), Some(StepRemedy::UseCurrentWindow));
        }
        assert_eq!(observe("b", 12_000, true), None, "its clock has not stepped back");
    }
}
