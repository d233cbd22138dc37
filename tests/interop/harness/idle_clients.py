"""Creates many idle clients and many subjects, to check that the metrics page does not grow with them."""

import socket
import struct
import time
import urllib.request

from .mqtt_packets import packet, text

CONNACK = 4


def connect(address, count, prefix="idle"):
    """Opens `count` MQTT 3.1.1 connections, each with its own session and one subscription."""
    sockets = []
    for number in range(count):
        name = text(f"{prefix}-{number}")
        client = socket.create_connection(address, 30)
        client.sendall(
            packet(0x10, text("MQTT") + b"\x04\x02\x00\x00" + name) + packet(0x82, b"\x00\x01" + name + b"\x00")
        )
        sockets.append(client)
    for client in sockets:
        got = b""
        while len(got) < CONNACK + 5:
            more = client.recv(64)
            assert more, "the server closed an idle connection"
            got += more
        assert got[:4] == b"\x20\x02\x00\x00", got
    return sockets


def publish(address, count, prefix="idle"):
    """Publishes one QoS 1 message to each of `count` subjects."""
    (client,) = connect(address, 1, f"{prefix}-publisher")
    sent = acknowledged = 0
    rest = b""
    while acknowledged < count:
        window = min(count, acknowledged + 2_000)
        out = bytearray()
        while sent < window:
            body = text(f"{prefix}/{sent // 100}/{sent}") + struct.pack(">H", sent % 65_535 + 1) + b"x"
            out += packet(0x32, body)
            sent += 1
        client.sendall(out)
        rest += client.recv(65_536)
        acknowledged += len(rest) // 4
        rest = rest[len(rest) // 4 * 4 :]
    client.close()


def scrape(address, query=""):
    """Returns the number of series on the metrics page and the duration of the scrape in seconds."""
    start = time.perf_counter()
    with urllib.request.urlopen(f"http://{address[0]}:{address[1]}/metrics{query}", timeout=30) as response:
        page = response.read().decode()
    elapsed = time.perf_counter() - start
    return sum(1 for line in page.splitlines() if line and not line.startswith("#")), elapsed
