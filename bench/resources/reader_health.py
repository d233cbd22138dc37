#!/usr/bin/env python3
"""Checks the cost of the health of readers, and of saving the message counts of devices.

    bench/resources/reader_health.py BINARY [--sessions 100000] [--groups 10000] [--devices 10000] [--seconds 180]

The first part has persistent sessions, and Kafka groups that each read a view of one stream. Half of both are stopped,
and get new messages. The stream has an age limit, so the stopped groups first are at risk and then lose records. The
thread that checks them may use 2 % of a core.

In the second part, connected devices publish with QoS 0, which stores nothing. The server may write 1 MB a minute.
That figure is `write_bytes` of the process, so the temporary directory must be on a disk.
"""

import argparse
import contextlib
import itertools
import os
import re
import resource
import socket
import struct
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/cluster"))

import operations
from harness import kafka
from harness.api import Api
from harness.mqtt_packets import packet, text
from harness.server import Server

CORE_SHARE_MAX = 0.02
BYTES_PER_MINUTE_MAX = 1e6
# The messages per second for the groups, and for the sessions.
RATE = 500
# The connected sessions also need file descriptors in this process.
CONNECTED_MAX = 15_000


def receive(connection, count):
    data = b""
    while len(data) < count:
        more = connection.recv(count - len(data))
        assert more, "the server has closed a connection"
        data += more
    return data


def connect(server, name, subscription=None):
    """Connects without a keep-alive. With a subscription, the session is persistent."""
    connection = socket.create_connection(server.address("mqtt"), 60)
    flags = b"\0" if subscription else b"\2"
    connection.sendall(packet(0x10, text("MQTT") + b"\4" + flags + b"\0\0" + text(name)))
    if subscription:
        connection.sendall(packet(0x82, b"\0\1" + text(subscription) + b"\1"))
    return connection


def connect_all(server, numbers, has_session):
    """Yields accepted connections. They are opened in batches, which share the server's writes."""
    for start in range(0, len(numbers), 200):
        names = [f"device-{number}" for number in numbers[start : start + 200]]
        batch = [connect(server, name, f"commands/{name}" if has_session else None) for name in names]
        for connection in batch:
            assert receive(connection, 9 if has_session else 4)[3] == 0
            yield connection


def publish(connection, topics):
    packets = [packet(0x32, text(topic) + struct.pack(">H", at + 1) + b"x" * 50) for at, topic in enumerate(topics)]
    connection.sendall(b"".join(packets))
    receive(connection, 4 * len(packets))


def thread_seconds(server, name):
    """Returns the CPU time of the thread with this name."""
    threads = Path(f"/proc/{server.process.pid}/task").iterdir()
    (thread,) = (path for path in threads if (path / "comm").read_text().strip() == name)
    return int((thread / "schedstat").read_text().split()[0]) / 1e9


def written_bytes(server):
    return int(re.search(r"^write_bytes: (\d+)", Path(f"/proc/{server.process.pid}/io").read_text(), re.M)[1])


def each_second(seconds):
    start = time.monotonic()
    while (elapsed := time.monotonic() - start) < seconds:
        yield
        time.sleep(max(0, start + int(elapsed) + 1 - time.monotonic()))


def add_groups(wire, publisher, count):
    """Gives each group a view with one record, which it has read."""
    for start in range(0, count, 1000):
        publish(publisher, [f"plant/{number}" for number in range(start, min(start + 1000, count))])
    for number in range(count):
        view = f"plant.{number}"
        wire.call("Metadata", 4, topics=[kafka.REQUESTS["MetadataRequest"].MetadataRequestTopic(name=view)])
        operations.commit_offset(wire, f"group-{number}", view, operations.log_end(wire, view))


def measure_health(server, options):
    """Returns the share of a core that the checks take."""
    stopped_sessions, stopped_groups = options.sessions // 2, options.groups // 2
    connected = min(options.sessions - stopped_sessions, CONNECTED_MAX)
    for connection in connect_all(server, range(options.sessions - connected), has_session=True):
        connection.close()
    online = list(connect_all(server, range(options.sessions - connected, options.sessions), has_session=True))

    (publisher,) = connect_all(server, [-1], has_session=False)
    with kafka.RawClient(server.address("kafka")) as wire:
        add_groups(wire, publisher, options.groups)
    limit = {"max_age_ms": options.seconds * 1000 // 3}
    assert Api(server).request("PATCH", "streams/plant", limit)[0] == 200

    views = itertools.cycle(f"plant/{number}" for number in range(stopped_groups))
    commands = itertools.cycle(f"commands/device-{number}" for number in range(stopped_sessions))
    before, start = thread_seconds(server, "reader-health"), time.monotonic()
    for _ in each_second(options.seconds):
        publish(publisher, [*itertools.islice(views, RATE), *itertools.islice(commands, RATE)])
    share = (thread_seconds(server, "reader-health") - before) / (time.monotonic() - start)

    stopped, caught_up = (Api(server).get(f"groups/group-{number}") for number in (0, options.groups - 1))
    alarms = {alarm["kind"]: alarm["object_count"] for alarm in Api(server).all("alarms?raised=true")}
    print(f"health: {share:.2%} of a core; a stopped group has lost {stopped['lost_records']}; alarms: {alarms}")
    assert stopped["lost_records"] > 0 and caught_up["health"]["state"] == "healthy"
    for connection in [publisher, *online]:
        connection.close()
    return share


def measure_writes(server, options):
    """Returns the bytes per minute that the server writes while each device publishes every ten seconds."""
    devices = list(connect_all(server, range(options.devices), has_session=False))
    assert written_bytes(server) > 0, "the file system counts no writes; set TMPDIR to a directory on a disk"
    turns = itertools.cycle(enumerate(devices))

    def publish_for(seconds):
        for _ in each_second(seconds):
            for number, device in itertools.islice(turns, len(devices) // 10):
                device.sendall(packet(0x30, text(f"sensors/{number}/temperature") + b"21.5"))

    # The connects are stored meanwhile.
    publish_for(20)
    before, start = written_bytes(server), time.monotonic()
    publish_for(options.seconds)
    per_minute = (written_bytes(server) - before) * 60 / (time.monotonic() - start)

    server.kill()
    server.start()
    sample = range(0, options.devices, max(1, options.devices // 100))
    saved = sum(Api(server).get(f"clients/device-{number}")["published"] > 0 for number in sample)
    print(f"counts: {per_minute / 1e6:.2f} MB a minute; {saved} of {len(sample)} devices have theirs after a crash")
    assert saved > 0
    return per_minute


@contextlib.contextmanager
def running_server(config=""):
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(Server(Path(directory), 2, config)) as server:
        yield server


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--sessions", type=int, default=100_000)
    parser.add_argument("--groups", type=int, default=10_000)
    parser.add_argument("--devices", type=int, default=10_000)
    parser.add_argument("--seconds", type=int, default=180)
    options = parser.parse_args()
    os.environ["ROBUST_SERVER_BIN"] = str(options.binary.resolve())
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

    with running_server('[[stream]]\nname = "plant"\nfilters = ["plant/#"]\n') as server:
        share = measure_health(server, options)
    with running_server() as server:
        per_minute = measure_writes(server, options)
    if share > CORE_SHARE_MAX or per_minute > BYTES_PER_MINUTE_MAX:
        sys.exit(f"the goals are {CORE_SHARE_MAX:.0%} of a core and {BYTES_PER_MINUTE_MAX / 1e6:.0f} MB a minute")


if __name__ == "__main__":
    main()
