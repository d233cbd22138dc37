//! Gives each partition one shard, when the shards have stopped at different steps of its moves.
//!
//! A shard whose own catalog names it as the place of a partition has a complete log. The newest of
//! these logs wins, and all moves that have not ended are cancelled (ADR 148).
//!
//! The home is the shard that owns the tenant's catalog, of which the others have copies.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_api::ShardId;
use catalog::{Catalog, PartitionMove, Stream, StreamRow};
use model::subject::Subject;
use storage::batch::TransactionOutcome;
use storage::{Append, BatchKind, Body, Engine, LogAliases, LogId, Op, Producer, RetentionPolicy};

use super::{ShardEngines, write_pages};
use crate::context::tables::{OpenError, catalog_ops, rows_of_log, table};
use crate::log_owners::load_catalog;
use crate::sharding::moves::{MOVED_TABLES, watch_op};
use crate::sharding::relay::rows::{self, RelayRow};

/// Chooses one owning shard for each partition of a tenant's streams that have moves, and writes
/// that choice to the shards' catalogs and to `catalog`. Returns the log ids under which the moved
/// partitions are stored.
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
        // These are the versions of the stream's catalog row, by shard.
        let mut row_by_shard = copies_of(stream, &catalogs);
        if row_by_shard.values().all(|row| row.moves.all().is_empty()) {
            continue;
        }
        // Fill in the home for each partition, because the row of a stream that is not spread lists
        // no shards.
        row_by_shard.values_mut().for_each(|row| row.shards.resize(row.logs.len(), home));

        let mut writes = BTreeMap::<ShardId, Vec<Op>>::new();
        for (index, &log) in stream.logs.iter().enumerate() {
            let Some(owner) = choose_owner(&row_by_shard, index, log) else {
                debug_assert!(false, "the row of the home has all its partitions");
                continue;
            };
            // If a move has brought the partition to its owner, it is stored there under the log id
            // `arrival.copy`.
            if let Some(arrival) = owner.arrival {
                aliases.set(LogId(log), LogId(arrival.copy));
                if !owner.is_complete {
                    let name = stream.name.escape_ascii();
                    let shard = owner.shard;
                    report(format!(
                        "partition {index} of {name} was arriving on shard {shard}; check its end \
                         offset"
                    ));
                }
            }
            assign_partition(&mut row_by_shard, index, log, &owner, home, engines, &mut writes);
        }

        for (shard, mut ops) in writes {
            ops.extend(catalog_ops([row_by_shard[&shard].row()]));
            write_pages(&*engines[&shard], &ops)?;
        }
        catalog.insert(StreamRow::Stream(row_by_shard[&home].clone()));
    }
    Ok(aliases)
}

/// Returns the row of a stream in the catalog of each shard that knows it.
fn copies_of(stream: &Stream, catalogs: &BTreeMap<ShardId, Catalog>) -> BTreeMap<ShardId, Stream> {
    let mut copies = BTreeMap::new();
    for (shard, catalog) in catalogs {
        if let Some(row) = catalog.stream(&stream.name)
            && row.id == stream.id
        {
            copies.insert(*shard, row.clone());
        }
    }
    copies
}

/// The shard that keeps a partition.
struct PartitionOwner {
    shard: ShardId,
    /// The shard's own catalog says that it has the partition.
    is_complete: bool,
    /// The move that has brought the partition there.
    arrival: Option<PartitionMove>,
}

/// Chooses the shard of a partition. It prefers a complete log, and then the newest one.
fn choose_owner(
    copies: &BTreeMap<ShardId, Stream>,
    index: usize,
    log: u64,
) -> Option<PartitionOwner> {
    copies
        .iter()
        .filter(|(_, row)| row.logs.get(index) == Some(&log))
        .map(|(shard, row)| PartitionOwner {
            shard: row.shards[index],
            is_complete: row.shards[index] == *shard,
            arrival: row.moves.completed(log),
        })
        .max_by_key(|owner| (owner.is_complete, owner.arrival.map(|arrival| arrival.copy)))
}

/// Names the owner of a partition in the rows of the home and of the shards that lose it. Each of
/// these shards gets an entry in `writes`, with the operations that must accompany its row.
fn assign_partition(
    copies: &mut BTreeMap<ShardId, Stream>,
    index: usize,
    log: u64,
    owner: &PartitionOwner,
    home: ShardId,
    engines: &ShardEngines,
    writes: &mut BTreeMap<ShardId, Vec<Op>>,
) {
    for (&shard, row) in copies.iter_mut().filter(|(_, row)| row.logs.get(index) == Some(&log)) {
        let has_lost = row.shards[index] == shard && shard != owner.shard;
        // Skip the other shards, because they get the corrected row from the home.
        if shard != home && !has_lost {
            continue;
        }

        let ops = writes.entry(shard).or_default();
        if shard != home {
            // The host must remember that its log is obsolete.
            ops.push(watch_op(row.id, log, row.moves.stored_log(log)));
        } else if has_lost {
            make_relay_log(&*engines[&home], &*engines[&owner.shard], LogId(log), ops);
        }
        row.shards[index] = owner.shard;
        row.moves.set(log, owner.arrival);
    }
}

/// Adds the last step of a move that the home has forgotten: its log, if it has one, becomes the
/// relay log of the partition.
fn make_relay_log(home: &dyn Engine, host: &dyn Engine, log: LogId, ops: &mut Vec<Op>) {
    let Some(bounds) = home.bounds(log) else { return };
    // The relay starts at the host's position, but not beyond the end of the home's log.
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

    abort_open_transactions(home, log, ops);
}

/// Aborts the open transactions in the home's former log of a partition, where they would block the
/// relay. Their real outcome is known to the shard that now has the partition.
fn abort_open_transactions(home: &dyn Engine, log: LogId, ops: &mut Vec<Op>) {
    for open in
        home.producers(log).into_iter().filter(|producer| producer.transaction_start.is_some())
    {
        let id = open.id;
        let epoch = open.epoch;
        let producer = Producer { id, epoch, first_sequence: -1, count: 1, kind: BatchKind::Abort };
        let batch = storage::batch::marker(id, epoch, TransactionOutcome::Abort, home.clock_ms());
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
