#!/usr/bin/env python3
"""Measures how the work of a local cluster is divided among its shards and roles, in about ten minutes.

`spread` runs Kafka's producer against three nodes with all roles and a topic of 12 partitions, first with a single shard and
then with three data shards. It reports the CPU time per message and each leader's share of the records.

`roles` runs three `meta` nodes, three `engine` nodes and one `broker` node with one, three and six data shards. It reports the
CPU time per message, per connect and per failover, and the memory per device and per partition, of each role. The CPU
times exclude the load of an idle node, which has its own row.

`direct` runs three storage nodes, one broker for publishers and one for subscribers, without and with direct routes. It reports the
CPU time per live message of the home's leader, of both brokers together and of all five servers.
"""

import argparse
import collections
import contextlib
import functools
import json
import os
import pathlib
import re
import signal
import socket
import statistics
import sys
import tempfile
import time
import urllib.request

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))
from benchlib import loads, servers
from benchlib.clusters import SECRET, Group, Launched, retry
from benchlib.environment import ROOT, build, log_progress, machine, raise_descriptor_limit, run
from benchlib.figures import verdict

PROTOCOLS = "http", "mqtt", "kafka", "nats", "amqp"
COMBINED = {f"n{number}": ["broker", "meta", "engine"] for number in (1, 2, 3)}
SEPARATE = {f"{role}{number}": [role] for role in ("meta", "engine") for number in (1, 2, 3)} | {"broker1": ["broker"]}
PARTITIONS = 12
# The number of devices that connect at a time, and the CONNACK and SUBACK that each expects.
CONNECTING, DEVICE_REPLIES = 500, b"\x20\2\0\0\x90\3\0\1\1"
# The title, the protocol, the arguments of robust-bench and the number of messages.
MESSAGE_LOADS = [
    ("Kafka produce, 1 KiB", "kafka", "publish --publishers 12 --size 1024", 200_000),
    ("Kafka produce and fetch, 1 KiB", "kafka", "pairs --publishers 12 --size 1024", 200_000),
    ("MQTT QoS 0, one receiver", "mqtt", "pairs --publishers 50", 1_000_000),
    ("MQTT QoS 0, 1 KiB, one receiver", "mqtt", "pairs --publishers 50 --size 1024 --window 200", 300_000),
    ("NATS, one receiver", "nats", "pairs --publishers 50", 1_000_000),
    ("MQTT QoS 1, one receiver", "mqtt", "pairs --publishers 50 --qos 1 --window 20", 200_000),
]
SPREAD_LOAD = "MQTT QoS 1 into a spread stream", "mqtt", "publish --publishers 50 --qos 1 --window 20", 200_000


class Cluster(Group):
    """Nodes with the given roles. The first one founds the cluster, unless it is the only one."""

    def start(self, binary, layout, data_shards, settings=()):
        self.layout, self.ports = layout, {}
        addresses = [f"127.0.0.1:{port}" for port in servers.free_ports(len(layout))]
        status = "cluster" if len(layout) > 1 else "streams"
        for (name, roles), address in zip(layout.items(), addresses):
            ports = self.ports[name] = dict(zip(PROTOCOLS, servers.free_ports(len(PROTOCOLS))))
            lines = [f'data_dir = "{self.scratch / name}"', "[node]", f'name = "{name}"', 'log_level = "warn"']
            if len(layout) > 1:
                lines += ["[cluster]", f'listen = "{address}"', f"peers = {json.dumps(addresses[:3])}", *settings]
                lines += [f'secret = "{SECRET}"', f"roles = {json.dumps(roles)}", f"data_shards = {data_shards}"]
            lines += [f'[{section}]\nlisten = ["127.0.0.1:{port}"]' for section, port in ports.items()]
            config = self.scratch / f"{name}.toml"
            config.write_text("\n".join(lines) + "\n")
            self.nodes[name] = Launched(name, [binary, "start", "--config", config], ports["kafka"], self.scratch)
            retry(functools.partial(self.call, "GET", status, node=name), f"{name} has started")
        self.port = self.ports[next(reversed(layout))]["kafka"]
        if len(layout) > 1:
            self.call("POST", "cluster/init", {})
            retry(functools.partial(self.is_balanced, data_shards), "all shards are replicated and balanced")
        self.measure_idle_load()

    def call(self, method, path, body=None, node=None):
        url = f"http://127.0.0.1:{self.ports[node or next(iter(self.layout))]['http']}/api/v1/{path}"
        headers = {"Content-Type": "application/json"} | ({"Cluster-Secret": SECRET} if "cluster" in path else {})
        data = None if body is None else json.dumps(body).encode()
        with urllib.request.urlopen(urllib.request.Request(url, data, headers, method=method), timeout=30) as response:
            return json.loads(response.read() or "null")

    def leaders(self):
        """Returns the name of the leader of each shard."""
        view = self.call("GET", "cluster", node=next(reversed(self.layout)))
        return {0: view["leader"]} | {shard["id"]: shard["leader"] for shard in view["shards"]}

    def metric(self, node, name):
        with urllib.request.urlopen(f"http://127.0.0.1:{self.ports[node]['http']}/metrics", timeout=30) as response:
            return float(re.search(rf"^{name} (\S+)", response.read().decode(), re.MULTILINE)[1])

    def is_balanced(self, data_shards):
        view = self.call("GET", "cluster")
        shards = [shard for shard in view["shards"] if shard["id"] and shard["leader"]]
        led = collections.Counter(shard["leader"] for shard in shards)
        engines = sum("engine" in roles for roles in self.layout.values())
        return (
            len(shards) == data_shards
            and not any(shard["moving"] or len(shard["replicas"]) > 3 for shard in shards)
            and all(sum(replica["voter"] for replica in shard["replicas"]) == 3 for shard in view["shards"])
            and all(count <= -(-data_shards // engines) for count in led.values())
        )

    def sample(self, measure):
        return {name: measure(node) for name, node in self.nodes.items()}

    def measure_idle_load(self, seconds=2):
        """Records the share of a core that each node needs for its heartbeats."""
        self.wait_until_idle()
        before, began = self.sample(Launched.cpu_seconds), time.monotonic()
        time.sleep(seconds)
        elapsed = time.monotonic() - began
        self.idle_load = {name: (node.cpu_seconds() - before[name]) / elapsed for name, node in self.nodes.items()}

    def work_seconds(self, node):
        """Returns a clock of a node's CPU time without its idle load."""
        return node.cpu_seconds() - self.idle_load[node.name] * time.monotonic()

    def growth(self, measure, before, count):
        """Returns the growth per object on the home's leader, on all meta and all engine nodes, and on the broker."""
        grown = {name: (value - before[name]) / count for name, value in self.sample(measure).items()}
        of_role = [sum(grown[name] for name in grown if name.startswith(role)) for role in ("meta", "engine", "broker")]
        return [grown[self.leaders()[1]], *of_role]


@contextlib.contextmanager
def running(layout, data_shards, options, settings=()):
    with tempfile.TemporaryDirectory(prefix="robustmq-bench-", dir=options.directory) as scratch:
        cluster = Cluster(pathlib.Path(scratch))
        try:
            cluster.start(options.server, layout, data_shards, settings)
            yield cluster
        finally:
            cluster.stop()


def produce(data_shards, options):
    """Returns the CPU time per message in microseconds, and the highest share of the records that one leader has."""
    with running(COMBINED, data_shards, options) as cluster:
        cluster.call("PUT", f"streams/{loads.KAFKA_TOPIC}", {"partitions": PARTITIONS})
        # A round lets each of three shards flush its write-ahead log once. The warm-up also prepares their segments.
        load, count = loads.KafkaProduce("", 0), round(750_000 * options.scale)
        load.run(cluster, 2 * count)
        cluster.wait_until_idle()
        load.counts[cluster] = count
        # Only some rounds include a merge of data files, which a median would leave out.
        cost = statistics.mean(1e6 / load.measure(cluster, options)["per_cpu"] for _ in range(options.rounds))
        # The API reports the offsets of other shards with a short delay.
        time.sleep(1)
        leaders, records = cluster.leaders(), collections.Counter()
        for partition in cluster.call("GET", f"streams/{loads.KAFKA_TOPIC}")["partition_details"]:
            records[leaders[partition["shard"]]] += partition["end_offset"]
        return cost, max(records.values()) / records.total()


def spread(options):
    run(ROOT / "scripts" / "install-peers.sh", "kafka", stdout=sys.stderr)
    (single, _), (cost, share) = (produce(data_shards, options) for data_shards in (1, 3))
    return [
        verdict(share <= 0.4, f"the busiest of three leaders has {share:.1%} of the records"),
        verdict(
            cost <= 1.3 * single, f"{cost:.2f} µs per message, {cost / single:.2f} times one shard ({single:.2f} µs)"
        ),
    ]


def bench_command(cluster, protocol, arguments, options):
    """Returns a command whose publishers use the first broker, and whose subscribers use the last."""
    brokers = [f"127.0.0.1:{ports[protocol]}" for name, ports in cluster.ports.items() if name.startswith("broker")]
    addresses = ["--address", brokers[0], *(["--consume-address", brokers[-1]] if len(brokers) > 1 else [])]
    return [options.bench, *arguments.split(), "--protocol", protocol, *addresses, "--json"]


def message_cost(cluster, load, options):
    title, protocol, arguments, count = load
    count = round(count * options.scale)
    for messages in (count // 4, count):
        before = cluster.sample(cluster.work_seconds)
        command = bench_command(cluster, protocol, f"{arguments} --messages {messages} --duration 100", options)
        loads.output(*command, "--fail-if", "lost>0")
        cluster.wait_until_idle(1)
    return f"{title}, µs", cluster.growth(cluster.work_seconds, before, count / 1e6)


def connect_device(cluster, name):
    """Starts a persistent MQTT 3.1.1 session with a will and a QoS 1 subscription, without waiting for the replies."""

    def text(value):
        return len(value).to_bytes(2, "big") + value.encode()

    connect = text("MQTT") + b"\4\x0c\0\0" + text(name) + text(f"status/{name}") + text("offline")
    subscribe = b"\0\1" + text(f"commands/{name}") + b"\1"
    device = socket.create_connection(("127.0.0.1", cluster.ports["broker1"]["mqtt"]), 60)
    device.sendall(bytes([0x10, len(connect)]) + connect + bytes([0x82, len(subscribe)]) + subscribe)
    return device


def device_costs(cluster, options):
    count = raise_descriptor_limit(round(18_000 * options.scale))
    memory, cpu = cluster.sample(Launched.rss), cluster.sample(cluster.work_seconds)
    with contextlib.ExitStack() as stack:
        for first in range(0, count, CONNECTING):
            names = (f"device-{number}" for number in range(first, min(first + CONNECTING, count)))
            for device in [stack.enter_context(connect_device(cluster, name)) for name in names]:
                with device.makefile("rb") as replies:
                    if replies.read(len(DEVICE_REPLIES)) != DEVICE_REPLIES:
                        raise loads.LoadError("the broker has refused a device")
        return [
            ("Device, bytes", cluster.growth(Launched.rss, memory, count)),
            ("Connecting a device, µs", cluster.growth(cluster.work_seconds, cpu, count / 1e6)),
            ("Failover, µs per device", failover_cost(cluster, count)),
        ]


def failover_cost(cluster, count):
    """Kills the leader of the home, and measures until the broker has restored its devices on the next one."""
    cluster.wait_until_idle()
    leader = cluster.nodes.pop(cluster.leaders()[1])
    before, began = cluster.sample(cluster.work_seconds), time.monotonic()
    leader.process.kill()
    leader.process.wait()

    def is_restored():
        # Each request for the metrics costs the broker some CPU time.
        time.sleep(0.1)
        return cluster.metric("broker1", "robust_cluster_failover_resumed_connections_total") >= count

    retry(is_restored, "all devices have been restored", 20)
    log_progress(f"{count} devices were restored {time.monotonic() - began:.1f} s after the failure")
    return cluster.growth(cluster.work_seconds, before, count / 1e6)


def partition_cost(cluster, options):
    streams, before = max(round(100 * options.scale), 1), cluster.sample(Launched.rss)
    for number in range(streams):
        cluster.call("PUT", f"streams/idle{number}", {"partitions": 100})
    return "Empty partition, bytes", cluster.growth(Launched.rss, before, streams * 100)


def idle_cost(cluster):
    zero = collections.defaultdict(int)
    return [
        ("Idle, % of a core", cluster.growth(lambda node: cluster.idle_load[node.name], zero, 0.01)),
        ("Idle, MB", cluster.growth(Launched.rss, zero, 1e6)),
    ]


def roles(options):
    rows = collections.defaultdict(list)
    for data_shards in options.shards:
        log_progress(f"{data_shards} data shards")
        # Memory is measured in clusters of its own, because a load leaves free memory in the allocator.
        with running(SEPARATE, data_shards, options) as cluster:
            costs = [*idle_cost(cluster), partition_cost(cluster, options)]
        with running(SEPARATE, data_shards, options) as cluster:
            costs += device_costs(cluster, options)
        with running(SEPARATE, data_shards, options) as cluster:
            costs += [message_cost(cluster, load, options) for load in MESSAGE_LOADS]
        with running(SEPARATE, data_shards, options) as cluster:
            cluster.call("PUT", "streams/spread", {"partitions": PARTITIONS, "filters": ["bench/#"]})
            costs.append(message_cost(cluster, SPREAD_LOAD, options))
        os.sync()
        for title, values in costs:
            cells = " | ".join(f"{value:,.0f}" if abs(value) >= 100 else f"{value:.2f}" for value in values)
            rows[title].append(f"| {title} | {data_shards} | {cells} |")
    header = "| Cost | Data shards | Leader of the home | All meta nodes | All engine nodes | Broker |"
    return [header, "|---" * 6 + "|", *(line for lines in rows.values() for line in lines)]


def direct(options):
    layout = {f"engine{number}": ["meta", "engine"] for number in (1, 2, 3)}
    layout |= {"broker1": ["broker"], "broker2": ["broker"]}
    rows = []
    for setting in ("false", "true"):
        with running(layout, 1, options, [f"direct_routes = {setting}"]) as cluster:
            for load in (load for load in MESSAGE_LOADS if load[1] != "kafka" and "--qos" not in load[2]):
                title, (home, _, storage, brokers) = message_cost(cluster, load, options)
                rows.append(f"| {title} | {setting} | {home:.2f} | {brokers:.2f} | {storage + brokers:.2f} |")
    header = "| Cost | Direct routes | Leader of the home | Both brokers | All servers |"
    return [header, "|---" * 5 + "|", *sorted(rows)]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", choices=("spread", "roles", "direct"), help="run one of the measurements")
    add("--server", help="a robust-server binary (default: ROBUST_SERVER_BIN, or else `make build` runs)")
    add("--bench", help="a robust-bench binary (default: the one beside the server)")
    add("--rounds", type=int, default=3, help="rounds of `spread` (default: 3)")
    add("--shards", type=int, nargs="+", default=(1, 3, 6), help="numbers of data shards for `roles` (default: 1 3 6)")
    add("--scale", type=float, default=1, help="a factor for the numbers of messages and objects (default: 1)")
    add("--directory", help="where the servers store their data, about 20 GB (default: the temporary directory)")
    options = parser.parse_args()
    if options.rounds < 1 or options.scale < 0.01:
        parser.error("--rounds must be at least 1 and --scale at least 0.01")
    build(options)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(machine())
    for measure in (spread, roles, direct):
        if options.only in (None, measure.__name__):
            print("", *measure(options), sep="\n", flush=True)


if __name__ == "__main__":
    main()
