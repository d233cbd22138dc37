"""The choice of the storage engine, and state that is too large to be held as messages in memory."""

import contextlib
import os

import pika
import pytest
from confluent_kafka.admin import AdminClient

from harness import tier
from harness.amqp import Consumer, connect
from harness.mqtt import Client
from harness.server import Server, run_cli
from harness.waiting import wait_until


def test_directory_of_another_engine_is_rejected(tmp_path):
    server = Server(tmp_path)
    server.stop()
    own = os.environ.get("INTEROP_ENGINE", "journal")
    if own == "memory":
        pytest.skip("the memory engine has no files")
    for other in {"journal", "rocksdb", "memory"} - {own}:
        done = run_cli("start", "--config", server.config, "--set", f"storage.engine={other}")
        assert done.returncode != 0 and f'set storage.engine = "{own}"' in done.stderr


def test_check_refuses_the_engine_settings_that_the_start_refuses(tmp_path):
    # A build without RocksDB refuses the engine, and one with it refuses the size.
    settings = [f"data_dir={tmp_path}", "storage.engine=rocksdb", "storage.segment_bytes=8MiB"]
    done = run_cli("config", "check", *(f"--set={setting}" for setting in settings))
    assert done.returncode != 0 and 'the engine "rocksdb"' in done.stderr


@pytest.mark.parametrize("setting", ["storage.engine=journal", "data_dir=data"])
def test_development_server_refuses_options_that_promise_durable_data(setting):
    done = run_cli("dev", "--free-ports", "--set", setting)
    assert done.returncode != 0 and "keeps its data in memory" in done.stderr


def test_memory_engine_stays_within_the_budget(tmp_path, monkeypatch):
    monkeypatch.setenv("INTEROP_ENGINE", "memory")
    with contextlib.closing(Server(tmp_path, more='[memory]\nbudget = "64MiB"\n')) as server:
        address = server.address("kafka")
        options = {"enable.idempotence": False, "retries": 0, "queue.buffering.max.kbytes": 1 << 10}
        writer = tier.Writer(server, "events", **options)
        while not writer.errors:
            assert writer.acknowledged * tier.RECORD_BYTES < 40 << 20
            writer.send(16)
            writer.producer.flush(30)
        used = lambda: tier.metric(server, "tenant_memory_used_bytes")  # noqa: E731
        wait_until(lambda: used() > 30 << 20, "the records count for the tenant")
        admin = AdminClient({"bootstrap.servers": "{}:{}".format(*address)})
        admin.delete_topics(["events"])["events"].result()
        wait_until(lambda: used() < 8 << 20, "the deletion frees the memory")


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
