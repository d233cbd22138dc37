"""A client that asks for many copies of the same data cannot exceed the memory budget."""

import contextlib
import json
import select
import struct
from socket import create_connection

import pika
import pytest

from harness import amqp, amqp10_frames
from harness.api import Api
from harness.nats import RawClient
from harness.waiting import TIMEOUT

pytestmark = [pytest.mark.performance, pytest.mark.single_node("it measures one process")]

MIB = 1 << 20
BUDGET = 128 * MIB
# Waiting output has its own copy of a message of this size.
BODY = b"a" * 30_000


@pytest.fixture
def server(configured):
    server = configured(f"[memory]\nbudget = {BUDGET}\n", workers=1)
    server.idle_bytes = server.rss_bytes()
    return server


def assert_bounded(server, socket):
    """Checks the peak of the memory once the socket has output and the worker has finished its step."""
    assert select.select([socket], [], [], TIMEOUT)[0]
    Api(server).request("GET", "connections")
    assert (server.rss_bytes(peak=True) - server.idle_bytes) // MIB < 1.25 * BUDGET // MIB


def publish(subject, body, reply=""):
    body = body if isinstance(body, bytes) else json.dumps(body).encode()
    return f"PUB {subject} {reply} {len(body)}\r\n".encode() + body + b"\r\n"


@pytest.mark.parametrize(
    ("subscription", "subject", "body"),
    [
        ("{0}", "STREAM.CREATE.x", {"x" * 250_000: 1}),
        ("{0}", "DIRECT.GET.s", {"seq": 1, "batch": 10}),
        ("{0}", "CONSUMER.MSG.NEXT.s.c", {"batch": 10}),
        ("group{0} {0}", "CONSUMER.MSG.NEXT.s.c", {"batch": 10}),
    ],
    ids=["error", "direct get", "consumer", "queue groups"],
)
def test_jetstream_output_for_many_subscriptions(server, subscription, subject, body):
    with RawClient(server.address("nats")) as client:
        client.send("SUB setup setup\r\n")
        for request in (
            ("$JS.API.STREAM.CREATE.s", {"name": "s", "allow_direct": True}),
            ("$JS.API.CONSUMER.CREATE.s.c", {"stream_name": "s", "config": {"durable_name": "c"}}),
            *[("s", BODY)] * 10,
        ):
            assert b"error" not in client.send(publish(*request, "setup")).message()[4]
        client.send("".join(f"SUB inbox {subscription.format(sid)}\r\n" for sid in range(2000))).ping().ping()
        assert_bounded(server, client.send(publish(f"$JS.API.{subject}", body, "inbox")).socket)


HEADERS = b"NATS/1.0\r\na: " + BODY * 30 + b"\r\n\r\n"


@pytest.mark.parametrize(
    ("connections", "sids", "messages"),
    [
        (1, [f"{sid:04000}" for sid in range(500)], publish("a", b"") * 300),
        (40, range(15), b"HPUB a %d %d\r\n%s\r\n" % (len(HEADERS), len(HEADERS), HEADERS)),
    ],
    ids=["long sids", "many connections"],
)
def test_nats_messages_for_many_subscriptions(server, connections, sids, messages):
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(RawClient(server.address("nats"))) for _ in range(connections)]
        for client in clients:
            client.send("".join(f"SUB a {sid}\r\n" for sid in sids)).ping().ping()
        assert_bounded(server, client.send(messages).socket)


def repeated_partition(entry):
    return struct.pack(">ihci", 1, 1, b"t", 240_000) + entry * 240_000


@pytest.mark.parametrize(
    ("key", "version", "body"),
    [
        (2, 1, struct.pack(">i", -1) + repeated_partition(struct.pack(">iq", 0, -1))),
        (21, 0, repeated_partition(bytes(12)) + bytes(4)),
        (23, 2, repeated_partition(bytes(12))),
        # The compact lengths are those of a name of 32,000 bytes and of 9,000 partitions.
        (90, 0, b"\0\2\2g\2\x81\xfa\x01" + b"t" * 32_000 + b"\xa9\x46" + bytes(4 * 9_000 + 3)),
    ],
    ids=["ListOffsets", "DeleteRecords", "OffsetForLeaderEpoch", "DescribeShareGroupOffsets"],
)
def test_kafka_request_for_many_partitions(server, key, version, body):
    request = struct.pack(">hhih", key, version, 1, 0) + body
    with create_connection(server.address("kafka"), TIMEOUT) as client:
        client.sendall(struct.pack(">i", len(request)) + request)
        assert_bounded(server, client)
        assert client.recv(4)


def consume(client, queues):
    client.send(amqp.method(1, 60, 10, struct.pack(">IHB", 0, 100, 0))).method()
    for queue in queues:
        assert client.send(amqp.method(1, 60, 20, bytes(2) + amqp.short(queue) + bytes(6))).method()[:2] == (60, 21)


@pytest.mark.parametrize("kind", ["classic", "stream"])
def test_amqp_message_for_many_consumers(server, kind):
    queues = [f"q{number if kind == 'classic' else 0}" for number in range(2000 if kind == "classic" else 990)]
    with amqp.connect(server.address("amqp")) as connection, amqp.RawClient(server.address("amqp")) as client:
        client.handshake().open_channel()
        channel = connection.channel()
        for queue in set(queues):
            channel.queue_declare(queue, durable=True, arguments={"x-queue-type": kind})
            channel.queue_bind(queue, "amq.fanout")
        consume(client, queues)
        properties = pika.BasicProperties(delivery_mode=2, headers={"a": "a" * 90_000})
        channel.tx_select()
        for _ in range(3):
            channel.basic_publish("amq.fanout", "", BODY, properties)
        channel.tx_commit()
        # When the client has read its pending output, all consumers continue at once.
        for _ in range(2000):
            client.receive(30_000)
        assert_bounded(server, client.socket)


@pytest.mark.parametrize("window", [1, amqp10_frames.WINDOW], ids=["closed window", "unread socket"])
@pytest.mark.parametrize("kind", ["classic", "stream"])
def test_amqp_1_0_backlog_for_unlimited_credit(server, kind, window):
    with amqp.connect(server.address("amqp")) as connection, amqp10_frames.RawClient(server.address("amqp")) as client:
        client.begin(window=window)
        channel = connection.channel()
        channel.confirm_delivery()
        for number in range(200):
            queue = f"q{number if kind == 'classic' else 0}"
            channel.queue_declare(queue, durable=True, arguments={"x-queue-type": kind})
            channel.queue_bind(queue, "amq.fanout")
            assert client.attach(number, f"/queues/{queue}", credit=2**31 - 1)
        properties = pika.BasicProperties(delivery_mode=2, headers={"a": "a" * 90_000})
        for _ in range(300):
            channel.basic_publish("amq.fanout", "", BODY * 30, properties)
        assert_bounded(server, client.socket)
