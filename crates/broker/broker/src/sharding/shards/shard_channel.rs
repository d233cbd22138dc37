//! One end of a shard channel: its queue, its flow control, and the feeds and tenant channels on
//! it.
//!
//! A shard channel connects the brokers of two shards, and a tenant channel carries the messages of
//! one tenant over it. A feed sends the rows of a scope, which is a set of tables that one shard
//! owns and the data shards copy.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use broker_api::{ConnId, ShardId};
use bytes::Bytes;

use super::TenantChannel;
use super::feed::{Feed, FeedStep};
use super::message::Scope;

/// Maximum number of bytes that the other end has not confirmed. One message can exceed it.
const WINDOW_BYTES: usize = 8 << 20;
/// The backlog in bytes from which senders should wait.
const CONGESTED_BYTES: usize = 4 << 20;
/// The backlog in bytes at which a further message ends the shard channel. It is far above the
/// level at which senders wait, because one record can have hundreds of megabytes.
const BACKLOG_BYTES_MAX: usize = 640 << 20;
/// Maximum number of feeds that read a page of their scan in one step.
const SCANS_PER_STEP: usize = 4;

/// The peer of a shard channel, and whether this kernel is its initiator. A kernel has one shard
/// channel for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ShardChannelKey {
    pub(crate) peer: ShardId,
    pub(crate) is_initiator: bool,
}

/// Identifies one opening of a shard channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ShardChannelId {
    pub(crate) peer: ShardId,
    pub(crate) is_initiator: bool,
    pub(crate) generation: u64,
}

impl ShardChannelId {
    pub(crate) fn key(self) -> ShardChannelKey {
        ShardChannelKey { peer: self.peer, is_initiator: self.is_initiator }
    }

    pub(crate) fn channel(self) -> TenantChannel {
        TenantChannel { peer: self.peer, generation: self.generation }
    }
}

#[derive(Debug)]
pub(super) struct ShardChannel {
    pub(super) id: ShardChannelId,
    pub(super) conn: ConnId,
    /// The initiator's epoch is stored, so this end can ask for rows.
    pub(super) is_accepted: bool,
    /// The shard channel must end. It takes no more messages.
    pub(super) has_failed: bool,
    /// The connection's worker has been asked to send.
    pub(super) is_scheduled: bool,
    pub(super) feeds: BTreeMap<Scope, Feed>,
    /// The feeds that have something to send.
    pub(super) active: BTreeSet<Scope>,
    /// The tenants whose channels are open.
    pub(super) channels: BTreeSet<u32>,
    /// The tenants that wait for the backlog to shrink.
    waiting: BTreeSet<u32>,
    queue: VecDeque<Bytes>,
    queued_bytes: usize,
    pub(super) unconfirmed_bytes: usize,
}

/// What a shard channel sends in one step: first the rows of the feeds, then the messages.
#[derive(Debug, Default)]
pub(super) struct ShardChannelStep {
    pub(super) feeds: Vec<FeedStep>,
    pub(super) messages: Vec<Bytes>,
    /// The tenants that can send again.
    pub(super) ready: BTreeSet<u32>,
}

impl ShardChannel {
    pub(super) fn new(id: ShardChannelId, conn: ConnId) -> Self {
        Self {
            id,
            conn,
            is_accepted: false,
            has_failed: false,
            is_scheduled: false,
            feeds: BTreeMap::new(),
            active: BTreeSet::new(),
            channels: BTreeSet::new(),
            waiting: BTreeSet::new(),
            queue: VecDeque::new(),
            queued_bytes: 0,
            unconfirmed_bytes: 0,
        }
    }

    /// Queues a message. Returns `false` if the shard channel has failed.
    pub(super) fn push(&mut self, message: Bytes) -> bool {
        if self.queued_bytes > BACKLOG_BYTES_MAX && !self.has_failed {
            self.has_failed = true;
            tracing::warn!(
                shard = %self.id.peer,
                bytes = self.queued_bytes,
                "closing the channel to a shard that does not keep up"
            );
        }

        if !self.has_failed {
            self.queued_bytes += message.len();
            self.queue.push_back(message);
        }
        !self.has_failed
    }

    /// Returns `true` if a tenant should wait, and then reports it in a later
    /// [`ShardChannelStep::ready`].
    pub(super) fn is_congested(&mut self, tenant: u32) -> bool {
        let is_congested = self.queued_bytes >= CONGESTED_BYTES;
        if is_congested {
            self.waiting.insert(tenant);
        }
        is_congested
    }

    pub(super) fn can_send(&self) -> bool {
        self.unconfirmed_bytes < WINDOW_BYTES && !(self.queue.is_empty() && self.active.is_empty())
    }

    pub(super) fn memory(&self) -> usize {
        self.queued_bytes
    }

    /// Takes the next output, which is empty while the window of the flow control is full.
    pub(super) fn take_step(&mut self) -> ShardChannelStep {
        let mut step = ShardChannelStep::default();
        if !self.can_send() {
            return step;
        }

        // A feed first scans all rows of its scope, and then sends only changes. Limit the scans
        // per step, but take all changes, because queued messages can depend on them.
        let feeds = &mut self.feeds;
        let mut scans = 0;
        self.active.retain(|scope| {
            // The feed is gone if its tenant was deleted.
            let Some(feed) = feeds.get_mut(scope) else { return false };
            let is_scanning = feed.is_scanning();
            if is_scanning {
                scans += 1;
            }
            if !is_scanning || scans <= SCANS_PER_STEP {
                step.feeds.push(feed.take_step(*scope));
            }
            // Keep a feed active only while it scans, because one step takes all its changes.
            is_scanning
        });

        while self.unconfirmed_bytes < WINDOW_BYTES
            && let Some(message) = self.queue.pop_front()
        {
            debug_assert!(self.queued_bytes >= message.len(), "a queued message is counted");
            self.queued_bytes -= message.len();
            self.unconfirmed_bytes += message.len();
            step.messages.push(message);
        }

        // Once the queue has drained enough, the tenants that wait for room can send again.
        if self.queued_bytes < CONGESTED_BYTES / 2 {
            step.ready = std::mem::take(&mut self.waiting);
        }
        step
    }
}
