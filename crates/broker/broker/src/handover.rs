//! Stores a tenant's transient queues for a planned handover, as if they were durable (ADR 118).
//!
//! Queues, exchanges, bindings, creators and owners get their ordinary rows. Messages get records in
//! the spool, and references to them. One further row, the *mark*, says which of these are
//! transient, and which clients they belong to. The next leader recovers as always, and removes all
//! of this before it serves a client, so that a later crash restores none of it.
//!
//! The references of all queues are in one reserved log. At the end of a durable queue's own log,
//! they would lose their places among its persistent messages.

use broker_api::Message;
use bytes::Bytes;
use catalog::row;
use storage::{
    Append, Body, Engine, LogId, Op, RefState, RefTarget, StoredRecord, WriteMode, allow_blocking,
};

use crate::context::Context;
use crate::context::ids::QueueId;
use crate::context::metrics::add;
use crate::context::reserved_logs::{HANDOVER, create_op};
use crate::context::tables::{OpenError, SCAN_PAGE_ROWS, table, write_blocking};
use crate::queues::carried::{CarriedMessage, CarriedQueues, MessageRun, QueueSnapshot};
use crate::queues::entry::QueueEntry;
use crate::queues::placeholders::CarriedEntries;
use crate::queues::push_settles;
use crate::streams::single_records::{LoadResult, LoadedRecords};

/// The key of the mark in the node table.
const KEY: Bytes = Bytes::from_static(b"handover");
/// The age beyond which carried state is discarded, as after a stop of the whole cluster or in a
/// backup. No connection waits longer for a leader.
const AGE_MAX_MS: i64 = 120_000;
/// The approximate size of one write of a handover.
pub(crate) const WRITE_BYTES: usize = 1 << 20;

/// The keys and the values of the rows that transient objects would have if they were durable.
#[derive(Debug)]
pub(crate) struct TransientRows {
    pub(crate) catalog: Vec<(Bytes, Bytes)>,
    pub(crate) creators: Vec<(Bytes, Bytes)>,
    pub(crate) owners: Vec<(Bytes, Bytes)>,
}

/// The row that tells the carried state from the durable one.
#[derive(Debug, Default, wire::Wire)]
pub(crate) struct HandoverMark {
    /// The engine time of the handover.
    clock_ms: i64,
    catalog_keys: Vec<Bytes>,
    pub(crate) creator_keys: Vec<Bytes>,
    pub(crate) owner_keys: Vec<Bytes>,
    /// The queue offset of the first reference.
    first_reference: u64,
    /// The queues and the places of the messages, in the order of their references.
    runs: Vec<MessageRun>,
    pub(crate) queues: CarriedQueues,
}

/// Returns the writes of a tenant's handover. Each is encoded when it is requested.
pub(crate) fn writes(
    engine: &dyn Engine,
    spool: LogId,
    rows: TransientRows,
    snapshot: QueueSnapshot,
) -> impl Iterator<Item = Vec<Op>> + use<> {
    // The rows are in the same write as the mark, so they are never taken for durable ones.
    let mut ops = Vec::new();
    let mut put_all = |table: storage::Table, rows: Vec<(Bytes, Bytes)>| {
        let keys: Vec<Bytes> = rows.iter().map(|(key, _)| key.clone()).collect();
        ops.extend(rows.into_iter().map(|(key, value)| Op::Put { table, key, value }));
        keys
    };
    let mark = HandoverMark {
        clock_ms: engine.clock_ms(),
        catalog_keys: put_all(table::CATALOG, rows.catalog),
        creator_keys: put_all(table::CREATORS, rows.creators),
        owner_keys: put_all(table::OWNERS, rows.owners),
        first_reference: references_end(engine),
        runs: snapshot.runs(),
        queues: snapshot.queues,
    };
    ops.push(Op::Put { table: table::NODE, key: KEY, value: row::encode(&mark) });
    if !mark.runs.is_empty() {
        ops.extend(create_op(engine, HANDOVER));
    }

    let messages = snapshot.backlogs.into_values().flat_map(|backlog| backlog.messages);
    let mut entries = (mark.first_reference..).zip(messages.map(|message| message.entry));
    std::iter::once(ops).chain(std::iter::from_fn(move || next_append(spool, &mut entries)))
}

/// Returns the write of the next messages, which come with the queue offsets of their references.
fn next_append(
    spool: LogId,
    entries: &mut impl Iterator<Item = (u64, QueueEntry)>,
) -> Option<Vec<Op>> {
    let mut records = Vec::new();
    let mut targets = Vec::new();
    let mut states: Vec<RefState> = Vec::new();
    let mut bytes = 0;
    for (index, (queue_offset, entry)) in (0..).zip(entries) {
        let record = stored_record(entry.message().expect("only messages in memory are carried"));
        bytes += record.tail.len();
        records.push(record);
        targets.push(RefTarget { record: index, queue: HANDOVER, priority: entry.priority() });
        states.extend(entry.carried_state(queue_offset));
        if bytes >= WRITE_BYTES {
            break;
        }
    }
    if records.is_empty() {
        return None;
    }

    let body = Body::Records(records);
    let append = Append { log: spool, body, targets, dedup_id: None, rules: None };
    let mut ops = vec![Op::Append(append)];
    if !states.is_empty() {
        ops.push(Op::UpdateRefs { queue: HANDOVER, states });
    }
    Some(ops)
}

fn stored_record(message: &Message) -> StoredRecord {
    StoredRecord {
        subject: message.subject().cloned().unwrap_or_default(),
        timestamp_ms: message.record.timestamp_ms,
        tail: storage::record::encode(&message.address, &message.record),
    }
}

fn references_end(engine: &dyn Engine) -> u64 {
    engine.bounds(HANDOVER).map_or(0, |bounds| bounds.end)
}

impl HandoverMark {
    /// Returns the mark if the previous leader has just stored its state completely. Otherwise
    /// removes whatever it has stored, so this must precede the recovery.
    pub(crate) fn read(engine: &dyn Engine) -> Result<Option<Self>, OpenError> {
        let Some(row) = engine.get(table::NODE, &KEY) else { return Ok(None) };
        let mark: Self = row::decode(row).map_err(|_| OpenError::Row(table::NODE))?;

        let messages: u64 = mark.runs.iter().map(|run| run.count).sum();
        let is_complete = references_end(engine) == mark.first_reference + messages;
        if is_complete && engine.clock_ms().saturating_sub(mark.clock_ms) <= AGE_MAX_MS {
            return Ok(Some(mark));
        }

        tracing::warn!(
            messages,
            "discarded the non-durable queues and messages of a handover: it was not completed, or \
             is older than two minutes; clients must declare such queues again"
        );
        write_blocking(engine, mark.removal(engine))?;
        Ok(None)
    }

    /// Reads the carried messages into memory. It blocks.
    pub(crate) fn read_messages(&self, cx: &impl Context) -> CarriedEntries {
        let engine = cx.engine();
        let mut entries = CarriedEntries::new(&self.queues);
        let mut places =
            self.runs.iter().flat_map(|run| run.orders().map(move |order| (run, order)));
        let mut unreadable = 0;

        for from in (self.first_reference..references_end(engine)).step_by(SCAN_PAGE_ROWS) {
            let page = engine.refs(HANDOVER, from, SCAN_PAGE_ROWS);
            let wanted: Vec<_> = page.iter().map(|it| (it.log, it.offset)).collect();
            let loaded = allow_blocking(|| LoadedRecords::read_all(engine, cx.batches(), &wanted));
            for (reference, (run, order)) in page.iter().zip(&mut places) {
                let LoadResult::Found(message) = loaded.get((reference.log, reference.offset))
                else {
                    unreadable += 1;
                    continue;
                };
                let entry = QueueEntry::carried(reference, message, order);
                let stored_before = run.stored_before;
                entries.push(QueueId(run.queue), CarriedMessage { entry, stored_before });
            }
        }

        if unreadable > 0 {
            add(&cx.counters().undecodable, unreadable);
            tracing::warn!(
                "dropped {unreadable} non-persistent messages of a handover: their records are \
                 damaged; check the disk of this node"
            );
        }
        entries
    }

    /// Removes the mark and all that it names from storage, after the recovery.
    pub(crate) fn remove(&self, cx: &impl Context) -> Result<(), OpenError> {
        let ops = self.removal(cx.engine());
        if self.catalog_keys.is_empty() && self.runs.is_empty() {
            // The mark alone does no harm if it stays, so all tenants await this write together.
            cx.submit_detached(ops, WriteMode::Durable);
            return Ok(());
        }
        write_blocking(cx.engine(), ops)
    }

    fn removal(&self, engine: &dyn Engine) -> Vec<Op> {
        let mut ops = vec![Op::UseReserve, Op::Remove { table: table::NODE, key: KEY }];
        for (table, keys) in [
            (table::CATALOG, &self.catalog_keys),
            (table::CREATORS, &self.creator_keys),
            (table::OWNERS, &self.owner_keys),
        ] {
            ops.extend(keys.iter().map(|key| Op::Remove { table, key: key.clone() }));
        }

        let references = self.first_reference..references_end(engine);
        if !references.is_empty() {
            push_settles(QueueId(HANDOVER.0), references.collect(), &mut ops);
        }
        ops
    }
}
