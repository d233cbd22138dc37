"""Conflicts between the names of protocols, and `security.separate_protocols`, which prevents them."""

import contextlib
import json
import urllib.request

import pika
import pytest
from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient, NewTopic
from nats.js.errors import APIError

from harness import amqp, mqtt
from harness.api import Api
from harness.management import Management
from harness.nats import with_nats
from harness.servers import ADMIN_PASSWORD, start_server, start_with_admin
from harness.waiting import TIMEOUT

pytestmark = pytest.mark.on_cluster

SEPARATE = '[security]\nseparate_protocols = ["mqtt", "kafka", "nats", "amqp", "rocketmq"]\n'


def create_topic(server, name):
    """Returns the error of CreateTopics, or None."""
    client = AdminClient({"bootstrap.servers": "{}:{}".format(*server.address("kafka"))})
    failure = client.create_topics([NewTopic(name, 1)])[name].exception(TIMEOUT)
    return failure and failure.args[0]


def create_stream(server, name, subject):
    async def create(client):
        await client.jetstream().add_stream(name=name, subjects=[subject])

    with_nats(server.address("nats"), create)


def call(api, path, body=None):
    """Sends a request for a path outside the admin API."""
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(f"http://{api.host}:{api.port}{path}", data, api.headers)
    with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
        return json.load(response)


def names(api, tenant, resource):
    status, page = api.request("GET", resource, headers={"Tenant": tenant})
    assert status == 200, page
    return {item.get("name") or item["subject"] for item in page["items"]}


def test_conflict_names_the_other_object(tmp_path):
    with contextlib.closing(start_server(tmp_path)) as server:
        assert create_topic(server, "orders.created") is None
        with pytest.raises(APIError, match=r"topic orders\.created"):
            create_stream(server, "ORDERS", "orders.>")

        create_stream(server, "BILLS", "bills.>")
        for topic, other in [("bills.paid", "stream BILLS"), ("BILLS", "JetStream stream")]:
            error = create_topic(server, topic)
            assert error.code() == KafkaError.TOPIC_EXCEPTION and other in error.str()


def test_protocols_and_their_http_apis_are_separate_without_users(tmp_path):
    with contextlib.closing(start_server(tmp_path, more=SEPARATE)) as server:
        api = Api(server)
        assert create_topic(server, "orders.created") is None
        create_stream(server, "ORDERS", "orders.>")
        assert create_topic(server, "orders.paid") is None
        assert "ORDERS" in json.dumps(call(api, "/jsz?streams=true"))
        call(api, "/schema-registry/subjects/orders-value/versions", {"schema": '"string"'})
        assert names(api, "protocol:kafka", "schemas") == {"orders-value"}

        with amqp.connect(server.address("amqp")) as connection, mqtt.Client(server.address("mqtt")) as device:
            device.subscribe("sensors/#", 1)
            channel = connection.channel()
            channel.confirm_delivery()
            channel.basic_publish("amq.topic", "sensors.a", b"from AMQP")
            device.publish("sensors/a", b"from MQTT", 1)
            assert device.next().payload == b"from MQTT"

            management = Management.of(server)
            management.put("queues", "/", "jobs")
            amqp.Consumer(channel, "jobs")
            assert [vhost["name"] for vhost in management.get("vhosts")] == ["/"]
            assert len(management.get("queues", "/", "jobs")["consumer_details"]) == 1
            assert names(api, "/", "queues") == set()


def test_users_keep_their_permissions_and_tenants(tmp_path):
    with contextlib.closing(start_with_admin(tmp_path, more=SEPARATE)) as server:
        api = Api(server, "admin", ADMIN_PASSWORD)
        management = Management.of(server, "admin", ADMIN_PASSWORD)
        management.put("vhosts", "acme")
        for user, vhost, other in [("app", "/", "acme"), ("visitor", "acme", "/")]:
            management.put("users", user, password=ADMIN_PASSWORD)
            management.put("permissions", vhost, user, configure=f"^{user}$", write="", read="")
            with amqp.connect(server.address("amqp"), user, ADMIN_PASSWORD, vhost) as connection:
                connection.channel().queue_declare(user, durable=True)
                with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="403"):
                    connection.channel().queue_declare("forbidden", durable=True)
            with pytest.raises(pika.exceptions.ProbableAccessDeniedError):
                amqp.connect(server.address("amqp"), user, ADMIN_PASSWORD, other)
            assert Management.of(server, user, ADMIN_PASSWORD).request("GET", ("queues", other))[0] == 401
        assert names(api, "protocol:amqp", "queues") == {"app"}

        call(api, "/schema-registry/subjects/orders-value/versions", {"schema": '"string"'})
        assert api.request("PUT", "users/ada", {"tenant": "acme", "roles": ["admin"]})[0] == 200
        assert api.request("PUT", "users/ada/password", {"password": ADMIN_PASSWORD})[0] == 204
        ada = Api(server, "ada", ADMIN_PASSWORD)
        assert call(ada, "/schema-registry/subjects") == []
        assert ada.request("GET", "queues", headers={"Tenant": "protocol:amqp"})[0] == 403
        assert [one["name"] for one in Management.of(server, "ada", ADMIN_PASSWORD).get("queues", "/")] == ["visitor"]
