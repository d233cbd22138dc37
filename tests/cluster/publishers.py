"""One publisher for each protocol, whose messages are read only after the faults.

A live reader can hide a loss, because it can have received the message before the fault.
"""

import json
import struct

import pika
import proton

import operations
from harness import amqp10, kafka, mqtt, rocketmq
from recorder import payload
from test_spread_topics import read_all
from workload import Client


class Publisher(Client):
    """Publishes to the stream of its name, and waits for each acknowledgement."""

    def __init__(self, workload, name, pace):
        super().__init__(workload, name)
        self.pace, self.acknowledged = pace, []
        self.history.progress[name] = 0
        self.create_stream(self.cluster.nodes[0])

    def create_stream(self, node):
        with kafka.RawClient(node.address("kafka")) as wire:
            kafka.create_topic(wire, self.name)

    def messages(self):
        """Yields payloads. One counts as acknowledged when the caller asks for the next."""
        for _ in self.turns():
            number = next(self.history.numbers)
            yield payload(self.name, number)
            self.count(number)

    def count(self, number):
        self.acknowledged.append(number)
        with self.history.lock:
            self.history.progress[self.name] += 1

    def lost(self, count=None):
        """Returns the numbers that the stream lacks of all acknowledged messages, or of the first `count`."""
        expected = self.acknowledged[:count]
        assert expected, f"{self.name} has got no acknowledgement"
        stored = set(read_all(self.cluster, self.name, 1)[0])
        return [number for number in expected if payload(self.name, number) not in stored]


class MqttPublisher(Publisher):
    def use(self, node):
        with mqtt.RawClient(node.address("mqtt")) as client:
            client.send(mqtt.connect_packet(4))
            assert client.packet() == (0x20, b"\0\0")
            for data in self.messages():
                client.send(mqtt.publish_packet(self.name, data, qos=1, version=4))
                assert client.packet() == (0x40, b"\0\1")


class KafkaPublisher(Publisher):
    def use(self, node):
        with kafka.RawClient(node.address("kafka")) as wire:
            for data in self.messages():
                assert kafka.produce(wire, self.name, kafka.batch([(None, data, [])])).error_code == 0


class NatsPublisher(Publisher):
    def create_stream(self, node):
        operations.nats_request(node, f"$JS.API.STREAM.CREATE.{self.name}", json.dumps({"name": self.name}))

    def use(self, node):
        for data in self.messages():
            assert operations.nats_request(node, self.name, data.decode())["seq"]


class AmqpPublisher(Publisher):
    def use(self, node):
        with operations.amqp_channel(node) as channel:
            for data in self.messages():
                channel.basic_publish("amq.topic", self.name, data, operations.PERSISTENT)


class Amqp10Publisher(Publisher):
    def use(self, node):
        # Both versions of AMQP log in as the same user.
        login = pika.ConnectionParameters().credentials
        try:
            with amqp10.connect(node.address("amqp"), login.username, login.password) as connection:
                link = amqp10.sender(connection, f"/exchanges/amq.topic/{self.name}")
                for data in self.messages():
                    assert amqp10.send(link, data) == "accepted"
        except proton.ProtonException as error:
            raise ConnectionError(repr(error)) from None


class RocketMqPublisher(Publisher):
    def use(self, node):
        try:
            with rocketmq.RemotingClient(node.address("rocketmq_remoting")) as client:
                for data in self.messages():
                    assert client.send(self.name, data)["code"] == 0
        except struct.error:
            raise ConnectionError("the connection has ended before the response") from None


def publishers(workload, pace):
    kinds = (MqttPublisher, KafkaPublisher, NatsPublisher, AmqpPublisher, Amqp10Publisher, RocketMqPublisher)
    return [kind(workload, kind.__name__, pace) for kind in kinds]
