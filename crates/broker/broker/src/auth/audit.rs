//! The audit log of all tenants, which the default tenant of shard 0 stores in a table.
//!
//! This module numbers, merges and trims the events, and `SharedState::record_audit` writes them. An
//! event is written at its first occurrence, and again after a minute if it has been repeated. Each
//! [`AuditKind`] has its own limits, so that denials cannot displace changes.

pub(crate) mod details;
mod event;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use broker_api::Retention;
use catalog::Catalog;
use model::budget::MemoryBudget;
use model::system_subjects::AUDIT_STREAM;
use security::TenantName;
use storage::{Engine, LogId, Op};

use self::event::event_key;
pub use self::event::{Actor, AuditEvent, AuditKind};
use crate::context::tables::{OpenError, each_row, table};

/// The time after an event within which its repetitions are merged into it.
const REPEAT_MS: u64 = 60_000;
/// Maximum number of distinct denials within that time. Further ones are counted in one event.
const DENIALS_MAX: usize = 512;
/// The same limit for one client.
const CLIENT_DENIALS_MAX: usize = 32;
/// The number of recent reads, and of recent logins, into which a repetition can be merged.
const RECENT_MAX: usize = 64;
/// Maximum number of events of one kind that wait while writes fail.
const UNWRITTEN_MAX: usize = 1024;
/// Maximum number of events of one kind that are listed while they are being written.
const WRITING_MAX: usize = 64;
/// The number of rows that are read at a time.
const PAGE_ROWS: usize = 256;
/// The percentages of the memory budget for the rows of changes, and for those of each other kind.
const CHANGES_PERCENT: u64 = 5;
const OTHERS_PERCENT: u64 = 1;
/// The action text of the event that counts all further denials.
const AGGREGATED_ACTION: &str = "many other requests";

/// The settings of the audit log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct AuditOptions {
    /// Maximum number of events of each kind.
    #[default(100_000)]
    pub max_events: u64,
    /// Maximum age of an event in milliseconds.
    #[default(90 * 86_400_000)]
    pub max_age_ms: u64,
    /// `true` to record the successful logins of protocol clients.
    pub client_logins: bool,
}

impl AuditOptions {
    /// Returns the limits of each partition of the audit stream.
    pub(crate) fn retention(self) -> Retention {
        let max_records = Some(self.max_events);
        let max_age_ms = Some(self.max_age_ms);
        Retention { max_records, max_age_ms, ..Retention::default() }
    }
}

/// Events of one kind that are written together.
#[derive(Debug)]
pub(crate) struct AuditBatch {
    pub(crate) kind: AuditKind,
    pub(crate) events: Vec<AuditEvent>,
    /// The partition of the audit stream, if that exists.
    pub(crate) log: Option<LogId>,
}

/// The audit log, including the events that are not yet written.
#[derive(Debug)]
pub(crate) struct AuditLog {
    pub(crate) options: AuditOptions,
    /// Only the lock of the shard channels is taken under this one, and no call blocks under it.
    state: Mutex<AuditState>,
}

#[derive(Debug, Default)]
struct AuditState {
    /// The last sequence number assigned.
    last_number: u64,
    sections: [Section; AuditKind::ALL.len()],
    /// The ids of the named tenants.
    tenant_ids: BTreeMap<TenantName, u32>,
    /// The stored events that wait for the home of the default tenant.
    unsent: Vec<AuditEvent>,
}

impl AuditState {
    /// Shortens a new event, and adds the id of a tenant that it only names.
    fn truncate_and_set_tenant_id(&self, event: &mut AuditEvent) {
        event.truncate();
        if event.tenant_id == 0 {
            event.tenant_id = self.tenant_ids.get(&event.tenant).copied().unwrap_or(0);
        }
    }
}

impl AuditLog {
    /// Opens the audit log and recovers its sequence numbers.
    pub(crate) fn open(
        engine: &dyn Engine,
        options: AuditOptions,
        budget: &MemoryBudget,
    ) -> Result<Self, OpenError> {
        let mut state = AuditState::default();
        for kind in AuditKind::ALL {
            let percent = if kind == AuditKind::Change { CHANGES_PERCENT } else { OTHERS_PERCENT };
            state.sections[kind as usize].bytes_max = budget.share(percent, usize::MAX);
        }

        each_row(engine, table::AUDIT, |key, value| {
            let Some(event) = AuditEvent::read(&key, value) else { return false };
            state.last_number = event.number;
            state.sections[event.kind as usize].add_row(&event);
            true
        })?;
        Ok(Self { options, state: Mutex::new(state) })
    }

    fn lock(&self) -> MutexGuard<'_, AuditState> {
        self.state.lock().expect("lock is not poisoned")
    }

    /// Sets the id of the tenant that now has a name, or `None` after its removal.
    pub(crate) fn set_tenant_id(&self, name: &TenantName, id: Option<u32>) {
        match id {
            Some(id) => self.lock().tenant_ids.insert(name.clone(), id),
            None => self.lock().tenant_ids.remove(name),
        };
    }

    /// Makes the next batches go to the audit stream if the catalog has it.
    pub(crate) fn find_stream(&self, catalog: &Catalog) {
        let stream = catalog.stream(AUDIT_STREAM.as_bytes());
        for (partition, section) in self.lock().sections.iter_mut().enumerate() {
            section.log = stream.and_then(|stream| stream.logs.get(partition).copied().map(LogId));
        }
    }

    /// Returns the partition of the audit stream for a kind of events, if the stream exists.
    pub(crate) fn log_of(&self, kind: AuditKind) -> Option<LogId> {
        self.lock().sections[kind as usize].log
    }

    /// Passes the unsent events and these to `try_send`, and keeps them if it returns `false`.
    pub(crate) fn send(&self, events: &[AuditEvent], try_send: impl FnOnce(&[AuditEvent]) -> bool) {
        let AuditState { unsent, sections, .. } = &mut *self.lock();
        unsent.extend_from_slice(events);
        if unsent.is_empty() || try_send(unsent) {
            unsent.clear();
            return;
        }

        for event in unsent.drain(UNWRITTEN_MAX.min(unsent.len())..) {
            sections[event.kind as usize].dropped += 1;
        }
    }

    /// Counts the events of a batch that the audit stream lacks.
    pub(crate) fn count_dropped(&self, batch: &AuditBatch) {
        self.lock().sections[batch.kind as usize].dropped += batch.events.len();
    }

    /// Numbers an event and returns its row, which the caller writes together with the change. It
    /// then passes the event to [`Self::add`].
    pub(crate) fn prepare(&self, event: &mut AuditEvent) -> Op {
        let mut state = self.lock();
        state.truncate_and_set_tenant_id(event);
        state.last_number += 1;
        event.number = state.last_number;
        event.row()
    }

    /// Queues an event for writing, and returns the batch that the caller must write now. Returns
    /// `None` if the event only repeats a recent one, or if writes are failing.
    pub(crate) fn add(&self, mut event: AuditEvent) -> Option<AuditBatch> {
        let mut state = self.lock();
        state.truncate_and_set_tenant_id(&mut event);
        let AuditState { last_number, sections, .. } = &mut *state;
        let kind = event.kind;
        let section = &mut sections[kind as usize];

        // Only a change that has passed through `prepare` has a number already. Numbers start at 1.
        let is_prepared_change = event.number > 0;
        if is_prepared_change {
            // The log must show changes in order. If the previous change happens again after this
            // one, it needs a new event. It is the only change that is open for merging.
            section.stop_merging_into_oldest();
        } else {
            let is_repetition = section.merge(&mut event);
            if is_repetition {
                return None;
            }
            *last_number += 1;
            event.number = *last_number;
            section.open_for_merging(event.clone());
        }

        section.enqueue(event);
        if section.is_failing {
            // The next sweep writes the queued events.
            return None;
        }
        section.take_batch(kind)
    }

    /// Ends the merging into events that are a minute old at `unix_ms`, and returns all events to write.
    pub(crate) fn take_batches(&self, unix_ms: i64) -> Vec<AuditBatch> {
        let is_old = |event: &AuditEvent| unix_ms.abs_diff(event.unix_ms) >= REPEAT_MS;
        let mut state = self.lock();
        let mut batches = Vec::new();
        for (kind, section) in AuditKind::ALL.into_iter().zip(&mut state.sections) {
            while section.recent.front().is_some_and(is_old) {
                section.stop_merging_into_oldest();
            }
            batches.extend(section.take_batch(kind));
        }
        batches
    }

    /// Subjects the rows of a written batch to the limits.
    pub(crate) fn on_stored(&self, batch: &AuditBatch) {
        let section = &mut self.lock().sections[batch.kind as usize];
        batch.events.iter().for_each(|event| section.add_row(event));
    }

    /// Keeps a batch that could not be written for the next sweep.
    pub(crate) fn put_back(&self, batch: AuditBatch) {
        let section = &mut self.lock().sections[batch.kind as usize];
        section.is_failing = true;
        section.writing.clear();
        section.unwritten.extend(batch.events);
        section.unwritten.sort_by_key(|event| (event.number, event.count));
        section.drop_excess();
    }

    /// Returns the number of events that were dropped since the last call.
    pub(crate) fn take_dropped(&self) -> usize {
        self.lock().sections.iter_mut().map(|section| std::mem::take(&mut section.dropped)).sum()
    }

    /// Returns the operations that remove the events beyond the limits.
    pub(crate) fn trim(&self, unix_ms: i64) -> Vec<Op> {
        let mut ops = Vec::new();
        for section in &mut self.lock().sections {
            section.trim(self.options, unix_ms, &mut ops);
        }
        ops
    }

    /// Estimates the memory in bytes, without that of the rows in the engine.
    pub(crate) fn memory(&self) -> usize {
        let of_section = |section: &Section| {
            let events = section.in_memory().map(AuditEvent::memory).sum::<usize>();
            events + section.rows.values().map(|it| it.capacity() * size_of::<Row>()).sum::<usize>()
        };
        let state = self.lock();
        state
            .sections
            .iter()
            .map(of_section)
            .chain(state.unsent.iter().map(AuditEvent::memory))
            .sum()
    }

    /// Returns `true` if a denial for the actor's user and address has occurred since `unix_ms`.
    pub(crate) fn has_denial_since(&self, actor: &Actor, unix_ms: i64) -> bool {
        self.lock().sections[AuditKind::Denial as usize].recent.iter().any(|event| {
            event.until_ms >= unix_ms
                && event.address == actor.address
                && *event.user == *actor.identity.user
        })
    }

    /// Returns the first `limit` events with sequence numbers in a range.
    pub(crate) fn events(
        &self,
        engine: &dyn Engine,
        numbers: Range<u64>,
        limit: usize,
    ) -> Vec<AuditEvent> {
        let mut found = BTreeMap::new();

        let mut from = numbers.start;
        while found.len() < limit && from < numbers.end {
            let rows = engine.scan(table::AUDIT, &event_key(from), PAGE_ROWS);
            // Assume that the scan ends here. Each event of the page sets `from` to continue it.
            from = numbers.end;
            for event in rows.into_iter().filter_map(|(key, value)| AuditEvent::read(&key, value)) {
                from = event.number + 1;
                found.insert(event.number, event);
            }
        }

        // The version in memory replaces that of the row, which can lack repetitions.
        for event in self.lock().sections.iter().flat_map(Section::in_memory) {
            found.insert(event.number, event.clone());
        }
        found.into_values().filter(|event| numbers.contains(&event.number)).take(limit).collect()
    }

    /// Returns the start of a range that ends at `end` and has `count` rows, or 0 if there are fewer.
    pub(crate) fn start_before(&self, end: u64, count: usize) -> u64 {
        let mut numbers = Vec::new();
        for rows in self.lock().sections.iter().flat_map(|section| section.rows.values()) {
            let earlier = rows.range(..rows.partition_point(|row| row.number < end));
            numbers.extend(earlier.rev().take(count).map(|row| row.number));
        }
        numbers.sort_unstable();
        numbers.into_iter().nth_back(count.saturating_sub(1)).unwrap_or(0)
    }
}

/// The fields of a stored event to which the limits apply.
#[derive(Debug)]
struct Row {
    number: u64,
    unix_ms: i64,
    bytes: usize,
}

impl Row {
    fn remove_op(&self) -> Op {
        Op::Remove { table: table::AUDIT, key: event_key(self.number) }
    }
}

/// The events of one kind.
#[derive(Debug, Default)]
struct Section {
    /// The events into which a repetition can be merged, oldest first.
    recent: VecDeque<AuditEvent>,
    unwritten: Vec<AuditEvent>,
    /// The newest events whose write has not completed, which the list must already show.
    writing: Vec<AuditEvent>,
    /// A write has failed, so the next one waits for the sweep.
    is_failing: bool,
    dropped: usize,
    /// The stored events of each tenant and user, in the order of their numbers.
    rows: BTreeMap<(TenantName, String), VecDeque<Row>>,
    bytes: usize,
    bytes_max: usize,
    log: Option<LogId>,
}

impl Section {
    /// Iterates over the events that can be newer than their rows. The current version comes last.
    fn in_memory(&self) -> impl Iterator<Item = &AuditEvent> {
        self.writing.iter().chain(&self.unwritten).chain(&self.recent)
    }

    /// Counts an event in a recent one, or returns `false`. A denial beyond the limits is first
    /// changed into the event for all further denials of its client, or of all clients.
    fn merge(&mut self, event: &mut AuditEvent) -> bool {
        if self.count_repeat(event) {
            return true;
        }
        if event.kind != AuditKind::Denial {
            return false;
        }

        let of_client = self.recent.iter().filter(|known| known.has_same_source(event));
        if self.recent.len() >= DENIALS_MAX {
            let of_all = AuditEvent::anonymous(event.kind, event.unix_ms, String::new());
            *event = AuditEvent { count: event.count, ..of_all };
        } else if of_client.count() < CLIENT_DENIALS_MAX {
            return false;
        }

        AGGREGATED_ACTION.clone_into(&mut event.action);
        self.count_repeat(event)
    }

    /// Counts an event in an equal recent one. Returns `false` if there is none.
    fn count_repeat(&mut self, event: &AuditEvent) -> bool {
        let known = self.recent.iter_mut().rev().find(|known| {
            known.has_same_source(event)
                && known.action == event.action
                && known.details == event.details
        });
        let Some(known) = known else { return false };
        known.count += event.count;
        known.until_ms = known.until_ms.max(event.until_ms);
        true
    }

    fn open_for_merging(&mut self, event: AuditEvent) {
        let is_full = match event.kind {
            // Only the newest change can be repeated, so that the log shows the order of changes.
            AuditKind::Change => true,
            AuditKind::Read | AuditKind::Login => self.recent.len() >= RECENT_MAX,
            AuditKind::Denial => false,
        };
        if is_full {
            self.stop_merging_into_oldest();
        }
        self.recent.push_back(event);
    }

    /// Ends the merging into the oldest recent event. It is written again if it was repeated.
    fn stop_merging_into_oldest(&mut self) {
        if let Some(event) = self.recent.pop_front().filter(|event| event.count > 1) {
            self.enqueue(event);
        }
    }

    fn enqueue(&mut self, event: AuditEvent) {
        event.log();
        self.unwritten.push(event);
        self.drop_excess();
    }

    fn drop_excess(&mut self) {
        self.dropped += self.unwritten.len().saturating_sub(UNWRITTEN_MAX);
        self.unwritten.truncate(UNWRITTEN_MAX);
    }

    fn take_batch(&mut self, kind: AuditKind) -> Option<AuditBatch> {
        self.is_failing = false;
        let events = std::mem::take(&mut self.unwritten);
        self.writing.extend_from_slice(&events);
        self.writing.drain(..self.writing.len().saturating_sub(WRITING_MAX));
        (!events.is_empty()).then_some(AuditBatch { kind, events, log: self.log })
    }

    fn add_row(&mut self, event: &AuditEvent) {
        self.writing.retain(|it| it.number != event.number || it.count > event.count);
        let rows = self.rows.entry((event.tenant.clone(), event.user.clone())).or_default();
        if let Err(at) = rows.binary_search_by_key(&event.number, |row| row.number) {
            let bytes = event.memory();
            rows.insert(at, Row { number: event.number, unix_ms: event.unix_ms, bytes });
            self.bytes += bytes;
        }
    }

    /// Removes the expired rows, and then those beyond the limits of number and size.
    fn trim(&mut self, options: AuditOptions, unix_ms: i64, ops: &mut Vec<Op>) {
        let oldest_ms = unix_ms.saturating_sub_unsigned(options.max_age_ms);
        let mut count = 0;
        for rows in self.rows.values_mut() {
            while let Some(row) = rows.pop_front_if(|row| row.unix_ms < oldest_ms) {
                self.bytes -= row.bytes;
                ops.push(row.remove_op());
            }
            count += rows.len() as u64;
        }

        self.trim_busiest(count, options.max_events, ops);
        self.rows.retain(|_, rows| !rows.is_empty());
    }

    /// Adds removals to `ops` until the section, which has `count` rows, is within its limits. Each
    /// removes the oldest row of the user with the most rows in the tenant with the most rows, so
    /// that no user or tenant can displace the events of all others.
    fn trim_busiest(&mut self, mut count: u64, count_max: u64, ops: &mut Vec<Op>) {
        let is_over = |count, bytes| count > count_max || bytes > self.bytes_max;
        if !is_over(count, self.bytes) {
            return;
        }

        let mut tenants = BTreeMap::<&TenantName, TenantRows<'_>>::new();
        for ((tenant, _), rows) in &mut self.rows {
            tenants.entry(tenant).or_default().add_user(rows);
        }

        while is_over(count, self.bytes) {
            let busiest = tenants.values_mut().max_by_key(|tenant| tenant.row_count);
            let Some(row) = busiest.and_then(TenantRows::take_from_busiest_user) else { break };
            count -= 1;
            self.bytes -= row.bytes;
            ops.push(row.remove_op());
        }
    }
}

/// The rows of one tenant during a trim, with its users in the order in which they lose rows.
#[derive(Default)]
struct TenantRows<'a> {
    row_count: usize,
    rows_by_user: Vec<&'a mut VecDeque<Row>>,
    ranks: BinaryHeap<UserRank>,
}

/// The user with the most rows ranks highest. In a tie, the one with the oldest row does.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct UserRank {
    row_count: usize,
    oldest_row: Reverse<Option<u64>>,
    user_index: usize,
}

impl<'a> TenantRows<'a> {
    fn add_user(&mut self, rows: &'a mut VecDeque<Row>) {
        self.row_count += rows.len();
        self.rows_by_user.push(rows);
        self.rank_user(self.rows_by_user.len() - 1);
    }

    /// Removes and returns the oldest row of the user who ranks highest.
    fn take_from_busiest_user(&mut self) -> Option<Row> {
        let user_index = self.ranks.pop()?.user_index;
        let row = self.rows_by_user[user_index].pop_front()?;
        self.row_count -= 1;
        self.rank_user(user_index);
        Some(row)
    }

    fn rank_user(&mut self, user_index: usize) {
        let rows = &self.rows_by_user[user_index];
        let oldest_row = Reverse(rows.front().map(|row| row.number));
        self.ranks.push(UserRank { row_count: rows.len(), oldest_row, user_index });
    }
}
