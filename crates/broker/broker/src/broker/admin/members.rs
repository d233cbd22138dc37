//! The members of a consumer of any protocol, and the memberships of a connection (ADR 139).
//!
//! The home is the shard with the tenant's catalog, sessions and queues.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use broker_api::{ConnId, Member, MemberFilter, ShardId};
use bytes::Bytes;

use super::backlogs::{
    Backlog, BacklogScope, ConsumerKey, ReportedConsumer, can_see_positions, has_positions,
};
use crate::broker::TenantBroker;
use crate::broker::state::TenantState;
use crate::context::ids::QueueId;
use crate::lag::Lag;
use crate::queues::members::EXAMINED_MAX;
use crate::routing::groups::queue_key;
use crate::sharding::shards::message::ConsumerQuery;

/// Maximum number of members in one response. Those with the most unacknowledged messages come first.
const MEMBERS_MAX: usize = 1_000;
/// Maximum number of consumers whose lag the memberships of one connection show.
const LAGS_MAX: usize = 16;

/// Selects members.
#[derive(Clone, Debug)]
pub enum MemberScope {
    /// The members of a consumer.
    Of(ConsumerKey),
    /// The memberships of a connection, which has another id on each shard.
    On(BTreeMap<ShardId, ConnId>),
}

impl MemberScope {
    /// Returns the query for the shared consumers of a shard, or `None` if it can have no selected
    /// members.
    fn query_for(&self, shard: ShardId) -> Option<ConsumerQuery> {
        let mut query = ConsumerQuery { name: None, conn: None, lists_members: true };
        match self {
            Self::Of(key) if has_positions(key.kind) => query.name = Some(key.name.clone()),
            Self::Of(_) => return None,
            Self::On(conns) => query.conn = Some(*conns.get(&shard)?),
        }
        Some(query)
    }
}

/// A member and its consumer.
#[derive(Clone, Debug)]
pub struct Membership {
    /// The consumer.
    pub key: ConsumerKey,
    /// The member.
    pub member: Member,
    /// The shard that has given the member's connection its id.
    pub shard: ShardId,
    /// `true` if this is a client that has taken records from the shared consumers of a group. The
    /// coordinator can list the same client, with the same token or with the same socket.
    pub is_receiver: bool,
    /// The lag in the member's assignment, or else the lag of the whole consumer, if it is known.
    pub lag: Option<Lag>,
}

/// The result of [`TenantBroker::members`].
#[derive(Clone, Debug, Default)]
pub struct Memberships {
    /// The members.
    pub all: Vec<Membership>,
    /// `false` if some are missing, because of a limit or a shard that has not answered.
    pub is_complete: bool,
}

impl TenantState {
    fn group_members(&self, filter: MemberFilter<'_>) -> Vec<(ConsumerKey, Member)> {
        let members = self.coordinators.members(filter).into_iter();
        members.map(|(group, member)| (ConsumerKey::new(group.kind, group.name), member)).collect()
    }

    /// Returns the members of a queue, or only those on one connection.
    fn queue_members(
        &self,
        id: QueueId,
        only: Option<ConnId>,
        budget: &mut usize,
    ) -> Vec<(ConsumerKey, Member)> {
        let Some(queue) = self.queues.get(id) else { return Vec::new() };
        let key = ConsumerKey::of_queue(&queue.declaration.name);
        let mut members = self.queues.members(id, only, budget);
        if only.is_none() && key.kind == ConsumerKey::SHARED_SUBSCRIPTION {
            for (session, unacked) in self.queues.reserved_for_sessions(id) {
                let name = self.sessions.name_of(session).unwrap_or_default();
                let client = String::from_utf8_lossy(name).into_owned();
                members.push(Member { client, unacked: Some(unacked), ..Member::default() });
            }
        }
        members.into_iter().map(|member| (key.clone(), member)).collect()
    }

    /// Returns the selected members of the shared subscriptions that have no queue.
    fn live_members(&self, selects: impl Fn(&[u8], ConnId) -> bool) -> Vec<(ConsumerKey, Member)> {
        let all = self.groups.live_shares();
        let all = all.flat_map(|(key, members)| members.iter().map(move |(conn, _)| (key, *conn)));
        let member = |conn| Member { conn: Some(conn), ..Member::default() };
        let selected = all.take(EXAMINED_MAX).filter(|(key, conn)| selects(key, *conn));
        selected.map(|(key, conn)| (ConsumerKey::of_queue(key), member(conn))).collect()
    }
}

impl TenantBroker {
    /// Returns the selected members of the consumers that `viewer` can describe. It can wait for the
    /// disk and for other shards.
    pub fn members(&self, viewer: ConnId, scope: &MemberScope) -> Memberships {
        let shard = self.shared.shards.own();
        let membership =
            |(key, member)| Membership { key, member, shard, is_receiver: false, lag: None };
        let mut members: Vec<_> = self.home_members(scope).into_iter().map(membership).collect();

        let (mut consumers, has_all_consumers) =
            self.shared_consumers(|shard| scope.query_for(shard), &mut self.lag_counter());
        let permissions = self.shared.authorizer.permissions(viewer);
        let can_see = |stream: &[u8]| can_see_positions(&self.lock().catalog, &permissions, stream);
        consumers.retain(|consumer| can_see(&consumer.figures.name.stream));
        members.extend(merge_receivers(consumers));

        // Keep only the members of the requested consumer. The lookups above go by name, so they
        // can also find other consumers with that name.
        if let MemberScope::Of(key) = scope {
            members.retain(|membership| membership.key == *key);
        }
        members.retain(|membership| self.lock().can_describe(&permissions, &membership.key));
        members.sort_by_key(|membership| Reverse(membership.member.unacked));
        let is_complete = has_all_consumers && members.len() <= MEMBERS_MAX;
        members.truncate(MEMBERS_MAX);

        // Give each member its part of the lag, counting only the streams that the viewer can see.
        let backlogs = self.backlogs_of_members(viewer, &members);
        let mut is_visible_by_stream = BTreeMap::new();
        for Membership { key, member, lag, .. } in &mut members {
            member.assignment.retain(|(stream, _)| {
                *is_visible_by_stream.entry(stream.clone()).or_insert_with(|| can_see(stream))
            });
            *lag =
                backlogs.get(&*key).and_then(|backlog| lag_of_member(backlog, &member.assignment));
        }
        Memberships { all: members, is_complete }
    }

    /// Returns the backlogs of the first [`LAGS_MAX`] consumers to which these members belong.
    fn backlogs_of_members(
        &self,
        viewer: ConnId,
        members: &[Membership],
    ) -> BTreeMap<ConsumerKey, Backlog> {
        let keys: BTreeSet<_> = members.iter().map(|membership| &membership.key).collect();
        let backlogs = keys.into_iter().take(LAGS_MAX).filter_map(|key| self.backlog(viewer, key));
        backlogs.map(|backlog| (backlog.key.clone(), backlog)).collect()
    }

    /// Returns the backlog of one consumer, if it exists and `viewer` can describe it.
    fn backlog(&self, viewer: ConnId, key: &ConsumerKey) -> Option<Backlog> {
        let kind = Some(key.kind);
        let name = Some(key.name.clone());
        let mut found = None;
        let scope =
            BacklogScope { viewer: Some(viewer), has_sessions: true, kind, name, sessions: None };
        self.backlogs(scope, &mut |backlog| {
            if found.is_none() && backlog.key == *key {
                found = Some(backlog);
            }
            ControlFlow::Continue(())
        });
        found
    }

    /// Returns the members that only the home knows: all but the receivers of shared consumers.
    fn home_members(&self, scope: &MemberScope) -> Vec<(ConsumerKey, Member)> {
        match scope {
            MemberScope::Of(key) if has_positions(key.kind) => {
                self.lock().group_members(MemberFilter::Group(&key.name))
            }
            MemberScope::Of(key) if key.kind == ConsumerKey::SESSION => {
                Vec::from_iter(self.session_member(key.clone()))
            }
            // Any other key names a queue, or a shared subscription that has no queue.
            MemberScope::Of(key) => {
                let state = self.lock();
                let name = queue_key(&key.name);
                let mut budget = EXAMINED_MAX;
                match state.queues.id(&name) {
                    Some(id) => state.queue_members(id, None, &mut budget),
                    None => state.live_members(|key, _| *key == name[..]),
                }
            }
            MemberScope::On(conns) => match conns.get(&self.shared.shards.own()) {
                Some(conn) => self.home_members_on(*conn),
                None => Vec::new(),
            },
        }
    }

    /// Like [`Self::home_members`], for one connection.
    fn home_members_on(&self, conn: ConnId) -> Vec<(ConsumerKey, Member)> {
        let state = self.lock();
        let mut members = state.group_members(MemberFilter::Connection(conn));
        let mut budget = EXAMINED_MAX;
        for id in state.queues.used_by(conn).into_iter().take(MEMBERS_MAX + 1) {
            members.extend(state.queue_members(id, Some(conn), &mut budget));
        }
        members.extend(state.live_members(|_, member| member == conn));

        let name = state.connections.session_of(conn).and_then(|id| state.sessions.name_of(id));
        let session_key = name.map(|name| ConsumerKey::new(ConsumerKey::SESSION, name));
        drop(state);
        if let Some(member) = session_key.and_then(|key| self.session_member(key)) {
            members.push(member);
        }
        members
    }

    /// Returns the only member of a session that has subscriptions. It takes the broker's lock.
    fn session_member(&self, key: ConsumerKey) -> Option<(ConsumerKey, Member)> {
        let session = self.session_named(&key.name).filter(|session| session.subscriptions > 0)?;
        let member = Member {
            conn: session.owner,
            client: String::from_utf8_lossy(&session.name).into_owned(),
            prefetch: session.owner.map(|_| session.window.into()),
            unacked: Some(session.unacked.into()),
            ..Member::default()
        };
        Some((key, member))
    }
}

/// Returns the members of shared consumers. A client that reads several partitions of a group on
/// one shard is listed once.
fn merge_receivers(consumers: Vec<ReportedConsumer>) -> impl Iterator<Item = Membership> {
    let mut receivers = BTreeMap::<_, Member>::new();
    for ReportedConsumer { shard, key, figures } in consumers {
        for member in figures.members {
            receivers
                .entry((key.clone(), shard, member.conn, member.token))
                .and_modify(|known| {
                    known.unacked = known.unacked.zip(member.unacked).map(|(a, b)| a + b);
                    known.prefetch = known.prefetch.max(member.prefetch);
                })
                .or_insert(member);
        }
    }

    receivers.into_iter().map(|((key, shard, ..), member)| {
        let is_receiver = key.partition.is_none();
        Membership { key, member, shard, is_receiver, lag: None }
    })
}

/// Returns the part of a consumer's lag that a member has to consume. In a group that commits offsets,
/// that depends on the member's assignment.
fn lag_of_member(backlog: &Backlog, assignment: &[(Bytes, u32)]) -> Option<Lag> {
    if assignment.is_empty() {
        return backlog.unacked.map(|_| backlog.lag);
    }
    Some(assignment.iter().filter_map(|at| backlog.partitions.get(at).copied()).sum())
}
