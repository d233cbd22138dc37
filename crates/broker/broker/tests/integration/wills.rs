//! Wills: stored at attach, published by the broker, and recovered after a crash (ADR 47).

use std::sync::Arc;
use std::time::Duration;

use broker_api::{
    AttachSession, DetachSession, Expiry, Publish, Reply, Request, SessionClaim, SessionRequest,
    Will,
};
use model::record::DeliveryGuarantee::{self, AtLeastOnce, AtMostOnce};
use security::Identity;

use crate::authorization::{log_in, put_user, setup_on};
use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::{TestBroker, conn, memory, message, subscription};

/// The time that subscribers have to reconnect after a crash.
const GRACE: Duration = Duration::from_secs(5);
const MS: Duration = Duration::from_millis(1);
const CLEAN: Expiry = Expiry::After(0);

fn will(guarantee: DeliveryGuarantee) -> Publish {
    message("state", "offline", guarantee)
}

fn rows(broker: &TestBroker) -> usize {
    broker.engine.scan("wills", &[], 100).len()
}

/// Subscribes connection 8 to the subject of the wills.
fn watched(mut broker: TestBroker) -> TestBroker {
    broker.subscribe(conn(8), 1, "state", false);
    broker
}

fn attach_request(expiry: Expiry, publish: Option<Publish>) -> Request {
    let will = publish.map(|publish| Box::new(Will { delay_ms: 0, publish }));
    Request::Session(SessionRequest::Attach(AttachSession {
        name: "c".into(),
        clean: false,
        expiry,
        window: 1,
        will,
        claim: None,
    }))
}

// covers: [MQTT-3.1.2-7] [MQTT-3.1.2-8] [MQTT-3.1.2-10] [MQTT311-3.1.2-8] [MQTT311-3.1.2-10]
#[test]
fn will_is_published_once_when_connection_ends() {
    for expiry in [CLEAN, Expiry::Never] {
        let mut broker = watched(TestBroker::new());
        broker.attach_with_will(conn(1), "c", expiry, 0, will(AtLeastOnce));
        assert_eq!((rows(&broker), broker.take(conn(8)).len()), (1, 0));
        broker.disconnect(conn(1));
        assert_eq!(broker.take(conn(8)), ["offline"]);
        assert_eq!(rows(&broker), 0);
    }
}

/// Returns a broker whose client has been disconnected by the planned stop of its node.
fn after_stop_of_node(expiry: Expiry) -> TestBroker {
    let mut broker = watched(TestBroker::new());
    broker.attach_with_will(conn(1), "c", expiry, 0, will(AtLeastOnce));
    let detach = DetachSession { is_node_stopping: true, ..DetachSession::default() };
    broker.request(conn(1), SessionRequest::Detach(detach));
    broker.disconnect(conn(1));
    broker
}

#[test]
fn will_waits_thirty_seconds_after_the_planned_stop_of_a_node() {
    for expiry in [CLEAN, Expiry::After(1_000), Expiry::Never] {
        let mut broker = after_stop_of_node(expiry);
        broker.advance(Duration::from_secs(30) - MS);
        assert!(broker.take(conn(8)).is_empty());

        broker.advance(MS);
        assert_eq!(broker.take(conn(8)), ["offline"]);
        assert_eq!(broker.stats().sessions, u64::from(expiry == Expiry::Never));
    }
}

#[test]
fn client_that_returns_after_the_planned_stop_of_its_node_gets_no_will() {
    for expiry in [CLEAN, Expiry::Never] {
        for has_new_leader in [false, true] {
            let mut broker = after_stop_of_node(expiry);
            if has_new_leader {
                broker = watched(broker.restarted());
            }
            broker.advance(Duration::from_secs(20));
            broker.request(conn(2), attach_request(expiry, None));

            broker.advance(Duration::from_secs(60));
            assert!(broker.take(conn(8)).is_empty());
            assert_eq!(rows(&broker), 0);
        }
    }
}

#[test]
fn will_of_connected_client_is_published_once_after_crash() {
    for expiry in [CLEAN, Expiry::Never] {
        for guarantee in [AtMostOnce, AtLeastOnce] {
            let mut broker = TestBroker::new();
            let mut publish = will(guarantee);
            publish.record.retain = true;
            broker.attach_with_will(conn(1), "c", expiry, 0, publish);
            let mut broker = broker.restarted();
            broker.advance(GRACE / 2);
            let mut broker = watched(broker.restarted());
            broker.advance(GRACE - MS);
            assert!(broker.take(conn(8)).is_empty());
            broker.advance(MS);
            let delivered = broker.take_deliveries(conn(8));
            assert_eq!(delivered.len(), 1, "{expiry:?} {guarantee:?}");
            assert_eq!(delivered[0].message.record.guarantee, guarantee);
            assert_eq!((rows(&broker), broker.stats().retained_messages), (0, 1));
            assert_eq!(broker.stats().sessions, u64::from(expiry.is_durable()));
            assert!(broker.engine.scan("deadlines", &[], 9).is_empty());
        }
    }
}

/// Attaches a client as a gateway does, and returns the claim for the next leader.
fn claim(
    broker: &mut TestBroker,
    client: u32,
    expiry: Expiry,
    claim: SessionClaim,
) -> SessionClaim {
    let will = Some(Box::new(Will { delay_ms: 0, publish: will(AtLeastOnce) }));
    let name = client.to_string().into();
    let claim = Some(claim);
    let attach = AttachSession { name, clean: false, expiry, window: 1, will, claim };
    match broker.request(conn(client), SessionRequest::Attach(attach)) {
        Some(Reply::SessionAttached(attached)) => SessionClaim::Replay(attached.claim.unwrap()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn wills_and_sessions_wait_without_writes_while_connections_come_back() {
    let stored = |broker: &TestBroker| {
        ["wills", "sessions", "deadlines"].map(|table| broker.engine.scan(table, &[], 100))
    };
    for expiry in [CLEAN, Expiry::After(1_000), Expiry::Never] {
        let mut broker = TestBroker::new();
        let claims: Vec<_> =
            (10..30).map(|client| claim(&mut broker, client, expiry, SessionClaim::New)).collect();
        let before = stored(&broker);
        for _ in 0..2 {
            broker = watched(broker.restarted());
            // The last client never comes back.
            for (client, replay) in (10..29).zip(&claims) {
                broker.advance(GRACE);
                claim(&mut broker, client, expiry, *replay);
            }
            assert!(broker.take(conn(8)).is_empty());
            assert_eq!(stored(&broker), before);
        }
        (0..3).for_each(|_| broker.advance(GRACE));
        assert_eq!(broker.take(conn(8)), ["offline"], "{expiry:?}");
        assert_eq!(broker.stats().sessions, 19 + u64::from(expiry == Expiry::Never));
        broker.disconnect(conn(10));
        assert_eq!((broker.take(conn(8)).len(), rows(&broker)), (1, 18));
    }
}

#[test]
fn recovered_will_reaches_offline_session() {
    let mut broker = TestBroker::new();
    broker.attach(conn(2), "monitor", true, 10);
    broker.subscribe(conn(2), 1, "state", true);
    broker.attach_with_will(conn(1), "c", CLEAN, 0, will(AtLeastOnce));
    let mut broker = broker.restarted();
    broker.advance(GRACE);
    broker.attach(conn(2), "monitor", false, 10);
    assert_eq!(broker.take(conn(2)), ["offline"]);
}

#[test]
fn recovered_will_is_delivered_before_reply_to_next_attach() {
    for expiry in [CLEAN, Expiry::Never] {
        for guarantee in [AtMostOnce, AtLeastOnce] {
            let mut broker = TestBroker::new();
            broker.attach_with_will(conn(1), "c", expiry, 0, will(guarantee));
            let mut broker = watched(broker.restarted());
            let request = broker.start(conn(3), attach_request(expiry, Some(will(guarantee))));
            while !broker.sink.replies.contains_key(&request) {
                assert!(broker.run_one_event(), "the attach gets a reply");
            }
            assert_eq!(broker.take(conn(8)), ["offline"], "{expiry:?} {guarantee:?}");
            broker.advance(2 * GRACE);
            assert!(broker.take(conn(8)).is_empty());
            assert_eq!(rows(&broker), 1, "the will of the new connection is still stored");
        }
    }
}

// covers: [MQTT-3.1.3-9]
#[test]
fn recovered_will_is_cancelled_only_within_its_delay() {
    for (offline_ms, published) in [(1_999, 0), (2_000, 1)] {
        let mut broker = TestBroker::new();
        broker.attach_with_will(conn(1), "c", Expiry::Never, 2_000, will(AtLeastOnce));
        let mut broker = watched(broker.restarted());
        broker.advance(offline_ms * MS);
        broker.attach(conn(1), "c", false, 1);
        broker.advance(2 * GRACE);
        assert_eq!((broker.take(conn(8)).len(), rows(&broker)), (published, 0));
    }
}

#[test]
fn will_delay_counts_from_first_restart() {
    let mut broker = TestBroker::new();
    let mut publish = will(AtLeastOnce);
    publish.record.properties_mut().expires_at_ms = Some(7_000);
    broker.attach_with_will(conn(1), "c", Expiry::Never, 60_000, publish);
    broker.advance(100_000 * MS);
    let mut broker = broker.restarted();
    broker.advance(30_000 * MS);
    let mut broker = watched(broker.restarted());
    broker.advance(29_999 * MS);
    assert!(broker.take(conn(8)).is_empty());
    broker.advance(MS);
    let delivered = broker.take_deliveries(conn(8));
    let expiry = delivered[0].message.record.properties.as_ref().unwrap().expires_at_ms;
    assert_eq!(expiry, Some(broker.now.unix_ms + 7_000), "the message expiry starts now");
}

// covers: [MQTT-3.1.2-8]
#[test]
fn will_delay_is_capped_by_session_expiry() {
    for expiry_ms in [0, 20_000] {
        let mut broker = watched(TestBroker::new());
        let mut publish = will(AtLeastOnce);
        publish.record.properties_mut().expires_at_ms = Some(5_000);
        broker.attach_with_will(conn(1), "c", Expiry::After(expiry_ms), 30_000, publish);
        broker.detach(conn(1));
        broker.advance(Duration::from_millis(expiry_ms));
        let delivered = broker.take_deliveries(conn(8));
        let expiry = delivered[0].message.record.properties.as_ref().unwrap().expires_at_ms;
        assert_eq!((delivered.len(), expiry), (1, Some(broker.now.unix_ms + 5_000)));
    }
}

// covers: [MQTT-3.14.4-3] [MQTT311-3.14.4-3]
#[test]
fn discarded_will_is_removed_before_reply() {
    for expiry in [CLEAN, Expiry::Never] {
        let engine = Arc::new(FaultyEngine::new());
        let mut broker = watched(TestBroker::on(engine.clone()));
        broker.attach_with_will(conn(1), "c", expiry, 0, will(AtLeastOnce));
        engine.hold_writes(true);
        let detach = DetachSession { discard_will: true, ..DetachSession::default() };
        let request = broker.start(conn(1), SessionRequest::Detach(detach));
        broker.run_until_idle();
        assert!(!broker.sink.replies.contains_key(&request));
        engine.hold_writes(false);
        engine.release_all();
        broker.disconnect(conn(1));
        assert!(matches!(broker.sink.replies[&request], Reply::Done));
        assert!(broker.take(conn(8)).is_empty());
        let mut broker = watched(broker.restarted());
        broker.advance(2 * GRACE);
        assert!(broker.take(conn(8)).is_empty());
    }
}

#[test]
fn attach_makes_one_write_for_will_and_none_without() {
    for (expiry, has_will, writes) in
        [(CLEAN, false, 0), (CLEAN, true, 1), (Expiry::Never, true, 1)]
    {
        let engine = Arc::new(FaultyEngine::new());
        let mut broker = TestBroker::on(engine.clone());
        engine.hold_writes(true);
        let request = attach_request(expiry, has_will.then(|| will(AtMostOnce)));
        let is_answered = broker.request(conn(1), request).is_some();
        assert_eq!((engine.pending_writes(), is_answered), (writes, writes == 0));
    }
}

#[test]
fn will_is_discarded_when_connection_ends_before_attach_reply() {
    let mut broker = watched(TestBroker::new());
    broker.start(conn(1), attach_request(CLEAN, Some(will(AtLeastOnce))));
    broker.disconnect(conn(1));
    assert_eq!((broker.take(conn(8)).len(), rows(&broker)), (0, 0));
}

#[test]
fn will_is_kept_in_memory_when_disk_is_full() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = watched(TestBroker::on(engine.clone()));
    engine.set_full(true);
    broker.advance(Duration::from_secs(1));
    broker.attach_with_will(conn(1), "c", CLEAN, 0, will(AtMostOnce));
    assert_eq!(rows(&broker), 0);
    broker.disconnect(conn(1));
    assert_eq!(broker.take(conn(8)), ["offline"]);
}

#[test]
fn will_skips_no_local_subscription_of_its_own_session() {
    let mut broker = TestBroker::new();
    broker.attach_with_will(conn(1), "c", Expiry::Never, 0, will(AtLeastOnce));
    let subscribe = broker_api::Subscribe { no_local: true, ..subscription(1, "state", true) };
    broker.request(conn(1), SessionRequest::Subscribe(subscribe));
    broker.disconnect(conn(1));
    broker.publish(conn(2), "state", "other", AtLeastOnce);
    broker.attach(conn(3), "c", false, 10);
    assert_eq!(broker.take(conn(3)), ["other"]);
}

#[test]
fn recovered_will_needs_permission_of_its_user() {
    let engine = Arc::new(memory());
    let mut broker = setup_on(engine.clone());
    for (number, user) in [(1, "ada"), (2, "bob")] {
        put_user(&broker, user, &["allow publish subject state"]);
        log_in(&mut broker, conn(number), user, "secret");
        let publish = message("state", user, AtLeastOnce);
        broker.attach_with_will(conn(number), user, CLEAN, 0, publish);
    }
    put_user(&broker, "ada", &["allow publish subject elsewhere"]);
    let mut broker = watched(setup_on(engine));
    broker.advance(GRACE);
    assert_eq!(broker.take(conn(8)), ["bob"]);
    assert_eq!(rows(&broker), 0);
}

#[test]
fn will_outside_scope_of_credential_is_dropped() {
    for (scope, published) in [(None, 1), (Some(Arc::default()), 0)] {
        let mut broker = watched(setup_on(Arc::new(memory())));
        put_user(&broker, "ada", &["allow publish subject state"]);
        assert!(broker.set_authenticated(conn(1), Identity { scope, ..Identity::builtin("ada") }));
        broker.attach_with_will(conn(1), "ada", CLEAN, 0, will(AtLeastOnce));
        broker.disconnect(conn(1));
        assert_eq!(broker.take(conn(8)).len(), published);
    }
}

#[test]
fn recovered_will_stays_in_its_tenant() {
    let mut broker = TestBroker::new();
    broker.tenants.create("acme").unwrap();
    assert!(broker.on_connect(conn(1), 1884, false));
    broker.attach_with_will(conn(1), "c", CLEAN, 0, will(AtLeastOnce));
    let mut broker = watched(broker.restarted());
    // No client of the tenant uses the worker that runs the timers.
    assert!(broker.on_connect(conn(3), 1884, false));
    broker.subscribe(conn(3), 1, "state", false);
    broker.advance(GRACE);
    assert_eq!(broker.take(conn(3)), ["offline"]);
    assert!(broker.take(conn(8)).is_empty());
}
