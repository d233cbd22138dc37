#!/usr/bin/env python3
"""Counts the server's instructions per message of 128 bytes, which depend little on other load on the machine.

    make bench-instructions
    .venv/bin/python bench/instructions.py BINARY --only nats --functions 30

Each load runs on a new server under Callgrind. In the loads named `-user`, the clients log in as a user with five
grants. In those named `-subjects`, the publisher uses 1,000 subjects in turn. The stored counts in
bench/results/instructions.json are those of `make build`, for each processor architecture.
"""

import argparse
import contextlib
import json
import platform
import sys
import tempfile
from functools import partial
from itertools import islice
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/interop"))
from benchlib import pipelined
from benchlib.callgrind import CallgrindServer

STORED = Path(__file__).parent / "results/instructions.json"
MAX_RISE = 0.05
WARM_UP_BURSTS = 10
GRANTS = [
    "allow publish subject plant/line/**",
    "allow consume subject plant/line/**",
    "allow publish,consume subject devices/${client}/**",
    "allow consume subject notices/*",
    "deny publish subject plant/*/stop",
]
PAIRS = {"nats": pipelined.nats} | {f"mqtt-qos{qos}": partial(pipelined.mqtt, qos=qos) for qos in (0, 1)}
LOADS = {
    **PAIRS,
    **{f"{name}-user": load for name, load in PAIRS.items()},
    **{f"{name}-subjects": partial(load, subjects=1_000) for name, load in PAIRS.items()},
    "mqtt-qos2": pipelined.mqtt_qos2,
    "kafka-produce": pipelined.kafka_produce,
    "kafka-fetch": pipelined.kafka_fetch,
    "jetstream": pipelined.jetstream,
    "amqp-queue": pipelined.amqp_queue,
}


def measure(name, options):
    """Returns the profile of a load and its number of messages."""
    permissions = {"grants": GRANTS} if name.endswith("-user") else None
    with (
        tempfile.TemporaryDirectory() as directory,
        contextlib.closing(CallgrindServer(Path(directory), options.server.resolve(), permissions)) as server,
    ):
        load = LOADS[name](server)
        *_, burst = islice(load, WARM_UP_BURSTS)
        return server.profile(lambda: list(islice(load, options.bursts))), burst * options.bursts


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("server", type=Path, help="an optimized robust-server binary")
    add("--only", nargs="+", choices=LOADS, default=LOADS, metavar="LOAD", help=", ".join(LOADS))
    add("--bursts", type=int, default=100, help="the length of each load (default: 100)")
    add("--functions", type=int, nargs="?", default=0, metavar="N", help="list the N costliest functions, or all")
    add("--profiles", type=Path, metavar="DIRECTORY", help="save the profiles, for callgrind_annotate or KCachegrind")
    add("--check", action="store_true", help="fail if a count is more than 5 %% above the stored one")
    add("--store", action="store_true", help="replace the stored counts")
    options = parser.parse_args()
    machines = json.loads(STORED.read_text())
    stored, failed = machines.setdefault(platform.machine(), {}), []
    for name in options.only:
        profile, messages = measure(name, options)
        count, calls = profile.instructions.total() / messages, profile.calls.total() / messages
        change = f"{count / stored[name] - 1:+.1%} from the stored count" if name in stored else "no stored count"
        print(f"{name}: {count:,.1f} instructions and {calls:.1f} calls per message, {change}", flush=True)
        for function, cost in profile.instructions.most_common(options.functions):
            print(f"{cost / messages:9.1f} {profile.calls[function] / messages:6.2f}  {function}")
        if options.profiles:
            options.profiles.mkdir(parents=True, exist_ok=True)
            (options.profiles / f"callgrind.out.{name}").write_text(profile.text)
        if count > stored.get(name, 0) * (1 + MAX_RISE):
            failed.append(f"{name} ({change})")
        stored[name] = round(count, 1)
    if options.store:
        STORED.write_text(json.dumps(machines, indent=1) + "\n")
    elif options.check and failed:
        sys.exit(
            f"The check failed for {', '.join(failed)}. Find the cause with --functions, or accept it with --store."
        )


if __name__ == "__main__":
    main()
