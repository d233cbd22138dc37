"""A single node grows to six nodes and shrinks to three, under load from all protocols (ADR 148)."""

import contextlib
import itertools
import struct
import time
from collections import Counter, defaultdict

import confluent_kafka
import pytest

from harness import kafka, rocketmq
from harness.cluster import SMALL_SEGMENTS, Cluster
from harness.waiting import wait_until
from test_moves import brokers_of, reassign, remove, shards_of
from test_spread_topics import produce, read_all, settings
from workload import CLIENT_TIMEOUT, Client, KafkaReader, KafkaTransactions, Workload, all_clients

pytestmark = pytest.mark.slow
PARTITIONS = 12
PAUSE_LIMIT = 5


class RocketMq(Client):
    """Sends each message once, and pulls by offset."""

    def __init__(self, workload, name):
        super().__init__(workload, name)
        self.offset = 0
        with rocketmq.RemotingClient(self.cluster.running()[0].address("rocketmq_remoting")) as client:
            client.create_topic(name, 1)
            client.create_group(name)
        self.history.producer(name, name)
        self.history.reader(name, name, ordered=False)

    def use(self, node):
        with contextlib.suppress(struct.error), rocketmq.RemotingClient(node.address("rocketmq_remoting")) as client:
            client.socket.settimeout(CLIENT_TIMEOUT)
            for _ in self.turns():
                if self.writing.is_set():
                    number, data = self.history.send(self.name)
                    assert client.send(self.name, data)["code"] == 0
                    self.history.sent(self.name, number)
                for body, _ in client.pull(self.name, self.name, self.offset)[1]:
                    self.history.receive(self.name, body, self.offset)
                    self.offset += 1


def clients(workload):
    return [KafkaReader(workload, "kafka-left", "inbox/left"), *all_clients(workload), RocketMq(workload, "rocketmq")]


def longest_pauses(history, excused):
    """Returns the longest time without an answer or a message for each client, except around one moment."""
    times = defaultdict(list)
    for line in history.lines:
        is_stored = line["event"] in ("sent", "committed") and line["outcome"] == "ok"
        if is_stored or line.get("text") == "aborted":
            times[line.get("producer") or line["id"][0]].append(line["time"])
        elif line["event"] == "value":
            times[f"queries of {line['client']}"].append(line["time"])
        # The readers of transactions get nothing while the producers abort.
        elif line["event"] == "receive" and line["subject"] not in KafkaTransactions.SUBJECTS:
            times[f"reader {line['reader']}"].append(line["time"])
    return {
        name: round(max(b - a for a, b in itertools.pairwise(own) if not a - 1 <= excused <= b), 1)
        for name, own in times.items()
    }


def test_single_node_grows_to_six_and_shrinks_to_three(tmp_path):
    with contextlib.closing(Cluster(tmp_path, more=SMALL_SEGMENTS)) as cluster:
        cluster.joins_leaders = False
        first = cluster.add()
        first.is_clustered = False
        first.start()
        wait_until(first.is_ready, "the single node is ready")
        with kafka.RawClient(first.address("kafka")) as wire:
            kafka.create_topic(wire, "old", PARTITIONS)
        values = [bytes([number]) * 50_000 for number in range(20)]
        producer = confluent_kafka.Producer(settings(cluster))
        for value in values:
            produce(producer, "old", PARTITIONS, value)
        first.stop()
        first.is_clustered = True
        first.start()
        cluster.initialize(first)
        cluster.settle()

        with Workload(cluster, clients, pace=0.25) as workload:
            for _ in range(2):
                cluster.add().start()
            cluster.settle()
            for _ in range(3):
                cluster.add(("broker", "engine")).start()
            cluster.settle()
            for _ in range(5):
                first.operate("/shards?confirm=true")

            def moving_node():
                return next((node for node in cluster.nodes if "moving a partition" in node.log()), None)

            home = wait_until(moving_node, "a move has begun", 120)
            home.kill()
            killed = time.monotonic() - workload.history.began
            home.start()
            cluster.settle()

            def is_spread():
                nodes = {shard["id"]: shard["planned"] for shard in cluster.shards()}
                with contextlib.suppress(AssertionError):
                    held = Counter(name for shard in shards_of(first, "old") for name in nodes[shard])
                    return len(held) == 6 and max(held.values()) <= 0.6 * PARTITIONS

            wait_until(is_spread, "no node has more than 60% of the old topic", 180, interval=0.5)
            # The balancer has no reason to move these small streams.
            for stream in ("log", "orders", "ledger", "inbox.left"):
                assert reassign(first, stream, brokers_of(first, 6)) == 0
            for node in cluster.nodes[3:]:
                remove(first, f"/nodes/{node.name}")
                node.stop()
            for shard in cluster.shards()[:2:-1]:
                remove(first, f"/shards/{shard['id']}")
            assert set(shards_of(first, "old")) == {1, 2, 3}

        assert read_all(cluster, "old", PARTITIONS) == [values] * PARTITIONS
        producer = confluent_kafka.Producer(settings(cluster))
        assert produce(producer, "old", PARTITIONS, b"next") == [len(values)] * PARTITIONS
        pauses = longest_pauses(workload.history, killed)
        print(workload.summary, pauses)
        assert max(pauses.values()) <= PAUSE_LIMIT, pauses
