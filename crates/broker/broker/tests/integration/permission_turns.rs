//! Costly grants end a page of a list or of a backlog early, and the next turns lose nothing.

use std::time::Duration;

use broker::Change;
use broker_api::{
    AttachSession, ConnId, Consume, Expiry, Publish, QueueDeclaration, QueueRequest, ReadRequest,
    Reply, Request, SessionRequest, StartPosition, StreamRef, Tail,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::Address;
use model::record::DeliveryGuarantee::AtLeastOnce;
use security::User;

use crate::harness::queues::{declare, queue};
use crate::harness::{TestBroker, message, subscription};
use crate::tenants;

/// The number of items, which fit into one page with ordinary grants.
const ITEMS: usize = 100;

/// Returns a broker with two clients of one tenant: ada with costly grants, and ben with ordinary ones.
fn setup() -> (TestBroker, ConnId, ConnId) {
    let (mut broker, [ada, ben, _]) = tenants::setup();
    let costly = (0..50).map(|number| format!("deny all subject x/*-{number}").parse().unwrap());
    let mut user = User::clone(broker.inner.policy().user("ada").unwrap());
    user.grants.extend(costly);
    broker.inner.change_policy(Change::PutUser(user), "root", 1).unwrap();
    broker.run_until_idle();
    (broker, ada, ben)
}

fn names() -> Vec<String> {
    (0..ITEMS).map(|number| format!("{number:0200}")).collect()
}

fn publish_all(broker: &mut TestBroker, from: ConnId, adjust: impl Fn(&mut Publish)) {
    for name in names() {
        let mut publish = message(&format!("t/{name}"), &name, AtLeastOnce);
        adjust(&mut publish);
        broker.request(from, Request::Publish(publish));
    }
}

/// Makes a message share its subject, and so its partition and its order, with the others.
fn on_one_subject(publish: &mut Publish) {
    publish.to = message(&format!("t/{}", "x".repeat(200)), "", AtLeastOnce).to;
}

/// Checks that the waiting events deliver all messages in order, and returns the most of one turn.
fn largest_turn(broker: &mut TestBroker, receiver: ConnId) -> usize {
    let mut turns = vec![broker.take(receiver)];
    while broker.run_one_event() {
        turns.push(broker.take(receiver));
    }
    assert_eq!(turns.concat(), names());
    turns.iter().map(Vec::len).max().unwrap()
}

#[test]
fn retained_messages_take_turns_only_for_a_costly_subscriber() {
    let (mut broker, ada, ben) = setup();
    publish_all(&mut broker, ben, |publish| publish.record.retain = true);

    broker.start(ada, SessionRequest::Subscribe(subscription(1, "t/#", false)));
    assert!(largest_turn(&mut broker, ada) < ITEMS);
    broker.start(ben, SessionRequest::Subscribe(subscription(1, "t/#", false)));
    assert_eq!(largest_turn(&mut broker, ben), ITEMS);
}

#[test]
fn retained_messages_of_a_costly_publisher_take_turns() {
    let (mut broker, ada, ben) = setup();
    publish_all(&mut broker, ada, |publish| publish.record.retain = true);

    broker.start(ben, SessionRequest::Subscribe(subscription(1, "t/#", false)));
    assert!(largest_turn(&mut broker, ben) < ITEMS);
}

#[test]
fn session_backlog_takes_turns() {
    let (mut broker, ada, ben) = setup();
    broker.attach(ada, "device", true, 1_000);
    broker.subscribe(ada, 1, "t/#", true);
    broker.detach(ada);
    publish_all(&mut broker, ben, on_one_subject);

    let attach = AttachSession {
        name: "device".into(),
        clean: false,
        expiry: Expiry::Never,
        window: 1_000,
        will: None,
        claim: None,
    };
    broker.start(ada, SessionRequest::Attach(attach));
    assert!(largest_turn(&mut broker, ada) < ITEMS);
}

#[test]
fn delayed_messages_keep_their_order_across_turns() {
    let (mut broker, ada, ben) = setup();
    broker.subscribe(ben, 1, "t/#", false);
    publish_all(&mut broker, ada, |publish| publish.extras.to_mut().delay_ms = 1_000);

    broker.advance(Duration::from_secs(2));
    assert_eq!(broker.take(ben), names());
}

#[test]
fn list_of_queues_has_short_pages_only_for_costly_grants() {
    let (mut broker, ada, ben) = setup();
    for name in names() {
        declare(&mut broker, 2, QueueDeclaration { name: name.into(), ..queue("", false) });
    }

    for (viewer, is_costly) in [(ada, true), (ben, false)] {
        let mut listed = Vec::new();
        let mut next = Some(Bytes::new());
        while let Some(after) = next {
            let page =
                broker.with_handle(viewer, |handle| handle.queues_after(viewer, &after, 256));
            assert_eq!(page.items.len() < ITEMS, is_costly);
            listed.extend(page.items.iter().map(|queue| queue.status.declaration.name.clone()));
            next = page.next;
        }
        assert_eq!(listed, names());
    }
}

#[test]
fn replay_continues_after_a_short_batch() {
    let (mut broker, ada, ben) = setup();
    publish_all(&mut broker, ben, on_one_subject);

    let mut replayed = Vec::new();
    let mut from = StartPosition::First;
    while replayed.len() < ITEMS {
        let stream = StreamRef::Name(broker_api::DEFAULT_STREAM.into());
        let filter = Filter::mqtt(&"t/#".into()).unwrap();
        let tail = Tail { number: 1, stream, filter, from, known_partitions: None };
        let reply = broker.request(ada, ReadRequest::Tail(tail));
        let Some(Reply::TailBatch(batch)) = reply else { panic!("{reply:?}") };

        assert!(batch.messages.len() < ITEMS);
        replayed.extend(batch.messages.iter().map(|(_, it)| it.record.value.clone().unwrap()));
        from = StartPosition::Offsets(batch.next_offsets);
    }
    assert_eq!(replayed, names());
}

#[test]
fn queue_backlog_takes_turns() {
    let (mut broker, ada, ben) = setup();
    let name = Bytes::from("q".repeat(200));
    declare(&mut broker, 2, QueueDeclaration { name: name.clone(), ..queue("", false) });
    publish_all(&mut broker, ben, |publish| publish.to = Address::Queue(name.clone()));

    let consume = Consume {
        number: 1,
        queue: name,
        no_ack: true,
        exclusive: false,
        priority: 0,
        prefetch_ids: Vec::new(),
        needs_credit: false,
        selector: None,
    };
    broker.start(ada, QueueRequest::Consume(consume));
    assert!(largest_turn(&mut broker, ada) < ITEMS);
}
