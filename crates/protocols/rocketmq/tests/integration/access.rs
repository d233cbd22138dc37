//! Signatures and permissions.

use rocketmq_codec::grpc::QueryAssignmentRequest;

use crate::codes::*;
use crate::grpc_client::{GrpcClient, START_TIME, endpoints, message, receive_request, resource};
use crate::remoting_client::{RemotingClient, command};
use crate::server::{ALL_GRANTS, declare_stream, put_user, start};

const CONSUMER: [&str; 2] = ["allow consume subject orders", "allow consume group billing"];

/// Returns the response code of a request that has valid fields for every request code.
fn attempt(client: &RemotingClient, code: i32) -> i32 {
    let fields = "producerGroup=billing&srcGroup=billing&destGroup=billing&groupName=billing&\
        originTopic=orders&offset=0&queueOffset=0&commitOffset=0&sysFlag=0&delayLevel=0&\
        beginTimestamp=0&endTimestamp=9000000000000&maxNum=1&maxMsgNums=1&invisibleTime=1&\
        readQueueNums=1&writeQueueNums=1&perm=4&extraInfo=0 9000000000000 1";
    let body = br#"{"topic":"orders","consumerGroup":"billing","groupName":"billing","mqSet":[],
        "clientId":"a","clientID":"a","consumerDataSet":[{"groupName":"billing"}]}"#;
    client.request(command(code, fields, body)).code
}

#[track_caller]
fn assert_denied(client: &RemotingClient, codes: &[i32]) {
    for &code in codes {
        assert_eq!(attempt(client, code), NO_PERMISSION, "request {code}");
    }
}

#[test]
fn every_signature_is_verified_and_ten_failures_end_the_connection() {
    let (server, _) = start("");
    let mut client = RemotingClient::log_in(&server, "ada", &ALL_GRANTS);
    client.fill("a");

    client.key = None;
    for _ in 0..10 {
        assert!(!client.connection.is_closed());
        assert_eq!(client.call(ROUTE, "AccessKey=ada&Signature=AAAA").code, NO_PERMISSION);
    }
    assert!(client.connection.is_closed());
}

#[test]
fn connection_keeps_its_first_credentials() {
    let (server, _) = start("");
    put_user(&server, "ada", &ALL_GRANTS);
    put_user(&server, "bob", &ALL_GRANTS);
    for (first, second) in [(Some("ada"), Some("bob")), (Some("ada"), None), (None, Some("ada"))] {
        let mut client = RemotingClient::connect(&server);
        client.key = first;
        client.call(ROUTE, "").ok();
        client.key = second;
        assert_eq!(client.call(ROUTE, "").code, NO_PERMISSION);
    }
}

#[test]
fn grpc_signature_needs_a_time_within_15_hours() {
    let (server, _) = start("");
    put_user(&server, "ada", &ALL_GRANTS);
    let mut client = GrpcClient::connect(&server);
    for (time, code) in [
        ("20270114T165959Z", status::UNAUTHORIZED),
        ("20270114T170000Z", status::OK),
        ("20270115T230000Z", status::OK),
        ("20270115T230001Z", status::UNAUTHORIZED),
        ("2027-01-15T16:00:00.123+08:00", status::OK),
        ("20270115T080000Zada", status::UNAUTHORIZED),
        (&format!("{START_TIME:0<41}"), status::UNAUTHORIZED),
    ] {
        client.sign("ada", time);
        assert_eq!(client.code("Heartbeat", &()), code, "{time}");
    }
}

#[test]
fn grpc_signature_is_valid_only_for_its_time() {
    let (server, _) = start("");
    put_user(&server, "ada", &ALL_GRANTS);
    let mut client = GrpcClient::connect(&server);
    client.sign("ada", START_TIME);
    assert_eq!(client.code("Heartbeat", &()), status::OK);

    client.headers.insert("x-mq-date-time", "20270115T080001Z".to_owned());
    for _ in 0..2 {
        assert_eq!(client.code("Heartbeat", &()), status::UNAUTHORIZED);
    }
}

#[test]
fn requests_for_a_group_need_a_grant_for_it() {
    let (server, admin) = start("a");
    admin.pop("").ok();
    let client = RemotingClient::log_in(&server, "eve", &ALL_GRANTS[..2]);
    assert_denied(&client, &[PULL, POP, ACK, POSTPONE, COMMIT, GET_OFFSET, SEND_BACK]);
    assert_denied(&client, &[HEARTBEAT, MEMBERS, LOCK, UNLOCK, ASSIGN, RESET, CLONE]);
    assert_denied(&client, &[CONSUMERS, PRODUCERS, CONSUMER_STATE, GROUP_CONFIG, GROUP_CONFIGS]);
    assert_denied(&client, &[GROUP_STATS, ALL_GROUP_STATS, GROUPS_OF_TOPIC, TOPICS_OF_GROUP]);
    client.call(TOPICS, "").assert_json(r#"{"topicList":["orders"]}"#);
    assert_eq!(client.send("b=%RETRY%billing", "", "a").code, NO_PERMISSION);

    let mut grpc = GrpcClient::connect(&server);
    grpc.sign("eve", START_TIME);
    let assignment = QueryAssignmentRequest {
        topic: resource("orders"),
        group: resource("billing"),
        endpoints: endpoints(),
    };
    assert_eq!(grpc.code("QueryAssignment", &assignment), status::FORBIDDEN);
    assert_eq!(grpc.code("ReceiveMessage", &receive_request()), status::FORBIDDEN);
    assert_eq!(grpc.dead_letter("0-0-0".to_owned()), status::FORBIDDEN);
    assert_eq!(admin.call(ROUTE, "topic=%DLQ%billing").code, TOPIC_NOT_FOUND);
}

#[test]
fn producer_can_neither_read_nor_change_its_topic() {
    let (server, admin) = start("");
    let grants =
        ["allow publish subject orders", "allow create stream orders", "allow all group **"];
    let client = RemotingClient::log_in(&server, "eve", &grants);
    client.fill("a");
    client.put_topic(1, "");

    assert_denied(
        &client,
        &[PULL, POP, QUERY, VIEW, COMMIT, RESET, SEND_BACK, PUT_TOPIC, DELETE_TOPIC],
    );
    admin.call(TOPICS_OF_GROUP, "").assert_json(r#"{"topicList":[]}"#);
}

#[test]
fn consumer_can_neither_send_nor_change_its_group() {
    let (server, _) = start("a");
    let client = RemotingClient::log_in(&server, "ada", &CONSUMER);
    for code in [HEARTBEAT, PULL, POP, COMMIT, RESET] {
        assert_eq!(attempt(&client, code), SUCCESS, "request {code}");
    }
    assert_denied(&client, &[SEND, PUT_GROUP, SET_MODE, DELETE_GROUP]);
    for properties in ["DELAY=1", "TRAN_MSG=true&PGROUP=shop", "CORRELATION_ID=1&REPLY_TO_CLIENT=a"]
    {
        assert_eq!(client.send("", properties, "a").code, NO_PERMISSION);
    }
    let reply = client.call(REPLY, "i=CORRELATION_ID\u{1}1\u{2}REPLY_TO_CLIENT\u{1}a");
    assert_eq!(reply.code, SYSTEM_ERROR, "a denied request waits for no reply");

    let mut grpc = GrpcClient::connect(&server);
    grpc.sign("ada", START_TIME);
    assert_eq!(grpc.send(message("a")), status::FORBIDDEN);
}

#[test]
fn grant_to_describe_a_group_does_not_allow_its_use() {
    let (server, admin) = start("a");
    admin.join("a", "*");
    admin.announce_producer("billing");
    let client =
        RemotingClient::log_in(&server, "ada", &[CONSUMER[0], "allow describe group billing"]);
    for code in [CONSUMERS, PRODUCERS, GROUP_STATS, GROUP_CONFIG] {
        assert_eq!(attempt(&client, code), SUCCESS, "request {code}");
    }
    assert_denied(&client, &[HEARTBEAT, PULL, COMMIT, RESET, LOCK, DELETE_GROUP]);
}

#[test]
fn grant_to_delete_a_group_also_allows_its_change() {
    let (server, _) = start("");
    let client =
        RemotingClient::log_in(&server, "ada", &[CONSUMER[0], "allow delete group billing"]);
    assert_eq!(
        [PUT_GROUP, SET_MODE, DELETE_GROUP].map(|code| attempt(&client, code)),
        [SUCCESS; 3]
    );
}

#[test]
fn lists_omit_a_denied_group() {
    let (server, admin) = start("a");
    admin.commit(0);
    admin.call(COMMIT, "consumerGroup=secret&commitOffset=0").ok();
    let client = RemotingClient::log_in(
        &server,
        "ada",
        &[&ALL_GRANTS[..], &["deny all group secret"]].concat(),
    );
    for code in [TOPICS, GROUP_CONFIGS, GROUPS_OF_TOPIC, ALL_GROUP_STATS] {
        assert!(admin.call(code, "").text().contains("secret"), "request {code}");
        assert!(!client.call(code, "").text().contains("secret"), "request {code}");
    }
}

#[test]
fn revoked_grant_applies_to_the_next_pull() {
    for kept in CONSUMER {
        let (server, _) = start("ab");
        let client = RemotingClient::log_in(&server, "ada", &CONSUMER);
        client.pull("maxMsgNums=1").ok();
        put_user(&server, "ada", &[kept, "allow describe stream orders"]);
        assert_eq!(client.pull("queueOffset=1").code, NO_PERMISSION, "{kept}");
    }
}

#[test]
fn user_with_a_deny_for_one_subject_neither_moves_a_group_nor_takes_its_reset() {
    let (server, admin) = start("");
    admin.call(DELETE_TOPIC, "").ok();
    declare_stream(&server, "orders", "*");
    admin.fill("ab");
    admin.commit(0);
    let grants = [&ALL_GRANTS[..], &["deny consume subject secret"]].concat();
    let client = RemotingClient::log_in(&server, "eve", &grants);
    assert_denied(&client, &[COMMIT, RESET, CLONE]);

    admin.call(RESET, "offset=1").ok();
    assert_eq!(client.pull("").bodies(), "ab");
    assert_eq!(admin.pull("").progress(), (OFFSET_MOVED, 1));
}
