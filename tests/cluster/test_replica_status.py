"""The admin API, the metrics, Kafka and JetStream report the true state of each shard's replicas."""

import json

import pytest

from harness import kafka, mqtt
from harness.cluster import SETTLE_TIMEOUT
from harness.server import preloaded
from harness.waiting import wait_until
from operations import nats_request

pytestmark = pytest.mark.slow

LEADER_NOT_AVAILABLE = 5
NOT_ENOUGH_REPLICAS = 19


def create_stream(cluster):
    """Creates the stream `s` with the consumer `c`, and returns the number of its data shard."""
    node = cluster.settle()
    nats_request(node, "$JS.API.STREAM.CREATE.s", json.dumps({"name": "s", "subjects": ["s"]}))
    nats_request(node, "$JS.API.CONSUMER.CREATE.s.c", json.dumps({"stream_name": "s", "config": {"durable_name": "c"}}))
    return wait_until(
        lambda: next((shard["id"] for shard in cluster.shards() if shard["partitions"]), None),
        "a data shard reports the stream",
    )


def lead(cluster, shard, node):
    node.operate("/transfer-leader", {"node": node.name, "shard": shard})
    wait_until(lambda: cluster.shard_leader(shard) is node, f"{node} leads shard {shard}", SETTLE_TIMEOUT)


def jetstream_replicas(node):
    """Returns the leader and the followers by name, once for each call that reports them."""
    calls = {"STREAM.INFO.s": None, "STREAM.LIST": "streams", "CONSUMER.INFO.s.c": None, "CONSUMER.LIST.s": "consumers"}
    responses = [(nats_request(node, f"$JS.API.{call}"), key) for call, key in calls.items()]
    clusters = [(response[key][0] if key else response)["cluster"] for response, key in responses]
    return [(cluster["leader"], {peer["name"]: peer for peer in cluster["replicas"]}) for cluster in clusters]


def require_three_replicas(wire):
    resource = kafka.REQUESTS["IncrementalAlterConfigsRequest"].AlterConfigsResource
    config = resource.AlterableConfig(name="min.insync.replicas", config_operation=0, value="3")
    topic = resource(resource_type=2, resource_name="s", configs=[config])
    assert wire.call("IncrementalAlterConfigs", 0, resources=[topic], validate_only=False).responses[0].error_code == 0


def write_retained(node):
    with mqtt.Client(node.address("mqtt")) as client:
        client.publish("other", b"x", 1, retain=True)


def kafka_partition(wire):
    topic = kafka.REQUESTS["MetadataRequest"].MetadataRequestTopic(name="s")
    (partition,) = wire.call("Metadata", 4, topics=[topic], allow_auto_topic_creation=False).topics[0].partitions
    return partition


def prepare_hung_follower(cluster, flag):
    """Returns the leader of shard 0, the leader of the stream's shard, and a follower of that shard.

    The follower's syncs of the shard hang while the file `flag` exists.
    """
    shard, home = create_stream(cluster), cluster.settle()
    leader, follower = cluster.others(home)
    follower.stop()
    hang = {"HUNG_SYNCS_DIR": f"/shards/{shard}/", "HUNG_SYNCS_FLAG": str(flag)}
    follower.start(preloaded("hung_syncs", flag.parent) | hang)
    cluster.settle()
    lead(cluster, shard, leader)
    return home, leader, follower


def test_new_cluster_accepts_a_client_once_it_is_ready_when_its_disk_is_slow(empty, tmp_path):
    node = empty.add()
    node.start(preloaded("slow_syncs", tmp_path) | {"SLOW_SYNCS_DIR": "/shards/1/"})
    empty.initialize(node)
    wait_until(node.is_ready, "the node is ready", 2 * SETTLE_TIMEOUT, interval=0.1)
    with mqtt.Client(node.address("mqtt")) as client:
        assert not client.code.is_failure


def test_kafka_partition_has_no_leader_while_its_shard_has_none(sharded, tmp_path):
    flag = tmp_path / "hung"
    home, leader, follower = prepare_hung_follower(sharded, flag)
    flag.touch()
    leader.kill()
    with kafka.RawClient(home.address("kafka")) as wire:

        def status():
            partition = kafka_partition(wire)
            return partition.error_code, partition.leader_id > 0, len(partition.isr_nodes), len(partition.replica_nodes)

        wait_until(lambda: status() == (LEADER_NOT_AVAILABLE, False, 0, 3), "there is no leader", 30, interval=0.2)
        flag.unlink()
        wait_until(lambda: status() == (0, True, 2, 3), f"{home} or {follower} leads", SETTLE_TIMEOUT, interval=0.2)


def test_hung_disk_of_one_follower_shows_in_every_status(sharded, tmp_path):
    flag = tmp_path / "hung"
    home, leader, follower = prepare_hung_follower(sharded, flag)
    with kafka.RawClient(leader.address("kafka")) as wire:
        require_three_replicas(wire)

        def kafka_status():
            """Returns the number of in-sync replicas, and the error of a write."""
            in_sync = len(kafka_partition(wire).isr_nodes)
            return in_sync, kafka.produce(wire, "s", kafka.batch([(None, b"x", [])])).error_code

        def is_stalled():
            # The writes to the home must not hide the stall of the other shard.
            write_retained(home)
            return follower.metric("robust_storage_stalled_seconds") > 3

        wait_until(lambda: kafka_status() == (3, 0), "three replicas are in sync", SETTLE_TIMEOUT)
        flag.touch()
        wait_until(lambda: kafka_status() == (2, NOT_ENOUGH_REPLICAS), "Kafka misses a replica", 30, interval=0.2)
        wait_until(is_stalled, "the follower reports its stall", 30, interval=0.2)
        assert follower.metric('robust_alarm{alarm="slow_syncs"}') == 1
        for name, peers in jetstream_replicas(leader):
            assert name == leader.name and peers[home.name]["current"]
            assert not peers[follower.name]["current"] and peers[follower.name]["lag"] > 0

        flag.unlink()
        wait_until(lambda: kafka_status() == (3, 0), "the follower has caught up", SETTLE_TIMEOUT, interval=0.2)
        wait_until(lambda: follower.metric("robust_storage_stalled_seconds") == 0, "the stall has ended")


def test_new_leader_reports_no_lag_for_a_replica_that_has_not_answered_it(sharded):
    shard, old = create_stream(sharded), sharded.settle()
    node = sharded.others(old)[0]

    def lags():
        status = node.status()
        replicas = [(one["name"], one) for one in status["nodes"]]
        replicas += [(one["node"], one) for one in status["shards"][shard - 1]["replicas"]]
        return {(name == old.name, replica["lag_entries"]) for name, replica in replicas}

    lead(sharded, shard, old)
    old.kill()
    wait_until(lambda: lags() == {(True, None), (False, 0)}, "only the dead node's lag is unknown", SETTLE_TIMEOUT)
    sharded.settle()
    metrics = node.http("/metrics")[1]
    assert f'robust_cluster_replica_lag_entries{{node="{node.name}"}}' in metrics
    assert f'robust_cluster_replica_lag_entries{{node="{old.name}"}}' not in metrics
    assert not any("lag" in peers[old.name] for _, peers in jetstream_replicas(node))

    topic = kafka.REQUESTS["DescribeQuorumRequest"].TopicData
    log = topic(topic_name="__cluster_metadata", partitions=[topic.PartitionData(partition_index=0)])
    with kafka.RawClient(node.address("kafka")) as wire:
        (quorum,) = wire.call("DescribeQuorum", 0, topics=[log]).topics[0].partitions
    unknown, *known = sorted(voter.log_end_offset for voter in quorum.current_voters)
    assert unknown == -1 and min(known) > 0


def test_shard_without_a_leader_has_no_lag(sharded):
    survivor = sharded.settle()
    lead(sharded, 1, survivor)
    for node in sharded.others(survivor):
        node.kill()

    def lags():
        status = survivor.status()
        replicas = status["nodes"] + [replica for shard in status["shards"] for replica in shard["replicas"]]
        return {replica["lag_entries"] for replica in replicas}

    wait_until(lambda: survivor.status()["state"] == "no_leader", "the quorum is lost", SETTLE_TIMEOUT)
    wait_until(lambda: lags() == {None}, "no lag is known", SETTLE_TIMEOUT)
