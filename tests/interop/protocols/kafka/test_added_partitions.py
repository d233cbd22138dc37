"""The readers of a whole stream get the first records of a partition that is added while they run.

A JetStream consumer cannot, so it stops.
"""

import json
import uuid

import pytest
from confluent_kafka import KafkaException

from harness import mqtt, rocketmq
from harness.api import Api
from harness.librdkafka import add_partitions, new_topic, write
from harness.nats import RawClient
from harness.servers import IS_CLUSTER
from harness.sync import Network
from harness.tasks import payloads, stream, table
from harness.tier import metric
from harness.waiting import wait_until

pytestmark = pytest.mark.on_shards

PROTOCOL = "kafka"
STOPPED = b"NATS/1.0 409 Stream Has Several Partitions\r\n\r\n"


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


class NatsClient(RawClient):
    """A connection with an inbox of its own."""

    def __init__(self, server):
        super().__init__(server.address("nats"))
        self.inbox = f"_INBOX.{uuid.uuid4().hex}"
        self.send(f"SUB {self.inbox} 1\r\n").ping()

    def request(self, subject, body):
        """Sends a request of the consumer API, and returns the headers and the payload of the next message."""
        text = json.dumps(body)
        self.send(f"PUB $JS.API.CONSUMER.{subject} {self.inbox} {len(text)}\r\n{text}\r\n")
        return self.message()[3:]


def call(server, subject, body):
    with NatsClient(server) as client:
        return json.loads(client.request(subject, body)[1])


def create(server, stream_name, **config):
    body = {"stream_name": stream_name, "action": "create", "config": config | {"inactive_threshold": 600 * 10**9}}
    assert "error" not in call(server, f"CREATE.{stream_name}.{config['name']}", body)


@pytest.mark.parametrize("config", [{"durable_name": "c"}, {"mem_storage": True}], ids=["durable", "memory"])
def test_jetstream_pull_consumer_stops_until_it_names_its_partition(own_server, config):
    new_topic(own_server, "jobs")
    create(own_server, "jobs", name="c", **config)
    write(own_server, "jobs", b"1")
    with NatsClient(own_server) as client:
        assert client.request("MSG.NEXT.jobs.c", {"batch": 2})[1] == b"1"
        add_partitions(own_server, "jobs", 2)
        assert client.message()[3] == STOPPED
        write(own_server, "jobs", b"2")
        assert client.request("MSG.NEXT.jobs.c", {})[0] == STOPPED
        for subject in "INFO.jobs.c", "LIST.jobs":
            assert "jobs has 2 partitions" in call(own_server, subject, {})["error"]["description"]
        assert "stopped the consumers" in own_server.log()
        assert IS_CLUSTER or metric(own_server, "broker_consumers_stopped_total") == 1
        create(own_server, "jobs:0", name="c", **config)
        assert client.request("MSG.NEXT.jobs:0.c", {})[1] == b"2"


def test_jetstream_consumer_stays_stopped_after_a_restart(own_server):
    new_topic(own_server, "jobs")
    create(own_server, "jobs", name="c", durable_name="c")
    write(own_server, "jobs", b"1")
    add_partitions(own_server, "jobs", 2)
    own_server.stop()
    own_server.start()
    wait_until(lambda: call(own_server, "INFO.jobs:0.c", {}).get("num_pending") == 1, "the consumer is back")
    with NatsClient(own_server) as client:
        assert client.request("MSG.NEXT.jobs.c", {})[0] == STOPPED
    assert Api(own_server).get("consumers/jobs/c")["stopped"]
    assert Api(own_server).request("POST", "consumers/jobs/c/resume")[0] == 409


def test_stream_with_retention_by_interest_gets_no_further_partition(own_server):
    body = {"filters": ["jobs"], "settings": {"retention_policy": "interest"}}
    assert Api(own_server).request("PUT", "streams/jobs", body)[0] == 201
    with pytest.raises(KafkaException, match="retention by interest"):
        add_partitions(own_server, "jobs", 2)


def test_jetstream_push_consumer_stops_until_it_names_its_partition(own_server):
    new_topic(own_server, "jobs")
    with NatsClient(own_server) as client:
        client.send("SUB out 2\r\n").ping()
        create(own_server, "jobs", name="c", deliver_subject="out")
        write(own_server, "jobs", b"1")
        assert client.message()[4] == b"1"
        add_partitions(own_server, "jobs", 2)
        assert client.message()[3] == STOPPED
        write(own_server, "jobs", b"2")
        create(own_server, "jobs:0", name="c", deliver_subject="out")
        assert client.message()[4] == b"2"


def test_jetstream_consumer_of_a_named_partition_continues(robustmq, token):
    new_topic(robustmq, token, 2)
    create(robustmq, f"{token}:0", name="c")
    add_partitions(robustmq, token, 3)
    write(robustmq, token, b"1")
    with NatsClient(robustmq) as client:
        assert client.request(f"MSG.NEXT.{token}:0.c", {})[1] == b"1"


def test_rocketmq_group_gains_the_partition(robustmq, token):
    new_topic(robustmq, token)
    write(robustmq, token, b"1")
    with rocketmq.simple_consumer(robustmq.address("rocketmq"), token, token) as consumer:
        assert [message.body for message in rocketmq.receive(consumer)] == [b"1"]
        add_partitions(robustmq, token, 2)
        write(robustmq, token, b"2", partition=1)
        assert [message.body for message in rocketmq.receive(consumer, seconds=30)] == [b"2"]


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
