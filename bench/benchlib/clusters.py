"""Starts clusters of three servers on loopback ports, and measures loads on them."""

import functools
import json
import os
import time
import urllib.request

from . import loads, servers
from .environment import log_progress

SECRET = "a secret for the cluster benchmark"


def retry(action, what, seconds=90):
    """Returns the first true result of an action that fails while a cluster has no leader."""
    end, failure = time.monotonic() + seconds, None
    while time.monotonic() < end:
        try:
            if result := action():
                return result
        except (OSError, LookupError, ValueError, loads.LoadError) as error:
            failure = error
        time.sleep(0.02)
    raise loads.LoadError(f"timed out waiting until {what}: {failure}")


class Group:
    """Three servers. To a load generator they look like one server at `port`."""

    wait_until_idle = servers.Server.wait_until_idle

    def __init__(self, scratch):
        self.scratch, self.nodes, self.port = scratch, {}, None

    def cpu_seconds(self):
        return sum(node.cpu_seconds() for node in self.nodes.values())

    def stop(self):
        for node in self.nodes.values():
            node.process.kill()
            node.process.wait()


class Launched(servers.Server):
    """A server that is not awaited, because it may listen only when its peers are up."""

    def start(self):
        self.launch()
        self.pid = self.process.pid


class Robust(Group):
    def start(self, protocol, binary):
        peers, self.admin = [f"127.0.0.1:{port}" for port in servers.free_ports(3)], {}
        for number, peer in enumerate(peers, 1):
            name, ports = f"n{number}", dict(zip(("http", "mqtt", "kafka", "nats", "amqp"), servers.free_ports(5)))
            lines = [f'data_dir = "{self.scratch / name}"', "[node]", f'name = "{name}"', 'log_level = "warn"']
            lines += ["[cluster]", f'listen = "{peer}"', f"peers = {json.dumps(peers)}", f'secret = "{SECRET}"']
            lines += [f'[{section}]\nlisten = ["127.0.0.1:{port}"]' for section, port in ports.items()]
            config = self.scratch / f"{name}.toml"
            config.write_text("\n".join(lines) + "\n")
            self.nodes[name] = Launched(name, [binary, "start", "--config", config], ports[protocol], self.scratch)
            self.admin[name] = ports["http"]
            retry(functools.partial(self.call, name), f"{name} has started")
        self.call("n1", "/init", b"{}")
        retry(self.leader, "three replicas are in sync")

    def call(self, name, path="", body=None):
        headers = {"Cluster-Secret": SECRET, "Content-Type": "application/json"}
        request = urllib.request.Request(f"http://127.0.0.1:{self.admin[name]}/api/v1/cluster{path}", body, headers)
        with urllib.request.urlopen(request, timeout=20) as response:
            return json.loads(response.read() or "null")

    def leader(self):
        """Returns the leader of the only data shard, once it has all its replicas."""
        view = self.call("n1")
        replicas = [replica for shard in view["shards"] if shard["active"] for replica in shard["replicas"]]
        is_whole = sum(replica["voter"] and replica["in_sync"] for replica in replicas) == 3
        return is_whole and self.nodes.get(view["shards"][0]["leader"])


def measure_rounds(group, load, counts, options):
    warm_up, count = (max(round(each * options.scale), 500) for each in counts)
    load.run(group, warm_up)
    group.wait_until_idle()
    load.counts[group], rounds = count, []
    for _ in range(options.rounds):
        os.sync()
        rounds.append(load.measure(group, options))
        log_progress(f"  {rounds[-1]['rate']:,.0f}/s, {rounds[-1]['per_cpu']:,.0f} per CPU second")
    return rounds
