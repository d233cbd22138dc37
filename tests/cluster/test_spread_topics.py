"""The administration of Kafka topics on three data shards, and the relay to their partitions (ADR 92)."""

import contextlib
import json

import confluent_kafka
import pika
import pytest
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic, OffsetSpec

import operations
from harness import amqp, kafka, nats
from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.runbook import remedy
from harness.waiting import wait_until

pytestmark = pytest.mark.slow
TIMEOUT = 40


def settings(cluster):
    brokers = [node for node in cluster.nodes if "broker" in node.roles]
    return {"bootstrap.servers": kafka.bootstrap(*brokers), "log_level": 0}


def results(futures):
    return [future.result(TIMEOUT) for future in futures.values()]


def shards_of(node, stream):
    return [partition["shard"] for partition in Api(node).get(f"streams/{stream}")["partition_details"]]


def produce(producer, topic, partitions, value, key=None):
    """Produces one record to each partition, and returns the offsets."""
    reports = []
    for partition in range(partitions):
        producer.produce(topic, value, key, partition=partition, on_delivery=lambda *report: reports.append(report))
    assert producer.flush(TIMEOUT) == 0 and not any(error for error, _ in reports), reports
    return [message.offset() for _, message in reports]


def read_all(cluster, topic, partitions):
    """Returns the values of each partition."""
    consumer = confluent_kafka.Consumer(settings(cluster) | {"group.id": "unused", "enable.partition.eof": True})
    first = confluent_kafka.OFFSET_BEGINNING
    consumer.assign([confluent_kafka.TopicPartition(topic, partition, first) for partition in range(partitions)])
    values, ended = [[] for _ in range(partitions)], set()

    def has_ended():
        for message in consumer.consume(100, 0.1):
            if message.error() is None:
                values[message.partition()].append(message.value())
            elif message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF:
                ended.add(message.partition())
        return len(ended) == partitions

    with contextlib.closing(consumer):
        wait_until(has_ended, f"the consumer has read all of {topic}", TIMEOUT)
    return values


def publish_with_id(node, message_id):
    """Publishes through JetStream on a new connection, and returns the acknowledgement."""
    headers = f"NATS/1.0\r\nNats-Msg-Id: {message_id}\r\n\r\n"
    with nats.RawClient(node.address("nats")) as client:
        client.send(f"SUB ack 1\r\nHPUB orders ack {len(headers)} {len(headers)}\r\n{headers}\r\n")
        return json.loads(client.message()[-1])


def test_repeated_message_id_is_recognized_on_every_node_after_a_failover(sharded):
    admin = AdminClient(settings(sharded))
    results(admin.create_topics([NewTopic("orders", 6)]))
    stored = [publish_with_id(node, node.name) for node in sharded.nodes]
    assert [(ack["stream"], ack["seq"]) for ack in stored] == [("orders:0", seq) for seq in (1, 2, 3)]

    sharded.shard_leader(shards_of(sharded.nodes[0], "orders")[0]).kill()
    sharded.settle()
    for survivor in sharded.running():
        repeated = [publish_with_id(survivor, node.name) for node in sharded.nodes]
        assert repeated == [ack | {"duplicate": True} for ack in stored]


def test_topic_is_trimmed_extended_and_replaced(sharded):
    node, admin = sharded.nodes[0], AdminClient(settings(sharded))
    results(admin.create_topics([NewTopic("orders", 3)]))
    with contextlib.closing(amqp.connect(node.address("amqp"))) as connection:
        channel = connection.channel()
        channel.queue_declare("copies", durable=True)
        channel.queue_bind("copies", "amq.topic", "orders")
    producer = confluent_kafka.Producer(settings(sharded))
    assert produce(producer, "orders", 3, b"deleted") == [0] * 3
    assert produce(producer, "orders", 3, b"kept") == [1] * 3

    firsts = [confluent_kafka.TopicPartition("orders", partition, 1) for partition in range(3)]
    assert [result.low_watermark for result in results(admin.delete_records(firsts))] == [1] * 3
    earliest = admin.list_offsets(dict.fromkeys(firsts, OffsetSpec.earliest()))
    assert [result.offset for result in results(earliest)] == [1] * 3

    results(admin.create_partitions([NewPartitions("orders", 6)]))
    assert sorted(shards_of(node, "orders")) == [1, 1, 2, 2, 3, 3]
    produce(confluent_kafka.Producer(settings(sharded)), "orders", 6, b"added")
    assert read_all(sharded, "orders", 6) == [[b"kept", b"added"]] * 3 + [[b"added"]] * 3

    # This connection outlives the topic, whose successor has its first partition on another shard.
    with kafka.RawClient(node.address("kafka")) as wire:
        assert kafka.produce(wire, "orders", kafka.batch([(None, b"last", [])])).base_offset == 3
        before = shards_of(node, "orders")[0]
        results(admin.delete_topics(["orders"]))
        results(admin.create_topics([NewTopic("other", 1)]))
        results(admin.create_topics([NewTopic("orders", 2)]))
        assert shards_of(node, "orders")[0] != before
        stored = kafka.produce(wire, "orders", kafka.batch([(None, b"new", [])]))
        assert (stored.error_code, stored.base_offset) == (0, 0)
    assert read_all(sharded, "orders", 2) == [[b"new"], []]

    expected, received = [b"deleted", b"kept"] * 3 + [b"added"] * 6 + [b"last", b"new"], []
    with contextlib.closing(amqp.connect(node.address("amqp"))) as connection:
        connection.channel().basic_consume("copies", lambda *delivery: received.append(delivery[-1]), auto_ack=True)

        def has_all():
            connection.process_data_events(0.1)
            return len(received) >= len(expected)

        wait_until(has_all, "the queue has every record", TIMEOUT)
    assert sorted(received) == sorted(expected)


def test_every_shard_compacts_its_partition(sharded):
    admin, config = AdminClient(settings(sharded)), {"cleanup.policy": "compact", "max.compaction.lag.ms": "1"}
    results(admin.create_topics([NewTopic("state", 3, config=config)]))
    assert sorted(shards_of(sharded.nodes[0], "state")) == [1, 2, 3]
    producer = confluent_kafka.Producer(settings(sharded))
    for key, value in [(b"a", b"old"), (b"a", b"new"), (b"b", b"last")]:
        produce(producer, "state", 3, value, key)
    wait_until(lambda: read_all(sharded, "state", 3) == [[b"new", b"last"]] * 3, "compaction has run", 60)


def test_stream_that_rejects_messages_per_subject_stays_at_home(sharded):
    node = sharded.nodes[0]
    limits = {"max_msgs_per_subject": 1, "discard": "new", "discard_new_per_subject": True}
    config = {"name": "once", "subjects": ["once.>"]} | limits
    operations.nats_request(node, "$JS.API.STREAM.CREATE.once", json.dumps(config))
    assert shards_of(node, "once") == [1]
    with operations.amqp_channel(node) as channel:
        channel.basic_publish("amq.topic", "once.a", b"first", operations.PERSISTENT)
        with pytest.raises(pika.exceptions.NackError):
            channel.basic_publish("amq.topic", "once.a", b"second", operations.PERSISTENT)


def test_relay_keeps_an_amqp_transaction_and_raises_an_alarm_while_the_shard_is_down(tmp_path):
    with contextlib.closing(Cluster(tmp_path, data_shards=2)) as cluster:
        home, other = cluster.found(2).nodes
        with kafka.RawClient(home.address("kafka")) as wire:
            kafka.create_topic(wire, "orders")
        # Shard 2 has no majority while a file is in the place of this replica.
        other.stop()
        replica = other.data / "shards" / "2"
        saved = replica.rename(tmp_path / "saved")
        replica.touch()
        other.start()
        wait_until(lambda: Api(home).request("GET", "queues")[0] == 200, "the home answers", SETTLE_TIMEOUT)
        values = [b"%d" % number for number in range(5)]
        with contextlib.closing(amqp.connect(home.address("amqp"))) as connection:
            channel = connection.channel()
            channel.tx_select()
            for value in values:
                channel.basic_publish("amq.topic", "orders", value, operations.PERSISTENT)
            channel.tx_commit()

        def is_reported(backlog, alarm):
            leader = cluster.shard_leader(1)
            waiting = leader.metric("robust_shard_broker_relay_backlog_to_partitions")
            return (waiting, leader.metric('robust_alarm{alarm="relay_backlog"}')) == (backlog, alarm)

        wait_until(lambda: is_reported(5, 1), "the backlog is reported", 60, interval=0.2)
        with remedy(cluster, "RobustRelayBacklog") as entry:
            assert "shard 2" in entry.run("robust-ctl cluster status")
            for node in cluster.nodes:
                node.kill()
            replica.unlink()
            saved.rename(replica)
            for node in cluster.nodes:
                node.start()
            cluster.settle()
        wait_until(lambda: read_all(cluster, "orders", 1) == [values], "the partition has the records", SETTLE_TIMEOUT)
        wait_until(lambda: is_reported(0, 0), "the backlog is gone", SETTLE_TIMEOUT, interval=0.2)


def test_new_limit_per_subject_applies_on_a_data_shard(sharded):
    node, config = sharded.nodes[0], {"name": "history", "subjects": ["history.>"], "max_msgs": 6}
    operations.nats_request(node, "$JS.API.STREAM.CREATE.history", json.dumps(config))
    assert shards_of(node, "history") != [1]
    for subject in ["history.quiet"] + ["history.busy"] * 5:
        operations.nats_request(node, subject, "x")
    operations.nats_request(node, "$JS.API.STREAM.UPDATE.history", json.dumps(config | {"max_msgs_per_subject": 2}))
    operations.nats_request(node, "history.busy", "x")

    def first_and_count():
        state = operations.nats_request(node, "$JS.API.STREAM.INFO.history", "")["state"]
        return state["first_seq"], state["messages"]

    wait_until(lambda: first_and_count() == (1, 3), "only the busy subject has lost messages", TIMEOUT)
