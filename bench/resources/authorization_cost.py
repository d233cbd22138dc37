#!/usr/bin/env python3
"""Measures the cost of authorization in instructions per QoS 0 message, relative to a server without users.

    make clients
    .venv/bin/python bench/resources/authorization_cost.py BINARY [MESSAGES] [--print]

BINARY is a release build. Each case starts its own server, and Callgrind counts only while messages are in transit.
The counts vary by less than 0.5 % between runs. The program writes the result to docs/internals/benchmarks.md and
exits with 1 if authorization adds more than 5 %.
"""

import argparse
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from benchlib.callgrind import PASSWORD, CallgrindServer
from benchlib.environment import ROOT
from benchlib.section import put_measured

sys.path.insert(0, str(ROOT / "tests/interop"))
from harness.probes import MqttProbe, text

TOPIC = b"plant/line-4/press-7/temperature"
GRANTS = [
    "allow publish subject plant/line-4/**",
    "allow consume subject plant/line-4/**",
    "allow publish,consume subject devices/${client}/**",
    "allow consume subject notices/*",
    "deny publish subject plant/*/*/stop",
]
ABOUT = f"""\
Written by `bench/resources/authorization_cost.py`. Callgrind counts the server's instructions per QoS 0 message between
two clients in three cases: a server without users, a user with the admin role, and a user with {len(GRANTS)} grants."""
CASES = {"anonymous": None, "admin role": {"roles": ["admin"]}, "narrow grants": {"grants": GRANTS}}
WARM_UP = 2_000
MAX_OVERHEAD_PERCENT = 5


def packet(topic):
    body = text(topic) + b"\0" + b"x" * 64
    assert len(body) < 128
    return bytes([0x30, len(body)]) + body


def pump(sender, receiver, count):
    """Publishes `count` messages and receives all of them."""
    one = packet(TOPIC)
    for at in range(0, count, 20):
        sender.wire.send(one * min(20, count - at))
        received = receiver.wire.read(len(one) * min(20, count - at))
        assert received.startswith(one[:1])


def count(directory, binary, messages, permissions):
    """Returns the instructions per message for a user with these permissions, or for a server without users."""
    server = CallgrindServer(directory, binary, permissions)
    try:
        sender = MqttProbe(server.address("mqtt"), server.user, PASSWORD, "sender")
        receiver = MqttProbe(server.address("mqtt"), server.user, PASSWORD, "receiver")
        assert receiver.subscribe(TOPIC.decode(), keep=True)
        pump(sender, receiver, WARM_UP)
        return server.profile(lambda: pump(sender, receiver, messages)).instructions.total() / messages
    finally:
        server.close()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary", type=Path)
    parser.add_argument("messages", type=int, nargs="?", default=20_000)
    parser.add_argument("--print", action="store_true", help="print the results, write no files")
    options = parser.parse_args()
    binary, messages = options.binary.resolve(), options.messages
    found = {}
    for name, permissions in CASES.items():
        with tempfile.TemporaryDirectory() as directory:
            found[name] = count(Path(directory), binary, messages, permissions)
        print(f"{name}: {found[name]:.0f} instructions per message", flush=True)
    overhead = {name: 100 * (found[name] / found["anonymous"] - 1) for name in found}
    lines = [f"| {name} | {found[name]:,.0f} | {overhead[name]:+.1f} % |" for name in found]
    table = "\n".join(
        [f"| client | instructions | overhead (at most {MAX_OVERHEAD_PERCENT} %) |", "|---|---|---|", *lines]
    )
    print(table)
    if not options.print:
        put_measured("Authorization cost", ABOUT, table)
    return int(max(overhead.values()) > MAX_OVERHEAD_PERCENT)


if __name__ == "__main__":
    sys.exit(main())
