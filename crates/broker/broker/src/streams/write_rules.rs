//! Translates the options of a stream and the conditions of a publish to the rules of an append.
//! The storage engine evaluates them when it assigns the offset (ADR 51).

use broker_api::{MessageTtl, Rollup, StreamViolation, StreamWrite};
use bytes::Bytes;
use model::filter::Filter;
use model::record::Address;
use sha2::{Digest, Sha256};
use storage::{Append, AppendRules, Body, LogId, Superseded};

use crate::routing::target::TargetStream;

/// The parts of an append that depend on its stream and its conditions.
#[derive(Debug, Default)]
pub(crate) struct WriteRules {
    pub(crate) dedup_id: Option<u128>,
    pub(crate) rules: Option<Box<AppendRules>>,
}

impl WriteRules {
    /// Checks the conditions of a publish (`write`) against the options of `stream`, and returns
    /// the rules for its append to `log`. Without a stream or a log, the default rules apply.
    pub(crate) fn new(
        stream: Option<&TargetStream>,
        log: Option<LogId>,
        write: Option<&StreamWrite>,
    ) -> Result<Self, StreamViolation> {
        let (Some(stream), Some(log)) = (stream, log) else { return Ok(Self::default()) };
        let options = &stream.options;
        let Some(write) = write else {
            // A stream of counters takes only writes that are marked as counters.
            if options.counter {
                return Err(StreamViolation::CounterMismatch);
            }
            return Ok(Self::unchecked(stream, None));
        };

        if let Some((name, partition)) = &write.expected_stream
            && (*name != stream.name || stream.logs.get(*partition as usize) != Some(&log))
        {
            return Err(StreamViolation::WrongStream);
        }
        if let Some(schedule) = &write.schedule {
            check_schedule(stream, schedule)?;
        }
        if write.is_invalid {
            return Err(StreamViolation::InvalidWrite);
        }
        if write.is_counter != options.counter {
            return Err(StreamViolation::CounterMismatch);
        }
        if write.has_ttl && options.message_ttl == MessageTtl::Reject {
            return Err(StreamViolation::TtlDenied);
        }
        if write.rollup.is_some() && (!options.allow_rollup || options.deny_purge) {
            return Err(StreamViolation::RollupDenied);
        }

        Ok(Self::unchecked(stream, Some(write)))
    }

    /// Returns the rules of an append, whether or not the stream lets publishers use them.
    pub(crate) fn unchecked(stream: &TargetStream, write: Option<&StreamWrite>) -> Self {
        let Some(write) = write else {
            return Self { dedup_id: None, rules: stream.rules.clone() };
        };

        let rules = AppendRules {
            reject_duplicate: write.reject_duplicate,
            expected_end: write.expected_end,
            replaces: write.replaces,
            expected_subject_end: write
                .expected_subject_end
                .as_ref()
                .map(|(filter, end)| (filter.detached(), *end)),
            expected_last_id: write.expected_last_id.as_ref().map(dedup_id),
            supersedes: write.rollup.map(|rollup| match rollup {
                Rollup::Subject => Superseded::Subject,
                Rollup::All => Superseded::All,
            }),
            ..stream.rules.as_deref().cloned().unwrap_or_default()
        };
        Self { dedup_id: write.message_id.as_ref().map(dedup_id), rules: Some(Box::new(rules)) }
    }

    /// Adds the rules to an append. A condition on the subject of `published` applies to the subject
    /// that is stored.
    pub(crate) fn apply(mut self, append: &mut Append, published: &Address) {
        let condition = self.rules.as_mut().and_then(|rules| rules.expected_subject_end.as_mut());
        if let (Some((filter, _)), Body::Record(stored)) = (condition, &append.body)
            && matches!(published, Address::Subject(_, subject) if *filter == Filter::literal(subject))
        {
            *filter = Filter::literal(&stored.subject);
        }
        append.dedup_id = self.dedup_id;
        append.rules = self.rules;
    }
}

/// Checks that a stream can run a schedule.
fn check_schedule(
    stream: &TargetStream,
    schedule: &broker_api::ScheduleSubjects,
) -> Result<(), StreamViolation> {
    if !stream.options.allow_schedules || stream.logs.len() > 1 {
        Err(StreamViolation::SchedulesDenied)
    } else if schedule.has_ttl && stream.options.message_ttl != MessageTtl::Remove {
        Err(StreamViolation::TtlDenied)
    } else if !stream.captures(&schedule.target) {
        Err(StreamViolation::ScheduleTarget)
    } else if schedule.source.as_ref().is_some_and(|source| !stream.captures(source)) {
        Err(StreamViolation::ScheduleSource)
    } else {
        Ok(())
    }
}

/// Hashes a message id. The hash is stored, so it must never change, and it is cryptographic, so
/// that a publisher cannot suppress the messages of another by a collision.
fn dedup_id(message_id: &Bytes) -> u128 {
    let mut prefix = [0; 16];
    prefix.copy_from_slice(&Sha256::digest(message_id)[..16]);
    u128::from_le_bytes(prefix)
}
