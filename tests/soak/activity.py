"""The base class of the clients that the soak test adds to those of tests/cluster, and their connections."""

import asyncio
import collections
import contextlib
import itertools
import logging
import random
import socket
import struct
import time

import nats
import pika

from harness import kafka
from workload import Client

# In seconds. No request fails in a soak test, so this only has to be long enough for a busy machine.
TIMEOUT = 20

log = logging.getLogger("soak")


class Activity(Client):
    """Repeats a step at a fixed rate, on one node after another. Every error is a violation in the history."""

    # The number of steps per second.
    rate = 1

    def __init__(self, workload, name):
        super().__init__(workload, name)
        self.history.progress[name] = 0
        self.numbers = itertools.count()
        # The number of clients and resources with new names so far.
        self.created = 0
        # The end and the duration of the recent operations, in seconds.
        self.latencies = collections.deque(maxlen=2_000)
        self.prepare(self.cluster.nodes[0])

    def prepare(self, node):
        """Creates the resources that last for the whole run."""

    def run(self):
        while not self.stopping.is_set():
            try:
                self.use(random.choice(self.cluster.nodes))
            except Exception as error:
                if not self.stopping.is_set():
                    log.exception("%s has failed", self.name)
                    print(f"{self.name} has failed, so the test will fail: {error!r}")
                    self.history.add("fatal", client=self.name, reason=repr(error))
                    self.stopping.wait(5)

    def steps(self):
        """Yields increasing numbers at the client's rate for about half a minute, and counts the completed steps."""
        due = time.monotonic()
        end = due + random.uniform(20, 40)
        while due < end and not self.stopping.wait(due - time.monotonic()):
            yield next(self.numbers)
            self.count_step()
            # The rate does not rise after a delay.
            due = max(due + random.uniform(0.5, 1.5) / self.rate, time.monotonic())

    def count_step(self):
        self.history.progress[self.name] += 1

    def new_name(self):
        """Returns a name that no client or resource has had."""
        self.created += 1
        return f"{self.name}-{self.created}"

    @contextlib.contextmanager
    def timed(self):
        began = time.monotonic()
        yield
        self.latencies.append((time.monotonic(), time.monotonic() - began))

    def kafka_settings(self):
        return {"bootstrap.servers": kafka.bootstrap(*self.cluster.nodes), "log_level": 0}


def nats_url(node):
    return "nats://{}:{}".format(*node.address("nats"))


@contextlib.contextmanager
def jetstream(node):
    """Returns a function that runs a coroutine, and the JetStream context of a new nats-py connection."""
    with asyncio.Runner() as runner:
        connection = runner.run(nats.connect(nats_url(node), allow_reconnect=False, connect_timeout=TIMEOUT))
        try:
            yield runner.get_loop().run_until_complete, connection.jetstream(timeout=TIMEOUT)
        finally:
            runner.run(connection.close())


@contextlib.contextmanager
def amqp_channel(node):
    """Returns a channel with publisher confirms. Unlike `operations.amqp_channel`, it has the usual timeouts."""
    with pika.BlockingConnection(pika.ConnectionParameters(*node.address("amqp"))) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        yield channel


def reset(connection):
    """Closes a socket with a TCP reset."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()
