"""Minimal clients that stay connected and report whether each operation was permitted.

The result comes only from the protocol's response, not from any knowledge of the server's rules.
"""

import socket
import struct

import pika
import pytest
from confluent_kafka.admin import AdminClient, ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion

from . import amqp
from .mqtt_packets import packet, text
from .server import run_cli

TIMEOUT = 30
DENIED = {"mqtt": 0x87, "kafka": {29, 30, 31}, "amqp": 403}


def init_admin(directory):
    """Creates the administrator for a server that will start in this directory, and returns the password."""
    if run_cli("init", "--help").returncode:
        pytest.skip("this server does not support users")
    assert run_cli("init", "--data-dir", directory / "data").returncode == 0
    return (directory / "data" / "initial-admin").read_text().strip()


def set_password(server, password, user, secret):
    """Sets a user's password through Kafka's SCRAM API. `password` is the administrator's."""
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
    address = "{}:{}".format(*server.address("kafka"))
    login |= {"bootstrap.servers": address, "sasl.username": "admin", "sasl.password": password}
    credential = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096)
    client = AdminClient(login)
    upsertion = UserScramCredentialUpsertion(user, credential, secret.encode())
    client.alter_user_scram_credentials([upsertion])[user].result(30)


class BufferedSocket:
    """A buffered socket that is read by length or by line."""

    def __init__(self, address):
        self.socket = socket.create_connection(address, timeout=TIMEOUT)
        self.file = self.socket.makefile("rb")

    def send(self, data):
        self.socket.sendall(data)

    def read(self, count):
        data = self.file.read(count)
        assert len(data) == count, "the server closed the connection"
        return data

    def close(self):
        self.file.close()
        self.socket.close()


class MqttProbe:
    """An MQTT 5 probe, which uses reason codes. It connects anonymously if `user` is None."""

    def __init__(self, address, user, password, client="probe"):
        self.wire = BufferedSocket(address)
        flags, fields = (0x02, [client]) if user is None else (0xC2, [client, user, password])
        self.packet(0x10, text(b"MQTT") + bytes([5, flags, 0, 0, 0]) + b"".join(text(word.encode()) for word in fields))
        kind, body = self.next_packet()
        assert kind == 0x20 and body[1] == 0, f"CONNACK {body}"

    def packet(self, first, body):
        self.wire.send(packet(first, body))

    def next_packet(self):
        """Returns the next packet other than PUBLISH."""
        while True:
            first, length, shift = self.wire.read(1)[0], 0, 0
            while True:
                digit = self.wire.read(1)[0]
                length |= (digit & 127) << shift
                shift += 7
                if digit < 128:
                    break
            body = self.wire.read(length)
            if first >> 4 != 3:
                return first & 0xF0, body

    def publish(self, topic):
        self.packet(0x32, text(topic.encode()) + b"\x00\x01\x00x")
        kind, body = self.next_packet()
        assert kind == 0x40
        return (body[2] if len(body) > 2 else 0) != DENIED["mqtt"]

    def subscribe(self, topic, keep=False):
        self.packet(0x82, b"\x00\x02\x00" + text(topic.encode()) + b"\x00")
        kind, body = self.next_packet()
        assert kind == 0x90
        allowed = body[-1] != DENIED["mqtt"]
        assert allowed == (body[-1] < 0x80), f"SUBACK {body[-1]:#x}"
        if keep:
            return allowed
        self.packet(0xA2, b"\x00\x03\x00" + text(topic.encode()))
        assert self.next_packet()[0] == 0xB0
        return allowed


class NatsProbe:
    """A NATS probe. A permissions violation arrives before the PONG that follows the operation."""

    def __init__(self, address, user, password):
        self.wire = BufferedSocket(address)
        self.sid = 0
        options = f'{{"verbose":false,"pedantic":false,"lang":"t","user":"{user}","pass":"{password}"}}'
        assert self.allowed(f"CONNECT {options}")

    def allowed(self, line):
        self.wire.send(f"{line}\r\nPING\r\n".encode())
        violated = False
        while True:
            response = self.wire.file.readline()
            assert response, "the server closed the connection"
            if response.startswith(b"-ERR"):
                assert b"Permissions Violation" in response, response
                violated = True
            elif response.startswith(b"MSG"):
                self.wire.read(int(response.split()[-1]) + 2)
            elif response == b"PONG\r\n":
                return not violated

    def publish(self, subject):
        return self.allowed(f"PUB {subject} 1\r\nx")

    def subscribe(self, subject):
        self.sid += 1
        allowed = self.allowed(f"SUB {subject} {self.sid}")
        if allowed:
            assert self.allowed(f"UNSUB {self.sid}")
        return allowed


class KafkaProbe:
    """A Kafka probe that uses non-flexible API versions. Operations return False on authorization errors."""

    def __init__(self, address, user, password):
        self.wire = BufferedSocket(address)
        self.retention = 1_000_000
        self.call(17, 1, text(b"PLAIN"))
        login = b"\0" + user.encode() + b"\0" + password.encode()
        response = self.call(36, 0, struct.pack(">i", len(login)) + login)
        assert response[:2] == b"\0\0", f"SaslAuthenticate {response}"

    def call(self, api, version, body):
        request = struct.pack(">hhi", api, version, 7) + text(b"probe") + body
        self.wire.send(struct.pack(">i", len(request)) + request)
        (length,) = struct.unpack(">i", self.wire.read(4))
        return self.wire.read(length)[4:]

    def is_authorized(self, api, version, body, at):
        """Returns True unless the error code at offset `at` of the response is an authorization error."""
        (code,) = struct.unpack_from(">h", self.call(api, version, body), at)
        return code not in DENIED["kafka"]

    def produce(self, topic):
        return self.is_authorized(0, 3, self.message(topic), 4 + 2 + len(topic) + 4 + 4)

    def throttled_ms(self, topic):
        """Produces a record and returns the throttle time of the response."""
        return int.from_bytes(self.call(0, 3, self.message(topic))[-4:], "big")

    @staticmethod
    def message(topic):
        return struct.pack(">hhi", -1, 1, 1000) + array_of_one(
            text(topic.encode()) + array_of_one(struct.pack(">ii", 0, len(BATCH)) + BATCH)
        )

    def fetch(self, topic):
        part = struct.pack(">iqi", 0, 0, 1000)
        body = struct.pack(">iiiib", -1, 0, 0, 1000, 0) + array_of_one(text(topic.encode()) + array_of_one(part))
        return self.is_authorized(1, 4, body, 4 + 4 + 2 + len(topic) + 4 + 4)

    def list_offsets(self, topic):
        body = struct.pack(">i", -1) + array_of_one(text(topic.encode()) + array_of_one(struct.pack(">iq", 0, -1)))
        return self.is_authorized(2, 1, body, 4 + 2 + len(topic) + 4 + 4)

    def create_topic(self, topic, validate_only=True):
        body = array_of_one(text(topic.encode()) + struct.pack(">ihii", 1, 1, 0, 0)) + struct.pack(
            ">ib", 1000, validate_only
        )
        return self.is_authorized(19, 2, body, 4 + 4 + 2 + len(topic))

    def delete_topic(self, topic):
        return self.is_authorized(
            20, 1, array_of_one(text(topic.encode())) + struct.pack(">i", 1000), 4 + 4 + 2 + len(topic)
        )

    def delete_records(self, topic):
        body = array_of_one(text(topic.encode()) + array_of_one(struct.pack(">iq", 0, 0))) + struct.pack(">i", 1000)
        return self.is_authorized(21, 0, body, 4 + 4 + 2 + len(topic) + 4 + 4 + 8)

    def alter_configs(self, topic):
        # Use a new value each time, because an update that changes nothing needs no permission.
        self.retention += 1
        config = text(b"retention.ms") + b"\0" + text(str(self.retention).encode())
        return self.is_authorized(
            44, 0, array_of_one(b"\x02" + text(topic.encode()) + array_of_one(config)) + b"\0", 4 + 4
        )

    def describe_group(self, group):
        return self.is_authorized(15, 0, array_of_one(text(group.encode())), 4)

    def heartbeat(self, group):
        return self.is_authorized(12, 0, text(group.encode()) + struct.pack(">i", 1) + text(b"unknown"), 0)

    def delete_group(self, group):
        return self.is_authorized(42, 0, array_of_one(text(group.encode())), 4 + 4 + 2 + len(group))

    def list_acls(self):
        return self.is_authorized(29, 1, b"\x01\xff\xff\x01\xff\xff\xff\xff\x01\x01", 4)


class AmqpProbe:
    """An AMQP probe. A denial closes the channel with 403 and leaves the connection open."""

    def __init__(self, address, user, password):
        self.connection = amqp.connect(address, user, password)

    def allowed(self, act):
        channel = self.connection.channel()
        try:
            act(channel)
            channel.close()
        except pika.exceptions.ChannelClosedByBroker as closed:
            assert self.connection.is_open
            if closed.reply_code == DENIED["amqp"]:
                assert "refused for user 'ada'" in closed.reply_text, closed.reply_text
                return False
        except pika.exceptions.UnroutableError:
            pass
        return True

    def close(self):
        self.connection.close()


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def batch():
    """Returns a record batch with one record."""
    record = b"\x0e\0\0\0\x01\x02x\0"
    body = struct.pack(">hiqqqhii", 0, 0, 1, 1, -1, -1, -1, 1) + record
    rest = struct.pack(">ibI", 0, 2, crc32c(body)) + body
    return struct.pack(">qi", 0, len(rest)) + rest


def array_of_one(item):
    """Encodes an array with one element."""
    return struct.pack(">i", 1) + item


BATCH = batch()
