//! SyncGroup, Heartbeat and LeaveGroup.

use std::collections::BTreeMap;

use bytes::Bytes;
use kafka_codec::messages::leave_group_response::MemberResponse;
use kafka_codec::messages::{
    HeartbeatRequest, HeartbeatResponse, LeaveGroupRequest, LeaveGroupResponse, SyncGroupRequest,
    SyncGroupResponse,
};
use kafka_codec::{ErrorCode, Text};

use super::context::{Context, ReplyTo};
use super::member::ParkedRequest;
use super::state::{Group, GroupState};
use super::timers::TimerKind;

/// The size of the assignment that each member can have even if no memory is available.
const ASSIGNMENT_BYTES: usize = 1024;

/// The first LeaveGroup version that can list several members.
const FIRST_BATCHED_LEAVE: i16 = 3;

/// Builds a SyncGroup error response.
pub(super) fn sync_error_response(code: ErrorCode) -> SyncGroupResponse {
    SyncGroupResponse { error_code: code.number(), ..Default::default() }
}

/// Builds a Heartbeat response.
pub(super) fn heartbeat_response(result: Result<(), ErrorCode>) -> HeartbeatResponse {
    let error_code = result.err().unwrap_or_default().number();
    HeartbeatResponse { error_code, ..Default::default() }
}

/// Builds a LeaveGroup response, calling `leave` for each member.
pub(super) fn leave_response(
    version: i16,
    request: &LeaveGroupRequest,
    mut leave: impl FnMut(&Text, Option<&Text>) -> Result<(), ErrorCode>,
) -> LeaveGroupResponse {
    let mut code =
        |id: &Text, instance: Option<&Text>| leave(id, instance).err().unwrap_or_default().number();
    if version < FIRST_BATCHED_LEAVE {
        let error_code = code(&request.member_id, None);
        return LeaveGroupResponse { error_code, ..Default::default() };
    }

    let members = request.members.iter().map(|member| MemberResponse {
        member_id: member.member_id.clone(),
        group_instance_id: member.group_instance_id.clone(),
        error_code: code(&member.member_id, member.group_instance_id.as_ref()),
    });
    LeaveGroupResponse { members: members.collect(), ..Default::default() }
}

impl Group {
    /// Handles SyncGroup. The leader's request completes the rebalance, and the followers' requests
    /// wait for it.
    pub(super) fn sync(
        &mut self,
        waiter: ReplyTo,
        request: &SyncGroupRequest,
        cx: &mut Context<'_>,
    ) {
        if let Err(code) = self.try_sync(waiter, request, cx) {
            cx.respond(waiter, &sync_error_response(code));
        }
    }

    /// Handles SyncGroup. The leader's request brings the assignments of all members, so a follower
    /// that asks earlier waits (is parked). The caller responds only to an error.
    fn try_sync(
        &mut self,
        waiter: ReplyTo,
        request: &SyncGroupRequest,
        cx: &mut Context<'_>,
    ) -> Result<(), ErrorCode> {
        if self.assigned.is_some() {
            // The coordinator assigns the partitions of this group (KIP-848).
            let response = self.sync_assigned(request, cx)?;
            cx.respond(waiter, &response);
            return Ok(());
        }

        let id = &request.member_id;
        self.check_member(id, request.group_instance_id.as_ref())?;
        if request.generation_id != self.generation {
            return Err(ErrorCode::IllegalGeneration);
        }
        let differs = |theirs: &Option<Text>, ours: &Option<Text>| {
            theirs.is_some() && ours.is_some() && theirs != ours
        };
        if differs(&request.protocol_type, &self.protocol_type)
            || differs(&request.protocol_name, &self.protocol)
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }

        match self.state {
            GroupState::Empty => Err(ErrorCode::UnknownMemberId),
            GroupState::Preparing => Err(ErrorCode::RebalanceInProgress),
            GroupState::Completing => {
                if self.leader.as_ref() == Some(id) {
                    self.store_assignments(request, cx)?;
                    self.on_synced(id, cx);
                    cx.respond(waiter, &self.assignment(id));
                    self.respond_to_syncs(cx);
                } else {
                    self.on_synced(id, cx);
                    self.park(id, ParkedRequest::Sync(waiter), cx);
                }
                Ok(())
            }
            GroupState::Stable => {
                self.on_synced(id, cx);
                cx.respond(waiter, &self.assignment(id));
                Ok(())
            }
        }
    }

    fn on_synced(&mut self, id: &Text, cx: &mut Context<'_>) {
        self.set_synced(id, true);
        self.restart_session_timer(id, None, cx);
        if self.unsynced == 0 {
            cx.timers.clear(&mut self.sync_timer, &self.id, &TimerKind::Sync);
        }
    }

    /// Stores the leader's assignments. Members that the leader omitted get an empty assignment.
    fn store_assignments(
        &mut self,
        request: &SyncGroupRequest,
        cx: &Context<'_>,
    ) -> Result<(), ErrorCode> {
        let assignments: BTreeMap<&Text, &Bytes> =
            request.assignments.iter().map(|entry| (&entry.member_id, &entry.assignment)).collect();
        let known = assignments.iter().filter(|(id, _)| self.members.contains_key(**id));
        let new_bytes: usize = known.map(|(_, assignment)| assignment.len()).sum();
        let old_bytes: usize = self.members.values().map(|member| member.assignment.len()).sum();
        let grown = new_bytes.saturating_sub(old_bytes);

        // Growth counts twice, because the stored rows have a copy. Assignments of the usual size
        // are accepted even without free memory, because their members were already admitted.
        let lacks_memory =
            2 * grown > cx.available_bytes && new_bytes > ASSIGNMENT_BYTES * self.members.len();
        if lacks_memory || (grown > 0 && cx.is_too_large(self.member_bytes() + grown)) {
            return Err(ErrorCode::InvalidRequest);
        }

        self.assign(|id| {
            assignments.get(id).map(|bytes| Bytes::copy_from_slice(bytes)).unwrap_or_default()
        });
        self.state = GroupState::Stable;
        Ok(())
    }

    fn respond_to_syncs(&mut self, cx: &mut Context<'_>) {
        for id in self.ids() {
            if let Some(ParkedRequest::Sync(waiter)) = self.unpark(&id, cx) {
                cx.respond(waiter, &self.assignment(&id));
                self.restart_session_timer(&id, None, cx);
            }
        }
    }

    fn assignment(&self, id: &Text) -> SyncGroupResponse {
        SyncGroupResponse {
            protocol_type: self.protocol_type.clone(),
            protocol_name: self.protocol.clone(),
            assignment: self
                .members
                .get(id)
                .map(|member| member.assignment.clone())
                .unwrap_or_default(),
            ..Default::default()
        }
    }

    /// Handles Heartbeat.
    pub(super) fn heartbeat(
        &mut self,
        request: &HeartbeatRequest,
        cx: &mut Context<'_>,
    ) -> Result<(), ErrorCode> {
        if self.assigned.is_some() {
            // The coordinator assigns the partitions of this group (KIP-848).
            return self.heartbeat_assigned(request, cx);
        }

        let id = &request.member_id;
        self.check_member(id, request.group_instance_id.as_ref())?;
        if request.generation_id != self.generation {
            return Err(ErrorCode::IllegalGeneration);
        }

        match self.state {
            GroupState::Empty => Err(ErrorCode::UnknownMemberId),
            GroupState::Preparing => {
                self.keep_alive(id, cx);
                Err(ErrorCode::RebalanceInProgress)
            }
            GroupState::Completing | GroupState::Stable => {
                self.keep_alive(id, cx);
                Ok(())
            }
        }
    }

    /// Extends the session of a member. A member that is waiting for its first JoinGroup response
    /// keeps its longer deadline.
    pub(super) fn keep_alive(&mut self, id: &Text, cx: &mut Context<'_>) {
        if self.members.get(id).is_some_and(|member| !member.is_new) {
            self.restart_session_timer(id, None, cx);
        }
    }

    /// Handles LeaveGroup. The group rebalances once, after all listed members have left.
    pub(super) fn leave(
        &mut self,
        version: i16,
        request: &LeaveGroupRequest,
        cx: &mut Context<'_>,
    ) -> LeaveGroupResponse {
        let mut any_left = false;
        let response = leave_response(version, request, |id, instance| {
            any_left |= self.leave_one(id, instance, cx)?;
            Ok(())
        });

        if any_left {
            self.rebalance(cx);
        } else {
            // A removed pending member may have been the last one that the rebalance was waiting
            // for.
            self.try_complete(cx);
        }
        response
    }

    /// Removes one member. Returns `true` if a classic rebalance must follow, which is not the case
    /// for a pending member or in a consumer group.
    fn leave_one(
        &mut self,
        id: &Text,
        instance: Option<&Text>,
        cx: &mut Context<'_>,
    ) -> Result<bool, ErrorCode> {
        if self.assigned.is_some() {
            return self.leave_assigned(id, instance, cx).map(|()| false);
        }

        // An admin client names a static member by its instance ID alone.
        if let Some(instance) = instance
            && id.is_empty()
        {
            let id = self.statics.get(instance).cloned().ok_or(ErrorCode::UnknownMemberId)?;
            self.remove(&id, cx);
            return Ok(true);
        }

        if instance.is_none() && self.drop_pending(id, cx) {
            return Ok(false);
        }
        self.check_member(id, instance)?;
        self.remove(id, cx);
        Ok(true)
    }
}
