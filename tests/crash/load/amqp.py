"""AMQP clients for the crash test (pika): publishers with confirms and consumers with manual acknowledgements."""

import logging
import time

import pika
from pika.exceptions import AMQPError

from history import ident

from .base import RETRY_SECONDS, Load, Pacer

# pika logs every refused connection as an error, and this test causes many.
logging.getLogger("pika").setLevel(logging.CRITICAL)

IN_FLIGHT = 200
PERSISTENT = pika.BasicProperties(delivery_mode=2)
UNROUTABLE_KEY = "no.queue.has.this.name"


def parameters(address):
    return pika.ConnectionParameters(
        *address,
        credentials=pika.PlainCredentials("guest", "guest"),
        heartbeat=60,
        socket_timeout=5,
        stack_timeout=5,
        blocked_connection_timeout=30,
    )


def declare(address, queues):
    """Declares durable queues. `queues` maps each name to its binding keys on amq.topic."""
    connection = pika.BlockingConnection(parameters(address))
    channel = connection.channel()
    for name, keys in queues.items():
        channel.queue_declare(name, durable=True)
        for key in keys:
            channel.queue_bind(name, "amq.topic", key)
    connection.close()


class AmqpLoad(Load):
    """A connection with one channel, driven by the I/O loop of pika."""

    def run_connection(self):
        self.pika = pika.SelectConnection(
            parameters(self.address),
            on_open_callback=lambda connection: connection.channel(on_open_callback=self.opened),
            on_open_error_callback=lambda connection, _error: connection.ioloop.stop(),
            on_close_callback=lambda connection, _error: connection.ioloop.stop(),
        )
        self.close_reason = None
        try:
            self.pika.ioloop.start()
        except AMQPError:
            pass  # The connection was lost during a write.
        except ValueError as error:
            # The server died between connect() and pika's first use of the socket.
            if "Expected connected socket" not in str(error):
                raise
        finally:
            self.connected = False
            self.pika.ioloop.close()
            self.on_disconnect()
        if self.close_reason is not None:
            raise ConnectionError(f"{self.name}: the channel was closed: {self.close_reason}")
        time.sleep(RETRY_SECONDS)

    def opened(self, channel):
        self.channel = channel
        self.connection += 1
        channel.add_on_close_callback(self.closed)
        self.on_channel_ready()
        self.connected = True
        self.tick()

    def closed(self, _channel, reason):
        if isinstance(reason, pika.exceptions.ChannelClosedByBroker):
            self.close_reason = reason
            self.pika.ioloop.stop()

    def tick(self):
        if self.stopping.is_set():
            if self.pika.is_open:
                self.pika.close()
            return
        if self.pika.is_open and self.channel.is_open:
            self.step()
            self.pika.ioloop.call_later(0.004, self.tick)

    def on_channel_ready(self):
        """Called when the channel is open."""

    def on_disconnect(self):
        """Called when the connection is lost."""

    def step(self):
        """Called periodically while the channel is open."""


class Publisher(AmqpLoad):
    """Publishes persistent, mandatory messages, a few of which are unroutable."""

    def __init__(self, name, history, rng, address, exchange, key, log, rate):
        super().__init__(name, history, rng, address)
        self.exchange, self.key, self.log = exchange, key, log
        self.pacer = Pacer(rng, rate)
        self.unroutable = f"{name}-nowhere"
        self.unconfirmed, self.tag = {}, 0
        history.add("producer", p=name, repeats=False)
        history.add("producer", p=self.unroutable, repeats=False)

    def on_channel_ready(self):
        self.unconfirmed, self.tag = {}, 0
        self.channel.add_on_return_callback(self.returned)
        self.channel.confirm_delivery(self.confirmed)

    def step(self):
        if not self.producing.is_set():
            return
        for _ in range(self.pacer.due()):
            if len(self.unconfirmed) >= IN_FLIGHT:
                return
            if self.rng.random() < 0.02:
                self.publish(self.unroutable, None, "", UNROUTABLE_KEY)
            else:
                self.publish(self.name, self.log, self.exchange, self.key)

    def publish(self, producer, log, exchange, key):
        number, data = self.history.invoke(producer, log, self.pacer.size())
        self.tag += 1
        self.unconfirmed[self.tag] = (producer, number)
        self.channel.basic_publish(exchange, key, data, PERSISTENT, mandatory=True)

    def returned(self, _channel, method, _properties, body):
        producer, _, number = ident(body).partition("/")
        if producer != self.unroutable:
            self.history.add("fatal", c=self.name, why=f"{ident(body)} was returned: {method.reply_text}")
        for tag, sent in self.unconfirmed.items():
            if sent == (producer, int(number)):
                del self.unconfirmed[tag]
                break
        self.history.add("rejected", p=producer, n=int(number), why=method.reply_text)

    def confirmed(self, frame):
        method = frame.method
        tags = [method.delivery_tag]
        if method.multiple:
            tags = [tag for tag in self.unconfirmed if tag <= method.delivery_tag]
        for tag in tags:
            sent = self.unconfirmed.pop(tag, None)
            if sent is None:
                continue  # It was returned.
            if isinstance(method, pika.spec.Basic.Ack):
                self.history.acknowledged(*sent)
            else:
                self.history.add("rejected", p=sent[0], n=sent[1], why="basic.nack")

    def on_disconnect(self):
        for producer, number in self.unconfirmed.values():
            self.history.unknown(producer, number, "connection lost")
        self.unconfirmed.clear()

    def pending_count(self):
        return len(self.unconfirmed)


class Consumer(AmqpLoad):
    """Consumes from one queue with single, multiple and late acknowledgements, and occasional requeues.

    A periodic passive queue.declare acts as a barrier: its reply shows that earlier acknowledgements were processed.
    """

    def __init__(self, name, history, rng, address, queue, prefetch=60):
        super().__init__(name, history, rng, address)
        self.queue, self.prefetch = queue, prefetch
        self.unacked, self.barrier_pending, self.ready = [], False, None
        self.next_barrier = 0.0

    def on_channel_ready(self):
        self.unacked, self.barrier_pending, self.ready = [], False, None
        self.channel.basic_qos(prefetch_count=self.prefetch)
        self.channel.basic_consume(self.queue, self.on_message)

    def on_message(self, _channel, method, _properties, body):
        tag = method.delivery_tag
        self.history.delivered(self.queue, self.name, self.connection, body, tag, method.redelivered)
        self.unacked.append(tag)

    def step(self):
        # When the publishers are paused, settle at once so that the queues drain.
        settle = not self.producing.is_set() or len(self.unacked) > self.prefetch // 2 or self.rng.random() < 0.1
        if self.unacked and settle:
            self.settle()
        if time.monotonic() >= self.next_barrier and not self.barrier_pending:
            self.send_barrier()

    def settle(self):
        choice = self.rng.random()
        if choice < 0.05 and self.producing.is_set():
            tag = self.unacked.pop(self.rng.randrange(len(self.unacked)))
            self.history.add("released", c=self.name, conn=self.connection, tag=tag)
            self.channel.basic_nack(tag, requeue=True)
        elif choice < 0.5:
            self.settled(self.unacked)
            self.channel.basic_ack(self.unacked[-1], multiple=True)
            self.unacked = []
        else:
            tags, self.unacked = self.unacked, []
            self.settled(tags)
            for tag in tags:
                self.channel.basic_ack(tag)

    def settled(self, tags):
        self.history.add("settled", c=self.name, conn=self.connection, tags=list(tags))

    def send_barrier(self):
        self.barrier_pending = True
        self.next_barrier = time.monotonic() + self.rng.uniform(0.02, 0.1)
        self.history.add("barrier", c=self.name, conn=self.connection)
        self.channel.queue_declare(self.queue, passive=True, callback=self.on_barrier_ok)

    def on_barrier_ok(self, frame):
        self.barrier_pending = False
        self.ready = frame.method.message_count
        self.history.add("barrier_ok", c=self.name, conn=self.connection)

    def pending_count(self):
        return len(self.unacked) + (self.ready or 0)
