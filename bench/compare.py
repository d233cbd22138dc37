#!/usr/bin/env python3
"""Compares robust-server with mosquitto, nats-server, Kafka and RabbitMQ.

    bench/compare.py [--rounds 7] [--seconds 10] [--only mqtt,nats,kafka,amqp,footprint]

The program installs missing servers with apt or into ~/.cache/robustmq-bench (ROBUSTMQ_BENCH_CACHE), starts them on
free loopback ports and measures them alternately. It writes docs/benchmarks.md and
bench/results/<date>-<commit>.json. No server is started as a service.
"""

import argparse
import base64
import contextlib
import datetime
import getpass
import http.client
import json
import os
import pathlib
import platform
import resource
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
import zipfile

from environment import ROOT, commit, machine, output_of
from section import put_head, save_results

# The sections of the page that this program writes.
SECTIONS = {"Rates", "Ratios", "Footprint", "Targets", "Failed runs"}

ABOUT = """\
The figures dated 2026-12-24 and 2026-12-25 come from a build with profile-guided optimization (PGO, ADR 33).
Packaged releases use PGO, but `make build` does not, so expect lower rates from a local build.

Run `make bench` (`bench/compare.py`) to measure the first four sections on your machine. The server and the load
generator (`robust-bench`) share one machine and connect over loopback, so the generator's CPU use limits the rates.
Messages per CPU second of the server depend less on the generator, and the targets use that measure. Cases with a
fixed rate run in an open loop and measure latency from the intended send time. The other cases run in a closed loop,
where latency mostly reflects the number of messages in flight."""

CACHE = pathlib.Path(os.environ.get("ROBUSTMQ_BENCH_CACHE", pathlib.Path.home() / ".cache" / "robustmq-bench"))
KAFKA_VERSION = "4.3.1"
GO_VERSION = "1.26.8"

MEGABYTE = 1_000_000
IDLE_MAX = 15 * MEGABYTE
CONNECTION_MAX = 3_000
READY_MAX_MS = 100
BINARY_MAX = 20 * MEGABYTE


def log_progress(text):
    print(text, file=sys.stderr, flush=True)


def run(*command, **options):
    """Runs a command and raises an exception if it fails."""
    return subprocess.run([str(part) for part in command], check=True, stdin=subprocess.DEVNULL, **options)


# Installation.


def on_path(program):
    return shutil.which(program, path=os.environ["PATH"] + ":/usr/sbin:/usr/lib/rabbitmq/bin")


# Debian starts the service of a new package unless policy-rc.d forbids it.
INSTALL = """
set -e
. "$1"
root=; [ "$(id -u)" -eq 0 ] || root=sudo
policy=/usr/sbin/policy-rc.d
if [ ! -e $policy ]; then
    printf '#!/bin/sh\\nexit 101\\n' | $root tee $policy >/dev/null
    $root chmod 755 $policy
    trap '$root rm -f $policy' EXIT
fi
install_packages "$2"
"""


def require_program(program, package):
    """Returns the path of a program, after installing its Debian package if necessary."""
    if not on_path(program):
        log_progress(f"installing {package}")
        run("bash", "-c", INSTALL, "install", ROOT / "scripts" / "packages.sh", package, stdout=sys.stderr)
    return on_path(program) or sys.exit(f"{program} is not on the path after installing {package}")


def go():
    """Returns a Go toolchain that can build nats-server, downloading it from the Go proxy if necessary."""
    installed = on_path("go") or shutil.which("go", path="/usr/local/go/bin")
    version = output_of(installed, "env", "GOVERSION") if installed else ""
    with contextlib.suppress(IndexError, ValueError):
        # Go 1.21 and later download the toolchain that a module requires.
        if int(version.split(".")[1]) >= 21:
            return installed
    architecture = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
    name = f"v0.0.1-go{GO_VERSION}.linux-{architecture}"
    tree = CACHE / "go" / f"golang.org/toolchain@{name}"
    if not (tree / "bin" / "go").exists():
        log_progress(f"fetching Go {GO_VERSION}")
        # Use the same proxy as the go command.
        proxies = os.environ.get("GOPROXY") or (output_of(installed, "env", "GOPROXY") if installed else "")
        if not proxies:
            sys.exit("Go is not installed: install golang-go, or set GOPROXY to download a toolchain")
        proxy = proxies.split(",")[0].rstrip("/")
        archive = CACHE / "go.zip"
        urllib.request.urlretrieve(f"{proxy}/golang.org/toolchain/@v/{name}.zip", archive)
        with zipfile.ZipFile(archive) as file:
            file.extractall(CACHE / "go")
        archive.unlink()
        for directory in ("bin", "pkg/tool"):
            for path in (tree / directory).rglob("*"):
                path.chmod(0o755)
    return tree / "bin" / "go"


def nats_server():
    binary = CACHE / "bin" / "nats-server"
    if not binary.exists():
        log_progress("installing nats-server")
        environment = dict(os.environ, GOBIN=str(CACHE / "bin"))
        module = "github.com/nats-io/nats-server/v2@v2.15.2"
        run(go(), "install", module, env=environment, cwd="/", stdout=sys.stderr)
    return binary


def kafka_classpath():
    """Returns the classpath of the Kafka broker and its storage tool, downloaded from Maven Central."""
    directory = CACHE / f"kafka-{KAFKA_VERSION}"
    if not (directory / ".complete").exists():
        log_progress(f"installing Kafka {KAFKA_VERSION}")
        require_program("java", "default-jre-headless")
        maven = require_program("mvn", "maven")
        directory.mkdir(parents=True, exist_ok=True)
        dependencies = "".join(
            f"<dependency><groupId>org.apache.kafka</groupId><artifactId>{artifact}</artifactId>"
            f"<version>{KAFKA_VERSION}</version></dependency>"
            for artifact in ("kafka_2.13", "kafka-tools")
        )
        (directory / "pom.xml").write_text(
            '<project xmlns="http://maven.apache.org/POM/4.0.0"><modelVersion>4.0.0</modelVersion>'
            "<groupId>robustmq</groupId><artifactId>bench</artifactId><version>1</version>"
            f"<dependencies>{dependencies}</dependencies></project>"
        )
        run(
            maven,
            "-B",
            "-q",
            "-f",
            directory / "pom.xml",
            "dependency:copy-dependencies",
            "-DincludeScope=runtime",
            f"-DoutputDirectory={directory}",
            stdout=sys.stderr,
        )
        (directory / ".complete").touch()
    return f"{directory}/*"


# Servers.


def free_ports(count):
    """Returns ports that are currently unused."""
    sockets = []
    for _ in range(count):
        one = socket.socket()
        one.bind(("127.0.0.1", 0))
        sockets.append(one)
    ports = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports


def is_open(port):
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex(("127.0.0.1", port)) == 0


def listener_pid(port):
    """Returns the id of the process that listens on a port, or None."""
    inodes = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        for line in pathlib.Path(table).read_text().splitlines()[1:]:
            fields = line.split()
            if fields[3] == "0A" and int(fields[1].rsplit(":", 1)[1], 16) == port:
                inodes.add(f"socket:[{fields[9]}]")
    for directory in pathlib.Path("/proc").iterdir():
        if not directory.name.isdigit():
            continue
        with contextlib.suppress(OSError):
            for descriptor in (directory / "fd").iterdir():
                with contextlib.suppress(OSError):
                    if os.readlink(descriptor) in inodes:
                        return int(directory.name)
    return None


class Server:
    """A running server. Processes that still listen on `helper_ports` after it exits are stopped too."""

    def __init__(self, name, command, port, scratch, environment=None, start_timeout=60, helper_ports=()):
        self.name, self.port, self.helper_ports = name, port, helper_ports
        self.command, self.scratch, self.start_timeout = [str(part) for part in command], scratch, start_timeout
        self.environment = dict(os.environ, **(environment or {}))
        self.log = scratch / f"{name}.log"
        self.start()

    def start(self):
        with open(self.log, "wb") as log:
            self.process = subprocess.Popen(
                self.command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.scratch,
                env=self.environment,
            )
        end = time.monotonic() + self.start_timeout
        while not is_open(self.port):
            if self.process.poll() is not None or time.monotonic() > end:
                tail = self.log.read_text(errors="replace")[-2000:]
                self.stop()
                raise RuntimeError(f"{self.name} does not listen on {self.port}:\n{tail}")
            time.sleep(0.02)
        self.pid = listener_pid(self.port) or self.process.pid

    def stop(self):
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            try:
                self.process.wait(20)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        for port in self.helper_ports:
            # The server left a helper process behind, such as Erlang's epmd.
            pid = listener_pid(port)
            if pid:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)

    def rss(self):
        for line in pathlib.Path(f"/proc/{self.pid}/status").read_text().splitlines():
            if line.startswith("VmRSS:"):
                return int(line.split()[1]) * 1024
        return 0


def start_robust(binary, protocol, scratch, environment=None):
    names = ["mqtt", "kafka", "nats", "amqp"]
    *ports, admin = free_ports(5)
    data = pathlib.Path(tempfile.mkdtemp(prefix="robust-", dir=scratch))
    lines = [f'data_dir = "{data}/data"', "[node]", 'log_level = "warn"']
    lines += ["[http]", f'listen = ["127.0.0.1:{admin}"]']
    for name, port in zip(names, ports):
        lines += [f"[{name}]", f'listen = ["127.0.0.1:{port}"]']
    config = data / "robust.toml"
    config.write_text("\n".join(lines) + "\n")
    port = dict(zip(names, ports))[protocol]
    command = [binary, "start", "--config", config]
    server = Server("robust-server", command, port, data, environment)
    server.admin = admin
    return server


def start_mosquitto(scratch, more=()):
    (port,) = free_ports(1)
    config = scratch / "mosquitto.conf"
    # TCP_NODELAY gives mosquitto its best results. Without it, Nagle's algorithm delays its messages.
    config.write_text(
        f"listener {port} 127.0.0.1\nallow_anonymous true\npersistence false\n"
        # By default mosquitto switches to a user that cannot read the scratch directory.
        f"set_tcp_nodelay true\nlog_type error\nuser {getpass.getuser()}\n" + "".join(f"{line}\n" for line in more)
    )
    return Server("mosquitto", [require_program("mosquitto", "mosquitto"), "-c", config], port, scratch)


def start_nats(scratch):
    (port,) = free_ports(1)
    return Server("nats-server", [nats_server(), "-a", "127.0.0.1", "-p", port], port, scratch)


def start_kafka(scratch):
    port, controller = free_ports(2)
    config = scratch / "kafka.properties"
    config.write_text(
        "process.roles=broker,controller\nnode.id=1\n"
        f"controller.quorum.voters=1@127.0.0.1:{controller}\n"
        f"listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}\n"
        f"advertised.listeners=PLAINTEXT://127.0.0.1:{port}\n"
        f"controller.listener.names=CONTROLLER\nlog.dirs={scratch}/kafka\n"
        "offsets.topic.replication.factor=1\noffsets.topic.num.partitions=1\n"
    )
    java = [require_program("java", "default-jre-headless"), "-Xmx1g", "-cp", kafka_classpath()]
    cluster = base64.urlsafe_b64encode(os.urandom(16)).decode()[:22]
    for tool in ("kafka.tools.StorageTool", "org.apache.kafka.tools.StorageTool"):
        done = subprocess.run(
            [*map(str, java), tool, "format", "-t", cluster, "-c", str(config)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        if done.returncode == 0:
            break
    return Server("kafka", [*java, "kafka.Kafka", config], port, scratch, start_timeout=120)


def start_rabbitmq(scratch):
    require_program("rabbitmq-server", "rabbitmq-server")
    found = sorted(pathlib.Path("/usr/lib/rabbitmq/lib").glob("rabbitmq_server-*/sbin/rabbitmq-server"))
    program = found[-1] if found else on_path("rabbitmq-server")
    port, distribution, epmd = free_ports(3)
    home = scratch / "rabbit"
    home.mkdir(exist_ok=True)
    (scratch / "rabbitmq.conf").write_text(f"listeners.tcp.1 = 127.0.0.1:{port}\n")
    environment = {
        "RABBITMQ_NODENAME": "bench@localhost",
        "RABBITMQ_DIST_PORT": str(distribution),
        "ERL_EPMD_PORT": str(epmd),
        "RABBITMQ_CONFIG_FILE": str(scratch / "rabbitmq"),
        "HOME": str(home),
        "RABBITMQ_MNESIA_BASE": str(home),
        "RABBITMQ_LOG_BASE": str(home),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(home / "plugins"),
    }
    return Server("rabbitmq", [program], port, scratch, environment, 120, helper_ports=(epmd,))


REFERENCE_SERVERS = {
    "mqtt": start_mosquitto,
    "nats": start_nats,
    "kafka": start_kafka,
    "amqp": start_rabbitmq,
}


def versions(server_binary):
    rabbit = output_of("dpkg-query", "-W", "-f", "${Version}", "rabbitmq-server")
    java = output_of("java", "-version").splitlines()
    mosquitto = output_of(on_path("mosquitto") or "mosquitto", "-h").splitlines()
    return {
        "robust-server": output_of(server_binary, "--version"),
        "mosquitto": mosquitto[0] if mosquitto else "",
        "nats-server": output_of(CACHE / "bin" / "nats-server", "--version"),
        "rabbitmq": rabbit,
        "kafka": f"{KAFKA_VERSION} on {java[0]}" if java else "",
    }


# Measurement.

# Each case is (protocol, name, title, robust-bench arguments, whether the case has a target).
CASES = [
    ("mqtt", "mqtt-1to1", "MQTT QoS 0, 8 pairs", "pairs --publishers 8 --window 200", True),
    ("mqtt", "mqtt-fanout", "MQTT QoS 0, 1 to 50", "fan-out --subscribers 50 --window 100", True),
    ("mqtt", "mqtt-qos1", "MQTT QoS 1, 8 pairs", "pairs --publishers 8 --window 20 --qos 1", False),
    ("mqtt", "mqtt-latency", "MQTT QoS 0, 1 to 10 at 1,000/s", "fan-out --rate 1000", False),
    ("nats", "nats-1to1", "NATS, 8 pairs", "pairs --publishers 8 --window 200", True),
    ("nats", "nats-fanout", "NATS, 1 to 50", "fan-out --subscribers 50 --window 100", True),
    ("nats", "nats-latency", "NATS, 1 to 10 at 1,000/s", "fan-out --rate 1000", False),
    ("kafka", "kafka-produce", "Kafka produce, acks=all", "publish --publishers 4 --window 2000", False),
    (
        "amqp",
        "amqp-publish",
        "AMQP publish, persistent, confirms",
        "publish --publishers 4 --window 500 --persistent",
        False,
    ),
    ("amqp", "amqp-1to1", "AMQP, 4 pairs, transient", "pairs --publishers 4 --window 200", False),
]


def bench(binary, protocol, arguments, server, options):
    """Runs the load generator once and returns its JSON report, or {"error": ...}."""
    command = [
        binary,
        *arguments.split(),
        "--protocol",
        protocol,
        "--json",
        "--address",
        f"127.0.0.1:{server.port}",
        "--server-pid",
        server.pid,
        "--duration",
        options.seconds,
        "--threads",
        options.threads,
    ]
    limit = options.seconds + 120
    try:
        done = subprocess.run(
            [str(part) for part in command],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=limit,
        )
    except subprocess.TimeoutExpired:
        return {"error": f"timed out after {limit:g} s"}
    if done.returncode != 0:
        return {"error": done.stderr.decode(errors="replace").strip()}
    return json.loads(done.stdout)


def measure_protocol(protocol, options, scratch):
    """Runs all cases of a protocol, alternating between robust-server and the reference server."""
    directory = pathlib.Path(tempfile.mkdtemp(prefix=f"{protocol}-", dir=scratch))
    results = []
    with contextlib.ExitStack() as stack:
        servers = []
        for start in (
            lambda: start_robust(options.server, protocol, directory),
            lambda: REFERENCE_SERVERS[protocol](directory),
        ):
            server = start()
            stack.callback(server.stop)
            servers.append(server)
        cases = [case for case in CASES if case[0] == protocol]
        runs = {case[1]: {server.name: [] for server in servers} for case in cases}
        for number in range(options.rounds):
            # Reverse the order in every other round.
            order = servers if number % 2 == 0 else servers[::-1]
            for _, name, _, arguments, _ in cases:
                for server in order:
                    result = bench(options.bench, protocol, arguments, server, options)
                    runs[name][server.name].append(result)
                    log_progress(f"  round {number + 1} {name} {server.name}: {brief(result)}")
        for _, name, title, arguments, target in cases:
            results.append(
                {
                    "name": name,
                    "title": title,
                    "arguments": arguments,
                    "target": target,
                    "ours": servers[0].name,
                    "theirs": servers[1].name,
                    "runs": runs[name],
                }
            )
    return results


def brief(result):
    if "error" in result:
        return result["error"]
    traffic, server = result["traffic"], result.get("server") or {}
    per_cpu = server.get("messages_per_cpu_second") or 0
    lost = f", lost {traffic['lost']}" if traffic["lost"] else ""
    return f"{traffic['arrived_per_second']:,.0f}/s, {per_cpu:,.0f} per CPU s{lost}"


def measure_footprint(options, scratch):
    """Measures startup time, idle memory, memory per connection and binary size."""
    directory = pathlib.Path(tempfile.mkdtemp(prefix="footprint-", dir=scratch))
    found = {"binary_bytes": os.stat(options.server).st_size}
    ready = [time_to_ready(options.server, directory) for _ in range(options.rounds)]
    found["ready_ms"] = ready
    idle = {}
    connections = {}
    starts = {
        "robust-server": lambda: start_robust(options.server, "mqtt", directory),
        "mosquitto": lambda: start_mosquitto(directory),
        "nats-server": lambda: start_nats(directory),
    }
    for name, start in starts.items():
        idle[name], connections[name] = [], []
        for _ in range(min(options.rounds, 3)):
            server = start()
            try:
                time.sleep(2)
                idle[name].append(server.rss())
                protocol = "nats" if name == "nats-server" else "mqtt"
                arguments = f"connections --connections {options.connections}"
                result = bench(options.bench, protocol, arguments, server, options)
            finally:
                server.stop()
            if "error" in result:
                log_progress(f"  connections {name}: {result['error']}")
                continue
            each = result["connections"]["bytes_per_connection"]
            connections[name].append(each)
            log_progress(f"  {name}: idle {idle[name][-1]:,} bytes, {each:,.0f} bytes per connection")
    found.update(idle_bytes=idle, connection_bytes=connections, connections=options.connections)
    return found


def time_to_ready(binary, scratch):
    """Returns the milliseconds from process start until /health/ready succeeds."""
    admin, *ports = free_ports(5)
    data = pathlib.Path(tempfile.mkdtemp(prefix="start-", dir=scratch))
    lines = [f'data_dir = "{data}/data"', "[http]", f'listen = ["127.0.0.1:{admin}"]']
    for name, port in zip(["mqtt", "kafka", "nats", "amqp"], ports):
        lines += [f"[{name}]", f'listen = ["127.0.0.1:{port}"]']
    config = data / "robust.toml"
    config.write_text("\n".join(lines) + "\n")
    begin = time.monotonic()
    process = subprocess.Popen(
        [str(binary), "start", "--config", str(config)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        cwd=data,
    )
    try:
        while time.monotonic() < begin + 10:
            with contextlib.suppress(OSError):
                connection = http.client.HTTPConnection("127.0.0.1", admin, timeout=1)
                connection.request("GET", "/health/ready")
                if connection.getresponse().status == 200:
                    return (time.monotonic() - begin) * 1000
            time.sleep(0.001)
        raise RuntimeError("robust-server was not ready within 10 s")
    finally:
        process.terminate()
        process.wait()


# Reporting.


def values(runs, pick):
    """Returns the value that `pick` extracts from each successful run."""
    found = []
    for one in runs:
        with contextlib.suppress(KeyError, TypeError):
            value = pick(one)
            if value is not None:
                found.append(value)
    return found


def spread(numbers, form="{:,.0f}"):
    if not numbers:
        return "failed"
    median = form.format(statistics.median(numbers))
    if len(numbers) == 1:
        return median
    return f"{median} ({form.format(min(numbers))} to {form.format(max(numbers))})"


def rate(one):
    return one["traffic"]["arrived_per_second"]


def per_cpu(one):
    return one["server"]["messages_per_cpu_second"]


def latency(key):
    return lambda one: one["traffic"]["latency"][key]


def ratios(ours, theirs, pick):
    """Returns the ratio of robust-server to the reference server for each round."""
    found = []
    for mine, other in zip(ours, theirs):
        pair = values([mine, other], pick)
        if len(pair) == 2 and pair[1]:
            found.append(pair[0] / pair[1])
    return found


def verdict(reached, text):
    return f"{'reached' if reached else 'MISSED'}: {text}"


def report(found):
    """Returns this program's part of the page as Markdown."""
    host = found["machine"]
    lines = [
        "# Benchmarks",
        "",
        ABOUT,
        "",
        f"- {found['date']}, commit {found['commit']}, {found['rounds']} rounds of"
        f" {found['seconds']:g} s, median (lowest to highest)",
        f"- {host['cpu']}, {host['cores']} cores, {host['memory_gb']} GB, {host['system']}",
    ]
    for name, version in found["versions"].items():
        if version:
            lines.append(f"- {name}: {version}")
    lines += ["", "## Rates", ""]
    lines += [
        "| case | server | messages/s | messages per CPU s | p50 us | p99 us | lost | duplicates |",
        "|---|---|---|---|---|---|---|---|",
    ]
    verdicts = []
    summary = []
    for case in found["cases"]:
        ours, theirs = case["runs"][case["ours"]], case["runs"][case["theirs"]]
        for name, runs in ((case["ours"], ours), (case["theirs"], theirs)):
            lost = sum(values(runs, lambda one: one["traffic"]["lost"]))
            duplicates = sum(values(runs, lambda one: one["traffic"]["duplicates"]))
            lines.append(
                f"| {case['title']} | {name} | {spread(values(runs, rate))}"
                f" | {spread(values(runs, per_cpu))}"
                f" | {spread(values(runs, latency('p50_us')))}"
                f" | {spread(values(runs, latency('p99_us')))} | {lost:,} | {duplicates:,} |"
            )
        cpu_ratio = ratios(ours, theirs, per_cpu)
        rate_ratio = ratios(ours, theirs, rate)
        summary.append(
            f"| {case['title']} | {case['theirs']} | {spread(cpu_ratio, '{:.2f}')} | {spread(rate_ratio, '{:.2f}')} |"
        )
        if case["target"]:
            median = statistics.median(cpu_ratio) if cpu_ratio else 0
            text = f"{case['title']}: {median:.2f} times {case['theirs']} per CPU second (at least 1)"
            verdicts.append(verdict(median >= 1, text))
    lines += [
        "",
        "## Ratios",
        "",
        "Each value is the result of robust-server divided by that of the reference server.",
        "",
    ]
    lines += ["| case | reference server | per CPU second | rate |", "|---|---|---|---|", *summary]
    footprint = found.get("footprint")
    if footprint:
        lines += ["", "## Footprint", ""]
        lines += ["| server | idle bytes | bytes per idle connection with one subscription |", "|---|---|---|"]
        for name, idle in footprint["idle_bytes"].items():
            lines.append(f"| {name} | {spread(idle)} | {spread(footprint['connection_bytes'][name])} |")
        lines += [
            "",
            f"Per connection: (RSS at {footprint['connections']:,} - RSS at 1,000) /"
            f" ({footprint['connections']:,} - 1,000). robust-server listens for all protocols.",
            "",
            f"- ready after {spread(footprint['ready_ms'], '{:.0f}')} ms",
            f"- stripped binary: {footprint['binary_bytes']:,} bytes",
        ]

        def median(numbers):
            return statistics.median(numbers) if numbers else float("inf")

        idle = median(footprint["idle_bytes"]["robust-server"])
        each = median(footprint["connection_bytes"]["robust-server"])
        ready = median(footprint["ready_ms"])
        size = footprint["binary_bytes"]
        verdicts += [
            verdict(idle <= IDLE_MAX, f"idle memory {idle:,.0f} bytes (at most {IDLE_MAX:,})"),
            verdict(each <= CONNECTION_MAX, f"idle MQTT connection {each:,.0f} bytes (at most {CONNECTION_MAX:,})"),
            verdict(ready <= READY_MAX_MS, f"ready after {ready:.0f} ms (at most {READY_MAX_MS})"),
            verdict(size <= BINARY_MAX, f"binary {size:,} bytes (at most {BINARY_MAX:,})"),
        ]
    if verdicts:
        lines += ["", "## Targets", "", *[f"- {line}" for line in verdicts]]
    failures = sorted(
        {
            f"{case['title']}, {name}: {one['error']}"
            for case in found["cases"]
            for name, runs in case["runs"].items()
            for one in runs
            if "error" in one
        }
    )
    if failures:
        lines += ["", "## Failed runs", "", *[f"- {line}" for line in failures]]
    return "\n".join(lines) + "\n"


def release_directory():
    """Returns Cargo's release directory, which `make build` uses."""
    cache = os.environ.get("ROBUSTMQ_CACHE", pathlib.Path.home() / ".cache" / "robustmq")
    target = os.environ.get("CARGO_TARGET_DIR", pathlib.Path(cache) / "target")
    return pathlib.Path(target) / "release"


def build(options):
    """Builds the binaries unless the options name them, and resolves their paths."""
    if not (options.server and options.bench):
        run("make", "build", cwd=ROOT, stdout=sys.stderr)
    options.server = pathlib.Path(options.server or release_directory() / "robust-server").resolve()
    options.bench = pathlib.Path(options.bench or release_directory() / "robust-bench").resolve()


def raise_descriptor_limit(options):
    """Raises the file descriptor limit to its maximum, and caps the connection count to leave some spare."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    options.connections = min(options.connections, hard - 1_100)


def parse():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--threads", type=int, default=1, help="threads of the load generator")
    parser.add_argument("--connections", type=int, default=20_000)
    parser.add_argument("--only", default="mqtt,nats,kafka,amqp,footprint")
    parser.add_argument("--server", help="a robust-server binary, instead of building one")
    parser.add_argument("--bench", help="a robust-bench binary, instead of building one")
    parser.add_argument("--print", action="store_true", help="print the page, write no files")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds must be at least 1 and --seconds above 0")
    build(options)
    return options


def main():
    options = parse()
    (CACHE / "bin").mkdir(parents=True, exist_ok=True)
    raise_descriptor_limit(options)
    parts = options.only.split(",")
    now = datetime.datetime.now(datetime.UTC)
    found = {
        "date": now.strftime("%Y-%m-%d"),
        "commit": commit(),
        "machine": machine(),
        "rounds": options.rounds,
        "seconds": options.seconds,
        "cases": [],
    }
    scratch = pathlib.Path(tempfile.mkdtemp(prefix="robustmq-bench-"))
    try:
        for protocol in REFERENCE_SERVERS:
            if protocol in parts:
                log_progress(f"{protocol}:")
                found["cases"] += measure_protocol(protocol, options, scratch)
        if "footprint" in parts:
            log_progress("footprint:")
            found["footprint"] = measure_footprint(options, scratch)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    found["versions"] = versions(options.server)
    page = report(found)
    print(page)
    if not options.print:
        put_head(page, SECTIONS)
        log_progress(f"wrote docs/benchmarks.md and {save_results(found)}")


if __name__ == "__main__":
    main()
