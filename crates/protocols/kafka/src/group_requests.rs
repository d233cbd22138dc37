//! Forwards consumer group requests to the group coordinator and returns its responses.
//!
//! ```text
//! command  [api key: i16][version: i16][client host: string][client id: nullable string][body]
//! ```
//!
//! Strings have a 16-bit length, and the body is the request body as received. The coordinator
//! returns a response body of the same version. A request for several groups becomes one command
//! per group, so that groups can have different coordinators.

use broker_api::{Operation, ReplyFuture, RequestError};
use bytes::Bytes;
use kafka_codec::messages::delete_groups_response::DeletableGroupResult;
use kafka_codec::messages::describe_groups_response::DescribedGroup;
use kafka_codec::messages::offset_fetch_response::OffsetFetchResponseGroup;
use kafka_codec::messages::{
    DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse,
    HeartbeatResponse, JoinGroupResponse, LeaveGroupResponse, ListGroupsResponse,
    OffsetFetchRequest, OffsetFetchResponse, SyncGroupResponse,
};
use kafka_codec::wire::Writer;
use kafka_codec::{AnyRequest, AnyResponse, ApiKey, ErrorCode, Limits, Text};

use crate::handler::RequestStatus;
use crate::internal::{coordinate, encoded_command};
use crate::task::TaskContext;
use crate::{offset_commit, offset_fetch, resume_offsets};

/// The error code for a coordinator that does not respond. It makes the client look up the
/// coordinator again.
pub(crate) const UNAVAILABLE: ErrorCode = ErrorCode::CoordinatorNotAvailable;

/// Returns the error code for a command that was rejected before the coordinator produced a
/// response.
pub(crate) fn coordinator_error(error: &RequestError) -> ErrorCode {
    if *error == RequestError::PermissionDenied {
        ErrorCode::GroupAuthorizationFailed
    } else if *error == RequestError::UnknownOutcome {
        ErrorCode::RequestTimedOut
    } else {
        UNAVAILABLE
    }
}

/// Sets the error code of a group response, or of each group in it.
fn set_error_code(response: &mut AnyResponse, code: ErrorCode) {
    let code = code.number();
    if let AnyResponse::JoinGroup(response) = response {
        response.error_code = code;
    } else if let AnyResponse::SyncGroup(response) = response {
        response.error_code = code;
    } else if let AnyResponse::Heartbeat(response) = response {
        response.error_code = code;
    } else if let AnyResponse::LeaveGroup(response) = response {
        response.error_code = code;
    } else if let AnyResponse::ListGroups(response) = response {
        response.error_code = code;
    } else if let AnyResponse::OffsetFetch(response) = response {
        // The response is either for one group or for a list of groups.
        if response.groups.is_empty() {
            response.error_code = code;
        }
        response.groups.iter_mut().for_each(|group| group.error_code = code);
    } else if let AnyResponse::DescribeGroups(response) = response {
        response.groups.iter_mut().for_each(|group| group.error_code = code);
    } else if let AnyResponse::DeleteGroups(response) = response {
        response.results.iter_mut().for_each(|result| result.error_code = code);
    }
}

/// The first OffsetFetch version that can list several groups.
const FIRST_FETCH_OF_GROUPS: i16 = 8;
/// The first OffsetFetch version that identifies topics by ID.
const FIRST_BY_ID: i16 = 10;

/// Forwards a group request to the coordinator.
#[expect(clippy::wildcard_enum_match_arm, reason = "other modules handle the other APIs")]
pub(crate) async fn handle(request: AnyRequest, body: Bytes, cx: TaskContext) -> RequestStatus {
    let error_code = UNAVAILABLE.number();
    let api = request.key();

    // The fallback is the response in case the command fails.
    let (group, mut fallback): (Text, AnyResponse) = match request {
        AnyRequest::JoinGroup(request) => {
            let member_id = request.member_id;
            let generation_id = -1;
            let response =
                JoinGroupResponse { error_code, member_id, generation_id, ..Default::default() };
            (request.group_id, response.into())
        }
        AnyRequest::SyncGroup(request) => {
            let response = SyncGroupResponse { error_code, ..Default::default() };
            (request.group_id, response.into())
        }
        AnyRequest::Heartbeat(request) => {
            let response = HeartbeatResponse { error_code, ..Default::default() };
            (request.group_id, response.into())
        }
        AnyRequest::LeaveGroup(request) => {
            let response = LeaveGroupResponse { error_code, ..Default::default() };
            (request.group_id, response.into())
        }
        AnyRequest::ListGroups(_) => {
            let response = ListGroupsResponse { error_code, ..Default::default() };
            (Text::default(), response.into())
        }
        AnyRequest::OffsetCommit(request) => {
            return offset_commit::handle(request, &cx).await.into();
        }
        AnyRequest::OffsetFetch(mut request) if cx.version() >= FIRST_FETCH_OF_GROUPS => {
            // Duplicates would let a small request produce a very large response.
            let mut seen = hashbrown::HashSet::new();
            request.groups.retain(|group| seen.insert(group.group_id.clone()));
            return match cx.version() >= FIRST_BY_ID {
                true => offset_fetch::fetch(request, &cx).await.into(),
                false => fetch_each(request, &cx).await.into(),
            };
        }
        AnyRequest::OffsetFetch(request) => {
            let response = OffsetFetchResponse { error_code, ..Default::default() };
            (request.group_id, response.into())
        }
        AnyRequest::DescribeGroups(request) => return describe_each(request, &cx).await.into(),
        AnyRequest::DeleteGroups(request) => return delete_each(request, &cx).await.into(),
        _ => {
            debug_assert!(false, "{api:?} is not a group request");
            return RequestStatus::NoResponse;
        }
    };

    let code = match call_group(&group, api, cx.version(), &body, &cx).await {
        Ok(body) if api == ApiKey::OffsetFetch => {
            let body = resume_offsets::adjust_single_group(body, &cx).await;
            return RequestStatus::EncodedResponse(body);
        }
        Ok(body) => return RequestStatus::EncodedResponse(body),
        // Report an unavailable coordinator, because the Java consumer fails if a membership
        // request gets REQUEST_TIMED_OUT.
        Err(RequestError::UnknownOutcome) => UNAVAILABLE,
        Err(error) => coordinator_error(&error),
    };
    set_error_code(&mut fallback, code);
    fallback.into()
}

/// Submits an encoded request body to the group coordinator.
pub(crate) fn call_group<'a>(
    group: &Text,
    api: ApiKey,
    version: i16,
    body: &[u8],
    cx: &'a TaskContext,
) -> ReplyFuture<'a, Bytes> {
    cx.call(coordinate(group, operation_of(api), encoded_command(api, version, body, cx)))
}

/// Returns the operation to authorize for an API (Kafka's READ, DESCRIBE or DELETE on a group).
fn operation_of(api: ApiKey) -> Operation {
    if matches!(api, ApiKey::DescribeGroups | ApiKey::ListGroups | ApiKey::OffsetFetch) {
        Operation::Describe
    } else if api == ApiKey::DeleteGroups || api == ApiKey::OffsetDelete {
        Operation::Delete
    } else {
        Operation::Use
    }
}

/// The part of a request that is about one group.
struct GroupCall {
    group_id: Text,
    request: AnyRequest,
    /// The response in case the command fails.
    fallback: AnyResponse,
}

/// Sends one command per group, and adds the responses to `merged`.
async fn call_groups(
    groups: Vec<GroupCall>,
    mut merged: AnyResponse,
    cx: &TaskContext,
) -> AnyResponse {
    let version = cx.version();
    let mut pending = Vec::with_capacity(groups.len());
    for GroupCall { group_id, request, fallback } in groups {
        let mut body = Writer::new(version, request.key().is_flexible(version));
        request.write(&mut body);
        let reply = call_group(&group_id, request.key(), version, &body.into_bytes(), cx);
        pending.push((reply, fallback));
    }

    // `part` starts as the group's fallback response, which a successful reply replaces.
    for (reply, mut part) in pending {
        match reply.await {
            Ok(body) => {
                let decoded =
                    AnyResponse::decode(part.key(), cx.version(), body.clone(), &Limits::default());
                // The reply to the deletion of a share group is followed by its topics. The group
                // has consumers of them in the broker, which the session must delete.
                if let Ok(AnyResponse::DeleteGroups(response)) = &decoded
                    && let Some(result) = response.results.first()
                {
                    let topics = crate::internal::deleted_topics(response, cx.version(), &body);
                    crate::share_admin::delete_consumers(&result.group_id, &topics, cx);
                }

                debug_assert!(
                    decoded.is_ok(),
                    "the coordinator responds in the version of the command"
                );
                if let Ok(decoded) = decoded {
                    part = decoded;
                }
            }
            Err(error) => set_error_code(&mut part, coordinator_error(&error)),
        }
        merge_response(&mut merged, part);
    }
    merged
}

fn merge_response(merged: &mut AnyResponse, part: AnyResponse) {
    if let AnyResponse::DescribeGroups(merged) = merged {
        if let AnyResponse::DescribeGroups(mut part) = part {
            merged.groups.append(&mut part.groups);
        }
    } else if let AnyResponse::DeleteGroups(merged) = merged {
        if let AnyResponse::DeleteGroups(mut part) = part {
            merged.results.append(&mut part.results);
        }
    } else if let AnyResponse::OffsetFetch(merged) = merged
        && let AnyResponse::OffsetFetch(mut part) = part
    {
        merged.groups.append(&mut part.groups);
    }
}

async fn describe_each(mut request: DescribeGroupsRequest, cx: &TaskContext) -> AnyResponse {
    // Duplicates would let a small request produce a very large response.
    let mut seen = hashbrown::HashSet::new();
    request.groups.retain(|id| seen.insert(id.clone()));

    let include_authorized_operations = request.include_authorized_operations;
    let groups = request.groups.into_iter().map(|group_id| {
        let single =
            DescribeGroupsRequest { groups: vec![group_id.clone()], include_authorized_operations };
        let group = DescribedGroup {
            error_code: UNAVAILABLE.into(),
            group_id: group_id.clone(),
            ..Default::default()
        };
        let response = DescribeGroupsResponse { groups: vec![group], ..Default::default() };
        GroupCall { group_id, request: single.into(), fallback: response.into() }
    });
    call_groups(groups.collect(), DescribeGroupsResponse::default().into(), cx).await
}

async fn delete_each(request: DeleteGroupsRequest, cx: &TaskContext) -> AnyResponse {
    let groups = request.groups_names.into_iter().map(|group_id| {
        let single = DeleteGroupsRequest { groups_names: vec![group_id.clone()] };
        let result =
            DeletableGroupResult { group_id: group_id.clone(), error_code: UNAVAILABLE.into() };
        let response = DeleteGroupsResponse { results: vec![result], ..Default::default() };
        GroupCall { group_id, request: single.into(), fallback: response.into() }
    });
    call_groups(groups.collect(), DeleteGroupsResponse::default().into(), cx).await
}

async fn fetch_each(request: OffsetFetchRequest, cx: &TaskContext) -> AnyResponse {
    let require_stable = request.require_stable;
    let groups = request.groups.into_iter().map(|group| {
        let group_id = group.group_id.clone();
        let single =
            OffsetFetchRequest { groups: vec![group], require_stable, ..Default::default() };
        let response = OffsetFetchResponse {
            groups: vec![unavailable_group(group_id.clone())],
            ..Default::default()
        };
        GroupCall { group_id, request: single.into(), fallback: response.into() }
    });

    let mut response =
        call_groups(groups.collect(), OffsetFetchResponse::default().into(), cx).await;
    if let AnyResponse::OffsetFetch(response) = &mut response {
        resume_offsets::adjust_groups(&mut response.groups, cx).await;
    }
    response
}

/// Returns the OffsetFetch result of a group whose coordinator did not respond.
fn unavailable_group(group_id: Text) -> OffsetFetchResponseGroup {
    OffsetFetchResponseGroup { group_id, error_code: UNAVAILABLE.into(), ..Default::default() }
}
