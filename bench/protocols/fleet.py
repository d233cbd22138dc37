#!/usr/bin/env python3
"""Measures the CPU time in which a fleet of MQTT devices comes back after a crash of the server.

    bench/protocols/fleet.py BINARY [--devices 100000] [--messages 10] [--wave 1000] [--baseline BINARY]

Each device is a user with a generated secret, and has a session for `homie/ID/+/+/set`. Two percent have an outdated
secret, which they try five times, and half share one address. MESSAGES are stored for each device, the server is
killed, and the devices return in waves, in random order. The run fails unless every good device gets its messages at its
first attempt, within two CPU minutes including the restart.

With a baseline, both servers run in turns, and the memory of their connections is measured too. The run then also fails
if a median exceeds that of the baseline by more than 10 %.
"""

import argparse
import contextlib
import csv
import ipaddress
import os
import random
import resource
import socket
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))

from harness.api import Api
from harness.ctl import Ctl
from harness.mqtt_packets import packet, split, text
from harness.probes import init_admin
from harness.server import Server

CPU_SECONDS_MAX = 120
BASELINE_RATIO_MAX = 1.1
# The connections that are open before the memory is measured, and the time in which a server finishes deferred work.
WARM_UP = 2000
SETTLE_SECONDS = 12
STALE_ATTEMPTS = 5
# The number of publishes in flight.
WINDOW = 1000
SESSION_PRESENT, BAD_PASSWORD = b"\1\0", b"\0\4"


class Connection:
    def __init__(self, server, name, secret, source="127.0.0.1"):
        self.socket, self.buffer = socket.create_connection(server.address("mqtt"), 300, (source, 0)), bytearray()
        # A device without a secret is anonymous and has a clean session, which is the smallest kind of connection.
        flags, login = (0xC0, text(name) + text(secret)) if secret else (0x02, b"")
        self.socket.sendall(packet(0x10, text("MQTT") + bytes([4, flags, 0, 0]) + text(name) + login))

    def receive(self):
        """Returns the body of the next packet."""
        while not (found := split(self.buffer)):
            data = self.socket.recv(65536)
            assert data, "the server closed the connection"
            self.buffer += data
        return found[1]

    def close(self):
        """Lets the server close first, so that the local port is free at once."""
        assert not self.buffer + self.socket.recv(1), "the server sent too much"
        self.socket.close()


def batches(items, size):
    return (items[start : start + size] for start in range(0, len(items), size))


def cpu_seconds(server):
    fields = Path(f"/proc/{server.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def step(server, name):
    process, began, before = server.process, time.monotonic(), cpu_seconds(server)
    yield
    used = cpu_seconds(server) - (before if server.process is process else 0)
    print(f"{name:16}{time.monotonic() - began:8.1f} s{used:8.1f} CPU s{server.rss_bytes() >> 20:6} MiB", flush=True)


def import_devices(server, password, count):
    """Returns the name, the secret and the address of each device."""
    ctl, names, secrets = Ctl(server.directory, server), server.directory / "names", server.directory / "secrets"
    names.write_text("user_id\n" + "".join(f"device-{number}\n" for number in range(count)))
    ctl.run("login", "admin", "--password-stdin", text=password)
    ctl.run("role", "set", "devices", "--grant", "allow publish,consume subject homie/${user}/**")
    assert ctl.start("user", "import", names, "--role", "devices", "--generate-secrets", secrets).wait() == 0
    shared, rows = ipaddress.ip_address("127.1.0.1"), csv.reader(secrets.read_text().splitlines()[1:])
    return [(*row, str(shared + (number if number % 2 else 0))) for number, row in enumerate(rows)]


def connect_and_subscribe(server, wave):
    connections = {device[0]: Connection(server, *device) for device in wave}
    for name, connection in connections.items():
        assert connection.receive() == b"\0\0"
        connection.socket.sendall(packet(0x82, b"\0\1" + text(f"homie/{name}/+/+/set") + b"\1"))
    for connection in connections.values():
        assert connection.receive() == b"\0\1\1"
    return connections


def subscribe(server, wave):
    connections = connect_and_subscribe(server, wave)
    for connection in connections.values():
        connection.socket.sendall(packet(0xE0, b""))
    for connection in connections.values():
        connection.close()


def topic(name):
    return text(f"homie/{name}/light/power/set")


def publish(server, password, devices, messages):
    connection = Connection(server, "admin", password)
    connection.receive()
    for number in range(messages):
        for batch in batches(devices, WINDOW):
            heads = (topic(device[0]) + index.to_bytes(2, "big") for index, device in enumerate(batch, 1))
            connection.socket.sendall(b"".join(packet(0x32, head + b"%16d" % number) for head in heads))
            for _ in batch:
                connection.receive()


def come_back(server, wave, stale, messages):
    refused = [Connection(server, *device) for device in wave if device[0] in stale for _ in range(STALE_ATTEMPTS)]
    good = {device[0]: Connection(server, *device) for device in wave if device[0] not in stale}
    assert all(connection.receive() == BAD_PASSWORD for connection in refused)
    for name, connection in good.items():
        assert connection.receive() == SESSION_PRESENT, name
        for number in range(messages):
            body = connection.receive()
            assert (body[:-18], int(body[-16:])) == (topic(name), number), body
            connection.socket.sendall(packet(0x40, body[-18:-16]))
        connection.socket.sendall(packet(0xE0, b""))
    for connection in (*refused, *good.values()):
        connection.close()


def run(server, password, options):
    with step(server, "import"):
        devices = import_devices(server, password, options.devices)
    with step(server, "subscribe"):
        for wave in batches(devices, options.wave):
            subscribe(server, wave)
    stale = {device[0] for device in devices[::100] + devices[1::100]}
    with step(server, "change secrets"):
        for name in stale:
            assert Api(server, "admin", password).request("POST", f"users/{name}/secret")[0] == 201
    with step(server, "publish"):
        publish(server, password, devices, options.messages)
    with step(server, "restart"):
        server.start_timeout = 600
        server.kill_and_restart()
    random.Random(0).shuffle(devices)
    with step(server, "come back"):
        for wave in batches(devices, options.wave):
            come_back(server, wave, stale, options.messages)
        time.sleep(SETTLE_SECONDS)
    print(f"{len(devices) - len(stale)} devices got their messages in {cpu_seconds(server):.1f} CPU seconds")
    return cpu_seconds(server)


def connection_bytes(server, devices, publishes):
    """Returns the memory of a connection that has subscribed and, with `publishes`, has sent one message."""
    connections, used = [], []
    for part in (devices[:WARM_UP], devices[WARM_UP:]):
        for wave in batches(part, 64):
            for name, connection in connect_and_subscribe(server, wave).items():
                connections.append(connection)
                if publishes:
                    connection.socket.sendall(packet(0x30, text(f"homie/{name}/light/power") + b"on"))
        time.sleep(SETTLE_SECONDS)
        used.append(server.anonymous_bytes())
    for connection in connections:
        connection.socket.close()
    return (used[1] - used[0]) / (len(devices) - WARM_UP)


@contextlib.contextmanager
def new_server(binary):
    os.environ["ROBUST_SERVER_BIN"] = str(binary.resolve())
    with tempfile.TemporaryDirectory() as directory:
        password = init_admin(Path(directory))
        with contextlib.closing(Server(directory)) as server:
            yield server, password


def measure(binary, options):
    """Returns the figures of one round. Each has a new server, because reused memory would not show."""
    figures = {}
    with new_server(binary) as (server, password):
        figures["CPU seconds"] = run(server, password, options)
    anonymous = [(f"device-{number}", None, f"127.1.0.{1 + number % 200}") for number in range(options.connections)]
    for title, publishes in (("bytes, idle", False), ("bytes, publishing", True)):
        with new_server(binary) as (server, _):
            figures[title] = connection_bytes(server, anonymous, publishes)
    with new_server(binary) as (server, password):
        users = import_devices(server, password, options.connections)
        server.kill_and_restart()
        figures["bytes, with a user"] = connection_bytes(server, users, publishes=True)
    return figures


def compare(options):
    """Prints the medians of both servers. Returns the CPU seconds, and the figures that have grown too much."""
    rounds = [(measure(options.baseline, options), measure(options.binary, options)) for _ in range(options.rounds)]
    baseline, current = (
        {title: statistics.median(figures[title] for figures in runs) for title in runs[0]}
        for runs in zip(*rounds, strict=True)
    )
    print(f"{'':20}{'baseline':>10}{'current':>10}")
    for title, value in current.items():
        print(f"{title:20}{baseline[title]:10.1f}{value:10.1f}{value / baseline[title] - 1:+9.1%}")
    return current["CPU seconds"], [title for title in current if current[title] > baseline[title] * BASELINE_RATIO_MAX]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--devices", type=int, default=100_000)
    parser.add_argument("--messages", type=int, default=10)
    parser.add_argument("--wave", type=int, default=1000)
    parser.add_argument("--baseline", type=Path)
    parser.add_argument("--rounds", type=int, default=3, help="of a comparison")
    parser.add_argument("--connections", type=int, default=18_000, help="whose memory a comparison measures")
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)

    if options.baseline:
        seconds, grown = compare(options)
        if grown:
            sys.exit(f"more than {BASELINE_RATIO_MAX} times the baseline: {'; '.join(grown)}")
    else:
        with new_server(options.binary) as (server, password):
            seconds = run(server, password, options)
    if seconds > CPU_SECONDS_MAX:
        sys.exit(f"the limit is {CPU_SECONDS_MAX} CPU seconds")


if __name__ == "__main__":
    main()
