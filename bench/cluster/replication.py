#!/usr/bin/env python3
"""Compares three local RobustMQ nodes with three Kafka brokers and three JetStream servers, in under eight minutes.

Every message has three replicas and is acknowledged by at least two. Only RobustMQ calls fsync before it acknowledges.
The result is messages per CPU second of all three server processes. The failover time runs from SIGKILL of the leader
until a new client has stored a message through another node. All servers use their default timeouts.
"""

import argparse
import contextlib
import json
import pathlib
import signal
import socket
import statistics
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))
from benchlib import loads, servers
from benchlib.clusters import Group, Launched, Robust, measure_rounds, retry
from benchlib.environment import ROOT, build, log_progress, machine, require_program, run
from benchlib.figures import spread, verdict

STREAM = "benchstream"
# The messages of the warm-up and of each round. Kafka's have 1 KiB, and JetStream's have 128 bytes.
KAFKA_COUNTS = 750_000, 400_000
JETSTREAM_COUNTS = 100_000, 200_000


class Kafka(Group):
    def start(self, *_):
        ports = servers.free_ports(6)
        voters = ",".join(f"{number}@127.0.0.1:{ports[2 + number]}" for number in (1, 2, 3))
        for number in (1, 2, 3):
            listener, config = f"PLAINTEXT://127.0.0.1:{ports[number - 1]}", self.scratch / f"{number}.properties"
            config.write_text(
                f"process.roles=broker,controller\nnode.id={number}\ncontroller.quorum.voters={voters}\n"
                f"listeners={listener},CONTROLLER://127.0.0.1:{ports[2 + number]}\nadvertised.listeners={listener}\n"
                f"controller.listener.names=CONTROLLER\nlog.dirs={self.scratch}/kafka{number}\n"
                "default.replication.factor=3\nmin.insync.replicas=2\n"
            )
            command = servers.format_kafka(config)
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
        verdicts.append(verdict(ratio >= 2, f"{title}: {ratio:.2f} times {peer.__name__} per CPU second"))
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
