//! Reading one subject of a log as if it were a log: sparse offsets, the same batches.

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;
use storage::batch;
use storage::{Engine, LogId, ReadError, ReadLimits, StoredBatch, Subjects};

use crate::read::read_available;

/// Bytes of the log that one step of a reading looks at.
const STEP_BYTES: usize = 256 * 1024;
/// Steps of one reading: each finds something, but maybe one record among thousands of others.
const STEPS_MAX: usize = 16;

/// The ends of a view: first offset, and the offset after the last record.
pub(crate) fn bounds(engine: &dyn Engine, log: LogId, subject: &Subject) -> (u64, u64) {
    record_bounds(engine, log, subject).unwrap_or_else(|| {
        let end = engine.bounds(log).map_or(0, |bounds| bounds.end);
        (end, end)
    })
}

/// The same of a view with a record.
pub(crate) fn record_bounds(
    engine: &dyn Engine,
    log: LogId,
    subject: &Subject,
) -> Option<(u64, u64)> {
    engine.subject(log, subject).ok().flatten().map(|span| (span.first, span.last + 1))
}

/// Whether a record of the subject is visible. A log that cannot be read counts as one that has it:
/// what is there must not be made anew. Subjects of a protocol's own have no views.
pub(crate) fn has_records(engine: &dyn Engine, log: LogId, subject: &Subject) -> bool {
    !subject.is_private() && engine.subject(log, subject).map_or(true, |span| span.is_some())
}

/// Batches with the first records of `subject` in a range, at most about `max_bytes`.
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
        let Some((parts, next)) = step(engine, log, subject, from..range.end)? else { break };
        for part in parts {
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

/// The next batches with records of `subject`, and where to go on; `None` if there are no more.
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

/// The batch with the records of one subject alone; `None` if it has none.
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
