#!/usr/bin/env python3
"""Measures the resident memory of a server while Kafka transactional ids accumulate.

    bench/resources/transactional_ids.py [IDS] [--random]

The program starts the release build of the server (or ROBUST_SERVER_BIN), and initializes the ids in ten steps. It
prints the memory after each step and after a crash. It fails if the first id has lost its producer, or if the memory
grows by more than 16 MiB and 16 bytes per id in the second half, when the caches are warm.
"""

import argparse
import sys
import tempfile
import time
import uuid
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))

from harness.kafka import RawClient, initialize_ids
from harness.server import Server

STEPS = 10
NOISE_BYTES, ID_BYTES_MAX = 16 << 20, 16
# The time in which the server archives the last ids, and the allocator returns freed memory to the system.
SETTLE_SECONDS = 3


def initialize_first(server):
    with RawClient(server.address("kafka")) as wire:
        response = wire.call("InitProducerId", 1, transactional_id="first", transaction_timeout_ms=60_000)
    return response.producer_id, response.producer_epoch


def measure(server, label):
    time.sleep(SETTLE_SECONDS)
    resident = server.rss_bytes()
    print(f"{label:<40}{resident / 2**20:>8.1f} MiB", flush=True)
    return resident


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("ids", type=int, nargs="?", default=1_000_000)
    parser.add_argument("--random", action="store_true", help="use UUIDs instead of one id per subtask and checkpoint")
    options = parser.parse_args()
    step, results = options.ids // STEPS, []

    def name(number):
        return str(uuid.uuid4()) if options.random else f"job-{number % 8}-{number // 8}"

    with tempfile.TemporaryDirectory() as directory:
        server = Server(directory, workers=4)
        try:
            producer_id, epoch = initialize_first(server)
            measure(server, "empty")
            for first in range(0, STEPS * step, step):
                began = time.monotonic()
                initialize_ids(server.address("kafka"), map(name, range(first, first + step)))
                rate = step / (time.monotonic() - began)
                results.append(measure(server, f"{first + step:,} ids, {rate:,.0f} per second"))
            server.kill_and_restart()
            measure(server, "after a crash")
            assert initialize_first(server) == (producer_id, epoch + 1), "the first id was forgotten"
        finally:
            server.close()
    return 0 if results[-1] - results[STEPS // 2 - 1] <= NOISE_BYTES + ID_BYTES_MAX * options.ids // 2 else 1


if __name__ == "__main__":
    sys.exit(main())
