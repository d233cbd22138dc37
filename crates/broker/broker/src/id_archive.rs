//! Keeps idle transactional ids on disk until they expire (ADR 103).
//!
//! ```text
//! archive:  idle ids --> merge into their pages --> store the pages --> evict the unchanged ids
//! look up:  the request waits --> read one page --> store the id's row --> repeat the request
//! ```
//!
//! An id in the coordinator's table overrides its archived copy. Each direction stores the new copy
//! first, so a crash between two steps loses nothing.

pub(crate) mod pages;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broker_api::{
    ConnId, IdleId, Operation, Request, RequestError, ServiceRequest, TransactionalIds,
    WriteRequest,
};
use bytes::Bytes;
use storage::{Engine, ReadError};

use self::pages::{PAGE_BYTES, Page, Rewrite, STEP_PAGES};
use crate::context::EventContext;
use crate::context::sink::ReplyTo;
use crate::context::tables::{OpenError, table};
use crate::node::rewrite_rows;

/// Maximum number of ids that one step archives.
const STEP_IDS: usize = 1_024;
/// The interval at which expired ids are removed from all pages. Lookups ignore them at once.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3_600);

/// The work on a tenant's archive.
#[derive(Debug, Default)]
pub(crate) struct IdArchive {
    /// The requests that wait for a lookup, in order, by connection and transactional id.
    waiting: BTreeMap<(ConnId, Bytes), Vec<(ReplyTo, Request)>>,
    memory: usize,
    /// The number of requests for ids that were not in memory, modulo 256.
    misses: u8,
    /// A step is in progress. Only that step changes pages.
    is_busy: bool,
    /// The last archived id. The steps go through the ids in order, so that they change few pages.
    last_archived: Bytes,
    /// The key at which the removal of expired ids continues, and the time at which it does.
    expiry_key: Bytes,
    expiry_at: Option<Instant>,
}

/// The search for the transactional id of a connection's requests.
#[derive(Debug)]
pub(crate) struct IdLookup {
    pub(crate) conn: ConnId,
    pub(crate) id: Bytes,
    /// The page that was read. The result is obsolete if a step has replaced it.
    pub(crate) page: Page,
    pub(crate) result: Result<Option<IdleId>, RequestError>,
    /// The id's row is in the coordinator's table again.
    pub(crate) is_stored: bool,
}

/// Events of the archive.
#[derive(Debug)]
pub(crate) enum ArchiveEvent {
    /// The read or the write of a lookup has completed.
    Lookup(Box<IdLookup>),
    /// A step has built its new pages.
    Merged(Box<Result<Rewrite, ReadError>>),
    /// A step has stored these ids, or has failed.
    Stored(Option<Vec<IdleId>>),
}

/// Makes the archived ids of all tenants expire, so that their producers must start again. No kernel
/// may be open on the engine. Blocks.
///
/// # Errors
///
/// Returns [`OpenError`] if a write fails.
pub fn forget_archived_ids(engine: &dyn Engine) -> Result<(), OpenError> {
    rewrite_rows(engine, table::ID_ARCHIVE, |_, value| pages::forgotten(value))
}

/// Returns the transactional id that must be in memory for a request, if it exists.
#[inline]
pub(crate) fn transactional_id(request: &Request) -> Option<&Bytes> {
    if let Request::Write(WriteRequest::Append(append)) = request {
        return append.transaction.as_ref().map(|transaction| &transaction.id);
    }
    let Request::Service(ServiceRequest::Coordinator(command)) = request else { return None };
    let has_id = matches!(
        command.operation,
        Operation::Transact | Operation::Commit | Operation::DescribeTransaction
    );
    (has_id && !command.key.is_empty()).then_some(&command.key)
}

/// Estimates the memory of a waiting request without its content, which its session counts.
const WAITING_BYTES: usize = 4 * size_of::<(ReplyTo, Request)>();

impl IdArchive {
    /// Estimates the memory of the waiting requests in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    pub(crate) fn is_waiting(&self, conn: ConnId, id: &Bytes) -> bool {
        self.waiting.contains_key(&(conn, id.clone()))
    }

    /// Counts a request for an id that is not in memory. Returns `true` if so many ids can have been
    /// added that the next step must not wait for the maintenance tick.
    pub(crate) fn count_miss(&mut self) -> bool {
        self.misses = self.misses.wrapping_add(1);
        self.misses == 0
    }

    /// Makes a request wait for the lookup of its id.
    pub(crate) fn wait(&mut self, reply_to: ReplyTo, id: Bytes, request: Request) {
        self.memory += WAITING_BYTES;
        self.waiting.entry((reply_to.conn, id)).or_default().push((reply_to, request));
    }

    /// Removes the requests that wait for a lookup.
    pub(crate) fn take_waiting(&mut self, conn: ConnId, id: Bytes) -> Vec<(ReplyTo, Request)> {
        let requests = self.waiting.remove(&(conn, id)).unwrap_or_default();
        self.memory -= requests.len() * WAITING_BYTES;
        debug_assert!(!self.waiting.is_empty() || self.memory == 0, "only waiting requests count");
        requests
    }

    /// Drops the requests of a closed connection.
    pub(crate) fn remove_connection(&mut self, conn: ConnId) {
        while let Some(((owner, id), _)) = self.waiting.range((conn, Bytes::new())..).next()
            && *owner == conn
        {
            self.take_waiting(conn, id.clone());
        }
    }

    /// Begins a step that removes expired ids or archives idle ones, if there is work.
    pub(crate) fn begin_step(
        &mut self,
        cx: &impl EventContext<ArchiveEvent>,
        ids: &dyn TransactionalIds,
    ) {
        if self.is_busy {
            return;
        }

        let now = cx.now();
        let pages = self.next_pages_to_expire(cx.engine(), now.instant);
        if !pages.is_empty() {
            self.is_busy = true;
            let expired_until_ms = ids.expired_until_ms(now);
            cx.load(STEP_PAGES * PAGE_BYTES, move |engine, _| {
                ArchiveEvent::Merged(Box::new(Rewrite::expiring(engine, pages, expired_until_ms)))
            });
            return;
        }

        let idle = ids.idle(now, &self.last_archived, STEP_IDS);
        if idle.is_empty() {
            // The next step starts again at the first id.
            self.last_archived = Bytes::new();
            return;
        }

        self.is_busy = true;
        let expired_until_ms = ids.expired_until_ms(now);
        cx.load(STEP_PAGES * PAGE_BYTES, move |engine, _| {
            ArchiveEvent::Merged(Box::new(Rewrite::adding(engine, idle, expired_until_ms)))
        });
    }

    /// Returns the next pages to check for expired ids. There are none between two passes.
    fn next_pages_to_expire(&mut self, engine: &dyn Engine, now: Instant) -> Vec<Page> {
        if self.expiry_at.is_some_and(|next_pass| now < next_pass) {
            return Vec::new();
        }

        // List one more page. If it exists, the next step continues at its key without a pause.
        let mut pages = Page::list(engine, &self.expiry_key, STEP_PAGES + 1);
        let extra_page = pages.split_off(pages.len().min(STEP_PAGES)).pop();
        if let Some(extra_page) = extra_page {
            self.expiry_at = None;
            self.expiry_key = extra_page.key;
        } else {
            self.expiry_at = Some(now + EXPIRY_INTERVAL);
            self.expiry_key = Bytes::new();
        }
        pages
    }

    /// Ends a step that has failed, and so has archived nothing.
    pub(crate) fn abandon_step(&mut self) {
        self.is_busy = false;
    }

    /// Ends a step that has archived these ids.
    pub(crate) fn end_step(&mut self, archived: &[IdleId]) {
        self.is_busy = false;
        if let Some(last) = archived.last() {
            self.last_archived = last.id.clone();
        }
    }
}
