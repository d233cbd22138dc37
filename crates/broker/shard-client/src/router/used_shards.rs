//! The state of a connection on each shard that it uses.

use broker_api::ShardId;

/// The component that repeats the requests in flight when a shard loses its leader (ADR 167).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepeatedBy {
    /// The gateway restores the connection on the next leader, and holds its requests until then.
    Gateway,
    /// The attachment ends with the leader. The router queues the requests of which it has a copy.
    Router,
}

/// The registration of a connection on the gateway of a shard.
#[derive(Debug)]
pub(super) struct Attachment {
    pub(super) repeated_by: RepeatedBy,
    pub(super) is_suspended: bool,
    /// The kernel has got the connection's introduction as a publisher.
    pub(super) is_publisher_introduced: bool,
    /// The version of the placements at the last barrier for a partition that has left the shard.
    pub(super) barrier_version: u64,
}

#[derive(Debug)]
enum AttachState {
    /// The next request for the shard attaches the connection.
    Detached,
    /// The connection needs output that answers no request, so it attaches as soon as it can.
    Scheduled,
    Attached(Attachment),
}

/// The state of a connection on one shard.
#[derive(Debug)]
pub(super) struct UsedShard {
    pub(super) shard: ShardId,
    state: AttachState,
    /// The number of the connection's requests in the queue of the shard.
    pub(super) queued: u32,
    /// The shard has got a request without a reply since the session's last barrier.
    pub(super) is_unflushed: bool,
    /// The shard has a copy of the connection's subscriptions while it is attached.
    pub(super) is_mirror: bool,
}

impl UsedShard {
    #[inline]
    pub(super) fn attachment(&self) -> Option<&Attachment> {
        match &self.state {
            AttachState::Attached(attachment) => Some(attachment),
            AttachState::Detached | AttachState::Scheduled => None,
        }
    }

    #[inline]
    pub(super) fn attachment_mut(&mut self) -> Option<&mut Attachment> {
        match &mut self.state {
            AttachState::Attached(attachment) => Some(attachment),
            AttachState::Detached | AttachState::Scheduled => None,
        }
    }

    pub(super) fn attach(&mut self, repeated_by: RepeatedBy) {
        debug_assert!(self.attachment().is_none(), "a connection attaches to a shard once");
        self.state = AttachState::Attached(Attachment {
            repeated_by,
            is_suspended: false,
            is_publisher_introduced: false,
            barrier_version: 0,
        });
    }

    pub(super) fn detach(&mut self) {
        self.state = AttachState::Detached;
    }

    /// Schedules the attachment. Returns `false` if it exists or is scheduled already.
    pub(super) fn schedule(&mut self) -> bool {
        let is_detached = matches!(self.state, AttachState::Detached);
        if is_detached {
            self.state = AttachState::Scheduled;
        }
        is_detached
    }

    /// Undoes [`Self::schedule`]. Returns `false` if a request has attached the connection meanwhile.
    pub(super) fn unschedule(&mut self) -> bool {
        let is_scheduled = matches!(self.state, AttachState::Scheduled);
        if is_scheduled {
            self.state = AttachState::Detached;
        }
        is_scheduled
    }

    /// Returns `true` if the shard can have a request of the connection, or can still get one.
    #[inline]
    pub(super) fn can_have_requests(&self) -> bool {
        self.attachment().is_some() || self.queued > 0
    }
}

/// The shards that a connection has used, in the order of their first use.
#[derive(Debug, Default)]
pub(super) struct UsedShards(Vec<UsedShard>);

impl UsedShards {
    #[inline]
    pub(super) fn get(&self, shard: ShardId) -> Option<&UsedShard> {
        self.0.iter().find(|used| used.shard == shard)
    }

    /// Returns the state on a shard, which is added if the connection has not used it yet.
    #[inline]
    pub(super) fn entry(&mut self, shard: ShardId) -> &mut UsedShard {
        let position = self.0.iter().position(|used| used.shard == shard);
        let position = position.unwrap_or_else(|| self.add(shard));
        &mut self.0[position]
    }

    #[cold]
    fn add(&mut self, shard: ShardId) -> usize {
        // Most connections use only shard 0 and their home.
        self.0.reserve_exact(1);
        let state = AttachState::Detached;
        self.0.push(UsedShard { shard, state, queued: 0, is_unflushed: false, is_mirror: false });
        self.0.len() - 1
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &UsedShard> {
        self.0.iter()
    }

    #[inline]
    pub(super) fn attachment(&self, shard: ShardId) -> Option<&Attachment> {
        self.get(shard)?.attachment()
    }

    #[inline]
    pub(super) fn attachment_mut(&mut self, shard: ShardId) -> Option<&mut Attachment> {
        self.0.iter_mut().find(|used| used.shard == shard)?.attachment_mut()
    }

    #[inline]
    pub(super) fn is_attached(&self, shard: ShardId) -> bool {
        self.attachment(shard).is_some()
    }

    pub(super) fn attached(&self) -> impl Iterator<Item = ShardId> {
        self.iter().filter(|used| used.attachment().is_some()).map(|used| used.shard)
    }

    /// Returns `true` if the gateway of a shard restores the connection after a failover.
    #[inline]
    pub(super) fn is_restored_on(&self, shard: ShardId) -> bool {
        self.attachment(shard).is_some_and(|it| it.repeated_by == RepeatedBy::Gateway)
    }

    /// Returns `true` if requests of the connection are in the queue of a shard.
    #[inline]
    pub(super) fn has_queued(&self, shard: ShardId) -> bool {
        self.get(shard).is_some_and(|used| used.queued > 0)
    }

    pub(super) fn is_any_suspended(&self) -> bool {
        self.iter().filter_map(UsedShard::attachment).any(|attachment| attachment.is_suspended)
    }

    /// Makes the connection introduce itself again before its next publish on each shard.
    pub(super) fn forget_introductions(&mut self) {
        for attachment in self.0.iter_mut().filter_map(UsedShard::attachment_mut) {
            attachment.is_publisher_introduced = false;
        }
    }

    pub(super) fn is_mirror(&self, shard: ShardId) -> bool {
        self.get(shard).is_some_and(|used| used.is_mirror)
    }

    /// Returns the attached shards that mirror the subscriptions.
    pub(super) fn attached_mirrors(&self) -> Vec<ShardId> {
        self.attached().filter(|shard| self.is_mirror(*shard)).collect()
    }

    pub(super) fn clear_mirrors(&mut self) {
        self.0.iter_mut().for_each(|used| used.is_mirror = false);
    }

    pub(super) fn has_unflushed(&self) -> bool {
        self.iter().any(|used| used.is_unflushed)
    }

    /// Returns the shards that the next barrier must cover, and counts them as flushed.
    pub(super) fn take_unflushed(&mut self) -> Vec<ShardId> {
        let take =
            |used: &mut UsedShard| std::mem::take(&mut used.is_unflushed).then_some(used.shard);
        self.0.iter_mut().filter_map(take).collect()
    }
}
