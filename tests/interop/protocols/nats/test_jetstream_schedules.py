"""Scheduled JetStream messages: runs, replacement, crashes and permissions."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from harness.api import Api
from harness.probes import init_admin, set_password
from harness.server import Server
from harness.waiting import wait_until
from test_jetstream import JetStream, code

pytestmark = pytest.mark.on_shards

PROTOCOL = "nats"


def schedule(pattern, target, **options):
    headers = {"Schedule": pattern, "Schedule-Target": target} | {f"Schedule-{k}": v for k, v in options.items()}
    return {f"Nats-{name}": value for name, value in headers.items()}


def at(seconds):
    return "@at " + (datetime.now(UTC) + timedelta(seconds=seconds)).isoformat()


def subjects(js, name):
    return js.state(name, subjects_filter=">").get("subjects", {})


def test_schedule_samples_its_source_and_keeps_only_the_last_run(server, token):
    js = JetStream(server)
    js.create(token, allow_msg_schedules=True, allow_msg_ttl=True, allow_direct=True)
    js.publish(f"{token}.sensor", b"21", {"Unit": "C", "Nats-Msg-Id": "reading"})
    options = {"Source": f"{token}.sensor", "Rollup": "sub", "TTL": "1m"}
    js.publish(f"{token}.timer", b"unused", schedule("* * * * * *", f"{token}.sample", **options))
    wait_until(lambda: js.state(token)["last_seq"] >= 4, "the schedule has run twice")
    wait_until(lambda: subjects(js, token)[f"{token}.sample"] == 1, "the earlier run is replaced")
    _, headers, payload = js.direct(token, last_by_subj=f"{token}.sample")
    assert (payload, headers["Unit"], headers["Nats-TTL"]) == (b"21", "C", "1m")
    assert headers["Nats-Scheduler"] == f"{token}.timer" and "Nats-Msg-Id" not in headers
    assert datetime.fromisoformat(headers["Nats-Schedule-Next"]) > datetime.fromisoformat(headers["Nats-Time-Stamp"])


def test_replaced_purged_and_stopped_schedules_do_not_run(server, token):
    js = JetStream(server)
    js.create(token, allow_msg_schedules=True)
    for name in ("replaced", "purged", "stopped"):
        js.publish(f"{token}.{name}", b"", schedule(at(1), f"{token}.never"))
    js.publish(f"{token}.replaced", b"", schedule(at(1.2), f"{token}.done"))
    js.ok(f"STREAM.PURGE.{token}", {"filter": f"{token}.purged"})
    js.publish(f"{token}.stop", b"", {"Nats-Schedule-Next": "purge", "Nats-Scheduler": f"{token}.stopped"})
    wait_until(lambda: f"{token}.done" in subjects(js, token), "the last schedule has run")
    assert subjects(js, token) == {f"{token}.stop": 1, f"{token}.done": 1}


@pytest.mark.one_shard("a spread stream cannot allow schedules later")
def test_invalid_schedule_is_rejected(server, token):
    js = JetStream(server)
    js.create(token)
    subject, target = f"{token}.timer", f"{token}.out"
    assert code(js.publish(subject, b"", schedule("@every 1s", target))) == 10188
    assert "error" not in js.update(token, allow_msg_schedules=True)
    cases = [
        (10189, schedule("61 * * * * *", target)),
        (10190, schedule("@hourly", f"other{token}")),
        (10166, schedule("@hourly", target, TTL="5s")),
        (10203, schedule("@hourly", target, Source=f"other{token}")),
    ]
    assert [code(js.publish(subject, b"", headers)) for _, headers in cases] == [error for error, _ in cases]
    assert js.span(token)[0] == 0
    assert code(js.update(token, allow_msg_schedules=False)) == 10052


def test_schedule_runs_once_across_crashes(own_server):
    js = JetStream(own_server)
    js.create("s", allow_msg_schedules=True)
    js.publish("s.once", b"", schedule(at(0.5), "s.first"))
    js.publish("s.daily", b"", schedule("@every 24h", "s.never"))
    own_server.kill_and_restart()
    js = JetStream(own_server)
    wait_until(lambda: "s.first" in subjects(js, "s"), "the schedule runs after the restart")
    js.publish("s.once-more", b"", schedule(at(0.5), "s.second"))
    own_server.kill_and_restart()
    js = JetStream(own_server)
    wait_until(lambda: "s.second" in subjects(js, "s"), "the second schedule runs after the restart")
    assert subjects(js, "s") == {"s.daily": 1, "s.first": 1, "s.second": 1}


def test_schedule_needs_the_grants_for_its_target_and_source(tmp_path):
    password = init_admin(tmp_path)
    server = Server(tmp_path)
    try:
        admin = JetStream(server, **{"user": "admin", "pass": password})
        admin.create("s", allow_msg_schedules=True)
        grants = ["allow publish,consume subject s/ada/**"]
        assert Api(server, "admin", password).request("PUT", "users/ada", {"grants": grants})[0] < 300
        set_password(server, password, "ada", "ada-secret")
        ada = JetStream(server, **{"user": "ada", "pass": "ada-secret"})
        for headers in [
            schedule("@hourly", "s.secret"),
            schedule("@hourly", "s.ada.out", Source="s.secret"),
            {"Nats-Schedule-Next": "purge", "Nats-Scheduler": "s.secret"},
        ]:
            ada.send("s.ada.timer", b"", headers)
            assert b"Permissions Violation" in ada.raw.next_line()
        assert ada.publish("s.ada.timer", b"", schedule("@hourly", "s.ada.out", Source="s.ada.in"))["seq"] == 1
    finally:
        server.close()


def test_schedule_headers_of_other_protocols_have_no_effect(server, token):
    js = JetStream(server)
    js.create(token, allow_msg_schedules=True)
    headers = [{"name": k, "value": {"text": v}} for k, v in schedule(at(0), f"{token}.never").items()]
    message = {"subject": f"{token}/http", "value": {"text": "x"}, "headers": headers}
    status, body = Api(server).request("POST", "messages", message)
    assert status < 300, json.dumps(body)
    js.publish(f"{token}.timer", b"", schedule(at(0.2), f"{token}.done"))
    wait_until(lambda: f"{token}.done" in subjects(js, token), "the valid schedule has run")
    assert subjects(js, token) == {f"{token}.http": 1, f"{token}.done": 1}


def test_schedule_runs_in_the_stream_that_it_has_filled(server, token):
    js = JetStream(server)
    js.create(token, allow_msg_schedules=True, max_msgs=1, discard="new")
    js.publish(f"{token}.timer", b"", schedule(at(0.2), f"{token}.due"))
    wait_until(lambda: subjects(js, token) == {f"{token}.due": 1}, "the run has replaced its schedule")
