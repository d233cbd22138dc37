"""Messages between AMQP 1.0 (Qpid Proton) and AMQP 0-9-1 (pika)."""

import uuid

import pika
import pytest
from proton import decimal64, int32, symbol

from harness import amqp
from harness.amqp10 import connect, receiver, send, sender, take

PROTOCOL = "amqp"
ID = uuid.UUID("00112233-4455-6677-8899-aabbccddeeff")


@pytest.fixture
def channel(server, token):
    with amqp.connect(server.address("amqp")) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare(token, durable=True)
        yield channel


@pytest.fixture
def connection(server, channel):
    with connect(server.address("amqp")) as connection:
        yield connection


def test_fields_of_1_0_become_basic_properties(connection, channel, token):
    fields = {"id": ID, "correlation_id": 7, "reply_to": "/queues/a%2Fb", "group_id": "g", "priority": 6, "ttl": 60}
    properties = {"n": int32(1), "s": "text", "decimal": decimal64(1), "nan": float("nan"), "CC": "not a key"}
    link = sender(connection, f"/queues/{token}")
    assert send(link, "grüß", properties=properties, annotations={symbol("x-list"): [1, "a"]}, **fields) == "accepted"
    _, got, body = channel.basic_get(token, auto_ack=True)
    assert body == "grüß".encode()
    assert got.headers == {"n": 1, "s": "text", "x-list": [1, "a"]}
    assert (got.message_id, got.correlation_id, got.reply_to, got.app_id) == (ID.urn, "7", "a/b", "g")
    assert (got.delivery_mode, got.priority, got.expiration, got.type) == (2, 6, "60000", None)


def test_basic_properties_become_fields_of_1_0(connection, channel, token):
    headers = {"n": 1, "table": {"a": 1}, "x-table": {"a": 1}, "x-exchange": "forged"}
    fields = {"correlation_id": ID.urn, "reply_to": "a/b", "type": "order", "timestamp": 1_700_000_000}
    channel.basic_publish("", token, b"\xff", pika.BasicProperties(headers=headers, expiration="60000", **fields))
    [got] = take(receiver(connection, f"/queues/{token}"))
    assert (got.body, got.properties, got.durable, got.ttl) == (b"\xff", {"n": 1}, False, 60)
    assert (got.correlation_id, got.reply_to, got.creation_time) == (ID, "/queues/a%2Fb", 1_700_000_000)
    assert got.annotations == {"x-exchange": "", "x-routing-key": token, "x-basic-type": "order", "x-table": {"a": 1}}


def test_map_body_survives_a_0_9_1_client_that_forwards_it(connection, channel, token):
    send(sender(connection, f"/queues/{token}"), {"a": [1, 2]})
    _, properties, body = channel.basic_get(token, auto_ack=True)
    assert properties.type == "amqp-1.0"
    channel.basic_publish("", token, body, properties)
    assert take(receiver(connection, f"/queues/{token}"))[0].body == {"a": [1, 2]}


def test_dead_letter_is_routed_by_its_properties_and_has_its_history(connection, channel, token):
    first = f"{token}-first"
    channel.queue_declare(first, durable=True, arguments={"x-dead-letter-exchange": "amq.headers"})
    channel.queue_bind(token, "amq.headers", arguments={token: 1})
    link = sender(connection, f"/queues/{first}")
    for number in (2, 1):
        send(link, f"number {number}", properties={token: number}, ttl=0.05)
    [got] = take(receiver(connection, f"/queues/{token}"))
    assert (got.body, got.ttl, got.annotations["x-first-death-queue"]) == ("number 1", 0, first)
    [death] = got.annotations["x-opt-deaths"]
    assert (death["reason"], death["count"], death["ttl"], list(death["routing-keys"])) == ("expired", 1, 50, [first])


def test_annotation_x_cc_adds_routing_keys(connection, channel, token):
    channel.queue_bind(token, "amq.direct", token)
    link = sender(connection, "/exchanges/amq.direct/unbound")
    assert send(link, "copy", annotations={symbol("x-cc"): [token]}) == "accepted"
    assert channel.basic_get(token, auto_ack=True)[2] == b"copy"
