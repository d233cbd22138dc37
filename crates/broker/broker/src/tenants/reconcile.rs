//! Makes the shards of a detached data directory agree with each other (ADR 93).
//!
//! After a quorum is lost, the surviving replica of each shard ends at a different time. A shard that
//! is behind would use offsets and ids again that another shard already knows.
//!
//! A directory is detached if it has been taken out of its cluster to found a new one. A kernel is
//! the set of brokers that runs on one shard. A tenant's home is the shard that owns its catalog.

mod moves;
pub(crate) mod promotion;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_api::ShardId;
use bytes::Bytes;
use catalog::Catalog;
use storage::{Engine, LogId, Op, RenamingEngine, TenantEngine};

use super::{DELETING, NEXT, TenantId, epoch_key, next_number_row, read_tenant_row, tenant_row};
use crate::context::reserved_logs::RESERVED_LOGS;
use crate::context::tables::{
    ALL_TABLES, OpenError, SCAN_PAGE_ROWS, TableScanner, catalog_ops, each_row, table,
    write_blocking,
};
use crate::log_owners::{load_catalog, next_log};
use crate::sharding::relay::rows::{self, RelayRow};
use crate::sharding::shards::feed::row_op;
use crate::streams::producer_ids::PRODUCER_KEY;

/// The number of producer ids that a home skips. Clients can still use those that it has forgotten.
const SKIPPED_PRODUCER_IDS: i64 = 1 << 32;
/// The number of users or audit events per write. Their rows can have several kilobytes.
const COPIED_PAGE_ROWS: usize = 256;

/// The storage of each shard.
pub type ShardEngines = BTreeMap<ShardId, Arc<dyn Engine>>;

/// Returns `true` if the storage of a single node has only what the server creates by itself: no
/// message, user, tenant, session or other resource.
///
/// # Errors
///
/// Returns [`OpenError`] if the catalog cannot be decoded.
pub fn is_unused(engine: &dyn Engine) -> Result<bool, OpenError> {
    let written_by_idle_server =
        [table::CATALOG, table::NODE, table::USAGE, table::HISTORY, table::AUDIT];
    let mut other_tables = ALL_TABLES.iter().filter(|name| !written_by_idle_server.contains(name));
    if other_tables.any(|name| !engine.scan(name, b"", 1).is_empty()) {
        return Ok(false);
    }

    // A new catalog has a row for each internal stream, and one with the next log id.
    let catalog = load_catalog(engine)?;
    let initial_rows = catalog.streams().filter(|stream| stream.internal).count() + 1;
    if TableScanner::new(engine, table::CATALOG).flatten().count() > initial_rows {
        return Ok(false);
    }

    let stream_logs = catalog.streams().flat_map(|stream| &stream.logs).copied().map(LogId);
    let mut all_bounds = stream_logs.chain(RESERVED_LOGS).filter_map(|log| engine.bounds(log));
    Ok(all_bounds.all(|bounds| bounds.records == 0 && bounds.unstable == 0))
}

/// Copies what shard 0 stores from the storage of a single node to that of a new shard 0, and then
/// writes `shard_list` there. It blocks for its writes, and can be repeated after an interruption.
///
/// # Errors
///
/// Returns [`OpenError`] if a write fails.
pub fn copy_metadata(from: &dyn Engine, to: &dyn Engine, shard_list: Op) -> Result<(), OpenError> {
    for table in
        [table::TENANTS, table::SECURITY, table::BANS, table::AUDIT, table::HISTORY, table::NODE]
    {
        for mut rows in TableScanner::new(from, table) {
            rows.retain(|(key, _)| table != table::NODE || crate::node::is_of_server(key));
            for page in rows.chunks(COPIED_PAGE_ROWS) {
                write_blocking(
                    to,
                    page.iter().map(|(key, value)| row_op(table, key, Some(value))).collect(),
                )?;
            }
        }
    }
    write_blocking(to, vec![shard_list])
}

/// Removes the contradictions between shards whose newest writes can be lost. No kernel may be open
/// on the engines. It blocks for its writes, and can be repeated after an interruption.
///
/// Returns a description of each loss that it has noticed.
///
/// # Errors
///
/// Returns [`OpenError`] if a row cannot be decoded or a write fails.
pub fn reconcile_shards(engines: &ShardEngines) -> Result<Vec<String>, OpenError> {
    let mut losses = Vec::new();
    let Some(meta) = engines.get(&ShardId::META) else { return Ok(losses) };

    // Reset the stored epochs to 0, because the new cluster counts them from the start. These rows
    // also mark an empty shard as a survivor.
    let reset = |peer: &ShardId| row_op(table::NODE, &epoch_key(*peer), Some(&0_u64.to_be_bytes()));
    let epochs: Vec<_> = engines.keys().map(reset).collect();
    engines.values().try_for_each(|engine| write_pages(&**engine, &epochs))?;

    let mut tenants = reconcile_tenants(&**meta, engines, &mut losses)?;
    tenants
        .insert(security::DEFAULT_TENANT.into(), (super::DEFAULT_TENANT_ID, ShardId::DEFAULT_HOME));
    for (name, (number, home)) in tenants {
        // A tenant from a single node has shard 0 as its stored home, and gets the default home.
        let home = home.max(ShardId::DEFAULT_HOME);
        let mut report = |loss: String| losses.push(format!("tenant {name:?}: {loss}"));
        reconcile_with_home(home, &namespaces_of(number, engines), &mut report)?;
    }
    Ok(losses)
}

/// Returns a tenant's part of the storage of each shard.
fn namespaces_of(tenant: TenantId, engines: &ShardEngines) -> ShardEngines {
    let namespace = |engine: &Arc<dyn Engine>| match tenant {
        super::DEFAULT_TENANT_ID => engine.clone(),
        _ => Arc::new(TenantEngine::new(engine.clone(), tenant)) as Arc<dyn Engine>,
    };
    engines.iter().map(|(shard, engine)| (*shard, namespace(engine))).collect()
}

/// Makes the home of one tenant and its other shards agree, and passes each loss to `report`.
fn reconcile_with_home(
    home: ShardId,
    namespaces: &ShardEngines,
    report: &mut impl FnMut(String),
) -> Result<(), OpenError> {
    // Without its home, a tenant has no catalog with which the shards could agree.
    let Some(home_engine) = namespaces.get(&home) else { return Ok(()) };
    let mut catalog = load_catalog(&**home_engine)?;
    skip_used_ids(&**home_engine, &mut catalog, namespaces)?;

    // Give each moving partition one owner. A moved partition is stored under another log id,
    // which `RenamingEngine` substitutes for the id in the catalog.
    let aliases = moves::settle(&mut catalog, home, namespaces, report)?;
    for (&shard, engine) in namespaces.iter().filter(|(shard, _)| **shard != home) {
        let engine = RenamingEngine { inner: engine.clone(), aliases: aliases.clone() };
        reconcile_partitions(&catalog, home, &**home_engine, shard, &engine, report)?;
    }
    Ok(())
}

/// The tenants that any shard remembers.
struct KnownTenants {
    /// The id, the name and the home of each tenant that some shard is not deleting, oldest first.
    known: BTreeSet<(TenantId, Arc<str>, ShardId)>,
    /// The ids that have a tombstone.
    removed: BTreeSet<TenantId>,
    /// The first id that no shard has seen.
    next: TenantId,
}

/// Collects the existing and the removed tenants of all shards, and the first id that none has
/// used.
fn read_known_tenants(engines: &ShardEngines) -> Result<KnownTenants, OpenError> {
    let mut known = BTreeSet::new();
    let mut removed = BTreeSet::new();
    let mut next = 1;
    for engine in engines.values() {
        // The callback returns `false` for a row that cannot be decoded, which fails the scan.
        each_row(&**engine, table::TENANTS, |key, value| {
            let Some(row) = read_tenant_row(&key, &value) else { return false };
            if key == NEXT {
                // This row is not a tenant. It holds the next unused id.
                next = next.max(row.number);
            } else {
                next = next.max(row.number + 1);
                if !row.is_deleting {
                    known.insert((row.number, row.name, row.home));
                }
            }
            true
        })?;
        each_row(&**engine, table::REMOVED_TENANTS, |key, _| {
            if let Ok(number) = key[..].try_into().map(TenantId::from_be_bytes) {
                removed.insert(number);
            }
            true
        })?;
    }

    let next = removed.last().map_or(next, |last| next.max(last + 1));
    Ok(KnownTenants { known, removed, next })
}

/// Restores on shard 0 (`meta`) the creations and deletions of tenants that only other shards
/// remember, and advances its next id past all used ones. Returns the id and the home of the newest
/// tenant of each name.
fn reconcile_tenants(
    meta: &dyn Engine,
    engines: &ShardEngines,
    losses: &mut Vec<String>,
) -> Result<BTreeMap<Arc<str>, (TenantId, ShardId)>, OpenError> {
    let KnownTenants { known, removed, next } = read_known_tenants(engines)?;

    let mut ops = vec![next_number_row(next)];
    let mut tenants = BTreeMap::new();
    // The ids ascend, so the newest tenant of a name comes last and replaces the earlier ones.
    for (number, name, home) in known {
        let stored = meta.get(table::TENANTS, name.as_bytes());
        let stored = stored.and_then(|value| read_tenant_row(name.as_bytes(), &value));
        let exists_on_meta = stored.is_some_and(|row| row.number == number && !row.is_deleting);
        if removed.contains(&number) {
            // Shard 0 completes a deletion that only the other shards remember.
            let key = number.to_be_bytes();
            ops.push(row_op(table::REMOVED_TENANTS, &key, Some(name.as_bytes())));
            if exists_on_meta {
                ops.push(tenant_row(name.as_bytes(), Some((number | DELETING, home))));
            }
            continue;
        }

        if !exists_on_meta {
            losses.push(format!("shard 0 had lost tenant {name:?}; create its users again"));
            ops.push(tenant_row(name.as_bytes(), Some((number, home))));
        }
        tenants.insert(name, (number, home));
    }

    write_pages(meta, &ops)?;
    Ok(tenants)
}

/// Keeps a home from allocating the log ids and the producer ids that it has forgotten.
fn skip_used_ids(
    home: &dyn Engine,
    catalog: &mut Catalog,
    engines: &ShardEngines,
) -> Result<(), OpenError> {
    let mut ops = Vec::new();
    let mut producers = 0;
    for engine in engines.values() {
        ops.extend(catalog_ops(catalog.reserve_log_id(next_log(&**engine)? - 1)));
        if let Some(next) = engine.get(table::NODE, PRODUCER_KEY) {
            let next = next[..].try_into().map_err(|_| OpenError::Row(table::NODE))?;
            producers = producers.max(i64::from_be_bytes(next));
        }
    }

    let producers = producers.saturating_add(SKIPPED_PRODUCER_IDS).to_be_bytes();
    ops.push(row_op(table::NODE, PRODUCER_KEY, Some(&producers)));
    write_pages(home, &ops)
}

/// The name of the stream and the number of each partition, by its log.
type PartitionNames = BTreeMap<LogId, (Bytes, usize)>;

/// Makes a tenant's home agree with one other shard about the partitions on that shard: how far
/// each has received the other's records, and which transactions are open. It also reports the
/// streams on that shard that the home does not know.
fn reconcile_partitions(
    catalog: &Catalog,
    home: ShardId,
    home_engine: &dyn Engine,
    shard: ShardId,
    shard_engine: &dyn Engine,
    report: &mut impl FnMut(String),
) -> Result<(), OpenError> {
    let mut partitions = PartitionNames::new();
    for stream in catalog.streams() {
        let placed = stream.logs.iter().zip(&stream.shards).enumerate();
        for (index, (log, _)) in placed.filter(|(_, (_, log_shard))| **log_shard == shard) {
            partitions.insert(LogId(*log), (stream.name.clone(), index));
        }
    }

    // Each shard forwards records to the other, which remembers how far it has received them. If
    // the sender has lost records, move that position back, or new ones would count as duplicates.
    rewind_positions(home_engine, shard_engine, shard, &partitions, report)?;
    rewind_positions(shard_engine, home_engine, home, &partitions, report)?;

    // Record each open transaction at the home, because one that the home has forgotten would block
    // its partition forever.
    let mut ops = Vec::new();
    for &log in partitions.keys() {
        for producer in shard_engine.producers(log) {
            if producer.transaction_start.is_some() {
                ops.push(rows::transaction_op(log, producer.id, Some(producer.epoch)));
            }
        }
    }
    write_pages(home_engine, &ops)?;

    report_unknown_streams(catalog, home, shard, shard_engine, report)
}

/// Reports the streams that `shard` stores, but that are missing from the `catalog` of the home.
fn report_unknown_streams(
    catalog: &Catalog,
    home: ShardId,
    shard: ShardId,
    engine: &dyn Engine,
    report: &mut impl FnMut(String),
) -> Result<(), OpenError> {
    let host_catalog = load_catalog(engine)?;
    for stream in host_catalog.streams().filter(|stream| stream.shards.contains(&shard)) {
        let is_known = catalog.stream(&stream.name).is_some_and(|known| known.id == stream.id);
        if !is_known {
            let name = stream.name.escape_ascii();
            report(format!("shard {home} does not know stream {name}, which shard {shard} stores"));
        }
    }
    Ok(())
}

/// Moves the relay positions of a receiver back to the ends of the logs that have lost records.
/// The receiver would otherwise take the sender's next records for repetitions, and drop them.
fn rewind_positions(
    receiver: &dyn Engine,
    sender: &dyn Engine,
    sender_shard: ShardId,
    partitions: &PartitionNames,
    report: &mut impl FnMut(String),
) -> Result<(), OpenError> {
    let mut ops = Vec::new();
    each_row(receiver, table::RELAY, |key, value| {
        let Some((log, row)) = rows::decode(&key, &value) else { return false };
        let end = sender.bounds(log).map_or(0, |bounds| bounds.end + bounds.unstable);
        if let RelayRow::Position(position) = row
            && position > end
            && let Some((name, index)) = partitions.get(&log)
        {
            let name = name.escape_ascii();
            report(format!("shard {sender_shard} has lost records of {name}, partition {index}"));
            ops.push(rows::position_op(log, end));
        }
        true
    })?;
    write_pages(receiver, &ops)
}

fn write_pages(engine: &dyn Engine, ops: &[Op]) -> Result<(), OpenError> {
    ops.chunks(SCAN_PAGE_ROWS).try_for_each(|page| write_blocking(engine, page.to_vec()))
}
