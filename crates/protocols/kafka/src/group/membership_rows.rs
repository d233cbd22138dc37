//! The storage format of a group's membership: one row for the group, and one for each member.
//!
//! ```text
//! group key   [0xff 'G'][group length: u16][group]
//! member key  [0xff 'M'][group length: u16][group][member ID]
//! value       GroupRow or MemberRow, in Kafka's flexible encoding
//! ```
//!
//! An optional field is a list of at most one element. The rows contain no deadline and nothing
//! else that an ordinary heartbeat changes.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_codec::{Text, Uuid};

use super::assigned::AssignedMember;
use super::assignor::Partition;
use super::command::ClientIdentity;
use super::member::Member;
use super::offsets::take_name;
use super::state::{Group, GroupState};
use super::timers::Timer;
use crate::internal::{self, Topic, encoded};

/// The starts of the keys. No key of an offset starts with one of them.
const GROUP_PREFIX: &[u8] = b"\xffG";
const MEMBER_PREFIX: &[u8] = b"\xffM";
const FORMAT: i8 = 1;

encoded! {
    /// The state of a group that has members.
    struct GroupRow {
        format: i8,
        /// The name of the classic state.
        state: Text,
        generation: i32,
        protocol_type: Vec<Text>,
        protocol: Vec<Text>,
        leader: Vec<Text>,
        assigned: Vec<AssignedGroupRow>,
    }

    /// The state of a consumer group or share group.
    struct AssignedGroupRow {
        is_share: bool,
        epoch: i32,
        topics: Vec<Topic>,
    }

    /// A member. A classic member of a consumer group has both parts.
    struct MemberRow {
        format: i8,
        instance: Vec<Text>,
        client_host: Text,
        client_id: Text,
        rebalance_timeout_ms: i32,
        classic: Vec<ClassicMemberRow>,
        assigned: Vec<AssignedMemberRow>,
    }

    /// The state of a member that uses the classic protocol.
    struct ClassicMemberRow {
        session_timeout_ms: i32,
        protocols: Vec<ProtocolRow>,
        assignment: Bytes,
    }

    /// A protocol that a classic member supports.
    struct ProtocolRow {
        name: Text,
        metadata: Bytes,
    }

    /// The state of a member of a consumer group or share group.
    struct AssignedMemberRow {
        rack: Vec<Text>,
        epoch: i32,
        previous_epoch: i32,
        names: Vec<Text>,
        regex: Text,
        matches: Vec<Text>,
        assignor: Vec<Text>,
        target: Vec<PartitionRow>,
        assigned: Vec<PartitionRow>,
        revoking: Vec<PartitionRow>,
    }

    /// A partition, with the epoch in which its member got it. The epoch of a target is 0.
    struct PartitionRow {
        topic: Uuid,
        index: i32,
        epoch: i32,
    }
}

/// Identifies a row within its group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RowId {
    Group,
    Member(Text),
}

impl RowId {
    /// Builds the storage key. The limits ensure that the group ID fits a 16-bit length.
    pub(super) fn key(&self, group: &Text) -> Bytes {
        let (prefix, member) = match self {
            Self::Group => (GROUP_PREFIX, &[][..]),
            Self::Member(id) => (MEMBER_PREFIX, id.as_bytes()),
        };
        let mut key = BytesMut::with_capacity(4 + group.len() + member.len());
        key.put_slice(prefix);
        key.put_u16(u16::try_from(group.len()).unwrap_or(u16::MAX));
        key.put_slice(group.as_bytes());
        key.put_slice(member);
        key.freeze()
    }

    /// Parses a storage key into the group ID and the row. Returns `None` for any other key.
    pub(super) fn parse(key: &[u8]) -> Option<(Text, Self)> {
        if let Some(mut rest) = key.strip_prefix(GROUP_PREFIX) {
            return Some((take_name(&mut rest)?, Self::Group));
        }
        let mut rest = key.strip_prefix(MEMBER_PREFIX)?;
        let group = take_name(&mut rest)?;
        Some((group, Self::Member(Text::try_from(Bytes::copy_from_slice(rest)).ok()?)))
    }
}

impl Group {
    /// Encodes the current value of a row. Returns `None` if the row must not exist.
    pub(super) fn membership_row(&self, row: &RowId) -> Option<Bytes> {
        match (row, &self.assigned) {
            (RowId::Group, _) => Some(internal::encode(&GroupRow::of(self))),
            (RowId::Member(id), Some(assigned)) => {
                Some(internal::encode(&MemberRow::of_assigned(assigned.members.get(id)?)))
            }
            (RowId::Member(id), None) => {
                // Until its first response, a dynamic member has nothing to lose, and it may not know
                // its ID. A static one can get partitions while it is absent.
                let member = self.members.get(id)?;
                let is_stored = !member.is_new || member.instance.is_some();
                is_stored.then(|| internal::encode(&MemberRow::of_classic(member)))
            }
        }
    }
}

impl GroupRow {
    fn of(group: &Group) -> Self {
        let assigned = group.assigned.iter().map(|assigned| AssignedGroupRow {
            is_share: assigned.is_share,
            epoch: assigned.epoch,
            topics: assigned.topics.values().cloned().collect(),
        });
        Self {
            format: FORMAT,
            state: group.state.name(),
            generation: group.generation,
            protocol_type: group.protocol_type.as_slice().to_vec(),
            protocol: group.protocol.as_slice().to_vec(),
            leader: group.leader.as_slice().to_vec(),
            assigned: assigned.collect(),
        }
    }

    /// Decodes a stored value. Returns `None` if the format is unknown or the value is truncated.
    pub(super) fn decode(value: Bytes) -> Option<Self> {
        internal::decode::<Self>(value).map(|(row, _)| row).filter(|row| row.format == FORMAT)
    }

    /// Returns the state of a classic group that has members.
    pub(super) fn classic_state(&self) -> Option<GroupState> {
        let states = [GroupState::Preparing, GroupState::Completing, GroupState::Stable];
        states.into_iter().find(|state| state.name() == self.state)
    }
}

impl MemberRow {
    fn of_classic(member: &Member) -> Self {
        Self {
            format: FORMAT,
            instance: member.instance.as_slice().to_vec(),
            client_host: member.client.host.clone(),
            client_id: member.client.id.clone(),
            rebalance_timeout_ms: to_milliseconds(member.rebalance_timeout),
            classic: vec![ClassicMemberRow::of(member)],
            assigned: Vec::new(),
        }
    }

    fn of_assigned(member: &AssignedMember) -> Self {
        let row = |&(topic, index): &Partition, epoch| PartitionRow { topic, index, epoch };
        let rows = |owned: &BTreeMap<Partition, i32>| {
            owned.iter().map(|(partition, epoch)| row(partition, *epoch)).collect()
        };

        let assigned = AssignedMemberRow {
            rack: member.rack.as_slice().to_vec(),
            epoch: member.epoch,
            previous_epoch: member.previous_epoch,
            names: member.names.clone(),
            regex: member.regex.clone(),
            matches: member.matches.clone(),
            assignor: member.assignor.as_slice().to_vec(),
            target: member.target.iter().map(|partition| row(partition, 0)).collect(),
            assigned: rows(&member.assigned),
            revoking: rows(&member.revoking),
        };

        Self {
            format: FORMAT,
            instance: member.instance.as_slice().to_vec(),
            client_host: member.client.host.clone(),
            client_id: member.client.id.clone(),
            rebalance_timeout_ms: to_milliseconds(member.rebalance_timeout),
            classic: member.classic.iter().map(ClassicMemberRow::of).collect(),
            assigned: vec![assigned],
        }
    }

    /// Decodes a stored value. Returns `None` if the format is unknown or the value is truncated.
    pub(super) fn decode(value: Bytes) -> Option<Self> {
        internal::decode::<Self>(value).map(|(row, _)| row).filter(|row| row.format == FORMAT)
    }

    fn client(&self) -> ClientIdentity {
        ClientIdentity {
            host: self.client_host.detached(),
            id: self.client_id.detached(),
            conn: None,
        }
    }

    /// Returns the member if it uses the classic protocol. Its timer is not set.
    pub(super) fn to_classic(&self) -> Option<Member> {
        let classic = self.classic.first()?;
        let protocol =
            |row: &ProtocolRow| (row.name.detached(), Bytes::copy_from_slice(&row.metadata));
        Some(Member {
            instance: optional(&self.instance),
            client: self.client(),
            session_timeout: from_milliseconds(classic.session_timeout_ms),
            rebalance_timeout: from_milliseconds(self.rebalance_timeout_ms),
            protocols: classic.protocols.iter().map(protocol).collect(),
            assignment: Bytes::copy_from_slice(&classic.assignment),
            parked: None,
            is_new: false,
            knows_id: true,
            synced: true,
            session: Timer::default(),
        })
    }

    /// Returns the member if it belongs to a consumer group or share group. Its timers are not set.
    pub(super) fn to_assigned(&self) -> Option<AssignedMember> {
        let row = self.assigned.first()?;
        let owned = |rows: &[PartitionRow]| {
            rows.iter().map(|row| ((row.topic, row.index), row.epoch)).collect()
        };

        Some(AssignedMember {
            instance: optional(&self.instance),
            rack: optional(&row.rack),
            client: self.client(),
            epoch: row.epoch,
            previous_epoch: row.previous_epoch,
            names: row.names.iter().map(Text::detached).collect(),
            regex: row.regex.detached(),
            matches: row.matches.iter().map(Text::detached).collect(),
            matched_at: None,
            assignor: optional(&row.assignor),
            rebalance_timeout: from_milliseconds(self.rebalance_timeout_ms),
            target: row.target.iter().map(|row| (row.topic, row.index)).collect(),
            assigned: owned(&row.assigned),
            revoking: owned(&row.revoking),
            session: Timer::default(),
            revocation: Timer::default(),
            classic: self.to_classic(),
        })
    }
}

impl ClassicMemberRow {
    fn of(member: &Member) -> Self {
        let protocols = member.protocols.iter().cloned();
        Self {
            session_timeout_ms: to_milliseconds(member.session_timeout),
            protocols: protocols.map(|(name, metadata)| ProtocolRow { name, metadata }).collect(),
            assignment: member.assignment.clone(),
        }
    }
}

/// Returns an optional field, without a reference to its row.
pub(super) fn optional(field: &[Text]) -> Option<Text> {
    field.first().map(Text::detached)
}

fn to_milliseconds(time: Duration) -> i32 {
    i32::try_from(time.as_millis()).unwrap_or(i32::MAX)
}

fn from_milliseconds(number: i32) -> Duration {
    Duration::from_millis(number.unsigned_abs().into())
}
