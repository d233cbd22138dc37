"""A cluster whose disks are full, or nearly so."""

import contextlib
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import amqp, kafka, tier
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.erasure import write_topic
from harness.full_disk import check_remedies
from harness.s3 import to_toml
from harness.waiting import wait_until
from harness.zones import READ_BYTES
from network import REMOTE_CLIENTS
from operations import PERSISTENT

pytestmark = pytest.mark.slow

MIB = 1 << 20
RECORDS_PER_MIB = MIB // tier.RECORD_BYTES


def found_on_own_disks(stack, cluster, size, zones=()):
    """Starts three nodes of `cluster`, each on a tmpfs of `size` and in its one of `zones`. Returns the leader."""
    stack.enter_context(contextlib.closing(cluster))
    nodes = [cluster.add() for _ in range(3)]
    for node, zone in zip(nodes, zones):
        node.settings = node.settings | {"zone": zone}
    for node in nodes:
        node.data.mkdir(exist_ok=True)
        mount = ["mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "tmpfs", node.data]
        if subprocess.run(mount, capture_output=True, check=False).returncode:
            pytest.skip("no permission to mount a tmpfs")
        stack.callback(subprocess.run, ["umount", "-l", node.data], check=True)
        node.start()
    stack.callback(lambda: print(cluster.log()))
    cluster.initialize(cluster.nodes[0])
    return cluster.settle()


def take_free_space(node):
    def shrinks():
        size = shutil.disk_usage(node.data).used + (64 << 10)
        return subprocess.run(["mount", "-o", f"remount,size={size}", node.data], check=False).returncode == 0

    # The kernel refuses the size if the node has just taken more space.
    wait_until(shrinks, f"the disk of {node} shrinks", SETTLE_TIMEOUT, interval=0.1)


def test_full_disks_accept_every_change_that_frees_space(tmp_path, tmp_path_factory):
    cluster = Cluster(tmp_path, settings={"heartbeat_interval": "400ms", "election_timeout": "2s"})
    with contextlib.ExitStack() as stack:
        leader = found_on_own_disks(stack, cluster, "96m")
        check_remedies(leader, tmp_path_factory.mktemp("ctl"), [node.data for node in cluster.nodes])


def test_new_replicas_elect_a_leader_and_delete_data_on_full_disks(tmp_path):
    cluster = Cluster(tmp_path, settings={"heartbeat_interval": "200ms", "election_timeout": "1s"})
    with contextlib.ExitStack() as stack:
        # The size leaves the segments at their default, and only written pages take memory.
        leader = found_on_own_disks(stack, cluster, "16g")
        channel = amqp.connect(leader.address("amqp")).channel()
        channel.confirm_delivery()
        # Their deletions need more than the 4 MiB by which the current segment grows.
        queues = [f"jobs{number}" for number in range(1100)]
        for queue in queues:
            channel.queue_declare(queue, durable=True)
        channel.basic_publish("", queues[0], b"job", PERSISTENT)
        for node in cluster.nodes:
            take_free_space(node)
        for queue in queues:
            channel.queue_delete(queue)
        successor = cluster.others(leader)[0]
        leader.kill()
        wait_until(
            lambda: successor.status()["leader"] not in (None, leader.name), "a leader is elected", SETTLE_TIMEOUT
        )


def test_deleted_topic_frees_all_disks_although_one_node_is_behind(tmp_path):
    shared_files = {"storage.segment_bytes": "4MiB", "storage.dedicated_file_min_bytes": "64MiB"}
    patient = {"heartbeat_interval": "400ms", "election_timeout": "2s"}
    cluster = Cluster(tmp_path, more=to_toml(shared_files), settings=patient)
    with contextlib.ExitStack() as stack:
        leader = found_on_own_disks(stack, cluster, "1g")
        behind = cluster.others(leader)[0]
        admin = write_topic(leader, "deleted", {})
        write_topic(leader, "kept", {})
        deleted, kept = tier.Writer(leader, "deleted"), tier.Writer(leader, "kept")
        for _ in range(100):
            deleted.write(32)
            kept.write(4)

        filler = tier.Writer(leader, "deleted", **{"enable.idempotence": False, "message.timeout.ms": 3000})

        def is_behind():
            filler.send(8)
            return any(not it["in_sync"] and it["node"] == behind.name for it in cluster.shards()[0]["replicas"])

        def is_refused():
            filler.send(8)
            return filler.errors

        take_free_space(behind)
        wait_until(is_behind, f"{behind} is behind", SETTLE_TIMEOUT, interval=0.1)
        for node in cluster.others(behind):
            take_free_space(node)
        filler.errors.clear()
        wait_until(is_refused, "all disks are full", SETTLE_TIMEOUT, interval=0.1)
        filler.producer.flush(10)

        admin.delete_topics(["deleted"])["deleted"].result(SETTLE_TIMEOUT)

        def has_space(node):
            return shutil.disk_usage(node.data).free > deleted.sent * tier.RECORD_BYTES / 2

        wait_until(lambda: all(map(has_space, cluster.nodes)), "every node has freed the space", 90, interval=0.5)
        cluster.hand_over(behind)
        tier.check_kafka(behind, "kept", kept.sent)


def used_share(node):
    usage = shutil.disk_usage(node.data)
    return usage.used / usage.total


def write_steadily(writer, is_done):
    """Writes about 1 MiB per second until `is_done` is set."""
    while not is_done.wait(0.125):
        writer.write(RECORDS_PER_MIB // 8)


def test_follower_in_another_zone_returns_to_nearly_full_disks_through_a_slow_link_under_load(network, tmp_path):
    timing = {"heartbeat_interval": "400ms", "election_timeout": "2s", "retained_log_bytes": "4MiB"}
    more = to_toml({"storage.segment_bytes": "4MiB", "storage.flush_threshold_segments": 2}) + REMOTE_CLIENTS
    cluster = Cluster(tmp_path, network, more=more, settings=timing)
    with contextlib.ExitStack() as stack:
        leader = found_on_own_disks(stack, cluster, "512m", zones="abc")
        follower = cluster.others(leader)[0]
        write_topic(leader, "events", {})
        writer = tier.Writer(leader, "events", **{"bootstrap.servers": kafka.bootstrap(*cluster.nodes)})
        while used_share(leader) < 0.78:
            writer.write(4 * RECORDS_PER_MIB)
        cluster.settle()

        first = writer.sent
        consumer = tier.kafka_reader(leader, "events", first, rack=follower.settings["zone"])
        stack.callback(consumer.close)
        # The limit also applies to the producer, whose node is the leader.
        for node in cluster.nodes:
            network.limit(node, 4 * MIB)
        is_done = threading.Event()
        writing = stack.enter_context(ThreadPoolExecutor(1)).submit(write_steadily, writer, is_done)
        stack.callback(is_done.set)

        def consume(mebibytes):
            nonlocal first
            end = first + mebibytes * RECORDS_PER_MIB
            tier.expect_records(consumer, range(first, end))
            first = end

        consume(3)
        assert follower.metric(READ_BYTES) > 0
        follower.stop()
        consume(20)
        follower.start()
        cluster.settle()
        assert follower.metric("robust_cluster_snapshots_received_total") >= 1

        is_done.set()
        writing.result()
        assert writer.acknowledged == writer.sent
        tier.expect_records(consumer, range(first, writer.sent))
        assert all(0.75 < used_share(node) < 0.95 for node in cluster.nodes), list(map(used_share, cluster.nodes))

        # The replica that has returned has every record, and serves its zone again.
        network.heal()
        before = follower.metric(READ_BYTES)
        reader = tier.kafka_reader(leader, "events", rack=follower.settings["zone"])
        stack.callback(reader.close)
        tier.expect_records(reader, range(writer.sent))
        assert follower.metric(READ_BYTES) - before > 0.9 * writer.sent * tier.RECORD_BYTES
