//! The defaults and the checks of a consumer's configuration.

use crate::client::{Client, OK, SECOND, assert_cases, assert_has, code, object, only, summary};

/// Creates the consumer and deletes it again. Returns the error code of the creation.
fn try_consumer(js: &Client, settings: &str) -> u64 {
    let response = js.put_consumer(settings, "");
    js.call("CONSUMER.DELETE.S.C", "");
    code(&response)
}

#[test]
fn consumer_gets_defaults_and_implied_settings() {
    let js = Client::with_stream("", "");
    for (settings, expected) in [
        (
            "'backoff':null,'metadata':{'k':'v','_nats.x':'1'}",
            "'name':'C','deliver_policy':'all','ack_wait':30000000000,'max_deliver':-1,
             'max_ack_pending':1000,'max_waiting':512,'inactive_threshold':null,
             'metadata':{'k':'v','_nats.x':null,'_nats.req.level':'0'}",
        ),
        ("'durable_name':''", "'inactive_threshold':5000000000"),
        ("'ack_policy':'none'", "'ack_wait':null,'max_ack_pending':null"),
        ("'backoff':[7,8],'ack_wait':9", "'ack_wait':7"),
        ("'max_ack_pending':-5,'max_batch':-1", "'max_ack_pending':-1,'max_batch':null"),
        (
            "'priority_policy':'pinned_client','priority_groups':['g']",
            "'priority_timeout':120000000000,'metadata':{'_nats.req.level':'1'}",
        ),
        (
            "'deliver_subject':'d','ack_policy':'flow_control'",
            "'flow_control':true,'idle_heartbeat':1000000000,'ack_wait':null,'max_waiting':null",
        ),
    ] {
        assert_has(&js.put_consumer(settings, "")["config"], expected);
        js.call("CONSUMER.DELETE.S.C", "");
    }
}

#[test]
fn pull_consumer_rejects_invalid_settings() {
    let js = Client::with_stream("", "");
    let cases = [
        ("'num_replicas':1", OK),
        ("'num_replicas':2", 10126),
        ("'num_replicas':-1", 10133),
        ("'ack_wait':-1", 10183),
        ("'backoff':[1,-1]", 10184),
        ("'backoff':[1,2],'max_deliver':2", OK),
        ("'backoff':[1,2],'max_deliver':1", 10116),
        ("'filter_subject':'s.a','filter_subjects':['s.b']", 10136),
        ("'filter_subject':'s..a'", 10052),
        ("'filter_subjects':['']", 10139),
        ("'filter_subjects':['s.*','s.a']", 10138),
        ("'filter_subjects':['s.a','s.b','*.a']", 10138),
        ("'rate_limit_bps':1", 10086),
        ("'idle_heartbeat':1", 10088),
        ("'flow_control':true", 10089),
        ("'direct':true", 10090),
        ("'ack_policy':'flow_control'", 10218),
        ("'max_expires':999999", 10115),
        ("'max_expires':1000000", OK),
        ("'sample_freq':'often'", 10095),
        ("'opt_start_seq':1", 10094),
        ("'deliver_policy':'new','opt_start_time':'2027-01-01T00:00:00Z'", 10094),
        ("'deliver_policy':'by_start_sequence'", 10094),
        ("'deliver_policy':'by_start_time'", 10094),
        ("'deliver_policy':'last_per_subject'", 10094),
        ("'priority_policy':'overflow'", 10159),
        ("'priority_groups':['g']", 10196),
        ("'priority_timeout':1", 10197),
        ("'priority_policy':'overflow','priority_groups':['']", 10161),
        ("'priority_policy':'overflow','priority_groups':['a.b']", 10162),
        ("'priority_policy':'overflow','priority_groups':['-_/=567890123456']", OK),
        ("'priority_policy':'overflow','priority_groups':['12345678901234567']", 10162),
        (&format!("'description':'{}'", "d".repeat(4_096)), OK),
        (&format!("'description':'{}'", "d".repeat(4_097)), 10107),
        (&format!("'metadata':{{'k':'{}'}}", "v".repeat(128 << 10)), 10135),
    ];
    assert_cases(&cases, &|settings| try_consumer(&js, settings));
}

#[test]
fn push_consumer_rejects_invalid_settings() {
    let js = Client::with_stream("", "");
    let cases = [
        ("'deliver_subject':'d.*'", 10079),
        ("'deliver_subject':'d..e'", 10112),
        ("'deliver_subject':'s.a'", 10081),
        ("'max_waiting':1", 10080),
        ("'ack_policy':'none','max_ack_pending':1", 10082),
        ("'idle_heartbeat':99999999", 10083),
        ("'idle_heartbeat':100000000", OK),
        ("'flow_control':true", 10108),
        ("'direct':true", 10091),
        ("'priority_policy':'overflow'", 10178),
        ("'ack_policy':'flow_control','max_ack_pending':-1", 10220),
        ("'ack_policy':'flow_control','ack_wait':1", 10221),
        ("'ack_policy':'flow_control','max_deliver':1", 10222),
    ];
    assert_cases(&cases, &|settings| {
        try_consumer(&js, &format!("'deliver_subject':'d',{settings}"))
    });
}

#[test]
fn create_checks_the_names_and_the_filter_in_its_subject() {
    let js = Client::with_stream("", "");
    for (subject, config, expected) in [
        ("CREATE.T", "", 10056),
        ("CREATE.S", "'durable_name':'C'", 10020),
        ("CREATE.S", "'name':'a.b'", 10103),
        ("CREATE.S", "'name':'a/b'", 10127),
        ("CREATE.S", &format!("'name':'{}'", "n".repeat(255)), OK),
        ("CREATE.S", &format!("'name':'{}'", "n".repeat(256)), 10102),
        ("CREATE.S.C", "'durable_name':'D'", 10017),
        ("CREATE.S.C.s.a", "'filter_subject':'s.a'", OK),
        ("CREATE.S.C.s.a", "'filter_subject':'s.b'", 10131),
        ("CREATE.S.C.s.a", "", 10131),
        ("CREATE.S.C.s.a", "'filter_subjects':['s.a']", 10137),
        ("DURABLE.CREATE.S.D", "", 10018),
        ("DURABLE.CREATE.S.D", "'durable_name':'D'", OK),
    ] {
        let request = format!("'stream_name':'S','config':{{{config}}}");
        assert_eq!(
            code(&js.call(&format!("CONSUMER.{subject}"), &request)),
            expected,
            "{subject} {config}"
        );
    }
}

#[test]
fn create_follows_its_action() {
    let js = Client::with_stream("", "");
    for (settings, options, expected) in [
        ("", "'action':'update'", 10149),
        ("", "'action':'create'", OK),
        ("", "'action':'create','pedantic':true", OK),
        ("'max_deliver':2", "'action':'create'", 10148),
        ("'max_deliver':2", "'action':'update'", OK),
        ("'max_deliver':3", "", OK),
        ("'max_deliver':-2", "'pedantic':true", 10157),
        ("'ack_policy':'all'", "", 10012),
    ] {
        assert_eq!(code(&js.put_consumer(settings, options)), expected, "{settings} {options}");
    }
}

#[test]
fn consumer_keeps_to_the_limits_of_its_stream() {
    let limits = "'max_ack_pending':5,'inactive_threshold':2000000000";
    let js = Client::with_node(|node| node.stream_limits.max_pending = Some(9));
    js.create(&format!("'max_consumers':1,'consumer_limits':{{{limits}}}"));
    let cases = [
        ("'max_ack_pending':6", 10121),
        ("'max_ack_pending':-1", 10121),
        ("'inactive_threshold':2000000001", 10153),
    ];
    assert_cases(&cases, &|settings| try_consumer(&js, settings));

    assert_has(&js.put_consumer("", "")["config"], limits);
    assert_eq!(code(&js.call("CONSUMER.CREATE.S", "'stream_name':'S'")), 10026);
}

#[test]
fn consumer_keeps_to_the_limits_of_the_server() {
    let js = Client::with_node(|node| {
        node.stream_limits.max_pending = Some(5);
        node.stream_limits.max_pull_records = Some(7);
    });
    js.create("");
    let cases = [("'max_ack_pending':6", 10121), ("'max_batch':7", OK), ("'max_batch':8", 10125)];
    assert_cases(&cases, &|settings| try_consumer(&js, settings));
    assert_has(&js.put_consumer("", "")["config"], "'max_ack_pending':5,'max_batch':7");
}

#[test]
fn work_queue_has_one_acknowledging_consumer_per_subject() {
    let js = Client::with_stream("'retention':'workqueue'", "");
    js.call(
        "CONSUMER.CREATE.S",
        "'stream_name':'S','config':{'ack_policy':'explicit','filter_subject':'s.a'}",
    );
    let cases = [
        ("", 10099),
        ("'filter_subject':'s.*'", 10100),
        ("'filter_subject':'s.b'", OK),
        ("'filter_subject':'s.b','ack_policy':'none'", 10084),
        ("'filter_subject':'s.b','ack_policy':'none','deliver_subject':'d'", 10098),
        ("'filter_subject':'s.b','deliver_policy':'new'", 10101),
    ];
    assert_cases(&cases, &|settings| try_consumer(&js, settings));
}

/// The request with which nats-server creates the consumer of a mirror.
const SOURCING: &str = "'stream_name':'S','config':{'direct':true,'sourcing':true,
    'deliver_subject':'d','deliver_policy':'by_start_sequence','opt_start_seq':2}";

#[test]
fn sourcing_consumer_gets_a_new_name_each_time() {
    let js = Client::with_stream("", "");
    let first = js.call("CONSUMER.CREATE.S.C", SOURCING);
    assert!(first["name"].as_str().unwrap().starts_with("C-"));
    assert_ne!(js.call("CONSUMER.CREATE.S.C", SOURCING)["name"], first["name"]);
}

#[test]
fn sourcing_consumer_of_a_work_queue_restarts_after_the_stored_messages() {
    let js = Client::with_stream("'retention':'workqueue'", "aaa");
    let deliveries = js.nats.subscribe("d");
    assert_has(&js.call("CONSUMER.CREATE.S.C", SOURCING), "'config':{'durable_name':'C'}");
    assert!(js.received(deliveries).starts_with("1, 2, 3"));

    js.nats.publish("$JS.FC.S.C.1", "", &[("Nats-Last-Stream", "2")], b"");
    assert_has(&js.call("CONSUMER.CREATE.S.C", SOURCING), "'reset_seq':3");
    assert_eq!(summary(&js.nats.take(deliveries)[..1]), "3");
}

#[test]
fn sourcing_consumer_fails_when_the_stream_was_created_again() {
    let js = Client::with_stream("", "");
    let create = |identity: &str| {
        let header = format!("Nats-Stream-Identity: {identity}");
        only(js.replies("$JS.API.CONSUMER.CREATE.S.C", &header, &object(SOURCING).to_string()))
    };
    let first = create("");
    let identity = first.header("Nats-Stream-Identity").unwrap();
    assert_eq!(code(&create(identity).json()), OK);

    js.call("STREAM.DELETE.S", "");
    testkit::jump(SECOND);
    js.create("");
    assert_eq!(code(&create(identity).json()), 10225);
}
