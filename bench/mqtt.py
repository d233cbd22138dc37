#!/usr/bin/env python3
"""Measures MQTT beside mosquitto: rates, connections, storms, retained messages, absent clients, overload.

    bench/mqtt [--rounds 7] [--seconds 10] [--only rates connections storms retained absent overload]
               [--overload-minutes 1] [--server BINARY --bench BINARY] [--print]

Parts that are not asked for stay as the last run of the same commit found them.

Both servers run on loopback and are measured in turn. Writes the section "MQTT beside mosquitto" of
docs/benchmarks.md and bench/results/<date>-<commit>-mqtt.json. `robust-bench` makes the load; what it
has no shape for is sent from here, as packets made in advance.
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

sys.dont_write_bytecode = True
from section import ROOT, load, put_section

sys.path.insert(0, str(ROOT / "tests/interop"))
from harness.api import Api  # noqa: E402
from harness.mqtt_packets import packet, split, text  # noqa: E402

compare = load("compare")
say = compare.say

SECTION = "MQTT beside mosquitto"

ABOUT = """\
Written by `bench/mqtt`. Payload 64 bytes; both servers on loopback, measured in turn; the median of
all rounds (lowest to highest); ratios are taken round by round, for rates per CPU second of the
server. mosquitto runs without persistence. *async* is `default_stream.durability = "async"`:
acknowledged once written, not once on disk. Over TLS mosquitto gets 5,000 idle connections only."""

ASYNC = {"ROBUST_SERVER_DEFAULT_STREAM_DURABILITY": "async"}

# Name, title, arguments of robust-bench, our settings, and at least how many times mosquitto.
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

# Kinds of idle connections: title, and most bytes of one.
IDLE = {"plain": ("bytes", 1_000), "tls": ("bytes, TLS", 12_000), "user": ("bytes, logged in", compare.CONNECTION_MAX)}
# With more, each of its rounds takes minutes and finds the same.
MOSQUITTO_TLS = 5_000
GRANTS = ["allow publish,consume subject bench/**", "allow publish,consume subject devices/${client}/**"]
# robust-bench has so many clients connected before it measures.
BASE = 1_000
STORM = 10_000
STALLED = 20
FILTERS = 1_000_000
GROWTH_MAX = 3
# So many matches are counted under callgrind, and so many timed without it.
COUNTED, TIMED = 100_000, 10_000_000
RETAINED = 1_000_000
FIRST_MAX_MS = 5
RESTART_MAX_MS = 2_000
ABSENT = 1_000_000
BROADCAST_BYTES = 10_000


# Packets. ---------------------------------------------------------------------------------------

PING = packet(0xC0, b"")


def connect(name, clean=True):
    return packet(0x10, text("MQTT") + (b"\x04\2" if clean else b"\x04\0") + b"\0\0" + text(name))


def publish(topic, payload, retain=False):
    return packet(0x31 if retain else 0x30, text(topic) + payload)


def subscribe(filters):
    return packet(0x82, b"\0\1" + b"".join(text(one) + b"\0" for one in filters))


class Client:
    """A socket that has been let in."""

    def __init__(self, port, name, clean=True):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.kept = bytearray()
        self.socket.sendall(connect(name, clean))
        answer = self.packet()
        # Only a session that lasts may be there already.
        if answer != (0x20, b"\0\0" if clean else b"\1\0"):
            raise RuntimeError(f"{name} was not let in: {answer}")

    def packet(self):
        """The next packet: its first byte and its body."""
        while (found := split(self.kept)) is None:
            part = self.socket.recv(1 << 20)
            if not part:
                raise RuntimeError("the server closed the connection")
            self.kept += part
        return found

    def is_through(self):
        """Waits until the server has taken in all that was sent."""
        self.socket.sendall(PING)
        while self.packet()[0] != 0xD0:
            pass

    def close(self):
        self.socket.close()


# Measuring. -------------------------------------------------------------------------------------

@contextlib.contextmanager
def both(options, scratch, ours=None, theirs=()):
    """Our server and mosquitto, started afresh."""
    folder = pathlib.Path(tempfile.mkdtemp(prefix="mqtt-", dir=scratch))
    with contextlib.ExitStack() as stack:
        servers = []
        for start in (lambda: compare.start_robust(options.server, "mqtt", folder, ours),
                      lambda: compare.start_mosquitto(folder, theirs)):
            servers.append(start())
            stack.callback(servers[-1].stop)
        yield servers


def alternate(options, servers, measure):
    """The results of all rounds by server; the other one begins in each round."""
    found = {server.name: [] for server in servers}
    for number in range(options.rounds):
        for server in servers if number % 2 == 0 else servers[::-1]:
            found[server.name].append(measure(server))
    return found


def rates(options, scratch):
    """Closed loops at saturation, and the latency of an open one."""
    cases = []
    for name, title, arguments, settings, least in [*RATES, LATENCY]:
        with both(options, scratch, settings) as servers:
            def measure(server):
                result = compare.bench(options.bench, "mqtt", arguments, server, options)
                say(f"  {name} {server.name}: {compare.brief(result)}")
                return result
            runs = alternate(options, servers, measure)
        cases.append({"name": name, "title": title, "arguments": arguments, "least": least, "runs": runs})
    return cases


def connections(options, scratch):
    """Memory of idle connections with one subscription each: in clear, over TLS, and logged in."""
    found = {}
    for kind, start in (("plain", for_everyone), ("tls", with_tls), ("user", for_a_user)):
        runs = found[kind] = {"robust-server": [], "mosquitto": []}
        for _ in range(options.rounds):
            # Afresh, as memory that is used again would not be counted.
            with start(options, pathlib.Path(tempfile.mkdtemp(prefix="idle-", dir=scratch))) as (servers, more):
                # What the start alone needed is given back, and the code of what is done every few seconds
                # comes back (ADR 7): neither is of connections.
                time.sleep(12)
                for server in servers:
                    count = MOSQUITTO_TLS if (kind, server.name) == ("tls", "mosquitto") else options.connections
                    # mosquitto lets 100 wait to be taken in, and resets some of those beyond.
                    arguments = f"connections --connections {count} --connecting 64 {more}"
                    result = compare.bench(options.bench, "mqtt", arguments, server, options)
                    each = result.get("connections", {}).get("bytes_per_connection")
                    say(f"  {kind} {server.name}: {each or result.get('error')} bytes per connection")
                    runs[server.name].append(result)
    return found


@contextlib.contextmanager
def for_everyone(options, folder):
    """Both servers, and the arguments with which robust-bench is let in."""
    with both(options, folder) as servers:
        yield servers, ""


@contextlib.contextmanager
def with_tls(options, folder):
    """The same over TLS."""
    compare.run(options.server.with_name("robust-ctl"), "cert", "dev", "--out", folder, stdout=subprocess.DEVNULL)
    ca, certificate, key = (str(folder / name) for name in ("ca.pem", "server.pem", "server.key"))
    (port,) = compare.free_ports(1)
    ours = {
        "ROBUST_SERVER_MQTT_TLS_LISTEN": f"127.0.0.1:{port}",
        "ROBUST_SERVER_TLS_CERTIFICATES": certificate,
        "ROBUST_SERVER_TLS_KEYS": key,
    }
    with both(options, folder, ours, [f"certfile {certificate}", f"keyfile {key}"]) as servers:
        servers[0].port = port
        yield servers, f"--tls-ca {ca}"


@contextlib.contextmanager
def for_a_user(options, folder):
    """The same for nobody but a user with a password; in our server it has narrow rights."""
    compare.run(options.server, "init", "--data", folder / "data", stdout=subprocess.DEVNULL)
    secret = folder / "data" / "initial-admin"
    password = secret.read_text().strip()
    (folder / "passwords").write_text(f"ada:{password}\n")
    compare.run(compare.debian("mosquitto_passwd", "mosquitto"), "-U", folder / "passwords")
    ours = {"ROBUST_SERVER_DATA": str(folder / "data"), "ROBUST_SERVER_SECURITY_ANONYMOUS": "never"}
    with both(options, folder, ours, [f"password_file {folder}/passwords"]) as servers:
        admin = Api(types.SimpleNamespace(ports={"http": servers[0].admin}), "admin", password)
        for path, wanted in (("users/ada", {"grants": GRANTS}), ("users/ada/password", {"password": password})):
            status, answer = admin.request("PUT", path, wanted)
            if status >= 300:
                raise RuntimeError(f"{path}: {answer}")
        yield servers, f"--user ada --password-file {secret}"


def storms(options, scratch):
    """Everyone connects at once; a million filters."""
    arguments = f"connections --connections {BASE + STORM} --connecting {STORM}"
    with both(options, scratch) as servers:
        def connect(server):
            result = compare.bench(options.bench, "mqtt", arguments, server, options)
            rate = result.get("connections", {}).get("connects_per_second")
            say(f"  connect storm {server.name}: {rate or result.get('error')} per second")
            return result
        found = {"connect": alternate(options, servers, connect)}
    with both(options, scratch) as servers:
        found["filters"] = {server.name: subscribe_all(server) for server in servers}
    found["growth"] = growth()
    return found


def subscribe_all(server):
    """A million filters of a hundred clients, one in ten with a wildcard."""
    before, began = server.rss(), time.monotonic()
    clients = [Client(server.port, f"many-{number}") for number in range(100)]
    share = FILTERS // len(clients)
    for number, client in enumerate(clients):
        names = [f"site/{number}/device/{at}/{'+' if at % 10 == 0 else 'state'}" for at in range(share)]
        for at in range(0, share, 1000):
            client.socket.sendall(subscribe(names[at:at + 1000]))
            if client.packet()[0] != 0x90:
                raise RuntimeError("no SUBACK")
    seconds = time.monotonic() - began
    found = {"seconds": seconds, "bytes_per_filter": (server.rss() - before) / FILTERS}
    for client in clients:
        client.close()
    say(f"  {FILTERS:,} filters {server.name}: {seconds:.1f} s, {found['bytes_per_filter']:.0f} bytes each")
    return found


def growth():
    """Instructions and time for one match among a thousand and among a million filters."""
    compare.debian("valgrind", "valgrind")
    command = ["cargo", "build", "--release", "--locked", "-p", "model", "--example", "matching"]
    compare.run(*command, cwd=ROOT, stdout=sys.stderr)
    binary = compare.release() / "examples" / "matching"
    found = {}
    for filters in (1_000, FILTERS):
        # A run without matches tells what it takes to build the index.
        def each(measure, matches):
            return (measure(binary, filters, matches) - measure(binary, filters, 0)) / matches
        found[filters] = {"instructions": each(instructions_of, COUNTED), "ns": each(nanoseconds_of, TIMED)}
        say(f"  a match among {filters:,} filters: {found[filters]}")
    return found


def instructions_of(*command):
    """What callgrind counts in a run of a program."""
    done = compare.run("valgrind", "--tool=callgrind", "--callgrind-out-file=/dev/null", *command,
                       capture_output=True, text=True)
    return collected(done.stderr)


def nanoseconds_of(*command):
    """How long a program runs."""
    began = time.monotonic_ns()
    compare.run(*command)
    return time.monotonic_ns() - began


def collected(report):
    """The instructions that callgrind counted."""
    for line in report.splitlines():
        if "Collected" in line:
            return int(line.rsplit(":", 1)[1])
    raise RuntimeError(f"callgrind counted nothing:\n{report}")


def retained(options, scratch):
    """A million retained messages: written, asked for by a wildcard, and there after a restart."""
    found = {}
    folder = pathlib.Path(tempfile.mkdtemp(prefix="retained-", dir=scratch))
    lasting = ["persistence true", f"persistence_location {folder}/", "autosave_interval 0"]
    with both(options, scratch, theirs=lasting) as servers:
        for server in servers:
            before, began = server.rss(), time.monotonic()
            client = Client(server.port, "writer")
            payload = b"x" * 64
            for group in range(RETAINED // 1000):
                batch = (publish(f"kept/{group}/{at}", payload, retain=True) for at in range(1000))
                client.socket.sendall(b"".join(batch))
            client.is_through()
            seconds = time.monotonic() - began
            one = found[server.name] = {
                "seconds": seconds, "bytes_each": (server.rss() - before) / RETAINED,
                "first_ms": [], "all_ms": [],
            }
            client.close()
            for number in range(20):
                first, last = ask(server, f"kept/{number * 37}/+")
                one["first_ms"].append(first)
                one["all_ms"].append(last)
            say(f"  retained {server.name}: written in {seconds:.1f} s, first of a thousand after "
                f"{statistics.median(one['first_ms']):.2f} ms")
    for server in servers:
        found[server.name]["restart_ms"] = statistics.median(restart(server) for _ in range(3))
        say(f"  restart {server.name}: {found[server.name]['restart_ms']:,.0f} ms")
    return found


def ask(server, pattern):
    """Milliseconds until the first and the thousandth retained message of a new subscription."""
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
    """Milliseconds from the start of the stopped server until it gives a retained message again."""
    server.stop()
    began = time.monotonic()
    server.start()
    client = Client(server.port, "again")
    client.socket.sendall(subscribe(["kept/999/999"]))
    while client.packet()[0] & 0xF0 != 0x30:
        pass
    return (time.monotonic() - began) * 1000


def absent(options, scratch):
    """A million clients that are away, all subscribed to one topic, and one message to it. Only ours:
    mosquitto takes hours to make so many sessions."""
    with both(options, scratch) as (server, _):
        before, began = server.rss(), time.monotonic()
        for first in range(0, ABSENT, 500):
            come_and_go(server.port, range(first, first + 500))
        found = {"seconds": time.monotonic() - began}
        found["bytes_each"] = (server.rss() - before) / ABSENT
        writer, before, began = Client(server.port, "writer"), server.rss(), time.monotonic()
        body = text("broadcast") + b"\0\1" + b"x" * BROADCAST_BYTES
        writer.socket.sendall(packet(0x32, body))
        if writer.packet()[0] != 0x40:
            raise RuntimeError("no PUBACK")
        found["publish_ms"] = (time.monotonic() - began) * 1000
        found["let_in_ms"] = (let_in(server.port) - began) * 1000
        found["message_bytes"] = server.rss() - before
        found["reached"] = sum(has_it(server.port, number) for number in range(0, ABSENT, ABSENT // 100))
    say(f"  absent: {found}")
    return found


def come_and_go(port, numbers):
    """Clients subscribe to the broadcast and are gone."""
    wish = packet(0x82, b"\0\1" + text("broadcast") + b"\1")
    hello = [connect(f"absent-{number}", clean=False) + wish for number in numbers]
    sockets = [socket.create_connection(("127.0.0.1", port), timeout=60) for _ in hello]
    for one, said in zip(sockets, hello):
        one.sendall(said)
    for one in sockets:
        heard = 0
        while heard < 4 + 5:
            part = one.recv(64)
            if not part:
                raise RuntimeError("the server closed the connection")
            heard += len(part)
        # No port waits for what may still be on its way.
        one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        one.close()


def let_in(port):
    """When the next client is let in: a server that was busy too long turns clients away for a while."""
    while True:
        try:
            Client(port, "next").close()
            return time.monotonic()
        except (RuntimeError, OSError):
            time.sleep(0.05)


def has_it(port, number):
    """Whether the message is there when the client comes back."""
    client = Client(port, f"absent-{number}", clean=False)
    first, body = client.packet()
    client.close()
    return first & 0xF0 == 0x30 and body.endswith(b"x" * BROADCAST_BYTES)


class Probe(threading.Thread):
    """A well-behaved client: a hundred messages a second to itself, and how long each took."""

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

    def between(self, since, until=float("inf")):
        """The slowest of a hundred within a time, in milliseconds."""
        taken = sorted(ms for began, ms in self.samples if since <= began < until)
        return taken[len(taken) * 99 // 100] if taken else float("inf")


class Stalled:
    """A subscriber to all of the load that reads nothing, and comes back when the server has cut it."""

    def __init__(self, port, name):
        self.port, self.name, self.client, self.cuts = port, name, None, 0

    def stay(self):
        """Whether it is connected now; a server under overload may turn it away."""
        try:
            if self.client is None:
                self.client = Client(self.port, self.name)
                self.client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                self.client.socket.sendall(subscribe(["bench/#"]))
            # Who reads nothing learns only by writing that the other side has closed.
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
    """Twice what the server can take, and subscribers that read nothing: memory, and what the
    others feel."""
    seconds = options.overload_minutes * 60
    with both(options, scratch) as (server, _):
        shape = "pairs --publishers 50"
        most = compare.bench(options.bench, "mqtt", f"{shape} --window 50", server, options)
        rate = most["traffic"]["published_per_second"]
        probe = Probe(server.port)
        probe.start()
        time.sleep(5)
        usual = probe.between(0)
        stalled = [Stalled(server.port, f"stalled-{number}") for number in range(STALLED)]
        began = time.monotonic()
        command = [options.bench, *shape.split(), "--rate", 2 * rate, "--duration", seconds,
                   "--address", f"127.0.0.1:{server.port}", "--server-pid", server.pid, "--json"]
        load = subprocess.Popen([str(part) for part in command], stdin=subprocess.DEVNULL,
                                stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        memory, present = [], []
        while load.poll() is None:
            present.append(sum(client.stay() for client in stalled))
            memory.append(server.rss())
            time.sleep(0.5)
        ended = time.monotonic()
        if load.returncode != 0:
            sys.exit(f"the load generator ended with {load.returncode}")
        time.sleep(10)
        second = [probe.between(ended + at, ended + at + 1) for at in range(10)]
        probe.ended = True
        for client in stalled:
            client.close()
    calm = [at for at, ms in enumerate(second) if ms <= max(2 * usual, 1)]
    half = len(memory) // 2
    found = {
        "seconds": seconds, "rate": rate, "load": json.load(load.stdout), "usual_ms": usual,
        "during_ms": probe.between(began, ended),
        "after_ms": second, "recovered_s": calm[0] + 1 if calm else None,
        "first_half_bytes": max(memory[:half]), "second_half_bytes": max(memory[half:]),
        "stalled": statistics.mean(present), "cuts": sum(client.cuts for client in stalled),
        "bytes_by_minute": [max(memory[at:at + 120]) for at in range(0, len(memory), 120)],
    }
    say(f"  overload: {found}")
    return found


# Reporting. -------------------------------------------------------------------------------------

def beside(runs, pick, form="{:,.0f}"):
    """Ours and theirs, as two cells."""
    return " | ".join(compare.spread(compare.values(runs[name], pick), form) for name in runs)


def report(found):
    """The section's text."""
    others = [f"{part} {commit}" for part, commit in found["commits"].items() if commit != found["commit"]]
    commits = f"{found['commit']} ({', '.join(others)})" if others else found["commit"]
    lines = [ABOUT, "", f"- {found['date']}, commit {commits}, {found['rounds']} rounds of {found['seconds']:g} s",
             f"- {found['mosquitto']}"]
    verdicts = []

    def judge(good, what):
        verdicts.append(f"- {compare.verdict(good, what)}")

    if "rates" in found:
        lines += ["", "| case | robust-server /s | mosquitto /s | ratio per CPU second |", "|---|---|---|---|"]
        for case in found["rates"]:
            ours, theirs = case["runs"].values()
            ratios = compare.ratios(ours, theirs, compare.per_cpu)
            lines.append(f"| {case['title']} | {beside(case['runs'], compare.rate)}"
                         f" | {compare.spread(ratios, '{:.2f}')} |")
            if case["least"]:
                middle = statistics.median(ratios) if ratios else 0
                judge(middle >= case["least"],
                      f"{case['title']}: {middle:.2f} times mosquitto (at least {case['least']})")
            else:
                for key, most in (("p50_us", 1), ("p999_us", 1.5)):
                    pick = compare.latency(key)
                    middle = statistics.median(compare.ratios(ours, theirs, pick) or [float("inf")])
                    lines.append(f"| {case['title']}, {key.replace('_us', '')} in µs"
                                 f" | {beside(case['runs'], pick)} | |")
                    judge(middle <= most, f"{case['title']}, {key.replace('_us', '')}: {middle:.2f}"
                                          f" times mosquitto's (at most {most})")
    each = lambda one: one["connections"]["bytes_per_connection"]
    if "connections" in found:
        lines += ["", "| idle connection with one subscription | robust-server | mosquitto |", "|---|---|---|"]
        for kind, runs in found["connections"].items():
            title, most = IDLE[kind]
            lines.append(f"| {title} | {beside(runs, each)} |")
            sizes = compare.values(runs["robust-server"], each)
            middle = statistics.median(sizes or [float("inf")])
            count = min(compare.values(runs["robust-server"], lambda one: one["connections"]["full"]), default=0)
            judge(middle <= most,
                  f"idle connection, {title}: {middle:,.0f} in {len(sizes)} rounds with {count:,} (at most {most:,})")
    if "storms" in found:
        storms, speed = found["storms"], lambda one: one["connections"]["connects_per_second"]
        lines += ["", "| storm | robust-server | mosquitto |", "|---|---|---|",
                  f"| {STORM:,} clients at once, connects/s | {beside(storms['connect'], speed)} |"]
        for key, title, form in (("seconds", "seconds", "{:.1f}"), ("bytes_per_filter", "bytes each", "{:,.0f}")):
            cells = " | ".join(form.format(one[key]) for one in storms["filters"].values())
            lines.append(f"| {FILTERS:,} filters, {title} | {cells} |")
        ratio = statistics.median(compare.ratios(*storms["connect"].values(), speed) or [0])
        failed = sum("error" in one for one in storms["connect"]["robust-server"])
        judge(ratio >= 1 and not failed,
              f"{STORM:,} connects at once beside {BASE:,} clients: {ratio:.2f} times mosquitto's rate (at least 1),"
              f" {failed} rounds in which not all were served")
        few, many = storms["growth"].values()
        times = many["instructions"] / few["instructions"]
        judge(times <= GROWTH_MAX,
              f"{few['instructions']:,.0f} instructions ({few['ns']:,.0f} ns) for a match among 1,000 filters,"
              f" {many['instructions']:,.0f} ({many['ns']:,.0f} ns) among {FILTERS:,}:"
              f" {times:.2f} times the instructions (at most {GROWTH_MAX})")
    if "retained" in found:
        kept = found["retained"]
        lines += ["", f"| {RETAINED:,} retained messages | robust-server | mosquitto |", "|---|---|---|"]
        for title, pick in (
            ("seconds to write them", lambda one: f"{one['seconds']:.1f}"),
            ("bytes of memory each", lambda one: f"{one['bytes_each']:,.0f}"),
            ("ms to the first of 1,000 by a wildcard", lambda one: compare.spread(one["first_ms"], "{:.2f}")),
            ("ms to the last", lambda one: compare.spread(one["all_ms"], "{:.2f}")),
            ("ms from start to the first message", lambda one: f"{one['restart_ms']:,.0f}"),
        ):
            lines.append(f"| {title} | {' | '.join(pick(one) for one in kept.values())} |")
        ours = kept["robust-server"]
        first = statistics.median(ours["first_ms"])
        judge(first <= FIRST_MAX_MS, f"first retained message after {first:.2f} ms (at most {FIRST_MAX_MS})")
        judge(ours["restart_ms"] <= RESTART_MAX_MS,
              f"restart with them in {ours['restart_ms']:,.0f} ms (at most {RESTART_MAX_MS:,})")
    if "absent" in found:
        away = found["absent"]
        lines += ["", f"| {ABSENT:,} absent clients subscribed to one topic | robust-server |", "|---|---|"]
        for title, key, form in (
            ("seconds to make their sessions", "seconds", "{:.0f}"),
            ("bytes of memory each", "bytes_each", "{:,.0f}"),
            (f"ms until a message of {BROADCAST_BYTES:,} bytes to all is acknowledged", "publish_ms", "{:,.1f}"),
            ("ms until the next client is let in", "let_in_ms", "{:,.1f}"),
            ("bytes of memory that it takes", "message_bytes", "{:,.0f}"),
        ):
            lines.append(f"| {title} | {form.format(away[key])} |")
        judge(away["reached"] == 100, f"{away['reached']} of 100 of them have the message when they come back")
        judge(away["message_bytes"] < ABSENT * BROADCAST_BYTES / 100, "it is stored once, not once for each")
    if "overload" in found:
        one = found["overload"]
        load, traffic = one["load"], one["load"]["traffic"]
        lines += ["", f"| {one['seconds'] / 60:g} minutes of overload, 50 pairs | robust-server |", "|---|---|"]
        for title, cell in (
            ("messages/s that are due: twice what it took before", f"{load['rate']:,.0f}"),
            ("messages/s that it takes; the publishers wait with the rest", f"{traffic['published_per_second']:,.0f}"),
            ("messages that had not arrived when the generator ended", f"{traffic['lost']:,} of {traffic['expected']:,}"),
            ("cores that are busy with it, and with the generator",
             f"{load['server']['cpu_seconds'] / load['seconds']:.2f}, {load['bench_cpu_seconds'] / load['seconds']:.2f}"),
            ("p99 of another client in each second after it, ms", " ".join(f"{ms:.1f}" for ms in one["after_ms"])),
            ("most MB of memory in each minute",
             " ".join(f"{most / compare.MEGABYTE:.0f}" for most in one["bytes_by_minute"])),
        ):
            lines.append(f"| {title} | {cell} |")
        growth = one["second_half_bytes"] / one["first_half_bytes"]
        judge(growth <= 1.05 and one["stalled"] >= 0.9 * STALLED,
              f"{one['seconds'] / 60:g} minutes at twice {one['rate']:,.0f} messages/s beside {STALLED} subscribers"
              f" that read nothing ({one['stalled']:.1f} connected on average; they came back after {one['cuts']} cuts):"
              f" at most {one['first_half_bytes']:,} bytes in the first half,"
              f" {growth:.2f} times that in the second")
        judge(one["recovered_s"] is not None,
              f"p99 of another client: {one['usual_ms']:.1f} ms before, {one['during_ms']:.1f} ms during,"
              f" as before {one['recovered_s']} s after it (at most 10)")
    return "\n".join([*lines, "", *verdicts])


PARTS = {
    "rates": rates, "connections": connections, "storms": storms, "retained": retained,
    "absent": absent, "overload": overload,
}


def parse():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--threads", type=int, default=1, help="of the load generator")
    parser.add_argument("--connections", type=int, default=20_000)
    parser.add_argument("--overload-minutes", type=float, default=1)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--server", help="a robust-server binary, instead of building one")
    parser.add_argument("--bench", help="a robust-bench binary, instead of building one")
    parser.add_argument("--keep", help="results of another commit, for the parts that are not measured now")
    parser.add_argument("--print", action="store_true", help="print the section, write no files")
    options = parser.parse_args()
    compare.build(options)
    compare.raise_descriptor_limit(options)
    return options


def main():
    options = parse()
    now = datetime.datetime.now(datetime.timezone.utc)
    found = {
        "date": now.strftime("%Y-%m-%d"), "commit": compare.commit(), "machine": compare.machine(),
        "rounds": options.rounds, "seconds": options.seconds,
        "mosquitto": compare.versions(options.server)["mosquitto"],
    }
    results = ROOT / "bench" / "results" / f"{now.strftime('%Y%m%d')}-{found['commit']}-mqtt.json"
    earlier = {}
    if results.exists() or options.keep:
        earlier = json.loads((results if results.exists() else pathlib.Path(options.keep)).read_text())
        earlier.setdefault("commits", {part: earlier["commit"] for part in PARTS if part in earlier})
    found = {"commits": {}, **earlier, **found}
    scratch = pathlib.Path(tempfile.mkdtemp(prefix="robustmq-bench-"))
    try:
        for part in options.only:
            say(f"{part}:")
            found[part] = PARTS[part](options, scratch)
            found["commits"][part] = found["commit"]
            if not options.print:
                put_section(SECTION, report(found))
                results.write_text(json.dumps(found, indent=1) + "\n")
                say(f"wrote {results.name} and the section in docs/benchmarks.md")
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    print(report(found))


if __name__ == "__main__":
    main()
