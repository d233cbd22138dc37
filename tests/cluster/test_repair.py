"""Damaged replicas repair themselves, and older copies of a directory lose nothing unnoticed (ADR 116)."""

import contextlib
import os
import random
import re
import shutil

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.ctl import Ctl
from harness.erasure import write_topic
from harness.runbook import remedy
from harness.server import run_cli
from harness.servers import ADMIN_PASSWORD
from harness.waiting import let_time_pass, wait_until

pytestmark = pytest.mark.slow

SMALL_FILES = """[storage]
segment_bytes = "1MiB"
flush_threshold_segments = 2
dedicated_file_min_bytes = "512KiB"
"""
NO_SCAN = "scan_bytes_per_second = 0\n"
PATIENT = {"heartbeat_interval": "200ms", "election_timeout": "1s"}
COUNT = 150
# The patterns of the files. A flush either adopts a segment as a data file, or copies its records.
WAL, DATA_FILE = ("*.seg",), ("*.wal", "*.log")


@pytest.fixture
def found(tmp_path):
    """Returns a function that founds a cluster with the topic `orders`."""
    with contextlib.ExitStack() as stack:

        def found(more="", data_shards=1, count=3, **settings):
            cluster = Cluster(tmp_path, more=SMALL_FILES + more, data_shards=data_shards, settings=PATIENT | settings)
            stack.enter_context(contextlib.closing(cluster))
            stack.callback(lambda: print(cluster.log()))
            write_topic(cluster.found(count).settle(), "orders", {})
            return cluster

        yield found


def options(node):
    return {"bootstrap.servers": "{}:{}".format(*node.address("kafka")), "log_level": 0}


def value(number):
    """Returns a value that does not shrink, so that `flip` finds it. The bytes that it changes are zero."""
    return b"<%04d>" % number + bytes(200) + random.Random(number).randbytes(59_800)


def produce(node, numbers):
    producer, errors = Producer(options(node) | {"enable.idempotence": True, "batch.num.messages": 1}), []
    for number in numbers:
        producer.produce("orders", value(number), on_delivery=lambda error, _: error and errors.append(error))
    assert producer.flush(60) == 0 and not errors


def assert_readable(node, count, lost=()):
    values, expected = [], [value(number) for number in range(count) if number not in lost]
    with contextlib.closing(Consumer(options(node) | {"group.id": "check", "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition("orders", 0, 0)])

        def has_all():
            values.extend(message.value() for message in consumer.consume(count, 0.2) if not message.error())
            return len(values) >= len(expected)

        wait_until(has_all, f"{node} serves {count} records", SETTLE_TIMEOUT)
    assert values == expected


def files(node, patterns):
    return [path for pattern in patterns for path in node.data.rglob(pattern)]


def flip(node, patterns, number, bits=b"\x01"):
    """Flips bits of a record in the file that has it. Returns the path."""

    def attempt():
        for path in sorted(files(node, patterns), reverse=True):
            with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
                position = file.read().find(b"<%04d>" % number)
                if position >= 0:
                    os.pwrite(file.fileno(), bits, position + 100)
                    return path
        return None

    return wait_until(attempt, f"{node} has record {number} in a file {patterns}", SETTLE_TIMEOUT, interval=0.2)


def has_record(node, number, patterns=WAL):
    """Returns whether a node has an intact copy of a record, by default in its WAL."""
    with contextlib.suppress(FileNotFoundError):
        return any(value(number) in path.read_bytes() for path in files(node, patterns))
    return False


def faults(node):
    return {member["name"]: member["fault"] for member in node.status()["nodes"] if member.get("fault")}


def await_repair(node, path):
    wait_until(lambda: not path.exists(), f"{node} has replaced {path.name}", 60, interval=0.2)
    wait_until(lambda: node.metric("robust_storage_unrepaired_files") == 0, f"{node} has no damage", 20, interval=0.2)


def test_scan_repairs_a_flipped_bit_on_every_node(found):
    cluster = found()
    produce(cluster.settle(), range(COUNT))
    places = [(DATA_FILE, 10), (DATA_FILE, 70), (WAL, COUNT - 1)]
    paths = [flip(node, *place) for node, place in zip(cluster.nodes, places)]
    for node, path in zip(cluster.nodes, paths):
        await_repair(node, path)
    for node in cluster.nodes:
        cluster.hand_over(node)
        assert_readable(node, COUNT)
        assert node.metric("robust_storage_repaired_files_total") >= 1
        assert node.metric("robust_cluster_snapshots_received_total") <= 2, "only a new replica needs a snapshot"


def test_stopped_cluster_with_a_flipped_bit_in_every_wal_starts(found):
    cluster = found(NO_SCAN)
    produce(cluster.settle(), range(10))
    for node in cluster.nodes:
        wait_until(lambda node=node: has_record(node, 9), f"{node} has all records")
    for node in cluster.nodes:
        node.kill()
    paths = [flip(node, WAL, number) for number, node in enumerate(cluster.nodes)]
    for node in cluster.nodes:
        node.start()
    assert_readable(cluster.settle(), 10)
    for node, path in zip(cluster.nodes, paths):
        await_repair(node, path)


def test_damaged_leader_copies_its_data_to_a_new_disk(found):
    cluster = found(NO_SCAN)
    leader = cluster.settle()
    produce(leader, range(COUNT))
    flip(leader, DATA_FILE, 10)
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
    flip(leader, DATA_FILE, 10)
    flip(leader, WAL, 10)
    # The entry must not be in memory.
    produce(leader, range(COUNT, 3 * COUNT))
    # The leader reads the entries for its next attempt before it pauses, so it can still have an intact copy.
    wait_until(lambda: "failed to read the entries" in leader.log(), "the leader reads the entry", SETTLE_TIMEOUT)
    follower.start()
    cluster.settle()
    assert follower.metric("robust_cluster_snapshots_received_total") >= 1
    assert_readable(leader, 3 * COUNT)


def test_damaged_leader_is_repaired_by_a_follower_that_needs_a_snapshot(found):
    cluster = found(retained_log_bytes="1MiB")
    leader = cluster.settle()
    lagging, other = cluster.others(leader)
    produce(leader, range(COUNT))
    lagging.stop()
    produce(leader, range(COUNT, 2 * COUNT))
    paths = [flip(node, DATA_FILE, 10) for node in (leader, other)]
    wait_until(lambda: {leader.name, other.name} <= faults(leader).keys(), "the damage is found", 60, interval=0.2)
    lagging.start()
    await_repair(leader, paths[0])
    assert_readable(cluster.settle(), 2 * COUNT)
    assert lagging.metric("robust_cluster_snapshots_received_total") >= 1


@pytest.mark.parametrize(
    ("count", "data_shards", "patterns", "number"), [(1, 1, WAL, COUNT - 1), (3, 2, DATA_FILE, 10)]
)
def test_purge_gives_up_what_no_replica_can_read(found, tmp_path, count, data_shards, patterns, number):
    cluster = found(data_shards=data_shards, count=count)
    leader = cluster.settle()
    produce(leader, range(COUNT))
    for node in cluster.nodes:
        flip(node, patterns, number)
    advice = r"offsets (\d+) to (\d+) of stream orders partition 0;.*? by purging the lost records"
    named = wait_until(lambda: re.search(advice, str(faults(leader))), "the fault names the records", 60, interval=0.2)
    lost = range(int(named[1]), int(named[2]) + 1)
    assert number in lost and len(lost) < 5
    ctl = Ctl(tmp_path, leader)
    ctl.run("setup", "--password-stdin", text=ADMIN_PASSWORD + "\n")
    with remedy(cluster, "RobustReplicaFault", seconds=90):
        ctl.run("stream", "purge", "orders", "--lost", "-y")
    produce(cluster.settle(), range(COUNT, 2 * COUNT))
    # Only a flush creates this file, and a new replica votes only after a snapshot.
    wait_until(lambda: has_record(leader, COUNT + 10, DATA_FILE), "flushes continue", SETTLE_TIMEOUT, interval=0.2)
    cluster.add().start()
    assert_readable(cluster.settle(), 2 * COUNT, lost)


def test_replica_of_shard_0_that_cannot_open_is_copied_again(found):
    cluster = found(NO_SCAN)
    follower = cluster.others(cluster.settle())[0]
    follower.stop()
    for path in follower.data.glob("*.manifest"):
        path.write_bytes(bytes(path.stat().st_size))
    follower.start()
    cluster.settle()
    assert "replacing the damaged replica" in follower.log() and not list(follower.data.glob("*.damaged"))


def test_replica_that_cannot_open_is_copied_again(found):
    cluster = found(NO_SCAN)
    leader = cluster.settle()
    produce(leader, range(5))
    follower = cluster.others(leader)[0]
    wait_until(lambda: has_record(follower, 4), f"{follower} has all records")
    follower.stop()
    flip(follower, WAL, 1, b"\xff\xff")
    follower.start()
    wait_until(lambda: "the replica is damaged" in follower.log(), "the damage is found", SETTLE_TIMEOUT)

    def is_copied():
        # The leader can have flushed the record before it sends its files.
        return has_record(follower, 1, (*WAL, *DATA_FILE, "*.pack"))

    wait_until(is_copied, "the replica is copied", SETTLE_TIMEOUT, interval=0.2)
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


def test_dropped_data_raises_an_alarm_and_its_last_copy_is_kept(found, tmp_path):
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

    old.start()
    with remedy(leader, "RobustReplicaFault", restarts=True):
        old.stop()
        saved = old.data.rename(tmp_path / "saved")
        old.start()
        assert_readable(cluster.settle(), 5)
    assert_rescued(saved, tmp_path / "rescue", 10)


def assert_rescued(saved, directory, count):
    """Makes a separate cluster of one node from a saved data directory, and reads its records."""
    directory.mkdir()
    with contextlib.closing(Cluster(directory, more=SMALL_FILES)) as separate:
        node = separate.add()
        node.secret, node.peers = node.secret[::-1], []
        saved.rename(node.data)
        detached = run_cli("storage", "detach", "--data-dir", node.data)
        assert detached.returncode == 0, detached.stderr
        node.start()
        separate.initialize(node)
        assert_readable(separate.settle(), count)


def test_quorum_on_older_copies_does_not_repeat_a_term(found):
    cluster, terms = found(), set()
    cluster.joins_leaders = False
    quorum = cluster.others(cluster.settle())
    for node in cluster.nodes:
        node.kill()
        shutil.copytree(node.data, node.directory / "older")
    for _ in range(3):
        for node in quorum:
            node.wipe()
            shutil.copytree(node.directory / "older", node.data)
            node.start()
        terms.add(cluster.settle(quorum).status()["term"])
        for node in quorum:
            node.kill()
    assert len(terms) == 3


def test_dropped_write_from_just_before_a_crash_raises_an_alarm(found):
    cluster = found()
    old = cluster.settle()
    followers, producer = cluster.others(old), Producer(options(old))
    # The first record needs several entries, and the leader would know that the earlier ones are committed.
    producer.produce("orders", value(0))
    assert producer.flush(60) == 0
    wait_until(lambda: all(has_record(node, 0) for node in followers), "the followers have the record")
    for node in followers:
        node.pause()
        shutil.copytree(node.data, node.directory / "older")
        node.resume()
    producer.produce("orders", value(1))
    assert producer.flush(60) == 0
    for node in [old, *followers]:
        node.kill()
    for node in followers:
        node.wipe()
        (node.directory / "older").rename(node.data)
        node.start()
    leader = cluster.settle(followers)
    old.start()
    wait_until(old.status, f"{old} serves its status", SETTLE_TIMEOUT)

    def is_reported():
        # The second alarm needs the record of the commit, which is rarely written before the crash.
        is_discarded = old.metric('robust_alarm{alarm="discarded_writes"}') == 1
        return is_discarded or "dropped acknowledged data" in faults(leader).get(old.name, "")

    wait_until(is_reported, "an alarm is raised", SETTLE_TIMEOUT, interval=0.2)


@pytest.mark.parametrize("restarts_others", [False, True])
def test_discarded_write_raises_an_alarm_only_if_other_voters_have_restarted(bridged, network, restarts_others):
    old = bridged.settle()
    write_topic(old, "orders", {})
    others, producer = bridged.others(old), Producer(options(old) | {"retries": 0})
    producer.produce("orders", value(0))
    assert producer.flush(60) == 0
    [network.drop(old, node) for node in others]
    producer.produce("orders", value(1))
    wait_until(lambda: has_record(old, 1), "the leader has written the record")
    old.kill()
    for node in others if restarts_others else []:
        node.kill()
        node.start()
    bridged.settle(others)
    network.heal()
    old.start()
    assert_readable(bridged.settle(), 1)
    if restarts_others:
        with remedy(old, "RobustDiscardedWrites") as entry:
            entry.acknowledge()
    else:
        let_time_pass(2, "the other voters answer")
        assert old.metric('robust_alarm{alarm="discarded_writes"}') == 0


def test_write_that_waits_for_a_quorum_is_not_reported_as_a_slow_disk(bridged, network):
    old = bridged.settle()
    write_topic(old, "orders", {})
    producer = Producer(options(old) | {"retries": 0})
    producer.produce("orders", value(0))
    assert producer.flush(60) == 0
    [network.drop(old, node) for node in bridged.others(old)]
    producer.produce("orders", value(1))
    wait_until(lambda: has_record(old, 1), "the leader has written the record")

    def is_cut_off():
        assert old.metric('robust_alarm{alarm="slow_syncs"}') == 0
        return old.metric('robust_alarm{alarm="quorum_lost"}') == 1

    wait_until(is_cut_off, "the old leader reports the lost quorum", SETTLE_TIMEOUT, interval=0.2)


def test_replaced_replica_with_dropped_data_raises_an_alarm_and_is_kept(found):
    cluster = found(replace_after="5s")
    old, followers = cluster.nodes[0], cluster.nodes[1:]
    produce(cluster.settle(), range(5))
    # Only the data shard is rolled back, so shard 0 has no reason for an alarm.
    for node in followers:
        node.stop()
        shutil.copytree(node.data / "shards", node.directory / "older")
        node.start()
        cluster.settle()
    produce(cluster.settle(), range(5, 10))
    wait_until(lambda: has_record(old, 9), f"{old} has all records")
    let_time_pass(2, "the replicas record what is committed")
    for node in cluster.nodes:
        node.kill()
    for node in followers:
        shutil.rmtree(node.data / "shards")
        (node.directory / "older").rename(node.data / "shards")
    spare = cluster.add()
    for node in [*followers, spare]:
        node.start()
    leader = cluster.settle()

    def is_replaced():
        shard = cluster.shards()[0]
        return not shard["moving"] and old.name not in [replica["node"] for replica in shard["replicas"]]

    wait_until(is_replaced, "the spare node has the replica", SETTLE_TIMEOUT, interval=0.2)
    old.start()
    fault = "shard 1: the cluster has dropped acknowledged data"
    wait_until(lambda: fault in faults(leader).get(old.name, ""), "the fault is shown", 20, interval=0.2)
    let_time_pass(1, "the node has time to delete the replica")
    assert has_record(old, 9)


def test_damaged_copies_of_the_shard_list_and_the_settings_are_replaced(found):
    cluster = found()
    node = cluster.others(cluster.settle())[0]
    # Each flip changes the number after the word, and leaves a file that can be decoded.
    words = {node.data / "shards/table": (b"version", 0x10), node.data / "shards/settings": (b'epoch":', 0x04)}
    wait_until(lambda: all(path.exists() for path in words), "the node has its copies")
    node.stop()
    damaged = {}
    for path, (word, bit) in words.items():
        content = damaged[path] = bytearray(path.read_bytes())
        content[content.index(word) + len(word)] ^= bit
        path.write_bytes(content)
    node.start()
    cluster.settle()
    assert node.log().count("with the copy of another node") == 2
    wait_until(lambda: all(path.read_bytes() != content for path, content in damaged.items()), "both are replaced")


def test_backup_of_a_damaged_file_fails_and_starts_its_repair(found, tmp_path):
    cluster = found(f'{NO_SCAN}[backup]\nurl = "file://{tmp_path}/backups"\n')
    ctl = Ctl(tmp_path, cluster.settle())
    ctl.run("setup", "--password-stdin", text=f"{ADMIN_PASSWORD}\n")
    produce(cluster.settle(), range(COUNT))
    leader = cluster.settle()
    path = flip(leader, DATA_FILE, 10)
    assert f"has a damaged file: {path.name}" in ctl.run("backup", "create", code=1)
    await_repair(leader, path)
    ctl.run("backup", "verify", ctl.json("backup", "create")["backup"])
    assert_readable(leader, COUNT)
