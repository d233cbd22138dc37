"""A dropped message is counted, and a log line names its object and the reason."""

import re

import pika
import pytest
from proton import uint

from harness import amqp, amqp10_frames, kafka
from harness.nats import RawClient
from harness.waiting import wait_until

pytestmark = pytest.mark.single_node("it reads the counters of one process")


def counted(server, metric):
    lines = server.http("/metrics")[1].splitlines()
    return sum(int(line.split()[-1]) for line in lines if line.startswith(f"robust_{metric}_total"))


def await_drops(server, metric, count, line):
    wait_until(lambda: re.search(line, server.log()), f"the log has {line}")
    wait_until(lambda: counted(server, metric) == count, f"{metric} is {count}")


def test_queue_reports_each_reason(own_server):
    with amqp.connect(own_server.address("amqp")) as connection:
        channel = connection.channel()

        def fill(queue, count, arguments):
            channel.queue_declare(queue, durable=True, arguments=arguments)
            for _ in range(count):
                channel.basic_publish("", queue, b"", pika.BasicProperties(delivery_mode=2))

        fill("short", 3, {"x-max-length": 1})
        fill("closed", 1, {"x-max-length": 0, "x-overflow": "reject-publish"})
        channel.basic_publish("", "closed", b"")
        fill("brief", 1, {"x-message-ttl": 0})
        fill("jobs", 2, {"x-queue-type": "quorum", "x-delivery-limit": 0})
        consumer = amqp.Consumer(channel, "jobs")
        for (method, *_), requeue in zip(consumer.take(2), (True, False), strict=True):
            channel.basic_reject(method.delivery_tag, requeue)

        await_drops(own_server, "broker_queue_discarded", 2, "of queue jobs: it has reached the delivery limit")
        await_drops(own_server, "broker_queue_discarded", 2, "of queue jobs: a consumer has rejected it")
        await_drops(own_server, "broker_queue_length_dropped", 3, "of queue short: the queue has reached its length")
        await_drops(own_server, "broker_queue_length_dropped", 3, "of queue closed: the queue is full")
        await_drops(own_server, "publishes_rejected", 1, "rejected a message for queue closed: .*messages per queue")
        await_drops(own_server, "broker_queue_expired", 1, "of queue brief: it has expired")


def test_refused_publishes_without_acknowledgements_are_reported(own_server):
    with kafka.RawClient(own_server.address("kafka")) as wire:
        kafka.create_topic(wire, "orders")
        batch = kafka.batch([(None, b"x", [])] * 3)
        topics = [kafka.produce_topic("missing", batch), kafka.produce_topic("orders", batch[:-1])]
        wire.send("Produce", 8, transactional_id=None, acks=0, timeout_ms=1000, topic_data=topics)
        await_drops(own_server, "dropped_publishes", 6, "of topic missing has failed: .*not found")
        await_drops(own_server, "dropped_publishes", 6, "of topic orders has failed: the record batch is shorter")

    with amqp10_frames.RawClient(own_server.address("amqp")) as client:
        assert client.begin().attach(0, "jobs")
        client.put(amqp10_frames.TRANSFER, uint(0), uint(0), b"t", uint(0), True, payload=b"\x40")
        await_drops(own_server, "dropped_publishes", 7, "link 'link0' has refused it: invalid message")

    before = counted(own_server, "publishes_rejected")
    with RawClient(own_server.address("nats")) as client:
        headers = "NATS/1.0\r\nNats-Expected-Stream: other\r\n\r\n"
        client.send(f"HPUB orders {len(headers)} {len(headers)}\r\n{headers}\r\n")
        await_drops(own_server, "publishes_rejected", before + 1, "dropped a message for subject orders: ")
