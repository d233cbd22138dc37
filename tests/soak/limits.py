"""Clients that keep streams, queues and mailboxes at their limits, let messages expire, and use the object tier.

The server removes these messages on purpose, so they are not in the history. Each client checks its own limits, and
verdict.py checks in the metrics that they were reached.
"""

import contextlib
import time

import nats.js.errors
import pika
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from nats.js.api import DiscardPolicy

from activity import TIMEOUT, Activity, amqp_channel, jetstream
from deployment import RETENTION_SECONDS
from harness import mqtt, rocketmq, tier
from harness.mq9 import Mq9Client
from operations import PERSISTENT

BODY = b"x" * 500
# The number of messages at which a stream or a queue is full.
LENGTH = 20
TTL_SECONDS = 5


class StreamLimits(Activity):
    """JetStream streams with a message limit, a size limit and a limit that rejects, and a bucket with a TTL."""

    rate = 2

    def prepare(self, node):
        with jetstream(node) as (run, js):
            run(js.add_stream(name="counted", subjects=["counted.>"], max_msgs=LENGTH))
            run(js.add_stream(name="sized", subjects=["sized.>"], max_bytes=LENGTH * len(BODY)))
            full = {"max_msgs": 5, "discard": DiscardPolicy.NEW, "max_age": 2 * TTL_SECONDS}
            run(js.add_stream(name="full", subjects=["full.>"], **full))
            run(js.create_key_value(bucket="leases", ttl=TTL_SECONDS))

    def use(self, node):
        with jetstream(node) as (run, js):
            bucket, keys = run(js.key_value("leases")), []
            for _ in self.steps():
                key = self.new_name()
                run(js.publish(f"counted.{key}", BODY))
                run(js.publish(f"sized.{key}", BODY))
                run(bucket.put(key, BODY))
                keys.append((time.monotonic(), key))
                try:
                    run(js.publish("full.new", BODY))
                except nats.js.errors.APIError as error:
                    assert error.err_code == 10077, error
                    self.history.progress["full stream rejects"] += 1
                if time.monotonic() > keys[0][0] + 2 * TTL_SECONDS:
                    with contextlib.suppress(nats.js.errors.KeyNotFoundError):
                        raise AssertionError(f"{run(bucket.get(keys.pop(0)[1]))} has not expired")
                    self.history.progress["keys expire"] += 1
            assert run(js.stream_info("counted")).state.messages <= LENGTH
            assert run(js.stream_info("sized")).state.bytes <= LENGTH * len(BODY)


class QueueLimits(Activity):
    """Queues without consumers. Their messages overflow or expire into a dead-letter queue, which is limited too."""

    rate = 2

    def prepare(self, node):
        dead_letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "overflow"}
        queues = {
            "short": {"x-max-length": LENGTH} | dead_letters,
            "expiring": {"x-message-ttl": TTL_SECONDS * 1000} | dead_letters,
            "overflow": {"x-max-length-bytes": LENGTH * len(BODY)},
        }
        with amqp_channel(node) as channel:
            for name, arguments in queues.items():
                channel.queue_declare(name, durable=True, arguments=arguments)
            channel.exchange_declare("limited", "fanout", durable=True)
            channel.queue_bind("short", "limited")
            channel.queue_bind("expiring", "limited")

    def use(self, node):
        with amqp_channel(node) as channel:
            for number in self.steps():
                channel.basic_publish("limited", "", BODY, PERSISTENT if number % 4 else pika.BasicProperties())
            for name in ("short", "overflow"):
                assert channel.queue_declare(name, passive=True).method.message_count <= LENGTH, name


class MessageExpiry(Activity):
    """Publishes retained messages with an expiry to new topics, for an MQTT session that is mostly offline."""

    rate = 2

    @staticmethod
    def sleeper(node):
        return mqtt.Client(node.address("mqtt"), client_id="sleeper", clean=False, expiry=3_600)

    def prepare(self, node):
        with self.sleeper(node) as sleeper:
            sleeper.subscribe("alerts/#", 1)

    def use(self, node):
        # The times before and after each publish, by topic.
        published, last = {}, f"alerts/{self.new_name()}"
        with mqtt.Client(node.address("mqtt")) as client:
            for _ in self.steps():
                topic, began = f"alerts/{self.new_name()}", time.monotonic()
                code = client.publish(topic, BODY, 1, True, MessageExpiryInterval=TTL_SECONDS)
                assert not code.is_failure, code
                published[topic] = began, time.monotonic()
            client.publish(last, BODY, 1)
        expired = {topic for topic, (_, at) in published.items() if at < time.monotonic() - 2 * TTL_SECONDS}
        with self.sleeper(node) as sleeper:
            while (message := sleeper.next(TIMEOUT)).topic != last:
                # The first message can overtake the sleeper's DISCONNECT. A delivery that has started does not expire
                # (MQTT 5.0, section 3.3.2.3.3), and is repeated with the DUP flag.
                assert message.dup or message.topic not in expired, f"{message.topic} was delivered after its expiry"
                published.pop(message.topic, None)
        for topic, (began, _) in published.items():
            assert time.monotonic() - began >= TTL_SECONDS - 1, f"{topic} was dropped before its expiry"


class MailboxLimits(Activity):
    """Sends messages that are rejected into a dead-letter mailbox, and messages with a TTL that nobody reads."""

    def prepare(self, node):
        with Mq9Client(node) as client:
            client.create("failed", ttl=0)
            client.create("jobs", ttl=0, max_deliveries=2, dead_letter="failed")
            client.create("unread", ttl=0)

    def use(self, node):
        with Mq9Client(node) as client:
            for _ in self.steps():
                client.send("unread", BODY, ttl=TTL_SECONDS, delay=1)
                client.send("jobs", BODY)
                for message in client.fetch("jobs", "workers", lease_ms=TIMEOUT * 1000):
                    client.ack("jobs", "workers", message["msg_id"], action="reject")
                for message in client.fetch("failed", "operators"):
                    client.ack("failed", "operators", message["msg_id"])


class RocketMqRetries(Activity):
    """A consumer that never acknowledges, so that each message is retried and then becomes a dead letter."""

    rate = 0.5

    def prepare(self, node):
        with rocketmq.RemotingClient(node.address("rocketmq_remoting")) as admin:
            admin.create_topic("poison", queues=1)
            admin.create_group("failing", retries=1)

    def use(self, node):
        with (
            rocketmq.simple_consumer(node.address("rocketmq"), "poison", "failing") as consumer,
            # The producer connects last, because the server closes a new connection that stays silent.
            rocketmq.RemotingClient(node.address("rocketmq_remoting")) as producer,
        ):
            for _ in self.steps():
                assert producer.send("poison", BODY)["code"] == 0
                for _ in range(3):
                    consumer.receive(16, 1)


class Archive(Activity):
    """Writes 64 KiB per second to a Kafka topic, and reads old records back, which have left the local disk."""

    rate = 2
    # The age in records at which a record is read, which is about two thirds of the retention.
    READ_AGE = rate * RETENTION_SECONDS * 2 // 3

    def prepare(self, node):
        admin = AdminClient(self.kafka_settings())
        config = {"retention.ms": "300000", "retention.bytes": str(self.rate * RETENTION_SECONDS * tier.RECORD_BYTES)}
        admin.create_topics([NewTopic("archive", 1, config=config)])["archive"].result(TIMEOUT)
        self.writer = tier.Writer(node, "archive")

    def use(self, node):
        for _ in self.steps():
            self.writer.write(1)
        first = max(0, self.writer.sent - self.READ_AGE)
        with contextlib.closing(tier.kafka_reader(node, "archive", first)) as reader:
            tier.expect_records(reader, range(first, self.writer.sent))
            low, high = reader.get_watermark_offsets(TopicPartition("archive", 0), TIMEOUT)
            assert low <= first and high == self.writer.sent, (low, high)
        self.history.progress["archive is read"] += 1


# The counts that these clients keep in addition to their steps.
OBSERVATIONS = ("full stream rejects", "keys expire", "archive is read")


def clients(workload):
    return [
        StreamLimits(workload, "stream-limits"),
        QueueLimits(workload, "queue-limits"),
        MessageExpiry(workload, "message-expiry"),
        MailboxLimits(workload, "mailbox-limits"),
        RocketMqRetries(workload, "rocketmq-retries"),
        Archive(workload, "archive"),
    ]
