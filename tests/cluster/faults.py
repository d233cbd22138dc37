#!/usr/bin/env python3
"""Injects faults into three nodes under load, checks the history, and reports how soon the service resumed.

Each node runs in its own network namespace, which needs root. ROBUST_SERVER_BIN names the server, and check-history
must be beside it. The time of a fault ends when a healthy node has stored a message of each protocol.
"""

import argparse
import contextlib
import random
import shutil
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections import defaultdict
from pathlib import Path

sys.path.insert(1, str(Path(__file__).resolve().parent.parent / "interop"))

from harness.cluster import Cluster  # noqa: E402
from harness.waiting import let_time_pass  # noqa: E402
from network import REMOTE_CLIENTS, Network  # noqa: E402
from operations import PROBES, UNAVAILABLE, prepare_probes  # noqa: E402
from workload import Workload  # noqa: E402

RESUME_LIMIT = 5.0
PROCESS_FAULTS = ("kill", "pause")
NETWORK_FAULTS = ("isolate", "drop-from", "drop-to", "delay")
# An attempt can hang on a connection to the old leader, so attempts overlap.
PROBE_INTERVAL = 0.25


def seconds_until_served(node, began):
    """Returns the time from `began` until the node has stored a message of every protocol."""
    served = {}

    def attempt(name):
        with contextlib.suppress(*UNAVAILABLE):
            PROBES[name](node)
            served.setdefault(name, time.monotonic() - began)

    while waiting := PROBES.keys() - served.keys():
        assert time.monotonic() < began + 30, f"{node} has not served {waiting} for 30 s"
        for name in waiting:
            threading.Thread(target=attempt, args=(name,), daemon=True).start()
        time.sleep(PROBE_INTERVAL)
    return max(served.values())


@contextlib.contextmanager
def injected(cluster, fault, node):
    """Applies a fault to a node for the duration of the block."""
    if fault == "kill":
        node.kill()
    elif fault == "pause":
        node.pause()
    elif fault == "delay":
        cluster.network.delay(node, 150)
    for other in cluster.others(node):
        if fault in ("isolate", "drop-from"):
            cluster.network.drop(node, other)
        if fault in ("isolate", "drop-to"):
            cluster.network.drop(other, node)
    yield
    if fault == "kill":
        node.start()
    elif fault == "pause":
        node.resume()
    else:
        cluster.network.heal()


def run_faults(cluster, plan, report=print):
    """Runs pairs of a fault and "leader" or "follower". Returns the times until the service resumed, for each pair."""
    times = defaultdict(list)
    prepare_probes(cluster.nodes[0])
    with Workload(cluster) as workload:
        for number, (fault, role) in enumerate(plan, 1):
            leader = cluster.settle()
            node = leader if role == "leader" else random.choice(cluster.others(leader))
            workload.history.add("note", text=f"{fault} {node} ({role})")
            began = time.monotonic()
            with injected(cluster, fault, node):
                times[fault, role].append(seconds_until_served(random.choice(cluster.others(node)), began))
                # A few faults outlast the 5 s after which the leader gives up the connections of a broker.
                duration = 6 if number % 20 == 0 else random.uniform(0.5, 2)
                let_time_pass(max(0, began + duration - time.monotonic()), "the fault lasts")
            report(f"{number}: {fault} {node} ({role}): served after {times[fault, role][-1]:.2f} s")
        cluster.settle()
    report(f"{workload.summary}; acknowledged: {dict(workload.history.progress)}")
    return times


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", type=int, default=20, help="the number of faults (default: 20)")
    parser.add_argument("--seed", type=int, default=0, help="selects the faults (default: 0)")
    parser.add_argument("--loopback", action="store_true", help="use no namespaces, and so only kill and pause")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    rng = random.Random(options.seed)
    kinds = PROCESS_FAULTS if options.loopback else PROCESS_FAULTS * 2 + NETWORK_FAULTS
    plan = [(rng.choice(kinds), rng.choice(("leader", "leader", "follower"))) for _ in range(options.faults)]
    directory = tempfile.mkdtemp(prefix="robustmq-faults-")
    print(f"If the run fails, its logs and its history stay in {directory}.")
    with contextlib.nullcontext() if options.loopback else Network() as network:
        with contextlib.closing(Cluster(directory, network, more=REMOTE_CLIENTS)) as cluster:
            times = run_faults(cluster.found(), plan, lambda line: print(line, flush=True))
    print("| Fault | Node | Count | Median | Longest |\n|---|---|---|---|---|")
    for (fault, role), each in sorted(times.items()):
        print(f"| {fault} | {role} | {len(each)} | {statistics.median(each):.2f} s | {max(each):.2f} s |")
    if late := sum(seconds > RESUME_LIMIT for each in times.values() for seconds in each):
        return f"{late} faults interrupted the service for more than {RESUME_LIMIT:g} s"
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
