//! Response order, version negotiation, backpressure and timeouts.

use std::time::Duration;

use broker_api::{Close, Notice, Reply, Session};
use kafka_codec::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_codec::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_codec::messages::{
    ApiVersionsRequest, FetchRequest, HeartbeatRequest, InitProducerIdRequest, MetadataRequest,
    OffsetForLeaderEpochRequest,
};
use kafka_codec::{AnyResponse, ApiKey};

use super::client::{TestClient, stream};

fn fetch() -> FetchRequest {
    let partition = FetchPartition { partition_max_bytes: 1 << 20, ..Default::default() };
    let topic = FetchTopic { topic: "t".into(), partitions: vec![partition], ..Default::default() };
    FetchRequest { max_wait_ms: 500, topics: vec![topic], ..Default::default() }
}

#[test]
fn responses_are_sent_in_request_order() {
    let mut client = TestClient::new();
    client.send(fetch(), 11).unwrap();
    client.send(ApiVersionsRequest::default(), 3).unwrap();
    client.send(InitProducerIdRequest::default(), 1).unwrap();
    assert_eq!(client.requests.len(), 2, "all requests are processed concurrently");
    let (fetching, _) = client.requests.remove(0);
    let (producing, _) = client.requests.remove(0);
    client.reply(producing.unwrap(), Reply::ProducerId(4)).unwrap();
    assert!(client.received.is_empty(), "the fetch still waits");
    client.reply(fetching.unwrap(), Reply::Read(Vec::new())).unwrap();
    let keys: Vec<_> =
        std::iter::from_fn(|| client.receive()).map(|(id, it)| (id, it.key())).collect();
    let expected = [(0, ApiKey::Fetch), (1, ApiKey::ApiVersions), (2, ApiKey::InitProducerId)];
    assert_eq!(keys, expected);
}

#[test]
fn end_of_an_epoch_is_looked_up_after_an_earlier_fetch_has_completed() {
    let mut client = TestClient::new();
    client.send(fetch(), 11).unwrap();
    let partitions = vec![OffsetForLeaderPartition::default()];
    let topics = vec![OffsetForLeaderTopic { topic: "t".into(), partitions }];
    client.send(OffsetForLeaderEpochRequest { topics, ..Default::default() }, 2).unwrap();
    assert_eq!(client.requests.len(), 1, "the fetch can still return later records");
    assert!(client.paused);
    let (fetching, _) = client.take_request();
    client.reply(fetching, Reply::Read(Vec::new())).unwrap();
    assert!(!client.paused);
    client.feed_again().unwrap();
    assert_eq!(client.requests.len(), 1);
}

#[test]
fn unsupported_api_versions_version_gets_a_v0_response() {
    let mut client = TestClient::new();
    // Length 14: key 18, version 77, correlation 5, client ID "ab", then bytes in an unknown
    // format.
    client.bytes(b"\0\0\0\x0e\0\x12\0\x4d\0\0\0\x05\0\x02ab\x99\x99").unwrap();
    let expected = b"\0\0\0\x10\0\0\0\x05\0\x23\0\0\0\x01\0\x12\0\0\0\x04";
    assert_eq!(&client.received[..], expected);
}

#[test]
fn unadvertised_api_or_version_closes_the_connection() {
    for (key, version) in [(999, 0), (17, 0), (1, 19), (1, 3), (3, -1)] {
        let mut client = TestClient::new();
        let mut frame = vec![0, 0, 0, 10];
        frame.extend(i16::to_be_bytes(key));
        frame.extend(i16::to_be_bytes(version));
        frame.extend([0, 0, 0, 0, 0xff, 0xff]);
        assert!(matches!(client.bytes(&frame), Err(Close::Violation(_))), "{key} v{version}");
    }
}

#[test]
fn responses_before_a_violation_are_still_sent() {
    let mut client = TestClient::new();
    let mut bytes = client.frame(&ApiVersionsRequest::default().into(), 0).to_vec();
    bytes.extend([0, 0, 0, 4, 0x7f, 0xff, 0, 0]);
    assert!(client.bytes(&bytes).is_err());
    assert!(matches!(client.receive(), Some((0, AnyResponse::ApiVersions(_)))));
}

#[test]
fn inflight_request_limit_pauses_reading() {
    let mut client = TestClient::new();
    client.send(fetch(), 11).unwrap();
    let mut queued = 1;
    while !client.paused {
        client.send(ApiVersionsRequest::default(), 0).unwrap();
        queued += 1;
    }
    assert_eq!(queued, 256);
}

#[test]
fn pipelined_fetches_are_read_two_at_a_time() {
    let mut client = TestClient::new();
    let frames: Vec<_> = (0..300).map(|_| client.frame(&fetch().into(), 11)).collect();
    client.bytes(&frames.concat()).unwrap();
    assert!(client.paused);
    assert_eq!(client.requests.len(), 2);
    let (first, _) = client.requests.remove(0);
    client.reply(first.unwrap(), Reply::Read(Vec::new())).unwrap();
    assert!(!client.paused, "reading resumes below the limit");
    client.feed_again().unwrap();
    assert_eq!(client.requests.len(), 2, "one more request was read");
}

#[test]
fn idle_timeout_applies_only_without_inflight_requests() {
    let mut client = TestClient::new();
    let mut silent = TestClient::new();
    assert_eq!(silent.timeout(Duration::from_secs(31)), Err(Close::Timeout));
    client.send(ApiVersionsRequest::default(), 0).unwrap();
    client.timeout(Duration::from_secs(31)).unwrap();
    client.send(fetch(), 11).unwrap();
    assert_eq!(client.session.deadline(), None, "a request is in flight");
    let (token, _) = client.requests.remove(0);
    client.reply(token.unwrap(), Reply::Read(Vec::new())).unwrap();
    assert!(client.session.deadline().is_some());
    assert_eq!(client.timeout(Duration::from_secs(601)), Err(Close::Timeout));
}

#[test]
fn shutdown_completes_inflight_requests_and_reads_no_more() {
    let mut client = TestClient::new();
    client.send(fetch(), 11).unwrap();
    client.notice(Notice::Draining).unwrap();
    assert!(client.paused);
    client.send(ApiVersionsRequest::default(), 0).unwrap();
    let (token, _) = client.take_request();
    let closed = client.reply(token, Reply::Read(Vec::new()));
    assert_eq!(closed, Err(Close::Draining));
    assert!(matches!(client.response(), AnyResponse::Fetch(_)));
}

#[test]
fn shutdown_delays_the_close_after_a_metadata_response() {
    let mut client = TestClient::new();
    client.send(MetadataRequest::default(), 5).unwrap();
    let (token, _) = client.take_request();
    client.notice(Notice::Draining).unwrap();
    client.reply(token, Reply::Streams(vec![stream("a", 1)])).unwrap();
    assert!(matches!(client.response(), AnyResponse::Metadata(_)));
    client.timeout(Duration::from_millis(249)).unwrap();
    assert_eq!(client.timeout(Duration::from_millis(1)), Err(Close::Draining));
}

#[test]
fn reply_to_a_completed_request_is_ignored() {
    let mut client = TestClient::new();
    client.send(MetadataRequest::default(), 5).unwrap();
    let (token, _) = client.take_request();
    client.reply(token, Reply::Streams(vec![stream("a", 1)])).unwrap();
    assert!(matches!(client.response(), AnyResponse::Metadata(_)));
    client.reply(token, Reply::Streams(Vec::new())).unwrap();
    assert!(client.received.is_empty());
    client.send(HeartbeatRequest::default(), 0).unwrap();
    let (second, _) = client.take_request();
    assert_ne!(second, token);
}
