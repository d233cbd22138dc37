#!/usr/bin/env python3
"""Checks that an idle server with stored messages writes at most 20 MB a day.

    bench/resources/idle_writes.py BINARY [--hours 24] [--speed 100] [--in-memory]

libfaketime makes the clocks of the server run `--speed` times as fast. The result is `write_bytes` of the process,
which counts whole pages, so the temporary directory must be on a disk.
"""

import argparse
import contextlib
import re
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))

from harness.api import Api
from harness.server import Server, shifted_clock
from harness.tasks import send, stream

DAILY_BYTES_MAX = 20e6
# The writes that follow a start end within this time.
SETTLING_SECONDS = 600
# On the fast clock, every fsync would count as slow.
CONFIG = '[alarms]\nmax_fsync_latency = "1h"\n' + stream("in")


def written_bytes(server):
    return int(re.search(r"^write_bytes: (\d+)", Path(f"/proc/{server.process.pid}/io").read_text(), re.M)[1])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--hours", type=float, default=24)
    parser.add_argument("--speed", type=int, default=100)
    parser.add_argument("--in-memory", action="store_true", help="set history.persist = false")
    options = parser.parse_args()
    Server.program = options.binary.resolve()
    config = CONFIG + ("[history]\npersist = false\n" if options.in_memory else "")

    with tempfile.TemporaryDirectory() as directory, contextlib.closing(Server(Path(directory), 1, config)) as server:
        send(server, ((f"in/{number}", "x" * 100) for number in range(1000)))
        for number in range(20):
            assert Api(server).request("PUT", f"queues/q{number}", {})[0] == 200
        assert written_bytes(server) > 0, "the file system counts no writes; set TMPDIR to a directory on a disk"
        server.stop()

        server.start(shifted_clock(f"+0 x{options.speed}") | {"FAKETIME_DONT_FAKE_MONOTONIC": "0"})
        time.sleep(SETTLING_SECONDS / options.speed)
        before = written_bytes(server)
        time.sleep(options.hours * 3600 / options.speed)
        daily = (written_bytes(server) - before) * 24 / options.hours
        times = Api(server).get("overview/history")["times_ms"]

    print(f"{daily / 1e6:.1f} MB a day; {len(times)} samples cover {(times[-1] - times[0]) / 3.6e6:.1f} hours")
    if daily > DAILY_BYTES_MAX:
        sys.exit(f"the goal is at most {DAILY_BYTES_MAX / 1e6:.0f} MB a day")


if __name__ == "__main__":
    main()
