//! The problems that one node knows, and the alarms that follow from them (ADR 173).
//!
//! Each [`Source`] regularly replaces all of its problems. Those that have lasted long enough, and that
//! no user has silenced or acknowledged, are grouped by their tenant, kind and cause. Each group is one
//! alarm.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use admin_api::{Alarm, AlarmEnd, AlarmKind, Cause, Health, ObjectRef, Problem};
use model::log_throttle::LogThrottle;
use tokio::sync::watch;

use super::alarm_kinds::depends_on_leader;
use super::alarm_log::LoggedEvents;
use super::suppressions::Suppressions;

/// The time within which the samples reflect a change of a leader.
const LEADER_CHANGE_MS: u64 = 10_000;
/// Maximum number of cleared alarms in the history. These limits let a report fit in one frame.
const HISTORY: usize = 128;
/// Maximum number of active alarms of one source.
const ALARMS_MAX: usize = 300;
/// Maximum number of alarms of one tenant and kind. The last one also covers all further causes.
const CAUSES_MAX: usize = 8;
/// Maximum number of objects that one alarm lists, and that all alarms of a source list together.
const LISTED_MAX: usize = 100;
const LISTED_BY_SOURCE_MAX: usize = 1_000;
/// The number of objects that a cleared alarm and a published change list.
pub(super) const LISTED_IN_HISTORY: usize = 10;

/// A part of the server that finds problems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The disk, the memory and the other resources of this node, and its last stop.
    Node,
    /// The nodes, shards and replicas of the cluster.
    Cluster,
    /// The standby cluster.
    Standby,
    /// The schedule of the backups.
    Backups,
    /// Rules, sites, mirrors and agents.
    Services,
    /// The clients and subjects that pipelines watch for silence.
    Watches,
    /// The consumers of all protocols, and the queues.
    Readers,
}

/// The problems and the alarms of a node.
#[derive(Debug, Default)]
pub struct Alarms {
    state: Mutex<State>,
    updated: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct State {
    last_number: u64,
    problems: BTreeMap<Source, Vec<Problem>>,
    active: BTreeMap<Source, Vec<Alarm>>,
    history: VecDeque<Alarm>,
    /// The time of the last [`Alarms::note_leader_change`].
    leader_changed_ms: Option<i64>,
    /// `None` until shard 0 has sent them.
    suppressions: Option<Arc<Suppressions>>,
    /// `None` until shard 0 has sent them.
    logged: Option<LoggedEvents>,
}

impl Alarms {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the problems of a source. The source must repeat the call every few seconds, because
    /// the alarms also depend on the time.
    pub fn update(&self, unix_ms: i64, source: Source, mut problems: Vec<Problem>) {
        problems.iter_mut().for_each(shorten);
        let mut state = self.lock();
        state.problems.insert(source, problems);
        state.derive_alarms(unix_ms, source);
        self.updated.send_replace(());
    }

    /// Like [`Self::update`], for a source that does not know when its problems have begun.
    pub fn observe(&self, unix_ms: i64, source: Source, found: Vec<(ObjectRef, Cause)>) {
        self.update(unix_ms, source, self.with_times(unix_ms, source, found));
    }

    /// Adds the time at which the source has first reported each cause, or else `unix_ms`.
    pub fn with_times(
        &self,
        unix_ms: i64,
        source: Source,
        found: Vec<(ObjectRef, Cause)>,
    ) -> Vec<Problem> {
        let state = self.lock();
        let known = state.problems.get(&source).into_iter().flatten();
        let known: BTreeMap<_, _> = known.map(|old| ((&old.object, old.kind()), old)).collect();

        let with_time = |(object, cause)| {
            let mut problem = Problem { object, cause, since_ms: unix_ms };
            shorten(&mut problem);
            let old = known.get(&(&problem.object, problem.kind()));
            let since_ms = old.filter(|old| continues(old, &problem)).map(|old| old.since_ms);
            Problem { since_ms: since_ms.unwrap_or(unix_ms), ..problem }
        };
        found.into_iter().map(with_time).collect()
    }

    /// Returns the health of this node. A crash counts until it is acknowledged.
    pub fn health_of_node(&self, unix_ms: i64, node: &ObjectRef) -> Health {
        let state = self.lock();
        let suppressions = state.suppressions.clone().unwrap_or_default();
        let is_current = |problem: &Problem| {
            matches!(suppressions.reason_for(problem, unix_ms), None | Some(AlarmEnd::Silenced))
        };

        let sources = [Source::Cluster, Source::Node, Source::Backups];
        let problems = sources.iter().filter_map(|source| state.problems.get(source)).flatten();
        let problems = problems.chain(state.logged.iter().flat_map(|logged| &logged.of_nodes));
        Health::worst(problems.filter(|problem| problem.object == *node && is_current(problem)))
    }

    /// Returns the last silences and acknowledgements that shard 0 has sent.
    pub fn suppressions(&self) -> Option<Arc<Suppressions>> {
        self.lock().suppressions.clone()
    }

    /// Replaces the silences and the acknowledgements, and applies them at once.
    pub fn set_suppressions(&self, unix_ms: i64, suppressions: Arc<Suppressions>) {
        let mut state = self.lock();
        let is_first = state.suppressions.replace(suppressions).is_none();
        for source in state.problems.keys().copied().collect::<Vec<_>>() {
            state.derive_alarms(unix_ms, source);
        }

        // These alarms were raised only because the node did not know about their silences yet.
        if is_first {
            state.history.retain(|alarm| alarm.end.is_none());
        }
        self.updated.send_replace(());
    }

    /// Returns the losses and crashes that shard 0 has last sent, or `None` before its first answer.
    pub fn logged_events(&self) -> Option<LoggedEvents> {
        self.lock().logged.clone()
    }

    /// Replaces the losses and crashes that only the log of shard 0 knows.
    pub fn set_logged_events(&self, events: LoggedEvents) {
        self.lock().logged = Some(events);
    }

    /// Notes that a shard loses or changes its leader. The next samples can then miss a cause that
    /// continues, so an alarm that they end is forgotten, and not listed as cleared.
    pub fn note_leader_change(&self, unix_ms: i64) {
        self.lock().leader_changed_ms = Some(unix_ms);
    }

    /// Returns a receiver that is notified after each round of samples.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.updated.subscribe()
    }

    /// Returns `true` if an alarm of this kind is active.
    pub fn is_raised(&self, kind: AlarmKind) -> bool {
        let state = self.lock();
        let earlier = state.logged.iter().flat_map(|logged| &logged.earlier);
        state.active.values().flatten().chain(earlier).any(|alarm| alarm.kind == kind.name())
    }

    /// Returns the active alarms, and the recently cleared ones that are wanted, newest first. They
    /// have no node.
    pub fn list(&self, mut wants_cleared: impl FnMut(&Alarm) -> bool) -> Vec<Alarm> {
        let state = self.lock();
        let cleared = state.history.iter().filter(|alarm| wants_cleared(alarm));
        let mut all: Vec<Alarm> = state.active.values().flatten().chain(cleared).cloned().collect();
        all.sort_unstable_by_key(|alarm| Reverse(alarm.number));
        all
    }
}

/// Cuts off the texts of a problem whose length a user can choose.
fn shorten(problem: &mut Problem) {
    let ObjectRef { name, parent, .. } = &mut problem.object;
    for text in std::iter::once(name).chain(parent) {
        text.truncate(text.floor_char_boundary(ObjectRef::NAME_BYTES_MAX));
    }
    problem.cause.shorten();
}

/// Groups the problems that need an alarm. The groups of the default tenant come first.
fn group<'a>(
    problems: &'a [Problem],
    suppressions: &Suppressions,
    unix_ms: i64,
) -> Vec<Vec<&'a Problem>> {
    let mut by_kind = BTreeMap::<_, BTreeMap<_, Vec<&Problem>>>::new();
    for problem in problems {
        if problem.is_alarming(unix_ms) && suppressions.reason_for(problem, unix_ms).is_none() {
            let causes = by_kind.entry((&problem.object.tenant, problem.kind())).or_default();
            causes.entry(problem.cause_key()).or_default().push(problem);
        }
    }

    let mut groups: Vec<Vec<&Problem>> = Vec::new();
    for causes in by_kind.into_values() {
        for (index, mut members) in causes.into_values().enumerate() {
            // A sentence names only the first objects, and the newest are the news.
            members.sort_by_key(|problem| Reverse(problem.since_ms));
            match groups.last_mut() {
                Some(last) if index >= CAUSES_MAX => last.extend(members),
                Some(_) | None => groups.push(members),
            }
        }
    }
    groups
}

/// Returns the alarms for some problems, without numbers and times.
fn describe(problems: &[Problem], suppressions: &Suppressions, unix_ms: i64) -> Vec<Alarm> {
    static WARNINGS: LogThrottle = LogThrottle::new(1);

    let mut groups = group(problems, suppressions, unix_ms);
    if groups.len() > ALARMS_MAX && WARNINGS.admit(unix_ms).is_some() {
        let count = groups.len();
        tracing::warn!(
            "only {ALARMS_MAX} of {count} alarms are raised; see the health of the objects"
        );
    }
    groups.truncate(ALARMS_MAX);

    let listed_max = (LISTED_BY_SOURCE_MAX / groups.len().max(1)).min(LISTED_MAX);
    let alarm_of = |members: Vec<&Problem>| {
        let listed = members.iter().take(listed_max).map(|problem| (*problem).clone());
        Alarm::of(listed.collect(), members.len() as u64)
    };
    groups.into_iter().map(alarm_of).collect()
}

impl State {
    /// Raises, updates and clears the alarms of a source, so that they match its problems.
    fn derive_alarms(&mut self, unix_ms: i64, source: Source) {
        let suppressions = self.suppressions.clone().unwrap_or_default();
        let mut current = describe(&self.problems[&source], &suppressions, unix_ms);
        let mut previous = self.active.remove(&source).unwrap_or_default();

        // An alarm continues if its cause does, or else if one of its objects now has another cause.
        // An error whose text varies would otherwise clear and raise an alarm each time.
        let relations: [fn(&Alarm, &Alarm) -> bool; 2] =
            [Alarm::has_same_cause, Alarm::shares_object];
        for is_related in relations {
            for alarm in current.iter_mut().filter(|alarm| alarm.number == 0) {
                if let Some(index) = previous.iter().position(|old| is_related(old, alarm)) {
                    let old = previous.swap_remove(index);
                    alarm.number = old.number;
                    alarm.raised_ms = old.raised_ms;
                }
            }
        }

        for alarm in previous {
            let end = self.end_of(&alarm, source, &suppressions, unix_ms);
            self.clear(unix_ms, Alarm { end, ..alarm });
        }
        for alarm in current.iter_mut().filter(|alarm| alarm.number == 0) {
            tracing::warn!(
                alarm = alarm.kind.as_str(),
                "alarm raised: {} {}",
                alarm.message,
                alarm.remedy
            );
            self.last_number += 1;
            alarm.number = self.last_number;
            alarm.raised_ms = unix_ms;
        }
        self.active.insert(source, current);
    }

    /// Returns the reason why an alarm has ended, unless its cause has.
    fn end_of(
        &self,
        alarm: &Alarm,
        source: Source,
        suppressions: &Suppressions,
        unix_ms: i64,
    ) -> Option<AlarmEnd> {
        let first = alarm.problems().next()?;
        // A source can have dropped a loss that has expired.
        if first.has_expired(unix_ms) {
            return Some(AlarmEnd::Expired);
        }

        let is_same = |it: &&Problem| it.object == first.object && it.kind() == first.kind();
        suppressions.reason_for(self.problems[&source].iter().find(is_same)?, unix_ms)
    }

    /// Returns `true` if the cause of an alarm can continue although this node no longer sees it.
    fn can_miss_cause(&self, unix_ms: i64, alarm: &Alarm) -> bool {
        let kind = alarm.known_kind();
        // Another node reports these causes, and forgets them for a while when it restarts.
        if matches!(
            kind,
            Some(AlarmKind::ReplicaFault | AlarmKind::ClockSkew | AlarmKind::SlowNode)
        ) {
            return true;
        }

        let is_recent =
            self.leader_changed_ms.is_some_and(|ms| unix_ms.abs_diff(ms) < LEADER_CHANGE_MS);
        // A new leader is what really ends the cause of `shard_leader`.
        is_recent && depends_on_leader(alarm) && kind != Some(AlarmKind::ShardLeader)
    }

    /// Moves an alarm that has ended to the history, unless its cause may only be hidden.
    fn clear(&mut self, unix_ms: i64, mut alarm: Alarm) {
        let kind = alarm.kind.as_str();
        if alarm.end.is_none() && self.can_miss_cause(unix_ms, &alarm) {
            tracing::info!(alarm = kind, "alarm unconfirmed: {}", alarm.message);
            return;
        }

        tracing::info!(alarm = kind, "alarm cleared: {}", alarm.message);
        alarm.cleared_ms = Some(unix_ms);
        alarm.objects.truncate(LISTED_IN_HISTORY);
        self.history.push_back(alarm);
        if self.history.len() > HISTORY {
            self.history.pop_front();
        }
    }
}

/// Returns `true` if a problem is the same as an earlier one with its object and its kind of alarm.
fn continues(old: &Problem, new: &Problem) -> bool {
    match (&old.cause, &new.cause) {
        // In a rolling restart, one node after the other is down for a moment.
        (Cause::StandbyNodeFailed { node: old, .. }, Cause::StandbyNodeFailed { node, .. }) => {
            old == node
        }
        // A loss with other figures is a new one.
        (old, cause) => !new.kind().is_event() || old == cause,
    }
}

#[cfg(test)]
mod tests;
