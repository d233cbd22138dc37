//! Chooses the replica from which a consumer with `client.rack` reads (KIP-392, ADR 177).
//!
//! A node in the client's zone reads its own replica. Any other node names such a node as the
//! `preferred_read_replica`. A node never sends a client away because its own replica is behind: it
//! gets the records from the leader instead.
//!
//! A client returns to the leader if it cannot use the preferred replica. It is then served there for a
//! while, so that it does not go back and forth. It also returns after a rebalance, but has then read
//! records meanwhile, and is sent back at once.
//!
//! The libraries differ in what keeps them on a follower, and in what makes them leave it:
//!
//! | Library | Stays after a response | Returns to the leader after |
//! |---|---|---|
//! | Java, librdkafka | That names no replica | An error of the partition |
//! | franz-go | That names no replica | A disconnect |
//! | kafka-python | That names the follower | A response without an error that names no replica |
//!
//! librdkafka and franz-go drop the records of a response that names a replica, so no answer suits all.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broker_api::{
    Peer, ReadItem, ReadOutcome, ReplicaChoice, ReplicaOutcome, RequestError, ShardId, ShardNodes,
    StreamRef,
};
use bytes::Bytes;
use hashbrown::HashMap;

use crate::placement::{Broker, Placement};

/// The time after a redirect for which a returning client stays. librdkafka pauses a partition that is
/// redirected twice within this time.
const REDIRECT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum estimated memory of the redirects of one connection in bytes. Further ones are not kept.
const REDIRECTS_BYTES_MAX: usize = 1 << 20;
/// The estimated memory of a redirect without the name of its topic.
const REDIRECT_BYTES: usize = 160;

/// kafka-python gets an error for one in this many failed fetches. Only an error makes it refresh its
/// metadata, which it must do if it takes this node for the leader.
const FAILURES_PER_ERROR: u8 = 3;

/// The library of a client, as far as it needs its own answers from a follower.
#[derive(Clone, Copy, Debug, Default)]
enum Library {
    #[default]
    Other,
    FranzGo,
    /// It has the number of failed fetches since the last success or error.
    KafkaPython {
        failures: u8,
    },
}

/// What a follower adds to the response of a fetch, so that the client stays or leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FollowerAnswer {
    /// The response stays as it is.
    Unchanged,
    /// The partitions without an error or a redirect name this node.
    NameItself,
    /// The partitions have no records in place of their errors.
    HideErrors,
    /// The connection is closed in place of a response.
    Disconnect,
}

/// The recent redirects of a connection, by topic and partition.
#[derive(Debug, Default)]
pub(crate) struct Redirects {
    library: Library,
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
    /// The offset that the client has asked for. It is `None` once the client has returned with it.
    offset: Option<u64>,
    expires_at: Instant,
}

impl Redirects {
    /// Returns the estimated memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.bytes
    }

    /// Notes the `client_software_name` of an ApiVersions request (KIP-511).
    pub(crate) fn set_software(&mut self, name: &str) {
        self.library = match name {
            "kgo" => Library::FranzGo,
            "kafka-python" => Library::KafkaPython { failures: 0 },
            _ => Library::Other,
        };
    }

    /// Returns the shards from whose preferred replica the client has returned without reading anything.
    fn failed_shards(&mut self, now: Instant, items: &[ReadItem], epoch: i32) -> Vec<ShardId> {
        let key = |item: &ReadItem| (item.stream.clone(), item.partition);
        let is_current =
            |redirect: &&Redirect| redirect.epoch == epoch && now < redirect.expires_at;
        let mut has_read = BTreeMap::<ShardId, bool>::new();
        for item in items {
            if let Some(redirect) = self.recent.get(&key(item)).filter(is_current) {
                *has_read.entry(redirect.shard).or_default() |=
                    redirect.offset.is_some_and(|offset| offset != item.offset);
            }
        }
        has_read.retain(|_, has_read| !*has_read);

        // The records that the client now gets from the leader must not count as read from the replica.
        for item in items {
            if let Some(redirect) = self.recent.get_mut(&key(item))
                && has_read.contains_key(&redirect.shard)
            {
                redirect.offset = None;
            }
        }
        has_read.into_keys().collect()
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
    /// The offset of each item of the fetch.
    offsets: Vec<u64>,
}

impl ReplicaPlan {
    /// Returns the plan for a request that names a rack, or `None` if the leaders send all records.
    /// `epoch` is the newest leader epoch in the request.
    #[inline(never)]
    pub(crate) fn new(
        rack: &str,
        epoch: i32,
        items: &[ReadItem],
        peer: &Peer,
        redirects: &mut Redirects,
        now: Instant,
    ) -> Option<Box<Self>> {
        let topology = peer.node.topology.get()?;
        let own = peer.node.id();
        let is_in_zone = topology.node(own).is_some_and(|node| node.zone.as_deref() == Some(rack));
        let mut in_zone = Placement::of(peer).brokers;
        in_zone.retain(|broker| broker.rack.as_deref() == Some(rack) && broker.id != own);

        let offsets = items.iter().map(|item| item.offset).collect();
        let mut plan = Self { local: Vec::new(), preferred: Vec::new(), epoch, offsets };
        for shard in &topology.shards {
            let has_replica = shard.replicas.iter().any(|replica| replica.node == own);
            if !(is_in_zone && has_replica) {
                plan.preferred.extend(preferred_broker(shard, &in_zone).map(|id| (shard.id, id)));
            } else if shard.leader != Some(own) {
                plan.local.push(shard.id);
            }
        }

        if redirects.expires_at.is_some_and(|at| at <= now) {
            *redirects = Redirects { library: redirects.library, ..Redirects::default() };
        }
        let failed = redirects.failed_shards(now, items, epoch);
        plan.preferred.retain(|(shard, _)| !failed.contains(shard));
        (!plan.local.is_empty() || !plan.preferred.is_empty()).then(|| Box::new(plan))
    }

    /// Returns the part of the plan that the router and the leaders need.
    pub(crate) fn choice(&self) -> Box<ReplicaChoice> {
        let redirected = self.preferred.iter().map(|(shard, _)| *shard).collect();
        Box::new(ReplicaChoice { local: self.local.clone(), redirected })
    }

    /// Returns the answer that keeps the client on this follower, or that sends it to the leaders if
    /// this node has reached none of them.
    pub(crate) fn follower_answer(
        &self,
        outcomes: &[ReadOutcome],
        redirects: &mut Redirects,
    ) -> FollowerAnswer {
        if self.local.is_empty() {
            return FollowerAnswer::Unchanged;
        }

        let has_failed = outcomes
            .iter()
            .all(|outcome| matches!(outcome.error, Some(RequestError::ShardUnavailable)));
        match &mut redirects.library {
            Library::FranzGo if has_failed => FollowerAnswer::Disconnect,
            Library::FranzGo | Library::Other => FollowerAnswer::Unchanged,
            Library::KafkaPython { failures } if has_failed => {
                *failures = (*failures + 1) % FAILURES_PER_ERROR;
                if *failures == 0 { FollowerAnswer::Unchanged } else { FollowerAnswer::HideErrors }
            }
            Library::KafkaPython { failures } => {
                *failures = 0;
                FollowerAnswer::NameItself
            }
        }
    }

    /// Returns the preferred replica if the item at `position` is redirected, and records that the
    /// client is sent there.
    pub(crate) fn redirect(
        &self,
        position: usize,
        outcome: &ReadOutcome,
        redirects: &mut Redirects,
        now: Instant,
    ) -> Option<i32> {
        let ReplicaOutcome::Redirect(shard) = *outcome.replica.as_deref()? else { return None };
        let (_, broker) = self.preferred.iter().find(|(preferred, _)| *preferred == shard)?;

        let offset = self.offsets.get(position).copied();
        let redirect =
            Redirect { shard, epoch: self.epoch, offset, expires_at: now + REDIRECT_INTERVAL };
        redirects.insert(&outcome.stream, outcome.partition, redirect);
        Some(*broker)
    }
}

/// Returns the one of `brokers` that leads a shard, or else one whose replica is in sync. Clients accept
/// only such a node, because Metadata lists it as a broker and as an online replica.
///
/// A silent replica is left out, because a client may have just returned from it. Its next fetch there
/// could wait behind a Metadata request, which a node that is cut off does not answer.
fn preferred_broker(shard: &ShardNodes, brokers: &[Broker]) -> Option<i32> {
    let in_sync = shard.replicas.iter().filter(|replica| replica.is_in_sync && !replica.is_silent);
    let mut candidates = shard.leader.into_iter().chain(in_sync.map(|replica| replica.node));
    candidates.find(|id| brokers.iter().any(|broker| broker.id == *id))
}
