"""Readers of server-sent events: one that a test steps through, and many that reconnect as browsers do."""

import asyncio
import contextlib
import dataclasses
import http.client
import json
import statistics
import time

from .api import Api
from .waiting import SCALE, TIMEOUT, let_time_pass, wait_until

ACCEPT = {"Accept": "text/event-stream"}


@dataclasses.dataclass
class Event:
    name: str
    data: object


class EventParser:
    """Parses the lines of a response. An id counts only once its event is complete (WHATWG HTML §9.2.6)."""

    def __init__(self, last_id=None):
        self.last_id, self.retry_ms, self.fields = last_id, 1000, {}

    def add(self, line):
        """Takes a line without its end, and returns the event that it completes, if any."""
        if line:
            name, _, value = line.partition(b": ")
            self.fields[name] = value
            return None

        fields, self.fields = self.fields, {}
        self.last_id = fields[b"id"].decode() if b"id" in fields else self.last_id
        self.retry_ms = int(fields.get(b"retry", self.retry_ms))
        return Event(fields[b"event"].decode(), json.loads(fields[b"data"])) if b"data" in fields else None


class EventReader(EventParser):
    """One request for events. A relative path is below /api/v1."""

    def __init__(self, server, path, headers=None, last_id=None, timeout=TIMEOUT):
        super().__init__(last_id)
        self.connection = http.client.HTTPConnection(*server.address("http"), timeout=timeout)
        resume = {"Last-Event-ID": last_id} if last_id else {}
        target = path if path.startswith("/") else f"/api/v1/{path}"
        self.connection.request("GET", target, headers=ACCEPT | resume | (headers or {}))
        self.response = self.connection.getresponse()
        self.status = self.response.status

    def next(self):
        """Returns the next event, or None at the end of the response."""
        assert self.status == 200, self.response.read()
        deadline = time.monotonic() + TIMEOUT
        while line := self.response.readline():
            assert time.monotonic() < deadline, "the response has only heartbeats"
            if event := self.add(line.rstrip(b"\n")):
                return event
        return None

    def texts(self, count):
        """Returns the payloads of the next events, which must be messages."""
        events = [self.next() for _ in range(count)]
        assert all(event and event.name == "message" for event in events), events
        return [event.data["value"]["text"] for event in events]

    def wait_for_id(self):
        while self.last_id is None:
            assert self.add(self.response.readline().rstrip(b"\n")) is None
        return self.last_id

    def close(self):
        self.connection.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


class TokenReader(EventParser):
    """Collects the payloads of a subject. Like `EventSource`, it reconnects, and gives up after an error status."""

    def __init__(self, addresses, url):
        super().__init__()
        self.addresses, self.url, self.tokens, self.connections = addresses, url, [], 0

    async def read(self, count):
        while len(self.tokens) < count:
            with contextlib.suppress(OSError, asyncio.IncompleteReadError):
                await self.read_response(count)
            if len(self.tokens) < count:
                await asyncio.sleep(self.retry_ms / 1000)

    async def read_response(self, count):
        self.addresses = [*self.addresses[1:], self.addresses[0]]
        reader, writer = await asyncio.open_connection(*self.addresses[0])
        with contextlib.closing(writer):
            resume = f"Last-Event-ID: {self.last_id}\r\n" if self.last_id else ""
            # With HTTP/1.0, the response has no chunks.
            writer.write(f"GET {self.url} HTTP/1.0\r\nHost: a\r\nAccept: text/event-stream\r\n{resume}\r\n".encode())
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.split()[1] == b"200", head + await reader.read(1000)
            self.connections += 1

            self.fields, rest = {}, b""
            while len(self.tokens) < count and (data := await reader.read(1 << 16)):
                *lines, rest = (rest + data).split(b"\n")
                for event in filter(None, map(self.add, lines)):
                    assert event.name in ("message", "interrupted"), event
                    if event.name == "message":
                        self.tokens.append(event.data["value"]["text"])


def publish_once(apis, subject, payload, message_id):
    """Repeats a publish until a node confirms it. Returns True if it was a duplicate."""

    def attempt():
        with contextlib.suppress(OSError, http.client.HTTPException):
            status, body = apis[0].request("POST", f"messages?subject={subject}&message_id={message_id}", payload)
            assert status in (200, 500, 503), body
            if status == 200:
                return body
        apis.append(apis.pop(0))
        return None

    return wait_until(attempt, f"message {message_id} is stored", 60, interval=0.1)["duplicate"]


def stream_tokens(nodes, api_token, fault, readers, tokens):
    """Publishes 50 tokens per second, calls `fault` halfway, and asserts that all readers get each once and in order.

    Returns the median and the longest time of an admin request before the fault, in seconds.
    """
    apis = [Api(node, token=api_token) for node in nodes]
    assert apis[0].request("PUT", "streams/chat", {"filters": ["chat/#"]})[0] in (200, 201)
    url = apis[0].request("POST", "tickets", {"filter": "chat/1"})[1]["url"]
    addresses = [node.address("http") for node in nodes]
    turns = [addresses[number:] + addresses[:number] for number in range(len(nodes))]
    clients = [TokenReader(turns[number % len(turns)], url) for number in range(readers)]
    expected = [f"token {number} " for number in range(tokens)]
    latencies = []

    def generate():
        wait_until(lambda: all(client.last_id for client in clients), "all readers have connected", 60)
        for number, token in enumerate(expected):
            publish_once(apis, "chat/1", token.encode(), number)
            if number < tokens // 2:
                began = time.monotonic()
                apis[0].get("streams")
                latencies.append(time.monotonic() - began)
            elif number == tokens // 2:
                fault()
                # A publisher whose response was lost sends its token again.
                assert publish_once(apis, "chat/1", token.encode(), number)
            let_time_pass(0.02, "a model generates the next token")

    async def run():
        async with asyncio.timeout(180 * SCALE):
            await asyncio.gather(asyncio.to_thread(generate), *(client.read(tokens) for client in clients))

    asyncio.run(run())
    assert all(client.tokens == expected for client in clients)
    assert any(client.connections > 1 for client in clients), "the fault has interrupted no reader"
    return statistics.median(latencies), max(latencies)
