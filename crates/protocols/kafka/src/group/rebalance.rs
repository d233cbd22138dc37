//! Rebalancing: waits for members to join, selects the protocol and starts the next generation.
//!
//! A request is *parked* while it waits for other members before it gets its response.

use std::time::Duration;

use kafka_codec::{ErrorCode, Text};

use super::context::Context;
use super::member::ParkedRequest;
use super::state::{Group, GroupState};
use super::timers::TimerKind;

const INITIAL_DELAY: &str = "group.initial.rebalance.delay.ms";

impl Group {
    /// Starts a rebalance after a membership change, or completes the current one if possible.
    pub(super) fn rebalance(&mut self, cx: &mut Context<'_>) {
        match self.state {
            GroupState::Preparing => {
                self.await_more_members(cx);
                self.try_complete(cx);
            }
            GroupState::Empty | GroupState::Completing | GroupState::Stable => self.prepare(cx),
        }
    }

    /// Starts a rebalance.
    fn prepare(&mut self, cx: &mut Context<'_>) {
        // The first rebalance of a group is delayed, so that more members can join it (KIP-134).
        if self.state == GroupState::Empty && !cx.settings.duration(INITIAL_DELAY).is_zero() {
            self.initial_delay_end = Some(cx.now.instant + self.rebalance_timeout());
        }

        if self.state == GroupState::Completing {
            for id in self.ids() {
                // Fail only parked SyncGroup requests. A parked JoinGroup request belongs to the
                // new rebalance.
                if let Some(ParkedRequest::Sync(_)) =
                    self.members.get(&id).and_then(|member| member.parked)
                {
                    self.fail_parked(&id, ErrorCode::RebalanceInProgress, cx);
                }
            }
        }

        cx.timers.clear(&mut self.sync_timer, &self.id, &TimerKind::Sync);
        self.state = GroupState::Preparing;
        self.await_joins(cx);
        self.await_more_members(cx);
        self.try_complete(cx);
    }

    /// Restarts the delay of a group's first rebalance, up to the rebalance timeout (KIP-134).
    fn await_more_members(&mut self, cx: &mut Context<'_>) {
        if let Some(latest) = self.initial_delay_end {
            let at = latest.min(cx.now.instant + cx.settings.duration(INITIAL_DELAY));
            cx.timers.set(&mut self.join_timer, at, &self.id, &TimerKind::Join);
        }
    }

    /// Limits the time in which the members must send JoinGroup.
    pub(super) fn await_joins(&mut self, cx: &mut Context<'_>) {
        let at = cx.now.instant + self.rebalance_timeout();
        cx.timers.set(&mut self.join_timer, at, &self.id, &TimerKind::Join);
    }

    /// Returns the largest rebalance timeout of all members.
    fn rebalance_timeout(&self) -> Duration {
        self.members.values().map(|member| member.rebalance_timeout).max().unwrap_or_default()
    }

    /// Completes the join phase if all members have joined.
    pub(super) fn try_complete(&mut self, cx: &mut Context<'_>) {
        let have_all_joined = self.joining == self.members.len()
            && self.pending.is_empty()
            && self.initial_delay_end.is_none();
        if self.state == GroupState::Preparing && (have_all_joined || self.members.is_empty()) {
            self.complete(cx);
        }
    }

    /// Completes the join phase: removes the members that did not rejoin and starts the next
    /// generation.
    ///
    /// Static members can be absent during a rebalance. They remain until their session times out.
    pub(super) fn complete(&mut self, cx: &mut Context<'_>) {
        cx.timers.clear(&mut self.join_timer, &self.id, &TimerKind::Join);
        self.initial_delay_end = None;

        // The JoinGroup request of a member that has rejoined is parked: it waits for its response.
        let missing: Vec<Text> = self
            .members
            .iter()
            .filter(|(_, member)| member.parked.is_none() && member.instance.is_none())
            .map(|(id, _)| id.clone())
            .collect();
        for id in missing {
            self.remove(&id, cx);
        }

        if self.members.is_empty() {
            self.generation = self.generation.checked_add(1).unwrap_or(1);
            self.state = GroupState::Empty;
            self.protocol = None;
            self.leader = None;
            self.empty_since_ms = cx.now.unix_ms;
            return;
        }
        if !self.elect_leader() {
            // Only absent static members remain.
            self.await_joins(cx);
            return;
        }

        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.protocol = self.select_protocol();
        self.state = GroupState::Completing;
        self.respond_to_joins(cx);
        self.await_syncs(cx);
    }

    /// Limits the time in which the members must send SyncGroup.
    pub(super) fn await_syncs(&mut self, cx: &mut Context<'_>) {
        let at = cx.now.instant + self.rebalance_timeout();
        cx.timers.set(&mut self.sync_timer, at, &self.id, &TimerKind::Sync);
    }

    /// Ensures that the leader is a member that has rejoined. Returns `false` if no member has.
    fn elect_leader(&mut self) -> bool {
        let leader = self.leader.as_ref().and_then(|leader| self.members.get(leader));
        if leader.is_some_and(|leader| leader.parked.is_some()) {
            return true;
        }
        let joined = self.members.iter().find(|(_, member)| member.parked.is_some());
        let Some((id, _)) = joined else { return false };
        self.leader = Some(id.clone());
        true
    }

    fn respond_to_joins(&mut self, cx: &mut Context<'_>) {
        for id in self.ids() {
            let Some(ParkedRequest::Join(waiter)) = self.unpark(&id, cx) else {
                // DEVIATES: Kafka also expects SyncGroup from absent static members, and therefore
                // removes them after the rebalance timeout regardless of their session timeout.
                self.set_synced(&id, true);
                continue;
            };

            cx.respond(waiter, &self.join_response(&id, self.member_list(&id)));
            if let Some(member) = self.members.get_mut(&id) {
                member.is_new = false;
                member.knows_id = true;
            }
            self.stored.mark(&id);
            self.set_synced(&id, false);
            self.restart_session_timer(&id, None, cx);
        }
    }

    pub(super) fn ids(&self) -> Vec<Text> {
        self.members.keys().cloned().collect()
    }

    /// Selects the protocol that most members prefer among those that all members support. The
    /// leader's order of preference breaks ties. Returns `None` if the group has no members or they
    /// have no common protocol.
    pub(super) fn select_protocol(&self) -> Option<Text> {
        let members = self.members.len();
        let leader = self.leader.as_ref().and_then(|leader| self.members.get(leader));
        let leader = leader.or_else(|| self.members.values().next())?;
        let candidates = leader.protocols.iter().map(|(name, _)| name);
        let mut votes: Vec<(&Text, usize)> = candidates
            .filter(|name| self.support_count(name) == members)
            .map(|name| (name, 0))
            .collect();

        // Each member votes for the first candidate in its own list.
        for member in self.members.values() {
            let preferred = member
                .protocols
                .iter()
                .find_map(|(name, _)| votes.iter().position(|(candidate, _)| *candidate == name));
            if let Some((_, count)) = preferred.and_then(|at| votes.get_mut(at)) {
                *count += 1;
            }
        }

        // `max_by_key` would select the last maximum, but the first one must win.
        let most = votes.iter().map(|(_, count)| *count).max()?;
        votes.iter().find(|(_, count)| *count == most).map(|(name, _)| (*name).clone())
    }

    /// Removes the members that did not send SyncGroup in time.
    pub(super) fn sync_expired(&mut self, cx: &mut Context<'_>) {
        let late = self.members.iter().filter(|(_, member)| !member.synced);
        let late: Vec<Text> = late.map(|(id, _)| id.clone()).collect();
        if late.is_empty() {
            return;
        }
        for id in late {
            self.remove(&id, cx);
        }
        self.rebalance(cx);
    }

    /// Handles the expiry of a member's session timeout.
    pub(super) fn session_expired(&mut self, id: &Text, cx: &mut Context<'_>) {
        let Some(member) = self.members.get(id) else { return };
        if member.parked.is_some() && !member.is_new {
            // The member is connected but cannot send heartbeats while its request is parked.
            self.restart_session_timer(id, None, cx);
            return;
        }
        self.remove(id, cx);
        self.rebalance(cx);
    }
}
