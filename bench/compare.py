#!/usr/bin/env python3
"""Compares RobustMQ with Mosquitto, nats-server, Kafka and RabbitMQ, in about ten minutes.

The program installs the other brokers and their load generators (scripts/install-peers.sh), and measures each pair of
servers alternately. It writes bench/results/<date>-<commit>-comparison.json, and from that file the chart and the
first sections of docs/benchmarks.md. A failed scenario is listed there, and the other scenarios still run.

A run with --only updates the stored results if they are from the same server binary, and otherwise only prints.
"""

import argparse
import contextlib
import dataclasses
import datetime
import functools
import hashlib
import http.client
import json
import os
import pathlib
import shutil
import signal
import socket
import statistics
import sys
import tempfile
import time
import types

from benchlib import loads, page, servers
from benchlib.environment import ROOT, build, commit, log_progress, machine, raise_descriptor_limit, run
from benchlib.mqtt_client import write_retained
from benchlib.pauses import StealMeter
from benchlib.section import load_results, save_results

# The protocol and the start function of each peer.
PEERS = {
    "mosquitto": ("mqtt", servers.start_mosquitto),
    "nats-server": ("nats", servers.start_nats),
    "kafka": ("kafka", servers.start_kafka),
    "rabbitmq": ("amqp", servers.start_rabbitmq),
}
OURS, THEIRS, BASELINE = "robustmq", "peer", "baseline"
CONNECTIONS = 10_000
RETAINED = 200_000
STARTS = 5
# A run is repeated if the hypervisor has withheld a core for more than this share of it.
STEAL_SHARE_MAX = 0.05
ATTEMPTS = 3


@dataclasses.dataclass
class Scenario:
    name: str
    title: str
    peer: str
    load: object
    # Which server calls fsync before it acknowledges a message: "RobustMQ", "both" or "neither".
    syncs: str
    # The share of --minutes, roughly in seconds.
    weight: int
    # Consecutive scenarios of one group use the same running servers.
    group: str = ""


def mqtt(name, title, arguments, syncs):
    return Scenario(f"mqtt-{name}", f"MQTT {title}", "mosquitto", loads.Mqtt(arguments), syncs, 27)


def nats(name, title, load, syncs="neither", group=""):
    return Scenario(name, title, "nats-server", load, syncs, 26, group)


MQTT_CHURN = loads.MqttWithChurn("pairs --publishers 500 --window 10", 200)
JETSTREAM_PUBLISH = loads.Nats("js pub async subject", 400_000, "stream add benchstream --subjects subject --defaults")
KV_GET = loads.Nats("kv get --clients 8 --randomize 2000", 40_000, "bench kv put --msgs 2000 --no-progress")
KAFKA_PRODUCE = loads.KafkaProduce("", 2_000_000)
AMQP_TRANSIENT = loads.PerfTest("", 200_000)
AMQP_QUORUM = loads.PerfTest("--quorum-queue --queue bench --flag persistent", 120_000)

SCENARIOS = [
    mqtt("qos0-pairs", "QoS 0, 500 pairs", "pairs --publishers 500 --window 10", "neither"),
    Scenario("mqtt-qos0-churn", "MQTT QoS 0, 500 pairs, devices come and go", "mosquitto", MQTT_CHURN, "neither", 27),
    mqtt("qos0-fan-out", "QoS 0, 1 to 1,000", "fan-out --subscribers 1000 --window 20", "neither"),
    mqtt("qos1-pairs", "QoS 1, 500 pairs", "pairs --publishers 500 --window 10 --qos 1", "RobustMQ"),
    mqtt("qos1-fan-in", "QoS 1, 1,000 to 1", "fan-in --publishers 1000 --window 1 --qos 1", "RobustMQ"),
    mqtt("qos1-devices", "QoS 1, 1,000 pairs, one in flight", "pairs --publishers 1000 --window 1 --qos 1", "RobustMQ"),
    mqtt("qos2-pairs", "QoS 2, 500 pairs", "pairs --publishers 500 --window 10 --qos 2", "RobustMQ"),
    nats("nats-pair", "NATS, 1 to 1", loads.NatsPubSub(1, 1_500_000)),
    nats("nats-fan-out", "NATS, 1 to 10", loads.NatsPubSub(10, 300_000)),
    nats("nats-request", "NATS request and reply", loads.NatsRequest(8, 40_000)),
    nats("jetstream-publish", "JetStream publish", JETSTREAM_PUBLISH, "RobustMQ", "jetstream"),
    nats(
        "jetstream-consume",
        "JetStream consume",
        loads.JetStreamConsume("js consume", JETSTREAM_PUBLISH),
        group="jetstream",
    ),
    nats("jetstream-kv-get", "JetStream key-value get", KV_GET),
    Scenario("kafka-produce", "Kafka produce", "kafka", KAFKA_PRODUCE, "RobustMQ", 105, "kafka"),
    Scenario("kafka-consume", "Kafka consume", "kafka", loads.KafkaConsume(KAFKA_PRODUCE), "neither", 70, "kafka"),
    Scenario("amqp-transient", "AMQP classic queue, transient", "rabbitmq", AMQP_TRANSIENT, "neither", 65, "amqp"),
    Scenario("amqp-quorum", "AMQP quorum queue", "rabbitmq", AMQP_QUORUM, "both", 60, "amqp"),
]
FOOTPRINT = "footprint"


class Servers:
    """The running servers of one group of scenarios. Each starts at its first use."""

    def __init__(self, options):
        self.options, self.group, self.running, self.scratch = options, None, {}, None

    def get(self, group, peer, side):
        if group != self.group:
            self.stop()
            self.group = group
            self.scratch = pathlib.Path(tempfile.mkdtemp(prefix="robustmq-bench-", dir=self.options.directory))
        if side not in self.running:
            protocol, start_peer = PEERS[peer]
            binary = self.options.baseline if side == BASELINE else self.options.server
            start = start_peer if side == THEIRS else functools.partial(servers.start_robust, binary, protocol)
            self.running[side] = start(self.scratch)
        return self.running[side]

    def stop(self):
        while self.running:
            self.running.popitem()[1].stop()
        if self.scratch:
            shutil.rmtree(self.scratch, ignore_errors=True)
        self.group = self.scratch = None


def has_jetstream(server):
    with socket.create_connection(("127.0.0.1", server.port), 10) as connection, connection.makefile() as lines:
        return json.loads(lines.readline().removeprefix("INFO")).get("jetstream", False)


def run_once(load, server, options):
    """Returns the figures of one run of a load."""
    # Otherwise the kernel would write one server's data while the other server waits for fsync.
    if not options.quick:
        os.sync()
    server.reset_peak_rss()

    with StealMeter() as steal:
        figures = load.measure(server, options)
    if not figures["rate"] or not figures["per_cpu"]:
        raise loads.LoadError("no message arrived")
    return figures | {"peak_rss": server.peak_rss(), "steal": steal.share}


def run_undisturbed(load, server, options):
    """Returns the figures of the first run with little steal time, or else those of the last attempt."""
    for _ in range(ATTEMPTS):
        figures = run_once(load, server, options)
        if figures["steal"] <= STEAL_SHARE_MAX or options.quick:
            break
        log_progress(f"  the hypervisor withheld a core for {figures['steal']:.0%} of a run")
    return figures


def measure(scenario, running, options, deadline):
    """Returns the result of a scenario with the rounds that completed, or None if the server lacks the feature."""
    sides = [OURS, THEIRS]
    if options.baseline and scenario.name in (options.baseline_for or [scenario.name]):
        sides.append(BASELINE)
    result = {key: getattr(scenario, key) for key in ("title", "peer", "syncs")}
    result |= {"command": scenario.load.command, "rounds": []}
    side = OURS

    def server():
        return running.get(scenario.group or scenario.name, scenario.peer, side)

    try:
        if scenario.name.startswith("jetstream") and not has_jetstream(server()):
            log_progress(f"{scenario.name}: skipped, because this server binary has no JetStream")
            return None
        for side in sides:
            log_progress(f"{scenario.name}: warming up {side}")
            scenario.load.warm_up(server(), options)
        for number in range(options.rounds):
            began, runs = time.monotonic(), {}
            for side in sides[:: -1 if number % 2 else 1]:
                one = runs[side] = run_undisturbed(scenario.load, server(), options)
                log_progress(f"  {side}: {one['rate']:,.0f}/s, {one['per_cpu']:,.0f} per CPU second")
            result["rounds"].append(runs)
            if number > 0 and 2 * time.monotonic() - began > deadline:
                break
    except Exception as error:
        result["error"] = f"{scenario.peer if side == THEIRS else side}: {describe(error)}"
        log_progress(f"  FAILED with {result['error']}")
        running.stop()
        if side == BASELINE:
            return measure(scenario, running, argparse.Namespace(**vars(options) | {"baseline": None}), deadline)
    return result


def describe(error):
    """Returns an exception as one line, without local paths."""
    if hasattr(error, "timeout"):
        return f"the load generator did not finish in {error.timeout:.0f} s"
    words = f"{type(error).__name__}: {error}".split()
    return " ".join(word.rpartition("/")[2] for word in words)


def measure_footprint(running, options):
    """Measures the memory of new servers: idle, per idle connection and per retained message."""
    connections = raise_descriptor_limit(1_500 if options.quick else CONNECTIONS)
    retained = 2_000 if options.quick else RETAINED
    found = {"connections": connections, "retained": retained}
    try:
        for peer in ("mosquitto", "nats-server"):
            protocol = PEERS[peer][0]
            found[protocol] = {}
            for side in (OURS, THEIRS):
                server = running.get(f"connections-{protocol}", peer, side)
                time.sleep(0 if options.quick else 2)
                idle = server.rss()
                # The listen backlog of mosquitto is 100, and it resets some of the connections beyond that.
                arguments = f"connections --connections {connections} --connecting 64"
                report = loads.robust_bench(options.bench, protocol, arguments, server, options)
                if "error" in report:
                    raise loads.LoadError(report["error"])
                found[protocol][side] = {"idle": idle, "connection": report["connections"]["bytes_per_connection"]}
        for side in (OURS, THEIRS):
            server = running.get("retained", "mosquitto", side)
            before = server.rss()
            write_retained(server, retained)
            found["mqtt"][side]["retained"] = (server.rss() - before) / retained
        ours = running.get("retained", "mosquitto", OURS)
        found["ready_ms"] = statistics.median(time_to_ready(ours) for _ in range(STARTS))
    except Exception as error:
        log_progress(f"{FOOTPRINT} FAILED with {describe(error)}")
        return {"error": describe(error)}
    return found


def time_to_ready(earlier):
    """Returns the milliseconds from the start of a server with an empty data directory until it is ready."""
    earlier.stop()
    shutil.rmtree(earlier.scratch / "data")
    # Otherwise the server's first fsync would wait until the kernel has written the earlier data and its deletion.
    os.sync()

    began = time.monotonic()
    earlier.launch()
    while time.monotonic() < began + 10:
        with (
            contextlib.suppress(OSError),
            contextlib.closing(http.client.HTTPConnection("127.0.0.1", earlier.admin, timeout=1)) as connection,
        ):
            connection.request("GET", "/health/ready")
            if connection.getresponse().status == 200:
                return (time.monotonic() - began) * 1000
        time.sleep(0.001)
    raise TimeoutError("robust-server was not ready within 10 s")


def install(scenarios, footprint):
    """Installs the programs that the scenarios need and returns their versions."""
    names = {name for one in scenarios for name in (one.peer, one.load.tool) if name}
    versions = {}
    for name in sorted(names | ({"mosquitto", "nats-server"} if footprint else set())):
        try:
            run(ROOT / "scripts" / "install-peers.sh", name, stdout=sys.stderr)
            versions[name] = servers.version_of(name)
        except Exception as error:
            log_progress(f"{name} could not be installed, so its scenarios will fail: {describe(error)}")
    return versions


def commit_of(running, options):
    """Returns the commit that `make build` recorded in robust-bench, or else that of the source tree."""
    short = types.SimpleNamespace(seconds=5, threads=1)
    report = loads.robust_bench(options.bench, "mqtt", "pairs --messages 1", running.get("", "mosquitto", OURS), short)
    return (report.get("commit") or "")[:7] or commit()


def parse():
    names = [*(scenario.name for scenario in SCENARIOS), FOOTPRINT]
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="scenarios:\n  " + "\n  ".join(names),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--only", nargs="+", metavar="NAME", help="scenarios, or the start of their names, such as `kafka`")
    add("--server", help="a robust-server binary (default: ROBUST_SERVER_BIN, or else `make build` runs)")
    add("--bench", help="a robust-bench binary (default: the one beside the server)")
    add("--commit", help="the commit of the server binary (default: the one recorded in robust-bench)")
    add("--pgo", action="store_true", help="state that the server was built with profile-guided optimization")
    add("--baseline", type=lambda path: pathlib.Path(path).resolve(), help="another robust-server, only printed")
    add("--baseline-for", nargs="+", choices=names, metavar="NAME", help="measure the baseline only in these scenarios")
    add("--rounds", type=int, default=3, help="rounds of each scenario (default: 3)")
    add("--seconds", type=float, default=3, help="length of a round; Java tools run longer (default: 3)")
    add("--minutes", type=float, default=10, help="a run that falls behind this time keeps to two rounds (default: 10)")
    add("--directory", help="where the servers store their data, about 15 GB (default: the temporary directory)")
    add("--quick", action="store_true", help="check the setup with very few messages, and write no files")
    add("--print", action="store_true", help="print the results, and write no files")
    add("--render", action="store_true", help="only write the page and the chart from the stored results")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds must be at least 1 and --seconds above 0")
    for prefix in options.only or []:
        if not any(name.startswith(prefix) for name in names):
            parser.error(f"no scenario starts with {prefix!r}; --help lists them")
    options.selected = [name for name in names if name.startswith(tuple(options.only or [""]))]
    options.threads = 1
    if options.quick:
        options.rounds, options.seconds, options.print = 1, 0.3, True
    return options


def compare(running, options):
    """Runs the selected scenarios and returns their results."""
    scenarios = [scenario for scenario in SCENARIOS if scenario.name in options.selected]
    results = {
        "date": f"{datetime.datetime.now(datetime.UTC):%Y-%m-%d}",
        "commit": options.commit or commit_of(running, options),
        "pgo": options.pgo,
        "sha256": hashlib.sha256(options.server.read_bytes()).hexdigest(),
        "machine": machine(),
        "versions": install(scenarios, FOOTPRINT in options.selected),
        "scenarios": {},
    }
    began = time.monotonic()
    if FOOTPRINT in options.selected:
        log_progress(FOOTPRINT)
        results[FOOTPRINT] = measure_footprint(running, options)
    remaining = options.minutes * 60 - (time.monotonic() - began)
    deadline = time.monotonic()
    for scenario in scenarios:
        deadline += remaining * scenario.weight / sum(one.weight for one in scenarios)
        if result := measure(scenario, running, options, deadline):
            results["scenarios"][scenario.name] = result
    log_progress(f"measured in {(time.monotonic() - began) / 60:.1f} minutes")
    return results


def publish(results, options):
    """Stores the results without the baseline, and writes the page."""
    for scenario in results["scenarios"].values():
        for runs in scenario["rounds"]:
            runs.pop(BASELINE, None)
    if options.only:
        stored = load_results(page.KIND)
        if not stored or stored["sha256"] != results["sha256"]:
            log_progress("wrote no files, because there is no stored comparison of this server binary")
            return
        for key in ("scenarios", "versions"):
            stored[key] |= results[key]
        results = stored | {key: results[key] for key in results.keys() & {FOOTPRINT}}
    path = save_results(results, page.KIND)
    page.write()
    log_progress(f"wrote {path}, docs/benchmarks.md and {page.CHART.relative_to(ROOT)}")


def main():
    options = parse()
    if options.render:
        return page.write()
    build(options)
    raise_descriptor_limit(CONNECTIONS)
    # SIGTERM also stops the servers.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    running = Servers(options)
    try:
        results = compare(running, options)
    finally:
        running.stop()
    summary = page.summary(results)
    failures = page.failures(results)
    if not options.print:
        publish(results, options)
    print(summary)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
