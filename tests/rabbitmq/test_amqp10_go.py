"""Runs the unchanged test suite of RabbitMQ's AMQP 1.0 client for Go, with one process for each test.

The suite expects the ports 5671, 5672 and 15672, and the users and certificates in its directory `.ci`.
`expected_failures.toml` lists the tests that fail. A listed test that passes is an error, so that the list shrinks.
"""

import base64
import contextlib
import http.server
import json
import re
import subprocess
import tempfile
import threading
import tomllib
from pathlib import Path

import jwt
import pytest
from benchlib.environment import CACHE
from benchlib.servers import start_rabbitmq

from harness.management import Management
from harness.server import Server

SUITE = CACHE / "peers/amqp10-go-suite"
SETUP = SUITE / "source/.ci"
DEFINITIONS = SETUP / "ubuntu/definitions.json"
CA = SETUP / "certs/ca_certificate.pem"
CERTIFICATE = SETUP / "certs/server_localhost_certificate.pem"
KEY = SETUP / "certs/server_localhost_key.pem"
FAILURES = tomllib.loads(Path(__file__).with_name("expected_failures.toml").read_text()).get("amqp10", [])

ROBUSTMQ_TLS = f"""
[tls]
certificates = ["{CERTIFICATE}"]
keys = ["{KEY}"]
client_ca_file = "{CA}"
client_certificates = "optional"
"""
ROBUSTMQ_SECTIONS = {
    # One test looks for this word in the name of a queue's leader.
    "node": ['name = "rabbit"'],
    "http": ['listen = ["127.0.0.1:15672"]'],
    "amqp": ['listen = ["127.0.0.1:5672"]', 'tls_listen = ["127.0.0.1:5671"]', f'load_definitions = "{DEFINITIONS}"'],
}


class TokenService(http.server.BaseHTTPRequestHandler):
    """Verifies the suite's tokens for `[http_auth]`. `[jwt]` cannot, because they have a binary key and no subject."""

    def do_POST(self):
        login = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        key = re.search(r'<<"k">>\s*=>\s*<<"(\w+)', (SETUP / "ubuntu/advanced.config").read_text())[1]
        token = login["token"] or login["password"]
        try:
            jwt.decode(token, base64.b64decode(key), ["HS256"], audience="rabbitmq", leeway=1)
            answer = {"result": "allow", "user": "application", "roles": ["admin"]}
        except jwt.InvalidTokenError:
            answer = {"result": "ignore"}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())


def run_suite(*arguments):
    return subprocess.run(
        [SUITE / "suite", "-test.run=TestPkg", "-ginkgo.no-color", "-ginkgo.grace-period=1s", *arguments],
        cwd=SUITE / "source/pkg/rabbitmqamqp",
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    )


def list_tests():
    with tempfile.NamedTemporaryFile() as report:
        run_suite("-ginkgo.dry-run", f"-ginkgo.json-report={report.name}").check_returncode()
        tests = json.load(report)[0]["SpecReports"]
    return sorted({" ".join([*test["ContainerHierarchyTexts"], test["LeafNodeText"]]) for test in tests})


def start_reference(directory):
    """Starts RabbitMQ with the configuration of the suite."""
    text = (SETUP / "ubuntu/rabbitmq.conf").read_text()
    text = text.replace("/etc/rabbitmq/certs", f"{SETUP}/certs").replace("/etc/rabbitmq", f"{SETUP}/ubuntu")
    text = re.sub(r"= (567[12])", r"= 127.0.0.1:\1", text)
    settings = [line for line in text.splitlines() if not line.startswith(("log.", "loopback_users"))]
    settings.append("management.tcp.ip = 127.0.0.1")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RABBITMQ_ADVANCED_CONFIG_FILE", f"{SETUP}/ubuntu/advanced.config")
        plugins = (SETUP / "ubuntu/enabled_plugins").read_text().strip("[].\n")
        return start_rabbitmq(directory, "rabbit", plugins=plugins, settings=settings)


def add_guest(server):
    """An import leaves out `guest`, with which the suite calls the management API."""
    guest = json.loads(DEFINITIONS.read_text())["users"][0]
    status, body = Management.of(server, "user_1", "user_1").request("PUT", "users/guest", guest)
    assert status == 201, body


@pytest.fixture(scope="module")
def broker(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("server")
    if request.config.getoption("--reference"):
        request.addfinalizer(start_reference(directory).stop)
        yield
        return
    tokens = http.server.HTTPServer(("127.0.0.1", 0), TokenService)
    threading.Thread(target=tokens.serve_forever, daemon=True).start()
    request.addfinalizer(tokens.shutdown)
    settings = f'{ROBUSTMQ_TLS}[http_auth]\nurl = "http://127.0.0.1:{tokens.server_port}"\n'
    with contextlib.closing(Server(directory, 2, more=settings, sections=ROBUSTMQ_SECTIONS)) as server:
        add_guest(server)
        yield
        assert server.process.poll() is None and "panicked at" not in server.log(), server.log()[-6000:]


@pytest.mark.parametrize("name", list_tests())
def test_suite(name, broker, request):
    done = run_suite(f"-ginkgo.focus=^Pkg Suite {re.escape(name)}$", "-ginkgo.timeout=40s", "-ginkgo.fail-on-empty")
    print(done.stdout[:6000])
    reasons = [failure["reason"] for failure in FAILURES if any(part in name for part in failure["tests"])]
    if reasons and not request.config.getoption("--reference"):
        assert done.returncode != 0, "the test passes now: remove it from expected_failures.toml"
        pytest.xfail(reasons[0])
    if done.returncode != 0:
        pytest.fail("the Go test failed", pytrace=False)
