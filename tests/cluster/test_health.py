"""The health checks of cluster nodes, and the commands that wait for them (ADR 117)."""

import contextlib
import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import operations
from harness import mqtt
from harness.cluster import SECRET, SETTLE_TIMEOUT, Cluster
from harness.ctl import Ctl
from harness.runbook import remedy
from harness.server import preloaded, run_cli
from harness.waiting import let_time_pass, wait_until
from network import REMOTE_CLIENTS

pytestmark = pytest.mark.slow

# In seconds. After a cut, the checks have until the first time to tell the truth, and the clients until the second.
DETECTION, LIMIT = 12, 15


def passes(node, check):
    with contextlib.suppress(OSError):
        return node.http(f"/health/{check}")[0] == 200
    return False


@pytest.fixture
def ctl(tmp_path, monkeypatch):
    monkeypatch.setenv("ROBUST_CLUSTER_SECRET", SECRET)
    return lambda node: Ctl(tmp_path, node)


@pytest.fixture
def spread(network, tmp_path):
    """Three voters in their own network namespaces, with three data shards."""
    with contextlib.closing(Cluster(tmp_path, network, data_shards=3, more=REMOTE_CLIENTS)) as cluster:
        operations.prepare_all_protocols(cluster.found().settle())
        try:
            yield cluster
        finally:
            print(cluster.log())


def spread_leaders(cluster):
    """Makes each node lead a data shard, and returns the leader of shard 0."""
    cluster.settle()
    wait_until(lambda: not any(one["unreachable"] for one in cluster.nodes[0].status()["nodes"]), "all links work")
    for shard, node in enumerate(cluster.nodes, 1):
        node.operate("/transfer-leader", {"node": node.name, "shard": shard})
    wait_until(lambda: len({one["leader"] for one in cluster.shards()} - {None}) == 3, "even leaders", 40, 0.2)
    return cluster.settle()


def serving_nodes(cluster):
    """Returns the nodes that are available after a fault that has just begun, once each has served all protocols."""
    began = time.monotonic()
    let_time_pass(DETECTION, "a node stays available for as long as a failover can take")
    available = [node for node in cluster.nodes if passes(node, "available")]
    with ThreadPoolExecutor() as pool:
        list(pool.map(operations.use_all_protocols, available))
    assert time.monotonic() - began < LIMIT
    return set(available)


@pytest.mark.parametrize("fault", ["drop", "block"])
def test_available_nodes_serve_all_protocols_with_any_link_cut(spread, fault):
    for sender, receiver in itertools.permutations(spread.nodes, 2):
        leader = spread_leaders(spread)
        print(f"{fault} from {sender} to {receiver}; {leader} leads")
        getattr(spread.network, fault)(sender, receiver)
        # Without packets in one direction, TCP works in neither.
        is_cut_off = receiver is leader or (sender is leader and fault == "drop")
        cut_off = {sender, receiver} - {leader} if is_cut_off else set()
        assert serving_nodes(spread) == set(spread.nodes) - cut_off
        spread.network.heal()


def test_leader_that_nobody_can_connect_to_hands_over(spread):
    leader = spread.settle()
    for node in spread.others(leader):
        spread.network.block(node, leader)
    for node in spread.nodes:
        wait_until(
            lambda node=node: node.status()["leader"] not in (None, leader.name), "a new leader", SETTLE_TIMEOUT, 0.2
        )
    assert serving_nodes(spread) == set(spread.nodes)


def test_nodes_stay_available_during_a_failover(sharded):
    old = sharded.settle()
    others = sharded.others(old)
    old.kill()

    def has_failed_over():
        assert all(passes(node, "available") for node in others)
        return all(node.status()["leader"] not in (None, old.name) and node.is_ready() for node in others)

    wait_until(has_failed_over, "the others have a leader", SETTLE_TIMEOUT, interval=0.05)
    assert not any(passes(node, "stoppable") for node in others)


@pytest.mark.parametrize("stops_leader", [False, True])
def test_no_node_is_stoppable_right_after_the_planned_stop_of_another(cluster, stops_leader):
    leader = cluster.settle()
    stopped = leader if stops_leader else cluster.others(leader)[0]
    stopped.stop()
    for node in cluster.running():
        assert {one["name"] for one in node.status()["nodes"] if one["stoppable"]} <= {stopped.name}
        assert not passes(node, "stoppable")


def test_node_that_gets_no_entries_is_available_but_not_ready(bridged):
    leader = bridged.settle()
    behind, other = bridged.others(leader)
    bridged.network.block(leader, behind)
    wait_until(lambda: not behind.is_ready() and not passes(other, "stoppable"), "the replica is not in sync")
    assert "shard 0 is not in sync" in behind.http("/health/ready")[1]
    assert passes(behind, "available") and passes(behind, "stoppable")
    operations.write_mqtt(behind)


def test_drain_and_healthcheck_wait_until_a_node_can_be_stopped(sharded, ctl):
    leader = sharded.settle()
    node, absent = sharded.others(leader)
    absent.kill()
    drain = ctl(leader).start("cluster", "drain", node.name)
    wait_until(lambda: not passes(node, "stoppable"), "the node is needed")
    refused = run_cli("healthcheck", "--config", node.config, "--stoppable")
    assert refused.returncode == 1 and "needs 2 of its 3 voters" in refused.stderr, refused
    with ThreadPoolExecutor() as pool:
        check = pool.submit(run_cli, "healthcheck", "--config", node.config, "--stoppable", "--wait=60", timeout=70)
        let_time_pass(17, "the wait outlasts a request to the server")
        assert drain.poll() is None and not check.done() and passes(node, "available")
        absent.start()
        assert check.result().returncode == 0
    assert drain.wait(SETTLE_TIMEOUT) == 0 and not passes(node, "available")
    # The drained node is about to stop, so no second one can.
    wait_until(lambda: not passes(absent, "stoppable"), "the third node is needed")
    ctl(leader).run("cluster", "drain", absent.name, "--force")
    assert not passes(absent, "available")


def test_init_returns_when_the_cluster_serves_clients(tmp_path, ctl):
    with contextlib.closing(Cluster(tmp_path, data_shards=12)) as cluster:
        for node in [cluster.add() for _ in range(3)]:
            node.start()
        wait_until(lambda: all(node.status() for node in cluster.nodes), "the nodes have started", SETTLE_TIMEOUT)
        first = cluster.nodes[0]
        assert ctl(first).start("cluster", "init").wait(120) == 0
        assert passes(first, "available") and [shard["active"] for shard in first.status()["shards"]] == [True] * 12


def test_remove_waits_until_the_replicas_have_moved(sharded, ctl):
    sharded.add().start()
    leader = sharded.settle()
    old, paused, _ = sharded.others(leader)
    paused.pause()
    remove = ctl(leader).start("cluster", "remove", old.name, "--yes")
    let_time_pass(17, "the wait outlasts a request to the server")
    assert remove.poll() is None
    paused.resume()
    assert remove.wait(60) == 0
    assert all(replica["node"] != old.name for shard in sharded.shards() for replica in shard["replicas"])


def test_lost_leadership_is_not_logged_as_a_disk_failure(sharded):
    leader = sharded.settle()
    operations.prepare_all_protocols(leader)
    with ThreadPoolExecutor() as pool:
        for node in sharded.others(leader):
            node.pause()
        for probe in operations.PROBES.values():
            pool.submit(probe, leader)
        wait_until(lambda: "closing the kernel" in leader.log(), "the leader has given up", SETTLE_TIMEOUT)
        for node in sharded.others(leader):
            node.resume()
    sharded.settle()
    advice = ("fsync failure", "fsync failed", "restart the server", "check the disk")
    assert not [line for line in leader.log().splitlines() if any(text in line for text in advice)]


def test_checks_fail_while_the_default_home_has_no_leader(empty):
    front = empty.add(["broker", "meta"])
    engine = empty.add(["engine"])
    front.start()
    engine.start()
    empty.initialize(front)
    empty.settle()
    paths = ["/health/available", "/health/ready", "/healthz", "/api/health/checks/ready-to-serve-clients"]
    paths += ["/api/health/checks/virtual-hosts", "/api/aliveness-test/%2F"]

    def statuses():
        return {front.http(path)[0] for path in paths}

    engine.kill()
    wait_until(lambda: not passes(front, "available"), "the time for a failover has passed", SETTLE_TIMEOUT, 0.5)
    assert statuses() == {503} and "shard 1 has no leader" in front.http("/health/available")[1]
    assert front.status()["state"] == "no_home_leader"
    assert passes(front, "live") and passes(front, "startup") and front.http("/healthz?js-enabled-only=true")[0] == 200

    engine.start()
    wait_until(lambda: statuses() == {200}, "the checks pass again", SETTLE_TIMEOUT, 0.5)


def test_status_shows_the_load_and_why_a_node_must_not_stop(cluster, ctl):
    leader = cluster.settle()
    busy, absent = cluster.others(leader)

    def status_of(node):
        return next(one for one in leader.status()["nodes"] if one["name"] == node.name)

    with mqtt.Client(busy.address("mqtt")) as client:
        client.subscribe("load")

        def shows_the_client():
            client.publish("load", b"x", 1)
            load = status_of(busy)["load"]
            return load and load["connections"] == 1 and all(load.values())

        wait_until(shows_the_client, "the load is reported", SETTLE_TIMEOUT, 0.02)
    assert status_of(leader)["leads"] == [0, 1] and status_of(busy)["stop_risk"] is None

    absent.kill()
    wait_until(lambda: not status_of(absent)["online"], "the node is offline", SETTLE_TIMEOUT)
    assert status_of(absent)["load"] is None
    table = ctl(leader).run("cluster", "status")
    assert "CPU %" in table and table.count("do not stop it now: shard 0 needs 2 of its 3 voters") == 2, table


def test_node_with_a_slow_disk_leads_nothing_until_it_has_recovered(sharded, tmp_path):
    flag = tmp_path / "slow"
    slow, other = sharded.others(sharded.settle())
    slow.stop()
    slow.start(preloaded("slow_syncs", tmp_path) | {"SLOW_SYNCS_DIR": "/", "SLOW_SYNCS_FLAG": str(flag)})
    sharded.settle()
    for shard, node in enumerate([slow, *sharded.others(slow)], 1):
        node.operate("/transfer-leader", {"node": node.name, "shard": shard})
    sharded.balance()
    alarm = 'robust_alarm{alarm="slow_node"}'

    def leads():
        return slow.name in [shard["leader"] for shard in sharded.shards()]

    assert leads()
    flag.touch()
    operations.write_mqtt(other)
    wait_until(lambda: not leads(), "the slow node hands over", 60, 0.5)
    wait_until(lambda: other.metric(alarm) == 1, "the alarm is raised", SETTLE_TIMEOUT, 0.5)
    assert "very slow disk" in other.http("/health/stoppable")[1]

    terms = [shard["term"] for shard in sharded.shards()]
    let_time_pass(40, "the balancer would have moved a leader")
    assert not leads() and [shard["term"] for shard in sharded.shards()] == terms

    with remedy(other, "RobustSlowNode", seconds=120) as entry:
        assert "slow" in entry.run("robust-ctl cluster status")
        with mqtt.Client(slow.address("mqtt")) as client:
            entry.run("robust-ctl cluster drain NODE", NODE=slow.name)
            client.ended.get(timeout=SETTLE_TIMEOUT)
        flag.unlink()
    other.operate(f"/nodes/{slow.name}/resume")
    wait_until(leads, "the node leads again", 120, 0.5)
