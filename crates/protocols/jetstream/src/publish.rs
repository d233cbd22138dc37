//! The headers that control how a stream stores a message, and the publish acknowledgement.

use broker_api::{Limit, Reply, RequestError, Rollup, StreamViolation, StreamWrite};
use bytes::{Bytes, BytesMut};
use model::filter::Filter;
use model::record::Record;
use model::subject::Subject;
use nats_codec::encode::put_number;
use serde_json::json;

use crate::error::{ApiError, ErrorCode};
use crate::json::parse_filter;
use crate::name::{StreamName, sequence, write_name};
use crate::schedule;

const INCREMENT_MISSING: ErrorCode =
    ErrorCode::new(400, 10169, "message counter increment is missing");
const DUPLICATE_IN_BATCH: ErrorCode =
    ErrorCode::new(400, 10201, "atomic publish batch contains duplicate message id");

/// The JetStream headers of a published message.
#[derive(Debug, Default)]
pub struct PublishHeaders {
    /// The conditions and effects of the write, if the message has any.
    pub write: Option<Box<StreamWrite>>,
    /// The error with which a stream refuses the message as an ordinary publish.
    ///
    /// `Nats-Incr` and `Nats-Batch-Id` are errors in an ordinary publish. For these two, `ingest`
    /// first looks up the stream, and takes over the message if the stream has the feature.
    pub invalid: Option<&'static ErrorCode>,
}

impl PublishHeaders {
    /// Reads the header block of a message to `subject`, as for a stream without counters and
    /// atomic batches. As in nats-server, names are compared with their case, and the first header
    /// of a name supplies the value. `ttl_ms` is the record's TTL, which the session has read from
    /// `Nats-TTL`.
    pub fn parse(block: &Bytes, subject: &Subject, ttl_ms: Option<i64>) -> Self {
        let mut headers = HeaderValues::default();
        // The lines are read backward, so that the first header of a name overwrites the others.
        for (name, value) in block.rsplit(|byte| *byte == b'\n').filter_map(nats_header) {
            headers.set(block, name, value, ttl_ms);
        }

        let subject_error = headers.add_subject_condition(subject).err();
        let mut write = headers.write;
        let schedule_error = if headers.has_schedule {
            schedule::apply(block, subject, &mut write).err()
        } else {
            None
        };

        // `ingest` recognizes a message of a batch by its error. No other error may hide that one,
        // because the batch must see an invalid message in order to end.
        let invalid = if headers.has_batch_id {
            Some(&ErrorCode::ATOMIC_DISABLED)
        } else {
            schedule_error.or(subject_error).or(headers.error)
        };
        write.is_invalid = invalid.is_some();

        // Connected subscribers get the message even if the stream refuses it for an unmet
        // expectation.
        write.deliver_unexpected = write.expected_end.is_some()
            || write.expected_subject_end.is_some()
            || write.expected_last_id.is_some();
        Self { write: (write != StreamWrite::default()).then(|| Box::new(write)), invalid }
    }
}

/// Splits the line `Nats-<name>: <value>`. Returns `None` for other lines and for an empty value.
#[inline]
fn nats_header(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let field = line.strip_prefix(b"Nats-")?;
    let colon = field.iter().position(|byte| *byte == b':')?;
    let value = field[colon + 1..].trim_ascii();
    if value.is_empty() { None } else { Some((&field[..colon], value)) }
}

/// The values of the `Nats-*` headers, before those that depend on each other are combined.
#[derive(Default)]
struct HeaderValues<'a> {
    write: StreamWrite,
    /// The error of a single header. A valid header of the same name does not clear it.
    error: Option<&'static ErrorCode>,
    /// The expected last sequence of a subject.
    subject_end: Option<u64>,
    /// The subject to which `subject_end` applies, if a header names one.
    named_subject: Option<&'a [u8]>,
    has_schedule: bool,
    has_batch_id: bool,
}

impl<'a> HeaderValues<'a> {
    /// Records the header `Nats-<name>`, whose `value` is a part of `block`.
    #[inline]
    fn set(&mut self, block: &Bytes, name: &[u8], value: &'a [u8], ttl_ms: Option<i64>) {
        /// Replaces a malformed sequence, so that its condition fails.
        const IMPOSSIBLE_END: u64 = u64::MAX;

        let text = || String::from_utf8_lossy(value);
        let number = || Some(text().parse().unwrap_or(IMPOSSIBLE_END));
        let write = &mut self.write;
        match (name, value) {
            (b"Msg-Id", _) => write.message_id = Some(block.slice_ref(value)),
            (b"Expected-Stream", _) => {
                let name = StreamName::parse(&text());
                write.expected_stream = Some((name.stream.clone(), name.partition()));
            }
            (b"Expected-Last-Sequence", _) => write.expected_end = number(),
            (b"Expected-Last-Subject-Sequence", _) => self.subject_end = number(),
            (b"Expected-Last-Subject-Sequence-Subject", _) => self.named_subject = Some(value),
            (b"Expected-Last-Msg-Id", _) => write.expected_last_id = Some(block.slice_ref(value)),
            (b"Rollup", b"sub") => write.rollup = Some(Rollup::Subject),
            (b"Rollup", b"all") => write.rollup = Some(Rollup::All),
            (b"Rollup", _) => self.error = Some(&ErrorCode::ROLLUP_INVALID),
            (b"TTL", b"0" | b"0s") => {}
            (b"TTL", b"never") => write.has_ttl = true,
            (b"TTL", _) if ttl_ms.is_some_and(|ms| ms >= 1_000) => write.has_ttl = true,
            (b"TTL", _) => self.error = Some(&ErrorCode::TTL_INVALID),
            // An ordinary stream refuses this header. For a counter stream, `ingest` handles it.
            (b"Incr", _) => self.error = Some(&ErrorCode::COUNTERS_DISABLED),
            (b"Batch-Id", _) => self.has_batch_id = true,
            (b"Schedule" | b"Schedule-Next", _) => self.has_schedule = true,
            _ => {}
        }
    }

    /// Adds the expected last sequence of the named subject, or else of the message's own, to the
    /// write. Fails if a named subject is invalid or has no expected sequence.
    #[inline]
    fn add_subject_condition(&mut self, own_subject: &Subject) -> Result<(), &'static ErrorCode> {
        let Some(named) = self.named_subject else {
            self.write.expected_subject_end =
                self.subject_end.map(|end| (Filter::literal(own_subject), end));
            return Ok(());
        };

        let filter = parse_filter(&String::from_utf8_lossy(named));
        let (Some(filter), Some(end)) = (filter, self.subject_end) else {
            return Err(&ErrorCode::EXPECTED_SUBJECT_INVALID);
        };
        self.write.expected_subject_end = Some((filter, end));
        Ok(())
    }
}

/// Returns `true` if a record has the header `Nats-TTL: never` (NATS ADR-43).
pub fn never_expires(record: &Record) -> bool {
    let ttl = record.headers.iter().find(|header| header.name == "Nats-TTL");
    ttl.is_some_and(|header| header.value.as_deref() == Some(b"never"))
}

/// Returns a header block without the named headers, and without the empty line at its end.
pub fn without_headers(block: &[u8], is_removed: impl Fn(&[u8]) -> bool) -> BytesMut {
    let mut kept = BytesMut::with_capacity(block.len());
    for line in block.split_inclusive(|byte| *byte == b'\n') {
        let name = line.split(|byte| *byte == b':').next().unwrap_or_default();
        if !line.trim_ascii().is_empty() && !is_removed(name) {
            kept.extend_from_slice(line);
        }
    }
    kept
}

/// The response to a published message that has a reply subject.
#[derive(Debug, PartialEq, Eq)]
pub enum PublishAck {
    /// The acknowledgement or the error, as JSON.
    Json(Bytes),
    /// A stream has stored the message and sends no acknowledgement.
    Silent,
    /// No stream has handled the message, so it is an ordinary request.
    NotCaptured,
}

impl PublishAck {
    /// Converts the broker's reply to a publish. `invalid` is from [`PublishHeaders`].
    pub fn new(reply: &Reply, invalid: Option<&ErrorCode>, node: &broker_api::Node) -> Self {
        if let Reply::Stored(stored) = reply {
            if stored.no_ack {
                return Self::Silent;
            }

            let mut json = BytesMut::with_capacity(stored.stream.len() + 48);
            json.extend_from_slice(br#"{"stream":""#);
            // A stream name has no character that JSON escapes.
            let suffix = (stored.partitions > 1).then_some(stored.partition);
            write_name(&stored.stream, suffix, &mut json);
            json.extend_from_slice(br#"","seq":"#);
            put_number(&mut json, sequence(stored.offset));
            json.extend_from_slice(domain_field(node).as_bytes());
            if stored.duplicate {
                json.extend_from_slice(br#","duplicate":true"#);
            }
            json.extend_from_slice(b"}");
            return Self::Json(json.freeze());
        }

        let Reply::Error(error) = reply else { return Self::NotCaptured };
        match store_error(error, invalid) {
            Some(error) => {
                Self::Json(json!({ "error": error, "stream": "", "seq": 0 }).to_string().into())
            }
            None => Self::NotCaptured,
        }
    }
}

/// Returns the `domain` field of an acknowledgement with its leading comma, or an empty text.
pub(crate) fn domain_field(node: &broker_api::Node) -> String {
    // A domain has no character that JSON escapes.
    node.domain.as_ref().map(|domain| format!(r#","domain":"{domain}""#)).unwrap_or_default()
}

/// Returns the JetStream error of a failed publish, or `None` if the error does not prove that a
/// stream was involved. The message may then be a plain request, whose sender expects no JSON.
pub(crate) fn store_error(error: &RequestError, invalid: Option<&ErrorCode>) -> Option<ApiError> {
    let failed = ErrorCode::STORE_FAILED;
    if let RequestError::Stream(violation) = error {
        return Some(match violation {
            StreamViolation::Sealed => ErrorCode::STREAM_SEALED.into(),
            StreamViolation::RollupDenied => ErrorCode::ROLLUP_INVALID.with("rollup not permitted"),
            StreamViolation::TtlDenied => ErrorCode::TTL_DISABLED.into(),
            StreamViolation::Duplicate => DUPLICATE_IN_BATCH.into(),
            StreamViolation::CounterMismatch => INCREMENT_MISSING.into(),
            StreamViolation::SchedulesDenied => ErrorCode::SCHEDULES_DISABLED.into(),
            StreamViolation::ScheduleTarget => schedule::TARGET_INVALID.into(),
            StreamViolation::ScheduleSource => schedule::SOURCE_INVALID.into(),
            StreamViolation::SubjectLimit => failed.with("maximum messages per subject exceeded"),
            StreamViolation::InvalidWrite => invalid.copied().unwrap_or(failed).into(),
            StreamViolation::WrongStream => ErrorCode::WRONG_STREAM.into(),
            StreamViolation::WrongEnd(end) => {
                ErrorCode::WRONG_LAST_SEQUENCE.with(format_args!("wrong last sequence: {end}"))
            }
            StreamViolation::WrongLastId => ErrorCode::WRONG_LAST_ID.into(),
            StreamViolation::DeleteDenied
            | StreamViolation::PurgeDenied
            | StreamViolation::WrongBookmark
            | StreamViolation::SourceCycle
            | StreamViolation::NameOfOtherProtocol
            | StreamViolation::DirectDenied
            | StreamViolation::PermanentOption
            | StreamViolation::PermanentPartitions
            | StreamViolation::Timestamp
            | StreamViolation::TooFewReplicas
            | StreamViolation::OpenTransaction
            | StreamViolation::PermanentFilters => failed.with(violation),
        });
    }

    if *error == RequestError::Limit(Limit::RecordsPerStream) {
        Some(failed.with("maximum messages exceeded or maximum bytes exceeded"))
    } else if let RequestError::TooLarge(_) = error {
        Some(ErrorCode::MESSAGE_TOO_LARGE.into())
    } else if *error == RequestError::Limit(Limit::BytesPerWrite) {
        Some(failed.with("the message is too large, or its condition matches over 4,096 subjects"))
    } else if matches!(
        error,
        RequestError::Limit(Limit::MemoryForSubjects) | RequestError::OverQuota
    ) {
        Some(failed.with(error))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(fields: &str) -> PublishHeaders {
        let subject = Subject::from_tokens(["a"]).unwrap();
        PublishHeaders::parse(&format!("NATS/1.0\r\n{fields}\r\n\r\n").into(), &subject, None)
    }

    #[test]
    fn only_the_exact_header_name_sets_the_message_id() {
        assert_eq!(parse("Orig-Nats-Msg-Id: 1\r\nnats-msg-id: 2").write, None);
        let write = parse("Nats-Msg-Id: 1\r\nNats-Msg-Id: 2").write.unwrap();
        assert_eq!(write.message_id.unwrap(), "1");
    }

    #[test]
    fn unsupported_header_makes_the_write_invalid() {
        let headers = parse("Nats-Batch-Id: b");
        assert!(headers.write.unwrap().is_invalid);
        assert_eq!(headers.invalid, Some(&ErrorCode::ATOMIC_DISABLED));
    }
}
