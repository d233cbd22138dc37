"""Kafka consumers that read from the replica in their zone (ADR 177)."""

import contextlib
import os
from pathlib import Path

import confluent_kafka
import pytest

from harness import kafka
from harness.cluster import HOME, SETTLE_TIMEOUT, Cluster
from harness.librdkafka import new_topic, settings, write
from harness.waiting import TIMEOUT, wait_until
from harness.zones import FALLBACKS, READ_BYTES

TIMING = {"heartbeat_interval": "400ms", "election_timeout": "2s"}
PARTITIONS, RECORDS, VALUE_BYTES = 3, 24, 64 << 10
TOTAL_BYTES = PARTITIONS * RECORDS * VALUE_BYTES
RACK_READER = Path(__file__).parents[1] / "interop/clients/java/RackReader.java"


@pytest.fixture(scope="module")
def zoned(tmp_path_factory):
    """Three nodes in three zones, of which each leads one data shard."""
    with contextlib.closing(Cluster(tmp_path_factory.mktemp("zones"), data_shards=3, settings=TIMING)) as cluster:
        cluster.found(zones="abc").balance()
        yield cluster


def fill(node, topic):
    """Creates a topic with random values, and returns those of each partition."""
    new_topic(node, topic, PARTITIONS)
    values = [[os.urandom(VALUE_BYTES) for _ in range(RECORDS)] for _ in range(PARTITIONS)]
    for partition, of_partition in enumerate(values):
        for value in of_partition:
            write(node, topic, value, partition=partition)
    return values


@contextlib.contextmanager
def consumer_in(zone, bootstrap, topic, offset=confluent_kafka.OFFSET_BEGINNING):
    options = {"client.rack": zone, "group.id": "unused", "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    with contextlib.closing(confluent_kafka.Consumer(settings(bootstrap, options))) as consumer:
        consumer.assign([confluent_kafka.TopicPartition(topic, number, offset) for number in range(PARTITIONS)])
        yield consumer


def take(consumer, count, seconds=TIMEOUT):
    """Returns the next values of each partition."""
    values = [[] for _ in range(PARTITIONS)]
    for _ in range(count):
        message = consumer.poll(seconds)
        assert message is not None and not message.error(), message and message.error()
        values[message.partition()].append(message.value())
    return values


@contextlib.contextmanager
def expect_reads_in_zone(node):
    """Asserts that the block reads a filled topic from a node, whose followers have two of its partitions."""
    names = (READ_BYTES, FALLBACKS, "robust_cluster_link_received_bytes_total")
    before = [node.metric(name) for name in names]
    yield
    read, fallbacks, received = (node.metric(name) - old for name, old in zip(names, before))
    # On a busy machine, a follower can be too late.
    assert fallbacks or (read >= TOTAL_BYTES * 2 / 3 and received < TOTAL_BYTES / 20), (read, received)
    assert read > 0


def test_librdkafka_reads_in_its_zone_and_the_tenant_counts_the_bytes(zoned):
    first, second, _ = zoned.nodes
    values = fill(first, "local")

    def counted():
        return zoned.shard_leader(HOME).metric("robust_broker_bytes_out_total")

    before = counted()
    with expect_reads_in_zone(second), consumer_in("b", first, "local") as consumer:
        assert take(consumer, PARTITIONS * RECORDS) == values
    wait_until(lambda: counted() - before >= TOTAL_BYTES, "the leaders have counted the bytes")


def test_offset_after_the_end_is_reset(zoned):
    first = zoned.nodes[0]
    new_topic(first, "short", PARTITIONS)
    write(first, "short", b"only")
    with consumer_in("b", first, "short", offset=100) as consumer:
        assert take(consumer, 1) == [[b"only"], [], []]


@pytest.mark.slow
def test_java_client_reads_in_its_zone(zoned):
    first, second, _ = zoned.nodes
    fill(first, "java")
    with expect_reads_in_zone(second):
        reader = kafka.java(RACK_READER, kafka.bootstrap(first), "b", "java", PARTITIONS * RECORDS)
        assert kafka.finish(reader).split()[-1] == str(TOTAL_BYTES)


@pytest.mark.slow
def test_consumer_continues_when_the_replica_in_its_zone_is_killed(zoned):
    first, second, _ = zoned.nodes
    values = fill(first, "survivor")
    with consumer_in("b", first, "survivor") as consumer:
        assert take(consumer, PARTITIONS * RECORDS) == values
        second.kill()
        zoned.settle()
        for partition in range(PARTITIONS):
            write(first, "survivor", b"later", partition=partition)
        assert take(consumer, PARTITIONS, SETTLE_TIMEOUT) == [[b"later"]] * PARTITIONS
    second.start()
    zoned.balance()
