//! Push delivery: interest, groups, flow control and heartbeats.

use broker_api::{PushConfig, SessionRequest, Subscribe, SubscriptionGroup};

use super::*;
use crate::harness::subscription;

pub(super) fn config(group: Option<&'static str>, heartbeat_ms: Option<u64>) -> ConsumerConfig {
    let group = group.map(Bytes::from);
    let flow_control = heartbeat_ms.is_some();
    let push = PushConfig { to: inbox("out"), group, flow_control, heartbeat_ms };
    ConsumerConfig { mode: DeliveryMode::Push(push), ack_wait_ms: Vec::new(), ..super::config() }
}

#[test]
fn push_consumer_delivers_only_while_its_subject_is_named() {
    let mut jobs = Jobs::new();
    jobs.publish_many(2);
    jobs.put("c", ConsumerConfig { inactive_ms: Some(500), ..config(None, None) }).unwrap();
    jobs.broker.subscribe(conn(5), 1, "+", false);
    assert_eq!(jobs.status("c").delivered.sequence, 0, "a wildcard does not start the delivery");
    jobs.broker.subscribe(conn(4), 1, "out", false);
    jobs.publish_many(1);
    assert_eq!(offsets(&jobs.records(conn(4))), [0, 1, 2]);
    jobs.advance(5_000);
    jobs.broker.disconnect(conn(4));
    jobs.publish_many(1);
    jobs.advance(499);
    let status = jobs.status("c");
    assert_eq!((status.is_bound, status.backlog), (false, 1));
    jobs.advance(1);
    assert!(!jobs.exists("c"));
}

#[test]
fn push_consumer_balances_over_its_group() {
    let mut jobs = Jobs::new();
    jobs.put("c", config(Some("workers"), None)).unwrap();
    for member in [4, 5] {
        let group = Some(SubscriptionGroup::Named("workers".into()));
        let join = Subscribe { group, ..subscription(1, "out", false) };
        jobs.broker.request(conn(member), SessionRequest::Subscribe(join));
    }
    jobs.publish_many(4);
    assert_eq!([4, 5].map(|member| offsets(&jobs.records(conn(member)))), [[0, 2], [1, 3]]);
}

#[test]
fn push_consumer_stalls_until_flow_control_is_answered() {
    let mut jobs = Jobs::new();
    let body = "x".repeat(300_000);
    for _ in 0..10 {
        jobs.broker.publish(conn(8), "jobs/a", &body, DeliveryGuarantee::AtLeastOnce);
    }
    jobs.broker.subscribe(conn(4), 1, "out", false);
    jobs.put("c", config(None, Some(200))).unwrap();
    let first = jobs.outputs(conn(4));
    assert_eq!((first.len(), &first[4]), (8, &ConsumerOutput::FlowControl(4)));
    jobs.advance(200);
    let stalled = ConsumerOutput::Heartbeat { sequence: 7, next_offset: 7, flow_control: Some(4) };
    assert_eq!(jobs.outputs(conn(4)), [stalled]);
    jobs.call("c", ConsumerOperation::AnswerFlowControl(4)).unwrap();
    assert_eq!(offsets(&jobs.records(conn(4))), [7, 8, 9]);
}
