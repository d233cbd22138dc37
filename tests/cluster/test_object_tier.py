"""The object tier and backups on three nodes, against a real S3 server (ADR 69, 70)."""

import contextlib
import shutil

import pytest

from harness import kafka_tier, tier
from harness.api import Api
from harness.cluster import Cluster
from harness.ctl import Ctl
from harness.s3 import S3, to_toml
from harness.server import run_cli
from harness.waiting import wait_until
from harness.zones import READ_BYTES

COUNT = 512


@pytest.fixture
def s3(tmp_path):
    (tmp_path / "s3").mkdir()
    with contextlib.closing(S3(tmp_path / "s3")) as server:
        yield server
    shutil.rmtree(tmp_path / "s3")


@contextlib.contextmanager
def cluster_in(directory, settings):
    directory.mkdir()
    with contextlib.closing(Cluster(directory, more=to_toml(settings))) as cluster:
        try:
            yield cluster
        finally:
            print(cluster.log())


def await_eviction(cluster):
    def is_evicted(node):
        evicted = node.metric("robust_storage_tier_evicted_bytes_total")
        return evicted > 0 and tier.has_no_record(node.metric("robust_storage_data_file_bytes"))

    wait_until(lambda: all(map(is_evicted, cluster.running())), "every replica has evicted its data files", 40)


@pytest.mark.slow
def test_kafka_admin_client_sees_the_tiers_of_all_shards(tmp_path):
    settings = kafka_tier.SETTINGS | {"tier.url": f"file://{tmp_path}/tier"}
    with contextlib.closing(Cluster(tmp_path, data_shards=2, more=to_toml(settings))) as cluster:
        node = cluster.found(4).settle()
        cluster.balance()
        kafka_tier.check_offsets_and_sizes(node, partitions=4, replicas=3)
        assert len({partition["shard"] for partition in Api(node).get("streams/events")["partition_details"]}) == 2


@pytest.mark.slow
def test_follower_downloads_the_records_for_a_consumer_in_its_zone(s3, tmp_path):
    _, settings = s3.settings()
    with cluster_in(tmp_path / "live", settings | tier.SMALL) as cluster:
        leader = cluster.found(zones="abc").settle()
        follower = cluster.others(leader)[0]
        tier.create_stream(leader, "events")
        tier.Writer(leader, "events").write(COUNT)
        await_eviction(cluster)

        before = tier.requests(follower, "get")
        with contextlib.closing(tier.kafka_reader(leader, "events", rack=follower.settings["zone"])) as consumer:
            tier.expect_records(consumer, range(COUNT))
        assert tier.requests(follower, "get") > before
        assert follower.metric(READ_BYTES) > COUNT * tier.RECORD_BYTES / 2


def test_tier_and_backup_survive_failovers_and_restore_as_a_new_cluster(s3, tmp_path):
    prefix, settings = s3.settings()
    settings |= tier.SMALL | {"object_store.encryption_key": "k" * 32}
    with cluster_in(tmp_path / "live", settings) as cluster:
        leader = cluster.found().settle()
        tier.create_stream(leader, "events")
        # librdkafka returns to its bootstrap servers when it has no connection, so they must survive a failover.
        addresses = ",".join("{}:{}".format(*node.address("kafka")) for node in cluster.nodes)
        writer = tier.Writer(leader, "events", **{"bootstrap.servers": addresses})
        writer.write(COUNT)
        await_eviction(cluster)
        assert all(tier.requests(node, "put") == 1 for node in cluster.others(leader)), "followers only test the store"

        # The successor reads the objects of the first leader, and adds its own.
        old, leader = cluster.fail_over()
        writer.write(COUNT)
        await_eviction(cluster)
        assert len({key.rsplit("/", 1)[1].split("-")[0] for key in s3.packs(f"{prefix}/tier")}) > 1

        # A new replica copies only the hot data, and serves all records as the leader.
        old.wipe()
        old.start()
        cluster.settle()
        assert old.metric("robust_cluster_replication_received_bytes_total") < COUNT * tier.RECORD_BYTES / 2
        cluster.hand_over(old)
        follower = cluster.others(old)[0]
        tier.check_kafka(follower, "events", writer.sent)
        tier.check_jetstream(follower, "events", writer.sent)

        ctl = Ctl(tmp_path, follower)
        ctl.run("setup", "--password-stdin", text="admin-password\n")
        ctl.run("backup", "create")
        assert Api(follower, "admin", "admin-password").request("DELETE", "streams/events")[0] == 204
        wait_until(lambda: not tier.packs_with_records(s3, prefix), "the leader has deleted all objects", 40)

    with cluster_in(tmp_path / "restored", settings) as cluster:
        nodes = [cluster.add() for _ in range(3)]
        (tmp_path / "restore.toml").write_text(to_toml(settings))
        done = run_cli("restore", "--config", tmp_path / "restore.toml", "--data-dir", nodes[0].data, timeout=60)
        assert done.returncode == 0, done.stderr
        for node in nodes:
            node.start()
        cluster.initialize(nodes[0])
        _, leader = cluster.fail_over()
        tier.check_kafka(leader, "events", writer.sent)
