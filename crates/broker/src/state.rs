//! The state behind the broker's one lock.

use hashbrown::HashMap;
use meta::{Catalog, RowChange};
use protocol::ConnId;
use storage::{LogId, Op, WriteMode};

use crate::compaction::Compactor;
use crate::completion::{BrokerEvent, EventKind};
use crate::connects::ConnectRateLimiter;
use crate::conns::ConnectionStates;
use crate::cursors::SharedConsumers;
use crate::deadlines::DurableTimers;
use crate::exclusive::ExclusiveFilters;
use crate::follow::TailReaders;
use crate::holders::PinLimiter;
use crate::makers::ResourceOwners;
use crate::modules::Coordinators;
use crate::parked::BlockedPublishes;
use crate::pressure::MemoryUsage;
use crate::queues::Queues;
use crate::read::DelayedFetches;
use crate::sessions::Sessions;
use crate::streams::ProducerIds;
use crate::timers::{TimerEvent, TimerId, Timers};
use crate::turn::RequestContext;

/// Bytes of one background write.
const FLUSH_BYTES: usize = 1 << 20;

/// Tables of the engine.
pub(crate) mod table {
    use storage::Table;

    /// Objects of the catalogue.
    pub(crate) const CATALOG: Table = "catalogue";
    /// Last values: key = space, 0, subject.
    pub(crate) const RETAINED: Table = "last";
    /// Durable sessions: key = id.
    pub(crate) const SESSIONS: Table = "sessions";
    /// Their subscriptions: key = session id, number.
    pub(crate) const SUBSCRIPTIONS: Table = "subscriptions";
    /// Their memory: key = session id, the session's own key.
    pub(crate) const SESSION_STATE: Table = "memory";
    /// What is due, by its time: key = time, kind, object.
    pub(crate) const DEADLINES: Table = "deadlines";
    /// Wills that wait: key = session id.
    pub(crate) const WILLS: Table = "wills";
    /// Group cursors: key = name.
    pub(crate) const CURSORS: Table = "cursors";
    /// How far logs were compacted: key = log.
    pub(crate) const COMPACTION: Table = "compaction";
    /// Users and roles: key = kind, name.
    pub(crate) const SECURITY: Table = "security";
    /// Who has made what: key = kind, name.
    pub(crate) const OWNERS: Table = "makers";
    /// Bans: key = who.
    pub(crate) const BANS: Table = "bans";
    /// The audit log: key = number.
    pub(crate) const AUDIT: Table = "audit";
    /// Tenants: key = name, value = number.
    pub(crate) const TENANTS: Table = "tenants";
    /// Single numbers of the node.
    pub(crate) const NODE: Table = "node";
}

/// Everything that changes under one lock.
pub(crate) struct BrokerState {
    pub(crate) catalog: Catalog,
    pub(crate) connections: ConnectionStates,
    pub(crate) sessions: Sessions,
    pub(crate) exclusive: ExclusiveFilters,
    pub(crate) connect_rate: ConnectRateLimiter,
    pub(crate) queues: Queues,
    pub(crate) consumers: SharedConsumers,
    pub(crate) fetches: DelayedFetches,
    pub(crate) tail_readers: TailReaders,
    pub(crate) timers: Timers,
    pub(crate) deadlines: DurableTimers,
    pub(crate) coordinators: Coordinators,
    pub(crate) producers: ProducerIds,
    pub(crate) owners: ResourceOwners,
    /// Commits of a log were handled up to here.
    pub(crate) processed: HashMap<LogId, u64>,
    pub(crate) random: u64,
    /// Numbers of bindings, for this run.
    pub(crate) next_binding: u64,
    /// Binding numbers by what makes a binding the same one.
    pub(crate) binding_numbers:
        HashMap<(model::record::Exchange, protocol::BindTarget, bytes::Bytes), u64>,
    pub(crate) flush_due: bool,
    /// Ticks of the sweep.
    pub(crate) ticks: u64,
    /// The stream up to which age was applied in this round.
    pub(crate) expired_upto: Option<bytes::Bytes>,
    pub(crate) compactor: Compactor,
    pub(crate) pins: PinLimiter,
    /// Connections whose last values wait until there is less to do.
    pub(crate) postponed: Vec<ConnId>,
    /// Publishes that wait for room.
    pub(crate) blocked: BlockedPublishes,
    /// What sessions and connections hold.
    pub(crate) memory_usage: MemoryUsage,
    /// Why publishing was refused when that was last looked at.
    pub(crate) blocked_reason: Option<&'static str>,
}

impl BrokerState {
    /// With nothing but what is given.
    pub(crate) fn new(
        catalog: Catalog,
        queues: Queues,
        coordinators: Coordinators,
        owners: ResourceOwners,
        random: u64,
    ) -> Self {
        Self {
            catalog,
            connections: ConnectionStates::default(),
            sessions: Sessions::default(),
            exclusive: ExclusiveFilters::default(),
            connect_rate: ConnectRateLimiter::default(),
            queues,
            consumers: SharedConsumers::default(),
            fetches: DelayedFetches::default(),
            tail_readers: TailReaders::default(),
            timers: Timers::default(),
            deadlines: DurableTimers::default(),
            coordinators,
            producers: ProducerIds::default(),
            owners,
            processed: HashMap::new(),
            random,
            next_binding: 0,
            binding_numbers: HashMap::new(),
            flush_due: false,
            ticks: 0,
            expired_upto: None,
            compactor: Compactor::default(),
            pins: PinLimiter::default(),
            postponed: Vec::new(),
            blocked: BlockedPublishes::default(),
            memory_usage: MemoryUsage::default(),
            blocked_reason: None,
        }
    }

    /// Adds a timer and wakes the worker that keeps them if it comes first.
    pub(crate) fn timer(
        &mut self,
        cx: &RequestContext<'_>,
        at: std::time::Instant,
        due: TimerEvent,
    ) -> TimerId {
        let first = self.timers.deadline().is_none_or(|deadline| at < deadline);
        let timer = self.timers.add(at, due);
        if first && cx.worker != 0 {
            cx.shared.events.post(0, BrokerEvent(EventKind::Tick));
        }
        timer
    }

    /// Has cursors and settles written soon.
    pub(crate) fn flush_soon(&mut self, cx: &RequestContext<'_>) {
        if !self.flush_due {
            self.flush_due = true;
            self.timer(
                cx,
                cx.now.instant + std::time::Duration::from_millis(20),
                TimerEvent::Flush,
            );
        }
    }

    /// A random number; the seed came from the rim.
    pub(crate) fn random(&mut self) -> u64 {
        next_random(&mut self.random)
    }

    /// A random id.
    pub(crate) fn random_id(&mut self) -> [u8; 16] {
        let mut id = [0; 16];
        id[..8].copy_from_slice(&self.random().to_be_bytes());
        id[8..].copy_from_slice(&self.random().to_be_bytes());
        id
    }

    /// A number for a new log, with the row that keeps it from being given again.
    pub(crate) fn allocate_log(&mut self, ops: &mut Vec<Op>) -> LogId {
        let (log, change) = self.catalog.allocate_log_id();
        ops.extend(catalog_ops([change]));
        LogId(log)
    }

    /// Writes what piled up: cursors and settles. Lost on a crash, it is only delivered again.
    pub(crate) fn flush(&mut self, cx: &RequestContext<'_>) {
        self.flush_due = false;
        let mut ops = self.queues.take_changes();
        self.sessions.take_cursors(&self.processed, &mut ops);
        self.consumers.take_changes(&mut ops);
        self.write_page_outs(cx);
        // None of them needs another, so that many are several writes.
        let mut bytes = 0;
        let mut write = Vec::new();
        for op in ops {
            bytes += estimated_size(&op);
            write.push(op);
            if bytes > FLUSH_BYTES {
                bytes = 0;
                self.write_flush(cx, std::mem::take(&mut write));
            }
        }
        if !write.is_empty() {
            self.write_flush(cx, write);
        }
    }

    fn write_flush(&self, cx: &RequestContext<'_>, ops: Vec<Op>) {
        let flushed = Box::new(self.pending_flush(&ops));
        cx.shared.submit(ops, WriteMode::Async, cx.worker, move |result| {
            EventKind::CursorsPersisted(flushed, result.err())
        });
    }

    /// Whether a connection claimed this session.
    pub(crate) fn session_of(&self, conn: ConnId) -> Option<u64> {
        self.connections.get(conn)?.session()
    }
}

/// About how many bytes a background operation takes.
fn estimated_size(op: &Op) -> usize {
    match op {
        Op::Settle { queue_offsets, .. } => 64 + 8 * queue_offsets.len(),
        Op::Unpin { ranges, .. } => 64 + 16 * ranges.len(),
        Op::UpdateRefs { states, .. } => 64 + 24 * states.len(),
        Op::Cursor { state: Some(state), .. } => {
            128 + 16 * state.acked.len() + 24 * state.pending.len()
        }
        Op::Cursor { state: None, .. }
        | Op::CreateLog { .. }
        | Op::SetRetention { .. }
        | Op::DropLog(_)
        | Op::Append(_)
        | Op::Trim { .. }
        | Op::Delete { .. }
        | Op::Put { .. }
        | Op::Remove { .. } => 128,
    }
}

/// Catalogue changes as operations.
pub(crate) fn catalog_ops(changes: impl IntoIterator<Item = RowChange>) -> Vec<Op> {
    changes
        .into_iter()
        .map(|(key, value)| match value {
            Some(value) => Op::Put { table: table::CATALOG, key, value },
            None => Op::Remove { table: table::CATALOG, key },
        })
        .collect()
}

/// SplitMix64.
pub(crate) fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
