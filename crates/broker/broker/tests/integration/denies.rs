//! Deny grants for other names of the same data (ADR 38), in the cases that need the broker's clock
//! or a restart. `tests/interop/security/test_deny_matrix.py` covers the paths of each protocol.

use std::sync::Arc;
use std::time::Duration;

use broker::Change;
use broker_api::{
    BindTarget, Binding, ConnId, DeadLetter, Declare, Delete, InheritDenies, Notice, Original,
    PurgeSelector, PurgeStream, QueueOptions, QueueRequest, Reply, Request, Retention,
    SessionRequest, StreamRequest, WriteRequest,
};
use model::record::{Address, DeliveryGuarantee, Exchange};
use security::{Action, Decision, Identity, ResourceKind};

use crate::authorization::{bytes, is_permission_denied, log_in, name, put_user, setup_on};
use crate::harness::queues::{binding, consume, create_queue, drain, exchange, send, with};
use crate::harness::{TestBroker, conn, memory, message, subscription};
use crate::publish::read_from;
use crate::retention::declare;

const STORED: DeliveryGuarantee = DeliveryGuarantee::AtLeastOnce;

/// Allows ada everything except `denies`.
fn deny(broker: &mut TestBroker, denies: &[&str]) {
    let all = ["allow all subject **", "allow all stream **", "allow all queue **"];
    put_user(broker, "ada", &[&all, denies].concat());
    broker.run_until_idle();
}

/// Returns a broker with the stream `payroll` and the queue `q`, and a connection of ada.
fn setup() -> (TestBroker, ConnId) {
    let mut broker = setup_on(Arc::new(memory()));
    declare(&mut broker, "payroll", "pay/#", Retention::default());
    create_queue(&mut broker, "q", QueueOptions::default());
    deny(&mut broker, &[]);
    log_in(&mut broker, conn(3), "ada", "secret");
    (broker, conn(3))
}

fn bind(broker: &mut TestBroker, from: ConnId, filter: &str) {
    let binding = binding(Exchange::SHARED, "q", subscription(1, filter, false).filter);
    assert!(matches!(broker.request(from, QueueRequest::Bind(binding)), Some(Reply::Done)));
}

fn create_view(broker: &mut TestBroker, subject: &str, view: &'static str) {
    broker.publish(conn(8), subject, "1", STORED);
    let streams = Some(vec![name(view)]);
    broker.request(conn(8), StreamRequest::Describe { streams, create: false });
}

#[test]
fn publish_in_a_run_gets_no_permission_or_route_from_its_neighbor() {
    let (mut broker, ada) = setup();
    bind(&mut broker, conn(8), "a");
    deny(&mut broker, &["deny publish subject secret"]);
    let to = |subject| message(subject, "1", STORED);
    let mut replying = to("a");
    let mut copied = to("a");
    replying.record.properties_mut().reply_to = Some(to("secret").to);
    copied.extras.to_mut().extra_addresses.push(to("secret").to);
    let read = [
        to("a"),
        to("a"),
        to("secret"),
        to("secret"),
        to("a"),
        replying,
        to("a"),
        copied,
        to("a"),
        to("b"),
    ];
    let ids = broker.start_read(ada, read.map(Request::Publish).into());
    broker.run_until_idle();
    let is_denied = |at: &usize| matches!(broker.sink.replies[&ids[*at]], Reply::Error(_));
    assert_eq!((0..ids.len()).filter(is_denied).collect::<Vec<_>>(), [2, 3, 5, 7]);
    assert_eq!(drain(&mut broker, "q").len(), 5);
}

#[test]
fn delayed_publish_is_dropped_when_any_name_is_denied() {
    for resource in ["subject pay/x", "stream payroll", "stream pay.x", "queue q"] {
        for (is_before, is_control) in [(true, true), (true, false), (false, true), (false, false)]
        {
            let (mut broker, ada) = setup();
            bind(&mut broker, conn(8), "pay/x");
            let grant = format!("deny publish {resource}{}", if is_control { "z" } else { "" });
            if is_before {
                deny(&mut broker, &[&grant]);
            }
            let publish = message("pay/x", "1", STORED).with_delay(1_000);
            broker.request(ada, Request::Publish(publish));
            deny(&mut broker, &[&grant]);
            broker.advance(Duration::from_secs(2));
            assert_eq!(drain(&mut broker, "q").len(), usize::from(is_control), "{grant}");
        }
    }
}

#[test]
fn delayed_publish_outlives_its_user_and_its_allow_but_not_a_deny_for_everyone() {
    for (is_deleted, is_denied) in [(false, false), (true, false), (true, true)] {
        let (mut broker, ada) = setup();
        bind(&mut broker, conn(8), "pay/x");
        broker.request(ada, Request::Publish(message("pay/x", "1", STORED).with_delay(1_000)));
        put_user(&broker, "ada", &[]);
        if is_deleted {
            broker.inner.change_policy(Change::RemoveUser("ada".to_owned()), "root", 1).unwrap();
        }
        if is_denied {
            let grants = vec!["deny publish subject pay/x".parse().unwrap()];
            let role = security::Role { name: "*".to_owned(), grants };
            broker.inner.change_policy(Change::PutRole(role), "root", 1).unwrap();
        }
        broker.advance(Duration::from_secs(2));
        assert_eq!(drain(&mut broker, "q").len(), usize::from(!is_denied));
        assert_eq!(broker.stats().delayed_messages_dropped, u64::from(is_denied));
    }
}

#[test]
fn deleted_user_keeps_its_denies_and_those_of_its_roles_after_a_restart() {
    let (mut broker, ada) = setup();
    for subject in ["own", "role", "allowed"] {
        bind(&mut broker, conn(8), subject);
        let publish = message(subject, subject, STORED).with_delay(1_000);
        broker.request(ada, Request::Publish(publish));
    }
    bind(&mut broker, ada, "bound");
    let grants = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
    let role = |grants| Change::PutRole(security::Role { name: "r".to_owned(), grants });
    let user = security::User {
        roles: vec!["r".to_owned()],
        grants: grants(&["deny publish subject own"]),
        ..security::User::new("ada")
    };
    for change in [role(Vec::new()), Change::PutUser(user), Change::RemoveUser("ada".to_owned())] {
        broker.inner.change_policy(change, "root", 1).unwrap();
    }
    let mut broker = broker.restarted();
    let change = role(grants(&["deny publish subject role", "deny consume subject bound"]));
    broker.inner.change_policy(change, "root", 1).unwrap();
    broker.advance(Duration::from_secs(2));
    broker.publish(conn(8), "bound", "bound", STORED);
    assert_eq!(drain(&mut broker, "q"), ["allowed"]);
}

#[test]
fn view_is_denied_with_the_stream_that_stores_it() {
    let purge = |view| {
        let selector = PurgeSelector::Below(None);
        Request::Write(WriteRequest::Purge(PurgeStream {
            stream: name(view),
            partition: 0,
            selector,
        }))
    };
    for (grant, denied_view) in [
        ("deny all stream payroll", "pay.x"),
        ("deny all subject pay/**", "pay.x"),
        ("deny all stream _default", "other.x"),
    ] {
        let (mut broker, ada) = setup();
        deny(&mut broker, &[grant]);
        for (subject, view) in [("pay/x", "pay.x"), ("other/x", "other.x")] {
            create_view(&mut broker, subject, view);
            let explained = broker.inner.explain(
                &Identity::builtin("ada"),
                b"",
                Action::Consume,
                ResourceKind::Stream,
                view,
            );
            assert_eq!(
                explained.decision == Decision::Denied,
                view == denied_view,
                "{explained:?}"
            );
            let delete = Request::Stream(StreamRequest::Delete(name(view)));
            for request in [read_from(name(view), 0, 0), purge(view), delete] {
                let denied = is_permission_denied(broker.request(ada, request).as_ref());
                assert_eq!(denied, view == denied_view, "{view} with {grant}");
            }
        }
    }
}

#[test]
fn view_deny_applies_to_a_subject_with_escaped_characters() {
    let (mut broker, ada) = setup();
    deny(&mut broker, &["deny publish stream a_x20b.*"]);
    assert!(is_permission_denied(Some(&broker.publish(ada, "a b/c", "1", STORED))));
    assert!(!is_permission_denied(Some(&broker.publish(ada, "ab/c", "1", STORED))));
}

#[test]
fn stream_deny_follows_creation_restart_and_deletion_of_the_stream() {
    let (mut broker, ada) = setup();
    deny(&mut broker, &["deny all stream later"]);
    broker.subscribe(ada, 1, "soon/x", false);
    declare(&mut broker, "later", "soon/#", Retention::default());
    assert!(broker.sink.notices.contains(&(ada, Notice::ConsumerCancelled(1))));
    let mut broker = broker.restarted();
    assert!(broker.set_authenticated(ada, Identity::builtin("ada")));
    assert!(is_permission_denied(Some(&broker.publish(ada, "soon/x", "1", STORED))));
    broker.request(conn(8), StreamRequest::Delete(name("later")));
    assert!(!is_permission_denied(Some(&broker.publish(ada, "soon/x", "1", STORED))));
}

#[test]
fn deny_ends_live_and_durable_subscriptions_that_it_covers() {
    for (durable, is_offline) in [(false, false), (true, false), (true, true)] {
        let (mut broker, mut ada) = setup();
        broker.attach(ada, "ada", true, 10);
        broker.subscribe(ada, 1, "s/denied", durable);
        broker.subscribe(ada, 2, "+/allowed", durable);
        if is_offline {
            broker.disconnect(ada);
        }
        deny(&mut broker, &["deny consume subject s/denied", "deny consume subject t/**"]);
        if is_offline {
            ada = conn(5);
            log_in(&mut broker, ada, "ada", "secret");
            assert_eq!(broker.attach(ada, "ada", false, 10).subscriptions.len(), 1);
        }
        deny(&mut broker, &[]);
        for subject in ["s/denied", "s/allowed"] {
            broker.publish(conn(8), subject, subject, STORED);
        }
        assert_eq!(broker.take(ada), ["s/allowed"], "durable {durable}, offline {is_offline}");
    }
}

#[test]
fn deny_deletes_only_the_bindings_of_its_user_also_after_a_restart() {
    let (mut broker, ada) = setup();
    bind(&mut broker, ada, "s/own");
    bind(&mut broker, ada, "t/own");
    bind(&mut broker, conn(8), "s/other");
    let mut broker = broker.restarted();
    deny(&mut broker, &["deny consume subject s/**"]);
    broker.inner.change_policy(Change::RemoveUser("ada".to_owned()), "root", 1).unwrap();
    broker.run_until_idle();
    let mut broker = broker.restarted();
    for subject in ["s/own", "t/own", "s/other"] {
        broker.publish(conn(8), subject, subject, STORED);
    }
    assert_eq!(drain(&mut broker, "q"), ["t/own", "s/other"]);
    broker.request(
        conn(8),
        QueueRequest::Delete(Delete::Queue { name: bytes("q"), if_unused: false, if_empty: false }),
    );
    assert!(
        broker.engine.scan("creators", &[], 9).is_empty(),
        "the rows are deleted with the queue"
    );
}

#[test]
fn dead_letter_route_is_authorized_for_its_creator_after_a_restart() {
    for (grant, arrives) in [
        ("deny all queue other", true),
        ("deny publish queue q", false),
        ("deny consume queue own", false),
    ] {
        let (mut broker, ada) = setup();
        let dead_letter = Some(DeadLetter::To(Address::Queue(bytes("q"))));
        let options =
            QueueOptions { dead_letter, max_messages: Some(0), ..QueueOptions::default() };
        broker.request(ada, QueueRequest::Declare(Declare::Queue(with("own", options))));
        let mut broker = broker.restarted();
        deny(&mut broker, &[grant]);
        send(&mut broker, "own", "1", STORED);
        assert_eq!(drain(&mut broker, "q").len(), usize::from(arrives), "{grant}");
        assert_eq!(broker.stats().dead_letters_lost, u64::from(!arrives), "{grant}");
    }
}

#[test]
fn denied_message_cancels_the_consumer_and_stays_in_the_queue() {
    let (mut broker, ada) = setup();
    let binding = binding(Exchange::SHARED, "q", subscription(1, "s/+", false).filter);
    broker.request(conn(8), QueueRequest::Bind(binding.clone()));
    for subject in ["s/allowed", "s/denied"] {
        broker.publish(conn(8), subject, subject, STORED);
    }
    broker.request(conn(8), QueueRequest::Unbind(binding));
    deny(&mut broker, &["deny consume subject s/denied"]);
    assert!(matches!(consume(&mut broker, ada.slot, "q", 10), Reply::Subscribed));
    assert_eq!(broker.take(ada), ["s/allowed"]);
    assert!(broker.sink.notices.contains(&(ada, Notice::ConsumerCancelled(1))));
    assert_eq!(drain(&mut broker, "q"), ["s/denied"]);
}

#[test]
fn denied_message_ends_the_run_of_its_batch() {
    let (mut broker, ada) = setup();
    deny(&mut broker, &["deny consume subject s/denied"]);
    assert!(matches!(consume(&mut broker, ada.slot, "q", 10), Reply::Subscribed));
    bind(&mut broker, conn(8), "s/+");

    let publish = |subject| (conn(8), Request::Publish(message(subject, subject, STORED)));
    broker.start_batch(["s/first", "s/denied", "s/last"].map(publish));
    broker.run_until_idle();
    assert!(broker.sink.notices.contains(&(ada, Notice::ConsumerCancelled(1))));
    let rest = drain(&mut broker, "q");
    assert!(rest.ends_with(&["s/denied".to_owned(), "s/last".to_owned()]), "{rest:?}");
    assert_eq!([broker.take(ada), rest].concat(), ["s/first", "s/denied", "s/last"]);
}

#[test]
fn request_is_rejected_when_its_reply_address_is_denied() {
    let (mut broker, ada) = setup();
    deny(&mut broker, &["deny publish subject door/**", "deny publish subject _INBOX/**"]);
    for (reply_to, denied) in [("door/open", true), ("answers", false), ("_INBOX/x", false)] {
        let mut request = message("service", "?", STORED);
        request.record.properties_mut().reply_to = Some(message(reply_to, "", STORED).to);
        let reply = broker.request(ada, Request::Publish(request));
        assert_eq!(is_permission_denied(reply.as_ref()), denied, "{reply_to}");
    }
}

#[test]
fn route_from_a_denied_exchange_cannot_be_removed() {
    let (mut broker, ada) = setup();
    let all = || subscription(1, "#", false).filter;
    let to_queue = binding(Exchange::named("exchange/middle"), "q", all());
    let to_middle = Binding {
        target: BindTarget::Exchange(bytes("middle")),
        ..binding(Exchange::named("exchange/orders"), "q", all())
    };
    for name in ["orders", "middle", "other"] {
        broker.request(conn(8), QueueRequest::Declare(Declare::Exchange(exchange(name))));
    }
    for binding in [to_queue.clone(), to_middle] {
        assert!(matches!(broker.request(conn(8), QueueRequest::Bind(binding)), Some(Reply::Done)));
    }
    deny(&mut broker, &["allow all exchange **", "deny consume exchange orders"]);
    let delete = |name| {
        Request::Queue(QueueRequest::Delete(Delete::Exchange {
            name: bytes(name),
            if_unused: false,
        }))
    };
    for request in
        [Request::Queue(QueueRequest::Unbind(to_queue)), delete("middle"), delete("orders")]
    {
        assert!(is_permission_denied(broker.request(ada, request).as_ref()));
    }
    assert!(!is_permission_denied(broker.request(ada, delete("other")).as_ref()));
}

fn inherit_denies(broker: &mut TestBroker, subject: &str, originals: Vec<Original>) {
    let subject = subscription(1, subject, false).filter.as_literal().unwrap();
    let request = StreamRequest::InheritDenies(Box::new(InheritDenies { subject, originals }));
    let reply = broker.request(conn(8), request);
    assert!(matches!(reply, Some(Reply::Done)), "{reply:?}");
    broker.run_until_idle();
}

fn can_subscribe(broker: &mut TestBroker, client: ConnId, subject: &str) -> bool {
    let subscribe = SessionRequest::Subscribe(subscription(1, subject, false));
    !is_permission_denied(broker.request(client, subscribe).as_ref())
}

#[test]
fn deny_covers_the_copies_of_its_data_at_once_and_after_a_restart() {
    for (grant, is_denied) in [
        ("deny consume subject pay/x", true),
        ("deny consume stream payroll", true),
        ("deny consume queue q", true),
        ("deny consume subject other/**", false),
        ("deny publish subject pay/**", false),
    ] {
        let (mut broker, ada) = setup();
        deny(&mut broker, &[grant]);
        assert!(can_subscribe(&mut broker, ada, "dead/a"));

        let payroll = Original::Stream(bytes("payroll"), Vec::new());
        inherit_denies(&mut broker, "dead/a", vec![payroll, Original::Queue(bytes("q"))]);
        assert_eq!(can_subscribe(&mut broker, ada, "dead/a"), !is_denied, "{grant}");

        let mut broker = broker.restarted();
        assert!(broker.set_authenticated(ada, Identity::builtin("ada")));
        assert_eq!(can_subscribe(&mut broker, ada, "dead/a"), !is_denied, "{grant}");
        assert!(can_subscribe(&mut broker, ada, "dead/b"), "{grant}");
    }
}

fn queues(count: usize) -> Vec<Original> {
    (0..count).map(|number| Original::Queue(number.to_string().into())).collect()
}

#[test]
fn every_deny_covers_only_the_subject_whose_origins_are_too_many() {
    let (mut broker, ada) = setup();
    deny(&mut broker, &["deny consume subject other/**"]);
    inherit_denies(&mut broker, "retry/a", queues(1));
    inherit_denies(&mut broker, "retry/b", queues(256));
    assert!(can_subscribe(&mut broker, ada, "retry/b"));

    inherit_denies(&mut broker, "retry/b", vec![Original::Queue(bytes("q"))]);
    assert!(!can_subscribe(&mut broker, ada, "retry/b"));
    assert!(can_subscribe(&mut broker, ada, "retry/a"));
}

#[test]
fn origins_of_many_subjects_close_no_other_subject() {
    let (mut broker, ada) = setup();
    for subject in 0..17 {
        inherit_denies(&mut broker, &format!("retry/{subject}"), queues(256));
    }
    inherit_denies(&mut broker, "retry/a", queues(1));

    deny(&mut broker, &["deny consume subject other/**"]);
    assert!(can_subscribe(&mut broker, ada, "retry/a"));
}
