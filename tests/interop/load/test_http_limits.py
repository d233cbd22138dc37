"""The limits of the HTTP port: connections, their eviction, request bodies and the liveness probe."""

import concurrent.futures
import contextlib
import http.client
import json
import re
import resource
import select
import socket
import time

import pytest

from harness.http_routes import Target
from harness.waiting import TIMEOUT, wait_until

MIB = 1 << 20
LOGIN = b"POST /api/v1/login HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\nContent-Length: 9\r\n\r\n"
ONE_PROCESS = pytest.mark.single_node("it observes one process")


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def start(tmp_path, stack):
    def start(budget="128MiB", **http):
        sections = {"http": [f"{key} = {value}" for key, value in http.items()]}
        target = stack.enter_context(contextlib.closing(Target(tmp_path, f'[memory]\nbudget = "{budget}"\n', sections)))
        target.create_users()
        return target

    return start


def connect(target, stack, data=b""):
    peer = stack.enter_context(socket.create_connection(target.server.address("http"), TIMEOUT))
    with contextlib.suppress(ConnectionError):
        peer.sendall(data)
    return peer


def head(target, user, request, length=0):
    fields = (
        f"Authorization: Bearer {target.tokens[user]}\r\nContent-Type: application/json\r\nContent-Length: {length}"
    )
    return f"{request} HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n".encode()


def status_of(peer):
    with http.client.HTTPResponse(peer) as response:
        response.begin()
        response.read()
        return response.status


def metric(target, name):
    return int(re.search(rf"^robust_{name} (\d+)", target.request("admin", "GET", "/metrics")[1], re.MULTILINE)[1])


def test_unauthenticated_connections_are_evicted_before_idle_ones_and_running_requests(start, stack):
    target = start(max_connections=32)
    tail = stack.enter_context(
        contextlib.closing(target.open("admin", "GET", "/api/v1/messages?filter=a"))
    ).getresponse()
    whoami = head(target, "eve", "GET /api/v1/whoami")
    idle = connect(target, stack, whoami)
    assert status_of(idle) == 200
    for data in (LOGIN, b"G", b""):
        for _ in range(120):
            connect(target, stack, data)
    assert target.server.http("/health/live")[0] == 200
    idle.sendall(whoami)
    assert status_of(idle) == 200
    target.admin("POST", "messages", {"subject": "a", "value": {"text": "still open"}})
    assert b"still open" in next(line for line in tail if line.strip())
    assert metric(target, "http_connections_evicted_total") > 0
    assert "HTTP connection closed: http.max_connections" in target.server.log()


@ONE_PROCESS
@pytest.mark.parametrize("limit", [{"budget": "64MiB"}, {"budget": "1GiB", "max_connections": 32}])
def test_one_user_cannot_take_all_requests(start, stack, limit):
    target = start(**limit)
    target.grant(["consume subject a"])
    request = head(target, "eve", "GET /api/v1/messages?filter=a")
    statuses = [connect(target, stack, request).recv(12)[9:] for _ in range(40)]
    assert set(statuses) == {b"200", b"503"}
    assert metric(target, "http_requests_rejected_total") == statuses.count(b"503")


@ONE_PROCESS
def test_incomplete_headers_stay_within_their_share(start, stack):
    target = start("64MiB")
    for _ in range(100):
        connect(target, stack, b"GET / HTTP/1.1\r\nCookie: " + b"x" * 120_000)
    wait_until(lambda: "connections use their whole share" in target.server.log(), "a connection is evicted")
    assert 15 * MIB < metric(target, 'memory_used_bytes{.*"connections"}') < 17 * MIB
    target.admin("POST", "messages", {"subject": "big", "value": {"text": "x" * 900_000}})


@ONE_PROCESS
def test_connections_leave_file_descriptors_to_storage_and_protocols(start, stack):
    target = start()
    resource.prlimit(target.server.process.pid, resource.RLIMIT_NOFILE, (400, 400))
    for _ in range(450):
        connect(target, stack)
    assert 200 < metric(target, "http_connections") <= 208
    for _ in range(100):
        stack.enter_context(target.nats("admin"))
    assert metric(target, "http_connections") <= 108


def test_body_is_authorized_before_it_is_read_and_charged_before_it_is_parsed(start, stack):
    target = start()
    for request in (
        "PUT /api/v1/users/a",
        "POST /api/v1/messages",
        "PUT /api/queues/%2F/a",
        "PUT /schema-registry/config",
    ):
        assert status_of(connect(target, stack, head(target, "eve", request, 100_000))) == 403, request
    for path in ("/mcp", "/a2a/a", "/api/v1/agents", "/api/definitions"):
        status, text = target.request("admin", "POST", path, {"a": [{"": 0}] * 20_000})
        assert status == 413 and "memory.budget" in text, path
    status, text = target.request("admin", "POST", "/api/definitions", {"x" * 20_000: [0] * 5_000})
    assert status == 200 and len(text) < 2 * MIB
    assert json.loads(text)["skipped"][-1]["reason"].startswith("4000 more")


def test_import_is_refused_when_the_caller_can_change_nothing(start):
    target = start()
    for allowed, denied in (([], []), (["describe queue **"], ["all queue a"])):
        target.grant(allowed, denied)
        assert target.request("eve", "POST", "/api/definitions?report=true", {"queues": [{"name": "a"}]})[0] == 401


def test_import_rejects_a_long_virtual_host_once_for_all_limits(start):
    limits = {"component": "vhost-limits", "vhost": "v" * 256, "value": {"max-queues": 1, "max-connections": 1}}
    report = start().admin("POST", "/api/definitions?report=true", {"parameters": [limits]})
    assert [it["reason"] for it in report["failed"] + report["skipped"]] == ["a name or key is longer than 255 bytes"]


@ONE_PROCESS
@pytest.mark.performance
def test_imports_of_one_user_do_not_delay_the_requests_of_another(start, stack):
    target = start("4GiB")
    target.grant(["create queue own"])
    body = json.dumps({"queues": [{"name": "a"}] * 10_000}).encode()
    peers = [connect(target, stack, head(target, "eve", "POST /api/definitions", len(body)) + body) for _ in range(8)]
    wait_until(lambda: metric(target, 'memory_used_bytes{.*"connections"}') > 240 * MIB, "the bodies are read")
    target.admin("GET", "/api/overview")
    assert select.select(peers, [], [], 0)[0] == []


@ONE_PROCESS
@pytest.mark.performance
def test_ten_thousand_connections_are_served_within_their_share(start, stack):
    resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
    target = start("1GiB")
    before, request = target.server.rss_bytes(), head(target, "eve", "GET /api/v1/version")
    peers = []
    for _ in range(100):
        peers += [connect(target, stack, request) for _ in range(100)]
        assert {status_of(peer) for peer in peers[-100:]} == {200}
    peers.pop().close()
    assert metric(target, "http_connections") == 10_000
    peers[1].sendall(request)
    assert status_of(peers[1]) == 200
    assert target.server.rss_bytes(peak=True) - before < 256 * MIB


@pytest.mark.performance
def test_liveness_probe_does_not_wait_for_handlers(start):
    target = start("4GiB")
    body, delays = json.dumps({"name": "a", "metadata": [{"": 0}] * 25_000}), []
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        requests = [pool.submit(target.request, "eve", "POST", "/api/v1/agents", body) for _ in range(100)]
        while not requests[-1].done():
            began = time.monotonic()
            assert target.server.http("/health/live")[0] == 200
            delays.append(time.monotonic() - began)
            time.sleep(0.01)
    assert {request.result()[0] for request in requests} == {400}, "each body was parsed"
    assert max(delays) < 0.1
