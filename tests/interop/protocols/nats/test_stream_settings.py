"""The admin API, the configuration, robust-ctl, the console and JetStream have one model of a stream."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from harness import mqtt
from harness.api import Api
from harness.ctl import Ctl
from harness.server import Server, run_cli
from harness.waiting import wait_until
from test_jetstream import JetStream
from test_jetstream_consumers import Wire

pytestmark = pytest.mark.core

PROTOCOL = "nats"
CONSOLE_FIELDS = Path(__file__).parents[4] / "console/src/i18n/streamSettings.en.ts"


def settings_of(server, stream):
    return Api(server).get(f"streams/{stream}")["settings"]


def test_api_configuration_cli_and_console_have_the_same_settings(robustmq, tmp_path):
    fields = set(settings_of(robustmq, "_default"))
    keys = {field.removesuffix("_ms") for field in fields}

    file = tmp_path / "robust.toml"
    file.write_text('[[stream]]\nname = "s"\n')
    table = run_cli("config", "show", "--config", file).stdout.split("[[stream]]")[1]
    assert set(re.findall(r"^(\w+) = ", table, re.M)) == keys | {"name", "filters", "partitions", "durability"}

    for command in ("create", "alter"):
        flags = re.findall(r"^ +--([a-z-]+)", Ctl(tmp_path, robustmq).run("stream", command, "--help"), re.M)
        assert keys <= {flag.replace("-", "_") for flag in flags}

    assert set(re.findall(r"^  (\w+): \{", CONSOLE_FIELDS.read_text(), re.M)) == fields


def test_configuration_and_cli_read_each_kind_of_value_alike(configured, tmp_path):
    plain = {"retention_policy": "work_queue", "max_consumers": 3, "deny_purge": True, "republish_destination": "to.>"}
    written = plain | {"dedup_window": "5s", "max_bytes": "1MiB"}
    lines = "".join(f"{key} = {json.dumps(value)}\n" for key, value in written.items())
    server = configured(f'[[stream]]\nname = "file"\n{lines}')
    flags = [f"--{key.replace('_', '-')}" + ("" if value is True else f"={value}") for key, value in written.items()]
    Ctl(tmp_path, server).run("stream", "create", "flags", *flags)

    expected = plain | {"dedup_window_ms": 5_000, "max_bytes": 1 << 20}
    assert expected.items() <= settings_of(server, "file").items()
    assert settings_of(server, "flags") == settings_of(server, "file")


def test_configured_settings_apply_at_each_start_unless_they_are_permanent(configured):
    server = configured('[[stream]]\nname = "s"\nretention_policy = "interest"\nmax_records = 5\n')
    original = settings_of(server, "s")
    assert Api(server).request("PATCH", "streams/s", {"retention_policy": "limits", "allow_direct": True})[0] == 200
    server.kill_and_restart()
    assert settings_of(server, "s") == original

    assert Api(server).request("PATCH", "streams/s", {"deny_purge": True, "max_records": 9})[0] == 200
    server.kill_and_restart()
    assert settings_of(server, "s") == original | {"deny_purge": True}


def test_change_of_a_configured_stream_warns_that_the_next_start_undoes_it(configured, tmp_path):
    server = configured('[[stream]]\nname = "file"\nmax_records = 5\n')
    ctl = Ctl(tmp_path, server)
    ctl.run("stream", "create", "other", "--max-records", "5")

    for name, is_configured in (("file", True), ("other", False)):
        command = ctl.command(["stream", "alter", name, "--max-records", "9"])
        altered = subprocess.run(command, env=ctl.environment(), capture_output=True, text=True, check=True)
        assert ("the next start applies its settings again" in altered.stderr) == is_configured


def test_api_and_jetstream_see_the_changes_of_each_other(robustmq, token):
    js = JetStream(robustmq)
    created = js.create(token, retention="workqueue", description="kept")["config"]
    assert settings_of(robustmq, token)["retention_policy"] == "work_queue"

    api = Api(robustmq)
    assert api.request("PATCH", f"streams/{token}", {"retention_policy": "limits"})[0] >= 400
    assert api.request("PATCH", f"streams/{token}", {"deny_purge": True})[0] == 200
    assert js.ok(f"STREAM.INFO.{token}")["config"] == created | {"deny_purge": True}


def test_interest_stream_waits_for_a_consumer_and_a_durable_session(robustmq, token):
    body = {"filters": [f"{token}/+"], "partitions": 1, "settings": {"retention_policy": "interest"}}
    assert Api(robustmq).request("PUT", f"streams/{token}", body)[0] == 201
    assert JetStream(robustmq).update(token, max_msgs=9)["config"]["retention"] == "interest"
    session = {"client_id": token, "clean": False, "expiry": 600}
    with mqtt.Client(robustmq.address("mqtt"), **session) as device:
        device.subscribe(f"{token}/+", qos=1)

    wire = Wire(robustmq)
    for payload in (b"first", b"second"):
        wire.request(f"{token}.a", payload)
    wire.put(token)
    wire.pull(token, batch=1)
    wire.request(wire.next()[2], b"+ACK")
    assert wire.count(token) == 2

    with mqtt.Client(robustmq.address("mqtt"), **session) as device:
        assert [message.payload for message in device.take(2)] == [b"first", b"second"]
        wait_until(lambda: wire.count(token) == 1, "the record that both have acknowledged is removed")


def test_shared_subscription_does_not_release_records(configured):
    server = configured('[[stream]]\nname = "s"\nfilters = ["s/+"]\npartitions = 1\nretention_policy = "interest"\n')
    js = JetStream(server)
    with mqtt.Client(server.address("mqtt"), client_id="member", clean=False, expiry=600) as member:
        member.subscribe("$share/g/s/shared", qos=1)
        member.subscribe("s/own", qos=1)
        js.publish("s.shared", b"stays")
        js.publish("s.own", b"leaves")
        member.take(2)
        wait_until(lambda: js.span("s") == (1, 1, 2), "only the record of the share remains")


def test_jetstream_cannot_transform_subjects_that_wait_for_readers(configured):
    server = configured('[[stream]]\nname = "s"\npartitions = 1\nretention_policy = "interest"\n')
    reply = JetStream(server).update("s", subject_transform={"src": "s", "dest": "t"})
    assert "requires discard_unread" in reply["error"]["description"]


def test_maximum_age_cannot_fall_below_the_deduplication_window(robustmq, token):
    JetStream(robustmq).create(token)
    api = Api(robustmq)
    assert api.request("PATCH", f"streams/{token}", {"max_age_ms": 60_000})[0] == 400
    assert api.request("PATCH", f"streams/{token}", {"max_age_ms": 60_000, "dedup_window_ms": 60_000})[0] == 200


def test_options_of_jetstream_stay_until_the_configuration_changes(configured):
    options = 'retention_policy = "interest"\nrepublish_destination = "to.>"\n'
    server = configured(f'[[stream]]\nname = "s"\npartitions = 1\n{options}')
    assert "error" not in JetStream(server).update("s", allow_direct=True, allow_msg_ttl=True)
    server.kill_and_restart()
    assert settings_of(server, "s")["allow_direct"]

    server.more = server.more.replace(options, "")
    server.kill_and_restart()
    expected = {"retention_policy": "limits", "republish_destination": None, "message_ttl": "remove"}
    assert expected.items() <= settings_of(server, "s").items()
    assert "allow_direct: true -> false" in server.log()
    assert "cannot get these configured settings: message_ttl" in server.log()


def test_pipeline_runs_only_while_its_stream_has_limits_retention(configured):
    stream = '[[stream]]\nname = "s"\npartitions = 1\n'
    server = configured(f'{stream}[[pipeline]]\nname = "p"\nfrom = "s"\nto = "out"\n')
    api = Api(server)
    wait_until(lambda: api.get("pipelines/p")["state"] == "running", "the pipeline runs")

    assert api.request("PATCH", "streams/s", {"retention_policy": "interest"})[0] == 200
    JetStream(server).publish("s", b"{}")
    wait_until(lambda: "limits retention" in str(api.get("pipelines/p")["error"]), "the pipeline stops")


@pytest.mark.parametrize(
    ("field", "settings"),
    [
        ("republish_destination", {"republish_destination": ">"}),
        ("republish_source", {"republish_source": "slash/#", "republish_destination": "to"}),
        ("transform_source", {"transform_source": "slash/#", "transform_destination": "to"}),
        ("transform_destination", {"transform_destination": "to.>", "retention_policy": "interest"}),
        ("allow_schedules", {"allow_schedules": True, "allow_rollup": True}),
        ("dedup_window_ms", {"dedup_window_ms": 2_000, "max_age_ms": 1_000}),
    ],
)
def test_setting_that_cannot_work_is_refused(robustmq, token, field, settings):
    status, body = Api(robustmq).request("PUT", f"streams/{token}", {"partitions": 2, "settings": settings})
    assert status == 400 and field in str(body)


@pytest.mark.parametrize("protection", ["deny_delete", "deny_purge"])
def test_protected_stream_cannot_change_to_interest(robustmq, token, protection):
    api = Api(robustmq)
    assert api.request("PUT", f"streams/{token}", {"settings": {protection: True}})[0] == 201
    status, body = api.request("PATCH", f"streams/{token}", {"retention_policy": "interest"})
    assert status == 400 and protection in str(body)


def test_view_has_the_retention_of_its_stream(robustmq, tmp_path):
    ctl = Ctl(tmp_path, robustmq)
    ctl.run("stream", "create", "ovens", "--filter", "ovens/#", "--max-age", "1h")
    ctl.run("stream", "create-view", "oven-heat", "--filter", "ovens/+/heat")
    assert settings_of(robustmq, "oven-heat")["max_age_ms"] == 3_600_000


def test_configured_stream_without_a_limit_is_logged(tmp_path):
    server = Server(tmp_path, more='[[stream]]\nname = "all"\n[[stream]]\nname = "week"\nmax_age = "7d"\n')
    try:
        assert re.findall(r"stream (\w+) grows until the disk is full", server.log()) == ["all"]
    finally:
        server.close()
