"""Live messages that go from broker to broker instead of through their tenant's home (ADR 95)."""

import contextlib
import threading

import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.reasoncodes import ReasonCode

from harness import mqtt, nats
from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.ctl import Ctl
from harness.waiting import wait_until

DIRECT = "robust_cluster_direct_messages_total"
OPENED = "robust_cluster_direct_routes_opened_total"
BATCH = 200


class Publisher:
    """A NATS client that publishes the numbers from 0."""

    def __init__(self, node, subject, **connect):
        self.node, self.subject, self.sent = node, subject, 0
        self.client = nats.RawClient(node.address("nats"), **connect)

    def frames(self, count):
        numbers, self.sent = range(self.sent, self.sent + count), self.sent + count
        return "".join(f"PUB {self.subject} {len(str(number))}\r\n{number}\r\n" for number in numbers)

    def publish(self, count=BATCH):
        self.client.send(self.frames(count)).ping()

    def await_route(self):
        """Publishes until a whole batch has taken a direct route."""

        def is_direct():
            before = self.node.metric(DIRECT)
            self.publish()
            return self.node.metric(DIRECT) >= before + BATCH

        wait_until(is_direct, "the publisher has a direct route", SETTLE_TIMEOUT, interval=0.1)

    def close(self):
        self.client.close()


def subscriber(node, subscription, **connect):
    return nats.RawClient(node.address("nats"), **connect).send(f"SUB {subscription} 1\r\n").ping()


def numbers(client, count):
    return [int(client.message()[4]) for _ in range(count)]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """The leader of the default tenant's home, and the two other nodes. Each has two workers."""
    with contextlib.closing(Cluster(tmp_path_factory.mktemp("direct"), data_shards=1, workers=2)) as cluster:
        home = cluster.found().settle()
        yield home, *cluster.others(home)
        print(cluster.log())


def test_subscribers_on_all_nodes_get_every_message_and_the_home_counts_them(shared):
    home, first, _ = shared
    counted = home.metric("robust_broker_direct_messages_total") - first.metric(DIRECT)
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(subscriber(node, "fan.*")) for node in (*shared, first)]
        publisher = Publisher(first, "fan.out")
        publisher.await_route()
        assert home.metric("robust_broker_direct_routes") == 1
        publisher.client.send(publisher.frames(5_000)).close()
        for client in clients:
            assert numbers(client, publisher.sent) == list(range(publisher.sent))
    wait_until(lambda: home.metric("robust_broker_direct_routes") == 0, "the route has ended")
    assert home.metric("robust_broker_direct_messages_total") - first.metric(DIRECT) == counted


def test_new_subscriber_and_new_stream_get_the_next_message(shared):
    home, first, second = shared
    with contextlib.closing(Publisher(first, "late")) as publisher:
        publisher.await_route()
        with subscriber(second, "late") as late:
            start = publisher.sent
            publisher.publish()
            assert numbers(late, BATCH) == list(range(start, publisher.sent))
        publisher.await_route()
        assert Api(home).request("PUT", "streams/kept", {"filters": ["late"]})[0] < 300
        publisher.publish()
        wait_until(
            lambda: Api(home).get("streams/kept")["partition_details"][0]["end_offset"] == BATCH, "all are stored"
        )


def test_mqtt_order_spans_qos_levels_and_the_will(shared):
    _, first, second = shared
    will = {"topic": "order/will", "payload": b"last"}
    with mqtt.Client(second.address("mqtt")) as reader:
        reader.subscribe("order/#", 1)
        writer, sent = mqtt.Client(first.address("mqtt"), will=will).connect(), []

        def publish(count, qos=0):
            for _ in range(count):
                sent.append(b"%d" % len(sent))
                writer.publish("order/a", sent[-1], qos)

        for qos in (1, 2, 0):
            goal = first.metric(DIRECT) + BATCH
            wait_until(lambda goal=goal: publish(BATCH) or first.metric(DIRECT) >= goal, "a route", SETTLE_TIMEOUT)
            publish(BATCH)
            publish(1, qos)
        writer.disconnect(ReasonCode(PacketTypes.DISCONNECT, "Disconnect with will message"))
        assert [message.payload for message in reader.take(len(sent) + 1)] == [*sent, b"last"]


def test_queue_group_shares_the_messages(shared):
    _, first, second = shared
    with contextlib.closing(Publisher(first, "work")) as publisher:
        members, received = [subscriber(node, "work pool") for node in (first, second)], [[], []]
        publisher.await_route()
        publisher.publish()
        for member, own in zip(members, received):
            with member:
                member.send("UNSUB 1\r\nPING\r\n")
                while (line := member.next_line()) != b"PONG":
                    own += [] if line.startswith(b"MSG") else [int(line)]
        assert sorted(received[0] + received[1]) == list(range(publisher.sent))
        assert min(map(len, received)) > publisher.sent // 3


def test_trace_ends_a_quiet_route(shared, tmp_path):
    home, first, _ = shared
    with contextlib.closing(Publisher(first, "traced")) as publisher:
        publisher.await_route()
        wait_until(lambda: home.metric("robust_broker_direct_messages_total") == first.metric(DIRECT), "a report")
        with Ctl(tmp_path, home).start("trace", "--filter", "traced", "--for", "30s") as trace:
            try:
                # Without a trace, a quiet route lasts for ten seconds.
                wait_until(lambda: home.metric("robust_broker_direct_routes") == 0, "the route has ended", 6)
                publisher.publish(1)
                assert "traced" in trace.stdout.readline()
            finally:
                trace.kill()


@pytest.mark.slow
def test_lower_size_limit_ends_a_route(sharded, tmp_path):
    home = sharded.settle()
    Ctl(tmp_path, home).run("setup", "--password-stdin", text="admin-password\n")
    login = {"user": "admin", "pass": "admin-password"}
    with contextlib.closing(Publisher(sharded.others(home)[0], "a", **login)) as publisher:
        publisher.await_route()
        Ctl(tmp_path, home).run("config", "set", "limits.max_message_bytes=2000")
        wait_until(lambda: home.metric("robust_broker_direct_routes") == 0, "the route has ended", 6)


@pytest.mark.slow
def test_permissions_apply_to_an_open_route(sharded, tmp_path):
    Ctl(tmp_path, sharded.nodes[0]).run("setup", "--password-stdin", text="admin-password\n")
    admin = Api(sharded.nodes[0], "admin", "admin-password")
    assert admin.request("PUT", "tenants/acme?shard=2")[0] == 200

    def grant(user, *grants):
        assert admin.request("PUT", f"users/{user}", {"grants": grants, "tenant": "acme"})[0] == 200

    for user in ("writer", "reader", "other"):
        grant(user, "allow all subject **")
        assert admin.request("PUT", f"users/{user}/password", {"password": "passphrase"})[0] == 204
    first, second = sharded.others(sharded.shard_leader(2))
    login = {"pass": "passphrase"}
    with (
        subscriber(second, ">", user="reader", **login) as reader,
        subscriber(second, ">", user="other", **login) as other,
        subscriber(second, "pay", user="admin", **{"pass": "admin-password"}) as other_tenant,
        contextlib.closing(Publisher(first, "pay", user="writer", **login)) as publisher,
    ):
        publisher.await_route()
        assert numbers(reader, publisher.sent) == list(range(publisher.sent))
        grant("reader", "allow all subject **", "deny consume subject pay")
        publisher.await_route()
        assert numbers(other, publisher.sent) == list(range(publisher.sent))
        reader.ping()
        other_tenant.ping()
        grant("reader", "allow all subject **")
        start = publisher.sent
        publisher.await_route()
        assert numbers(other, publisher.sent - start) == list(range(start, publisher.sent))
        assert numbers(reader, 1)[0] >= start
        grant("writer", "allow all subject other")
        assert b"Permissions Violation" in publisher.client.send(publisher.frames(1)).next_line()
        other.ping()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_publisher_continues_when_the_node_of_a_subscriber_fails(sharded, fault):
    home = sharded.settle()
    first, second = sharded.others(home)
    with subscriber(home, "a") as staying, subscriber(second, "a"):
        with contextlib.closing(Publisher(first, "a")) as publisher:
            publisher.await_route()
            opened = first.metric(OPENED)
            getattr(second, fault)()
            wait_until(lambda: publisher.publish() or first.metric(OPENED) > opened, "a new route", SETTLE_TIMEOUT, 0.1)
            publisher.await_route()
            assert numbers(staying, publisher.sent) == list(range(publisher.sent))
        if fault == "pause":
            assert first.metric("robust_cluster_failover_dropped_messages_total") > 0
            second.resume()


@pytest.mark.slow
def test_shutdown_waits_for_the_messages_in_flight(sharded):
    broker = sharded.add(("broker",))
    broker.start()
    receiver = sharded.others(sharded.settle())[0]
    with subscriber(receiver, "a") as client, contextlib.closing(Publisher(broker, "a")) as publisher:
        publisher.await_route()
        assert numbers(client, publisher.sent) == list(range(publisher.sent))
        receiver.pause()
        publisher.client.send(f"PUB a 10000\r\n{'x' * 10_000}\r\n" * 100).ping()
        resume = threading.Timer(1.5, receiver.resume)
        resume.start()
        broker.stop()
        resume.join()
        assert [len(client.message()[4]) for _ in range(100)] == [10_000] * 100


@pytest.mark.slow
def test_route_opens_again_after_a_failover_of_the_home(sharded):
    broker = sharded.add(("broker",))
    broker.start()
    home = sharded.settle()
    with subscriber(sharded.others(home)[0], "a") as client, contextlib.closing(Publisher(broker, "a")) as publisher:
        publisher.await_route()
        # After a route with few messages, the publisher would wait longer for the next one.
        publisher.publish(2_000)
        before = publisher.sent
        assert numbers(client, before) == list(range(before))
        sharded.fail_over()
        publisher.await_route()
        start = publisher.sent
        publisher.publish()
        received = [before - 1]
        while received[-1] < publisher.sent - 1:
            received += numbers(client, 1)
        assert received == sorted(set(received))
        assert received[-BATCH] == start


@pytest.mark.slow
def test_setting_keeps_the_messages_at_the_home(tmp_path):
    with contextlib.closing(Cluster(tmp_path, data_shards=1, settings={"direct_routes": False})) as cluster:
        first, second = cluster.others(cluster.found().settle())
        with subscriber(second, "a") as client, contextlib.closing(Publisher(first, "a")) as publisher:
            publisher.publish(5_000)
            assert numbers(client, publisher.sent) == list(range(publisher.sent))
        assert first.metric("robust_cluster_direct_routes_requested_total") == 0
