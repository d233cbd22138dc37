//! JoinGroup: admits members, assigns member IDs and decides whether to rebalance.
//!
//! Static members and clients that use old versions join immediately with a new member ID. Other
//! clients first receive their ID with `MEMBER_ID_REQUIRED` and must join again (KIP-394), so that
//! a lost response does not leave an orphaned member in the group.
//!
//! A request is *parked* while it waits for other members before it gets its response.

use kafka_codec::messages::join_group_response::JoinGroupResponseMember;
use kafka_codec::messages::{JoinGroupRequest, JoinGroupResponse};
use kafka_codec::{ErrorCode, Text};

use super::context::{Context, ReplyTo};
use super::limits::{
    INSTANCE_ID_BYTES_MAX, MEMBER_ID_PREFIX_BYTES_MAX, NEW_MEMBER_JOIN_MAX, PROTOCOL_BYTES_MAX,
    PROTOCOLS_MAX,
};
use super::member::{JoinCommand, Member, ParkedRequest};
use super::state::{Group, GroupState, PENDING_BYTES};

/// The first version in which a new member receives its ID before it joins (KIP-394).
const FIRST_WITH_REQUIRED_ID: i16 = 4;
/// The first version in which a leader can be told to skip the assignment (KIP-814).
const FIRST_WITH_SKIPPED_ASSIGNMENT: i16 = 9;

/// Validates the fields of a request that do not depend on the group's state.
pub(super) fn check(
    request: &JoinGroupRequest,
    settings: &crate::Settings,
) -> Result<(), ErrorCode> {
    let min_ms = settings.number("group.min.session.timeout.ms");
    let allowed = min_ms..=settings.number("group.max.session.timeout.ms");
    if !allowed.contains(&i64::from(request.session_timeout_ms)) {
        return Err(ErrorCode::InvalidSessionTimeout);
    }

    let is_valid_instance = request
        .group_instance_id
        .as_ref()
        .is_none_or(|id| (1..=INSTANCE_ID_BYTES_MAX).contains(&id.len()));
    let names = request.protocols.iter().map(|protocol| &protocol.name);
    let longest = names.chain([&request.protocol_type]).map(Text::len).max().unwrap_or(0);
    if !is_valid_instance || longest > PROTOCOL_BYTES_MAX || request.protocols.len() > PROTOCOLS_MAX
    {
        return Err(ErrorCode::InvalidRequest);
    }
    Ok(())
}

/// Builds a JoinGroup error response.
pub(super) fn error_response(code: ErrorCode, member_id: Text) -> JoinGroupResponse {
    JoinGroupResponse { error_code: code.number(), member_id, ..Default::default() }
}

impl Group {
    /// Handles a JoinGroup request that passed [`check`].
    pub(super) fn join(&mut self, join: &JoinCommand, cx: &mut Context<'_>) {
        if let Err(code) = self.try_join(join, cx) {
            cx.respond(join.waiter, &error_response(code, join.request.member_id.clone()));
        }
    }

    /// Handles JoinGroup. With `Ok`, the request has been answered or parked, so the caller
    /// responds only to an error.
    fn try_join(&mut self, join: &JoinCommand, cx: &mut Context<'_>) -> Result<(), ErrorCode> {
        let request = &join.request;
        // In these groups the coordinator assigns the partitions, so there is no join phase.
        if self.is_share() || self.has_assigned_members() {
            let response = self.join_assigned(join, cx)?;
            cx.respond(join.waiter, &response);
            return Ok(());
        }

        // An empty consumer group becomes a classic one.
        self.assigned = None;
        if !self.supports(request) {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }

        if request.member_id.is_empty() {
            return self.join_without_id(join, cx);
        }

        // A pending member got its ID from an earlier JoinGroup request, and now joins with it.
        let instance = request.group_instance_id.as_ref();
        if instance.is_none() && self.pending.contains_key(&request.member_id) {
            return self.join_as(&request.member_id.detached(), join, cx);
        }
        self.check_member(&request.member_id, instance)?;
        self.rejoin(join, cx)
    }

    /// Handles a client that has no member ID: a new member, or a static one that has restarted.
    fn join_without_id(
        &mut self,
        join: &JoinCommand,
        cx: &mut Context<'_>,
    ) -> Result<(), ErrorCode> {
        let instance = join.request.group_instance_id.as_ref();
        let current = instance.and_then(|instance| self.statics.get(instance)).cloned();
        if let Some(current) = current {
            return self.replace_static_member(&current, join, cx);
        }

        if self.members.len() + self.pending.len() >= cx.limits().max_group_members {
            model::reached_limits::report("members per consumer group");
            return Err(ErrorCode::GroupMaxSizeReached);
        }
        let id = new_member_id(join, cx);
        if instance.is_none() && join.waiter.version >= FIRST_WITH_REQUIRED_ID {
            return self.require_member_id(id, join, cx);
        }
        self.join_as(&id, join, cx)
    }

    /// Returns `true` if the request's protocols are compatible with the group. The first member
    /// can use any protocol. Later members need the group's protocol type and at least one protocol
    /// that all members support.
    fn supports(&self, request: &JoinGroupRequest) -> bool {
        if self.state == GroupState::Empty {
            return !request.protocol_type.is_empty() && !request.protocols.is_empty();
        }
        let members = self.members.len();
        self.protocol_type.as_ref().is_none_or(|ours| *ours == request.protocol_type)
            && request
                .protocols
                .iter()
                .any(|protocol| self.support_count(&protocol.name) == members)
    }

    /// Sends a new member its ID, with which it must join again within its session timeout.
    fn require_member_id(
        &mut self,
        id: Text,
        join: &JoinCommand,
        cx: &mut Context<'_>,
    ) -> Result<(), ErrorCode> {
        if cx.available_bytes < PENDING_BYTES {
            return Err(ErrorCode::GroupMaxSizeReached);
        }
        let wait = Member::new(join).session_timeout;
        self.add_pending(&id, join.waiter.from.conn, wait, cx);
        cx.respond(join.waiter, &error_response(ErrorCode::MemberIdRequired, id));
        Ok(())
    }

    /// Adds a new member with the given ID.
    fn join_as(
        &mut self,
        id: &Text,
        join: &JoinCommand,
        cx: &mut Context<'_>,
    ) -> Result<(), ErrorCode> {
        let mut member = Member::new(join);
        member.knows_id = !join.request.member_id.is_empty();
        self.check_capacity(member.memory_bytes(), 0, cx)?;

        self.drop_pending(id, cx);
        if self.members.is_empty() {
            self.protocol_type = Some(join.request.protocol_type.detached());
        }
        self.insert(id, member);

        // Hold the request until the join phase completes, and start the member's session timer.
        self.park(id, ParkedRequest::Join(join.waiter), cx);
        self.restart_session_timer(id, Some(NEW_MEMBER_JOIN_MAX), cx);
        self.rebalance(cx);
        Ok(())
    }

    /// Checks that the memory of a member can change from `old` to `new` bytes.
    fn check_capacity(&self, new: usize, old: usize, cx: &Context<'_>) -> Result<(), ErrorCode> {
        let grown = new.saturating_sub(old);
        if !cx.can_grow(self.member_bytes(), grown) {
            return Err(ErrorCode::GroupMaxSizeReached);
        }
        Ok(())
    }

    /// Handles a JoinGroup request of an existing member.
    fn rejoin(&mut self, join: &JoinCommand, cx: &mut Context<'_>) -> Result<(), ErrorCode> {
        let id = join.request.member_id.clone();
        let Some(member) = self.members.get(&id) else { return Err(ErrorCode::UnknownMemberId) };
        let has_same_protocols = member.matches(&join.request.protocols);
        let needs_rebalance = match self.state {
            GroupState::Empty => return Err(ErrorCode::UnknownMemberId),
            GroupState::Preparing => true,
            // The member may have missed the response to its previous join.
            GroupState::Completing => !has_same_protocols,
            // A rejoining leader requests a new assignment. A follower only needs the current
            // generation.
            GroupState::Stable => !has_same_protocols || self.leader.as_ref() == Some(&id),
        };
        if !needs_rebalance {
            self.restart_session_timer(&id, None, cx);
            cx.respond(join.waiter, &self.join_response(&id, self.member_list(&id)));
            return Ok(());
        }

        // The copy only measures the memory, so that a rejected request changes nothing.
        let mut updated = Member::new(join);
        updated.assignment = member.assignment.clone();
        self.check_capacity(updated.memory_bytes(), member.memory_bytes(), cx)?;
        self.update_member(&id, |member| {
            member.update(join);
            // The member sent its ID, so it has received it.
            member.is_new = false;
            member.knows_id = true;
        });

        // The response is sent when the join phase of the rebalance ends.
        self.park(&id, ParkedRequest::Join(join.waiter), cx);
        self.restart_session_timer(&id, None, cx);
        self.rebalance(cx);
        Ok(())
    }

    /// Handles a static member that rejoins without its member ID. The member keeps its assignment
    /// under a new ID, and the old ID is fenced (KIP-345).
    fn replace_static_member(
        &mut self,
        old_id: &Text,
        join: &JoinCommand,
        cx: &mut Context<'_>,
    ) -> Result<(), ErrorCode> {
        let Some(old_member) = self.members.get(old_id) else {
            return Err(ErrorCode::UnknownMemberId);
        };
        let mut member = Member::new(join);
        member.assignment = old_member.assignment.clone();
        member.is_new = old_member.is_new;
        member.synced = old_member.synced;
        self.check_capacity(member.memory_bytes(), old_member.memory_bytes(), cx)?;

        let new_id = new_member_id(join, cx);
        // Remove the old entry. A request that it has parked fails with this code.
        self.take_member(old_id, ErrorCode::FencedInstanceId, cx);
        let leader_before = self.leader.clone();
        if self.leader.as_ref() == Some(old_id) {
            self.leader = Some(new_id.clone());
        }
        self.insert(&new_id, member);

        // Respond without a rebalance if the selected protocol stays the same, because the
        // assignments are then still valid.
        if self.state == GroupState::Stable && self.select_protocol() == self.protocol {
            self.restart_session_timer(&new_id, None, cx);
            if let Some(member) = self.members.get_mut(&new_id) {
                member.knows_id = true;
                member.is_new = false;
            }
            cx.respond(
                join.waiter,
                &self.replacement_response(&new_id, leader_before, join.waiter),
            );
            return Ok(());
        }

        self.park(&new_id, ParkedRequest::Join(join.waiter), cx);
        let is_new = self.members.get(&new_id).is_some_and(|member| member.is_new);
        // A new member gets a fixed time instead of its own session timeout.
        self.restart_session_timer(&new_id, is_new.then_some(NEW_MEMBER_JOIN_MAX), cx);
        self.rebalance(cx);
        Ok(())
    }

    /// Builds the response to a static member that keeps its assignment. A leader must not compute
    /// a new assignment, so in versions without `skip_assignment` the response names its old member
    /// ID as the leader.
    fn replacement_response(
        &self,
        id: &Text,
        leader_before: Option<Text>,
        waiter: ReplyTo,
    ) -> JoinGroupResponse {
        if waiter.version >= FIRST_WITH_SKIPPED_ASSIGNMENT {
            let leads = self.leader.as_ref() == Some(id);
            return JoinGroupResponse {
                skip_assignment: leads,
                ..self.join_response(id, self.member_list(id))
            };
        }
        JoinGroupResponse {
            leader: leader_before.unwrap_or_default(),
            ..self.join_response(id, Vec::new())
        }
    }

    /// Returns the member list for a JoinGroup response: all members for the leader, and none for a
    /// follower.
    pub(super) fn member_list(&self, id: &Text) -> Vec<JoinGroupResponseMember> {
        if self.leader.as_ref() != Some(id) {
            return Vec::new();
        }
        let protocol = self.protocol.as_ref();
        let members = self.members.iter().map(|(id, member)| JoinGroupResponseMember {
            member_id: id.clone(),
            group_instance_id: member.instance.clone(),
            metadata: member.metadata(protocol),
        });
        members.collect()
    }

    /// Builds a successful JoinGroup response for the current generation.
    pub(super) fn join_response(
        &self,
        id: &Text,
        members: Vec<JoinGroupResponseMember>,
    ) -> JoinGroupResponse {
        JoinGroupResponse {
            generation_id: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol_name: self.protocol.clone(),
            leader: self.leader.clone().unwrap_or_default(),
            member_id: id.clone(),
            members,
            ..Default::default()
        }
    }
}

/// Generates a member ID from the instance ID or client ID and a random UUID.
pub(super) fn new_member_id(join: &JoinCommand, cx: &mut Context<'_>) -> Text {
    let prefix = join.request.group_instance_id.as_ref().unwrap_or(&join.client.id).as_str();
    let prefix = prefix.get(..prefix.floor_char_boundary(MEMBER_ID_PREFIX_BYTES_MAX));
    Text::from(format!("{}-{}", prefix.unwrap_or_default(), cx.random.uuid()))
}
