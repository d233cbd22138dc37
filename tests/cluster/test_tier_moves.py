"""Moved partitions keep their objects in the tier (ADR 148)."""

import contextlib
import re
import shutil

import pytest

from harness import tier
from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT
from harness.ctl import Ctl
from harness.s3 import S3
from harness.server import run_cli
from harness.waiting import wait_until
from test_object_tier import cluster_in

pytestmark = pytest.mark.slow
COUNT = 512
BYTES = COUNT * tier.RECORD_BYTES


class Site:
    """A cluster whose topic `events` has evicted records in its first partition."""

    def __init__(self, cluster, s3, prefix):
        self.cluster, self.s3, self.prefix = cluster, s3, prefix

    def fill(self, nodes, partitions=1):
        self.node = self.cluster.found(nodes).settle()
        self.ctl, self.api = Ctl(self.cluster.directory, self.node), Api(self.node, "admin", "admin-password")
        self.ctl.run("setup", "--password-stdin", text="admin-password\n")
        assert self.api.request("PUT", "streams/events", {"filters": ["events"], "partitions": partitions})[0] == 201
        tier.Writer(self.node, "events").write(COUNT)
        evicted = "robust_storage_tier_evicted_bytes_total"
        wait_until(lambda: all(n.metric(evicted) >= BYTES for n in self.cluster.nodes), "all is evicted", 40)
        self.originals = self.packs()

    def packs(self):
        return set(self.s3.packs(f"{self.prefix}/tier"))

    def shards(self):
        return [partition["shard"] for partition in self.api.get("streams/events")["partition_details"]]

    def move(self, shard):
        self.ctl.run("stream", "move", "events", "--partition", 0, "--to", shard)
        wait_until(lambda: self.shards()[0] == shard, "the move has ended", SETTLE_TIMEOUT, interval=0.2)

    def downloaded(self):
        name = 'object_store_bytes_total{store="tier",direction="received"}'
        return sum(node.metric(f"robust_{name}") for node in self.cluster.nodes)

    def run(self, *arguments):
        done = run_cli(*arguments, "--config", self.node.config, timeout=60)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def catalogs(self):
        """Returns the directory and the time of each shard's recovery image."""
        found = re.findall(r"(\w{32}).*shard (\d+), uploaded at (\S+)", self.run("restore", "--from-tier", "--list"))
        return {int(shard): (name, time) for name, shard, time in found}

    def restart(self):
        self.node.start()
        self.cluster.settle()


@pytest.fixture
def site(tmp_path):
    (tmp_path / "s3").mkdir()
    with contextlib.closing(S3(tmp_path / "s3")) as s3:
        prefix, settings = s3.settings()
        settings |= tier.SMALL | {"object_store.encryption_key": "k" * 32, "tier.catalog_interval": "1s"}
        settings["backup.url"] = f"file://{tmp_path}/backups"
        with cluster_in(tmp_path / "live", settings) as cluster:
            yield Site(cluster, s3, prefix)
    shutil.rmtree(tmp_path / "s3")


def test_new_node_takes_its_share_without_evicted_records(site):
    site.fill(3, partitions=2)
    new = site.cluster.add(("broker", "engine"))
    new.start()
    wait_until(lambda: any(n["name"] == new.name for n in site.node.status()["nodes"]), "the node has joined", 30)
    site.ctl.run("cluster", "add-shard", "--yes")
    wait_until(lambda: site.shards() == [2, 1], "the balancer has moved the full partition", 60, interval=0.5)
    assert new.name in site.cluster.shards()[1]["planned"]
    assert site.downloaded() < BYTES / 10
    assert new.metric("robust_cluster_replication_received_bytes_total") < BYTES / 2
    tier.check_kafka(new, "events", COUNT)


def test_objects_outlive_their_shard_until_their_stream_is_deleted(site):
    site.fill(1)
    for _ in range(2):
        site.ctl.run("cluster", "add-shard", "--yes")
    site.move(3)
    writer = tier.Writer(site.node, "events")
    writer.sent = COUNT
    writer.write(COUNT)
    wait_until(lambda: site.node.metric("robust_storage_tier_evicted_bytes_total") >= 2 * BYTES, "all is evicted", 40)
    shared = tier.packs_with_records(site.s3, site.prefix)
    site.ctl.run("cluster", "remove-shard", 3, "--yes")
    wait_until(lambda: not (site.node.data / "shards" / "3").exists(), "the replica is deleted")
    assert "only other shard" in str(site.node.request("DELETE", "/shards/2"))
    assert site.downloaded() < BYTES / 10
    # A start empties the caches and sweeps the store.
    site.node.kill()
    site.restart()
    tier.check_kafka(site.node, "events", 2 * COUNT)
    tier.check_jetstream(site.node, "events", 2 * COUNT)
    assert site.api.request("DELETE", "streams/events")[0] == 204
    wait_until(lambda: shared.isdisjoint(site.packs()), "the objects are deleted", 60)


@pytest.mark.parametrize("source", ["backup", "tier"])
def test_restore_finds_a_moved_partition(site, source):
    site.fill(1)
    site.ctl.run("cluster", "add-shard", "--yes")
    site.move(2)
    backup = site.ctl.json("backup", "create")["backup"]
    # Each shard uploads its catalog after a start.
    site.node.stop()
    site.restart()
    wait_until(lambda: [time > backup for _, time in site.catalogs().values()] == [True] * 3, "new catalogs", 30)
    site.node.kill()
    site.node.wipe()
    site.run("restore", "--init", *(["--from-tier"] if source == "tier" else []))
    site.node.start()
    site.cluster.settle()
    assert site.shards() == [2]
    tier.check_kafka(site.node, "events", COUNT)
    wait_until(lambda: site.node.log().count("all objects have been copied") == 3, "the objects are copied", 60)
    before = site.packs()
    assert site.api.request("DELETE", "streams/events")[0] == 204
    wait_until(lambda: len(before - site.packs()) >= BYTES >> 21, "the copies are deleted", 60)
    assert site.originals & before <= site.packs()
