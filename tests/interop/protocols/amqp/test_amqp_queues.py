"""AMQP queue features: length limits, TTL, dead-lettering and priorities, also across kill -9.

The tests that need no dedicated server also run against RabbitMQ (see reference.sh).
"""

import pika
import pika.exceptions
import pytest

from harness.amqp import Consumer, connect
from harness.waiting import let_time_pass, wait_until

pytestmark = [
    pytest.mark.core,
    pytest.mark.one_worker,
    pytest.mark.with_login,
    pytest.mark.on_cluster,
    pytest.mark.on_bucket,
]

PROTOCOL = "amqp"


@pytest.fixture
def address(server):
    return server.address("amqp")


@pytest.fixture
def connection(address):
    opened = connect(address)
    yield opened
    if opened.is_open:
        opened.close()


@pytest.fixture
def channel(connection):
    return connection.channel()


def declare(channel, name, durable=False, **arguments):
    """Declares a queue, exclusive unless durable. `x_message_ttl=5` sets the argument x-message-ttl."""
    arguments = {key.replace("_", "-"): value for key, value in arguments.items()}
    channel.queue_declare(name, durable=durable, exclusive=not durable, arguments=arguments)
    return name


def send(channel, queue, body, **properties):
    """Publishes a persistent message. On a channel in confirm mode, the message is enqueued on return."""
    channel.basic_publish("", queue, body, pika.BasicProperties(delivery_mode=2, **properties))


def ready(channel, queue):
    return channel.queue_declare(queue, passive=True).method.message_count


def take(channel, queue):
    """Waits for the next message and returns (method, properties, body)."""

    def found():
        got = channel.basic_get(queue)
        return got if got[0] else None

    return wait_until(found, f"{queue} has a message")


def drain(channel, queue):
    bodies = []
    while True:
        found, _, body = channel.basic_get(queue, auto_ack=True)
        if found is None:
            return bodies
        bodies.append(body)


def deaths(properties):
    return [(death["queue"], death["reason"], death["count"]) for death in properties.headers["x-death"]]


def test_channel_order_is_kept_across_routing_keys_and_delivery_modes(channel, token):
    declare(channel, token, durable=True)
    channel.queue_bind(token, "amq.topic", f"{token}.#")
    bodies = [str(number).encode() for number in range(1000)]
    for number, body in enumerate(bodies):
        mode = pika.BasicProperties(delivery_mode=1 if number % 3 == 0 else 2)
        channel.basic_publish("amq.topic", f"{token}.{number % 7}", body, mode)
    wait_until(lambda: ready(channel, token) == len(bodies), "all messages are enqueued")
    assert drain(channel, token) == bodies
    channel.queue_delete(token)


@pytest.fixture
def confirmed(channel):
    channel.confirm_delivery()
    return channel


def test_auto_ack_consumer_receives_large_backlog(confirmed, token):
    declare(confirmed, token, durable=True)
    bodies = [b"%d" % number + b"x" * 1_000_000 for number in range(40)]
    for body in bodies:
        send(confirmed, token, body)
    consumer = Consumer(confirmed, token, auto_ack=True)
    assert [got[2] for got in consumer.take(len(bodies))] == bodies
    confirmed.queue_delete(token)


def test_delivery_limit_dead_letters_message(confirmed, token):
    dead = declare(confirmed, f"{token}-dead")
    queue = declare(
        confirmed,
        token,
        durable=True,
        x_queue_type="quorum",
        x_delivery_limit=2,
        x_dead_letter_exchange="",
        x_dead_letter_routing_key=dead,
    )
    send(confirmed, queue, b"x", headers={"mine": 1}, priority=3)
    for count in range(3):
        method, properties, _ = take(confirmed, queue)
        assert properties.headers == {"mine": 1} | ({"x-delivery-count": count} if count else {})
        assert method.redelivered == (count > 0)
        confirmed.basic_nack(method.delivery_tag, requeue=True)
    method, properties, body = take(confirmed, dead)
    assert (body, method.redelivered, properties.priority) == (b"x", False, 3)
    assert deaths(properties) == [(queue, "delivery_limit", 1)]
    confirmed.queue_delete(queue)


def test_dead_letter_has_x_death_history(confirmed, token):
    retry = f"{token}-retry"
    work = declare(confirmed, f"{token}-work", x_dead_letter_exchange="", x_dead_letter_routing_key=retry)
    declare(confirmed, retry, x_message_ttl=50, x_dead_letter_exchange="", x_dead_letter_routing_key=work)
    confirmed.queue_bind(work, "amq.direct", f"{token}-key")
    properties = pika.BasicProperties(expiration="60000", message_id="m", headers={"mine": 1})
    confirmed.basic_publish("amq.direct", f"{token}-key", b"x", properties)
    for _ in range(2):
        method, _, _ = take(confirmed, work)
        confirmed.basic_reject(method.delivery_tag, requeue=False)
    method, properties, _ = take(confirmed, work)
    assert (method.exchange, method.routing_key, method.redelivered) == ("", work, False)
    assert (properties.message_id, properties.expiration) == ("m", None)
    headers = properties.headers
    assert headers["mine"] == 1
    assert deaths(properties) == [(retry, "expired", 2), (work, "rejected", 2)]
    newest, oldest = headers["x-death"]
    assert (oldest["exchange"], oldest["routing-keys"]) == ("amq.direct", [f"{token}-key"])
    assert oldest["original-expiration"] == "60000" and "original-expiration" not in newest
    assert oldest["time"] <= newest["time"]
    first = [headers[f"x-first-death-{case}"] for case in ("exchange", "queue", "reason")]
    assert first == ["amq.direct", work, "rejected"]


def test_dead_letters_route_through_every_exchange_type(confirmed, token):
    exchanges = {kind: f"{token}-{kind}" for kind in ("fanout", "direct", "topic", "headers")}
    for kind, exchange in exchanges.items():
        confirmed.exchange_declare(exchange, kind, auto_delete=False)
        dead = declare(confirmed, f"{token}-{kind}-dead")
        arguments = {"x-match": "all", "kind": "a", "n": 1} if kind == "headers" else None
        key = {"topic": "*.key"}.get(kind, "own.key")
        confirmed.queue_bind(dead, exchange, key, arguments)
        queue = declare(confirmed, f"{token}-{kind}-queue", x_dead_letter_exchange=exchange)
        confirmed.queue_bind(queue, "amq.direct", f"{token}-{kind}")
        confirmed.queue_bind(queue, "amq.topic", "own.key")
    confirmed.basic_publish("amq.topic", "own.key", b"x", pika.BasicProperties(headers={"kind": "a", "n": 1}))
    for kind, exchange in exchanges.items():
        method, _, _ = take(confirmed, f"{token}-{kind}-queue")
        confirmed.basic_reject(method.delivery_tag, requeue=False)
        method, _, body = take(confirmed, f"{token}-{kind}-dead")
        assert (method.exchange, method.routing_key, body) == (exchange, "own.key", b"x")
        confirmed.exchange_delete(exchange)


def test_missing_dead_letter_exchange_drops_message(confirmed, token):
    queue = declare(confirmed, token, x_dead_letter_exchange=f"{token}-nowhere")
    send(confirmed, queue, b"x")
    confirmed.basic_reject(take(confirmed, queue)[0].delivery_tag, requeue=False)
    assert ready(confirmed, queue) == 0


def test_dead_letter_cycle_drops_message(confirmed, token):
    a, b, seen = f"{token}-a", f"{token}-b", declare(confirmed, f"{token}-seen")
    for queue, target in ((a, b), (b, a)):
        declare(
            confirmed, queue, x_message_ttl=20, x_dead_letter_exchange="amq.direct", x_dead_letter_routing_key=target
        )
        confirmed.queue_bind(queue, "amq.direct", queue)
        confirmed.queue_bind(seen, "amq.direct", queue)
    send(confirmed, a, b"x")
    # Both queues are also empty while the message moves, so a third one gets a copy of each dead letter.
    assert {take(confirmed, seen)[0].routing_key for _ in range(2)} == {a, b}
    let_time_pass(0.2, "several rounds of the cycle")
    assert [ready(confirmed, queue) for queue in (a, b, seen)] == [0, 0, 0]


def test_queue_ttl_and_message_ttl_expire_messages(confirmed, token):
    dead = declare(confirmed, f"{token}-dead")
    queue = declare(confirmed, token, x_message_ttl=3_500, x_dead_letter_exchange="", x_dead_letter_routing_key=dead)
    send(confirmed, queue, b"own", expiration="1750")
    send(confirmed, queue, b"queue")
    assert ready(confirmed, queue) == 2
    assert take(confirmed, dead)[2] == b"own"
    assert ready(confirmed, queue) == 1, "the second message has not expired yet"
    assert take(confirmed, dead)[2] == b"queue"
    assert ready(confirmed, queue) == 0


def test_zero_ttl_delivers_only_to_waiting_consumer(confirmed, token):
    queue = declare(confirmed, token, x_message_ttl=0)
    send(confirmed, queue, b"expired")
    assert ready(confirmed, queue) == 0
    consumer = Consumer(confirmed, queue, auto_ack=True)
    send(confirmed, queue, b"delivered", expiration="0")
    assert consumer.next()[2] == b"delivered"


def test_unused_queue_expires(connection, channel, token):
    channel.queue_declare(token, arguments={"x-expires": 1_500})
    for _ in range(10):
        let_time_pass(0.2, "less than x-expires")
        channel.queue_declare(token, passive=True)
    let_time_pass(3, "longer than x-expires")
    with pytest.raises(pika.exceptions.ChannelClosedByBroker) as caught:
        channel.queue_declare(token, passive=True)
    assert caught.value.reply_code == 404


LENGTHS = {
    "messages": (dict(x_max_length=2), ["ack"] * 4, [b"cc", b"dddddddd"]),
    "messages, reject-publish": (
        dict(x_max_length=2, x_overflow="reject-publish"),
        ["ack", "ack", "nack", "nack"],
        [b"aa", b"bb"],
    ),
    "bytes": (dict(x_max_length_bytes=5), ["ack"] * 4, []),
    "bytes, reject-publish": (
        dict(x_max_length_bytes=5, x_overflow="reject-publish"),
        ["ack", "ack", "nack", "nack"],
        [b"aa", b"bb"],
    ),
    "none": (dict(x_max_length=0), ["ack"] * 4, []),
    "none, reject-publish": (dict(x_max_length=0, x_overflow="reject-publish"), ["nack"] * 4, []),
}


@pytest.mark.parametrize("case", LENGTHS)
def test_queue_length_limits(confirmed, token, case):
    arguments, expected, left = LENGTHS[case]
    queue = declare(confirmed, token, **arguments)
    confirms = []
    for body in (b"aa", b"bb", b"cc", b"dddddddd"):
        try:
            send(confirmed, queue, body)
            confirms.append("ack")
        except pika.exceptions.NackError:
            confirms.append("nack")
    assert (confirms, drain(confirmed, queue)) == (expected, left)


@pytest.mark.parametrize("overflow", ["drop-head", "reject-publish-dlx"])
def test_overflow_is_dead_lettered(confirmed, token, overflow):
    dead = declare(confirmed, f"{token}-dead")
    queue = declare(
        confirmed, token, x_max_length=1, x_overflow=overflow, x_dead_letter_exchange="", x_dead_letter_routing_key=dead
    )
    send(confirmed, queue, b"first")
    if overflow == "drop-head":
        send(confirmed, queue, b"second")
    else:
        with pytest.raises(pika.exceptions.NackError):
            send(confirmed, queue, b"second")
    _, properties, body = take(confirmed, dead)
    assert deaths(properties) == [(queue, "maxlen", 1)]
    overflowed, kept = (b"first", b"second") if overflow == "drop-head" else (b"second", b"first")
    assert (body, drain(confirmed, queue)) == (overflowed, [kept])


def test_full_queue_nacks_publish_while_other_queues_keep_it(confirmed, token):
    full = declare(confirmed, f"{token}-full", x_max_length=0, x_overflow="reject-publish")
    other = declare(confirmed, f"{token}-other")
    for queue in (full, other):
        confirmed.queue_bind(queue, "amq.direct", token)
    with pytest.raises(pika.exceptions.NackError):
        confirmed.basic_publish("amq.direct", token, b"x")
    assert drain(confirmed, other) == [b"x"]


def test_higher_priorities_are_delivered_first(confirmed, token):
    queue = declare(confirmed, token, x_max_priority=5)
    for priority in (None, 0, 1, 5, 9, 3):
        send(confirmed, queue, str(priority).encode(), priority=priority)
    assert drain(confirmed, queue) == [b"5", b"9", b"3", b"1", b"None", b"0"]


def test_single_active_consumer_fails_over(address, confirmed, token):
    queue = declare(confirmed, token, durable=True, x_single_active_consumer=True)
    connections = [connect(address) for _ in range(2)]
    consumers = [Consumer(opened.channel(), queue) for opened in connections]
    for number in range(3):
        send(confirmed, queue, b"%d" % number)
    assert [body for _, _, body in consumers[0].take(3)] == [b"0", b"1", b"2"]
    connections[1].process_data_events(0.1)
    assert consumers[1].got == []
    connections[0].close()
    got = consumers[1].take(3)
    assert [(body, method.redelivered) for method, _, body in got] == [(b"%d" % n, True) for n in range(3)]
    connections[1].close()
    confirmed.queue_delete(queue)


DIFFERENCES = {
    "missing": (dict(x_message_ttl=5000), {}, "received none but current is the value '5000' of type 'signedint'"),
    "more": ({}, dict(x_message_ttl=5000), "received the value '5000' of type 'signedint' but current is none"),
    "other": (dict(x_max_length=5), dict(x_max_length=6), "received '6' but current is '5'"),
    "text": (dict(x_dead_letter_exchange="a"), dict(x_dead_letter_exchange="b"), "received 'b' but current is 'a'"),
}


@pytest.mark.parametrize("case", DIFFERENCES)
def test_redeclare_with_different_arguments_is_rejected(connection, channel, token, case):
    existing, requested, text = DIFFERENCES[case]
    declare(channel, token, **existing)
    declare(channel, token, **existing)
    with pytest.raises(pika.exceptions.ChannelClosedByBroker) as caught:
        declare(connection.channel(), token, **requested)
    argument = next(iter(requested or existing)).replace("_", "-")
    assert (caught.value.reply_code, caught.value.reply_text) == (
        406,
        f"PRECONDITION_FAILED - inequivalent arg '{argument}' for queue '{token}' in vhost '/': {text}",
    )


# The following tests kill and restart a dedicated server.


def restart(own_server):
    own_server.kill_and_restart()
    channel = connect(own_server.address("amqp")).channel()
    channel.confirm_delivery()
    return channel


@pytest.fixture
def own_channel(own_server):
    channel = connect(own_server.address("amqp")).channel()
    channel.confirm_delivery()
    return channel


@pytest.mark.single_node("a delivery that a failover ends counts against no limit")
def test_delivery_count_survives_kill_9(own_server, own_channel, token):
    channel = own_channel
    queue = declare(channel, token, durable=True, x_delivery_limit=2)
    other = declare(channel, f"{token}-other", durable=True)
    send(channel, queue, b"x")
    for count in range(3):
        method, properties, _ = take(channel, queue)
        assert (method.redelivered, (properties.headers or {}).get("x-delivery-count", 0)) == (count > 0, count)
        let_time_pass(1, "deliveries are written in the background")
        # This confirmed publish reaches the disk after the writes that have started before it.
        send(channel, other, b"x")
        channel = restart(own_server)
    assert ready(channel, queue) in (0, 1)
    assert channel.basic_get(queue)[0] is None, "the delivery limit was reached after three deliveries"


def test_priorities_survive_kill_9(own_server, own_channel, token):
    queue = declare(own_channel, token, durable=True, x_max_priority=9)
    for priority in (1, 9, 5, 9):
        send(own_channel, queue, b"%d" % priority, priority=priority)
    assert drain(restart(own_server), queue) == [b"9", b"9", b"5", b"1"]


def test_ttl_timers_survive_kill_9(own_server, own_channel, token):
    dead = declare(own_channel, f"{token}-dead", durable=True)
    to_dead = dict(x_dead_letter_exchange="", x_dead_letter_routing_key=dead)
    queue = declare(own_channel, token, durable=True, x_message_ttl=1500, **to_dead)
    own = declare(own_channel, f"{token}-own", durable=True, **to_dead)
    late = declare(own_channel, f"{token}-late", durable=True, x_message_ttl=600_000, **to_dead)
    send(own_channel, queue, b"queue")
    send(own_channel, own, b"own", expiration="1000")
    send(own_channel, late, b"late")
    channel = restart(own_server)
    assert ready(channel, late) == 1
    # The test does not access the source queues, so only their restored timers can expire the messages.
    assert sorted(take(channel, dead)[2] for _ in range(2)) == [b"own", b"queue"]
    assert [ready(channel, name) for name in (queue, own, late)] == [0, 0, 1]


def test_dead_lettering_is_atomic_across_kill_9(own_server, own_channel, token):
    """After a crash during dead-lettering, each message is in exactly one of the two queues."""
    channel = own_channel
    dead = declare(channel, f"{token}-dead", durable=True)
    queue = declare(channel, token, durable=True, x_dead_letter_exchange="", x_dead_letter_routing_key=dead)
    count = 400
    for number in range(count):
        send(channel, queue, b"%d" % number)
    rejected = 0
    for _ in range(3):
        got = [channel.basic_get(queue)[0] for _ in range(100)]
        # The nack is still in flight when the server is killed.
        channel.basic_nack(got[-1].delivery_tag, multiple=True, requeue=False)
        rejected += len(got)
        channel = restart(own_server)
        counts = ready(channel, queue), ready(channel, dead)
        assert sum(counts) == count, counts
        if counts[0] < 100:
            break
    left, dead_letters = drain(channel, queue), drain(channel, dead)
    assert sorted(left + dead_letters, key=int) == [b"%d" % number for number in range(count)]
    assert dead_letters == sorted(dead_letters, key=int), "dead letters keep the order of rejection"


def test_dead_letters_survive_kill_9(own_server, own_channel, token):
    channel = own_channel
    dead = declare(channel, f"{token}-dead", durable=True)
    queue = declare(
        channel, token, durable=True, x_max_length=5, x_dead_letter_exchange="", x_dead_letter_routing_key=dead
    )
    for number in range(20):
        send(channel, queue, b"%d" % number)
    wait_until(lambda: ready(channel, dead) == 15, "15 messages are dead-lettered")
    assert "robust_broker_queue_length_dropped_total 0" in own_server.http("/metrics")[1]
    channel = restart(own_server)
    assert drain(channel, queue) == [b"%d" % number for number in range(15, 20)]
    _, properties, body = take(channel, dead)
    assert (body, deaths(properties)) == (b"0", [(queue, "maxlen", 1)])
    assert ready(channel, dead) == 14


def test_queue_drop_counters_are_exported(own_server, own_channel, token):
    queue = declare(own_channel, token, durable=True, x_max_length=1)
    send(own_channel, queue, b"dropped")
    send(own_channel, queue, b"expired", expiration="700")

    def is_counted():
        page = own_server.http("/metrics")[1]
        return "robust_broker_queue_expired_total 1" in page and "robust_broker_queue_length_dropped_total 1" in page

    wait_until(is_counted, "both counters are 1")
