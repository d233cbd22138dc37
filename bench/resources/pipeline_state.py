#!/usr/bin/env python3
"""Checks that the hourly averages of a fleet are exact through `kill -9`, and that one reading writes at most 20 kB.

    bench/resources/pipeline_state.py BINARY [--devices 500000]

Each device sends two readings for one hour, and then one that closes its window. The server has the default limits,
and is killed in the middle of each of these rounds.
"""

import argparse
import contextlib
import json
import os
import re
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))

from harness.server import Server
from harness.tasks import payloads, send, stream, table, wait_for_status

START_SECONDS = 1_767_225_600
WRITTEN_BYTES_MAX = 20_000
# A pipeline without results commits every 5 seconds.
COMMIT_SECONDS = 6
WINDOW = {"window": "1h", "time": "value.t", "time_unit": "s", "aggregate": {"n": "count()", "mean": "mean(value.v)"}}
CONFIG = stream("in") + stream("out") + table("pipeline", name="p", from_="in/+", to="out/{group}", **WINDOW)


def send_readings(server, devices, second):
    send(server, ((f"in/{device}", {"t": START_SECONDS + second, "v": device + second}) for device in devices))


def written_bytes(server):
    """Waits until the pipeline has committed its input, and returns the bytes written to the write-ahead log."""
    status = wait_for_status(server, "pipelines/p", 600, state="running", backlog=0)
    assert status["dead_lettered"] == 0, status
    time.sleep(COMMIT_SECONDS)
    return int(re.search(r"^robust_storage_written_bytes_total (\d+)", server.http("/metrics")[1], re.MULTILINE)[1])


def measure(server, count):
    for second in (0, 1, 3_600):
        send_readings(server, range(count // 2), second)
        began = time.monotonic()
        server.kill_and_restart()
        wait_for_status(server, "pipelines/p", 600, state="running")
        print(f"The pipeline ran again {time.monotonic() - began:.1f} s after a kill.", flush=True)
        send_readings(server, range(count // 2, count), second)
    before = written_bytes(server)
    send_readings(server, [0], 3_601)
    written = written_bytes(server) - before
    print(f"One reading wrote {written:,} bytes. The server uses {server.rss_bytes() / 1e6:,.0f} MB.")
    found = sorted((one["mean"], one["n"], one["group"]) for one in map(json.loads, payloads(server, "out")))
    assert found == [(device + 0.5, 2, f"in/{device}") for device in range(count)], "the averages are wrong"
    print(f"All {count:,} averages are exact.")
    assert written <= WRITTEN_BYTES_MAX


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--devices", type=int, default=500_000)
    options = parser.parse_args()
    os.environ["ROBUST_SERVER_BIN"] = os.path.abspath(options.binary)
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(Server(directory, more=CONFIG)) as server:
        server.start_timeout = 300
        measure(server, options.devices)


if __name__ == "__main__":
    main()
