"""Stock MQTT, Kafka, NATS and AMQP clients that move between the nodes and record what they observe.

paho publishes and subscribes with QoS 2, librdkafka produces idempotently and in transactions, nats-py uses JetStream
with message ids, and pika uses confirms. A retained message, a group offset and a key-value entry serve as registers.
"""

import asyncio
import contextlib
import json
import random
import threading
import time

import confluent_kafka
import nats
import paho.mqtt.client as paho

import operations
from harness import kafka, mqtt
from harness.waiting import wait_until
from operations import UNAVAILABLE
from recorder import Recorder, id_of

# The default pause between two operations of a client, in seconds.
PACE = 0.04
# The time after which a client gives up a silent node, in seconds.
CLIENT_TIMEOUT = 2


class Client(threading.Thread):
    """Calls `use` with one random node after another."""

    # The keys that the client writes.
    registers = ()

    def __init__(self, workload, name):
        super().__init__(name=name, daemon=True)
        self.cluster, self.history, self.pace = workload.cluster, workload.history, workload.pace
        self.writing, self.stopping = workload.writing, workload.stopping
        self.history.progress.update(dict.fromkeys(self.registers, 0))

    def run(self):
        try:
            while not self.stopping.wait(0.1):
                with contextlib.suppress(*UNAVAILABLE, nats.errors.Error):
                    self.use(random.choice(self.cluster.nodes))
        except Exception as error:
            self.history.add("fatal", client=self.name, reason=repr(error))
            raise

    def turns(self):
        """Yields at the client's pace for a few seconds, so that it visits every node."""
        end = time.monotonic() + random.uniform(2, 8)
        while time.monotonic() < end and not self.stopping.wait(self.pace):
            yield

    def use(self, node):
        raise NotImplementedError


class Paho(paho.Client):
    """After two reconnects in a row, paho would repeat a PUBLISH whose PUBREL is due. This class corrects that."""

    def _messages_reconnect_reset_out(self):
        releasing = [each for each in self._out_messages.values() if each.state == paho.mqtt_ms_resend_pubrel]
        super()._messages_reconnect_reset_out()
        for message in releasing:
            message.state = paho.mqtt_ms_resend_pubrel


class MqttSession(Client):
    """A durable session that receives its own subject and publishes to that of its partner, if it has one."""

    def __init__(self, workload, name, partner=None):
        super().__init__(workload, name)
        self.partner, self.numbers, self.is_connected = partner, {}, False
        self.paho = Paho(paho.CallbackAPIVersion.VERSION2, name, clean_session=False, reconnect_on_failure=False)
        self.paho.connect_timeout = CLIENT_TIMEOUT
        self.paho.on_connect = self.on_connect
        self.paho.on_message = self.on_message
        self.paho.on_publish = lambda _c, _u, mid, _r, _p: self.history.sent(name, self.numbers.pop(mid))
        with mqtt.Client(self.cluster.running()[0].address("mqtt"), mqtt.V311, name, clean=False) as client:
            client.subscribe(f"inbox/{name}", 2)
        if partner:
            self.history.producer(name, f"inbox/{partner}")
        self.history.reader(name, f"inbox/{name}")

    def on_message(self, _client, _data, message):
        # The records of Kafka producers are delivered with QoS 1, which may repeat them.
        if message.qos == 2 or not self.history.has_received(self.name, message.payload):
            self.history.receive(self.name, message.payload)

    def on_connect(self, _client, _data, flags, code, _properties):
        self.is_connected = not code.is_failure
        if self.is_connected:
            self.history.add("claimed", connection=self.connection, resumed=flags.session_present)

    def use(self, node):
        self.connection, self.is_connected = next(self.history.numbers), False
        self.history.add("claim", session=self.name, connection=self.connection)
        # The claim waits up to 5 s for the previous connection, if that was on a failed node.
        self.paho.connect(*node.address("mqtt"), keepalive=6)
        for _ in self.turns():
            for _ in range(8):
                assert self.paho.loop(0) == paho.MQTT_ERR_SUCCESS
            if self.partner and self.is_connected and self.writing.is_set() and len(self.numbers) < 5:
                number, data = self.history.send(self.name)
                self.numbers[self.paho.publish(f"inbox/{self.partner}", data, 2).mid] = number


class Retained(Client):
    registers = ("retained",)

    def use(self, node):
        client = mqtt.Client(node.address("mqtt"), mqtt.V311, keepalive=CLIENT_TIMEOUT)
        client.reply_timeout = CLIENT_TIMEOUT
        try:
            client.connect()
            for _ in self.turns():
                value = self.history.write("retained")
                client.publish("state", str(value), 1, retain=True)
                self.history.written("retained", value)
                self.history.add("read", client=self.name, key="retained")
                client.subscribe("state")
                while not (message := client.next(CLIENT_TIMEOUT)).retain:
                    pass
                self.history.add("value", client=self.name, value=int(message.payload))
                client.unsubscribe("state")
        finally:
            client.paho.disconnect()
            client.paho.loop_stop()


class KafkaClient(Client):
    """A client of librdkafka, which chooses its nodes itself. A subject `a/b` is the topic `a.b`."""

    def settings(self):
        return {
            "bootstrap.servers": kafka.bootstrap(*self.cluster.nodes),
            "reconnect.backoff.max.ms": 200,
            "retry.backoff.max.ms": 200,
            "socket.timeout.ms": 3_000,
            "socket.connection.setup.timeout.ms": 2_000,
            "topic.metadata.refresh.interval.ms": 1_000,
            "log_level": 0,
            "error_cb": lambda error: error.fatal() and self.fail(error),
        }

    def fail(self, error):
        self.history.add("fatal", client=self.name, reason=str(error))


class KafkaReader(KafkaClient):
    """Creates a topic and reads its committed records."""

    # The number that the history uses for offset 0.
    base = 0

    def __init__(self, workload, name, subject):
        super().__init__(workload, name)
        self.topic = subject.replace("/", ".")
        with kafka.RawClient(self.cluster.running()[0].address("kafka")) as wire:
            kafka.create_topic(wire, self.topic)
        self.history.reader(name, subject)

    def use(self, _node):
        reading = {"group.id": "unused", "enable.auto.commit": False, "auto.offset.reset": "error"}
        fetching = {"fetch.wait.max.ms": 200, "isolation.level": "read_committed"}
        consumer = confluent_kafka.Consumer(self.settings() | reading | fetching)
        consumer.assign([confluent_kafka.TopicPartition(self.topic, 0, 0)])
        while not self.stopping.wait(self.pace):
            for message in consumer.consume(100, 0):
                if message.error() is None:
                    self.history.receive(self.name, message.value(), self.base + message.offset())
                elif message.error().code() == confluent_kafka.KafkaError._AUTO_OFFSET_RESET:
                    self.fail(message.error())
        consumer.close()


class KafkaProducer(KafkaClient):
    def __init__(self, workload, name, subject="log"):
        super().__init__(workload, name)
        self.topic = subject.replace("/", ".")
        self.history.producer(name, subject)

    def use(self, _node):
        producer = confluent_kafka.Producer(self.settings() | {"enable.idempotence": True, "request.timeout.ms": 3_000})
        while not self.stopping.wait(self.pace):
            if self.writing.is_set() and len(producer) < 20:
                number, data = self.history.send(self.name)
                producer.produce(self.topic, data, on_delivery=lambda *result, n=number: self.on_delivery(n, *result))
            producer.poll(0)

    def on_delivery(self, number, error, message):
        if error is None:
            self.history.sent(self.name, number, offset=message.offset())
        else:
            self.fail(error)


class KafkaTransactions(KafkaClient):
    """Writes to several topics in transactions. It commits most, aborts some, and leaves a few to its next instance."""

    SUBJECTS = ("ledger", "inbox/audit")

    def __init__(self, workload, name, subjects=SUBJECTS):
        super().__init__(workload, name)
        self.subjects = subjects
        self.history.producer(name, None)

    def fail(self, error):
        # An InitProducerId request of the previous instance can arrive late.
        if error.code() != confluent_kafka.KafkaError._FENCED:
            super().fail(error)

    def complete(self, operation):
        """Repeats an operation as long as librdkafka asks for that."""
        while True:
            try:
                return operation(CLIENT_TIMEOUT)
            except confluent_kafka.KafkaException as error:
                if not error.args[0].retriable() or self.stopping.is_set():
                    raise

    def use(self, _node):
        own = {"transactional.id": self.name, "request.timeout.ms": 3_000}
        producer = confluent_kafka.Producer(self.settings() | own)
        try:
            self.complete(producer.init_transactions)
            if self.name in self.history.transactions:
                self.history.add("note", text="aborted", producer=self.name)
            while not self.stopping.wait(self.pace) and self.transact(producer):
                pass
        except confluent_kafka.KafkaException as error:
            if error.args[0].fatal():
                self.fail(error.args[0])
        finally:
            producer.purge()

    def transact(self, producer):
        """Runs one transaction, and returns whether this instance continues."""
        with self.history.lock:
            # The last transaction must be a committed one, which shows that all earlier ones have ended.
            if not self.writing.is_set() and self.name not in self.history.transactions:
                return True
            records = self.history.begin(self.name, self.subjects * 2)
        producer.begin_transaction()
        for subject, data in records:
            producer.produce(subject.replace("/", "."), data)
        is_flushed = producer.flush(CLIENT_TIMEOUT) == 0
        # The readers get the time to see an open transaction.
        self.stopping.wait(self.pace)
        ending = random.choices(("commit", "abort", "leave"), (14, 5, 1))[0]
        if ending == "abort" and not is_flushed:
            # librdkafka would purge batches that may be stored, and reuse their sequence numbers.
            ending = "leave"
        if ending == "commit":
            self.commit(producer)
        elif ending == "abort":
            self.complete(producer.abort_transaction)
            self.history.add("note", text="aborted", producer=self.name)
        return ending != "leave"

    def commit(self, producer):
        self.history.add("commit", producer=self.name)
        try:
            self.complete(producer.commit_transaction)
        except confluent_kafka.KafkaException as error:
            if not error.args[0].txn_requires_abort():
                raise
            self.complete(producer.abort_transaction)
            self.history.committed(self.name, "failed")
        else:
            self.history.committed(self.name, "ok")


class KafkaOffsets(Client):
    """Uses single requests, because a hidden retry would write one value twice."""

    registers = ("offset",)

    def use(self, node):
        with kafka.RawClient(node.address("kafka")) as wire:
            wire.socket.settimeout(CLIENT_TIMEOUT)
            for _ in self.turns():
                self.history.add("read", client=self.name, key="offset")
                self.history.add("value", client=self.name, value=operations.fetch_offset(wire, "group", "log"))
                self.history.add("query_end", client=self.name, subject="log")
                self.history.add("end", client=self.name, offset=operations.log_end(wire, "log"))
                if random.random() < 0.3:
                    value = self.history.write("offset")
                    operations.commit_offset(wire, "group", "log", value)
                    self.history.written("offset", value)


class JetStream(Client):
    """Repeats a message with the same id until it is acknowledged, and reads through a durable consumer."""

    registers = ("entry",)

    def __init__(self, workload, name):
        super().__init__(workload, name)
        self.pending = None
        consumer = {
            "stream_name": "orders",
            "config": {"durable_name": "c", "ack_policy": "explicit", "ack_wait": 10**9},
        }
        for subject, body in (
            ("STREAM.CREATE.orders", {"name": "orders", "subjects": ["orders.>"]}),
            ("STREAM.CREATE.KV_state", {"name": "KV_state", "subjects": ["$KV.state.>"], "max_msgs_per_subject": 1}),
            ("CONSUMER.CREATE.orders.c", consumer),
        ):
            operations.nats_request(self.cluster.running()[0], f"$JS.API.{subject}", json.dumps(body))
        self.history.producer(name, "orders")
        self.history.reader(name, "orders")

    def use(self, node):
        asyncio.run(self.use_async(node))

    async def use_async(self, node):
        async def ignore(_error):
            """The failed call raises the error too."""

        url = "nats://{}:{}".format(*node.address("nats"))
        options = {"allow_reconnect": False, "max_reconnect_attempts": 1, "reconnect_time_wait": 0}
        connection = await nats.connect(url, connect_timeout=CLIENT_TIMEOUT, error_cb=ignore, **options)
        try:
            stream = connection.jetstream(timeout=CLIENT_TIMEOUT)
            bucket, consumer = await stream.key_value("state"), await stream.pull_subscribe_bind("c", "orders")
            for _ in self.turns():
                await self.publish(stream)
                with contextlib.suppress(TimeoutError):
                    for message in await consumer.fetch(20, timeout=0.1):
                        self.history.receive(self.name, message.data, message.metadata.sequence.stream)
                        await message.ack()
                await self.use_bucket(bucket)
        finally:
            await connection.close()

    async def publish(self, stream):
        if self.pending or self.writing.is_set():
            number, data = self.pending = self.pending or self.history.send(self.name)
            stored = await stream.publish("orders.new", data, headers={"Nats-Msg-Id": str(number)})
            self.history.sent(self.name, number, offset=stored.seq)
            self.pending = None

    async def use_bucket(self, bucket):
        self.history.add("read", client=self.name, key="entry")
        try:
            self.history.add("value", client=self.name, value=int((await bucket.get("entry")).value))
        except nats.js.errors.KeyNotFoundError:
            self.history.add("value", client=self.name, value=None)
        value = self.history.write("entry")
        await bucket.put("entry", str(value).encode())
        self.history.written("entry", value)


class AmqpQueue(Client):
    def __init__(self, workload, name):
        super().__init__(workload, name)
        with operations.amqp_channel(self.cluster.running()[0]) as channel:
            channel.queue_declare("jobs", durable=True)
        self.history.producer(name, "jobs")
        # Deliveries that are in flight on a lost connection return to the queue later.
        self.history.reader(name, "jobs", exactly_once=False, ordered=False)

    def use(self, node):
        with operations.amqp_channel(node) as channel:
            channel.basic_consume("jobs", self.on_message)
            for _ in self.turns():
                if self.writing.is_set():
                    number, data = self.history.send(self.name)
                    channel.basic_publish("", "jobs", data, operations.PERSISTENT)
                    self.history.sent(self.name, number)
                channel.connection.process_data_events(0)

    def on_message(self, channel, method, _properties, body):
        self.history.receive(self.name, body)
        channel.basic_ack(method.delivery_tag)


class LateReader(Client):
    """Reads only after the last fault, so that a repeat on one connection is a second stored copy."""

    def __init__(self, workload, name, subject):
        super().__init__(workload, name)
        self.subject, self.earlier = subject, set()
        self.history.reader(name, subject)

    def use(self, node):
        if not self.writing.is_set():
            self.earlier = set(self.history.received[self.name])
            self.read(node)

    def receive(self, data):
        if id_of(data) not in self.earlier:
            self.history.receive(self.name, data)

    def read(self, node):
        raise NotImplementedError


class OfflineSession(LateReader):
    def __init__(self, workload, name, subject):
        with mqtt.Client(workload.cluster.running()[0].address("mqtt"), mqtt.V311, name, clean=False) as client:
            client.subscribe(subject, 1)
        super().__init__(workload, name, subject)

    def read(self, node):
        client = mqtt.Client(node.address("mqtt"), mqtt.V311, self.name, clean=False)
        client.paho.on_message = lambda _c, _u, message: self.receive(message.payload)
        with client:
            while client.ended.empty() and not self.stopping.wait(self.pace):
                pass


class BoundQueue(LateReader):
    def __init__(self, workload, name, subject):
        with operations.amqp_channel(workload.cluster.running()[0]) as channel:
            channel.queue_declare(name, durable=True)
            channel.queue_bind(name, "amq.topic", subject.replace("/", "."))
        super().__init__(workload, name, subject)

    def read(self, node):
        with operations.amqp_channel(node) as channel:
            for method, _, body in channel.consume(self.name, inactivity_timeout=self.pace):
                if self.stopping.is_set():
                    return
                if method:
                    self.receive(body)
                    channel.basic_ack(method.delivery_tag)


def transaction_clients(workload):
    """Two producers whose transactions overlap, Kafka readers of both topics, and an MQTT reader of one."""
    return [
        *(KafkaReader(workload, f"kafka-{subject}", subject) for subject in KafkaTransactions.SUBJECTS),
        MqttSession(workload, "audit"),
        KafkaTransactions(workload, "transactions-1"),
        KafkaTransactions(workload, "transactions-2"),
    ]


def all_clients(workload):
    return [
        MqttSession(workload, "left", "right"),
        MqttSession(workload, "right", "left"),
        Retained(workload, "retained"),
        KafkaReader(workload, "kafka-log", "log"),
        KafkaProducer(workload, "kafka"),
        KafkaOffsets(workload, "offsets-1"),
        KafkaOffsets(workload, "offsets-2"),
        JetStream(workload, "jetstream"),
        AmqpQueue(workload, "amqp"),
        *transaction_clients(workload),
    ]


class Workload:
    """Runs the clients. Leaving the `with` block waits for all deliveries and checks the history."""

    def __init__(self, cluster, clients=all_clients, pace=PACE):
        self.cluster, self.history = cluster, Recorder(cluster.directory / "history.jsonl")
        self.writing, self.stopping = threading.Event(), threading.Event()
        self.pace = pace
        self.clients = clients(self)

    def __enter__(self):
        self.writing.set()
        for client in self.clients:
            client.start()
        try:
            self.await_progress()
        except BaseException:
            self.stopping.set()
            raise
        return self

    def await_progress(self):
        """Waits until every producer and register has got another acknowledgement."""
        before = dict(self.history.progress)

        def stalled():
            return [name for name, count in before.items() if self.history.progress[name] == count]

        try:
            wait_until(lambda: not stalled(), "every client makes progress", 40)
        except AssertionError as error:
            raise AssertionError(f"{error}; {stalled()} do not") from None

    def __exit__(self, failure, *_):
        try:
            if failure is None:
                self.history.add("healed")
                # The checker reports what is still missing after the timeouts.
                with contextlib.suppress(AssertionError):
                    self.await_progress()
                self.writing.clear()
                with contextlib.suppress(AssertionError):
                    wait_until(lambda: not self.history.missing(), "everything is delivered", 40)
                self.summary = self.history.check()
        finally:
            self.stopping.set()
            for client in self.clients:
                client.join(CLIENT_TIMEOUT)
