//! Gives each partition one shard, when the shards have stopped at different steps of its moves.
//!
//! A shard whose own catalog names it as the place of a partition has a complete log. The newest of
//! these logs wins, and all moves that have not ended are cancelled (ADR 148).

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_api::ShardId;
use catalog::{Catalog, PartitionMove, Stream, StreamRow};
use model::subject::Subject;
use storage::{Append, BatchKind, Body, Engine, LogAliases, LogId, Op, Producer, RetentionPolicy};

use super::{ShardEngines, write_pages};
use crate::context::tables::{OpenError, catalog_ops, rows_of_log, table};
use crate::log_owners::load_catalog;
use crate::sharding::moves::{MOVED_TABLES, watch_op};
use crate::sharding::relay::rows::{self, RelayRow};

/// Corrects the catalogs of a tenant. Returns the ids under which its partitions are stored.
pub(super) fn settle(
    catalog: &mut Catalog,
    home: ShardId,
    engines: &ShardEngines,
    report: &mut impl FnMut(String),
) -> Result<Arc<LogAliases>, OpenError> {
    let aliases = Arc::<LogAliases>::default();
    let mut catalogs = BTreeMap::new();
    for (shard, engine) in engines {
        catalogs.insert(*shard, load_catalog(&**engine)?);
    }
    for stream in catalogs[&home].streams().filter(|stream| !stream.internal) {
        let copies = catalogs.iter().filter_map(|(shard, copy)| {
            Some((*shard, copy.stream(&stream.name).filter(|row| row.id == stream.id)?.clone()))
        });
        let mut copies: BTreeMap<ShardId, Stream> = copies.collect();
        if copies.values().all(|row| row.moves.all().is_empty()) {
            continue;
        }
        copies.values_mut().for_each(|row| row.shards.resize(row.logs.len(), home));
        let mut writes = BTreeMap::<ShardId, Vec<Op>>::new();
        for (index, &log) in stream.logs.iter().enumerate() {
            let Some((is_complete, owner, moved)) = choose(&copies, index, log) else { continue };
            if let Some(moved) = moved {
                aliases.set(LogId(log), LogId(moved.copy));
                if !is_complete {
                    let name = stream.name.escape_ascii();
                    report(format!(
                        "partition {index} of {name} was arriving on shard {owner}; check its end offset"
                    ));
                }
            }
            for (&shard, row) in
                copies.iter_mut().filter(|(_, row)| row.logs.get(index) == Some(&log))
            {
                let has_lost = row.shards[index] == shard && shard != owner;
                // The other hosts get the row from the home.
                if shard != home && !has_lost {
                    continue;
                }
                let ops = writes.entry(shard).or_default();
                if shard != home {
                    ops.push(watch_op(stream.id, log, row.moves.stored_log(log)));
                } else if has_lost {
                    make_relay_log(&*engines[&home], &*engines[&owner], LogId(log), ops);
                }
                row.shards[index] = owner;
                row.moves.set(log, moved);
            }
        }
        for (shard, mut ops) in writes {
            ops.extend(catalog_ops([copies[&shard].row()]));
            write_pages(&*engines[&shard], &ops)?;
        }
        catalog.insert(StreamRow::Stream(copies[&home].clone()));
    }
    Ok(aliases)
}

/// Returns whether the shard of a partition knows that it has it, that shard, and the move to it.
fn choose(
    copies: &BTreeMap<ShardId, Stream>,
    index: usize,
    log: u64,
) -> Option<(bool, ShardId, Option<PartitionMove>)> {
    copies
        .iter()
        .filter(|(_, row)| row.logs.get(index) == Some(&log))
        .map(|(shard, row)| {
            (row.shards[index] == *shard, row.shards[index], row.moves.completed(log))
        })
        .max_by_key(|(is_own, _, moved)| (*is_own, moved.map(|moved| moved.copy)))
}

/// Adds the last step of a move that the home has forgotten.
fn make_relay_log(home: &dyn Engine, host: &dyn Engine, log: LogId, ops: &mut Vec<Op>) {
    let Some(bounds) = home.bounds(log) else { return };
    let positions = rows_of_log(host, table::RELAY, log).filter_map(|(key, value)| {
        let (_, RelayRow::Position(position)) = rows::decode(&key, &value)? else { return None };
        Some(position)
    });
    let end = positions.fold(bounds.end + bounds.unstable, u64::min);
    for table in MOVED_TABLES {
        ops.extend(rows_of_log(home, table, log).map(|(key, _)| Op::Remove { table, key }));
    }
    ops.extend(rows::floor_ops(log, Some(end)));
    ops.extend([
        rows::position_op(log, end),
        Op::SetRetention { log, policy: RetentionPolicy::default() },
    ]);
    // The host knows how these transactions have ended. Here they would only block the relay.
    for open in home.producers(log).into_iter().filter(|it| it.transaction_start.is_some()) {
        let id = open.id;
        let epoch = open.epoch;
        let producer = Producer { id, epoch, first_sequence: -1, count: 1, kind: BatchKind::Abort };
        let batch = storage::batch::marker(id, epoch, false, home.clock_ms());
        let body = Body::Batch { bytes: batch, subject: Subject::NONE, producer: Some(producer) };
        ops.push(Op::Append(Append {
            log,
            body,
            targets: Vec::new(),
            dedup_id: None,
            rules: None,
        }));
    }
}
