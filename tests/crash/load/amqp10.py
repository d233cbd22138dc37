"""AMQP 1.0 clients for the crash test (Qpid Proton): a sender, and a receiver that grants and drains credit."""

import contextlib
import itertools
import time

from proton import ConnectionException, Delivery, Message, Timeout

from harness import amqp10

from .base import RETRY_SECONDS, Load, Pacer


class ProtonLoad(Load):
    def run_connection(self):
        with contextlib.suppress(ConnectionException), amqp10.connect(self.address) as connection:
            self.connection += 1
            link = self.attach(connection)
            self.connected = True
            while not self.stopping.is_set():
                self.step(connection, link)
                with contextlib.suppress(Timeout):
                    connection.wait(lambda: False, 0.01)
        self.on_disconnect()
        self.connected = False
        time.sleep(RETRY_SECONDS)

    def on_disconnect(self):
        """Called when the connection is lost."""


class Publisher(ProtonLoad):
    """Sends bursts of durable messages to a queue."""

    def __init__(self, name, history, rng, address, queue, rate):
        super().__init__(name, history, rng, address)
        self.queue, self.pacer, self.unsettled = queue, Pacer(rng, rate), {}
        history.add("producer", p=name, repeats=False)

    def attach(self, connection):
        return amqp10.sender(connection, f"/queues/{self.queue}").link

    def step(self, connection, link):
        for _ in range(self.pacer.due() if self.producing.is_set() else 0):
            number, data = self.history.invoke(self.name, None, self.pacer.size())
            self.unsettled[number] = link.send(Message(body=data, inferred=True, durable=True))
        for number, delivery in list(self.unsettled.items()):
            connection.wait(lambda delivery=delivery: delivery.settled)
            assert delivery.remote_state == Delivery.ACCEPTED, delivery.remote.condition
            self.history.acknowledged(self.name, number)
            self.unsettled.pop(number).settle()

    def on_disconnect(self):
        for number in self.unsettled:
            self.history.unknown(self.name, number, "connection lost")
        self.unsettled.clear()

    def pending_count(self):
        return len(self.unsettled)


class Consumer(ProtonLoad):
    """Drains a random amount of credit, and accepts the messages.

    The end of the next drain acts as a barrier: it shows that the earlier outcomes were processed.
    """

    def __init__(self, name, history, rng, address, queue):
        super().__init__(name, history, rng, address)
        self.queue, self.tags = queue, itertools.count(1)

    def attach(self, connection):
        return amqp10.receiver(connection, f"/queues/{self.queue}")

    def step(self, connection, link):
        own, credit = {"c": self.name, "conn": self.connection}, self.rng.randint(1, 60)
        self.history.add("barrier", **own)
        link.drain(credit)
        connection.wait(lambda: link.credit == 0)
        self.history.add("barrier_ok", **own)
        assert link.fetcher.has_message <= credit
        while link.fetcher.has_message:
            message, tag = link.fetcher.pop(), next(self.tags)
            is_redelivered = not message.first_acquirer
            self.history.delivered(self.queue, self.name, self.connection, message.body, tag, is_redelivered)
            self.history.add("settled", **own, tags=[tag])
            link.accept()
