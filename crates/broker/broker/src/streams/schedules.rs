//! The index of the schedules in one log, and their runs (ADR 55).
//!
//! A schedule is in effect while its record is the last one of its subject. The index is not told of
//! removals, so each run checks that first, and its write checks it again.
//!
//! A schedule is stored with its author, whose denies apply to each run (ADR 110).

use std::collections::BTreeSet;

use broker_api::{Message, Protocol, Publish, Schedule, ScheduleRecord};
use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::record::{Address, Record};
use model::subject::Subject;
use storage::{Engine, LogId, ReadError};

use super::records::RecordReader;
use crate::context::batch_cache::BatchCache;
use crate::routing::target::TargetStream;

/// Maximum number of runs in one pass, and their approximate maximum size in bytes.
const PASS_RUNS: usize = 256;
const PASS_BYTES: usize = 1 << 20;
/// The time after which a single run is repeated if its write has failed, in milliseconds.
const RETRY_MS: i64 = 1_000;
/// The number of entries below which those of removed records are not searched.
const PRUNE_MIN: usize = 1_024;

/// Returns the meaning of a record in a stream with schedules, if it has one.
pub(crate) fn parse_schedule(
    protocols: &[Box<dyn Protocol>],
    address: &Address,
    record: &Record,
) -> Option<ScheduleRecord> {
    let Address::Subject(_, subject) = address else { return None };
    // A protocol reads a schedule only from its own encoding of the properties.
    record.properties.as_ref()?.raw.as_ref()?;
    protocols.iter().find_map(|protocol| protocol.schedule(subject, record))
}

/// A run of a schedule that is due.
#[derive(Debug)]
pub(crate) struct ScheduleRun {
    pub(crate) message: Publish,
    /// The encoded principal that has published the schedule.
    pub(crate) author: Option<Bytes>,
    /// The subject whose last record is copied.
    pub(crate) source: Option<Subject>,
}

/// The access to a log that the index needs. Its reads can wait for the disk.
pub(crate) struct ScheduleReader<'a> {
    pub(crate) engine: &'a dyn Engine,
    pub(crate) cache: &'a BatchCache,
    pub(crate) protocols: &'a [Box<dyn Protocol>],
    pub(crate) stream: &'a TargetStream,
    pub(crate) log: LogId,
    /// The Unix time in milliseconds up to which repeating schedules skip their runs.
    pub(crate) started_ms: i64,
}

impl ScheduleReader<'_> {
    fn parse(&self, subject: &Subject, record: &Record) -> Option<ScheduleRecord> {
        self.protocols.iter().find_map(|protocol| protocol.schedule(subject, record))
    }

    fn last_offset(&self, subject: &Subject) -> Result<Option<u64>, ReadError> {
        self.engine.last(self.log, &Filter::literal(subject))
    }

    /// Returns the subject, the record and the schedule at an offset, if that is in effect.
    fn schedule_at(&self, offset: u64) -> Result<Option<ActiveSchedule>, ReadError> {
        let Some(found) = RecordReader::new(self.engine, self.cache, self.log).record(offset)?
        else {
            return Ok(None);
        };
        let Some(ScheduleRecord::Start(schedule)) = self.parse(&found.subject, &found.record)
        else {
            return Ok(None);
        };

        let is_last = self.last_offset(&found.subject)? == Some(offset);
        Ok(is_last.then_some(ActiveSchedule {
            subject: found.subject,
            record: found.record,
            schedule,
        }))
    }

    /// Returns the last record of a schedule's source, if there is one.
    fn source_record(&self, schedule: &dyn Schedule) -> Result<Option<Record>, ReadError> {
        let Some(source) = schedule.subjects().source else { return Ok(None) };
        let Some(offset) = self.last_offset(&source)? else { return Ok(None) };
        let found = RecordReader::new(self.engine, self.cache, self.log).record(offset)?;
        Ok(found.map(|found| found.record))
    }
}

struct ActiveSchedule {
    subject: Subject,
    record: Record,
    schedule: Box<dyn Schedule>,
}

/// The schedules of one log. It can include records that are already gone.
#[derive(Debug, Default)]
pub(crate) struct ScheduleIndex {
    /// The time of the next run in Unix milliseconds, and the offset of the record.
    entries: BTreeSet<(i64, u64)>,
    /// The records below this offset were added. A log can be read again for its TTLs.
    end: u64,
    /// The number of entries after the last search for removed records.
    pruned_to: usize,
}

impl ScheduleIndex {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the Unix time of the next run in milliseconds.
    pub(crate) fn next_ms(&self) -> Option<i64> {
        self.entries.first().map(|(at, _)| *at)
    }

    /// Adds the next record of the log. Returns the offset of a schedule that the record stops,
    /// which must be deleted.
    pub(crate) fn add(
        &mut self,
        reader: &ScheduleReader<'_>,
        offset: u64,
        message: &Message,
    ) -> Result<Option<u64>, ReadError> {
        let is_already_added = offset < self.end;
        if is_already_added {
            return Ok(None);
        }

        let mut stopped = None;
        match message.subject().and_then(|subject| reader.parse(subject, &message.record)) {
            Some(ScheduleRecord::Start(schedule)) => {
                self.prune(reader)?;
                // A repeating schedule skips the runs from before the broker's start.
                let after_ms = message.record.timestamp_ms.max(reader.started_ms);
                let first_ms = schedule.once_at().or_else(|| schedule.next_after(after_ms));
                if let Some(first_ms) = first_ms {
                    self.entries.insert((first_ms, offset));
                }
            }
            Some(ScheduleRecord::Stop(subject)) => {
                // Stop the subject's last record only if it is a schedule and precedes this record.
                if let Some(last) = reader.last_offset(&subject)?
                    && last < offset
                    && reader.schedule_at(last)?.is_some()
                {
                    stopped = Some(last);
                }
            }
            None => {}
        }

        self.end = offset + 1;
        Ok(stopped)
    }

    /// Removes the entries of removed records whenever the index has doubled.
    fn prune(&mut self, reader: &ScheduleReader<'_>) -> Result<(), ReadError> {
        if self.entries.len() < PRUNE_MIN.max(2 * self.pruned_to) {
            return Ok(());
        }

        let all = Filter::everything(WildcardScope::All);
        let mut kept = BTreeSet::new();
        for &(at, offset) in &self.entries {
            if reader.engine.count(reader.log, &all, offset..offset + 1)? > 0 {
                kept.insert((at, offset));
            }
        }
        self.pruned_to = kept.len();
        self.entries = kept;
        Ok(())
    }

    /// Adds the runs that are due to `runs`, except for the schedules at the `stopped` offsets.
    /// Returns `true` if it has reached the limits of a pass, so that more can be due.
    pub(crate) fn run_due(
        &mut self,
        reader: &ScheduleReader<'_>,
        unix_ms: i64,
        stopped: &[u64],
        runs: &mut Vec<ScheduleRun>,
    ) -> Result<bool, ReadError> {
        let mut bytes = 0;
        for _ in 0..PASS_RUNS {
            let due = self.entries.first().filter(|(due_ms, _)| *due_ms <= unix_ms);
            let Some(&(due_ms, offset)) = due else { return Ok(false) };
            let (due_run, next_ms) = match reader.schedule_at(offset)? {
                Some(active) if !stopped.contains(&offset) => {
                    run(reader, offset, &active, unix_ms)?
                }
                // The schedule was stopped, replaced or removed.
                Some(_) | None => (None, None),
            };

            // The entry is removed only now, so that a failed read does not lose the run.
            self.entries.remove(&(due_ms, offset));
            if let Some(next_ms) = next_ms {
                self.entries.insert((next_ms, offset));
            }

            if let Some(due_run) = due_run {
                bytes += due_run.message.record.size();
                runs.push(due_run);
            }
            if bytes > PASS_BYTES {
                break;
            }
        }
        Ok(true)
    }
}

/// Returns a run, unless the stream no longer captures its subject, and the time at
/// which the schedule must be examined again.
fn run(
    reader: &ScheduleReader<'_>,
    offset: u64,
    active: &ActiveSchedule,
    unix_ms: i64,
) -> Result<(Option<ScheduleRun>, Option<i64>), ReadError> {
    let ActiveSchedule { subject, record, schedule } = active;
    let is_single = schedule.once_at().is_some();
    let next_ms = if is_single { None } else { schedule.next_after(unix_ms) };

    let source = reader.source_record(&**schedule)?;
    let mut message = schedule.message(source.as_ref().unwrap_or(record), unix_ms, next_ms);
    // The write succeeds only while the schedule is in effect, and a single run removes it.
    let write = message.extras.to_mut().stream_write.get_or_insert_default();
    write.expected_stream = Some((reader.stream.name.clone(), 0));
    write.expected_subject_end = Some((Filter::literal(subject), offset + 1));
    write.replaces = is_single.then_some(offset);

    let is_captured = matches!(&message.to, Address::Subject(_, to) if reader.stream.captures(to));
    let author =
        record.properties.as_ref().and_then(|properties| properties.schedule_author.clone());
    let run = ScheduleRun { message, author, source: schedule.subjects().source };
    // A single run is examined again in case its write fails.
    let examine_ms = if is_single { Some(unix_ms.saturating_add(RETRY_MS)) } else { next_ms };
    Ok((is_captured.then_some(run), examine_ms))
}
