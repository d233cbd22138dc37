"""The clients of `cluster/catch_up.py`. They remember what was acknowledged, and check a node against it."""

import collections
import contextlib
import os
import threading
import time
import zlib

import confluent_kafka
import pika
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from harness import amqp, mqtt

PARTITIONS = 100
RECORD_BYTES = 16_000
# The size of the records that a producer has sent without an acknowledgement, at most.
QUEUE_BYTES = 32 << 20
# The partitions that a check reads completely. It compares the first and the last offset of all.
CHECKED_PARTITIONS = range(0, PARTITIONS, 5)
# In seconds.
CLIENT_TIMEOUT = 60


def client_settings(bootstrap):
    return {
        "bootstrap.servers": bootstrap,
        "allow.auto.create.topics": False,
        "reconnect.backoff.max.ms": 500,
        "log_level": 0,
    }


def consumer(bootstrap, more_settings=None):
    settings = {"group.id": "unused", "enable.auto.commit": False, "auto.offset.reset": "error"}
    settings |= {"enable.partition.eof": True, "check.crcs": True, "fetch.queue.backoff.ms": 10}
    settings |= more_settings or {}
    return contextlib.closing(confluent_kafka.Consumer(client_settings(bootstrap) | settings))


def read_to_end(bootstrap, topic, partitions):
    """Yields all records of some partitions."""
    with consumer(bootstrap) as reader:
        reader.assign([confluent_kafka.TopicPartition(topic, n, confluent_kafka.OFFSET_BEGINNING) for n in partitions])
        unfinished = set(partitions)
        while unfinished:
            record = reader.poll(CLIENT_TIMEOUT)
            assert record is not None, f"the partitions {sorted(unfinished)} of {topic} deliver nothing"
            if record.error() is None:
                yield record
            else:
                assert record.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, record.error()
                unfinished.discard(record.partition())


class Topic:
    """A new topic and its idempotent producer, which writes random records to the partitions in turn with acks=all."""

    partition_count = PARTITIONS

    def __init__(self, bootstrap, name, config=None, more_settings=None):
        self.bootstrap, self.name = bootstrap, name
        self.admin = AdminClient(client_settings(bootstrap))
        topic = NewTopic(name, self.partition_count, 3, config=config or {})
        self.admin.create_topics([topic])[name].result(CLIENT_TIMEOUT)

        # Records wait through a full disk instead of expiring, so every stored record is acknowledged in the end.
        settings = {
            "enable.idempotence": True,
            "message.timeout.ms": 0,
            "queue.buffering.max.kbytes": QUEUE_BYTES >> 10,
        }
        self.producer = confluent_kafka.Producer(client_settings(bootstrap) | settings | (more_settings or {}))
        self.sent, self.errors = 0, []
        # The checksum of each acknowledged record, by partition and offset.
        self.checksums = [{} for _ in range(self.partition_count)]
        # The latency of each acknowledged record in seconds, in the order of the acknowledgements.
        self.latencies = []

    @property
    def written_bytes(self):
        return len(self.latencies) * RECORD_BYTES

    def on_delivery(self, error, record):
        if error:
            self.errors.append(error)
        else:
            self.checksums[record.partition()][record.offset()] = zlib.crc32(record.value())
            self.latencies.append(record.latency())

    def send(self):
        """Queues one record, or waits briefly for acknowledgements if the queue is full."""
        value, partition = os.urandom(RECORD_BYTES), self.sent % self.partition_count
        try:
            self.producer.produce(self.name, value, partition=partition, on_delivery=self.on_delivery)
        except BufferError:
            self.producer.poll(0.01)
        else:
            self.sent += 1
            self.producer.poll(0)

    def flush(self):
        assert self.producer.flush(CLIENT_TIMEOUT) == 0, f"{self.name} has accepted no record for {CLIENT_TIMEOUT} s"
        assert not self.errors, f"{self.name} has refused {len(self.errors)} records: {self.errors[0]}"

    def fill(self, size):
        """Writes `size` bytes as fast as possible."""
        for number in range(self.sent, self.sent + int(size) // RECORD_BYTES):
            deadline = time.monotonic() + CLIENT_TIMEOUT
            while self.sent == number:
                assert time.monotonic() < deadline, f"{self.name} accepts no records"
                self.send()
        self.flush()

    @contextlib.contextmanager
    def producing(self, bytes_per_second):
        """Writes at a fixed rate in the background. The last records can be unacknowledged afterwards."""
        is_stopped = threading.Event()

        def produce():
            began, first = time.monotonic(), self.sent
            while not is_stopped.is_set():
                # After a long stall, the producer makes up for at most two seconds.
                due = began + (self.sent - first) * RECORD_BYTES / bytes_per_second
                early = due - time.monotonic()
                began += max(0, -early - 2)
                if early > 0:
                    self.producer.poll(max(early, 0.001))
                else:
                    self.send()

        thread = threading.Thread(target=produce)
        thread.start()
        try:
            yield
        finally:
            is_stopped.set()
            thread.join()

    def retain(self, size):
        """Limits the size of all partitions together."""
        config = {"retention.bytes": str(int(size) // self.partition_count)}
        (result,) = self.admin.alter_configs([ConfigResource("topic", self.name, set_config=config)]).values()
        result.result(CLIENT_TIMEOUT)

    def partitions(self):
        return self.admin.list_topics(self.name, CLIENT_TIMEOUT).topics[self.name].partitions.values()

    def offsets(self):
        """Returns the range of offsets of each partition."""
        with consumer(self.bootstrap) as reader:
            partitions = (confluent_kafka.TopicPartition(self.name, number) for number in range(self.partition_count))
            return [range(*reader.get_watermark_offsets(partition, CLIENT_TIMEOUT)) for partition in partitions]

    def check(self, offsets):
        """Asserts that the topic has these ranges of offsets, with the records that were acknowledged."""
        assert self.offsets() == offsets, f"the offsets of {self.name} have changed"
        ends = [max(checksums) + 1 for checksums in self.checksums]
        assert [each.stop for each in offsets] == ends, f"{self.name} does not end at its last acknowledged records"

        found = collections.defaultdict(list)
        for record in read_to_end(self.bootstrap, self.name, CHECKED_PARTITIONS):
            found[record.partition()].append((record.offset(), zlib.crc32(record.value())))
        for number in CHECKED_PARTITIONS:
            expected = [(offset, self.checksums[number][offset]) for offset in offsets[number]]
            assert found[number] == expected, f"partition {number} of {self.name} has missing or wrong records"

    def close(self):
        """Discards the records that wait, which would otherwise be retried for ever."""
        self.producer.purge()
        self.producer.flush(0)

    def delete(self):
        self.close()
        self.admin.delete_topics([self.name])[self.name].result(CLIENT_TIMEOUT)


class OtherData:
    """A compacted topic, a durable queue, and persistent MQTT sessions whose clients are offline."""

    TOPIC, QUEUE = "settings", "jobs"
    MESSAGE_BYTES = 200

    def __init__(self, bootstrap, node, scale):
        self.bootstrap = bootstrap
        self.keys, self.jobs_per_change = max(round(5000 * scale), 10), max(round(1000 * scale), 10)
        self.values, self.jobs = {}, collections.deque()
        self.commands = {f"device{number}": [] for number in range(max(round(100 * scale), 2))}

        admin, config = AdminClient(client_settings(bootstrap)), {"cleanup.policy": "compact", "segment.ms": "1000"}
        admin.create_topics([NewTopic(self.TOPIC, 1, 3, config=config)])[self.TOPIC].result(CLIENT_TIMEOUT)
        with amqp.connect(node.address("amqp")) as connection:
            connection.channel().queue_declare(self.QUEUE, durable=True)
        for device in self.commands:
            with self.session(node, device) as client:
                client.subscribe(f"commands/{device}", 1)

    @staticmethod
    def session(node, device):
        return mqtt.Client(node.address("mqtt"), mqtt.V311, device, clean=False)

    def change(self, node):
        """Overwrites every key, adds jobs and consumes half as many, and sends a message to every session."""
        producer = confluent_kafka.Producer(client_settings(self.bootstrap) | {"enable.idempotence": True})
        self.values = {b"%d" % key: os.urandom(self.MESSAGE_BYTES) for key in range(self.keys)}
        for key, value in self.values.items():
            producer.produce(self.TOPIC, value, key)
        assert producer.flush(CLIENT_TIMEOUT) == 0, f"{self.TOPIC} accepts no records"

        with amqp.connect(node.address("amqp")) as connection:
            channel = connection.channel()
            channel.tx_select()
            for _ in range(self.jobs_per_change):
                self.jobs.append(os.urandom(self.MESSAGE_BYTES))
                channel.basic_publish("", self.QUEUE, self.jobs[-1], pika.BasicProperties(delivery_mode=2))
            channel.tx_commit()
            self.consume_jobs(connection, self.jobs_per_change // 2)

        with mqtt.Client(node.address("mqtt")) as client:
            for device, commands in self.commands.items():
                commands.append(os.urandom(self.MESSAGE_BYTES))
                assert not client.publish(f"commands/{device}", commands[-1], 1).is_failure

    def consume_jobs(self, connection, count):
        channel = connection.channel()
        channel.tx_select()
        for _ in range(count):
            method, _, body = channel.basic_get(self.QUEUE)
            assert body == self.jobs.popleft(), "the queue has a missing or wrong message"
            channel.basic_ack(method.delivery_tag)
        channel.tx_commit()

    def check(self, node):
        """Asserts that a node serves all keys, jobs and messages. This consumes the jobs and the messages."""
        values = {record.key(): record.value() for record in read_to_end(self.bootstrap, self.TOPIC, [0])}
        assert values == self.values, "the compacted topic has missing or outdated keys"

        with amqp.connect(node.address("amqp")) as connection:
            self.consume_jobs(connection, len(self.jobs))
            assert connection.channel().basic_get(self.QUEUE)[0] is None, "a consumed job has returned"

        for device, commands in self.commands.items():
            with self.session(node, device) as client:
                payloads = [message.payload for message in client.take(len(commands))]
            assert payloads == commands, f"the session of {device} has wrong messages"
            commands.clear()
