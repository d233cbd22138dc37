//! Copies the offsets that consumer groups have committed in the copied topics.
//!
//! An offset only moves forward, because its group can already have moved to this server. It never
//! passes the end of the copy, where a consumer would be reset.
//!
//! A pass copies the offsets once. A periodic pass skips the groups that have members on this
//! server, whereas the final one fails on them.

use std::collections::HashMap;

use broker_api::{
    Call, CoordinatorCommand, GroupAdmin as _, GroupPosition, Read, ReadOutcome, RequestError,
    StreamRef,
};
use bytes::Bytes;
use kafka::KafkaGroupAdmin;
use kafka_codec::ApiKey;
use kafka_codec::messages::{ListGroupsRequest, MetadataRequest, OffsetFetchRequest};
use service::task::TaskError;
use service::{LocalClient, calls};

use super::{LocalTopic, Origin};
use crate::kafka::METADATA_VERSION_MAX;
use crate::kafka::connection::Connection;
use crate::kafka::source::bootstrap;

/// The last version of OffsetFetch for a single group, and the first with `require_stable` (KIP-447).
const OFFSET_FETCH: i16 = 7;
/// The highest version of ListGroups that a copy sends.
const LIST_GROUPS_VERSION_MAX: i16 = 4;

/// An offset for each topic and partition.
type Offsets = HashMap<(Bytes, u32), u64>;

/// The occasion on which the groups are copied.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    /// A group that has members here is left for a later pass.
    Periodic,
    /// No pass follows, so every offset must be final and must be stored.
    Final,
}

/// Copies the groups of every remote broker. Each broker lists those that it coordinates.
pub(super) async fn copy_groups(
    origin: &Origin,
    client: &LocalClient,
    topics: &[LocalTopic<'_>],
    pass: Pass,
) -> Result<(), TaskError> {
    let ends = local_ends(client, topics).await;
    let ends = ends.map_err(|error| TaskError::failed("consume the copied topics", error))?;

    let remote = &origin.definition.remote;
    let mut connection = bootstrap(remote, &origin.client_id).await?;
    let request = MetadataRequest { topics: Some(Vec::new()), ..Default::default() };
    let version = connection.version(ApiKey::Metadata, METADATA_VERSION_MAX)?;
    let brokers = connection.call(&request, version).await?.brokers;

    for broker in brokers {
        let address = format!("{}:{}", broker.host, broker.port);
        let coordinator = &mut Connection::open(remote, &address, &origin.client_id).await?;
        let version = coordinator.version(ApiKey::ListGroups, LIST_GROUPS_VERSION_MAX)?;
        let listed = coordinator.call(&ListGroupsRequest::default(), version).await?;
        check(coordinator, "its groups", listed.error_code)?;

        for group in listed.groups {
            // Share groups and the workers of Kafka Connect commit no offsets.
            if matches!(group.protocol_type.as_str(), "share" | "connect") {
                continue;
            }
            let name = group.group_id.as_str();
            let positions = fetch_offsets(coordinator, name, &ends, pass).await?;
            let cause = match commit(client, name, positions).await {
                Ok(()) => continue,
                Err(RequestError::InUse) if pass == Pass::Periodic => continue,
                Err(RequestError::InUse) => "it has members on this server; stop them".to_owned(),
                Err(error) => error.to_string(),
            };
            return Err(TaskError::failed(format!("copy the offsets of group {name:?}"), cause));
        }
    }
    Ok(())
}

/// Returns the end of each partition, if the client may commit offsets for them.
async fn local_ends(
    client: &LocalClient,
    topics: &[LocalTopic<'_>],
) -> Result<Offsets, RequestError> {
    let mut ends = Offsets::new();
    for LocalTopic { status, .. } in topics {
        let stream = StreamRef::Id(status.id);
        let read = Call::read(Read::permission_check([stream.clone()]));
        let outcomes = client.send(read).await?;
        outcomes.into_iter().try_for_each(ReadOutcome::authorization)?;
        for partition in 0..status.partitions {
            let details = calls::inspect_partition(client, stream.clone(), partition).await?;
            ends.insert((status.name.clone(), partition), details.contents.end);
        }
    }
    Ok(ends)
}

/// Returns the remote offsets of a group in the partitions of `ends`, but at most these ends.
async fn fetch_offsets(
    coordinator: &mut Connection<'_>,
    group: &str,
    ends: &Offsets,
    pass: Pass,
) -> Result<Vec<GroupPosition>, TaskError> {
    let version = coordinator.version(ApiKey::OffsetFetch, OFFSET_FETCH)?;
    let supports_stable = version == OFFSET_FETCH;
    let request = OffsetFetchRequest {
        group_id: group.into(),
        topics: None,
        // No later pass corrects the final one, so it must not read offsets that an open
        // transaction is about to change (KIP-447).
        require_stable: pass == Pass::Final && supports_stable,
        ..Default::default()
    };
    let response = coordinator.call(&request, version).await?;
    let object = format!("the offsets of group {group:?}");
    check(coordinator, &object, response.error_code)?;

    let mut positions = Vec::new();
    for topic in response.topics {
        for result in topic.partitions {
            let stream = topic.name.bytes().clone();
            let partition = result.partition_index.cast_unsigned();
            // The group can also consume topics that are not copied.
            let Some(end) = ends.get(&(stream.clone(), partition)) else { continue };
            check(coordinator, &object, result.error_code)?;
            // A partition without a commit has the offset -1.
            if let Ok(offset) = u64::try_from(result.committed_offset) {
                positions.push(GroupPosition { stream, partition, offset: offset.min(*end) });
            }
        }
    }
    Ok(positions)
}

fn check(coordinator: &Connection<'_>, object: &str, code: i16) -> Result<(), TaskError> {
    match code {
        0 => Ok(()),
        _ => {
            Err(coordinator.failed(format_args!("{object} are not available (error code {code})")))
        }
    }
}

/// Commits those positions that are ahead of the local ones.
async fn commit(
    client: &LocalClient,
    group: &str,
    mut positions: Vec<GroupPosition>,
) -> Result<(), RequestError> {
    let admin = KafkaGroupAdmin;
    if !positions.is_empty() {
        let local =
            admin.decode_fetch_offsets(execute(client, admin.fetch_offsets(group)).await?)?;
        let local: Offsets = local
            .into_iter()
            .map(|position| ((position.stream, position.partition), position.offset))
            .collect();
        positions.retain(|remote| {
            let committed = local.get(&(remote.stream.clone(), remote.partition));
            committed.is_none_or(|offset| *offset < remote.offset)
        });
    }

    if positions.is_empty() {
        return Ok(());
    }
    admin.decode_reset_offsets(execute(client, admin.reset_offsets(group, &positions)).await?)
}

async fn execute(client: &LocalClient, command: CoordinatorCommand) -> Result<Bytes, RequestError> {
    client.send(Call::coordinator(command)).await
}
