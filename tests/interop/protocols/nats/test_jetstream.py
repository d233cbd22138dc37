"""JetStream streams with nats-py and the nats CLI: the stream API, conditions, key-value writes and other protocols.

Tests that use only the `server` fixture also pass against nats-server.
"""

import asyncio
import base64
import json
import secrets
import subprocess

import nats
import nats.errors
import pytest
from nats.js.errors import APIError, KeyNotFoundError, KeyWrongLastSequenceError, NotFoundError

from harness import amqp, kafka
from harness.api import Api
from harness.mqtt import Client
from harness.nats import RawClient, flush_fully, with_nats
from harness.probes import set_password
from harness.server import Server
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.waiting import TIMEOUT, wait_until

pytestmark = [pytest.mark.core, pytest.mark.one_worker, pytest.mark.on_cluster, pytest.mark.on_bucket]

PROTOCOL = "nats"
STORAGE = pytest.mark.parametrize("storage", ["file", "memory"])


class JetStream:
    """A synchronous client that shows the JSON and the status codes of the API."""

    def __init__(self, server, **connect):
        self.raw = RawClient(server.address("nats"), **connect)
        self.inbox = f"_INBOX.{secrets.token_hex(11)}"
        self.raw.send(f"SUB {self.inbox} 1\r\n").ping()

    def send(self, subject, body=b"", headers=None):
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        if headers:
            block = ("NATS/1.0\r\n" + "".join(f"{k}: {v}\r\n" for k, v in headers.items()) + "\r\n").encode()
            line = f"HPUB {subject} {self.inbox} {len(block)} {len(block) + len(body)}\r\n".encode() + block
        else:
            line = f"PUB {subject} {self.inbox} {len(body)}\r\n".encode()
        self.raw.send(line + body + b"\r\n")

    def receive(self):
        """Returns the status, the headers and the payload of the next response."""
        *_, block, payload = self.raw.message()
        first, *lines = block.decode().split("\r\n")
        return first[9:12], dict(line.split(": ", 1) for line in lines if line), payload

    def publish(self, subject, body=b"", headers=None):
        self.send(subject, body, headers)
        return json.loads(self.receive()[2])

    def call(self, subject, body=b""):
        return self.publish(f"$JS.API.{subject}", body)

    def ok(self, subject, body=b""):
        response = self.call(subject, body)
        assert "error" not in response, response
        return response

    def create(self, name, **config):
        return self.ok(f"STREAM.CREATE.{name}", {"name": name, "subjects": [f"{name}.>"]} | config)

    def update(self, name, **changes):
        return self.call(f"STREAM.UPDATE.{name}", self.ok(f"STREAM.INFO.{name}")["config"] | changes)

    def state(self, name, **options):
        return self.ok(f"STREAM.INFO.{name}", options)["state"]

    def span(self, name):
        state = self.state(name)
        return state["messages"], state["first_seq"], state["last_seq"]

    def get(self, name, **request):
        """Returns the sequence and payload of a message, or None if there is none."""
        response = self.call(f"STREAM.MSG.GET.{name}", request)
        if code(response) == 10037:
            return None
        return response["message"]["seq"], base64.b64decode(response["message"].get("data", ""))

    def direct(self, name, **request):
        self.send(f"$JS.API.DIRECT.GET.{name}", request)
        return self.receive()


def code(response):
    return response.get("error", {}).get("err_code")


@pytest.fixture
def js(server):
    client = JetStream(server)
    yield client
    client.raw.close()


@STORAGE
def test_stream_lifecycle_with_nats_py(server, token, storage):
    async def scenario(client):
        js = client.jetstream()
        created = await js.add_stream(name=token, subjects=[f"{token}.*"], storage=storage, description="orders")
        assert (created.config.max_msgs, created.config.duplicate_window, created.state.first_seq) == (-1, 120, 0)
        for number, subject in enumerate("aab", 1):
            ack = await js.publish(f"{token}.{subject}", b"%d" % number, headers={"Color": "red"})
            assert (ack.stream, ack.seq) == (token, number)
        info = await js.stream_info(token, subjects_filter=">")
        assert (info.config.description, info.config.storage) == ("orders", storage)
        assert info.state.subjects == {f"{token}.a": 2, f"{token}.b": 1}
        message = await js.get_last_msg(token, f"{token}.a")
        assert (message.seq, message.data, message.headers) == (2, b"2", {"Color": "red"})
        assert await js.find_stream_name_by_subject(f"{token}.z") == token
        assert token in [stream.config.name for stream in await js.streams_info()]
        assert (await js.account_info()).streams >= 1
        assert await js.delete_stream(token)
        with pytest.raises(NotFoundError):
            await js.stream_info(token)
        with pytest.raises(nats.errors.NoRespondersError):
            await client.request(f"{token}.a", timeout=TIMEOUT)

    with_nats(server.address("nats"), scenario)


@pytest.mark.single_node("a cluster accepts three replicas")
def test_create_is_idempotent_and_rejects_conflicts(js, token):
    assert js.create(token, max_msgs=5)["config"] == js.create(token, max_msgs=5)["config"]
    other = f"{token}x"
    for name, config, expected in [
        (token, {"subjects": [f"{token}.>"], "max_msgs": 6}, 10058),
        (other, {"subjects": [f"{token}.a"]}, 10065),
        (other, {"subjects": [f"{other}.*", f"{other}.a"]}, 10052),
        (other, {"subjects": ["$JS.API.>"]}, 10052),
        (other, {"name": "different"}, 10056),
        (other, {"num_replicas": 3}, 10074),
        (other, {"no_such_field": 1}, 10025),
        (other, {"sealed": True}, 10052),
    ]:
        assert code(js.call(f"STREAM.CREATE.{name}", {"name": name} | config)) == expected, config


def test_unimplemented_features_are_rejected(robustmq, js, token):
    error = js.call(f"STREAM.CREATE.{token}", {"name": token, "template_owner": "a"})["error"]
    assert error["description"] == "template_owner is not supported by RobustMQ yet"
    js.create(token)
    for header, expected in [("Nats-Incr", 10168), ("Nats-Batch-Id", 10174), ("Nats-TTL", 10166)]:
        assert code(js.publish(f"{token}.a", b"", {header: "1"})) == expected
    assert js.span(token) == (0, 0, 0)


def test_update_changes_subjects_and_limits(js, token):
    js.create(token, subjects=[f"{token}.a"])
    for _ in range(3):
        js.publish(f"{token}.a")
    assert js.update(token, subjects=[f"{token}.b"], max_msgs=2)["state"]["messages"] == 2
    assert js.publish(f"{token}.b")["seq"] == 4
    js.send(f"{token}.a")
    assert js.receive()[0] == "503"
    assert js.span(token) == (2, 3, 4)
    assert code(js.update(token, storage="memory")) == 10052


def test_raised_history_counts_existing_messages(js, token):
    js.create(token, max_msgs_per_subject=1)
    js.publish(f"{token}.a")
    assert js.update(token, max_msgs_per_subject=2)["config"]["max_msgs_per_subject"] == 2
    js.publish(f"{token}.a")
    js.publish(f"{token}.a")
    assert js.span(token) == (2, 2, 3)


def test_server_starts_after_update_of_a_configured_stream(tmp_path):
    server = Server(tmp_path, more='[[stream]]\nname = "s"\nfilters = ["a/#"]\n')
    try:
        assert JetStream(server).update("s", subjects=["b.>"])["config"]["subjects"] == ["b.>"]
        server.kill_and_restart()
        assert JetStream(server).publish("b.1") == {"stream": "s", "seq": 1}
    finally:
        server.close()


def test_purge_and_delete_keep_the_state_exact(js, token):
    js.create(token, first_seq=11)
    for subject in "abababab":
        js.publish(f"{token}.{subject}")
    assert js.ok(f"STREAM.MSG.DELETE.{token}", {"seq": 14})["success"]
    assert code(js.call(f"STREAM.MSG.DELETE.{token}", {"seq": 14})) == 10043
    assert js.ok(f"STREAM.PURGE.{token}", {"filter": f"{token}.a", "keep": 1})["purged"] == 3
    state = js.state(token, deleted_details=True, subjects_filter=">")
    assert (state["first_seq"], state["num_deleted"], state["deleted"]) == (12, 3, [13, 14, 15])
    assert (state["num_subjects"], state["subjects"]) == (2, {f"{token}.a": 1, f"{token}.b": 3})
    assert js.get(token, seq=14) is None
    assert js.get(token, seq=13, next_by_subj=f"{token}.*")[0] == 16
    assert js.ok(f"STREAM.PURGE.{token}", {"seq": 17})["purged"] == 2
    assert js.ok(f"STREAM.PURGE.{token}")["purged"] == 2
    assert js.span(token) == (0, 19, 18)


def test_subject_counts_of_many_subjects(js, token):
    js.create(token)
    expected = {f"{token}.{number}": 1 + number % 3 for number in range(100)}
    subjects = [subject for round in range(3) for subject, count in expected.items() if count > round]
    for subject in subjects:
        js.send(subject)
    assert [json.loads(js.receive()[2])["seq"] for _ in subjects] == list(range(1, len(subjects) + 1))
    js.ok(f"STREAM.MSG.DELETE.{token}", {"seq": 3})
    assert js.state(token, subjects_filter=">")["subjects"] == expected | {f"{token}.2": 2}


def test_max_age_and_max_msg_size_apply(js, token):
    assert code(js.call(f"STREAM.CREATE.{token}", {"name": token, "max_msg_size": 50 << 20})) == 10052
    js.create(token, max_age=200_000_000, max_msg_size=4)
    assert code(js.publish(f"{token}.a", b"12345")) == 10054
    js.publish(f"{token}.a", b"1234")
    wait_until(lambda: js.span(token) == (0, 2, 1), "the message expires")


def test_expectations_are_checked(js, token):
    js.create(token)
    a, b = f"{token}.a", f"{token}.b"
    assert js.publish(a, b"", {"Nats-Msg-Id": "one", "Nats-Expected-Last-Sequence": 0})["seq"] == 1
    for headers, expected in [
        ({"Nats-Expected-Stream": "other"}, 10060),
        ({"Nats-Expected-Last-Sequence": 0}, 10071),
        ({"Nats-Expected-Last-Subject-Sequence": 1}, 10071),
        ({"Nats-Expected-Last-Msg-Id": "two"}, 10070),
        ({"Nats-Rollup": "sub"}, 10111),
    ]:
        assert code(js.publish(b, b"", headers)) == expected, headers
    headers = {
        "Nats-Expected-Stream": token,
        "Nats-Expected-Last-Msg-Id": "one",
        "Nats-Expected-Last-Subject-Sequence": 1,
        "Nats-Expected-Last-Subject-Sequence-Subject": f"{token}.*",
    }
    assert js.publish(b, b"", headers)["seq"] == 2
    # After a delete, the previous message of the subject is its last one.
    assert js.publish(b)["seq"] == 3
    js.ok(f"STREAM.MSG.DELETE.{token}", {"seq": 3})
    rejected = js.publish(b, b"", {"Nats-Expected-Last-Subject-Sequence": 3})
    assert rejected["error"]["description"] == "wrong last sequence: 2"
    assert js.publish(b, b"", {"Nats-Expected-Last-Subject-Sequence": 2})["seq"] == 4


@STORAGE
def test_rejected_message_is_never_acknowledged_and_duplicate_is(js, token, storage):
    js.create(token, storage=storage, discard="new", discard_new_per_subject=True, max_msgs_per_subject=1, max_msgs=2)
    assert js.publish(f"{token}.a", b"", {"Nats-Msg-Id": 1}) == {"stream": token, "seq": 1}
    assert code(js.publish(f"{token}.a")) == 10077
    assert js.publish(f"{token}.b", b"", {"Orig-Nats-Msg-Id": 1}) == {"stream": token, "seq": 2}
    assert code(js.publish(f"{token}.c")) == 10077
    duplicate = {"stream": token, "seq": 1, "duplicate": True}
    assert js.publish(f"{token}.a", b"", {"Nats-Msg-Id": 1}) == duplicate
    js.ok(f"STREAM.MSG.DELETE.{token}", {"seq": 1})
    assert js.publish(f"{token}.a", b"", {"Nats-Msg-Id": 1}) == duplicate
    assert js.span(token) == (1, 2, 2)


@pytest.mark.parametrize("per_subject", [-1, 5])
def test_rollup_replaces_older_messages(js, token, per_subject):
    js.create(token, allow_rollup_hdrs=True, max_msgs_per_subject=per_subject)
    for subject in "aba":
        js.publish(f"{token}.{subject}")
    assert js.publish(f"{token}.a", b"", {"Nats-Rollup": "sub"})["seq"] == 4
    assert js.span(token) == (2, 2, 4)
    js.publish(f"{token}.c", b"", {"Nats-Rollup": "all"})
    assert js.span(token) == (1, 5, 5)


def test_direct_get_returns_single_messages_and_batches(js, token):
    js.create(token, allow_direct=True)
    for subject in "abab":
        js.publish(f"{token}.{subject}", subject.encode(), {"Color": "red"})
    _, headers, payload = js.direct(token, seq=2)
    assert (headers["Nats-Subject"], headers["Nats-Sequence"], headers["Color"]) == (f"{token}.b", "2", "red")
    assert payload == b"b"
    js.send(f"$JS.API.DIRECT.GET.{token}.{token}.a")
    assert js.receive()[1]["Nats-Sequence"] == "3"
    assert js.direct(token, seq=5)[0] == "404"

    def batch(**request):
        response, sequences = js.direct(token, **request), []
        while response[0] != "204":
            sequences.append(int(response[1]["Nats-Sequence"]))
            response = js.receive()
        return sequences, int(response[1]["Nats-Num-Pending"])

    assert batch(seq=1, batch=3) == ([1, 2, 3], 1)
    assert batch(seq=1, batch=9, next_by_subj=f"{token}.b") == ([2, 4], 0)
    assert batch(multi_last=[f"{token}.>"]) == ([3, 4], 0)
    assert batch(multi_last=[f"{token}.>"], up_to_seq=3) == ([2, 3], 0)
    js.update(token, allow_direct=False)
    assert js.direct(token, seq=1)[0] == "503"


@STORAGE
def test_exactly_one_client_gets_a_key_value_lock(server, token, storage):
    async def scenario(first, second, third):
        await first.jetstream().create_key_value(bucket=token, storage=storage, direct=True)
        buckets = [await client.jetstream().key_value(token) for client in (first, second, third)]
        last = 0
        for _ in range(5):
            attempts = [buckets[number % 3].update("lock", b"%d" % number, last) for number in range(100)]
            results = await asyncio.gather(*attempts, return_exceptions=True)
            assert [result for result in results if not isinstance(result, KeyWrongLastSequenceError)] == [last + 1]
            assert (await buckets[0].get("lock")).value == b"%d" % results.index(last + 1)
            with pytest.raises(APIError):
                await buckets[1].delete("lock", last + 7)
            await buckets[1].delete("lock", last + 1)
            last += 2
        assert await buckets[2].create("lock", b"again") == last + 1

    with_nats(server.address("nats"), scenario)


def test_key_is_always_found_while_it_is_overwritten(server, token):
    async def scenario(writer, reader):
        written = await writer.jetstream().create_key_value(bucket=token, storage="memory", direct=True)
        read = await reader.jetstream().key_value(token)
        await written.put("key", b"0")

        async def write():
            for _ in range(20):
                await asyncio.gather(*(written.put("key", b"1") for _ in range(20)))

        writing, revision = asyncio.create_task(write()), 0
        while not writing.done():
            previous, revision = revision, (await read.get("key")).revision
            assert revision >= previous
        await writing

    with_nats(server.address("nats"), scenario)


@pytest.mark.single_node("a cluster keeps the records of a memory stream")
def test_acknowledged_state_survives_kill(own_server):
    async def write(client):
        bucket = await client.jetstream().create_key_value(bucket="b", history=3)
        for value in range(4):
            await bucket.put("gone", b"%d" % value)
        await bucket.put("kept", b"value")
        await bucket.purge("gone")

    async def check(client):
        bucket = await client.jetstream().key_value("b")
        assert (await bucket.get("kept")).value == b"value"
        with pytest.raises(KeyNotFoundError):
            await bucket.get("gone")
        assert await bucket.update("kept", b"new", 5) == 7

    with_nats(own_server.address("nats"), write)
    js = JetStream(own_server)
    configs = {name: js.create(name, storage=name, metadata={"k": "v"})["config"] for name in ("file", "memory")}
    for name in configs:
        assert js.publish(f"{name}.a", b"1", {"Nats-Msg-Id": "id"})["seq"] == 1
    js.ok("STREAM.PURGE.file")
    own_server.kill_and_restart()

    js = JetStream(own_server)
    assert {name: js.ok(f"STREAM.INFO.{name}")["config"] for name in configs} == configs
    assert js.state("KV_b", subjects_filter=">")["subjects"] == {"$KV.b.gone": 1, "$KV.b.kept": 1}
    with_nats(own_server.address("nats"), check)
    assert js.span("file") == (0, 2, 1)
    assert js.publish("file.a", b"1", {"Nats-Msg-Id": "id"})["duplicate"]
    assert js.publish("file.a")["seq"] == 2
    assert js.state("memory")["messages"] == 0
    assert js.publish("memory.a")["seq"] > 1, "a sequence is never used twice"


SECOND = 1_000_000_000
BUCKET = {"max_msgs_per_subject": 1, "discard": "new", "allow_direct": True, "allow_rollup_hdrs": True}


def test_key_with_ttl_is_replaced_by_a_marker_that_expires(js, token):
    js.create(token, **BUCKET)
    key = f"{token}.key"
    assert js.update(token, allow_msg_ttl=True, subject_delete_marker_ttl=2 * SECOND)["config"]["allow_msg_ttl"]
    assert code(js.publish(key, b"", {"Nats-TTL": "500ms"})) == 10165
    create = {"Nats-Expected-Last-Subject-Sequence": 0}
    js.publish(f"{token}.other", b"stays")
    js.publish(key, b"value", create | {"Nats-TTL": "1s"})
    wait_until(lambda: js.span(token) == (2, 1, 3), "a marker replaces the key")
    assert js.direct(token, last_by_subj=key)[1]["Nats-Marker-Reason"] == "MaxAge"
    wait_until(lambda: js.span(token) == (1, 1, 3), "the marker expires without another one")
    assert js.publish(key, b"again", create)["seq"] == 4


def test_max_age_leaves_one_marker_per_subject(js, token):
    js.create(token, max_age=2 * SECOND, subject_delete_marker_ttl=60 * SECOND, allow_direct=True)
    for subject in "aab":
        js.send(f"{token}.{subject}")
    assert [json.loads(js.receive()[2])["seq"] for _ in range(3)] == [1, 2, 3]
    wait_until(lambda: js.span(token) == (2, 4, 5), "markers replace the messages")
    assert js.state(token, subjects_filter=">")["subjects"] == {f"{token}.a": 1, f"{token}.b": 1}
    wait_until(lambda: js.span(token) == (0, 6, 5), "the markers reach the age limit too")


def test_purged_key_stays_absent_after_its_marker_expires(own_server):
    js = JetStream(own_server)
    js.create("b", **BUCKET, subject_delete_marker_ttl=SECOND)
    for value in range(4):
        js.publish("b.key", b"%d" % value)
    js.publish("b.key", b"", {"KV-Operation": "PURGE", "Nats-Rollup": "sub", "Nats-TTL": "1s"})
    # The TTL is stored with the message, so the first restart does not lose it.
    for _ in range(2):
        own_server.kill_and_restart()
        js = JetStream(own_server)
        wait_until(lambda js=js: js.span("b") == (0, 6, 5), "the purge marker has expired")
        assert js.get("b", last_by_subj="b.key") is None
    assert js.publish("b.key")["seq"] == 6


def test_stream_changes_are_published_as_advisories(server, js, token):
    with RawClient(server.address("nats")) as watcher:
        watcher.send(f"SUB $JS.EVENT.ADVISORY.STREAM.*.{token} 1\r\n").ping()
        js.create(token)
        js.update(token, max_msgs=1)
        js.ok(f"STREAM.DELETE.{token}")
        assert [json.loads(watcher.message()[4])["action"] for _ in range(3)] == ["create", "modify", "delete"]


@pytest.mark.other_programs
def test_stream_is_a_kafka_topic_and_captures_other_protocols(robustmq, js, token):
    js.create(token)
    js.publish(f"{token}.nats", b"from nats")
    with Client(robustmq.address("mqtt")) as mqtt:
        mqtt.publish(f"{token}/mqtt", b"from mqtt", qos=1)
    with amqp.connect(robustmq.address("amqp")) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("amq.topic", f"{token}.amqp", b"from amqp")
    kafka.kcat(robustmq.address("kafka"), "-P", "-t", token, given="from kafka\n")
    expected = ["from nats", "from mqtt", "from amqp", "from kafka"]
    assert [js.get(token, seq=seq)[1].decode() for seq in range(1, 5)] == expected
    with kafka.RawClient(robustmq.address("kafka")) as wire:
        records = bytes(kafka.fetch(wire, token).records)
    assert [records.count(text.encode()) for text in expected] == [1, 1, 1, 1]


def test_kafka_partitions_are_streams(robustmq, js, token):
    with kafka.RawClient(robustmq.address("kafka")) as wire:
        kafka.create_topic(wire, f"{token}.eu", 2)
        kafka.produce(wire, f"{token}.eu", kafka.batch([(None, b"1", []), (None, b"2", [])], "gzip"), partition=1)
    names = [f"{token}~eu:0", f"{token}~eu:1"]
    assert js.ok("STREAM.NAMES", {"subject": f"{token}.*"})["streams"] == names
    assert js.ok(f"STREAM.INFO.{names[1]}")["config"]["subjects"] == [f"{token}.eu"]
    assert js.get(names[1], seq=2) == (2, b"2")
    for call in ("DELETE", "PURGE", "MSG.DELETE"):
        assert "has 2 partitions" in js.call(f"STREAM.{call}.{token}~eu", {"seq": 1})["error"]["description"]
    ack = js.publish(f"{token}.eu", b"3")
    assert js.get(ack["stream"], seq=ack["seq"])[1] == b"3"


@pytest.mark.parametrize("partitions", [1, 3])
def test_kafka_topic_discards_a_repeated_message_id(robustmq, js, token, partitions):
    with kafka.RawClient(robustmq.address("kafka")) as wire:
        kafka.create_topic(wire, token, partitions)
    first, repeated, other = (js.publish(token, b"x", {"Nats-Msg-Id": name}) for name in "aab")
    assert repeated == first | {"duplicate": True}
    assert other["seq"] == first["seq"] + 1
    assert js.ok(f"STREAM.INFO.{first['stream']}")["config"]["duplicate_window"] == 120 * 10**9


@pytest.mark.parametrize("key", [{}, {"Kafka-Key": "k"}], ids=["no key", "key"])
def test_repeated_message_from_another_connection_reaches_the_same_partition(robustmq, token, key):
    with kafka.RawClient(robustmq.address("kafka")) as wire:
        kafka.create_topic(wire, token, 3)
    clients = [JetStream(robustmq) for _ in range(6)]
    first, *repeated = (js.publish(token, b"x", {"Nats-Msg-Id": "a"} | key) for js in clients)
    for js in clients:
        js.raw.close()
    assert repeated == [first | {"duplicate": True}] * 5


def test_duplicate_without_a_reply_subject_is_counted_and_logged(own_server):
    js = JetStream(own_server)
    js.create("orders")
    js.publish("orders.eu", headers={"Nats-Msg-Id": "a"})
    block = "NATS/1.0\r\nNats-Msg-Id: a\r\n\r\n"
    js.raw.send(f"HPUB orders.eu {len(block)} {len(block)}\r\n{block}\r\n")
    wait_until(lambda: "a message with a repeated id" in own_server.log(), "the warning is logged")
    assert "robust_broker_duplicates_discarded_total 1\n" in own_server.http("/metrics")[1]
    js.raw.close()


def test_protections_apply_to_every_protocol(robustmq, js, token):
    js.create(token, deny_delete=True, deny_purge=True)
    js.publish(f"{token}.a")
    assert code(js.call(f"STREAM.MSG.DELETE.{token}", {"seq": 1})) == 10057
    assert code(js.call(f"STREAM.PURGE.{token}")) == 10110
    assert Api(robustmq).request("POST", f"streams/{token}/purge", {})[0] == 409
    assert code(js.update(token, deny_purge=False)) == 10052
    assert js.update(token, sealed=True)["config"]["sealed"]
    assert code(js.publish(f"{token}.a")) == 10109
    with kafka.RawClient(robustmq.address("kafka")) as wire:
        assert kafka.produce(wire, token, kafka.batch([(None, b"x", [])])).error_code == 44, "POLICY_VIOLATION"
    assert Api(robustmq).request("PATCH", f"streams/{token}", {"max_records": 1})[0] == 409
    assert js.span(token) == (1, 1, 1)


def test_key_value_subjects_are_private_to_nats(robustmq, js, token):
    js.create(token, subjects=[f"$KV.{token}.>"])
    with Client(robustmq.address("mqtt")) as mqtt:
        mqtt.publish(f"$KV/{token}/key", b"from mqtt", qos=1)
    assert js.publish(f"$KV.{token}.key")["seq"] == 1


def test_added_subject_reaches_offline_mqtt_session(robustmq, js, token):
    js.create(token, subjects=[f"{token}.a"])
    session = {"client_id": token, "clean": False, "expiry": 60}
    with Client(robustmq.address("mqtt"), **session) as mqtt:
        mqtt.subscribe(f"{token}/b", 1)
    js.update(token, subjects=[f"{token}.a", f"{token}.b"])
    with Client(robustmq.address("mqtt")) as publisher:
        publisher.publish(f"{token}/b", b"kept", qos=1)
    assert js.span(token) == (1, 1, 1)
    with Client(robustmq.address("mqtt"), **session) as mqtt:
        assert mqtt.next().payload == b"kept"


def test_no_ack_stream_leaves_the_reply_to_responders(server, token):
    async def scenario(client):
        async def respond(message):
            await message.respond(b"answer")

        await client.jetstream().add_stream(name=token, no_ack=True)
        await client.subscribe(token, cb=respond)
        await flush_fully(client)
        assert (await client.request(token, b"question", TIMEOUT)).data == b"answer"
        assert (await client.jetstream().get_msg(token, 1)).data == b"question"

    with_nats(server.address("nats"), scenario)


def test_response_reaches_another_connection_and_a_client_without_echo(server, js):
    with RawClient(server.address("nats"), echo=False) as raw:
        raw.send(f"PUB $JS.API.INFO {js.inbox} 0\r\n\r\n")
        assert "limits" in json.loads(js.receive()[2])
        raw.send("SUB own 1\r\nPUB $JS.API.INFO own 0\r\n\r\n")
        assert "limits" in json.loads(raw.message()[4])


def test_pipelined_requests_are_all_answered(js, token):
    js.create(token)
    for _ in range(500):
        js.send(f"$JS.API.STREAM.INFO.{token}")
    assert all(json.loads(js.receive()[2])["config"]["name"] == token for _ in range(500))


def test_grants_and_denies_apply_to_the_api(tmp_path):
    server, password = start_with_admin(tmp_path), ADMIN_PASSWORD
    try:
        admin_api, admin = Api(server, "admin", password), JetStream(server, **{"user": "admin", "pass": password})

        def grant(*grants):
            assert admin_api.request("PUT", "users/ada", {"grants": grants})[0] < 300

        def is_denied(subject, body=b""):
            return ada.call(subject, body).get("error", {}).get("code") == 403

        grant()
        set_password(server, password, "ada", "ada-secret")
        ada = JetStream(server, **{"user": "ada", "pass": "ada-secret"})
        config = admin.create("s", subjects=["open", "secret"], allow_direct=True)["config"]
        admin.publish("open", b"1")
        admin.publish("secret", b"2")
        calls = [
            ("STREAM.CREATE.t", {"name": "t"}),
            ("STREAM.UPDATE.s", config),
            ("STREAM.PURGE.s", b""),
            ("STREAM.DELETE.s", b""),
            ("STREAM.MSG.DELETE.s", {"seq": 1}),
            ("STREAM.MSG.GET.s", {"seq": 1}),
            ("STREAM.INFO.s", {"subjects_filter": ">"}),
        ]
        assert all(is_denied(*call) for call in [*calls, ("STREAM.INFO.s", b"")])
        assert not ada.ok("STREAM.NAMES")["streams"]
        grant("allow describe stream s")
        assert ada.ok("STREAM.NAMES")["streams"] == ["s"]
        assert all(is_denied(*call) for call in calls)

        # A grant for a subject allows reading only that subject, and a deny overrides a grant for the stream.
        for grants in [["allow consume subject open"], ["allow consume stream s", "deny consume subject secret"]]:
            grant(*grants)
            assert ada.direct("s", last_by_subj="open")[2] == b"1"
            assert [ada.direct("s", **get)[0] for get in ({"last_by_subj": "secret"}, {"seq": 2})] == ["403", "403"]
        admin.update("s", subjects=["open"])
        assert is_denied("STREAM.MSG.GET.s", {"seq": 2}), "the deny also protects a subject that was removed"
        grant("allow consume subject open", "deny consume stream s")
        assert ada.direct("s", last_by_subj="open")[0] == "403"

        grant("allow all stream s", "deny publish subject $JS/API/STREAM/DELETE/**")
        ada.send("$JS.API.STREAM.DELETE.s")
        assert b'Permissions Violation for Publish to "$JS.API.STREAM.DELETE.s"' in ada.raw.next_line()
        assert is_denied("STREAM.UPDATE.s", config | {"subjects": ["open", "others.>"]})
        # A response is not published where the client could not publish.
        ada.raw.send("PUB $JS.API.INFO open 0\r\n\r\n")
        assert b"Permissions Violation" in ada.raw.next_line()
        assert admin.span("s") == (2, 1, 2)
    finally:
        server.close()


@pytest.mark.other_programs
def test_nats_cli_manages_streams_and_keys(server, token):
    def cli(*arguments):
        command = [kafka.cache() / "bin/nats", "-s", "nats://{}:{}".format(*server.address("nats")), *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, stdin=subprocess.DEVNULL)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    cli("stream", "add", token, "--subjects", f"{token}.>", "--defaults")
    cli("pub", "--jetstream", f"{token}.a", "hello")
    cli("stream", "edit", token, "--max-msgs", "10", "--force")
    info = json.loads(cli("stream", "info", token, "--json"))
    assert (info["config"]["max_msgs"], info["state"]["messages"]) == (10, 1)
    assert "hello" in cli("stream", "get", token, "1")
    assert token in cli("stream", "ls")
    cli("stream", "rm", token, "--force")
    cli("kv", "add", token)
    cli("kv", "put", token, "key", "value")
    assert cli("kv", "get", token, "key", "--raw") == "value"
