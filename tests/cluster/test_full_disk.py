"""A cluster whose disks other files have filled."""

import contextlib
import shutil
import subprocess

import pytest

from harness import amqp, tier
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.erasure import write_topic
from harness.full_disk import check_remedies
from harness.s3 import to_toml
from harness.waiting import wait_until
from operations import PERSISTENT

pytestmark = pytest.mark.slow


def found_on_own_disks(stack, cluster, size):
    """Starts three nodes of `cluster`, each on a tmpfs of `size`, and returns the leader."""
    stack.enter_context(contextlib.closing(cluster))
    for node in [cluster.add() for _ in range(3)]:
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
