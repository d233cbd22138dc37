"""Applications on the usual Python client of each protocol. Each sends numbers to itself through the cluster.

They keep the defaults of their libraries, apart from logins and timeouts, and treat every error or disconnect as a failure.
"""

import asyncio
import contextlib
import json
import queue
import subprocess
import sys
import threading
import time
from pathlib import Path

import confluent_kafka
import nats
import paho.mqtt.client as paho
import pika
import proton
import proton.utils

from harness import rocketmq
from harness.waiting import wait_until

USER = "admin"
PASSWORD = "a password for tests"
# In seconds.
INTERVAL = 0.5
TIMEOUT = 60


class Application(threading.Thread):
    """A subclass implements `work`, which sends each of `numbers` and adds what arrives to `received`."""

    def __init__(self, name, *arguments):
        super().__init__(name=f"{type(self).__name__}-{name}", daemon=True)
        self.arguments = arguments
        self.confirmed = 0
        self.received = set()
        self.errors = []
        self.is_stopping = False
        self.start()

    def run(self):
        try:
            self.work(*self.arguments)
        except Exception as error:
            self.errors.append(f"{time.strftime('%T')} {error!r}")

    def numbers(self):
        """Yields the payloads. One counts as confirmed when the next is requested."""
        while not self.is_stopping:
            yield str(self.confirmed).encode()
            self.confirmed += 1

    def has_received(self, count):
        assert not self.errors, f"{self.name}: {self.errors}"
        return self.received >= set(range(count))

    def close(self):
        self.is_stopping = True
        self.join(TIMEOUT)


def check(applications):
    """Waits until each application has received all its confirmed messages, and a new one."""
    for one, count in [(one, one.confirmed + 2) for one in applications]:
        wait_until(lambda one=one, count=count: one.has_received(count), f"{one.name} has {count}", TIMEOUT, 0.1)


def mqtt_client(name, **options):
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, **options)
    client.username_pw_set(USER, PASSWORD)
    return client


@contextlib.contextmanager
def connected(client, address):
    client.connect(address)
    client.loop_start()
    try:
        wait_until(client.is_connected, "the MQTT client is connected", TIMEOUT, 0.1)
        yield client
    finally:
        client.on_disconnect = None
        client.disconnect()
        client.loop_stop()


class Mqtt(Application):
    """A clean session with a QoS 1 subscription and a will."""

    def work(self, address):
        client = mqtt_client(self.name)
        client.will_set(f"wills/{self.name}", "offline", qos=1, retain=True)
        subscribed = queue.Queue()
        client.on_subscribe = lambda *_: subscribed.put(True)
        client.on_message = lambda _client, _data, message: self.received.add(int(message.payload))
        client.on_disconnect = lambda *_: self.errors.append(f"{time.strftime('%T')} disconnected")
        with connected(client, address):
            client.subscribe(self.name, qos=1)
            subscribed.get(timeout=TIMEOUT)
            for number in self.numbers():
                client.publish(self.name, number, qos=1).wait_for_publish(TIMEOUT)
                time.sleep(INTERVAL)


class Amqp(Application):
    """A non-durable exchange, an exclusive queue and transient messages, with confirms."""

    is_durable = False

    def work(self, address):
        parameters = pika.ConnectionParameters(address, credentials=pika.PlainCredentials(USER, PASSWORD))
        with pika.BlockingConnection(parameters) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.exchange_declare(self.name, "fanout", durable=self.is_durable)
            if self.is_durable:
                own_queue = channel.queue_declare(self.name, durable=True).method.queue
            else:
                own_queue = channel.queue_declare("", exclusive=True).method.queue
            channel.queue_bind(own_queue, self.name)
            channel.basic_consume(own_queue, self.on_message)
            for number in self.numbers():
                properties = pika.BasicProperties(delivery_mode=2) if self.is_durable else None
                channel.basic_publish(self.name, "", number, properties)
                connection.sleep(INTERVAL)

    def on_message(self, channel, method, _properties, body):
        self.received.add(int(body))
        channel.basic_ack(method.delivery_tag)


class DurableAmqp(Amqp):
    """A durable exchange, a durable queue and persistent messages, with confirms."""

    is_durable = True


class Amqp10(Application):
    """A temporary queue."""

    is_durable = False

    def work(self, address):
        login = {"user": USER, "password": PASSWORD, "allow_insecure_mechs": True, "allowed_mechs": "PLAIN"}
        with contextlib.closing(proton.utils.BlockingConnection(address, timeout=TIMEOUT, **login)) as connection:
            receiver = connection.create_receiver(self.name if self.is_durable else None, dynamic=not self.is_durable)
            sender = connection.create_sender(receiver.link.remote_source.address)
            for number in self.numbers():
                sender.send(proton.Message(body=number.decode(), durable=self.is_durable))
                time.sleep(INTERVAL)
                while int(number) not in self.received:
                    self.received.add(int(receiver.receive().body))
                    receiver.accept()


class DurableAmqp10(Amqp10):
    """A durable queue and durable messages."""

    is_durable = True


class JetStream(Application):
    """A stream with an ephemeral push consumer."""

    def work(self, address):
        asyncio.run(self.exchange(address))

    async def exchange(self, address):
        async def on_message(message):
            self.received.add(int(message.data))

        async with await nats.connect(address, user=USER, password=PASSWORD, connect_timeout=TIMEOUT) as connection:
            streams = connection.jetstream(timeout=TIMEOUT)
            await streams.add_stream(name=self.name, subjects=[self.name])
            await streams.subscribe(self.name, cb=on_message)
            for number in self.numbers():
                await streams.publish(self.name, number)
                assert connection.stats["reconnects"] == 0
                await asyncio.sleep(INTERVAL)


class RocketMq(Application):
    """A producer and a simple consumer."""

    def work(self, address, login):
        with rocketmq.RemotingClient((address, 9876), **login) as admin:
            admin.create_topic(self.name, 1)
            admin.create_group(self.name)

        program = Path(__file__).with_name("rocketmq_application.py")
        command = [sys.executable, program, address, self.name, json.dumps(login)]
        with subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            for number in self.numbers():
                process.stdin.write(number + b"\n")
                answer = process.stdout.readline()
                assert answer, "the client has failed, and has printed its error"
                self.received.update(json.loads(answer))
                time.sleep(INTERVAL)


class Kafka(Application):
    """A producer and a consumer group. Kafka clients connect to all nodes, so they outlive each of them."""

    def work(self, addresses):
        settings = {
            "bootstrap.servers": ",".join(addresses),
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "PLAIN",
            "sasl.username": USER,
            "sasl.password": PASSWORD,
            "log_level": 0,
        }
        producer = confluent_kafka.Producer(settings)
        group = {"group.id": self.name, "auto.offset.reset": "earliest"}
        with contextlib.closing(confluent_kafka.Consumer(settings | group)) as consumer:
            for number in self.numbers():
                producer.produce(self.name, number)
                assert producer.flush(TIMEOUT) == 0
                # The first message has created the topic.
                if self.confirmed == 0:
                    consumer.subscribe([self.name])
                for message in consumer.consume(100, INTERVAL):
                    assert not message.error(), message.error()
                    self.received.add(int(message.value()))
