#!/usr/bin/env python3
"""Measures the time per message on each lock and thread of which a tenant or a node has only one.

    make bench-serial
    .venv/bin/python bench/resources/serial.py BINARY --baseline OTHER_BINARY --only kafka

The times are those of `robust_serial_busy_seconds_total`, in nanoseconds per message. "Cores" is the server's whole CPU
time divided by the time of the busiest resource: the number of cores beyond which this load cannot become faster.

The server has four workers on one core, and the clients run on the other cores. Its threads do not preempt each other
when they wake up, so the time under a lock is CPU time on any machine. Threads rarely wait for a lock in this setup.
"""

import argparse
import contextlib
import json
import os
import re
import statistics
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))
from benchlib import fleets, loads
from benchlib.environment import build, commit, log_progress, machine
from benchlib.section import RESULTS
from benchlib.servers import ProcessUsage
from harness.server import Server

STORED = RESULTS / "serial.json"
WORKERS = 4
# The server updates the metrics every two seconds.
SAMPLE_SECONDS = 2.1
RESOURCES = ["tenant_lock", "commit_worker", "wal_writer", "wal_syncer", "maintenance"]


class MeasuredServer(Server, ProcessUsage):
    @property
    def pid(self):
        return self.process.pid


def robust_bench(protocol, arguments, server, messages, options):
    command = [options.bench, *arguments.split(), "--protocol", protocol, "--messages", messages, "--threads", 1]
    command += ["--address", f"127.0.0.1:{server.ports[protocol]}", "--duration", 60, "--drain", 30]
    loads.output(*command, "--fail-if", "lost>0", "--json", timeout=120)
    return messages


def fleet(load, server, messages, _options):
    sent = 0
    for burst in load(server):
        sent += burst
        if sent >= messages:
            return sent


# Each load with its number of messages.
LOADS = {
    "mqtt-qos0-sessions": (partial(fleet, partial(fleets.mqtt_sessions, qos=0)), 1_000_000),
    "mqtt-qos1-sessions": (partial(fleet, partial(fleets.mqtt_sessions, qos=1)), 300_000),
    "mqtt-qos1-shared": (
        partial(robust_bench, "mqtt", "queue --publishers 32 --subscribers 32 --qos 1 --window 100"),
        300_000,
    ),
    "kafka": (partial(robust_bench, "kafka", "pairs --publishers 16 --size 1024 --batch 16 --window 256"), 600_000),
    "amqp-persistent": (partial(robust_bench, "amqp", "pairs --persistent --publishers 32 --window 100"), 300_000),
    "jetstream": (partial(fleet, fleets.jetstream_streams), 240_000),
}


@contextlib.contextmanager
def scheduled(cores, policy):
    """Applies cores and a policy to this process for a while, so that the processes that it starts inherit them."""
    before = os.sched_getaffinity(0), os.sched_getscheduler(0)
    os.sched_setaffinity(0, cores)
    os.sched_setscheduler(0, policy, os.sched_param(0))
    try:
        yield
    finally:
        os.sched_setaffinity(0, before[0])
        os.sched_setscheduler(0, before[1], os.sched_param(0))


def read_seconds(server):
    """Returns the time of each resource, of the waits for the lock and of its longest hold."""
    page = server.http("/metrics")[1]
    busy = re.findall(r'^robust_serial_busy_seconds_total{resource="(\w+)"} (\S+)$', page, re.MULTILINE)
    lock = re.findall(r"^robust_tenant_lock_(wait|longest_hold)_seconds\w* (\S+)$", page, re.MULTILINE)
    return {name: float(value) for name, value in busy + lock}


def run_once(name, binary, options):
    """Returns nanoseconds per message, except for the longest hold, which is in microseconds."""
    os.environ["ROBUST_SERVER_BIN"] = str(binary)
    load, messages = LOADS[name]
    server_core, *client_cores = sorted(os.sched_getaffinity(0))
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(dir=options.directory))
        with scheduled([server_core], os.SCHED_BATCH):
            server = stack.enter_context(contextlib.closing(MeasuredServer(directory, WORKERS)))
        before, cpu_before = read_seconds(server), server.cpu_seconds()
        with scheduled(client_cores or [server_core], os.SCHED_OTHER):
            sent = load(server, int(messages * options.scale), options)
        cpu = server.cpu_seconds() - cpu_before
        time.sleep(SAMPLE_SECONDS)
        after = read_seconds(server)
    result = {key: (after[key] - before.get(key, 0)) * 1e9 / sent for key in [*RESOURCES, "wait"]}
    return result | {"total": cpu * 1e9 / sent, "longest_hold": after["longest_hold"] * 1e6}


def measure(name, binaries, options):
    """Returns the medians of each binary."""
    rounds = {binary: [] for binary in binaries}
    for number in range(options.rounds):
        # The order alternates, so that a drift in the machine's speed favors no binary.
        for binary in reversed(binaries) if number % 2 else binaries:
            log_progress(f"{name}: {binary}")
            rounds[binary].append(run_once(name, binary, options))
    return [{key: round(statistics.median(one[key] for one in runs)) for key in runs[0]} for runs in rounds.values()]


def busiest(result):
    return max(result[resource] for resource in RESOURCES)


def table_row(name, label, result, reference):
    ratio = f"{busiest(result) / busiest(reference):.2f}" if reference else ""
    times = [f"{result[key]:,}" for key in [*RESOURCES, "wait", "longest_hold", "total"]]
    cores = f"{result['total'] / busiest(result):.1f}"
    return f"| {' | '.join([name, label, *times, cores, ratio])} |"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("server", nargs="?", metavar="BINARY", help="default: ROBUST_SERVER_BIN, or `make build`")
    add("--bench", help="the robust-bench binary (default: next to BINARY)")
    add("--baseline", type=Path, metavar="OTHER_BINARY", help="compare with this build, and not with the stored times")
    add("--only", nargs="+", choices=LOADS, default=LOADS, metavar="LOAD", help=", ".join(LOADS))
    add("--rounds", type=int, default=3, help="default: 3")
    add("--scale", type=float, default=1, help="a factor for the numbers of messages (default: 1)")
    add("--directory", help="where the servers store their data (default: the temporary directory)")
    add("--store", action="store_true", help="replace the stored times")
    options = parser.parse_args()
    build(options)

    stored = json.loads(STORED.read_text())["loads"] if STORED.exists() else {}
    titles = ["Load", "Server", *RESOURCES, "Lock wait", "Longest hold, µs", "All threads", "Cores", "Ratio"]
    print(f"| {' | '.join(titles)} |\n|---|---|{'--:|' * (len(titles) - 2)}")
    for name in options.only:
        if options.baseline:
            reference, result = measure(name, [options.baseline.resolve(), options.server], options)
            print(table_row(name, "baseline", reference, None))
        else:
            reference, (result,) = stored.get(name), measure(name, [options.server], options)
        print(table_row(name, "this build", result, reference), flush=True)
        stored[name] = result
    if options.store:
        STORED.write_text(json.dumps({"commit": commit(), "machine": machine(), "loads": stored}, indent=1) + "\n")


if __name__ == "__main__":
    main()
