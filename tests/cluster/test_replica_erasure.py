"""Every replica erases deleted payloads from its own disk (ADR 114)."""

import contextlib

from harness.api import Api
from harness.cluster import Cluster
from harness.erasure import KEPT, has_device, payloads_in, write_and_delete, write_device, write_topic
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


def test_deleted_device_leaves_every_replica(tmp_path):
    with contextlib.closing(Cluster(tmp_path, more=to_toml({"storage.erase_within": "2s"}))) as cluster:
        leader = cluster.found().settle()
        follower, other = cluster.others(leader)
        directories = [node.directory / "data" for node in (leader, follower, other)]
        assert Api(leader).request("POST", "setup", {"user": "admin", "password": "admin-password"})[0] < 300
        api = Api(follower, "admin", "admin-password")
        write_device(other, api)
        wait_until(lambda: all(map(has_device, directories)), "every replica has the history", 10, 0.3)

        assert api.request("DELETE", "clients/pump")[0] == 204
        wait_until(lambda: set(map(has_device, directories)) == {False}, "every replica has erased it", 40, 0.3)
