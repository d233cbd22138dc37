"""Tenants whose home is a data shard: their clients, the admin API, services and usage (ADR 89)."""

import json

import pytest

from harness import amqp, mqtt
from harness.api import Api
from harness.ctl import Ctl
from harness.management import Management
from harness.waiting import wait_until

pytestmark = pytest.mark.slow

ALL = [f"allow all {kind} **" for kind in ("subject", "stream", "queue", "exchange", "group", "session")]
ACME = {"Tenant": "acme"}


@pytest.fixture
def admin(sharded, tmp_path):
    """The administrator of a cluster with the tenant acme on shard 2, and its user ada."""
    Ctl(tmp_path, sharded.nodes[0]).run("setup", "--password-stdin", text="admin-password\n")
    admin = Api(sharded.nodes[1], "admin", "admin-password")
    assert admin.request("PUT", "tenants/acme?shard=2") == (200, {"name": "acme", "home_shard": 2})
    assert admin.request("PUT", "users/ada", {"grants": ALL, "tenant": "acme"})[0] == 200
    assert admin.request("PUT", "users/ada/password", {"password": "secret"})[0] == 204
    return admin


def ada(node, **options):
    client = mqtt.Client(node.address("mqtt"), **options)
    client.paho.username_pw_set("ada", "secret")
    return client.connect()


def names(api, path, headers=None):
    status, page = api.request("GET", path, headers=headers)
    assert status == 200, page
    return [item["name"] for item in page["items"]]


def test_new_tenants_go_to_the_shard_with_the_fewest(admin):
    assert [admin.request("PUT", f"tenants/{name}")[1]["home_shard"] for name in ("b", "c", "acme")] == [1, 3, 2]
    assert admin.request("PUT", "tenants/acme?shard=1")[0] == 409
    assert admin.request("PUT", "tenants/d?shard=9")[0] == 404
    assert admin.request("DELETE", "tenants/b")[0] == 204
    assert names(admin, "tenants") == ["acme", "c"]


def test_admin_api_follows_the_tenant_to_its_home(sharded, admin):
    first, second, third = sharded.nodes
    with amqp.connect(first.address("amqp"), "ada", "secret", vhost="acme") as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("jobs", durable=True)
        channel.basic_publish("", "jobs", b"one")
    assert names(admin, "queues", ACME) == names(Api(third, "ada", "secret"), "queues") == ["jobs"]
    assert names(admin, "queues") == []
    assert Api(third, "ada", "wrong").request("GET", "queues", headers={"Robust-Identity": "AA=="})[0] == 401
    assert sharded.shard_leader(2).metric("robust_queued_messages") == 1

    management = Management.of(second, "admin", "admin-password")
    management.call("PUT", ("queues", "acme", "managed"), {"durable": True})
    assert [queue["name"] for queue in management.get("queues", "acme")] == ["jobs", "managed"]

    assert admin.request("DELETE", "queues/jobs", headers=ACME)[0] == 204
    wait_until(lambda: "delete queue jobs of tenant acme" in json.dumps(admin.get("audit")), "shard 0 has the event")

    def usage():
        return next(item for item in admin.all("usage") if item["tenant"] == "acme")

    assert usage()["messages_in"] == 1
    with ada(second) as client:
        client.publish("plant/1", b"x" * 1000, 1)
    assert usage()["local_bytes"] >= 1000


def test_sessions_and_services_run_at_the_home_and_survive_its_failover(sharded, admin):
    home = sharded.shard_leader(2)
    other = sharded.others(home)[0]
    api = Api(other, "admin", "admin-password")
    status, mailbox = api.request("POST", "mailboxes", {}, ACME)
    assert status < 300, mailbox
    with ada(other, client_id="device", clean=False, expiry=600) as client:
        client.subscribe("plant/#", 1)
    with ada(home) as client:
        client.publish("plant/1", b"kept", 1)
    home.kill()
    sharded.settle()
    with ada(other, client_id="device", clean=False, expiry=600) as client:
        assert client.next().payload == b"kept"
    status, page = api.request("GET", "mailboxes", headers=ACME)
    assert (status, len(page["items"]), api.get("mailboxes")["items"]) == (200, 1, [])


def test_new_user_does_not_inherit_mailboxes_at_another_home(sharded, admin):
    grants = {"grants": ["allow create mailbox **"], "tenant": "acme"}
    assert admin.request("PUT", "users/ada", grants)[0] == 200
    assert Api(sharded.nodes[0], "ada", "secret").request("POST", "mailboxes", {})[0] < 300
    assert admin.request("DELETE", "users/ada")[0] == 204
    paths = ("users/ada", "users/bob", "users/ada?adopt=true")
    assert [admin.request("PUT", path, grants)[0] for path in paths] == [409, 200, 200]
