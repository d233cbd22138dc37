"""Both versions of AMQP have one listener, one list of connections and one set of metrics."""

import re
import select

import pytest

from harness import amqp, amqp10, amqp10_frames
from harness.api import Api
from harness.management import Management
from harness.waiting import wait_until


@pytest.mark.parametrize(("header", "answer"), [(b"AMQP\0\0\x09\1", b"\1\0\0"), (b"AMQP\3\1\0\0", b"AMQP\3")])
def test_header_selects_the_version_when_it_arrives_in_parts(configured, header, answer):
    with amqp10_frames.RawClient(configured("").address("amqp")) as client:
        for byte in header:
            assert not select.select([client.socket], [], [], 0.01)[0]
            client.send(bytes([byte]))
        assert client.read(len(answer)) == answer


def test_connection_lists_show_the_version(configured):
    server = configured("")
    with amqp.connect(server.address("amqp")), amqp10.connect(server.address("amqp")) as connection:
        amqp10.receiver(connection, "jobs")
        items = Api(server).get("connections?protocol=amqp&channels=true")["items"]
        assert {it["channels"]["protocol_version"]: it["channels"]["consumers"] for it in items} == {
            "0-9-1": 0,
            "1.0": 1,
        }
        management = Management.of(server)
        assert {it["protocol"] for it in management.get("connections")} == {"AMQP 0-9-1", "AMQP 1-0"}
        assert [it["queue"]["name"] for it in management.get("consumers")] == ["jobs"]


@pytest.mark.single_node("it reads the metrics of one process")
def test_metrics_count_amqp_1_0_deliveries(configured):
    server = configured("")
    with amqp10.connect(server.address("amqp")) as connection:
        amqp10.send(amqp10.sender(connection, "jobs"), b"x")
        amqp10.take(amqp10.receiver(connection, "jobs"))
    sample = re.compile(r'deliveries_total{protocol="amqp"} 1$', re.MULTILINE)
    wait_until(lambda: sample.search(server.http("/metrics")[1]), "the delivery is counted")
