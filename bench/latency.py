#!/usr/bin/env python3
"""Measures the latency of MQTT QoS 1 messages at fixed rates, in about eight minutes.

Each load runs on RobustMQ, on the peers with and without fsync, and on a probe that only writes and syncs the same
bytes at the same rate. The probe tells a slow disk from a stall of the server. The program writes
bench/results/<date>-<commit>-latency.json, and from that file the section "Latency" of docs/benchmarks.md with its chart.

A run in which the hypervisor has paused the machine is discarded as a whole, and repeated. No generator spins, because
that causes such pauses.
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

from benchlib import clusters, latency_page, loads, servers
from benchlib.environment import ROOT, build, commit, log_progress, machine, run
from benchlib.pauses import PauseDetector, StealMeter
from benchlib.section import save_results

# The title, the messages per second (None for one message at a time) and the payload bytes of each load.
LOADS = [
    ("One message in flight", None, 64),
    ("2,500 per second with 4 KiB", 2_500, 4_096),
    ("20,000 per second with 1 KiB", 20_000, 1_024),
]
# The peers run neither of these loads.
CLUSTER_LOAD = ("Three nodes, one message in flight", None, 64)
BACKGROUND_LOAD = ("2,500 per second with 4 KiB, retention and uploads", 2_500, 4_096)
WARM_UP_SECONDS = 1
# Pauses of this share of the time can change the 99th percentile.
PAUSED_SHARE_MAX = 0.003
ATTEMPTS = 3
BLOCK = 4_096
PROBE_FILE_BYTES = 64 << 20
PROBE_WRITE_BYTES = 1 << 20


def percentiles(seconds):
    seconds.sort()
    return {key: seconds[int(share * (len(seconds) - 1))] * 1e6 for key, (_, share) in latency_page.PERCENTILES.items()}


def probe(scratch, rate, size, options):
    """Writes all due messages to a file whose blocks exist, and syncs it. A latency counts from the due time."""
    data, latencies, position = memoryview(os.urandom(PROBE_WRITE_BYTES)), [], 0
    with open(scratch / "probe", "wb", buffering=0) as file:
        # Small writes keep the page cache from using large pages, which a sync would write whole.
        for _ in range(PROBE_FILE_BYTES // BLOCK):
            file.write(bytes(BLOCK))
        os.fsync(file.fileno())
        began = time.perf_counter()
        while (now := time.perf_counter()) < began + options.seconds:
            first = len(latencies)
            count = min(int((now - began) * rate) + 1 - first, PROBE_WRITE_BYTES // size) if rate else 1
            if count == 0:
                time.sleep(max(0, began + first / rate - now))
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
        # A new process inherits the cores of this one.
        *others, last = allowed = sorted(os.sched_getaffinity(0))
        stack.callback(os.sched_setaffinity, 0, allowed)
        os.sched_setaffinity(0, others if options.separate_cores else allowed)
        server = start(scratch)
        stack.callback(server.stop)
        os.sched_setaffinity(0, [last] if options.separate_cores else allowed)
        pace = f"--rate {rate}" if rate else "--window 1"
        arguments = f"pairs --qos 1 --size {size} --warmup {WARM_UP_SECONDS} {pace}"
        report = loads.robust_bench(options.bench, "mqtt", arguments, server, options)
        if rate and "error" not in report:
            micros = report["server"]["cpu_seconds"] * 1e6 / (rate * report["seconds"])
            sleeps = server.sleeps() / (rate * (WARM_UP_SECONDS + report["seconds"]))
            log_progress(f"{server.name}: {micros:.0f} µs of CPU time and {sleeps:.1f} sleeps per message")
    if "error" in report:
        return {"error": "failed"}
    traffic = report["traffic"]
    # The percentiles would leave out the slowest messages.
    if traffic["lost"] or traffic["latency"]["count"] < 0.99 * (rate or 0) * report["seconds"]:
        return {"error": "does not keep up"}
    cores = report["server"]["cpu_seconds"] / report["seconds"]
    return {key: traffic["latency"][key] for key in latency_page.PERCENTILES} | {"cores": cores}


class Cluster(clusters.Robust):
    """Three nodes, with the clients on the leader."""

    def __init__(self, binary, scratch):
        super().__init__(scratch)
        try:
            self.start("mqtt", binary)
            leader = clusters.retry(self.leader, "the cluster has a leader")
            clusters.retry(lambda: servers.is_open(leader.port), "the leader accepts clients")
        except BaseException:
            self.stop()
            raise
        self.port, self.pid = leader.port, leader.pid


def measure_with_tier(scratch, rate, size, options):
    """Measures a server that uploads every few seconds and keeps half of the messages."""
    # The bucket is in memory, because the writes of a real one would not go to the server's disk.
    with tempfile.TemporaryDirectory(dir="/dev/shm") as bucket:
        settings = f'[default_stream]\nmax_age = "{int(options.seconds / 2)}s"\n'
        settings += f'[tier]\nurl = "file://{bucket}"\nlocal_max_age = "{int(options.seconds / 4)}s"\n'
        start = functools.partial(servers.start_robust, options.server, "mqtt", settings=settings)
        result = measure(start, scratch, rate, size, options)
        uploaded = sum(path.stat().st_size for path in pathlib.Path(bucket).rglob("*"))
    return result if uploaded >= rate * size else {"error": "no uploads"}


def systems_of(load, options):
    """Returns the function that measures each system under a load."""

    def server(start, *arguments, **named):
        return functools.partial(measure, functools.partial(start, *arguments, **named))

    if load == CLUSTER_LOAD:
        return {"robustmq": server(Cluster, options.server)}
    if load == BACKGROUND_LOAD:
        return {"robustmq": measure_with_tier, "probe": probe}
    return {
        "robustmq": server(servers.start_robust, options.server, "mqtt"),
        "probe": probe,
        "nats-sync": server(servers.start_nats_for_mqtt, syncs=True),
        "nats": server(servers.start_nats_for_mqtt, syncs=False),
        "mosquitto": server(servers.start_mosquitto),
    }


def run_without_pauses(run_system, rate, size, options):
    """Returns the result of the first run in which the machine was not paused, or an error."""
    for _ in range(ATTEMPTS):
        # Otherwise the kernel would write one server's data while the next one waits for fsync.
        os.sync()
        with tempfile.TemporaryDirectory(prefix="robustmq-bench-", dir=options.directory) as directory:
            with StealMeter() as steal, PauseDetector() as pauses:
                result = run_system(pathlib.Path(directory), rate, size, options)
        if pauses.share <= PAUSED_SHARE_MAX:
            return result | {"steal": steal.share}
        log_progress(f"discarded a run, because the machine was paused for {pauses.share:.1%} of it")
    return {"error": "the machine was paused", "steal": steal.share}


def measure_all(options):
    results, longest = {}, options.seconds
    chosen = options.rate and [(f"{options.rate:,} per second with {options.size:,} bytes", options.rate, options.size)]
    for load in chosen or [*LOADS, BACKGROUND_LOAD, CLUSTER_LOAD]:
        title, rate, size = load
        options.seconds, results[title] = longest if rate else longest / 6, {}
        for name, run_system in systems_of(load, options).items():
            if options.only and name not in options.only:
                continue
            one = results[title][name] = run_without_pauses(run_system, rate, size, options)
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
    add("--rate", type=int, help="measure only this number of messages per second, and write no files")
    add("--size", type=int, default=4_096, help="the payload bytes for --rate (default: 4096)")
    add("--separate-cores", action="store_true", help="keep the server off the generator's core, and write no files")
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
    if not (options.print or options.only or options.rate or options.separate_cores):
        save_results(results, latency_page.KIND)
        latency_page.write()
    return 1 if any("error" in load.get("robustmq", {}) for load in results["loads"].values()) else 0


if __name__ == "__main__":
    sys.exit(main())
