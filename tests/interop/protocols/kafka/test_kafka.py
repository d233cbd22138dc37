"""Kafka with kcat, confluent-kafka, kafka-python, Kafka's Java tools and raw requests."""

import contextlib
import json
import signal
import struct
import threading
import time
import uuid

import confluent_kafka
import kafka
import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.kafka import (
    BY_KEY,
    CODECS,
    Lines,
    RawClient,
    batch,
    create_topic,
    fetch,
    fetch_fields,
    fetch_topic,
    finish,
    java,
    kcat,
    produce,
    produce_topic,
)
from harness.mqtt_packets import text
from harness.probes import array_of_one
from harness.waiting import TIMEOUT, wait_until

pytestmark = [
    pytest.mark.core,
    pytest.mark.one_worker,
    pytest.mark.with_login,
    pytest.mark.on_cluster,
    pytest.mark.on_bucket,
]

PROTOCOL = "kafka"
CONSOLE_PRODUCER = "org.apache.kafka.tools.ConsoleProducer"
CONSOLE_CONSUMER = "org.apache.kafka.tools.consumer.ConsoleConsumer"
CONSUMER_GROUPS = "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand"


@pytest.fixture
def address(server):
    return server.address("kafka")


def bootstrap(address):
    return f"{address[0]}:{address[1]}"


def producer(address, **more):
    return confluent_kafka.Producer({"bootstrap.servers": bootstrap(address), "acks": "all", **more})


def send(address, topic, values, **more):
    """Produces the values, waits for all acknowledgements, and returns the delivered messages."""
    delivered = []

    def report(error, message):
        assert error is None, error
        delivered.append(message)

    client = producer(address, **more)
    for value in values:
        arguments = value if isinstance(value, dict) else {"value": value}
        client.produce(topic, on_delivery=report, **arguments)
    assert client.flush(TIMEOUT) == 0
    assert len(delivered) == len(values)
    return delivered


def reader(address, group, **more):
    return confluent_kafka.Consumer(
        {
            "bootstrap.servers": bootstrap(address),
            "group.id": group,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "topic.metadata.refresh.interval.ms": 500,
            **more,
        }
    )


def take(consumer, count, seconds=20):
    messages, end = [], time.monotonic() + seconds
    while len(messages) < count:
        assert time.monotonic() < end, f"{len(messages)} of {count} messages"
        message = consumer.poll(0.1)
        if message is not None:
            assert message.error() is None, message.error()
            messages.append(message)
    return messages


def create(address, topic, partitions=1):
    client = AdminClient({"bootstrap.servers": bootstrap(address)})
    client.create_topics([NewTopic(topic, partitions, 1)])[topic].result(TIMEOUT)


@pytest.mark.parametrize("codec", CODECS)
def test_confluent_kafka_round_trip_in_each_codec(address, token, codec):
    values = [b"%d " % n + b"x" * 200 for n in range(300)]
    delivered = send(address, token, values, **{"compression.type": codec, "linger.ms": 50})
    assert [m.offset() for m in delivered] == list(range(300))
    consumer = reader(address, token)
    consumer.subscribe([token])
    assert [m.value() for m in take(consumer, 300)] == values
    consumer.close()


# If kafka-python 3.0.12 subscribes while a metadata request is in flight, it misses the topic until the next refresh,
# which is five minutes later by default.
FAST_METADATA_REFRESH = {"metadata_max_age_ms": 1_000}


@pytest.mark.parametrize("codec", CODECS)
def test_kafka_python_round_trip_in_each_codec(address, token, codec):
    values = [b"%d " % n + b"x" * 200 for n in range(100)]
    client = kafka.KafkaProducer(
        bootstrap_servers=bootstrap(address), compression_type=None if codec == "none" else codec, linger_ms=20
    )
    futures = [client.send(token, value) for value in values]
    assert [future.get(TIMEOUT).offset for future in futures] == list(range(100))
    client.close()
    consumer = kafka.KafkaConsumer(
        token,
        bootstrap_servers=bootstrap(address),
        auto_offset_reset="earliest",
        consumer_timeout_ms=10_000,
        **FAST_METADATA_REFRESH,
    )
    got = []
    for record in consumer:
        got.append(record.value)
        if len(got) == len(values):
            break
    consumer.close()
    assert got == values


def test_keys_headers_tombstones_and_timestamps_are_kept(address, token):
    headers = [("a", b"1"), ("b", None), ("a", b"\x00\xff"), ("", b"")]
    send(
        address,
        token,
        [
            {"key": b"k", "value": b"v", "headers": headers, "timestamp": 1_600_000_000_123},
            {"key": b"k", "value": None},
            {"key": b"", "value": b""},
            {"key": None, "value": b"\x00"},
        ],
    )
    consumer = reader(address, token)
    consumer.assign([confluent_kafka.TopicPartition(token, 0, 0)])
    first, tombstone, empty, keyless = take(consumer, 4)
    assert (first.key(), first.value(), first.headers()) == (b"k", b"v", headers)
    assert first.timestamp() == (confluent_kafka.TIMESTAMP_CREATE_TIME, 1_600_000_000_123)
    assert (tombstone.key(), tombstone.value()) == (b"k", None), "a null value differs from an empty one"
    assert (empty.key(), empty.value()) == (b"", b"")
    assert (keyless.key(), keyless.value()) == (None, b"\x00")
    consumer.close()


def test_list_offsets_by_timestamp_earliest_and_latest(address, token):
    send(address, token, [{"value": b"%d" % n, "timestamp": 1_000_000 + 1_000 * n} for n in range(10)])
    consumer = reader(address, token)
    assert consumer.get_watermark_offsets(confluent_kafka.TopicPartition(token, 0), TIMEOUT) == (0, 10)
    found = consumer.offsets_for_times([confluent_kafka.TopicPartition(token, 0, 1_004_500)], TIMEOUT)
    assert found[0].offset == 5
    consumer.close()


def test_keyed_records_keep_their_partition_and_order(address, token):
    create(address, token, 4)
    send(address, token, [{"key": b"%d" % (n % 7), "value": b"%d" % n} for n in range(140)])
    consumer = reader(address, token)
    consumer.subscribe([token])
    by_key, partitions = {}, {}
    for message in take(consumer, 140):
        by_key.setdefault(message.key(), []).append(int(message.value()))
        partitions.setdefault(message.key(), set()).add(message.partition())
    consumer.close()
    assert all(values == sorted(values) for values in by_key.values())
    assert all(len(numbers) == 1 for numbers in partitions.values())
    assert len(set.union(*partitions.values())) > 1


def test_group_splits_partitions_and_rebalances_when_member_leaves(address, token):
    create(address, token, 4)
    owned = [set(), set()]

    def member(number):
        consumer = reader(address, f"g-{token}", **{"session.timeout.ms": 6_000})

        def assigned(_, partitions):
            owned[number] = {p.partition for p in partitions}

        def revoked(_, partitions):
            owned[number] = set()

        consumer.subscribe([token], on_assign=assigned, on_revoke=revoked)
        return consumer

    members = [member(0), member(1)]

    def is_balanced():
        for consumer in members:
            consumer.poll(0.05)
        return len(owned[0]) == len(owned[1]) == 2 and owned[0] | owned[1] == {0, 1, 2, 3}

    wait_until(is_balanced, "each member owns two partitions", 30)
    send(address, token, [{"value": b"%d" % n, "partition": n % 4} for n in range(40)])
    got = []

    def all_read():
        for number, consumer in enumerate(members):
            message = consumer.poll(0.05)
            if message is not None and message.error() is None:
                got.append((number, message.partition(), int(message.value())))
        return len(got) == 40

    wait_until(all_read, "40 messages arrive", 30)
    assert sorted(value for _, _, value in got) == list(range(40))
    assert all(partition in owned[number] for number, partition, _ in got)
    members[0].commit(asynchronous=False)
    members[0].close()
    remaining = members[1]

    def taken_over():
        remaining.poll(0.05)
        return owned[1] == {0, 1, 2, 3}

    wait_until(taken_over, "the second member owns all partitions", 30)
    remaining.close()


def test_group_resumes_from_committed_offset(address, token):
    send(address, token, [b"%d" % n for n in range(10)])
    consumer = reader(address, token)
    consumer.subscribe([token])
    messages = take(consumer, 10)
    assert len(messages) == 10
    consumer.commit(offsets=[confluent_kafka.TopicPartition(token, 0, 4, metadata="note")], asynchronous=False)
    consumer.close()
    consumer = reader(address, token)
    committed = consumer.committed([confluent_kafka.TopicPartition(token, 0)], TIMEOUT)
    assert committed[0].offset == 4
    assert committed[0].metadata == "note"
    consumer.subscribe([token])
    assert [m.value() for m in take(consumer, 6)] == [b"%d" % n for n in range(4, 10)]
    consumer.close()


def test_kafka_python_consumers_share_a_group(address, token):
    send(address, token, [b"%d" % n for n in range(20)])

    def consume(count):
        consumer = kafka.KafkaConsumer(
            token,
            group_id=token,
            bootstrap_servers=bootstrap(address),
            auto_offset_reset="earliest",
            enable_auto_commit=False,
            consumer_timeout_ms=15_000,
            max_poll_records=count,
            **FAST_METADATA_REFRESH,
        )
        got = []
        for record in consumer:
            got.append(int(record.value))
            if len(got) == count:
                break
        consumer.commit()
        consumer.close()
        return got

    assert consume(8) == list(range(8))
    assert consume(12) == list(range(8, 20))


def test_idempotent_producer_writes_each_record_once(address, token):
    values = [b"%d" % n for n in range(2_000)]
    delivered = send(address, token, values, **{"enable.idempotence": True, "linger.ms": 1})
    assert [m.offset() for m in delivered] == list(range(2_000))
    with RawClient(address) as raw:
        identity = raw.call("InitProducerId", 1, transactional_id=None, transaction_timeout_ms=60_000)
        assert identity.error_code == 0
        data = [batch([(None, b"%d" % n, [])], "none", identity.producer_id, 0, n) for n in range(4)]
        topic = f"{token}-raw"
        create_topic(raw, topic)
        assert produce(raw, topic, data[0]).base_offset == 0
        assert produce(raw, topic, data[1]).base_offset == 1
        again = produce(raw, topic, data[1])
        assert (again.error_code, again.base_offset) in ((0, 1), (46, -1)), "a duplicate gets the original offset"
        gap = produce(raw, topic, data[3])
        assert gap.error_code == 45, "OUT_OF_ORDER_SEQUENCE_NUMBER"
        assert produce(raw, topic, data[2]).base_offset == 2


def test_gzip_batch_is_fetched_unchanged_except_offset_and_epoch(address, token):
    data = batch([(b"k%d" % n, b"value " * 50, [("h", b"x")]) for n in range(100)], "gzip")
    with RawClient(address) as raw:
        create_topic(raw, token)
        assert produce(raw, token, batch([(None, b"before", [])])).base_offset == 0
        assert produce(raw, token, data).base_offset == 1
        got = bytes(fetch(raw, token, 1).records)
        assert struct.unpack(">q", got[:8])[0] == 1
        assert got[8:12] == data[8:12]
        assert got[16:] == data[16:], "only the base offset and leader epoch may differ"
        inside = bytes(fetch(raw, token, 50).records)
        assert inside == got, "a fetch from inside a batch returns the whole batch"


@pytest.mark.performance
def test_fetch_on_two_partitions_wakes_within_100_ms(address, token):
    with RawClient(address) as waiter, RawClient(address) as writer:
        create_topic(writer, token, 2)
        delays = {0: [], 1: []}
        for partition in (0, 1, 1, 0):
            offsets = [
                (number, produce(writer, token, batch([(None, b"mark", [])]), partition=number).base_offset + 1)
                for number in (0, 1)
            ]
            responses = []
            fields = fetch_fields([fetch_topic(token, offsets)], wait_ms=8_000)
            request = waiter.send("Fetch", 11, **fields)

            def receive(responses=responses, request=request):
                responses.append((waiter.receive(request), time.monotonic()))

            thread = threading.Thread(target=receive)
            thread.start()
            # Give the server time to register the delayed fetch.
            assert not responses
            thread.join(0.3)
            assert not responses, "the fetch waits while there is no new data"
            begin = time.monotonic()
            assert produce(writer, token, batch([(None, b"wake", [])]), partition=partition).error_code == 0
            thread.join(TIMEOUT)
            response, at = responses[0]
            parts = {p.partition_index: p.records for p in response.responses[0].partitions}
            assert parts[partition] and not parts.get(1 - partition)
            delays[partition].append(at - begin)
        # One slow wake-up per partition is tolerated, because the machine may pause briefly.
        assert all(min(each) < 0.1 and max(each) < 4 for each in delays.values()), delays


def test_empty_fetch_returns_after_max_wait(address, token):
    with RawClient(address) as raw:
        create_topic(raw, token)
        begin = time.monotonic()
        response = fetch(raw, token, 0, wait_ms=300)
        assert response.error_code == 0 and not response.records
        assert 0.25 < time.monotonic() - begin < 2
        assert fetch(raw, token, 7, wait_ms=0).error_code == 1, "OFFSET_OUT_OF_RANGE"


def test_unknown_topic_is_reported(address, token):
    consumer = reader(address, token, **{"allow.auto.create.topics": False})
    with pytest.raises(confluent_kafka.KafkaException) as caught:
        consumer.get_watermark_offsets(confluent_kafka.TopicPartition(token, 0), TIMEOUT)
    consumer.close()
    assert caught.value.args[0].code() in (
        confluent_kafka.KafkaError.UNKNOWN_TOPIC_OR_PART,
        confluent_kafka.KafkaError._UNKNOWN_PARTITION,
        confluent_kafka.KafkaError._UNKNOWN_TOPIC,
    )


def test_topics_are_created_described_and_deleted(address, token):
    client = AdminClient({"bootstrap.servers": bootstrap(address)})
    create(address, token, 3)
    listed = client.list_topics(timeout=TIMEOUT).topics[token]
    assert sorted(listed.partitions) == [0, 1, 2]
    futures = client.create_topics([NewTopic(token, 3, 1)])
    with pytest.raises(confluent_kafka.KafkaException) as caught:
        futures[token].result(TIMEOUT)
    assert caught.value.args[0].code() == confluent_kafka.KafkaError.TOPIC_ALREADY_EXISTS
    send(address, token, [b"x"])
    client.delete_topics([token])[token].result(TIMEOUT)
    wait_until(lambda: token not in client.list_topics(timeout=TIMEOUT).topics, "the topic is deleted")
    create(address, token, 1)
    assert [m.offset() for m in send(address, token, [b"y"])] == [0]


def test_topic_deletion_removes_committed_offsets(address, token):
    client = AdminClient({"bootstrap.servers": bootstrap(address)})
    create(address, token)
    send(address, token, [b"%d" % n for n in range(20)])
    consumer = reader(address, token)
    consumer.subscribe([token])
    take(consumer, 20)
    consumer.commit(asynchronous=False)
    client.delete_topics([token])[token].result(TIMEOUT)
    # The consumer is still running and tries to commit again.
    with pytest.raises(confluent_kafka.KafkaException):
        offset = confluent_kafka.TopicPartition(token, 0, 20)
        consumer.commit(offsets=[offset], asynchronous=False)
    consumer.close()
    create(address, token)
    send(address, token, [b"new"])
    consumer = reader(address, token)
    consumer.subscribe([token])
    assert [m.value() for m in take(consumer, 1)] == [b"new"]
    consumer.close()


def test_topic_id_is_stable_and_changes_after_deletion(address, token):
    def topic_id(raw):
        topic = BY_KEY[3].MetadataRequestTopic(topic_id=uuid.UUID(int=0), name=token)
        response = raw.call("Metadata", 12, topics=[topic], allow_auto_topic_creation=False)
        return response.topics[0].topic_id if response.topics[0].error_code == 0 else None

    with RawClient(address) as raw:
        create_topic(raw, token)
        first = wait_until(lambda: topic_id(raw), "the topic is known")
        assert topic_id(raw) == first
        assert raw.call("DeleteTopics", 3, topic_names=[token], timeout_ms=5_000).responses[0].error_code == 0
        wait_until(lambda: topic_id(raw) is None, "the topic is deleted")
        create_topic(raw, token)
        assert wait_until(lambda: topic_id(raw), "the topic is known again") != first


@pytest.mark.other_programs
def test_kcat_produces_consumes_and_lists(address, token):
    kcat(address, "-P", "-t", token, "-K", ":", "-z", "snappy", given="k1:one\nk2:two\n")
    out = kcat(address, "-C", "-t", token, "-e", "-o", "beginning", "-f", "%p %o %k %s\n")
    assert out.splitlines() == ["0 0 k1 one", "0 1 k2 two"]
    listed = json.loads(kcat(address, "-L", "-J", "-t", token))
    assert listed["topics"][0]["topic"] == token
    assert len(listed["topics"][0]["partitions"]) == 1


@pytest.mark.other_programs
def test_kcat_consumes_in_group(address, token):
    kcat(address, "-P", "-t", token, given="a\nb\nc\n")
    # kcat expects the group name after all other options.
    out = kcat(address, "-c", "3", "-X", "auto.offset.reset=earliest", "-G", f"g-{token}", token)
    assert out.splitlines() == ["a", "b", "c"]


@pytest.mark.other_programs
def test_java_console_tools_produce_consume_and_describe_group(address, token):
    given = "".join(f"k{n}:v{n}\n" for n in range(50))
    create(address, token, 2)
    producing = java(
        CONSOLE_PRODUCER,
        *("--bootstrap-server", bootstrap(address), "--topic", token, "--compression-codec", "lz4"),
        *("--reader-property", "parse.key=true", "--reader-property", "key.separator=:"),
        stdin=-1,
    )
    finish(producing, given)
    consuming = java(
        CONSOLE_CONSUMER,
        *("--bootstrap-server", bootstrap(address), "--topic", token, "--group", f"g-{token}"),
        *("--from-beginning", "--formatter-property", "print.key=true"),
    )
    lines = Lines(consuming)
    try:
        got = lines.wait_for(50)
        assert sorted(got) == sorted(f"k{n}\tv{n}" for n in range(50))
        describing = java(CONSUMER_GROUPS, "--bootstrap-server", bootstrap(address), "--list")
        assert f"g-{token}" in finish(describing).split()
        described = finish(
            java(CONSUMER_GROUPS, "--bootstrap-server", bootstrap(address), "--describe", "--group", f"g-{token}")
        )
        rows = [line.split() for line in described.splitlines() if token in line]
        assert {row[2] for row in rows} == {"0", "1"}, described
        assert all("console-consumer" in " ".join(row) for row in rows), described
    finally:
        consuming.send_signal(signal.SIGTERM)
        consuming.wait(30)
    # On a clean shutdown, the consumer commits and leaves the group.
    described = finish(
        java(CONSUMER_GROUPS, "--bootstrap-server", bootstrap(address), "--describe", "--group", f"g-{token}")
    )
    rows = [line.split() for line in described.splitlines() if token in line]
    assert sum(int(row[3]) for row in rows) == 50, described
    assert sum(int(row[5]) for row in rows) == 0, described


@pytest.mark.other_programs
def test_java_idempotent_producer_and_offset_reset(address, token):
    producing = java(
        CONSOLE_PRODUCER,
        *("--bootstrap-server", bootstrap(address), "--topic", token),
        *("--command-property", "enable.idempotence=true", "--command-property", "acks=all"),
        stdin=-1,
    )
    finish(producing, "".join(f"{n}\n" for n in range(20)))
    consume = (
        CONSOLE_CONSUMER,
        *("--bootstrap-server", bootstrap(address), "--topic", token, "--group", f"g-{token}"),
        *("--from-beginning", "--max-messages", 20),
    )
    assert finish(java(*consume)).split() == [str(n) for n in range(20)]
    reset = java(
        CONSUMER_GROUPS,
        *("--bootstrap-server", bootstrap(address), "--group", f"g-{token}", "--topic", token),
        *("--reset-offsets", "--to-offset", 15, "--execute"),
    )
    finish(reset)
    assert finish(java(*consume[:-1], 5)).split() == ["15", "16", "17", "18", "19"]


def sample_fields(struct_field, version, token, depth=0):
    """Returns sample values for the fields of a message: one element per array, and `token` for each string."""
    values = {}
    for field in struct_field.fields.values():
        if field.for_version_q(version) and field._tag is None:
            values[field.name] = sample_field(field, version, token, depth)
    return values


def sample_field(field, version, token, depth):
    if field.is_struct_array():
        return [field.data_class(**sample_fields(field, version, token, depth + 1))]
    if field.is_struct():
        return field.data_class(**sample_fields(field, version, token, depth + 1))
    if field.is_array():
        return [sample_value(field._type_str.removeprefix("[]"), field, token)]
    return sample_value(field._type_str, field, token)


def sample_value(kind, field, token):
    if kind == "string":
        return token
    if kind == "uuid":
        return uuid.UUID(int=17)
    if kind in ("bytes", "records"):
        return b""
    if kind == "bool":
        return False
    if kind == "float64":
        return 0.0
    default = field.default
    return default if isinstance(default, int) else 0


NEEDED_KEYS = {0, 1, 2, 3, 8, 9, 10, 11, 12, 13, 14, 15, 16, 18, 19, 20, 22}


def test_every_advertised_api_version_gets_well_formed_response(server, address, token):
    with RawClient(address) as raw:
        ranges = {api.api_key: (api.min_version, api.max_version) for api in raw.call("ApiVersions", 2).api_keys}
    assert set(ranges) >= NEEDED_KEYS
    if not server.is_robustmq:
        # Kafka does not respond to some inter-broker requests.
        ranges = {key: ranges[key] for key in NEEDED_KEYS}
    tried = 0
    for key, (lowest, highest) in sorted(ranges.items()):
        request_class = BY_KEY.get(key)
        if request_class is None:
            continue
        # Produce is advertised from 0 for old librdkafka, but served from 3; see KAFKA-18659.
        for version in range(max(lowest, 3) if key == 0 else lowest, min(highest, request_class.max_version) + 1):
            for with_samples in (False, True):
                values = sample_fields(request_class._struct, version, token) if with_samples else {}
                if key == 0:
                    values["acks"] = -1
                # A fetch session or a long wait would change what the next request means.
                if key == 1:
                    values |= {"session_id": 0, "session_epoch": -1, "max_wait_ms": 0}
                if key in (11, 14):
                    values |= {"group_id": f"{token}-{version}"}
                if key == 11 and with_samples:
                    values |= {"session_timeout_ms": 6_000, "rebalance_timeout_ms": 100, "member_id": ""}
                request = request_class(version=version, **values)
                with RawClient(address) as raw:
                    raw.socket.settimeout(30)
                    try:
                        raw.receive(raw.send_request(request))
                    except (AssertionError, OSError) as error:
                        raise AssertionError(
                            f"{request_class.__name__} v{version} filled={with_samples}: {error}"
                        ) from error
                tried += 1
    assert tried > 100


def test_unknown_api_versions_version_gets_v0_response(address):
    with RawClient(address) as raw:
        # [key 18][version 99][correlation 7][client id "x"][no tags][some body]
        raw.socket.sendall(struct.pack(">ihhih", 14, 18, 99, 7, 1) + b"x\0\0\0")
        (size,) = struct.unpack(">i", raw.exactly(4))
        body = raw.exactly(size)
        correlation, error, count = struct.unpack(">ihi", body[:10])
        assert (correlation, error) == (7, 35), "UNSUPPORTED_VERSION"
        assert count >= 1


def test_corrupt_or_old_format_batch_is_rejected(address, token):
    good = batch([(None, b"x", [])])
    corrupt = bytearray(good)
    corrupt[-1] ^= 1
    old_magic = bytearray(good)
    old_magic[16] = 1
    with RawClient(address) as raw:
        create_topic(raw, token)
        assert produce(raw, token, bytes(corrupt)).error_code in (2, 87)
        assert produce(raw, token, bytes(old_magic)).error_code in (2, 43, 76, 87)
        assert produce(raw, token, good).base_offset == 0


def test_oversized_batch_is_rejected(address, token):
    assert send(address, token, [b"x" * 999_000])[0].offset() == 0
    client = producer(address, **{"message.max.bytes": 4_000_000})
    outcome = []
    client.produce(token, b"\xa5" * 1_500_000, on_delivery=lambda error, _: outcome.append(error))
    assert client.flush(TIMEOUT) == 0
    assert outcome[0].code() == confluent_kafka.KafkaError.MSG_SIZE_TOO_LARGE
    assert send(address, token, [b"small"])[0].offset() == 1


def test_acknowledged_records_and_commits_survive_kill_9(own_server, token):
    address = own_server.address("kafka")
    create(address, token, 2)
    values = [{"value": b"%d" % n, "partition": n % 2, "key": b"k"} for n in range(100)]
    send(address, token, values, **{"compression.type": "zstd"})
    consumer = reader(address, token)
    consumer.subscribe([token])
    take(consumer, 100)
    consumer.commit(offsets=[confluent_kafka.TopicPartition(token, p, 30 + p) for p in (0, 1)], asynchronous=False)
    # A member that has not left would keep its partitions after the restart, until its session ends.
    consumer.close()
    own_server.kill_and_restart()
    consumer = reader(address, token)
    committed = consumer.committed([confluent_kafka.TopicPartition(token, p) for p in (0, 1)], TIMEOUT)
    assert [c.offset for c in committed] == [30, 31]
    consumer.subscribe([token])
    got = take(consumer, 20 + 19)
    assert sorted(int(m.value()) for m in got) == sorted(
        [n for n in range(0, 100, 2)][30:] + [n for n in range(1, 100, 2)][31:]
    )
    consumer.close()
    assert [m.offset() for m in send(address, token, [{"value": b"next", "partition": 0}])] == [50]


def test_idempotent_producer_survives_kill_9_without_duplicates(own_server, token):
    address = own_server.address("kafka")
    with RawClient(address) as raw:
        create_topic(raw, token)
        identity = raw.call("InitProducerId", 1, transactional_id=None, transaction_timeout_ms=60_000)
        data = [
            batch([(None, b"%d" % n, [])], "none", identity.producer_id, identity.producer_epoch, n) for n in range(3)
        ]
        assert produce(raw, token, data[0]).base_offset == 0
        assert produce(raw, token, data[1]).base_offset == 1
    own_server.kill_and_restart()
    with RawClient(address) as raw:
        again = produce(raw, token, data[1])
        assert (again.error_code, again.base_offset) in ((0, 1), (46, -1))
        assert produce(raw, token, data[2]).base_offset == 2
        other = raw.call("InitProducerId", 1, transactional_id=None, transaction_timeout_ms=60_000)
        assert other.producer_id != identity.producer_id, "producer ids are never reused"


def test_client_id_quota_applies_to_all_its_connections_together(configured):
    server, rate = configured(""), 100_000
    # AlterClientQuotas v0 for the client id of RawClient.
    entity = array_of_one(text(b"client-id") + text(b"interop"))
    operations = array_of_one(text(b"producer_byte_rate") + struct.pack(">d?", rate, False))
    request = struct.pack(">hhih", 49, 0, 1, -1) + array_of_one(entity + operations) + b"\0"
    with RawClient(server.address("kafka")) as wire:
        create_topic(wire, "limited")
        wire.socket.sendall(struct.pack(">i", len(request)) + request)
        assert wire.exactly(struct.unpack(">i", wire.exactly(4))[0])[12:14] == b"\0\0"

    def throttle_ms(wire, size):
        topics = [produce_topic("limited", batch([(None, bytes(size), [])]))]
        return wire.call(
            "Produce", 8, transactional_id=None, acks=-1, timeout_ms=10_000, topic_data=topics
        ).throttle_time_ms

    # Each connection stays below the rate, and together they send the bytes of seven seconds.
    with contextlib.ExitStack() as stack:
        wires = [stack.enter_context(RawClient(server.address("kafka"))) for _ in range(10)]
        started = time.monotonic()
        times = [throttle_ms(wire, rate * 7 // 10) for wire in wires]
        assert times[0] == 0 and max(times) > 0, times

        # A data shard can answer before the coordinator of the rate. That response has no throttle time,
        # but the connection pauses all the same. The fifth one owes 2.5 s, after a burst of one second.
        throttle_ms(wires[4], 1)
        assert time.monotonic() - started > 2, times
