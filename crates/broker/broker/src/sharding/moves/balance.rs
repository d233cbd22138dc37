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

/// A possible move. The fields are ordered so that the greatest value is the most useful move.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CandidateMove {
    leaves_retiring_shard: bool,
    /// How many more partitions of the stream the old shard has than the new one.
    excess: u128,
    weight: u64,
    log: LogId,
    to: ShardId,
}

/// The sum of a value over the partitions of each shard.
struct ShardTotals(BTreeMap<ShardId, u128>);

impl ShardTotals {
    fn new(partitions: &[PartitionLoad], value: fn(&PartitionLoad) -> u64) -> Self {
        let mut sums = BTreeMap::<ShardId, u128>::new();
        for partition in partitions {
            *sums.entry(partition.shard).or_default() += u128::from(value(partition));
        }
        Self(sums)
    }

    fn of(&self, shard: ShardId) -> u128 {
        self.0.get(&shard).copied().unwrap_or(0)
    }
}

impl Layout {
    /// Applies the most useful move, and returns the partition with its new shard.
    pub(crate) fn next_move(&mut self) -> Option<PartitionLoad> {
        // Add 1 to each weight, so that an empty partition also counts as load.
        let loads =
            ShardTotals::new(&self.partitions, |partition| partition.weight.saturating_add(1));
        let mut moves = Vec::new();
        for stream in self.partitions.chunk_by(|a, b| a.stream == b.stream) {
            let counts = ShardTotals::new(stream, |_| 1);
            moves.extend(
                stream.iter().filter_map(|partition| self.useful_move(partition, &counts, &loads)),
            );
        }
        let best = moves.into_iter().max()?;

        let moved = self.partitions.iter_mut().find(|partition| partition.log == best.log)?;
        moved.shard = best.to;
        moved.can_move = false;
        // Subtract the copy from the room of every shard, because the shards can share their nodes.
        for room in self.targets.values_mut() {
            *room = room.saturating_sub(moved.bytes);
        }
        Some(*moved)
    }

    /// Returns the best move of a partition, or `None` if it should stay or no shard has room.
    /// `counts` has the numbers of its stream's partitions, and `loads` the weights of all streams.
    fn useful_move(
        &self,
        partition: &PartitionLoad,
        counts: &ShardTotals,
        loads: &ShardTotals,
    ) -> Option<CandidateMove> {
        let PartitionLoad { log, shard: from, bytes, weight, can_move, .. } = *partition;
        let with_room = self.targets.iter().filter(|(_, room)| **room > bytes).map(|(to, _)| *to);
        let to = with_room.min_by_key(|to| (counts.of(*to), loads.of(*to), Reverse(*to)))?;

        // An excess of 2 or more makes the stream more even. With an excess of 1, the shards only
        // swap their counts, so the move must lower the peak load instead. It must then go to a
        // newer shard, so that partitions do not move back and forth.
        let excess = counts.of(from).saturating_sub(counts.of(to));
        let lowers_peak =
            weight >= WEIGHT_MIN && loads.of(from) >= loads.of(to) + u128::from(weight) * 3 / 2;
        let is_to_newer_shard = to > from;
        let is_useful = excess >= 2 || (excess == 1 && lowers_peak && is_to_newer_shard);

        let leaves_retiring_shard = Some(from) == self.retiring;
        let should_move = leaves_retiring_shard || (can_move && is_useful);
        should_move.then_some(CandidateMove { leaves_retiring_shard, excess, weight, log, to })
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
