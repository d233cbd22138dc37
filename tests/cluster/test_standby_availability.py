"""A standby site with nodes that are down, slow links and wrong settings, and its effects on tools (ADR 149)."""

import contextlib
import re

import pytest
from confluent_kafka import Consumer, TopicPartition

import test_standby
from harness import kafka, rocketmq, tier
from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT
from harness.ctl import Ctl
from harness.s3 import to_toml
from harness.server import run_cli
from harness.waiting import wait_until
from sites import standby_command
from test_shard_recovery import PASSWORD, USER
from test_standby_changes import administer, restart

pytestmark = pytest.mark.slow
start = test_standby.start
SMALL_SEGMENTS = to_toml({"storage.segment_bytes": "1MiB", "storage.flush_threshold_segments": 2})


def start_empty(node):
    node.kill()
    assert standby_command(node, "init").returncode == 0
    node.start()


def staged_files(node):
    """Returns the markers of the files that a node has fetched for a snapshot of shard 1."""
    return {path.name for path in node.data.glob("shards/1/*.fetched")}


def remaining_bytes(sites):
    return sum(node["remaining_bytes"] or 0 for node in sites.status().get("nodes", []))


def start_slow_copy(sites, **counts):
    """Writes records to some streams, and returns when an empty standby node has stored the first of them."""
    old, new = sites.nodes[0], sites.nodes[-1]
    new.kill()
    for stream, count in counts.items():
        tier.create_stream(old, stream)
        tier.Writer(old, stream).write(count)
    for proxy in sites.proxies:
        proxy.rate = 1 << 20
    start_empty(new)
    wait_until(lambda: staged_files(new), "a file has arrived", 60)


def finish_copy(sites):
    for proxy in sites.proxies:
        proxy.rate = None
    sites.await_copy()


@pytest.mark.parametrize(("number", "arguments"), [(0, ["--force"]), (1, []), (2, ["--force"])])
def test_standby_copies_and_is_promoted_without_one_node_which_joins_later(start, number, arguments):
    sites = start(1, 3)
    old, down = sites.nodes[0], sites.standby.nodes[number]
    down.kill()
    tier.create_stream(old, "events")
    tier.Writer(old, "events").write(3)
    sites.await_copy()
    assert down.cluster_address in sites.status()["fault"]
    assert old.metric("robust_cluster_standby_lag_seconds") < 10
    if arguments:
        old.kill()
    output = sites.promote(*arguments)
    (founder,) = [node for node in sites.running() if f"node {node.name} " in output]
    tier.Writer(founder, "events").write(2)

    down.start()
    sites.primary.settle()
    copies = [node.data / "standby-copy" for node in sites.running()]
    wait_until(lambda: not any(copy.exists() for copy in copies), "the former copies are deleted")
    founder.kill()
    sites.primary.settle()
    assert Api(down).get("streams/events")["records"] == 5


def test_former_copies_are_promoted_when_the_founder_is_lost_at_once(start):
    def have_all_copies():
        return all(node["lag_seconds"] is not None for node in sites.status()["nodes"])

    sites = start(1, 3)
    old, *others = sites.nodes
    tier.create_stream(old, "events")
    tier.Writer(old, "events").write(3)
    wait_until(have_all_copies, "every node has a copy", SETTLE_TIMEOUT, interval=0.5)
    sites.await_copy()
    old.kill()
    output = standby_command(others[0], "promote", "--force").stdout
    (founder,) = [node for node in others if f"node {node.name} " in output]
    others.remove(founder)
    wait_until(lambda: any((node.data / "standby-copy/shards").exists() for node in others), "a node joins", 30)

    for node in (founder, *others):
        node.kill()
    for node in others:
        if (node.data / "standby-copy/shards").exists():
            (node.data.rename(node.data.with_name("joined")) / "standby-copy").rename(node.data)
    restart(others, others)
    wait_until(lambda: sites.status().get("complete_until"), "both nodes answer")
    done = standby_command(others[0], "promote", "--force")
    assert done.returncode == 0, done.stderr
    sites.standby.settle()
    assert Api(others[0]).get("streams/events")["records"] == 3


def test_node_with_a_later_copy_than_the_promoted_one_keeps_it_for_rescue(start):
    sites = start(1, 3)
    old, ahead, *others = sites.nodes
    tier.create_stream(old, "events")
    sites.await_copy()
    for node in others:
        node.kill()
    tier.Writer(old, "events").write(3)
    wait_until(lambda: old.metric("robust_cluster_standby_nodes_behind") == 2, "the primary notices", 60, interval=1)
    old.kill()
    ahead.kill()
    for node in others:
        node.start()
    wait_until(lambda: sites.status().get("complete_until"), "a majority answers")
    sites.promote("--force")

    ahead.start()
    sites.primary.settle()
    assert Api(ahead).get("streams/events")["records"] == 0
    rescued = max(ahead.data.glob("rescued-*"))
    assert run_cli("storage", "detach", "--data-dir", rescued).returncode == 0
    done = run_cli("storage", "dump", "--data-dir", rescued / "shards/1", "--log", "events", "-o", "json")
    assert len(done.stdout.splitlines()) == 3, done.stderr


def test_first_copy_outlasts_the_retained_log_and_its_connections(start):
    def write_and_check():
        writer.write(12)
        # On a busy machine, the copy could end before the first regular interruption.
        if (staged_files(new) and not cuts) or writer.sent % 120 == 0:
            cuts.append(remaining_bytes(sites))
            sites.connect(True)
        return sites.status().get("state") == "following"

    sites = start(1, 1, more=SMALL_SEGMENTS, settings={"retained_log_bytes": "4MiB"})
    old, new = sites.nodes
    new.kill()
    tier.create_stream(old, "events")
    writer = tier.Writer(old, "events")
    writer.write(1200)
    for proxy in sites.proxies:
        proxy.rate = 2 << 20
    known, cuts = len(new.log()), []
    start_empty(new)

    wait_until(write_and_check, "the first copy ends", 120, interval=0.5)
    assert any(cuts), "no connection was lost during the transfer"
    assert new.log()[known:].count("fetching the records") == 2
    sites.promote()
    tier.check_kafka(new, "events", writer.sent)


def test_first_copy_keeps_its_files_when_either_node_is_killed(start):
    def listed_bytes():
        return [int(size) for size in re.findall(r"fetching the records.* shard=1 bytes=(\d+)", new.log())]

    sites = start(1, 1, more=SMALL_SEGMENTS)
    old, new = sites.nodes
    start_slow_copy(sites, events=1000)

    for node in (new, old):
        node.kill()
        before = staged_files(new)
        node.start()
        wait_until(lambda before=before: staged_files(new) - before, "another file has arrived", 60)
        assert before & staged_files(new)
    finish_copy(sites)
    assert listed_bytes()[-1] < max(listed_bytes())
    sites.promote()
    tier.check_kafka(new, "events", 1000)
    assert not staged_files(new)


def test_first_copy_needs_no_second_snapshot_for_a_stream_that_is_deleted_meanwhile(start):
    sites = start(1, 1, more=SMALL_SEGMENTS)
    old, new = sites.nodes
    # The newest records are fetched first.
    start_slow_copy(sites, deleted=100, events=1000)
    snapshots = new.log().count("receiving a snapshot")
    assert Api(old).request("DELETE", "streams/deleted")[0] == 204

    finish_copy(sites)
    assert new.log().count("receiving a snapshot") == snapshots
    sites.promote()
    tier.check_kafka(new, "events", 1000)


def test_wrong_tier_url_shows_before_the_first_copy_and_prevents_the_promotion(start, tmp_path):
    for name in ("bucket", "other"):
        (tmp_path / name).mkdir()
    sites = start(1, 1, more=to_toml({"tier.url": f"file://{tmp_path}/bucket"}))
    old, new = sites.nodes
    new.more = to_toml({"tier.url": f"file://{tmp_path}/other"})
    start_empty(new)
    wait_until(lambda: "objects of the primary site at tier.url" in new.log(), "the log has the reason")
    wait_until(lambda: sites.status()["state"] == "interrupted", "the copy is complete", SETTLE_TIMEOUT)
    assert "tier.url" in sites.status()["fault"]
    assert "tier.url" in standby_command(new, "promote", "--force").stderr
    assert old.is_ready()


def test_restore_ignores_the_later_backups_of_the_replaced_site(start, tmp_path):
    def restore(directory, *arguments):
        done = run_cli("restore", *arguments, "--config", new.config, "--data-dir", tmp_path / directory)
        assert done.returncode == 0, done.stderr
        return done.stdout

    for name in ("backups", "ctl"):
        (tmp_path / name).mkdir()
    sites = start(1, 1, more=to_toml({"backup.url": f"file://{tmp_path}/backups"}))
    old, new = sites.nodes
    old_ctl, new_ctl = administer(tmp_path, old), Ctl(tmp_path / "ctl", new)
    before = old_ctl.json("backup", "create")["backup"]
    sites.await_copy()
    sites.connect(False)
    sites.promote("--force")
    old_ctl.run("backup", "create")
    assert before in restore("first")

    new_ctl.run("login", USER, "--password-stdin", text=f"{PASSWORD}\n")
    current = new_ctl.json("backup", "create")["backup"]
    latest = old_ctl.json("backup", "create")["backup"]
    assert current in restore("second")
    assert restore("third", "--list").count("replaced site") == 3
    assert latest in restore("third", latest)


def test_quiet_partitions_report_their_earlier_end_after_a_forced_promotion(start):
    sites = start(1, 1)
    old, new = sites.nodes
    tier.create_stream(old, "events")
    tier.Writer(old, "events").write(3)
    with rocketmq.RemotingClient(old.address("rocketmq_remoting")) as client:
        client.create_topic("rockets", queues=1)
        client.send("rockets", b"old")
    sites.await_copy()
    old.kill()
    sites.promote("--force")

    with kafka.RawClient(new.address("kafka")) as wire:
        answer = kafka.fetch(wire, "events", 3, wait_ms=0)
        assert (answer.error_code, answer.high_watermark) == (0, 3) and not answer.records
    with contextlib.closing(tier.kafka_reader(new, "events")) as reader:
        tier.expect_records(reader, range(3))
        assert reader.get_watermark_offsets(TopicPartition("events", 0), 20) == (0, 3)
        tier.Writer(new, "events").write(1)
        assert reader.poll(20).offset() == 3 + 10**9
    with rocketmq.RemotingClient(new.address("rocketmq_remoting")) as client:
        for offset in (0, 1):
            fields = client.pull("rockets", "readers", offset)[0]["extFields"]
            assert (fields["nextBeginOffset"], fields["maxOffset"]) == ("1", "1")
        client.send("rockets", b"new")
        assert [body for body, _ in client.pull("rockets", "readers", 1)[1]] == [b"new"]


def test_idle_groups_pass_the_skipped_offsets_only_without_unread_records(start):
    def consumer(node, group):
        return contextlib.closing(Consumer({"bootstrap.servers": kafka.bootstrap(node), "group.id": group}))

    def committed(group):
        with consumer(new, group) as client:
            return client.committed([TopicPartition("events", 0)], 20)[0].offset

    sites = start(1, 1)
    old, new = sites.nodes
    tier.create_stream(old, "events")
    tier.Writer(old, "events").write(3)
    groups = {"behind": 2, "current": 3, "ahead": 5}
    for group, offset in groups.items():
        with consumer(old, group) as client:
            client.commit(offsets=[TopicPartition("events", 0, offset)], asynchronous=False)
    sites.await_copy()
    old.kill()
    sites.promote("--force")
    assert [committed(group) for group in groups] == [2, 3, 3]
    assert Api(new).get("groups/current")["offsets"][0]["end_offset"] == 3

    tier.Writer(new, "events").write(1)
    assert [committed(group) for group in groups] == [2, 3 + 10**9, 3 + 10**9]
    assert [Api(new).get(f"groups/{group}")["lag"] for group in groups] == [2, 1, 1]
