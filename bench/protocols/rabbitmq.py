#!/usr/bin/env python3
"""Compares RobustMQ with RabbitMQ under PerfTest, on one node and on three, in under five minutes.

One publisher with confirms sends messages of 1 KiB to one consumer with acknowledgements. The result is messages per
CPU second of all server processes. On three nodes, both clients connect to the leader of the queue.
With --amqp10, the Go client for AMQP 1.0 takes the place of PerfTest.
"""

import argparse
import contextlib
import pathlib
import signal
import statistics
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))
from benchlib import clusters, loads, servers
from benchlib.environment import ROOT, build, log_progress, machine, run
from benchlib.figures import spread, verdict

# The number of nodes, the arguments of PerfTest, and the target as a multiple of RabbitMQ.
SCENARIOS = {
    "transient": (1, "", 10),
    "persistent": (1, "--queue bench --auto-delete false --flag persistent", 10),
    "quorum": (3, "--quorum-queue --queue bench --flag persistent", 3),
}
AMQP10_TARGET = 2
# The messages of the warm-up and of each round, by server and number of nodes. RobustMQ's warm-up lasts until it reuses
# the segments of its write-ahead log.
COUNTS = {
    ("RobustMQ", 1): (600_000, 300_000),
    ("RobustMQ", 3): (400_000, 150_000),
    ("RabbitMQ", 1): (50_000, 80_000),
    ("RabbitMQ", 3): (20_000, 30_000),
}


class RabbitCluster(clusters.Group):
    def start(self):
        (epmd,) = servers.free_ports(1)
        for name in ("n1", "n2", "n3"):
            self.nodes[name] = servers.start_rabbitmq(self.scratch, name, epmd, seed=None if name == "n1" else "n1")
        self.port = self.nodes["n1"].port

    def check_replicas(self):
        command = [servers.CONDA / "lib/rabbitmq/sbin/rabbitmqctl", "list_queues", "online"]
        members = run(*command, env=self.nodes["n1"].environment, capture_output=True, text=True).stdout
        if not all(f"{name}@" in members for name in self.nodes):
            raise loads.LoadError(f"the quorum queue does not have three replicas: {members}")

    def stop(self):
        for node in reversed(self.nodes.values()):
            node.stop()


@contextlib.contextmanager
def running(name, nodes, options):
    """Yields a new server or cluster. Only one runs at a time, to save disk space."""
    with contextlib.ExitStack() as stack:
        directory = tempfile.TemporaryDirectory(prefix="robustmq-bench-", dir=options.directory)
        scratch, is_ours = pathlib.Path(stack.enter_context(directory)), name == "RobustMQ"
        if nodes == 1:
            server = (
                servers.start_robust(options.server, "amqp", scratch) if is_ours else servers.start_rabbitmq(scratch)
            )
        else:
            server = clusters.Robust(scratch) if is_ours else RabbitCluster(scratch)
        stack.callback(server.stop)
        if isinstance(server, clusters.Robust):
            server.start("amqp", options.server)
            server.port = clusters.retry(server.leader, "three replicas are in sync").port
        elif isinstance(server, RabbitCluster):
            server.start()
        yield server
        if isinstance(server, RabbitCluster):
            server.check_replicas()


def compare(scenario, options):
    """Returns the lines of the table and the verdict."""
    nodes, arguments, target = SCENARIOS[scenario]
    load = loads.PerfTest(arguments, 0)
    if options.amqp10:
        load, target = loads.Amqp10(scenario, 0), AMQP10_TARGET
    lines, medians = [], []
    for name in ("RobustMQ", "RabbitMQ"):
        log_progress(f"{name}: {scenario}")
        with running(name, nodes, options) as server:
            rounds = clusters.measure_rounds(server, load, COUNTS[name, nodes], options)
        rates, costs = ([one[key] for one in rounds] for key in ("rate", "per_cpu"))
        lines.append(f"| {scenario} | {nodes} | {name} | {spread(rates)} | {spread(costs)} |")
        medians.append(statistics.median(costs))
    ratio = medians[0] / medians[1]
    return lines, verdict(ratio >= target, f"{scenario}: {ratio:.1f} times RabbitMQ per CPU second, target {target}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", choices=SCENARIOS, help="measure one scenario")
    add("--amqp10", action="store_true", help="measure AMQP 1.0 instead of AMQP 0-9-1")
    add("--server", help="a robust-server binary (default: ROBUST_SERVER_BIN, or else `make build` runs)")
    add("--rounds", type=int, default=2, help="rounds of each scenario (default: 2)")
    add(
        "--scale",
        type=float,
        default=1,
        help="a factor for the numbers of messages; below 1, the warm-up is incomplete",
    )
    add("--directory", help="where the servers store their data, about 3 GB (default: the temporary directory)")
    options = parser.parse_args()
    if options.rounds < 1 or options.scale <= 0:
        parser.error("--rounds must be at least 1 and --scale above 0")
    options.bench = None
    build(options)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    run(
        ROOT / "scripts" / "install-peers.sh",
        "rabbitmq",
        "amqp10-go" if options.amqp10 else "perftest",
        stdout=sys.stderr,
    )
    lines, verdicts = ["| Scenario | Nodes | Server | Messages/s | Per CPU second |", "|---|---|---|---|---|"], []
    for scenario in [options.only] if options.only else SCENARIOS:
        more_lines, one_verdict = compare(scenario, options)
        lines, verdicts = lines + more_lines, [*verdicts, one_verdict]
    print(machine(), "", *lines, "", *verdicts, sep="\n")


if __name__ == "__main__":
    main()
