"""Streams whose partitions are spread over three data shards, with stock clients."""

import asyncio
import contextlib
import json
import time

import confluent_kafka
import nats
import pytest

from faults import injected
from harness import kafka
from harness.api import Api
from harness.cluster import Cluster
from harness.config import PROTOCOLS
from harness.waiting import wait_until
from workload import (
    BoundQueue,
    KafkaProducer,
    KafkaReader,
    KafkaTransactions,
    MqttSession,
    OfflineSession,
    Workload,
    all_clients,
)

META, DATA_SHARDS = 0, (1, 2, 3)
NAMES = ("a", "b", "c")
# Each becomes a topic with one partition, on the shard that has the fewest.
SUBJECTS = tuple(f"inbox/{name}" for name in NAMES)
ADMIN = {"user": "admin", "password": "correct horse"}


def readers(workload):
    """Kafka readers of the three topics, and sessions and queues that read after the faults."""
    clients = [KafkaReader(workload, f"kafka-{name}", f"inbox/{name}") for name in NAMES]
    for name, subject in zip(NAMES, SUBJECTS):
        clients += [
            OfflineSession(workload, f"offline-{name}", subject),
            BoundQueue(workload, f"queue-{name}", subject),
        ]
    return clients


def relay_clients(workload):
    """Each topic gets MQTT messages with QoS 2 and Kafka records, which three more kinds of readers receive."""
    return [
        *readers(workload),
        *(MqttSession(workload, name, partner) for name, partner in zip(NAMES, NAMES[1:] + NAMES[:1])),
        *(KafkaProducer(workload, f"producer-{name}", f"inbox/{name}") for name in NAMES),
    ]


def transaction_clients(workload):
    producers = (KafkaTransactions(workload, f"transactions-{number}", SUBJECTS) for number in (1, 2))
    return [*readers(workload), MqttSession(workload, "a"), *producers]


def leader_of(cluster, shard):
    return cluster.settle() if shard == META else cluster.shard_leader(shard)


def appended(cluster, shard):
    """Returns the number of records that the current leader of a shard has appended."""
    return leader_of(cluster, shard).metric(f'robust_shard_appended_records_total{{shard="{shard}"}}')


def assert_every_data_shard_appends(cluster):
    before = {shard: appended(cluster, shard) for shard in DATA_SHARDS}
    wait_until(lambda: all(appended(cluster, s) != before[s] for s in DATA_SHARDS), "all shards append", interval=0.2)


def interrupt_leaders(workload, plan):
    """Runs pairs of a fault and a shard. All clients must make progress while its leader is away."""
    cluster = workload.cluster
    for fault, shard in plan:
        cluster.settle()
        node = leader_of(cluster, shard)
        workload.history.add("note", text=f"{fault} {node}, the leader of shard {shard}")
        with injected(cluster, fault, node):
            for _ in range(3):
                workload.await_progress()
    cluster.settle()


def test_all_protocols_share_spread_streams(sharded):
    def clients(workload):
        return [*relay_clients(workload), KafkaTransactions(workload, "transactions", SUBJECTS)]

    with Workload(sharded, clients):
        assert_every_data_shard_appends(sharded)


def producer_of(*nodes):
    settings = {"enable.idempotence": True, "message.timeout.ms": 20_000, "log_level": 0}
    return confluent_kafka.Producer({"bootstrap.servers": kafka.bootstrap(*nodes)} | settings)


def consumer_of(topic, partitions, *nodes):
    settings = {"group.id": "unused", "enable.auto.commit": False, "fetch.wait.max.ms": 100, "log_level": 0}
    consumer = confluent_kafka.Consumer({"bootstrap.servers": kafka.bootstrap(*nodes)} | settings)
    consumer.assign([confluent_kafka.TopicPartition(topic, partition, 0) for partition in range(partitions)])
    return contextlib.closing(consumer)


def exchange_records(producer, consumer, topic, partitions, numbers):
    """Produces each number to each partition, and asserts that the consumer gets it at that offset."""
    errors, received = [], []
    expected = [(partition, number, b"%d" % number) for partition in range(partitions) for number in numbers]
    for partition, _, value in expected:
        producer.produce(topic, value, partition=partition, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(30) == 0 and not any(errors), errors

    def has_all():
        received.extend((m.partition(), m.offset(), m.value()) for m in consumer.consume(500, 0.1) if not m.error())
        return len(received) >= len(expected)

    wait_until(has_all, "the consumer has all records", 30)
    assert sorted(received) == expected


@pytest.mark.slow
def test_twelve_partitions_share_the_appends_and_bypass_shard_0(sharded):
    count = 200
    with kafka.RawClient(sharded.nodes[0].address("kafka")) as wire:
        kafka.create_topic(wire, "wide", 12)

    def leaders():
        return {sharded.shard_leader(shard) for shard in DATA_SHARDS}

    wait_until(lambda: len(leaders()) == 3, "each node leads one data shard", 40, interval=0.2)
    sharded.settle()
    before = [appended(sharded, shard) for shard in (META, *DATA_SHARDS)]
    with consumer_of("wide", 12, *sharded.nodes) as consumer:
        exchange_records(producer_of(*sharded.nodes), consumer, "wide", 12, range(count))

    def shares():
        return [appended(sharded, shard) - before[shard] for shard in (META, *DATA_SHARDS)]

    wait_until(lambda: sum(shares()) >= 12 * count, "the metrics include all records", interval=0.2)
    assert shares() == [0, 4 * count, 4 * count, 4 * count]


@pytest.mark.slow
def test_relay_is_exactly_once_while_leaders_are_killed(sharded):
    with Workload(sharded, relay_clients) as workload:
        assert_every_data_shard_appends(sharded)
        interrupt_leaders(workload, [("kill", 2), ("kill", 1), ("pause", 2), ("kill", 3), ("pause", 1)])


@pytest.mark.slow
def test_transactions_over_three_shards_are_atomic_while_leaders_are_killed(sharded):
    with Workload(sharded, transaction_clients) as workload:
        assert_every_data_shard_appends(sharded)
        interrupt_leaders(workload, [("kill", 2), ("kill", 1), ("pause", 2), ("kill", 3), ("pause", 1)])


@pytest.fixture
def unfounded(tmp_path):
    """A cluster that will have three data shards, and has no nodes yet."""
    with contextlib.closing(Cluster(tmp_path, data_shards=3)) as cluster:
        yield cluster
        print(cluster.log())


def found(cluster):
    for node in cluster.nodes:
        node.start()
    for node in cluster.nodes:
        wait_until(node.status, f"{node} serves its status", 40, interval=0.05)
    cluster.initialize(cluster.nodes[0])
    cluster.settle()


@pytest.mark.slow
def test_streams_work_while_the_meta_service_has_no_quorum(unfounded):
    meta, *engines = [unfounded.add(roles) for roles in [("meta",), *[("broker", "engine")] * 3]]
    found(unfounded)
    with kafka.RawClient(engines[0].address("kafka")) as wire:
        kafka.create_topic(wire, "log", 3)

    async def scenario(producer, consumer):
        connection = await nats.connect("nats://{}:{}".format(*engines[1].address("nats")), allow_reconnect=False)
        streams = connection.jetstream(timeout=10)
        await streams.add_stream(name="orders", subjects=["orders.>"])
        pulls = await streams.pull_subscribe("orders.>", "billing", "orders")

        async def exchange(number):
            await asyncio.to_thread(exchange_records, producer, consumer, "log", 3, [number])
            assert (await streams.publish("orders.new", b"%d" % number)).seq == number + 1
            (message,) = await pulls.fetch(1, timeout=10)
            assert message.data == b"%d" % number
            await message.ack_sync(10)

        await exchange(0)
        meta.kill()
        # This outlasts the 15 s for which a connection waits for the next leader of a shard.
        end, number = time.monotonic() + 20, 0
        while time.monotonic() < end:
            await exchange(number := number + 1)
        assert [node.status()["leader"] for node in engines] == [None] * 3
        meta.start()
        await asyncio.to_thread(unfounded.settle)
        await exchange(number + 1)
        assert (await streams.stream_info("orders")).state.messages == number + 2
        await connection.close()

    with consumer_of("log", 3, *engines) as consumer:
        asyncio.run(scenario(producer_of(*engines), consumer))


@pytest.mark.slow
def test_tenant_on_a_data_shard_survives_the_loss_of_leaders(unfounded):
    nodes = [unfounded.add() for _ in range(3)]
    # The leader applies its own list to the connections of all nodes, so every node lists all ports.
    ports = sorted({f"{node.ports[name]}=acme" for node in nodes for name in PROTOCOLS})
    for node in nodes:
        node.more = f"[security]\nport_tenants = {json.dumps(ports)}\n"
    found(unfounded)
    assert Api(nodes[0]).request("POST", "setup", ADMIN)[0] == 201
    admin = Api(nodes[0], **ADMIN)
    assert admin.request("PUT", "tenants/acme?shard=2") == (200, {"name": "acme", "home_shard": 2})
    with Workload(unfounded, all_clients) as workload:
        before = appended(unfounded, META)
        assert_every_data_shard_appends(unfounded)
        assert appended(unfounded, META) == before, "the tenant stores nothing on shard 0"
        interrupt_leaders(workload, [("kill", 2), ("kill", META), ("pause", 2), ("kill", 3)])
