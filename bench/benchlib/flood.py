"""Pipelining clients that send prepared bytes and discard their output, so that thousands of them cost little."""

import contextlib
import json
import selectors
import socket
import struct
import threading
import time

from harness import amqp, amqp10_frames
from harness.mqtt_packets import packet, text
from harness.probes import KafkaProbe
from proton import Described, Message, symbol, uint

AMQP_SELECT = amqp.method(1, 90, 10, b"")
AMQP_COMMIT = amqp.method(1, 90, 20, b"")


class Client:
    """A socket whose output a `Flood` reads. It counts the occurrences of `marker` in that output."""

    def __init__(self, flood, sock, marker, sync_request=b""):
        self.flood, self.socket, self.marker, self.sync_request = flood, sock, marker, sync_request
        self.seen = self.expected = 0
        self.tail, self.is_closed = b"", False
        flood.clients.append(self)
        flood.selector.register(sock, selectors.EVENT_READ, self)

    def send(self, data, markers=0):
        """Sends requests that are answered with this number of markers. A client that cannot send counts as closed."""
        self.expected += markers
        try:
            if not self.is_closed:
                self.socket.settimeout(max(self.flood.deadline - time.monotonic(), 1))
                self.socket.sendall(data)
        except OSError:
            self.is_closed = True
        return self

    def sync(self):
        """Waits until the server has answered all requests, or until the flood's deadline."""
        if self.sync_request:
            self.send(self.sync_request, markers=1)
        with self.flood.progress:
            seconds = self.flood.deadline - time.monotonic()
            self.flood.progress.wait_for(lambda: self.is_closed or self.seen >= self.expected, seconds)
        return self

    def discard(self):
        """Waits until the server has closed the connection, and frees its file descriptor."""
        with self.flood.progress:
            self.flood.progress.wait_for(lambda: self.is_closed, self.flood.deadline - time.monotonic())
            if self.socket in self.flood.selector.get_map():
                self.flood.selector.unregister(self.socket)
            self.socket.close()


class Flood:
    """The clients of one user, and the thread that reads their output."""

    def __init__(self, server, user, password):
        self.server, self.user, self.password = server, user, password
        self.clients, self.selector, self.progress = [], selectors.DefaultSelector(), threading.Condition()
        self.deadline, self.received_bytes, self.is_reading = time.monotonic(), 0, True
        self.reader = threading.Thread(target=self.read, daemon=True)
        self.reader.start()

    def read(self):
        while self.is_reading:
            ready = self.selector.select(0.05)
            with self.progress:
                # A client can have been discarded since the selection.
                for client in (key.data for key, _ in ready if key.data.socket.fileno() >= 0):
                    self.read_once(client)
                self.progress.notify_all()

    def read_once(self, client):
        data = b""
        with contextlib.suppress(OSError):
            data = client.socket.recv(1 << 18)
        if not data:
            client.is_closed = True
            self.selector.unregister(client.socket)
        self.received_bytes += len(data)
        data = client.tail + data
        client.seen += data.count(client.marker)
        client.tail = data[1 - len(client.marker) :]

    def close(self):
        """Closes all clients at once."""
        self.is_reading = False
        self.reader.join()
        for client in self.clients:
            client.socket.close()

    def connect(self, protocol):
        return socket.create_connection(self.server.address(protocol), 30)

    def nats(self, marker=b"PONG\r\n"):
        login = {"verbose": False, "headers": True, "user": self.user, "pass": self.password}
        client = Client(self, self.connect("nats"), marker, b"PING\r\n" if marker == b"PONG\r\n" else b"")
        return client.send(f"CONNECT {json.dumps(login)}\r\n".encode())

    def jetstream(self, number):
        """Returns a client whose markers are the responses to `nats_request` with the same number."""
        return self.nats(marker=b"MSG _INBOX.api.").send(b"SUB _INBOX.api.%d 0\r\n" % number)

    def mqtt(self, name, is_persistent=False):
        """Returns an MQTT 3.1.1 client. Its `sync` unsubscribes from a filter that it does not have."""
        flags = 0xC0 if is_persistent else 0xC2
        login = text("MQTT") + bytes([4, flags, 0, 0]) + text(name) + text(self.user) + text(self.password)
        client = Client(self, self.connect("mqtt"), b"\xb0\2\xff\xff", packet(0xA2, b"\xff\xff" + text("none")))
        return client.send(packet(0x10, login))

    def amqp(self):
        """Returns a client with channel 1. Its `sync` uses another channel, because a refusal closes the first."""
        raw = amqp.RawClient(self.server.address("amqp")).handshake(self.user, self.password)
        raw.open_channel().open_channel(2)
        qos = amqp.method(2, 60, 10, struct.pack(">IHB", 0, 0, 0))
        return Client(self, raw.socket, amqp.method(2, 60, 11, b""), qos)

    def amqp10(self):
        """Returns a client whose markers are the responses to `amqp10_attach`."""
        raw = amqp10_frames.RawClient(self.server.address("amqp")).begin(self.user, self.password)
        raw.file.close()
        return Client(self, raw.socket, bytes([0, 0x53, amqp10_frames.ATTACH]))

    def kafka(self):
        """Returns a client whose markers are the responses to `kafka_request`."""
        wire = KafkaProbe(self.server.address("kafka"), self.user, self.password).wire
        wire.file.close()
        return Client(self, wire.socket, b"mark")


def nats_publish(subject, payload=b"x"):
    return b"PUB %s %d\r\n%s\r\n" % (subject.encode(), len(payload), payload)


def nats_request(number, subject, body):
    body = json.dumps(body).encode()
    return b"PUB %s _INBOX.api.%d %d\r\n%s\r\n" % (subject.encode(), number, len(body), body)


def mqtt_publish(topic, qos=0, retain=False, number=1):
    return packet(0x30 | qos << 1 | retain, text(topic) + struct.pack(">H", number) * qos + b"x")


def mqtt_subscribe(topic, qos=0):
    return packet(0x82, b"\0\1" + text(topic) + bytes([qos]))


def amqp_table(fields):
    """Encodes a table of strings and integers."""
    body = b""
    for name, value in fields.items():
        is_text = isinstance(value, str)
        body += amqp.short(name) + (b"S" if is_text else b"I") + struct.pack(">I", len(value) if is_text else value)
        body += value.encode() if is_text else b""
    return struct.pack(">I", len(body)) + body


def amqp_queue(name, arguments=None):
    """Declares a durable queue without a response."""
    return amqp.method(1, 50, 10, b"\0\0" + amqp.short(name) + b"\x12" + amqp_table(arguments or {}))


def amqp_bind(queue, exchange, key="", arguments=None):
    names = amqp.short(queue) + amqp.short(exchange) + amqp.short(key)
    return amqp.method(1, 50, 20, b"\0\0" + names + b"\1" + amqp_table(arguments or {}))


def amqp_publish(exchange, key="", headers=None):
    """Publishes a persistent message of one byte."""
    publish = amqp.method(1, 60, 40, b"\0\0" + amqp.short(exchange) + amqp.short(key) + b"\0")
    header = struct.pack(">HHQH", 60, 0, 1, 0x3000) + amqp_table(headers or {}) + b"\2"
    return publish + amqp.frame(2, 1, header) + amqp.frame(3, 1, b"x")


def amqp10_frame(code, *fields, payload=b""):
    return amqp10_frames.frame(amqp10_frames.encode(amqp10_frames.described(code, *fields)) + payload)


def amqp10_attach(handle, address, selector=None):
    """Attaches a receiver with a selector and with credit, or else a sender."""
    is_receiver = selector is not None
    filters = {symbol("jms-selector"): Described(symbol("apache.org:selector-filter:string"), selector)}
    source = amqp10_frames.described(amqp10_frames.SOURCE, address, *[None] * 6, filters if is_receiver else None)
    target = amqp10_frames.described(amqp10_frames.TARGET, address)
    link = (f"link{handle}", uint(handle), is_receiver, None, None, source, target, None, None, uint(0))
    window = amqp10_frames.WINDOW
    flow = amqp10_frame(amqp10_frames.FLOW, None, window, uint(0), window, uint(handle), None, uint(10))
    return amqp10_frame(amqp10_frames.ATTACH, *link) + (flow if is_receiver else b"")


def amqp10_transfer(delivery, properties):
    """Sends a settled message on the link with handle 0."""
    message = Message("x", properties=properties).encode()
    return amqp10_frame(amqp10_frames.TRANSFER, uint(0), uint(delivery), b"t", uint(0), True, payload=bytes(message))


def kafka_request(api, version, body):
    request = struct.pack(">hh", api, version) + b"mark" + text("flood") + body
    return struct.pack(">i", len(request)) + request
