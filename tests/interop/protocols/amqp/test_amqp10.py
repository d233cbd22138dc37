"""AMQP 1.0 with Qpid Proton. The tests without the fixture `robustmq` also pass against RabbitMQ."""

import os
import time
import uuid

import jwt
import pika
import pytest
from proton import ConnectionException, Delivery, Described, Message, SSLDomain, Timeout, decimal64, symbol, ulong
from proton.reactor import AtMostOnce, Filter
from proton.utils import LinkDetached

from harness import amqp
from harness import amqp10_frames as frames
from harness.amqp10 import connect, receiver, send, sender, take
from harness.certificates import CertificateAuthority
from harness.waiting import wait_until

pytestmark = [pytest.mark.on_cluster, pytest.mark.on_bucket]

PROTOCOL = "amqp"
QUORUM = {"x-queue-type": "quorum"}
STREAM = {"x-queue-type": "stream"}


@pytest.fixture
def connection(server):
    with connect(server.address("amqp")) as connection:
        yield connection


@pytest.fixture
def channel(server):
    """An AMQP 0-9-1 channel, which declares and inspects the queues."""
    with amqp.connect(server.address("amqp")) as connection:
        yield connection.channel()


@pytest.fixture
def filled(connection, channel, token):
    """A function that declares the queue `token`, sends messages to it and returns its address."""

    def fill(bodies=(), arguments=None):
        channel.queue_declare(token, durable=True, arguments=arguments)
        link = sender(connection, f"/queues/{token}")
        assert all(send(link, body) == "accepted" for body in bodies)
        link.close()
        return f"/queues/{token}"

    return fill


def bodies(link, count):
    return [message.body for message in take(link, count)]


def ready(channel, queue):
    return channel.queue_declare(queue, passive=True).method.message_count


def drain(connection, link, credit):
    """Drains a link, and returns the bodies of all messages that wait in the client."""
    link.link.drain(credit)
    connection.wait(lambda: link.link.credit == 0)
    return [message.body for message, _ in link.fetcher.incoming]


def offset(position):
    name = symbol("rabbitmq:stream-offset-spec")
    return Filter({name: Described(name, position)})


@pytest.mark.parametrize("body", ["", "grüße", b"", b"\0\xff", 7, [1, "a"], {"a": [None, 1.5]}], ids=repr)
def test_body_keeps_its_type(connection, filled, body):
    assert bodies(receiver(connection, filled([body])), 1) == [body]


@pytest.mark.core
def test_properties_keep_their_values_and_types(connection, filled):
    fields = {
        "id": uuid.uuid4(),
        "correlation_id": 17,
        "subject": "new order",
        "reply_to": "/queues/replies",
        "content_type": "text/plain",
        "creation_time": 1600000000.125,
        "group_id": "group",
        "group_sequence": 3,
        "priority": 7,
        "properties": {"count": ulong(2**63), "price": decimal64(5), "limit": float("inf"), "kind": symbol("a")},
    }
    address = filled()
    assert send(sender(connection, address), "a", annotations={symbol("x-note"): [1]}, **fields) == "accepted"
    (message,) = take(receiver(connection, address))
    assert {name: getattr(message, name) for name in fields} == fields
    assert repr(message.properties) == repr(fields["properties"])
    assert message.annotations["x-note"] == [1] and message.durable


def test_large_message_crosses_small_frames(server, filled):
    body = os.urandom(900_000)
    address = filled([body, b"small"])
    with connect(server.address("amqp"), max_frame_size=8192) as connection:
        assert bodies(receiver(connection, address, credit=5), 2) == [body, b"small"]


def test_exchange_address_is_percent_encoded(connection, channel, filled, token):
    address = filled()
    channel.queue_bind(token, "amq.direct", f"{token}/a b")
    assert send(sender(connection, f"/exchanges/amq.direct/{token}%2Fa%20b"), "a") == "accepted"
    (message,) = take(receiver(connection, address))
    assert (message.annotations["x-exchange"], message.annotations["x-routing-key"]) == ("amq.direct", f"{token}/a b")


@pytest.mark.parametrize("prefix", ["", "/queue/"])
def test_older_address_creates_the_queue(connection, channel, token, prefix):
    assert send(sender(connection, prefix + token), b"a") == "accepted"
    assert channel.basic_get(token, auto_ack=True)[2] == b"a"


@pytest.mark.parametrize(("attach", "prefix"), [(sender, "/queues/"), (sender, "/exchanges/"), (receiver, "/queues/")])
def test_link_is_refused_when_its_address_does_not_exist(connection, filled, token, attach, prefix):
    with pytest.raises(LinkDetached, match="amqp:not-found"):
        attach(connection, prefix + token)
    assert bodies(receiver(connection, filled("a")), 1) == ["a"]


def test_link_without_target_survives_a_bad_address(connection, filled, token):
    address, link = filled(), sender(connection, None)
    assert send(link, "a", address=f"/exchanges/{token}") == "rejected"
    assert send(link, "b", address=address) == "accepted"
    assert bodies(receiver(connection, address), 1) == ["b"]


def test_publish_is_released_when_it_reaches_no_queue(connection, token):
    assert send(sender(connection, f"/exchanges/amq.direct/{token}"), "a") == "released"


def test_publish_is_rejected_when_the_queue_is_full(connection, filled):
    address = filled("a", {"x-max-length": 1, "x-overflow": "reject-publish"})
    assert send(sender(connection, address), "b") == "rejected"


@pytest.mark.parametrize(("outcome", "is_failed"), [("RELEASED", False), ("MODIFIED", False), ("MODIFIED", True)])
def test_requeue_counts_only_a_failed_attempt(connection, filled, outcome, is_failed):
    link = receiver(connection, filled("a", QUORUM))
    assert link.receive().first_acquirer
    link.fetcher.unsettled[0].local.failed = is_failed
    link.settle(getattr(Delivery, outcome))
    again = link.receive()
    assert (again.body, again.delivery_count) == ("a", int(is_failed))
    assert not (is_failed and again.first_acquirer)


@pytest.mark.parametrize("outcome", ["REJECTED", "MODIFIED"])
def test_refused_delivery_becomes_a_dead_letter(connection, channel, filled, token, outcome):
    dead = channel.queue_declare(f"{token}-dead", durable=True).method.queue
    link = receiver(connection, filled("a", {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead}))
    link.receive()
    link.fetcher.unsettled[0].local.undeliverable = True
    link.settle(getattr(Delivery, outcome))
    (message,) = take(receiver(connection, f"/queues/{dead}"))
    assert (message.body, message.annotations["x-first-death-reason"]) == ("a", "rejected")


@pytest.mark.core
def test_detach_requeues_only_unsettled_deliveries(connection, filled):
    address = filled("ab")
    link = receiver(connection, address)
    take(link)
    link.receive()
    link.close()
    assert bodies(receiver(connection, address), 1) == ["b"]


@pytest.mark.parametrize("product", ["QpidJMS", "other"])
@pytest.mark.parametrize("ending", ["DETACH", "END", "CLOSE", "disconnect"])
def test_prefetch_counts_no_attempt_when_jms_closes_it(robustmq, connection, filled, product, ending):
    address = filled("a", QUORUM)
    with frames.RawClient(robustmq.address("amqp")) as client:
        assert client.begin(product=product).attach(0, address, credit=1000) and client.until(frames.TRANSFER)
        if code := getattr(frames, ending, None):
            client.put(code, frames.uint(0) if code == frames.DETACH else None)
            assert client.until(code)
    is_failed = product == "other" or ending == "disconnect"
    (message,) = take(receiver(connection, address))
    assert (message.delivery_count, message.first_acquirer) == (int(is_failed), not is_failed)


def test_jms_message_has_priority_4_when_its_header_has_none(robustmq, connection, filled):
    address = filled("", {"x-max-priority": 9})
    link = sender(connection, address)
    # Proton omits the default priority, as Qpid JMS does.
    for priority in (3, 4, 5):
        send(link, priority, priority=priority, annotations={symbol("x-opt-jms-msg-type"): 0})
    assert bodies(receiver(connection, address), 3) == [5, 4, 3]


def test_settled_transfers_need_no_outcomes(connection, filled):
    address = filled()
    link = sender(connection, address, options=AtMostOnce())
    for number in range(3000):
        link.send(Message(body=number))
    link = receiver(connection, address, credit=100, options=AtMostOnce())
    assert [link.receive().body for _ in range(3000)] == list(range(3000))
    link.close()
    assert drain(connection, receiver(connection, address), 1) == []


def test_settlement_returns_no_credit(connection, channel, filled, token):
    link = receiver(connection, filled("abc"))
    assert ready(channel, token) == 3
    take(link)
    filled("d")
    assert (ready(channel, token), link.fetcher.has_message) == (3, 0)


@pytest.mark.parametrize("arguments", [None, QUORUM, STREAM], ids=["classic", "quorum", "stream"])
def test_drain_delivers_what_the_queue_has_and_ends_the_credit(connection, filled, arguments):
    link = receiver(connection, filled("abc", arguments), options=offset("first") if arguments == STREAM else None)
    assert drain(connection, link, 2) == list("ab")
    assert drain(connection, link, 10) == list("abc")
    filled("d", arguments)
    assert link.fetcher.has_message == 3
    assert drain(connection, link, 10) == list("abcd")


@pytest.mark.parametrize(("position", "first"), [("first", 0), (ulong(1), 1), ("next", 3)])
def test_stream_consumer_starts_at_its_offset(connection, filled, position, first):
    address = filled("abc", STREAM)
    link = receiver(connection, address, options=offset(position))
    send(sender(connection, address), "d")
    (message,) = take(link)
    assert (message.body, message.annotations["x-stream-offset"]) == ("abcd"[first], first)


@pytest.mark.parametrize(
    ("kind", "conditions", "expected"),
    [
        ("properties", {symbol("subject"): "order.paid"}, "b"),
        ("properties", {symbol("subject"): "&p:order."}, "ab"),
        ("properties", {symbol("subject"): "&s:.paid", symbol("group-id"): "c"}, "c"),
        ("application-properties", {"size": ulong(10)}, "b"),
        ("application-properties", {"other": 10}, ""),
    ],
)
def test_stream_consumer_gets_only_matching_properties(connection, filled, kind, conditions, expected):
    address, name = filled("", STREAM), symbol(f"amqp:{kind}-filter")
    link = receiver(connection, address, options=Filter({name: Described(name, conditions)}))
    for body, subject in zip("abc", ["order.new", "order.paid", "invoice.paid"]):
        send(sender(connection, address), body, subject=subject, group_id=body, properties={"size": len(subject)})
    assert drain(connection, link, 10) == list(expected)


def test_deleted_queue_detaches_its_consumer(connection, channel, filled, token):
    link = receiver(connection, filled())
    channel.queue_delete(token)
    with pytest.raises(LinkDetached, match="amqp:resource-deleted"):
        link.receive()


@pytest.mark.parametrize("arguments", [{"x-max-length": 0}, {"x-message-ttl": 0}, STREAM], ids=str)
def test_only_a_deleted_queue_detaches_its_publisher(robustmq, connection, channel, filled, token, arguments):
    link = sender(connection, filled("a", arguments))
    assert send(link, "b", durable=False) == "accepted"
    channel.queue_delete(token)
    with pytest.raises(LinkDetached, match="amqp:resource-deleted"):
        send(link, "c")


def test_temporary_queue_ends_with_its_link(robustmq, connection):
    link, relay = receiver(connection, None, dynamic=True), sender(connection, None)
    address = link.remote_source.address
    assert send(relay, "a", address=address) == "accepted"
    assert bodies(link, 1) == ["a"]
    link.close()
    wait_until(lambda: send(relay, "b", address=address) != "accepted", "the queue is deleted")


def test_topic_address_accepts_wildcards(robustmq, connection, token):
    link = receiver(connection, f"topic://{token}.*")
    for key in ("a.b", "c"):
        assert send(sender(connection, f"topic://{token}.{key}"), key) == "accepted"
    assert bodies(link, 1) == ["c"]


def test_delayed_message_reaches_its_queue_after_a_crash(own_server):
    began = time.monotonic()
    with connect(own_server.address("amqp")) as connection:
        assert send(sender(connection, "a/b"), "a", annotations={symbol("x-opt-delivery-delay"): 2000}) == "accepted"
    own_server.kill_and_restart()
    with connect(own_server.address("amqp")) as connection:
        assert bodies(receiver(connection, "a/b"), 1) == ["a"]
    assert time.monotonic() - began > 1.9


def test_delayed_message_is_logged_when_its_queue_is_deleted(robustmq, connection, channel, filled, token):
    link = sender(connection, None)
    assert send(link, "a", address=filled(), annotations={symbol("x-opt-delivery-delay"): 2000}) == "accepted"
    channel.queue_delete(token)
    wait_until(lambda: "dropped a delayed message" in robustmq.log(), "the message is dropped")


def test_delayed_message_is_not_accepted_when_its_queue_is_missing(robustmq, connection, channel, filled, token):
    address, delay = filled(), {symbol("x-opt-delivery-delay"): 60_000}
    link = sender(connection, address)
    channel.queue_delete(token)
    assert send(sender(connection, None), "a", address=address, annotations=delay) == "released"
    with pytest.raises(LinkDetached, match="amqp:resource-deleted"):
        send(link, "a", annotations=delay)


def test_idle_connection_gets_empty_frames(server, filled):
    address = filled()
    with connect(server.address("amqp"), heartbeat=2) as connection:
        with pytest.raises(Timeout):
            receiver(connection, address).receive(3)
        assert send(sender(connection, address), "a") == "accepted"


def test_connection_is_refused_when_the_virtual_host_does_not_exist(server, token):
    with pytest.raises(ConnectionException), connect(server.address("amqp"), vhost=token) as connection:
        sender(connection, None)


def test_password_without_user_is_verified_as_a_token(configured):
    """Both versions of AMQP share this rule. Proton cannot send an empty user name."""
    settings = f'[jwt]\nsecret = "{"s" * 32}"\nissuer = "tests"\naudience = "broker"\nroles = ["all -> admin"]\n'
    address = configured(settings).address("amqp")
    claims = {"sub": "ada", "iss": "tests", "aud": "broker", "exp": int(time.time()) + 600, "roles": ["all"]}
    amqp.connect(address, "", jwt.encode(claims, "s" * 32)).close()
    with pytest.raises(pika.exceptions.ProbableAuthenticationError):
        amqp.connect(address, "", jwt.encode(claims, "x" * 32))


def test_tls_listener_serves_amqp10(configured, tmp_path):
    authority = CertificateAuthority(tmp_path)
    authority.sign("server", "localhost", "DNS:localhost")
    server = configured(
        f'[tls]\ncertificates = ["{tmp_path}/server.pem"]\nkeys = ["{tmp_path}/server.key"]\n', tls=True
    )
    domain = SSLDomain(SSLDomain.MODE_CLIENT)
    domain.set_trusted_ca_db(str(authority.ca))
    domain.set_peer_authentication(SSLDomain.VERIFY_PEER_NAME)
    with connect(server.tls_address("amqp"), ssl_domain=domain) as connection:
        assert send(sender(connection, "jobs"), "a") == "accepted"
        assert bodies(receiver(connection, "jobs"), 1) == ["a"]
