//! Scheduled messages (NATS ADR-51): the headers of a schedule, and the messages that it generates.
//!
//! The same parser checks a published message and reads the stored record, so the broker never runs
//! a schedule whose subjects it has not authorized.

#[cfg(feature = "cron")]
mod cron;

use broker_api::{
    BoxedExtras, Publish, Rollup, Schedule, ScheduleRecord, ScheduleSubjects, StreamWrite,
};
use bytes::Bytes;
use model::fields::SourceProtocol;
use model::record::{Address, Exchange, Header, Record};
use model::render;
use model::subject::Subject;

use crate::error::ErrorCode;
use crate::json::{Timestamp, nanos_to_ms, parse_duration};

const PATTERN_INVALID: ErrorCode =
    ErrorCode::new(400, 10189, "message schedules pattern is invalid");
#[cfg(not(feature = "cron"))]
const CRON_UNAVAILABLE: ErrorCode =
    ErrorCode::new(400, 10189, "this build has no cron schedules; use @at or @every");
pub(crate) const TARGET_INVALID: ErrorCode =
    ErrorCode::new(400, 10190, "message schedules target is invalid");
const TTL_INVALID: ErrorCode =
    ErrorCode::new(400, 10191, "message schedules invalid per-message TTL");
const ROLLUP_INVALID: ErrorCode = ErrorCode::new(400, 10192, "message schedules invalid rollup");
pub(crate) const SOURCE_INVALID: ErrorCode =
    ErrorCode::new(400, 10203, "message schedules source is invalid");
const SCHEDULER_INVALID: ErrorCode =
    ErrorCode::new(400, 10212, "message schedules invalid scheduler");

/// The shortest interval and the shortest TTL in milliseconds.
const DURATION_MIN_MS: u64 = 1_000;
/// The headers of the content that a generated message does not get, by their prefixes.
const OMITTED: [&[u8]; 5] =
    [b"Nats-Schedule", b"Nats-Expected-", b"Nats-Rollup", b"Nats-TTL", b"Nats-Batch-"];

type Parsed<T> = Result<T, &'static ErrorCode>;

/// The times at which a schedule runs, in Unix milliseconds.
#[derive(Debug)]
enum Times {
    At(i64),
    /// At multiples of an interval after the schedule was published.
    Every {
        interval_ms: u64,
    },
    #[cfg(feature = "cron")]
    Cron(Box<cron::CronTimes>),
}

/// The headers of a schedule.
#[derive(Debug)]
struct ScheduleHeaders {
    times: Times,
    target: Subject,
    source: Option<Subject>,
    /// The text of the TTL, and its value in milliseconds unless it is `never`.
    ttl: Option<(Bytes, Option<u64>)>,
    has_rollup: bool,
}

impl ScheduleHeaders {
    fn subjects(&self) -> ScheduleSubjects {
        let target = self.target.clone();
        let source = self.source.clone();
        ScheduleSubjects { target, source, has_ttl: self.ttl.is_some() }
    }
}

/// The effect of a message's headers on the schedules of its stream.
enum Instruction {
    Start(ScheduleHeaders),
    Stop(Subject),
}

/// Returns the first value of a header that is not empty.
fn header<'a>(block: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let value = |line: &'a [u8]| {
        let value = line.strip_prefix(name.as_bytes())?.strip_prefix(b":")?.trim_ascii();
        (!value.is_empty()).then_some(value)
    };
    block.split(|byte| *byte == b'\n').find_map(value)
}

fn duration_ms(text: &str) -> Option<u64> {
    let ms = parse_duration(text).and_then(nanos_to_ms);
    ms.filter(|ms| *ms >= DURATION_MIN_MS)
}

fn parse_times(pattern: &[u8], zone: Option<&[u8]>) -> Parsed<Times> {
    let pattern = std::str::from_utf8(pattern).map_err(|_| &PATTERN_INVALID)?;
    let times = match (pattern.strip_prefix("@at "), pattern.strip_prefix("@every ")) {
        (Some(time), _) => Timestamp::parse(time).map(|time| Times::At(time.0)),
        (None, Some(text)) => duration_ms(text).map(|interval_ms| Times::Every { interval_ms }),
        #[cfg(feature = "cron")]
        (None, None) => return Ok(Times::Cron(Box::new(cron::CronTimes::parse(pattern, zone)?))),
        #[cfg(not(feature = "cron"))]
        (None, None) => return Err(&CRON_UNAVAILABLE),
    };

    // Only cron expressions have a time zone.
    if zone.is_some() {
        return Err(&PATTERN_INVALID);
    }
    times.ok_or(&PATTERN_INVALID)
}

fn parse_ttl(value: &[u8]) -> Parsed<(Bytes, Option<u64>)> {
    let text = std::str::from_utf8(value).map_err(|_| &TTL_INVALID)?;
    let seconds = text.parse::<u32>().ok().filter(|seconds| *seconds > 0);
    let ms = seconds.map(|seconds| u64::from(seconds) * 1_000).or_else(|| duration_ms(text));
    if ms.is_none() && text != "never" {
        return Err(&TTL_INVALID);
    }
    Ok((Bytes::copy_from_slice(value), ms))
}

/// Returns whether the headers of a message to `subject` start a schedule or stop one, or `None`
/// if they do neither.
fn parse(block: &[u8], subject: &Subject) -> Parsed<Option<Instruction>> {
    // A header must name a subject that is neither that of the message nor an inbox.
    let other_subject = |name: &[u8]| {
        render::nats::parse(name).ok().filter(|other| other != subject && !other.is_inbox())
    };
    let Some(pattern) = header(block, "Nats-Schedule") else {
        let Some(b"purge") = header(block, "Nats-Schedule-Next") else { return Ok(None) };
        let stopped = header(block, "Nats-Scheduler").and_then(other_subject);
        return Ok(Some(Instruction::Stop(stopped.ok_or(&SCHEDULER_INVALID)?)));
    };

    let times = parse_times(pattern, header(block, "Nats-Schedule-Time-Zone"))?;
    let target = header(block, "Nats-Schedule-Target").and_then(other_subject);
    let target = target.ok_or(&TARGET_INVALID)?;
    let source = header(block, "Nats-Schedule-Source")
        .map(|name| other_subject(name).filter(|source| *source != target).ok_or(&SOURCE_INVALID))
        .transpose()?;
    let ttl = header(block, "Nats-Schedule-TTL").map(parse_ttl).transpose()?;

    let schedule_rollup = header(block, "Nats-Schedule-Rollup");
    let rollups = [schedule_rollup, header(block, "Nats-Rollup")];
    if rollups.into_iter().flatten().any(|rollup| rollup != b"sub") {
        return Err(&ROLLUP_INVALID);
    }
    let has_rollup = schedule_rollup.is_some();
    Ok(Some(Instruction::Start(ScheduleHeaders { times, target, source, ttl, has_rollup })))
}

/// Adds the schedule headers of a published message to its write.
pub(crate) fn apply(block: &[u8], subject: &Subject, write: &mut StreamWrite) -> Parsed<()> {
    write.schedule = match parse(block, subject)? {
        Some(Instruction::Start(headers)) => {
            // A subject has one schedule.
            write.rollup = Some(Rollup::Subject);
            Some(headers.subjects())
        }
        Some(Instruction::Stop(subject)) => Some(ScheduleRecord::Stop(subject).subjects()),
        None => None,
    };
    Ok(())
}

/// Reads a stored record of `subject`, if it starts or stops a schedule. `private` is the exchange
/// of `$` subjects.
///
/// Only the header block of a NATS publisher counts. The headers of other protocols' messages have
/// not been checked.
pub fn read_schedule(
    subject: &Subject,
    record: &Record,
    private: &Exchange,
) -> Option<ScheduleRecord> {
    let raw = record.properties.as_ref()?.raw.as_ref()?;
    if raw.protocol != SourceProtocol::Nats {
        return None;
    }

    Some(match parse(&raw.block, subject).ok()?? {
        Instruction::Stop(subject) => ScheduleRecord::Stop(subject),
        Instruction::Start(headers) => ScheduleRecord::Start(Box::new(StoredSchedule {
            exchange: if headers.target.is_private() { private.clone() } else { Exchange::SHARED },
            subject: subject.clone(),
            published_ms: record.timestamp_ms,
            headers,
        })),
    })
}

/// A schedule that a stream has stored.
#[derive(Debug)]
struct StoredSchedule {
    headers: ScheduleHeaders,
    subject: Subject,
    /// The exchange of the target.
    exchange: Exchange,
    published_ms: i64,
}

impl Schedule for StoredSchedule {
    fn once_at(&self) -> Option<i64> {
        if let Times::At(time_ms) = self.headers.times { Some(time_ms) } else { None }
    }

    fn next_after(&self, after_ms: i64) -> Option<i64> {
        match &self.headers.times {
            Times::At(_) => None,
            Times::Every { interval_ms } => {
                let elapsed_ms = after_ms.saturating_sub(self.published_ms).max(0).unsigned_abs();
                let runs = elapsed_ms / interval_ms + 1;
                self.published_ms.checked_add_unsigned(runs.checked_mul(*interval_ms)?)
            }
            #[cfg(feature = "cron")]
            Times::Cron(cron) => cron.next_after(after_ms),
        }
    }

    fn subjects(&self) -> ScheduleSubjects {
        self.headers.subjects()
    }

    /// Builds the message that the schedule publishes now. `next_ms` is the time of the one after
    /// it.
    fn message(&self, content: &Record, unix_ms: i64, next_ms: Option<i64>) -> Publish {
        let ScheduleHeaders { target, ttl, has_rollup, .. } = &self.headers;
        let is_kept =
            |header: &&Header| !OMITTED.iter().any(|prefix| header.name.starts_with(prefix));
        let mut record = Record {
            key: content.key.clone(),
            value: content.value.clone(),
            headers: content.headers.iter().filter(is_kept).cloned().collect(),
            guarantee: content.guarantee,
            ..Record::default()
        };
        if let Some(original) = &content.properties {
            let properties = record.properties_mut();
            properties.content_type.clone_from(&original.content_type);
            properties.correlation.clone_from(&original.correlation);
            properties.priority = original.priority;
        }
        if let Some((_, Some(ttl_ms))) = ttl {
            record.properties_mut().expires_at_ms = Some(unix_ms.saturating_add_unsigned(*ttl_ms));
        }

        // The value `purge` marks the last message of a schedule.
        let next = next_ms.map_or_else(|| "purge".to_owned(), |ms| Timestamp(ms).to_string());
        let mut add_header = |name: &'static str, value: Bytes| {
            record.headers.push(Header { name: name.into(), value: Some(value) });
        };
        add_header("Nats-Scheduler", render::nats::to_bytes(&self.subject));
        add_header("Nats-Schedule-Next", next.into());
        if let Some((text, _)) = ttl {
            add_header("Nats-TTL", text.clone());
        }
        if *has_rollup {
            add_header("Nats-Rollup", "sub".into());
        }

        let rollup = has_rollup.then_some(Rollup::Subject);
        let stream_write = Some(Box::new(StreamWrite { rollup, ..StreamWrite::default() }));
        let to = Address::Subject(self.exchange.clone(), target.clone());
        Publish { extras: BoxedExtras::of_write(stream_write), ..Publish::new(to, record) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_of(fields: &str) -> Option<u16> {
        let subject = Subject::from_tokens(["s"]).unwrap();
        let block = format!("NATS/1.0\r\n{}\r\n\r\n", fields.replace('|', "\r\nNats-Schedule-"));
        parse(block.as_bytes(), &subject).err().map(|code| code.with("").err_code)
    }

    #[test]
    fn invalid_schedule_headers_have_their_error_codes() {
        let cases = [
            ("Nats-Schedule: @every 1s|Target: t", None),
            ("Nats-Schedule: @at 2030-01-01T00:00:00Z|Target: t|TTL: never|Rollup: sub", None),
            ("Nats-Schedule: @every 999ms|Target: t", Some(10189)),
            ("Nats-Schedule: @every 1s|Target: t|Time-Zone: UTC", Some(10189)),
            ("Nats-Schedule: @every 1s", Some(10190)),
            ("Nats-Schedule: @every 1s|Target: s", Some(10190)),
            ("Nats-Schedule: @every 1s|Target: t.*", Some(10190)),
            ("Nats-Schedule: @every 1s|Target: t|TTL: 1ms", Some(10191)),
            ("Nats-Schedule: @every 1s|Target: t|Rollup: all", Some(10192)),
            ("Nats-Schedule: @every 1s|Target: t|Source: t", Some(10203)),
            ("Nats-Schedule-Next: purge", Some(10212)),
        ];
        for (fields, expected) in cases {
            assert_eq!(error_of(fields), expected, "{fields}");
        }
    }
}
