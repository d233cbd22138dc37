"""Writes numbered records through Kafka, and checks them through Kafka and JetStream."""

import asyncio
import random
import re
import time

import confluent_kafka
import nats
from nats.js.api import AckPolicy, ConsumerConfig

from .waiting import wait_until

RECORD_BYTES = 32 << 10
MARKER = b"confidential"
# With these settings, a few megabytes make several flushes and objects, and no uploaded record stays on the disk.
SMALL = {
    "storage.segment_bytes": "1MiB",
    "storage.flush_threshold_segments": 2,
    "tier.object_bytes": "1MiB",
    "tier.local_max_age": "0s",
    # The usage of the machine's disk must not evict anything.
    "tier.max_disk_percent": 100,
    "tier.delete_delay": "1s",
}


def value(number):
    """Returns the incompressible value of the record at an offset."""
    return b"%012d" % number + MARKER + random.Random(number).randbytes(RECORD_BYTES - 24)


def metric(server, name):
    """Returns the value of a sample, whose name includes its labels."""
    return float(re.search(rf"^robust_{re.escape(name)} (\S+)$", server.http("/metrics")[1], re.MULTILINE)[1])


def stored(server, tier):
    return metric(server, f'tenant_stored_bytes{{tier="{tier}"}}')


def requests(server, operation):
    return metric(server, f'object_store_requests_total{{store="tier",operation="{operation}"}}')


def has_no_record(size):
    """Returns whether files of this total size can hold only the client history, which is never evicted or deleted."""
    return size < RECORD_BYTES


def packs_with_records(s3, prefix):
    # A listed object can be deleted before it is read, which gives a short error body.
    return {key for key in s3.packs(f"{prefix}/tier") if not has_no_record(len(s3.request("GET", key)[1]))}


def await_eviction(server, seconds=30):
    """Waits until all data files with records have been uploaded and deleted."""
    wait_until(
        lambda: stored(server, "object") > 0 and has_no_record(metric(server, "storage_data_file_bytes")),
        "all data files are evicted",
        seconds,
    )


def with_jetstream(server, scenario):
    async def run():
        client = await nats.connect("nats://{}:{}".format(*server.address("nats")), pending_size=0)
        try:
            return await scenario(client.jetstream(timeout=30))
        finally:
            await client.close()

    return asyncio.run(run())


def create_stream(server, name):
    with_jetstream(server, lambda js: js.add_stream(name=name, subjects=[name]))


class Writer:
    """An idempotent producer, so that the record with a number has that offset, also after retries."""

    def __init__(self, server, topic, **options):
        address = "{}:{}".format(*server.address("kafka"))
        self.producer = confluent_kafka.Producer(
            {
                "bootstrap.servers": address,
                "enable.idempotence": True,
                "batch.size": 256 << 10,
                "queue.buffering.max.kbytes": 16 << 10,
                "reconnect.backoff.max.ms": 200,
                "log_level": 0,
            }
            | options
        )
        self.topic, self.sent, self.acknowledged, self.errors = topic, 0, 0, []

    def _on_result(self, error, _message):
        if error:
            self.errors.append(error)
        else:
            self.acknowledged += 1

    def send(self, count):
        """Queues records without waiting for their acknowledgements."""
        end = self.sent + count
        while self.sent < end:
            try:
                self.producer.produce(self.topic, value(self.sent), partition=0, on_delivery=self._on_result)
                self.sent += 1
            except BufferError:
                self.producer.poll(0.01)
        self.producer.poll(0)

    def write(self, count):
        self.send(count)
        assert self.producer.flush(120) == 0 and not self.errors, self.errors[:3]


def kafka_reader(server, topic, first=0, rack=""):
    address = "{}:{}".format(*server.address("kafka"))
    options = {"group.id": "unused", "enable.auto.commit": False, "auto.offset.reset": "error", "log_level": 0}
    options |= {"fetch.queue.backoff.ms": 10, "client.rack": rack}
    consumer = confluent_kafka.Consumer({"bootstrap.servers": address} | options)
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, first)])
    return consumer


def expect_records(consumer, numbers, seconds=30):
    """Asserts that the next records have exactly these offsets and their values. Errors must be retriable."""
    for number in numbers:
        end = time.monotonic() + seconds
        while (message := consumer.poll(0.1)) is None or message.error():
            assert time.monotonic() < end, f"offset {number} did not arrive: {message and message.error()}"
        assert message.offset() == number and message.value() == value(number), (number, message.offset())


def check_kafka(server, topic, count):
    consumer = kafka_reader(server, topic)
    try:
        expect_records(consumer, range(count))
    finally:
        consumer.close()


def check_jetstream(server, stream, count):
    async def scenario(js):
        subscription = await js.pull_subscribe(stream, stream=stream, config=ConsumerConfig(ack_policy=AckPolicy.NONE))
        number = 0
        while number < count:
            for message in await subscription.fetch(min(128, count - number), timeout=30):
                assert message.metadata.sequence.stream == number + 1 and message.data == value(number), number
                number += 1

    with_jetstream(server, scenario)
