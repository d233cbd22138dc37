#!/usr/bin/env python3
"""Measures what a standby site costs its primary: without one, with one that follows, and with one that is down.

The load is a Kafka producer with records of 1 KiB at a fixed rate, because the standby and the proxy that delays its
traffic run on the same machine and would take CPU time from a saturated primary. The result is the CPU time per message
of the primary's busiest node, which limits the throughput, and of all its nodes. Run it with the Python of the tests.
"""

import argparse
import contextlib
import pathlib
import statistics
import sys
import tempfile
import time

import confluent_kafka

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tests/cluster"))
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tests/interop"))
from harness import kafka
from sites import Sites

CASES = ("none", "following", "down")
BURSTS_PER_SECOND = 100
# In seconds. A standby that is further behind has not caused its full cost.
LAG_MAX = 5


def produce(producer, rate, seconds):
    """Returns the number of acknowledged records."""
    began, errors = time.monotonic(), []
    for burst in range(seconds * BURSTS_PER_SECOND):
        for _ in range(rate // BURSTS_PER_SECOND):
            producer.produce("bench", bytes(1024), on_delivery=lambda error, _: errors.append(error))
        producer.poll(0)
        time.sleep(max(0, began + (burst + 1) / BURSTS_PER_SECOND - time.monotonic()))
    assert producer.flush(60) == 0 and not any(errors)
    return len(errors)


def measure(sites, case, options):
    """Returns the microseconds per message of the busiest node and of all nodes, and the lag in seconds."""
    nodes = sites.primary.nodes
    if case == "following":
        sites.start()
    else:
        for node in nodes:
            if case == "none":
                node.settings["other_site"] = []
            node.start()
        sites.primary.initialize(nodes[0])
    with kafka.RawClient(sites.primary.settle().address("kafka")) as wire:
        kafka.create_topic(wire, "bench")
    producer = confluent_kafka.Producer({"bootstrap.servers": kafka.bootstrap(*nodes), "log_level": 0})
    produce(producer, options.rate, 3)
    before = [node.cpu_seconds() for node in nodes]
    count = produce(producer, options.rate, options.seconds)
    costs = [(node.cpu_seconds() - earlier) / count * 1e6 for node, earlier in zip(nodes, before)]
    return max(costs), sum(costs), max(node.metric("robust_cluster_standby_lag_seconds") for node in nodes)


def main():
    parser = argparse.ArgumentParser(description=__doc__, epilog="ROBUST_SERVER_BIN selects the server.")
    parser.add_argument("--nodes", type=int, default=3, help="nodes of the primary (default: 3)")
    parser.add_argument("--rate", type=int, default=20_000, help="messages per second (default: 20000)")
    parser.add_argument("--seconds", type=int, default=15, help="duration of a round (default: 15)")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of each case (default: 3)")
    parser.add_argument("--round-trip", type=float, default=0.1, help="seconds between the sites (default: 0.1)")
    options, results = parser.parse_args(), {case: [] for case in CASES}
    for case in CASES * options.rounds:
        with tempfile.TemporaryDirectory(prefix="robustmq-bench-") as scratch:
            with contextlib.closing(Sites(pathlib.Path(scratch), (options.nodes, 1), options.round_trip / 2)) as sites:
                results[case].append(measure(sites, case, options))
        print(case, *(f"{value:.2f}" for value in results[case][-1]), file=sys.stderr)
    medians = {case: [statistics.median(column) for column in zip(*rounds)] for case, rounds in results.items()}
    print("| Standby | Busiest node, µs per message | All nodes | Lag |\n|---|---|---|---|")
    for case, (*costs, lag) in medians.items():
        cells = [f"{cost:.1f} ({cost / base - 1:+.1%})" for cost, base in zip(costs, medians["none"])]
        print(f"| {case} | {' | '.join(cells)} | {lag:.1f} s |")
    baseline = [busiest for busiest, *_ in results["none"]]
    print(f"\nThe rounds without a standby differ by {max(baseline) / min(baseline) - 1:.1%}.")
    if medians["following"][-1] > LAG_MAX:
        sys.exit("the result is invalid, because the standby did not keep up; lower --rate")


if __name__ == "__main__":
    main()
