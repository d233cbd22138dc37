"""Every replica erases deleted payloads from its own disk (ADR 114)."""

import contextlib

from harness.cluster import Cluster
from harness.erasure import KEPT, payloads_in, write_and_delete, write_topic
from harness.s3 import to_toml
from harness.waiting import wait_until


def await_erasure(node):
    wait_until(lambda: payloads_in(node.directory / "data") == KEPT, f"{node} has only the live payloads", 40)


def test_stopped_replica_does_not_delay_the_erasure(tmp_path):
    with contextlib.closing(Cluster(tmp_path, more=to_toml({"storage.erase_within": "2s"}))) as cluster:
        leader = cluster.found().settle()
        follower, stopped = cluster.others(leader)
        write_and_delete(leader)
        stopped.kill()
        admin = write_topic(leader, "late", {}, ["late"])
        admin.delete_topics(["late"])["late"].result()
        await_erasure(leader)
        await_erasure(follower)
        stopped.start()
        await_erasure(stopped)
