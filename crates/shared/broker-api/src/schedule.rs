//! Schedules: stored records that make their stream publish further messages later (ADR 55).
//!
//! A protocol defines the form of such a record. The broker finds the records and keeps the time.

use model::record::Record;
use model::subject::Subject;

use crate::Publish;

/// The subjects that a published schedule refers to. Its stream must capture them.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct ScheduleSubjects {
    /// The subject that the record writes to. The publisher needs permission to publish to it.
    pub target: Subject,
    /// The subject whose last record is copied. The publisher needs permission to receive it.
    pub source: Option<Subject>,
    /// `true` if the generated messages have a TTL.
    pub has_ttl: bool,
}

/// The meaning of a record in a stream with [`crate::StreamOptions::allow_schedules`].
#[derive(Debug)]
pub enum ScheduleRecord {
    /// The record is a schedule while it is the last record of its subject.
    Start(Box<dyn Schedule>),
    /// The record ends the schedule that this subject has at that point.
    Stop(Subject),
}

impl ScheduleRecord {
    /// Returns the subjects that the record refers to.
    pub fn subjects(&self) -> ScheduleSubjects {
        match self {
            Self::Start(schedule) => schedule.subjects(),
            Self::Stop(subject) => {
                ScheduleSubjects { target: subject.clone(), source: None, has_ttl: false }
            }
        }
    }
}

/// A parsed schedule. Times are Unix times in milliseconds.
pub trait Schedule: std::fmt::Debug {
    /// Returns the time of the only run, or `None` if the schedule repeats.
    fn once_at(&self) -> Option<i64>;

    /// Returns the first run of a repeating schedule after `after_ms`, if there is one.
    fn next_after(&self, after_ms: i64) -> Option<i64>;

    /// Returns the subjects that the schedule refers to.
    fn subjects(&self) -> ScheduleSubjects;

    /// Returns the message of a run at `unix_ms`. `content` is the source's record, or else the
    /// schedule's own, and `next_ms` is the time of the following run.
    fn message(&self, content: &Record, unix_ms: i64, next_ms: Option<i64>) -> Publish;
}
