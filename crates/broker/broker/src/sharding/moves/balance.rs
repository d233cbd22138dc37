//! Chooses the partitions of a tenant that move when shards are added or removed (ADR 148).
//!
//! Each move evens out the partitions of one stream, or takes load to a newer shard without making
//! its stream less even. The moves therefore end, however the load changes meanwhile.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use broker_api::ShardId;
use hashbrown::HashMap;
use storage::{Bounds, LogId};

/// The weight of a partition is its size and the bytes that it gets in this number of seconds.
const TRAFFIC_SECONDS: u64 = 600;
/// The number of bytes that costs about as much as a record does by itself.
const RECORD_BYTES: u64 = 256;
/// The weight below which a partition moves only to even out its stream.
const WEIGHT_MIN: u64 = 16 << 20;

/// What a home remembers between two rounds.
#[derive(Debug, Default)]
pub(crate) struct Balancer {
    /// The targets with which the last round has found nothing to move.
    pub(crate) balanced_for: Vec<ShardId>,
    /// The sweep at which the measurement of the traffic has begun, and the end offsets at that time.
    pub(crate) sample: Option<(u64, HashMap<LogId, u64>)>,
}

/// Returns the weight of a partition that ended at `earlier_end` some seconds ago.
pub(crate) fn weight(bounds: &Bounds, earlier_end: u64, seconds: u64) -> u64 {
    let record_bytes = RECORD_BYTES + bounds.bytes / bounds.records.max(1);
    let records = bounds.end.saturating_sub(earlier_end).min(u32::MAX.into());
    bounds
        .bytes
        .saturating_add((records * TRAFFIC_SECONDS / seconds.max(1)).saturating_mul(record_bytes))
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionLoad {
    pub(crate) stream: [u8; 16],
    pub(crate) log: LogId,
    pub(crate) shard: ShardId,
    pub(crate) bytes: u64,
    pub(crate) weight: u64,
    /// `false` if the partition stays on its shard for as long as that exists.
    pub(crate) can_move: bool,
}

#[derive(Debug)]
pub(crate) struct Layout {
    /// The partitions, of which those of a stream are adjacent.
    pub(crate) partitions: Vec<PartitionLoad>,
    /// The shards that can get partitions, with their room in bytes.
    pub(crate) targets: BTreeMap<ShardId, u64>,
    pub(crate) retiring: Option<ShardId>,
}

impl Layout {
    /// Applies the most useful move, and returns the partition with its new shard.
    pub(crate) fn next_move(&mut self) -> Option<PartitionLoad> {
        let sum = |partitions: &[PartitionLoad], value: fn(&PartitionLoad) -> u64| {
            let mut sums = BTreeMap::<ShardId, u128>::new();
            for partition in partitions {
                *sums.entry(partition.shard).or_default() += u128::from(value(partition));
            }
            move |shard: ShardId| sums.get(&shard).copied().unwrap_or(0)
        };
        let load = sum(&self.partitions, |one| one.weight.saturating_add(1));
        let mut moves = Vec::new();
        for stream in self.partitions.chunk_by(|one, next| one.stream == next.stream) {
            let count = sum(stream, |_| 1);
            for one in stream {
                let fitting =
                    self.targets.iter().filter(|(_, room)| **room > one.bytes).map(|(to, _)| *to);
                let Some(to) = fitting.min_by_key(|to| (count(*to), load(*to), Reverse(*to)))
                else {
                    continue;
                };
                let excess = count(one.shard).saturating_sub(count(to));
                let lowers_peak = one.weight >= WEIGHT_MIN
                    && load(one.shard) >= load(to) + u128::from(one.weight) * 3 / 2;
                let is_useful = excess >= 2 || (excess == 1 && lowers_peak && to > one.shard);
                let must_go = Some(one.shard) == self.retiring;
                if must_go || (one.can_move && is_useful) {
                    moves.push((must_go, excess, one.weight, one.log, to));
                }
            }
        }
        let (.., log, to) = moves.into_iter().max()?;
        let moved = self.partitions.iter_mut().find(|one| one.log == log)?;
        moved.shard = to;
        moved.can_move = false;
        // The shards can share their nodes.
        self.targets.values_mut().for_each(|room| *room = room.saturating_sub(moved.bytes));
        Some(*moved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the stream, the shard and the weight of each partition. Shards 2 and 3 are the targets.
    fn layout(partitions: &[(u8, u16, u64)]) -> Layout {
        let load = |(log, &(stream, shard, weight)): (u64, &(u8, u16, u64))| PartitionLoad {
            stream: [stream; 16],
            log: LogId(log),
            shard: ShardId(shard),
            bytes: 10,
            weight,
            can_move: true,
        };
        let targets = [(ShardId(2), 1_000), (ShardId(3), 1_000)].into();
        Layout { partitions: (0..).zip(partitions).map(load).collect(), targets, retiring: None }
    }

    fn balanced(mut layout: Layout) -> Vec<u16> {
        while layout.next_move().is_some() {
            layout.partitions.iter_mut().for_each(|one| one.can_move = true);
        }
        layout.partitions.iter().map(|one| one.shard.0).collect()
    }

    #[test]
    fn partitions_of_a_stream_spread_evenly() {
        assert_eq!(balanced(layout(&[(0, 1, 0); 6])), [1, 1, 2, 3, 2, 3]);
    }

    #[test]
    fn only_heavy_single_partitions_move() {
        let heavy = weight(&Bounds { end: 5_000, ..Bounds::default() }, 0, 5);
        assert_eq!(balanced(layout(&[(0, 1, heavy), (1, 1, heavy), (2, 1, 5)])), [1, 3, 1]);
    }

    #[test]
    fn partition_leaves_a_retiring_shard_for_one_with_room() {
        let mut layout = Layout { retiring: Some(ShardId(4)), ..layout(&[(0, 4, 0)]) };
        layout.targets.insert(ShardId(3), 10);
        assert_eq!(balanced(layout), [2]);
    }
}
