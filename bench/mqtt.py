#!/usr/bin/env python3
"""Compares MQTT with mosquitto: rates, connections, storms, retained messages, offline clients and overload.

    bench/mqtt.py [--rounds 7] [--seconds 10] [--only rates connections storms retained offline overload]
                  [--overload-minutes 1] [--server BINARY --bench BINARY] [--keep RESULTS] [--print]

Parts that are not selected keep the results of an earlier run of the same commit on the same day, or those in the
file given with --keep.

Both servers run on loopback and are measured alternately. `robust-bench` generates the load, except for the
workloads that it does not support, which this program sends as prebuilt packets. The program writes the section
"MQTT compared with mosquitto" of docs/benchmarks.md and bench/results/<date>-<commit>-mqtt.json.
"""

import argparse
import contextlib
import datetime
import json
import pathlib
import shutil
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
import types

import compare
from compare import log_progress
from environment import ROOT, commit, machine
from section import put_section, results_path, save_results

sys.path.insert(0, str(ROOT / "tests/interop"))
from harness.api import Api  # noqa: E402
from harness.mqtt_packets import packet, split, text  # noqa: E402


SECTION = "MQTT compared with mosquitto"

ABOUT = """\
Written by `bench/mqtt.py`. Payloads are 64 bytes. Both servers run on loopback and are measured alternately. Values
are the median of all rounds (lowest to highest). Ratios are computed per round, and rate ratios use messages per CPU
second of the server. mosquitto runs without persistence. *async* means `default_stream.durability = "async"`, which
acknowledges a message after the write, without waiting for fsync. The TLS case opens only 5,000 idle connections to
mosquitto."""

ASYNC = {"ROBUST_SERVER_DEFAULT_STREAM_DURABILITY": "async"}

# Each case is (name, title, robust-bench arguments, robust-server settings, minimum ratio to mosquitto).
RATES = [
    ("fan-out", "QoS 0, 1 to 1,000", "fan-out --subscribers 1000 --window 20", {}, 3),
    ("fan-in", "QoS 0, 1,000 to 1", "fan-in --publishers 1000 --window 10", {}, 2),
    ("pairs", "QoS 0, 500 pairs", "pairs --publishers 500 --window 10", {}, 2),
    ("fan-in-1-async", "QoS 1, 1,000 to 1, async", "fan-in --publishers 1000 --window 1 --qos 1", ASYNC, 1.5),
    ("pairs-1-async", "QoS 1, 500 pairs, async", "pairs --publishers 500 --window 10 --qos 1", ASYNC, 1.5),
    ("fan-in-1", "QoS 1, 1,000 to 1", "fan-in --publishers 1000 --window 1 --qos 1", {}, 1),
    ("pairs-1", "QoS 1, 500 pairs", "pairs --publishers 500 --window 10 --qos 1", {}, 1),
]
LATENCY = ("latency", "QoS 0, 10 pairs at 10,000/s", "pairs --publishers 10 --rate 10000", {}, None)

# The title and the maximum bytes per connection for each kind of idle connection.
IDLE = {
    "plain": ("bytes", 1_000),
    "tls": ("bytes, TLS", 12_000),
    "user": ("bytes, authenticated", compare.CONNECTION_MAX),
}
# More connections give the same result, but each mosquitto round then takes minutes.
MOSQUITTO_TLS = 5_000
GRANTS = ["allow publish,consume subject bench/**", "allow publish,consume subject devices/${client}/**"]
# robust-bench opens this many connections before it starts to measure.
BASE = 1_000
STORM = 10_000
STALLED = 20
FILTERS = 1_000_000
GROWTH_MAX = 3
# The number of matches to run under Callgrind, and the number to time without it.
COUNTED, TIMED = 100_000, 10_000_000
RETAINED = 1_000_000
FIRST_MAX_MS = 5
RESTART_MAX_MS = 2_000
OFFLINE = 1_000_000
BROADCAST_BYTES = 10_000


# Packets.

PING = packet(0xC0, b"")


def connect(name, clean=True):
    return packet(0x10, text("MQTT") + (b"\x04\2" if clean else b"\x04\0") + b"\0\0" + text(name))


def publish(topic, payload, retain=False):
    return packet(0x31 if retain else 0x30, text(topic) + payload)


def subscribe(filters):
    return packet(0x82, b"\0\1" + b"".join(text(one) + b"\0" for one in filters))


class Client:
    """A minimal connected MQTT 3.1.1 client."""

    def __init__(self, port, name, clean=True):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.buffer = bytearray()
        self.socket.sendall(connect(name, clean))
        answer = self.packet()
        # The Session Present flag must be set for a persistent session, and only then.
        if answer != (0x20, b"\0\0" if clean else b"\1\0"):
            raise RuntimeError(f"unexpected CONNACK for client {name}: {answer}")

    def packet(self):
        """Returns the first byte and the body of the next packet."""
        while (found := split(self.buffer)) is None:
            part = self.socket.recv(1 << 20)
            if not part:
                raise RuntimeError("the server closed the connection")
            self.buffer += part
        return found

    def flush(self):
        """Waits until the server has processed all packets sent so far."""
        self.socket.sendall(PING)
        while self.packet()[0] != 0xD0:
            pass

    def close(self):
        self.socket.close()


# Measurement.


@contextlib.contextmanager
def start_both(options, scratch, ours=None, theirs=()):
    """Starts a new robust-server and a new mosquitto, and stops them afterwards."""
    directory = pathlib.Path(tempfile.mkdtemp(prefix="mqtt-", dir=scratch))
    with contextlib.ExitStack() as stack:
        servers = []
        for start in (
            lambda: compare.start_robust(options.server, "mqtt", directory, ours),
            lambda: compare.start_mosquitto(directory, theirs),
        ):
            servers.append(start())
            stack.callback(servers[-1].stop)
        yield servers


def alternate(options, servers, measure):
    """Returns the results of all rounds by server name. The order of the servers is reversed in every other round."""
    found = {server.name: [] for server in servers}
    for number in range(options.rounds):
        for server in servers if number % 2 == 0 else servers[::-1]:
            found[server.name].append(measure(server))
    return found


def rates(options, scratch):
    """Measures throughput in closed loops at saturation, and latency in an open loop."""
    cases = []
    for name, title, arguments, settings, minimum in [*RATES, LATENCY]:
        with start_both(options, scratch, settings) as servers:

            def measure(server, name=name, arguments=arguments):
                result = compare.bench(options.bench, "mqtt", arguments, server, options)
                log_progress(f"  {name} {server.name}: {compare.brief(result)}")
                return result

            runs = alternate(options, servers, measure)
        cases.append({"name": name, "title": title, "arguments": arguments, "least": minimum, "runs": runs})
    return cases


def connections(options, scratch):
    """Measures the memory of idle connections with one subscription each: plain, over TLS and authenticated."""
    found = {}
    for kind, start in (("plain", with_anonymous), ("tls", with_tls), ("user", with_user)):
        runs = found[kind] = {"robust-server": [], "mosquitto": []}
        for _ in range(options.rounds):
            # Start new servers, because reused memory would not show in the RSS.
            with start(options, pathlib.Path(tempfile.mkdtemp(prefix="idle-", dir=scratch))) as (servers, more):
                # Wait until the server has released its startup memory and its periodic tasks have paged their code
                # back in (ADR 7). Neither change is caused by connections.
                time.sleep(12)
                for server in servers:
                    count = MOSQUITTO_TLS if (kind, server.name) == ("tls", "mosquitto") else options.connections
                    # The listen backlog of mosquitto is 100, and it resets some of the connections beyond that.
                    arguments = f"connections --connections {count} --connecting 64 {more}"
                    result = compare.bench(options.bench, "mqtt", arguments, server, options)
                    each = result.get("connections", {}).get("bytes_per_connection")
                    log_progress(f"  {kind} {server.name}: {each or result.get('error')} bytes per connection")
                    runs[server.name].append(result)
    return found


@contextlib.contextmanager
def with_anonymous(options, directory):
    """Yields both servers with anonymous access, and the additional robust-bench arguments."""
    with start_both(options, directory) as servers:
        yield servers, ""


@contextlib.contextmanager
def with_tls(options, directory):
    """Like `with_anonymous`, but over TLS."""
    compare.run(options.server.with_name("robust-ctl"), "cert", "dev", "--out", directory, stdout=subprocess.DEVNULL)
    ca, certificate, key = (str(directory / name) for name in ("ca.pem", "server.pem", "server.key"))
    (port,) = compare.free_ports(1)
    ours = {
        "ROBUST_SERVER_MQTT_TLS_LISTEN": f"127.0.0.1:{port}",
        "ROBUST_SERVER_TLS_CERTIFICATES": certificate,
        "ROBUST_SERVER_TLS_KEYS": key,
    }
    with start_both(options, directory, ours, [f"certfile {certificate}", f"keyfile {key}"]) as servers:
        servers[0].port = port
        yield servers, f"--tls-ca {ca}"


@contextlib.contextmanager
def with_user(options, directory):
    """Like `with_anonymous`, but with password authentication. In robust-server the user has narrow permissions."""
    compare.run(options.server, "init", "--data-dir", directory / "data", stdout=subprocess.DEVNULL)
    secret = directory / "data" / "initial-admin"
    password = secret.read_text().strip()
    (directory / "passwords").write_text(f"ada:{password}\n")
    compare.run(compare.require_program("mosquitto_passwd", "mosquitto"), "-U", directory / "passwords")
    ours = {"ROBUST_SERVER_DATA_DIR": str(directory / "data"), "ROBUST_SERVER_SECURITY_ANONYMOUS": "never"}
    with start_both(options, directory, ours, [f"password_file {directory}/passwords"]) as servers:
        admin = Api(types.SimpleNamespace(ports={"http": servers[0].admin}), "admin", password)
        for path, body in (("users/ada", {"grants": GRANTS}), ("users/ada/password", {"password": password})):
            status, answer = admin.request("PUT", path, body)
            if status >= 300:
                raise RuntimeError(f"{path}: {answer}")
        yield servers, f"--user ada --password-file {secret}"


def storms(options, scratch):
    """Measures a connect storm and a subscription storm."""
    arguments = f"connections --connections {BASE + STORM} --connecting {STORM}"
    with start_both(options, scratch) as servers:

        def connect(server):
            result = compare.bench(options.bench, "mqtt", arguments, server, options)
            rate = result.get("connections", {}).get("connects_per_second")
            log_progress(f"  connect storm {server.name}: {rate or result.get('error')} per second")
            return result

        found = {"connect": alternate(options, servers, connect)}
    with start_both(options, scratch) as servers:
        found["filters"] = {server.name: subscribe_all(server) for server in servers}
    found["growth"] = growth()
    return found


def subscribe_all(server):
    """Subscribes 100 clients to a million filters in total. One filter in ten has a wildcard."""
    before, began = server.rss(), time.monotonic()
    clients = [Client(server.port, f"many-{number}") for number in range(100)]
    share = FILTERS // len(clients)
    for number, client in enumerate(clients):
        names = [f"site/{number}/device/{at}/{'+' if at % 10 == 0 else 'state'}" for at in range(share)]
        for at in range(0, share, 1000):
            client.socket.sendall(subscribe(names[at : at + 1000]))
            if client.packet()[0] != 0x90:
                raise RuntimeError("no SUBACK")
    seconds = time.monotonic() - began
    found = {"seconds": seconds, "bytes_per_filter": (server.rss() - before) / FILTERS}
    for client in clients:
        client.close()
    log_progress(f"  {FILTERS:,} filters {server.name}: {seconds:.1f} s, {found['bytes_per_filter']:.0f} bytes each")
    return found


def growth():
    """Measures the instructions and time of one match among a thousand and among a million filters."""
    compare.require_program("valgrind", "valgrind")
    command = ["cargo", "build", "--release", "--locked", "-p", "model", "--example", "matching"]
    compare.run(*command, cwd=ROOT, stdout=sys.stderr)
    binary = compare.release_directory() / "examples" / "matching"
    found = {}
    for filters in (1_000, FILTERS):
        # A run without matches gives the cost of building the index, which is subtracted.
        def each(measure, matches, filters=filters):
            return (measure(binary, filters, matches) - measure(binary, filters, 0)) / matches

        found[filters] = {"instructions": each(instructions_of, COUNTED), "ns": each(nanoseconds_of, TIMED)}
        log_progress(f"  a match among {filters:,} filters: {found[filters]}")
    return found


def instructions_of(*command):
    """Returns the number of instructions that a command executes under Callgrind."""
    done = compare.run(
        "valgrind", "--tool=callgrind", "--callgrind-out-file=/dev/null", *command, capture_output=True, text=True
    )
    return collected(done.stderr)


def nanoseconds_of(*command):
    """Returns the run time of a command in nanoseconds."""
    began = time.monotonic_ns()
    compare.run(*command)
    return time.monotonic_ns() - began


def collected(report):
    """Extracts the instruction count from Callgrind's output."""
    for line in report.splitlines():
        if "Collected" in line:
            return int(line.rsplit(":", 1)[1])
    raise RuntimeError(f"callgrind counted nothing:\n{report}")


def retained(options, scratch):
    """Measures writing a million retained messages, wildcard subscriptions to them, and a restart."""
    found = {}
    directory = pathlib.Path(tempfile.mkdtemp(prefix="retained-", dir=scratch))
    persistence = ["persistence true", f"persistence_location {directory}/", "autosave_interval 0"]
    with start_both(options, scratch, theirs=persistence) as servers:
        for server in servers:
            before, began = server.rss(), time.monotonic()
            client = Client(server.port, "writer")
            payload = b"x" * 64
            for group in range(RETAINED // 1000):
                batch = (publish(f"retained/{group}/{at}", payload, retain=True) for at in range(1000))
                client.socket.sendall(b"".join(batch))
            client.flush()
            seconds = time.monotonic() - began
            one = found[server.name] = {
                "seconds": seconds,
                "bytes_each": (server.rss() - before) / RETAINED,
                "first_ms": [],
                "all_ms": [],
            }
            client.close()
            for number in range(20):
                first, last = time_retained_delivery(server, f"retained/{number * 37}/+")
                one["first_ms"].append(first)
                one["all_ms"].append(last)
            log_progress(
                f"  retained {server.name}: written in {seconds:.1f} s, first of a thousand after "
                f"{statistics.median(one['first_ms']):.2f} ms"
            )
    for server in servers:
        found[server.name]["restart_ms"] = statistics.median(restart(server) for _ in range(3))
        log_progress(f"  restart {server.name}: {found[server.name]['restart_ms']:,.0f} ms")
    return found


def time_retained_delivery(server, pattern):
    """Subscribes and returns the milliseconds until the first and the thousandth retained message."""
    client = Client(server.port, "reader")
    began = time.monotonic()
    client.socket.sendall(subscribe([pattern]))
    times = []
    while len(times) < 1000:
        if client.packet()[0] & 0xF0 == 0x30:
            times.append((time.monotonic() - began) * 1000)
    client.close()
    return times[0], times[-1]


def restart(server):
    """Restarts the server and returns the milliseconds from process start to the first retained message."""
    server.stop()
    began = time.monotonic()
    server.start()
    client = Client(server.port, "again")
    client.socket.sendall(subscribe(["retained/999/999"]))
    while client.packet()[0] & 0xF0 != 0x30:
        pass
    return (time.monotonic() - began) * 1000


def offline(options, scratch):
    """Publishes one message to a million offline subscribers.

    Only robust-server is measured, because mosquitto takes hours to create that many sessions.
    """
    with start_both(options, scratch) as (server, _):
        before, began = server.rss(), time.monotonic()
        for first in range(0, OFFLINE, 500):
            create_sessions(server.port, range(first, first + 500))
        found = {"seconds": time.monotonic() - began}
        found["bytes_each"] = (server.rss() - before) / OFFLINE
        writer, before, began = Client(server.port, "writer"), server.rss(), time.monotonic()
        body = text("broadcast") + b"\0\1" + b"x" * BROADCAST_BYTES
        writer.socket.sendall(packet(0x32, body))
        if writer.packet()[0] != 0x40:
            raise RuntimeError("no PUBACK")
        found["publish_ms"] = (time.monotonic() - began) * 1000
        found["next_connect_ms"] = (wait_for_connect(server.port) - began) * 1000
        found["message_bytes"] = server.rss() - before
        found["reached"] = sum(receives_broadcast(server.port, number) for number in range(0, OFFLINE, OFFLINE // 100))
    log_progress(f"  offline: {found}")
    return found


def create_sessions(port, numbers):
    """Creates a persistent session with a subscription for each number, and disconnects."""
    subscription = packet(0x82, b"\0\1" + text("broadcast") + b"\1")
    requests = [connect(f"offline-{number}", clean=False) + subscription for number in numbers]
    sockets = [socket.create_connection(("127.0.0.1", port), timeout=60) for _ in requests]
    for one, request in zip(sockets, requests):
        one.sendall(request)
    for one in sockets:
        received = 0
        while received < 4 + 5:
            part = one.recv(64)
            if not part:
                raise RuntimeError("the server closed the connection")
            received += len(part)
        # Close with a reset, so that the port does not stay in TIME_WAIT.
        one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        one.close()


def wait_for_connect(port):
    """Returns the time at which a new client connects successfully. An overloaded server rejects clients briefly."""
    while True:
        try:
            Client(port, "next").close()
            return time.monotonic()
        except (RuntimeError, OSError):
            time.sleep(0.05)


def receives_broadcast(port, number):
    """Reconnects a client and returns whether it receives the broadcast message."""
    client = Client(port, f"offline-{number}", clean=False)
    first, body = client.packet()
    client.close()
    return first & 0xF0 == 0x30 and body.endswith(b"x" * BROADCAST_BYTES)


class Probe(threading.Thread):
    """A well-behaved client that sends itself up to 100 messages per second and records their latency."""

    def __init__(self, port):
        super().__init__(daemon=True)
        self.client = Client(port, "probe")
        self.client.socket.sendall(subscribe(["probe"]))
        self.client.packet()
        self.samples, self.ended = [], False

    def run(self):
        while not self.ended:
            began = time.monotonic()
            self.client.socket.sendall(publish("probe", b"x" * 64))
            self.client.packet()
            self.samples.append((began, (time.monotonic() - began) * 1000))
            time.sleep(0.01)

    def p99_between(self, since, until=float("inf")):
        """Returns the p99 latency within a time range, in milliseconds."""
        taken = sorted(ms for began, ms in self.samples if since <= began < until)
        return taken[len(taken) * 99 // 100] if taken else float("inf")


class StalledSubscriber:
    """A subscriber to the whole load that never reads, and reconnects when the server disconnects it."""

    def __init__(self, port, name):
        self.port, self.name, self.client, self.cuts = port, name, None, 0

    def keep_connected(self):
        """Connects if necessary and returns whether the client is connected. An overloaded server may reject it."""
        try:
            if self.client is None:
                self.client = Client(self.port, self.name)
                self.client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                self.client.socket.sendall(subscribe(["bench/#"]))
            # A client that never reads can detect a closed connection only by writing.
            self.client.socket.sendall(PING)
        except (RuntimeError, OSError):
            self.cuts += self.client is not None
            self.close()
        return self.client is not None

    def close(self):
        if self.client is not None:
            self.client.close()
        self.client = None


def overload(options, scratch):
    """Measures memory and the latency of another client at twice the server's capacity, with stalled subscribers."""
    seconds = options.overload_minutes * 60
    with start_both(options, scratch) as (server, _):
        workload = "pairs --publishers 50"
        saturated = compare.bench(options.bench, "mqtt", f"{workload} --window 50", server, options)
        rate = saturated["traffic"]["published_per_second"]
        probe = Probe(server.port)
        probe.start()
        time.sleep(5)
        baseline = probe.p99_between(0)
        stalled = [StalledSubscriber(server.port, f"stalled-{number}") for number in range(STALLED)]
        began = time.monotonic()
        command = [
            options.bench,
            *workload.split(),
            "--rate",
            2 * rate,
            "--duration",
            seconds,
            "--address",
            f"127.0.0.1:{server.port}",
            "--server-pid",
            server.pid,
            "--json",
        ]
        load = subprocess.Popen(
            [str(part) for part in command], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        memory, present = [], []
        while load.poll() is None:
            present.append(sum(client.keep_connected() for client in stalled))
            memory.append(server.rss())
            time.sleep(0.5)
        ended = time.monotonic()
        if load.returncode != 0:
            sys.exit(f"the load generator exited with {load.returncode}")
        time.sleep(10)
        second = [probe.p99_between(ended + at, ended + at + 1) for at in range(10)]
        probe.ended = True
        for client in stalled:
            client.close()
    recovered = [at for at, ms in enumerate(second) if ms <= max(2 * baseline, 1)]
    half = len(memory) // 2
    found = {
        "seconds": seconds,
        "rate": rate,
        "load": json.load(load.stdout),
        "usual_ms": baseline,
        "during_ms": probe.p99_between(began, ended),
        "after_ms": second,
        "recovered_s": recovered[0] + 1 if recovered else None,
        "first_half_bytes": max(memory[:half]),
        "second_half_bytes": max(memory[half:]),
        "stalled": statistics.mean(present),
        "cuts": sum(client.cuts for client in stalled),
        "bytes_by_minute": [max(memory[at : at + 120]) for at in range(0, len(memory), 120)],
    }
    log_progress(f"  overload: {found}")
    return found


# Reporting.


def both_cells(runs, pick, form="{:,.0f}"):
    """Formats the results of both servers as two table cells."""
    return " | ".join(compare.spread(compare.values(runs[name], pick), form) for name in runs)


def report(found):
    """Returns the text of the section."""
    others = [f"{part} {commit}" for part, commit in found["commits"].items() if commit != found["commit"]]
    commits = f"{found['commit']} ({', '.join(others)})" if others else found["commit"]
    lines = [
        ABOUT,
        "",
        f"- {found['date']}, commit {commits}, {found['rounds']} rounds of {found['seconds']:g} s",
        f"- {found['mosquitto']}",
    ]
    verdicts = []

    def add_verdict(reached, description):
        verdicts.append(f"- {compare.verdict(reached, description)}")

    if "rates" in found:
        lines += ["", "| case | robust-server /s | mosquitto /s | ratio per CPU second |", "|---|---|---|---|"]
        for case in found["rates"]:
            ours, theirs = case["runs"].values()
            ratios = compare.ratios(ours, theirs, compare.per_cpu)
            lines.append(
                f"| {case['title']} | {both_cells(case['runs'], compare.rate)} | {compare.spread(ratios, '{:.2f}')} |"
            )
            if case["least"]:
                median = statistics.median(ratios) if ratios else 0
                add_verdict(
                    median >= case["least"], f"{case['title']}: {median:.2f} times mosquitto (at least {case['least']})"
                )
            else:
                for key, maximum in (("p50_us", 1), ("p999_us", 1.5)):
                    pick = compare.latency(key)
                    median = statistics.median(compare.ratios(ours, theirs, pick) or [float("inf")])
                    lines.append(
                        f"| {case['title']}, {key.replace('_us', '')} in µs | {both_cells(case['runs'], pick)} | |"
                    )
                    add_verdict(
                        median <= maximum,
                        f"{case['title']}, {key.replace('_us', '')}: {median:.2f} times mosquitto's (at most {maximum})",
                    )

    def each(run):
        return run["connections"]["bytes_per_connection"]

    if "connections" in found:
        lines += ["", "| idle connection with one subscription | robust-server | mosquitto |", "|---|---|---|"]
        for kind, runs in found["connections"].items():
            title, maximum = IDLE[kind]
            lines.append(f"| {title} | {both_cells(runs, each)} |")
            sizes = compare.values(runs["robust-server"], each)
            median = statistics.median(sizes or [float("inf")])
            count = min(compare.values(runs["robust-server"], lambda one: one["connections"]["full"]), default=0)
            add_verdict(
                median <= maximum,
                f"idle connection, {title}: {median:,.0f} in {len(sizes)} rounds with {count:,} (at most {maximum:,})",
            )
    if "storms" in found:
        storms, speed = found["storms"], lambda one: one["connections"]["connects_per_second"]
        lines += [
            "",
            "| storm | robust-server | mosquitto |",
            "|---|---|---|",
            f"| {STORM:,} clients at once, connects/s | {both_cells(storms['connect'], speed)} |",
        ]
        for key, title, form in (("seconds", "seconds", "{:.1f}"), ("bytes_per_filter", "bytes each", "{:,.0f}")):
            cells = " | ".join(form.format(one[key]) for one in storms["filters"].values())
            lines.append(f"| {FILTERS:,} filters, {title} | {cells} |")
        ratio = statistics.median(compare.ratios(*storms["connect"].values(), speed) or [0])
        failed = sum("error" in one for one in storms["connect"]["robust-server"])
        add_verdict(
            ratio >= 1 and not failed,
            f"{STORM:,} connects at once, with {BASE:,} clients already connected: {ratio:.2f} times mosquitto's rate (at least 1),"
            f" {failed} rounds with failed connects",
        )
        few, many = storms["growth"].values()
        times = many["instructions"] / few["instructions"]
        add_verdict(
            times <= GROWTH_MAX,
            f"{few['instructions']:,.0f} instructions ({few['ns']:,.0f} ns) for a match among 1,000 filters,"
            f" {many['instructions']:,.0f} ({many['ns']:,.0f} ns) among {FILTERS:,}:"
            f" {times:.2f} times the instructions (at most {GROWTH_MAX})",
        )
    if "retained" in found:
        by_server = found["retained"]
        lines += ["", f"| {RETAINED:,} retained messages | robust-server | mosquitto |", "|---|---|---|"]
        for title, pick in (
            ("seconds to write them", lambda one: f"{one['seconds']:.1f}"),
            ("bytes of memory each", lambda one: f"{one['bytes_each']:,.0f}"),
            (
                "ms to the first of 1,000 for a wildcard subscription",
                lambda one: compare.spread(one["first_ms"], "{:.2f}"),
            ),
            ("ms to the last", lambda one: compare.spread(one["all_ms"], "{:.2f}")),
            ("ms from start to the first message", lambda one: f"{one['restart_ms']:,.0f}"),
        ):
            lines.append(f"| {title} | {' | '.join(pick(one) for one in by_server.values())} |")
        ours = by_server["robust-server"]
        first = statistics.median(ours["first_ms"])
        add_verdict(first <= FIRST_MAX_MS, f"first retained message after {first:.2f} ms (at most {FIRST_MAX_MS})")
        add_verdict(
            ours["restart_ms"] <= RESTART_MAX_MS,
            f"restart with the retained messages in {ours['restart_ms']:,.0f} ms (at most {RESTART_MAX_MS:,})",
        )
    if "offline" in found:
        sessions = found["offline"]
        lines += ["", f"| {OFFLINE:,} offline clients subscribed to one topic | robust-server |", "|---|---|"]
        for title, key, form in (
            ("seconds to create their sessions", "seconds", "{:.0f}"),
            ("bytes of memory each", "bytes_each", "{:,.0f}"),
            (f"ms until a message of {BROADCAST_BYTES:,} bytes to all is acknowledged", "publish_ms", "{:,.1f}"),
            ("ms until the next client connects", "next_connect_ms", "{:,.1f}"),
            ("bytes of memory used by the message", "message_bytes", "{:,.0f}"),
        ):
            lines.append(f"| {title} | {form.format(sessions[key])} |")
        add_verdict(
            sessions["reached"] == 100,
            f"{sessions['reached']} of 100 sampled clients receive the message when they reconnect",
        )
        add_verdict(
            sessions["message_bytes"] < OFFLINE * BROADCAST_BYTES / 100,
            "the message is stored once, not once per client",
        )
    if "overload" in found:
        one = found["overload"]
        load, traffic = one["load"], one["load"]["traffic"]
        lines += ["", f"| {one['seconds'] / 60:g} minutes of overload, 50 pairs | robust-server |", "|---|---|"]
        for title, cell in (
            ("offered messages/s (twice the measured capacity)", f"{load['rate']:,.0f}"),
            ("accepted messages/s (backpressure delays the rest)", f"{traffic['published_per_second']:,.0f}"),
            (
                "messages that had not arrived when the generator stopped",
                f"{traffic['lost']:,} of {traffic['expected']:,}",
            ),
            (
                "CPU cores used by the server, by the generator",
                f"{load['server']['cpu_seconds'] / load['seconds']:.2f}, {load['bench_cpu_seconds'] / load['seconds']:.2f}",
            ),
            (
                "p99 of another client in each second after the overload, ms",
                " ".join(f"{ms:.1f}" for ms in one["after_ms"]),
            ),
            (
                "peak memory in each minute, MB",
                " ".join(f"{maximum / compare.MEGABYTE:.0f}" for maximum in one["bytes_by_minute"]),
            ),
        ):
            lines.append(f"| {title} | {cell} |")
        growth = one["second_half_bytes"] / one["first_half_bytes"]
        add_verdict(
            growth <= 1.05 and one["stalled"] >= 0.9 * STALLED,
            f"{one['seconds'] / 60:g} minutes at twice {one['rate']:,.0f} messages/s with {STALLED} subscribers"
            f" that never read ({one['stalled']:.1f} connected on average; {one['cuts']} disconnects by the server):"
            f" peak memory of {one['first_half_bytes']:,} bytes in the first half,"
            f" {growth:.2f} times that in the second",
        )
        add_verdict(
            one["recovered_s"] is not None,
            f"p99 of another client: {one['usual_ms']:.1f} ms before, {one['during_ms']:.1f} ms during,"
            f" back to normal {one['recovered_s']} s after the overload (at most 10)",
        )
    return "\n".join([*lines, "", *verdicts])


PARTS = {
    "rates": rates,
    "connections": connections,
    "storms": storms,
    "retained": retained,
    "offline": offline,
    "overload": overload,
}


def parse():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--threads", type=int, default=1, help="threads of the load generator")
    parser.add_argument("--connections", type=int, default=20_000)
    parser.add_argument("--overload-minutes", type=float, default=1)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--server", help="a robust-server binary, instead of building one")
    parser.add_argument("--bench", help="a robust-bench binary, instead of building one")
    parser.add_argument("--keep", help="an earlier results file that supplies the parts that are not measured")
    parser.add_argument("--print", action="store_true", help="print the section, write no files")
    options = parser.parse_args()
    compare.build(options)
    compare.raise_descriptor_limit(options)
    return options


def main():
    options = parse()
    now = datetime.datetime.now(datetime.UTC)
    found = {
        "date": now.strftime("%Y-%m-%d"),
        "commit": commit(),
        "machine": machine(),
        "rounds": options.rounds,
        "seconds": options.seconds,
        "mosquitto": compare.versions(options.server)["mosquitto"],
    }
    results = results_path(found, "mqtt")
    earlier = {}
    if results.exists() or options.keep:
        earlier = json.loads((results if results.exists() else pathlib.Path(options.keep)).read_text())
        earlier.setdefault("commits", {part: earlier["commit"] for part in PARTS if part in earlier})
    found = {"commits": {}, **earlier, **found}
    scratch = pathlib.Path(tempfile.mkdtemp(prefix="robustmq-bench-"))
    try:
        for part in options.only:
            log_progress(f"{part}:")
            found[part] = PARTS[part](options, scratch)
            found["commits"][part] = found["commit"]
            if not options.print:
                put_section(SECTION, report(found))
                log_progress(f"wrote docs/benchmarks.md and {save_results(found, 'mqtt')}")
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    print(report(found))


if __name__ == "__main__":
    main()
