"""Every node shows the totals of the whole cluster, and names the nodes that have not answered (ADR 121)."""

import contextlib
import json
import re
import subprocess

from harness import mqtt, tier
from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.ctl import Ctl
from harness.terminal import Terminal
from harness.waiting import let_time_pass, wait_until
from operations import nats_client


def traffic(overview, protocol):
    return next(one for one in overview["protocols"] if one["protocol"] == protocol)


def doctor(ctl):
    done = subprocess.run(ctl.command(["doctor", "-o", "json"]), env=ctl.environment(), capture_output=True, text=True)
    return json.loads(done.stdout)


def found(findings, check):
    return [(finding["result"], finding["found"]) for finding in findings if finding["check"] == check]


def complete_overview(node):
    def overview():
        page = Api(node).get("overview")
        return None if page["missing_nodes"] or page["missing_shards"] else page

    return wait_until(overview, "all nodes and shards answer", interval=0.1)


def test_follower_counts_a_node_that_has_just_joined(tmp_path):
    # Followers ask for the leader's view once per election timeout.
    with contextlib.closing(Cluster(tmp_path, settings={"election_timeout": "5s"})) as cluster:
        leader = cluster.found().settle()
        followers = cluster.others(leader)
        cluster.add(("broker",)).start()
        cluster.settle()
        for node in followers:
            assert 'robust_cluster_node_answered{cluster_node="n4"} 1' in node.http("/metrics?scope=cluster")[1]


def test_caches_of_replicas_are_not_part_of_the_memory_budget(sharded):
    leader = sharded.balance()
    with mqtt.Client(leader.address("mqtt")) as client:
        for name in ("a", "b", "c"):
            tier.create_stream(leader, name)
            client.publish(name, "x", 1)
    let_time_pass(2, "each shard measures its memory once per second")
    assert any(node.metric("robust_storage_tail_cache_bytes") for node in sharded.nodes)
    assert not any(node.metric('robust_memory_used_bytes{class="tail_cache"}') for node in sharded.nodes)


def test_metrics_of_emqx_count_running_and_stopped_nodes(sharded):
    def counts():
        # Only the leader of the default tenant's home reports these metrics.
        pages = "".join(node.http("/metrics?compat=emqx")[1] for node in sharded.running())
        return re.findall(r"^emqx_cluster_nodes_(\w+) (\d+)$", pages, re.MULTILINE)

    wait_until(lambda: counts() == [("running", "3"), ("stopped", "0")], "all nodes run", SETTLE_TIMEOUT, 0.2)
    sharded.others(sharded.settle())[0].kill()
    wait_until(lambda: counts() == [("running", "2"), ("stopped", "1")], "one node is stopped", SETTLE_TIMEOUT, 0.2)


def test_each_view_counts_all_nodes_and_names_a_silent_one(sharded, tmp_path):
    broker = sharded.add(("broker",))
    broker.start()
    follower = sharded.others(sharded.settle(), broker)[0]
    ctl = Ctl(tmp_path, follower)
    with contextlib.ExitStack() as stack:
        # Node N has N connections, so that a sum of the wrong nodes differs.
        for count, node in enumerate(sharded.nodes, 1):
            stack.enter_context(nats_client(node))
            for _ in range(count):
                stack.enter_context(mqtt.Client(node.address("mqtt"))).publish("plant/1", "x", 1)
        for node in sharded.nodes:
            overview = complete_overview(node)
            assert [traffic(overview, "mqtt")[name] for name in ("connections", "published")] == [10, 10]
            assert overview["memory_resident_bytes"] == sum(one["memory_resident_bytes"] for one in overview["nodes"])
            assert json.loads(node.http("/varz")[1])["connections"] == 4
        status = ctl.json("status")
        assert (status["connections"], status.get("missing_nodes")) == (14, None)
        findings = doctor(ctl)
        assert found(findings, "nodes") == [("ok", "4 answered")]
        assert found(findings, "storage") == [("ok", f"{node}: writable") for node in sharded.nodes]
        assert len(found(findings, "fsync")) == 3

        with Terminal(ctl.command(["top", "--watch=200ms"]), ctl.environment()) as terminal:
            terminal.wait_for("4 nodes ready")
            terminal.wait_for("connections 14")
            broker.pause()
            stack.callback(broker.resume)
            terminal.wait_for("no answer from n4")
        overview, varz = Api(follower).get("overview"), json.loads(follower.http("/varz")[1])
        assert overview["missing_nodes"] == varz["missing_nodes"] == ["n4"] and overview["nodes"][3]["error"]
        assert [traffic(overview, "mqtt")[name] for name in ("connections", "published")] == [6, 10]
        ((result, text),) = found(doctor(ctl), "nodes")
        assert result == "problem" and text.startswith("no answer from n4")
