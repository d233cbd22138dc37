"""JetStream behavior that the tools and the mirrors of nats-server rely on.

Tests that use only the `server` fixture also pass against nats-server.
"""

import base64
import contextlib
import json
import random

import pytest

from harness.links import NatsServer
from harness.servers import IS_CLUSTER
from harness.waiting import wait_until
from test_jetstream import JetStream, code
from test_jetstream_accounts import MIRROR
from test_jetstream_consumers import Wire
from test_jetstream_data import cli

pytestmark = pytest.mark.on_shards

PROTOCOL = "nats"


@pytest.fixture
def js(server):
    client = JetStream(server)
    yield client
    client.raw.close()


def test_version_and_api_level_agree_everywhere(js, token):
    metadata = js.create(token)["config"]["metadata"]
    assert js.raw.info["version"] == metadata["_nats.ver"] and metadata["_nats.ver"].startswith("2.15.")
    assert js.raw.info["api_lvl"] == js.ok("INFO")["api"]["level"] == int(metadata["_nats.level"]) == 5


def test_consumer_of_a_mirror_is_refused_when_the_stream_is_another_one(js, token):
    def create(identity):
        config = MIRROR | {"deliver_subject": f"{token}-out"}
        headers = {"Nats-Required-Api-Level": 5, "Nats-Stream-Identity": identity}
        js.send(f"$JS.API.CONSUMER.CREATE.{token}.{MIRROR['name']}", {"stream_name": token, "config": config}, headers)
        _, headers, body = js.receive()
        return headers.get("Nats-Stream-Identity"), code(json.loads(body))

    js.create(token)
    first, _ = create("")
    assert first and create(first) == (first, None)
    js.ok(f"STREAM.DELETE.{token}")
    js.create(token)
    assert create(first) == (None, 10225)


def test_mirror_direct_needs_a_mirror(js, token):
    assert code(js.call(f"STREAM.CREATE.{token}", {"name": token, "mirror_direct": True})) == 10052


def test_placement_is_checked_only_in_a_cluster(js, token):
    def create(**placement):
        return js.call(f"STREAM.CREATE.{token}", {"name": token, "placement": placement})

    assert code(create(preferred="n1")) == 10052
    if IS_CLUSTER:
        assert code(create(cluster="other")) == code(create(tags=["ssd"])) == 10005
    placement = {"cluster": js.raw.info["cluster"]} if IS_CLUSTER else {"cluster": "east", "tags": ["ssd"]}
    assert create(**placement)["config"]["placement"] == placement
    assert code(create(**placement)) is None


def test_fast_batch_ping_is_answered_on_its_own_reply_subject(js, token):
    js.create(token, allow_batched=True)
    js.raw.send(f"SUB {js.inbox}.> 2\r\n")

    def send(number, operation):
        reply = f"{js.inbox}.a.100.fail.{number}.{operation}.$FI"
        js.raw.send(f"PUB {token}.a {reply} 0\r\n\r\n")
        return reply.encode()

    send(1, 0)
    js.receive()
    send(2, 1)
    # The second ping names an earlier message, which does not end the batch.
    for number in (2, 1):
        reply = send(number, 4)
        subject, *_, payload = js.raw.message()
        assert (subject, json.loads(payload)["type"]) == (reply, "ack")
    send(3, 2)
    assert json.loads(js.receive()[2])["count"] == 3


def test_retention_changes_between_limits_and_interest(server, js, token):
    wire = Wire(server)
    wire.stream(token, 3)
    js.publish(f"{token}.unwanted")
    wire.put(token, filter_subject=f"{token}.a")

    def acknowledge_next():
        wire.pull(token, batch=1)
        wire.request(wire.next()[2], b"+ACK")

    acknowledge_next()
    assert code(js.update(token, retention="workqueue")) == 10052
    assert js.update(token, retention="interest")["config"]["retention"] == "interest"
    wait_until(lambda: js.get(token, seq=1) is None, "the acknowledged message is removed")
    acknowledge_next()
    wait_until(lambda: js.get(token, seq=2) is None, "the next one is removed")
    assert js.get(token, seq=3) == (3, b"2")
    assert js.update(token, retention="limits")["config"]["retention"] == "limits"
    acknowledge_next()
    js.publish(f"{token}.unwanted", b"kept")
    assert (js.get(token, seq=3), js.get(token, seq=5)) == ((3, b"2"), (5, b"kept"))


def test_origin_of_a_mirror_keeps_limits_retention(robustmq, js, token):
    js.create(token)
    js.create(f"{token}-copy", subjects=[], mirror={"name": token})
    assert "remove the mirror" in js.update(token, retention="interest")["error"]["description"]
    alternates = [one["name"] for one in js.ok(f"STREAM.INFO.{token}").get("alternates", [])]
    assert alternates == ([token, f"{token}-copy"] if IS_CLUSTER else [])


@pytest.mark.one_shard("a stream on a data shard cannot get this setting")
def test_discard_new_per_subject_is_added_to_a_stream_with_messages(js, token):
    js.create(token)
    for body in (b"1", b"2", b"3"):
        js.publish(f"{token}.a", body)
    assert code(js.update(token, discard="new", max_msgs_per_subject=2, discard_new_per_subject=True)) is None
    assert code(js.publish(f"{token}.a")) == 10077
    assert js.span(token) == (2, 2, 3)


def test_backup_of_nats_server_is_restored(robustmq, js, token, tmp_path):
    # The payloads repeat at several distances, and together they need several frames.
    generator = random.Random(1)
    payloads = [generator.randbytes(size) * (200_000 // size) + b"end" for size in (1, 7, 300, 5_000, 100_000)] * 2
    with contextlib.closing(NatsServer(tmp_path, "origin", "")) as origin:
        writer, wire = JetStream(origin), Wire(origin)
        writer.create(token)
        for number, payload in enumerate([*payloads, b"last"]):
            writer.publish(f"{token}.{number}", payload, {"Color": "red"} if number % 2 else None)
        for deleted in (5, 11):
            writer.ok(f"STREAM.MSG.DELETE.{token}", {"seq": deleted})
        wire.put(token)
        wire.pull(token, batch=3)
        _, second, _ = [wire.next() for _ in range(3)]
        wire.request(second[2], b"+ACK")
        time = writer.ok(f"STREAM.MSG.GET.{token}", {"seq": 2})["message"]["time"]
        cli(origin, "stream", "backup", token, tmp_path / "backup", "--no-progress")
    cli(robustmq, "stream", "restore", tmp_path / "backup", "--no-progress")
    assert js.span(token) == (9, 1, 11)
    for seq, payload in enumerate(payloads, 1):
        assert js.get(token, seq=seq) == (None if seq == 5 else (seq, payload))
    message = js.ok(f"STREAM.MSG.GET.{token}", {"seq": 2})["message"]
    assert (message["subject"], message["time"][:19]) == (f"{token}.1", time[:19])
    assert b"Color: red" in base64.b64decode(message["hdrs"])
    wire = Wire(robustmq)
    wire.pull(token, batch=3)
    assert [wire.next()[3] for _ in range(3)] == [payloads[0], payloads[2], payloads[3]]
