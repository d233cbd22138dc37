//! Quotas of users and tenants on connections, resources and storage.

use std::sync::Arc;
use std::time::Duration;

use broker::{Change, Quota};
use broker_api::{
    AckLevel, Append, AttachSession, ConnId, Declare, Delete, DetachSession, Expiry, Notice,
    Publish, QueueRequest, Reply, Request, RequestError, SessionRequest, StreamRef, StreamRequest,
    WriteRequest,
};
use model::record::DeliveryGuarantee;
use security::{Grantee, User};
use storage::batch::{BuiltBy, EncodedRecord};
use storage::memory::MemoryEngine;

use crate::authorization::{GUEST, bytes, log_in, name, put_user, setup_on, stream};
use crate::harness::queues::queue;
use crate::harness::{TestBroker, conn, memory, message, subscription};

const ALL: &[&str] = &["allow all stream **", "allow all queue **", "allow all subject **"];

fn limit(broker: &TestBroker, quota: Quota) {
    let grantee = Grantee::User("ada".to_owned());
    broker.inner.change_policy(Change::PutQuota(grantee, quota), "root", 1).unwrap();
}

fn is_limit_error(reply: Option<&Reply>) -> bool {
    matches!(reply, Some(Reply::Error(RequestError::Limit(_))))
}

fn attach(broker: &mut TestBroker, conn: ConnId, name: &'static str) -> Option<Reply> {
    let name = bytes(name);
    let expiry = Expiry::Never;
    broker.request(
        conn,
        SessionRequest::Attach(AttachSession {
            name,
            clean: false,
            expiry,
            window: 1,
            will: None,
            claim: None,
        }),
    )
}

/// Attaches and detaches a session, leaving a will that is due after one second.
fn leave_will(broker: &mut TestBroker, conn: ConnId, to: &str) {
    let publish = message(to, "goodbye", DeliveryGuarantee::AtLeastOnce);
    broker.attach_with_will(conn, "meter", Expiry::Never, 1_000, publish);
    broker.detach(conn);
}

#[test]
fn connection_quota_applies_per_user() {
    let mut broker = setup_on(Arc::new(memory()));
    put_user(&broker, "ada", ALL);
    put_user(&broker, "bob", ALL);
    limit(&broker, Quota { connections: Some(2), ..Quota::default() });
    for number in [1, 2] {
        assert!(matches!(
            log_in(&mut broker, conn(number), "ada", "secret"),
            Reply::Authenticated(_)
        ));
    }
    assert!(is_limit_error(Some(&log_in(&mut broker, conn(3), "ada", "secret"))));
    let again = log_in(&mut broker, conn(1), "ada", "secret");
    assert!(
        matches!(again, Reply::Authenticated(_)),
        "authenticating again is not counted: {again:?}"
    );
    assert!(matches!(log_in(&mut broker, conn(4), "bob", "secret"), Reply::Authenticated(_)));
    broker.disconnect(conn(1));
    assert!(matches!(log_in(&mut broker, conn(3), "ada", "secret"), Reply::Authenticated(_)));
}

#[test]
fn connection_quota_allows_session_takeover() {
    let mut broker = setup_on(Arc::new(memory()));
    put_user(&broker, "ada", ALL);
    put_user(&broker, "bob", ALL);
    limit(&broker, Quota { connections: Some(1), ..Quota::default() });
    assert!(matches!(log_in(&mut broker, conn(1), "ada", "secret"), Reply::Authenticated(_)));
    assert!(
        is_limit_error(Some(&log_in(&mut broker, conn(2), "ada", "secret"))),
        "there is no session to take over"
    );
    put_user(&broker, "ada", &["allow all session **"]);
    assert!(matches!(attach(&mut broker, conn(1), "pump-7"), Some(Reply::SessionAttached(_))));
    // The first connection is dead, but the server has not noticed.
    assert!(matches!(log_in(&mut broker, conn(2), "ada", "secret"), Reply::Authenticated(_)));
    assert!(
        attach(&mut broker, conn(2), "pump-7").is_none(),
        "the takeover waits for the old connection"
    );
    assert!(broker.sink.notices.contains(&(conn(1), Notice::SessionTakenOver)));
    assert!(
        is_limit_error(Some(&log_in(&mut broker, conn(3), "ada", "secret"))),
        "two connections already exist"
    );
}

#[test]
fn connection_over_port_limit_cannot_authenticate() {
    let mut broker = setup_on(Arc::new(memory()));
    put_user(&broker, "ada", ALL);
    for port in [1883, 1884] {
        let conn = conn(u32::from(port));
        broker.tenants.create("acme").ok();
        assert!(broker.on_connect(conn, port, true));
        broker.mark_over_limit(conn);
        assert!(is_limit_error(Some(&log_in(&mut broker, conn, "ada", "secret"))));
        assert!(
            is_limit_error(Some(&log_in(&mut broker, conn, "ada", "wrong"))),
            "the password is not checked"
        );
        let stream = Request::Stream(StreamRequest::Declare(Box::new(stream("s"))));
        let rejected = broker.request(conn, stream);
        assert!(
            matches!(rejected, Some(Reply::Error(RequestError::PermissionDenied))),
            "{rejected:?}"
        );
        broker.disconnect(conn);
    }
}

#[test]
fn tenant_quota_is_shared_by_its_users() {
    let engine = Arc::new(memory());
    let broker = setup_on(engine.clone());
    broker.tenants.create("acme").unwrap();
    for name in ["ada", "bob"] {
        put_user(&broker, name, ALL);
        let tenant = "acme".into();
        let user = User { tenant, ..(**broker.inner.policy().user(name).unwrap()).clone() };
        broker.inner.change_policy(Change::PutUser(user), "root", 1).unwrap();
    }
    put_user(&broker, "eve", ALL);
    let one = Some(1);
    let quota = Quota {
        connections: Some(2),
        streams: one,
        sessions: one,
        subscriptions: one,
        ..Quota::default()
    };
    let acme = Grantee::Tenant("acme".to_owned());
    broker.inner.change_policy(Change::PutQuota(acme, quota), "root", 1).unwrap();
    let mut broker = setup_on(engine);
    let [ada, bob, eve] = [1, 2, 3].map(conn);
    for (conn, name) in [(ada, "ada"), (bob, "bob"), (eve, "eve")] {
        assert!(matches!(log_in(&mut broker, conn, name, "secret"), Reply::Authenticated(_)));
    }
    assert!(is_limit_error(Some(&log_in(&mut broker, conn(4), "ada", "secret"))));
    let create = |name| Request::Stream(StreamRequest::Declare(Box::new(stream(name))));
    assert!(matches!(broker.request(ada, create("a")), Some(Reply::Declared(_))));
    assert!(
        is_limit_error(broker.request(bob, create("b")).as_ref()),
        "ada has used the stream quota"
    );
    assert!(matches!(attach(&mut broker, ada, "a"), Some(Reply::SessionAttached(_))));
    assert!(is_limit_error(attach(&mut broker, bob, "b").as_ref()));
    for conn in [ada, bob] {
        broker.subscribe(conn, 1, "a", false);
        assert!(is_limit_error(
            broker.request(conn, SessionRequest::Subscribe(subscription(2, "b", false))).as_ref()
        ));
    }
    for name in ["a", "b"] {
        assert!(
            matches!(broker.request(eve, create(name)), Some(Reply::Declared(_))),
            "the default tenant has no quota"
        );
    }
}

#[test]
fn tenant_storage_quota_blocks_only_that_tenant() {
    let mut broker = setup_on(Arc::new(memory()));
    broker.tenants.create("acme").unwrap();
    put_user(&broker, "ada", ALL);
    put_user(&broker, "eve", ALL);
    let user =
        User { tenant: "acme".into(), ..(**broker.inner.policy().user("ada").unwrap()).clone() };
    broker.inner.change_policy(Change::PutUser(user), "root", 1).unwrap();
    let acme = |stored_bytes| {
        let quota = Quota { stored_bytes, ..Quota::default() };
        Change::PutQuota(Grantee::Tenant("acme".to_owned()), quota)
    };
    broker.inner.change_policy(acme(Some(1_000)), "root", 1).unwrap();
    let [ada, eve] = [conn(1), conn(2)];
    for (conn, name) in [(ada, "ada"), (eve, "eve")] {
        assert!(broker.on_connect(conn, 1883, false));
        assert!(matches!(log_in(&mut broker, conn, name, "secret"), Reply::Authenticated(_)));
    }
    let is_blocked = |broker: &TestBroker, conn| {
        broker.sink.notices.contains(&(conn, Notice::PublishingBlocked(true)))
    };
    let body = "x".repeat(1_000);
    let publish = |broker: &mut TestBroker, conn| {
        let reply = broker.publish(conn, "a", &body, DeliveryGuarantee::AtLeastOnce);
        broker.advance(Duration::from_secs(1));
        reply
    };
    assert!(matches!(publish(&mut broker, ada), Reply::Published(_)));
    assert!(matches!(publish(&mut broker, ada), Reply::Error(RequestError::ResourceExhausted)));
    assert!(matches!(publish(&mut broker, eve), Reply::Published(_)));
    assert!(is_blocked(&broker, ada) && !is_blocked(&broker, eve));
    leave_will(&mut broker, ada, "a");
    log_in(&mut broker, conn(3), "ada", "secret");
    assert!(is_blocked(&broker, conn(3)), "a new client is notified when it authenticates");
    broker.subscribe(conn(3), 1, "a", false);
    broker.inner.change_policy(acme(Some(5_000)), "root", 1).unwrap();
    broker.advance(Duration::from_secs(3));
    assert!(broker.take(conn(3)).is_empty(), "the will was dropped at detach");
    assert!(matches!(publish(&mut broker, ada), Reply::Published(_)));
}

/// Returns a broker where ada and eve each own a stream with their name.
fn with_stream_owners(engine: Arc<MemoryEngine>) -> (TestBroker, [ConnId; 2]) {
    let mut broker = setup_on(engine);
    let [ada, eve] = [conn(1), conn(2)];
    for (conn, name) in [(ada, "ada"), (eve, "eve")] {
        put_user(&broker, name, ALL);
        log_in(&mut broker, conn, name, "secret");
        let created = broker.request(conn, StreamRequest::Declare(Box::new(stream(name))));
        assert!(matches!(created, Some(Reply::Declared(_))), "{created:?}");
    }
    (broker, [ada, eve])
}

/// Sets ada's storage quota and lets it take effect.
fn set_storage_quota(broker: &mut TestBroker, bytes: u64) {
    limit(broker, Quota { stored_bytes: Some(bytes), ..Quota::default() });
    broker.advance(Duration::from_secs(1));
}

fn is_over_quota(reply: Option<&Reply>) -> bool {
    matches!(reply, Some(Reply::Error(RequestError::OverQuota)))
}

fn append(broker: &mut TestBroker, conn: ConnId, stream: &'static str) -> Option<Reply> {
    let batch = storage::batch::build(
        [EncodedRecord { offset: 0, timestamp_ms: 0, tail: b"\x01\x02x\x00" }],
        BuiltBy::Client,
    );
    let append = Append {
        transaction: None,
        stream: name(stream),
        partition: 0,
        batch,
        ack_level: AckLevel::Stored,
    };
    broker.request(conn, WriteRequest::Append(append))
}

#[test]
fn user_storage_quota_applies_to_owned_streams_for_every_publisher() {
    let engine = Arc::new(memory());
    let (mut broker, [ada, eve]) = with_stream_owners(engine.clone());
    let body = "x".repeat(1_000);
    let publish = |broker: &mut TestBroker, conn, to| {
        let reply = broker.publish(conn, to, &body, DeliveryGuarantee::AtLeastOnce);
        broker.advance(Duration::from_secs(1));
        reply
    };
    set_storage_quota(&mut broker, 1_000);
    assert!(matches!(publish(&mut broker, eve, "ada"), Reply::Published(_)));
    assert!(is_over_quota(Some(&publish(&mut broker, eve, "ada"))));
    assert!(is_over_quota(append(&mut broker, eve, "ada").as_ref()));
    let blocking =
        Publish { block_when_full: true, ..message("ada", &body, DeliveryGuarantee::AtLeastOnce) };
    let reply = broker.request(eve, Request::Publish(blocking));
    assert!(is_over_quota(reply.as_ref()), "the publish is rejected, not blocked: {reply:?}");
    assert!(matches!(publish(&mut broker, ada, "eve"), Reply::Published(_)), "eve has no quota");
    set_storage_quota(&mut broker, 3_000);
    assert!(matches!(publish(&mut broker, eve, "ada"), Reply::Published(_)));
    set_storage_quota(&mut broker, 1_000);
    let mut broker = setup_on(engine);
    broker.advance(Duration::from_secs(1));
    let reply = publish(&mut broker, eve, "ada");
    assert!(is_over_quota(Some(&reply)), "the quota applies while ada is offline: {reply:?}");
}

#[test]
fn user_over_storage_quota_cannot_create_streams() {
    let (mut broker, [ada, eve]) = with_stream_owners(Arc::new(memory()));
    let publish =
        |broker: &mut TestBroker| broker.publish(eve, "temp", "x", DeliveryGuarantee::AtLeastOnce);
    assert!(matches!(publish(&mut broker), Reply::Published(_)));
    set_storage_quota(&mut broker, 0);
    let streams = Some(vec![name("temp")]);
    let create = true;
    let view = broker.request(ada, StreamRequest::Describe { streams, create });
    assert!(matches!(view, Some(Reply::Streams(_))), "{view:?}");
    assert!(is_over_quota(append(&mut broker, ada, "temp").as_ref()));
    let created = broker.request(ada, StreamRequest::Declare(Box::new(stream("more"))));
    assert!(is_over_quota(created.as_ref()), "{created:?}");
    let reply = publish(&mut broker);
    assert!(
        matches!(reply, Reply::Published(_)),
        "no stream of ada captures the subject: {reply:?}"
    );
}

#[test]
fn storage_quota_is_checked_when_delayed_message_is_accepted() {
    let (mut broker, [ada, eve]) = with_stream_owners(Arc::new(memory()));
    let later = |broker: &mut TestBroker| {
        let publish = message("ada", "late", DeliveryGuarantee::AtLeastOnce);
        broker.request(eve, Request::Publish(publish.with_delay(5_000)))
    };
    assert!(matches!(later(&mut broker), Some(Reply::Published(_))));
    set_storage_quota(&mut broker, 0);
    assert!(is_over_quota(later(&mut broker).as_ref()));
    leave_will(&mut broker, eve, "ada");
    broker.subscribe(ada, 1, "ada", false);
    broker.advance(Duration::from_secs(10));
    assert_eq!(broker.take(ada), ["late"]);
    assert!(broker.engine.scan("wills", &[], 9).is_empty(), "no message is left waiting");
}

#[test]
fn offline_external_user_has_default_storage_quota() {
    let mut broker = setup_on(Arc::new(memory()));
    broker.inner.set_quota(Quota { stored_bytes: Some(1), ..Quota::default() });
    log_in(&mut broker, conn(1), GUEST, "");
    let created = broker.request(conn(1), StreamRequest::Declare(Box::new(stream("guests"))));
    assert!(matches!(created, Some(Reply::Declared(_))), "{created:?}");
    broker.disconnect(conn(1));
    let publish = |broker: &mut TestBroker| {
        broker.publish(conn(2), "guests", "x", DeliveryGuarantee::AtLeastOnce)
    };
    assert!(matches!(publish(&mut broker), Reply::Published(_)));
    broker.advance(Duration::from_secs(1));
    assert!(is_over_quota(Some(&publish(&mut broker))));
}

#[test]
fn connect_rate_quota_rejects_frequent_reconnects() {
    let mut broker = setup_on(Arc::new(memory()));
    put_user(&broker, "ada", &["allow all session **"]);
    limit(&broker, Quota { connects: Some(3), ..Quota::default() });
    let connects = |broker: &mut TestBroker, number| {
        assert!(matches!(log_in(broker, conn(number), "ada", "secret"), Reply::Authenticated(_)));
        let reply = attach(broker, conn(number), "meter");
        broker.disconnect(conn(number));
        matches!(reply, Some(Reply::SessionAttached(_)))
    };
    assert_eq!([1, 2, 3, 4].map(|number| connects(&mut broker, number)), [true, true, true, false]);
    broker.advance(Duration::from_secs(20));
    assert!(connects(&mut broker, 5));
}

#[test]
fn resource_quota_counts_across_restarts_until_deletion() {
    let engine = Arc::new(memory());
    let quota = Quota {
        streams: Some(1),
        queues: Some(1),
        sessions: Some(1),
        subscriptions: Some(1),
        ..Quota::default()
    };
    let mut broker = setup_on(engine.clone());
    put_user(&broker, "ada", ALL);
    limit(&broker, quota);
    let ada = conn(1);
    let create = |name: &'static str| {
        [
            Request::from(StreamRequest::Declare(Box::new(stream(name)))),
            QueueRequest::Declare(Declare::Queue(queue(name, true))).into(),
        ]
    };
    log_in(&mut broker, ada, "ada", "secret");
    assert!(matches!(attach(&mut broker, ada, "one"), Some(Reply::SessionAttached(_))));
    broker.request(ada, SessionRequest::Detach(DetachSession::default()));
    for make in create("one") {
        assert!(matches!(broker.request(ada, make), Some(Reply::Declared(_))));
    }
    let mut broker = setup_on(engine);
    log_in(&mut broker, ada, "ada", "secret");
    for make in create("two") {
        assert!(is_limit_error(broker.request(ada, make).as_ref()));
    }
    assert!(is_limit_error(attach(&mut broker, ada, "two").as_ref()));
    assert!(
        matches!(attach(&mut broker, ada, "one"), Some(Reply::SessionAttached(_))),
        "the existing session can be resumed"
    );
    broker.subscribe(ada, 1, "a", false);
    assert!(is_limit_error(
        broker.request(ada, SessionRequest::Subscribe(subscription(2, "b", false))).as_ref()
    ));
    for make in create("two") {
        assert!(
            matches!(broker.request(conn(8), make), Some(Reply::Declared(_))),
            "other users are not affected"
        );
    }
    broker.request(ada, StreamRequest::Delete(StreamRef::Name(bytes("one"))));
    let if_unused = false;
    let if_empty = false;
    broker.request(
        ada,
        QueueRequest::Delete(Delete::Queue { name: bytes("one"), if_unused, if_empty }),
    );
    for make in create("three") {
        assert!(matches!(broker.request(ada, make), Some(Reply::Declared(_))));
    }
}
