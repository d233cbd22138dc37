#!/usr/bin/env python3
"""Measures the cost, the delay and the availability of bucket streams, and compares them with their targets.

    make bench-bucket BENCH_ARGS="--only price,delay --scale 3"

Three nodes run in three zones, with one data shard. Their tier is SeaweedFS, behind a proxy that adds 100 ms to an
upload and 30 ms to every other request. The producers are librdkafka with random records, and name their zone.

price      The requests for 32 MiB/s through a follower into 64 partitions, with 1 and with 30 consumer groups. The
           count runs from the creation of the stream until its deletion has removed the last payload.
crossings  The bytes between zones at 32 MiB/s, with producers and a consumer group in each zone.
delay      The time to an acknowledgement at 10 MB/s, at the leader and through a follower. With the settings of the
           guide, it includes `linger.ms`. The other rows write complete batches, which do not linger.
neighbors  The delay of a quiet bucket stream and an ordinary one beside a busy bucket stream, in alternating rounds.
faults     Writes at 10 MB/s without retries, during an outage of 60 s and while 5 % of the requests fail.
modes      100 changes of the mode under an idempotent and a transactional producer.
replica    The bytes that an empty node receives and downloads to become a replica.
deletion   The payloads that stay in the bucket after the streams of all rows are deleted.

`tier.delete_delay` is only 30 s, so that the deletions happen within the run. That raises the price, because a leader
checks its claim four times per delay. A shorter delay would also start the packs earlier than the default does. All rows
take about twelve minutes.

At 32 MiB/s, SeaweedFS alone needs almost a core. If the routes show `slow_store` without a fault, the machine is too
small, and `--store memory` lets the proxy keep the objects itself.
"""

import argparse
import contextlib
import dataclasses
import functools
import pathlib
import signal
import statistics
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tests/interop"))
from benchlib import page
from benchlib.bucket_clients import Group, Producer, Writes, await_groups
from benchlib.environment import build, log_progress, machine, require_program
from benchlib.figures import MEGABYTE, figure
from benchlib.memory_store import memory_proxy
from benchlib.paced_producer import MARKER, Load
from benchlib.zoned_cluster import ZonedCluster, samples, zone_of
from harness import bucket_streams, tier
from harness.api import Api
from harness.s3 import S3
from harness.s3_proxy import Fault, S3Proxy
from harness.stored_files import expand
from harness.waiting import wait_until

ROWS = ("price", "crossings", "delay", "neighbors", "faults", "modes", "replica", "deletion")
MIB, GIB = 1 << 20, 1 << 30
# In dollars per request. Deletions are free.
PRICES = {"put": 5e-6, "list": 5e-6, "get": 0.4e-6, "head": 0.4e-6}
SETTINGS = {"tier.delete_delay": "30s", "tier.max_disk_percent": 100}
# The settings that docs/guides/storage/bucket-streams.md recommends, and librdkafka's default number of records.
GUIDE = {"batch.size": 1_000_000, "linger.ms": 50, "batch.num.messages": 10_000}
# A load that stays below this share of its rate has not measured what its target is about.
RATE_SHARE_MIN = 0.9
WARM_UP_SECONDS = 3
# A group needs this time to join, to find its replica and to catch up.
GROUP_WARM_UP_SECONDS = 8
# The objects of a deleted stream must be gone after this time.
DELETION_SECONDS = 90
NEIGHBOR_ROUNDS = 3
TIER_ALARM = 'robust_alarm{alarm="object_tier"}'
RECEIVED_BYTES = (
    "robust_cluster_replication_received_bytes_total",
    'robust_object_store_bytes_total{store="tier",direction="received"}',
)


class Site(ZonedCluster):
    """A cluster with its own prefix in the bucket."""

    def __init__(self, stack, directory, binary, proxy):
        self.s3 = proxy.s3
        self.prefix, settings = proxy.settings()
        super().__init__(stack, directory, binary, settings=settings | SETTINGS)
        self.api = Api(self.leader)

    def payload_bytes(self):
        """Returns the size of the objects with records of the benchmark, or at least of the large ones."""
        sizes = self.s3.sizes(self.prefix)
        # No other stream has this much, so these need no download.
        if large := sum(size for key, size in sizes.items() if key.endswith(".pack") and size > MIB):
            return large
        contents = {key: expand(self.s3.request("GET", key)[1]) for key in sizes}
        return sum(sizes[key] for key, content in contents.items() if MARKER in content or tier.MARKER in content)

    def await_deletions(self):
        """Returns the size of the objects with payloads when it is 0, or when the time for their deletion is over."""
        end = time.monotonic() + DELETION_SECONDS
        while (size := self.payload_bytes()) and time.monotonic() < end:
            time.sleep(1)
        return size

    def await_packs(self):
        """Waits until packs have replaced all staged objects, and the merges have ended."""
        wait_until(lambda: not self.leader.metric(bucket_streams.STAGED_BYTES), "no object is staged", 120, 0.5)

        def transferred():
            return self.leader.metric("robust_object_store_bytes_total")

        # The recovery images are far smaller than a merge.
        before = 0
        while (now := transferred()) - before > MIB:
            before = now
            time.sleep(2)

    def delete(self, name):
        assert self.api.request("DELETE", f"streams/{name}")[0] == 204

    def routes(self, name):
        return bucket_streams.routes(self.api, name)

    def follower_routes(self):
        """Returns the bytes that the followers have uploaded for their producers, and have not for each reason."""
        pages = [node.http("/metrics", {"Cluster-Secret": node.secret})[1] for node in self.followers]
        return samples("\n".join(pages), "cluster_upload_bytes_total", "route")


def route_line(title, routes):
    shares = [f"{size / routes.total():.1%} {route}" for route, size in routes.most_common() if size]
    return [f"{title}: routes of the bytes", ", ".join(shares) or "none", "", ""]


def rate_line(title, reached, wanted):
    return figure(f"{title}: rate", reached / MEGABYTE, "{:.1f} MB/s", minimum=RATE_SHARE_MIN * wanted / MEGABYTE)


class Benchmark:
    """Each row is a method that yields the lines of the table. All but `replica` share one cluster."""

    def __init__(self, options, stack):
        self.options, self.stack = options, stack
        if options.store == "memory":
            proxy = memory_proxy()
        else:
            proxy = S3Proxy(stack.enter_context(contextlib.closing(S3(self.directory(stack), volume_mib=8192))))
        self.proxy = stack.enter_context(contextlib.closing(proxy))

    @staticmethod
    def directory(stack):
        return pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="robustmq-bench-")))

    def start(self, stack):
        return Site(stack, self.directory(stack), self.options.server, self.proxy)

    @functools.cached_property
    def site(self):
        return self.start(self.stack)

    @contextlib.contextmanager
    def streams(self, *loads):
        """Creates the bucket streams of some loads, and yields a stack for their clients. Deletes them at the end."""
        for load in loads:
            bucket_streams.create(self.site.api, load.topic, load.partitions)
        with contextlib.ExitStack() as clients:
            yield clients

        assert self.site.cluster.settle() is self.site.leader, "the leader has changed during the load"
        for load in loads:
            self.site.delete(load.topic)

    def load(self, topic, rate, seconds, batch_kib, warm_up=0, partitions=16):
        seconds = warm_up + seconds * self.options.scale
        return Load(topic, partitions, rate * self.options.rate, seconds, batch_records=batch_kib // 4)

    def price(self):
        site = self.site
        nodes = [*site.followers, site.leader]
        for count in (1, 30):
            title = f"Price with {count} group{'s' * (count > 1)}"
            load = self.load(f"price-{count}", 32 * MIB, 32, batch_kib=256, partitions=64)
            assert site.await_deletions() == 0, "the deletions of an earlier row would be counted"
            before = self.proxy.requests()

            with self.streams(load) as clients:
                groups = [Group(clients, nodes[number % 3], load.topic, number) for number in range(count)]
                writes = Producer(clients, nodes[0], load).finish()
                await_groups(site.leader, groups, writes.records())
                site.await_packs()
                routes = site.routes(load.topic)
            assert site.await_deletions() == 0, "the payloads of the stream were not deleted"

            per_gib = {kind: number * GIB / writes.size() for kind, number in (self.proxy.requests() - before).items()}
            dollars = sum(PRICES.get(kind, 0) * number for kind, number in per_gib.items())
            yield figure(f"{title}, per GiB", dollars, "${:.4f}", 0.002)
            listed = ", ".join(f"{number:,.0f} {kind}" for kind, number in sorted(per_gib.items()))
            yield [f"{title}: requests per GiB", listed, "", ""]
            yield rate_line(title, writes.rate(), load.bytes_per_second)
            yield route_line(title, routes)

    def crossings(self):
        site = self.site
        for batch_kib, limit in ((16, 0.05), (256, 0.005)):
            title = f"Batches of {batch_kib} KiB"
            # The load outlasts the second count, because the kernel forgets the bytes of a closed socket.
            load = self.load(f"crossings-{batch_kib}", 32 * MIB / 3, 15, batch_kib, GROUP_WARM_UP_SECONDS + 1)
            load = dataclasses.replace(load, clients=2)

            with self.streams(load) as clients:
                groups = [Group(clients, node, load.topic, number) for number, node in enumerate(site.nodes)]
                producers = [Producer(clients, node, load) for node in site.nodes]
                zones = {client.process.pid: client.zone for client in groups + producers}
                time.sleep(GROUP_WARM_UP_SECONDS)

                began, before = time.monotonic(), site.crossings(zones)
                routes, of_followers = site.routes(load.topic), site.follower_routes()
                time.sleep(15 * self.options.scale)
                ended, crossed = time.monotonic(), site.crossings(zones) - before
                routes, of_followers = site.routes(load.topic) - routes, site.follower_routes() - of_followers

                writes = Writes.of(producers)
                await_groups(site.leader, groups, writes.records())

            size = writes.size_between(began, ended)
            yield figure(f"{title}: crossings per produced byte", crossed.total() / size, "{:.4f}", limit)
            listed = ", ".join(f"{count / size:.4f} {purpose}" for purpose, count in crossed.most_common())
            yield [f"{title}: crossings by purpose", listed, "", ""]
            yield rate_line(title, size / (ended - began), 3 * load.bytes_per_second)
            yield route_line(title, routes)
            yield route_line(f"{title}, on the followers", of_followers)

    def delay(self):
        site = self.site
        for place, node, limit in (("At the leader", site.leader, 450), ("Through a follower", site.followers[0], 550)):
            batches = self.load(f"batches-{node.name}", 10 * MEGABYTE, 10, batch_kib=64, warm_up=WARM_UP_SECONDS)
            records = dataclasses.replace(batches, topic=f"records-{node.name}", batch_records=2, settings=GUIDE)
            yield from self.delay_of(f"{place}, with the guide's settings", node, records, limit)
            yield from self.delay_of(f"{place}, from a complete batch", node, batches, limit)

    def delay_of(self, title, node, load, limit):
        site = self.site
        with self.streams(load) as clients:
            before = site.traffic()
            writes = Producer(clients, node, load).finish()
            received = (site.traffic() - before).kafka_bytes[zone_of(node)]
            routes = site.routes(load.topic)
        assert not writes.failures(), f"{writes.failures()} records were not written"
        assert received > writes.size(), f"the producer has not sent its records to {node}"

        writes = writes.after(WARM_UP_SECONDS)
        yield figure(f"{title}: p99 of an acknowledgement", writes.percentile_ms(99), "{:.0f} ms", limit)
        yield figure(f"{title}: p50 of an acknowledgement", writes.percentile_ms(50), "{:.0f} ms")
        yield rate_line(title, writes.rate(), load.bytes_per_second)
        yield route_line(title, routes)

    def neighbors(self):
        site = self.site
        busy = self.load("busy", 10 * MEGABYTE, 4, batch_kib=64, warm_up=2)
        quiet = Load("quiet", 1, 100_000, busy.seconds, batch_records=1, record_bytes=2_000)
        ordinary = dataclasses.replace(quiet, topic="ordinary")
        medians = {(load.topic, is_bucket): [] for load in (quiet, ordinary) for is_bucket in (False, True)}
        rates = []

        with self.streams(busy, quiet, ordinary) as clients:
            bucket_streams.set_mode(site.api, ordinary.topic, False)
            for is_bucket in [False, True] * NEIGHBOR_ROUNDS:
                for load in (busy, quiet):
                    bucket_streams.set_mode(site.api, load.topic, is_bucket)
                producers = [Producer(clients, site.leader, load) for load in (busy, quiet, ordinary)]
                of_busy, *others = [producer.finish().after(2) for producer in producers]
                rates.append(of_busy.rate())
                for writes in others:
                    medians[writes.load.topic, is_bucket].append(writes.percentile_ms(50))
            routes = site.routes(busy.topic)

        for title, load in (("A quiet bucket stream", quiet), ("An ordinary stream", ordinary)):
            before, after = (statistics.median(medians[load.topic, is_bucket]) for is_bucket in (False, True))
            row = figure(f"{title}: p50 against three ordinary streams", after / before, "{:.2f}", 1.2)
            yield [row[0], f"{row[1]} ({after:.1f} ms against {before:.1f} ms)", *row[2:]]
        yield rate_line("The busy stream", min(rates), busy.bytes_per_second)
        yield route_line("The busy stream", routes)

    def faults(self):
        site = self.site
        cases = [
            ("An outage with hangs and errors", 60, (Fault.HANG, Fault.ERROR), {}),
            ("5 % of errors", 15, (Fault.ERROR,), {"share": 0.05}),
            ("5 % of all four faults", 15, tuple(Fault), {"share": 0.05, "wait_seconds": 3}),
        ]
        for number, (title, seconds, faults, options) in enumerate(cases):
            # The load begins before the faults, and goes on after them.
            load = self.load(f"faults-{number}", 10 * MEGABYTE, seconds, batch_kib=64, warm_up=2 * WARM_UP_SECONDS)
            load = dataclasses.replace(load, bytes_per_second=load.bytes_per_second / 2)

            with self.streams(load) as clients:
                producers = [Producer(clients, node, load) for node in (site.leader, site.followers[0])]
                time.sleep(WARM_UP_SECONDS)
                with self.proxy.injecting(*faults, **options) as injection:
                    time.sleep(seconds * self.options.scale)

                writes = Writes.of(producers)
                await_groups(site.leader, [Group(clients, site.followers[1], load.topic, 0)], writes.records())
                routes = site.routes(load.topic)
                wait_until(lambda: not site.leader.metric(TIER_ALARM), "the alarm is cleared", 60, interval=0.5)

            yield figure(f"{title}: failed records", writes.failures(), "{}", 0)
            yield figure(f"{title}: slowest write", max(writes.delays_ms()), "{:.0f} ms", 3000)
            yield figure(f"{title}: requests with a fault", len(injection.hits), "{}", minimum=1)
            yield rate_line(title, writes.rate(), 2 * load.bytes_per_second)
            yield route_line(title, routes)

    def modes(self):
        site, changes = self.site, round(100 * self.options.scale)
        counts, routes = bucket_streams.change_modes(site.nodes, site.api, changes, zone_of(site.followers[0]))
        for name in ("idempotent", "transactional"):
            site.delete(name)

        title, written = f"{changes} changes of the mode", counts.pop("written")
        yield figure(f"{title}: committed records", written, "{:,}")
        for kind, count in counts.items():
            yield figure(f"{title}: {kind} records", count, "{}", 0)
        yield route_line(title, routes)

    def replica(self):
        load = self.load("events", 32 * MIB, 12, batch_kib=256)
        with contextlib.ExitStack() as stack:
            site = self.start(stack)
            bucket_streams.create(site.api, load.topic, load.partitions)
            writes = Producer(stack, site.leader, load).finish()
            routes = site.routes(load.topic)

            empty = site.followers[0]
            empty.kill()
            empty.wipe()
            empty.start()
            site.cluster.settle()
            # A replica refills its disk from the tier only after it has caught up.
            site.await_packs()
            copied = sum(map(empty.metric, RECEIVED_BYTES))
            await_groups(site.leader, [Group(stack, empty, load.topic, 0)], writes.records())

        yield figure("A new replica: copied share of a bucket stream", copied / writes.size(), "{:.2%}", 0.02)
        yield rate_line("A new replica", writes.rate(), load.bytes_per_second)
        yield route_line("A new replica", routes)

    def deletion(self):
        site = self.site
        load = self.load("deleted", 10 * MEGABYTE, 4, batch_kib=64, warm_up=WARM_UP_SECONDS)
        with self.streams(load) as clients:
            Writes.of([Producer(clients, node, load) for node in (site.leader, site.followers[0])])
            assert site.payload_bytes(), "the bucket has no payload before the deletion"

        began = time.monotonic()
        yield figure("Bytes of objects with payloads after all deletions", site.await_deletions(), "{:,}", 0)
        yield figure("Time for these deletions", time.monotonic() - began, "{:.0f} s")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", type=lambda text: text.split(","), default=ROWS, help="rows, separated by commas (default: all)")
    add("--server", help="a robust-server binary (default: ROBUST_SERVER_BIN, or else `make build` runs)")
    add("--scale", type=float, default=1, help="a factor for the durations (default: 1)")
    add("--rate", type=float, default=1, help="a factor for the rates, with which no target applies (default: 1)")
    add("--store", choices=("seaweedfs", "memory"), default="seaweedfs", help="the store (default: seaweedfs)")
    add("--check", action="store_true", help="exit with status 1 if a target is missed")
    options = parser.parse_args()
    if unknown := set(options.only) - set(ROWS):
        parser.error(f"--only takes {', '.join(ROWS)}, but not {', '.join(unknown)}")
    if min(options.scale, options.rate) < 0.05:
        parser.error("--scale and --rate must be at least 0.05")

    options.bench = None
    build(options)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    require_program("kcat", "kcat")
    require_program("ss", "iproute2")

    lines = []
    with contextlib.ExitStack() as stack:
        benchmark = Benchmark(options, stack)
        for row in options.only:
            began = time.monotonic()
            for line in getattr(benchmark, row)():
                log_progress(f"{row}: {', '.join(filter(None, line))}")
                lines.append(line)
            log_progress(f"{row} took {time.monotonic() - began:.0f} s")

    print(machine(), f"scale {options.scale:g}, rate {options.rate:g}, {options.store}", end="\n\n")
    print(page.table(["Measurement", "Result", "Target", ""], lines))
    sys.exit(options.check and any(line[-1] == "MISSED" for line in lines))


if __name__ == "__main__":
    main()
