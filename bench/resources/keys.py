#!/usr/bin/env python3
"""Measures the memory of purged keys, and the time of requests to a large key-value bucket.

    bench/resources/keys.py BINARY [--purged 10000000] [--keys 1000000] [--value-bytes 50] [--values 1]

The first part creates and purges keys while one older key stays, and prints the memory after each tenth. The second
part fills a bucket, and prints the round-trip times of requests for random keys before and after a restart. The time of
a purge includes one fsync, as that of a put does. A count of 0 skips its part. With more than one value per key, the
stream of the second part has no limit per subject, and the values of a key lie far apart.
"""

import argparse
import os
import random
import statistics
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))

from state import SlowStartServer, settled_memory

from harness.bucket import RawBucket

# The number of keys that exist at the same time in the first part.
ROUND = 2_000
REQUESTS = 200


def print_memory(server, label):
    resident = settled_memory(server)
    state = float(server.http("/metrics")[1].split("\nrobust_storage_state_memory_bytes ")[1].split()[0])
    print(f"| {label} | {resident / 1e6:.1f} | {state / 1e6:.2f} |", flush=True)


def purged_keys(server, options):
    print("| Purged keys | Resident MB | Storage state MB |\n|---|---|---|")
    tenth = options.purged // 10
    with RawBucket(server) as bucket:
        bucket.put(["settings"])
        for part in range(10):
            numbers = range(part * tenth, (part + 1) * tenth)
            for start in range(0, tenth, ROUND):
                bucket.put([f"lock.{number}" for number in numbers[start : start + ROUND]], options.value_bytes)
                bucket.purge("lock.>")
            assert bucket.state()["num_subjects"] == 1
            print_memory(server, f"{numbers.stop:,}")
    server.stop()
    server.start()
    print_memory(server, "after a restart")


def key(number):
    return f"{number % 1000}.{number}"


def open_bucket(server, options):
    return RawBucket(server, max_msgs_per_subject=1 if options.values == 1 else -1)


def print_times(server, options, label):
    keys = [key(number) for number in random.sample(range(options.keys), min(REQUESTS, options.keys))]
    with open_bucket(server, options) as bucket:
        requests = {
            "info": lambda _: bucket.state()["num_subjects"] == options.keys,
            "watch": lambda name: len(bucket.watch(name)) == options.value_bytes,
            "purge": lambda name: bucket.purge(name) == options.values,
            "info after purges": lambda _: bucket.state()["num_subjects"] == options.keys - len(keys),
            "put": lambda name: bucket.put([name] * options.values, options.value_bytes) == options.values,
        }
        for kind, request in requests.items():
            times = []
            for name in keys:
                start = time.perf_counter()
                assert request(name), f"{kind} of {name} has a wrong result"
                times.append(1000 * (time.perf_counter() - start))
            print(f"| {kind}{label} | {statistics.median(times):.2f} | {max(times):.2f} |", flush=True)


def large_bucket(server, options):
    print(f"| Request with {options.keys:,} keys | Median ms | Maximum ms |\n|---|---|---|")
    with open_bucket(server, options) as bucket:
        bucket.put([key(number) for number in range(options.keys)] * options.values, options.value_bytes)
    print_times(server, options, "")
    server.stop()
    server.start()
    print_times(server, options, " after a restart")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--purged", type=int, default=10_000_000)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=50)
    parser.add_argument("--values", type=int, default=1)
    options = parser.parse_args()
    os.environ["ROBUST_SERVER_BIN"] = os.path.abspath(options.binary)
    for part, count in (purged_keys, options.purged), (large_bucket, options.keys):
        if count:
            with tempfile.TemporaryDirectory() as directory, closing(SlowStartServer(directory, workers=1)) as server:
                part(server, options)
            print()


if __name__ == "__main__":
    main()
