//! The heartbeats and descriptions of consumer groups (KIP-848) and share groups (KIP-932).
//!
//! The coordinator does not know the topics. It tells the session what a member subscribes to, and
//! the session looks that up with the member's permissions and sends the heartbeat again.

use broker_api::{Call, Operation, RequestError, StreamStatus};
use bytes::Bytes;
use kafka_codec::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse, ShareGroupDescribeRequest, ShareGroupDescribeResponse,
    ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse, consumer_group_describe_response,
    share_group_describe_response,
};
use kafka_codec::{AnyResponse, ErrorCode, Text};

use crate::handler::RequestStatus;
use crate::internal::{
    self, FoundTopics, Lookup, RESOLVED_HEARTBEAT, Resolution, Topic, by_name, command_of,
    coordinate, look_up,
};
use crate::name_pattern::NamePattern;
use crate::task::TaskContext;

const DENIED: ErrorCode = ErrorCode::GroupAuthorizationFailed;

pub(crate) async fn consumer(
    request: ConsumerGroupHeartbeatRequest,
    cx: TaskContext,
) -> RequestStatus {
    let command = command_of(&request, &cx);
    heartbeat(&request.group_id, request.member_epoch, command, &cx).await.unwrap_or_else(|code| {
        ConsumerGroupHeartbeatResponse { error_code: code.number(), ..Default::default() }.into()
    })
}

pub(crate) async fn share(request: ShareGroupHeartbeatRequest, cx: TaskContext) -> RequestStatus {
    let command = command_of(&request, &cx);
    heartbeat(&request.group_id, request.member_epoch, command, &cx).await.unwrap_or_else(|code| {
        ShareGroupHeartbeatResponse { error_code: code.number(), ..Default::default() }.into()
    })
}

async fn heartbeat(
    group: &Text,
    member_epoch: i32,
    command: Bytes,
    cx: &TaskContext,
) -> Result<RequestStatus, ErrorCode> {
    // A member that leaves may not wait for the response, and a closed connection takes no second step.
    let resolution = match member_epoch < 0 {
        true => Resolution::default(),
        false => find_subscribed(group, command.clone(), cx).await?,
    };

    let command =
        [internal::encode(&RESOLVED_HEARTBEAT), internal::encode(&resolution), command].concat();
    let reply = cx.call(coordinate(group, Operation::Use, command.into())).await;
    internal::body(reply, DENIED).map(RequestStatus::EncodedResponse)
}

/// Asks the coordinator what the member of a heartbeat subscribes to, and looks that up.
async fn find_subscribed(
    group: &Text,
    command: Bytes,
    cx: &TaskContext,
) -> Result<Resolution, ErrorCode> {
    let reply = cx.call(coordinate(group, Operation::Use, command)).await;
    let lookup = internal::decode::<Lookup>(internal::body(reply, DENIED)?);
    let (lookup, _) = lookup.ok_or(ErrorCode::CoordinatorNotAvailable)?;

    let mut requests = look_up(lookup.names.iter().chain(&lookup.others).map(by_name));
    if !lookup.regex.is_empty() {
        // `resolve` expects the list of all topics as the last reply.
        let with_subjects = false;
        requests.push(Call::describe_streams(None, with_subjects));
    }
    resolve(&lookup, cx.calls.call_all(requests).await)
}

/// Converts the broker's replies to the list of topics that the coordinator needs for a heartbeat.
/// If the member subscribes with a regular expression, the last reply lists all topics.
fn resolve(
    lookup: &Lookup,
    mut replies: Vec<Result<Vec<StreamStatus>, RequestError>>,
) -> Result<Resolution, ErrorCode> {
    let mut resolution = Resolution::default();
    if !lookup.regex.is_empty() {
        let mut pattern = NamePattern::new(&lookup.regex)?;
        let Some(Ok(streams)) = replies.pop() else {
            return Err(ErrorCode::CoordinatorNotAvailable);
        };
        // Of the internal streams, only the offsets topic can match. The default stream is
        // internal, and its subjects are already in the list as topics of their own.
        let listed =
            streams.iter().filter(|topic| !topic.internal || topic.name == crate::OFFSETS_TOPIC);
        let listed = listed.filter(|stream| stream.error.is_none());
        resolution.topics = pattern.select(listed.map(Topic::of), |topic| topic.name.as_bytes())?;
        resolution.matches = resolution.topics.iter().map(|topic| topic.name.clone()).collect();
        // This makes the coordinator replace the member's earlier matches, even by an empty list.
        resolution.has_matches = true;
    }

    // Add the topics that this member names, and those of the classic members (`others`).
    let found = FoundTopics::new(replies);
    for (index, name) in lookup.names.iter().chain(&lookup.others).enumerate() {
        let is_of_other_member = index >= lookup.names.len();
        match found.get(&by_name(name)) {
            Ok(topic) => resolution.topics.push(topic.clone()),
            // This member needs no permission for the topics of the others.
            Err(ErrorCode::TopicAuthorizationFailed) if is_of_other_member => {}
            Err(
                code @ (ErrorCode::TopicAuthorizationFailed | ErrorCode::CoordinatorNotAvailable),
            ) => return Err(code),
            // A missing topic is reported with its name only.
            Err(_) => resolution.topics.push(Topic { name: name.clone(), ..Default::default() }),
        }
    }
    Ok(resolution)
}

/// The kind of the groups that a request describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupKind {
    Consumer,
    Share,
}

/// Describes several groups, with one command per group.
pub(crate) async fn describe(
    mut groups: Vec<Text>,
    kind: GroupKind,
    cx: TaskContext,
) -> AnyResponse {
    let mut seen = hashbrown::HashSet::new();
    groups.retain(|group| seen.insert(group.clone()));

    match kind {
        GroupKind::Share => describe_share_groups(groups, cx).await,
        GroupKind::Consumer => describe_consumer_groups(groups, cx).await,
    }
}

async fn describe_share_groups(groups: Vec<Text>, cx: TaskContext) -> AnyResponse {
    let commands = groups.iter().map(|group| {
        let request =
            ShareGroupDescribeRequest { group_ids: vec![group.clone()], ..Default::default() };
        coordinate(group, Operation::Describe, command_of(&request, &cx))
    });
    let replies = cx.calls.call_all(commands.collect()).await;

    let version = cx.version();
    let replies = groups.into_iter().zip(replies);
    let groups = replies.flat_map(|(group_id, reply)| {
        match internal::response::<ShareGroupDescribeResponse>(reply, version, DENIED) {
            Ok(response) => response.groups,
            Err(code) => vec![share_group_describe_response::DescribedGroup {
                error_code: code.number(),
                group_id,
                ..Default::default()
            }],
        }
    });
    AnyResponse::from(ShareGroupDescribeResponse { groups: groups.collect(), ..Default::default() })
}

async fn describe_consumer_groups(groups: Vec<Text>, cx: TaskContext) -> AnyResponse {
    let commands = groups.iter().map(|group| {
        let request =
            ConsumerGroupDescribeRequest { group_ids: vec![group.clone()], ..Default::default() };
        coordinate(group, Operation::Describe, command_of(&request, &cx))
    });
    let replies = cx.calls.call_all(commands.collect()).await;

    let version = cx.version();
    let replies = groups.into_iter().zip(replies);
    let groups = replies.flat_map(|(group_id, reply)| {
        match internal::response::<ConsumerGroupDescribeResponse>(reply, version, DENIED) {
            Ok(response) => response.groups,
            Err(code) => vec![consumer_group_describe_response::DescribedGroup {
                error_code: code.number(),
                group_id,
                ..Default::default()
            }],
        }
    });
    AnyResponse::from(ConsumerGroupDescribeResponse {
        groups: groups.collect(),
        ..Default::default()
    })
}
