"""The readers of a whole stream get the first records of a partition that is added while they run."""

import pytest
from confluent_kafka import KafkaException

from harness import mqtt
from harness.api import Api
from harness.librdkafka import add_partitions, new_topic, write
from harness.nats import with_nats
from harness.sync import Network
from harness.tasks import payloads, stream, table
from harness.waiting import wait_until

PROTOCOL = "kafka"


def await_payloads(server, name, *expected):
    wait_until(lambda: sorted(payloads(server, name)) == sorted(expected), f"{name} has {expected}", 20)


def test_replay_gains_the_partition_unless_it_has_named_one(robustmq, token):
    new_topic(robustmq, token)
    with mqtt.Client(robustmq.address("mqtt")) as whole, mqtt.Client(robustmq.address("mqtt")) as one:
        whole.subscribe(f"$stream/{token}", 1)
        one.subscribe(f"$stream/{token}@0:0", 1)
        add_partitions(robustmq, token, 3)
        write(robustmq, token, b"added", partition=2)
        assert whole.next().payload == b"added"
        write(robustmq, token, b"first")
        assert (whole.next().payload, one.next().payload) == (b"first", b"first")


def test_jetstream_consumer_prevents_a_second_partition(own_server):
    def jetstream(call):
        with_nats(own_server.address("nats"), lambda client: call(client.jetstream(timeout=10)))

    new_topic(own_server, "jobs")
    jetstream(lambda js: js.add_consumer("jobs", durable_name="worker"))
    with pytest.raises(KafkaException, match="JetStream consumer"):
        add_partitions(own_server, "jobs", 2)
    jetstream(lambda js: js.delete_consumer("jobs", "worker"))
    add_partitions(own_server, "jobs", 2)


def test_pipeline_gains_the_partition(configured):
    pipeline = table("pipeline", name="copy", from_="jobs", to="out/all")
    server = configured(table("stream", name="jobs", filters=["jobs"]) + stream("out") + pipeline)
    write(server, "jobs", b"1")
    await_payloads(server, "out", "1")
    add_partitions(server, "jobs", 2)
    write(server, "jobs", b"2", partition=1)
    await_payloads(server, "out", "1", "2")


def test_edge_sync_gains_the_partition_in_both_directions(tmp_path):
    with Network(tmp_path) as network:
        hub = network.hub(table("stream", name="prices", filters=["prices"]))
        site = network.site(up=["sales"], down=["prices"], more=table("stream", name="sales", filters=["sales"]))
        write(site, "sales", b"1")
        write(hub, "prices", b"1")
        await_payloads(site, "sync-down", "1")
        for server, topic in [(site, "sales"), (hub, "prices")]:
            add_partitions(server, topic, 2)
            write(server, topic, b"2", partition=1)
        await_payloads(site, "sync-down", "1", "2")
        wait_until(lambda: Api(hub).request("GET", "streams/sites")[0] == 200, "the site has uploaded")
        await_payloads(hub, "sites", "1", "2")
