"""Fixtures that provide clusters."""

import pytest

from harness.cluster import Cluster
from installation import Installation
from network import REMOTE_CLIENTS, NamespacesUnavailable, Network


def closing(cluster):
    try:
        yield cluster
    finally:
        # pytest shows this output only if the test has failed.
        print(cluster.log())
        cluster.close()


@pytest.fixture
def empty(tmp_path):
    """A cluster on loopback addresses that has no nodes yet."""
    yield from closing(Cluster(tmp_path))


@pytest.fixture
def cluster(empty):
    """Three voters on loopback addresses."""
    return empty.found()


@pytest.fixture
def sharded(tmp_path):
    """Three voters on loopback addresses, with three data shards."""
    for cluster in closing(Cluster(tmp_path, data_shards=3)):
        try:
            cluster.found()
        except BaseException:
            cluster.close()
            raise
        yield cluster


@pytest.fixture(params=[1, 3], ids=["single", "cluster"])
def installation(request, tmp_path):
    """A single server, and in a second run three nodes. The test starts them."""
    with Installation(tmp_path, request.param) as installation:
        yield installation


@pytest.fixture
def network():
    try:
        network = Network()
    except NamespacesUnavailable as error:
        pytest.skip(str(error))
    with network:
        yield network


@pytest.fixture
def bridged(network, tmp_path):
    """Three voters, each in its own network namespace."""
    for cluster in closing(Cluster(tmp_path, network, more=REMOTE_CLIENTS)):
        try:
            cluster.found()
        except BaseException:
            cluster.close()
            raise
        yield cluster


def pytest_addoption(parser):
    parser.addoption("--sessions", type=int, default=100_000, help="the number of sessions in the failover test")
    parser.addoption("--connections", type=int, default=10_000, help="the number of connections that survive failovers")
    parser.addoption("--readings", type=int, default=1_000_000, help="the number of readings that go to PostgreSQL")
    parser.addoption("--devices", type=int, default=1_000, help="the number of devices that send these readings")
    parser.addoption("--outage", type=float, default=60, help="the seconds for which PostgreSQL is away")
    parser.addoption("--absence", type=float, default=60, help="the seconds for which a follower is away")
