#!/usr/bin/env python3
"""Measures edge synchronization, beside a nats-server hub that sources the stream of a nats-server leaf node.

    bench/edge/sync.py --server SERVER [--only resume,live,sites] [--outage 60] [--seconds 60] [--sites 5000]
    bench/edge/sync.py --server SERVER --only drain,drain-sourced --systems robustmq [--backlog-mb 1000]

resume  The time from the end of an outage to the first record of the backlog at the hub.
live    The latency of ten live records per second while a backlog drains, on 256 kbit/s with a round trip of 500 ms.
sites   The memory and the idle CPU time of a hub whose sites are connected and have each stored one record. The sites
        are simulated. For nats-server they are plain leaf nodes that publish to a stream, which costs less than the
        source and the consumer per site that it would need.
drain   The peak resident memory of a site with the edge profile that stores a backlog offline and then uploads it. With
        drain-sourced, the backlog is in a stream of the site, from which a buffer of 256 MiB copies it. Both need free
        disk space of three times the backlog.

It needs the Python environment of the tests, and prints one JSON object per measurement. Infinity means that the
records did not arrive within the timeout.
"""

import argparse
import asyncio
import contextlib
import functools
import importlib
import json
import math
import os
import resource
import secrets
import sys
import tempfile
import threading
import time
from pathlib import Path

INTEROP = Path(__file__).resolve().parents[2] / "tests/interop"
sys.path[:1] = [str(INTEROP), str(INTEROP / "protocols/nats")]
Network = importlib.import_module("harness.sync").Network
Streams = importlib.import_module("test_jetstream_sources").Streams
Api = importlib.import_module("harness.api").Api
send = importlib.import_module("harness.tasks").send
wait_until = importlib.import_module("harness.waiting").wait_until

RATE = 256_000 // 8
# The time in which either system restores its link over the slow connection.
CONNECT_SECONDS = 5
EDGE_BUDGET_MIB = 64


class Arrivals:
    """Records when each message of the hub's stream arrives, by the first word of its payload."""

    def __init__(self, hub):
        self.client, self.times = Streams(hub), {}
        config = {"ack_policy": "none", "deliver_subject": self.client.inbox}
        self.client.raw.socket.settimeout(None)
        self.client.send("$JS.API.CONSUMER.CREATE.sites", {"stream_name": "sites", "config": config}, self.client.api)
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        with contextlib.suppress(OSError, AttributeError, AssertionError):
            while True:
                self.times.setdefault(self.client.raw.message()[-1].partition(b" ")[0].decode(), time.monotonic())

    def wait(self, name, deadline):
        """Returns the time of an arrival, or infinity if it has not happened by the deadline."""
        while name not in self.times and time.monotonic() < deadline:
            time.sleep(0.01)
        return self.times.get(name, math.inf)


def connect(network, system):
    """Starts a hub and a site, and returns a client of the site and the arrivals at the hub."""
    if system == "robustmq":
        hub = network.hub('[[stream]]\nname = "sites"\nfilters = ["sites/#"]\npartitions = 1\n')
        site = Streams(network.site(live_first=True))
    else:
        hub, site = network.nats_hub(), Streams(network.nats_leaf())
        site.stream("store")
        Streams(hub).add("sites", sources=[{"name": "store", "external": {"api": "$JS.leaf.API"}}])
    arrivals = Arrivals(hub)
    site.publish("store.a", "first")
    assert arrivals.wait("first", time.monotonic() + 60) < math.inf, "the site did not connect"
    return site, arrivals


def resume(directory, system, options):
    with Network(directory) as network:
        site, arrivals = connect(network, system)
        network.uplink.interrupt()
        for second in range(options.outage):
            site.publish("store.a", str(second))
            time.sleep(1)
        network.uplink.restore()
        restored = time.monotonic()
        resumed = arrivals.wait("0", restored + options.timeout)
        return {"outage_s": options.outage, "resumed_after_s": round(resumed - restored, 2)}


def live(directory, system, options):
    with Network(directory, delay=0.25, rate=RATE) as network:
        site, arrivals = connect(network, system)
        network.uplink.interrupt()
        # The backlog does not compress, and needs the whole link for longer than the measurement.
        for number in range((2 * CONNECT_SECONDS + options.seconds) * RATE // 1000):
            site.send("store.a", f"b{number} ".encode() + secrets.token_bytes(1000))
        site.publish("store.a", "end")
        network.uplink.restore()
        time.sleep(CONNECT_SECONDS)
        sent, before = {}, len(arrivals.times)
        for number in range(10 * options.seconds):
            sent[f"l{number}"] = time.monotonic()
            site.publish("store.a", f"l{number} {secrets.token_hex(50)}")
            time.sleep(0.1)
        drained = sum(name.startswith("b") for name in list(arrivals.times)[before:])
        elapsed = time.monotonic() - sent["l0"]
        deadline = time.monotonic() + options.timeout
        latencies = sorted(arrivals.wait(name, deadline) - at for name, at in sent.items())
        return {
            "p50_s": round(latencies[len(latencies) // 2], 2),
            "p99_s": round(latencies[len(latencies) * 99 // 100], 2),
            "backlog_kbit_s": round(drained * 8 / elapsed),
        }


def drain(directory, system, options, is_sourced=False):
    assert system == "robustmq", "pass --systems robustmq"
    records, limit = options.backlog_mb * 1_000_000 // options.record_bytes, f"{2 * options.backlog_mb}MiB"
    with Network(directory) as network:
        # The proxy of the tests would limit the rate.
        url = f"nats-leaf://127.0.0.1:{network.port}"
        if is_sourced:
            site = network.site(hub=url, discard="new", more='[[stream]]\nname = "store"\nfilters = ["store/#"]\n')
        else:
            site = network.site(hub=url, buffer_bytes=limit)
        site.stop()
        site.arguments, site.workers = ("--profile", "edge"), 1
        site.start()
        for start in range(0, records, 10_000):
            payloads = (secrets.token_hex(options.record_bytes // 2) for _ in range(min(10_000, records - start)))
            send(site, (("store/a", payload) for payload in payloads))
        filling = site.rss_bytes(peak=True)
        # This resets the peak to the current resident memory.
        Path(f"/proc/{site.process.pid}/clear_refs").write_text("5")
        api, began = Api(network.hub()), time.monotonic()

        def is_drained():
            status, found = api.request("GET", "sites/s1")
            assert status != 200 or not found["dropped_records"], found
            return status == 200 and found["uploaded_records"] == records

        wait_until(is_drained, "the hub has all records", 3600, 0.5)
        peak, (anonymous, _) = site.rss_bytes(peak=True), usage(site.process)
        return {
            "backlog_mb": options.backlog_mb,
            "drained_after_s": round(time.monotonic() - began, 1),
            "peak_while_filling_mib": round(filling / 2**20, 1),
            "peak_while_draining_mib": round(peak / 2**20, 1),
            "anonymous_afterwards_mib": round(anonymous / 2**20, 1),
            "is_within_budget": max(filling, peak) <= EDGE_BUDGET_MIB * 2**20,
        }


def frame(head, records=b""):
    """Encodes a request of a site."""
    text = json.dumps(head).encode()
    length = bytes([len(text)]) if len(text) < 128 else bytes([len(text) & 127 | 128, len(text) >> 7])
    return b"\x01" + length + text + records


def requests(system, name):
    """Returns what a simulated site sends, and the start of the line that confirms its record."""
    if system != "robustmq":
        return f"LS+ ack.{name}\r\nLMSG sites.{name}.a ack.{name} 1\r\nx\r\n".encode(), f"LMSG ack.{name} ".encode()
    upload = {"installation": name, "after": 0, "position": {"live": 1, "last_ms": 0}, "from_backlog": 0, "report": {}}
    history = {"first": 0, "end": 1, "epochs": []}
    upload["lineage"] = {"from": {"live": 0, "last_ms": 0}, "history": history, "offsets": []}
    frames = [frame({"site": name, "attach": {}}), frame({"site": name, "upload": upload}, b"\1\1a\0\0\2x\0\0\0\0")]
    lines = (b"LMSG $SYNC.REQUEST.%d %d\r\n%s\r\n" % (number, len(data), data) for number, data in enumerate(frames))
    return b"".join(lines), b"LMSG $SYNC.RESPONSE.1 "


async def simulate(port, system, name, slots, stored):
    """Connects a site, stores one record and then answers pings."""
    connect = {"name": name, "server_id": name, "version": "2.12.0", "headers": True, "isolate": True}
    (data, confirmation), is_sent = requests(system, name), False
    await slots.acquire()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        await reader.readline()
        writer.write(f"CONNECT {json.dumps(connect)}\r\nPING\r\n".encode())
        while line := await reader.readline():
            if line == b"PING\r\n":
                writer.write(b"PONG\r\n")
            elif line == b"PONG\r\n" and not is_sent:
                writer.write(data)
                is_sent = True
            elif line.startswith(confirmation):
                stored.release()
                slots.release()
    raise ConnectionError(f"the hub closed the link of {name}")


def usage(process):
    """Returns the resident memory without file pages in bytes, and the CPU seconds of a process."""
    fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(status.partition("RssAnon:")[2].split()[0]) * 1024, (int(fields[11]) + int(fields[12])) / os.sysconf(
        "SC_CLK_TCK"
    )


def sites(directory, system, options):
    async def measure(network, hub):
        slots, stored = asyncio.Semaphore(100), asyncio.Semaphore(0)
        (empty, _), start = usage(hub.process), time.monotonic()
        async with asyncio.timeout(900), asyncio.TaskGroup() as group:
            names = (f"site-{number}" for number in range(options.sites))
            tasks = [group.create_task(simulate(network.port, system, name, slots, stored)) for name in names]
            for _ in tasks:
                await stored.acquire()
            elapsed, (_, before) = time.monotonic() - start, usage(hub.process)
            await asyncio.sleep(options.seconds / 2)
            memory, after = usage(hub.process)
            for task in tasks:
                task.cancel()
        assert Streams(hub).count("sites") == options.sites
        return {
            "sites": options.sites,
            "connect_and_store_s": round(elapsed, 1),
            "kib_per_site": round((memory - empty) / options.sites / 1024, 1),
            "idle_cpu_percent": round(200 * (after - before) / options.seconds, 1),
        }

    with Network(directory) as network:
        hub = network.hub() if system == "robustmq" else network.nats_hub()
        Streams(hub).stream("sites")
        return asyncio.run(measure(network, hub))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--server", required=True, help="the robust-server binary")
    parser.add_argument("--only", default="resume,live,sites")
    parser.add_argument("--systems", default="robustmq,nats-server")
    parser.add_argument("--outage", type=int, default=60, help="seconds without a link")
    parser.add_argument("--seconds", type=int, default=60, help="seconds of live records")
    parser.add_argument("--sites", type=int, default=5000)
    parser.add_argument("--backlog-mb", type=int, default=1000)
    parser.add_argument("--record-bytes", type=int, default=1000)
    parser.add_argument("--timeout", type=int, default=180, help="seconds to wait for missing records")
    options = parser.parse_args()
    os.environ["ROBUST_SERVER_BIN"] = os.path.abspath(options.server)
    resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
    measurements = {"resume": resume, "live": live, "sites": sites, "drain": drain}
    measurements["drain-sourced"] = functools.partial(drain, is_sourced=True)
    for name in options.only.split(","):
        for system in options.systems.split(","):
            with tempfile.TemporaryDirectory() as directory:
                figures = measurements[name](directory, system, options)
            print(json.dumps({"measurement": name, "system": system} | figures), flush=True)


if __name__ == "__main__":
    main()
