"""The filled clusters of `cluster/catch_up.py`. Each node has its own network namespace and its own ext4 disk."""

import contextlib
import errno
import os
import shutil
import statistics
import subprocess

from harness.cluster import HOME, Cluster
from harness.kafka import bootstrap
from harness.s3 import S3, to_toml
from harness.waiting import wait_until
from network import BRIDGE_HOST, REMOTE_CLIENTS, Network

from . import servers
from .catch_up_loads import PARTITIONS, QUEUE_BYTES, RECORD_BYTES, OtherData, Topic
from .environment import log_progress, run
from .figures import MEGABYTE

DATA_BYTES = 3000 * MEGABYTE
DISK_BYTES = 5300 * MEGABYTE
DISK_USAGE = 0.8
MIB = 1 << 20


def mount_disk(stack, directory, size):
    """Mounts a new ext4 file system at `directory`, on a loop device that bypasses the page cache of the host."""
    image = directory.with_suffix(".img")
    directory.mkdir()
    run("fallocate", "--length", int(size) // MIB * MIB, image)
    run("mkfs.ext4", "-q", "-Tdefault", "-m0", "-E", "nodiscard,lazy_itable_init=0,lazy_journal_init=0", image)
    device = run("losetup", "--find", "--show", "--direct-io=on", image, capture_output=True, text=True).stdout.strip()
    try:
        run("mount", device, directory)
        stack.callback(run, "umount", "--lazy", directory)
    finally:
        # The kernel releases the device and the space of the image when the file system is unmounted.
        run("losetup", "--detach", device)
        image.unlink()


class Robust:
    """Three nodes of RobustMQ, whose retention keeps the disks 80 % full. `stack` owns all resources."""

    def __init__(self, stack, directory, scale, has_tier=False):
        self.network = stack.enter_context(Network())
        settings = {"storage.segment_bytes": max(round(32 * scale), 1) * MIB}
        if has_tier:
            settings |= self.start_tier(stack, directory / "s3", scale)
        cluster_settings = {
            # A twentieth of the data, so that the leader drops the log of a node that misses a tenth.
            "retained_log_bytes": int(DATA_BYTES * scale / 20),
            # The nodes and the clients share one machine, whose load must not cause elections.
            "heartbeat_interval": "400ms",
            "election_timeout": "2s",
        }
        more = REMOTE_CLIENTS + to_toml(settings)
        self.cluster = Cluster(directory, self.network, workers=2, settings=cluster_settings, more=more)
        self.nodes = [self.cluster.add() for _ in range(3)]
        for node in self.nodes:
            mount_disk(stack, node.directory / "disk", DISK_BYTES * scale)
            node.data = node.directory / "disk/data"
        stack.callback(self.cluster.close)

        for node in self.nodes:
            node.start()
        for node in self.nodes:
            wait_until(node.status, f"{node} serves its status", 60, interval=0.1)
        self.cluster.initialize(self.nodes[0])
        leader = self.cluster.settle()

        self.other_data = OtherData(bootstrap(*self.nodes), leader, scale)
        self.topic = stack.enter_context(contextlib.closing(Topic(bootstrap(*self.nodes), "events")))
        self.data_bytes = self.fill(DATA_BYTES * scale)

    def start_tier(self, stack, directory, scale):
        """Starts an object store on the bridge, so that a node reads it over its link. Returns the nodes' settings."""
        directory.mkdir()
        self.s3 = stack.enter_context(contextlib.closing(S3(directory, volume_mib=1024, host=BRIDGE_HOST)))
        return self.s3.settings()[1] | {
            # The producers write a tenth of the data in this time.
            "tier.upload_within": f"{max(round(30 * scale), 2)}s",
            # Retention, and not eviction, decides how full the disks are.
            "tier.max_disk_percent": 95,
        }

    def fill(self, least_bytes):
        """Fills the topic, and raises its retention until the disks are 80 % full. Returns the size of its records.

        The log, the reserves and the dead records that share files with live ones have no fixed size. They are
        therefore measured while retention deletes records.
        """
        retained = least_bytes
        self.topic.retain(retained)
        self.topic.fill(retained)
        for _ in range(3):
            samples = []
            for _ in range(8):
                self.topic.fill(retained / 40)
                samples += map(self.usage, self.nodes)
            usage = statistics.mean(samples)
            log_progress(f"  {retained / MEGABYTE:,.0f} MB of records fill {usage:.0%} of a disk")

            corrected = max(retained + (DISK_USAGE - usage) * self.disk(self.nodes[0]).size, least_bytes)
            if abs(usage - DISK_USAGE) < 0.02 or corrected == retained:
                break
            self.topic.retain(corrected)
            self.topic.fill(corrected - retained)
            retained = corrected
        return retained

    @staticmethod
    def disk(node):
        return Disk(node.directory / "disk")

    def usage(self, node):
        return self.disk(node).usage()

    def leader(self):
        return self.cluster.shard_leader(HOME)

    def follower(self):
        return self.cluster.others(self.cluster.settle())[0]

    def is_replica_in_sync(self, node):
        """Returns whether the leader of the data shard counts a node as a voter that is in sync."""
        (shard,) = [shard for shard in self.cluster.shards() if shard["id"] == HOME]
        return any(each["node"] == node.name and each["in_sync"] and each["voter"] for each in shard["replicas"])

    def is_in_sync(self, node):
        """Returns whether the leader and the node's own health check agree that it is in sync."""
        return self.is_replica_in_sync(node) and node.is_ready()

    def uploaded_share(self):
        """Returns the share of the records that the object tier has."""
        return 1 - self.leader().metric("robust_storage_tier_backlog_bytes") / self.data_bytes

    def check(self, node):
        """Makes a node the leader, and asserts that it serves everything that the previous leader had."""
        self.topic.flush()
        if self.cluster.settle() is node:
            self.cluster.hand_over()
        offsets = self.topic.offsets()
        stored = sum(map(len, offsets)) * RECORD_BYTES
        # Retention removes whole batches, which together are no larger than the queue of the producer.
        assert stored > 0.99 * self.data_bytes - QUEUE_BYTES, f"the topic has only {stored / MEGABYTE:,.0f} MB"

        self.cluster.hand_over(node)
        self.topic.check(offsets)
        self.other_data.check(node)
        assert self.leader() is node, f"{node} has lost the leadership during the check"


class Disk:
    """The file system of a node."""

    def __init__(self, directory):
        self.directory = directory
        space = shutil.disk_usage(directory)
        self.size = space.used + space.free

    def free_bytes(self):
        return shutil.disk_usage(self.directory).free

    def usage(self):
        return 1 - self.free_bytes() / self.size

    def fill_with_ballast(self):
        """Gives the free space to a file that stands for the data of other programs."""
        with (self.directory / "ballast").open("ab") as file:
            # The server can take space meanwhile, so the file grows in steps.
            while self.free_bytes() > MIB:
                try:
                    os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), self.free_bytes() // 2 + 1)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    return


class KafkaBroker:
    """One process of Apache Kafka that is both a broker and a controller."""

    def __init__(self, directory, number, network):
        self.number, self.log_path, self.process = number, directory / "kafka.log", None
        self.host, self.namespace = network.add_host(number)
        voters = ",".join(f"{each}@10.0.0.{each}:9093" for each in (1, 2, 3))
        config = directory / "kafka.properties"
        config.write_text(
            f"process.roles=broker,controller\nnode.id={number}\ncontroller.quorum.voters={voters}\n"
            f"listeners=PLAINTEXT://{self.host}:9092,CONTROLLER://{self.host}:9093\n"
            f"controller.listener.names=CONTROLLER\nlog.dirs={directory}/disk/data\nmin.insync.replicas=2\n"
            # A broker that returns stays a follower, and retention frees space as promptly as in RobustMQ.
            "auto.leader.rebalance.enable=false\nlog.initial.task.delay.ms=1000\n"
            "log.retention.check.interval.ms=1000\nlog.segment.delete.delay.ms=1000\n"
        )
        self.command = ["nsenter", f"--net={self.namespace}", *servers.format_kafka(config)]

    def address(self, _protocol):
        return self.host, 9092

    def start(self):
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def wait_until_listening(self):
        def listens():
            assert self.process.poll() is None, f"Kafka has exited\n{self.log_path.read_text()[-3000:]}"
            return servers.is_open(9092, self.host)

        wait_until(listens, "Kafka listens", 180, interval=0.1)

    def stop(self, timeout):
        self.process.terminate()
        self.process.wait(timeout)

    def close(self):
        self.process.kill()
        self.process.wait()


class Kafka:
    """Three brokers of Apache Kafka, whose topic retains `data_bytes`. `stack` owns all resources."""

    def __init__(self, stack, directory, data_bytes):
        self.network, self.nodes, self.data_bytes = stack.enter_context(Network()), [], data_bytes
        # Kafka deletes only whole segments, and accepts none below 1 MiB.
        segment_bytes = max(int(data_bytes / PARTITIONS / 8), MIB)
        for number in (1, 2, 3):
            home = directory / f"kafka{number}"
            home.mkdir()
            mount_disk(stack, home / "disk", 1.3 * data_bytes + 2 * PARTITIONS * segment_bytes)
            broker = KafkaBroker(home, number, self.network)
            broker.start()
            self.nodes.append(stack.enter_context(contextlib.closing(broker)))
        for broker in self.nodes:
            broker.wait_until_listening()

        config = {"retention.bytes": str(int(data_bytes / PARTITIONS)), "segment.bytes": str(segment_bytes)}
        self.topic = stack.enter_context(contextlib.closing(Topic(bootstrap(*self.nodes), "events", config)))
        self.topic.fill(data_bytes)

    def follower(self):
        """Returns a broker, which hands over its partitions when it stops."""
        wait_until(lambda: all(map(self.is_in_sync, self.nodes)), "all brokers are in sync", 120, 0.2)
        return self.nodes[-1]

    def is_in_sync(self, node):
        return sum(node.number in partition.isrs for partition in self.topic.partitions()) == PARTITIONS
