"""The remedies of the runbook for the object tier and for backups."""

import contextlib

import pytest

from harness import kafka, tier
from harness.runbook import remedy
from harness.tasks import ADMIN
from harness.waiting import wait_until

pytestmark = pytest.mark.slow

COUNT = 256
LOST = 36


def start_tiered(installation, store):
    """Starts the nodes with the topic `events`, and returns its writer."""
    settings = {"tier.url": f"file://{store}", "backup.url": f"file://{store}-backups"}
    leader = installation.start(tier.SMALL | settings)
    with kafka.RawClient(leader.address("kafka")) as wire:
        kafka.create_topic(wire, "events")
    return tier.Writer(leader, "events")


def await_eviction(installation):
    def is_evicted(node):
        has_evicted = installation.metric(node, "robust_storage_tier_evicted_bytes_total") > 0
        return has_evicted and tier.has_no_record(installation.metric(node, "robust_storage_data_file_bytes"))

    wait_until(lambda: all(map(is_evicted, installation.nodes)), "only the store has the records", 60, interval=0.2)


@contextlib.contextmanager
def unavailable(store):
    """Puts a file in the place of the directory of a store."""
    saved = store.rename(store.with_name("saved"))
    store.touch()
    yield
    store.unlink()
    saved.rename(store)


@pytest.mark.parametrize("action", ["put back", "give up"])
def test_readers_continue_after_the_loss_of_an_object(installation, tmp_path, action):
    store = tmp_path / "store"
    start_tiered(installation, store).write(COUNT)
    await_eviction(installation)
    contents = {path: path.read_bytes() for path in store.rglob("*.pack")}
    lost = {path: content for path, content in contents.items() if tier.value(LOST)[:24] in content}
    for path in lost:
        path.unlink()

    def read():
        with kafka.RawClient(installation.settle().address("kafka")) as wire:
            return kafka.fetch(wire, "events", LOST, wait_ms=3_000)

    with remedy(installation, "RobustObjectTier", ADMIN, load=read) as entry:
        assert "missing" in entry.run("robust-ctl storage")
        if action == "put back":
            for path, content in lost.items():
                path.write_bytes(content)
            entry.run("robust-ctl backup create --full")
        else:
            wait_until(lambda: "stream events" in installation.ctl.run("alarms"), "the alarm names the stream")
            entry.run("robust-ctl stream purge NAME --lost", NAME="events")

    if action == "put back":
        tier.check_kafka(installation.front, "events", COUNT)
    else:
        assert 0 < installation.api.get("streams/events")["records"] < COUNT
        assert read().error_code == 0


def test_uploads_catch_up_when_the_store_is_back(installation, tmp_path):
    store = tmp_path / "store"
    installation.control_clocks()
    writer = start_tiered(installation, store)

    with contextlib.ExitStack() as outage:
        outage.enter_context(unavailable(store))
        writer.write(COUNT)
        with remedy(installation, "RobustObjectTier", ADMIN, seconds=90):
            # The delay begins after the five minutes of `tier.upload_within`.
            installation.skip_minutes(16)
            with remedy(installation, "RobustBackgroundDelay", ADMIN) as entry:
                assert "upload" in entry.run("robust-ctl alarms")
                outage.close()
    await_eviction(installation)
    tier.check_kafka(installation.front, "events", COUNT)


def test_manual_backup_ends_the_alarm_of_the_schedule(installation, tmp_path):
    # This file takes the place of the directory of the parts.
    obstacle = tmp_path / "store/backups/data"
    obstacle.parent.mkdir(parents=True)
    obstacle.touch()
    installation.control_clocks()
    installation.start({"backup.url": f"file://{tmp_path}/store", "backup.interval": "1d"})
    # The first backup begins a minute after the start.
    installation.speed_up(minutes=1)

    with remedy(installation, "RobustBackupFailed", ADMIN) as entry:
        obstacle.unlink()
        entry.run("robust-ctl backup create", node=installation.front)
    assert len(installation.ctl.json("backup", "list")) == 1
