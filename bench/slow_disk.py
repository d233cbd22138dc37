#!/usr/bin/env python3
"""Measures durable publishing end to end on a disk whose syncs take long, as those of eMMC do.

    bench/slow-disk [--rounds 5] [--seconds 8] [--delays 0,5,20] [--before SERVER]
                    [--only mqtt,kafka,amqp] [--server SERVER] [--bench BENCH] [--print]

Each sync of the server is made to take some milliseconds longer, one sync at a time, by a small
library that is preloaded into it. Reported are rates, latencies, and messages per CPU second of
the server. With --before another server binary is measured in turn with the present one. Writes
the section "Slow disks" of docs/benchmarks.md and bench/results/<date>-<commit>-slow-disk.json.
"""

import argparse
import contextlib
import datetime
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

sys.dont_write_bytecode = True
from section import ROOT, load, put_section

compare = load("compare")

SECTION = "Slow disks"

# What is preloaded. Syncs wait for each other, as flushes of one device do.
SHIM = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <stdlib.h>
#include <time.h>

static pthread_mutex_t device = PTHREAD_MUTEX_INITIALIZER;

static int slowly(const char *name, int file) {
    int (*sync)(int) = (int (*)(int))dlsym(RTLD_NEXT, name);
    const char *delay = getenv("SLOW_DISK_US");
    long us = delay ? atol(delay) : 0;
    struct timespec end;
    pthread_mutex_lock(&device);
    clock_gettime(CLOCK_MONOTONIC, &end);
    end.tv_nsec += us % 1000000 * 1000;
    end.tv_sec += us / 1000000 + end.tv_nsec / 1000000000;
    end.tv_nsec %= 1000000000;
    int result = sync(file);
    int error = errno;
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL) == EINTR) {}
    pthread_mutex_unlock(&device);
    errno = error;
    return result;
}

int fdatasync(int file) { return slowly("fdatasync", file); }
int fsync(int file) { return slowly("fsync", file); }
"""

# Protocol, name, title, arguments of robust-bench.
CASES = [
    ("mqtt", "mqtt-one", "MQTT QoS 1, 1 publisher, 1 in flight",
     "publish --publishers 1 --window 1 --qos 1"),
    ("mqtt", "mqtt-64", "MQTT QoS 1, 64 publishers, 1 in flight each",
     "publish --publishers 64 --window 1 --qos 1"),
    ("mqtt", "mqtt-160", "MQTT QoS 1, 8 publishers, 20 in flight each",
     "publish --publishers 8 --window 20 --qos 1"),
    ("kafka", "kafka", "Kafka acks=all, 4 producers, 2,000 in flight each",
     "publish --publishers 4 --window 2000"),
    ("amqp", "amqp", "AMQP confirms, persistent, 4 publishers, 500 in flight each",
     "publish --publishers 4 --window 500 --persistent"),
]

ABOUT = """\
Written by `bench/slow-disk`. Each `fdatasync` and `fsync` of the server takes at least so long, one
at a time, as on eMMC or a memory card; 0 is the disk as it is. Server and load generator share one
machine. Numbers are medians of all rounds; within a round all servers and delays follow each other.
The first case, one message at a time, shows that the delay is there: its latency is that of a sync
and what the server adds. CPU time is counted in ticks of 10 ms, so it is coarse where little is
done."""


def build_shim(folder):
    source, library = folder / "slow.c", folder / "slow.so"
    source.write_text(SHIM)
    compiler = shutil.which("cc") or shutil.which("gcc") or sys.exit("no C compiler (cc)")
    compare.run(compiler, "-O2", "-Wall", "-shared", "-fPIC", "-o", library, source, "-ldl", "-pthread")
    return library


@contextlib.contextmanager
def environment(**values):
    """Variables for what is started meanwhile."""
    before = dict(os.environ)
    os.environ.update(values)
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


def measure(servers, options, shim, scratch):
    """Runs of every case by server and delay."""
    found = {case[1]: {name: {str(delay): [] for delay in options.delays} for name, _ in servers}
             for case in options.cases}
    for number in range(options.rounds):
        # The other server begins in each round.
        order = servers if number % 2 == 0 else servers[::-1]
        for delay in options.delays:
            for case in options.cases:
                for name, binary in order:
                    result = one(binary, case, delay, shim, options, scratch)
                    found[case[1]][name][str(delay)].append(result)
                    brief = compare.brief(result)
                    compare.say(f"  round {number + 1} {case[1]} {delay:g} ms {name}: {brief}")
    return found


def one(binary, case, delay, shim, options, scratch):
    """One case on a server that is started for it, on a folder of its own."""
    protocol, _, _, arguments = case
    folder = pathlib.Path(tempfile.mkdtemp(prefix="slow-", dir=scratch))
    slow = {"LD_PRELOAD": str(shim), "SLOW_DISK_US": str(int(delay * 1000))} if delay else {}
    with environment(**slow):
        server = compare.start_robust(binary, protocol, folder)
    try:
        with contextlib.suppress(subprocess.TimeoutExpired):
            result = compare.bench(options.bench, protocol, arguments, server, options)
            check_delay(result, case, delay)
            return result
        return {"error": "robust-bench did not end"}
    finally:
        server.stop()
        shutil.rmtree(folder, ignore_errors=True)


def check_delay(result, case, delay):
    """A message alone cannot be acknowledged before its sync is over."""
    if "error" in result or case[1] != "mqtt-one":
        return
    p50 = result["traffic"]["latency"]["p50_us"]
    if p50 < delay * 1000:
        sys.exit(f"syncs take {delay:g} ms but messages only {p50} us: the delay is not in effect")


def report(found, servers, options):
    """The section's text."""
    machine = found["machine"]
    lines = [
        ABOUT, "",
        f"- {found['date']}, commit {found['commit']}, rounds: {options.rounds},"
        f" {options.seconds:g} s each; load average at the end {os.getloadavg()[0]:.1f}",
        f"- {machine['cpu']}, {machine['cores']} cores, {machine['memory_gb']} GB,"
        f" {machine['system']}",
    ]
    lines += [f"- {name}: {version}" for name, version in found["versions"].items()]
    lines += [
        "",
        "| case | ms a sync | server | messages/s | messages per CPU s | p50 us | p99 us | lost |",
        "|---|---|---|---|---|---|---|---|",
    ]
    ratios = []
    for case in options.cases:
        runs_of = found["runs"][case[1]]
        for delay in options.delays:
            for name, _ in servers:
                runs = runs_of[name][str(delay)]
                columns = [
                    compare.spread(compare.values(runs, pick))
                    for pick in (compare.rate, compare.per_cpu, compare.latency("p50_us"),
                                 compare.latency("p99_us"))
                ]
                lost = sum(compare.values(runs, lambda one: one["traffic"]["lost"]))
                cells = " | ".join(columns)
                lines.append(f"| {case[2]} | {delay:g} | {name} | {cells} | {lost:,} |")
            if len(servers) == 2:
                now, before = (runs_of[name][str(delay)] for name, _ in servers)
                cells = " | ".join(
                    compare.spread(compare.ratios(now, before, pick), "{:.2f}")
                    for pick in (compare.rate, compare.per_cpu)
                )
                ratios.append(f"| {case[2]} | {delay:g} | {cells} |")
    if ratios:
        lines += ["", "Now over before, round by round:", "",
                  "| case | ms a sync | rate | per CPU second |", "|---|---|---|---|", *ratios]
    errors = sorted({
        f"{name}, {case}, {delay} ms: {one['error']}"
        for case, by_server in found["runs"].items() for name, by_delay in by_server.items()
        for delay, runs in by_delay.items() for one in runs if "error" in one
    })
    if errors:
        lines += ["", "Runs that failed:", "", *[f"- {error}" for error in errors]]
    return "\n".join(lines) + "\n", not errors


def parse():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=8)
    parser.add_argument("--delays", default="0,5,20", help="milliseconds of a sync")
    parser.add_argument("--only", default="mqtt,kafka,amqp", help="protocols or names of cases")
    parser.add_argument("--threads", type=int, default=1, help="of the load generator")
    parser.add_argument("--before", help="another robust-server binary, measured in turn")
    parser.add_argument("--server", help="a robust-server binary, instead of building one")
    parser.add_argument("--bench", help="a robust-bench binary, instead of building one")
    parser.add_argument("--dir", help="a folder on the disk to measure; what is made is removed")
    parser.add_argument("--print", action="store_true", help="print the section, write no files")
    options = parser.parse_args()
    options.delays = [float(delay) for delay in options.delays.split(",")]
    wanted = options.only.split(",")
    options.cases = [case for case in CASES if case[0] in wanted or case[1] in wanted]
    if options.rounds < 1 or options.seconds <= 0 or not options.cases:
        parser.error("--rounds must be at least 1, --seconds above 0, --only the name of a case")
    compare.build(options)
    return options


def main():
    options = parse()
    servers = [("now", options.server)]
    if options.before:
        servers.append(("before", pathlib.Path(options.before).resolve()))
    now = datetime.datetime.now(datetime.timezone.utc)
    found = {
        "date": now.strftime("%Y-%m-%d"), "commit": compare.commit(), "machine": compare.machine(),
        "rounds": options.rounds, "seconds": options.seconds,
        "versions": {name: compare.output_of(binary, "--version") for name, binary in servers},
    }
    scratch = pathlib.Path(tempfile.mkdtemp(prefix="robustmq-slow-disk-", dir=options.dir))
    try:
        shim = build_shim(scratch)
        found["runs"] = measure(servers, options, shim, scratch)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    page, fine = report(found, servers, options)
    print(page)
    if not options.print:
        put_section(SECTION, page)
        name = f"{now.strftime('%Y%m%d')}-{found['commit']}-slow-disk.json"
        (ROOT / "bench" / "results" / name).write_text(json.dumps(found, indent=1) + "\n")
        compare.say(f"wrote docs/benchmarks.md and bench/results/{name}")
    sys.exit(0 if fine else 1)


if __name__ == "__main__":
    main()
