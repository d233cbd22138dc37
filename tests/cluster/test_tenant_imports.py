"""Imports between tenants whose homes are different data shards (ADR 130)."""

import contextlib

import pytest

from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.ctl import Ctl
from harness.nats import RawClient
from harness.waiting import TIMEOUT, wait_until

RULES = """
[[export]]
name = "echo"
tenant = "shop"
service = "echo"

[[import]]
name = "echo"
tenant = "billing"
from = "shop"
service = "echo"
to = "shop.echo"
"""


def connect(node, user, subject):
    return RawClient(node.address("nats"), user=user, **{"pass": "passphrase"}).send(f"SUB {subject} 1\r\n").ping()


def is_answered(cluster, seconds=1):
    first, last = cluster.running()[0], cluster.running()[-1]
    with connect(first, "shop", "echo") as shop, connect(last, "billing", "_INBOX.1") as billing:
        for client in (shop, billing):
            client.socket.settimeout(seconds)
        with contextlib.suppress(TimeoutError):
            billing.send("PUB shop.echo _INBOX.1 0\r\n\r\n")
            shop.send(b"PUB " + shop.message()[2] + b" 2\r\nok\r\n")
            return billing.message()[4] == b"ok"
    return False


@pytest.mark.slow
def test_import_survives_the_failover_of_each_shard(tmp_path):
    cluster = Cluster(tmp_path, data_shards=3, settings={"election_timeout": "2s"}, more=RULES)
    with contextlib.closing(cluster):
        cluster.found()
        Ctl(tmp_path, cluster.nodes[0]).run("setup", "--password-stdin", text="admin-password\n")
        admin = Api(cluster.nodes[1], "admin", "admin-password")
        for shard, name in enumerate(("shop", "billing"), 1):
            assert admin.request("PUT", f"tenants/{name}?shard={shard}")[0] == 200
            assert admin.request("PUT", f"users/{name}", {"grants": ["allow all subject **"], "tenant": name})[0] == 200
            assert admin.request("PUT", f"users/{name}/password", {"password": "passphrase"})[0] == 204
        wait_until(lambda: is_answered(cluster), "a request is answered", SETTLE_TIMEOUT)
        # Each home must also fail while the leader of shard 0 stays, so all other nodes fail first.
        leader = cluster.settle()
        for node in [*cluster.others(leader), leader]:
            node.kill()
            cluster.settle()
            wait_until(lambda: is_answered(cluster), f"a request is answered without {node}", SETTLE_TIMEOUT)
            node.start()
            cluster.settle()


@pytest.mark.slow
def test_import_is_active_for_the_first_clients_after_a_restart(tmp_path):
    with contextlib.closing(Cluster(tmp_path, more=RULES)) as cluster:
        (node,) = cluster.found(1).nodes
        Ctl(tmp_path, node).run("setup", "--password-stdin", text="admin-password\n")
        admin = Api(node, "admin", "admin-password")
        for name in ("shop", "billing"):
            assert admin.request("PUT", f"tenants/{name}")[0] == 200
            assert admin.request("PUT", f"users/{name}", {"grants": ["allow all subject **"], "tenant": name})[0] == 200
            assert admin.request("PUT", f"users/{name}/password", {"password": "passphrase"})[0] == 204
        node.kill()
        node.start()
        wait_until(node.is_ready, f"{node} is ready", SETTLE_TIMEOUT)
        assert is_answered(cluster, TIMEOUT)
