"""A replica catches up at the cost of what it has missed, and the operator can watch it (ADR 168)."""

import contextlib
import json
import subprocess

import pytest

from harness import tier
from harness.cluster import HOME, SETTLE_TIMEOUT, Cluster
from harness.ctl import Ctl
from harness.erasure import write_topic
from harness.s3 import to_toml
from harness.server import run_cli
from harness.waiting import wait_until
from network import REMOTE_CLIENTS

pytestmark = pytest.mark.slow

MIB = 1 << 20
RECORDS_PER_MIB = MIB // tier.RECORD_BYTES
# With this rate, a transfer of some dozen megabytes lasts long enough to be interrupted.
LINK_BYTES_PER_SECOND = 4 * MIB
SMALL_FILES = {"storage.segment_bytes": "1MiB", "storage.flush_threshold_segments": 2}
SHORT_LOG = {"heartbeat_interval": "400ms", "election_timeout": "2s", "retained_log_bytes": "2MiB"}
RECEIVED = "robust_cluster_replication_received_bytes_total"


@contextlib.contextmanager
def founded(directory, network=None, settings=None):
    """Yields three nodes with the topic `events`, and a writer that knows all of them."""
    more = to_toml(SMALL_FILES | (settings or {})) + (REMOTE_CLIENTS if network else "")
    with contextlib.closing(Cluster(directory, network, more=more, settings=SHORT_LOG)) as cluster:
        try:
            leader = cluster.found().settle()
            write_topic(leader, "events", {})
            addresses = ",".join("{}:{}".format(*node.address("kafka")) for node in cluster.nodes)
            yield cluster, tier.Writer(leader, "events", **{"bootstrap.servers": addresses})
        finally:
            print(cluster.log())


def stop_follower(cluster, writer, missed_mib):
    """Stops a follower, and returns it once the leader has dropped the log of the writes that it has missed."""
    leader = cluster.settle()
    follower = cluster.others(leader)[0]
    follower.stop()
    writer.write(missed_mib * RECORDS_PER_MIB)

    def is_log_dropped():
        return leader.metric("robust_storage_wal_bytes") < missed_mib * MIB * 0.75

    wait_until(is_log_dropped, "the leader has dropped its log", SETTLE_TIMEOUT, interval=0.2)
    return follower


def progress(observer, node):
    """Returns what the status of `observer` says about the missing records of a node, or None."""
    listed = (observer.status() or {}).get("catching_up", [])
    return next((it for it in listed if (it["node"], it["shard"]) == (node.name, HOME)), None)


def start_transfer(cluster, network, writer):
    """Returns the leader, and a voter that has just begun to fetch 48 MiB through a slow link."""
    follower = stop_follower(cluster, writer, missed_mib=48)
    leader = cluster.shard_leader(HOME)
    network.limit(follower, LINK_BYTES_PER_SECOND)
    follower.start()
    wait_until(lambda: progress(leader, follower), f"{follower} fetches records", SETTLE_TIMEOUT, interval=0.1)
    return leader, follower


def assert_serves_all_records(cluster, node, writer):
    cluster.hand_over(node)
    tier.check_kafka(node, "events", writer.sent)


def test_returning_node_receives_about_what_it_has_missed(tmp_path):
    with founded(tmp_path) as (cluster, writer):
        writer.write(48 * RECORDS_PER_MIB)
        follower = stop_follower(cluster, writer, missed_mib=24)
        follower.start()
        cluster.settle()

        assert follower.metric("robust_cluster_snapshots_received_total") >= 1
        assert follower.metric(RECEIVED) < 1.3 * 24 * MIB
        assert_serves_all_records(cluster, follower, writer)


def test_empty_node_shows_its_progress_and_continues_after_a_kill(network, tmp_path):
    stored = 64 * MIB
    with founded(tmp_path, network) as (cluster, writer):
        writer.write(stored // tier.RECORD_BYTES)
        leader = cluster.settle()
        empty = cluster.others(leader)[0]
        empty.stop()
        empty.wipe()
        network.limit(empty, LINK_BYTES_PER_SECOND)
        empty.start()

        def is_half_done():
            writer.send(1)
            found = progress(leader, empty)
            return found and found["remaining_ms"] and found["remaining_bytes"] < stored / 2

        wait_until(is_half_done, "the status has a time, and half of the bytes", SETTLE_TIMEOUT, interval=0.1)
        replicas = leader.status()["shards"][0]["replicas"]
        assert not any(replica["in_sync"] for replica in replicas if replica["node"] == empty.name)
        assert not empty.is_ready()
        assert empty.metric("robust_storage_missing_bytes") > 0

        empty.kill()
        empty.start()
        cluster.settle()
        assert empty.metric(RECEIVED) < 0.75 * stored

        network.heal()
        writer.write(1)
        assert_serves_all_records(cluster, empty, writer)


def test_loss_of_the_leader_during_a_transfer_loses_no_record(network, tmp_path):
    with founded(tmp_path, network) as (cluster, writer):
        leader, follower = start_transfer(cluster, network, writer)
        leader.kill()
        # Only the incomplete voter can complete the quorum for these.
        writer.write(RECORDS_PER_MIB)
        cluster.settle()

        network.heal()
        assert_serves_all_records(cluster, follower, writer)


def test_incomplete_replica_is_shown_without_a_quorum_and_detached_only_on_request(network, tmp_path):
    with founded(tmp_path, network) as (cluster, writer):
        _, survivor = start_transfer(cluster, network, writer)
        for node in cluster.others(survivor):
            node.kill()
        wait_until(lambda: survivor.status()["state"] == "no_leader", "the quorum is lost", SETTLE_TIMEOUT, 0.1)
        assert progress(survivor, survivor)["remaining_bytes"] > 0
        ctl = Ctl(tmp_path, survivor)
        environment = ctl.environment() | {"ROBUST_CLUSTER_SECRET": survivor.secret}
        assert b"CATCHING UP" in subprocess.check_output(ctl.command(["cluster", "status"]), env=environment)
        survivor.kill()

        def storage(*arguments, directory=survivor.data):
            return run_cli("storage", *arguments, "--data-dir", directory, timeout=60)

        for verb in ("inspect", "verify"):
            report = storage(verb, "-o", "json", directory=survivor.data / "shards" / str(HOME))
            assert json.loads(report.stdout)["missing_bytes"] > 0
        refused = storage("detach")
        assert refused.returncode == 2 and f"shard {HOME} lacks" in refused.stderr
        accepted = storage("detach", "--accept-missing-records")
        assert accepted.returncode == 0 and f"shard {HOME} lacks" in accepted.stdout, accepted.stderr


def test_empty_node_joins_without_the_records_of_the_tier_and_refills_its_disk(tmp_path):
    stored, store = 32 * MIB, tmp_path / "store"
    # The usage of the machine's disk must not evict anything.
    settings = {"tier.url": f"file://{store}", "tier.upload_within": "2s", "tier.max_disk_percent": 100}
    with founded(tmp_path, settings=settings) as (cluster, writer):
        writer.write(stored // tier.RECORD_BYTES)

        def is_uploaded():
            with contextlib.suppress(FileNotFoundError):
                return sum(path.stat().st_size for path in store.rglob("*.pack")) >= stored

        wait_until(is_uploaded, "the store has all records", SETTLE_TIMEOUT, interval=0.2)
        empty = cluster.others(cluster.settle())[0]
        empty.stop()
        empty.wipe()
        empty.start()
        cluster.settle()
        assert empty.metric(RECEIVED) < stored / 4

        def is_refilled():
            return empty.metric("robust_storage_data_file_bytes") >= stored

        wait_until(is_refilled, f"{empty} has refilled its disk", SETTLE_TIMEOUT, interval=0.2)
        assert_serves_all_records(cluster, empty, writer)
