"""Compares length limits, TTLs and policies with RabbitMQ, also across restarts.

Each seed has a queue with a dead-letter queue. All seeds share the restarts, which take RabbitMQ many seconds. A TTL is
either so short that each step waits for its end, or longer than the test.
"""

import contextlib
import random
import time

import pika
from test_differential import Broker

from harness.management import Management, RabbitMQ
from harness.server import Server
from harness.waiting import let_time_pass

ROUNDS, STEPS = 3, 15
SHORT_MS, LONG_MS = 1, 3_600_000
LIMITS = {
    "max-length": [0, 1, 3, 8],
    "max-length-bytes": [50, 500, 30_000],
    "message-ttl": [SHORT_MS, LONG_MS, LONG_MS],
}


class QueueSequence:
    """The random commands of one seed. `brokers` and `apis` have RobustMQ first."""

    def __init__(self, seed, brokers, apis):
        self.random, self.brokers, self.apis = random.Random(seed), brokers, apis
        self.queue, self.dead, self.history = f"queue{seed}", f"dead{seed}", []
        self.difference = None
        self.overflow = self.random.choice(["drop-head", "drop-head", "reject-publish", "reject-publish-dlx"])

    def limits(self, probability):
        chosen = [name for name in LIMITS if self.random.random() < probability]
        return {name: self.random.choice(LIMITS[name]) for name in chosen}

    def run(self, method, summary="", **arguments):
        ours, theirs = (broker.execute("confirm", method, arguments) for broker in self.brokers)
        self.history.append(f"{method} {summary or arguments}: {theirs[0]}")
        if ours[0] == theirs[0] == "delivered":
            # The headers can differ, because a message can exceed a limit at the moment when it expires.
            # After a restart, the count in get-ok can include expired messages that are still being read.
            ours, theirs = ((kind, got["body"].strip()) for kind, got in (ours, theirs))
        self.compare(ours, theirs)
        return ours[0]

    def compare(self, ours, theirs):
        """Records the first difference, so that the other seeds can continue."""
        if ours != theirs and not self.difference:
            self.difference = "\n".join([*self.history, f"RobustMQ: {ours}", f"RabbitMQ: {theirs}"])

    def declare(self):
        limits = self.limits(0.3 if self.overflow == "drop-head" else 0.6) | {"overflow": self.overflow}
        arguments = {f"x-{name}": value for name, value in limits.items()}
        arguments |= {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": self.dead}
        self.run("queue_declare", queue=self.dead, durable=True)
        self.run("queue_declare", queue=self.queue, durable=True, arguments=arguments)

    def publish(self):
        size = self.random.choice([10, 10, 200, 20_000])
        expiration = self.random.choice([None, None, None, str(SHORT_MS), str(LONG_MS)])
        properties = pika.BasicProperties(delivery_mode=2, expiration=expiration)
        message = {"body": str(len(self.history)).ljust(size), "properties": properties}
        self.run("basic_publish", (size, expiration), exchange="", routing_key=self.queue, **message)

    def get(self, queue=None):
        return self.run("basic_get", queue=queue or self.queue, auto_ack=True)

    def set_policy(self):
        definition = self.limits(0.4) | {"expires": LONG_MS}
        if self.overflow != "drop-head":
            # RabbitMQ can drop messages when such a queue is above a new limit. RobustMQ keeps them.
            definition = {name: value for name, value in definition.items() if not name.startswith("max-length")}
        self.history.append(f"policy {definition}")
        for api in self.apis:
            api.put("policies", "/", self.queue, pattern=f"^{self.queue}$", definition=definition)

    def step(self):
        self.random.choices([self.publish, self.get, self.set_policy], [7, 2, 1])[0]()

    def compare_lengths(self):
        """Waits for equal lengths, because both brokers dead-letter asynchronously."""
        end = time.monotonic() + 2
        while not self.difference:
            ours, theirs = (broker.lengths([self.queue, self.dead]) for broker in self.brokers)
            if ours == theirs or time.monotonic() > end:
                return self.compare(ours, theirs)
            time.sleep(0.02)


def test_limits_keep_the_messages_that_rabbitmq_keeps(request, tmp_path_factory):
    with (
        RabbitMQ(tmp_path_factory.mktemp("rabbitmq")) as rabbitmq,
        contextlib.closing(Server(tmp_path_factory.mktemp("server"))) as server,
    ):
        addresses, apis = [server.address("amqp"), rabbitmq.amqp], [Management.of(server), rabbitmq.api]
        brokers = [Broker(address) for address in addresses]
        sequences = [QueueSequence(seed, brokers, apis) for seed in range(request.config.getoption("--seeds"))]
        for sequence in sequences:
            sequence.declare()
        for number in range(1, ROUNDS * STEPS):
            if number % STEPS == 0:
                server.stop()
                server.start()
                rabbitmq.restart()
                brokers[:] = map(Broker, addresses)
                for sequence in sequences:
                    sequence.history.append("restart")
            for sequence in sequences:
                sequence.step()
            let_time_pass(0.1, "the short TTLs end")
            for sequence in sequences:
                sequence.compare_lengths()
        for sequence in sequences:
            for queue in (sequence.queue, sequence.dead):
                while sequence.get(queue) == "delivered":
                    sequence.compare_lengths()
    differences = [sequence.difference for sequence in sequences if sequence.difference]
    assert not differences, "\n\n".join(differences)
