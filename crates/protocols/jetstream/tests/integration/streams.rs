//! Creates, describes, changes, purges and deletes streams.

use broker_api::{Request, StreamDeclaration, StreamRequest};
use testkit::{SubmitError, advance, block_on, jump};

use crate::client::{Client, OK, SECOND, assert_cases, assert_has, code, only};

#[test]
fn create_is_repeatable_only_with_the_same_settings() {
    let js = Client::with_stream("'max_msgs':5", "a");
    assert_has(&js.create("'max_msgs':5,'max_bytes':-1"), "'state':{'messages':1}");
    assert_eq!(code(&js.create("'max_msgs':6")), 10058);
}

#[test]
fn change_of_a_stream_is_announced_once() {
    let js = Client::new();
    let advisories = js.nats.subscribe("$JS.EVENT.ADVISORY.STREAM.>");
    let expect = |token: &str, action: &str| {
        let advisory = only(js.nats.take(advisories));
        assert_eq!(advisory.subject, format!("$JS.EVENT.ADVISORY.STREAM.{token}.S"));
        assert_has(&advisory.json(), &format!("'stream':'S','action':'{action}'"));
    };

    js.create("");
    js.create("");
    expect("CREATED", "create");
    js.update("'max_msgs':1");
    expect("UPDATED", "modify");
    assert_has(&js.call("STREAM.DELETE.S", ""), "'success':true");
    expect("DELETED", "delete");
}

#[test]
fn change_fails_when_its_write_fails() {
    let js = Client::with_stream("", "a");
    js.server.engine().fail_writes(SubmitError::Full);
    for (operation, fields) in [
        ("STREAM.CREATE.T", "'name':'T'"),
        ("STREAM.UPDATE.S", "'name':'S'"),
        ("STREAM.PURGE.S", ""),
        ("STREAM.MSG.DELETE.S", "'seq':1"),
        ("STREAM.DELETE.S", ""),
    ] {
        assert_has(&js.call(operation, fields), "'error':{'code':503,'err_code':10023}");
    }
}

#[test]
fn update_applies_subjects_and_limits() {
    let js = Client::with_stream("", "aaa");
    js.update("'subjects':['t'],'max_msgs':2");
    assert_has(&js.publish("t", "", ""), "'seq':4");
    assert_eq!(js.sequences(), "3, 4");
    assert_eq!(only(js.replies("s.a", "", "")).status(), Some(503));
}

#[test]
fn sealed_stream_never_changes() {
    let js = Client::with_stream("", "a");
    let sealed = js.update("'sealed':true,'max_age':1000000000,'allow_rollup_hdrs':true");
    assert_has(
        &sealed["config"],
        "'max_age':0,'discard':'new','deny_delete':true,'deny_purge':true,'allow_rollup_hdrs':false",
    );

    assert_eq!(code(&js.publish("s.a", "", "")), 10109);
    assert_eq!(code(&js.call("STREAM.PURGE.S", "")), 10109);
    assert_eq!(code(&js.update("'deny_delete':true,'deny_purge':true")), 10052);
}

#[test]
fn info_describes_the_contents() {
    let js = Client::with_stream("", "");
    assert_has(&js.state(), "'first_seq':0,'last_seq':0,'first_ts':'0001-01-01T00:00:00Z'");

    js.fill("aab");
    jump(SECOND);
    js.fill("bbc");
    js.call("STREAM.MSG.DELETE.S", "'seq':1");
    js.call("STREAM.MSG.DELETE.S", "'seq':3");
    js.add_consumer("");
    assert_has(
        &js.call("STREAM.INFO.S", "'deleted_details':true,'subjects_filter':'s.*','offset':1"),
        "'created':'2027-01-15T08:00:00Z','ts':'2027-01-15T08:00:01Z','total':3,'offset':1,
         'state':{'messages':4,'first_seq':2,'last_seq':6,'num_deleted':1,'deleted':[3],
           'first_ts':'2027-01-15T08:00:00Z','last_ts':'2027-01-15T08:00:01Z','consumer_count':1,
           'num_subjects':3,'subjects':{'s.a':null,'s.b':2,'s.c':1}}",
    );
    assert_has(&js.state(), "'deleted':null,'subjects':null");
}

#[test]
fn info_has_the_history_only_on_request() {
    let js = Client::with_stream("", "a");
    assert_has(&js.call("STREAM.INFO.S", ""), "'lost_offsets':null");
    let info = js.publish("$JS.API.STREAM.INFO.S", "Robust-Epochs: 1", "");
    assert_has(&info, "'lost_offsets':[],'skipped_offsets':[],'gap_mark':0");
}

#[test]
fn listing_applies_its_offset_and_subject() {
    let js = Client::with_stream("", "a");
    js.call("STREAM.CREATE.t~u", "'name':'t~u'");
    for (request, page) in [
        ("", "'total':2,'offset':0,'limit':1024,'streams':['S','t~u']"),
        ("'offset':1", "'total':2,'offset':1,'streams':['t~u']"),
        ("'offset':9", "'total':2,'offset':2,'streams':[]"),
        ("'subject':'t.u'", "'total':1,'streams':['t~u']"),
    ] {
        assert_has(&js.call("STREAM.NAMES", request), page);
    }
    assert_has(&js.call("STREAM.LIST", ""), "'limit':256,'streams':[{'state':{'messages':1}},{}]");
}

#[test]
fn purge_removes_the_selected_messages() {
    for (request, response, remaining) in [
        ("", "'purged':4", ""),
        ("'seq':3", "'purged':2", "3, 4"),
        ("'seq':99", "'purged':4", ""),
        ("'keep':1", "'purged':3", "4"),
        ("'filter':'s.a'", "'purged':2", "2, 4"),
        ("'filter':'s.a','seq':3", "'purged':1", "2, 3, 4"),
        ("'filter':'s.a','seq':99", "'purged':2", "2, 4"),
        ("'filter':'s.b','keep':1", "'purged':1", "1, 3, 4"),
        ("'filter':'s..a'", "'error':{'err_code':10003}", "1, 2, 3, 4"),
        ("'seq':1,'keep':1", "'error':{'err_code':10003}", "1, 2, 3, 4"),
    ] {
        let js = Client::with_stream("", "abab");
        assert_has(&js.call("STREAM.PURGE.S", request), response);
        assert_eq!(js.sequences(), remaining, "{request}");
    }
}

#[test]
fn removal_fails_when_the_stream_denies_it() {
    for (setting, of_delete, of_purge) in
        [("'deny_delete':true", 10057, OK), ("'deny_purge':true", OK, 10110)]
    {
        let js = Client::with_stream(setting, "aa");
        assert_eq!(code(&js.call("STREAM.MSG.DELETE.S", "'seq':1")), of_delete);
        assert_eq!(code(&js.call("STREAM.PURGE.S", "")), of_purge);
    }
}

#[test]
fn retention_decides_which_messages_stay() {
    let cases = [
        ("'retention':'limits'", "1, 2, 3"),
        ("'retention':'workqueue'", "2, 3"),
        ("'retention':'interest'", "2"),
        ("'max_msgs':1", "3"),
        ("'max_msgs_per_subject':1", "2, 3"),
        ("'max_age':500000000", ""),
        ("'first_seq':3", "3, 4, 5"),
    ];
    assert_cases(&cases, &|setting| {
        let js = Client::with_stream(setting, "");
        js.add_consumer("'filter_subject':'s.a'");
        js.fill("aab");
        js.pull("").iter().for_each(|message| js.answer(message, "+ACK"));
        advance(2 * SECOND);
        js.sequences()
    });
}

#[test]
fn partition_is_a_stream_of_its_own() {
    let js = Client::new();
    let topic = StreamDeclaration { name: "p.q".into(), partitions: 2, ..Default::default() };
    let declare = Request::Stream(StreamRequest::Declare(Box::new(topic)));
    block_on(js.server.client("").send(declare)).unwrap();
    assert_has(&js.call("STREAM.NAMES", ""), "'streams':['p~q:0','p~q:1']");
    for name in ["p~q:0", "p~q:1"] {
        js.call(&format!("CONSUMER.CREATE.{name}.C"), &format!("'stream_name':'{name}'"));
    }

    let ack = js.publish("p.q", "", "");
    let name = ack["stream"].as_str().unwrap();
    let message = only(js.replies(&format!("$JS.API.CONSUMER.MSG.NEXT.{name}.C"), "", ""));
    assert!(message.reply.starts_with(&format!("$JS.ACK.{name}.C.1.1.1.")), "{message:?}");

    let cases = [
        ("STREAM.INFO.p~q:1", OK),
        ("STREAM.INFO.p~q", 10059),
        ("STREAM.PURGE.p~q", 10059),
        ("STREAM.DELETE.p~q:1", 10052),
        ("CONSUMER.INFO.p~q.C", 10059),
        ("CONSUMER.NAMES.p~q", 10059),
    ];
    assert_cases(&cases, &|operation| code(&js.call(operation, "")));
    assert_eq!(code(&js.call("STREAM.MSG.DELETE.p~q", "'seq':1")), 10059);
}
