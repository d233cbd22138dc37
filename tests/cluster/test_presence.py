"""Client events tell the truth about the clients of all nodes after a node or the leader is lost."""

import pytest

from conftest import closing
from harness import events, mqtt, nats
from harness.cluster import Cluster
from harness.events import outline, wait_for
from harness.tasks import payloads, stream, table, wait_for_status
from harness.waiting import wait_until

pytestmark = pytest.mark.slow

SENDERS = stream("out") + table("pipeline", name="p", from_="in/#", select={"client": "client_id"}, to="out/all")
TIMEOUT_S = 60


@pytest.fixture(params=[1, 3], ids=["one shard", "three shards"])
def empty(tmp_path, request):
    yield from closing(Cluster(tmp_path, data_shards=request.param, more=events.COPY + SENDERS))


def connect(node, client_id):
    return mqtt.RawClient(node.address("mqtt")).connect(client_id=client_id, keepalive=0)


def test_only_the_clients_of_a_lost_node_are_reported(cluster):
    leader = cluster.settle()
    first, second = cluster.others(leader)
    clients = {name: connect(node, name) for name, node in (("lost", leader), ("moved", leader), ("kept", first))}
    with nats.RawClient(second.address("nats")).ping():
        wait_for(leader, 4, TIMEOUT_S)
        old, leader = cluster.fail_over()
        clients["moved"] = connect(second, "moved")
        assert outline(wait_for(leader, 2, TIMEOUT_S, clientid="lost")) == ["connected", "server_failure"]
        assert outline(events.read(leader, clientid="moved")) == ["connected", "server_failure", "connected"]
        assert outline(events.read(leader, clientid="kept") + events.read(leader, protocol="nats")) == ["connected"] * 2

    wait_for_status(leader, "pipelines/p", state="running")
    clients["kept"].send(mqtt.publish_packet("in/a", b"{}") + b"\xe0\0")
    assert outline(wait_for(leader, 2, clientid="kept")) == ["connected", "normal"]
    assert wait_until(lambda: payloads(leader, "out"), "the message arrives") == ['{"client":"kept"}']

    old.start()
    assert cluster.settle() is not old
    with connect(old, "follower"):
        wait_for(leader, 1, clientid="follower")
        old.kill()
        assert outline(wait_for(leader, 2, TIMEOUT_S, clientid="follower")) == ["connected", "server_failure"]


def test_new_leader_stores_its_first_transient_message_for_a_rule(cluster):
    old = cluster.settle()
    wait_for_status(old, "pipelines/p", state="running")
    with mqtt.Client(old.address("mqtt"), client_id="pump") as client:
        # The next leader publishes this message as soon as it opens, which is before its rules start.
        client.publish("$delayed/1/in/a", "{}", 0)
        client.publish("stored", "", 1)
        old.kill()
    leader = cluster.settle()
    assert wait_until(lambda: payloads(leader, "out"), "the message arrives", TIMEOUT_S) == ['{"client":"pump"}']
