//! An ordered scan over the subjects of many logs, of the retained messages and of live messages.
//!
//! Each source is read in small batches, so that no lock is held for long, and the batches are
//! merged in token order. The scan can block on the disk, so it runs on a blocking thread.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use broker::{BrowsedPartition, PartitionLogs, SubjectIndex, SubjectReader};
use broker_api::Message;
use driver::read_clocks;
use model::filter::{Filter, WildcardScope};
use model::subject::Subject;
use model::tree::OrderedSubject;
use storage::SubjectSpan;

use super::encoding::{spelled, text};
use super::{ApiContext, ApiResult, HttpError};
use crate::blocking::spawn_blocking;

/// The size of the first batch of a source. Most sources contribute little to a page.
const BATCH_MIN: usize = 2;
/// Maximum size of a batch.
const BATCH_MAX: usize = 256;

/// The records of a subject in one partition.
#[derive(Clone, Debug)]
pub(super) struct StoredSubject {
    pub(super) partition: BrowsedPartition,
    pub(super) span: SubjectSpan,
}

impl StoredSubject {
    pub(super) fn view(&self, subject: &Subject) -> admin_api::Subject {
        admin_api::Subject {
            name: spelled(subject),
            stream: text(&self.partition.stream),
            partition: self.partition.number,
            first: self.span.first,
            last: self.span.last,
        }
    }
}

/// The messages of a subject. It is empty if the caller cannot receive them.
#[derive(Debug, Default)]
pub(super) struct SubjectData {
    /// Ordered by log.
    pub(super) stored: Vec<StoredSubject>,
    pub(super) retained: Option<Arc<Message>>,
    /// The subject has recently had a message that nothing stores.
    pub(super) is_live: bool,
}

impl SubjectData {
    pub(super) fn is_empty(&self) -> bool {
        self.stored.is_empty() && self.retained.is_none() && !self.is_live
    }
}

/// What one source has for a subject.
enum Item {
    Stored(StoredSubject),
    Retained(Arc<Message>),
    Live,
    /// The position that a batch of retained messages has reached, if they were all hidden.
    Progress,
}

/// One log, the retained messages, or the live subjects.
struct Source {
    /// The partition, or `None` for another source.
    log: Option<BrowsedPartition>,
    buffer: VecDeque<(Subject, Item)>,
    /// The subject after which the next batch starts.
    after: Option<Subject>,
    batch: usize,
    is_complete: bool,
}

/// The sources that a scan reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScanScope {
    Logs,
    LogsAndRetained,
    /// These two, and the subjects of live messages.
    All,
}

/// A scan on behalf of the caller of a request.
pub(super) struct SubjectScan<'a> {
    cx: &'a ApiContext,
    index: SubjectIndex,
    /// The filter that the sources are read with.
    range: Filter,
    sources: Vec<Source>,
    /// The first buffered subject of each source that has one, with the index of the source.
    heads: BTreeSet<(OrderedSubject, usize)>,
}

impl<'a> SubjectScan<'a> {
    /// Starts a scan after a subject. It returns at least the subjects that match `filter`; see
    /// [`scan_range`].
    pub(super) fn new(
        cx: &'a ApiContext,
        filter: &Filter,
        after: Option<&Subject>,
        scope: ScanScope,
    ) -> ApiResult<Self> {
        let logs = cx.with_handle(|handle, conn| handle.logs_of(conn, filter));
        let (index, logs): PartitionLogs =
            logs.map_err(|error| HttpError::from(error).for_resource("filter", &spelled(filter)))?;

        let source = |log| Source {
            log,
            buffer: VecDeque::new(),
            after: after.cloned(),
            batch: BATCH_MIN,
            is_complete: false,
        };
        let mut sources: Vec<_> = logs.into_iter().map(|log| source(Some(log))).collect();
        if scope != ScanScope::Logs {
            sources.push(source(None));
        }
        if scope == ScanScope::All {
            let buffer = live_items(cx, filter, after);
            sources.push(Source { buffer, is_complete: true, ..source(None) });
        }

        let range = scan_range(filter);
        let mut scan = Self { cx, index, range, sources, heads: BTreeSet::new() };
        for source_index in 0..scan.sources.len() {
            scan.advance(source_index)?;
        }
        Ok(scan)
    }

    /// Returns the next subject without consuming it.
    pub(super) fn peek(&self) -> Option<&Subject> {
        self.heads.first().map(|(subject, _)| &subject.0)
    }

    /// Returns the next subject with its messages, or `None` at the end.
    pub(super) fn next_subject(&mut self) -> ApiResult<Option<(Subject, SubjectData)>> {
        let Some(subject) = self.peek().cloned() else { return Ok(None) };
        let mut data = SubjectData::default();
        while self.peek() == Some(&subject)
            && let Some((_, index)) = self.heads.pop_first()
        {
            match self.sources[index].buffer.pop_front() {
                Some((_, Item::Stored(stored))) => data.stored.push(stored),
                Some((_, Item::Retained(message))) => data.retained = Some(message),
                Some((_, Item::Live)) => data.is_live = true,
                Some((_, Item::Progress)) | None => {}
            }
            self.advance(index)?;
        }

        if !self.cx.with_handle(|handle, conn| handle.can_receive(conn, &subject)) {
            data = SubjectData::default();
        }
        Ok(Some((subject, data)))
    }

    /// Skips all subjects up to and including `last`.
    pub(super) fn skip_through(&mut self, last: &Subject) -> ApiResult<()> {
        let last = OrderedSubject(last.clone());
        while self.heads.first().is_some_and(|(head, _)| *head <= last)
            && let Some((_, index)) = self.heads.pop_first()
        {
            let source = &mut self.sources[index];
            let skipped = source
                .buffer
                .partition_point(|(subject, _)| OrderedSubject(subject.clone()) <= last);
            source.buffer.drain(..skipped);
            if source.buffer.is_empty() {
                source.after = Some(last.0.clone());
                source.batch = BATCH_MIN;
            }
            self.advance(index)?;
        }
        Ok(())
    }

    /// Returns a reader for records that the scan has found.
    pub(super) fn reader(
        &self,
        subject: &Subject,
        stored: &StoredSubject,
    ) -> ApiResult<SubjectReader> {
        Ok(self.index.reader(&stored.partition, subject, stored.span)?)
    }

    /// Registers the first subject of a source, after reading the next batch if necessary.
    fn advance(&mut self, index: usize) -> ApiResult<()> {
        let source = &mut self.sources[index];
        if source.buffer.is_empty() && !source.is_complete {
            match source.log.clone() {
                Some(log) => source.read_log(&self.index, &self.range, log)?,
                None => source.read_retained(self.cx, &self.range),
            }
            source.after = source.buffer.back().map(|(subject, _)| subject.clone());
            source.batch = (source.batch * 2).min(BATCH_MAX);
        }

        if let Some((subject, _)) = source.buffer.front() {
            self.heads.insert((OrderedSubject(subject.clone()), index));
        }
        Ok(())
    }
}

impl Source {
    fn read_log(
        &mut self,
        index: &SubjectIndex,
        range: &Filter,
        partition: BrowsedPartition,
    ) -> ApiResult<()> {
        let subjects = index.subjects(&partition, range, self.after.as_ref(), self.batch);
        let subjects = subjects.map_err(|error| {
            HttpError::from(error).for_resource("stream", &text(&partition.stream))
        })?;
        self.is_complete = subjects.len() < self.batch;
        self.buffer.extend(subjects.into_iter().map(|(subject, span)| {
            (subject, Item::Stored(StoredSubject { partition: partition.clone(), span }))
        }));
        Ok(())
    }

    fn read_retained(&mut self, cx: &ApiContext, range: &Filter) {
        let page = cx.with_handle(|handle, conn| {
            handle.retained_after(read_clocks(), conn, range, self.after.as_ref(), self.batch)
        });
        let item =
            |message: Arc<Message>| Some((message.subject()?.clone(), Item::Retained(message)));
        self.is_complete = page.next.is_none();
        self.buffer.extend(page.items.into_iter().filter_map(item));
        if let Some(subject) = page.next {
            self.buffer.push_back((subject, Item::Progress));
        }
    }
}

/// Returns all live subjects that match a filter and follow `after`, in token order.
fn live_items(
    cx: &ApiContext,
    filter: &Filter,
    after: Option<&Subject>,
) -> VecDeque<(Subject, Item)> {
    let after = after.cloned().map(OrderedSubject);
    let subjects = cx.broker().live_subjects(read_clocks(), filter).into_iter().map(OrderedSubject);
    let later = subjects.filter(|subject| after.as_ref().is_none_or(|after| subject > after));
    BTreeSet::from_iter(later).into_iter().map(|subject| (subject.0, Item::Live)).collect()
}

/// Returns the filter for everything below the leading literal levels of `filter`. The subjects of
/// such a filter are adjacent, so reading a batch never passes over other subjects, whereas a
/// filter such as `+/none` could pass over a million while the engine is locked.
fn scan_range(filter: &Filter) -> Filter {
    if filter.is_literal() {
        return filter.clone();
    }
    let text = filter.to_string();
    let prefix = text.split(['+', '#']).next().filter(|prefix| !prefix.is_empty());
    let range = prefix.and_then(|prefix| Filter::mqtt(&format!("{prefix}#").into()).ok());
    range.unwrap_or_else(|| Filter::everything(WildcardScope::All))
}

/// Runs work that scans or reads records on a blocking thread.
pub(super) async fn run_blocking<T: Send + 'static>(
    cx: ApiContext,
    work: impl FnOnce(&ApiContext) -> ApiResult<T> + Send + 'static,
) -> ApiResult<T> {
    spawn_blocking(move || work(&cx)).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_range_keeps_leading_literal_levels() {
        for (filter, range) in [("a/b", "a/b"), ("a/+/c", "a/#"), ("/+", "/#"), ("+/b", "#")] {
            let filter = Filter::mqtt(&filter.into()).unwrap();
            assert_eq!(scan_range(&filter).to_string(), range);
        }
    }
}
