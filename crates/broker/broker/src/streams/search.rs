//! Searches a partition for the records that meet some conditions, in bounded steps (ADR 136).

use std::time::Duration;

use broker_api::{Message, RecordFilter, RequestError, SearchPage, SearchRequest};
use memchr::memmem::Finder;
use model::filter::Filter;
use model::record::Header;
use storage::batch::{self, IndexedRecords};
use storage::{Engine, ReadError, StoredBatch};

use super::reader::{PartitionReader, RemotePartition};
use super::source::{PartitionSource, read_error};
use crate::context::message::{detached, message_of};
use crate::sharding::shards::message::{Answer, Query};

/// The number of storage reads, and the decompressed bytes, at which a step ends.
const READS_MAX: usize = 16;
const STEP_BYTES: usize = 4 << 20;
/// The time for which a step waits for the object store. It is below the timeout of a [`Query`].
pub(crate) const STORE_WAIT: Duration = Duration::from_secs(8);

/// A step in progress.
pub(crate) struct Scan<'a> {
    request: &'a SearchRequest,
    finder: Option<Finder<'a>>,
    pub(crate) page: SearchPage,
    match_bytes: usize,
    pub(crate) scanned_bytes: usize,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(request: &'a SearchRequest, page: SearchPage) -> Self {
        let finder = request.filter.text.as_ref().map(|text| Finder::new(&text[..]));
        Self { request, finder, page, match_bytes: 0, scanned_bytes: 0 }
    }

    fn is_full(&self) -> bool {
        self.page.matches.len() >= self.request.limit || self.match_bytes >= self.request.max_bytes
    }

    pub(crate) fn is_over(&self) -> bool {
        self.page.next >= self.page.end || self.is_full() || self.scanned_bytes >= STEP_BYTES
    }

    /// Examines the records of a batch. It does not use the cache of batches, so that a search
    /// does not evict those of consumers.
    fn add_batch(&mut self, stored: &StoredBatch) {
        if let Ok(records) = IndexedRecords::new(&stored.bytes) {
            self.scanned_bytes += records.memory();
            let built_by = batch::BuiltBy::of(&stored.bytes);
            let end = self.page.end;
            let views = records.starting_at(self.page.next).map(|(_, view)| view);
            for view in views.take_while(|view| view.offset < end) {
                if self.is_full() {
                    self.page.next = view.offset;
                    return;
                }
                if let Some(message) = message_of(stored, &view, built_by) {
                    self.add(view.offset, &message);
                }
            }
        }
        self.page.next = self.page.next.max(stored.last + 1);
    }

    /// Examines one message, and returns `true` if it matches.
    pub(crate) fn add(&mut self, offset: u64, message: &Message) -> bool {
        self.page.scanned += 1;
        let is_match = self.accepts(message);
        if is_match {
            self.match_bytes += message.memory();
            self.page.matches.push((offset, detached(message)));
        }
        is_match
    }

    /// Returns `true` if a message meets all conditions that the request has set.
    fn accepts(&self, message: &Message) -> bool {
        let RecordFilter { subject, key, id, headers, text: _, from_ms, to_ms } =
            &self.request.filter;
        let record = &message.record;

        let has_id = || {
            let properties = record.properties.as_ref();
            properties.is_some_and(|properties| {
                properties.message_id == *id || properties.correlation == *id
            })
        };
        let has_header = |wanted: &Header| {
            let mut named = record.headers.iter().filter(|header| header.name == wanted.name);
            named.any(|header| wanted.value.is_none() || header.value == wanted.value)
        };
        let has_subject =
            |filter: &Filter| message.subject().is_some_and(|subject| filter.matches(subject));
        let has_text = |finder: &Finder<'_>| {
            let values = record.headers.iter().map(|header| &header.value);
            let mut parts = [&record.value, &record.key].into_iter().chain(values).flatten();
            parts.any(|part| finder.find(part).is_some())
        };

        (key.is_none() || record.key == *key)
            && from_ms.is_none_or(|from_ms| record.timestamp_ms >= from_ms)
            && to_ms.is_none_or(|to_ms| record.timestamp_ms <= to_ms)
            && (id.is_none() || has_id())
            && subject.as_ref().is_none_or(has_subject)
            && headers.iter().all(has_header)
            && self.finder.as_ref().is_none_or(has_text)
    }
}

impl PartitionReader {
    /// Executes one step of a search, on the shard that stores the partition. It finds only
    /// committed records.
    ///
    /// # Errors
    ///
    /// Fails if the log was deleted or cannot be read, or if its shard is unavailable.
    pub fn search(&self, request: SearchRequest) -> Result<SearchPage, RequestError> {
        let Some(RemotePartition { shards, stream, partition }) = self.remote() else {
            let page = storage::limit_remote_wait(STORE_WAIT, || self.search_here(&request));
            return page.map_err(|error| read_error(&error));
        };

        let query = Query::Search(stream.clone(), *partition, Box::new(request));
        let Answer::Search(page) = shards.query_blocking(self.log(), query)? else {
            return Err(RequestError::ShardUnavailable);
        };
        Ok(page)
    }

    /// Executes one step of a search in a partition that this shard stores. The search is complete
    /// when the page's `next` has reached its `end`.
    fn search_here(&self, request: &SearchRequest) -> Result<SearchPage, ReadError> {
        let filter = &request.filter;
        let mut scan = Scan::new(request, self.empty_search_page(request)?);
        for earlier_reads in 0..READS_MAX {
            if scan.is_over() {
                break;
            }
            let batches = match self.candidates(filter.subject.as_ref(), scan.page.next) {
                // Return the progress so far. If the error persists, the next step reports it.
                Err(_) if earlier_reads > 0 => break,
                batches => batches?,
            };
            if batches.is_empty() {
                // No further record can match, so the search is complete.
                scan.page.next = scan.page.end;
            }
            for stored in &batches {
                if !scan.is_over() {
                    scan.add_batch(stored);
                }
            }
        }
        Ok(scan.page)
    }

    /// Returns a page without results, whose range holds the offsets that remain to be searched.
    fn empty_search_page(&self, request: &SearchRequest) -> Result<SearchPage, ReadError> {
        let engine = self.engine();
        let source = self.source();
        let filter = &request.filter;
        let (first, end) = self.try_bounds()?;

        Ok(match request.offsets {
            Some((next, until)) => {
                SearchPage { next: next.max(first), end: until.min(end), ..SearchPage::default() }
            }
            // The first step determines the range of offsets, in which the later ones continue.
            None => SearchPage {
                next: first.max(first_since(engine, source, filter.from_ms)?),
                end,
                withheld: source.high_watermark(engine, end).saturating_sub(end),
                ..SearchPage::default()
            },
        })
    }

    /// Reads the next batches. The index of subjects skips those without the one wanted subject.
    fn candidates(
        &self,
        subject: Option<&Filter>,
        from: u64,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let literal = subject.filter(|filter| filter.is_literal());
        let (Some(filter), PartitionSource::Log(log)) = (literal, self.source()) else {
            return self.batches(from);
        };
        self.engine().next(*log, filter, from)?.map_or(Ok(Vec::new()), |next| self.batches(next))
    }
}

/// Returns an offset below which all records are older than `from_ms`.
fn first_since(
    engine: &dyn Engine,
    source: &PartitionSource,
    from_ms: Option<i64>,
) -> Result<u64, ReadError> {
    let Some(from_ms) = from_ms else { return Ok(0) };
    if source.older().is_some() {
        // A seek in the current log would skip the records of the predecessor log.
        return Ok(0);
    }
    Ok(engine.seek(source.log(), from_ms)?.map_or(u64::MAX, |(offset, _)| offset))
}
