"""The failures of AMQP 1.0 transactions, and the other parts of JMS that must not lose or repeat a message."""

import pytest
from proton import Message, symbol
from proton.handlers import TransactionHandler

from harness import amqp
from harness.amqp10 import connect, receiver, send, sender, take
from harness.waiting import wait_until

PROTOCOL = "amqp"


@pytest.fixture
def connection(robustmq, server):
    with connect(server.address("amqp")) as connection:
        yield connection


@pytest.fixture
def channel(server):
    with amqp.connect(server.address("amqp")) as connection:
        yield connection.channel()


class Transaction(TransactionHandler):
    def __init__(self, connection):
        self.connection, self.is_committed = connection, None
        self.open = connection.container.declare_transaction(connection.conn, handler=self)
        connection.wait(lambda: self.open.id)

    def send(self, link, body):
        delivery = self.open.send(link.link, Message(body=body, durable=True))
        self.connection.wait(lambda: delivery.settled)

    def commit(self):
        self.open.commit()
        self.connection.wait(lambda: self.is_committed is not None)
        return self.is_committed

    def on_transaction_committed(self, event):
        self.is_committed = True

    def on_transaction_commit_failed(self, event):
        self.is_committed = False


def ready(channel, queue):
    return channel.queue_declare(queue, passive=True).method.message_count


@pytest.mark.parametrize("state", ["available", "full", "deleted"])
def test_commit_has_an_effect_only_when_every_queue_takes_its_message(connection, channel, token, state):
    channel.queue_declare(token, durable=True, arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    limited, other = sender(connection, token), sender(connection, f"{token}-other")
    transaction = Transaction(connection)
    transaction.send(other, "a")
    transaction.send(limited, "b")
    if state == "full":
        assert send(limited, "c") == "accepted"
    elif state == "deleted":
        channel.queue_delete(token)
    expected = (True, 1) if state == "available" else (False, 0)
    assert (transaction.commit(), ready(channel, f"{token}-other")) == expected


def test_ttl_includes_the_delivery_delay_when_no_consumer_waits(connection, channel, token):
    link, delay = sender(connection, token), {symbol("x-opt-delivery-delay"): 1000}
    assert send(link, "expired", ttl=0.9, annotations=delay) == "accepted"
    assert send(link, "valid", ttl=600, annotations=delay) == "accepted"
    wait_until(lambda: ready(channel, token), "the end of the delay")
    assert take(receiver(connection, token, credit=2))[0].body == "valid"


def test_drain_ends_when_all_messages_have_expired(connection, channel, token):
    link = sender(connection, token)
    send(link, "head")
    for _ in range(20):
        send(link, "expired", ttl=0.001)
    send(sender(connection, f"{token}-clock"), "later", annotations={symbol("x-opt-delivery-delay"): 50})
    wait_until(lambda: ready(channel, f"{token}-clock") == 1, "a delay that is longer than the TTL")
    link = receiver(connection, token)
    link.link.drain(5)
    connection.wait(lambda: link.link.credit == 0)
    assert [message.body for message, _ in link.fetcher.incoming] == ["head"]
