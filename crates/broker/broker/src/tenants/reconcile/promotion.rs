//! Prepares one shard of a promoted standby site for its new cluster (ADR 149).
//!
//! The shards are consistent with each other, so each is prepared alone, and unfinished moves
//! continue. Only clients can know more than the shards do.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_api::ShardId;
use catalog::Catalog;
use storage::{Engine, LogId, Op, TenantEngine};

use super::{skip_used_ids, write_pages};
use crate::context::tables::{OpenError, StartedWrite, each_row, start_write, table};
use crate::log_owners::load_catalog;
use crate::sharding::shards::feed::row_op;
use crate::tenants::{DELETING, NEXT, epoch_key, read_tenant_row};

/// The number of offsets that a partition skips. A consumer that has read lost records would otherwise
/// pass over the new records with their offsets.
const SKIPPED_OFFSETS: u64 = 1_000_000_000;

/// The number of writes that can share one commit.
const WRITES_MAX: usize = 256;

/// Prepares a detached replica of `shard`, which is one of `shards`. With `has_lost_writes`, it skips the
/// offsets and producer ids that clients can know. It blocks, and can be repeated after an interruption.
///
/// # Errors
///
/// Returns [`OpenError`] if a row cannot be decoded or a write fails.
pub fn promote_shard(
    engine: &Arc<dyn Engine>,
    shard: ShardId,
    shards: &[u16],
    has_lost_writes: bool,
) -> Result<(), OpenError> {
    // The epochs of the new cluster start again.
    let reset = |id: &u16| row_op(table::NODE, &epoch_key(ShardId(*id)), Some(&[0; 8]));
    write_pages(&**engine, &shards.iter().map(reset).collect::<Vec<_>>())?;
    if shard == ShardId::META || !has_lost_writes {
        return Ok(());
    }
    let mut tenants = vec![(engine.clone(), ShardId::DEFAULT_HOME)];
    each_row(&**engine, table::TENANTS, |key, value| {
        let Some((_, number, home)) = read_tenant_row(&key, &value) else { return false };
        if key != NEXT && number & DELETING == 0 {
            let own: Arc<dyn Engine> = Arc::new(TenantEngine::new(engine.clone(), number));
            tenants.push((own, home.max(ShardId::DEFAULT_HOME)));
        }
        true
    })?;
    for (engine, home) in tenants {
        let mut catalog = load_catalog(&*engine)?;
        if shard == home {
            skip_used_ids(&*engine, &mut catalog, &BTreeMap::from([(shard, engine.clone())]))?;
        }
        for logs in logs_with_own_offsets(&catalog, shard, home).chunks(WRITES_MAX) {
            let writes: Vec<_> =
                logs.iter().filter_map(|log| skip_offsets(&*engine, *log)).collect();
            writes.into_iter().try_for_each(StartedWrite::wait)?;
        }
    }
    Ok(())
}

fn skip_offsets(engine: &dyn Engine, log: LogId) -> Option<StartedWrite> {
    let start = engine.bounds(log).map(|bounds| bounds.end + bounds.unstable)?;
    let skipped = start..start + SKIPPED_OFFSETS;
    let advance = Op::Advance { log, end: skipped.end, is_exact: false };
    // An idempotent producer would otherwise fail at the gap that its lost batches leave.
    let expire = Op::ExpireProducers { log, idle_since_ms: i64::MAX };
    Some(start_write(engine, vec![advance, expire, Op::NoteSkipped { log, ranges: vec![skipped] }]))
}

/// Returns the partitions on a shard, except those that take their offsets from an origin.
fn logs_with_own_offsets(catalog: &Catalog, shard: ShardId, home: ShardId) -> Vec<LogId> {
    let mut logs = Vec::new();
    for stream in catalog.streams() {
        let is_copy = stream.options.sources.as_ref().is_some_and(|it| it.is_mirror)
            || stream.retention.rules.as_ref().is_some_and(|rules| rules.is_copy);
        for (index, &log) in stream.logs.iter().enumerate() {
            if !is_copy && *stream.shards.get(index).unwrap_or(&home) == shard {
                logs.push(LogId(stream.moves.stored_log(log)));
            }
        }
    }
    logs
}
