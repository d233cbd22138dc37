"""Tests that robust-ctl accepts the command words and filter spellings that Kafka, NATS and RabbitMQ users know."""

import json
import re
import subprocess

import pytest

from harness import amqp, mqtt
from harness.ctl import Ctl
from harness.server import Server, run_cli
from harness.waiting import wait_until


@pytest.fixture
def ctl(robustmq, tmp_path):
    return Ctl(tmp_path, robustmq)


def table(text):
    """Parses a table into one dictionary per row. Columns are separated by at least two spaces."""
    header, *rows = (re.split(r"\s{2,}", line.strip()) for line in text.splitlines())
    return [dict(zip(header, row, strict=True)) for row in rows]


def test_topic_ls_describe_and_info_are_aliases(ctl, token):
    ctl.run("topic", "create", token, "--partitions", 1)
    for noun in ("stream", "topic", "topics"):
        assert ctl.run(noun, "ls", "--match", token, "-o", "name").split() == [token]
    stream = ctl.json("stream", "show", token)
    assert ctl.json("topic", "describe", token) == ctl.json("stream", "info", token) == stream
    ctl.run("topic", "rm", token, "--yes")
    ctl.run("topic", "describe", token, code=5)


def test_exchange_ls_and_describe(ctl):
    assert "amq.topic" in ctl.run("exchange", "ls", "-o", "name").split()
    assert ctl.json("exchange", "describe", "amq.direct")["kind"] == "direct"


def test_user_create_sets_grants_and_password(tmp_path, monkeypatch):
    done = run_cli("init", "--data-dir", tmp_path / "data", "--password-stdin", given="correct horse")
    assert done.returncode == 0, done.stderr
    monkeypatch.setenv("ROBUST_USER", "admin")
    monkeypatch.setenv("ROBUST_PASSWORD", "correct horse")
    server = Server(tmp_path)
    try:
        ctl = Ctl(tmp_path, server)
        grant = "allow publish subject a/**"
        ctl.run("user", "create", "ada", "--grant", grant, "--password-stdin", text="secret\n")
        assert ctl.json("user", "describe", "ada")["grants"] == [grant]
        client = mqtt.Client(server.address("mqtt"))
        client.paho.username_pw_set("ada", "secret")
        client.connect().disconnect()
    finally:
        server.close()


@pytest.mark.parametrize("spelling", ["{}/#", "{}/+/temp", "{}.>", "{}.*.temp"])
def test_stream_filter_accepts_mqtt_and_nats_spelling(ctl, token, spelling):
    ctl.run("stream", "create", token, "--filter", spelling.format(token), "--partitions", 1)
    ctl.run("publish", f"{token}/line1/temp", "21")
    assert [record["subject"] for record in ctl.json("records", token)] == [f"{token}/line1/temp"]


@pytest.mark.parametrize("spelling", ["{}/>", "{}.#"])
def test_mixed_filter_spelling_is_rejected_with_correction(ctl, token, spelling):
    message = ctl.run("stream", "create", token, "--filter", spelling.format(token), code=2)
    assert any(correct in message for correct in (f"{token}/#", f"{token}/+/#", f"{token}.>")), message
    ctl.run("stream", "show", token, code=5)


def test_other_commands_accept_nats_spelling(ctl, token):
    subject, nats_filter = f"{token}/line1/temp", f"{token}.*.temp"
    ctl.run("stream", "create", token, "--filter", f"{token}/#", "--partitions", 1)
    ctl.run("queue", "create", token)
    ctl.run("binding", "create", token, nats_filter)
    ctl.run("publish", subject, "21", "--retain")
    assert ctl.json("queue", "show", token)["ready"] == 1
    assert ctl.run("subject", "ls", nats_filter, "-o", "name").split() == [subject]
    assert ctl.run("retained", "ls", nats_filter, "-o", "name").split() == [subject]
    assert ctl.json("tail", nats_filter, "--retained", "--count", 1)["subject"] == subject
    assert "removed 1" in ctl.run("stream", "purge", token, "--filter", nats_filter, "--yes")


@pytest.mark.parametrize("protocol", ["mqtt", "nats"])
def test_tail_over_protocol_accepts_nats_spelling(ctl, token, protocol):
    host, port = ctl.server.address(protocol)
    with ctl.start("tail", f"{token}.>", "--protocol", protocol, "--address", f"{host}:{port}", "--count", 1) as tail:

        def has_exited():
            ctl.run("publish", f"{token}/a", "hello")
            return tail.poll() is not None

        try:
            wait_until(has_exited, "tail receives a message")
        finally:
            tail.kill()
        assert (tail.returncode, tail.stdout.read()) == (0, "hello\n")


@pytest.mark.parametrize("command", ["status", "info"])
def test_status_starts_with_status(ctl, command):
    assert ctl.run(command).splitlines()[0].split() == ["status", "ready"]


def test_stream_show_has_offsets(ctl, token):
    ctl.run("stream", "create", token, "--partitions", 1)
    for number in range(3):
        ctl.run("publish", token, f"m{number}")
    ctl.run("stream", "purge", token, "--partition", 0, "--below", 1, "--yes")
    settings, partitions = ctl.run("stream", "show", token).split("\n\n")
    assert settings.splitlines()[0].split() == ["name", token]
    (partition,) = table(partitions)
    assert (partition["START OFFSET"], partition["END OFFSET"]) == ("1", "3")


def test_queue_list_has_unacknowledged_count(ctl, token):
    def counts():
        (queue,) = table(ctl.run("queue", "list", "--match", token))
        return int(queue["READY"]), int(queue["UNACKED"])

    ctl.run("queue", "create", token)
    for number in range(3):
        ctl.run("publish", token, f"m{number}", "--queue")
    connection = amqp.connect(ctl.server.address("amqp"))
    channel = connection.channel()
    first, _ = (channel.basic_get(token)[0] for _ in range(2))
    assert counts() == (1, 2)
    channel.basic_ack(first.delivery_tag)
    wait_until(lambda: counts() == (1, 1), "the acknowledgement is counted")
    assert ctl.json("queue", "show", token)["unacked"] == 1
    connection.close()
    wait_until(lambda: counts() == (2, 0), "the unacknowledged message is requeued")


def test_doctor_names_target_of_each_check(ctl):
    command = ctl.command(["doctor", "-o", "json"])
    done = subprocess.run(command, env=ctl.environment(), capture_output=True, text=True, check=False)
    targets = {finding["check"]: finding["target"] for finding in json.loads(done.stdout)}
    assert all(targets.values()), targets
    assert "65536" in targets["open files"]
