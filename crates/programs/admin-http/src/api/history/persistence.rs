//! Stores the samples of a kernel in its shard, so that they survive a restart and a failover.
//!
//! Each write adds rows with only the new samples. When the rows have become much larger than the
//! series, the whole series are written, and the earlier rows are removed.
//!
//! ```text
//! key    `s`, sequence number u64
//! value  [time of the history][Unix time][kind][number of figures][figure id]... part...
//! part   [length][key][id of the resource][length][samples]            each number is a varint
//! ```

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use broker::Tenants;
use bytes::Bytes;
use model::packed::{put_varint, take_varint};
use sha2::{Digest, Sha256};

use super::figures::{Figure, Kind};
use super::series::Series;
use super::{HistoryStore, Key};
use crate::{ServerStatus, history_table};

/// The first byte of the keys of the rows.
pub(super) const SAMPLES_ROW: u8 = b's';
/// The size at which a row is complete, in bytes.
const ROW_BYTES: usize = 128 << 10;
/// Maximum number of rows that a kernel writes when it closes.
const FLUSHED_ROWS_MAX: usize = 32;
/// The number of samples between two writes while clients are active.
const ACTIVE_INTERVALS: u64 = 3;
/// The time between two writes of an idle server.
const IDLE_INTERVAL: Duration = Duration::from_secs(300);
/// The same with an object tier, where each write causes the upload of a recovery image.
const IDLE_INTERVAL_WITH_TIER: Duration = Duration::from_secs(3600);
/// The average rate that the writes of new samples do not exceed, however many resources are busy.
const BYTES_PER_SECOND: usize = 32 << 10;

/// The rows of the samples.
#[derive(Debug, Default)]
pub(super) struct SavedRows {
    /// The size of each row, by its sequence number.
    sizes: BTreeMap<u64, usize>,
    /// The rows whose write has not succeeded yet. Each write includes them, because a row can be
    /// restored only together with the earlier ones.
    unwritten: Vec<(Bytes, Option<Bytes>)>,
}

impl SavedRows {
    fn next_number(&self) -> u64 {
        self.sizes.keys().next_back().map_or(0, |last| last + 1)
    }

    fn bytes(&self) -> usize {
        self.sizes.values().sum()
    }
}

/// The samples that a row has of each series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Samples {
    New,
    All,
}

fn saved(store: &HistoryStore) -> MutexGuard<'_, SavedRows> {
    let saved = store.saved.as_ref().expect("only a restored history is saved");
    saved.lock().unwrap_or_else(PoisonError::into_inner)
}

fn row_key(number: u64) -> Bytes {
    [&[SAMPLES_ROW][..], &number.to_be_bytes()].concat().into()
}

/// Identifies a figure in a row, because the next kernel can have other protocols.
fn figure_id(figure: &Figure) -> u64 {
    let hash = Sha256::digest(format!("{} {}", figure.name, figure.protocol.unwrap_or_default()));
    u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]]).into()
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_varint(input) as usize;
    input.split_off(..length)
}

/// Adds an unwritten row for the series of a kind from the key `from` on, if they have such samples.
/// Returns the key at which the next row must continue.
fn add_row(store: &HistoryStore, kind: Kind, from: Option<Key>, samples: Samples) -> Option<Key> {
    let figures = store.figures(kind);
    let length = figures.len() + 1;
    let mut saved = saved(store);
    let mut tables = store.lock();
    let range = (from.map_or(Bound::Unbounded, Bound::Included), Bound::Unbounded);

    let mut parts = Vec::new();
    let mut next = None;
    for (key, series) in tables.series.get_mut(&kind)?.range_mut(range) {
        if parts.len() >= ROW_BYTES {
            next = Some(key.clone());
            break;
        }
        // Most sessions of a large fleet never have a backlog.
        if kind == Kind::Session && series.is_constant(length) {
            continue;
        }
        let id = series.id;
        let part = match samples {
            Samples::New => series.save_new(length),
            Samples::All => Some(series.save_all()),
        };
        if let Some(part) = part {
            put_bytes(&mut parts, &key.0);
            put_varint(&mut parts, id);
            put_bytes(&mut parts, part);
        }
    }
    if parts.is_empty() {
        return None;
    }

    let mut row = Vec::new();
    let header =
        [store.now_ms(), service::now_ms().cast_unsigned(), kind as u64, figures.len() as u64];
    for number in header.into_iter().chain(figures.iter().map(figure_id)) {
        put_varint(&mut row, number);
    }
    row.extend(parts);
    let number = saved.next_number();
    saved.sizes.insert(number, row.len());
    saved.unwritten.push((row_key(number), Some(row.into())));
    next
}

async fn write_rows(store: &HistoryStore, tenants: &Tenants) {
    let rows = saved(store).unwritten.clone();
    let count = rows.len();
    history_table::write(tenants, rows).await;
    saved(store).unwritten.drain(..count);
}

async fn save(store: &HistoryStore, tenants: &Tenants, samples: Samples) {
    for kind in Kind::STORED {
        let mut next = add_row(store, kind, None, samples);
        while next.is_some() {
            write_rows(store, tenants).await;
            next = add_row(store, kind, next, samples);
        }
    }
    write_rows(store, tenants).await;
}

/// Replaces all rows with the current series.
async fn compact(store: &HistoryStore, tenants: &Tenants) {
    let first_new = saved(store).next_number();
    save(store, tenants, Samples::All).await;

    let old =
        saved(store).sizes.range(..first_new).map(|(number, _)| (row_key(*number), None)).collect();
    history_table::write(tenants, old).await;
    saved(store).sizes.retain(|number, _| *number >= first_new);
}

/// Stores the new samples of a kernel until it closes.
pub(super) async fn save_regularly(status: Arc<ServerStatus>, has_tier: bool) {
    let Some((services, store)) = status.services().zip(status.history.get()) else { return };
    let interval = Duration::from_millis(ACTIVE_INTERVALS * store.retention.interval_ms);
    let idle_interval = if has_tier { IDLE_INTERVAL_WITH_TIER } else { IDLE_INTERVAL };
    let mut saved_at = Instant::now();
    loop {
        tokio::time::sleep(interval).await;
        if !store.has_activity.swap(false, Ordering::Relaxed) && saved_at.elapsed() < idle_interval
        {
            continue;
        }

        saved_at = Instant::now();
        let old_bytes = saved(store).bytes();
        save(store, &services.tenants, Samples::New).await;
        let new_bytes = saved(store).bytes();
        if new_bytes > series_bytes(store) * 3 / 2 + ROW_BYTES {
            compact(store, &services.tenants).await;
        }

        let rest = Duration::from_secs(((new_bytes - old_bytes) / BYTES_PER_SECOND) as u64);
        tokio::time::sleep(rest.saturating_sub(interval)).await;
    }
}

/// Returns an upper bound for the size of the rows after [`compact`].
fn series_bytes(store: &HistoryStore) -> usize {
    /// The lengths and the id in a part.
    const PART_HEADER_BYTES: usize = 16;
    let tables = store.lock();
    let all = Kind::STORED.into_iter().filter_map(|kind| tables.series.get(&kind)).flatten();
    all.map(|(key, series)| PART_HEADER_BYTES + key.0.len() + series.heap_bytes()).sum()
}

/// Submits the new samples of a kernel that is about to close. It does not wait for the write.
pub fn flush_history(status: &ServerStatus) {
    let Some((services, store)) = status.services().zip(status.history.get()) else { return };
    if store.saved.is_none() {
        return;
    }

    for kind in Kind::STORED {
        let mut next = add_row(store, kind, None, Samples::New);
        while next.is_some() && saved(store).unwritten.len() < FLUSHED_ROWS_MAX {
            next = add_row(store, kind, next, Samples::New);
        }
    }
    let rows = saved(store).unwritten.clone();
    if !rows.is_empty() {
        services.tenants.write_history(rows, || ());
    }
}

/// Fills an empty history from its rows, and continues its time at the Unix time `unix_ms`.
pub(super) fn restore(store: &mut HistoryStore, rows: Vec<(Bytes, Bytes)>, unix_ms: i64) {
    let mut saved = SavedRows::default();
    let mut restored = BTreeMap::new();
    let mut written_ms = 0;
    for (key, row) in rows {
        let number = key[1..].try_into().map(u64::from_be_bytes).unwrap_or_default();
        saved.sizes.insert(number, row.len());

        let mut rest = &row[..];
        written_ms = take_varint(&mut rest);
        let age_ms = unix_ms.cast_unsigned().saturating_sub(take_varint(&mut rest));
        store.began_ms = written_ms + age_ms.max(1);
        if restore_parts(store, rest, &mut restored).is_none() {
            tracing::warn!("dropped samples of the history, because their stored form is invalid");
        }
    }
    store.saved = Some(Mutex::new(saved));

    for ((kind, key), mut series) in restored {
        series.thin(store.figures(kind).len() + 1, store.retention);
        // A resource without newer samples was idle. Only a node can have been down instead.
        if kind != Kind::Node && series.seen_ms + store.retention.coarse_ms() < written_ms {
            series.seen_ms = written_ms;
        }
        store.change(kind, |table, used_bytes| {
            if *used_bytes < store.growth_bytes(kind) {
                *used_bytes += key.entry_bytes() + series.heap_bytes();
                table.insert(key, series);
            }
        });
    }
}

/// Adds the parts of a row, which starts at its kind. Returns `None` if the row is malformed.
fn restore_parts(
    store: &HistoryStore,
    mut row: &[u8],
    restored: &mut BTreeMap<(Kind, Key), Series>,
) -> Option<()> {
    let kind_number = take_varint(&mut row);
    let kind = Kind::STORED.into_iter().find(|kind| *kind as u64 == kind_number)?;
    let count = u8::try_from(take_varint(&mut row)).ok()?;
    let saved_ids: Vec<_> = (0..count).map(|_| take_varint(&mut row)).collect();
    let ids: Vec<_> = store.figures(kind).iter().map(figure_id).collect();

    while !row.is_empty() {
        let key = (kind, Key(take_bytes(&mut row)?.into()));
        let id = take_varint(&mut row);
        let part = take_bytes(&mut row)?;
        let part = if saved_ids == ids { part.to_vec() } else { rearrange(part, &saved_ids, &ids) };
        let series = Series::restore(id, ids.len() + 1, part, restored.remove(&key));
        restored.insert(key, series);
    }
    Some(())
}

/// Converts encoded samples to other figures. A figure that they lack is zero.
fn rearrange(mut part: &[u8], saved_ids: &[u64], ids: &[u64]) -> Vec<u8> {
    let mut out = Vec::new();
    while !part.is_empty() {
        let time = take_varint(&mut part);
        let values: BTreeMap<_, _> =
            saved_ids.iter().map(|id| (*id, take_varint(&mut part))).collect();
        put_varint(&mut out, time);
        for id in ids {
            put_varint(&mut out, values.get(id).copied().unwrap_or(0));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use config::HistoryConfig;

    use super::super::Measurement;
    use super::*;

    #[test]
    fn restored_figures_keep_their_protocol_when_the_protocols_change() {
        let open = |protocols: &[&'static str], rows| {
            let mut store =
                HistoryStore::new(&HistoryConfig::default(), &Arc::default(), protocols);
            restore(&mut store, rows, service::now_ms());
            store
        };
        let mut first = open(&["mqtt"], Vec::new());
        for round in 1..=3 {
            first.began_ms = round * 10_000;
            let values = vec![round; first.figures(Kind::Server).len()];
            first.record(Kind::Server, first.began_ms, [Measurement::new(Key::new(&[]), values)]);
            add_row(&first, Kind::Server, None, Samples::New);
        }

        let rows =
            saved(&first).unwritten.drain(..).map(|(key, row)| (key, row.unwrap())).collect();
        let second = open(&["kafka", "mqtt"], rows);
        let mut series =
            second.read(Kind::Server, &Key::new(&[]), second.figures(Kind::Server)).series;
        series.retain(|figure| figure.name == "connections");
        let values: Vec<_> = series.into_iter().map(|figure| figure.values).collect();
        assert_eq!(values, [[2.0, 3.0], [0.0, 0.0], [2.0, 3.0]]);
        assert!(second.now_ms() > 30_000);
    }
}
