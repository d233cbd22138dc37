//! Decides which streams are spread, chooses the shards of new partitions, and derives what routers
//! and data shards must learn from a write of the catalog.
//!
//! A stream is spread if its catalog row lists a shard for each partition. The partitions of any
//! other stream are on the home, which is the shard that owns the tenant's catalog.

use broker_api::{Request, ShardId, StreamPlacement, WriteRequest, WriteTarget};
use bytes::Bytes;
use catalog::{Catalog, MovePhase, Stream, StreamRow};
use storage::{LogId, Op};

use super::Shards;
use super::message::CopiedTable;
use super::seals::Seal;
use crate::context::tables::table;
use crate::routing::target::{is_queue_stream, rejects_at_limit};

/// The key of a catalog row, and its placement if its stream or view has one.
pub(crate) type PlacedRow = (Bytes, Option<StreamPlacement>);

/// The rows of one write that data shards copy.
#[derive(Debug, Default)]
pub(crate) struct CatalogChange {
    pub(crate) keys: Vec<(CopiedTable, Bytes)>,
    pub(crate) placements: Vec<PlacedRow>,
}

macro_rules! needs_home {
    ($feature:literal) => {
        concat!(
            $feature,
            " needs a stream on the home shard of its tenant, and this stream is on data shards; \
             create a new stream with the setting"
        )
    };
}

/// Returns the error text for a spread stream, if it has a setting that works only at the home.
pub(crate) fn home_setting(stream: &Stream) -> Option<&'static str> {
    let options = &stream.options;
    let settings = [
        (options.republish.is_some(), needs_home!("republishing")),
        (options.transform.is_some(), needs_home!("a subject transform")),
        (options.allow_schedules, needs_home!("scheduling messages")),
        (options.no_ack, needs_home!("storing without acknowledgements")),
        // A relay log cannot count the records of a subject, and a partition cannot reject
        // records that the home has acknowledged.
        (options.discard_new_per_subject, needs_home!("rejecting messages per subject")),
        (stream.retention.keep_unread, needs_home!("interest retention without discard_unread")),
    ];
    settings.into_iter().find_map(|(is_set, text)| is_set.then_some(text))
}

/// Returns `true` if a stream cannot be spread.
pub(crate) fn stays_at_home(stream: &Stream) -> bool {
    !super::HAS_SHARDS
            || stream.internal
            || stream.predecessor.is_some()
            || stream.options.first_offset > 0
            || security::is_service_stream(&stream.name)
            || is_queue_stream(stream)
            // Only the home knows the subscribers that may answer a request.
            || broker_api::is_site_stream(&stream.name)
            // A relay log would acknowledge records for which the partition has no room.
            || rejects_at_limit(stream)
            || home_setting(stream).is_some()
}

impl Shards {
    /// Returns the shards for the partitions of a new stream, or none if it stays at the home.
    pub(crate) fn place(&self, stream: &Stream) -> Vec<ShardId> {
        let is_alone = self.shard_channels.data_shards().iter().all(|shard| *shard == self.home);
        if is_alone || stays_at_home(stream) {
            Vec::new()
        } else {
            let none_placed = &[];
            self.extend(none_placed, stream.logs.len())
        }
    }

    /// Returns the shards of `total` partitions, of which the first are already placed.
    pub(crate) fn extend(&self, placed: &[ShardId], total: usize) -> Vec<ShardId> {
        let mut candidates = self.shard_channels.candidates();
        if candidates.is_empty() {
            candidates.extend(placed.iter().map(|shard| (*shard, 0)));
        }

        // Homes do not know each other's partitions, so each breaks ties in its own order. The home
        // itself is last, because it also has the sessions and queues.
        let first = candidates.partition_point(|(shard, _)| *shard <= self.home);
        candidates.rotate_left(first);
        distribute(placed, total, &candidates)
    }

    /// Returns the shards of the partitions of a stream or view, for the routers. Returns `None`
    /// unless one of the partitions belongs to a stream that is spread over several shards.
    fn placement(&self, row: &StreamRow) -> Option<StreamPlacement> {
        let (name, logs) = match row {
            StreamRow::Stream(stream) => {
                let is_spread = !stream.shards.is_empty();
                if !is_spread {
                    return None;
                }
                return Some(StreamPlacement {
                    name: Bytes::copy_from_slice(&stream.name),
                    id: stream.id,
                    filters: stream.filters.clone(),
                    private_exchange: stream.options.private_exchange.clone(),
                    shards: stream.shards.clone(),
                });
            }
            StreamRow::FilterView(view) => (&view.name, &view.logs[..]),
            StreamRow::View(view) => (&view.name, std::slice::from_ref(&view.log)),
        };

        // A view is placed where the logs that it reads are. It captures no subjects itself.
        let logs = logs.iter().map(|log| LogId(*log));
        let is_spread = logs.clone().any(|log| self.spread_shard(log).is_some());
        is_spread.then(|| StreamPlacement {
            name: Bytes::copy_from_slice(name),
            id: row.id(),
            filters: Vec::new(),
            private_exchange: None,
            shards: logs.map(|log| self.shard_of(log)).collect(),
        })
    }

    /// Returns `true` if data shards keep this row. They have all streams, because a deny grant for
    /// one stream can apply to the copies of its records in another.
    pub(crate) fn is_copied(&self, row: &StreamRow) -> bool {
        match row {
            StreamRow::Stream(stream) => !stream.internal,
            StreamRow::FilterView(_) => true,
            StreamRow::View(view) => self.spread_shard(LogId(view.log)).is_some(),
        }
    }

    /// Returns `true` if the requests for a partition must wait in this kernel.
    pub(crate) fn is_sealed(&self, stream: &Stream, log: LogId) -> bool {
        let sealed = stream.moves.current(log.0).filter(|moving| moving.phase == MovePhase::Sealed);
        sealed.is_some_and(|moving| self.is_home() || self.is_local(log) || moving.to == self.own())
    }

    /// Records the spread streams of a recovered catalog.
    pub(crate) fn restore(&self, catalog: &Catalog) {
        for stream in catalog.streams() {
            self.add_stream(stream);
            let logs = stream.moves.all().iter().map(|moved| LogId(moved.log));
            for log in logs.filter(|log| self.is_sealed(stream, *log)) {
                // The home can have the last part from a former leader of a host.
                let seal = if self.is_hosted(log) { Seal::Frozen } else { Seal::Paused };
                self.seals.set(log, Some(seal));
            }
        }

        if self.is_home() && self.has_spread_streams() {
            let streams = catalog.streams().cloned().map(StreamRow::Stream);
            let filter_views = catalog.filter_views().cloned().map(StreamRow::FilterView);
            let views = catalog.views().cloned().map(StreamRow::View);
            let rows = streams.chain(filter_views).chain(views);
            let placed = rows.filter_map(|row| Some((row.key(), Some(self.placement(&row)?))));
            self.shard_channels.set_placements(self.tenant, placed.collect());
        }
    }

    /// Returns the change that other shards must learn when a write has committed. Returns `None`
    /// if it changes no row that they copy, or if this shard is not the home in a cluster.
    pub(crate) fn change_of(&self, ops: &[Op]) -> Option<CatalogChange> {
        if !self.is_home() || !self.shard_channels.is_cluster() {
            return None;
        }

        let mut change = CatalogChange::default();
        for op in ops {
            let (name, key, value) = if let Op::Put { table, key, value } = op {
                (*table, key, Some(value))
            } else if let Op::Remove { table, key } = op {
                (*table, key, None)
            } else {
                continue;
            };

            if name == table::REMOVED_STREAMS {
                change.keys.push((CopiedTable::RemovedStreams, key.clone()));
            } else if name == table::CAPTURES {
                change.keys.push((CopiedTable::Captures, key.clone()));
            } else if name == table::COPY_ORIGINS {
                change.keys.push((CopiedTable::CopyOrigins, key.clone()));
            } else if name == table::CATALOG && StreamRow::name_in(key).is_some() {
                let row = value.and_then(|value| StreamRow::decode(key, value.clone()).ok());
                // Send the rows that the data shards copy. Also send every removal (`row` is
                // `None`), because the key alone does not tell whether the row was copied.
                if row.as_ref().is_none_or(|row| self.is_copied(row)) {
                    change.keys.push((CopiedTable::Catalog, key.clone()));
                    change.placements.push((key.clone(), row.and_then(|row| self.placement(&row))));
                }
            }
        }
        (!change.keys.is_empty()).then_some(change)
    }
}

/// Gives each further partition to the shard with the fewest partitions of the stream. Among those,
/// it takes the first with the lowest load.
fn distribute(placed: &[ShardId], total: usize, loads: &[(ShardId, u64)]) -> Vec<ShardId> {
    let count_on =
        |shard: &ShardId| placed.iter().filter(|placed_shard| *placed_shard == shard).count();
    let mut ranked: Vec<_> =
        loads.iter().map(|(shard, load)| ((count_on(shard), *load), *shard)).collect();

    let mut shards = placed.to_vec();
    while shards.len() < total
        && let Some(((count, load), shard)) = ranked.iter_mut().min_by_key(|(rank, _)| *rank)
    {
        *count += 1;
        *load += 1;
        shards.push(*shard);
    }
    shards
}

/// Returns `true` for a write whose records go on to subscribers and queues. A router and the
/// kernels must agree on these, because the home authorizes them before it returns them.
pub fn is_routed_write(request: &Request) -> bool {
    if let Request::Write(WriteRequest::Records(write)) = request {
        return matches!(write.target, WriteTarget::Publish(_));
    }
    matches!(request, Request::Publish(_) | Request::Write(WriteRequest::Append(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn distributed(placed: &[u16], total: usize, loads: &[u64]) -> Vec<u16> {
        let placed: Vec<_> = placed.iter().copied().map(ShardId).collect();
        let loads: Vec<_> = (1..).map(ShardId).zip(loads.iter().copied()).collect();
        distribute(&placed, total, &loads).into_iter().map(|shard| shard.0).collect()
    }

    #[test]
    fn partitions_go_round_robin_from_the_least_loaded_shard() {
        assert_eq!(distributed(&[], 6, &[9, 0, 4]), [2, 3, 1, 2, 3, 1]);
        assert_eq!(distributed(&[1, 2], 4, &[1, 1, 50]), [1, 2, 3, 1]);
        assert_eq!(distributed(&[], 2, &[]), [0; 0]);
    }
}
