//! The stored membership: what a group keeps across a restart, and when it writes.

use std::time::Duration;

use broker_api::Coordinator;
use kafka_codec::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_codec::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, ShareGroupHeartbeatRequest,
};
use kafka_codec::wire::Writer;
use kafka_codec::{AnyRequest, AnyResponse, ErrorCode, Text, Uuid};

use super::script::{TestCoordinator, check};

/// A stable classic group in generation 2, with the leader `a` and the follower `b`.
const STABLE: &str = "
    a join range=m
    < a joined 1 range leads a:m
    b join range=n
    a join range=m
    < a joined 2 range leads a:m b:n
    < b joined 2 range
    a sync a=0 b=1
    < a assigned \"0\"
    b sync
    < b assigned \"1\"";

#[test]
fn stable_group_continues_after_a_restart() {
    check(&format!(
        "{STABLE}
         restart
         x describe
         < x Stable [range] a:m:0 b:n:1
         a beat
         < a None
         b commit t-1=5
         < b t-1:None
         b join range=n
         < b joined 2 range
         b sync
         < b assigned \"1\""
    ));
}

#[test]
fn restored_member_gets_a_full_session_and_then_expires() {
    check(&format!(
        "{STABLE}
         +9s
         restart
         +9s
         a beat
         < a None
         +2s
         a beat
         < a RebalanceInProgress
         b beat
         < b UnknownMemberId"
    ));
}

#[test]
fn rebalance_continues_after_a_restart_in_each_phase() {
    check(&format!(
        "{STABLE}
         b leave
         < b left
         restart
         b beat
         < b UnknownMemberId
         a beat
         < a RebalanceInProgress
         a join range=m
         < a joined 3 range leads a:m
         restart
         a sync a=01
         < a assigned \"01\""
    ));
}

#[test]
fn replaced_static_member_stays_fenced_after_a_restart() {
    check(
        "a join v5 range=m instance=i
         < a joined 1 range leads a:m
         a sync a=0 instance=i
         < a assigned \"0\"
         restart
         b join v9 range=m instance=i
         < b joined 1 range leads b:m skip
         restart
         a beat instance=i
         < a FencedInstanceId
         b sync instance=i
         < b assigned \"0\"",
    );
}

#[test]
fn classic_heartbeats_write_nothing() {
    let beats = "+3s\na beat\n< a None\nb beat\n< b None\nrestart\n".repeat(5);
    assert_eq!(check(&format!("{STABLE}\n{beats}")).written, check(STABLE).written);
}

#[test]
fn rows_end_with_the_last_member() {
    assert_eq!(check(STABLE).rows.len(), 3);
    assert_eq!(check(&format!("{STABLE}\na leave\n< a left\nb leave\n< b left")).rows.len(), 0);
    assert_eq!(check(&format!("{STABLE}\nrestart\n+11s")).rows.len(), 0);
}

#[test]
fn unreadable_rows_are_deleted() {
    let mut harness = check(STABLE);
    harness.rows.values_mut().for_each(|value| value.truncate(3));
    harness.restart();
    assert_eq!((harness.rows.len(), harness.groups.memory_bytes()), (0, 0));
}

const TOPIC: Uuid = Uuid([1; 16]);

/// Sends a heartbeat as the session does after it has found the topic `t` with two partitions.
fn send_heartbeat(harness: &mut TestCoordinator, request: AnyRequest) -> AnyResponse {
    let mut resolution = Writer::new(0, true);
    resolution.put(&-1_i16);
    resolution.put_unsigned_varint(2);
    resolution.put(&Text::from("t"));
    resolution.put(&TOPIC);
    resolution.put(&2_i32);
    resolution.put(&false);
    resolution.put(&Vec::<Text>::new());
    let prefix = resolution.into_bytes();
    harness.submit_after(&prefix, TestCoordinator::conn(0), 1, &request).remove(0).1
}

/// Sends the heartbeat of a member that owns these partitions. Returns its epoch and its assignment.
fn beat(harness: &mut TestCoordinator, id: &str, epoch: i32, owned: &[i32]) -> (i32, Vec<i32>) {
    let request = ConsumerGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: id.into(),
        member_epoch: epoch,
        rebalance_timeout_ms: 20_000,
        subscribed_topic_names: Some(vec!["t".into()]),
        topic_partitions: Some(vec![TopicPartitions { topic_id: TOPIC, partitions: owned.into() }]),
        ..Default::default()
    };
    let AnyResponse::ConsumerGroupHeartbeat(response) = send_heartbeat(harness, request.into())
    else {
        panic!("unexpected response type")
    };
    assert_eq!(response.error_code, ErrorCode::None.number());
    let topics = response.assignment.into_iter().flat_map(|assignment| assignment.topic_partitions);
    (response.member_epoch, topics.flat_map(|topic| topic.partitions).collect())
}

/// Returns a consumer group in which `a` must still revoke partition 1 for `b`.
fn reconciling_group() -> TestCoordinator {
    let mut harness = TestCoordinator::new();
    assert_eq!(beat(&mut harness, "a", 0, &[]), (1, vec![0, 1]));
    assert_eq!(beat(&mut harness, "b", 0, &[]), (2, vec![]));
    assert_eq!(beat(&mut harness, "a", 1, &[0, 1]), (1, vec![0]));
    harness
}

fn describe(harness: &mut TestCoordinator) -> AnyResponse {
    let request =
        ConsumerGroupDescribeRequest { group_ids: vec!["g".into()], ..Default::default() };
    harness.call(TestCoordinator::conn(0), 1, request)
}

#[test]
fn consumer_group_continues_to_reconcile_after_a_restart() {
    let mut harness = reconciling_group();
    let before = describe(&mut harness);
    harness.restart();
    assert_eq!(describe(&mut harness), before);
    assert_eq!(beat(&mut harness, "b", 2, &[]), (2, vec![]), "a still owns partition 1");
    assert_eq!(beat(&mut harness, "a", 1, &[0]), (2, vec![0]));
    assert_eq!(beat(&mut harness, "b", 2, &[]), (2, vec![1]));
}

#[test]
fn restored_member_must_revoke_in_time() {
    let mut harness = reconciling_group();
    harness.restart();
    harness.advance(Duration::from_secs(21));
    assert_eq!(beat(&mut harness, "b", 2, &[]), (3, vec![0, 1]));
}

#[test]
fn consumer_heartbeats_write_nothing() {
    let mut harness = TestCoordinator::new();
    beat(&mut harness, "a", 0, &[]);
    let written = harness.written;
    for _ in 0..5 {
        harness.advance(Duration::from_secs(30));
        assert_eq!(beat(&mut harness, "a", 1, &[0, 1]), (1, vec![0, 1]));
        harness.restart();
    }
    assert_eq!(harness.written, written);
}

#[test]
fn share_member_keeps_its_epoch_after_a_restart() {
    let mut harness = TestCoordinator::new();
    for member_epoch in [0, 1] {
        let request = ShareGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: "a".into(),
            member_epoch,
            subscribed_topic_names: Some(vec!["t".into()]),
            ..Default::default()
        };
        let AnyResponse::ShareGroupHeartbeat(response) =
            send_heartbeat(&mut harness, request.into())
        else {
            panic!("unexpected response type")
        };
        assert_eq!((response.error_code, response.member_epoch), (0, 1));
        harness.restart();
    }
}

#[test]
fn refused_rows_are_written_later() {
    let mut harness = TestCoordinator::new();
    harness.is_disk_full = true;
    beat(&mut harness, "a", 0, &[]);
    harness.advance(Duration::from_secs(5));
    harness.is_disk_full = false;
    harness.advance(Duration::from_secs(5));
    harness.restart();
    assert_eq!(beat(&mut harness, "a", 1, &[0, 1]), (1, vec![0, 1]));
}

#[test]
fn refused_deletions_are_repeated() {
    let mut harness = check(STABLE);
    harness.is_disk_full = true;
    harness.advance(Duration::from_secs(3600));
    assert_eq!(harness.rows.len(), 3);
    harness.is_disk_full = false;
    harness.advance(Duration::from_secs(3600));
    assert_eq!((harness.rows.len(), harness.groups.memory_bytes()), (0, 0));
}

#[test]
fn partitions_of_a_member_without_a_row_are_assigned_again() {
    let mut harness = reconciling_group();
    harness.rows.retain(|key, _| !key.ends_with(b"gb"));
    harness.restart();
    assert_eq!(beat(&mut harness, "a", 1, &[0]), (3, vec![0, 1]));
}

#[test]
fn row_format_is_stable() {
    let mut harness = TestCoordinator::new();
    beat(&mut harness, "a", 0, &[]);
    let number = |number: i32| number.to_be_bytes();
    let partitions = |epoch| {
        [&[3][..], &TOPIC.0, &number(0), &number(epoch), &TOPIC.0, &number(1), &number(epoch)]
            .concat()
    };
    let group = [
        &b"\x01\x06Empty\0\0\0\x01\x01\x01\x01\x02\0\0\0\0\x01\x02\x02t"[..],
        &TOPIC.0,
        &number(2),
    ];
    let member = [
        &b"\x01\x01\x0b/127.0.0.1\x07client\0\0\x4e\x20\x01\x02\x01\0\0\0\x01\0\0\0\0"[..],
        b"\x02\x02t\x01\x01\x01",
        &partitions(0),
        &partitions(1),
        b"\x01",
    ];
    assert_eq!(harness.rows[&b"\xffG\0\x01g"[..]], group.concat());
    assert_eq!(harness.rows[&b"\xffM\0\x01ga"[..]], member.concat());
}
