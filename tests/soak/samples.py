"""Samples the processes, the metrics, the bucket and the clients, and writes the samples to a CSV file."""

import contextlib
import csv
import itertools
import os
import time
from collections import Counter, defaultdict
from pathlib import Path

import trend
from activity import Activity
from limits import OBSERVATIONS

# The latency percentiles of a sample cover this many seconds.
LATENCY_SECONDS = 60
# The metrics that must not grow on any node, without the prefix `robust_`.
NODE_GAUGES = {
    "memory_used_bytes": trend.ACCOUNTED_MEMORY,
    "memory_long_lived_bytes": trend.LONG_LIVED_MEMORY,
    "storage_state_memory_bytes": trend.LONG_LIVED_MEMORY,
}
CLUSTER_NODE_GAUGES = NODE_GAUGES | {"memory_long_lived_bytes": trend.CLUSTER_LONG_LIVED_MEMORY}
# The numbers of resources, whose sums over the nodes must not grow.
RESOURCE_GAUGES = (
    "connections",
    "broker_sessions",
    "broker_subscriptions",
    "broker_streams",
    "broker_queues",
    "broker_timers",
    "shared_consumers",
    "retained_messages",
    "queued_messages",
    "mailboxes",
    "mailbox_messages",
    "agents_registered",
)


def parse_metrics(page):
    """Returns the value of each series by its name and labels, without the prefix `robust_`."""
    lines = (line.rsplit(" ", 1) for line in page.splitlines() if line and not line.startswith("#"))
    return {name.removeprefix("robust_"): float(value) for name, value in lines}


def totals(series):
    """Returns the values of the series, and under each name without labels the sum of its series."""
    sums = Counter(series)
    for name, value in series.items():
        if "{" in name:
            sums[name.partition("{")[0]] += value
    return sums


def disk_bytes(directory):
    """Returns the allocated size of the files in a directory that is changing."""
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += os.stat(os.path.join(parent, name)).st_blocks * 512
    return total


def cpu_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def increase(points):
    """Returns the increase of a counter that begins at 0 again when its process restarts."""
    return sum(new - old if new >= old else new for (_, old), (_, new) in itertools.pairwise(points))


class Sampler:
    """Keeps each series as pairs of a time in seconds and a value. The file has one row for each value."""

    def __init__(self, deployment, workload, counters, file):
        self.deployment, self.workload, self.counters, self.file = deployment, workload, counters, file
        self.series = defaultdict(list)
        # The series that must not grow, and the counts of the clients, which must.
        self.allowances, self.progress = {}, set()
        # The alarms that are active in the newest sample, and in any sample.
        self.alarms, self.past_alarms = set(), set()
        self.began, self.time = time.monotonic(), 0
        self.csv = csv.writer(file)
        self.csv.writerow(("seconds", "series", "value"))

    def add(self, name, value, allowance=None):
        self.series[name].append((self.time, value))
        self.csv.writerow((self.time, name, round(value, 3)))
        if allowance:
            self.allowances[name] = allowance

    def last(self, name):
        return self.series[name][-1][1]

    def cores(self):
        """Describes the average CPU usage of each process."""
        used = {name: increase(points) for name, points in self.series.items() if "cpu_seconds" in name}
        parts = ", ".join(f"{name.split()[0]} {seconds / self.time:.2f}" for name, seconds in used.items())
        return f"{sum(used.values()) / self.time:.2f} cores ({parts})"

    def sample(self):
        self.time = round(time.monotonic() - self.began, 1)
        self.alarms, metrics = set(), Counter()
        for node in self.deployment.cluster.nodes:
            metrics.update(self.sample_node(node))
        self.past_alarms |= self.alarms
        for name in RESOURCE_GAUGES:
            assert name in metrics, f"the server has no metric robust_{name}"
            self.add(name, metrics[name], trend.COUNT)
        for name in self.counters:
            self.add(name, metrics[name])
        sizes = self.deployment.object_sizes()
        self.add("bucket_bytes", sum(sizes.values()), trend.DISK)
        self.add("bucket_objects", len(sizes), trend.OBJECT_COUNT)
        self.sample_clients()
        self.file.flush()

    def sample_node(self, node):
        assert node.is_running(), f"{node} has exited with {node.process.returncode}"
        process = Path(f"/proc/{node.process.pid}")
        status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
        anonymous = sum(int(status[name].split()[0]) * 1024 for name in ("RssAnon", "VmSwap"))
        self.add(f"{node} anonymous_memory_bytes", anonymous, trend.ANONYMOUS_MEMORY)
        page = self.metrics_page(node)
        # The last page helps to explain a failure.
        (node.directory / "metrics.txt").write_text(page)
        series = parse_metrics(page)
        metrics = totals(series)
        for name, allowance in (CLUSTER_NODE_GAUGES if node.is_clustered else NODE_GAUGES).items():
            assert name in metrics, f"{node} has no metric robust_{name}"
            self.add(f"{node} {name}", metrics[name], allowance)
        self.add(f"{node} disk_bytes", disk_bytes(node.data), trend.DISK)
        self.add(f"{node} descriptors", len(os.listdir(process / "fd")), trend.COUNT)
        self.add(f"{node} threads", int(status["Threads"]), trend.COUNT)
        self.add(f"{node} metric_series", len(series), trend.SERIES_COUNT)
        self.add(f"{node} cpu_seconds", cpu_seconds(node.process.pid))
        for name, value in series.items():
            if name.startswith("memory_used_bytes{"):
                self.add(f"{node} {name}", value)
            elif name.startswith("alarm{") and value:
                self.alarms.add(f"{node} {name}")
        return metrics

    @staticmethod
    def metrics_page(node):
        status, page = node.http("/metrics", {"Cluster-Secret": node.secret})
        assert status == 200, f"{node} has answered /metrics with {status}: {page}"
        return page

    def sample_clients(self):
        history, since = self.workload.history, time.monotonic() - LATENCY_SECONDS
        with history.lock:
            counts = dict.fromkeys(OBSERVATIONS, 0) | dict(history.progress)
            counts |= {f"{name} receives": len(history.received[name]) for name in history.readers}
        for name, count in counts.items():
            self.progress.add(f"progress of {name}")
            self.add(f"progress of {name}", count)
        activities = [client for client in self.workload.clients if isinstance(client, Activity)]
        for client in activities:
            if recent := [1000 * seconds for end, seconds in list(client.latencies) if end > since]:
                self.add(f"{client.name} p50_ms", trend.quantile(recent, 0.5), trend.MEDIAN_LATENCY)
                self.add(f"{client.name} p99_ms", trend.quantile(recent, 0.99), trend.TAIL_LATENCY)
        self.add("created", sum(client.created for client in activities))
        self.add("clients cpu_seconds", cpu_seconds(os.getpid()))
        self.add("clients descriptors", len(os.listdir("/proc/self/fd")))
        self.add("s3 cpu_seconds", cpu_seconds(self.deployment.s3.process.pid))
