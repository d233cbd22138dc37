"""Starts the S3 server and the nodes of volume.py: three in three zones, each with its own ext4 disk."""

import contextlib
import shutil

from benchlib.catch_up_clusters import Disk, mount_disk
from harness.cluster import HOME, SETTLE_TIMEOUT, Cluster
from harness.s3 import S3, to_toml
from harness.waiting import wait_until
from trend import MIB

# The size of a disk image in a run of an hour. Its file system has a little over 2 GB.
IMAGE_BYTES = 2 << 30
# This part does not shrink with the run, because the journal of ext4 and the reserves of a node hardly do.
FIXED_IMAGE_BYTES = 64 * MIB
# A busy machine must not cause a failover.
CLUSTER_SETTINGS = {"heartbeat_interval": "500ms", "election_timeout": "3s"}


def settings(scale):
    """Returns the settings of the nodes for a run of `scale` hours."""

    def scaled(seconds):
        return f"{max(round(seconds * scale), 6)}s"

    return {
        "storage.segment_bytes": max(round(32 * scale), 1) * MIB,
        "storage.erase_within": scaled(3600),
        "tier.upload_within": scaled(300),
        "tier.catalog_interval": scaled(60),
        # With the default of an hour, the bucket would grow for the whole run.
        "tier.delete_delay": scaled(60),
        # Retention, and not eviction, decides how full the disks are.
        "tier.max_disk_percent": 90,
        # A cache or a history that is still filling cannot be told from a leak.
        "storage.cache_bytes": "8MiB",
        "history.interval": "500ms",
    }


class VolumeDeployment:
    """The cluster of a run of `scale` hours. `stack` owns all resources, and deletes all files but the logs."""

    def __init__(self, stack, directory, scale):
        self.image_bytes = FIXED_IMAGE_BYTES + (IMAGE_BYTES - FIXED_IMAGE_BYTES) * scale
        self.start_store(stack, directory)
        self.prefix, store = self.s3.settings()
        self.cluster = Cluster(directory, workers=2, settings=CLUSTER_SETTINGS, more=to_toml(settings(scale) | store))

        self.mounts = {}
        for zone in "abc":
            node = self.cluster.add()
            node.settings = node.settings | {"zone": zone}
            node.data = node.directory / "disk/data"
            self.mounts[node] = stack.enter_context(contextlib.ExitStack())
            self.replace_disk(node)
        self.nodes = self.cluster.nodes
        stack.callback(self.close_cluster)

        for node in self.nodes:
            node.start()
        for node in self.nodes:
            wait_until(node.status, f"{node} serves its status", SETTLE_TIMEOUT, interval=0.1)
        self.cluster.initialize(self.nodes[0])
        self.cluster.settle()

    def start_store(self, stack, directory):
        (directory / "s3").mkdir()
        stack.callback(shutil.rmtree, directory / "s3")
        # A vacuum can wait half a minute for each volume, so smaller ones could fill faster than they are freed.
        self.s3 = stack.enter_context(contextlib.closing(S3(directory / "s3", volume_mib=512)))
        stack.callback(shutil.copy, self.s3.log, directory)

    def close_cluster(self):
        # Otherwise the logs would end with warnings about the nodes that were killed first.
        for node in self.cluster.running():
            node.pause()
        self.cluster.close()

    def replace_disk(self, node):
        """Discards the file system of a node that is not running, and mounts a new one."""
        self.mounts[node].close()
        mount_point = node.data.parent
        if mount_point.exists():
            mount_point.rmdir()
        mount_disk(self.mounts[node], mount_point, self.image_bytes)

    @staticmethod
    def disk(node):
        return Disk(node.data.parent)

    def make_leader(self, node):
        if self.cluster.settle() is not node:
            self.cluster.hand_over(node)

    @staticmethod
    def replica_state(observer, node):
        """Returns the state of a node's replica as another node sees it, or None if that one does not answer."""
        if view := observer.status():
            (shard,) = [shard for shard in view["shards"] if shard["id"] == HOME]
            replicas = [each for each in shard["replicas"] if each["node"] == node.name]
            return "in sync" if any(each["in_sync"] and each["voter"] for each in replicas) else "behind"
        return None
