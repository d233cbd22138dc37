"""Acknowledged messages reach offline sessions and durable queues, and expire at the right time (ADR 104)."""

import asyncio
import contextlib
import re

import pika
import pytest

from harness import amqp, kafka, mqtt
from harness.management import Management
from harness.nats import with_nats
from harness.tier import metric
from harness.waiting import let_time_pass, wait_until

PERSISTENT = pika.BasicProperties(delivery_mode=2)


@contextlib.contextmanager
def open_channel(server):
    with amqp.connect(server.address("amqp")) as connection:
        yield connection.channel()


def declare(server, queue, subject=None, arguments=None):
    with open_channel(server) as channel:
        channel.queue_declare(queue, durable=True, arguments=arguments)
        if subject:
            channel.queue_bind(queue, "amq.topic", subject)


def drain(server, queue):
    with open_channel(server) as channel:
        return list(iter(lambda: channel.basic_get(queue, auto_ack=True)[2], None))


def length(server, queue):
    with open_channel(server) as channel:
        return channel.queue_declare(queue, passive=True).method.message_count


def add_stream(server, name, **options):
    with_nats(server.address("nats"), lambda nats: nats.jetstream().add_stream(name=name, subjects=[name], **options))


def produce(server, topic, values, **options):
    with kafka.RawClient(server.address("kafka")) as wire:
        batch = kafka.batch([(None, value, []) for value in values], **options)
        assert kafka.produce(wire, topic, batch).error_code == 0


def test_offline_session_gets_only_the_nats_messages_that_jetstream_acknowledged(robustmq, token):
    def session():
        return mqtt.Client(robustmq.address("mqtt"), client_id=token, clean=False, expiry=600)

    async def publish(nats):
        await nats.publish(token, b"core")
        await nats.jetstream().publish(token, b"single")
        batch = {"Nats-Batch-Id": token, "Nats-Batch-Sequence": "1", "Nats-Batch-Commit": "1"}
        await nats.jetstream().publish(token, b"atomic", headers=batch)

    add_stream(robustmq, token, allow_atomic=True)
    with session() as client:
        client.subscribe(token, 1)
    with_nats(robustmq.address("nats"), publish)
    with session() as client:
        assert [(got.payload, got.qos) for got in client.take(2)] == [(b"single", 1), (b"atomic", 1)]


def test_offline_session_gets_the_messages_that_a_stream_has_transformed(own_server):
    def session():
        return mqtt.Client(own_server.address("mqtt"), client_id="billing", clean=False, expiry=600)

    transform = {"src": "orders.>", "dest": "stored.>"}
    config = {"name": "orders-eu", "subjects": ["orders.eu"], "subject_transform": transform}
    with_nats(own_server.address("nats"), lambda nats: nats.jetstream().add_stream(**config))
    with session() as client:
        client.subscribe("orders/#", 1)
    with_nats(own_server.address("nats"), lambda nats: nats.jetstream().publish("orders.eu", b"nats"))
    produce(own_server, "orders-eu", [b"kafka"])
    own_server.kill_and_restart()
    with session() as client:
        assert [(got.topic, got.payload) for got in client.take(2)] == [("orders/eu", b"nats"), ("orders/eu", b"kafka")]


def test_ttl_in_an_atomic_batch_starts_at_the_commit(robustmq, token):
    async def publish(nats):
        headers = {"Nats-Batch-Id": token, "Nats-TTL": "1h"}
        await nats.request(token, b"first", 10, headers=headers | {"Nats-Batch-Sequence": "1"})
        await asyncio.sleep(0.1)
        await nats.request(token, b"last", 10, headers=headers | {"Nats-Batch-Sequence": "2", "Nats-Batch-Commit": "1"})

    add_stream(robustmq, token, allow_atomic=True, allow_msg_ttl=True)
    with_nats(robustmq.address("nats"), publish)
    first, last = read_expiries(robustmq, token)
    assert first == last


def read_expiries(server, topic):
    headers = kafka.kcat(server.address("kafka"), "-C", "-t", topic, "-e", "-q", "-f", "%h\n")
    return [int(at) for at in re.findall(r"robust\.expires-at-ms=(\d+)", headers)]


@pytest.mark.parametrize("deletion", ["explicit", "auto-delete"])
def test_deleted_queue_first_passes_on_its_dead_letters(own_server, deletion):
    add_stream(own_server, "work")
    declare(own_server, "dead")
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    with open_channel(own_server) as channel:
        channel.queue_declare("work", durable=True, auto_delete=deletion == "auto-delete", arguments=route)
        channel.queue_bind("work", "amq.topic", "work")
        produce(own_server, "work", [b"x" * 100] * 3_000)
        amqp.Consumer(channel, "work").take(3_000)
        channel.basic_nack(0, multiple=True, requeue=False)
        if deletion == "explicit":
            channel.queue_delete("work")
    wait_until(lambda: length(own_server, "dead") == 3_000, "all dead letters have arrived", 30, 0.1)


def test_name_of_a_queue_is_free_while_its_dead_letters_are_written(own_server):
    add_stream(own_server, "work")
    declare(own_server, "dead")
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    with open_channel(own_server) as channel:
        channel.queue_declare("work", durable=True, auto_delete=True, arguments=route)
        channel.queue_bind("work", "amq.topic", "work")
        produce(own_server, "work", [b"x" * 100] * 5_000)
        amqp.Consumer(channel, "work").take(5_000)
        channel.basic_nack(0, multiple=True, requeue=False)
        channel.basic_cancel(channel.consumer_tags[0])
        channel.queue_declare("work", durable=True)
        channel.basic_publish("", "work", b"new", PERSISTENT)
        wait_until(lambda: length(own_server, "dead") == 5_000, "all dead letters have arrived", 30, 0.1)
    own_server.kill_and_restart()
    assert length(own_server, "work") == 1


def test_dead_letters_of_a_deleted_queue_survive_a_crash(own_server):
    add_stream(own_server, "work")
    declare(own_server, "dead")
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    with open_channel(own_server) as channel:
        channel.queue_declare("work", durable=True, auto_delete=True, arguments=route)
        channel.queue_bind("work", "amq.topic", "work")
        for _ in range(4):
            produce(own_server, "work", [b"x" * 100] * 5_000)
        amqp.Consumer(channel, "work").take(20_000)
        channel.basic_nack(19_000, multiple=True, requeue=False)
        channel.basic_cancel(channel.consumer_tags[0])
        channel.queue_declare("work", durable=True)
    own_server.kill_and_restart()
    wait_until(lambda: length(own_server, "dead") >= 19_000, "all dead letters have arrived", 60, 0.1)
    assert (length(own_server, "dead"), length(own_server, "work")) == (19_000, 0)


def test_delayed_message_for_a_sealed_stream_is_rejected(own_server):
    async def seal(nats):
        await nats.jetstream().update_stream(name="archive", subjects=["archive"], sealed=True)

    add_stream(own_server, "archive")
    with_nats(own_server.address("nats"), seal)
    with mqtt.Client(own_server.address("mqtt")) as client:
        assert client.publish("$delayed/60/archive", b"late", 1) >= 0x80


def test_session_gets_an_untransformed_message_under_its_own_subject(own_server):
    def session():
        return mqtt.Client(own_server.address("mqtt"), client_id="all", clean=False, expiry=600)

    config = {"name": "door", "subjects": ["door", "log"], "subject_transform": {"src": "door", "dest": "log"}}
    with_nats(own_server.address("nats"), lambda nats: nats.jetstream().add_stream(**config))
    with session() as client:
        client.subscribe("#", 1)
    with_nats(own_server.address("nats"), lambda nats: nats.jetstream().publish("log", b"x"))
    kafka.kcat(own_server.address("kafka"), "-P", "-t", "log", given="x\n")
    with session() as client:
        assert [got.topic for got in client.take(2)] == ["log", "log"]


def test_rejected_message_is_stored_until_its_dead_letter_is(own_server):
    add_stream(own_server, "jobs")
    declare(own_server, "dead")
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    declare(own_server, "full", "jobs", route | {"x-max-length": 0, "x-overflow": "reject-publish-dlx"})
    produce(own_server, "jobs", [b"x"] * 5_000)
    own_server.kill_and_restart()
    # A message whose dead letter was not written is back in its queue, or is dead-lettered after the restart.
    wait_until(lambda: length(own_server, "dead") + length(own_server, "full") == 5_000, "no message is missing")


@pytest.mark.one_shard("a partition in memory on another shard reaches queues through the relay")
def test_durable_queue_keeps_each_message_of_a_memory_stream_once(own_server):
    async def publish_twice(nats):
        once = {"Nats-Msg-Id": "1"}
        await asyncio.gather(*(nats.jetstream().publish("cache", b"nats", headers=once) for _ in range(2)))

    add_stream(own_server, "cache", storage="memory")
    declare(own_server, "copies", "cache")
    with_nats(own_server.address("nats"), publish_twice)
    for _ in range(2):
        produce(own_server, "cache", [b"a", b"b"], producer_id=7, epoch=0, sequence=0)
    produce(own_server, "cache", [b"last"])
    own_server.kill_and_restart()
    assert drain(own_server, "copies") == [b"nats", b"a", b"b", b"last"]


def test_full_queue_dead_letters_the_records_of_kafka_batches(robustmq, token):
    dead_letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"{token}.dead"}
    add_stream(robustmq, token)
    declare(robustmq, f"{token}.dead")
    declare(robustmq, token, token, {"x-max-length": 1, "x-overflow": "reject-publish-dlx"} | dead_letters)
    produce(robustmq, token, [b"kept", b"same batch"])
    produce(robustmq, token, [b"next batch"])
    wait_until(lambda: length(robustmq, f"{token}.dead") == 2, "both records are dead-lettered")
    assert drain(robustmq, token) == [b"kept"]


def test_transaction_does_not_reach_a_new_queue_of_the_same_name(robustmq, token):
    declare(robustmq, token, token)
    with open_channel(robustmq) as channel:
        channel.tx_select()
        channel.basic_publish("amq.topic", token, b"secret", PERSISTENT)
        channel.queue_delete(token)
        declare(robustmq, token)
        channel.tx_commit()
    assert drain(robustmq, token) == []


def test_transaction_uses_the_bindings_at_the_time_of_the_publish(robustmq, token):
    old, new = f"{token}.old", f"{token}.new"
    declare(robustmq, old)
    declare(robustmq, new)
    with open_channel(robustmq) as channel, open_channel(robustmq) as transaction:
        channel.exchange_declare(token, "fanout")
        channel.queue_bind(old, token)
        transaction.tx_select()
        transaction.basic_publish(token, "", b"first", PERSISTENT)
        transaction.queue_bind(new, token)
        channel.queue_unbind(old, token)
        transaction.basic_publish(token, "", b"second", PERSISTENT)
        transaction.exchange_delete(token)
        transaction.tx_commit()
    assert (drain(robustmq, old), drain(robustmq, new)) == ([b"first"], [b"second"])


def test_ttl_of_a_transactional_message_starts_at_the_commit(robustmq, token):
    declare(robustmq, token)
    with open_channel(robustmq) as channel:
        channel.tx_select()
        channel.basic_publish("", token, b"offer", pika.BasicProperties(expiration="2000"))
        let_time_pass(2.1, "the TTL would have ended")
        channel.tx_commit()
        assert channel.basic_get(token)[2] == b"offer"


def test_message_keeps_the_ttl_of_its_arrival_after_a_restart(own_server):
    def set_ttl(queue, ttl_ms):
        Management.of(own_server).put("policies", "/", queue, pattern=queue, definition={"message-ttl": ttl_ms})

    add_stream(own_server, "ticks")
    ttls = {"added": (None, 1), "shortened": (600_000, 1), "extended": (2_000, 600_000)}
    for queue, (before, _) in ttls.items():
        declare(own_server, queue, "ticks")
        if before:
            set_ttl(queue, before)
    produce(own_server, "ticks", [b"kafka"] * 10)
    with mqtt.Client(own_server.address("mqtt")) as client:
        client.publish("ticks", b"mqtt", 1)
    wait_until(lambda: length(own_server, "added") == 11, "all messages are queued")
    for queue, (_, after) in ttls.items():
        set_ttl(queue, after)
    own_server.stop()
    let_time_pass(2, "the shortest TTL ends")
    own_server.start()
    wait_until(lambda: length(own_server, "extended") == 0, "the messages have expired")
    assert (len(drain(own_server, "added")), len(drain(own_server, "shortened"))) == (11, 11)


def test_new_limit_in_bytes_counts_the_messages_from_before_a_restart(own_server):
    add_stream(own_server, "ticks")
    declare(own_server, "latest", "ticks")
    produce(own_server, "ticks", [b"first", b"second", b"third"])
    own_server.kill_and_restart()
    Management.of(own_server).put("policies", "/", "small", pattern="latest", definition={"max-length-bytes": 11})
    wait_until(lambda: length(own_server, "latest") == 2, "the oldest message is dropped")
    assert drain(own_server, "latest") == [b"second", b"third"]


def test_ttl_of_a_delayed_message_starts_when_it_is_published(own_server):
    declare(own_server, "reminders")
    with open_channel(own_server) as channel:
        channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
        channel.queue_bind("reminders", "later")
        channel.confirm_delivery()
        properties = pika.BasicProperties(delivery_mode=2, expiration="3000", headers={"x-delay": 2000})
        channel.basic_publish("later", "", b"late", properties)
    session = {"client_id": "offline", "clean": False, "expiry": 60}
    with mqtt.Client(own_server.address("mqtt"), **session) as client:
        client.subscribe("a", 1)
    with mqtt.Client(own_server.address("mqtt")) as client:
        for topic, qos in [("a", 1), ("a", 2), ("unmatched", 1), ("$delayed/2/a", 1)]:
            client.publish(topic, topic, qos, MessageExpiryInterval=3)
    own_server.kill()
    let_time_pass(5, "the delay and the TTL would both have ended")
    own_server.start()
    assert wait_until(lambda: drain(own_server, "reminders"), "the message has arrived") == [b"late"]
    with mqtt.Client(own_server.address("mqtt"), **session) as client:
        assert client.next().payload == b"$delayed/2/a"
    assert metric(own_server, "broker_session_messages_expired_total") == 1
    assert metric(own_server, 'dropped_deliveries_total{protocol="mqtt"}') == 1


@pytest.mark.parametrize("codec", ["none", "gzip"])
def test_offline_session_gets_kafka_batches_that_are_stored_under_one_subject(own_server, codec):
    def session():
        return mqtt.Client(own_server.address("mqtt"), client_id="doors", clean=False, expiry=600)

    transform = {"src": "door.*", "dest": "door.any"}
    config = {"name": "doors", "subjects": ["door.*"], "subject_transform": transform}
    with_nats(own_server.address("nats"), lambda nats: nats.jetstream().add_stream(**config))
    with session() as client:
        client.subscribe("door/front", 1)
        client.subscribe("door/back", 1)
    forged = "robust.published-subject=door"
    for topic in "door.front", "door.side", "door.back":
        kafka.kcat(own_server.address("kafka"), "-P", "-t", topic, "-z", codec, "-H", forged, given="a\nb\n")
    own_server.kill_and_restart()
    with session() as client:
        expected = [(topic, payload) for topic in ("door/front", "door/back") for payload in (b"a", b"b")]
        assert [(got.topic, got.payload) for got in client.take(4)] == expected
    assert kafka.kcat(own_server.address("kafka"), "-C", "-t", "doors", "-e", "-q").split() == ["a", "b"] * 3
