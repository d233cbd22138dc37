"""Kafka consumers that read from the replica in their zone (ADR 177)."""

import contextlib
import os
import time
from pathlib import Path

import confluent_kafka
import pytest
from kafka import KafkaAdminClient, KafkaConsumer, TopicPartition

from harness import kafka, tier
from harness.cluster import HOME, SETTLE_TIMEOUT, Cluster
from harness.librdkafka import new_topic, settings, write
from harness.s3 import to_toml
from harness.waiting import TIMEOUT, wait_until
from harness.zones import FALLBACKS, READ_BYTES
from network import REMOTE_CLIENTS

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
def consumer_in(zone, bootstrap, topic, offset=confluent_kafka.OFFSET_BEGINNING, partitions=PARTITIONS):
    options = {"client.rack": zone, "group.id": "unused", "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    # Only the client knows why it does not fetch. pytest shows this log after a failure.
    options |= {"debug": "broker,topic,metadata,fetch", "log_level": 7}
    with contextlib.closing(confluent_kafka.Consumer(settings(bootstrap, options))) as consumer:
        consumer.assign([confluent_kafka.TopicPartition(topic, number, offset) for number in range(partitions)])
        yield consumer


@contextlib.contextmanager
def python_consumer_in(zone, bootstrap, topic):
    """Yields a function that polls the first partition with kafka-python for some seconds, and returns the values."""
    consumer = KafkaConsumer(
        bootstrap_servers=kafka.bootstrap(bootstrap), client_rack=zone, auto_offset_reset="earliest"
    )
    with contextlib.closing(consumer):
        consumer.assign([TopicPartition(topic, 0)])
        yield lambda seconds: [record.value for part in consumer.poll(1000 * seconds).values() for record in part]


@contextlib.contextmanager
def librdkafka_consumer_in(zone, bootstrap, topic):
    """Like `python_consumer_in`."""
    with consumer_in(zone, bootstrap, topic, partitions=1) as consumer:
        yield lambda seconds: [message.value() for message in consumer.consume(1, seconds) if not message.error()]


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
def test_kafka_python_stays_in_its_zone_at_the_end_of_the_log(zoned):
    first = zoned.nodes[0]
    new_topic(first, "tail")
    with contextlib.closing(KafkaAdminClient(bootstrap_servers=kafka.bootstrap(first))) as admin:
        leader_id = admin.describe_topics(["tail"])[0]["partitions"][0]["leader_id"]
        brokers = admin.describe_cluster()["brokers"]
    zone = next(broker["rack"] for broker in brokers if broker["broker_id"] != leader_id)
    follower = zoned.nodes["abc".index(zone)]

    def reads():
        return follower.metric(READ_BYTES) + follower.metric(FALLBACKS)

    with python_consumer_in(zone, first, "tail") as poll:
        for value in (b"first", b"second", b"third"):
            # The time covers two fetches that end without a record.
            assert poll(1.2) == []
            before = reads()
            write(first, "tail", value)
            assert poll(TIMEOUT) == [value]
            assert reads() > before, f"{value} did not come from {follower}"


@pytest.mark.slow
@pytest.mark.parametrize("reader", [python_consumer_in, librdkafka_consumer_in], ids=["kafka-python", "librdkafka"])
def test_consumer_soon_leaves_a_follower_that_is_cut_off(network, tmp_path, reader):
    # The follower counts as in sync for over ten seconds after the fault.
    timing = TIMING | {"election_timeout": "6s"}
    with contextlib.closing(Cluster(tmp_path, network, more=REMOTE_CLIENTS, settings=timing)) as cluster:
        leader = cluster.found(zones="abc").settle()
        follower = cluster.others(leader)[0]
        new_topic(leader, "cut")
        write(leader, "cut", b"before")
        with reader(follower.settings["zone"], leader, "cut") as poll:
            assert poll(TIMEOUT) == [b"before"]
            assert follower.metric(READ_BYTES) + follower.metric(FALLBACKS) > 0

            for other in cluster.others(follower):
                network.drop(other, follower)
                network.drop(follower, other)
            cut_at = time.monotonic()
            write(leader, "cut", b"after")
            assert poll(SETTLE_TIMEOUT) == [b"after"]
            assert time.monotonic() - cut_at < 8


@pytest.mark.slow
def test_each_broker_reports_the_size_of_its_own_replica(tmp_path):
    records = 64
    more = to_toml(tier.SMALL | {"tier.url": f"file://{tmp_path}/tier", "tier.upload_within": "2s"})
    with contextlib.closing(Cluster(tmp_path, more=more, settings=TIMING)) as cluster:
        leader = cluster.found().settle()
        # Only this node keeps its uploaded records.
        retaining = cluster.others(leader)[0]
        retaining.stop()
        retaining.more = more.replace('local_max_age = "0s"', 'local_max_age = "1h"')
        retaining.start()
        leader = cluster.settle()
        new_topic(leader, "sized")
        tier.Writer(leader, "sized").write(records)

        with contextlib.closing(KafkaAdminClient(bootstrap_servers=kafka.bootstrap(leader))) as admin:

            def local_records():
                directories = [one for broker in admin.describe_log_dirs(["sized"]) for one in broker["log_dirs"]]
                sizes = [directory["topics"][0]["partitions"][0]["partition_size"] for directory in directories]
                return sorted(size // tier.RECORD_BYTES for size in sizes)

            wait_until(lambda: local_records() == [0, 0, records], "only one replica has the records", 30, 0.2)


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
