"""The nodes of a cluster accept clients only after the import of `amqp.load_definitions` (ADR 128)."""

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import amqp
from harness.cluster import ALL_ROLES, SETTLE_TIMEOUT, Cluster
from harness.management import Management
from harness.waiting import wait_until

QUEUES = 20


def write_definitions(directory, prefix, more=(), users=()):
    """Binds queues to `amq.direct`, and returns the name of the last one."""
    names = [f"{prefix}{number}" for number in range(QUEUES)]
    binding = {"vhost": "/", "source": "amq.direct", "destination_type": "queue"}
    definitions = {
        "vhosts": [{"name": "/", "default_queue_type": "quorum"}],
        "queues": [{"vhost": "/", "name": name} for name in names] + list(more),
        "bindings": [binding | {"destination": name, "routing_key": name} for name in names],
        "users": [{"name": name, "password": "secret-password", "tags": ["administrator"]} for name in users],
        "permissions": [{"user": name, "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"} for name in users],
    }
    (directory / "definitions.json").write_text(json.dumps(definitions))
    return names[-1]


@contextlib.contextmanager
def new_cluster(directory, roles, data_shards=1):
    sections = {"amqp": [f'load_definitions = "{directory}/definitions.json"']}
    with contextlib.closing(Cluster(directory, data_shards=data_shards, sections=sections)) as cluster:
        try:
            for node in [cluster.add(each) for each in roles]:
                node.start()
            yield cluster
        finally:
            print(cluster.log())


def publish(node, key):
    """Connects as early as possible. An unroutable message raises an exception."""
    wait_until(node.status, f"{node} serves its status", SETTLE_TIMEOUT)
    with amqp.connect(node.address("amqp"), stack_timeout=2 * SETTLE_TIMEOUT) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("amq.direct", key, b"", mandatory=True)


def bindings_when_ready(node, queue):
    wait_until(node.is_ready, f"{node} is ready", 2 * SETTLE_TIMEOUT)
    return [binding["source"] for binding in Management.of(node).get("queues", "/", queue, "bindings")]


def test_clients_of_every_node_wait_although_an_object_is_rejected(tmp_path):
    last = write_definitions(tmp_path, "q", [{"vhost": "missing", "name": "rejected"}])
    with new_cluster(tmp_path, [ALL_ROLES, ("broker",)]) as cluster, ThreadPoolExecutor() as pool:
        publishers = [pool.submit(publish, node, last) for node in cluster.nodes]
        cluster.initialize(cluster.nodes[0])
        assert "amq.direct" in bindings_when_ready(cluster.nodes[1], last)
        for publisher in publishers:
            publisher.result()


@pytest.mark.slow
def test_clients_wait_for_a_changed_file_through_a_failover(tmp_path):
    write_definitions(tmp_path, "old")
    with new_cluster(tmp_path, [ALL_ROLES] * 3, data_shards=2) as cluster, ThreadPoolExecutor() as pool:
        cluster.initialize(cluster.nodes[0])
        cluster.settle()
        for node in cluster.nodes:
            node.kill()
        last = write_definitions(tmp_path, "new")
        for node in cluster.nodes:
            node.start()
        publishers = {node: pool.submit(publish, node, last) for node in cluster.nodes}
        first = cluster.nodes[0]
        wait_until(first.status, f"{first} serves its status", SETTLE_TIMEOUT)
        api = Management.of(first)
        wait_until(lambda: api.request("GET", "queues/%2F/new0")[0] == 200, "the import has begun", SETTLE_TIMEOUT)
        name = first.status()["leader"]
        next(node for node in cluster.nodes if node.name == name).kill()
        for node in cluster.running():
            assert "amq.direct" in bindings_when_ready(node, last)
            publishers[node].result()
        assert Management.of(cluster.settle()).get("queues", "/", last)["type"] == "quorum"


@pytest.mark.slow
def test_next_leader_repeats_an_incomplete_import_without_its_users(tmp_path):
    rejected = [{"vhost": "missing", "name": "rejected"}]
    last = write_definitions(tmp_path, "q", rejected, users=["admin", "deleted"])
    with new_cluster(tmp_path, [ALL_ROLES] * 3) as cluster:
        cluster.initialize(cluster.nodes[0])
        leader = cluster.settle()
        wait_until(leader.is_ready, "the import has ended", SETTLE_TIMEOUT)
        api = Management.of(leader, "admin", "secret-password")
        assert api.request("DELETE", "users/deleted")[0] == 204
        assert api.request("DELETE", f"queues/%2F/{last}")[0] == 204
        assert api.request("PUT", "users/admin", {"password": "changed-password", "tags": "administrator"})[0] == 204
        _, leader = cluster.fail_over()
        api = Management.of(leader, "admin", "changed-password")
        wait_until(lambda: api.request("GET", f"queues/%2F/{last}")[0] == 200, "the import is repeated", SETTLE_TIMEOUT)
        assert api.request("GET", "users/deleted")[0] == 404
