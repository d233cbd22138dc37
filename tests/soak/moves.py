"""Moves the partitions that the other clients use between the data shards."""

from activity import Activity
from harness.cluster import HOME, SETTLE_TIMEOUT
from harness.waiting import wait_until
from test_moves import brokers_of, reassign, shards_of

STREAMS = ("log", "ledger", "inbox.audit", "orders", "KV_state", "kafka-group", "work")


class Moves(Activity):
    """Each stream visits all shards but the home within five minutes, so the trends of the nodes stay comparable."""

    rate = 0.1

    def use(self, node):
        for number in self.steps():
            self.move(node, STREAMS[number % len(STREAMS)])

    def move(self, node, stream):
        source = shards_of(node, stream)[0]
        target = source + 1 if source < self.cluster.data_shards else HOME + 1
        error = reassign(node, stream, brokers_of(node, target))
        assert error == 0, f"the move of {stream} to shard {target} has failed with the Kafka error {error}"
        wait_until(lambda: shards_of(node, stream)[0] != source, f"{stream} has moved", SETTLE_TIMEOUT, interval=0.2)
