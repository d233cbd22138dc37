"""JetStream consumers with nats-py: pull, push, retention, key-value watches, objects, crashes and permissions."""

import asyncio
import hashlib
import json
import random
import secrets

import nats.errors
import pytest
from nats.js import api
from nats.js.errors import NotFoundError

from harness import kafka
from harness.api import Api
from harness.nats import RawClient, with_nats
from harness.probes import set_password
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.waiting import TIMEOUT, wait_until

pytestmark = [pytest.mark.on_shards, pytest.mark.on_bucket]

PROTOCOL = "nats"
MILLISECOND = 1_000_000


class Wire:
    """A synchronous client that shows the JSON, the status lines and the reply subjects."""

    def __init__(self, server, **connect):
        self.raw = RawClient(server.address("nats"), **connect)
        self.api, self.inbox = (f"_INBOX.{secrets.token_hex(11)}" for _ in range(2))
        self.raw.send(f"SUB {self.api} 1\r\nSUB {self.inbox} 2\r\n").ping()

    def send(self, subject, body=b"", reply=""):
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.raw.send(f"PUB {subject} {reply} {len(body)}\r\n".encode() + body + b"\r\n")

    def request(self, subject, body=b""):
        self.send(subject, body, self.api)
        _, sid, _, _, payload = self.raw.message()
        assert sid == b"1", payload
        return json.loads(payload or "{}")

    def ok(self, subject, body=b""):
        response = self.request(f"$JS.API.{subject}", body)
        assert "error" not in response, response
        return response

    def stream(self, name, messages=0, **config):
        self.ok(f"STREAM.CREATE.{name}", {"name": name, "subjects": [f"{name}.>"]} | config)
        for number in range(messages):
            self.request(f"{name}.a", b"%d" % number)

    def put(self, stream, name="c", action="", **config):
        config = {"durable_name": name, "ack_policy": "explicit"} | config
        body = {"stream_name": stream, "config": config, "action": action}
        return self.request(f"$JS.API.CONSUMER.CREATE.{stream}.{name}", body)

    def pull(self, stream, name="c", to=None, **request):
        self.send(f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{name}", request, to or self.inbox)

    def next(self):
        """Returns the status line, the other header lines, the reply subject and the payload."""
        _, _, reply, block, payload = self.raw.message()
        first, *lines = block.decode().split("\r\n")
        return first[9:], [line for line in lines if line], reply and reply.decode(), payload

    def count(self, stream):
        return self.ok(f"STREAM.INFO.{stream}")["state"]["messages"]


@pytest.fixture
def wire(server):
    client = Wire(server)
    yield client
    client.raw.close()


def test_pull_consumer_delivers_acknowledges_and_redelivers(server, token):
    async def scenario(client, other):
        js = client.jetstream()
        await js.add_stream(name=token, subjects=[f"{token}.>"])
        for number in range(4):
            await js.publish(f"{token}.{number}", b"%d" % number, headers={"N": str(number)})
        subscription = await js.pull_subscribe(f"{token}.>", "c", config=api.ConsumerConfig(ack_wait=1))
        messages = await subscription.fetch(4, TIMEOUT)
        assert [(m.subject, m.data, m.headers["N"], m.metadata.num_pending) for m in messages] == [
            (f"{token}.{n}", b"%d" % n, str(n), 3 - n) for n in range(4)
        ]
        await other.request(messages[0].reply, b"+ACK", TIMEOUT)
        await messages[1].term()
        await messages[3].nak()
        again = [(await subscription.fetch(1, TIMEOUT))[0] for _ in range(2)]
        assert sorted((m.metadata.sequence.stream, m.metadata.num_delivered) for m in again) == [(3, 2), (4, 2)]
        for message in again:
            await message.ack_sync(TIMEOUT)
        info = await subscription.consumer_info()
        assert (info.num_ack_pending, info.ack_floor.stream_seq, info.delivered.consumer_seq) == (0, 4, 6)
        assert (await js.stream_info(token)).state.consumer_count == 1
        await js.delete_consumer(token, "c")
        with pytest.raises(NotFoundError):
            await js.consumer_info(token, "c")

    with_nats(server.address("nats"), scenario)


def test_pull_request_ends_with_the_status_of_nats_server(wire, token):
    wire.stream(token)
    wire.put(token, max_batch=10, max_waiting=1)
    wire.pull(token, no_wait=True, batch=1)
    assert wire.next()[0] == "404 No Messages"
    wire.pull(token, batch=11)
    assert wire.next()[0] == "409 Exceeded MaxRequestBatch of 10"
    wire.pull(token, "missing", batch=1)
    assert wire.next()[0] == "503"
    wire.pull(token, batch=3, expires=400 * MILLISECOND, idle_heartbeat=100 * MILLISECOND)
    assert wire.next()[:2] == ("100 Idle Heartbeat", ["Nats-Last-Consumer: 0", "Nats-Last-Stream: 0"])
    while (last := wire.next())[0].startswith("100"):
        pass
    assert last[:2] == ("408 Request Timeout", ["Nats-Pending-Messages: 3", "Nats-Pending-Bytes: 0"])

    for _ in range(2):
        wire.request(f"{token}.a", b"x" * 200)
    wire.pull(token, batch=5, max_bytes=500)
    used = len(f"{token}.a") + len(wire.next()[2]) + 200
    status, headers, *_ = wire.next()
    assert (status, headers[1]) == ("409 Message Size Exceeds MaxBytes", f"Nats-Pending-Bytes: {500 - used}")

    wire.pull(token, batch=5)
    assert wire.next()[3] == b"x" * 200
    wire.pull(token, batch=5)
    assert wire.next()[0] == "409 Exceeded MaxWaiting"
    wire.send(f"$JS.API.CONSUMER.DELETE.{token}.c", reply="_INBOX.ignored")
    assert wire.next()[0] == "409 Consumer Deleted"


def test_invalid_configuration_gets_the_code_of_nats_server(wire, token):
    wire.stream(token)
    wire.put(token, "old")
    cases = [
        (10148, {"name": "old", "action": "create", "description": "other"}),
        (10149, {"action": "update"}),
        (10012, {"name": "old", "ack_policy": "all"}),
        (10138, {"filter_subjects": [f"{token}.*", f"{token}.a"]}),
        (10136, {"filter_subject": f"{token}.b", "filter_subjects": [f"{token}.a"]}),
        (10094, {"deliver_policy": "by_start_sequence"}),
        (10081, {"deliver_subject": f"{token}.loop"}),
        (10079, {"deliver_subject": "a.*"}),
        (10108, {"deliver_subject": "a", "flow_control": True}),
        (10116, {"backoff": [1, 2, 3], "max_deliver": 2}),
        (10025, {"unknown": 1}),
    ]
    assert [wire.put(token, **config)["error"]["err_code"] for _, config in cases] == [code for code, _ in cases]
    assert wire.put("missing")["error"]["err_code"] == 10059
    assert wire.ok(f"CONSUMER.NAMES.{token}")["consumers"] == ["old"]


def test_sampled_acknowledgements_are_published(own_server):
    wire, observer = Wire(own_server), Wire(own_server)
    observer.raw.send("SUB $JS.EVENT.METRIC.CONSUMER.ACK.s.c 3\r\n").ping()
    wire.stream("s", messages=4)
    wire.put("s", sample_freq="50%")
    wire.pull("s", batch=4)
    for reply in [wire.next()[2] for _ in range(4)]:
        wire.request(reply, b"+ACK")
    assert [json.loads(observer.next()[3])["stream_seq"] for _ in range(2)] == [2, 4]


def test_push_consumer_sends_headers_only_and_heartbeats(wire, token):
    wire.stream(token, messages=1)
    wire.put(token, deliver_subject=f"out{token}", headers_only=True, idle_heartbeat=100 * MILLISECOND)
    wire.raw.send(f"SUB out{token} 3\r\n")
    _, headers, reply, payload = wire.next()
    assert (headers, payload) == (["Nats-Msg-Size: 1"], b"")
    assert reply.startswith(f"$JS.ACK.{token}.c.1.1.1.")
    assert wire.next()[:2] == ("100 Idle Heartbeat", ["Nats-Last-Consumer: 1", "Nats-Last-Stream: 1"])


@pytest.mark.parametrize("prefix", ["out", "_INBOX"])
@pytest.mark.parametrize("is_first", [True, False], ids=["subscribed_first", "created_first"])
def test_push_consumer_delivers_to_another_connection(server, wire, token, prefix, is_first):
    subject = f"{prefix}.{token}.x"
    wire.stream(token, messages=1)
    with RawClient(server.address("nats")) as subscriber, RawClient(server.address("nats")) as observer:
        observer.send(f"SUB {prefix}.{token}.* 1\r\n").ping()
        if is_first:
            subscriber.send(f"SUB {subject} 1\r\n").ping()
        assert "error" not in wire.put(token, deliver_subject=subject, ack_wait=100 * MILLISECOND)
        if not is_first:
            subscriber.send(f"SUB {subject} 1\r\n")
        # In a cluster, the observer can miss the first delivery, and gets a later one.
        assert subscriber.message()[-1] == observer.message()[-1] == b"0"
    wire.ok(f"STREAM.DELETE.{token}")


def test_client_without_echo_does_not_get_its_own_stored_messages(server, wire, token):
    wire.stream(token)
    with RawClient(server.address("nats"), echo=False) as silent:
        silent.send(f"PUB {token}.first 0\r\n\r\n").ping()
        wait_until(lambda: wire.count(token), "the first message is stored")
        silent.send(f"SUB {token}.a 1\r\nSUB {token}.a workers 2\r\nSUB _INBOX.{token} 3\r\n")
        silent.send(f"PUB {token}.a 5\r\nplain\r\nPUB {token}.a _INBOX.{token} 5\r\nacked\r\n")
        _, sid, _, _, acknowledgement = silent.message()
        assert (sid, json.loads(acknowledgement)["seq"]) == (b"3", 3)
        wire.request(f"{token}.a", b"other")
        assert [silent.message()[-1] for _ in range(2)] == [b"other", b"other"]


def test_queue_group_shares_a_push_consumer(server, token):
    async def scenario(first, second):
        js = first.jetstream()
        await js.add_stream(name=token, subjects=[token])
        received = asyncio.Queue()
        for member, client in enumerate([first, second]):

            async def on_message(message, member=member):
                await received.put((int(message.data), member))

            await client.jetstream().subscribe(token, queue="workers", cb=on_message)
            await client.jetstream().consumer_info(token, "workers")
        for number in range(40):
            await js.publish(token, b"%d" % number)
        numbers, members = zip(*sorted([await received.get() for _ in range(40)]), strict=True)
        assert list(numbers) == list(range(40)) and set(members) == {0, 1}

    with_nats(server.address("nats"), scenario)


@pytest.mark.parametrize("storage", ["file", "memory"])
def test_key_listing_is_complete_while_another_client_writes(server, token, storage):
    async def scenario(reader, writer):
        bucket = await writer.jetstream().create_key_value(bucket=token, history=2, storage=storage)
        keys = {f"k{number}" for number in range(30)}
        for key in ["k0", *keys]:
            await bucket.put(key, b"first")

        async def write():
            while True:
                await bucket.put(random.choice(sorted(keys)), b"later")

        task = asyncio.create_task(write())
        view = await reader.jetstream().key_value(token)
        for _ in range(5):
            assert set(await view.keys()) == keys
        task.cancel()
        watcher = await view.watch("fresh")
        assert await watcher.updates(TIMEOUT) is None
        await bucket.put("fresh", b"1")
        await bucket.delete("fresh")
        assert [(await watcher.updates(TIMEOUT)).operation for _ in range(2)] == [None, "DEL"]
        assert [entry.value for entry in await view.history("fresh")] == [b"1", b""]

    with_nats(server.address("nats"), scenario)


def test_object_is_read_through_flow_control(server, token):
    async def scenario(client):
        store = await client.jetstream().create_object_store(token)
        data = random.randbytes(9 << 20)
        await store.put("model", data)
        await store.put("small", b"x")
        assert hashlib.sha256((await store.get("model")).data).digest() == hashlib.sha256(data).digest()
        await store.delete("model")
        assert [info.name for info in await store.list(ignore_deletes=True)] == ["small"]

    with_nats(server.address("nats"), scenario)


def test_consumer_reads_a_kafka_topic(own_server):
    with kafka.RawClient(own_server.address("kafka")) as producer:
        kafka.create_topic(producer, "shop.orders", partitions=2)
        records = [(b"key", b"%d" % number, [("h", b"v")]) for number in range(3)]
        assert kafka.produce(producer, "shop.orders", kafka.batch(records, "gzip"), partition=1).error_code == 0

    async def scenario(client):
        js, stream = client.jetstream(), "shop~orders:1"
        await js.add_consumer(stream, durable_name="c")
        messages = await (await js.pull_subscribe_bind("c", stream)).fetch(3, TIMEOUT)
        assert [(m.subject, m.data, m.headers["h"], m.metadata.stream) for m in messages] == [
            ("shop.orders", b"%d" % number, "v", stream) for number in range(3)
        ]
        await messages[0].ack_sync(TIMEOUT)
        assert (await js.consumer_info(stream, "c")).num_ack_pending == 2

    with_nats(own_server.address("nats"), scenario)


def test_confirmed_acknowledgement_survives_kill(own_server):
    wire = Wire(own_server)
    wire.stream("s", messages=6)
    config = wire.put("s", ack_wait=300 * MILLISECOND, description="kept")["config"]
    wire.pull("s", batch=5)
    replies = [wire.next()[2] for _ in range(5)]
    for reply in replies[::2]:
        wire.request(reply, b"+ACK")
    own_server.kill_and_restart()

    wire = Wire(own_server)
    info = wire.ok("CONSUMER.INFO.s.c")
    assert (info["config"], info["num_ack_pending"], info["num_pending"]) == (config, 2, 1)
    deliveries = {}
    while len(deliveries) < 3:
        wire.pull("s", batch=1)
        _, _, reply, payload = wire.next()
        deliveries[payload] = int(reply.split(".")[4])
        wire.request(reply, b"+ACK")
    assert deliveries == {b"1": 2, b"3": 2, b"5": 1}


@pytest.mark.parametrize("retention", ["workqueue", "interest"])
def test_message_at_the_delivery_limit_stays_and_is_announced(own_server, retention):
    wire, observer = Wire(own_server), Wire(own_server)
    wire.stream("s", retention=retention)
    wire.put("s", max_deliver=3, ack_wait=30_000 * MILLISECOND)
    observer.raw.send("SUB $JS.EVENT.ADVISORY.CONSUMER.*.s.c 3\r\n").ping()
    for number in range(41):
        wire.request("s.a", b"%d" % number)
    wire.pull("s", batch=49)
    for _ in range(49):
        _, _, reply, payload = wire.next()
        wire.send(reply, b"+TERM broken" if payload == b"40" else b"+ACK" if int(payload) % 10 else b"-NAK")
    advisories = sorted((json.loads(observer.next()[3]) for _ in range(5)), key=lambda event: event["stream_seq"])
    assert [(event["stream_seq"], event["deliveries"], event.get("reason")) for event in advisories] == [
        *((sequence, 3, None) for sequence in (1, 11, 21, 31)),
        (41, 1, "broken"),
    ]
    wait_until(lambda: wire.count("s") == 4, "the acknowledged messages are removed")
    # The confirmation also stores the earlier changes.
    wire.request(reply, b"+WPI")
    own_server.kill_and_restart()
    wire = Wire(own_server)
    assert [wire.ok("STREAM.MSG.GET.s", {"seq": seq})["message"]["seq"] for seq in (1, 11, 21, 31)] == [1, 11, 21, 31]
    wire.pull("s", batch=1, no_wait=True)
    assert (wire.next()[0], wire.count("s")) == ("404 No Messages", 4)


def test_ephemeral_consumer_expires_with_its_backlog(server, token):
    async def scenario(client):
        js = client.jetstream()
        await js.add_stream(name=token, subjects=[token], retention="interest")
        subscription = await js.subscribe(token, manual_ack=True, inactive_threshold=0.2)
        await js.publish(token, b"unacknowledged")
        await subscription.next_msg(TIMEOUT)
        await subscription.unsubscribe()
        while (state := (await js.stream_info(token)).state).messages or state.consumer_count:
            await asyncio.sleep(0.05)
        with pytest.raises(nats.errors.NoRespondersError):
            await client.request(f"$JS.API.CONSUMER.MSG.NEXT.{token}.{subscription._consumer}", b"1", TIMEOUT)

    with_nats(server.address("nats"), scenario)


def test_grants_and_denies_apply_to_consumers(tmp_path):
    server, password = start_with_admin(tmp_path), ADMIN_PASSWORD
    try:
        admin_api, admin = Api(server, "admin", password), Wire(server, **{"user": "admin", "pass": password})

        def grant(*grants):
            assert admin_api.request("PUT", "users/ada", {"grants": grants})[0] < 300

        def is_denied(response):
            return response.get("error", {}).get("code") == 403

        grant("allow consume stream s")
        set_password(server, password, "ada", "ada-secret")
        ada = Wire(server, **{"user": "ada", "pass": "ada-secret"})
        admin.stream("s", messages=2)
        admin.put("s", "private")
        assert is_denied(ada.put("s")) and is_denied(ada.request("$JS.API.CONSUMER.INFO.s.private"))
        assert ada.ok("CONSUMER.NAMES.s")["consumers"] == []
        ada.pull("s", "private", batch=1)
        assert ada.next()[0].startswith("403")
        assert not is_denied(ada.put("s", "watch", mem_storage=True, inactive_threshold=10**10))

        reader = ["allow consume stream s", "allow consume group c"]
        grant(*reader)
        assert is_denied(ada.put("s", deliver_subject="commands")), "ada cannot publish there"
        assert not is_denied(ada.put("s"))
        ada.pull("s", batch=1)
        assert ada.next()[3] == b"0"
        grant(*reader, "deny consume subject s/a")
        ada.pull("s", batch=1)
        assert ada.next()[0].startswith("403")
        assert is_denied(ada.request("$JS.API.CONSUMER.DELETE.s.c"))
        assert admin.ok("CONSUMER.INFO.s.c")["num_pending"] == 1
    finally:
        server.close()


TEMPORARY = {"mem_storage": True, "inactive_threshold": 600_000 * MILLISECOND}


@pytest.fixture
def users(tmp_path):
    """Yields the clients of an administrator and of ada, and a function that replaces ada's grants."""
    server, password = start_with_admin(tmp_path), ADMIN_PASSWORD
    try:
        admin_api = Api(server, "admin", password)

        def grant(*grants):
            assert admin_api.request("PUT", "users/ada", {"grants": grants})[0] < 300

        grant("allow consume stream s")
        set_password(server, password, "ada", "ada-secret")
        admin = Wire(server, **{"user": "admin", "pass": password})
        yield admin, Wire(server, **{"user": "ada", "pass": "ada-secret"}), grant
    finally:
        server.close()


def error_code(response):
    return response.get("error", {}).get("code")


def test_rollup_of_a_stream_needs_permission_to_purge(users):
    admin, ada, grant = users

    def rollup(scope):
        block = f"NATS/1.0\r\nNats-Rollup: {scope}\r\n\r\n"
        ada.raw.send(f"HPUB s.mine {ada.api} {len(block)} {len(block)}\r\n{block}\r\n")
        return json.loads(ada.next()[3]).get("error", {}).get("description")

    admin.stream("s", messages=3, allow_rollup_hdrs=True)
    for grants in [[], ["allow all stream s", "deny purge stream s"]]:
        grant("allow publish subject s/mine", *grants)
        assert (rollup("all"), admin.count("s")) == ("rollup not permitted", 3)
    assert (rollup("sub"), admin.count("s")) == (None, 4)
    grant("allow publish subject s/mine", "allow purge stream s")
    assert (rollup("all"), admin.count("s")) == (None, 1)


def test_temporary_consumer_needs_no_group_grant_only_for_its_creator(users):
    admin, ada, _ = users
    admin.stream("s", messages=1)
    assert error_code(admin.put("s", "other", **TEMPORARY)) is None
    assert error_code(ada.put("s", "own", **TEMPORARY)) is None
    assert ada.ok("CONSUMER.NAMES.s")["consumers"] == ["own"]
    assert error_code(ada.put("s", "other", **TEMPORARY)) == 403
    assert error_code(ada.request("$JS.API.CONSUMER.DELETE.s.other")) == 403
    ada.pull("s", "other", batch=1)
    assert ada.next()[0].startswith("403")
    ada.pull("s", "own", batch=1)
    assert ada.next()[3] == b"0"
    ada.ok("CONSUMER.DELETE.s.own")


@pytest.mark.parametrize("retention", ["workqueue", "interest"])
def test_temporary_consumer_that_affects_retention_needs_a_group_grant(users, retention):
    admin, ada, grant = users
    admin.stream("s", retention=retention)
    assert error_code(ada.put("s", **TEMPORARY)) == 403
    grant("allow consume stream s", "allow consume group c")
    assert error_code(ada.put("s", **TEMPORARY)) is None


def test_consumer_does_not_deliver_to_the_inbox_of_another_user(users):
    admin, ada, grant = users
    admin.stream("s", messages=1)
    # A data shard learns the inboxes of a connection when that first uses one of its consumers.
    assert error_code(admin.put("s", "own", **TEMPORARY)) is None
    assert error_code(ada.put("s", "push", deliver_subject=admin.inbox, **TEMPORARY)) == 403
    assert error_code(ada.put("s", "pull", **TEMPORARY)) is None
    ada.pull("s", "pull", to=admin.inbox, batch=1)
    assert admin.next()[0].startswith("403"), "the status goes to the reply subject"
    assert admin.ok("CONSUMER.INFO.s.pull")["num_pending"] == 1

    # This inbox gets its owner after the consumer was created.
    later = f"_INBOX.{secrets.token_hex(11)}"
    assert error_code(ada.put("s", "push", deliver_subject=later, **TEMPORARY)) is None
    admin.raw.send(f"SUB {later} 3\r\n").ping()
    info = admin.ok("CONSUMER.INFO.s.push")
    assert (info["num_pending"], info.get("push_bound", False)) == (1, False)
    grant("allow consume stream s", "allow publish subject _INBOX/**")
    assert admin.next()[3] == b"0"


def test_deny_of_pull_requests_applies_to_an_acknowledgement_that_pulls(users):
    admin, ada, grant = users
    reader = ["allow consume stream s", "allow consume group c"]
    grant(*reader)
    admin.stream("s", messages=3)
    admin.put("s")
    ada.pull("s", batch=1)
    ada.send(ada.next()[2], b"+NXT", ada.inbox)
    _, _, reply, payload = ada.next()
    assert payload == b"1"
    grant(*reader, "deny publish subject $JS/API/CONSUMER/MSG/NEXT/**")
    ada.send(reply, b"+NXT 1", ada.inbox)
    assert b'Permissions Violation for Publish to "$JS.API.CONSUMER.MSG.NEXT.s.c"' in ada.raw.next_line()
    info = ada.ok("CONSUMER.INFO.s.c")
    assert (info["num_pending"], info["num_ack_pending"]) == (1, 0)


@pytest.mark.performance
def test_idle_stream_with_a_consumer_takes_at_most_10_kb(own_server):
    wire, pairs, step = Wire(own_server), 10_000, 50

    def create(numbers):
        for number in numbers:
            wire.send(
                f"$JS.API.STREAM.CREATE.s{number}", {"name": f"s{number}", "subjects": [f"s{number}.>"]}, wire.api
            )
        assert not any(b'"error"' in wire.next()[3] for _ in numbers)
        for number in numbers:
            body = {"stream_name": f"s{number}", "config": {"durable_name": "c", "ack_policy": "explicit"}}
            wire.send(f"$JS.API.CONSUMER.CREATE.s{number}.c", body, wire.api)
        assert not any(b'"error"' in wire.next()[3] for _ in numbers)

    create(range(step))
    before = own_server.rss_bytes()
    for first in range(step, pairs, step):
        create(range(first, first + step))
    per_pair = (own_server.rss_bytes() - before) // (pairs - step)
    print(f"{per_pair} bytes per pair")
    assert per_pair <= 10_000


def test_info_has_a_pinned_client_id_only_while_a_client_is_pinned(wire, token):
    def group():
        return wire.ok(f"CONSUMER.INFO.{token}.c")["priority_groups"][0]

    wire.stream(token, messages=1)
    wire.put(token, priority_policy="pinned_client", priority_groups=["g"])
    wire.pull(token, batch=1, group="g")
    headers = wire.next()[1]
    assert f"Nats-Pin-Id: {group()['pinned_client_id']}" in headers
    wire.ok(f"CONSUMER.UNPIN.{token}.c", {"group": "g"})
    assert "pinned_client_id" not in group()


def test_consumer_limits_cannot_fall_below_those_of_a_consumer(wire, token):
    def update(**limits):
        config = {"name": token, "subjects": [f"{token}.>"], "consumer_limits": limits}
        return wire.request(f"$JS.API.STREAM.UPDATE.{token}", config)

    wire.stream(token)
    # The server checks 256 consumers at a time, so "z" is on the second page.
    for number in range(256):
        wire.put(token, f"c{number}", max_ack_pending=1, mem_storage=True)
    wire.put(token, "z", max_ack_pending=10, inactive_threshold=60_000 * MILLISECOND)
    for limits in ({"max_ack_pending": 9}, {"inactive_threshold": 59_000 * MILLISECOND}):
        error = update(**limits)["error"]
        assert (error["err_code"], error["description"]) == (10069, "change to limits violates consumers: z")
    assert not wire.ok(f"STREAM.INFO.{token}")["config"].get("consumer_limits")
    limits = {"max_ack_pending": 10, "inactive_threshold": 60_000 * MILLISECOND}
    assert update(**limits)["config"]["consumer_limits"] == limits
