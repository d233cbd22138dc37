"""A small cluster with all copies that outlive its disk: an object tier, a backup and a standby site.

Its objects are encrypted and therefore do not compress, so it has much less state than the other archives.
"""

import json
import time
from pathlib import Path

import archive
from deployment import ADMIN, DATA_SHARDS, FIRST_CLUSTER_PORT, HOST, PASSWORD, TIMING
from harness import kafka, librdkafka, tier
from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.ctl import Ctl
from harness.s3 import to_toml
from harness.server import run_cli, shifted_clock
from harness.waiting import wait_until
from operations import commit_offset
from state import HOUR, PARTITIONS, change, move

TOPIC, GROUP = "events", "readers"


def values(partition):
    return [b"record %d of %d" % (number, partition) for number in range(3)]


class Recovery:
    """Two sites with one node each. `recovered` is a directory from `restore --from-tier` that has never run."""

    def __init__(self, directory):
        self.root, self.clock_offset = Path(directory), 0
        self.tier, self.backups, self.recovered = (self.root / name for name in ("tier", "backups", "recovered"))
        settings = tier.SMALL | {
            # The fixture must have no data file, but the client history keeps its local copy.
            "history.persist": False,
            "storage.preallocated_segments": 1,
            "tier.url": f"file://{self.tier}",
            "tier.catalog_interval": "1s",
            "backup.url": f"file://{self.backups}",
            "object_store.encryption_key": "k" * 32,
        }
        self.cluster = Cluster(directory, host=HOST, data_shards=DATA_SHARDS, settings=TIMING, more=to_toml(settings))
        self.nodes = self.primary, self.standby = self.cluster.add(), self.cluster.add()
        for port, node in enumerate(self.nodes, FIRST_CLUSTER_PORT):
            node.cluster_address = f"{HOST}:{port}"
        for node, other in zip(self.nodes, reversed(self.nodes)):
            node.peers = [node.cluster_address]
            node.settings = node.settings | {"other_site": [other.cluster_address]}
            # The commands need the configuration file, which a start writes. This program exits at once.
            node.program = "true"
            node.start()
            node.process.wait()
            node.program = None

    def clock(self):
        return shifted_clock(f"{self.clock_offset:+d}")

    def now_ms(self):
        return int((time.time() + self.clock_offset) * 1000)

    def command(self, node, *arguments):
        done = run_cli(*arguments, "--config", node.config, env=self.clock(), timeout=150)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def start_primary(self):
        self.primary.start(self.clock())
        return self.cluster.settle([self.primary])

    def start_standby(self):
        self.standby.start(self.clock())
        wait_until(self.standby_status, "the standby answers", SETTLE_TIMEOUT, interval=0.2)

    def standby_status(self):
        done = run_cli("standby", "status", "-o", "json", "--config", self.standby.config, env=self.clock())
        return json.loads(done.stdout or "{}")

    def await_standby(self):
        wait_until(lambda: self.standby_status()["state"] == "following", "it follows", SETTLE_TIMEOUT, interval=0.5)

    def write(self):
        node, admin = self.primary, Api(self.primary, ADMIN, PASSWORD)
        node.start()
        self.cluster.initialize(node)
        self.cluster.settle()
        ctl = Ctl(self.root, node)
        ctl.run("setup", "--password-stdin", text=f"{PASSWORD}\n")
        change(admin, "PUT", f"streams/{TOPIC}", {"filters": [TOPIC], "partitions": PARTITIONS})
        with kafka.RawClient(node.address("kafka")) as wire:
            wait_until(lambda: kafka.has_leaders(wire, TOPIC, PARTITIONS), "all partitions have a leader")
            for partition in range(PARTITIONS):
                librdkafka.write(node, TOPIC, *values(partition), partition=partition)
            commit_offset(wire, GROUP, TOPIC, 2)
        wait_until(self._is_evicted, "the records are evicted", 60, interval=0.2)
        move(admin, TOPIC, [0])
        assert any(self.tier.glob("holders/*")), "two shards share the object of the moved partition"
        ctl.run("backup", "create")
        self._renew_catalogs()
        self.command(self.standby, "standby", "init")
        self.start_standby()
        self.await_standby()
        assert self.standby.stop() == node.stop() == 0
        self.command(node, "restore", "--from-tier", "--init", "--data-dir", self.recovered)

    def _is_evicted(self):
        uploaders = {path.parts[-3] for path in self.tier.glob("*/0/*.pack")}
        return len(uploaders) >= DATA_SHARDS and not self.primary.metric("robust_storage_data_file_bytes")

    def _renew_catalogs(self):
        """Restarts the primary, because each shard replaces its catalog after a start."""
        assert self.primary.stop() == 0
        earlier = list(self.tier.glob("catalogs/**/manifests/*Z"))
        self.start_primary()
        wait_until(lambda: not any(path.exists() for path in earlier), "all catalogs are new", 60, interval=0.2)

    def pack(self, path):
        directories = [self.primary.data, self.standby.data, self.tier, self.backups, self.recovered]
        archive.pack(path, self.root, directories, {})

    def unpack(self, path):
        self.clock_offset = round(archive.unpack(path, self.root)["written_at"] + HOUR - time.time())

    def close(self):
        self.cluster.close()
