"""MQTT extensions: stream replay, topic rewriting, client events and topic metrics."""

import json
import time

import pytest

from harness.mqtt import V311, Client, properties
from harness.server import Server, run_cli
from harness.waiting import let_time_pass, wait_until

SECTIONS = {
    "mqtt": [
        "topic_rewrite = ['all old/# ^old/(.+)$ new/$1', 'subscribe mine/# ^mine/(.+)$ of/%c/$1']",
        'client_events = ["connected", "disconnected", "subscribed", "unsubscribed"]',
        'topic_metrics = ["counted/#"]',
    ]
}
STREAMS = """
[[stream]]
name = "orders"
filters = ["orders/#"]

[[stream]]
name = "wide"
filters = ["wide/#"]
partitions = 3

[[stream]]
name = "latest"
filters = ["latest/#"]
max_per_subject = 1

[[stream]]
name = "compacted"
filters = ["compacted/#"]
cleanup = "compact"
"""


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    server = Server(tmp_path_factory.mktemp("extras"), workers=2, more=STREAMS, sections=SECTIONS)
    yield server
    server.close()


def start(value):
    return properties("SUBSCRIBE", UserProperty=("stream-offset", str(value)))


def stream_offset(message):
    return dict(message.properties.UserProperty)["stream-offset"]


def publish_orders(address, prefix, payloads):
    with Client(address) as publisher:
        for payload in payloads:
            assert not publisher.publish(f"orders/{prefix}", str(payload).encode(), 1).is_failure


def test_stream_replay_starts_at_requested_position(broker, token):
    address = broker.address("mqtt")
    publish_orders(address, token, range(3))
    replay_filter = f"$stream/orders/orders/{token}"
    with Client(address) as first:
        assert first.subscribe(replay_filter, 1, properties=start("first")).value == 1
        seen = first.take(3)
        assert [(m.topic, m.payload) for m in seen] == [(f"orders/{token}", b"%d" % n) for n in range(3)]
        between = time.time_ns() // 1_000_000 + 1
        let_time_pass(0.02, "the next message needs a later timestamp")
        publish_orders(address, token, [3])
        assert first.next().payload == b"3", "the replay continues with new messages"
    for begin, expected in [
        (stream_offset(seen[1]), b"1"),
        (stream_offset(seen[1]).split(":")[1], b"1"),
        ("last", b"3"),
        (f"time:{between}", b"3"),
    ]:
        with Client(address) as client:
            client.subscribe(replay_filter, 1, properties=start(begin))
            assert client.next().payload == expected, begin
    with Client(address) as last:
        last.subscribe(replay_filter, 1)
        publish_orders(address, token, [4])
        assert last.next().payload == b"4", "without a start position, only new messages are delivered"


def test_v311_client_sets_replay_position_in_filter(broker, token):
    address = broker.address("mqtt")
    publish_orders(address, token, range(2))
    with Client(address, V311) as client:
        client.subscribe(f"$stream/orders@first/orders/{token}")
        assert [m.payload for m in client.take(2)] == [b"0", b"1"]


@pytest.mark.parametrize(
    ("topic", "begin", "code"),
    [
        ("$stream/nowhere", "first", 0x8F),
        ("$stream/orders", "soon", 0x8F),
        ("$stream/orders", "999999999", 0x83),
        ("$stream/wide", "0", 0x83),
        ("$share/g/$stream/orders", "first", 0x8F),
    ],
)
def test_invalid_replay_subscription_is_rejected(broker, topic, begin, code):
    with Client(broker.address("mqtt")) as client:
        assert client.subscribe(topic, 1, properties=start(begin)).value == code


def test_replay_covers_all_partitions(broker, token):
    address = broker.address("mqtt")
    with Client(address) as client:
        for n in range(300):
            client.publish(f"wide/{token}/{n}", b"%d" % n, 1)
        client.subscribe(f"$stream/wide/wide/{token}/#", 1, properties=start("first"))
        assert sorted(int(m.payload) for m in client.take(300)) == list(range(300))


@pytest.mark.parametrize("stream", ["latest", "compacted"])
def test_replay_skips_superseded_records(broker, stream):
    address = broker.address("mqtt")
    with Client(address) as publisher:
        # Compaction never touches the newest record.
        for topic, payload in [("a", b"old"), ("b", b"only"), ("a", b"new"), ("c", b"newest")]:
            publisher.publish(f"{stream}/{topic}", payload, 1)

    def replayed():
        with Client(address) as reader:
            reader.subscribe(f"$stream/{stream}", 1, properties=start("first"))
            return [message.payload for message in reader.take(2)]

    wait_until(lambda: replayed() == [b"only", b"new"], "the superseded record is removed", 30)


@pytest.mark.parametrize("killed", [False, True])
def test_persistent_session_resumes_replay(tmp_path, killed):
    server = Server(tmp_path, more=STREAMS)
    address = server.address("mqtt")
    publish_orders(address, "a", range(5))
    same = {"client_id": "reader", "clean": False, "expiry": 3600}
    with Client(address, **same) as reader:
        reader.subscribe("$stream/orders", 1, properties=start("first"))
        assert [m.payload for m in reader.take(5)] == [b"%d" % n for n in range(5)]
        let_time_pass(1, "the last acknowledgement is written in the background")
    publish_orders(address, "a", range(5, 8))
    if killed:
        server.kill_and_restart()
    with Client(server.address("mqtt"), **same) as reader:
        assert reader.flags.session_present
        assert [m.payload for m in reader.take(3)] == [b"5", b"6", b"7"]
    server.close()


def test_replay_applies_backpressure_to_stalled_client(broker, token):
    address = broker.address("mqtt")
    body = bytes(50_000)
    with Client(address) as publisher, Client(address) as reader:
        for _ in range(400):
            publisher.publish(f"orders/{token}", body, 1)
        before = broker.anonymous_bytes()
        reader.paho.loop_stop()
        # The client has stopped reading its socket, so it sees the SUBACK later.
        reader.paho.subscribe(f"$stream/orders@first/orders/{token}", 0)
        let_time_pass(1, "without backpressure, the server would buffer 20 MB in this time")
        assert broker.anonymous_bytes() - before < 10_000_000
        reader.paho.loop_start()
        assert len(reader.take(400)) == 400


def test_topic_rewrite_applies_to_publish_and_subscribe(broker, token):
    address = broker.address("mqtt")
    with Client(address, client_id=token) as subscriber, Client(address) as publisher:
        subscriber.subscribe(f"old/{token}/+", 1)
        subscriber.subscribe("mine/#", 1)
        publisher.publish(f"old/{token}/a", b"1", 1)
        publisher.publish(f"new/{token}/b", b"2", 1)
        publisher.publish(f"of/{token}/c", b"3", 1)
        topics = [m.topic for m in subscriber.take(3)]
        assert topics == [f"new/{token}/a", f"new/{token}/b", f"of/{token}/c"]
        subscriber.unsubscribe(f"old/{token}/+")
        publisher.publish(f"new/{token}/a", b"4", 1)
        let_time_pass(0.2, "time for an unexpected message to arrive")
        assert subscriber.messages.empty()


@pytest.mark.parametrize("head", ["$share/g/", "$queue/", "$exclusive/"])
def test_topic_rewrite_applies_after_special_prefixes(broker, token, head):
    with Client(broker.address("mqtt")) as client:
        client.subscribe(f"{head}old/{token}", 1)
        client.publish(f"$delayed/1/old/{token}", b"x", 1)
        assert client.next().topic == f"new/{token}"


@pytest.mark.parametrize(
    ("line", "key"),
    [
        ("topic_rewrite = ['all a ^(a$ b']", "mqtt.topic_rewrite"),
        ("client_events = ['born']", "mqtt.client_events"),
        ("topic_metrics = ['a#']", "mqtt.topic_metrics"),
    ],
)
def test_config_check_rejects_invalid_mqtt_rule(tmp_path, line, key):
    config = tmp_path / "robust.toml"
    config.write_text(f"[mqtt]\n{line}\n")
    done = run_cli("config", "check", "--config", config)
    assert done.returncode != 0
    assert done.stderr.count("\n") == 1 and f"robust.toml:2: {key}: " in done.stderr


def test_client_events_are_published(broker, token):
    address = broker.address("mqtt")
    with Client(address) as watcher:
        watcher.subscribe(f"$SYS/brokers/+/clients/{token}/#")
        with Client(address, client_id=token) as client:
            client.subscribe("a/+", 1)
            client.unsubscribe("a/+")
        events = {m.topic.rsplit("/", 1)[1]: json.loads(m.payload) for m in watcher.take(4)}
    assert list(events) == ["connected", "subscribed", "unsubscribed", "disconnected"]
    assert {one["clientid"] for one in events.values()} == {token}
    assert (events["connected"]["proto_ver"], events["connected"]["ipaddress"]) == (5, "127.0.0.1")
    assert (events["subscribed"]["topic"], events["subscribed"]["subopts"]["qos"]) == ("a/+", 1)
    assert events["disconnected"]["reason"] == "normal"


def test_topic_metrics_count_messages(broker):
    address = broker.address("mqtt")

    def counted(direction, qos):
        page = broker.http("/metrics")[1]
        name = f'robust_topic_messages_total{{topic="counted/#",direction="{direction}",qos="{qos}"}} '
        return int(next(line for line in page.splitlines() if line.startswith(name)).rsplit(" ", 1)[1])

    with Client(address) as client:
        client.subscribe("counted/a", 1)
        client.publish("counted/a", b"", 1)
        client.publish("counted/b", b"", 0)
        client.next()
    wait_until(lambda: (counted("in", 0), counted("in", 1), counted("out", 1)) == (1, 1, 1), "the messages are counted")
