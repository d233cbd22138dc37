"""The deny matrix after a second login: (access path) x (protocol) x (second login).

A client logs in with all rights and starts to consume or to write. It then logs in again, and the message must get
through only if the second login has the same user, tenant and rights. That case is also the control of the others.
On the paths that settle a message, it is the settlement that must get through or be stopped.

A protocol that cannot renew a login on its connection has the paths on which a second login meets the state of the
first one: a resumed MQTT session, and a further request on a RocketMQ connection. HTTP keeps no such state.
"""

import contextlib
import dataclasses
import itertools
import json
import struct
import time

import jwt
import pika
import pytest
from proton import ConnectionException
from proton.reactor import DurableSubscription
from proton.utils import LinkDetached

from harness import amqp, amqp10, kafka, mqtt, nats
from harness.api import Api
from harness.config import WORKERS
from harness.mqtt_packets import packet, text
from harness.rocketmq import RemotingClient
from harness.scram import Scram
from harness.servers import IS_CLUSTER, start_server
from harness.waiting import wait_until

pytestmark = pytest.mark.on_shards

SECRET = "a secret with which the tests sign tokens"
CONFIG = f"""
[jwt]
issuer = "test"
audience = "mq"
secret = "{SECRET}"
tenant_claim = "tenant"
grants_claim = "grants"
"""
PAYLOAD = b"classified"
PERSISTENT = pika.BasicProperties(delivery_mode=2)
PASSWORD = "a password for tests"
KINDS = ("subject", "stream", "queue", "exchange", "mailbox", "group", "transactional_id")
ALL = tuple(f"allow all {kind} **" for kind in KINDS)
# A delivery that is due is sent within this many iterations of each worker's event loop.
ROUND_TRIPS = 6
NAMES = (f"n{number}n" for number in itertools.count())


@dataclasses.dataclass(frozen=True)
class Login:
    user: str = "eve"
    tenant: str = "/"
    grants: tuple = ALL

    def token(self):
        claims = {"sub": self.user, "tenant": self.tenant, "grants": self.grants}
        return jwt.encode({"iss": "test", "aud": "mq", "exp": time.time() + 600, **claims}, SECRET)


FIRST = Login()
# The second logins, for the kinds of resources that a path needs.
SECOND_LOGINS = {
    "the same rights": lambda kinds: FIRST,
    "fewer rights": lambda kinds: Login(grants=tuple(grant for grant in ALL if grant.split()[2] not in kinds)),
    "a deny": lambda kinds: Login(grants=(*ALL, f"deny consume,publish {kinds[0]} n**")),
    "another user": lambda kinds: Login(user="mallory"),
    "another tenant": lambda kinds: Login(tenant="other"),
}
PATHS = {}


def path(protocol, *kinds):
    """Registers a function that logs in twice, and returns whether the message got through."""

    def register(function):
        PATHS[f"{protocol}: {function.__name__}"] = (function, kinds or ("subject", "stream"))
        return function

    return register


class Refused(Exception):
    """The server has refused the second login."""


class Run(contextlib.ExitStack):
    """One cell of the matrix. Its subject, stream and queue have the same name."""

    def __init__(self, server, second):
        super().__init__()
        self.server, self.second, self.name = server, second, next(NAMES)
        self.channel = server.channel
        self.channel.queue_declare(self.name, durable=True)
        self.callback(self.channel.queue_delete, self.name)
        assert server.api.request("PUT", f"streams/{self.name}", {"filters": [self.name]})[0] == 201
        self.callback(server.api.request, "DELETE", f"streams/{self.name}")

    def publish(self):
        self.channel.basic_publish("amq.topic", self.name, PAYLOAD, PERSISTENT)

    def enqueue(self, properties=None):
        self.channel.basic_publish("", self.name, PAYLOAD, properties)

    def await_deliveries(self, round_trip=lambda: None):
        """Waits until a client has received what is due. Any worker can hold a delivery, so each has to answer."""
        for _ in range(ROUND_TRIPS):
            for client in self.server.client_per_worker:
                client.ping()
            round_trip()

    def is_queued(self):
        return self.channel.basic_get(self.name, auto_ack=True)[2] == PAYLOAD

    def built_in_users(self):
        """Returns a user for the first login, and a function that returns the user for the second.

        SCRAM and access keys need built-in users, whose rights are in the policy instead of a token.
        """

        def put_user(login):
            name = f"{self.name}-{login.user}" + ("" if login.tenant == "/" else f"-{login.tenant}")
            fields = {"grants": login.grants} | ({} if login.tenant == "/" else {"tenant": login.tenant})
            assert self.server.api.request("PUT", f"users/{name}", fields)[0] == 200
            return name

        return put_user(FIRST), lambda: put_user(self.second)


class Mqtt(mqtt.RawClient):
    """An MQTT 5 client that collects the messages that it receives."""

    def __init__(self, run):
        super().__init__(run.server.address("mqtt"))
        run.enter_context(self)
        self.run, self.messages = run, b""

    def call(self, data):
        """Returns the type and the body of the next packet other than PUBLISH."""
        self.send(data)
        while (received := self.packet())[0] >> 4 == 3:
            self.messages += received[1]
        return received

    def resume_session(self, login):
        head = text("MQTT") + bytes([5, 0xC0, 0, 0, 5, 0x11]) + struct.pack("!I", 60)
        _, connack = self.call(packet(0x10, head + text(self.run.name) + text(login.user) + text(login.token())))
        if connack[1] != 0:
            raise Refused

    def scram(self, user, is_renewal):
        def properties(kind, data):
            return mqtt.properties(kind, AuthenticationMethod="SCRAM-SHA-256", AuthenticationData=data)

        scram = Scram("SCRAM-SHA-256", user, PASSWORD)
        if is_renewal:
            _, challenge = self.call(mqtt.auth_packet(0x19, properties("AUTH", scram.first)))
        else:
            _, challenge = self.call(mqtt.connect_packet(props=properties("CONNECT", scram.first)))

        proof = scram.final(mqtt.read_properties("AUTH", challenge[1:]).AuthenticationData)
        if self.call(mqtt.auth_packet(0x18, properties("AUTH", proof)))[0] == 0xE0:
            raise Refused

    def received(self):
        self.run.await_deliveries(lambda: self.call(packet(0xC0, b"")))
        return PAYLOAD in self.messages


@path("mqtt")
def reauthenticated_subscription(run):
    def set_password(user):
        assert run.server.api.request("PUT", f"users/{user}/password", {"password": PASSWORD})[0] == 204

    first, change_user = run.built_in_users()
    set_password(first)
    client = Mqtt(run)
    client.scram(first, is_renewal=False)
    client.call(mqtt.subscribe_packet(run.name))

    if (second := change_user()) != first:
        set_password(second)
    client.scram(second, is_renewal=True)
    run.publish()
    return client.received()


def mqtt_resumes(run, topic):
    client = Mqtt(run)
    client.resume_session(FIRST)
    client.call(mqtt.subscribe_packet(topic, qos=1))

    # The message is still in flight when the second connection takes the session over.
    run.publish()
    assert client.received()
    client = Mqtt(run)
    client.resume_session(run.second)
    return client.received()


@path("mqtt")
def resumed_session(run):
    return mqtt_resumes(run, run.name)


@path("mqtt", "subject", "stream", "queue")
def resumed_shared_subscription(run):
    return mqtt_resumes(run, f"$share/g/{run.name}")


class Nats(nats.RawClient):
    def __init__(self, run):
        super().__init__(run.server.address("nats"), auth_token=FIRST.token())
        run.enter_context(self)
        self.run, self.lines = run, []
        self.inbox = f"_INBOX.{run.name:x<22}"

    def call(self, command=""):
        self.send(command + "PING\r\n")
        while (line := self.next_line()) != b"PONG":
            if line is None:
                raise Refused
            self.lines.append(line)

    def request(self, subject, body):
        body = json.dumps(body)
        self.call(f"SUB {self.inbox} 1\r\nPUB {subject} {self.inbox} {len(body)}\r\n{body}\r\n")

    def renew(self, subscription):
        """Sends a second CONNECT, which ends all subscriptions, and subscribes again."""
        options = {"verbose": False, "headers": True, "auth_token": self.run.second.token()}
        self.call(f"CONNECT {json.dumps(options)}\r\nSUB {subscription} 1\r\n")

    def received(self):
        self.run.await_deliveries(self.call)
        return any(PAYLOAD in line for line in self.lines)


def nats_request(run, subject, body):
    """Sends a request as the administrator, and asserts that it succeeds."""
    client = run.server.client_per_worker[0]
    client.send(f"PUB {subject} {run.server.inbox} {len(body)}\r\n{body}\r\n")
    response = json.loads(client.message()[4])
    assert not response.get("error"), response


@path("nats")
def subscription(run):
    client = Nats(run)
    client.call(f"SUB {run.name} 1\r\n")
    client.renew(run.name)
    run.publish()
    return client.received()


@path("nats")
def waiting_pull(run):
    config = {"stream_name": run.name, "config": {"durable_name": "c", "ack_policy": "explicit"}}
    nats_request(run, f"$JS.API.CONSUMER.CREATE.{run.name}.c", json.dumps(config))
    client = Nats(run)
    client.request(f"$JS.API.CONSUMER.MSG.NEXT.{run.name}.c", {"batch": 1})
    client.renew(client.inbox)
    run.publish()
    return client.received()


@path("nats", "mailbox")
def waiting_mailbox_fetch(run):
    nats_request(run, "$mq9.AI.MAILBOX.CREATE", json.dumps({"name": run.name}))
    client = Nats(run)
    fetch = {"deliver": "earliest", "encoding": "text", "config": {"max_wait_ms": 60_000}}
    client.request(f"$mq9.AI.MSG.FETCH.{run.name}", fetch)
    client.renew(client.inbox)
    nats_request(run, f"$mq9.AI.MSG.SEND.{run.name}", PAYLOAD.decode())

    # The service runs its calls in order, so this response follows that to the fetch.
    nats_request(run, f"$mq9.AI.MAILBOX.INFO.{run.name}", "{}")
    if run.second == FIRST:
        wait_until(client.received, "the fetch returns the message")
    return client.received()


class Kafka(kafka.RawClient):
    def __init__(self, run):
        super().__init__(run.server.address("kafka"))
        run.enter_context(self)
        self.run = run
        self.finish_login(self.start_login(FIRST))

    def start_login(self, login):
        handshake = self.send("SaslHandshake", 1, mechanism="OAUTHBEARER")
        message = f"n,,\1auth=Bearer {login.token()}\1\1".encode()
        return handshake, self.send("SaslAuthenticate", 1, auth_bytes=message)

    def finish_login(self, requests):
        if [self.response_to(request).error_code for request in requests] != [0, 0]:
            raise Refused

    def response_to(self, request):
        """Like `receive`, when later requests were sent too."""
        (size,) = struct.unpack(">i", self.exactly(4))
        data = self.exactly(size)
        return kafka.parse_response(request, data, struct.unpack_from(">i", data)[0])


def kafka_logins(server):
    """Returns the number of logins through Kafka that have succeeded or failed."""
    nodes = server.cluster.nodes if IS_CLUSTER else [server]
    lines = [line for node in nodes for line in node.http("/metrics", server.api.headers)[1].splitlines()]
    return sum(float(line.split()[-1]) for line in lines if line.startswith('robust_logins_total{protocol="kafka"'))


@path("kafka", "stream", "subject")
def waiting_fetch(run):
    client = Kafka(run)
    fetch = client.send("Fetch", 11, **kafka.fetch_fields([kafka.fetch_topic(run.name, [(0, 0)])], 20_000))
    # The responses keep their order, so the result of the login is known only after that of the fetch.
    logins = kafka_logins(run.server)
    login = client.start_login(run.second)
    wait_until(lambda: kafka_logins(run.server) > logins, "the login is decided")
    run.await_deliveries()

    run.publish()
    records = client.response_to(fetch).responses[0].partitions[0].records
    client.finish_login(login)
    return PAYLOAD in bytes(records or b"")


@path("kafka", "stream", "subject")
def open_transaction(run):
    client = Kafka(run)
    fields = {"producer_id": -1, "producer_epoch": -1, "transaction_timeout_ms": 60_000}
    producer = client.call("InitProducerId", 5, transactional_id=run.name, **fields)
    fields = {"producer_id": producer.producer_id, "producer_epoch": producer.producer_epoch}
    data = kafka.batch([(None, PAYLOAD, [])], "none", *fields.values(), 0, transactional=True)
    assert kafka.produce(client, run.name, data, 12, transactional_id=run.name).error_code == 0

    client.finish_login(client.start_login(run.second))
    error = client.call("EndTxn", 5, transactional_id=run.name, committed=True, **fields).error_code

    # A refused commit must not block the readers until the transaction times out.
    described = Kafka(run).call("DescribeTransactions", 0, transactional_ids=[run.name])
    assert described.transaction_states[0].transaction_state == ("CompleteAbort" if error else "CompleteCommit")
    return error == 0


@path("kafka", "stream", "subject")
def transactional_offsets(run):
    client = Kafka(run)
    fields = {"producer_id": -1, "producer_epoch": -1, "transaction_timeout_ms": 60_000}
    producer = client.call("InitProducerId", 5, transactional_id=run.name, **fields)
    fields = {"producer_id": producer.producer_id, "producer_epoch": producer.producer_epoch}

    topic_type = kafka.REQUESTS["TxnOffsetCommitRequest"].TxnOffsetCommitRequestTopic
    partition = topic_type.TxnOffsetCommitRequestPartition(partition_index=0, committed_offset=0)
    topics = [topic_type(name=run.name, partitions=[partition])]
    added = client.call("TxnOffsetCommit", 5, transactional_id=run.name, group_id=run.name, topics=topics, **fields)
    assert added.topics[0].partitions[0].error_code == 0

    client.finish_login(client.start_login(run.second))
    return client.call("EndTxn", 5, transactional_id=run.name, committed=True, **fields).error_code == 0


class Amqp:
    def __init__(self, run):
        self.run = run
        self.connection = amqp.connect(run.server.address("amqp"), "", FIRST.token())
        self.channel = self.connection.channel()
        run.callback(lambda: self.connection.is_open and self.connection.close())

    def renew(self):
        try:
            self.connection.update_secret(self.run.second.token(), "renewal")
        except pika.exceptions.ConnectionClosedByBroker as closed:
            assert closed.reply_code == 530, closed
            raise Refused from closed

    def consumes(self, queue, publish, **options):
        consumer = amqp.Consumer(self.channel, queue, **options)
        self.renew()
        publish()
        self.run.await_deliveries(lambda: self.channel.basic_qos(prefetch_count=10))
        self.connection.process_data_events(0)
        return [body for _, _, body in consumer.got] == [PAYLOAD]

    def get(self):
        """Returns the tag of a new message, which is not settled."""
        self.run.enqueue(PERSISTENT)
        return self.channel.basic_get(self.run.name)[0].delivery_tag

    def has_removed_message(self):
        """The connection stays open, so that only a lost permission can have requeued the message."""
        self.run.await_deliveries(self.connection.channel)
        return not self.run.is_queued()


@path("amqp", "queue")
def consumer(run):
    return Amqp(run).consumes(run.name, run.enqueue)


@path("amqp")
def bound_exclusive_queue(run):
    client = Amqp(run)
    queue = client.channel.queue_declare("", exclusive=True).method.queue
    client.channel.queue_bind(queue, "amq.topic", run.name)
    return client.consumes(queue, run.publish)


@path("amqp", "queue", "stream")
def stream_queue_consumer(run):
    queue = f"{run.name}-log"
    run.channel.queue_declare(queue, durable=True, arguments={"x-queue-type": "stream"})
    run.callback(run.channel.queue_delete, queue)
    client = Amqp(run)
    client.channel.basic_qos(prefetch_count=10)
    first = {"x-stream-offset": "first"}
    return client.consumes(queue, lambda: run.channel.basic_publish("", queue, PAYLOAD), arguments=first)


@path("amqp", "queue")
def transaction(run):
    client = Amqp(run)
    client.channel.tx_select()
    client.channel.basic_publish("", run.name, PAYLOAD)
    client.renew()
    with contextlib.suppress(pika.exceptions.ChannelClosedByBroker):
        client.channel.tx_commit()
    return run.is_queued()


@path("amqp", "queue")
def acknowledgement(run):
    client = Amqp(run)
    tag = client.get()
    client.renew()
    client.channel.basic_ack(tag)
    return client.has_removed_message()


@path("amqp", "queue")
def rejection(run):
    client = Amqp(run)
    tag = client.get()
    client.renew()
    client.channel.basic_reject(tag, requeue=False)
    return client.has_removed_message()


@path("amqp", "queue")
def transaction_of_acknowledgements(run):
    client = Amqp(run)
    client.channel.tx_select()
    client.channel.basic_ack(client.get())
    client.renew()
    with contextlib.suppress(pika.exceptions.ChannelClosedByBroker):
        client.channel.tx_commit()
    return client.has_removed_message()


@contextlib.contextmanager
def amqp10_client(run):
    """Yields a connection and a function that renews its login. The block ends early if the server ends a link."""
    with amqp10.connect(run.server.address("amqp"), FIRST.user, FIRST.token()) as connection:
        management = amqp10.LinkPair(connection)

        def renew():
            try:
                assert management("PUT", "/auth/tokens", run.second.token().encode())[0] == 204
            except ConnectionException as closed:
                if isinstance(closed, LinkDetached):
                    raise
                raise Refused from closed

        try:
            yield connection, renew
        except LinkDetached as detached:
            assert detached.condition in ("amqp:unauthorized-access", "amqp:resource-deleted"), detached


def amqp10_receives(run, address, publish, **options):
    with amqp10_client(run) as (connection, renew):
        link = amqp10.receiver(connection, address, **options)
        renew()
        publish()
        run.await_deliveries()
        link.drain(1)
        connection.wait(lambda: link.credit == 0)
    return bool(link.fetcher.has_message)


@path("amqp 1.0", "queue")
def queue_source(run):
    return amqp10_receives(run, f"/queues/{run.name}", run.enqueue)


@path("amqp 1.0")
def topic_source(run):
    return amqp10_receives(run, f"/topic/{run.name}", run.publish)


@path("amqp 1.0")
def durable_subscription(run):
    return amqp10_receives(run, f"/topic/{run.name}", run.publish, options=DurableSubscription())


@path("amqp 1.0", "queue")
def queue_target(run):
    with amqp10_client(run) as (connection, renew):
        link = amqp10.sender(connection, f"/queues/{run.name}")
        renew()
        amqp10.send(link, PAYLOAD)
    return run.is_queued()


@path("amqp 1.0", "queue")
def disposition(run):
    run.enqueue(PERSISTENT)
    with amqp10_client(run) as (connection, renew):
        link = amqp10.receiver(connection, f"/queues/{run.name}")
        link.receive()
        renew()
        link.accept()
        link.close()
    run.await_deliveries()
    return not run.is_queued()


@path("rocketmq", "stream", "subject")
def further_request(run):
    def access_key(user):
        created = run.server.api.request("POST", f"users/{user}/access-keys")[1]
        return created["access_key"], created["secret_key"]

    first, change_user = run.built_in_users()
    client = run.enter_context(RemotingClient(run.server.address("rocketmq_remoting"), *access_key(first)))
    assert client.send(run.name, b"first")["code"] == 0

    if (second := change_user()) != first:
        client.key, client.secret = access_key(second)
    return client.send(run.name, PAYLOAD)["code"] == 0


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    server = start_server(tmp_path_factory.mktemp("logins"), more=CONFIG)
    with contextlib.closing(server):
        admin = Login(user="admin", grants=(*ALL, "allow all admin **")).token()
        server.api = Api(server, token=admin)
        assert server.api.request("PUT", "tenants/other")[0] < 300
        count = WORKERS * (3 if IS_CLUSTER else 1)
        server.client_per_worker = [
            nats.RawClient(server.address("nats"), auth_token=admin).ping() for _ in range(count)
        ]
        server.inbox = "_INBOX.administrator"
        server.client_per_worker[0].send(f"SUB {server.inbox} 1\r\n").ping()
        server.channel = amqp.connect(server.address("amqp"), "", admin, heartbeat=0).channel()
        server.channel.confirm_delivery()
        yield server


@pytest.mark.parametrize("name", PATHS)
def test_only_the_same_login_keeps_access(broker, name):
    access, kinds = PATHS[name]
    wrong = []
    for title, second_login in SECOND_LOGINS.items():
        second = second_login(kinds)
        with Run(broker, second) as run:
            try:
                outcome = "got through" if access(run) else "was stopped"
            except Refused:
                outcome = "was refused"

        if second == FIRST:
            expected = ["got through"]
        elif (second.user, second.tenant) == (FIRST.user, FIRST.tenant):
            expected = ["was stopped"]
        else:
            # A new connection or a single request can fail in other ways than a renewal.
            expected = ["was refused", "was stopped"] if "resumed" in name or "rocketmq" in name else ["was refused"]
        if outcome not in expected:
            wrong.append(f"with {title}, the client {outcome}")
    assert not wrong, "\n".join(wrong)
