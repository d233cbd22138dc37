"""A standby site while shards, nodes and settings change (ADR 149)."""

import contextlib

import pytest

import test_standby
from harness import kafka, nats, tier
from harness.api import Api
from harness.cluster import SECRET, SETTLE_TIMEOUT, Node
from harness.ctl import Ctl
from harness.s3 import to_toml
from harness.waiting import wait_until
from sites import standby_command
from test_moves import remove
from test_shard_recovery import PASSWORD, USER
from test_standby import STOPPED

pytestmark = pytest.mark.slow
COUNT = 256
start = test_standby.start


def restart(nodes, peers):
    for node in nodes:
        node.kill()
        node.peers = [peer.cluster_address for peer in peers]
        node.start()
    for node in nodes:
        wait_until(lambda node=node: standby_command(node, "status").returncode == 0, "the standby answers")


def administer(directory, node):
    ctl = Ctl(directory, node)
    ctl.run("setup", "--password-stdin", text=f"{PASSWORD}\n")
    return ctl


def move(ctl, node, shard):
    def has_arrived():
        return Api(node, USER, PASSWORD).get("streams/events")["partition_details"][0]["shard"] == shard

    ctl.run("stream", "move", "events", "--partition", 0, "--to", shard)
    wait_until(has_arrived, "the move has ended", SETTLE_TIMEOUT, interval=0.2)


def test_standby_follows_new_and_removed_shards_with_their_objects(start, tmp_path):
    (tmp_path / "bucket").mkdir()
    sites = start(1, 2, more=to_toml(tier.SMALL | {"tier.url": f"file://{tmp_path}/bucket"}))
    old, new, second = sites.nodes
    ctl = administer(tmp_path, old)
    assert Api(old, USER, PASSWORD).request("PUT", "streams/events", {"filters": ["events"]})[0] == 201
    tier.Writer(old, "events").write(COUNT)
    wait_until(lambda: old.metric("robust_storage_tier_evicted_bytes_total") > 0, "records are evicted", 40)
    for _ in range(3):
        ctl.run("cluster", "add-shard", "--yes")
    move(ctl, old, 3)
    sites.await_copy()
    assert (second.data / "shards/3").exists()
    move(ctl, old, 2)
    ctl.run("cluster", "remove-shard", 3, "--yes")
    sites.await_copy()
    assert not (second.data / "shards/3").exists()
    old.kill()
    sites.promote("--force")

    # The skipped offsets move with the partition.
    ctl = Ctl(tmp_path, new)
    ctl.run("login", USER, "--password-stdin", text=f"{PASSWORD}\n")
    move(ctl, new, 4)
    tier.Writer(new, "events").write(1)
    with contextlib.closing(tier.kafka_reader(new, "events")) as reader:
        tier.expect_records(reader, range(COUNT))
        assert reader.poll(20).offset() == COUNT + 10**9


def test_minority_is_promoted_only_after_the_lost_nodes_have_left_the_peers(start):
    sites = start(1, 2)
    old, first, second = sites.nodes
    tier.create_stream(old, "events")
    tier.Writer(old, "events").write(3)
    sites.await_copy()
    old.kill()
    second.kill()
    assert sites.status()["state"] == "interrupted"
    assert "cluster.peers" in standby_command(first, "promote", "--force").stderr
    restart([first], [first])
    sites.standby.nodes.remove(second)
    second.close()
    sites.promote("--force")
    assert Api(first).get("streams/events")["records"] == 3
    assert "promoted already" in standby_command(first, "promote").stderr


def test_reader_of_an_empty_partition_keeps_its_position(start):
    sites = start(1, 1)
    old, new = sites.nodes
    tier.create_stream(old, "events")
    sites.await_copy()
    old.kill()
    sites.promote("--force")
    with kafka.RawClient(new.address("kafka")) as wire:
        answer = kafka.fetch(wire, "events", 0, wait_ms=0)
        assert (answer.error_code, answer.high_watermark) == (0, 0) and not answer.records
    tier.Writer(new, "events").write(1)
    # The second reader has received records that are lost.
    for position in (0, 7):
        with contextlib.closing(tier.kafka_reader(new, "events", position)) as reader:
            assert reader.poll(20).value() == tier.value(0)


def test_standby_without_the_object_tier_reports_it_and_does_not_stop_the_primary(start, tmp_path):
    (tmp_path / "bucket").mkdir()
    sites = start(1, 1, more=to_toml(tier.SMALL | {"tier.url": f"file://{tmp_path}/bucket"}))
    old, new = sites.nodes
    tier.create_stream(old, "events")
    tier.Writer(old, "events").write(COUNT)
    wait_until(lambda: old.metric("robust_storage_tier_evicted_bytes_total") > 0, "records are evicted", 40)
    new.more = ""
    restart([new], [new])
    wait_until(lambda: "tier.url" in (sites.status().get("fault") or ""), "the status has the reason", 30)
    assert "tier.url" in standby_command(new, "promote").stderr
    assert old.is_ready()


def test_promotion_needs_the_secret_and_stops_the_old_site_without_lame_duck_mode(start):
    sites = start(1, 1, sections={"node": ["lame_duck_on_sigterm = true", 'lame_duck_grace_period = "110s"']})
    old, new = sites.nodes
    settings = new.config.read_text()
    new.config.write_text(settings.replace(SECRET, SECRET.upper()))
    assert "same secret" in standby_command(new, "promote", "--force").stderr
    new.config.write_text(settings)
    with nats.RawClient(old.address("nats")):
        sites.promote("--force")
        wait_until(lambda: STOPPED in old.log(), "the old site stops serving", 20)


def test_standby_follows_when_a_new_node_replaces_the_only_one(start, tmp_path):
    sites = start(1, 1)
    old, new = sites.nodes
    tier.create_stream(old, "events")
    added = Node(tmp_path / "a2", "a2", old.host, **sites.primary.options)
    sites.primary.nodes.append(added)
    new.settings["other_site"].append(added.cluster_address)
    restart([new], [new])
    added.peers = [old.cluster_address, added.cluster_address]
    added.start()
    sites.primary.hand_over(added)
    remove(added, f"/nodes/{old.name}")
    old.kill()
    tier.Writer(added, "events").write(3)
    sites.await_copy()
    assert "no write is missing" in sites.promote()
    tier.check_kafka(new, "events", 3)
