//! Forwarding of group requests to the coordinator.

use broker_api::{
    CoordinatorCommand, ReadItem, ReadOutcome, ReadRequest, Reply, Request, RequestError,
    RequestId, ServiceRequest, StreamRef, StreamRequest, StreamStatus,
};
use bytes::Bytes;
use kafka_codec::messages::delete_groups_response::DeletableGroupResult;
use kafka_codec::messages::describe_groups_response::DescribedGroup;
use kafka_codec::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_codec::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_codec::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};
use kafka_codec::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartitions, OffsetFetchResponseTopics,
};
use kafka_codec::messages::{
    ConsumerGroupHeartbeatRequest, DeleteGroupsRequest, DeleteGroupsResponse,
    DescribeGroupsRequest, DescribeGroupsResponse, FindCoordinatorRequest, HeartbeatRequest,
    HeartbeatResponse, LeaveGroupRequest, ListGroupsRequest, ListGroupsResponse,
    OffsetCommitRequest, OffsetCommitResponse, OffsetFetchRequest, OffsetFetchResponse,
};
use kafka_codec::{AnyResponse, ApiKey, ErrorCode, Limits, Message, Text, Uuid};

use super::client::{TestClient, id, name, stream};

const UNAVAILABLE: i16 = ErrorCode::CoordinatorNotAvailable as i16;

fn take_command(client: &mut TestClient) -> (RequestId, CoordinatorCommand) {
    let (token, request) = client.take_request();
    let Request::Service(ServiceRequest::Coordinator(command)) = request else {
        panic!("{request:?}")
    };
    (token, command)
}

/// Decodes the request in a command, which must have the given version.
fn in_command<T: Message>(command: &CoordinatorCommand, version: i16) -> T {
    // key, version, "/127.0.0.1", "test"
    let head = 2 + 2 + 2 + 10 + 2 + 4;
    assert_eq!(
        command.command[..4],
        [&T::KEY.number().to_be_bytes()[..], &version.to_be_bytes()].concat()
    );
    T::decode(command.command.slice(head..), version, &Limits::default()).unwrap()
}

#[test]
fn command_carries_version_client_and_unchanged_body() {
    let mut client = TestClient::new();
    let request = HeartbeatRequest {
        group_id: "g".into(),
        generation_id: 3,
        member_id: "m".into(),
        ..Default::default()
    };
    client.send(request.clone(), 2).unwrap();
    let (token, command) = take_command(&mut client);
    assert_eq!((&command.coordinator[..], &command.key[..]), (&b"kafka-groups"[..], &b"g"[..]));
    let expected = b"\0\x0c\0\x02\0\x0a/127.0.0.1\0\x04test\0\x01g\0\0\0\x03\0\x01m";
    assert_eq!(&command.command[..], expected);
    let answer = HeartbeatResponse { error_code: 27, ..Default::default() };
    client.reply(token, Reply::Coordinator(answer.encode(2))).unwrap();
    let AnyResponse::Heartbeat(response) = client.response() else { panic!() };
    assert_eq!(response.error_code, 27);
}

#[test]
fn rejected_command_returns_coordinator_not_available() {
    let rejected = || Reply::Error(RequestError::NotFound);
    let (_, response) = TestClient::new().exchange(HeartbeatRequest::default(), 4, rejected());
    let AnyResponse::Heartbeat(response) = response else { panic!() };
    assert_eq!(response.error_code, UNAVAILABLE);
    let response = commit_after_lookup("t", 8, rejected());
    let AnyResponse::OffsetCommit(response) = response else { panic!() };
    assert_eq!(response.topics[0].partitions[0].error_code, UNAVAILABLE);
}

#[test]
fn heartbeat_with_unknown_outcome_returns_coordinator_not_available() {
    let unknown = Reply::Error(RequestError::UnknownOutcome);
    let (_, response) = TestClient::new().exchange(HeartbeatRequest::default(), 4, unknown);
    let AnyResponse::Heartbeat(response) = response else { panic!() };
    assert_eq!(response.error_code, UNAVAILABLE);
}

#[test]
fn heartbeat_does_not_take_a_topic_without_a_leader_for_deleted() {
    let mut client = TestClient::new();
    client.send(ConsumerGroupHeartbeatRequest::default(), 1).unwrap();
    let (token, _) = take_command(&mut client);
    // The coordinator asks for the topic `t`, for no other, and for no regular expression.
    client.reply(token, Reply::Coordinator(Bytes::from_static(b"\x02\x02t\x01\x01"))).unwrap();
    let (token, _) = client.take_request();
    let unavailable =
        StreamStatus { error: Some(RequestError::ShardUnavailable), ..stream("t", 0) };
    client.reply(token, Reply::Streams(vec![unavailable])).unwrap();
    assert!(client.requests.is_empty(), "{:?}", client.requests);
    let AnyResponse::ConsumerGroupHeartbeat(response) = client.response() else { panic!() };
    assert_eq!(response.error_code, UNAVAILABLE);
}

#[test]
fn find_coordinator_returns_this_node() {
    let mut client = TestClient::new();
    let find = FindCoordinatorRequest { key: "g".into(), ..Default::default() };
    client.send(find, 2).unwrap();
    let AnyResponse::FindCoordinator(response) = client.response() else { panic!() };
    assert_eq!((response.error_code, response.node_id, response.port), (0, 1, 9092));
    let coordinator_keys = vec!["g".into(), "h".into()];
    client.send(FindCoordinatorRequest { coordinator_keys, ..Default::default() }, 4).unwrap();
    let AnyResponse::FindCoordinator(response) = client.response() else { panic!() };
    let keys: Vec<_> = response.coordinators.iter().map(|it| it.key.to_string()).collect();
    assert_eq!(keys, ["g", "h"]);
    assert!(response.coordinators.iter().all(|it| it.node_id == 1 && it.error_code == 0));
}

#[test]
fn list_groups_is_one_command_without_a_key() {
    let mut client = TestClient::new();
    client.send(ListGroupsRequest::default(), 4).unwrap();
    let (token, command) = take_command(&mut client);
    assert!(command.key.is_empty());
    client.reply(token, Reply::Coordinator(ListGroupsResponse::default().encode(4))).unwrap();
    assert!(matches!(client.response(), AnyResponse::ListGroups(_)));
}

#[test]
fn multi_group_request_is_split_and_merged() {
    let mut client = TestClient::new();
    let groups: Vec<Text> = vec!["g".into(), "h".into()];
    client.send(DescribeGroupsRequest { groups: groups.clone(), ..Default::default() }, 5).unwrap();
    assert_eq!(client.requests.len(), 2);
    let tokens: Vec<_> = client.requests.drain(..).map(|(token, _)| token.unwrap()).collect();
    let group = DescribedGroup { group_id: "h".into(), ..Default::default() };
    let answer = DescribeGroupsResponse { groups: vec![group], ..Default::default() };
    client.reply(tokens[1], Reply::Coordinator(answer.encode(5))).unwrap();
    client.reply(tokens[0], Reply::Error(RequestError::NotFound)).unwrap();
    let AnyResponse::DescribeGroups(response) = client.response() else { panic!() };
    let codes: Vec<_> =
        response.groups.iter().map(|it| (it.group_id.to_string(), it.error_code)).collect();
    assert_eq!(codes, [("g".to_owned(), UNAVAILABLE), ("h".to_owned(), 0)]);

    client.send(DeleteGroupsRequest { groups_names: groups }, 2).unwrap();
    for (token, request) in std::mem::take(&mut client.requests) {
        let Request::Service(ServiceRequest::Coordinator(command)) = request else { panic!() };
        let request: DeleteGroupsRequest = in_command(&command, 2);
        let group_id = request.groups_names[0].clone();
        let result = DeletableGroupResult { group_id, error_code: 0 };
        let answer = DeleteGroupsResponse { results: vec![result], ..Default::default() };
        client.reply(token.unwrap(), Reply::Coordinator(answer.encode(2))).unwrap();
    }
    let AnyResponse::DeleteGroups(response) = client.response() else { panic!() };
    assert_eq!(response.results.len(), 2);
}

fn commit(topics: &[&str]) -> OffsetCommitRequest {
    let topic = |name: &&str| OffsetCommitRequestTopic {
        name: (*name).into(),
        topic_id: Uuid(id(name)),
        partitions: vec![OffsetCommitRequestPartition {
            committed_offset: 5,
            ..Default::default()
        }],
    };
    OffsetCommitRequest {
        group_id: "g".into(),
        topics: topics.iter().map(topic).collect(),
        ..Default::default()
    }
}

/// Replies to the first request of a commit, which checks that the client can read its topics.
fn allow_reads(client: &mut TestClient) {
    let (token, request) = client.requests.remove(0);
    let Request::Read(ReadRequest::Batches(read)) = request else { panic!("{request:?}") };
    let outcome = |ReadItem { stream, partition, .. }| {
        let error = Some(RequestError::NotFound);
        let batches = Vec::new();
        ReadOutcome {
            stream,
            partition,
            error,
            end: 0,
            unstable: 0,
            start: 0,
            batches,
            replica: None,
        }
    };
    let outcomes = read.items.into_iter().map(outcome).collect();
    client.reply(token.unwrap(), Reply::Read(outcomes)).unwrap();
}

/// Commits in one topic whose lookup gets this reply, and returns the response.
fn commit_after_lookup(topic: &str, version: i16, lookup: Reply) -> AnyResponse {
    let mut client = TestClient::new();
    client.send(commit(&[topic]), version).unwrap();
    allow_reads(&mut client);
    let (token, _) = client.take_request();
    client.reply(token, lookup).unwrap();
    client.response()
}

fn by_id(name: &str) -> StreamStatus {
    StreamStatus { requested: StreamRef::Id(id(name)), ..stream(name, 1) }
}

fn gone(name: &str) -> StreamStatus {
    StreamStatus { error: Some(RequestError::NotFound), id: [0; 16], ..by_id(name) }
}

#[test]
fn offset_commit_for_a_deleted_topic_is_rejected() {
    let mut client = TestClient::new();
    client.send(commit(&["a", "gone"]), 7).unwrap();
    allow_reads(&mut client);
    let (token, submitted) = client.take_request();
    let Request::Stream(StreamRequest::Describe { streams, create: false }) = submitted else {
        panic!("{submitted:?}")
    };
    assert_eq!(streams, Some(vec![name("a"), name("gone")]));
    let gone = StreamStatus { requested: name("gone"), ..gone("gone") };
    client.reply(token, Reply::Streams(vec![stream("a", 1), gone])).unwrap();
    let (token, command) = take_command(&mut client);
    let request: OffsetCommitRequest = in_command(&command, 7);
    assert_eq!((request.topics.len(), &request.topics[0].name[..]), (1, "a"));
    let partitions = vec![OffsetCommitResponsePartition::default()];
    let topic = OffsetCommitResponseTopic { name: "a".into(), partitions, ..Default::default() };
    let answer = OffsetCommitResponse { topics: vec![topic], ..Default::default() };
    client.reply(token, Reply::Coordinator(answer.encode(7))).unwrap();
    let AnyResponse::OffsetCommit(response) = client.response() else { panic!() };
    let codes = response.topics.iter().map(|it| (&it.name[..], it.partitions[0].error_code));
    let unknown = ErrorCode::UnknownTopicOrPartition.number();
    assert_eq!(codes.collect::<Vec<_>>(), [("a", 0), ("gone", unknown)]);
}

#[test]
fn offset_commit_forwards_only_the_last_entry_of_a_repeated_partition() {
    let mut client = TestClient::new();
    let mut request = commit(&["a", "a"]);
    let entry =
        |committed_offset| OffsetCommitRequestPartition { committed_offset, ..Default::default() };
    request.topics[1].partitions = (1..=50_000).map(entry).collect();
    client.send(request, 7).unwrap();
    allow_reads(&mut client);
    let (token, _) = client.take_request();
    client.reply(token, Reply::Streams(vec![stream("a", 1)])).unwrap();
    let (token, command) = take_command(&mut client);
    let forwarded: OffsetCommitRequest = in_command(&command, 7);
    let partitions = forwarded.topics.iter().flat_map(|topic| &topic.partitions);
    assert_eq!(partitions.map(|it| it.committed_offset).collect::<Vec<_>>(), [50_000]);
    let partitions = vec![OffsetCommitResponsePartition::default()];
    let topic = OffsetCommitResponseTopic { name: "a".into(), partitions, ..Default::default() };
    let answer = OffsetCommitResponse { topics: vec![topic], ..Default::default() };
    client.reply(token, Reply::Coordinator(answer.encode(7))).unwrap();
    let AnyResponse::OffsetCommit(response) = client.response() else { panic!() };
    let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    assert_eq!(partitions.filter(|it| it.error_code == 0).count(), 50_001);
}

#[test]
fn offset_commit_is_rejected_when_its_rows_are_too_large() {
    let mut client = TestClient::new();
    let mut request = commit(&["a", "b"]);
    request.group_id = Text::from("g".repeat(1_024));
    let entry =
        |partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() };
    request.topics.iter_mut().for_each(|it| it.partitions = (0..1_024).map(entry).collect());
    client.send(request, 7).unwrap();
    allow_reads(&mut client);
    let (token, _) = client.take_request();
    client.reply(token, Reply::Streams(vec![stream("a", 1_024), stream("b", 1_024)])).unwrap();
    let AnyResponse::OffsetCommit(response) = client.response() else { panic!() };
    let too_large = ErrorCode::InvalidCommitOffsetSize.number();
    let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    assert_eq!(partitions.filter(|it| it.error_code == too_large).count(), 2_048);
}

#[test]
fn offset_commit_for_a_missing_partition_is_rejected() {
    let mut client = TestClient::new();
    let mut request = commit(&["a"]);
    let missing =
        |partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() };
    request.topics[0].partitions.extend([missing(1), missing(-1)]);
    client.send(request, 7).unwrap();
    allow_reads(&mut client);
    let (token, _) = client.take_request();
    client.reply(token, Reply::Streams(vec![stream("a", 1)])).unwrap();
    let (token, command) = take_command(&mut client);
    let forwarded: OffsetCommitRequest = in_command(&command, 7);
    assert_eq!(forwarded.topics[0].partitions.len(), 1);
    let partitions = vec![OffsetCommitResponsePartition::default()];
    let topic = OffsetCommitResponseTopic { name: "a".into(), partitions, ..Default::default() };
    let answer = OffsetCommitResponse { topics: vec![topic], ..Default::default() };
    client.reply(token, Reply::Coordinator(answer.encode(7))).unwrap();
    let AnyResponse::OffsetCommit(response) = client.response() else { panic!() };
    let codes = response.topics[0].partitions.iter().map(|partition| partition.error_code);
    let unknown = ErrorCode::UnknownTopicOrPartition.number();
    assert_eq!(codes.collect::<Vec<_>>(), [0, unknown, unknown]);
}

#[test]
fn offset_commit_is_submitted_before_a_following_leave() {
    let mut client = TestClient::new();
    let frames = [
        client.frame(&commit(&["a"]).into(), 7),
        client.frame(&LeaveGroupRequest::default().into(), 3),
    ];
    client.bytes(&frames.concat()).unwrap();
    allow_reads(&mut client);
    let (token, _) = client.take_request();
    assert!(client.paused, "the commit has not been submitted yet");
    client.reply(token, Reply::Streams(vec![stream("a", 1)])).unwrap();
    assert!(!client.paused);
    client.feed_again().unwrap();
    let commands = client.requests.iter().map(|(_, request)| {
        let Request::Service(ServiceRequest::Coordinator(command)) = request else {
            panic!("{request:?}")
        };
        command.command[1]
    });
    let expected = [ApiKey::OffsetCommit, ApiKey::LeaveGroup].map(|api| api.number() as u8);
    assert_eq!(commands.collect::<Vec<_>>(), expected);
}

#[test]
fn offset_commit_looks_up_many_topics_in_chunks() {
    let mut client = TestClient::new();
    let names: Vec<_> = (0..10_001).map(|number| format!("t{number}")).collect();
    client.send(commit(&names.iter().map(String::as_str).collect::<Vec<_>>()), 7).unwrap();
    allow_reads(&mut client);
    for (token, submitted) in std::mem::take(&mut client.requests) {
        assert!(client.requests.is_empty(), "the commit waits for all lookups");
        let Request::Stream(StreamRequest::Describe { streams, .. }) = submitted else {
            panic!("{submitted:?}")
        };
        let streams = streams.unwrap().into_iter().map(|submitted| {
            let StreamRef::Name(name) = submitted else { panic!("{submitted:?}") };
            stream(std::str::from_utf8(&name).unwrap(), 1)
        });
        assert!(streams.len() <= 10_000, "the broker's limit per lookup");
        client.reply(token.unwrap(), Reply::Streams(streams.collect())).unwrap();
    }
    let (_, command) = take_command(&mut client);
    assert_eq!(in_command::<OffsetCommitRequest>(&command, 7).topics.len(), names.len());
}

#[test]
fn offset_commit_by_id_is_forwarded_by_name() {
    let mut client = TestClient::new();
    client.send(commit(&["a", "gone"]), 10).unwrap();
    allow_reads(&mut client);
    let (token, submitted) = client.take_request();
    let Request::Stream(StreamRequest::Describe { streams, create: false }) = submitted else {
        panic!("{submitted:?}")
    };
    assert_eq!(streams, Some(vec![StreamRef::Id(id("a")), StreamRef::Id(id("gone"))]));
    client.reply(token, Reply::Streams(vec![by_id("a"), gone("gone")])).unwrap();
    let (token, command) = take_command(&mut client);
    let request: OffsetCommitRequest = in_command(&command, 9);
    assert_eq!((request.topics.len(), &request.topics[0].name[..]), (1, "a"));
    let partitions = vec![OffsetCommitResponsePartition::default()];
    let topic = OffsetCommitResponseTopic { name: "a".into(), partitions, ..Default::default() };
    let answer = OffsetCommitResponse { topics: vec![topic], ..Default::default() };
    client.reply(token, Reply::Coordinator(answer.encode(9))).unwrap();
    let AnyResponse::OffsetCommit(response) = client.response() else { panic!() };
    let codes: Vec<_> = response
        .topics
        .iter()
        .map(|topic| (topic.topic_id, topic.partitions[0].error_code))
        .collect();
    let unknown = ErrorCode::UnknownTopicId.number();
    assert_eq!(codes, [(Uuid(id("a")), 0), (Uuid(id("gone")), unknown)]);
}

#[test]
fn offset_commit_of_only_unknown_ids_skips_the_coordinator() {
    let response = commit_after_lookup("gone", 10, Reply::Streams(vec![gone("gone")]));
    let AnyResponse::OffsetCommit(response) = response else { panic!() };
    let code = response.topics[0].partitions[0].error_code;
    assert_eq!(code, ErrorCode::UnknownTopicId.number());
}

fn offset_fetch(topics: Option<&[&str]>) -> OffsetFetchRequest {
    let topic = |name: &&str| OffsetFetchRequestTopics {
        name: (*name).into(),
        topic_id: Uuid(id(name)),
        partition_indexes: vec![0],
    };
    let group = OffsetFetchRequestGroup {
        group_id: "g".into(),
        topics: topics.map(|topics| topics.iter().map(topic).collect()),
        ..Default::default()
    };
    OffsetFetchRequest { groups: vec![group], ..Default::default() }
}

/// Returns a coordinator response with offset 5 and metadata for partition 0 of each topic.
fn positions(topics: &[&str]) -> Bytes {
    let topic = |name: &&str| OffsetFetchResponseTopics {
        name: (*name).into(),
        partitions: vec![OffsetFetchResponsePartitions {
            committed_offset: 5,
            metadata: Some("kept".into()),
            ..Default::default()
        }],
        ..Default::default()
    };
    let group = OffsetFetchResponseGroup {
        group_id: "g".into(),
        topics: topics.iter().map(topic).collect(),
        ..Default::default()
    };
    OffsetFetchResponse { groups: vec![group], ..Default::default() }.encode(9)
}

#[test]
fn offset_fetch_by_id_is_forwarded_by_name() {
    let mut client = TestClient::new();
    client.send(offset_fetch(Some(&["a", "gone"])), 10).unwrap();
    let (token, _) = client.take_request();
    client.reply(token, Reply::Streams(vec![by_id("a"), gone("gone")])).unwrap();
    let (token, command) = take_command(&mut client);
    let request: OffsetFetchRequest = in_command(&command, 9);
    let topics = request.groups[0].topics.as_ref().unwrap();
    assert_eq!((topics.len(), &topics[0].name[..]), (1, "a"));
    client.reply(token, Reply::Coordinator(positions(&["a"]))).unwrap();
    let AnyResponse::OffsetFetch(response) = client.response() else { panic!() };
    let topics = &response.groups[0].topics;
    let first = &topics[0].partitions[0];
    assert_eq!(topics[0].topic_id, Uuid(id("a")));
    assert_eq!((first.committed_offset, first.metadata.as_deref()), (5, Some("kept")));
    let second = &topics[1].partitions[0];
    assert_eq!(second.committed_offset, -1);
    assert_eq!(second.error_code, ErrorCode::UnknownTopicId.number());
}

#[test]
fn offset_fetch_of_all_topics_returns_topic_ids() {
    let mut client = TestClient::new();
    client.send(offset_fetch(None), 10).unwrap();
    let (token, command) = take_command(&mut client);
    let request: OffsetFetchRequest = in_command(&command, 9);
    assert_eq!(request.groups[0].topics, None);
    client.reply(token, Reply::Coordinator(positions(&["a"]))).unwrap();
    let (token, submitted) = client.take_request();
    let Request::Stream(StreamRequest::Describe { streams, create: false }) = submitted else {
        panic!("{submitted:?}")
    };
    assert_eq!(streams, Some(vec![name("a")]));
    client.reply(token, Reply::Streams(vec![stream("a", 1)])).unwrap();
    let AnyResponse::OffsetFetch(response) = client.response() else { panic!() };
    assert_eq!(response.groups[0].topics[0].topic_id, Uuid(id("a")));
}

#[test]
fn repeated_group_causes_one_command() {
    let groups = vec!["g".into(); 3];
    let mut client = TestClient::new();
    client.send(DescribeGroupsRequest { groups, ..Default::default() }, 5).unwrap();
    assert_eq!(client.requests.len(), 1);
    for version in [8, 10] {
        let mut client = TestClient::new();
        let mut request = offset_fetch(None);
        request.groups.extend(offset_fetch(None).groups);
        client.send(request, version).unwrap();
        assert_eq!(client.requests.len(), 1, "version {version}");
    }
}

#[test]
fn offset_fetch_with_a_failed_lookup_is_retriable() {
    let unknown = StreamStatus { error: Some(RequestError::ShardUnavailable), ..gone("a") };
    for reply in [Reply::Error(RequestError::ShardUnavailable), Reply::Streams(vec![unknown])] {
        let (_, response) = TestClient::new().exchange(offset_fetch(Some(&["a"])), 10, reply);
        let AnyResponse::OffsetFetch(response) = response else { panic!("{response:?}") };
        assert_eq!(response.groups[0].error_code, ErrorCode::CoordinatorNotAvailable.number());
    }
}
