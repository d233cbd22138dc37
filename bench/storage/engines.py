#!/usr/bin/env python3
"""Compares the storage engines, and prints the table of docs/guides/storage/engines.md.

    bench/storage/engines.py BINARY [--seconds 10] [--engines journal rocksdb memory]

BINARY is a release build with the feature `rocksdb`, and robust-bench must be in the same directory. Each workload
runs against a new server. Every acknowledgement of the two disk engines follows an fsync.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))

from harness.server import Server, binary

ENGINES = ["journal", "rocksdb", "memory"]
# The protocol and the further arguments of robust-bench. The limits keep the memory engine below 2 GB.
WORKLOADS = {
    "MQTT QoS 1, one in flight": ("mqtt", "publish --qos 1 --publishers 1 --window 1 --size 100 --messages 100000"),
    "MQTT QoS 1, 16 pairs": ("mqtt", "pairs --qos 1 --publishers 16 --window 64 --size 100 --messages 2000000"),
    "AMQP durable queue": ("amqp", "queue --persistent --publishers 2 --subscribers 2 --size 1024 --messages 500000"),
    "Kafka, batches of 500 KB": (
        "kafka",
        "publish --publishers 1 --batch 500 --window 2000 --size 1000 --messages 1000000",
    ),
}


def written_bytes(server):
    """Returns the bytes that the server has written to the disk, by the kernel's count."""
    counters = dict(line.split(": ") for line in Path(f"/proc/{server.process.pid}/io").read_text().splitlines())
    return int(counters["write_bytes"])


def measure(engine, protocol, arguments, seconds):
    """Returns the cells of one row."""
    with tempfile.TemporaryDirectory() as directory:
        server = Server(directory, workers=2, more=f'[storage]\nengine = "{engine}"\n[memory]\nbudget = "8GiB"\n')
        try:
            host, port = server.address(protocol)
            command = [binary().with_name("robust-bench"), *arguments.split(), "--protocol", protocol]
            command += ["--address", f"{host}:{port}", "--duration", str(seconds), "--json"]
            traffic = json.loads(subprocess.check_output(command))["traffic"]
            memory, written = server.rss_bytes(peak=True), written_bytes(server)
            started = time.monotonic()
            server.kill_and_restart()
            restart = time.monotonic() - started
        finally:
            server.close()
    rate, p99_ms = traffic["published_per_second"], traffic["latency"]["p99_us"] / 1000
    each = written / traffic["published"]
    return [f"{rate:,.0f}", f"{p99_ms:.1f}", f"{each:,.0f}", f"{memory / 1e6:,.0f}", f"{restart:.1f}"]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--seconds", type=int, default=10)
    parser.add_argument("--engines", nargs="+", choices=ENGINES, default=ENGINES)
    options = parser.parse_args()
    os.environ["ROBUST_SERVER_BIN"] = os.path.abspath(options.binary)
    print("| Workload | Engine | Messages/s | p99 in ms | Disk bytes per message | Peak memory in MB | Restart in s |")
    print("|---|---|---|---|---|---|---|")
    for name, (protocol, arguments) in WORKLOADS.items():
        for engine in options.engines:
            cells = measure(engine, protocol, arguments, options.seconds)
            print("| " + " | ".join([name, f"`{engine}`", *cells]) + " |", flush=True)


if __name__ == "__main__":
    main()
