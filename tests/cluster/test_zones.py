"""Zones, and the replacement of the replicas of a lost node (ADR 117)."""

import contextlib

import pytest
from confluent_kafka.admin import AdminClient

import operations
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.waiting import wait_until
from test_shards import Load, create_topic

pytestmark = pytest.mark.slow

# Five nodes with five shards can saturate a small machine, which must not cause elections.
TIMING = {"heartbeat_interval": "400ms", "election_timeout": "2s"}


def await_view(node, condition, what):
    def check():
        view = node.status()
        return view and view["leader"] and condition(view) and view

    try:
        return wait_until(check, what, 2 * SETTLE_TIMEOUT, interval=0.2)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{node.status()}") from None


def await_new_leaders(node, lost):
    names = {None, *(one.name for one in lost)}
    await_view(node, lambda view: all(one["leader"] not in names for one in [view, *view["shards"]]), "new leaders")


def voters(view):
    return {node["name"] for node in view["nodes"] if node["replica"] == "voter"}


def holders(shard):
    return {replica["node"] for replica in shard["replicas"] if replica["voter"] and replica["in_sync"]}


@pytest.mark.parametrize(("zones", "voter_count"), [("aabbc", 5), ("aaabc", 3)])
def test_five_nodes_survive_the_loss_of_any_zone(tmp_path, zones, voter_count):
    with contextlib.closing(Cluster(tmp_path, data_shards=5, settings=TIMING)) as cluster:
        for zone in zones:
            node = cluster.add()
            node.settings = node.settings | {"zone": zone}
        zone_of = {node.name: node.settings["zone"] for node in cluster.nodes}

        def is_spread(view):
            shards = [sorted(map(zone_of.get, holders(shard))) for shard in view["shards"] if not shard["moving"]]
            is_whole = sum(node["in_sync"] for node in view["nodes"]) == 5 and len(voters(view)) == voter_count
            return is_whole and shards == [["a", "b", "c"]] * 5 and not view["critical_zones"]

        for node in cluster.nodes:
            node.start()
        first = cluster.nodes[0]
        cluster.initialize(first)
        view = await_view(first, is_spread, "each shard has a replica in each zone")
        wait_until(first.is_ready, "the first node is ready", SETTLE_TIMEOUT)
        admin = AdminClient({"bootstrap.servers": "{}:{}".format(*first.address("kafka")), "log_level": 0})
        racks = {broker.id: broker.rack for broker in admin.describe_cluster().result(10).nodes}
        assert racks == {node["number"]: zone_of[node["name"]] for node in view["nodes"]}
        operations.prepare_all_protocols(first)
        create_topic(first, "numbers")
        with Load(cluster, "numbers") as load:
            for zone in "abc":
                lost = [node for node in cluster.nodes if zone_of[node.name] == zone]
                for node in lost:
                    node.kill()
                load.await_progress()
                for node in cluster.running():
                    await_new_leaders(node, lost)
                    wait_until(node.is_ready, f"{node} is ready", SETTLE_TIMEOUT, interval=0.1)
                    operations.use_all_protocols(node)
                for node in lost:
                    node.start()
                await_view(lost[0], is_spread, f"zone {zone} is back")
        load.check()


def test_spare_node_takes_over_from_a_lost_one(tmp_path):
    with contextlib.closing(Cluster(tmp_path, data_shards=4, settings={"replace_after": "6s"})) as cluster:
        first, second, *others = cluster.found(4).nodes
        observer, remaining = others[0], {node.name for node in (second, *others)}
        create_topic(observer, "numbers")
        with Load(cluster, "numbers") as load:
            first.kill()
            view = await_view(observer, lambda view: not view["nodes"][0]["online"], "the node is offline")
            assert first.name in voters(view) and any(first.name in shard["planned"] for shard in view["shards"])

            def is_replaced(view):
                is_moved = all(holders(shard) == remaining and len(shard["replicas"]) == 3 for shard in view["shards"])
                return is_moved and voters(view) == remaining

            await_view(observer, is_replaced, "the other nodes have all replicas and votes")
            # Without the replacement, this second failure would stop shard 0 and some data shards.
            second.kill()
            load.await_progress()
            await_new_leaders(observer, [first, second])
            wait_until(observer.is_ready, "all shards have a leader", SETTLE_TIMEOUT, interval=0.1)
            for node in (first, second):
                node.start()
            cluster.settle()
        load.check()
