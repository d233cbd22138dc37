//! Counts the reasons of a task's dead letters, and decides whether it rejects most of its records.
//!
//! The decision depends only on the last records and not on the time, because a task that has rejected
//! everything does not become healthy while its devices are silent. For the same reason, a [`Diagnosis`]
//! survives a restart.
//!
//! Each [`Stage`] has its own recent records, which are those that have reached it. Filtered records thus
//! outweigh a rare payload that the filter cannot read, but do not hide a failure of all that pass it.

use std::cmp::Reverse;
use std::mem::take;

use admin_api::{RejectedRecord, RejectionReason};
use model::system_subjects::is_admin_subject;
use serde::{Deserialize, Serialize};

use crate::task::health::{Completed, Rejecting};
use crate::task::missing_fields::EMPTY_SERIES;
use crate::task::{MissingFields, Rejected, Stage};

const STAGES: [Stage; 3] = [Stage::Filter, Stage::Transform, Stage::Output];

/// The number of recent records that decide. A larger batch counts as a whole.
const RECENT_RECORDS: f64 = 20.0;
/// The number of records after which a missing field is reported although others are found. Before that,
/// a device that sends its fields in turns has not sent all of them.
const MISSING_FIELD_RECORDS: u64 = 10;
/// The number of records after which a task that has found none of its fields is rejecting.
const EMPTY_RECORDS: u64 = 5;
/// Maximum number of reasons that are counted, and that are shown.
const COUNTED_REASONS_MAX: usize = 16;
const SHOWN_REASONS_MAX: usize = 5;
/// Maximum length of a summary, and of the subject and the reason of an example, in characters.
const SUMMARY_CHARS_MAX: usize = 300;
const EXAMPLE_CHARS_MAX: usize = 500;
/// The part of a payload that an example has, in bytes.
const PAYLOAD_BYTES_MAX: usize = 512;

/// The number of records with one outcome that have reached each stage.
#[derive(Debug, Default)]
struct Counts {
    recent: [f64; STAGES.len()],
    in_batch: [f64; STAGES.len()],
}

impl Counts {
    /// Adds records of the current batch that have ended in the stage `last`.
    fn add(&mut self, last: Stage, records: usize) {
        for count in &mut self.in_batch[..=last as usize] {
            *count += records as f64;
        }
    }
}

#[derive(Debug)]
struct CountedReason {
    shown: RejectionReason,
    counts: Counts,
}

/// The part of the outcomes that is stored. It quotes no record. Its counts stop at the numbers that
/// decide, so it does not change while a task keeps working or keeps failing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Diagnosis {
    /// The main reason of a task that rejects most records, with the number of its dead letters.
    cause: Option<(String, u64)>,
    /// The stage for which `cause` holds. Without a cause, it is the last one that records have passed.
    stage: Option<Stage>,
    missing: MissingFields,
    incomplete: u64,
}

/// The outcomes of the records of one task.
#[derive(Debug, Default)]
pub(super) struct Outcomes {
    /// The reasons, starting with the one that was seen longest ago.
    reasons: Vec<CountedReason>,
    /// The records that were accepted or skipped.
    succeeded: Counts,
    /// The reason for the records that wait, while the destination refuses all of them.
    held: Option<RejectionReason>,
    pub(super) missing: MissingFields,
    /// The number of accepted records without the missing fields, and the time of the last one.
    incomplete: u64,
    incomplete_at_ms: i64,
    /// The records that have reached each stage, and the dead letters, in the batches that have ended
    /// since [`Self::take_completed`].
    completed_records: [f64; STAGES.len()],
    completed_letters: f64,
    /// The last stage in which a record has failed, in the newest batch with dead letters.
    failed_stage: Stage,
}

impl Outcomes {
    /// Continues with a diagnosis that was stored at `at_ms`.
    pub(super) fn restore(diagnosis: Diagnosis, at_ms: i64) -> Self {
        let Diagnosis { cause, stage, missing, incomplete } = diagnosis;
        let mut outcomes = Self { missing, incomplete, incomplete_at_ms: at_ms, ..Self::default() };
        let Some(stage) = stage else { return outcomes };

        if let Some((reason, count)) = cause {
            let mut counts = Counts::default();
            counts.recent[..=stage as usize].fill(count as f64);
            let shown = RejectionReason { reason, count, last_at_ms: at_ms, example: None };
            outcomes.reasons.push(CountedReason { shown, counts });
        } else {
            // The first bad record would otherwise be the majority.
            outcomes.succeeded.recent[..=stage as usize].fill(RECENT_RECORDS);
        }
        outcomes
    }

    pub(super) fn diagnosis(&self) -> Diagnosis {
        let capped =
            |main: &RejectionReason| (main.reason.clone(), main.count.min(RECENT_RECORDS as u64));
        Diagnosis {
            cause: self.main_reason().map(capped),
            stage: self.rejecting_stage().or_else(|| self.last_passed_stage()),
            missing: self.missing.to_stored(),
            incomplete: self.incomplete.min(MISSING_FIELD_RECORDS),
        }
    }

    /// Counts a dead letter of the current batch.
    pub(super) fn count_rejected(&mut self, rejected: &Rejected, now_ms: i64) {
        let summary = start_of(rejected.reason.summary(), SUMMARY_CHARS_MAX);
        let mut counted = match self.reasons.iter().rposition(|it| it.shown.reason == summary) {
            Some(index) => self.reasons.remove(index),
            None => {
                let shown = RejectionReason { reason: summary.to_owned(), ..Default::default() };
                CountedReason { shown, counts: Counts::default() }
            }
        };

        if counted.counts.in_batch[Stage::Filter as usize] == 0.0 {
            counted.shown.example = example(rejected);
        }
        counted.counts.add(rejected.reason.stage, 1);
        counted.shown.count += 1;
        counted.shown.last_at_ms = now_ms;

        if self.reasons.len() == COUNTED_REASONS_MAX {
            // The records of the forgotten reason are still rejected ones.
            let oldest = self.reasons.remove(0);
            for index in 0..STAGES.len() {
                counted.counts.recent[index] += oldest.counts.recent[index];
                counted.counts.in_batch[index] += oldest.counts.in_batch[index];
            }
        }
        self.reasons.push(counted);
    }

    /// Shows the first of `count` refused records that wait for a retry, until [`Self::clear_held`].
    pub(super) fn show_held(&mut self, first: &Rejected, count: usize, now_ms: i64) {
        self.held = Some(RejectionReason {
            reason: start_of(first.reason.summary(), SUMMARY_CHARS_MAX).to_owned(),
            count: count as u64,
            last_at_ms: now_ms,
            example: example(first),
        });
    }

    pub(super) fn clear_held(&mut self) {
        self.held = None;
    }

    /// Counts records of the current batch that were skipped at the end of a stage.
    pub(super) fn count_skipped(&mut self, stage: Stage, records: usize) {
        self.succeeded.add(stage, records);
    }

    /// Ends a batch, of which `accepted` records have reached the destination.
    pub(super) fn end_batch(&mut self, accepted: usize, now_ms: i64) {
        if accepted > 0 && !self.missing.is_empty() {
            self.incomplete += accepted as u64;
            self.incomplete_at_ms = now_ms;
        }

        let letters = |stage: Stage| -> f64 {
            self.reasons.iter().map(|counted| counted.counts.in_batch[stage as usize]).sum()
        };
        if let Some(stage) = STAGES.into_iter().rfind(|stage| letters(*stage) > 0.0) {
            self.failed_stage = stage;
        }
        self.completed_letters += letters(Stage::Filter);

        self.succeeded.add(Stage::Output, accepted);
        for stage in STAGES {
            self.replace_oldest(stage);
        }
    }

    /// Returns the records of the batches that have ended since the last call.
    ///
    /// A rule that filters out most records can still fail for all others, so only those count that have
    /// reached the stage of the failures.
    pub(super) fn take_completed(&mut self) -> Completed {
        let records = take(&mut self.completed_records)[self.failed_stage as usize];
        let letters = take(&mut self.completed_letters);
        // Letters of earlier stages have not reached that stage.
        Completed { records: records.max(letters), letters }
    }

    /// Replaces the oldest records of a stage with those of the current batch.
    fn replace_oldest(&mut self, stage: Stage) {
        let index = stage as usize;
        let added: f64 = self.all_counts().map(|counts| counts.in_batch[index]).sum();
        if added == 0.0 {
            return;
        }
        self.completed_records[index] += added;

        let recent: f64 = self.all_counts().map(|counts| counts.recent[index]).sum();
        let kept = ((RECENT_RECORDS - added) / recent.max(1.0)).clamp(0.0, 1.0);
        for Counts { recent, in_batch } in self.all_counts() {
            recent[index] = recent[index] * kept + take(&mut in_batch[index]);
        }
    }

    fn all_counts(&mut self) -> impl Iterator<Item = &mut Counts> {
        self.reasons.iter_mut().map(|counted| &mut counted.counts).chain([&mut self.succeeded])
    }

    /// Returns the last stage of whose recent records most were rejected.
    fn rejecting_stage(&self) -> Option<Stage> {
        STAGES.into_iter().rfind(|stage| {
            let index = *stage as usize;
            let rejected: f64 = self.reasons.iter().map(|it| it.counts.recent[index]).sum();
            rejected > self.succeeded.recent[index]
        })
    }

    fn last_passed_stage(&self) -> Option<Stage> {
        STAGES.into_iter().rfind(|stage| self.succeeded.recent[*stage as usize] > 0.0)
    }

    /// Returns the main reason, if most of the recent records were rejected.
    fn main_reason(&self) -> Option<&RejectionReason> {
        let index = self.rejecting_stage()? as usize;
        let recent = |counted: &CountedReason| counted.counts.recent[index];
        let main = self.reasons.iter().max_by(|left, right| recent(left).total_cmp(&recent(right)));
        main.map(|counted| &counted.shown)
    }

    fn cause(&self) -> Option<&str> {
        self.main_reason().map(|main| main.reason.as_str())
    }

    /// Returns the error of the state `rejecting`, if the data of the task does not arrive.
    pub(super) fn error(&self) -> Option<String> {
        Some(match self.rejecting()? {
            Rejecting::DeadLetters(reason) => format!("most records become dead letters: {reason}"),
            Rejecting::FieldsMissing(reason) => {
                format!("nothing of the payloads is written: {reason}")
            }
        })
    }

    /// Returns the reason for that state.
    pub(super) fn rejecting(&self) -> Option<Rejecting> {
        if let Some(cause) = self.cause() {
            return Some(Rejecting::DeadLetters(cause.to_owned()));
        }

        let reason = if self.missing.lacks_payload() && self.incomplete >= EMPTY_RECORDS {
            self.missing_reason()?.reason
        } else if self.missing.has_empty_series() {
            format!("the last {EMPTY_SERIES} messages have none of the fields; check their format")
        } else {
            return None;
        };
        Some(Rejecting::FieldsMissing(reason))
    }

    /// Names the fields that no record has filled. The reason has no example, because these records are
    /// not dead letters, whose readers get the examples.
    pub(super) fn missing_reason(&self) -> Option<RejectionReason> {
        let records_min = if self.missing.lacks_payload() { 1 } else { MISSING_FIELD_RECORDS };
        if self.incomplete < records_min {
            return None;
        }

        let names = self.missing.list()?;
        Some(RejectionReason {
            reason: format!(
                "no message has had a value for {names:.SUMMARY_CHARS_MAX$}; check the paths"
            ),
            count: self.incomplete,
            last_at_ms: self.incomplete_at_ms,
            example: None,
        })
    }

    /// Returns the most frequent reasons with their examples, after those of the records that wait and
    /// of the missing fields.
    pub(super) fn most_frequent(&self) -> Vec<RejectionReason> {
        let mut reasons = Vec::from_iter(self.reasons.iter().map(|counted| &counted.shown));
        reasons.sort_by_key(|reason| Reverse(reason.count));
        let missing = self.missing_reason();
        self.held.iter().chain(&missing).chain(reasons).take(SHOWN_REASONS_MAX).cloned().collect()
    }
}

/// Returns the start of a record, unless its dead letter withholds it too.
fn example(
    Rejected { subject, is_remote, record, reason, .. }: &Rejected,
) -> Option<RejectedRecord> {
    if !is_remote && is_admin_subject(subject.as_bytes()) {
        return None;
    }
    let payload = record.payload();
    let payload = &payload[..payload.len().min(PAYLOAD_BYTES_MAX)];
    Some(RejectedRecord {
        subject: start_of(subject, EXAMPLE_CHARS_MAX).to_owned(),
        payload: String::from_utf8_lossy(payload).into_owned(),
        error: start_of(&reason.text, EXAMPLE_CHARS_MAX).to_owned(),
    })
}

fn start_of(text: &str, chars_max: usize) -> &str {
    // Most texts are so short that their characters need not be counted.
    if text.len() <= chars_max {
        return text;
    }
    text.char_indices().nth(chars_max).map_or(text, |(end, _)| &text[..end])
}

#[cfg(test)]
mod tests {
    use model::record::Record;

    use super::*;
    use crate::task::{FieldLookup, Reason};

    fn rejected(summary: &str) -> Rejected {
        let record = Record { value: Some("secret".repeat(100).into()), ..Record::default() };
        let reason = Reason::with_detail(summary, "secret");
        Rejected { subject: "a".to_owned(), is_remote: false, position: None, record, reason }
    }

    /// Counts a batch, in which a dot is an accepted record and a letter is a reason.
    fn count(outcomes: &mut Outcomes, batch: &str) {
        for letter in batch.chars().filter(|letter| *letter != '.') {
            outcomes.count_rejected(&rejected(&letter.to_string()), 0);
        }
        outcomes.end_batch(batch.matches('.').count(), 0);
    }

    #[test]
    fn task_is_rejecting_while_most_recent_records_are_rejected() {
        let mut outcomes = Outcomes::default();
        count(&mut outcomes, &("a".repeat(100) + &".".repeat(100)));
        assert_eq!(outcomes.cause(), None);

        count(&mut outcomes, &"b".repeat(5_000));
        for batch in ["", ".", "bbb", ".", ""] {
            count(&mut outcomes, batch);
            assert_eq!(outcomes.cause(), Some("b"));
        }

        (0..14).for_each(|_| count(&mut outcomes, "."));
        assert_eq!(outcomes.cause(), None);
    }

    #[test]
    fn sample_during_a_batch_leaves_all_its_records_for_the_next_sample() {
        let mut outcomes = Outcomes::default();
        (0..9).for_each(|_| outcomes.count_rejected(&rejected("a"), 0));
        assert_eq!(outcomes.take_completed(), Completed::default());

        outcomes.count_skipped(Stage::Filter, 500);
        outcomes.end_batch(1, 0);
        assert_eq!(outcomes.take_completed(), Completed { records: 10.0, letters: 9.0 });
        assert_eq!(outcomes.take_completed(), Completed::default());
    }

    #[test]
    fn cause_is_the_recent_reason_and_the_list_is_ordered_by_count() {
        let mut outcomes = Outcomes::default();
        count(&mut outcomes, &"a".repeat(100));
        count(&mut outcomes, &("b".repeat(20) + "c"));
        assert_eq!(outcomes.cause(), Some("b"));

        let reasons = outcomes.most_frequent();
        let counts = Vec::from_iter(reasons.iter().map(|it| (it.reason.as_str(), it.count)));
        assert_eq!(counts, [("a", 100), ("b", 20), ("c", 1)]);
        let example = reasons[0].example.as_ref().unwrap();
        assert_eq!((example.error.as_str(), example.payload.len()), ("a: secret", 512));
    }

    #[test]
    fn many_rare_reasons_are_bounded_and_still_count_as_rejections() {
        let mut outcomes = Outcomes::default();
        count(&mut outcomes, &(String::from_iter('a'..='z') + &".".repeat(25)));
        assert_eq!(outcomes.reasons.len(), COUNTED_REASONS_MAX);
        assert!(outcomes.cause().is_some());
    }

    #[test]
    fn diagnosis_needs_no_write_while_a_task_keeps_working_or_failing() {
        for batch in [".", "a"] {
            let mut outcomes = Outcomes::default();
            count(&mut outcomes, &batch.repeat(20));
            let stored = outcomes.diagnosis();

            count(&mut outcomes, batch);
            assert_eq!(outcomes.diagnosis(), stored);
            assert_eq!(Outcomes::restore(stored.clone(), 0).diagnosis(), stored);
        }
    }

    #[test]
    fn skipped_records_outweigh_only_the_failures_up_to_their_stage() {
        for failed_in in STAGES {
            for skipped_in in [Stage::Filter, Stage::Transform] {
                let mut running = Outcomes::default();
                let reason = Reason::from("a").in_stage(failed_in);
                running.count_rejected(&Rejected { reason, ..rejected("a") }, 0);
                running.end_batch(0, 0);
                let restarted = Outcomes::restore(running.diagnosis(), 0);

                for mut outcomes in [running, restarted] {
                    assert_eq!(outcomes.cause(), Some("a"));
                    outcomes.count_skipped(skipped_in, 300);
                    outcomes.end_batch(0, 0);
                    assert_eq!(outcomes.cause().is_some(), failed_in > skipped_in);
                }
            }
        }
    }

    #[test]
    fn first_records_without_fields_give_a_reason_but_no_error() {
        let mut outcomes = Outcomes::default();
        let lookup = FieldLookup { name: "temp", reads_payload: true, is_found: false };
        outcomes.missing.observe(std::iter::once(lookup));

        for records in 1..=EMPTY_RECORDS {
            count(&mut outcomes, ".");
            assert!(outcomes.missing_reason().is_some());
            assert_eq!(outcomes.error().is_some(), records == EMPTY_RECORDS);
        }
    }

    /// Counts an accepted record that has the only field of its task, or lacks it.
    fn accept(outcomes: &mut Outcomes, is_found: bool) {
        let lookup = FieldLookup { name: "temp", reads_payload: true, is_found };
        let mut batch = MissingFields::default();
        batch.observe(std::iter::once(lookup));
        outcomes.missing.merge(&batch);
        count(outcomes, ".");
    }

    #[test]
    fn series_of_records_without_fields_is_an_error_until_one_has_them() {
        let mut running = Outcomes::default();
        accept(&mut running, true);
        let working = running.diagnosis();
        for _ in 1..EMPTY_SERIES {
            accept(&mut running, false);
            assert_eq!((running.error(), &running.diagnosis()), (None, &working));
        }
        accept(&mut running, false);
        let restarted = Outcomes::restore(running.diagnosis(), 0);

        for mut outcomes in [running, restarted] {
            assert!(outcomes.error().unwrap().contains("none of the fields"));
            accept(&mut outcomes, true);
            assert_eq!(outcomes.error(), None);
        }
    }

    #[test]
    fn one_bad_record_after_a_restart_does_not_outweigh_the_earlier_ones() {
        let mut running = Outcomes::default();
        count(&mut running, "...");
        let mut restarted = Outcomes::restore(running.diagnosis(), 0);

        count(&mut restarted, "a");
        assert_eq!(restarted.cause(), None);
        count(&mut restarted, &"a".repeat(10));
        assert_eq!(restarted.cause(), Some("a"));
    }

    #[test]
    fn alarm_is_not_an_example() {
        let subject = model::system_subjects::ALARMS.to_owned();
        assert_eq!(example(&Rejected { subject, ..rejected("a") }), None);
    }
}
