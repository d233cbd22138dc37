"""Samples and judges a run of volume.py. Each check prints its part of the report and returns its failures."""

import os
import statistics
import time
from collections import Counter

import trend
import verdict
from benchlib.catch_up_clusters import DISK_USAGE
from benchlib.catch_up_loads import RECORD_BYTES
from benchlib.figures import MEGABYTE
from harness.zones import READ_BYTES
from samples import Sampler, cpu_seconds, disk_bytes, increase
from trend import MIB, Allowance

DISK_BYTES_MIN = 2000 * MEGABYTE
TURNOVER_MIN = 10
# A busy machine delays some uploads, whose payloads are then replicated.
STAGED_SHARE_MIN = 0.75
FOLLOWER_SHARE_MIN = 0.5
# The permitted distance from `DISK_USAGE` of the median usage, and of each sample in the second half.
MEDIAN_USAGE_TOLERANCE, USAGE_TOLERANCE = 0.05, 0.1
# A node that has received a snapshot uses about this much more of its disk, which matters only in a short run.
UNSCALED_BYTES = 6 * MEGABYTE
# The run ends before the disk images and the store take more of the machine's disk.
MACHINE_BYTES_MAX = 24_000 * MEGABYTE
# Buffers, indexes and files come and go in larger units than under the small messages of soak.py.
ALLOWANCES = {
    "anonymous_memory_bytes": Allowance(16 * MIB, 0.1),
    "memory_used_bytes": Allowance(4 * MIB),
    "storage_state_memory_bytes": Allowance(MIB / 4, 0.1),
    "disk_bytes": Allowance(2 * MIB, 0.05),
    "files": trend.OBJECT_COUNT,
    "descriptors": trend.OBJECT_COUNT,
}
FOLLOWER_READS = READ_BYTES.removeprefix("robust_")
ROUTES = "bucket_stream_bytes_total"
REJECTIONS = "storage_rejected_full_total"
TERM = "shard_term"


class VolumeSampler(Sampler):
    """Samples the nodes that no fault affects at the moment. It fails at once if a client stalls."""

    def __init__(self, deployment, readers, file):
        super().__init__(deployment, workload=None, counters=(FOLLOWER_READS, REJECTIONS), file=file)
        self.readers, self.faulty_node = readers, None
        # The newest counts of each process, so that those of a node that has restarted are kept.
        self.counts = {}

    def add(self, name, value, allowance=None):
        super().add(name, value, ALLOWANCES.get(name.split()[-1], allowance))

    def elapsed(self):
        return time.monotonic() - self.began

    def sample(self):
        self.time = round(self.elapsed(), 1)
        self.alarms = set()
        for node in self.deployment.nodes:
            if node is not self.faulty_node:
                self.sample_node(node)
        self.past_alarms |= self.alarms
        for name in self.counters:
            self.add(name, sum(counts[name] for counts in self.counts.values()))

        self.sample_store()
        self.sample_clients()
        self.file.flush()

    def sample_node(self, node):
        metrics = super().sample_node(node)
        for name in (*self.counters, ROUTES, TERM):
            assert name in metrics, f"{node} has no metric robust_{name}"
        self.counts[node.process.pid] = metrics
        self.add(f"{node} term", metrics[TERM])
        self.add(f"{node} disk_usage", self.deployment.disk(node).usage())
        self.add(f"{node} files", sum(len(names) for _, _, names in os.walk(node.data)))

    def sample_store(self):
        s3 = self.deployment.s3
        sizes = s3.sizes(self.deployment.prefix)
        self.add("bucket_bytes", sum(sizes.values()), trend.DISK)
        self.add("bucket_objects", len(sizes), trend.OBJECT_COUNT)
        self.add("s3 cpu_seconds", cpu_seconds(s3.process.pid))

        used = disk_bytes(s3.directory) + len(self.deployment.nodes) * self.deployment.image_bytes
        self.add("machine_bytes", used)
        assert used < MACHINE_BYTES_MAX, f"the disk images and SeaweedFS take {megabytes(used)} of the machine's disk"

    def sample_clients(self):
        self.add("clients cpu_seconds", cpu_seconds(os.getpid()))
        for reader in self.readers:
            stream = reader.stream
            counts = {"written": stream.written_bytes, "read": sum(reader.positions) * RECORD_BYTES}
            for verb, count in counts.items():
                self.add(f"{stream.name} {verb}_bytes", count)
                seconds = verdict.longest_stall(self.series[f"{stream.name} {verb}_bytes"])
                assert seconds <= verdict.STALL_SECONDS, f"no record of {stream.name} was {verb} for {seconds:.0f} s"

    def routes(self):
        """Returns the bytes of the bucket stream that were staged, or replicated for each reason."""
        total = sum(self.counts.values(), Counter())
        return Counter({name.split('"')[1]: size for name, size in total.items() if name.startswith(f"{ROUTES}{{")})

    def since(self, name, start):
        return [point for point in self.series[name] if point[0] >= start]


def megabytes(size):
    return f"{size / MEGABYTE:,.0f} MB"


def expect(is_met, measured, target):
    """Prints one line of the report, and returns it in a list if it is a failure."""
    line = f"{measured} (required: {target})"
    print(f"{'ok    ' if is_met else 'MISSED'} {line}")
    return [] if is_met else [line]


def check_disks(sampler, scale, first_fault, second_half):
    failures = []
    for node in sampler.deployment.nodes:
        size, least = sampler.deployment.disk(node).size, DISK_BYTES_MIN * scale
        failures += expect(size >= least, f"the disk of {node} has {megabytes(size)}", f"at least {megabytes(least)}")

        points = sampler.series[f"{node} disk_usage"]
        median = statistics.median(verdict.values_since(points, first_fault))
        late = verdict.values_since(points, second_half)
        tolerance = MEDIAN_USAGE_TOLERANCE + UNSCALED_BYTES / size
        is_met = abs(median - DISK_USAGE) <= tolerance
        is_met &= all(abs(usage - DISK_USAGE) <= USAGE_TOLERANCE for usage in late)
        measured = (
            f"the disk of {node} was {median:.0%} full, and {min(late):.0%} to {max(late):.0%} in the second half"
        )
        target = f"{DISK_USAGE:.0%} ± {tolerance:.0%}, and ± {USAGE_TOLERANCE:.0%}"
        failures += expect(is_met, measured, target)

    # The producers repeat such a write, so only the nodes show it.
    rejected = sampler.last(REJECTIONS)
    return failures + expect(not rejected, f"a full disk has rejected {rejected:.0f} writes", "none")


def check_turnover(stream, offsets):
    """`offsets` has the final range of each partition."""
    removed, retained = sum(each.start for each in offsets), sum(map(len, offsets))
    measured = f"{stream.name} keeps {megabytes(retained * RECORD_BYTES)} of {megabytes(stream.written_bytes)}"
    measured += f", and retention has removed {removed / retained:.1f} times that"
    return expect(removed >= TURNOVER_MIN * retained, measured, f"at least {TURNOVER_MIN} times")


def check_store(sampler, second_half):
    routes = sampler.routes()
    shares = ", ".join(f"{size / routes.total():.1%} {route}" for route, size in routes.most_common())
    is_staged = routes["staged"] > STAGED_SHARE_MIN * routes.total()
    failures = expect(is_staged, f"the routes of the bucket stream were: {shares}", f"{STAGED_SHARE_MIN:.0%} staged")

    # The newest records of the ordinary stream are only on the disks.
    least = 0.75 * sum(reader.stream.retained_bytes for reader in sampler.readers)
    size = statistics.median(verdict.values_since(sampler.series["bucket_bytes"], second_half))
    return failures + expect(size >= least, f"the bucket had {megabytes(size)}", f"at least {megabytes(least)}")


def check_second_half(sampler, start):
    """No fault is injected after `start`, so no failover and no error of a reader is expected."""
    terms = {term for node in sampler.deployment.nodes for _, term in sampler.since(f"{node} term", start)}
    failures = expect(len(terms) == 1, f"the second half had {len(terms) - 1} further terms", "no election")

    errors = [error for reader in sampler.readers for at, error in reader.errors if at >= sampler.began + start]
    measured = f"the readers got {len(errors)} errors in the second half" + (f", first {errors[0]}" if errors else "")
    failures += expect(not errors, measured, "none")

    read = sum(increase(sampler.since(f"{reader.stream.name} read_bytes", start)) for reader in sampler.readers)
    share = increase(sampler.since(FOLLOWER_READS, start)) / read
    measured = f"the follower in the readers' zone has served {share:.0%} of their bytes in the second half"
    return failures + expect(share >= FOLLOWER_SHARE_MIN, measured, f"at least {FOLLOWER_SHARE_MIN:.0%}")
