#!/usr/bin/env python3
"""Turns over the data of a cluster with full disks and a bucket under faults, and checks every acknowledged record.

ROBUST_SERVER_BIN names the server. The loop devices need root, and `unshare --mount` keeps their mounts private.
docs/internals/cluster-testing.md describes the load, the schedule and the verdict.
"""

import argparse
import contextlib
import json
import os
import signal
import statistics
import sys
import tempfile
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[1:1] = [str(ROOT / path) for path in ("tests/cluster", "tests/interop", "bench")]

import verdict  # noqa: E402
import volume_verdict  # noqa: E402
from benchlib.catch_up_clusters import DISK_USAGE  # noqa: E402
from benchlib.catch_up_loads import RECORD_BYTES  # noqa: E402
from harness.kafka import bootstrap  # noqa: E402
from harness.waiting import wait_until  # noqa: E402
from volume_deployment import VolumeDeployment  # noqa: E402
from volume_streams import PARTITIONS, Reader, Stream  # noqa: E402
from volume_verdict import TURNOVER_MIN, UNSCALED_BYTES, VolumeSampler, expect, megabytes  # noqa: E402

# The disks of a shorter run would be too small for the reserves of a node.
MINUTES_MIN = 4
# In bytes per second. In an hour, this fills 80 % of a disk eleven times.
ORDINARY_RATE = 5_000_000
# A node uploads for the producers in its zone only from 1 MiB per second.
BUCKET_RATE = 1_500_000
# The share of a disk that the ordinary stream has until the size of the other files has been measured.
FIRST_RETAINED_SHARE = 0.5
# The share of the retained records that an audit under load reads. The rest lets the producer continue meanwhile.
AUDITED_SHARE = 0.8
# These limits are in seconds, and do not shrink with the run.
FAILOVER_TIMEOUT, STOP_TIMEOUT, RECOVERY_TIMEOUT, DELETION_TIMEOUT = 60, 60, 120, 360
# A new disk has its usual number of files only when retention has replaced the copied records.
REFILL_SECONDS = 20
# The recovery images and the server's own streams stay in the bucket.
REMAINING_BYTES_MAX = 2_000_000


class Run:
    """The clients and the schedule. All minutes are those of a run of an hour, and `scale` shortens them."""

    def __init__(self, stack, deployment, scale, samples_file):
        self.deployment, self.cluster, self.scale = deployment, deployment.cluster, scale
        self.failures, self.tasks = [], []
        self.disk_bytes = deployment.disk(deployment.nodes[0]).size
        self.pool = stack.enter_context(ThreadPoolExecutor(8))

        # The clients are in the zone of the node that is stopped twice.
        first = deployment.nodes[0]
        deployment.make_leader(first)
        servers, zone = bootstrap(*deployment.nodes), first.settings["zone"]
        self.ordinary = Stream(servers, "ordinary", zone, FIRST_RETAINED_SHARE * self.disk_bytes)
        stack.callback(self.ordinary.close)
        bucket = Stream(servers, "bucket", zone, BUCKET_RATE * self.seconds(60) / (TURNOVER_MIN + 2), is_bucket=True)
        stack.callback(bucket.close)
        self.rates = {self.ordinary: ORDINARY_RATE, bucket: BUCKET_RATE}

        self.readers = [stack.enter_context(self.reading(stream, zone, [0] * PARTITIONS)) for stream in self.rates]
        self.sampler = VolumeSampler(deployment, self.readers, samples_file)
        self.next_sample = 0

        is_stopped = threading.Event()
        stack.callback(is_stopped.set)
        # A vacuum can take minutes, so the end of the run does not wait for it.
        threading.Thread(target=self.vacuum_until, args=(is_stopped,), daemon=True).start()

    def seconds(self, minutes):
        return minutes * 60 * self.scale

    def say(self, text):
        minutes, seconds = divmod(round(self.sampler.elapsed()), 60)
        print(f"{minutes:>3}:{seconds:02} {text}")

    def vacuum_until(self, is_stopped):
        """By itself, SeaweedFS frees the space of deleted objects only four times per hour."""
        while not is_stopped.wait(60):
            try:
                self.deployment.s3.vacuum(garbage_share=0.8)
            except OSError as error:
                if not is_stopped.is_set():
                    self.failures.append(f"SeaweedFS has failed to vacuum: {error!r}")

    @contextlib.contextmanager
    def reading(self, stream, zone, starts):
        reader = Reader(stream, zone, starts)
        stream.readers += (reader,)
        self.tasks.append(self.pool.submit(reader.run))
        try:
            yield reader
        finally:
            reader.is_stopped = True
            stream.readers = tuple(each for each in stream.readers if each is not reader)

    def watch(self, condition, what, seconds):
        """Waits for a condition. Meanwhile it takes the samples, and raises the first failure of a client."""

        def is_done():
            for task in self.tasks:
                if task.done():
                    task.result()
            for stream in self.rates:
                assert not stream.errors, f"{stream.name}: {stream.errors[0]}"

            if self.sampler.elapsed() >= self.next_sample:
                self.sampler.sample()
                self.next_sample = self.sampler.time + max(10 * self.scale, 1)
            return condition()

        wait_until(is_done, what, seconds, interval=0.2)

    def watch_until(self, seconds):
        self.watch(lambda: self.sampler.elapsed() >= seconds, "the next step is due", seconds + 1)

    def await_readers(self, readers, ends, what, seconds):
        self.watch(lambda: all(map(Reader.has_reached, readers, ends, strict=True)), what, seconds)

    def fill_disks(self):
        """Gives the ordinary stream the space that the log, the reserves and the cache leave of the intended usage."""
        stream = self.ordinary
        self.watch(lambda: stream.written_bytes > 1.15 * stream.retained_bytes, "retention begins", self.seconds(15))
        start = self.sampler.elapsed()
        self.watch_until(start + max(self.seconds(2), 20))

        points = [point for node in self.cluster.nodes for point in self.sampler.since(f"{node} disk_usage", start)]
        usage = statistics.mean(usage for _, usage in points)
        before = stream.retained_bytes
        stream.retain(before + (DISK_USAGE - usage) * self.disk_bytes - UNSCALED_BYTES)
        self.say(f"{megabytes(before)} fill {usage:.0%} of a disk, so the limit is {megabytes(stream.retained_bytes)}")

    def audit(self, node, starts):
        """Makes a node the leader, and reads each stream from the offsets `starts(stream)` to its end."""
        self.deployment.make_leader(node)
        began, size = self.sampler.elapsed(), 0
        with contextlib.ExitStack() as stack:
            readers, ends = [], []
            for stream in self.rates:
                offsets = starts(stream)
                readers.append(stack.enter_context(self.reading(stream, node.settings["zone"], offsets)))
                ends.append(list(stream.sent_ends))
                size += (sum(ends[-1]) - sum(offsets)) * RECORD_BYTES
            self.await_readers(readers, ends, f"{node} has served the retained records", RECOVERY_TIMEOUT)

        errors = [error for reader in readers for _, error in reader.errors]
        assert not errors, f"{node} has failed {len(errors)} reads: {errors[0]}"
        assert self.cluster.settle() is node, f"{node} has lost the leadership during its audit"
        self.say(f"as the leader, {node} has served {megabytes(size)} in {self.sampler.elapsed() - began:.0f} s")

    def fault(self, node, description, minutes, inject, repair):
        """Takes a node away for at least `minutes`, and until both streams have continued without it.

        The node must then catch up and pass an audit. Returns the bytes that it has missed in the ordinary stream.
        """
        self.sampler.sample()
        self.say(f"{node} is {description}, with its disk {self.deployment.disk(node).usage():.0%} full")
        self.sampler.faulty_node = node
        inject(node)
        began, written = self.sampler.elapsed(), self.ordinary.written_bytes

        ends = [[end + 1 for end in reader.stream.sent_ends] for reader in self.readers]
        leader = self.cluster.settle(self.cluster.others(node))
        self.watch(
            lambda: self.deployment.replica_state(leader, node) == "behind", f"{node} is behind", FAILOVER_TIMEOUT
        )
        self.await_readers(self.readers, ends, f"new records are read while {node} is {description}", FAILOVER_TIMEOUT)
        self.say(f"the clients have continued with the leader {leader}")
        self.watch_until(began + self.seconds(minutes))

        missed, returned = self.ordinary.written_bytes - written, self.sampler.elapsed()
        self.say(f"{node} returns after {returned - began:.0f} s, and has missed {megabytes(missed)}")
        repair(node)

        def is_in_sync():
            return node.is_ready() and self.deployment.replica_state(leader, node) == "in sync"

        self.watch(is_in_sync, f"{node} is in sync after it was {description}", RECOVERY_TIMEOUT)
        self.cluster.settle()
        self.sampler.faulty_node = None
        self.say(f"{node} is in sync after {self.sampler.elapsed() - returned:.0f} s")
        self.audit(node, recent_offsets)
        return missed

    def inject_faults(self):
        """Each audit makes its node the leader, so only the replaced disk belongs to a follower."""
        first, second, _ = self.cluster.nodes

        def stop(node):
            status = node.stop(STOP_TIMEOUT)
            assert status == 0, f"{node} has exited with {status} after SIGTERM"

        def lose_disk(node):
            node.kill()
            self.deployment.replace_disk(node)

        def expect_snapshot(node, cause):
            count = node.metric("robust_cluster_snapshots_received_total")
            self.failures += expect(count > 0, f"{node} has received {count:.0f} snapshots after {cause}", "at least 1")

        self.watch_until(self.seconds(8))
        self.first_fault = self.sampler.elapsed()
        self.fault(first, "stopped", 2, stop, lambda node: node.start())

        self.watch_until(self.seconds(11.5))
        missed = self.fault(first, "stopped again", 10, stop, lambda node: node.start())
        is_met = missed > self.ordinary.retained_bytes
        self.failures += expect(is_met, f"{first} has missed {megabytes(missed)}", "more than retention keeps")
        expect_snapshot(first, "its long stop")

        self.watch_until(self.seconds(23.5))
        self.fault(second, "without its disk", 0, lose_disk, lambda node: node.start())
        expect_snapshot(second, "the loss of its disk")

        self.watch_until(self.seconds(27))
        leader = self.cluster.settle()
        self.fault(leader, "frozen", 0.5, lambda node: node.pause(), lambda node: node.resume())

    def check_ends(self):
        """Audits all retained records on each node, after the producers have stopped. Returns their offsets."""
        for stream in self.rates:
            stream.flush()
        ends = [reader.stream.sent_ends for reader in self.readers]
        self.await_readers(self.readers, ends, "the readers have all acknowledged records", RECOVERY_TIMEOUT)

        for node in self.cluster.nodes:
            self.audit(node, retained_offsets)
        for reader in self.readers:
            stream = reader.stream
            measured = f"of {sum(stream.acknowledged_ends):,} acknowledged records of {stream.name}, the reader has "
            measured += f"checked {sum(reader.positions):,}; the slowest write took {stream.longest_latency:.1f} s"
            self.failures += expect(reader.positions == stream.acknowledged_ends, measured, "all, and no others")

    def check_deletion(self):
        """Deletes both streams. Any object that a fault has left behind then remains in the bucket."""
        for reader in self.readers:
            reader.is_stopped = True
        for task in self.tasks:
            task.result()
        for stream in self.rates:
            stream.delete()

        def remaining():
            return sum(self.deployment.s3.sizes(self.deployment.prefix).values())

        began = self.sampler.elapsed()
        while (size := remaining()) > REMAINING_BYTES_MAX and self.sampler.elapsed() < began + DELETION_TIMEOUT:
            time.sleep(2)
        measured = (
            f"{self.sampler.elapsed() - began:.0f} s after the streams were deleted, the bucket had {size:,} bytes"
        )
        self.failures += expect(size <= REMAINING_BYTES_MAX, measured, f"at most {REMAINING_BYTES_MAX:,}")

    def run(self):
        sampler = self.sampler
        with contextlib.ExitStack() as producers:
            for stream, rate in self.rates.items():
                producers.enter_context(stream.producing(rate))
            self.fill_disks()
            self.inject_faults()

            # Recoveries do not shrink with the run. They can delay the second half, but never shorten it.
            second_half = max(sampler.elapsed() + REFILL_SECONDS, self.seconds(30))
            for minutes in range(0, 31, 5):
                self.watch_until(second_half + self.seconds(minutes))
                self.report_progress()

        print(f"\nCPU: {sampler.cores()}")
        print(f"Disk of the machine: at most {megabytes(max(size for _, size in sampler.series['machine_bytes']))}")
        # The handovers of the last audits would disturb these figures.
        self.failures += verdict.check_trends(sampler, second_half, is_judged=True) + verdict.check_alarms(sampler)
        self.failures += volume_verdict.check_disks(sampler, self.scale, self.first_fault, second_half)
        self.failures += volume_verdict.check_store(sampler, second_half)
        self.failures += volume_verdict.check_second_half(sampler, second_half)

        self.check_ends()
        for stream in self.rates:
            self.failures += volume_verdict.check_turnover(stream, stream.offsets())
        self.check_deletion()

    def report_progress(self):
        def each_node(name, display):
            return " / ".join(display(self.sampler.last(f"{node} {name}")) for node in self.cluster.nodes)

        memory, usage = each_node("anonymous_memory_bytes", megabytes), each_node("disk_usage", "{:.0%}".format)
        self.say(f"memory {memory}, disks {usage}, bucket {megabytes(self.sampler.last('bucket_bytes'))}")


def recent_offsets(stream):
    return [max(end - int(AUDITED_SHARE * stream.kept_records), 0) for end in stream.sent_ends]


def retained_offsets(stream):
    """Returns the first offsets of a stream without a producer, and asserts that no partition has lost either end."""
    offsets = stream.offsets()
    assert [each.stop for each in offsets] == stream.acknowledged_ends, (
        f"{stream.name} has the offsets {offsets}, but {stream.acknowledged_ends} records were acknowledged"
    )
    assert min(map(len, offsets)) >= stream.kept_records, (
        f"{stream.name} has the offsets {offsets}, but each partition must keep {stream.kept_records} records"
    )
    return [each.start for each in offsets]


def soak(stack, directory, scale):
    """Runs the schedule, prints the report and returns the failures."""
    deployment = VolumeDeployment(stack, directory, scale)
    run = Run(stack, deployment, scale, stack.enter_context((directory / "samples.csv").open("w", newline="")))
    try:
        run.run()
    except Exception as error:
        traceback.print_exc()
        run.failures.append(f"the run has ended after {run.sampler.elapsed():.0f} s: {str(error)[:500] or repr(error)}")
        for node in deployment.nodes:
            if node.is_running():
                (node.directory / "status.json").write_text(json.dumps(node.status(), indent=2))

    print()
    for node in deployment.nodes:
        # The faults cause many kinds of warnings, but no error.
        run.failures += verdict.check_log(node, startup_lines=0, warnings={"any": ""})
    return run.failures


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60, help="scales the schedule and the disks (default: 60)")
    options = parser.parse_args()
    if not MINUTES_MIN <= options.minutes <= 60:
        parser.error(f"--minutes must be from {MINUTES_MIN} to 60")
    if os.geteuid() != 0:
        parser.error("loop devices need root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.stdout.reconfigure(line_buffering=True)

    directory = Path(tempfile.mkdtemp(prefix="robustmq-soak-volume-"))
    print(f"The samples and the logs stay in {directory}.")
    with contextlib.ExitStack() as stack:
        failures = soak(stack, directory, options.minutes / 60)
        print("", *(f"FAILED: {failure}" for failure in failures), sep="\n")
    print(f"The soak test with volume has {'failed' if failures else 'passed'}. Its files are in {directory}.")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
