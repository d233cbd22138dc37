"""Tenants whose home is a data shard: their clients, the admin API, services and usage (ADR 89)."""

import contextlib
import json
import signal

import pika
import pytest

from harness import amqp, mqtt
from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.ctl import Ctl
from harness.management import Management
from harness.probes import KafkaProbe, NatsProbe
from harness.rates import seconds_to_publish
from harness.waiting import wait_until

ALL = [f"allow all {kind} **" for kind in ("subject", "stream", "queue", "exchange", "group", "session")]
ACME = {"Tenant": "acme"}


@pytest.fixture
def sharded(tmp_path):
    """Three nodes with three data shards, whose leaders change only if a test kills one."""
    with contextlib.closing(Cluster(tmp_path, data_shards=3, settings={"election_timeout": "2s"})) as cluster:
        cluster.found().balance()
        yield cluster
        print(cluster.log())


@pytest.fixture
def admin(sharded, tmp_path):
    """The administrator of a cluster with the tenant acme on shard 2, and its user ada."""
    Ctl(tmp_path, sharded.nodes[0]).run("setup", "--password-stdin", text="admin-password\n")
    admin = Api(sharded.nodes[1], "admin", "admin-password")
    assert admin.request("PUT", "tenants/acme?shard=2") == (200, {"name": "acme", "home_shard": 2})
    assert admin.request("PUT", "users/ada", {"grants": ALL, "tenant": "acme"})[0] == 200
    assert admin.request("PUT", "users/ada/password", {"password": "passphrase"})[0] == 204
    return admin


def ada(node, **options):
    client = mqtt.Client(node.address("mqtt"), **options)
    client.paho.username_pw_set("ada", "passphrase")
    return client.connect()


def names(api, path, headers=None):
    status, page = api.request("GET", path, headers=headers)
    assert status == 200, page
    return [item["name"] for item in page["items"]]


@pytest.mark.slow
def test_new_tenants_go_to_the_shard_with_the_fewest(admin):
    assert [admin.request("PUT", f"tenants/{name}")[1]["home_shard"] for name in ("b", "c", "acme")] == [3, 1, 2]
    assert admin.request("PUT", "tenants/acme?shard=1")[0] == 409
    assert [admin.request("PUT", f"tenants/d?shard={shard}")[0] for shard in (0, 9)] == [404, 404]
    assert admin.request("DELETE", "tenants/b")[0] == 204
    assert names(admin, "tenants") == ["acme", "c"]


def test_admin_api_follows_the_tenant_to_its_home(sharded, admin):
    first, second, third = sharded.nodes
    with amqp.connect(first.address("amqp"), "ada", "passphrase", vhost="acme") as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("jobs", durable=True)
        channel.basic_publish("", "jobs", b"one")
    assert names(admin, "queues", ACME) == names(Api(third, "ada", "passphrase"), "queues") == ["jobs"]
    assert names(admin, "queues") == []
    assert Api(third, "ada", "wrong").request("GET", "queues", headers={"Robust-Identity": "AA=="})[0] == 401
    assert sharded.shard_leader(2).metric("robust_queued_messages") == 1

    management = Management.of(second, "admin", "admin-password")
    management.call("PUT", ("queues", "acme", "managed"), {"durable": True})
    assert [queue["name"] for queue in management.get("queues", "acme")] == ["jobs", "managed"]

    wait_until(lambda: admin.get("overview")["queues"] == 2, "the overview counts the queues", SETTLE_TIMEOUT)
    assert admin.request("DELETE", "queues/jobs", headers=ACME)[0] == 204
    wait_until(
        lambda: ("delete queue jobs", "acme") in [(it["action"], it["tenant"]) for it in admin.all("audit")],
        "shard 0 has the event",
    )

    def usage():
        return next(item for item in admin.all("usage") if item["tenant"] == "acme")

    assert usage()["messages_in"] == 1
    with ada(second) as client:
        client.publish("plant/1", b"x" * 1000, 1)
    assert usage()["local_bytes"] >= 1000


@pytest.mark.slow
def test_management_api_works_in_a_virtual_host_on_a_data_shard(sharded, admin):
    for node in sharded.nodes:
        api, queue = Management.of(node, "admin", "admin-password"), f"jobs-{node}"
        api.put("exchanges", "acme", "logs", type="direct")
        api.put("queues", "acme", queue)
        api.post("bindings", "acme", "e", "logs", "q", queue, routing_key=queue)
        assert api.post("exchanges", "acme", "logs", "publish", routing_key=queue, payload="x", properties={})["routed"]
        for mode in ("ack_requeue_true", "ack_requeue_false"):
            assert [got["payload"] for got in api.post("queues", "acme", queue, "get", ackmode=mode)] == ["x"]
        assert api.get("queues", "acme", queue)["messages"] == 0

        connection = amqp.connect(node.address("amqp"), "ada", "passphrase", vhost="acme")
        connection.channel().basic_consume(queue, lambda *_: None, consumer_tag="tag")
        [consumer] = api.get("queues", "acme", queue)["consumer_details"]
        assert consumer["consumer_tag"] == "tag"
        api.delete("connections", consumer["channel_details"]["connection_name"])
        with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="320"):
            connection.sleep(SETTLE_TIMEOUT)
    api.put("policies", "acme", "short", pattern="jobs", definition={"max-length": 1})
    wait_until(
        lambda: ("put policy short", "acme") in [(it["action"], it["tenant"]) for it in admin.all("audit")],
        "shard 0 has the event",
    )


@pytest.mark.slow
def test_connection_is_inspected_traced_and_closed_at_its_home(sharded, admin, tmp_path):
    ctl = Ctl(tmp_path, sharded.nodes[0])
    for node in sharded.nodes:
        with ada(node, client_id=node.name) as client:
            client.subscribe("plant/#")
            [listed] = admin.get(f"connections?match={node}")["items"]
            [subscription] = admin.request("GET", f"subscriptions?connection={listed['id']}", headers=ACME)[1]["items"]
            [session] = admin.request("GET", f"sessions?match={node}", headers=ACME)[1]["items"]
            assert (subscription["filter"], subscription["connection"]) == ("plant/#", session["connection"])

            with ctl.start("--in", "acme", "trace", listed["id"], "--for", "30s", "-o", "json") as trace:
                events = (json.loads(line)["description"] for line in trace.stdout)
                assert next(events) == "is connected"
                client.publish("other", b"12345")
                assert next(events) == "publish other, 5 bytes"
                trace.kill()
            assert admin.request("DELETE", f"connections/{session['connection']}")[0] == 204
            client.ended.get(timeout=SETTLE_TIMEOUT)


@pytest.mark.slow
def test_totals_count_all_shards_once_and_survive_a_failover(sharded, admin):
    leader, before = sharded.settle(), admin.get("overview")
    assert admin.request("PUT", "streams/plant", {"filters": ["plant/#"], "partitions": 3}, ACME)[0] < 300
    assert admin.get("overview")["streams"] == before["streams"] + 1
    assert admin.request("POST", "mailboxes", {}, ACME)[0] < 300
    schema = {"format": "AVRO", "schema": '"string"'}
    assert admin.request("POST", "schemas/s", schema, ACME)[0] < 300
    with ada(sharded.nodes[0]) as client:
        client.subscribe("other")
        client.publish("status", b"up", 1, retain=True)
        after = admin.get("overview")
        assert [after[name] - before[name] for name in ("sessions", "retained_messages")] == [1, 1]
        assert after["subscriptions"] > before["subscriptions"]
        status, varz = leader.http("/varz", admin.headers)
        assert (status, json.loads(varz)["subscriptions"]) == (200, after["subscriptions"])
    assert [leader.metric(f"robust_{name}") for name in ("mailboxes", "schemas", "retained_messages")] == [1, 1, 1]

    received = leader.metric("robust_broker_messages_in_total")
    successor = sharded.others(sharded.shard_leader(2))[0]
    leader.operate("/transfer-leader", {"shard": 2, "node": successor.name})
    wait_until(lambda: admin.request("GET", "queues", headers=ACME)[0] == 200, "the new home answers")
    assert leader.metric("robust_broker_messages_in_total") >= received > 0


@pytest.mark.slow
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
    assert Api(sharded.nodes[0], "ada", "passphrase").request("POST", "mailboxes", {})[0] < 300
    assert admin.request("DELETE", "users/ada")[0] == 204
    paths = ("users/ada", "users/bob", "users/ada?adopt=true")
    assert [admin.request("PUT", path, grants)[0] for path in paths] == [409, 200, 200]


@pytest.mark.slow
def test_administrator_rate_and_daily_usage_span_the_nodes(sharded, admin):
    password = "a password for tests"
    assert admin.request("PUT", "users/boss", {"roles": ["admin"], "tenant": "acme"})[0] == 200
    assert admin.request("PUT", "users/boss/password", {"password": password})[0] == 204
    boss = Api(sharded.nodes[2], "boss", password)
    assert boss.request("PUT", "users/app@acme", {"grants": ALL})[0] == 200
    assert boss.request("PUT", "users/app@acme/password", {"password": password})[0] == 204
    assert boss.request("PUT", "pipelines/copy", {"definition": "from = 'in'\nto = 'out'"})[0] == 200
    assert names(boss, "users") == ["ada", "app@acme", "boss"]
    assert boss.request("POST", "cluster/shards")[0] == 403
    assert KafkaProbe(sharded.nodes[0].address("kafka"), "boss", password).list_acls()

    assert admin.request("PUT", "quotas/tenant:acme", {"messages_in_per_second": 100})[0] == 200
    publishers = [NatsProbe(node.address("nats"), "app@acme", password).publish for node in sharded.nodes]
    assert seconds_to_publish(publishers, 250) > 4, "three separate rates would take 1.5 seconds"
    wait_until(lambda: sum(day["messages_in"] for day in boss.all("usage/daily")) == 750, "the home has all messages")
    assert sum(day["connection_hours"] for day in boss.all("usage/daily")) > 0


@pytest.mark.slow
def test_reload_of_each_node_is_audited(sharded, admin):
    for node in sharded.nodes:
        node.process.send_signal(signal.SIGHUP)
    expected = {f"reload configuration of node {node.name}" for node in sharded.nodes}
    wait_until(lambda: {it["action"] for it in admin.all("audit?user=$signal")} == expected, "each has an event")


@pytest.mark.slow
def test_tenant_leaves_connections_on_each_node(tmp_path):
    with contextlib.closing(Cluster(tmp_path, more="[limits]\nmax_connections = 40\n")) as cluster:
        leader = cluster.found().settle()
        Ctl(tmp_path, leader).run("setup", "--password-stdin", text="admin-password\n")
        admin = Api(leader, "admin", "admin-password")
        assert admin.request("PUT", "tenants/acme")[0] == 200
        assert admin.request("PUT", "users/ada", {"grants": ALL, "tenant": "acme"})[0] == 200
        assert admin.request("PUT", "users/ada/password", {"password": "passphrase"})[0] == 204
        held = {}
        for node in cluster.nodes:
            held[node] = [NatsProbe(node.address("nats"), "ada", "passphrase") for _ in range(32)]
            with pytest.raises(AssertionError, match="maximum"):
                NatsProbe(node.address("nats"), "ada", "passphrase")
            held[node] += [NatsProbe(node.address("nats"), "admin", "admin-password") for _ in range(3)]
        leader.kill()
        cluster.settle(cluster.others(leader))
        assert all(client.publish("a") for node in cluster.others(leader) for client in held[node])
