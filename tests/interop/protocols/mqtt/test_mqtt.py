"""MQTT 3.1, 3.1.1 and 5 with paho-mqtt and the mosquitto programs."""

import queue
import struct

import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.reasoncodes import ReasonCode

from harness.differential import Mosquitto
from harness.mqtt import (
    V5,
    V31,
    V311,
    VERSIONS,
    Client,
    MosquittoSub,
    RawClient,
    auth_packet,
    connect_packet,
    mosquitto_pub,
    packet,
    properties,
    publish_packet,
    read_properties,
    subscribe_packet,
)
from harness.scram import Scram
from harness.server import Server, run_cli
from harness.waiting import TIMEOUT, let_time_pass, wait_until

pytestmark = [
    pytest.mark.core,
    pytest.mark.one_worker,
    pytest.mark.with_login,
    pytest.mark.on_cluster,
    pytest.mark.on_bucket,
]

PROTOCOL = "mqtt"


@pytest.fixture
def address(server):
    return server.address("mqtt")


# covers: [MQTT-4.2-1] [MQTT311-7.0.0-2] [MQTT311-7.1.1-1]
@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.other_programs
def test_mosquitto_pub_to_mosquitto_sub(address, token, version, qos):
    sub = MosquittoSub(address, f"{token}/#", version, qos)
    try:
        mosquitto_pub(address, f"{token}/a", "hello", version, qos)
        assert sub.next() == (f"{token}/a", qos, False, "hello")
    finally:
        sub.close()


@pytest.mark.parametrize("version", ["mqttv311", "mqttv50"])
@pytest.mark.other_programs
def test_mosquitto_bridge_forwards_in_both_directions(address, token, tmp_path, version):
    bridge = (
        f"connection {token}\naddress {address[0]}:{address[1]}\nbridge_protocol_version {version}\n"
        f"topic {token}/to/# out 1\ntopic {token}/from/# in 1\ntopic {token}/both/# both 1\n"
    )
    mosquitto = Mosquitto(tmp_path, bridge)
    try:
        for source, target, topic in [
            (mosquitto.address, address, f"{token}/to/a"),
            (address, mosquitto.address, f"{token}/from/a"),
        ]:
            with Client(source) as publisher, Client(target) as subscriber:
                subscriber.subscribe(topic, 1)
                # The message is retained, so it arrives even if the bridge connects later.
                publisher.publish(topic, b"over the bridge", 1, retain=True)
                assert subscriber.next().payload == b"over the bridge"
                # The bridge is now connected and must preserve the retain flag.
                publisher.publish(topic, b"retained", 1, retain=True)
                # The bridge may deliver the first retained message twice.
                while subscriber.next().payload != b"retained":
                    pass
            with Client(target) as late:
                late.subscribe(topic, 1)
                got = late.next()
                assert (got.payload, got.retain) == (b"retained", True)
        # The bridge must not echo a message back to its origin.
        both = f"{token}/both/a"
        with Client(address) as local, Client(mosquitto.address) as remote:
            for client in (local, remote):
                client.subscribe(both, 1)
            for client, payload in [(local, b"from here"), (remote, b"from there"), (local, b"end"), (remote, b"end")]:
                client.publish(both, payload, 1)
            for client in (local, remote):
                assert sorted(m.payload for m in client.take(4)) == [b"end", b"end", b"from here", b"from there"]
                let_time_pass(0.2, "time for an echo to arrive")
                assert client.messages.empty()
    finally:
        mosquitto.close()


# covers: [MQTT-3.8.4-8]
@pytest.mark.parametrize("version", VERSIONS.values(), ids=VERSIONS)
def test_delivery_qos_is_minimum_of_publish_and_subscription(address, token, version):
    with Client(address, version) as publisher:
        for granted in (0, 1, 2):
            with Client(address, version) as subscriber:
                topic = f"{token}/{granted}"
                assert subscriber.subscribe(topic, granted).value == granted
                for sent in (0, 1, 2):
                    publisher.publish(topic, b"%d" % sent, sent)
                    got = subscriber.next()
                    assert (got.payload, got.qos, got.retain) == (b"%d" % sent, min(sent, granted), False)


# covers: [MQTT-4.6.0-5] [MQTT-4.6.0-6] [MQTT311-4.6.0-5] [MQTT311-4.6.0-6] [MQTT31-4.3-1]
@pytest.mark.parametrize("version", VERSIONS.values(), ids=VERSIONS)
def test_messages_arrive_once_and_in_order(address, token, version):
    with Client(address, version) as subscriber, Client(address, version) as publisher:
        subscriber.subscribe(token, 2)
        for qos in (0, 1, 2):
            infos = [publisher.paho.publish(token, b"%d" % n, qos) for n in range(500)]
            assert [m.payload for m in subscriber.take(500)] == [b"%d" % n for n in range(500)]
            for info in infos:
                info.wait_for_publish(TIMEOUT)
        publisher.publish(token, b"end", 2)
        assert subscriber.next().payload == b"end"


# covers: [MQTT-3.3.2-3]
def test_wildcard_filters_match_per_specification(address, token):
    cases = {
        f"{token}/+": ["a"],
        f"{token}/+/b": ["a/b", "/b"],
        f"{token}/#": ["", "a", "a/b", "/b", "a/"],
        f"{token}/+/+": ["a/b", "/b", "a/"],
        f"{token}": [""],
        "+/a": ["a"],
    }
    topics = {"": token, "a": f"{token}/a", "a/b": f"{token}/a/b", "/b": f"{token}//b", "a/": f"{token}/a/"}
    with Client(address) as publisher:
        for pattern, expected in cases.items():
            with Client(address) as subscriber:
                subscriber.subscribe(pattern, 1)
                subscriber.subscribe(f"end/{token}", 1)
                for name, topic in topics.items():
                    publisher.publish(topic, name.encode(), 1)
                publisher.publish(f"end/{token}", b"END", 1)
                got = []
                while (message := subscriber.next()).payload != b"END":
                    got.append(message.payload.decode())
                # Order is guaranteed only per topic, so the end marker may overtake other messages.
                while len(got) < len(expected):
                    got.append(subscriber.next().payload.decode())
                assert sorted(got) == sorted(expected), pattern


def test_leading_wildcard_does_not_match_dollar_topics(address, token):
    with Client(address) as wild, Client(address) as exact, Client(address) as publisher:
        assert wild.subscribe("#").value == 0
        exact.subscribe(f"$x{token}/a")
        publisher.publish(f"$x{token}/a", b"hidden")
        assert exact.next().payload == b"hidden"
        publisher.publish(f"{token}/b", b"seen")
        while (got := wild.next()).topic != f"{token}/b":
            assert not got.topic.startswith("$"), got.topic


# covers: [MQTT-3.3.4-2] [MQTT311-3.3.5-1]
def test_overlapping_subscriptions_deliver_at_highest_qos(robustmq, token):
    # Mosquitto 2.0 uses the QoS of the first matching subscription.
    with Client(robustmq.address("mqtt"), V311) as client:
        client.subscribe(f"{token}/+", 0)
        client.subscribe(f"{token}/#", 2)
        client.publish(f"{token}/a", b"x", 2)
        # The server may send one copy or one per subscription, but one copy must have QoS 2.
        copies = [client.next()]
        if copies[0].qos == 0:
            copies.append(client.next())
        assert {copy.payload for copy in copies} == {b"x"}
        assert max(copy.qos for copy in copies) == 2


# covers: [MQTT-3.3.1-5] [MQTT-3.3.1-6] [MQTT-3.3.1-7] [MQTT-3.3.1-8] [MQTT311-3.3.1-5]
# covers: [MQTT311-3.3.1-6] [MQTT311-3.3.1-7] [MQTT311-3.3.1-10] [MQTT311-3.3.1-11]
# covers: [MQTT311-3.3.1-12] [MQTT31-2.1-1]
def test_retained_message_is_sent_to_later_subscribers(address, token):
    with Client(address) as publisher, Client(address) as early:
        early.subscribe(token, 1)
        publisher.publish(token, b"last", 1, retain=True)
        assert early.next().retain is False, "a live message is not marked as retained"
        publisher.publish(token, b"passing", 1)
        assert early.next().payload == b"passing"
        with Client(address) as late:
            late.subscribe(token, 1)
            got = late.next()
            assert (got.payload, got.retain, got.qos) == (b"last", True, 1)
        publisher.publish(token, b"newer", 0, retain=True)
        assert early.next().payload == b"newer"
        with Client(address, V311) as late:
            late.subscribe(token, 1)
            got = late.next()
            assert (got.payload, got.retain, got.qos) == (b"newer", True, 0)
        publisher.publish(token, b"", 1, retain=True)
        with Client(address) as late:
            late.subscribe(token, 1)
            publisher.publish(token, b"live", 1)
            assert late.next().payload == b"live", "an empty payload deletes the retained message"


# covers: [MQTT-3.3.1-9] [MQTT-3.3.1-10] [MQTT-3.3.1-11] [MQTT-3.3.1-13]
def test_retain_handling_and_retain_as_published_are_honored(address, token):
    with Client(address) as publisher, Client(address) as client:
        publisher.publish(token, b"kept", 1, retain=True)
        client.subscribe(token, 1, retainHandling=2, retainAsPublished=True)
        publisher.publish(token, b"live", 1, retain=True)
        got = client.next()
        assert (got.payload, got.retain) == (b"live", True)
        client.subscribe(token, 1, retainHandling=1)
        publisher.publish(token, b"again", 1)
        assert client.next().payload == b"again", "an existing subscription gets no retained messages"
        client.unsubscribe(token)
        client.subscribe(token, 1, retainHandling=1)
        got = client.next()
        assert (got.payload, got.retain) == (b"live", True)


# covers: [MQTT-3.8.3-3]
def test_no_local_suppresses_own_messages(address, token):
    with Client(address) as one, Client(address) as two:
        one.subscribe(token, 1, noLocal=True)
        one.publish(token, b"mine", 1)
        two.publish(token, b"yours", 1)
        assert one.next().payload == b"yours"


def test_subscription_identifier_is_delivered(address, token):
    with Client(address) as client:
        client.subscribe(f"{token}/a", 1, properties=properties("SUBSCRIBE", SubscriptionIdentifier=7))
        client.publish(f"{token}/a", b"x", 1)
        assert client.next().properties.SubscriptionIdentifier == [7]


def test_unsubscribe_stops_deliveries(address, token):
    with Client(address) as client:
        client.subscribe(f"{token}/a", 1)
        client.subscribe(f"{token}/b", 1)
        codes = client.unsubscribe(f"{token}/a")
        assert [code.value for code in codes] == [0]
        assert [code.value for code in client.unsubscribe(f"{token}/never")] == [0x11]
        client.publish(f"{token}/a", b"no", 1)
        client.publish(f"{token}/b", b"yes", 1)
        assert client.next().payload == b"yes"


# covers: [MQTT-3.1.2-8] [MQTT-3.1.2-15] [MQTT311-3.1.2-7] [MQTT311-3.1.2-8]
@pytest.mark.parametrize("version", [V311, V5], ids=["3.1.1", "5"])
def test_will_is_published_on_connection_loss(address, token, version):
    with Client(address, version) as watcher:
        watcher.subscribe(token, 1)
        will = {"topic": token, "payload": b"gone", "qos": 1, "retain": True}
        Client(address, version, will=will).connect().drop()
        assert watcher.next().payload == b"gone"
        with Client(address, version) as late:
            late.subscribe(token, 1)
            assert late.next().retain is True
        watcher.publish(token, b"", 1, retain=True)
        assert watcher.next().payload == b""


def test_will_is_discarded_on_normal_disconnect(address, token):
    with Client(address) as watcher:
        watcher.subscribe(token, 1)
        Client(address, will={"topic": token, "payload": b"gone", "qos": 1}).connect().disconnect()
        watcher.publish(token, b"end", 1)
        assert watcher.next().payload == b"end"


def test_disconnect_with_will_reason_publishes_will(address, token):
    with Client(address) as watcher:
        watcher.subscribe(token, 1)
        leaving = Client(address, will={"topic": token, "payload": b"gone", "qos": 1}).connect()
        leaving.disconnect(ReasonCode(PacketTypes.DISCONNECT, "Disconnect with will message"))
        assert watcher.next().payload == b"gone"


# covers: [MQTT-3.1.3-9]
def test_delayed_will_is_cancelled_by_reconnect(address, token):
    def client_with_will(delay):
        will = {"topic": token, "payload": b"gone", "qos": 1}
        will["properties"] = properties("WILLMESSAGE", WillDelayInterval=delay)
        return Client(address, client_id=f"will-{token}", clean=False, expiry=60, will=will)

    with Client(address) as watcher:
        watcher.subscribe(token, 1)
        client_with_will(2).connect().drop()
        back = client_with_will(1).connect()
        let_time_pass(2.5, "the delay of the first will")
        watcher.publish(token, b"nothing yet", 1)
        assert watcher.next().payload == b"nothing yet"
        back.drop()
        assert watcher.next().payload == b"gone"


# covers: [MQTT-3.1.2-23] [MQTT-4.1.0-1] [MQTT311-3.1.2-5] [MQTT311-3.1.2-6] [MQTT311-4.1.0-1]
# covers: [MQTT31-3.1-6]
@pytest.mark.parametrize("version", VERSIONS.values(), ids=VERSIONS)
def test_persistent_session_receives_messages_published_while_offline(address, token, version):
    def session(clean=False):
        expiry = 60 if version == V5 and not clean else None
        return Client(address, version, f"c-{token}", clean, expiry)

    with session() as client:
        assert not client.flags.session_present
        client.subscribe(f"{token}/#", 2)
    with Client(address, version) as publisher:
        for number in range(20):
            publisher.publish(f"{token}/a", b"%d" % number, 1 + number % 2)
    client = session().connect()
    assert client.flags.session_present == (version != V31)
    got = client.take(20)
    # paho delivers QoS 2 messages at PUBREL, so order is checked per QoS.
    for qos in (1, 2):
        assert [m.payload for m in got if m.qos == qos] == [b"%d" % n for n in range(qos - 1, 20, 2)]
    client.disconnect()
    with session() as client:
        assert client.flags.session_present == (version != V31)
        client.publish(f"{token}/a", b"end", 1)
        assert client.next().payload == b"end", "acknowledged messages are not redelivered"
    with session(clean=True) as client:
        assert not client.flags.session_present
    with session() as client:
        assert not client.flags.session_present


# covers: [MQTT-4.1.0-2]
def test_session_is_deleted_after_expiry_interval(address, token):
    with Client(address, client_id=token, clean=False, expiry=1) as client:
        client.subscribe(token, 1)
    let_time_pass(2.5, "the session's expiry")
    with Client(address, client_id=token, clean=False, expiry=60) as client:
        assert not client.flags.session_present
        client.disconnect(expiry=0)
    with Client(address, client_id=token, clean=False, expiry=60) as client:
        assert not client.flags.session_present, "the expiry interval in DISCONNECT applies"


# covers: [MQTT-3.2.2-16]
def test_assigned_client_ids_are_unique_across_sessions(address):
    def unnamed(count):
        return [Client(address, clean=False, expiry=60).connect() for _ in range(count)]

    offline = unnamed(10)
    for client in offline:
        client.disconnect()
    online = unnamed(10)
    try:
        assert not any(client.flags.session_present for client in offline + online)
        names = {client.properties.AssignedClientIdentifier for client in offline + online}
        assert len(names) == 20
        for client in offline:
            name = client.properties.AssignedClientIdentifier
            with Client(address, client_id=name, clean=False, expiry=0) as again:
                assert again.flags.session_present, "the session was kept under the assigned id"
    finally:
        for client in online:
            client.disconnect(expiry=0)


@pytest.mark.parametrize("version", [4, 5], ids=["3.1.1", "5"])
def test_second_connection_with_same_client_id_takes_over(server, address, token, version):
    with RawClient(address) as first:
        first.connect(version, token, flags=0)
        first.send(subscribe_packet(token, 1, 1, version))
        assert first.packet()[0] == 0x90
        with Client(address, VERSIONS["5" if version == 5 else "3.1.1"], token, False) as second:
            # In MQTT 5 the first session ends with its connection, because its expiry interval is 0.
            assert second.flags.session_present == (version == 4)
            disconnect = first.packet()
            if version == 5 and server.is_robustmq:  # Mosquitto 2.0 closes without a DISCONNECT.
                assert disconnect[0] == 0xE0 and disconnect[1][0] == 0x8E, "session taken over"
                disconnect = first.packet()
            assert disconnect is None
            second.subscribe(token, 1)
            second.publish(token, b"to the second", 1)
            assert second.next().payload == b"to the second"


def test_shared_subscription_delivers_each_message_to_one_member(address, token):
    members = [Client(address).connect() for _ in range(3)]
    try:
        for member in members:
            member.subscribe(f"$share/group/{token}", 1)
        with Client(address) as publisher:
            for number in range(90):
                publisher.publish(token, b"%d" % number, 1)
        wait_until(lambda: sum(m.messages.qsize() for m in members) >= 90, "90 messages arrive")
        got = [[m.next().payload for _ in range(m.messages.qsize())] for m in members]
        assert sorted(sum(got, []), key=int) == [b"%d" % n for n in range(90)]
        assert all(got), [len(part) for part in got]
    finally:
        for member in members:
            member.disconnect()


# covers: [MQTT-4.8.2-3]
def test_shared_subscription_caps_qos_per_member(address, token):
    members = {granted: Client(address).connect() for granted in (0, 1, 2)}
    try:
        for granted, member in members.items():
            assert member.subscribe(f"$share/group/{token}", granted).value == granted
        with Client(address) as publisher:
            for sent in (0, 1, 2):
                for _ in range(30):
                    publisher.publish(token, b"%d" % sent, sent)
        wait_until(lambda: sum(m.messages.qsize() for m in members.values()) >= 90, "90 messages arrive")
        for granted, member in members.items():
            got = {(message.payload, message.qos) for message in member.take(member.messages.qsize())}
            assert got == {(b"%d" % sent, min(sent, granted)) for sent in (0, 1, 2)}, granted
    finally:
        for member in members.values():
            member.disconnect()


def test_message_expiry_drops_expired_and_decrements_interval(address, token):
    def session():
        return Client(address, client_id=token, clean=False, expiry=60)

    with session() as client:
        client.subscribe(token, 1)
    with Client(address) as publisher:
        publisher.publish(token, b"short", 1, MessageExpiryInterval=1)
        publisher.publish(token, b"long", 1, MessageExpiryInterval=60)
    let_time_pass(2.1, "the expiry of the first message")
    with session() as client:
        got = client.next()
        assert got.payload == b"long"
        assert 50 <= got.properties.MessageExpiryInterval <= 58


# covers: [MQTT-3.3.2-4] [MQTT-3.3.2-15] [MQTT-3.3.2-16] [MQTT-3.3.2-17] [MQTT-3.3.2-18]
# covers: [MQTT-3.3.2-20]
def test_properties_are_forwarded_unchanged(address, token):
    sent = {
        "PayloadFormatIndicator": 1,
        "ContentType": "text/plain; charset=utf-8",
        "ResponseTopic": f"{token}/answer",
        "CorrelationData": bytes(range(256)),
        "UserProperty": [("b", "1"), ("a", "2"), ("b", "3"), ("", "")],
    }
    for qos in (0, 1, 2):
        with Client(address) as client:
            client.subscribe(token, qos)
            client.publish(token, "grüße".encode(), qos, **sent)
            got = client.next()
            assert got.payload == "grüße".encode()
            for name, value in sent.items():
                assert getattr(got.properties, name) == value, name


def test_v311_client_receives_v5_message(address, token):
    with Client(address, V311) as old, Client(address) as new:
        old.subscribe(token, 1)
        new.publish(token, b"body", 1, ContentType="x", UserProperty=[("a", "b")])
        assert old.next().payload == b"body"


def test_payloads_of_all_sizes_arrive_unchanged(address, token):
    with Client(address) as client:
        client.subscribe(token, 1)
        for size in (0, 1, 127, 128, 16_383, 16_384, 65_535, 65_536, 1_000_000):
            payload = bytes(n % 251 for n in range(size))
            client.publish(token, payload, 1)
            assert client.next().payload == payload, size


def test_puback_reports_no_matching_subscribers(address, token):
    with Client(address) as client:
        assert client.publish(token, b"x", 1).value == 0x10
        client.subscribe(token, 0)
        assert client.publish(token, b"x", 1).value == 0


def test_retransmitted_qos_2_publish_is_delivered_once(address, token):
    with Client(address, V311) as watcher, RawClient(address) as raw:
        watcher.subscribe(token, 2)
        raw.connect(4, f"bare-{token}")
        raw.send(publish_packet(token, b"once", 2, 9, 4))
        assert raw.packet() == (0x50, b"\0\x09")
        raw.send(publish_packet(token, b"once", 2, 9, 4, dup=True))
        assert raw.packet() == (0x50, b"\0\x09")
        raw.send(packet(0x62, b"\0\x09"))
        assert raw.packet() == (0x70, b"\0\x09")
        raw.send(publish_packet(token, b"end", 2, 9, 4))
        assert raw.packet() == (0x50, b"\0\x09")
        raw.send(packet(0x62, b"\0\x09"))
        assert watcher.take(2)[1].payload == b"end"


def test_unacknowledged_message_is_resent_after_reconnect(address, token):
    def raw_session():
        return RawClient(address).connect(4, token, flags=0)

    with raw_session() as raw, Client(address) as publisher:
        raw.send(subscribe_packet(token, 1, 1, 4))
        assert raw.packet()[0] == 0x90
        publisher.publish(token, b"x", 1)
        first, body = raw.packet()
        assert first == 0x32, "QoS 1 without DUP"
    with raw_session() as raw:
        again, same = raw.packet()
        assert again == 0x3A, "QoS 1 with DUP"
        assert same == body, "the packet identifier is unchanged"


def test_keep_alive_timeout_disconnects_silent_client(address):
    with RawClient(address) as raw:
        raw.connect(5, keepalive=1)
        assert raw.packet() == (0xE0, b"\x8d\x00") or raw.packet() is None
    with RawClient(address) as raw:
        raw.connect(4, keepalive=1)
        assert raw.packet() is None


def test_pingreq_gets_pingresp(address):
    with RawClient(address) as raw:
        assert raw.connect(5).send(b"\xc0\0").packet() == (0xD0, b"")


# covers: [MQTT-4.12.0-2] [MQTT-4.12.0-5] [MQTT-4.12.1-2]
@pytest.mark.parametrize("method", ["SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_scram_authentication_and_reauthentication(tmp_path, method):
    """The packets are built by hand, because no MQTT client library implements SCRAM."""
    result = run_cli("init", "--data-dir", tmp_path / "data", "--password-stdin", given="correct horse\n")
    assert result.returncode == 0, result.stderr
    server = Server(tmp_path, more='[security]\nanonymous = "never"\n')

    def auth_properties(kind, data):
        return properties(kind, AuthenticationMethod=method, AuthenticationData=data)

    def respond(raw, scram):
        """Responds to the next challenge and returns the packet that follows."""
        first, body = raw.packet()
        assert (first, body[0]) == (0xF0, 0x18), "AUTH, continue"
        challenge = read_properties("AUTH", body[1:])
        assert challenge.AuthenticationMethod == method
        return raw.send(auth_packet(0x18, auth_properties("AUTH", scram.final(challenge.AuthenticationData)))).packet()

    try:
        with RawClient(server.address("mqtt")) as raw:
            scram = Scram(method, "admin", "correct horse")
            raw.send(connect_packet(client_id="prover", props=auth_properties("CONNECT", scram.first)))
            first, body = respond(raw, scram)
            assert (first, body[1]) == (0x20, 0), "CONNACK"
            connack = read_properties("CONNACK", body[2:])
            assert connack.AuthenticationMethod == method
            assert scram.verify_server(connack.AuthenticationData)
            assert raw.send(subscribe_packet("a")).packet()[0] == 0x90

            scram = Scram(method, "admin", "correct horse")
            raw.send(auth_packet(0x19, auth_properties("AUTH", scram.first)))
            first, body = respond(raw, scram)
            assert (first, body[0]) == (0xF0, 0), "AUTH, success"
            assert scram.verify_server(read_properties("AUTH", body[1:]).AuthenticationData)
            raw.send(publish_packet("a", b"still here"))
            assert raw.packet()[0] == 0x30

            scram = Scram(method, "admin", "wrong")
            raw.send(auth_packet(0x19, auth_properties("AUTH", scram.first)))
            first, body = respond(raw, scram)
            assert (first, body[0]) == (0xE0, 0x87), "DISCONNECT, not authorized"
            assert raw.packet() is None
        with RawClient(server.address("mqtt")) as raw:
            scram = Scram(method, "unknown", "wrong")
            raw.send(connect_packet(props=auth_properties("CONNECT", scram.first)))
            first, body = respond(raw, scram)
            assert (first, body[1]) == (0x20, 0x87), "CONNACK, not authorized"
    finally:
        server.close()


MALFORMED = {
    "reserved packet type": b"\x00\x00",
    "second CONNECT": connect_packet(5, "again"),
    "QoS 3": packet(0x36, b"\0\x01a\0\x01\0x"),
    "wildcard in a topic name": publish_packet("a/#", b""),
    "SUBSCRIBE without a filter": packet(0x82, b"\0\x01\0"),
    "SUBSCRIBE with wrong flags": packet(0x80, b"\0\x01\0\0\x01a\0"),
    "filter with # in the middle": subscribe_packet("a/#/b"),
    "packet identifier 0": publish_packet("a", b"", 1, 0),
    "remaining length of five bytes": b"\x30\xff\xff\xff\xff\x01",
    "topic that is not UTF-8": packet(0x30, b"\0\x02\xff\xfe\0"),
    "property twice": packet(0x30, b"\0\x01a\x04\x01\x00\x01\x00"),
    "unknown property": packet(0x30, b"\0\x01a\x02\x7f\x00"),
    "property length beyond the packet": packet(0x30, b"\0\x01a\x7f"),
    "empty topic without an alias": publish_packet("", b""),
}


@pytest.mark.parametrize("case", MALFORMED)
def test_malformed_packet_closes_connection(address, case):
    with RawClient(address) as raw:
        raw.connect(5).send(MALFORMED[case])
        response = raw.packet()
        if case == "filter with # in the middle" and response is not None and response[0] == 0x90:
            assert response[1][-1] == 0x8F, "rejecting only the filter is also valid"
            response = None
        if response is not None:
            first, body = response
            assert first == 0xE0, response
            assert body[0] in (0x81, 0x82, 0x8F, 0x90, 0x94), hex(body[0])
            assert raw.packet() is None
    with RawClient(address) as raw:
        raw.connect(4).send(b"\x00\x00")
        assert raw.packet() is None, "3.1.1 has no DISCONNECT from the server"


def test_malformed_v5_packet_gets_disconnect_reason(robustmq):
    for case, expected in (("reserved packet type", 0x81), ("second CONNECT", 0x82), ("unknown property", 0x81)):
        with RawClient(robustmq.address("mqtt")) as raw:
            raw.connect(5).send(MALFORMED[case])
            first, body = raw.packet()
            assert (first, body[0]) == (0xE0, expected), case


def test_unknown_protocol_version_is_rejected(address):
    with RawClient(address) as raw:
        raw.send(connect_packet(9))
        response = raw.packet()
        assert response is None or response[1][1] in (0x01, 0x84)
        assert response is None or raw.packet() is None


def test_oversized_packet_gets_packet_too_large(robustmq, token):
    with Client(robustmq.address("mqtt")) as client:
        limit = client.properties.MaximumPacketSize
        assert limit >= 1024 * 1024
    with RawClient(robustmq.address("mqtt")) as raw:
        raw.connect(5)
        raw.send(packet(0x30, b"\0\x01a\0" + bytes(limit)))
        first, body = raw.packet()
        assert (first, body[0]) == (0xE0, 0x95), "DISCONNECT, packet too large"


def test_server_receive_maximum_is_enforced(robustmq, token):
    with RawClient(robustmq.address("mqtt")) as raw:
        raw.send(connect_packet(5, token))
        first, body = raw.packet()
        assert first == 0x20
        maximum = struct.unpack("!H", body.split(b"\x21", 1)[1][:2])[0] if b"\x21" in body else 65535
        if maximum < 2000:
            raw.send(b"".join(publish_packet(token, b"", 2, n + 1) for n in range(maximum + 1)))
            responses = []
            while (response := raw.packet()) is not None:
                responses.append(response)
            assert responses[-1][0] == 0xE0 and responses[-1][1][0] == 0x93


def test_client_receive_maximum_is_respected(address, token):
    body = b"\0\x04MQTT\x05\x02\0\x3c\x03\x21\0\x02" + struct.pack("!H", len(token)) + token.encode()
    with RawClient(address) as raw, Client(address) as publisher:
        raw.send(packet(0x10, body))
        assert raw.packet()[0] == 0x20
        raw.send(subscribe_packet(token, 1))
        assert raw.packet()[0] == 0x90
        for number in range(5):
            publisher.publish(token, b"%d" % number, 1)
        ids = []
        for _ in range(2):
            _, got = raw.packet()
            at = 2 + len(token)
            ids.append(got[at : at + 2])
        raw.send(b"\xc0\0")
        assert raw.packet() == (0xD0, b""), "a third message waits for an acknowledgement"
        raw.send(packet(0x40, ids[0]))
        assert raw.packet()[0] == 0x32


@pytest.mark.parametrize("version", [V311, V5], ids=["3.1.1", "5"])
def test_sessions_subscriptions_and_retained_messages_survive_kill_9(own_server, token, version):
    address = own_server.address("mqtt")
    expiry = 600 if version == V5 else None

    def session():
        return Client(address, version, f"keeper-{token}", False, expiry)

    subscriber = session().connect()
    subscriber.subscribe(f"{token}/+", 1)
    subscriber.subscribe(f"{token}/deep/#", 2)
    subscriber.disconnect()
    with Client(address, version) as publisher:
        for number in range(10):
            publisher.publish(f"{token}/a", b"%d" % number, 1)
        publisher.publish(f"{token}/deep/x", b"deep", 2)
        publisher.publish(f"{token}/kept", b"retained", 1, retain=True)
        publisher.publish(f"{token}/cleared", b"x", 1, retain=True)
        publisher.publish(f"{token}/cleared", b"", 1, retain=True)
        own_server.kill_and_restart()
        publisher.paho.loop_stop()
    subscriber = session().connect()
    assert subscriber.flags.session_present
    got = subscriber.take(14)
    assert [m.payload for m in got if m.topic == f"{token}/a"] == [b"%d" % n for n in range(10)]
    assert [(m.payload, m.qos) for m in got if m.topic == f"{token}/deep/x"] == [(b"deep", 2)]
    with Client(address, version) as publisher:
        publisher.publish(f"{token}/b", b"live again", 1)
    assert subscriber.next().payload == b"live again", "the subscription survived"
    subscriber.disconnect()
    with Client(address, version) as late:
        late.subscribe(f"{token}/#", 1)
        got = late.next()
        assert (got.topic, got.payload, got.retain) == (f"{token}/kept", b"retained", True)
        with pytest.raises(queue.Empty):
            late.publish(f"{token}/end", b"", 1)
            assert late.next().topic == f"{token}/end", "no other message is retained"
            late.messages.get_nowait()


def test_unfinished_qos_2_exchanges_survive_kill_9(own_server, token):
    address = own_server.address("mqtt")
    with Client(address, V311, f"w-{token}", False) as watcher:
        watcher.subscribe(token, 2)
    with RawClient(address) as raw:
        raw.connect(4, f"p-{token}", flags=0)
        raw.send(publish_packet(token, b"once", 2, 7, 4))
        assert raw.packet() == (0x50, b"\0\x07")
        own_server.kill_and_restart()
    with RawClient(address) as raw:
        raw.connect(4, f"p-{token}", flags=0)
        raw.send(publish_packet(token, b"once", 2, 7, 4, dup=True))
        assert raw.packet() == (0x50, b"\0\x07")
        raw.send(packet(0x62, b"\0\x07"))
        assert raw.packet() == (0x70, b"\0\x07")
    with Client(address, V311, f"w-{token}", False) as watcher:
        assert watcher.next().payload == b"once"
        watcher.publish(token, b"end", 2)
        assert watcher.next().payload == b"end", "the retransmission was not delivered"


# covers: [MQTT-4.8.2-4]
def test_shared_subscription_member_completes_qos_2_after_kill_9(own_server, token):
    address = own_server.address("mqtt")

    def member(name):
        return RawClient(address).connect(4, f"{name}-{token}", flags=0)

    def join(raw):
        assert raw.send(subscribe_packet(f"$share/g/{token}", 2, 1, 4)).packet()[0] == 0x90

    def identifier(body):
        return body[2 + len(token) : 4 + len(token)]

    with member("first") as first, member("second") as second:
        join(first)
        with Client(address) as publisher:
            publisher.publish(token, b"sent", 2)
            publisher.publish(token, b"received", 2)
        (kind, sent), (_, received) = first.packet(), first.packet()
        assert (kind, sent[-4:]) == (0x34, b"sent")
        done = identifier(received)
        assert first.send(packet(0x50, done)).packet() == (0x62, done), "PUBREC, PUBREL"
        join(second)
        own_server.kill_and_restart()
    with member("second") as second, Client(address) as publisher:
        publisher.publish(token, b"next", 2)
        kind, body = second.packet()
        assert (kind, body[-4:]) == (0x34, b"next"), "the first member's messages are not reassigned"
    with member("first") as first:
        assert first.packet() == (0x62, done), "PUBREL again"
        assert first.packet() == (0x3C, sent), "PUBLISH with DUP, under the same packet identifier"
        first.send(packet(0x70, done))
        assert first.send(packet(0x50, identifier(sent))).packet() == (0x62, identifier(sent))
        first.send(packet(0x70, identifier(sent)))
        assert first.send(b"\xc0\0").packet() == (0xD0, b""), "no further packets are pending"
