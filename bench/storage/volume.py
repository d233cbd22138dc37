#!/usr/bin/env python3
"""Writes gigabytes of random records through Kafka's protocol, and counts the bytes that reach the disk.

    ~/.cache/robustmq/venv/bin/python bench/storage/volume.py [--server SERVER] [--baseline SERVER] [LOAD ...]

Random records stand for those of a producer that compresses. A run ends when no flush, merge, rewrite or upload is
pending, so the figures include the background work. The load `ordinary` also reads its records back with an empty page
cache. The program prints a table, and fails if RobustMQ misses a target. The temporary directory must be on a disk,
and needs 40 GB. A GB is 10^9 bytes.
"""

import argparse
import contextlib
import dataclasses
import json
import os
import pathlib
import re
import sys
import tempfile
import threading
import time
import urllib.request

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tests/interop"))

import confluent_kafka
from benchlib import page, section, servers
from benchlib.environment import ROOT, commit, log_progress, machine, release_directory, run
from confluent_kafka.admin import AdminClient, NewTopic

from harness.cluster import SECRET, Cluster
from harness.s3 import S3, to_toml
from harness.waiting import let_time_pass, wait_until

GB = 10**9
RECORD_BYTES = 1024
TOPIC = "events"
# A server is idle when it writes less than this in a period that is longer than all its pauses between two steps.
IDLE_BYTES, IDLE_SECONDS = 2 * 10**6, 12
OURS, BASELINE, KAFKA = "RobustMQ", "Baseline", "Kafka"
# The limits of a cold read: its speed relative to the baseline, and the bytes from the disk per byte of one partition.
READ_SPEED_MIN, READ_BYTES_MAX = 0.8, 1.5


@dataclasses.dataclass
class Load:
    title: str
    # The most bytes that RobustMQ may write and read per produced byte.
    written_max: float
    read_max: float
    gigabytes: float = 8
    partitions: int = 12
    batch_bytes: int = 16_384
    # The records that go to one partition in a row. Records with keys have 1.
    run_records: int = 64
    bytes_per_second: float = 0
    retention_bytes: int = 0
    has_cluster: bool = False
    # The least rate of the uploads to a tier in a local directory, in MB/s, or 0 for no such tier.
    upload_rate_min: float = 0


LOADS = {
    "ordinary": Load("12 partitions, batches of 16 KiB", 1.3, 0.1),
    "large": Load("The same, three times as long", 1.3, 0.1, gigabytes=24),
    "one-partition": Load("One partition", 1.2, 0.1, gigabytes=4, partitions=1),
    "many-partitions": Load("1,000 partitions", 2.3, 0.2, partitions=1000),
    "large-batches": Load("12 partitions, batches of 1 MB", 1.1, 0.1, batch_bytes=1_000_000),
    "retention": Load("A group that commits, retention at 2 GB, erasure in a minute", 1.5, 0.2, retention_bytes=2 * GB),
    "slow": Load("12 partitions at 10 MB/s", 3.0, 0.3, gigabytes=1, run_records=1, bytes_per_second=10e6),
    "cluster": Load("Three nodes with a tier, the highest of them", 1.3, 0.1, has_cluster=True),
    # The server also writes the objects.
    "upload": Load("One shard with a tier in a local directory", 2.3, 0.1, gigabytes=4, upload_rate_min=100),
}


class Process(servers.ProcessUsage):
    """A server under test. Only RobustMQ has the address of its metrics."""

    def __init__(self, pid, metrics_url=None):
        self.pid, self.metrics_url = pid, metrics_url

    def disk_bytes(self):
        """Returns the bytes written to and read from the disk, by the kernel's count."""
        lines = pathlib.Path(f"/proc/{self.pid}/io").read_text().splitlines()
        counts = {name: int(count) for name, count in (line.split(": ") for line in lines)}
        return counts["write_bytes"] - counts["cancelled_write_bytes"], counts["read_bytes"]

    def samples(self, name):
        """Returns the values of a metric by their labels."""
        if not self.metrics_url:
            return {}
        request = urllib.request.Request(self.metrics_url, headers={"Cluster-Secret": SECRET})
        with urllib.request.urlopen(request, timeout=60) as response:
            found = re.findall(rf"^robust_storage_{name}(\S*) (\S+)$", response.read().decode(), re.MULTILINE)
        return {labels: float(value) for labels, value in found}

    def metric(self, name):
        return sum(self.samples(name).values())

    def awaits_upload(self):
        """Returns True while data files wait. The newest segments of the WAL wait for more records, and do not count."""
        return self.metric("tier_backlog_bytes") > self.metric("wal_bytes")

    def has_backlog(self):
        return self.metric("flush_backlog_bytes") + self.metric("compression_backlog_bytes") > 0


def awaits_upload(processes):
    # A follower can have flushed records that are still in the WAL of the leader, so one node does not decide.
    return all(process.awaits_upload() for process in processes)


def client(bootstrap):
    return {"bootstrap.servers": bootstrap, "log_level": 0, "reconnect.backoff.max.ms": 100}


def create_topic(bootstrap, load):
    config = {"retention.bytes": str(load.retention_bytes // load.partitions)} if load.retention_bytes else {}
    admin = AdminClient(client(bootstrap))
    admin.create_topics([NewTopic(TOPIC, load.partitions, 3 if load.has_cluster else 1, config=config)])[TOPIC].result(
        120
    )


def produce(bootstrap, load, records):
    """Writes the records, and returns the latencies of a sample of them in seconds."""
    settings = {"batch.size": load.batch_bytes, "linger.ms": 5, "acks": "all", "queue.buffering.max.kbytes": 32_768}
    producer = confluent_kafka.Producer(client(bootstrap) | settings)
    values = [os.urandom(RECORD_BYTES) for _ in range(50_021)]
    latencies, errors = [], []

    def on_delivery(error, record):
        if error:
            errors.append(error)
        else:
            latencies.append(record.latency())

    began, number = time.monotonic(), 0
    while number < records:
        if load.bytes_per_second and number * RECORD_BYTES > (time.monotonic() - began) * load.bytes_per_second:
            producer.poll(0.001)
            continue
        try:
            partition = number // load.run_records % load.partitions
            callback = None if number % 97 else on_delivery
            producer.produce(TOPIC, values[number % len(values)], partition=partition, on_delivery=callback)
            number += 1
        except BufferError:
            producer.poll(0.002)
    assert producer.flush(120) == 0 and not errors, f"failed to write the records: {errors[:1]}"
    return sorted(latencies)


def consumer(bootstrap):
    return contextlib.closing(confluent_kafka.Consumer(client(bootstrap) | {"group.id": "volume"}))


@contextlib.contextmanager
def committing(bootstrap, load):
    """Commits an offset for each partition every 100 ms, as a consumer group does."""
    is_stopped = threading.Event()

    def commit_offsets():
        with consumer(bootstrap) as group:
            offset = 0
            while not is_stopped.wait(0.1):
                offset += 1
                offsets = [confluent_kafka.TopicPartition(TOPIC, n, offset) for n in range(load.partitions)]
                group.commit(offsets=offsets, asynchronous=False)

    thread = threading.Thread(target=commit_offsets)
    thread.start()
    try:
        yield
        assert thread.is_alive(), "the group has failed to commit"
    finally:
        is_stopped.set()
        thread.join()


def stored_records(bootstrap, load):
    """Returns the sum of the end offsets, as soon as the server answers."""
    with consumer(bootstrap) as reader:
        deadline = time.monotonic() + 120
        while True:
            try:
                partitions = [confluent_kafka.TopicPartition(TOPIC, n, -1) for n in range(load.partitions)]
                return sum(partition.offset for partition in reader.offsets_for_times(partitions, timeout=5))
            except confluent_kafka.KafkaException:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.02)


def wait_until_idle(processes, load):
    if load.retention_bytes:
        # An erasure that is running can have missed the last deletions, and the next one starts within 30 seconds.
        let_time_pass(35, "the last erasure starts")

    def written():
        return sum(process.disk_bytes()[0] for process in processes)

    while True:
        before = written()
        time.sleep(IDLE_SECONDS)
        has_work = awaits_upload(processes) or any(process.has_backlog() for process in processes)
        if written() - before < IDLE_BYTES and not has_work:
            return


def upload_rate(processes, produced, began):
    """Waits until only the WAL is not uploaded, and returns the MB/s since the producer `began`."""
    wait_until(lambda: not awaits_upload(processes), "the tier has all data files", 600, interval=0.1)
    remaining = max(process.metric("tier_backlog_bytes") for process in processes)
    return (produced - remaining) / 1e6 / (time.monotonic() - began)


def write(bootstrap, processes, load, scale):
    """Runs the load. Returns its figures, of which those per byte are the highest of all processes."""
    records = int(load.gigabytes * scale * GB / RECORD_BYTES)
    produced = records * RECORD_BYTES
    create_topic(bootstrap, load)

    before = [(*process.disk_bytes(), process.cpu_seconds()) for process in processes]
    began = time.monotonic()
    with committing(bootstrap, load) if load.retention_bytes else contextlib.nullcontext():
        latencies = produce(bootstrap, load, records)
    seconds = time.monotonic() - began
    uploaded = upload_rate(processes, produced, began) if load.upload_rate_min or load.has_cluster else None
    wait_until_idle(processes, load)
    after = [(*process.disk_bytes(), process.cpu_seconds()) for process in processes]
    assert stored_records(bootstrap, load) == records, "the server has not stored each record once"

    written, read, cpu = (max(new[at] - old[at] for old, new in zip(before, after)) for at in range(3))
    assert written >= 0.95 * produced, "the temporary directory is not on a disk; set TMPDIR"
    causes = processes[0].samples("disk_written_bytes_total")
    return {
        "records": records,
        "written": written / produced,
        "read": read / produced,
        "mb_per_second": produced / 1e6 / seconds,
        "uploaded_mb_per_second": uploaded,
        "cpu_per_gb": cpu / produced * GB,
        "memory_mb": max(process.rss() for process in processes) / 1e6,
        "p50_ms": latencies[len(latencies) // 2] * 1000,
        "p99_ms": latencies[len(latencies) * 99 // 100] * 1000,
        "causes": {labels.split('"')[1]: round(count / produced, 3) for labels, count in causes.items() if count},
    }


def read_requests(directory):
    """Returns the number of reads of the whole device that holds a directory."""
    device = directory.stat().st_dev
    return int(pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[0])


def read_cold(server, process, records, partition=None):
    """Reads one partition or all with an empty page cache, and returns the figures."""
    os.sync()
    for path in filter(pathlib.Path.is_file, server.scratch.rglob("*")):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    command = ["kcat", "-C", "-b", f"127.0.0.1:{server.port}", "-t", TOPIC, "-e", "-q", "-f", "."]
    command += ["-X", "queued.min.messages=2000000", "-X", "queued.max.messages.kbytes=2000000"]
    command += ["-X", "fetch.wait.max.ms=10", *(["-p", partition] if partition is not None else [])]
    requests, (_, read), began = read_requests(server.scratch), process.disk_bytes(), time.monotonic()
    count = len(run(*command, capture_output=True).stdout)
    seconds = time.monotonic() - began
    assert count == records or partition is not None, f"the consumer got {count} of {records} records"

    size = count * RECORD_BYTES
    return {
        "mb_per_second": size / 1e6 / seconds,
        "read": (process.disk_bytes()[1] - read) / size,
        "requests_per_gb": (read_requests(server.scratch) - requests) / size * GB,
    }


def measure_server(side, name, options, scratch):
    load = LOADS[name]
    if side == KAFKA:
        server = servers.start_kafka(scratch)
    else:
        settings = '[storage]\nerase_within = "1m"' if load.retention_bytes else ""
        if load.upload_rate_min:
            settings = f'[tier]\nurl = "file://{scratch}/tier"'
        binary = options.baseline if side == BASELINE else options.server
        server = servers.start_robust(binary, "kafka", scratch, settings=settings)

    try:
        bootstrap = f"127.0.0.1:{server.port}"
        process = Process(server.pid, None if side == KAFKA else f"http://127.0.0.1:{server.admin}/metrics")
        figures = write(bootstrap, [process], load, options.scale)
        figures["files"] = sum(path.is_file() for path in server.scratch.rglob("*"))
        if name == "ordinary":
            figures["read_all"] = read_cold(server, process, figures["records"])
            figures["read_one"] = read_cold(server, process, figures["records"], partition=0)

        server.process.kill()
        server.process.wait()
        began = time.monotonic()
        server.start()
        assert stored_records(bootstrap, load) == figures["records"], "records are missing after kill -9"
        return figures | {"restart_seconds": time.monotonic() - began}
    finally:
        server.stop()


def measure_cluster(side, name, options, scratch):
    os.environ["ROBUST_SERVER_BIN"] = str(options.baseline if side == BASELINE else options.server)
    (scratch / "s3").mkdir()
    with contextlib.closing(S3(scratch / "s3", volume_mib=1024)) as s3:
        # The nodes, the store and the producer share one machine, whose load must not cause elections.
        timeouts = {"heartbeat_interval": "400ms", "election_timeout": "4s"}
        cluster = Cluster(scratch, workers=2, settings=timeouts, more=to_toml(s3.settings()[1]))
        with contextlib.closing(cluster):
            nodes = cluster.found().nodes
            bootstrap = ",".join("{}:{}".format(*node.address("kafka")) for node in nodes)
            urls = [f"http://{node.host}:{node.ports['http']}/metrics" for node in nodes]
            processes = [Process(node.process.pid, url) for node, url in zip(nodes, urls)]
            return write(bootstrap, processes, LOADS[name], options.scale)


def measure(options):
    """Returns the figures by load and by server."""
    results = {}
    for name in options.loads:
        sides = [
            OURS,
            *([BASELINE] if options.baseline else []),
            *([KAFKA] if name == "ordinary" and options.kafka else []),
        ]
        for side in sides:
            log_progress(f"{name}: {side}")
            with tempfile.TemporaryDirectory() as scratch:
                measure_one = measure_cluster if LOADS[name].has_cluster else measure_server
                figures = measure_one(side, name, options, pathlib.Path(scratch))
            log_progress(json.dumps(figures))
            results.setdefault(name, {})[side] = figures
    return results


def misses(results):
    """Yields a sentence for each target that RobustMQ has missed."""
    for name, sides in results.items():
        load, ours, baseline = LOADS[name], sides[OURS], sides.get(BASELINE)
        written_max = min(load.written_max, baseline["written"] * 1.02) if baseline else load.written_max
        if ours["written"] > written_max or ours["read"] > load.read_max:
            yield f"{name} may write {written_max:.2f} and read {load.read_max} bytes per byte"
        if load.upload_rate_min and ours["uploaded_mb_per_second"] < load.upload_rate_min:
            yield f"{name} must upload {load.upload_rate_min} MB/s"
        if "read_one" in ours and ours["read_one"]["read"] > READ_BYTES_MAX:
            yield f"the reader of one partition may take {READ_BYTES_MAX} times its bytes from the disk"
        if "read_all" in ours and baseline:
            speed = ours["read_all"]["mb_per_second"] / baseline["read_all"]["mb_per_second"]
            if speed < READ_SPEED_MIN:
                yield f"the reader of all partitions must reach {READ_SPEED_MIN} of the baseline's speed"


def write_table(results, scale):
    header = ["Load", "Server", "GB", "Written per byte", "Read per byte", "MB/s", "CPU s per GB", "Memory, MB"]
    rows = []
    for name, sides in results.items():
        for side, one in sides.items():
            cells = [f"{one['written']:.2f}", f"{one['read']:.2f}", f"{one['mb_per_second']:.0f}"]
            cells += [f"{one['cpu_per_gb']:.1f}", f"{one['memory_mb']:,.0f}"]
            restart = f"{one['restart_seconds']:.1f}" if "restart_seconds" in one else ""
            uploaded = f"{one['uploaded_mb_per_second']:.0f}" if one["uploaded_mb_per_second"] else ""
            rows.append([LOADS[name].title, side, f"{LOADS[name].gigabytes * scale:g}", *cells, restart, uploaded])
    return page.table([*header, "Restart, s", "Uploaded, MB/s"], rows)


def read_table(results):
    rows = []
    for key, title in (("read_all", "All 12 partitions"), ("read_one", "One partition")):
        for side, figures in results.get("ordinary", {}).items():
            one = figures[key]
            cells = [f"{one['mb_per_second']:,.0f}", f"{one['read']:.2f}", f"{one['requests_per_gb']:,.0f}"]
            rows.append([title, side, *cells])
    return page.table(["Cold read", "Server", "MB/s", "Read per byte", "Disk requests per GB"], rows) if rows else ""


def report(results, options):
    host = "{cpu}, {cores} cores, {memory_gb} GB, {system}".format(**machine())
    is_release = pathlib.Path(options.server).parent == release_directory()
    caveat = "" if is_release else ". It is not a release build, so its speed and its CPU time are not representative"
    return page.paragraphs(
        "A producer writes random records of 1 KiB, as if it compressed them. Each run includes the background work until\n"
        "the server is idle, and the kernel counts the bytes. The restart follows `kill -9`. Only RobustMQ syncs to disk.",
        write_table(results, options.scale),
        read_table(results),
        f"- Build: commit {commit()}, measured on {time.strftime('%Y-%m-%d')} with `bench/storage/volume.py`{caveat}\n"
        f"- Machine: {host}, shared by the server and the load generator",
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--server", type=os.path.abspath, default=release_directory() / "robust-server", help="a release build"
    )
    parser.add_argument("--baseline", type=os.path.abspath, help="another robust-server to compare with")
    parser.add_argument("--kafka", action="store_true", help="also run the load `ordinary` against Apache Kafka")
    parser.add_argument("--scale", type=float, default=1, help="a factor for the volume of all loads")
    parser.add_argument("--publish", action="store_true", help="write the table to docs/benchmarks.md")
    parser.add_argument("loads", nargs="*", metavar="LOAD", default=list(LOADS), help=", ".join(LOADS))
    options = parser.parse_args()
    if unknown := set(options.loads) - set(LOADS):
        parser.error(f"there is no load {unknown.pop()!r}; --help lists them")
    if options.kafka:
        run(ROOT / "scripts/install-peers.sh", "kafka", stdout=sys.stderr)

    results = measure(options)
    text = report(results, options)
    print(text)
    if options.publish:
        section.put_section("Bytes written", text)
    missed = list(misses(results))
    for sentence in missed:
        print(f"Missed: {sentence}.")
    sys.exit(bool(missed))


if __name__ == "__main__":
    main()
