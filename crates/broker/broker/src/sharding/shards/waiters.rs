//! The changes that wait until the data shards have applied them, and the queries that wait for their
//! answers. Both wait for a limited number of ticks.

use std::collections::{BTreeMap, BTreeSet};

use broker_api::{RequestError, ShardId};

use super::message::{Answer, Scope};
use super::placement::PlacedRow;
use super::shard_channel::ShardChannelId;

/// The number of ticks at which a change stops waiting. The first tick can come at once.
const CHANGE_TICKS: u8 = 4;
/// The number of ticks at which a query fails.
const QUERY_TICKS: u8 = 10;

/// Runs when a change has stopped waiting. The argument is `true` if all shards have applied it.
pub(crate) type OnApplied = Box<dyn FnOnce(bool) + Send>;
pub(crate) type OnAnswer = Box<dyn FnOnce(Result<Answer, RequestError>) + Send>;

pub(super) struct WaitingChange {
    pub(super) scope: Scope,
    pub(super) version: u64,
    /// The shards that have not applied the change.
    pub(super) missing: Vec<ShardId>,
    /// The placements that are announced afterwards.
    pub(super) placements: Vec<PlacedRow>,
    pub(super) then: OnApplied,
    pub(super) ticks: u8,
}

struct WaitingQuery {
    shard_channel: ShardChannelId,
    then: OnAnswer,
    ticks: u8,
}

#[derive(Default)]
pub(super) struct Waiters {
    /// In the order of their versions.
    changes: Vec<WaitingChange>,
    /// The shards that have let a change time out. No change waits for them until they apply one.
    pub(super) lagging: BTreeSet<ShardId>,
    queries: BTreeMap<u64, WaitingQuery>,
    last_query: u64,
}

impl Waiters {
    pub(super) fn add_change(&mut self, change: WaitingChange) {
        self.changes.push(change);
    }

    pub(super) fn on_applied(&mut self, shard: ShardId, scope: Scope, version: u64) {
        if self.lagging.remove(&shard) {
            tracing::info!(%shard, "a shard applies changes again");
        }
        for change in self.changes.iter_mut().filter(|change| change.scope == scope) {
            change.missing.retain(|missing| *missing != shard || change.version > version);
        }
    }

    /// Lets the changes of a deleted tenant stop waiting.
    pub(super) fn forget(&mut self, scope: Scope) {
        for change in self.changes.iter_mut().filter(|change| change.scope == scope) {
            change.missing = Vec::new();
            change.placements = Vec::new();
        }
    }

    /// Removes the changes that wait for no shard any more.
    pub(super) fn take_done(&mut self) -> Vec<WaitingChange> {
        let lagging = &self.lagging;
        let is_done =
            |change: &mut WaitingChange| change.missing.iter().all(|shard| lagging.contains(shard));
        self.changes.extract_if(.., is_done).collect()
    }

    /// Marks the shards that a change has waited for too long. Returns the queries that have expired.
    pub(super) fn tick(&mut self) -> Vec<OnAnswer> {
        for change in &mut self.changes {
            change.ticks += 1;
            if change.ticks < CHANGE_TICKS {
                continue;
            }
            for shard in &change.missing {
                if self.lagging.insert(*shard) {
                    tracing::warn!(
                        %shard,
                        "a shard has not applied a change of streams or permissions in time; it \
                         gets the change when it is reachable again, and uses the old state until then"
                    );
                }
            }
        }

        self.take_queries(|query| {
            query.ticks += 1;
            query.ticks >= QUERY_TICKS
        })
    }

    pub(super) fn add_query(&mut self, shard_channel: ShardChannelId, then: OnAnswer) -> u64 {
        self.last_query += 1;
        self.queries.insert(self.last_query, WaitingQuery { shard_channel, then, ticks: 0 });
        self.last_query
    }

    pub(super) fn take_query(&mut self, id: u64) -> Option<OnAnswer> {
        self.queries.remove(&id).map(|query| query.then)
    }

    pub(super) fn take_queries_of(&mut self, shard_channel: ShardChannelId) -> Vec<OnAnswer> {
        self.take_queries(|query| query.shard_channel == shard_channel)
    }

    fn take_queries(&mut self, mut select: impl FnMut(&mut WaitingQuery) -> bool) -> Vec<OnAnswer> {
        self.queries.extract_if(.., |_, query| select(query)).map(|(_, query)| query.then).collect()
    }

    /// Removes everything that waits.
    pub(super) fn take_all(&mut self) -> (Vec<WaitingChange>, Vec<OnAnswer>) {
        (std::mem::take(&mut self.changes), self.take_queries(|_| true))
    }
}

model::opaque_debug!(Waiters, lagging);
