"""Publish order and completeness for MQTT subscribers."""

from contextlib import closing

import pytest

from harness import mqtt_packets as packets
from harness.mqtt import V311, Client, RawClient

pytestmark = [pytest.mark.core, pytest.mark.one_worker, pytest.mark.on_bucket, pytest.mark.usefixtures("robustmq")]
builder = packets.PacketBuilder(4, "")


def connect(server, client_id, will=None, level=4):
    client = RawClient(server.address("mqtt"))
    data = bytearray(builder.connect(client_id, will=will).data)
    data[data.index(b"MQTT") + 4] = level
    client.send(data)
    assert client.packet() == (packets.CONNACK << 4, b"\0\0")
    return client


def publish_numbers(server, root, count, qos_of):
    """Pipelines numbered messages to eight topics, and waits for their acknowledgements."""
    publisher = connect(server, f"{root}p")
    with closing(publisher.socket):
        numbers = range(count)
        publisher.send(
            b"".join(builder.publish(f"{root}/{n % 8}", str(n), qos_of(n), number=n + 1).data for n in numbers)
        )
        for _ in filter(qos_of, numbers):
            assert publisher.packet()[0] == packets.PUBACK << 4


def take_numbers(subscriber, count):
    return [int(message.payload) for message in subscriber.take(count)]


def test_session_backlog_is_in_publish_order_across_topics(server, token):
    session = {"version": V311, "client_id": token, "clean": False}
    with Client(server.address("mqtt"), **session) as subscriber:
        subscriber.subscribe(f"{token}/#", 1)
    publish_numbers(server, token, 40, lambda _: 1)
    with Client(server.address("mqtt"), **session) as subscriber:
        assert take_numbers(subscriber, 40) == list(range(40))


@pytest.mark.parametrize(("clean", "qos"), [(True, 0), (True, 1), (False, 1)])
def test_pipelined_messages_are_in_publish_order_across_qos_levels(server, token, clean, qos):
    with Client(server.address("mqtt"), V311, token, clean) as subscriber:
        subscriber.subscribe(f"{token}/#", qos)
        publish_numbers(server, token, 1000, lambda n: int(n % 5 in (0, 3)))
        assert take_numbers(subscriber, 1000) == list(range(1000))


def test_paused_clean_session_gets_every_acknowledged_message(server, token):
    subscriber = connect(server, token)
    with closing(subscriber.socket):
        assert subscriber.send(builder.subscribe((f"{token}/#", 1)).data).packet()[0] == packets.SUBACK << 4
        publish_numbers(server, token, 3000, lambda _: 1)
        for expected in range(3000):
            body = packets.Reader(subscriber.packet()[1])
            body.text()
            subscriber.send(builder.ack(packets.PUBACK, body.unpack("H")).data)
            assert int(body.rest()) == expected


def test_will_precedes_the_messages_of_the_next_connection(server, token):
    will = (f"{token}/death", "death", 1, False)
    with Client(server.address("mqtt")) as watcher:
        watcher.subscribe(f"{token}/#", 1)
        device = connect(server, token, will)
        for _ in range(10):
            with closing(device.socket):
                device = connect(server, token, will)
            device.send(builder.publish(f"{token}/birth", "birth").data)
            assert [message.payload for message in watcher.take(2)] == [b"death", b"birth"]
        device.socket.close()


def test_bridge_reports_its_state_under_sys(server, token):
    topic = f"$SYS/broker/connection/{token}/state"
    bridge = connect(server, token, (topic, "0", 1, True), level=0x84)
    assert bridge.send(builder.publish(topic, "1", 1, retain=True).data).packet()[0] == packets.PUBACK << 4
    with Client(server.address("mqtt")) as monitor:
        monitor.subscribe(topic)
        assert monitor.next().payload == b"1"
        bridge.socket.close()
        assert monitor.next().payload == b"0"
