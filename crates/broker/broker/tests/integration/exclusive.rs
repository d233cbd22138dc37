//! Exclusive subscriptions.

use broker_api::{ConnId, Reply, RequestError, SessionRequest, Subscribe};

use crate::harness::{TestBroker, conn, subscription};

fn subscribe_exclusive(broker: &mut TestBroker, conn: ConnId, filter: &str, durable: bool) -> bool {
    let subscribe = Subscribe { exclusive: true, ..subscription(1, filter, durable) };
    match broker.request(conn, SessionRequest::Subscribe(subscribe)) {
        Some(Reply::Subscribed) => true,
        Some(Reply::Error(RequestError::InUse)) => false,
        other => panic!("{other:?}"),
    }
}

#[test]
fn exclusive_filter_is_reserved_until_its_subscription_ends() {
    let mut broker = TestBroker::new();
    assert!(subscribe_exclusive(&mut broker, conn(1), "a/+", false));
    assert!(
        subscribe_exclusive(&mut broker, conn(1), "a/+", false),
        "the owner can subscribe again"
    );
    assert!(!subscribe_exclusive(&mut broker, conn(2), "a/+", false));
    assert!(
        subscribe_exclusive(&mut broker, conn(2), "a/b", false),
        "other filters are not affected"
    );
    broker.subscribe(conn(3), 1, "a/+", false);
    broker.disconnect(conn(1));
    assert!(subscribe_exclusive(&mut broker, conn(4), "a/+", false));
    broker.request(conn(4), SessionRequest::Unsubscribe(1));
    assert!(subscribe_exclusive(&mut broker, conn(5), "a/+", false));
}

#[test]
fn exclusive_filter_stays_reserved_for_offline_session() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", false, 60_000);
    assert!(subscribe_exclusive(&mut broker, conn(1), "a", true));
    broker.disconnect(conn(1));
    assert!(!subscribe_exclusive(&mut broker, conn(2), "a", false));
    broker.attach(conn(3), "s", true, 60_000);
    assert!(
        subscribe_exclusive(&mut broker, conn(2), "a", false),
        "the clean start ended the subscription"
    );
}
