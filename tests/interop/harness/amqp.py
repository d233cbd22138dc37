"""AMQP clients: a blocking pika consumer, and a raw socket for hand-built frames."""

import socket
import struct
import time

import pika

from .waiting import TIMEOUT

HEADER = b"AMQP\x00\x00\x09\x01"


def connect(address, user="guest", password="guest", vhost="/", **more):
    return pika.BlockingConnection(
        pika.ConnectionParameters(
            *address,
            vhost,
            pika.PlainCredentials(user, password),
            socket_timeout=TIMEOUT,
            blocked_connection_timeout=90,
            **more,
        )
    )


class Consumer:
    """A consumer that returns its deliveries one at a time."""

    def __init__(self, channel, queue, auto_ack=False, **options):
        self.channel, self.got = channel, []
        self.tag = channel.basic_consume(queue, self._on_message, auto_ack=auto_ack, **options)

    def _on_message(self, _channel, method, properties, body):
        self.got.append((method, properties, body))

    def next(self, seconds=TIMEOUT):
        end = time.monotonic() + seconds
        while not self.got:
            assert time.monotonic() < end, f"no delivery within {seconds:g} s"
            self.channel.connection.process_data_events(0.01)
        return self.got.pop(0)

    def take(self, count):
        return [self.next() for _ in range(count)]


class RawClient:
    """A socket that writes and reads raw AMQP frames."""

    def __init__(self, address, header=HEADER):
        self.socket = socket.create_connection(address, TIMEOUT)
        self.socket.sendall(header)

    def send(self, data):
        self.socket.sendall(data)
        return self

    def receive(self, count):
        data = b""
        while len(data) < count:
            try:
                more = self.socket.recv(count - len(data))
            except ConnectionResetError:
                more = b""
            if not more:
                return None
            data += more
        return data

    def frame(self):
        """Returns the next frame as (type, channel, payload), or None if the peer closes."""
        head = self.receive(7)
        if head is None:
            return None
        kind, channel, size = struct.unpack(">BHI", head)
        payload = self.receive(size)
        end = self.receive(1)
        assert end == b"\xce", (head, end)
        return kind, channel, payload

    def method(self):
        """Returns (class, method, arguments) of the next method frame, or None if the peer closes."""
        while True:
            frame = self.frame()
            if frame is None:
                return None
            if frame[0] == 1:
                return (*struct.unpack(">HH", frame[2][:4]), frame[2][4:])

    def handshake(self, user="guest", password="guest"):
        assert self.method()[:2] == (10, 10), "connection.start"
        response = f"\0{user}\0{password}".encode()
        self.send(
            method(
                0,
                10,
                11,
                struct.pack(">I", 0) + short("PLAIN") + struct.pack(">I", len(response)) + response + short("en_US"),
            )
        )
        name, number, tune = self.method()
        assert (name, number) == (10, 30), "connection.tune"
        self.send(method(0, 10, 31, tune))
        self.send(method(0, 10, 40, short("/") + short("") + b"\0"))
        assert self.method()[:2] == (10, 41), "connection.open-ok"
        return self

    def open_channel(self, channel=1):
        self.send(method(channel, 20, 10, short("")))
        assert self.method()[:2] == (20, 11), "channel.open-ok"
        return self

    def closed_with(self):
        """Returns (code, text) of connection.close, and asserts that the socket then closes."""
        while True:
            found = self.method()
            assert found is not None, "the connection ended without connection.close"
            if found[:2] == (10, 50):
                code = struct.unpack(">H", found[2][:2])[0]
                text = found[2][3 : 3 + found[2][2]].decode()
                self.send(method(0, 10, 51, b""))
                assert self.frame() is None
                return code, text

    def close(self):
        self.socket.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


def short(value):
    value = value.encode()
    return bytes([len(value)]) + value


def frame(kind, channel, payload):
    return struct.pack(">BHI", kind, channel, len(payload)) + payload + b"\xce"


def method(channel, class_id, method_id, arguments):
    return frame(1, channel, struct.pack(">HH", class_id, method_id) + arguments)
