//! Malformed commands and resource limits.

use broker_api::{Coordinator, Effects, RequestId, Requester};
use bytes::Bytes;
use kafka::group::GroupCoordinator;
use kafka::group::limits::MEMBER_ID_PREFIX_BYTES_MAX;
use kafka_codec::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_codec::messages::{JoinGroupRequest, ListGroupsRequest};
use kafka_codec::sample::Sampler;
use kafka_codec::{AnyRequest, AnyResponse, ApiKey, Limits, Text};

use super::script::{TestCoordinator, command, name};

const APIS: [ApiKey; 10] = [
    ApiKey::OffsetDelete,
    ApiKey::JoinGroup,
    ApiKey::SyncGroup,
    ApiKey::Heartbeat,
    ApiKey::LeaveGroup,
    ApiKey::OffsetCommit,
    ApiKey::OffsetFetch,
    ApiKey::ListGroups,
    ApiKey::DescribeGroups,
    ApiKey::DeleteGroups,
];

fn execute_raw(harness: &mut TestCoordinator, command: Bytes) -> Vec<(Requester, Bytes)> {
    let from = Requester { conn: TestCoordinator::conn(0), request_id: RequestId(1) };
    let mut out = Effects::default();
    harness.groups.on_command(harness.now, from, Bytes::new(), command, &mut out);
    out.replies
}

#[test]
fn truncated_command_gets_a_response_in_its_version() {
    for api in APIS {
        let (first, last) = api.versions();
        for version in first..=last {
            let request = AnyRequest::sample(api, &mut Sampler::new(11, version));
            let whole = command(&request, version, "c");
            for end in 0..whole.len() {
                let mut harness = TestCoordinator::new();
                let responses = execute_raw(&mut harness, whole.slice(..end));
                if end < 4 {
                    assert!(responses.is_empty());
                    continue;
                }
                assert_eq!(responses.len(), 1, "{api:?} {version} {end}");
                let body = responses[0].1.clone();
                AnyResponse::decode(api, version, body, &Limits::default()).expect("well formed");
            }
        }
    }
}

#[test]
fn every_request_version_gets_a_well_formed_response() {
    for api in APIS {
        let (first, last) = api.versions();
        for version in first..=last {
            for seed in 0..200 {
                let mut harness = TestCoordinator::new();
                let request = AnyRequest::sample(api, &mut Sampler::new(seed, version));
                harness.submit(TestCoordinator::conn(0), version, request);
                harness.advance(std::time::Duration::from_secs(3600));
                assert!(harness.pending.is_empty(), "{api:?} {version} {seed}");
            }
        }
    }
}

/// The APIs of the coordinator outside the classic group protocol.
const OTHER_APIS: [ApiKey; 12] = [
    ApiKey::InitProducerId,
    ApiKey::AddPartitionsToTxn,
    ApiKey::AddOffsetsToTxn,
    ApiKey::TxnOffsetCommit,
    ApiKey::EndTxn,
    ApiKey::WriteTxnMarkers,
    ApiKey::DescribeTransactions,
    ApiKey::ListTransactions,
    ApiKey::ConsumerGroupHeartbeat,
    ApiKey::ConsumerGroupDescribe,
    ApiKey::ShareGroupHeartbeat,
    ApiKey::ShareGroupDescribe,
];

#[test]
fn random_transaction_and_heartbeat_commands_get_one_reply() {
    let mut harness = TestCoordinator::new();
    for api in OTHER_APIS {
        let (first, last) = api.versions();
        for (version, seed) in (first..=last).flat_map(|at| (0..50).map(move |seed| (at, seed))) {
            let request = AnyRequest::sample(api, &mut Sampler::new(seed, version));
            let replies = execute_raw(&mut harness, command(&request, version, "c"));
            assert_eq!(replies.len(), 1, "{api:?} {version} {seed}");
        }
    }
}

#[test]
fn non_group_command_gets_no_response() {
    let mut harness = TestCoordinator::new();
    for api in ApiKey::ALL.iter().filter(|api| !APIS.contains(api) && !OTHER_APIS.contains(api)) {
        let version = api.versions().1;
        let request = AnyRequest::sample(*api, &mut Sampler::new(3, version));
        assert!(execute_raw(&mut harness, command(&request, version, "c")).is_empty());
    }
    for start in [&b"\x00\x0b\x00\x63"[..], b"\x7f\xff\x00\x00", b"\xff\xff\xff\xff"] {
        assert!(execute_raw(&mut harness, Bytes::copy_from_slice(start)).is_empty());
    }
}

#[test]
fn restore_ignores_unreadable_rows() {
    let mut groups = GroupCoordinator::new(broker_api::Seed([1; 32]));
    for (key, value) in
        [(&b""[..], &b""[..]), (b"\0\x01g\0\x01t\0\0\0\0", b"\x02"), (b"\xff\xff", b"")]
    {
        groups.restore(key, value);
    }
    assert_eq!(groups.deadline(), None);
}

fn join(group: &str, metadata: usize) -> JoinGroupRequest {
    let protocol =
        JoinGroupRequestProtocol { name: "range".into(), metadata: Bytes::from(vec![0; metadata]) };
    JoinGroupRequest {
        group_id: group.into(),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 10_000,
        protocol_type: "consumer".into(),
        protocols: vec![protocol],
        ..Default::default()
    }
}

fn join_code(
    harness: &mut TestCoordinator,
    conn: u32,
    version: i16,
    request: JoinGroupRequest,
) -> String {
    let AnyResponse::JoinGroup(response) =
        harness.call(TestCoordinator::conn(conn), version, request)
    else {
        panic!("unexpected response type")
    };
    name(response.error_code)
}

#[test]
fn group_member_count_is_limited() {
    let mut harness = TestCoordinator::new();
    for _ in 0..model::limits::Limits::default().max_group_members {
        assert_eq!(join_code(&mut harness, 0, 4, join("g", 0)), "MemberIdRequired");
    }
    assert_eq!(join_code(&mut harness, 0, 4, join("g", 0)), "GroupMaxSizeReached");
    assert_eq!(join_code(&mut harness, 0, 3, join("g", 0)), "GroupMaxSizeReached");
    harness.disconnect(TestCoordinator::conn(0));
    assert_eq!(join_code(&mut harness, 1, 3, join("g", 0)), "None");
}

#[test]
fn group_member_bytes_are_limited() {
    let mut harness = TestCoordinator::new();
    let mega = 1 << 20;
    assert_eq!(join_code(&mut harness, 0, 3, join("g", 20 * mega)), "None");
    assert_eq!(join_code(&mut harness, 1, 3, join("g", 20 * mega)), "GroupMaxSizeReached");
    assert_eq!(join_code(&mut harness, 1, 3, join("h", 33 * mega)), "GroupMaxSizeReached");
    assert_eq!(join_code(&mut harness, 1, 3, join("h", 31 * mega)), "None");
}

#[test]
fn coordinator_memory_is_limited() {
    let mut harness = TestCoordinator::new();
    let mega = 1 << 20;
    harness.groups.set_available_memory(100 * mega);
    let mut joined = 0;
    while join_code(&mut harness, joined, 3, join(&format!("g{joined}"), 30 * mega)) == "None" {
        joined += 1;
    }
    assert_eq!(joined, 2, "a third member and its row need 60 of the remaining 40 MiB");
    harness.advance(std::time::Duration::from_secs(10));
    assert_eq!(join_code(&mut harness, 0, 3, join("again", 30 * mega)), "None");
}

#[test]
fn failed_join_leaves_no_group_behind() {
    let mut harness = TestCoordinator::new();
    let request = JoinGroupRequest { protocols: Vec::new(), ..join("g", 0) };
    assert_eq!(join_code(&mut harness, 0, 3, request), "InconsistentGroupProtocol");
    assert_eq!(join_code(&mut harness, 0, 4, join("h", 0)), "MemberIdRequired");
    harness.disconnect(TestCoordinator::conn(0));
    let AnyResponse::ListGroups(response) =
        harness.call(TestCoordinator::conn(0), 0, ListGroupsRequest::default())
    else {
        panic!("unexpected response type")
    };
    assert!(response.groups.is_empty());
    assert_eq!(harness.groups.deadline(), None);
}

#[test]
fn member_id_prefix_is_truncated_for_a_long_client_id() {
    let mut harness = TestCoordinator::new();
    let long = "ä".repeat(16_000);
    let responses = execute_raw(&mut harness, command(&join("g", 0).into(), 0, &long));
    let body = responses[0].1.clone();
    let response = AnyResponse::decode(ApiKey::JoinGroup, 0, body, &Limits::default());
    let Ok(AnyResponse::JoinGroup(response)) = response else { panic!("{response:?}") };
    assert!(response.member_id.starts_with("ää"));
    assert!(response.member_id.len() <= MEMBER_ID_PREFIX_BYTES_MAX + 37);
}

#[test]
fn join_rejects_oversized_names() {
    let mut harness = TestCoordinator::new();
    let long = Text::from("x".repeat(2000));
    let mut named = join("g", 0);
    named.protocols[0].name = long.clone();
    let typed = JoinGroupRequest { protocol_type: long.clone(), ..join("g", 0) };
    let instance = JoinGroupRequest { group_instance_id: Some(long.clone()), ..join("g", 0) };
    let many = JoinGroupRequest {
        protocols: (0..101)
            .map(|at| JoinGroupRequestProtocol {
                name: format!("p{at}").into(),
                ..Default::default()
            })
            .collect(),
        ..join("g", 0)
    };
    for request in [named, typed, instance, many] {
        assert_eq!(join_code(&mut harness, 0, 6, request), "InvalidRequest");
    }
    let request = JoinGroupRequest { group_id: long, ..join("g", 0) };
    assert_eq!(join_code(&mut harness, 0, 6, request), "InvalidGroupId");
}
