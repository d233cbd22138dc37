"""Starts robust-server and the other brokers on free loopback ports. scripts/install-peers.sh installs the latter."""

import contextlib
import getpass
import os
import pathlib
import re
import signal
import socket
import subprocess
import tempfile
import time

from .environment import CACHE, output_of, run

CONDA = CACHE / "peers" / "conda"
MOSQUITTO = CONDA / "sbin" / "mosquitto"
NATS_SERVER = CACHE / "bin" / "nats-server"
KAFKA = CACHE / "peers" / "kafka"
# The options with which Kafka's start script runs the broker.
KAFKA_JVM = "-Xms1g -Xmx1g -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35".split()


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


def is_open(port, host="127.0.0.1"):
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex((host, port)) == 0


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


class ProcessUsage:
    """Reads the memory and the CPU time of the process `self.pid`."""

    def status_bytes(self, field):
        status = pathlib.Path(f"/proc/{self.pid}/status").read_text()
        return int(re.search(rf"^{field}:\s+(\d+)", status, re.MULTILINE)[1]) * 1024

    def rss(self):
        return self.status_bytes("VmRSS")

    def peak_rss(self):
        """Returns the highest resident memory since the start or since `reset_peak_rss`, in bytes."""
        return self.status_bytes("VmHWM")

    def reset_peak_rss(self):
        pathlib.Path(f"/proc/{self.pid}/clear_refs").write_text("5")

    def cpu_seconds(self):
        """Returns the user and system time of all threads."""
        # This is the clock that clock_getcpuclockid(3) returns on Linux. /proc only counts in steps of 10 ms.
        return time.clock_gettime(~self.pid << 3 | 2)

    def sleeps(self):
        """Returns the voluntary context switches of the current threads."""
        threads = (path.read_text() for path in pathlib.Path(f"/proc/{self.pid}/task").glob("*/status"))
        return sum(int(re.search(r"\nvoluntary_ctxt_switches:\s+(\d+)", status)[1]) for status in threads)

    def wait_until_idle(self, timeout=3):
        """Waits until the server uses less than a tenth of a core, so that it has finished its deferred work."""
        end = time.monotonic() + timeout
        while time.monotonic() < end:
            before = self.cpu_seconds()
            time.sleep(0.2)
            if self.cpu_seconds() - before < 0.02:
                return


class Server(ProcessUsage):
    """A running server. Processes that still listen on `helper_ports` after it exits are stopped too."""

    def __init__(self, name, command, port, scratch, environment=None, start_timeout=60, helper_ports=()):
        self.name, self.port, self.helper_ports = name, port, helper_ports
        self.command, self.scratch, self.start_timeout = [str(part) for part in command], scratch, start_timeout
        self.environment = dict(os.environ, **(environment or {}))
        self.log = scratch / f"{name}.log"
        self.start()

    def launch(self):
        with open(self.log, "wb") as log:
            self.process = subprocess.Popen(
                self.command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.scratch,
                env=self.environment,
            )

    def start(self):
        """Starts the process and waits until it listens."""
        self.launch()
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


def start_robust(binary, protocol, scratch, environment=None, settings=""):
    names = ["mqtt", "kafka", "nats", "amqp"]
    *ports, admin = free_ports(5)
    data = pathlib.Path(tempfile.mkdtemp(prefix="robust-", dir=scratch))
    lines = [f'data_dir = "{data}/data"', "[node]", 'log_level = "warn"']
    lines += ["[http]", f'listen = ["127.0.0.1:{admin}"]']
    for name, port in zip(names, ports):
        lines += [f"[{name}]", f'listen = ["127.0.0.1:{port}"]']
    config = data / "robust.toml"
    config.write_text("\n".join([*lines, settings]))
    port = dict(zip(names, ports))[protocol]
    command = [binary, "start", "--config", config]
    server = Server("robust-server", command, port, data, environment)
    server.admin = admin
    return server


def start_mosquitto(scratch):
    (port,) = free_ports(1)
    config = scratch / "mosquitto.conf"
    # TCP_NODELAY gives mosquitto its best results. Without it, Nagle's algorithm delays its messages. With its
    # default queue limit, it drops QoS 1 messages in the fan-in scenario.
    config.write_text(
        f"listener {port} 127.0.0.1\nallow_anonymous true\npersistence false\nmax_queued_messages 0\n"
        # By default mosquitto switches to a user that cannot read the scratch directory.
        f"set_tcp_nodelay true\nlog_type error\nuser {getpass.getuser()}\n"
    )
    return Server("mosquitto", [MOSQUITTO, "-c", config], port, scratch)


def start_nats(scratch):
    (port,) = free_ports(1)
    command = [NATS_SERVER, "--addr", "127.0.0.1", "--port", port, "--jetstream", "--store_dir", scratch]
    return Server("nats-server", command, port, scratch)


def start_nats_for_mqtt(scratch, syncs):
    """Starts nats-server with an MQTT port. With `syncs`, it calls fsync before it acknowledges a QoS 1 message."""
    port, nats = free_ports(2)
    config, interval = scratch / "nats.conf", ", sync_interval: always" if syncs else ""
    config.write_text(
        f'server_name: bench\nlisten: "127.0.0.1:{nats}"\njetstream {{ store_dir: "{scratch}"{interval} }}\n'
        f'mqtt {{ listen: "127.0.0.1:{port}" }}\n'
    )
    return Server("nats-server", [NATS_SERVER, "--config", config], port, scratch)


def format_kafka(config):
    """Formats the data directory of a Kafka broker, and returns the command that runs the broker."""
    storage_tool = ["java", "-XX:TieredStopAtLevel=1", "-cp", KAFKA / "*", "kafka.tools.StorageTool"]
    run(*storage_tool, "format", "-t", "MkU3OEVBNTcwNTJENDM2Qg", "-c", config, capture_output=True, timeout=120)
    return ["java", *KAFKA_JVM, "-cp", KAFKA / "*", "kafka.Kafka", config]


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
        "transaction.state.log.replication.factor=1\ntransaction.state.log.min.isr=1\n"
        "share.coordinator.state.topic.replication.factor=1\nshare.coordinator.state.topic.min.isr=1\n"
        "group.initial.rebalance.delay.ms=0\n"
    )
    return Server("kafka", format_kafka(config), port, scratch, start_timeout=120)


def start_rabbitmq(scratch, name="bench", epmd=None, seed=None, plugins="", settings=()):
    """Starts RabbitMQ. The nodes of a cluster share `scratch` and the port `epmd`, and join the node named `seed`."""
    port, distribution, own_epmd = free_ports(3)
    epmd = epmd or own_epmd
    home = scratch / "rabbit"
    home.mkdir(exist_ok=True)
    lines = [f"listeners.tcp.1 = 127.0.0.1:{port}", *settings]
    if seed:
        lines += ["cluster_formation.peer_discovery_backend = classic_config"]
        lines += [f"cluster_formation.classic_config.nodes.{node} = {node}@localhost" for node in (seed, name)]
    (scratch / f"{name}.conf").write_text("\n".join(lines) + "\n")
    (home / "plugins").write_text(f"[{plugins}].\n")
    environment = {
        "PATH": f"{CONDA / 'bin'}:{os.environ['PATH']}",
        "RABBITMQ_NODENAME": f"{name}@localhost",
        "RABBITMQ_DIST_PORT": str(distribution),
        "ERL_EPMD_PORT": str(epmd),
        "RABBITMQ_CONFIG_FILE": str(scratch / name),
        "HOME": str(home),
        "RABBITMQ_MNESIA_BASE": str(home),
        "RABBITMQ_LOG_BASE": str(home),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(home / "plugins"),
    }
    command = [CONDA / "lib/rabbitmq/sbin/rabbitmq-server"]
    return Server(f"rabbitmq-{name}", command, port, scratch, environment, 120, helper_ports=() if seed else (epmd,))


def version_in(directory, prefix):
    """Returns the version in the name of the file that starts with `prefix`."""
    name = next(directory.glob(f"{prefix}-[0-9]*")).name
    return re.search(r"-(\d+(?:\.\d+)+)", name)[1]


def version_of(name):
    """Returns the version of a program that scripts/install-peers.sh has installed."""
    if name == "kafka":
        java = re.search(r'version "(.*?)"', output_of("java", "-version"))[1]
        return f"{version_in(KAFKA, 'kafka-server')} on Java {java}"
    if name == "perftest":
        return version_in(CACHE / "peers" / "perftest", "perf-test")
    if name in ("mosquitto", "rabbitmq"):
        return version_in(CONDA / "conda-meta", "rabbitmq-server" if name == "rabbitmq" else name)
    return re.search(r"\d+(?:\.\d+)+", output_of(CACHE / "bin" / name, "--version"))[0]
