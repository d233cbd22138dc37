//! The headers of a published message: conditions, rollups, TTLs, counters and schedules.

use testkit::{NatsClient, SubmitError, advance, jump, unix_ms};

use crate::client::{
    Client, MILLISECOND, OK, SECOND, assert_cases, assert_has, assert_headers, code, object, only,
};

#[test]
fn publish_is_acknowledged_after_its_write() {
    let js = Client::with_stream("", "a");
    js.server.engine().hold_writes();
    let ack = js.nats.send_request("s.a", &[], b"");
    assert_eq!(js.received(ack), "");

    js.server.engine().release_writes();
    assert_eq!(js.received(ack), r#"{"stream":"S","seq":2}"#);
}

#[test]
fn publish_is_not_acknowledged_with_no_ack() {
    for (is_counter, headers) in [(false, ""), (true, "Nats-Incr: 1")] {
        let js =
            Client::with_stream(&format!("'no_ack':true,'allow_msg_counter':{is_counter}"), "");
        assert!(js.replies("s.a", headers, "").is_empty());
        assert_eq!(js.sequences(), "1");
    }
}

#[test]
fn publish_is_a_duplicate_only_within_the_window() {
    let js = Client::with_stream("'duplicate_window':2000000000", "");
    js.publish("s.a", "Nats-Msg-Id: x", "");
    jump(SECOND);
    assert_has(&js.publish("s.b", "Nats-Msg-Id: x", ""), "'seq':1,'duplicate':true");
    jump(2 * SECOND);
    assert_has(&js.publish("s.b", "Nats-Msg-Id: x", ""), "'seq':2,'duplicate':null");
}

#[test]
fn publish_is_stored_only_when_its_condition_holds() {
    let js = Client::with_stream("", "ab");
    let of_b = "Nats-Expected-Last-Subject-Sequence-Subject: *.b";
    let cases = [
        ("Nats-Expected-Last-Subject-Sequence: 0", 10071),
        ("Nats-Expected-Last-Subject-Sequence: 2", 10071),
        ("Nats-Expected-Last-Subject-Sequence: 1", OK),
        ("Nats-Expected-Last-Sequence: 2", 10071),
        ("Nats-Expected-Last-Sequence: x", 10071),
        ("Nats-Expected-Last-Sequence: 3, Nats-Msg-Id: x", OK),
        ("Nats-Expected-Last-Msg-Id: y", 10070),
        ("Nats-Expected-Last-Msg-Id: x", OK),
        ("Nats-Expected-Stream: T", 10060),
        ("Nats-Expected-Stream: S", OK),
        (of_b, 10193),
        (&format!("{of_b}, Nats-Expected-Last-Subject-Sequence: 6"), 10071),
        (&format!("{of_b}, Nats-Expected-Last-Subject-Sequence: 2"), OK),
    ];
    assert_cases(&cases, &|headers| code(&js.publish("s.a", headers, "")));
    assert_has(&js.state(), "'messages':7");
}

#[test]
fn publish_reaches_subscribers_when_its_condition_fails() {
    let js = Client::with_stream("", "");
    let subscriber = js.nats.subscribe("s.a");
    let ack = js.publish("s.a", "Nats-Expected-Last-Sequence: x", "live");
    assert_has(&ack, "'error':{'description':'wrong last sequence: 0'}");
    assert_eq!(js.received(subscriber), "live");
}

#[test]
fn publish_fails_when_its_feature_is_disabled_or_invalid() {
    let js = Client::with_stream("", "");
    let cases = [
        ("Nats-Rollup: sub", 10111),
        ("Nats-Rollup: other", 10111),
        ("Nats-TTL: 1s", 10166),
        ("Nats-TTL: never", 10166),
        ("Nats-TTL: 999ms", 10165),
        ("Nats-TTL: 0", OK),
        ("Nats-Incr: 1", 10168),
        ("Nats-Batch-Id: b, Nats-Batch-Sequence: 1", 10174),
        ("Nats-Schedule: @hourly, Nats-Schedule-Target: s.b", 10188),
    ];
    assert_cases(&cases, &|headers| code(&js.publish("s.a", headers, "")));
}

#[test]
fn publish_fails_at_the_limits_of_the_stream() {
    let cases = [
        ("'max_msgs':1", OK),
        ("'max_msgs':1,'discard':'new'", 10077),
        ("'max_bytes':300,'discard':'new'", 10077),
        ("'max_msgs_per_subject':1,'discard':'new'", OK),
        ("'max_msgs_per_subject':1,'discard':'new','discard_new_per_subject':true", 10077),
        ("'max_msg_size':200", 10054),
    ];
    assert_cases(&cases, &|limits| {
        code(&Client::with_stream(limits, "a").publish("s.a", "", &"x".repeat(290)))
    });
}

#[test]
fn rollup_replaces_its_subject_or_the_stream() {
    let js = Client::with_stream("'allow_rollup_hdrs':true", "aba");
    js.publish("s.a", "Nats-Rollup: sub", "");
    assert_eq!(js.sequences(), "2, 4");
    js.publish("s.a", "Nats-Rollup: all", "");
    assert_eq!(js.sequences(), "5");
}

#[test]
fn expired_message_leaves_a_marker() {
    let js = Client::with_stream("'subject_delete_marker_ttl':5000000000,'allow_direct':true", "");
    js.publish("s.a", "Nats-TTL: 5s", "");
    advance(8 * SECOND);
    let marker = only(js.replies("$JS.API.DIRECT.GET.S.s.a", "", ""));
    assert_headers(&marker, "Nats-Sequence: 2, Nats-Marker-Reason: MaxAge, Nats-TTL: 5s");
}

#[test]
fn republished_message_names_its_stored_position() {
    let js = Client::with_stream(
        "'subject_transform':{'src':'s.*','dest':'t.$1'},'republish':{'dest':'r.>'}",
        "ab",
    );
    let copies = js.nats.subscribe("r.t.a");
    js.publish("s.a", "K: v, Nats-Sequence: 9", "data");

    let copy = only(js.nats.take(copies));
    assert_eq!(copy.text(), "data");
    assert_headers(
        &copy,
        "K: v, Nats-Stream: S, Nats-Subject: t.a, Nats-Sequence: 3, Nats-Last-Sequence: 1",
    );
}

#[test]
fn republished_message_has_only_its_size_with_headers_only() {
    let js = Client::with_stream("'republish':{'dest':'r.>','headers_only':true}", "");
    let copies = js.nats.subscribe("r.>");
    js.publish("s.a", "", "data");

    let copy = only(js.nats.take(copies));
    assert_eq!(copy.text(), "");
    assert_headers(&copy, "Nats-Msg-Size: 4, Nats-Last-Sequence: 0");
}

const COUNTER: &str = "'allow_msg_counter':true,'subject_transform':{'src':'s.*','dest':'t.$1'}";

#[test]
fn counter_adds_each_increment_once() {
    let js = Client::with_stream(COUNTER, "");
    assert_eq!(js.publish("s.a", "Nats-Incr: +5", ""), object("'stream':'S','seq':1,'val':'5'"));
    assert_has(&js.publish("s.b", "Nats-Incr: 1", ""), "'val':'1'");
    assert_has(&js.publish("s.a", "Nats-Incr: -7, Nats-Msg-Id: x", ""), "'val':'-2'");
    assert_has(
        &js.publish("s.a", "Nats-Incr: -7, Nats-Msg-Id: x", ""),
        "'duplicate':true,'val':null",
    );
    assert_has(&js.publish("s.a", "Nats-Incr: 0", ""), "'val':'-2'");
}

#[test]
fn counter_loses_no_concurrent_increment() {
    let js = Client::with_stream(COUNTER, "");
    let other = NatsClient::connect(&js.server);
    js.server.engine().hold_writes();
    js.nats.send_request("s.a", &[("Nats-Incr", "1")], b"");
    let second = other.send_request("s.a", &[("Nats-Incr", "2")], b"");
    js.server.engine().release_writes();
    assert_has(&only(other.take(second)).json(), "'seq':2,'val':'3'");
}

#[test]
fn counter_is_not_overtaken_by_later_messages() {
    let js = Client::with_stream(COUNTER, "");
    let later = js.nats.subscribe("later");
    js.server.engine().hold_writes();
    js.nats.publish("s.a", "", &[("Nats-Incr", "1")], b"");
    js.nats.publish("later", "", &[], b"x");
    assert_eq!(js.received(later), "");

    js.server.engine().release_writes();
    assert_eq!(js.received(later), "x");
}

#[test]
fn counter_rejects_other_messages() {
    let js = Client::with_stream(COUNTER, "");
    assert_eq!(code(&js.publish("s.a", "Nats-Incr: 1", "data")), 10170);
    let cases = [
        ("", 10169),
        ("Nats-Incr: 1.5", 10171),
        ("Nats-Incr: 1, Nats-Rollup: sub", 10171),
        ("Nats-Incr: 1, Nats-Expected-Last-Sequence: 0", 10171),
        ("Nats-Incr: 1, Nats-Expected-Last-Subject-Sequence: 0", 10171),
        ("Nats-Incr: 1, Nats-Expected-Last-Msg-Id: x", 10171),
        (&format!("Nats-Incr: {}", i128::MAX), OK),
        ("Nats-Incr: 1", 10171),
    ];
    assert_cases(&cases, &|headers| code(&js.publish("s.a", headers, "")));
}

#[test]
fn counter_reports_a_failed_write() {
    let js = Client::with_stream(COUNTER, "");
    js.server.engine().fail_writes(SubmitError::Full);
    assert_has(&js.publish("s.a", "Nats-Incr: 1", ""), "'error':{'code':503}");
}

/// Stores a schedule on `s.plan`, and subscribes to its target.
fn with_schedule(headers: &str) -> (Client, u64) {
    let js = Client::with_stream("'allow_msg_schedules':true,'allow_msg_ttl':true", "");
    let ack = js.publish("s.plan", &format!("Nats-Schedule-Target: s.out, {headers}"), "tick");
    assert_has(&ack, "'seq':1");
    let target = js.nats.subscribe("s.out");
    (js, target)
}

#[test]
fn schedule_runs_once_at_its_time() {
    let (js, target) =
        with_schedule("Nats-Schedule: @at 2027-01-15T08:00:02Z, K: v, Nats-Expected-Stream: S");
    advance(1_999 * MILLISECOND);
    assert_eq!(js.received(target), "");

    advance(SECOND);
    let message = only(js.nats.take(target));
    assert_eq!(message.text(), "tick");
    assert_headers(&message, "K: v, Nats-Scheduler: s.plan, Nats-Schedule-Next: purge");
    assert_eq!(message.header("Nats-Schedule"), None);
    assert_eq!(message.header("Nats-Expected-Stream"), None);
    assert_eq!(js.sequences(), "2");
}

#[test]
fn schedule_repeats_until_it_is_stopped() {
    for pattern in ["@every 2s", "*/2 * * * * *"] {
        let (js, target) =
            with_schedule(&format!("Nats-Schedule: {pattern}, Nats-Schedule-Rollup: sub"));
        let second_run = jetstream::Timestamp(unix_ms() + 4_000);
        advance(5 * SECOND);
        let messages = js.nats.take(target);
        assert_eq!(messages.len(), 2, "{pattern}");
        assert_headers(&messages[0], &format!("Nats-Schedule-Next: {second_run}"));
        assert_eq!(js.sequences(), "1, 3");

        js.publish("s.stop", "Nats-Schedule-Next: purge, Nats-Scheduler: s.plan", "");
        advance(5 * SECOND);
        assert_eq!(js.received(target), "");
    }
}

#[test]
fn schedule_replaces_the_previous_one_of_its_subject() {
    let (js, _) = with_schedule("Nats-Schedule: @hourly");
    js.publish("s.plan", "Nats-Schedule: @daily, Nats-Schedule-Target: s.out", "");
    assert_eq!(js.sequences(), "2");
}

#[test]
fn schedule_copies_the_last_message_of_its_source() {
    let (js, target) = with_schedule("Nats-Schedule: @every 1s, Nats-Schedule-Source: s.a");
    js.fill("aab");
    assert_eq!(js.nats.receive(target).text(), "2");
}

#[test]
fn scheduled_message_expires_after_its_ttl() {
    let (js, _) = with_schedule("Nats-Schedule: @at 2027-01-15T08:00:03Z, Nats-Schedule-TTL: 3");
    advance(5 * SECOND);
    assert_eq!(js.sequences(), "2");
    advance(3 * SECOND);
    assert_eq!(js.sequences(), "");
}

#[test]
fn schedule_must_fit_its_stream() {
    let js = Client::with_stream("'allow_msg_schedules':true", "");
    let cases = [
        ("Nats-Schedule-Target: t", 10190),
        ("Nats-Schedule-Target: s.b, Nats-Schedule-Source: t", 10203),
        ("Nats-Schedule-Target: s.b, Nats-Schedule-TTL: 1s", 10166),
        ("Nats-Schedule-Target: s.b, Nats-Rollup: all", 10192),
    ];
    assert_cases(&cases, &|headers| {
        code(&js.publish("s.a", &format!("Nats-Schedule: @daily, {headers}"), ""))
    });
}
