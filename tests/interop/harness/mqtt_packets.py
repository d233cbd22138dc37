"""Encodes MQTT packets and formats them as text, including packets that no client library would send."""

import struct
from collections import namedtuple

CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP = range(1, 8)
SUBSCRIBE, SUBACK, UNSUBSCRIBE, UNSUBACK, PINGREQ, PINGRESP, DISCONNECT, AUTH = range(8, 16)
NAMES = "- CONNECT CONNACK PUBLISH PUBACK PUBREC PUBREL PUBCOMP SUBSCRIBE SUBACK UNSUBSCRIBE UNSUBACK PINGREQ PINGRESP DISCONNECT AUTH".split()

# Maps a property identifier to (name, encoding). The encoding is a struct format, "s" for a string or binary data, "v"
# for a variable byte integer, or "p" for a string pair.
PROPERTIES = {
    1: ("format", "B"), 2: ("expiry", "I"), 3: ("type", "s"), 8: ("answer-to", "s"), 9: ("correlation", "s"),
    11: ("subscription", "v"), 17: ("session-expiry", "I"), 18: ("assigned", "s"), 19: ("keep-alive", "H"),
    21: ("method", "s"), 22: ("data", "s"), 23: ("problems", "B"), 24: ("delay", "I"), 25: ("responses", "B"),
    26: ("response-information", "s"), 28: ("server", "s"), 31: ("reason", "s"), 33: ("receive-maximum", "H"),
    34: ("alias-maximum", "H"), 35: ("alias", "H"), 36: ("maximum-qos", "B"), 37: ("retain-available", "B"),
    38: ("user", "p"), 39: ("maximum-packet", "I"), 40: ("wildcards-available", "B"),
    41: ("identifiers-available", "B"), 42: ("shared-available", "B"),
}  # fmt: skip
IDENTIFIERS = {name: (identifier, kind) for identifier, (name, kind) in PROPERTIES.items()}

# An encoded packet with its description. For QoS 2, `release` is the PUBREL to send after the PUBREC.
Packet = namedtuple("Packet", "label data release", defaults=[b""])


def text(value):
    value = value.encode() if isinstance(value, str) else value
    return struct.pack("!H", len(value)) + value


def number(value):
    """Encodes a variable byte integer."""
    out = b""
    while True:
        value, low = divmod(value, 128)
        out += bytes([low | (128 if value else 0)])
        if not value:
            return out


def packet(first, body):
    return bytes([first]) + number(len(body)) + body


def properties(pairs):
    """Encodes MQTT 5 properties from (name, value) pairs."""
    body = b""
    for name, value in pairs:
        identifier, kind = IDENTIFIERS[name]
        body += bytes([identifier])
        if kind == "s":
            body += text(value)
        elif kind == "p":
            body += text(value[0]) + text(value[1])
        else:
            body += number(value) if kind == "v" else struct.pack("!" + kind, value)
    return number(len(body)) + body


class Reader:
    """Reads the fields of a packet body in order."""

    def __init__(self, data):
        self.data, self.at = data, 0

    def take(self, count):
        assert self.at + count <= len(self.data), f"truncated packet: {self.data.hex()}"
        self.at += count
        return self.data[self.at - count : self.at]

    def unpack(self, kind):
        return struct.unpack("!" + kind, self.take(struct.calcsize("!" + kind)))[0]

    def text(self):
        return self.take(self.unpack("H")).decode("utf-8", "backslashreplace")

    def number(self):
        value, shift = 0, 0
        while True:
            byte = self.unpack("B")
            value |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    def properties(self):
        """Returns (name, value) pairs sorted by name, because the order of different properties is not significant."""
        end = self.number() + self.at
        found = []
        while self.at < end:
            name, kind = PROPERTIES[self.unpack("B")]
            if kind == "p":
                found.append((name, f"{self.text()}:{self.text()}"))
            else:
                found.append(
                    (name, {"s": self.text, "v": self.number}.get(kind, lambda kind=kind: self.unpack(kind))())
                )
        return sorted(found, key=lambda pair: pair[0])

    def rest(self):
        return self.take(len(self.data) - self.at)


def split(buffer):
    """Removes the first packet from a bytearray and returns (first byte, body), or None if it is incomplete."""
    length, shift, at = 0, 0, 1
    while True:
        if at >= len(buffer):
            return None
        byte = buffer[at]
        length |= (byte & 127) << shift
        shift, at = shift + 7, at + 1
        if byte < 128:
            break
    if len(buffer) < at + length:
        return None
    first, body = buffer[0], bytes(buffer[at : at + length])
    del buffer[: at + length]
    return first, body


def format_pairs(pairs):
    return "".join(f" {name}={value}" for name, value in pairs)


class PacketBuilder:
    """Builds client packets. A ~ in a topic is replaced by `root`."""

    def __init__(self, version, root):
        self.version, self.root = version, root

    def topic(self, topic):
        return topic.replace("~", self.root) if isinstance(topic, str) else topic

    def encode_properties(self, pairs):
        return properties(pairs) if self.version == 5 else b""

    def connect(self, client="a", clean=True, keepalive=60, will=None, props=(), **login):
        """`will` is (topic, payload, QoS, retain[, properties])."""
        flags = 2 if clean else 0
        tail = b""
        if will is not None:
            topic, payload, qos, retain, *more = will
            flags |= 4 | qos << 3 | retain << 5
            tail = self.encode_properties(more[0] if more else ()) + text(self.topic(topic)) + text(payload)
        for name, bit in (("user", 128), ("password", 64)):
            if name in login:
                flags |= bit
                tail += text(login[name])
        name = "MQIsdp" if self.version == 3 else "MQTT"
        head = text(name) + bytes([self.version, flags]) + struct.pack("!H", keepalive)
        label = f"{' clean' if clean else ''}{f' will={will}' if will else ''}{format_pairs(props)}{format_pairs(login.items())}"
        client_id = text(self.root + client if client else "")
        return Packet(
            f"CONNECT {client or '(empty id)'}{label}",
            packet(0x10, head + self.encode_properties(props) + client_id + tail),
        )

    def publish(self, topic, payload="x", qos=0, retain=False, dup=False, number=1, props=(), half=False):
        """With `half`, a QoS 2 publish is not followed by its PUBREL automatically."""
        flags = dup << 3 | qos << 1 | retain
        label = f"PUBLISH {topic} qos={qos}{' retain' if retain else ''}{' dup' if dup else ''}{format_pairs(props)} {payload!r}"
        identifier = struct.pack("!H", number) if qos in (1, 2) else b""
        release = self.ack(PUBREL, number).data if qos == 2 and not half else b""
        body = text(self.topic(topic)) + identifier + self.encode_properties(props) + payload.encode()
        return Packet(f"half a {label}" if qos == 2 and half else label, packet(0x30 | flags, body), release)

    def subscribe(self, *filters, number=1, props=()):
        """Each filter is (text, options)."""
        body = b"".join(text(self.topic(one)) + bytes([options]) for one, options in filters)
        label = " ".join(f"{one}:{options}" for one, options in filters)
        return Packet(
            f"SUBSCRIBE {label}{format_pairs(props)}",
            packet(0x82, struct.pack("!H", number) + self.encode_properties(props) + body),
        )

    def unsubscribe(self, *filters, number=1):
        body = b"".join(text(self.topic(one)) for one in filters)
        return Packet(
            f"UNSUBSCRIBE {' '.join(filters)}",
            packet(0xA2, struct.pack("!H", number) + self.encode_properties(()) + body),
        )

    def ack(self, kind, number=1, code=None):
        body = struct.pack("!H", number) + (b"" if code is None else bytes([code]))
        label = f"{NAMES[kind]} {number}{'' if code is None else f' {code:#04x}'}"
        return Packet(label, packet(kind << 4 | (2 if kind == PUBREL else 0), body))

    def disconnect(self, code=None, props=()):
        body = b"" if code is None else bytes([code]) + self.encode_properties(props)
        return Packet(f"DISCONNECT{'' if code is None else f' {code:#04x}'}{format_pairs(props)}", packet(0xE0, body))

    def bytes(self, label, data):
        """Wraps arbitrary bytes as a packet."""
        return Packet(label, data)


def format_packet(first, body, version, root):
    """Formats a server packet as text.

    Omits values that each server chooses freely: its packet identifiers, reason strings and the limits in CONNACK.
    """
    kind, reader = first >> 4, Reader(body)
    is_v5 = version == 5
    if kind == CONNACK:
        present, code = reader.take(2)
        compared = ("assigned", "keep-alive", "session-expiry", "method", "data")
        found = reader.properties() if body[2:] else []  # An unknown version gets a 3.1.1 CONNACK.
        props = [(name, "" if name == "assigned" else value) for name, value in found if name in compared]
        label = f"CONNACK {code:#04x}{' present' if present else ''}{format_pairs(props)}"
    elif kind == PUBLISH:
        qos = first >> 1 & 3
        topic = reader.text()
        if qos:
            reader.unpack("H")
        props = reader.properties() if is_v5 else []
        flags = f"{' retain' if first & 1 else ''}{' dup' if first & 8 else ''}{format_pairs(props)}"
        label = f"PUBLISH {topic} qos={qos}{flags} {reader.rest().decode('utf-8', 'backslashreplace')!r}"
    elif kind in (SUBACK, UNSUBACK):
        number = reader.unpack("H")
        if is_v5:
            reader.properties()
        label = f"{NAMES[kind]} {number} {' '.join(f'{code:#04x}' for code in reader.rest())}".rstrip()
    elif kind == PUBREL:
        label = "PUBREL"
    elif kind in (PUBACK, PUBREC, PUBCOMP):
        number, rest = reader.unpack("H"), reader.rest()
        label = f"{NAMES[kind]} {number}{f' {rest[0]:#04x}' if rest and rest[0] else ''}"
    elif kind == DISCONNECT:
        label = f"DISCONNECT {body[0] if body else 0:#04x}"
    else:
        label = NAMES[kind]
    return label.replace(root, "~")
