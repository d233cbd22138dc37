//! The members of groups, their assignments and their locks.

use rocketmq_codec::grpc::*;
use rocketmq_codec::remoting::{Command, RESPONSE};
use testkit::{SubmitError, run_until_idle};

use crate::codes::*;
use crate::grpc_client::{GrpcClient, millis, resource};
use crate::remoting_client::{Frame, RemotingClient, command, encode};
use crate::server::{crash, pass_ms, start};

#[test]
fn members_are_told_when_a_classic_member_joins_or_leaves() {
    let (server, first) = start("");
    let check = |changes, ids| {
        assert_eq!(first.callbacks(MEMBERS_CHANGED).len(), changes, "{ids}");
        first.call(MEMBERS, "").assert_json(&format!(r#"{{"consumerIdList":[{ids}]}}"#));
    };
    first.join("a", "*");
    assert_eq!(first.callbacks(MEMBERS_CHANGED)[0].fields["consumerGroup"], "billing");

    first.join("a", "*");
    let grpc = GrpcClient::connect(&server);
    grpc.code("Heartbeat", &HeartbeatRequest { group: resource("billing"), client_type: 2 });
    check(0, r#""a""#);

    let second = RemotingClient::connect(&server);
    second.join("b", "*");
    second.join("c", "*");
    check(2, r#""a","b","c""#);
    second.call(UNREGISTER, "clientID=b").ok();
    check(1, r#""a","c""#);

    drop(second);
    drop(grpc);
    run_until_idle();
    check(1, r#""a""#);
}

#[test]
fn heartbeat_has_limits_on_its_client_id_and_its_filters() {
    let (_server, client) = start("");
    for (id, filter, code) in [
        (0, 1, SYSTEM_ERROR),
        (256, 1, SYSTEM_ERROR),
        (255, 1, SUCCESS),
        (1, 262_145, INVALID_FILTER),
    ] {
        let subscription = format!(r#""topic":"orders","subString":"{}""#, "a".repeat(filter));
        assert_eq!(client.subscribe(&"a".repeat(id), &subscription).code, code);
    }
}

#[test]
fn invalid_group_of_a_heartbeat_does_not_keep_the_others_from_joining() {
    let (_server, client) = start("");
    let body = r#""clientID":"a","consumerDataSet":[{"groupName":"a b"},{"groupName":"billing"}]"#;
    assert_eq!(client.post(HEARTBEAT, body).code, SYSTEM_ERROR);
    client.call(MEMBERS, "").assert_json(r#"{"consumerIdList":["a"]}"#);
}

#[test]
fn heartbeat_creates_only_the_topic_of_a_subject() {
    let (_server, client) = start("");
    for (topic, code) in [("%SUBJECT%a%b", SUCCESS), ("plain", TOPIC_NOT_FOUND)] {
        client.subscribe("a", &format!(r#""topic":"{topic}""#)).ok();
        assert_eq!(client.call(ROUTE, &format!("topic={topic}")).code, code);
    }
}

#[test]
fn heartbeats_register_at_most_100_producer_groups() {
    let (_server, client) = start("");
    let producers = |group| client.call(PRODUCERS, &format!("producerGroup={group}"));
    (1..=101).for_each(|group| client.announce_producer(&group.to_string()));
    producers(1).assert_json(r#"{"connectionSet":[{"clientId":"p"}]}"#);
    assert_eq!([producers(100).code, producers(101).code], [SUCCESS, SYSTEM_ERROR]);

    client.call(UNREGISTER, "clientID=p&producerGroup=1").ok();
    client.announce_producer("101");
    assert_eq!([producers(1).code, producers(101).code], [SYSTEM_ERROR, SUCCESS]);
}

#[test]
fn classic_consumer_is_described() {
    let (_server, client) = start("");
    client.join("a", "paid");
    client.call(CONSUMERS, "").assert_json(
        r#"{"connectionSet":[{"clientId":"a","language":"JAVA","version":453}],
        "subscriptionTable":{"orders":{"subString":"paid","expressionType":"TAG"}},
        "consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING",
        "consumeFromWhere":"CONSUME_FROM_FIRST_OFFSET"}"#,
    );
}

fn consumer_settings() -> Settings {
    let expression = Some(FilterExpression { kind: 2, expression: "a = 1".to_owned() });
    let subscriptions = vec![SubscriptionEntry { topic: resource("orders"), expression }];
    let subscription =
        Subscription { group: resource("billing"), subscriptions, ..Default::default() };
    Settings { subscription: Some(subscription), ..Default::default() }
}

#[test]
fn grpc_consumer_is_described_until_it_terminates() {
    let (server, admin) = start("");
    let mut client = GrpcClient::connect(&server);
    client.headers.insert("x-mq-language", "GOLANG".to_owned());
    let heartbeat = HeartbeatRequest { group: resource("billing"), client_type: 2 };
    client.code("Heartbeat", &heartbeat);
    admin.call(CONSUMERS, "").assert_json(r#"{"connectionSet":[{"clientId":"grpc"}]}"#);

    client.telemetry(consumer_settings());
    client.code("Heartbeat", &heartbeat);
    admin.call(CONSUMERS, "").assert_json(
        r#"{"connectionSet":[{"clientId":"grpc","language":"GO"}],"consumeType":"CONSUME_POP",
        "subscriptionTable":{"orders":{"subString":"a = 1","expressionType":"SQL92"}}}"#,
    );

    client.code(
        "NotifyClientTermination",
        &NotifyClientTerminationRequest { group: resource("billing") },
    );
    assert_eq!(admin.call(CONSUMERS, "").code, NOT_ONLINE);
}

#[test]
fn grpc_consumer_gets_the_settings_of_its_group() {
    let (server, admin) = start("");
    admin.put_group(r#""consumeMessageOrderly":true,"retryMaxTimes":2"#).ok();
    admin.put_group(r#""groupRetryPolicy":{"customizedRetryPolicy":{"next":[1,2,3,4]}}"#).ok();

    let (_, settings) = GrpcClient::connect(&server).telemetry(consumer_settings());
    let Subscription { fifo, receive_batch_size, long_polling_timeout, .. } =
        settings.subscription.unwrap();
    assert_eq!(
        (fifo, receive_batch_size, long_polling_timeout),
        (Some(true), Some(32), millis(20_000))
    );
    let policy = settings.backoff_policy.unwrap();
    assert_eq!(policy.max_attempts, 3);
    assert_eq!(policy.customized_backoff.unwrap().next, [3, 4].map(Duration::from_ms));
}

fn assign(client: &RemotingClient, id: &str, more: &str) -> Frame {
    client.post(
        ASSIGN,
        &format!(r#""topic":"orders","consumerGroup":"billing","clientId":"{id}"{more}"#),
    )
}

#[track_caller]
fn assert_assigned(response: Frame, mode: &str, queues: &[i32]) {
    let entry = |queue| format!(r#"{{"mode":"{mode}","messageQueue":{{"queueId":{queue}}}}}"#);
    let entries: Vec<_> = queues.iter().map(entry).collect();
    response.assert_json(&format!(r#"{{"messageQueueAssignments":[{}]}}"#, entries.join(",")));
}

#[test]
fn server_divides_the_queues_by_the_strategy_of_the_member() {
    let (_server, client) = start("");
    client.put_topic(5, "");
    ["a", "b", "c"].iter().for_each(|id| client.join(id, "*"));
    for (id, more, queues) in [
        ("a", "", &[0, 1][..]),
        ("b", r#","strategyName":"AVG""#, &[2, 3]),
        ("c", "", &[4]),
        ("b", r#","strategyName":"AVG_BY_CIRCLE""#, &[1, 4]),
        ("b", r#","messageModel":"BROADCASTING""#, &[0, 1, 2, 3, 4]),
    ] {
        assert_assigned(assign(&client, id, more), "PULL", queues);
    }
    assert_eq!(assign(&client, "a", r#","strategyName":"OTHER""#).code, NOT_SUPPORTED);
    assert_eq!(assign(&client, "unknown", "").text(), "{}");
}

#[test]
fn mode_of_a_group_decides_between_pop_and_pulls() {
    let (_server, client) = start("");
    client.join("a", "*");
    let set = |topic, mode| {
        client.post(
            SET_MODE,
            &format!(r#""topic":"{topic}","consumerGroup":"billing","mode":"{mode}""#),
        )
    };
    for (mode, queue) in [("POP", -1), ("PULL", 0)] {
        set("orders", mode).ok();
        assert_assigned(assign(&client, "a", ""), mode, &[queue]);
    }
    assert_eq!(set("%RETRY%billing", "POP").code, SYSTEM_ERROR);
}

/// Sends a request for the only queue, and for one that does not exist.
fn for_queue(client: &RemotingClient, code: i32, id: &str) -> Frame {
    let queue = |id| format!(r#"{{"topic":"orders","brokerName":"robustmq","queueId":{id}}}"#);
    let queues = [queue(0), queue(1)].join(",");
    client
        .post(code, &format!(r#""consumerGroup":"billing","clientId":"{id}","mqSet":[{queues}]"#))
        .ok()
}

fn locks(client: &RemotingClient, id: &str) -> usize {
    for_queue(client, LOCK, id).json()["lockOKMQSet"].as_array().unwrap().len()
}

#[test]
fn lock_lasts_a_minute_from_its_renewal_also_through_a_crash() {
    let (server, client) = start("");
    assert_eq!(locks(&client, "a"), 1);
    pass_ms(20_000);
    assert_eq!(locks(&client, "a"), 1);

    let (_server, client) = crash(server);
    pass_ms(59_999);
    assert_eq!(locks(&client, "b"), 0);
    pass_ms(1);
    assert_eq!(locks(&client, "b"), 1);
}

#[test]
fn lock_is_released_only_by_its_holder() {
    let (server, client) = start("");
    locks(&client, "a");
    for_queue(&client, UNLOCK, "b");
    assert_eq!(locks(&client, "b"), 0);
    for_queue(&client, UNLOCK, "a");
    assert_eq!(locks(&client, "b"), 1);

    for_queue(&client, UNLOCK, "b");
    let (_server, client) = crash(server);
    assert_eq!(locks(&client, "c"), 1);
}

#[test]
fn lock_works_on_a_full_disk() {
    let (server, client) = start("");
    server.engine().fail_writes(SubmitError::Full);
    assert_eq!([locks(&client, "a"), locks(&client, "b")], [1, 0]);
}

#[test]
fn member_answers_a_question_without_seeing_its_signature() {
    let (server, admin) = start("");
    let member = RemotingClient::connect(&server);
    member.join("a", "*");
    assert_eq!(admin.call(CONSUMER_STATE, "clientId=b").code, SYSTEM_ERROR);

    let number =
        admin.start(command(CONSUMER_STATE, "clientId=a&Signature=secret&jstackEnable=true", b""));
    let question = member.callbacks(CONSUMER_STATE).pop().unwrap();
    assert_eq!(question.fields.values().collect::<Vec<_>>(), ["a", "billing", "true"]);
    let answer =
        Command { opaque: question.opaque, flag: RESPONSE, ..command(SUCCESS, "", b"state") };
    member.connection.send(encode(&answer));
    assert_eq!(admin.response(number).unwrap().text(), "state");
}

#[test]
fn question_times_out_after_ten_seconds() {
    let (_server, client) = start("");
    client.join("a", "*");
    let number = client.start(command(CONSUMER_STATE, "clientId=a", b""));
    pass_ms(9_999);
    assert!(client.response(number).is_none());
    pass_ms(3);
    assert_eq!(client.response(number).unwrap().code, CONSUMER_TIMEOUT);
}
