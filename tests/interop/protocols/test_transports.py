"""Transports other than TCP and TLS: WebSocket, Unix sockets and the PROXY protocol."""

import os
import socket
import subprocess

import paho.mqtt.client as paho
import pytest

from harness.api import Api
from harness.certificates import CertificateAuthority
from harness.kafka import cache
from harness.mqtt import V5, V311, Client
from harness.paths import CLIENTS
from harness.server import HOST, Server, reserve_port, run_cli
from harness.waiting import TIMEOUT, wait_until

CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01p"
ACCEPTED, NOT_AUTHORIZED = b"\x20\x02\x00\x00", b"\x20\x02\x00\x05"


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    authority = CertificateAuthority(tmp_path_factory.mktemp("certificates"))
    authority.sign("server", "localhost", "DNS:localhost", "IP:127.0.0.1")
    return authority


@pytest.fixture(scope="module")
def server(authority, tmp_path_factory):
    directory = tmp_path_factory.mktemp("server")
    both = ['websocket_listen = ["127.0.0.1:0"]', 'websocket_tls_listen = ["127.0.0.1:0"]']
    unix = f'listen = ["127.0.0.1:0", "unix:{directory}/mqtt.sock"]'
    certificate = authority.directory / "server"
    tls = f'[tls]\ncertificates = ["{certificate}.pem"]\nkeys = ["{certificate}.key"]\n'
    server = Server(directory, more=tls, sections={"mqtt": [*both, unix], "nats": both})
    yield server
    server.close()


def node(script, *arguments):
    """Runs a Node client and returns its output."""
    environment = os.environ | {"NODE_PATH": str(cache() / "examples/node_modules")}
    command = ["node", CLIENTS / "node" / script, *map(str, arguments)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout


def exchange(client, topic):
    """Publishes messages of several sizes with each QoS, and asserts that the client receives them."""
    client.connect()
    client.subscribe(topic, 2)
    sent = [bytes([qos]) * size for qos in range(3) for size in (0, 1, 130, 66_000, 900_000)]
    for payload in sent:
        client.publish(topic, payload, payload[0] if payload else 1)
    assert sorted(client.messages.get(timeout=TIMEOUT).payload for _ in sent) == sorted(sent)
    client.disconnect()


@pytest.mark.parametrize("version", [V311, V5])
def test_paho_over_websocket(server, token, version):
    exchange(Client((HOST, server.ports["mqtt websocket"]), version, transport="websockets"), token)


def test_paho_over_websocket_and_tls(server, authority, token):
    address = ("localhost", server.ports["mqtt websocket and tls"])
    client = Client(address, transport="websockets")
    client.paho.tls_set_context(authority.context())
    exchange(client, token)


@pytest.mark.parametrize("scheme", ["ws", "wss"])
def test_mqtt_js_over_websocket(server, authority, token, scheme):
    port = server.ports["mqtt websocket" + (" and tls" if scheme == "wss" else "")]
    output = node("mqtt_websocket.js", f"{scheme}://localhost:{port}/mqtt", token, authority.ca)
    assert sorted(output.split("\n")[:-1]) == sorted(
        f"{qos} {n}" for qos in range(3) for n in (0, 10, 3000, 70000, 900000)
    )


def test_nats_over_websocket(server, token):
    assert node("nats_websocket.js", f"ws://localhost:{server.ports['nats websocket']}", token).strip() == "200004"


def test_unknown_websocket_path_is_rejected(server):
    client = Client((HOST, server.ports["mqtt websocket"]), transport="websockets")
    client.paho.ws_set_options(path="/other")
    with pytest.raises(paho.WebsocketConnectionError):
        client.connect()


def test_paho_over_unix_socket(server, token):
    exchange(Client((f"{server.directory}/mqtt.sock",), transport="unix"), token)
    # The stale socket file of a killed server must not prevent a restart.
    server.kill_and_restart()
    exchange(Client((f"{server.directory}/mqtt.sock",), transport="unix"), token)


@pytest.mark.parametrize(
    ("origin", "host", "listed", "expected"),
    [
        ("http://localhost:3000", HOST, "[]", ACCEPTED),
        ("https://app.example", HOST, "[]", NOT_AUTHORIZED),
        ("http://rebound.example", "rebound.example", "[]", NOT_AUTHORIZED),
        ("https://app.example", HOST, '["https://app.example"]', ACCEPTED),
    ],
)
def test_websocket_from_foreign_origin_must_authenticate(tmp_path, origin, host, listed, expected):
    def connect(packet):
        with socket.create_connection(server.address("mqtt websocket"), TIMEOUT) as page:
            page.sendall(
                f"GET /mqtt HTTP/1.1\r\nHost: {host}\r\nOrigin: {origin}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
                f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {'A' * 22}==\r\n\r\n".encode()
            )
            assert page.recv(4096).startswith(b"HTTP/1.1 101")
            page.sendall(bytes([0x82, 0x80 | len(packet)]) + bytes(4) + packet)
            return page.recv(6, socket.MSG_WAITALL)[2:]

    sections = {"mqtt": ['websocket_listen = ["127.0.0.1:0"]'], "node": [f"websocket_origins = {listed}"]}
    server = Server(tmp_path, sections=sections)
    try:
        assert connect(CONNECT) == expected
        assert Api(server).request("POST", "setup", {"user": "ada", "password": "passphrase"})[0] == 201
        assert connect(CONNECT) == expected
        assert connect(b"\x10\x1e\x00\x04MQTT\x04\xc2\x00\x3c\x00\x01q\x00\x03ada\x00\x0apassphrase") == ACCEPTED
    finally:
        server.close()


def through_proxy(server, header, source=HOST):
    """Sends a PROXY header and a CONNECT. Returns the socket and the response."""
    client = socket.create_connection(server.address("mqtt"), TIMEOUT, (source, 0))
    client.sendall(header + CONNECT)
    return client, client.recv(4)


def behind_proxy(directory, proxies):
    """Starts a server that trusts these proxies on its MQTT port."""
    port = reserve_port()
    node = [f'trusted_proxies = ["{proxies}"]', f'proxy_protocol_ports = ["{port}"]']
    return Server(directory, sections={"node": node, "mqtt": [f'listen = ["{HOST}:{port}"]']})


def test_proxy_header_sets_client_address(tmp_path):
    done = run_cli("init", "--data-dir", tmp_path / "data", "--password-stdin", given="a password for tests")
    assert done.returncode == 0, done.stderr
    server = behind_proxy(tmp_path, "127.0.0.0/8")
    try:
        local, response = through_proxy(server, b"PROXY TCP4 127.0.0.1 127.0.0.1 400 1883\r\n")
        assert response == ACCEPTED
        api = Api(server, "admin", "a password for tests")
        wait_until(lambda: "127.0.0.1:400" in str(api.all("connections")), "the connection has the client's address")
        # The listener is on loopback but the client is remote, so it must authenticate.
        _, response = through_proxy(server, b"PROXY TCP4 203.0.113.7 127.0.0.1 400 1883\r\n")
        assert response == NOT_AUTHORIZED
        assert api.request("PUT", "bans/address:127.0.0.9", {})[0] < 300
        _, response = through_proxy(server, b"PROXY TCP4 127.0.0.9 127.0.0.1 400 1883\r\n")
        assert response == b"", "banned"
        _, response = through_proxy(server, b"")
        assert response == b"", "a trusted proxy must send a header"
        local.close()
    finally:
        server.close()


def test_proxy_header_from_untrusted_peer_is_rejected(tmp_path):
    server = behind_proxy(tmp_path, "127.0.0.2")
    try:
        header = b"PROXY TCP4 127.0.0.9 127.0.0.1 400 1883\r\n"
        _, response = through_proxy(server, header, source="127.0.0.2")
        assert response == ACCEPTED
        _, response = through_proxy(server, header)
        assert response == b"", "the header is parsed as malformed MQTT"
        _, response = through_proxy(server, b"")
        assert response == ACCEPTED, "an untrusted peer needs no header"
    finally:
        server.close()
