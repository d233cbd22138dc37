"""Support for the tests of a Kafka source with `keep_offsets`."""

import contextlib

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition

from . import librdkafka
from .kafka import bootstrap
from .tasks import table
from .waiting import TIMEOUT

PATH = "connectors/move"


def connector(remote, topics=("orders",), **keys):
    url = f"kafka://{bootstrap(remote)}"
    return table("connector", name="move", type="source", url=url, from_=list(topics), keep_offsets=True, **keys)


def consumer(server, group="unused"):
    options = {"group.id": group, "enable.auto.commit": False, "enable.partition.eof": True, "fetch.wait.max.ms": 10}
    return contextlib.closing(Consumer(librdkafka.settings(server, options | {"check.crcs": True})))


def contents(server, topic, partition=0):
    """Returns everything that a consumer sees of each record, and then the end of the partition."""
    with consumer(server) as client:
        client.assign([TopicPartition(topic, partition, OFFSET_BEGINNING)])
        found = []
        while not (one := client.poll(TIMEOUT)).error():
            found.append((one.offset(), one.timestamp(), one.key(), one.value(), one.headers()))
        assert one.error().code() == KafkaError._PARTITION_EOF, one.error()
        return [*found, one.offset()]


def commit(server, group, offset):
    with consumer(server, group) as client:
        client.commit(offsets=[TopicPartition("orders", 0, offset)], asynchronous=False)


def committed(server, group):
    with consumer(server, group) as client:
        return client.committed([TopicPartition("orders", 0)], TIMEOUT)[0].offset
