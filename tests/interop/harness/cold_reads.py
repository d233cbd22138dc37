"""Fills topics whose partitions get little data per upload, and measures what reading them from the tier costs."""

import contextlib
import random
import struct
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka

from . import kafka, tier
from .waiting import let_time_pass, wait_until

RECEIVED = 'object_store_bytes_total{store="tier",direction="received"}'
# The objects have their default size, which determines the extents that are merged.
SETTINGS = tier.SMALL | {"tier.object_bytes": "16MiB", "tier.cache_bytes": "16MiB", "tier.delete_delay": "1h"}
# A measurement begins when no data file is left, but the client history keeps its local copy.
SETTINGS |= {"history.persist": False}


def value(partition, offset, size):
    return b"%06d%06d" % (partition, offset) + random.Random(partition << 32 | offset).randbytes(size - 12)


class Topic:
    """A topic with the same number of records of `size` bytes in each partition."""

    def __init__(self, server, name, partitions, size=200):
        self.server, self.name, self.partitions, self.size = server, name, partitions, size
        self.end, self.stored_bytes = 0, 0
        with kafka.RawClient(server.address("kafka")) as wire:
            wire.socket.settimeout(120)
            kafka.create_topic(wire, name, partitions)

    def append(self, count=1):
        """Appends one batch with `count` records to each partition."""
        topic = kafka.produce_topic(self.name, b"")
        topic.partition_data, now_ms = [], int(time.time() * 1000)
        for partition in range(self.partitions):
            batch = kafka.batch(
                [(None, value(partition, self.end + n, self.size), []) for n in range(count)], timestamp=now_ms
            )
            topic.partition_data += kafka.produce_topic(self.name, batch, partition).partition_data
            self.stored_bytes += len(batch)
        with kafka.RawClient(self.server.address("kafka")) as wire:
            wire.socket.settimeout(120)
            reply = wire.call("Produce", 8, transactional_id=None, acks=-1, timeout_ms=120_000, topic_data=[topic])
        assert not any(part.error_code for part in reply.responses[0].partition_responses)
        self.end += count

    def read(self, seconds=120):
        """Restarts the server to empty its caches, checks all records, and returns the costs."""
        server, offsets = self.server, [0] * self.partitions
        server.kill_and_restart()
        # The uploader compares the store with its rows at the start.
        await_merges(server)
        received, requests = tier.metric(server, RECEIVED), tier.requests(server, "get")
        address = "{}:{}".format(*server.address("kafka"))
        options = {"bootstrap.servers": address, "group.id": "unused", "enable.auto.commit": False, "log_level": 0}
        began = time.monotonic()
        with contextlib.closing(confluent_kafka.Consumer(options | {"fetch.queue.backoff.ms": 10})) as consumer:
            consumer.assign([confluent_kafka.TopicPartition(self.name, n, 0) for n in range(self.partitions)])
            while min(offsets) < self.end:
                assert time.monotonic() < began + seconds, f"only {sum(offsets)} records have arrived"
                for message in consumer.consume(10_000, 0.05):
                    assert not message.error(), message.error()
                    assert message.value() == value(message.partition(), offsets[message.partition()], self.size)
                    offsets[message.partition()] += 1
            took = time.monotonic() - began
        downloaded = tier.metric(server, RECEIVED) - received
        return {
            "stored_mb": round(self.stored_bytes / 1e6, 1),
            "downloaded_per_stored_byte": round(downloaded / self.stored_bytes, 2),
            "downloaded_per_payload_byte": round(downloaded / (sum(offsets) * self.size), 2),
            "requests": int(tier.requests(server, "get") - requests),
            "seconds": round(took, 1),
        }


def fetch_all(server, topic, count, fetch_bytes):
    """Fetches the first partition of a topic up to an offset, and returns a checksum of its batches."""
    offset = checksum = 0
    with kafka.RawClient(server.address("kafka")) as wire:
        wire.socket.settimeout(120)
        while offset < count:
            fields = kafka.fetch_fields([kafka.fetch_topic(topic, [(0, offset)], fetch_bytes)], 60_000)
            [partition] = wire.call("Fetch", 11, **fields | {"max_bytes": fetch_bytes}).responses[0].partitions
            assert not partition.error_code, partition.error_code
            records, position = partition.records or b"", 0
            checksum = zlib.crc32(records, checksum)
            while position < len(records):
                base, length, last_delta = struct.unpack_from(">qi11xi", records, position)
                offset, position = base + last_delta + 1, position + 12 + length
    return checksum


def read_twice(server, topic, count, readers=10):
    """Reads `count` records of a `tier.Writer` with several readers at once, and then with one more.

    The readers drift apart, because their fetches have 64 KiB to 4 MiB. Returns the downloaded share of the records
    in each pass.
    """
    start = tier.metric(server, RECEIVED)
    sizes = [round(65_536 * 64 ** (number / (readers - 1))) for number in range(readers)]
    with ThreadPoolExecutor(readers) as pool:
        checksums = set(pool.map(lambda size: fetch_all(server, topic, count, size), sizes))
    assert len(checksums) == 1, "the readers have got different records"
    middle = tier.metric(server, RECEIVED)
    tier.check_kafka(server, topic, count)
    size = count * tier.RECORD_BYTES
    return (middle - start) / size, (tier.metric(server, RECEIVED) - middle) / size


def await_upload(server):
    """Waits until all records have left the disk."""
    local = ("storage_tier_backlog_bytes", "storage_data_files")
    wait_until(lambda: tier.stored(server, "local") == 0, "all records are evicted", 120, 0.25)
    wait_until(lambda: not any(tier.metric(server, name) for name in local), "the data files are deleted", 120, 0.25)


def await_merges(server, seconds=1):
    """Waits until the uploader has downloaded nothing for some time."""
    before = None
    while before != (before := tier.metric(server, RECEIVED)):
        let_time_pass(seconds, "a merge can be running")
