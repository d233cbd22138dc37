//! Decodes a request body and passes it to the handler of its API.

use bytes::Bytes;
use kafka_codec::{AnyRequest, ApiKey, DecodeError, Limits};

use crate::consumer_heartbeat::GroupKind;
use crate::handler::{HandlerResult, RequestContext};
use crate::task::spawn;
use crate::{
    acls, alter_configs, client_quotas, cluster, delete_records, describe_configs, describe_topics,
    fetch_session, find_coordinator, group_requests, init_producer_id, list_offsets, metadata,
    offset_delete, partitions, produce, quorum, reassignments, sasl, scram_users, topics, versions,
};
use crate::{consumer_heartbeat, share_admin, share_fetch, transaction, transaction_admin};

/// The maximum number of resources in one request, for APIs whose response to a resource is much
/// larger than its name.
const RESOURCES_MAX: usize = 10_000;

/// Decodes a request and starts its handler.
///
/// # Errors
///
/// Returns [`DecodeError`] if the body is malformed or names too many resources. The connection
/// must then be closed.
pub(crate) fn begin(
    api: ApiKey,
    body: Bytes,
    limits: &Limits,
    cx: &mut RequestContext<'_>,
) -> Result<HandlerResult, DecodeError> {
    let version = cx.version();
    let request = AnyRequest::decode(api, version, body.clone(), limits)?;
    if resource_count(&request) > RESOURCES_MAX {
        return Err(DecodeError::TooManyElements);
    }

    Ok(match request {
        AnyRequest::Produce(request) => produce::begin(&request, cx),
        AnyRequest::Fetch(request) => fetch_session::begin(request, cx),
        AnyRequest::ListOffsets(request) => spawn(list_offsets::handle, request, cx),
        AnyRequest::Metadata(request) => spawn(metadata::handle, request, cx),
        AnyRequest::FindCoordinator(request) => find_coordinator::find(request, cx),
        AnyRequest::ApiVersions(request) => {
            cx.redirects.set_software(request.client_software_name.as_str());
            HandlerResult::respond(versions::response())
        }
        AnyRequest::CreateTopics(request) => spawn(topics::create, request, cx),
        AnyRequest::DeleteTopics(request) => spawn(topics::delete, request, cx),
        AnyRequest::InitProducerId(request) => spawn(init_producer_id::handle, request, cx),
        AnyRequest::DescribeConfigs(request) => spawn(describe_configs::describe, request, cx),
        AnyRequest::AlterConfigs(request) => spawn(alter_configs::alter, request, cx),
        AnyRequest::IncrementalAlterConfigs(request) => {
            spawn(alter_configs::alter_incrementally, request, cx)
        }
        AnyRequest::DeleteRecords(request) => spawn(delete_records::handle, request, cx),
        AnyRequest::DescribeCluster(request) => cluster::describe(&request, cx),
        AnyRequest::DescribeTopicPartitions(request) => spawn(describe_topics::handle, request, cx),

        AnyRequest::SaslHandshake(request) => sasl::handshake(&request, cx),
        AnyRequest::SaslAuthenticate(request) => sasl::authenticate(&request, cx),
        AnyRequest::DescribeAcls(request) => spawn(acls::describe, request, cx),
        AnyRequest::CreateAcls(request) => spawn(acls::create, request, cx),
        AnyRequest::DeleteAcls(request) => spawn(acls::delete, request, cx),
        AnyRequest::DescribeUserScramCredentials(request) => {
            spawn(scram_users::describe, request, cx)
        }
        AnyRequest::AlterUserScramCredentials(request) => spawn(scram_users::alter, request, cx),
        AnyRequest::DescribeClientQuotas(request) => spawn(client_quotas::describe, request, cx),
        AnyRequest::AlterClientQuotas(request) => spawn(client_quotas::alter, request, cx),

        AnyRequest::CreatePartitions(request) => spawn(partitions::create, request, cx),
        AnyRequest::DescribeLogDirs(request) => spawn(partitions::describe_log_dirs, request, cx),
        AnyRequest::OffsetForLeaderEpoch(request) => {
            spawn(partitions::find_epoch_ends, request, cx)
        }
        AnyRequest::DescribeQuorum(request) => quorum::describe(&request, cx),
        AnyRequest::ElectLeaders(request) => spawn(quorum::elect, request, cx),
        AnyRequest::AlterPartitionReassignments(request) => {
            spawn(reassignments::alter, request, cx)
        }
        AnyRequest::ListPartitionReassignments(request) => spawn(reassignments::list, request, cx),
        AnyRequest::ListConfigResources(request) => spawn(describe_configs::list, request, cx),

        AnyRequest::AddPartitionsToTxn(request) => spawn(transaction::add_partitions, request, cx),
        AnyRequest::AddOffsetsToTxn(request) => spawn(transaction::add_offsets, request, cx),
        AnyRequest::TxnOffsetCommit(request) => spawn(transaction::commit_offsets, request, cx),
        AnyRequest::EndTxn(request) => spawn(transaction::end, request, cx),
        AnyRequest::WriteTxnMarkers(request) => {
            spawn(transaction_admin::write_markers, request, cx)
        }
        AnyRequest::DescribeProducers(request) => {
            spawn(transaction_admin::describe_producers, request, cx)
        }
        AnyRequest::DescribeTransactions(request) => {
            spawn(transaction_admin::describe, request, cx)
        }
        AnyRequest::ListTransactions(request) => spawn(transaction_admin::list, request, cx),

        AnyRequest::ConsumerGroupHeartbeat(request) => {
            spawn(consumer_heartbeat::consumer, request, cx)
        }
        AnyRequest::ConsumerGroupDescribe(request) => {
            let ids = request.group_ids;
            spawn(|ids, cx| consumer_heartbeat::describe(ids, GroupKind::Consumer, cx), ids, cx)
        }
        AnyRequest::ShareGroupHeartbeat(request) => spawn(consumer_heartbeat::share, request, cx),
        AnyRequest::ShareGroupDescribe(request) => {
            let ids = request.group_ids;
            spawn(|ids, cx| consumer_heartbeat::describe(ids, GroupKind::Share, cx), ids, cx)
        }
        AnyRequest::ShareFetch(request) => {
            let shares = cx.shares.get_or_insert_default().clone();
            spawn(|request, cx| share_fetch::fetch(request, shares, cx), request, cx)
        }
        AnyRequest::ShareAcknowledge(request) => {
            let shares = cx.shares.get_or_insert_default().clone();
            spawn(|request, cx| share_fetch::acknowledge(request, shares, cx), request, cx)
        }
        AnyRequest::DescribeShareGroupOffsets(request) => spawn(share_admin::describe, request, cx),
        AnyRequest::AlterShareGroupOffsets(request) => spawn(share_admin::alter, request, cx),
        AnyRequest::DeleteShareGroupOffsets(request) => spawn(share_admin::delete, request, cx),

        AnyRequest::OffsetDelete(request) => spawn(offset_delete::handle, request, cx),
        group_request @ (AnyRequest::OffsetCommit(_)
        | AnyRequest::OffsetFetch(_)
        | AnyRequest::JoinGroup(_)
        | AnyRequest::Heartbeat(_)
        | AnyRequest::LeaveGroup(_)
        | AnyRequest::SyncGroup(_)
        | AnyRequest::DescribeGroups(_)
        | AnyRequest::ListGroups(_)
        | AnyRequest::DeleteGroups(_)) => {
            spawn(|request, cx| group_requests::handle(request, body, cx), group_request, cx)
        }
    })
}

/// Counts 25 partition indexes as one resource, because a result takes far more memory than its index.
fn partition_resources(counts: impl Iterator<Item = usize>) -> usize {
    counts.sum::<usize>().div_ceil(25)
}

/// Returns the number of resources that count toward [`RESOURCES_MAX`].
fn resource_count(request: &AnyRequest) -> usize {
    match request {
        AnyRequest::FindCoordinator(request) => request.coordinator_keys.len(),
        AnyRequest::CreateTopics(request) => request.topics.len(),
        AnyRequest::DeleteTopics(request) => request.topics.len() + request.topic_names.len(),
        AnyRequest::DescribeConfigs(request) => request.resources.len(),
        AnyRequest::AlterConfigs(request) => request.resources.len(),
        AnyRequest::IncrementalAlterConfigs(request) => request.resources.len(),
        AnyRequest::OffsetFetch(request) => {
            // Old versions list the topics directly, and newer ones list them by group.
            let old = request.topics.iter().flatten().map(|topic| topic.partition_indexes.len());
            let topics = request.groups.iter().flat_map(|group| group.topics.iter().flatten());
            let partitions = topics.map(|topic| topic.partition_indexes.len()).chain(old);
            request.groups.len().max(partition_resources(partitions))
        }

        AnyRequest::AlterPartitionReassignments(request) => {
            request.topics.iter().map(|topic| topic.partitions.len().max(1)).sum()
        }
        AnyRequest::ElectLeaders(request) => partition_resources(
            request.topic_partitions.iter().flatten().map(|topic| topic.partitions.len()),
        ),
        AnyRequest::DescribeLogDirs(request) => {
            partition_resources(request.topics.iter().flatten().map(|topic| topic.partitions.len()))
        }
        AnyRequest::OffsetForLeaderEpoch(request) => {
            partition_resources(request.topics.iter().map(|topic| topic.partitions.len()))
        }
        AnyRequest::ListOffsets(request) => {
            partition_resources(request.topics.iter().map(|topic| topic.partitions.len()))
        }
        AnyRequest::DeleteRecords(request) => {
            partition_resources(request.topics.iter().map(|topic| topic.partitions.len()))
        }
        AnyRequest::OffsetDelete(request) => {
            partition_resources(request.topics.iter().map(|topic| topic.partitions.len()))
        }
        AnyRequest::DescribeQuorum(request) => {
            partition_resources(request.topics.iter().map(|topic| topic.partitions.len()))
        }

        AnyRequest::DescribeGroups(request) => request.groups.len(),
        AnyRequest::DeleteGroups(request) => request.groups_names.len(),
        AnyRequest::CreateAcls(request) => request.creations.len(),
        AnyRequest::DeleteAcls(request) => request.filters.len(),
        AnyRequest::DescribeUserScramCredentials(request) => {
            request.users.as_ref().map_or(0, Vec::len)
        }
        AnyRequest::AlterUserScramCredentials(request) => {
            request.deletions.len() + request.upsertions.len()
        }
        AnyRequest::DescribeClientQuotas(request) => request.components.len(),
        AnyRequest::AlterClientQuotas(request) => request.entries.len(),
        AnyRequest::CreatePartitions(request) => request.topics.len(),

        // A marker counts as many resources, because it needs a search of all transactions.
        AnyRequest::WriteTxnMarkers(request) => request.markers.len() * 1_000,
        AnyRequest::DescribeProducers(request) => {
            request.topics.iter().map(|topic| topic.partition_indexes.len()).sum()
        }
        AnyRequest::DescribeTransactions(request) => request.transactional_ids.len(),
        AnyRequest::ConsumerGroupDescribe(request) => request.group_ids.len(),
        AnyRequest::ShareGroupDescribe(request) => request.group_ids.len(),
        // A group counts as several resources, because it can have many partitions.
        AnyRequest::DescribeShareGroupOffsets(request) => request.groups.len() * 10,
        AnyRequest::AlterShareGroupOffsets(request) => {
            request.topics.iter().map(|topic| topic.partitions.len()).sum()
        }
        AnyRequest::DeleteShareGroupOffsets(request) => request.topics.len(),
        AnyRequest::ShareFetch(request) => {
            request.topics.iter().map(|topic| topic.partitions.len()).sum()
        }
        AnyRequest::ShareAcknowledge(request) => {
            request.topics.iter().map(|topic| topic.partitions.len()).sum()
        }
        AnyRequest::AddPartitionsToTxn(request) => {
            request.v3_and_below_topics.iter().map(|topic| topic.partitions.len()).sum()
        }
        AnyRequest::TxnOffsetCommit(request) => {
            request.topics.iter().map(|topic| topic.partitions.len()).sum()
        }

        AnyRequest::AddOffsetsToTxn(_)
        | AnyRequest::EndTxn(_)
        | AnyRequest::ListTransactions(_)
        | AnyRequest::ConsumerGroupHeartbeat(_)
        | AnyRequest::ShareGroupHeartbeat(_)
        | AnyRequest::Produce(_)
        | AnyRequest::ListPartitionReassignments(_)
        | AnyRequest::ListConfigResources(_)
        | AnyRequest::Fetch(_)
        | AnyRequest::Metadata(_)
        | AnyRequest::OffsetCommit(_)
        | AnyRequest::JoinGroup(_)
        | AnyRequest::Heartbeat(_)
        | AnyRequest::LeaveGroup(_)
        | AnyRequest::SyncGroup(_)
        | AnyRequest::ListGroups(_)
        | AnyRequest::ApiVersions(_)
        | AnyRequest::InitProducerId(_)
        | AnyRequest::DescribeCluster(_)
        | AnyRequest::DescribeAcls(_)
        | AnyRequest::DescribeTopicPartitions(_)
        | AnyRequest::SaslHandshake(_)
        | AnyRequest::SaslAuthenticate(_) => 0,
    }
}
