//! The old leader's part of a planned handover: stops all tenants, and stores the state that they
//! have only in memory (ADR 118).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use broker_api::{ConnId, Notice, Now, ShardNotice, UnsentRetained};
use model::log_throttle::LogThrottle;
use storage::{Engine, Op};

use super::Tenants;
use crate::broker::TenantBroker;
use crate::broker::handlers::handover::TenantSnapshot;
use crate::context::ids::QueueId;
use crate::context::sink::NullSink;
use crate::context::tables::{OpenError, StartedWrite, start_tenant_write};
use crate::handover::{self, WRITE_BYTES};
use crate::queues::placeholders::is_placeholder;
use crate::request_context::RequestContext;

/// Maximum size of the transient messages, sessions and consumers that a planned handover carries
/// for all tenants of a shard. Beyond it, the owners of the largest backlogs are disconnected.
const CARRIED_BYTES_MAX: usize = 96 << 20;
/// The pending bytes of the engine above which a handover waits for its earlier writes.
const PENDING_BYTES_MAX: u64 = 8 << 20;

/// The progress of a kernel's handover. No step is ever undone.
#[derive(Debug, Default)]
pub(super) struct HandoverProgress {
    is_frozen: AtomicBool,
    has_snapshot: AtomicBool,
    stored: OnceLock<StoredHandover>,
}

impl HandoverProgress {
    /// Returns the number of transient messages that the next leader does not get, given the number
    /// that the queues have now.
    pub(super) fn lost_messages(&self, queued: usize) -> usize {
        let Some(stored) = self.stored.get() else { return queued };
        // A queue can have been deleted since the snapshot, because its connection has closed.
        queued.max(stored.queued_messages).saturating_sub(stored.messages)
    }
}

#[derive(Debug, Default)]
struct StoredHandover {
    /// The key of each connection that can reclaim queue state, and `None` for each that must close.
    keys: BTreeMap<ConnId, Option<u64>>,
    unsent_retained: Vec<(ConnId, UnsentRetained)>,
    /// The number of transient messages at the snapshot.
    queued_messages: usize,
    /// The number of those that were stored.
    messages: usize,
}

/// A part of the state that can be left out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Session(ConnId),
    Backlog(QueueId),
    /// All shared consumers that a tenant has only in memory.
    Consumers,
}

/// The writes of a handover that have been submitted and not awaited.
struct HandoverWrites {
    started: VecDeque<StartedWrite>,
    /// A small handover uses the reserve of the disk, so that it succeeds while that is full.
    uses_reserve: bool,
}

impl HandoverWrites {
    fn submit(&mut self, engine: &dyn Engine, mut ops: Vec<Op>) -> Result<(), OpenError> {
        while engine.pending_bytes() > PENDING_BYTES_MAX
            && let Some(oldest) = self.started.pop_front()
        {
            oldest.wait()?;
        }
        if self.uses_reserve {
            ops.insert(0, Op::UseReserve);
        }
        self.started.push_back(start_tenant_write(engine, ops));
        Ok(())
    }
}

impl Tenants {
    /// Performs [`Self::stop_deliveries`], and stops the timers and the relay. With the requests of
    /// clients held, nothing then changes the state that [`Self::record_handover`] stores.
    pub fn freeze(&self, now: Now) {
        self.handover.is_frozen.store(true, Ordering::SeqCst);
        for broker in self.brokers() {
            broker.stop_timers();
        }
        self.stop_deliveries(now);
    }

    /// Returns `true` after [`Self::freeze`]. In-process clients must then leave the queues alone.
    pub fn is_frozen(&self) -> bool {
        self.handover.is_frozen.load(Ordering::SeqCst)
    }

    /// Returns `true` if the next leader can miss the effect of a request that is executed now.
    pub fn has_handover_snapshot(&self) -> bool {
        self.handover.has_snapshot.load(Ordering::SeqCst)
    }

    /// Performs [`Self::record_clean_shutdown`], and stores the clean sessions and the transient
    /// state of queues for the next leader. Call it after [`Self::freeze`]. It blocks.
    pub fn record_handover(&self, now: Now) {
        self.store_usage();
        self.record_clean_shutdown();
        // The messages of the writes in flight have yet to enter their queues.
        self.await_writes();

        self.handover.has_snapshot.store(true, Ordering::SeqCst);
        match self.store_transient_state(now) {
            Ok(stored) => {
                self.handover.stored.get_or_init(|| stored);
            }
            Err(error) => tracing::warn!(
                "failed to store the clean sessions and non-durable queues for the next leader: \
                 {error}; clients see this handover as a failure of the leader"
            ),
        }
    }

    /// Returns the last notices for those connections of a worker that have carried state or must
    /// close. Returns `None` unless [`Self::record_handover`] has succeeded.
    pub fn handover_notices(&self, worker: u16) -> Option<Vec<(ConnId, Notice)>> {
        let stored = self.handover.stored.get()?;
        let is_own = |conn: &ConnId| conn.worker == worker && !is_placeholder(*conn);

        let mut notices = Vec::new();
        for (conn, unsent) in stored.unsent_retained.iter().filter(|(conn, _)| is_own(conn)) {
            notices.push((*conn, ShardNotice::UnsentRetained(unsent.clone()).into()));
        }
        for (conn, key) in stored.keys.iter().filter(|(conn, _)| is_own(conn)) {
            let notice = key.map_or(Notice::BrokerClosed, |key| ShardNotice::Carried(key).into());
            notices.push((*conn, notice));
        }
        Some(notices)
    }

    fn store_transient_state(&self, now: Now) -> Result<StoredHandover, OpenError> {
        let mut stored = StoredHandover::default();
        let mut tenants = Vec::new();
        for broker in self.brokers() {
            let mut sink = NullSink;
            let cx = RequestContext::new(now, &mut sink, &broker.shared, 0);
            let snapshot = broker.lock().snapshot(&cx);
            stored.queued_messages += broker.transient_messages();
            tenants.push((broker.clone(), snapshot));
        }
        tenants.sort_unstable_by_key(|(broker, _)| broker.tenant_id());

        let mut closed = BTreeSet::new();
        let bytes = leave_out_largest(now, &mut tenants, &mut closed);
        let mut writes =
            HandoverWrites { started: VecDeque::new(), uses_reserve: bytes <= WRITE_BYTES };
        let mut sessions = 0;
        let mut consumers = 0;
        for (broker, mut snapshot) in tenants {
            let engine = &*broker.shared.engine;
            stored.unsent_retained.append(&mut snapshot.unsent_retained);
            consumers += snapshot.consumers.len();
            for rows in std::mem::take(&mut snapshot.consumers) {
                writes.submit(engine, rows)?;
            }
            if !snapshot.needs_mark() {
                continue;
            }

            snapshot.clean_sessions.retain(|(conn, _)| !closed.contains(conn));
            sessions += snapshot.clean_sessions.len();
            store_sessions(now, &broker, &snapshot.clean_sessions, &mut writes)?;

            let backlogs = snapshot.queues.backlogs.values();
            stored.messages += backlogs.map(|backlog| backlog.messages.len()).sum::<usize>();
            stored.keys.extend(snapshot.queues.keys());
            let spool = broker.shared.spools[0];
            for ops in handover::writes(engine, spool, snapshot.rows, snapshot.queues) {
                writes.submit(engine, ops)?;
            }
        }
        writes.started.into_iter().try_for_each(StartedWrite::wait)?;

        stored.keys.extend(closed.into_iter().map(|conn| (conn, None)));
        tracing::info!(
            shard = %self.shard(),
            sessions,
            consumers,
            messages = stored.messages,
            bytes,
            "stored the transient state for the next leader"
        );
        Ok(stored)
    }
}

/// Stores clean sessions, which are given by their connections and sizes. The rows of one session
/// are in one write.
fn store_sessions(
    now: Now,
    broker: &TenantBroker,
    sessions: &[(ConnId, usize)],
    writes: &mut HandoverWrites,
) -> Result<(), OpenError> {
    let mut sink = NullSink;
    let cx = RequestContext::new(now, &mut sink, &broker.shared, 0);
    let mut remaining = sessions.iter().peekable();
    while remaining.peek().is_some() {
        let mut ops = Vec::new();
        let mut write_bytes = 0;
        while write_bytes < WRITE_BYTES
            && let Some((conn, bytes)) = remaining.next()
        {
            write_bytes += bytes;
            broker.lock().session_handler().store_clean_session(&cx, *conn, &mut ops);
        }
        writes.submit(&*broker.shared.engine, ops)?;
    }
    Ok(())
}

/// Leaves out the largest parts until the rest is within the limit, and returns the size of the rest.
/// The connections of the sessions that are left out are added to `closed`.
fn leave_out_largest(
    now: Now,
    tenants: &mut [(Arc<TenantBroker>, TenantSnapshot)],
    closed: &mut BTreeSet<ConnId>,
) -> usize {
    let mut parts = Vec::new();
    for (index, (_, snapshot)) in tenants.iter().enumerate() {
        parts.push((snapshot.consumer_bytes(), index, Part::Consumers));
        for (conn, bytes) in &snapshot.clean_sessions {
            parts.push((*bytes, index, Part::Session(*conn)));
        }
        for (id, backlog) in &snapshot.queues.backlogs {
            parts.push((backlog.bytes, index, Part::Backlog(*id)));
        }
    }
    parts.sort_unstable();

    let throttle = LogThrottle::new(16);
    let mut total: usize = parts.iter().map(|(bytes, ..)| bytes).sum();
    while total > CARRIED_BYTES_MAX
        && let Some((bytes, index, part)) = parts.pop()
    {
        total -= bytes;
        let (broker, snapshot) = &mut tenants[index];
        match part {
            Part::Session(conn) => {
                closed.insert(conn);
                snapshot.queues.give_up(conn);
            }
            Part::Consumers => {
                tracing::warn!(
                    tenant = broker.tenant().api_name(),
                    bytes,
                    "dropping {} JetStream consumers with `mem_storage`: a handover carries at most \
                     {} MiB; their clients must create them again",
                    snapshot.consumers.len(),
                    CARRIED_BYTES_MAX >> 20
                );
                snapshot.consumers.clear();
            }
            Part::Backlog(id) => {
                let backlog = snapshot.queues.drop_backlog(id).expect("each part is listed once");
                if throttle.admit(now.unix_ms).is_some() {
                    tracing::warn!(
                        tenant = broker.tenant().api_name(),
                        messages = backlog.messages.len(),
                        bytes,
                        "dropping the transient messages of queue {} and disconnecting its \
                         consumers: a handover carries at most {} MiB; use persistent messages and \
                         durable queues for large backlogs",
                        backlog.queue_name.escape_ascii(),
                        CARRIED_BYTES_MAX >> 20
                    );
                }
            }
        }
    }
    total
}
