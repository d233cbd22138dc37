"""RocketMQ for the tests: the Python gRPC client, a raw remoting client, the Java programs and Apache RocketMQ."""

import asyncio
import base64
import contextlib
import hmac
import json
import os
import socket
import struct
import subprocess
from pathlib import Path

from .api import Api
from .server import HOST, reserve_port
from .waiting import TIMEOUT, wait_until

REPOSITORY = Path(__file__).resolve().parents[3]
SOURCES = REPOSITORY / "tests/interop/clients/rocketmq"
PEERS = Path(os.environ.get("ROBUSTMQ_CACHE") or Path.home() / ".cache/robustmq") / "peers"
# Short runs start faster with these options.
BRIEF_JVM = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
PASSWORD = "a password for tests"


def jars(name):
    """Installs the jars of `grpc`, `remoting` or `apache`, and returns their class path."""
    subprocess.run([REPOSITORY / "scripts/install-peers.sh", f"rocketmq-{name}"], check=True)
    return f"{PEERS}/rocketmq-{name}/*"


def java_command(client, program, directory, options=BRIEF_JVM):
    """Compiles a program with the jars of `grpc`, `remoting` or `apache`, and returns the command that runs it."""
    path, sources = jars(client), [SOURCES / "Scenarios.java", SOURCES / client / f"{program}.java"]
    compiler = ["javac", *(f"-J{option}" for option in BRIEF_JVM), "-encoding", "UTF-8", "-proc:none"]
    subprocess.run([*compiler, "-cp", path, "-d", directory, *sources], check=True)
    # The clients write their logs and local offsets into the home directory.
    return ["java", *options, f"-Duser.home={directory}", "-cp", f"{directory}:{path}", program]


def create_access_key(server):
    """Creates the first user. The clients then sign their requests."""
    status, body = Api(server).request("POST", "setup", {"user": "admin", "password": PASSWORD})
    assert status == 201, body
    status, body = Api(server, "admin", PASSWORD).request("POST", "users/admin/access-keys")
    assert status == 201, body
    return body["access_key"], body["secret_key"]


def configuration(address, key="", secret="", namespace=""):
    # The import creates a log directory, so only the tests that use the client import it.
    import rocketmq

    credentials = rocketmq.Credentials(key, secret)
    return rocketmq.ClientConfiguration(f"{address[0]}:{address[1]}", credentials, namespace, int(TIMEOUT))


@contextlib.contextmanager
def started(client):
    # The startup sometimes asks for the event loop of this thread, which `asyncio.run` removes. The client logs the
    # error, and continues without its telemetry stream.
    asyncio.set_event_loop(client.rpc_client.get_channel_io_loop())
    client.startup()
    try:
        yield client
    finally:
        client.shutdown()


def producer(address, topic, checker=None, **login):
    import rocketmq

    return started(rocketmq.Producer(configuration(address, **login), [topic], checker))


def simple_consumer(address, topic, group, expression=None, wait=1, **login):
    import rocketmq

    subscription = {topic: expression or rocketmq.FilterExpression()}
    return started(rocketmq.SimpleConsumer(configuration(address, **login), group, subscription, await_duration=wait))


def message(topic, body, properties=None, **fields):
    import rocketmq

    built = rocketmq.Message()
    built.topic, built.body = topic, body
    for name, value in fields.items():
        setattr(built, name, value)
    for name, value in (properties or {}).items():
        built.add_property(name, value)
    return built


def receive(consumer, count=1, invisible=60, seconds=TIMEOUT):
    """Returns at least `count` messages of a simple consumer."""
    found = []
    wait_until(lambda: found.extend(consumer.receive(32, invisible) or ()) or len(found) >= count, "arrival", seconds)
    return found


class RemotingClient:
    """A connection that sends one remoting request at a time."""

    def __init__(self, address, key="", secret=""):
        self.socket, self.key, self.secret = socket.create_connection(address, TIMEOUT), key, secret
        self.input = self.socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.input.close()
        self.socket.close()

    def frame(self, code, body=b"", **fields):
        """Returns an encoded request, which is signed if the client has a key."""
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        fields = {name: str(value) for name, value in fields.items()}
        if self.key:
            fields["AccessKey"] = self.key
            content = "".join(value for _, value in sorted(fields.items())).encode() + body
            fields["Signature"] = base64.b64encode(hmac.digest(self.secret.encode(), content, "sha1")).decode()
        return self.encode({"code": code, "language": "JAVA", "version": 453, "extFields": fields}, body)

    @staticmethod
    def encode(header, body):
        header = json.dumps(header).encode()
        return struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body

    def request(self, code, body=b"", **fields):
        """Returns the header and the body of the response."""
        self.socket.sendall(self.frame(code, body, **fields))
        return self.response()

    def next_frame(self):
        """Returns the header and the body of the next response or request of the server."""
        size, header_size = struct.unpack(">II", self.input.read(8))
        return json.loads(self.input.read(header_size)), self.input.read(size - 4 - header_size)

    def response(self):
        """Returns the header and the body of the next response."""
        while True:
            header, body = self.next_frame()
            if header["flag"] & 1:
                return header, body

    def call(self, code, body=b"", **fields):
        """Returns the fields of a successful response."""
        header, _ = self.request(code, body, **fields)
        assert header["code"] == 0, header
        return header.get("extFields", {})

    def create_topic(self, topic, queues=4, kind="NORMAL"):
        counts = {"readQueueNums": queues, "writeQueueNums": queues, "perm": 6, "order": "false"}
        fixed = {"defaultTopic": "TBW102", "topicFilterType": "SINGLE_TAG", "attributes": f"+message.type={kind}"}
        self.call(17, topic=topic, **counts, **fixed)

    def create_group(self, group, fifo=False, retries=16):
        policy = {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [1000] * 18}}
        settings = {"consumeMessageOrderly": fifo, "retryMaxTimes": retries, "groupRetryPolicy": policy}
        self.call(200, {"groupName": group, **settings})

    def send(self, topic, body, properties=None, queue=0, flags=0):
        """Returns the header of the response."""
        encoded = "".join(f"{name}\1{value}\2" for name, value in (properties or {}).items())
        return self.request(310, body, a="producers", b=topic, e=queue, f=flags, i=encoded)[0]

    def pull(self, topic, group, offset=0, queue=0, wait_ms=0, count=32):
        """Returns the header of the response, and the body and properties of each message."""
        where = {"consumerGroup": group, "topic": topic, "queueId": queue, "queueOffset": offset}
        header, rest = self.request(11, **where, maxMsgNums=count, sysFlag=6, suspendTimeoutMillis=wait_ms)
        messages = []
        while rest:
            size, body_size = struct.unpack_from(">I80xI", rest)
            body, tail, rest = rest[88 : 88 + body_size], rest[88 + body_size : size], rest[size:]
            pairs = tail[tail[0] + 3 :].decode().split("\2")[:-1]
            messages.append((body, dict(pair.split("\1") for pair in pairs)))
        return header, messages


class ApacheRocketMq:
    """A name server, and a broker with a proxy in its process. Sends are synced to the disk."""

    is_robustmq = False

    def __init__(self, directory, options=BRIEF_JVM):
        directory, self.processes = Path(directory), []
        self.ports = {name: reserve_port() for name in ("rocketmq", "rocketmq_remoting", "broker", "ha", "proxy")}
        name_server = f"{HOST}:{self.ports['rocketmq_remoting']}"
        broker = {
            "brokerIP1": HOST,
            "bindAddress": HOST,
            "listenPort": self.ports["broker"],
            "haListenPort": self.ports["ha"],
            "namesrvAddr": name_server,
            "storePathRootDir": directory / "store",
            "flushDiskType": "SYNC_FLUSH",
            "mappedFileSizeCommitLog": 128 << 20,
            "diskMaxUsedSpaceRatio": 95,
            "enablePropertyFilter": "true",
            # With an interval of a few seconds, it checks and commits a transaction twice.
            "transactionCheckInterval": 12000,
            "waitTimeMillsInSendQueue": 10000,
        }
        proxy = {
            "rocketMQClusterName": "DefaultCluster",
            "grpcServerPort": self.ports["rocketmq"],
            "remotingListenPort": self.ports["proxy"],
            "useEndpointPortFromRequest": True,
            "minInvisibleTimeMillsForRecv": 1000,
        }
        (directory / "broker.conf").write_text("".join(f"{key}={value}\n" for key, value in broker.items()))
        (directory / "namesrv.conf").write_text(f"bindAddress={HOST}\nlistenPort={self.ports['rocketmq_remoting']}\n")
        (directory / "proxy.json").write_text(json.dumps(proxy))
        opened = ["java.nio", "sun.nio.ch", "jdk.internal.ref", "jdk.internal.misc", "java.lang"]
        java = ["java", *options, *(f"--add-opens=java.base/{name}=ALL-UNNAMED" for name in opened)]
        java += [f"-Duser.home={directory}", "-Drocketmq.broker.diskSpaceWarningLevelRatio=0.99", "-cp", jars("apache")]
        programs = [
            ["org.apache.rocketmq.namesrv.NamesrvStartup", "-c", "namesrv.conf"],
            ["org.apache.rocketmq.proxy.ProxyStartup", "-pm", "local", "-n", name_server]
            + ["-pc", "proxy.json", "-bc", "broker.conf"],
        ]
        self.log_path, environment = directory / "rocketmq.log", os.environ | {"ROCKETMQ_HOME": str(directory)}
        try:
            for program, port in zip(programs, ("rocketmq_remoting", "rocketmq")):
                with self.log_path.open("ab") as log:
                    process = subprocess.Popen(java + program, cwd=directory, env=environment, stdout=log, stderr=log)
                self.processes.append(process)
                wait_until(lambda port=port: self._is_listening(port), f"{program[0]} listens", 240, 0.5)
        except BaseException:
            self.close()
            raise

    def _is_listening(self, port):
        assert self.processes[-1].poll() is None, self.log()[-3000:]
        with socket.socket() as probe:
            return probe.connect_ex(self.address(port)) == 0

    def address(self, name):
        return HOST, self.ports[name]

    def log(self):
        return self.log_path.read_text(errors="replace")

    def close(self):
        for process in self.processes:
            process.kill()
            process.wait(20)
