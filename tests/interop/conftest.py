"""Fixtures that provide a server for each test module.

INTEROP_MQTT, INTEROP_KAFKA, INTEROP_NATS and INTEROP_AMQP (host:port) point the tests of a protocol at an external
server. Tests of RobustMQ's own features are then skipped. See reference.sh.

With INTEROP_LOGIN=1 the server requires authentication, and a proxy adds credentials to each client connection.

With INTEROP_CLUSTER=1 each server is a cluster of three nodes, and consecutive connections go to different nodes.
Tests with the marker `single_node` are then skipped. INTEROP_DATA_SHARDS=N gives each cluster N data shards,
and with several it skips the tests with the marker `one_shard`. INTEROP_ZONES=1 puts each node into a zone, and Kafka's
readers into that of a follower.

With INTEROP_BUCKET=1 every stream of a single server is a bucket stream. The run must have one process. It prints the
share of each file's bytes that was staged, and fails if one is below half.
"""

import os
import uuid

import pytest

from harness import forced_staging
from harness.auth_proxy import AuthenticatedServer
from harness.cluster import BalancedCluster
from harness.config import PROTOCOLS
from harness.server import External, Server


def external_addresses():
    addresses = {}
    for name in PROTOCOLS:
        value = os.environ.get(f"INTEROP_{name.upper()}")
        if value:
            host, port = value.rsplit(":", 1)
            addresses[name] = (host, int(port))
    return addresses


EXTERNAL = external_addresses()
IS_CLUSTER = bool(os.environ.get("INTEROP_CLUSTER"))
HAS_SHARDS = int(os.environ.get("INTEROP_DATA_SHARDS") or 1) > 1
IS_STAGING = bool(os.environ.get("INTEROP_BUCKET"))
SINGLE_CLASS = forced_staging.StagingServer if IS_STAGING else Server
PLAIN_CLASS = BalancedCluster if IS_CLUSTER else SINGLE_CLASS
SERVER_CLASS = AuthenticatedServer if os.environ.get("INTEROP_LOGIN") else PLAIN_CLASS


def pytest_collection_modifyitems(items):
    for item in items if IS_CLUSTER else ():
        if marker := item.get_closest_marker("single_node"):
            item.add_marker(pytest.mark.skip(reason=marker.args[0]))
        elif HAS_SHARDS and (marker := item.get_closest_marker("one_shard")):
            item.add_marker(pytest.mark.skip(reason=marker.args[0]))


def pytest_sessionfinish(session):
    if IS_STAGING and not forced_staging.has_staged_enough():
        session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter):
    if IS_STAGING:
        terminalreporter.section("bytes that were staged")
        for line in forced_staging.report():
            terminalreporter.line(line)


@pytest.fixture(scope="module")
def module_server(request, tmp_path_factory):
    if EXTERNAL:
        yield External(EXTERNAL)
        return
    server = SERVER_CLASS(tmp_path_factory.mktemp("server"), more=getattr(request.module, "SERVER_SETTINGS", ""))
    yield server
    server.close()


def show_log(request, server):
    report = getattr(request.node, "call_report", None)
    if server.is_robustmq and report is not None and report.failed:
        for node in server.cluster.nodes if isinstance(server, BalancedCluster) else [server]:
            print(f"--- end of {node.log_path} ---\n{node.log()[-6000:]}")


@pytest.fixture
def server(request, module_server):
    """The server of this module. Tests share it, so each test uses unique subjects."""
    skip_if_unsupported(request, module_server)
    yield module_server
    if module_server.is_robustmq:
        assert module_server.process.poll() is None, f"the server exited\n{module_server.log()[-6000:]}"
    show_log(request, module_server)


@pytest.fixture
def own_server(request, tmp_path):
    """A server for a single test, which may kill and restart it."""
    if EXTERNAL:
        pytest.skip("needs a dedicated server")
    server = SERVER_CLASS(tmp_path, more=getattr(request.module, "SERVER_SETTINGS", ""))
    yield server
    server.close()
    show_log(request, server)


@pytest.fixture
def configured(request, tmp_path):
    """A function that starts a server with additional configuration, for a single test."""
    if EXTERNAL:
        pytest.skip("needs a dedicated server")
    servers = []

    def start(more, **options):
        directory = tmp_path / f"server{len(servers)}"
        directory.mkdir()
        servers.append(PLAIN_CLASS(directory, more=more, **options))
        return servers[-1]

    yield start
    for server in servers:
        server.close()
        show_log(request, server)


@pytest.fixture
def robustmq(server):
    """The shared server, for tests of behavior that is specific to RobustMQ."""
    if not server.is_robustmq:
        pytest.skip("specific to RobustMQ")
    return server


@pytest.fixture
def token():
    """A unique string for names and subjects."""
    return "t" + uuid.uuid4().hex[:10]


def skip_if_unsupported(request, server):
    protocol = getattr(request.module, "PROTOCOL", None)
    if not server.is_robustmq and (protocol is None or server.address(protocol) is None):
        pytest.skip("the external server does not support this protocol")


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item, call):
    outcome = yield
    if call.when == "call":
        item.call_report = outcome.get_result()
