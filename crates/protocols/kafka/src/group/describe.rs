//! The ListGroups and DescribeGroups results of a group.
//!
//! A group has `assigned` if the coordinator assigns its partitions, as in a consumer group
//! (KIP-848) or a share group (KIP-932).

use kafka_codec::messages::ListGroupsRequest;
use kafka_codec::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use kafka_codec::messages::list_groups_response::ListedGroup;
use kafka_codec::{ErrorCode, Text};

use super::state::{Group, GroupState};

/// The first DescribeGroups version that reports a missing group as an error (KIP-1043).
const FIRST_WITH_NOT_FOUND: i16 = 6;

const DEAD: Text = Text::from_static("Dead");
/// The type of a group whose leader assigns the partitions.
const CLASSIC: Text = Text::from_static("classic");

/// Returns the description of a group that does not exist.
pub(super) fn unknown_group(group_id: Text, version: i16) -> DescribedGroup {
    let dead = DescribedGroup { group_id, group_state: DEAD, ..Default::default() };
    if version < FIRST_WITH_NOT_FOUND {
        return dead;
    }
    DescribedGroup {
        error_code: ErrorCode::GroupIdNotFound.number(),
        error_message: Some(Text::from(format!("Group {} not found.", dead.group_id))),
        ..dead
    }
}

impl Group {
    /// Returns `true` if the group matches the state and type filters. An empty filter matches all
    /// groups.
    pub(super) fn matches_filters(&self, request: &ListGroupsRequest) -> bool {
        let passes = |filter: &[Text], value: &Text| {
            filter.is_empty()
                || filter.iter().any(|requested| requested.eq_ignore_ascii_case(value))
        };
        let listed = self.to_listed();
        passes(&request.states_filter, &listed.group_state)
            && passes(&request.types_filter, &listed.group_type)
    }

    pub(super) fn to_listed(&self) -> ListedGroup {
        if let Some(assigned) = &self.assigned {
            let protocol_type = assigned.type_name();
            let group_type = assigned.type_name();
            return ListedGroup {
                group_id: self.id.clone(),
                protocol_type,
                group_state: assigned.state_name(),
                group_type,
            };
        }

        ListedGroup {
            group_id: self.id.clone(),
            protocol_type: self.protocol_type.clone().unwrap_or_default(),
            group_state: self.state.name(),
            group_type: CLASSIC,
        }
    }

    /// Describes the group. Metadata and assignments are included only if the group is stable,
    /// because they are inconsistent during a rebalance.
    pub(super) fn to_described(&self) -> DescribedGroup {
        if let Some(assigned) = &self.assigned {
            return assigned.to_classic(&self.id);
        }

        let stable = self.state == GroupState::Stable;
        let protocol = if stable { self.protocol.as_ref() } else { None };
        let members = self.members.iter().map(|(id, member)| DescribedGroupMember {
            member_id: id.clone(),
            group_instance_id: member.instance.clone(),
            client_id: member.client.id.clone(),
            client_host: member.client.host.clone(),
            member_metadata: member.metadata(protocol),
            member_assignment: if stable { member.assignment.clone() } else { Default::default() },
        });

        DescribedGroup {
            group_id: self.id.clone(),
            group_state: self.state.name(),
            protocol_type: self.protocol_type.clone().unwrap_or_default(),
            protocol_data: protocol.cloned().unwrap_or_default(),
            members: members.collect(),
            ..Default::default()
        }
    }
}
