//! Atomic and fast batches (NATS ADR-50).

use serde_json::Value;
use testkit::{NatsMessage, advance, jump};

use crate::client::{
    Client, MILLISECOND, OK, SECOND, assert_cases, assert_has, code, headers, object, only,
};

const ATOMIC: &str = "'allow_atomic':true,'allow_msg_ttl':true";
const FAST: &str = "'allow_batched':true";
const COMMIT: &str = "Nats-Batch-Commit: 1";

/// Adds a message to the atomic batch `b`. `extra` headers take precedence. An empty reply is `Null`.
fn add(js: &Client, sequence: usize, extra: &str) -> Value {
    let headers = format!("{extra}, Nats-Batch-Id: b, Nats-Batch-Sequence: {sequence}");
    let reply = only(js.replies("s.a", &headers, ""));
    if reply.payload.is_empty() { Value::Null } else { reply.json() }
}

#[test]
fn atomic_batch_is_stored_at_its_commit() {
    for (commit, count) in [(COMMIT, 3), ("Nats-Batch-Commit: eob", 2)] {
        let js = Client::with_stream(ATOMIC, "");
        assert_eq!(add(&js, 1, ""), Value::Null);
        assert_eq!(add(&js, 2, ""), Value::Null);
        assert_eq!(js.sequences(), "");

        let ack = object(&format!("'stream':'S','seq':{count},'batch':'b','count':{count}"));
        assert_eq!(add(&js, 3, commit), ack);
        assert_eq!(js.state()["messages"], count);
    }
}

#[test]
fn atomic_batch_is_abandoned_after_an_error() {
    let js = Client::with_stream(ATOMIC, "");
    let cases = [
        ("Nats-Batch-Sequence: 1", 10176),
        ("Nats-Batch-Sequence: 3", 10176),
        ("Nats-Batch-Sequence: x", 10175),
        ("Nats-Batch-Commit: yes", 10200),
        ("Nats-Expected-Last-Msg-Id: x", 10177),
        ("Nats-Incr: 1", 10177),
        ("Nats-Rollup: other", 10111),
        ("Nats-Expected-Last-Subject-Sequence: 0", 10071),
        (
            "Nats-Expected-Last-Subject-Sequence: 0, Nats-Expected-Last-Subject-Sequence-Subject: >",
            10071,
        ),
        ("Nats-Batch-Commit: 1, Nats-Expected-Last-Sequence: 0", 10071),
        ("Nats-Batch-Commit: 1, Nats-Msg-Id: x", 10201),
    ];
    assert_cases(&cases, &|extra| {
        add(&js, 1, "Nats-Msg-Id: x");
        let failure = add(&js, 2, extra);
        assert_eq!(code(&add(&js, 2, COMMIT)), 10176, "{extra}");
        code(&failure)
    });
    assert_eq!(js.sequences(), "");
}

#[test]
fn atomic_batch_needs_a_valid_start() {
    let js = Client::with_stream(ATOMIC, "");
    let cases = [
        ("Nats-Batch-Commit: eob", 10176),
        (&format!("Nats-Batch-Id: {}", "i".repeat(64)), OK),
        (&format!("Nats-Batch-Id: {}", "i".repeat(65)), 10179),
    ];
    assert_cases(&cases, &|extra| code(&add(&js, 1, extra)));
}

#[test]
fn atomic_batch_counts_its_earlier_messages_in_a_condition() {
    let js = Client::with_stream(ATOMIC, "a");
    add(&js, 1, "Nats-Expected-Last-Sequence: 1");
    assert_has(&add(&js, 2, "Nats-Batch-Commit: 1, Nats-Expected-Last-Sequence: 2"), "'seq':3");
}

#[test]
fn atomic_batch_compares_the_transformed_subjects() {
    let js = Client::with_stream(
        "'allow_atomic':true,'subject_transform':{'src':'s.b','dest':'s.a'}",
        "",
    );
    js.replies("s.b", "Nats-Batch-Id: b, Nats-Batch-Sequence: 1", "");
    assert_eq!(code(&add(&js, 2, "Nats-Expected-Last-Subject-Sequence: 0")), 10071);
}

#[test]
fn atomic_batch_has_at_most_1000_messages() {
    let js = Client::with_stream(ATOMIC, "");
    for sequence in 1..1_000 {
        let fields = format!("Nats-Batch-Id: b, Nats-Batch-Sequence: {sequence}");
        js.nats.publish("s.a", "", &headers(&fields), b"");
    }
    assert_eq!(code(&add(&js, 1_000, "")), OK);
    assert_eq!(code(&add(&js, 1_001, "")), 10199);
}

#[test]
fn atomic_batch_ends_after_ten_idle_seconds() {
    let js = Client::with_stream(ATOMIC, "");
    for sequence in 1..=3 {
        assert_eq!(code(&add(&js, sequence, "")), OK);
        jump(9_999 * MILLISECOND);
    }
    jump(MILLISECOND);
    assert_eq!(code(&add(&js, 4, COMMIT)), 10176);
}

#[test]
fn atomic_batch_starts_its_ttls_at_the_commit() {
    let js = Client::with_stream(ATOMIC, "");
    add(&js, 1, "Nats-TTL: 3s");
    jump(5 * SECOND);
    add(&js, 2, COMMIT);
    advance(2 * SECOND);
    assert_has(&js.state(), "'messages':2,'first_ts':'2027-01-15T08:00:05Z'");
    advance(3 * SECOND);
    assert_eq!(js.sequences(), "2");
}

#[test]
fn batch_headers_are_ordinary_without_a_stream() {
    let js = Client::new();
    let subscriber = js.nats.subscribe("t");
    js.nats.publish("t", "", &[("Nats-Batch-Id", "b")], b"x");
    assert_eq!(js.received(subscriber), "x");
}

/// Sends a message of a fast batch, and returns the replies. `control` is
/// `ID.FLOW.GAPS.SEQUENCE.OPERATION`.
fn send(js: &Client, subject: &str, control: &str) -> Vec<Value> {
    let inbox = js.nats.subscribe("fast.>");
    js.nats.publish(subject, &format!("fast.{control}.$FI"), &[], b"");
    js.nats.connection().send(format!("UNSUB {inbox}\r\n"));
    js.nats.take(inbox).iter().map(NatsMessage::json).collect()
}

#[track_caller]
fn assert_replies(js: &Client, script: &[(&str, &[&str])]) {
    for (control, expected) in script {
        let replies = send(js, "s.a", control);
        assert_eq!(replies.len(), expected.len(), "{control}: {replies:?}");
        for (reply, fields) in replies.iter().zip(*expected) {
            assert_has(reply, fields);
        }
    }
}

#[test]
fn fast_batch_is_acknowledged_at_its_flow_interval() {
    assert_replies(
        &Client::with_stream(FAST, "a"),
        &[
            ("b.2.fail.1.0", &["'type':'ack','seq':0,'msgs':2"]),
            ("b.2.fail.2.1", &["'type':'ack','seq':2"]),
            ("b.2.fail.3.1", &[]),
            ("b.2.fail.3.4", &["'type':'ack','seq':3"]),
            ("b.2.fail.4.2", &["'stream':'S','seq':5,'batch':'b','count':4"]),
            ("b.2.fail.5.1", &["'error':{'err_code':10208}"]),
        ],
    );
}

#[test]
fn fast_batch_continues_after_a_gap_only_when_it_allows_gaps() {
    assert_replies(
        &Client::with_stream(FAST, ""),
        &[
            ("a.0.ok.1.0", &["'msgs':10"]),
            ("a.0.ok.4.1", &["'type':'gap','last_seq':2,'seq':4"]),
            ("a.0.ok.5.4", &["'type':'gap','last_seq':5,'seq':6", "'type':'ack','seq':5"]),
            ("a.0.ok.6.3", &["'seq':2,'count':5"]),
            ("b.0.fail.1.0", &["'seq':0"]),
            ("b.0.fail.3.1", &["'type':'gap'", "'seq':3,'count':1"]),
            ("c.0.ok.1.0", &["'seq':0"]),
            ("c.0.ok.1.1", &["'type':'gap'", "'seq':4,'count':1"]),
        ],
    );
}

#[test]
fn fast_batch_continues_after_an_error_only_when_it_allows_gaps() {
    let js = Client::with_stream("'allow_batched':true,'max_msgs':1,'discard':'new'", "a");
    let error = "'type':'err','seq':1,'error':{'err_code':10077}";
    assert_replies(
        &js,
        &[
            ("a.9.ok.1.0", &["'type':'ack'", error]),
            ("a.9.ok.2.3", &["'batch':'a','error':null"]),
            ("b.9.fail.1.0", &["'type':'ack'", error, "'batch':'b','error':{'err_code':10077}"]),
        ],
    );
}

#[test]
fn fast_batch_reports_a_message_of_another_stream() {
    let js = Client::with_stream(FAST, "");
    js.call("STREAM.CREATE.T", "'name':'T'");
    send(&js, "s.a", "b.9.ok.1.0");
    assert_eq!(code(&send(&js, "T", "b.9.ok.2.1")[0]), 10060);
}

#[test]
fn fast_batch_acknowledges_only_stored_messages() {
    let js = Client::with_stream(FAST, "");
    js.server.engine().hold_writes();
    assert_replies(
        &js,
        &[
            ("b.1.ok.1.0", &["'seq':0"]),
            ("b.1.ok.1.4", &["'seq':0"]),
            ("b.1.ok.2.2", &[]),
            ("b.1.ok.3.1", &[]),
        ],
    );

    let last = js.nats.subscribe("fast.b.1.ok.2.2.$FI");
    js.server.engine().release_writes();
    assert_has(&only(js.nats.take(last)).json(), "'seq':2,'count':2");
}

#[test]
fn fast_batch_needs_a_valid_start() {
    let js = Client::with_stream(ATOMIC, "");
    assert_eq!(code(&send(&js, "s.a", "b.1.ok.1.0")[0]), 10205);

    js.update(&format!("{ATOMIC},{FAST}"));
    let cases = [
        ("b.1.ok.0.0", 10206),
        ("b.1.ok.1.5", 10206),
        ("b.1.maybe.1.0", 10206),
        ("b.1.ok.2.0", 10208),
        ("b.1.ok.1.1", 10208),
        (&format!("{}.1.ok.1.2", "i".repeat(64)), OK),
        (&format!("{}.1.ok.1.2", "i".repeat(65)), 10207),
    ];
    assert_cases(&cases, &|control| code(&send(&js, "s.a", control)[0]));
}

#[test]
fn connection_has_at_most_50_active_batches_of_each_kind() {
    let js = Client::with_stream(&format!("{ATOMIC},{FAST}"), "");
    let open = |id: u32| {
        let atomic = add(&js, 1, &format!("Nats-Batch-Id: {id}"));
        let fast = send(&js, "s.a", &format!("{id}.9.ok.1.0"));
        [code(&atomic), code(&fast[0])]
    };
    (0..50).for_each(|id| assert_eq!(open(id), [OK, OK]));

    jump(9_999 * MILLISECOND);
    assert_eq!(open(50), [10210, 10211]);
    assert_replies(&js, &[("0.9.ok.2.1", &[])]);

    jump(MILLISECOND);
    assert_eq!(open(50), [OK, OK]);
    assert_replies(&js, &[("0.9.ok.3.2", &["'count':3"])]);
}
