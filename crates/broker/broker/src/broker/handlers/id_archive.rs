//! Moves transactional ids between their coordinator and the archive on disk (ADR 103).
//!
//! The archive keeps idle ids in pages. A request for an id that is not in memory waits for these
//! steps:
//!
//! ```text
//! read the id's page -> write its row back -> load it into memory -> repeat the request
//! ```

use broker_api::{IdleId, Request, RequestError};
use bytes::Bytes;
use model::log_throttle::LogThrottle;
use storage::{Op, ReadError, WriteMode};

use crate::broker::handle::TenantHandle;
use crate::broker::state::TenantState;
use crate::context::sink::ReplyTo;
use crate::context::tables::write_error;
use crate::context::{Context, EventContext};
use crate::id_archive::pages::{PAGE_BYTES, Page, Rewrite};
use crate::id_archive::{ArchiveEvent, IdLookup};
use crate::request_context::RequestContext;
use crate::streams::source::read_error;

/// Writes the row of an archived id back to its coordinator's table, and then continues the lookup.
fn restore_row(cx: &RequestContext<'_>, put_row: Op, mut lookup: Box<IdLookup>) {
    cx.submit(vec![put_row], WriteMode::Durable, cx.worker, move |result| {
        match result {
            Ok(_) => lookup.is_stored = true,
            Err(error) => lookup.result = Err(write_error(&error)),
        }
        ArchiveEvent::Lookup(lookup)
    });
}

impl TenantHandle {
    /// Makes a request wait if its transactional id may have been moved from memory to the archive
    /// of idle ids. Returns the request if it can be executed now. Returns `None` if it was
    /// rejected, or will be repeated after the lookup.
    pub(crate) fn await_archived_id(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        id: Bytes,
        request: Request,
    ) -> Option<Request> {
        let state = &mut *self.broker.lock();
        let conn = reply_to.conn;
        // Wait behind an earlier request for this id, so that batches keep their order.
        if state.id_archive.is_waiting(conn, &id) {
            state.id_archive.wait(reply_to, id, request);
            return None;
        }

        let Some((_, ids)) = state.coordinators.transactional_ids() else { return Some(request) };
        let is_in_memory = ids.touch(cx.now, &id);
        // Do not search again for a request that is being repeated after its lookup.
        if is_in_memory || self.has_searched_archive {
            return Some(request);
        }

        // Archive some idle ids after a number of misses, because each miss can add an id to
        // memory.
        let is_step_due = state.id_archive.count_miss();
        if is_step_due {
            state.archive_idle_ids(cx);
        }

        // Find the page of the archive that could hold the id. Without one, it is not archived.
        let Some(page) = Page::of(cx.engine(), &id) else { return Some(request) };
        if cx.loader().is_full() {
            cx.reject(reply_to, RequestError::ResourceExhausted);
            return None;
        }
        let wanted = id.clone();
        cx.load(PAGE_BYTES, move |engine, _| {
            let ids = page.read(engine).map_err(|error| read_error(&error));
            let result = ids.map(|ids| ids.into_iter().find(|idle| idle.id == wanted));
            let lookup = IdLookup { conn, id: wanted, page, result, is_stored: false };
            ArchiveEvent::Lookup(Box::new(lookup))
        });
        state.id_archive.wait(reply_to, id, request);
        None
    }

    pub(crate) fn on_archive_event(&mut self, cx: &mut RequestContext<'_>, event: ArchiveEvent) {
        match event {
            ArchiveEvent::Lookup(lookup) => self.continue_lookup(cx, lookup),
            ArchiveEvent::Merged(rewrite) => self.broker.lock().store_pages(cx, *rewrite),
            ArchiveEvent::Stored(Some(ids)) => self.broker.lock().evict_ids(cx, &ids),
            ArchiveEvent::Stored(None) => self.broker.lock().id_archive.abandon_step(),
        }
    }

    /// Handles the result of a search for a transactional id in the archive. If the id was found,
    /// its row is written back first, and that write calls this again with `is_stored` set. The id
    /// then returns to memory, and the requests that wait for it are repeated.
    fn continue_lookup(&mut self, cx: &mut RequestContext<'_>, lookup: Box<IdLookup>) {
        let now = cx.now;
        let mut state = self.broker.lock();
        let TenantState { coordinators, timers, id_archive, .. } = &mut *state;
        let Some((table, ids)) = coordinators.transactional_ids() else {
            debug_assert!(false, "only a server with transactions begins a lookup");
            return;
        };

        // The result is outdated if the id has returned to memory or its page has changed. The
        // repeated requests then find the id in memory, or begin another lookup.
        let is_in_memory = ids.touch(now, &lookup.id);
        let is_result_current =
            !is_in_memory && Page::of(cx.engine(), &lookup.id).as_ref() == Some(&lookup.page);
        if is_result_current && let Ok(Some(archived)) = &lookup.result {
            if lookup.is_stored {
                coordinators
                    .change_transactional_ids(cx, timers, |ids, _| ids.reload(now, archived));
            } else if archived.updated_ms > ids.expired_until_ms(now) {
                // The id has not expired. Store its row before using it, because recovery needs
                // the row to continue a transaction that a batch has begun.
                let key = ids.row_key(&archived.id);
                let value = Bytes::copy_from_slice(&archived.row);
                restore_row(cx, Op::Put { table, key, value }, lookup);
                return;
            }
        }

        let waiting = id_archive.take_waiting(lookup.conn, lookup.id);
        state.admission().account_memory(cx);
        drop(state);

        if is_result_current && let Err(error) = &lookup.result {
            for (reply_to, _) in waiting {
                cx.reject(reply_to, error.clone());
            }
            return;
        }

        // The flag keeps the repeated requests from beginning the same lookup again.
        self.has_searched_archive = is_result_current;
        for (reply_to, request) in waiting {
            self.request(now, reply_to.conn, reply_to.request_id, request, cx.sink);
        }
        self.has_searched_archive = false;
    }
}

impl TenantState {
    /// Begins the next step of the archive. The maintenance tick repeats a step that has failed.
    pub(crate) fn archive_idle_ids(&mut self, cx: &RequestContext<'_>) {
        if let Some((_, ids)) = self.coordinators.transactional_ids() {
            self.id_archive.begin_step(cx, ids);
        }
    }

    fn store_pages(&mut self, cx: &mut RequestContext<'_>, rewrite: Result<Rewrite, ReadError>) {
        let unix_ms = cx.now.unix_ms;
        let Ok(rewrite) = rewrite.inspect_err(|error| report_failure(unix_ms, error)) else {
            self.id_archive.abandon_step();
            return;
        };

        let ops = rewrite.ops(cx.engine());
        if ops.is_empty() {
            self.evict_ids(cx, &rewrite.added);
            return;
        }
        cx.submit(ops, WriteMode::Durable, cx.worker, move |result| {
            let result = result.inspect_err(|error| report_failure(unix_ms, error));
            ArchiveEvent::Stored(result.ok().map(|_| rewrite.added))
        });
    }

    fn evict_ids(&mut self, cx: &mut RequestContext<'_>, archived: &[IdleId]) {
        let now = cx.now;
        self.coordinators.change_transactional_ids(cx, &mut self.timers, |ids, out| {
            archived.iter().for_each(|idle| ids.evict(now, idle, out));
        });
        self.admission().account_memory(cx);
        self.id_archive.end_step(archived);
        self.archive_idle_ids(cx);
    }
}

fn report_failure(unix_ms: i64, error: &impl std::fmt::Display) {
    static THROTTLE: LogThrottle = LogThrottle::new(1);
    if let Some(suppressed) = THROTTLE.admit(unix_ms) {
        tracing::warn!(
            suppressed,
            "failed to move idle transactional ids to the disk, so they stay in memory: {error}"
        );
    }
}
