"""Tests the admin API of a running server: the OpenAPI document, errors, lists and live events."""

import contextlib
import json
import re
import resource
import socket
import threading
import time
import uuid

import pytest
import websocket
from confluent_kafka import Producer
from openapi_spec_validator import validate

from harness import mqtt
from harness.api import Api
from harness.server import HOST
from harness.waiting import wait_until


@pytest.fixture
def api(robustmq):
    return Api(robustmq)


def test_openapi_document_is_valid_and_all_paths_respond(api):
    document = api.get("openapi.json")
    validate(document)
    known = {"{name}": "nothing", "{id}": "0"}
    for path, operations in document["paths"].items():
        path = path.removeprefix("/api/v1/")
        for name, value in known.items():
            path = path.replace(name, value)
        for method in operations:
            status, body = api.request(method.upper(), path)
            assert status < 500, (method, path, body)
            if status >= 400:
                assert body["error"]["code"] and body["error"]["message"], (method, path, body)
            assert status != 405, (method, path)


def test_anonymous_loopback_access_is_read_only(api):
    assert api.get("whoami")["user"] == ""
    assert [role["name"] for role in api.get("roles")["items"]] == ["admin", "anonymous"]
    assert api.all("users") == []
    status, body = api.request("PUT", "users/ada", {"roles": ["admin"]})
    assert (status, body["error"]["code"]) == (401, "unauthenticated")
    assert "allow alter admin users" in body["error"]["hint"]
    assert api.all("users") == []


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "example.org"},
        {"Host": "localhost.example.org:80"},
        {"Origin": "http://example.org"},
        {"Origin": "null"},
    ],
)
def test_foreign_host_and_origin_are_rejected(api, headers):
    status, body = api.request("GET", "whoami", headers=headers)
    assert status in (401, 403), body
    assert body["error"]["message"]


def test_request_through_local_proxy_requires_authentication(api, robustmq):
    proxied = {"X-Forwarded-For": "127.0.0.1"}
    assert api.request("GET", "whoami", headers=proxied)[0] == 401
    assert robustmq.http("/metrics", proxied)[0] == 401


def test_wrong_credentials_are_rejected(robustmq):
    for api in (Api(robustmq, "ada", "secret"), Api(robustmq, token="x")):
        status, body = api.request("GET", "whoami")
        assert (status, body["error"]["code"]) == (401, "unauthenticated")
    for text in ("Basic", "Basic !", "Digest abc", "Basic " + "a" * 10_000):
        assert Api(robustmq).request("GET", "whoami", headers={"Authorization": text})[0] == 400


def test_malformed_requests_get_documented_error_body(api):
    check = {"action": "publish", "kind": "subject", "name": "a"}
    assert api.request("POST", "access-checks", check) == (
        200,
        {"name": "a", "verdict": "allowed", "reason": "allow all subject ** (role anonymous)"},
    )
    is_json = {"Content-Type": "application/json"}
    for body, headers in [
        (check | {"name": 1}, {}),
        (check | {"colour": "red"}, {}),
        (check | {"kind": "topic"}, {}),
        ([check], {}),
        (b"{", is_json),
        (b"[" * 100_000, is_json),
        (b"\xff", is_json),
        (b"{}", {"Content-Type": "text/plain"}),
    ]:
        status, response = api.request("POST", "access-checks", body, headers)
        assert (status, response["error"]["code"]) == (400, "invalid"), (body[:50], response)
    for query in ("limit=0", "limit=10001", "limit=x", "colour=red", "limit=1&limit=2", "match=" + "a" * 2000):
        status, response = api.request("GET", f"users?{query}")
        assert (status, response["error"]["code"]) == (400, "invalid"), query


def test_oversized_body_closes_connection_only(robustmq):
    with socket.create_connection((HOST, robustmq.ports["http"]), timeout=30) as peer:
        head = "POST /api/v1/access-checks HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        peer.sendall(f"{head}Content-Length: 999999999\r\n\r\n".encode())
        try:
            for _ in range(1000):
                peer.sendall(b" " * 65_536)
            pytest.fail("the server accepted 64 MiB")
        except OSError:
            pass
    assert Api(robustmq).get("version")["name"] == "robust-server"


def test_stream_list_is_paginated(api):
    names = [stream["name"] for stream in api.all("streams", limit=1)]
    assert names == sorted(names) and "_default" in names
    assert [stream["name"] for stream in api.get("streams?match=_def*")["items"]] == ["_default"]


def test_subject_pagination_returns_every_partition(api, robustmq, token):
    assert api.request("PUT", f"streams/{token}", {"filters": [], "partitions": 3})[0] == 201
    producer = Producer({"bootstrap.servers": "{}:{}".format(*robustmq.address("kafka"))})
    for partition in range(3):
        producer.produce(token, b"x", partition=partition)
    assert producer.flush(20) == 0
    found = api.all(f"subjects?filter={token}", limit=1)
    assert [(subject["name"], subject["partition"]) for subject in found] == [(token, 0), (token, 1), (token, 2)]
    assert api.request("GET", f"subjects?after={token}")[0] == 400


def test_response_size_is_limited(api, token):
    assert api.request("PUT", f"queues/{token}", {})[0] == 200
    for number in range(20):
        value = {"text": "x" * 1_000_000}
        assert (
            api.request("POST", "messages", {"subject": f"{token}/{number}", "value": value, "retain": True})[0] == 200
        )
        assert api.request("POST", "messages", {"queue": token, "value": value})[0] == 200
    page = api.get(f"retained?filter={token}/%23&limit=10000")
    assert 10 < len(page["items"]) < 20 and page["next"]
    assert len(api.all(f"retained?filter={token}/%23", limit=10000)) == 20
    peeked = api.peek(token, limit=1000)
    assert len(peeked["items"]) == 1 and peeked["next"]
    assert peeked["remaining"] == 20 - len(peeked["items"])


def test_connections_sessions_and_subscriptions(robustmq):
    api = Api(robustmq)
    name = f"api-{uuid.uuid4().hex[:8]}"
    with mqtt.Client(robustmq.address("mqtt"), client_id=name, clean=False, expiry=600).connect() as client:
        client.subscribe(f"{name}/#", 1)
        [connection] = api.get(f"connections?match={name}&protocol=mqtt")["items"]
        assert connection["client"] == name and connection["address"].startswith("127.0.0.1:")
        assert connection["received_bytes"] > 0 and connection["sent_bytes"] > 0
        assert abs(connection["connected_at_ms"] / 1000 - time.time()) < 60
        assert api.get(f"connections?match={name}&protocol=kafka")["items"] == []
        assert api.get(f"connections?match={name}&address=10.0.0.1")["items"] == []
        [session] = api.get(f"sessions?match={name}")["items"]
        assert session["connection"] == connection["id"] and session["expiry_ms"] == 600_000
        [subscription] = api.get(f"subscriptions?match={name}/*")["items"]
        assert (subscription["session"], subscription["filter"]) == (session["id"], f"{name}/#")
        assert api.get(f"subscriptions?session={session['id']}")["items"] == [subscription]
    wait_until(lambda: api.get(f"connections?match={name}")["items"] == [], "the connection is gone")
    assert api.get(f"sessions?match={name}&connected=false")["items"][0]["connection"] is None
    status, body = api.request("DELETE", f"sessions/{session['id']}")
    assert (status, body["error"]["code"]) == (401, "unauthenticated")


@pytest.mark.performance
def test_listing_ten_thousand_connections_does_not_block_clients(own_server):
    """Listing 10,000 connections takes bounded time, and an MQTT client is served meanwhile."""
    api, count = Api(own_server), 10_000
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    file_limit = min(
        hard, int(re.search(r"open file limit is (\d+)", own_server.log() + "open file limit is 1000000")[1])
    )
    if file_limit < count + 1_100:  # The server keeps up to 1,024 for its own files.
        pytest.skip(f"the open file limit is only {file_limit}")
    connect = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00"
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            peer = stack.enter_context(socket.create_connection(own_server.address("mqtt"), timeout=30))
            peer.sendall(connect)
        wait_until(lambda: len(api.all("connections", limit=10_000)) == count, "all connections are accepted", 60)

        def one_page():
            waits, stop = [], threading.Event()

            def ping():
                while not stop.is_set():
                    begin = time.monotonic()
                    peer.sendall(b"\xc0\x00")
                    while not peer.recv(64).endswith(b"\xd0\x00"):
                        pass
                    waits.append(time.monotonic() - begin)

            pinging = threading.Thread(target=ping)
            pinging.start()
            begin = time.monotonic()
            page = api.get("connections?limit=10000")
            elapsed = time.monotonic() - begin
            stop.set()
            pinging.join()
            return max(waits), elapsed, page

        # Take the best of three attempts, because the machine can stall briefly.
        slowest, elapsed, page = min((one_page() for _ in range(3)), key=lambda one: one[0])
        assert len(page["items"]) == count and page["next"] is None
        ids = [one["id"] for one in api.all("connections", limit=999)]
        assert ids == [one["id"] for one in page["items"]] and len(set(ids)) == count
        print(f"10,000 connections in {elapsed * 1000:.0f} ms; the slowest ping took {slowest * 1000:.1f} ms")
        assert elapsed < 5 and slowest < 1
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@contextlib.contextmanager
def events(server, query):
    """Opens the events WebSocket and yields an iterator over its decoded frames."""
    peer = websocket.create_connection(
        f"ws://{HOST}:{server.ports['http']}/api/v1/events?{query}", timeout=30, suppress_origin=True
    )
    try:
        yield (json.loads(frame) for frame in iter(peer.recv, ""))
    finally:
        peer.close()


def test_events_tail_streams_messages_and_counts_drops(robustmq):
    with events(robustmq, "tail=tail/%23&rate=3") as frames, mqtt.Client(robustmq.address("mqtt")).connect() as client:
        client.publish("tail/a", b"text", 1)
        first = next(frames)
        assert first["event"] == "message" and first["subject"] == "tail/a"
        assert (first["payload"], first["payload_base64"], first["size"]) == ("text", None, 4)
        client.publish("tail/a", b"\xff\x00", 1)
        assert next(frames)["payload_base64"] == "/wA="
        for _ in range(500):
            client.publish("tail/a", b"x" * 100_000, 1)
        shown = dropped = 0
        while shown + dropped < 500:
            frame = next(frames)
            shown += frame["event"] == "message"
            dropped += frame["messages"] if frame["event"] == "dropped" else 0
        assert shown + dropped == 500 and dropped > 400


def test_events_socket_stops_reading_a_flood_of_pings(robustmq):
    pings = (b"\x89\xfd\0\0\0\0" + b"a" * 125) * 8000
    url = f"ws://{HOST}:{robustmq.ports['http']}/api/v1/events"
    with websocket.create_connection(url, suppress_origin=True).sock as peer, pytest.raises(TimeoutError):
        peer.settimeout(2)
        for _ in range(48):
            peer.sendall(pings)


def test_events_stream_metrics_and_connections(robustmq):
    with events(robustmq, "metrics=true&connections=true") as frames:
        assert next(frames)["values"]["connections"] >= 0
        with mqtt.Client(robustmq.address("mqtt")).connect():
            connected = next(frame for frame in frames if frame["event"] == "connected")
            assert connected["protocol"] == "mqtt" and connected["address"].startswith(HOST)
        gone = next(frame for frame in frames if frame["event"] == "disconnected")
        assert gone["connection"] == connected["connection"]


@pytest.mark.parametrize("query", ["tail=a/%23/b", "rate=0", "colour=red", "metrics=maybe"])
def test_invalid_events_query_is_rejected_before_upgrade(robustmq, query):
    with pytest.raises(websocket.WebSocketBadStatusException) as rejected, events(robustmq, query):
        pass
    assert rejected.value.status_code == 400
    assert Api(robustmq).request("GET", "events")[0] == 400
