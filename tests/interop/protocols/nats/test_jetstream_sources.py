"""Mirrors and sources: within one server, and across a leaf node link with RobustMQ or nats-server."""

import base64
import json
import secrets

import pytest

from harness import kafka
from harness.api import Api
from harness.librdkafka import add_partitions, new_topic, write
from harness.links import Client
from harness.probes import set_password
from harness.servers import IS_CLUSTER, ADMIN_PASSWORD, start_with_admin
from harness.waiting import wait_until
from test_jetstream_consumers import Wire, error_code
from test_jetstream_data import cli

pytestmark = pytest.mark.on_shards

PROTOCOL = "nats"


class Streams(Wire):
    """A client with shortcuts for the stream API. It answers the pings of nats-server."""

    def __init__(self, server, **connect):
        self.raw = Client(server, **connect)
        self.api, self.inbox = (f"_INBOX.{secrets.token_hex(11)}" for _ in range(2))
        self.raw.send(f"SUB {self.api} 1\r\nSUB {self.inbox} 2\r\n").ping()

    def create(self, name, **config):
        return self.request(f"$JS.API.STREAM.CREATE.{name}", {"name": name} | config)

    def add(self, name, **config):
        return self.ok(f"STREAM.CREATE.{name}", {"name": name} | config)

    def update(self, name, **config):
        return self.request(f"$JS.API.STREAM.UPDATE.{name}", {"name": name} | config)

    def info(self, name):
        return self.ok(f"STREAM.INFO.{name}")

    def publish(self, subject, *payloads):
        for payload in payloads:
            assert "seq" in self.request(subject, payload.encode())

    def messages(self, name):
        """Returns all messages of a stream, with decoded payloads and headers."""
        found = []
        while True:
            body = {"seq": found[-1]["seq"] + 1 if found else 1, "next_by_subj": ">"}
            message = self.request(f"$JS.API.STREAM.MSG.GET.{name}", body).get("message")
            if message is None:
                return found
            found.append(message | {key: base64.b64decode(message.get(key, "")).decode() for key in ("data", "hdrs")})

    def await_payloads(self, name, expected):
        """Waits for the last expected payload, and asserts that the stream has exactly the expected ones."""

        def payloads():
            found = [message["data"] for message in self.messages(name)]
            return found if expected[-1] in found else None

        assert wait_until(payloads, f"{name} has {expected[-1]}") == expected


@pytest.fixture
def js(server):
    client = Streams(server)
    yield client
    client.raw.close()


def test_mirror_keeps_sequences_times_and_gaps(server, js, token):
    js.stream(token)
    for number, last in enumerate("abaab"):
        js.publish(f"{token}.{last}", str(number))
    js.add(f"{token}M", mirror={"name": token, "filter_subject": f"{token}.a", "opt_start_seq": 2})
    js.publish(f"{token}.a", "live")
    js.await_payloads(f"{token}M", ["2", "3", "live"])
    assert js.messages(f"{token}M") == [m for m in js.messages(token)[1:] if m["subject"].endswith(".a")]
    assert "subjects" not in js.info(f"{token}M")["config"]
    read = kafka.kcat(server.address("kafka"), "-C", "-t", f"{token}M", "-o", "beginning", "-e", "-q")
    assert read.split() == ["2", "3", "live"]


def test_sources_are_renamed_and_name_their_origin(js, token):
    js.stream(token)
    js.publish(f"{token}.a", "one")
    js.publish(f"{token}.b", "skipped")
    js.publish(f"{token}.c", "two")
    transforms = [{"src": f"{token}.a", "dest": "renamed"}, {"src": f"{token}.c", "dest": ""}]
    js.add(f"{token}S", sources=[{"name": token, "subject_transforms": transforms}])
    js.await_payloads(f"{token}S", ["one", "two"])
    first, second = js.messages(f"{token}S")
    assert (first["subject"], second["subject"], second["seq"]) == ("renamed", f"{token}.c", 2)
    assert f"Nats-Stream-Source: {token} 1 {token}.a renamed {token}.a\r\n" in first["hdrs"]
    # The records are readable before the copier learns of their commit.
    wait_until(lambda: js.info(f"{token}S")["sources"][0]["lag"] == 0, "the source has no lag")
    (source,) = js.info(f"{token}S")["sources"]
    assert (source["name"], source["lag"], source.get("error")) == (token, 0, None) and source["active"] >= 0


@pytest.mark.parametrize("kind", ["mirror", "sources"])
def test_copy_continues_when_the_origin_is_created_again(js, token, kind):
    js.stream(token, messages=3)
    js.add(f"{token}C", **{kind: {"name": token} if kind == "mirror" else [{"name": token}]})
    js.await_payloads(f"{token}C", ["0", "1", "2"])
    js.ok(f"STREAM.DELETE.{token}")

    def error():
        progress = js.info(f"{token}C")[kind]
        return error_code(progress if kind == "mirror" else progress[0])

    assert wait_until(error, "the missing origin is reported") == 404
    js.stream(token)
    js.publish(f"{token}.a", "new")
    js.await_payloads(f"{token}C", ["0", "1", "2", "new"])
    wait_until(lambda: not error(), "the error is cleared")


def test_source_is_not_copied_again_after_purge_restart_and_updates(own_server):
    js = Streams(own_server)
    js.stream("A", messages=5)
    js.stream("B")
    source = {"name": "A", "opt_start_time": "2020-01-01T00:00:00Z"}
    js.add("S", sources=[source])
    js.await_payloads("S", ["0", "1", "2", "3", "4"])
    js.ok("STREAM.PURGE.S")
    own_server.kill_and_restart()
    js = Streams(own_server)
    js.publish("A.a", "restarted")
    js.await_payloads("S", ["restarted"])
    for limit in (100, 200):
        assert "error" not in js.update("S", sources=[source, {"name": "B"}], max_msgs=limit)
    js.publish("A.a", "updated")
    js.await_payloads("S", ["restarted", "updated"])
    if IS_CLUSTER:
        # Each change of the leader can leave a consumer on a data shard until it has been idle for 30 seconds.
        wait_until(lambda: js.info("A")["state"]["consumer_count"] == 1, "the former consumers expire", 45)
    assert js.info("A")["state"]["consumer_count"] == 1
    assert "error" not in js.update("S", sources=[{"name": "B"}])
    js.publish("A.a", "removed")
    js.publish("B.a", "last")
    js.await_payloads("S", ["restarted", "updated", "last"])
    assert js.info("A")["state"]["consumer_count"] == 0


@pytest.mark.parametrize("retention", ["workqueue", "interest"])
def test_origin_keeps_messages_until_they_are_copied(own_server, retention):
    js = Streams(own_server)
    js.stream("Q", retention=retention)
    js.add("S", sources=[{"name": "Q"}], max_msgs=2, discard="new")
    wait_until(lambda: js.info("Q")["state"]["consumer_count"], "the source has a consumer")
    js.publish("Q.a", "0", "1", "2", "3")
    js.await_payloads("S", ["0", "1"])
    wait_until(lambda: "error" in js.info("S")["sources"][0], "the full stream is reported")
    own_server.kill_and_restart()
    js = Streams(own_server)
    js.ok("STREAM.PURGE.S")
    js.await_payloads("S", ["2", "3"])
    wait_until(lambda: js.count("Q") == 0, "the origin is empty")
    js.ok("STREAM.DELETE.S")
    wait_until(lambda: js.info("Q")["state"]["consumer_count"] == 0, "the consumer is deleted")


def test_restored_mirror_continues_after_its_messages(server, js, token, tmp_path):
    js.stream(token, messages=2)
    cli(server, "stream", "add", f"{token}M", "--mirror", token, "--defaults")
    js.await_payloads(f"{token}M", ["0", "1"])
    cli(server, "stream", "backup", f"{token}M", tmp_path / "backup", "--no-progress")
    js.ok(f"STREAM.DELETE.{token}M")
    js.publish(f"{token}.a", "2")
    cli(server, "stream", "restore", tmp_path / "backup", "--no-progress")
    js.await_payloads(f"{token}M", ["0", "1", "2"])


def test_source_skips_and_counts_a_message_that_is_too_large(server, js, token):
    js.stream(token)
    js.publish(f"{token}.a", "small", "x" * 100, "last")
    js.add(f"{token}S", sources=[{"name": token}], max_msg_size=10)
    js.await_payloads(f"{token}S", ["small", "last"])
    assert 'robust_stream_sources_records_total{result="skipped"} 1\n' in server.http("/metrics")[1]


def test_mirror_copies_a_backlog_of_small_and_large_messages(js, token):
    js.stream(token)
    for number in range(3000):
        js.send(f"{token}.a", b"x" * (900_000 if number % 1000 > 990 else 10))
    js.publish(f"{token}.a", "last")
    js.add(f"{token}M", mirror={"name": token})
    wait_until(lambda: js.count(f"{token}M") == 3001, "the mirror is complete", 30)
    assert js.info(f"{token}M")["state"]["last_seq"] == 3001


def test_cycles_are_rejected_unless_filters_separate_them(js, token):
    a, b, c = (f"{token}{last}" for last in "ABC")
    assert js.create(a, mirror={"name": a})["error"]["description"] == "detected cycle"
    js.add(a, subjects=[f"{a}.>"], sources=[{"name": b, "filter_subject": f"{b}.>"}])
    js.add(c, sources=[{"name": a}])
    assert js.create(b, subjects=[f"{b}.>"], sources=[{"name": c}])["error"]["description"] == "detected cycle"
    js.add(b, subjects=[f"{b}.>"], sources=[{"name": a, "filter_subject": f"{a}.>"}])
    js.publish(f"{a}.x", "a")
    js.await_payloads(b, ["a"])
    js.publish(f"{b}.x", "b")
    js.await_payloads(a, ["a", "b"])


@pytest.mark.parametrize(
    ("config", "code"),
    [
        ({"mirror": {"name": "A"}, "subjects": ["x"]}, 10034),
        ({"mirror": {"name": "A"}, "sources": [{"name": "B"}]}, 10031),
        ({"mirror": {"name": "A.B"}}, 10142),
        ({"sources": [{"name": "A"}, {"name": "A"}]}, 10140),
        ({"sources": [{"name": "A", "subject_transforms": [{"src": "a.*"}, {"src": "a.b"}]}]}, 10147),
        ({"sources": [{"name": "A", "external": {"api": "$JS.API"}}]}, 10021),
    ],
)
def test_invalid_origins_are_rejected(js, token, config, code):
    assert js.create(token, **config)["error"]["err_code"] == code


def test_mirror_answers_direct_gets_for_a_missing_origin(js, token):
    js.stream(token, messages=1, allow_direct=True)
    js.add(f"{token}M", mirror={"name": token}, mirror_direct=True)
    js.await_payloads(f"{token}M", ["0"])
    js.ok(f"STREAM.DELETE.{token}")
    js.send(f"$JS.API.DIRECT.GET.{token}", json.dumps({"seq": 1}).encode(), js.inbox)
    _, headers, _, payload = js.next()
    assert payload == b"0" and f"Nats-Stream: {token}M" in headers


def test_grants_and_denies_apply_to_origins_and_copies(tmp_path):
    password = ADMIN_PASSWORD
    server = start_with_admin(tmp_path)
    try:
        api, admin = Api(server, "admin", password), Streams(server, **{"user": "admin", "pass": password})

        def grant(*grants):
            assert api.request("PUT", "users/ada", {"grants": grants})[0] < 300

        own = ["allow all stream own*"]
        grant(*own)
        set_password(server, password, "ada", "ada-secret")
        ada = Streams(server, **{"user": "ada", "pass": "ada-secret"})
        admin.stream("s", messages=1)
        assert error_code(ada.create("own", mirror={"name": "s"})) == 403

        grant(*own, "allow consume stream s")
        ada.add("own", mirror={"name": "s"})
        ada.await_payloads("own", ["0"])
        grant(*own)
        admin.publish("s.a", "secret")
        server.kill_and_restart()
        admin = Streams(server, **{"user": "admin", "pass": password})
        ada = Streams(server, **{"user": "ada", "pass": "ada-secret"})
        assert "permission denied" in str(wait_until(lambda: admin.info("own")["mirror"].get("error"), "it stops"))
        assert admin.count("own") == 1

        admin.add("plain", mirror={"name": "s"})
        admin.add(
            "renamed", sources=[{"name": "s", "subject_transforms": [{"src": "s.*", "dest": "public.{{wildcard(1)}}"}]}]
        )
        admin.await_payloads("renamed", ["0", "secret"])
        admin.await_payloads("plain", ["0", "secret"])
        reads = [("plain", {"seq": 1}), ("renamed", {"seq": 1}), ("renamed", {"last_by_subj": "public.a"})]
        watch = {"mem_storage": True, "inactive_threshold": 10**10, "filter_subject": "public.>"}
        for denies, code in [([], None), (["deny consume subject s/a"], 403), (["deny consume stream s"], 403)]:
            grant("allow consume stream **", *denies)
            for stream, body in reads:
                assert error_code(ada.request(f"$JS.API.STREAM.MSG.GET.{stream}", body)) == code, (denies, stream)
            assert error_code(ada.put("renamed", "watch", **watch)) == code
    finally:
        server.close()


def test_mirror_reports_that_its_origin_has_gained_partitions(robustmq, token):
    new_topic(robustmq, token)
    client = Streams(robustmq)
    client.add(f"{token}-copy", mirror={"name": token})
    write(robustmq, token, b"first")
    client.await_payloads(f"{token}-copy", ["first"])
    add_partitions(robustmq, token, 2)

    def error():
        write(robustmq, token, b"more")
        return client.info(f"{token}-copy")["mirror"].get("error")

    assert "several partitions" in wait_until(error, "the mirror reports an error")["description"]
