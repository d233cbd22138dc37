//! Views: reads one subject of a log as if it were a log of its own, with the original offsets and
//! batch format.

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;
use storage::{Engine, LogId, ReadError, ReadLimits, StoredBatch, Subjects, batch};

use super::source::read_available;

/// Bytes of the log that one step reads.
const STEP_BYTES: usize = 256 * 1024;
/// Maximum number of steps per read. A step may find only one record among thousands.
const STEPS_MAX: usize = 16;

/// Returns the start and end offsets of a view. For an empty view both are the end of the log.
pub(crate) fn bounds(
    engine: &dyn Engine,
    log: LogId,
    subject: &Subject,
) -> Result<(u64, u64), ReadError> {
    Ok(record_bounds(engine, log, subject)?.unwrap_or_else(|| {
        let end = engine.bounds(log).map_or(0, |bounds| bounds.end);
        (end, end)
    }))
}

/// Returns the start and end offsets of a view, or `None` if it is empty.
pub(crate) fn record_bounds(
    engine: &dyn Engine,
    log: LogId,
    subject: &Subject,
) -> Result<Option<(u64, u64)>, ReadError> {
    Ok(engine.subject(log, subject)?.map(|span| (span.first, span.last + 1)))
}

/// Returns `true` if a log has a visible record of the subject. If only the disk can tell, the log
/// counts as having one, so that existing data is not shadowed by a new stream. Protocol-private
/// subjects have no views.
pub(crate) fn has_records(engine: &dyn Engine, log: LogId, subject: &Subject) -> bool {
    !subject.is_private() && has_subject(engine, log, subject)
}

/// Like [`has_records`], but also for a private subject.
pub(crate) fn has_subject(engine: &dyn Engine, log: LogId, subject: &Subject) -> bool {
    engine.subject(log, subject).map_or(true, |span| span.is_some())
}

/// Returns batches with the first records of `subject` in a range, up to about `max_bytes`.
pub(crate) fn read(
    engine: &dyn Engine,
    log: LogId,
    subject: &Subject,
    range: std::ops::Range<u64>,
    max_bytes: usize,
) -> Result<Vec<Bytes>, ReadError> {
    let mut out: Vec<Bytes> = Vec::new();
    let mut bytes = 0;
    let mut from = range.start;
    for _ in 0..STEPS_MAX {
        let page = match step(engine, log, subject, from..range.end) {
            // The batches so far are returned instead of waiting for the disk.
            Err(ReadError::NotResident) if !out.is_empty() => break,
            result => result?,
        };
        let Some((parts, next)) = page else { break };

        for part in parts {
            // The first batch is returned even if it exceeds the limit, so that the reader
            // advances.
            if !out.is_empty() && bytes + part.len() > max_bytes {
                return Ok(out);
            }
            bytes += part.len();
            out.push(part);
        }
        from = next;
    }
    Ok(out)
}

/// Returns the next batches with records of `subject` and the offset to continue from, or `None` if
/// there are no more.
pub(crate) fn step(
    engine: &dyn Engine,
    log: LogId,
    subject: &Subject,
    range: std::ops::Range<u64>,
) -> Result<Option<(Vec<Bytes>, u64)>, ReadError> {
    let next = engine.next(log, &Filter::literal(subject), range.start)?;
    let Some(next) = next.filter(|next| *next < range.end) else { return Ok(None) };
    let limits = ReadLimits { max_bytes: STEP_BYTES, include_pinned: false };
    let batches = read_available(engine, log, next, limits)?;
    let Some(last) = batches.last() else { return Ok(None) };
    let parts = batches.iter().filter_map(|stored| only(stored, subject, range.end));
    Ok(Some((parts.collect(), last.last + 1)))
}

/// Returns a batch with only the records of one subject below `until`, or `None` if there are none.
fn only(stored: &StoredBatch, subject: &Subject, until: u64) -> Option<Bytes> {
    match &stored.subjects {
        Subjects::One(one) if one != subject => None,
        Subjects::One(_) if stored.last < until => Some(stored.bytes.clone()),
        Subjects::One(_) | Subjects::Each(_) => batch::without(&stored.bytes, |offset| {
            let index = usize::try_from(offset.wrapping_sub(stored.base)).unwrap_or(usize::MAX);
            offset >= until || stored.subjects.of(index) != Some(subject)
        })
        .ok()
        .flatten(),
    }
}
