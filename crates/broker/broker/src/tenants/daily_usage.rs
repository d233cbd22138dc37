//! The usage of each tenant per day, for cost accounting.
//!
//! Each kernel stores its own part: the traffic of the tenants whose home it is, and its stored bytes.
//! Shard 0 also has the connections. The rows are outside the tenants' namespaces, so they outlive a
//! deleted tenant. A row has the totals of its day, so the next write replaces one that has failed.
//!
//! ```text
//! key = day u32, tenant name, 0 u8, tenant id u32        value = 4 x u64 traffic, 5 x f64 hours
//! ```
//!
//! The glossary in `ARCHITECTURE.md` defines the kernel and the home.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};

use broker_api::{Now, ShardId};
use bytes::{Buf, Bytes};
use storage::{Op, StoredBytes, WriteBatch, WriteMode};

use super::{TenantId, Tenants};
use crate::context::tables::{SCAN_PAGE_ROWS, TableScanner, table};

const DAY_MS: i64 = 86_400_000;

/// The number of calls of [`Tenants::store_current_usage`] per write while there is no traffic.
const IDLE_CALLS: u32 = 60;

/// The number of days for which a row is kept.
const RETENTION_DAYS: u32 = 400;

/// The number of rows beyond which the oldest are removed earlier.
const ROWS_MAX: usize = 100_000;

/// What a tenant has used on one day.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct DailyUsage {
    /// The messages and bytes received, and the messages and bytes sent.
    pub traffic: [u64; 4],
    /// The connections, the bytes on disk and in the object tier, and the same two sizes after
    /// compression, each multiplied by hours.
    pub hours: [f64; 5],
}

impl DailyUsage {
    fn encode(&self) -> Bytes {
        self.traffic
            .into_iter()
            .chain(self.hours.map(f64::to_bits))
            .flat_map(u64::to_be_bytes)
            .collect()
    }

    fn decode(mut row: &[u8]) -> Self {
        let traffic = std::array::from_fn(|_| row.try_get_u64().unwrap_or(0));
        Self { traffic, hours: std::array::from_fn(|_| row.try_get_f64().unwrap_or(0.0)) }
    }
}

fn row_key(day: u32, tenant: &str, id: TenantId) -> Bytes {
    [&day.to_be_bytes(), tenant.as_bytes(), &[0], &id.to_be_bytes()].concat().into()
}

fn day_of(now: Now) -> u32 {
    u32::try_from(now.unix_ms / DAY_MS).unwrap_or(0)
}

/// The usage that may not be stored yet.
#[derive(Debug, Default)]
pub(super) struct UsageLedger {
    /// `None` unless the kernel records its usage.
    sampled_at: Option<Now>,
    /// The counters of each tenant at the last sample.
    traffic: BTreeMap<TenantId, [u64; 4]>,
    stored: BTreeMap<TenantId, StoredBytes>,
    rows: BTreeMap<Bytes, DailyUsage>,
    /// The day on which the old rows were last removed.
    pruned_on: u32,
    /// The number of messages that were published or delivered since [`Self::take_due_write`].
    new_messages: u64,
    /// The number of them that are statistics of the server. They are counted here first.
    own_messages: u64,
    /// The number of regular writes that were left out in a row.
    skipped_writes: u32,
}

impl UsageLedger {
    /// Returns `true` if a regular write must happen now. The hours of connections and of stored bytes
    /// grow on an idle server too, which must write little.
    fn take_due_write(&mut self) -> bool {
        let new_messages = std::mem::take(&mut self.new_messages);
        let has_traffic = new_messages > self.own_messages;
        self.own_messages = self.own_messages.saturating_sub(new_messages);

        let is_due = has_traffic || self.skipped_writes + 1 >= IDLE_CALLS;
        self.skipped_writes = if is_due { 0 } else { self.skipped_writes + 1 };
        is_due
    }
}

impl Tenants {
    fn ledger(&self) -> MutexGuard<'_, UsageLedger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Announces a message with statistics of the server, which alone causes no write of the usage.
    pub fn count_own_message(&self) {
        self.ledger().own_messages += 1;
    }

    /// Adds the usage since the last sample to the current day.
    #[expect(clippy::cast_precision_loss, reason = "hours do not need full precision")]
    pub fn sample_usage(&self, now: Now) {
        let ledger = &mut *self.ledger();
        let previous_time = ledger.sampled_at.unwrap_or(now);
        // Never go back in time: another thread can have taken a later sample since `now` was read.
        let now = if now.instant < previous_time.instant { previous_time } else { now };
        ledger.sampled_at = Some(now);
        let hours = now.instant.duration_since(previous_time.instant).as_secs_f64() / 3_600.0;

        let previous_by_tenant = std::mem::take(&mut ledger.traffic);
        for broker in self.brokers() {
            let id = broker.shared.shards.tenant();
            let stats = broker.shared.counters.read();
            let messages_out = stats.deliveries + stats.fetched_records;
            let traffic = [stats.messages_in, stats.bytes_in, messages_out, stats.bytes_out];
            // To count nothing twice across shards, only the tenant's home shard counts its
            // traffic, and only shard 0 counts its connections.
            let traffic = if broker.is_home() { traffic } else { [0; 4] };
            ledger.traffic.insert(id, traffic);
            let previous_traffic = previous_by_tenant.get(&id).copied().unwrap_or_default();
            let messages = |[published, _, delivered, _]: [u64; 4]| published + delivered;
            ledger.new_messages += messages(traffic).saturating_sub(messages(previous_traffic));

            let connections =
                if self.shard() == ShardId::META { broker.shared.peers.count(id) } else { 0 };
            let stored = ledger.stored.get(&id).copied().unwrap_or_default();
            let gauges = [
                connections,
                stored.local,
                stored.object,
                stored.local_compressed,
                stored.object_compressed,
            ];
            let is_idle = traffic == previous_traffic && gauges == [0; 5];
            if is_idle {
                continue;
            }

            let load = |key: &Bytes| {
                DailyUsage::decode(&self.engine.get(table::USAGE, key).unwrap_or_default())
            };
            let row = ledger
                .rows
                .entry(row_key(day_of(now), broker.tenant().api_name(), id))
                .or_insert_with_key(load);
            // Traffic adds its growth since the last sample. Connections and stored bytes add their
            // current level multiplied by the elapsed hours.
            for (index, sum) in row.traffic.iter_mut().enumerate() {
                *sum += traffic[index].saturating_sub(previous_traffic[index]);
            }
            for (sum, level) in row.hours.iter_mut().zip(gauges) {
                *sum += level as f64 * hours;
            }
        }
    }

    /// Measures the stored bytes for the next samples, removes old rows and writes the changed ones.
    /// It can block.
    pub fn store_current_usage(&self, now: Now) {
        let stored = self.engine.stored_bytes();
        let today = day_of(now);
        self.ledger().stored = stored;
        let is_due = self.ledger().take_due_write();
        if is_due {
            self.store_usage();
        }

        let last_pruned_on = std::mem::replace(&mut self.ledger().pruned_on, today);
        if last_pruned_on == today {
            return;
        }
        let rows = TableScanner::new(&*self.engine, table::USAGE).flatten();
        let mut keys: Vec<_> = rows.map(|(key, _)| key).collect();
        let oldest = row_key(today.saturating_sub(RETENTION_DAYS), "", 0);
        let expired = keys.partition_point(|key| *key < oldest);
        let excess = keys.len().saturating_sub(ROWS_MAX);
        keys.truncate(expired.max(excess));
        self.submit_usage(keys.into_iter().map(|key| Op::Remove { table: table::USAGE, key }));
    }

    /// Submits the changed rows, with the traffic until now.
    pub(super) fn store_usage(&self) {
        // A kernel that has taken no sample does not record its usage.
        let Some(last) = self.ledger().sampled_at else { return };
        self.sample_usage(last);
        let rows = &mut self.ledger().rows;
        rows.retain(|key, row| self.engine.get(table::USAGE, key) != Some(row.encode()));
        self.submit_usage(rows.iter().map(|(key, row)| Op::Put {
            table: table::USAGE,
            key: key.clone(),
            value: row.encode(),
        }));
    }

    fn submit_usage(&self, ops: impl Iterator<Item = Op>) {
        if self.first.shared.closed.load(Ordering::Relaxed) {
            return;
        }
        for ops in ops.collect::<Vec<_>>().chunks(SCAN_PAGE_ROWS) {
            let write = WriteBatch { ops: ops.to_vec(), mode: WriteMode::Durable };
            self.engine.submit(write, Box::new(drop));
        }
    }

    /// Returns a page of the usage rows that `includes` selects, starting at `(day, tenant)`. Days
    /// are counted from 1970 in UTC. It can block.
    ///
    /// `limit` counts distinct pairs of a day and a name. A pair has several rows if a tenant was
    /// deleted and created again on that day.
    pub fn daily_usage(
        &self,
        (day, tenant): (u32, &str),
        includes: &dyn Fn(u32, &str, TenantId) -> bool,
        limit: usize,
    ) -> Vec<((u32, String), DailyUsage)> {
        let from = row_key(day, tenant, 0);
        // Decodes a key (day, name, zero byte, id), and drops the row unless it is included.
        let decode_if_included = |(mut key, row): (Bytes, DailyUsage)| {
            let day = key.try_get_u32().ok()?;
            let (name, id) = key.split_last_chunk()?;
            let tenant = std::str::from_utf8(name.strip_suffix(b"\0")?).ok()?;
            let id = TenantId::from_be_bytes(*id);
            includes(day, tenant, id).then(|| ((day, tenant.to_owned()), id, row))
        };

        let in_memory = self.ledger().rows.clone().split_off(&from);
        let stored = TableScanner::starting_at(&*self.engine, table::USAGE, &from).flatten();
        let stored = stored.map(|(key, row)| (key, DailyUsage::decode(&row)));
        let mut by_day_and_name = BTreeMap::<(u32, String), BTreeMap<TenantId, DailyUsage>>::new();
        for (position, id, row) in stored.filter_map(decode_if_included) {
            by_day_and_name.entry(position).or_default().insert(id, row);
            if by_day_and_name.len() > limit {
                break;
            }
        }
        // The rows in memory replace their stored versions.
        for (position, id, row) in in_memory.into_iter().filter_map(decode_if_included) {
            by_day_and_name.entry(position).or_default().insert(id, row);
        }

        let page = by_day_and_name.into_iter().take(limit);
        page.flat_map(|(position, rows)| rows.into_values().map(move |row| (position.clone(), row)))
            .collect()
    }
}
