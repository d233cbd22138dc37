"""The mailboxes of mq9, with the `robustmq` package (version 1), nats-py and the `nats` CLI (version 2)."""

import asyncio
import contextlib
import json
import re
import subprocess
import time

import pytest
from robustmq.mq9 import Client as Version1Client

from harness.api import Api
from harness.ctl import Ctl
from harness.kafka import cache, kcat
from harness.mq9 import Mq9Client, Mq9Error, payloads
from harness.nats import RawClient, flush_fully
from harness.probes import init_admin, set_password
from harness.server import Server
from harness.waiting import TIMEOUT, wait_until

pytestmark = pytest.mark.on_shards

WAIT_MS = 20_000


@pytest.fixture
def client(robustmq):
    with Mq9Client(robustmq) as connected:
        yield connected


def fails(text):
    return pytest.raises(Mq9Error, match=text)


def metric(server, name):
    return int(re.search(rf"^robust_{name} (\d+)", server.http("/metrics")[1], re.MULTILINE)[1])


def stored(server, stream):
    """Returns the keys of a stream's records, as a Kafka consumer sees them."""
    return kcat(server.address("kafka"), "-C", "-t", stream, "-e", "-q", "-f", "%k\n").split()


def test_fetch_orders_by_priority_and_ack_moves_one_priority_forward(client):
    box = client.create()
    assert re.fullmatch("m-[0-9a-f]{32}", box)
    sent = [(b"a", "normal"), (b"b", "normal"), (b"\xff", "critical"), (b"u", "urgent")]
    assert [client.send(box, payload, priority=priority) for payload, priority in sent] == [0, 1, 2, 3]
    assert payloads(client.fetch(box, "g")) == [b"\xff", b"u", b"a", b"b"]
    assert payloads(client.fetch(box, "g", limit=1)) == [b"\xff"]
    client.ack(box, "g", 2)
    assert payloads(client.fetch(box, "g")) == [b"u", b"a", b"b"]
    client.ack(box, "g", 1)
    client.ack(box, "g", 0)
    assert payloads(client.fetch(box, "g")) == [b"u"]
    assert len(client.fetch(box, "other")) == 4
    assert payloads(client.fetch(box, "g", force_deliver=True, deliver="from_id", from_id=1)) == [b"\xff", b"u", b"b"]
    assert client.fetch(box, "", deliver="latest") == []


def test_fetch_wakes_on_arrival_and_answers_before_its_wait_ends(client):
    box = client.create()
    waiting = client.begin_fetch(box, "g", WAIT_MS, deliver="latest")
    wait_until(lambda: client.info(box)["groups"], "the fetch has created its group")
    began = time.monotonic()
    client.send(box, b"now")
    assert payloads(waiting()) == [b"now"]
    assert time.monotonic() - began < TIMEOUT
    assert client.fetch(box, wait_ms=50, deliver="latest") == []


def test_query_combines_filters_and_key_replaces(client):
    box = client.create()
    client.send(box, b"old", key="state", tags="a")
    client.send(box, b"both", tags="a, b")
    client.call(f"MSG.SEND.{box}", b"new", {"MQ9-Key": "state", "Trace": "7", "mq9-sender": "root"})
    assert payloads(client.query(box)) == [b"both", b"new"]
    assert payloads(client.query(box, tags=["a", "b"])) == [b"both"]
    assert client.query(box, key="state", tags=["a"]) == client.query(box, since=int(time.time()) + 60) == []
    [item] = client.query(box, key="state", encoding="text")
    assert (item["payload"], item["headers"], item["sender"]) == ("new", {"Trace": "7"}, "")
    assert bytes(item["header"]) == b"NATS/1.0\r\nTrace: 7\r\n\r\n"


def test_errors_are_json(client, token):
    box, other = client.create(f"{token}.a"), client.create()
    client.send(box, b"x")
    for operation, body, text in [
        ("MAILBOX.CREATE", {"name": box}, f"409 mailbox {box} already exists"),
        ("MAILBOX.CREATE", {"name": "a..b"}, "400 invalid mailbox address"),
        ("MAILBOX.CREATE", {"name": "m-1"}, "400 .* reserved"),
        ("MAILBOX.CREATE", b"[", "400 invalid MAILBOX.CREATE payload"),
        (f"MSG.SEND.{token}", b"", f"404 mailbox {token} does not exist"),
        (f"MSG.DELETE.{other}.0", b"", "404 message not found"),
        (f"MSG.DELETE.{box}.x", b"", "400 invalid msg_id"),
        (f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 2**64 - 1}, "404 message not found"),
        ("FOO.X", b"", "400 unrecognized mq9 subject"),
    ]:
        with fails(text):
            client.call(operation, body)
    assert client.call(f"MSG.DELETE.{box}.0") == {"error": "", "deleted": True}


def test_delay_and_message_ttl(client):
    box = client.create()
    assert client.send(box, b"later", delay=1) == -1
    client.send(box, b"brief", ttl=1, priority="urgent")
    assert payloads(client.fetch(box, wait_ms=WAIT_MS, deliver="from_id", from_id=1)) == [b"later"]
    wait_until(lambda: client.info(box)["messages"] == 1, "the message has expired")
    assert (payloads(client.query(box)), client.info(box)["delayed"]) == ([b"later"], 0)


def test_expiry_removes_mail_and_groups_and_a_new_mailbox_is_empty(robustmq, client, token):
    client.create(token, ttl=2)
    client.send(token, b"old")
    assert len(client.fetch(token, "workers", lease_ms=60_000)) == 1
    with fails("404"):
        client.fetch(token, "g", WAIT_MS, deliver="latest")
    with fails("404"):
        client.send(token, b"late")
    wait_until(
        lambda: token not in stored(robustmq, "mq9.mail") + stored(robustmq, "mq9.state"), "its records are gone"
    )
    client.create(token)
    assert client.send(token, b"new") == 0
    assert payloads(client.fetch(token, "workers", lease_ms=60_000)) == [b"new"]


def test_lease_shares_redelivers_and_dead_letters(client):
    dead = client.create()
    box = client.create(max_deliveries=2, dead_letter=dead)
    for payload, priority in [(b"done", "normal"), (b"bad", "normal"), (b"stuck", "critical"), (b"gone", "normal")]:
        client.send(box, payload, priority=priority)
    client.call(f"MSG.DELETE.{box}.3")
    assert payloads(client.fetch(box, "w", limit=2, lease_ms=60_000)) == [b"stuck", b"done"]
    assert payloads(client.fetch(box, "w", lease_ms=60_000)) == [b"bad"]
    assert client.fetch(box, "w", lease_ms=60_000) == []
    client.ack(box, "w", 0)
    client.ack(box, "w", 1, action="reject")
    client.ack(box, "w", 2, action="retry", delay_ms=100)
    [again] = client.fetch(box, "w", WAIT_MS, lease_ms=200)
    assert (again["msg_id"], again["deliveries"]) == (2, 2)
    # The worker that waits here finds the ended lease and the exceeded limit.
    waiting = client.begin_fetch(box, "w", WAIT_MS, lease_ms=200)
    [letter] = client.fetch(dead, wait_ms=WAIT_MS, deliver="from_id", from_id=1)
    assert letter["headers"] == {"mq9-dead-letter-source": f"{box} 2"}
    assert payloads(client.query(dead)) == [b"bad", b"stuck"]
    client.send(box, b"next")
    assert payloads(waiting()) == [b"next"]
    with fails("409 .* with leases"):
        client.fetch(box, "w")


def test_last_leases_have_one_message_each(client):
    box = client.create(max_deliveries=2)
    for payload, priority in [(b"a", "critical"), (b"b", "normal"), (b"c", "normal")]:
        client.send(box, payload, priority=priority)
    for message in client.fetch(box, "w", lease_ms=60_000):
        client.ack(box, "w", message["msg_id"], action="retry", delay_ms=0)
    assert payloads(client.fetch(box, "w", WAIT_MS, lease_ms=60_000)) == [b"a"]
    client.send(box, b"new", priority="critical")
    for payload in (b"new", b"b", b"c"):
        assert payloads(client.fetch(box, "w", WAIT_MS, lease_ms=60_000)) == [payload]


def test_concurrent_workers_lease_each_message_once(client):
    box = client.create()
    workers = [client.begin_fetch(box, "w", WAIT_MS, limit=1, lease_ms=60_000) for _ in range(40)]
    for send in [client.begin(f"MSG.SEND.{box}", b"x") for _ in workers]:
        send()
    assert sorted(message["msg_id"] for worker in workers for message in worker()) == list(range(40))


def test_deleting_a_group_during_its_fetches_affects_no_other_request(client):
    box, other = client.create(), client.create()
    bystander = client.begin_fetch(other, wait_ms=WAIT_MS)
    client.send(box, b"x")
    for _ in range(5):
        client.fetch(box, "w", lease_ms=60_000)
        fetches = [client.begin_fetch(box, "w", lease_ms=60_000) for _ in range(100)]
        client.call(f"GROUP.DELETE.{box}", {"group_name": "w"})
        for fetch in fetches:
            try:
                fetch()
            except Mq9Error as error:
                assert "has no group" in str(error)
    client.send(other, b"still waiting")
    assert payloads(bystander()) == [b"still waiting"]


def test_version_1_package(robustmq, client, token):
    async def scenario():
        async with Version1Client("nats://{}:{}".format(*robustmq.address("nats"))) as agent:
            box = (await agent.create(ttl=60, public=True, name=f"{token}.jobs", desc="work")).mail_id
            assert (await agent.create(ttl=5, public=True, name=box)).mail_id == box
            for priority in ("low", "normal", "high"):
                await agent.send(box, priority, priority=priority)
            listed = await agent.list(box)
            assert [(item.msg_id, item.priority.value) for item in listed] == [
                ("0", "low"),
                ("1", "normal"),
                ("2", "high"),
            ]
            everything, low = asyncio.Queue(), asyncio.Queue()
            await agent.subscribe(box, everything.put)
            await agent.subscribe(box, low.put, priority="low")
            assert [(await everything.get()).payload for _ in range(3)] == [b"high", b"normal", b"low"]
            await agent.send(box, b"\xfe", priority="low")
            assert (await everything.get()).payload == b"\xfe"
            assert [(await low.get()).msg_id for _ in range(2)] == ["0", "3"]
            await agent.delete(box, "0")

            private, shared = (await agent.create(ttl=60)).mail_id, asyncio.Queue()
            for _ in range(2):
                await agent.subscribe(private, shared.put, queue_group="workers")
            for number in range(20):
                await agent.send(private, str(number))
            assert sorted([int((await shared.get()).payload) for _ in range(20)]) == list(range(20))
        assert shared.empty()
        return box

    box = asyncio.run(asyncio.wait_for(scenario(), 30))
    assert [(item["msg_id"], item["priority"]) for item in client.fetch(box)] == [
        (2, "urgent"),
        (1, "normal"),
        (3, "normal"),
    ]
    assert {"mail_id": box, "desc": "work"} in client.call("PUBLIC.LIST")["mailboxes"]


def test_subscription_waits_for_a_slow_client(robustmq, client):
    box = client.create()
    for _ in range(8):
        client.send(box, bytes(400_000))
    with RawClient(robustmq.address("nats"), protocol=0) as raw:
        raw.send(f"SUB $mq9.AI.MAILBOX.MSG.{box}.* 1\r\n")
        for number in range(8):
            assert json.loads(raw.message()[4])["msg_id"] == str(number)
            assert raw.next_line() == b"PING"
            raw.ping().send("PONG\r\n")
        raw.send("SUB $mq9.AI.MAILBOX.MSG.*.* 2\r\n")
        assert b"invalid mailbox address" in raw.next_line()


def test_ended_subscriptions_and_pipelined_sends_stay_within_the_call_limit(robustmq, client):
    box = client.create()
    with RawClient(robustmq.address("nats"), protocol=0) as raw:
        for sid in range(1100):
            raw.send(f"SUB $mq9.AI.MAILBOX.MSG.{box}.high {sid}\r\nUNSUB {sid}\r\nPING\r\n")
            assert raw.next_line() == b"PONG"
        raw.send("".join(f"PUB $mq9.AI.MAILBOX.MSG.{box} 4\r\n{number:04}\r\n" for number in range(3000))).ping()
    assert client.info(box)["messages"] == 3000
    assert payloads(client.query(box, from_id=2000, limit=1000)) == [b"%04d" % n for n in range(2000, 3000)]


def test_nats_cli(robustmq, token):
    def request(operation, body, *options):
        command = [cache() / "bin/nats", "--no-context", "--server", "{}:{}".format(*robustmq.address("nats"))]
        command += ["request", "--raw", *options, f"$mq9.AI.{operation}", body]
        return json.loads(subprocess.run(command, capture_output=True, check=True, timeout=30).stdout)

    assert request("MAILBOX.CREATE", json.dumps({"name": token}))["mail_address"] == token
    assert request(f"MSG.SEND.{token}", "hello", "-H", "mq9-priority:urgent") == {"error": "", "msg_id": 0}
    [item] = request(f"MSG.FETCH.{token}", '{"deliver":"earliest","encoding":"text"}')["messages"]
    assert (item["payload"], item["priority"]) == ("hello", "urgent")


def test_kafka_reads_the_mail_and_wildcard_subscribers_do_not(own_server):
    assert [stream["name"] for stream in Api(own_server).all("streams?internal=true") if "mq9" in stream["name"]] == []
    # An audit consumer that starts first creates an empty topic.
    assert Api(own_server).request("PUT", "streams/mq9.mail", {})[0] in (200, 201)
    with Mq9Client(own_server) as client, RawClient(own_server.address("nats"), protocol=0) as spy:
        spy.send("SUB $mq9.> 1\r\nSUB *.mail.> 2\r\n").ping()
        client.create("audit")
        client.send("audit", b"secret")
        client.run(client.nats.publish("$mq9.mail.0.normal", b"forged"))
        client.run(flush_fully(client.nats))
        assert [spy.message()[4] for _ in range(2)] == [b"forged", b"forged"]
        spy.ping()
    assert kcat(own_server.address("kafka"), "-C", "-t", "mq9.mail", "-e", "-q", "-f", "%k=%s\n").split() == [
        "audit=secret"
    ]


def test_state_survives_kill(own_server):
    with Mq9Client(own_server) as client:
        for name in ("box", "emptied", "removed", "jobs"):
            client.create(name)
            client.send(name, b"0", key="k")
        client.send("box", b"1")
        client.send("box", b"2", key="k")
        client.ack("box", "g", 1)
        client.call("MSG.DELETE.emptied.0")
        client.call("MAILBOX.REMOVE.removed")
        client.send("jobs", b"1")
        assert len(client.fetch("jobs", "w", lease_ms=60_000)) == 2
        client.ack("jobs", "w", 0)
        client.ack("jobs", "w", 1, action="retry")
        client.send("jobs", b"delayed", delay=2)
        own_server.kill_and_restart()
    with Mq9Client(own_server) as client:
        assert payloads(client.query("box")) == [b"1", b"2"]
        assert payloads(client.fetch("box", "g")) == [b"2"]
        assert client.send("emptied", b"1") == 1
        client.create("removed")
        assert client.query("removed") == []
        assert payloads(client.fetch("jobs", "w", limit=1, lease_ms=60_000)) == [b"1"]
        assert payloads(client.fetch("jobs", "w", WAIT_MS, lease_ms=60_000)) == [b"delayed"]
        own_server.kill_and_restart()
    with Mq9Client(own_server) as client:
        assert (client.info("jobs")["messages"], client.info("jobs")["delayed"]) == (3, 0)
    assert metric(own_server, "mailboxes") == 4


def test_stream_of_the_service_is_hidden_and_protected_but_readable(own_server):
    with Mq9Client(own_server) as client:
        client.create("box")
        client.send("box", b"kept")
        api = Api(own_server)
        assert "mq9.mail" not in [stream["name"] for stream in api.all("streams")]
        assert "mq9.mail" in [stream["name"] for stream in api.all("streams?internal=true") if stream["internal"]]
        assert api.request("DELETE", "streams/mq9.mail")[0] == 409
        assert api.request("POST", "streams/mq9.mail/purge", {})[0] == 409
        assert len(api.get("streams/mq9.mail/records")["items"]) == 1
        assert payloads(client.query("box")) == [b"kept"]


def test_limits_reject_and_acknowledged_messages_make_room(tmp_path):
    limits = '[mq9]\nmax_messages_per_mailbox = 2\nmax_mailboxes_per_user = 2\nmax_bytes_per_user = "1KiB"\n'
    with contextlib.closing(Server(tmp_path, more=limits)) as server, Mq9Client(server) as client:
        cursor, leased = client.create(), client.create()
        with fails("429 .*max_mailboxes_per_user"):
            client.create()
        with fails("429 .*max_bytes_per_user"):
            client.send(cursor, bytes(2000))
        for box, lease_ms in [(cursor, None), (leased, 60_000)]:
            client.send(box, b"0")
            client.send(box, b"1")
            client.fetch(box, "g", lease_ms=lease_ms)
            with fails("429 .*max_messages_per_mailbox"):
                client.send(box, b"2")
            client.ack(box, "g", 0)
            client.send(box, b"2")
            assert payloads(client.query(box)) == [b"1", b"2"]
        assert metric(server, "mailbox_messages_rejected_total") == 3


def test_owner_grants_and_denies(tmp_path):
    password = init_admin(tmp_path)
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(contextlib.closing(Server(tmp_path)))
        admin = Api(server, "admin", password)

        def grant(user, *grants):
            assert admin.request("PUT", f"users/{user}", {"grants": grants})[0] in (200, 201)

        def connect(user, *grants):
            grant(user, *grants)
            set_password(server, password, user, "a-long-secret")
            return stack.enter_context(Mq9Client(server, user=user, password="a-long-secret"))

        ada, bob = connect("ada", "allow create mailbox ${user}.**", "allow create mailbox m-*"), connect("bob")
        named, generated = ada.create("ada.inbox"), ada.create()
        bob.send(generated, b"reply")
        assert ada.fetch(generated)[0]["sender"] == "bob"
        for operation in ["MAILBOX.CREATE", f"MSG.SEND.{named}", f"MSG.DELETE.{generated}.0"] + [
            f"{command}.{generated}" for command in ("MSG.FETCH", "MSG.QUERY", "MAILBOX.LIST", "MAILBOX.REMOVE")
        ]:
            with fails("403"):
                bob.call(operation)
        bob_api = Api(server, "bob", "a-long-secret")
        assert (bob_api.all("mailboxes"), len(admin.all("mailboxes", limit=1))) == ([], 2)

        grant("bob", "allow consume mailbox ada.*", "allow consume stream **")
        assert bob_api.request("GET", "streams/mq9.mail/records")[0] == 200
        waiting = bob.begin_fetch(named, "g", WAIT_MS)
        wait_until(lambda: bob.query(named) == [] and ada.info(named)["groups"], "the fetch waits")
        grant(
            "bob", "deny consume mailbox ada.*", "allow consume stream **", "deny publish subject $mq9/AI/MSG/SEND/**"
        )
        ada.send(named, b"private")
        with fails("403"):
            waiting()
        with fails("403"):
            bob.send(generated, b"reply")
        assert bob_api.request("GET", "streams/mq9.mail/records")[0] == 403

        assert admin.request("DELETE", "users/ada")[0] == 204
        assert admin.request("PUT", "users/ada", {})[0] == 409, "a new user must not inherit the mail"
        assert admin.request("PUT", "users/ada?adopt=true", {})[0] == 200


def test_delayed_mail_and_dead_letters_obey_later_denies(tmp_path):
    password = init_admin(tmp_path)
    with contextlib.closing(Server(tmp_path)) as server:
        api = Api(server, "admin", password)
        assert api.request("PUT", "users/eve", {"grants": ["allow all mailbox **"]})[0] < 300
        set_password(server, password, "eve", "a-long-secret")
        with Mq9Client(server, user="admin", password=password) as admin:
            with Mq9Client(server, user="eve", password="a-long-secret") as eve:
                eve.create("jobs", dead_letter=eve.create("failed"))
                eve.send("jobs", b"delayed", delay=5)
            assert api.request("PUT", "users/eve", {"grants": ["deny all mailbox jobs"]})[0] < 300
            wait_until(lambda: "dropped a delayed message for a mailbox" in server.log(), "the denial", 30)
            admin.send("jobs", b"secret")
            assert payloads(admin.fetch("jobs", "w", lease_ms=60_000)) == [b"secret"]
            with fails("403"):
                admin.ack("jobs", "w", 0, action="reject")
            assert admin.query("failed") == []


def test_open_mailboxes_leave_room_for_private_ones(tmp_path):
    limits = '[mq9]\nmax_bytes_per_user = "100KiB"\n'
    with contextlib.closing(Server(tmp_path, more=limits)) as server, Mq9Client(server) as client:
        generated, private = client.create(), client.create("private")
        client.send(generated, bytes(70_000))
        with fails("429 .*max_bytes_per_user"):
            client.send(generated, bytes(20_000))
        client.send(private, bytes(20_000))


def test_ctl(robustmq, client, token, tmp_path):
    ctl = Ctl(tmp_path, robustmq)
    assert f"created mailbox {token}" in ctl.run("mailbox", "create", token, "--ttl", "none")
    assert "sent message 0" in ctl.run("mailbox", "send", token, "hello", "--priority", "urgent", "--tag", "a")
    assert payloads(client.fetch(token, "g")) == [b"hello"]
    assert "hello" in ctl.run("mailbox", "peek", token, "--tag", "a")
    assert token in ctl.run("mailbox", "list")
    shown = ctl.json("mailbox", "show", token)
    assert (shown["expires_ms"], shown["groups"]) == (None, [{"name": "g", "leased": False, "unacked": 1}])
    ctl.run("mailbox", "delete", token, "--message", 0, "--yes")
    ctl.run("mailbox", "delete", token, "--group", "g", "--yes")
    assert (client.info(token)["messages"], client.info(token)["groups"]) == (0, [])
    ctl.run("mailbox", "delete", token, "--yes")
    with fails("404"):
        client.info(token)
