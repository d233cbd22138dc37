"""JetStream features that change or move data: transforms, republish, batches, counters, limits and snapshots."""

import json
import os
import subprocess

import pytest

from harness import kafka
from harness.api import Api
from harness.mqtt import Client
from harness.nats import RawClient
from harness.probes import set_password
from harness.server import Server
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.waiting import wait_until
from test_jetstream import JetStream, code

pytestmark = pytest.mark.on_shards

PROTOCOL = "nats"


@pytest.fixture
def js(server):
    client = JetStream(server)
    yield client
    client.raw.close()


def cli(server, *arguments):
    command = [kafka.cache() / "bin/nats", "--no-context", "-s", "nats://{}:{}".format(*server.address("nats"))]
    done = subprocess.run([*command, *arguments], capture_output=True, text=True, timeout=120, stdin=subprocess.DEVNULL)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def message(js, stream, seq):
    return js.call(f"STREAM.MSG.GET.{stream}", {"seq": seq}).get("message")


def batch(js, name, messages, commit="1"):
    """Sends an atomic batch of (subject, body, headers), and returns the answer to its last message."""
    for number, (subject, body, headers) in enumerate(messages, 1):
        is_last = number == len(messages) and commit
        fields = {"Nats-Batch-Id": name, "Nats-Batch-Sequence": number} | headers
        js.send(subject, body, fields | ({"Nats-Batch-Commit": commit} if is_last else {}))
        if payload := js.receive()[2]:
            return json.loads(payload)
    return None


def test_transform_and_republish_apply_to_every_protocol(robustmq, js, token):
    transform = {"src": f"{token}.*", "dest": "stored.{{wildcard(1)}}"}
    js.create(token, subjects=[f"{token}.a"], subject_transform=transform, republish={"dest": f"{token}out.>"})
    with RawClient(robustmq.address("nats")) as watcher, Client(robustmq.address("mqtt")) as mqtt:
        watcher.send(f"SUB {token}out.> 1\r\n").ping()
        mqtt.subscribe(f"{token}/a", 0)
        js.publish(f"{token}.a", b"nats", {"Color": "red", "Nats-Stream": "forged"})
        assert mqtt.next().payload == b"nats", "subscribers get the original subject"
        mqtt.publish(f"{token}/a", b"mqtt", qos=1)
        kafka.kcat(robustmq.address("kafka"), "-P", "-t", token, given="kafka\n")
        for seq, body in enumerate([b"nats", b"mqtt", b"kafka"], 1):
            subject, *_, block, payload = watcher.message()
            headers = [tuple(line.split(": ", 1)) for line in block.decode().split("\r\n")[1:] if line]
            assert (subject.decode(), payload) == (f"{token}out.stored.a", body)
            expected = {"Nats-Stream": token, "Nats-Sequence": str(seq), "Nats-Last-Sequence": str(seq - 1)}
            assert {field for field in headers if field[0] in expected} == set(expected.items())
            assert message(js, token, seq)["subject"] == "stored.a"
    assert js.publish(f"{token}.a", b"", {"Nats-Expected-Last-Subject-Sequence": 3})["seq"] == 4


def test_invalid_transform_or_republish_is_rejected(js, token):
    for setting, expected in [
        ({"subject_transform": {"src": "a..b", "dest": "c"}}, 10155),
        ({"subject_transform": {"src": "a.*", "dest": "b.{{wildcard(2)}}"}}, 10156),
        ({"republish": {"src": ">", "dest": f"{token}.>"}}, 10052),
    ]:
        config = {"name": token, "subjects": [f"{token}.>"]} | setting
        assert code(js.call(f"STREAM.CREATE.{token}", config)) == expected, setting


def test_cycle_of_republishing_streams_ends(robustmq, js, token):
    for own, other in ("ab", "ba"):
        js.create(token + own, republish={"src": f"{token}{own}.>", "dest": f"{token}{other}.>"})
    js.publish(f"{token}a.x")
    wait_until(lambda: js.span(f"{token}a")[0] == 3, "the last republished message")
    js.publish(f"{token}b.y")
    wait_until(lambda: js.span(f"{token}b")[0] == 5, "the second message")
    assert js.span(f"{token}a")[0] == 5


def test_atomic_batch_is_stored_completely_or_not_at_all(js, token):
    js.create(token, allow_atomic=True)
    a, b = (f"{token}.a", b"1", {}), (f"{token}.b", b"2", {"Nats-Msg-Id": "id"})
    assert batch(js, "open", [a, a], commit=None) is None
    assert js.span(token)[0] == 0
    ack = batch(js, "one", [a, b, a])
    assert (ack["stream"], ack["seq"], ack["batch"], ack["count"]) == (token, 3, "one", 3)
    stale = (f"{token}.b", b"", {"Nats-Expected-Last-Subject-Sequence": 1})
    assert code(batch(js, "stale", [a, stale])) == 10071
    assert code(batch(js, "duplicate", [a, b])) == 10201
    assert code(js.publish(f"{token}.a", b"", {"Nats-Batch-Id": "open", "Nats-Batch-Sequence": 4})) == 10176
    assert js.span(token) == (3, 1, 3)
    assert batch(js, "end", [(a[0], b"", {"Nats-Expected-Last-Sequence": 3}), a], commit="eob")["count"] == 1
    assert js.span(token) == (4, 1, 4)
    js.update(token, allow_atomic=False)
    assert code(batch(js, "off", [a])) == 10174


def test_batch_reaches_subscribers_and_sessions_in_order(robustmq, js, token):
    js.create(token, allow_atomic=True)
    session = {"client_id": token, "clean": False, "expiry": 60}
    with Client(robustmq.address("mqtt"), **session) as mqtt:
        mqtt.subscribe(f"{token}/#", 1)
        assert batch(js, "b", [(f"{token}.{n}", b"%d" % n, {}) for n in range(1000)])["count"] == 1000
        assert [int(mqtt.next().payload) for _ in range(1000)] == list(range(1000))
    assert code(batch(js, "b", [(f"{token}.a", b"", {})] * 1001)) == 10199


def test_batch_headers_are_ordinary_without_a_stream(server, js, token):
    with RawClient(server.address("nats")) as watcher:
        watcher.send(f"SUB {token} 1\r\n").ping()
        for body, headers in [(b"1", {"Nats-Batch-Id": "b"}), (b"2", {"Nats-Incr": "+1"}), (b"3", None)]:
            js.send(token, body, headers)
        assert [watcher.message()[4] for _ in range(3)] == [b"1", b"2", b"3"]


@pytest.mark.parametrize("mode", ["async", "atomic", "fast"])
def test_nats_bench_publishes(server, js, token, mode):
    options = ["--create", "--stream", token, "--msgs", "2500", "--no-progress"]
    cli(server, "bench", "js", "pub", mode, token, *options, *([] if mode == "async" else ["--batch", "100"]))
    assert js.span(token) == (2500, 1, 2500)


def test_fast_batch_reports_errors_and_gaps(robustmq, js, token):
    js.create(token, allow_batched=True, max_msg_size=1)
    js.raw.send(f"SUB {js.inbox}.> 2\r\n")

    def send(name, gaps, number, operation, body="x"):
        js.raw.send(f"PUB {token}.a {js.inbox}.{name}.100.{gaps}.{number}.{operation}.$FI {len(body)}\r\n{body}\r\n")
        return json.loads(js.receive()[2])

    assert send("a", "ok", 1, 0) == {"type": "ack", "seq": 0, "msgs": 100}
    assert send("a", "ok", 3, 1) == {"type": "gap", "last_seq": 2, "seq": 3}
    assert code(send("a", "ok", 4, 1, "too large")) == 10054
    assert send("a", "ok", 5, 3) == {"stream": token, "seq": 2, "batch": "a", "count": 4}
    assert code(send("a", "ok", 6, 1)) == 10208
    js.update(token, allow_batched=False)
    assert code(send("b", "fail", 1, 0)) == 10205


def test_counter_adds_concurrent_increments(server, js, token):
    js.create(token, allow_msg_counter=True)

    clients = [JetStream(server) for _ in range(4)]
    for _ in range(10):
        for client in clients:
            client.send(f"{token}.hits", b"", {"Nats-Incr": "+3"})
    totals = [int(json.loads(client.receive()[2])["val"]) for client in clients for _ in range(10)]
    assert sorted(totals) == list(range(3, 121, 3))
    assert js.publish(f"{token}.hits", b"", {"Nats-Incr": "-200"})["val"] == "-80"
    assert json.loads(js.get(token, last_by_subj=f"{token}.hits")[1]) == {"val": "-80"}
    assert code(js.publish(f"{token}.hits")) == 10169
    assert code(js.publish(f"{token}.hits", b"x", {"Nats-Incr": "1"})) == 10170
    assert code(js.publish(f"{token}.hits", b"", {"Nats-Incr": "1.5"})) == 10171
    assert code(js.update(token, allow_msg_counter=False)) == 10052


def test_limit_per_subject_applies_above_64_and_to_old_messages(own_server):
    js = JetStream(own_server)
    js.create("s", max_msgs_per_subject=100, allow_atomic=True)

    def keeps(count):
        counts = {"s.a": count, "s.b": min(count, 20)}
        assert js.state("s", subjects_filter=">")["subjects"] == counts

    batch(js, "b", [("s.a", b"", {})] * 150 + [("s.b", b"", {})] * 20)
    keeps(100)
    assert js.span("s") == (120, 51, 170)
    js.update("s", max_msgs_per_subject=3)
    keeps(3)
    own_server.kill_and_restart()
    js = JetStream(own_server)
    js.publish("s.a")
    keeps(3)
    assert js.span("s") == (6, 149, 171)


def test_high_limit_per_subject_rejects_new_messages_exactly(js, token):
    js.create(token, max_msgs_per_subject=100, discard="new", discard_new_per_subject=True, allow_atomic=True)
    one = (f"{token}.a", b"", {})
    assert batch(js, "b", [one] * 99)["seq"] == 99
    assert code(batch(js, "b", [one] * 2)) == 10077
    assert js.publish(one[0])["seq"] == 100
    assert code(js.publish(one[0])) == 10077


def test_message_with_ttl_never_outlives_max_age(js, token):
    js.create(token, allow_msg_ttl=True, max_age=200_000_000)
    for headers in [None, {"Nats-TTL": "never"}, None]:
        js.publish(f"{token}.a", b"", headers)
    wait_until(lambda: js.span(token) == (1, 2, 3), "the age limit")
    js.publish(f"{token}.a")
    wait_until(lambda: js.span(token) == (1, 2, 4), "the age limit")


def test_compression_shrinks_the_stream_and_is_readable(own_server):
    js, body = JetStream(own_server), b"temperature=21.5;" * 200
    for name in ("none", "s2"):
        assert js.create(name, compression=name)["config"]["compression"] == name
        for _ in range(5):
            js.publish(f"{name}.a", body)
    js.ok("STREAM.MSG.DELETE.s2", {"seq": 2, "no_erase": True})
    own_server.kill_and_restart()
    js = JetStream(own_server)
    assert js.state("s2")["bytes"] * 5 < js.state("none")["bytes"]
    assert js.get("s2", seq=5) == (5, body)
    read = kafka.kcat(own_server.address("kafka"), "-C", "-t", "s2", "-o", "beginning", "-e", "-q")
    assert str(read).count(body.decode()) == 4


def test_secure_delete_is_rejected_if_it_is_explicit_or_configured(tmp_path):
    server = Server(tmp_path, more="[jetstream]\nreject_secure_delete = true\n")
    try:
        js = JetStream(server)
        js.create("s")
        js.publish("s.a")
        for request in [{}, {"no_erase": False}]:
            assert "cannot overwrite" in js.call("STREAM.MSG.DELETE.s", {"seq": 1} | request)["error"]["description"]
        js.ok("STREAM.MSG.DELETE.s", {"seq": 1, "no_erase": True})
    finally:
        server.close()


@pytest.mark.parametrize("retention", ["limits", "interest"])
def test_backup_and_restore_keep_messages_gaps_and_consumers(own_server, tmp_path, retention):
    js = JetStream(own_server)
    config = js.create("s", retention=retention, max_msgs=1000)["config"]
    js.ok("CONSUMER.CREATE.s.c", {"stream_name": "s", "config": {"durable_name": "c", "ack_policy": "explicit"}})
    for number in range(1, 21):
        js.publish(f"s.{number}", os.urandom(100_000), {"Number": number})
    for seq in (7, 8, 20):
        js.ok("STREAM.MSG.DELETE.s", {"seq": seq, "no_erase": True})
    js.send("$JS.API.CONSUMER.MSG.NEXT.s.c", {"batch": 3})
    acks = [js.raw.message()[2].decode() for _ in range(3)]
    for ack in (acks[0], acks[2]):
        js.send(ack, b"+ACK")
        js.receive()
    wait_until(lambda: js.span("s")[0] == (17 if retention == "limits" else 15), "interest retention")
    before = js.span("s"), [message(js, "s", seq) for seq in range(1, 21)]
    cli(own_server, "stream", "backup", "s", tmp_path / "backup", "--no-progress")
    js.ok("STREAM.DELETE.s")
    cli(own_server, "stream", "restore", tmp_path / "backup", "--no-progress")
    own_server.kill_and_restart()

    js = JetStream(own_server)
    assert js.ok("STREAM.INFO.s")["config"] == config
    assert (js.span("s"), [message(js, "s", seq) for seq in range(1, 21)]) == before
    info = js.ok("CONSUMER.INFO.s.c")
    assert (info["num_ack_pending"], info["num_pending"], info["ack_floor"]["stream_seq"]) == (1, 14, 1)
    js.send("$JS.API.CONSUMER.MSG.NEXT.s.c", {"batch": 6})
    assert [int(js.receive()[1]["Number"]) for _ in range(6)] == [2, 4, 5, 6, 9, 10]
    assert js.publish("s.new")["seq"] == 21


def test_failed_or_abandoned_restore_leaves_no_stream(robustmq, js, token):
    request = {"config": {"name": token}, "state": {}}
    for chunk, reason in [(b"\xff\x06\x00\x00other!", "nats-server"), (b"", "incomplete")]:
        subject = js.ok(f"STREAM.RESTORE.{token}", request)["deliver_subject"]
        assert code(js.call(f"STREAM.RESTORE.{token}", request)) == 10130
        assert reason in js.publish(subject, chunk)["error"]["description"]
        assert code(js.call(f"STREAM.INFO.{token}")) == 10059
    other = JetStream(robustmq)
    subject = other.ok(f"STREAM.RESTORE.{token}", request)["deliver_subject"]
    assert code(js.publish(subject, b"x")) == 10003, "a transfer belongs to its connection"
    other.raw.close()
    wait_until(lambda: code(js.call(f"STREAM.INFO.{token}")) == 10059, "the deletion")


@pytest.mark.performance
def test_backup_and_restore_need_little_memory(tmp_path):
    size = int(os.environ.get("BACKUP_MIB", 512))
    server = Server(tmp_path, more='[memory]\nbudget = "64MiB"\n')
    try:
        js = JetStream(server)
        js.create("s")
        for _ in range(2 * size):
            js.publish("s.a", os.urandom(1 << 19))
        before = server.rss_bytes(peak=True)
        cli(server, "stream", "backup", "s", tmp_path / "backup", "--no-progress")
        js.ok("STREAM.DELETE.s")
        cli(server, "stream", "restore", tmp_path / "backup", "--no-progress")
        after = server.rss_bytes(peak=True)
        print(f"{size} MiB: peak memory {before >> 20} MiB before and {after >> 20} MiB after")
        assert js.span("s")[0] == 2 * size
        assert after - before < 48 << 20
    finally:
        server.close()


def test_republish_batches_and_snapshots_need_permissions(tmp_path):
    server, password = start_with_admin(tmp_path), ADMIN_PASSWORD
    try:
        admin = JetStream(server, **{"user": "admin", "pass": password})
        grants = ["allow create stream own*", "allow consume subject own/**", "allow publish subject s/open"]
        grants.append("allow publish subject out/**")
        assert Api(server, "admin", password).request("PUT", "users/ada", {"grants": grants})[0] < 300
        set_password(server, password, "ada", "ada-secret")
        ada = JetStream(server, **{"user": "ada", "pass": "ada-secret"})
        admin.create("s", allow_atomic=True)
        config = {"name": "own", "subjects": ["own.>"], "republish": {"dest": "s.>"}}
        assert ada.call("STREAM.CREATE.own", config)["error"]["code"] == 403
        ada.ok("STREAM.CREATE.own", config | {"republish": {"dest": "out.>"}})
        assert batch(ada, "b", [("s.open", b"", {}), ("s.secret", b"", {})])["error"]["code"] == 403
        assert batch(ada, "b", [("s.open", b"", {})] * 2)["seq"] == 2
        assert ada.call("STREAM.SNAPSHOT.s", {"deliver_subject": ada.inbox})["error"]["code"] == 403

        with RawClient(server.address("nats"), **{"user": "admin", "pass": password}) as watcher:
            watcher.send("SUB out.> 1\r\n").ping()
            admin.publish("own.a", b"before")
            assert watcher.message()[-1] == b"before"
            denied = {"grants": [*grants, "deny consume subject own/secret"]}
            assert Api(server, "admin", password).request("PUT", "users/ada", denied)[0] < 300
            wait_until(lambda: "republish" not in admin.ok("STREAM.INFO.own")["config"], "the rule is removed")
            admin.publish("own.secret", b"after")
            watcher.send("PUB out.end 3\r\nend\r\n")
            assert watcher.message()[-1] == b"end"
    finally:
        server.close()
