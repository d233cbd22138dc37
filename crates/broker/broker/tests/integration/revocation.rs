//! Revoking permissions: earlier publishes, open reads, sessions and wills are authorized again.

use std::sync::Arc;
use std::time::Duration;

use broker::Change;
use broker_api::{
    AttachSession, BindTarget, Binding, ConnId, Declare, DetachSession, Expiry, Notice,
    QueueDeclaration, QueueRequest, Read, ReadItem, ReadRequest, Reply, Request, RequestError,
    SessionRequest, Subscribe, SubscriptionGroup,
};
use bytes::Bytes;
use model::record::{Address, DeliveryGuarantee, Exchange};
use security::Role;

use crate::authorization::{
    bytes, is_permission_denied, log_in, name, prepare, put_user, setup, setup_as_ada, setup_on, to,
};
use crate::harness::{TestBroker, conn, memory, message, subscription};

const ALL: &[&str] = &["allow publish subject **", "allow consume subject **"];

fn retain(broker: &mut TestBroker, from: ConnId, subject: &str, body: &str) {
    let mut publish = message(subject, body, DeliveryGuarantee::AtLeastOnce);
    publish.record.retain = true;
    let reply = broker.request(from, Request::Publish(publish));
    assert!(matches!(reply, Some(Reply::Published(_))), "{reply:?}");
}

/// Returns the retained payloads that an unrestricted client receives on subscribing.
fn retained_payloads(broker: &mut TestBroker) -> Vec<String> {
    let reader = conn(20);
    broker.subscribe(reader, 1, "#", false);
    let mut values = broker.take(reader);
    values.sort();
    broker.request(reader, SessionRequest::Unsubscribe(1));
    values
}

#[test]
fn retained_message_is_withheld_while_publisher_lacks_permission() {
    let engine = Arc::new(memory());
    let mut broker = setup_on(engine.clone());
    for (number, who) in [(1, "ada"), (2, "bob")] {
        put_user(&broker, who, ALL);
        log_in(&mut broker, conn(number), who, "secret");
        retain(&mut broker, conn(number), &format!("s/{who}"), who);
    }
    retain(&mut broker, conn(8), "s/nobody", "nobody");
    assert_eq!(retained_payloads(&mut broker), ["ada", "bob", "nobody"]);
    put_user(&broker, "ada", &["allow publish subject elsewhere"]);
    broker.run_until_idle();
    assert_eq!(retained_payloads(&mut broker), ["bob", "nobody"]);
    broker.inner.change_policy(Change::RemoveUser("bob".to_owned()), "root", 1).unwrap();
    let mut broker = setup_on(engine);
    assert_eq!(retained_payloads(&mut broker), ["nobody"], "publishers are known after a restart");
    put_user(&broker, "ada", ALL);
    broker.run_until_idle();
    assert_eq!(retained_payloads(&mut broker), ["ada", "nobody"]);
}

#[test]
fn retained_message_stores_client_id_when_grant_refers_to_it() {
    let engine = Arc::new(memory());
    let mut broker = setup_on(engine.clone());
    put_user(&broker, "ada", &["allow publish subject s/${client}"]);
    log_in(&mut broker, conn(1), "ada", "secret");
    retain(&mut broker, conn(1), "s/pump-7", "1");
    let mut broker = setup_on(engine);
    assert_eq!(retained_payloads(&mut broker), ["1"]);
    put_user(&broker, "ada", &["allow publish subject other/${client}"]);
    broker.run_until_idle();
    assert!(retained_payloads(&mut broker).is_empty());
}

#[test]
fn retained_publish_is_not_delivered_live_to_denied_subscriber() {
    let (mut broker, ada) =
        setup_as_ada(&["allow consume subject s/**", "deny consume subject s/secret"]);
    broker.subscribe(ada, 1, "s/#", false);
    retain(&mut broker, conn(8), "s/secret", "no");
    retain(&mut broker, conn(8), "s/x", "1");
    assert_eq!(broker.take(ada), ["1"]);
}

fn attach(broker: &mut TestBroker, conn: ConnId, clean: bool) -> Option<Reply> {
    let attach = AttachSession {
        name: bytes("c"),
        clean,
        expiry: Expiry::Never,
        window: 10,
        will: None,
        claim: None,
    };
    broker.request(conn, SessionRequest::Attach(attach))
}

#[test]
fn session_cannot_be_attached_by_another_user() {
    let engine = Arc::new(memory());
    let mut broker = setup_on(engine.clone());
    let ada = conn(1);
    let bob = conn(2);
    let anyone = conn(3);
    for (conn, who) in [(ada, "ada"), (bob, "bob")] {
        put_user(&broker, who, ALL);
        log_in(&mut broker, conn, who, "secret");
    }
    assert!(matches!(attach(&mut broker, anyone, true), Some(Reply::SessionAttached(_))));
    broker.request(anyone, SessionRequest::Detach(DetachSession::default()));
    let reply = attach(&mut broker, ada, false);
    assert!(
        matches!(reply, Some(Reply::SessionAttached(_))),
        "an anonymous session can be taken over: {reply:?}"
    );
    for clean in [false, true] {
        for other in [bob, anyone] {
            assert!(is_permission_denied(attach(&mut broker, other, clean).as_ref()), "{clean}");
        }
    }
    assert!(
        !broker.sink.notices.contains(&(ada, Notice::SessionTakenOver)),
        "the owner stays connected"
    );
    let mut broker = setup_on(engine);
    for (conn, who) in [(ada, "ada"), (bob, "bob")] {
        log_in(&mut broker, conn, who, "secret");
    }
    assert!(is_permission_denied(attach(&mut broker, bob, true).as_ref()), "also after a restart");
    assert!(
        matches!(attach(&mut broker, ada, false), Some(Reply::SessionAttached(c)) if c.present)
    );
}

#[test]
fn offline_session_of_another_user_is_replaced_when_granted() {
    const OWN: &[&str] = &["allow consume session ${user}"];
    let mut broker = setup();
    let fleet = conn(1);
    let device = conn(2);
    let eve = conn(3);
    for (conn, who, grants) in [(fleet, "fleet", ALL), (device, "c", OWN), (eve, "eve", ALL)] {
        put_user(&broker, who, grants);
        log_in(&mut broker, conn, who, "secret");
    }
    assert!(matches!(attach(&mut broker, fleet, true), Some(Reply::SessionAttached(_))));
    broker.subscribe(fleet, 1, "s/#", true);
    assert!(
        is_permission_denied(attach(&mut broker, device, true).as_ref()),
        "the owner is connected"
    );
    let denied = broker.inner.audit(0, 100).pop().unwrap();
    assert!(denied.action.starts_with("consume session c of user fleet; "), "{denied:?}");
    broker.disconnect(fleet);
    broker.publish(conn(8), "s/x", "1", DeliveryGuarantee::AtLeastOnce);
    assert!(
        is_permission_denied(attach(&mut broker, eve, true).as_ref()),
        "eve has no grant on the session"
    );
    let reply = attach(&mut broker, device, false);
    assert!(matches!(&reply, Some(Reply::SessionAttached(c)) if !c.present), "{reply:?}");
    assert!(broker.take(device).is_empty(), "the other user's messages were discarded");
}

#[test]
fn revocation_drops_messages_buffered_for_receive_window() {
    let (mut broker, ada) = setup_as_ada(&["allow consume subject s/**"]);
    broker.attach(ada, "ada", true, 1);
    broker.subscribe(ada, 1, "s/#", true);
    for (subject, body) in [("s/x", "1"), ("s/secret", "no"), ("s/x", "2")] {
        broker.publish(conn(8), subject, body, DeliveryGuarantee::AtLeastOnce);
    }
    put_user(&broker, "ada", &["allow consume subject s/**", "deny consume subject s/secret"]);
    broker.run_until_idle();
    let first = broker.take_deliveries(ada);
    assert_eq!(first.len(), 1, "the receive window is one message");
    let reduces_permissions = |(to, notice): &(ConnId, Notice)| match notice {
        Notice::PermissionsReduced(scope) if *to == ada => {
            let message = message("s/secret", "", DeliveryGuarantee::AtMostOnce);
            let Address::Subject(_, secret) = message.to else { return false };
            !scope.contains(&secret) && scope.contains(first[0].message.subject().unwrap())
        }
        _ => false,
    };
    assert!(
        broker.sink.notices.iter().any(reduces_permissions),
        "the protocol session is told to filter its queue"
    );
    let tags = first.iter().filter_map(|delivery| delivery.tag).collect();
    let settle = broker_api::Settle { tags, outcome: broker_api::Settlement::Ack };
    broker.request(ada, SessionRequest::Settle(settle));
    assert_eq!(broker.take(ada), ["2"]);
}

fn read(wait_ms: u64) -> Request {
    let item = ReadItem {
        isolation: broker_api::Isolation::Committed,
        stream: name("st.a"),
        partition: 0,
        offset: 0,
        max_bytes: 1000,
    };
    Request::Read(ReadRequest::Batches(Read {
        items: vec![item],
        min_bytes: 1,
        max_bytes: 1000,
        wait_ms,
        replicas: None,
    }))
}

#[test]
fn revocation_fails_delayed_fetch() {
    let (mut broker, ada) = setup_as_ada(&["allow consume stream st.a"]);
    let request_id = broker.start(ada, read(60_000));
    put_user(&broker, "bob", &[]);
    broker.run_until_idle();
    assert!(
        !broker.sink.replies.contains_key(&request_id),
        "changes to other users have no effect"
    );
    put_user(&broker, "ada", &[]);
    broker.run_until_idle();
    assert!(is_permission_denied(broker.sink.replies.get(&request_id)));
    assert_eq!(broker.stats().delayed_fetches, 0);
}

#[test]
fn revocation_fails_delayed_fetch_of_anonymous_client() {
    let mut broker = setup();
    prepare(&mut broker);
    let request_id = broker.start(conn(3), read(60_000));
    let role = Role { name: "anonymous".to_owned(), grants: Vec::new() };
    broker.inner.change_policy(Change::PutRole(role), "root", 1).unwrap();
    broker.run_until_idle();
    assert!(is_permission_denied(broker.sink.replies.get(&request_id)));
}

fn detach_with_will(broker: &mut TestBroker, conn: ConnId, subject: &str) {
    let publish = message(subject, "goodbye", DeliveryGuarantee::AtLeastOnce);
    broker.attach_with_will(conn, subject, Expiry::Never, 5_000, publish);
    broker.detach(conn);
}

#[test]
fn will_is_authorized_when_it_is_published() {
    for restarts in [false, true] {
        let engine = Arc::new(memory());
        let mut broker = setup_on(engine.clone());
        let grant = ["allow publish subject s/**"];
        for (number, who) in [(1, "ada"), (2, "bob")] {
            put_user(&broker, who, &grant);
            log_in(&mut broker, conn(number), who, "secret");
            detach_with_will(&mut broker, conn(number), &format!("s/{who}"));
        }
        put_user(&broker, "ada", &["allow publish subject elsewhere"]);
        if restarts {
            broker = setup_on(engine.clone());
        }
        broker.subscribe(conn(9), 1, "s/#", false);
        broker.advance(Duration::from_secs(10));
        let got = broker.take_deliveries(conn(9));
        let from: Vec<_> = got.iter().map(|d| d.message.subject().unwrap().to_string()).collect();
        assert_eq!(from, ["s/bob"], "restart: {restarts}");
        assert!(broker.engine.scan("wills", &[], 9).is_empty(), "the rows were removed");
        let events = broker.inner.audit(0, 100);
        assert!(events.iter().any(|e| e.user == "ada" && e.action == "publish subject s/ada"));
    }
}

fn share(number: u32, filter: &str) -> Subscribe {
    Subscribe {
        group: Some(SubscriptionGroup::Share(bytes("g"))),
        ..subscription(number, filter, true)
    }
}

#[test]
fn shared_subscription_and_binding_cannot_bypass_deny() {
    let grants =
        ["allow consume subject s/**", "deny consume subject s/secret", "allow all queue **"];
    let (mut broker, ada) = setup_as_ada(&grants);
    broker.attach(ada, "ada", true, 10);
    assert!(is_permission_denied(
        broker.request(ada, SessionRequest::Subscribe(share(1, "s/#"))).as_ref()
    ));
    let reply = broker.request(ada, SessionRequest::Subscribe(share(2, "s/x")));
    assert!(matches!(reply, Some(Reply::Subscribed)), "{reply:?}");
    let binding = |filter: &str| Binding {
        source: Exchange::SHARED,
        target: BindTarget::Queue(bytes("qu.a")),
        filter: subscription(1, filter, false).filter,
        headers: None,
        identity: Bytes::copy_from_slice(filter.as_bytes()),
        durable: false,
        weight: 1,
    };
    assert!(is_permission_denied(broker.request(ada, QueueRequest::Bind(binding("s/+"))).as_ref()));
    assert!(!is_permission_denied(
        broker.request(ada, QueueRequest::Bind(binding("s/x"))).as_ref()
    ));
}

#[test]
fn shared_subscription_is_authorized_by_its_subjects() {
    let (mut broker, ada) = setup_as_ada(&["allow consume subject s/**"]);
    broker.attach(ada, "ada", true, 10);
    broker.request(ada, SessionRequest::Subscribe(share(1, "s/#")));
    put_user(&broker, "ada", &["allow consume subject s/**", "allow publish subject **"]);
    broker.run_until_idle();
    broker.publish(conn(8), "s/x", "1", DeliveryGuarantee::AtLeastOnce);
    assert_eq!(broker.take(ada), ["1"], "an unrelated grant has no effect");
    put_user(&broker, "ada", &[]);
    broker.run_until_idle();
    broker.publish(conn(8), "s/x", "2", DeliveryGuarantee::AtLeastOnce);
    broker.disconnect(ada);
    log_in(&mut broker, conn(5), "ada", "secret");
    broker.attach(conn(5), "ada", false, 10);
    assert!(
        broker.take(ada).is_empty() && broker.take(conn(5)).is_empty(),
        "nothing is delivered after reconnecting either"
    );
}

#[test]
fn reply_inbox_needs_no_grant_and_is_private_to_requester() {
    let (mut broker, ada) = setup_as_ada(&["allow publish subject service"]);
    put_user(&broker, "bob", &["allow consume subject service"]);
    let bob = conn(2);
    log_in(&mut broker, bob, "bob", "secret");
    const INBOX: &str = "_INBOX/AbCdEfGhIjKlMnOpQrStUv";
    let listen =
        |filter: &str| Request::Session(SessionRequest::Subscribe(subscription(1, filter, false)));
    let reply = broker.request(ada, listen(&format!("{INBOX}/+")));
    assert!(matches!(reply, Some(Reply::Subscribed)), "{reply:?}");
    broker.publish(bob, &format!("{INBOX}/1"), "answer", DeliveryGuarantee::AtMostOnce);
    assert_eq!(broker.take(ada), ["answer"]);
    for others in [INBOX, "_INBOX/AbCdEfGhIjKlMnOpQrStUv/1", "_INBOX/+", "_INBOX/#", "_INBOX/short"]
    {
        let filter = if others == INBOX { format!("{INBOX}/#") } else { others.to_owned() };
        assert!(is_permission_denied(broker.request(bob, listen(&filter)).as_ref()), "{filter}");
    }
    put_user(&broker, "bob", &["allow consume subject service", "deny publish subject _INBOX/**"]);
    broker.run_until_idle();
    let reply = broker.publish(bob, &format!("{INBOX}/2"), "answer", DeliveryGuarantee::AtMostOnce);
    assert!(matches!(reply, Reply::Error(RequestError::PermissionDenied)));
}

#[test]
fn reply_alias_needs_publish_permission_of_requester_or_responder() {
    const NOTHING: &str = "allow publish subject elsewhere";
    const PLANT: &str = "allow publish subject plant/*";
    let subject = |name| message(name, "", DeliveryGuarantee::AtMostOnce).to;
    let queue = |name| Address::Queue(bytes(name));
    // Columns: reply address, requester's extra grant, responder's extra grant, expected denial.
    let cases = [
        (subject("plant/cmd"), NOTHING, NOTHING, Some("publish subject plant/cmd")),
        (subject("plant/cmd"), PLANT, NOTHING, None),
        (subject("plant/cmd"), NOTHING, PLANT, None),
        (
            subject("plant/cmd"),
            PLANT,
            "deny publish subject plant/*",
            Some("publish subject plant/cmd"),
        ),
        (subject("_INBOX/x"), NOTHING, NOTHING, None),
        (queue("qu.a"), NOTHING, "allow publish subject **", Some("publish queue qu.a")),
        (queue("qu.a"), "allow publish queue qu.a", NOTHING, None),
        (queue("own"), NOTHING, NOTHING, None),
    ];
    for (reply_to, asks, answers, rejected) in cases {
        let (mut broker, ada) =
            setup_as_ada(&["allow publish subject service", "allow create queue own", asks]);
        let own =
            QueueDeclaration { exclusive: true, ..crate::harness::queues::queue("own", false) };
        broker.request(ada, QueueRequest::Declare(Declare::Queue(own)));
        put_user(&broker, "bob", &["allow consume subject service", answers]);
        let bob = conn(2);
        log_in(&mut broker, bob, "bob", "secret");
        broker.subscribe(bob, 1, "service", false);

        let mut request = message("service", "?", DeliveryGuarantee::AtMostOnce);
        let properties = request.record.properties_mut();
        properties.reply_to = Some(reply_to.clone());
        properties.correlation = Some(bytes("1"));
        broker.request(ada, Request::Publish(request));
        let asked = broker.take_deliveries(bob).remove(0);
        let alias = asked.message.reply_alias.get().expect("an alias").clone();
        let reply = broker.request(bob, to(Address::shared(alias)));
        let context = format!("{reply_to:?}, {asks:?}, {answers:?}: {reply:?}");
        assert_eq!(is_permission_denied(reply.as_ref()), rejected.is_some(), "{context}");
        let events = broker.inner.audit(0, 100);
        let reported =
            events.iter().find(|event| event.user == "bob" && event.action.contains("publish"));
        assert_eq!(reported.map(|event| &event.action[..]), rejected, "{context}");
    }
}

#[test]
fn denied_oneway_publish_sends_notice() {
    let (mut broker, ada) = setup_as_ada(&[]);
    broker.send_oneway(ada, to(Address::Queue(bytes("qu.a"))));
    let reported = Notice::PublishDenied(Address::Queue(bytes("qu.a")));
    assert!(broker.sink.notices.contains(&(ada, reported)));
}
