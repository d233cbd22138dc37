"""A Kafka source with `keep_offsets` between two clusters (ADR 152)."""

import contextlib

import pytest
from confluent_kafka import Producer

from harness import librdkafka
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.kafka_copy import PATH, commit, committed, connector, contents
from harness.tasks import administrator, wait_for_status
from harness.waiting import wait_until
from test_moves import brokers_of, reassign, shards_of


@pytest.mark.slow
def test_copy_equals_its_origin_after_moves_and_a_remote_failover(sharded, tmp_path_factory):
    sharded.balance()
    remote = sharded.nodes[0]
    librdkafka.new_topic(remote, "orders", 3)
    producer = Producer(librdkafka.settings(remote, {"enable.idempotence": True}))
    transactions = librdkafka.transactional_producer(remote, "orders")

    def write():
        for number in range(30):
            producer.produce("orders", str(number), partition=number % 3)
        assert producer.flush(SETTLE_TIMEOUT) == 0

    def move_all(node, load):
        targets = [3 if shard == 2 else 2 for shard in shards_of(node, "orders")]
        for partition, shard in enumerate(targets):
            assert reassign(node, "orders", brokers_of(node, shard), partition) == 0
        wait_until(lambda: load() or shards_of(node, "orders") == targets, "the moves end", 90, interval=0.1)

    directory = tmp_path_factory.mktemp("target")
    with contextlib.closing(Cluster(directory, data_shards=3, more=connector(remote))) as target:
        node = target.found().balance()
        wait_for_status(node, PATH, SETTLE_TIMEOUT, state="running")
        move_all(node, write)
        move_all(remote, write)
        # These partitions end with a gap when they move.
        librdkafka.abort(transactions, "orders", b"a", b"b", b"c")
        move_all(node, lambda: None)
        sharded.nodes[1].kill()
        sharded.settle()
        write()
        commit(remote, "billing", 7)
        wait_for_status(node, PATH, SETTLE_TIMEOUT, state="running")
        administrator(directory, node).run("connector", "promote", "move")
        assert committed(node, "billing") == 7
        for partition in range(3):
            assert contents(node, "orders", partition) == contents(remote, "orders", partition)
