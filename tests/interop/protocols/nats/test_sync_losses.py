"""Records that are deleted before their copy, or lost in a repair, are counted (ADR 122)."""

import pytest
from test_jetstream_sources import Streams
from test_sync import await_site, numbers
from test_sync_gaps import await_last, blocked_site, reconfigure, site_with_stream
from test_sync_recovery import EXTERNAL, await_alarm

from harness import librdkafka
from harness.api import Api
from harness.populated import uses_other_engine
from harness.server import run_cli
from harness.sync import Network
from harness.tasks import send, stream, table, wait_for_status
from harness.tier import with_jetstream
from harness.waiting import let_time_pass, wait_until

FILTERS = {"whole": ["store/#"], "narrower": ["store/+"], "several": ["store/a", "store/b", "store/c"]}
needs_repair = pytest.mark.skipif(uses_other_engine(), reason="only the journal engine has a repair")


@pytest.fixture
def network(tmp_path):
    with Network(tmp_path) as network:
        yield network


@pytest.mark.parametrize("up", FILTERS)
def test_removals_of_every_cause_are_counted_once(network, up):
    site = blocked_site(network, up=FILTERS[up], allow_msg_ttl=True, allow_rollup_hdrs=True)
    js = Streams(site)

    def publish(subject, **headers):
        return with_jetstream(site, lambda js: js.publish(subject, b"%01000d" % 0, headers=headers or None)).seq

    publish("store.a", **{"Nats-TTL": "2s"})
    deleted = publish("store.a")
    publish("store.b")
    if up != "whole":
        publish("store.local.x", **{"Nats-TTL": "2s"})
    publish("store.c")
    wait_until(lambda: js.count("own") == 33, "the records have expired", 30)
    publish("store.b", **{"Nats-Rollup": "sub"})
    js.ok("STREAM.MSG.DELETE.own", {"seq": deleted})
    js.ok("STREAM.PURGE.own", {"filter": "store.c"})
    for server in (network.hub(), site):
        await_site(Api(server), uploaded_records=31, dropped_records=4, possibly_dropped_records=0, seconds=60)


def test_purge_of_the_last_records_is_counted(network):
    site = blocked_site(network)
    js = Streams(site)
    js.publish("store.b", *numbers(3))
    js.ok("STREAM.PURGE.own", {"filter": "store.b"})
    await_site(Api(network.hub()), uploaded_records=30, dropped_records=3, seconds=20)


@pytest.mark.parametrize("then", ["nothing", "restart", "delete"])
def test_offline_site_counts_the_removals_after_a_record_that_waits_for_the_buffer(network, then):
    site = blocked_site(network)
    js = Streams(site)
    for sequence in (25, 27):
        js.ok("STREAM.MSG.DELETE.own", {"seq": sequence})
    await_site(Api(site), dropped_records=2, seconds=20)
    await_alarm(site, "sync_drops")
    buffered = js.count("sync-up")
    if then == "restart":
        site.kill_and_restart()
    elif then == "delete":
        js.ok("STREAM.DELETE.own", {})
    uploaded = buffered if then == "delete" else 28
    await_site(Api(network.hub()), uploaded_records=uploaded, dropped_records=30 - uploaded, seconds=60)


def test_crash_of_a_site_drops_no_uploaded_records_of_a_memory_stream(network):
    hub, site = network.hub(), site_with_stream(network, storage="memory")
    Streams(site).publish("store.a", "first")
    await_last(hub, "sites", "first")
    site.kill_and_restart()
    Streams(site).publish("store.a", "last")
    await_last(hub, "sites", "last")
    for server in (hub, site):
        await_site(Api(server), uploaded_records=2, dropped_records=0)


def test_crash_of_a_site_drops_the_waiting_records_of_a_memory_stream(network):
    site = blocked_site(network, storage="memory")
    let_time_pass(3, "the source has tried again, and has stored the end of the stream")
    buffered = Streams(site).count("sync-up")
    site.kill_and_restart()
    await_site(Api(network.hub()), uploaded_records=buffered, dropped_records=30 - buffered, seconds=60)


def test_clean_stop_of_a_site_drops_all_waiting_records_of_a_memory_stream(network):
    site = blocked_site(network, storage="memory")
    send(site, [("store/a", number) for number in numbers(5_000)])
    js = Streams(site)
    js.publish("store.a", "last")
    buffered = js.count("sync-up")
    site.stop()
    site.start()
    await_site(Api(network.hub()), uploaded_records=buffered, dropped_records=5_031 - buffered, seconds=60)


def test_markers_and_aborted_records_are_no_drops(network):
    site = blocked_site(network, subjects=("store.>", "own"), up=("store/#", "own"))
    producer, js = librdkafka.transactional_producer(site, "own"), Streams(site)
    librdkafka.commit(producer, "own", b"committed")
    librdkafka.abort(producer, "own", b"aborted")
    let_time_pass(3, "the source has tried again, and has seen the markers")
    buffered = js.count("sync-up")
    js.ok("STREAM.PURGE.own", {})
    await_site(Api(network.hub()), uploaded_records=buffered, dropped_records=31 - buffered, seconds=60)


def test_replaced_values_of_other_keys_raise_no_alarm(network):
    hub, site = network.hub(), site_with_stream(network, up=["store/a"], max_msgs_per_subject=1)
    Streams(site).publish("store.a", "first")
    await_last(hub, "sites", "first")
    send(site, [("store/local", number) for number in numbers(500)])
    Streams(site).publish("store.a", "last")
    # One commit replaces the values that it stores, so the site cannot have seen them.
    wait_until(lambda: Api(hub).get("sites/s1")["possibly_dropped_records"], "the hub has the count", 30)
    for server in (hub, site):
        assert await_site(Api(server), uploaded_records=2, dropped_records=0)["possibly_dropped_records"] < 500
        assert 'robust_alarm{alarm="sync_drops"} 1' not in server.http("/metrics")[1]


@pytest.mark.parametrize("retention", ["limits", "workqueue"])
def test_added_filter_of_the_same_stream_repeats_no_records(network, retention):
    hub, site = network.hub(), site_with_stream(network, up=["store/a"], retention=retention)
    Streams(site).publish("store.b", "b1")
    Streams(site).publish("store.a", "a1")
    await_last(hub, "sites", "a1")
    reconfigure(site, '"store/a"', '"store/a", "store/b"')
    Streams(site).publish("store.a", "a2")
    assert await_last(hub, "sites", "a2") == ["a1", "b1", "a2"]
    reconfigure(site, '"store/a", "store/b"', '"store/b"')
    Streams(site).publish("store.b", "b2")
    assert await_last(hub, "sites", "b2") == ["a1", "b1", "a2", "b2"]
    await_site(Api(hub), dropped_records=0)


def test_return_to_an_earlier_filter_counts_no_uploaded_records_as_lost(network):
    hub, site = network.hub(), site_with_stream(network, up=["store/a"])
    Streams(site).publish("store.a", "a1")
    await_last(hub, "sites", "a1")
    reconfigure(site, '"store/a"', '"store/a", "store/b"')
    Streams(site).publish("store.a", "a2", "a3")
    await_last(hub, "sites", "a3")
    Streams(site).ok("STREAM.PURGE.own", {})
    reconfigure(site, '"store/a", "store/b"', '"store/a"')
    Streams(site).publish("store.a", "a4")
    assert await_last(hub, "sites", "a4") == ["a1", "a2", "a3", "a4"]
    await_site(Api(hub), uploaded_records=4, dropped_records=0, possibly_dropped_records=0)


def lose(server, payload):
    """Damages the last write of a payload in the WAL, and repairs the server."""
    server.stop()
    files = [path for path in server.data.iterdir() if path.is_file() and path.suffix != ".damaged"]
    (path,) = [path for path in files if payload.encode() in path.read_bytes()]
    before, _, after = path.read_bytes().rpartition(payload.encode())
    path.write_bytes(before + bytes(len(payload)) + after)
    done = run_cli("storage", "repair", "--config", server.config, timeout=60)
    assert done.returncode == 0, done
    server.start()


def copy_one_by_one(origin, subject, receiver, name):
    for payload in ("first", "a lost record", "last"):
        Streams(origin).publish(subject, payload)
        await_last(receiver, name, payload)


@needs_repair
def test_mirror_counts_the_copies_that_a_repair_has_lost_once(network):
    hub = network.hub(stream("S"))
    Streams(hub).add("copy", mirror={"name": "S"})
    copy_one_by_one(hub, "S.a", hub, "copy")
    lose(hub, "a lost record")
    for payload in ("after the repair", "after a restart"):
        Streams(hub).publish("S.a", payload)
        assert "a lost record" not in await_last(hub, "copy", payload)
        assert Streams(hub).info("copy")["mirror"]["dropped"] == 1
        hub.kill_and_restart()


@needs_repair
def test_mirror_counts_a_second_loss_below_the_first_one(network):
    hub = network.hub(stream("S"))
    Streams(hub).add("copy", mirror={"name": "S"})
    for payload in ("first", "an older record", "between", "a newer record", "last"):
        Streams(hub).publish("S.a", payload)
        await_last(hub, "copy", payload)
    for count, payload in enumerate(("a newer record", "an older record"), 1):
        lose(hub, payload)
        Streams(hub).publish("S.a", f"after repair {count}")
        copies = await_last(hub, "copy", f"after repair {count}")
        assert payload not in copies
        assert Streams(hub).info("copy")["mirror"]["dropped"] == 5 + count - len(copies)


@needs_repair
def test_hub_counts_the_uploads_that_a_repair_has_lost(network):
    hub, site = network.hub(), network.site()
    copy_one_by_one(site, "store.a", hub, "sites")
    lose(hub, "a lost record")
    await_site(Api(hub), dropped_records=1, seconds=30)
    Streams(network.site("s2")).publish("store.a", "of a later site")
    await_last(hub, "sites", "of a later site")
    hub.kill_and_restart()
    await_site(Api(hub), dropped_records=1, possibly_dropped_records=0, seconds=30)
    await_site(Api(hub), "s2", dropped_records=0, possibly_dropped_records=0, seconds=30)


@needs_repair
def test_hub_counts_the_losses_of_a_stream_for_one_kind_without_a_new_upload(network):
    kinds = {"sales": "sites/+/store/sales", "sites": "sites/+/store/logs"}
    hub = network.hub("".join(table("stream", name=name, filters=[one], partitions=1) for name, one in kinds.items()))
    copy_one_by_one(network.site(), "store.sales", hub, "sales")
    lose(hub, "a lost record")
    await_site(Api(hub), dropped_records=1, seconds=30)
    await_alarm(hub, "sync_drops")


@needs_repair
def test_readers_count_the_records_that_a_repair_of_their_origin_has_lost(network):
    hub, leaf, site = network.hub(stream("S") + stream("out")), network.leaf(), network.site(down=["S/#"])
    Streams(leaf).add("copy", mirror={"name": "S"} | EXTERNAL)
    Streams(hub).publish("S.a", "before")
    receivers = {"copy": leaf, "sync-down": site}
    for name, server in receivers.items():
        await_last(server, name, "before")
    network.uplink.interrupt()
    Streams(hub).publish("S.a", "first", "a lost record", "last")
    hub.more += table("pipeline", name="p", from_="S/#", to="out/{subject}")
    lose(hub, "a lost record")
    network.uplink.restore()
    for name, server in receivers.items():
        assert await_last(server, name, "last") == ["before", "first", "last"]
    assert Streams(leaf).info("copy")["mirror"]["dropped"] == 1
    await_site(Api(site), dropped_records=1)
    wait_for_status(hub, "pipelines/p", received=3, expired=1)
