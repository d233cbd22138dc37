"""Records that are deleted before their copy, or lost in a repair, are counted (ADR 122)."""

import functools
import shutil
import subprocess
import uuid

import pytest
from test_jetstream_sources import Streams
from test_sync import await_site, numbers
from test_sync_gaps import await_last, blocked_site, reconfigure, site_with_stream
from test_sync_recovery import EXTERNAL, await_alarm

from harness import librdkafka
from harness.api import Api
from harness.populated import uses_other_engine
from harness.server import Server, run_cli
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
    site = blocked_site(network, up=FILTERS[up], allow_msg_ttl=True)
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
    js.ok("STREAM.MSG.DELETE.own", {"seq": deleted})
    js.ok("STREAM.PURGE.own", {"filter": "store.c"})
    for server in (network.hub(), site):
        await_site(Api(server), uploaded_records=31, dropped_records=3, gaps=0, seconds=60)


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


def test_crash_of_a_site_is_one_unknown_gap_of_a_memory_stream(network):
    site = site_with_stream(network, storage="memory")
    Streams(site).publish("store.a", "first")
    await_last(site, "sync-up", "first")
    site.kill_and_restart()
    await_site(Api(site), state="offline", gaps=1)
    await_alarm(site, "sync_drops")
    assert "gap of unknown size" in site.log()
    # The stream is unused since the start, so this crash loses nothing.
    site.kill_and_restart()
    await_alarm(site, "sync_drops")
    hub = network.hub()
    await_site(Api(hub), uploaded_records=1, gaps=1, seconds=60)
    await_alarm(hub, "sync_drops")
    site.stop()
    hub.kill_and_restart()
    await_site(Api(hub), state="offline", gaps=1)


def test_hub_counts_the_gaps_of_a_site_that_was_restored_after_earlier_ones(network, tmp_path):
    hub, site = network.hub(), site_with_stream(network, storage="memory")
    site.stop()
    shutil.copytree(site.data, tmp_path / "copy")
    for count in (2, 4):
        shutil.rmtree(site.data)
        shutil.copytree(tmp_path / "copy", site.data)
        hub.stop()
        site.start()
        for crashes in (1, 2):
            Streams(site).publish("store.a", str(crashes))
            await_last(site, "sync-up", str(crashes))
            site.kill_and_restart()
            await_site(Api(site), gaps=crashes)
        hub.start()
        await_site(Api(hub), gaps=count, seconds=60)
        site.stop()


def test_clean_restart_of_a_site_is_no_gap_of_a_memory_stream(network):
    hub, site = network.hub(), site_with_stream(network, storage="memory")
    for payload in ("first", "last"):
        site.stop()
        site.start()
        Streams(site).publish("store.a", payload)
        await_last(hub, "sites", payload)
    for server in (hub, site):
        await_site(Api(server), uploaded_records=2, dropped_records=0, gaps=0)
        assert 'robust_alarm{alarm="sync_drops"} 1' not in server.http("/metrics")[1]


def reboot(server):
    """Starts a stopped server with another boot id, which its later starts keep."""
    if subprocess.run(["unshare", "-rm", "true"], check=False).returncode != 0:
        pytest.skip("another boot id needs a mount namespace")
    path = server.directory / "boot_id"
    path.write_text(str(uuid.uuid4()))
    script = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'
    server.launch = functools.partial(Server.launch, server, prefix=["unshare", "-rm", "sh", "-c", script, path])
    server.start()


@pytest.mark.parametrize("event", ["power loss", "crash", "clean reboot", "crash and clean reboot"])
def test_only_a_power_loss_is_an_unknown_gap_of_an_async_stream(network, event):
    site, gaps = site_with_stream(network, persist_mode="async"), int(event == "power loss")
    Streams(site).add("copy", mirror={"name": "own"})
    Streams(site).publish("store.a", "first")
    for name in ("sync-up", "copy"):
        await_last(site, name, "first")
    if "crash" in event:
        site.kill_and_restart()
    if event == "power loss":
        site.kill()
    elif "clean" in event:
        site.stop()
    if event != "crash":
        reboot(site)
    hub = network.hub()
    for count, payload in enumerate(("second", "after another crash"), 2):
        Streams(site).publish("store.a", payload)
        for server in (hub, site):
            await_site(Api(server), uploaded_records=count, dropped_records=0, gaps=gaps, seconds=60)
        if count == 2:
            if gaps:
                await_alarm(hub, "sync_drops")
                wait_until(lambda: "stream copy has a gap" in site.log(), "the mirror logs the gap")
            site.kill_and_restart()
    for text in ("durability async have a gap", "stream sync-up has a gap", "stream copy has a gap"):
        assert site.log().count(text) == gaps


def test_every_reader_counts_a_power_loss_of_its_origin_once(network):
    def readers(name):
        sink = table("connector", name=name, type="sink", url="http://127.0.0.1:1/", from_="S/unused")
        return sink + table("pipeline", name=name, from_="S/#", to=f"out/{name}")

    hub = network.hub(stream("S", partitions=1, durability="async") + stream("out", partitions=1) + readers("old"))
    leaf, site = network.leaf(), network.site(down=["S/#"])
    Streams(leaf).add("copy", mirror={"name": "S"} | EXTERNAL)

    def copy(payload):
        Streams(hub).publish("S.a", payload)
        for server, name in ((site, "sync-down"), (hub, "out")):
            await_last(server, name, payload)

    copy("first")
    await_last(leaf, "copy", "first")
    wait_for_status(hub, "connectors/old", state="running")
    hub.kill()
    hub.more += readers("new")
    reboot(hub)
    copy("second")
    for kind in ("pipeline", "connector"):
        wait_for_status(hub, f"{kind}s/old", state="running", gaps=1)
        wait_for_status(hub, f"{kind}s/new", state="running", gaps=0)
        assert f'robust_{kind}_gaps_total{{name="old"}} 1' in hub.http("/metrics")[1]
    await_site(Api(site), gaps=1)
    for server, alarm in ((hub, "unknown_gaps"), (leaf, "unknown_gaps"), (site, "sync_drops")):
        await_alarm(server, alarm)
    assert "robust_stream_sources_gaps_total 1" in leaf.http("/metrics")[1]
    leaf.kill_and_restart()
    hub.kill_and_restart()
    copy("after a crash")
    for kind in ("pipelines", "connectors"):
        wait_for_status(hub, f"{kind}/old", state="running", gaps=0)
    await_site(Api(site), gaps=1)
    await_last(leaf, "copy", "after a crash")
    assert Streams(leaf).info("copy")["mirror"]["gaps"] == 1


def test_download_with_a_changed_filter_counts_the_gap_since_the_former_one(network):
    hub, site = network.hub(stream("S", partitions=1, durability="async")), network.site(down=["S/a"])
    Streams(hub).publish("S.a", "first")
    await_last(site, "sync-down", "first")
    site.stop()
    hub.kill()
    reboot(hub)
    site.more = site.more.replace('"S/a"', '"S/#"')
    site.start()
    new_site = network.site("s2", down=["S/#"])
    await_last(new_site, "sync-down", "first")
    await_site(Api(site), gaps=1, seconds=30)
    await_site(Api(new_site), "s2", gaps=0)


def test_consumer_counts_no_skipped_lease_after_a_deletion_in_a_large_stream(network):
    hub, records = network.hub(stream("S", partitions=1, durability="async")), 600_000
    for _ in range(records // 20_000):
        librdkafka.write(hub, "S", *[b"x"] * 20_000)
    Streams(hub).ok("STREAM.MSG.DELETE.S", {"seq": records - 1})
    hub.kill_and_restart()
    Streams(hub).publish("S.a", "after the lease")
    config = {"durable_name": "c", "deliver_policy": "by_start_sequence", "opt_start_seq": records}
    assert Streams(hub).ok("CONSUMER.CREATE.S.c", {"stream_name": "S", "config": config})["num_pending"] == 2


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
    for server in (hub, site):
        await_site(Api(server), uploaded_records=2, dropped_records=0, gaps=0)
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
    await_site(Api(hub), uploaded_records=4, dropped_records=0, gaps=0)


def lose(server, payload, also=(), with_header=False):
    """Damages the last write of a payload in the WAL and all writes of `also`, and repairs the server."""
    server.stop()
    files = [path for path in server.data.iterdir() if path.is_file() and path.suffix != ".damaged"]
    (path,) = [path for path in files if payload.encode() in path.read_bytes()]
    before, _, after = path.read_bytes().rpartition(payload.encode())
    for text in also:
        assert text in before
        before = before.replace(text, bytes(len(text)))
    if with_header:
        before = before[: len(before) // 4096 * 4096].ljust(len(before), b"\0")
    path.write_bytes(before + bytes(len(payload)) + after)
    done = run_cli("storage", "repair", "--config", server.config, timeout=60)
    assert done.returncode == 0, done
    server.start()


@needs_repair
@pytest.mark.parametrize("also", [[], [b"pipeline/p"]], ids=["only a record", "a checkpoint"])
def test_task_without_a_checkpoint_reports_a_gap_only_if_a_repair_can_have_lost_one(network, also):
    def pipeline(name):
        return table("pipeline", name=name, from_="unused/#", to="out/a", start="new")

    hub = network.hub(stream("in", partitions=1) + stream("unused") + stream("purged", partitions=1) + pipeline("p"))
    wait_for_status(hub, "pipelines/p", state="running")
    Streams(hub).publish("purged.a", "removed")
    Streams(hub).ok("STREAM.PURGE.purged")
    for payload in ("a lost record", "last"):
        Streams(hub).publish("in.a", payload)
    hub.kill()
    hub.more += table("pipeline", name="r", from_="purged/#", to="out/a", start="first")
    hub.more += pipeline("q")
    lose(hub, "a lost record", also=also)
    for name in ("p", "q", "r"):
        wait_for_status(hub, f"pipelines/{name}", state="running", gaps=len(also))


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


@needs_repair
def test_repair_of_another_stream_does_not_hide_the_gap_of_an_async_stream(network):
    pipeline = table("pipeline", name="p", from_="in/#", to="out")
    hub = network.hub(stream("in", partitions=1, durability="async") + stream("other") + pipeline)
    Streams(hub).publish("in.a", "first")
    wait_for_status(hub, "pipelines/p", sent=1)
    Streams(hub).publish("other.a", "a lost record", "last")
    hub.kill()
    lose(hub, "a lost record")
    wait_for_status(hub, "pipelines/p", gaps=1)


@pytest.mark.parametrize("own", [0, 2])
def test_download_counts_neither_expired_commands_of_other_sites_nor_replaced_prices(network, own):
    js = Streams(network.hub())
    js.add("commands", subjects=["commands.>"], max_age=10**9)
    js.add("prices", subjects=["prices.>"], max_msgs_per_subject=1)
    site = network.site(down=["commands/s1", "prices/#"])

    def exchange(payload):
        await_site(Api(site), state="online")
        for subject in ("commands.s1", "prices.milk"):
            js.publish(subject, subject + payload)
            await_last(site, "sync-down", subject + payload)

    exchange("first")
    site.stop()
    js.publish("prices.milk", *numbers(5))
    for name in ["s2", "s3"] + ["s1"] * own:
        js.publish(f"commands.{name}", "expires")
    wait_until(lambda: js.count("commands") == 0, "the commands have expired")
    site.start()
    exchange("last")
    await_site(Api(site), dropped_records=own, gaps=0)


@pytest.mark.parametrize("removal", ["delete", "expiry"])
@pytest.mark.parametrize("per_subject", [-1, 1])
def test_download_reports_a_value_that_was_removed_after_its_start(network, removal, per_subject):
    hub = network.hub()
    js = Streams(hub)
    js.add("prices", subjects=["prices.>"], max_msgs_per_subject=per_subject, allow_msg_ttl=True)

    def remove_one_before(name):
        count, headers = js.count("prices"), {"Nats-TTL": "1s"} if removal == "expiry" else None
        sequence = with_jetstream(hub, lambda js: js.publish("prices.removed", b"", headers=headers)).seq
        if removal == "delete":
            js.ok("STREAM.MSG.DELETE.prices", {"seq": sequence})
        wait_until(lambda: js.count("prices") == count, "the value is removed")
        js.publish(f"prices.{name}", name)

    js.publish("prices.milk", "milk")
    remove_one_before("tea")
    site = network.site(down=["prices/#"])
    await_last(site, "sync-down", "tea")
    site.stop()
    remove_one_before("rice")
    hub.kill_and_restart()
    site.start()
    await_last(site, "sync-down", "rice")
    await_site(Api(site), dropped_records=int(per_subject < 0), gaps=int(per_subject > 0))


def test_upload_reports_a_delete_in_a_stream_that_replaces_values(network):
    site = blocked_site(network, max_msgs_per_subject=100)
    Streams(site).ok("STREAM.MSG.DELETE.own", {"seq": 25})
    await_site(Api(network.hub()), uploaded_records=29, dropped_records=0, gaps=1, seconds=60)


@pytest.mark.parametrize("is_urgent", [(True, False), (False, True), (True, True)], ids=str)
def test_restore_across_a_change_of_priority_repeats_no_records(network, is_urgent):
    site = blocked_site(network, up=["store/a", "store/b"])
    site.stop()
    backup, normal = site.data.rename(site.directory / "backup"), site.more.replace("16KiB", "1MiB")
    hub = network.hub()
    for count, urgent in enumerate(is_urgent, 31):
        shutil.copytree(backup, site.data)
        site.more = normal.replace('"store/a", ', "") + 'urgent = ["store/a"]\n' if urgent else normal
        site.start()
        Streams(site).publish("store.a", f"new {count}")
        await_last(hub, "sites", f"new {count}")
        await_site(Api(hub), uploaded_records=count, backlog_records=0, dropped_records=0, gaps=0)
        site.stop()
        shutil.rmtree(site.data)
