"""The offsets that a log skips after a crash or in a repair are not counted as records (ADR 122)."""

import pytest
from test_jetstream_sources import Streams
from test_sync import await_site, numbers
from test_sync_gaps import await_last, site_with_stream
from test_sync_losses import needs_repair
from test_sync_recovery import EXTERNAL
from test_sync_unknown_gaps import lose_end

from harness.api import Api
from harness.sync import Network
from harness.tasks import stream, table, wait_for_status
from harness.waiting import wait_until


@pytest.fixture
def network(tmp_path):
    with Network(tmp_path) as network:
        yield network


def repair(server):
    """Loses a record of another stream, so that a repair skips offsets in every stream."""
    Streams(server).add("other", subjects=["other"])
    Streams(server).publish("other", "a lost record")
    lose_end(server, "a lost record")


@pytest.mark.parametrize(
    ("durability", "event", "gaps"),
    [
        ("async", "crash", 0),
        ("memory", "crash", 1),
        pytest.param("durable", "repair", 1, marks=needs_repair),
        pytest.param("memory", "repair", 1, marks=needs_repair),
    ],
)
def test_every_copier_counts_only_the_records_that_its_origin_has_removed(network, durability, event, gaps):
    pipeline = table("pipeline", name="p", from_="S/#", to="out/a")
    hub = network.hub(stream("S", partitions=1, durability=durability) + stream("out", partitions=1) + pipeline)
    leaf, site = network.leaf(), network.site(down=["S/#"])
    Streams(leaf).add("copy", mirror={"name": "S"} | EXTERNAL)
    copies = [(hub, "out"), (leaf, "copy"), (site, "sync-down")]
    Streams(hub).publish("S.a", "first")
    for server, name in copies:
        await_last(server, name, "first")
    leaf.stop()
    site.stop()
    # The pipeline cannot read while its input names a missing stream.
    hub.more = hub.more.replace(pipeline, table("pipeline", name="p", from_="S/#", to="out/a", stream="missing"))
    if event == "crash":
        hub.kill_and_restart()
    else:
        repair(hub)
    Streams(hub).publish("S.a", *numbers(5))
    Streams(hub).ok("STREAM.PURGE.S")
    # A later start still knows the skipped offsets.
    hub.stop()
    hub.more = hub.more.replace('stream = "missing"\n', "")
    for server in (hub, leaf, site):
        server.start()
    Streams(hub).publish("S.a", "last")
    for server, name in copies:
        await_last(server, name, "last")
    wait_for_status(hub, "pipelines/p", expired=5, gaps=gaps)
    await_site(Api(site), dropped_records=5, gaps=gaps, seconds=20)

    def counts():
        mirror = Streams(leaf).info("copy")["mirror"]
        return mirror.get("dropped", 0), mirror.get("gaps", 0)

    wait_until(lambda: counts() == (5, gaps), "the mirror has counted its losses", 20)


@pytest.mark.parametrize("purged", [0, 5])
def test_copy_of_a_mirror_counts_no_offsets_that_the_first_stream_has_skipped(network, purged):
    hub, leaf = network.hub(stream("S", partitions=1, durability="async")), network.leaf()
    Streams(leaf).add("between", mirror={"name": "S"} | EXTERNAL, max_msgs=1)
    Streams(leaf).add("copy", mirror={"name": "between"})
    Streams(hub).publish("S.a", "first")
    await_last(leaf, "copy", "first")
    leaf.stop()
    hub.kill_and_restart()
    if purged:
        Streams(hub).publish("S.a", *numbers(purged))
        Streams(hub).ok("STREAM.PURGE.S")
    leaf.start()
    Streams(hub).publish("S.a", "last")
    await_last(leaf, "copy", "last")
    wait_until(lambda: Streams(leaf).info("copy")["mirror"].get("dropped", 0) == purged, "the count is exact", 10)


@needs_repair
def test_full_buffer_counts_only_the_records_that_a_repaired_stream_has_removed(network):
    site = site_with_stream(network, settings={"buffer_bytes": "16KiB", "discard": "new"}, max_msgs=40)
    payloads = [f"{number:0600}" for number in range(100)]
    Streams(site).publish("store.a", *payloads[:40])
    repair(site)
    Streams(site).publish("store.a", *payloads[40:])
    hub = network.hub()
    await_site(Api(hub), state="online", seconds=20)
    missing = len(payloads) - len(await_last(hub, "sites", payloads[-1]))
    assert missing > 0
    for server in (hub, site):
        await_site(Api(server), dropped_records=missing, backlog_records=0, seconds=20)
