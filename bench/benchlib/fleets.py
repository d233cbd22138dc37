"""Pipelined loads of many connections that robust-bench lacks.

Each load is a generator. One step sends a burst on every connection, verifies the responses and yields the number of
messages.
"""

import json
import struct

from harness.mqtt_packets import packet, text

from .pipelined import connect, receive

PAYLOAD = b"x" * 64


def persistent_session(server, name):
    sock = connect(server, "mqtt")
    sock.sendall(packet(0x10, text("MQTT") + bytes([4, 0, 0, 0]) + text(name)))
    assert receive(sock, 4) == b"\x20\2\0\0"
    return sock


def mqtt_sessions(server, qos, pairs=64):
    """Each publisher has one subscriber with a persistent session."""
    window = 20 if qos else 100
    topics = [f"device/{number:03}" for number in range(pairs)]
    subscribers = [persistent_session(server, f"subscriber/{topic}") for topic in topics]
    for sock, topic in zip(subscribers, topics):
        sock.sendall(packet(0x82, b"\0\1" + text(topic) + b"\1"))
        assert receive(sock, 5)[-1] == 1
    publishers = [persistent_session(server, f"publisher/{topic}") for topic in topics]

    ids = [struct.pack(">H", number + 1) * qos for number in range(window)]
    bursts = [b"".join(packet(0x30 | qos << 1, text(topic) + one + PAYLOAD) for one in ids) for topic in topics]
    size = len(bursts[0]) // window
    id_starts = range(size - len(PAYLOAD) - 2, size * window, size)
    while True:
        for sock, burst in zip(publishers, bursts):
            sock.sendall(burst)
        for sock in subscribers:
            data = receive(sock, size * window)
            assert data.endswith(PAYLOAD)
            if qos:
                sock.sendall(b"".join(b"\x40\2" + data[at : at + 2] for at in id_starts))
        if qos:
            for sock in publishers:
                assert receive(sock, 4 * window).endswith(b"\x40\2" + ids[-1])
        yield pairs * window


def receive_until(sock, marker, count):
    data = b""
    while data.count(marker) < count:
        data += (chunk := sock.recv(1 << 20))
        assert chunk, "the server closed the connection"
    return data


def request(subject, reply, body):
    body = body if isinstance(body, bytes) else json.dumps(body).encode()
    return f"PUB {subject} {reply} {len(body)}\r\n".encode() + body + b"\r\n"


def jetstream_streams(server, streams=16, window=100):
    """Each connection publishes to its own stream, and then pulls and acknowledges the messages."""
    clients = []
    for name in (f"S{number}" for number in range(streams)):
        sock, inbox = connect(server, "nats"), f"_INBOX.{name}"
        sock.sendall(f'CONNECT {{"verbose":false,"headers":true}}\r\nSUB {inbox}.* 1\r\n'.encode())
        sock.sendall(request(f"$JS.API.STREAM.CREATE.{name}", f"{inbox}.api", {"name": name}))
        receive_until(sock, b"stream_create_response", 1)
        consumer = {"stream_name": name, "config": {"durable_name": "worker", "ack_policy": "explicit"}}
        sock.sendall(request(f"$JS.API.CONSUMER.CREATE.{name}.worker", f"{inbox}.api", consumer))
        receive_until(sock, b"consumer_create_response", 1)
        pull = request(f"$JS.API.CONSUMER.MSG.NEXT.{name}.worker", f"{inbox}.pull", {"batch": window})
        clients.append((sock, request(name, f"{inbox}.ack", PAYLOAD) * window, pull))

    while True:
        for sock, burst, _ in clients:
            sock.sendall(burst)
        for sock, _, pull in clients:
            receive_until(sock, b'"seq":', window)
            sock.sendall(pull)
        for sock, _, _ in clients:
            words = receive_until(sock, PAYLOAD + b"\r\n", window).split()
            sock.sendall(b"".join(b"PUB %s 0\r\n\r\n" % word for word in words if word.startswith(b"$JS.ACK")))
        yield streams * window
