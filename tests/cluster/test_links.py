"""Limits, tenants and administration for clients whose node reaches the leader through a link."""

import contextlib
import json
import socket
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest

from harness import amqp, kafka, mqtt, nats
from harness.api import Api
from harness.cluster import Cluster
from harness.server import run_cli
from harness.waiting import TIMEOUT, wait_until

ADMINISTRATIVE_ACTION = 0x98
MIB = 1 << 20
PASSWORD = "correct horse"


def start(cluster, configure):
    """Starts three voters with an administrator, and returns the leader first. `configure` returns more settings."""
    first, *_, last = [cluster.add() for _ in range(3)]
    done = run_cli("init", "--data-dir", first.data, "--password-stdin", given=PASSWORD)
    assert done.returncode == 0, done.stderr
    for node in cluster.nodes:
        node.more = configure(last)
        node.start()
    cluster.initialize(first)
    assert cluster.settle() is first
    return cluster.nodes


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    """The leader, a follower, and a follower whose MQTT port belongs to the tenant acme."""
    with contextlib.closing(Cluster(tmp_path_factory.mktemp("links"), workers=2)) as cluster:
        yield start(cluster, lambda last: f'[security]\nport_tenants = ["{last.ports["mqtt"]}=acme"]\n')


def admin(node):
    return Api(node, "admin", PASSWORD)


def connection_of(node, client_id):
    (found,) = [one for one in admin(node).all("connections", limit=1) if one["client"] == client_id]
    return found


def test_connections_of_all_nodes_are_listed_and_kicked(nodes):
    leader, broker, other = nodes
    with (
        mqtt.Client(leader.address("mqtt"), client_id="near"),
        mqtt.Client(broker.address("mqtt"), client_id="far") as far,
    ):
        near, listed = connection_of(other, "near"), connection_of(other, "far")
        assert (near["node"], listed["node"]) == (leader.name, broker.name)
        assert listed["address"] == "{}:{}".format(*far.paho.socket().getsockname()) and listed["received_bytes"] > 0
        assert admin(other).request("DELETE", f"connections/{listed['id']}")[0] == 204
        assert far.ended.get(timeout=TIMEOUT).value == ADMINISTRATIVE_ACTION


def test_remote_client_is_traced(nodes):
    leader, broker, _ = nodes
    url = f"http://{leader.host}:{leader.ports['http']}/api/v1/trace?client=traced"
    with (
        mqtt.Client(broker.address("mqtt"), client_id="traced") as client,
        urllib.request.urlopen(urllib.request.Request(url, headers=admin(leader).headers), timeout=TIMEOUT) as trace,
    ):
        client.publish("traced/topic", b"x", 1)
        event = json.loads(next(line for line in trace if b"publish" in line))
        traced = admin(leader).get(f"connections/{event['connection']}")
        assert "traced" in event["description"] and traced["address"] == connection_of(leader, "traced")["address"]


def test_ban_applies_to_the_real_address_of_a_remote_client(nodes):
    leader, broker, _ = nodes

    def connect():
        client = socket.create_connection(broker.address("mqtt"), TIMEOUT, source_address=("127.0.0.9", 0))
        client.sendall(b"\x10\x0c\0\x04MQTT\x04\x02\0\0\0\0")
        return client

    def receive(client):
        with contextlib.suppress(ConnectionResetError):
            return client.recv(4)
        return b""

    with connect() as open_client:
        assert receive(open_client) == b"\x20\x02\0\0"
        assert admin(leader).request("PUT", "bans/address:127.0.0.9", {})[0] == 200
        assert receive(open_client) == b""
    with connect() as new_client:
        # The session answers "server unavailable" if it has read the CONNECT before the leader's refusal arrives.
        assert receive(new_client) in (b"", b"\x20\x02\0\x03")


def test_port_of_a_follower_selects_its_tenant(nodes):
    leader, broker, of_acme = nodes
    assert admin(leader).request("PUT", "tenants/acme")[0] == 200
    with (
        mqtt.Client(of_acme.address("mqtt"), client_id="inside") as inside,
        mqtt.Client(broker.address("mqtt")) as outside,
    ):
        inside.subscribe("plant", 1)
        outside.publish("plant", b"outside", 1)
        inside.publish("plant", b"inside", 1)
        assert inside.next().payload == b"inside"
        assert connection_of(leader, "inside")["tenant"] == "acme"


def test_rate_limit_throttles_a_remote_client(empty):
    _, broker, _ = start(empty, lambda _: '[quota]\nbytes_in_per_second = "100KiB"\n')
    with mqtt.RawClient(broker.address("mqtt")) as raw:
        raw.connect()
        began = time.monotonic()
        raw.send(mqtt.publish_packet("slow", bytes(1000)) * 300 + b"\xc0\0")
        assert raw.packet() == (0xD0, b"")
    assert time.monotonic() - began >= 1, "only the first second of credit is free"


def test_large_reads_cross_a_link_intact(nodes):
    values = [bytes([number]) * (MIB // 2) for number in range(4)]
    with kafka.RawClient(nodes[1].address("kafka")) as wire:
        kafka.create_topic(wire, "large")
        for value in values:
            assert kafka.produce(wire, "large", kafka.batch([(None, value, [])])).error_code == 0
        for offset, value in enumerate(values):
            assert value in kafka.fetch(wire, "large", offset).records


@pytest.mark.slow
def test_consumer_that_does_not_read_is_paused_without_stalling_its_link(nodes):
    leader, broker, _ = nodes
    count, size = 400, MIB // 4
    with amqp.connect(leader.address("amqp")) as own, amqp.connect(broker.address("amqp")) as idle:
        channel = own.channel()
        channel.queue_declare("backlog", durable=True)
        channel.confirm_delivery()
        for _ in range(count):
            channel.basic_publish("", "backlog", bytes(size), pika.BasicProperties(delivery_mode=2))
        consumer = amqp.Consumer(idle.channel(), "backlog", auto_ack=True)

        def ready():
            return channel.queue_declare("backlog", passive=True).method.message_count

        wait_until(lambda: any(one["pending_bytes"] for one in admin(leader).all("connections")), "output is pending")
        # Consecutive connections go to different workers, so one of these shares the consumer's link.
        for _ in range(2):
            with mqtt.Client(broker.address("mqtt")) as client:
                client.subscribe("alive", 1)
                client.publish("alive", b"x", 1)
                assert client.next().payload == b"x"
        assert ready() > count // 2
        assert [len(consumer.next()[2]) for _ in range(count)] == [size] * count


def test_burst_keeps_its_order_across_two_links(nodes):
    _, first, second = nodes
    with nats.RawClient(first.address("nats")) as publisher, nats.RawClient(second.address("nats")) as subscriber:
        subscriber.send("SUB burst 1\r\n").ping()
        with ThreadPoolExecutor(1) as pool:
            received = pool.submit(lambda: [subscriber.message()[4] for _ in range(5_000)])
            publisher.send(b"".join(b"PUB burst 5\r\n%05d\r\n" % number for number in range(5_000))).ping()
            assert received.result() == [b"%05d" % number for number in range(5_000)]
