"""The history of the last seven days: its figures, its permissions and its memory (ADR 133)."""

import contextlib
import re
import statistics
import time

import pika
import pytest

from harness import mqtt
from harness.api import Api
from harness.ctl import Ctl
from harness.history import FREQUENT, total, values, wait_for_value
from harness.http_routes import populated_target
from harness.nats import RawClient
from harness.server import Server
from harness.servers import ADMIN_PASSWORD, start_server, start_with_admin
from harness.waiting import let_time_pass, wait_until


@pytest.fixture(scope="module")
def sampled(tmp_path_factory):
    with contextlib.closing(start_server(tmp_path_factory.mktemp("history"), more=FREQUENT)) as server:
        yield server


@pytest.fixture
def api(sampled):
    return Api(sampled)


def amqp_channel(server):
    return pika.BlockingConnection(pika.ConnectionParameters(*server.address("amqp"))).channel()


def history_bytes(server):
    return int(re.search(r'robust_memory_used_bytes{class="history"} (\d+)', server.http("/metrics")[1])[1])


def test_queue_history_has_its_rates_and_its_backlog(sampled, api, token):
    path, channel = f"queues/{token}/history", amqp_channel(sampled)
    with channel.connection:
        channel.confirm_delivery()
        channel.queue_declare(token)
        wait_for_value(api, path, "ready", 0)
        for _ in range(5):
            channel.basic_publish("", token, b"job")
        tags = [channel.basic_get(token)[0].delivery_tag for _ in range(3)]
        channel.basic_ack(tags[0])
        wait_for_value(api, path, "ready", 2)
        history = wait_until(lambda: total(found := api.get(path), "acked") and found, "the ack is sampled")
    assert [total(history, name) for name in ("published", "delivered", "acked")] == [5, 3, 1]
    assert (values(history, "ready")[0], values(history, "unacked")[-1]) == (0, 2)
    assert history["times_ms"] == sorted(set(history["times_ms"]))
    assert api.get(f"lag/history?kind=queue&name={token}")["series"][0]["name"] == "published_per_second"


def test_stream_and_consumer_histories_show_a_growing_lag(sampled, api, token, tmp_path):
    assert api.request("PUT", f"streams/{token}", {"filters": [f"{token}/#"]})[0] < 300
    with RawClient(sampled.address("nats")) as client:
        body = f'{{"stream_name":"{token}","config":{{"durable_name":"slow","ack_policy":"explicit"}}}}'
        client.send(f"PUB $JS.API.CONSUMER.CREATE.{token}.slow _INBOX.a {len(body)}\r\n{body}\r\n")
        consumer = f"lag/history?kind=consumer&name=slow&stream={token}&partition=0"
        wait_for_value(api, consumer, "lag", 0)
    wait_for_value(api, f"streams/{token}/history", "records", 0)
    with mqtt.Client(sampled.address("mqtt")) as client:
        for _ in range(4):
            client.publish(f"{token}/a", "x", 1)
    assert total(wait_for_value(api, f"streams/{token}/history", "records", 4), "appended") == 4
    assert values(wait_for_value(api, consumer, "lag", 4), "lag")[0] == 0

    ctl = Ctl(tmp_path, sampled)
    title, *_, last = ctl.run("history", "consumer", "consumer", "slow", "--stream", token).splitlines()
    assert title.split() == ["TIME", "CONSUMED/S", "LAG", "UNACKED", "MEMBERS"] and last.split()[-3] == "4"
    assert ctl.json("history", "stream", token)[-1]["records"] == 4


def test_stream_of_the_same_name_starts_a_new_history(api, token):
    path, spec = f"streams/{token}/history", {"filters": [f"{token}/#"]}
    api.request("PUT", f"streams/{token}", spec)
    api.request("POST", "messages", {"subject": f"{token}/a", "value": {"text": "x"}})
    wait_for_value(api, path, "records", 1)
    api.request("DELETE", f"streams/{token}")
    assert api.request("GET", path)[0] == 404
    api.request("PUT", f"streams/{token}", spec)
    assert set(values(wait_for_value(api, path, "records", 0), "records")) == {0}


def test_connection_node_and_server_histories_count_a_client(sampled, api, token):
    with mqtt.Client(sampled.address("mqtt"), client_id=token) as client:
        (connection,) = api.all(f"connections?match={token}")
        path, node = f"connections/{connection['id']}/history", f"nodes/{connection['node']}/history"
        wait_for_value(api, path, "received_bytes_per_second", 0)
        wait_for_value(api, node, "connections", 1)
        wait_for_value(api, "overview/history", "connections", 1, "mqtt")
        client.publish(token, "x" * 5000, 1)
        wait_until(lambda: total(api.get(path), "received_bytes") > 5000, "the bytes are sampled")
    wait_until(lambda: api.request("GET", path)[0] == 404, "the connection is closed")
    wait_until(lambda: total(api.get(node), "received_bytes") > 5000, "the node has the bytes")
    assert api.request("GET", "nodes/none/history")[0] == 404


def test_tenants_have_separate_histories(tmp_path):
    with contextlib.closing(start_with_admin(tmp_path, more=FREQUENT)) as server:
        admin, ada = Api(server, "admin", ADMIN_PASSWORD), Api(server, "ada", "passphrase")
        admin.request("PUT", "tenants/acme", {})
        admin.request("PUT", "users/ada", {"grants": ["allow all queue jobs"], "tenant": "acme"})
        admin.request("PUT", "users/ada/password", {"password": "passphrase"})
        admin.request("PUT", "queues/jobs", {})
        admin.request("POST", "messages", {"queue": "jobs", "value": {"text": "x"}})
        wait_for_value(admin, "queues/jobs/history", "ready", 1)
        assert ada.request("GET", "queues/jobs/history")[0] == 404
        ada.request("PUT", "queues/jobs", {})
        assert set(values(wait_for_value(ada, "queues/jobs/history", "ready", 0), "ready")) == {0}
        assert ada.request("GET", "overview/history")[0] == 403


def test_group_history_needs_the_permission_for_all_its_streams(tmp_path):
    with populated_target(tmp_path, FREQUENT) as target:
        path = "/api/v1/lag/history?kind=group&name=target"
        target.grant(["describe group **"])
        assert target.request("eve", "GET", path)[0] == 403
        target.grant(["describe group **", "describe stream target"])
        wait_for_value(Api(target.server, token=target.tokens["eve"]), path.removeprefix("/api/v1/"), "lag", 1)


def test_disabled_history_is_an_error_and_keeps_no_samples(tmp_path):
    with contextlib.closing(Server(tmp_path, more="[history]\nenabled = false\n")) as server:
        status, body = Api(server).request("GET", "overview/history")
        assert status == 409 and "history.enabled" in body["error"]["hint"]
        assert history_bytes(server) < 128, "only the mark of the start remains, in the log of alarms"


def test_resource_beyond_the_limit_gets_an_error_that_names_the_setting(tmp_path):
    with contextlib.closing(Server(tmp_path, more=FREQUENT + 'max_bytes = "1B"\n')) as server:
        api = Api(server)
        wait_for_value(api, "overview/history", "connections", 0)
        api.request("PUT", "queues/jobs", {})
        status, body = api.request("GET", "queues/jobs/history")
        assert status == 429 and "history.max_bytes" in body["error"]["hint"]


@pytest.mark.performance
def test_history_of_10000_busy_queues_takes_at_most_20_mb(tmp_path):
    """Each queue changes in each sample, for more than the 360 intervals that the history covers."""
    queues, interval = 10_000, 0.25
    more = f'[history]\ninterval = "{interval * 1000:.0f}ms"\n'
    with contextlib.closing(Server(tmp_path, more=more)) as server:
        channel = amqp_channel(server)
        channel.confirm_delivery()
        channel.exchange_declare("all", "fanout")
        for number in range(queues):
            channel.queue_declare(f"orders.region-{number}", arguments={"x-max-length": 1})
            channel.queue_bind(f"orders.region-{number}", "all")

        def publish(seconds):
            end = time.monotonic() + seconds
            while time.monotonic() < end:
                channel.basic_publish("all", "", b"x")
                let_time_pass(interval / 2, "each sample sees a new message")

        def usual_resident_bytes():
            """The messages alone make the memory vary by 7 MB, so one reading says little."""
            readings = []
            for _ in range(20):
                publish(interval)
                readings.append(server.anonymous_bytes())
            return statistics.median(readings)

        def covered_seconds():
            times = Api(server).get("queues/orders.region-9999/history")["times_ms"]
            return (times[-1] - times[0]) / 1000

        publish(2)
        resident, accounted = usual_resident_bytes(), history_bytes(server)
        publish(370 * interval)
        # The part that existed before the first reading counts with its accounted size.
        resident = usual_resident_bytes() - resident + accounted
        accounted = history_bytes(server)
        print(f"history of {queues} queues: {accounted / 1e6:.1f} MB accounted, {resident / 1e6:.1f} MB resident")
        assert covered_seconds() > 340 * interval
        assert max(accounted, resident) <= 20e6


@pytest.mark.parametrize("persists", [True, False])
def test_history_survives_a_restart_unless_that_is_turned_off(configured, persists):
    server = configured(f"{FREQUENT}persist = {str(persists).lower()}\n")
    api = Api(server)
    assert api.request("PUT", "queues/jobs", {})[0] == 200
    wait_for_value(api, "queues/jobs/history", "ready", 0)
    assert api.request("POST", "messages", {"queue": "jobs", "value": {"text": "x"}})[0] < 300
    wait_for_value(api, "queues/jobs/history", "ready", 1)
    wait_for_value(api, "overview/history", "delayed", 0)
    server.stop()
    stopped_ms = time.time() * 1000
    server.start()

    assert total(wait_for_value(api, "queues/jobs/history", "consumers", 0), "published") == int(persists)
    assert (wait_for_value(api, "overview/history", "delayed", 0)["times_ms"][0] < stopped_ms) == persists
    assert [mark["kind"] for mark in api.get("overview/marks")["marks"]].count("start") == 1 + persists
