"""The current build recovers from the object tier, the backup and the standby site of each release."""

import contextlib
import shutil

import pytest

import archive
from deployment import ADMIN, PASSWORD
from harness import kafka, librdkafka
from harness.api import Api
from operations import fetch_offset
from recovery import GROUP, TOPIC, Recovery, values
from state import PARTITIONS
from write_fixtures import find_fixture


@pytest.fixture(scope="module", params=archive.names("recovery"))
def packed(request, tmp_path_factory):
    return find_fixture(request.param, tmp_path_factory.mktemp("archive"))


@pytest.fixture
def sites(packed, tmp_path):
    with contextlib.closing(Recovery(tmp_path)) as opened:
        opened.unpack(packed)
        yield opened
        print(opened.cluster.log())


def check(sites, node):
    """Checks that a node has the user, the group and the records, and stores new ones."""
    assert Api(node, ADMIN, PASSWORD).get("whoami")["user"] == ADMIN
    with kafka.RawClient(node.address("kafka")) as wire:
        assert fetch_offset(wire, GROUP, TOPIC) == 2
        for partition in range(PARTITIONS):
            data = kafka.batch([(None, b"new", [])], timestamp=sites.now_ms())
            assert kafka.produce(wire, TOPIC, data, partition=partition).error_code == 0
            assert librdkafka.read_all(node, TOPIC, partition=partition) == [*values(partition), b"new"]


def test_primary_reads_its_objects_and_its_standby_follows_again(sites):
    check(sites, sites.start_primary())
    sites.start_standby()
    sites.await_standby()


def test_standby_is_promoted_without_its_primary(sites):
    sites.start_standby()
    sites.command(sites.standby, "standby", "promote", "--force")
    check(sites, sites.cluster.settle())


def test_backup_is_restored_without_the_object_tier(sites):
    sites.primary.wipe()
    shutil.rmtree(sites.tier)
    sites.command(sites.primary, "restore", "--init")
    check(sites, sites.start_primary())


def test_cluster_is_recovered_from_the_object_tier(sites):
    sites.primary.wipe()
    sites.command(sites.primary, "restore", "--from-tier", "--init")
    check(sites, sites.start_primary())


def test_recovered_directory_finds_the_objects_of_its_origin(sites):
    sites.primary.wipe()
    sites.recovered.rename(sites.primary.data)
    check(sites, sites.start_primary())
