"""The way of requests to the shards of their partitions, with stock clients (ADR 90)."""

import asyncio
import json
import shutil

import nats
import pytest

from harness import kafka
from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT
from harness.nats import RawClient
from harness.waiting import wait_until
from operations import nats_request

pytestmark = pytest.mark.slow


async def connect(node):
    return await nats.connect("nats://{}:{}".format(*node.address("nats")), allow_reconnect=False)


async def receive(subscription, count):
    return [(await subscription.next_msg(30)).data for _ in range(count)]


def shard_of(node, stream):
    (partition,) = Api(node).get(f"streams/{stream}")["partition_details"]
    return partition["shard"]


def test_fetch_over_three_shards_returns_when_one_has_records(sharded):
    node = sharded.nodes[0]
    with kafka.RawClient(node.address("kafka")) as reader, kafka.RawClient(node.address("kafka")) as writer:
        kafka.create_topic(writer, "wide", 3)
        offsets = [0, 0, 0]
        for partition in range(3):
            fields = kafka.fetch_fields([kafka.fetch_topic("wide", enumerate(offsets))], wait_ms=60_000)
            request = reader.send("Fetch", 11, **fields)
            kafka.produce(writer, "wide", kafka.batch([(None, b"x", [])]), partition=partition)
            (topic,) = reader.receive(request).responses
            assert [bool(one.records) for one in topic.partitions] == [at == partition for at in range(3)]
            offsets[partition] += 1


def test_plain_subscriber_gets_each_message_and_each_push_delivery_once(sharded):
    async def scenario():
        owner, subscriber = await connect(sharded.nodes[0]), await connect(sharded.nodes[1])
        live, pushed = await subscriber.subscribe("orders.>"), await subscriber.subscribe("billing")
        await subscriber.flush()
        streams = owner.jetstream(timeout=20)
        await streams.add_stream(name="orders", subjects=["orders.>"])
        await streams.add_consumer("orders", durable_name="billing", deliver_subject="billing", ack_policy="none")
        for number in range(3):
            await owner.publish("orders.new", b"%d" % number)
            assert await receive(pushed, 1) == await receive(live, 1) == [b"%d" % number]
        await asyncio.gather(owner.close(), subscriber.close())

    asyncio.run(scenario())


def test_jetstream_client_stays_connected_when_its_data_shard_fails_over(sharded):
    async def scenario():
        first = await connect(sharded.nodes[0])
        await first.jetstream(timeout=20).add_stream(name="orders", subjects=["orders.>"])
        await first.close()
        leader = sharded.shard_leader(shard_of(sharded.nodes[0], "orders"))
        connection = await connect(next(node for node in sharded.nodes if node is not leader))
        streams = connection.jetstream(timeout=20)
        pushed = await streams.subscribe("orders.>", durable="billing", manual_ack=True)
        await streams.publish("orders.new", b"before")
        await (await pushed.next_msg(20)).ack_sync(20)
        # The paused leader cannot answer, so the publish is in flight when its shard fails.
        leader.pause()
        publish = asyncio.create_task(streams.publish("orders.new", b"after", 60, headers={"Nats-Msg-Id": "after"}))
        await asyncio.sleep(0.2)
        leader.kill()
        assert (await publish).seq == 2
        assert await receive(pushed, 1) == [b"after"] and connection.is_connected
        await connection.close()

    asyncio.run(scenario())


def test_mirror_continues_at_once_when_its_origin_changes_the_leader(sharded):
    node = sharded.nodes[0]
    nats_request(node, "$JS.API.STREAM.CREATE.a", json.dumps({"name": "a", "subjects": ["a"]}))
    nats_request(node, "$JS.API.STREAM.CREATE.copy", json.dumps({"name": "copy", "mirror": {"name": "a"}}))
    shard = shard_of(node, "a")
    for count in (1, 2):
        if count == 2:
            successor = sharded.others(sharded.shard_leader(shard))[0]
            node.operate("/transfer-leader", {"node": successor.name, "shard": shard})
        nats_request(node, "a", "x")
        # A pull that is lost without notice is sent again after 35 seconds.
        wait_until(lambda count=count: Api(node).get("streams/copy")["records"] == count, "the mirror is current", 20)
    with RawClient(node.address("nats")) as client:
        inbox, block = "_INBOX.epochs-of-the-origin-stream", "NATS/1.0\r\nRobust-Epochs: true\r\n\r\n"
        client.send(f"SUB {inbox} 1\r\nHPUB $JS.API.STREAM.INFO.a {inbox} {len(block)} {len(block)}\r\n{block}\r\n")
        epochs = json.loads(client.message()[-1])["epochs"]
    assert [first for _, first in epochs] == [0, 1], "each leader begins an epoch"


def test_mirror_starts_when_the_shard_of_its_stream_is_back(sharded):
    first, second, third = sharded.nodes
    nats_request(first, "$JS.API.STREAM.CREATE.a", json.dumps({"name": "a", "subjects": ["a"]}))
    nats_request(first, "$JS.API.STREAM.CREATE.copy", json.dumps({"name": "copy", "mirror": {"name": "a"}}))
    directory = f"shards/{shard_of(first, 'copy')}"
    for node in sharded.nodes:
        node.kill()
    # Without its replica on the second node, the shard of the mirror has no majority.
    shutil.rmtree(second.data / directory)
    first.start()
    second.start()

    def has_failed():
        return any("its shard is unavailable" in node.log() for node in (first, second))

    wait_until(has_failed, "the service has failed to reach the shard", SETTLE_TIMEOUT, interval=0.1)
    third.start()
    sharded.settle()
    nats_request(first, "a", "x")
    # A JetStream request about the mirror would start it.
    wait_until(lambda: Api(first).get("streams/copy")["records"] == 1, "the mirror has the record", SETTLE_TIMEOUT)
