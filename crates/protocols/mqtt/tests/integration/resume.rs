//! Session resumption after a reconnect or a crash.

use broker_api::{
    Delivery, DurableSubscription, Handover, Matched, Notice, Reply, RequestError, SessionAttached,
    SubscriptionGroup,
};
use bytes::{Bytes, BytesMut};
use model::filter::Filter;
use mqtt_codec::{Packet, Qos, Version};

use crate::script::{
    Script, ack, live, message, present, publish, published, record, redelivered, stored, tag,
    unsubscribe,
};
use Qos::{AtLeastOnce, ExactlyOnce};
use Version::{V5, V31, V311};

/// Returns durable subscription number 0, granted QoS 2.
fn subscription() -> DurableSubscription {
    DurableSubscription {
        number: 0,
        filter: Filter::mqtt(&Bytes::from_static(b"#")).expect("a filter"),
        group: None,
        options_blob: Bytes::from_static(&[2, 0, 0, 0, 0]),
    }
}

fn with(handover: Option<Handover>) -> SessionAttached {
    SessionAttached { subscriptions: vec![subscription()], handover, ..present() }
}

fn row(key: &'static [u8], value: &'static [u8]) -> (Bytes, Bytes) {
    (Bytes::from_static(key), Bytes::from_static(value))
}

fn sent_row(place: u8, released: u8) -> (Bytes, Bytes) {
    let mut value = BytesMut::from(&[0u8; 17][..]);
    (value[7], value[15], value[16]) = (1, place, released);
    (Bytes::from_static(b"o\0\x05"), value.freeze())
}

// covers: [MQTT-3.1.2-5]
#[test]
fn resumed_subscriptions_keep_their_numbers() {
    let state = vec![row(b"s\0\0\0\x03", b"\0\0\0\0\x09old/+")];
    let shared = DurableSubscription {
        number: 1,
        group: Some(SubscriptionGroup::Share(Bytes::from_static(b"g"))),
        filter: Filter::mqtt(&Bytes::from_static(b"s/#")).expect("a filter"),
        ..subscription()
    };
    let claimed =
        SessionAttached { state, subscriptions: vec![subscription(), shared], ..present() };
    let (mut script, output) = Script::durable(V5, claimed);
    assert_eq!(
        output, "CONNACK present; subscribe 3 old/+ Never",
        "QoS 0 subscriptions are recreated"
    );
    script.deliver(&[live("a", ExactlyOnce)]);
    assert_eq!(script.reply(Reply::Done), "PUBLISH a q2 #1");
    let output = script.send_packet(unsubscribe(1, &["old/+", "$share/g/s/#", "#"]));
    assert_eq!(output, "unsubscribe 3; unsubscribe 1; unsubscribe 0; state -s3");
}

#[test]
fn undecodable_subscription_is_removed() {
    let broken = DurableSubscription { options_blob: Bytes::new(), ..subscription() };
    let state = vec![row(b"?", b"")];
    let claimed = SessionAttached { state, subscriptions: vec![broken], ..present() };
    let output = Script::durable(V311, claimed).1;
    assert_eq!(output, "CONNACK present; unsubscribe 0; state -?0");
}

// covers: [MQTT-3.3.1-1] [MQTT-4.3.2-3] [MQTT-4.4.0-1] [MQTT311-3.3.1-1] [MQTT311-4.4.0-1]
// covers: [MQTT31-2.1-2] [MQTT31-4.2-1]
#[test]
fn unacknowledged_messages_are_resent_with_their_identifiers() {
    for (version, present) in [(V31, ""), (V311, " present")] {
        let (mut script, _) = Script::durable(version, with(None));
        script.deliver(&[stored("a", AtLeastOnce, 1), stored("b", AtLeastOnce, 2)]);
        script.deliver(&[live("c", AtLeastOnce), stored("d", ExactlyOnce, 3)]);
        assert_eq!(script.reply(Reply::Done), "PUBLISH d q2 #4");
        assert_eq!(script.wait(9), "", "nothing is resent on the same connection");
        assert_eq!(script.end(), "detach never keep=3", "no other group member may get it");

        let (mut script, output) = Script::durable(version, with(script.handover));
        let expected = format!("CONNACK{present}; PUBLISH c q1 #3 dup");
        assert_eq!(output, expected, "the session itself resends a transient message");
        let output = script.deliver(&[
            redelivered(stored("a", AtLeastOnce, 1)),
            redelivered(stored("b", AtLeastOnce, 2)),
            redelivered(stored("d", ExactlyOnce, 3)),
            stored("new", AtLeastOnce, 4),
        ]);
        assert_eq!(
            output,
            "PUBLISH a q1 #1 dup; PUBLISH b q1 #2 dup; PUBLISH d q2 #4 dup; PUBLISH new q1 #5"
        );
        assert_eq!(script.send_packet(Packet::PubAck(ack(1))), "settle 1");
        assert_eq!(script.send_packet(Packet::PubAck(ack(3))), "");
    }
}

#[test]
fn shared_qos1_message_is_not_inherited() {
    let share = || DurableSubscription {
        group: Some(SubscriptionGroup::Share(Bytes::from_static(b"g"))),
        ..subscription()
    };
    let with = |handover| SessionAttached { subscriptions: vec![share()], handover, ..present() };
    let (mut script, _) = Script::durable(V5, with(None));
    let output = script.deliver(&[stored("a", AtLeastOnce, 1), stored("b", AtLeastOnce, 2)]);
    assert_eq!(output, "PUBLISH a q1 #1; PUBLISH b q1 #2");
    script.end();

    let (mut script, _) = Script::durable(V5, with(script.handover));
    assert_eq!(script.send_packet(Packet::PubAck(ack(1))), "", "another member may have it");
    let output = script.deliver(&[redelivered(stored("a", AtLeastOnce, 1))]);
    assert_eq!(output, "PUBLISH a q1 #3 dup");
    assert_eq!(script.send_packet(Packet::PubAck(ack(3))), "settle 1");
}

#[test]
fn failover_returns_only_the_unsent_messages_of_a_share() {
    let group = Some(SubscriptionGroup::Share(Bytes::from_static(b"g")));
    let subscriptions = vec![DurableSubscription { group, ..subscription() }];
    let (mut script, _) = Script::durable(V5, SessionAttached { subscriptions, ..present() });
    script.deliver(&[stored("a", ExactlyOnce, 1), stored("b", ExactlyOnce, 2)]);
    assert_eq!(script.reply(Reply::Done), "PUBLISH a q2 #1");
    assert_eq!(script.notice(Notice::Interrupted), "return 2; state -o2");
    assert_eq!(script.reply(Reply::Done), "", "the row of the returned message is written");
}

#[test]
fn revocation_returns_the_unsent_messages_of_a_share() {
    let nothing = broker_api::Scope(Default::default());
    for notice in [Notice::PermissionsReduced(nothing), Notice::ConsumerCancelled(1)] {
        let group = Some(SubscriptionGroup::Share(Bytes::from_static(b"g")));
        let subscriptions = vec![DurableSubscription { group, ..subscription() }];
        let (mut script, _) = Script::durable(V5, SessionAttached { subscriptions, ..present() });
        script.deliver(&[stored("a", ExactlyOnce, 1), stored("b", ExactlyOnce, 2)]);
        assert_eq!(script.reply(Reply::Done), "PUBLISH a q2 #1");

        assert_eq!(script.notice(notice), "return 2; state -o2");
    }
}

#[test]
fn unsent_qos2_message_is_released_to_others() {
    let (mut script, _) = Script::durable(V311, with(None));
    script.deliver(&[stored("a", ExactlyOnce, 1), stored("b", ExactlyOnce, 2)]);
    assert_eq!(script.reply(Reply::Done), "PUBLISH a q2 #1");
    assert_eq!(script.end(), "state -o2; detach never keep=1", "its row is deleted first");
}

#[test]
fn oldest_inherited_messages_are_abandoned_at_the_limit() {
    let mut handover = None;
    for connection in 0..5 {
        let (mut script, _) = Script::durable(V311, with(handover));
        let places = connection * 256..(connection + 1) * 256;
        let sent: Vec<_> = places.map(|place| stored("a", AtLeastOnce, place)).collect();
        assert_eq!(script.deliver(&sent).matches("PUBLISH").count(), 256);
        script.end();
        handover = script.handover;
    }
    let (mut script, _) = Script::durable(V311, with(handover));
    let output =
        script.deliver(&[256, 0].map(|place| redelivered(stored("a", AtLeastOnce, place))));
    assert_eq!(
        output, "PUBLISH a q1 #257 dup; PUBLISH a q1 #1281 dup",
        "their identifiers are free"
    );
}

// covers: [MQTT-4.3.3-7]
#[test]
fn inflight_message_does_not_expire() {
    let until = |at, qos, place| {
        let mut record = record(qos);
        record.properties_mut().expires_at_ms = Some(at);
        Delivery { message: message("a", record), ..stored("a", qos, place) }
    };
    let once = until(1_001_000, ExactlyOnce, 1);
    let twice = until(1_001_000, AtLeastOnce, 2);
    let (mut script, _) = Script::durable(V5, with(None));
    script.deliver(&[once.clone(), twice.clone()]);
    assert_eq!(script.reply(Reply::Done), "PUBLISH a q2 #1 expires=1; PUBLISH a q1 #2 expires=1");
    script.end();

    let (mut script, _) = Script::durable(V5, with(script.handover));
    script.wait(5);
    let output =
        script.deliver(&[redelivered(once), redelivered(twice), until(1_001_000, ExactlyOnce, 3)]);
    assert_eq!(
        output,
        "PUBLISH a q2 #1 dup expires=0; PUBLISH a q1 #2 dup expires=0; drop a; discard 3"
    );
}

// covers: [MQTT-3.10.4-3] [MQTT-4.4.0-1] [MQTT311-3.10.4-3] [MQTT311-4.4.0-1]
#[test]
fn inflight_message_is_resent_after_unsubscribe() {
    let (mut script, _) = Script::durable(V5, with(None));
    script.deliver(&[stored("a", ExactlyOnce, 1), stored("a", AtLeastOnce, 2)]);
    assert_eq!(script.reply(Reply::Done), "PUBLISH a q2 #1; PUBLISH a q1 #2");
    script.send_packet(unsubscribe(1, &["#"]));
    assert_eq!(script.reply(Reply::Done), "UNSUBACK #1 00");
    script.end();

    let (mut script, _) =
        Script::durable(V5, SessionAttached { handover: script.handover, ..present() });
    let unmatched = |delivery| Delivery { matched: Matched::Many(Box::default()), ..delivery };
    let output = script.deliver(&[
        unmatched(redelivered(stored("a", ExactlyOnce, 1))),
        unmatched(redelivered(stored("a", AtLeastOnce, 2))),
        unmatched(stored("a", AtLeastOnce, 3)),
    ]);
    assert_eq!(output, "PUBLISH a q2 #1 dup; PUBLISH a q1 #2 dup; return 3");
    assert_eq!(script.send_packet(Packet::PubAck(ack(2))), "settle 2");
}

// covers: [MQTT-4.3.3-5] [MQTT-4.3.3-6] [MQTT-4.4.0-1] [MQTT311-4.4.0-1]
#[test]
fn released_message_resends_only_pubrel() {
    let (mut script, _) = Script::durable(V311, with(None));
    script.deliver(&[stored("a", ExactlyOnce, 1), live("b", ExactlyOnce)]);
    script.reply(Reply::Done);
    script.reply(Reply::Done);
    assert_eq!(script.send_packet(Packet::PubRec(ack(2))), "PUBREL #2");
    assert_eq!(script.send_packet(Packet::PubRec(ack(1))), "state +o1:released");
    let output = script.notice(Notice::SessionTakenOver);
    assert_eq!(output, "detach never keep=1; close taken over");

    let state = vec![(Bytes::from_static(b"o\0\x01"), sent_row(1, 1).1)];
    let (mut script, output) =
        Script::durable(V311, SessionAttached { state, ..with(script.handover) });
    assert_eq!(output, "CONNACK present; PUBREL #1; PUBREL #2");
    assert_eq!(script.deliver(&[redelivered(stored("a", ExactlyOnce, 1))]), "");
    assert_eq!(script.send_packet(Packet::PubComp(ack(1))), "settle 1; state -o1");
}

#[test]
fn transient_qos2_message_reserves_its_identifier_in_a_row() {
    let (mut script, _) = Script::durable(V311, with(None));
    assert_eq!(script.deliver(&[live("a", ExactlyOnce)]), "state +o1:released");
    assert_eq!(script.notice(Notice::SessionTakenOver), "detach never; close taken over");
    let memory = || vec![row(b"o\0\x01", b"\x01")];

    let handed = SessionAttached { state: memory(), ..with(script.handover) };
    assert_eq!(Script::durable(V311, handed).1, "CONNACK present; PUBLISH a q2 #1 dup");

    let (mut script, output) =
        Script::durable(V311, SessionAttached { state: memory(), ..with(None) });
    assert_eq!(output, "CONNACK present; PUBREL #1", "after a crash");
    assert_eq!(script.send_packet(Packet::PubComp(ack(1))), "state -o1");
}

// covers: [MQTT-4.4.0-1]
#[test]
fn qos2_state_is_restored_from_rows_after_crash() {
    let sent = SessionAttached { state: vec![sent_row(9, 0)], ..with(None) };
    let (mut script, output) = Script::durable(V5, sent);
    assert_eq!(output, "CONNACK present");
    let output = script.deliver(&[stored("a", ExactlyOnce, 9)]);
    assert_eq!(output, "PUBLISH a q2 #5 dup", "the client may have it under this identifier");
    assert_eq!(script.send_packet(Packet::PubRec(ack(5))), "state +o5:released");

    let released = SessionAttached { state: vec![sent_row(9, 1)], ..with(None) };
    let (mut script, output) = Script::durable(V5, released);
    assert_eq!(output, "CONNACK present; PUBREL #5");
    assert_eq!(script.deliver(&[stored("a", ExactlyOnce, 9)]), "");
    assert_eq!(script.send_packet(Packet::PubComp(ack(5))), "settle 9; state -o5");
    assert_eq!(tag(9).offset, 9);
}

#[test]
fn late_redelivery_of_completed_message_is_only_settled() {
    let released = SessionAttached { state: vec![sent_row(9, 1)], ..with(None) };
    let (mut script, _) = Script::durable(V5, released);
    assert_eq!(script.send_packet(Packet::PubComp(ack(5))), "settle 9; state -o5");
    assert_eq!(script.deliver(&[stored("a", ExactlyOnce, 9)]), "settle 9");
}

#[test]
fn redelivery_without_row_sets_dup_only_for_qos1() {
    let (mut script, _) = Script::durable(V5, with(None));
    assert_eq!(script.deliver(&[redelivered(stored("a", AtLeastOnce, 1))]), "PUBLISH a q1 #1 dup");
    assert_eq!(script.deliver(&[redelivered(stored("b", ExactlyOnce, 2))]), "state +o2:sent");
    assert_eq!(script.reply(Reply::Done), "PUBLISH b q2 #2");
}

/// Returns a session with a stored receipt for packet 7, published to this topic.
fn owned(topic: &[u8]) -> SessionAttached {
    let content = crc32c::crc32c(&[topic, b"hi"].concat());
    let row = (Bytes::from_static(b"i\0\x07"), Bytes::copy_from_slice(&content.to_be_bytes()));
    SessionAttached { state: vec![row], ..present() }
}

#[test]
fn restored_identifier_with_new_content_is_published() {
    let (mut script, _) = Script::durable(V311, owned(b"a"));
    assert_eq!(
        script.send_packet(publish("b", ExactlyOnce, 7)),
        "publish b ExactlyOnce stored +i7"
    );
    assert_eq!(script.reply(published(1)), "PUBREC #7");
    assert_eq!(script.send_packet(publish("b", ExactlyOnce, 7)), "PUBREC #7", "a duplicate");
}

// covers: [MQTT-4.3.3-10]
#[test]
fn restored_qos2_receipt_prevents_duplicate_publish() {
    let (mut script, output) = Script::durable(V311, owned(b"a"));
    assert_eq!(output, "CONNACK present");
    assert_eq!(script.send_packet(publish("a", ExactlyOnce, 7)), "PUBREC #7");
    assert_eq!(script.send_packet(Packet::PubRel(ack(7))), "state -i7");
    assert_eq!(script.reply(Reply::Done), "PUBCOMP #7");
    assert_eq!(
        script.send_packet(publish("a", ExactlyOnce, 7)),
        "publish a ExactlyOnce stored +i7"
    );
    assert_eq!(script.reply(published(1)), "PUBREC #7");
}

#[test]
fn queued_messages_pass_to_the_next_connection() {
    let (mut script, _) = Script::durable(V311, with(None));
    let many: Vec<_> = (0..258).map(|_| live("a", AtLeastOnce)).collect();
    script.deliver(&many);
    script.end();
    let (mut script, output) = Script::durable(V311, with(script.handover));
    assert_eq!(output.matches("dup").count(), 256);
    assert_eq!(script.send_packet(Packet::PubAck(ack(1))), "PUBLISH a q1 #257");
    assert_eq!(script.send_packet(Packet::PubAck(ack(2))), "PUBLISH a q1 #258");
    assert_eq!(script.send_packet(Packet::PubAck(ack(3))), "");
}

fn refused() -> Reply {
    Reply::Error(RequestError::ResourceExhausted)
}

#[test]
fn qos2_packets_wait_in_order_for_rows_that_were_refused() {
    let (mut script, _) = Script::durable(V5, with(None));
    script.deliver(&[stored("a", ExactlyOnce, 1), stored("b", ExactlyOnce, 2)]);
    assert_eq!(script.reply(refused()), "state +o1:sent from reserve");
    assert_eq!(script.reply(Reply::Done), "", "the second message must not overtake the first");
    assert_eq!(script.reply(Reply::Done), "PUBLISH a q2 #1; PUBLISH b q2 #2");
    script.send_packet(Packet::PubRec(ack(1)));
    script.send_packet(Packet::PubRec(ack(2)));
    assert_eq!(script.reply(refused()), "state +o1:released from reserve");
    assert_eq!(script.reply(Reply::Done), "");
    assert_eq!(script.reply(Reply::Done), "PUBREL #1; PUBREL #2");
}

#[test]
fn qos2_message_is_not_sent_when_the_reserve_is_exhausted_too() {
    let (mut script, _) = Script::durable(V5, with(None));
    script.deliver(&[stored("a", ExactlyOnce, 1)]);
    script.reply(refused());
    let output = script.reply(refused());
    assert!(output.contains("DISCONNECT 89") && !output.contains("PUBLISH"), "{output}");
}

#[test]
fn next_connection_repeats_the_steps_whose_rows_were_not_written() {
    let (mut script, _) = Script::durable(V5, with(None));
    script.deliver(&[stored("a", ExactlyOnce, 1)]);
    script.reply(Reply::Done);
    script.send_packet(Packet::PubRec(ack(1)));
    script.deliver(&[live("b", ExactlyOnce)]);
    script.notice(Notice::SessionTakenOver);

    let state = vec![(Bytes::from_static(b"o\0\x01"), sent_row(1, 0).1)];
    let (mut script, output) =
        Script::durable(V5, SessionAttached { state, ..with(script.handover) });
    assert_eq!(output, "CONNACK present; state +o2:released");
    assert_eq!(script.reply(Reply::Done), "PUBLISH b q2 #2");
    let output = script.deliver(&[redelivered(stored("a", ExactlyOnce, 1))]);
    assert_eq!(output, "PUBLISH a q2 #1 dup");
}
