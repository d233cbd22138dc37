"""A single node or a cluster whose data directories can be packed into an archive and opened again."""

import io
import json
import tarfile
import time
from pathlib import Path

from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.server import shifted_clock
from harness.tasks import stream, table
from harness.waiting import wait_until

FIXTURES = Path(__file__).with_name("fixtures")
TOPOLOGIES = ("single", "cluster")
# The membership of a cluster contains the addresses of its nodes, so these must never change.
HOST, FIRST_CLUSTER_PORT = "127.0.0.40", 7401
DATA_SHARDS = 3
ADMIN, PASSWORD = "admin", "a password for tests"
# All state is written twice. The first copy is flushed to data files and a checkpoint, and the second stays in the WAL.
COPIES = ("flushed", "logged")
# Segments are small, so that little data triggers a flush.
STORAGE = """
[storage]
segment_bytes = "1MiB"
preallocated_segments = 1
flush_threshold_segments = 2
dedicated_file_min_bytes = "64KiB"
"""
CONFIG = STORAGE + table("stream", name="declared", filters=["declared"], partitions=1)
for copy in COPIES:
    CONFIG += stream(f"{copy}-in") + stream(f"{copy}-out")
    CONFIG += table("pipeline", name=copy, from_=f"{copy}-in/#", to=f"{copy}-out/all")


class Deployment:
    """The nodes of one topology. `notes` holds the values that the server chose while the state was written."""

    def __init__(self, directory, topology):
        self.is_cluster = topology == "cluster"
        # The tests expect no failover, so a busy machine must not cause one.
        settings = {"heartbeat_interval": "400ms", "election_timeout": "2s"}
        shards = DATA_SHARDS if self.is_cluster else 0
        self.cluster = Cluster(directory, host=HOST, data_shards=shards, settings=settings, more=CONFIG)
        self.nodes = [self.cluster.add() for _ in range(3 if self.is_cluster else 1)]
        for port, node in enumerate(self.nodes, FIRST_CLUSTER_PORT):
            node.cluster_address, node.is_clustered = f"{HOST}:{port}", self.is_cluster
        for node in self.nodes:
            node.peers = [peer.cluster_address for peer in self.nodes]
        self.node = self.nodes[-1]
        self.notes, self.clock_offset = {}, 0

    def create(self):
        """Starts the nodes with empty data directories."""
        for node in self.nodes:
            node.start()
        if self.is_cluster:
            for node in self.nodes:
                wait_until(node.status, f"{node} serves its status", SETTLE_TIMEOUT, interval=0.05)
            self.cluster.initialize(self.nodes[0])
        self._wait_until_ready()

    def resume(self, age_seconds):
        """Starts the nodes with a clock that is `age_seconds` after the time at which the archive was written.

        Nothing that is stored therefore expires as the archive gets older.
        """
        self.clock_offset = round(self.notes["written_at"] + age_seconds - time.time())
        self._start_with_clock()

    def restart(self, downtime_seconds=0):
        self.stop()
        self.clock_offset += downtime_seconds
        self._start_with_clock()

    def _start_with_clock(self):
        clock = shifted_clock(f"{self.clock_offset:+d}")
        for node in self.nodes:
            node.start(clock)
        self._wait_until_ready()

    def _wait_until_ready(self):
        if not self.is_cluster:
            wait_until(self.node.is_ready, "the server is ready", self.node.start_timeout)
            return

        def is_balanced():
            return len({shard["leader"] for shard in self.cluster.shards()} - {None}) == DATA_SHARDS

        self.cluster.settle()
        wait_until(is_balanced, "each node leads one data shard", SETTLE_TIMEOUT, interval=0.1)
        self.cluster.settle()

    def now_ms(self):
        """Returns the time of the servers' clock."""
        return int((time.time() + self.clock_offset) * 1000)

    def address(self, protocol):
        return self.node.address(protocol)

    def admin(self):
        return Api(self.node, ADMIN, PASSWORD)

    def stop(self):
        for node in self.nodes:
            assert node.stop() == 0, node.log()

    def pack(self, path):
        """Writes the notes and the data directories of the stopped nodes, without owners and times."""
        files = {"notes.json": json.dumps(self.notes | {"written_at": int(time.time())}, indent=2).encode()}
        root = self.cluster.directory
        for node in self.nodes:
            files |= {str(file.relative_to(root)): file.read_bytes() for file in node.data.rglob("*") if file.is_file()}
        with tarfile.open(path, "x:xz") as archive:
            for name, content in sorted(files.items()):
                assert bytes(root) not in content, f"{name} contains the path of the data directory"
                member = tarfile.TarInfo(name)
                member.size, member.mode = len(content), 0o600
                archive.addfile(member, io.BytesIO(content))

    def unpack(self, path):
        with tarfile.open(path) as archive:
            archive.extractall(self.cluster.directory, filter="data")
        self.notes = json.loads((self.cluster.directory / "notes.json").read_text())

    def close(self):
        self.cluster.close()
