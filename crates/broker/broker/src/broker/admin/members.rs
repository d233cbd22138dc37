//! The members of a consumer of any protocol, and the memberships of a connection (ADR 139).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use broker_api::{ConnId, Member, MemberFilter, ShardId};
use bytes::Bytes;

use super::backlogs::{Backlog, BacklogScope, ConsumerKey, can_see_positions, has_positions};
use crate::broker::Broker;
use crate::broker::state::BrokerState;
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

/// The result of [`Broker::members`].
#[derive(Clone, Debug, Default)]
pub struct Memberships {
    /// The members.
    pub all: Vec<Membership>,
    /// `false` if some are missing, because of a limit or a shard that has not answered.
    pub is_complete: bool,
}

impl BrokerState {
    fn group_members(&self, filter: MemberFilter<'_>) -> Vec<(ConsumerKey, Member)> {
        let members = self.coordinators.members(filter).into_iter();
        members.map(|(group, member)| (ConsumerKey::new(group.kind, group.name), member)).collect()
    }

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

impl Broker {
    /// Returns the selected members of the consumers that `viewer` can describe. It can wait for the
    /// disk and for other shards.
    pub fn members(&self, viewer: ConnId, scope: &MemberScope) -> Memberships {
        let own = self.shared.shards.own();
        let membership =
            |(key, member)| Membership { key, member, shard: own, is_receiver: false, lag: None };
        let mut all: Vec<_> = self.home_members(scope).into_iter().map(membership).collect();
        let query_of = |shard: ShardId| {
            let (name, conn) = match scope {
                MemberScope::Of(key) => {
                    (Some(has_positions(key.kind).then(|| key.name.clone())?), None)
                }
                MemberScope::On(conns) => (None, Some(*conns.get(&shard)?)),
            };
            Some(ConsumerQuery { name, conn, lists_members: true })
        };
        let (consumers, is_complete) = self.shared_consumers(query_of, &mut self.lag_counter());
        let permissions = self.shared.authorizer.permissions(viewer);
        let can_see = |stream: &[u8]| can_see_positions(&self.lock().catalog, &permissions, stream);
        let mut receivers = BTreeMap::<_, Member>::new();
        for (shard, key, it) in consumers.into_iter().filter(|(.., it)| can_see(&it.name.stream)) {
            for member in it.members {
                let known = receivers.entry((key.clone(), shard, member.conn, member.token));
                let add = |known: &mut Member| {
                    known.unacked = known.unacked.zip(member.unacked).map(|(a, b)| a + b);
                    known.prefetch = known.prefetch.max(member.prefetch);
                };
                known.and_modify(add).or_insert(member);
            }
        }
        all.extend(receivers.into_iter().map(|((key, shard, ..), member)| {
            let is_receiver = key.partition.is_none();
            Membership { key, member, shard, is_receiver, lag: None }
        }));
        all.retain(|one| {
            !matches!(scope, MemberScope::Of(key) if *key != one.key)
                && self.lock().can_describe(&permissions, &one.key)
        });
        all.sort_by_key(|one| Reverse(one.member.unacked));
        let is_complete = is_complete && all.len() <= MEMBERS_MAX;
        all.truncate(MEMBERS_MAX);
        let mut visible = BTreeMap::new();
        let keys: BTreeSet<_> = all.iter().map(|one| one.key.clone()).collect();
        let backlogs = keys.into_iter().take(LAGS_MAX).filter_map(|key| self.backlog(viewer, &key));
        let backlogs: BTreeMap<_, _> = backlogs.map(|it| (it.key.clone(), it)).collect();
        for one in &mut all {
            let assignment = &mut one.member.assignment;
            assignment.retain(|(it, _)| *visible.entry(it.clone()).or_insert_with(|| can_see(it)));
            one.lag = backlogs.get(&one.key).and_then(|backlog| share_of(backlog, assignment));
        }
        Memberships { all, is_complete }
    }

    /// Returns the backlog of one consumer, if it exists and `viewer` can describe it.
    fn backlog(&self, viewer: ConnId, key: &ConsumerKey) -> Option<Backlog> {
        let kind = Some(key.kind);
        let name = Some(key.name.clone());
        let mut found = None;
        let scope =
            BacklogScope { viewer: Some(viewer), has_sessions: true, kind, name, sessions: None };
        self.backlogs(scope, &mut |backlog| {
            found = found.take().or((backlog.key == *key).then_some(backlog));
            ControlFlow::Continue(())
        });
        found
    }

    /// Returns the members that only the home knows: all but the receivers of shared consumers.
    fn home_members(&self, scope: &MemberScope) -> Vec<(ConsumerKey, Member)> {
        let (state, mut budget) = (self.lock(), EXAMINED_MAX);
        let (mut all, session) = match scope {
            MemberScope::Of(key) if has_positions(key.kind) => {
                (state.group_members(MemberFilter::Group(&key.name)), None)
            }
            MemberScope::Of(key) if key.kind == ConsumerKey::SESSION => {
                (Vec::new(), Some(key.clone()))
            }
            MemberScope::Of(key) => {
                let name = queue_key(&key.name);
                let members = match state.queues.id(&name) {
                    Some(id) => state.queue_members(id, None, &mut budget),
                    None => state.live_members(|key, _| *key == name[..]),
                };
                (members, None)
            }
            MemberScope::On(conns) => {
                let Some(&conn) = conns.get(&self.shared.shards.own()) else { return Vec::new() };
                let mut all = state.group_members(MemberFilter::Connection(conn));
                for id in state.queues.used_by(conn).into_iter().take(MEMBERS_MAX + 1) {
                    all.extend(state.queue_members(id, Some(conn), &mut budget));
                }
                all.extend(state.live_members(|_, own| own == conn));
                let name =
                    state.connections.session_of(conn).and_then(|id| state.sessions.name_of(id));
                (all, name.map(|name| ConsumerKey::new(ConsumerKey::SESSION, name)))
            }
        };
        drop(state);
        if let Some(key) = session
            && let Some(session) = self.session_named(&key.name).filter(|it| it.subscriptions > 0)
        {
            let member = Member {
                conn: session.owner,
                client: String::from_utf8_lossy(&session.name).into_owned(),
                prefetch: session.owner.map(|_| session.window.into()),
                unacked: Some(session.unacked.into()),
                ..Member::default()
            };
            all.push((key, member));
        }
        all
    }
}

/// Returns the part of a consumer's lag that a member has to consume. In a group that commits offsets,
/// that depends on the member's assignment.
fn share_of(backlog: &Backlog, assignment: &[(Bytes, u32)]) -> Option<Lag> {
    if assignment.is_empty() {
        return backlog.unacked.map(|_| backlog.lag);
    }
    Some(assignment.iter().filter_map(|at| backlog.partitions.get(at).copied()).sum())
}
