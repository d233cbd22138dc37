//! Derives the problems of a pipeline or connector from samples of its status.

use std::time::Duration;

use admin_api::{Cause, StreamTaskState, StreamTaskStatus};
use tokio::time::Instant;

/// The time without an error that ends a failure. A task can run briefly in each retry.
const RECOVERY_MS: i64 = 5_000;
/// The number of consecutive refused records that show that the destination is at fault.
const REFUSED_RECORDS: usize = 3;
/// The number of recent records among which the dead letters are counted.
const RECENT_RECORDS: f64 = 100.0;
/// The share and the number of dead letters that together raise an alarm.
const LETTERS_SHARE: f64 = 0.25;
const LETTERS_MIN: f64 = 5.0;
/// The time after the last dead letter at which that alarm ends without further records.
const LETTERS_TIME: Duration = Duration::from_secs(3_600);
/// The time for which a backlog can grow without an alarm.
const GROWING_TIME: Duration = Duration::from_secs(300);
/// The age of the oldest record up to which a backlog is ignored.
const BACKLOG_AGE: Duration = Duration::from_secs(60);

/// The cause that stands for the answer of a database.
const DATABASE_ERROR: &str = "its database has answered with an error, which its status shows";

/// Returns `true` if the error of a task can be the answer of a database, which can quote a record.
pub fn has_database_error(status: &StreamTaskStatus) -> bool {
    const DATABASE_SINKS: [&str; 3] = ["postgres_sink", "clickhouse_sink", "influxdb_sink"];
    status.state == StreamTaskState::Retrying && DATABASE_SINKS.contains(&status.kind.as_str())
}

/// The reason why the data of a running task does not arrive, as its recent records show.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Rejecting {
    /// Most records become dead letters with this reason.
    DeadLetters(String),
    /// The records lack the fields that this text describes.
    FieldsMissing(String),
}

/// The number of records whose batches have ended since the last sample, and the dead letters among them.
///
/// The counters of the status cannot replace this, because a task raises them at different times. A sample
/// between those times would count a dead letter again as a success.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Completed {
    pub(super) records: f64,
    pub(super) letters: f64,
}

/// A period in which a backlog has not fallen clearly.
#[derive(Clone, Copy, Debug)]
struct Growth {
    since: Instant,
    first: u64,
    peak: u64,
}

/// The observations from which the problems of a task follow. All times are in Unix milliseconds.
#[derive(Debug, Default)]
pub(super) struct Symptoms {
    /// The cause of the current error, if more than its text is known.
    pub(super) failure: Option<Cause>,
    /// The number of consecutive records that the destination refuses.
    pub(super) refused: usize,
    /// The time for which the task collects records on purpose.
    pub(super) intended_delay: Duration,
    /// The reason of the last dead letter.
    pub(super) letter_reason: String,
    /// The time of the last gap of unknown size.
    pub(super) gap_ms: Option<i64>,
    /// The number of records that were removed before the task read them, and the time of the last.
    pub(super) lost: Option<(u64, i64)>,
    previously_sent: u64,
    failing_since_ms: Option<i64>,
    last_failure_ms: i64,
    rejecting_since_ms: Option<i64>,
    growing_since_ms: Option<i64>,
    recent_records: f64,
    recent_letters: f64,
    last_letter_at: Option<Instant>,
    growth: Option<Growth>,
}

/// Notes whether a condition has a cause now, and returns that with the start of the condition.
fn track(since_ms: &mut Option<i64>, cause: Option<Cause>, now_ms: i64) -> Option<(Cause, i64)> {
    *since_ms = cause.is_some().then(|| since_ms.unwrap_or(now_ms));
    cause.zip(*since_ms)
}

impl Symptoms {
    /// Takes a sample, and returns the cause and the time of each problem, the worst one first.
    pub(super) fn sample(
        &mut self,
        status: &StreamTaskStatus,
        completed: Completed,
        rejecting: Option<Rejecting>,
        now: Instant,
        now_ms: i64,
    ) -> Vec<(Cause, i64)> {
        // An error counts from the last record that was sent.
        if status.sent > self.previously_sent {
            self.failing_since_ms = None;
        }
        self.previously_sent = status.sent;
        let failure = self.failure_cause(status);
        if failure.is_some() {
            self.last_failure_ms = now_ms;
            self.failing_since_ms.get_or_insert(now_ms);
        } else if now_ms - self.last_failure_ms >= RECOVERY_MS {
            self.failing_since_ms = None;
        }
        let failure = failure.zip(self.failing_since_ms);

        let is_frequent = self.has_many_letters(completed, now);
        let rejection = match rejecting {
            Some(Rejecting::DeadLetters(reason)) => {
                Some(Cause::DeadLetters { reason, is_frequent })
            }
            Some(Rejecting::FieldsMissing(reason)) => Some(Cause::FieldsMissing { reason }),
            None => is_frequent
                .then(|| Cause::DeadLetters { reason: self.letter_reason.clone(), is_frequent }),
        };
        let rejection = track(&mut self.rejecting_since_ms, rejection, now_ms);

        // The backlog of a task that fails is only the effect of that failure.
        let is_slow = self.is_growing(status, now) && failure.is_none();
        let growth =
            is_slow.then(|| Cause::BacklogGrowing { records: status.backlog.unwrap_or(0) });
        let growth = track(&mut self.growing_since_ms, growth, now_ms);

        // The checks above update their state, so they also run for a paused task.
        let is_paused = status.state == StreamTaskState::Paused;
        let current = if is_paused { [None, None, None] } else { [failure, rejection, growth] };
        let lost = self.lost.map(|(records, ms)| {
            (Cause::RecordsLost { records, is_lower_bound: false, topic: None }, ms)
        });
        let gap = self.gap_ms.map(|ms| (Cause::UnknownGap, ms));
        current.into_iter().chain([lost, gap]).flatten().collect()
    }

    fn failure_cause(&self, status: &StreamTaskStatus) -> Option<Cause> {
        let error = status.error.as_ref()?;
        // The first refused records can be at fault themselves.
        let is_certain = |cause: &&Cause| {
            !matches!(cause, Cause::RecordsRefused { .. }) || self.refused >= REFUSED_RECORDS
        };
        if let Some(cause) = self.failure.as_ref().filter(is_certain) {
            return Some(cause.clone());
        }

        // The readers of a health or an alarm need no permission for the records.
        let error = if has_database_error(status) { DATABASE_ERROR } else { error };
        Some(Cause::Failed { error: error.to_owned() })
    }

    fn has_many_letters(
        &mut self,
        Completed { records, letters }: Completed,
        now: Instant,
    ) -> bool {
        if letters > 0.0 {
            self.last_letter_at = Some(now);
        }

        // The new records replace the oldest ones.
        let kept = ((RECENT_RECORDS - records) / self.recent_records.max(1.0)).clamp(0.0, 1.0);
        self.recent_records = self.recent_records * kept + records;
        self.recent_letters = self.recent_letters * kept + letters;

        self.recent_letters >= LETTERS_MIN.max(LETTERS_SHARE * self.recent_records)
            && self.last_letter_at.is_some_and(|at| now - at < LETTERS_TIME)
    }

    fn is_growing(&mut self, status: &StreamTaskStatus, now: Instant) -> bool {
        let age = Duration::from_millis(status.oldest_age_ms.unwrap_or(0));
        let backlog = status.backlog.unwrap_or(0);
        let is_behind =
            age > BACKLOG_AGE + self.intended_delay && status.state != StreamTaskState::Paused;

        // The period starts again when the backlog has fallen by a tenth of its peak.
        self.growth.take_if(|growth| !is_behind || backlog < growth.peak - growth.peak / 10);
        let growth = self.growth.get_or_insert(Growth { since: now, first: backlog, peak: 0 });
        growth.peak = growth.peak.max(backlog);
        backlog > growth.first && now - growth.since >= GROWING_TIME
    }
}

#[cfg(test)]
mod tests {
    use admin_api::{AlarmKind, ObjectKind, ObjectRef, Problem};

    use super::*;

    /// Takes a sample in each of ten minutes, and returns the minutes with an alarm of a kind.
    fn raised(
        kind: AlarmKind,
        change: impl Fn(u64, &mut StreamTaskStatus, &mut Completed),
    ) -> Vec<u64> {
        let mut symptoms = Symptoms::default();
        let mut status = StreamTaskStatus::default();
        let start = Instant::now();
        let is_raised = |minute: &u64| {
            let mut completed = Completed::default();
            change(*minute, &mut status, &mut completed);
            let now_ms = minute.cast_signed() * 60_000;
            let now = start + Duration::from_secs(60 * minute);
            symptoms.sample(&status, completed, None, now, now_ms).into_iter().any(
                |(cause, since_ms)| {
                    let object = ObjectRef::new(ObjectKind::Pipeline, "", "p");
                    let problem = Problem { object, cause, since_ms };
                    problem.kind() == kind && problem.is_alarming(now_ms)
                },
            )
        };
        (0..10).filter(is_raised).collect()
    }

    #[test]
    fn retries_raise_an_alarm_while_nothing_is_sent() {
        let minutes = raised(AlarmKind::RuleFailing, |minute, status, _| {
            status.error = (minute < 7).then(String::new);
            status.sent = minute.min(4);
        });
        assert_eq!(minutes, [5, 6]);
    }

    #[test]
    fn only_a_high_share_of_dead_letters_raises_an_alarm() {
        let minutes = raised(AlarmKind::RuleDeadLetters, |minute, _, completed| {
            completed.records = 1_000.0;
            completed.letters = if minute == 8 { 400.0 } else { 50.0 };
        });
        assert_eq!(minutes, [8]);
    }

    #[test]
    fn backlog_raises_an_alarm_until_it_falls_unless_the_task_fails() {
        for (error, expected) in [(None, vec![5, 6, 7]), (Some(String::new()), Vec::new())] {
            let minutes = raised(AlarmKind::RuleBacklog, |minute, status, _| {
                status.backlog = Some(if minute < 8 { 100 * minute } else { 500 });
                status.oldest_age_ms = Some(100_000);
                status.error.clone_from(&error);
            });
            assert_eq!(minutes, expected);
        }
    }

    #[test]
    fn cause_does_not_quote_the_answer_of_a_database() {
        let status = StreamTaskStatus {
            kind: "postgres_sink".to_owned(),
            state: StreamTaskState::Retrying,
            error: Some("invalid value: sesame".to_owned()),
            ..StreamTaskStatus::default()
        };
        let found =
            Symptoms::default().sample(&status, Completed::default(), None, Instant::now(), 7);
        assert_eq!(found, [(Cause::Failed { error: DATABASE_ERROR.to_owned() }, 7)]);
    }
}
