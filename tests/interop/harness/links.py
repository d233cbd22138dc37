"""Servers that are joined by leaf node links, and a proxy that makes a link slow or cuts it."""

import contextlib
import json
import os
import queue
import re
import socket
import subprocess
import threading
import time
import urllib.request
import uuid
from pathlib import Path

from .cluster import BalancedCluster
from .nats import RawClient
from .server import HOST, Server, reserve_port
from .waiting import TIMEOUT, wait_until


def nats_server_binary():
    return Path(os.environ.get("ROBUSTMQ_CACHE") or Path.home() / ".cache/robustmq") / "bin/nats-server"


class NatsServer:
    """A nats-server process with JetStream. `leafnodes` is the content of that block of its configuration."""

    is_robustmq = False

    def __init__(self, directory, name, leafnodes, more=""):
        self.domain, self.ports = name, {"nats": reserve_port(), "http": reserve_port()}
        self.log_path = directory / "server.log"
        self.config = directory / "nats.conf"
        self.config.write_text(
            f"server_name: {name}\nlisten: {HOST}:{self.ports['nats']}\nhttp: {HOST}:{self.ports['http']}\n"
            f'jetstream {{ store_dir: "{directory}/data", domain: {name} }}\nleafnodes {{\n{leafnodes}\n}}\n{more}\n'
        )
        self.start()

    def start(self):
        with self.log_path.open("wb") as log:
            command = [nats_server_binary(), "-c", self.config]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        wait_until(self._is_ready, "nats-server is ready", 30)

    def stop(self):
        self.process.terminate()
        self.process.wait(30)

    def _is_ready(self):
        assert self.process.poll() is None, self.log()
        return "Server is ready" in self.log()

    def address(self, protocol):
        return HOST, self.ports[protocol]

    def log(self):
        return self.log_path.read_text()

    def close(self):
        self.process.kill()
        self.process.wait(10)


class Network:
    """Starts servers and proxies, and stops them at the end. A server's name is also its JetStream domain."""

    def __init__(self, directory):
        self.directory = Path(directory)
        self.servers, self.proxies = {}, []

    def _directory(self, name):
        (self.directory / name).mkdir()
        return self.directory / name

    def robustmq(self, name, /, hub=None, more="", **keys):
        """Starts RobustMQ with a leaf node listener and further `[leafnode]` keys. `hub` is the port of its hub."""
        port = reserve_port()
        keys = {keys.pop("listener", "listen"): [f"{HOST}:{keys.pop('port', port)}"]} | keys
        if hub:
            keys["urls"] = [f"nats-leaf://{HOST}:{hub}"]
        lines = "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items())
        more = f'[jetstream]\ndomain = "{name}"\n[leafnode]\n{lines}{more}'
        server = Server(self._directory(name), 2, more, sections={"node": [f'name = "{name}"']})
        server.domain, server.leaf_port = name, port
        self.servers[name] = server
        return server

    def cluster(self, name, hub=None):
        """Starts three nodes of RobustMQ. `leaf_port` is that of a follower, and `hub` is the port of their hub."""
        more = f'[jetstream]\ndomain = "{name}"\n[leafnode]\nlisten = ["{HOST}:0"]\n'
        more += f'urls = ["nats-leaf://{HOST}:{hub}"]\n' if hub else ""
        self.servers[name] = server = BalancedCluster(self._directory(name), 2, more=more)
        follower = server.cluster.others(server.leader)[0]
        server.domain, server.leaf_port = name, int(re.search(r"listening leafnode \S+:(\d+)", follower.log())[1])
        return server

    def nats(self, name, hub=None, remote="", listener="", more=""):
        """Starts nats-server. `remote` and `listener` are further options of its hub and of its leaf node port."""
        port = reserve_port()
        if hub:
            remote += f'\nurl: "nats-leaf://{HOST}:{hub}"'
        remotes = f"remotes: [{{\n{remote}\n}}]" if remote else ""
        leafnodes = f"listen: {HOST}:{port}\n{listener}\n{remotes}"
        self.servers[name] = server = NatsServer(self._directory(name), name, leafnodes, more)
        server.leaf_port = port
        return server

    def proxy(self, port, **options):
        self.proxies.append(Proxy(port, **options))
        return self.proxies[-1]

    def logs(self):
        return "".join(f"--- {name} ---\n{server.log()[-3000:]}\n" for name, server in self.servers.items())

    def close(self):
        for one in (*self.servers.values(), *self.proxies):
            one.close()


def leafs(server):
    """Returns the links in `/leafz`."""
    with urllib.request.urlopen(f"http://{HOST}:{server.ports['http']}/leafz", timeout=TIMEOUT) as response:
        return json.load(response)["leafs"] or []


class RawLink(RawClient):
    """A socket on a leaf node port that has sent nothing."""

    def __init__(self, port):
        self.socket, self.buffer = socket.create_connection((HOST, port), TIMEOUT), b""


class Client(RawClient):
    """A NATS client that can wait until its subscriptions have reached another server."""

    def __init__(self, server, **connect):
        super().__init__(server.address("nats"), **connect)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def next_line(self):
        while (line := super().next_line()) == b"PING":
            self.send("PONG\r\n")
        return line

    def publish(self, subject, payload=b"", reply=""):
        return self.send(f"PUB {subject} {reply} {len(payload)}\r\n".encode() + payload + b"\r\n")

    def until(self, subject):
        """Returns the messages before the next one on this subject."""
        messages = []
        while (message := self.message())[0] != subject.encode():
            messages.append(message)
        return messages


def settle(subscriber, publisher, seconds=TIMEOUT):
    """Waits until the earlier subscriptions of one client are known to the server of the other.

    A link keeps the order of subscriptions. So a further one is added, and is published to until a message arrives.
    """
    subject = f"sync.{uuid.uuid4().hex}"
    subscriber.send(f"SUB {subject} {subject}\r\nUNSUB {subject} 1\r\n")
    subscriber.socket.settimeout(0.05)

    def arrives():
        publisher.publish(subject)
        with contextlib.suppress(TimeoutError):
            return subscriber.until(subject) == []

    wait_until(arrives, "the link carries a message", seconds)
    subscriber.socket.settimeout(TIMEOUT)


class Proxy:
    """A TCP proxy with a rate in bytes per second, a one-way delay in seconds, and a buffer without a limit."""

    def __init__(self, target, rate=None, delay=0.0):
        self.target, self.rate, self.delay = target, rate, delay
        self.listener = socket.create_server((HOST, 0))
        self.port = self.listener.getsockname()[1]
        self.connections, self.abandoned, self.is_open = [], [], True
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                near, _ = self.listener.accept()
                if not self.is_open:
                    self.abandoned.append(near)
                    continue
                try:
                    pair = (near, socket.create_connection((HOST, self.target)))
                except ConnectionError:
                    near.close()
                else:
                    self.connections.append(pair)
                    for source, sink in (pair, pair[::-1]):
                        source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                        chunks = queue.SimpleQueue()
                        threading.Thread(target=self._read, args=(source, chunks), daemon=True).start()
                        threading.Thread(target=self._write, args=(sink, chunks), daemon=True).start()

    def _read(self, source, chunks):
        idle_at = 0.0
        with contextlib.suppress(OSError):
            # Small chunks keep a limited rate even, but cannot carry the traffic of a benchmark.
            while data := source.recv(4096 if self.rate else 1 << 18):
                idle_at = max(idle_at, time.monotonic()) + (len(data) / self.rate if self.rate else 0)
                chunks.put((idle_at + self.delay, data))
        chunks.put((idle_at + self.delay, b""))

    def _write(self, sink, chunks):
        with contextlib.suppress(OSError):
            while True:
                due, data = chunks.get()
                time.sleep(max(0.0, due - time.monotonic()))
                if sink in self.abandoned:
                    return
                if not data:
                    return sink.shutdown(socket.SHUT_RDWR)
                sink.sendall(data)

    def cut(self, notify=(0,)):
        """Ends the connections. Only the connecting side (0) or the target (1) in `notify` notices it."""
        pairs, self.connections = self.connections, []
        for pair in pairs:
            self.abandoned += pair
            for side in notify:
                with contextlib.suppress(OSError):
                    pair[side].shutdown(socket.SHUT_RDWR)

    def close(self):
        self.cut((0, 1))
        with contextlib.suppress(OSError):
            self.listener.shutdown(socket.SHUT_RDWR)
        for one in (self.listener, *self.abandoned):
            one.close()
