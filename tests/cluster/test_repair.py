"""Damaged replicas repair themselves, and older copies of a directory lose nothing unnoticed (ADR 116)."""

import contextlib
import os
import shutil

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.erasure import write_topic
from harness.waiting import wait_until

pytestmark = pytest.mark.slow

SMALL_FILES = """[storage]
segment_bytes = "1MiB"
flush_threshold_segments = 2
dedicated_file_min_bytes = "512KiB"
"""
NO_SCAN = "scan_bytes_per_second = 0\n"
PATIENT = {"heartbeat_interval": "200ms", "election_timeout": "1s"}
COUNT = 150


@pytest.fixture
def found(tmp_path):
    """Returns a function that founds a cluster with the topic `orders`."""
    with contextlib.ExitStack() as stack:

        def found(more="", data_shards=0):
            cluster = Cluster(tmp_path, more=SMALL_FILES + more, data_shards=data_shards, settings=PATIENT)
            stack.enter_context(contextlib.closing(cluster))
            stack.callback(lambda: print(cluster.log()))
            write_topic(cluster.found().settle(), "orders", {})
            return cluster

        yield found


def options(node):
    return {"bootstrap.servers": "{}:{}".format(*node.address("kafka")), "log_level": 0}


def value(number):
    return b"<%04d>" % number + bytes(60_000)


def produce(node, numbers):
    producer, errors = Producer(options(node) | {"enable.idempotence": True, "batch.num.messages": 1}), []
    for number in numbers:
        producer.produce("orders", value(number), on_delivery=lambda error, _: error and errors.append(error))
    assert producer.flush(60) == 0 and not errors


def assert_readable(node, count):
    values = []
    with contextlib.closing(Consumer(options(node) | {"group.id": "check", "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition("orders", 0, 0)])

        def has_all():
            values.extend(message.value() for message in consumer.consume(count, 0.2) if not message.error())
            return len(values) >= count

        wait_until(has_all, f"{node} serves {count} records", SETTLE_TIMEOUT)
    assert values == [value(number) for number in range(count)]


def flip(node, pattern, number, bits=b"\x01"):
    """Flips bits of a record in the file that has it. Returns the path."""

    def attempt():
        for path in sorted(node.data.rglob(pattern), reverse=True):
            with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
                position = file.read().find(b"<%04d>" % number)
                if position >= 0:
                    os.pwrite(file.fileno(), bits, position + 100)
                    return path
        return None

    return wait_until(attempt, f"{node} has record {number} in a file {pattern}", SETTLE_TIMEOUT, interval=0.2)


def has_record(node, number):
    """Returns whether the WAL of a node has an intact copy of a record."""
    with contextlib.suppress(FileNotFoundError):
        return any(value(number) in path.read_bytes() for path in node.data.rglob("*.seg"))
    return False


def faults(node):
    return {member["name"]: member["fault"] for member in node.status()["nodes"] if member.get("fault")}


def await_repair(node, path):
    wait_until(lambda: not path.exists(), f"{node} has replaced {path.name}", 60, interval=0.2)
    wait_until(lambda: node.metric("robust_storage_unrepaired_files") == 0, f"{node} has no damage", 20, interval=0.2)


def test_scan_repairs_a_flipped_bit_on_every_node(found):
    cluster = found()
    produce(cluster.settle(), range(COUNT))
    places = [("*.log", 10), ("*.log", 70), ("*.seg", COUNT - 1)]
    paths = [flip(node, *place) for node, place in zip(cluster.nodes, places)]
    for node, path in zip(cluster.nodes, paths):
        await_repair(node, path)
    for node in cluster.nodes:
        cluster.settle().operate("/transfer-leader", {"node": node.name})
        assert cluster.settle() is node
        assert_readable(node, COUNT)
        assert node.metric("robust_storage_repaired_files_total") >= 1
        assert node.metric("robust_cluster_snapshots_received_total") <= 1, "only a new replica copies everything"


def test_stopped_cluster_with_a_flipped_bit_in_every_wal_starts(found):
    cluster = found(NO_SCAN)
    produce(cluster.settle(), range(10))
    for node in cluster.nodes:
        wait_until(lambda node=node: has_record(node, 9), f"{node} has all records")
    for node in cluster.nodes:
        node.kill()
    paths = [flip(node, "*.seg", number) for number, node in enumerate(cluster.nodes)]
    for node in cluster.nodes:
        node.start()
    assert_readable(cluster.settle(), 10)
    for node, path in zip(cluster.nodes, paths):
        await_repair(node, path)


def test_damaged_leader_copies_its_data_to_a_new_disk(found):
    cluster = found(NO_SCAN)
    leader = cluster.settle()
    produce(leader, range(COUNT))
    flip(leader, "*.log", 10)
    follower = cluster.others(leader)[0]
    follower.kill()
    follower.wipe()
    follower.start()
    cluster.settle()
    assert_readable(leader, COUNT)


def test_follower_gets_a_snapshot_instead_of_a_damaged_entry(found):
    cluster = found(NO_SCAN)
    leader = cluster.settle()
    follower = cluster.others(leader)[0]
    follower.kill()
    produce(leader, range(COUNT))
    flip(leader, "*.log", 10)
    flip(leader, "*.seg", 10)
    # The entry must not be in memory.
    produce(leader, range(COUNT, 3 * COUNT))
    follower.start()
    cluster.settle()
    assert follower.metric("robust_cluster_snapshots_received_total") >= 1
    assert_readable(leader, 3 * COUNT)


@pytest.mark.parametrize("data_shards", [0, 1])
def test_replica_that_cannot_open_is_copied_again(found, data_shards):
    cluster = found(NO_SCAN, data_shards)
    leader = cluster.settle()
    produce(leader, range(5))
    follower = cluster.others(leader)[0]
    wait_until(lambda: has_record(follower, 4), f"{follower} has all records")
    follower.stop()
    flip(follower, "*.seg", 1, b"\xff\xff")
    follower.start()
    wait_until(lambda: "the replica is damaged" in follower.log(), "the damage is found", SETTLE_TIMEOUT)
    wait_until(lambda: has_record(follower, 1), "the replica is copied", SETTLE_TIMEOUT, interval=0.2)
    cluster.settle()
    assert not list(follower.data.rglob("*.damaged"))


def roll_back_followers(cluster):
    """Stops both followers, and gives them directories without the last five of ten records."""
    leader = cluster.settle()
    followers = cluster.others(leader)
    produce(leader, range(5))
    for node in followers:
        node.stop()
        shutil.copytree(node.data, node.directory / "older")
        node.start()
        assert cluster.settle() is leader
    produce(leader, range(5, 10))
    for node in followers:
        node.kill()
        node.wipe()
        (node.directory / "older").rename(node.data)
    return leader, followers


def test_older_copies_are_reported_while_the_leader_runs(found):
    cluster = found()
    _, followers = roll_back_followers(cluster)
    for node in followers:
        node.start()
    assert_readable(cluster.settle(), 10)
    assert any("older copy" in node.log() for node in cluster.nodes)


def test_older_copies_follow_the_node_that_knows_better(found):
    cluster = found()
    leader, followers = roll_back_followers(cluster)
    # A node that has restarted does not lead, so the older copies could elect each other.
    leader.stop()
    for node in [leader, *followers]:
        node.start()
        wait_until(node.status, f"{node} serves its status", SETTLE_TIMEOUT, interval=0.05)
    assert_readable(cluster.settle(), 10)


def test_dropped_data_raises_an_alarm_and_its_last_copy_is_kept(found):
    cluster = found()
    old, followers = roll_back_followers(cluster)
    old.stop()
    for node in followers:
        node.start()
    leader = cluster.settle(followers)
    for _ in range(2):
        before = old.log().count("dropped acknowledged data")
        old.start()
        wait_until(lambda: old.log().count("dropped acknowledged data") > before, "it stops", SETTLE_TIMEOUT)  # noqa: B023
        wait_until(lambda: "dropped acknowledged data" in faults(leader).get(old.name, ""), "the fault is shown", 20)
        old.stop()
    assert has_record(old, 9)
    assert_readable(cluster.settle(followers), 5)
