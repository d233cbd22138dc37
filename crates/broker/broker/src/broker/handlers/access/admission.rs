//! Admits requests that add long-lived state, by its memory and by the matching work that it
//! causes, and keeps the tenant's memory account up to date (ADR 37).

use std::sync::atomic::Ordering;

use broker_api::{ConnId, DetachSession, Limit, Message, RequestError};
use model::budget::MemoryClass;
use model::filter::Filter;
use model::record::Exchange;
use storage::LogId;

use crate::broker::borrow::{Admission, SessionHandler, StateMemory};
use crate::broker::handle::TenantHandle;
use crate::broker::state::TenantState;
use crate::connections::ConnectionStates;
use crate::context::Context;
use crate::context::metrics::add;
use crate::limits::memory::{self, Priority};
use crate::request_context::RequestContext;
use crate::routing::cost::{CostEntry, MatchCost};
use crate::streams::views;

/// The long-lived memory that every connection can have for itself, however little is left.
const GUARANTEED_BYTES: usize = 8 * 1024;
/// The long-lived memory above which a connection's requests have [`Priority::Bulk`].
const BULK_BYTES: usize = 64 * 1024;
/// The number of durable subscriptions with the same effect, because they outlast a connection.
const BULK_SUBSCRIPTIONS: usize = 64;
/// The memory of a row or cursor in the storage engine, without its key and value.
pub(crate) const ROW_BYTES: usize = 256;
/// Maximum work of routing one message in an exchange, in the steps of [`MatchCost`]. It equals
/// 100,000 queues on one subject.
const MATCH_STEPS_MAX: u64 = 1_600_000;
/// The lower limit for requests with [`Priority::Bulk`].
const BULK_MATCH_STEPS_MAX: u64 = 400_000;
/// Maximum number of a connection's subscriptions that can match one subject.
const OVERLAP_MAX: usize = 4_096;
/// The highest limit per subject under which existing subjects accept records while the memory for
/// subjects is full. It is the longest history of a bucket.
const SHORT_HISTORY_MAX: u32 = 64;
/// The growth of the engine's index after which a worker measures it.
const UNMEASURED_BYTES_MAX: usize = 256 * 1024;

/// How long new state can last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifetime {
    /// It ends with the requesting connection.
    Connection,
    /// It can outlast the connection.
    Shared,
}

/// Attributes a change of the long-lived memory during a request to its connection.
pub(crate) fn account_request(
    connections: &mut ConnectionStates,
    cx: &RequestContext<'_>,
    conn: ConnId,
    before_bytes: usize,
    after: StateMemory,
) {
    let after_bytes = after.total(cx);
    if after_bytes != before_bytes {
        connections.attribute(conn, before_bytes, after_bytes);
        after.charge(cx);
    }
}

impl StateMemory {
    /// Returns the long-lived memory of the components and the router in bytes.
    pub(crate) fn total(self, cx: &RequestContext<'_>) -> usize {
        self.all_routing(cx) + self.cursors
    }

    fn all_routing(self, cx: &RequestContext<'_>) -> usize {
        cx.shared.router.memory() + cx.shared.authorizer.origins_memory() + self.routing
    }

    fn charge(self, cx: &RequestContext<'_>) {
        let routing = self.all_routing(cx);
        cx.budget().set_long_lived(MemoryClass::Routing, routing as u64);
        cx.budget().set_long_lived(MemoryClass::Cursors, self.cursors as u64);
    }
}

impl TenantState {
    /// Logs the requests that were rejected and the state that was discarded since the last call.
    pub(crate) fn log_rejections(&mut self, cx: &RequestContext<'_>) {
        let counters = &cx.shared.counters;
        let total = counters.state_requests_rejected.load(Ordering::Relaxed)
            + counters.session_states_discarded.load(Ordering::Relaxed);
        let count = total - std::mem::replace(&mut self.memory_usage.logged_rejections, total);
        if count > 0 {
            tracing::warn!(
                count,
                tenant = cx.shared.tenant.api_name(),
                long_lived_bytes = cx.budget().long_lived_usage(),
                quota_bytes = cx.budget().quota(),
                "rejected new subscriptions, sessions, queues, wills or other state: they need too \
                 much memory or matching work; delete unused ones, or raise memory.budget or the \
                 tenant's memory_bytes"
            );
        }
    }
}

impl Admission<'_> {
    /// Charges the long-lived memory of the components to the tenant's account.
    pub(crate) fn account_memory(&self, cx: &RequestContext<'_>) {
        self.memory.charge(cx);
    }

    /// Returns the priority of a connection that asks for `bytes` more.
    fn priority(&self, conn: ConnId, bytes: usize) -> Priority {
        let durable =
            self.connections.session_of(conn).map_or(0, |id| self.sessions.subscriptions(id));
        if self.connections.added_bytes(conn) + bytes > BULK_BYTES || durable > BULK_SUBSCRIPTIONS {
            Priority::Bulk
        } else {
            Priority::Standard
        }
    }

    /// Checks that the requester can add `bytes` of state. The server's own state is always
    /// admitted.
    pub(crate) fn admit(
        &self,
        cx: &RequestContext<'_>,
        lifetime: Lifetime,
        bytes: usize,
    ) -> Result<(), RequestError> {
        let Some(conn) = cx.requester else { return Ok(()) };
        let is_guaranteed = lifetime == Lifetime::Connection
            && self.connections.added_bytes(conn) + bytes <= GUARANTEED_BYTES;
        // A durable session can store a row for the state of its connection.
        let session = self.connections.session_of(conn).and_then(|id| self.sessions.get(id));
        let is_durable = session.is_some_and(|session| session.expiry.is_durable());
        if is_guaranteed && !is_durable {
            return Ok(());
        }

        let priority = if is_guaranteed { Priority::Essential } else { self.priority(conn, bytes) };
        self.check_memory(cx, priority, bytes)
            .inspect_err(|_| add(&cx.shared.counters.state_requests_rejected, 1))
    }

    fn check_memory(
        &self,
        cx: &RequestContext<'_>,
        priority: Priority,
        bytes: usize,
    ) -> Result<(), RequestError> {
        self.account_memory(cx);
        cx.shared.resources.measure_index(cx.engine());
        memory::check(cx.budget(), priority, bytes)
    }

    /// Returns the bytes of state that a connection's next command to a coordinator can add.
    pub(crate) fn available_memory(&self, cx: &RequestContext<'_>, conn: ConnId) -> usize {
        cx.shared.resources.measure_index(cx.engine());
        let of_standard = memory::available(cx.budget(), self.priority(conn, 0)).min(BULK_BYTES);
        memory::available(cx.budget(), Priority::Bulk).max(of_standard)
    }

    /// Checks that a new router entry keeps the work of routing one message within its limit.
    /// `next_hop` is the destination of a binding to an exchange.
    pub(crate) fn admit_route(
        &self,
        cx: &RequestContext<'_>,
        exchange: &Exchange,
        entry: CostEntry<'_>,
        next_hop: Option<&Exchange>,
    ) -> Result<(), RequestError> {
        // The server's own entries are always admitted.
        let Some(conn) = cx.requester else { return Ok(()) };
        if entry.is_free() {
            return Ok(());
        }

        let limit = match self.priority(conn, 0) {
            Priority::Bulk => BULK_MATCH_STEPS_MAX,
            Priority::Standard | Priority::Essential => MATCH_STEPS_MAX,
        };
        if cx.shared.router.read().fits(exchange, entry, next_hop, limit) {
            return Ok(());
        }
        add(&cx.shared.counters.state_requests_rejected, 1);
        Err(RequestError::Limit(Limit::MatchesPerMessage))
    }

    /// Returns `true` if there is memory for `bytes` of a session's state whose request cannot be
    /// rejected.
    pub(crate) fn can_keep(&self, cx: &RequestContext<'_>, bytes: usize) -> bool {
        let priority = if bytes > GUARANTEED_BYTES { Priority::Bulk } else { Priority::Essential };
        self.check_memory(cx, priority, bytes).is_ok()
    }

    /// Discards the handover of a detaching connection if there is no memory to keep it.
    pub(crate) fn admit_detach(&self, cx: &RequestContext<'_>, detach: &mut DetachSession) {
        // The admission of a session covers a small handover.
        let is_too_large = |bytes: usize| bytes > 2 * ROW_BYTES && !self.can_keep(cx, bytes);
        let discarded = detach.handover.take_if(|handover| is_too_large(handover.memory()));
        if discarded.is_some() {
            add(&cx.shared.counters.session_states_discarded, 1);
        }
    }
}

impl SessionHandler<'_> {
    /// Checks that a new subscription keeps the number of a connection's subscriptions that match
    /// one subject within its limit. `count` is the number of its subscriptions.
    pub(crate) fn admit_overlap(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        count: usize,
        filter: &Filter,
    ) -> Result<(), RequestError> {
        if count < OVERLAP_MAX {
            return Ok(());
        }

        // The overlap is tracked only once a connection has enough subscriptions to reach the
        // limit.
        if self.connections.overlap(conn).is_none() {
            let cost = self.measure_overlap(conn);
            self.connections.track_overlap(conn, cost);
        }

        let fits = |cost: &MatchCost| {
            let added = cost.increase(CostEntry::counted(filter));
            added == 0 || cost.total() + added <= OVERLAP_MAX as u64
        };
        if self.connections.overlap(conn).is_none_or(fits) {
            return Ok(());
        }
        add(&cx.shared.counters.state_requests_rejected, 1);
        Err(RequestError::Limit(Limit::OverlappingSubscriptions))
    }

    /// Measures how many of a connection's live and durable subscriptions can match one subject.
    fn measure_overlap(&self, conn: ConnId) -> MatchCost {
        let mut cost = MatchCost::default();
        if let Some(connection) = self.connections.get(conn) {
            for live in connection.subscriptions() {
                cost.add(CostEntry::counted(&live.filter));
            }
        }
        if let Some(session) =
            self.connections.session_of(conn).and_then(|id| self.sessions.get(id))
        {
            for durable in session.subscriptions.values().filter(|durable| durable.group.is_none())
            {
                cost.add(CostEntry::counted(&durable.filter));
            }
        }
        cost
    }
}

impl TenantHandle {
    /// Counts bytes that the engine can keep in memory, and measures that memory when enough have
    /// been added.
    pub(crate) fn count_unmeasured(&mut self, cx: &RequestContext<'_>, bytes: usize) {
        self.unmeasured_bytes += bytes;
        if self.unmeasured_bytes > UNMEASURED_BYTES_MAX {
            self.unmeasured_bytes = 0;
            cx.shared.resources.measure_index(cx.engine());
        }
    }

    /// Checks that the engine's index has memory for the entries of a publish: a subject that is
    /// new in `log` or has a long history, and a row of session state. It takes no lock unless
    /// memory is short.
    #[inline(always)]
    pub(crate) fn admit_stored(
        &mut self,
        cx: &RequestContext<'_>,
        message: &Message,
        log: Option<LogId>,
        has_session_state: bool,
    ) -> Result<(), RequestError> {
        let resources = &cx.shared.resources;
        // Count the record too, because retained messages and memory streams keep it in memory.
        let record_bytes = message.record.size();
        let subject_bytes = message.subject().map_or(0, |subject| subject.as_bytes().len());
        self.count_unmeasured(cx, ROW_BYTES + 2 * subject_bytes + record_bytes);

        let grows_index = |log, subject| {
            let limit = cx.engine().retention(log).and_then(|policy| policy.max_per_subject);
            let has_long_history = limit.is_some_and(|records| records > SHORT_HISTORY_MAX);
            has_long_history || !views::has_subject(cx.engine(), log, subject)
        };
        let reached_limit = if resources.are_subjects_full()
            && let Some(log) = log
            && let Some(subject) = message.subject()
            && grows_index(log, subject)
        {
            Limit::MemoryForSubjects
        } else if has_session_state && resources.is_session_state_full() {
            Limit::MemoryForSessionState
        } else {
            return Ok(());
        };
        add(&cx.shared.counters.state_requests_rejected, 1);
        Err(RequestError::Limit(reached_limit))
    }
}
