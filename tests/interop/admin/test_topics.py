"""Tests the receivers of a subject, the deletion of retained messages by filter, and the names of clients in the log."""

import contextlib

import pytest
from confluent_kafka import Consumer, TopicPartition

from harness import amqp, mqtt, nats
from harness.api import Api
from harness.ctl import Ctl
from harness.librdkafka import settings
from harness.mqtt_packets import packet, text
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.waiting import wait_until

pytestmark = pytest.mark.on_cluster

PASSWORD = "a passphrase"
DATA = [f"allow all {kind} **" for kind in ("subject", "stream", "queue", "exchange", "group")]


def put(api, path, body):
    status, response = api.request("PUT", path, body)
    assert status < 300, response


def create_user(server, name, grants, **more):
    admin = Api(server, "admin", ADMIN_PASSWORD)
    put(admin, f"users/{name}", {"grants": grants} | more)
    put(admin, f"users/{name}/password", {"password": PASSWORD})
    return Api(server, name, PASSWORD)


@pytest.fixture(scope="module")
def module_server(tmp_path_factory):
    more = '[limits]\nmax_message_bytes = "64KiB"\n'
    with contextlib.closing(start_with_admin(tmp_path_factory.mktemp("topics"), more=more)) as server:
        put(Api(server, "admin", ADMIN_PASSWORD), "tenants/acme", {})
        create_user(server, "ada", DATA, tenant="acme")
        yield server


@pytest.fixture
def admin(server):
    return Api(server, "admin", ADMIN_PASSWORD)


@pytest.fixture
def ctl(server, tmp_path):
    ctl = Ctl(tmp_path, server)
    ctl.run("login", "admin", "--password-stdin", text=ADMIN_PASSWORD)
    return ctl


def receivers(api, subject):
    items = api.get(f"receivers?subject={subject}")["items"]
    # A mirror reads through a consumer with a random name.
    items = [item for item in items if not item["name"].startswith("source-")]
    return {((item["consumer"] or item)["kind"], item["name"]): item for item in items}


def test_receivers_cover_all_protocols(server, admin, ctl):
    put(admin, "streams/plant", {"filters": ["plant/#"], "partitions": 1})
    put(admin, "views/temperatures", {"filter": "plant/+/temp"})
    put(admin, "consumers/plant/billing/config", {})
    put(admin, "pipelines/convert", {"definition": "from = 'plant/+/temp'\nto = 'converted/temp'"})
    put(admin, "pipelines/other", {"definition": "from = 'plant/+/door'\nto = 'converted/door'"})
    put(admin, "queues/jobs", {})
    assert admin.request("POST", "bindings", {"filter": "plant/oven/#", "queue": "jobs"})[0] < 300
    with mqtt.Client(server.address("mqtt"), client_id="sleeper", expiry=600) as sleeper:
        sleeper.subscribe("plant/+/temp", 1)
        sleeper.subscribe("$share/pool/plant/#", 1)
    with contextlib.closing(Consumer(settings(server, {"group.id": "analytics"}))) as group:
        group.commit(offsets=[TopicPartition("plant", 0, 0)], asynchronous=False)

    with (
        mqtt.Client(server.address("mqtt"), client_id="panel") as panel,
        nats.RawClient(server.address("nats"), name="worker") as worker,
    ):
        worker.send("SUB _INBOX.created 9\r\n")
        mirror = '{"name":"copy","mirror":{"name":"plant"}}'
        worker.send(f"PUB $JS.API.STREAM.CREATE.copy _INBOX.created {len(mirror)}\r\n{mirror}\r\n")
        worker.message()
        panel.subscribe("plant/#")
        worker.send("SUB plant.*.temp crew 1\r\nSUB plant.*.door 2\r\n")
        worker.ping()
        found = receivers(admin, "plant/oven/temp")

        assert {key: item["filter"] for key, item in found.items()} == {
            ("subscription", "panel"): "plant/#",
            ("subscription", "worker"): "plant.*.temp",
            ("session", "sleeper"): "plant/+/temp",
            ("shared_subscription", "$share/pool/plant/#"): "plant/#",
            ("queue", "jobs"): "plant/oven/#",
            ("stream", "plant"): "plant/#",
            ("stream", "copy"): None,
            ("view", "temperatures"): "plant/+/temp",
            ("consumer", "billing"): None,
            ("group", "analytics"): None,
            ("pipeline", "convert"): "plant/+/temp",
        }
        assert found["session", "sleeper"]["offline"]
        assert "shares with the group crew" in ctl.run("subject", "receivers", "plant.oven.temp")

        reader = create_user(server, "reader", ["allow consume subject plant/oven/temp"])
        assert receivers(reader, "plant/oven/temp") == {}
        assert "connections" in reader.get("receivers?subject=plant/oven/temp")["hidden"]
        assert reader.request("GET", "receivers?subject=plant/oven/door")[0] == 403

        assert found["stream", "copy"]["stream"] == "plant"
        reader = create_user(server, "reader", ["allow consume subject plant/oven/temp", "allow describe stream copy"])
        assert receivers(reader, "plant/oven/temp")["stream", "copy"]["stream"] is None


def test_audit_subject_has_only_the_receivers_that_name_it(server, admin):
    client = mqtt.Client(server.address("mqtt"), client_id="auditor")
    client.paho.username_pw_set("admin", ADMIN_PASSWORD)
    with client:
        client.subscribe("$SYS/#")
        assert receivers(admin, "$SYS/audit") == {}
        client.subscribe("$SYS/audit")
        assert list(receivers(admin, "$SYS/audit")) == [("subscription", "auditor")]


def test_live_subject_is_stored_once_it_has_a_stream(admin):
    assert not admin.get("subject?subject=live/a")["stores_transient"]
    put(admin, "streams/live", {"filters": ["live/#"]})
    assert admin.get("subject?subject=live/a")["stores_transient"]


def retain(server, subjects):
    with mqtt.Client(server.address("mqtt")) as client:
        for subject in subjects[:-1]:
            client.paho.publish(subject, "on", retain=True)
        client.publish(subjects[-1], "on", 1, retain=True)


def test_filter_deletes_retained_messages_without_publishing(server, admin, ctl):
    retain(server, [f"old/{number}/state" for number in range(600)] + ["old/1/name"])
    assert "match old/+/state: 600" in ctl.run("retained", "delete", "old/+/state", "--dry-run")
    assert "--yes" in ctl.run("retained", "delete", "old/+/state", code=2)

    with mqtt.Client(server.address("mqtt")) as subscriber:
        subscriber.subscribe("old/1/state", 1)
        assert subscriber.next().payload == b"on"
        assert ctl.json("retained", "delete", "old.*.state", "--yes") == {"deleted": 600}
        subscriber.publish("old/1/state", "next", 1)
        assert subscriber.next().payload == b"next"
    assert [message["subject"] for message in admin.get("retained?filter=old/%23")["items"]] == ["old/1/name"]


def test_filter_deletes_only_what_the_caller_can_read_and_publish(server, admin):
    retain(server, ["site/hidden", "site/locked", "site/open"])
    grants = ["allow all subject site/**", "deny consume subject site/hidden", "deny publish subject site/locked"]
    cleaner = create_user(server, "cleaner", grants)

    assert cleaner.get("retained/count?filter=site/%23")["count"] == 2
    status, body = cleaner.request("DELETE", "retained?filter=site/%23")
    assert status == 403 and "site/locked" in body["error"]["message"]
    left = [message["subject"] for message in admin.get("retained?filter=site/%23")["items"]]
    assert left == ["site/hidden", "site/locked"]


def assert_logged(server, event, client, login='user="ada" tenant="acme"'):
    def is_logged():
        return any(event in line and f'client="{client}" {login}' in line for line in server.log().splitlines())

    wait_until(is_logged, f"the line {event!r} for {client}")


def mqtt_login(server, client_id, user="ada", password=PASSWORD):
    client = mqtt.RawClient(server.address("mqtt"))
    client.send(packet(0x10, text("MQTT") + b"\4\xc2\0\0" + text(client_id) + text(user) + text(password)))
    client.packet()
    return client


def test_log_names_an_mqtt_client(server):
    with mqtt_login(server, "twin"), mqtt_login(server, "twin") as second:
        assert_logged(server, "took over the session", "twin")
        second.send(mqtt.publish_packet("large", b"x" * 70_000, version=4))
        assert_logged(server, "exceeds", "twin")


def test_log_names_the_user_of_a_refused_login_only_if_it_exists(server):
    with mqtt_login(server, "typo", password="wrong"), mqtt_login(server, "swapped", PASSWORD, "ada"):
        assert_logged(server, "mqtt connection closed", "typo")
        assert_logged(server, "mqtt connection closed", "swapped", login="")
    assert PASSWORD not in server.log()


def test_log_names_a_nats_client(server):
    with nats.RawClient(server.address("nats"), name="billing", user="ada", **{"pass": PASSWORD}) as client:
        client.ping()
        client.send("NONSENSE\r\n")
        assert_logged(server, "nats connection closed", "billing")


def test_log_names_an_amqp_publisher(server):
    properties = {"connection_name": "shop"}
    with amqp.connect(server.address("amqp"), "ada", PASSWORD, "acme", client_properties=properties) as connection:
        connection.channel().basic_publish("", "missing", b"")
        assert_logged(server, "dropped an unroutable message", "shop")
