//! The defaults and the checks of a stream's configuration.

use crate::client::{Client, OK, assert_cases, assert_has, code};

const INVALID: u64 = 10052;

#[test]
fn stream_gets_defaults_and_implied_settings() {
    let js = Client::new();
    for (settings, expected) in [
        (
            "'subjects':[]",
            "'subjects':['S'],'retention':'limits','storage':'file','discard':'old','max_age':0,
             'max_msgs':-1,'max_bytes':-1,'max_consumers':-1,'max_msg_size':-1,'num_replicas':1,
             'max_msgs_per_subject':-1,'duplicate_window':120000000000",
        ),
        ("'max_age':1000000000", "'duplicate_window':1000000000"),
        ("'subjects':[],'sources':[{'name':'O'}]", "'subjects':null,'duplicate_window':0"),
        ("'metadata':{'_nats.x':'1'}", "'metadata':{'_nats.x':null,'_nats.req.level':'0'}"),
        (
            "'subject_delete_marker_ttl':1000000000",
            "'allow_msg_ttl':true,'allow_rollup_hdrs':true,'metadata':{'_nats.req.level':'1'}",
        ),
        (
            "'allow_msg_schedules':true,'deny_purge':true",
            "'allow_rollup_hdrs':true,'deny_purge':false,'metadata':{'_nats.req.level':'2'}",
        ),
        ("'allow_batched':true", "'metadata':{'_nats.req.level':'4'}"),
        ("'storage':'memory'", "'storage':'memory'"),
    ] {
        assert_has(&js.create(settings)["config"], expected);
        js.call("STREAM.DELETE.S", "");
    }
}

#[test]
fn stream_keeps_its_settings_after_a_crash() {
    let settings = "'description':'d','retention':'interest','max_consumers':2,'max_msgs':3,
        'max_bytes':4000,'max_age':5000000000,'max_msgs_per_subject':6,'max_msg_size':700,
        'discard':'new','duplicate_window':800000000,'persist_mode':'async','compression':'s2',
        'consumer_limits':{'max_ack_pending':9},'metadata':{'k':'v'},
        'subject_transform':{'src':'s.a','dest':'s.b'},'republish':{'src':'s.>','dest':'r.>'}";
    let js = Client::with_stream(settings, "").crash_and_restart();
    assert_has(&js.call("STREAM.INFO.S", "")["config"], settings);
}

#[test]
fn stream_rejects_values_out_of_range() {
    let js = Client::new();
    let limit = js.server.options.node.limits.message_limit().bytes;
    let cases = [
        ("'name':'T'", 10056),
        ("'num_replicas':1", OK),
        ("'num_replicas':2", 10074),
        ("'num_replicas':-1", INVALID),
        ("'placement':{'cluster':'any','tags':['ssd']}", OK),
        ("'placement':{'preferred':'n1'}", INVALID),
        ("'max_age':-1", INVALID),
        ("'max_age':99999999", INVALID),
        ("'max_age':100000000,'duplicate_window':100000000", OK),
        ("'max_age':100000000,'duplicate_window':100000001", INVALID),
        ("'duplicate_window':-1", INVALID),
        ("'duplicate_window':99999999", INVALID),
        ("'subject_delete_marker_ttl':999999999", INVALID),
        ("'max_msgs_per_subject':1000000", OK),
        ("'max_msgs_per_subject':1000001", INVALID),
        ("'max_msg_size':2147483647", OK),
        (&format!("'max_msg_size':{limit}"), OK),
        (&format!("'max_msg_size':{}", limit + 1), INVALID),
        (&format!("'description':'{}'", "d".repeat(4_096)), OK),
        (&format!("'description':'{}'", "d".repeat(4_097)), INVALID),
        (&format!("'metadata':{{'k':'{}'}}", "v".repeat(128 << 10)), INVALID),
    ];
    assert_cases(&cases, &|settings| js.try_stream(settings));
}

#[test]
fn stream_rejects_contradicting_settings() {
    let js = Client::new();
    let cases = [
        ("'sealed':true", INVALID),
        ("'mirror_direct':true", INVALID),
        ("'deny_purge':true,'allow_rollup_hdrs':true", INVALID),
        ("'discard_new_per_subject':true,'discard':'new'", INVALID),
        ("'discard_new_per_subject':true,'max_msgs_per_subject':1", INVALID),
        ("'persist_mode':'async','storage':'memory'", INVALID),
        ("'allow_msg_counter':true,'discard':'new'", INVALID),
        ("'allow_msg_counter':true,'allow_msg_ttl':true", INVALID),
        ("'allow_msg_counter':true,'allow_msg_schedules':true", INVALID),
        ("'allow_msg_counter':true,'retention':'interest'", INVALID),
        ("'allow_msg_counter':true,'sources':[{'name':'O'}]", INVALID),
        ("'allow_msg_schedules':true,'sources':[{'name':'O'}]", INVALID),
        ("'pedantic':true,'max_age':120000000000", OK),
        ("'pedantic':true,'max_age':119999999999", 10157),
        ("'pedantic':true,'allow_msg_schedules':true", 10157),
        ("'pedantic':true,'allow_msg_ttl':true,'subject_delete_marker_ttl':1000000000", 10157),
    ];
    assert_cases(&cases, &|settings| js.try_stream(settings));
}

#[test]
fn stream_rejects_unusable_subjects() {
    let js = Client::new();
    js.call("STREAM.CREATE.T", "'name':'T'");
    let cases = [
        ("'subjects':['T']", 10065),
        ("'subjects':['>']", INVALID),
        ("'subjects':['a..b']", INVALID),
        ("'subjects':['a','a']", INVALID),
        ("'subjects':['a.*','*.b']", INVALID),
        ("'subjects':['$JS.API.INFO']", INVALID),
        ("'subjects':['$JS.ACK.>']", INVALID),
        ("'subjects':['$SYS.a']", INVALID),
        ("'subjects':['_INBOX.>']", INVALID),
        ("'subjects':['$JS.EVENT.>']", OK),
        ("'subject_transform':{'src':'a..b','dest':'c'}", 10155),
        ("'subject_transform':{'src':'s.*','dest':'t.$2'}", 10156),
        ("'republish':{'src':'s.a','dest':'s.b'}", INVALID),
        ("'republish':{'src':'t','dest':'r'}", INVALID),
        ("'republish':{'src':'t','dest':'r'},'subject_transform':{'src':'s.a','dest':'t'}", OK),
        ("'republish':{'src':'s.a','dest':'$JS.EVENT.a'}", INVALID),
        ("'republish':{'src':'s.a','dest':'$SYS.a'}", INVALID),
    ];
    assert_cases(&cases, &|settings| js.try_stream(settings));
}

#[test]
fn update_cannot_change_permanent_settings() {
    let js = Client::new();
    for (setting, when_added, when_removed) in [
        ("'storage':'memory'", INVALID, INVALID),
        ("'persist_mode':'async'", INVALID, INVALID),
        ("'retention':'workqueue'", INVALID, INVALID),
        ("'allow_msg_counter':true", INVALID, INVALID),
        ("'deny_delete':true", OK, INVALID),
        ("'deny_purge':true", OK, INVALID),
        ("'allow_msg_ttl':true", OK, INVALID),
        ("'allow_msg_schedules':true", OK, INVALID),
        ("'retention':'interest'", OK, OK),
    ] {
        for (old, new, expected) in [("", setting, when_added), (setting, "", when_removed)] {
            js.create(old);
            assert_eq!(code(&js.update(new)), expected, "from {old:?} to {new:?}");
            js.call("STREAM.DELETE.S", "");
        }
    }
}

#[test]
fn update_rejects_limits_that_a_consumer_exceeds() {
    let js = Client::with_stream("", "");
    js.add_consumer("'max_ack_pending':5,'inactive_threshold':2000000000");
    let cases = [
        ("'max_ack_pending':4", 10069),
        ("'max_ack_pending':5", OK),
        ("'inactive_threshold':1999000000", 10069),
        ("'inactive_threshold':2000000000", OK),
    ];
    assert_cases(&cases, &|limits| code(&js.update(&format!("'consumer_limits':{{{limits}}}"))));
}
