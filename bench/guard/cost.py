#!/usr/bin/env python3
"""What logins and rights cost: instructions per QoS 0 message of users, against a server that has none.

    make clients
    ~/.cache/robustmq/venv/bin/python bench/guard/cost.py BINARY [MESSAGES]

BINARY is a release build. Callgrind counts only while messages are on their way, in one server for each case.
The counts differ by less than 0.5 % from run to run. The result goes to docs/benchmarks.md. Ends with 1 if
a user costs more than 5 %.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "bench"), str(ROOT / "tests/interop")]
from harness.api import Api  # noqa: E402
from harness.probes import MqttProbe, init_admin, set_password, text  # noqa: E402
from harness.server import Server  # noqa: E402
from section import put_measured  # noqa: E402

TOPIC = b"plant/line-4/press-7/temperature"
GRANTS = [
    "allow publish subject plant/line-4/**",
    "allow consume subject plant/line-4/**",
    "allow publish,consume subject devices/${client}/**",
    "allow consume subject notices/*",
    "deny publish subject plant/*/*/stop",
]
ABOUT = f"""Written by `bench/guard/cost.py`. Instructions of the server for each QoS 0 message between two clients, counted
by Callgrind: on a server without users, of a user who may do all, and of one with {len(GRANTS)} grants."""
CASES = {"no login": None, "may do all": {"roles": ["admin"]}, "narrow rights": {"grants": GRANTS}}
WARM_UP = 2_000
MOST_PERCENT = 5


class Slow(Server):
    """Under Callgrind everything takes fifty times as long."""

    start_timeout = 300


def packet(topic):
    body = text(topic) + b"\0" + b"x" * 64
    assert len(body) < 128
    return bytes([0x30, len(body)]) + body


def pump(sender, receiver, count):
    """Publishes so many messages and reads them all."""
    one = packet(TOPIC)
    for at in range(0, count, 20):
        sender.wire.send(one * min(20, count - at))
        received = receiver.wire.read(len(one) * min(20, count - at))
        assert received.startswith(one[:1])


def control(server, *what):
    subprocess.run(["callgrind_control", *what, str(server.process.pid)], check=True, capture_output=True)


def count(folder, binary, messages, rights):
    """Instructions per message of a user with these rights, or without users."""
    wrapper = folder / "robust-server"
    out = folder / "callgrind.out"
    wrapper.write_text(
        f'#!/bin/sh\nexec valgrind -q --tool=callgrind --instr-atstart=no --callgrind-out-file={out} {binary} "$@"\n'
    )
    wrapper.chmod(0o755)
    os.environ["ROBUST_SERVER_BIN"] = str(binary)
    password = rights and init_admin(folder)
    os.environ["ROBUST_SERVER_BIN"] = str(wrapper)
    server = Slow(folder)
    try:
        if rights:
            status, answer = Api(server, "admin", password).request("PUT", "users/ada", rights)
            assert status < 300, answer
            set_password(server, password, "ada", "bench-only")
        user = "ada" if rights else None
        sender = MqttProbe(server.address("mqtt"), user, "bench-only", "sender")
        receiver = MqttProbe(server.address("mqtt"), user, "bench-only", "receiver")
        assert receiver.subscribe(TOPIC.decode(), keep=True)
        pump(sender, receiver, WARM_UP)
        control(server, "-i", "on")
        pump(sender, receiver, messages)
        control(server, "-i", "off")
        control(server, "-d")
        dumps = sorted(folder.glob("callgrind.out.*"))
        totals = [int(line.split()[1]) for dump in dumps for line in dump.read_text().splitlines() if line.startswith("totals:")]
        return sum(totals) / messages
    finally:
        server.close()


def main():
    binary = Path(sys.argv[1]).resolve()
    messages = int(sys.argv[2]) if len(sys.argv) > 2 else 20_000
    found = {}
    for name, rights in CASES.items():
        with tempfile.TemporaryDirectory() as folder:
            found[name] = count(Path(folder), binary, messages, rights)
        print(f"{name}: {found[name]:.0f} instructions per message", flush=True)
    more = {name: 100 * (found[name] / found["no login"] - 1) for name in found}
    lines = [f"| {name} | {found[name]:,.0f} | {more[name]:+.1f} % |" for name in found]
    table = "\n".join([f"| client | instructions | against no login (at most {MOST_PERCENT} %) |", "|---|---|---|", *lines])
    print(table)
    put_measured("What rights cost", ABOUT, table)
    return int(max(more.values()) > MOST_PERCENT)


if __name__ == "__main__":
    sys.exit(main())
