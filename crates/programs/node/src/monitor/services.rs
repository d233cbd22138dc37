//! The alarms of edge sync, mirrors, pipelines and connectors, over all kernels of a server.
//!
//! A *rule* is a pipeline or a connector. A sample's *load* is 0 without a problem, and `FAULT_LOAD`
//! raises its alarm. The glossary in `ARCHITECTURE.md` defines the kernel.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use admin_api::{SiteAlarm, SiteRule, StreamTaskState};
use mirror::{Hub, Site, SyncAlarms};
use security::TenantName;
use service::task::{GapAlarm, TaskAlarm};

use super::{AlarmKind, AlarmSample, Alarms};
use crate::registry::rules::{Rules, has_database_error};
use crate::registry::services::RunningServices;

/// Number of sites that an alarm names.
const SITES_NAMED: usize = 10;
/// The error that a site reports in place of the answer of a database.
const DATABASE_ERROR_FOR_HUB: &str =
    "failed to write to its database; `robust-ctl connector show` at the site has the cause";

/// The services of one kernel. The references are weak, because a closed kernel must be freed.
#[derive(Clone, Debug)]
pub(super) struct WatchedServices {
    hub: Weak<Hub>,
    site: Weak<Site>,
    rules: Weak<Rules>,
    gap_alarm: Weak<GapAlarm>,
}

impl WatchedServices {
    pub(super) fn new(running: &RunningServices) -> Self {
        Self {
            hub: Arc::downgrade(&running.replication.hub),
            site: running.replication.site.as_ref().map(Arc::downgrade).unwrap_or_default(),
            rules: Arc::downgrade(&running.rules),
            gap_alarm: Arc::downgrade(running.context.gap_alarm()),
        }
    }
}

/// The alarms of the rules at the previous sample, each with its text, newest first.
#[derive(Debug, Default)]
pub(super) struct RuleAlarms(Mutex<Vec<(TaskAlarm, String)>>);

impl RuleAlarms {
    /// Moves the new and the changed alarms to the front, because a message names only the first ones.
    fn sort_newest_first(&self, raised: &mut [(TaskAlarm, String)]) {
        let mut previous = self.0.lock().expect("no panic under this lock");
        let ranks: BTreeMap<_, _> = previous.drain(..).zip(0_usize..).collect();
        raised.sort_by_key(|alarm| ranks.get(alarm).copied());
        previous.extend_from_slice(raised);
    }
}

/// Samples the alarms. A recent power loss counts as a gap of unknown size.
pub(super) fn samples(
    kernels: &[WatchedServices],
    rule_alarms: &RuleAlarms,
    power_loss: Option<Instant>,
) -> Vec<AlarmSample> {
    let mut samples = Vec::from(sync_samples(kernels));
    samples.extend(rule_samples(kernels, rule_alarms));
    samples.push(gaps_sample(kernels, power_loss));
    samples
}

/// Passes the rules and the active alarms to the site, if this server is one.
pub(super) fn report_to_hub(kernels: &[WatchedServices], alarms: &Alarms) {
    for kernel in kernels {
        let Some((site, rules)) = kernel.site.upgrade().zip(kernel.rules.upgrade()) else {
            continue;
        };

        let statuses = rules.monitors().into_iter().map(|monitor| {
            let mut status = monitor.status();
            // The hub gets no list of reasons.
            if status.state == StreamTaskState::Running {
                status.error = monitor.missing_fields();
            }
            // The readers of the hub's status need no permission for the records of the site.
            if has_database_error(&status) {
                status.error = Some(DATABASE_ERROR_FOR_HUB.to_owned());
            }
            status
        });
        // A site belongs to the default tenant, so its hub does not see the rules of other tenants.
        let rules = statuses
            .filter(|status| TenantName::from(status.tenant.as_str()).is_default())
            .map(|status| SiteRule {
                name: status.name,
                kind: status.kind,
                state: status.state,
                error: status.error,
            });

        let active = alarms.all().into_iter().filter(|alarm| alarm.cleared_ms.is_none());
        let active = active.map(|alarm| SiteAlarm {
            kind: alarm.kind.name().to_owned(),
            message: alarm.message,
            raised_ms: alarm.raised_ms,
        });
        site.report_conditions(rules.collect(), active.collect());
    }
}

fn sync_alarms(kernels: &[WatchedServices]) -> SyncAlarms {
    let mut all = SyncAlarms::default();
    for kernel in kernels {
        // A kernel stays in the list after it has closed.
        let Some(alarms) = kernel.hub.upgrade().map(|hub| hub.alarms()) else { continue };
        if let Some((name, remedy)) = kernel.site.upgrade().and_then(|site| site.dropping()) {
            all.dropping.push(name);
            all.drop_remedy = Some(remedy);
        }
        all.dropping.extend(alarms.dropping);
        all.silent.extend(alarms.silent);
        all.duplicated.extend(alarms.duplicated);
        all.alarmed.extend(alarms.alarmed);
    }
    all
}

fn sync_samples(kernels: &[WatchedServices]) -> [AlarmSample; 4] {
    let sample = |kind, sites: Vec<String>, problem: &str, remedy: &str| {
        let names = sites[..sites.len().min(SITES_NAMED)].join(", ");
        let (load, message) = match sites.len() {
            0 => (0.0, format!("no sites {problem}")),
            count => (
                AlarmSample::FAULT_LOAD,
                format!("{count} of the sites {problem} ({names}); {remedy}"),
            ),
        };
        AlarmSample { kind, load, message }
    };

    let alarms = sync_alarms(kernels);
    [
        sample(
            AlarmKind::SyncDrops,
            alarms.dropping,
            "dropped records recently",
            alarms
                .drop_remedy
                .as_deref()
                .unwrap_or("see the error and the alarms in `robust-ctl site show`"),
        ),
        sample(
            AlarmKind::DuplicateSite,
            alarms.duplicated,
            "connected from several servers in turn",
            "give each server its own sync.site",
        ),
        sample(
            AlarmKind::SiteSilent,
            alarms.silent,
            "stayed offline for longer than sync.silent_after",
            "check their power and their links, or remove them with `robust-ctl site delete`",
        ),
        sample(
            AlarmKind::SiteAlarm,
            alarms.alarmed,
            "reported alarms of their own",
            "see `robust-ctl site show`",
        ),
    ]
}

fn gaps_sample(kernels: &[WatchedServices], power_loss: Option<Instant>) -> AlarmSample {
    let alarms = kernels.iter().filter_map(|kernel| kernel.gap_alarm.upgrade());
    let mut affected: Vec<String> = alarms.flat_map(|alarm| alarm.copiers()).collect();
    if service::task::is_recent(power_loss.map(Into::into)) {
        affected.push("the streams with the durability async".to_owned());
    }
    let (load, message) = match affected.join(", ") {
        names if names.is_empty() => (0.0, "no stream or copier has a recent gap".to_owned()),
        names => (
            AlarmSample::FAULT_LOAD,
            format!("an unknown number of records can be lost ({names}); see the log"),
        ),
    };
    AlarmSample { kind: AlarmKind::UnknownGaps, load, message }
}

fn rule_samples(kernels: &[WatchedServices], rule_alarms: &RuleAlarms) -> [AlarmSample; 4] {
    /// The number of rules that one alarm names.
    const NAMES_MAX: usize = 16;
    let running = kernels.iter().filter_map(|kernel| kernel.rules.upgrade());
    let mut raised: Vec<_> = running.flat_map(|rules| rules.alarms()).collect();
    rule_alarms.sort_newest_first(&mut raised);

    let sample = |kind, alarm, problem: &str| {
        let rules = raised.iter().filter(|(raised_alarm, _)| *raised_alarm == alarm);
        let mut names: Vec<_> = rules.map(|(_, name)| name.clone()).collect();
        if let further @ 1.. = names.len().saturating_sub(NAMES_MAX) {
            names.truncate(NAMES_MAX);
            names.push(format!("{further} further rules"));
        }
        let (load, message) = match names.join(", ") {
            names if names.is_empty() => (0.0, format!("no rule {problem}")),
            names => {
                (AlarmSample::FAULT_LOAD, format!("a rule {problem} ({names}); see its status"))
            }
        };
        AlarmSample { kind, load, message }
    };
    [
        sample(AlarmKind::RuleFailing, TaskAlarm::Failing, "cannot deliver its records"),
        sample(AlarmKind::RuleDeadLetters, TaskAlarm::DeadLetters, "has many dead letters"),
        sample(AlarmKind::RuleBacklog, TaskAlarm::Backlog, "has a growing backlog"),
        sample(AlarmKind::Silence, TaskAlarm::Silence, "has silent devices or topics"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_alarm_of_a_rule_comes_first_and_stays_there() {
        let alarms = RuleAlarms::default();
        for (names, expected) in [("ab", "ab"), ("abc", "cab"), ("abc", "cab"), ("bcd", "dcb")] {
            let mut raised: Vec<_> =
                names.chars().map(|name| (TaskAlarm::Silence, name.to_string())).collect();
            alarms.sort_newest_first(&mut raised);
            assert_eq!(raised.into_iter().map(|(_, name)| name).collect::<String>(), expected);
        }
    }
}
