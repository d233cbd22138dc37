#!/usr/bin/env python3
"""Checks that the disk levels off while all partitions of a compacted topic are busy.

    ~/.cache/robustmq/venv/bin/python bench/storage/compaction.py BINARY [--partitions 1000] [--seconds 900]

A Kafka producer writes every key once, and then updates random keys at a fixed rate. In the last third of the run, the
files must stay below three times the live data plus the records of one `segment.ms`. The free WAL segments and the
reserve file do not count, because they have no content and a fixed size. The program exits with 1 if it misses a goal.
"""

import argparse
import contextlib
import os
import random
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from harness.librdkafka import settings
from harness.server import Server

TOPIC = "table"
VALUE = os.urandom(1_000)
SAMPLE_SECONDS = 5


def write(producer, keys, partitions):
    errors = []
    for key in keys:
        producer.produce(TOPIC, VALUE, b"%d" % key, key % partitions, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(120) == 0 and not errors, errors[:1]


def sample(server):
    """Returns the bytes of the files with content, those of all files, and the delay of the compaction in seconds."""
    metrics = dict(line.rsplit(" ", 1) for line in server.http("/metrics")[1].splitlines() if line.startswith("robust"))
    total, pool, reserve = (float(metrics[f"robust_storage_{name}_bytes"]) for name in ("disk", "pool", "reserve"))
    return total - pool - reserve, total, float(metrics['robust_background_delay_seconds{task="compaction"}'])


def measure(server, options):
    """Prints the figures and returns the goals with their results."""
    admin, config = AdminClient(settings(server)), {"cleanup.policy": "compact", "segment.ms": str(options.segment_ms)}
    admin.create_topics([NewTopic(TOPIC, options.partitions, 1, config=config)])[TOPIC].result(120)
    producer = Producer(settings(server, {"linger.ms": 500, "delivery.report.only.error": True}))
    keys, rate = range(options.partitions * options.keys), options.partitions * options.rate
    for first in range(0, len(keys), 20_000):
        write(producer, keys[first : first + 20_000], options.partitions)
    live, spared = len(keys) * len(VALUE), rate * len(VALUE) * options.segment_ms / 1000
    began, sizes = time.monotonic(), []
    for second in range(1, options.seconds + 1):
        write(producer, random.choices(keys, k=rate), options.partitions)
        time.sleep(max(0, began + second - time.monotonic()))
        if second % SAMPLE_SECONDS == 0:
            used, total, delay = sample(server)
            sizes.append(used)
            print(f"{second} s: {used / 1e6:,.0f} of {total / 1e6:,.0f} MB used, delay {delay:.0f} s", flush=True)
    peak, limit = max(sizes[len(sizes) * 2 // 3 :]), 3 * live + spared
    print(f"written: {(live + rate * len(VALUE) * options.seconds) / 1e6:,.0f} MB, live: {live / 1e6:,.0f} MB")
    print(f"peak of the last third: {peak / 1e6:,.0f} MB, limit: {limit / 1e6:,.0f} MB")
    return {"disk": peak < limit, "rate": time.monotonic() - began < 1.1 * options.seconds}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--partitions", type=int, default=1_000)
    parser.add_argument("--seconds", type=int, default=900)
    parser.add_argument("--keys", type=int, default=1_000, help="the keys of each partition")
    parser.add_argument("--rate", type=int, default=5, help="the updates per second of each partition")
    parser.add_argument("--segment-ms", type=int, default=60_000)
    parser.add_argument("--wal-segment", default="64MiB", help="a smaller run needs a smaller WAL")
    options = parser.parse_args()
    os.environ["ROBUST_SERVER_BIN"] = os.path.abspath(options.binary)
    config = f'[storage]\nsegment_bytes = "{options.wal_segment}"\n'
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(Server(directory, 2, config)) as server:
        missed = [goal for goal, is_met in measure(server, options).items() if not is_met]
    print(f"missed goals: {', '.join(missed) or 'none'}")
    return bool(missed)


if __name__ == "__main__":
    sys.exit(main())
