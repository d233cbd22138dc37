"""JetStream messages keep their subjects and their permissions through deletes, transforms, schedules and restores."""

import json
import re

import pytest

from harness import amqp
from harness.api import Api
from harness.mqtt import Client
from harness.probes import set_password
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.waiting import wait_until
from test_jetstream import JetStream, code
from test_jetstream_data import batch, cli, message
from test_jetstream_schedules import at, schedule, subjects

pytestmark = pytest.mark.on_shards

PROTOCOL = "nats"


def metric(server, name):
    text = server.http("/metrics")[1]
    found = re.search(rf"^{re.escape(name)} (\d+)$", text if isinstance(text, str) else text.decode(), re.MULTILINE)
    return int(found[1])


@pytest.fixture
def secured(tmp_path):
    """A server with authentication, its administrator's client and password, and a function that adds a user."""
    server, password = start_with_admin(tmp_path), ADMIN_PASSWORD

    def add_user(name, *grants):
        assert Api(server, "admin", password).request("PUT", f"users/{name}", {"grants": list(grants)})[0] < 300
        set_password(server, password, name, f"{name}-secret")
        return JetStream(server, **{"user": name, "pass": f"{name}-secret"})

    yield server, JetStream(server, **{"user": "admin", "pass": password}), password, add_user
    server.close()


def is_denied(response):
    return response.get("error", {}).get("code") == 403


@pytest.mark.parametrize("storage", ["file", "memory"])
def test_messages_keep_their_subjects_after_deletes_in_their_batch(server, token, storage):
    js = JetStream(server)
    js.create(token, storage=storage, allow_atomic=True)
    batch(js, "b", [(f"{token}.{seq}", b"%d" % seq, {}) for seq in range(1, 201)])
    for seq in (1, 70, 71):
        js.ok(f"STREAM.MSG.DELETE.{token}", {"seq": seq, "no_erase": True})
    kept = [seq for seq in range(1, 201) if seq not in (1, 70, 71)]
    assert [message(js, token, seq)["subject"] for seq in kept] == [f"{token}.{seq}" for seq in kept]
    js.ok(f"CONSUMER.CREATE.{token}.c", {"stream_name": token, "config": {"name": "c", "ack_policy": "none"}})
    js.send(f"$JS.API.CONSUMER.MSG.NEXT.{token}.c", {"batch": len(kept)})
    delivered = [js.raw.message() for _ in kept]
    assert [(of[0].decode(), int(of[4])) for of in delivered] == [(f"{token}.{seq}", seq) for seq in kept]


def test_keys_keep_their_values_when_another_key_is_replaced(server, token):
    js = JetStream(server)
    js.create(token, max_msgs_per_subject=1, allow_direct=True)
    keys = [f"{token}.{number}" for number in range(200)]
    for written in (keys, keys[::2]):
        for key in written:
            js.send(key, key.encode())
        assert all("seq" in json.loads(js.receive()[2]) for _ in written)
    for key in keys:
        _, headers, value = js.direct(token, last_by_subj=key)
        assert (headers["Nats-Subject"], value.decode()) == (key, key)


def test_many_large_runs_complete_without_filling_the_write_queue(configured):
    server = configured('[memory]\nbudget = "64MiB"\n')
    js = JetStream(server)
    js.create("s", allow_msg_schedules=True)
    js.publish("s.source", b"x" * 500_000)
    headers = schedule(at(1), "s.out", Source="s.source", Rollup="sub")
    for number in range(300):
        js.send(f"s.{number}", b"", headers)
    assert all("error" not in json.loads(js.receive()[2]) for _ in range(300))
    wait_until(lambda: subjects(js, "s") == {"s.source": 1, "s.out": 1}, "every schedule has run", 60)
    assert js.span("s")[2] == 601
    assert metric(server, "robust_storage_rejected_busy_total") == 0


def test_conditions_of_a_batch_apply_to_the_transformed_subjects(server, token):
    js = JetStream(server)
    js.create(token, allow_atomic=True, subject_transform={"src": f"{token}.*", "dest": "lock"})
    is_free = {"Nats-Expected-Last-Subject-Sequence": 0}
    assert code(batch(js, "b", [(f"{token}.a", b"", is_free), (f"{token}.b", b"", is_free)])) in (10071, 10164)
    assert batch(js, "b", [(f"{token}.a", b"", is_free), (f"{token}.b", b"", {})])["seq"] == 2


@pytest.mark.performance
def test_idle_batch_frees_its_memory(configured):
    server, used = configured(""), 'robust_memory_used_bytes{class="connections"}'
    js = JetStream(server)
    js.create("s", allow_atomic=True)
    batch(js, "b", [("s.a", b"x" * 1_000_000, {})] * 8, commit=None)
    wait_until(lambda: metric(server, used) > 7_000_000, "the batch is counted")
    wait_until(lambda: metric(server, used) < 4_000_000, "the batch is abandoned", 20)


def test_transform_cannot_forge_a_message_for_a_session(secured):
    server, _, password, add_user = secured
    eve = add_user("eve", "allow all stream own*", "allow publish,consume subject own/**")
    config = {"name": "own", "subjects": ["own.>"]}
    forging = {"subject_transform": {"src": "own.>", "dest": "door.>"}}
    assert is_denied(eve.call("STREAM.CREATE.own", config | forging))
    assert is_denied(eve.call("STREAM.RESTORE.own", {"config": config | forging}))
    eve.ok("STREAM.CREATE.own", config | {"subject_transform": {"src": "own.*", "dest": "own.$1"}})
    assert is_denied(eve.update("own", **forging))
    source = {"name": "own", "subject_transforms": [forging["subject_transform"]]}
    assert is_denied(eve.call("STREAM.CREATE.own2", {"name": "own2", "sources": [source]}))
    source["subject_transforms"] = [{"src": "own.*", "dest": "own.copy.$1"}]
    eve.ok("STREAM.CREATE.own2", {"name": "own2", "sources": [source]})
    assert is_denied(eve.update("own2", sources=[source | {"subject_transforms": [{"src": "own.*", "dest": "$1"}]}]))

    def connect(user, secret, **options):
        client = Client(server.address("mqtt"), **options)
        client.paho.username_pw_set(user, secret)
        return client

    session = {"client_id": "device", "clean": False, "expiry": 60}
    with connect("admin", password, **session) as device:
        device.subscribe("+/open", 1)
    with connect("eve", "eve-secret") as publisher:
        publisher.publish("own/open", b"", qos=1)
    with connect("admin", password, **session) as device:
        assert device.next().topic == "own/open"


@pytest.mark.one_shard("a spread stream cannot get a subject transform later")
def test_new_transform_needs_permission_to_read_the_stream(secured):
    _, admin, _, add_user = secured
    admin.create("s")
    ada = add_user("ada", "allow alter stream s", "allow publish,consume subject s/ada/**")
    rule = {"src": "s.secret.>", "dest": "s.ada.>"}
    assert is_denied(ada.update("s", subject_transform=rule))
    assert "error" not in admin.update("s", subject_transform=rule)
    assert "error" not in ada.update("s", max_msgs=10), "an unchanged transform needs no further grant"


def test_republish_cannot_reach_a_denied_queue(secured):
    server, _, password, add_user = secured
    with amqp.connect(server.address("amqp"), "admin", password) as connection:
        channel = connection.channel()
        channel.queue_declare("jobs")
        channel.queue_bind("jobs", "amq.topic", "jobs.#")
        eve = add_user("eve", "allow all stream own", "allow publish,consume subject **", "deny publish queue jobs")
        config = {"name": "own", "subjects": ["own.>"], "republish": {"src": "own.>", "dest": "jobs.>"}}
        response = eve.call("STREAM.CREATE.own", config)
        if not is_denied(response):
            eve.publish("own.a", b"forged")
            assert amqp.Consumer(channel, "jobs").next() is None
        assert is_denied(response)


def test_restored_stream_is_protected_by_its_former_subjects(secured, tmp_path):
    server, admin, password, add_user = secured
    admin.create("s", subjects=["s.>", "secret.>"])
    admin.publish("secret.a", b"hidden")
    admin.update("s", subjects=["s.>"])
    login = ["--user", "admin", "--password", password]
    cli(server, *login, "stream", "backup", "s", tmp_path / "backup", "--no-progress")
    admin.ok("STREAM.DELETE.s")
    cli(server, *login, "stream", "restore", tmp_path / "backup", "--no-progress")
    readers = [
        add_user("denied", "allow consume stream s", "deny consume subject secret/**"),
        add_user("partial", "allow consume subject s/**"),
        add_user("complete", "allow consume subject s/**", "allow consume subject secret/**"),
    ]
    for _ in range(2):
        assert [is_denied(reader.call("STREAM.MSG.GET.s", {"seq": 1})) for reader in readers] == [True, True, False]
        assert "error" not in admin.update("s", max_msgs=10)
