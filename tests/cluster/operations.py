"""Single operations of each protocol on one node. Each makes one attempt, and raises an exception if that fails."""

import contextlib
import json
import logging
import queue

import pika

from harness import kafka, mqtt, nats, rocketmq

# pika logs every lost connection as an error.
logging.getLogger("pika").setLevel(logging.CRITICAL)
# The errors with which the clients report a lost connection, a timeout or a refusal.
UNAVAILABLE = (OSError, AssertionError, queue.Empty, pika.exceptions.AMQPError)
PERSISTENT = pika.BasicProperties(delivery_mode=2)
PROBE = "probe"


def amqp_connection(node):
    parameters = pika.ConnectionParameters(*node.address("amqp"), heartbeat=2, socket_timeout=2, stack_timeout=3)
    return pika.BlockingConnection(parameters)


@contextlib.contextmanager
def amqp_channel(node):
    """Returns a channel with publisher confirms."""
    try:
        connection = amqp_connection(node)
    except (pika.adapters.utils.connection_workflow.AMQPConnectorException, ValueError) as error:
        raise ConnectionError(repr(error)) from None
    try:
        channel = connection.channel()
        channel.confirm_delivery()
        yield channel
    finally:
        with contextlib.suppress(*UNAVAILABLE):
            connection.close()


def nats_request(node, subject, body=""):
    """Returns the JSON response of the JetStream API."""
    with nats_client(node) as client:
        client.send(f"SUB _INBOX.{id(client)} 1\r\nPUB {subject} _INBOX.{id(client)} {len(body)}\r\n{body}\r\n")
        try:
            response = json.loads(client.message()[-1])
        except (AttributeError, ValueError) as error:
            raise ConnectionError(repr(error)) from None
    assert "error" not in response, response
    return response


def nats_client(node):
    try:
        return nats.RawClient(node.address("nats"))
    except AttributeError:
        raise ConnectionError("the connection has ended before the greeting") from None


def commit_offset(wire, group, topic, offset):
    topic_class = kafka.REQUESTS["OffsetCommitRequest"].OffsetCommitRequestTopic
    partition = topic_class.OffsetCommitRequestPartition(
        partition_index=0, committed_offset=offset, committed_leader_epoch=-1, committed_metadata=""
    )
    topics = [topic_class(name=topic, partitions=[partition])]
    fields = {"generation_id_or_member_epoch": -1, "member_id": "", "group_instance_id": None}
    response = wire.call("OffsetCommit", 7, group_id=group, topics=topics, **fields)
    assert response.topics[0].partitions[0].error_code == 0, response


def fetch_offset(wire, group, topic):
    topic = kafka.REQUESTS["OffsetFetchRequest"].OffsetFetchRequestTopic(name=topic, partition_indexes=[0])
    response = wire.call("OffsetFetch", 5, group_id=group, topics=[topic])
    assert response.error_code == 0 and response.topics[0].partitions[0].error_code == 0, response
    offset = response.topics[0].partitions[0].committed_offset
    return offset if offset >= 0 else None


def log_end(wire, topic):
    topic_class = kafka.REQUESTS["ListOffsetsRequest"].ListOffsetsTopic
    partition = topic_class.ListOffsetsPartition(partition_index=0, current_leader_epoch=-1, timestamp=-1)
    topics = [topic_class(name=topic, partitions=[partition])]
    response = wire.call("ListOffsets", 4, replica_id=-1, isolation_level=0, topics=topics)
    assert response.topics[0].partitions[0].error_code == 0, response
    return response.topics[0].partitions[0].offset


def prepare_probes(node):
    nats_request(node, f"$JS.API.STREAM.CREATE.{PROBE}", json.dumps({"name": PROBE, "subjects": [f"{PROBE}.>"]}))
    with amqp_channel(node) as channel:
        channel.queue_declare(PROBE, durable=True)


def write_mqtt(node):
    with mqtt.RawClient(node.address("mqtt")) as client:
        client.send(mqtt.connect_packet(4))
        assert client.packet() == (0x20, b"\0\0")
        client.send(mqtt.publish_packet(f"{PROBE}/mqtt", b"x", qos=1, version=4))
        assert client.packet() == (0x40, b"\0\1")


def write_kafka(node):
    with kafka.RawClient(node.address("kafka")) as wire:
        assert kafka.produce(wire, PROBE, kafka.batch([(None, b"x", [])])).error_code == 0


def write_nats(node):
    nats_request(node, f"{PROBE}.nats", "x")


def write_amqp(node):
    with amqp_channel(node) as channel:
        channel.basic_publish("", PROBE, b"x", PERSISTENT, mandatory=True)


# Each connects, stores one message and waits for its acknowledgement.
PROBES = {"mqtt": write_mqtt, "kafka": write_kafka, "nats": write_nats, "amqp": write_amqp}
SPREAD_PARTITIONS = 6


def prepare_all_protocols(node):
    prepare_probes(node)
    with kafka.RawClient(node.address("kafka")) as wire:
        kafka.create_topic(wire, "spread", SPREAD_PARTITIONS)
    with rocketmq.RemotingClient(node.address("rocketmq_remoting")) as client:
        client.create_topic("orders")


def use_all_protocols(node):
    """Stores a message with each protocol and on each data shard, and passes a live message to a subscriber."""
    for probe in PROBES.values():
        probe(node)
    with kafka.RawClient(node.address("kafka")) as wire:
        for partition in range(SPREAD_PARTITIONS):
            assert kafka.produce(wire, "spread", kafka.batch([(None, b"x", [])]), partition=partition).error_code == 0
    with rocketmq.RemotingClient(node.address("rocketmq_remoting")) as client:
        assert client.send("orders", b"x")["code"] == 0
    with nats_client(node) as client:
        client.send(f"SUB live.{node} 1\r\nPUB live.{node} 1\r\nx\r\n")
        assert client.message()
