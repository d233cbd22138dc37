//! One user cannot take the place of another: inboxes, reply aliases and client ids (ADR 38).

use broker_api::{
    AttachSession, ConnId, Expiry, Notice, QueueRequest, Reply, Request, SessionRequest, Subscribe,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::{DeliveryGuarantee, Exchange};

use crate::authorization::{bytes, is_permission_denied, log_in, put_user, setup};
use crate::harness::queues::{binding, create_queue, drain};
use crate::harness::{TestBroker, conn, message, subscription};

const LIVE: DeliveryGuarantee = DeliveryGuarantee::AtMostOnce;
const ALL: &[&str] = &["allow all subject **", "allow all queue **"];
const UNIQUE: &str = "AbCdEfGhIjKlMnOpQrStUv";

fn connect(broker: &mut TestBroker, number: u32, user: &'static str, grants: &[&str]) -> ConnId {
    put_user(broker, user, grants);
    log_in(broker, conn(number), user, "secret");
    conn(number)
}

/// Subscribes to a NATS subject. Returns `false` if the subscription is denied.
fn listen(broker: &mut TestBroker, conn: ConnId, number: u32, subject: &str) -> bool {
    let filter = Filter::nats(subject.as_bytes()).unwrap();
    let subscribe = Subscribe { filter, ..subscription(number, "unused", false) };
    !is_permission_denied(broker.request(conn, SessionRequest::Subscribe(subscribe)).as_ref())
}

#[test]
fn inbox_is_delivered_only_to_its_owner() {
    for inbox in [format!("_INBOX.{UNIQUE}"), format!("_INBOX.app.{UNIQUE}"), "_INBOX.a".to_owned()]
    {
        let mut broker = setup();
        create_queue(&mut broker, "q", broker_api::QueueOptions::default());
        let bind = || {
            let filter = subscription(1, "_INBOX/#", false).filter;
            Request::Queue(QueueRequest::Bind(binding(Exchange::SHARED, "q", filter)))
        };
        assert!(matches!(broker.request(conn(8), bind()), Some(Reply::Done)), "no user exists yet");
        let ada = connect(&mut broker, 2, "ada", ALL);
        let ada_too = connect(&mut broker, 3, "ada", ALL);
        let eve = connect(&mut broker, 4, "eve", ALL);
        let anonymous = conn(5);
        assert!(listen(&mut broker, ada, 1, &format!("{inbox}.1")));
        assert!(listen(&mut broker, ada_too, 1, ">"));
        for other in [eve, anonymous] {
            for (number, filter) in
                (1..).zip([">", "_INBOX.>", "*.*.*", "_INBOX.*.1", "_INBOX.app.>"])
            {
                listen(&mut broker, other, number, filter);
            }
            for tail in ["1", "2", "*", ">"] {
                assert!(
                    !listen(&mut broker, other, 9, &format!("{inbox}.{tail}")),
                    "{inbox}.{tail}"
                );
            }
            assert!(is_permission_denied(broker.request(other, bind()).as_ref()));
        }
        let mut reply = message(&format!("{inbox}.1").replace('.', "/"), "answer", LIVE);
        reply.record.retain = true;
        broker.request(conn(8), Request::Publish(reply));
        assert!(listen(&mut broker, eve, 10, "_INBOX.>"));
        for (conn, count) in [(ada, 1), (ada_too, 1), (eve, 0), (anonymous, 0)] {
            assert_eq!(broker.take(conn).len(), count, "{inbox} to {conn:?}");
        }
        assert!(drain(&mut broker, "q").is_empty());
    }
}

#[test]
fn inbox_without_owner_is_not_delivered_to_wildcards() {
    let mut broker = setup();
    let ada = connect(&mut broker, 2, "ada", &[]);
    let eve = connect(&mut broker, 3, "eve", ALL);
    let inbox = format!("_INBOX.{UNIQUE}");
    assert!(listen(&mut broker, eve, 1, ">") && listen(&mut broker, eve, 2, "_INBOX.reply.>"));
    assert!(listen(&mut broker, ada, 1, &inbox));
    broker.request(ada, SessionRequest::Unsubscribe(1));
    for subject in [format!("_INBOX/{UNIQUE}"), format!("_INBOX/reply/{UNIQUE}")] {
        broker.publish(conn(8), &subject, "late", LIVE);
    }
    assert!(broker.take(eve).is_empty());
    assert!(listen(&mut broker, eve, 3, &inbox), "unsubscribing releases the name");
    broker.disconnect(eve);
    assert!(listen(&mut broker, ada, 1, &inbox), "disconnecting releases the name");
}

#[test]
fn inbox_of_a_durable_subscription_is_claimed_again_on_resume() {
    let mut broker = setup();
    let first = connect(&mut broker, 2, "ada", ALL);
    broker.attach(first, "ada", true, 10);
    broker.subscribe(first, 1, &format!("_INBOX/{UNIQUE}"), true);
    broker.disconnect(first);
    let second = connect(&mut broker, 3, "ada", ALL);
    broker.attach(second, "ada", false, 10);
    broker.publish(conn(8), &format!("_INBOX/{UNIQUE}"), "answer", LIVE);
    assert_eq!(broker.take(second), ["answer"]);
}

#[test]
fn reply_aliases_come_from_the_secure_generator() {
    let mut broker = setup();
    broker.subscribe(conn(2), 1, "service", false);
    // The harness gives the broker a seed of zeros.
    let mut expected = broker_api::SecureRandom::new(broker_api::Seed([0; 32]).derive(1));
    for _ in 0..2 {
        let mut request = message("service", "?", LIVE);
        request.record.properties_mut().reply_to = Some(message("answers", "", LIVE).to);
        broker.request(conn(1), Request::Publish(request));
        let delivery = broker.take_deliveries(conn(2)).remove(0);
        let alias = delivery.message.reply_alias.get().unwrap().to_string();
        assert_eq!(alias, format!("_INBOX/reply/{:032x}", expected.next_u128()));
    }
}

/// Attaches to a session, and lets a previous owner leave. Returns `None` if the client id is
/// denied, and otherwise whether the session was resumed.
fn attach(broker: &mut TestBroker, conn: ConnId, name: Bytes) -> Option<bool> {
    let attach = AttachSession {
        name,
        clean: false,
        expiry: Expiry::Never,
        window: 10,
        will: None,
        claim: None,
    };
    let request_id = broker.start(conn, SessionRequest::Attach(attach));
    broker.run_until_idle();
    for (owner, notice) in std::mem::take(&mut broker.sink.notices) {
        if notice == Notice::SessionTakenOver {
            broker.disconnect(owner);
        }
    }
    match broker.sink.replies.remove(&request_id) {
        Some(Reply::SessionAttached(attached)) => Some(attached.present),
        other => {
            assert!(is_permission_denied(other.as_ref()), "{other:?}");
            None
        }
    }
}

#[test]
fn client_id_cannot_be_occupied() {
    // Columns: the first user's grants, the client id, whether the user pump-7 can take it.
    let rows = [(&[][..], "serial-1", true), (ALL, "pump-7", true), (ALL, "serial-1", false)];
    for (grants, client, is_replaced) in rows {
        for stays_connected in [false, true] {
            let mut broker = setup();
            let eve = connect(&mut broker, 2, "eve", grants);
            let device = connect(&mut broker, 3, "pump-7", &["allow publish subject plant/**"]);
            assert_eq!(attach(&mut broker, eve, bytes(client)), Some(false));
            if !stays_connected {
                broker.disconnect(eve);
            }
            let attached = attach(&mut broker, device, bytes(client));
            assert_eq!(attached, is_replaced.then_some(false), "{client} with {grants:?}");
        }
    }
}

#[test]
fn user_without_permissions_cannot_take_over_an_anonymous_session() {
    let mut broker = setup();
    assert_eq!(attach(&mut broker, conn(1), bytes("c")), Some(false));
    let nobody = connect(&mut broker, 2, "nobody", &[]);
    assert_eq!(attach(&mut broker, nobody, bytes("c")), None);
}
