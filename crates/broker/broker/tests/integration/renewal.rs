//! The renewal of a login: who can renew it, and its effect on what the connection already does.

use std::sync::Arc;

use broker::{AuthRequest, AuthResult, Authenticator, Change};
use broker_api::{
    AccessRequest, Authenticate, ConnId, Credentials, Declare, DetachSession, Handover, Notice,
    QueueDeclaration, QueueOptions, QueueRequest, Reply, RequestError, Secret, SessionRequest,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::{DeliveryGuarantee, Exchange};
use security::{AccessPolicy, Identity, Role, User};

use crate::authorization::is_permission_denied;
use crate::harness::queues::{binding, consume, queue, ready, send};
use crate::harness::{TestBroker, TestConfig, conn, memory};

/// The number of the client's connection. The harness describes queues through connection 1.
const CLIENT: u32 = 3;
/// The port of the tenant `acme`.
const ACME_PORT: u16 = 1884;

/// Accepts every token of the form `USER|TENANT|GRANT;GRANT`, as the claims of a signed token. A grant
/// without a space is the name of a role.
struct TokenAuthenticator;

impl Authenticator for TokenAuthenticator {
    fn authenticate(&self, attempt: AuthRequest, done: Box<dyn FnOnce(AuthResult) + Send>) {
        let Credentials::Token(token) = attempt.request.credentials else {
            return done(AuthResult::Failure(None));
        };
        let claims: Vec<_> = std::str::from_utf8(&token.0).unwrap().split('|').collect();
        let rights = claims[2].split_terminator(';');
        let (grants, roles): (Vec<_>, Vec<_>) = rights.partition(|text| text.contains(' '));
        let identity = Identity {
            tenant: claims[1].into(),
            roles: roles.into_iter().map(str::to_owned).collect(),
            grants: grants.into_iter().map(|text| text.parse().unwrap()).collect(),
            builtin: attempt.policy.user(claims[0]).is_some(),
            ..Identity::builtin(claims[0])
        };
        done(AuthResult::Success(identity, Bytes::new()));
    }

    fn on_disconnect(&self, _: ConnId) {}

    fn has_users(&self, _: &AccessPolicy) -> bool {
        true
    }
}

pub fn with_tokens() -> TestConfig {
    TestConfig { authenticator: Some(Arc::new(TokenAuthenticator)), ..TestConfig::default() }
}

/// Returns a broker with the tenants `acme` and `beta`.
pub fn setup() -> TestBroker {
    let broker = TestBroker::with(Arc::new(memory()), with_tokens());
    for tenant in ["acme", "beta"] {
        broker.tenants.create(tenant).unwrap();
    }
    broker
}

fn present(broker: &mut TestBroker, conn: ConnId, credentials: Credentials) -> bool {
    let request = AccessRequest::Authenticate(Authenticate::new(credentials, Bytes::new()));
    match broker.request(conn, request) {
        Some(Reply::Authenticated(_)) => true,
        Some(Reply::Error(RequestError::PermissionDenied)) => false,
        other => panic!("{other:?}"),
    }
}

/// Logs in with a token of [`TokenAuthenticator`]. Returns `false` if the login is refused.
pub fn log_in(broker: &mut TestBroker, conn: ConnId, token: &str) -> bool {
    present(broker, conn, Credentials::Token(Secret(token.to_owned().into())))
}

fn connect(broker: &mut TestBroker, port: u16, token: &str) -> ConnId {
    let client = conn(CLIENT);
    assert!(broker.on_connect(client, port, true));
    assert!(log_in(broker, client, token));
    client
}

fn was_cancelled(broker: &TestBroker, client: ConnId) -> bool {
    broker.sink.notices.contains(&(client, Notice::ConsumerCancelled(1)))
}

#[test]
fn renewal_needs_the_user_and_the_tenant_of_the_first_login() {
    let users = ["eve|", "eve|acme", "eve|beta", "bob|", "bob|acme"];
    for port in [1883, ACME_PORT] {
        for (first, second) in users.into_iter().flat_map(|one| users.map(|other| (one, other))) {
            let mut broker = setup();
            let client = connect(&mut broker, port, &format!("{first}|"));

            let is_accepted = log_in(&mut broker, client, &format!("{second}|admin"));

            assert_eq!(is_accepted, first == second, "{first} and then {second} on port {port}");
            let reply = broker.request(client, QueueRequest::Describe("q".into()));
            assert_eq!(is_permission_denied(reply.as_ref()), !is_accepted, "{first}, {second}");
        }
    }
}

#[test]
fn refused_renewal_is_audited_with_its_user_and_tenant() {
    let mut broker = setup();
    let client = connect(&mut broker, 1883, "eve|acme|");

    assert!(!log_in(&mut broker, client, "eve|beta|admin"));

    let event = broker.inner.audit(0, 100).pop().unwrap();
    assert_eq!((&*event.user, event.tenant.api_name()), ("eve", "acme"));
    assert_eq!(event.action, "renew the login as eve of tenant beta");
}

#[test]
fn renewal_is_refused_without_credentials() {
    let mut broker = setup();
    let client = connect(&mut broker, 1883, "eve||admin");

    assert!(!present(&mut broker, client, Credentials::None));
}

#[test]
fn renewal_is_refused_when_the_user_has_left_the_tenant_of_its_port() {
    let mut broker = setup();
    let client = connect(&mut broker, ACME_PORT, "eve||");
    let user = User { roles: vec!["admin".to_owned()], ..User::new("eve") };
    broker.inner.change_policy(Change::PutUser(user), "root", 1).unwrap();

    assert!(!log_in(&mut broker, client, "eve||"), "a first login reaches the default tenant now");
}

#[test]
fn renewal_needs_the_permission_for_a_selected_tenant() {
    const VISITOR: &str = "eve||allow describe admin tenants.acme";
    let mut broker = setup();
    let client = connect(&mut broker, 1883, VISITOR);
    let reply = broker.request(client, AccessRequest::SelectTenant("acme".into()));
    assert!(matches!(reply, Some(Reply::Done)), "{reply:?}");

    assert!(log_in(&mut broker, client, VISITOR));
    assert!(!log_in(&mut broker, client, "eve||allow all queue **"));
}

#[test]
fn client_is_kicked_when_it_loses_the_permission_for_a_selected_tenant() {
    let mut broker = setup();
    let put_role = |broker: &mut TestBroker, grant: &str| {
        let role = Role { name: "visitor".to_owned(), grants: vec![grant.parse().unwrap()] };
        broker.inner.change_policy(Change::PutRole(role), "root", 1).unwrap();
        broker.run_until_idle();
    };
    put_role(&mut broker, "allow describe admin tenants.*");
    let client = connect(&mut broker, 1883, "eve||visitor");
    broker.request(client, AccessRequest::SelectTenant("acme".into()));

    put_role(&mut broker, "allow describe admin tenants.acme");
    assert!(!broker.sink.notices.contains(&(client, Notice::Kicked)));
    put_role(&mut broker, "allow describe admin tenants.beta");
    assert!(broker.sink.notices.contains(&(client, Notice::Kicked)));
}

#[test]
fn renewal_changes_what_a_subscription_receives() {
    let mut broker = setup();
    let client = connect(&mut broker, 1883, "eve||allow consume subject *;deny consume subject b");
    broker.subscribe(client, 1, "+", false);
    let received = |broker: &mut TestBroker| {
        for subject in ["a", "b"] {
            broker.publish(conn(8), subject, subject, DeliveryGuarantee::AtMostOnce);
        }
        broker.take(client)
    };
    assert_eq!(received(&mut broker), ["a"]);

    assert!(log_in(&mut broker, client, "eve||allow consume subject b"));

    assert_eq!(received(&mut broker), ["b"]);
}

#[test]
fn renewal_cancels_a_consumer_only_when_its_permission_is_lost() {
    let mut broker = setup();
    broker.request(conn(8), QueueRequest::Declare(Declare::Queue(queue("q", true))));
    let client = connect(&mut broker, 1883, "eve||allow all queue **");
    consume(&mut broker, CLIENT, "q", 10);

    assert!(log_in(&mut broker, client, "eve||allow consume queue q"));
    send(&mut broker, "q", "first", DeliveryGuarantee::AtLeastOnce);
    assert!(log_in(&mut broker, client, "eve||allow consume queue other"));
    send(&mut broker, "q", "second", DeliveryGuarantee::AtLeastOnce);

    assert_eq!(broker.take(client), ["first"]);
    assert!(was_cancelled(&broker, client));
    assert_eq!(ready(&mut broker, "q"), Some(2), "the unsettled message has returned");
}

/// Binds and consumes the queue `q`, and then renews the login without the permission for the bound
/// subject.
fn lose_bound_subject(declaration: QueueDeclaration) -> (TestBroker, ConnId) {
    let mut broker = setup();
    let client = connect(&mut broker, 1883, "eve||allow all queue q;allow consume subject a");
    broker.request(client, QueueRequest::Declare(Declare::Queue(declaration)));
    let filter = Filter::mqtt(&Bytes::from_static(b"a")).unwrap();
    broker.request(client, QueueRequest::Bind(binding(Exchange::SHARED, "q", filter)));
    consume(&mut broker, CLIENT, "q", 10);
    broker.publish(conn(8), "a", "before", DeliveryGuarantee::AtLeastOnce);
    assert_eq!(broker.take(client), ["before"]);

    assert!(log_in(&mut broker, client, "eve||allow all queue q"));
    broker.publish(conn(8), "a", "after", DeliveryGuarantee::AtLeastOnce);
    (broker, client)
}

#[test]
fn renewal_unbinds_an_exclusive_queue() {
    let (mut broker, client) =
        lose_bound_subject(QueueDeclaration { exclusive: true, ..queue("q", false) });

    assert!(was_cancelled(&broker, client));
    assert!(matches!(consume(&mut broker, CLIENT, "q", 10), Reply::Subscribed));
    assert!(broker.take(client).is_empty());
}

#[test]
fn renewal_cancels_the_consumer_of_its_own_auto_delete_queue() {
    let (mut broker, client) =
        lose_bound_subject(QueueDeclaration { auto_delete: true, ..queue("q", false) });

    assert!(was_cancelled(&broker, client));
    assert!(broker.take(client).is_empty());
}

#[test]
fn renewal_cancels_the_consumer_of_a_durable_subscription_and_keeps_its_messages() {
    let options = Some(Box::new(QueueOptions { is_subscription: true, ..Default::default() }));
    let (mut broker, client) = lose_bound_subject(QueueDeclaration { options, ..queue("q", true) });

    assert!(was_cancelled(&broker, client));
    assert!(broker.take(client).is_empty());
    assert_eq!(ready(&mut broker, "q"), Some(2), "the unsettled message has returned");
}

#[test]
fn renewal_keeps_the_binding_of_an_ordinary_queue() {
    let (mut broker, client) = lose_bound_subject(queue("q", true));

    assert_eq!(broker.take(client), ["after"], "the grant for the queue is enough");
}

#[test]
fn session_hands_its_messages_over_only_to_a_token_that_permits_them() {
    for (subject, is_permitted) in [("a", true), ("b", false)] {
        let mut broker = setup();
        let first = connect(&mut broker, 1883, "eve||allow consume subject a");
        broker.attach(first, "device", false, 10);
        broker.subscribe(first, 1, "a", true);
        broker.publish(conn(8), "a", "unsent", DeliveryGuarantee::AtMostOnce);
        let unsent = broker.take_deliveries(first).remove(0).message;
        let handover = Some(Handover::new(Bytes::new(), vec![unsent]));
        let detach = DetachSession { handover, ..DetachSession::default() };
        broker.request(first, SessionRequest::Detach(detach));

        let second = conn(2);
        assert!(log_in(&mut broker, second, &format!("eve||allow consume subject {subject}")));
        let attached = broker.attach(second, "device", false, 10);

        assert_eq!(attached.handover.is_some(), is_permitted);
    }
}
