"""Sends the same random commands to RobustMQ and RabbitMQ, and compares each result and the lengths of all queues.

The sequences avoid the documented differences: while a transaction has messages, no queue is declared or deleted, and no
queue rejects publishes. A transaction rejects deliveries only in the order of their tags, and none of a queue with a
length limit. test_limits.py compares limits, TTLs and policies.
"""

import contextlib
import random
import time
import uuid
from collections import Counter

import pika
import pika.exceptions

from harness.amqp import connect

STEPS = 300
TYPES = ["direct", "fanout", "topic", "headers"]
ROUTING_KEYS = ["a", "b", "a.b", "a.b.c", ""]
BINDING_KEYS = [*ROUTING_KEYS, "#", "*", "a.#", "*.b", "#.c"]
CONDITIONS = [{}, {"x": 1}, {"x-match": "any", "x": 1, "y": "2"}, {"x-match": "all", "x": 1, "y": "2"}]


def pytest_generate_tests(metafunc):
    count = 0 if metafunc.config.getoption("--reference") else metafunc.config.getoption("--seeds")
    metafunc.parametrize("seed", range(count))


class Broker:
    """One connection with a channel for topology, one with confirms and one with transactions."""

    def __init__(self, address):
        self.connection, self.channels, self.returned = connect(address), {}, []

    def channel(self, role):
        if role not in self.channels or self.channels[role].is_closed:
            channel = self.channels[role] = self.connection.channel()
            if role == "confirm":
                channel.confirm_delivery()
            elif role == "tx":
                channel.tx_select()
                channel.add_on_return_callback(lambda _, __, ___, body: self.returned.append(body))
        return self.channels[role]

    def execute(self, role, method, arguments):
        """Returns the result of a command as a comparable value."""
        channel = self.channel(role)
        try:
            result = getattr(channel, method)(**arguments)
            # The reply shows that the broker has handled a command that has no reply of its own.
            channel.exchange_declare("amq.direct", passive=True)
        except pika.exceptions.ChannelClosedByBroker as error:
            # pika raises the same error once more when it next processes the events of the connection.
            with contextlib.suppress(pika.exceptions.ChannelClosedByBroker):
                self.connection.process_data_events(0)
            return "closed", error.reply_code
        except pika.exceptions.UnroutableError:
            return "returned", None
        except pika.exceptions.NackError:
            return "rejected", None
        if method == "tx_commit":
            self.connection.process_data_events(0)
            returned, self.returned = self.returned, []
            return "committed", returned
        if method == "basic_get" and result[0]:
            delivery, properties, body = result
            for death in (properties.headers or {}).get("x-death", []):
                del death["time"]
                # RabbitMQ moves a key to the end if BCC repeats it.
                death["routing-keys"].sort()
            return "delivered", vars(delivery) | vars(properties) | {"body": body}
        return "ok", getattr(getattr(result, "method", None), "message_count", None)

    def lengths(self, queues):
        channel = self.channel("topology")
        return {queue: channel.queue_declare(queue, passive=True).method.message_count for queue in queues}


class Sequence:
    """Generates commands, runs them on both brokers, and tracks what later commands can refer to."""

    def __init__(self, seed, ours, theirs):
        self.random, self.ours, self.theirs = random.Random(seed), ours, theirs
        prefix = uuid.uuid4().hex[:6]
        self.queue_names = [f"{prefix}.q{number}" for number in range(3)]
        self.exchange_names = [f"{prefix}.x{number}" for number in range(4)]
        # Each queue has its own dead-letter queue, because RabbitMQ does not order the messages of two queues.
        self.dead_queues = [f"{queue}.dead" for queue in self.queue_names]
        self.queues, self.exchanges, self.bindings = set(), set(), []
        self.unacknowledged, self.uncommitted_tags = {"confirm": [], "tx": []}, []
        self.has_uncommitted_messages, self.outcomes = False, Counter()
        # The length limit of each queue or None, and the deliveries of limited queues on the transactional channel.
        self.limits, self.limited_tags = {}, set()

    def pick(self, *choices):
        return self.random.choice(choices)

    def chance(self, probability):
        return self.random.random() < probability

    def run(self, role, method, **arguments):
        print(role, method, arguments)
        ours, theirs = (broker.execute(role, method, arguments) for broker in (self.ours, self.theirs))
        assert ours == theirs
        self.outcomes[ours[0]] += 1
        if ours[0] == "closed" and role == "confirm":
            self.unacknowledged[role].clear()
        return ours

    def compare_lengths(self):
        """Waits for equal lengths, because RabbitMQ requeues and dead-letters asynchronously."""
        end = time.monotonic() + 3
        while (ours := self.ours.lengths(self.queues)) != (theirs := self.theirs.lengths(self.queues)):
            assert time.monotonic() < end, (ours, theirs)

    def declare_queue(self, queue=None):
        queue = queue or self.pick(*self.queue_names)
        dead_letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"{queue}.dead"}
        arguments = self.pick({}, dead_letters) | self.pick({}, {}, {"x-max-length": 4}, {"x-max-priority": 3})
        if self.run("topology", "queue_declare", queue=queue, durable=True, arguments=arguments)[0] == "ok":
            self.queues.add(queue)
            self.limits[queue] = arguments.get("x-max-length")

    def declare_exchange(self, exchange=None):
        exchange = exchange or self.pick(*self.exchange_names)
        arguments = self.pick({}, {"alternate-exchange": self.pick(*self.exchange_names)})
        declaration = {"exchange": exchange, "exchange_type": self.pick(*TYPES), "arguments": arguments}
        if self.run("topology", "exchange_declare", **declaration)[0] == "ok":
            self.exchanges.add(exchange)

    def delete(self):
        if self.chance(0.5):
            queue = self.pick(*self.queue_names)
            if self.run("topology", "queue_delete", queue=queue, if_empty=self.chance(0.5))[0] == "ok":
                self.queues.discard(queue)
        else:
            exchange = self.pick(*self.exchange_names)
            if self.run("topology", "exchange_delete", exchange=exchange, if_unused=self.chance(0.5))[0] == "ok":
                self.exchanges.discard(exchange)

    def bind(self):
        source = self.pick(*self.exchange_names)
        if self.chance(0.75):
            kind, binding = "queue", {"exchange": source, "queue": self.pick(*self.queue_names)}
        else:
            kind, binding = "exchange", {"source": source, "destination": self.pick(*self.exchange_names)}
        binding |= {"routing_key": self.pick(*BINDING_KEYS), "arguments": self.pick(*CONDITIONS)}
        self.run("topology", f"{kind}_bind", **binding)
        self.bindings.append((kind, binding))

    def unbind(self):
        kind, binding = self.pick(*self.bindings)
        self.run("topology", f"{kind}_unbind", **binding)

    def publish(self):
        role = self.pick("confirm", "tx")
        exchange = self.pick("", *(sorted(self.exchanges) if role == "tx" else self.exchange_names))
        keys = ROUTING_KEYS if exchange else self.queue_names
        headers = {name: value for name, value in (("x", 1), ("y", "2")) if self.chance(0.5)}
        headers |= {name: self.random.sample(keys, 2) for name in ("CC", "BCC") if self.chance(0.1)}
        properties = pika.BasicProperties(
            headers=headers or None, delivery_mode=self.pick(1, 2), priority=self.pick(None, 1, 2, 9)
        )
        message = {"body": str(self.outcomes.total()), "properties": properties, "mandatory": self.chance(0.5)}
        self.run(role, "basic_publish", exchange=exchange, routing_key=self.pick(*keys), **message)
        self.has_uncommitted_messages |= role == "tx"

    def get(self):
        role, auto_ack, queue = self.pick("confirm", "tx"), self.chance(0.2), self.pick(*sorted(self.queues))
        outcome, delivery = self.run(role, "basic_get", queue=queue, auto_ack=auto_ack)
        if outcome == "delivered" and not auto_ack:
            self.unacknowledged[role].append(delivery["delivery_tag"])
            if role == "tx" and self.limits.get(queue):
                self.limited_tags.add(delivery["delivery_tag"])

    def settle(self):
        role = self.pick("confirm", "tx")
        if not (tags := self.unacknowledged[role]):
            return
        tag, multiple = self.pick(*tags), self.chance(0.3)
        settled = [other for other in tags if other == tag or (multiple and other < tag)]
        is_out_of_order = min(settled) < max(self.uncommitted_tags, default=0)
        if self.chance(0.4) or (role == "tx" and (is_out_of_order or self.limited_tags.intersection(settled))):
            self.run(role, "basic_ack", delivery_tag=tag, multiple=multiple)
        elif multiple:
            self.run(role, "basic_nack", delivery_tag=tag, multiple=True, requeue=self.chance(0.5))
        else:
            self.run(role, "basic_reject", delivery_tag=tag, requeue=self.chance(0.5))
        tags[:] = [other for other in tags if other not in settled]
        self.uncommitted_tags += settled if role == "tx" else []

    def end_transaction(self):
        method = self.pick("tx_commit", "tx_commit", "tx_rollback")
        self.run("tx", method)
        self.unacknowledged["tx"] += self.uncommitted_tags if method == "tx_rollback" else []
        self.has_uncommitted_messages, self.uncommitted_tags = False, []

    def purge(self):
        self.run("topology", "queue_purge", queue=self.pick(*self.queue_names))

    def play(self):
        for queue in self.dead_queues:
            self.run("topology", "queue_declare", queue=queue, durable=True)
            self.queues.add(queue)
        for queue in self.queue_names:
            self.declare_queue(queue)
        for exchange in self.exchange_names:
            self.declare_exchange(exchange)
        for _ in range(6):
            self.bind()
        traffic = {self.publish: 25, self.get: 25, self.settle: 20, self.end_transaction: 12, self.purge: 1}
        traffic |= {self.bind: 8, self.unbind: 4}
        topology = {self.declare_queue: 6, self.declare_exchange: 6, self.delete: 3}
        for _ in range(STEPS):
            weights = traffic if self.has_uncommitted_messages else traffic | topology
            self.random.choices(list(weights), list(weights.values()))[0]()
            self.compare_lengths()
        for queue in sorted(self.queues):
            while self.run("confirm", "basic_get", queue=queue, auto_ack=True)[0] == "delivered":
                pass
            self.run("topology", "queue_delete", queue=queue)


def test_random_commands_have_the_results_of_rabbitmq(address, rabbitmq, seed):
    ours, theirs = Broker(address), Broker(rabbitmq)
    with contextlib.closing(ours.connection), contextlib.closing(theirs.connection):
        sequence = Sequence(seed, ours, theirs)
        sequence.play()
    assert sequence.outcomes["delivered"] and sequence.outcomes["committed"], sequence.outcomes
