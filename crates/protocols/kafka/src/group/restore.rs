//! Rebuilds the members of a group from its stored rows (ADR 119).
//!
//! Every timeout starts again, because no member could reach the coordinator while it was down.
//!
//! A member's *target* has the partitions that it should own in the group's current epoch.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kafka_codec::Text;

use super::assigned::AssignedGroup;
use super::assignor::Partitions;
use super::context::Context;
use super::membership_rows::{AssignedGroupRow, GroupRow, MemberRow, RowId, optional};
use super::state::{Group, GroupState};
use super::timers::TimerKind;

/// The stored rows of one group's membership.
pub(super) type MembershipRows = BTreeMap<RowId, Bytes>;

/// The session timeouts of a group, for either type that it can have.
#[derive(Clone, Copy, Debug)]
pub(super) struct SessionTimeouts {
    pub(super) consumer: Duration,
    pub(super) share: Duration,
}

impl Group {
    /// Restores the members of a group that has none. The rows that cannot be used are deleted, and
    /// their members join again.
    pub(super) fn restore_membership(
        &mut self,
        rows: MembershipRows,
        timeouts: SessionTimeouts,
        cx: &mut Context<'_>,
    ) {
        let mut group = None;
        let mut members = Vec::new();
        for (row, value) in rows {
            // Record every row as stored. `store_membership` later compares the stored rows with
            // the group's state, and so deletes those that are not restored below.
            self.stored.set_stored(row.clone(), Some(&value));
            match row {
                RowId::Group => group = GroupRow::decode(value),
                RowId::Member(id) => {
                    if let Some(member) = MemberRow::decode(value) {
                        members.push((id, member));
                    }
                }
            }
        }
        let Some(group) = group else { return };
        if members.is_empty() {
            return;
        }

        // `assigned` has one entry for a consumer group or share group, and none for a classic one.
        let assigned_row = group.assigned.first();
        let was_share = assigned_row.is_some_and(|assigned| assigned.is_share);

        // An older server version does not update these rows. If the group has changed its type
        // under such a version, they are outdated. Committed offsets show that a former share group
        // has done so, because a share group has none.
        let has_committed_offsets = !self.offsets.is_empty();
        let has_other_type = if was_share { has_committed_offsets } else { self.is_share() };
        if has_other_type {
            return;
        }

        self.generation = group.generation;
        self.protocol_type = optional(&group.protocol_type);
        self.protocol = optional(&group.protocol);
        if let Some(row) = assigned_row {
            let timeout = if was_share { timeouts.share } else { timeouts.consumer };
            self.assigned.get_or_insert_default().restore(&self.id, row, &members, timeout, cx);
        } else if let Some(state) = group.classic_state() {
            self.restore_classic(state, optional(&group.leader), &members, cx);
        }
    }

    /// Restores the members and the leader of a classic group, and resumes an unfinished rebalance.
    fn restore_classic(
        &mut self,
        state: GroupState,
        leader: Option<Text>,
        members: &[(Text, MemberRow)],
        cx: &mut Context<'_>,
    ) {
        for (id, row) in members {
            if let Some(member) = row.to_classic() {
                self.insert(id, member);
                self.restart_session_timer(id, None, cx);
            }
        }
        if self.members.is_empty() {
            return;
        }

        if let Some(leader) = leader.filter(|leader| self.members.contains_key(leader)) {
            self.leader = Some(leader);
        }

        self.state = state;
        match state {
            GroupState::Preparing => self.await_joins(cx),
            GroupState::Completing => {
                // Wait for SyncGroup from all but the static followers, which may be absent.
                for (id, row) in members {
                    let is_awaited = row.instance.is_empty() || self.leader.as_ref() == Some(id);
                    self.set_synced(id, !is_awaited);
                }
                self.await_syncs(cx);
            }
            GroupState::Empty | GroupState::Stable => {}
        }
    }
}

impl AssignedGroup {
    /// Restores the members. If one write was refused and a later one stored, the rows can contradict
    /// each other. No partition then gets two owners, and the next epoch assigns all of them.
    fn restore(
        &mut self,
        group: &Text,
        row: &AssignedGroupRow,
        members: &[(Text, MemberRow)],
        session_timeout: Duration,
        cx: &mut Context<'_>,
    ) {
        self.is_share = row.is_share;
        self.epoch = row.epoch;
        self.update_topics(&row.topics);

        for (id, member_row) in members {
            let Some(mut member) = member_row.to_assigned() else { continue };
            let has_conflict = member
                .assigned
                .keys()
                .chain(member.revoking.keys())
                .any(|partition| self.owned.contains(partition));
            if has_conflict {
                continue;
            }

            if !member.revoking.is_empty() {
                let at = cx.now.instant + member.rebalance_timeout;
                cx.timers.set(
                    &mut member.revocation,
                    at,
                    group,
                    &TimerKind::Revocation(id.clone()),
                );
            }
            self.epoch = self.epoch.max(member.epoch);
            self.insert(id, member);
            self.restart_session_timer(group, id, session_timeout, cx);
        }

        // Keep the stored targets if the rows agree, and only update the memory estimate. Otherwise
        // start a new epoch, which assigns all partitions again.
        if self.epoch == row.epoch && self.has_complete_targets() {
            self.update_memory_estimate();
        } else {
            self.start_next_epoch();
        }
    }

    /// Returns `true` if each partition is the target of a member, and in a consumer group of only one.
    fn has_complete_targets(&self) -> bool {
        let targets = || self.members.values().flat_map(|member| &member.target);
        let distinct: Partitions = targets().copied().collect();
        let topics = self.topics.values();
        let all = topics.flat_map(|topic| (0..topic.partitions).map(|index| (topic.id, index)));
        distinct == all.collect::<Partitions>()
            && (self.is_share || targets().count() == distinct.len())
    }
}
