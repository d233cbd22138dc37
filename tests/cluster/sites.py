"""A primary site and its standby, with a delay between them."""

import json
import time
from datetime import datetime

from harness.cluster import SETTLE_TIMEOUT, Cluster, Node
from harness.links import Proxy
from harness.server import HOST, run_cli
from harness.waiting import wait_until


def standby_command(node, *arguments):
    return run_cli("standby", *arguments, "--config", node.config, timeout=150)


class Sites:
    """To a `Workload` the sites look like one cluster, so its clients know the addresses of both."""

    def __init__(self, directory, sizes=(1, 1), delay=0.05, **options):
        self.directory, self.proxies = directory, []
        self.primary, self.standby = (Cluster(directory, **options) for _ in sizes)
        for site, prefix, size in zip((self.primary, self.standby), "ab", sizes):
            names = [f"{prefix}{number + 1}" for number in range(size)]
            site.nodes = [Node(directory / name, name, HOST, **site.options) for name in names]
            site.joins_leaders = False
        self.nodes = self.primary.nodes + self.standby.nodes
        for site, other in ((self.primary, self.standby), (self.standby, self.primary)):
            proxies = [Proxy(node.ports["cluster"], delay=delay) for node in other.nodes]
            self.proxies += proxies
            for node in site.nodes:
                node.peers = [peer.cluster_address for peer in site.nodes]
                node.settings["other_site"] = [f"{HOST}:{proxy.port}" for proxy in proxies]

    def running(self):
        return self.primary.running()

    def start(self):
        for node in self.nodes:
            # This also writes the configuration, which `standby init` needs.
            node.start()
        self.primary.initialize(self.primary.nodes[0])
        self.primary.settle()
        self.start_standby()
        return self

    def start_standby(self):
        for node in self.standby.nodes:
            if node.is_running():
                assert node.stop() == 0
            done = standby_command(node, "init")
            assert done.returncode == 0, done.stderr
            node.start()
        self.await_copy()

    def status(self):
        return json.loads(standby_command(self.standby.nodes[-1], "status", "-o", "json").stdout or "{}")

    def await_copy(self):
        """Waits until the standby has every write that was acknowledged before this call."""
        began = time.time()

        def has_new_point():
            status = self.status()
            is_following = status.get("state") == "following"
            return is_following and datetime.fromisoformat(status["complete_until"]).timestamp() > began

        wait_until(has_new_point, "the standby follows", SETTLE_TIMEOUT, interval=0.7)

    def connect(self, is_open):
        for proxy in self.proxies:
            proxy.is_open = is_open
            proxy.cut((0, 1))

    def promote(self, *arguments):
        """Promotes the standby, exchanges the roles of the sites, and returns the output of the command."""
        done = standby_command(self.standby.nodes[-1], "promote", *arguments)
        assert done.returncode == 0, done.stderr
        self.primary, self.standby = self.standby, self.primary
        self.primary.settle()
        return done.stdout

    def close(self):
        for proxy in self.proxies:
            proxy.close()
        try:
            self.primary.close()
        finally:
            self.standby.close()
