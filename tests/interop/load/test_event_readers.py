"""Many readers of server-sent events: their limits, slow readers and a crash of the server."""

import contextlib
import re
import socket

import pytest

from harness.api import Api
from harness.http_routes import Target
from harness.sse import EventReader, stream_tokens
from harness.waiting import wait_until

pytestmark = pytest.mark.single_node("it observes one process")


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def start(tmp_path, stack):
    def start(budget="1GiB", max_connections=10_000):
        sections = {"http": [f"max_connections = {max_connections}"]}
        target = stack.enter_context(contextlib.closing(Target(tmp_path, f'[memory]\nbudget = "{budget}"\n', sections)))
        target.create_users()
        return target, Api(target.server, token=target.tokens["admin"])

    return start


def metric(target, name):
    return int(re.search(rf"^robust_{name} (\d+)", target.request("admin", "GET", "/metrics")[1], re.MULTILINE)[1])


@pytest.mark.parametrize("limit", [{"budget": "32MiB"}, {"max_connections": 64}], ids=["memory", "connections"])
def test_readers_at_their_limit_leave_room_for_other_requests_of_their_user(start, stack, limit):
    target, api = start(**limit)
    readers = [stack.enter_context(EventReader(target.server, "messages?filter=a", api.headers)) for _ in range(120)]
    # A browser would not repeat its request after the status 503.
    refusal = readers[-1].next()
    assert (refusal.name, refusal.data["error"]["code"]) == ("interrupted", "unavailable")
    assert 30 < metric(target, "http_event_readers") < 100

    assert api.request("POST", "messages?subject=a", b"1")[0] == 200
    assert readers[0].texts(1) == ["1"]
    for reader in readers:
        reader.close()
    wait_until(lambda: metric(target, "http_event_readers") == 0, "the readers have ended")


@pytest.mark.performance
def test_stalled_readers_delay_nobody_and_stay_within_the_budget(start, stack):
    target, api = start("32MiB")
    head = f"Host: a\r\nAccept: text/event-stream\r\nAuthorization: {api.headers['Authorization']}"
    for _ in range(40):
        stalled = stack.enter_context(socket.socket())
        stalled.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        stalled.connect(target.server.address("http"))
        stalled.sendall(f"GET /api/v1/messages?filter=a HTTP/1.1\r\n{head}\r\n\r\n".encode())
    wait_until(lambda: metric(target, "http_event_readers") == 40, "all readers have connected")

    before = target.server.anonymous_bytes()
    with EventReader(target.server, "messages?filter=a", api.headers) as reader:
        for number in range(600):
            text = f"{number:010000}"
            assert api.request("POST", "messages?subject=a", text.encode())[0] == 200
            assert reader.texts(1) == [text]
    assert target.server.anonymous_bytes() - before < 48 << 20
    assert "it reads its events slowly" in target.server.log()
    assert "the connections use their whole share" not in target.server.log()


def test_readers_get_every_token_once_and_in_order_through_a_crash(start):
    target, _ = start()
    stream_tokens([target.server], target.tokens["admin"], target.server.kill_and_restart, readers=20, tokens=20)


@pytest.mark.performance
def test_thousand_readers_get_every_token_through_a_crash_and_do_not_slow_the_admin_api(start):
    target, _ = start()
    fault = target.server.kill_and_restart
    median, longest = stream_tokens([target.server], target.tokens["admin"], fault, readers=1000, tokens=500)
    print(f"admin requests: median {median * 1000:.1f} ms, longest {longest * 1000:.1f} ms")
    assert median < 0.05
