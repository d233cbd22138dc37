"""The Kafka clients of volume.py.

The content of a record follows from its stream, its partition and its offset. A reader therefore finds a missing,
repeated, reordered or damaged record with one comparison, and no client has to remember any record.
"""

import random
import struct
import time

from confluent_kafka import KafkaError, TopicPartition

from benchlib.catch_up_loads import RECORD_BYTES, Topic, consumer
from harness.bucket_streams import BATCH_RECORDS, LARGE_BATCHES, client_in

PARTITIONS = 4
# The partition and the offset of a record.
HEADER = struct.Struct(">IQ")
# Retention also counts the headers of a record and of its batch.
STORED_RECORD_BYTES = RECORD_BYTES + 100
# With the defaults, a client would wait a minute for a frozen node.
FAILOVER_SETTINGS = {"socket.timeout.ms": 5_000, "topic.metadata.refresh.interval.ms": 3_000}


class Records:
    """The records of one stream, which are slices of a random pool that is too large for any compression."""

    POOL_BYTES = 16 << 20

    def __init__(self, stream):
        self.stream = stream
        self.pool = memoryview(random.Random(stream).randbytes(self.POOL_BYTES + RECORD_BYTES))

    def value(self, partition, offset):
        start = (offset * RECORD_BYTES + partition * self.POOL_BYTES // PARTITIONS) % self.POOL_BYTES
        return HEADER.pack(partition, offset) + self.pool[start : start + RECORD_BYTES - HEADER.size]

    def check(self, record, expected_offset):
        """Asserts that a record has the expected offset, and the content of that offset."""
        place = f"offset {expected_offset} of partition {record.partition()} of {self.stream}"
        assert record.offset() == expected_offset, f"{place} was expected, but offset {record.offset()} arrived"
        value = record.value()
        assert value == self.value(record.partition(), expected_offset), (
            f"{place} has the wrong content: {len(value)} bytes that begin with {value[: HEADER.size].hex()}"
        )


class Stream(Topic):
    """A topic with a size limit, and its idempotent producer in one zone.

    The producer waits before retention could remove a record that a reader has yet to check. A record that a reader
    misses is therefore always lost, and a slow reader shows as a stall or as too little turnover.
    """

    partition_count = PARTITIONS

    def __init__(self, bootstrap, name, zone, retained_bytes, is_bucket=False):
        config = {"retention.bytes": str(int(retained_bytes) // PARTITIONS), "diskless.enable": str(is_bucket).lower()}
        super().__init__(bootstrap, name, config, LARGE_BATCHES | FAILOVER_SETTINGS | client_in(zone))
        self.zone, self.retained_bytes, self.records = zone, retained_bytes, Records(name)
        # The numbers of the sent and of the acknowledged records in each partition.
        self.sent_ends, self.acknowledged_ends = [0] * PARTITIONS, [0] * PARTITIONS
        self.longest_latency = 0
        # The producer's thread reads this tuple, so it is replaced instead of changed.
        self.readers = ()

    @property
    def written_bytes(self):
        return sum(self.acknowledged_ends) * RECORD_BYTES

    @property
    def kept_records(self):
        """The number of records that retention must keep in each partition. It may remove whole batches."""
        return int(self.retained_bytes) // PARTITIONS // STORED_RECORD_BYTES - BATCH_RECORDS

    def retain(self, size):
        super().retain(size)
        self.retained_bytes = size

    def send(self):
        partition = self.sent // BATCH_RECORDS % PARTITIONS
        offset = self.sent_ends[partition]
        if any(offset - reader.positions[partition] >= self.kept_records for reader in self.readers):
            self.producer.poll(0.01)
            return

        value = self.records.value(partition, offset)
        try:
            self.producer.produce(self.name, value, partition=partition, on_delivery=self.on_delivery)
        except BufferError:
            self.producer.poll(0.01)
        else:
            self.sent += 1
            self.sent_ends[partition] += 1
            self.producer.poll(0)

    def on_delivery(self, error, record):
        if error:
            self.errors.append(f"a write has failed: {error}")
            return

        partition, offset = HEADER.unpack_from(record.value())
        if record.offset() != offset:
            self.errors.append(f"record {offset} of partition {partition} was acknowledged as offset {record.offset()}")
        self.acknowledged_ends[partition] += 1
        self.longest_latency = max(self.longest_latency, record.latency() or 0)


class Reader:
    """A consumer in one zone that checks each record from the offsets `starts` on."""

    # The client has no way to continue after these errors without skipping records.
    FATAL_ERRORS = (KafkaError._AUTO_OFFSET_RESET, KafkaError._BAD_MSG, KafkaError._FATAL)

    def __init__(self, stream, zone, starts):
        self.stream, self.zone = stream, zone
        # The next offset of each partition.
        self.positions = list(starts)
        # The errors after which the client has repeated its fetch, each with its time.
        self.errors = []
        self.is_stopped = False

    def has_reached(self, ends):
        return all(position >= end for position, end in zip(self.positions, ends))

    def run(self):
        settings = {"client.rack": self.zone, "fetch.min.bytes": 1 << 20, "enable.partition.eof": False}
        with consumer(self.stream.bootstrap, FAILOVER_SETTINGS | settings) as client:
            client.assign([TopicPartition(self.stream.name, *start) for start in enumerate(self.positions)])
            while not self.is_stopped:
                for record in client.consume(4 * BATCH_RECORDS, 0.2):
                    self.accept(record)

    def accept(self, record):
        if error := record.error():
            assert error.code() not in self.FATAL_ERRORS, (
                f"{self.stream.name} is unreadable at {self.positions}: {error}"
            )
            self.errors.append((time.monotonic(), error))
            return

        self.stream.records.check(record, self.positions[record.partition()])
        self.positions[record.partition()] += 1
