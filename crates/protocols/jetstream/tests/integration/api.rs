//! The admission of requests, the account, domains, replicas, and the calls in flight.

use broker_api::{ClusterNode, CurrentTopology, Node, ShardId, ShardNodes, ShardReplica, Topology};
use testkit::SubmitError;

use crate::client::{Client, OK, assert_cases, assert_has, code, only, summary};

#[test]
fn response_names_its_schema() {
    let js = Client::new();
    for (operation, schema) in [
        ("INFO", "account_info"),
        ("STREAM.CREATE.S", "stream_create"),
        ("STREAM.UPDATE.S", "stream_update"),
        ("STREAM.INFO.S", "stream_info"),
        ("STREAM.NAMES", "stream_names"),
        ("STREAM.LIST", "stream_list"),
        ("STREAM.DELETE.S", "stream_delete"),
        ("STREAM.PURGE.S", "stream_purge"),
        ("STREAM.MSG.GET.S", "stream_msg_get"),
        ("STREAM.MSG.DELETE.S", "stream_msg_delete"),
        ("STREAM.SNAPSHOT.S", "stream_snapshot"),
        ("STREAM.RESTORE.S", "stream_restore"),
        ("CONSUMER.DURABLE.CREATE.S.C", "consumer_create"),
        ("CONSUMER.INFO.S.C", "consumer_info"),
        ("CONSUMER.NAMES.S", "consumer_names"),
        ("CONSUMER.LIST.S", "consumer_list"),
        ("CONSUMER.DELETE.S.C", "consumer_delete"),
        ("CONSUMER.PAUSE.S.C", "consumer_pause"),
        ("CONSUMER.UNPIN.S.C", "consumer_unpin"),
        ("CONSUMER.RESET.S.C", "consumer_reset"),
    ] {
        let expected = format!("'type':'io.nats.jetstream.api.v1.{schema}_response'");
        assert_has(&js.call(operation, ""), &expected);
    }
}

#[test]
fn request_fails_when_its_object_or_operation_is_unknown() {
    let js = Client::with_stream("", "");
    let cases = [
        ("STREAM.INFO.T", 10059),
        ("STREAM.INFO.S:0", 10059),
        ("STREAM.DELETE.T", 10059),
        ("STREAM.PURGE.T", 10059),
        ("CONSUMER.NAMES.T", 10059),
        ("CONSUMER.INFO.T.C", 10059),
        ("CONSUMER.INFO.S.C", 10014),
        ("CONSUMER.DELETE.S.C", 10014),
        ("CONSUMER.OTHER.S", 10003),
        ("OTHER", 10003),
    ];
    assert_cases(&cases, &|operation| code(&js.call(operation, "")));
}

#[test]
fn request_body_is_parsed_strictly() {
    let js = Client::new();
    let cases = [
        ("", OK),
        ("null", OK),
        (r#"{"offset":null}"#, OK),
        (r#"{"ofset":1}"#, 10025),
        ("{", 10025),
        (&" ".repeat(256 << 10), OK),
        (&" ".repeat((256 << 10) + 1), 10003),
        (&format!("[{}0]", r#"{"a":0},"#.repeat(30_000)), 10003),
    ];
    assert_cases(&cases, &|body| code(&js.publish("$JS.API.STREAM.NAMES", "", body)));
}

#[test]
fn request_fails_when_it_requires_a_higher_api_level() {
    let js = Client::new();
    assert_cases(&[("5", OK), ("6", 10185), ("x", 10185)], &|level| {
        code(&js.publish("$JS.API.INFO", &format!("Nats-Required-Api-Level: {level}"), ""))
    });
}

#[test]
fn request_is_observable_without_its_reply_subject() {
    let js = Client::new();
    let observer = js.nats.subscribe("$JS.API.>");
    js.call("STREAM.NAMES", "'offset':1");
    js.call("STREAM.TRANSFER.S.1", "");
    js.send("DIRECT.GET.S", "'seq':1");

    let observed = only(js.nats.take(observer));
    assert_has(&observed.json(), "'offset':1");
    assert_eq!(observed.reply, "");
}

#[test]
fn request_is_denied_without_a_grant() {
    let mut js = Client::with_stream("'allow_direct':true", "a");
    js.add_consumer("");
    js.log_in(&[]);

    for (operation, fields) in [
        ("STREAM.CREATE.T", "'name':'T'"),
        ("STREAM.UPDATE.S", "'name':'S'"),
        ("STREAM.PURGE.S", ""),
        ("STREAM.DELETE.S", ""),
        ("STREAM.MSG.GET.S", "'seq':1"),
        ("STREAM.MSG.DELETE.S", "'seq':1"),
        ("CONSUMER.DELETE.S.C", ""),
    ] {
        assert_has(&js.call(operation, fields), "'error':{'code':403}");
    }
    assert_eq!(only(js.pull("")).status(), Some(403));
    assert_eq!(only(js.replies("$JS.API.DIRECT.GET.S.s.a", "", "")).status(), Some(403));
}

#[test]
fn request_has_no_effect_when_its_subject_is_denied() {
    let mut js = Client::with_stream("'allow_direct':true", "a");
    js.add_consumer("");
    js.log_in(&[
        "allow all stream **",
        "allow all subject **",
        "allow all group **",
        "deny publish subject $JS/API/STREAM/PURGE/**",
        "deny publish subject $JS/API/DIRECT/**",
        "deny publish subject $JS/API/CONSUMER/MSG/**",
    ]);

    for (subject, payload) in [
        ("$JS.API.STREAM.PURGE.S", ""),
        ("$JS.API.DIRECT.GET.S.s.a", ""),
        ("$JS.ACK.S.C.1.9.9.0.0", "+NXT"),
    ] {
        assert!(js.replies(subject, "", payload).is_empty(), "{subject}");
        assert_eq!(js.nats.take_errors().len(), 1, "{subject}");
    }
    assert_eq!(js.sequences(), "1");
}

#[test]
fn request_fails_when_the_tenant_has_no_jetstream() {
    let mut js = Client::with_node(|node| node.stream_limits.disabled_tenants.push("acme".into()));
    js.server.create_tenant("acme");
    js.server.put_user("acme", "ada", &["allow all stream **"]);
    js.nats = testkit::NatsClient::log_in(&js.server, "ada");

    assert_eq!(code(&js.call("INFO", "")), 10039);
    assert_eq!(summary(&js.pull("")), "503");
}

#[test]
fn request_gets_no_response_when_its_outcome_is_unknown() {
    let js = Client::with_stream("", "a");
    js.server.engine().fail_writes(SubmitError::InDoubt);
    assert_eq!(js.received(js.send("STREAM.PURGE.S", "")), "");
}

#[test]
fn session_stops_reading_at_64_calls_in_flight() {
    let js = Client::with_stream("", "a");
    let observer = js.nats.subscribe("$JS.API.>");
    let replies = js.nats.subscribe("replies");
    js.server.engine().hold_writes();
    for _ in 0..70 {
        js.nats.publish("$JS.API.STREAM.PURGE.S", "replies", &[], b"");
    }
    assert_eq!(js.nats.take(observer).len(), 64);

    js.server.engine().release_writes();
    assert_eq!(js.nats.take(replies).len(), 70);
}

fn limit_account(node: &mut Node) {
    let limits = &mut node.stream_limits;
    limits.streams = Some(1);
    limits.consumers = Some(2);
    limits.max_pending = Some(3);
    limits.memory_bytes = Some(4_000);
    limits.memory_stream_bytes = Some(5_000);
    limits.disk_bytes = Some(6_000);
    limits.disk_stream_bytes = Some(7_000);
    limits.requires_max_bytes = true;
}

#[test]
fn account_reports_its_usage_and_limits() {
    let js = Client::with_node(limit_account);
    js.create("");
    js.create("'max_bytes':1000");
    js.add_consumer("");
    assert_has(
        &js.call("INFO", ""),
        "'streams':1,'consumers':1,'reserved_storage':1000,'reserved_memory':0,
         'api':{'level':5,'total':3,'errors':1},
         'limits':{'max_streams':1,'max_consumers':2,'max_ack_pending':3,'max_memory':4000,
           'memory_max_stream_bytes':5000,'max_storage':6000,'storage_max_stream_bytes':7000,
           'max_bytes_required':true}",
    );
}

#[test]
fn account_limits_the_size_of_a_stream() {
    let js = Client::with_node(limit_account);
    let cases = [
        ("", 10113),
        ("'max_bytes':6000", OK),
        ("'max_bytes':6001", 10047),
        ("'max_bytes':7001", 10122),
        ("'storage':'memory','max_bytes':4000", OK),
        ("'storage':'memory','max_bytes':4001", 10028),
        ("'storage':'memory','max_bytes':5001", 10122),
    ];
    assert_cases(&cases, &|settings| js.try_stream(settings));
    assert_eq!(code(&js.call("STREAM.RESTORE.S", "'config':{'name':'S'}")), 10113);

    js.create("'max_bytes':1000");
    assert_eq!(code(&js.update("'max_bytes':7001")), 10122);
}

#[test]
fn account_limits_the_number_of_streams() {
    let js = Client::with_node(|node| node.stream_limits.streams = Some(1));
    assert_eq!(code(&js.create("")), OK);
    assert_eq!(code(&js.call("STREAM.CREATE.T", "'name':'T'")), 10027);
}

#[test]
fn account_without_memory_has_no_memory_streams() {
    let js = Client::with_node(|node| node.stream_limits.memory_bytes = Some(0));
    assert_eq!(code(&js.create("'storage':'memory'")), 10028);
}

#[test]
fn domain_is_named_in_responses() {
    let js = Client::with_node(|node| node.domain = Some("hub".to_owned()));
    let advisories = js.nats.subscribe("$JS.EVENT.>");
    let batch = "Nats-Batch-Id: b, Nats-Batch-Sequence: 1, Nats-Batch-Commit: 1";
    for response in [
        js.create("'subjects':['$KV.b.>'],'allow_atomic':true"),
        only(js.nats.take(advisories)).json(),
        js.call("STREAM.LIST", "")["streams"][0].take(),
        js.publish("$JS.hub.API.INFO", "", ""),
        js.publish("$JS.hub.API.$KV.b.key", "", ""),
        js.publish("$KV.b.key", batch, ""),
    ] {
        assert_has(&response, "'domain':'hub'");
    }
    let restore = js.call("STREAM.RESTORE.T", "'config':{'name':'T'}");
    assert_has(&restore, "'deliver_subject':'$JS.hub.API.STREAM.TRANSFER.T.1'");
}

/// Reports a leader, an offline follower and a learner.
fn join_cluster(node: &mut Node) {
    let member = |id| ClusterNode {
        id,
        name: format!("n{id}"),
        is_online: id != 2,
        silent_ms: 7,
        ..Default::default()
    };
    let replica = |node| ShardReplica {
        node,
        is_voter: node != 3,
        is_in_sync: node != 2,
        is_silent: false,
        lag_entries: Some(4),
    };
    let shard =
        ShardNodes { id: ShardId::META, leader: Some(1), replicas: (1..=3).map(replica).collect() };

    node.configured_cluster_name = "east".to_owned();
    node.topology = CurrentTopology::pending();
    node.topology.set(Topology {
        nodes: (1..=3).map(member).collect(),
        shards: vec![shard],
        ..Default::default()
    });
}

#[test]
fn cluster_rejects_a_placement_that_it_cannot_provide() {
    let js = Client::with_node(join_cluster);
    let cases = [
        ("'num_replicas':3", OK),
        ("'num_replicas':4", 10005),
        ("'placement':{'cluster':'east','tags':null}", OK),
        ("'placement':{'cluster':'west'}", 10005),
        ("'placement':{'tags':['ssd']}", 10005),
    ];
    assert_cases(&cases, &|settings| js.try_stream(settings));
}

#[test]
fn cluster_lists_the_followers_that_store_an_object() {
    let js = Client::with_node(join_cluster);
    assert_has(
        &js.create(""),
        "'config':{'num_replicas':3},'cluster':{'name':'east','leader':'n1',
         'replicas':[{'name':'n2','current':false,'offline':true,'active':7000000,'lag':4}]}",
    );
    assert_has(
        &js.put_consumer("'mem_storage':true", ""),
        "'cluster':{'leader':'n1','replicas':[]}",
    );
}

#[test]
fn cluster_lists_the_mirrors_of_a_stream() {
    let js = Client::with_node(join_cluster);
    assert_has(&js.create(""), "'alternates':null");
    js.call("STREAM.CREATE.M", "'name':'M','mirror':{'name':'S'}");
    assert_has(
        &js.call("STREAM.INFO.S", ""),
        "'alternates':[{'name':'S'},{'name':'M','cluster':'east'}]",
    );
}
