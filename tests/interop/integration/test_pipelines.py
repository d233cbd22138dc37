"""Tests pipelines with real clients: results, dead letters, crashes, the admin API and robust-ctl."""

import json
import re
import time
from collections import defaultdict

import pytest
from confluent_kafka import Producer

from harness import mqtt
from harness.api import Api
from harness.ctl import Ctl
from harness.kafka import kcat
from harness.server import run_cli, shifted_clock
from harness.sync import Network
from harness.tasks import ADMIN, headers, payloads, records, send, set_up, stream, table, wait_for_status
from harness.waiting import wait_until

pytestmark = [pytest.mark.on_shards, pytest.mark.on_bucket]

ALERTS = {
    "name": "alerts",
    "from_": "in/+/temp",
    "filter": "value.temp > 90",
    "select": {"sensor": "tokens[1]", "temp": "value.temp"},
    "to": "out/{subject}",
}
SUMS = {
    "name": "sums",
    "from_": "in/#",
    "window": "1s",
    "time": "value.t",
    "time_unit": "ms",
    "aggregate": {"n": "count()", "sum": "sum(value.v)", "last": "last(value.v)"},
    "to": "out/sums",
}


def results(server, name="out"):
    return [json.loads(payload) for payload in payloads(server, name)]


def pause(server, name):
    """Pauses a pipeline. After a restart, a cluster can move it to another node, where its counters start at 0."""
    assert set_up(server).request("POST", f"pipelines/{name}/pause")[0] == 200
    wait_for_status(server, f"pipelines/{name}", login=ADMIN, state="paused")


def resume(server, name):
    wait_for_status(server, f"pipelines/{name}", login=ADMIN, state="paused")
    assert Api(server, **ADMIN).request("POST", f"pipelines/{name}/resume")[0] == 200


def test_filter_publishes_matches_and_dead_letters_without_a_declared_stream(configured):
    server = configured(table("pipeline", **ALERTS))
    with mqtt.Client(server.address("mqtt")) as client:
        client.subscribe("out/#", 1)
        client.subscribe("dead-letter/#", 1)
        for payload in ('{"temp": 20}', '{"temp": 95.5, "unit": "C"}', "oops"):
            client.publish("in/oven/temp", payload, 1)
        alert, letter = client.take(2)
    assert (alert.topic, json.loads(alert.payload)) == ("out/in/oven/temp", {"sensor": "oven", "temp": 95.5})
    assert (letter.topic, letter.payload) == ("dead-letter/pipeline/alerts", b"oops")
    properties = dict(letter.properties.UserProperty)
    assert properties["Robust-Error"].startswith("the payload is not JSON")
    assert properties["Robust-Error-Subject"] == "in/oven/temp"
    wait_for_status(server, "pipelines/alerts", received=3, sent=1, filtered=1, dead_lettered=1, backlog=0)
    assert 'robust_pipeline_dead_letters_total{name="alerts"} 1\n' in server.http("/metrics")[1]


def test_several_filters_select_each_message_once_and_in_order(configured):
    filters = ["a/+", "+/x", "$SYS/brokers/+/clients/+/connected"]
    rule = table("pipeline", name="p", from_=filters, text="tokens[0] + tokens[1]", to="out/all/texts")
    server = configured(rule)
    wait_for_status(server, "pipelines/p", state="running")
    with mqtt.Client(server.address("mqtt")) as client:
        wait_for_status(server, "pipelines/p", sent=1)
        client.subscribe("out/#", 1)
        for topic, qos in (("b/x", 0), ("b/other", 1), ("a/x", 0), ("a/y", 0)):
            client.publish(topic, "", qos)
        assert [message.payload for message in client.take(3)] == [b"bx", b"ax", b"ay"]
    wait_for_status(server, "pipelines/p", received=4, backlog=0)


def test_memory_budget_refuses_new_groups_and_keeps_the_others(configured):
    rule = table("pipeline", name="p", from_="in/#", group_by="payload", on_change="subject", text="''", to="out/all")
    server = configured('[memory]\nbudget = "64MiB"\n' + stream("in") + stream("out") + rule)
    # In a new cluster, the pipeline can have failed before the shards of its streams had leaders.
    failures = wait_for_status(server, "pipelines/p", state="running")["failures"]
    # These groups exceed the limit even if their checkpoint uses the budget of another node.
    send(server, [("in/a", f"{group:01000}") for group in range(13_000)])
    send(server, [("in/a", f"{0:01000}")])
    status = wait_for_status(server, "pipelines/p", seconds=60, filtered=1, failures=failures)
    assert status["sent"] > 4_000
    wait_until(lambda: wait_for_status(server, "pipelines/p")["dead_lettered"], "the last groups are refused")


def test_results_are_exact_across_kills(configured):
    pipelines = table("pipeline", **SUMS, idle_timeout="1h", dead_letter="out/dead")
    pipelines += table("pipeline", name="copy", from_="in/#", to="copy/all", filter="int(value.v) % 3 == 0")
    pipelines += table("pipeline", name="changes", from_="in/s0", to="changes/all", on_change="int(value.v) / 500")
    server = configured(stream("in") + stream("out") + stream("copy") + stream("changes") + pipelines)
    readings = [(f"in/s{v % 20}", {"t": v * 5, "v": v}) for v in range(6000)]
    for start in range(0, len(readings), 1000):
        send(server, [*readings[start : start + 500], ("in/bad", "?"), *readings[start + 500 : start + 1000]])
        server.kill_and_restart()
    # These records close the remaining windows.
    send(server, [(f"in/s{sensor}", {"t": 99_000, "v": 5999}) for sensor in range(20)])

    windows = defaultdict(list)
    for subject, reading in readings:
        windows[subject, reading["t"] // 1000 * 1000].append(reading["v"])
    expected = [(*key, len(values), sum(values), values[-1]) for key, values in windows.items()]
    wait_until(lambda: len(records(server, "out")) >= len(expected) + 6, "all windows are closed", 30)
    found = [json.loads(payload) for payload in payloads(server, "out") if payload != "?"]
    assert sorted(tuple(map(one.get, ("group", "start", "n", "sum", "last"))) for one in found) == sorted(expected)
    assert payloads(server, "out").count("?") == 6
    wait_until(lambda: len(records(server, "copy")) >= 2000, "all records are copied", 30)
    assert [one["v"] for one in results(server, "copy")] == list(range(0, 6000, 3))
    wait_until(lambda: len(records(server, "changes")) >= 12, "all changes are published")
    assert [one["v"] for one in results(server, "changes")] == list(range(0, 6000, 500))


def test_window_and_batch_close_when_the_input_is_idle(configured):
    pipeline = SUMS | {"window": "100ms", "idle_timeout": "300ms", "batch_size": 10, "batch_timeout": "200ms"}
    server = configured(stream("in") + stream("out") + table("pipeline", **pipeline, late="drop"))
    send(server, [("in/a", {"t": 10, "v": 1}), ("in/b", {"t": 20, "v": 2})])
    wait_until(lambda: sum(map(len, results(server))) == 2, "both windows are published")
    assert sorted(one["sum"] for batch in results(server) for one in batch) == [1, 2]
    send(server, [("in/a", {"t": 30, "v": 4})])
    wait_for_status(server, "pipelines/sums", dropped=1, dead_lettered=0)


def test_backlog_in_several_partitions_has_no_late_records(configured):
    pipeline = table("pipeline", name="p", from_="in", window="1s", aggregate={"n": "count()"}, to="out/n")
    server = configured(table("stream", name="in", partitions=3) + stream("out") + pipeline)
    pause(server, "p")
    producer = Producer({"bootstrap.servers": "{}:{}".format(*server.address("kafka"))})
    for number in range(3001):
        producer.produce("in", b"{}", partition=number % 3, timestamp=1_000_000 + number * 10)
    assert producer.flush(20) == 0
    server.kill_and_restart()
    resume(server, "p")
    wait_for_status(server, "pipelines/p", login=ADMIN, received=3001, dead_lettered=0)
    admin = Api(server, **ADMIN)
    wait_until(lambda: len(results(admin)) >= 30, "the windows are closed")
    assert [one["n"] for one in results(admin)][:30] == [100] * 30


def test_full_output_shows_backlog_and_loses_nothing(configured):
    output = stream("out", max_records=2, discard="new")
    server = configured(stream("in") + output + table("pipeline", name="p", from_="in/#", to="out/all"))
    send(server, [("in/a", 1), ("in/a", 2)])
    wait_for_status(server, "pipelines/p", sent=2)
    send(server, [("in/a", 3)])
    status = wait_for_status(server, "pipelines/p", state="retrying", backlog=1)
    assert "failed to store the output" in status["error"] and status["oldest_age_ms"] is not None
    assert Api(server).request("POST", "streams/out/purge", {})[0] == 200
    wait_until(lambda: results(server) == [3], "the pipeline continues")


def test_unstorable_results_become_dead_letters(configured):
    streams = stream("in") + stream("dead") + table("stream", name="out", filters=["out/+"], max_message_bytes=200)
    pipeline = table("pipeline", name="p", from_="in/#", group_by="value.to", to="out/{group}", dead_letter="dead/p")
    server = configured(streams + pipeline)
    # In a new cluster, the pipeline can have failed before the shards of its streams had leaders.
    failures = wait_for_status(server, "pipelines/p", state="running")["failures"]
    send(server, [("in/a", {"to": to, "pad": "x" * pad}) for to, pad in (("a", 300), ("b/c", 0), ("#", 0), ("d", 0))])
    wait_for_status(server, "pipelines/p", sent=1, dead_lettered=3, failures=failures)
    assert [one["to"] for one in results(server)] == ["d"]
    reasons = " ".join(headers(record)["Robust-Error"] for record in records(server, "dead"))
    assert all(part in reasons for part in ("size limit", "another stream", "invalid output subject"))


def test_records_removed_before_they_are_read_are_counted(configured):
    streams, pipeline = stream("in", max_records=2) + stream("out"), table("pipeline", **ALERTS)
    server = configured(streams + pipeline)
    wait_for_status(server, "pipelines/alerts", state="running")
    pause(server, "alerts")
    server.more = streams
    server.kill_and_restart()
    send(server, [("in/a/temp", {"temp": 99})] * 5)
    server.more = streams + pipeline
    server.kill_and_restart()
    resume(server, "alerts")
    wait_for_status(server, "pipelines/alerts", login=ADMIN, expired=3, sent=2)


def test_records_that_a_new_input_stream_has_removed_are_counted(configured):
    pipeline = table("pipeline", name="p", from_="in/#", to="out/all")
    server = configured(stream("in") + stream("out") + pipeline)
    send(server, [("in/a", 0)])
    wait_for_status(server, "pipelines/p", sent=1)
    pause(server, "p")
    server.more = ""
    server.kill_and_restart()
    assert Api(server, **ADMIN).request("DELETE", "streams/in")[0] == 204
    server.more = stream("in", max_records=2)
    server.kill_and_restart()
    send(server, [("in/a", 1)] * 5)
    server.more += pipeline
    server.kill_and_restart()
    resume(server, "p")
    wait_for_status(server, "pipelines/p", login=ADMIN, expired=3, sent=2)


def test_pipeline_continues_when_a_new_stream_captures_its_output(configured):
    server = configured(stream("in") + table("pipeline", name="p", from_="in/#", to="out/all"))
    send(server, [("in/a", 1)])
    wait_for_status(server, "pipelines/p", sent=1)
    assert Api(server).request("PUT", "streams/out", {"filters": ["out/#"]})[0] == 201
    send(server, [("in/a", 2)])
    wait_for_status(server, "pipelines/p", sent=2)
    assert kcat(server.address("kafka"), "-C", "-t", "out", "-e", "-q").split() == ["2"]


def test_ctl_lists_and_tests_pipelines(configured, tmp_path):
    server = configured(stream("in") + stream("out") + table("pipeline", **ALERTS))
    ctl = Ctl(tmp_path, server)
    ctl.run("setup", "--password-stdin", text="correct horse battery\n")
    assert re.search(r"alerts +(running|starting) +in/\+/temp", ctl.run("pipeline", "list"))
    result = json.loads(
        ctl.run("pipeline", "test", "alerts", "--subject", "in/a/temp", "-o", "json", text='{"temp":91}\n{"temp":1}\n')
    )
    assert ([one["payload"] for one in result["records"]], result["filtered"]) == (['{"sensor":"a","temp":91}'], 1)

    draft = tmp_path / "draft.toml"
    draft.write_text(table("pipeline", **SUMS))
    samples = "\n".join(json.dumps({"subject": "in/a", "payload": {"t": 5, "v": v}}) for v in (1, 2, "x"))
    output = ctl.run("pipeline", "test", "sums", "--config", draft, text=samples)
    assert '"sum":3' in output and "the result is not a finite number" in output
    assert ctl.json("pipeline", "show", "alerts")["received"] == 0

    admin, password = Api(server, "admin", "correct horse battery"), "another long password"
    assert admin.request("PUT", "users/viewer", {"grants": ["allow describe admin pipelines"]})[0] == 200
    assert admin.request("PUT", "users/viewer/password", {"password": password})[0] == 204
    viewer = Api(server, "viewer", password)
    assert viewer.request("GET", "pipelines")[0] == 200
    assert viewer.request("POST", "pipelines/alerts/test", {"records": []})[0] == 403
    assert viewer.request("GET", "connectors")[0] == viewer.request("POST", "connectors/x/pause")[0] == 403


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"filter": "temp > 1"}, "pipeline.filter: invalid CEL expression"),
        ({"filtr": "true"}, 'did you mean "filter"?'),
        ({"slide": "1s"}, "pipeline.slide: it has no effect without `window`"),
        ({"to": "in/x/temp"}, "the pipeline would read it again"),
    ],
)
def test_invalid_pipeline_is_reported_with_its_line(tmp_path, keys, message):
    config = tmp_path / "robust.toml"
    config.write_text(table("pipeline", **ALERTS | keys))
    done = run_cli("config", "check", "--config", config)
    assert done.returncode != 0 and message in done.stderr and re.search(r"robust\.toml:\d+", done.stderr)


@pytest.mark.performance
def test_factory_load_within_the_edge_budget(configured):
    """1,000 sensors send 10,000 messages per second, for five seconds."""
    streams = stream("in", durability="async", max_bytes="32MiB") + stream("out", durability="async")
    streams += table("stream", name="alert", durability="memory")
    averages = SUMS | {"aggregate": {"n": "count()", "mean": "mean(value.temp)"}, "idle_timeout": "1s"}
    pipelines = table("pipeline", **averages) + table("pipeline", **ALERTS | {"to": "alert"})
    # These are the settings of the edge profile.
    server = configured('[memory]\nbudget = "64MiB"\n' + streams + pipelines, workers=1)
    sent = []
    with mqtt.Client(server.address("mqtt")) as client, mqtt.RawClient(server.address("mqtt")) as sensors:
        sensors.connect()
        client.subscribe("alert")
        began = time.monotonic()
        for tick in range(500):
            time.sleep(max(0, began + tick / 100 - time.monotonic()))
            packets = []
            for sensor in range(tick % 10 * 100, tick % 10 * 100 + 100):
                payload = json.dumps({"t": tick * 10, "temp": 99 if sensor % 100 == 99 else 20})
                packets.append(mqtt.publish_packet(f"in/s{sensor}/temp", payload.encode()))
            sent.append(time.monotonic())
            sensors.send(b"".join(packets))
        latencies = [alert.timestamp - at for alert, at in zip(client.take(500), sent, strict=True)]
        seconds = time.monotonic() - began
    wait_for_status(server, "pipelines/sums", received=50_000, sent=5_000, dead_lettered=0)
    assert {one["n"] for one in results(server)} == {10}
    median, p99 = (1000 * sorted(latencies)[index] for index in (250, 495))
    rss = server.rss_bytes(peak=True) >> 20
    print(f"{50_000 / seconds:.0f} messages/s, alert p50 {median:.1f} ms, p99 {p99:.1f} ms, peak RSS {rss} MiB")
    assert seconds < 5.5 and median < 5 and rss < 64


def test_readings_are_aggregated_after_the_clock_of_a_site_steps_back(tmp_path):
    def counts(name, source, **keys):
        keys |= {"window": "100ms", "idle_timeout": "100ms", "aggregate": {"n": "count()"}}
        return stream(name) + table("pipeline", name=name, from_=source, to=f"{name}/n", **keys)

    def await_total(server, name, total):
        wait_until(
            lambda: sum(json.loads(text)["n"] for text in payloads(server, name)) == total,
            f"{name} has {total} readings",
        )

    def set_clock(offset):
        (tmp_path / "next").write_text(offset)
        (tmp_path / "next").replace(tmp_path / "clock")

    environment = shifted_clock("") | {"FAKETIME_TIMESTAMP_FILE": str(tmp_path / "clock"), "FAKETIME_NO_CACHE": "1"}
    del environment["FAKETIME"]
    with Network(tmp_path) as network:
        hub = network.hub(stream("sites") + counts("central", "sites/#"))
        site = network.site(
            more=counts("stamped", "store/#") + counts("measured", "store/#", time="value.t", time_unit="ms")
        )
        for total, (offset, restarts) in enumerate([("+0", True), ("-120", False), ("-240", True)], 1):
            if restarts:
                site.stop()
            set_clock(offset)
            if restarts:
                site.start(environment)
            # The device's clock stays right.
            send(site, [("store/temp", {"t": time.time() * 1000})])
            for server, name in [(site, "stamped"), (site, "measured"), (hub, "central")]:
                await_total(server, name, total)
        first, second, third = (json.loads(text)["start"] for text in payloads(site, "stamped"))
        assert first > second > third
