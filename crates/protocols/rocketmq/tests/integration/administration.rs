//! The name server, and the configuration of topics and groups.

use rocketmq::Settings;

use crate::codes::*;
use crate::remoting_client::RemotingClient;
use crate::server::{crash, options, options_with, start, start_with};

#[test]
fn route_and_message_id_have_the_advertised_address() {
    let advertised_address = "10.0.0.1:255".to_owned();
    let (_server, client) =
        start_with(options_with(Settings { advertised_address, ..Settings::default() }));
    let broker = r#"{"cluster":"DefaultCluster","brokerName":"robustmq","brokerAddrs":{"0":"10.0.0.1:255"}}"#;
    client.call(ROUTE, "").assert_json(&format!(r#"{{"brokerDatas":[{broker}]}}"#));
    client
        .call(CLUSTER, "")
        .assert_json(&format!(r#"{{"brokerAddrTable":{{"robustmq":{broker}}}}}"#));
    assert_eq!(client.send("", "", "a").fields["msgId"], "0A000001000000FF0000000000000000");
}

#[track_caller]
fn assert_queues(client: &RemotingClient, topic: &str, count: u32) {
    let queues = format!(
        r#""brokerName":"robustmq","readQueueNums":{count},"writeQueueNums":{count},"perm":6"#
    );
    client
        .call(ROUTE, &format!("topic={topic}"))
        .assert_json(&format!(r#"{{"queueDatas":[{{{queues}}}]}}"#));
}

#[test]
fn special_names_have_a_route_without_a_topic() {
    let (_server, client) = start("");
    assert_queues(&client, "TBW102", 4);
    for name in ["DefaultCluster", "robustmq", "DefaultCluster_REPLY_TOPIC", "%RETRY%billing"] {
        assert_queues(&client, name, 1);
    }
    assert_eq!(client.call(ROUTE, "topic=new").code, TOPIC_NOT_FOUND);
    client.call(TOPICS, "").assert_json(r#"{"topicList":["orders"]}"#);
}

#[test]
fn route_shows_the_change_of_another_connection_at_once() {
    let (server, client) = start("a");
    RemotingClient::connect(&server).put_topic(3, "");
    assert_queues(&client, "orders", 3);
}

#[test]
fn first_message_creates_a_topic_with_at_least_four_queues() {
    for (default_partitions, queues) in [(1, 4), (6, 6)] {
        let mut options = options();
        options.node.default_partitions = default_partitions;
        let (_server, client) = start_with(options);
        assert_eq!(client.pull("topic=new").code, TOPIC_NOT_FOUND);
        client.send("b=new", "", "a").ok();
        assert_queues(&client, "new", queues);
    }
}

#[test]
fn only_retry_topics_are_created_when_automatic_creation_is_off() {
    let mut options = options();
    options.node.auto_create_streams = false;
    let (_server, client) = start_with(options);
    assert_eq!(client.call(ROUTE, "topic=TBW102").code, TOPIC_NOT_FOUND);
    assert_eq!(client.send("b=new", "", "a").code, TOPIC_NOT_FOUND);
    client.send("b=%RETRY%billing", "", "a").ok();
    client.pull("topic=%RETRY%other").progress();
}

#[test]
fn topic_keeps_its_settings_and_merges_its_attributes() {
    let (server, client) = start("");
    client.put_topic(2, "attributes=+a=1,+b=2");
    client.put_topic(3, "writeQueueNums=2&perm=7&order=true&topicSysFlag=1&topicFilterType=MULTI_TAG&attributes=-a,+c=3");
    client.put_topic(1, "topic=order");

    let (_server, client) = crash(server);
    let config = r#"{"topicName":"orders","readQueueNums":3,"writeQueueNums":2,"perm":7,"order":true,
        "topicSysFlag":1,"topicFilterType":"MULTI_TAG","attributes":{"a":null,"b":"2","c":"3"}}"#;
    client.call(TOPIC_CONFIG, "").assert_json(config);
    client
        .call(TOPIC_CONFIGS, "")
        .assert_json(&format!(r#"{{"topicConfigTable":{{"orders":{config}}}}}"#));
    assert_queues(&client, "order", 1);
}

#[test]
fn topic_is_not_changed_in_unsupported_ways() {
    let (_server, client) = start("");
    for (fields, code) in [
        ("attributes=+cleanup.policy=DELETE,+reserve.time=-1", SUCCESS),
        ("readQueueNums=1&writeQueueNums=1", SYSTEM_ERROR),
        ("writeQueueNums=0", NOT_SUPPORTED),
        ("writeQueueNums=3", NOT_SUPPORTED),
        ("attributes=+cleanup.policy=COMPACTION", NOT_SUPPORTED),
        ("attributes=+reserve.time=72", NOT_SUPPORTED),
        (&format!("topic=a&attributes=+a={}", "b".repeat(1001)), SUCCESS),
        (&format!("topic=a&attributes=+a={}", "b".repeat(1002)), SYSTEM_ERROR),
    ] {
        let response =
            client.call(PUT_TOPIC, &format!("readQueueNums=2&writeQueueNums=2&{fields}"));
        assert_eq!(response.code, code, "{fields:.50}");
    }
    assert_queues(&client, "orders", 2);
}

#[test]
fn permission_of_a_topic_applies_to_sends_and_to_both_kinds_of_reads() {
    for (bits, write, read) in [(4, NO_PERMISSION, SUCCESS), (2, SUCCESS, NO_PERMISSION)] {
        let (_server, client) = start("a");
        client.put_topic(1, &format!("perm={bits}"));
        assert_eq!(client.send("", "", "b").code, write);
        assert_eq!([client.pull("").code, client.pop("").code], [read, read]);
        assert_eq!(client.call(TOPIC_CONFIG, "").json()["perm"], bits);
    }
}

#[test]
fn deleted_topic_loses_its_settings_and_offsets() {
    let (server, client) = start("a");
    client.commit(1);
    client.send("b=kept", "", "a").ok();
    client.call(COMMIT, "topic=kept&commitOffset=1").ok();
    client.put_topic(1, "perm=4");
    client.pull("").ok();
    for _ in 0..2 {
        client.call(DELETE_TOPIC, "").ok();
    }
    client.fill("b");
    assert_eq!(client.position(), None);

    let (_server, client) = crash(server);
    client.fill("c");
    assert_eq!(client.pull("").bodies(), "bc");
    client.call(TOPICS_OF_GROUP, "").assert_json(r#"{"topicList":["kept"]}"#);
}

#[test]
fn order_setting_follows_from_the_topic() {
    let (_server, client) = start("");
    let call =
        |code, more| client.call(code, &format!("namespace=ORDER_TOPIC_CONFIG&key=orders&{more}"));
    assert_eq!(
        [call(GET_SETTING, "").code, call(DELETE_SETTING, "").code],
        [QUERY_NOT_FOUND, SUCCESS]
    );

    client.put_topic(3, "writeQueueNums=2&order=true");
    assert_eq!(call(GET_SETTING, "").fields["value"], "robustmq:2");
    call(PUT_SETTING, "value=robustmq:2;").ok();
    for (code, more) in
        [(PUT_SETTING, "value=robustmq:3"), (DELETE_SETTING, ""), (GET_SETTING, "namespace=a")]
    {
        assert_eq!(call(code, more).code, NOT_SUPPORTED);
    }
}

#[test]
fn list_of_topics_has_a_retry_topic_for_each_group() {
    let (_server, client) = start("");
    client.commit(0);
    client.put_topic(1, "topic=%SUBJECT%a%b");
    let all = r#"{"topicList":["%RETRY%billing","%SUBJECT%a%b","orders"]}"#;
    client.call(TOPICS, "").assert_json(all);
    client.call(TOPICS_OF_CLUSTER, "cluster=DefaultCluster").assert_json(all);
    client.call(TOPICS_OF_CLUSTER, "cluster=other").assert_json(r#"{"topicList":[]}"#);
}

#[test]
fn broker_config_has_the_limits_of_the_server() {
    let (_server, client) = start("");
    let config = client.call(BROKER_CONFIG, "");
    for line in ["defaultTopicQueueNums=4", "maxMessageSize=4194304", "timerMaxDelaySec=259200"] {
        assert!(config.text().lines().any(|own| own == line), "{line}");
    }
}

#[test]
fn new_group_has_the_settings_of_apache_rocketmq() {
    let (_server, client) = start("");
    assert_eq!(client.call(GROUP_CONFIG, "").code, GROUP_NOT_FOUND);
    client.join("a", "*");
    client.call(GROUP_CONFIG, "").assert_json(
        r#"{"consumeMessageOrderly":false,"retryMaxTimes":16,
        "groupRetryPolicy":{"customizedRetryPolicy":{"next":[1000,5000,10000,30000,60000,120000,
        180000,240000,300000,360000,420000,480000,540000,600000,1200000,1800000,3600000,7200000]}}}"#,
    );
}

#[test]
fn group_keeps_its_settings_when_it_is_used_and_after_a_crash() {
    let (server, client) = start("");
    let settings = r#""consumeMessageOrderly":true,"retryMaxTimes":3,"retryQueueNums":2,
        "groupRetryPolicy":{"customizedRetryPolicy":{"next":[1,2]}}"#;
    client.put_group(r#""attributes":{"+a":"1"}"#).ok();
    client.put_group(settings).ok();
    client.commit(0);

    let (_server, client) = crash(server);
    let config = format!(r#"{{{settings},"attributes":{{"a":"1"}},"skippedDelays":null}}"#);
    client
        .call(GROUP_CONFIGS, "")
        .assert_json(&format!(r#"{{"subscriptionGroupTable":{{"billing":{config}}}}}"#));
}

#[test]
fn group_settings_are_accepted_up_to_each_limit() {
    let (_server, client) = start("");
    let delays = |next: &[u64]| {
        format!(r#""groupRetryPolicy":{{"customizedRetryPolicy":{{"next":{next:?}}}}}"#)
    };
    for (settings, code) in [
        (r#""retryMaxTimes":1000"#, SUCCESS),
        (r#""retryMaxTimes":1001"#, SYSTEM_ERROR),
        (&delays(&[43_200_000; 66]), SUCCESS),
        (&delays(&[1, 1, 1, 43_200_001]), SYSTEM_ERROR),
        (&delays(&[1; 67]), SYSTEM_ERROR),
        (&delays(&[]), SYSTEM_ERROR),
        (r#""consumeEnable":false"#, NOT_SUPPORTED),
        (r#""groupRetryPolicy":{"type":"EXPONENTIAL"}"#, NOT_SUPPORTED),
    ] {
        assert_eq!(client.put_group(settings).code, code, "{settings}");
    }
}

#[test]
fn group_without_members_is_deleted_with_all_its_positions() {
    let (server, client) = start("a");
    client.put_topic(5, "");
    client.send("e=4", "", "e").ok();
    client.pop("queueId=4").ok();
    client.commit(1);
    client.call(COMMIT, "consumerGroup=billing2&commitOffset=1").ok();
    client.join("a", "*");
    let delete = || client.call(DELETE_GROUP, "groupName=billing").code;
    assert_eq!(delete(), SYSTEM_ERROR);
    client.call(UNREGISTER, "clientID=a").ok();
    assert_eq!([delete(), delete()], [SUCCESS; 2]);

    let (_server, client) = crash(server);
    assert_eq!(client.call(GROUP_CONFIG, "").code, GROUP_NOT_FOUND);
    for queue in 0..5 {
        assert_eq!(
            client.call(GET_OFFSET, &format!("queueId={queue}&setZeroIfNotFound=false")).code,
            QUERY_NOT_FOUND
        );
    }
    assert_eq!(client.call(GET_OFFSET, "consumerGroup=billing2").number("offset"), 1);
}
