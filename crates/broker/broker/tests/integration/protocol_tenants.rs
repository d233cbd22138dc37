//! The tenant that replaces the default tenant for the clients of one protocol.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broker::TenantError;
use broker_api::{
    AccessRequest, ConnId, Limit, Reply, RequestError, StreamDeclaration, StreamRequest,
};
use model::record::DeliveryGuarantee;
use security::{Identity, Quota};

use crate::authorization::{self, GUEST, PlainAuthenticator, log_in};
use crate::harness::queues::{declare, queue};
use crate::harness::{TestBroker, TestConfig, conn, memory};
use crate::tenants::put_user;

const TENANT: &str = "protocol:headers";
const PORT: u16 = 1883;
const PORT_OF_ACME: u16 = 1884;

fn setup() -> TestBroker {
    let config = TestConfig {
        authenticator: Some(Arc::new(PlainAuthenticator)),
        protocol_tenant: Some(TENANT),
        ..TestConfig::default()
    };
    let broker = TestBroker::with(Arc::new(memory()), config);
    broker.tenants.create("acme").unwrap();
    for (name, tenant) in [("ada", "acme"), ("eve", ""), ("max", TENANT)] {
        put_user(&broker, name, tenant);
    }
    authorization::put_user(&broker, "ops", &["allow all admin **"]);
    broker
}

fn connect(broker: &mut TestBroker, number: u32, port: u16, user: &'static str) -> ConnId {
    assert!(broker.on_connect(conn(number), port, true));
    let reply = log_in(broker, conn(number), user, "secret");
    assert!(matches!(reply, Reply::Authenticated(_)), "{user}: {reply:?}");
    conn(number)
}

fn can_select(broker: &mut TestBroker, conn: ConnId, tenant: &'static str) -> bool {
    let reply = broker.request(conn, AccessRequest::SelectTenant(tenant.into())).unwrap();
    assert!(matches!(reply, Reply::Done | Reply::Error(RequestError::PermissionDenied)));
    matches!(reply, Reply::Done)
}

#[test]
fn protocol_tenant_gets_exactly_the_clients_of_the_default_tenant() {
    let mut broker = setup();
    assert!(broker.on_connect(conn(1), PORT, false));
    assert!(broker.set_authenticated(conn(2), Identity::builtin("eve")));
    let inside = [
        conn(1),
        connect(&mut broker, 3, PORT, "eve"),
        connect(&mut broker, 4, PORT_OF_ACME, "eve"),
        connect(&mut broker, 5, PORT, GUEST),
    ];
    let outside = [
        conn(2),
        connect(&mut broker, 6, PORT, "ada"),
        connect(&mut broker, 7, PORT_OF_ACME, GUEST),
    ];

    for conn in inside.into_iter().chain(outside) {
        broker.subscribe(conn, 1, "#", false);
    }
    broker.publish(conn(1), "a/b", "x", DeliveryGuarantee::AtMostOnce);
    assert_eq!(inside.map(|conn| broker.take(conn).len()), [1; 4]);
    assert_eq!(outside.map(|conn| broker.take(conn).len()), [0; 3]);
}

#[test]
fn protocol_tenant_accepts_a_renewed_login() {
    let mut broker = setup();
    let eve = connect(&mut broker, 1, PORT, "eve");
    assert!(matches!(log_in(&mut broker, eve, "eve", "secret"), Reply::Authenticated(_)));
}

#[test]
fn protocol_tenant_is_no_way_into_or_out_of_another_tenant() {
    let mut broker = setup();
    let cases = [
        ("ops", "acme", true),
        ("eve", "acme", false),
        ("max", "acme", false),
        ("ada", TENANT, false),
    ];
    for (number, (user, tenant, is_allowed)) in (1..).zip(cases) {
        let conn = connect(&mut broker, number, PORT, user);
        assert_eq!(can_select(&mut broker, conn, tenant), is_allowed, "{user}");
    }
}

#[test]
fn protocol_tenant_shows_all_users_to_an_administrator_of_the_server() {
    let mut broker = setup();
    let ops = connect(&mut broker, 1, PORT, "ops");
    let reply = broker.request(ops, AccessRequest::DescribePolicy);
    assert!(matches!(reply, Some(Reply::Policy(policy)) if policy.user("ada").is_some()));
}

#[test]
fn protocol_tenant_is_neither_created_nor_removed_by_hand() {
    let broker = setup();
    assert!(matches!(broker.tenants.create("protocol:new"), Err(TenantError::OfProtocol(_))));
    assert!(matches!(broker.tenants.remove(TENANT), Err(TenantError::OfProtocol(_))));
}

#[test]
fn protocol_tenant_refuses_the_same_users_under_both_names() {
    for (tenant, is_allowed) in [("acme", false), ("/", true), (TENANT, true)] {
        let mut broker = setup();
        authorization::put_user(&broker, "bob", &[&format!("allow in {tenant} all queue **")]);
        let bob = connect(&mut broker, 1, PORT, "bob");
        let results = ["/", TENANT].map(|name| can_select(&mut broker, bob, name));
        assert_eq!(results, [is_allowed; 2], "{tenant}");
    }
}

#[test]
fn protocol_tenant_leaves_a_fifth_of_the_disk_to_the_other_protocols() {
    let config = TestConfig { protocol_tenant: Some(TENANT), ..TestConfig::default() };
    let broker = TestBroker::with(Arc::new(memory()), config);
    let tenant_id = 1;
    for (used, is_blocked) in [(790, false), (800, true)] {
        broker.tenants.share_disk(used, 1_000 - used, &BTreeMap::from([(tenant_id, used)]));
        assert_eq!(
            broker.tenants.broker(&TENANT.into()).unwrap().blocked_reason().is_some(),
            is_blocked
        );
        assert!(broker.tenants.first().blocked_reason().is_none());
    }
}

/// Returns a broker in which eve has this quota, connection 1 in the default tenant, and connection 2
/// in the protocol's tenant.
fn with_eve_in_both_tenants(quota: Quota) -> TestBroker {
    let mut broker = setup();
    broker.inner.set_quota(quota);
    assert!(broker.set_authenticated(conn(1), Identity::builtin("eve")));
    connect(&mut broker, 2, PORT, "eve");
    broker
}

fn declare_stream(broker: &mut TestBroker, number: u32) -> Option<Reply> {
    let filters = vec![model::filter::Filter::mqtt(&"s".into()).unwrap()];
    let stream =
        StreamDeclaration { name: "s".into(), filters, partitions: 1, ..Default::default() };
    broker.request(conn(number), StreamRequest::Declare(Box::new(stream)))
}

#[test]
fn connection_quota_of_a_user_covers_all_protocols() {
    let mut broker = with_eve_in_both_tenants(Quota { connections: Some(2), ..Quota::default() });
    assert!(broker.on_connect(conn(3), PORT, true));
    let reply = log_in(&mut broker, conn(3), "eve", "secret");
    let is_refused = matches!(reply, Reply::Error(RequestError::Limit(Limit::ConnectionsPerUser)));
    assert!(is_refused, "{reply:?}");

    broker.disconnect(conn(1));
    connect(&mut broker, 4, PORT, "eve");
}

#[test]
fn connection_quota_of_a_user_covers_a_selected_tenant() {
    let mut broker = setup();
    broker.inner.set_quota(Quota { connections: Some(1), ..Quota::default() });
    let first = connect(&mut broker, 1, PORT, "ops");
    assert!(can_select(&mut broker, first, "acme"));

    assert!(broker.on_connect(conn(2), PORT, true));
    assert!(matches!(log_in(&mut broker, conn(2), "ops", "secret"), Reply::Error(_)));
    broker.disconnect(first);
    connect(&mut broker, 3, PORT, "ops");
}

#[test]
fn quotas_for_streams_and_queues_cover_all_protocols() {
    let quota = Quota { streams: Some(1), queues: Some(1), ..Quota::default() };
    let mut broker = with_eve_in_both_tenants(quota);
    assert!(matches!(declare_stream(&mut broker, 1), Some(Reply::Declared(_))));
    assert!(!matches!(declare(&mut broker, 1, queue("q", true)), Reply::Error(_)));

    let stream = declare_stream(&mut broker, 2);
    assert!(matches!(stream, Some(Reply::Error(RequestError::Limit(Limit::StreamsPerUser)))));
    let queue = declare(&mut broker, 2, queue("q", true));
    assert!(matches!(queue, Reply::Error(RequestError::Limit(Limit::QueuesPerUser))));
}

#[test]
fn storage_quota_of_a_user_covers_all_protocols() {
    let quota = Quota { stored_bytes: Some(1_000), ..Quota::default() };
    let mut broker = with_eve_in_both_tenants(quota);
    for number in [1, 2] {
        assert!(matches!(declare_stream(&mut broker, number), Some(Reply::Declared(_))));
        broker.publish(conn(number), "s", &"x".repeat(600), DeliveryGuarantee::AtLeastOnce);
    }
    broker.advance(Duration::from_secs(1));
    broker.advance(Duration::from_secs(1));

    for number in [1, 2] {
        let reply = broker.publish(conn(number), "s", "x", DeliveryGuarantee::AtLeastOnce);
        assert!(matches!(reply, Reply::Error(RequestError::OverQuota)), "{reply:?}");
    }
}
