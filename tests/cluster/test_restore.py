"""The recovery of a cluster from the object tier, restores on several nodes, and scheduled backups (ADR 151)."""

import contextlib
import re
import shutil

import pytest

from harness import tier
from harness.api import Api
from harness.cluster import Cluster
from harness.ctl import Ctl
from harness.s3 import to_toml
from harness.server import run_cli
from harness.waiting import let_time_pass, wait_until
from test_backup import Load, check, empty_nodes, found_with_orders, read_all
from test_shard_recovery import PASSWORD, USER, await_in_queue, read_stream, write

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def cluster_in(directory, settings):
    directory.mkdir()
    with contextlib.closing(Cluster(directory, data_shards=3, more=to_toml(settings))) as cluster:
        try:
            yield cluster
        finally:
            print(cluster.log())


def restore(node, *arguments, code=0):
    done = run_cli("restore", "--config", node.config, *arguments, timeout=120)
    assert done.returncode == code, done
    return done.stdout + done.stderr


def test_one_command_recovers_all_shards_from_the_tier(tmp_path):
    store = tmp_path / "store"
    settings = tier.SMALL | {"tier.url": f"file://{store}", "tier.catalog_interval": "1s"}
    settings["object_store.encryption_key"] = "k" * 32

    def has_copied(nodes):
        return sum(node.log().count("all objects have been copied") for node in nodes) >= 4

    def is_uploaded():
        partitions = [path.parts[-3] for path in store.glob("*/0/*.pack")]
        return len(set(partitions)) >= 3 and not node.metric("robust_storage_tier_backlog_bytes")

    with cluster_in(tmp_path / "live", settings) as cluster:
        node = found_with_orders(cluster, tmp_path, count=1)
        values = write(node, "orders", "early", 30)
        wait_until(is_uploaded, "the records are uploaded", 60)
        # Each shard replaces its catalog after a start.
        node.stop()
        earlier = list(store.glob("catalogs/**/manifests/*Z"))
        node.start()
        wait_until(lambda: not any(path.exists() for path in earlier), "all catalogs are new", 60)
    with cluster_in(tmp_path / "recovered", settings) as cluster:
        (first, *_), packs = empty_nodes(cluster), set(store.rglob("*.pack"))
        listed = restore(first, "--from-tier", "--list")
        ids = {int(shard): name for name, shard in re.findall(r"(\w{32})  .*shard (\d+)", listed)}
        assert "with the roles" in restore(first, "--from-tier", "--init")
        assert set(store.rglob("*.pack")) == packs
        for node in cluster.nodes:
            node.start()
        leader = cluster.settle()
        wait_until(lambda: has_copied(cluster.nodes), "all shards have copied their objects", 60)
        for path in packs:
            path.unlink()
        values |= write(leader, "orders", "late", 6)
        assert read_stream(leader, "orders", values) == values
        await_in_queue(leader, values)
    # The store now has two clusters. The catalog of one never replaces a missing one of the other.
    again = "--from-tier", "--data-dir", tmp_path / "again"
    assert "several catalogs of shard 0" in restore(first, *again, code=1)
    shutil.rmtree(store / "catalogs" / ids[2])
    assert "shard 2 of this cluster has no catalog" in restore(first, *again, ids[0], code=1)
    assert "starts without data" in restore(first, *again, ids[0], "--allow-missing-shards")


def test_three_nodes_restore_one_backup_together(tmp_path):
    store = tmp_path / "backups"
    settings = {"backup.url": f"file://{store}", "storage.segment_bytes": "1MiB", "storage.flush_threshold_segments": 2}
    with cluster_in(tmp_path / "live", settings) as cluster:
        node = found_with_orders(cluster, tmp_path, count=1)
        assert Api(node, USER, PASSWORD).request("PUT", "streams/events", {"partitions": 1})[0] == 201
        tier.Writer(node, "events").write(256)
        wait_until(lambda: node.metric("robust_storage_data_file_bytes") > 4 << 20, "the records are flushed", 30)
        with contextlib.closing(Load([node])) as load:
            load.await_progress()
            acknowledged = dict(load.done)
            backup = Ctl(tmp_path, node).json("backup", "create")["backup"]
    with cluster_in(tmp_path / "restored", settings) as cluster:
        nodes = empty_nodes(cluster)
        for number, node in enumerate(nodes, 1):
            restore(node, backup, "--init", "--part", f"{number}/3")
        shards = [[path.name for path in (node.data / "shards").iterdir() if path.is_dir()] for node in nodes]
        assert sorted(name for names in shards for name in names) == ["1", "2", "3"] and all(shards[1:])
        nodes[0].start()
        nodes[1].start()
        let_time_pass(20, "the kernels stop waiting for the shards of the last part")
        assert not nodes[0].is_ready()
        nodes[2].start()
        leader = cluster.settle()
        check(read_all(leader), acknowledged)
        tier.check_kafka(leader, "events", 256)


def test_schedule_continues_on_the_next_leader(tmp_path):
    def backups():
        return {path.name for path in tmp_path.glob("store/backups/manifests/*Z")}

    settings = {"backup.url": f"file://{tmp_path}/store", "backup.interval": "3s", "backup.keep": 2}
    with contextlib.closing(Cluster(tmp_path, more=to_toml(settings))) as cluster:
        cluster.found()
        wait_until(backups, "the first backup exists", 40)
        cluster.fail_over()
        earlier = backups()
        wait_until(lambda: len(now := backups()) == 2 and now.isdisjoint(earlier), "two new ones replace them", 60)
