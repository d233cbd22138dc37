//! Reads and deletes single messages.

use testkit::jump;

use crate::client::{
    Client, MILLISECOND, OK, assert_cases, assert_has, assert_headers, code, only, summary,
};

/// Stores four messages, one millisecond apart.
fn with_messages() -> Client {
    let js = Client::with_stream("'allow_direct':true", "");
    for (subject, payload) in [("s.a", "1"), ("s.b", "2"), ("s.a", "3"), ("s.b", "4")] {
        js.publish(subject, "K: v", payload);
        jump(MILLISECOND);
    }
    js
}

#[test]
fn get_returns_one_message_as_json() {
    let js = with_messages();
    for (request, response) in [
        (
            "'seq':2",
            "'message':{'subject':'s.b','seq':2,'time':'2027-01-15T08:00:00.001Z',
             'data':'Mg==','hdrs':'TkFUUy8xLjANCks6IHYNCg0K'}",
        ),
        ("'last_by_subj':'s.a','no_hdr':true", "'message':{'seq':3,'hdrs':null}"),
        ("'seq':5", "'error':{'code':404,'err_code':10037}"),
        ("'seq':1,'batch':1", "'error':{'err_code':10003}"),
        ("'seq':1,'max_bytes':1", "'error':{'err_code':10003}"),
        ("", "'error':{'err_code':10003}"),
    ] {
        assert_has(&js.call("STREAM.MSG.GET.S", request), response);
    }
}

#[test]
fn direct_get_selects_messages() {
    let js = with_messages();
    let cases = [
        ("'seq':2", "2"),
        ("'seq':5", "404 Message Not Found"),
        ("'last_by_subj':'s.a'", "3"),
        ("'next_by_subj':'s.a'", "1"),
        ("'next_by_subj':'s.a','seq':2", "3"),
        ("'start_time':'2027-01-15T08:00:00.001Z'", "2"),
        ("'seq':2,'batch':1", "2, 204 EOB"),
        ("'seq':2,'batch':9", "2, 3, 4, 204 EOB"),
        ("'seq':2,'batch':9,'max_bytes':1", "2, 204 EOB"),
        ("'multi_last':['s.*']", "3, 4, 204 EOB"),
        ("'multi_last':['s.*'],'seq':4", "4, 204 EOB"),
        ("'multi_last':['s.*'],'up_to_seq':3", "2, 3, 204 EOB"),
        ("'multi_last':['s.*'],'up_to_time':'2027-01-15T08:00:00.001Z'", "1, 2, 204 EOB"),
        ("'multi_last':['s.c']", "404 No Results"),
        ("'multi_last':['s.a'],'next_by_subj':'s.a'", "408 Bad Request"),
        ("'multi_last':['s'],'up_to_seq':1,'up_to_time':'2027-01-15T08:00:00Z'", "408 Bad Request"),
        ("'seq':1,'start_time':'2027-01-15T08:00:00Z'", "408 Bad Request"),
        ("'last_by_subj':'s.a','seq':1", "408 Bad Request"),
        ("'last_by_subj':'s.a','batch':2", "408 Bad Request"),
        ("'other':1", "408 Malformed Request"),
        ("", "408 Empty Request"),
    ];
    assert_cases(&cases, &|request| js.received(js.send("DIRECT.GET.S", request)));
}

#[test]
fn direct_get_with_a_subject_accepts_only_no_hdr() {
    let js = with_messages();
    let message = only(js.nats.take(js.send("DIRECT.GET.S.s.a", "'no_hdr':true")));
    assert_eq!(message.text(), "3");
    assert_eq!(message.headers, "");
    assert_eq!(js.received(js.send("DIRECT.GET.S.s.a", "'batch':1")), "408 Bad Request");
}

#[test]
fn direct_get_replaces_forged_headers() {
    let js = Client::with_stream("'allow_direct':true", "");
    js.publish("s.a", "K: v, Nats-Sequence: 9, Nats-Stream: T, Nats-Subject: t", "");
    assert_headers(
        &only(js.replies("$JS.API.DIRECT.GET.S.s.a", "", "")),
        "K: v, Nats-Stream: S, Nats-Subject: s.a, Nats-Sequence: 1, \
         Nats-Time-Stamp: 2027-01-15T08:00:00Z",
    );
}

#[test]
fn direct_get_counts_the_rest_of_a_batch() {
    let js = with_messages();
    let batch = js.nats.take(js.send("DIRECT.GET.S", "'seq':2,'batch':2"));
    assert_headers(&batch[0], "Nats-Num-Pending: 2, Nats-Last-Sequence: 0");
    assert_headers(&batch[1], "Nats-Num-Pending: 1, Nats-Last-Sequence: 2");
    assert_headers(&batch[2], "Nats-Num-Pending: 1, Nats-Last-Sequence: 3");

    let last = js.nats.take(js.send("DIRECT.GET.S", "'multi_last':['s.b']"));
    assert_headers(&last[1], "Nats-UpTo-Sequence: 4");
}

#[test]
fn direct_get_has_no_responder_unless_a_stream_allows_it() {
    let js = Client::with_stream("", "a");
    assert_eq!(summary(&js.replies("$JS.API.DIRECT.GET.S.s.a", "", "")), "503");
    assert_eq!(summary(&js.replies("$JS.API.DIRECT.GET.T.s.a", "", "")), "503");
}

#[test]
fn delete_removes_one_existing_message() {
    let js = with_messages();
    let cases = [
        ("'seq':2", OK),
        ("'seq':2", 10043),
        ("'seq':0", 10003),
        ("'seq':1,'no_erase':false", 10057),
    ];
    assert_cases(&cases, &|request| code(&js.call("STREAM.MSG.DELETE.S", request)));
    assert_eq!(js.sequences(), "1, 3, 4");
}

#[test]
fn delete_needs_no_erase_when_the_server_rejects_erasing() {
    let js = Client::with_node(|node| node.stream_limits.rejects_erase = true);
    js.create("");
    js.fill("a");
    assert_eq!(code(&js.call("STREAM.MSG.DELETE.S", "'seq':1")), 10057);
    assert_eq!(code(&js.call("STREAM.MSG.DELETE.S", "'seq':1,'no_erase':true")), OK);
}
