//! Validates and applies the changes of a stream's options and filters, and checks the options
//! that protect its records.
//!
//! A sealed stream allows no change of its records or settings. A view presents one subject of
//! another stream as a topic. The predecessor of a stream is the log from which views read its
//! subjects before it was created.

use broker_api::{
    Alter, ConnId, Consumption, Limit, PurgeSelector, RequestError, Retention, StreamDeclaration,
    StreamOptions, StreamViolation,
};
use catalog::{Catalog, Stream};
use model::filter::Filter;
use storage::{LogId, Op};

use crate::broker::borrow::StreamHandler;
use crate::broker::handlers::access::admission::{Lifetime, ROW_BYTES};
use crate::request_context::RequestContext;
use crate::routing::router::index_memory;
use crate::routing::target::is_reserved_filter;
use crate::sessions::memory::CURSOR_BYTES;
use crate::sharding::shards::placement::home_setting;
use crate::streams::registry::{StreamOrView, has_server_data};
use crate::streams::sources;

/// Maximum number of filters that a stream with records has stopped capturing.
const FORMER_FILTERS_MAX: usize = 4_096;
/// Maximum number of session cursors in the write that changes the filters. Further ones are
/// written by the next flush.
const CURSORS_MAX: usize = 10_000;

impl StreamHandler<'_> {
    /// Returns the stream that results from a change, without applying it.
    pub(crate) fn altered(
        &self,
        cx: &RequestContext<'_>,
        old: &Stream,
        alter: &Alter,
    ) -> Result<Stream, RequestError> {
        let changes_more_than_retention = alter.options.is_some() || alter.filters.is_some();
        if (old.internal && changes_more_than_retention)
            || security::is_service_stream(&old.name)
            || alter.filters.iter().flatten().any(|filter| is_reserved_filter(filter, &old.name))
        {
            return Err(RequestError::Reserved);
        }

        let mut new = Stream { retention: alter.retention.clone(), ..old.clone() };
        if let Some(options) = &alter.options {
            new.options = self.altered_options(cx, old, options)?.into();
        }
        // Clear `keep_unread` unless the stream has interest retention. A protocol that lacks the
        // setting passes its old value, even if it changes the policy.
        new.retention.keep_unread &= new.options.consumption == Consumption::Interest;
        check_compatible_settings(&new)?;
        if new.retention.is_bucket_stream && !old.retention.is_bucket_stream {
            cx.shared.bucket_streams.check(new.durability)?;
        }

        self.apply_filter_change(old, alter, &mut new)?;

        if old.options.sealed && new != *old {
            return Err(RequestError::Stream(StreamViolation::Sealed));
        }
        // On an edge site, the upload buffer must still be able to copy each record once.
        check_uploaded(self.catalog, &new.name, &new.filters, &new.options, &new.retention, None)?;

        let added = added_filters(old, &new);
        if new.filters != old.filters {
            let has_permanent_filters = old.logs.len() > 1
                || old.predecessor.is_some()
                || !self.catalog.views_within(&added).is_empty();
            if has_permanent_filters {
                return Err(RequestError::Stream(StreamViolation::PermanentFilters));
            }
        }
        update_former_filters(old, &mut new)?;

        // Check that there is memory for the larger settings, and for the routes and session
        // cursors of the added filters.
        let route_bytes: usize =
            added.iter().map(|filter| index_memory(filter) + filter.memory()).sum();
        let cursor_bytes = self.sessions_overlapping(cx, &added).len() * (CURSOR_BYTES + ROW_BYTES);
        let growth = new.memory().saturating_sub(old.memory()) + route_bytes + cursor_bytes;
        if growth > 0 {
            self.admission().admit(cx, Lifetime::Shared, growth)?;
        }
        Ok(new)
    }

    /// Gives `new` the requested filters, or none if it does not capture messages.
    fn apply_filter_change(
        &self,
        old: &Stream,
        alter: &Alter,
        new: &mut Stream,
    ) -> Result<(), RequestError> {
        if new.options.no_capture {
            if alter.filters.as_ref().is_some_and(|filters| !filters.is_empty()) {
                return Err(RequestError::InvalidNumber);
            }
            new.filters.clear();
        } else if alter.filters.is_some() || old.options.no_capture {
            let filters = alter.filters.as_deref().unwrap_or_default();
            let filters = self.catalog.check_filters(&old.name, filters)?;
            new.filters = filters.iter().map(Filter::detached).collect();
        }
        Ok(())
    }

    /// Checks that a stream can change to the requested options, and returns the ones to store.
    fn altered_options(
        &self,
        cx: &RequestContext<'_>,
        old: &Stream,
        options: &StreamOptions,
    ) -> Result<StreamOptions, RequestError> {
        catalog::check_options(options)?;
        check_processing(options, old.logs.len())?;

        let changes_consumption = options.consumption != old.options.consumption;
        let is_or_was_work_queue =
            [options.consumption, old.options.consumption].contains(&Consumption::WorkQueue);
        let lifts_protection = (old.options.deny_delete && !options.deny_delete)
            || (old.options.deny_purge && !options.deny_purge);
        let changes_permanent_option = (changes_consumption && is_or_was_work_queue)
            || options.counter != old.options.counter
            || lifts_protection;
        if changes_permanent_option {
            return Err(RequestError::Stream(StreamViolation::PermanentOption));
        }
        if changes_consumption && options.consumption == Consumption::Interest {
            check_interest_retention(self.catalog, old)?;
        }

        // Keep the old first offset, and copy the metadata out of the request's buffer.
        let first_offset = old.options.first_offset;
        let metadata = bytes::Bytes::copy_from_slice(&options.metadata);
        let mut options = StreamOptions { first_offset, metadata, ..options.clone() };
        let creator = || encoded_requester(cx);
        sources::resolve(self.catalog, &old.name, Some(&*old.options), &mut options, creator)?;
        Ok(options)
    }

    /// Gives the durable sessions that receive a stream's new subjects a cursor at its end.
    pub(super) fn open_added_cursors(
        &mut self,
        cx: &RequestContext<'_>,
        old: &Stream,
        new: &Stream,
        ops: &mut Vec<Op>,
    ) {
        let sessions = self.sessions_overlapping(cx, &added_filters(old, new));
        if !sessions.is_empty()
            && let Some(log) = new.logs.first()
        {
            let end = self.commits.handled(&*cx.shared.engine, LogId(*log));
            self.sessions.open_cursors(new, &sessions, end, CURSORS_MAX, ops);
        }
    }
}

/// Rejects settings that exclude each other, or that a spread stream cannot have.
fn check_compatible_settings(new: &Stream) -> Result<(), RequestError> {
    // A transform rules out `keep_unread`: retention finds the sessions by the stored subject,
    // but they subscribe to the published one.
    if new.retention.keep_unread && new.options.transform.is_some() {
        return Err(RequestError::InvalidRecord(
            "a subject transform requires discard_unread under interest retention",
        ));
    }
    let is_spread = !new.shards.is_empty();
    if is_spread && let Some(reason) = home_setting(new) {
        return Err(RequestError::InvalidRecord(reason));
    }
    Ok(())
}

/// Remembers the filters that a stream no longer has, because it can still hold their records.
fn update_former_filters(old: &Stream, new: &mut Stream) -> Result<(), RequestError> {
    if new.filters != old.filters {
        new.former_filters.extend(old.filters.iter().cloned());
    }
    if new.options.copied_filters != old.options.copied_filters
        || new.options.transform != old.options.transform
    {
        new.former_filters.extend(old.uncaptured_filters().cloned());
    }

    new.former_filters.retain(|filter| !new.filters.contains(filter));
    new.former_filters.sort_unstable();
    new.former_filters.dedup();
    if new.former_filters.len() > FORMER_FILTERS_MAX {
        return Err(RequestError::Limit(Limit::RemovedSubjectsPerStream));
    }
    Ok(())
}

/// Checks that the buffer of a site can copy each record once from a stream that takes some of its
/// subjects. `predecessor` is the log whose records the stream would inherit.
pub(super) fn check_uploaded(
    catalog: &Catalog,
    name: &[u8],
    filters: &[Filter],
    options: &StreamOptions,
    retention: &Retention,
    predecessor: Option<u64>,
) -> Result<(), RequestError> {
    let keeps_unread = options.consumption == Consumption::Limits || retention.keep_unread;
    let keeps_records = keeps_unread && options.transform.is_none();

    let buffers = [broker_api::SYNC_UP_STREAM, broker_api::SYNC_URGENT_STREAM].into_iter();
    for buffer in buffers.filter_map(|buffer| catalog.stream(buffer.as_bytes())) {
        let overlaps =
            |filter: &Filter| buffer.filters.iter().any(|uploaded| uploaded.overlaps(filter));
        let inherits = predecessor.is_some_and(|log| buffer.logs.contains(&log));
        if (inherits || !keeps_records) && buffer.name != name && filters.iter().any(overlaps) {
            return Err(RequestError::InvalidRecord(
                "its subjects overlap those that this site uploads, and the upload would miss or \
                 repeat records; use limits retention without a subject transform, or create the \
                 stream while sync.up and sync.urgent omit its subjects",
            ));
        }
    }
    Ok(())
}

/// Checks that a stream can change to interest retention. A copy of a stream with limits retention has
/// no consumer there, so it would miss records.
fn check_interest_retention(catalog: &Catalog, stream: &Stream) -> Result<(), RequestError> {
    let copies = catalog.streams().filter_map(|other| other.options.sources.as_ref());
    let mut origins = copies.flat_map(|sources| &sources.sources);
    if origins.any(|origin| origin.is_local() && origin.stream == stream.name) {
        return Err(RequestError::InvalidRecord(
            "the origin of a mirror or a source cannot change to interest retention; remove the \
             mirror or the source first",
        ));
    }
    Ok(())
}

/// Checks that the stream that holds the records of a stream or view allows their removal by `conn`.
pub(super) fn check_removal(
    catalog: &Catalog,
    cx: &RequestContext<'_>,
    conn: ConnId,
    found: &StreamOrView,
    selector: &PurgeSelector,
) -> Result<(), RequestError> {
    // Always allow the removal of lost records, because they would block the readers of a protected
    // stream forever.
    if matches!(selector, PurgeSelector::Lost(_)) {
        return Ok(());
    }

    let violation_of = |stream: &Stream| {
        let is_delete = matches!(selector, PurgeSelector::Offsets(_));
        if has_server_data(stream) && !cx.is_service(conn) {
            return Some(RequestError::Reserved);
        }
        let violation = match &*stream.options {
            options if options.sealed => Some(StreamViolation::Sealed),
            options if is_delete => options.deny_delete.then_some(StreamViolation::DeleteDenied),
            options => options.deny_purge.then_some(StreamViolation::PurgeDenied),
        };
        violation.map(RequestError::Stream)
    };

    let violation = match found {
        StreamOrView::Stream(stream) => violation_of(stream),
        StreamOrView::View(view) => {
            // Check both the stream that owns the view's log and the one that now stores its
            // subject.
            let current_stream_name =
                cx.shared.router.target_stream(&view.subject).map(|stream| stream.name.clone());
            let stores_view = |stream: &&Stream| {
                stream.logs.contains(&view.log)
                    || current_stream_name.as_ref() == Some(&stream.name)
            };
            catalog.streams().filter(stores_view).find_map(violation_of)
        }
    };
    violation.map_or(Ok(()), Err)
}

/// Returns the identity of the requester in the form that is stored.
pub(super) fn encoded_requester(cx: &RequestContext<'_>) -> bytes::Bytes {
    let principal = cx.requester.and_then(|conn| cx.shared.authorizer.principal(conn));
    principal.map(|principal| principal.encode_with_client()).unwrap_or_default()
}

fn added_filters(old: &Stream, new: &Stream) -> Vec<Filter> {
    new.filters.iter().filter(|filter| !old.filters.contains(filter)).cloned().collect()
}

/// Checks that a new stream can be a bucket stream, if it asks for that.
pub(super) fn check_bucket(
    cx: &RequestContext<'_>,
    declaration: &StreamDeclaration,
) -> Result<(), RequestError> {
    match declaration.retention.is_bucket_stream {
        true => cx.shared.bucket_streams.check(declaration.durability),
        false => Ok(()),
    }
}

/// Checks that the broker can apply the options that process the records of a stream.
pub(super) fn check_processing(
    options: &StreamOptions,
    partitions: usize,
) -> Result<(), RequestError> {
    if options.transform.is_some() && partitions > 1 {
        Err(RequestError::InvalidRecord("a subject transform needs a stream with one partition"))
    } else if options.compress && !storage::compression::IS_AVAILABLE {
        Err(RequestError::InvalidRecord("this build of the server cannot compress records"))
    } else {
        Ok(())
    }
}
