//! The acknowledgements that wait for the reply of a service (ADR 112).

use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_api::{Delivery, Matched, Message, Reply, Responders, Stored};
use jetstream::{HeldAcks, Response};
use model::record::{Address, Record};

use crate::client::MILLISECOND;

const HOLD_TIME: Duration = Duration::from_millis(1_500);
const SERVICE: Responders = Responders { subscribers: 1, subject: 1 };
const OTHER: Responders = Responders { subscribers: 2, subject: 2 };

fn ack(inbox: u32) -> Response {
    Response { to: format!("_INBOX.{inbox}").into(), ..Response::default() }
}

fn stored(responders: Responders) -> Reply {
    let responders = Some(responders);
    Reply::Stored(Stored {
        stream: "S".into(),
        partition: 0,
        partitions: 1,
        offset: 0,
        duplicate: false,
        no_ack: false,
        responders,
    })
}

fn reply(inbox: u32) -> [Delivery; 1] {
    let subject = model::render::nats::parse(&ack(inbox).to).expect("the inbox is valid");
    [Delivery {
        message: Arc::new(Message::new(Address::shared(subject), Record::default(), None)),
        matched: Matched::One(0),
        tag: None,
        redelivered: false,
        deliveries: None,
        retained: false,
        settled: false,
        queued: false,
    }]
}

#[test]
fn ack_is_held_only_once_for_subscribers_that_do_not_reply() {
    let mut acks = HeldAcks::default();
    let now = Instant::now();
    assert_eq!(acks.admit(now, &stored(SERVICE), ack(1)), None);
    assert_eq!(acks.take_due(now + HOLD_TIME - MILLISECOND), None);
    assert_eq!(acks.take_due(now + HOLD_TIME), Some(ack(1)));

    for subject in 2..4 {
        let reply = stored(Responders { subject, ..SERVICE });
        assert_eq!(acks.admit(now, &reply, ack(subject)), Some(ack(subject)));
    }
    assert_eq!(acks.admit(now, &stored(OTHER), ack(4)), None);
}

#[test]
fn reply_discards_all_acks_of_its_service() {
    let mut acks = HeldAcks::default();
    let now = Instant::now();
    for (responders, inbox) in [(SERVICE, 1), (OTHER, 2), (SERVICE, 3)] {
        acks.admit(now, &stored(responders), ack(inbox));
    }
    acks.on_deliveries(&reply(1), false);

    assert_eq!(acks.admit(now, &stored(SERVICE), ack(4)), None);
    assert_eq!(acks.take_due(now + HOLD_TIME), Some(ack(2)));
    assert_eq!(acks.deadline(), None);
}

#[test]
fn reply_can_overtake_only_a_publish_in_flight() {
    for is_publishing in [true, false] {
        let mut acks = HeldAcks::default();
        acks.on_deliveries(&reply(1), is_publishing);
        assert_eq!(acks.admit(Instant::now(), &stored(SERVICE), ack(1)), None);
        assert_eq!(acks.deadline().is_none(), is_publishing);
    }
}

#[test]
fn late_reply_reveals_a_slow_service() {
    for answered in [1, 2] {
        let mut acks = HeldAcks::default();
        let now = Instant::now();
        acks.admit(now, &stored(SERVICE), ack(1));
        acks.take_due(now + HOLD_TIME);
        acks.admit(now, &stored(SERVICE), ack(2));

        acks.on_deliveries(&reply(answered), false);
        assert_eq!(acks.admit(now, &stored(SERVICE), ack(3)), None);
        assert_eq!(acks.deadline(), None);
    }
}

#[test]
fn oldest_ack_is_sent_when_1024_are_held() {
    let mut acks = HeldAcks::default();
    let now = Instant::now();
    for inbox in 0..1_024 {
        assert_eq!(acks.admit(now, &stored(SERVICE), ack(inbox)), None);
    }
    assert_eq!(acks.admit(now, &stored(SERVICE), ack(1_024)), Some(ack(0)));
}
