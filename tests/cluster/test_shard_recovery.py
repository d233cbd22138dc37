"""A new cluster from replicas that end at different times (ADR 93)."""

import contextlib
import shutil

import confluent_kafka
import pytest

from harness import amqp, kafka, mqtt
from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT
from harness.ctl import Ctl
from harness.server import run_cli
from harness.waiting import wait_until

pytestmark = pytest.mark.slow

PARTITIONS = 3
LOGIN = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "log_level": 0}
USER, PASSWORD = "admin", "admin-password"


def settings(node, **more):
    return {"bootstrap.servers": kafka.bootstrap(node), "sasl.username": USER, "sasl.password": PASSWORD} | LOGIN | more


def create_stream(node, name):
    body = {"filters": [f"{name}/#"], "partitions": PARTITIONS}
    assert Api(node, USER, PASSWORD).request("PUT", f"streams/{name}", body)[0] == 201


def channel_of(node):
    return amqp.connect(node.address("amqp"), USER, PASSWORD).channel()


def write(node, stream, tag, count):
    """Stores records through Kafka and through MQTT, and returns their values."""
    producer, errors = confluent_kafka.Producer(settings(node, **{"enable.idempotence": True})), []
    values = [f"{tag}-{number}".encode() for number in range(2 * count)]
    for number, value in enumerate(values[:count]):
        producer.produce(
            stream, value, partition=number % PARTITIONS, on_delivery=lambda error, _: errors.append(error)
        )
    assert producer.flush(30) == 0 and not any(errors), errors
    client = mqtt.Client(node.address("mqtt"))
    client.paho.username_pw_set(USER, PASSWORD)
    client.connect()
    # A retained message must not overtake a plain one, which the open transaction withholds until it times out.
    client.reply_timeout = SETTLE_TIMEOUT
    for number, value in enumerate(values[count:]):
        # The home relays a retained message. The others go straight to their partitions.
        assert not client.publish(f"{stream}/{number}", value, 1, retain=number % 2 == 0).is_failure
    client.disconnect()
    return set(values)


def read_stream(node, stream, expected):
    """Reads committed records until it has the expected ones, and returns all that it has read."""
    consumer, read = confluent_kafka.Consumer(settings(node, **{"group.id": "unused"})), set()
    consumer.assign([confluent_kafka.TopicPartition(stream, number, 0) for number in range(PARTITIONS)])

    def has_all():
        read.update(message.value() for message in consumer.consume(500, 0.2) if not message.error())
        return expected <= read

    with contextlib.closing(consumer):
        wait_until(has_all, f"{stream} has the records", SETTLE_TIMEOUT)
    return read


def await_in_queue(node, expected):
    channel, missing = channel_of(node), set(expected)
    for method, _, body in channel.consume("all", auto_ack=True, inactivity_timeout=15):
        missing.discard(body)
        if not method or not missing:
            break
    channel.connection.close()
    assert not missing


def open_transaction(node):
    producer = confluent_kafka.Producer(
        settings(node, **{"transactional.id": "open", "transaction.timeout.ms": 20_000})
    )
    producer.init_transactions(20)
    producer.begin_transaction()
    for number in range(PARTITIONS):
        producer.produce("orders", b"uncommitted", partition=number)
    assert producer.flush(20) == 0


@pytest.mark.parametrize("loss", ["home is behind", "partition is behind", "partition is gone"])
def test_new_records_and_streams_are_intact_after_a_loss(sharded, tmp_path, loss):
    survivor, *lost = sharded.nodes
    Ctl(tmp_path, survivor).run("setup", "--password-stdin", text=f"{PASSWORD}\n")
    create_stream(survivor, "orders")
    channel = channel_of(survivor)
    channel.queue_declare("all", durable=True)
    channel.queue_bind("all", "amq.topic", "orders.#")
    channel.connection.close()
    write(survivor, "orders", "early", 6)
    assert survivor.stop() == 0
    old = shutil.copytree(survivor.data, tmp_path / "old")
    survivor.start()
    sharded.settle()

    await_in_queue(survivor, write(survivor, "orders", "missed", 30))
    create_stream(survivor, "secret")
    write(survivor, "secret", "secret", 6)
    assert Api(survivor, USER, PASSWORD).request("PUT", "tenants/late")[0] == 200
    open_transaction(survivor)
    sharded.settle()
    for node in (*lost, survivor):
        assert node.stop() == 0

    def detach():
        return run_cli("storage", "detach", "--data-dir", survivor.data, timeout=60)

    shard = survivor.data / "shards" / "2"
    if loss == "home is behind":
        for name in ("shards/2", "shards/3"):
            shutil.rmtree(old / name)
            shutil.move(survivor.data / name, old / name)
        shutil.rmtree(survivor.data)
        shutil.move(old, survivor.data)
    elif loss == "partition is behind":
        shutil.rmtree(shard)
        shutil.move(old / "shards" / "2", shard)
    else:
        shutil.rmtree(shard)
        refused = detach()
        assert refused.returncode != 0 and "no replica of shard 2" in refused.stderr
        shard.mkdir()
    done = detach()
    assert done.returncode == 0, done.stderr
    assert f"shard {1 if loss == 'home is behind' else 2} has lost records of orders" in done.stdout
    for node in lost:
        node.wipe()
    for node in sharded.nodes:
        node.start()
    sharded.initialize(survivor)
    sharded.settle()

    after = write(survivor, "orders", "after", 12)
    assert b"uncommitted" not in read_stream(survivor, "orders", after)
    await_in_queue(survivor, after)
    create_stream(survivor, "public")
    public = write(survivor, "public", "public", 6)
    assert read_stream(survivor, "public", public) == public
    tenants = Api(survivor, USER, PASSWORD).request("GET", "tenants")[1]["items"]
    assert [tenant["name"] for tenant in tenants] == ["late"]
