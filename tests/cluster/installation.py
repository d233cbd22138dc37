"""A single server or three nodes, for the tests of remedies that apply to both."""

import contextlib
import re
import shutil
import struct
import subprocess
import time

import pytest

from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.s3 import to_toml
from harness.server import preloaded
from harness.tasks import ADMIN, administrator
from harness.waiting import let_time_pass, wait_until

# A busy machine must not cause a failover, which would end some alarms.
PATIENT = {"heartbeat_interval": "50ms", "election_timeout": "3s"}
# For this time after a leader change, an alarm whose cause ends stays listed as unconfirmed.
LEADER_CHANGE_SECONDS = 10
SMALL_SEGMENTS = {"storage.segment_bytes": "1MiB"}


class Installation(contextlib.ExitStack):
    """One server without a cluster, or a cluster of `size` nodes. It has the user `ADMIN`."""

    def __init__(self, directory, size):
        super().__init__()
        self.directory, self.size, self.is_cluster = directory, size, size > 1
        self.environment = {}

    def start(self, settings=None, more="", disk=None, **options):
        """Starts the nodes, each on a tmpfs of the size `disk` if there is one. Returns the leader.

        `more` is appended to the configuration, with the address of each node in place of `{host}`.
        """
        more = to_toml(SMALL_SEGMENTS | (settings or {})) + more
        self.cluster = Cluster(self.directory, workers=2, more=more, settings=PATIENT, **options)
        self.nodes = [self.cluster.add() for _ in range(self.size)]
        for node in self.nodes if disk else []:
            self._mount(node, disk)
        self.callback(self.cluster.close)
        self.callback(lambda: print(self.cluster.log()))

        for node in self.nodes:
            node.is_clustered = self.is_cluster
            node.more = more.replace("{host}", node.host)
            node.start(self.environment)
        if self.is_cluster:
            self.cluster.initialize(self.nodes[0])
        leader = self.settle()
        self.elected_at = time.monotonic()

        # The commands of a test go to a follower, which has to pass them on.
        self.front = (self.cluster.others(leader) or [leader])[0]
        assert Api(leader).request("POST", "setup", ADMIN, {"Cluster-Secret": leader.secret})[0] == 201
        self.api, self.ctl = Api(self.front, **ADMIN), administrator(self.directory, self.front)
        return leader

    def _mount(self, node, size):
        node.data.mkdir()
        command = ["mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "tmpfs", node.data]
        if subprocess.run(command, capture_output=True, check=False).returncode:
            pytest.skip("no permission to mount a tmpfs")
        self.callback(subprocess.run, ["umount", "-l", node.data], check=True)

    def preload(self, library, **variables):
        """Loads a library of the harness into the nodes from their next start."""
        self.environment = preloaded(library, self.directory) | {name: str(value) for name, value in variables.items()}

    def control_clocks(self):
        """Lets `move_clocks` change the clocks of the nodes from their next start."""
        self.steps = self.directory / "clock-steps"
        self.steps.write_bytes(bytes(16))
        self.preload("stepped_clocks", STEPPED_CLOCKS_FILE=self.steps)

    def move_clocks(self, monotonic=0, system=0):
        with self.steps.open("r+b") as file:
            old_monotonic, old_system = struct.unpack("qq", file.read())
            file.seek(0)
            file.write(struct.pack("qq", old_monotonic + monotonic, old_system + system))

    def skip_minutes(self, minutes):
        """Moves both clocks, as if all nodes had been paused for that time."""
        self.move_clocks(60 * minutes, 60 * minutes)

    def speed_up(self, minutes, load=lambda: None):
        """Skips time in steps that are too short to cause a failover, and calls `load` after each ten seconds."""
        for _ in range(6 * minutes):
            for _ in range(10):
                self.move_clocks(1, 1)
                let_time_pass(0.1, "the nodes exchange heartbeats")
            load()

    def running(self):
        return self.cluster.running()

    def metric(self, node, name):
        """Returns the value of a metric without labels."""
        page = node.http("/metrics", self.api.headers)[1]
        return float(re.search(rf"^{name} (\S+)$", page, re.MULTILINE)[1])

    def settle(self):
        """Waits until all running nodes are ready, and returns the leader."""
        if self.is_cluster:
            return self.cluster.settle()
        wait_until(self.nodes[0].is_ready, "the server is ready", SETTLE_TIMEOUT, interval=0.05)
        return self.nodes[0]

    def let_first_election_age(self):
        """Waits until a repair clears an alarm at once."""
        if self.is_cluster:
            remaining = self.elected_at + LEADER_CHANGE_SECONDS + 1 - time.monotonic()
            let_time_pass(max(remaining, 0), "the nodes trust their samples again")

    def restart(self, *nodes):
        """Restarts some nodes, or else all, one at a time. Returns the leader."""
        for node in nodes or self.nodes:
            node.stop(SETTLE_TIMEOUT)
            node.start(self.environment)
            leader = self.settle()
        return leader

    def leave_free(self, size, *nodes):
        """Shrinks or enlarges the tmpfs of some nodes, or else of all, so that `size` bytes are free."""

        def is_resized(node):
            option = f"remount,size={shutil.disk_usage(node.data).used + size}"
            return subprocess.run(["mount", "-o", option, node.data], check=False).returncode == 0

        for node in nodes or self.nodes:
            # The kernel refuses the size if the node has just taken more space.
            wait_until(lambda node=node: is_resized(node), f"the disk of {node} is resized", interval=0.1)
