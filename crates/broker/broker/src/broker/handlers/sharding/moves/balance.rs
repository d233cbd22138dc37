//! Starts the moves that balance a tenant's partitions, after the set of data shards has changed.
//!
//! The home is the shard with the tenant's catalog, sessions and queues. A retiring shard is being
//! removed from the cluster.

use std::collections::BTreeMap;

use broker_api::{ShardId, StreamOptions};
use catalog::Stream;
use storage::LogId;

use super::home::can_move;
use crate::broker::handlers::sharding::relay::lifecycle::has_receivers;
use crate::broker::state::TenantState;
use crate::context::Context;
use crate::request_context::RequestContext;
use crate::sharding::moves::RUNNING_MAX;
use crate::sharding::moves::balance::{Balancer, Layout, PartitionLoad, weight};

/// The number of sweeps for which the traffic is measured before the first move.
const SAMPLE_SWEEPS: u64 = 3;

/// Returns `true` if clients lose nothing through a move. Receivers would lose reply subjects and the
/// order across partitions. A stream that becomes spread cannot get some settings of JetStream any
/// more, so it must be a plain topic. JetStream cannot update a stream with several partitions anyway.
fn moves_unnoticed(cx: &RequestContext<'_>, stream: &Stream) -> bool {
    let is_topic = *stream.options == StreamOptions::default()
        && (stream.logs.len() > 1
            || stream.filters.is_empty()
            || stream.single_subject().is_some());
    can_move(stream) && (is_topic || !stream.shards.is_empty()) && !has_receivers(cx, stream)
}

impl TenantState {
    /// Returns `true` if a partition is on a shard, or can still end up there.
    pub(crate) fn uses_shard(&self, shard: ShardId) -> bool {
        !self.moves.runs.is_empty()
            || self.catalog.streams().any(|stream| stream.shards.contains(&shard))
    }

    /// Starts the next moves if a shard is retiring, or if the set of shards with room has changed.
    pub(super) fn balance_partitions(&mut self, cx: &RequestContext<'_>) {
        let shards = &cx.shared.shards;
        let topology = cx.shared.node.get().topology.get().unwrap_or_default();
        let other_shards =
            || topology.shards.iter().map(|shard| shard.id).filter(|id| *id != shards.home());
        // Partitions can move to the shards that have free disk space and are not being removed.
        let mut targets: BTreeMap<_, _> = other_shards()
            .map(|id| (id, topology.room_bytes.get(&id).copied().unwrap_or(u64::MAX)))
            .collect();
        targets.retain(|id, free_bytes| *free_bytes > 0 && Some(*id) != topology.retiring);

        // Partitions must move if a shard that is being removed still has some, or if the targets
        // differ from those of the last balancing.
        let needs_balancing = match topology.retiring {
            Some(shard) => self.uses_shard(shard),
            None => {
                topology.balances_partitions
                    && !targets.keys().eq(&self.moves.balancer.balanced_for)
            }
        };
        let has_running_moves = !self.moves.runs.is_empty();
        if !needs_balancing || has_running_moves {
            return;
        }
        // Wait until all shards are connected, because only their reports tell the sizes of
        // partitions.
        if other_shards().any(|id| shards.channel(id).is_none()) {
            return;
        }

        let may_rebalance = topology.retiring.is_none();
        let Some(partitions) = self.measure_partition_loads(cx, may_rebalance) else { return };

        let retiring = topology.retiring.filter(|shard| *shard != shards.home());
        let mut layout = Layout { partitions, targets, retiring };
        for moved in std::iter::from_fn(|| layout.next_move()).take(RUNNING_MAX) {
            self.start_move(cx, moved.stream, moved.log, moved.shard, None);
        }

        // No move was left to start, so the partitions are balanced for these shards.
        if self.moves.runs.is_empty() {
            self.moves.balancer =
                Balancer { balanced_for: layout.targets.into_keys().collect(), sample: None };
        }
    }

    /// Returns the size and the traffic of every partition. The first call takes a sample, and the
    /// result is `None` until that sample is old enough. `can_move` is set only with
    /// `may_rebalance`, for streams without a manual move whose clients lose nothing by moving.
    fn measure_partition_loads(
        &mut self,
        cx: &RequestContext<'_>,
        may_rebalance: bool,
    ) -> Option<Vec<PartitionLoad>> {
        let shards = &cx.shared.shards;
        // The traffic of a partition is the growth of its end offset since the sample was taken.
        let bounds = |log: LogId| cx.partition_bounds(log).unwrap_or_default();
        let (sampled_at, sampled_ends) = self.moves.balancer.sample.get_or_insert_with(|| {
            let logs =
                self.catalog.streams().flat_map(|stream| &stream.logs).map(|log| LogId(*log));
            let ends = logs.filter(|log| shards.knows(*log)).map(|log| (log, bounds(log).end));
            (self.ticks, ends.collect())
        });
        // There is one tick, or sweep, per second.
        let seconds = self.ticks - *sampled_at;
        if seconds < SAMPLE_SWEEPS {
            return None;
        }

        let mut partitions = Vec::new();
        for stream in self.catalog.streams() {
            let is_manual = stream.moves.all().iter().any(|moved| moved.is_manual);
            let can_move = may_rebalance && !is_manual && moves_unnoticed(cx, stream);
            for log in stream.logs.iter().map(|log| LogId(*log)) {
                let shard = shards.shard_of(log);
                let bounds = bounds(log);
                let sampled_end = sampled_ends.get(&log).copied().unwrap_or(bounds.end);
                let weight = weight(&bounds, sampled_end, seconds);
                partitions.push(PartitionLoad {
                    stream: stream.id,
                    log,
                    shard,
                    bytes: bounds.bytes,
                    weight,
                    can_move,
                });
            }
        }
        Some(partitions)
    }
}
