"""The remedies of the runbook for lost, slow and faulty nodes of a cluster."""

import contextlib

import pytest

import operations
from harness import amqp, kafka, tier
from harness.cluster import SETTLE_TIMEOUT
from harness.runbook import remedy
from harness.server import preloaded, run_cli
from harness.tasks import ADMIN, payloads
from harness.waiting import wait_until
from installation import Installation

pytestmark = pytest.mark.slow

COUNT = 8
MIB = 1 << 20


@pytest.fixture
def three(tmp_path):
    with Installation(tmp_path, 3) as installation:
        yield installation


def write_events(node):
    """Creates the topic `events` with `COUNT` records, and returns its writer."""
    with kafka.RawClient(node.address("kafka")) as wire:
        kafka.create_topic(wire, "events")
    writer = tier.Writer(node, "events")
    writer.write(COUNT)
    return writer


@pytest.mark.parametrize("action", ["start", "recover"])
def test_quorum_returns_after_the_loss_of_two_voters(three, action):
    survivor = three.start()
    write_events(survivor)
    lost = three.cluster.others(survivor)
    for node in lost:
        node.kill()

    with remedy(three, "RobustQuorumLost") as entry:
        assert "no leader" in entry.run("robust-ctl cluster status").replace("_", " ")
        if action == "recover":
            survivor.stop(SETTLE_TIMEOUT)
            assert run_cli("storage", "detach", "--data-dir", survivor.data).returncode == 0
            for node in lost:
                node.wipe()
            survivor.start()
        for node in lost:
            node.start()
        if action == "recover":
            three.cluster.initialize(survivor)
        three.settle()
    tier.check_kafka(lost[0], "events", COUNT)


def test_node_that_was_cut_off_finds_its_leader_again(bridged, network):
    leader = bridged.settle()
    isolated = bridged.others(leader)[0]
    for node in bridged.others(isolated):
        network.drop(isolated, node)

    with remedy(bridged, "RobustQuorumLost") as entry:
        assert [node for node, fires in entry.states().items() if fires] == [isolated]
        wait_until(lambda: "cannot reach a node of the cluster" in isolated.log(), "the log has the cause", 30)
        network.heal()
    bridged.settle()


def test_longer_election_timeout_lets_slow_disks_elect_a_leader(cluster, tmp_path):
    def restart_all(**settings):
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.settings = node.settings | settings
            node.start(slow_disk)

    slow_disk = preloaded("slow_syncs", tmp_path) | {"SLOW_SYNCS_DIR": "/"}
    restart_all(heartbeat_interval="50ms", election_timeout="200ms")

    with remedy(cluster, "RobustQuorumLost", seconds=90, restarts=True):
        wait_until(lambda: any("to store a vote" in node.log() for node in cluster.nodes), "the log has the cause", 30)
        restart_all(election_timeout="5s")
        wait_until(lambda: all(node.is_ready() for node in cluster.nodes), "the nodes are ready", 120, interval=0.5)


@pytest.mark.parametrize("action", ["start", "replace disk", "replace machine"])
def test_offline_node_is_started_or_replaced(three, action):
    write_events(three.start())
    offline = successor = three.cluster.others(three.settle(), three.front)[0]
    offline.kill()

    with remedy(three, "RobustNodeOffline", ADMIN):
        if action == "replace disk":
            offline.wipe()
        elif action == "replace machine":
            successor = three.cluster.add()
        successor.start()
        if action == "replace machine":
            wait_until(lambda: successor.name in three.ctl.run("cluster", "status"), "it is listed", 30, interval=0.5)
            three.ctl.run("cluster", "replace", offline.name, successor.name, "--yes")
    three.cluster.hand_over(successor)
    tier.check_kafka(successor, "events", COUNT)


def test_replica_catches_up_when_its_link_is_fast_enough(bridged, network):
    leader = bridged.settle()
    behind, other = bridged.others(leader)
    writer = write_events(leader)
    network.limit(behind, MIB // 4)

    with remedy(bridged, "RobustReplicaLag", load=lambda: writer.write(16), seconds=90):
        assert other.http("/health/stoppable")[0] == 503
        network.heal()
    bridged.hand_over(behind)
    tier.check_kafka(behind, "events", writer.sent)


@contextlib.contextmanager
def without_majority(cluster, shard):
    """Puts files in the place of two replicas of a data shard, while the other shards work."""
    nodes = cluster.nodes[1:]
    for node in nodes:
        node.stop()
        replica = node.data / "shards" / str(shard)
        replica.rename(node.directory / "saved")
        replica.touch()
        node.start()
        wait_until(node.status, f"{node} serves its status", SETTLE_TIMEOUT)
    yield

    for node in nodes:
        node.stop()
        replica = node.data / "shards" / str(shard)
        replica.unlink()
        (node.directory / "saved").rename(replica)
        node.start()
        wait_until(node.status, f"{node} serves its status", SETTLE_TIMEOUT)


def test_shard_gets_a_leader_when_a_majority_of_its_replicas_is_back(three):
    write_events(three.start(data_shards=3))
    (shard,) = [partition["shard"] for partition in three.api.get("streams/events")["partition_details"]]

    with contextlib.ExitStack() as outage:
        outage.enter_context(without_majority(three.cluster, shard))
        with remedy(three, "RobustShardLeader") as entry:
            wait_until(lambda: f"shard {shard}:" in entry.run("robust-ctl cluster status"), "it has the fault", 20, 0.5)
            outage.close()
            three.settle()
    tier.check_kafka(three.front, "events", COUNT)


@pytest.mark.parametrize("action", ["repair", "cancel"])
def test_stalled_move_continues_or_is_canceled(three, action):
    write_events(three.start(data_shards=3))

    def current_shard():
        return three.api.get("streams/events")["partition_details"][0]["shard"]

    origin = current_shard()
    target = 2 if origin == 3 else 3
    move = ("events", "--partition", 0, "--to")
    with contextlib.ExitStack() as outage:
        outage.enter_context(without_majority(three.cluster, target))
        three.cluster.shard_leader(origin)
        three.ctl.run("stream", "move", *move, target)

        with remedy(three, "RobustMoveStalled", ADMIN, seconds=120) as entry:
            assert "events" in entry.run("robust-ctl stream moves")
            entry.run("robust-ctl stream move", *move, origin)
            wait_until(lambda: not three.api.all("moves"), "the move is canceled", SETTLE_TIMEOUT, interval=0.2)
            if action == "repair":
                outage.close()
                three.settle()
                entry.run("robust-ctl stream move", *move, target)
                wait_until(lambda: current_shard() == target, "the partition has moved", SETTLE_TIMEOUT, interval=0.2)
        tier.check_kafka(three.front, "events", COUNT)


def test_relay_continues_when_a_full_stream_gets_a_higher_limit(three):
    three.start(data_shards=3)
    three.ctl.run("stream", "create", "orders", "--partitions", 1)
    # A stream that is created with these settings stays on the home shard, and needs no relay.
    three.ctl.run("stream", "alter", "orders", "--max-records", 2, "--discard", "new")
    with amqp.connect(three.front.address("amqp")) as connection:
        channel = connection.channel()
        channel.tx_select()
        for number in range(5):
            channel.basic_publish("amq.topic", "orders", b"%d" % number, operations.PERSISTENT)
        channel.tx_commit()

    with remedy(three, "RobustRelayBacklog", ADMIN) as entry:
        entry.run("robust-ctl cluster status")
        three.ctl.run("stream", "alter", "orders", "--max-records", 10)
    assert payloads(three.api, "orders") == list("01234")


def test_corrected_clock_ends_the_skew_without_a_restart(three):
    three.start()
    three.control_clocks()
    three.restart(three.front)
    three.move_clocks(system=3_600)

    with remedy(three, "RobustClockSkew", ADMIN):
        three.move_clocks(system=-3_600)


@pytest.mark.parametrize("action", ["enlarge", "delete"])
def test_replica_with_a_full_disk_catches_up(three, action):
    leader = three.start(disk="256m")
    full = three.front
    writer = write_events(leader)
    writer.write(2048)

    def is_faulty():
        # The node frees some space by itself.
        three.leave_free(64 << 10, full)
        writer.write(32)
        return leader.metric('robust_alarm{alarm="replica_fault"}') == 1

    wait_until(is_faulty, "the replica cannot store the records", SETTLE_TIMEOUT, interval=0.5)
    with remedy(three, "RobustReplicaFault", ADMIN) as entry:
        assert "full" in entry.run("robust-ctl cluster status")
        if action == "enlarge":
            three.leave_free(100 * MIB, full)
        else:
            three.ctl.run("stream", "delete", "events", "--yes")
    three.cluster.hand_over(full)
    if action == "enlarge":
        tier.check_kafka(full, "events", writer.sent)


def test_failed_disk_is_replaced(three, tmp_path):
    flag = tmp_path / "failing"
    three.start()
    failed = three.front
    three.preload("failing_syncs", FAILING_SYNCS_FLAG=flag)
    leader = three.restart(failed)
    flag.touch()
    write_events(leader)

    with remedy(three, "RobustReplicaFault", ADMIN, restarts=True) as entry:
        assert "failed" in entry.run("robust-ctl cluster status")
        failed.kill()
        failed.wipe()
        failed.start()
        three.settle()
    three.cluster.hand_over(failed)
    tier.check_kafka(failed, "events", COUNT)
