//! Deletes records on request: below an offset, by filter, or individually.
//!
//! A prefix of a log is trimmed in one operation. Other records are deleted one page per write, so
//! that a large purge does not delay other clients. The reply is sent when the last page is
//! durable. If a write fails, the earlier pages stay deleted.
//!
//! A view presents the records of one subject in another stream's log as a stream. If it is
//! promoted to a stream with its own logs, its earlier records stay in that log, the predecessor.

use std::collections::VecDeque;
use std::ops::Range;

use broker_api::{Limit, OFFSETS_MAX, PurgeSelector, Reply, RequestError, StreamPurged, StreamRef};
use model::filter::{Filter, WildcardScope};
use model::subject::Subject;
use storage::{Engine, LogId, Op, RemovalReason, WriteMode, ranges};

use super::StreamEvent;
use super::registry::StreamOrView;
use super::source::{OPTIONAL_READ_WAIT, PartitionSource, PredecessorPart, read_error};
use super::view_history::parts_with_history;
use super::view_sweep::{note_last_records, write_histories};
use crate::context::EventContext;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::tables::write_error;
use crate::routing::shared_router::SharedRouter;

/// Maximum number of records deleted per write.
const PAGE: usize = 4_096;

/// A purge in progress.
#[derive(Debug)]
pub(crate) struct PendingPurge {
    reply_to: ReplyTo,
    then: AfterPurge,
    /// The writes that precede the next page, so that the start offsets of views pass its records.
    histories: Vec<Op>,
    steps: VecDeque<PurgeStep>,
    removed: u64,
    /// The page that is being deleted, if it has a single subject, for [`Engine::note_purged`].
    last_page: Option<PurgedRange>,
    /// The next action, or `None` if a load must find it.
    planned: Option<Result<PurgePage, RequestError>>,
}

impl PendingPurge {
    /// Creates the purge that precedes the deletion of a stream or view. It removes the records
    /// that are in another stream's log, because a new stream with the same name would start with
    /// them.
    pub(crate) fn before_removal(
        engine: &dyn Engine,
        router: &SharedRouter,
        reply_to: ReplyTo,
        found: &StreamOrView,
    ) -> Self {
        // The subjects to purge, each with its log, and the offset at which the purge stops.
        let mut subjects = Vec::new();
        let mut end_offset = u64::MAX;
        let id = match found {
            StreamOrView::View(view) => {
                // The subject can be in another log by now than when the view was created.
                let current_log = PartitionSource::of_view(router, view.clone()).log();
                subjects.push((current_log, view.subject.clone()));
                subjects.push((LogId(view.log), view.subject.clone()));
                view.id
            }
            StreamOrView::Stream(stream) => {
                if let Some(predecessor) = stream.predecessor
                    && let Some(subject) = stream.single_subject()
                {
                    subjects.push((LogId(predecessor.log), subject));
                    end_offset = predecessor.end_offset;
                }
                stream.id
            }
        };

        let mut steps = VecDeque::new();
        for (log, subject) in &subjects {
            if let Some(bounds) = engine.bounds(*log) {
                let filter = Filter::literal(subject);
                let range = 0..end_offset.min(bounds.end);
                steps.push_back(PurgeStep::Matching { log: *log, filter, range, limit: u64::MAX });
            }
        }

        // If no other log has records, the purge is done at once, without a search on a reader
        // thread. `first` serves only the reply to a purge, which a deletion does not send.
        let planned = subjects.is_empty().then_some(Ok(PurgePage::Done { first: 0 }));
        Self {
            reply_to,
            then: AfterPurge::Delete(id, subjects),
            histories: Vec::new(),
            steps,
            removed: 0,
            last_page: None,
            planned,
        }
    }

    /// Creates a purge of the matching records below an offset, which ends with the given reply.
    pub(crate) fn of_rollup(
        log: LogId,
        filter: Filter,
        below: u64,
        reply_to: ReplyTo,
        reply: Reply,
    ) -> Self {
        let steps = [PurgeStep::Matching { log, filter, range: 0..below, limit: u64::MAX }].into();
        Self {
            reply_to,
            then: AfterPurge::Send(Box::new(reply)),
            histories: Vec::new(),
            steps,
            removed: 0,
            last_page: None,
            planned: None,
        }
    }

    /// Creates a purge of a subject's records below an offset, for which no client waits.
    pub(crate) fn of_subject(log: LogId, subject: &Subject, below: u64) -> Self {
        let nobody = ReplyTo::silent(broker_api::ConnId { worker: 0, slot: 0, generation: 0 });
        Self::of_rollup(log, Filter::literal(subject), below, nobody, Reply::Done)
    }

    /// Returns the next operation and the number of records that it deletes, or `None` if no step
    /// is left. A [`PurgeStep::Lost`] needs no operation, and is executed here.
    fn plan_next_op(&mut self, engine: &dyn Engine) -> Result<Option<(Op, u64)>, RequestError> {
        // Tell the engine that the previous page is deleted, which saves later queries a search.
        if let Some(PurgedRange { log, subject, range }) = self.last_page.take() {
            engine.note_purged(log, &subject, range);
        }

        while let Some(step) = self.steps.pop_front() {
            let write = match step {
                PurgeStep::Below { log, first } => plan_trim(engine, log, first)?,
                PurgeStep::Offsets { log, offsets } => plan_deletion(engine, log, offsets)?,
                PurgeStep::Matching { log, filter, range, limit } => {
                    self.plan_matching_page(engine, log, filter, range, limit)?
                }
                // The engine removes these records itself.
                PurgeStep::Lost { log, below } => {
                    let purged = engine.purge_lost(log, below);
                    self.removed += purged.map_err(|error| write_error(&error))?;
                    None
                }
            };
            if write.is_some() {
                return Ok(write);
            }
        }
        Ok(None)
    }

    /// Returns the deletion of the next page of a [`PurgeStep::Matching`] and its number of
    /// records, or `None` if no record matches. The rest of the step is queued again.
    fn plan_matching_page(
        &mut self,
        engine: &dyn Engine,
        log: LogId,
        filter: Filter,
        range: Range<u64>,
        limit: u64,
    ) -> Result<Option<(Op, u64)>, RequestError> {
        let page_size = usize::try_from(limit).unwrap_or(usize::MAX).min(PAGE);
        let offsets = match engine.offsets(log, &filter, range.clone(), page_size) {
            Ok(offsets) => offsets,
            Err(error) => {
                // Put the step back for a retry. If storage is unavailable, the purge of a rollup
                // answers its publisher first, and then runs this step again.
                self.steps.push_front(PurgeStep::Matching { log, filter, range, limit });
                return Err(read_error(&error));
            }
        };
        let Some(last) = offsets.last() else { return Ok(None) };

        let removed = offsets.len() as u64;
        let page = range.start..last + 1;
        self.last_page =
            filter.as_literal().map(|subject| PurgedRange { log, subject, range: page });

        let rest = last + 1..range.end;
        let limit = limit.saturating_sub(removed);
        if limit > 0 && !rest.is_empty() {
            self.steps.push_front(PurgeStep::Matching { log, filter, range: rest, limit });
        }
        Ok(Some((Op::Delete { log, ranges: ranges::of(offsets) }, removed)))
    }

    /// Plans the purge of the records that `selector` chooses in a partition. It can wait for the
    /// disk.
    pub(crate) fn new(
        engine: &dyn Engine,
        reply_to: ReplyTo,
        source: PartitionSource,
        selector: PurgeSelector,
    ) -> Result<Self, RequestError> {
        let steps = plan_purge(engine, &source, selector)?;
        Ok(Self {
            reply_to,
            then: AfterPurge::Reply(source),
            histories: Vec::new(),
            steps,
            removed: 0,
            last_page: None,
            planned: None,
        })
    }

    /// Finds or submits the next page, or replies if the purge is complete or has failed.
    ///
    /// Returns the stream, without a reply, once a purge that precedes its deletion is complete. In
    /// all other cases the result is `None`.
    pub(crate) fn advance(
        mut self,
        cx: &mut impl EventContext<StreamEvent>,
    ) -> Option<PurgedStream> {
        write_histories(cx, std::mem::take(&mut self.histories));

        let reply_to = self.reply_to;
        match self.planned.take() {
            // No page is planned yet, so search for the next one.
            None => self.plan_page_on_reader_thread(cx),

            // A rollup is a publish that purges earlier records. Its message is already stored, so
            // an unavailable object tier must not fail it. Answer the publisher, and retry the
            // purge.
            Some(Err(RequestError::StorageUnavailable)) if self.is_publisher_waiting() => {
                self.answer_publisher_early(cx);
                return self.advance(cx);
            }
            Some(Err(error)) => cx.reject(reply_to, error),

            Some(Ok(PurgePage::Write(op, records))) => self.submit_page(cx, op, records),
            Some(Ok(PurgePage::Done { first })) => match self.then {
                AfterPurge::Delete(id, _) => {
                    return Some(PurgedStream { reply_to, stream: StreamRef::Id(id) });
                }
                AfterPurge::Send(reply) => cx.reply(reply_to, *reply),
                AfterPurge::Reply(_) => {
                    let purged = StreamPurged { records: self.removed, first };
                    cx.reply(reply_to, Reply::StreamPurged(purged));
                }
            },
        }
        None
    }

    /// Sends the reply of a rollup now, so that the purge continues without a client.
    fn answer_publisher_early(&mut self, cx: &mut impl EventContext<StreamEvent>) {
        let silent = AfterPurge::Send(Box::new(Reply::Done));
        if let AfterPurge::Send(reply) = std::mem::replace(&mut self.then, silent) {
            cx.reply(self.reply_to, *reply);
        }
        self.reply_to = ReplyTo::silent(self.reply_to.conn);
    }

    /// Plans the next page on a reader thread.
    fn plan_page_on_reader_thread(mut self, cx: &impl EventContext<StreamEvent>) {
        cx.load(PAGE * size_of::<Range<u64>>(), move |engine, _| {
            let page = if self.is_publisher_waiting() {
                storage::limit_remote_wait(OPTIONAL_READ_WAIT, || self.plan_page(engine))
            } else {
                self.plan_page(engine)
            };
            self.planned = Some(page);
            StreamEvent::Purge(Box::new(self))
        });
    }

    /// Writes an operation that deletes this number of records.
    fn submit_page(mut self, cx: &impl EventContext<StreamEvent>, op: Op, records: u64) {
        self.removed += records;
        add(&cx.counters().purged, usize::try_from(records).unwrap_or(usize::MAX));

        let is_requested = matches!(self.then, AfterPurge::Reply(_));
        let ops =
            if is_requested { vec![Op::CountRemovals(RemovalReason::Purge), op] } else { vec![op] };
        cx.submit(ops, WriteMode::Durable, cx.worker(), move |result| {
            if let Err(error) = result {
                self.last_page = None;
                self.planned = Some(Err(write_error(&error)));
            }
            StreamEvent::Purge(Box::new(self))
        });
    }

    /// Returns `true` if this is an unfinished rollup whose publisher has not got its reply.
    fn is_publisher_waiting(&self) -> bool {
        matches!(self.then, AfterPurge::Send(_))
            && self.reply_to.request_id.is_some()
            && !self.steps.is_empty()
    }

    /// Returns the writes that note the last record which `op` removes from each view: from all
    /// views of a trimmed log, or from the views of a subject that a client purges.
    fn plan_histories(&self, engine: &dyn Engine, op: &Op) -> Vec<Op> {
        let (parts, limit) = if let Op::Trim { log, first } = op {
            (parts_with_history(engine, *log), *first)
        } else if let Op::Delete { log, ranges } = op
            && let Some(last) = ranges.last()
            && let AfterPurge::Reply(source) = &self.then
        {
            let mut parts = Vec::new();
            if let Some(page) = &self.last_page {
                parts = parts_with_history(engine, *log);
                parts.retain(|part| part.filter.matches(&page.subject));
            }
            // A view that is being purged gets a history if it has none.
            parts.extend(
                source
                    .view_parts()
                    .filter(|part| part.log == *log && part.stored(engine).is_none()),
            );
            (parts, last.end)
        } else {
            return Vec::new();
        };

        note_last_records(engine, &parts, limit)
    }

    /// Finds the records of the next page. It can wait for the disk.
    fn plan_page(&mut self, engine: &dyn Engine) -> Result<PurgePage, RequestError> {
        if let Some((op, records)) = self.plan_next_op(engine)? {
            self.histories = self.plan_histories(engine, &op);
            return Ok(PurgePage::Write(op, records));
        }

        let first = match &self.then {
            AfterPurge::Reply(source) => source.start_offset(engine).unwrap_or(0),
            AfterPurge::Send(_) => 0,
            AfterPurge::Delete(_, subjects) => {
                // The engine remembers that these subjects are empty. Otherwise the name could
                // resolve to a view again.
                for (log, subject) in subjects {
                    engine.subject(*log, subject).map_err(|error| read_error(&error))?;
                }
                0
            }
        };
        Ok(PurgePage::Done { first })
    }
}

/// A range of a log in which a page has all records of a subject.
#[derive(Debug)]
struct PurgedRange {
    log: LogId,
    subject: Subject,
    range: Range<u64>,
}

/// The next action of a purge.
#[derive(Debug)]
enum PurgePage {
    /// An operation, and the number of records that it deletes.
    Write(Op, u64),
    /// No record is left to delete. The partition now starts at `first`.
    Done { first: u64 },
}

/// The action that follows the last page.
#[derive(Debug)]
enum AfterPurge {
    /// Reply with the new start offset of this partition.
    Reply(PartitionSource),
    /// Send this reply.
    Send(Box<Reply>),
    /// Delete the stream or view with this id, whose records were these subjects of other logs.
    Delete([u8; 16], Vec<(LogId, Subject)>),
}

/// A remaining part of a purge.
#[derive(Debug)]
enum PurgeStep {
    /// The first `limit` records in a range of a log that match a filter.
    Matching { log: LogId, filter: Filter, range: Range<u64>, limit: u64 },
    /// Individual offsets of a log.
    Offsets { log: LogId, offsets: Vec<u64> },
    /// All records of a log below an offset.
    Below { log: LogId, first: u64 },
    /// The records of a log below an offset that [`Engine::lost_offsets`] lists.
    Lost { log: LogId, below: u64 },
}

/// A stream or view whose records were purged and that is now to be deleted.
pub(crate) struct PurgedStream {
    pub(crate) reply_to: ReplyTo,
    pub(crate) stream: StreamRef,
}

/// Returns the trim of a log and its number of records, unless the log is already trimmed.
fn plan_trim(
    engine: &dyn Engine,
    log: LogId,
    first: u64,
) -> Result<Option<(Op, u64)>, RequestError> {
    let bounds = engine.bounds(log).ok_or(RequestError::NotFound)?;
    if first <= bounds.first {
        return Ok(None);
    }

    let kept = count_records(engine, log, first..bounds.end)?;
    Ok(Some((Op::Trim { log, first }, bounds.records.saturating_sub(kept))))
}

/// Returns the deletion of offsets and its number of records, unless none of them has a record.
fn plan_deletion(
    engine: &dyn Engine,
    log: LogId,
    offsets: Vec<u64>,
) -> Result<Option<(Op, u64)>, RequestError> {
    let ranges = ranges::of(offsets);
    let mut removed = 0;
    for range in ranges.clone() {
        removed += count_records(engine, log, range)?;
    }
    Ok((removed > 0).then_some((Op::Delete { log, ranges }, removed)))
}

fn count_records(engine: &dyn Engine, log: LogId, range: Range<u64>) -> Result<u64, RequestError> {
    let all = Filter::everything(WildcardScope::All);
    engine.count(log, &all, range).map_err(|error| read_error(&error))
}

/// Translates a purge of a partition into steps on the logs that hold its records.
fn plan_purge(
    engine: &dyn Engine,
    source: &PartitionSource,
    selector: PurgeSelector,
) -> Result<VecDeque<PurgeStep>, RequestError> {
    let (first, end) = source.bounds(engine).map_err(|error| read_error(&error))?;
    let resolve_end = |below: Option<u64>| match below {
        None => Ok(end),
        Some(below) if below > source.high_watermark(engine, end) => Err(RequestError::OutOfRange),
        // Stop at `end`, which an open transaction holds below the high watermark. The records
        // from there on must stay until the transaction has ended.
        Some(below) => Ok(below.min(end)),
    };

    match selector {
        PurgeSelector::Below(offset) => plan_prefix(engine, source, first..resolve_end(offset)?),
        PurgeSelector::Lost(offset) => Ok(match source {
            PartitionSource::Log(log) | PartitionSource::Promoted { log, .. } => {
                [PurgeStep::Lost { log: *log, below: resolve_end(offset)? }].into()
            }
            // Purge nothing for a view: its log belongs to another stream, and it is unknown which
            // of the lost records were the view's.
            PartitionSource::View { .. } | PartitionSource::Filtered(..) => VecDeque::new(),
        }),
        PurgeSelector::Matching { filter, below: offset, keep } => {
            let upto = resolve_end(offset)?;
            plan_matching(engine, source, &filter, first..upto, keep)
        }
        PurgeSelector::Offsets(offsets) if offsets.len() > OFFSETS_MAX => {
            Err(RequestError::Limit(Limit::OffsetsPerPurge))
        }
        PurgeSelector::Offsets(offsets) => plan_offsets(engine, source, offsets),
    }
}

/// Plans the deletion of the first records of a partition. Its own log is trimmed. In a log that it
/// shares with other subjects, its records are deleted individually.
fn plan_prefix(
    engine: &dyn Engine,
    source: &PartitionSource,
    prefix: Range<u64>,
) -> Result<VecDeque<PurgeStep>, RequestError> {
    let all = Filter::everything(WildcardScope::All);
    let keep = 0;
    match source {
        PartitionSource::Log(log) => Ok([PurgeStep::Below { log: *log, first: prefix.end }].into()),
        PartitionSource::Filtered(..) => Err(RequestError::Reserved),
        PartitionSource::View { .. } => plan_matching(engine, source, &all, prefix, keep),
        PartitionSource::Promoted { log, until, .. } => {
            let in_predecessor = prefix.start..prefix.end.min(*until);
            let mut steps = plan_matching(engine, source, &all, in_predecessor, keep)?;
            steps.push_back(PurgeStep::Below { log: *log, first: prefix.end });
            Ok(steps)
        }
    }
}

/// Plans the deletion of individual offsets of a partition.
fn plan_offsets(
    engine: &dyn Engine,
    source: &PartitionSource,
    mut offsets: Vec<u64>,
) -> Result<VecDeque<PurgeStep>, RequestError> {
    offsets.sort_unstable();
    offsets.dedup();
    let (log, subject) = match source {
        PartitionSource::Filtered(..) => return Err(RequestError::Reserved),
        PartitionSource::Log(log) => {
            return Ok([PurgeStep::Offsets { log: *log, offsets }].into());
        }
        PartitionSource::View { log, subject, .. }
        | PartitionSource::Promoted { log, subject, .. } => (*log, subject),
    };

    // Keep only the offsets whose record has this subject, because the log can also have records
    // of other subjects, which this partition must not delete.
    let filter = Filter::literal(subject);
    let of_subject = |log, mut offsets: Vec<u64>| {
        offsets.retain(|offset| {
            engine.count(log, &filter, *offset..offset.saturating_add(1)) == Ok(1)
        });
        PurgeStep::Offsets { log, offsets }
    };

    let Some(PredecessorPart { log: old, until, .. }) = source.older() else {
        return Ok([of_subject(log, offsets)].into());
    };
    // The offsets below `until` are in the predecessor log, and the others in the current one.
    let newer = offsets.split_off(offsets.partition_point(|offset| *offset < until));
    Ok([of_subject(old, offsets), of_subject(log, newer)].into())
}

/// Plans the deletion of the matching records in a range, except the newest `keep`.
fn plan_matching(
    engine: &dyn Engine,
    source: &PartitionSource,
    filter: &Filter,
    range: Range<u64>,
    keep: u64,
) -> Result<VecDeque<PurgeStep>, RequestError> {
    if range.is_empty() {
        return Ok(VecDeque::new());
    }

    let mut segments: Vec<(LogId, Filter, Range<u64>)> = match source {
        PartitionSource::Log(log) => vec![(*log, filter.clone(), range)],
        PartitionSource::Filtered(..) => return Err(RequestError::Reserved),
        // A view has one subject, so a filter matches all of its records or none.
        PartitionSource::View { subject, .. } | PartitionSource::Promoted { subject, .. }
            if !filter.matches(subject) =>
        {
            Vec::new()
        }
        PartitionSource::View { log, subject, .. }
        | PartitionSource::Promoted { log, subject, .. } => {
            let filter = Filter::literal(subject);
            match source.older() {
                None => vec![(*log, filter, range)],
                Some(PredecessorPart { log: old, until, .. }) => vec![
                    (old, filter.clone(), range.start..range.end.min(until)),
                    (*log, filter, range.start.max(until)..range.end),
                ],
            }
        }
    };
    segments.retain(|(.., range)| !range.is_empty());

    if keep == 0 {
        // Delete without a limit, which saves the search that counts the records.
        let step =
            |(log, filter, range)| PurgeStep::Matching { log, filter, range, limit: u64::MAX };
        return Ok(segments.into_iter().map(step).collect());
    }

    plan_all_but_newest(engine, segments, keep)
}

/// Plans the deletion of the matching records in ranges of logs, except the newest `keep`.
fn plan_all_but_newest(
    engine: &dyn Engine,
    segments: Vec<(LogId, Filter, Range<u64>)>,
    keep: u64,
) -> Result<VecDeque<PurgeStep>, RequestError> {
    let mut counted = Vec::new();
    let mut total: u64 = 0;
    for (log, filter, range) in segments {
        let count = engine.count(log, &filter, range.clone()).map_err(|e| read_error(&e))?;
        total += count;
        counted.push((log, filter, range, count));
    }

    // The older segment comes first, so the newest records are the ones that stay.
    let mut to_delete = total.saturating_sub(keep);
    let mut steps = VecDeque::new();
    for (log, filter, range, count) in counted {
        let limit = to_delete.min(count);
        to_delete -= limit;
        if limit > 0 {
            steps.push_back(PurgeStep::Matching { log, filter, range, limit });
        }
    }
    Ok(steps)
}
