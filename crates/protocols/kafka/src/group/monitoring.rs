//! Describes groups and their members for the list of all consumers (ADR 139).
//!
//! A group has `assigned` if the coordinator assigns its partitions, as in a consumer group
//! (KIP-848) or a share group (KIP-932).

use broker_api::{ConnId, GroupInfo, Member, member_token};
use bytes::Bytes;
use kafka_codec::Text;

use super::GroupCoordinator;
use super::command::ClientIdentity;
use super::migration::{self, CONSUMER};
use super::state::Group;

/// The values of [`GroupInfo::kind`]. Classic groups and those of KIP-848 have the first one.
pub(super) const GROUP: &str = "group";
pub(super) const SHARE_GROUP: &str = "share_group";

impl GroupCoordinator {
    pub(super) fn find(&self, id: &[u8]) -> Option<&Group> {
        self.groups.get(&Text::try_from(Bytes::copy_from_slice(id)).ok()?)
    }
}

impl Group {
    pub(super) fn info(&self) -> GroupInfo<'_> {
        GroupInfo {
            kind: if self.is_share() { SHARE_GROUP } else { GROUP },
            name: self.id.as_bytes(),
            members: self
                .assigned
                .as_ref()
                .map_or(self.members.len(), |assigned| assigned.members.len()),
        }
    }

    /// Notes the connection of a classic member, which changes when the client reconnects.
    pub(super) fn set_connection(&mut self, id: &Text, conn: ConnId) {
        let client = match &mut self.assigned {
            Some(assigned) => assigned.members.get_mut(id).map(|member| &mut member.client),
            None => self.members.get_mut(id).map(|member| &mut member.client),
        };
        if let Some(client) = client {
            client.conn = Some(conn);
        }
    }

    /// Describes all members, or those on one connection.
    pub(super) fn describe_members(&self, only: Option<ConnId>) -> Vec<(GroupInfo<'_>, Member)> {
        let is_selected = |client: &ClientIdentity| only.is_none() || client.conn == only;
        let mut described = Vec::new();

        for (id, member) in self.members.iter().filter(|(_, member)| is_selected(&member.client)) {
            // Other protocols, such as that of Kafka Connect, do not assign partitions.
            let topics = if self.protocol_type == Some(CONSUMER) {
                migration::assignment(member).unwrap_or_default()
            } else {
                Vec::new()
            };
            let topics = topics.into_iter().map(|named| (named.topic, named.partitions));
            described.push((self.info(), self.describe_member(id, &member.client, topics)));
        }

        if let Some(assigned) = &self.assigned {
            for (id, member) in
                assigned.members.iter().filter(|(_, member)| is_selected(&member.client))
            {
                // A member that is stuck keeps the partitions that it should revoke.
                let topics = assigned
                    .by_topic(member.assigned.keys().chain(member.revoking.keys()))
                    .into_iter()
                    .filter(|topic| !topic.name.is_empty())
                    .map(|topic| (topic.name, topic.partitions));
                described.push((self.info(), self.describe_member(id, &member.client, topics)));
            }
        }
        described
    }

    fn describe_member(
        &self,
        id: &Text,
        client: &ClientIdentity,
        topics: impl Iterator<Item = (Text, Vec<i32>)>,
    ) -> Member {
        let partitions = topics.flat_map(|(topic, indexes)| {
            indexes.into_iter().map(move |index| (topic.bytes().clone(), index.cast_unsigned()))
        });
        Member {
            conn: client.conn,
            id: id.as_str().to_owned(),
            client: client.id.as_str().to_owned(),
            host: client.host.as_str().trim_start_matches('/').to_owned(),
            token: if self.is_share() { member_token(id.as_bytes()) } else { 0 },
            assignment: partitions.collect(),
            ..Member::default()
        }
    }
}
