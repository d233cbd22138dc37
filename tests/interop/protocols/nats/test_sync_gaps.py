"""Each record arrives once or is reported, also when streams overflow, change or are restored."""

import json
import shutil
import time

import pytest
from test_jetstream_sources import Streams
from test_sync import await_site, numbers
from test_sync_recovery import EXTERNAL, await_alarm

from harness.api import Api
from harness.librdkafka import abort, add_partitions, commit, transactional_producer, write
from harness.s3 import to_toml
from harness.sync import Network
from harness.tasks import send, stream, table
from harness.tier import stored, with_jetstream
from harness.waiting import wait_until


@pytest.fixture
def network(tmp_path):
    with Network(tmp_path) as network:
        yield network


def back_up(server):
    server.stop()
    shutil.copytree(server.data, server.directory / "backup")
    server.start()


def restore(server):
    server.stop()
    shutil.rmtree(server.data)
    (server.directory / "backup").rename(server.data)
    server.start()


def await_last(server, name, payload):
    """Waits until a stream has a payload, and returns all its payloads."""
    js = Streams(server)

    def read():
        found = [message["data"] for message in js.messages(name)]
        return found if payload in found else None

    return wait_until(read, f"{name} has {payload}", 30)


def reconfigure(site, old, new):
    site.stop()
    site.more = site.more.replace(old, new)
    site.start()


def site_with_stream(network, consumer=None, subjects=("store.>",), settings=None, up=("store/#",), **config):
    """Returns a site whose buffer sources the stream `own`."""
    site = network.site(up=["unused/#"], **settings or {})
    js = Streams(site)
    js.add("own", subjects=list(subjects), **config)
    if consumer:
        js.ok("CONSUMER.CREATE.own.c", {"stream_name": "own", "config": {"durable_name": "c"} | consumer})
    reconfigure(site, '["unused/#"]', json.dumps(up))
    return site


def check_bursts(origin, receiver, name):
    """Checks that the records of some bursts arrive in a stream or are counted."""
    Streams(origin).publish("store.first", "first")
    await_last(receiver, name, "first")
    for start in (0, 100, 200):
        send(origin, [("store/a", number) for number in numbers(start, start + 100)])
        arrived = await_last(receiver, name, str(start + 99))
    missing = 301 - len(arrived)

    def is_reported():
        site = Api(receiver).get("sites/s1")
        return site["dropped_records"] == missing or (site["dropped_records"] < missing and site["gaps"] > 0)

    wait_until(is_reported, f"{missing} records are reported")


@pytest.mark.parametrize(
    "config",
    [{"subjects": ["store.>", "local.>"], "max_msgs": 5}, {"max_msgs_per_subject": 5, "max_msgs": 5}],
    ids=["filtered", "per_subject"],
)
def test_bursts_in_a_stream_of_the_site_are_counted(network, config):
    hub = network.hub()
    check_bursts(site_with_stream(network, **config), hub, "sites")


def test_filtered_download_counts_bursts(network):
    hub = network.hub()
    Streams(hub).add("S", subjects=["store.>", "local.>"], max_msgs=5)
    check_bursts(hub, network.site(up=["unused/#"], down=["store/#"]), "sync-down")


def test_replaced_values_are_no_drops_of_a_mirror(network):
    hub = network.hub()
    js = Streams(hub)
    js.stream("S", messages=1, max_msgs_per_subject=1)
    js.add("copy", mirror={"name": "S"})
    js.await_payloads("copy", ["0"])
    send(hub, [("S/key", number) for number in numbers(100)])
    await_last(hub, "copy", "99")
    assert "dropped" not in js.info("copy")["mirror"]


def test_full_buffer_counts_the_unacknowledged_messages_that_it_rejects(network):
    site = network.site(buffer_bytes="16KiB", discard="new")
    js = Streams(site)
    for number in range(60):
        js.raw.publish("store.a", b"%01000d" % number)
    js.raw.ping()
    await_alarm(site, "sync_drops")
    kept = js.count("sync-up")
    await_site(Api(network.hub()), uploaded_records=kept, dropped_records=60 - kept, seconds=30)


@pytest.mark.parametrize("kind", ["hub", "nats_hub"])
def test_restored_copy_of_an_interest_stream_reads_again(network, kind):
    js, leaf = Streams(getattr(network, kind)()), network.leaf()
    js.add("S", subjects=["S.>"], retention="interest")
    slow = {"durable_name": "slow", "ack_policy": "explicit", "filter_subject": "S.kept"}
    js.ok("CONSUMER.CREATE.S.slow", {"stream_name": "S", "config": slow})
    js.publish("S.kept", "0")
    Streams(leaf).add("copy", sources=[{"name": "S"} | EXTERNAL])
    await_last(leaf, "copy", "0")
    back_up(leaf)
    js.publish("S.other", "gone")
    js.publish("S.kept", "1", "2")
    await_last(leaf, "copy", "2")
    wait_until(lambda: js.count("S") == 3, "the copy has acknowledged")
    restore(leaf)
    js.publish("S.kept", "3")
    assert await_last(leaf, "copy", "3") == numbers(4)
    copy = Streams(leaf)
    wait_until(lambda: copy.info("copy")["sources"][0].get("dropped") == 1, "the removed record is counted")


@pytest.mark.parametrize("kind", ["hub", "nats_hub"])
def test_mirror_counts_what_a_new_origin_has_removed(network, kind):
    js, leaf = Streams(getattr(network, kind)()), network.leaf()
    copy = Streams(leaf)
    js.stream("S", messages=1)
    copy.add("copy", mirror={"name": "S"} | EXTERNAL)
    copy.await_payloads("copy", ["0"])
    network.uplink.interrupt()
    js.ok("STREAM.DELETE.S")
    js.add("S", subjects=["S.>"], max_msgs=2, first_seq=100)
    js.publish("S.a", *numbers(1, 8))
    network.uplink.restore()
    assert await_last(leaf, "copy", "7") == ["0", "6", "7"]
    assert copy.info("copy")["mirror"]["dropped"] == 5


def test_records_that_an_added_partition_has_removed_are_counted(network):
    topic = table("stream", name="store", filters=["store"], max_records=2)
    hub, site = network.hub(), network.site(up=["store"], more=topic)
    write(site, "store", b"first")
    await_last(hub, "sites", "first")
    site.more = site.more.replace(topic, "")
    reconfigure(site, 'up = ["store"]', 'up = ["unused"]')
    add_partitions(site, "store", 2)
    for number in numbers(7):
        write(site, "store", number.encode(), partition=1)
    reconfigure(site, 'up = ["unused"]', 'up = ["store"]')
    await_site(Api(hub), uploaded_records=3, dropped_records=5, seconds=30)


def blocked_site(network, **config):
    """Returns a site whose full buffer lacks some of the 30 records of the stream `own`."""
    site = site_with_stream(network, settings={"buffer_bytes": "16KiB", "discard": "new"}, **config)
    js = Streams(site)
    js.publish("store.a", "first")
    await_last(site, "sync-up", "first")
    js.publish("store.a", *(f"{number:01000}" for number in range(28)), "last")

    def is_blocked():
        (source,) = js.info("sync-up")["sources"]
        return source.get("error") and source["lag"] + js.count("sync-up") == 30

    wait_until(is_blocked, "the buffer is full", 30)
    return site


def test_records_that_expire_in_the_middle_of_a_stream_of_the_site_are_counted(network):
    site = blocked_site(network, allow_msg_ttl=True)
    with_jetstream(site, lambda js: js.publish("store.a", b"%01000d" % 0, headers={"Nats-TTL": "1s"}))
    js = Streams(site)
    js.publish("store.a", "end")
    wait_until(lambda: js.count("own") == 31, "the record has expired", 30)
    await_site(Api(network.hub()), uploaded_records=31, dropped_records=1, seconds=60)


def test_transactions_in_a_stream_of_the_site_are_no_drops(network):
    hub, site = network.hub(), site_with_stream(network, allow_msg_ttl=True)
    Streams(site).publish("store.a", "first")
    await_last(hub, "sites", "first")
    producer = transactional_producer(site, "own")
    abort(producer, "own", b"aborted")
    commit(producer, "own", b"committed")
    Streams(site).publish("store.a", "last")
    await_last(hub, "sites", "last")
    assert "dropped" not in Streams(site).info("sync-up")["sources"][0]


def test_changed_filters_repeat_no_records(network):
    hub = network.hub(stream("prices"))
    site = network.site(up=["store/a/#"], down=["prices/a/#"], more=stream("store"))
    directions = [(site, "store", hub, "sites"), (hub, "prices", site, "sync-down")]

    def check(kinds, expected):
        for origin, prefix, receiver, name in directions:
            for payload in kinds:
                Streams(origin).publish(f"{prefix}.{payload[0]}.x", payload)
            assert await_last(receiver, name, expected[-1]) == expected

    check(["b1", "a1"], ["a1"])
    reconfigure(site, '/a/#"', '/+/x"')
    check(["a2"], ["a1", "b1", "a2"])
    reconfigure(site, '/+/x"', '/a/#"')
    check(["b2", "a3"], ["a1", "b1", "a2", "a3"])


@pytest.mark.performance
def test_copiers_wait_for_unreadable_records(network):
    tier = {"storage.segment_bytes": "1MiB", "tier.url": f"file://{network.directory}/store"}
    evicts_all = {"tier.max_disk_percent": 100, "tier.local_max_age": "0s"}
    hub = network.hub(to_toml(tier | evicts_all))
    leaf = network.leaf()
    Streams(hub).stream("S", messages=20)
    wait_until(lambda: stored(hub, "object") and not stored(hub, "local"), "the records are evicted", 30)
    hub.stop()
    objects = {path: path.read_bytes() for path in network.directory.glob("store/**/*.pack")}
    for path in objects:
        path.unlink()
    hub.start()
    Streams(hub).add("copy", mirror={"name": "S"})
    Streams(leaf).add("copy", sources=[{"name": "S"} | EXTERNAL])
    # A pull request expires after 30 seconds.
    time.sleep(38)
    assert Streams(hub).count("copy") == 0
    for path, content in objects.items():
        path.write_bytes(content)
    Streams(hub).publish("S.a", "20")
    for server in (hub, leaf):
        assert await_last(server, "copy", "20") == numbers(21)
