"""A size limit overtakes the consumers of MQTT topics, which must be told about real losses only."""

import contextlib

import pytest
from confluent_kafka import Consumer, KafkaError, TopicPartition

from harness.api import Api
from harness.kafka import bootstrap
from harness.mqtt import Client
from harness.waiting import TIMEOUT

pytestmark = pytest.mark.on_cluster

DEVICES = ("slow", "stopped", "silent")


def consumer_of(server):
    config = {"bootstrap.servers": bootstrap(server), "group.id": "reader", "auto.offset.reset": "error"}
    return contextlib.closing(Consumer(config | {"enable.auto.commit": False, "fetch.wait.max.ms": 10}))


def read(consumer, device, offset):
    consumer.assign([TopicPartition(f"site.{device}", 0, offset)])
    return consumer.poll(TIMEOUT)


def end_offset(consumer, device):
    return consumer.get_watermark_offsets(TopicPartition(f"site.{device}", 0), TIMEOUT)[1]


def test_slow_consumer_learns_of_a_loss_when_a_crash_follows_the_removal(configured):
    server = configured("")
    assert Api(server).request("PATCH", "streams/_default", {"max_bytes": 100_000})[0] < 300
    with Client(server.address("mqtt")) as client, consumer_of(server) as consumer:
        for device in DEVICES:
            client.publish(f"site/{device}", b"read", qos=1)
        positions = {device: read(consumer, device, 0).offset() + 1 for device in DEVICES}

        client.publish("site/slow", b"lost", qos=1)
        client.publish("site/stopped", b"lost", qos=1)
        end = end_offset(consumer, "stopped")
        for _ in range(3):
            client.publish("site/camera", bytes(60_000), qos=1)
        client.publish("site/slow", b"kept", qos=1)
        client.publish("site/silent", b"kept", qos=1)
    server.kill_and_restart()

    with consumer_of(server) as consumer:
        for device in ("slow", "stopped"):
            message = read(consumer, device, positions[device])
            assert message.error(), f"the consumer of {device} has skipped to {message.value()}"
            assert message.error().code() == KafkaError._AUTO_OFFSET_RESET
        assert end_offset(consumer, "stopped") == end
        assert read(consumer, "silent", positions["silent"]).value() == b"kept"
