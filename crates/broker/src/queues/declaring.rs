//! Queues made, described, restored at the start, and removed.

use std::collections::BTreeSet;

use bytes::Bytes;
use hashbrown::HashMap;
use meta::Queue as QueueRow;
use protocol::{
    BindTarget, Binding, ConnId, Declared, QueueDeclaration, Reply, RequestError, RequestId,
};
use storage::{Engine, LogId, Op, ReadLimits, WriteMode, batch};

use super::aside::{PagedDelays, page_in_deadline};
use super::{OFFSETS_PER_OP, Queue, QueueEntry, is_durable};
use crate::completion::EventKind;
use crate::deadlines::DeadlineKind;
use crate::makers::OwnedKind;
use crate::state::{BrokerState, catalog_ops};
use crate::stats::add;
use crate::timers::TimerEvent;
use crate::turn::{RequestContext, SharedState};

/// Most queues of a node.
const QUEUES_MAX: usize = 1_000_000;
/// References that the start reads at a time.
const PAGE: usize = 10_000;

impl BrokerState {
    pub(crate) fn declare_queue(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        declaration: QueueDeclaration,
    ) {
        if let Some(id) = self.queues.id(&declaration.name) {
            let reply = match self.usable_queue(conn, &declaration.name) {
                Err(error) => Reply::Error(error),
                Ok(_) => self.redeclare_queue(cx, id, &declaration),
            };
            return cx.reply(conn, request_id, reply);
        }
        if let Err(error) = self.check_queue_limits(cx, true) {
            return cx.reject(conn, request_id, error);
        }
        let mut ops = Vec::new();
        let id = self.create_queue(cx, declaration.clone(), Some(conn), &mut ops);
        self.owners.record(cx, (OwnedKind::Queue, &declaration.name), is_durable(id), &mut ops);
        if declaration.exclusive {
            self.connections.rare(conn).exclusive.insert(id);
        }
        let status = self.queues.get(id).expect("just made").status();
        self.reply_when_stored(cx, conn, request_id, ops, Reply::Declared(Declared::Queue(status)));
    }

    /// Whether whoever asks may make one more, which its quota counts or not.
    pub(crate) fn check_queue_limits(
        &self,
        cx: &RequestContext<'_>,
        counted: bool,
    ) -> Result<(), RequestError> {
        if self.queues.len() >= QUEUES_MAX {
            return Err(RequestError::Limit("queues"));
        }
        if counted { self.owners.check(cx, OwnedKind::Queue) } else { Ok(()) }
    }

    fn redeclare_queue(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: u64,
        declaration: &QueueDeclaration,
    ) -> Reply {
        let existing = &self.queues.get(id).expect("an id of the index").declaration;
        if existing != declaration {
            return Reply::Error(RequestError::DifferentQueue(Box::new(existing.clone())));
        }
        self.mark_used(cx, id);
        self.enforce_limits(cx, id);
        let status = self.queues.get(id).expect("nothing removes it here").status();
        Reply::Declared(Declared::Queue(status))
    }

    pub(crate) fn describe_queue(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        name: &Bytes,
    ) -> Reply {
        match self.usable_queue(conn, name) {
            Err(error) => Reply::Error(error),
            Ok(id) => {
                self.mark_used(cx, id);
                self.enforce_limits(cx, id);
                Reply::Queue(self.queues.get(id).expect("nothing removes it here").status())
            }
        }
    }

    /// Makes a queue; what makes it last goes to `ops`.
    pub(crate) fn create_queue(
        &mut self,
        cx: &RequestContext<'_>,
        declaration: QueueDeclaration,
        conn: Option<ConnId>,
        ops: &mut Vec<Op>,
    ) -> u64 {
        let durable = declaration.durable && !declaration.exclusive;
        let id = if durable {
            let log = self.allocate_log(ops);
            ops.push(Op::CreateLog { log, mode: WriteMode::Durable, first: 0 });
            let mut changes = Vec::new();
            let row = QueueRow { declaration: declaration.clone(), log: log.0 };
            self.catalog.add_queue(row, &mut changes);
            ops.extend(catalog_ops(changes));
            log.0
        } else {
            self.queues.take_transient()
        };
        let owner = if declaration.exclusive { conn } else { None };
        let clock = cx.shared.engine.clock_ms();
        self.queues
            .insert(id, Queue::new(declaration, owner, clock, &cx.shared.shared_subscriptions));
        add(&cx.shared.counters.queues_created, 1);
        self.arm_queue_timer(cx, id);
        id
    }

    /// Removes a queue with its bindings and messages; how many messages.
    pub(crate) fn remove_queue(&mut self, cx: &mut RequestContext<'_>, name: &Bytes) -> u64 {
        let (count, ops) = self.take_queue(cx, name);
        if !ops.is_empty() {
            cx.shared.submit(ops, WriteMode::Async, cx.worker, |_| EventKind::Noop);
        }
        count
    }

    /// Removes the queues that go with a connection.
    pub(crate) fn remove_exclusive_queues(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        let Some(rare) = self.connections.rare_of(conn) else { return };
        for id in std::mem::take(&mut rare.exclusive) {
            if let Some(name) = self.queues.get(id).map(|queue| queue.declaration.name.clone()) {
                self.remove_queue(cx, &name);
            }
        }
    }

    pub(crate) fn take_queue(
        &mut self,
        cx: &mut RequestContext<'_>,
        name: &Bytes,
    ) -> (u64, Vec<Op>) {
        let Some(id) = self.queues.id(name) else { return (0, Vec::new()) };
        let target = BindTarget::Queue(name.clone());
        let bindings: Vec<Binding> = self.catalog.bindings_to(&target).cloned().collect();
        let mut ops = self.unbind(cx, &bindings);
        let mut changes = Vec::new();
        self.catalog.remove_queue(name, &mut changes);
        ops.extend(catalog_ops(changes));
        self.owners.remove(OwnedKind::Queue, name, &mut ops);
        if is_durable(id) {
            // Its references go with it.
            ops.push(Op::DropLog(LogId(id)));
        }
        let count = self.queues.get(id).map_or(0, |queue| queue.len());
        if is_durable(id) && count > OFFSETS_PER_OP {
            // Settled in several writes before it goes, so that others have their turn in between.
            self.purge(cx, id);
            self.flush(cx);
        }
        if let Some(queue) = self.queues.remove(id) {
            add(&cx.shared.counters.queues_deleted, 1);
            if let Some(timer) = queue.timer {
                self.timers.cancel(timer);
            }
            cx.shared.invalidate_routes();
            if let Some(rare) = queue.owner.and_then(|owner| self.connections.rare_of(owner)) {
                rare.exclusive.remove(&id);
            }
            self.cancel_all_consumers(cx, &queue);
        }
        (count as u64, ops)
    }

    /// The queue, if this connection may use it.
    pub(crate) fn usable_queue(&self, conn: ConnId, name: &Bytes) -> Result<u64, RequestError> {
        let id = self.queues.id(name).ok_or(RequestError::NotFound)?;
        let owner = self.queues.get(id).and_then(|queue| queue.owner);
        if owner.is_some_and(|owner| owner != conn) {
            return Err(RequestError::Locked);
        }
        Ok(id)
    }

    /// Takes back a queue and its unsettled references at the start.
    pub(crate) fn restore_queue(
        &mut self,
        shared: &SharedState,
        now: std::time::Instant,
        (id, declaration): (u64, QueueDeclaration),
    ) {
        let engine = &shared.engine;
        let clock = engine.clock_ms();
        let mut queue = Queue::new(declaration, None, clock, &shared.shared_subscriptions);
        let options = queue.declaration.options().clone();
        let mut sizes = options.max_bytes.map(|_| PayloadSizes::default());
        queue.paged = PagedDelays::started(clock);
        let mut minutes = BTreeSet::new();
        let mut from = 0;
        loop {
            let page = engine.refs(LogId(id), from, PAGE);
            let Some(last) = page.last() else { break };
            from = last.queue_offset + 1;
            for reference in &page {
                if reference.not_before_ms > clock
                    && queue.paged.restore_reference(reference.not_before_ms)
                {
                    minutes.insert(page_in_deadline(id, reference.not_before_ms).at_ms);
                    continue;
                }
                let mut entry = QueueEntry::restored(reference);
                if let Some(sizes) = &mut sizes {
                    entry.set_bytes(sizes.of(&**engine, reference.log, reference.offset));
                }
                if reference.not_before_ms > clock {
                    queue.backlog.push_delayed(entry, reference.not_before_ms);
                } else {
                    queue.backlog.push(entry);
                }
                self.queues.entries += 1;
            }
        }
        self.deadlines.expect(&**engine, DeadlineKind::PageIn, id, minutes);
        queue.timed |= !queue.is_empty();
        let waits = !queue.is_empty()
            && (options.message_ttl_ms.is_some() || options.dead_letter.is_some());
        if waits
            || queue.must_drop_head()
            || queue.backlog.next_wake().is_some()
            || options.unused_ms.is_some()
        {
            queue.timer = Some(self.timers.add(now, TimerEvent::Queue(id)));
        }
        self.queues.insert(id, queue);
    }
}

/// Payload sizes of stored records, a batch at a time.
#[derive(Default)]
struct PayloadSizes {
    log: Option<LogId>,
    of: HashMap<u64, usize>,
}

impl PayloadSizes {
    fn of(&mut self, engine: &dyn Engine, log: LogId, offset: u64) -> usize {
        if self.log != Some(log) || !self.of.contains_key(&offset) {
            self.read(engine, log, offset);
        }
        self.of.get(&offset).copied().unwrap_or(0)
    }

    fn read(&mut self, engine: &dyn Engine, log: LogId, offset: u64) {
        self.log = Some(log);
        self.of.clear();
        let limits = ReadLimits { max_bytes: 1, include_pinned: true };
        let Ok(batches) = engine.read(log, offset, limits) else { return };
        for stored in &batches {
            for record in batch::records(&stored.bytes).unwrap_or_default() {
                let size = record.value.as_ref().map_or(0, Bytes::len);
                self.of.insert(record.offset, size);
            }
        }
    }
}
