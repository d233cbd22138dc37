#!/usr/bin/env python3
"""Measures the latency of MQTT QoS 1 messages at fixed rates, in about seven minutes.

Each load runs on RobustMQ, on the peers with and without fsync, and on a probe that only writes and syncs the same
bytes at the same rate. The probe tells a slow disk from a stall of the server. The program writes
bench/results/<date>-<commit>-latency.json, and from that file the section "Latency" of docs/benchmarks.md with its chart.
"""

import argparse
import contextlib
import datetime
import functools
import os
import pathlib
import signal
import sys
import tempfile
import time

from benchlib import latency_page, loads, servers
from benchlib.environment import ROOT, build, commit, log_progress, machine, run
from benchlib.section import save_results

# The title, the messages per second (None for one message at a time) and the payload bytes of each load.
LOADS = [
    ("One message in flight", None, 64),
    ("2,500 per second with 4 KiB", 2_500, 4_096),
    ("20,000 per second with 1 KiB", 20_000, 1_024),
]
BLOCK = 4_096
PROBE_FILE_BYTES = 64 << 20
PROBE_WRITE_BYTES = 1 << 20


def percentiles(seconds):
    seconds.sort()
    return {key: seconds[int(share * (len(seconds) - 1))] * 1e6 for key, (_, share) in latency_page.PERCENTILES.items()}


def probe(scratch, rate, size, seconds):
    """Writes all due messages to a file whose blocks exist, and syncs it. A latency counts from the due time."""
    data, latencies, position = memoryview(os.urandom(PROBE_WRITE_BYTES)), [], 0
    with open(scratch / "probe", "wb", buffering=0) as file:
        # Small writes keep the page cache from using large pages, which a sync would write whole.
        for _ in range(PROBE_FILE_BYTES // BLOCK):
            file.write(bytes(BLOCK))
        os.fsync(file.fileno())
        began = time.perf_counter()
        while (now := time.perf_counter()) < began + seconds:
            first = len(latencies)
            count = min(int((now - began) * rate) + 1 - first, PROBE_WRITE_BYTES // size) if rate else 1
            if count == 0:
                continue
            length = -(-count * size // BLOCK) * BLOCK
            position = position if position + length <= PROBE_FILE_BYTES else 0
            position += os.pwrite(file.fileno(), data[:length], position)
            os.fdatasync(file.fileno())
            done = time.perf_counter()
            latencies += [done - (began + number / rate if rate else now) for number in range(first, first + count)]
    return percentiles(latencies)


def measure(start, scratch, rate, size, options):
    """Returns the percentiles of one server in microseconds, or an error."""
    with contextlib.ExitStack() as stack:
        server = start(scratch)
        stack.callback(server.stop)
        pace = f"--rate {rate}" if rate else "--window 1"
        report = loads.robust_bench(options.bench, "mqtt", f"pairs --qos 1 --size {size} {pace}", server, options)
    if "error" in report:
        return {"error": "failed"}
    traffic = report["traffic"]
    # The percentiles would leave out the slowest messages.
    if traffic["lost"] or traffic["latency"]["count"] < 0.99 * (rate or 0) * report["seconds"]:
        return {"error": "does not keep up"}
    cores = report["server"]["cpu_seconds"] / report["seconds"]
    return {key: traffic["latency"][key] for key in latency_page.PERCENTILES} | {"cores": cores}


def measure_all(options):
    starts = {
        "robustmq": functools.partial(servers.start_robust, options.server, "mqtt"),
        "probe": None,
        "nats-sync": functools.partial(servers.start_nats_for_mqtt, syncs=True),
        "nats": functools.partial(servers.start_nats_for_mqtt, syncs=False),
        "mosquitto": servers.start_mosquitto,
    }
    results, longest = {}, options.seconds
    for title, rate, size in LOADS:
        options.seconds, results[title] = longest if rate else longest / 6, {}
        for name, start in starts.items():
            if options.only and name not in options.only:
                continue
            # Otherwise the kernel would write one server's data while the next one waits for fsync.
            os.sync()
            with tempfile.TemporaryDirectory(prefix="robustmq-bench-", dir=options.directory) as directory:
                scratch = pathlib.Path(directory)
                one = (
                    measure(start, scratch, rate, size, options)
                    if start
                    else probe(scratch, rate, size, options.seconds)
                )
            results[title][name] = one
            log_progress(f"{title}: {' '.join(latency_page.cells(name, one))}")
    options.seconds = longest
    return results


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--server", help="a robust-server binary (default: ROBUST_SERVER_BIN, or else `make build` runs)")
    add("--bench", help="a robust-bench binary (default: the one beside the server)")
    add("--commit", help="the commit of the server binary (default: that of the source tree)")
    add("--seconds", type=float, default=30, help="length of a run at a fixed rate (default: 30)")
    add("--only", nargs="+", choices=latency_page.SYSTEMS, help="measure only these, and write no files")
    add("--directory", help="where the servers store their data (default: the temporary directory)")
    add("--print", action="store_true", help="print the results, and write no files")
    add("--render", action="store_true", help="only write the section and the chart from the stored results")
    options = parser.parse_args()
    if options.render:
        return latency_page.write()
    options.threads = 1
    build(options)
    peers = ["mosquitto", "nats-server"]
    run(ROOT / "scripts" / "install-peers.sh", *peers, stdout=sys.stderr)
    # SIGTERM also stops the servers.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results = {
        "date": f"{datetime.datetime.now(datetime.UTC):%Y-%m-%d}",
        "commit": options.commit or commit(),
        "machine": machine(),
        "versions": {name: servers.version_of(name) for name in peers},
        "seconds": options.seconds,
        "loads": measure_all(options),
    }
    print(latency_page.results_table(results))
    if not options.print and not options.only:
        save_results(results, latency_page.KIND)
        latency_page.write()
    return 1 if any("error" in load.get("robustmq", {}) for load in results["loads"].values()) else 0


if __name__ == "__main__":
    sys.exit(main())
