#!/usr/bin/env python3
"""Runs clients of all protocols against one node or a cluster for a long time, and looks for leaks and lost messages.

ROBUST_SERVER_BIN names the server. check-history must be beside it, or be named by CHECK_HISTORY_BIN.
docs/internals/cluster-testing.md describes the load and the verdict.
"""

import argparse
import contextlib
import importlib
import logging
import signal
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[1:1] = [str(ROOT / path) for path in ("tests/cluster", "tests/interop", "sdk/python/src")]

import churn  # noqa: E402
import limits  # noqa: E402
import messaging  # noqa: E402
import verdict  # noqa: E402
from deployment import RETENTION_SECONDS, Deployment  # noqa: E402
from harness.api import Api  # noqa: E402
from harness.waiting import let_time_pass  # noqa: E402
from moves import Moves  # noqa: E402
from recorder import run_checker  # noqa: E402
from samples import Sampler  # noqa: E402
from workload import Workload, all_clients  # noqa: E402

SAMPLE_SECONDS = 5
PROGRESS_SECONDS = 180
# The pause between two operations of the clients of tests/cluster, in seconds.
PACE = 0.3


def soak_clients(workload):
    # The harness imports this client at its first use. Beside the threads of the other clients, that can take as long
    # as the wait for their first progress, because each file operation gives up the interpreter lock.
    importlib.import_module("rocketmq")
    clients = all_clients(workload)
    # The JetStream client has created this stream without limits.
    retention = {"max_age_ms": 2 * RETENTION_SECONDS * 1000}
    status, body = Api(workload.cluster.nodes[0]).request("PATCH", "streams/orders", retention)
    assert status == 200, body
    if len(workload.cluster.nodes) == 5:
        clients.append(Moves(workload, "moves"))
    return clients + messaging.clients(workload) + limits.clients(workload) + churn.clients(workload)


def print_progress(sampler, nodes):
    def each_node(name):
        return " / ".join(verdict.display(name, sampler.last(f"{node} {name}")) for node in nodes)

    print(
        f"{sampler.time / 60:.0f} min: memory {each_node('anonymous_memory_bytes')}, disk {each_node('disk_bytes')},"
        f" descriptors {each_node('descriptors')}, {sampler.last('created')} new names, {sampler.cores()}"
    )


def sample_for(sampler, minutes, nodes):
    sampler.sample()
    next_report = PROGRESS_SECONDS
    while sampler.time < minutes * 60:
        let_time_pass(SAMPLE_SECONDS - (time.monotonic() - sampler.began) % SAMPLE_SECONDS, "the next sample is due")
        sampler.sample()
        if sampler.time >= next_report:
            next_report += PROGRESS_SECONDS
            print_progress(sampler, nodes)


def soak(deployment, minutes, samples_file):
    """Runs the load, prints the report and returns the failures."""
    nodes, failures = deployment.cluster.nodes, []
    workload = Workload(deployment.cluster, soak_clients, PACE)
    sampler = Sampler(deployment, workload, verdict.COUNTERS, samples_file)
    try:
        with workload:
            sampler.began = time.monotonic()
            sample_for(sampler, minutes, nodes)
        print(f"\nHistory: {workload.summary}")
    except (AssertionError, OSError) as error:
        failures.append(str(error)[:3000])
    if sampler.time >= minutes * 60:
        print(f"CPU: {sampler.cores()}")
        failures += verdict.check_trends(sampler, verdict.warm_up_seconds(minutes), minutes >= verdict.JUDGED_MINUTES)
        failures += verdict.check_counters(sampler, minutes)
        failures += verdict.check_progress(sampler) + verdict.check_alarms(sampler)
    for node in nodes:
        failures += verdict.check_log(node, deployment.startup_lines[node])
    return failures


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, choices=(1, 3, 5), default=1, help="the number of nodes (default: 1)")
    parser.add_argument("--minutes", type=float, default=60, help="the duration of the load (default: 60)")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.stdout.reconfigure(line_buffering=True)
    # A missing checker must not be noticed only at the end.
    run_checker("")
    directory = Path(tempfile.mkdtemp(prefix=f"robustmq-soak-{options.nodes}-"))
    print(f"The samples, the history and the logs stay in {directory}.")
    logging.basicConfig(filename=directory / "clients.log", format="%(asctime)s %(name)s %(message)s")
    with (
        contextlib.closing(Deployment(directory, options.nodes)) as deployment,
        (directory / "samples.csv").open("w", newline="") as samples_file,
    ):
        failures = soak(deployment, options.minutes, samples_file)
        print("", *(f"FAILED: {failure}" for failure in failures), sep="\n")
    if options.minutes < verdict.JUDGED_MINUTES:
        print(f"The trends were not judged, because that needs a run of {verdict.JUDGED_MINUTES} minutes.")
    print(f"The soak test has {'failed' if failures else 'passed'}. Its files are in {directory}.")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
