"""Every kind of durable state survives the loss of the leader. All tests share one failover."""

import contextlib
import types

import pytest

from harness import kafka, mqtt
from harness.api import Api
from harness.cluster import Cluster
from harness.mq9 import Mq9Client
from harness.mq9 import payloads
from harness.nats import with_nats
from harness.tasks import send, stream, table
from harness.waiting import wait_until
from operations import PERSISTENT, amqp_channel, commit_offset, fetch_offset

CONFIG = stream("in") + stream("out") + table("pipeline", name="copy", from_="in/#", to="out/all")
ADMIN = {"user": "admin", "password": "correct horse"}
BATCH = kafka.batch([(None, b"record", [])])


def store_mqtt(node):
    with mqtt.Client(node.address("mqtt"), client_id="device", expiry=3600) as device:
        device.subscribe("commands", 1)
    with mqtt.Client(node.address("mqtt")) as client:
        client.publish("commands", "stop", 1)
        client.publish("state", "on", 1, retain=True)


def store_jetstream(node):
    async def scenario(connection):
        streams = connection.jetstream()
        await streams.add_stream(name="orders", subjects=["orders.>"])
        for order in (b"first", b"second"):
            await streams.publish("orders.new", order)
        (first,) = await (await streams.pull_subscribe("orders.>", "billing")).fetch(1)
        await first.ack_sync()
        await (await streams.create_key_value(bucket="settings")).put("mode", b"fast")

    with_nats(node.address("nats"), scenario)


@pytest.fixture(scope="module")
def after(tmp_path_factory):
    """Stores state through a follower, and kills the leader."""
    with contextlib.closing(Cluster(tmp_path_factory.mktemp("state"), more=CONFIG)) as cluster:
        node = cluster.others(cluster.found().settle())[0]
        store_mqtt(node)
        store_jetstream(node)
        with kafka.RawClient(node.address("kafka")) as wire:
            kafka.create_topic(wire, "log")
            assert kafka.produce(wire, "log", BATCH).error_code == 0
            commit_offset(wire, "group", "log", 1)
        with amqp_channel(node) as channel:
            channel.queue_declare("jobs", durable=True)
            channel.basic_publish("", "jobs", b"job", PERSISTENT)
        with Mq9Client(node) as client:
            mailbox = client.create()
            client.send(mailbox, b"letter")
        assert Api(node).request("POST", "setup", ADMIN)[0] == 201
        send(node, [("in/a", str(number)) for number in range(300)])
        _, leader = cluster.fail_over()
        yield types.SimpleNamespace(node=cluster.others(leader)[0], leader=leader, mailbox=mailbox)


def test_session_keeps_its_subscription_and_backlog(after):
    with mqtt.Client(after.node.address("mqtt"), client_id="device", clean=False, expiry=3600) as device:
        assert device.flags.session_present
        device.publish("commands", "start", 1)
        assert [message.payload for message in device.take(2)] == [b"stop", b"start"]


def test_retained_message_survives(after):
    with mqtt.Client(after.node.address("mqtt")) as client:
        client.subscribe("state")
        assert client.next().payload == b"on"


def test_stream_and_group_offset_survive(after):
    with kafka.RawClient(after.node.address("kafka")) as wire:
        assert b"record" in bytes(kafka.fetch(wire, "log").records)
        assert kafka.produce(wire, "log", BATCH).base_offset == 1
        assert fetch_offset(wire, "group", "log") == 1


def test_queue_survives(after):
    with amqp_channel(after.node) as channel:
        assert channel.basic_get("jobs")[2] == b"job"


def test_consumer_and_bucket_survive(after):
    async def scenario(connection):
        streams = connection.jetstream()
        (message,) = await (await streams.pull_subscribe_bind("billing", "orders")).fetch(1)
        assert message.data == b"second"
        assert (await (await streams.key_value("settings")).get("mode")).value == b"fast"

    with_nats(after.node.address("nats"), scenario)


def test_mailbox_survives(after):
    with Mq9Client(after.node) as client:
        assert payloads(client.fetch(after.mailbox)) == [b"letter"]


def test_user_survives(after):
    assert Api(after.node, **ADMIN).get("whoami")["user"] == "admin"


def test_pipeline_runs_once_and_fails_over(after):
    send(after.node, [("in/a", str(number)) for number in range(300, 400)])

    def copies():
        page = Api(after.node, **ADMIN).get("streams/out/records?offset=0&limit=1000")
        return [record["value"]["text"] for record in page["items"]]

    wait_until(lambda: "399" in copies(), "the pipeline has copied the last record", interval=0.2)
    assert copies() == [str(number) for number in range(400)]
