"""A message without room is rejected, waits or is counted as dropped, and removed messages take no room."""

import contextlib
import time

import pika
import pytest

from harness import amqp, mqtt
from harness.bucket import RawBucket
from harness.nats import with_nats
from harness.tier import metric
from harness.waiting import wait_until


@pytest.fixture
def channel(own_server):
    with amqp.connect(own_server.address("amqp")) as connection:
        yield connection.channel()


def jetstream(server, call):
    with_nats(server.address("nats"), lambda client: call(client.jetstream(timeout=10)))


def publish(server, topic, size=1):
    with mqtt.Client(server.address("mqtt")) as client:
        return not client.publish(topic, b"x" * size, 1).is_failure


def wait_for_metric(server, name, value):
    wait_until(lambda: metric(server, f"broker_{name}") == value, f"{name} is {value}")


def test_memory_stream_frees_replaced_values(own_server):
    with contextlib.closing(RawBucket(own_server, storage="memory")) as bucket:
        for number in range(20):
            bucket.put([number] + ["hot"] * 20, 1_000)
        assert bucket.state()["bytes"] < 30_000


def test_memory_streams_stop_at_half_of_the_budget(configured):
    server = configured('[memory]\nbudget = "64MiB"\n')
    with contextlib.closing(RawBucket(server, storage="memory")) as bucket:
        with pytest.raises(AssertionError, match="quota"):
            for number in range(200):
                bucket.put([number], 250_000)
        assert 30 << 20 < bucket.state()["bytes"] < 34 << 20
        assert publish(server, "other")
        bucket.purge(">")

        def is_accepted():
            bucket.send_requests(["$KV.app.next"], "x")
            return b'"error"' not in bucket.message()[4]

        wait_until(is_accepted, "the purge has freed the memory")


def test_delivered_messages_do_not_count_as_delayed(own_server, channel):
    channel.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
    # A transaction stores its messages in one batch.
    channel.tx_select()
    for delay, size in [(3_600_000, 1), (1, 100_000)]:
        channel.basic_publish("later", "", b"x" * size, pika.BasicProperties(headers={"x-delay": delay}))
    channel.tx_commit()
    wait_until(lambda: 0 < metric(own_server, "broker_delayed_bytes") < 1_000, "only the small message counts")


def test_stored_message_is_acknowledged_although_a_queue_is_full(own_server, channel):
    jetstream(own_server, lambda js: js.add_stream(name="jobs", allow_atomic=True))
    channel.queue_declare("full", arguments={"x-max-length": 0, "x-overflow": "reject-publish"})
    channel.queue_bind("full", "amq.topic", "*")
    jetstream(own_server, lambda js: js.publish("jobs", b"x"))
    assert publish(own_server, "jobs")
    batch = {"Nats-Batch-Id": "b", "Nats-Batch-Sequence": "1", "Nats-Batch-Commit": "1"}
    jetstream(own_server, lambda js: js.publish("jobs", b"x", headers=batch))
    assert not publish(own_server, "uncaptured")
    wait_for_metric(own_server, "queue_length_dropped_total", 3)


def test_delayed_message_that_cannot_fit_its_stream_is_rejected_or_dropped(own_server):
    assert publish(own_server, "$delayed/2/small", 2_000)
    jetstream(own_server, lambda js: js.add_stream(name="small", max_bytes=1_000, discard="new"))
    assert not publish(own_server, "$delayed/1/small", 2_000)
    wait_for_metric(own_server, "delayed_messages_dropped_total", 1)


def test_delayed_mqtt_message_waits_for_its_only_queue(own_server, channel):
    channel.queue_declare("full", arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    channel.queue_bind("full", "amq.topic", "jobs")
    assert publish(own_server, "jobs") and publish(own_server, "$delayed/1/jobs", 2)
    wait_until(lambda: metric(own_server, "broker_delayed_messages_retried_total"), "the first attempt")
    for body in (b"x", b"xx"):
        assert wait_until(lambda: channel.basic_get("full", auto_ack=True)[2], "a message") == body


def test_retries_for_a_queue_end_if_the_message_expires_or_cannot_fit(own_server, channel):
    channel.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
    channel.queue_declare("full", arguments={"x-max-length-bytes": 1, "x-overflow": "reject-publish"})
    channel.queue_bind("full", "later")
    channel.basic_publish("", "full", b"x")
    for body, expiration in [(b"x", "300"), (b"large", None), (b"x", None)]:
        channel.basic_publish("later", "", body, pika.BasicProperties(expiration=expiration, headers={"x-delay": 1}))
    wait_for_metric(own_server, "delayed_messages_dropped_total", 2)
    wait_for_metric(own_server, "delayed_messages", 1)


def test_stream_queue_drops_a_message_that_cannot_fit_its_stream(own_server, channel):
    jetstream(own_server, lambda js: js.add_stream(name="small", max_bytes=1_000, discard="new"))
    channel.queue_declare("small", durable=True, arguments={"x-queue-type": "stream"})
    channel.queue_bind("small", "amq.topic", "in")
    assert publish(own_server, "in", 2_000)
    wait_for_metric(own_server, "dead_letters_lost_total", 1)
    wait_until(lambda: "max_bytes of the stream" in own_server.log(), "the log names the limit")


def test_delayed_messages_and_dead_letters_respect_the_limit_of_memory_streams(configured):
    server = configured('[jetstream]\nmax_memory_bytes = "1KiB"\n')
    jetstream(server, lambda js: js.add_stream(name="cache", storage="memory"))
    assert publish(server, "$delayed/4/cache")
    wait_until(lambda: not publish(server, "cache", 2_000), "the stream is full")
    with amqp.connect(server.address("amqp")) as connection:
        channel = connection.channel()
        route = {"x-dead-letter-exchange": "amq.topic", "x-dead-letter-routing-key": "cache"}
        channel.queue_declare("expiring", durable=True, arguments={"x-message-ttl": 1, **route})
        channel.queue_declare("dead", durable=True)
        channel.queue_bind("dead", "amq.topic", "cache")
        channel.basic_publish("", "expiring", b"x")
        wait_for_metric(server, "dead_letters_lost_total", 1)
        assert wait_until(lambda: channel.basic_get("dead", auto_ack=True)[2], "the queue has its copy") == b"x"
    wait_until(lambda: metric(server, "broker_delayed_messages_retried_total"), "the first attempt")
    jetstream(server, lambda js: js.purge_stream("cache"))
    wait_for_metric(server, "delayed_messages", 0)
    assert metric(server, "broker_delayed_messages_dropped_total") == 0


def test_dead_letters_that_are_not_persistent_move_to_the_disk_when_memory_is_short(configured):
    server = configured('[memory]\nbudget = "64MiB"\n')
    with amqp.connect(server.address("amqp")) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("dead", durable=True)
        route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
        channel.queue_declare("jobs", durable=True, arguments={"x-queue-type": "quorum", "x-message-ttl": 1, **route})
        for _ in range(300):
            channel.basic_publish("", "jobs", b"x" * 100_000)
        wait_until(lambda: channel.queue_declare("dead", passive=True).method.message_count == 300, "all have moved")


def test_delayed_messages_wait_for_the_memory_of_a_transient_queue(configured):
    server = configured('[memory]\nbudget = "64MiB"\n')
    with amqp.connect(server.address("amqp")) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
        channel.queue_declare("transient")
        channel.queue_bind("transient", "later")
        for _ in range(300):
            channel.basic_publish("later", "", b"x" * 100_000, pika.BasicProperties(headers={"x-delay": 1}))

        def accounted():
            queued = channel.queue_declare("transient", passive=True).method.message_count
            return 0 < queued < 300 and queued + metric(server, "broker_delayed_messages") == 300

        wait_until(lambda: metric(server, "broker_delayed_messages_retried_total"), "the memory is full")
        wait_until(accounted, "each message is in the queue or waits")


def test_delayed_message_gets_the_time_of_its_publication(own_server):
    jetstream(own_server, lambda js: js.add_stream(name="late"))
    due = time.time() + 2
    assert publish(own_server, "$delayed/2/late")

    async def check(js):
        subscription = await js.subscribe("late")
        assert (await subscription.next_msg(timeout=10)).metadata.timestamp.timestamp() > due - 0.5

    jetstream(own_server, check)
