//! The statistics and the message queries of operators' tools.

use testkit::{TestServer, unix_ms};

use crate::codes::*;
use crate::grpc_client::GrpcClient;
use crate::remoting_client::{RemotingClient, command};
use crate::server::{pass_ms, purge_below, start};

/// The Unix time in milliseconds at which each test starts.
const START_MS: i64 = 1_800_000_000_000;

/// Starts a server with the messages `a` to `f`, which are one millisecond apart, and an empty queue 1.
fn start_with_history() -> (TestServer, RemotingClient) {
    let (server, client) = start("");
    client.put_topic(2, "");
    for body in ["a", "b", "c", "d", "e", "f"] {
        client
            .send("", &format!("TAGS=tag-{body}&KEYS=key-{body} all&UNIQ_KEY=id-{body}"), body)
            .ok();
        pass_ms(1);
    }
    (server, client)
}

#[test]
fn queue_reports_its_offsets_and_times() {
    let (server, client) = start_with_history();
    purge_below(&server, 3);
    for (code, ms, offset) in
        [(MIN_OFFSET, 0, 3), (MAX_OFFSET, 0, 6), (OFFSET_AT_TIME, 4, 4), (OFFSET_AT_TIME, 99, 6)]
    {
        assert_eq!(
            client.call(code, &format!("timestamp={}", START_MS + ms)).number("offset"),
            offset
        );
    }
    assert_eq!(client.call(EARLIEST_TIME, "").number("timestamp"), START_MS + 3);
    assert_eq!(client.call(EARLIEST_TIME, "queueId=1").number("timestamp"), -1);
    client.call(TOPIC_STATS, "").assert_json(
        r#"{"topicPutTps":0.05,"offsetTable":{
        "0@orders":{"minOffset":3,"maxOffset":6,"lastUpdateTimestamp":1800000000005},
        "1@orders":{"minOffset":0,"maxOffset":0,"lastUpdateTimestamp":0}}}"#,
    );
}

#[test]
fn progress_of_a_group_has_its_lag_and_its_messages_in_flight() {
    let (server, client) = start_with_history();
    client.commit(1);
    GrpcClient::connect(&server).consume(1);
    client.pop("maxMsgNums=3").ok();
    client.commit(2);

    for fields in ["", "topic=", "topic=missing&topicList=orders;missing"] {
        client.call(GROUP_STATS, fields).assert_json(
            r#"{"offsetTable":{"0@orders":
            {"brokerOffset":6,"consumerOffset":2,"pullOffset":5,"lastTimestamp":1800000000001}}}"#,
        );
    }
    client.call(ALL_GROUP_STATS, "").assert_json(r#"{"totalDiff":4,"totalInflightDiff":3}"#);
    client
        .call(ALL_GROUP_STATS, "isOrder=true")
        .assert_json(r#"{"consumeStatsList":[{"billing":[]}]}"#);
}

#[test]
fn lag_excludes_removed_messages_and_counts_from_the_later_position() {
    let (server, client) = start_with_history();
    client.commit(1);
    purge_below(&server, 3);
    client.call(ALL_GROUP_STATS, "").assert_json(r#"{"totalDiff":3,"totalInflightDiff":0}"#);
    GrpcClient::connect(&server).consume(1);
    client.call(ALL_GROUP_STATS, "").assert_json(r#"{"totalDiff":2,"totalInflightDiff":0}"#);
}

#[test]
fn topic_lists_the_groups_that_have_a_position_in_it() {
    let (_server, client) = start("a");
    client.put_topic(1, "topic=orders2");
    client.commit(0);
    client.pop("consumerGroup=shipping").ok();
    client.call(COMMIT, "topic=orders2&consumerGroup=other&commitOffset=0").ok();
    client.call(GROUPS_OF_TOPIC, "").assert_json(r#"{"groupList":["billing","shipping"]}"#);
    client.call(TOPICS_OF_GROUP, "group=shipping").assert_json(r#"{"topicList":["orders"]}"#);
}

#[test]
fn counts_cover_the_last_minute_hour_and_day() {
    let (_server, client) = start("abc");
    client.pop("").ok();
    pass_ms(5_002);
    pass_ms(60_000);
    client.fill("defghi");
    client.pull("queueOffset=3&maxMsgNums=2").ok();
    client.pull("queueOffset=5").ok();
    client.pull("consumerGroup=other").ok();
    pass_ms(5_002);

    let counts =
        r#"{"statsMinute":{"sum":6,"tps":0.1},"statsHour":{"sum":9},"statsDay":{"sum":9}}"#;
    client.call(COUNTS, "statsName=TOPIC_PUT_NUMS&statsKey=orders").assert_json(counts);
    client.call(COUNTS, "statsName=GROUP_GET_NUMS&statsKey=orders@billing").assert_json(counts);
    assert_eq!(client.call(COUNTS, "statsName=OTHER").code, NOT_SUPPORTED);
    client.call(GROUP_STATS, "").assert_json(r#"{"consumeTps":0.1}"#);
    client.call(BROKER_STATUS, "").assert_json(
        r#"{"table":{"putTps":"0.1","getTransferredTps":"0.25",
        "earliestMessageTimeStamp":"1800000000000"}}"#,
    );
}

/// Returns the bodies that a query finds.
fn query(client: &RemotingClient, fields: &str) -> String {
    let response = client
        .call(QUERY, &format!("maxNum=100&beginTimestamp=0&endTimestamp={}&{fields}", unix_ms()));
    assert_eq!(response.code, if response.body.is_empty() { QUERY_NOT_FOUND } else { SUCCESS });
    response.bodies()
}

#[test]
fn query_finds_the_newest_matches_in_all_queues() {
    let (_server, client) = start_with_history();
    client.send("e=1", "KEYS=all", "g").ok();
    for (fields, bodies) in [
        ("key=key-c", "c"),
        ("key=id-c", "c"),
        ("key=key", ""),
        ("key=all&maxNum=3", "gfe"),
        ("key=all&beginTimestamp=1800000000001&endTimestamp=1800000000003", "dcb"),
        ("key=id-b&indexType=U", "b"),
        ("key=all&indexType=U", ""),
        ("key=all&_UNIQUE_KEY_QUERY=true", ""),
        ("key=tag-d&indexType=T", "d"),
    ] {
        assert_eq!(query(&client, fields), bodies, "{fields}");
    }
}

#[test]
fn query_reads_a_long_queue_in_both_directions_and_returns_at_most_64_messages() {
    let (_server, client) = start("");
    let entry = [&[0; 16][..], b"\0\0\0\x01x\0\x08KEYS\x01all"].concat();
    client.send("", "KEYS=ends&UNIQ_KEY=first", "a").ok();
    for _ in 0..11 {
        client.request(command(SEND_BATCH, "", &entry.repeat(93))).ok();
    }
    client.send("", "KEYS=ends&UNIQ_KEY=last", "z").ok();

    assert_eq!(query(&client, "key=ends"), "za");
    assert_eq!(query(&client, "key=ends&maxNum=1"), "z");
    assert_eq!(query(&client, "key=last&indexType=U"), "z");
    assert_eq!(query(&client, "key=all").len(), 64);
}

#[test]
fn id_of_a_send_locates_only_a_stored_message_in_its_topic() {
    let (_server, client) = start_with_history();
    let stored = client.send("e=1", "", "g").physical_offset();
    assert_eq!(client.call(VIEW, &format!("offset={stored}")).bodies(), "g");

    let delayed = client.send("", "DELAY=1", "h").physical_offset();
    let in_retry_topic = stored | 1 << 62;
    for offset in [stored + 1, delayed, in_retry_topic] {
        assert_eq!(client.call(VIEW, &format!("offset={offset}")).code, SYSTEM_ERROR);
    }
}
