"""Tests that robust-ctl accepts the command words and filter spellings that Kafka, NATS and RabbitMQ users know."""

import json
import re
import subprocess
import urllib.error
import urllib.request

import pytest

from harness import amqp, mqtt
from harness.ctl import Ctl
from harness.server import Server, run_cli
from harness.waiting import wait_until


@pytest.fixture
def ctl(robustmq, tmp_path):
    return Ctl(tmp_path, robustmq)


@pytest.fixture
def admin(tmp_path, monkeypatch):
    """Runs robust-ctl as the administrator of a server of its own."""
    done = run_cli("init", "--data-dir", tmp_path / "data", "--password-stdin", given="correct horse")
    assert done.returncode == 0, done.stderr
    monkeypatch.setenv("ROBUST_USER", "admin")
    monkeypatch.setenv("ROBUST_PASSWORD", "correct horse")
    server = Server(tmp_path)
    yield Ctl(tmp_path, server)
    server.close()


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


def test_user_create_sets_grants_and_password(admin):
    grant = "allow publish subject a/**"
    admin.run("user", "create", "ada", "--grant", grant, "--password-stdin", text="passphrase\n")
    assert admin.json("user", "describe", "ada")["grants"] == [grant]
    client = mqtt.Client(admin.server.address("mqtt"))
    client.paho.username_pw_set("ada", "passphrase")
    client.connect().disconnect()


@pytest.mark.parametrize("spelling", ["{}/#", "{}/+/temp", "{}.>", "{}.*.temp"])
def test_stream_filter_accepts_mqtt_and_nats_spelling(ctl, token, spelling):
    ctl.run("stream", "create", token, "--filter", spelling.format(token), "--partitions", 1)
    ctl.run("publish", f"{token}/line1/temp", "21")
    assert [record["subject"] for record in ctl.json("records", token)] == [f"{token}/line1/temp"]


@pytest.mark.parametrize("spelling", ["{}/>", "{}.#", "{}/**", "{}.**"])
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
    assert "removed 1 record\n" in ctl.run("stream", "purge", token, "--filter", nats_filter, "--yes")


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


def test_listed_retained_names_address_the_same_message(ctl, token):
    def names(*options):
        return ctl.run("retained", "ls", "--match", f"{token}*", "-o", "name", *options).split()

    with mqtt.Client(ctl.server.address("mqtt")) as client:
        for topic in (f"{token}.1", f"{token}/*", f"{token}/1", f"{token}/2"):
            client.paho.publish(topic, "x", qos=1, retain=True).wait_for_publish(10)
    listed = [f"{token}/%2A", f"{token}/1", f"{token}/2", f"{token}%2E1"]
    assert names() == listed
    assert names("--after", listed[0]) == listed[1:]
    assert ctl.run("retained", "rm", f"{token}.2", "-y").split()[-1] == listed.pop(2)
    while listed:
        assert names() == listed
        name = listed.pop()
        assert ctl.run("retained", "rm", name, "-y").split()[-1] == name
    assert names() == []


@pytest.mark.parametrize("protocol", ["mqtt", "nats", "amqp", "kafka"])
def test_publish_over_protocol_means_the_same_subject(ctl, token, protocol):
    host, port = ctl.server.address(protocol)
    names = [("{}.b", "{}/b", "{}.b"), ("{}/v1.2", "{}/v1.2", "{}.v1%2E2"), ("{}%2Eb", "{}%2Eb", "{}%2Eb")]
    for number, (given, subject, key) in enumerate(names):
        name = f"{token}{number}"
        ctl.run("queue", "declare", name)
        assert f"bound {key.format(name)} " in ctl.run("binding", "create", name, given.format(name))
        ctl.run("publish", given.format(name), "x", "--protocol", protocol, "--address", f"{host}:{port}")
        wait_until(lambda name=name: ctl.json("queue", "show", name)["ready"] == 1, "the message is routed")
        assert ctl.json("queue", "peek", name)[0]["subject"] == (key if protocol == "amqp" else subject).format(name)


def test_changed_stream_filter_error_shows_filters_to_paste(tmp_path):
    server = Server(tmp_path, more='[[stream]]\nname = "fw"\nfilters = ["fw%2Ev1"]\n')
    try:
        assert Ctl(tmp_path, server).json("stream", "show", "fw")["filters"] == ["fw%2Ev1"]
        server.stop()
        server.config.write_text(server.config.read_text().replace("fw%2Ev1", "fw.v1"))
        done = run_cli("start", "--config", server.config)
    finally:
        server.close()
    assert done.returncode != 0
    assert 'the configuration has ["fw/v1"]' in done.stderr and 'filters = ["fw%2Ev1"]' in done.stderr


def test_can_i_shows_checked_name(admin):
    admin.run("user", "create", "dz")
    assert "cannot publish subject top/secret" in admin.run("can-i", "dz", "publish", "subject", "top.secret", code=8)


def test_stream_and_queue_errors_name_object_and_remedy(ctl, token):
    ctl.run("stream", "create", token, "--partitions", 1, "--max-records", 1, "--discard", "new")
    ctl.run("publish", token, "first")
    for command, code, expected in [
        (f"records {token} --partition 9", 5, f'partition 9 of stream "{token}" not found'),
        (f"stream purge {token} --partition 9 -y", 5, f'partition 9 of stream "{token}" not found'),
        (f"stream create {token}", 6, f'stream "{token}" already exists'),
        (f"queue show {token}", 5, f'queue "{token}" not found'),
        ("stream create z --partitions 20000", 2, "partitions must be between 0 and 10000, found 20000"),
        ("stream create z --max-per-subject 0", 2, "max_per_subject must be between 1 and 1000000, found 0"),
        (f"stream alter {token} --max-records none", 2, "requires max_bytes or max_records"),
        (f"stream alter {token}", 2, f"no settings given for stream {token}"),
        ("stream create z --filter g.>.x", 2, "must be the last level"),
        ("stream delete _default -y", 6, 'stream "_default" is managed by the server'),
        (f"publish {token} second", 1, f'subject "{token}": the stream is full'),
        ("user create al", 4, "robust-ctl setup"),
        ("queue set jobs max-length=10", 4, "robust-ctl setup"),
    ]:
        assert expected in ctl.run(*command.split(), code=code)


def test_access_and_configuration_errors_state_the_cause(admin):
    assert 'role "admin" is built in' in admin.run("role", "rm", "admin", "-y", code=6)
    assert "user bo not found" in admin.run("user", "password", "bo", "--password-stdin", text="passphrase\n", code=5)
    assert "write secret/**" in admin.run("user", "create", "bo", "--grant", "deny publish subject secret/>", code=2)
    message = admin.run("config", "set", "mqtt.max_keep_alive=abc", code=2)
    assert message.startswith("robust-ctl: mqtt.max_keep_alive: expected"), message


def test_invalid_body_error_names_the_field(robustmq):
    url = f"http://127.0.0.1:{robustmq.ports['http']}/api/v1/streams/z"
    request = urllib.request.Request(url, b'{"partitions": "x"}', {"Content-Type": "application/json"}, method="PUT")
    with pytest.raises(urllib.error.HTTPError) as raised:
        urllib.request.urlopen(request, timeout=10)
    with raised.value as response:
        assert json.load(response)["error"]["message"].startswith("invalid request body: partitions: ")


def test_revoke_matches_any_spelling_of_a_grant(admin):
    grants = [
        "allow consume,publish subject a",
        "allow publish subject b/+/#",
        "allow publish subject c.>",
        "allow purge,publish,consume,create,delete,alter,describe stream a",
        "allow purge,publish,consume,create,delete,alter,describe queue a",
        "allow publish,consume,create,delete,alter,describe exchange a",
        "allow consume,delete,describe group a",
        "allow consume session a",
        "allow describe,alter admin a",
    ]
    admin.run("role", "create", "r", *(f"--grant={grant}" for grant in grants))
    for grant in grants:
        admin.run("role", "revoke", "r", grant)
    assert admin.json("role", "show", "r")["grants"] == []


def test_connection_session_and_tenant_can_be_shown(admin):
    admin.run("tenant", "create", "acme")
    client = mqtt.Client(admin.server.address("mqtt"))
    client.paho.username_pw_set("admin", "correct horse")
    client.connect()
    for noun, verb, key in [("connection", "show", "id"), ("session", "describe", "id"), ("tenant", "info", "name")]:
        (item,) = admin.json(noun, "ls")
        assert admin.json(noun, verb, item[key]).keys() == item.keys()
        assert f'{noun} "none" not found' in admin.run(noun, verb, "none", code=5)
    client.disconnect()


def test_stream_show_formats_sizes_and_nested_names(ctl, token):
    ctl.run("stream", "create", token, "--partitions", 1)
    lines = [line.split() for line in ctl.run("stream", "show", token).splitlines()]
    assert ["bytes", "0", "B"] in lines and ["settings.retention", "policy", "limits"] in lines
