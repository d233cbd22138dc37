"""An administrator changes the allowed hosts and locations while the server runs (ADR 145)."""

import contextlib
import http.server
import json
import queue
import threading

import pytest

from harness.api import Api
from harness.ctl import Ctl
from harness.server import HOST
from harness.servers import start_with_admin
from harness.tasks import table
from harness.waiting import TIMEOUT, wait_until

PASSWORD = "correct horse battery"


@pytest.fixture
def server(tmp_path):
    with contextlib.closing(start_with_admin(tmp_path, PASSWORD)) as server:
        yield server


@pytest.fixture
def admin(server):
    return Api(server, "admin", PASSWORD)


@pytest.fixture
def ctl(server, tmp_path):
    ctl = Ctl(tmp_path, server)
    ctl.run("login", "admin", "--password-stdin", text=PASSWORD)
    return ctl


@pytest.fixture
def webhook():
    """Returns the address of a web server, and the queue of the bodies that it receives."""
    bodies = queue.Queue()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            bodies.put(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(204)
            self.end_headers()

    with http.server.ThreadingHTTPServer((HOST, 0), Handler) as receiver:
        threading.Thread(target=receiver.serve_forever, daemon=True).start()
        yield f"{HOST}:{receiver.server_port}", bodies
        receiver.shutdown()


def save(admin, url, **keys):
    definition = table("connector", type="sink", from_="in", url=url, **keys)
    return admin.request("PUT", "connectors/out", {"definition": definition})


def wait_for_state(admin, state):
    wait_until(lambda: admin.get("connectors/out")["state"] == state, f"the connector is {state}")


def publish(admin, text):
    assert admin.request("POST", "messages", {"subject": "in", "value": {"text": text}})[0] < 300


def test_connector_follows_the_allowed_hosts_and_keeps_its_position(server, admin, ctl, webhook):
    address, bodies = webhook
    error = save(admin, f"http://{address}", format="raw")[1]["error"]
    assert error["missing_entry"] == {"key": "security.allowed_hosts", "entry": address}
    assert f"robust-ctl config allow '{address}'" in error["hint"]

    ctl.run("config", "allow", address)
    assert save(admin, f"http://{address}", format="raw")[0] == 200
    publish(admin, "first")
    assert bodies.get(timeout=TIMEOUT) == b"first"
    wait_until(lambda: admin.get("connectors/out")["sent"] == 1, "the position is stored")

    # A further host keeps the first one, and does not restart the connector.
    ctl.run("config", "allow", "db.example.com")
    assert admin.get("connectors/out")["sent"] == 1

    ctl.run("config", "disallow", address)
    wait_for_state(admin, "invalid")
    publish(admin, "second")
    assert "db.example.com" in ctl.run("config", "disallow", address, code=5)
    assert bodies.empty()

    ctl.run("config", "allow", address)
    assert bodies.get(timeout=TIMEOUT) == b"second"

    server.kill()
    server.start()
    wait_for_state(admin, "running")


def test_connector_follows_the_allowed_directories(admin, ctl, tmp_path):
    url = f"file://{tmp_path}/lake"
    assert save(admin, url)[1]["error"]["missing_entry"] == {"key": "security.allowed_stores", "entry": url}
    assert "file:///srv/lake/" in ctl.run("config", "allow", tmp_path / "lake", code=2)

    ctl.run("config", "allow", url)
    assert save(admin, f"{url}-other")[0] == 400
    assert save(admin, url, flush_interval="100ms")[0] == 200
    publish(admin, json.dumps({"temp": 1}))
    wait_until(lambda: any((tmp_path / "lake").rglob("*.parquet")), "a file is written")

    ctl.run("config", "disallow", url)
    wait_for_state(admin, "invalid")


def test_administrator_of_a_tenant_cannot_allow_a_host(server, admin):
    assert admin.request("PUT", "tenants/acme")[0] < 300
    assert admin.request("PUT", "users/ada", {"tenant": "acme", "roles": ["admin"]})[0] < 300
    assert admin.request("PUT", "users/ada/password", {"password": PASSWORD})[0] < 300
    assert Api(server, "ada", PASSWORD).request("PATCH", "config", {"security.allowed_hosts": "*"})[0] == 403
