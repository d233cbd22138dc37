//! Evaluates the [`AppendRules`] of an append while its commit group is planned.

use std::collections::VecDeque;

use hashbrown::HashMap;
use model::filter::Filter;
use model::subject::Subject;

use super::Location;
use super::capacity::Usage;
use super::planner::Planner;
use crate::conditions::{AppendRules, CONDITION_SUBJECTS_MAX, FailedCondition, Superseded};
use crate::engine::{Append, Body, LogId, Offset, SubmitError};

/// The effect of an accepted append on the size of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Growth {
    /// The log grows by the appended records.
    Adds,
    /// The append expires these records of its subject.
    Replaces(Usage),
    /// The append expires all other records.
    ReplacesAll,
    /// The append is a duplicate or is unwanted, so no limit applies.
    Exempt,
}

/// The records of a subject after the earlier appends of a write, oldest first.
#[derive(Debug, Default)]
pub(super) struct SubjectHistory {
    /// The number of records from before the write that it replaces.
    replaced: usize,
    /// The sizes of the records of the write.
    added: VecDeque<u64>,
}

impl<P: Location> Planner<'_, P> {
    /// Checks the conditions of an append of `count` records. `earlier` has the effects of the
    /// earlier appends of the same write.
    /// This append is added to it if needed. Returns its effect on the size of the log.
    pub(super) fn check_rules(
        &self,
        append: &Append,
        count: u32,
        earlier: &mut HashMap<(LogId, Subject), SubjectHistory>,
    ) -> Result<Growth, SubmitError> {
        let log = append.log;
        if append.rules.as_ref().is_some_and(|rules| rules.is_closed) {
            return Err(SubmitError::Condition(FailedCondition::Closed));
        }
        if append.dedup_id.is_some_and(|id| self.is_duplicate(log, id)) {
            return match append.rules.as_ref().is_some_and(|rules| rules.reject_duplicate) {
                true => Err(SubmitError::Condition(FailedCondition::Duplicate)),
                false => Ok(Growth::Exempt),
            };
        }

        let Some(rules) = append.rules.as_deref() else { return Ok(Growth::Adds) };
        self.check_expectations(log, rules)?;
        if rules.supersedes == Some(Superseded::All) {
            return Ok(Growth::ReplacesAll);
        }

        // The replaced records matter only if a limit can reject the append.
        if !rules.reject_at_subject_limit && !self.can_reject(log) {
            return Ok(Growth::Adds);
        }
        self.check_subject_limit(append, rules, count, earlier)
    }

    /// Finds the records that an append replaces under the limit per subject. Fails if its rules
    /// forbid replacing any.
    #[inline]
    fn check_subject_limit(
        &self,
        append: &Append,
        rules: &AppendRules,
        count: u32,
        earlier: &mut HashMap<(LogId, Subject), SubjectHistory>,
    ) -> Result<Growth, SubmitError> {
        let log = append.log;
        let Some((limit, _)) = self.subject_limit(log) else { return Ok(Growth::Adds) };
        let subject = match &append.body {
            Body::Record(record) => &record.subject,
            Body::Batch { subject, .. } => subject,
            Body::Records(_) => return Ok(Growth::Adds),
        };
        let added = Usage::of_append(append, count);
        let Some(average_size) = added.bytes.checked_div(added.records) else {
            // All records of the append expire in their own commit, so no limit counts them.
            return Ok(Growth::Exempt);
        };

        let this_write = earlier.entry((log, subject.clone())).or_default();
        let older_offsets = self.counted_offsets(log, subject);
        let remaining_older = older_offsets.len() - this_write.replaced;
        this_write.added.extend(std::iter::repeat_n(average_size, count as usize));

        // The subject keeps its `limit` newest records. An append that supersedes the earlier
        // records (a rollup) keeps only its own, and this limit never rejects it.
        let kept = if rules.supersedes.is_some() { count.min(limit) } else { limit };
        let excess = (remaining_older + this_write.added.len()).saturating_sub(kept as usize);
        if excess > 0 && rules.reject_at_subject_limit && rules.supersedes.is_none() {
            return Err(SubmitError::Condition(FailedCondition::SubjectLimit));
        }

        // The oldest records are replaced: first those from before the write, then its own.
        let replaced_older = excess.min(remaining_older);
        let mut replaced_bytes = 0;
        for offset in older_offsets.iter().skip(this_write.replaced).take(replaced_older) {
            replaced_bytes += self.bytes_in(log, offset..offset + 1);
        }
        this_write.replaced += replaced_older;
        replaced_bytes += this_write.added.drain(..excess - replaced_older).sum::<u64>();
        Ok(Growth::Replaces(Usage { records: excess as u64, bytes: replaced_bytes }))
    }

    /// Checks the end of the subject, the end of the log and the last message id that an append
    /// expects.
    fn check_expectations(&self, log: LogId, rules: &AppendRules) -> Result<(), SubmitError> {
        let expect = |expected: Offset, actual: Offset| match expected == actual {
            true => Ok(()),
            false => Err(SubmitError::Condition(FailedCondition::End(actual))),
        };

        let end = self.offset_bounds(log).next;
        if let Some((filter, expected)) = &rules.expected_subject_end {
            let subject_end = self.last_matching(log, filter)?.map_or(0, |last| last + 1);
            expect(*expected, subject_end)?;
        }
        if let Some(expected) = rules.expected_end {
            expect(expected, end)?;
        }

        if let Some(id) = rules.expected_last_id {
            let is_last = self.find_duplicate(log, id).is_some_and(|offset| offset + 1 == end);
            if !is_last {
                return Err(SubmitError::Condition(FailedCondition::LastId));
            }
        }
        Ok(())
    }

    /// Returns the last visible offset that matches a filter. The planned subjects of the log must
    /// be indexed.
    pub(super) fn last_matching(
        &self,
        log: LogId,
        filter: &Filter,
    ) -> Result<Option<Offset>, SubmitError> {
        let first = self.offset_bounds(log).first;
        let literal = filter.as_literal();

        // Try the planned records first, because they are newer than all committed ones.
        let planned = self.last_planned(log, filter, literal.as_ref())?;
        let Some(committed) = self.state.existing(log) else {
            return Ok(planned.filter(|offset| *offset >= first));
        };
        let hidden = committed.hidden();
        let is_visible = |offset: &Offset| *offset >= first && !hidden.hides(*offset);
        if let Some(offset) = planned.filter(is_visible) {
            return Ok(Some(offset));
        }

        // Otherwise take the highest last offset of the matching subjects. If a subject's last
        // record is deleted, the one before it is known only under a limit per subject that counts
        // all records. Without such a limit, the subject is unresolved.
        let knows_all_offsets = self.subject_limit(log).is_some_and(|(_, from)| from <= first);
        let mut last_visible = None;
        // The highest deleted offset below which a visible record might exist.
        let mut last_unresolved = None;
        let mut visit = |subject: &Subject, subject_last: Option<Offset>| match subject_last {
            Some(offset) if is_visible(&offset) => last_visible = last_visible.max(Some(offset)),
            // All records of the subject are trimmed.
            Some(offset) if offset < first => {}
            Some(_) if knows_all_offsets => {
                last_visible = last_visible.max(self.counted_offsets(log, subject).iter().last());
            }
            Some(offset) => last_unresolved = last_unresolved.max(Some(offset)),
            None => {}
        };

        if let Some(subject) = &literal {
            let slot =
                committed.subjects.find(subject).and_then(|slot| committed.subjects.get(slot));
            visit(subject, slot.and_then(|slot| slot.last));
        } else {
            for (index, (_, slot)) in committed.subjects.matching(filter, None).enumerate() {
                if index >= CONDITION_SUBJECTS_MAX {
                    return Err(SubmitError::Bound("a condition matches more than 4,096 subjects"));
                }
                visit(&slot.subject(), slot.last);
            }
        }

        // Fail if an unresolved subject might have a later record than the one found (`None`
        // compares lowest). Only a search of the log could tell, which would delay all writes.
        if last_unresolved > last_visible {
            return Err(SubmitError::Condition(FailedCondition::Unresolved));
        }
        Ok(last_visible)
    }

    /// Returns the last uncommitted offset that matches a filter. `literal` is the subject of a
    /// filter without wildcards.
    #[inline]
    fn last_planned(
        &self,
        log: LogId,
        filter: &Filter,
        literal: Option<&Subject>,
    ) -> Result<Option<Offset>, SubmitError> {
        let Some(planned) = self.planned_subjects.get(&log) else { return Ok(None) };
        if let Some(subject) = literal {
            return Ok(planned.last.get(subject).copied());
        }

        if planned.last.len() > CONDITION_SUBJECTS_MAX {
            return Err(SubmitError::Condition(FailedCondition::Unresolved));
        }
        let matching = planned.last.iter().filter(|(subject, _)| filter.matches(subject));
        Ok(matching.map(|(_, offset)| *offset).max())
    }

    /// Returns `true` if a subject might have visible records that no limit per subject counts.
    pub(super) fn has_uncounted(&self, log: LogId, subject: &Subject) -> bool {
        let first = self.offset_bounds(log).first;
        self.subject_limit(log).is_none_or(|(_, from)| from > first)
            && self.last_matching(log, &Filter::literal(subject)) != Ok(None)
    }
}
