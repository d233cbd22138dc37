"""Packet sequences for the differential test: hand-written ones, and random ones generated from a seed."""

import random
import struct

from .differential import ACK_ALL, CUT
from .mqtt_packets import PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, PacketBuilder, packet, text

V3, V4, V5 = VERSIONS = (3, 4, 5)
PING = Packet("PINGREQ", b"\xc0\x00")
ALL = "~/#"


def raw(label, first, body):
    return Packet(label, packet(first, body))


def identifier(value):
    return struct.pack("!H", value)


def single_client(m, *actions):
    """One client connects and performs the actions."""
    return [("a", m.connect()), *(("a", action) for action in actions)]


def with_subscriber(m, *actions, options=2, filters=(ALL,), props=()):
    """One client performs the actions while another is subscribed to all topics."""
    subscribe = m.subscribe(*((one, options) for one in filters), props=props)
    return [("b", m.connect("b")), ("b", subscribe), *single_client(m, *actions)]


def raw_connect(label, body):
    """A connection that starts with a hand-built CONNECT."""
    return [("a", raw(label, 0x10, body))]


def connect_body(m, flags, rest, name=None, version=None):
    name = name or ("MQIsdp" if m.version == 3 else "MQTT")
    return text(name) + bytes([version or m.version, flags]) + identifier(60) + m.encode_properties(()) + rest


def with_offline_session(m, *published, clean=False, props=(("session-expiry", 100),), qos=2):
    """A client with a persistent session disconnects, misses the given messages, and reconnects."""
    props = props if m.version == 5 else ()
    reconnect = m.connect("b", clean=clean, props=props)
    return [
        ("b", reconnect),
        ("b", m.subscribe((ALL, qos))),
        ("b", m.disconnect()),
        ("a", m.connect()),
        *(("a", each) for each in published),
        ("b", reconnect),
        ("b", ACK_ALL),
        ("b", ACK_ALL),
        ("b", PING),
    ]


def common_sequences(m):
    """Yields the sequences for all protocol versions."""
    pub, sub, client = m.publish, m.subscribe, text(m.root + "c")
    will = ("~/will", "gone", 1, False)
    yield "connect", single_client(m, PING)
    yield "second CONNECT", single_client(m, m.connect())
    yield "first packet is not CONNECT", [("a", PING)]
    yield "empty client id", [("a", m.connect(""))]
    yield "empty client id, persistent session", [("a", m.connect("", clean=False))]
    yield "unknown protocol name", raw_connect("CONNECT of MQTX", connect_body(m, 2, client, "MQTX"))
    yield "unknown protocol version", raw_connect("CONNECT of version 9", connect_body(m, 2, client, "MQTT", 9))
    yield "reserved flag", raw_connect("CONNECT with its reserved flag", connect_body(m, 3, client))
    yield (
        "will QoS 3",
        raw_connect(
            "CONNECT with a will of QoS 3",
            connect_body(m, 0x1E, client + m.encode_properties(()) + text("t") + text("p")),
        ),
    )
    yield "will QoS without will", raw_connect("CONNECT with a will QoS but no will", connect_body(m, 0x0A, client))
    yield (
        "will retained without will",
        raw_connect("CONNECT with will retain but no will", connect_body(m, 0x22, client)),
    )
    yield "trailing bytes in CONNECT", raw_connect("CONNECT with trailing bytes", connect_body(m, 2, client + b"more"))
    yield "client id with NUL", raw_connect("CONNECT c\\0", connect_body(m, 2, text(m.root + "\0")))
    yield "client id with invalid UTF-8", raw_connect("CONNECT \\xff", connect_body(m, 2, text(b"\xff")))
    yield "user name and password", [("a", m.connect(user="me", password="secret"))]
    yield "password without user name", [("a", m.connect(password="secret"))]
    yield "will with wildcard", [("a", m.connect(will=("~/+", "gone", 0, False)))]
    yield "will without topic", [("a", m.connect(will=("", "gone", 0, False)))]
    yield (
        "takeover",
        [("a", m.connect("c", will=will)), ("b", m.connect("b")), ("b", sub((ALL, 1))), ("c", m.connect("c"))],
    )
    for name, end in (("cut", CUT), ("disconnect", m.disconnect()), ("fault", m.connect("w"))):
        yield (
            f"will, {name}",
            [("b", m.connect("b")), ("b", sub((ALL, 1))), ("a", m.connect("w", will=will)), ("a", end)],
        )
    yield (
        "will, retained",
        [("a", m.connect("w", will=(*will[:3], True))), ("a", CUT), ("b", m.connect("b")), ("b", sub((ALL, 1)))],
    )

    for qos in range(3):
        yield f"publish {qos}", with_subscriber(m, pub("~/t", qos=qos), pub("~/t", qos=qos))
        yield f"publish {qos} without subscribers", single_client(m, pub("~/t", qos=qos))
        yield f"publish {qos} to itself", single_client(m, sub((ALL, 2)), pub("~/t", qos=qos), ACK_ALL)
        yield (
            f"retained {qos}",
            single_client(
                m, pub("~/t", qos=qos, retain=True), sub((ALL, 1)), pub("~/t", "", retain=True), sub((ALL, 1))
            ),
        )
        yield (
            f"granted {qos}",
            with_subscriber(m, *(pub("~/t", str(q), qos=q, number=q + 1) for q in range(3)), options=qos),
        )
    yield "publish 3", single_client(m, pub("~/t", qos=3))
    yield "publish 0 with DUP", with_subscriber(m, pub("~/t", dup=True))
    yield "publish 1 with DUP", with_subscriber(m, pub("~/t", qos=1, dup=True), pub("~/t", qos=1, dup=True))
    yield "publish 2, step by step", with_subscriber(m, pub("~/t", qos=2, half=True), m.ack(PUBREL))
    yield (
        "publish 2 through a corrupted flag",
        with_subscriber(m, Packet("PUBLISH qos=1, byte 0 is 0x34", b"\x34" + pub("~/t", qos=1).data[1:])),
    )
    half = pub("~/t", "1", qos=2, half=True)
    yield (
        "publish 2, retransmitted",
        with_offline_session(m, half, pub("~/t", "1", qos=2, dup=True, half=True), m.ack(PUBREL), m.ack(PUBREL)),
    )
    yield "publish 2, packet id reused", with_offline_session(m, half, pub("~/t", "2", qos=2, half=True), m.ack(PUBREL))
    yield "publish with packet id 0", single_client(m, pub("~/t", qos=1, number=0))
    yield "publish without topic", with_subscriber(m, pub("", qos=1))
    yield "publish to wildcard", with_subscriber(m, pub("~/+", qos=1))
    yield "publish to NUL", with_subscriber(m, pub("~/\0", qos=1))
    yield (
        "publish to invalid UTF-8",
        single_client(m, raw("PUBLISH \\xff", 0x30, text(b"\xff") + m.encode_properties(()))),
    )
    yield "publish to control character", with_subscriber(m, pub("~/\x01", qos=1))
    yield "publish to empty levels", with_subscriber(m, pub("~//", qos=1), pub("~/a//b"), filters=("~/+/+", "~/+/+/+"))
    yield "publish to $SYS", single_client(m, pub("$SYS/x", qos=1))
    yield "publish to $", single_client(m, sub(("$x~/#", 1)), pub("$x~/t", qos=1))
    yield "publish to 150 levels", single_client(m, pub("~" + "/x" * 150, qos=1))
    yield "publish to 250 levels", single_client(m, pub("~" + "/x" * 250, qos=1))
    yield "truncated publish", single_client(m, raw("PUBLISH that ends in its topic", 0x30, b"\x00\x09abc"))

    for kind, label in ((PUBACK, "PUBACK"), (PUBREC, "PUBREC"), (PUBREL, "PUBREL"), (PUBCOMP, "PUBCOMP")):
        yield f"{label} with unknown packet id", single_client(m, m.ack(kind, 7))
        yield f"{label} 0", single_client(m, m.ack(kind, 0))
        yield f"{label} with flags", single_client(m, raw(f"{label} with flags", kind << 4 | 15, identifier(7)))

    for wrong in ("~/#/b", "~/a+", "~/a#", "", "~/\0"):
        yield f"subscribe to {wrong!r}", single_client(m, sub((wrong, 0)))
        yield f"unsubscribe from {wrong!r}", single_client(m, m.unsubscribe(wrong))
    yield "subscribe with one invalid filter of two", single_client(m, sub((ALL, 1), ("~/#/b", 1)))
    yield "subscribe without filters", single_client(m, sub())
    yield "subscribe with packet id 0", single_client(m, sub((ALL, 0), number=0))
    yield "subscribe with QoS 3", single_client(m, sub((ALL, 3)))
    yield "subscribe with reserved options", single_client(m, sub((ALL, 0xC1)))
    yield "subscribe with flags", single_client(m, raw("SUBSCRIBE with flags", 0x80, sub((ALL, 0)).data[2:]))
    yield "subscribe twice", with_subscriber(m, pub("~/t", qos=1), options=1, filters=(ALL, ALL))
    yield (
        "subscribe to overlapping",
        with_subscriber(m, pub("~/t", qos=1), pub("~/t", qos=2, number=2), options=1, filters=(ALL, "~/t")),
    )
    yield "subscribe again, retained", single_client(m, pub("~/t", retain=True), sub((ALL, 0)), sub((ALL, 1)))
    yield "subscribe to the parent", single_client(m, sub(("~/t/#", 0)), pub("~/t"))
    yield "unsubscribe", single_client(m, sub((ALL, 0)), m.unsubscribe(ALL), pub("~/t"))
    yield "unsubscribe from unknown", single_client(m, m.unsubscribe("~/t", ALL))
    yield "unsubscribe without filters", single_client(m, m.unsubscribe())
    yield "shared", with_subscriber(m, pub("~/t", "1"), pub("~/t", "2"), options=0, filters=("$share/g/~/t",))
    yield "shared, retained", single_client(m, pub("~/t", retain=True), sub(("$share/g/~/t", 0)))
    for wrong in ("$share/g", "$share//~", "$share/g+/~", "$share/g/"):
        yield f"subscribe to {wrong}", single_client(m, sub((wrong, 0)))

    yield "ping with a body", single_client(m, raw("PINGREQ with a body", 0xC0, b"x"))
    yield "ping with flags", single_client(m, raw("PINGREQ with flags", 0xC1, b""))
    yield "type 0", single_client(m, raw("packet of type 0", 0, b""))
    yield "AUTH", single_client(m, raw("AUTH", 0xF0, b""))
    for kind, label in ((0x20, "CONNACK"), (0x90, "SUBACK"), (0xB0, "UNSUBACK"), (0xD0, "PINGRESP")):
        yield f"{label} from a client", single_client(m, raw(label, kind, b"" if kind == 0xD0 else b"\0\0"))
    yield "disconnect with flags", single_client(m, raw("DISCONNECT with flags", 0xE1, b""))
    yield (
        "length of five bytes",
        single_client(m, Packet("PUBLISH with a length of five bytes", b"\x30\x80\x80\x80\x80\x01")),
    )

    for qos in range(3):
        yield f"missed {qos}", with_offline_session(m, *(pub("~/t", str(n), qos=qos, number=n) for n in range(1, 4)))
    yield "missed by a new session", with_offline_session(m, pub("~/t", qos=1), clean=True)
    yield "missed by QoS 0", with_offline_session(m, pub("~/t", qos=1), qos=0)
    persistent = m.connect("b", clean=False, props=(("session-expiry", 100),) if m.version == 5 else ())
    yield (
        "not acknowledged",
        [
            ("b", persistent),
            ("b", sub((ALL, 2))),
            ("a", m.connect()),
            ("a", pub("~/t", "1", qos=1)),
            ("a", pub("~/t", "2", qos=2, number=2)),
            ("b", CUT),
            ("b", persistent),
            ("b", ACK_ALL),
            ("b", CUT),
            ("b", persistent),
            ("b", ACK_ALL),
            ("b", PING),
        ],
    )
    yield (
        "not acknowledged, one of them retained",
        [
            ("b", persistent),
            ("b", sub((ALL, 1))),
            *single_client(m, pub("~/t", qos=1, retain=True)),
            ("b", sub((ALL, 1))),
            ("b", CUT),
            ("b", persistent),
        ],
    )
    back = m.connect(clean=False, props=(("session-expiry", 100),) if m.version == 5 else ())
    yield (
        "publisher reconnects during QoS 2",
        [
            ("b", persistent),
            ("b", sub((ALL, 2))),
            ("b", CUT),
            ("a", back),
            ("a", half),
            ("a", CUT),
            ("a", back),
            ("a", pub("~/t", "1", qos=2, dup=True)),
            ("b", persistent),
            ("b", ACK_ALL),
            ("b", ACK_ALL),
        ],
    )


def v5_sequences(m):
    """Yields the sequences that need MQTT 5."""
    pub, sub = m.publish, m.subscribe
    for name, value in (
        ("receive-maximum", 0),
        ("maximum-packet", 0),
        ("problems", 2),
        ("responses", 2),
        ("data", "x"),
        ("method", "none"),
        ("alias", 1),
        ("session-expiry", 0xFFFFFFFF),
        ("keep-alive", 5),
        ("user", ("a", "b")),
    ):
        yield f"connect with {name}={value}", [("a", m.connect(props=[(name, value)]))]
    yield "connect with a property twice", [("a", m.connect(props=[("session-expiry", 1)] * 2))]
    unknown = text("MQTT") + b"\x05\x02\x00\x3c" + b"\x02\x7f\x00" + text(m.root)
    yield "connect with an unknown property", [("a", raw("CONNECT with property 127", 0x10, unknown))]
    yield (
        "maximum packet size",
        [
            ("b", m.connect("b", props=[("maximum-packet", 40)])),
            ("b", sub((ALL, 0))),
            *single_client(m, pub("~/t", "x" * 100), pub("~/t", "short")),
        ],
    )
    yield (
        "receive maximum 1",
        [
            ("b", m.connect("b", props=[("receive-maximum", 1)])),
            ("b", sub((ALL, 1))),
            *single_client(m, pub("~/t", "1", qos=1), pub("~/t", "2", qos=1, number=2)),
            ("b", ACK_ALL),
            ("b", ACK_ALL),
        ],
    )

    limited = m.connect("b", False, props=[("session-expiry", 100), ("receive-maximum", 1)])
    yield (
        "unsubscribe with queued messages",
        [
            ("b", limited),
            ("b", sub((ALL, 1))),
            *single_client(m, pub("~/t", qos=1), pub("~/t", "late", qos=1, number=2)),
            ("b", m.unsubscribe(ALL)),
            ("b", CUT),
            ("b", limited),
            ("b", ACK_ALL),
        ],
    )

    yield (
        "new subscription identifier with queued messages",
        [
            ("b", limited),
            ("b", sub((ALL, 1), props=[("subscription", 1)])),
            *single_client(m, pub("~/t", "1", qos=1), pub("~/t", "2", qos=1, number=2)),
            ("b", sub((ALL, 1), props=[("subscription", 2)])),
            ("b", ACK_ALL),
            ("b", CUT),
            ("b", limited),
        ],
    )
    yield (
        "receive maximum 2 with QoS 2",
        [
            ("b", m.connect("b", props=[("receive-maximum", 2)])),
            ("b", sub((ALL, 2))),
            *single_client(m, pub("~/t", "1", qos=2), *(pub("~/t", str(n), qos=1, number=n) for n in range(2, 7))),
            ("b", ACK_ALL),
            ("b", ACK_ALL),
        ],
    )

    all_props = [
        ("format", 1),
        ("expiry", 500),
        ("type", "text"),
        ("answer-to", "here"),
        ("correlation", "7"),
        ("user", ("a", "b")),
        ("user", ("a", "c")),
    ]
    yield "publish with properties", with_subscriber(m, pub("~/t", props=all_props))
    for wrong in (
        [("format", 2)],
        [("answer-to", "a/+")],
        [("answer-to", "")],
        [("subscription", 3)],
        [("alias", 0)],
        [("alias", 60_000)],
        [("type", "a"), ("type", "b")],
        [("receive-maximum", 5)],
    ):
        yield f"publish with {wrong}", with_subscriber(m, pub("~/t", qos=1, props=wrong))
    yield (
        "publish with format 1 and invalid UTF-8",
        with_subscriber(m, raw("PUBLISH format=1 'x', byte 11 is 0xff", 0x32, text(m.root + "/t") + b"\0\1\2\1\1\xff")),
    )
    yield (
        "alias",
        with_subscriber(
            m,
            pub("~/t", "1", props=[("alias", 1)]),
            pub("", "2", props=[("alias", 1)]),
            pub("", "3", props=[("alias", 2)]),
        ),
    )
    yield (
        "alias, changed",
        with_subscriber(
            m, pub("~/t", props=[("alias", 1)]), pub("~/u", props=[("alias", 1)]), pub("", props=[("alias", 1)])
        ),
    )
    yield "alias for an invalid topic", with_subscriber(m, pub("~/+", props=[("alias", 1)]))

    for options, label in (
        (4, "no local"),
        (8, "retain as published"),
        (0x10, "retained if new"),
        (0x20, "nothing retained"),
        (0x30, "retain handling 3"),
    ):
        yield (
            f"subscribe, {label}",
            single_client(
                m,
                pub("~/t", "old", retain=True),
                sub((ALL, options)),
                pub("~/t", "new", retain=True),
                sub((ALL, options)),
                m.unsubscribe(ALL),
                sub((ALL, options)),
            ),
        )
    yield (
        "subscribe, other options",
        with_subscriber(m, pub("~/t", retain=True), filters=(ALL,), options=0)[:2]
        + [
            ("b", sub((ALL, 8))),
            *single_client(m, pub("~/t", retain=True)),
        ],
    )
    yield (
        "subscribe, other options, and a will",
        [
            ("b", m.connect("b")),
            ("b", sub((ALL, 8))),
            ("b", sub((ALL, 0))),
            ("a", m.connect(will=("~/will", "gone", 0, True))),
            ("a", CUT),
        ],
    )
    yield "shared, no local", single_client(m, sub(("$share/g/~/t", 4)))
    for before, after in ((0, 4), (4, 0)):
        yield (
            f"subscribe with No Local {after // 4} after {before // 4}",
            single_client(
                m,
                sub((ALL, before)),
                sub((ALL, after)),
                pub("~/t", qos=1),
            ),
        )
    yield "subscribe with identifier", with_subscriber(m, pub("~/t"), props=[("subscription", 5)])
    yield "subscribe with identifier 0", single_client(m, sub((ALL, 0), props=[("subscription", 0)]))
    yield (
        "subscribe with two identifiers",
        single_client(m, sub((ALL, 0), props=[("subscription", 1), ("subscription", 2)])),
    )
    yield (
        "overlapping with identifiers",
        [
            ("b", m.connect("b")),
            ("b", sub((ALL, 1), props=[("subscription", 1)])),
            ("b", sub(("~/t", 0), props=[("subscription", 2)])),
            *single_client(m, pub("~/t", qos=1)),
        ],
    )
    yield (
        "subscription identifier added and removed",
        [
            *single_client(m, sub((ALL, 0), props=[("subscription", 1)]), sub((ALL, 0)), pub("~/t")),
        ],
    )
    yield (
        "identifier with retained",
        single_client(m, pub("~/t", retain=True), sub((ALL, 0), props=[("subscription", 9)])),
    )

    will = ("~/will", "gone", 0, False)
    for code in (0x00, 0x04, 0x05, 0x80, 0x8E):
        yield (
            f"disconnect {code:#x} with will",
            [("b", m.connect("b")), ("b", sub((ALL, 1))), ("a", m.connect(will=will)), ("a", m.disconnect(code))],
        )
    yield "disconnect with expiry", single_client(m, m.disconnect(0, props=[("session-expiry", 5)]))
    yield "disconnect with server reference", single_client(m, m.disconnect(0, props=[("server", "x")]))
    yield (
        "will with properties",
        [
            ("b", m.connect("b")),
            ("b", sub((ALL, 1))),
            ("a", m.connect(will=(*will, [("type", "x"), ("user", ("a", "b"))]))),
            ("a", CUT),
        ],
    )
    yield (
        "will with delay, no session",
        [("b", m.connect("b")), ("b", sub((ALL, 1))), ("a", m.connect(will=(*will, [("delay", 50)]))), ("a", CUT)],
    )
    yield (
        "rejected by the receiver",
        [*with_subscriber(m, pub("~/t", qos=2)), ("b", m.ack(PUBREC, 1, 0x80)), ("b", PING)],
    )
    for kind, label in ((PUBACK, "PUBACK"), (PUBREC, "PUBREC"), (PUBREL, "PUBREL"), (PUBCOMP, "PUBCOMP")):
        yield f"{label} with an unknown code", single_client(m, m.ack(kind, 7, 0x42))
    yield "expired while offline", with_offline_session(m, pub("~/t", qos=1, props=[("expiry", 0)]))


def handwritten(version, root):
    """Returns the hand-written (name, sequence) pairs for a protocol version."""
    m = PacketBuilder(version, root)
    return [*common_sequences(m), *(v5_sequences(m) if version == 5 else ())]


class RandomSequence:
    """Generates a sequence from a seed: mostly valid packets, occasionally one with a corrupted byte."""

    LEVELS = ("a", "b", "", "$c", "ü")
    # The filters of a client do not overlap, because servers may differ in the number of copies that they send.
    FILTERS = (("~/#",), ("~/+", "~/+/a", "~/+/b", "~/+/+/+"), ("~/a/#", "~/b/#", "~//#", "~/$c/#"))

    def __init__(self, seed, version, root, corruption_rate=0.03):
        self.rng, self.m, self.corruption_rate = (
            random.Random(f"{seed} {version}"),
            PacketBuilder(version, root),
            corruption_rate,
        )
        self.filters = {name: self.rng.choice(self.FILTERS) for name in "abc"}
        # Mosquitto ignores changes to No Local, so the option is fixed per client.
        self.no_local = {name: 4 * (version == 5 and self.rng.random() < 0.3) for name in "abc"}
        # Sequences with a Receive Maximum use a single topic. The specification leaves open the order of queued
        # messages across topics, and their fate after an UNSUBSCRIBE or a change of options.
        self.single_topic = None
        if version == 5 and self.rng.random() < 0.2:
            self.single_topic = self.topic()

    def sequence(self, length=14):
        names = "abc"[: self.rng.randint(1, 3)]
        connected, steps = set(), []
        while len(steps) < length:
            name = self.rng.choice(names)
            if name not in connected:
                steps.append((name, self.connect(name)))
                connected.add(name)
                continue
            action = self.action(name)
            if self.rng.random() < self.corruption_rate and action.data and not action.release:
                steps.append((name, self.corrupted(action)))
                break
            steps.append((name, action))
            if action is CUT or action.label.startswith("DISCONNECT"):
                connected.discard(name)
        return steps

    def connect(self, name):
        rng, is_v5 = self.rng, self.m.version == 5
        clean = rng.random() < 0.4
        will = (self.topic(), "will", rng.randrange(3), rng.random() < 0.3) if rng.random() < 0.3 else None
        props = [("session-expiry", 1000)] if is_v5 and rng.random() < 0.7 else []
        if self.single_topic:
            props.append(("receive-maximum", rng.randint(1, 3)))
        return self.m.connect(name, clean, 600, will, props)

    def topic(self):
        return self.single_topic or "/".join(
            ["~", *self.rng.choices(self.LEVELS, (6, 6, 1, 1, 1), k=self.rng.randint(1, 3))]
        )

    def action(self, name):
        rng, m = self.rng, self.m
        kind = rng.choices(
            ("publish", "subscribe", "unsubscribe", "acknowledge", "release", "ping", "cut", "disconnect", "stray"),
            (12, 6, 2, 6, 4, 1, 1, 1, 1),
        )[0]
        if kind == "publish":
            return m.publish(
                self.topic(),
                rng.choice(["", "x", "yy"]),
                rng.randrange(3),
                rng.random() < 0.2,
                False,
                rng.randint(1, 4),
                self.publish_properties(),
            )
        if kind == "subscribe":
            candidates = self.filters[name]
            filters = [
                (one, self.options() | self.no_local[name])
                for one in rng.sample(candidates, rng.randint(1, min(2, len(candidates))))
            ]
            props = [("subscription", rng.randint(1, 300))] if m.version == 5 and rng.random() < 0.3 else ()
            return m.subscribe(*filters, number=rng.randint(1, 9), props=props)
        if self.single_topic and kind in ("unsubscribe", "stray"):  # Mosquitto frees a send slot on any PUBACK.
            return PING
        if kind == "stray":
            return m.ack(rng.choice((PUBACK, PUBREC, PUBCOMP)), rng.randint(100, 200))
        return {
            "unsubscribe": lambda: m.unsubscribe(rng.choice(self.filters[name])),
            "acknowledge": lambda: ACK_ALL,
            "release": lambda: m.ack(PUBREL, rng.randint(1, 4)),
            "ping": lambda: PING,
            "cut": lambda: CUT,
            "disconnect": m.disconnect,
        }[kind]()

    def options(self):
        if self.single_topic:
            return 2
        options = self.rng.randrange(3)
        if self.m.version == 5:
            options |= self.rng.choice((0, 0, 0, 8, 0x10, 0x20))
        return options

    def publish_properties(self):
        if self.m.version != 5 or self.rng.random() < 0.7:
            return ()
        return self.rng.sample(
            [("type", "t"), ("user", ("k", "v")), ("correlation", "1"), ("answer-to", "r"), ("format", 1)], 2
        )

    def corrupted(self, action):
        """Corrupts one byte. The length stays correct, so the server does not wait for more data."""
        data = bytearray(action.data)
        at = self.rng.choice([0, *range(2, len(data))])
        # Avoid control characters, which Mosquitto rejects in topics.
        data[at] = self.rng.choice([0, *range(32, 127), *range(128, 256)])
        return Packet(f"{action.label}, byte {at} is {data[at]:#04x}", bytes(data))
