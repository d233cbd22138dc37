"""Runs several robust-server processes as a cluster."""

import contextlib
import itertools
import json
import os
import shutil
import signal
import socket
import sys
from pathlib import Path

from .api import Api
from .auth_proxy import AuthProxy
from .config import PROTOCOLS, ROCKETMQ, WORKERS
from .server import HOST, Server, hold_port
from .waiting import wait_until
from .zones import HAS_ZONES

SECRET = "a secret for tests, with more than 32 characters"
ALL_ROLES = ("broker", "meta", "engine")
# In seconds. Tests of the failover time have their own limit.
SETTLE_TIMEOUT = 40
# The shard of the default tenant.
HOME = 1
# For nodes with several replicas, each of which would otherwise prepare several segments of 64 MiB.
SMALL_SEGMENTS = '\n[storage]\nsegment_bytes = "4MiB"\n'


class Node(Server):
    """One process of a cluster. It keeps its ports for its whole life, and does not start by itself."""

    def __init__(self, directory, name, host, roles=ALL_ROLES, namespace=None, settings=None, **options):
        self.name, self.host, self.roles, self.namespace = name, host, roles, namespace
        self.peers, self.secret, self.is_clustered, self.settings = [], SECRET, True, settings or {}
        sections = dict(options.pop("sections", None) or {})
        sections["node"] = [f'name = "{name}"', *sections.get("node", [])]
        directory.mkdir()
        super().__init__(directory, sections=sections, **options)
        names = ["cluster", "http", *PROTOCOLS]
        names += [f"{name} tls" for name in names[1:] if self.tls]
        names += ROCKETMQ
        self.holders = [] if namespace else [hold_port(host=host) for _ in names]
        ports = [holder.getsockname()[1] for holder in self.holders] or itertools.count(7400)
        self.ports = dict(zip(names, ports))
        self.cluster_address = f"{host}:{self.ports['cluster']}"

    def __repr__(self):
        return self.name

    def start(self, env=None):
        """Starts the process without waiting for it. The call from the base class, before ports exist, is ignored."""
        if not self.ports:
            return
        settings = {"listen": self.cluster_address, "peers": self.peers, "roles": self.roles, "secret": self.secret}
        section = "".join(f"{key} = {json.dumps(value)}\n" for key, value in (settings | self.settings).items())
        if self.settings.get("data_shards", 1) != 1 and "[storage]" not in self.more:
            section += SMALL_SEGMENTS
        more = f"\n[cluster]\n{section}\n{self.more}" if self.is_clustered else self.more
        self.launch(more, env, ["nsenter", f"--net={self.namespace}"] if self.namespace else [])

    def _hold_ports(self):
        """The ports are held for the whole life of the node."""

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def pause(self):
        self.process.send_signal(signal.SIGSTOP)
        # The other threads go on until one has been scheduled to take the signal.
        if self.process.poll() is None:
            os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self):
        self.process.send_signal(signal.SIGCONT)

    def wipe(self):
        shutil.rmtree(self.data)

    def request(self, method, path, body=None):
        """Calls a cluster route of the admin API with the cluster secret."""
        return Api(self).request(method, f"cluster{path}", body, {"Cluster-Secret": self.secret})

    def operate(self, path, body=None, method="POST"):
        status, response = self.request(method, path, (body or {}) if method == "POST" else None)
        assert status == 204, f"{method} cluster{path} on {self.name}: {status} {response}"

    def status(self):
        """Returns the node's view of the cluster, or None if it does not answer."""
        assert self.is_running(), f"{self.name} has exited with {self.process.returncode}\n{self.log()[-4000:]}"
        with contextlib.suppress(OSError):
            status, view = self.request("GET", "")
            return view if status == 200 else None
        return None

    def metric(self, name):
        """Returns the sum of all series of a metric, or the series that `name` gives with its labels."""
        status, page = self.http("/metrics", {"Cluster-Secret": self.secret})
        assert status == 200, page
        lines = [line for line in page.splitlines() if line.startswith((f"{name} ", f"{name}{{"))]
        assert lines, f"{self.name} has no metric {name}"
        return sum(float(line.rsplit(" ", 1)[1]) for line in lines)

    def close(self):
        if self.process is not None:
            super().close()
        for holder in self.holders:
            holder.close()


class Cluster:
    """Nodes named n1, n2 and so on. Node N listens on 127.0.0.N, or in its own namespace of `network`."""

    def __init__(self, directory, network=None, host=None, data_shards=1, **options):
        # The nodes of one cluster share their settings, and tests change them.
        options["settings"] = dict(options.get("settings", {}))
        if data_shards > 1:
            options["settings"]["data_shards"] = data_shards
        # Only Linux has further loopback addresses by default.
        if sys.platform != "linux":
            host = host or HOST
        self.directory, self.network, self.shared_host, self.options = Path(directory), network, host, options
        self.nodes, self.data_shards = [], data_shards
        # Whether `settle` moves the leader of shard 0 to that of the home, so that one fault hits both.
        self.joins_leaders = True

    def add(self, roles=ALL_ROLES):
        """Creates a node without starting it. It becomes a peer of all nodes from their next start."""
        number = len(self.nodes) + 1
        host, namespace = self.network.add_host(number) if self.network else (f"127.0.0.{number}", None)
        name = f"n{number}"
        node = Node(self.directory / name, name, self.shared_host or host, roles, namespace, **self.options)
        self.nodes.append(node)
        for each in self.nodes:
            each.peers = [peer.cluster_address for peer in self.nodes if "meta" in peer.roles]
        return node

    def found(self, count=3, zones=()):
        """Starts new nodes, each in its one of `zones`, initializes the first, and waits until all are in sync."""
        added = [self.add() for _ in range(count)]
        for node, zone in zip(added, zones):
            node.settings = node.settings | {"zone": zone}
        for node in added:
            node.start()
        for node in self.nodes:
            wait_until(node.status, f"{node} serves its status", SETTLE_TIMEOUT, interval=0.05)
        self.initialize(self.nodes[0])
        self.settle()
        return self

    @staticmethod
    def initialize(node):
        wait_until(node.status, f"{node} serves its status", SETTLE_TIMEOUT)
        node.operate("/init")

    def running(self):
        return [node for node in self.nodes if node.process and node.process.returncode is None]

    def others(self, *nodes):
        return [node for node in self.running() if node not in nodes]

    def settle(self, nodes=None):
        """Waits until the nodes agree on a leader among them, and are in sync and ready. Returns the leader."""
        nodes, views = nodes or self.running(), []

        def leader():
            views[:] = [node.status() for node in nodes]
            names = {view and view["leader"] for view in views}
            found = next((node for node in nodes if names == {node.name}), None)
            if found is None:
                return None
            members = {member["name"]: member for member in views[nodes.index(found)]["nodes"]}
            if not all(has_shards(view, self.data_shards, nodes) for view in views):
                return None
            is_settled = all(is_complete(node, members.get(node.name)) and node.is_ready() for node in nodes)
            if not is_settled or not has_voters(members, nodes):
                return None
            homes = {view["shards"][0]["leader"] for view in views}
            can_lead = all(members[name]["replica"] == "voter" and not members[name]["draining"] for name in homes)
            if not self.joins_leaders or not can_lead or homes == {found.name}:
                return found
            if len(homes) == 1:
                found.request("POST", "/transfer-leader", {"node": homes.pop()})
            return None

        try:
            return wait_until(leader, f"{nodes} have a leader and are in sync", SETTLE_TIMEOUT, interval=0.1)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{views}\n{self.log()}") from None

    def balance(self):
        """Waits until the balancer has no reason to move the leader of a data shard. Returns the leader of shard 0."""

        def is_balanced():
            leaders = [shard["leader"] for shard in self.shards()]
            counts = [leaders.count(node.name) for node in self.running() if "engine" in node.roles]
            return sum(counts) >= self.data_shards and max(counts) - min(counts) <= 1

        if self.data_shards > 1:
            self.settle()
            wait_until(is_balanced, "the nodes lead the data shards evenly", SETTLE_TIMEOUT, interval=0.1)
        return self.settle()

    def shards(self):
        """Returns the data shards as the leader of shard 0 sees them, or else as some running node does."""
        views = [view for view in (node.status() for node in self.running()) if view]
        return max(views, key=lambda view: (view["leader"] == view["node"], view["epoch"]))["shards"]

    def shard_leader(self, shard):
        """Waits until a running node leads a data shard, and returns it."""

        def leader():
            name = next(one["leader"] for one in self.shards() if one["id"] == shard)
            return next((node for node in self.running() if node.name == name), None)

        return wait_until(leader, f"shard {shard} has a leader", SETTLE_TIMEOUT, interval=0.1)

    def hand_over(self, to=None):
        """Moves the leaders of the home and of shard 0 to a node, or to any follower."""
        leader = self.settle()
        to = to or self.others(leader)[0]
        leader.operate("/transfer-leader", {"node": to.name, "shard": HOME})
        wait_until(lambda: self.shard_leader(HOME) is to, f"{to} leads", SETTLE_TIMEOUT, interval=0.05)
        self.settle()

    def fail_over(self):
        """Kills the leader, and returns it and its successor."""
        old = self.settle()
        old.kill()
        return old, self.settle()

    def log(self):
        return "\n".join(f"--- {node.name} ---\n{node.log()[-1900:]}" for node in self.nodes)

    def close(self):
        panicked = [node for node in self.nodes if "panicked" in node.log()]
        for node in self.nodes:
            node.close()
        assert not panicked, f"{panicked} panicked; the logs are in {self.directory}"


def has_shards(view, count, nodes):
    """Returns whether each data shard has a leader among the nodes, and their replicas are in place and in sync."""
    names = {node.name for node in nodes}
    engines = sum("engine" in node.roles for node in nodes)

    def is_settled(shard):
        replicas = shard["replicas"]
        is_in_sync = all(replica["in_sync"] for replica in replicas if replica["node"] in names)
        is_in_place = shard["active"] and not shard["moving"] and len(replicas) >= min(engines, 3)
        return is_in_place and is_in_sync and shard["leader"] in names

    shards = view.get("shards", [])
    return len(shards) >= count and all(map(is_settled, shards))


def has_voters(members, nodes):
    """Returns whether all nodes with the meta role vote, or shard 0 has as many voters as it gets by default."""
    voters = {name for name, member in members.items() if member["replica"] == "voter"}
    candidates = {node.name for node in nodes if "meta" in node.roles}
    return candidates <= voters or len(voters) == (5 if len(candidates | voters) >= 5 else 3)


def is_complete(node, member):
    """Returns whether the leader sees a node in the state that its roles imply."""
    if member is None or not member["online"]:
        return False
    return member["in_sync"] or node.roles == ("broker",)


class BalancedCluster:
    """Three nodes in the place of one `Server`. Consecutive connections go to different nodes.

    The admin API is that of a follower. Metrics, the process and the data directory are those of the leader.
    """

    def __init__(self, directory, workers=WORKERS, **options):
        # These tests run in parallel and expect no failover of their own, so a busy machine must not cause one.
        settings = {"heartbeat_interval": "400ms", "election_timeout": "2s"}
        options.setdefault("data_shards", int(os.environ.get("INTEROP_DATA_SHARDS") or 1))
        self.cluster = Cluster(directory, host=HOST, workers=workers, settings=settings, **options)
        self.proxies = {}
        try:
            self.leader = self.cluster.found(zones="abc" if HAS_ZONES else ()).balance()
        except BaseException:
            self.close()
            raise
        self.turns = {name: itertools.cycle(self.cluster.nodes) for name in (*PROTOCOLS, *ROCKETMQ)}
        # Kafka clients connect to the brokers in the metadata, so a proxy would have no effect.
        for name in ("mqtt", "nats", "amqp"):
            self.proxies[name] = AuthProxy(open_upstream=lambda _, name=name: socket.create_connection(self.next(name)))

    def __getattr__(self, name):
        if name == "leader":
            raise AttributeError(name)
        return getattr(self.leader, name)

    @property
    def ports(self):
        return next(node for node in self.cluster.nodes if node is not self.leader).ports

    def cpu_seconds(self):
        return sum(node.cpu_seconds() for node in self.cluster.nodes)

    def next(self, protocol):
        return next(self.turns[protocol]).address(protocol)

    def address(self, protocol):
        if protocol in self.proxies:
            return self.proxies[protocol].address
        return self.next(protocol) if protocol in self.turns else (HOST, self.ports[protocol])

    def start(self, env=None):
        for node in self.cluster.nodes:
            if not node.is_running():
                # A test changes the configuration by setting these attributes.
                vars(node).update({key: value for key, value in vars(self).items() if key == "more"})
                node.start(env)
        self.leader = self.cluster.balance()

    def kill(self):
        for node in self.cluster.nodes:
            node.kill()

    def kill_and_restart(self):
        """Kills only the leader, so that another node takes over."""
        if "more" in vars(self):
            self.kill()
        else:
            self.cluster.fail_over()
        self.start()

    def stop(self):
        return max(abs(node.stop()) for node in [*self.cluster.others(self.leader), self.leader])

    def log(self):
        return "".join(node.log() for node in self.cluster.nodes)

    def close(self):
        while self.proxies:
            self.proxies.popitem()[1].close()
        self.cluster.close()
