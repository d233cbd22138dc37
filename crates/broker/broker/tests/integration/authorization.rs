//! Authorization (ADR 19): a permission matrix over all requests, and the effect of policy changes
//! on connected clients.

use std::sync::Arc;

use broker::{AuthRequest, AuthResult, Authenticator, Change, ChangeError};
use broker_api::{
    AccessRequest, AckLevel, Alter, Append, AttachSession, Authenticate, BindTarget, Binding,
    ConnId, Consume, Credentials, Declare, Delete, Durability, ExchangeDeclaration, Expiry, Notice,
    Position, Publish, Pull, PurgeSelector, PurgeStream, QueueDeclaration, QueueRequest, Read,
    ReadItem, ReadRequest, Reply, Request, RequestError, Retention, Secret, SessionRequest,
    StreamDeclaration, StreamRef, StreamRequest, WriteRequest,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Exchange};
use security::{AccessPolicy, AccessPolicyError, Credential, Grant, Grantee, Identity, Role, User};

use crate::harness::queues::queue;
use crate::harness::{TestBroker, TestConfig, conn, memory, message, subscription};

/// A user that the authenticator knows and the policy does not, like an external user.
pub const GUEST: &str = "guest";

/// Authenticates the users of the policy by comparing plain passwords.
pub struct PlainAuthenticator;

impl Authenticator for PlainAuthenticator {
    fn authenticate(&self, attempt: AuthRequest, done: Box<dyn FnOnce(AuthResult) + Send>) {
        let AuthRequest { request, policy, .. } = attempt;
        let Credentials::Password { user, password } = request.credentials else {
            return done(AuthResult::Failure(None));
        };
        let name = std::str::from_utf8(&user).unwrap();
        if name == GUEST {
            let identity = Identity { builtin: false, ..Identity::builtin(GUEST) };
            let roles = vec!["anonymous".to_owned()].into();
            return done(AuthResult::Success(Identity { roles, ..identity }, Bytes::new()));
        }
        let proven = policy.user(name).is_some_and(|user| {
            user.credentials.iter().any(|credential| credential.is_token(&password.0, 0))
        });
        done(if proven {
            AuthResult::Success(Identity::builtin(name), Bytes::new())
        } else {
            AuthResult::Failure(policy.user(name).map(|user| user.name.clone()))
        });
    }

    fn on_disconnect(&self, _: ConnId) {}

    fn has_users(&self, _: &AccessPolicy) -> bool {
        true
    }
}

const ADA: u32 = 1;

pub fn setup() -> TestBroker {
    setup_on(Arc::new(memory()))
}

pub fn setup_on(engine: Arc<impl storage::Engine + 'static>) -> TestBroker {
    TestBroker::with(
        engine,
        TestConfig { authenticator: Some(Arc::new(PlainAuthenticator)), ..TestConfig::default() },
    )
}

fn user(name: &str, grants: &[&str]) -> User {
    let grants = grants.iter().map(|text| text.parse::<Grant>().expect(text)).collect();
    User { grants, credentials: vec![Credential::token("", b"secret", None)], ..User::new(name) }
}

pub fn put_user(broker: &TestBroker, name: &str, grants: &[&str]) {
    broker.inner.change_policy(Change::PutUser(user(name, grants)), "root", 1).unwrap();
}

pub fn log_in(
    broker: &mut TestBroker,
    conn: ConnId,
    name: &'static str,
    password: &'static str,
) -> Reply {
    let credentials = Credentials::Password {
        user: Bytes::from_static(name.as_bytes()),
        password: Secret(Bytes::from_static(password.as_bytes())),
    };
    let client = Bytes::from_static(b"pump-7");
    broker
        .request(conn, AccessRequest::Authenticate(Authenticate::new(credentials, client)))
        .unwrap()
}

/// Returns a broker with the standard resources, and a connection of ada with these grants.
pub fn setup_as_ada(grants: &[&str]) -> (TestBroker, ConnId) {
    let mut broker = setup();
    prepare(&mut broker);
    put_user(&broker, "ada", grants);
    let conn = conn(ADA);
    let reply = log_in(&mut broker, conn, "ada", "secret");
    assert!(matches!(reply, Reply::Authenticated(_)), "{reply:?}");
    (broker, conn)
}

pub fn name(name: &'static str) -> StreamRef {
    StreamRef::Name(Bytes::from_static(name.as_bytes()))
}

pub fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

pub fn stream(name: &'static str) -> StreamDeclaration {
    StreamDeclaration {
        name: bytes(name),
        filters: Vec::new(),
        partitions: 1,
        retention: Retention::default(),
        durability: Durability::default(),
        options: broker_api::StreamOptions::default(),
        dry_run: false,
    }
}

fn exchange_declaration(name: &'static str) -> ExchangeDeclaration {
    ExchangeDeclaration {
        name: bytes(name),
        kind: bytes("topic"),
        durable: false,
        auto_delete: false,
        internal: false,
        arguments: Bytes::new(),
        builtin: false,
        options: None,
    }
}

fn binding(source: Exchange, to: BindTarget) -> Binding {
    Binding {
        source,
        target: to,
        filter: Filter::mqtt(&bytes("s/x")).unwrap(),
        headers: None,
        identity: bytes("b"),
        durable: false,
        weight: 1,
    }
}

/// Creates the resources that the request matrix uses, as an unrestricted client.
pub fn prepare(broker: &mut TestBroker) {
    let root = conn(8);
    let declarations = [
        Request::Stream(StreamRequest::Declare(Box::new(stream("st.a")))),
        Request::Queue(QueueRequest::Declare(Declare::Exchange(exchange_declaration("sp.a")))),
        Request::Queue(QueueRequest::Declare(Declare::Exchange(exchange_declaration("sp.b")))),
        Request::Queue(QueueRequest::Declare(Declare::Queue(queue("qu.a", false)))),
    ];
    for declare in declarations {
        let reply = broker.request(root, declare);
        assert!(matches!(reply, Some(Reply::Declared(_))), "{reply:?}");
    }
}

pub fn to(address: Address) -> Request {
    let publish = message("unused", "x", DeliveryGuarantee::AtMostOnce);
    Request::Publish(Publish { to: address, ..publish })
}

fn exchange(name: &str) -> Exchange {
    Exchange::named(&format!("exchange/{name}"))
}

fn subject(text: &'static str) -> model::subject::Subject {
    model::render::mqtt::parse(&bytes(text)).unwrap()
}

type RequestFactory = fn() -> Request;

/// Returns every kind of request with the permissions that it needs.
fn request_matrix() -> Vec<(&'static [&'static str], RequestFactory)> {
    vec![
        (&["publish subject s/x"], || to(Address::shared(subject("s/x")))),
        (&["publish subject $SYS/x"], || {
            to(Address::Subject(Exchange::named("mqtt"), subject("$SYS/x")))
        }),
        (&["publish queue qu.a"], || to(Address::Queue(bytes("qu.a")))),
        (&["publish exchange sp.a"], || to(Address::Subject(exchange("sp.a"), subject("s/x")))),
        (&["publish exchange sp.a"], || {
            to(Address::Subject(exchange("sp.a"), subject("_INBOX/x")))
        }),
        (&["consume subject s/x"], || {
            Request::Session(SessionRequest::Subscribe(subscription(1, "s/x", false)))
        }),
        (&["consume subject s/**"], || {
            Request::Session(SessionRequest::Subscribe(subscription(1, "s/#", false)))
        }),
        (&["consume subject s/*"], || {
            Request::Session(SessionRequest::Subscribe(subscription(1, "s/+", false)))
        }),
        (&["publish stream st.a"], || {
            Request::Write(WriteRequest::Append(Append {
                transaction: None,
                stream: name("st.a"),
                partition: 0,
                batch: Bytes::new(),
                ack_level: AckLevel::Stored,
            }))
        }),
        (&["consume stream st.a"], || {
            let item = ReadItem {
                isolation: broker_api::Isolation::Committed,
                stream: name("st.a"),
                partition: 0,
                offset: 0,
                max_bytes: 10,
            };
            Request::Read(ReadRequest::Batches(Read {
                items: vec![item],
                min_bytes: 0,
                max_bytes: 10,
                wait_ms: 0,
                replicas: None,
            }))
        }),
        (&["describe stream st.a"], || {
            Request::Read(ReadRequest::ListOffset(name("st.a"), 0, Position::Latest))
        }),
        (&["describe stream st.a"], || {
            Request::Stream(StreamRequest::Describe {
                streams: Some(vec![name("st.a")]),
                create: false,
            })
        }),
        (&["create stream st.b"], || {
            Request::Stream(StreamRequest::Declare(Box::new(stream("st.b"))))
        }),
        (&["create stream st.b", "consume subject s/x"], || {
            let filters = vec![Filter::mqtt(&bytes("s/x")).unwrap()];
            Request::Stream(StreamRequest::Declare(Box::new(StreamDeclaration {
                filters,
                ..stream("st.b")
            })))
        }),
        (&["alter stream st.a"], || {
            let retention = Retention::default();
            Request::Stream(StreamRequest::Alter(Box::new(Alter {
                stream: name("st.a"),
                retention,
                filters: None,
                options: None,
                dry_run: false,
            })))
        }),
        (&["delete stream st.a"], || Request::Stream(StreamRequest::Delete(name("st.a")))),
        (&["purge stream st.a"], || {
            let stream = name("st.a");
            let selector = PurgeSelector::Below(None);
            Request::Write(WriteRequest::Purge(PurgeStream { stream, partition: 0, selector }))
        }),
        (&["create queue qu.b"], || {
            Request::Queue(QueueRequest::Declare(Declare::Queue(queue("qu.b", false))))
        }),
        (&["describe queue qu.a"], || Request::Queue(QueueRequest::Describe(bytes("qu.a")))),
        (&["consume queue qu.a"], || {
            Request::Queue(QueueRequest::Consume(Consume {
                number: 1,
                queue: bytes("qu.a"),
                no_ack: true,
                exclusive: false,
                priority: 0,
                prefetch_ids: Vec::new(),
                needs_credit: false,
                selector: None,
            }))
        }),
        (&["consume queue qu.a"], || {
            Request::Queue(QueueRequest::Pull(Pull { queue: bytes("qu.a"), no_ack: true }))
        }),
        (&["purge queue qu.a"], || Request::Queue(QueueRequest::Purge(bytes("qu.a")))),
        (&["delete queue qu.a"], || {
            let if_unused = false;
            let if_empty = false;
            Request::Queue(QueueRequest::Delete(Delete::Queue {
                name: bytes("qu.a"),
                if_unused,
                if_empty,
            }))
        }),
        (&["create exchange sp.c"], || {
            Request::Queue(QueueRequest::Declare(Declare::Exchange(exchange_declaration("sp.c"))))
        }),
        (&["describe exchange sp.a"], || {
            Request::Queue(QueueRequest::DescribeExchange(bytes("sp.a")))
        }),
        (&["delete exchange sp.a"], || {
            Request::Queue(QueueRequest::Delete(Delete::Exchange {
                name: bytes("sp.a"),
                if_unused: false,
            }))
        }),
        (&["publish queue qu.a", "consume exchange sp.a"], || {
            Request::Queue(QueueRequest::Bind(binding(
                exchange("sp.a"),
                BindTarget::Queue(bytes("qu.a")),
            )))
        }),
        (&["publish queue qu.a", "consume subject s/x"], || {
            Request::Queue(QueueRequest::Bind(binding(
                Exchange::SHARED,
                BindTarget::Queue(bytes("qu.a")),
            )))
        }),
        (&["publish exchange sp.b", "consume exchange sp.a"], || {
            Request::Queue(QueueRequest::Bind(binding(
                exchange("sp.a"),
                BindTarget::Exchange(bytes("sp.b")),
            )))
        }),
        (&["publish queue qu.a", "consume exchange sp.a"], || {
            Request::Queue(QueueRequest::Unbind(binding(
                exchange("sp.a"),
                BindTarget::Queue(bytes("qu.a")),
            )))
        }),
        (&["consume stream st.a", "consume group gr.a"], || {
            let config =
                Box::new(broker_api::ConsumerConfig { is_stored: true, ..Default::default() });
            let put = broker_api::ConsumerOperation::Put(config, broker_api::PutMode::Create);
            crate::shared_consumers::request_for("st.a", "gr.a", put)
        }),
    ]
}

pub fn is_permission_denied(reply: Option<&Reply>) -> bool {
    match reply {
        Some(Reply::Error(error)) => *error == RequestError::PermissionDenied,
        Some(Reply::Read(outcomes)) => outcomes[0].error == Some(RequestError::PermissionDenied),
        Some(Reply::Streams(all)) => all[0].error == Some(RequestError::PermissionDenied),
        _ => false,
    }
}

/// Returns the same permission for a different resource name.
fn elsewhere(need: &str) -> String {
    let (head, _) = need.rsplit_once(' ').unwrap();
    format!("{head} elsewhere")
}

#[test]
fn every_request_needs_exactly_its_permissions() {
    let mut cells = 0;
    for (needs, make) in request_matrix() {
        let allow: Vec<String> = needs.iter().map(|need| format!("allow {need}")).collect();
        let all = |need: &str| {
            let mut words = need.split(' ');
            let action = words.next().unwrap();
            let kind = words.next().unwrap();
            format!("allow {action} {kind} **")
        };
        let wide: Vec<String> = needs.iter().map(|need| all(need)).collect();
        let mut rows: Vec<(Vec<String>, bool)> = vec![
            (Vec::new(), false),
            (allow.clone(), true),
            (wide.clone(), true),
            (needs.iter().map(|need| format!("allow {}", elsewhere(need))).collect(), false),
        ];
        for (at, need) in needs.iter().enumerate() {
            // Every required permission is necessary, and denying any one of them is enough.
            let mut without = allow.clone();
            without.remove(at);
            rows.push((without, false));
            for base in [&allow, &wide] {
                let mut denied = base.clone();
                denied.push(format!("deny {need}"));
                rows.push((denied.clone(), false));
                denied.rotate_right(1);
                rows.push((denied, false));
                let mut unrelated = base.clone();
                unrelated.push(format!("deny {}", elsewhere(need)));
                rows.push((unrelated, true));
            }
        }
        for (grants, allowed) in rows {
            let texts: Vec<&str> = grants.iter().map(String::as_str).collect();
            let (mut broker, conn) = setup_as_ada(&texts);
            let reply = broker.request(conn, make());
            assert!(reply.is_some(), "{needs:?} gets a reply");
            assert_eq!(
                is_permission_denied(reply.as_ref()),
                !allowed,
                "{needs:?} with {grants:?}: {reply:?}"
            );
            if !allowed {
                let events = broker.inner.audit(0, 100);
                let logged = events.iter().any(|event| event.user == "ada");
                assert!(logged, "{needs:?}: the denial is in the audit log");
            }
            cells += 1;
        }
    }
    assert!(cells > 300, "{cells} cells");
}

#[test]
fn anonymous_client_has_permissions_of_anonymous_role() {
    let mut broker = setup();
    let guest = conn(3);
    let publish = || Request::Publish(message("s/x", "1", DeliveryGuarantee::AtMostOnce));
    assert!(!is_permission_denied(broker.request(guest, publish()).as_ref()));
    let grants = vec!["allow publish subject open/**".parse().unwrap()];
    let role = Role { name: "anonymous".to_owned(), grants };
    broker.inner.change_policy(Change::PutRole(role), "root", 1).unwrap();
    broker.run_until_idle();
    assert!(is_permission_denied(broker.request(guest, publish()).as_ref()));
    let open = Request::Publish(message("open/x", "1", DeliveryGuarantee::AtMostOnce));
    assert!(!is_permission_denied(broker.request(guest, open).as_ref()));
}

#[test]
fn authentication_fails_with_wrong_password_or_unknown_user() {
    let mut broker = setup();
    put_user(&broker, "ada", &["allow publish subject **"]);
    for (name, password) in [("ada", "wrong"), ("bob", "secret")] {
        let reply = log_in(&mut broker, conn(1), name, password);
        assert!(matches!(reply, Reply::Error(RequestError::PermissionDenied)), "{reply:?}");
    }
}

#[test]
fn subscription_pauses_while_permission_is_revoked() {
    let (mut broker, ada) = setup_as_ada(&["allow consume subject s/**"]);
    broker.subscribe(ada, 1, "s/#", false);
    let send = |broker: &mut TestBroker, body: &str| {
        broker.publish(conn(8), "s/x", body, DeliveryGuarantee::AtMostOnce);
    };
    send(&mut broker, "1");
    put_user(&broker, "ada", &["allow consume subject s/**", "deny consume subject s/x"]);
    broker.run_until_idle();
    send(&mut broker, "2");
    put_user(&broker, "ada", &["allow consume subject s/**"]);
    broker.run_until_idle();
    send(&mut broker, "3");
    assert_eq!(broker.take(ada), ["1", "3"]);
}

#[test]
fn session_does_not_receive_stored_messages_on_denied_subject() {
    let (mut broker, ada) = setup_as_ada(&["allow consume subject s/**"]);
    broker.attach(ada, "ada", true, 10);
    broker.subscribe(ada, 1, "s/#", true);
    for body in ["1", "2"] {
        put_user(&broker, "ada", &["allow consume subject s/**", "deny consume subject s/secret"]);
        broker.run_until_idle();
        broker.publish(conn(8), "s/secret", "no", DeliveryGuarantee::AtLeastOnce);
        broker.publish(conn(8), "s/x", body, DeliveryGuarantee::AtLeastOnce);
    }
    assert_eq!(broker.take(ada), ["1", "2"]);
    broker.disconnect(ada);
    broker.publish(conn(8), "s/secret", "no", DeliveryGuarantee::AtLeastOnce);
    broker.publish(conn(8), "s/x", "3", DeliveryGuarantee::AtLeastOnce);
    let again = conn(5);
    log_in(&mut broker, again, "ada", "secret");
    broker.attach(again, "ada", false, 10);
    let got = broker.take(again);
    assert!(got.contains(&"3".to_owned()) && !got.contains(&"no".to_owned()), "{got:?}");
}

#[test]
fn retained_delivery_omits_denied_subjects() {
    let (mut broker, ada) =
        setup_as_ada(&["allow consume subject s/**", "deny consume subject s/secret"]);
    for name in ["s/secret", "s/x"] {
        let mut publish = message(name, name, DeliveryGuarantee::AtMostOnce);
        publish.record.retain = true;
        broker.request(conn(8), Request::Publish(publish));
    }
    broker.subscribe(ada, 1, "s/#", false);
    assert_eq!(broker.take(ada), ["s/x"]);
}

#[test]
fn revocation_cancels_queue_consumer() {
    let (mut broker, ada) = setup_as_ada(&["allow consume queue qu.a"]);
    let consume = Consume {
        number: 7,
        queue: bytes("qu.a"),
        no_ack: true,
        exclusive: false,
        priority: 0,
        prefetch_ids: Vec::new(),
        needs_credit: false,
        selector: None,
    };
    assert!(matches!(broker.request(ada, QueueRequest::Consume(consume)), Some(Reply::Subscribed)));
    put_user(&broker, "ada", &[]);
    broker.run_until_idle();
    assert!(broker.sink.notices.contains(&(ada, Notice::ConsumerCancelled(7))));
    broker.request(conn(8), to(Address::Queue(bytes("qu.a"))));
    assert!(broker.take(ada).is_empty());
}

#[test]
fn deleted_user_is_kicked_and_denied_immediately() {
    let (mut broker, ada) = setup_as_ada(&["allow publish subject **"]);
    let publish = || Request::Publish(message("s/x", "1", DeliveryGuarantee::AtMostOnce));
    assert!(!is_permission_denied(broker.request(ada, publish()).as_ref()));
    let remove = |broker: &TestBroker| {
        broker.inner.change_policy(Change::RemoveUser("ada".to_owned()), "root", 1)
    };
    remove(&broker).unwrap();
    assert!(is_permission_denied(broker.request(ada, publish()).as_ref()));
    broker.run_until_idle();
    assert!(broker.sink.notices.contains(&(ada, Notice::Kicked)));
    assert_eq!(remove(&broker), Err(ChangeError::NotFound("user ada".to_owned())));
}

#[test]
fn user_cannot_revoke_own_permission_to_change_users() {
    let (mut broker, ada) = setup_as_ada(&["allow all admin **"]);
    let grantee = || Grantee::User("ada".to_owned());
    let take = || Change::Revoke(grantee(), "allow all admin **".parse().unwrap());
    let rest = Change::Grant(grantee(), "allow alter admin **".parse().unwrap());
    let lost = Err(ChangeError::Policy(AccessPolicyError::SelfLockout));
    for (changes, expected) in [(vec![take()], vec![lost]), (vec![take(), rest], vec![Ok(()); 2])] {
        let reply = broker.request(ada, AccessRequest::ChangePolicy(changes));
        let Some(Reply::PolicyChanged(results)) = reply else { panic!("expected a policy reply") };
        assert_eq!(results, expected);
    }
    let events = broker.inner.audit(0, 100);
    assert_eq!(
        events.iter().filter(|event| event.user == "ada").count(),
        2,
        "only the applied changes are audited"
    );
}

#[test]
fn users_and_roles_survive_restart() {
    let engine = Arc::new(memory());
    let broker = setup_on(engine.clone());
    put_user(&broker, "ada", &["allow publish subject s/${client}"]);
    let role = Role { name: "r".to_owned(), grants: Vec::new() };
    broker.inner.change_policy(Change::PutRole(role.clone()), "root", 1).unwrap();
    let mut broker = setup_on(engine);
    assert_eq!(broker.inner.policy().role("r").as_deref(), Some(&role));
    let ada = conn(1);
    assert!(matches!(log_in(&mut broker, ada, "ada", "secret"), Reply::Authenticated(_)));
    let send = |broker: &mut TestBroker, to: &str| {
        broker.publish(ada, to, "x", DeliveryGuarantee::AtMostOnce)
    };
    assert!(matches!(send(&mut broker, "s/pump-7"), Reply::Published(_)));
    assert!(is_permission_denied(Some(&send(&mut broker, "s/pump-8"))));
}

#[test]
fn stream_listing_shows_only_permitted_streams() {
    let (mut broker, ada) = setup_as_ada(&["allow describe stream st.**"]);
    broker.request(conn(8), StreamRequest::Declare(Box::new(stream("other"))));
    let all = Request::Stream(StreamRequest::Describe { streams: None, create: false });
    let Some(Reply::Streams(streams)) = broker.request(ada, all) else {
        panic!("expected a stream list")
    };
    let names: Vec<_> = streams.iter().map(|stream| &stream.name[..]).collect();
    assert_eq!(names, [b"st.a"]);
}

#[test]
fn unauthenticated_connection_is_denied_when_login_is_required() {
    let mut broker = setup();
    put_user(&broker, "ada", &["allow publish subject **"]);
    let conn = conn(1);
    assert!(broker.on_connect(conn, 1883, true));
    let publish = || Request::Publish(message("s/x", "1", DeliveryGuarantee::AtMostOnce));
    let attach = || {
        let name = bytes("c");
        let expiry = Expiry::After(0);
        Request::Session(SessionRequest::Attach(AttachSession {
            name,
            clean: true,
            expiry,
            window: 1,
            will: None,
            claim: None,
        }))
    };
    assert!(is_permission_denied(broker.request(conn, publish()).as_ref()));
    assert!(
        is_permission_denied(broker.request(conn, attach()).as_ref()),
        "attaching a session is denied too"
    );
    log_in(&mut broker, conn, "ada", "secret");
    assert!(!is_permission_denied(broker.request(conn, publish()).as_ref()));
    assert!(!is_permission_denied(broker.request(conn, attach()).as_ref()));
}

#[test]
fn authentication_result_is_dropped_after_disconnect() {
    let mut broker = setup();
    put_user(&broker, "ada", &["deny consume subject secret"]);
    let conn = conn(1);
    let credentials =
        Credentials::Password { user: bytes("ada"), password: Secret(bytes("secret")) };
    let asked = Authenticate::new(credentials, Bytes::new());
    let request_id = broker.start(conn, AccessRequest::Authenticate(asked));
    broker.disconnect(conn);
    assert!(!broker.sink.replies.contains_key(&request_id));
    // The next connection with this id is anonymous.
    let subscribe = Request::Session(SessionRequest::Subscribe(subscription(1, "secret", false)));
    assert!(matches!(broker.request(conn, subscribe), Some(Reply::Subscribed)));
}

#[test]
fn audit_log_truncates_long_client_text() {
    let (mut broker, ada) = setup_as_ada(&[]);
    let long: &'static str = "x".repeat(60_000).leak();
    broker.publish(ada, long, "1", DeliveryGuarantee::AtMostOnce);
    let events = broker.inner.audit(0, 100);
    let event = events.iter().find(|event| event.action.starts_with("publish")).unwrap();
    assert_eq!(event.action.len(), 256);
}

#[test]
fn queue_declaration_needs_permission_for_dead_letter_destination() {
    let (mut broker, ada) = setup_as_ada(&["allow create queue qu.**"]);
    let options = broker_api::QueueOptions {
        dead_letter: Some(broker_api::DeadLetter::To(Address::shared(subject("s/x")))),
        ..broker_api::QueueOptions::default()
    };
    let declaration = QueueDeclaration { options: Some(Box::new(options)), ..queue("qu.b", false) };
    let reply = broker.request(ada, QueueRequest::Declare(Declare::Queue(declaration)));
    assert!(is_permission_denied(reply.as_ref()), "ada cannot publish to the destination");
}

#[test]
fn explicit_describe_deny_overrides_implied_permission() {
    let (mut broker, ada) = setup_as_ada(&["allow all queue **", "deny describe queue qu.a"]);
    let describe = Request::Queue(QueueRequest::Describe(bytes("qu.a")));
    assert!(is_permission_denied(broker.request(ada, describe).as_ref()));
}

#[test]
fn system_publish_bypasses_client_permissions() {
    let (mut broker, ada) = setup_as_ada(&[]);
    broker.subscribe(conn(2), 1, "t/#", false);
    let publish = || message("t/a", "ada is here", DeliveryGuarantee::AtMostOnce);
    assert!(matches!(
        broker.request(ada, Request::Publish(publish())),
        Some(Reply::Error(RequestError::PermissionDenied))
    ));
    broker.send_oneway(ada, WriteRequest::PublishSystem(publish()));
    assert_eq!(broker.take(conn(2)), ["ada is here"]);
}
