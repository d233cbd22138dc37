//! Temporary queues and topics stay private, although all users have the same grant for them.

use std::ops::ControlFlow;

use broker::{BacklogScope, MessageReceiver};
use broker_api::{QueueDeclaration, QueueRequest, Reply, RequestError};
use model::filter::Filter;
use model::record::{DeliveryGuarantee, Exchange};
use model::subject::Subject;

use crate::authorization::{bytes, log_in, put_user, setup};
use crate::harness::queues::{binding, declare, queue, take};
use crate::harness::{TestBroker, conn, payload};
use crate::renewal;

const ADA: u32 = 1;
const EVE: u32 = 2;
const OPERATOR: u32 = 3;
const QUEUE: &str = "amq.gen-0123456789abcdefghijkl";
const TOPIC: &str = "_INBOX/amq-gen-0123456789abcdefghijkl";
const EVES_QUEUE: &str = "amq.gen-eve";

fn subject(text: &'static str) -> Subject {
    Subject::from_canonical(bytes(text)).unwrap()
}

fn bind(broker: &mut TestBroker, number: u32, name: &'static str, filter: Filter) -> Reply {
    let request = QueueRequest::Bind(binding(Exchange::SHARED, name, filter));
    broker.request(conn(number), request).unwrap()
}

/// Returns a broker in which Ada and Eve each have a temporary queue, and Ada's is bound to her
/// temporary topic.
fn setup_users() -> TestBroker {
    let mut broker = setup();
    let grant = "allow all queue amq.gen-*";
    put_user(&broker, "ada", &[grant]);
    put_user(&broker, "eve", &[grant, "allow publish queue **", "allow consume subject **"]);
    put_user(&broker, "operator", &["allow describe queue **", "deny describe queue payroll"]);
    for (number, name) in [(ADA, "ada"), (EVE, "eve"), (OPERATOR, "operator")] {
        log_in(&mut broker, conn(number), name, "secret");
    }

    for (number, name) in [(ADA, QUEUE), (EVE, EVES_QUEUE)] {
        let declaration = QueueDeclaration { exclusive: true, ..queue(name, false) };
        let reply = declare(&mut broker, number, declaration);
        assert!(matches!(reply, Reply::Declared(_)), "{reply:?}");
    }
    let reply = bind(&mut broker, ADA, QUEUE, Filter::literal(&subject(TOPIC)));
    assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
    broker
}

#[test]
fn generated_name_is_listed_only_for_its_creator_and_for_operators() {
    let broker = setup_users();
    let mut handle = broker.inner.handle(0);
    for (number, is_listed) in [(ADA, true), (EVE, false), (OPERATOR, true)] {
        let queues = handle.queues_after(conn(number), b"", 100).items;
        assert_eq!(queues.iter().any(|it| it.status.declaration.name == QUEUE), is_listed);

        let bindings = handle.bindings_after(conn(number), None, None, 100).items;
        assert_eq!(bindings.len(), usize::from(is_listed));

        let mut has_backlog = false;
        let scope = BacklogScope { viewer: Some(conn(number)), ..BacklogScope::default() };
        broker.inner.backlogs(scope, &mut |backlog| {
            has_backlog |= backlog.key.name == QUEUE;
            ControlFlow::Continue(())
        });
        assert_eq!(has_backlog, is_listed);
    }
}

#[test]
fn metrics_and_traces_have_no_generated_name() {
    let mut broker = setup_users();
    broker.publish(conn(EVE), TOPIC, "answer", DeliveryGuarantee::AtLeastOnce);
    let depths = broker.inner.queue_depths(10);
    assert_eq!((depths.ready, depths.deepest.len()), (1, 0));

    let trace = broker.inner.receivers(&Exchange::SHARED, &subject(TOPIC), 10);
    assert_eq!(trace.receivers, [MessageReceiver::Queue(bytes("amq.gen-*"))]);
}

#[test]
fn temporary_topic_reaches_only_its_own_connection() {
    let mut broker = setup_users();
    let reply = bind(&mut broker, EVE, EVES_QUEUE, Filter::literal(&subject(TOPIC)));
    assert!(matches!(reply, Reply::Error(RequestError::PermissionDenied)), "{reply:?}");
    let reply = bind(&mut broker, EVE, EVES_QUEUE, Filter::nats(b">").unwrap());
    assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
    broker.subscribe(conn(EVE), 1, TOPIC, false);

    broker.publish(conn(OPERATOR), TOPIC, "answer", DeliveryGuarantee::AtLeastOnce);
    assert_eq!(payload(&take(&mut broker, ADA, QUEUE).unwrap()), "answer");
    assert!(take(&mut broker, EVE, EVES_QUEUE).is_none());
    assert!(broker.take(conn(EVE)).is_empty());
}

#[test]
fn temporary_topic_is_private_on_a_server_with_only_external_users() {
    let mut broker = renewal::setup();
    assert!(renewal::log_in(
        &mut broker,
        conn(EVE),
        "eve||allow all queue **;allow all subject **"
    ));
    declare(&mut broker, EVE, QueueDeclaration { exclusive: true, ..queue(EVES_QUEUE, false) });

    let reply = bind(&mut broker, EVE, EVES_QUEUE, Filter::literal(&subject(TOPIC)));

    assert!(matches!(reply, Reply::Error(RequestError::PermissionDenied)), "{reply:?}");
}
