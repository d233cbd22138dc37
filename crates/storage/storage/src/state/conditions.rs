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
        if !rules.reject_at_subject_limit && !self.can_reject(log) {
            return Ok(Growth::Adds);
        }
        let Some((limit, _)) = self.subject_limit(log) else { return Ok(Growth::Adds) };
        let subject = match &append.body {
            Body::Record(record) => &record.subject,
            Body::Batch { subject, .. } => subject,
            Body::Records(_) => return Ok(Growth::Adds),
        };
        let added = Usage::of_append(append, count);
        let Some(size) = added.bytes.checked_div(added.records) else { return Ok(Growth::Exempt) };
        let history = earlier.entry((log, subject.clone())).or_default();
        let counted = self.counted_offsets(log, subject);
        let present = counted.len() - history.replaced;
        history.added.extend(std::iter::repeat_n(size, count as usize));
        let kept = if rules.supersedes.is_some() { count.min(limit) } else { limit };
        let excess = (present + history.added.len()).saturating_sub(kept as usize);
        if excess > 0 && rules.reject_at_subject_limit && rules.supersedes.is_none() {
            return Err(SubmitError::Condition(FailedCondition::SubjectLimit));
        }
        let mut offsets = counted.iter().skip(history.replaced);
        history.replaced += excess.min(present);
        let oldest = std::iter::from_fn(|| match offsets.next() {
            Some(offset) => Some(self.bytes_in(log, offset..offset + 1)),
            None => history.added.pop_front(),
        });
        Ok(Growth::Replaces(Usage { records: excess as u64, bytes: oldest.take(excess).sum() }))
    }

    fn check_expectations(&self, log: LogId, rules: &AppendRules) -> Result<(), SubmitError> {
        let expect = |expected: Offset, actual: Offset| match expected == actual {
            true => Ok(()),
            false => Err(SubmitError::Condition(FailedCondition::End(actual))),
        };
        let (_, _, end) = self.offset_bounds(log);
        if let Some((filter, expected)) = &rules.expected_subject_end {
            expect(*expected, self.last_matching(log, filter)?.map_or(0, |last| last + 1))?;
        }
        if let Some(expected) = rules.expected_end {
            expect(expected, end)?;
        }
        match rules.expected_last_id {
            Some(id) if self.find_duplicate(log, id).is_none_or(|offset| offset + 1 != end) => {
                Err(SubmitError::Condition(FailedCondition::LastId))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the last visible offset that matches a filter. The planned subjects of the log must
    /// be indexed.
    pub(super) fn last_matching(
        &self,
        log: LogId,
        filter: &Filter,
    ) -> Result<Option<Offset>, SubmitError> {
        let (first, ..) = self.offset_bounds(log);
        let literal = filter.as_literal();
        let planned = match (self.planned_subjects.get(&log), &literal) {
            (None, _) => None,
            (Some(planned), Some(subject)) => planned.last.get(subject).copied(),
            (Some(planned), None) if planned.last.len() > CONDITION_SUBJECTS_MAX => {
                return Err(SubmitError::Condition(FailedCondition::Unresolved));
            }
            (Some(planned), None) => {
                let matching = planned.last.iter().filter(|(subject, _)| filter.matches(subject));
                matching.map(|(_, offset)| *offset).max()
            }
        };
        let Some(stored) = self.state.existing(log) else {
            return Ok(planned.filter(|offset| *offset >= first));
        };
        let hidden = stored.hidden(false);
        let is_visible = |offset: &Offset| *offset >= first && !hidden.hides(*offset);
        if let Some(offset) = planned.filter(is_visible) {
            return Ok(Some(offset));
        }
        let is_counted = self.subject_limit(log).is_some_and(|(_, from)| from <= first);
        // `deleted` is the highest deleted offset below which a visible record might exist.
        let mut last = None;
        let mut deleted = None;
        let mut visit = |subject: &Subject, end: Option<Offset>| match end {
            Some(offset) if is_visible(&offset) => last = last.max(end),
            Some(offset) if offset < first => {}
            Some(_) if is_counted => {
                last = last.max(self.counted_offsets(log, subject).iter().last());
            }
            Some(_) | None => deleted = deleted.max(end),
        };
        if let Some(subject) = &literal {
            let slot = stored.subjects.find(subject).and_then(|slot| stored.subjects.get(slot));
            visit(subject, slot.and_then(|slot| slot.last));
        } else {
            for (index, (_, slot)) in stored.subjects.matching(filter, None).enumerate() {
                if index >= CONDITION_SUBJECTS_MAX {
                    return Err(SubmitError::Bound("a condition matches more than 4,096 subjects"));
                }
                visit(&slot.subject(), slot.last);
            }
        }
        if deleted > last {
            return Err(SubmitError::Condition(FailedCondition::Unresolved));
        }
        Ok(last)
    }

    /// Returns `true` if a subject might have visible records that no limit per subject counts.
    pub(super) fn has_uncounted(&self, log: LogId, subject: &Subject) -> bool {
        let (first, ..) = self.offset_bounds(log);
        self.subject_limit(log).is_none_or(|(_, from)| from > first)
            && self.last_matching(log, &Filter::literal(subject)) != Ok(None)
    }
}
