"""Runs the same random operations on streams of nats-server and RobustMQ, and compares the surviving messages.

Each seed has one stream, and a group of seeds shares the two servers and their restarts. NATS_SEEDS and
NATS_FIRST_SEED select the seeds.

The operations avoid the differences that docs/reference/protocols/jetstream.md lists.
In particular, the servers count different
overheads per message, so each gets the payload with which a message has the same size on both.
"""

import json
import os
import random
import socket
import time
from collections import namedtuple
from contextlib import closing

import pytest

from harness.links import NatsServer
from harness.nats import RawClient
from harness.waiting import TIMEOUT

pytestmark = pytest.mark.differential

FIRST_SEED = int(os.environ.get("NATS_FIRST_SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("NATS_SEEDS", "50")))
GROUP_SEEDS, ROUND_STEPS = 50, 15
# A consumer is named after the first token of its subjects. No consumer wants the last subject.
CONSUMERS, SUBJECTS = "ab", ["a.1", "a.2", "a.3", "b.1", "b.2", "c.1"]
SECOND = 10**9
# RobustMQ stores a header as it was sent, and in a parsed form of this size.
PARSED_BYTES = {"Nats-Rollup": 16, "Nats-TTL": 35}

# `size` is the number of bytes that the message counts toward `max_bytes`. `header` is a name and a value, or None.
Message = namedtuple("Message", "subject label size header")


def describe(expected, actual):
    """Describes two states of a stream, without the sequences that both have."""

    def own(state, other):
        return state | {"sequences": sorted(set(state["sequences"]) - set(other["sequences"]))}

    return f"nats-server {own(expected, actual)}, RobustMQ {own(actual, expected)}"


class Client:
    """Sends JetStream requests to one server."""

    def __init__(self, server):
        self.server, self.requests = server, 0
        # The acknowledgement subjects of the delivered messages, by stream and sequence.
        self.ack_subjects = {}
        self.connect()

    def connect(self):
        self.raw = RawClient(self.server.address("nats")).send("SUB _INBOX.* 1\r\n")
        self.raw.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def close(self):
        self.raw.close()

    def send(self, requests):
        """Sends (subject, headers, payload) triples in one burst, and returns their inboxes."""
        inboxes, data = [], ""
        for subject, headers, payload in requests:
            self.requests += 1
            inboxes.append(inbox := f"_INBOX.{self.requests}")
            command = f"HPUB {subject} {inbox} {len(headers)}" if headers else f"PUB {subject} {inbox}"
            data += f"{command} {len(headers + payload)}\r\n{headers}{payload}\r\n"
        self.raw.send(data)
        return inboxes

    def receive(self):
        while (line := self.raw.next_line()) == b"PING":
            self.raw.send("PONG\r\n")
        self.raw.buffer = line + b"\r\n" + self.raw.buffer
        return self.raw.message()

    def request(self, requests):
        inboxes = self.send(requests)
        replies = {subject.decode(): payload for subject, *_, payload in (self.receive() for _ in inboxes)}
        return [json.loads(replies[inbox] or "{}") for inbox in inboxes]

    def api(self, subject, body=None):
        (reply,) = self.request([(f"$JS.API.{subject}", "", "" if body is None else json.dumps(body))])
        assert "error" not in reply, (type(self.server).__name__, reply)
        return reply

    def encode(self, message):
        headers = "NATS/1.0\r\n{}: {}\r\n\r\n".format(*message.header) if message.header else ""
        length = message.size - len(message.subject)
        if self.server.is_robustmq:
            length -= 12 + (16 + len(headers) + PARSED_BYTES[message.header[0]] if headers else 0)
        else:
            length -= 30 + (4 + len(headers) if headers else 0)
        return message.subject, headers, message.label.ljust(length, ".")

    def publish(self, messages):
        """Returns the sequence of each message, or the negative code of its error."""
        replies = self.request(map(self.encode, messages))
        return [-reply["error"]["err_code"] if "error" in reply else reply["seq"] for reply in replies]

    def state(self, stream):
        info = self.api(f"STREAM.INFO.{stream}", {"deleted_details": True})
        state = info["state"]
        span = range(state["first_seq"], state["last_seq"] + 1) if state["messages"] else ()
        return {
            "sequences": sorted(set(span) - set(state.get("deleted") or ())),
            "messages": state["messages"],
            "last": state["last_seq"],
            "bytes": state["bytes"] if info["config"]["max_bytes"] > 0 else None,
        }

    def read(self, stream, sequences):
        """Returns the subject and the encoded label of stored messages."""
        replies = self.request((f"$JS.API.STREAM.MSG.GET.{stream}", "", json.dumps({"seq": n})) for n in sequences)
        return [(reply["message"]["subject"], reply["message"]["data"][:8]) for reply in replies]

    def acknowledge(self, stream, consumer, sequences):
        """Fetches all messages of a consumer, and acknowledges some that it has received now or earlier."""
        self.send([(f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}", "", '{"batch": 5000, "no_wait": true}')])
        while ack_subject := self.receive()[2]:
            self.ack_subjects[stream, int(ack_subject.split(b".")[-4])] = ack_subject.decode()
        self.request((self.ack_subjects[stream, sequence], "", "+ACK") for sequence in sequences)


class Scenario:
    """The stream of one seed on both servers."""

    def __init__(self, seed, clients):
        self.name, self.random, self.clients = f"S{seed:07}", random.Random(seed), clients
        self.history, self.consumers, self.published = [], set(), 0
        # The subject of each accepted message, the stored sequences, and those that must expire.
        self.subjects, self.stored, self.expiring = {}, [], set()
        # These streams have more than a thousand messages of one subject.
        self.is_large = seed % 5 == 4
        choice = self.random.choice
        self.config = {
            "name": self.name,
            "subjects": [f"{self.name}.>"],
            "retention": choice(["limits", "workqueue", "interest"]),
            "discard": choice(["old", "new"]),
            "max_msgs_per_subject": self.any_value("max_msgs_per_subject"),
            "max_msg_size": choice([-1, -1, 4000]),
            "allow_msg_ttl": choice([False, True]),
            "allow_rollup_hdrs": True,
            "duplicate_window": SECOND // 2,
            "max_msgs": self.any_value("max_msgs"),
            "max_bytes": self.any_value("max_bytes"),
        }
        can_reject = self.config["discard"] == "new" and self.config["max_msgs_per_subject"] > 0
        self.config["discard_new_per_subject"] = can_reject and choice([False, False, True])

    def any_value(self, setting):
        between = self.random.randint
        values = {
            "max_msgs": [-1, -1, between(1, 10), between(10, 100)],
            "max_bytes": [-1, between(6_000, 10_000), between(6_000, 60_000)],
            "max_msgs_per_subject": [-1, -1, -1, 1, 2, 8],
            "discard": ["old", "new"],
        }
        if self.is_large:
            values["max_msgs"] = [-1, between(1_100, 1_300)]
            values["max_bytes"] = [-1, between(220_000, 400_000)]
            values["max_msgs_per_subject"] = [-1, between(65, 600), between(1_025, 1_100), between(1_025, 1_100)]
        return self.random.choice(values[setting])

    def both(self, method, *arguments):
        """Calls a method of both clients, and returns the common result."""
        self.history.append((method.__name__, *arguments))
        expected, actual = (method(client, *arguments) for client in self.clients)
        assert actual == expected
        return expected

    def api(self, subject, body=None):
        self.history.append((subject, body))
        for client in self.clients:
            client.api(subject, body)

    def compare(self, seconds=0):
        """Compares the stored messages. RobustMQ has `seconds` to remove messages in the background.

        nats-server can always do that after its reply.
        """
        started, actual = time.monotonic(), None
        while True:
            expected = self.clients[0].state(self.name)
            if actual is None or time.monotonic() < started + seconds:
                actual = self.clients[1].state(self.name)
            if actual == expected and self.expiring.isdisjoint(expected["sequences"]):
                break
            assert time.monotonic() < started + TIMEOUT, describe(expected, actual)
            time.sleep(0.01)
        self.stored = expected["sequences"]

    def compare_after_consumption(self):
        """Only an interest stream without limits can keep unneeded messages for a moment."""
        is_limited = any(self.config[limit] > 0 for limit in ("max_msgs", "max_bytes", "max_msgs_per_subject"))
        self.compare(TIMEOUT if self.config["retention"] == "interest" and not is_limited else 0)

    def create(self):
        self.api(f"STREAM.CREATE.{self.name}", self.config)
        for consumer in CONSUMERS:
            self.toggle_consumer(consumer)

    def toggle_consumer(self, name=None):
        name = name or self.random.choice(CONSUMERS)
        self.consumers ^= {name}
        if name in self.consumers:
            config = {"durable_name": name, "filter_subject": f"{self.name}.{name}.*", "ack_policy": "explicit"}
            config |= {"ack_wait": 3600 * SECOND, "max_ack_pending": 5000}
            self.api(f"CONSUMER.CREATE.{self.name}.{name}", {"stream_name": self.name, "config": config})
        else:
            self.api(f"CONSUMER.DELETE.{self.name}.{name}")
        self.compare(TIMEOUT)

    def any_subject(self):
        return f"{self.name}.{self.random.choice(SUBJECTS)}"

    def send(self, count, header=None):
        """Publishes a burst, and returns the results."""
        sizes = self.random.choice([[(200, 200)], [(200, 400)], [(200, 400)] * 4 + [(1000, 3900), (4200, 6000)]])
        messages = []
        for _ in range(count):
            self.published += 1
            size = self.random.randint(*self.random.choice(sizes))
            messages.append(Message(self.any_subject(), f"{self.published:06}", size, header))
        return self.send_all(messages)

    def send_all(self, messages):
        # RobustMQ applies `max_bytes` once per commit, after all replacements.
        can_shrink = min(self.config["max_bytes"], self.config["max_msgs_per_subject"]) > 0
        bursts = [[one] for one in messages] if can_shrink and self.config["discard"] == "old" else [messages]
        results = [result for burst in bursts for result in self.both(Client.publish, burst)]
        self.subjects |= {sequence: message.subject for sequence, message in zip(results, messages, strict=True)}
        return results

    def fill_subject(self):
        if self.is_large and len(self.stored) < 2_000:
            subject = self.any_subject()
            for _ in range(6):
                self.send_all([Message(subject, "filler", 200, None)] * 200)
            self.compare_after_consumption()

    def publish(self):
        self.send(self.random.choice([1, 1, 5, 20, 60]))
        self.compare_after_consumption()

    def roll_up(self):
        # In a full stream, only RobustMQ counts the space that a rollup frees.
        has_room = not 0 < self.config["max_msgs"] <= len(self.stored) and self.config["max_bytes"] < 0
        scopes = ["sub", "sub", "all"] if has_room else ["all"] if self.config["discard"] == "old" else []
        if scopes:
            self.send(1, ("Nats-Rollup", self.random.choice(scopes)))
            self.compare_after_consumption()

    def acknowledge(self):
        for name in sorted(self.consumers):
            share = self.random.choice([0.2, 0.9, 1])
            own = [sequence for sequence in self.stored if self.subjects[sequence].split(".")[1] == name]
            self.both(Client.acknowledge, self.name, name, [n for n in own if self.random.random() < share])
        if self.is_large and self.config["retention"] == "interest":
            # The removal of a thousand acknowledged messages can end after the last reply.
            return self.compare(TIMEOUT)
        self.compare_after_consumption()

    def delete(self):
        for sequence in self.random.sample(self.stored, min(3, len(self.stored))):
            self.api(f"STREAM.MSG.DELETE.{self.name}", {"seq": sequence, "no_erase": True})
        self.compare()

    def purge(self):
        choice = self.random.choice
        request = choice([{}, {"keep": choice([1, 5])}, {"seq": choice(self.stored or [0])}])
        self.api(f"STREAM.PURGE.{self.name}", request | choice([{}, {"filter": self.any_subject()}]))
        self.compare()

    def configure(self, **changes):
        self.config = self.config | changes
        self.api(f"STREAM.UPDATE.{self.name}", self.config)

    def change_limit(self):
        others = [] if self.config["discard_new_per_subject"] else ["discard"]
        setting = self.random.choice(["max_msgs", "max_bytes", "max_bytes", *others])
        self.configure(**{setting: self.any_value(setting)})
        self.compare()

    def change_subject_limit(self):
        limit = self.any_value("max_msgs_per_subject")
        if limit > 0 or not self.config["discard_new_per_subject"]:
            self.configure(max_msgs_per_subject=limit)
            self.compare()

    def run_round(self):
        steps = [self.publish, self.acknowledge, self.delete, self.change_limit]
        steps += [self.purge, self.roll_up, self.toggle_consumer, self.change_subject_limit, self.fill_subject]
        for step in self.random.choices(steps, [12, 5, 2, 3, 1, 1, 1, 3, 3], k=ROUND_STEPS):
            step()

    def start_expiry(self):
        if self.random.random() < 0.15:
            self.configure(max_age=SECOND)
            self.expiring = set(self.stored)
        elif self.config["allow_msg_ttl"]:
            self.expiring = set(self.send(5, ("Nats-TTL", "2s")))

    def verify(self):
        self.compare(TIMEOUT)
        self.both(Client.read, self.name, self.stored)
        if self.config.get("max_age"):
            self.configure(max_age=0)


@pytest.mark.parametrize("first", SEEDS[::GROUP_SEEDS])
def test_same_messages_survive_as_in_nats_server(own_server, tmp_path_factory, first):
    with (
        closing(NatsServer(tmp_path_factory.mktemp("nats"), "reference", "")) as reference,
        closing(Client(reference)) as expected,
        closing(Client(own_server)) as actual,
    ):
        seeds = range(first, min(first + GROUP_SEEDS, SEEDS.stop))
        scenarios, failures = {seed: Scenario(seed, (expected, actual)) for seed in seeds}, []

        def run(*steps):
            for seed, scenario in list(scenarios.items()):
                try:
                    for step in steps:
                        step(scenario)
                except (AssertionError, KeyError) as error:
                    print(f"--- seed {seed}", *scenarios.pop(seed).history, sep="\n")
                    failures.append(f"seed {seed}: {scenario.config} after {scenario.history[-1][0]}: {error!r}")

        run(Scenario.create)
        for stop in (own_server.kill, own_server.stop):
            run(Scenario.run_round, Scenario.start_expiry)
            reference.stop()
            stop()
            for client in (expected, actual):
                client.close()
                client.server.start()
                client.connect()
            run(Scenario.verify)
        run(Scenario.run_round)
        run(Scenario.verify)
    assert not failures, "\n".join(failures)
