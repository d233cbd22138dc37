#!/usr/bin/env python3
"""Measures how long a busy tenant can make another one wait, for each kind of object that a user can create.

    .venv/bin/python bench/resources/tenant_wait.py BINARY
    .venv/bin/python bench/resources/tenant_wait.py BINARY --only selectors queues --cluster

Each kind gets a new server with one worker. A tenant with a memory quota of 256 MiB creates costly objects until a limit
refuses them, or until the time or the file descriptors run out. It then loads them, and finally closes all its clients.

A client of another tenant subscribes, unsubscribes and pings every two milliseconds. Its wait is the CPU time that the
worker uses between a request and the response. The program fails if a wait exceeds 50 ms. Run it as root, or else on an
idle machine: a late wake-up of that client counts as a wait, unless it can get real-time priority.

With --cluster, each tenant connects to another follower of three nodes, so they share only the leader's worker. With
--same-follower, they also share a follower and its shard connection, and the longer wait of the two workers counts.
"""

import argparse
import contextlib
import itertools
import multiprocessing
import os
import re
import struct
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))
from benchlib import flood as wire
from benchlib.environment import build, log_progress, raise_descriptor_limit
from harness import servers
from harness.api import Api
from harness.mqtt_packets import text
from harness.probes import KafkaProbe, NatsProbe, array_of_one

QUOTA_BYTES = 256 << 20
WAIT_MAX_MS = 50
PHASES = ["create", "load", "close"]
# The number of objects between two checks of the limits.
BATCH = 500
# The number of connections that create durable objects. Each waits for the disk after every request.
CREATORS = 100
SLOW_SELECTOR = "text LIKE '%" + "a" * 500 + "b{}'"


class Kind:
    """A kind of object. `create` adds those with the given numbers, and `load` is one round of work for all of them."""

    # Each object needs a connection.
    needs_sockets = False
    # A limit on the objects that the server applies only during the load.
    count_max = None

    def __init__(self, flood):
        self.flood, self.rounds = flood, itertools.count()


class Connections(Kind):
    """All connections subscribe to one subject, and publish to it."""

    needs_sockets = True

    def create(self, numbers):
        for client in [self.flood.nats().send(b"SUB news 1\r\n") for _ in numbers]:
            client.sync()

    def load(self):
        for client in self.flood.clients:
            client.send(wire.nats_publish("news"))
        self.flood.clients[-1].sync()


class Subscriptions(Kind):
    """Wildcard subscriptions of all shapes match subjects that are never repeated."""

    LEVELS = 17

    def create(self, numbers):
        shapes = (format(number % 2**self.LEVELS, f"0{self.LEVELS}b").replace("1", "*") for number in numbers)
        lines = (f"SUB {'.'.join(shape)}.* {sid}\r\n" for sid, shape in enumerate(shapes))
        self.flood.nats().send("".join(lines).encode()).sync()

    def load(self):
        subjects = ("0." * self.LEVELS + str(next(self.rounds)) for _ in range(100))
        self.flood.clients[0].send(b"".join(map(wire.nats_publish, subjects))).sync()


class Selectors(Kind):
    """Topic subscriptions, each with a queue of its own, have slow selectors."""

    ADDRESS = "topic://news"

    def __init__(self, flood):
        super().__init__(flood)
        flood.amqp().send(wire.amqp_queue("jobs")).sync()
        self.sender = flood.amqp10().send(wire.amqp10_attach(0, self.ADDRESS), markers=1).sync()

    def create(self, numbers):
        selectors = map(SLOW_SELECTOR.format, numbers)
        links = (wire.amqp10_attach(handle, self.ADDRESS, selector) for handle, selector in enumerate(selectors))
        self.flood.amqp10().send(b"".join(links), markers=len(numbers)).sync()

    def load(self):
        self.sender.send(b"".join(wire.amqp10_transfer(next(self.rounds), {"text": "a" * 2000}) for _ in range(10)))
        time.sleep(0.5)


class QueueConsumers(Selectors):
    """The consumers of one queue have slow selectors."""

    ADDRESS = "/queues/jobs"


class Queues(Kind):
    """Durable queues are bound to one fanout exchange."""

    def __init__(self, flood):
        super().__init__(flood)
        self.publisher, self.creators = flood.amqp(), [flood.amqp() for _ in range(CREATORS)]
        self.publisher.send(wire.amqp_queue("shared", {"x-max-length": 1000})).sync()

    def declare(self, number):
        return wire.amqp_queue(f"q{number}") + wire.amqp_bind(f"q{number}", "amq.fanout")

    def create(self, numbers):
        for index, creator in enumerate(self.creators):
            creator.send(b"".join(map(self.declare, numbers[index::CREATORS])))
        for creator in self.creators:
            creator.sync()

    def load(self):
        self.publisher.send(wire.amqp_publish("amq.fanout") * 4).sync()
        time.sleep(0.1)


class Timers(Queues):
    """The messages of many queues expire together, and become dead letters."""

    def declare(self, number):
        arguments = {"x-message-ttl": 200, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "shared"}
        return wire.amqp_queue(f"q{number}", arguments) + wire.amqp_bind(f"q{number}", "amq.fanout")


class Bindings(Queues):
    """A headers exchange compares each message with all bindings of one queue."""

    def declare(self, number):
        return wire.amqp_bind("shared", "amq.headers", arguments={"x-match": "any", "a": str(number), "b": "none"})

    def load(self):
        self.publisher.send(wire.amqp_publish("amq.headers", headers={"a": "x", "b": "x"}) * 100).sync()


class Transactions(Kind):
    """The messages of one AMQP transaction are committed together."""

    count_max = 10_000

    def __init__(self, flood):
        super().__init__(flood)
        self.publisher = flood.amqp().send(wire.amqp_queue("q") + wire.AMQP_SELECT).sync()

    def create(self, numbers):
        self.publisher.send(wire.amqp_publish("", "q") * len(numbers)).sync()

    def load(self):
        self.publisher.send(wire.AMQP_COMMIT).sync()
        time.sleep(0.5)


class RefusedTransactions(Transactions):
    """The commit of an AMQP transaction fails, because it has too many messages."""

    count_max = None

    def create(self, numbers):
        self.publisher.send(wire.amqp_publish("", "q") * len(numbers))


class Sessions(Kind):
    """Persistent MQTT sessions return together, and read the backlog that they share."""

    needs_sockets = True

    def __init__(self, flood):
        super().__init__(flood)
        self.count, self.publisher = 0, flood.mqtt("publisher")

    def create(self, numbers):
        clients = [self.flood.mqtt(f"s{number}", is_persistent=True) for number in numbers]
        for client in [client.send(wire.mqtt_subscribe("news/#", qos=1)) for client in clients]:
            client.sync().send(b"\xe0\0")
        for client in clients:
            client.discard()
        self.count = numbers.stop

    def load(self):
        messages = (wire.mqtt_publish(f"news/{number}", qos=1, number=number) for number in range(1, 101))
        self.publisher.send(b"".join(messages)).sync()
        if next(self.rounds) == 1:
            for number in range(self.count):
                self.flood.mqtt(f"s{number}", is_persistent=True)


class Retained(Kind):
    """New subscriptions match all retained messages, or search all of them in vain."""

    def __init__(self, flood):
        super().__init__(flood)
        self.publisher = flood.mqtt("publisher")

    def create(self, numbers):
        self.publisher.send(b"".join(wire.mqtt_publish(f"state/{number}/a", retain=True) for number in numbers)).sync()

    def load(self):
        readers = [self.flood.mqtt(f"r{next(self.rounds)}") for _ in range(20)]
        for reader, pattern in zip(readers, itertools.cycle(["state/#", "+/+/none"])):
            reader.send(wire.mqtt_subscribe(pattern))
        time.sleep(0.5)


class Delayed(Kind):
    """Delayed messages become due together, and each has a hundred subscribers."""

    def __init__(self, flood):
        super().__init__(flood)
        self.publisher, self.due_at = flood.mqtt("publisher"), flood.deadline + 1
        flood.nats().send(b"".join(b"SUB due %d\r\n" % sid for sid in range(100))).sync()

    def create(self, numbers):
        topic = f"$delayed/{max(round(self.due_at - time.monotonic()), 1)}/due"
        messages = (wire.mqtt_publish(topic, qos=1, number=1 + number % 60_000) for number in numbers)
        self.publisher.send(b"".join(messages)).sync()

    def load(self):
        # The time of the load starts when the first message arrives.
        if next(self.rounds) == 0:
            seconds = self.flood.deadline - time.monotonic()
            time.sleep(max(self.due_at - time.monotonic(), 0))
            self.flood.deadline = time.monotonic() + seconds
        time.sleep(0.1)


class Streams(Kind):
    """Each stream gets messages that expire, and clients list all streams."""

    def __init__(self, flood):
        super().__init__(flood)
        self.count, self.apis = 0, [flood.jetstream(number) for number in range(CREATORS)]
        self.api = self.apis[0]

    def call(self, requests):
        for number, (subject, body) in zip(itertools.cycle(range(CREATORS)), requests):
            self.apis[number].send(wire.nats_request(number, subject, body), markers=1)
        for api in self.apis:
            api.sync()

    def create(self, numbers):
        configs = ({"name": f"S{number}", "subjects": [f"s.{number}"], "max_age": 10**9} for number in numbers)
        self.call([(f"$JS.API.STREAM.CREATE.{config['name']}", config) for config in configs])
        self.count = numbers.stop

    def load(self):
        self.api.send(b"".join(wire.nats_publish(f"s.{number}") for number in range(self.count)))
        self.call([("$JS.API.STREAM.LIST", {}), ("$JS.API.STREAM.NAMES", {"subject": "*.none"})] * 10)


class Consumers(Streams):
    """Push consumers of one stream deliver each message again after a second, because none is acknowledged."""

    def __init__(self, flood):
        super().__init__(flood)
        self.call([("$JS.API.STREAM.CREATE.S", {"name": "S", "subjects": ["s.>"]})])
        flood.nats().send(b"SUB out.* 1\r\n").sync()

    def create(self, numbers):
        def request(number):
            config = {"durable_name": f"c{number}", "deliver_subject": f"out.{number}", "ack_wait": 10**9}
            config |= {"ack_policy": "explicit", "filter_subject": "s.*" if number % 2 else ""}
            return f"$JS.API.CONSUMER.CREATE.S.c{number}", {"stream_name": "S", "config": config}

        self.call([request(number) for number in numbers])

    def load(self):
        self.api.send(wire.nats_publish("s.a") * 10)
        self.call([("$JS.API.CONSUMER.LIST.S", {})])


class Readers(Streams):
    """MQTT clients replay one stream, and wait for its next messages."""

    needs_sockets = True

    def __init__(self, flood):
        super().__init__(flood)
        self.call([("$JS.API.STREAM.CREATE.S", {"name": "S", "subjects": ["s.>"]})])

    def create(self, numbers):
        subscribe = b"".join(wire.mqtt_subscribe(f"$stream/S@first/s/{level}") for level in range(16))
        for client in [self.flood.mqtt(f"r{number}").send(subscribe) for number in numbers]:
            client.sync()

    def load(self):
        self.call([(f"s.{number % 16}", "x") for number in range(100)])


class Fetches(Kind):
    """Kafka consumers wait for the same partition."""

    needs_sockets = True

    def __init__(self, flood):
        super().__init__(flood)
        topic = array_of_one(text("t") + struct.pack(">ihii", 1, -1, 0, 0)) + struct.pack(">ib", 10_000, 0)
        self.producer = flood.kafka().send(wire.kafka_request(19, 2, topic), markers=1).sync()

    def create(self, numbers):
        for _ in numbers:
            self.flood.kafka()

    def load(self):
        partition = array_of_one(text("t") + array_of_one(struct.pack(">iqi", 0, next(self.rounds), 1 << 20)))
        fetch = wire.kafka_request(1, 4, struct.pack(">iiiib", -1, 10_000, 1, 1 << 20, 0) + partition)
        for client in self.flood.clients[1:]:
            client.send(fetch, markers=1)
        time.sleep(0.5)
        self.producer.send(wire.kafka_request(0, 3, KafkaProbe.message("t")), markers=1).sync()
        self.flood.clients[-1].sync()


class Groups(Fetches):
    """Kafka groups commit offsets, and a client lists all groups."""

    needs_sockets = False

    def create(self, numbers):
        offsets = array_of_one(text("t") + array_of_one(struct.pack(">iq", 0, next(self.rounds)) + text("")))
        bodies = (text(f"g{number}") + struct.pack(">i", -1) + text("") + struct.pack(">q", -1) for number in numbers)
        commits = (wire.kafka_request(8, 2, body + offsets) for body in bodies)
        self.producer.send(b"".join(commits), markers=len(numbers)).sync()

    def load(self):
        self.producer.send(wire.kafka_request(16, 0, b"") * 4, markers=4)
        self.create(range(BATCH))


KINDS = {
    "connections": Connections,
    "subscriptions": Subscriptions,
    "selectors": Selectors,
    "queue-consumers": QueueConsumers,
    "queues": Queues,
    "timers": Timers,
    "bindings": Bindings,
    "transactions": Transactions,
    "refused-transactions": RefusedTransactions,
    "sessions": Sessions,
    "retained": Retained,
    "delayed": Delayed,
    "streams": Streams,
    "consumers": Consumers,
    "readers": Readers,
    "fetches": Fetches,
    "groups": Groups,
}


def worker_statistics(node):
    """Returns the path of the scheduler's statistics for the only worker of a node."""
    threads = Path(f"/proc/{node.process.pid}/task").iterdir()
    return next(thread / "schedstat" for thread in threads if (thread / "comm").read_text() == "worker-0\n")


def cpu_ms(statistics):
    return int(statistics.read_text().split()[0]) / 1e6


def probe(client, workers, phase, waits):
    """Records the longest wait of each phase, until `phase` is beyond the last one."""
    with contextlib.suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    while (index := phase.value) < len(PHASES):
        before = [cpu_ms(worker) for worker in workers]
        assert client.allowed("SUB probe 1\r\nUNSUB 1")
        waits[index] = max(waits[index], *(cpu_ms(worker) - start for worker, start in zip(workers, before)))
        time.sleep(0.002)


def add_tenant(admin, name):
    """Creates a tenant with a user of the same name, and returns the user's secret."""
    grants = [f"allow all {kind} **" for kind in ("subject", "stream", "queue", "exchange", "group")]
    assert admin.request("PUT", f"tenants/{name}")[0] == 200
    assert admin.request("PUT", f"users/{name}", {"tenant": name, "grants": grants})[0] == 200
    return admin.request("POST", f"users/{name}/secret")[1]["secret"]


def reached_limit(server):
    found = re.search(r"limit of (.+?) reached", server.log())
    return found and found[1]


def create_objects(kind, server, options):
    """Returns the number of objects that were requested, and the reason why they are not more."""
    count_max, reason = options.objects, "--objects"
    if kind.needs_sockets and options.sockets < count_max:
        count_max, reason = options.sockets, "file descriptors"
    if kind.count_max and kind.count_max < count_max:
        count_max, reason = kind.count_max, "the limit of the load"
    for start in range(0, count_max, BATCH):
        if limit := reached_limit(server):
            return start, limit
        if time.monotonic() > kind.flood.deadline:
            return start, "--create-seconds"
        try:
            kind.create(range(start, min(start + BATCH, count_max)))
        except (AssertionError, OSError, TypeError) as error:
            # The raw clients fail in these ways if their login is refused.
            return start, reached_limit(server) or f"a refused connection: {error!r}"
    return count_max, reason


def measure(name, options):
    """Returns the cells of a kind's row, and its longest wait in milliseconds."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.directory)))
        server = stack.enter_context(contextlib.closing(servers.start_with_admin(directory, workers=1)))
        admin = Api(server, "admin", servers.ADMIN_PASSWORD)
        secrets = {tenant: add_tenant(admin, tenant) for tenant in ("busy", "other")}
        assert admin.request("PUT", "quotas/tenant:busy", {"memory_bytes": QUOTA_BYTES})[0] == 200
        leader = server.cluster.shard_leader(1) if options.cluster else server
        followers = server.cluster.others(leader) if options.cluster else [server]
        entry, busy_entry = followers[0], followers[0 if options.same_follower else -1]

        workers = [worker_statistics(node) for node in dict.fromkeys([leader, entry])]
        context = multiprocessing.get_context("fork")
        phase, waits = context.Value("i", lock=False), context.Array("d", len(PHASES), lock=False)
        other = NatsProbe(entry.address("nats"), "other", secrets["other"])
        prober = context.Process(target=probe, args=[other, workers, phase, waits], daemon=True)
        prober.start()

        flood = wire.Flood(busy_entry, "busy", secrets["busy"])
        flood.deadline = time.monotonic() + options.create_seconds
        kind = KINDS[name](flood)
        count, reason = create_objects(kind, server, options)

        phase.value, flood.deadline = PHASES.index("load"), time.monotonic() + options.seconds
        cpu_before, bytes_before = cpu_ms(workers[0]), flood.received_bytes
        while time.monotonic() < flood.deadline:
            kind.load()
        load_ms, load_bytes = cpu_ms(workers[0]) - cpu_before, flood.received_bytes - bytes_before

        phase.value = PHASES.index("close")
        flood.close()
        time.sleep(options.seconds / 2)
        phase.value = len(PHASES)
        prober.join()
        assert prober.exitcode == 0, f"the other tenant's client has failed\n{server.log()[-2000:]}"
    numbers = [load_ms, load_bytes / 1024, *waits]
    return [name, f"{count:,}", reason, *(f"{number:,.0f}" for number in numbers)], max(waits)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("server", nargs="?", metavar="BINARY", help="default: ROBUST_SERVER_BIN, or `make build`")
    add("--only", nargs="+", choices=KINDS, default=KINDS, metavar="KIND", help=", ".join(KINDS))
    add("--cluster", action="store_true", help="use three nodes")
    add("--same-follower", action="store_true", help="with --cluster, connect both tenants to one node")
    add("--objects", type=int, default=10_000_000, help="the most objects of a kind (default: until a limit)")
    add("--create-seconds", type=float, default=15, help="the time for creating the objects (default: 15)")
    add("--seconds", type=float, default=3, help="the time for loading them (default: 3)")
    add("--directory", help="where the servers store their data (default: the temporary directory)")
    parser.set_defaults(bench=None)
    options = parser.parse_args()
    build(options)
    os.environ["ROBUST_SERVER_BIN"] = str(options.server)
    servers.IS_CLUSTER = options.cluster
    # A tenant must leave a share of the server's connections to the others.
    options.sockets = raise_descriptor_limit(50_000) * 3 // 4

    titles = ["Kind", "Requested", "Limited by", "CPU time of the load, ms", "Output, KiB"]
    titles += [f"Wait: {phase}, ms" for phase in PHASES]
    print(f"| {' | '.join(titles)} |\n|---|--:|---|{'--:|' * (len(titles) - 3)}")
    too_long = []
    for name in options.only:
        log_progress(name)
        cells, wait_ms = measure(name, options)
        print(f"| {' | '.join(cells)} |", flush=True)
        if wait_ms > WAIT_MAX_MS:
            too_long.append(name)
    if too_long:
        sys.exit(f"the other tenant has waited more than {WAIT_MAX_MS} ms for: {', '.join(too_long)}")


if __name__ == "__main__":
    main()
