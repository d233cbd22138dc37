//! Chooses the replica from which a consumer with `client.rack` reads (KIP-392, ADR 177).
//!
//! A node in the client's zone reads its own replica. Any other node names such a node as the
//! `preferred_read_replica`. A node never sends a client away because its own replica is behind: it
//! gets the records from the leader instead.
//!
//! A client returns to the leader if it cannot use the preferred replica. It is then served there for a
//! while, so that it does not go back and forth.

use std::time::{Duration, Instant};

use broker_api::{Peer, ReplicaChoice, ShardId, ShardNodes, StreamRef};
use bytes::Bytes;
use hashbrown::HashMap;
use kafka_codec::messages::FetchRequest;

use crate::placement::{Broker, Placement};

/// The time after a redirect for which a returning client stays. librdkafka pauses a partition that is
/// redirected twice within this time.
const REDIRECT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum estimated memory of the redirects of one connection in bytes. Further ones are not kept.
const REDIRECTS_BYTES_MAX: usize = 1 << 20;
/// The estimated memory of a redirect without the name of its topic.
const REDIRECT_BYTES: usize = 160;

/// The recent redirects of a connection, by topic and partition.
#[derive(Debug, Default)]
pub(crate) struct Redirects {
    recent: HashMap<(StreamRef, u32), Redirect>,
    bytes: usize,
    /// The time at which all of them have expired.
    expires_at: Option<Instant>,
}

#[derive(Debug)]
struct Redirect {
    shard: ShardId,
    /// The leader epoch that the client knew. The Java client returns with each new one.
    epoch: i32,
    expires_at: Instant,
}

impl Redirects {
    /// Returns the estimated memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.bytes
    }

    /// Returns the shard of a partition from whose preferred replica the client has returned.
    fn returned_from(&self, now: Instant, key: &(StreamRef, u32), epoch: i32) -> Option<ShardId> {
        let redirect = self.recent.get(key)?;
        (redirect.epoch == epoch && now < redirect.expires_at).then_some(redirect.shard)
    }

    fn insert(&mut self, stream: &StreamRef, partition: u32, redirect: Redirect) {
        // The name must not keep the buffer of its request alive.
        let (stream, name_bytes) = match stream {
            StreamRef::Name(name) => (StreamRef::Name(Bytes::copy_from_slice(name)), name.len()),
            StreamRef::Id(id) => (StreamRef::Id(*id), 0),
        };
        let key = (stream, partition);
        if !self.recent.contains_key(&key) {
            if self.bytes >= REDIRECTS_BYTES_MAX {
                return;
            }
            self.bytes += REDIRECT_BYTES + name_bytes;
        }
        self.expires_at = Some(redirect.expires_at);
        self.recent.insert(key, redirect);
    }
}

/// The replicas for one fetch.
#[derive(Debug)]
pub(crate) struct ReplicaPlan {
    /// The shards that have a follower on this node, if it is in the client's zone.
    local: Vec<ShardId>,
    /// The shards for which the client is sent to a broker, each with the id of that broker.
    preferred: Vec<(ShardId, i32)>,
    /// The newest leader epoch in the request.
    epoch: i32,
}

impl ReplicaPlan {
    /// Returns the plan for a request that names a rack, or `None` if the leaders send all records.
    /// `partitions` has the topic and the index of each requested partition.
    pub(crate) fn new(
        request: &FetchRequest,
        partitions: impl Iterator<Item = (StreamRef, u32)>,
        peer: &Peer,
        redirects: &mut Redirects,
        now: Instant,
    ) -> Option<Box<Self>> {
        let topology = peer.node.topology.get()?;
        let rack = request.rack_id.as_str();
        let own = peer.node.id();
        let is_in_zone = topology.node(own).is_some_and(|node| node.zone.as_deref() == Some(rack));
        let mut in_zone = Placement::of(peer).brokers;
        in_zone.retain(|broker| broker.rack.as_deref() == Some(rack) && broker.id != own);

        let requested = request.topics.iter().flat_map(|topic| &topic.partitions);
        let epoch = requested.map(|partition| partition.current_leader_epoch).max()?;
        let mut plan = Self { local: Vec::new(), preferred: Vec::new(), epoch };
        for shard in &topology.shards {
            let has_replica = shard.replicas.iter().any(|replica| replica.node == own);
            if !(is_in_zone && has_replica) {
                plan.preferred.extend(preferred_broker(shard, &in_zone).map(|id| (shard.id, id)));
            } else if shard.leader != Some(own) {
                plan.local.push(shard.id);
            }
        }

        if redirects.expires_at.is_some_and(|at| at <= now) {
            *redirects = Redirects::default();
        }
        for returned in partitions.filter_map(|key| redirects.returned_from(now, &key, epoch)) {
            plan.preferred.retain(|(shard, _)| *shard != returned);
        }
        (!plan.local.is_empty() || !plan.preferred.is_empty()).then(|| Box::new(plan))
    }

    /// Returns the part of the plan that the router and the leaders need.
    pub(crate) fn choice(&self) -> Box<ReplicaChoice> {
        let redirected = self.preferred.iter().map(|(shard, _)| *shard).collect();
        Box::new(ReplicaChoice { local: self.local.clone(), redirected })
    }

    /// Returns the preferred replica of a partition on `shard`, and records that the client is sent there.
    pub(crate) fn redirect(
        &self,
        stream: &StreamRef,
        partition: u32,
        shard: ShardId,
        redirects: &mut Redirects,
        now: Instant,
    ) -> Option<i32> {
        let (_, broker) = self.preferred.iter().find(|(preferred, _)| *preferred == shard)?;
        let expires_at = now + REDIRECT_INTERVAL;
        redirects.insert(stream, partition, Redirect { shard, epoch: self.epoch, expires_at });
        Some(*broker)
    }
}

/// Returns the one of `brokers` that leads a shard, or else one whose replica is in sync. Clients accept
/// only such a node, because Metadata lists it as a broker and as an online replica.
fn preferred_broker(shard: &ShardNodes, brokers: &[Broker]) -> Option<i32> {
    let in_sync = shard.replicas.iter().filter(|replica| replica.is_in_sync);
    let mut candidates = shard.leader.into_iter().chain(in_sync.map(|replica| replica.node));
    candidates.find(|id| brokers.iter().any(|broker| broker.id == *id))
}
