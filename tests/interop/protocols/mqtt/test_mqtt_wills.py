"""Wills of clients that are connected when the server is killed or stopped."""

import pytest

from harness import mqtt_packets as packets
from harness.mqtt import Client, RawClient, properties
from harness.server import Server

pytestmark = pytest.mark.on_cluster

MONITOR = {"client_id": "monitor", "clean": False, "expiry": 3600}
builder = packets.PacketBuilder(5, "")


@pytest.fixture
def broker(tmp_path):
    server = Server(tmp_path, workers=2)
    yield server
    server.close()


def device(broker, name, qos=1, retain=False, delay=None, **session):
    will = {"topic": f"state/{name}", "payload": b"offline", "qos": qos, "retain": retain}
    if delay:
        will["properties"] = properties("WILLMESSAGE", WillDelayInterval=delay)
    return Client(broker.address("mqtt"), client_id=name, will=will, **session).connect()


def received(client, count):
    return [(message.topic, message.payload.decode()) for message in client.take(count)]


@pytest.mark.single_node("a new leader waits 30 s for the connections, which tests/cluster covers")
def test_wills_of_connected_clients_are_published_after_kill_9(broker):
    address, durable = broker.address("mqtt"), {"clean": False, "expiry": 3600}
    with Client(address, **MONITOR) as monitor:
        monitor.subscribe("state/+", 1)
    devices = [
        device(broker, "clean", qos=0),
        device(broker, "durable", qos=2, retain=True, **durable),
        device(broker, "early"),
        device(broker, "delayed", delay=4, **durable),
    ]
    with RawClient(address) as leaving:
        leaving.send(builder.connect("leaving", will=("state/leaving", "offline", 1, False)).data).packet()
        assert leaving.send(builder.disconnect().data).packet() is None
    broker.kill()
    for one in devices:
        one.drop()
    broker.start()
    with Client(address, client_id="delayed", **durable), Client(address) as live:
        live.subscribe("state/+", 2)
        with Client(address, client_id="early") as early:
            early.publish("state/early", b"online", 0)
            assert received(live, 2) == [("state/early", "offline"), ("state/early", "online")]
        assert sorted(received(live, 2)) == [("state/clean", "offline"), ("state/durable", "offline")]
        live.publish("state/end", b"", 1)
        assert received(live, 1) == [("state/end", "")]
    with Client(address, **MONITOR) as monitor:
        assert [topic for topic, _ in received(monitor, 3)] == ["state/early", "state/durable", "state/end"]
    with Client(address) as late:
        late.subscribe("state/+")
        assert received(late, 1) == [("state/durable", "offline")]


def test_will_is_published_once_at_shutdown(broker):
    address = broker.address("mqtt")
    with Client(address, **MONITOR) as monitor:
        monitor.subscribe("state/+", 1)
    connected = device(broker, "a")
    broker.stop()
    connected.drop()
    broker.start()
    with Client(address, **MONITOR) as monitor, Client(address, client_id="a") as back:
        back.publish("state/a", b"online", 1)
        assert received(monitor, 2) == [("state/a", "offline"), ("state/a", "online")]
