//! The tenant that replaces the default tenant for the clients of one protocol.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker::TenantError;
use broker_api::{AccessRequest, ConnId, Reply, RequestError};
use model::record::DeliveryGuarantee;
use security::Identity;

use crate::authorization::{self, GUEST, PlainAuthenticator, log_in};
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
        assert_eq!(broker.tenants.broker(TENANT).unwrap().blocked_reason().is_some(), is_blocked);
        assert!(broker.tenants.first().blocked_reason().is_none());
    }
}
