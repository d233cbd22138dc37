//! The stored count of the messages that each reader has lost.
//!
//! A row has the count together with the offsets up to which it is complete. If a crash loses a write,
//! the next check therefore counts the same removed offsets again, and none counts twice.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use storage::{Engine, LogId, Op, WriteMode};

use super::{PAGE_ITEMS, ReaderStatus, lock};
use crate::broker::TenantBroker;
use crate::broker::admin::backlogs::{ConsumerKey, has_positions};
use crate::broker::state::TenantState;
use crate::context::tables::{TableScanner, table};
use crate::event::EventKind;
use crate::risk::GroupInLog;
use crate::routing::groups::queue_key;
use crate::sharding::shards::reader_message::LostRecords;

/// The shortest time between two writes of a count that keeps growing, in milliseconds.
const WRITE_INTERVAL_MS: u64 = 30_000;
/// The time for which a count outlasts its reader if that can be on its way to another shard.
const MOVE_MS: i64 = 60_000;

/// One log of a stream or view.
#[derive(Clone, Debug, PartialEq, Eq, Hash, wire::Wire)]
pub(super) struct Partition {
    pub(super) stream: Bytes,
    pub(super) log: LogId,
}

/// The key of a row: the kind, the name and the partition of a [`ConsumerKey`].
type RowKey = (String, Bytes, Option<(Bytes, u32)>);

#[derive(Debug, Default, wire::Wire)]
struct LossRow {
    /// Tells the reader from an earlier one of the same name.
    instance: u64,
    lost: LostRecords,
    /// See [`ReaderStatus::last_loss_ms`].
    last_loss_ms: Option<i64>,
    /// See [`ReaderStatus::loss_stream`].
    loss_stream: Option<Bytes>,
    /// The offset in each log below which the losses have been counted.
    counted_below: Vec<(Partition, u64)>,
}

/// The counts of all readers that have one.
#[derive(Debug, Default)]
pub(super) struct Losses {
    rows: HashMap<ConsumerKey, LossRow>,
    /// The readers whose rows must be written or removed.
    changed: HashSet<ConsumerKey>,
    /// The Unix time in milliseconds since which a reader with a row has not been found.
    missing_since_ms: HashMap<ConsumerKey, i64>,
    /// The keys of stored rows that belong to no reader. The next write removes them.
    obsolete: Vec<Bytes>,
    /// The Unix time of the last write in milliseconds, unless the next one is urgent.
    written_ms: Option<i64>,
    /// A write has failed, so all rows must be written again.
    has_failed: Arc<AtomicBool>,
}

impl Losses {
    /// Reads the stored counts. `state` must already have its groups.
    pub(super) fn restore(engine: &dyn Engine, state: &TenantState) -> Self {
        let mut kinds: HashSet<&'static str> =
            state.coordinators.groups().map(|group| group.kind).collect();
        kinds.extend(ConsumerKey::OWN_KINDS);

        let mut losses = Self::default();
        for (key, value) in TableScanner::new(engine, table::READER_LOSSES).flatten() {
            if let Ok((kind, name, partition)) = wire::decode::<RowKey>(&key)
                && let Some(&kind) = kinds.get(kind.as_str())
                && let Ok(row) = wire::decode(&value)
            {
                losses.rows.insert(ConsumerKey { kind, name, partition }, row);
            } else {
                // The last group of its kind was deleted before the row could be removed.
                losses.obsolete.push(key);
            }
        }
        losses
    }

    /// Returns a row for a change.
    fn edit(&mut self, key: &ConsumerKey) -> &mut LossRow {
        // The first loss of a reader raises an alarm, which must survive a crash.
        if !self.rows.contains_key(key) {
            self.written_ms = None;
        }
        self.changed.insert(key.clone());
        self.rows.entry(key.clone()).or_default()
    }

    fn remove(&mut self, key: &ConsumerKey) {
        self.rows.remove(key);
        self.missing_since_ms.remove(key);
        self.changed.insert(key.clone());
        self.written_ms = None;
    }

    /// Returns the offset below which the losses of a reader in a log have been counted.
    pub(super) fn counted_below(&self, key: &ConsumerKey, partition: &Partition) -> u64 {
        let offsets = self.rows.get(key).map_or(&[][..], |row| &row.counted_below);
        offsets.iter().find(|(known, _)| known == partition).map_or(0, |(_, offset)| *offset)
    }

    /// Adds the records that a log has removed below an offset.
    pub(super) fn add_removed(
        &mut self,
        key: &ConsumerKey,
        partition: &Partition,
        lost: LostRecords,
        counted_below: u64,
        unix_ms: i64,
    ) {
        let row = self.edit(key);
        row.counted_below.retain(|(known, _)| known != partition);
        row.counted_below.push((partition.clone(), counted_below));
        if lost.records > 0 {
            row.lost.add(lost);
            row.last_loss_ms = Some(unix_ms);
            row.loss_stream = Some(partition.stream.clone());
        }
    }

    /// Adds the drops of a queue or a session. `loss_ms` is `None` if publishers have asked for them.
    fn add_dropped(&mut self, key: &ConsumerKey, instance: u64, count: u64, loss_ms: Option<i64>) {
        if count == 0 {
            return;
        }
        if self.rows.get(key).is_some_and(|row| row.instance != instance) {
            self.remove(key);
        }

        let row = self.edit(key);
        let before = row.lost.records;
        row.instance = instance;
        row.lost.add(LostRecords::exact(count));
        row.last_loss_ms = loss_ms.or(row.last_loss_ms);

        // No check can count these drops again, so a crash must lose less than half of them.
        if row.lost.records.checked_ilog2() > before.checked_ilog2() {
            self.written_ms = None;
        }
    }

    /// Gives the changed rows of groups and shared consumers the instances of their readers.
    pub(super) fn identify(&mut self, instances: &HashMap<ConsumerKey, u64>) {
        for key in &self.changed {
            if let Some((row, instance)) = self.rows.get_mut(key).zip(instances.get(key)) {
                row.instance = *instance;
            }
        }
    }

    /// Removes the rows of the groups and shared consumers that were deleted or replaced.
    pub(super) fn forget_missing(
        &mut self,
        instances: &HashMap<ConsumerKey, u64>,
        can_move: bool,
        unix_ms: i64,
    ) {
        self.missing_since_ms.retain(|key, _| !instances.contains_key(key));
        let mut gone = Vec::new();
        for (key, row) in self.rows.iter().filter(|(key, _)| has_positions(key.kind)) {
            let is_gone = match instances.get(key) {
                Some(instance) => *instance != row.instance,
                None if can_move => {
                    let since_ms = *self.missing_since_ms.entry(key.clone()).or_insert(unix_ms);
                    unix_ms - since_ms >= MOVE_MS
                }
                None => true,
            };
            if is_gone {
                gone.push(key.clone());
            }
        }
        gone.iter().for_each(|key| self.remove(key));
    }

    /// Forgets the offsets of the logs in which a reader has no position. The next write drops them.
    pub(super) fn retain_partitions(&mut self, is_read: impl Fn(&ConsumerKey, &Partition) -> bool) {
        for (key, row) in &mut self.rows {
            row.counted_below.retain(|(partition, _)| is_read(key, partition));
        }
    }

    /// Returns the statuses of the readers that have lost messages, without their risks.
    pub(super) fn statuses(&self) -> HashMap<ConsumerKey, ReaderStatus> {
        let is_shown = |(key, row): &(&ConsumerKey, &LossRow)| {
            row.lost.records > 0 && !self.missing_since_ms.contains_key(*key)
        };
        let status = |(key, row): (&ConsumerKey, &LossRow)| {
            let status = ReaderStatus {
                lost: row.lost,
                last_loss_ms: row.last_loss_ms,
                loss_stream: row.loss_stream.clone(),
                ..ReaderStatus::default()
            };
            (key.clone(), status)
        };
        self.rows.iter().filter(is_shown).map(status).collect()
    }

    /// Takes the changes as operations.
    fn take_ops(&mut self) -> Vec<Op> {
        if self.has_failed.swap(false, Ordering::Relaxed) {
            self.changed.extend(self.rows.keys().cloned());
        }

        let table = table::READER_LOSSES;
        let op_of = |reader: ConsumerKey| {
            let row = self.rows.get(&reader);
            let key: RowKey = (reader.kind.to_owned(), reader.name, reader.partition);
            match row {
                Some(row) => Op::Put { table, key: wire::encode(&key), value: wire::encode(row) },
                None => Op::Remove { table, key: wire::encode(&key) },
            }
        };
        // The removals come first, because a new reader can have the key of an obsolete row.
        let removals = std::mem::take(&mut self.obsolete).into_iter();
        let changes = std::mem::take(&mut self.changed).into_iter();
        removals.map(|key| Op::Remove { table, key }).chain(changes.map(op_of)).collect()
    }
}

impl TenantState {
    /// Returns the number that tells a queue or a session from an earlier one of the same name.
    fn holder_instance(&self, key: &ConsumerKey) -> Option<u64> {
        match key.kind == ConsumerKey::SESSION {
            true => self.sessions.id_of(&key.name).map(|id| id.0),
            false => self.queues.id(&queue_key(&key.name)).map(|id| id.0),
        }
    }
}

impl TenantBroker {
    /// Excludes the records that were removed before the recent first and backward commits.
    pub(super) fn apply_group_starts(&self, losses: &mut Losses, unix_ms: i64) {
        let starts = self.lock().group_starts.take();
        for (GroupInLog { kind, group, stream, log }, log_start) in starts {
            let key = ConsumerKey { kind, name: group, partition: None };
            let partition = Partition { stream, log };
            if losses.counted_below(&key, &partition) < log_start {
                losses.add_removed(&key, &partition, LostRecords::default(), log_start, unix_ms);
            }
        }
    }

    /// Adds the drops of queues and sessions since the last call to their counts.
    fn count_recent_drops(&self, losses: &mut Losses, unix_ms: i64) {
        let drops = self.shared.recent_drops.take();

        for (name, drops) in drops.queues {
            let state = self.lock();
            // The queue can have been deleted.
            let Some(id) = state.queues.id(&name) else { continue };
            let Some(queue) = state.queues.get(id) else { continue };
            let (count, is_unwanted) = queue.losses(drops);
            let key = ConsumerKey::of_queue(&name);
            losses.add_dropped(&key, id.0, count, is_unwanted.then_some(unix_ms));
        }

        for (name, drops) in drops.sessions {
            let Some(id) = self.lock().sessions.id_of(&name) else { continue };
            let key = ConsumerKey { kind: ConsumerKey::SESSION, name, partition: None };
            let loss_ms = (drops.others > 0).then_some(unix_ms);
            losses.add_dropped(&key, id.0, drops.others + drops.expired, loss_ms);
        }
    }

    /// Removes the rows of the queues and sessions that were deleted or replaced.
    fn forget_missing_holders(&self, losses: &mut Losses) {
        let holders =
            Vec::from_iter(losses.rows.iter().filter(|(key, _)| !has_positions(key.kind)));
        let mut gone = Vec::new();
        for page in holders.chunks(PAGE_ITEMS) {
            let state = self.lock();
            let missing =
                page.iter().filter(|(key, row)| state.holder_instance(key) != Some(row.instance));
            gone.extend(missing.map(|(key, _)| (*key).clone()));
        }
        gone.iter().for_each(|key| losses.remove(key));
    }

    /// Updates the counts of queues and sessions, and writes all changes unless the last write is recent.
    pub(super) fn store_losses_if_due(&self, unix_ms: i64) {
        let losses = &mut *lock(&self.readers.losses);
        self.count_recent_drops(losses, unix_ms);
        self.forget_missing_holders(losses);

        let is_due = losses.written_ms.is_none_or(|ms| unix_ms.abs_diff(ms) >= WRITE_INTERVAL_MS);
        if !is_due || self.is_closed() || self.shared.resources.storage_error().is_some() {
            return;
        }
        let ops = losses.take_ops();
        if !ops.is_empty() {
            losses.written_ms = Some(unix_ms);
            self.submit_losses(losses, ops);
        }
    }

    /// Submits the counts that are not stored yet, before a shutdown or a handover.
    pub(crate) fn flush_losses(&self, unix_ms: i64) {
        if !self.is_home() {
            return;
        }

        let losses = &mut *lock(&self.readers.losses);
        self.apply_group_starts(losses, unix_ms);
        self.count_recent_drops(losses, unix_ms);
        let ops = losses.take_ops();
        self.submit_losses(losses, ops);
    }

    fn submit_losses(&self, losses: &Losses, ops: Vec<Op>) {
        for page in ops.chunks(4 * PAGE_ITEMS) {
            let has_failed = losses.has_failed.clone();
            self.shared.submit(page.to_vec(), WriteMode::Async, 0, move |result| {
                has_failed.fetch_or(result.is_err(), Ordering::Relaxed);
                EventKind::Noop
            });
        }
    }
}
