"""Kafka's consumer group protocol (KIP-848) and share groups (KIP-932), through librdkafka."""

import random
import socket
import struct

import confluent_kafka
import pytest
from confluent_kafka import AcknowledgeType
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from harness import nats
from harness.api import Api
from harness.ctl import Ctl
from harness.kafka import REQUESTS, RawClient, set_broker_config
from harness.librdkafka import (
    abort,
    add_partitions,
    begin,
    commit,
    configure_group,
    new_topic,
    settings,
    transactional_producer,
    write,
)
from harness.waiting import TIMEOUT, wait_until

pytestmark = pytest.mark.on_shards

PROTOCOL = "kafka"
GROUP_SUBSCRIBED_TO_TOPIC, INVALID_REGULAR_EXPRESSION = 86, 128


class ConsumerGroup:
    """The members of a group. It asserts that no two of them ever own the same partition."""

    def __init__(self, server, name):
        self.server, self.name, self.members, self.values = server, name, [], []
        configure_group(server, name, {"consumer.heartbeat.interval.ms": "100"})

    def add(self, protocol="consumer", topic=None, more=None):
        options = {"group.id": self.name, "group.protocol": protocol, "auto.offset.reset": "earliest"}
        options |= {"fetch.wait.max.ms": 20} | ({"heartbeat.interval.ms": 100} if protocol == "classic" else {})
        self.members.append(confluent_kafka.Consumer(settings(self.server, options | (more or {}))))
        # Without the metadata, librdkafka reports an empty assignment and then takes the one that it has been given.
        # Meanwhile the coordinator can pass a partition of it to another member, as Kafka's does.
        self.members[-1].list_topics(timeout=TIMEOUT)
        self.members[-1].subscribe([topic or self.name])
        return self.members[-1]

    def remove(self, member):
        self.members.remove(member)
        member.close()

    def assignments(self):
        return [[(of.topic, of.partition) for of in member.assignment()] for member in self.members]

    def poll(self):
        """Polls each member once, and returns the sorted numbers of their partitions."""
        for member in self.members:
            self.values += [message.value() for message in member.consume(100, 0.01) if not message.error()]
        # A partition can move between the calls to two members, because librdkafka has its own threads.
        # Two equal readings show what the members owned at the same time.
        owned = self.assignments()
        while (again := self.assignments()) != owned:
            owned = again
        assert len(set(sum(owned, []))) == len(sum(owned, [])), owned
        return sorted(map(len, owned))

    def settle(self, *counts):
        wait_until(lambda: self.poll() == list(counts), f"the members own {counts} partitions")

    def receive(self, *values):
        wait_until(lambda: self.poll() and len(self.values) >= len(values), f"{len(values)} records arrive")
        assert sorted(self.values) == sorted(values)

    def describe(self):
        return Api(self.server).get(f"groups/{self.name}")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for member in self.members:
            member.close()


def test_members_share_partitions_and_offsets(robustmq, token):
    new_topic(robustmq, token, 4)
    with ConsumerGroup(robustmq, token) as group:
        first = group.add()
        write(robustmq, token, b"first", partition=3)
        group.receive(b"first")
        group.add()
        group.settle(2, 2)
        admin = AdminClient(settings(robustmq))
        admin.create_partitions([NewPartitions(token, 6)])[token].result(TIMEOUT)
        group.settle(3, 3)
        described = admin.describe_consumer_groups([token])[token].result(TIMEOUT)
        assert (described.type.name, described.partition_assignor, len(described.members)) == ("CONSUMER", "uniform", 2)

        group.remove(first)
        group.settle(6)
        write(robustmq, token, b"second", partition=3)
        group.receive(b"first", b"second")
        topic = REQUESTS["OffsetDeleteRequest"].OffsetDeleteRequestTopic
        topics = [topic(name=token, partitions=[topic.OffsetDeleteRequestPartition(partition_index=3)])]
        with RawClient(robustmq.address("kafka")) as wire:
            deleted = wire.call("OffsetDelete", 0, group_id=token, topics=topics)
        assert deleted.topics[0].partitions[0].error_code == GROUP_SUBSCRIBED_TO_TOPIC


def test_server_matches_a_regular_expression(robustmq, token):
    for suffix in ("-a", "-b", "-other"):
        new_topic(robustmq, token + suffix)
    with ConsumerGroup(robustmq, token) as group:
        group.add(topic=f"^{token}-[ab]")
        group.settle(2)


@pytest.mark.parametrize("strategy", ["range", "cooperative-sticky"])
def test_running_group_changes_its_protocol_in_both_directions(robustmq, token, strategy):
    new_topic(robustmq, token, 4)
    with ConsumerGroup(robustmq, token) as group:
        group.add("classic", more={"partition.assignment.strategy": strategy})
        write(robustmq, token, b"first", partition=3)
        group.receive(b"first")
        assert group.describe()["kind"] == "classic"
        new = group.add()
        group.settle(2, 2)
        assert group.describe()["kind"] == "consumer"
        write(robustmq, token, b"second", partition=3)
        group.receive(b"first", b"second")
        group.remove(new)
        group.settle(4)
        assert group.describe()["kind"] == "classic"
        write(robustmq, token, b"third", partition=3)
        group.receive(b"first", b"second", b"third")


@pytest.mark.parametrize(
    "protocols", [("classic", "classic"), ("consumer", "consumer"), ("classic", "consumer")], ids="-".join
)
def test_members_keep_their_partitions_after_a_crash(own_server, token, protocols):
    new_topic(own_server, token, 2)
    with ConsumerGroup(own_server, token) as group:
        for protocol in protocols:
            group.add(protocol, more={"enable.auto.commit": False})
        group.settle(1, 1)
        for partition in range(2):
            write(own_server, token, b"before", partition=partition)
        group.receive(b"before", b"before")
        own_server.kill_and_restart()
        described = group.describe()
        assert (described["kind"], described["state"], described["members"]) == (protocols[-1], "Stable", 2)
        for member in group.members:
            assert [one.error for one in member.commit(asynchronous=False)] == [None]
        write(own_server, token, b"after")
        group.receive(b"before", b"before", b"after")


def test_mixed_group_is_stable_after_a_change_that_does_not_affect_its_classic_member(robustmq, token):
    new_topic(robustmq, token, 2)
    with ConsumerGroup(robustmq, token) as group:
        group.add("classic")
        group.add()
        group.settle(1, 1)
        group.add()
        wait_until(lambda: group.poll() and group.describe()["members"] == 3, "the third member has joined")
        wait_until(lambda: group.poll() and group.describe()["state"] == "Stable", "the group is stable")


def share_group(server, name, configs=None):
    new_topic(server, name)
    defaults = {"share.auto.offset.reset": "earliest", "share.heartbeat.interval.ms": "100"}
    configure_group(server, name, defaults | (configs or {}))


def share_consumer(server, name):
    options = {"group.id": name, "share.acknowledgement.mode": "explicit", "fetch.wait.max.ms": 50}
    client = confluent_kafka.ShareConsumer(settings(server, options))
    client.subscribe([name])
    return client


def acquire(client):
    return wait_until(lambda: list(client.poll(0.1)), "the share consumer gets records")


def settle(client, messages, *outcomes):
    """Acknowledges the messages, and returns their values and delivery counts."""
    for message, outcome in zip(messages, outcomes, strict=True):
        client.acknowledge(message, outcome)
    assert not any(client.commit_sync(TIMEOUT).values())
    return [(message.value(), message.delivery_count()) for message in messages]


def test_released_record_returns_until_the_delivery_limit(robustmq, token):
    share_group(robustmq, token, {"share.delivery.count.limit": "2"})
    write(robustmq, token, b"accepted", b"released", b"rejected")
    with share_consumer(robustmq, token) as client:
        got = settle(client, acquire(client), AcknowledgeType.ACCEPT, AcknowledgeType.RELEASE, AcknowledgeType.REJECT)
        assert got == [(b"accepted", 1), (b"released", 1), (b"rejected", 1)]
        assert settle(client, acquire(client), AcknowledgeType.RELEASE) == [(b"released", 2)]
        write(robustmq, token, b"last")
        assert settle(client, acquire(client), AcknowledgeType.ACCEPT) == [(b"last", 1)]
        group = Api(robustmq).get(f"groups/{token}")
        assert (group["kind"], group["members"], group["lag"], group["offsets"][0]["offset"]) == ("share", 1, 0, 4)
    assert Api(robustmq).request("DELETE", f"groups/{token}")[0] == 204
    assert Api(robustmq).request("GET", f"consumers/{token}/{token}")[0] == 404


def test_record_that_fails_its_batches_takes_no_other_with_it(robustmq, token):
    share_group(robustmq, token)
    add_partitions(robustmq, token, 2)
    write(robustmq, token, b"a", b"bad", b"b")
    write(robustmq, token, b"c", b"d", partition=1)
    done, failures = [], 0
    with share_consumer(robustmq, token) as client:
        while len(done) < 4 or failures < 5:
            messages = acquire(client)
            fails = any(message.value() == b"bad" for message in messages)
            outcome = AcknowledgeType.RELEASE if fails else AcknowledgeType.ACCEPT
            got = settle(client, messages, *[outcome] * len(messages))
            done += [] if fails else [value for value, _ in got]
            failures += fails
    assert sorted(done) == [b"a", b"b", b"c", b"d"]


def test_share_group_reads_an_added_partition_from_its_start(own_server, token):
    share_group(own_server, token, {"share.auto.offset.reset": "latest"})
    write(own_server, token, b"before the group")
    with share_consumer(own_server, token) as client:

        def has_position():
            assert not list(client.poll(0.05))
            return Api(own_server).request("GET", f"consumers/{token}/{token}")[0] == 200

        wait_until(has_position, "the group has begun to read")
        add_partitions(own_server, token, 2)
        write(own_server, token, b"while reading", partition=1)
        assert settle(client, acquire(client), AcknowledgeType.ACCEPT) == [(b"while reading", 1)]
    add_partitions(own_server, token, 3)
    write(own_server, token, b"while away", partition=2)
    own_server.kill_and_restart()
    with share_consumer(own_server, token) as client:
        assert [message.value() for message in acquire(client)] == [b"while away"]


def test_expired_lock_passes_a_record_to_another_member(robustmq, token):
    share_group(robustmq, token, {"share.record.lock.duration.ms": "1000"})
    write(robustmq, token, b"held")
    with share_consumer(robustmq, token) as slow:
        (held,) = acquire(slow)
        with share_consumer(robustmq, token) as other:
            assert settle(other, acquire(other), AcknowledgeType.ACCEPT) == [(b"held", 2)]
        slow.acknowledge(held)
        assert all(slow.commit_sync(TIMEOUT).values()), "the late acknowledgement is rejected"


def test_share_group_skips_aborted_records(robustmq, token):
    share_group(robustmq, token, {"share.isolation.level": "read_committed"})
    producer = transactional_producer(robustmq, token)
    with share_consumer(robustmq, token) as client:
        for value in (b"first", b"second"):
            abort(producer, token, b"aborted")
            commit(producer, token, value)
            assert settle(client, acquire(client), AcknowledgeType.ACCEPT) == [(value, 1)]

        def has_no_lag():
            assert not list(client.poll(0.05))
            return Api(robustmq).get(f"groups/{token}")["lag"] == 0

        wait_until(has_no_lag, "the client has acknowledged the last marker")


def test_share_group_gets_uncommitted_records_by_default(own_server, token):
    share_group(own_server, token)
    producer = transactional_producer(own_server, token)
    abort(producer, token, b"aborted")
    with share_consumer(own_server, token) as client:
        assert settle(client, acquire(client), AcknowledgeType.ACCEPT) == [(b"aborted", 1)]
        begin(producer, token, b"open")
        assert settle(client, acquire(client), AcknowledgeType.RELEASE) == [(b"open", 1)]
    own_server.kill_and_restart()
    assert Api(own_server).get(f"groups/{token}")["lag"] >= 1
    with share_consumer(own_server, token) as client:
        assert [message.value() for message in acquire(client)] == [b"open"]


@pytest.mark.parametrize("isolation", ["read_uncommitted", "read_committed"])
def test_marker_that_arrives_without_records_holds_no_lock(robustmq, token, isolation):
    share_group(robustmq, token, {"share.isolation.level": isolation, "share.record.lock.duration.ms": "60000"})
    producer = transactional_producer(robustmq, token)
    with share_consumer(robustmq, token) as client:
        begin(producer, token, b"aborted")
        if isolation == "read_uncommitted":
            settle(client, acquire(client), AcknowledgeType.ACCEPT)
        producer.abort_transaction(TIMEOUT)

        def has_passed_the_marker():
            assert not list(client.poll(0.05))
            status, group = Api(robustmq).request("GET", f"groups/{token}")
            return status == 200 and [at["offset"] for at in group["offsets"]] == [2]

        wait_until(has_passed_the_marker, "the marker is settled")


def test_lag_of_a_share_group_includes_the_records_after_an_open_transaction(robustmq, token):
    share_group(robustmq, token)
    producer = transactional_producer(robustmq, token)
    begin(producer, token, b"open")
    with share_consumer(robustmq, token) as client:
        settle(client, acquire(client), AcknowledgeType.ACCEPT)
    write(robustmq, token, b"a", b"b")
    assert Api(robustmq).get(f"groups/{token}")["lag"] == 2


def test_released_record_waits_for_its_commit_after_a_change_of_the_isolation_level(robustmq, token):
    share_group(robustmq, token)
    producer = transactional_producer(robustmq, token)
    begin(producer, token, b"open")
    with share_consumer(robustmq, token) as client:
        messages = acquire(client)
        configure_group(robustmq, token, {"share.isolation.level": "read_committed"})
        settle(client, messages, AcknowledgeType.RELEASE)
        assert not list(client.poll(0.3))
        producer.commit_transaction(TIMEOUT)
        assert settle(client, acquire(client), AcknowledgeType.ACCEPT) == [(b"open", 2)]


def test_acknowledgements_survive_a_crash(own_server, token):
    share_group(own_server, token)
    write(own_server, token, b"released", b"accepted")
    with share_consumer(own_server, token) as client:
        settle(client, acquire(client), AcknowledgeType.RELEASE, AcknowledgeType.ACCEPT)
    own_server.kill_and_restart()
    with share_consumer(own_server, token) as client:
        assert [message.value() for message in acquire(client)] == [b"released"]


def heartbeat_frame(group, expression, epoch):
    """Encodes a ConsumerGroupHeartbeat of version 1."""

    def text(value):
        return bytes([len(value) + 1]) + value.encode()

    request = struct.pack(">hhihx", 68, 1, 1, 0) + text(group) + text("member")
    request += struct.pack(">ixxix", epoch, 30_000) + text(expression) + b"\0\1\0"
    return struct.pack(">i", len(request)) + request


def join_with_expression(server, group, expression):
    """Joins a consumer group, and returns the error code."""
    with RawClient(server.address("kafka")) as wire:
        wire.socket.sendall(heartbeat_frame(group, expression, 0))
        response = wire.exactly(struct.unpack(">i", wire.exactly(4))[0])
    return struct.unpack_from(">h", response, 9)[0]


def test_member_leaves_when_it_disconnects_before_the_response(server, token):
    admin = AdminClient(settings(server))
    assert join_with_expression(server, token, token) == 0
    with RawClient(server.address("kafka")) as wire:
        wire.call("ApiVersions", 0)
        # The request and the end of the connection then arrive together.
        wire.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
        wire.socket.sendall(heartbeat_frame(token, token, -1))
    wait_until(lambda: not admin.describe_consumer_groups([token])[token].result().members, "the member has left")


def test_consumer_protocol_can_be_disabled(own_server, token):
    name = "group.coordinator.rebalance.protocols"
    assert set_broker_config(own_server, name, "consumer") == confluent_kafka.KafkaError.INVALID_CONFIG
    assert set_broker_config(own_server, name, "classic") == 0
    assert join_with_expression(own_server, token, token) == confluent_kafka.KafkaError.UNSUPPORTED_VERSION
    assert set_broker_config(own_server, name, None) == 0
    assert join_with_expression(own_server, token, token) == 0


def test_work_of_a_regular_expression_is_limited(own_server):
    letters, admin = random.Random(1), AdminClient(settings(own_server))
    topics = [NewTopic("".join(letters.choices("ab", k=240)), 1) for _ in range(80)]
    for created in admin.create_topics(topics).values():
        created.result(TIMEOUT)
    assert join_with_expression(own_server, "cheap", "(.*){300}x") == 0
    assert join_with_expression(own_server, "costly", ".*a.{900}") == INVALID_REGULAR_EXPRESSION
    assert join_with_expression(own_server, "unicode", "(?iu)a") == INVALID_REGULAR_EXPRESSION


def test_share_group_leaves_a_jetstream_consumer_of_its_name_alone(robustmq, token):
    share_group(robustmq, token)
    write(robustmq, token, b"record")

    async def create(connection):
        await connection.jetstream().add_consumer(token, durable_name=token)

    async def check(connection):
        assert (await connection.jetstream().consumer_info(token, token)).num_pending == 1

    nats.with_nats(robustmq.address("nats"), create)
    with share_consumer(robustmq, token) as client:
        with pytest.raises(confluent_kafka.KafkaException, match="POLICY_VIOLATION"):
            acquire(client)
    assert Api(robustmq).request("DELETE", f"groups/{token}")[0] == 204
    nats.with_nats(robustmq.address("nats"), check)


def test_operator_resets_the_offsets_of_a_share_group(robustmq, token, tmp_path):
    share_group(robustmq, token)
    write(robustmq, token, b"record")
    with share_consumer(robustmq, token) as client:
        settle(client, acquire(client), AcknowledgeType.ACCEPT)
        assert Api(robustmq).request("POST", f"groups/{token}/reset-offsets", {"to": "earliest"})[0] == 409
    Ctl(tmp_path, robustmq).run("group", "reset-offsets", token, "--earliest", "--yes")
    with share_consumer(robustmq, token) as client:
        assert settle(client, acquire(client), AcknowledgeType.ACCEPT) == [(b"record", 1)]
