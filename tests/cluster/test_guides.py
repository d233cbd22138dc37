"""An operator follows the guides on hosts with their own networks and clocks, and the clients notice nothing."""

import contextlib
import itertools
import json
import re
import signal
import subprocess
import time
from pathlib import Path

import pytest

import default_clients as clients
from harness.api import Api
from harness.cluster import SECRET
from harness.server import binary, plain_environment, shifted_clock
from harness.waiting import let_time_pass, wait_until

pytestmark = pytest.mark.slow

REPOSITORY = Path(__file__).resolve().parents[2]
GUIDE = (REPOSITORY / "docs/guides/deploy/cluster.md").read_text()
# These times are in seconds.
CLOCK_OFFSETS = ["+0", "+3", "-2", "+1", "-3", "+2"]
STEP_TIMEOUT = 180
WILL_DELAY = 30
FAILOVERS = 10
# All hosts share one machine. The reference recommends a longer timeout for that.
BUSY_MACHINE = {"ROBUST_SERVER_CLUSTER_ELECTION_TIMEOUT": "3s"}


def guide_block(text):
    """Returns the first code block of the guide that contains a text."""
    return next(block for block in re.findall(r"```\w+\n(.*?)```", GUIDE, re.DOTALL) if text in block)


class Host:
    """A machine with the configuration of the Debian package. Its files are in one directory."""

    def __init__(self, network, directory, number):
        self.name = f"node{number}"
        self.host, self.namespace = network.add_host(number, delay_ms=1)
        self.ports = {"http": 8088}
        self.clock = shifted_clock(CLOCK_OFFSETS[number - 1])
        self.directory = directory / self.name
        self.directory.mkdir()
        self.config = self.directory / "robust.toml"
        self.config.write_text(self.localize((REPOSITORY / "packaging/robust.toml").read_text()))
        self.log = self.directory / "server.log"
        self.settings = {}
        self.applications = []
        # The package starts its service at the installation.
        self.start()

    def localize(self, text):
        return text.replace("/etc/robust", str(self.directory)).replace("/var/lib/robust", f"{self.directory}/data")

    def start(self):
        command = ["nsenter", f"--net={self.namespace}", binary(), "start", "--config", self.config]
        with self.log.open("ab") as log:
            environment = plain_environment() | self.clock | self.settings
            self.process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)

    def stop(self):
        self.process.terminate()
        assert self.process.wait(STEP_TIMEOUT) == 0

    def kill(self):
        self.process.kill()
        self.process.wait()

    @contextlib.contextmanager
    def killed(self):
        self.kill()
        yield
        self.start()

    @contextlib.contextmanager
    def frozen(self):
        self.process.send_signal(signal.SIGSTOP)
        yield
        self.process.send_signal(signal.SIGCONT)

    def run(self, script):
        """Runs shell commands on this machine, with the password as their input. Returns their output."""
        environment = plain_environment() | {"HOME": str(self.directory)}
        environment["PATH"] = f"{binary().parent}:{environment['PATH']}"
        command = ["nsenter", f"--net={self.namespace}", "sh", "-ec", self.localize(script)]
        options = {"capture_output": True, "text": True, "timeout": STEP_TIMEOUT}
        done = subprocess.run(command, env=environment, cwd=self.directory, input=clients.PASSWORD, **options)
        assert done.returncode == 0, f"{self.name}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def await_health(self, flag=""):
        self.run(f"robust-server healthcheck {flag} --wait {STEP_TIMEOUT - 10}")

    def configure_cluster(self):
        self.await_health("--ready")
        (self.directory / "cluster-secret").write_text(SECRET)
        settings = guide_block("[cluster]").replace("node1", self.name)
        settings = settings.replace('listen = "10.0.0.1:', f'listen = "{self.host}:')
        self.config.write_text(self.config.read_text() + self.localize(settings))
        self.settings = BUSY_MACHINE
        self.stop()
        self.start()
        self.await_health()

    def close_applications(self):
        for application in self.applications:
            application.is_stopping = True
        while self.applications:
            self.applications.pop().close()


class Deployment:
    """The hosts and their clients. The operator works on the second host, which is never removed."""

    def __init__(self, network, directory, stack):
        self.network = network
        self.directory = directory
        self.stack = stack
        self.numbers = itertools.count(1)
        self.client_numbers = itertools.count(1)
        self.hosts = []
        for _ in range(3):
            self.install()

        self.operator = self.hosts[1]
        self.operator.run(guide_block("cluster init").replace("setup", "setup --password-stdin"))
        self.await_copies(3)

        self.api = Api(self.operator, clients.USER, clients.PASSWORD)
        _, key = self.api.request("POST", f"users/{clients.USER}/access-keys")
        self.access_key = {"key": key["access_key"], "secret": key["secret_key"]}
        self.kafka = clients.Kafka("all", [host.host for host in self.hosts])
        stack.callback(self.kafka.close)
        for host in self.hosts:
            self.connect(host)

    def install(self):
        host = Host(self.network, self.directory, next(self.numbers))
        self.stack.callback(lambda: print(f"--- {host.name} ---\n{host.log.read_text()[-3000:]}"))
        self.stack.callback(host.kill)
        self.hosts.append(host)
        host.configure_cluster()
        return host

    def connect(self, host):
        """Starts an application of each protocol on a host, as soon as it is ready."""
        host.await_health("--ready")
        name = f"{host.name}-{next(self.client_numbers)}"
        kinds = (clients.Mqtt, clients.Amqp, clients.Amqp10, clients.JetStream)
        host.applications = [kind(name, host.host) for kind in kinds]
        host.applications.append(clients.RocketMq(name, host.host, self.access_key))
        self.stack.callback(host.close_applications)
        self.check_clients()

    def check_clients(self):
        clients.check([self.kafka, *(one for host in self.hosts for one in host.applications)])

    def stop(self, host):
        """Stops a node with a connected device, which then returns through another node."""
        self.check_clients()
        host.close_applications()
        name = f"device-{next(self.client_numbers)}"
        device = clients.mqtt_client(name)
        device.will_set(f"wills/{name}", "offline", qos=1, retain=True)
        other = next(one for one in self.hosts if one is not host)
        device.on_disconnect = lambda *_: device.connect_async(other.host)

        with clients.connected(device, host.host):
            host.await_health("--stoppable")
            host.stop()
            wait_until(lambda: device.host == other.host and device.is_connected(), "the device returns", WILL_DELAY)
        self.stopped_at = time.monotonic()
        self.check_clients()

    def status(self):
        return json.loads(self.operator.run("robust-ctl cluster status -o json"))

    def await_copies(self, count):
        """Waits until shard 0 and the only data shard have this many voters, which are in sync."""

        def has_copies():
            status = self.status()
            (shard,) = status["shards"]
            meta = [node["in_sync"] for node in status["nodes"] if node["replica"] == "voter"]
            data = [replica["in_sync"] and replica["voter"] for replica in shard["replicas"]]
            return meta == data == [True] * count and not shard["moving"]

        wait_until(has_copies, f"both shards have {count} voters", STEP_TIMEOUT, interval=1)


def test_clients_notice_no_restart_replacement_or_growth_and_five_nodes_survive_two_kills(network, tmp_path):
    with contextlib.ExitStack() as stack:
        deployment = Deployment(network, tmp_path, stack)
        hosts = deployment.hosts
        operator = deployment.operator
        for host in hosts * 2:
            deployment.stop(host)
            host.start()
            deployment.connect(host)

        # Replacing the leader of both shards is the hardest case.
        old = hosts[0]
        new = deployment.install()
        deployment.connect(new)
        deployment.await_copies(3)
        for shard in (1, 0):
            operator.run(f"robust-ctl cluster transfer-leader --shard {shard} {old.name}")
        operator.run(f"robust-ctl cluster replace {old.name} {new.name} --yes")
        deployment.stop(old)
        hosts.remove(old)

        for copies in (3, 5):
            deployment.connect(deployment.install())
            deployment.await_copies(copies)
        let_time_pass(max(0, deployment.stopped_at + WILL_DELAY + 5 - time.monotonic()), "a will would be due")
        deployment.check_clients()
        assert "wills" not in str(deployment.api.all("retained"))

        # The two nodes that have joined last must now complete the quorum.
        for shard, host in enumerate(hosts[1:3]):
            operator.run(f"robust-ctl cluster transfer-leader --shard {shard} {host.name}")
        deployment.check_clients()
        for host in hosts:
            host.close_applications()
        for host in hosts[1:3]:
            host.kill()
            hosts.remove(host)
        deployment.check_clients()
        for host in hosts:
            deployment.connect(host)
    assert not [log for log in tmp_path.glob("*/server.log") if "panicked" in log.read_text()]


@contextlib.contextmanager
def subscribed_device(name, host, returns):
    """Connects a clean session with a will and a QoS 1 subscription, which a failover disconnects."""
    device = clients.mqtt_client(name, reconnect_on_failure=returns)
    device.will_set(f"wills/{name}", "offline", qos=1, retain=True)
    subscriptions = []
    device.on_connect = lambda *_: device.subscribe("commands", qos=1)
    device.on_subscribe = lambda *_: subscriptions.append(name)
    with clients.connected(device, host.host):
        wait_until(lambda: subscriptions, f"{name} has subscribed", STEP_TIMEOUT)
        yield
        if returns:
            wait_until(lambda: len(subscriptions) > 1, f"{name} returns", WILL_DELAY)
        else:
            wait_until(lambda: not device.is_connected(), f"{name} is disconnected", WILL_DELAY)


def test_ten_failovers_keep_durable_amqp_clients_and_publish_only_the_wills_of_absent_devices(network, tmp_path):
    with contextlib.ExitStack() as stack:
        deployment = Deployment(network, tmp_path, stack)
        leader, *others = deployment.hosts
        for host in deployment.hosts:
            host.close_applications()
        for host in others:
            host.applications = [kind(host.name, host.host) for kind in (clients.DurableAmqp, clients.DurableAmqp10)]

        absent = set()
        faults = itertools.cycle(itertools.product(others, (leader.killed, leader.frozen)))
        for number, (host, fault) in enumerate(itertools.islice(faults, FAILOVERS)):
            deployment.await_copies(3)
            for shard in (1, 0):
                deployment.operator.run(f"robust-ctl cluster transfer-leader --shard {shard} {leader.name}")
            deployment.check_clients()

            absent.add(f"wills/absent-{number}")
            with (
                subscribed_device(f"returning-{number}", host, returns=True),
                subscribed_device(f"absent-{number}", host, returns=False),
                fault(),
            ):
                # A Kafka client waits for a frozen broker until its request times out.
                clients.check([one for other in others for one in other.applications])

        let_time_pass(WILL_DELAY + 5, "the last will is due")
        deployment.check_clients()
        assert (
            set(re.findall(r"wills/[\w-]+", str(deployment.api.all("retained")).replace("wills.", "wills/"))) == absent
        )
    assert not [log for log in tmp_path.glob("*/server.log") if "panicked" in log.read_text()]
