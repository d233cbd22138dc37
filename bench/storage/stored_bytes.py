#!/usr/bin/env python3
"""Measures the bytes that a message takes in storage, and what their compression costs.

    ~/.cache/robustmq/venv/bin/python bench/storage/stored_bytes.py BINARY --baseline OTHER_BINARY [--scale 0.1]

A reading is about 92 bytes of JSON, which one of 100 devices publishes with MQTT QoS 1. The parts are:

  bytes    The size of the data files and of the objects per reading, including their indexes.
  cpu      The server's CPU time per message at half of the highest rate, until all messages are in data files and no
           compression is outstanding. Both builds get the rate of the baseline. The readings are then read in sequence.
  key      The median time of a JetStream direct get of a random key. The data files are in the page cache.
  commits  The p99 of commits of 12 kB of readings, 1,000 times per second, with a WAL so small that it is flushed often.
  small    The disk space of a new server that has received 5 MB, after three minutes.

The scale 0.1 takes about three minutes. The program exits with 1 if it misses a target.
"""

import argparse
import contextlib
import functools
import itertools
import os
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))
from benchlib.environment import log_progress
from benchlib.pipelined import mqtt_client, nats_client
from benchlib.servers import ProcessUsage
from benchlib.telemetry import DEVICES, await_acks, publishes, random_bytes, readings
from harness import kafka
from harness.mqtt_packets import packet, text
from harness.s3 import to_toml
from harness.server import Server
from harness.tier import metric, with_jetstream
from harness.waiting import wait_until

BURST, BURSTS_IN_FLIGHT = 200, 4
# The keys take several times the cache for decompressed blocks, so most gets miss it.
KEYS = 300_000
# With this limit, a deletion makes the server flush its whole WAL.
FLUSH_ON_DELETION = {"storage.erase_within": "2s"}


class MeasuredServer(ProcessUsage, Server):
    user = None

    @property
    def pid(self):
        return self.process.pid


@contextlib.contextmanager
def started(binary, settings):
    os.environ["ROBUST_SERVER_BIN"] = str(binary)
    with tempfile.TemporaryDirectory() as directory:
        config = to_toml(settings).replace("DIRECTORY", directory)
        with contextlib.closing(MeasuredServer(directory, 2, config)) as server:
            yield server


def in_bursts(packets, count):
    return [b"".join(itertools.islice(packets, BURST)) for _ in range(count // BURST)]


def send(server, bursts, count, rate=float("inf")):
    """Publishes `count` messages, for which it repeats the bursts. Returns the rate that it has reached."""
    with mqtt_client(server, "gateway") as client:
        began = time.monotonic()
        for number, burst in zip(range(count // BURST), itertools.cycle(bursts)):
            time.sleep(max(0, began + number * BURST / rate - time.monotonic()))
            client.sendall(burst)
            if number >= BURSTS_IN_FLIGHT:
                await_acks(client, BURST)
        await_acks(client, min(count, BURSTS_IN_FLIGHT * BURST))
        return count / (time.monotonic() - began)


def create_stream(server):
    with_jetstream(server, lambda js: js.add_stream(name="readings", subjects=["factory.>"], allow_direct=True))


def flush(server):
    """Waits until all messages are in data files, and no compression is outstanding."""

    async def delete_a_stream(js):
        await js.add_stream(name="deleted")
        await js.publish("deleted", b"")
        await js.delete_stream("deleted")

    # The first erasure can have begun before the last message.
    for _ in range(2):
        before = metric(server, "storage_erasures_total")
        with_jetstream(server, delete_a_stream)
        wait_until(lambda before=before: metric(server, "storage_erasures_total") > before, "the flush", 120, 0.7)
    backlog = "storage_compression_backlog_bytes"
    if backlog in server.http("/metrics")[1]:
        wait_until(lambda: metric(server, backlog) == 0, "the deferred compression", 300, 0.7)


def stored_sizes(binary, in_flight, count, packets):
    """Returns the bytes per reading in the data files and in the bucket."""
    tier = {"tier.url": "file://DIRECTORY/objects", "tier.max_disk_percent": 100}
    with started(binary, tier | FLUSH_ON_DELETION) as server, contextlib.ExitStack() as stack:
        devices = itertools.cycle([stack.enter_context(mqtt_client(server, f"sensor-{n:05}")) for n in range(DEVICES)])
        for _ in range(count // in_flight):
            senders = list(itertools.islice(devices, in_flight))
            for device in senders:
                device.sendall(next(packets))
            for device in senders:
                await_acks(device, 1)

        flush(server)
        wait_until(lambda: metric(server, "storage_tier_backlog_bytes") == 0, "the upload", 60, 0.5)
        assert metric(server, 'tenant_stored_bytes{tier="object"}') > 92 * count, "the upload is incomplete"
        in_bucket = sum(path.stat().st_size for path in (server.directory / "objects").rglob("*.pack"))
        return metric(server, "storage_data_file_bytes") / count, in_bucket / count


def measure_bytes(binary, _options):
    # In a large fleet, the devices publish in no order, and each occurs only once in an object.
    fleet = random.Random(1).sample(range(1_000_000), 50_000)
    for name, in_flight, count, devices, limit in (
        ("1 in flight", 1, 5_000, range(DEVICES), 35),
        ("100 in flight", 100, 20_000, range(DEVICES), 35),
        ("a million devices", 100, len(fleet), fleet, None),
    ):
        sizes = stored_sizes(binary, in_flight, count, publishes(readings(), devices))
        for place, size in zip(("data files", "the bucket"), sizes):
            yield f"Bytes per reading in {place}, {name}", size, limit


def read_with_kafka(server, count):
    with kafka.RawClient(server.address("kafka")) as client:
        offset = 0
        while offset < count:
            fetched = bytes(kafka.fetch(client, "readings", offset).records).count(b'"ok"}')
            assert fetched, f"offset {offset} is unreadable"
            offset += fetched


def read_with_mqtt(server, count):
    with mqtt_client(server, "reader") as client:
        client.sendall(packet(0x82, b"\0\1" + text("$stream/readings@first/factory/#") + b"\0"))
        data = b""
        while count:
            # The end of the last read can have the start of a match.
            data = data[-4:] + (chunk := client.recv(1 << 20))
            assert chunk, "the server closed the connection"
            count -= data.count(b'"ok"}')


# Each load with its payloads, its number of messages and its limit for the CPU time.
LOADS = {
    "reading": (readings, 5_000_000, 1.3),
    "92 random bytes": (functools.partial(random_bytes, 92), 5_000_000, 1.05),
    "1,024 random bytes": (functools.partial(random_bytes, 1_024), 1_500_000, 1.05),
}


@functools.cache
def bursts_and_highest_rate(binary, payloads, count):
    bursts = in_bursts(publishes(payloads()), 60_000)
    with started(binary, {}) as server:
        create_stream(server)
        return bursts, send(server, bursts, count)


def measure_cpu(binary, options):
    for name, (payloads, messages, factor) in LOADS.items():
        count = int(messages * options.scale) // BURST * BURST
        bursts, highest_rate = bursts_and_highest_rate(options.baseline, payloads, count)
        with started(binary, FLUSH_ON_DELETION) as server:
            create_stream(server)
            before = server.cpu_seconds()
            rate = send(server, bursts, count, highest_rate / 2)
            flush(server)
            yield f"CPU time per {name}, ns", (server.cpu_seconds() - before) * 1e9 / count, times(factor)
            yield f"Stored bytes per {name}", metric(server, "storage_data_file_bytes") / count, None
            yield f"Messages per second, {name}", rate, None
            if payloads is not readings:
                continue

            for protocol, read in (("Kafka", read_with_kafka), ("MQTT", read_with_mqtt)):
                before = server.cpu_seconds()
                read(server, count)
                nanoseconds = (server.cpu_seconds() - before) * 1e9 / count
                yield f"CPU time to read an old reading with {protocol}, ns", nanoseconds, times(1.5)


def measure_key(binary, options):
    with started(binary, FLUSH_ON_DELETION) as server:
        create_stream(server)
        send(server, in_bursts(publishes(readings(), range(KEYS)), KEYS), KEYS)
        flush(server)

        seconds = []
        with nats_client(server, "SUB reply 1\r\n") as client:
            for key in random.Random(1).choices(range(KEYS), k=int(20_000 * options.scale)):
                began, reply = time.perf_counter(), b""
                client.sendall(b"PUB $JS.API.DIRECT.GET.readings.factory.line1.sensor-%05d.data reply 0\r\n\r\n" % key)
                while b'"ok"}\r\n' not in reply:
                    reply += (chunk := client.recv(4_096))
                    assert chunk, "the server closed the connection"
                seconds.append(time.perf_counter() - began)
        yield "Time to get an old key, µs", statistics.median(seconds) * 1e6, lambda baseline: baseline + 100


def measure_commits(binary, options):
    source, seconds = readings(), []
    packets = itertools.cycle(list(publishes(b"".join(itertools.islice(source, 130)) for _ in range(200))))
    with started(binary, {"storage.segment_bytes": "8MiB"}) as server, mqtt_client(server, "gateway") as client:
        while metric(server, "storage_flushes_total") == 0:
            client.sendall(b"".join(itertools.islice(packets, 100)))
            await_acks(client, 100)

        start = time.perf_counter()
        for number in range(int(50_000 * options.scale)):
            time.sleep(max(0, start + number / 1_000 - time.perf_counter()))
            began = time.perf_counter()
            client.sendall(next(packets))
            await_acks(client, 1)
            seconds.append(time.perf_counter() - began)
        yield "p99 of commits during flushes, µs", statistics.quantiles(seconds, n=100)[-1] * 1e6, times(1.2)


def measure_small(binary, options):
    """Each reading has its own commit. The scale shortens only the time, so it raises the write rate."""
    commits, packets = 5_000_000 // 92, publishes(readings())
    with started(binary, {}) as server, mqtt_client(server, "gateway") as client:
        began, seconds = time.monotonic(), 180 * options.scale
        for number in range(commits):
            time.sleep(max(0, began + seconds * number / commits - time.monotonic()))
            client.sendall(next(packets))
            await_acks(client, 1)
        used = sum(path.stat().st_blocks * 512 for path in server.data.rglob("*"))
        yield "Disk space with 5 MB of messages, MiB", used / 2**20, 100


def times(factor):
    return lambda baseline: baseline * factor


# A part yields the title, the value and the limit of each row. A limit can be a function of the baseline's value.
PARTS = {
    "bytes": measure_bytes,
    "cpu": measure_cpu,
    "key": measure_key,
    "commits": measure_commits,
    "small": measure_small,
}


def compare(part, options):
    """Prints the medians of a part, and returns the titles of the rows that miss their targets."""
    values, limits, missed = {}, {}, []
    builds = list(enumerate([options.baseline, options.server]))
    for number in range(options.rounds):
        # The order alternates, so that a drift in the machine's speed favors no build.
        for column, binary in reversed(builds) if number % 2 else builds:
            log_progress(f"{part}: {binary}")
            for title, value, limit in PARTS[part](binary, options):
                values.setdefault(title, ([], []))[column].append(value)
                limits[title] = limit

    for title, limit in limits.items():
        baseline, value = map(statistics.median, values[title])
        target = limit(baseline) if callable(limit) else limit
        shown = f"{target:,.0f}" if target else ""
        print(f"| {title} | {baseline:,.0f} | {value:,.0f} | {value / baseline:.2f} | {shown} |", flush=True)
        if target and value > target:
            missed.append(title)
    return missed


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("server", type=os.path.abspath, metavar="BINARY")
    add("--baseline", type=os.path.abspath, metavar="OTHER_BINARY", help="the build to compare with (default: BINARY)")
    add("--only", nargs="+", choices=PARTS, default=PARTS, metavar="PART", help=", ".join(PARTS))
    add("--rounds", type=int, default=1, help="default: 1")
    add("--scale", type=float, default=1, help="a factor for the numbers of messages and the times (default: 1)")
    options = parser.parse_args()
    options.baseline = options.baseline or options.server

    print("| Measurement | Baseline | This build | Ratio | Target |\n|---|--:|--:|--:|--:|")
    missed = [title for part in options.only for title in compare(part, options)]
    print(f"\nmissed targets: {'; '.join(missed) or 'none'}")
    return bool(missed)


if __name__ == "__main__":
    sys.exit(main())
