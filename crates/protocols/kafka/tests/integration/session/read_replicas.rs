//! The choice of the replica for a consumer that names its rack (KIP-392).

use std::time::Duration;

use broker_api::{
    Close, ClusterNode, CurrentTopology, Node, NodeEndpoint, ReadOutcome, ReadRequest,
    ReplicaChoice, ReplicaOutcome, Reply, Request, RequestError, ShardId, ShardNodes, ShardReplica,
    StreamRef, Topology,
};
use kafka_codec::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_codec::messages::{ApiVersionsRequest, FetchRequest, FetchResponse};
use kafka_codec::{AnyResponse, ErrorCode};

use super::client::TestClient;

const SHARD: ShardId = ShardId(1);

/// Returns the nodes 1 to 3 with replicas in the zones `a` to `c`, and node 4 without one in `b`.
/// Node 1 leads.
fn topology() -> Topology {
    let endpoint = NodeEndpoint { protocol: "kafka".to_owned(), ..NodeEndpoint::default() };
    let node = |(id, zone): (i32, &str)| ClusterNode {
        id,
        name: id.to_string(),
        zone: Some(zone.to_owned()),
        is_serving: true,
        endpoints: vec![endpoint.clone()],
        ..ClusterNode::default()
    };
    let replica = |node| ShardReplica { node, is_in_sync: true, ..ShardReplica::default() };
    let shard = ShardNodes { id: SHARD, leader: Some(1), replicas: [1, 2, 3].map(replica).into() };
    let nodes = (1..).zip(["a", "b", "c", "b"]).map(node).collect();
    Topology { leader_epoch: 9, nodes, shards: vec![shard], ..Topology::default() }
}

fn connect(node: i32, cluster: Topology) -> TestClient {
    let topology = CurrentTopology::pending();
    topology.set(cluster);
    TestClient::with_node(Node { name: node.to_string(), topology, ..Node::default() })
}

fn request(rack: &str, current_leader_epoch: i32) -> FetchRequest {
    let partitions = vec![FetchPartition { current_leader_epoch, ..Default::default() }];
    let topics = vec![FetchTopic { topic: "t".into(), partitions, ..Default::default() }];
    FetchRequest { rack_id: rack.into(), topics, ..Default::default() }
}

fn empty_outcome() -> ReadOutcome {
    ReadOutcome {
        stream: StreamRef::Name("t".into()),
        partition: 0,
        error: None,
        end: 0,
        unstable: 0,
        start: 0,
        batches: Vec::new(),
        replica: None,
    }
}

/// Connects a client of a library to the follower in the zone `b`.
fn connect_to_follower(software: &'static str) -> TestClient {
    let mut client = connect(2, topology());
    let versions = ApiVersionsRequest {
        client_software_name: software.into(),
        client_software_version: "1".into(),
    };
    client.send(versions, 3).unwrap();
    client.response();
    client
}

/// Answers a fetch as a router whose leader is unreachable does. Returns the partition's error code.
fn fetch_without_leader(client: &mut TestClient, request: FetchRequest) -> Result<i16, Close> {
    client.send(request, 12).unwrap();
    let (token, _) = client.take_request();
    let outcome = ReadOutcome { error: Some(RequestError::ShardUnavailable), ..empty_outcome() };
    client.reply(token, Reply::Read(vec![outcome]))?;

    let AnyResponse::Fetch(response) = client.response() else { panic!() };
    let partition = &response.responses[0].partitions[0];
    assert_eq!(partition.preferred_read_replica, -1);
    Ok(partition.error_code)
}

/// Answers a fetch as a leader without new records does. Returns the session's choice and its response.
fn fetch(client: &mut TestClient, request: FetchRequest) -> (ReplicaChoice, FetchResponse) {
    client.send(request, 12).unwrap();
    let (token, Request::Read(ReadRequest::Batches(read))) = client.take_request() else {
        panic!()
    };
    let choice = *read.replicas.unwrap_or_default();
    let replica =
        choice.redirected.contains(&SHARD).then(|| ReplicaOutcome::Redirect(SHARD).into());
    let outcome = ReadOutcome { replica, ..empty_outcome() };
    client.reply(token, Reply::Read(vec![outcome])).unwrap();
    let AnyResponse::Fetch(response) = client.response() else { panic!() };
    (choice, response)
}

fn preferred(client: &mut TestClient, request: FetchRequest) -> i32 {
    fetch(client, request).1.responses[0].partitions[0].preferred_read_replica
}

#[test]
fn consumer_is_sent_to_the_replica_in_its_zone_unless_it_is_there() {
    let cases = [
        (1, "b", 2),
        (4, "b", 2),
        (3, "a", 1),
        (1, "a", -1),
        (2, "b", -1),
        (1, "x", -1),
        (1, "", -1),
    ];
    for (node, rack, expected) in cases {
        let mut client = connect(node, topology());
        assert_eq!(preferred(&mut client, request(rack, 9)), expected, "node {node}, rack {rack}");
    }
}

#[test]
fn only_a_follower_in_the_zone_of_the_consumer_asks_for_permits() {
    for (node, rack, expected) in
        [(2, "b", true), (2, "x", false), (1, "a", false), (4, "b", false)]
    {
        let (choice, _) = fetch(&mut connect(node, topology()), request(rack, 9));
        assert_eq!(choice.local == [SHARD], expected, "node {node}, rack {rack}");
    }
}

#[test]
fn replica_is_not_offered_when_it_lags_is_silent_or_serves_no_clients() {
    let mut lagging = topology();
    lagging.shards[0].replicas[1].is_in_sync = false;
    let mut silent = topology();
    silent.shards[0].replicas[1].is_silent = true;
    let mut draining = topology();
    draining.nodes[1].is_serving = false;
    for cluster in [lagging, silent, draining] {
        assert_eq!(preferred(&mut connect(1, cluster), request("b", 9)), -1);
    }
}

#[test]
fn consumer_that_returns_stays_for_a_minute_or_until_it_has_a_new_leader_epoch() {
    let mut client = connect(1, topology());
    assert_eq!(
        [8, 8, 9, 9].map(|epoch| preferred(&mut client, request("b", epoch))),
        [2, -1, 2, -1]
    );
    client.now.instant += Duration::from_secs(60);
    assert_eq!(preferred(&mut client, request("b", 9)), 2);
}

#[test]
fn consumer_that_returns_is_sent_back_at_once_only_if_it_has_read_from_the_replica() {
    let mut client = connect(1, topology());
    let preferred_at = |offset| {
        let mut request = request("b", 9);
        request.topics[0].partitions[0].fetch_offset = offset;
        preferred(&mut client, request)
    };
    assert_eq!([0, 5, 5, 8].map(preferred_at), [2, 2, -1, -1]);
}

#[test]
fn incremental_fetch_reports_a_partition_whose_only_news_is_its_preferred_replica() {
    let mut client = connect(1, topology());
    let (_, full) = fetch(&mut client, FetchRequest { session_epoch: 0, ..request("", 9) });
    let session_id = full.session_id;
    let next = FetchRequest { session_id, session_epoch: 1, topics: Vec::new(), ..request("b", 9) };
    assert_eq!(preferred(&mut client, next), 2);
}

#[test]
fn follower_names_itself_only_to_kafka_python() {
    for (software, expected) in [("kafka-python", 2), ("kgo", -1), ("librdkafka", -1)] {
        let mut client = connect_to_follower(software);
        assert_eq!(preferred(&mut client, request("b", 9)), expected, "{software}");
    }
}

#[test]
fn follower_without_a_leader_disconnects_only_franz_go() {
    let fail = |software| fetch_without_leader(&mut connect_to_follower(software), request("b", 9));
    assert!(matches!(fail("kgo"), Err(Close::Rejected(_))));
    assert_eq!(fail("librdkafka").unwrap(), ErrorCode::NotLeaderOrFollower.number());
}

#[test]
fn follower_without_a_leader_gives_kafka_python_two_empty_results_before_each_error() {
    let mut client = connect_to_follower("kafka-python");
    let (_, full) = fetch(&mut client, FetchRequest { session_epoch: 0, ..request("b", 9) });
    let session_id = full.session_id;
    let codes = [1, 2, 3, 4].map(|session_epoch| {
        let next =
            FetchRequest { session_id, session_epoch, topics: Vec::new(), ..request("b", 9) };
        fetch_without_leader(&mut client, next).unwrap()
    });
    assert_eq!(codes, [0, 0, ErrorCode::NotLeaderOrFollower.number(), 0]);
}
