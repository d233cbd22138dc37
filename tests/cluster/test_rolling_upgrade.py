"""The nodes of a cluster are upgraded one at a time under load (ADR 121).

The old nodes run the program in OLD_SERVER_BIN, such as the previous release, or else the build under test.
"""

import contextlib
import os

import pytest

from harness.cluster import Cluster
from workload import Workload

pytestmark = pytest.mark.slow

OLD_PROGRAM = os.environ.get("OLD_SERVER_BIN")


def restart(cluster, node, program=None):
    assert node.stop() == 0
    node.program = program
    node.start()
    cluster.settle()


@contextlib.contextmanager
def old_cluster(directory):
    with contextlib.closing(Cluster(directory, data_shards=3)) as cluster:
        try:
            for node in [cluster.add() for _ in range(3)]:
                node.program = OLD_PROGRAM
                node.start()
            cluster.initialize(cluster.nodes[0])
            cluster.settle()
            yield cluster
        finally:
            print(cluster.log())


def test_rolling_upgrade_with_a_rollback_loses_nothing(tmp_path):
    with old_cluster(tmp_path) as cluster, Workload(cluster) as workload:
        first, second, third = cluster.nodes
        for node, program in ((first, None), (first, OLD_PROGRAM), (first, None), (second, None)):
            restart(cluster, node, program)
            workload.await_progress()
        # Both builds lead the mixed cluster.
        for leader in (third, first):
            cluster.hand_over(leader)
            workload.await_progress()
        restart(cluster, third)
        workload.await_progress()
