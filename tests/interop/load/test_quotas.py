"""Quotas: rate limits throttle a connection, and count and size limits return each protocol's error."""

import time

import pika
import pytest
from confluent_kafka import KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic
from proton.utils import LinkDetached

from harness import amqp, amqp10, kafka, mqtt
from harness.nats import RawClient
from harness.probes import AmqpProbe, KafkaProbe, MqttProbe, NatsProbe
from harness.server import Server
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.waiting import TIMEOUT, wait_until

RATE = 100
MESSAGES = 300
PINGREQ, PINGRESP = b"\xc0\0", (0xD0, b"")
# The token bucket starts with one second of credit.
MIN_SECONDS = (MESSAGES - RATE) / RATE * 0.9


@pytest.fixture(scope="module")
def rate_limited(tmp_path_factory):
    server = Server(tmp_path_factory.mktemp("slow"), more=f"[quota]\nmessages_in_per_second = {RATE}\n")
    yield server
    server.close()


def amqp_publisher(address):
    client = AmqpProbe(address, "guest", "guest")
    channel = client.connection.channel()
    channel.queue_declare("slow")
    channel.confirm_delivery()
    return lambda: channel.basic_publish("", "slow", b"x")


PUBLISHERS = {
    "mqtt": lambda address: MqttProbe(address, "a", "b").publish,
    "nats": lambda address: NatsProbe(address, "a", "b").publish,
    "kafka": lambda address: KafkaProbe(address, "a", "b").produce,
    "amqp": amqp_publisher,
}


@pytest.mark.parametrize("protocol", PUBLISHERS)
def test_message_rate_limit_throttles_publisher(rate_limited, protocol):
    publish = PUBLISHERS[protocol](rate_limited.address(protocol))
    arguments = [] if protocol == "amqp" else ["slow.topic"]
    start = time.monotonic()
    for _ in range(MESSAGES):
        assert publish(*arguments) is not False
    assert time.monotonic() - start >= MIN_SECONDS


def test_message_rate_limit_throttles_amqp_1_0_sender(rate_limited):
    with amqp10.connect(rate_limited.address("amqp")) as connection:
        link, start = amqp10.sender(connection, "throttled"), time.monotonic()
        assert {amqp10.send(link, b"x", durable=False) for _ in range(MESSAGES)} == {"accepted"}
    assert time.monotonic() - start >= MIN_SECONDS


def test_byte_rate_limit_throttles_publisher(tmp_path):
    server = Server(tmp_path, more='[quota]\nbytes_in_per_second = "100KiB"\n')
    with mqtt.RawClient(server.address("mqtt")) as raw:
        raw.connect()
        start = time.monotonic()
        raw.send(mqtt.publish_packet("slow/topic", bytes(1000)) * 300 + PINGREQ)
        assert raw.packet() == PINGRESP
    assert time.monotonic() - start >= 1, "only the first second of credit is free"
    server.close()


def test_throttled_client_does_not_hit_keep_alive_timeout(rate_limited):
    with mqtt.RawClient(rate_limited.address("mqtt")) as raw:
        raw.connect(keepalive=1)
        # The first read uses about four seconds of credit, which delays the remaining packets and the ping.
        raw.send(mqtt.publish_packet("slow/topic", bytes(130)) * (6 * RATE) + PINGREQ)
        assert raw.packet() == PINGRESP


def test_kafka_response_reports_throttle_time(rate_limited):
    client = KafkaProbe(rate_limited.address("kafka"), "a", "b")
    assert client.throttled_ms("slow.topic") == 0
    throttle_times = (client.throttled_ms("slow.topic") for _ in range(10 * RATE))
    assert next(filter(None, throttle_times), 0) in range(1, 1000)


def test_rate_limit_applies_per_port(tmp_path):
    server = Server(tmp_path)
    server.more = f'[limits]\nrate_limits_per_port = ["{server.ports["nats"]} messages_in={RATE}"]\n'
    server.kill_and_restart()
    publish = PUBLISHERS["nats"](server.address("nats"))
    start = time.monotonic()
    for _ in range(MESSAGES):
        publish("slow.topic")
    assert time.monotonic() - start >= MIN_SECONDS
    with mqtt.RawClient(server.address("mqtt")) as raw:
        raw.connect()
        start = time.monotonic()
        # This needs more than one read, so a rate limit would delay the ping by about three seconds.
        raw.send(mqtt.publish_packet("slow/topic", bytes(130)) * (6 * RATE) + PINGREQ)
        assert raw.packet() == PINGRESP
    assert time.monotonic() - start < MIN_SECONDS, "other ports are not limited"
    server.close()


def test_outbound_rate_limit_throttles_subscriber(tmp_path):
    server = Server(tmp_path, more=f"[quota]\nmessages_out_per_second = {RATE}\n")
    subscriber = NatsProbe(server.address("nats"), "a", "b")
    assert subscriber.allowed("SUB slow.topic 1")
    publisher = NatsProbe(server.address("nats"), "a", "b")
    start = time.monotonic()
    publisher.wire.send(b"PUB slow.topic 1\r\nx\r\n" * MESSAGES)
    assert publisher.allowed("PUB other 1\r\nx")
    assert time.monotonic() - start < MIN_SECONDS, "the publisher is not limited"
    one = b"MSG slow.topic 1 1\r\nx\r\n"
    assert subscriber.wire.read(len(one) * MESSAGES) == one * MESSAGES
    assert time.monotonic() - start >= MIN_SECONDS
    server.close()


def amqp_client(address):
    return amqp.connect(address).close


def kafka_client(address):
    wire = kafka.RawClient(address)
    wire.call("Metadata", 1, topics=None)
    return wire.close


CLIENTS = {
    "mqtt": (lambda address: mqtt.Client(address).connect().disconnect, "Quota exceeded"),
    "nats": (lambda address: NatsProbe(address, "a", "b").wire.close, "maximum connections exceeded"),
    "amqp": (amqp_client, r"\(530\).*connections per port"),
    # Kafka has no error code for this case.
    "kafka": (kafka_client, "closed"),
}


@pytest.fixture(scope="module")
def connection_limited(tmp_path_factory):
    """A server that accepts one connection per port."""
    server = Server(tmp_path_factory.mktemp("small"))
    ports = ", ".join(f'"{server.ports[protocol]}=1"' for protocol in CLIENTS)
    server.more = f"[limits]\nmax_connections_per_port = [{ports}]\n"
    server.kill_and_restart()
    yield server
    server.close()


@pytest.mark.parametrize("protocol", CLIENTS)
def test_port_connection_limit_returns_protocol_error(connection_limited, protocol):
    (connect, message), address = CLIENTS[protocol], connection_limited.address(protocol)
    disconnect = connect(address)
    with pytest.raises(Exception, match=message):
        connect(address)
    disconnect()

    def can_connect():
        try:
            connect(address)()
        except Exception:
            return False
        return True

    wait_until(can_connect, "the port accepts a connection again")


@pytest.fixture(scope="module")
def resource_limited(tmp_path_factory):
    """A server that allows one queue and one stream per user. Its `password` attribute is the administrator's."""
    directory = tmp_path_factory.mktemp("frugal")
    password = ADMIN_PASSWORD
    server = start_with_admin(directory, more="[quota]\nqueues = 1\nstreams = 1\n")
    server.password = password
    yield server
    server.close()


def test_queue_quota_returns_amqp_error(resource_limited):
    connection = amqp.connect(resource_limited.address("amqp"), "admin", resource_limited.password)
    channel = connection.channel()
    channel.queue_declare("first")
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="limit of queues per user reached") as rejected:
        channel.queue_declare("second")
    assert rejected.value.reply_code == 406
    connection.channel().queue_declare("first", passive=True)
    connection.close()
    with (
        amqp10.connect(resource_limited.address("amqp"), "admin", resource_limited.password) as connection,
        pytest.raises(LinkDetached, match="limit of queues per user reached"),
    ):
        amqp10.sender(connection, "second")


def kafka_login(server, password):
    """Returns the librdkafka settings to authenticate as the administrator."""
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.username": "admin"}
    return login | {"sasl.password": password, "bootstrap.servers": "{}:{}".format(*server.address("kafka"))}


def test_stream_quota_returns_kafka_error(resource_limited):
    client = AdminClient(kafka_login(resource_limited, resource_limited.password))

    def create(topic):
        client.create_topics([NewTopic(topic, 1)])[topic].result(TIMEOUT)

    create("first")
    with pytest.raises(KafkaException, match="limit of streams per user reached") as rejected:
        create("second")
    assert rejected.value.args[0].code() == KafkaError.POLICY_VIOLATION


def test_storage_quota_rejects_publishes_in_each_protocol(tmp_path):
    password = ADMIN_PASSWORD
    server = start_with_admin(tmp_path, more='[quota]\nstored_bytes = "4KiB"\n')
    login = kafka_login(server, password)
    admin = AdminClient(login)
    admin.create_topics([NewTopic("full.topic", 1)])["full.topic"].result(TIMEOUT)
    client = mqtt.Client(server.address("mqtt"))
    client.paho.username_pw_set("admin", password)
    with client.connect():
        wait_until(lambda: client.publish("full/topic", bytes(1000), 1).value == 0x97, "MQTT 5 reports Quota exceeded")
        assert not client.publish("default/stream", b"x", 1).is_failure, "the default stream has no owner"

    outcome = []
    producer = Producer(login)
    producer.produce("full.topic", b"x", on_delivery=lambda error, _: outcome.append(error))
    producer.flush(TIMEOUT)
    assert outcome[0].code() == KafkaError.POLICY_VIOLATION
    connection = amqp.connect(server.address("amqp"), "admin", password)
    channel = connection.channel()
    channel.confirm_delivery()
    with pytest.raises(pika.exceptions.NackError):
        channel.basic_publish("amq.topic", "full.topic", b"x")
    connection.close()
    with amqp10.connect(server.address("amqp"), "admin", password) as connection:
        assert amqp10.send(amqp10.sender(connection, "/topic/full.topic"), b"x") == "rejected"
    with RawClient(server.address("nats"), **{"user": "admin", "pass": password}) as wire:
        wire.send(b"SUB inbox 1\r\n").ping()
        wire.send(b"PUB full.topic inbox 1\r\nx\r\n")
        assert b"storage quota exceeded" in wire.message()[4], "the publish acknowledgement has the error"
    assert server.is_ready(), "the quota does not affect other users"
    server.close()
