"""The choice of the storage engine, and state that is too large to be held as messages in memory."""

import os

import pika
import pytest

from harness.amqp import Consumer, connect
from harness.mqtt import Client
from harness.server import Server, run_cli


def test_directory_of_another_engine_is_rejected(tmp_path):
    server = Server(tmp_path)
    server.stop()
    own = os.environ.get("INTEROP_ENGINE", "journal")
    if own == "memory":
        pytest.skip("the memory engine has no files")
    other = "journal" if own == "rocksdb" else "rocksdb"
    done = run_cli("start", "--config", server.config, "--set", f"storage.engine={other}")
    assert done.returncode != 0 and f'set storage.engine = "{own}"' in done.stderr


def test_durable_queue_keeps_more_transient_messages_than_fit_into_memory(tmp_path):
    if os.environ.get("INTEROP_ENGINE") == "memory":
        pytest.skip("the memory engine has no disk")
    server = Server(tmp_path, 2, '\n[memory]\nbudget = "48MiB"\n')
    try:
        connection = connect(server.address("amqp"))
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("q", durable=True)
        bodies = [b"%08d" % number * 16_384 for number in range(400)]
        for body in bodies:
            channel.basic_publish("", "q", body, pika.BasicProperties(delivery_mode=1))
        consumer = Consumer(channel, "q", auto_ack=True)
        assert all(consumer.next()[2] == body for body in bodies)
        connection.close()
    finally:
        server.close()


def test_retained_message_keeps_its_properties_when_read_from_its_row(own_server, token):
    with Client(own_server.address("mqtt")) as client:
        for payload in (b"old", b"new"):
            client.publish(f"{token}/a", payload, 1, retain=True, ContentType="text/plain", UserProperty=("k", "v"))
        client.subscribe(f"{token}/+", 1)
        message = client.next()
    assert (message.payload, message.qos, message.retain) == (b"new", 1, True)
    assert (message.properties.ContentType, message.properties.UserProperty) == ("text/plain", [("k", "v")])
