"""The current build reads the placeholders and the staged objects of each release."""

import contextlib

import pytest

import archive
from bucket import BucketServer
from write_fixtures import find_fixture


@pytest.mark.parametrize("name", archive.names("bucket"))
def test_staged_records_are_read_and_new_ones_are_staged(name, tmp_path):
    server = BucketServer(tmp_path)
    server.unpack(find_fixture(name, tmp_path))
    with contextlib.closing(server):
        server.open()
        assert server.has_all_records()

        server.stage()
        assert server.has_all_records()
