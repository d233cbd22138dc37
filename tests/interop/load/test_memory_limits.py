"""Long-lived state is limited by the memory budget and the tenant's quota, with each protocol's own error."""

import contextlib

import pika
import pytest

from harness import amqp, mqtt, nats
from harness.api import Api
from harness.server import Server, run_cli

PASSWORD = "correct horse"
QUOTA_EXCEEDED = 0x97
LEVELS = ["a"] * 120


@pytest.fixture
def server(tmp_path):
    with contextlib.closing(Server(tmp_path, more='[memory]\nbudget = "16MiB"\n')) as server:
        yield server


def subscribe_until_rejected(client, topic, qos):
    codes = (client.subscribe(f"{n}{topic}", qos) for n in range(1000))
    assert next(code for code in codes if code.is_failure) == QUOTA_EXCEEDED


def assert_serves(client):
    assert not client.subscribe("plant/+", 1).is_failure
    assert not client.publish("plant/temp", b"21.5", 1).is_failure
    assert client.next().payload == b"21.5"


def test_mqtt_rejects_deep_filters_and_serves_other_clients(server):
    with mqtt.Client(server.address("mqtt")).connect() as greedy:
        subscribe_until_rejected(greedy, "/".join(["", *LEVELS, "+"]), 0)
        with mqtt.Client(server.address("mqtt")).connect() as other:
            assert_serves(other)
    assert "robust_broker_state_requests_rejected_total 1\n" in server.http("/metrics")[1]


def test_nats_rejects_queue_groups_beyond_the_budget(server):
    with nats.RawClient(server.address("nats")) as client:
        client.send("".join(f"SUB {n}.{'.'.join(LEVELS)}.* workers {n}\r\n" for n in range(400)) + "PING\r\n")
        assert client.next_line() == b"-ERR 'maximum subscriptions exceeded'"


def test_amqp_rejects_bindings_beyond_the_budget(server):
    with contextlib.closing(amqp.connect(server.address("amqp"))) as connection:
        channel = connection.channel()
        channel.queue_declare("q", durable=True)
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match=r"406.*memory\.budget"):
            for n in range(400):
                channel.queue_bind("q", "amq.headers", arguments={f"h{n}": "x" * 16_000})


def test_tenant_at_its_memory_quota_does_not_lock_out_others(tmp_path):
    done = run_cli("init", "--data-dir", tmp_path / "data", "--password-stdin", given=PASSWORD)
    assert done.returncode == 0, done.stderr
    with contextlib.closing(Server(tmp_path, more='[security]\nanonymous = "never"\n')) as server:

        def connect(user, **options):
            client = mqtt.Client(server.address("mqtt"), **options)
            client.paho.username_pw_set(user, PASSWORD)
            return client.connect()

        admin = Api(server, "admin", PASSWORD)
        assert admin.request("PUT", "tenants/guest")[0] == 200
        assert admin.request("PUT", "users/eve", {"grants": ["allow consume subject **"], "tenant": "guest"})[0] == 200
        assert admin.request("PUT", "users/eve/password", {"password": PASSWORD})[0] == 204
        assert admin.request("PUT", "quotas/user:eve", {"memory_bytes": 1 << 20})[0] == 400
        assert admin.request("PUT", "quotas/tenant:guest", {"memory_bytes": 4 << 20})[0] == 200
        session = {"client_id": "eve", "clean": False, "expiry": 3600}
        with connect("eve", **session) as eve:
            subscribe_until_rejected(eve, "x" * 60_000, 1)
        server.kill_and_restart()
        with connect("admin") as other, connect("eve", **session) as eve:
            assert_serves(other)
            assert eve.flags.session_present
            assert eve.subscribe("y" * 60_000, 1) == QUOTA_EXCEEDED
