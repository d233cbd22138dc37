"""JetStream domains, account limits, advisories, and the consumers that other servers create."""

import json

import pytest

from harness.api import Api
from harness.probes import init_admin, set_password
from harness.server import Server
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.waiting import wait_until
from test_jetstream import JetStream, code
from test_jetstream_consumers import MILLISECOND, Wire

pytestmark = pytest.mark.on_shards

PROTOCOL = "nats"
# The configuration with which nats-server 2.14 and later mirror a stream.
MIRROR = {
    "name": "JS_MIRROR_x",
    "deliver_policy": "by_start_sequence",
    "opt_start_seq": 1,
    "ack_policy": "none",
    "ack_wait": 79_200_000 * MILLISECOND,
    "max_deliver": 1,
    "flow_control": True,
    "idle_heartbeat": 100 * MILLISECOND,
    "inactive_threshold": 10_000 * MILLISECOND,
    "direct": True,
    "sourcing": True,
}


@pytest.fixture
def start(tmp_path):
    servers = []

    def start(settings):
        servers.append(Server(tmp_path, more=f"[jetstream]\n{settings}\n"))
        return servers[-1]

    yield start
    for server in servers:
        server.close()


def test_domain_is_served_and_other_domains_are_published(start):
    server = start('domain = "hub"')
    js, link = JetStream(server), Wire(server)
    assert js.raw.info["domain"] == js.publish("$JS.hub.API.INFO")["domain"] == "hub"
    js.create("KV_b", subjects=["$KV.b.>"])
    assert js.publish("$JS.hub.API.$KV.b.key") == {"stream": "KV_b", "seq": 1, "domain": "hub"}
    js.send("$JS.edge.API.INFO")
    assert js.receive()[0] == "503"
    link.raw.send("SUB $JS.edge.API.> 3\r\nSUB $JS.ACK.> 4\r\n").ping()
    # The second subject is that of a consumer which does not exist on this server.
    for subject in ("$JS.edge.API.INFO", "$JS.ACK.remote.c.1.1.1.0.0"):
        js.send(subject, b"+ACK")
        received, _, reply, _, payload = link.raw.message()
        assert (received.decode(), reply.decode(), payload) == (subject, js.inbox, b"+ACK")


def test_disabled_api_answers_no_requests(start):
    js = JetStream(start("enabled = false"))
    js.send("$JS.API.INFO")
    assert js.receive()[0] == "503" and "jetstream" not in js.raw.info


def test_account_limits_are_reported_and_enforced(start):
    server = start('max_streams = 2\nmax_consumers = 1\nmax_memory_bytes = "1KiB"\nmax_ack_pending = 5')
    js, wire = JetStream(server), Wire(server)
    assert code(js.call("STREAM.CREATE.m", {"name": "m", "storage": "memory", "max_bytes": 2048})) == 10028
    js.create("m", storage="memory")
    js.create("f", max_bytes=10_000)
    assert code(js.call("STREAM.CREATE.t", {"name": "t"})) == 10027
    assert code(wire.put("f", max_ack_pending=6)) == 10121
    assert wire.put("f")["config"]["max_ack_pending"] == 5
    assert code(wire.put("f", "d")) == 10026
    info = js.ok("INFO")
    assert (info["api"]["total"], info["api"]["errors"], info["reserved_storage"]) == (7, 4, 10_000)
    assert (info["limits"]["max_streams"], info["limits"]["max_memory"]) == (2, 1024)
    wait_until(lambda: code(js.publish("m.a", b"x" * 1024)) == 10077, "the memory stream rejects messages")
    assert js.publish("f.a")["seq"] == 1
    js.ok("STREAM.PURGE.m")
    wait_until(lambda: "error" not in js.publish("m.a"), "the memory stream accepts messages again")


def test_max_request_batch_is_the_default_and_the_limit_of_pull_consumers(start):
    wire = Wire(start("max_request_batch = 5"))
    wire.stream("s")
    assert code(wire.put("s", max_batch=6)) == 10125
    assert wire.put("s", "lower", max_batch=4)["config"]["max_batch"] == 4
    assert "max_batch" not in wire.put("s", "push", deliver_subject="out")["config"]
    assert wire.put("s")["config"]["max_batch"] == 5
    wire.pull("s", batch=6)
    assert wire.next()[0] == "409 Exceeded MaxRequestBatch of 5"


def test_tenant_is_an_account_with_its_quota(start, tmp_path):
    password = init_admin(tmp_path)
    server = start('disabled_tenants = [""]')
    api = Api(server, "admin", password)
    assert api.request("PUT", "tenants/acme")[0] < 300
    assert api.request("PUT", "quotas/tenant:acme", {"streams": 1, "stored_bytes": 1 << 20})[0] < 300
    assert api.request("PUT", "users/ada", {"tenant": "acme", "grants": ["allow all stream **"]})[0] < 300
    set_password(server, password, "ada", "ada-secret")
    assert code(JetStream(server, **{"user": "admin", "pass": password}).call("INFO")) == 10039
    ada = JetStream(server, **{"user": "ada", "pass": "ada-secret"})
    limits = ada.ok("INFO")["limits"]
    assert (limits["max_streams"], limits["max_storage"]) == (1, 1 << 20)
    ada.create("a")
    assert code(ada.call("STREAM.CREATE.b", {"name": "b"})) == 10027


def test_deny_for_the_direct_get_subject_applies(tmp_path):
    server, password = start_with_admin(tmp_path), ADMIN_PASSWORD
    try:
        admin = JetStream(server, **{"user": "admin", "pass": password})
        admin.create("s", allow_direct=True)
        admin.publish("s.open", b"1")
        grants = ["allow consume stream s", "deny publish subject $JS/API/DIRECT/GET/s/s/secret"]
        assert Api(server, "admin", password).request("PUT", "users/ada", {"grants": grants})[0] < 300
        set_password(server, password, "ada", "ada-secret")
        ada = JetStream(server, **{"user": "ada", "pass": "ada-secret"})
        ada.send("$JS.API.DIRECT.GET.s.s.secret")
        assert b'Permissions Violation for Publish to "$JS.API.DIRECT.GET.s.s.secret"' in ada.raw.next_line()
        ada.send("$JS.API.DIRECT.GET.s.s.open")
        assert ada.receive()[2] == b"1"
    finally:
        server.close()


def test_consumer_changes_are_announced(server, token):
    wire, observer = Wire(server), Wire(server)
    observer.raw.send(f"SUB $JS.EVENT.ADVISORY.CONSUMER.*.{token}.* 3\r\n").ping()

    def event():
        subject, *_, payload = observer.raw.message()
        return subject.decode().split(".")[4], json.loads(payload)["consumer"]

    wire.stream(token)
    wire.put(token)
    wire.ok(f"CONSUMER.PAUSE.{token}.c", {"pause_until": "2100-01-01T00:00:00Z"})
    wire.ok(f"CONSUMER.DELETE.{token}.c")
    assert [event() for _ in range(3)] == [("CREATED", "c"), ("PAUSE", "c"), ("DELETED", "c")]
    wire.put(token, "idle", inactive_threshold=10 * MILLISECOND)
    assert [event() for _ in range(2)] == [("CREATED", "idle"), ("DELETED", "idle")]


def mirror(server, wire, stream, **changes):
    config = MIRROR | {"deliver_subject": wire.inbox} | changes
    # A delivery can overtake the response, so another connection sends the request.
    return Wire(server).ok(f"CONSUMER.CREATE.{stream}", {"stream_name": stream, "config": config})


def test_mirror_of_a_limits_stream_can_restart_at_a_later_sequence(server, token):
    wire = Wire(server)
    wire.stream(token, messages=2)
    first = mirror(server, wire, token, deliver_subject="$JS.M.unused")
    second = mirror(server, wire, token, opt_start_seq=2)
    assert first["name"] != second["name"] and second["name"].startswith("JS_MIRROR_x-")
    assert wire.next()[3] == b"1"


def test_mirror_of_a_work_queue_acknowledges_through_flow_control(robustmq, token):
    admin, wire = Wire(robustmq), Wire(robustmq)
    admin.stream(token, messages=2, retention="workqueue")
    assert mirror(robustmq, wire, token)["config"]["ack_policy"] == "flow_control"
    assert [wire.next()[3] for _ in range(2)] == [b"0", b"1"]
    while (status := wire.next())[0] != "100 FlowControl Request":
        assert status[0] == "100 Idle Heartbeat"
    assert admin.count(token) == 2
    block = b"NATS/1.0\r\nNats-Last-Consumer: 1\r\nNats-Last-Stream: 1\r\n\r\n"
    wire.raw.send(f"HPUB {status[2]} {len(block)} {len(block)}\r\n".encode() + block + b"\r\n")
    wait_until(lambda: admin.count(token) == 1, "the acknowledged message is removed")
    # A mirror that asks again gets the message that it has not acknowledged.
    mirror(robustmq, wire, token, opt_start_seq=2)
    while (message := wire.next())[0]:
        pass
    assert message[3] == b"1"


@pytest.mark.one_shard("subscribers get the stored record of a spread stream, which has no reply subject")
def test_stored_message_has_no_acknowledgement_inbox(own_server):
    js, observer = JetStream(own_server), Wire(own_server)
    js.create("s")
    js.publish("s.a", b"first-payload")
    observer.raw.send("SUB s.a 3\r\n").ping()
    js.publish("s.a", b"second-payload")
    js.publish("s.a", b"third-payload", {"Nats-Msg-Id": "1"})
    assert observer.raw.message()[2].decode() == js.inbox
    own_server.kill()
    stored = b"".join(path.read_bytes().strip(b"\0") for path in own_server.data.rglob("*") if path.is_file())
    assert b"third-payload" in stored and js.inbox.split(".")[1].encode() not in stored


@pytest.mark.one_shard("subscribers get only the messages that a spread stream has stored")
def test_subscriber_gets_a_message_whose_expectation_fails(server, token):
    js, observer = JetStream(server), Wire(server)
    js.create(token)
    observer.raw.send(f"SUB {token}.a 3\r\n").ping()
    assert code(js.publish(f"{token}.a", b"late", {"Nats-Expected-Last-Sequence": "7"})) == 10071
    assert (observer.next()[3], js.span(token)[0]) == (b"late", 0)
