//! The online migration between classic groups and consumer groups (KIP-848).
//!
//! The first member with the new protocol converts the group. The coordinator then computes the
//! assignments of the classic members too, and tells them to rejoin whenever theirs changes. Their
//! generation stays the same. When only classic members remain, the group is converted back.
//!
//! A member's *target* has the partitions that it should own once the others have revoked them.

use std::time::Duration;

use bytes::Bytes;
use kafka_codec::messages::{
    HeartbeatRequest, JoinGroupResponse, SyncGroupRequest, SyncGroupResponse,
};
use kafka_codec::wire::{Reader, Writer};
use kafka_codec::{DecodeError, ErrorCode, Limits, Text};

use super::assigned::{AssignedGroup, AssignedMember, sorted_names};
use super::assignor::Partitions;
use super::context::Context;
use super::join::new_member_id;
use super::member::{JoinCommand, Member};
use super::state::{Group, GroupState};
use super::timers::TimerKind;
use crate::internal::encoded;

/// The protocol type of Kafka's consumers.
pub(super) const CONSUMER: Text = Text::from_static("consumer");
/// The estimated memory of a classic member in a consumer group, relative to its classic state.
const MEMORY_FACTOR: usize = 4;
/// The timeout argument for the session of a classic member, which uses its own timeout instead.
const IGNORED_FOR_CLASSIC_MEMBER: Duration = Duration::ZERO;

encoded! {
    /// The partitions of one topic in Kafka's consumer protocol.
    struct NamedPartitions {
        topic: Text,
        partitions: Vec<i32>,
    }
}

/// Decodes the topics and the owned partitions in a classic member's subscription.
fn subscription(member: &Member) -> Result<(Vec<Text>, Vec<NamedPartitions>), DecodeError> {
    let metadata =
        member.protocols.first().map(|(_, metadata)| metadata.clone()).unwrap_or_default();
    let mut reader = Reader::new(metadata, 0, false, &Limits::default());
    let version = reader.read::<i16>()?;
    let topics = reader.read::<Vec<Text>>()?;
    let _user_data = reader.read_nullable::<Bytes>()?;
    Ok((sorted_names(&topics), if version >= 1 { reader.read()? } else { Vec::new() }))
}

/// Decodes a classic member's assignment.
pub(super) fn assignment(member: &Member) -> Result<Vec<NamedPartitions>, DecodeError> {
    if member.assignment.is_empty() {
        return Ok(Vec::new());
    }
    let mut reader = Reader::new(member.assignment.clone(), 0, false, &Limits::default());
    reader.read::<i16>().and_then(|_version| reader.read())
}

impl AssignedGroup {
    /// Replaces the names of topics by their IDs, and omits unknown topics.
    fn with_topic_ids(&self, named: &[NamedPartitions]) -> Partitions {
        let known = named
            .iter()
            .filter_map(|topic| Some((self.topics.get(&topic.topic)?.id, &topic.partitions)));
        known.flat_map(|(id, partitions)| partitions.iter().map(move |at| (id, *at))).collect()
    }

    /// Encodes a member's assignment in the classic consumer protocol.
    pub(super) fn classic_assignment(&self, member: &AssignedMember) -> Bytes {
        let topics: Vec<_> = self
            .by_topic(member.assigned.keys())
            .into_iter()
            .filter(|topic| !topic.name.is_empty())
            .map(|topic| NamedPartitions { topic: topic.name, partitions: topic.partitions })
            .collect();

        // An assignment consists of its version, its topics and optional user data.
        let mut writer = Writer::new(0, false);
        writer.put(&0_i16);
        writer.put(&topics);
        writer.put_nullable(None::<&Bytes>);
        writer.into_bytes()
    }

    /// Returns the first protocol of a joining member that all other classic members support.
    fn common_protocol(&self, id: &Text, joining: &Member) -> Option<Text> {
        let others: Vec<&Member> = self
            .members
            .iter()
            .filter(|(other_id, _)| *other_id != id)
            .filter_map(|(_, member)| member.classic.as_ref())
            .collect();
        let is_common = |name: &&Text| {
            others
                .iter()
                .all(|other| other.protocols.iter().any(|(supported, _)| supported == *name))
        };
        joining.protocols.iter().map(|(name, _)| name).find(is_common).cloned()
    }

    /// Returns the ID of a joining classic member, and the ID of the entry that it replaces. The
    /// latter is empty for a new member.
    fn identify(
        &self,
        join: &JoinCommand,
        cx: &mut Context<'_>,
    ) -> Result<(Text, Text), ErrorCode> {
        let id = &join.request.member_id;
        let static_id = self.static_member(join.request.group_instance_id.as_ref());
        if id.is_empty() {
            return Ok((new_member_id(join, cx), static_id.unwrap_or_default()));
        }

        if static_id.is_some_and(|current| current != *id) {
            return Err(ErrorCode::FencedInstanceId);
        }
        if self.members.get(id).is_none_or(|member| member.classic.is_none()) {
            return Err(ErrorCode::UnknownMemberId);
        }
        Ok((id.clone(), id.clone()))
    }
}

impl Group {
    /// Returns the topics of the members that use the classic consumer protocol.
    pub(super) fn classic_topics(&self) -> Vec<Text> {
        let mut names: Vec<Text> = Vec::new();
        if self.protocol_type == Some(CONSUMER) {
            let subscriptions =
                self.members.values().filter_map(|member| subscription(member).ok());
            names.extend(subscriptions.flat_map(|(topics, _)| topics));
        }

        let migrated = self.assigned.iter().flat_map(|assigned| assigned.members.values());
        names.extend(
            migrated
                .filter(|member| member.classic.is_some())
                .flat_map(|member| member.names.clone()),
        );
        sorted_names(&names)
    }

    /// Moves the classic members into a new consumer group, with the partitions that they can own.
    pub(super) fn migrate_members(
        &mut self,
        consumer_group: &mut AssignedGroup,
        cx: &mut Context<'_>,
    ) -> Result<(), ErrorCode> {
        let is_convertible = self.protocol_type == Some(CONSUMER)
            && self
                .members
                .values()
                .all(|member| subscription(member).is_ok() && assignment(member).is_ok());
        if !self.members.is_empty() && !is_convertible {
            return Err(ErrorCode::GroupIdNotFound);
        }

        for id in self.ids() {
            let Some(classic) = self.take_member(&id, ErrorCode::RebalanceInProgress, cx) else {
                continue;
            };

            // During a rebalance, a member can still own partitions outside its assignment. If two
            // members claim a partition, the first one gets it.
            let (names, owned) = subscription(&classic).unwrap_or_default();
            let mut target =
                consumer_group.with_topic_ids(&assignment(&classic).unwrap_or_default());
            target.extend(consumer_group.with_topic_ids(&owned));
            target.retain(|partition| !consumer_group.owned.contains(partition));

            let member = AssignedMember {
                instance: classic.instance.clone(),
                client: classic.client.clone(),
                rebalance_timeout: classic.rebalance_timeout,
                epoch: consumer_group.epoch,
                names,
                assigned: target
                    .iter()
                    .map(|partition| (*partition, consumer_group.epoch))
                    .collect(),
                target,
                classic: Some(classic),
                ..AssignedMember::default()
            };
            consumer_group.insert(&id, member);
            consumer_group.restart_session_timer(&self.id, &id, IGNORED_FOR_CLASSIC_MEMBER, cx);
        }

        // The classic state is unused from now on. `close` cancels its timers and pending joins.
        self.close(cx);
        self.statics.clear();
        self.state = GroupState::Empty;
        self.leader = None;
        Ok(())
    }

    /// Converts a consumer group with only classic members back, and starts a classic rebalance.
    pub(super) fn downgrade(&mut self, cx: &mut Context<'_>) {
        let Some(mut assigned) = self.assigned.take() else { return };
        for id in assigned.members.keys().cloned().collect::<Vec<_>>() {
            let Some(member) = assigned.remove(&self.id, &id, cx) else { continue };
            let assignment = assigned.classic_assignment(&member);
            let Some(classic) = member.classic else { continue };
            self.insert(
                &id,
                Member { assignment, is_new: false, knows_id: true, synced: true, ..classic },
            );
            self.restart_session_timer(&id, None, cx);
        }

        assigned.members_to_store.iter().for_each(|id| self.stored.mark(id));
        if !self.members.is_empty() {
            self.protocol_type = Some(CONSUMER);
            self.rebalance(cx);
        }
    }

    /// Handles the JoinGroup request of a classic client in a consumer group (KIP-848). It has the
    /// effect of a heartbeat of the new protocol, and is answered at once.
    pub(super) fn join_assigned(
        &mut self,
        join: &JoinCommand,
        cx: &mut Context<'_>,
    ) -> Result<JoinGroupResponse, ErrorCode> {
        let request = &join.request;
        let classic = Member::new(join);
        let assigned = self
            .assigned
            .as_deref_mut()
            .filter(|assigned| !assigned.is_share && request.protocol_type == CONSUMER);
        let assigned = assigned.ok_or(ErrorCode::InconsistentGroupProtocol)?;
        let (names, owned) =
            subscription(&classic).map_err(|_| ErrorCode::InconsistentGroupProtocol)?;

        // All classic members need a common protocol, because the group can be converted back.
        let protocol = assigned
            .common_protocol(&request.member_id, &classic)
            .ok_or(ErrorCode::InconsistentGroupProtocol)?;
        // A static member can return under a new ID. For a new member, `previous_id` is empty.
        let (id, previous_id) = assigned.identify(join, cx)?;

        let old_classic =
            assigned.members.get(&previous_id).and_then(|member| member.classic.as_ref());
        let old_bytes = old_classic.map_or(0, Member::memory_bytes);
        let added_bytes = MEMORY_FACTOR * classic.memory_bytes().saturating_sub(old_bytes);
        let is_new = old_classic.is_none();
        let has_room = cx.can_grow(assigned.memory_bytes(), added_bytes)
            && (!is_new || cx.can_assign_another(assigned.members.len()));
        if !has_room {
            return Err(ErrorCode::GroupMaxSizeReached);
        }

        // A member that rejoins keeps its epoch and its partitions.
        let old = assigned.remove(&self.id, &previous_id, cx);
        let needs_new_epoch =
            old.as_ref().is_none_or(|old| old.names != names || old.classic.is_none());
        let member = AssignedMember {
            instance: classic.instance.clone(),
            client: classic.client.clone(),
            rebalance_timeout: classic.rebalance_timeout,
            names,
            regex: Text::default(),
            matches: Vec::new(),
            classic: Some(classic),
            ..old.unwrap_or_default()
        };
        assigned.insert(&id, member);

        if needs_new_epoch {
            assigned.start_next_epoch();
        }
        let reported = assigned.with_topic_ids(&owned);
        assigned.reconcile(&self.id, &id, Some(&reported), cx);
        assigned.restart_session_timer(&self.id, &id, IGNORED_FOR_CLASSIC_MEMBER, cx);
        // A classic member confirms a revocation by joining again, for which it has limited time.
        if assigned.members.get(&id).is_some_and(|member| !member.revoking.is_empty()) {
            assigned.await_rejoin(&self.id, &id, cx);
        }

        // Name no leader, because the coordinator assigns the partitions. The member then acts as a
        // follower, and fetches its assignment with SyncGroup.
        Ok(JoinGroupResponse {
            generation_id: self.generation,
            protocol_type: Some(CONSUMER),
            protocol_name: Some(protocol),
            member_id: id,
            ..Default::default()
        })
    }

    /// Checks a classic member of a consumer group, and extends its session.
    fn classic_member(
        &mut self,
        id: &Text,
        generation: i32,
        cx: &mut Context<'_>,
    ) -> Result<(&AssignedGroup, &AssignedMember), ErrorCode> {
        let assigned = self.assigned.as_deref_mut().ok_or(ErrorCode::UnknownMemberId)?;
        if assigned.members.get(id).is_none_or(|member| member.classic.is_none()) {
            return Err(ErrorCode::UnknownMemberId);
        } else if generation != self.generation {
            return Err(ErrorCode::IllegalGeneration);
        }
        assigned.restart_session_timer(&self.id, id, IGNORED_FOR_CLASSIC_MEMBER, cx);
        Ok((assigned, assigned.members.get(id).ok_or(ErrorCode::UnknownMemberId)?))
    }

    pub(super) fn sync_assigned(
        &mut self,
        request: &SyncGroupRequest,
        cx: &mut Context<'_>,
    ) -> Result<SyncGroupResponse, ErrorCode> {
        let (assigned, member) =
            self.classic_member(&request.member_id, request.generation_id, cx)?;
        Ok(SyncGroupResponse {
            protocol_type: request.protocol_type.clone(),
            protocol_name: request.protocol_name.clone(),
            assignment: assigned.classic_assignment(member),
            ..Default::default()
        })
    }

    /// Handles a classic Heartbeat. The member must rejoin if its assignment can change.
    pub(super) fn heartbeat_assigned(
        &mut self,
        request: &HeartbeatRequest,
        cx: &mut Context<'_>,
    ) -> Result<(), ErrorCode> {
        let (assigned, member) =
            self.classic_member(&request.member_id, request.generation_id, cx)?;
        let must_revoke = !member.revoking.is_empty()
            || member.assigned.keys().any(|partition| !member.target.contains(partition));
        let has_free_target =
            member.target.iter().any(|partition| !assigned.owned.contains(partition));
        if !must_revoke && !has_free_target {
            return Ok(());
        }

        if let Some(assigned) = &mut self.assigned {
            assigned.await_rejoin(&self.id, &request.member_id, cx);
        }
        Err(ErrorCode::RebalanceInProgress)
    }

    /// Handles one member of a classic LeaveGroup request, which tools also send for others.
    pub(super) fn leave_assigned(
        &mut self,
        id: &Text,
        instance: Option<&Text>,
        cx: &mut Context<'_>,
    ) -> Result<(), ErrorCode> {
        let assigned = self
            .assigned
            .as_ref()
            .filter(|assigned| !assigned.is_share)
            .ok_or(ErrorCode::UnknownMemberId)?;

        // An instance ID selects the member. A member ID is then optional, but must match.
        let id = match assigned.static_member(instance) {
            Some(current) if !id.is_empty() && current != *id => {
                return Err(ErrorCode::FencedInstanceId);
            }
            Some(current) => current,
            None if instance.is_none() && assigned.members.contains_key(id) => id.clone(),
            None => return Err(ErrorCode::UnknownMemberId),
        };
        self.remove_assigned(&id, cx);
        Ok(())
    }
}

impl AssignedGroup {
    /// Limits the time in which a classic member must rejoin.
    fn await_rejoin(&mut self, group: &Text, id: &Text, cx: &mut Context<'_>) {
        if let Some(member) = self.members.get_mut(id) {
            let at = cx.now.instant + member.rebalance_timeout;
            cx.timers.set_no_later_than(
                &mut member.revocation,
                at,
                group,
                &TimerKind::Revocation(id.detached()),
            );
        }
    }
}
