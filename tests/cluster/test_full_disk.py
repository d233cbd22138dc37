"""A cluster whose disks other files have filled."""

import contextlib
import shutil
import subprocess

import pytest

from harness import amqp
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.full_disk import check_remedies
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
            disk = shutil.disk_usage(node.data)
            subprocess.run(["mount", "-o", f"remount,size={disk.used + (64 << 10)}", node.data], check=True)
        for queue in queues:
            channel.queue_delete(queue)
        successor = cluster.others(leader)[0]
        leader.kill()
        wait_until(
            lambda: successor.status()["leader"] not in (None, leader.name), "a leader is elected", SETTLE_TIMEOUT
        )
