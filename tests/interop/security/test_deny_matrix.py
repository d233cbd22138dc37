"""The deny matrix: (kind of deny grant) x (access path) x (protocol) x (before or after subscribing).

The user is allowed everything and is denied one name that leads to the data. Every cell runs twice, with new resources
each time. In the control run, the deny is for a similar name and the message must arrive. In the other run, it must
not. Both runs wait in the same way, so the control also shows that the wait is long enough.

Delayed publishes and the default stream are covered by the broker's tests, which control the clock.
"""

import contextlib
import functools
import http.client
import itertools
import struct

import pika
import pytest
from proton.utils import LinkDetached

from harness import amqp, amqp10, kafka, mqtt, nats
from harness.api import Api
from harness.config import WORKERS
from harness.mqtt_packets import PacketBuilder, packet, text
from harness.probes import KafkaProbe, array_of_one
from harness.server import HOST
from harness.servers import IS_CLUSTER, start_server
from harness.zones import ZoneReader

pytestmark = [pytest.mark.on_shards, pytest.mark.on_zones]

PASSWORD = "a password for tests"
ALLOW_ALL = [f"allow all {kind} **" for kind in ("subject", "stream", "queue", "exchange")]
PAYLOAD = b"classified"
# The resource that each kind of deny names. The resources of a run begin with its prefix.
DENIES = {
    "subject": "subject {}/**",
    "stream": "stream {}",
    "view": "stream {}.x",
    "queue": "queue {}-q",
    "exchange": "exchange {}-e",
    "shared queue": "queue $queue/{}/x",
}
DATA = ("subject", "stream", "view")
# A delivery that is due is sent within this many iterations of each worker's event loop.
ROUND_TRIPS = 6
PREFIXES = (f"n{number}n" for number in itertools.count())
PATHS = {}


def path(protocol, action, kinds=DATA):
    """Registers an access path: a function that calls `run.established()` and returns whether the message arrived."""

    def register(function):
        PATHS[f"{protocol}: {function.__name__}"] = (function, action, kinds)
        return function

    return register


def await_deliveries(server, round_trip):
    """Waits until a client has received what is due. Any worker can hold a delivery, so each has to answer."""
    for _ in range(ROUND_TRIPS):
        for client in server.client_per_worker:
            client.ping()
        round_trip()


class Mqtt(mqtt.RawClient):
    """An MQTT 5 client that collects everything that it receives."""

    def __init__(self, server, user, client="", expiry=0, will=None):
        super().__init__(server.address("mqtt"))
        self.server, self.bytes = server, b""
        flags = 0xC0 | (0 if expiry else 2) | (4 if will else 0)
        head = text("MQTT") + bytes([5, flags, 0, 0, 5, 0x11]) + struct.pack("!I", expiry) + text(client)
        last_will = b"\0" + text(will) + text(PAYLOAD) if will else b""
        assert self.call(packet(0x10, head + last_will + text(user) + text(server.tokens[user])), 0x20)[1] == 0

    def call(self, data, response):
        self.send(data)
        while True:
            first, body = self.packet()
            if first == response:
                return body
            self.bytes += body

    def subscribe(self, topic):
        self.call(mqtt.subscribe_packet(topic, qos=1), 0x90)

    def publish(self, topic, payload=PAYLOAD, retain=False, response_topic=None):
        # With correlation data, a NATS responder gets an alias for the response topic.
        props = b"\x08" + text(response_topic) + b"\x09" + text("1") if response_topic else b""
        self.call(packet(0x32 | retain, text(topic) + b"\0\1" + bytes([len(props)]) + props + payload), 0x40)

    def ping(self):
        self.call(packet(0xC0, b""), 0xD0)

    def received(self):
        await_deliveries(self.server, self.ping)
        return PAYLOAD in self.bytes

    def disconnect(self, code=0):
        self.send(PacketBuilder(5, "").disconnect(code).data)
        while self.packet():
            pass


class Nats(nats.RawClient):
    def __init__(self, server, user):
        super().__init__(server.address("nats"), **{"user": user, "pass": server.tokens[user]})
        self.server, self.lines = server, []

    def call(self, command=b""):
        self.send(command + b"PING\r\n")
        self.lines += iter(self.next_line, b"PONG")

    def publish(self, subject, reply=""):
        self.call(f"PUB {subject} {reply} {len(PAYLOAD)}\r\n".encode() + PAYLOAD + b"\r\n")

    def received(self):
        await_deliveries(self.server, self.call)
        return PAYLOAD in self.lines


class Run(contextlib.ExitStack):
    """The resources and clients of one run. `admin` is unrestricted, and the other clients have the deny."""

    def __init__(self, server, deny, timing):
        super().__init__()
        self.server, self.prefix = server, next(PREFIXES)
        self.subject, self.dotted = f"{self.prefix}/x", f"{self.prefix}.x"
        self.queue, self.exchange = f"{self.prefix}-q", f"{self.prefix}-e"
        self.api = Api(server, token=server.tokens["eve"])
        self.admin = self.enter_context(Mqtt(server, "admin"))
        self.channel = server.channel
        self.channel.queue_declare(self.queue)
        self.channel.exchange_declare(self.exchange, "topic")
        assert server.api.request("PUT", f"streams/{self.prefix}", {"filters": [f"{self.prefix}/#"]})[0] == 201
        self.callback(server.api.request, "DELETE", f"streams/{self.prefix}")
        self.callback(self.channel.queue_delete, self.queue)
        self.deny, self.timing = deny.format(self.prefix), timing
        self.set_grants([self.deny] if timing == "before" else [])

    def set_grants(self, denies):
        status, body = self.server.api.request("PUT", "users/eve", {"grants": ALLOW_ALL + denies})
        assert status == 200, body
        self.admin.received()

    def established(self):
        """Marks the point at which the client has subscribed, bound or connected."""
        if self.timing == "after":
            self.admin.received()
            self.set_grants([self.deny])

    def mqtt(self, **options):
        return self.enter_context(Mqtt(self.server, "eve", **options))

    def nats(self, user="eve"):
        return self.enter_context(Nats(self.server, user))

    @functools.cached_property
    def kafka(self):
        return self.kafka_on(self.server)

    def kafka_on(self, node):
        client = KafkaProbe(node.address("kafka"), "eve", self.server.tokens["eve"])
        self.callback(client.wire.close)
        return client

    @functools.cached_property
    def connection(self):
        return self.enter_context(amqp.connect(self.server.address("amqp"), "eve", self.server.tokens["eve"]))

    def amqp(self, act):
        """Calls `act` with a new channel. Returns None if the server refuses access."""
        try:
            channel = self.connection.channel()
            channel.confirm_delivery()
            return act(channel)
        except pika.exceptions.ChannelClosedByBroker as closed:
            assert closed.reply_code == 403, closed
            return None

    @contextlib.contextmanager
    def amqp10(self):
        """Yields an AMQP 1.0 connection. The block ends early if the server refuses or ends a link."""
        with amqp10.connect(self.server.address("amqp"), "eve", self.server.tokens["eve"]) as connection:
            try:
                yield connection
            except LinkDetached as detached:
                assert detached.condition in ("amqp:unauthorized-access", "amqp:resource-deleted"), detached

    def create_view(self):
        self.admin.publish(self.subject, b"first")
        # The server would close a shared connection that is idle during the other tests.
        client = KafkaProbe(self.server.address("kafka"), "admin", self.server.tokens["admin"])
        self.callback(client.wire.close)
        client.call(3, 1, array_of_one(text(self.dotted)))

    def is_queued(self, queue):
        """Returns True if the administrator finds the message in a queue."""
        # A data shard acknowledges a publish before it relays the message to the queue.
        await_deliveries(self.server, self.admin.ping)
        return self.channel.basic_get(queue, auto_ack=True)[2] == PAYLOAD

    def is_published(self):
        """Returns True if the stream has stored the message, ahead of a later one from the administrator."""
        self.admin.publish(self.subject, b"last")
        return PAYLOAD.decode() in str(self.server.api.get(f"streams/{self.prefix}/records"))


def mqtt_receives(run, topic):
    client = run.mqtt()
    client.subscribe(topic)
    run.established()
    run.admin.publish(run.subject)
    return client.received()


@path("mqtt", "consume")
def subscription(run):
    return mqtt_receives(run, run.subject)


@path("mqtt", "consume")
def wildcard(run):
    return mqtt_receives(run, "#")


@path("mqtt", "consume")
def shared_subscription(run):
    return mqtt_receives(run, f"$share/g/{run.prefix}/#")


@path("mqtt", "consume", (*DATA, "shared queue"))
def queue_subscription(run):
    return mqtt_receives(run, f"$queue/{run.subject}")


@path("mqtt", "consume")
def stream_replay(run):
    return mqtt_receives(run, f"$stream/{run.prefix}@first")


@path("mqtt", "consume")
def view_replay(run):
    run.create_view()
    return mqtt_receives(run, f"$stream/{run.dotted}@first")


@path("mqtt", "consume")
def retained_message(run):
    run.admin.publish(run.subject, retain=True)
    run.callback(run.admin.publish, run.subject, b"", retain=True)
    client = run.mqtt()
    run.established()
    client.subscribe("+/x")
    return client.received()


@path("mqtt", "consume")
def session_backlog(run):
    client = run.mqtt(client=run.prefix, expiry=60)
    client.subscribe("+/x")
    client.disconnect()
    run.admin.publish(run.subject)
    run.established()
    return run.mqtt(client=run.prefix, expiry=60).received()


def nats_receives(run, subscription):
    client = run.nats()
    client.call(f"SUB {subscription} 1\r\n".encode())
    run.established()
    run.admin.publish(run.subject)
    return client.received()


@path("nats", "consume")
def literal_subject(run):
    return nats_receives(run, run.dotted)


@path("nats", "consume")
def full_wildcard(run):
    return nats_receives(run, ">")


@path("nats", "consume")
def queue_group(run):
    return nats_receives(run, f"{run.prefix}.* workers")


def kafka_receives(run, topic, zone):
    """Starts a fetch that waits for the second record."""
    run.create_view()
    # A redirect would end the wait, so a client with a rack starts on the node in its zone.
    client = run.kafka_on(zone.follower or run.server)
    partition = array_of_one(struct.pack(">iiqqi", 0, -1, 1, -1, 1000))
    body = struct.pack(">iiiibii", -1, 20_000, 1, 1000, 0, 0, -1) + array_of_one(text(topic) + partition)
    request = struct.pack(">hhi", 1, 11, 7) + text("") + body + struct.pack(">i", 0) + text(zone.rack)
    client.wire.send(struct.pack(">i", len(request)) + request)
    run.established()
    run.admin.publish(run.subject)
    return PAYLOAD in client.wire.read(int.from_bytes(client.wire.read(4), "big"))


@path("kafka", "consume")
def stream_fetch(run):
    zone = ZoneReader(run.server)
    has_arrived = kafka_receives(run, run.prefix, zone)
    if has_arrived:
        zone.assert_follower_was_read()
    return has_arrived


@path("kafka", "consume")
def view_fetch(run):
    return kafka_receives(run, run.dotted, ZoneReader(run.server))


def amqp_gets(run, queue):
    return run.amqp(lambda channel: channel.basic_get(queue, auto_ack=True)[2]) == PAYLOAD


def amqp_consumes(run, publish):
    consumer = run.amqp(lambda channel: amqp.Consumer(channel, run.queue))
    run.established()
    publish()
    if consumer is None:
        return False
    await_deliveries(run.server, consumer.channel.basic_qos)
    run.connection.process_data_events(0)
    return [body for _, _, body in consumer.got] == [PAYLOAD]


@path("amqp", "consume")
def own_binding(run):
    run.amqp(lambda channel: channel.queue_bind(run.queue, "amq.topic", f"{run.prefix}.#"))
    run.established()
    run.admin.publish(run.subject)
    return run.is_queued(run.queue)


@path("amqp", "consume", ("exchange",))
def own_exchange_binding(run):
    run.amqp(lambda channel: channel.queue_bind(run.queue, run.exchange, "#"))
    run.established()
    run.channel.basic_publish(run.exchange, "key", PAYLOAD)
    return run.is_queued(run.queue)


@path("amqp", "consume", (*DATA, "queue"))
def bound_queue(run):
    run.channel.queue_bind(run.queue, "amq.topic", run.dotted)
    return amqp_consumes(run, lambda: run.admin.publish(run.subject))


@path("amqp", "consume", (*DATA, "queue", "exchange"))
def exchange_chain(run):
    run.channel.exchange_bind(run.exchange, "amq.topic", run.dotted)
    run.channel.queue_bind(run.queue, run.exchange, "#")
    return amqp_consumes(run, lambda: run.admin.publish(run.subject))


@path("amqp", "consume", (*DATA, "queue"))
def queue_after_unbinding(run):
    run.channel.queue_bind(run.queue, "amq.topic", run.dotted)
    run.admin.publish(run.subject)
    run.channel.queue_unbind(run.queue, "amq.topic", run.dotted)
    run.established()
    return amqp_gets(run, run.queue)


@path("amqp", "consume", (*DATA, "shared queue"))
def queue_of_mqtt_workers(run):
    run.admin.subscribe(f"$queue/{run.subject}")
    run.admin.call(packet(0xA2, b"\0\1\0" + text(f"$queue/{run.subject}")), 0xB0)
    run.admin.publish(run.subject)
    run.established()
    return amqp_gets(run, f"$queue/{run.subject}")


@path("amqp", "consume", (*DATA, "queue"))
def dead_letter_queue(run):
    run.channel.queue_delete(run.queue)
    run.channel.queue_declare(f"{run.prefix}-dead")
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"{run.prefix}-dead", "x-max-length": 0}
    run.channel.queue_declare(run.queue, arguments=route)
    run.channel.queue_bind(run.queue, "amq.topic", run.dotted)
    run.admin.publish(run.subject)
    run.admin.received()
    run.established()
    return amqp_gets(run, f"{run.prefix}-dead")


def amqp10_receives(run, address):
    link = None
    with run.amqp10() as connection:
        link = amqp10.receiver(connection, address)
        run.established()
        run.admin.publish(run.subject)
        run.admin.received()
        link.drain(1)
        connection.wait(lambda: link.credit == 0)
    return bool(link and link.fetcher.has_message)


@path("amqp 1.0", "consume", (*DATA, "queue"))
def queue_source(run):
    run.channel.queue_bind(run.queue, "amq.topic", run.dotted)
    return amqp10_receives(run, f"/queues/{run.queue}")


@path("amqp 1.0", "consume")
def topic_source(run):
    return amqp10_receives(run, f"/topic/{run.prefix}.*")


def api_shows(run, resource):
    run.established()
    return PAYLOAD.decode() in str(run.api.request("GET", resource)[1])


@path("http", "consume")
def stream_records(run):
    run.admin.publish(run.subject)
    return api_shows(run, f"streams/{run.prefix}/records")


@path("http", "consume")
def view_records(run):
    run.create_view()
    run.admin.publish(run.subject)
    return api_shows(run, f"streams/{run.dotted}/records")


@path("http", "consume")
def subject_records(run):
    run.admin.publish(run.subject)
    return api_shows(run, f"subject/records?subject={run.subject}")


@path("http", "consume")
def subject_tree(run):
    run.admin.publish(run.subject)
    return api_shows(run, f"subject-tree?parent={run.prefix}")


@path("http", "consume")
def retained_list(run):
    run.admin.publish(run.subject, retain=True)
    run.callback(run.admin.publish, run.subject, b"", retain=True)
    return api_shows(run, "retained")


@path("http", "consume", (*DATA, "queue"))
def queue_messages(run):
    run.channel.queue_bind(run.queue, "amq.topic", run.dotted)
    run.admin.publish(run.subject)
    run.established()
    return PAYLOAD.decode() in str(run.api.request("POST", f"queues/{run.queue}/search", {})[1])


@path("http", "consume")
def live_tail(run):
    connection = run.enter_context(contextlib.closing(http.client.HTTPConnection(HOST, run.api.port, timeout=30)))
    connection.request("GET", "/api/v1/messages?filter=%2B/x", headers=run.api.headers)
    lines = connection.getresponse()
    run.established()
    run.admin.publish(run.subject)
    run.admin.publish("end/x", b"last")
    return PAYLOAD in next(line for line in lines if line.strip())


def write_path(protocol, kinds=(*DATA, "queue", "exchange")):
    """Registers a path that publishes to the subject, which also leads through an exchange to a queue."""

    def register(function):
        @functools.wraps(function)
        def access(run):
            run.channel.exchange_bind(run.exchange, "amq.topic", run.dotted)
            run.channel.queue_bind(run.queue, run.exchange, "#")
            function(run)
            return run.is_published()

        return path(protocol, "publish", kinds)(access)

    return register


@write_path("mqtt")
def publish(run):
    client = run.mqtt()
    run.established()
    client.publish(run.subject)


@write_path("mqtt")
def will(run):
    client = run.mqtt(will=run.subject)
    run.established()
    client.disconnect(code=4)
    # The client's worker closes the socket before it publishes the will.
    await_deliveries(run.server, run.admin.ping)


@write_path("mqtt", DATA)
def response_topic(run):
    responder = run.nats("admin")
    responder.call(b"SUB service 1\r\n")
    run.mqtt().publish("service", response_topic=run.subject)
    run.established()
    if responder.received():
        responder.publish(next(line for line in responder.lines if line.startswith(b"HMSG")).split()[3].decode())


@path("mqtt", "publish")
def retained_publish(run):
    run.mqtt().publish(run.subject, retain=True)
    run.callback(run.admin.publish, run.subject, b"", retain=True)
    run.established()
    run.admin.subscribe(run.subject)
    return run.admin.received()


@write_path("nats")
def pub(run):
    client = run.nats()
    run.established()
    client.publish(run.dotted)


@write_path("kafka")
def view_produce(run):
    run.create_view()
    client = run.kafka
    run.established()
    records = kafka.batch([(None, PAYLOAD, [])], timestamp=4_000_000_000_000)
    partitions = array_of_one(struct.pack(">ii", 0, len(records)) + records)
    client.call(0, 3, struct.pack(">hhi", -1, -1, 1000) + array_of_one(text(run.dotted) + partitions))


@write_path("amqp")
def shared_exchange(run):
    run.established()
    run.amqp(lambda channel: channel.basic_publish("amq.topic", run.dotted, PAYLOAD))


@write_path("amqp")
def exchange_into_subjects(run):
    run.channel.exchange_declare(f"{run.prefix}-in", "topic")
    run.channel.exchange_bind("amq.topic", f"{run.prefix}-in", "#")
    run.established()
    run.amqp(lambda channel: channel.basic_publish(f"{run.prefix}-in", run.dotted, PAYLOAD))


@write_path("amqp")
def dead_letter_route(run):
    route = {"x-dead-letter-exchange": "amq.topic", "x-dead-letter-routing-key": run.dotted, "x-max-length": 0}
    run.amqp(lambda channel: channel.queue_declare(f"{run.prefix}-own", arguments=route))
    run.established()
    run.amqp(lambda channel: channel.basic_publish("", f"{run.prefix}-own", PAYLOAD))
    # The queue's worker publishes the dead letter, possibly after the confirm.
    await_deliveries(run.server, run.admin.ping)


@path("amqp", "publish", (*DATA, "shared queue"))
def binding_to_mqtt_workers(run):
    run.admin.subscribe(f"$queue/{run.subject}")
    run.amqp(lambda channel: channel.queue_bind(f"$queue/{run.subject}", run.exchange, "#"))
    run.established()
    run.amqp(lambda channel: channel.basic_publish(run.exchange, run.dotted, PAYLOAD))
    return run.admin.received()


@path("amqp", "publish")
def routing_key_for_mqtt_workers(run):
    run.admin.subscribe(f"$queue/other{run.prefix}")
    run.amqp(lambda channel: channel.queue_bind(f"$queue/other{run.prefix}", run.exchange, "#"))
    run.established()
    run.amqp(lambda channel: channel.basic_publish(run.exchange, run.dotted, PAYLOAD))
    return run.admin.received()


def amqp10_sends(run, target, **fields):
    with run.amqp10() as connection:
        link = amqp10.sender(connection, target)
        run.established()
        amqp10.send(link, PAYLOAD, **fields)


@write_path("amqp 1.0")
def exchange_target(run):
    amqp10_sends(run, f"/exchanges/amq.topic/{run.dotted}")


@path("amqp 1.0", "publish", ("queue",))
def anonymous_target(run):
    amqp10_sends(run, None, address=f"/queues/{run.queue}")
    return run.is_queued(run.queue)


@write_path("http")
def post_message(run):
    run.established()
    run.api.request("POST", "messages", {"subject": run.subject, "value": {"text": PAYLOAD.decode()}})


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    sections = None if IS_CLUSTER else {"storage": ['engine = "memory"']}
    server = start_server(tmp_path_factory.mktemp("denies"), sections=sections)
    with contextlib.closing(server):
        assert Api(server).request("POST", "setup", {"user": "admin", "password": PASSWORD})[0] == 201
        server.api = Api(server, "admin", PASSWORD)
        assert server.api.request("PUT", "users/eve", {})[0] == 200
        assert server.api.request("PUT", "users/eve/password", {"password": PASSWORD})[0] == 204
        # A password would be hashed again after every change of the user's grants.
        created = {
            user: Api(server, user, PASSWORD).request("POST", "tokens", {"name": "test"}) for user in ("admin", "eve")
        }
        server.tokens = {user: body["token"] for user, (_, body) in created.items()}
        server.client_per_worker = [Mqtt(server, "admin") for _ in range(WORKERS * (3 if IS_CLUSTER else 1))]
        server.channel = amqp.connect(server.address("amqp"), "admin", PASSWORD, heartbeat=0).channel()
        server.channel.confirm_delivery()
        yield server


@pytest.mark.parametrize("name", PATHS)
def test_deny_wins_on_path(broker, name):
    access, action, kinds = PATHS[name]
    wrong = []
    for kind, timing, is_control in itertools.product(kinds, ("before", "after"), (True, False)):
        resource = DENIES[kind].replace("{}", "{}z") if is_control else DENIES[kind]
        with Run(broker, f"deny {action} {resource}", timing) as run:
            if access(run) != is_control:
                wrong.append(f"{run.deny}, {timing} subscribing: {'the control failed' if is_control else 'bypassed'}")
    assert not wrong, "\n".join(wrong)
