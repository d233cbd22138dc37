"""Edge sync, mirrors and sources with restored and cloned servers, lost records, wrong clocks and several streams."""

import base64
import os
import shutil
import time

import pytest
from test_jetstream_sources import Streams
from test_sync import await_error, await_site, numbers

from harness.api import Api
from harness.server import shifted_clock
from harness.sync import Network
from harness.waiting import wait_until

EXTERNAL = {"external": {"api": "$JS.hub.API"}}


@pytest.fixture
def network(tmp_path):
    with Network(tmp_path) as network:
        yield network


def await_alarm(server, kind):
    wait_until(lambda: f'robust_alarm{{alarm="{kind}"}} 1' in server.http("/metrics")[1], f"{kind} is raised", 30)


def test_two_live_sites_with_one_name_raise_an_alarm_and_lose_nothing(network):
    original = network.site()
    Streams(original).publish("store.a", "shared")
    original.stop()
    shutil.copytree(original.data, network.home("clone") / "data")
    original.start()
    Streams(original).publish("store.a", *numbers(5))
    Streams(network.site(home="clone")).publish("store.a", *numbers(5, 10))
    hub = network.hub()
    await_site(Api(hub), uploaded_records=11, dropped_records=0, seconds=30)
    await_alarm(hub, "duplicate_site")
    assert sorted(message["data"] for message in Streams(hub).messages("sites")) == [*numbers(10), "shared"]


@pytest.mark.parametrize("discard", ["old", "new"])
def test_offline_site_raises_an_alarm_and_the_hub_counts_all_drops(network, discard):
    stream = '[[stream]]\nname = "own"\nfilters = ["store/#"]\nmax_bytes = "16KiB"\n'
    site = network.site(buffer_bytes="16KiB", discard=discard, more=stream)
    js = Streams(site)
    js.publish("store.a", "first")
    js.await_payloads("sync-up", ["first"])
    js.publish("store.a", *(f"{number:01000}" for number in range(58)), "last")
    await_alarm(site, "sync_drops")
    assert Api(site).get("sites/s1")["dropped_records"] > 0
    site.kill_and_restart()
    hub = network.hub()
    js = Streams(hub)
    wait_until(lambda: "last" in [message["data"] for message in js.messages("sites")], "the upload ends", 30)
    for server in (hub, site):
        await_site(Api(server), dropped_records=60 - js.count("sites"))
    await_alarm(hub, "sync_drops")


def test_mirror_counts_what_nats_server_has_removed(network):
    hub, leaf = Streams(network.nats_hub()), Streams(network.leaf())
    hub.stream("S", messages=1, max_msgs=2)
    leaf.add("S", mirror={"name": "S"} | EXTERNAL)
    leaf.await_payloads("S", ["0"])
    network.uplink.interrupt()
    hub.publish("S.a", *numbers(1, 8))
    network.uplink.restore()
    leaf.await_payloads("S", ["0", "6", "7"])
    assert leaf.info("S")["mirror"]["dropped"] == 5


@pytest.mark.parametrize("limit", [{"max_msgs": 100}, {"max_msgs_per_subject": 1}], ids=["size", "subject"])
def test_removed_records_of_other_subjects_are_no_drops(network, limit):
    js = Streams(network.hub())
    js.stream("S", messages=1, **limit)
    js.add("copy", mirror={"name": "S", "filter_subject": "S.a"})
    site = network.site(down=["S/a"])
    copies = [(js, "copy"), (Streams(site), "sync-down")]
    for server, name in copies:
        server.await_payloads(name, ["0"])
    js.publish("S.other", *numbers(300))
    js.publish("S.a", "1")
    for server, name in copies:
        server.await_payloads(name, ["0", "1"])
    assert "dropped" not in js.info("copy")["mirror"]
    await_site(Api(site), dropped_records=0)


def test_hub_keeps_kinds_of_records_in_different_streams(network):
    network.uplink.interrupt()
    hub, site = network.hub(), network.site()
    js, till = Streams(hub), Streams(site)
    js.add("sales", subjects=["sites.*.store.sales"])
    # This stream has the checkpoint, so it is written last. It rejects its part after the others are stored.
    logs = {"subjects": ["sites.*.store.logs"], "discard": "new"}
    js.add("sites", max_msgs=1, **logs)
    for number in numbers(3):
        for kind in ("sales", "logs", "other"):
            till.publish(f"store.{kind}", number)
    network.uplink.restore()
    js.await_payloads("sales", numbers(3))
    await_error(Api(hub))
    till.publish("store.sales", "3")
    assert "error" not in js.update("sites", **logs)
    await_site(Api(hub), uploaded_records=10, dropped_records=0)
    js.await_payloads("sales", numbers(4))
    js.await_payloads("sites", numbers(3))
    assert Api(hub).get("streams/_default")["records"] == 3


def test_stream_for_one_kind_does_not_stop_the_uploads(network):
    hub = network.hub('[[stream]]\nname = "sales"\nfilters = ["sites/+/store/sales"]\n')
    till = Streams(network.site())
    till.publish("store.other", "other")
    till.publish("store.sales", "sale")
    await_site(Api(hub), uploaded_records=2)
    Streams(hub).await_payloads("sales", ["sale"])


def test_clock_of_one_site_does_not_change_reads_by_time(network):
    hub, site = network.hub(), network.site()
    site.stop()
    site.start(shifted_clock("+2d"))
    Streams(site).publish("store.a", "ahead")
    js = Streams(hub)
    js.await_payloads("sites", ["ahead"])
    assert "Sync-Timestamp" in js.messages("sites")[0]["hdrs"]
    later = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 60))
    assert js.put("sites", deliver_policy="by_start_time", opt_start_time=later)["num_pending"] == 0


@pytest.mark.performance
def test_backlog_of_a_gigabyte_drains_within_the_memory_of_the_edge_profile(network):
    site, windows, window, size = network.site(buffer_bytes="2GiB"), 1_000, 100, 10_000
    site.stop()
    site.workers, site.arguments = 1, ("--profile", "edge")
    site.start()
    js = Streams(site)
    for _ in range(windows):
        payloads = [base64.b64encode(os.urandom(size * 3 // 4)) for _ in range(window)]
        js.raw.send(b"".join(b"PUB store.a %d\r\n%s\r\n" % (size, payload) for payload in payloads[1:]))
        js.publish("store.a", payloads[0].decode())
    await_site(Api(network.hub()), uploaded_records=windows * window, seconds=600)
    assert site.rss_bytes(peak=True) < 64 << 20
