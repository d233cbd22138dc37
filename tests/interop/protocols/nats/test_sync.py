"""Edge synchronization between sites and a hub, and mirrors and sources across a leaf node link."""

import secrets
import time

import pytest
from test_jetstream_sources import Streams

from harness import amqp, kafka, mqtt
from harness.api import Api
from harness.ctl import Ctl
from harness.probes import init_admin, set_password
from harness.server import run_cli
from harness.sync import Network
from harness.waiting import wait_until


def await_site(api, name="s1", seconds=10, **expected):
    """Waits until a site has the expected fields, and returns it."""

    def matching():
        status, site = api.request("GET", f"sites/{name}")
        return site if status == 200 and site | expected == site else None

    return wait_until(matching, f"site {name} has {expected}", seconds)


def await_error(api, name="s1"):
    return wait_until(lambda: api.get(f"sites/{name}")["error"], f"site {name} reports an error")


def numbers(*bounds):
    return [str(number) for number in range(*bounds)]


def test_records_reach_every_protocol_of_the_hub(tmp_path):
    with Network(tmp_path) as network:
        hub, site = network.hub(), network.site()
        with mqtt.Client(hub.address("mqtt")) as reader, mqtt.Client(site.address("mqtt")) as till:
            reader.subscribe("#", 1)
            channel = amqp.connect(hub.address("amqp")).channel()
            channel.queue_declare("sales")
            channel.queue_bind("sales", "amq.topic", "sites.#")
            till.publish("local/only", b"stays", 1)
            till.publish("store/pos", b"sale", 1, ContentType="text/plain", UserProperty=("till", "7"))
            message = reader.next()
            assert (message.topic, message.payload) == ("sites/s1/store/pos", b"sale")
            assert (message.properties.ContentType, message.properties.UserProperty) == ("text/plain", [("till", "7")])
            assert amqp.Consumer(channel, "sales").next()[-1] == b"sale"
        assert kafka.kcat(hub.address("kafka"), "-C", "-t", "sites", "-o", "beginning", "-e", "-q") == "sale\n"
        (original,), (copy,) = Streams(site).messages("sync-up"), Streams(hub).messages("sites")
        assert (copy["subject"], copy["time"]) == ("sites.s1.store.pos", original["time"])
        (listed,) = Ctl(tmp_path, hub).json("site", "list")
        assert (listed["name"], listed["uploaded_records"], listed["installations"]) == ("s1", 1, 1)
        await_site(Api(hub), state="online")
        assert 'robust_sync_sites{state="online"} 1\n' in hub.http("/metrics")[1]


@pytest.mark.core
def test_backlog_arrives_once_after_an_outage_and_restarts(tmp_path):
    with Network(tmp_path) as network:
        hub, site = network.hub(), network.site()
        Streams(site).publish("store.a", *numbers(3))
        await_site(Api(site), uploaded_records=3)
        network.uplink.interrupt()
        await_site(Api(hub), state="offline")
        Streams(site).publish("store.a", *numbers(3, 50))
        assert await_site(Api(site), state="offline", backlog_records=47)["oldest_unsent_ms"]
        site.kill_and_restart()
        hub.kill_and_restart()
        network.uplink.restore()
        Streams(hub).await_payloads("sites", numbers(50))
        await_site(Api(site), state="online", backlog_records=0, dropped_records=0, oldest_unsent_ms=None)


def test_reinstalled_site_is_recognized_and_can_be_deleted(tmp_path):
    with Network(tmp_path) as network:
        password = init_admin(network.home("hub"))
        hub, site = network.hub(), network.site(user="admin", password=password)
        api = Api(hub, "admin", password)
        Streams(site).publish("store.a", "0", "1")
        await_site(api, uploaded_records=2, state="online")
        assert api.request("DELETE", "sites/s1")[0] == 409
        site.stop()
        site = network.site(home="reinstalled", user="admin", password=password)
        Streams(site).publish("store.a", "new")
        Streams(hub, **{"user": "admin", "pass": password}).await_payloads("sites", ["0", "1", "new"])
        site.stop()
        await_site(api, installations=2, state="offline")
        assert api.request("DELETE", "sites/s1")[0] == 204
        hub.kill_and_restart()
        assert api.all("sites") == []


def test_full_buffer_reports_the_dropped_range(tmp_path):
    with Network(tmp_path) as network:
        network.uplink.interrupt()
        hub, site = network.hub(), network.site(buffer_bytes="16KiB")
        js = Streams(site)
        js.publish("store.a", *(f"{number:01000}" for number in range(100)))
        kept = js.count("sync-up")
        network.uplink.restore()
        found = await_site(Api(hub), uploaded_records=kept, dropped_records=100 - kept)
        assert found["dropped"] == [{"first": 0, "last": 99 - kept}]
        assert [int(message["data"]) for message in Streams(hub).messages("sites")] == list(range(100 - kept, 100))


def test_full_buffer_rejects_until_it_is_uploaded(tmp_path):
    with Network(tmp_path) as network:
        network.uplink.interrupt()
        hub, site = network.hub(), network.site(buffer_bytes="16KiB", discard="new")
        js = Streams(site)
        accepted = sum("error" not in js.request("store.a", b"x" * 1000) for _ in range(30))
        assert 0 < accepted < 30
        network.uplink.restore()
        wait_until(lambda: "error" not in js.request("store.a", b"x" * 1000), "the buffer has room")
        await_site(Api(hub), uploaded_records=accepted + 1, dropped_records=0)


def test_live_records_overtake_a_marked_backlog(tmp_path):
    with Network(tmp_path) as network:
        network.uplink.interrupt()
        hub, site = network.hub(), network.site(live_first=True, bandwidth="64KiB")
        js, backlog = Streams(site), [secrets.token_urlsafe(1500) for _ in range(100)]
        js.publish("store.a", *backlog)
        network.uplink.restore()
        wait_until(lambda: any(found["uploaded_records"] for found in Api(hub).all("sites")), "the upload starts")
        js.publish("store.a", "live 1", "live 2")
        await_site(Api(hub), uploaded_records=102, seconds=30)
        messages = Streams(hub).messages("sites")
        assert [m["data"] for m in messages if "Sync-Backlog: true" in m["hdrs"]] == backlog
        assert [m["data"] for m in messages if "Sync-Backlog" not in m["hdrs"]] == ["live 1", "live 2"]
        assert messages[-1]["data"] == backlog[-1]


def test_site_uploads_only_within_its_schedule(tmp_path):
    def window(start, end):
        return "-".join(time.strftime("%H:%M", time.gmtime(time.time() + 3600 * hours)) for hours in (start, end))

    with Network(tmp_path) as network:
        hub, site = network.hub(), network.site(schedule=[window(2, 3)])
        Streams(site).publish("store.a", "waits")
        await_site(Api(site), state="paused", backlog_records=1)
        await_site(Api(hub), state="paused", uploaded_records=0)
        site.stop()
        network.site(schedule=[window(2, 3), window(-1, 1)])
        Streams(hub).await_payloads("sites", ["waits"])


def test_subjects_come_down_once_after_an_outage(tmp_path):
    with Network(tmp_path) as network:
        hub, site = network.hub(), network.site(down=["prices/#"], shared=["ask.*"])
        assert "no stream captures" in await_error(Api(site))
        js = Streams(hub)
        js.stream("prices")
        with mqtt.Client(site.address("mqtt")) as shelf:
            shelf.subscribe("prices/#", 1)
            js.publish("prices.tea", "1")
            assert shelf.next().payload == b"1"
            network.uplink.interrupt()
            js.publish("prices.tea", "2", "3")
            network.uplink.restore()
            assert [message.payload for message in shelf.take(2)] == [b"2", b"3"]
        site.kill_and_restart()
        js.publish("prices.tea", "4")
        Streams(site).await_payloads("sync-down", ["1", "2", "3", "4"])


def test_record_above_the_limit_of_the_hub_is_reported(tmp_path):
    with Network(tmp_path) as network:
        hub, site = network.hub('[limits]\nmax_message_bytes = "32KiB"\n'), network.site()
        Streams(site).publish("store.a", "small", "x" * 40_000, "last")
        Streams(hub).await_payloads("sites", ["small", "last"])
        await_site(Api(hub), dropped=[{"first": 1, "last": 1}])


def test_site_cannot_write_as_another_or_read_without_a_grant(tmp_path):
    with Network(tmp_path) as network:
        password = init_admin(network.home("hub"))
        hub = network.hub()
        api, js = Api(hub, "admin", password), Streams(hub, **{"user": "admin", "pass": password})
        assert api.request("PUT", "users/s1", {"grants": ["allow publish subject sites/${user}/**"]})[0] < 300
        set_password(hub, password, "s1", "s1-secret")
        js.stream("secret", messages=1)
        forger = network.site("s2", user="s1", password="s1-secret")
        Streams(forger).publish("store.a", "forged")
        assert "permission denied" in await_error(Api(forger), "s2")
        site = network.site("s1", password="s1-secret", down=["secret.>"])
        Streams(site).publish("store.a", "own")
        js.await_payloads("sites", ["own"])
        assert "permission denied" in await_error(Api(site))
        assert Streams(site).count("sync-down") == 0
        assert [found["name"] for found in api.all("sites")] == ["s1"]


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        (["site=a"], "sync.site"),
        (["hub=nats-leaf://h", "site=a.b"], "sync.site"),
        (["hub=nats-leaf://h", "site=a", "up=a/#", "down=a/b"], "sync.down"),
        (["hub=nats-leaf://h", "site=a", "schedule=night"], "sync.schedule"),
    ],
)
def test_invalid_settings_are_rejected(tmp_path, settings, key):
    result = run_cli("start", *(f"--set=sync.{setting}" for setting in settings), cwd=tmp_path)
    assert result.returncode and key in result.stderr


@pytest.mark.parametrize("origin", ["hub", "nats_hub"])
def test_mirror_and_sources_read_across_a_link(tmp_path, origin):
    with Network(tmp_path) as network:
        hub, leaf = Streams(getattr(network, origin)()), Streams(network.leaf())
        hub.stream("S", messages=2)
        hub.stream("Q", messages=2, retention="workqueue")
        external = {"external": {"api": "$JS.hub.API"}}
        leaf.add("S", mirror={"name": "S"} | external)
        leaf.add("jobs", sources=[{"name": "Q"} | external])
        leaf.await_payloads("S", ["0", "1"])
        assert [m["time"][:19] for m in leaf.messages("S")] == [m["time"][:19] for m in hub.messages("S")]
        leaf.await_payloads("jobs", ["0", "1"])
        network.uplink.interrupt()
        wait_until(lambda: "error" in leaf.info("S")["mirror"], "the mirror reports the outage")
        hub.publish("S.b", "2")
        hub.publish("Q.b", "2")
        network.uplink.restore()
        leaf.await_payloads("S", ["0", "1", "2"])
        leaf.await_payloads("jobs", ["0", "1", "2"])
        assert [(m["seq"], m["subject"]) for m in leaf.messages("S")] == [(1, "S.a"), (2, "S.a"), (3, "S.b")]
        wait_until(lambda: hub.count("Q") == 0, "the work queue is acknowledged")


@pytest.mark.parametrize("origin", ["leaf", "nats_leaf"])
def test_hub_sources_a_stream_that_starts_again(tmp_path, origin):
    with Network(tmp_path) as network:
        hub, edge = Streams(network.hub()), Streams(getattr(network, origin)())
        edge.stream("EDGE", messages=3)
        hub.add("ALL", sources=[{"name": "EDGE", "external": {"api": "$JS.leaf.API"}}])
        hub.await_payloads("ALL", ["0", "1", "2"])
        network.uplink.interrupt()
        edge.ok("STREAM.DELETE.EDGE")
        edge.stream("EDGE")
        edge.publish("EDGE.a", "a", "b", "c", "d")
        network.uplink.restore()
        hub.await_payloads("ALL", ["0", "1", "2", "a", "b", "c", "d"])
