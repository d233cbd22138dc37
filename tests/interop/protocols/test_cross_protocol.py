"""Cross-protocol delivery: the field map in all directions, request-reply, single-copy storage and crash recovery."""

import os
import threading
import time

import confluent_kafka
import pika
import pytest

from harness import kafka as raw_kafka
from harness.amqp import Consumer, connect
from harness.cross_protocol import PROTOCOLS, KafkaAdapter, check_empty_message, check_full_message, field_map
from harness.mqtt import Client, properties
from harness.nats import RawClient, with_nats
from harness.server import Server
from harness.waiting import TIMEOUT, wait_until

pytestmark = [
    pytest.mark.core,
    pytest.mark.one_worker,
    pytest.mark.with_login,
    pytest.mark.on_cluster,
    pytest.mark.on_bucket,
]

PERSISTENT = pika.BasicProperties(delivery_mode=2)
DIRECTIONS = [(source, target) for source in PROTOCOLS for target in PROTOCOLS if source != target]


@pytest.fixture(scope="module")
def fields():
    return field_map()


@pytest.mark.parametrize(("source", "target"), DIRECTIONS, ids=[f"{s}-to-{t}" for s, t in DIRECTIONS])
def test_message_fields_follow_field_map(robustmq, fields, token, source, target):
    check_full_message(PROTOCOLS[source](robustmq, fields), PROTOCOLS[target](robustmq, fields), token)


@pytest.mark.parametrize(("source", "target"), DIRECTIONS, ids=[f"{s}-to-{t}" for s, t in DIRECTIONS])
def test_empty_message_gains_no_fields(robustmq, fields, token, source, target):
    check_empty_message(PROTOCOLS[source](robustmq, fields), PROTOCOLS[target](robustmq, fields), token)


def test_unrepresentable_headers_are_dropped_individually(robustmq, fields, token):
    tokens = ["drop", token]
    kafka = KafkaAdapter(robustmq, fields)
    kafka.listen(tokens)
    with Client(robustmq.address("mqtt")) as mqtt, RawClient(robustmq.address("nats")) as nats:
        mqtt.subscribe("/".join(tokens), 1)
        nats.send(f"SUB {'.'.join(tokens)} 1\r\n").ping()
        connection = connect(robustmq.address("amqp"))
        channel = connection.channel()
        queue = channel.queue_declare("", exclusive=True).method.queue
        channel.queue_bind(queue, "amq.topic", ".".join(tokens))
        consumer = Consumer(channel, queue, auto_ack=True)
        headers = [("a", b"1"), ("bad", b"\xff\xfe"), ("null", None), ("a", b"2"), ("line", b"x\r\ny")]
        producer = confluent_kafka.Producer(kafka.config())
        producer.produce(".".join(tokens), None, headers=headers)
        assert producer.flush(TIMEOUT) == 0
        got = mqtt.next()
        pairs = [pair for pair in got.properties.UserProperty if pair[0] in ("a", "bad", "null", "line")]
        assert got.payload == b"", "a null payload is delivered as empty"
        assert pairs == [("a", "1"), ("a", "2"), ("line", "x\r\ny")]
        _, _, _, block, payload = nats.message()
        assert payload == b""
        lines = [line for line in block.split(b"\r\n") if line.partition(b":")[0] in (b"a", b"bad", b"null", b"line")]
        assert [line.replace(b" ", b"") for line in lines] == [b"a:1", b"a:2"]
        _, props, body = consumer.next()
        assert body == b""
        assert props.headers["a"] in ("2", b"2"), "the last value of a repeated header wins"
        connection.close()


def test_nats_request_gets_mqtt_5_reply(robustmq, token):
    with Client(robustmq.address("mqtt")) as service:
        service.subscribe(f"svc/{token}", 1)

        def serve():
            for _ in range(3):
                request = service.next()
                values = {}
                if hasattr(request.properties, "CorrelationData"):
                    values["CorrelationData"] = request.properties.CorrelationData
                service.paho.publish(
                    request.properties.ResponseTopic,
                    b"re: " + request.payload,
                    0,
                    False,
                    properties("PUBLISH", **values),
                )

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()

        async def scenario(client):
            for number in range(3):
                answer = await client.request(f"svc.{token}", b"%d" % number, timeout=TIMEOUT)
                assert answer.data == b"re: %d" % number

        with_nats(robustmq.address("nats"), scenario)
        thread.join(TIMEOUT)


@pytest.mark.parametrize("correlation", [b"c1", bytes(range(256)), None], ids=["text", "binary", "none"])
def test_mqtt_5_request_gets_nats_reply(robustmq, token, correlation):
    with Client(robustmq.address("mqtt")) as client, RawClient(robustmq.address("nats")) as service:
        service.send(f"SUB svc.{token} 1\r\n").ping()
        client.subscribe(f"answers/{token}", 1)
        values = {"ResponseTopic": f"answers/{token}"}
        if correlation is not None:
            values["CorrelationData"] = correlation
        client.publish(f"svc/{token}", b"question", 1, **values)
        subject, _, reply, _, payload = service.message()
        assert payload == b"question" and reply
        service.send(b"PUB " + reply + b" 6\r\nanswer\r\n").ping()
        got = client.next()
        assert (got.topic, got.payload) == (f"answers/{token}", b"answer")
        assert getattr(got.properties, "CorrelationData", None) == correlation, (
            "the correlation data is restored exactly"
        )


def test_amqp_request_gets_nats_and_mqtt_replies(robustmq, token):
    connection = connect(robustmq.address("amqp"))
    channel = connection.channel()
    replies = channel.queue_declare("", exclusive=True).method.queue
    consumer = Consumer(channel, replies, auto_ack=True)
    request = pika.BasicProperties(reply_to=replies, correlation_id="c-9")
    with RawClient(robustmq.address("nats")) as service:
        service.send(f"SUB svc.{token} 1\r\n").ping()
        channel.basic_publish("amq.topic", f"svc.{token}", b"question", request)
        _, _, reply, _, payload = service.message()
        assert payload == b"question"
        service.send(b"PUB " + reply + b" 4\r\nnats\r\n").ping()
        _, props, body = consumer.next()
        assert (body, props.correlation_id) == (b"nats", "c-9")
    with Client(robustmq.address("mqtt")) as service:
        service.subscribe(f"svc/{token}", 0)
        channel.basic_publish("amq.topic", f"svc.{token}", b"question", request)
        got = service.next()
        values = (
            {"CorrelationData": got.properties.CorrelationData} if hasattr(got.properties, "CorrelationData") else {}
        )
        service.publish(got.properties.ResponseTopic, b"mqtt", 0, **values)
        _, props, body = consumer.next()
        assert (body, props.correlation_id) == (b"mqtt", "c-9")
    connection.close()


def test_nats_request_gets_amqp_reply(robustmq, token):
    connection = connect(robustmq.address("amqp"))
    channel = connection.channel()
    queue = channel.queue_declare("", exclusive=True).method.queue
    channel.queue_bind(queue, "amq.topic", f"svc.{token}")
    consumer = Consumer(channel, queue, auto_ack=True)
    with RawClient(robustmq.address("nats")) as client:
        client.send(f"SUB _INBOX.{token} 1\r\nPUB svc.{token} _INBOX.{token} 1\r\n?\r\n").ping()
        _, props, body = consumer.next()
        assert body == b"?"
        channel.basic_publish("", props.reply_to, b"!", pika.BasicProperties(correlation_id=props.correlation_id))
        assert client.message()[4] == b"!"
    connection.close()


def test_escaped_subjects_round_trip(robustmq, token):
    """A dot inside an MQTT level is not a separator, and neither is a slash inside a NATS token."""
    with Client(robustmq.address("mqtt")) as mqtt, RawClient(robustmq.address("nats")) as nats:
        nats.send(f"SUB {token}.> 1\r\n").ping()
        other = RawClient(robustmq.address("nats"))
        mqtt.subscribe(f"{token}/#", 1)
        mqtt.publish(f"{token}/a.b/c", b"1", 1)
        subject = nats.message()[0].decode()
        assert len(subject.split(".")) == 3 and subject != f"{token}.a.b.c"
        other.send(f"PUB {subject} 1\r\n2\r\n").ping()
        assert [mqtt.next().topic for _ in range(2)] == [f"{token}/a.b/c"] * 2, "the topic survives the round trip"
        other.send(f"PUB {token}.a.b.c 1\r\n3\r\n").ping()
        assert mqtt.next().topic == f"{token}/a/b/c"
        other.close()


def test_private_subjects_do_not_cross_protocols(robustmq, token):
    with Client(robustmq.address("mqtt")) as mqtt, RawClient(robustmq.address("nats")) as nats:
        nats.send(f"SUB $x{token}.a 1\r\nSUB > 2\r\nSUB {token} 3\r\n").ping()
        mqtt.publish(f"$x{token}/a", b"private", 0)
        mqtt.publish(token, b"shared", 1)
        got = {nats.message()[4] for _ in range(2)}
        assert got == {b"shared"}
        nats.ping()


def test_messages_with_many_consumers_are_stored_once(own_server, token):
    address = own_server.address
    connection = connect(address("amqp"))
    channel = connection.channel()
    topic = f"one.{token}"
    queues = [f"{token}-{n}" for n in range(10)]
    for queue in queues:
        channel.queue_declare(queue, durable=True)
        channel.queue_bind(queue, "amq.topic", topic)
    for number in range(3):
        with Client(address("mqtt"), client_id=f"{token}-{number}", clean=False, expiry=600) as session:
            session.subscribe(f"one/{token}", 1)
    with raw_kafka.RawClient(address("kafka")) as kafka:
        raw_kafka.create_topic(kafka, topic)
    before = own_server.data_bytes()
    bodies = [os.urandom(10_000) for _ in range(1_000)]
    # Keep many publishes in flight. Commits are padded to disk blocks, so one commit per message uses more space.
    publisher = Client(address("mqtt"))
    publisher.paho.max_inflight_messages_set(100)
    with publisher:
        for info in [publisher.paho.publish(f"one/{token}", body, 1) for body in bodies]:
            info.wait_for_publish(TIMEOUT)
            assert info.is_published()
    grown = own_server.data_bytes() - before
    assert grown > 10_000_000, "the messages are stored"
    # With several data shards, each node has a replica of both the relay log and the partition (ADR 92).
    copies = 2 if hasattr(own_server, "cluster") and own_server.cluster.data_shards > 1 else 1
    assert grown < copies * 12_000_000, f"{grown} bytes for 10,000,000"
    for queue in queues:
        consumer = Consumer(channel, queue, auto_ack=True)
        assert [body for _, _, body in consumer.take(1_000)] == bodies, queue
        channel.basic_cancel(consumer.tag)
    for number in range(3):
        with Client(address("mqtt"), client_id=f"{token}-{number}", clean=False, expiry=600) as session:
            assert [message.payload for message in session.take(1_000)] == bodies
    assert read_topic(address("kafka"), topic, 1_000) == bodies
    connection.close()


def read_topic(address, topic, count):
    consumer = confluent_kafka.Consumer(
        {"bootstrap.servers": f"{address[0]}:{address[1]}", "group.id": "reader", "enable.auto.commit": False}
    )
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, confluent_kafka.OFFSET_BEGINNING)])
    values, end = [], time.monotonic() + 30
    while len(values) < count:
        assert time.monotonic() < end, f"{len(values)} of {count}"
        for message in consumer.consume(count - len(values), 0.2):
            assert message.error() is None, message.error()
            values.append(message.value())
    consumer.close()
    return values


def publish_until_killed(publish, acknowledged, kill_at, killed):
    for number in range(1_000_000):
        try:
            publish(b"%d" % number)
        except Exception:
            # The server was killed. Only acknowledged messages count.
            return
        acknowledged.append(number)
        if len(acknowledged) == kill_at:
            killed.set()


def mqtt_publisher(server, topic):
    client = Client(server.address("mqtt")).connect()

    def publish(body):
        info = client.paho.publish(topic.replace(".", "/"), body, 1)
        while not info.is_published():
            assert client.ended.empty()
            time.sleep(0.0005)

    return publish, client.disconnect


def kafka_publisher(server, topic):
    connection = raw_kafka.RawClient(server.address("kafka"))

    def publish(body):
        assert raw_kafka.produce(connection, topic, raw_kafka.batch([(None, body, [])])).error_code == 0

    return publish, connection.close


def amqp_publisher(server, topic):
    connection = connect(server.address("amqp"))
    channel = connection.channel()
    channel.confirm_delivery()
    return lambda body: channel.basic_publish("amq.topic", topic, body, PERSISTENT), lambda: None


@pytest.mark.parametrize("publisher", [mqtt_publisher, kafka_publisher, amqp_publisher])
def test_acknowledged_messages_survive_kill_9_under_load(own_server, token, publisher):
    topic = f"kill.{token}"
    with raw_kafka.RawClient(own_server.address("kafka")) as kafka:
        raw_kafka.create_topic(kafka, topic)
    publish, close = publisher(own_server, topic)
    acknowledged, killed = [], threading.Event()
    thread = threading.Thread(target=publish_until_killed, args=(publish, acknowledged, 200, killed))
    thread.start()
    assert killed.wait(60), "expected 200 acknowledgements"
    own_server.kill()
    thread.join(30)
    close()
    own_server.start()
    values = [int(value) for value in read_topic(own_server.address("kafka"), topic, len(acknowledged))]
    assert values[: len(acknowledged)] == acknowledged, "all messages are present once and in order"
    with raw_kafka.RawClient(own_server.address("kafka")) as kafka:
        appended = raw_kafka.produce(kafka, topic, raw_kafka.batch([(None, b"after", [])]))
        assert appended.error_code == 0
        assert appended.base_offset >= len(acknowledged), "offsets are never reused"


def test_kafka_consumer_reads_mqtt_messages_published_before_topic_creation(own_server, token):
    with Client(own_server.address("mqtt")) as client:
        for number in range(5):
            client.publish(f"late/{token}", b"%d" % number, 1)
    own_server.kill_and_restart()
    assert read_topic(own_server.address("kafka"), f"late.{token}", 5) == [b"0", b"1", b"2", b"3", b"4"]
    with Client(own_server.address("mqtt")) as client:
        client.publish(f"late/{token}", b"5", 1)
    assert len(read_topic(own_server.address("kafka"), f"late.{token}", 6)) == 6


def test_kafka_produce_to_busy_subject_hides_no_messages(robustmq, token):
    device = Client(robustmq.address("mqtt"))
    device.paho.max_inflight_messages_set(500)
    with device as client, raw_kafka.RawClient(robustmq.address("kafka")) as kafka:
        for attempt in range(3):
            topic = f"busy.{token}.{attempt}"
            client.publish(topic.replace(".", "/"), b"0", 1)
            assert read_topic(robustmq.address("kafka"), topic, 1) == [b"0"]
            bodies = [b"%d" % number for number in range(1, 300)]
            sent = [client.paho.publish(topic.replace(".", "/"), body, 1) for body in bodies]
            assert raw_kafka.produce(kafka, topic, raw_kafka.batch([(None, b"from Kafka", [])])).error_code == 0
            wait_until(lambda sent=sent: all(info.is_published() for info in sent), "all publishes are acknowledged")
            values = read_topic(robustmq.address("kafka"), topic, len(bodies) + 2)
            values.remove(b"from Kafka")
            assert values == [b"0", *bodies]


def test_configured_stream_captures_core_nats_publishes(tmp_path, token):
    more = f'\n[[stream]]\nname = "orders"\nfilters = ["orders/{token}/#"]\npartitions = 1\n'
    server = Server(tmp_path, more=more)
    try:
        with RawClient(server.address("nats")) as nats:
            for number in range(3):
                nats.send(f"PUB orders.{token}.{number} 1\r\n{number}\r\n")
            nats.ping()

        def stored():
            with raw_kafka.RawClient(server.address("kafka")) as kafka:
                return b"".join([bytes(raw_kafka.fetch(kafka, "orders", wait_ms=0).records or b"")])

        wait_until(lambda: stored(), "the stream holds records")
        assert read_topic(server.address("kafka"), "orders", 3) == [b"0", b"1", b"2"]
    finally:
        server.close()
