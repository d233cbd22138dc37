#!/usr/bin/env python3
"""Compares three local RobustMQ nodes with three Kafka brokers and three JetStream servers, in under eight minutes.

Every message has three replicas and is acknowledged by at least two. Only RobustMQ calls fsync before it acknowledges.
The result is messages per CPU second of all three server processes. The failover time runs from SIGKILL of the leader
until a new client has stored a message through another node. All servers use their default timeouts.
"""

import argparse
import contextlib
import functools
import json
import os
import pathlib
import signal
import socket
import statistics
import sys
import tempfile
import time
import urllib.request

import loads
import servers
from environment import ROOT, build, log_progress, machine, require_program, run
from figures import spread, verdict

SECRET = "a secret for the cluster benchmark"
STREAM = "benchstream"
# The messages of the warm-up and of each round. Kafka's have 1 KiB, and JetStream's have 128 bytes.
KAFKA_COUNTS = 750_000, 400_000
JETSTREAM_COUNTS = 100_000, 200_000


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
        retry(lambda: sum(node["replica"] == "voter" for node in self.call("n1")["nodes"]) == 3, "three nodes vote")

    def call(self, name, path="", body=None):
        headers = {"Cluster-Secret": SECRET, "Content-Type": "application/json"}
        request = urllib.request.Request(f"http://127.0.0.1:{self.admin[name]}/api/v1/cluster{path}", body, headers)
        with urllib.request.urlopen(request, timeout=20) as response:
            return json.loads(response.read() or "null")

    def leader(self):
        view = self.call("n1")
        return all(node["in_sync"] for node in view["nodes"]) and self.nodes[view["leader"]]


class Kafka(Group):
    def start(self, *_):
        ports = servers.free_ports(6)
        voters = ",".join(f"{number}@127.0.0.1:{ports[2 + number]}" for number in (1, 2, 3))
        classes = ["-cp", servers.KAFKA / "*"]
        for number in (1, 2, 3):
            listener, config = f"PLAINTEXT://127.0.0.1:{ports[number - 1]}", self.scratch / f"{number}.properties"
            config.write_text(
                f"process.roles=broker,controller\nnode.id={number}\ncontroller.quorum.voters={voters}\n"
                f"listeners={listener},CONTROLLER://127.0.0.1:{ports[2 + number]}\nadvertised.listeners={listener}\n"
                f"controller.listener.names=CONTROLLER\nlog.dirs={self.scratch}/kafka{number}\n"
                "default.replication.factor=3\nmin.insync.replicas=2\n"
            )
            tool = ["java", "-XX:TieredStopAtLevel=1", *classes, "kafka.tools.StorageTool"]
            run(*tool, "format", "-t", "MkU3OEVBNTcwNTJENDM2Qg", "-c", config, capture_output=True, timeout=120)
            command = ["java", *servers.KAFKA_JVM, *classes, "kafka.Kafka", config]
            self.nodes[number] = Launched(f"kafka{number}", command, ports[number - 1], self.scratch)
        retry(lambda: all(servers.is_open(node.port) for node in self.nodes.values()), "the brokers listen", 180)

    def leader(self):
        listing = loads.output("kcat", "-b", f"127.0.0.1:{self.nodes[1].port}", "-LJ", "-t", loads.KAFKA_TOPIC)
        partition = json.loads(listing)["topics"][0]["partitions"][0]
        return len(partition["isrs"]) == 3 and self.nodes[partition["leader"]]


class JetStream(Group):
    def start(self, *_):
        ports = servers.free_ports(6)
        routes = [f"nats://127.0.0.1:{port}" for port in ports[3:]]
        for name, port, route in zip(("n1", "n2", "n3"), ports, routes):
            command = [servers.NATS_SERVER, "--addr", "127.0.0.1", "--port", port, "--name", name, "--jetstream"]
            command += ["--store_dir", self.scratch / name, "--cluster_name", "bench", "--cluster", route]
            self.nodes[name] = Launched(name, [*command, "--routes", ",".join(routes)], port, self.scratch)

    def leader(self):
        cluster = nats_request(self.nodes["n1"], f"$JS.API.STREAM.INFO.{STREAM}")["cluster"]
        return sum(replica["current"] for replica in cluster["replicas"]) == 2 and self.nodes[cluster["leader"]]


def nats_request(node, subject, body="", timeout=2.0):
    with socket.create_connection(("127.0.0.1", node.port), timeout) as connection, connection.makefile() as lines:
        inbox = f"_INBOX.{time.time_ns()}"
        request = f'CONNECT {{"verbose":false}}\r\nSUB {inbox} 1\r\nPUB {subject} {inbox} {len(body)}\r\n{body}\r\n'
        connection.sendall(request.encode())
        response = json.loads(next((line for line in lines if line.startswith("{")), ""))
    if "error" in response:
        raise loads.LoadError(response["error"])
    return response


def store_kafka(node):
    """Stores one record with a client that looks for the new leader every 100 ms."""
    settings = ["acks=all", "topic.metadata.refresh.interval.ms=100", "reconnect.backoff.max.ms=100"]
    options = [word for setting in [*settings, "message.timeout.ms=60000"] for word in ("-X", setting)]
    loads.output("kcat", "-b", f"127.0.0.1:{node.port}", "-PE", "-t", loads.KAFKA_TOPIC, *options, __file__)
    return True


def store_nats(node):
    return nats_request(node, "subject", "x", timeout=0.25)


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


def measure(group, protocol, options):
    """Returns the rounds of each scenario, and the failover time in seconds."""
    group.start(protocol, options.server)
    first, store = next(iter(group.nodes.values())), store_kafka if protocol == "kafka" else store_nats
    if protocol == "nats":
        config = json.dumps({"name": STREAM, "subjects": ["subject"], "num_replicas": 3})
        retry(lambda: nats_request(first, f"$JS.API.STREAM.CREATE.{STREAM}", config), "the stream exists")
    retry(lambda: store(first), "a message is stored")
    leader = retry(group.leader, "three replicas are in sync")
    follower = next(node for node in group.nodes.values() if node is not leader)
    if protocol == "kafka":
        scenarios = {"Kafka produce, 1 KiB": (leader, loads.KafkaProduce("", 0), KAFKA_COUNTS)}
    else:
        publish = loads.Nats("js pub async subject", 0)
        scenarios = {
            f"JetStream publish through {role}": (node, publish, JETSTREAM_COUNTS)
            for role, node in (("the leader", leader), ("a follower", follower))
        }
    results = {}
    for title, (node, load, counts) in scenarios.items():
        log_progress(f"{type(group).__name__}: {title}")
        group.port = node.port
        results[title] = measure_rounds(group, load, counts, options)
    leader = retry(group.leader, "three replicas are in sync")
    survivor = next(node for node in group.nodes.values() if node is not leader)
    began = time.monotonic()
    leader.process.kill()
    leader.process.wait()
    retry(lambda: store(survivor), "a new leader stores a message")
    return results, time.monotonic() - began


def compare(protocol, peer, options):
    """Returns the lines of the table and the verdicts. The clusters run one after the other, to save disk space."""
    sides = []
    for side in (Robust, peer):
        with tempfile.TemporaryDirectory(prefix="robustmq-bench-", dir=options.directory) as scratch:
            with contextlib.ExitStack() as stack:
                group = side(pathlib.Path(scratch))
                stack.callback(group.stop)
                sides.append(measure(group, protocol, options))
    lines, verdicts = [], []
    for title in sides[0][0]:
        medians = []
        for name, (results, failover) in zip(("RobustMQ", peer.__name__), sides):
            rates, costs = ([one[key] for one in results[title]] for key in ("rate", "per_cpu"))
            lines.append(f"| {title} | {name} | {spread(rates)} | {spread(costs)} | {failover:.1f} s |")
            medians.append(statistics.median(costs))
        ratio = medians[0] / medians[1]
        verdicts.append(verdict(ratio >= 1, f"{title}: {ratio:.2f} times {peer.__name__} per CPU second"))
    return lines, verdicts


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", choices=("kafka", "nats"), help="measure one protocol")
    add("--server", help="a robust-server binary (default: ROBUST_SERVER_BIN, or else `make build` runs)")
    add("--rounds", type=int, default=3, help="rounds of each scenario (default: 3)")
    add("--scale", type=float, default=1, help="a factor for the numbers of messages (default: 1)")
    add("--directory", help="where the servers store their data, about 7 GB (default: the temporary directory)")
    options = parser.parse_args()
    if options.rounds < 1 or options.scale <= 0:
        parser.error("--rounds must be at least 1 and --scale above 0")
    options.bench = None
    build(options)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    require_program("kcat", "kcat")
    lines, verdicts = ["| Scenario | Server | Messages/s | Per CPU second | Failover |", "|---|---|---|---|---|"], []
    for protocol, peer, programs in (("kafka", Kafka, ["kafka"]), ("nats", JetStream, ["nats-server", "nats"])):
        if options.only in (None, protocol):
            for program in programs:
                run(ROOT / "scripts" / "install-peers.sh", program, stdout=sys.stderr)
            more_lines, more_verdicts = compare(protocol, peer, options)
            lines, verdicts = lines + more_lines, verdicts + more_verdicts
    print(machine(), "", *lines, "", *verdicts, sep="\n")


if __name__ == "__main__":
    main()
