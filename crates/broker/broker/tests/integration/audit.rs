//! The audit log: persistence, merging of repeated events, and retention limits.

use std::sync::Arc;
use std::time::Duration;

use broker::{AuditEvent, AuditKind, AuditOptions};
use broker_api::{ReadRequest, Request, StreamRequest};
use model::record::DeliveryGuarantee;

use crate::authorization::{
    is_permission_denied, log_in, name, put_user, setup, setup_as_ada, setup_on,
};
use crate::harness::{TestBroker, TestConfig, conn, memory, message};

fn denied(broker: &TestBroker) -> Vec<AuditEvent> {
    let events = broker.inner.audit(0, 10_000);
    events.into_iter().filter(|event| event.kind == AuditKind::Denial).collect()
}

fn record(broker: &mut TestBroker, user: &str, action: &str) {
    broker.inner.record_audit(AuditEvent::done(
        &user.into(),
        broker.now.unix_ms,
        action.to_owned(),
    ));
    broker.run_until_idle();
}

fn send(broker: &mut TestBroker, subject: &str) {
    let publish = message(subject, "1", DeliveryGuarantee::AtMostOnce);
    assert!(is_permission_denied(broker.request(conn(1), Request::Publish(publish)).as_ref()));
}

#[test]
fn audit_log_survives_restart() {
    let engine = Arc::new(memory());
    let mut broker = setup_on(engine.clone());
    put_user(&broker, "ada", &[]);
    log_in(&mut broker, conn(1), "ada", "secret");
    send(&mut broker, "s/x");
    broker.advance(Duration::from_secs(2));
    let before = broker.inner.audit(0, 100);
    let logged: Vec<_> = before.iter().map(|event| (&event.user[..], &event.action[..])).collect();
    assert_eq!(logged, [("root", "put user ada"), ("ada", "publish subject s/x")]);
    let broker = setup_on(engine);
    assert_eq!(broker.inner.audit(0, 100), before);
    put_user(&broker, "bob", &[]);
    let after = broker.inner.audit(2, 100);
    assert_eq!((after.len(), after[0].number), (1, 3), "sequence numbers continue after a restart");
}

#[test]
fn audit_log_merges_repeated_denials() {
    let (mut broker, _) = setup_as_ada(&[]);
    for _ in 0..5 {
        send(&mut broker, "s/x");
        broker.advance(Duration::from_secs(1));
    }
    let events = denied(&broker);
    assert_eq!(events.len(), 1);
    let AuditEvent { count, unix_ms, until_ms, .. } = &events[0];
    assert_eq!((*count, until_ms - unix_ms), (5, 4_000));
    broker.advance(Duration::from_secs(120));
    send(&mut broker, "s/x");
    assert_eq!(denied(&broker).len(), 2, "a denial after the merge window is a new event");
}

#[test]
fn audit_log_limits_distinct_denials_per_client() {
    let (mut broker, _) = setup_as_ada(&[]);
    for number in 0..1000 {
        send(&mut broker, &format!("s/{number}"));
    }
    let events = denied(&broker);
    assert!(events.len() < 50, "{}", events.len());
    assert_eq!(
        events.iter().map(|event| event.count).sum::<u64>(),
        1000,
        "every denial is counted"
    );
}

#[test]
fn audit_log_keeps_older_events_when_an_action_repeats() {
    let config = TestConfig {
        audit: AuditOptions { max_events: 10, max_age_ms: 3_600_000, ..AuditOptions::default() },
        ..TestConfig::default()
    };
    let mut broker = TestBroker::with(Arc::new(memory()), config);
    record(&mut broker, "root", "delete queue a");
    for _ in 0..1_000 {
        record(&mut broker, "ada", "purge queue own");
    }
    broker.advance(Duration::from_secs(70));
    let events = broker.inner.audit(0, 100);
    let logged: Vec<_> = events.iter().map(|event| (&*event.action, event.count)).collect();
    assert_eq!(logged, [("delete queue a", 1), ("purge queue own", 1_000)]);
}

#[test]
fn audit_log_records_denial_after_many_actions() {
    let (mut broker, _) = setup_as_ada(&[]);
    for number in 0..1_000 {
        record(&mut broker, "root", &format!("act {number}"));
    }
    send(&mut broker, "s/x");
    assert_eq!(denied(&broker)[0].action, "publish subject s/x");
}

#[test]
fn audit_log_is_trimmed_by_count_and_age() {
    let config = TestConfig {
        audit: AuditOptions { max_events: 10, max_age_ms: 3_600_000, ..AuditOptions::default() },
        ..TestConfig::default()
    };
    let mut broker = TestBroker::with(Arc::new(memory()), config);
    for number in 0..30 {
        record(&mut broker, "root", &format!("act {number}"));
    }
    broker.advance(Duration::from_secs(70));
    let kept = broker.inner.audit(0, 100);
    assert_eq!(kept.first().map(|event| event.number), Some(21));
    assert_eq!(kept.len(), 10);
    broker.advance(Duration::from_secs(3_600));
    broker.advance(Duration::from_secs(1));
    assert!(broker.inner.audit(0, 100).is_empty());
}

#[test]
fn audit_log_records_denied_fetch_and_describe() {
    let (mut broker, ada) = setup_as_ada(&[]);
    let item = broker_api::ReadItem {
        isolation: broker_api::Isolation::Committed,
        stream: name("st.a"),
        partition: 0,
        offset: 0,
        max_bytes: 10,
    };
    let read = broker_api::Read {
        items: vec![item],
        min_bytes: 0,
        max_bytes: 10,
        wait_ms: 0,
        replicas: None,
    };
    broker.request(ada, ReadRequest::Batches(read));
    let streams = Some(vec![name("st.a")]);
    broker.request(ada, StreamRequest::Describe { streams, create: false });
    let what: Vec<_> = denied(&broker).into_iter().map(|event| event.action).collect();
    assert_eq!(what, ["consume stream st.a", "describe stream st.a"]);
}

#[test]
fn audit_log_omits_unknown_user_name_of_failed_login() {
    let mut broker = setup();
    put_user(&broker, "ada", &[]);
    log_in(&mut broker, conn(1), "ada", "wrong");
    log_in(&mut broker, conn(1), "a-password", "ada");
    let events = denied(&broker);
    let logged: Vec<_> = events.iter().map(|event| (&*event.action, &*event.client)).collect();
    assert_eq!(logged, [("log in as ada", "pump-7"), ("log in", "pump-7")]);
}

#[test]
fn audit_log_keeps_changes_beside_many_denials_and_a_busy_tenant() {
    let audit = AuditOptions { max_events: 10, ..AuditOptions::default() };
    let mut broker =
        TestBroker::with(Arc::new(memory()), TestConfig { audit, ..TestConfig::default() });
    record(&mut broker, "root", "delete queue a");
    for number in 0..2_000 {
        let actor = format!("user-{number}").as_str().into();
        let now = broker.now.unix_ms;
        let change = AuditEvent::done(&actor, now, "create queue b".to_owned());
        broker.inner.record_audit(AuditEvent { kind: AuditKind::Denial, ..change.clone() });
        broker.inner.record_audit(AuditEvent { tenant: "acme".into(), ..change });
    }
    broker.run_until_idle();
    assert_eq!(denied(&broker).len(), 513);
    assert_eq!(denied(&broker).iter().map(|event| event.count).sum::<u64>(), 2_000);
    broker.advance(Duration::from_secs(70));
    let mut events = broker.inner.audit(0, 100);
    assert_eq!((events.len(), &*events[0].action), (20, "delete queue a"));
    events.reverse();
    let newest = broker.inner.audit_before(u64::MAX, 15);
    let rest = broker.inner.audit_before(newest[14].number, 15);
    assert_eq!([newest, rest].concat(), events);
}

#[test]
fn audit_log_records_denied_creation_of_a_described_stream() {
    let (mut broker, ada) = setup_as_ada(&["allow publish stream **"]);
    broker.request(ada, StreamRequest::Describe { streams: Some(vec![name("new")]), create: true });
    assert_eq!(denied(&broker)[0].action, "create stream new");
}

#[test]
fn audit_log_names_the_changed_grants() {
    let broker = setup();
    put_user(&broker, "ada", &["allow consume queue a", "allow consume queue b"]);
    put_user(&broker, "ada", &["allow consume queue b", "allow consume queue c"]);
    let details = &broker.inner.audit_before(u64::MAX, 1)[0].details;
    assert_eq!(details, "grants: +allow consume queue c, -allow consume queue a");
}

#[test]
fn audit_log_keeps_the_order_of_changes_and_those_of_others_when_a_user_churns() {
    let audit = AuditOptions { max_events: 4, ..AuditOptions::default() };
    let mut broker =
        TestBroker::with(Arc::new(memory()), TestConfig { audit, ..TestConfig::default() });
    record(&mut broker, "root", "purge a");
    for action in ["create q", "delete q"].into_iter().cycle().take(101) {
        record(&mut broker, "ada", action);
    }
    broker.advance(Duration::from_secs(1));
    let actions: Vec<_> = broker.inner.audit(0, 100).into_iter().map(|it| it.action).collect();
    assert_eq!(actions, ["purge a", "create q", "delete q", "create q"]);
}
