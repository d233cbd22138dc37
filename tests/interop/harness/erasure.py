"""Deletes a message in every way that a client can, and searches files for the payloads."""

import contextlib
import re

import pika
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from . import devices
from .amqp import connect
from .mqtt import Client
from .stored_files import read_expanded
from .tier import with_jetstream

KEPT = {"kept-kafka", "kept-compacted", "kept-jetstream", "kept-key", "kept-queued"}


def payload(name):
    return f"<payload {name}>".encode()


def payloads_in(directory):
    """Returns the names of the payloads in all files, or None if a file has been replaced meanwhile."""
    with contextlib.suppress(FileNotFoundError):
        files = [path for path in directory.rglob("*") if not path.is_dir() and path.suffix != ".reserve"]
        return {name.decode() for path in files for name in re.findall(rb"<payload ([a-z-]+)>", read_expanded(path))}
    return None


def write_topic(server, topic, config, *batches):
    """Creates a topic with batches of payloads that have one key. Returns an admin client."""
    options = {"bootstrap.servers": "{}:{}".format(*server.address("kafka")), "log_level": 0}
    admin, producer = AdminClient(options), Producer(options)
    admin.create_topics([NewTopic(topic, 1, config=config)])[topic].result()
    producer.list_topics(topic, timeout=30)
    for names in batches:
        for name in names:
            producer.produce(topic, payload(name), key=b"last" if name == "kept-kafka" else b"key")
        assert producer.flush(30) == 0
    return admin


def write_and_delete(server):
    """Leaves only the payloads in KEPT."""
    write_topic(server, "expiring", {"retention.ms": "1500"}, ["expired"])
    compact = {"cleanup.policy": "compact", "max.compaction.lag.ms": "100"}
    write_topic(server, "compacted", compact, ["superseded", "kept-compacted"], ["kept-kafka"])
    write_topic(server, "dropped", {}, ["dropped"])
    admin = write_topic(server, "trimmed", {}, ["trimmed", "kept-kafka"])
    admin.delete_topics(["dropped"])["dropped"].result()
    for done in admin.delete_records([TopicPartition("trimmed", 0, 1)]).values():
        done.result()

    async def scenario(js):
        await js.add_stream(name="js", subjects=["js.*"], max_msgs_per_subject=1, allow_msg_ttl=True)
        for name in ("kept-jetstream", "single", "purged"):
            await js.publish(f"js.{name}", payload(name))
        for name in ("replaced", "kept-key"):
            await js.publish("js.key", payload(name))
        await js.publish("js.ttl", payload("ttl"), headers={"Nats-TTL": "1s"})
        await js.delete_msg("js", 2)
        await js.purge_stream("js", subject="js.purged")

    with_jetstream(server, scenario)
    with connect(server.address("amqp")) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("jobs", durable=True)
        for name in ("acknowledged", "kept-queued"):
            channel.basic_publish("", "jobs", payload(name), pika.BasicProperties(delivery_mode=2))
        channel.basic_ack(channel.basic_get("jobs")[0].delivery_tag)
    with Client(server.address("mqtt")) as client:
        for value in (payload("retained"), b""):
            client.publish("js/retained", value, qos=1, retain=True)


# The audit log has the name of a deleted device, so the tests look for its topic, which compression cannot shorten.
DEVICE_TOPIC = "Qz7Xw3Kj9Vb"


def write_device(server, api):
    """Lets the device `pump` leave a history."""
    devices.create_user(api)
    device = devices.connect(server.address("mqtt"), "pump")
    devices.finish(device, devices.publish(f"plant/{DEVICE_TOPIC}") + devices.DISCONNECT)


def has_device(directory):
    """Returns whether a file has the device's topic, or None if a file has been replaced meanwhile."""
    with contextlib.suppress(FileNotFoundError):
        files = [path for path in directory.rglob("*") if not path.is_dir() and path.suffix != ".reserve"]
        return any(DEVICE_TOPIC.encode() in read_expanded(path) for path in files)
    return None
