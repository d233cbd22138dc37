"""Tenant isolation, tested with real clients."""

import pika
import pytest

from harness import amqp, mqtt
from harness.api import Api
from harness.probes import init_admin
from harness.server import HOST, Server, reserve_port
from harness.servers import start_with_admin

PASSWORD = "correct horse"
ALL = [f"allow all {kind} **" for kind in ("subject", "stream", "queue", "exchange", "group", "session")]


@pytest.fixture
def server(tmp_path):
    server = start_with_admin(tmp_path, PASSWORD, workers=2, more='[security]\nanonymous = "never"\n')
    yield server
    server.close()


def create_user(admin, name, **spec):
    assert admin.request("PUT", f"users/{name}", {"grants": ALL} | spec)[0] == 200
    assert admin.request("PUT", f"users/{name}/password", {"password": "passphrase"})[0] == 204


def mqtt_client(server, user):
    client = mqtt.Client(server.address("mqtt"))
    client.paho.username_pw_set(user, "passphrase")
    return client.connect()


def assert_isolated(server, payload):
    """Asserts that ada and abe (tenant acme) see each other's messages, and flo (default tenant) sees only her own."""
    with mqtt_client(server, "ada") as ada, mqtt_client(server, "flo") as flo:
        ada.subscribe("plant/#", 1)
        flo.subscribe("plant/#", 1)
        connection = amqp.connect(server.address("amqp"), "abe", "passphrase", vhost="acme")
        channel = connection.channel()
        queue = channel.queue_declare("", exclusive=True).method.queue
        channel.queue_bind(queue, "amq.topic", "plant.#")
        consumer = amqp.Consumer(channel, queue, auto_ack=True)

        channel.basic_publish("amq.topic", "plant.amqp", payload)
        assert (ada.next().payload, consumer.next()[2]) == (payload, payload)
        ada.publish("plant/mqtt", payload, 1)
        assert (ada.next().topic, consumer.next()[0].routing_key) == ("plant/mqtt", "plant.mqtt")

        # Flo's first delivery is her own message, so none of acme's earlier messages reached her.
        flo.publish("plant/first", payload, 1)
        assert flo.next().topic == "plant/first"
        ada.publish("plant/last", payload, 1)
        assert (ada.next().topic, consumer.next()[0].routing_key) == ("plant/last", "plant.last")
        connection.close()


def test_tenants_are_isolated(server):
    admin = Api(server, "admin", PASSWORD)
    assert admin.request("PUT", "users/ada", {"tenant": "acme"})[0] == 400, "the tenant does not exist yet"
    assert admin.request("PUT", "tenants/acme")[0] == 200
    create_user(admin, "ada", tenant="acme")
    create_user(admin, "abe", tenant="acme")
    create_user(admin, "flo")
    assert admin.request("PUT", "users/ada", {"grants": ALL})[1]["tenant"] == "acme", (
        "an update keeps the user's tenant"
    )

    assert_isolated(server, b"1")
    for user, vhost in (("flo", "acme"), ("ada", "other")):
        with pytest.raises(pika.exceptions.ProbableAccessDeniedError, match=r"\(530\)"):
            amqp.connect(server.address("amqp"), user, "passphrase", vhost=vhost)

    with mqtt_client(server, "ada") as ada:
        ada.publish("plant/kept", b"of acme", 1, retain=True)
    server.kill_and_restart()
    with mqtt_client(server, "ada") as ada:
        ada.subscribe("plant/kept")
        assert ada.next().payload == b"of acme"
        ada.publish("plant/kept", b"", 1, retain=True)
    assert_isolated(server, b"2")

    assert admin.request("DELETE", "tenants/acme")[0] == 409, "the tenant still has users"
    for user in ("ada", "abe"):
        assert admin.request("DELETE", f"users/{user}")[0] == 204
    assert admin.request("DELETE", "tenants/acme")[0] == 204
    assert admin.get("tenants")["items"] == []
    with pytest.raises(pika.exceptions.ProbableAccessDeniedError, match=r"\(530\)"):
        amqp.connect(server.address("amqp"), "admin", PASSWORD, vhost="acme")
    with mqtt_client(server, "flo") as flo:
        flo.subscribe("a")
        flo.publish("a", b"still here")
        assert flo.next().payload == b"still here"


def test_port_selects_tenant(tmp_path):
    ports = [reserve_port(), reserve_port()]
    listen = ", ".join(f'"{HOST}:{port}"' for port in ports)
    more = f'[security]\nport_tenants = ["{ports[0]}=acme", "{ports[1]}=umbrella"]\n'
    password = init_admin(tmp_path)
    server = Server(tmp_path, more=more, sections={"mqtt": [f"listen = [{listen}]"]})
    try:
        for tenant in ("acme", "umbrella"):
            assert Api(server, "admin", password).request("PUT", f"tenants/{tenant}")[0] == 200
        with mqtt.Client((HOST, ports[0])).connect() as ada, mqtt.Client((HOST, ports[1])).connect() as uma:
            for client in (ada, uma):
                client.subscribe("plant/#", 1)
            # Each client receives only its own messages, although the other published in between.
            ada.publish("plant/acme", b"1", 1)
            uma.publish("plant/umbrella", b"2", 1)
            assert uma.next().topic == "plant/umbrella"
            ada.publish("plant/last", b"3", 1)
            assert [ada.next().topic, ada.next().topic] == ["plant/acme", "plant/last"]
    finally:
        server.close()
