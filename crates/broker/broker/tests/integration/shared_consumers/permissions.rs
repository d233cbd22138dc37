//! The permissions for a shared consumer, its inbox and its receivers.

use super::*;
use crate::authorization::{log_in, put_user, setup_on};
use crate::harness::memory;

const READER: [&str; 4] = [
    "allow consume stream jobs",
    "allow consume group c",
    "allow all subject inbox",
    "allow all subject out",
];
const DENIED: Option<RequestError> = Some(RequestError::PermissionDenied);

/// Returns a broker on which ada sends the requests from connection 3 and subscribes to `out`.
fn as_ada() -> Jobs {
    let mut jobs =
        Jobs::on(setup_on(Arc::new(memory())), Retention::default(), Consumption::Limits);
    put_user(&jobs.broker, "ada", &READER);
    log_in(&mut jobs.broker, conn(3), "ada", "secret");
    jobs.broker.subscribe(conn(3), 1, "out", false);
    Jobs { client: conn(3), ..jobs }
}

fn grant(jobs: &mut Jobs, grants: &[&str]) {
    put_user(&jobs.broker, "ada", grants);
    jobs.broker.run_until_idle();
}

#[test]
fn consumer_output_needs_permission_to_publish_to_its_subject() {
    let mut jobs = as_ada();
    jobs.put("c", config()).unwrap();
    let pull = ConsumerOperation::Pull(PullRequest::new(inbox("elsewhere"), 1));
    assert_eq!(jobs.call("c", pull).err(), DENIED);
    grant(&mut jobs, &["allow all stream **", "allow all group **", "allow consume subject **"]);
    assert_eq!(jobs.put("push", push::config(None, None)).err(), DENIED);
}

#[test]
fn consumer_is_denied_when_its_filters_overlap_a_deny() {
    let mut jobs = as_ada();
    grant(&mut jobs, &[&READER[..], &["deny consume subject jobs/secret"]].concat());
    assert_eq!(jobs.put("c", filtered(&["jobs/+"])).err(), DENIED);
    assert_eq!(jobs.put("c", config()).err(), DENIED);
    jobs.put("c", filtered(&["jobs/a"])).unwrap();
    assert_eq!(jobs.put("other", filtered(&["jobs/a"])).err(), DENIED);
    assert_eq!(jobs.call("c", ConsumerOperation::Delete).err(), DENIED);
}

#[test]
fn revocation_stops_a_consumer_without_losing_records() {
    let with = |deny| [&READER[..], &[deny]].concat();
    let without = |at| [&READER[..at], &READER[at + 1..]].concat();
    let revocations = [
        without(0),
        without(1),
        with("deny consume subject jobs/a"),
        with("deny publish subject out"),
    ];
    for revoked in revocations {
        let mut jobs = as_ada();
        jobs.put("c", push::config(None, None)).unwrap();
        grant(&mut jobs, &revoked);
        jobs.publish("a");
        assert!(jobs.records(conn(3)).is_empty(), "{revoked:?}");
        grant(&mut jobs, &READER);
        assert_eq!(offsets(&jobs.records(conn(3))), [0], "{revoked:?}");
    }
}

#[test]
fn subscriber_of_an_inbox_needs_permission_for_the_consumer() {
    let mut jobs = as_ada();
    grant(&mut jobs, &["allow all subject out"]);
    jobs.client = conn(2);
    jobs.put("c", config()).unwrap();
    jobs.request_pull("c", PullRequest::new(inbox("out"), 1));
    jobs.publish("a");
    assert!(jobs.records(conn(3)).is_empty());
    assert_eq!(jobs.pull("c", 1), [0]);
    jobs.client = conn(3);
    let ack = Acknowledgement { offset: 0, outcome: AckOutcome::Processed, confirm: false };
    assert_eq!(jobs.call("c", ConsumerOperation::Acknowledge(vec![ack])).err(), DENIED);
}
