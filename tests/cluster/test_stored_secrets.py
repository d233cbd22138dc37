"""Rotates the key of the stored secrets in a cluster with a data shard, one node at a time."""

import contextlib

import pytest

from harness.api import Api
from harness.cluster import Cluster
from harness.s3 import to_toml
from harness.servers import ADMIN_PASSWORD
from harness.stored_secrets import NEW_KEY, OLD_KEY, SETTINGS, StoredSecrets, call
from harness.waiting import TIMEOUT, wait_until
from harness.webhook import Receiver


def with_keys(current, previous=""):
    return to_toml(SETTINGS | {"security.encryption_key": current, "security.previous_encryption_keys": previous})


@pytest.mark.slow
def test_key_is_rotated_with_rolling_restarts(tmp_path):
    cluster = Cluster(tmp_path, data_shards=1, more=with_keys(OLD_KEY))
    with Receiver() as receiver, contextlib.closing(cluster):
        leader = cluster.found().settle()
        user = {"user": "admin", "password": ADMIN_PASSWORD}
        assert Api(leader).request("POST", "setup", user, {"Cluster-Secret": leader.secret})[0] == 201
        call(leader, "PUT", "tenants/acme?shard=1")
        stored = StoredSecrets(leader, receiver)

        first = cluster.nodes[0]
        first.stop()
        first.more = with_keys(NEW_KEY)
        first.start()
        assert first.process.wait(TIMEOUT) != 0 and "security.previous_encryption_keys" in first.log()

        for keys in ((OLD_KEY, NEW_KEY), (NEW_KEY, OLD_KEY), (NEW_KEY,)):
            for node in cluster.nodes:
                node.stop()
                node.more = with_keys(*keys)
                node.start()
                leader = cluster.settle()
        stored.use(leader)
        for node in cluster.nodes:
            node.kill()
        assert stored.found_in(tmp_path) == set()


@pytest.mark.slow
def test_new_node_reports_a_wrong_key(tmp_path):
    with contextlib.closing(Cluster(tmp_path, more=with_keys(OLD_KEY))) as cluster:
        leader = cluster.found(1).settle()
        cluster.options["more"] = with_keys(NEW_KEY)
        node = cluster.add()
        node.start()
        wait_until(lambda: "lacks the cluster's key" in node.log(), "the node reports its key")
        assert "lacks the cluster's key" not in leader.log()
