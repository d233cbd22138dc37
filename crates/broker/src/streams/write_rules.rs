//! Translates the options of a stream and the conditions of a publish to the rules of an append.
//! The storage engine evaluates them when it assigns the offset (ADR 51).

use bytes::Bytes;
use protocol::{MessageTtl, Rollup, StreamViolation, StreamWrite};
use sha2::{Digest, Sha256};
use storage::{AppendRules, LogId, Op, Superseded};

use crate::routing::target::TargetStream;

/// The parts of an append that depend on its stream and its conditions.
#[derive(Debug, Default)]
pub(crate) struct WriteRules {
    pub(crate) dedup_id: Option<u128>,
    pub(crate) rules: Option<Box<AppendRules>>,
}

impl WriteRules {
    /// Returns the rules of an append to `log`, which is a log of `stream` if there is one.
    pub(crate) fn new(
        stream: Option<&TargetStream>,
        log: Option<LogId>,
        write: Option<&StreamWrite>,
    ) -> Result<Self, StreamViolation> {
        let (Some(stream), Some(log)) = (stream, log) else { return Ok(Self::default()) };
        let Some(write) = write else {
            return Ok(Self { dedup_id: None, rules: stream.rules.clone() });
        };
        let options = &stream.options;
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
        if write.has_ttl && options.message_ttl == MessageTtl::Reject {
            return Err(StreamViolation::TtlDenied);
        }
        if write.never_expires && stream.has_age_limit {
            return Err(StreamViolation::HasAgeLimit);
        }
        if write.rollup.is_some() && (!options.allow_rollup || options.deny_purge) {
            return Err(StreamViolation::RollupDenied);
        }
        let rules = AppendRules {
            expected_end: write.expected_end,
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
        Ok(Self { dedup_id: write.message_id.as_ref().map(dedup_id), rules: Some(Box::new(rules)) })
    }

    /// Adds the rules to the first operation of a write, which is the append to the stream.
    pub(crate) fn apply(self, ops: &mut [Op]) {
        if let Some(Op::Append(append)) = ops.first_mut() {
            (append.dedup_id, append.rules) = (self.dedup_id, self.rules);
        }
    }
}

/// Checks that a stream can run a schedule.
fn check_schedule(
    stream: &TargetStream,
    schedule: &protocol::ScheduleSubjects,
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
