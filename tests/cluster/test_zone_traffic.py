"""The bytes that nodes send to other zones: their counters and their compression."""

import contextlib
import json
import random

import pytest

from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.mqtt import RawClient, publish_packet, subscribe_packet
from harness.waiting import wait_until
from sites import Sites

CROSS_ZONE = "robust_cluster_cross_zone_bytes_total"
READING_BYTES = 92
PER_COMMIT = 16
COMMITS = 200
READINGS = PER_COMMIT * COMMITS


@contextlib.contextmanager
def cluster_in(directory, zones, **settings):
    with contextlib.closing(Cluster(directory, settings=settings)) as cluster:
        for zone in zones:
            node = cluster.add()
            node.settings = node.settings | {"zone": zone}
        for node in cluster.nodes:
            node.start()
        cluster.initialize(cluster.nodes[0])
        yield cluster


def reading(index):
    values = {
        "ts": 1798850000000 + index * 17,
        "temperature": round(random.gauss(21, 2), 2),
        "humidity": round(random.gauss(45, 5), 1),
        "battery": random.randint(80, 99),
        "status": "ok",
    }
    return json.dumps(values).encode()


def connect(node):
    client = RawClient(node.address("mqtt"))
    client.connect(version=4)
    return client


def publish(node, subscriber=None):
    """Publishes the readings of 100 sensors, with one write per commit. The subscriber must get them all."""
    with connect(node) as gateway:
        for first in range(0, READINGS, PER_COMMIT):
            indexes = range(first, first + PER_COMMIT)
            messages = [(f"factory/line1/sensor-{index % 100:05}/data", reading(index)) for index in indexes]
            packets = [publish_packet(*message, 1, mid + 1, version=4) for mid, message in enumerate(messages)]
            gateway.send(b"".join(packets))
            assert [gateway.packet()[0] for _ in packets] == [0x40] * PER_COMMIT
            if subscriber:
                assert all(subscriber.packet()[1].endswith(payload) for _, payload in messages)


def bytes_per_reading(nodes, metric, load):
    before = sum(node.metric(metric) for node in nodes)
    load()
    return (sum(node.metric(metric) for node in nodes) - before) / READINGS


def purpose(name):
    return f'{CROSS_ZONE}{{purpose="{name}"}}'


def test_readings_shrink_between_zones(tmp_path):
    with cluster_in(tmp_path, "abc") as cluster:
        leader = cluster.settle()
        first, second = cluster.others(leader)

        # The sum includes the acknowledgements of both followers.
        replicated = bytes_per_reading(cluster.nodes, purpose("replication"), lambda: publish(leader)) / 2
        published = bytes_per_reading([first], purpose("shard_connection"), lambda: publish(first))
        with connect(second) as subscriber:
            subscriber.send(subscribe_packet("factory/#", version=4)).packet()
            delivered = bytes_per_reading([leader], purpose("shard_connection"), lambda: publish(leader, subscriber))

        print(f"bytes per reading: {replicated=:.1f} {published=:.1f} {delivered=:.1f}")
        # It is below 50 on an idle machine. A pause between two commits costs another request, or 13 bytes per reading.
        assert 10 < replicated < 65
        assert 10 < published < READING_BYTES
        assert 10 < delivered < READING_BYTES


@pytest.mark.parametrize(
    ("zones", "compression"), [("aaa", True), pytest.param("abc", False, marks=pytest.mark.slow)], ids=["one", "off"]
)
def test_nothing_is_compressed_in_one_zone_or_without_the_setting(tmp_path, zones, compression):
    with cluster_in(tmp_path, zones, compression=compression) as cluster:
        leader = cluster.settle()
        follower = cluster.others(leader)[0]
        publish(follower)

        assert follower.metric("robust_cluster_link_sent_bytes_total") > READINGS * READING_BYTES
        wait_until(
            lambda: leader.metric("robust_cluster_replication_sent_bytes_total") > 2 * READINGS * READING_BYTES,
            "both followers have got the whole readings",
            SETTLE_TIMEOUT,
        )
        assert [node.metric(CROSS_ZONE) > 0 for node in cluster.nodes] == [zones == "abc"] * 3


@pytest.mark.slow
def test_readings_shrink_for_a_standby_without_zones(tmp_path):
    with contextlib.closing(Sites(tmp_path)) as sites:
        (primary,) = sites.start().primary.nodes

        def copy():
            publish(primary)
            sites.await_copy()

        copied = bytes_per_reading([primary], purpose("standby"), copy)
        print(f"bytes per reading: {copied=:.1f}")
        assert 10 < copied < READING_BYTES
