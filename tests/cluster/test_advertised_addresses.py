"""Each listener tells its clients its own address, and those of the same listener on the other nodes."""

import contextlib
import json

import pytest

from harness import kafka, nats
from harness.cluster import Cluster
from harness.rocketmq import RemotingClient
from harness.server import HOST, reserve_port
from harness.waiting import wait_until

REMOTING = "rocketmq_remoting"
ADVERTISED_PORTS = {"kafka": 1, "nats": 2, REMOTING: 3}


def add_node(cluster):
    """Adds a node with three ports for each protocol: one with its own address, the main one and a second one."""
    node = cluster.add()
    node.outside = {protocol: (HOST, reserve_port()) for protocol in ADVERTISED_PORTS}
    node.second = {protocol: (HOST, reserve_port()) for protocol in ADVERTISED_PORTS}
    for protocol, advertised in ADVERTISED_PORTS.items():
        addresses = (node.outside[protocol], node.address(protocol), node.second[protocol])
        node.sections[protocol] = ["listen = " + json.dumps([f"{host}:{port}" for host, port in addresses])]
        node.more += f'[[listener]]\nname = "{protocol}"\nports = ["{node.outside[protocol][1]}"]\n'
        node.more += f'advertised_address = "${{node}}.example:{advertised}"\n'
    node.sections["node"] += [f'trusted_proxies = ["{HOST}"]', f'proxy_protocol_ports = ["{node.outside["kafka"][1]}"]']
    return node


def kafka_brokers(address, proxy_header=b""):
    with kafka.RawClient(address) as wire:
        wire.socket.sendall(proxy_header)
        brokers = {(broker.host, broker.port) for broker in wire.call("Metadata", 1, topics=[]).brokers}
        coordinator = wire.call("FindCoordinator", 0, key="group")
    return brokers | {(coordinator.host, coordinator.port)}


def nats_urls(address):
    with nats.RawClient(address) as client:
        return {"{host}:{port}".format(**client.info), *client.info.get("connect_urls", [])}


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_clients_get_the_addresses_of_their_listener(count, tmp_path):
    with contextlib.closing(Cluster(tmp_path, host=HOST)) as cluster:
        nodes = [add_node(cluster) for _ in range(count)]
        for node in nodes:
            node.is_clustered = count > 1
            node.start()
        if count > 1:
            cluster.initialize(nodes[0])
            cluster.settle()
        last = nodes[-1]
        wait_until(last.is_ready, "the node is ready", 30)

        main = {node.address("kafka") for node in nodes}
        wait_until(lambda: kafka_brokers(last.address("kafka")) == main, "the main listeners are listed")
        assert kafka_brokers(last.second["kafka"]) == {node.second["kafka"] for node in nodes}
        # A load balancer reports its own port, which does not identify the listener.
        header = f"PROXY TCP4 {HOST} {HOST} 50000 443\r\n".encode()
        assert kafka_brokers(last.outside["kafka"], header) == {(f"{node.name}.example", 1) for node in nodes}

        assert nats_urls(last.address("nats")) == {"{}:{}".format(*node.address("nats")) for node in nodes}
        assert nats_urls(last.outside["nats"]) == {f"{node.name}.example:2" for node in nodes}

        for address, expected in (
            (last.outside[REMOTING], f"{last.name}.example:3"),
            (last.address(REMOTING), "{}:{}".format(*last.address(REMOTING))),
        ):
            with RemotingClient(address) as client:
                assert f'"0":"{expected}"'.encode() in client.request(105, topic="TBW102")[1]
