"""Transactions, routing extensions, and the queue and exchange types of RabbitMQ 4 and its plugins."""

import contextlib
import time
from collections import Counter

import pika
import pika.exceptions
import pytest

from harness import mqtt, nats
from harness.amqp import Consumer, connect
from harness.api import Api
from harness.kafka import kcat
from harness.probes import init_admin, set_password
from harness.server import Server
from harness.waiting import wait_until

pytestmark = [pytest.mark.with_login, pytest.mark.on_cluster]

PROTOCOL = "amqp"
PERSISTENT = pika.BasicProperties(delivery_mode=2)
QUORUM = {"x-queue-type": "quorum"}
STREAM = {"x-queue-type": "stream"}


def confirming_channel(connection):
    channel = connection.channel()
    channel.confirm_delivery()
    return channel


def transactional_channel(connection):
    channel = connection.channel()
    channel.tx_select()
    return channel


@pytest.fixture
def connection(server):
    with connect(server.address("amqp")) as opened:
        yield opened


@pytest.fixture
def channel(connection):
    return confirming_channel(connection)


def declare(channel, queue, arguments=None, bind=None):
    channel.queue_declare(queue, durable=True, arguments=arguments)
    if bind:
        channel.queue_bind(queue, *bind)
    return queue


def drain(channel, queue):
    return list(iter(lambda: channel.basic_get(queue, auto_ack=True)[2], None))


def with_headers(headers):
    return pika.BasicProperties(delivery_mode=2, headers=headers)


@contextlib.contextmanager
def closes_channel(code, text=""):
    with pytest.raises(pika.exceptions.ChannelClosedByBroker) as raised:
        yield
    assert raised.value.reply_code == code and text in raised.value.reply_text, raised.value


def stream_consumer(connection, queue, offset, prefetch=100, **arguments):
    channel = connection.channel()
    channel.basic_qos(prefetch_count=prefetch)
    return Consumer(channel, queue, arguments={"x-stream-offset": offset} | arguments)


def bodies(consumer, count):
    return [body for _, _, body in consumer.take(count)]


def test_commit_publishes_and_rollback_discards(connection, channel, token):
    first, second = declare(channel, f"{token}.1"), declare(channel, f"{token}.2", QUORUM)
    transaction = transactional_channel(connection)
    transaction.basic_publish("", first, b"discarded")
    transaction.tx_rollback()
    for queue, body, properties in ((first, b"a", PERSISTENT), (second, b"b", None), (first, b"c", None)):
        transaction.basic_publish("", queue, body, properties)
    assert drain(transaction, first) == []
    transaction.tx_commit()
    assert (drain(channel, first), drain(channel, second)) == ([b"a", b"c"], [b"b"])


def test_rolled_back_acknowledgement_leaves_delivery_unacknowledged(connection, channel, token):
    declare(channel, token)
    for body in (b"a", b"b"):
        channel.basic_publish("", token, body, PERSISTENT)
    transaction = transactional_channel(connection)
    first, second = (transaction.basic_get(token)[0].delivery_tag for _ in range(2))
    transaction.basic_ack(second, multiple=True)
    transaction.tx_rollback()
    assert drain(channel, token) == []
    transaction.basic_ack(first)
    transaction.tx_commit()
    transaction.basic_ack(second)
    transaction.close()
    assert wait_until(lambda: drain(channel, token), "the delivery is requeued") == [b"b"]


def test_commit_returns_unroutable_mandatory_message(connection, token):
    transaction, returned = transactional_channel(connection), []
    transaction.add_on_return_callback(lambda _, method, __, body: returned.append((method.reply_code, body)))
    transaction.basic_publish("amq.direct", token, b"lost", mandatory=True)
    transaction.tx_commit()
    wait_until(lambda: connection.process_data_events(0) or returned, "the message is returned")
    assert returned == [(312, b"lost")]


def test_transactions_and_confirms_exclude_each_other(connection, channel):
    with closes_channel(406, "cannot switch from confirm to tx mode"):
        channel.tx_select()
    with closes_channel(406, "cannot switch from tx to confirm mode"):
        transactional_channel(connection).confirm_delivery()
    with closes_channel(406, "channel is not transactional"):
        connection.channel().tx_commit()


def test_full_queue_rolls_back_whole_transaction(robustmq, connection, channel, token):
    source, roomy = declare(channel, f"{token}.source"), declare(channel, f"{token}.roomy")
    small = declare(channel, f"{token}.small", {"x-max-length": 1, "x-overflow": "reject-publish"})
    channel.basic_publish("", source, b"job", PERSISTENT)
    transaction = transactional_channel(connection)
    transaction.basic_ack(transaction.basic_get(source)[0].delivery_tag)
    for queue in (roomy, small, small):
        transaction.basic_publish("", queue, b"result", PERSISTENT)
    with closes_channel(406, "rolled back"):
        transaction.tx_commit()
    assert wait_until(lambda: drain(channel, source), "the delivery is requeued") == [b"job"]
    assert drain(channel, roomy) == drain(channel, small) == []


def test_commit_and_exchange_options_survive_kill_9(own_server, token):
    channel = confirming_channel(connect(own_server.address("amqp")))
    source, result = declare(channel, "source"), declare(channel, "result", QUORUM)
    log = declare(channel, "log", STREAM)
    channel.exchange_declare("hash", "x-consistent-hash", durable=True)
    shards = [declare(channel, f"shard{number}", bind=("hash", "1")) for number in range(3)]
    channel.exchange_declare("front", durable=True, arguments={"alternate-exchange": "hash"})
    channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
    due = declare(channel, "due", bind=("later",))

    def distribution():
        transaction = transactional_channel(channel.connection)
        for key in map(str, range(30)):
            transaction.basic_publish("front", key, key)
        transaction.tx_commit()
        return [drain(channel, shard) for shard in shards]

    before = distribution()
    for body in (b"committed", b"open"):
        channel.basic_publish("", source, body, PERSISTENT)
    transaction = transactional_channel(channel.connection)
    for commits in (True, False):
        method, _, body = transaction.basic_get(source)
        transaction.basic_ack(method.delivery_tag)
        for queue in (result, log):
            transaction.basic_publish("", queue, body, PERSISTENT)
        transaction.basic_publish("later", "", body, with_headers({"x-delay": 500}))
        if commits:
            transaction.tx_commit()
    # The reply shows that the server has read the open transaction.
    transaction.queue_declare(source, passive=True)

    own_server.kill_and_restart()
    channel = confirming_channel(connect(own_server.address("amqp")))
    assert (drain(channel, source), drain(channel, result)) == ([b"open"], [b"committed"])
    channel.basic_publish("", log, b"end")
    assert bodies(stream_consumer(channel.connection, log, "first"), 2) == [b"committed", b"end"]
    assert distribution() == before and all(before)
    assert wait_until(lambda: drain(channel, due), "the delay ends") == [b"committed"]


@pytest.mark.parametrize("kind", ["direct", "topic", "headers"])
def test_alternate_exchange_gets_only_unmatched_messages(channel, token, kind):
    front, middle, back = (f"{token}.{name}" for name in ("front", "middle", "back"))
    channel.exchange_declare(front, kind, arguments={"alternate-exchange": middle})
    channel.exchange_declare(middle, arguments={"alternate-exchange": back})
    declare(channel, front, bind=(front, "known", {"color": "red"} if kind == "headers" else None))
    with pytest.raises(pika.exceptions.UnroutableError):
        channel.basic_publish(front, "unknown", b"returned", mandatory=True)
    channel.exchange_declare(back, "fanout", arguments={"alternate-exchange": front})
    declare(channel, back, bind=(back,))
    channel.basic_publish(front, "known", b"matched", with_headers({"color": "red"}))
    channel.basic_publish(front, "unknown", b"unmatched", mandatory=True)
    method, _, body = channel.basic_get(back, auto_ack=True)
    assert (method.exchange, method.routing_key, body) == (front, "unknown", b"unmatched")
    assert (drain(channel, front), drain(channel, back)) == ([b"matched"], [])
    with closes_channel(406, "inequivalent arg 'alternate-exchange'"):
        channel.exchange_declare(front, kind)


@pytest.mark.parametrize("exchange", ["", "amq.direct", "amq.topic"])
def test_cc_and_bcc_add_routing_keys(channel, token, exchange):
    to, copy, blind = queues = [f"{token}.{name}" for name in ("to", "copy", "blind")]
    for queue in queues:
        declare(channel, queue, bind=(exchange, queue) if exchange else None)
    channel.basic_publish(exchange, to, b"once", with_headers({"CC": [copy, to], "BCC": [blind, copy]}))
    for queue in queues:
        method, properties, _ = channel.basic_get(queue, auto_ack=True)
        assert (method.routing_key, method.message_count, properties.headers) == (to, 0, {"CC": [copy, to]})
    with closes_channel(406):
        channel.basic_publish(exchange, to, b"", with_headers({"CC": copy}))


def test_binary_routing_keys_are_routed_and_delivered(robustmq, channel, token):
    key = b"\xff\x00" + token.encode()
    declare(channel, token, bind=("amq.direct", key))
    channel.basic_publish("amq.direct", b"\xfe\x00" + token.encode(), b"other")
    channel.basic_publish("amq.direct", key, b"binary", PERSISTENT)
    method, _, body = channel.basic_get(token, auto_ack=True)
    assert (method.routing_key, method.message_count, body) == (key, 0, b"binary")


def test_consumer_timeout_closes_channel_and_requeues(robustmq, connection, channel, token):
    declare(channel, token, {"x-consumer-timeout": 200})
    channel.basic_publish("", token, b"slow")
    start = time.monotonic()
    consumer = Consumer(connection.channel(), token)
    consumer.next()
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="406.*timed out"):
        wait_until(lambda: connection.process_data_events(0), "the channel closes")
    assert time.monotonic() - start >= 0.19
    method, _, body = channel.basic_get(token, auto_ack=True)
    assert (method.redelivered, body) == (True, b"slow")


def test_direct_reply_to_uses_names_of_rabbitmq(connection, channel, token):
    declare(channel, token)
    replies = Consumer(connection.channel(), "amq.rabbitmq.reply-to", auto_ack=True)
    replies.channel.basic_publish("", token, b"ping", pika.BasicProperties(reply_to="amq.rabbitmq.reply-to"))
    address = Consumer(channel, token, auto_ack=True).next()[1].reply_to
    assert address.startswith("amq.rabbitmq.reply-to.")
    assert channel.queue_declare(address, passive=True).method.consumer_count == 1
    channel.basic_publish("", address, b"pong")
    method, _, body = replies.next()
    assert (method.routing_key, body) == (address, b"pong")
    replies.channel.close()
    with closes_channel(404):
        channel.queue_declare(address, passive=True)


def test_quorum_queue_dead_letters_after_default_delivery_limit(channel, token):
    dead = declare(channel, f"{token}.dead")
    declare(channel, token, QUORUM | {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead})
    channel.basic_publish("", token, b"poison")
    consumer = Consumer(channel, token)
    for count in range(21):
        method, properties, _ = consumer.next()
        assert (properties.headers or {}).get("x-delivery-count", 0) == count
        channel.basic_reject(method.delivery_tag, requeue=True)
    assert Consumer(channel, dead).next()[1].headers["x-first-death-reason"] == "delivery_limit"


def test_quorum_queue_delivers_two_high_priority_messages_for_each_normal_one(channel, token):
    declare(channel, token, QUORUM)
    for body, priority in ((b"n1", 0), (b"n2", 4), (b"h1", 5), (b"h2", 9), (b"h3", 5), (b"h4", 200), (b"h5", 5)):
        channel.basic_publish("", token, body, pika.BasicProperties(priority=priority))
    assert drain(channel, token) == [b"h1", b"h2", b"n1", b"h3", b"h4", b"n2", b"h5"]


def test_stream_queue_is_read_from_any_offset_without_removing_messages(connection, channel, token):
    declare(channel, token, STREAM | {"x-max-age": "1h"}, bind=("amq.direct", token))
    for body in (b"0", b"1", b"2"):
        channel.basic_publish("amq.direct", token, body)
    consumers = [stream_consumer(connection, token, offset) for offset in ("first", "1h", 1, "next")]
    channel.basic_publish("", token, b"3")
    for consumer, first in zip(consumers, (0, 0, 1, 3), strict=True):
        for offset in range(first, 4):
            method, properties, body = consumer.next()
            assert (properties.headers, body) == ({"x-stream-offset": offset}, b"%d" % offset)
            assert (method.exchange, method.routing_key) == ("amq.direct" if offset < 3 else "", token)
            consumer.channel.basic_ack(method.delivery_tag)
    assert bodies(stream_consumer(connection, token, "first"), 4) == [b"0", b"1", b"2", b"3"]
    with closes_channel(406, "prefetch"):
        Consumer(connection.channel(), token)


def test_stream_consumer_obeys_prefetch_and_filter(robustmq, connection, channel, token):
    declare(channel, token, STREAM)
    for number, region in enumerate(("eu", "us", "eu", "eu")):
        channel.basic_publish("", token, b"%d" % number, with_headers({"x-stream-filter-value": region}))
    consumer = stream_consumer(connection, token, "first", prefetch=1, **{"x-stream-filter": "eu"})
    for expected in (b"0", b"2", b"3"):
        method, _, body = consumer.next()
        consumer.channel.queue_declare(token, passive=True)
        connection.process_data_events(0)
        assert (body, consumer.got) == (expected, [])
        consumer.channel.basic_ack(method.delivery_tag)


def test_stream_queue_gets_dead_letters_and_messages_of_shared_exchange(connection, channel, token):
    declare(channel, token, STREAM, bind=("amq.topic", f"{token}.*"))
    dead_letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": token, "x-message-ttl": 0}
    consumer = stream_consumer(connection, token, "first")
    channel.basic_publish("amq.topic", f"{token}.a", b"shared", PERSISTENT)
    method, _, body = consumer.next()
    assert (method.exchange, method.routing_key, body) == ("amq.topic", f"{token}.a", b"shared")
    channel.basic_publish("", declare(channel, f"{token}.expiring", dead_letters), b"dead")
    _, properties, body = consumer.next()
    assert (properties.headers["x-first-death-reason"], body) == ("expired", b"dead")


def test_stream_queue_is_the_stream_of_kafka_and_jetstream(robustmq, connection, channel, token):
    declare(channel, token, STREAM)
    channel.basic_publish("", token, b"from amqp")
    kafka = robustmq.address("kafka")
    kcat(kafka, "-P", "-t", token, given="from kafka\n")
    assert kcat(kafka, "-C", "-t", token, "-c", 2, "-f", "%o %s\n") == "0 from amqp\n1 from kafka\n"
    assert bodies(stream_consumer(connection, token, "first"), 2) == [b"from amqp", b"from kafka"]

    async def read_with_jetstream(client):
        assert (await client.jetstream().get_msg(token, 1)).data == b"from amqp"

    nats.with_nats(robustmq.address("nats"), read_with_jetstream)
    channel.queue_delete(token)
    declare(channel, token, STREAM)
    channel.basic_publish("", token, b"new")
    assert bodies(stream_consumer(connection, token, "first"), 1) == [b"new"]


def test_delayed_exchange_routes_messages_when_they_are_due(robustmq, channel, token):
    channel.exchange_declare(token, "x-delayed-message", arguments={"x-delayed-type": "direct"})
    consumer, start = Consumer(channel, declare(channel, token, bind=(token, "key"))), time.monotonic()
    channel.basic_publish(token, "key", b"late", with_headers({"x-delay": 300}))
    channel.basic_publish(token, "key", b"now")
    assert consumer.next()[2] == b"now"
    method, properties, body = consumer.next()
    assert (method.exchange, properties.headers, body) == (token, {"x-delay": -300}, b"late")
    assert time.monotonic() - start >= 0.29
    with closes_channel(406, "x-delayed-type"):
        channel.exchange_declare(f"{token}.2", "x-delayed-message")


@pytest.mark.parametrize("arguments", [{}, {"hash-header": "user"}, {"hash-property": "message_id"}])
def test_consistent_hash_exchange_keeps_each_key_in_one_queue(connection, channel, token, arguments):
    channel.exchange_declare(token, "x-consistent-hash", arguments=arguments)
    light, heavy = (declare(channel, f"{token}.{weight}", bind=(token, weight)) for weight in ("10", "40"))
    transaction = transactional_channel(connection)
    for key in [str(number) for number in range(100)] * 2:
        properties = pika.BasicProperties(headers={"user": key}, message_id=key)
        transaction.basic_publish(token, "same" if arguments else key, key, properties)
    transaction.tx_commit()
    few = Counter(drain(channel, light))
    assert set(few.values()) == {2} and len(few) < 50
    assert channel.queue_purge(heavy).method.message_count == 200 - few.total()
    with closes_channel(406):
        channel.queue_bind(light, token, "not a weight")


def test_exchange_shares_subjects_with_other_protocols(robustmq, channel, token):
    channel.exchange_declare(token, "topic", arguments={"x-shared-subjects": f"{token}.open.#"})
    consumer = Consumer(channel, declare(channel, token, bind=(token, "#")))
    with mqtt.Client(robustmq.address("mqtt")) as device, nats.RawClient(robustmq.address("nats")) as service:
        device.subscribe(f"{token}/#", qos=1)
        service.send(f"SUB {token}.> 1\r\n").ping()
        channel.basic_publish(token, f"{token}.closed", b"private", PERSISTENT)
        channel.basic_publish(token, f"{token}.open.a", b"out", PERSISTENT)
        message = device.next()
        assert (message.topic, message.payload) == (f"{token}/open/a", b"out")
        assert service.message()[::4] == (f"{token}.open.a".encode(), b"out")
        device.publish(f"{token}/closed", b"not shared", qos=1)
        device.publish(f"{token}/open/b", b"in", qos=1)
    assert bodies(consumer, 3) == [b"private", b"out", b"in"]


def test_features_do_not_bypass_permissions(tmp_path):
    password = init_admin(tmp_path)
    grants = ["all queue mine.**", "all exchange mine.**", "all stream mine.log", "all subject mine/**"]
    with contextlib.closing(Server(tmp_path)) as server:
        Api(server, "admin", password).request("PUT", "users/ada", {"grants": [f"allow {text}" for text in grants]})
        set_password(server, password, "ada", "secret-of-ada")
        admin = connect(server.address("amqp"), "admin", password).channel()
        declare(admin, "theirs", bind=("amq.topic", "theirs"))
        declare(admin, "mine.secret", STREAM)
        connection = connect(server.address("amqp"), "ada", "secret-of-ada")
        channel = connection.channel()
        declare(channel, "mine.queue")
        declare(channel, "mine.log", STREAM)
        channel.exchange_declare("mine.open", arguments={"x-shared-subjects": "mine.#"})
        stream_consumer(connection, "mine.log", "first")

        def commit():
            transaction = transactional_channel(connection)
            for queue in ("mine.queue", "theirs"):
                transaction.basic_publish("", queue, b"")
            transaction.tx_commit()

        def publish_with_copy(exchange, key):
            confirming_channel(connection).basic_publish(exchange, key, b"", with_headers({"BCC": ["theirs"]}))

        for attempt in (
            commit,
            lambda: publish_with_copy("", "mine.queue"),
            lambda: publish_with_copy("amq.topic", "mine.key"),
            lambda: connection.channel().exchange_declare("mine.x", arguments={"alternate-exchange": "amq.direct"}),
            lambda: connection.channel().exchange_declare("mine.x", arguments={"x-shared-subjects": "#"}),
            lambda: declare(connection.channel(), "mine.other", STREAM),
            lambda: stream_consumer(connection, "mine.secret", "first"),
            lambda: connection.channel().queue_delete("mine.secret"),
        ):
            with closes_channel(403):
                attempt()
        assert drain(admin, "theirs") == drain(admin, "mine.queue") == []
