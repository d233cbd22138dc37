"""A uniform interface to publish and receive through each protocol. Messages are dictionaries of fields.

Header names come from the server's own field map, so the tests also verify that map.
"""

import json
import re
import time

import confluent_kafka
import pika

from . import kafka as kafka_wire
from .amqp import Consumer, connect
from .mqtt import Client
from .nats import RawClient
from .server import run_cli
from .waiting import TIMEOUT


def field_map():
    """Returns {field: {protocol: {name, header, reads, rule}}} from `robust-server field-map --json`."""
    result = run_cli("field-map", "--json")
    assert result.returncode == 0, result.stderr
    rows = json.loads(result.stdout)
    assert isinstance(rows, list), "expected one object per field"
    return {re.sub("[^a-z]", "", row["field"].lower()): row for row in rows}


class FieldTranslator:
    """Converts between message fields and the headers of a protocol that has no native property for them."""

    def __init__(self, fields, protocol):
        self.fields, self.protocol = fields, protocol

    def carrier(self, field):
        return self.fields[field][self.protocol]

    def publish_header(self, field):
        """Returns the header that sets a field, or None if the field is a native property."""
        carrier = self.carrier(field)
        return carrier["name"] if carrier["header"] else None

    def delivery_header(self, field):
        """Returns the header in which a field of another protocol's message is delivered."""
        carrier = self.carrier(field)
        other = re.search(r"carry it as (\S+)", carrier["rule"])
        if other:
            return other[1].rstrip(".;,")
        return carrier["name"] if carrier["header"] else None

    def can_send(self, field):
        carrier = self.carrier(field)
        return bool(carrier["name"]) and carrier["reads"]

    def can_receive(self, field):
        return bool(self.carrier(field)["name"])

    def as_headers(self, message):
        """Returns the user headers and the headers that carry fields, as (name, text) pairs."""
        pairs = list(message.get("headers", ()))
        for field, value in message.items():
            name = self.publish_header(field) if field in self.fields and field != "headers" else None
            if name:
                pairs.append((name, value if isinstance(value, str) else value.decode()))
        return pairs

    def from_headers(self, pairs):
        """Returns {field: text}, with the remaining user headers under "headers"."""
        found, user_headers = {}, []
        names = {self.delivery_header(field): field for field in self.fields if self.delivery_header(field)}
        for name, value in pairs:
            if name in names:
                found[names[name]] = value
            else:
                user_headers.append((name, value))
        return found | {"headers": user_headers}


class MqttAdapter:
    name = "mqtt"

    def __init__(self, server, fields):
        self.address, self.translator = server.address("mqtt"), FieldTranslator(fields, "mqtt")

    def publish(self, tokens, message, qos=1):
        values = {"UserProperty": self.translator.as_headers(message)}
        if "contenttype" in message:
            values["ContentType"] = message["contenttype"]
        if "replyto" in message:
            values["ResponseTopic"] = "/".join(message["replyto"])
        if "correlation" in message:
            values["CorrelationData"] = message["correlation"]
        if "expiry" in message:
            values["MessageExpiryInterval"] = int(message["expiry"])
        with Client(self.address) as client:
            client.publish("/".join(tokens), message["payload"], qos, **values)

    def listen(self, tokens):
        client = Client(self.address).connect()
        client.subscribe("/".join(tokens), 1)

        def receive():
            got = client.next()
            client.disconnect()
            props = got.properties
            message = self.translator.from_headers(getattr(props, "UserProperty", []))
            message |= {"payload": got.payload, "subject": got.topic.split("/")}
            for field, attribute in (
                ("contenttype", "ContentType"),
                ("correlation", "CorrelationData"),
                ("expiry", "MessageExpiryInterval"),
            ):
                if hasattr(props, attribute):
                    message[field] = getattr(props, attribute)
            if hasattr(props, "ResponseTopic"):
                message["replyto"] = props.ResponseTopic.split("/")
            return message

        return receive


class KafkaAdapter:
    name = "kafka"

    def __init__(self, server, fields):
        self.address, self.translator = server.address("kafka"), FieldTranslator(fields, "kafka")

    def config(self, **more):
        return {"bootstrap.servers": f"{self.address[0]}:{self.address[1]}", **more}

    def publish(self, tokens, message):
        # The topic is created automatically if it does not exist.
        outcome = []
        producer = confluent_kafka.Producer(self.config(acks="all"))
        producer.produce(
            ".".join(tokens),
            message["payload"],
            message.get("key"),
            headers=[(name, value) for name, value in self.translator.as_headers(message)],
            timestamp=message.get("timestamp", 0),
            on_delivery=lambda error, _: outcome.append(error),
        )
        producer.flush(TIMEOUT)
        assert outcome == [None], outcome

    def listen(self, tokens):
        topic = ".".join(tokens)
        with kafka_wire.RawClient(self.address) as wire:
            kafka_wire.create_topic(wire, topic)

        def receive():
            consumer = confluent_kafka.Consumer(self.config(**{"group.id": topic, "enable.auto.commit": False}))
            consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
            got = consumer.poll(TIMEOUT)
            consumer.close()
            assert got is not None and got.error() is None, got
            pairs = [(name, value.decode("utf-8", "surrogateescape")) for name, value in got.headers() or []]
            message = self.translator.from_headers(pairs)
            message |= {"payload": got.value(), "subject": topic.split("."), "timestamp": got.timestamp()[1]}
            if got.key() is not None:
                message["key"] = got.key()
            if "replyto" in message:
                message["replyto"] = message["replyto"].split(".")
            if "correlation" in message:
                message["correlation"] = message["correlation"].encode("utf-8", "surrogateescape")
            if "expiry" in message:
                message["expiry"] = int(message["expiry"]) / 1_000 - time.time()
            return message

        return receive


class NatsAdapter:
    name = "nats"

    def __init__(self, server, fields):
        self.address, self.translator = server.address("nats"), FieldTranslator(fields, "nats")

    def publish(self, tokens, message):
        pairs = self.translator.as_headers(message)
        block = b"NATS/1.0\r\n" + b"".join(f"{n}: {v}\r\n".encode() for n, v in pairs) + b"\r\n"
        reply = (" " + ".".join(message["replyto"])) if "replyto" in message else ""
        total = len(block) + len(message["payload"])
        with RawClient(self.address) as client:
            client.send(f"HPUB {'.'.join(tokens)}{reply} {len(block)} {total}\r\n".encode())
            client.send(block + message["payload"] + b"\r\n").ping()

    def listen(self, tokens):
        client = RawClient(self.address)
        client.send(f"SUB {'.'.join(tokens)} 1\r\n").ping()

        def receive():
            subject, _, reply, block, payload = client.message()
            client.close()
            lines = block.decode("utf-8", "surrogateescape").split("\r\n")[1:-2] if block else []
            pairs = [(name, value.strip()) for name, _, value in (line.partition(":") for line in lines)]
            message = self.translator.from_headers(pairs)
            message |= {"payload": payload, "subject": subject.decode().split(".")}
            if reply:
                message["replyto"] = reply.decode().split(".")
            for field in ("correlation", "key"):
                if field in message:
                    message[field] = message[field].encode()
            return message

        return receive


class AmqpAdapter:
    name = "amqp"

    def __init__(self, server, fields):
        self.address, self.translator = server.address("amqp"), FieldTranslator(fields, "amqp")

    def publish(self, tokens, message):
        parts = {"delivery_mode": 2, "headers": dict(self.translator.as_headers(message)) or None}
        if "contenttype" in message:
            parts["content_type"] = message["contenttype"]
        if "replyto" in message:
            parts["reply_to"] = ".".join(message["replyto"])
        if "correlation" in message:
            parts["correlation_id"] = message["correlation"].decode()
        if "expiry" in message:
            parts["expiration"] = str(int(message["expiry"]) * 1_000)
        if "timestamp" in message:
            parts["timestamp"] = message["timestamp"] // 1_000
        if "messageid" in message:
            parts["message_id"] = message["messageid"]
        if "priority" in message:
            parts["priority"] = int(message["priority"])
        connection = connect(self.address)
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("amq.topic", ".".join(tokens), message["payload"], pika.BasicProperties(**parts))
        connection.close()

    def listen(self, tokens):
        connection = connect(self.address)
        channel = connection.channel()
        queue = channel.queue_declare("", exclusive=True).method.queue
        channel.queue_bind(queue, "amq.topic", ".".join(tokens))
        consumer = Consumer(channel, queue, auto_ack=True)

        def receive():
            method, props, body = consumer.next()
            connection.close()
            message = self.translator.from_headers(list((props.headers or {}).items()))
            message |= {"payload": body, "subject": method.routing_key.split(".")}
            for field, attribute in (
                ("contenttype", "content_type"),
                ("messageid", "message_id"),
                ("priority", "priority"),
            ):
                if getattr(props, attribute) is not None:
                    message[field] = str(getattr(props, attribute))
            if props.reply_to is not None:
                message["replyto"] = props.reply_to.split(".")
            if props.correlation_id is not None:
                message["correlation"] = props.correlation_id.encode()
            if props.expiration is not None:
                message["expiry"] = int(props.expiration) / 1_000
            if props.timestamp is not None:
                message["timestamp"] = props.timestamp * 1_000
            if "key" in message and isinstance(message["key"], str):
                message["key"] = message["key"].encode()
            return message

        return receive


PROTOCOLS = {each.name: each for each in (MqttAdapter, KafkaAdapter, NatsAdapter, AmqpAdapter)}


def full_message(token):
    return {
        "payload": bytes(range(256)) * 3,
        "key": b"customer-7",
        "headers": [("colour", "red"), ("size", "grüße")],
        "contenttype": "application/json; v=1",
        "replyto": ["answers", token],
        "correlation": b"corr-42",
        "expiry": "60",
        "timestamp": 1_600_000_000_000,
        "messageid": "id-1",
        "priority": "5",
    }


def check_full_message(sender, receiver, token):
    """Checks that each field arrives as the field map says."""
    target = receiver.name
    tokens = ["across", token, "temp"]
    sent = {field: value for field, value in full_message(token).items() if sender.translator.can_send(field)}
    receive = receiver.listen(tokens)
    sender.publish(tokens, sent)
    got = receive()
    assert got["payload"] == sent["payload"]
    assert got["subject"] == tokens
    assert [pair for pair in got["headers"] if pair in sent["headers"]] == sent["headers"], got
    can_receive = receiver.translator.can_receive
    for field in ("contenttype", "correlation", "messageid", "priority", "key"):
        if field in sent and can_receive(field):
            assert as_text(got.get(field)) == as_text(sent[field]), (field, got)
    if "expiry" in sent and can_receive("expiry"):
        assert 50 <= float(got["expiry"]) <= 61, got
    if "timestamp" in sent and can_receive("timestamp"):
        assert got["timestamp"] == sent["timestamp"], got
    elif target == "kafka":
        assert abs(got["timestamp"] / 1_000 - time.time()) < 60, "the default timestamp is the arrival time"
    # An AMQP reply-to is a queue name, so there is no subject to show to Kafka.
    if "replyto" in sent and can_receive("replyto") and (sender.translator.protocol, target) != ("amqp", "kafka"):
        assert got["replyto"], got
        if target == "kafka":
            assert got["replyto"] == sent["replyto"], got
    if target == "kafka" and "key" not in sent:
        assert got["key"] == ".".join(tokens).encode(), "the default key is the subject"


def as_text(value):
    return value.decode() if isinstance(value, bytes) else value


def check_empty_message(sender, receiver, token):
    tokens = ["bare", token]
    receive = receiver.listen(tokens)
    sender.publish(tokens, {"payload": b""})
    got = receive()
    assert got["payload"] == b""
    for field in ("contenttype", "correlation", "messageid", "replyto", "expiry"):
        assert field not in got, (field, got)
