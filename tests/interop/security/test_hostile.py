"""Hostile peers get a protocol error and are disconnected. Memory stays bounded, and other clients are unaffected."""

import contextlib
import random
import socket
import struct
import threading
import time

import pytest

from harness import amqp, mqtt
from harness.config import PROTOCOLS
from harness.kafka import RawClient
from harness.mqtt import Client
from harness.nats import RawClient as RawNatsClient
from harness.waiting import TIMEOUT, wait_until

pytestmark = [pytest.mark.core, pytest.mark.one_worker]

TLS_HELLO = bytes.fromhex("16030100c8010000c40303") + bytes(198)
HANDSHAKES = {
    "mqtt": mqtt.connect_packet(5, "stranger"),
    "kafka": struct.pack(">ihhih", 17, 18, 0, 1, 7) + b"unknown",
    "nats": b'CONNECT {"verbose":false}\r\nPING\r\n',
    "amqp": b"AMQP\x00\x00\x09\x01",
    "http": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "tls": TLS_HELLO,
}
# Length fields that would exhaust memory if the server allocated them.
HUGE = {
    "mqtt": b"\x10\xff\xff\xff\x7f" + b"\0\x04MQTT",
    "kafka": struct.pack(">i", 0x7FFFFFFF) + b"\0\x12\0\0",
    "nats": b"CONNECT {}\r\nPUB a 99999999999999\r\n",
    "amqp": amqp.HEADER + struct.pack(">BHI", 1, 0, 0xFFFFFFFF),
}


def send_raw(address, data, half_close=False):
    """Sends bytes and reads until the peer closes. Returns the response and whether the peer closed."""
    with socket.create_connection(address, TIMEOUT) as peer:
        # The server can close before it has read everything. Its response is still readable then.
        with contextlib.suppress(OSError):
            peer.sendall(data)
            if half_close:
                peer.shutdown(socket.SHUT_WR)
        response = b""
        try:
            while more := peer.recv(65_536):
                response += more
        except OSError as error:
            return response, not isinstance(error, TimeoutError)
    return response, True


def check_response(protocol, response):
    """Asserts that the response is valid for a peer that does not speak the protocol."""
    if protocol == "nats":
        assert response.startswith(b"INFO "), response
        rest = response.split(b"\r\n", 1)[1]
        assert rest == b"" or rest.startswith((b"-ERR '", b"+OK", b"INFO ")), rest
    elif protocol == "amqp":
        assert response == b"" or response == amqp.HEADER or response.startswith(b"\x01\x00\x00"), response
    elif protocol == "mqtt":
        assert response == b"" or response[0] in (0x20, 0xE0), response
    else:
        assert response == b"", response


class BackgroundClients:
    """Runs MQTT, NATS and Kafka clients during the block. Asserts that they neither fail nor stall, and that the
    server's memory stays bounded.
    """

    def __init__(self, server, token):
        self.server, self.token = server, token
        self.stopping, self.slowest, self.rounds, self.failure = threading.Event(), [0.0, 0.0], 0, None
        self.thread = threading.Thread(target=self._run)

    def _run(self):
        try:
            with (
                Client(self.server.address("mqtt")) as client,
                RawNatsClient(self.server.address("nats")) as nats,
                RawClient(self.server.address("kafka")) as kafka,
            ):
                client.subscribe(f"calm/{self.token}", 1)
                while not self.stopping.is_set():
                    begin = time.monotonic()
                    nats.send(f"PUB calm.{self.token} 1\r\nx\r\n").ping()
                    assert client.next().payload == b"x"
                    kafka.call("ApiVersions", 0)
                    self.slowest = sorted([*self.slowest, time.monotonic() - begin])[-2:]
                    self.rounds += 1
        except BaseException as error:
            self.failure = error

    def _wait_for_round(self):
        """Waits for a complete round that starts after this call, or for a failure."""
        goal = self.rounds + 2
        wait_until(lambda: self.failure is not None or self.rounds >= goal, "the background clients make progress")

    def __enter__(self):
        self.thread.start()
        self._wait_for_round()
        self.rss = self.server.anonymous_bytes()
        return self

    def __exit__(self, kind, *_):
        if kind is None:
            self._wait_for_round()
        self.stopping.set()
        self.thread.join(30)
        if kind is None:
            if self.failure is not None:
                raise self.failure
            # One slow round is tolerated, because the machine may pause briefly.
            assert self.slowest[0] < 2 and self.slowest[1] < 5, f"{self.slowest} s for a round"
            grown = self.server.anonymous_bytes() - self.rss
            assert grown < 24 << 20, f"memory grew by {grown >> 20} MiB"


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("handshake", HANDSHAKES)
def test_handshake_of_other_protocol_is_rejected(robustmq, protocol, handshake):
    if protocol == handshake:
        pytest.skip("the handshake is valid for this protocol")
    # The server may be waiting for the rest of a packet, so the peer closes its side.
    response, closed = send_raw(robustmq.address(protocol), HANDSHAKES[handshake], half_close=True)
    assert closed
    check_response(protocol, response)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_garbage_is_rejected_without_affecting_other_clients(robustmq, protocol, token):
    noise = random.Random(7)
    with BackgroundClients(robustmq, token):
        for _ in range(200):
            response, closed = send_raw(
                robustmq.address(protocol), noise.randbytes(noise.randrange(1, 4_000)), half_close=True
            )
            assert closed
            check_response(protocol, response)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_huge_length_is_rejected_before_allocation(robustmq, protocol, token):
    with BackgroundClients(robustmq, token):
        for _ in range(100):
            response, closed = send_raw(robustmq.address(protocol), HUGE[protocol])
            assert closed, "the server closes as soon as it has read the length"
            if protocol == "nats":
                assert b"-ERR 'Maximum Payload Violation'" in response
            else:
                check_response(protocol, response)


def test_huge_kafka_array_counts_are_rejected(robustmq, token):
    # Metadata v1, Produce v3, Fetch v4 and CreateTopics v2 with arrays of two billion elements.
    bodies = {
        (3, 1): struct.pack(">i", 0x7FFFFFFF),
        (0, 3): struct.pack(">hhii", -1, -1, 1000, 0x7FFFFFFF),
        (1, 4): struct.pack(">iiiibi", -1, 0, 0, 1 << 20, 0, 0x7FFFFFFF),
        (19, 2): struct.pack(">i", 0x7FFFFFFF),
        (3, 12): b"\0" + b"\xff\xff\xff\xff\x0f",
    }
    with BackgroundClients(robustmq, token):
        for (key, version), body in bodies.items():
            for _ in range(20):
                data = struct.pack(">hhih", key, version, 1, 1) + b"x" + body
                response, closed = send_raw(robustmq.address("kafka"), struct.pack(">i", len(data)) + data)
                assert closed and response == b"", (key, version, response)


def test_mqtt_property_flood_is_bounded(robustmq, token):
    """Repeatedly sends an MQTT 5 PUBLISH that is filled with user properties up to the packet limit."""
    pair = b"\x26\0\x01a\0\x01b"
    count = 1_000_000 // len(pair)
    block = pair * count
    size = b""
    remaining = len(block)
    while True:
        remaining, low = divmod(remaining, 128)
        size += bytes([low | (128 if remaining else 0)])
        if not remaining:
            break
    topic = mqtt.text(f"flood/{token}")
    with BackgroundClients(robustmq, token):
        for _ in range(20):
            with mqtt.RawClient(robustmq.address("mqtt")) as raw:
                raw.connect(5).send(mqtt.packet(0x30, topic + size + block)).send(b"\xc0\0")
                reply = raw.packet()
                assert reply is None or reply[0] in (0xE0, 0xD0), reply


def test_oversized_nats_lines_and_headers_are_rejected(robustmq, token):
    with BackgroundClients(robustmq, token):
        for data in (
            b"SUB " + b"a" * 1_000_000,
            b"CONNECT {" + b'"a":[' * 200_000,
            b"HPUB a 2000000 2000001\r\n",
            b"CONNECT {}\r\nHPUB a 12 5\r\n",
            b"\r\n" * 500_000 + b"BOGUS\r\n",
        ):
            response, closed = send_raw(robustmq.address("nats"), data)
            assert closed
            check_response("nats", response)


def test_malformed_amqp_frames_get_amqp_errors(robustmq, token):
    address = robustmq.address("amqp")
    with BackgroundClients(robustmq, token):
        for _ in range(20):
            with amqp.RawClient(address) as raw:
                raw.handshake().open_channel()
                # A queue.declare whose argument table claims to be 4 GB long.
                table = struct.pack(">I", 0xFFFFFFF0)
                raw.send(amqp.method(1, 50, 10, b"\0\0" + amqp.short("q") + b"\0" + table))
                code, text = raw.closed_with()
                assert code in (501, 502, 505, 541), (code, text)
            with amqp.RawClient(address) as raw:
                raw.handshake().open_channel()
                # A content header that announces a body above the maximum message size.
                raw.send(amqp.method(1, 60, 40, b"\0\0" + amqp.short("") + amqp.short("q") + b"\0"))
                raw.send(amqp.frame(2, 1, struct.pack(">HHQH", 60, 0, 1 << 60, 0)))
                got = raw.method()
                assert got is not None and got[:2] in ((20, 40), (10, 50)), got
                assert struct.unpack(">H", got[2][:2])[0] in (406, 501, 311), got


def test_slow_handshakes_do_not_affect_other_clients(robustmq, token):
    slow = []
    for protocol in PROTOCOLS:
        for _ in range(50):
            peer = socket.create_connection(robustmq.address(protocol), TIMEOUT)
            slow.append((peer, HANDSHAKES[protocol]))
    with BackgroundClients(robustmq, token):
        for second in range(5):
            begin = time.monotonic()
            for peer, handshake in slow:
                try:
                    peer.sendall(handshake[second : second + 1])
                except OSError:
                    pass  # The server has already closed the connection, which is acceptable.
            # Send one byte per second.
            time.sleep(max(0.0, 1 - (time.monotonic() - begin)))
    for peer, _ in slow:
        peer.close()


def test_trickled_large_packet_is_disconnected(robustmq, token):
    with socket.create_connection(robustmq.address("mqtt"), TIMEOUT) as peer:
        peer.sendall(mqtt.connect_packet(4, token, keepalive=1))
        assert peer.recv(4) == b"\x20\x02\0\0"
        peer.sendall(mqtt.packet(0x30, mqtt.text(token) + bytes(100_000))[:5_000])
        with pytest.raises(ConnectionError):
            for _ in range(300):
                peer.sendall(b"\0")
                time.sleep(0.1)


def test_thousand_silent_connections_do_not_affect_other_clients(robustmq, token):
    idle = []
    with BackgroundClients(robustmq, token):
        for protocol in PROTOCOLS:
            for _ in range(250):
                idle.append(socket.create_connection(robustmq.address(protocol), TIMEOUT))
    for peer in idle:
        peer.close()
    with BackgroundClients(robustmq, token):
        pass  # The other clients still work after the mass disconnect.


def test_stalled_subscriber_uses_bounded_memory(robustmq, token):
    """The server must not buffer without limit for a subscriber whose socket is full."""
    with RawNatsClient(robustmq.address("nats")) as stalled, RawNatsClient(robustmq.address("nats")) as publisher:
        stalled.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        stalled.send(f"SUB stuck.{token} 1\r\n").ping()
        before = robustmq.anonymous_bytes()
        block = b"x" * 500_000
        for _ in range(600):
            publisher.send(b"PUB stuck.%s %d\r\n" % (token.encode(), len(block)) + block + b"\r\n")
        publisher.ping()
        grown = robustmq.anonymous_bytes() - before
        assert grown < 128 << 20, f"{grown >> 20} MiB for one slow reader of 300 MB"
