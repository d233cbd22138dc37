"""The cluster of `cluster/zones.py` and `cluster/bucket.py`, and the counts of its traffic between zones."""

import collections
import contextlib
import dataclasses
import os
import re

from harness import kafka
from harness.cluster import SECRET, SETTLE_TIMEOUT, Cluster
from harness.s3 import to_toml
from harness.server import preloaded
from harness.waiting import wait_until

from .environment import run
from .servers import ProcessUsage

# The nodes and the clients share one machine, whose load must not cause elections.
TIMEOUTS = {"election_timeout": "2s"}


class Process(ProcessUsage):
    def __init__(self, pid):
        self.pid = pid


@dataclasses.dataclass
class Traffic:
    """What all nodes have counted. The sizes are in bytes."""

    # The bytes that the nodes have sent to other zones, by their own count and by purpose.
    purposes: collections.Counter
    # The same bytes by the kernel's count.
    socket_bytes: int
    # The bytes to and from Kafka clients, by the zone of the node.
    kafka_bytes: collections.Counter
    # The requests to the object store, by their kind.
    requests: collections.Counter

    def __sub__(self, earlier):
        return Traffic(*(getattr(self, one.name) - getattr(earlier, one.name) for one in dataclasses.fields(self)))

    def crossed_bytes(self, client_zone):
        """Returns the bytes between zones, including those of Kafka clients that are all in one zone."""
        of_clients = self.kafka_bytes.total() - self.kafka_bytes[client_zone]
        return self.purposes.total() + of_clients


def samples(page, name, label):
    """Returns the sums of a metric by the values of one label."""
    sums = collections.Counter()
    for value, count in re.findall(rf'^robust_{name}{{.*?{label}="(\w+)".*?}} (\S+)$', page, re.MULTILINE):
        sums[value] += float(count)
    return sums


def sockets():
    """Yields the local and the remote address of each open TCP connection, with its process and its byte counts."""
    for line in run("ss", "-tinpHO", "state", "established", capture_output=True, text=True).stdout.splitlines():
        found = re.findall(r"(pid|bytes_acked|bytes_received)[=:](\d+)", line)
        yield *line.split()[2:4], collections.Counter({name: int(count) for name, count in found})


def zone_of(node):
    return node.settings["zone"]


class ZonedCluster:
    """Three nodes with one data shard. `zones` has a letter for the zone of each node."""

    def __init__(self, stack, directory, binary, zones="abc", settings=None):
        os.environ["ROBUST_SERVER_BIN"] = str(binary)
        self.cluster = Cluster(directory, workers=2, settings=TIMEOUTS, more=to_toml(settings or {}))
        stack.callback(self.cluster.close)

        slow_syncs = preloaded("slow_syncs", directory)
        self.nodes = [self.cluster.add() for _ in zones]
        for node, zone in zip(self.nodes, zones):
            node.settings = node.settings | {"zone": zone}
            # The MQTT clients of `pipelined` log in as this user.
            node.user = None
            flag = node.directory / "slow"
            node.start(slow_syncs | {"SLOW_SYNCS_DIR": str(node.data), "SLOW_SYNCS_FLAG": str(flag)})
        for node in self.nodes:
            wait_until(node.status, f"{node} serves its status", SETTLE_TIMEOUT)
        self.cluster.initialize(self.nodes[0])

        self.leader = self.cluster.settle()
        self.followers = self.cluster.others(self.leader)

    @staticmethod
    @contextlib.contextmanager
    def slow_disk(node):
        """Makes each sync of a node take almost a second, so that its replica falls behind."""
        flag = node.directory / "slow"
        flag.touch()
        try:
            yield
        finally:
            flag.unlink()

    def cpu_seconds(self):
        return sum(Process(node.process.pid).cpu_seconds() for node in self.nodes)

    def socket_bytes(self):
        """Returns the bytes that the open connections between the nodes have sent, without retransmissions."""
        addresses = {node.cluster_address for node in self.nodes}

        # A node also connects to itself, so each connection is traced to the processes at both of its ends.
        ends = {}
        for local, remote, counts in sockets():
            if addresses & {local, remote}:
                ends[local, remote] = counts["pid"], counts["bytes_acked"]
        return sum(
            sent
            for (local, remote), (pid, sent) in ends.items()
            if (remote, local) in ends and ends[remote, local][0] != pid
        )

    def traffic(self):
        traffic = Traffic(collections.Counter(), self.socket_bytes(), collections.Counter(), collections.Counter())
        for node in self.nodes:
            status, page = node.http("/metrics", {"Cluster-Secret": SECRET})
            assert status == 200, page
            traffic.purposes += samples(page, "cluster_cross_zone_bytes_total", "purpose")
            traffic.requests += samples(page, "object_store_requests_total", "operation")
            for direction in ("sent", "received"):
                traffic.kafka_bytes[zone_of(node)] += samples(page, f"{direction}_bytes_total", "protocol")["kafka"]
        return traffic

    def crossings(self, client_zones):
        """Returns the bytes between zones by purpose. `client_zones` has the zone of each Kafka client's process id."""
        node_zones = {kafka.bootstrap(node): zone_of(node) for node in self.nodes}
        crossed = self.traffic().purposes
        for _, remote, counts in sockets():
            zone = client_zones.get(counts["pid"])
            if zone and zone != node_zones.get(remote):
                crossed["clients"] += counts["bytes_acked"] + counts["bytes_received"]
        return crossed

    def traffic_of(self, load):
        """Runs a function, and returns the traffic meanwhile."""
        before = self.traffic()
        load()
        assert self.cluster.settle() is self.leader, "the leader has changed during the load"
        return self.traffic() - before
