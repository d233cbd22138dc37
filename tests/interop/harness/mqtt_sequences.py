"""Packet sequences for the differential test: hand-written ones, and random ones generated from a seed."""

import random
import struct

from .differential import ANSWER, CUT
from .mqtt_packets import PUBACK, PUBCOMP, PUBREC, PUBREL, Maker, Packet, packet, text

V3, V4, V5 = VERSIONS = (3, 4, 5)
PING = Packet("PINGREQ", b"\xc0\x00")
ALL = "~/#"


def raw(said, first, body):
    return Packet(said, packet(first, body))


def identifier(value):
    return struct.pack("!H", value)


def joined(m, *actions):
    """One client connects and performs the actions."""
    return [("a", m.connect()), *(("a", action) for action in actions)]


def heard(m, *actions, options=2, filters=(ALL,), own=()):
    """One client performs the actions while another is subscribed to all topics."""
    listens = m.subscribe(*((one, options) for one in filters), own=own)
    return [("b", m.connect("b")), ("b", listens), *joined(m, *actions)]


def first(said, body):
    """A connection that starts with a hand-built CONNECT."""
    return [("a", raw(said, 0x10, body))]


def connect_body(m, flags, rest, name=None, version=None):
    name = name or ("MQIsdp" if m.version == 3 else "MQTT")
    return text(name) + bytes([version or m.version, flags]) + identifier(60) + m.own(()) + rest


def away(m, *published, clean=False, own=(("session-expiry", 100),), qos=2):
    """A client with a persistent session disconnects, misses the given messages, and reconnects."""
    own = own if m.version == 5 else ()
    come = m.connect("b", clean=clean, own=own)
    return [
        ("b", come), ("b", m.subscribe((ALL, qos))), ("b", m.disconnect()), ("a", m.connect()),
        *(("a", each) for each in published), ("b", come), ("b", ANSWER), ("b", ANSWER), ("b", PING),
    ]  # fmt: skip


def every(m):
    """Yields the sequences for all protocol versions."""
    pub, sub, client = m.publish, m.subscribe, text(m.root + "c")
    will = ("~/will", "gone", 1, False)
    yield "connect", joined(m, PING)
    yield "second CONNECT", joined(m, m.connect())
    yield "first packet is not CONNECT", [("a", PING)]
    yield "empty client id", [("a", m.connect(""))]
    yield "empty client id, persistent session", [("a", m.connect("", clean=False))]
    yield "unknown protocol name", first("CONNECT of MQTX", connect_body(m, 2, client, "MQTX"))
    yield "unknown protocol version", first("CONNECT of version 9", connect_body(m, 2, client, "MQTT", 9))
    yield "reserved flag", first("CONNECT with its reserved flag", connect_body(m, 3, client))
    yield "will QoS 3", first("CONNECT with a will of QoS 3", connect_body(m, 0x1E, client + m.own(()) + text("t") + text("p")))
    yield "will QoS without will", first("CONNECT with a will QoS but no will", connect_body(m, 0x0A, client))
    yield "will retained without will", first("CONNECT with will retain but no will", connect_body(m, 0x22, client))
    yield "trailing bytes in CONNECT", first("CONNECT with trailing bytes", connect_body(m, 2, client + b"more"))
    yield "client id with NUL", first("CONNECT c\\0", connect_body(m, 2, text(m.root + "\0")))
    yield "client id with invalid UTF-8", first("CONNECT \\xff", connect_body(m, 2, text(b"\xff")))
    yield "user name and password", [("a", m.connect(user="me", password="secret"))]
    yield "password without user name", [("a", m.connect(password="secret"))]
    yield "will with wildcard", [("a", m.connect(will=("~/+", "gone", 0, False)))]
    yield "will without topic", [("a", m.connect(will=("", "gone", 0, False)))]
    yield "takeover", [("a", m.connect("c", will=will)), ("b", m.connect("b")), ("b", sub((ALL, 1))), ("c", m.connect("c"))]
    for name, end in (("cut", CUT), ("goodbye", m.disconnect()), ("fault", m.connect("w"))):
        yield f"will, {name}", [("b", m.connect("b")), ("b", sub((ALL, 1))), ("a", m.connect("w", will=will)), ("a", end)]
    yield "will, retained", [("a", m.connect("w", will=(*will[:3], True))), ("a", CUT), ("b", m.connect("b")), ("b", sub((ALL, 1)))]

    for qos in range(3):
        yield f"publish {qos}", heard(m, pub("~/t", qos=qos), pub("~/t", qos=qos))
        yield f"publish {qos} without subscribers", joined(m, pub("~/t", qos=qos))
        yield f"publish {qos} to itself", joined(m, sub((ALL, 2)), pub("~/t", qos=qos), ANSWER)
        yield f"retained {qos}", joined(m, pub("~/t", qos=qos, retain=True), sub((ALL, 1)), pub("~/t", "", retain=True), sub((ALL, 1)))
        yield f"granted {qos}", heard(m, *(pub("~/t", str(q), qos=q, number=q + 1) for q in range(3)), options=qos)
    yield "publish 3", joined(m, pub("~/t", qos=3))
    yield "publish 0 with DUP", heard(m, pub("~/t", dup=True))
    yield "publish 1 with DUP", heard(m, pub("~/t", qos=1, dup=True), pub("~/t", qos=1, dup=True))
    yield "publish 2, step by step", heard(m, pub("~/t", qos=2, half=True), m.ack(PUBREL))
    yield "publish 2 through a corrupted flag", heard(m, Packet("PUBLISH qos=1, byte 0 is 0x34", b"\x34" + pub("~/t", qos=1).data[1:]))
    half = pub("~/t", "1", qos=2, half=True)
    yield "publish 2, retransmitted", away(m, half, pub("~/t", "1", qos=2, dup=True, half=True), m.ack(PUBREL), m.ack(PUBREL))
    yield "publish 2, packet id reused", away(m, half, pub("~/t", "2", qos=2, half=True), m.ack(PUBREL))
    yield "publish with packet id 0", joined(m, pub("~/t", qos=1, number=0))
    yield "publish without topic", heard(m, pub("", qos=1))
    yield "publish to wildcard", heard(m, pub("~/+", qos=1))
    yield "publish to NUL", heard(m, pub("~/\0", qos=1))
    yield "publish to invalid UTF-8", joined(m, raw("PUBLISH \\xff", 0x30, text(b"\xff") + m.own(())))
    yield "publish to control character", heard(m, pub("~/\x01", qos=1))
    yield "publish to empty levels", heard(m, pub("~//", qos=1), pub("~/a//b"), filters=("~/+/+", "~/+/+/+"))
    yield "publish to $SYS", joined(m, pub("$SYS/x", qos=1))
    yield "publish to $", joined(m, sub(("$x~/#", 1)), pub("$x~/t", qos=1))
    yield "publish to 150 levels", joined(m, pub("~" + "/x" * 150, qos=1))
    yield "publish to 250 levels", joined(m, pub("~" + "/x" * 250, qos=1))
    yield "truncated publish", joined(m, raw("PUBLISH that ends in its topic", 0x30, b"\x00\x09abc"))

    for kind, said in ((PUBACK, "PUBACK"), (PUBREC, "PUBREC"), (PUBREL, "PUBREL"), (PUBCOMP, "PUBCOMP")):
        yield f"{said} with unknown packet id", joined(m, m.ack(kind, 7))
        yield f"{said} 0", joined(m, m.ack(kind, 0))
        yield f"{said} with flags", joined(m, raw(f"{said} with flags", kind << 4 | 15, identifier(7)))

    for wrong in ("~/#/b", "~/a+", "~/a#", "", "~/\0"):
        yield f"subscribe to {wrong!r}", joined(m, sub((wrong, 0)))
        yield f"unsubscribe from {wrong!r}", joined(m, m.unsubscribe(wrong))
    yield "subscribe with one invalid filter of two", joined(m, sub((ALL, 1), ("~/#/b", 1)))
    yield "subscribe without filters", joined(m, sub())
    yield "subscribe with packet id 0", joined(m, sub((ALL, 0), number=0))
    yield "subscribe with QoS 3", joined(m, sub((ALL, 3)))
    yield "subscribe with reserved options", joined(m, sub((ALL, 0xC1)))
    yield "subscribe with flags", joined(m, raw("SUBSCRIBE with flags", 0x80, sub((ALL, 0)).data[2:]))
    yield "subscribe twice", heard(m, pub("~/t", qos=1), options=1, filters=(ALL, ALL))
    yield "subscribe to overlapping", heard(m, pub("~/t", qos=1), pub("~/t", qos=2, number=2), options=1, filters=(ALL, "~/t"))
    yield "subscribe again, retained", joined(m, pub("~/t", retain=True), sub((ALL, 0)), sub((ALL, 1)))
    yield "subscribe to the parent", joined(m, sub(("~/t/#", 0)), pub("~/t"))
    yield "unsubscribe", joined(m, sub((ALL, 0)), m.unsubscribe(ALL), pub("~/t"))
    yield "unsubscribe from unknown", joined(m, m.unsubscribe("~/t", ALL))
    yield "unsubscribe without filters", joined(m, m.unsubscribe())
    yield "shared", heard(m, pub("~/t", "1"), pub("~/t", "2"), options=0, filters=("$share/g/~/t",))
    yield "shared, retained", joined(m, pub("~/t", retain=True), sub(("$share/g/~/t", 0)))
    for wrong in ("$share/g", "$share//~", "$share/g+/~", "$share/g/"):
        yield f"subscribe to {wrong}", joined(m, sub((wrong, 0)))

    yield "ping with a body", joined(m, raw("PINGREQ with a body", 0xC0, b"x"))
    yield "ping with flags", joined(m, raw("PINGREQ with flags", 0xC1, b""))
    yield "type 0", joined(m, raw("packet of type 0", 0, b""))
    yield "AUTH", joined(m, raw("AUTH", 0xF0, b""))
    for kind, said in ((0x20, "CONNACK"), (0x90, "SUBACK"), (0xB0, "UNSUBACK"), (0xD0, "PINGRESP")):
        yield f"{said} from a client", joined(m, raw(said, kind, b"" if kind == 0xD0 else b"\0\0"))
    yield "disconnect with flags", joined(m, raw("DISCONNECT with flags", 0xE1, b""))
    yield "length of five bytes", joined(m, Packet("PUBLISH with a length of five bytes", b"\x30\x80\x80\x80\x80\x01"))

    for qos in range(3):
        yield f"missed {qos}", away(m, *(pub("~/t", str(n), qos=qos, number=n) for n in range(1, 4)))
    yield "missed by a new session", away(m, pub("~/t", qos=1), clean=True)
    yield "missed by QoS 0", away(m, pub("~/t", qos=1), qos=0)
    lasting = m.connect("b", clean=False, own=(("session-expiry", 100),) if m.version == 5 else ())
    yield "not acknowledged", [
        ("b", lasting), ("b", sub((ALL, 2))), ("a", m.connect()), ("a", pub("~/t", "1", qos=1)),
        ("a", pub("~/t", "2", qos=2, number=2)), ("b", CUT), ("b", lasting), ("b", ANSWER), ("b", CUT),
        ("b", lasting), ("b", ANSWER), ("b", PING),
    ]  # fmt: skip
    yield "not acknowledged, one of them retained", [
        ("b", lasting), ("b", sub((ALL, 1))), *joined(m, pub("~/t", qos=1, retain=True)), ("b", sub((ALL, 1))),
        ("b", CUT), ("b", lasting),
    ]  # fmt: skip
    back = m.connect(clean=False, own=(("session-expiry", 100),) if m.version == 5 else ())
    yield "publisher reconnects during QoS 2", [
        ("b", lasting), ("b", sub((ALL, 2))), ("b", CUT), ("a", back), ("a", half), ("a", CUT), ("a", back),
        ("a", pub("~/t", "1", qos=2, dup=True)), ("b", lasting), ("b", ANSWER), ("b", ANSWER),
    ]  # fmt: skip


def fifth(m):
    """Yields the sequences that need MQTT 5."""
    pub, sub = m.publish, m.subscribe
    for name, value in (
        ("receive-maximum", 0), ("maximum-packet", 0), ("problems", 2), ("responses", 2), ("data", "x"), ("method", "none"),
        ("alias", 1), ("session-expiry", 0xFFFFFFFF), ("keep-alive", 5), ("user", ("a", "b")),
    ):  # fmt: skip
        yield f"connect with {name}={value}", [("a", m.connect(own=[(name, value)]))]
    yield "connect with a property twice", [("a", m.connect(own=[("session-expiry", 1)] * 2))]
    unknown = text("MQTT") + b"\x05\x02\x00\x3c" + b"\x02\x7f\x00" + text(m.root)
    yield "connect with an unknown property", [("a", raw("CONNECT with property 127", 0x10, unknown))]
    yield "maximum packet size", [
        ("b", m.connect("b", own=[("maximum-packet", 40)])), ("b", sub((ALL, 0))),
        *joined(m, pub("~/t", "x" * 100), pub("~/t", "short")),
    ]  # fmt: skip
    yield "receive maximum 1", [
        ("b", m.connect("b", own=[("receive-maximum", 1)])), ("b", sub((ALL, 1))),
        *joined(m, pub("~/t", "1", qos=1), pub("~/t", "2", qos=1, number=2)), ("b", ANSWER), ("b", ANSWER),
    ]  # fmt: skip

    narrow = m.connect("b", False, own=[("session-expiry", 100), ("receive-maximum", 1)])
    yield "unsubscribe with queued messages", [
        ("b", narrow), ("b", sub((ALL, 1))), *joined(m, pub("~/t", qos=1), pub("~/t", "late", qos=1, number=2)),
        ("b", m.unsubscribe(ALL)), ("b", CUT), ("b", narrow), ("b", ANSWER),
    ]  # fmt: skip

    yield "new subscription identifier with queued messages", [
        ("b", narrow), ("b", sub((ALL, 1), own=[("subscription", 1)])),
        *joined(m, pub("~/t", "1", qos=1), pub("~/t", "2", qos=1, number=2)),
        ("b", sub((ALL, 1), own=[("subscription", 2)])), ("b", ANSWER), ("b", CUT), ("b", narrow),
    ]  # fmt: skip
    yield "receive maximum 2 with QoS 2", [
        ("b", m.connect("b", own=[("receive-maximum", 2)])), ("b", sub((ALL, 2))),
        *joined(m, pub("~/t", "1", qos=2), *(pub("~/t", str(n), qos=1, number=n) for n in range(2, 7))), ("b", ANSWER), ("b", ANSWER),
    ]  # fmt: skip

    all_own = [
        ("format", 1), ("expiry", 500), ("type", "text"), ("answer-to", "here"), ("correlation", "7"), ("user", ("a", "b")),
        ("user", ("a", "c")),
    ]  # fmt: skip
    yield "publish with properties", heard(m, pub("~/t", own=all_own))
    for wrong in ([("format", 2)], [("answer-to", "a/+")], [("answer-to", "")], [("subscription", 3)], [("alias", 0)], [("alias", 60_000)], [("type", "a"), ("type", "b")], [("receive-maximum", 5)]):
        yield f"publish with {wrong}", heard(m, pub("~/t", qos=1, own=wrong))
    yield "publish with format 1 and invalid UTF-8", heard(m, raw("PUBLISH format=1 'x', byte 11 is 0xff", 0x32, text(m.root + "/t") + b"\0\1\2\1\1\xff"))
    yield "alias", heard(m, pub("~/t", "1", own=[("alias", 1)]), pub("", "2", own=[("alias", 1)]), pub("", "3", own=[("alias", 2)]))
    yield "alias, changed", heard(m, pub("~/t", own=[("alias", 1)]), pub("~/u", own=[("alias", 1)]), pub("", own=[("alias", 1)]))
    yield "alias for an invalid topic", heard(m, pub("~/+", own=[("alias", 1)]))

    for options, said in ((4, "no local"), (8, "retain as published"), (0x10, "retained if new"), (0x20, "nothing retained"), (0x30, "retain handling 3")):
        yield f"subscribe, {said}", joined(
            m, pub("~/t", "old", retain=True), sub((ALL, options)), pub("~/t", "new", retain=True), sub((ALL, options)), m.unsubscribe(ALL),
            sub((ALL, options)),
        )  # fmt: skip
    yield "subscribe, other options", heard(m, pub("~/t", retain=True), filters=(ALL,), options=0)[:2] + [
        ("b", sub((ALL, 8))), *joined(m, pub("~/t", retain=True)),
    ]  # fmt: skip
    yield "subscribe, other options, and a will", [
        ("b", m.connect("b")), ("b", sub((ALL, 8))), ("b", sub((ALL, 0))), ("a", m.connect(will=("~/will", "gone", 0, True))), ("a", CUT),
    ]  # fmt: skip
    yield "shared, no local", joined(m, sub(("$share/g/~/t", 4)))
    for before, after in ((0, 4), (4, 0)):
        yield f"subscribe with No Local {after // 4} after {before // 4}", joined(
            m, sub((ALL, before)), sub((ALL, after)), pub("~/t", qos=1),
        )  # fmt: skip
    yield "subscribe with identifier", heard(m, pub("~/t"), own=[("subscription", 5)])
    yield "subscribe with identifier 0", joined(m, sub((ALL, 0), own=[("subscription", 0)]))
    yield "subscribe with two identifiers", joined(m, sub((ALL, 0), own=[("subscription", 1), ("subscription", 2)]))
    yield "overlapping with identifiers", [
        ("b", m.connect("b")), ("b", sub((ALL, 1), own=[("subscription", 1)])), ("b", sub(("~/t", 0), own=[("subscription", 2)])),
        *joined(m, pub("~/t", qos=1)),
    ]  # fmt: skip
    yield "subscription identifier added and removed", [
        *joined(m, sub((ALL, 0), own=[("subscription", 1)]), sub((ALL, 0)), pub("~/t")),
    ]
    yield "identifier with retained", joined(m, pub("~/t", retain=True), sub((ALL, 0), own=[("subscription", 9)]))

    will = ("~/will", "gone", 0, False)
    for code in (0x00, 0x04, 0x05, 0x80, 0x8E):
        yield f"disconnect {code:#x} with will", [("b", m.connect("b")), ("b", sub((ALL, 1))), ("a", m.connect(will=will)), ("a", m.disconnect(code))]
    yield "disconnect with expiry", joined(m, m.disconnect(0, own=[("session-expiry", 5)]))
    yield "disconnect with server reference", joined(m, m.disconnect(0, own=[("server", "x")]))
    yield "will with properties", [
        ("b", m.connect("b")), ("b", sub((ALL, 1))), ("a", m.connect(will=(*will, [("type", "x"), ("user", ("a", "b"))]))), ("a", CUT),
    ]  # fmt: skip
    yield "will with delay, no session", [("b", m.connect("b")), ("b", sub((ALL, 1))), ("a", m.connect(will=(*will, [("delay", 50)]))), ("a", CUT)]
    yield "rejected by the receiver", [*heard(m, pub("~/t", qos=2)), ("b", m.ack(PUBREC, 1, 0x80)), ("b", PING)]
    for kind, said in ((PUBACK, "PUBACK"), (PUBREC, "PUBREC"), (PUBREL, "PUBREL"), (PUBCOMP, "PUBCOMP")):
        yield f"{said} with an unknown code", joined(m, m.ack(kind, 7, 0x42))
    yield "expired while offline", away(m, pub("~/t", qos=1, own=[("expiry", 0)]))


def written(version, root):
    """Returns the hand-written (name, sequence) pairs for a protocol version."""
    m = Maker(version, root)
    return [*every(m), *(fifth(m) if version == 5 else ())]


class Random:
    """Generates a sequence from a seed: mostly valid packets, occasionally one with a corrupted byte."""

    LEVELS = ("a", "b", "", "$c", "ü")
    # The filters of a client do not overlap, because servers may differ in the number of copies that they send.
    FILTERS = (("~/#",), ("~/+", "~/+/a", "~/+/b", "~/+/+/+"), ("~/a/#", "~/b/#", "~//#", "~/$c/#"))

    def __init__(self, seed, version, root, spoils=0.03):
        self.draw, self.m, self.spoils = random.Random(f"{seed} {version}"), Maker(version, root), spoils
        self.filters = {name: self.draw.choice(self.FILTERS) for name in "abc"}
        # Mosquitto ignores changes to No Local, so the option is fixed per client.
        self.local = {name: 4 * (version == 5 and self.draw.random() < 0.3) for name in "abc"}
        # Sequences with a Receive Maximum use a single topic. The specification leaves open the order of queued
        # messages across topics, and their fate after an UNSUBSCRIBE or a change of options.
        self.only = None
        if version == 5 and self.draw.random() < 0.2:
            self.only = self.topic()

    def sequence(self, length=14):
        names = "abc"[: self.draw.randint(1, 3)]
        connected, made = set(), []
        while len(made) < length:
            name = self.draw.choice(names)
            if name not in connected:
                made.append((name, self.connect(name)))
                connected.add(name)
                continue
            action = self.action(name)
            if self.draw.random() < self.spoils and action.data and not action.release:
                made.append((name, self.spoiled(action)))
                break
            made.append((name, action))
            if action is CUT or action.label.startswith("DISCONNECT"):
                connected.discard(name)
        return made

    def connect(self, name):
        draw, five = self.draw, self.m.version == 5
        clean = draw.random() < 0.4
        will = (self.topic(), "will", draw.randrange(3), draw.random() < 0.3) if draw.random() < 0.3 else None
        own = [("session-expiry", 1000)] if five and draw.random() < 0.7 else []
        if self.only:
            own.append(("receive-maximum", draw.randint(1, 3)))
        return self.m.connect(name, clean, 600, will, own)

    def topic(self):
        return self.only or "/".join(["~", *self.draw.choices(self.LEVELS, (6, 6, 1, 1, 1), k=self.draw.randint(1, 3))])

    def action(self, name):
        draw, m = self.draw, self.m
        kind = draw.choices(("publish", "subscribe", "unsubscribe", "answer", "release", "ping", "cut", "goodbye", "stray"), (12, 6, 2, 6, 4, 1, 1, 1, 1))[0]
        if kind == "publish":
            return m.publish(self.topic(), draw.choice(["", "x", "yy"]), draw.randrange(3), draw.random() < 0.2, False, draw.randint(1, 4), self.own())
        if kind == "subscribe":
            own = self.filters[name]
            filters = [(one, self.options() | self.local[name]) for one in draw.sample(own, draw.randint(1, min(2, len(own))))]
            own = [("subscription", draw.randint(1, 300))] if m.version == 5 and draw.random() < 0.3 else ()
            return m.subscribe(*filters, number=draw.randint(1, 9), own=own)
        if self.only and kind in ("unsubscribe", "stray"):  # Mosquitto frees a send slot on any PUBACK.
            return PING
        if kind == "stray":
            return m.ack(draw.choice((PUBACK, PUBREC, PUBCOMP)), draw.randint(100, 200))
        return {
            "unsubscribe": lambda: m.unsubscribe(draw.choice(self.filters[name])), "answer": lambda: ANSWER,
            "release": lambda: m.ack(PUBREL, draw.randint(1, 4)), "ping": lambda: PING, "cut": lambda: CUT, "goodbye": m.disconnect,
        }[kind]()  # fmt: skip

    def options(self):
        if self.only:
            return 2
        options = self.draw.randrange(3)
        if self.m.version == 5:
            options |= self.draw.choice((0, 0, 0, 8, 0x10, 0x20))
        return options

    def own(self):
        if self.m.version != 5 or self.draw.random() < 0.7:
            return ()
        return self.draw.sample([("type", "t"), ("user", ("k", "v")), ("correlation", "1"), ("answer-to", "r"), ("format", 1)], 2)

    def spoiled(self, action):
        """Corrupts one byte. The length stays correct, so the server does not wait for more data."""
        data = bytearray(action.data)
        at = self.draw.choice([0, *range(2, len(data))])
        # Avoid control characters, which Mosquitto rejects in topics.
        data[at] = self.draw.choice([0, *range(32, 127), *range(128, 256)])
        return Packet(f"{action.label}, byte {at} is {data[at]:#04x}", bytes(data))
