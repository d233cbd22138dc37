"""Kafka clients for the crash test (librdkafka): producers, a consumer group and full reads of all logs."""

import random
import time

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Producer, TopicPartition

from history import ident

from .base import Load, Pacer

MAX_IN_FLIGHT = 1_000
# A full read fails if it receives nothing for this long.
STUCK_SECONDS = 30
# Short backoffs make clients reconnect soon after a restart.
CLIENT = {
    "reconnect.backoff.ms": 10,
    "reconnect.backoff.max.ms": 100,
    "socket.timeout.ms": 5_000,
    "topic.metadata.refresh.interval.ms": 1_000,
    "log_level": 0,
}


def config(address, **more):
    return CLIENT | {"bootstrap.servers": f"{address[0]}:{address[1]}", "error_cb": lambda _: None} | more


class KafkaProducer(Load):
    """Produces to randomly chosen partitions of a topic, with or without idempotence."""

    def __init__(self, name, history, rng, address, topic, partitions, rate, idempotent):
        super().__init__(name, history, rng, address)
        self.topic, self.partitions, self.idempotent = topic, partitions, idempotent
        self.pacer = Pacer(rng, rate, burst=200)
        self.in_flight = 0
        settings = {"enable.idempotence": True, "acks": "all", "message.timeout.ms": 300_000, "retry.backoff.ms": 20}
        if not idempotent:
            # Without retries, a record on a lost connection is stored at most once.
            settings = {"acks": 1, "retries": 0, "message.timeout.ms": 5_000}
        self.client = Producer(config(address, **settings, **{"linger.ms": 2}))
        history.add("producer", p=name, repeats=False)

    def run_connection(self):
        self.connected = False
        if self.producing.is_set():
            for _ in range(self.pacer.due()):
                if self.in_flight < MAX_IN_FLIGHT:
                    self.produce()
        self.client.poll(0.003)

    def produce(self):
        partition = self.rng.randrange(self.partitions)
        number, data = self.history.invoke(self.name, f"{self.topic}/{partition}", self.pacer.size())
        self.in_flight += 1

        def done(error, message):
            self.in_flight -= 1
            if error is None:
                self.history.acknowledged(self.name, number, message.offset())
            else:
                self.history.unknown(self.name, number, str(error))
                self.check_error(error)

        self.client.produce(self.topic, data, partition=partition, on_delivery=done)

    def check_error(self, error):
        if error.fatal() or (self.idempotent and error.code() != KafkaError._PURGE_QUEUE):
            self.history.add("fatal", c=self.name, why=f"an idempotent producer received an error: {error}")

    def pending_count(self):
        return self.in_flight


class ReadRecorder:
    """Splits consumed records into ascending runs per partition and passes them to History.read."""

    def __init__(self, history):
        self.history, self.positions = history, {}

    def forget(self, partitions):
        for each in partitions:
            self.positions.pop(f"{each.topic}/{each.partition}", None)

    def add(self, messages):
        by_log = {}
        for message in messages:
            if message.error() is not None:
                continue
            by_log.setdefault(f"{message.topic()}/{message.partition()}", []).append(message)
        for log, each in by_log.items():
            self.add_log(log, [(message.offset(), ident(message.value())) for message in each])

    def add_log(self, log, pairs):
        run = []
        for pair in pairs:
            if run and pair[0] <= run[-1][0]:
                self.flush(log, run)
                run = []
            run.append(pair)
        self.flush(log, run)

    def flush(self, log, run):
        first = run[0][0]
        position = self.positions.get(log)
        # A first read or a rewind gives no information about the offsets before it.
        if position is None or first < position:
            position = first
        self.history.read(log, position, run)
        self.positions[log] = run[-1][0] + 1


class GroupMember(Load):
    """A group member that consumes records and commits their offsets synchronously."""

    def __init__(self, name, history, rng, address, topics):
        super().__init__(name, history, rng, address)
        self.topics = topics
        self.recorder = ReadRecorder(history)
        self.read_to = {}
        self.next_commit = 0.0

    def run_connection(self):
        more = {
            "group.id": self.name,
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
            "session.timeout.ms": 6_000,
            "heartbeat.interval.ms": 200,
            "fetch.wait.max.ms": 50,
        }
        consumer = Consumer(config(self.address, **more))
        consumer.subscribe(self.topics, on_assign=self.on_assign)
        try:
            while not self.stopping.is_set():
                messages = consumer.consume(500, 0.02)
                self.recorder.add(messages)
                for message in messages:
                    if message.error() is None:
                        self.read_to[message.topic(), message.partition()] = message.offset() + 1
                if self.read_to and time.monotonic() >= self.next_commit:
                    self.commit(consumer)
                    self.next_commit = time.monotonic() + self.rng.uniform(0.02, 0.15)
        finally:
            consumer.close()

    def on_assign(self, _consumer, partitions):
        self.connection += 1
        self.read_to.clear()
        self.recorder.forget(partitions)

    def commit(self, consumer):
        offsets = [TopicPartition(topic, partition, to) for (topic, partition), to in self.read_to.items()]
        self.read_to.clear()
        for each in offsets:
            self.history.add("commit", g=self.name, log=f"{each.topic}/{each.partition}", offset=each.offset)
        try:
            done = consumer.commit(offsets=offsets, asynchronous=False)
        except KafkaException:
            return  # The outcome is unknown. The history shows the commit as attempted.
        for each in done:
            if each.error is None:
                log = f"{each.topic}/{each.partition}"
                self.history.add("committed", g=self.name, log=log, offset=each.offset)


def fetch_offsets(history, address, group, partitions):
    """Fetches the committed offsets of a group and records them."""
    consumer = Consumer(config(address, **{"group.id": group, "enable.auto.commit": False}))
    for topic, partition in partitions:
        history.add("fetch", g=group, log=f"{topic}/{partition}")
    found = consumer.committed([TopicPartition(*each) for each in partitions], 10)
    for each in found:
        assert each.error is None, each
        log = f"{each.topic}/{each.partition}"
        history.add("position", g=group, log=log, offset=each.offset if each.offset >= 0 else None)
    consumer.close()


def read_all(history, address, partitions, final=False, on_poll=lambda: None):
    """Reads partitions from their start until the reader reaches their end."""
    more = {
        # librdkafka requires a group id, although this consumer neither joins nor commits.
        "group.id": f"reader-{random.random()}",
        "enable.auto.commit": False,
        "enable.partition.eof": True,
        "auto.offset.reset": "error",
        "fetch.wait.max.ms": 20,
        "fetch.queue.backoff.ms": 1,
        "max.partition.fetch.bytes": 8 << 20,
    }
    consumer = Consumer(config(address, **more))
    # A view starts at the first record of its subject, not at offset 0.
    consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for topic, partition in partitions])
    left = {f"{topic}/{partition}" for topic, partition in partitions}
    recorder = ReadRecorder(history)
    recorder.positions = dict.fromkeys(left, 0)
    deadline = time.monotonic() + STUCK_SECONDS
    while left:
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {STUCK_SECONDS} s before the end of these logs: {sorted(left)}")
        on_poll()
        messages = consumer.consume(10_000, 0.01)
        if messages:
            deadline = time.monotonic() + STUCK_SECONDS
        recorder.add(messages)
        for message in messages:
            error = message.error()
            if error is None:
                continue
            log = f"{message.topic()}/{message.partition()}"
            if error.code() == KafkaError._PARTITION_EOF:
                if final:
                    history.add("end", log=log, to=message.offset())
                left.discard(log)
            elif error.code() == KafkaError._AUTO_OFFSET_RESET:
                why = f"{log} has no offset {message.offset()}, although its batches led the reader there"
                history.add("fatal", c="reader", why=why)
                left.discard(log)
            elif not error.retriable() and error.code() not in (KafkaError._TRANSPORT, KafkaError._ALL_BROKERS_DOWN):
                raise KafkaException(error)
    consumer.close()
