"""Stream retention: compaction, limits, and topic configuration through Kafka's clients and tools."""

import time

import confluent_kafka
import paho.mqtt.client as paho
import pytest
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    OffsetSpec,
)
from nats.js.api import StreamSource

from harness.api import Api
from harness.kafka import finish, java
from harness.mqtt import V5, V311, Client, properties
from harness.nats import with_nats
from harness.servers import start_server
from harness.waiting import TIMEOUT, wait_until

PROTOCOL = "kafka"
CONSOLE_CONSUMER = "org.apache.kafka.tools.consumer.ConsoleConsumer"
DELETE_RECORDS = "org.apache.kafka.tools.DeleteRecordsCommand"

STREAMS = """
[[stream]]
name = "few"
filters = ["few/#"]
max_records = 3

[[stream]]
name = "firm"
filters = ["firm/#"]
max_records = 2
discard = "new"

[[stream]]
name = "last"
filters = ["last/#"]
max_per_subject = 1

[[stream]]
name = "brief"
filters = ["brief/#"]
max_age = "2s"
"""


@pytest.fixture(scope="module")
def configured(tmp_path_factory):
    """A server with the streams of STREAMS."""
    server = start_server(tmp_path_factory.mktemp("retention"), workers=2, more=STREAMS)
    yield server
    server.close()


def config(address, **more):
    return {"bootstrap.servers": f"{address[0]}:{address[1]}", **more}


@pytest.fixture
def admin(robustmq):
    return AdminClient(config(robustmq.address("kafka")))


def create(admin, topic, partitions=1, **settings):
    named = {name.replace("_", "."): str(value) for name, value in settings.items()}
    admin.create_topics([NewTopic(topic, partitions, 1, config=named)])[topic].result(TIMEOUT)


def describe(admin, topic):
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic)
    return admin.describe_configs([resource])[resource].result(TIMEOUT)


def alter(admin, topic, *entries):
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic, incremental_configs=list(entries))
    return admin.incremental_alter_configs([resource])[resource].result(TIMEOUT)


def entry(name, value, operation=AlterConfigOpType.SET):
    return ConfigEntry(name, value, incremental_operation=operation)


def send(address, topic, records):
    """Produces each record in its own batch."""
    client = confluent_kafka.Producer(config(address, acks="all", **{"linger.ms": 0}))
    for key, value in records:
        outcome = []
        client.produce(topic, value, key, on_delivery=lambda error, _, outcome=outcome: outcome.append(error))
        assert client.flush(TIMEOUT) == 0
        assert outcome == [None]


def read(address, topic, end):
    """Reads a partition to its end and returns (offset, key, value) of each record."""
    consumer = confluent_kafka.Consumer(
        config(address, **{"group.id": "r", "enable.auto.commit": False, "enable.partition.eof": True})
    )
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, confluent_kafka.OFFSET_BEGINNING)])
    found, limit = [], time.monotonic() + TIMEOUT
    try:
        while time.monotonic() < limit:
            message = consumer.poll(0.2)
            if message is None:
                continue
            if message.error():
                assert message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, message.error()
                assert message.offset() == end, "the end offset is unchanged"
                return found
            found.append((message.offset(), message.key(), message.value()))
        raise AssertionError("the end of the partition was not reached")
    finally:
        consumer.close()


COMPACT = {"cleanup_policy": "compact", "min_cleanable_dirty_ratio": "0.01", "segment_ms": 100}


def test_compaction_keeps_newest_record_per_key(admin, robustmq, token):
    address = robustmq.address("kafka")
    create(admin, token, delete_retention_ms=600_000, **COMPACT)
    records = [(f"k{n % 4}", f"v{n}") for n in range(20)] + [("k0", None), ("end", "end")]
    send(address, token, records)
    expected = [(17, b"k1", b"v17"), (18, b"k2", b"v18"), (19, b"k3", b"v19"), (20, b"k0", None), (21, b"end", b"end")]
    wait_until(lambda: read(address, token, 22) == expected, "older records of each key are removed", 30)
    console = finish(
        java(
            CONSOLE_CONSUMER,
            *("--bootstrap-server", f"{address[0]}:{address[1]}", "--topic", token, "--from-beginning"),
            *(
                "--max-messages",
                5,
                "--formatter-property",
                "print.key=true",
                "--formatter-property",
                "print.offset=true",
            ),
        )
    )
    lines = [line for line in console.splitlines() if line]
    assert len(lines) == 5, console
    assert "Offset:17" in lines[0] and "v17" in lines[0], console
    # New records continue from the end offset.
    send(address, token, [("k1", "new")])
    assert read(address, token, 23)[-1] == (22, b"k1", b"new")


def test_last_tombstone_removes_its_values_and_the_idempotent_producer_continues(admin, robustmq, token):
    address = robustmq.address("kafka")
    create(admin, token, cleanup_policy="compact", max_compaction_lag_ms=100)
    producer = confluent_kafka.Producer(config(address, **{"enable.idempotence": True, "linger.ms": 1000}))
    for batch in ([("a", "1"), ("b", "1")], [("a", "2"), ("a", None)]):
        for key, value in batch:
            producer.produce(token, value, key)
        assert producer.flush(TIMEOUT) == 0
    wait_until(lambda: read(address, token, 4) == [(1, b"b", b"1"), (3, b"a", None)], "both values are removed", 30)

    producer.produce(token, "1", "c")
    assert producer.flush(TIMEOUT) == 0
    assert read(address, token, 5)[-1] == (4, b"c", b"1")


def test_compacted_topic_keeps_mqtt_messages_published_before_creation(admin, robustmq, token):
    address = robustmq.address("kafka")
    with Client(robustmq.address("mqtt")) as client:
        client.publish(token, b"from a device", 1)
    create(admin, token, **COMPACT)
    send(address, token, [("k", "1"), ("k", "2"), ("end", "end")])
    partition = confluent_kafka.TopicPartition(token, 0)
    end = admin.list_offsets({partition: OffsetSpec.latest()})[partition].result(TIMEOUT).offset
    expected = [b"from a device", b"2", b"end"]
    wait_until(lambda: [value for *_, value in read(address, token, end)] == expected, "only k is compacted", 30)


def test_tombstone_is_removed_after_delete_retention(admin, robustmq, token):
    address = robustmq.address("kafka")
    create(admin, token, delete_retention_ms=1_000, **COMPACT)
    send(address, token, [("k", "v"), ("k", None), ("end", "1")])
    wait_until(lambda: read(address, token, 3) == [(2, b"end", b"1")], "the tombstone is removed", 30)


def test_topic_configs_are_described_set_and_deleted(admin, token):
    create(admin, token)
    before = describe(admin, token)
    assert before["cleanup.policy"].value == "delete"
    assert before["cleanup.policy"].is_default and not before["cleanup.policy"].is_read_only
    alter(admin, token, entry("retention.ms", "60000"), entry("cleanup.policy", "compact", AlterConfigOpType.APPEND))
    after = describe(admin, token)
    assert (after["retention.ms"].value, after["retention.ms"].is_default) == ("60000", False)
    assert after["cleanup.policy"].value == "delete,compact"
    alter(admin, token, entry("retention.ms", None, AlterConfigOpType.DELETE))
    assert describe(admin, token)["retention.ms"].value == "604800000"
    with pytest.raises(confluent_kafka.KafkaException) as rejected:
        alter(admin, token, entry("retention.ms", "soon"))
    assert rejected.value.args[0].code() == confluent_kafka.KafkaError.INVALID_CONFIG
    assert "retention.ms" in rejected.value.args[0].str()


def test_alter_configs_replaces_all_configs(admin, token):
    create(admin, token, retention_ms=1_000)
    resource = ConfigResource(ConfigResource.Type.TOPIC, token, set_config={"retention.bytes": "4096"})
    admin.alter_configs([resource])[resource].result(TIMEOUT)
    after = describe(admin, token)
    assert (after["retention.bytes"].value, after["retention.ms"].value) == ("4096", "604800000")


def test_topic_retention_bytes_and_ms_are_enforced(admin, robustmq, token):
    address = robustmq.address("kafka")
    create(admin, token, retention_bytes=3_000)
    send(address, token, [(None, "x" * 500) for _ in range(20)])
    remaining = read(address, token, 20)
    assert 3 <= len(remaining) <= 5, "about 3,000 bytes"
    assert remaining[-1][0] == 19
    alter(admin, token, entry("retention.ms", "1000"), entry("retention.bytes", "-1"))
    wait_until(lambda: read(address, token, 20) == [], "all records have expired", 15)


def test_message_above_topic_limit_is_rejected(admin, robustmq, token):
    create(admin, token, max_message_bytes=1_000)
    outcome = []
    client = confluent_kafka.Producer(config(robustmq.address("kafka"), acks="all"))
    client.produce(token, b"x" * 2_000, on_delivery=lambda error, _: outcome.append(error))
    client.flush(TIMEOUT)
    assert outcome[0].code() == confluent_kafka.KafkaError.MSG_SIZE_TOO_LARGE
    send(robustmq.address("kafka"), token, [("k", "x" * 500)])


def test_delete_records_advances_start_offset(admin, robustmq, token, tmp_path):
    address = robustmq.address("kafka")
    create(admin, token)
    send(address, token, [(None, str(n)) for n in range(10)])
    partition = confluent_kafka.TopicPartition(token, 0, 4)
    assert admin.delete_records([partition])[partition].result(TIMEOUT).low_watermark == 4
    assert [offset for offset, *_ in read(address, token, 10)] == list(range(4, 10))
    offsets_file = tmp_path / "offsets.json"
    offsets_file.write_text(f'{{"partitions": [{{"topic": "{token}", "partition": 0, "offset": -1}}], "version": 1}}')
    output = finish(
        java(DELETE_RECORDS, "--bootstrap-server", f"{address[0]}:{address[1]}", "--offset-json-file", offsets_file)
    )
    assert "low_watermark: 10" in output, output
    assert read(address, token, 10) == []
    first = confluent_kafka.TopicPartition(token, 0)
    found = admin.list_offsets({first: OffsetSpec.earliest()})[first].result(TIMEOUT)
    assert found.offset == 10


def test_configured_stream_limits_are_enforced(configured):
    kafka, mqtt = configured.address("kafka"), configured.address("mqtt")
    with Client(mqtt) as client:
        for n in range(6):
            client.publish("few/x", f"f{n}", 1)
            client.publish("last/a" if n % 2 else "last/b", f"l{n}", 1)
        assert [value for *_, value in read(kafka, "few", 6)] == [b"f3", b"f4", b"f5"]
        assert [value for *_, value in read(kafka, "last", 6)] == [b"l4", b"l5"]
        codes = [client.publish("firm/x", f"r{n}", 1) for n in range(3)]
        assert [code.is_failure for code in codes] == [False, False, True], codes
        assert codes[2].value == 0x97, "quota exceeded"
        assert [value for *_, value in read(kafka, "firm", 2)] == [b"r0", b"r1"]
        client.publish("brief/x", "b", 1)
    wait_until(lambda: read(kafka, "brief", 1) == [], "the record has expired", 15)


def test_full_stream_disconnects_mqtt_311_client_without_ack(configured):
    with Client(configured.address("mqtt")) as client:
        client.publish("firm/y", "1", 1)
        client.publish("firm/y", "2", 1)
    with Client(configured.address("mqtt"), V311) as client:
        info = client.paho.publish("firm/y", b"3", 1)
        client.ended.get(timeout=TIMEOUT)
        assert info.rc == paho.MQTT_ERR_SUCCESS and info.mid not in client.published
    assert V5 != V311


def test_rejection_and_memory_metrics_are_exported(configured):
    status, page = configured.http("/metrics")
    assert status == 200
    for name in ("robust_publishes_rejected_total", "robust_memory_used_bytes", "robust_memory_budget_bytes"):
        assert name in page, name


def test_interest_stream_keeps_the_record_that_a_source_cannot_store(own_server):
    api = Api(own_server)
    stream = {"filters": ["orders/#"], "settings": {"retention_policy": "interest"}}
    assert api.request("PUT", "streams/orders", stream)[0] == 201
    with Client(own_server.address("mqtt")) as publisher:
        publisher.publish("orders/new", b"too large" * 200, 1)
        publisher.publish("orders/new", b"copied", 1)

    async def create_copy(client):
        await client.jetstream().add_stream(name="copy", max_msg_size=500, sources=[StreamSource("orders")])

    with_nats(own_server.address("nats"), create_copy)
    wait_until(lambda: api.get("streams/orders")["records"] < 2, "the copied record is deleted")
    assert api.get("streams/orders")["records"] == 1


def test_interest_stream_keeps_the_records_that_its_sessions_skip(own_server):
    api, address = Api(own_server), own_server.address("mqtt")
    stream = {"filters": ["orders/#"], "settings": {"retention_policy": "interest"}}
    assert api.request("PUT", "streams/orders", stream)[0] == 201
    small_packets = properties("CONNECT", MaximumPacketSize=200)

    with Client(address) as publisher, Client(address, V5, "reader", expiry=60, properties=small_packets) as reader:
        publisher.publish("orders/new", b"before the subscription", 1)
        reader.subscribe("orders/new", 1)
        reader.subscribe("orders/watched", 0)
        publisher.publish("orders/new", b"too large" * 50, 1)
        publisher.publish("orders/watched", b"not acknowledged", 1)
        publisher.publish("orders/new", b"processed", 1)
        assert {reader.next().payload, reader.next().payload} == {b"not acknowledged", b"processed"}

        # The last record leaves once the session has passed all four.
        wait_until(lambda: api.get("streams/orders")["records"] < 4, "the processed record is deleted")
        assert api.get("streams/orders")["records"] == 3
