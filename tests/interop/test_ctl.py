"""robust-ctl against the real server: every command that asks it, exit codes, mistakes of new users."""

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
from harness.certificates import Authority
from harness.config import PROTOCOLS
from harness.ctl import Ctl
from harness.rights import Mqtt
from harness.server import Server, run_cli
from harness.terminal import Terminal
from harness.waiting import PATIENCE, wait_until


@pytest.fixture
def ctl(ours, tmp_path):
    return Ctl(tmp_path, ours)


def test_a_stream_from_its_making_to_its_end(ctl, token):
    ctl.run("stream", "create", token, "--filter", f"{token}/#", "--partitions", 2, "--max-age", "7d")
    assert "there is" not in ctl.run("stream", "create", token, "--filter", f"{token}/x", code=6).splitlines()[0]
    shown = ctl.json("stream", "show", token)
    assert (shown["filters"], shown["partitions"], len(shown["logs"])) == ([f"{token}/#"], 2, 2)
    assert shown["retention"]["max_age_ms"] == 7 * 86_400_000

    ctl.run("stream", "alter", token, "--max-bytes", "1GiB", "--max-age", "none")
    retention = ctl.json("stream", "show", token)["retention"]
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


def test_lists_come_in_pages(ctl, token):
    for number in range(3):
        ctl.run("stream", "create", f"{token}-{number}")
    names = ctl.run("stream", "list", "--match", f"{token}*", "--limit", 2, "-o", "name").split()
    assert names == [f"{token}-0", f"{token}-1"]
    rest = ctl.run("stream", "list", "--match", f"{token}*", "--after", names[-1], "-o", "name").split()
    assert rest == [f"{token}-2"]


def test_records_are_found_by_offset_by_time_and_from_the_end(ctl, token):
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


def test_records_can_be_followed(ctl, token):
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
    """A tail that listens already."""
    listening = ctl.start("tail", *arguments, "--last-values", "--count", 2, "-o", "json")
    assert json.loads(listening.stdout.readline())["last_value"]
    return listening


def test_what_is_published_is_seen_at_once(ctl, token):
    ctl.run("publish", f"{token}/last", "begin", "--retain")
    listening = tail(ctl, f"{token}/#")
    ctl.run("publish", f"{token}/a/b", "hello", "--live")
    seen = json.loads(listening.stdout.readline())
    assert (seen["subject"], seen["value"], seen["last_value"]) == (f"{token}/a/b", {"text": "hello"}, False)
    assert listening.wait(10) == 0, "it ends after so many"


def test_a_client_is_looked_at_step_by_step(ctl, token):
    def steps(*arguments):
        return ctl.start("trace", *arguments, "--for", "20s", "-o", "json")

    def what(looking):
        return json.loads(looking.stdout.readline())["what"]

    client = mqtt.Client(ctl.server.address("mqtt"), client_id=token)
    with client.connect(), steps(token) as looking:
        assert what(looking) == "is connected"
        client.subscribe(f"{token}/in")
        assert what(looking) == f"subscribe {token}/in"
        ctl.run("publish", f"{token}/in", "hello")
        assert what(looking) == f"receive {token}/in, 5 bytes"
        client.publish(f"{token}/out", b"secret")
        assert what(looking) == f"publish {token}/out, 6 bytes"
        client.disconnect()
        while (last := what(looking)) != "closed":
            assert "session" in last
        with mqtt.Client(ctl.server.address("mqtt"), client_id=token).connect() as back, steps("--filter", f"{token}/+") as other:
            assert what(looking) == f"claim session {token}"
            def is_seen():
                back.publish(f"{token}/x", b"12")
                return select.select([other.stdout], [], [], 0)[0]

            wait_until(is_seen, "it is seen")
            assert what(other) == f"publish {token}/x, 2 bytes"
            other.kill()
        looking.kill()
    ctl.run("trace", code=2)


def test_a_connection_is_looked_at_by_its_id(ctl, token):
    with mqtt.Client(ctl.server.address("mqtt"), client_id=token).connect():
        (connection,) = ctl.json("connection", "list", "--match", token)
        looking = ctl.start("trace", connection["id"], "--for", "20s", "-o", "json")
        step = json.loads(looking.stdout.readline())
        assert (step["connection"], step["what"]) == (connection["id"], "is connected")
        looking.kill()
        looking.wait(10)


def test_what_is_pulled_from_a_queue_is_seen_at_its_subject(ctl, token):
    connection = amqp.connect(ctl.server.address("amqp"))
    channel = connection.channel()
    channel.queue_declare(token)
    channel.queue_bind(token, "amq.topic", token)
    looking = ctl.start("trace", "--filter", token, "--for", "20s", "-o", "json")

    def is_seen():
        ctl.run("publish", token, "hello")
        channel.basic_get(token, True)
        return select.select([looking.stdout], [], [], 0)[0]

    wait_until(is_seen, "it is seen")
    assert json.loads(looking.stdout.readline())["what"] == f"receive {token}, 5 bytes"
    looking.kill()
    looking.wait(10)
    connection.close()


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_protocol_is_really_spoken(ctl, token, protocol):
    ctl.run("stream", "create", token, "--filter", token, "--partitions", 1)
    host, port = ctl.server.address(protocol)
    address = f"{host}:{port}"
    ctl.run("publish", token, "hello", "--protocol", protocol, "--address", address)
    # What a NATS client is told does not wait for the disk.
    wait_until(lambda: ctl.json("records", token), "the message is stored")
    assert [record["value"] for record in ctl.json("records", token)] == [{"text": "hello"}]

    listening = ctl.start("tail", token, "--protocol", protocol, "--address", address, "--count", 1)
    # It says nothing before the first message: one of these comes after it listens.
    for _ in range(100):
        ctl.run("publish", token, "there")
        if listening.poll() is not None:
            break
    assert listening.wait(20) == 0
    assert listening.stdout.read() == "there\n"


def test_a_kafka_client_reads_one_topic_that_is_there(ctl, token):
    there = ["--protocol", "kafka", "--address", "%s:%d" % ctl.server.address("kafka")]
    assert "one topic" in ctl.run("tail", f"{token}/#", *there, code=2)
    assert f"no topic {token}" in ctl.run("tail", token, *there, code=1)
    assert token not in ctl.run("stream", "list", "-o", "name").splitlines(), "looking makes nothing"


def test_a_protocol_is_spoken_over_tls_where_the_server_is_asked_so(tmp_path):
    authority = Authority(tmp_path / "certificates")
    certificate, key = authority.sign("server", "localhost", "DNS:localhost")
    server = Server(tmp_path, more=f'[tls]\ncertificates = ["{certificate}"]\nkeys = ["{key}"]\n', tls=True)
    try:
        ctl = Ctl(tmp_path, server)
        trusting = ["--ca", authority.ca, "--url", "https://%s:%d" % server.tls_address("http")]
        for protocol in PROTOCOLS:
            address = "%s:%d" % server.tls_address(protocol)
            speaking = ["publish", "a", "hello", "--protocol", protocol, "--address"]
            ctl.run(*speaking, address, *trusting)
            ctl.run(*speaking, f"tls://{address}", "--ca", authority.ca)
            assert "--ca" in ctl.run(*speaking, f"tls://{address}", code=7)
            ctl.run(*speaking, "tcp://%s:%d" % server.address(protocol), *trusting)
            said = ctl.run(*speaking, "%s:%d" % server.address(protocol), *trusting, code=7)
            assert "tcp://" in said, "nothing goes in the clear unasked"
    finally:
        server.close()


def test_slow_subscribers_are_listed_the_slowest_first(ctl, token):
    def slow(name, count):
        client = mqtt.Client(ctl.server.address("mqtt"), client_id=name, clean=False, expiry=60)
        client.paho.manual_ack_set(True)
        client.connect().subscribe(f"{name}/#", 1)
        for number in range(count):
            client.publish(f"{name}/a", str(number), 1)
        return client

    with slow(f"{token}-1", 3), slow(f"{token}-2", 300), slow(f"{token}-0", 0):
        def slowest():
            return ctl.json("session", "list", "--slowest", "--match", f"{token}-*")

        wait_until(lambda: len(slowest()) == 2, "those that are behind are listed")
        first, second = slowest()
        assert (first["client"], second["client"]) == (f"{token}-2", f"{token}-1")
        assert first["behind"] >= 300 > first["unsettled"] and second["behind"] >= second["unsettled"] == 3


def test_last_values_are_listed_and_forgotten(ctl, token):
    ctl.run("publish", f"{token}/a", "21", "--retain")
    ctl.run("publish", f"{token}/b", "22", "--retain")
    found = ctl.json("last-value", "list", f"{token}/+")
    assert [(value["subject"], value["value"]["text"]) for value in found] == [(f"{token}/a", "21"), (f"{token}/b", "22")]
    ctl.run("last-value", "delete", f"{token}/a", "--yes")
    assert ctl.run("last-value", "list", f"{token}/+", "-o", "name").split() == [f"{token}/b"]


def test_subjects_are_listed_with_their_place(ctl, token):
    for name in ("b", "a", "c"):
        ctl.run("publish", f"{token}/{name}", "x")
    found = ctl.json("subject", "list", f"{token}/#")
    assert [subject["name"] for subject in found] == [f"{token}/{name}" for name in "abc"]
    assert found[0]["stream"] == "_default"
    assert len(ctl.json("subject", "list", f"{token}/#", "--limit", 2)) == 2


def test_a_queue_is_filled_looked_at_and_emptied(ctl, token):
    ctl.run("queue", "create", token)
    ctl.run("binding", "create", token, f"{token}/#")
    for number in range(3):
        ctl.run("publish", f"{token}/a", f"m{number}")
    ctl.run("publish", token, "direct", "--queue")
    ctl.run("publish", token + "x", "nowhere", "--queue", code=5)
    for _ in range(2):
        messages = ctl.json("queue", "peek", token)
        assert [message["value"]["text"] for message in messages] == ["m0", "m1", "m2", "direct"], "they stay"
        assert not any(message["redelivered"] for message in messages)
    assert ctl.json("queue", "show", token)["ready"] == 4
    assert [(queue["name"], queue["ready"]) for queue in ctl.json("queue", "list", "--match", token)] == [(token, 4)]
    (binding,) = ctl.json("binding", "list", "--queue", token)
    assert (binding["filter"], binding["source"]) == (f"{token}/#", None)
    ctl.run("binding", "delete", binding["id"], "--yes")
    assert ctl.json("binding", "list", "--queue", token) == []

    ctl.run("queue", "delete", token, "--if-empty", "--yes", code=6)
    assert "removed 4" in ctl.run("queue", "purge", token, "--yes")
    ctl.run("queue", "delete", token, "--if-empty", "--yes")
    ctl.run("queue", "show", token, code=5)
    assert ctl.json("queue", "list", "--match", token) == []


def test_spaces_are_listed(ctl):
    names = ctl.run("space", "list", "-o", "name").split()
    assert "amq.topic" in names and "amq.direct" in names
    assert ctl.json("space", "show", "amq.topic")["kind"] == "topic"
    ctl.run("space", "delete", "amq.topic", "--yes", code=6)


def test_a_group_is_moved_after_a_look_at_what_changes(ctl, token):
    ctl.run("stream", "create", token, "--partitions", 1)
    for number in range(10):
        ctl.run("publish", token, f"m{number}")
    host, port = ctl.server.address("kafka")
    consumer = Consumer(
        {"bootstrap.servers": f"{host}:{port}", "group.id": token, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    )
    consumer.subscribe([token])
    for _ in range(4):
        message = consumer.poll(20)
        assert message is not None and not message.error()
    consumer.commit(message, asynchronous=False)
    assert "stop" in ctl.run("group", "rewind", token, "--earliest", "--yes", code=6), "it is in use"
    consumer.close()

    (group,) = ctl.json("group", "list", "--match", token)
    assert (group["lag"], group["members"]) == (6, 0)
    (position,) = ctl.json("group", "show", token)["positions"]
    assert (position["offset"], position["end"]) == (4, 10)
    dry = ctl.json("group", "rewind", token, "--by=-3", "--dry-run")
    assert not dry["done"] and dry["items"][0]["to"] == 1
    assert ctl.json("group", "show", token)["lag"] == 6, "a dry run changes nothing"
    ctl.run("group", "rewind", token, "--offset", 99, "--yes")
    assert ctl.json("group", "show", token)["lag"] == 0, "the nearest offset that there is"
    ctl.run("group", "rewind", token, "--time", "1h", "--yes")
    assert ctl.json("group", "show", token)["lag"] == 10
    ctl.run("group", "delete", token, "--yes")
    ctl.run("group", "show", token, code=5)


def test_the_server_tells_of_itself(ctl):
    assert ctl.json("status")["status"] == "ready"
    assert ctl.json("storage")["health"] == "good"
    assert "robust_connections{" in ctl.run("metrics", "connections")
    assert "server" in ctl.json("version")
    assert ctl.json("whoami")["user"] == ""


def test_the_doctor_finds_something_or_nothing_and_says_which(ctl):
    done = subprocess.run(ctl.command(["doctor", "-o", "json"]), env=ctl.environment(), capture_output=True, text=True)
    found = json.loads(done.stdout)
    problems = [look for look in found if look["result"] == "problem"]
    assert done.returncode == (8 if problems else 0), done.stderr
    assert all(look["advice"] for look in problems)
    assert {"version", "ready", "clock", "open files", "storage", "sync", "users"} <= {look["check"] for look in found}


def test_a_bundle_holds_what_helpers_need_and_no_secrets(ctl, tmp_path):
    log = tmp_path / "server.log"
    log.write_text("INFO up\nINFO password=geheim\n")
    bundle = tmp_path / "bundle.tar.gz"
    done = subprocess.run(ctl.command(["debug", "bundle", bundle, "--log", log]), env=ctl.environment(), capture_output=True, text=True)
    assert done.returncode in (0, 3), done.stderr
    with tarfile.open(bundle) as archive:
        names = archive.getnames()
        everything = b"".join(archive.extractfile(name).read() for name in names)
    assert {"robust-debug/version.json", "robust-debug/metrics.txt", "robust-debug/log/server.log"} <= set(names)
    assert b"INFO up" in everything and b"geheim" not in everything
    assert "exists" in ctl.run("debug", "bundle", bundle, code=1), "nothing is written over"


def test_who_may_do_what_is_answered_with_the_reason(ctl):
    answer = ctl.json("check", "", "publish", "subject", "a/b")
    assert answer["verdict"] == "allowed" and answer["because"]
    assert "user" in ctl.run("check", "nobody-of-this-name", "publish", "subject", "a", code=5)
    assert "login" in ctl.run("user", "set", "alice", code=4).lower()


def test_top_says_that_it_needs_a_terminal(ctl):
    assert "terminal" in ctl.run("top", code=2)


def test_top_draws_what_goes_on_until_a_key_ends_it(ctl, token):
    ctl.run("queue", "create", token)
    ctl.run("publish", token, "waits", "--queue")
    with Terminal(ctl.command(["top", "--watch=200ms"]), ctl.environment()) as terminal:
        terminal.wait_for("ready", "PROTOCOL", *PROTOCOLS, "fullest queues", token, "furthest behind")
        terminal.press("q")
        assert terminal.end() == 0


def test_a_watched_list_is_shown_again_and_again_until_it_is_interrupted(ctl, token):
    ctl.run("queue", "create", f"{token}-0")
    watching = ctl.command(["queue", "list", "--match", f"{token}-*", "-o", "name", "--watch=100ms"])
    with Terminal(watching, ctl.environment()) as terminal:
        wait_until(lambda: terminal.text().count(f"{token}-0") > 1, "it is shown again")
        ctl.run("queue", "create", f"{token}-1")
        terminal.wait_for(f"{token}-1")
        terminal.process.send_signal(signal.SIGINT)
        assert terminal.end() == -signal.SIGINT
        assert set(terminal.text().split()) == {f"{token}-0", f"{token}-1"}, "it says nothing else"


@pytest.fixture
def admin(tmp_path, monkeypatch):
    """The program in the hands of an administrator, on a server of its own."""
    done = run_cli("init", "--data", tmp_path / "data", "--password-stdin", given="correct horse")
    assert done.returncode == 0, done.stderr
    monkeypatch.setenv("ROBUST_USER", "admin")
    monkeypatch.setenv("ROBUST_PASSWORD", "correct horse")
    server = Server(tmp_path)
    yield Ctl(tmp_path, server)
    server.close()


def test_the_configuration_is_changed_and_taken_back(admin):
    def log():
        (key,) = admin.json("config", "list", "--match", "node.log")
        return key["value"]

    admin.run("config", "set", "node.log=debug")
    admin.run("config", "set", "node.log=warn")
    assert log() == "warn"
    admin.run("config", "rollback", 1)
    assert log() == "debug"
    admin.run("config", "unset", "node.log")
    assert log() == "info"
    assert [change["number"] for change in admin.json("config", "history")] == [1, 2, 3, 4]
    assert [change["number"] for change in admin.json("config", "history", "--match", "node.*", "--after", "2")] == [3, 4]
    assert admin.json("config", "history", "--match", "mqtt.*") == []
    lines = admin.run("config", "history").splitlines()
    assert lines[1].endswith("node.log=debug") and lines[4].endswith(" node.log")
    assert "form KEY=VALUE" in admin.run("config", "set", "node.log", code=2)
    assert "mqtt.listen" in admin.run("config", "set", "mqtt.listen=0.0.0.0:1", code=6)
    admin.run("config", "set", "node.lag=debug", code=2)


def test_the_file_is_loaded_again_when_that_is_asked_for(admin):
    def edit(before, after):
        text = admin.server.config.read_text()
        assert before in text
        admin.server.config.write_text(text.replace(before, after))

    def shown(key):
        (found,) = admin.json("config", "list", "--match", key)
        return found["value"], found["next"]

    log = admin.server.log
    edit('log = "info"', 'log = "debug"\nlog_format = "json"')
    admin.run("config", "set", "limits.headers=99")
    assert shown("node.log") == ("info", None), "another change does not read the file"
    admin.server.process.send_signal(signal.SIGHUP)
    wait_until(lambda: shown("node.log") == ("debug", None), "the new value is in effect")
    assert shown("node.log_format") == ("text", "json"), "that one waits for the next start"
    assert shown("limits.headers") == ("99", None)
    edit('log = "debug"', 'log = "info"')
    edit("[http]", '[jwt]\nsecret = "tr0ub4dor and more than 32 bytes of it"\n\n[http]')
    with admin.server.config.open("a") as file:
        file.write('\n[[stream]]\nname = "orders"\nfilters = ["orders/#"]\n')
    waiting = ["node.log_format", "jwt.secret", "[[stream]] orders"]
    reloaded = admin.json("config", "reload")
    assert (reloaded["changed"], sorted(reloaded["waiting"])) == (["node.log"], sorted(waiting))
    again = admin.json("config", "reload")
    assert (again["changed"], sorted(again["waiting"])) == ([], sorted(waiting)), "they still wait"
    assert "[[stream]] orders takes effect at the next start" in log() and "tr0ub4dor" not in log()
    edit("[http]", "[htpp]")
    assert "did you mean [http]" in admin.run("config", "reload", code=2)


def test_fewer_connections_are_taken_at_once(admin):
    address = admin.server.address("mqtt")
    first = mqtt.Client(address).connect()
    admin.run("config", "set", "limits.connections=1")
    with socket.create_connection(address, timeout=5) as one_too_many:
        assert one_too_many.recv(1) == b"", "it is closed"
    admin.run("config", "unset", "limits.connections")
    mqtt.Client(address).connect().disconnect()
    first.disconnect()


def test_what_clients_are_told_changes_while_the_server_runs(admin):
    address = admin.server.address("mqtt")
    before = mqtt.Client(address).connect()
    admin.run("config", "set", "mqtt.keep_alive=30s", "limits.subscriptions=1")
    assert not before.subscribe("a").is_failure
    assert before.subscribe("b").value == 0x97, "the limit holds for all"
    with mqtt.Client(address, keepalive=60) as client:
        assert client.properties.ServerKeepAlive == 30
    admin.run("config", "unset", "mqtt.keep_alive", "limits.subscriptions")
    assert not before.subscribe("b").is_failure
    before.disconnect()
    assert "mqtt.redirect" in admin.run("config", "set", "mqtt.redirect=elsewhere:1883", code=6)


def test_who_is_banned_does_not_come_in(admin):
    admin.run("ban", "add", "user:eve", "--for", "1h", "--reason", "noise")
    admin.run("ban", "add", "address:10.0.0.0/8")
    bans = {ban["id"]: (ban["until_ms"] is None, ban["reason"]) for ban in admin.json("ban", "list")}
    assert bans == {"user:eve": (False, "noise"), "address:10.0.0.0/8": (True, "")}
    admin.run("ban", "remove", "address:10.0.0.0/8", "--yes")
    assert admin.run("bans", "list", "-o", "name").split() == ["user:eve"]
    admin.run("ban", "add", "eve", code=2)


def test_a_user_has_the_quota_that_it_is_given(admin):
    def eve():
        client = mqtt.Client(admin.server.address("mqtt"))
        client.paho.username_pw_set("eve", "secret")
        return client.connect()

    admin.run("user", "set", "eve")
    admin.run("user", "password", "eve", "--password-stdin", text="secret\n")
    admin.run("quota", "set", "user:eve", "--connections", 1, "--bytes-in", "1MiB")
    admin.run("quota", "set", "user:eve", "--queues", 3, "--bytes-in", "none")
    assert admin.json("quota", "show", "user:eve")["limits"] == {"connections": 1, "queues": 3}
    with eve():
        with pytest.raises(AssertionError, match="(?i)quota"):
            eve()
        admin.run("quota", "delete", "user:eve", "--yes")
        eve().disconnect()
    assert admin.json("quota", "list") == []
    admin.run("quota", "set", "tenant:acme", "--streams", 1, code=5)
    admin.run("quota", "set", "eve", "--streams", 1, code=2)


def test_a_kicked_client_is_disconnected_and_others_stay(admin):
    address = admin.server.address("mqtt")
    with mqtt.Client(address, client_id="kicked") as kicked, mqtt.Client(address, client_id="other"):
        (connection,) = admin.json("connection", "list", "--match", "kicked")
        admin.run("connection", "kick", connection["id"], "--yes")
        kicked.ended.get(timeout=PATIENCE)
        wait_until(lambda: admin.json("connection", "list", "--match", "kicked") == [], "the connection is gone")
        assert [left["client"] for left in admin.json("connection", "list")] == ["other"]


def test_a_deleted_subscription_brings_nothing_more(admin):
    with mqtt.Client(admin.server.address("mqtt"), client_id="meter", expiry=60) as client:
        client.subscribe("a", 1)
        client.subscribe("b", 1)
        (subscription,) = admin.json("subscription", "list", "--match", "a")
        admin.run("subscription", "delete", subscription["id"], "--yes")
        assert [left["filter"] for left in admin.json("subscription", "list")] == ["b"]
        client.publish("a", b"deleted", 1)
        client.publish("b", b"left", 1)
        assert client.next().payload == b"left"


def log_in(admin, user, *rights):
    """Adds a user with these rights; its connection."""
    admin.run("user", "set", user, *rights)
    admin.run("user", "password", user, "--password-stdin", text="secret\n")
    return Mqtt(admin.server.address("mqtt"), user, "secret")


def test_a_role_gives_what_it_holds_until_it_is_taken_away(admin):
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
    assert "eve" in admin.run("role", "delete", "writer", "--yes", code=6), "it is in use"
    admin.run("user", "set", "eve", "--role", "")
    assert not eve.publish("b")
    admin.run("role", "delete", "writer", "--yes")
    admin.run("role", "show", "writer", code=5)
    eve.wire.close()


def test_a_user_loses_a_grant_and_then_its_login(admin):
    grants = [f"allow publish subject {name}" for name in "ab"]
    eve = log_in(admin, "eve", *(f"--grant={grant}" for grant in grants))
    assert eve.publish("a")
    admin.run("user", "revoke", "eve", grants[0])
    assert eve.publish("b") and not eve.publish("a")
    assert sorted(admin.run("user", "list", "-o", "name").split()) == ["admin", "eve"]
    admin.run("user", "delete", "eve", "--yes")
    assert admin.run("user", "list", "-o", "name").split() == ["admin"]
    wait_until(lambda: admin.json("connection", "list") == [], "its connection ends")
    with pytest.raises(AssertionError, match="CONNACK"):
        Mqtt(admin.server.address("mqtt"), "eve", "secret")
    eve.wire.close()


def test_nobody_logs_in_with_a_deleted_token(admin, monkeypatch):
    admin.run("login", "admin", "--password-stdin", text="correct horse\n")
    # From here on there is only the token that the login has kept.
    monkeypatch.delenv("ROBUST_USER")
    monkeypatch.delenv("ROBUST_PASSWORD")
    assert admin.json("whoami")["user"] == "admin"
    (token,) = admin.json("token", "list")
    admin.run("token", "delete", token["id"], "--yes")
    admin.run("whoami", code=4)


def test_a_user_stays_in_its_tenant_until_it_is_moved(admin):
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


def test_an_administrator_looks_into_a_tenant(admin):
    admin.run("tenant", "create", "acme")
    admin.run("user", "set", "ada", "--tenant", "acme", *(f"--grant=allow all {kind} **" for kind in ("subject", "session")))
    admin.run("user", "password", "ada", "--password-stdin", text="secret\n")
    admin.run("--in", "acme", "stream", "create", "plant", "--filter", "plant/#")
    assert admin.run("stream", "list", "--match", "plant", "-o", "name") == ""
    client = mqtt.Client(admin.server.address("mqtt"), client_id="meter")
    client.paho.username_pw_set("ada", "secret")
    with client.connect():
        client.subscribe("plant/#", 1)
        admin.run("--in", "acme", "publish", "plant/1", "21")
        assert client.next().payload == b"21"
        assert [(one["tenant"], one["user"], one["client"]) for one in admin.json("connection", "list")] == [
            ("acme", "ada", "meter")
        ]
        for noun in ("session", "subscription"):
            assert admin.json(noun, "list") == []
        (session,) = admin.json("--in", "acme", "session", "list")
        assert session["client"] == "meter"
        admin.run("--in", "acme", "session", "delete", session["id"], "--yes")
    assert admin.json("--in", "acme", "records", "plant")[0]["value"] == {"text": "21"}
    assert "no tenant" in admin.run("--in", "other", "stream", "list", code=5)


def test_a_profile_names_what_the_server_does(ctl, tmp_path):
    profile = ctl.start("debug", "profile", "--for", "2s", "--file", tmp_path / "stacks")
    while profile.poll() is None:
        ctl.server.http("/metrics")
    assert profile.returncode == 0 and "::" in profile.stdout.read()
    stacks = (tmp_path / "stacks").read_text().splitlines()
    assert any(re.match(r"http;.*::.* \d+$", stack) for stack in stacks), stacks[:5]
    ctl.run("debug", "profile", "--for", "1h", code=2)
