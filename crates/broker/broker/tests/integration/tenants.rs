//! Tenants: isolation, removal, and the assignment of connections to tenants.

use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::{Ban, Change, TenantError};
use broker_api::{
    AccessRequest, AtomicPublish, ConnId, Declare, Limit, Notice, Publish, QueueOptions,
    QueueRequest, Read, ReadRequest, Reply, Request, RequestError, StreamRef, StreamRequest,
    ViewDeclaration, WriteRequest,
};
use model::budget::{MemoryBudget, MemoryClass};
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee};
use security::{Credential, Grantee, Identity, User};

use crate::authorization::{self, log_in};
use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::queues::{queue, with};
use crate::harness::{TestBroker, TestConfig, conn, memory, message};

pub(crate) fn put_user(broker: &TestBroker, name: &str, tenant: &str) {
    let user = User {
        tenant: tenant.into(),
        grants: ["subject", "stream", "queue", "group"]
            .map(|kind| format!("allow all {kind} **").parse().unwrap())
            .into(),
        credentials: vec![Credential::token("", b"secret", None)],
        ..User::new(name)
    };
    broker.inner.change_policy(Change::PutUser(user), "root", 1).unwrap();
}

/// Returns a broker with connections of ada and ben in tenant acme, and eve in the default tenant.
pub(crate) fn setup() -> (TestBroker, [ConnId; 3]) {
    setup_on(Arc::new(memory()))
}

fn setup_on(engine: Arc<impl storage::Engine + 'static>) -> (TestBroker, [ConnId; 3]) {
    let mut broker = authorization::setup_on(engine);
    broker.tenants.create("acme").unwrap();
    for (name, tenant) in [("ada", "acme"), ("ben", "acme"), ("eve", "")] {
        put_user(&broker, name, tenant);
    }
    let conns = log_in_all(&mut broker);
    (broker, conns)
}

fn log_in_all(broker: &mut TestBroker) -> [ConnId; 3] {
    let conns = [1, 2, 3].map(conn);
    for (conn, name) in conns.into_iter().zip(["ada", "ben", "eve"]) {
        assert!(broker.on_connect(conn, 1883, false));
        let reply = log_in(broker, conn, name, "secret");
        assert!(matches!(reply, Reply::Authenticated(_)), "{name}: {reply:?}");
    }
    conns
}

#[test]
fn tenant_messages_reach_only_its_own_clients() {
    let (mut broker, [ada, ben, eve]) = setup();
    for conn in [ada, ben, eve] {
        broker.subscribe(conn, 1, "#", false);
    }
    for (from, body) in [(ada, "from ada"), (eve, "from eve")] {
        for guarantee in [DeliveryGuarantee::AtMostOnce, DeliveryGuarantee::AtLeastOnce] {
            broker.publish(from, "a/b", body, guarantee);
        }
    }
    assert_eq!(broker.take(ben), ["from ada"; 2]);
    assert_eq!(broker.take(ada), ["from ada"; 2]);
    assert_eq!(broker.take(eve), ["from eve"; 2]);
}

#[test]
fn tenant_queues_are_isolated_across_restart() {
    let engine = Arc::new(memory());
    let (mut broker, [ada, _, eve]) = setup_on(engine.clone());
    let declare = || Request::Queue(QueueRequest::Declare(Declare::Queue(queue("orders", true))));
    let describe = || Request::Queue(QueueRequest::Describe("orders".into()));
    assert!(matches!(broker.request(ada, declare()), Some(Reply::Declared(_))));
    assert!(matches!(broker.request(ada, describe()), Some(Reply::Queue(_))));
    assert!(matches!(broker.request(eve, describe()), Some(Reply::Error(RequestError::NotFound))));
    let mut broker = authorization::setup_on(engine);
    let [ada, _, eve] = log_in_all(&mut broker);
    assert!(matches!(broker.request(ada, describe()), Some(Reply::Queue(_))));
    assert!(matches!(broker.request(eve, describe()), Some(Reply::Error(RequestError::NotFound))));
}

#[test]
fn tenant_removal_kicks_clients_and_deletes_data() {
    let (mut broker, [ada, ben, eve]) = setup();
    assert!(matches!(broker.tenants.remove("acme"), Err(TenantError::HasUsers(..))));
    assert!(matches!(broker.tenants.remove("other"), Err(TenantError::NotFound(_))));
    let declare = Request::Queue(QueueRequest::Declare(Declare::Queue(queue("orders", true))));
    assert!(matches!(broker.request(ada, declare), Some(Reply::Declared(_))));
    for name in ["ada", "ben"] {
        put_user(&broker, name, "");
    }
    broker.tenants.remove("acme").unwrap();
    assert!(!broker.tenants.clear_removed().unwrap(), "clients of the tenant are still connected");
    broker.run_until_idle();
    let kicked: Vec<ConnId> = std::mem::take(&mut broker.sink.notices)
        .into_iter()
        .filter(|(_, notice)| *notice == Notice::Kicked)
        .map(|(conn, _)| conn)
        .collect();
    assert!(kicked.contains(&ada) && kicked.contains(&ben) && !kicked.contains(&eve));
    assert!(matches!(broker.tenants.create("acme"), Err(TenantError::Exists(_))));
    broker.disconnect(ada);
    broker.disconnect(ben);
    assert!(broker.tenants.clear_removed().unwrap());
    assert!(broker.engine.scan("tenant_rows", b"", 9).is_empty());
    broker.tenants.create("acme").unwrap();
    assert_eq!(broker.tenants.names("", 9).len(), 1);
    put_user(&broker, "ada", "acme");
    let [ada, ..] = log_in_all(&mut broker);
    let describe = Request::Queue(QueueRequest::Describe("orders".into()));
    assert!(matches!(broker.request(ada, describe), Some(Reply::Error(RequestError::NotFound))));
}

#[test]
fn tenant_memory_is_accounted_and_released_on_removal() {
    let budget = Arc::new(MemoryBudget::default());
    let config = TestConfig { budget: budget.clone(), ..TestConfig::default() };
    let mut broker = TestBroker::with(Arc::new(memory()), config);
    broker.tenants.create("acme").unwrap();
    let [ada, eve] = [conn(1), conn(2)];
    assert!(broker.on_connect(ada, 1884, false));
    let fill = |broker: &mut TestBroker, conn, count| {
        let declare = Request::Queue(QueueRequest::Declare(Declare::Queue(queue("q", true))));
        assert!(matches!(broker.request(conn, declare), Some(Reply::Declared(_))));
        for _ in 0..count {
            let to = Address::Queue("q".into());
            let publish = Publish { to, ..message("unused", "x", DeliveryGuarantee::AtLeastOnce) };
            let reply = broker.request(conn, Request::Publish(publish));
            assert!(matches!(reply, Some(Reply::Published(_))), "{reply:?}");
        }
        budget.used_by(MemoryClass::Queues)
    };
    let of_ada = fill(&mut broker, ada, 100);
    let of_both = fill(&mut broker, eve, 1);
    assert!(of_ada > 0 && of_both > of_ada, "{of_ada} {of_both}");
    broker.disconnect(ada);
    broker.tenants.remove("acme").unwrap();
    broker.run_until_idle();
    assert!(broker.tenants.clear_removed().unwrap());
    assert_eq!(budget.used_by(MemoryClass::Queues), of_both - of_ada);
}

#[test]
fn tenant_removal_is_not_delayed_by_rejected_connection() {
    let mut broker = authorization::setup();
    broker.tenants.create("acme").unwrap();
    put_user(&broker, "ada", "acme");
    let ban = Ban { who: "user:ada".parse().unwrap(), until_ms: None, reason: String::new() };
    broker.inner.ban(ban, "root", 1).unwrap();
    assert!(!broker.set_authenticated(conn(1), Identity::builtin("ada")));
    put_user(&broker, "ada", "");
    broker.tenants.remove("acme").unwrap();
    broker.run_until_idle();
    assert!(broker.tenants.clear_removed().unwrap());
}

#[test]
fn tenant_removal_is_not_delayed_by_closed_local_client() {
    let mut broker = authorization::setup();
    broker.tenants.create("acme").unwrap();
    authorization::put_user(&broker, "eve", &["allow describe admin tenants.acme"]);
    let eve = ConnId { worker: 2, ..conn(1) };
    assert!(broker.set_authenticated(eve, Identity::builtin("eve")));
    assert!(matches!(
        broker.request(eve, AccessRequest::SelectTenant("acme".into())),
        Some(Reply::Done)
    ));
    broker.disconnect(eve);
    broker.tenants.remove("acme").unwrap();
    broker.run_until_idle();
    assert!(broker.tenants.clear_removed().unwrap());
}

/// Grants eve access to tenant acme and selects it.
fn visit_acme(broker: &mut TestBroker, eve: ConnId) {
    let grant = "allow describe admin tenants.acme".parse().unwrap();
    let grantee = Grantee::User("eve".to_owned());
    broker.inner.change_policy(Change::Grant(grantee, grant), "root", 1).unwrap();
    assert!(matches!(
        broker.request(eve, AccessRequest::SelectTenant("acme".into())),
        Some(Reply::Done)
    ));
}

#[test]
fn user_moved_to_another_tenant_is_kicked() {
    let (mut broker, [ada, ben, eve]) = setup();
    visit_acme(&mut broker, eve);
    put_user(&broker, "ada", "");
    broker.run_until_idle();
    let is_kicked = |conn| broker.sink.notices.contains(&(conn, Notice::Kicked));
    assert!(is_kicked(ada) && !is_kicked(ben));
    assert!(!is_kicked(eve), "eve selected the tenant explicitly");
}

#[test]
fn selected_tenant_is_kept_on_reauthentication() {
    let (mut broker, [ada, _, eve]) = setup();
    visit_acme(&mut broker, eve);
    let reply = log_in(&mut broker, eve, "eve", "secret");
    assert!(matches!(reply, Reply::Authenticated(_)), "{reply:?}");
    broker.subscribe(eve, 1, "#", false);
    broker.publish(ada, "a", "of acme", DeliveryGuarantee::AtMostOnce);
    assert_eq!(broker.take(eve), ["of acme"]);
}

#[test]
fn timers_fire_in_all_tenants() {
    let (mut broker, [ada, _, eve]) = setup();
    for conn in [ada, eve] {
        let options = QueueOptions { unused_ms: Some(1_000), ..QueueOptions::default() };
        let short = with("short", options);
        assert!(matches!(
            broker.request(conn, QueueRequest::Declare(Declare::Queue(short))),
            Some(Reply::Declared(_))
        ));
    }
    broker.advance(Duration::from_secs(5));
    for conn in [ada, eve] {
        let describe = Request::Queue(QueueRequest::Describe("short".into()));
        assert!(matches!(
            broker.request(conn, describe),
            Some(Reply::Error(RequestError::NotFound))
        ));
    }
}

#[test]
fn tenant_port_assigns_anonymous_and_external_clients() {
    let mut broker = authorization::setup();
    let [ada, anonymous, guest, eve] = [1, 2, 3, 4].map(conn);
    assert!(!broker.on_connect(ada, 1884, false), "the tenant does not exist yet");
    broker.tenants.create("acme").unwrap();
    put_user(&broker, "ada", "acme");
    put_user(&broker, "eve", "");
    for conn in [anonymous, guest, eve] {
        assert!(broker.on_connect(conn, 1884, conn != anonymous));
    }
    assert!(broker.on_connect(ada, 1883, true));
    for (conn, name) in [(ada, "ada"), (guest, authorization::GUEST), (eve, "eve")] {
        let reply = log_in(&mut broker, conn, name, "secret");
        assert!(matches!(reply, Reply::Authenticated(_)), "{name}: {reply:?}");
    }
    for conn in [ada, anonymous, guest, eve] {
        broker.subscribe(conn, 1, "#", false);
    }
    broker.publish(anonymous, "a/b", "x", DeliveryGuarantee::AtMostOnce);
    assert_eq!([ada, anonymous, guest].map(|conn| broker.take(conn).len()), [1; 3]);
    assert!(broker.take(eve).is_empty(), "a built-in user stays in its own tenant");
}

#[test]
fn authentication_fails_when_tenant_does_not_exist() {
    let mut broker = authorization::setup();
    put_user(&broker, "ada", "nowhere");
    let reply = log_in(&mut broker, conn(1), "ada", "secret");
    assert!(matches!(reply, Reply::Error(RequestError::PermissionDenied)), "{reply:?}");
    assert!(matches!(broker.tenants.create("/"), Err(TenantError::Name)));
}

#[test]
fn tenant_selection_needs_admin_grant() {
    let (mut broker, [ada, _, eve]) = setup();
    broker.tenants.create("beta").unwrap();
    let enter = |broker: &mut TestBroker, conn, name: &'static str| {
        broker.request(conn, AccessRequest::SelectTenant(name.into())).unwrap()
    };
    let is = |reply: Reply, expected| matches!(reply, Reply::Error(why) if why == expected);
    assert!(
        matches!(enter(&mut broker, ada, "acme"), Reply::Done),
        "a client can select its own tenant"
    );
    assert!(is(enter(&mut broker, ada, "beta"), RequestError::PermissionDenied));
    assert!(is(enter(&mut broker, eve, "acme"), RequestError::PermissionDenied));
    assert!(is(enter(&mut broker, eve, "other"), RequestError::NotFound));
    let grants = ["allow describe admin tenants.acme", "allow all subject **"];
    authorization::put_user(&broker, "eve", &grants);
    assert!(is(enter(&mut broker, eve, "beta"), RequestError::PermissionDenied));
    assert!(matches!(enter(&mut broker, eve, "acme"), Reply::Done));
    broker.subscribe(ada, 1, "#", false);
    broker.publish(eve, "a", "from eve", DeliveryGuarantee::AtMostOnce);
    assert_eq!(broker.take(ada), ["from eve"]);
}

#[test]
fn batch_submits_the_publishes_of_every_tenant() {
    let (mut broker, [ada, ben, eve]) = setup();
    broker.subscribe(ben, 1, "a", false);
    broker.subscribe(eve, 1, "a", false);
    let publish = |body| Request::Publish(message("a", body, DeliveryGuarantee::AtLeastOnce));
    broker.start_batch([(ada, publish("1")), (eve, publish("2")), (ada, publish("3"))]);
    broker.run_until_idle();
    assert_eq!(broker.take(ben), ["1", "3"]);
    assert_eq!(broker.take(eve), ["2"]);
}

#[test]
fn tenants_record_their_clean_shutdown_together() {
    let engine = Arc::new(FaultyEngine::new());
    let (mut broker, [ada, _, eve]) = setup_on(engine.clone());
    for conn in [ada, eve] {
        broker.request(conn, QueueRequest::Declare(Declare::Queue(queue("q", true))));
        let stored = message("unused", "job", DeliveryGuarantee::AtLeastOnce);
        broker
            .request(conn, Request::Publish(Publish { to: Address::Queue("q".into()), ..stored }));
    }
    engine.hold_writes(true);
    let tenants = broker.tenants.clone();
    let deadline = Instant::now() + Duration::from_secs(10);
    let shutdown = std::thread::spawn(move || tenants.record_clean_shutdown());
    // One write waits for the flushes, and then both rows are in flight.
    for count in [1, 2] {
        while engine.pending_writes() < count {
            assert!(Instant::now() < deadline, "{count} writes are not in flight");
            std::thread::yield_now();
        }
        engine.release_all();
    }
    shutdown.join().unwrap();
}

#[test]
fn request_with_many_names_is_refused_if_the_grants_make_it_slow() {
    let (mut broker, [ada, ben, _]) = setup();
    let costly = (0..50).map(|number| format!("deny all subject *-{number}").parse().unwrap());
    let mut user = User::clone(broker.inner.policy().user("ada").unwrap());
    user.grants.extend(costly);
    broker.inner.change_policy(Change::PutUser(user), "root", 1).unwrap();
    broker.run_until_idle();
    let requests = |count: usize| {
        let names = (0..count).map(|number| format!("{number:0200}"));
        let streams = names.clone().map(|name| StreamRef::Name(name.into()));
        let publishes = names.map(|name| message(&name, "", DeliveryGuarantee::AtMostOnce));
        let atomic = AtomicPublish { publishes: publishes.collect(), ..AtomicPublish::default() };
        [
            Request::Write(WriteRequest::PublishAtomic(atomic.into())),
            Request::Read(ReadRequest::Batches(Read::permission_check(streams.clone()))),
            Request::Stream(StreamRequest::Describe {
                streams: Some(streams.collect()),
                create: false,
            }),
        ]
    };

    for (client, count, is_refused) in [(ada, 1_000, true), (ada, 100, false), (ben, 1_000, false)]
    {
        for request in requests(count) {
            let reply = broker.request(client, request);

            let limit = RequestError::Limit(Limit::PermissionStepsPerRequest);
            let is_limit = matches!(reply, Some(Reply::Error(error)) if error == limit);
            assert_eq!(is_limit, is_refused, "{count} names of {client:?}");
        }
    }
}

#[test]
fn list_of_views_is_refused_if_the_grants_make_it_slow() {
    let (mut broker, [ada, ben, _]) = setup();
    for number in 0..100 {
        let filter = Filter::mqtt(&format!("{}{number}", "+/".repeat(60)).into()).unwrap();
        let view = ViewDeclaration { name: format!("view{number}").into(), filter };
        let reply = broker.request(ben, StreamRequest::DeclareView(view));
        assert!(matches!(reply, Some(Reply::Declared(_))), "{reply:?}");
    }
    let literal =
        (0..1_000).map(|number| format!("allow publish subject a/{number}").parse().unwrap());
    let user = User::clone(broker.inner.policy().user("ada").unwrap());
    let user = User { grants: literal.collect(), ..user };
    broker.inner.change_policy(Change::PutUser(user), "root", 1).unwrap();

    // With `create`, the list also has the stored subjects, which are read first.
    for create in [false, true] {
        let mut list =
            |client| broker.request(client, StreamRequest::Describe { streams: None, create });

        assert!(matches!(list(ada), Some(Reply::Error(RequestError::Limit(_)))));
        assert!(matches!(list(ben), Some(Reply::Streams(_))));
    }
}
