//! OffsetCommit, OffsetFetch and offset retention.

use kafka_codec::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_codec::messages::{OffsetCommitRequest, OffsetFetchRequest};
use kafka_codec::{AnyResponse, Text};

use super::script::{START_MS, TestCoordinator, check, command, name};

#[test]
fn offsets_can_be_committed_and_fetched_without_membership() {
    check(
        "a commit t-0=5:meta t-1=6 gen=-1
         < a t-0:None t-1:None
         a fetch v9 t-0 t-1 t-2
         < a t-0=5:meta t-1=6: t-2=-1:
         a fetch v1 t-0 u-0
         < a t-0=5:meta u-0=-1:
         a fetch v7
         < a t-0=5:meta t-1=6:
         a fetch v8
         < a t-0=5:meta t-1=6:
         a commit t-0=3 gen=-1 v2
         < a t-0:None
         a fetch t-0
         < a t-0=3:
         x list
         < x g() Empty",
    );
}

#[test]
fn offset_fetch_of_unknown_group_returns_no_offsets_and_no_error() {
    check(
        "a fetch v1 t-0
         < a t-0=-1:
         a fetch v9 t-0
         < a t-0=-1:
         a fetch v9
         < a
         x list
         < x",
    );
}

#[test]
fn offset_commit_requires_the_current_generation() {
    check(
        "a join range=m
         < a joined 1 range leads a:m
         a commit t-0=1
         < a t-0:RebalanceInProgress
         a sync
         < a assigned \"\"
         a commit t-0=1
         < a t-0:None
         a commit t-0=2 gen=0
         < a t-0:IllegalGeneration
         a commit t-0=2 id=ghost
         < a t-0:UnknownMemberId
         a commit t-0=2 gen=-1 id=none
         < a t-0:UnknownMemberId
         a commit t-0=2 gen=-1
         < a t-0:IllegalGeneration
         a commit t-0=2 instance=i
         < a t-0:UnknownMemberId
         b join range=m
         a commit t-0=3
         < a t-0:None
         a fetch t-0
         < a t-0=3:",
    );
}

#[test]
fn offset_commit_with_generation_is_rejected_for_unknown_group() {
    check(
        "a commit t-0=1 gen=4 v8
         < a t-0:IllegalGeneration
         a commit t-0=1 gen=4 v9
         < a t-0:GroupIdNotFound
         x list
         < x",
    );
}

#[test]
fn offsets_of_an_empty_group_can_be_reset() {
    check(
        "a join range=m
         < a joined 1 range leads a:m
         a sync
         < a assigned \"\"
         a commit t-0=1
         < a t-0:None
         a leave
         < a left
         x commit t-0=0 gen=-1
         < x t-0:None
         x fetch t-0
         < x t-0=0:
         x commit t-0=9 gen=1
         < x t-0:UnknownMemberId",
    );
}

#[test]
fn offset_commit_extends_the_session() {
    check(
        "a join range=m session=10
         < a joined 1 range leads a:m
         a sync
         < a assigned \"\"
         +9s
         a commit t-0=1
         < a t-0:None
         +9s
         a beat
         < a None",
    );
}

#[test]
fn offsets_survive_restart_and_restore_the_group() {
    check(
        "a join range=m
         < a joined 1 range leads a:m
         a sync
         < a assigned \"\"
         a commit t-0=1:x
         < a t-0:None
         x commit s-7=9 gen=-1 group=simple
         < x s-7:None
         restart
         x list
         < x g(consumer) Stable, simple() Empty
         a fetch t-0
         < a t-0=1:x
         a fetch s-7 group=simple
         < a s-7=9:",
    );
}

/// The offset retention of seven days, in seconds.
const KEPT: u32 = 7 * 24 * 3600;

#[test]
fn offsets_expire_seven_days_after_the_group_becomes_empty() {
    let nearly = KEPT - 3700;
    let hour = 3600;
    check(&format!(
        "a join range=m session=1800
         < a joined 1 range leads a:m
         a sync
         < a assigned \"\"
         a commit t-0=1
         < a t-0:None
         +1000s
         a leave
         < a left
         +{nearly}s
         a fetch t-0
         < a t-0=1:
         +{hour}s
         a fetch t-0
         < a t-0=1:
         +{hour}s
         a fetch t-0
         < a t-0=-1:
         +{hour}s
         x list
         < x"
    ));
}

#[test]
fn offsets_set_by_a_tool_are_retained_while_the_group_has_members() {
    let beats = "+1700s\na beat\n< a None\n".repeat(8 * 24 * 3600 / 1700 + 1);
    check(&format!(
        "x commit t-0=1 gen=-1
         < x t-0:None
         a join range=m session=1800
         < a joined 1 range leads a:m
         a sync
         < a assigned \"\"
         {beats}
         a leave
         < a left
         +3600s
         a fetch t-0
         < a t-0=1:
         +{KEPT}s
         a fetch t-0
         < a t-0=-1:"
    ));
}

#[test]
fn standalone_offsets_expire_seven_days_after_the_commit() {
    let nearly = KEPT - 10;
    check(&format!(
        "a commit t-0=1 gen=-1
         < a t-0:None
         +3600s
         a commit t-1=1 gen=-1
         < a t-1:None
         +{nearly}s
         a fetch
         < a t-1=1:
         +3600s
         a fetch
         < a"
    ));
}

#[test]
fn offsets_of_an_active_group_expire_seven_days_after_restart() {
    let nearly = KEPT - 10;
    check(&format!(
        "a join range=m session=1800
         < a joined 1 range leads a:m
         a sync
         < a assigned \"\"
         a commit t-0=1
         < a t-0:None
         +{nearly}s
         restart
         +7200s
         a fetch
         < a t-0=1:
         +{nearly}s
         +3600s
         a fetch
         < a"
    ));
}

#[test]
fn expired_offsets_are_deleted_from_storage() {
    let mut harness = TestCoordinator::new();
    let conn = TestCoordinator::conn(0);
    harness.call(conn, 8, commit("g", "t", 0, None));
    assert_eq!(harness.rows.len(), 1);
    harness.advance(std::time::Duration::from_secs(u64::from(KEPT) + 3600));
    assert!(harness.rows.is_empty());
    harness.restart();
    assert!(broker_api::Coordinator::deadline(&harness.groups).is_none(), "no group was restored");
}

#[test]
fn offset_commit_honors_the_retention_time_of_old_versions() {
    let mut harness = TestCoordinator::new();
    let conn = TestCoordinator::conn(0);
    let request = OffsetCommitRequest { retention_time_ms: 10_000, ..commit("g", "t", 0, None) };
    harness.call(conn, 4, request);
    harness.call(conn, 8, commit("g", "t", 1, None));
    harness.advance(std::time::Duration::from_secs(3600));
    assert_eq!(harness.rows.len(), 1);
}

fn commit(group: &str, topic: &str, partition: i32, metadata: Option<Text>) -> OffsetCommitRequest {
    let partition = OffsetCommitRequestPartition {
        partition_index: partition,
        committed_offset: 3,
        committed_leader_epoch: 4,
        committed_metadata: metadata,
    };
    let topic = OffsetCommitRequestTopic {
        name: Text::from(topic),
        partitions: vec![partition],
        ..Default::default()
    };
    OffsetCommitRequest { group_id: Text::from(group), topics: vec![topic], ..Default::default() }
}

fn commit_code(
    harness: &mut TestCoordinator,
    version: i16,
    request: OffsetCommitRequest,
) -> String {
    let AnyResponse::OffsetCommit(response) =
        harness.call(TestCoordinator::conn(0), version, request)
    else {
        panic!("unexpected response type")
    };
    name(response.topics[0].partitions[0].error_code)
}

#[test]
fn offset_metadata_is_limited_to_4096_bytes() {
    let mut harness = TestCoordinator::new();
    let fits = Some(Text::from("x".repeat(4096)));
    let too_long = Some(Text::from("x".repeat(4097)));
    assert_eq!(commit_code(&mut harness, 8, commit("g", "t", 0, fits.clone())), "None");
    assert_eq!(
        commit_code(&mut harness, 8, commit("g", "t", 0, too_long)),
        "OffsetMetadataTooLarge"
    );
    let all = OffsetFetchRequest { group_id: "g".into(), ..Default::default() };
    let AnyResponse::OffsetFetch(response) = harness.call(TestCoordinator::conn(0), 7, all) else {
        panic!("unexpected response type")
    };
    assert_eq!(response.topics[0].partitions[0].metadata, fits);
}

#[test]
fn null_offset_metadata_becomes_empty() {
    let mut harness = TestCoordinator::new();
    for version in [2, 8] {
        assert_eq!(commit_code(&mut harness, version, commit("g", "t", 0, None)), "None");
    }
    let all = OffsetFetchRequest { group_id: "g".into(), ..Default::default() };
    let AnyResponse::OffsetFetch(response) = harness.call(TestCoordinator::conn(0), 5, all) else {
        panic!("unexpected response type")
    };
    assert_eq!(response.topics[0].partitions[0].metadata, Some(Text::default()));
}

#[test]
fn offset_commit_rejects_invalid_group_topic_or_partition() {
    let mut harness = TestCoordinator::new();
    let long = "t".repeat(1025);
    for (topic, partition) in [("", 0), ("t", -1), (&*long, 0)] {
        let request = commit("g", topic, partition, None);
        assert_eq!(commit_code(&mut harness, 8, request), "UnknownTopicOrPartition");
    }
    let request = commit(&"g".repeat(1025), "t", 0, None);
    assert_eq!(commit_code(&mut harness, 8, request), "InvalidGroupId");
    assert!(harness.rows.is_empty());
}

#[test]
fn coordinator_rejects_offset_commit_by_topic_id() {
    let mut harness = TestCoordinator::new();
    assert_eq!(commit_code(&mut harness, 10, commit("g", "t", 0, None)), "UnknownTopicId");
}

#[test]
fn offset_commit_emits_its_row_with_the_response() {
    let mut harness = TestCoordinator::new();
    let request = commit("g", "t", 0, Some("m".into())).into();
    let from = broker_api::Requester {
        conn: TestCoordinator::conn(0),
        request_id: broker_api::RequestId(1),
    };
    let mut out = broker_api::Effects::default();
    let command = command(&request, 8, "c");
    broker_api::Coordinator::on_command(
        &mut harness.groups,
        harness.now,
        from,
        "g".into(),
        command,
        &mut out,
    );
    assert_eq!((out.replies.len(), out.rows.len()), (1, 1));
    let (key, value) = &out.rows[0];
    assert_eq!(&key[..], b"\0\x01g\0\x01t\0\0\0\0");
    let value = value.as_ref().unwrap();
    assert_eq!(&value[..14], b"\x01\0\0\0\0\0\0\0\0\x03\0\0\0\x04");
    assert_eq!(value[14..22], START_MS.to_be_bytes());
    assert!(value.ends_with(b"m"));
}

#[test]
fn offsets_are_deleted_with_their_topic() {
    let mut harness = TestCoordinator::new();
    let conn = TestCoordinator::conn(0);
    for (group, topic) in [("g", "t"), ("g", "u"), ("h", "t")] {
        harness.call(conn, 8, commit(group, topic, 0, None));
    }
    harness.restart();
    harness.delete_topic("t");
    assert_eq!(harness.rows.len(), 1, "only the offset of group g and topic u remains");
    let all = OffsetFetchRequest { group_id: "g".into(), ..Default::default() };
    let AnyResponse::OffsetFetch(response) = harness.call(conn, 7, all) else { panic!() };
    let topics: Vec<_> = response.topics.iter().map(|topic| topic.name.to_string()).collect();
    assert_eq!(topics, ["u"]);
}

#[test]
fn offset_fetch_returns_the_committed_leader_epoch() {
    let mut harness = TestCoordinator::new();
    let conn = TestCoordinator::conn(0);
    harness.call(conn, 8, commit("g", "t", 0, None));
    let all = OffsetFetchRequest { group_id: "g".into(), ..Default::default() };
    let AnyResponse::OffsetFetch(response) = harness.call(conn, 7, all) else { panic!() };
    assert_eq!(response.topics[0].partitions[0].committed_leader_epoch, 4);
}

#[test]
fn offset_fetch_reports_a_repeated_offset_once() {
    check(
        "a commit t-0=5:meta gen=-1
         < a t-0:None
         a fetch v1 t-0 t-0
         < a t-0=5:meta",
    );
}
