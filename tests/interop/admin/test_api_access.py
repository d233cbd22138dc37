"""Tests users, roles, tokens, bans and the audit log through the admin API, starting from `robust-server init`."""

import base64
import contextlib
import http.client
import json
import time
from urllib.parse import quote

import pika
import pytest
import websocket

from harness import amqp, mqtt
from harness.api import Api
from harness.server import HOST
from harness.servers import start_with_admin
from harness.waiting import wait_until

PASSWORD = "correct horse"


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """Returns a server that rejects anonymous clients."""
    directory = tmp_path_factory.mktemp("closed")
    server = start_with_admin(directory, PASSWORD, more='[security]\nanonymous = "never"\n')
    yield server
    assert server.process.poll() is None
    assert PASSWORD not in server.log()
    server.close()


@pytest.fixture
def admin(secured):
    return Api(secured, "admin", PASSWORD)


def create_user(admin, name, **spec):
    """Creates a user with the password `passphrase`."""
    status, user = admin.request("PUT", f"users/{name}", spec)
    assert status == 200, user
    assert admin.request("PUT", f"users/{name}/password", {"password": "passphrase"})[0] == 204
    return user


def test_anonymous_requests_are_rejected(secured):
    for path in ("whoami", "users", "streams", "connections", "events"):
        status, body = Api(secured).request("GET", path)
        assert (status, body["error"]["code"]) == (401, "unauthenticated"), path


def test_user_permissions_follow_grants_and_roles(secured, admin):
    user = create_user(admin, "ada", grants=["allow publish subject ada/**"])
    assert user["grants"] == ["allow publish subject ada/**"] and user["credentials"] == []
    ada = Api(secured, "ada", "passphrase")
    assert ada.get("whoami")["user"] == "ada"
    status, body = ada.request("GET", "users")
    assert (status, body["error"]["code"]) == (403, "permission_denied")
    check = {"user": "ada", "action": "publish", "kind": "subject"}
    assert admin.request("POST", "access-checks", check | {"name": "ada/x"})[1] == {
        "name": "ada/x",
        "verdict": "allowed",
        "reason": "allow publish subject ada/** (user ada)",
    }
    assert admin.request("POST", "access-checks", check | {"name": "bob/x"})[1]["verdict"] == "denied"
    assert admin.request("PUT", "roles/reader", {"grants": ["allow describe admin users"]})[0] == 200
    assert admin.request("PUT", "users/ada", {"roles": ["reader"]})[0] == 200
    assert [user["name"] for user in ada.get("users?role=reader")["items"]] == ["ada"]
    assert admin.request("PUT", "users/ada", {"roles": ["none"]})[0] == 400
    assert admin.request("DELETE", "roles/reader")[0] == 409, "ada still has the role"
    assert admin.request("DELETE", "users/ada")[0] == 204
    assert ada.request("GET", "whoami")[0] == 401
    assert admin.request("DELETE", "users/ada")[0] == 404


def test_administrator_cannot_lock_itself_out(secured, admin):
    create_user(admin, "oscar", roles=["admin"])
    oscar = Api(secured, "oscar", "passphrase")
    for method, body in (("PUT", {}), ("PUT", {"roles": ["admin"], "enabled": False}), ("DELETE", None)):
        status, response = oscar.request(method, "users/oscar", body)
        assert status == 409 and "as another administrator" in response["error"]["message"], response
    assert admin.request("DELETE", "users/oscar")[0] == 204


def test_user_list_is_paginated(admin):
    for number in range(5):
        assert admin.request("PUT", f"users/page{number}", {})[0] == 200
    names = [user["name"] for user in admin.all("users", limit=2)]
    assert names == sorted(names) and len(names) >= 6
    assert [user["name"] for user in admin.get("users?match=page*&limit=3")["items"]] == ["page0", "page1", "page2"]


def test_token_with_roles_manages_only_itself(secured, admin):
    create_user(admin, "tom")
    tom = Api(secured, "tom", "passphrase")
    full = tom.request("POST", "tokens", {"name": "full"})[1]
    narrow = tom.request("POST", "tokens", {"name": "narrow", "roles": []})[1]
    restricted = Api(secured, token=narrow["token"])
    assert restricted.request("DELETE", f"tokens/{full['id']}")[0] == 403
    assert [token["name"] for token in restricted.all("tokens")] == ["narrow"]
    assert restricted.request("DELETE", f"tokens/{narrow['id']}")[0] == 204
    assert tom.request("DELETE", f"tokens/{full['id']}")[0] == 204


def test_token_is_limited_by_roles_and_expiry(secured, admin):
    admin.request("PUT", "roles/look", {"grants": ["allow describe admin **"]})
    admin.request("PUT", "roles/change", {"grants": ["allow alter admin **"]})
    create_user(admin, "eve", roles=["look", "change"])
    eve = Api(secured, "eve", "passphrase")
    status, created = eve.request("POST", "tokens", {"name": "laptop", "expires_in": 3600, "roles": ["look"]})
    assert status == 201, created
    token = Api(secured, token=created["token"])
    caller = token.get("whoami")
    assert (caller["user"], caller["roles"], caller["grants"], caller["can_alter"]) == ("eve", ["look"], [], [])
    assert token.get("users")["items"]
    assert token.request("PUT", "users/x", {})[0] == 403
    assert token.request("POST", "tokens", {"name": "more"})[0] == 403, "a token cannot create tokens"
    assert eve.request("POST", "tokens", {"name": "x", "roles": ["admin"]})[0] == 400
    [listed] = eve.get("tokens")["items"]
    assert (listed["id"], listed["name"], listed["user"]) == (created["id"], "laptop", "eve")
    assert created["token"] not in str(listed) and created["token"] not in secured.log()
    # The token also works as a password, with the same scope.
    client = mqtt.Client(secured.address("mqtt"))
    client.paho.username_pw_set("eve", created["token"])
    client.connect()
    status, brief = eve.request("POST", "tokens", {"name": "brief", "expires_in": 1})
    assert status == 201
    wait_until(lambda: Api(secured, token=brief["token"]).request("GET", "whoami")[0] == 401, "the token has expired")
    assert client.ended.empty()
    assert eve.request("DELETE", f"tokens/{created['id']}")[0] == 204
    client.ended.get(timeout=20)
    assert token.request("GET", "whoami")[0] == 401


def test_websocket_accepts_token_as_subprotocol(secured, admin):
    token = admin.request("POST", "tokens", {"name": "console"})[1]["token"]
    name = base64.urlsafe_b64encode(token.encode()).decode().rstrip("=")
    url = f"ws://{HOST}:{secured.ports['http']}/api/v1/events?metrics=true"
    offered = ["robustmq.events", f"base64url.bearer.authorization.robustmq.{name}"]
    with contextlib.closing(websocket.create_connection(url, subprotocols=offered, suppress_origin=True)) as peer:
        assert peer.getsubprotocol() == "robustmq.events"
        assert json.loads(peer.recv())["event"] == "metrics"


def test_deleting_connection_kicks_client(secured, admin):
    client = mqtt.Client(secured.address("mqtt"), client_id="guest-1")
    client.paho.username_pw_set("admin", PASSWORD)
    with client.connect():
        [connection] = admin.get("connections?match=guest-1&user=admin")["items"]
        assert admin.request("DELETE", f"connections/{connection['id']}")[0] == 204
        client.ended.get(timeout=20)
    wait_until(lambda: admin.get("connections?match=guest-1")["items"] == [], "the connection is gone")
    assert admin.request("DELETE", f"connections/{connection['id']}")[0] == 404


def test_audit_event_has_user_action_and_address(secured, admin):
    create_user(admin, "mallory")
    Api(secured, "mallory", "passphrase").request("DELETE", "users/admin")
    admin.request("DELETE", "users/mallory")
    events = admin.all("audit")
    done = next(event for event in events if event["action"] == "remove user mallory")
    assert (done["user"], done["result"], done["address"]) == ("admin", "done", "127.0.0.1")
    assert abs(done["time_ms"] / 1000 - time.time()) < 60
    [denied] = admin.get("audit?user=mallory&result=denied&match=alter*")["items"]
    assert denied["action"] == "alter admin users"


def test_audit_log_records_each_administrative_change(secured, admin):
    last_number = max((event["number"] for event in admin.all("audit")), default=0)
    retention = {"max_records": 5}
    for method, path, body in (
        ("PUT", "streams/seen", {"filters": ["seen/#"]}),
        ("PATCH", "streams/seen", retention),
        ("POST", "streams/seen/purge", {}),
        ("PUT", "queues/seen", {}),
        ("POST", "bindings", {"queue": "seen", "filter": "seen/a"}),
        ("POST", "queues/seen/purge", None),
        ("DELETE", "queues/seen", None),
        ("DELETE", "queues/seen", None),
        ("DELETE", "streams/seen", None),
        ("DELETE", "groups/none", None),
        ("PATCH", "config", {"node.log_level": "info"}),
        ("POST", "config/reload", None),
        ("PUT", "bans/user:seen", {}),
        ("DELETE", "bans/user:seen", None),
    ):
        status, response = admin.request(method, path, body)
        assert status < 300 or status == 404, (path, response)
    assert admin.request("PUT", "tenants/watched")[0] == 200
    assert admin.request("PUT", "queues/theirs", {}, {"Tenant": "watched"})[0] == 200
    assert secured.http("/api/v1/trace?client=seen&seconds=1", admin.headers)[0] == 200
    Api(secured).request("DELETE", "queues/other")
    events = admin.get(f"audit?after={last_number}&limit=100")["items"]
    assert [event["action"] for event in events] == [
        "create stream seen",
        "alter stream seen",
        "purge stream seen",
        "create queue seen",
        "bind queue seen to seen.a",
        "purge queue seen",
        "delete queue seen",
        "delete stream seen",
        "set node.log_level",
        "reload configuration",
        "ban user:seen",
        "end the ban of user:seen",
        "put tenant watched",
        "create queue theirs",
        "trace client seen",
    ]
    assert {(event["user"], event["result"]) for event in events} == {("admin", "done")}
    assert events[1]["details"] == "max_records: none -> 5" and events[-2]["tenant"] == "watched"


def test_audit_event_names_tenant_of_user(secured, admin):
    assert admin.request("PUT", "tenants/orchard")[0] == 200
    create_user(admin, "pip", tenant="orchard", grants=["allow all queue **"])
    assert Api(secured, "pip", "passphrase").request("PUT", "queues/crates", {})[0] == 200
    [event] = admin.get("audit?user=pip")["items"]
    assert (event["action"], event["tenant"]) == ("create queue crates", "orchard")


def test_metrics_require_describe_permission(secured, admin):
    create_user(admin, "prometheus", grants=["allow describe admin metrics"])
    create_user(admin, "nosy", grants=["allow all subject **"])
    assert secured.http("/health/live")[0] == 200
    assert secured.http("/metrics")[0] == 401
    assert secured.http("/metrics", Api(secured, "nosy", "passphrase").headers)[0] == 403
    status, page = secured.http("/metrics", Api(secured, "prometheus", "passphrase").headers)
    assert status == 200 and "robust_ready 1\n" in page


def test_failed_http_authentication_is_audited(secured, admin):
    create_user(admin, "peggy")
    assert Api(secured, "peggy", "wrong").request("GET", "whoami")[0] == 401
    [denied] = admin.get("audit?match=log in as peggy".replace(" ", "%20"))["items"]
    assert (denied["result"], denied["address"]) == ("denied", "127.0.0.1")


def test_api_is_available_when_connection_quota_is_used_up(secured, admin):
    create_user(admin, "victor", roles=["admin"])
    assert admin.request("PUT", "quotas/user:victor", {"connections": 1})[0] < 300
    assert admin.request("PUT", "tenants/victors")[0] < 300
    victor = Api(secured, "victor", "passphrase")
    client = mqtt.Client(secured.address("mqtt"))
    client.paho.username_pw_set("victor", "passphrase")
    with client.connect():
        assert len(victor.get("connections?user=victor")["items"]) == 1
        assert victor.request("GET", "streams", headers={"Tenant": "victors"})[0] == 200
        more = mqtt.Client(secured.address("mqtt"))
        more.paho.username_pw_set("victor", "passphrase")
        with pytest.raises(AssertionError, match="Quota exceeded"):
            more.connect()


def test_banned_user_is_rejected_until_ban_is_removed(secured, admin):
    create_user(admin, "trent", grants=["allow consume subject **"])
    trent = Api(secured, "trent", "passphrase")
    assert trent.get("whoami")["user"] == "trent"
    url = f"ws://127.0.0.1:{secured.ports['http']}/api/v1/events?tail=%23"
    tail = websocket.create_connection(url, timeout=20, header=trent.headers, suppress_origin=True)
    status, ban = admin.request("PUT", "bans/user:trent", {"reason": "a test", "expires_in": 600})
    assert (status, ban["id"]) == (200, "user:trent")
    assert tail.recv() == "", "the open WebSocket is closed"
    assert trent.request("GET", "whoami")[0] == 401
    assert [one["reason"] for one in admin.get("bans")["items"]] == ["a test"]
    assert admin.request("PUT", "bans/planet:mars", {})[0] == 400
    assert admin.request("DELETE", "bans/user:trent")[0] == 204
    assert admin.request("DELETE", "bans/user:trent")[0] == 404
    assert trent.get("whoami")["user"] == "trent"


def test_address_ban_is_enforced_and_self_ban_is_rejected(secured, admin):
    def status(source):
        connection = http.client.HTTPConnection("127.0.0.1", secured.ports["http"], 20, (source, 0))
        connection.request("GET", "/api/v1/whoami", headers=admin.headers)
        response = connection.getresponse().status
        connection.close()
        return response

    assert status("127.0.0.2") == 200
    assert admin.request("PUT", "bans/address:127.0.0.2", {})[0] == 200
    assert (status("127.0.0.2"), status("127.0.0.3")) == (403, 200)
    for own in ("user:admin", "address:127.0.0.0%2F8"):
        code, body = admin.request("PUT", f"bans/{own}", {})
        assert code == 409 and "would also ban the caller" in body["error"]["message"], body
    assert admin.request("DELETE", "bans/address:127.0.0.2")[0] == 204


@pytest.mark.parametrize("connected", [True, False])
def test_session_subscription_can_be_deleted(secured, admin, connected):
    def connect():
        client = mqtt.Client(secured.address("mqtt"), client_id=f"sleeper-{connected}", clean=False, expiry=600)
        client.paho.username_pw_set("admin", PASSWORD)
        return client.connect()

    client = connect()
    for topic in ("gone/#", "$share/g/gone/#", "kept/#"):
        client.subscribe(topic, 1)
    if not connected:
        client.disconnect()
    [session] = admin.get(f"sessions?match=sleeper-{connected}")["items"]
    for subscription in admin.get(f"subscriptions?session={session['id']}&match=gone/*")["items"]:
        path = f"subscriptions/{quote(subscription['id'], safe='')}"
        assert [admin.request("DELETE", path)[0] for _ in range(2)] == [204, 404]
    other = mqtt.Client(secured.address("mqtt"))
    other.paho.username_pw_set("admin", PASSWORD)
    with other:
        other.publish("gone/a", b"", 1)
        other.publish("kept/a", b"", 1)
    if not connected:
        client = connect()
    assert client.next().topic == "kept/a"
    client.subscribe("gone/#", 1)
    client.publish("gone/b", b"", 1)
    assert client.next().topic == "gone/b", "the client can subscribe again"
    client.disconnect()


def test_queue_limits_match_amqp_arguments(secured, admin):
    limits = {"max_messages": 1, "discard": "new", "message_ttl_ms": 60_000}
    status, queue = admin.request("PUT", "queues/bounded", limits)
    assert status == 200 and limits.items() <= queue.items()
    connection = amqp.connect(secured.address("amqp"), "admin", PASSWORD)
    channel = connection.channel()
    arguments = {"x-max-length": 1, "x-overflow": "reject-publish", "x-message-ttl": 60_000}
    channel.queue_declare("bounded", durable=True, arguments=arguments)
    channel.confirm_delivery()
    channel.basic_publish("", "bounded", b"1")
    with pytest.raises(pika.exceptions.NackError):
        channel.basic_publish("", "bounded", b"2")
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="inequivalent arg 'x-max-length'"):
        channel.queue_declare("bounded", durable=True, arguments=arguments | {"x-max-length": 2})
    connection.close()
    assert admin.request("PUT", "queues/bounded", limits)[0] == 200, "an identical request is idempotent"
    assert admin.request("PUT", "queues/bounded", {"max_messages": 2})[0] == 409
    status, body = admin.request("PUT", "queues/odd", {"discard": "new"})
    assert status == 400 and "max_messages" in body["error"]["message"]
