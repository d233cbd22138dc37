//! The administration of groups and transactions for the admin API: builds coordinator commands and
//! decodes their responses.

use std::collections::BTreeMap;

use broker_api::{
    ConsumerName, CoordinatorCommand, GroupAdmin, GroupPosition, GroupStatus, Operation,
    RequestError, TransactionStatus,
};
use bytes::Bytes;
use kafka_codec::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_codec::messages::{
    DeleteGroupsRequest, DeleteGroupsResponse, ListGroupsRequest, ListGroupsResponse,
    OffsetCommitRequest, OffsetCommitResponse, OffsetFetchRequest, OffsetFetchResponse,
};
use kafka_codec::wire::Writer;
use kafka_codec::{ErrorCode, Limits, Message, Text};

use crate::GROUP_MODULE;
use crate::internal::{self, GroupSummary, Topic, TransactionSummaries, TransactionSummary};
use crate::share_session::consumer_name;

/// API versions that have the required fields and identify topics by name.
const LIST: i16 = 4;
const FETCH: i16 = 7;
const COMMIT: i16 = 8;
const DELETE: i16 = 2;

/// Implements group administration with Kafka's group APIs.
#[derive(Clone, Copy, Debug)]
pub struct KafkaGroupAdmin;

fn build_command<M: Message>(
    group: &str,
    operation: Operation,
    request: &M,
    version: i16,
) -> CoordinatorCommand {
    let mut command = Writer::new(version, false);
    command.put(&M::KEY.number());
    command.put(&version);
    // Administrative commands have no client host and no client ID.
    command.put(&Text::default());
    command.put_nullable(None::<&Text>);
    command.put_slice(&request.encode(version));

    let key = Bytes::copy_from_slice(group.as_bytes());
    CoordinatorCommand {
        coordinator: GROUP_MODULE.into(),
        key,
        operation,
        command: command.into_bytes(),
    }
}

/// Builds a command that [`crate::internal`] defines.
fn internal_command(key: &str, operation: Operation, api: i16) -> CoordinatorCommand {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let command = internal::encode(&api);
    CoordinatorCommand { coordinator: GROUP_MODULE.into(), key, operation, command }
}

/// Returns the shared consumers that a share group can have in these topics.
fn consumers_of(group: &Text, topics: &[Topic]) -> Vec<ConsumerName> {
    let mut consumers = Vec::new();
    for topic in topics {
        consumers.extend((0..topic.partitions).map(|at| consumer_name(group, &topic.name, at)));
    }
    consumers
}

fn transaction_status(summary: TransactionSummary) -> TransactionStatus {
    let partitions = summary.partitions.iter();
    TransactionStatus {
        id: summary.id.as_str().to_owned(),
        state: summary.state.as_str().to_owned(),
        is_open: summary.is_open,
        producer_id: summary.producer_id,
        producer_epoch: summary.producer_epoch,
        timeout_ms: summary.timeout_ms.unsigned_abs().into(),
        started_ms: Some(summary.started_ms).filter(|ms| *ms >= 0),
        partitions: partitions
            .map(|partition| (partition.topic.bytes().clone(), partition.partition.cast_unsigned()))
            .collect(),
    }
}

fn decode_response<M: Message>(response: Bytes, version: i16) -> Result<M, RequestError> {
    M::decode(response, version, &Limits::default()).map_err(|_| RequestError::Corrupt)
}

fn check(code: i16) -> Result<(), RequestError> {
    let is = |other: ErrorCode| code == other.number();
    if is(ErrorCode::None) {
        Ok(())
    } else if is(ErrorCode::GroupIdNotFound) || is(ErrorCode::TransactionalIdNotFound) {
        Err(RequestError::NotFound)
    } else if is(ErrorCode::NonEmptyGroup)
        || is(ErrorCode::UnknownMemberId)
        || is(ErrorCode::InvalidTxnState)
    {
        Err(RequestError::InUse)
    } else if is(ErrorCode::InvalidGroupId) {
        Err(RequestError::InvalidName)
    } else {
        Err(RequestError::StorageUnavailable)
    }
}

impl GroupAdmin for KafkaGroupAdmin {
    fn list(&self) -> CoordinatorCommand {
        build_command("", Operation::Describe, &ListGroupsRequest::default(), LIST)
    }

    fn decode_list(&self, response: Bytes) -> Result<Vec<String>, RequestError> {
        let response: ListGroupsResponse = decode_response(response, LIST)?;
        check(response.error_code)?;
        Ok(response.groups.iter().map(|group| group.group_id.as_str().to_owned()).collect())
    }

    fn describe(&self, group: &str) -> CoordinatorCommand {
        internal_command(group, Operation::Describe, internal::DESCRIBE_GROUP)
    }

    fn decode_describe(&self, response: Bytes) -> Result<GroupStatus, RequestError> {
        let (group, _) = internal::decode::<GroupSummary>(response).ok_or(RequestError::Corrupt)?;
        if group.group_type.is_empty() {
            return Err(RequestError::NotFound);
        }
        Ok(GroupStatus {
            name: group.name.as_str().to_owned(),
            kind: group.group_type.as_str().to_owned(),
            state: group.state.as_str().to_owned(),
            members: group.members.unsigned_abs(),
            consumers: consumers_of(&group.name, &group.topics),
        })
    }

    fn fetch_offsets(&self, group: &str) -> CoordinatorCommand {
        let group_id = Text::from(group);
        let request = OffsetFetchRequest { group_id, topics: None, ..Default::default() };
        build_command(group, Operation::Describe, &request, FETCH)
    }

    fn decode_fetch_offsets(&self, response: Bytes) -> Result<Vec<GroupPosition>, RequestError> {
        let response: OffsetFetchResponse = decode_response(response, FETCH)?;
        check(response.error_code)?;

        let mut positions = Vec::new();
        for topic in &response.topics {
            for partition in &topic.partitions {
                // A partition without a committed offset is reported as -1.
                let Ok(offset) = u64::try_from(partition.committed_offset) else { continue };
                let Ok(number) = u32::try_from(partition.partition_index) else { continue };
                let stream = topic.name.bytes().clone();
                positions.push(GroupPosition { stream, partition: number, offset });
            }
        }
        Ok(positions)
    }

    fn reset_offsets(&self, group: &str, from: &[GroupPosition]) -> CoordinatorCommand {
        let mut topics: BTreeMap<&Bytes, Vec<OffsetCommitRequestPartition>> = BTreeMap::new();
        for position in from {
            topics.entry(&position.stream).or_default().push(OffsetCommitRequestPartition {
                partition_index: i32::try_from(position.partition).unwrap_or(i32::MAX),
                committed_offset: i64::try_from(position.offset).unwrap_or(i64::MAX),
                committed_leader_epoch: -1,
                committed_metadata: None,
            });
        }

        let topics = topics.into_iter().map(|(stream, partitions)| OffsetCommitRequestTopic {
            name: Text::from(String::from_utf8_lossy(stream).into_owned()),
            partitions,
            ..Default::default()
        });

        let request = OffsetCommitRequest {
            group_id: Text::from(group),
            // Commit as a client that is not a group member.
            generation_id_or_member_epoch: -1,
            topics: topics.collect(),
            ..Default::default()
        };
        build_command(group, Operation::Use, &request, COMMIT)
    }

    fn decode_reset_offsets(&self, response: Bytes) -> Result<(), RequestError> {
        let response: OffsetCommitResponse = decode_response(response, COMMIT)?;
        let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        partitions.try_for_each(|partition| check(partition.error_code))
    }

    fn delete(&self, group: &str) -> CoordinatorCommand {
        let request = DeleteGroupsRequest { groups_names: vec![Text::from(group)] };
        build_command(group, Operation::Delete, &request, DELETE)
    }

    fn decode_delete(&self, body: Bytes) -> Result<Vec<ConsumerName>, RequestError> {
        let response: DeleteGroupsResponse = decode_response(body.clone(), DELETE)?;
        let result = response.results.first().ok_or(RequestError::Corrupt)?;
        check(result.error_code)?;
        Ok(consumers_of(&result.group_id, &internal::deleted_topics(&response, DELETE, &body)))
    }

    fn describe_transactions(&self, id: &str) -> CoordinatorCommand {
        internal_command(id, Operation::DescribeTransaction, internal::DESCRIBE_TRANSACTIONS)
    }

    fn abort_transaction(&self, id: &str) -> CoordinatorCommand {
        internal_command(id, Operation::Transact, internal::ABORT_TRANSACTION)
    }

    fn decode_transactions(&self, response: Bytes) -> Result<Vec<TransactionStatus>, RequestError> {
        let (found, _) =
            internal::decode::<TransactionSummaries>(response).ok_or(RequestError::Corrupt)?;
        check(found.error_code)?;
        Ok(found.transactions.into_iter().map(transaction_status).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use broker_api::{ConnId, Coordinator, Effects, Now, RequestId, Requester};

    use super::*;
    use crate::group;

    /// Executes a command and returns the coordinator's response.
    fn execute(groups: &mut group::GroupCoordinator, request: CoordinatorCommand) -> Bytes {
        let now = Now { instant: Instant::now(), unix_ms: 1 };
        let conn = ConnId { worker: 0, slot: 0, generation: 0 };
        let mut effects = Effects::default();
        let from = Requester { conn, request_id: RequestId(1) };
        groups.on_command(now, from, request.key, request.command, &mut effects);
        effects.replies.pop().expect("an immediate response").1
    }

    #[test]
    fn group_admin_resets_describes_and_deletes_a_group() {
        let groups = &mut group::GroupCoordinator::new(broker_api::Seed([1; 32]));
        let offsets = [
            GroupPosition { stream: Bytes::from_static(b"a.b"), partition: 0, offset: 7 },
            GroupPosition { stream: Bytes::from_static(b"a.b"), partition: 3, offset: 0 },
        ];
        let response = execute(groups, KafkaGroupAdmin.reset_offsets("g", &offsets));
        assert_eq!(KafkaGroupAdmin.decode_reset_offsets(response), Ok(()));
        let response = execute(groups, KafkaGroupAdmin.fetch_offsets("g"));
        assert_eq!(KafkaGroupAdmin.decode_fetch_offsets(response), Ok(offsets.to_vec()));
        let response = execute(groups, KafkaGroupAdmin.list());
        assert_eq!(KafkaGroupAdmin.decode_list(response), Ok(vec!["g".to_owned()]));
        let response = execute(groups, KafkaGroupAdmin.describe("g"));
        let status = GroupStatus {
            name: "g".to_owned(),
            kind: "classic".to_owned(),
            state: "Empty".to_owned(),
            members: 0,
            consumers: Vec::new(),
        };
        assert_eq!(KafkaGroupAdmin.decode_describe(response), Ok(status));

        let response = execute(groups, KafkaGroupAdmin.delete("g"));
        assert_eq!(KafkaGroupAdmin.decode_delete(response), Ok(Vec::new()));
        let response = execute(groups, KafkaGroupAdmin.delete("g"));
        assert_eq!(KafkaGroupAdmin.decode_delete(response), Err(RequestError::NotFound));
        let response = execute(groups, KafkaGroupAdmin.describe("g"));
        assert_eq!(KafkaGroupAdmin.decode_describe(response), Err(RequestError::NotFound));
    }
}
