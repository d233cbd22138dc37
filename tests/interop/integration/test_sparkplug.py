"""The server retains the births of Sparkplug B, and pipelines decode its payloads."""

import gzip
import json
import struct
import zlib
from contextlib import closing

from harness import mqtt
from harness.api import Api
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.tasks import headers, payloads, records, stream, table, wait_for_status
from harness.waiting import wait_until

CERTIFICATES = "$sparkplug/certificates/"
INT16, DOUBLE, BOOLEAN, STRING = 2, 10, 11, 12
# The numbers of the fields of a metric (Sparkplug 3.0, chapter 6).
FIELDS = {"name": 1, "alias": 2, "datatype": 4, "int": 10, "double": 13, "boolean": 14, "string": 15}


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number, value):
    """Encodes a Protobuf field."""
    if isinstance(value, float):
        return varint(number << 3 | 1) + struct.pack("<d", value)
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    value = value.encode() if isinstance(value, str) else value
    return varint(number << 3 | 2) + varint(len(value)) + value


def payload(*metrics):
    encoded = (b"".join(field(FIELDS[name], value) for name, value in metric.items()) for metric in metrics)
    return field(1, 1_767_225_600_000) + b"".join(field(2, metric) for metric in encoded)


BIRTH = payload(
    {"name": "Temperature", "alias": 1, "datatype": DOUBLE, "double": 20.0},
    {"name": "Offset", "alias": 2, "datatype": INT16, "int": 0},
    {"name": "Door", "alias": 3, "datatype": BOOLEAN, "boolean": False},
)


def test_last_births_are_retained_as_certificates(configured):
    server = configured("")
    node, device = "spBv1.0/plant/NBIRTH/line1", "spBv1.0/plant/DBIRTH/line1/oven"
    with mqtt.Client(server.address("mqtt")) as client:
        client.subscribe(CERTIFICATES + "#")
        for topic, body in ((node, payload()), ("spBv1.0/plant/NDATA/line1", BIRTH), (node, BIRTH), (device, BIRTH)):
            client.publish(topic, body, 0)
        assert [message.topic.removeprefix(CERTIFICATES) for message in client.take(3)] == [node, node, device]
        assert client.publish(CERTIFICATES + node, b"forged", 1, retain=True).is_failure
    assert server.stop() == 0
    server.start()
    with mqtt.Client(server.address("mqtt")) as client:
        client.subscribe("spBv1.0/#")
        client.subscribe(CERTIFICATES + "#")
        found = {(message.topic, message.payload, message.retain) for message in client.take(2)}
    assert found == {(CERTIFICATES + topic, BIRTH, True) for topic in (node, device)}


def test_deny_for_a_birth_applies_to_its_certificate(tmp_path):
    grants = ["allow consume subject $sparkplug/**", "deny consume subject spBv1.0/secret/**"]
    secret, public = (f"spBv1.0/{group}/NBIRTH/line1" for group in ("secret", "public"))
    with closing(start_with_admin(tmp_path)) as server, mqtt.Client(server.address("mqtt")) as edge:
        admin = Api(server, "admin", ADMIN_PASSWORD)
        assert admin.request("PUT", "users/host", {"grants": grants})[0] == 200
        assert admin.request("PUT", "users/host/password", {"password": ADMIN_PASSWORD})[0] < 300
        edge.subscribe(CERTIFICATES + secret)
        edge.publish(secret, BIRTH, 0)
        edge.next()
        host = mqtt.Client(server.address("mqtt"))
        host.paho.username_pw_set("host", ADMIN_PASSWORD)
        with host:
            assert not host.subscribe(CERTIFICATES + "#").is_failure
            for topic in (secret, public):
                edge.publish(topic, BIRTH, 0)
            assert host.next().topic == CERTIFICATES + public


def test_pipeline_resolves_aliases_with_the_birth_before_a_crash(configured):
    select = {"device": "sparkplug.device", "time": "sparkplug.timestamp", "values": "sparkplug.values"}
    rule = table("pipeline", name="p", from_="spBv1.0/#", select=select, to="out/all")
    server = configured(stream("out") + rule)
    with mqtt.Client(server.address("mqtt")) as client:
        client.publish("spBv1.0/plant/DBIRTH/line1/oven", BIRTH, 0)
        wait_until(lambda: records(server, "out"), "the birth is processed")
    server.kill_and_restart()
    data = payload(
        {"alias": 1, "double": 21.5},
        {"alias": 2, "int": -5 & 0xFFFFFFFF},
        {"alias": 3, "boolean": True},
        {"name": "Recipe", "datatype": STRING, "string": "rye"},
    )
    with mqtt.Client(server.address("mqtt")) as client:
        client.publish("spBv1.0/plant/DDATA/line1/oven", data, 0)
        client.publish("spBv1.0/plant/DDATA/line1/oven", data[:-1], 0)
        wait_for_status(server, "pipelines/p", sent=1, dead_lettered=1)
    values = {"Temperature": 21.5, "Offset": -5, "Door": True, "Recipe": "rye"}
    assert json.loads(payloads(server, "out")[1]) == {"device": "oven", "time": 1_767_225_600_000, "values": values}


def compressed(body, compress):
    return field(4, "SPBV1.0_COMPRESSED") + field(5, compress(body))


def test_pipeline_takes_aliases_from_the_certificates_of_large_and_compressed_births(configured):
    rule = table("pipeline", name="p", from_="spBv1.0/+/NDATA/+", select={'"*"': "sparkplug.values"}, to="out/all")
    server = configured(stream("out") + stream("dead-letter") + rule)
    large = payload(*({"name": f"Line/Station/Tag{n}", "alias": n, "datatype": DOUBLE} for n in range(12_000)))
    data = payload({"alias": 1, "double": 21.5})
    rounds = [(large, data), (compressed(BIRTH, gzip.compress), compressed(data, zlib.compress))]
    with mqtt.Client(server.address("mqtt")) as client:
        for sent, (birth, reading) in enumerate(rounds, 1):
            client.publish("spBv1.0/plant/NBIRTH/line1", birth, 0)
            client.publish("spBv1.0/plant/NDATA/line1", reading, 0)
            wait_for_status(server, "pipelines/p", sent=sent)
        client.publish("spBv1.0/plant/NDATA/line2", data, 0)
        client.publish("spBv1.0/plant/NDATA/line1", compressed(bytes(10 << 20), gzip.compress), 0)
        wait_for_status(server, "pipelines/p", sent=2, dead_lettered=2)
    assert list(map(json.loads, payloads(server, "out"))) == [{"Line/Station/Tag1": 21.5}, {"Temperature": 21.5}]
    unknown, oversized = (headers(record)["Robust-Error"] for record in records(server, "dead-letter"))
    assert "alias 1" in unknown and "exceeds the limit" in oversized
