//! The descriptions of consumer groups and share groups, and the stored topics of share groups.
//!
//! A group has `assigned` if the coordinator assigns its partitions, as in a consumer group
//! (KIP-848) or a share group (KIP-932).

use broker_api::{Effects, Now};
use bytes::Bytes;
use kafka_codec::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use kafka_codec::messages::{
    ConsumerGroupDescribeResponse, ShareGroupDescribeResponse,
    consumer_group_describe_response as consumer, share_group_describe_response as share,
};
use kafka_codec::{ErrorCode, Text};
use model::reached_limits::exceeds;

use super::GroupCoordinator;
use super::assigned::{AssignedGroup, ConsumedTopic, NAME_BYTES};
use super::assignor::Partition;
use super::context::Context;
use super::migration::CONSUMER;
use super::reads::report_read;
use super::state::Group;
use crate::internal::{self, Resolution, ShareCommand, ShareState, Topic};
use crate::share_session::NAME_BYTES_MAX;

/// The start of the key of a share group's row. No key of an offset starts with it.
pub(super) const ROW_PREFIX: &[u8] = b"\xffS";
/// Maximum number of topics of a share group.
const TOPICS_MAX: usize = 10_000;

impl AssignedGroup {
    /// Returns the group type, which is also the protocol type.
    pub(super) fn type_name(&self) -> Text {
        if self.is_share { Text::from_static("share") } else { CONSUMER }
    }

    /// Describes the group for DescribeGroups, which older tools and the admin API use.
    pub(super) fn to_classic(&self, id: &Text) -> DescribedGroup {
        let members = self.members.iter().map(|(id, member)| DescribedGroupMember {
            member_id: id.clone(),
            group_instance_id: member.instance.clone(),
            client_id: member.client.id.clone(),
            client_host: member.client.host.clone(),
            member_metadata: Bytes::new(),
            member_assignment: self.classic_assignment(member),
        });
        DescribedGroup {
            group_id: id.clone(),
            group_state: self.state_name(),
            protocol_type: self.type_name(),
            protocol_data: Text::from_static(self.assignor()),
            members: members.collect(),
            ..Default::default()
        }
    }

    fn consumer_assignment<'a>(
        &self,
        partitions: impl IntoIterator<Item = &'a Partition>,
    ) -> consumer::Assignment {
        let topics = self.by_topic(partitions).into_iter().map(|topic| consumer::TopicPartitions {
            topic_id: topic.id,
            topic_name: topic.name,
            partitions: topic.partitions,
        });
        consumer::Assignment { topic_partitions: topics.collect() }
    }

    fn share_assignment<'a>(
        &self,
        partitions: impl IntoIterator<Item = &'a Partition>,
    ) -> share::Assignment {
        let topics = self.by_topic(partitions).into_iter().map(|topic| share::TopicPartitions {
            topic_id: topic.id,
            topic_name: topic.name,
            partitions: topic.partitions,
        });
        share::Assignment { topic_partitions: topics.collect() }
    }
}

impl Group {
    /// Changes the list of topics in which a share group can have a read position, and stores it.
    /// Adding a known topic only raises its number of partitions, and makes it count as subscribed.
    pub(super) fn change_consumed(
        &mut self,
        removed: &[Text],
        added: &[Topic],
        cx: &mut Context<'_>,
    ) {
        let Some(assigned) = self.assigned.as_mut().filter(|assigned| assigned.is_share) else {
            return;
        };

        let mut has_changed = false;
        for name in removed {
            has_changed |= assigned.consumed.remove(name).is_some();
        }
        for topic in added {
            // A topic that was deleted and created again has another ID, and counts as new.
            let old = assigned.consumed.get(&topic.name).filter(|old| old.topic.id == topic.id);
            let is_changed = old
                .is_none_or(|old| old.is_unsubscribed || old.topic.partitions < topic.partitions);
            if is_changed {
                // This number stays as it was when the group began to read the topic.
                let initial_partitions = old.map_or(topic.partitions, |old| old.initial_partitions);
                let topic = Topic { name: topic.name.detached(), ..*topic };
                let consumed = ConsumedTopic { topic, initial_partitions, is_unsubscribed: false };
                assigned.consumed.insert(consumed.topic.name.clone(), consumed);
                has_changed = true;
            }
        }

        if has_changed {
            // A member can fetch from a topic while it gives up the partitions of that topic.
            self.marked_epoch = None;
            self.store_consumed(cx);
        }
    }

    /// Stores the topics of a share group. A group without topics has no row.
    pub(super) fn store_consumed(&self, cx: &mut Context<'_>) {
        let all = self.assigned.iter().flat_map(|assigned| assigned.consumed.values());
        let marks: Vec<bool> = all.map(|consumed| consumed.is_unsubscribed).collect();
        let value = (!marks.is_empty()).then(|| {
            let topics = internal::encode(&self.consumed());
            let initial = internal::encode(&self.initial_partitions());
            [topics, initial, internal::encode(&marks)].concat().into()
        });
        cx.out.rows.push(([ROW_PREFIX, self.id.as_bytes()].concat().into(), value));
    }

    /// Returns the topics in which a share group can have a position.
    pub(super) fn consumed(&self) -> Vec<Topic> {
        let all = self.assigned.iter().flat_map(|assigned| assigned.consumed.values());
        all.map(|consumed| consumed.topic.clone()).collect()
    }

    /// Returns [`ConsumedTopic::initial_partitions`] for each of these topics.
    fn initial_partitions(&self) -> Vec<i32> {
        let all = self.assigned.iter().flat_map(|assigned| assigned.consumed.values());
        all.map(|consumed| consumed.initial_partitions).collect()
    }

    /// Makes this a share group with the topics of a stored row.
    pub(super) fn restore_share(&mut self, row: &[u8]) {
        let (topics, rest) =
            internal::decode::<Vec<Topic>>(Bytes::copy_from_slice(row)).unwrap_or_default();
        let (initial, rest) = internal::decode::<Vec<i32>>(rest).unwrap_or_default();
        let (marks, _) = internal::decode::<Vec<bool>>(rest).unwrap_or_default();
        let entries = topics.into_iter().zip(initial).zip(marks);
        let consumed = entries.map(|((topic, initial_partitions), is_unsubscribed)| {
            (topic.name.clone(), ConsumedTopic { topic, initial_partitions, is_unsubscribed })
        });
        let consumed = consumed.collect();
        let assigned = AssignedGroup { is_share: true, consumed, ..AssignedGroup::default() };
        self.assigned = Some(Box::new(assigned));
        self.generation = 1;
    }

    /// Adds topics to a share group or removes them. Returns the topics from before the change, and
    /// the number of partitions that each had when the group began to read it.
    fn execute_share(
        &mut self,
        command: &ShareCommand,
        cx: &mut Context<'_>,
    ) -> Result<(Vec<Topic>, Vec<i32>), ErrorCode> {
        if !command.added.is_empty() {
            // Adding topics makes this a share group, unless it is in use as another type.
            let is_share = true;
            self.convert_to_assigned(is_share, &Resolution::default(), cx)?;
        }
        let assigned = self
            .assigned
            .as_ref()
            .filter(|assigned| assigned.is_share)
            .ok_or(ErrorCode::GroupIdNotFound)?;
        if command.must_be_empty && !assigned.members.is_empty() {
            return Err(ErrorCode::NonEmptyGroup);
        }

        // `consumed` has the topics in which the group can already have a position.
        let new_topics =
            command.added.iter().filter(|topic| !assigned.consumed.contains_key(&topic.name));
        // Estimate the memory of the new topics, with the formula of `AssignedGroup::memory_bytes`.
        let bytes: usize =
            new_topics.clone().map(|topic| 3 * (NAME_BYTES + topic.name.len())).sum();
        let topic_count = assigned.consumed.len() + new_topics.count();
        if bytes > cx.available_bytes || exceeds("topics per share group", topic_count, TOPICS_MAX)
        {
            return Err(ErrorCode::GroupMaxSizeReached);
        }

        let before = (self.consumed(), self.initial_partitions());
        self.change_consumed(&command.removed, &command.added, cx);
        for topic in &command.added {
            report_read(&self.id, &topic.name, None, cx.out);
        }
        Ok(before)
    }
}

impl GroupCoordinator {
    /// Executes a command about a share group. A command that adds topics creates the group.
    pub(super) fn share_command(
        &mut self,
        id: &Text,
        command: &ShareCommand,
        now: Now,
        out: &mut Effects,
    ) -> ShareState {
        let result = if !(1..=NAME_BYTES_MAX).contains(&id.len()) {
            Err(ErrorCode::InvalidGroupId)
        } else if command.needs_only_settings {
            Ok(Default::default())
        } else if !command.added.is_empty() && !self.create(id, now) {
            Err(ErrorCode::GroupMaxSizeReached)
        } else {
            self.with_group(id, now, out, |group, cx| group.execute_share(command, cx))
                .unwrap_or(Err(ErrorCode::GroupIdNotFound))
        };

        match result {
            Ok((topics, initial_partitions)) => {
                ShareState { topics, initial_partitions, ..self.share_settings(id, now) }
            }
            Err(code) => ShareState { error_code: code.number(), ..ShareState::default() },
        }
    }

    /// Returns a group with the type name `kind`, or the error message for the response.
    fn assigned(&self, id: &Text, kind: &str) -> Result<&AssignedGroup, Option<Text>> {
        let group =
            self.groups.get(id).ok_or_else(|| Some(format!("Group {id} not found.").into()))?;
        let assigned =
            group.assigned.as_deref().filter(|assigned| assigned.type_name().as_str() == kind);
        assigned.ok_or_else(|| Some(format!("Group {id} is not a {kind} group.").into()))
    }

    pub(super) fn describe_consumer_groups(&self, ids: &[Text]) -> ConsumerGroupDescribeResponse {
        let groups = ids.iter().map(|id| {
            let base = consumer::DescribedGroup { group_id: id.clone(), ..Default::default() };
            let group = match self.assigned(id, "consumer") {
                Ok(group) => group,
                Err(error_message) => {
                    return consumer::DescribedGroup {
                        error_code: ErrorCode::GroupIdNotFound.number(),
                        error_message,
                        ..base
                    };
                }
            };

            let members = group.members.iter().map(|(id, member)| consumer::Member {
                member_id: id.clone(),
                instance_id: member.instance.clone(),
                rack_id: member.rack.clone(),
                member_epoch: member.epoch,
                client_id: member.client.id.clone(),
                client_host: member.client.host.clone(),
                subscribed_topic_names: member.names.clone(),
                subscribed_topic_regex: Some(member.regex.clone())
                    .filter(|regex| !regex.is_empty()),
                assignment: group.consumer_assignment(member.assigned.keys()),
                target_assignment: group.consumer_assignment(&member.target),
                // The type is 0 for the classic protocol and 1 for the consumer protocol.
                member_type: member.classic.is_none().into(),
            });

            consumer::DescribedGroup {
                group_state: group.state_name(),
                group_epoch: group.epoch,
                assignment_epoch: group.epoch,
                assignor_name: Text::from_static(group.assignor()),
                members: members.collect(),
                ..base
            }
        });
        ConsumerGroupDescribeResponse { groups: groups.collect(), ..Default::default() }
    }

    pub(super) fn describe_share_groups(&self, ids: &[Text]) -> ShareGroupDescribeResponse {
        let groups = ids.iter().map(|id| {
            let base = share::DescribedGroup { group_id: id.clone(), ..Default::default() };
            let group = match self.assigned(id, "share") {
                Ok(group) => group,
                Err(error_message) => {
                    return share::DescribedGroup {
                        error_code: ErrorCode::GroupIdNotFound.number(),
                        error_message,
                        ..base
                    };
                }
            };

            let members = group.members.iter().map(|(id, member)| share::Member {
                member_id: id.clone(),
                rack_id: member.rack.clone(),
                member_epoch: member.epoch,
                client_id: member.client.id.clone(),
                client_host: member.client.host.clone(),
                subscribed_topic_names: member.names.clone(),
                assignment: group.share_assignment(member.assigned.keys()),
            });

            share::DescribedGroup {
                group_state: group.state_name(),
                group_epoch: group.epoch,
                assignment_epoch: group.epoch,
                assignor_name: Text::from_static(group.assignor()),
                members: members.collect(),
                ..base
            }
        });
        ShareGroupDescribeResponse { groups: groups.collect(), ..Default::default() }
    }
}
