"""The cache of the object tier on the disk of a node."""

import contextlib
import os
import shutil
import subprocess

import pytest

from harness import cold_reads, tier
from harness.api import Api
from harness.populated import uses_other_engine
from harness.s3 import to_toml
from harness.server import Server, run_cli
from harness.tier import Writer, check_kafka, metric
from harness.waiting import wait_until

pytestmark = pytest.mark.skipif(uses_other_engine(), reason="only the journal engine has an object tier")

COUNT = 512
SIZE = COUNT * tier.RECORD_BYTES
# The records are four times as large as the cache in memory.
SETTINGS = cold_reads.SETTINGS | {"tier.object_bytes": "1MiB", "tier.cache_bytes": "4MiB"}


@contextlib.contextmanager
def filled(directory, store, more, count=COUNT):
    """Runs a server whose stream `events` is only in the object tier."""
    settings = SETTINGS | {"tier.url": f"file://{store}"} | more
    with contextlib.closing(Server(directory, more=to_toml(settings))) as server:
        tier.create_stream(server, "events")
        Writer(server, "events").write(count)
        cold_reads.await_upload(server)
        yield server


def cache_files(server):
    return list((server.data / "object-cache").glob("*"))


def test_readers_share_one_download_which_stays_encrypted_until_a_restart(tmp_path):
    with filled(tmp_path, tmp_path / "tier", {"object_store.encryption_key": "k" * 32}) as server:
        cold_reads.await_merges(server)
        first, second = cold_reads.read_twice(server, "events", COUNT)
        assert 1 <= first <= 1.1 and second <= 0.01, (first, second)
        assert SIZE <= metric(server, "tier_disk_cache_miss_bytes_total") <= 1.1 * SIZE
        assert metric(server, "tier_disk_cache_hit_bytes_total") > SIZE / 2
        assert sum(path.stat().st_blocks * 512 for path in cache_files(server)) >= SIZE
        assert Api(server).get("storage/usage")["object_cache_bytes"] >= SIZE
        assert not any(tier.MARKER in path.read_bytes() for path in cache_files(server))

        server.kill()
        assert run_cli("storage", "verify", "--data-dir", server.data).returncode == 0
        server.more = server.more.replace("[tier]\n", "[tier]\ndisk_cache_bytes = 0\n")
        server.start()
        check_kafka(server, "events", COUNT)
        assert not cache_files(server)


def test_unread_objects_leave_the_disk_of_an_idle_server(tmp_path):
    with filled(tmp_path, tmp_path / "tier", {"tier.delete_delay": "2s"}, count=32) as server:
        check_kafka(server, "events", 32)
        assert cache_files(server)
        wait_until(lambda: not cache_files(server), "the files are deleted")


@pytest.fixture
def disk(tmp_path):
    """A directory on its own tmpfs of 64 MiB."""
    path = tmp_path / "disk"
    path.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", path], check=False).returncode:
        pytest.skip("no permission to mount a tmpfs")
    yield path
    subprocess.run(["umount", "-l", path], check=True)


def test_cache_outlasts_uploaded_records(disk, tmp_path):
    more = {"tier.disk_cache_bytes": "20MiB", "tier.max_disk_percent": 70, "tier.upload_within": "2s"}
    with filled(disk, tmp_path / "tier", more) as server:
        check_kafka(server, "events", COUNT)
        assert Api(server).request("PUT", "streams/kept", {"settings": {"local_max_age_ms": 3_600_000}})[0] == 201
        writer = Writer(server, "kept")
        for _ in range(32):
            writer.write(COUNT // 16)
            wait_until(lambda: shutil.disk_usage(disk).used < 46 << 20, "uploaded records make room", 30)
        assert metric(server, "storage_tier_evicted_bytes_total") > 1.1 * SIZE
        assert metric(server, "tier_disk_cache_bytes") >= SIZE


def test_cache_gives_its_space_to_writes_on_a_full_disk(disk, tmp_path):
    with filled(disk, tmp_path / "tier", {"tier.disk_cache_bytes": "20MiB"}) as server:
        check_kafka(server, "events", COUNT)
        # Without a store, no new record can leave the disk.
        (tmp_path / "tier").rename(tmp_path / "away")
        (tmp_path / "tier").touch()
        with (disk / "ballast").open("wb") as ballast:
            os.posix_fallocate(ballast.fileno(), 0, shutil.disk_usage(disk).free - (2 << 20))
        assert metric(server, "tier_disk_cache_bytes") >= SIZE

        writer = Writer(server, "events", **{"enable.idempotence": False, "retries": 0})
        for _ in range(8):
            writer.write(COUNT // 16)
        assert metric(server, "storage_rejected_full_total") == 0
        assert metric(server, "tier_disk_cache_bytes") < SIZE
