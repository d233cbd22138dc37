"""Every acknowledged message is delivered, is still stored, or was removed by a limit that a counter shows.

All protocols publish to one subject, with random sizes and delays, while users are deleted and the server restarts.
A stream, three queues and an offline MQTT session have random limits. CONSERVATION_SEEDS sets the number of runs.
"""

import collections
import contextlib
import os
import random
import re
import time

import nats.js.errors
import pika
import pika.exceptions
import pytest
from proton import symbol

from harness import amqp, amqp10, kafka, mqtt
from harness.api import Api
from harness.management import Management
from harness.nats import with_nats
from harness.rocketmq import PASSWORD, RemotingClient
from harness.waiting import wait_until

SUBJECT, STEPS, DELAY_SECONDS = "ledger", 60, 1
ALL = {"configure": ".*", "write": ".*", "read": ".*"}


def number_of(body):
    return int(body.rstrip(b"."))


def counted_removals(server):
    """Returns the number of records that streams have lost for each reason."""
    samples = re.findall(r'robust_storage_removed_records_total{reason="(\w+)"} (\d+)', server.http("/metrics")[1])
    return +collections.Counter({reason: int(count) for reason, count in samples})


class Workload:
    """Each method that publishes returns True if the server has acknowledged its messages."""

    def __init__(self, server, seed):
        self.server, self.random = server, random.Random(seed)
        self.acknowledged, self.next_number = set(), 0
        # The removals that the server had counted before its restarts.
        self.earlier_removals = collections.Counter()
        self.limits = {
            "max_msgs": self.pick(-1, 5, 40),
            "max_bytes": self.pick(-1, 60_000, 200_000),
            "max_msgs_per_subject": self.pick(-1, -1, 20),
            "discard": ("old", "new")[seed % 2],
        }

    def pick(self, *choices):
        return self.random.choice(choices)

    @contextlib.contextmanager
    def channel(self, user="admin"):
        with amqp.connect(self.server.address("amqp"), user, PASSWORD) as connection:
            yield connection.channel()

    def jetstream(self, call):
        results = []

        async def run(client):
            results.append(await call(client.jetstream(timeout=10)))

        with_nats(self.server.address("nats"), run)
        return results[0]

    def session(self):
        return mqtt.Client(self.server.address("mqtt"), client_id="offline", clean=False, expiry=3600)

    def set_up(self):
        assert Api(self.server).request("POST", "setup", {"user": "admin", "password": PASSWORD})[0] == 201
        self.jetstream(lambda js: js.add_stream(name=SUBJECT, subjects=[SUBJECT], **self.limits))
        limits = [{"x-max-length": self.pick(1, 20)}, {"x-max-length-bytes": self.pick(100, 50_000)}]
        dead_letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
        queues = {
            "unlimited": {},
            "dropping": self.pick(*limits),
            "dead-lettering": self.pick(*limits, {"x-message-ttl": self.pick(0, 300)}) | dead_letters,
        }
        with self.channel() as channel:
            channel.queue_declare("dead", durable=True)
            for queue, arguments in queues.items():
                channel.queue_declare(queue, durable=True, arguments=arguments)
                channel.queue_bind(queue, "amq.topic", SUBJECT)
            channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
            channel.exchange_bind("amq.topic", "later")
        with self.session() as client:
            client.subscribe(SUBJECT, 1)

    def through_mqtt(self, body, is_delayed=False):
        topic = f"$delayed/{DELAY_SECONDS}/{SUBJECT}" if is_delayed else SUBJECT
        with mqtt.Client(self.server.address("mqtt")) as client:
            return not client.publish(topic, body, 1).is_failure

    def through_kafka(self, *bodies):
        with kafka.RawClient(self.server.address("kafka")) as wire:
            batch = kafka.batch([(None, body, []) for body in bodies], timestamp=int(time.time() * 1000))
            return kafka.produce(wire, SUBJECT, batch).error_code == 0

    def through_jetstream(self, body):
        with contextlib.suppress(nats.js.errors.APIError):
            return bool(self.jetstream(lambda js: js.publish(SUBJECT, body)))

    def through_amqp(self, body, is_delayed=False, user="admin"):
        properties = pika.BasicProperties(delivery_mode=2, headers={"x-delay": DELAY_SECONDS * 1000})
        with self.channel(user) as channel, contextlib.suppress(pika.exceptions.NackError):
            channel.confirm_delivery()
            channel.basic_publish("later" if is_delayed else "amq.topic", SUBJECT, body, properties)
            return True

    def through_amqp10(self, body, is_delayed=False):
        due = {symbol("x-opt-delivery-time"): int((time.time() + DELAY_SECONDS) * 1000)}
        with amqp10.connect(self.server.address("amqp"), "admin", PASSWORD) as connection:
            link = amqp10.sender(connection, f"/exchanges/amq.topic/{SUBJECT}")
            return amqp10.send(link, body, annotations=due if is_delayed else None) == "accepted"

    def through_transaction(self, *bodies):
        with self.channel() as channel, contextlib.suppress(pika.exceptions.ChannelClosedByBroker):
            channel.tx_select()
            for body in bodies:
                channel.basic_publish("amq.topic", SUBJECT, body, pika.BasicProperties(delivery_mode=2))
            return bool(channel.tx_commit())

    def through_rocketmq(self, body, is_delayed=False):
        with RemotingClient(self.server.address("rocketmq_remoting")) as client:
            return client.send(SUBJECT, body, {"DELAY": 1} if is_delayed else {})["code"] == 0

    def through_deleted_user(self, body, is_delayed):
        api, user = Management.of(self.server, "admin", PASSWORD), f"user{self.next_number}"
        api.put("users", user, password=PASSWORD, tags="")
        api.put("permissions", "/", user, **ALL)
        is_acknowledged = self.through_amqp(body, is_delayed, user)
        api.delete("users", user)
        return is_acknowledged

    def publish(self, method, count=1, **options):
        numbers = range(self.next_number, self.next_number + count)
        self.next_number += count
        bodies = [str(number).encode().ljust(self.pick(10, 10, 1_000, 20_000), b".") for number in numbers]
        is_acknowledged = method(*bodies, **options)
        print(method.__name__, numbers, options, is_acknowledged)
        assert is_acknowledged or self.limits["discard"] == "new" or self.limits["max_bytes"] > 0
        self.acknowledged.update(numbers if is_acknowledged else ())

    def pick_method(self, further):
        return self.pick(self.through_mqtt, self.through_amqp, self.through_amqp10, self.through_rocketmq, further)

    def publish_one(self):
        self.publish(self.pick_method(self.through_jetstream))

    def publish_several(self):
        self.publish(self.pick(self.through_kafka, self.through_transaction), self.pick(1, 2, 5))

    def publish_delayed(self):
        self.publish(self.pick_method(self.through_deleted_user), is_delayed=True)

    def length(self, queue):
        with self.channel() as channel:
            return channel.queue_declare(queue, passive=True).method.message_count

    def counted_drops(self):
        pattern = r"^robust_broker_queue_(?:length_dropped|expired)_total (\d+)"
        return sum(map(int, re.findall(pattern, self.server.http("/metrics")[1], re.MULTILINE)))

    def restart(self):
        self.earlier_removals += counted_removals(self.server)
        self.pick(self.server.kill, self.server.stop)()
        self.server.start()

    def drain(self, queue):
        with self.channel() as channel:
            return [number_of(body) for body in iter(lambda: channel.basic_get(queue, auto_ack=True)[2], None)]

    def play(self, restarts):
        """Runs random steps, and waits until all delayed messages are published."""
        steps = self.random.choices([self.publish_one, self.publish_several, self.publish_delayed], [5, 3, 2], k=STEPS)
        steps += [self.restart] * restarts
        for step in self.random.sample(steps, len(steps)):
            step()
        if self.limits["discard"] == "new":
            # Delayed messages wait while their stream is full.
            self.jetstream(lambda js: js.update_stream(name=SUBJECT, subjects=[SUBJECT], discard="new"))
        count = len(self.acknowledged)
        wait_until(lambda: self.length("unlimited") >= count, f"{count} messages have arrived", 60, 0.1)


async def read_stream(js):
    """Returns the number of removed records, and the stored ones."""
    state = (await js.stream_info(SUBJECT)).state
    sequences = range(state.first_seq, state.last_seq + 1)
    return state.first_seq - 1, [number_of((await js.get_msg(SUBJECT, at)).data) for at in sequences]


@pytest.mark.parametrize("seed", range(int(os.environ.get("CONSERVATION_SEEDS", 3))))
def test_acknowledged_messages_are_conserved(configured, seed):
    workload, restarts = Workload(configured(""), seed), (3, 2, 0)[seed % 3]
    workload.set_up()
    workload.play(restarts)

    published = workload.drain("unlimited")
    assert published and sorted(published) == sorted(workload.acknowledged)
    with workload.session() as client:
        assert [number_of(got.payload) for got in client.take(len(published))] == published

    removed, stored = workload.jetstream(read_stream)
    assert stored == published[removed:]
    limits, counted = workload.limits, workload.earlier_removals + counted_removals(workload.server)
    rules = {"max_per_subject": "max_msgs_per_subject"}
    rules |= {"max_records": "max_msgs", "max_bytes": "max_bytes"} if limits["discard"] == "old" else {}
    assert all(limits[rules[reason]] > 0 for reason in counted) and bool(counted) == bool(removed)
    # A delayed message can remove records between the last sample and a restart.
    assert counted.total() <= removed if restarts else counted.total() == removed

    kept, newest = workload.drain("dead-lettering"), workload.drain("dropping")
    wait_until(lambda: len(kept) + workload.length("dead") >= len(published), "all dead letters have arrived")
    assert sorted(kept + workload.drain("dead")) == sorted(published)
    assert newest == published[len(published) - len(newest) :]
    # A restart resets the counters.
    assert restarts or workload.counted_drops() == 2 * len(published) - len(kept) - len(newest)


def test_each_retention_rule_counts_its_removals(own_server):
    cases = {
        "max_records": ({"max_msgs": 1}, None),
        "max_bytes": ({"max_bytes": 2_500}, None),
        "max_per_subject": ({"max_msgs_per_subject": 3}, None),
        "max_age": ({"max_age": 0.2, "duplicate_window": 0.1}, None),
        "ttl": ({"allow_msg_ttl": True}, {"Nats-TTL": "1s"}),
        "rollup": ({"allow_rollup_hdrs": True}, {"Nats-Rollup": "all"}),
        "no_interest": ({"retention": "interest"}, None),
    }

    async def publish(client):
        js = client.jetstream()
        for name, (config, headers) in cases.items():
            await js.add_stream(name=name, **config)
            for _ in range(5):
                await js.publish(name, b"x" * 1_000, headers=headers)

    with_nats(own_server.address("nats"), publish)
    expected = dict(zip(cases, [4, 3, 2, 5, 5, 4, 5], strict=True))
    wait_until(lambda: counted_removals(own_server) == expected, f"the counts are {expected}")
