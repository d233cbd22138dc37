"""Sends the same packets to Mosquitto and RobustMQ and reports where the responses differ.

A sequence is a list of (client, action). An action is a `Packet`, CUT (reset the connection) or ACK_ALL (acknowledge
all deliveries). A client opens a connection for its first packet and after each disconnect.

Mosquitto is single-threaded, so it has processed all earlier packets once every client has a ping response. RobustMQ
has done so once it has also stored and delivered one more message (see `Barrier`). If responses are still missing,
the comparison waits until the server has been silent for SILENCE seconds.
"""

import select
import shutil
import socket
import struct
import subprocess
import time
from collections import namedtuple

from . import mqtt_packets as packets
from .server import HOST, reserve_port
from .waiting import TIMEOUT, wait_until

CUT, ACK_ALL = packets.Packet("cut", b""), packets.Packet("acknowledgements", b"")
SILENCE = 1.0
# The time within which the server must respond to a ping or close the connection.
PING_SECONDS = 5.0
PING = b"\xc0\x00"
CLOSED, NO_RESPONSE = "closed", "no response to a ping"

# `action` is the step at which the responses differ; `mosquitto` and `robustmq` describe the received packets.
Difference = namedtuple("Difference", "version action mosquitto robustmq")


class Mosquitto:
    """The system's Mosquitto, on a free port and without persistence."""

    def __init__(self, directory, more=""):
        program = shutil.which("mosquitto", path="/usr/sbin:/usr/local/sbin") or shutil.which("mosquitto")
        assert program, "mosquitto is missing (scripts/install-clients.sh installs it)"
        self.address = HOST, reserve_port()
        config = directory / "mosquitto.conf"
        # By default, Mosquitto uses Nagle's algorithm and drops messages that arrive in a burst.
        config.write_text(
            f"listener {self.address[1]} {HOST}\nallow_anonymous true\npersistence false\nset_tcp_nodelay true\n"
            f"max_queued_messages 0\nsys_interval 0\n{more}"
        )
        with (directory / "mosquitto.log").open("wb") as log:
            self.process = subprocess.Popen([program, "-c", config], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        wait_until(self.is_listening, "mosquitto listens")

    def is_listening(self):
        assert self.process.poll() is None, "mosquitto exited"
        with socket.socket() as attempt:
            return attempt.connect_ex(self.address) == 0

    def close(self):
        self.process.terminate()
        self.process.wait(10)


class Client:
    """One client's connection state and received packets for one server."""

    def __init__(self, address, version, root):
        self.address, self.version, self.root = address, version, root
        self.socket, self.is_connected = None, False
        self.received, self.pending_acks, self.pings = [], [], 0

    def perform(self, action):
        if action is CUT:
            self.end()
        elif action is ACK_ALL:
            acks = b"".join(
                packets.PacketBuilder(self.version, "").ack(kind, number).data for kind, number in self.pending_acks
            )
            self.pending_acks = []
            self.send(acks)
        else:
            if self.socket is None:
                self.socket, self.buffer = socket.create_connection(self.address, TIMEOUT), bytearray()
                # A ping follows each packet immediately.
                self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.pings += self.is_connected and action.data[0] >> 4 == PING[0] >> 4
            self.send(action.data)

    def send(self, data):
        try:
            if self.socket is not None:
                self.socket.sendall(data)
        except OSError:
            pass  # The server closed the connection; the next read reports it.

    def ping(self):
        if self.is_connected:
            self.pings += 1
            self.send(PING)

    def end(self):
        if self.socket is not None:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.socket.close()
        self.socket, self.is_connected, self.pings, self.pending_acks = None, False, 0, []

    close = end

    def read(self, seconds):
        """Reads and records incoming packets. Returns False if no data arrives in time."""
        if self.socket is None:
            return False
        self.socket.settimeout(max(seconds, 0.001))
        try:
            data = self.socket.recv(1 << 16)
        except TimeoutError:
            return False
        except OSError:
            data = b""
        if not data:
            self.end()
            self.received.append(CLOSED)
            return True
        self.buffer += data
        while (found := packets.split(self.buffer)) is not None:
            self.on_packet(*found)
        return True

    def on_packet(self, first, body):
        kind = first >> 4
        if kind == packets.PINGRESP and self.pings:
            self.pings -= 1
            return
        if kind == packets.CONNACK:
            self.is_connected = body[1] == 0
        qos = first >> 1 & 3
        if kind == packets.PUBLISH and qos:
            at = 2 + int.from_bytes(body[:2], "big")
            self.pending_acks.append(
                (packets.PUBACK if qos == 1 else packets.PUBREC, int.from_bytes(body[at : at + 2], "big"))
            )
        elif kind == packets.PUBREL:
            self.pending_acks.append((packets.PUBCOMP, int.from_bytes(body[:2], "big")))
        self.received.append(packets.format_packet(first, body, self.version, self.root))

    def responses(self):
        """Returns the received packets, normalized to the order that MQTT guarantees: per topic and per packet type."""
        return sorted(
            self.received, key=lambda text: (text == CLOSED, text.split()[: 2 if text.startswith("PUBLISH") else 1])
        )


class ClientGroup:
    """The clients of one sequence on one server."""

    def __init__(self, address, version, root, names):
        self.clients = {name: Client(address, version, root) for name in names}

    def act(self, name, action):
        for client in self.clients.values():
            client.received = []
        client = self.clients[name]
        client.perform(action)
        if client.socket is not None and not client.is_connected:
            # The first packet of a connection gets a response or closes the connection.
            self.until(client, lambda: client.received)
        self.sync(client)
        if action.release:

            def has_pubrec():
                return any(text.startswith("PUBREC") for text in client.received)

            self.until(client, has_pubrec)
            if has_pubrec():
                client.send(action.release)
                self.until(client, lambda: client.received[-1].startswith("PUBCOMP"))

    def sync_all(self):
        """Waits until the server has processed the packets of all clients."""
        for client in self.clients.values():
            self.sync(client)

    def sync(self, client):
        client.ping()
        self.until(client, lambda: not client.pings)
        if client.pings:
            client.received.append(NO_RESPONSE)
            client.pings = 0

    @staticmethod
    def until(client, condition):
        end = time.monotonic() + PING_SECONDS
        while client.socket is not None and not condition() and time.monotonic() < end:
            client.read(end - time.monotonic())

    def responses(self):
        return {name: client.responses() for name, client in self.clients.items()}

    def read_more(self):
        """Reads more packets. Returns False if none arrives within SILENCE seconds."""
        sockets = {client.socket: client for client in self.clients.values() if client.socket is not None}
        ready = select.select(list(sockets), [], [], SILENCE)[0]
        for one in ready:
            sockets[one].read(0)
        return bool(ready)

    def connected(self):
        return [client.is_connected for client in self.clients.values()]

    def close(self):
        for client in self.clients.values():
            client.close()


class Barrier:
    """A client that sends itself a stored message, which arrives after the effects of all earlier packets."""

    def __init__(self, address, name):
        self.client, self.builder = Client(address, 5, name), packets.PacketBuilder(5, name)
        self.exchange(self.builder.connect(props=[("session-expiry", 1)]), "CONNACK")
        self.exchange(self.builder.subscribe(("barrier/~", 1)), "SUBACK")

    def exchange(self, action, response):
        self.client.received = []
        self.client.perform(action)
        ClientGroup.until(self.client, lambda: any(text.startswith(response) for text in self.client.received))

    def wait(self):
        self.client.ping()
        ClientGroup.until(self.client, lambda: not self.client.pings)
        self.exchange(self.builder.publish("barrier/~", qos=1), "PUBLISH")
        self.client.perform(ACK_ALL)


def describe(responses):
    text = "; ".join(f"{name}: {', '.join(received)}" for name, received in responses.items() if received)
    return text or "nothing"


def difference(version, step, expected, actual):
    """Returns the difference between the packets that the clients received, or None."""
    names = [name for name in expected if expected[name] != actual[name]]
    if not names:
        return None
    return Difference(
        version, step, *(describe({name: responses[name] for name in names}) for responses in (expected, actual))
    )


def compare(addresses, version, root, sequence, is_known):
    """Returns the differences between Mosquitto and RobustMQ for one sequence.

    The sequence continues after a known difference if the same clients are still connected to both servers.
    """
    names = sorted({name for name, _ in sequence})
    mosquitto, robustmq = (ClientGroup(address, version, root, names) for address in addresses)
    barrier = Barrier(addresses[1], root + "w")
    differences = []
    try:
        for name, action in sequence:
            mosquitto.act(name, action)
            mosquitto.sync_all()
            robustmq.act(name, action)
            barrier.wait()
            robustmq.sync_all()
            step = version, f"{name}: {action.label}", mosquitto.responses()
            while (found := difference(*step, robustmq.responses())) and not is_known(found) and robustmq.read_more():
                pass
            if found is None:
                continue
            differences.append(found)
            if not is_known(found) or mosquitto.connected() != robustmq.connected():
                break
        return differences
    finally:
        for each in (mosquitto, robustmq, barrier.client):
            each.close()
