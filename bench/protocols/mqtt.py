#!/usr/bin/env python3
"""Measures MQTT at scale: idle connections, storms, retained messages, offline clients and overload.

    bench/protocols/mqtt.py [--rounds 3] [--only connections storms retained offline overload]
                            [--overload-minutes 1] [--server BINARY] [--print]

Parts that are not selected keep their stored results. `robust-bench` generates the load, except for the workloads that
it does not support, which this program sends as prebuilt packets. The program writes the section "MQTT at scale" of
docs/internals/benchmarks.md and bench/results/<date>-<commit>-mqtt.json.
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

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))
from benchlib.environment import (
    ROOT,
    build,
    commit,
    log_progress,
    machine,
    raise_descriptor_limit,
    release_directory,
    require_program,
    run,
)
from benchlib.figures import MEGABYTE, spread, values, verdict
from benchlib.loads import robust_bench
from benchlib.mqtt_client import PING, Client, connect, publish, subscribe, time_retained_delivery, write_retained
from benchlib.section import COMPONENTS_PAGE, load_results, put_section, save_results
from benchlib.servers import free_ports, start_robust

sys.path.insert(0, str(ROOT / "tests/interop"))
from harness.api import Api
from harness.mqtt_packets import packet, text


SECTION = "MQTT at scale"

ABOUT = """\
Written by `bench/protocols/mqtt.py`. Payloads are 64 bytes. Values are the median of all rounds (lowest to highest).
The figures of commits up to 88b54f1 come from a build with PGO. [Memory per object](#memory-per-object) has newer
figures for retained messages and offline sessions."""

# The title and the maximum bytes per connection for each kind of idle connection.
IDLE = {
    "plain": ("bytes", 1_000),
    "tls": ("bytes, TLS", 12_000),
    "user": ("bytes, authenticated", 3_000),
}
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


# Measurement.


@contextlib.contextmanager
def running(options, scratch, settings=None):
    """Starts a new robust-server and stops it afterwards."""
    server = start_robust(options.server, "mqtt", scratch, settings)
    try:
        yield server
    finally:
        server.stop()


def connections(options, scratch):
    """Measures the memory of idle connections with one subscription each: plain, over TLS and authenticated."""
    found = {}
    for kind, start in (("plain", with_anonymous), ("tls", with_tls), ("user", with_user)):
        runs = found[kind] = []
        for _ in range(options.rounds):
            # Start a new server, because reused memory would not show in the RSS.
            with start(options, pathlib.Path(tempfile.mkdtemp(prefix="idle-", dir=scratch))) as (server, more):
                # Wait until the server has released its startup memory and its periodic tasks have paged their code
                # back in (ADR 7). Neither change is caused by connections.
                time.sleep(12)
                arguments = f"connections --connections {options.connections} --connecting 64 {more}"
                result = robust_bench(options.bench, "mqtt", arguments, server, options)
                each = result.get("connections", {}).get("bytes_per_connection")
                log_progress(f"  {kind}: {each or result.get('error')} bytes per connection")
                runs.append(result)
    return found


@contextlib.contextmanager
def with_anonymous(options, directory):
    """Yields a server with anonymous access, and the additional robust-bench arguments."""
    with running(options, directory) as server:
        yield server, ""


@contextlib.contextmanager
def with_tls(options, directory):
    """Like `with_anonymous`, but over TLS."""
    run(options.server.with_name("robust-ctl"), "cert", "dev", "--out", directory, stdout=subprocess.DEVNULL)
    ca, certificate, key = (str(directory / name) for name in ("ca.pem", "server.pem", "server.key"))
    (port,) = free_ports(1)
    settings = {
        "ROBUST_SERVER_MQTT_TLS_LISTEN": f"127.0.0.1:{port}",
        "ROBUST_SERVER_TLS_CERTIFICATES": certificate,
        "ROBUST_SERVER_TLS_KEYS": key,
    }
    with running(options, directory, settings) as server:
        server.port = port
        yield server, f"--tls-ca {ca}"


@contextlib.contextmanager
def with_user(options, directory):
    """Like `with_anonymous`, but with password authentication and narrow permissions."""
    run(options.server, "init", "--data-dir", directory / "data", stdout=subprocess.DEVNULL)
    secret = directory / "data" / "initial-admin"
    password = secret.read_text().strip()
    settings = {"ROBUST_SERVER_DATA_DIR": str(directory / "data"), "ROBUST_SERVER_SECURITY_ANONYMOUS": "never"}
    with running(options, directory, settings) as server:
        admin = Api(types.SimpleNamespace(ports={"http": server.admin}), "admin", password)
        for path, body in (("users/ada", {"grants": GRANTS}), ("users/ada/password", {"password": password})):
            status, answer = admin.request("PUT", path, body)
            if status >= 300:
                raise RuntimeError(f"{path}: {answer}")
        yield server, f"--user ada --password-file {secret}"


def storms(options, scratch):
    """Measures a connect storm and a subscription storm."""
    arguments = f"connections --connections {BASE + STORM} --connecting {STORM}"
    with running(options, scratch) as server:
        runs = [robust_bench(options.bench, "mqtt", arguments, server, options) for _ in range(options.rounds)]
    with running(options, scratch) as server:
        filters = subscribe_all(server)
    return {"connect": runs, "filters": filters, "growth": growth()}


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
    log_progress(f"  {FILTERS:,} filters: {seconds:.1f} s, {found['bytes_per_filter']:.0f} bytes each")
    return found


def growth():
    """Measures the instructions and time of one match among a thousand and among a million filters."""
    require_program("valgrind", "valgrind")
    command = ["cargo", "build", "--release", "--locked", "-p", "model", "--example", "matching"]
    run(*command, cwd=ROOT, stdout=sys.stderr)
    binary = release_directory() / "examples" / "matching"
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
    done = run(
        "valgrind", "--tool=callgrind", "--callgrind-out-file=/dev/null", *command, capture_output=True, text=True
    )
    return collected(done.stderr)


def nanoseconds_of(*command):
    """Returns the run time of a command in nanoseconds."""
    began = time.monotonic_ns()
    run(*command)
    return time.monotonic_ns() - began


def collected(report):
    """Extracts the instruction count from Callgrind's output."""
    for line in report.splitlines():
        if "Collected" in line:
            return int(line.rsplit(":", 1)[1])
    raise RuntimeError(f"callgrind counted nothing:\n{report}")


def retained(options, scratch):
    """Measures writing a million retained messages, wildcard subscriptions to them, and a restart."""
    with running(options, scratch) as server:
        before, began = server.rss(), time.monotonic()
        write_retained(server, RETAINED)
        found = {"seconds": time.monotonic() - began, "bytes_each": (server.rss() - before) / RETAINED}
        times = [time_retained_delivery(server, f"retained/{number * 37}/+") for number in range(20)]
        found["first_ms"], found["all_ms"] = zip(*times)
        found["restart_ms"] = statistics.median(restart(server) for _ in range(3))
    log_progress(f"  retained: written in {found['seconds']:.1f} s, restart in {found['restart_ms']:,.0f} ms")
    return found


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
    """Publishes one message to a million offline subscribers."""
    with running(options, scratch) as server:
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
        except RuntimeError, OSError:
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
        except RuntimeError, OSError:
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
    with running(options, scratch) as server:
        workload = "pairs --publishers 50"
        saturated = robust_bench(options.bench, "mqtt", f"{workload} --window 50", server, options)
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


def report(found):
    """Returns the text of the section."""
    lines = [ABOUT, ""]
    lines += [f"- {part}: commit {found['commits'][part]}" for part in PARTS if part in found]
    verdicts = []

    def add_verdict(reached, description):
        verdicts.append(f"- {verdict(reached, description)}")

    def each(run):
        return run["connections"]["bytes_per_connection"]

    if "connections" in found:
        lines += ["", "| idle connection with one subscription | robust-server |", "|---|---|"]
        for kind, runs in found["connections"].items():
            title, maximum = IDLE[kind]
            sizes = values(runs, each)
            lines.append(f"| {title} | {spread(sizes)} |")
            median = statistics.median(sizes or [float("inf")])
            count = min(values(runs, lambda one: one["connections"]["full"]), default=0)
            add_verdict(
                median <= maximum,
                f"idle connection, {title}: {median:,.0f} in {len(sizes)} rounds with {count:,} (at most {maximum:,})",
            )
    if "storms" in found:
        storms = found["storms"]
        speeds = values(storms["connect"], lambda one: one["connections"]["connects_per_second"])
        lines += [
            "",
            "| storm | robust-server |",
            "|---|---|",
            f"| {STORM:,} clients at once, connects/s | {spread(speeds)} |",
            f"| {FILTERS:,} filters, seconds | {storms['filters']['seconds']:.1f} |",
            f"| {FILTERS:,} filters, bytes each | {storms['filters']['bytes_per_filter']:,.0f} |",
        ]
        failed = len(storms["connect"]) - len(speeds)
        add_verdict(
            not failed,
            f"{STORM:,} connects at once, with {BASE:,} clients already connected: {failed} rounds with failed connects",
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
        ours = found["retained"]
        lines += [
            "",
            f"| {RETAINED:,} retained messages | robust-server |",
            "|---|---|",
            f"| seconds to write them | {ours['seconds']:.1f} |",
            f"| bytes of memory each | {ours['bytes_each']:,.0f} |",
            f"| ms to the first of 1,000 for a wildcard subscription | {spread(ours['first_ms'], '{:.2f}')} |",
            f"| ms to the last | {spread(ours['all_ms'], '{:.2f}')} |",
            f"| ms from start to the first message | {ours['restart_ms']:,.0f} |",
        ]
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
                " ".join(f"{maximum / MEGABYTE:.0f}" for maximum in one["bytes_by_minute"]),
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
    "connections": connections,
    "storms": storms,
    "retained": retained,
    "offline": offline,
    "overload": overload,
}


def parse():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--threads", type=int, default=1, help="threads of the load generator")
    parser.add_argument("--connections", type=int, default=20_000)
    parser.add_argument("--overload-minutes", type=float, default=1)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--server", help="a robust-server binary, instead of building one")
    parser.add_argument("--bench", help="a robust-bench binary, instead of building one")
    parser.add_argument("--print", action="store_true", help="print the section, write no files")
    options = parser.parse_args()
    build(options)
    options.connections = raise_descriptor_limit(options.connections)
    return options


def main():
    options = parse()
    now = datetime.datetime.now(datetime.UTC)
    found = {
        "date": now.strftime("%Y-%m-%d"),
        "commit": commit(),
        "machine": machine(),
    }
    earlier = {} if options.print else load_results("mqtt") or {}
    found = {"commits": {}, **earlier, **found}
    scratch = pathlib.Path(tempfile.mkdtemp(prefix="robustmq-bench-"))
    try:
        for part in options.only:
            log_progress(f"{part}:")
            found[part] = PARTS[part](options, scratch)
            found["commits"][part] = found["commit"]
            if not options.print:
                put_section(SECTION, report(found), COMPONENTS_PAGE)
                log_progress(f"wrote docs/internals/benchmarks.md and {save_results(found, 'mqtt')}")
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    print(report(found))


if __name__ == "__main__":
    main()
