#!/usr/bin/env python3
"""Measures the bytes and the time that a node needs to catch up, and compares them with their targets.

    make bench-catch-up BENCH_ARGS="--only returning,latency --scale 0.1"

Three nodes store at least 3 GB of random records in 100 partitions, beside a compacted topic, a queue and persistent
MQTT sessions. Retention keeps their ext4 disks 80 % full. A producer writes 10 MB/s. The link to the node that catches
up carries 20 MB/s, and all bytes are counted there. Times run from the start of the node's process. For Kafka, the
clock and the producer wait until the broker listens, so that the startup of Java does not count.

returning  A node misses a tenth of the data, and the leader drops its log. It may receive 1.3 times what was written
           from its stop until it is in sync, plus the state, and take 1.5 times as long as a follower of Kafka.
empty      A node starts with an empty disk, and the leader changes on the way. It may receive 1.3 times the sum of the
           data and the writes meanwhile.
tier       A node starts with an empty disk, and an object tier has 95 % of the data. It may receive a tenth of the
           data plus the writes meanwhile, in a fifth of the time of `empty`, which therefore runs too.
full       All disks are full, one node is behind, and a topic that shares its files with another one is deleted. Every
           node must be in sync, and have a twentieth of its disk free, which is half of that topic.
latency    The p99 of the producer during a transfer may be twice that with the node stopped. This covers the transfer
           of `returning`, and that of `empty` until the leader changes, if that row is selected. A transfer begins with
           its first bytes. Before them, the node replays its log on the cores and the disk that it shares with the
           others here, so the p99 that includes its startup is only reported.

After each row, the node becomes the leader and is checked against what the clients have written. A row is also missed
if it reaches its time limit, or if its situation did not arise. The exit status is then 1. The program needs root, and
16 GB of disk, or 22 GB for `tier`. A MB is 10^6 bytes.
"""

import argparse
import contextlib
import dataclasses
import functools
import os
import pathlib
import signal
import statistics
import sys
import tempfile
import time
import traceback

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tests/cluster"))
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tests/interop"))
from benchlib import page, section
from benchlib.catch_up_clusters import DISK_USAGE, Kafka, Robust
from benchlib.catch_up_loads import Topic
from benchlib.environment import ROOT, build, commit, log_progress, machine, run
from benchlib.figures import MEGABYTE
from harness.cluster import HOME
from harness.waiting import wait_until

ROWS = ("returning", "empty", "tier", "full", "latency")
SITUATIONS = {
    "returning": "Misses a tenth of the data, and the leader has dropped its log",
    "empty": "Is empty, and the leader changes on the way",
    "tier": "Is empty, and an object tier has 95 % of the data",
}
# In bytes per second.
LINK_RATE = 20 * MEGABYTE
WRITE_RATE = 10 * MEGABYTE
TIER_SHARE = 0.95
# A node that has received less has only exchanged handshakes and heartbeats.
FIRST_TRANSFER_BYTES = 200_000
# In seconds.
POLL_INTERVAL = 0.2
STOP_TIMEOUT = 60


def megabytes(size):
    return f"{size / MEGABYTE:,.1f} MB"


def p99_ms(latencies):
    assert len(latencies) >= 100, f"only {len(latencies)} records were acknowledged, which is too few for a p99"
    return 1000 * statistics.quantiles(latencies, n=100)[-1]


@dataclasses.dataclass
class Finding:
    """One line of the result."""

    measured: str
    target: str
    is_met: bool


@dataclasses.dataclass
class Transfer:
    """The return of a node, until it is in sync or the time limit ends."""

    missed_bytes: int
    stopped_latencies: list
    is_in_sync: bool = False
    seconds: float = 0
    link_bytes_before: int = 0
    received_bytes: int = 0
    written_bytes: int = 0
    latencies: list = dataclasses.field(default_factory=list)
    # The number of those that precede the first bytes of the transfer.
    startup_records: int = 0
    # The findings that show whether the intended situation arose, and whether the node has the data.
    conditions: list = dataclasses.field(default_factory=list)

    def duration(self):
        return f"in sync after {self.seconds:.1f} s" if self.is_in_sync else f"not in sync after {self.seconds:.0f} s"

    def received_at_most(self, size, formula):
        is_met = self.is_in_sync and self.received_bytes <= size
        return Finding(f"received {megabytes(self.received_bytes)}", f"at most {megabytes(size)} = {formula}", is_met)

    def kept_rate(self):
        # The records in flight at the end are not counted, which matters in a transfer of a few seconds.
        is_met = self.written_bytes >= 0.9 * WRITE_RATE * (self.seconds - 1)
        measured = f"the producer wrote {megabytes(self.written_bytes / self.seconds)}/s"
        return Finding(measured, f"about {megabytes(WRITE_RATE)}/s", is_met)


def time_limit(size):
    """Returns the seconds after which a node that lacks `size` bytes is given up."""
    return 30 + 1.5 * size / (LINK_RATE - WRITE_RATE)


def write_during_absence(site, size):
    """Waits until the running producer has written `size` bytes, and returns a transfer that has not begun."""
    topic = site.topic
    first, end = len(topic.latencies), topic.written_bytes + size
    wait_until(lambda: topic.written_bytes >= end, "the producer writes", 30 + 3 * size / WRITE_RATE)
    return Transfer(size, topic.latencies[first:])


def start_behind_link(site, node, transfer):
    site.network.limit(node, LINK_RATE)
    transfer.link_bytes_before = site.network.received_bytes(node)
    node.start()


def catch_up(site, node, transfer, seconds, on_progress=lambda: None):
    """Updates `transfer` until a node that has just started is in sync, or `seconds` have passed."""
    topic, network = site.topic, site.network
    first, written = len(topic.latencies), topic.written_bytes
    began = reported = time.monotonic()

    while not transfer.is_in_sync and transfer.seconds < seconds:
        time.sleep(POLL_INTERVAL)
        transfer.is_in_sync = site.is_in_sync(node)
        transfer.seconds = time.monotonic() - began
        transfer.received_bytes = network.received_bytes(node) - transfer.link_bytes_before
        transfer.written_bytes = topic.written_bytes - written
        transfer.latencies += topic.latencies[first + len(transfer.latencies) :]
        if transfer.received_bytes < FIRST_TRANSFER_BYTES:
            transfer.startup_records = len(transfer.latencies)
        if time.monotonic() > reported + 15:
            reported = time.monotonic()
            log_progress(f"  {transfer.seconds:.0f} s: received {megabytes(transfer.received_bytes)}")
        on_progress()

    network.heal()
    log_progress(f"  {transfer.duration()}, received {megabytes(transfer.received_bytes)}")
    transfer.conditions.append(transfer.kept_rate())


def stop_follower(site):
    """Stops a follower of RobustMQ and returns it. The other data changes before and after that."""
    node = site.follower()
    site.other_data.change(site.leader())
    node.stop(STOP_TIMEOUT)
    site.other_data.change(site.leader())
    wait_until(lambda: not site.is_replica_in_sync(node), f"the leader misses {node}", STOP_TIMEOUT, POLL_INTERVAL)
    return node


def disk_finding(site):
    usages = [site.usage(node) for node in site.cluster.running()]
    measured = f"{megabytes(site.data_bytes)} of records, disks {min(usages):.0%} to {max(usages):.0%} full"
    # The usage varies with each flush and merge. A fuller disk does not make a row easier.
    return Finding(measured, f"about {DISK_USAGE:.0%}", statistics.mean(usages) >= DISK_USAGE - 0.08)


def data_finding(site, node):
    target = "as the leader, it serves what was acknowledged"
    try:
        site.check(node)
    except AssertionError as error:
        return Finding(f"the check of {node} failed: {str(error).splitlines()[0]}", target, False)
    return Finding(f"{node} has the data", target, True)


class Benchmark:
    """Runs each situation at most once. Those without a tier share a cluster for as long as it stays in sync."""

    def __init__(self, options):
        self.options, self.stack, self.site = options, contextlib.ExitStack(), None
        # The measured transfers, by row and server.
        self.transfers = {}

    def close(self):
        self.site = None
        self.stack.close()

    def start(self, kind, *arguments, **options):
        """Replaces the current cluster with a new one, so that only one takes disk space and CPU time."""
        self.close()
        log_progress(f"Filling a cluster of {kind.__name__}")
        scratch = tempfile.TemporaryDirectory(prefix="robustmq-bench-", dir=self.options.directory)
        return kind(self.stack, pathlib.Path(self.stack.enter_context(scratch)), *arguments, **options)

    def shared_site(self):
        self.site = self.site or self.start(Robust, self.options.scale)
        return self.site

    def finish(self, site, node, is_in_sync):
        """Returns the result of checking a node that is in sync. A cluster with a failure is not used again."""
        rejected = {each: int(each.metric("robust_storage_rejected_full_total")) for each in site.nodes}
        log_progress(f"  writes that a full disk has rejected since the start of each node: {rejected}")

        findings = [data_finding(site, node)] if is_in_sync else []
        if not is_in_sync or not findings[0].is_met:
            log_progress(site.cluster.log())
            self.close()
        return findings

    @functools.cached_property
    def returning_transfer(self):
        """Returns the transfer, the size of the data, and the size of the state."""
        site = self.shared_site()
        log_progress("A node misses a tenth of the data")
        node, leader = stop_follower(site), site.leader()
        with site.topic.producing(WRITE_RATE):
            transfer = write_during_absence(site, site.data_bytes / 10)
            transfer.conditions.append(disk_finding(site))
            log_bytes = leader.metric("robust_storage_wal_bytes")
            start_behind_link(site, node, transfer)
            # The limit allows for a copy of a third of the data, so that a miss still has a figure.
            catch_up(site, node, transfer, time_limit(site.data_bytes / 3))

        snapshots = node.metric("robust_cluster_snapshots_received_total")
        measured = f"the leader had {megabytes(log_bytes)} of log, and {snapshots:.0f} snapshots arrived"
        transfer.conditions.append(Finding(measured, "a snapshot is needed", snapshots > 0))
        state_bytes = site.leader().metric("robust_storage_state_bytes")
        transfer.conditions += self.finish(site, node, transfer.is_in_sync)
        return transfer, site.data_bytes, state_bytes

    @functools.cached_property
    def empty_transfer(self):
        """Returns the transfer and the size of the data."""
        site = self.shared_site()
        log_progress("A node starts with an empty disk")
        node, leader = stop_follower(site), site.leader()
        (successor,) = site.cluster.others(leader)
        node.wipe()
        records_before_change = None

        def change_leader():
            nonlocal records_before_change
            if records_before_change is None and transfer.received_bytes > site.data_bytes / 3:
                records_before_change = len(transfer.latencies)
                # The empty node has no vote yet, so the shard would not survive the loss of its leader.
                leader.operate("/transfer-leader", {"node": successor.name, "shard": HOME})

        with site.topic.producing(WRITE_RATE):
            transfer = write_during_absence(site, site.data_bytes / 20)
            transfer.conditions.append(disk_finding(site))
            start_behind_link(site, node, transfer)
            catch_up(site, node, transfer, time_limit(site.data_bytes), change_leader)

        transfer.latencies = transfer.latencies[:records_before_change]
        has_changed = records_before_change is not None and site.leader() is not leader
        measured = f"the leader was {leader}, and is {site.leader()}"
        transfer.conditions.append(Finding(measured, "it changes during the transfer", has_changed))
        transfer.conditions += self.finish(site, node, transfer.is_in_sync)
        return transfer, site.data_bytes

    def returning(self):
        ours, data_bytes, state_bytes = self.returning_transfer

        site = self.start(Kafka, data_bytes)
        node = site.follower()
        node.stop(STOP_TIMEOUT)
        with site.topic.producing(WRITE_RATE):
            kafka = write_during_absence(site, ours.missed_bytes)
        start_behind_link(site, node, kafka)
        node.wait_until_listening()
        with site.topic.producing(WRITE_RATE):
            catch_up(site, node, kafka, time_limit(data_bytes / 3))
        self.close()
        self.transfers["returning"] = {"RobustMQ": ours, "Kafka": kafka}

        written = ours.missed_bytes + ours.written_bytes
        formula = f"1.3 x {megabytes(written)} written + {megabytes(state_bytes)} of state"
        reference = f"Kafka was {kafka.duration()}, and received {megabytes(kafka.received_bytes)}"
        reference += f"; {kafka.kept_rate().measured}"
        is_fast = ours.is_in_sync and ours.seconds <= 1.5 * kafka.seconds
        return [
            ours.received_at_most(1.3 * written + state_bytes, formula),
            Finding(ours.duration(), f"at most {1.5 * kafka.seconds:.1f} s = 1.5 x Kafka", is_fast),
            # A producer that Kafka slows down only makes the target stricter.
            Finding(reference, "Kafka is in sync", kafka.is_in_sync),
            *ours.conditions,
        ]

    def empty(self):
        transfer, data_bytes = self.empty_transfer
        self.transfers["empty"] = {"RobustMQ": transfer}
        formula = f"1.3 x ({megabytes(data_bytes)} of data + {megabytes(transfer.written_bytes)} written)"
        return [
            transfer.received_at_most(1.3 * (data_bytes + transfer.written_bytes), formula),
            Finding(transfer.duration(), f"in sync within {time_limit(data_bytes):.0f} s", transfer.is_in_sync),
            *transfer.conditions,
        ]

    def tier(self):
        # If the node without a tier has reached its time limit, a fifth of that is stricter than the target.
        seconds = self.empty_transfer[0].seconds / 5

        site = self.start(Robust, self.options.scale, has_tier=True)
        log_progress("A node starts with an empty disk and an object tier")
        node = stop_follower(site)
        node.wipe()

        with site.topic.producing(WRITE_RATE):
            wait_until(lambda: site.uploaded_share() > TIER_SHARE, "the uploads have caught up", 180, POLL_INTERVAL)
            # The uploader keeps the share higher than that, so the store pauses while the producer writes.
            site.s3.pause()
            wait_until(lambda: site.uploaded_share() <= TIER_SHARE, "the share has fallen", 180, POLL_INTERVAL)
            share = site.uploaded_share()
            site.s3.resume()

            transfer = Transfer(site.data_bytes, [], conditions=[disk_finding(site)])
            start_behind_link(site, node, transfer)
            catch_up(site, node, transfer, time_limit(site.data_bytes / 3))
        transfer.conditions += self.finish(site, node, transfer.is_in_sync)
        self.close()
        self.transfers["tier"] = {"RobustMQ": transfer}

        formula = f"{megabytes(site.data_bytes)} of data ({share:.1%} in the tier) / 10"
        formula += f" + {megabytes(transfer.written_bytes)} written"
        is_fast = transfer.is_in_sync and transfer.seconds <= seconds
        return [
            transfer.received_at_most(site.data_bytes / 10 + transfer.written_bytes, formula),
            Finding(transfer.duration(), f"at most {seconds:.1f} s = the time without a tier / 5", is_fast),
            *transfer.conditions,
        ]

    def full(self):
        site = self.shared_site()
        log_progress("All disks become full")
        node = site.follower()
        site.other_data.change(site.leader())
        bulk = self.stack.enter_context(contextlib.closing(Topic(site.topic.bootstrap, "bulk")))
        situation = fill_disks(site, node, bulk)

        log_progress("  deleting a topic")
        is_in_sync, findings = recover(site, node, bulk)
        findings += [situation, *self.finish(site, node, is_in_sync)]
        # The disks have ballast now.
        self.close()
        return findings

    def latency(self):
        transfers = {"returning": self.returning_transfer[0]}
        if "empty" in self.options.only:
            transfers["empty"] = self.empty_transfer[0]

        findings = []
        for name, transfer in transfers.items():
            during, stopped = p99_ms(transfer.latencies[transfer.startup_records :]), p99_ms(transfer.stopped_latencies)
            measured = f"p99 of {during:.1f} ms in `{name}` ({p99_ms(transfer.latencies):.1f} ms with the startup)"
            measured += f", {transfer.duration()}"
            target = f"at most {2 * stopped:.1f} ms = 2 x the p99 with the node stopped"
            findings.append(Finding(measured, target, transfer.is_in_sync and during <= 2 * stopped))
        return findings


def is_full(node):
    return node.metric("robust_storage_full") > 0


def write_both(site, bulk, is_done):
    """Writes to both topics until `is_done`, or until a full disk has stopped the writes for ten seconds."""
    first, first_bulk = site.topic.sent, bulk.sent
    written, written_at = bulk.written_bytes, time.monotonic()
    deadline = written_at + time_limit(site.data_bytes)
    while not is_done():
        assert time.monotonic() < deadline, "the disks do not become full"
        pause_at = time.monotonic() + POLL_INTERVAL
        while time.monotonic() < pause_at:
            # `bulk` gets a third of each new file. Its deletion thus empties none, and leaves most of each one live.
            is_due = 2 * (bulk.sent - first_bulk) <= site.topic.sent - first
            (bulk if is_due else site.topic).send()

        bulk.producer.poll(0)
        if bulk.written_bytes > written:
            written, written_at = bulk.written_bytes, time.monotonic()
        elif time.monotonic() > written_at + 10 and any(map(is_full, site.nodes)):
            return


def fill_disks(site, node, bulk):
    """Fills the disk of `node` and then the others, and returns the finding on that situation.

    Records alone cannot fill all disks, because the replicas have different amounts of dead records, and the cluster
    refuses writes once two are full. Ballast therefore takes the space that `bulk` leaves.
    """

    def add_ballast(nodes):
        # The free space of a full node is the reserve that it has released for its maintenance.
        for each in nodes:
            if not is_full(each):
                site.disk(each).fill_with_ballast()

    bulk_bytes = site.disk(node).size / 10
    write_both(site, bulk, lambda: bulk.written_bytes >= bulk_bytes)

    add_ballast([node])
    write_both(site, bulk, lambda: is_full(node) and not site.is_replica_in_sync(node))

    # The leader would otherwise bring the node up to date as soon as the quorum needs it.
    others = site.cluster.others(node)
    for each in others:
        site.network.drop(each, node)
    add_ballast(others)
    write_both(site, bulk, lambda: False)
    # Each node may have freed dead records meanwhile.
    add_ballast(site.nodes)

    is_behind = not site.is_replica_in_sync(node)
    are_full = all(is_full(each) or site.disk(each).free_bytes() < 2 * MEGABYTE for each in site.nodes)
    measured = f"{'all' if are_full else 'not all'} disks were full, {node} was {'behind' if is_behind else 'in sync'}"
    measured += f", and the topic had {megabytes(bulk.written_bytes)}"
    target = f"all full, one behind, and at least {megabytes(bulk_bytes / 2)}"
    return Finding(measured, target, are_full and is_behind and bulk.written_bytes >= bulk_bytes / 2)


def recover(site, node, bulk):
    """Deletes `bulk`, and only watches from then on. Returns whether all nodes are in sync, and the findings."""
    # The node that is behind has only the first part of `bulk`, which is a tenth of its disk.
    free_bytes, seconds = site.disk(node).size / 20, time_limit(site.data_bytes)
    began, written = time.monotonic(), site.topic.written_bytes
    bulk.delete()
    site.network.heal()
    site.network.limit(node, LINK_RATE)

    synced_after, freed_after, is_in_sync = None, {}, False
    with site.topic.producing(WRITE_RATE):
        while not (is_in_sync and len(freed_after) == len(site.nodes)) and time.monotonic() < began + seconds:
            time.sleep(POLL_INTERVAL)
            is_in_sync = site.topic.written_bytes > written and all(map(site.is_in_sync, site.nodes))
            elapsed = time.monotonic() - began
            synced_after = (synced_after or elapsed) if is_in_sync else None
            for each in site.nodes:
                if site.disk(each).free_bytes() >= free_bytes and not is_full(each):
                    freed_after.setdefault(each, elapsed)
    site.network.heal()

    synced = f"all in sync and writable after {synced_after:.1f} s" if is_in_sync else "not all in sync and writable"
    findings = [Finding(synced, f"within {seconds:.0f} s, without an operator", is_in_sync)]
    for each in site.nodes:
        freed = f"freed the space after {freed_after[each]:.1f} s" if each in freed_after else "kept the space"
        measured = f"{each} {freed}, and has {megabytes(site.disk(each).free_bytes())} free"
        findings.append(Finding(measured, f"{megabytes(free_bytes)} free within {seconds:.0f} s", each in freed_after))
    return is_in_sync, findings


def measure(options):
    """Returns the findings and the transfers of each selected row. An error ends its row, but not the others."""
    results = {}
    with contextlib.closing(Benchmark(options)) as benchmark:
        # In this order, the rows without a tier fill only one cluster of RobustMQ.
        for row in (benchmark.empty, benchmark.latency, benchmark.full, benchmark.returning, benchmark.tier):
            if row.__name__ not in options.only:
                continue
            try:
                findings = row()
            except Exception as error:
                traceback.print_exc()
                if benchmark.site:
                    log_progress(benchmark.site.cluster.log())
                findings = [Finding(f"failed: {error!r:.200}", "the row runs to its end", False)]
                benchmark.close()
            results[row.__name__] = findings
            log_progress("\n".join(table_lines(row.__name__, findings)))
    return {row: results[row] for row in ROWS if row in results}, benchmark.transfers


def is_met(findings):
    return all(finding.is_met for finding in findings)


def table_lines(row, findings):
    yield f"| **{row}** | | | **{'met' if is_met(findings) else 'MISSED'}** |"
    for finding in findings:
        yield f"| | {finding.measured} | {finding.target} | {'met' if finding.is_met else 'MISSED'} |"


def report(transfers, scale):
    """Returns the section of docs/benchmarks.md."""
    rows = []
    for row, situation in SITUATIONS.items():
        for server, transfer in transfers.get(row, {}).items():
            seconds = f"{transfer.seconds:.0f}" if transfer.is_in_sync else "Not in sync"
            write_rate = f"{transfer.written_bytes / transfer.seconds / MEGABYTE:.1f}"
            rows.append([situation, server, seconds, page.megabytes(transfer.received_bytes), write_rate])

    host = "{cpu}, {cores} cores, {memory_gb} GB, {system}".format(**machine())
    return page.paragraphs(
        f"Three nodes store at least {3 * scale:g} GB of random records on disks that are 80 % full. A producer offers 10 MB/s, and the\n"
        "link to the node that catches up carries 20 MB/s. The time for Kafka excludes the startup of Java.\n"
        "[Catching up](internals/benchmarks.md#catching-up) has the latency during a transfer, and a run with full disks.",
        page.table(["The node", "Server", "In sync after, s", "Received, MB", "Producer, MB/s"], rows),
        f"- Build: commit {commit()}, measured on {time.strftime('%Y-%m-%d')} with `bench/cluster/catch_up.py`\n"
        f"- Machine: {host}, shared by the three nodes and the load generator",
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", type=lambda text: text.split(","), default=ROWS, help="rows, separated by commas (default: all)")
    add("--server", help="a robust-server binary (default: ROBUST_SERVER_BIN, or else `make build` runs)")
    add("--scale", type=float, default=1, help="a factor for all sizes, but not for the rates (default: 1)")
    add("--directory", help="where the images of the disks are stored (default: the temporary directory)")
    add("--publish", action="store_true", help="write the times and the bytes to docs/benchmarks.md")
    options = parser.parse_args()
    if unknown := set(options.only) - set(ROWS):
        parser.error(f"--only takes {', '.join(ROWS)}, but not {', '.join(unknown)}")
    if options.scale < 0.05:
        parser.error("--scale must be at least 0.05, because the log and the reserves do not shrink further")
    if os.geteuid() != 0:
        parser.error("network namespaces and loop devices need root")

    options.bench = None
    build(options)
    os.environ["ROBUST_SERVER_BIN"] = str(options.server)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # The clusters have no route to a package registry, so their programs are installed first.
    for row, program in (("returning", "kafka"), ("tier", "seaweedfs")):
        if row in options.only:
            run(ROOT / "scripts/install-peers.sh", program, stdout=sys.stderr)

    results, transfers = measure(options)
    print(machine(), f"scale {options.scale:g}", "\n\n| Row | Measured | Target | Result |\n|---|---|---|---|")
    for row, findings in results.items():
        print(*table_lines(row, findings), sep="\n")
    if options.publish:
        section.put_section("Time to catch up", report(transfers, options.scale))
    sys.exit(0 if all(map(is_met, results.values())) else 1)


if __name__ == "__main__":
    main()
