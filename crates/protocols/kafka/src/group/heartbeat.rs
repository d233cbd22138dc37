//! ConsumerGroupHeartbeat and ShareGroupHeartbeat: members join, report their state, get their
//! assignments and leave.

use std::time::Duration;

use broker_api::{Effects, Now};
use bytes::Bytes;
use kafka_codec::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, ShareGroupHeartbeatResponse,
    consumer_group_heartbeat_response, share_group_heartbeat_response,
};
use kafka_codec::{AnyRequest, ErrorCode, Message, Text};

use super::GroupCoordinator;
use super::assigned::{
    ABSENT_EPOCH, AssignedGroup, AssignedMember, MEMBER_BYTES, NAME_BYTES, PARTITION_BYTES,
    sorted_names,
};
use super::assignor::{self, Partitions};
use super::command::ClientIdentity;
use super::context::Context;
use super::limits::{GROUP_ID_BYTES_MAX, INSTANCE_ID_BYTES_MAX, PROTOCOL_BYTES_MAX};
use super::state::{Group, GroupState};
use super::timers::TimerKind;
use crate::internal::{Lookup, Resolution};
use crate::share_session::NAME_BYTES_MAX;

/// The member epochs with which a member joins and leaves.
const JOIN_EPOCH: i32 = 0;
const LEAVE_EPOCH: i32 = -1;
/// The interval at which the matches of a regular expression are searched again.
const REGEX_INTERVAL: Duration = Duration::from_secs(9);
/// The heartbeat interval while members wait for each other, which shortens a rebalance.
const RECONCILING_INTERVAL: Duration = Duration::from_millis(500);

/// A heartbeat of either kind. A share member sets a subset of the fields.
#[derive(Debug)]
pub(super) struct Heartbeat {
    request: ConsumerGroupHeartbeatRequest,
    is_share: bool,
}

impl Heartbeat {
    /// Returns `None` if the request is no heartbeat.
    pub(super) fn of(request: &AnyRequest) -> Option<Self> {
        if let AnyRequest::ConsumerGroupHeartbeat(request) = request {
            return Some(Self { request: request.clone(), is_share: false });
        }
        let AnyRequest::ShareGroupHeartbeat(request) = request else { return None };
        let request = ConsumerGroupHeartbeatRequest {
            group_id: request.group_id.clone(),
            member_id: request.member_id.clone(),
            member_epoch: request.member_epoch,
            rack_id: request.rack_id.clone(),
            subscribed_topic_names: request.subscribed_topic_names.clone(),
            ..Default::default()
        };
        Some(Self { request, is_share: true })
    }

    /// Validates the fields that do not depend on the group's state.
    fn check(&self, version: i16) -> Result<(), ErrorCode> {
        let request = &self.request;
        let (group_max, epoch_min) = if self.is_share {
            (NAME_BYTES_MAX, LEAVE_EPOCH)
        } else {
            (GROUP_ID_BYTES_MAX, ABSENT_EPOCH)
        };
        let has_subscription =
            request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some();
        let is_valid = (1..=group_max).contains(&request.group_id.len())
            && request.member_id.len() <= NAME_BYTES_MAX
            && (!request.member_id.is_empty()
                || (version == 0 && request.member_epoch == JOIN_EPOCH))
            && request
                .instance_id
                .as_ref()
                .is_none_or(|id| (1..=INSTANCE_ID_BYTES_MAX).contains(&id.len()))
            && request.rack_id.as_ref().is_none_or(|id| id.len() <= PROTOCOL_BYTES_MAX)
            && request.member_epoch >= epoch_min
            && (request.member_epoch != ABSENT_EPOCH || request.instance_id.is_some())
            && (request.member_epoch != JOIN_EPOCH
                || (has_subscription && (self.is_share || request.rebalance_timeout_ms >= 0)));
        match request.server_assignor.as_deref() {
            _ if !is_valid => Err(ErrorCode::InvalidRequest),
            None | Some(assignor::UNIFORM | assignor::RANGE) => Ok(()),
            Some(_) => Err(ErrorCode::UnsupportedAssignor),
        }
    }

    fn reported(&self) -> Option<Partitions> {
        let topics = self.request.topic_partitions.as_ref()?.iter();
        Some(
            topics
                .flat_map(|topic| topic.partitions.iter().map(|at| (topic.topic_id, *at)))
                .collect(),
        )
    }

    /// Applies the fields that the request sets. Returns `true` if they affect the assignment.
    fn update(
        &self,
        member: &mut AssignedMember,
        resolution: &Resolution,
        cx: &Context<'_>,
    ) -> bool {
        fn replace<T: PartialEq>(field: &mut T, new: Option<T>) -> bool {
            new.filter(|new| new != field).map(|new| *field = new).is_some()
        }
        let request = &self.request;
        replace(&mut member.rack, request.rack_id.as_ref().map(|rack| Some(rack.detached())));
        replace(
            &mut member.rebalance_timeout,
            u64::try_from(request.rebalance_timeout_ms).ok().map(Duration::from_millis),
        );
        let mut has_changed =
            replace(&mut member.names, request.subscribed_topic_names.as_deref().map(sorted_names));
        has_changed |= replace(
            &mut member.assignor,
            request.server_assignor.as_ref().map(|name| Some(name.detached())),
        );
        has_changed |=
            replace(&mut member.regex, request.subscribed_topic_regex.as_ref().map(Text::detached));
        if resolution.has_matches || member.regex.is_empty() {
            has_changed |= replace(&mut member.matches, Some(sorted_names(&resolution.matches)));
            member.matched_at = Some(cx.now.instant);
        }
        has_changed
    }
}

/// The timeouts of a group's members.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    pub(super) session_timeout: Duration,
    pub(super) heartbeat_interval: Duration,
}

impl GroupCoordinator {
    /// Returns the topics that the session must look up for a heartbeat.
    pub(super) fn lookup(&self, Heartbeat { request, .. }: &Heartbeat, now: Now) -> Lookup {
        if request.member_epoch < JOIN_EPOCH {
            return Lookup::default();
        }
        let group = self.groups.get(&request.group_id);
        let member =
            group.and_then(|group| group.assigned.as_ref()?.members.get(&request.member_id));
        let is_stale = |member: &&AssignedMember| {
            member.matched_at.is_none_or(|at| at + REGEX_INTERVAL <= now.instant)
        };
        Lookup {
            names: request
                .subscribed_topic_names
                .clone()
                .or_else(|| Some(member?.names.clone()))
                .unwrap_or_default(),
            others: group.map(Group::classic_topics).unwrap_or_default(),
            regex: request
                .subscribed_topic_regex
                .clone()
                .or_else(|| Some(member.filter(is_stale)?.regex.clone()))
                .unwrap_or_default(),
        }
    }

    /// Executes a heartbeat whose topics are looked up, and returns its response.
    pub(super) fn heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        client: &ClientIdentity,
        version: i16,
        resolution: &Resolution,
        now: Now,
        out: &mut Effects,
    ) -> Bytes {
        let id = &heartbeat.request.group_id;
        let is_join = heartbeat.request.member_epoch == JOIN_EPOCH;
        let timing = self.timing(id, heartbeat.is_share);
        let result = heartbeat.check(version).and_then(|()| {
            if is_join && !heartbeat.is_share && !self.allows_consumer_protocol() {
                return Err(ErrorCode::UnsupportedVersion);
            }
            if is_join && !self.create(id, now) {
                return Err(ErrorCode::GroupMaxSizeReached);
            }
            // This error makes the member of an expired group join again.
            self.with_group(id, now, out, |group, cx| {
                group.assigned_heartbeat(heartbeat, client, resolution, timing, cx)
            })
            .unwrap_or(Err(ErrorCode::UnknownMemberId))
        });
        let failed = |code: ErrorCode| ConsumerGroupHeartbeatResponse {
            error_code: code.number(),
            ..Default::default()
        };
        let response = result.unwrap_or_else(failed);
        if !heartbeat.is_share {
            return response.encode(version);
        }
        let topic = |assigned: consumer_group_heartbeat_response::TopicPartitions| {
            share_group_heartbeat_response::TopicPartitions {
                topic_id: assigned.topic_id,
                partitions: assigned.partitions,
            }
        };
        let assignment =
            response.assignment.map(|assignment| share_group_heartbeat_response::Assignment {
                topic_partitions: assignment.topic_partitions.into_iter().map(topic).collect(),
            });
        let ConsumerGroupHeartbeatResponse {
            error_code,
            member_id,
            member_epoch,
            heartbeat_interval_ms,
            ..
        } = response;
        ShareGroupHeartbeatResponse {
            error_code,
            member_id,
            member_epoch,
            heartbeat_interval_ms,
            assignment,
            ..Default::default()
        }
        .encode(version)
    }
}

impl Group {
    pub(super) fn is_share(&self) -> bool {
        self.assigned.as_ref().is_some_and(|assigned| assigned.is_share)
    }

    pub(super) fn has_assigned_members(&self) -> bool {
        self.assigned.as_ref().is_some_and(|assigned| !assigned.members.is_empty())
    }

    /// Makes this a share group or a consumer group, unless it is in use as something else.
    pub(super) fn convert(
        &mut self,
        is_share: bool,
        resolution: &Resolution,
        cx: &mut Context<'_>,
    ) -> Result<(), ErrorCode> {
        match &self.assigned {
            Some(assigned) if assigned.is_share == is_share => return Ok(()),
            Some(_) => return Err(ErrorCode::GroupIdNotFound),
            None if is_share && (self.state != GroupState::Empty || !self.offsets.is_empty()) => {
                return Err(ErrorCode::GroupIdNotFound);
            }
            None => {}
        }
        let mut assigned =
            AssignedGroup { is_share, epoch: self.generation, ..AssignedGroup::default() };
        assigned.update_topics(&resolution.topics);
        self.migrate_members(&mut assigned, cx)?;
        self.generation = self.generation.max(1);
        self.assigned = Some(Box::new(assigned));
        Ok(())
    }

    fn assigned_heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        client: &ClientIdentity,
        resolution: &Resolution,
        timing: Timing,
        cx: &mut Context<'_>,
    ) -> Result<ConsumerGroupHeartbeatResponse, ErrorCode> {
        let request = &heartbeat.request;
        let reported = heartbeat.reported();
        let id = if request.member_id.is_empty() {
            Text::from(cx.random.uuid())
        } else {
            request.member_id.clone()
        };
        let mut response = ConsumerGroupHeartbeatResponse {
            member_id: Some(id.clone()),
            member_epoch: request.member_epoch,
            ..Default::default()
        };
        self.check_growth(heartbeat, resolution, cx)?;
        if request.member_epoch == JOIN_EPOCH {
            self.convert(heartbeat.is_share, resolution, cx)?;
        }
        let assigned =
            self.assigned.as_deref_mut().filter(|assigned| assigned.is_share == heartbeat.is_share);
        let assigned = assigned.ok_or(ErrorCode::UnknownMemberId)?;
        let group = &self.id;
        let mut has_changed = match request.member_epoch {
            JOIN_EPOCH => assigned.admit(group, &id, request.instance_id.as_ref(), client, cx)?,
            _ => assigned.check_member(request, reported.as_ref()).map(|()| false)?,
        };
        if request.member_epoch == LEAVE_EPOCH {
            self.remove_assigned(&id, cx);
            return Ok(response);
        }
        assigned.touch(group, &id, timing.session_timeout, cx);
        assigned.changed.push(id.clone());
        let member = assigned.members.get_mut(&id).ok_or(ErrorCode::UnknownMemberId)?;
        member.client.conn = client.conn;
        if request.member_epoch == ABSENT_EPOCH {
            // The member keeps its partitions until its session ends.
            member.epoch = ABSENT_EPOCH;
            for partition in std::mem::take(&mut member.revoking).keys() {
                assigned.owned.remove(partition);
            }
            cx.timers.clear(&mut member.revocation, group, &TimerKind::Revocation(id.clone()));
            return Ok(response);
        }
        let has_missed_response = request.member_epoch != member.epoch;
        has_changed |= heartbeat.update(member, resolution, cx);
        if assigned.update_topics(&resolution.topics) || has_changed {
            assigned.advance();
        }
        // A client sends all fields again after an error, so it may have missed an assignment.
        let is_sent = assigned.reconcile(group, &id, reported.as_ref(), cx)
            || has_missed_response
            || request.member_epoch == JOIN_EPOCH
            || request.subscribed_topic_names.is_some()
            || request.rebalance_timeout_ms >= 0;
        let member = assigned.members.get(&id).ok_or(ErrorCode::UnknownMemberId)?;
        let topic = |(topic_id, _, partitions)| {
            consumer_group_heartbeat_response::TopicPartitions { topic_id, partitions }
        };
        response.assignment = is_sent.then(|| consumer_group_heartbeat_response::Assignment {
            topic_partitions: assigned
                .by_topic(member.assigned.keys())
                .into_iter()
                .map(topic)
                .collect(),
        });
        let interval = if assigned.is_stable() {
            timing.heartbeat_interval
        } else {
            timing.heartbeat_interval.min(RECONCILING_INTERVAL)
        };
        response.heartbeat_interval_ms = i32::try_from(interval.as_millis()).unwrap_or(i32::MAX);
        response.member_epoch = member.epoch;
        Ok(response)
    }

    /// Checks that the memory limits leave room for what a heartbeat adds.
    fn check_growth(
        &self,
        Heartbeat { request, .. }: &Heartbeat,
        resolution: &Resolution,
        cx: &Context<'_>,
    ) -> Result<(), ErrorCode> {
        let assigned = self.assigned.as_deref();
        let member = assigned.and_then(|assigned| assigned.members.get(&request.member_id));
        let names = request.subscribed_topic_names.iter().flatten().chain(&resolution.matches);
        let names: usize = names.map(|name| NAME_BYTES + name.len()).sum();
        let is_new =
            |name: &Text| assigned.is_none_or(|assigned| !assigned.topics.contains_key(name));
        let topics = resolution.topics.iter().filter(|topic| is_new(&topic.name));
        let partitions: usize = topics.map(|topic| topic.partitions.unsigned_abs() as usize).sum();
        let grown = (MEMBER_BYTES + names)
            .saturating_sub(member.map_or(0, AssignedMember::memory_bytes))
            + partitions * PARTITION_BYTES;
        let bytes = assigned.map_or(0, AssignedGroup::memory_bytes);
        match request.member_epoch >= JOIN_EPOCH && !cx.can_grow(bytes, grown) {
            true => Err(ErrorCode::GroupMaxSizeReached),
            false => Ok(()),
        }
    }

    /// Removes a member, and turns the group into a classic one if only classic members remain.
    pub(super) fn remove_assigned(&mut self, id: &Text, cx: &mut Context<'_>) {
        let Some(assigned) = &mut self.assigned else { return };
        assigned.remove(&self.id, id, cx);
        assigned.advance();
        if assigned.members.is_empty() {
            self.empty_since_ms = cx.now.unix_ms;
        } else if assigned.members.values().all(|member| member.classic.is_some()) {
            self.downgrade(cx);
        }
    }

    /// Handles a session or revocation timer of a member. Returns `false` for any other timer.
    pub(super) fn on_assigned_timer(&mut self, due: &TimerKind, cx: &mut Context<'_>) -> bool {
        let (TimerKind::Session(id) | TimerKind::Revocation(id)) = due else { return false };
        let Some(member) = self.assigned.as_mut().and_then(|assigned| assigned.members.get_mut(id))
        else {
            return false;
        };
        let timer = if matches!(due, TimerKind::Session(_)) {
            &mut member.session
        } else {
            &mut member.revocation
        };
        if cx.timers.fire(timer, cx.now.instant, &self.id, due) {
            self.remove_assigned(id, cx);
        }
        true
    }
}

impl AssignedGroup {
    /// Admits a member that joins. Returns `true` if it is new to the group.
    fn admit(
        &mut self,
        group: &Text,
        id: &Text,
        instance: Option<&Text>,
        client: &ClientIdentity,
        cx: &mut Context<'_>,
    ) -> Result<bool, ErrorCode> {
        let previous = self.static_member(instance).unwrap_or_else(|| id.clone());
        let is_present =
            |member: &AssignedMember| member.epoch != ABSENT_EPOCH && member.classic.is_none();
        if previous != *id
            && (self.members.contains_key(id)
                || self.members.get(&previous).is_some_and(is_present))
        {
            return Err(ErrorCode::UnreleasedInstanceId);
        }
        let old = self.remove(group, &previous, cx);
        let is_full = || {
            let max = usize::try_from(cx.settings.number("group.share.max.size")).unwrap_or(0);
            !cx.can_assign_another(self.members.len())
                || (self.is_share && self.members.len() >= max)
        };
        if old.is_none() && is_full() {
            return Err(ErrorCode::GroupMaxSizeReached);
        }
        let is_new = old.is_none();
        let client = client.detached();
        let instance = instance.map(Text::detached);
        // A member that joins again has given up its partitions, but it keeps its target.
        let (assigned, revoking) = Default::default();
        self.insert(
            id,
            AssignedMember {
                instance,
                client,
                epoch: JOIN_EPOCH,
                assigned,
                revoking,
                classic: None,
                ..old.unwrap_or_default()
            },
        );
        Ok(is_new)
    }

    /// Checks the identity and the epoch of a member that does not join.
    fn check_member(
        &self,
        request: &ConsumerGroupHeartbeatRequest,
        reported: Option<&Partitions>,
    ) -> Result<(), ErrorCode> {
        let Some(member) =
            self.members.get(&request.member_id).filter(|member| member.classic.is_none())
        else {
            let is_replaced = self.static_member(request.instance_id.as_ref()).is_some();
            return Err(if is_replaced {
                ErrorCode::FencedInstanceId
            } else {
                ErrorCode::UnknownMemberId
            });
        };
        // The member may have missed the response that raised its epoch.
        let owns_no_other = || {
            self.is_share
                || reported
                    .is_some_and(|owned| owned.iter().all(|at| member.assigned.contains_key(at)))
        };
        let epoch = request.member_epoch;
        match epoch < JOIN_EPOCH
            || epoch == member.epoch
            || (epoch == member.previous_epoch && member.epoch > 0 && owns_no_other())
        {
            true => Ok(()),
            false => Err(ErrorCode::FencedMemberEpoch),
        }
    }
}
