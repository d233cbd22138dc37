"""Nodes with different feature levels in one cluster (ADR 121).

The old nodes run the program in OLD_SERVER_BIN, such as the previous release. Without that variable, they run the
build under test with `cluster.max_feature_level`, which refuses the connections of later levels as an old build does.
"""

import contextlib
import os

import pytest

from harness.api import Api
from harness.cluster import Cluster
from harness.ctl import Ctl
from harness.waiting import wait_until
from workload import Workload

pytestmark = pytest.mark.slow

OLD_LEVEL = 3


def restart(cluster, node, program=None, level=0):
    assert node.stop() == 0
    select(node, program, level)
    node.start()
    return cluster.settle()


def select(node, program, level):
    node.program = program
    node.settings = {"data_shards": 3} | ({"max_feature_level": level} if level else {})


@contextlib.contextmanager
def cluster_of(directory, program, level):
    (directory / "backups").mkdir()
    more = f'[backup]\nurl = "file://{directory}/backups"\n'
    with contextlib.closing(Cluster(directory, data_shards=3, more=more)) as cluster:
        try:
            for node in [cluster.add() for _ in range(3)]:
                select(node, program, level)
                node.start()
            cluster.initialize(cluster.nodes[0])
            cluster.settle()
            yield cluster
        finally:
            print(cluster.log())


def levels(cluster):
    """Returns the level of the cluster, and that of each node."""
    view = cluster.settle().status()
    return view["feature_level"], [node["feature_level"] for node in view["nodes"]]


def test_rolling_upgrade_with_a_rollback_loses_nothing(tmp_path):
    program = os.environ.get("OLD_SERVER_BIN")
    old = (program, 0 if program else OLD_LEVEL)
    with cluster_of(tmp_path, *old) as cluster, Workload(cluster) as workload:
        first, second, third = cluster.nodes
        old_level, _ = levels(cluster)
        for node, build in ((first, ()), (first, old), (first, ()), (second, ())):
            restart(cluster, node, *build)
            workload.await_progress()
            assert levels(cluster)[0] == old_level
        # Both builds lead the mixed cluster.
        for leader in (third, first):
            if cluster.settle() is not leader:
                leader.operate("/transfer-leader", {"node": leader.name})
                wait_until(lambda node=leader: cluster.settle() is node, f"{leader} leads", 40)
            workload.await_progress()
        restart(cluster, third)
        workload.await_progress()
        level, of_nodes = levels(cluster)
        assert of_nodes == [level] * 3 and (level > old_level or program)


def test_new_features_wait_for_the_last_node(tmp_path):
    with cluster_of(tmp_path, None, OLD_LEVEL) as cluster:
        first, second, old = cluster.nodes
        ctl, api = Ctl(tmp_path, first), Api(first, "admin", "admin-password")
        ctl.run("setup", "--password-stdin", text="admin-password\n")
        restart(cluster, first)
        if restart(cluster, second) is old:
            old.operate("/transfer-leader", {"node": first.name})
            wait_until(lambda: cluster.settle() is first, "a new node leads", 40)
        assert levels(cluster) == (3, [4, 4, 3])

        assert 'node "n3" has feature level 3' in ctl.run("backup", "create", code=6)
        # The old node is not even asked. Its own refusal would start with "failed to connect".
        assert api.get("overview")["nodes"][2]["error"].startswith('node "n3" has feature level 3')

        restart(cluster, old)
        assert levels(cluster) == (4, [4, 4, 4])
        assert ctl.json("backup", "create")["state"] == "succeeded"
        wait_until(lambda: not api.get("overview")["missing_nodes"], "all nodes answer", interval=0.1)
