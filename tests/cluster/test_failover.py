"""Clients of a surviving node stay connected while the leader changes."""

import asyncio
import contextlib
import itertools
import json
import resource
import select
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka
import nats as nats_py
import pytest

from devices import Devices
from harness import amqp, kafka, mqtt, nats
from harness.api import Api
from harness.certificates import CertificateAuthority
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.scram import Scram
from harness.waiting import let_time_pass, wait_until
from operations import nats_request

pytestmark = pytest.mark.core

SERVER_SHUTTING_DOWN, SESSION_TAKEN_OVER, ADMINISTRATIVE_ACTION = 0x8B, 0x8E, 0x98
REQUEST_TIMED_OUT = 7
PINGREQ, PINGRESP = b"\xc0\0", (0xD0, b"")
PASSWORD, SCRAM = "correct horse", "SCRAM-SHA-256"
# In seconds: the pause between two messages of a client, a node's wait for a leader, and a leader's wait for a client.
PACE, WAIT_FOR_LEADER, WAIT_FOR_CLIENT = 0.01, 15, 30


@pytest.fixture(params=["cluster", "sharded"])
def any_cluster(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def patient(empty):
    """Three voters that start no election of their own on a busy machine."""
    empty.options["settings"] = {"heartbeat_interval": "400ms", "election_timeout": "2s"}
    return empty.found()


def failover_metric(node, name):
    return node.metric(f"robust_cluster_failover_{name}_connections_total")


def await_resumed(nodes):
    def is_done():
        return not any(node.metric("robust_cluster_interrupted_connections") for node in nodes)

    wait_until(is_done, "no connection is interrupted", SETTLE_TIMEOUT, interval=0.1)


def with_will(node, name, **options):
    will = {"topic": f"wills/{name}", "payload": "gone", "qos": 1}
    return mqtt.Client(node.address("mqtt"), client_id=name, will=will, **options)


@contextlib.contextmanager
def watching_wills(node):
    """Returns a function that lists the clients whose wills have been published since its last call."""
    with mqtt.Client(node.address("mqtt"), client_id="watcher", expiry=600) as watcher:
        watcher.subscribe("wills/+", 1)

        def published():
            watcher.publish("wills/end", b"", 1)
            return sorted(set(iter(lambda: watcher.next().topic.removeprefix("wills/"), "end")))

        yield published


class Traffic:
    """Stock clients that cannot reconnect. Each method runs until `stopping`, and checks what it has seen."""

    def __init__(self):
        self.stopping, self.progress = threading.Event(), {}

    def numbers(self, name):
        number = 0
        while not self.stopping.wait(PACE):
            yield number
            number = self.progress[name] = number + 1

    def mqtt(self, name, source, target, qos, version, clean):
        options = {"version": version, "clean": clean, "expiry": 0 if clean else 600, "keepalive": 5}
        with with_will(target, f"to-{name}", **options) as reader, with_will(source, name, **options) as writer:
            reader.subscribe(name, qos)
            count = 0

            def await_acknowledgements(missing):
                def is_done():
                    assert writer.ended.empty(), f"{name} was disconnected"
                    return len(writer.published) >= count - missing

                wait_until(is_done, f"{name} is acknowledged", SETTLE_TIMEOUT)

            for number in self.numbers(name):
                writer.paho.publish(name, str(number), qos)
                count += 1
                await_acknowledgements(missing=10)
            await_acknowledgements(missing=0)
            writer.publish(name, "end", qos)
            received = [int(payload) for payload in iter(lambda: reader.next().payload, b"end")]
            assert (received if qos == 2 else list(dict.fromkeys(received))) == list(range(count))
            assert reader.ended.empty() and writer.ended.empty()

    def jetstream(self, name, node, _other):
        async def run():
            connection = await nats_py.connect("nats://{}:{}".format(*node.address("nats")), allow_reconnect=False)
            stream, pulled, pushed = connection.jetstream(timeout=SETTLE_TIMEOUT), set(), set()
            await stream.add_stream(name=name, subjects=[name])
            config = nats_py.js.api.ConsumerConfig
            consumer = await stream.pull_subscribe(name, "pull", config=config(ack_wait=2))

            async def on_pushed(message):
                pushed.add(int(message.data))

            async def pull():
                while True:
                    with contextlib.suppress(TimeoutError):
                        for message in await consumer.fetch(10, timeout=1):
                            pulled.add(int(message.data))
                            await message.ack()

            await stream.subscribe(name, durable="push", cb=on_pushed, config=config(ack_wait=2))
            pulling, count = asyncio.create_task(pull()), 0
            for number in self.numbers(name):
                stored = await stream.publish(name, b"%d" % number, headers={"Nats-Msg-Id": str(number)})
                assert stored.seq == (count := number + 1)
            end = time.monotonic() + SETTLE_TIMEOUT
            while not pulled == pushed == set(range(count)):
                assert time.monotonic() < end, (count, len(pulled), len(pushed), pulling)
                await asyncio.sleep(0.05)
            assert connection.is_connected
            pulling.cancel()
            await connection.close()

        asyncio.run(run())

    def librdkafka(self, name, node, other):
        settings = {"bootstrap.servers": kafka.bootstrap(node, other), "log_level": 0}
        with kafka.RawClient(node.address("kafka")) as wire:
            kafka.create_topic(wire, name)
        producer, results = confluent_kafka.Producer(settings | {"enable.idempotence": True}), []
        consumer = confluent_kafka.Consumer(settings | {"group.id": name, "enable.auto.commit": False})
        consumer.assign([confluent_kafka.TopicPartition(name, 0, 0)])
        for number in self.numbers(name):
            producer.produce(name, str(number), on_delivery=lambda error, _: results.append(error))
            producer.poll(0)
        assert producer.flush(SETTLE_TIMEOUT) == 0 and set(results) == {None}
        received = consumer.consume(len(results), SETTLE_TIMEOUT)
        assert [int(message.value()) for message in received] == list(range(len(results)))
        consumer.close()

    def kafka_connection(self, name, node, _other):
        """librdkafka hides its connections, so this client shows that one stays open."""
        with kafka.RawClient(node.address("kafka")) as wire:
            wire.socket.settimeout(SETTLE_TIMEOUT)
            kafka.create_topic(wire, name)
            for _ in self.numbers(name):
                assert kafka.produce(wire, name, kafka.batch([(None, b"x", [])])).error_code in (0, REQUEST_TIMED_OUT)
                assert kafka.fetch(wire, name, wait_ms=0).error_code == 0


@contextlib.contextmanager
def traffic(first, second, clean=False):
    """Runs clients on two nodes. Returns a function that waits until each has sent some more messages."""
    clients, running = Traffic(), {}

    def await_progress():
        before = dict(clients.progress)

        def has_progressed():
            [each.result() for each in running.values() if each.done()]
            return all(clients.progress.get(name, 0) > before.get(name, 0) + 10 for name in running)

        wait_until(has_progressed, "every client makes progress", SETTLE_TIMEOUT)

    with ThreadPoolExecutor(16) as pool:
        try:
            for node, other, version in ((first, second, mqtt.V311), (second, first, mqtt.V5)):
                for qos in (1, 2):
                    name = f"qos{qos}-{node}"
                    running[name] = pool.submit(clients.mqtt, name, node, other, qos, version, clean)
                for client in (clients.jetstream, clients.librdkafka, clients.kafka_connection):
                    name = f"{client.__name__}-{node}"
                    running[name] = pool.submit(client, name, node, other)
            await_progress()
            yield await_progress
        finally:
            clients.stopping.set()
        [each.result() for each in running.values()]


def test_idle_clients_survive_a_killed_leader(patient):
    first, second = patient.others(patient.settle())
    with (
        watching_wills(first) as wills,
        with_will(second, "device", clean=False, expiry=600) as device,
        nats.RawClient(second.address("nats")) as core,
        kafka.RawClient(first.address("kafka")) as wire,
    ):
        device.subscribe("plant", 2)
        core.send("SUB plant 1\r\n").ping()
        kafka.create_topic(wire, "orders")
        began = time.monotonic()
        patient.fail_over()
        await_resumed([first, second])
        if time.monotonic() - began > WAIT_FOR_LEADER and any(failover_metric(of, "closed") for of in (first, second)):
            pytest.skip("the election took longer than a node waits for a leader")
        device.publish("plant", "hello", 2)
        assert (device.next().payload, core.message()[-1], wills()) == (b"hello", b"hello", [])
        assert kafka.produce(wire, "orders", kafka.batch([(None, b"x", [])])).error_code == 0
        assert device.ended.empty()


@pytest.mark.slow
def test_clients_survive_a_killed_leader_and_a_transfer(any_cluster):
    cluster = any_cluster
    first, second = survivors = cluster.others(cluster.settle())
    with (
        watching_wills(first) as wills,
        with_will(first, "transient") as transient,
        mqtt.Client(second.address("mqtt")) as acknowledging,
        nats.RawClient(second.address("nats")) as core,
    ):
        transient.subscribe("live", 0)
        acknowledging.subscribe("live", 1)
        core.send("SUB live 1\r\n").ping()
        channel = amqp.connect(first.address("amqp")).channel()
        with traffic(first, second) as await_progress:
            cluster.fail_over()
            await_resumed(survivors)
            await_progress()
            # This node has taken the leadership over, and now gives it up.
            cluster.hand_over()
            await_resumed(survivors)
            await_progress()
        transient.publish("live", "hello", 1)
        assert (transient.next().payload, core.message()[-1], wills()) == (b"hello", b"hello", [])
        assert acknowledging.ended.get_nowait().value == SERVER_SHUTTING_DOWN
        channel.queue_declare("continues")
    assert all(failover_metric(node, "resumed") >= 12 for node in survivors)
    assert failover_metric(second, "closed") >= 1


@pytest.mark.slow
def test_clients_survive_a_paused_leader_on_every_node(cluster):
    leader = cluster.settle()
    other = cluster.others(leader)[0]
    with watching_wills(other) as wills, mqtt.Client(leader.address("mqtt")) as live:
        live.subscribe("transient-wills", 0)
        will = {"topic": "transient-wills", "payload": "gone", "qos": 0}
        with mqtt.Client(other.address("mqtt"), will=will) as device, with_will(leader, "near", expiry=60) as near:
            leader.pause()
            cluster.settle(cluster.others(leader))
            leader.resume()
            cluster.settle()
            await_resumed(cluster.nodes)
            near.publish("alive", b"", 1)
            device.publish("transient-wills", "alive", 1)
            assert (live.next().payload, wills()) == (b"alive", [])


def add_broker(cluster):
    """Starts a node without a replica, which a test can pause without losing the quorum."""
    node = cluster.add(roles=("broker",))
    node.start()
    cluster.settle()
    return node


@pytest.fixture
def broker(cluster):
    return add_broker(cluster)


@contextlib.contextmanager
def missed_failover(cluster, broker):
    """Replaces the leader while a broker is paused, and returns the new one. The broker continues afterwards."""
    leader = cluster.settle()
    broker.pause()
    leader.kill()
    yield cluster.settle(cluster.others(broker))
    broker.resume()


@pytest.mark.slow
def test_replayed_claim_does_not_displace_a_newer_connection(cluster, broker):
    with contextlib.ExitStack() as stack:

        def connect(node, name):
            expiry = 600 if name != "clean" else None
            return stack.enter_context(mqtt.Client(node.address("mqtt"), client_id=name, clean=False, expiry=expiry))

        old = {name: connect(broker, name) for name in ("durable", "clean", "visited", "untouched")}
        with missed_failover(cluster, broker) as leader:
            new = [connect(leader, name) for name in ("durable", "clean")]
            connect(leader, "visited").disconnect()
        codes = {name: old[name].ended.get(timeout=10).value for name in ("durable", "clean", "visited")}
        assert codes == {"durable": SESSION_TAKEN_OVER, "clean": SESSION_TAKEN_OVER, "visited": SERVER_SHUTTING_DOWN}
        for client in (*new, old["untouched"]):
            client.publish("alive", b"", 1)


@pytest.mark.slow
def test_login_is_restored_unless_its_user_has_changed(cluster, broker):
    assert Api(broker).request("POST", "setup", {"user": "admin", "password": PASSWORD})[0] == 201
    admin = Api(broker, "admin", PASSWORD)
    assert admin.request("PUT", "tenants/acme")[0] == 200

    def create(api, name):
        grants = ["allow publish subject **", "allow consume subject **"]
        status, user = api.request("PUT", f"users/{name}", {"tenant": "acme", "grants": grants})
        assert status == 200, user
        assert api.request("PUT", f"users/{name}/password", {"password": PASSWORD})[0] == 204

    def connect(node, name):
        client = mqtt.Client(node.address("mqtt"))
        client.paho.username_pw_set(name, PASSWORD)
        return client.connect()

    clients = {}
    for name in ("kept", "deleted", "banned", "replaced"):
        create(admin, name)
        clients[name] = connect(broker, name)
    clients["kept"].subscribe("plant", 0)
    with missed_failover(cluster, broker) as leader:
        admin = Api(leader, "admin", PASSWORD)
        assert admin.request("PUT", "bans/user:banned", {})[0] == 200
        assert [admin.request("DELETE", f"users/{name}")[0] for name in ("deleted", "replaced")] == [204, 204]
        create(admin, "replaced")
    for name in ("deleted", "banned", "replaced"):
        assert clients[name].ended.get(timeout=10).value == ADMINISTRATIVE_ACTION, name
    await_resumed([broker])
    with connect(leader, "kept") as in_tenant, clients["kept"] as kept:
        in_tenant.publish("plant", "hello", 1)
        assert kept.next().payload == b"hello"


class Logins:
    """Opens connections that have logged in. Each method returns a function that tells whether one is still served."""

    def __init__(self, stack, node, admin, authority):
        self.stack, self.node, self.admin, self.authority = stack, node, admin, authority

    def create_user(self, name, tenant):
        grants = [f"allow all {kind} **" for kind in ("subject", "stream")]
        assert self.admin.request("PUT", f"users/{name}", {"tenant": tenant, "grants": grants})[0] == 200
        # A user with a password cannot log in with a certificate.
        if "certificate" not in name:
            assert self.admin.request("PUT", f"users/{name}/password", {"password": PASSWORD})[0] == 204

    def mqtt(self, client, name):
        self.stack.enter_context(client).subscribe(name, 0)

        def is_served():
            number = client.paho.publish(name, "hello", 1).mid
            wait_until(
                lambda: number in client.published or client.ended.qsize(), f"{name} is answered", SETTLE_TIMEOUT
            )
            return client.ended.empty() and client.next().payload == b"hello"

        return is_served

    def password(self, name):
        client = mqtt.Client(self.node.address("mqtt"))
        client.paho.username_pw_set(name, PASSWORD)
        return self.mqtt(client, name)

    def certificate(self, name):
        client = mqtt.Client(self.node.address("mqtt tls"))
        client.paho.tls_set_context(self.authority.context(*self.authority.sign(name, name)))
        return self.mqtt(client, name)

    def token(self, name):
        status, created = Api(self.node, name, PASSWORD).request("POST", "tokens", {"name": "laptop"})
        assert status == 201, created
        client = self.stack.enter_context(nats.RawClient(self.node.address("nats"), auth_token=created["token"]))
        client.send(f"SUB {name} 1\r\n").ping()
        return lambda: (client.send(f"PUB {name} 0\r\n\r\n").next_line() or b"").startswith(b"MSG ")

    def scram(self, name):
        wire, scram = (
            self.stack.enter_context(kafka.RawClient(self.node.address("kafka"))),
            Scram(SCRAM, name, PASSWORD),
        )
        assert wire.call("SaslHandshake", 1, mechanism=SCRAM).error_code == 0
        challenge = wire.call("SaslAuthenticate", 1, auth_bytes=scram.first).auth_bytes
        assert scram.verify_server(wire.call("SaslAuthenticate", 1, auth_bytes=scram.final(challenge)).auth_bytes)
        kafka.create_topic(wire, name)

        def is_served():
            if select.select([wire.socket], [], [], 0)[0]:
                return False
            return kafka.produce(wire, name, kafka.batch([(None, b"x", [])])).error_code == 0

        return is_served


@pytest.mark.slow
@pytest.mark.parametrize("data_shards", [1, 3])
def test_every_kind_of_login_survives_unless_its_user_is_removed(tmp_path, data_shards):
    authority = CertificateAuthority(tmp_path / "certificates")
    certificate, key = authority.sign("server", "localhost", *(f"IP:127.0.0.{number}" for number in range(1, 5)))
    more = f'[tls]\nkeys = ["{key}"]\ncertificates = ["{certificate}"]\n'
    more += f'client_ca_file = "{authority.ca}"\nclient_certificates = "optional"\n'
    with contextlib.ExitStack() as stack:
        cluster = Cluster(tmp_path, data_shards=data_shards, more=more, tls=True)
        stack.callback(cluster.close)
        stack.callback(lambda: print(cluster.log()))
        assert Api(cluster.found().nodes[0]).request("POST", "setup", {"user": "admin", "password": PASSWORD})[0] == 201
        # The setup is refused once certificates can name users.
        cluster.options["more"] += '[security]\nanonymous = "never"\ncertificate_user = "common_name"\n'
        for node in cluster.nodes:
            node.kill()
            node.more = cluster.options["more"]
            node.start()
        broker = add_broker(cluster)
        logins, kept, removed = Logins(stack, broker, Api(broker, "admin", PASSWORD), authority), {}, {}
        assert logins.admin.request("PUT", "tenants/acme?shard=1")[0] == 200
        for login, tenant in itertools.product(
            (logins.password, logins.scram, logins.token, logins.certificate), ("", "acme")
        ):
            for group, clients in (("kept", kept), ("removed", removed)):
                name = f"{group}-{login.__name__}{tenant}"
                logins.create_user(name, tenant)
                clients[name] = login(name)
        with missed_failover(cluster, broker) as leader:
            admin = Api(leader, "admin", PASSWORD)
            assert {admin.request("DELETE", f"users/{name}")[0] for name in removed} == {204}
        wait_until(lambda: failover_metric(broker, "resumed") >= len(kept), "the logins are restored", SETTLE_TIMEOUT)
        cluster.settle()
        await_resumed([broker])
        assert [name for name, is_served in (kept | removed).items() if is_served()] == list(kept)


@contextlib.contextmanager
def without_quorum(cluster, broker):
    """Kills the leader and pauses a voter. Returns when the broker has noticed."""
    leader = cluster.settle()
    voter = cluster.others(leader, broker)[0]
    voter.pause()
    leader.kill()
    wait_until(lambda: broker.metric("robust_cluster_interrupted_connections"), "the connections are interrupted")
    yield
    voter.resume()
    cluster.settle()


@pytest.mark.slow
def test_node_answers_pings_and_closes_its_clients_after_the_wait(cluster, broker):
    with mqtt.RawClient(broker.address("mqtt")) as device, nats.RawClient(broker.address("nats")) as core:
        device.connect(4, "device", flags=0).socket.settimeout(2 * WAIT_FOR_LEADER)
        core.ping()
        with without_quorum(cluster, broker):
            began = time.monotonic()
            assert device.send(mqtt.publish_packet("lost", b"x", version=4) + PINGREQ).packet() == PINGRESP
            core.ping()
            assert (device.packet(), core.next_line()) == (None, None)
            assert WAIT_FOR_LEADER - 5 < time.monotonic() - began < WAIT_FOR_LEADER + 5
    assert (failover_metric(broker, "closed"), broker.metric("robust_cluster_failover_dropped_messages_total")) == (
        2,
        1,
    )


@pytest.mark.slow
def test_will_is_published_only_if_its_client_is_lost(cluster, broker):
    with watching_wills(broker) as wills, with_will(broker, "staying", expiry=1):
        leaving, dropping = (with_will(broker, name).connect() for name in ("leaving", "dropping"))
        orphan = with_will(cluster.settle(), "orphan").connect()
        with without_quorum(cluster, broker):
            leaving.disconnect()
            dropping.drop()
        orphan.drop()
        await_resumed([broker])
        assert wait_until(wills, "a will is published") == ["dropping"]
        let_time_pass(WAIT_FOR_CLIENT, "the leader waits for the clients of its predecessor")
        assert wait_until(wills, "a will is published") == ["orphan"]


@pytest.mark.slow
def test_device_that_a_failover_disconnects_cancels_its_will_by_returning(cluster):
    node = cluster.others(cluster.settle())[0]
    with watching_wills(node) as wills:
        devices = [with_will(node, name).connect() for name in ("returning", "absent")]
        for device in devices:
            device.subscribe("commands", 1)
        cluster.fail_over()
        assert [device.ended.get(timeout=SETTLE_TIMEOUT).value for device in devices] == [SERVER_SHUTTING_DOWN] * 2
        with with_will(node, "returning"):
            assert wills() == []
            assert wait_until(wills, "a will is published", 2 * WAIT_FOR_CLIENT, interval=1) == ["absent"]


@pytest.mark.slow
def test_waiting_pull_is_ended_and_mailbox_subscription_continues(cluster, broker):
    nats_request(broker, "$JS.API.STREAM.CREATE.s", json.dumps({"name": "s", "subjects": ["s"]}))
    nats_request(broker, "$JS.API.CONSUMER.CREATE.s.c", json.dumps({"stream_name": "s", "config": {"name": "c"}}))
    mailbox = nats_request(broker, "$mq9.AI.MAILBOX.CREATE", "{}")["mail_address"]
    with nats.RawClient(broker.address("nats")) as client:
        client.send(f"SUB $mq9.AI.MAILBOX.MSG.{mailbox}.* 2\r\n")
        client.send("SUB inbox 1\r\nPUB $JS.API.CONSUMER.MSG.NEXT.s.c inbox 0\r\n\r\n")
        wait_until(lambda: nats_request(broker, "$JS.API.CONSUMER.INFO.s.c")["num_waiting"], "the pull waits")
        cluster.fail_over()
        assert client.message()[3].startswith(b"NATS/1.0 409 Leadership Change")
        client.send(f"PUB $mq9.AI.MSG.SEND.{mailbox} 5\r\nhello\r\n")
        assert client.message()[1] == b"2"


@pytest.mark.performance
def test_10_000_durable_sessions_survive_killed_leaders(any_cluster, request):
    cluster, count = any_cluster, request.config.getoption("--connections")
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    brokers = [cluster.add(roles=("broker",)) for _ in range(2)]
    for broker in brokers:
        broker.start()
    cluster.settle()
    with watching_wills(brokers[0]) as wills, Devices([each.address("mqtt") for each in brokers], count) as devices:
        for _ in range(3):
            devices.await_round()
            leader, began = cluster.settle(), time.monotonic()
            leader.kill()
            cluster.settle()
            await_resumed(brokers)
            print(f"{count} sessions continued after {time.monotonic() - began:.1f} s")
            leader.start()
        devices.await_round()
        let_time_pass(WAIT_FOR_CLIENT, "a will that was not cancelled would be published by then")
        print(devices.finish())
        assert wills() == []
    assert sum(failover_metric(each, "resumed") for each in brokers) >= 3 * count
    assert [failover_metric(each, "closed") for each in brokers] == [0, 0]
