"""Tests robust-ctl against the real server: each remote command, exit codes and common usage errors."""

import csv
import io
import json
import re
import select
import signal
import socket
import subprocess
import tarfile

import pytest
from confluent_kafka import Consumer

from harness import amqp, mqtt
from harness.api import Api
from harness.certificates import KEY, CertificateAuthority
from harness.config import PROTOCOLS
from harness.ctl import Ctl
from harness.probes import MqttProbe
from harness.server import Server, run_cli, shifted_clock
from harness.terminal import Terminal
from harness.waiting import TIMEOUT, wait_until


@pytest.fixture
def ctl(robustmq, tmp_path):
    return Ctl(tmp_path, robustmq)


def test_stream_create_alter_purge_and_delete(ctl, token):
    ctl.run("stream", "create", token, "--filter", f"{token}/#", "--partitions", 2, "--max-age", "7d")
    assert "not found" not in ctl.run("stream", "create", token, "--filter", f"{token}/x", code=6).splitlines()[0]
    shown = ctl.json("stream", "show", token)
    assert (shown["filters"], shown["partitions"], len(shown["partition_details"])) == ([f"{token}/#"], 2, 2)
    assert shown["settings"]["max_age_ms"] == 7 * 86_400_000

    ctl.run("stream", "alter", token, "--max-bytes", "1GiB", "--max-age", "none")
    retention = ctl.json("stream", "show", token)["settings"]
    assert (retention["max_age_ms"], retention["max_bytes"]) == (None, 1 << 30)
    ctl.run("stream", "alter", token, code=2)
    ctl.run("stream", "alter", token, "--max-age", "soon", code=2)

    for number in range(5):
        ctl.run("publish", f"{token}/a", f"m{number}")
    row = next(line for line in ctl.run("stream", "list").splitlines() if line.startswith(token))
    assert row.split()[1:3] == ["2", "5"]
    assert token in ctl.run("stream", "list", "-o", "name").splitlines()
    rows = list(csv.DictReader(io.StringIO(ctl.run("stream", "list", "--match", f"{token}*", "-o", "csv"))))
    assert [(row["name"], row["records"]) for row in rows] == [(token, "5")]

    assert "--yes" in ctl.run("stream", "purge", token, code=2)
    assert "removed 4" in ctl.run("stream", "purge", token, "--filter", "#", "--keep", 1, "--yes")
    ctl.run("stream", "delete", token, "--yes")
    assert token in ctl.run("stream", "show", token, code=5)


def test_list_is_paginated(ctl, token):
    for number in range(3):
        ctl.run("stream", "create", f"{token}-{number}")
    names = ctl.run("stream", "list", "--match", f"{token}*", "--limit", 2, "-o", "name").split()
    assert names == [f"{token}-0", f"{token}-1"]
    rest = ctl.run("stream", "list", "--match", f"{token}*", "--after", names[-1], "-o", "name").split()
    assert rest == [f"{token}-2"]


def test_records_are_selected_by_offset_time_and_count(ctl, token):
    ctl.run("stream", "create", token, "--filter", f"{token}/#", "--partitions", 1)
    for number in range(12):
        ctl.run("publish", f"{token}/a", json.dumps({"n": number}), "--key", "k", "--header", "unit=C")
    last = ctl.json("records", token, "--last", 3)
    assert [record["offset"] for record in last] == [9, 10, 11]
    assert last[0]["subject"] == f"{token}/a" and last[0]["key"] == {"text": "k"}
    assert last[0]["headers"] == [{"name": "unit", "value": {"text": "C"}}]
    assert len(ctl.json("records", token)) == 10
    some = ctl.json("records", token, "--offset", 2, "--limit", 4)
    assert [json.loads(record["value"]["text"])["n"] for record in some] == [2, 3, 4, 5]
    assert len(ctl.json("records", token, "--time", "1h")) == 12
    assert ctl.json("records", token, "--time", "2199-01-01T00:00:00Z") == []
    assert '{"n":11}' in ctl.run("records", token, "--last", 1, "--as", "json")
    assert b'{"n": 11}'.hex() in ctl.run("records", token, "--last", 1, "--as", "hex")
    ctl.run("records", token, "--partition", 7, code=5)
    ctl.run("records", token + "x", code=5)
    ctl.run("records", token, "--last", 1, "--offset", 1, code=2)


def test_records_follow_prints_new_records(ctl, token):
    ctl.run("stream", "create", token, "--partitions", 1)
    ctl.run("publish", token, "one")
    following = ctl.start("records", token, "--follow", "-o", "json")
    assert json.loads(following.stdout.readline())["value"] == {"text": "one"}
    ctl.run("publish", token, "two")
    assert json.loads(following.stdout.readline())["value"] == {"text": "two"}
    following.kill()
    following.wait(10)


def test_binary_payloads_pass_unchanged(ctl, token, tmp_path):
    ctl.run("stream", "create", token, "--partitions", 1)
    path = tmp_path / "payload"
    path.write_bytes(bytes(range(256)))
    ctl.run("publish", token, "--file", path)
    assert bytes(range(256)).hex() in ctl.run("records", token, "--as", "hex")


def tail(ctl, *arguments):
    """Starts `tail` and waits for the retained message, which shows that it has subscribed."""
    listening = ctl.start("tail", *arguments, "--retained", "--count", 2, "-o", "json")
    assert json.loads(listening.stdout.readline())["retained"]
    return listening


def test_tail_prints_published_message(ctl, token):
    ctl.run("publish", f"{token}/last", "begin", "--retain")
    listening = tail(ctl, f"{token}/#")
    ctl.run("publish", f"{token}/a/b", "hello", "--transient")
    seen = json.loads(listening.stdout.readline())
    assert (seen["subject"], seen["value"], seen["retained"]) == (f"{token}/a/b", {"text": "hello"}, False)
    assert listening.wait(10) == 0, "tail exits after --count messages"


def test_trace_reports_client_activity(ctl, token):
    def start_trace(*arguments):
        return ctl.start("trace", *arguments, "--for", "20s", "-o", "json")

    def next_event(trace):
        return json.loads(trace.stdout.readline())["description"]

    client = mqtt.Client(ctl.server.address("mqtt"), client_id=token)
    with client.connect(), start_trace(token) as trace:
        assert next_event(trace) == "is connected"
        client.subscribe(f"{token}/in")
        assert next_event(trace) == f"subscribe {token}/in"
        ctl.run("publish", f"{token}/in", "hello")
        assert next_event(trace) == f"receive {token}/in, 5 bytes"
        client.publish(f"{token}/out", b"secret")
        assert next_event(trace) == f"publish {token}/out, 6 bytes"
        client.disconnect()
        while (last := next_event(trace)) != "closed":
            assert "session" in last
        with (
            mqtt.Client(ctl.server.address("mqtt"), client_id=token).connect() as back,
            start_trace("--filter", f"{token}/+") as other,
        ):
            assert next_event(trace) == f"attach session {token}"

            def is_traced():
                back.publish(f"{token}/x", b"12")
                return select.select([other.stdout], [], [], 0)[0]

            wait_until(is_traced, "the trace reports the publish")
            assert next_event(other) == f"publish {token}/x, 2 bytes"
            other.kill()
        trace.kill()
    ctl.run("trace", code=2)


def test_trace_accepts_connection_id(ctl, token):
    with mqtt.Client(ctl.server.address("mqtt"), client_id=token).connect():
        (connection,) = ctl.json("connection", "list", "--match", token)
        trace = ctl.start("trace", connection["id"], "--for", "20s", "-o", "json")
        event = json.loads(trace.stdout.readline())
        assert (event["connection"], event["description"]) == (connection["id"], "is connected")
        trace.kill()
        trace.wait(10)


def test_trace_filter_matches_message_pulled_from_queue(ctl, token):
    connection = amqp.connect(ctl.server.address("amqp"))
    channel = connection.channel()
    channel.queue_declare(token)
    channel.queue_bind(token, "amq.topic", token)
    trace = ctl.start("trace", "--filter", token, "--for", "20s", "-o", "json")

    def is_traced():
        ctl.run("publish", token, "hello")
        channel.basic_get(token, True)
        return select.select([trace.stdout], [], [], 0)[0]

    wait_until(is_traced, "the trace reports the delivery")
    assert json.loads(trace.stdout.readline())["description"] == f"receive {token}, 5 bytes"
    trace.kill()
    trace.wait(10)
    connection.close()


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_publish_and_tail_use_selected_protocol(ctl, token, protocol):
    ctl.run("stream", "create", token, "--filter", token, "--partitions", 1)
    host, port = ctl.server.address(protocol)
    address = f"{host}:{port}"
    ctl.run("publish", token, "hello", "--protocol", protocol, "--address", address)
    # A core NATS publish is confirmed before it reaches the disk.
    wait_until(lambda: ctl.json("records", token), "the message is stored")
    assert [record["value"] for record in ctl.json("records", token)] == [{"text": "hello"}]

    listening = ctl.start("tail", token, "--protocol", protocol, "--address", address, "--count", 1)
    # tail prints nothing before its first message, so publish until it has subscribed and exited.
    for _ in range(100):
        ctl.run("publish", token, "there")
        if listening.poll() is not None:
            break
    assert listening.wait(20) == 0
    assert listening.stdout.read() == "there\n"


def test_kafka_tail_requires_one_existing_topic(ctl, token):
    kafka = ["--protocol", "kafka", "--address", "{}:{}".format(*ctl.server.address("kafka"))]
    assert "one topic" in ctl.run("tail", f"{token}/#", *kafka, code=2)
    assert f"topic {token} not found" in ctl.run("tail", token, *kafka, code=1)
    assert token not in ctl.run("stream", "list", "-o", "name").splitlines(), "tail must not create the topic"


def test_self_signed_certificate_is_accepted_only_from_the_ca_file_with_its_name_and_dates(tmp_path, monkeypatch):
    for name in ("own", "other"):
        command = ["openssl", "req", "-x509", *KEY, "-days", "30", "-subj", "/CN=localhost"]
        command += ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", f"{name}.key", "-out", f"{name}.pem"]
        subprocess.run(command, cwd=tmp_path, capture_output=True, check=True)
    server = Server(tmp_path, more='[tls]\ncertificates = ["own.pem"]\nkeys = ["own.key"]\n', tls=True)

    def run(host, ca_file, *arguments, code=0):
        url = f"https://{host}:{server.ports['http tls']}"
        return Ctl(tmp_path).run("--url", url, "--ca", tmp_path / ca_file, *arguments, code=code)

    try:
        assert "_default" in run("127.0.0.1", "own.pem", "stream", "list")
        address = f"127.0.0.1:{server.ports['mqtt tls']}"
        run("127.0.0.1", "own.pem", "publish", "a", "hello", "--protocol", "mqtt", "--address", address)
        assert "invalid peer certificate" in run("127.0.0.1", "other.pem", "stream", "list", code=7)
        assert "not valid for name" in run("localhost", "own.pem", "stream", "list", code=7)
        for name, value in shifted_clock("+31d").items():
            monkeypatch.setenv(name, value)
        assert "expired" in run("127.0.0.1", "own.pem", "stream", "list", code=7)
    finally:
        server.close()


def test_protocol_connection_uses_tls_when_api_url_does(tmp_path):
    authority = CertificateAuthority(tmp_path / "certificates")
    certificate, key = authority.sign("server", "localhost", "DNS:localhost")
    server = Server(tmp_path, more=f'[tls]\ncertificates = ["{certificate}"]\nkeys = ["{key}"]\n', tls=True)
    try:
        ctl = Ctl(tmp_path, server)
        https = ["--ca", authority.ca, "--url", "https://{}:{}".format(*server.tls_address("http"))]
        for protocol in PROTOCOLS:
            address = "{}:{}".format(*server.tls_address(protocol))
            publish = ["publish", "a", "hello", "--protocol", protocol, "--address"]
            ctl.run(*publish, address, *https)
            ctl.run(*publish, f"tls://{address}", "--ca", authority.ca)
            assert "--ca" in ctl.run(*publish, f"tls://{address}", code=7)
            ctl.run(*publish, "tcp://{}:{}".format(*server.address(protocol)), *https)
            output = ctl.run(*publish, "{}:{}".format(*server.address(protocol)), *https, code=7)
            assert "tcp://" in output, "plain TCP must be requested explicitly"
    finally:
        server.close()


def test_session_list_slowest_orders_by_lag(ctl, token):
    def slow(name, count):
        client = mqtt.Client(ctl.server.address("mqtt"), client_id=name, clean=False, expiry=60)
        client.paho.manual_ack_set(True)
        client.connect().subscribe(f"{name}/#", 1)
        for number in range(count):
            client.publish(f"{name}/a", str(number), 1)
        return client

    with slow(f"{token}-2", 300), slow(f"{token}-1", 3), slow(f"{token}-0", 0):

        def slowest():
            return ctl.json("session", "list", "--slowest", "--match", f"{token}-*")

        wait_until(lambda: len(slowest()) == 2, "both lagging sessions are listed")
        first, second = slowest()
        assert (first["client"], second["client"]) == (f"{token}-2", f"{token}-1")
        assert first["lag"] == 300 > first["unacked"] and second["lag"] == second["unacked"] == 3


def test_retained_list_and_delete(ctl, token):
    ctl.run("publish", f"{token}/a", "21", "--retain")
    ctl.run("publish", f"{token}/b", "22", "--retain")
    found = ctl.json("retained", "list", f"{token}/+")
    assert [(value["subject"], value["value"]["text"]) for value in found] == [
        (f"{token}/a", "21"),
        (f"{token}/b", "22"),
    ]
    ctl.run("retained", "delete", f"{token}/a", "--yes")
    assert ctl.run("retained", "list", f"{token}/+", "-o", "name").split() == [f"{token}/b"]


def test_subject_list_shows_stream(ctl, token):
    for name in ("b", "a", "c"):
        ctl.run("publish", f"{token}/{name}", "x")
    found = ctl.json("subject", "list", f"{token}/#")
    assert [subject["name"] for subject in found] == [f"{token}/{name}" for name in "abc"]
    assert found[0]["stream"] == "_default"
    assert len(ctl.json("subject", "list", f"{token}/#", "--limit", 2)) == 2


def test_queue_bind_peek_purge_and_delete(ctl, token):
    ctl.run("queue", "create", token)
    ctl.run("binding", "create", token, f"{token}/#")
    for number in range(3):
        ctl.run("publish", f"{token}/a", f"m{number}")
    ctl.run("publish", token, "direct", "--queue")
    ctl.run("publish", token + "x", "nowhere", "--queue", code=5)
    for _ in range(2):
        messages = ctl.json("queue", "peek", token)
        assert [message["value"]["text"] for message in messages] == ["m0", "m1", "m2", "direct"], (
            "peek must not remove messages"
        )
        assert not any(message["redelivered"] for message in messages)
    assert ctl.json("queue", "show", token)["ready"] == 4
    assert [(queue["name"], queue["ready"]) for queue in ctl.json("queue", "list", "--match", token)] == [(token, 4)]
    (binding,) = ctl.json("binding", "list", "--queue", token)
    assert (binding["filter"], binding["source"]) == (f"{token}.#", None)
    ctl.run("binding", "delete", binding["id"], "--yes")
    assert ctl.json("binding", "list", "--queue", token) == []

    ctl.run("queue", "delete", token, "--if-empty", "--yes", code=6)
    assert "removed 4" in ctl.run("queue", "purge", token, "--yes")
    ctl.run("queue", "delete", token, "--if-empty", "--yes")
    ctl.run("queue", "show", token, code=5)
    assert ctl.json("queue", "list", "--match", token) == []


def test_exchange_list_show_and_builtin_protection(ctl):
    names = ctl.run("exchange", "list", "-o", "name").split()
    assert "amq.topic" in names and "amq.direct" in names
    assert ctl.json("exchange", "show", "amq.topic")["kind"] == "topic"
    ctl.run("exchange", "delete", "amq.topic", "--yes", code=6)


def test_group_reset_offsets_and_dry_run(ctl, token):
    ctl.run("stream", "create", token, "--partitions", 1)
    for number in range(10):
        ctl.run("publish", token, f"m{number}")
    host, port = ctl.server.address("kafka")
    consumer = Consumer(
        {
            "bootstrap.servers": f"{host}:{port}",
            "group.id": token,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
        }
    )
    consumer.subscribe([token])
    for _ in range(4):
        message = consumer.poll(20)
        assert message is not None and not message.error()
    consumer.commit(message, asynchronous=False)
    assert "stop" in ctl.run("group", "reset-offsets", token, "--earliest", "--yes", code=6), (
        "the group has an active consumer"
    )
    consumer.close()

    (group,) = ctl.json("group", "list", "--match", token)
    assert (group["lag"], group["members"]) == (6, 0)
    (position,) = ctl.json("group", "show", token)["offsets"]
    assert (position["offset"], position["end_offset"]) == (4, 10)
    dry = ctl.json("group", "reset-offsets", token, "--by=-3", "--dry-run")
    assert not dry["done"] and dry["items"][0]["to"] == 1
    assert ctl.json("group", "show", token)["lag"] == 6, "a dry run changes nothing"
    ctl.run("group", "reset-offsets", token, "--offset", 99, "--yes")
    assert ctl.json("group", "show", token)["lag"] == 0, "the offset is clamped to the log end"
    ctl.run("group", "reset-offsets", token, "--time", "1h", "--yes")
    assert ctl.json("group", "show", token)["lag"] == 10
    ctl.run("group", "delete", token, "--yes")
    ctl.run("group", "show", token, code=5)


def test_server_information_commands(ctl):
    assert ctl.json("status")["status"] == "ready"
    assert ctl.json("storage")["health"] == "good"
    assert "robust_connections{" in ctl.run("metrics", "connections")
    assert "server" in ctl.json("version")
    assert ctl.json("whoami")["user"] == ""


def test_doctor_exit_code_matches_its_findings(ctl):
    done = subprocess.run(ctl.command(["doctor", "-o", "json"]), env=ctl.environment(), capture_output=True, text=True)
    found = json.loads(done.stdout)
    problems = [finding for finding in found if finding["result"] == "problem"]
    assert done.returncode == (8 if problems else 0), done.stderr
    assert all(finding["advice"] and finding["target"] for finding in problems)
    assert {"version", "ready", "clock", "open files", "storage", "fsync", "users"} <= {
        finding["check"] for finding in found
    }


def test_debug_bundle_has_diagnostics_without_secrets(ctl, tmp_path):
    log = tmp_path / "server.log"
    log.write_text("INFO up\nINFO password=geheim\n")
    bundle = tmp_path / "bundle.tar.gz"
    done = subprocess.run(
        ctl.command(["debug", "bundle", bundle, "--log", log]), env=ctl.environment(), capture_output=True, text=True
    )
    assert done.returncode in (0, 3), done.stderr
    with tarfile.open(bundle) as archive:
        names = archive.getnames()
        everything = b"".join(archive.extractfile(name).read() for name in names)
    assert {"robust-debug/version.json", "robust-debug/metrics.txt", "robust-debug/log/server.log"} <= set(names)
    assert b"INFO up" in everything and b"geheim" not in everything
    assert "exists" in ctl.run("debug", "bundle", bundle, code=1), "an existing file must not be overwritten"


def test_can_i_reports_verdict_and_reason(ctl):
    answer = ctl.json("can-i", "", "publish", "subject", "a/b")
    assert answer["verdict"] == "allowed" and answer["reason"]
    assert "user" in ctl.run("can-i", "unknown-user", "publish", "subject", "a", code=5)
    assert "robust-ctl setup" in ctl.run("user", "set", "alice", code=4)


def test_top_requires_terminal(ctl):
    assert "terminal" in ctl.run("top", code=2)


def test_top_draws_dashboard_until_quit(ctl, token):
    ctl.run("queue", "create", token)
    ctl.run("publish", token, "waits", "--queue")
    with Terminal(ctl.command(["top", "--watch=200ms"]), ctl.environment()) as terminal:
        terminal.wait_for("ready", "PROTOCOL", *PROTOCOLS, "longest queues", token, "highest consumer lag")
        terminal.press("q")
        assert terminal.end() == 0


def test_watch_repeats_list_until_interrupted(ctl, token):
    ctl.run("queue", "create", f"{token}-0")
    watching = ctl.command(["queue", "list", "--match", f"{token}-*", "-o", "name", "--watch=100ms"])
    with Terminal(watching, ctl.environment()) as terminal:
        wait_until(lambda: terminal.text().count(f"{token}-0") > 1, "the list is printed again")
        ctl.run("queue", "create", f"{token}-1")
        terminal.wait_for(f"{token}-1")
        terminal.process.send_signal(signal.SIGINT)
        assert terminal.end() == -signal.SIGINT
        assert set(terminal.text().split()) == {f"{token}-0", f"{token}-1"}, "only the names are printed"


@pytest.fixture
def admin(tmp_path, monkeypatch):
    """Returns robust-ctl authenticated as the administrator of a dedicated server."""
    done = run_cli("init", "--data-dir", tmp_path / "data", "--password-stdin", given="correct horse")
    assert done.returncode == 0, done.stderr
    monkeypatch.setenv("ROBUST_USER", "admin")
    monkeypatch.setenv("ROBUST_PASSWORD", "correct horse")
    server = Server(tmp_path)
    yield Ctl(tmp_path, server)
    server.close()


def test_config_set_unset_and_rollback(admin):
    def log():
        (key,) = admin.json("config", "list", "--match", "node.log_level")
        return key["value"]

    admin.run("config", "set", "node.log_level=debug")
    admin.run("config", "set", "node.log_level=warn")
    assert log() == "warn"
    admin.run("config", "rollback", 1)
    assert log() == "debug"
    admin.run("config", "unset", "node.log_level")
    assert log() == "info"
    assert [change["number"] for change in admin.json("config", "history")] == [1, 2, 3, 4]
    assert [change["number"] for change in admin.json("config", "history", "--match", "node.*", "--after", "2")] == [
        3,
        4,
    ]
    assert admin.json("config", "history", "--match", "mqtt.*") == []
    lines = admin.run("config", "history").splitlines()
    assert lines[1].endswith("node.log_level=debug") and lines[4].endswith(" node.log_level")
    assert "form KEY=VALUE" in admin.run("config", "set", "node.log_level", code=2)
    assert "mqtt.listen" in admin.run("config", "set", "mqtt.listen=0.0.0.0:1", code=6)
    admin.run("config", "set", "node.log_lvl=debug", code=2)


def test_config_reload_applies_dynamic_keys_only(admin):
    def edit(before, after):
        text = admin.server.config.read_text()
        assert before in text
        admin.server.config.write_text(text.replace(before, after))

    def shown(key):
        (found,) = admin.json("config", "list", "--match", key)
        return found["value"], found["pending_value"]

    log = admin.server.log
    edit('log_level = "info"', 'log_level = "debug"\nlog_format = "json"')
    admin.run("config", "set", "limits.max_headers=99")
    assert shown("node.log_level") == ("info", None), "config set must not reload the file"
    admin.server.process.send_signal(signal.SIGHUP)
    wait_until(lambda: shown("node.log_level") == ("debug", None), "the new value is in effect")
    assert shown("node.log_format") == ("text", "json"), "this key requires a restart"
    assert shown("limits.max_headers") == ("99", None)
    edit('log_level = "debug"', 'log_level = "info"')
    edit("[http]", '[jwt]\nsecret = "tr0ub4dor and more than 32 bytes of it"\n\n[http]')
    with admin.server.config.open("a") as file:
        file.write('\n[[stream]]\nname = "orders"\nfilters = ["orders/#"]\n')
    pending = ["node.log_format", "jwt.secret", "[[stream]] orders"]
    reloaded = admin.json("config", "reload")
    assert (reloaded["changed"], sorted(reloaded["requires_restart"])) == (["node.log_level"], sorted(pending))
    again = admin.json("config", "reload")
    assert (again["changed"], sorted(again["requires_restart"])) == ([], sorted(pending)), (
        "the restart is still pending"
    )
    assert "[[stream]] orders requires a restart" in log() and "tr0ub4dor" not in log()
    edit("[http]", "[htpp]")
    assert "did you mean [http]" in admin.run("config", "reload", code=2)


def test_connection_limit_applies_without_restart(admin):
    address = admin.server.address("mqtt")
    first = mqtt.Client(address).connect()
    admin.run("config", "set", "limits.max_connections=1")
    with socket.create_connection(address, timeout=5) as one_too_many:
        assert one_too_many.recv(1) == b"", "the connection is closed"
    admin.run("config", "unset", "limits.max_connections")
    mqtt.Client(address).connect().disconnect()
    first.disconnect()


def test_client_limits_apply_without_restart(admin):
    address = admin.server.address("mqtt")
    before = mqtt.Client(address).connect()
    admin.run("config", "set", "mqtt.max_keep_alive=30s", "limits.max_subscriptions=1")
    assert not before.subscribe("a").is_failure
    assert before.subscribe("b").value == 0x97, "the limit applies to existing connections"
    with mqtt.Client(address, keepalive=60) as client:
        assert client.properties.ServerKeepAlive == 30
    admin.run("config", "unset", "mqtt.max_keep_alive", "limits.max_subscriptions")
    assert not before.subscribe("b").is_failure
    before.disconnect()
    assert "mqtt.server_reference" in admin.run("config", "set", "mqtt.server_reference=elsewhere:1883", code=6)


def test_ban_add_list_and_remove(admin):
    admin.run("ban", "add", "user:eve", "--for", "1h", "--reason", "noise")
    admin.run("ban", "add", "address:10.0.0.0/8")
    bans = {ban["id"]: (ban["until_ms"] is None, ban["reason"]) for ban in admin.json("ban", "list")}
    assert bans == {"user:eve": (False, "noise"), "address:10.0.0.0/8": (True, "")}
    admin.run("ban", "remove", "address:10.0.0.0/8", "--yes")
    assert admin.run("bans", "list", "-o", "name").split() == ["user:eve"]
    admin.run("ban", "add", "eve", code=2)


def test_user_quota_is_enforced(admin):
    def eve():
        client = mqtt.Client(admin.server.address("mqtt"))
        client.paho.username_pw_set("eve", "passphrase")
        return client.connect()

    admin.run("user", "set", "eve")
    admin.run("user", "password", "eve", "--password-stdin", text="passphrase\n")
    admin.run("quota", "set", "user:eve", "--connections", 1, "--bytes-in-per-second", "1MiB")
    admin.run("quota", "set", "user:eve", "--queues", 3, "--bytes-in-per-second", "none")
    assert admin.json("quota", "show", "user:eve")["limits"] == {"connections": 1, "queues": 3}
    with eve():
        with pytest.raises(AssertionError, match="(?i)quota"):
            eve()
        admin.run("quota", "delete", "user:eve", "--yes")
        eve().disconnect()
    assert admin.json("quota", "list") == []
    admin.run("quota", "set", "tenant:acme", "--streams", 1, code=5)
    admin.run("quota", "set", "eve", "--streams", 1, code=2)


def test_kick_disconnects_only_selected_client(admin):
    address = admin.server.address("mqtt")
    with mqtt.Client(address, client_id="kicked") as kicked, mqtt.Client(address, client_id="other"):
        (connection,) = admin.json("connection", "list", "--match", "kicked")
        admin.run("connection", "kick", connection["id"], "--yes")
        kicked.ended.get(timeout=TIMEOUT)
        wait_until(lambda: admin.json("connection", "list", "--match", "kicked") == [], "the connection is gone")
        assert [left["client"] for left in admin.json("connection", "list")] == ["other"]


def test_deleted_subscription_stops_deliveries(admin):
    with mqtt.Client(admin.server.address("mqtt"), client_id="meter", expiry=60) as client:
        client.subscribe("a", 1)
        client.subscribe("b", 1)
        (subscription,) = admin.json("subscription", "list", "--match", "a")
        admin.run("subscription", "delete", subscription["id"], "--yes")
        assert [left["filter"] for left in admin.json("subscription", "list")] == ["b"]
        client.publish("a", b"deleted", 1)
        client.publish("b", b"left", 1)
        assert client.next().payload == b"left"


def log_in(admin, user, *options):
    """Creates a user with these options and returns an MQTT connection authenticated as that user."""
    admin.run("user", "set", user, *options)
    admin.run("user", "password", user, "--password-stdin", text="passphrase\n")
    return MqttProbe(admin.server.address("mqtt"), user, "passphrase")


def test_role_changes_apply_to_connected_user(admin):
    grants = [f"allow publish subject {name}" for name in "ab"]
    admin.run("role", "set", "writer", "--grant", grants[0])
    eve = log_in(admin, "eve", "--role", "writer")
    assert eve.publish("a") and not eve.publish("b")
    admin.run("role", "grant", "writer", grants[1])
    assert eve.publish("b")
    assert "writer" in admin.run("role", "list", "-o", "name").split()
    assert admin.json("role", "show", "writer")["grants"] == grants
    admin.run("role", "revoke", "writer", grants[0])
    assert eve.publish("b") and not eve.publish("a")
    assert "eve" in admin.run("role", "delete", "writer", "--yes", code=6), "the role is in use"
    admin.run("user", "set", "eve", "--role", "")
    assert not eve.publish("b")
    admin.run("role", "delete", "writer", "--yes")
    admin.run("role", "show", "writer", code=5)
    eve.wire.close()


def test_user_revoke_and_delete_apply_to_connected_user(admin):
    grants = [f"allow publish subject {name}" for name in "ab"]
    eve = log_in(admin, "eve", *(f"--grant={grant}" for grant in grants))
    assert eve.publish("a")
    admin.run("user", "revoke", "eve", grants[0])
    assert eve.publish("b") and not eve.publish("a")
    assert sorted(admin.run("user", "list", "-o", "name").split()) == ["admin", "eve"]
    admin.run("user", "delete", "eve", "--yes")
    assert admin.run("user", "list", "-o", "name").split() == ["admin"]
    wait_until(lambda: admin.json("connection", "list") == [], "the user's connection is closed")
    with pytest.raises(AssertionError, match="CONNACK"):
        MqttProbe(admin.server.address("mqtt"), "eve", "passphrase")
    eve.wire.close()


def test_deleted_token_is_rejected(admin, monkeypatch):
    admin.run("login", "admin", "--password-stdin", text="correct horse\n")
    # From here on, the saved token is the only credential.
    monkeypatch.delenv("ROBUST_USER")
    monkeypatch.delenv("ROBUST_PASSWORD")
    assert admin.json("whoami")["user"] == "admin"
    (token,) = admin.json("token", "list")
    admin.run("token", "delete", token["id"], "--yes")
    admin.run("whoami", code=4)


def test_user_keeps_tenant_across_updates(admin):
    def tenant():
        return admin.json("user", "show", "ada")["tenant"]

    admin.run("tenant", "create", "acme")
    assert admin.run("tenant", "list", "-o", "name").split() == ["acme"]
    admin.run("user", "set", "ada", "--tenant", "acme")
    admin.run("user", "set", "ada", "--grant", "allow publish subject a")
    admin.run("user", "grant", "ada", "allow publish subject b")
    assert tenant() == "acme"
    admin.run("tenant", "delete", "acme", "--yes", code=6)
    admin.run("user", "set", "ada", "--tenant", "")
    assert tenant() == ""
    admin.run("tenant", "delete", "acme", "--yes")
    assert admin.json("tenant", "list") == []


def test_in_option_selects_tenant(admin):
    admin.run("tenant", "create", "acme")
    admin.run(
        "user", "set", "ada", "--tenant", "acme", *(f"--grant=allow all {kind} **" for kind in ("subject", "session"))
    )
    admin.run("user", "password", "ada", "--password-stdin", text="passphrase\n")
    admin.run("--in", "acme", "stream", "create", "plant", "--filter", "plant/#")
    assert admin.run("stream", "list", "--match", "plant", "-o", "name") == ""
    client = mqtt.Client(admin.server.address("mqtt"), client_id="meter")
    client.paho.username_pw_set("ada", "passphrase")
    with client.connect():
        client.subscribe("plant/#", 1)
        admin.run("--in", "acme", "publish", "plant/1", "21")
        assert client.next().payload == b"21"
        assert [(one["tenant"], one["user"], one["client"]) for one in admin.json("connection", "list")] == [
            ("acme", "ada", "meter")
        ]
        for command in ("session", "subscription"):
            assert admin.json(command, "list") == []
        (session,) = admin.json("--in", "acme", "session", "list")
        assert session["client"] == "meter"
        admin.run("--in", "acme", "session", "delete", session["id"], "--yes")
    assert admin.json("--in", "acme", "records", "plant")[0]["value"] == {"text": "21"}
    assert 'tenant "other" not found' in admin.run("--in", "other", "stream", "list", code=5)


def test_profile_reports_function_names(ctl, tmp_path):
    profile = ctl.start("debug", "profile", "--for", "2s", "--file", tmp_path / "stacks")
    while profile.poll() is None:
        ctl.server.http("/metrics")
    assert profile.returncode == 0 and "::" in profile.stdout.read()
    stacks = (tmp_path / "stacks").read_text().splitlines()
    assert any(re.match(r"http;.*::.* \d+$", stack) for stack in stacks), stacks[:5]
    ctl.run("debug", "profile", "--for", "1h", code=2)


def test_waiting_delayed_messages_are_shown(own_server, tmp_path):
    with mqtt.Client(own_server.address("mqtt")) as client:
        for _ in range(3):
            client.publish("$delayed/3600/later", b"x" * 1_000, 1)
    api = Api(own_server)
    for shown in api.get("overview"), api.all("usage")[0]:
        assert shown["delayed_messages"] == 3 and 3_000 < shown["delayed_bytes"] < 4_000
    assert "DELAYED" in Ctl(tmp_path, own_server).run("tenant", "usage")
