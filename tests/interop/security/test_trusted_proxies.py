"""The HTTP ports use the client address that a trusted proxy reports, and that nobody else reports."""

import http.client
import json
from contextlib import closing

import pytest

from harness.api import Api
from harness.server import HOST, reserve_port
from harness.servers import start_with_admin
from harness.waiting import TIMEOUT, wait_until

PASSWORD = "correct horse battery"
PROXY, STRANGER, BANNED, CLIENT = "127.0.0.2", "127.0.0.3", "198.51.100.7", "192.0.2.1"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """A server whose second HTTP port expects the PROXY protocol."""
    port = reserve_port()
    node = [f'trusted_proxies = ["{PROXY}"]', f'proxy_protocol_ports = ["{port}"]']
    sections = {"node": node, "http": [f"management_port = {port}"]}
    with closing(start_with_admin(tmp_path_factory.mktemp("proxies"), PASSWORD, sections=sections)) as server:
        server.admin, server.proxied_port = Api(server, "admin", PASSWORD), port
        assert server.admin.request("PUT", f"bans/address:{BANNED}", {"reason": "test"})[0] < 300
        yield server


class Connection(http.client.HTTPConnection):
    def __init__(self, server, source=PROXY, port=None):
        super().__init__(HOST, port or server.ports["http"], TIMEOUT, (source, 0))
        self.server = server

    def ask(self, forwarded_for, route="GET /api/v1/whoami", password=PASSWORD):
        headers = {"X-Forwarded-For": forwarded_for, "Content-Type": "application/json"}
        self.request(*route.split(), None, Api(self.server, "admin", password).headers | headers)
        return self.getresponse().read().decode()

    def address(self, forwarded_for):
        return json.loads(self.ask(forwarded_for))["address"].rpartition(":")[0]


def test_each_request_has_the_last_untrusted_address(server):
    with closing(Connection(server)) as proxy:
        assert proxy.address(f"10.0.0.1, {CLIENT}, {PROXY}") == CLIENT
        assert proxy.address(b"\xff, 2001:db8::1") == "[2001:db8::1]"
        assert proxy.address("10.0.0.1, unknown") == PROXY


def test_untrusted_peer_cannot_report_an_address(server):
    with closing(Connection(server, STRANGER, server.proxied_port)) as stranger:
        assert stranger.address(CLIENT) == STRANGER


def test_client_of_a_tcp_proxy_cannot_report_an_address(server):
    with closing(Connection(server, port=server.proxied_port)) as proxy:
        proxy.send(f"PROXY TCP4 {CLIENT} {HOST} 1 2\r\n".encode())
        assert proxy.address("10.0.0.1") == CLIENT
    with closing(Connection(server, port=server.proxied_port)) as proxy, pytest.raises(ConnectionError):
        proxy.address("10.0.0.1")


def test_ban_applies_to_every_api(server):
    paths = ["/api/v1/users", "/api/v1/login", "/api/v1/events", "/api/overview", "/schema-registry/subjects"]
    for route in [*(f"GET {path}" for path in paths), "GET /metrics", "GET /connz", "POST /mcp", "POST /a2a/a"]:
        with closing(Connection(server)) as proxy:
            assert "address is banned" in proxy.ask(BANNED, route), route


def test_stranger_does_not_share_the_throttle_of_the_administrator(server):
    with closing(Connection(server)) as proxy:
        assert proxy.address(CLIENT) == CLIENT
        assert any("throttled" in proxy.ask("203.0.113.9", password=f"guess {n}") for n in range(25))
        assert proxy.address(CLIENT) == CLIENT
    wait_until(lambda: "203.0.113.9" in str(server.admin.get("audit")), "the audit log names the stranger")
