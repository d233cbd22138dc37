//! Prepares one shard of a promoted standby for its new cluster (ADR 149).
//!
//! The shards are consistent with each other, so each is prepared alone, and unfinished moves
//! continue. Only clients can know more than the shards do.
//!
//! A replica is detached if it has been taken out of its cluster to found a new one. A tenant's
//! home is the shard that owns its catalog.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_api::{Position, ShardId};
use catalog::{Catalog, MovePhase};
use storage::{Engine, LogId, Op, TenantEngine};

use super::{skip_used_ids, write_pages};
use crate::context::tables::{OpenError, StartedWrite, start_write, table};
use crate::log_owners::load_catalog;
use crate::sharding::shards::feed::row_op;
use crate::tenants::{TenantId, TenantRow, epoch_key, read_tenants};

/// The number of writes that can share one commit.
const WRITES_MAX: usize = 256;

/// The part of a tenant on one shard.
struct Tenant {
    number: TenantId,
    engine: Arc<dyn Engine>,
    home: ShardId,
}

fn tenants(engine: &Arc<dyn Engine>) -> Result<Vec<Tenant>, OpenError> {
    let mut all = vec![Tenant { number: 0, engine: engine.clone(), home: ShardId::DEFAULT_HOME }];
    for TenantRow { number, is_deleting, home, .. } in read_tenants(&**engine)? {
        if !is_deleting {
            let engine = Arc::new(TenantEngine::new(engine.clone(), number));
            all.push(Tenant { number, engine, home: home.max(ShardId::DEFAULT_HOME) });
        }
    }
    Ok(all)
}

/// Returns the tenant and the id of the copy for each move that a home on `shard` has completed. The new
/// shard of a partition learns that later, and must not skip the offsets of an incomplete copy.
///
/// # Errors
///
/// Returns [`OpenError`] if a row cannot be decoded.
pub fn completed_moves(
    engine: &Arc<dyn Engine>,
    shard: ShardId,
) -> Result<Vec<(u32, u64)>, OpenError> {
    let mut moved = Vec::new();
    for tenant in tenants(engine)?.into_iter().filter(|tenant| tenant.home == shard) {
        for stream in load_catalog(&*tenant.engine)?.streams() {
            let done = stream.moves.all().iter().filter(|moving| moving.phase == MovePhase::Done);
            moved.extend(done.map(|completed| (tenant.number, completed.copy)));
        }
    }
    Ok(moved)
}

/// Prepares a detached replica of `shard`, which is one of `shards`, for its new cluster.
/// It blocks, and can be repeated after an interruption.
///
/// With `has_lost_writes`, it advances offsets and producer ids, so that none that a client has
/// seen is assigned again. `moved` must list the [`completed_moves`] of all shards, which tell
/// where each partition is stored.
///
/// # Errors
///
/// Returns [`OpenError`] if a row cannot be decoded or a write fails.
pub fn promote_shard(
    engine: &Arc<dyn Engine>,
    shard: ShardId,
    shards: &[u16],
    has_lost_writes: bool,
    moved: &[(u32, u64)],
) -> Result<(), OpenError> {
    // Reset the stored epochs to 0, because the new cluster counts them from the start.
    let reset = |id: &u16| row_op(table::NODE, &epoch_key(ShardId(*id)), Some(&[0; 8]));
    write_pages(&**engine, &shards.iter().map(reset).collect::<Vec<_>>())?;
    if shard == ShardId::META || !has_lost_writes {
        return Ok(());
    }

    for Tenant { number, engine, home } in tenants(engine)? {
        let mut catalog = load_catalog(&*engine)?;
        if shard == home {
            skip_used_ids(&*engine, &mut catalog, &BTreeMap::from([(shard, engine.clone())]))?;
        }

        let is_complete = |copy: u64| moved.contains(&(number, copy));
        for logs in logs_with_own_offsets(&catalog, shard, home, is_complete).chunks(WRITES_MAX) {
            // All writes are started before the first wait, so that they can share a commit.
            let writes: Vec<_> =
                logs.iter().filter_map(|log| skip_offsets(&*engine, *log)).collect();
            writes.into_iter().try_for_each(StartedWrite::wait)?;
        }
    }
    Ok(())
}

fn skip_offsets(engine: &dyn Engine, log: LogId) -> Option<StartedWrite> {
    let start = engine.bounds(log).map(|bounds| bounds.end + bounds.unstable)?;
    let skipped = start..start + Position::SKIPPED_IN_PROMOTION;
    let advance = Op::Advance { log, end: skipped.end, is_exact: false };
    // An idempotent producer would otherwise fail at the gap that its lost batches leave.
    let expire = Op::ExpireProducers { log, idle_since_ms: i64::MAX };
    Some(start_write(engine, vec![advance, expire, Op::NoteSkipped { log, ranges: vec![skipped] }]))
}

/// Returns the logs of the partitions on a shard, except for mirrors and other copies, which take
/// their offsets from their origin. `is_complete` tells whether the move to a log id has completed.
fn logs_with_own_offsets(
    catalog: &Catalog,
    shard: ShardId,
    home: ShardId,
    is_complete: impl Fn(u64) -> bool,
) -> Vec<LogId> {
    let mut logs = Vec::new();
    for stream in catalog.streams() {
        let is_copy = stream.options.sources.as_ref().is_some_and(|sources| sources.is_mirror)
            || stream.retention.rules.as_ref().is_some_and(|rules| rules.is_copy);
        if is_copy {
            continue;
        }

        for (index, &log) in stream.logs.iter().enumerate() {
            // A move copies the partition into a new log, `moving.copy`, on the shard `moving.to`.
            if let Some(moving) = stream.moves.current(log)
                && is_complete(moving.copy)
            {
                // The home has completed this move, but this catalog does not show that yet.
                if moving.to == shard {
                    logs.push(LogId(moving.copy));
                }
            } else if *stream.shards.get(index).unwrap_or(&home) == shard {
                logs.push(LogId(stream.moves.stored_log(log)));
            }
        }
    }
    logs
}
