//! Where a position of a partition is: its ends are known, a time is looked for.
//!
//! The engine's index knows the times of a log. Of a view it tells only where to begin: records are
//! looked at from there on, a page in each turn, so that nobody else waits for it.

use std::ops::ControlFlow::{self, Break, Continue};

use bytes::Bytes;
use protocol::{ConnId, Located, Position, Reply, RequestError, RequestId, StreamRef};
use storage::batch;
use storage::{Engine, LogId, ReadError};

use crate::completion::{BrokerEvent, EventKind};
use crate::desk::BrokerHandle;
use crate::read::{PartitionSource, read_error};
use crate::turn::RequestContext;
use crate::views;

/// What a step has found, if the search is over.
type SearchStep = ControlFlow<Option<Located>>;

/// A search on its way, for a client that waits.
#[derive(Debug)]
pub(crate) struct OffsetLookup {
    pub(crate) conn: ConnId,
    request_id: Option<RequestId>,
    search: OffsetSearch,
}

/// A search, one step after the other.
#[derive(Debug)]
struct OffsetSearch {
    source: PartitionSource,
    position: Position,
    /// Records of a view below were looked at, or are too old.
    from: u64,
    best: Option<Located>,
    /// No record of a log is of this time or later.
    before_ms: i64,
}

impl BrokerHandle {
    pub(crate) fn list_offset(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        stream: &StreamRef,
        partition: u32,
        position: Position,
    ) {
        let Some(source) = self.broker.lock().partition_source(cx.shared, stream, partition) else {
            return cx.reject(conn, request_id, RequestError::NotFound);
        };
        match OffsetSearch::new(&*cx.shared.engine, source, position) {
            Ok(search) => self.step_offset_lookup(cx, OffsetLookup { conn, request_id, search }),
            Err(error) => cx.reject(conn, request_id, read_error(&error)),
        }
    }

    /// The next step, or the answer.
    fn step_offset_lookup(&self, cx: &mut RequestContext<'_>, mut lookup: OffsetLookup) {
        match lookup.search.step(&*cx.shared.engine) {
            Ok(Break(located)) => cx.reply(lookup.conn, lookup.request_id, Reply::Located(located)),
            Ok(Continue(())) => {
                let id = self.broker.lock().fetches.suspend_lookup(lookup);
                cx.shared.events.post(cx.worker, BrokerEvent(EventKind::ResumeOffsetLookup(id)));
            }
            Err(error) => cx.reject(lookup.conn, lookup.request_id, read_error(&error)),
        }
    }

    /// The turn of a search has come, unless its client has gone.
    pub(crate) fn resume_offset_lookup(&self, cx: &mut RequestContext<'_>, id: u64) {
        let lookup = self.broker.lock().fetches.take_lookup(id);
        if let Some(lookup) = lookup {
            self.step_offset_lookup(cx, lookup);
        }
    }
}

/// The same at once, for whoever may wait for it.
pub(crate) fn find_position(
    engine: &dyn Engine,
    source: &PartitionSource,
    position: Position,
) -> Result<Option<Located>, ReadError> {
    let mut search = OffsetSearch::new(engine, source.clone(), position)?;
    loop {
        if let Break(located) = search.step(engine)? {
            return Ok(located);
        }
    }
}

impl OffsetSearch {
    fn new(
        engine: &dyn Engine,
        source: PartitionSource,
        position: Position,
    ) -> Result<Self, ReadError> {
        let from = match (position, &source) {
            (
                Position::Time(time_ms),
                PartitionSource::View { log, .. } | PartitionSource::Promoted { log, .. },
            ) => {
                // Before the first such record of the whole log there is none of one subject.
                let log = source.older().map_or(*log, |(old, ..)| old);
                seek(engine, log, time_ms)?.map_or(u64::MAX, |found| found.offset)
            }
            (Position::Time(_), PartitionSource::Log(_))
            | (Position::Earliest | Position::Latest | Position::MaxTimestamp, _) => 0,
        };
        Ok(Self { source, position, from, best: None, before_ms: i64::MAX })
    }

    fn step(&mut self, engine: &dyn Engine) -> Result<SearchStep, ReadError> {
        if let (Position::Time(_) | Position::MaxTimestamp, Some((old, until, subject))) =
            (self.position, self.source.older())
        {
            if let Some(page) = views::step(engine, old, subject, self.from..until)? {
                return Ok(self.scan_records(page));
            }
            self.from = until;
            self.source = self.source.clone().newer();
            return Ok(Continue(()));
        }
        let end = |pick: fn((u64, u64)) -> u64| {
            let offset = pick(self.source.bounds(engine).ok_or(ReadError::NoLog)?);
            Ok(Break(Some(Located { offset, timestamp_ms: -1 })))
        };
        match (self.position, &self.source) {
            (Position::Earliest, _) => end(|(start, _)| start),
            (Position::Latest, _) => end(|(_, end)| end),
            (
                Position::Time(time_ms),
                PartitionSource::Log(log) | PartitionSource::Promoted { log, .. },
            ) => Ok(Break(seek(engine, *log, time_ms)?)),
            (
                Position::MaxTimestamp,
                PartitionSource::Log(log) | PartitionSource::Promoted { log, .. },
            ) => self.bisect(engine, *log),
            (
                Position::Time(_) | Position::MaxTimestamp,
                PartitionSource::View { log, subject, .. },
            ) => {
                let page = views::step(engine, *log, subject, self.from..u64::MAX)?;
                Ok(page.map_or(Break(self.best), |page| self.scan_records(page)))
            }
        }
    }

    /// Looks at records of a view.
    fn scan_records(&mut self, (batches, next): (Vec<Bytes>, u64)) -> SearchStep {
        self.from = next;
        for record in batches.iter().flat_map(|batch| batch::records(batch).unwrap_or_default()) {
            let found = Located { offset: record.offset, timestamp_ms: record.timestamp_ms };
            if let Position::Time(time_ms) = self.position {
                if found.timestamp_ms >= time_ms {
                    return Break(Some(found));
                }
            } else if self.best.is_none_or(|best| found.timestamp_ms > best.timestamp_ms) {
                self.best = Some(found);
            }
        }
        Continue(())
    }

    /// Looks for the latest time of a log between the latest that is known and one that is too late.
    fn bisect(&mut self, engine: &dyn Engine, log: LogId) -> Result<SearchStep, ReadError> {
        let time_ms = match self.best {
            None => i64::MIN,
            Some(best) if best.timestamp_ms.saturating_add(1) >= self.before_ms => {
                return Ok(Break(Some(best)));
            }
            Some(best) => best.timestamp_ms.midpoint(self.before_ms),
        };
        match seek(engine, log, time_ms)? {
            None if self.best.is_none() => return Ok(Break(None)),
            None => self.before_ms = time_ms,
            later => self.best = later,
        }
        Ok(Continue(()))
    }
}

/// The first record of a log of this time or later.
fn seek(engine: &dyn Engine, log: LogId, time_ms: i64) -> Result<Option<Located>, ReadError> {
    let found = engine.seek(log, time_ms)?;
    Ok(found.map(|(offset, timestamp_ms)| Located { offset, timestamp_ms }))
}
