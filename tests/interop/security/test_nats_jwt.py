"""NATS clients and leaf nodes with `.creds` files. Tests with the fixture `both` also run against nats-server."""

import asyncio
import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import time

import nats
import pytest
import websocket

from harness import kafka, mqtt
from harness.links import Client, NatsServer, Network
from harness.nats_jwt import JETSTREAM, Account, Key, User
from harness.server import HOST, Server, reserve_port, run_cli
from harness.servers import start_server
from harness.waiting import TIMEOUT, wait_until

REFUSED = b"-ERR 'Authorization Violation'"
REVOKED = b"-ERR 'User Authentication Revoked'"
INBOX = "_INBOX.0123456789abcdefghijkl"


class Connection(Client):
    """A connection that logs in with a user JWT. `answer` is PONG or the error."""

    def __init__(self, address, user):
        self.socket, self.buffer = socket.create_connection(address, TIMEOUT), b""
        self.nonce = json.loads(self.line()[5:])["nonce"]
        self.answer = self.send(user.connect(self.nonce) + "PING\r\n").next_line()

    def errors(self, operations):
        """Sends operations, and returns the errors that they cause."""
        self.send(operations + "PING\r\n")
        return list(iter(self.next_line, b"PONG"))

    def can_publish(self, subject):
        return self.is_permitted(f"PUB {subject} 0\r\n\r\n")

    def can_subscribe(self, subject):
        return self.is_permitted(f"SUB {subject} 99\r\nUNSUB 99\r\n")

    def is_permitted(self, operations):
        errors = self.errors(operations)
        assert all(b"Permissions Violation" in error for error in errors), errors
        return not errors

    def request(self, subject, body=None):
        """Returns the JSON response, or None if the request is denied. The connection must subscribe to INBOX."""
        payload = b"" if body is None else json.dumps(body).encode()
        line = self.publish(subject, payload, INBOX).next_line()
        if b"Permissions Violation" in line:
            return None
        self.buffer = line + b"\r\n" + self.buffer
        return json.loads(self.message()[4] or "{}")


class Hub:
    """A server that trusts an operator. It is RobustMQ or nats-server."""

    def __init__(self, directory, kind):
        self.directory, self.kind, self.accounts = directory, kind, []
        self.operator, self.signer = Key("operator"), Key("operator")
        self.store = directory / "accounts"
        self.store.mkdir()
        self.connections = contextlib.ExitStack()

    def account(self, name, **options):
        self.accounts.append(Account(options.pop("operator", self.signer), name, **options))
        return self.accounts[-1]

    def write(self):
        for account in self.accounts:
            (self.store / f"{account.public}.jwt").write_text(account.jwt())

    def start(self, more=""):
        system = self.account("SYS", limits=dict.fromkeys(JETSTREAM, 0))
        claims = {"signing_keys": [self.signer.public], "system_account": system.public}
        operator = self.operator.issue("operator", self.operator.public, claims)
        self.write()
        if self.kind == "nats-server":
            self.leaf_port, self.websocket_port = reserve_port(), reserve_port()
            more = (
                f'operator: {operator}\nresolver {{ type: full, dir: "{self.store}" }}\n'
                f"websocket {{ listen: {HOST}:{self.websocket_port}, no_tls: true }}"
            )
            self.server = NatsServer(self.directory, "hub", f"listen: {HOST}:{self.leaf_port}", more)
            return self
        more = (
            f'[jetstream]\ndomain = "hub"\n[leafnode]\nlisten = ["{HOST}:0"]\n'
            f'[operator_mode]\noperators = ["{operator}"]\naccounts = ["{self.store}"]\n{more}\n'
        )
        sections = {"nats": [f'websocket_listen = ["{HOST}:0"]']}
        self.server = start_server(self.directory, more=more, sections=sections)
        log = self.nodes()[-1].log()
        self.websocket_port = int(re.search(r"listening nats \S+:(\d+).*WebSocket", log, re.IGNORECASE)[1])
        self.leaf_port = int(re.search(r"listening leafnode \S+:(\d+)", log)[1])
        return self

    def nodes(self):
        return self.server.cluster.nodes if hasattr(self.server, "cluster") else [self.server]

    def reload(self, expected="configuration reloaded"):
        """Makes every node read the accounts again."""
        for node in self.nodes():
            count = node.log().count(expected)
            node.process.send_signal(signal.SIGHUP)
            wait_until(lambda node=node, count=count: node.log().count(expected) > count, expected)

    def address(self):
        return getattr(self.server, "next", self.server.address)("nats")

    def attempt(self, user):
        return self.connections.enter_context(Connection(self.address(), user))

    def connect(self, user):
        connection = self.attempt(user)
        assert connection.answer == b"PONG"
        return connection

    def requester(self, user):
        return self.connect(user).send(f"SUB {INBOX} 1\r\n")

    def close(self):
        self.connections.close()
        if hasattr(self, "server"):
            self.server.close()


@pytest.fixture(scope="module", params=["robustmq", "nats-server"])
def both(request, tmp_path_factory):
    hub = Hub(tmp_path_factory.mktemp("hub"), request.param)
    hub.plain, hub.scoped = Key("account"), Key("account")
    template = {
        "pub": {"allow": ["up.{{name()}}.>", "site.{{tag(site)}}", "{{account-name()}}.{{subject()}}"]},
        "sub": {"allow": ["down.{{name()}}"]},
        "payload": 10,
    }
    scope = {"kind": "user_scope", "key": hub.scoped.public, "role": "device", "template": template}
    hub.revoked = Key("user")
    revocations = {hub.revoked.public: 2000}
    hub.fleet = hub.account("fleet", signing_keys=[hub.plain.public, scope], revocations=revocations)
    hub.strict = hub.account(
        "strict",
        limits={"disallow_bearer": True, "subs": 2, "payload": 10} | dict.fromkeys(JETSTREAM, 0),
        default_permissions={"pub": {"allow": ["default"]}},
    )
    hub.single = hub.account("single", limits={"conn": 1})
    hub.small = hub.account("small", limits={"streams": 1, "mem_storage": 0, "disk_storage": 1_000_000})
    hub.expired = hub.account("expired", fields={"exp": 1000})
    hub.foreign = hub.account("foreign", operator=Key("operator"))
    exports = [
        {"subject": "public.>", "type": "stream"},
        {"subject": "private.>", "type": "stream", "token_req": True},
        {"subject": "time", "type": "service"},
    ]
    hub.exporter, hub.importer = hub.account("exporter", exports=exports), hub.account("importer")
    hub.importer.claims["imports"] = [
        import_of(hub.exporter, "public.>", local_subject="their.>"),
        import_of(hub.exporter, "private.a", token=activation(hub.exporter, hub.importer, "private.a")),
        import_of(hub.exporter, "private.b"),
        import_of(hub.exporter, "time", type="service", local_subject="clock"),
    ]
    yield hub.start()
    hub.close()


@pytest.fixture
def hub(request, tmp_path):
    """RobustMQ, which the test starts after it has added accounts."""
    hub = Hub(tmp_path, "robustmq")
    yield hub
    if request.node.call_report.failed and hasattr(hub, "server"):
        print(hub.server.log()[-4000:])
    hub.close()


@pytest.fixture
def network(tmp_path):
    network = Network(tmp_path)
    yield network
    network.close()


def import_of(exporter, subject, **claims):
    return {"account": exporter.public, "subject": subject, "type": "stream"} | claims


def activation(exporter, importer, subject, **fields):
    return exporter.issue("activation", importer.public, {"subject": subject, "kind": "stream"}, **fields)


def clock(offset):
    return time.strftime("%H:%M:%S", time.gmtime(time.time() + offset))


def await_route(subscriber, publisher, subject):
    """Publishes until a message arrives, and discards the messages."""

    def has_arrived():
        publisher.publish(subject).ping()
        return list(iter(subscriber.send("PING\r\n").next_line, b"PONG"))

    wait_until(has_arrived, f"{subject} is routed")
    publisher.publish(subject, b"last")
    while subscriber.next_line() != b"last":
        pass


LOGINS = {
    "account key": (True, lambda hub: hub.fleet.user()),
    "signing key": (True, lambda hub: hub.fleet.user(hub.plain)),
    "version 1": (True, lambda hub: hub.fleet.user(limits={}, fields={"version": 1})),
    "unknown signing key": (False, lambda hub: hub.fleet.user(Key("account"))),
    "signing key of another account": (False, lambda hub: hub.strict.user(hub.plain)),
    "unknown account": (False, lambda hub: Account(hub.signer, "unknown").user()),
    "account of another operator": (False, lambda hub: hub.foreign.user()),
    "expired account": (False, lambda hub: hub.expired.user()),
    "another user's key": (False, lambda hub: User(Key("user"), hub.fleet.user().jwt)),
    "changed claims": (False, lambda hub: with_signature_of(hub.fleet.user(), hub.fleet.user())),
    "account JWT": (False, lambda hub: User(hub.fleet, hub.fleet.jwt())),
    "bearer": (True, lambda hub: User(Key("user"), hub.fleet.user(bearer_token=True).jwt)),
    "disallowed bearer": (False, lambda hub: hub.strict.user(bearer_token=True)),
    "expired": (False, lambda hub: hub.fleet.user(fields={"exp": 1000})),
    "not valid yet": (False, lambda hub: hub.fleet.user(fields={"nbf": int(time.time()) + 3600})),
    "revoked": (False, lambda hub: hub.fleet.user(key=hub.revoked, fields={"iat": 2000})),
    "issued after the revocation": (True, lambda hub: hub.fleet.user(key=hub.revoked, fields={"iat": 2001})),
    "inside the network": (True, lambda hub: hub.fleet.user(src=["10.0.0.0/8", "127.0.0.0/8"])),
    "outside the network": (False, lambda hub: hub.fleet.user(src=["10.0.0.0/8"])),
    "inside the times": (True, lambda hub: with_times(hub, -600, 600, "UTC")),
    "outside the times": (False, lambda hub: with_times(hub, 600, -600, "UTC")),
    "times of another zone": (False, lambda hub: with_times(hub, -600, 600, "Asia/Tokyo")),
    "connection type": (True, lambda hub: hub.fleet.user(allowed_connection_types=["STANDARD", "MQTT"])),
    "other connection type": (False, lambda hub: hub.fleet.user(allowed_connection_types=["LEAFNODE", "WEBSOCKET"])),
    "scoped key with own limits": (False, lambda hub: hub.fleet.user(hub.scoped)),
    "proxy required": (False, lambda hub: hub.fleet.user(proxy_required=True)),
}


def with_signature_of(user, other):
    return User(user.key, f"{user.jwt.rsplit('.', 1)[0]}.{other.jwt.rsplit('.', 1)[1]}")


def with_times(hub, start, end, zone):
    return hub.fleet.user(times=[{"start": clock(start), "end": clock(end)}], times_location=zone)


@pytest.mark.parametrize("case", LOGINS)
def test_login(both, case):
    is_accepted, user = LOGINS[case]
    assert both.attempt(user(both)).answer == (b"PONG" if is_accepted else REFUSED)


@pytest.mark.parametrize(("kind", "expected"), [("WEBSOCKET", b"PONG"), ("STANDARD", REFUSED)])
def test_login_over_websocket(both, kind, expected):
    user = both.fleet.user(allowed_connection_types=[kind])
    with contextlib.closing(websocket.create_connection(f"ws://{HOST}:{both.websocket_port}", TIMEOUT)) as client:
        client.send_binary((user.connect(json.loads(client.recv()[5:])["nonce"]) + "PING\r\n").encode())
        assert client.recv().startswith(expected)


def test_connection_ends_when_its_jwt_expires(both):
    client = both.connect(both.fleet.user(fields={"exp": int(time.time()) + 3}))
    assert [client.next_line(), client.next_line()] == [b"-ERR 'User Authentication Expired'", None]


def test_accounts_are_isolated(both, token):
    subscriber = both.connect(both.fleet.user()).send(f"SUB {token} 1\r\n").ping()
    both.connect(both.small.user()).publish(token, b"other").ping()
    both.connect(both.fleet.user()).publish(token, b"own").ping()
    assert subscriber.message()[4] == b"own"


def test_publish_permissions(both):
    client = both.connect(both.fleet.user(pub={"allow": ["a.>", "b.*", "c/d"], "deny": ["a.secret"]}))
    allowed, denied = ["a.x", "a.x.y", "b.x", "c/d"], ["a", "a.secret", "b.x.y", "c.d", INBOX, "$JS.ACK.S.C.1.1.1.1.0"]
    assert [subject for subject in allowed + denied if client.can_publish(subject)] == allowed


def test_subscribe_permissions(both):
    lists = {"allow": ["a.>", "jobs workers.*", "b", "b only"], "deny": ["a.secret", "a.x thieves"]}
    client = both.connect(both.fleet.user(sub=lists))
    allowed = ["a.x", "a.*", "a.x any", "jobs workers.1", "b", "b only"]
    denied = ["a", ">", "a.secret", "a.x thieves", "jobs", "jobs workers", "b other", INBOX, "_INBOX.>"]
    assert [subject for subject in allowed + denied if client.can_subscribe(subject)] == allowed


def test_subscriber_gets_only_permitted_messages(both, token):
    lists = {"allow": [f"{token}.>", f"jobs.{token} workers"], "deny": [f"{token}.secret"]}
    client = both.connect(both.fleet.user(sub=lists)).send(f"SUB {token}.> 1\r\nSUB jobs.{token} workers 2\r\n").ping()
    both.connect(both.fleet.user()).publish(f"{token}.secret").publish(f"jobs.{token}").publish(f"{token}.end")
    assert [message[1] for message in client.until(f"{token}.end")] == [b"2"]


@pytest.mark.parametrize("publish", [{}, {"deny": [">"]}], ids=["without a list", "with a deny"])
@pytest.mark.parametrize("reply", [f"{INBOX}.1", "answers.1"])
def test_responder_can_answer_each_request_a_limited_number_of_times(both, token, publish, reply):
    reply = reply.replace("0123", token)
    responder = both.connect(both.fleet.user(pub=publish, resp={"max": 2, "ttl": 0})).send(f"SUB {token} 1\r\n")
    assert not responder.can_publish(reply)
    requester = both.connect(both.fleet.user()).send(f"SUB {reply} 1\r\n").publish(token, b"", reply)
    assert responder.message()[2] == reply.encode()
    assert [responder.can_publish(subject) for subject in (reply, reply, reply, "other")] == [True, True, False, False]
    assert [requester.message()[0] for _ in range(2)] == [reply.encode()] * 2
    requester.close()


def test_default_permissions_apply_to_a_user_without_permissions(both):
    clients = both.connect(both.strict.user()), both.connect(both.strict.user(pub={"allow": ["own"]}))
    assert [(one.can_publish("default"), one.can_publish("own")) for one in clients] == [(True, False), (False, True)]


def test_scoped_signing_key_gives_the_permissions_of_its_template(both):
    user = both.fleet.user(both.scoped, limits={}, fields={"name": "pump"}, tags=["site:a", "site:b", "kind:c"])
    client = both.connect(user)
    allowed, denied = ["up.pump.t", "site.a", "site.b", f"fleet.{user.key.public}"], ["up.fan.t", "site.c"]
    assert [subject for subject in allowed + denied if client.can_publish(subject)] == allowed
    assert client.can_subscribe("down.pump") and not client.can_subscribe("down.fan")
    assert client.publish("site.a", b"x" * 11).next_line() == b"-ERR 'Maximum Payload Violation'"


@pytest.mark.parametrize("owner", ["user", "account"])
def test_limits_on_subscriptions_and_payload(both, owner):
    client = both.connect(both.fleet.user(subs=2, payload=10) if owner == "user" else both.strict.user())
    assert client.errors("SUB a 1\r\nSUB *.b 2\r\nSUB c 3\r\n") == [b"-ERR 'maximum subscriptions exceeded'"]
    client.publish("default", b"x" * 10).ping()
    assert client.publish("default", b"x" * 11).next_line() == b"-ERR 'Maximum Payload Violation'"


def test_limit_on_the_connections_of_an_account(both):
    first = both.connect(both.single.user())
    assert re.search(b"maximum.* connections exceeded", both.attempt(both.single.user()).answer)
    first.close()
    wait_until(lambda: both.attempt(both.single.user()).answer == b"PONG", "the connection is no longer counted")


def test_jetstream_limits_of_an_account(both):
    assert both.requester(both.strict.user(pub={"allow": [">"]})).request("$JS.API.INFO")["error"]["err_code"] == 10039
    client = both.requester(both.small.user())

    def create(name, **config):
        return client.request(f"$JS.API.STREAM.CREATE.{name}", {"name": name} | config).get("error", {}).get("err_code")

    assert create("M", storage="memory", max_bytes=1000) == 10028
    assert [create("A", max_bytes=2_000_000), create("A"), create("B")] == [10047, None, 10027]
    assert client.request("$JS.API.INFO")["limits"]["max_storage"] == 1_000_000


def test_subjects_of_the_jetstream_api_decide_what_a_user_can_do(both, token):
    admin = both.requester(both.fleet.user())
    assert "error" not in admin.request(f"$JS.API.STREAM.CREATE.{token}", {"name": token, "subjects": [token]})
    consumer = {"stream_name": token, "config": {"durable_name": "C", "ack_policy": "explicit"}}
    assert "error" not in admin.request(f"$JS.API.CONSUMER.CREATE.{token}.C", consumer)
    assert admin.request(token)["seq"] == 1
    admin.send("UNSUB 1\r\n").ping()
    pull, info = f"$JS.API.CONSUMER.MSG.NEXT.{token}.C", f"$JS.API.CONSUMER.INFO.{token}.C"
    worker = both.requester(both.fleet.user(pub={"allow": [pull, info]}, sub={"allow": [INBOX, "own.>"]}))
    for denied in (f"STREAM.DELETE.{token}", f"STREAM.INFO.{token}", f"DIRECT.GET.{token}.{token}", "INFO"):
        assert worker.request(f"$JS.API.{denied}") is None
    ack = worker.send("SUB own.1 2\r\n").publish(pull, b"1", "own.1").message()[2].decode()
    assert not worker.can_publish(ack)
    assert worker.request(info)["num_ack_pending"] == 1
    assert both.connect(both.fleet.user(pub={"allow": [f"$JS.ACK.{token}.C.>", "$JS.ACK.hub.>"]})).can_publish(ack)
    wait_until(lambda: worker.request(info)["num_ack_pending"] == 0, "the message is acknowledged")
    worker.send("UNSUB 1\r\n").ping()


def stream_with_consumer(hub, name):
    """Creates a stream with one message and the consumer C. Returns a client and its inbox."""
    admin, inbox = hub.connect(hub.fleet.user()), f"_INBOX.{name}0123456789abcdef"
    admin.send(f"SUB {inbox} 1\r\n")
    consumer = {"stream_name": name, "config": {"durable_name": "C", "ack_policy": "explicit"}}
    for subject, body in (
        (f"$JS.API.STREAM.CREATE.{name}", {"name": name, "subjects": [name]}),
        (f"$JS.API.CONSUMER.CREATE.{name}.C", consumer),
        (name, "stored"),
    ):
        assert b"error" not in admin.publish(subject, json.dumps(body).encode(), inbox).message()[4]
    return admin, inbox


def test_deny_for_a_stream_cannot_be_evaded_with_a_partition_number(both, token):
    stream_with_consumer(both, token)
    user = both.fleet.user(pub={"deny": [f"$JS.API.STREAM.MSG.GET.{token}"]})
    client = both.connect(user).send(f"SUB own.{token} 1\r\n")
    line = client.publish(f"$JS.API.STREAM.MSG.GET.{token}:0", b'{"seq":1}', f"own.{token}").next_line()
    assert b"Permissions Violation" in line or b"stream not found" in client.next_line()


def test_user_cannot_acknowledge_through_flow_control_or_its_own_request(both, token):
    admin, inbox = stream_with_consumer(both, token)
    ack = admin.publish(f"$JS.API.CONSUMER.MSG.NEXT.{token}.C", b"1", inbox).message()[2].decode()
    client = both.connect(both.fleet.user(pub={"allow": ["$JS.FC.>", "own"]}, resp={"max": 1, "ttl": 0}))
    assert not client.is_permitted(f"PUB own {ack} 0\r\n\r\n")
    block = "NATS/1.0\r\nNats-Last-Stream: 1\r\n\r\n"
    for _ in range(3):
        assert client.is_permitted(f"HPUB $JS.FC.{token}.C.1 {len(block)} {len(block)}\r\n{block}\r\n")
        info = admin.publish(f"$JS.API.CONSUMER.INFO.{token}.C", b"", inbox).message()[4]
        assert json.loads(info)["num_ack_pending"] == 1


@pytest.mark.parametrize(
    "publish", [{"allow": ["$JS.ACK.*.own.>"]}, {"deny": ["$JS.ACK.*.C.>"]}], ids=["allow", "deny"]
)
def test_user_cannot_acknowledge_for_another_consumer_by_naming_an_account(both, token, publish):
    admin, inbox = stream_with_consumer(both, token)
    ack = admin.publish(f"$JS.API.CONSUMER.MSG.NEXT.{token}.C", b"1", inbox).message()[2].decode()
    forged = "$JS.ACK.hub.own." + ".".join(ack.split(".")[-7:])
    client = both.connect(both.fleet.user(pub=publish))
    # nats-server permits the subject, but has no consumer there.
    assert client.can_publish(forged) == (both.kind == "nats-server")
    info = admin.publish(f"$JS.API.CONSUMER.INFO.{token}.C", b"", inbox).message()[4]
    assert json.loads(info)["num_ack_pending"] == 1


def test_deny_for_acknowledgements_cannot_be_evaded_with_a_partition_number(both, token):
    admin, inbox = stream_with_consumer(both, token)
    ack = admin.publish(f"$JS.API.CONSUMER.MSG.NEXT.{token}.C", b"1", inbox).message()[2].decode()
    client = both.connect(both.fleet.user(pub={"deny": [f"$JS.ACK.{token}.>"]}))
    for prefix in ("$JS.ACK", "$JS.ACK.hub.own"):
        forged = ".".join([prefix, f"{token}:0", *ack.split(".")[-6:]])
        # nats-server permits the subject, but has no consumer there.
        assert client.can_publish(forged) == (both.kind == "nats-server")


def test_user_with_a_subscribe_deny_reads_an_unfiltered_mirror_by_subject(both, token):
    admin, inbox = stream_with_consumer(both, token)
    for name, origin in (("all", {}), ("filtered", {"filter_subject": token})):
        config = json.dumps({"name": token + name, "mirror": {"name": token} | origin}).encode()
        assert b"error" not in admin.publish(f"$JS.API.STREAM.CREATE.{token}{name}", config, inbox).message()[4]
    reader = both.connect(both.fleet.user(sub={"deny": ["admin.>"]})).send(f"SUB reader.{token} 1\r\n")

    def can_get(name, request):
        reader.publish(f"$JS.API.STREAM.MSG.GET.{token}{name}", json.dumps(request).encode(), f"reader.{token}")
        return "message" in json.loads(reader.message()[4])

    wait_until(lambda: can_get("all", {"last_by_subj": token}) and can_get("filtered", {"seq": 1}), "the copies")
    assert can_get("all", {"seq": 1}) == (both.kind == "nats-server")


def test_user_that_cannot_publish_to_inboxes_can_pull(both, token):
    _, inbox = stream_with_consumer(both, token)
    inbox = inbox.replace("0123", "pull")
    client = both.connect(both.fleet.user(pub={"deny": ["_INBOX.>"]})).send(f"SUB {inbox} 1\r\n")
    assert client.publish(f"$JS.API.CONSUMER.MSG.NEXT.{token}.C", b"1", inbox).message()[4] == b'"stored"'


def test_response_can_have_a_message_id(both, token):
    responder = both.connect(both.fleet.user(resp={"max": 1, "ttl": 0})).send(f"SUB {token} 1\r\n").ping()
    both.connect(both.fleet.user()).publish(token, b"", f"answers.{token}")
    responder.message()
    block = "NATS/1.0\r\nNats-Msg-Id: 1\r\n\r\n"
    assert responder.is_permitted(f"HPUB answers.{token} {len(block)} {len(block)}\r\n{block}\r\n")


def test_responder_can_answer_imports_with_the_reply_prefix_of_nats_server(both):
    responder = both.connect(both.exporter.user(pub={"allow": ["_R_.>"]})).send("SUB time 1\r\n").ping()
    requester = both.connect(both.importer.user())
    await_route(responder, requester, "clock")
    requester.publish("clock", b"", "_INBOX.unused")
    assert responder.can_publish(responder.message()[2].decode()) and not responder.can_publish(INBOX)
    responder.close()


def test_restore_cannot_exceed_the_storage_of_an_account(hub, tmp_path):
    large, small = hub.account("large"), hub.account("small", limits={"disk_storage": 100_000})
    client = hub.start().requester(large.user())
    assert "error" not in client.request("$JS.API.STREAM.CREATE.S", {"name": "S"})
    assert client.request("S", "x" * 200_000)["seq"] == 1

    def cli(account, *words):
        login = ("-s", "nats://{}:{}".format(*hub.address()), "--creds", account.user().write(tmp_path))
        command = [kafka.cache() / "bin/nats", "--no-context", *login, "stream", *words, "--no-progress"]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=TIMEOUT)

    assert cli(large, "backup", "S", "backup").returncode == 0
    assert cli(small, "restore", "backup").returncode != 0


def test_account_without_jetstream_has_no_mailboxes(hub):
    fleet = hub.account("fleet", limits=dict.fromkeys(JETSTREAM, 0))
    assert hub.start().requester(fleet.user()).request("$mq9.AI.MAILBOX.CREATE", {"name": "own"}).get("error")


def test_key_value_store_with_nats_py(both, token, tmp_path):
    allowed = [f"$KV.{token}.own", f"$JS.API.STREAM.INFO.KV_{token}", f"$JS.API.DIRECT.GET.KV_{token}.$KV.{token}.own"]
    allowed += [f"$JS.API.CONSUMER.CREATE.KV_{token}", f"$JS.API.CONSUMER.*.KV_{token}.>"]
    users = both.fleet.user(), both.fleet.user(pub={"allow": allowed}, sub={"allow": ["_INBOX_pump.>"]})

    async def scenario():
        url, errors = "nats://{}:{}".format(*both.address()), asyncio.Queue()
        admin = await nats.connect(url, user_credentials=users[0].write(tmp_path))
        options = {"inbox_prefix": "_INBOX_pump", "error_cb": errors.put}
        device = await nats.connect(url, user_credentials=users[1].write(tmp_path), **options)
        await admin.jetstream().create_key_value(bucket=token, direct=True)
        store = await device.jetstream().key_value(token)
        await store.put("own", b"1")
        assert (await store.get("own")).value == b"1"
        assert (await (await store.watch("own")).updates()).value == b"1"
        for denied in (store.put("other", b"2"), store.get("other")):
            request = asyncio.ensure_future(denied)
            assert "permissions violation" in str(await errors.get())
            request.cancel()
        await admin.close()
        await device.close()

    asyncio.run(asyncio.wait_for(scenario(), TIMEOUT))


def test_imports_need_a_public_export_or_an_activation_token(both):
    exporter, importer = both.connect(both.exporter.user()), both.connect(both.importer.user())
    importer.send("SUB their.> 1\r\nSUB private.* 2\r\n").ping()
    await_route(importer, exporter, "public.x")
    await_route(importer, exporter, "private.a")
    exporter.publish("private.b").publish("private.a")
    assert importer.message()[0] == b"private.a"
    exporter.send("SUB time 1\r\n").ping()
    await_route(exporter, importer, "clock")
    importer.send(f"SUB {INBOX} 3\r\n").publish("clock", b"", INBOX)
    exporter.publish(exporter.message()[2].decode(), b"noon")
    assert importer.message()[4] == b"noon"


@pytest.mark.parametrize("kind", ["robustmq", "nats-server"])
def test_leaf_node_has_the_account_and_the_permissions_of_its_creds_file(both, network, token, tmp_path, kind):
    publish = {"allow": [f"{token}.up.>", "$JS.hub.API.INFO"], "deny": [f"{token}.up.secret"]}
    claims = {"pub": publish, "sub": {"deny": [f"{token}.secret"]}, "allowed_connection_types": ["LEAFNODE"]}
    path = both.fleet.user(**claims).write(tmp_path)
    if kind == "robustmq":
        leaf = network.robustmq("leaf", both.leaf_port, credentials_file=path)
    else:
        leaf = network.nats("leaf", both.leaf_port, remote=f'credentials: "{path}"')
    central, local = both.connect(both.fleet.user()), Client(leaf)
    central.send(f"SUB {token}.up.> 1\r\nSUB {token}.other 2\r\n").ping()
    await_route(central, local, f"{token}.up.x")
    local.publish(f"{token}.up.secret").publish(f"{token}.other").publish(f"{token}.up.end")
    assert central.until(f"{token}.up.end") == []
    local.send(f"SUB {token}.* 1\r\nSUB {INBOX}{token} 2\r\n").ping()
    await_route(local, central, f"{token}.down")
    central.publish(f"{token}.secret").publish(f"{token}.end")
    assert local.until(f"{token}.end") == []
    local.publish("$JS.hub.API.INFO", b"", f"{INBOX}{token}")
    assert json.loads(local.message()[4])["domain"] == "hub"


def test_wildcard_for_the_local_api_does_not_let_a_leaf_node_use_the_domain(both, network, token, tmp_path):
    admin, inbox = stream_with_consumer(both, token)
    bucket = json.dumps({"name": f"KV_{token}", "subjects": [f"$KV.{token}.>"]}).encode()
    assert b"error" not in admin.publish(f"$JS.API.STREAM.CREATE.KV_{token}", bucket, inbox).message()[4]
    allowed = ["*.API.>", "$JS.*.STREAM.>", f"*.{token}.>", "$JS.*.API.STREAM.INFO.*"]
    path = both.fleet.user(pub={"allow": allowed}).write(tmp_path)
    local = Client(network.nats("leaf", both.leaf_port, remote=f'credentials: "{path}"'))
    local.send(f"SUB leaf.{token} 1\r\n").ping()
    await_route(local, admin, f"leaf.{token}")
    local.publish(f"$JS.hub.API.STREAM.DELETE.{token}", b"", f"unread.{token}").publish(f"$JS.hub.API.$KV.{token}.key")
    for name, messages in ((token, 1), (f"KV_{token}", 0)):
        info = json.loads(local.publish(f"$JS.hub.API.STREAM.INFO.{name}", b"", f"leaf.{token}").message()[4])
        assert info.get("state", {}).get("messages") == messages, info


def test_leaf_node_can_answer_requests_with_a_response_permission(hub, network, tmp_path):
    fleet = hub.account("fleet", limits={"leaf": 1})
    hub.start()
    path = fleet.user(resp={"max": 1, "ttl": 0}).write(tmp_path)
    local = Client(network.nats("leaf", hub.leaf_port, remote=f'credentials: "{path}"')).send("SUB status 1\r\n")
    central = hub.requester(fleet.user())
    await_route(local, central, "status")
    for answer in (b"1", b"2"):
        central.publish("status", b"", INBOX)
        assert local.message()[2] == INBOX.encode()
        local.publish(INBOX, answer).publish(INBOX, b"too many")
        assert central.message()[4] == answer
        # The hub has rejected the second response before it gets the next request.
        wait_until(lambda answer=answer: f"count={int(answer)}" in hub.server.log(), "the link rejects the message")
    second = network.robustmq("second", hub.leaf_port, credentials_file=path)
    wait_until(lambda: "maximum connections exceeded" in second.log(), "the second leaf node is refused")


def test_reload_applies_to_connected_clients(hub):
    signer = Key("account")
    fleet, other = hub.account("fleet", signing_keys=[signer.public]), hub.account("other")
    removed = hub.account("removed")
    hub.start()
    users = [fleet.user(), fleet.user(signer), removed.user(), other.user(), fleet.user()]
    revoked, unsigned, orphan, outdated, unchanged = map(hub.connect, users)
    fleet.claims |= {"revocations": {users[0].key.public: int(time.time())}, "signing_keys": []}
    other.claims["default_permissions"] = {"pub": {"deny": ["a"]}}
    hub.accounts.remove(removed)
    (hub.store / f"{removed.public}.jwt").unlink()
    added = hub.account("added")
    hub.write()
    hub.reload()
    assert [client.next_line() for client in (revoked, unsigned, orphan)] == [REVOKED] * 3
    assert [hub.attempt(user).answer for user in users[:3]] == [REFUSED] * 3
    # Clients do not connect again after an error, so this one gets none.
    assert outdated.next_line() is None
    assert not hub.connect(users[3]).can_publish("a")
    assert unchanged.can_publish("a") and hub.connect(added.user()).can_publish("a")


def test_reload_keeps_the_accounts_if_a_file_is_damaged(hub):
    fleet = hub.account("fleet")
    client = hub.start().connect(fleet.user())
    (hub.store / f"{fleet.public}.jwt").write_text(fleet.jwt()[:100])
    hub.reload("keeping the current configuration")
    assert client.can_publish("a") and hub.connect(fleet.user()).can_publish("a")


def test_import_ends_when_its_activation_token_is_revoked_or_expires(hub):
    export = {"subject": "data.*", "type": "stream", "token_req": True}
    exporter, importer = hub.account("exporter", exports=[export]), hub.account("importer")
    now = int(time.time())
    tokens = {
        "kept": activation(exporter, importer, "data.kept", iat=now),
        "revoked": activation(exporter, importer, "data.revoked", iat=now - 10),
        "forged": activation(importer, importer, "data.forged"),
        "stolen": activation(exporter, exporter, "data.stolen"),
        "other": activation(exporter, importer, "data.kept"),
    }
    importer.claims["imports"] = [import_of(exporter, f"data.{name}", token=token) for name, token in tokens.items()]
    hub.start()
    publisher, subscriber = hub.connect(exporter.user()), hub.connect(importer.user()).send("SUB data.* 1\r\n").ping()
    await_route(subscriber, publisher, "data.revoked")
    export["revocations"] = {importer.public: now - 5}
    expiring = activation(exporter, importer, "data.expiring", exp=int(time.time()) + 3)
    importer.claims["imports"].append(import_of(exporter, "data.expiring", token=expiring))
    hub.write()
    hub.reload()
    wait_until(lambda: '"data.expiring" has expired' in hub.server.log(), "the token has expired")

    def is_only_one_imported():
        for name in ("revoked", "forged", "stolen", "other", "expiring", "kept"):
            publisher.publish(f"data.{name}")
        return subscriber.until("data.kept") == []

    wait_until(is_only_one_imported, "only the valid token imports messages")


def test_restriction_that_cannot_be_enforced_refuses_the_login(hub):
    fleet = hub.account("fleet")
    unsupported = [
        hub.account("callout", authorization={"auth_users": [Key("user").public]}),
        hub.account("mapped", mappings={"a": [{"subject": "b"}]}),
        hub.account("future", limits={"bandwidth": 1}),
    ]
    hub.start()
    users = [account.user() for account in unsupported]
    users += [fleet.user(data=1000), fleet.user(bandwidth=1), fleet.user(pub={"allow": ["a"], "except": ["b"]})]
    users += [fleet.user(pub={"deny": ["a..b"]})]
    assert [hub.attempt(user).answer for user in users] == [REFUSED] * len(users)
    assert "does not support auth callout" in hub.server.log()


def test_connection_cannot_change_its_user_after_a_login_with_a_jwt(hub):
    fleet, other = hub.account("fleet"), hub.account("other")
    client = hub.start().connect(other.user())
    assert client.send(fleet.user(pub={"allow": ["own"]}).connect(client.nonce)).next_line() == REFUSED


def test_jwt_with_many_permissions_is_accepted(hub):
    fleet = hub.account("fleet")
    user = fleet.user(pub={"allow": [f"subject.{number}" for number in range(500)]})
    assert hub.start().connect(user).can_publish("subject.499")


def test_subjects_of_mq9_decide_what_a_user_can_do(hub):
    fleet = hub.account("fleet")
    admin = hub.start().requester(fleet.user())
    for name in ("own", "other"):
        assert not admin.request("$mq9.AI.MAILBOX.CREATE", {"name": name}).get("error")
    admin.send("UNSUB 1\r\n").ping()
    claims = {"pub": {"allow": ["$mq9.AI.MSG.*.own", "$JS.API.>"]}, "sub": {"allow": [INBOX]}}
    agent = hub.requester(fleet.user(**claims))
    assert not agent.request("$mq9.AI.MSG.SEND.own", "hello").get("error")
    assert "permission denied" in agent.request("$mq9.AI.MSG.SEND.other", "hello")["error"]
    assert "permission denied" in agent.request("$mq9.AI.MAILBOX.CREATE", {"name": "third"})["error"]
    assert b"Permissions Violation" in agent.send("SUB $mq9.AI.MAILBOX.MSG.own.* 2\r\n").next_line()
    assert not agent.request("$JS.API.STREAM.NAMES")["streams"]


def test_account_shares_its_tenant_with_other_protocols(hub):
    fleet = hub.account("fleet")
    hub.start(f'tenants = ["{fleet.public} -> /"]')
    subscriber = hub.connect(fleet.user()).send("SUB line1.> 1\r\n").ping()
    with mqtt.Client(hub.server.address("mqtt")) as client:
        client.publish("line1/temp", b"21")
        assert subscriber.message()[4] == b"21"


def test_account_key_is_trusted_without_an_operator(hub):
    lone = Account(None, "lone")
    hub.start(f'account_keys = ["{lone.public}"]')
    assert "error" not in hub.requester(lone.user()).request("$JS.API.INFO")


def test_server_does_not_start_if_two_accounts_have_one_tenant(tmp_path):
    keys = [Key("account").public for _ in range(2)]
    settings = [
        f"operator_mode.account_keys={json.dumps(keys)}",
        f"operator_mode.tenants={json.dumps([f'{k} -> a' for k in keys])}",
    ]
    settings += [f"{name}.listen=[]" for name in ("http", "mqtt", "kafka", "nats", "amqp")]
    done = run_cli("start", "--data-dir", tmp_path, *(word for setting in settings for word in ("--set", setting)))
    assert done.returncode != 0 and "has the tenant of another account" in done.stderr


def test_store_and_creds_of_the_nats_cli(tmp_path):
    environment = os.environ | {"XDG_DATA_HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path)}

    def cli(words, *more):
        command = [kafka.cache() / "bin/nats", "--no-context", *words.split(), *more]
        return subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT)

    cli("auth operator add acme")
    cli("auth account add fleet --jetstream --js-disk 1GB --js-memory 1MB --defaults")
    cli("auth user add pump fleet --pub-deny secret --credential pump.creds --defaults")
    store = tmp_path / "nats/nsc/stores/acme"
    server = Server(tmp_path, more=f'[operator_mode]\noperators = ["{store}/acme.jwt"]\naccounts = ["{store}"]\n')
    with contextlib.closing(server):
        login = ("-s", "nats://{}:{}".format(*server.address("nats")), "--creds", "pump.creds")
        assert cli("stream add DATA --subjects data --defaults", *login).returncode == 0
        assert cli("pub data 21 --jetstream", *login).returncode == 0
        assert "Permissions Violation" in cli("pub secret 21", *login).stderr
        cli("auth user rm pump fleet --revoke --force")
        server.process.send_signal(signal.SIGHUP)
        # A CLI that logs in just before the reload is disconnected, and then waits to reconnect.
        wait_until(lambda: "configuration reloaded" in server.log(), "the accounts are read again")
        wait_until(lambda: "Authorization Violation" in cli("pub data 22", *login).stderr, "the user is revoked")
