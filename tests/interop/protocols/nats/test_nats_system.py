"""The `$SYS` requests of an account, and message traces."""

import contextlib
import json

import pytest

from harness.api import Api
from harness.mqtt import Client
from harness.nats import RawClient
from harness.servers import ADMIN_PASSWORD, start_with_admin
from test_jetstream import JetStream

pytestmark = pytest.mark.on_shards

PROTOCOL = "nats"
CONNZ, STATZ = "$SYS.REQ.ACCOUNT.PING.CONNZ", "$SYS.REQ.ACCOUNT.PING.STATZ"
USERS = {
    "ada": {"tenant": "acme", "grants": ["allow publish,consume subject **"]},
    "bob": {"tenant": "acme", "grants": ["allow publish,consume subject open/**"]},
}


@pytest.fixture(scope="module")
def tenants(tmp_path_factory):
    """A server with the administrator in the default tenant, and with `USERS`."""
    with contextlib.closing(start_with_admin(tmp_path_factory.mktemp("tenants"))) as server:
        api = Api(server, "admin", ADMIN_PASSWORD)
        assert api.request("PUT", "tenants/acme")[0] < 300
        for name, user in USERS.items():
            assert api.request("PUT", f"users/{name}", user)[0] < 300
            assert api.request("PUT", f"users/{name}/password", {"password": ADMIN_PASSWORD})[0] < 300
        yield server


@pytest.fixture(scope="module")
def clients(tenants):
    """One connection of each user, which has the name of that user."""
    clients = {
        user: JetStream(tenants, name=user, **{"user": user, "pass": ADMIN_PASSWORD}) for user in ("admin", *USERS)
    }
    clients["bob"].raw.send("SUB open.> 2\r\n").ping()
    return clients


def trace(client, subject, only=True):
    """Returns the events of a trace by type."""
    block = f"NATS/1.0\r\nNats-Trace-Dest: {client.inbox}\r\nNats-Trace-Only: {str(only).lower()}\r\n\r\n"
    client.raw.send(f"HPUB {subject} {len(block)} {len(block) + 1}\r\n{block}x\r\n")
    events = json.loads(client.receive()[2])["events"]
    return {kind: [event for event in events if event["type"] == kind] for kind in ("in", "js", "eg")}


def test_user_info_and_second_info_name_the_account(tenants, clients):
    assert clients["ada"].publish("$SYS.REQ.USER.INFO")["data"] == {"user": "ada", "account": "acme"}
    response = clients["admin"].publish("$SYS.REQ.USER.INFO")
    assert (response["data"]["account"], response["server"]["id"]) == ("$G", clients["admin"].raw.info["server_id"])
    with RawClient(tenants.address("nats"), name="brief", **{"user": "ada", "pass": ADMIN_PASSWORD}) as client:
        assert json.loads(client.ping().line()[5:])["remote_account"] == "acme"


@pytest.mark.parametrize("subject", [CONNZ, "$SYS.REQ.SERVER.PING.CONNZ"])
def test_connections_are_those_of_the_own_tenant(clients, subject):
    def listed(caller, **options):
        data = clients[caller].publish(subject, options)["data"]
        return {one["name"]: one for one in data["connections"] if one["name"] != "brief"}

    assert listed("ada", acc="$G").keys() == {"ada", "bob"}
    assert listed("admin", acc="acme").keys() == {"admin"}
    [bob] = listed("ada", user="bob", auth=True, subscriptions=True).values()
    assert (bob["authorized_user"], bob["subscriptions"], bob["subscriptions_list"]) == ("bob", 2, ["open.>"])
    assert clients["ada"].publish(subject, {"state": 1})["error"]["code"] == 400


def test_statistics_are_those_of_the_own_tenant(clients):
    def statistics(user):
        [account] = clients[user].publish(STATZ)["data"]["account_statz"]
        return account

    before = statistics("ada")
    clients["ada"].raw.send("PUB counted 5\r\nhello\r\n").ping()
    clients["admin"].raw.send("PUB counted 3\r\nnot\r\n").ping()
    assert statistics("ada")["received"]["bytes"] - before["received"]["bytes"] == 5
    own = statistics("admin")
    assert (before["acc"], own["acc"], own["conns"], own["num_subscriptions"]) == ("acme", "$G", 1, 1)


def test_requests_and_traces_need_the_publish_grant(clients):
    bob = clients["bob"]
    bob.send(CONNZ)
    assert bob.raw.next_line() == f"-ERR 'Permissions Violation for Publish to \"{CONNZ}\"'".encode()
    events = trace(bob, "closed")
    assert "publish grant" in events["in"][0]["error"] and not events["eg"]
    assert not trace(clients["admin"], "open.a")["eg"], "the subscriber has another tenant"


def test_requests_of_the_system_account_have_no_responders(clients):
    for subject in ("$SYS.REQ.SERVER.PING", "$SYS.REQ.ACCOUNT.acme.CONNZ"):
        clients["admin"].send(subject)
        assert clients["admin"].receive()[0] == "503"


def test_trace_lists_the_route_and_delivers_only_on_request(server, token):
    client = JetStream(server, name="tracer")
    client.create(token)
    with RawClient(server.address("nats"), name="plain") as plain, RawClient(server.address("nats")) as member:
        plain.send(f"SUB {token}.* 1\r\n").ping()
        member.send(f"SUB {token}.> workers 1\r\n").ping()
        events = trace(client, f"{token}.a")
        assert [(one["name"], one["subj"]) for one in events["in"]] == [("tracer", f"{token}.a")]
        assert [one["stream"] for one in events["js"]] == [token]
        assert {(one["cid"], one["sub"], one.get("queue")) for one in events["eg"]} == {
            (plain.info["client_id"], f"{token}.*", None),
            (member.info["client_id"], f"{token}.>", "workers"),
        }
        trace(client, f"{token}.b", only=False)
        assert plain.message()[0] == f"{token}.b".encode()
        assert client.publish(f"{token}.c")["seq"] == 2


def test_trace_lists_other_protocols_and_is_bounded(robustmq, token):
    client = JetStream(robustmq)
    with Client(robustmq.address("mqtt")) as mqtt, RawClient(robustmq.address("nats")) as many:
        mqtt.subscribe(f"{token}/+", 0)
        assert [one["sub"] for one in trace(client, f"{token}.a")["eg"]] == [f"{token}.*"]
        many.send("".join(f"SUB {token}.a {sid}\r\n" for sid in range(3000))).ping()
        *listed, last = trace(client, f"{token}.a")["eg"]
        assert len(listed) == 100 and "only 100" in last["error"]
