"""Kafka's consumer groups and idempotent producers while nodes restart and leaders change."""

import contextlib
import threading

import confluent_kafka
import pytest

from harness import kafka
from harness.cluster import SETTLE_TIMEOUT
from harness.librdkafka import FAST, configure_group, new_topic, read_all, write
from harness.mqtt import Client
from harness.waiting import wait_until

pytestmark = pytest.mark.core

NOT_LEADER_OR_FOLLOWER, REQUEST_TIMED_OUT = 6, 7
TOPIC, PARTITIONS = "orders", 2
CLASSIC = {"group.protocol": "classic", "heartbeat.interval.ms": 300}
# The subscription and the settings of each group's members.
GROUPS = {
    "eager": (TOPIC, CLASSIC),
    "cooperative": (TOPIC, CLASSIC | {"partition.assignment.strategy": "cooperative-sticky"}),
    "static": (TOPIC, CLASSIC),
    "consumer": (TOPIC, {"group.protocol": "consumer"}),
    "pattern": ("^ord.*", {"group.protocol": "consumer"}),
}


class Member:
    """A consumer that commits each record that it gets, and records every change of its assignment."""

    def __init__(self, cluster, group, number):
        subscription, options = GROUPS[group]
        options = options | {"group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        options |= {"group.instance.id": str(number)} if group == "static" else {}
        self.consumer = confluent_kafka.Consumer(
            {"bootstrap.servers": kafka.bootstrap(*cluster.nodes)} | FAST | options
        )
        self.changes, self.committed, self.errors, self.stopping = [], [], [], threading.Event()
        # `Consumer.assignment` would deadlock with the callbacks, which run on another thread.
        self.owned = set()
        self.consumer.subscribe([subscription], on_assign=self.on_assign, on_revoke=self.on_revoke)
        self.thread = threading.Thread(target=self.run)
        self.thread.start()

    def on_assign(self, _consumer, partitions):
        self.changes.append([one.partition for one in partitions])
        self.owned |= set(self.changes[-1])

    def on_revoke(self, _consumer, partitions):
        self.changes.append([one.partition for one in partitions])
        self.owned -= set(self.changes[-1])

    def run(self):
        while not self.stopping.is_set():
            message = self.consumer.poll(0.1)
            if message is not None and message.error() is None:
                try:
                    self.consumer.commit(message, asynchronous=False)
                    self.committed.append(message.value())
                except confluent_kafka.KafkaException as error:
                    self.errors.append(error)

    def close(self):
        self.stopping.set()
        self.thread.join()
        self.consumer.close()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["cluster", "sharded"])
def test_rolling_restart_and_failover_cause_no_rebalance(request, kind):
    cluster = request.getfixturevalue(kind)
    new_topic(cluster.settle(), TOPIC, PARTITIONS)
    for group in ("consumer", "pattern"):
        configure_group(cluster.settle(), group, {"consumer.heartbeat.interval.ms": "300"})
    with contextlib.ExitStack() as stack:
        started = (Member(cluster, group, number) for group in GROUPS for number in range(PARTITIONS))
        members, values = [stack.enter_context(contextlib.closing(member)) for member in started], []

        def is_balanced():
            return all(len(member.owned) == 1 for member in members)

        def assert_unchanged():
            """Each member commits a new record, and has seen no rebalance."""
            values.append(b"%d" % len(values))
            for partition in range(PARTITIONS):
                write(cluster.settle(), TOPIC, values[-1], partition=partition)

            def is_done():
                assert [(member.changes, member.errors) for member in members] == before
                return all(member.committed == values for member in members)

            wait_until(is_done, "each member has committed each record once", SETTLE_TIMEOUT)

        wait_until(is_balanced, "each member owns one partition", SETTLE_TIMEOUT)
        before = [(list(member.changes), []) for member in members]
        assert_unchanged()
        for node in cluster.nodes:
            assert node.stop() == 0
            node.start()
            cluster.settle()
            assert_unchanged()
        killed, _ = cluster.fail_over()
        killed.start()
        cluster.settle()
        assert_unchanged()


def test_batch_does_not_overtake_one_that_was_lost_with_the_leader(cluster):
    leader = cluster.settle()
    follower = cluster.others(leader)[0]
    with contextlib.ExitStack() as stack:
        # The log knows the first producer, and would accept any sequence number from the second.
        lost = {"known": 1, "unknown": 0}
        wires = {topic: stack.enter_context(kafka.RawClient(follower.address("kafka"))) for topic in lost}

        def send(topic, sequence):
            data = kafka.batch([(None, b"%d" % sequence, [])], producer_id=7, epoch=0, sequence=sequence)
            topics = [kafka.produce_topic(topic, data)]
            return wires[topic].send("Produce", 8, transactional_id=None, acks=-1, timeout_ms=0, topic_data=topics)

        def error(topic, request):
            return wires[topic].receive(request).responses[0].partition_responses[0].error_code

        for topic, wire in wires.items():
            wire.socket.settimeout(SETTLE_TIMEOUT)
            kafka.create_topic(wire, topic)
        assert error("known", send("known", 0)) == 0
        leader.pause()
        in_flight = {topic: send(topic, sequence) for topic, sequence in lost.items()}
        assert [error(topic, request) for topic, request in in_flight.items()] == [REQUEST_TIMED_OUT] * 2
        leader.kill()
        cluster.settle()
        assert [error(topic, send(topic, lost[topic] + 1)) for topic in lost] == [NOT_LEADER_OR_FOLLOWER] * 2
        for topic, sequence in lost.items():
            assert [error(topic, send(topic, retried)) for retried in (sequence, sequence + 1)] == [0, 0]
            assert read_all(follower, topic) == [b"%d" % number for number in range(sequence + 2)]


@pytest.mark.slow
def test_stopped_group_gets_qos_0_from_after_a_failover(cluster):
    def publish(node, *messages):
        with Client(node.address("mqtt")) as device:
            for payload, qos in messages:
                device.publish("plug/a", payload, qos=qos)

    def read_and_commit(node):
        options = {"group.id": "analytics", "auto.offset.reset": "earliest", "enable.auto.commit": False}
        consumer = confluent_kafka.Consumer({"bootstrap.servers": kafka.bootstrap(node)} | FAST | options)
        with contextlib.closing(consumer):
            consumer.subscribe(["plug.a"])
            readings = list(iter(lambda: consumer.poll(SETTLE_TIMEOUT).value(), b"marker"))
            consumer.commit(asynchronous=False)
        return readings

    publish(cluster.nodes[0], (b"marker", 1))
    assert read_and_commit(cluster.nodes[0]) == []
    _, leader = cluster.fail_over()
    publish(leader, (b"1", 0), (b"2", 0), (b"marker", 1))
    assert read_and_commit(leader) == [b"1", b"2"]
