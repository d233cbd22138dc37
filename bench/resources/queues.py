#!/usr/bin/env python3
"""Measures the cost of many queues, of long queues and of the pages of long lists.

    bench/resources/queues.py BINARY [--scale 1.0] [--only many lists backlog dead_letters]

| Case | Load at scale 1 | Limits |
|---|---|---|
| many | 20,000 queues with 11 messages and 3 bindings each, 100,000 sessions | 200 MiB for the queues, 50 ms per page |
| lists | 100,000 users, mailboxes and retained messages, 5,000 streams, consumers and connections | 50 ms per page |
| backlog | Five million messages enter one queue and are then consumed | Writes of 3 times their bodies |
| dead_letters | 50,000 dead letters are consumed after a restart | Reads of 20 times their bodies |

The exit status is 1 if a figure exceeds its limit. The temporary directory must be on a disk.
"""

import argparse
import contextlib
import json
import os
import socket
import statistics
import struct
import sys
import tempfile
import time
from pathlib import Path

import state

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))

from harness import amqp, nats
from harness.management import Management

BODY = b"x" * 256
MIB = 1 << 20
PAGES = [
    "v1/queues",
    "v1/queues?sort=-ready",
    "v1/bindings",
    "v1/sessions",
    "v1/sessions?sort=-lag",
    "queues?page=3",
    "queues?page=3&sort=messages&sort_reverse=true",
    "queues/%2F?page=1&name=7%24&use_regex=true",
    "queues?page=3&sort=vhost",
    "queues?page=3&sort=type",
    "bindings?page=3",
    "exchanges?page=1",
    "v1/lag",
    "v1/subscriptions?match=none",
    "v1/subjects",
]
OTHER_PAGES = [
    *(f"v1/{name}{query}" for name in ("users", "mailboxes", "retained", "consumers") for query in ("", "?match=none")),
    *(f"{name}?page=2" for name in ("users", "connections", "channels", "consumers")),
    "v1/connections?sort=-sent_bytes",
    "v1/streams?sort=-bytes",
]


def connect(server, *login):
    client = amqp.RawClient(server.address("amqp"))
    client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    client.socket.settimeout(300)
    return client.handshake(*login).open_channel()


def declare(server, names, bindings=0):
    with connect(server) as client:
        for name in names:
            queue = b"\0\0" + amqp.short(name)
            client.send(amqp.method(1, 50, 10, queue + b"\2\0\0\0\0"))
            assert client.method()[:2] == (50, 11), "queue.declare-ok"
            for number in range(bindings):
                source = amqp.short("amq.direct") + amqp.short(f"{name}.{number}")
                client.send(amqp.method(1, 50, 20, queue + source + bytes(5)))
                assert client.method()[:2] == (50, 21), "queue.bind-ok"


def publish(server, names):
    """Publishes one persistent message for each name in the list, and waits for the confirms."""
    content = amqp.frame(2, 1, struct.pack(">HHQHB", 60, 0, len(BODY), 0x1000, 2)) + amqp.frame(3, 1, BODY)
    frames = {name: amqp.method(1, 60, 40, bytes(3) + amqp.short(name) + b"\0") + content for name in set(names)}
    with connect(server) as client:
        client.send(amqp.method(1, 85, 10, b"\0")).method()
        sent = confirmed = 0
        for batch in state.batches(names):
            client.send(b"".join(map(frames.get, batch)))
            sent += len(batch)
            while confirmed < sent:
                class_id, method_id, arguments = client.method()
                assert (class_id, method_id) == (60, 80), "a publish was rejected"
                confirmed = max(confirmed, struct.unpack(">Q", arguments[:8])[0])


def consume(server, name, count, prefetch=1_000):
    """Receives and acknowledges `count` messages."""
    with connect(server) as client:
        client.send(amqp.method(1, 60, 10, struct.pack(">IHB", 0, prefetch, 0))).method()
        client.send(amqp.method(1, 60, 20, b"\0\0" + amqp.short(name) + bytes(6))).method()
        received, rest = 0, b""
        while received < count:
            data = client.socket.recv(MIB)
            assert data, "the server closed the connection"
            *messages, rest = (rest + data).split(b"xxxx\xce")
            received += len(messages)
            if messages:
                client.send(amqp.method(1, 60, 80, struct.pack(">QB", received, 1)))


def process_figure(server, file, name):
    return int(Path(f"/proc/{server.process.pid}/{file}").read_text().split(f"{name}:")[1].split()[0])


def page_ms(get, path):
    start = time.perf_counter()
    status, body = get(path)[:2]
    assert status == 200, f"{path}: {body}"
    return 1000 * (time.perf_counter() - start)


def pages(get, paths):
    for path in paths:
        yield f"Milliseconds for `/api/{path}`", statistics.median(page_ms(get, path) for _ in range(5)), 50


def many(server, scale):
    names = [f"queue-{number}" for number in range(int(20_000 * scale))]
    declare(server, names)
    publish(server, names * 11)
    time.sleep(state.SETTLE_SECONDS)
    yield "Resident MiB", process_figure(server, "status", "VmRSS") / 1024, 200
    declare(server, names, bindings=3)
    assert server.http("/api/bindings")[1].count("properties_key") == 4 * len(names), "bindings are missing"
    sessions = range(int(100_000 * scale))
    state.sessions(server, sessions)
    state.subjects(server, sessions)
    yield from pages(lambda path: server.http(f"/api/{path}"), PAGES)


def lists(server, scale):
    numbers, few = range(int(100_000 * scale)), range(int(5_000 * scale))
    state.retained(server, numbers)
    declare(server, ["shared"])
    with nats.RawClient(server.address("nats")).send("SUB inbox 1\r\n") as client:
        for name in (f"s{number}" for number in few):
            consumer = {"stream_name": "s0", "config": {"durable_name": name}}
            for operation, body in (("STREAM.CREATE", {"name": name}), ("CONSUMER.CREATE.s0", consumer)):
                text = json.dumps(body)
                reply = client.send(f"PUB $JS.API.{operation}.{name} inbox {len(text)}\r\n{text}\r\n").message()[4]
                assert b'"error"' not in reply, reply
    state.mailboxes(server, numbers)
    api = Management.of(server, "admin", "admin-password")
    for start in numbers[::1_000]:
        users = [{"name": f"device-{number}"} for number in numbers[start : start + 1_000]]
        assert api.request("POST", "v1/users", {"users": users})[0] == 200
    with contextlib.ExitStack() as stack:
        for _ in few:
            client = stack.enter_context(connect(server, api.user, api.password))
            client.send(amqp.method(1, 60, 20, b"\0\0" + amqp.short("shared") + bytes(6))).method()
        yield from pages(lambda path: api.request("GET", path), OTHER_PAGES)


def backlog(server, scale):
    count = int(5_000_000 * scale)
    declare(server, ["backlog"])
    publish(server, ["backlog"] * count)
    time.sleep(state.SETTLE_SECONDS)
    yield "Bytes written per byte of the bodies", process_figure(server, "io", "write_bytes") / count / len(BODY), 3
    consume(server, "backlog", count)
    time.sleep(state.SETTLE_SECONDS)
    yield "The same after their consumption", process_figure(server, "io", "write_bytes") / count / len(BODY), 3


def dead_letters(server, scale):
    """The messages of twenty queues alternate in the queue of dead letters."""
    count, names = int(2_500 * scale), [f"source-{number}" for number in range(20)]
    with amqp.connect(server.address("amqp")) as connection:
        channel = connection.channel()
        channel.queue_declare("dead", durable=True)
        channel.queue_bind("dead", "amq.fanout")
        for name in names:
            channel.queue_declare(
                name, durable=True, arguments={"x-max-length": 0, "x-dead-letter-exchange": "amq.fanout"}
            )
        publish(server, names * count)
        while channel.queue_declare("dead", passive=True).method.message_count < count * len(names):
            connection.sleep(0.1)
    server.stop()
    server.start()
    before = process_figure(server, "io", "rchar")
    consume(server, "dead", count * len(names))
    read = process_figure(server, "io", "rchar") - before
    yield "Bytes read per byte of the dead letters", read / count / len(names) / len(BODY), 20


def main():
    cases = {case.__name__: case for case in (many, lists, backlog, dead_letters)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--only", nargs="+", choices=cases, default=list(cases))
    options = parser.parse_args()
    os.environ["ROBUST_SERVER_BIN"] = os.path.abspath(options.binary)
    print("| Figure | Result | Limit |\n|---|---|---|")
    has_failed = False
    for name in options.only:
        with (
            tempfile.TemporaryDirectory() as directory,
            contextlib.closing(state.SlowStartServer(directory, workers=2)) as server,
        ):
            for figure, result, limit in cases[name](server, options.scale):
                print(f"| {figure} | {result:,.1f} | {limit} |", flush=True)
                has_failed |= result > limit
    sys.exit(int(has_failed))


if __name__ == "__main__":
    main()
